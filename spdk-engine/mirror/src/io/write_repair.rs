//! Resync of a range after a failed write, so that reads stay consistent (compare write intent, rule 18).
//!
//! A write fails if it fails on every in-sync replica, or if too many are out of space (rule 27). The replicas may then
//! hold old data, new data or a mixture, and successive reads could return different results. While the write's range
//! is still locked, the repair therefore copies the range from one replica to all other legs, window by window, and
//! only then returns the error. The repair prefers a source that *failed* the write. Such a replica may have no space
//! for the new data, whereas the others already have space for the old data.
//!
//! *States.* queued ─▶ Read ─▶ Reading ─▶ Writing ─▶ (next window) … ─▶ settling ─▶ completed.
//!
//! *Invariants.* Only one repair at a time performs I/O, using a dedicated copy buffer. The host command completes only
//! when every expected leg has the range, so a leg that failed the repair has been removed from the record by then.
//!
//! *Failures.* If the source cannot be read, the repair restarts from another replica. If none can be read, all but one
//! are ejected, so that all reads see the same data. A replica that has no space for a window writes the blocks that
//! fit and then becomes the source of that window. If a full replica cannot overwrite a block, its data for that block
//! is therefore copied to all other replicas. A leg that fails the write for any other reason is ejected.
//! Unreadable blocks eject no replica: their window is copied unit by unit (see [`crate::integrity::unreadable`]).
//!
//! # Example
//! `S` is {A, B}, and `minInSync` is 2. A write succeeds on A, but B is out of space and cannot be ejected. The repair
//! reads the range from B and writes it to A. The host then gets the error, and later reads return the same data from
//! both replicas.

use std::collections::VecDeque;

use crate::events::{
    Action, BlockRange, CopySlot, CorruptionOutcome, DropReason, Event, HostError, LegError, LegId, Payload,
};
use crate::integrity::unreadable::mark_failure;
use crate::io::host::host_error;
use crate::mirror::Mirror;
use crate::mirror::legs::{Leg, LegMask, Owner, Role};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Read,
    Reading,
    Writing,
}

#[derive(Debug, Clone, Copy)]
struct Active {
    slot: u32,
    stage: Stage,
    source: LegId,
    /// Number of blocks repaired so far.
    offset: u64,
    /// The current window.
    range: BlockRange,
    /// Windows before this block have the size of one unit.
    narrowed_until: u64,
    /// Replicas on which the current unit is unreadable.
    unreadable: LegMask,
    /// The unit was unreadable on every source, and is read again (see [`crate::integrity::outdated`]).
    accepts: bool,
    /// No source can read the unit, so it is marked instead of written.
    is_lost: bool,
    tried: LegMask,
    sent: LegMask,
    done: LegMask,
    /// Replicas that had no space for the source's data.
    full: LegMask,
    /// Replicas that have been the source of this window.
    sources: LegMask,
    /// Legs that were being ejected and missed part of the repair.
    skipped: LegMask,
}

/// A range that waits for its repair.
#[derive(Debug, Clone, Copy)]
struct Queued {
    slot: u32,
    /// Legs that missed an earlier repair of this range. They are used as the source only as a last resort, because a
    /// rebuild may already have copied the repaired data.
    without: LegMask,
}

/// A range that is final on every remaining leg.
#[derive(Debug, Clone, Copy)]
struct Settled {
    slot: u32,
    /// Legs that were being ejected and missed the repair.
    skipped: LegMask,
}

/// Queued repairs, the active repair, and finished repairs that wait for ejections to commit.
#[derive(Debug, Default)]
pub(crate) struct Repairs {
    queue: VecDeque<Queued>,
    active: Option<Active>,
    settling: Vec<Settled>,
}

impl Repairs {
    pub(crate) fn enqueue(&mut self, slot: u32) {
        self.queue.push_back(Queued { slot, without: LegMask::EMPTY });
    }

    /// Forgets the results of a dropped leg.
    pub(crate) fn forget_leg(&mut self, leg: LegId) {
        if let Some(active) = &mut self.active {
            active.tried.remove(leg);
            active.unreadable.remove(leg);
            active.sent.remove(leg);
            active.done.remove(leg);
            active.full.remove(leg);
            active.sources.remove(leg);
            active.skipped.remove(leg);
        }
        self.queue.iter_mut().for_each(|q| q.without.remove(leg));
        self.settling.iter_mut().for_each(|s| s.skipped.remove(leg));
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.active.is_none() && self.queue.is_empty() && self.settling.is_empty()
    }
}

impl Mirror {
    /// Advances the active repair, or starts the next one.
    pub(crate) fn pump_repair(&mut self, out: &mut Vec<Action>) {
        loop {
            if self.repairs.active.is_none() {
                let Some(Queued { slot, without }) = self.repairs.queue.front().copied() else { break };
                let tried = self.excluded_sources(without);
                let Some(source) = self.repair_source(slot, tried) else { break };
                self.repairs.queue.pop_front();
                self.repairs.active = Some(fresh(slot, source, tried));
            }
            while self.step_repair(out) {}
            if self.repairs.active.is_some() {
                break;
            }
        }
        self.finish_settled(out);
    }

    /// Returns the legs that must not be the source of a repair, because they lacked the range when it was settled. If
    /// only such legs remain, none is excluded, and the rebuild targets are dropped because they may have copied
    /// different data.
    fn excluded_sources(&mut self, without: LegMask) -> LegMask {
        if without.is_empty() || !self.legs.mask(stays).without(without).is_empty() {
            return without;
        }
        // Rebuild targets are dropped before the repair restarts, because they may hold data from the previous source.
        for leg in self.legs.mask(|l| l.role != Role::Member).iter() {
            self.eject_or_drop(leg, DropReason::WriteFailed(LegError::Media));
        }
        LegMask::EMPTY
    }

    /// Selects the source of a repair, preferring a replica that failed the write.
    fn repair_source(&mut self, slot: u32, tried: LegMask) -> Option<LegId> {
        let failed = self.host.get(slot).map_or(LegMask::EMPTY, |o| o.failed);
        let others = self.legs.mask(|l| !failed.contains(l.id));
        let local = self.options.prefer_local;
        // In a dirty region, a replica that has reconnected may lack acknowledged writes (rollback detection, rule 24).
        let avoided = tried.or(self.regions.reconnected());
        [avoided.or(others), avoided, tried].into_iter().find_map(|not| self.legs.choose_source(local, not))
    }

    /// Returns the legs that must receive the range.
    fn repair_targets(&self, source: LegId) -> LegMask {
        let mut targets = self.expected.without(self.legs.mask(Leg::is_failed));
        targets.remove(source);
        targets
    }

    /// Performs one step. Returns `true` if another step may be possible immediately.
    fn step_repair(&mut self, out: &mut Vec<Action>) -> bool {
        let Some(active) = self.repairs.active else { return false };
        let Some(op) = self.host.get(active.slot).copied() else {
            self.repairs.active = None;
            return false;
        };
        let window = u64::from(self.copies.window()).min(u64::from(op.blocks) - active.offset);
        let range = BlockRange { lba: op.lba + active.offset, blocks: u32::try_from(window).unwrap_or(u32::MAX) };
        let range = if range.lba < active.narrowed_until { self.unit_at(range, 0) } else { range };
        match active.stage {
            Stage::Read if self.repair_targets(active.source).is_empty() => self.settle_repair(active),
            Stage::Read => self.repair_read(active, range, out),
            Stage::Reading => false,
            Stage::Writing => self.repair_write(active, range, u64::from(op.blocks), out),
        }
    }

    fn repair_read(&mut self, active: Active, range: BlockRange, out: &mut Vec<Action>) -> bool {
        if active.tried.contains(active.source) || !self.legs.get(active.source).is_some_and(stays) {
            return self.change_source(active);
        }
        if active.unreadable.contains(active.source) {
            return self.change_unit_source(active, out);
        }
        if !self.legs.get(active.source).is_some_and(Leg::is_sendable) {
            return false; // Wait until the source reconnects or is ejected.
        }
        self.repairs.active = Some(Active { stage: Stage::Reading, range, ..active });
        let payload = Payload::Copy(CopySlot(self.copies.depth()));
        self.send(active.source, Owner::Repair, self.unit_read(range, active.accepts), range, payload, out);
        false
    }

    /// Continues with another source, or marks the unit if it is lost. A failed write may leave a mixture of old and new
    /// blocks, so earlier windows remain valid.
    fn change_unit_source(&mut self, active: Active, out: &mut Vec<Action>) -> bool {
        let not = active.tried.or(active.unreadable);
        if let Some(source) = self.repair_source(active.slot, not) {
            self.repairs.active = Some(Active { source, ..active });
            return true;
        }
        if !self.legs.mask(|l| stays(l) && !l.unequal).without(not).is_empty() {
            return false; // Lost replicas may still reconnect.
        }
        if !active.accepts && self.may_be_outdated(active.range) {
            self.repairs.active = Some(Active { accepts: true, unreadable: LegMask::EMPTY, ..active });
            return true;
        }
        self.report_blocks(active.unreadable, active.range, CorruptionOutcome::Lost, out);
        self.repairs.active = Some(Active { stage: Stage::Writing, is_lost: true, done: active.unreadable, ..active });
        true
    }

    /// Restarts the repair from another source.
    fn change_source(&mut self, active: Active) -> bool {
        let mut tried = active.tried;
        tried.insert(active.source);
        if let Some(source) = self.repair_source(active.slot, tried) {
            self.repairs.active = Some(fresh(active.slot, source, tried));
            return true;
        }
        let staying = self.legs.mask(stays);
        let untried = staying.without(tried);
        self.repairs.active = Some(Active { tried, ..active });
        if !untried.is_empty() {
            return false; // Lost replicas may still reconnect.
        }
        let Some(kept) = staying.iter().next() else { return false };
        for leg in self.expected.iter().filter(|l| *l != kept) {
            self.eject_or_drop(leg, DropReason::WriteFailed(LegError::Media));
        }
        self.settle_repair(Active { source: kept, ..active })
    }

    fn repair_write(&mut self, active: Active, range: BlockRange, total: u64, out: &mut Vec<Action>) -> bool {
        // Wait for all in-flight writes, which would otherwise race with the next step.
        if active.sent.is_empty()
            && let Some(leg) = active.full.iter().next()
        {
            // The full replica needs no new space for its own data. It therefore becomes the source, and its data is
            // copied to the other replicas.
            let Active { offset, skipped, narrowed_until, unreadable, .. } = active;
            let sources = active.sources.or(LegMask::of(active.source));
            self.repairs.active = Some(Active {
                offset,
                skipped,
                sources,
                narrowed_until,
                unreadable,
                ..fresh(active.slot, leg, active.tried)
            });
            return true;
        }
        let targets = self.repair_targets(active.source);
        let mut sent = active.sent;
        for leg in targets.without(active.done.or(sent).or(active.full)).iter() {
            if self.legs.get(leg).is_some_and(Leg::is_sendable) {
                sent.insert(leg);
                let (op, payload) = self.copy_write(Payload::Copy(CopySlot(self.copies.depth())), active.is_lost);
                self.send(leg, Owner::Repair, op, range, payload, out);
            }
        }
        if !targets.without(active.done).is_empty() {
            self.repairs.active = Some(Active { sent, ..active });
            return false;
        }
        let offset = active.offset + u64::from(range.blocks);
        if offset < total {
            let skipped = active.skipped.or(self.pending_removals());
            let narrowed_until = active.narrowed_until;
            self.repairs.active =
                Some(Active { offset, skipped, narrowed_until, ..fresh(active.slot, active.source, active.tried) });
            return true;
        }
        self.settle_repair(active)
    }

    /// Marks the range as final on every remaining leg. Rebuilds may read it, but hosts may not yet. The next repair
    /// starts without waiting for this host command to complete. Otherwise a deadlock is possible: the command may be
    /// waiting for a rebuild, and the rebuild for a range that a later repair has locked.
    fn settle_repair(&mut self, active: Active) -> bool {
        self.repairs.active = None;
        let skipped = active.skipped.or(self.pending_removals());
        self.repairs.settling.push(Settled { slot: active.slot, skipped });
        if let Some(op) = self.host.get_mut(active.slot) {
            op.settled = true;
            let lock = op.lock;
            if let Some(key) = lock {
                self.locks.settle(key, &mut self.granted);
                self.take_granted();
            }
        }
        false
    }

    /// Returns failed legs that stay required until a membership update removes them.
    fn pending_removals(&self) -> LegMask {
        self.expected.and(self.legs.mask(Leg::is_failed))
    }

    /// Completes the host commands of finished repairs once the failed legs are removed. If a leg's ejection was
    /// canceled, the range is repaired again for it.
    fn finish_settled(&mut self, out: &mut Vec<Action>) {
        // Until its removal commits, a failed leg with different data could still be read by the next engine. The
        // same holds for a record that is recovered from superblocks until they contain the removal (record before
        // acknowledgement, rule 6; missing record, rule 21).
        if self.repairs.settling.is_empty() || !self.pending_removals().is_empty() || self.meta.is_shrunk() {
            return;
        }
        for Settled { slot, skipped } in std::mem::take(&mut self.repairs.settling) {
            let without = self.expected.and(skipped);
            if !without.is_empty() {
                self.repairs.queue.push_back(Queued { slot, without });
                continue;
            }
            if let Some(op) = self.host.get(slot).copied() {
                out.push(Action::Event(Event::RangeRepaired { lba: op.lba, blocks: op.blocks }));
                let error = op.error.map_or(HostError::Media, host_error);
                self.answer(slot, Err(error), out);
            }
        }
        self.rescan = true;
    }

    pub(crate) fn repair_io_done(
        &mut self,
        leg: LegId,
        reads: bool,
        result: Result<(), LegError>,
        out: &mut Vec<Action>,
    ) {
        let Some(mut active) = self.repairs.active else { return };
        if reads {
            if active.stage != Stage::Reading || leg != active.source {
                return;
            }
            if active.accepts {
                self.report_acceptance(leg, active.range, result, out);
            }
            active.stage = if result.is_ok() { Stage::Writing } else { Stage::Read };
            match result {
                Err(LegError::Unreadable) if active.range.lba < active.narrowed_until => active.unreadable.insert(leg),
                Err(LegError::Unreadable) => active.narrowed_until = active.range.end(),
                _ => {}
            }
            self.repairs.active = Some(active);
            if result.is_err_and(|e| !matches!(e, LegError::Gone | LegError::Unreadable)) {
                self.change_source(active);
            }
        } else if active.stage == Stage::Writing && active.sent.contains(leg) {
            active.sent.remove(leg);
            match result {
                Ok(()) => {
                    active.done.insert(leg);
                    if active.unreadable.contains(leg) && !self.may_be_outdated(active.range) {
                        self.report_blocks(LegMask::of(leg), active.range, CorruptionOutcome::Repaired, out);
                    }
                }
                Err(LegError::Gone) => {}
                Err(error) if active.is_lost => {
                    self.eject_or_drop(leg, mark_failure(active.range, error));
                }
                Err(LegError::NoSpace) if self.may_be_source(active, leg) => active.full.insert(leg),
                Err(error) => {
                    self.eject_or_drop(leg, DropReason::WriteFailed(error));
                }
            }
            self.repairs.active = Some(active);
        }
        self.pump_repair(out);
    }
}

impl Mirror {
    fn may_be_source(&self, active: Active, leg: LegId) -> bool {
        !active.tried.or(active.sources).or(active.unreadable).contains(leg)
            && self.legs.get(leg).is_some_and(|l| stays(l) && !l.unequal)
    }
}

/// Whether a leg is in sync and not marked for ejection.
fn stays(leg: &Leg) -> bool {
    leg.role == Role::Member && leg.eject.is_none()
}

fn fresh(slot: u32, source: LegId, tried: LegMask) -> Active {
    let none = LegMask::EMPTY;
    Active {
        slot,
        stage: Stage::Read,
        source,
        offset: 0,
        range: BlockRange::EMPTY,
        narrowed_until: 0,
        unreadable: none,
        accepts: false,
        is_lost: false,
        tried,
        sent: none,
        done: none,
        full: none,
        sources: none,
        skipped: none,
    }
}
