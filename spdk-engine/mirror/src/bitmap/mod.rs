//! The in-memory write-intent bitmap, which tracks active and dirty regions (delta rebuild, rule 9; write intent,
//! rule 18).
//!
//! This module performs no I/O. On disk, each region has one bit, which means that the replicas may differ there. In
//! memory, two causes are distinguished:
//! - *active*: the region has recent or in-flight writes, and an entry in a bounded table;
//! - *dirty*: the bit was set at open, or the region was written shortly before a replica reconnected (rollback
//!   detection, rule 24). The region needs a resync. It is also active if hosts write to it meanwhile (hosts wait for
//!   what they touch, rule 36).
//!
//! ```text
//!            first write                bits durable on all
//! cold ───────────────────▶ pending ───────────────────────▶ ready ──┐ writes count up and down
//!   ▲                                                        │  ▲    │
//!   │  flushed on all, no write began since        idle: cooling └───┘ a write begins
//!   └────────────────────────────────────────────────────────┘
//! dirty ──(resynchronized on all)──▶ ready
//! ```
//! A *cold* region has no table entry. A *cooling* region has been selected to have its bit cleared at the end of the
//! current round (see [`write_gate`]).
//!
//! Under sustained scattered writes, one table entry represents many neighboring regions (see [`extents`]).
//!
//! Each bitmap block has a version that increases with every change, and each leg tracks its durable version. A region
//! is ready when every expected leg has the version in which its bit was set.
//!
//! *Cost.* A write to a ready region performs one lookup and three stores. Nothing is allocated once the table has
//! reached its limit.
//!
//! *Failures.* A command that needs more than a quarter of the table is admitted even if the table then exceeds its
//! limit, but not while the table is already over the limit. The table therefore never holds more than its limit plus
//! the regions of one command and the entries of resynchronized regions, which share one for each extent.
//!
//! # Example
//! A host writes to the cold region 7. The region is pending until its bit is durable on all legs, and then the write
//! is sent. A second write finds the region ready and does not wait. Later, a round selects the idle region as cooling
//! and flushes the legs. A third write arrives during the flush and cancels the cooling, so the bit stays set until a
//! later round.

mod extents;
pub(crate) mod persist;
pub(crate) mod resync;
pub(crate) mod write_gate;

use crate::bitmap::extents::Extents;
use crate::events::Nanos;
use crate::format::{BITS_PER_BLOCK, Geometry, RegionBits, STAMPS_PER_BLOCK};
use crate::invariants::{Violation, ensure};
use crate::membership::record::Epoch;
use crate::mirror::params::Options;
use crate::rebuild::generations::Stamps;

/// The region's bit is cleared when the current round ends. A write resets this flag, `COVERING` and `COVERED`.
const COOLING: u8 = 1;
/// The round in progress covers the region's writes (see [`crate::rollback::checkpoint`]).
const COVERING: u8 = 2;
/// A confirmed checkpoint covers the region's writes.
const COVERED: u8 = 4;

/// Maximum number of extents that one round clears. It bounds the time for which a round occupies the reactor.
const EXTENTS_PER_ROUND: u32 = 128;

/// Maximum number of regions for which [`Bitmap::check_invariants`] scans the bitmap. The scan follows every input, so
/// it would make tests with large volumes slow.
const CHECKED_REGIONS_MAX: u32 = 1024;

/// A table entry: one active region, or the active regions of an extent.
#[derive(Debug, Clone, Copy)]
struct ActiveRegion {
    /// The region, or any region of the extent.
    region: u32,
    /// Number of regions that `Bitmap::index` maps to this entry, or 0 if the entry is free.
    members: u16,
    is_extent: bool,
    /// A region of the entry was dirty, so it may hold uncovered writes before the entry is ready.
    was_dirty: bool,
    /// Number of writes that wait for the region's bit or are in flight.
    writes: u32,
    /// Version of the bitmap block in which the bit was set.
    needs: u64,
    /// Version of the generation block that holds the region's generation.
    needs_stamps: u64,
    /// The bit and the generation are durable on all expected legs.
    ready: bool,
    /// `COOLING`, `COVERING` and `COVERED`, in one byte so that a write resets them with one store.
    flags: u8,
    last_write: Nanos,
}

impl ActiveRegion {
    /// Creates the entry of one region whose bit and generation are durable.
    fn ready(region: u32, last_write: Nanos) -> Self {
        let needs = 0;
        let needs_stamps = 0;
        Self {
            region,
            members: 1,
            is_extent: false,
            was_dirty: false,
            writes: 0,
            needs,
            needs_stamps,
            ready: true,
            flags: 0,
            last_write,
        }
    }

    fn count(&mut self, now: Nanos, keeps_cooling: bool) {
        self.writes += 1;
        self.last_write = now;
        self.flags &= u8::from(keeps_cooling) * COOLING;
    }

    fn is(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }
}

/// The write-intent bitmap. See the module documentation.
#[derive(Debug)]
pub(crate) struct Bitmap {
    geometry: Geometry,
    /// Desired on-disk bitmap: all active and dirty regions.
    bits: RegionBits,
    /// Version of each bitmap block; the first is 1.
    versions: Vec<u64>,
    inherited: RegionBits,
    inherited_left: u32,
    /// The region generations, whose state belongs to [`crate::rebuild::generations`].
    pub(crate) stamps: Stamps,
    /// For each region, its index in `live` plus one, or 0 if it is cold.
    index: Vec<u32>,
    live: Vec<ActiveRegion>,
    free: Vec<u32>,
    live_max: u32,
    /// Number of active regions. It exceeds the number of entries while extents are active.
    active: u32,
    extents: Extents,
    /// The latest round left idle extents for the next one.
    has_backlog: bool,
    /// Indices of active regions that are not ready.
    pending: Vec<u32>,
    /// Indices of cooling regions.
    cooling: Vec<u32>,
    /// Injected bug (rule 18): a write does not cancel the cooling of its region.
    keeps_cooling: bool,
    /// Injected bug (rule 18): data does not wait for the bitmap.
    skips_bitmap_wait: bool,
}

impl Bitmap {
    pub(crate) fn new(geometry: Geometry, inherited: RegionBits, options: &Options, epoch: Epoch) -> Self {
        Self {
            stamps: Stamps::new(&geometry, epoch),
            bits: inherited.clone(),
            versions: vec![1; geometry.bits_blocks() as usize],
            inherited_left: inherited.count(),
            inherited,
            index: vec![0; geometry.regions() as usize],
            live: Vec::new(),
            free: Vec::new(),
            live_max: options.live_regions_max,
            active: 0,
            extents: Extents::new(geometry.regions(), options),
            has_backlog: false,
            pending: Vec::new(),
            cooling: Vec::new(),
            geometry,
            keeps_cooling: false,
            skips_bitmap_wait: false,
        }
    }

    /// Applies the injected bug of `options`, if it concerns the bitmap or the region generations.
    #[cfg(feature = "injected-bugs")]
    pub(crate) fn inject_bugs(&mut self, options: &Options, config_number: u64) {
        self.keeps_cooling = options.bug == Some(crate::InjectedBug::Rule18ClearThoughWritten);
        self.skips_bitmap_wait = options.bug == Some(crate::InjectedBug::Rule18DataBeforeBits);
        self.stamps.keeps_dirty = options.bug == Some(crate::InjectedBug::Rule09DirtyNotStamped);
        let number = u32::try_from(config_number).unwrap_or(u32::MAX);
        self.stamps.by_number = (options.bug == Some(crate::InjectedBug::Rule08StampsByNumber)).then_some(number);
    }

    /// Copies the injected-bug settings from another bitmap.
    pub(crate) fn copy_injected_bugs(&mut self, from: &Self) {
        self.keeps_cooling = from.keeps_cooling;
        self.skips_bitmap_wait = from.skips_bitmap_wait;
        self.stamps.keeps_dirty = from.stamps.keeps_dirty;
        self.stamps.by_number = from.stamps.by_number;
    }

    /// Assigns the current generation to all dirty regions.
    pub(crate) fn stamp_inherited(&mut self) {
        self.inherited.iter().for_each(|region| self.stamps.stamp(region));
    }

    /// Starts a new generation because the record or the set of written legs has changed (delta rebuild, rule 9).
    pub(crate) fn advance_stamps(&mut self, number: u64) {
        self.stamps.advance(number, &self.bits);
    }

    #[inline]
    pub(crate) fn geometry(&self) -> &Geometry {
        &self.geometry
    }

    /// Returns the active and the dirty regions.
    pub(crate) fn bits(&self) -> &RegionBits {
        &self.bits
    }

    /// Returns the dirty regions.
    pub(crate) fn inherited(&self) -> &RegionBits {
        &self.inherited
    }

    /// Returns the number of dirty regions.
    #[inline]
    pub(crate) fn inherited_left(&self) -> u32 {
        self.inherited_left
    }

    pub(crate) fn active_regions(&self) -> u32 {
        self.active
    }

    /// Returns the number of table entries.
    pub(crate) fn live_len(&self) -> u32 {
        u32::try_from(self.live.len() - self.free.len()).unwrap_or(u32::MAX)
    }

    /// The version of a bitmap block.
    pub(crate) fn version(&self, block: u32) -> u64 {
        self.versions.get(block as usize).copied().unwrap_or(0)
    }

    #[inline]
    fn place(&self, region: u32) -> Option<usize> {
        self.index.get(region as usize).copied().and_then(|i| i.checked_sub(1)).map(|i| i as usize)
    }

    #[inline]
    fn live_mut(&mut self, region: u32) -> Option<&mut ActiveRegion> {
        let place = self.place(region)?;
        self.live.get_mut(place)
    }

    /// Whether a range contains a dirty region.
    pub(crate) fn touches_inherited(&self, (first, last): (u32, u32)) -> bool {
        // A short range is checked region by region, because a search for the next dirty region may scan far beyond the
        // range if few dirty regions remain.
        let in_range = |(first, last): (u32, u32)| match last - first {
            0..=63 => (first..=last).any(|r| self.inherited.contains(r)),
            _ => self.inherited.next(first).is_some_and(|r| r <= last),
        };
        self.inherited_left > 0 && in_range((first, last))
    }

    /// Returns the dirty regions of a range.
    pub(crate) fn inherited_of(&self, (first, last): (u32, u32)) -> impl Iterator<Item = u32> + '_ {
        (first..=last).filter(|r| self.inherited.contains(*r))
    }

    /// Counts a write and returns `true` if all its regions are ready. Otherwise, changes nothing.
    #[inline(always)]
    pub(crate) fn begin_write(&mut self, (first, last): (u32, u32), now: Nanos) -> bool {
        if first == last {
            let keeps_cooling = self.keeps_cooling;
            return self.live_mut(first).filter(|live| live.ready).map(|live| live.count(now, keeps_cooling)).is_some();
        }
        if !self.is_ready((first, last)) {
            return false;
        }
        self.count_write((first, last), now);
        true
    }

    fn count_write(&mut self, (first, last): (u32, u32), now: Nanos) {
        let keeps_cooling = self.keeps_cooling;
        for region in first..=last {
            if let Some(live) = self.live_mut(region) {
                live.count(now, keeps_cooling);
            }
        }
    }

    /// Returns the number of cold regions in a range.
    fn cold(&self, (first, last): (u32, u32)) -> u32 {
        let cold = (first..=last).filter(|r| self.place(*r).is_none()).count();
        u32::try_from(cold).unwrap_or(u32::MAX)
    }

    /// Returns the number of regions that stay active when a round frees table space.
    fn kept(&self) -> u32 {
        self.live_max / 4 * 3
    }

    /// Whether the cold regions of a range may be added. A range that needs more slots than one round frees is admitted
    /// even if it does not fit, unless the table is already over its limit. Such a range would otherwise wait for many
    /// rounds, each with a flush and a checkpoint, or indefinitely if other regions are written continuously.
    pub(crate) fn has_room(&self, range: (u32, u32)) -> bool {
        let Some(free) = self.live_max.checked_sub(self.live_len()) else { return false };
        let cold = self.cold(range);
        cold <= free || cold > self.live_max - self.kept()
    }

    /// Counts a write in all its regions and sets the bits of the cold ones. Requires [`Self::has_room`].
    pub(crate) fn mark(&mut self, range: (u32, u32), now: Nanos) {
        self.activate_ahead(range, now);
        for region in range.0..=range.1 {
            if self.place(region).is_none() {
                self.activate(region, now);
            }
        }
        // Counted last, because only regions that are already in the table are counted.
        self.count_write(range, now);
    }

    /// Sets the bit and the generation of a cold region.
    fn activate(&mut self, region: u32, now: Nanos) {
        let is_new = !self.bits.contains(region);
        self.bits.insert(region);
        self.stamps.stamp(region);
        self.insert_pending(region, is_new, now);
    }

    /// Adds the entry of a region whose bit and generation have just been set in memory.
    fn insert_pending(&mut self, region: u32, has_new_bit: bool, now: Nanos) -> u32 {
        let version = &mut self.versions[(region / BITS_PER_BLOCK) as usize];
        *version += u64::from(has_new_bit);
        // Whichever version a leg is known to hold contains the bits of the dirty regions.
        let needs = if has_new_bit { *version } else { 1 };
        let needs_stamps = self.stamps.version_of(region);
        let ready = self.skips_bitmap_wait;
        let place = self.insert(ActiveRegion { needs, needs_stamps, ready, ..ActiveRegion::ready(region, now) });
        self.active += 1;
        if !ready {
            self.pending.push(place);
        }
        place
    }

    /// Frees an entry. Its flags are reset because `cooling` may still refer to it.
    fn release(&mut self, place: u32) {
        let live = &mut self.live[place as usize];
        live.members = 0;
        live.flags = 0;
        self.free.push(place);
    }

    fn insert(&mut self, fresh: ActiveRegion) -> u32 {
        let place = match self.free.pop() {
            Some(place) => {
                self.live[place as usize] = fresh;
                place
            }
            None => {
                self.live.push(fresh);
                u32::try_from(self.live.len() - 1).unwrap_or(u32::MAX)
            }
        };
        self.index[fresh.region as usize] = place + 1;
        place
    }

    /// Whether all regions of a range are ready.
    pub(crate) fn is_ready(&self, (first, last): (u32, u32)) -> bool {
        (first..=last).all(|r| self.place(r).is_some_and(|p| self.live[p].ready))
    }

    /// Marks a region as ready once its bit and generation are durable. `durable` returns the version of a bitmap block
    /// that is durable on all legs, and `stamped` does the same for a generation block. Returns `true` if any region
    /// became ready.
    pub(crate) fn settle(&mut self, durable: impl Fn(u32) -> u64, stamped: impl Fn(u32) -> u64) -> bool {
        let before = self.pending.len();
        let live = &mut self.live;
        let mut extents = Vec::new();
        self.pending.retain(|place| {
            let entry = &mut live[*place as usize];
            entry.ready = durable(entry.region / BITS_PER_BLOCK) >= entry.needs
                && stamped(entry.region / STAMPS_PER_BLOCK) >= entry.needs_stamps;
            if entry.ready && entry.is_extent {
                extents.push(*place);
            }
            !entry.ready
        });
        extents.into_iter().for_each(|place| self.merge_into(place));
        self.pending.len() != before
    }

    pub(crate) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Stops counting a write. The write must have succeeded on all in-sync replicas, or failed and left them
    /// identical.
    #[inline(always)]
    pub(crate) fn end_write(&mut self, (first, last): (u32, u32)) {
        for region in first..=last {
            if let Some(live) = self.live_mut(region) {
                live.writes = live.writes.saturating_sub(1);
                if live.is_extent {
                    self.extents.record_write(region);
                }
            }
        }
    }

    /// Turns a resynchronized region into an active one. Unless its bit `is_durable` on every in-sync replica, writes
    /// to it wait for the bitmap.
    pub(crate) fn mark_resynced(&mut self, region: u32, is_durable: bool, now: Nanos) {
        if !self.inherited.contains(region) {
            return;
        }
        self.inherited.remove(region);
        self.inherited_left -= 1;
        // The region need not wait for its generation. The generation was assigned when the region became dirty, and
        // no bit is cleared until it is durable.
        if self.place(region).is_none() {
            self.active += 1;
            if !self.join_extent(region, is_durable) {
                let needs = u64::from(!is_durable);
                let is_extent = self.extents.are_enabled();
                let place = self.insert(ActiveRegion {
                    needs,
                    is_extent,
                    ready: is_durable,
                    ..ActiveRegion::ready(region, now)
                });
                self.pending.extend((!is_durable).then_some(place));
            }
        }
        if let Some(live) = self.live_mut(region) {
            live.flags = 0;
            live.was_dirty = true;
            live.last_write = now;
        }
        self.extents.record_resync(region);
    }

    /// Whether any active region has writes that no checkpoint covers.
    pub(crate) fn has_uncovered(&self) -> bool {
        self.entries().any(|live| !live.is(COVERED))
    }

    /// Marks the regions without an in-flight write as part of the round that is starting. Returns whether any of them
    /// has writes that no checkpoint covers yet.
    pub(crate) fn begin_covering(&mut self) -> bool {
        self.extents.begin_covering();
        self.live.iter_mut().filter(|live| live.writes == 0).for_each(|live| live.flags |= COVERING);
        self.entries().any(|live| live.is(COVERING) && !live.is(COVERED))
    }

    /// Marks the regions of the round as covered. Call it when the round's checkpoint is confirmed.
    pub(crate) fn end_covering(&mut self) {
        self.extents.end_covering();
        self.live.iter_mut().filter(|live| live.is(COVERING)).for_each(|live| live.flags |= COVERED);
    }

    /// Marks ready regions as dirty if they have writes that no checkpoint covers. They also stay active. Returns
    /// whether there are any. With `only`, other regions are left unchanged.
    pub(crate) fn inherit_uncovered(&mut self, only: Option<&RegionBits>) -> bool {
        let mut regions = Vec::new();
        let is_uncovered = |live: &ActiveRegion| (live.ready || live.was_dirty) && !live.is(COVERED);
        for (place, live) in self.live.iter().enumerate().filter(|(_, live)| is_uncovered(live)) {
            // An extent does not know which of its regions have writes in flight.
            let all = !live.is_extent || (live.ready && live.writes > 0);
            let members = self.span(live).filter(|region| self.place(*region) == Some(place));
            regions.extend(members.filter(|region| all || self.extents.is_uncovered(*region)));
        }
        regions.retain(|region| only.is_none_or(|only| only.contains(*region)));
        for region in regions.iter().copied() {
            self.inherited_left += u32::from(!self.inherited.contains(region));
            self.inherited.insert(region);
        }
        !regions.is_empty()
    }

    /// Returns when the least recently written region will have been idle for `idle_ns`, or `None` without active
    /// regions.
    pub(crate) fn oldest_idle(&self, idle_ns: Nanos) -> Option<Nanos> {
        self.entries().map(|live| live.last_write.saturating_add(idle_ns)).min()
    }

    fn entries(&self) -> impl Iterator<Item = &ActiveRegion> {
        self.live.iter().filter(|live| live.members > 0)
    }

    /// Selects regions for clearing, among those that are ready and have no in-flight write. All regions last written
    /// at or before `until` are selected. With `make_room`, the least recently written ones are added until a quarter
    /// of the table would be free. Returns their number.
    pub(crate) fn cool(&mut self, until: Nanos, make_room: bool) -> usize {
        let extra = self.extra_extent_idle(until);
        let mut quiet: Vec<(Nanos, u32)> = (0u32..)
            .zip(&self.live)
            .filter(|(_, live)| live.members > 0 && live.ready && live.writes == 0)
            // An extent ages more slowly than a region.
            .map(|(place, live)| (live.last_write.saturating_add(if live.is_extent { extra } else { 0 }), place))
            .collect();
        let mut extents = 0;
        quiet.sort_unstable();
        let target = if make_room { self.live_len().saturating_sub(self.kept()).max(1) } else { 0 };
        for (at, (last_write, place)) in quiet.into_iter().enumerate() {
            if last_write > until && at >= target as usize {
                break;
            }
            let live = &mut self.live[place as usize];
            extents += u32::from(live.is_extent);
            if !live.is_extent || extents <= EXTENTS_PER_ROUND {
                live.flags |= COOLING;
                self.cooling.push(place);
            }
        }
        self.has_backlog = extents > EXTENTS_PER_ROUND;
        self.cooling.len()
    }

    /// Cancels the cooling of all regions, which stay active.
    pub(crate) fn stop_cooling(&mut self) {
        for place in std::mem::take(&mut self.cooling) {
            self.live[place as usize].flags &= !COOLING;
        }
    }

    /// Clears the bits of the regions that are still cooling, and returns their number. All legs must have been
    /// flushed.
    pub(crate) fn clear_cooled(&mut self) -> usize {
        let mut cleared = 0;
        for place in std::mem::take(&mut self.cooling) {
            let live = self.live[place as usize];
            if !live.is(COOLING) {
                continue; // A write has begun since the region was selected.
            }
            for region in self.span(&live) {
                if self.index[region as usize] != place + 1 {
                    continue;
                }
                // A dirty region releases its table slot but keeps its bit.
                if !self.inherited.contains(region) {
                    self.bits.remove(region);
                    self.versions[(region / BITS_PER_BLOCK) as usize] += 1;
                }
                self.index[region as usize] = 0;
                cleared += 1;
            }
            self.active -= u32::from(live.members);
            self.release(place);
        }
        cleared
    }

    /// Clears the bits of all active regions. All legs must be flushed, and no write may be in flight.
    pub(crate) fn clear_all(&mut self) {
        self.cooling.clear();
        for place in 0..u32::try_from(self.live.len()).unwrap_or(u32::MAX) {
            let live = &mut self.live[place as usize];
            if live.members > 0 {
                live.flags |= COOLING;
                self.cooling.push(place);
            }
        }
        self.pending.clear();
        self.clear_cooled();
    }

    /// Checks the table against the bits. `writes` is the number of marked commands, counted once per region.
    pub(crate) fn check_invariants(&self, writes: u32) -> Result<(), Violation> {
        if self.geometry.regions() > CHECKED_REGIONS_MAX {
            return Ok(());
        }
        let mut active = 0;
        for (region, index) in (0u32..).zip(&self.index) {
            active += u32::from(*index != 0);
            let may_differ = *index != 0 || self.inherited.contains(region);
            ensure(
                self.bits.contains(region) == may_differ,
                "exactly the active and dirty regions have a bit (rule 18)",
            )?;
            ensure(
                !may_differ || self.stamps.is_current(region),
                "an active or dirty region has the current generation (rule 9)",
            )?;
        }
        let mut members = 0;
        let mut counted = 0;
        let mut pending = 0;
        for live in self.entries() {
            members += u32::from(live.members);
            counted += live.writes;
            pending += usize::from(!live.ready);
            ensure(live.writes == 0 || live.flags == 0, "a round excludes regions that are being written (rule 18)")?;
        }
        ensure(active == self.active && members == self.active, "every active region belongs to one table entry")?;
        ensure(counted == writes, "the table counts every write in flight (rule 18)")?;
        ensure(pending == self.pending.len(), "every table entry is ready or waits for its bit")?;
        ensure(self.inherited.count() == self.inherited_left, "the bitmap counts its dirty regions")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;

    use super::*;

    fn bitmap(inherited: &[u32], max: u32) -> Bitmap {
        let geometry = Geometry::new(64, 4).unwrap();
        let mut bits = RegionBits::empty(16);
        inherited.iter().for_each(|r| bits.insert(*r));
        Bitmap::new(
            geometry,
            bits,
            &Options { live_regions_max: max, extent_regions: 1, ..Options::default() },
            Epoch(1),
        )
    }

    fn regions(bitmap: &Bitmap) -> Vec<u32> {
        bitmap.bits.iter().collect()
    }

    #[test]
    fn rule_18_a_cold_region_is_ready_when_its_bit_is_durable() {
        let mut w = bitmap(&[], 8);
        assert!(!w.begin_write((3, 3), 1));
        w.mark((3, 3), 1);
        assert_eq!((regions(&w), w.version(0)), (vec![3], 2));
        assert!(!w.settle(|_| 1, |_| u64::MAX) && !w.is_ready((3, 3)));
        assert!(w.settle(|_| 2, |_| u64::MAX) && w.is_ready((3, 3)));
        assert!(w.begin_write((3, 3), 2), "hot");
        assert!(!w.begin_write((3, 4), 2), "4 is cold");
    }

    #[test]
    fn rule_18_a_bit_clears_only_when_no_write_began_since_the_flush_did() {
        let mut w = bitmap(&[], 8);
        w.mark((1, 2), 1);
        w.settle(|_| 9, |_| u64::MAX);
        assert_eq!(w.cool(1, false), 0, "a write is in flight");
        w.end_write((1, 2));
        assert_eq!(w.cool(0, false), 0, "not idle for long enough");
        assert_eq!(w.cool(1, false), 2);
        assert!(w.begin_write((2, 2), 3));
        w.end_write((2, 2));
        assert_eq!((w.clear_cooled(), regions(&w)), (1, vec![2]));
    }

    #[test]
    fn rule_18_a_region_cleared_and_written_again_needs_a_newer_version() {
        let mut w = bitmap(&[], 8);
        w.mark((1, 1), 1);
        w.settle(|_| 2, |_| u64::MAX);
        w.end_write((1, 1));
        w.cool(1, false);
        assert_eq!((w.clear_cooled(), w.version(0)), (1, 3));
        w.mark((1, 1), 5);
        assert!(!w.settle(|_| 3, |_| u64::MAX) && w.settle(|_| 4, |_| u64::MAX));
    }

    #[test]
    fn rule_18_resynced_regions_become_active() {
        let mut w = bitmap(&[0, 5], 8);
        assert!(w.touches_inherited((4, 6)) && !w.touches_inherited((1, 4)) && !w.touches_inherited((6, 15)));
        w.mark_resynced(5, true, 7);
        w.mark_resynced(5, true, 7);
        assert_eq!((w.inherited_left, w.live_len()), (1, 1));
        assert!(w.begin_write((5, 5), 8));
        w.end_write((5, 5));
        w.cool(8, false);
        w.clear_cooled();
        assert_eq!(regions(&w), [0]);
    }

    #[test]
    fn the_oldest_regions_make_room() {
        let mut w = bitmap(&[], 4);
        for region in 0..4 {
            w.mark((region, region), 10 + u64::from(region));
            w.settle(|_| 99, |_| u64::MAX);
            w.end_write((region, region));
        }
        assert!(
            !w.has_room((9, 9)) && w.has_room((2, 3)) && w.has_room((4, 15)),
            "the last one is larger than the table"
        );
        assert_eq!((w.cool(0, false), w.cool(0, true)), (0, 1));
        w.clear_cooled();
        assert_eq!(regions(&w), [1, 2, 3]);
        assert!(w.has_room((9, 9)));
    }

    #[test]
    fn the_table_holds_no_more_than_its_bound_and_one_large_command() {
        let mut w = bitmap(&[], 4);
        w.mark((15, 15), 1);
        assert!(w.has_room((0, 5)));
        w.mark((0, 5), 1);
        assert!(!w.has_room((6, 11)), "another large one waits until the table has shrunk");
        w.settle(|_| 99, |_| u64::MAX);
        w.end_write((0, 5));
        while w.cool(0, true) > 0 && w.live_len() > 4 {
            w.clear_cooled();
        }
        assert!(w.has_room((6, 11)) && w.live_len() <= 4, "{}", w.live_len());
    }

    #[derive(Debug, Clone)]
    enum Step {
        Write { first: u32, len: u32 },
        End(usize),
        Settle,
        Cool,
        Clear,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            4 => (0u32..16, 1u32..4).prop_map(|(first, len)| Step::Write { first, len }),
            4 => any::<usize>().prop_map(Step::End),
            2 => Just(Step::Settle),
            1 => Just(Step::Cool),
            1 => Just(Step::Clear),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(64) })]
        /// In any order of operations, a region with an in-flight write has its bit set, and only written or dirty
        /// regions do.
        #[test]
        fn rule_18_bits_agree_with_a_naive_model(steps in proptest::collection::vec(step(), 1..120)) {
            let mut w = bitmap(&[], 6);
            let mut writes: Vec<(u32, u32)> = Vec::new();
            let mut ever = BTreeSet::new();
            let mut began: BTreeMap<u32, bool> = BTreeMap::new();
            for (now, step) in (1u64..).zip(steps) {
                match step {
                    Step::Write { first, len } => {
                        let range = (first, (first + len - 1).min(15));
                        let hot = w.is_ready(range);
                        prop_assert_eq!(w.begin_write(range, now), hot);
                        if !hot && !w.has_room(range) {
                            continue;
                        }
                        if !hot {
                            w.mark(range, now);
                        }
                        writes.push(range);
                        (range.0..=range.1).for_each(|r| { ever.insert(r); began.insert(r, true); });
                    }
                    Step::End(at) if !writes.is_empty() => {
                        let range = writes.swap_remove(at % writes.len());
                        w.end_write(range);
                    }
                    Step::End(_) => {}
                    Step::Settle => { let version = w.version(0); w.settle(|_| version, |_| u64::MAX); }
                    Step::Cool => { began.clear(); w.cool(now, false); }
                    Step::Clear => {
                        let before: BTreeSet<u32> = w.bits.iter().collect();
                        w.clear_cooled();
                        for region in before {
                            let kept = w.bits.contains(region);
                            prop_assert!(kept || !began.contains_key(&region), "{} cleared though written", region);
                        }
                    }
                }
                for (first, last) in &writes {
                    prop_assert!((*first..=*last).all(|r| w.bits.contains(r)));
                }
                prop_assert!(w.bits.iter().all(|r| ever.contains(&r)));
                prop_assert_eq!(w.live_len(), w.bits.count());
            }
        }
    }
}
