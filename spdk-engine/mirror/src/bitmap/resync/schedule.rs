//! Decides which ranges are resynchronized, and when (hosts wait for what they touch, rule 36; ADR 78).
//!
//! - A *host read* gets its own slot for the part of its range that is dirty. It is never throttled, and it leaves the
//!   region dirty.
//! - The *background resync* visits every dirty region, and skips ranges that no leg has allocated. While hosts are
//!   active, it processes one window at a time, and pauses after each for twice as long as the window took.
//!
//! *Invariants.* Host I/O never makes a region dirty and the pause is bounded, so the resync ends under any load. It is
//! not throttled while hosts or a close wait for its end, or when few regions are left. A reconnection voids all progress within dirty regions.

use super::{FREE, Regions, Slot, Stage};
use crate::events::{Action, Event, LegId, Nanos, Op};
use crate::format::RegionBits;
use crate::invariants::{Violation, ensure};
use crate::io::host::{self, HostKey, HostOp};
use crate::mirror::legs::LegMask;
use crate::mirror::{Lifecycle, Mirror};

/// Ratio of a pause to the window before it. Hosts have the replicas to themselves for two thirds of the time.
const PAUSE_FACTOR: Nanos = 2;
/// Maximum pause, so that one stalled window does not delay the resync further.
const PAUSE_MAX_NS: Nanos = 200_000_000;
/// Time without commands after which hosts count as idle.
const IDLE_AFTER_NS: Nanos = 100_000_000;
/// Number of dirty regions that are resynchronized without pauses, if they are a small part of the volume. The write tables stay unsealed
/// until the last region is done, so the next restart of a rolling upgrade would otherwise make the whole bitmap dirty.
const BRIEF_REGIONS_MAX: u32 = 256;
/// Maximum number of dirty regions that a close waits for. It exceeds a full table plus one large deallocation.
const CLOSE_RESYNC_REGIONS_MAX: u32 = 32_768;

impl Regions {
    /// Records the arrival of a host command.
    pub(crate) fn host_began(&mut self, now: Nanos) {
        self.hosts_active_until = now.saturating_add(IDLE_AFTER_NS);
    }

    pub(super) fn pause_after(&mut self, began: Nanos, now: Nanos) {
        let pause = now.saturating_sub(began).saturating_mul(PAUSE_FACTOR);
        self.resume_at = now.saturating_add(pause.min(PAUSE_MAX_NS));
    }

    fn used(&self) -> impl Iterator<Item = &Slot> {
        self.slots.iter().filter(|slot| slot.stage != Stage::Free)
    }

    fn background(&self) -> impl Iterator<Item = &Slot> {
        self.used().filter(|slot| slot.reader.is_none())
    }

    fn numbers(&self) -> std::ops::Range<u32> {
        0..u32::try_from(self.slots.len()).unwrap_or(u32::MAX)
    }

    fn insert(&mut self, fresh: Slot) {
        if let Some(free) = self.slots.iter_mut().find(|slot| slot.stage == Stage::Free) {
            *free = fresh;
        } else {
            self.slots.push(fresh);
            self.hashes.push(None);
        }
    }

    /// Gives a free buffer to the oldest window that waits for one, and returns its slot.
    fn assign_buffer(&mut self) -> Option<u32> {
        let queued = self.numbers().filter(|slot| self.slots[*slot as usize].stage == Stage::Queued);
        let oldest = queued.min_by_key(|slot| self.slots[*slot as usize].began)?;
        let buffer = (0..self.depth).find(|buffer| self.slots.iter().all(|slot| slot.buffer != Some(*buffer)))?;
        self.slots[oldest as usize].buffer = Some(buffer);
        Some(oldest)
    }
}

impl Mirror {
    /// Ends finished ranges, resumes the commands that waited for them, and starts further windows.
    pub(crate) fn pump_regions(&mut self, out: &mut Vec<Action>) {
        if self.bitmap.inherited_left == 0 {
            return;
        }
        // Runs before the membership update is planned, so that the last good replica is not removed from the record.
        self.check_sources(out);
        // Nothing may be written after the final flush of a close, because the record would then mark unflushed data as
        // clean.
        if !matches!(self.life, Lifecycle::Running | Lifecycle::Draining) {
            return;
        }
        while let Some(slot) = self.regions.assign_buffer() {
            self.read_region(slot, None, out);
        }
        self.finish_ranges(out);
        self.resume_parked();
        let may_resync = self.may_resync();
        if may_resync {
            self.assign_reads();
            self.assign_regions();
            self.regions.numbers().for_each(|slot| self.begin_window(slot as usize, out));
        }
        if may_resync && !self.frozen {
            return;
        }
        // A frozen write may wait for a rebuild, whose copy would queue behind a window that waits for that write.
        for slot in self.regions.numbers() {
            let Slot { stage, lock, .. } = self.regions.slots[slot as usize];
            if lock.is_some_and(|key| !self.locks.is_granted(key)) || (stage == Stage::Paused && !may_resync) {
                self.free_slot(slot);
            }
        }
    }

    fn finish_ranges(&mut self, out: &mut Vec<Action>) {
        for slot in self.regions.numbers() {
            let Slot { stage, reader, lba, end, is_stale, .. } = self.regions.slots[slot as usize];
            if is_stale && matches!(stage, Stage::Paused | Stage::Finished) {
                self.free_slot(slot);
            } else if stage == Stage::Paused && lba >= end {
                self.regions.slots[slot as usize].stage = Stage::Finished;
                if let Some(op) = reader.and_then(|key| self.host.find_mut(key)) {
                    op.equal_until = end;
                }
                if reader.is_some() && !injected!(self.options, Rule36ReadCleansRegion) {
                    self.free_slot(slot);
                }
            }
        }
        for slot in self.regions.numbers() {
            let Slot { stage, region, .. } = self.regions.slots[slot as usize];
            let is_working = |other: &Slot| other.region == region && other.stage != Stage::Finished;
            if stage == Stage::Finished && !self.regions.used().any(is_working) {
                self.free_slot(slot);
                self.regions_resynced(std::iter::once(region), out);
            }
        }
    }

    /// Returns the first region in which a read has blocks that may differ between the replicas.
    pub(crate) fn unequal_region(&self, read: &HostOp) -> Option<u32> {
        let from = read.lba.max(read.equal_until);
        let left = u32::try_from(read.range().end().saturating_sub(from)).ok().filter(|left| *left > 0)?;
        self.bitmap.inherited_of(self.bitmap.geometry.regions_of(from, left)).next()
    }

    fn assign_reads(&mut self) {
        for slot in 0..self.host.slots() {
            let waits = |op: &&HostOp| op.stage == host::Stage::Parked && op.op == Op::Read && !op.has_resync_slot;
            let Some(op) = self.host.get(slot).filter(waits) else { continue };
            let Some(region) = self.unequal_region(op) else { continue };
            // A stream of reads must not keep a finished region dirty.
            if self.regions.used().any(|other| other.region == region && other.stage == Stage::Finished) {
                continue;
            }
            let bounds = self.bitmap.geometry.range_of(region);
            // Replicas hash and verify whole units.
            let unit = u64::from(self.copies.hash_blocks().max(1));
            let lba = (op.lba - op.lba % unit).max(bounds.0);
            let end = op.range().end().next_multiple_of(unit).min(bounds.1);
            let reader = Some(HostKey { slot, generation: op.generation });
            self.regions.insert(Slot { stage: Stage::Paused, region, reader, lba, end, ..FREE });
            if let Some(op) = self.host.get_mut(slot) {
                op.has_resync_slot = true;
            }
        }
    }

    fn resync_yields(&self) -> bool {
        let are_active = self.now < self.regions.hosts_active_until;
        let is_brief = self.inherited_left() <= BRIEF_REGIONS_MAX.min(self.bitmap.geometry().regions() / 8);
        self.options.paced && are_active && !is_brief && self.life == Lifecycle::Running && !self.flushes_wait
    }

    fn assign_regions(&mut self) {
        // During a close, the background resync continues only if the close depends on it, either directly or through
        // host commands that may be waiting for the resync of all regions.
        let is_awaited = self.regions.delays_close || (self.flushes_wait && !self.host.is_empty());
        if (self.life != Lifecycle::Running && !is_awaited) || self.now < self.regions.retry_at {
            return;
        }
        let depth = if self.resync_yields() { 1 } else { self.regions.depth };
        let dirty = &self.bitmap.inherited;
        // Terminates quickly, because only regions that occupy a slot are skipped, and another one exists.
        while self.regions.background().count() < depth.min(self.bitmap.inherited_left) as usize {
            let Some(region) = dirty.next(self.regions.cursor).or_else(|| dirty.next(0)) else { return };
            self.regions.cursor = region + 1;
            if self.regions.background().all(|slot| slot.region != region) {
                let (lba, end) = self.bitmap.geometry.range_of(region);
                self.regions.insert(Slot { stage: Stage::Paused, region, lba, end, ..FREE });
            }
        }
    }

    fn begin_window(&mut self, slot: usize, out: &mut Vec<Action>) {
        let Slot { stage, reader, region, lba, .. } = self.regions.slots[slot];
        if stage != Stage::Paused {
            return;
        }
        if reader.is_some() {
            return self.lock_window(slot);
        }
        let is_busy = self.now < self.regions.resume_at || self.regions.background().any(|other| other.lock.is_some());
        if is_busy && self.resync_yields() {
            return;
        }
        match self.hole_at(self.expected, lba, out) {
            None => {}
            Some(0) => self.lock_window(slot),
            Some(blocks) => {
                // The hole may be a deallocation that exists only in a volatile cache.
                self.legs.iter_mut().for_each(|leg| leg.changes += u64::from(!leg.is_source()));
                let end = lba + blocks;
                self.regions.slots[slot].lba = end;
                let geometry = self.bitmap.geometry;
                let within = (region + 1..geometry.regions()).take_while(|next| geometry.range_of(*next).1 <= end);
                self.regions_resynced(within, out);
            }
        }
    }

    /// Ends the resync of all regions outside `differing`, which the caller knows to be equal on the expected legs.
    /// Their bits are cleared after a flush and a checkpoint. Does nothing if a replica may lack acknowledged writes.
    pub(crate) fn narrow_resync(&mut self, differing: &RegionBits, out: &mut Vec<Action>) {
        if self.legs.iter().all(|leg| !leg.changed) {
            let dirty = self.bitmap.inherited.clone();
            self.regions_resynced(dirty.iter().filter(|region| !differing.contains(*region)), out);
        }
    }

    /// Turns equal regions into active ones. A region in which a slot works stays dirty, because the slot may write.
    pub(crate) fn regions_resynced(&mut self, regions: impl Iterator<Item = u32>, out: &mut Vec<Action>) {
        if self.bitmap.inherited_left == 0 {
            return;
        }
        let is_durable = self.members_have_bitmap();
        let mut busy: Vec<u32> = self.regions.used().map(|slot| slot.region).collect();
        busy.sort_unstable();
        for region in regions.filter(|region| busy.binary_search(region).is_err()) {
            self.bitmap.mark_resynced(region, is_durable, self.now);
        }
        self.marks.check_at.get_or_insert(self.now.saturating_add(self.options.clear_idle_ns));
        if self.bitmap.inherited_left == 0 {
            out.push(Action::Event(Event::Resynced));
            self.trust_changed();
            self.resume_parked();
        }
        self.rescan = true;
    }

    /// Schedules a resync of all writes since the replica's confirmed checkpoint, because the replica may lack them.
    pub(crate) fn resync_uncovered(&mut self, id: LegId, out: &mut Vec<Action>) {
        if let Some(meta) = self.meta_of(id) {
            meta.forget();
        }
        self.meta.carried = false;
        // The round's flush may have reached only the old session, so its bits must not be cleared.
        self.abandon_round();
        self.interrupt_snapshot(out);
        self.interrupt_revert(out);
        let was_equal = self.inherited_left() == 0;
        let noted = self.end_table_check(id);
        // A replica whose table matches stays a better source than one that has reconnected before it.
        let is_suspect = noted.is_none() || self.regions.reconnected.is_empty();
        let reconnected = self.regions.reconnected.or(if is_suspect { LegMask::of(id) } else { LegMask::EMPTY });
        if !was_equal {
            self.restart_resync();
            self.regions.reconnected = reconnected;
        }
        if injected!(self.options, Rule24ReconnectWithoutResync) || !self.bitmap.inherit_uncovered(noted.as_ref()) {
            return;
        }
        // With extents, the resync can take too long for a close to wait for it.
        let is_short = self.inherited_left() <= CLOSE_RESYNC_REGIONS_MAX;
        self.regions.delays_close = (self.regions.delays_close || was_equal) && is_short;
        self.regions.reconnected = reconnected;
        // The resync may change these regions, so they need a new generation (delta rebuild, rule 9).
        self.advance_stamps();
    }

    /// Forgets which parts of dirty regions are equal, because a replica that reconnects may have lost them (rollback
    /// detection, rule 24).
    pub(crate) fn restart_resync(&mut self) {
        self.regions.slots.iter_mut().for_each(|slot| slot.is_stale = true);
        for slot in 0..self.host.slots() {
            if let Some(op) = self.host.get_mut(slot) {
                op.equal_until = 0;
            }
        }
    }

    pub(crate) fn check_resync(&self) -> Result<(), Violation> {
        for slot in self.regions.used() {
            ensure(self.bitmap.inherited.contains(slot.region), "a region stays dirty during its resync (rule 18)")?;
            let is_locked = slot.lock.is_some_and(|key| self.locks.is_granted(key));
            let waits = matches!(slot.stage, Stage::Paused | Stage::Locking | Stage::Finished);
            ensure(is_locked || waits, "a resync excludes writes from its read until its write (rule 36)")?;
        }
        Ok(())
    }
}
