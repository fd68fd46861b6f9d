//! Range locks, which order overlapping I/O (write ordering, rule 2; no dirty reads, rule 3).
//!
//! Each range in the table belongs to a read, a write or a copy. A range waits for every *earlier* range that it
//! conflicts with, so locks are granted in arrival order and cannot deadlock. The one exception is that copies overtake
//! host commands that are themselves waiting. Such a command may depend on the copy (a rebuild while the volume is
//! frozen, or a resync). Copies visit each block once, so they cannot starve hosts. Copies and resyncs wait for a host
//! command only if it is already running, and a running command waits for no lock. The following table shows whether a
//! later range (row) waits for an earlier one (column).
//!
//! | | Read | Copy | Resync | Write | Settled |
//! |---|---|---|---|---|---|
//! | **Read** | – | – | waits | waits | waits |
//! | **Copy** | – | – | waits | waits | – |
//! | **Resync** | waits | waits | waits | waits | waits |
//! | **Write** | waits | waits | waits | waits | waits |
//!
//! A granted host command can be put on *hold*. It stays ahead of later commands but counts as waiting, so copies
//! overtake it. Commands wait for their write-intent bits in this state (see `crate::bitmap::write_gate`).
//!
//! A write is *settled* when all healthy in-sync replicas have it and only its acknowledgement is outstanding. Hosts
//! must not see it yet, but it may be copied. Without this state, a new replica could not unfreeze a volume, because
//! its rebuild would wait for the frozen write.
//!
//! *Cost.* A range that overlaps no other is granted and released without a scan (see `crate::io::range_filter`).
//! Otherwise the cost is a linear scan of a dense array of at most `max_inflight` commands plus the copies. Nothing is
//! allocated once the arrays have reached their maximum size.
//!
//! *Failures.* `release` and `settle` ignore a stale key and grant nothing.

use crate::invariants::{Violation, ensure};
use crate::io::range_filter::RangeFilter;

/// Purpose of a range lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockKind {
    /// Host read.
    Read,
    /// Host write, unmap or write-zeroes command.
    Write,
    /// A window that is being copied to a rebuild target.
    Copy,
    /// A window that is being resynchronized on all in-sync replicas.
    Resync,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Held {
    Read,
    Write,
    Copy,
    Resync,
    Settled,
}

impl Held {
    fn is_host(self) -> bool {
        matches!(self, Held::Read | Held::Write | Held::Settled)
    }
}

impl From<LockKind> for Held {
    fn from(kind: LockKind) -> Self {
        match kind {
            LockKind::Read => Held::Read,
            LockKind::Write => Held::Write,
            LockKind::Copy => Held::Copy,
            LockKind::Resync => Held::Resync,
        }
    }
}

/// Handle of a range in the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct LockKey {
    seq: u64,
    /// Index into `positions`.
    slot: u32,
}

#[derive(Debug, Clone, Copy)]
struct Range<T> {
    seq: u64,
    slot: u32,
    start: u64,
    end: u64,
    held: Held,
    blockers: u32,
    /// Another range has overlapped this one at some time.
    overlapped: bool,
    owner: T,
}

impl<T> Range<T> {
    fn overlaps(&self, start: u64, end: u64) -> bool {
        self.start < end && start < self.end
    }
}

/// Whether `later` must wait for `earlier` according to the table in the module documentation.
fn conflicts(earlier: Held, later: Held) -> bool {
    match (earlier, later) {
        (Held::Read | Held::Copy, Held::Read | Held::Copy) | (Held::Settled, Held::Copy) => false,
        (Held::Read | Held::Copy | Held::Resync | Held::Write | Held::Settled, _) => true,
    }
}

/// Conflicts that the table ignores. Used only for injected bugs.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Ignore {
    pub(crate) writes_vs_writes: bool,
    pub(crate) reads_vs_writes: bool,
}

impl Ignore {
    /// Whether `later` must wait for `earlier`.
    fn must_wait(self, earlier: Held, later: Held) -> bool {
        let reads = matches!(earlier, Held::Read) || matches!(later, Held::Read);
        let writes = matches!((earlier, later), (Held::Write | Held::Settled, Held::Write));
        if (self.reads_vs_writes && reads) || (self.writes_vs_writes && writes) {
            return false;
        }
        conflicts(earlier, later)
    }
}

/// The range lock table. `T` identifies the owner of a range and is returned when the range is granted.
#[derive(Debug)]
pub struct RangeLocks<T> {
    ranges: Vec<Range<T>>,
    /// Position in `ranges` of each slot.
    positions: Vec<u32>,
    free: Vec<u32>,
    range_filter: RangeFilter,
    next_seq: u64,
    /// Ranges granted by one release, to be sorted by arrival.
    fresh: Vec<(u64, T)>,
    ignore: Ignore,
}

impl<T: Copy> RangeLocks<T> {
    /// Returns the ranges whose owners may write to a replica, whether their locks are granted or not.
    pub(crate) fn changing(&self) -> impl Iterator<Item = std::ops::Range<u64>> {
        self.ranges.iter().filter(|range| range.held != Held::Read).map(|range| range.start..range.end)
    }

    /// Creates an empty table for `capacity` ranges. Most ranges should span few granules of `1 << granule_shift`
    /// blocks.
    #[must_use]
    pub fn new(capacity: usize, granule_shift: u32) -> Self {
        Self {
            ranges: Vec::with_capacity(capacity),
            positions: Vec::with_capacity(capacity),
            free: Vec::with_capacity(capacity),
            range_filter: RangeFilter::new(granule_shift),
            next_seq: 0,
            fresh: Vec::new(),
            ignore: Ignore::default(),
        }
    }

    #[cfg(feature = "injected-bugs")]
    pub(crate) fn ignore(&mut self, ignore: Ignore) {
        self.ignore = ignore;
    }

    /// Requests `[start, end)`. Returns the key and whether the lock was granted immediately. Otherwise, a later
    /// `release` or `settle` reports its owner.
    pub fn acquire(&mut self, start: u64, end: u64, kind: LockKind, owner: T) -> (LockKey, bool) {
        let held = Held::from(kind);
        // Checked before the insertion, or the range would conflict with itself.
        let blockers = if self.range_filter.is_free(start, end) { None } else { self.count_blockers(start, end, held) };
        let key = self.insert(start, end, held, blockers, owner);
        (key, blockers.is_none_or(|count| count == 0))
    }

    /// Locks `[start, end)`, which must be free.
    #[inline]
    pub(crate) fn acquire_free(&mut self, start: u64, end: u64, kind: LockKind, owner: T) -> LockKey {
        debug_assert!(self.is_free(start, end), "the range overlaps another one");
        self.insert(start, end, kind.into(), None, owner)
    }

    /// Whether `[start, end)` overlaps no range in the table and would be granted immediately.
    #[must_use]
    #[inline(always)]
    pub fn is_free(&self, start: u64, end: u64) -> bool {
        self.range_filter.is_free(start, end) || self.overlaps_none(start, end)
    }

    /// Scans all ranges. The filter gives a false positive for one in 60 random writes at queue depth 32, and a scan is
    /// cheaper than the slow path.
    #[cold]
    fn overlaps_none(&self, start: u64, end: u64) -> bool {
        !self.ranges.iter().any(|range| range.overlaps(start, end))
    }

    /// Whether this range is certain to neither block nor wait for another.
    #[must_use]
    #[inline(always)]
    pub fn is_alone(&self, key: LockKey) -> bool {
        self.position(key).is_some_and(|at| !self.ranges[at].overlapped)
    }

    #[inline(always)]
    fn insert(&mut self, start: u64, end: u64, held: Held, blockers: Option<u32>, owner: T) -> LockKey {
        let position = u32::try_from(self.ranges.len()).unwrap_or(u32::MAX);
        let slot = match self.free.pop() {
            Some(slot) => {
                self.positions[slot as usize] = position;
                slot
            }
            None => {
                self.positions.push(position);
                u32::try_from(self.positions.len() - 1).unwrap_or(u32::MAX)
            }
        };
        let seq = self.next_seq;
        self.next_seq += 1;
        self.range_filter.add(start, end);
        self.ranges.push(Range {
            seq,
            slot,
            start,
            end,
            held,
            blockers: blockers.unwrap_or(0),
            overlapped: blockers.is_some(),
            owner,
        });
        LockKey { seq, slot }
    }

    #[inline(always)]
    fn remove(&mut self, position: usize) -> Range<T> {
        let gone = self.ranges.swap_remove(position);
        if let Some(moved) = self.ranges.get(position) {
            self.positions[moved.slot as usize] = position as u32;
        }
        self.free.push(gone.slot);
        self.range_filter.remove(gone.start, gone.end);
        gone
    }

    /// Returns how many ranges a new range must wait for, or `None` if it overlaps none. If the new range overtakes
    /// waiting commands, this function makes them wait for it.
    fn count_blockers(&mut self, start: u64, end: u64, held: Held) -> Option<u32> {
        let mut blockers = None;
        for range in self.ranges.iter_mut().filter(|r| r.overlaps(start, end)) {
            range.overlapped = true;
            let blockers = blockers.get_or_insert(0);
            if !self.ignore.must_wait(range.held, held) {
                continue;
            }
            if !held.is_host() && range.held.is_host() && range.blockers > 0 {
                range.blockers += 1; // The copy overtakes a waiting command.
            } else {
                *blockers += 1;
            }
        }
        blockers
    }

    /// Releases a granted or waiting range. Appends the owners of newly granted ranges to `granted` in arrival order.
    pub fn release(&mut self, key: LockKey, granted: &mut Vec<T>) {
        let Some(position) = self.position(key) else { return };
        // Read before the removal, which invalidates the key.
        let alone = self.is_alone(key);
        let gone = self.remove(position);
        if !alone {
            self.unblock(gone, None, granted);
        }
    }

    /// Releases a range that has never overlapped another, so no other range is granted.
    #[inline(always)]
    pub(crate) fn release_alone(&mut self, key: LockKey) {
        debug_assert!(self.is_alone(key), "another range may be waiting for this one");
        if let Some(position) = self.position(key) {
            self.remove(position);
        }
    }

    /// Turns a granted write into *settled*. Copies that wait for it may be granted.
    pub fn settle(&mut self, key: LockKey, granted: &mut Vec<T>) {
        let Some(position) = self.position(key) else { return };
        if self.ranges[position].held != Held::Write || self.ranges[position].blockers != 0 {
            return;
        }
        let before = self.ranges[position];
        self.ranges[position].held = Held::Settled;
        self.unblock(before, Some(Held::Settled), granted);
    }

    /// Puts a granted host command on hold. Copies that wait for the command may be granted, and the command then waits
    /// for those copies.
    pub fn hold(&mut self, key: LockKey, granted: &mut Vec<T>) {
        let Some(position) = self.position(key) else { return };
        let Range { start, end, held, blockers, .. } = self.ranges[position];
        if blockers != 0 || !matches!(held, Held::Read | Held::Write) {
            return;
        }
        let mut passed = 0;
        // Earlier copies were released before the command was granted, so all remaining copies arrived later and wait
        // for the command.
        for range in self.ranges.iter_mut().filter(|r| !r.held.is_host() && r.overlaps(start, end)) {
            if self.ignore.must_wait(held, range.held) {
                passed += 1;
                range.blockers = range.blockers.saturating_sub(1);
                if range.blockers == 0 {
                    self.fresh.push((range.seq, range.owner));
                }
            }
        }
        // The extra blocker represents the hold itself, and `unhold` removes it.
        self.ranges[position].blockers = 1 + passed;
        self.grant_fresh(granted);
    }

    /// Ends a hold. The command is granted once the copies that overtook it are released.
    pub fn unhold(&mut self, key: LockKey, granted: &mut Vec<T>) {
        let Some(position) = self.position(key) else { return };
        let range = &mut self.ranges[position];
        if range.blockers > 0 {
            range.blockers -= 1;
            if range.blockers == 0 {
                granted.push(range.owner);
            }
        }
    }

    fn grant_fresh(&mut self, granted: &mut Vec<T>) {
        self.fresh.sort_unstable_by_key(|(seq, _)| *seq);
        granted.extend(self.fresh.drain(..).map(|(_, owner)| owner));
    }

    /// Unblocks the ranges that waited for `before`, a range that was just released or settled. `after` is its new
    /// state, or `None` if it was released. Ranges that conflict with the new state keep waiting.
    fn unblock(&mut self, before: Range<T>, after: Option<Held>, granted: &mut Vec<T>) {
        let ignore = self.ignore;
        for range in self.ranges.iter_mut().filter(|r| r.overlaps(before.start, before.end)) {
            // Between a copy and a host command, whichever ran first blocks the other, regardless of arrival order. A
            // released copy was therefore blocking only commands that are not granted yet, and a command was blocking
            // copies only if the command was granted.
            let waits_for_it = match (before.held.is_host(), range.held.is_host()) {
                (false, true) => range.blockers > 0,
                (true, false) => before.blockers == 0,
                _ => range.seq > before.seq,
            };
            if !waits_for_it {
                continue;
            }
            let waited = ignore.must_wait(before.held, range.held);
            let waits = after.is_some_and(|held| ignore.must_wait(held, range.held));
            if waited && !waits {
                range.blockers = range.blockers.saturating_sub(1);
                if range.blockers == 0 {
                    self.fresh.push((range.seq, range.owner));
                }
            }
        }
        self.grant_fresh(granted);
    }

    /// Whether a range is granted.
    #[must_use]
    pub fn is_granted(&self, key: LockKey) -> bool {
        self.position(key).is_some_and(|at| self.ranges[at].blockers == 0)
    }

    #[inline]
    fn position(&self, key: LockKey) -> Option<usize> {
        let position = *self.positions.get(key.slot as usize)? as usize;
        self.ranges.get(position).is_some_and(|r| r.seq == key.seq).then_some(position)
    }

    /// Returns the owners of all ranges, granted or waiting.
    pub(crate) fn owners(&self) -> impl Iterator<Item = T> {
        self.ranges.iter().map(|range| range.owner)
    }

    pub(crate) fn check_invariants(&self) -> Result<(), Violation> {
        ensure(self.ranges.len() + self.free.len() == self.positions.len(), "every lock slot is in use or free")?;
        for (at, range) in self.ranges.iter().enumerate() {
            ensure(self.positions[range.slot as usize] as usize == at, "the key of a lock finds its range")?;
            ensure(!self.range_filter.is_free(range.start, range.end), "the range filter contains every range")?;
            for other in self.ranges[..at].iter().filter(|other| other.overlaps(range.start, range.end)) {
                ensure(range.overlapped && other.overlapped, "overlapping ranges do not take the fast path")?;
                // The table does not record which range was granted first, so one permitted order is enough.
                let exclusive = conflicts(range.held, other.held) && conflicts(other.held, range.held);
                let both_granted = range.blockers == 0 && other.blockers == 0;
                ensure(!(exclusive && both_granted), "conflicting ranges are not both granted (rules 2 and 3)")?;
            }
        }
        Ok(())
    }

    /// Returns the number of ranges, granted or waiting.
    #[must_use]
    pub fn len(&self) -> usize {
        self.ranges.len()
    }

    /// Whether the table is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }
}

#[cfg(test)]
mod tests;
