//! Resync of dirty regions: on demand when a command waits for one, and otherwise in the background (rule 18).
//!
//! There is a fixed number of slots. Each has a copy buffer and processes one region, window by window:
//! ```text
//! Free ─▶ Locking ─▶ Reading ─▶ Writing ─▶ next window … ─▶ resynchronized: the region becomes active
//!          (range lock: Resync)      └ a leg is lost or ejected: back to Free, retried later
//! ```
//! One in-sync replica is read, and all other expected legs are written. Any in-sync replica is a valid source, because
//! they differ only in unacknowledged writes. The bit stays set until the region is flushed and cleared like any active
//! region.
//!
//! Most regions of an extent are dirty without having been written. If extents are enabled, every expected leg
//! therefore hashes the window first (`Hashing`, before `Reading`). The window is copied only if a hash differs or is
//! unavailable, so identical data neither crosses the network nor is copied out of a snapshot.
//!
//! A replica that may lack acknowledged writes (rule 1) is not read until all regions are resynchronized. In that case
//! every region is dirty, and the boot ID in its superblock is not updated until the resync ends.
//!
//! If the volume was opened with a single in-sync replica, nothing needs copying, because all others were rebuilt from
//! it. The bits of its dirty regions are still cleared only after a flush, because the replica may hold unflushed
//! writes there.
//!
//! *Invariants.* A resync starts only when all expected legs are connected and the dirty bits are durable on them. No
//! host command starts in a dirty region, so the lock waits only for copies and for commands that were running when a
//! reconnection made the region dirty (see [`crate::rollback::reconnect`]). A slot never holds its lock while it waits
//! for a leg, so it cannot block a rebuild.
//!
//! *Failures.* A window with an unreadable block is split into units (see [`crate::integrity::unreadable`]).
//! If the source fails otherwise, another is tried. If none can be read, all but one are ejected. The
//! remaining replica then has no peers and needs no resync. A replica that is out of space becomes the source, because
//! its own data needs no new space. A replica that cannot be written is ejected. If all remaining replicas may lack
//! acknowledged writes, there is no source. The mirror then stops before it sends the membership update that would
//! remove the last valid source.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::HASH_BYTES;
use crate::events::{
    Action, BlockRange, CopySlot, CorruptionOutcome, DropReason, Event, LegError, LegId, Op, Payload, StopReason,
};
use crate::format::RegionBits;
use crate::integrity::unreadable::mark_failure;
use crate::io::range_lock::{LockKey, LockKind};
use crate::mirror::legs::{Leg, LegMask, Owner, Role};
use crate::mirror::{Lifecycle, LockOwner, Mirror};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Free,
    Locking,
    Hashing,
    Reading,
    Writing,
}

#[derive(Debug, Clone, Copy)]
struct Slot {
    stage: Stage,
    region: u32,
    lba: u64,
    blocks: u32,
    lock: Option<LockKey>,
    source: LegId,
    /// A replica that is out of space and becomes the next source.
    next_source: Option<LegId>,
    /// Replicas that have been the source because they were out of space.
    full: LegMask,
    /// Replicas that could not be read.
    tried: LegMask,
    /// Legs that have an unreadable block in the window.
    unreadable: LegMask,
    /// Windows before this block have the size of one unit.
    narrowed_until: u64,
    /// No source can read the window, so it is marked instead of written.
    is_lost: bool,
    need: LegMask,
    sent: LegMask,
    done: LegMask,
}

impl Slot {
    fn range(&self) -> BlockRange {
        BlockRange { lba: self.lba, blocks: self.blocks }
    }
}

const FREE: Slot = Slot {
    stage: Stage::Free,
    region: 0,
    lba: 0,
    blocks: 0,
    lock: None,
    source: LegId(0),
    next_source: None,
    full: LegMask::EMPTY,
    tried: LegMask::EMPTY,
    unreadable: LegMask::EMPTY,
    narrowed_until: 0,
    is_lost: false,
    need: LegMask::EMPTY,
    sent: LegMask::EMPTY,
    done: LegMask::EMPTY,
};

/// The resync slots and the queue of urgent regions.
#[derive(Debug)]
pub(crate) struct Regions {
    slots: Vec<Slot>,
    /// For each slot, the first hashes that a leg returned for the window.
    hashes: Vec<Option<Arc<[u8]>>>,
    urgent: VecDeque<u32>,
    /// The regions in `urgent`, as a set.
    queued: RegionBits,
    /// Next region of the background resync.
    cursor: u32,
    /// The background resync waits for a free slot in the table of active regions.
    stalled: bool,
    /// Legs that may lack recent writes, because they have reconnected (rule 24). They are used as sources only as a
    /// last resort.
    pub(crate) reconnected: LegMask,
    /// All dirty regions were caused by reconnections. There are few of them, so a close waits for their resync and can
    /// then mark the record as clean.
    pub(crate) delays_close: bool,
}

impl Regions {
    pub(crate) fn new(depth: u32, regions: u32) -> Self {
        let urgent = VecDeque::new();
        let queued = RegionBits::empty(regions);
        Self {
            slots: vec![FREE; depth as usize],
            hashes: vec![None; depth as usize],
            urgent,
            queued,
            cursor: 0,
            stalled: false,
            reconnected: LegMask::EMPTY,
            delays_close: false,
        }
    }

    pub(crate) fn depth(&self) -> u32 {
        u32::try_from(self.slots.len()).unwrap_or(u32::MAX)
    }

    /// Prioritizes regions that a command waits for.
    pub(crate) fn want(&mut self, regions: impl Iterator<Item = u32>) {
        for region in regions {
            if !self.queued.contains(region) {
                self.queued.insert(region);
                self.urgent.push_back(region);
            }
        }
    }

    fn next_urgent(&mut self) -> Option<u32> {
        let region = self.urgent.pop_front()?;
        self.queued.remove(region);
        Some(region)
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.slots.iter().all(|s| s.stage == Stage::Free)
    }

    pub(crate) fn is_stalled(&self) -> bool {
        self.stalled
    }

    /// Returns the number of regions being resynchronized.
    fn active(&self) -> u32 {
        u32::try_from(self.slots.iter().filter(|s| s.stage != Stage::Free).count()).unwrap_or(u32::MAX)
    }

    fn is_active(&self, region: u32) -> bool {
        self.slots.iter().any(|s| s.stage != Stage::Free && s.region == region)
    }

    /// Forgets the hashes of a leg that has reconnected, because its data may have changed.
    pub(crate) fn forget_hashes(&mut self, leg: LegId) {
        self.slots.iter_mut().filter(|slot| slot.stage == Stage::Hashing).for_each(|slot| slot.done.remove(leg));
    }

    /// Forgets the results of a dropped leg. Its in-flight I/O stays tracked until it completes.
    pub(crate) fn forget_leg(&mut self, leg: LegId) {
        self.reconnected.remove(leg);
        for slot in &mut self.slots {
            slot.tried.remove(leg);
            slot.unreadable.remove(leg);
            slot.full.remove(leg);
            slot.need.remove(leg);
            slot.done.remove(leg);
            slot.next_source = slot.next_source.filter(|l| *l != leg);
        }
    }
}

impl Mirror {
    /// Assigns the next dirty regions to free slots.
    pub(crate) fn pump_regions(&mut self, out: &mut Vec<Action>) {
        if self.bitmap.as_ref().is_none_or(|w| w.inherited_left == 0) {
            self.regions.stalled = false;
            return;
        }
        // Runs before the membership update is planned, so that the last good replica is not removed from the record.
        self.check_sources(out);
        // Nothing may be written after the final flush of a close, because the record would then mark unflushed data as
        // clean.
        let writes = matches!(self.life, Lifecycle::Running | Lifecycle::Draining);
        if !writes || !self.may_resync() {
            return;
        }
        for slot in 0..self.regions.slots.len() {
            if self.regions.slots[slot].stage == Stage::Free {
                let Some(region) = self.next_region() else { return };
                self.regions.slots[slot] = Slot { region, ..FREE };
                let start = self.bitmap.as_ref().map_or(0, |w| w.geometry.range_of(region).0);
                self.lock_window(slot, start);
            }
        }
    }

    /// Stops the mirror if no remaining replica is certain to hold every acknowledged write (rule 1).
    fn check_sources(&mut self, out: &mut Vec<Action>) {
        let staying = |l: &&Leg| l.role == Role::Member && l.eject.is_none();
        let changed = self.legs.iter().filter(staying).find(|l| l.changed).map(|l| l.id);
        if let Some(leg) = changed
            && self.legs.iter().filter(staying).all(|l| l.changed)
        {
            self.stop(StopReason::CacheLost { leg }, out);
        }
    }

    /// Whether all expected legs are connected and have stored the dirty bits.
    fn may_resync(&self) -> bool {
        let up = self.expected.iter().all(|id| self.legs.get(id).is_some_and(Leg::is_sendable));
        up && self.all_legs_have_bitmap()
    }

    fn next_region(&mut self) -> Option<u32> {
        let regions = &mut self.regions;
        let bitmap = self.bitmap.as_ref()?;
        regions.stalled = bitmap.is_full(regions.active());
        if regions.stalled {
            return None;
        }
        while let Some(region) = regions.next_urgent() {
            if bitmap.inherited.contains(region) && !regions.is_active(region) {
                return Some(region);
            }
        }
        // Checked after the urgent regions: only the background resync must leave table space for host writes.
        regions.stalled = bitmap.is_crowded();
        // During a close, the background resync continues only if the close depends on it, either directly or through
        // host commands that may be waiting for the resync of all regions.
        let awaited = regions.delays_close || (self.flushes_wait && !self.host.is_empty());
        if regions.stalled || (self.life != Lifecycle::Running && !awaited) {
            return None;
        }
        // Terminates quickly, because only regions that occupy a slot are skipped.
        (0..=regions.slots.len()).find_map(|_| {
            let region = bitmap.inherited.next(regions.cursor).or_else(|| bitmap.inherited.next(0))?;
            regions.cursor = region + 1;
            (!regions.is_active(region)).then_some(region)
        })
    }

    fn lock_window(&mut self, slot: usize, lba: u64) {
        let Some(bitmap) = self.bitmap.as_ref() else { return };
        let Slot { region, narrowed_until, .. } = self.regions.slots[slot];
        let left = u32::try_from(bitmap.geometry.range_of(region).1.saturating_sub(lba)).unwrap_or(u32::MAX);
        let whole = BlockRange { lba, blocks: self.copies.window().min(left) };
        let range = if lba < narrowed_until { self.unit_at(whole, 0) } else { whole };
        let owner = LockOwner::Region(u32::try_from(slot).unwrap_or(u32::MAX));
        let (key, granted) = self.locks.acquire(lba, range.end(), LockKind::Resync, owner);
        self.regions.slots[slot] =
            Slot { stage: Stage::Locking, lba, blocks: range.blocks, lock: Some(key), region, narrowed_until, ..FREE };
        if granted {
            self.ready.push_back(owner);
        }
    }

    /// Starts a window whose range lock has been granted.
    pub(crate) fn start_region(&mut self, slot: u32, out: &mut Vec<Action>) {
        let Some(window) = self.regions.slots.get(slot as usize) else { return };
        if window.stage == Stage::Locking && window.lock.is_some_and(|key| self.locks.is_granted(key)) {
            self.hash_region(slot, out);
        }
    }

    /// Requests the hashes of a window from all expected legs, or copies the window if they cannot be compared.
    fn hash_region(&mut self, slot: u32, out: &mut Vec<Action>) {
        let legs = self.expected;
        let enabled = self.options.extent_regions > 1 && self.copies.hash_blocks > 0;
        let supported = self.legs.mask(|l| l.hashless).and(legs).is_empty();
        if !enabled || !supported || legs.len() <= 1 || self.opened_single || !self.may_resync() {
            return self.read_region(slot, None, out);
        }
        let window = &mut self.regions.slots[slot as usize];
        window.stage = Stage::Hashing;
        window.sent = legs;
        let Slot { lba, blocks, .. } = *window;
        let ids = self.record_sent(legs, Owner::Region { slot }, Op::Read, None);
        out.extend(legs.iter().map(|leg| Action::HashIo { leg, io: ids.on(leg), lba, blocks }));
    }

    fn region_hashed(&mut self, slot: u32, id: LegId, result: Result<(), LegError>, out: &mut Vec<Action>) {
        let window = &mut self.regions.slots[slot as usize];
        let first = &mut self.regions.hashes[slot as usize];
        let bytes = window.blocks.div_ceil(self.copies.hash_blocks.max(1)) as usize * HASH_BYTES;
        match (result, self.copies.arrived.take().filter(|data| data.len() == bytes), self.legs.get_mut(id)) {
            (Ok(()), Some(data), Some(leg)) => {
                // Matching blocks that this engine has not written may exist only in the replica's volatile cache.
                leg.changes += u64::from(!leg.is_source());
                if *first.get_or_insert_with(|| Arc::clone(&data)) == data {
                    window.done.insert(id);
                }
            }
            (Err(LegError::Gone | LegError::Media | LegError::Unreadable | LegError::NoSpace), ..) | (.., None) => {}
            (.., Some(leg)) => leg.hashless = true,
        }
        if !window.sent.is_empty() {
            return;
        }
        *first = None;
        let matching = std::mem::take(&mut window.done);
        let blocks = u64::from(window.blocks);
        let has_source = !self.legs.mask(Leg::is_source).is_empty();
        if self.expected.without(matching).is_empty() && has_source && self.may_resync() {
            self.copies.healed.equal += blocks;
            self.window_resynced(slot, out);
        } else {
            self.read_region(slot, None, out);
        }
    }

    fn region_buffer(&self, slot: u32) -> Payload {
        Payload::Copy(CopySlot(self.copies.depth() + 1 + slot))
    }

    fn read_region(&mut self, slot: u32, source: Option<LegId>, out: &mut Vec<Action>) {
        let window = self.regions.slots[slot as usize];
        if self.expected.len() <= 1 || self.opened_single {
            return self.window_resynced(slot, out);
        }
        if !self.may_resync() {
            return self.requeue_region(slot);
        }
        if !window.unreadable.is_empty() && window.lba >= window.narrowed_until {
            let Slot { region, lba, lock, .. } = window;
            let blocks = self.unit_at(window.range(), 0).blocks;
            let narrowed_until = window.range().end();
            self.regions.slots[slot as usize] =
                Slot { stage: Stage::Locking, region, lba, blocks, lock, narrowed_until, ..FREE };
            return self.hash_region(slot, out);
        }
        let mut choose = |not: LegMask| self.legs.choose_source(self.options.prefer_local, not);
        let chosen =
            source.or_else(|| choose(window.tried.or(self.regions.reconnected))).or_else(|| choose(window.tried));
        let Some(source) = chosen else {
            let failing = window.tried.without(window.unreadable);
            if failing.is_empty() && !window.tried.is_empty() {
                self.regions.slots[slot as usize].is_lost = true;
                self.report_blocks(window.tried, window.range(), CorruptionOutcome::Lost, out);
                return self.write_region(slot, out);
            }
            self.no_region_source(failing);
            return self.requeue_region(slot);
        };
        let live = &mut self.regions.slots[slot as usize];
        live.stage = Stage::Reading;
        live.source = source;
        live.next_source = None;
        live.sent = LegMask::of(source);
        let payload = self.region_buffer(slot);
        self.send(source, Owner::Region { slot }, Op::Read, window.range(), payload, out);
    }

    /// Ejects the replicas that could not read a region. If one cannot be ejected, the rebuild targets are dropped,
    /// because they have no source.
    fn no_region_source(&mut self, tried: LegMask) {
        let stuck = tried.iter().filter(|leg| !self.eject_or_drop(*leg, DropReason::NoSource)).count() > 0;
        if stuck {
            for rebuild_target in self.legs.mask(Leg::is_mirrored_rebuild_target).iter() {
                self.eject_or_drop(rebuild_target, DropReason::NoSource);
            }
        }
    }

    fn write_region(&mut self, slot: u32, out: &mut Vec<Action>) {
        // Checked again, because a leg may have been lost or added during the read.
        if !self.may_resync() {
            return self.requeue_region(slot);
        }
        let window = &mut self.regions.slots[slot as usize];
        window.stage = Stage::Writing;
        window.need = self.expected.without(if window.is_lost { window.tried } else { LegMask::of(window.source) });
        window.sent = window.need;
        window.done = LegMask::EMPTY;
        let Slot { need, lba, blocks, is_lost, .. } = *window;
        let (op, payload) = self.copy_write(self.region_buffer(slot), is_lost);
        for leg in need.iter() {
            self.send(leg, Owner::Region { slot }, op, BlockRange { lba, blocks }, payload, out);
        }
        if need.is_empty() {
            self.window_resynced(slot, out);
        }
    }

    pub(crate) fn region_io_done(
        &mut self,
        slot: u32,
        leg: LegId,
        result: Result<(), LegError>,
        out: &mut Vec<Action>,
    ) {
        let Some(window) = self.regions.slots.get_mut(slot as usize).filter(|w| w.sent.contains(leg)) else { return };
        window.sent.remove(leg);
        if result == Err(LegError::Unreadable) {
            window.unreadable.insert(leg);
        }
        match (window.stage, result) {
            (Stage::Hashing, result) => self.region_hashed(slot, leg, result, out),
            (Stage::Reading, Ok(())) => self.write_region(slot, out),
            (Stage::Reading, Err(LegError::Gone)) => self.requeue_region(slot),
            (Stage::Reading, Err(error)) => {
                window.tried.insert(leg);
                let lba = window.lba;
                let blocks = window.blocks;
                out.push(Action::Event(Event::ReadFailed { leg, lba, blocks, error }));
                self.read_region(slot, None, out);
            }
            (Stage::Writing, result) => self.region_written(slot, leg, result, out),
            (Stage::Free | Stage::Locking, _) => {}
        }
    }

    fn region_written(&mut self, slot: u32, leg: LegId, result: Result<(), LegError>, out: &mut Vec<Action>) {
        let member = self.legs.get(leg).is_some_and(Leg::is_source);
        let window = &mut self.regions.slots[slot as usize];
        let range = window.range();
        match result {
            Ok(()) => {
                window.done.insert(leg);
                if window.unreadable.contains(leg) && !window.is_lost {
                    self.report_blocks(LegMask::of(leg), range, CorruptionOutcome::Repaired, out);
                }
            }
            Err(LegError::Gone) => {}
            Err(error) if window.is_lost => {
                self.eject_or_drop(leg, mark_failure(range, error));
            }
            Err(LegError::NoSpace) if member && !window.full.contains(leg) => window.next_source = Some(leg),
            Err(error) => {
                self.eject_or_drop(leg, DropReason::WriteFailed(error));
            }
        }
        // Wait for all in-flight writes, which would otherwise race with the next step.
        let window = &mut self.regions.slots[slot as usize];
        if !window.sent.is_empty() {
            return;
        }
        if window.need.and(self.expected).without(window.done).is_empty() {
            self.window_resynced(slot, out);
        } else if let Some(source) = window.next_source.filter(|l| self.expected.contains(*l)) {
            window.full.insert(source);
            self.read_region(slot, Some(source), out);
        } else {
            self.requeue_region(slot);
        }
    }

    /// Releases the range lock and requeues the region, which stays dirty.
    fn requeue_region(&mut self, slot: u32) {
        let Slot { region, lock, .. } = std::mem::replace(&mut self.regions.slots[slot as usize], FREE);
        // The lock is released before the retry, because a rebuild that the resync waits for may need this range.
        if let Some(key) = lock {
            self.release_lock(key);
        }
        self.regions.want(std::iter::once(region));
    }

    fn window_resynced(&mut self, slot: u32, out: &mut Vec<Action>) {
        let Slot { region, lba, blocks, lock, narrowed_until, .. } =
            std::mem::replace(&mut self.regions.slots[slot as usize], FREE);
        if let Some(key) = lock {
            self.release_lock(key);
        }
        let is_durable = self.members_have_bitmap();
        let (Some(bitmap), now) = (self.bitmap.as_mut(), self.now) else { return };
        let next = lba + u64::from(blocks);
        if next < bitmap.geometry.range_of(region).1 {
            self.regions.slots[slot as usize] = Slot { region, narrowed_until, ..FREE };
            return self.lock_window(slot as usize, next);
        }
        bitmap.mark_resynced(region, is_durable, now);
        let all = bitmap.inherited_left == 0;
        let idle = self.options.clear_idle_ns;
        self.marks.check_at.get_or_insert(now.saturating_add(idle));
        if all {
            out.push(Action::Event(Event::Resynced));
            self.trust_changed();
        }
        // Runs after the region and the replicas are marked as resynchronized, because parked commands recheck both.
        self.resume_parked();
        self.rescan = true;
    }
    /// Allows replicas that may have lacked acknowledged writes to be sources again, because the resync is complete.
    fn trust_changed(&mut self) {
        self.regions.reconnected = LegMask::EMPTY;
        self.regions.delays_close = false;
        self.writes_wait = false;
        self.flushes_wait = false;
        for leg in self.legs.iter_mut().filter(|l| l.changed) {
            leg.changed = false;
            leg.unequal = false;
            leg.rolled_back = false;
            self.checkpoints.wanted = true;
            self.meta.outdate();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_region_is_wanted_once_however_many_commands_wait_for_it() {
        let count = 1 << 20;
        let mut regions = Regions::new(1, count);
        for _ in 0..3 {
            regions.want(0..count);
        }
        assert_eq!(regions.urgent.len(), count as usize);
        assert_eq!(regions.next_urgent(), Some(0));
        regions.want([0, 1].into_iter());
        assert_eq!((regions.urgent.len(), regions.urgent.back()), (count as usize, Some(&0)));
    }
}
