//! The legs of a mirror and their in-flight I/O.
//!
//! Each connection to a replica is a [`Leg`] with a role, a link state and an ejection flag. A single table tracks all
//! leg I/O, so that every completion finds its owner and stale completions are recognized.
//!
//! *States of a leg.*
//! ```text
//! Member ───────────────────────────────▶ Dropped ─▶ (freed when its I/O has completed)
//! rebuild target: Announced ▶ Copying ▶ Flushing ▶ Admitted ─▶ Member
//! link:           Up ◀──▶ Lost{since}
//! ```
//! `eject` marks an in-sync replica that is to be removed. Such a replica is not used as a source, and receives no
//! writes unless the removal is graceful. The mark is cleared only if a lost leg reconnects before its membership
//! update is sent.
//!
//! *I/O IDs.* An I/O that is sent to several legs has one table entry. Each leg gets its own ID, which combines the IDs
//! of the entry and the leg.
//!
//! *Invariants.* There are at most [`LEGS_MAX`] legs, and at most one per replica. An [`IoId`] is never reused.

use crate::LEGS_MAX;
use crate::bitmap::persist::LegMeta;
use crate::events::{CopySlot, DropReason, IoId, LegError, LegId, Nanos, Op};
use crate::integrity::support::ChecksumSupport;
use crate::io::read_policy::ReadPolicy;
use crate::membership::record::ReplicaId;
use crate::slow::Gauge;

/// A set of legs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct LegMask(u32);

impl LegMask {
    pub(crate) const EMPTY: Self = Self(0);
    pub(crate) const ALL: Self = Self(u32::MAX);

    pub(crate) fn of(leg: LegId) -> Self {
        Self(1 << leg.0)
    }

    pub(crate) fn contains(self, leg: LegId) -> bool {
        self.0 & Self::of(leg).0 != 0
    }

    pub(crate) fn insert(&mut self, leg: LegId) {
        self.0 |= Self::of(leg).0;
    }

    pub(crate) fn remove(&mut self, leg: LegId) {
        self.0 &= !Self::of(leg).0;
    }

    pub(crate) fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(crate) fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    pub(crate) fn and(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    pub(crate) fn or(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub(crate) fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = LegId> {
        let mut rest = self.0;
        std::iter::from_fn(move || {
            let bit = rest.trailing_zeros();
            rest &= rest.wrapping_sub(1); // Clears the lowest set bit.
            (bit < u32::BITS).then_some(LegId(bit))
        })
    }
}

const _: () = assert!(LEGS_MAX <= u32::BITS as usize, "a leg mask has one bit per leg");

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// The leg's replica is in `S`.
    Member,
    /// Waits for the membership update that adds its replica to `R`.
    Announced,
    /// Receives host writes and rebuild data.
    Copying,
    /// The copy is complete, and the flush is in flight.
    Flushing,
    /// The replica is flushed, so the membership update that adds it to `S` may be sent.
    Admitted,
    /// Removed, and kept only until its I/O has completed.
    Dropped,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Link {
    Up,
    Lost { since: Nanos, announced: bool },
}

#[derive(Debug)]
pub(crate) struct Leg {
    pub(crate) id: LegId,
    pub(crate) replica: ReplicaId,
    pub(crate) local: bool,
    pub(crate) role: Role,
    pub(crate) link: Link,
    pub(crate) eject: Option<DropReason>,
    /// Boot ID for the replica's superblock, or empty if it has none.
    pub(crate) instance: String,
    /// The replica may lack acknowledged writes (acknowledgement, rule 1) until it is resynchronized.
    pub(crate) changed: bool,
    /// The opener found that the replica was rolled back (rollback detection, rule 24), and the replica has not been
    /// rebuilt yet.
    pub(crate) rolled_back: bool,
    /// `LegBack` has reported that the replica may have lost its cache (rule 1), and the leg has not resumed yet.
    pub(crate) cache_lost: bool,
    /// Time at which to retry a failed read of the replica's superblock over a new session.
    pub(crate) verify_at: Option<Nanos>,
    /// The leg does not support hash requests.
    pub(crate) hashless: bool,
    /// See [`crate::Input::LegCloned`].
    pub(crate) cloned: bool,
    /// The replica may differ from its peers and is being resynchronized. It is never a source.
    pub(crate) unequal: bool,
    /// Number of in-flight reads, for load balancing.
    pub(crate) reading: u32,
    /// Number of in-flight writes. A flush sent now would not cover them.
    pub(crate) changing: u32,
    /// Number of writes sent that need a flush, and how many of them a flush has covered.
    pub(crate) changes: u64,
    pub(crate) changes_flushed: u64,
    /// Number of in-flight I/Os of any kind.
    pub(crate) inflight: u32,
    /// Send time of the most recently sent I/O that the leg has completed. No newer engine had been activated on the
    /// replica by then.
    pub(crate) confirmed: Option<Nanos>,
    /// A probe is in flight.
    pub(crate) probing: bool,
    /// Number of consecutive probes whose response did not confirm the lease.
    pub(crate) failed_probes: u32,
    /// Earliest time of the next probe.
    pub(crate) probe_after: Nanos,
    /// Latencies for the comparison with the other legs.
    pub(crate) gauge: Gauge,
    pub(crate) checksums: ChecksumSupport,
    /// The metadata area.
    pub(crate) meta: Box<LegMeta>,
}

impl Leg {
    pub(crate) fn new(id: LegId, replica: ReplicaId, local: bool, role: Role, link: Link, meta: LegMeta) -> Self {
        Self {
            id,
            replica,
            local,
            role,
            link,
            eject: None,
            instance: String::new(),
            changed: false,
            rolled_back: false,
            cache_lost: false,
            verify_at: None,
            hashless: false,
            cloned: false,
            unequal: false,
            reading: 0,
            changing: 0,
            changes: 0,
            changes_flushed: 0,
            inflight: 0,
            confirmed: None,
            probing: false,
            failed_probes: 0,
            probe_after: 0,
            gauge: Gauge::default(),
            checksums: ChecksumSupport::default(),
            meta: Box::new(meta),
        }
    }

    pub(crate) fn is_up(&self) -> bool {
        self.link == Link::Up
    }

    /// Whether the leg is a rebuild target that receives every write and must complete it (safe join, rule 10).
    pub(crate) fn is_mirrored_rebuild_target(&self) -> bool {
        matches!(self.role, Role::Copying | Role::Flushing | Role::Admitted)
    }

    /// Whether the leg has failed and receives no further I/O.
    pub(crate) fn is_failed(&self) -> bool {
        self.role == Role::Dropped || self.eject.is_some_and(|reason| reason != DropReason::Removed)
    }

    /// Whether I/O can be sent to the leg now.
    pub(crate) fn is_sendable(&self) -> bool {
        self.is_up() && !self.is_failed()
    }

    /// Whether the leg is in sync, connected and not being ejected.
    pub(crate) fn is_healthy_member(&self) -> bool {
        self.role == Role::Member && self.is_up() && self.eject.is_none()
    }

    /// Whether the leg may be read from. A replica outside `S` is never a source (safe join, rule 10; open sequence,
    /// rule 15).
    pub(crate) fn is_source(&self) -> bool {
        self.is_healthy_member() && !self.unequal
    }

    pub(crate) fn has_unflushed(&self) -> bool {
        self.changes != self.changes_flushed
    }
}

/// The legs, indexed by ID.
#[derive(Debug)]
pub(crate) struct Legs {
    /// Grows to fit the highest ID so far.
    slots: Vec<Option<Leg>>,
    /// Next position of the round robin.
    turn: u32,
    pub(crate) policy: ReadPolicy,
}

impl Legs {
    pub(crate) fn new() -> Self {
        Self { slots: Vec::with_capacity(LEGS_MAX), turn: 0, policy: ReadPolicy::default() }
    }

    #[inline]
    pub(crate) fn get(&self, leg: LegId) -> Option<&Leg> {
        self.slots.get(leg.0 as usize).and_then(Option::as_ref)
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, leg: LegId) -> Option<&mut Leg> {
        self.slots.get_mut(leg.0 as usize).and_then(Option::as_mut)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Leg> {
        self.slots.iter().flatten()
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Leg> {
        self.slots.iter_mut().flatten()
    }

    /// Inserts a leg. Returns `false` if its ID is too large or in use, or if the replica already has a leg that is not
    /// dropped.
    pub(crate) fn insert(&mut self, leg: Leg) -> bool {
        let duplicate = self.iter().any(|l| l.replica == leg.replica && l.role != Role::Dropped);
        let at = leg.id.0 as usize;
        if at >= LEGS_MAX || duplicate {
            return false;
        }
        if self.slots.len() <= at {
            self.slots.resize_with(at + 1, || None);
        }
        let slot = &mut self.slots[at];
        let free = slot.is_none();
        if free {
            *slot = Some(leg);
        }
        free
    }

    /// Updates the counters for an I/O that is sent to all of `targets`.
    #[inline(always)]
    pub(crate) fn record_sent(&mut self, targets: LegMask, op: Op) {
        let reads = u32::from(op == Op::Read);
        let changes = u32::from(op.changes_blocks());
        let volatile = u64::from(op.changes_blocks() && op != Op::Write { fua: true });
        for target in targets.iter() {
            let Some(leg) = self.get_mut(target) else { continue };
            leg.inflight += 1;
            leg.reading += reads;
            leg.changing += changes;
            leg.changes += volatile;
        }
    }

    /// Updates a leg's counters and lease confirmation for a completed I/O.
    #[inline(always)]
    pub(crate) fn record_completed(&mut self, now: Nanos, id: LegId, entry: &IoEntry, result: Result<(), LegError>) {
        let Some(leg) = self.get_mut(id) else { return };
        leg.inflight = leg.inflight.saturating_sub(1);
        leg.reading = leg.reading.saturating_sub(u32::from(entry.reads));
        leg.changing = leg.changing.saturating_sub(u32::from(entry.changes));
        if let (Ok(()), Some(covers)) = (result, entry.covers) {
            leg.changes_flushed = leg.changes_flushed.max(covers);
        }
        if matches!(result, Ok(()) | Err(LegError::Media | LegError::Unreadable | LegError::NoSpace)) {
            // Uses the send time, because another engine may have been activated before the completion arrived.
            leg.confirmed = Some(leg.confirmed.unwrap_or(0).max(entry.sent));
        }
        if result.is_ok() && matches!(entry.owner, Owner::Host { .. } | Owner::Probe) {
            leg.gauge.record(entry.reads, now.saturating_sub(entry.sent));
        }
        if entry.reads && now >= self.policy.paused_until && result.is_ok() && matches!(entry.owner, Owner::Host { .. })
        {
            self.record_read(now, id, entry.sent);
        }
    }

    /// Passes the latency of a host read to the read policy.
    #[cold]
    fn record_read(&mut self, now: Nanos, id: LegId, sent: Nanos) {
        let local = self.get(id).is_some_and(|l| l.local);
        if self.iter().any(|l| l.is_source() && l.local != local) {
            self.policy.record(now, local, now.saturating_sub(sent));
        } else {
            self.policy.reset(now);
        }
    }

    /// Frees the ID of a dropped leg once its I/O has completed.
    pub(crate) fn reap(&mut self, leg: LegId) {
        if let Some(slot) = self.slots.get_mut(leg.0 as usize)
            && slot.as_ref().is_some_and(|l| l.role == Role::Dropped && l.inflight == 0)
        {
            *slot = None;
        }
    }

    pub(crate) fn mask(&self, wanted: impl Fn(&Leg) -> bool) -> LegMask {
        let mut mask = LegMask::EMPTY;
        for leg in self.iter().filter(|l| wanted(l)) {
            mask.insert(leg.id);
        }
        mask
    }

    /// Selects the leg with the fewest in-flight reads. Ties are broken round-robin. With `prefer_local`, the side that
    /// the read policy has chosen comes first (see [`crate::io::read_policy`]).
    pub(crate) fn choose_source(&mut self, prefer_local: bool, not: LegMask) -> Option<LegId> {
        let mut best = (u64::MAX, None);
        for leg in self.iter().filter(|l| l.is_source() && !not.contains(l.id)) {
            // Ranks the legs by whether they verify their data, then by speed, locality, load and round-robin distance.
            let penalty = u64::from(leg.checksums.is_missing) << 42 | leg.gauge.read_penalty;
            let distance = leg.id.0.wrapping_sub(self.turn) % u32::BITS;
            let far = u64::from(prefer_local && leg.local == self.policy.avoids_local) << 40;
            let rank = penalty | far | u64::from(leg.reading) << 5 | u64::from(distance);
            if rank < best.0 {
                best = (rank, Some(leg.id));
            }
        }
        let chosen = best.1?;
        self.turn = (chosen.0 + 1) % u32::BITS;
        Some(chosen)
    }
}

/// Owner of a leg I/O.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Owner {
    /// A host command.
    Host { slot: u32, generation: u32 },
    /// A copy window.
    Copy { slot: CopySlot },
    /// Hashes for a copy window.
    Hash { slot: CopySlot },
    /// A map of holes.
    Holes { map: u32 },
    /// The range repair in progress.
    Repair,
    /// The flush of a rebuilt leg.
    JoinFlush,
    /// The flush of a clean close.
    CloseFlush,
    /// A probe that renews the read lease.
    Probe,
    /// The query whether a replica has checksums.
    ChecksumSupport,
    /// The flush before the size changes.
    ExpandFlush,
    /// The flush before a snapshot.
    SnapshotFlush,
    /// The flush before a checkpoint, after which the bits of idle regions are cleared.
    ClearFlush { round: u32 },
    /// The resync of a dirty region.
    Region { slot: u32 },
    /// I/O on the metadata area.
    Meta(MetaPart),
    /// An operation on the write table.
    Table(crate::write_table::Purpose),
    /// I/O of a scrub.
    Scrub,
}

impl Owner {
    /// Whether the I/O targets a metadata area or a write table.
    pub(crate) fn is_meta(&self) -> bool {
        matches!(self, Owner::Meta(_) | Owner::Table(_))
    }
}

/// Kind of metadata I/O.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MetaPart {
    /// Reads the superblock slots and the bitmap.
    Read,
    /// Reads the superblock slots over a new session.
    Verify,
    /// Reads blocks of region generations.
    ReadStamps { first: u32, count: u32 },
    /// Writes blocks of region generations.
    Stamps { first: u32, count: u32 },
    /// Writes a superblock.
    Superblock,
    /// Writes bitmap blocks.
    Bits { first: u32, count: u32 },
}

/// One I/O in flight, on one leg or on several.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IoEntry {
    /// Legs that have not completed the I/O.
    pub(crate) legs: LegMask,
    pub(crate) owner: Owner,
    pub(crate) reads: bool,
    pub(crate) changes: bool,
    /// For a flush, the value of [`Leg::changes`] up to which it makes writes durable, if that is known. Each flush is
    /// sent to a single leg.
    pub(crate) covers: Option<u64>,
    /// Time at which the I/O was sent.
    pub(crate) sent: Nanos,
}

impl IoEntry {
    /// Whether the I/O is a flush.
    pub(crate) fn flushes(&self) -> bool {
        !self.reads && !self.changes && !self.owner.is_meta()
    }
}

/// A table slot. It is free when all legs have completed its I/O.
#[derive(Debug, Clone, Copy)]
struct IoSlot {
    generation: u64,
    entry: IoEntry,
}

/// Layout of an [`IoId`], from the lowest bits up: slot index, leg, generation.
const SLOT_BITS: u32 = 24;
const LEG_BITS: u32 = 4;
const _: () = assert!(LEGS_MAX <= 1 << LEG_BITS, "an I/O ID has enough bits for every leg ID");

/// All in-flight leg I/O, in a slab with generations. The slab never shrinks.
#[derive(Debug, Default)]
pub(crate) struct IoTable {
    slots: Vec<IoSlot>,
    free: Vec<u32>,
}

/// The I/O IDs of an entry, one for each leg.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IoIds(u64);

impl IoIds {
    pub(crate) fn on(self, leg: LegId) -> IoId {
        IoId(self.0 | u64::from(leg.0) << SLOT_BITS)
    }
}

impl IoTable {
    #[inline]
    pub(crate) fn insert(&mut self, entry: IoEntry) -> IoIds {
        let place = match self.free.pop() {
            Some(place) => {
                let slot = &mut self.slots[place as usize];
                slot.generation += 1;
                slot.entry = entry;
                place
            }
            None => {
                self.slots.push(IoSlot { generation: 1, entry });
                u32::try_from(self.slots.len() - 1).unwrap_or(u32::MAX)
            }
        };
        debug_assert!(place < 1 << SLOT_BITS, "host commands and copies are bounded far below that");
        IoIds(self.slots[place as usize].generation << (SLOT_BITS + LEG_BITS) | u64::from(place))
    }

    /// Returns the slot index of an I/O, or `None` if it is not in flight on this leg.
    #[inline]
    fn place(&self, io: IoId, leg: LegId) -> Option<usize> {
        let place = (io.0 & ((1 << SLOT_BITS) - 1)) as usize;
        let number = (io.0 >> SLOT_BITS) & ((1 << LEG_BITS) - 1);
        let slot = self.slots.get(place)?;
        let known = slot.generation == io.0 >> (SLOT_BITS + LEG_BITS) && number == u64::from(leg.0);
        (known && slot.entry.legs.contains(leg)).then_some(place)
    }

    /// Returns the slot index and entry of an I/O, or `None` if it is not in flight on this leg.
    #[inline]
    pub(crate) fn get(&self, io: IoId, leg: LegId) -> Option<(usize, &IoEntry)> {
        self.place(io, leg).map(|place| (place, &self.slots[place].entry))
    }

    /// Records that a leg has completed the I/O in this slot, and returns the entry.
    #[inline(always)]
    pub(crate) fn answered(&mut self, place: usize, leg: LegId) -> &IoEntry {
        let entry = &mut self.slots[place].entry;
        entry.legs.remove(leg);
        if entry.legs.is_empty() {
            self.free.push(place as u32);
        }
        entry
    }

    /// Returns all in-flight entries.
    pub(crate) fn in_flight(&self) -> impl Iterator<Item = &IoEntry> {
        self.slots.iter().map(|slot| &slot.entry).filter(|entry| !entry.legs.is_empty())
    }

    /// Records that a leg has completed an I/O and returns the entry, or `None` if the I/O is not in flight on this
    /// leg.
    pub(crate) fn take(&mut self, io: IoId, leg: LegId) -> Option<IoEntry> {
        let place = self.place(io, leg)?;
        Some(*self.answered(place, leg))
    }

    /// Collects the IDs of a leg's in-flight I/O into `found`.
    pub(crate) fn list(&self, leg: LegId, found: &mut Vec<IoId>) {
        found.clear();
        for (place, slot) in self.slots.iter().enumerate().filter(|(_, slot)| slot.entry.legs.contains(leg)) {
            found.push(IoIds(slot.generation << (SLOT_BITS + LEG_BITS) | place as u64).on(leg));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(legs: LegMask) -> IoEntry {
        IoEntry { legs, owner: Owner::Repair, reads: false, changes: true, covers: None, sent: 7 }
    }

    #[test]
    fn a_mask_lists_its_legs_in_order() {
        let mut mask = LegMask::EMPTY;
        for leg in [9, 0, 3] {
            mask.insert(LegId(leg));
        }
        assert_eq!(mask.iter().collect::<Vec<_>>(), [LegId(0), LegId(3), LegId(9)]);
        assert_eq!(LegMask::EMPTY.iter().count(), 0);
        assert_eq!(LegMask::ALL.iter().count(), 32);
    }

    #[test]
    fn each_leg_completes_once_with_its_own_id() {
        let mut table = IoTable::default();
        let both = LegMask::of(LegId(1)).or(LegMask::of(LegId(15)));
        let ids = table.insert(entry(both));
        let first = ids.on(LegId(1));
        let second = ids.on(LegId(15));
        assert!(
            first != second
                && table.take(first, LegId(15)).is_none()
                && table.take(ids.on(LegId(0)), LegId(0)).is_none()
        );
        assert!(table.take(first, LegId(1)).is_some() && table.take(first, LegId(1)).is_none());
        let mut found = Vec::new();
        table.list(LegId(1), &mut found);
        assert!(found.is_empty());
        table.list(LegId(15), &mut found);
        assert_eq!(found, [second]);
        assert!(table.take(second, LegId(15)).is_some());
        let again = table.insert(entry(LegMask::of(LegId(15))));
        assert!(again != ids && table.take(second, LegId(15)).is_none(), "an old number is not found in a used place");
    }
}
