//! Host commands, from submission to `HostDone` (acknowledgement, rule 1; write ordering, rule 2; no dirty reads,
//! rule 3; record before acknowledgement, rule 6).
//!
//! In-flight commands are kept in a slab and pass through these stages:
//! ```text
//! (Held, see `ops::snapshot` ─▶) Waiting (for the range lock) ◀─▶ Parked, Marking (see `bitmap::write_gate`)
//!    └─▶ Running ─▶ completed
//!           ├─▶ Repairing (failed write: the range is resynchronized) ─▶ completed
//!           └─▶ Confirming (read: the in-sync replicas confirm the lease) ─▶ completed
//! ```
//! A running write or flush tracks four sets of legs: `need` (its destinations), `sent` (in flight), `ok` and `failed`.
//! It is acknowledged when `need ∩ expected ⊆ ok`, where `expected` is the current set of required legs and mirrored
//! rebuild targets. A membership update that removes a replica therefore unblocks the command without modifying it.
//!
//! *Invariants.* At most `max_inflight` commands are in flight. A slot is reused only with a new generation, so a late
//! completion cannot be attributed to another command.
//!
//! *Failures.* See the crate documentation and [`Mirror::handle_failures`].
//!
//! # Example
//! `S` is {A, B}. A write is `Waiting` behind an overlapping read, and then `Marking` until its region's bit is
//! durable. It is now `Running`, with `need` = {A, B}. A completes it and B reports a media error, so `ok` = {A} and
//! `failed` = {B}. The ejection of B shrinks `expected` to {A}, and the write is acknowledged once A has stored the new
//! record.

use crate::events::{
    Action, BlockRange, CorruptionOutcome, DropReason, Event, HostError, HostId, HostResult, LegError, LegId, Nanos,
    Op, Payload,
};
use crate::io::range_lock::{LockKey, LockKind};
use crate::mirror::legs::{Leg, LegMask, Owner};
use crate::mirror::{Lifecycle, LockOwner, Mirror};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    Free,
    /// Paused for a snapshot or an expansion.
    Held,
    /// Waits for the resync of a dirty region.
    Parked,
    /// Waits until the bits of its regions are durable.
    Marking,
    Waiting,
    Running,
    Repairing,
    /// The read has its data and waits for the read lease to be confirmed (rule 16).
    Confirming,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct HostOp {
    pub(crate) id: HostId,
    pub(crate) op: Op,
    pub(crate) lba: u64,
    pub(crate) blocks: u32,
    pub(crate) stage: Stage,
    pub(crate) generation: u32,
    pub(crate) lock: Option<LockKey>,
    pub(crate) need: LegMask,
    pub(crate) sent: LegMask,
    pub(crate) ok: LegMask,
    pub(crate) failed: LegMask,
    /// The subset of `failed` that ran out of space.
    pub(crate) full: LegMask,
    /// Legs that have taken the write in their current session, and repeat it for a trial (see [`crate::slow`]).
    pub(crate) repeating: LegMask,
    /// The latest error. A read keeps [`LegError::Unreadable`], because narrowing may still complete it.
    pub(crate) error: Option<LegError>,
    /// Offset of the current unit of a read that is narrowed (see [`crate::integrity::unreadable`]).
    pub(crate) narrowed: Option<u32>,
    /// Deadline of a read that waits for the lease.
    pub(crate) hold_until: Nanos,
    /// The lock is settled. A rebuild may have read the range, so a repair can no longer undo the write.
    pub(crate) settled: bool,
    /// The command is counted as an in-flight write of its regions.
    pub(crate) marked: bool,
    /// The blocks of a read before this one have been resynchronized on the replicas (hosts wait for what they touch,
    /// rule 36).
    pub(crate) equal_until: u64,
    /// A resync slot works for this read.
    pub(crate) has_resync_slot: bool,
}

impl HostOp {
    /// Creates a command that waits for its range lock.
    pub(crate) fn new(id: HostId, op: Op, lba: u64, blocks: u32) -> Self {
        Self {
            id,
            op,
            lba,
            blocks,
            stage: Stage::Waiting,
            generation: 0,
            lock: None,
            need: LegMask::EMPTY,
            sent: LegMask::EMPTY,
            ok: LegMask::EMPTY,
            failed: LegMask::EMPTY,
            full: LegMask::EMPTY,
            repeating: LegMask::EMPTY,
            error: None,
            narrowed: None,
            hold_until: Nanos::MAX,
            settled: false,
            marked: false,
            equal_until: 0,
            has_resync_slot: false,
        }
    }

    #[inline]
    pub(crate) fn range(&self) -> BlockRange {
        BlockRange { lba: self.lba, blocks: self.blocks }
    }
}

/// Identifies a command in [`HostOps`]. The generation distinguishes it from earlier commands in the same slot.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HostKey {
    pub(crate) slot: u32,
    pub(crate) generation: u32,
}

/// The in-flight host commands.
#[derive(Debug)]
pub(crate) struct HostOps {
    slots: Vec<HostOp>,
    free: Vec<u32>,
    max: u32,
}

impl HostOps {
    pub(crate) fn new(max: u32) -> Self {
        Self { slots: Vec::new(), free: Vec::new(), max }
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    #[inline]
    pub(crate) fn has_room(&self) -> bool {
        self.len() < self.max as usize
    }

    pub(crate) fn slots(&self) -> u32 {
        u32::try_from(self.slots.len()).unwrap_or(u32::MAX)
    }

    #[inline]
    pub(crate) fn get(&self, slot: u32) -> Option<&HostOp> {
        self.slots.get(slot as usize).filter(|o| o.stage != Stage::Free)
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, slot: u32) -> Option<&mut HostOp> {
        self.slots.get_mut(slot as usize).filter(|o| o.stage != Stage::Free)
    }

    /// Returns a command unless it has completed.
    pub(crate) fn find_mut(&mut self, key: HostKey) -> Option<&mut HostOp> {
        self.get_mut(key.slot).filter(|op| op.generation == key.generation)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &HostOp> {
        self.slots.iter().filter(|op| op.stage != Stage::Free)
    }

    /// Whether every write and flush has completed or is paused.
    pub(crate) fn changes_are_drained(&self) -> bool {
        self.iter().all(|op| op.op == Op::Read || op.stage == Stage::Held)
    }

    pub(crate) fn set_stage(&mut self, slot: u32, stage: Stage) {
        if let Some(op) = self.get_mut(slot) {
            op.stage = stage;
        }
    }

    pub(crate) fn set_marked(&mut self, slot: u32) {
        if let Some(op) = self.get_mut(slot) {
            op.marked = true;
        }
    }

    /// Inserts a command and returns its slot and generation.
    #[inline(always)]
    pub(crate) fn insert(&mut self, fresh: HostOp) -> HostKey {
        if let Some(slot) = self.free.pop() {
            let place = &mut self.slots[slot as usize];
            let generation = place.generation.wrapping_add(1);
            *place = HostOp { generation, ..fresh };
            return HostKey { slot, generation };
        }
        self.slots.push(fresh);
        HostKey { slot: self.slots() - 1, generation: fresh.generation }
    }

    #[inline(always)]
    pub(crate) fn remove(&mut self, slot: u32) -> Option<HostOp> {
        let op = self.slots.get_mut(slot as usize).filter(|o| o.stage != Stage::Free)?;
        let gone = *op;
        op.stage = Stage::Free;
        self.free.push(slot);
        Some(gone)
    }

    /// Forgets the results of a dropped leg. Its in-flight I/O stays tracked until it completes.
    pub(crate) fn forget_leg(&mut self, leg: LegId) {
        for op in &mut self.slots {
            op.need.remove(leg);
            op.ok.remove(leg);
            op.failed.remove(leg);
            op.full.remove(leg);
            op.repeating.remove(leg);
        }
    }

    /// Fails every in-flight command.
    pub(crate) fn fail_all(&mut self, error: HostError, out: &mut Vec<Action>) {
        for slot in 0..self.slots() {
            if let Some(op) = self.remove(slot) {
                out.push(Action::HostDone { id: op.id, result: Err(error) });
            }
        }
    }
}

/// Maps a leg error to the error that the host sees.
pub(crate) fn host_error(error: LegError) -> HostError {
    match error {
        LegError::NoSpace => HostError::NoSpace,
        LegError::Gone
        | LegError::Media
        | LegError::Unreadable
        | LegError::Unverified
        | LegError::Fenced
        | LegError::Other => HostError::Media,
    }
}

impl Mirror {
    pub(crate) fn apply_host(&mut self, id: HostId, op: Op, lba: u64, blocks: u32, out: &mut Vec<Action>) {
        let end = lba.checked_add(u64::from(blocks)).filter(|end| *end <= self.num_blocks && blocks > 0);
        let refusal = match end {
            _ if self.life != Lifecycle::Running => Some(HostError::Closing),
            None if op != Op::Flush => Some(HostError::OutOfRange),
            _ if self.rejects_hosts() => Some(HostError::PathGone),
            _ if !self.host.has_room() => Some(HostError::Busy),
            _ => None,
        };
        if let Some(error) = refusal {
            if error == HostError::PathGone && self.revert.is_none() {
                self.note_rejected_host();
            }
            out.push(Action::HostDone { id, result: Err(error) });
            return;
        }
        let (lba, blocks) = if op == Op::Flush { (0, 0) } else { (lba, blocks) };
        let HostKey { slot, .. } = self.host.insert(HostOp::new(id, op, lba, blocks));
        let has_background_io = !self.copies.is_idle() || !self.scrub.is_quiesced();
        if self.options.paced {
            self.regions.host_began(self.now);
        }
        self.pace.host_began(self.now, slot, has_background_io);
        if op != Op::Read && self.snapshot.is_some() && self.holds_changes() {
            self.hold_back(slot);
        } else if op != Op::Read && self.expansion_holds() {
            self.hold_for_expansion(slot);
        } else {
            self.admit(slot);
        }
    }

    /// Requests the range lock of a command. A flush needs none.
    pub(crate) fn admit(&mut self, slot: u32) {
        let Some(HostOp { op, lba, blocks, .. }) = self.host.get(slot).copied() else { return };
        if op == Op::Flush {
            #[cfg(feature = "injected-bugs")]
            self.inject_early_flush();
            self.ready.push_back(LockOwner::Host(slot));
            return;
        }
        let kind = if op == Op::Read { LockKind::Read } else { LockKind::Write };
        let end = lba + u64::from(blocks);
        let (key, granted) = self.locks.acquire(lba, end, kind, LockOwner::Host(slot));
        if let Some(live) = self.host.get_mut(slot) {
            live.lock = Some(key);
        }
        if granted {
            self.ready.push_back(LockOwner::Host(slot));
        }
    }

    /// Starts a command whose range lock has been granted.
    pub(crate) fn start_host(&mut self, slot: u32, out: &mut Vec<Action>) {
        if self.is_blocked_by_space()
            && self.host.get(slot).is_some_and(|o| o.stage == Stage::Waiting && o.op.changes_blocks())
        {
            return self.answer(slot, Err(HostError::NoSpace), out);
        }
        // A read needs equal replicas, and a write needs durable write-intent bits (rules 18 and 36).
        if !self.enter_regions(slot) {
            return;
        }
        let expected = self.expected;
        let Some(op) = self.host.get_mut(slot).filter(|o| o.stage == Stage::Waiting) else { return };
        op.stage = Stage::Running;
        if op.op == Op::Read {
            self.send_read(slot, out);
        } else {
            // The destinations are chosen now rather than at submission, to include rebuild targets added during the
            // wait.
            op.need = expected;
            let HostOp { op, lba, blocks, .. } = *op;
            self.note_host_write(op, lba, blocks);
            self.assign_note(slot, op, lba, blocks);
            self.send_change(slot, out);
            self.try_complete(slot, out);
        }
    }

    /// Sends a write or flush to every available leg that still needs it.
    fn send_change(&mut self, slot: u32, out: &mut Vec<Action>) {
        let Some(live) = self.host.get_mut(slot) else { return };
        let todo = live.need.and(self.expected).without(live.ok.or(live.failed).or(live.sent));
        let todo = todo.and(self.legs.mask(Leg::is_sendable));
        if todo.is_empty() {
            return;
        }
        live.sent = live.sent.or(todo);
        let op = *live;
        let owner = Owner::Host { slot, generation: op.generation };
        let payload = Payload::Host(op.id);
        // Flushes are registered per leg, because each covers a different number of changes.
        if op.op == Op::Flush {
            for leg in todo.iter() {
                self.send(leg, owner, op.op, op.range(), payload, out);
            }
            return;
        }
        let ids = self.record_sent(todo, owner, op.op, None);
        let (op, lba, blocks) = (op.op, op.lba, op.blocks);
        out.extend(todo.iter().map(|leg| Action::LegIo { leg, io: ids.on(leg), op, lba, blocks, payload }));
    }

    /// Injected bugs: a new flush has an effect that only its completion may have.
    #[cfg(feature = "injected-bugs")]
    fn inject_early_flush(&mut self) {
        for id in self.legs.mask(|_| true).iter() {
            let Some(leg) = self.legs.get_mut(id) else { continue };
            if injected!(self.options, Rule01FlushedWhenSent) {
                leg.changes_flushed = leg.changes;
            }
            if injected!(self.options, Rule16FlushRenewsLease) {
                leg.confirmed = Some(self.now);
            }
        }
    }

    /// Sends a read to an in-sync replica that has not failed it yet. Waits if all remaining replicas are disconnected.
    fn send_read(&mut self, slot: u32, out: &mut Vec<Action>) {
        let Some(op) = self.host.get(slot).copied() else { return };
        if !op.sent.is_empty() {
            return;
        }
        if self.must_park(&op) {
            // A region of this read has become dirty since the read started, and must be resynchronized first.
            self.host.set_stage(slot, Stage::Waiting);
            // The resync may change the units that were read, and repair those that were not.
            if let Some(live) = self.host.get_mut(slot).filter(|o| o.error == Some(LegError::Unreadable)) {
                live.narrowed = None;
                live.failed = LegMask::EMPTY;
            }
            return self.ready.push_back(LockOwner::Host(slot));
        }
        if let Some(leg) = self.legs.choose_source(self.options.prefer_local, op.failed) {
            if let Some(live) = self.host.get_mut(slot) {
                live.sent.insert(leg);
            }
            let owner = Owner::Host { slot, generation: op.generation };
            self.send(leg, owner, Op::Read, self.range_to_read(&op), Payload::Host(op.id), out);
            return;
        }
        let eligible =
            self.legs.mask(|l| l.role == crate::mirror::legs::Role::Member && l.eject.is_none() && !l.unequal);
        if op.error == Some(LegError::Unreadable) && op.narrowed.is_none() {
            // Each replica may lack different blocks.
            return self.read_unit(slot, 0, out);
        }
        if eligible.without(op.failed).is_empty() {
            if op.narrowed.is_some() && !self.may_scrub() {
                // The scrub would report the loss, but it may have to wait for a long rebuild.
                self.report_blocks(op.failed, self.range_to_read(&op), CorruptionOutcome::Lost, out);
            }
            let error = op.error.map_or(HostError::Media, host_error);
            self.answer(slot, Err(error), out);
        }
    }

    /// Returns the blocks that a read currently requests from a replica.
    #[inline]
    pub(crate) fn range_to_read(&self, op: &HostOp) -> BlockRange {
        op.narrowed.map_or(op.range(), |offset| self.unit_at(op.range(), offset))
    }

    /// Continues a narrowed read with the unit at `offset`, or completes it after the last unit.
    fn read_unit(&mut self, slot: u32, offset: u32, out: &mut Vec<Action>) {
        let Some(op) = self.host.get_mut(slot).filter(|op| offset < op.blocks) else {
            return self.complete_read(slot, out);
        };
        op.narrowed = Some(offset);
        op.failed = LegMask::EMPTY;
        self.send_read(slot, out);
    }

    pub(crate) fn host_io_done(
        &mut self,
        slot: u32,
        generation: u32,
        leg: LegId,
        result: Result<(), LegError>,
        out: &mut Vec<Action>,
    ) {
        let repeats = result.is_ok() && self.host.get(slot).is_some_and(|op| self.repeats_for_trial(op, leg));
        let Some(op) = self.host.get_mut(slot).filter(|o| o.generation == generation) else { return };
        op.sent.remove(leg);
        if repeats {
            op.repeating.insert(leg);
            return self.send_change(slot, out);
        }
        // A lack of space loses no data (drives fail in parts, rule 35), so the replica still has the write that it
        // could not repeat.
        let result = if result == Err(LegError::NoSpace) && op.repeating.contains(leg) { Ok(()) } else { result };
        op.repeating.remove(leg);
        self.rescan |= op.settled; // A rebuild may be waiting for a source that has this write.
        match result {
            Ok(()) => op.ok.insert(leg),
            // The outcome is unknown, so the command is resent when the leg reconnects.
            Err(LegError::Gone) => {}
            Err(error) => {
                op.failed.insert(leg);
                if error == LegError::NoSpace {
                    op.full.insert(leg);
                }
                if op.error != Some(LegError::Unreadable) {
                    op.error = Some(error);
                }
            }
        }
        if op.op != Op::Read {
            self.try_complete(slot, out);
            return;
        }
        let range = op.range();
        match (result, op.narrowed) {
            (Ok(()), None) => self.complete_read(slot, out),
            (Ok(()), Some(offset)) => self.read_unit(slot, offset + self.unit_at(range, offset).blocks, out),
            (Err(_), Some(_)) => self.send_read(slot, out),
            (Err(error), None) => {
                let BlockRange { lba, blocks } = range;
                if error != LegError::Gone {
                    out.push(Action::Event(Event::ReadFailed { leg, lba, blocks, error }));
                }
                if error == LegError::Unreadable {
                    self.scrub.want(lba, blocks);
                }
                self.send_read(slot, out);
            }
        }
    }

    /// Checks whether a running write or flush can be completed.
    pub(crate) fn try_complete(&mut self, slot: u32, out: &mut Vec<Action>) {
        let Some(op) = self.host.get(slot).copied() else { return };
        if op.stage != Stage::Running || op.op == Op::Read {
            return;
        }
        if self.has_all(&op, op.ok) {
            if !self.meta.is_carried() {
                return; // The in-sync replicas must store the record first (rule 6).
            }
            // `need ∩ expected` cannot be empty here: `S` is never empty, and its legs remain in `expected`.
            self.answer(slot, Ok(()), out);
            return;
        }
        let missing = op.need.and(self.expected).without(op.ok);
        if self.now < self.steady_until && op.failed.is_empty() {
            return; // Common case: no leg has failed, and some are still outstanding.
        }
        let leaving = self.legs.mask(Leg::is_failed);
        let awaited = missing.without(op.failed.or(leaving));
        // Failures are evaluated only after all legs have responded, because the decision depends on which legs
        // succeeded.
        if awaited.is_empty() {
            self.handle_failures(slot, op, missing.and(op.failed).without(leaving), out);
        }
        if self.frozen {
            self.settle_frozen();
        }
    }

    /// Whether `ok` includes every leg that must have the write or flush.
    #[inline]
    pub(crate) fn has_all(&self, op: &HostOp, ok: LegMask) -> bool {
        op.need.and(self.expected).without(ok).is_empty() || self.injects_ack_on_first_completion(op, ok)
    }

    /// Injected bug (rule 1): acknowledges after the first completion.
    #[inline]
    fn injects_ack_on_first_completion(&self, op: &HostOp, ok: LegMask) -> bool {
        #[cfg(feature = "injected-bugs")]
        if self.options.bug == Some(crate::InjectedBug::Rule01AckFirst) {
            return op.op != Op::Flush && !ok.is_empty();
        }
        let _ = (op, ok);
        false
    }

    /// Handles failures once every leg has responded or is leaving. `fresh` contains the failed legs that are not yet
    /// leaving.
    fn handle_failures(&mut self, slot: u32, op: HostOp, fresh: LegMask, out: &mut Vec<Action>) {
        if fresh.is_empty() {
            return; // Waits for the membership update that removes the failed legs (rule 6).
        }
        let staying = self.legs.mask(|l| l.role == crate::mirror::legs::Role::Member && l.eject.is_none());
        // A replica that joined after the write was settled has the data from its rebuild, although it is not in
        // `op.ok`.
        let holders = if op.settled { staying.without(op.failed) } else { op.ok.and(staying) };
        let has_holder = !holders.is_empty();
        let member_full = !op.full.and(fresh).and(staying).is_empty() && op.op != Op::Flush;
        if has_holder && (op.settled || !member_full || self.may_go_on_with(holders)) {
            // `op.error` is the most recent error across all legs. If it is `NoSpace`, legs that failed for another
            // reason are reported with `Other` instead.
            let other = op.error.filter(|error| *error != LegError::NoSpace).unwrap_or(LegError::Other);
            // The write is not acknowledged yet. It completes when the update that removes these legs has committed
            // (record before acknowledgement, rule 6).
            for leg in fresh.iter() {
                let error = if op.full.contains(leg) { LegError::NoSpace } else { other };
                self.eject_or_drop(leg, DropReason::WriteFailed(error));
            }
            return;
        }
        #[cfg(feature = "injected-bugs")]
        if member_full && self.options.bug == Some(crate::InjectedBug::Rule27NotResynchronized) {
            return self.answer(slot, Err(HostError::NoSpace), out);
        }
        if op.op == Op::Flush {
            self.answer(slot, Err(host_error(op.error.unwrap_or(LegError::Other))), out);
            return;
        }
        if let Some(live) = self.host.get_mut(slot) {
            live.stage = Stage::Repairing;
            // If an in-sync replica is out of space, the host gets `NoSpace`, because it can act on that error. A full
            // rebuild target does not count.
            live.error = Some(if member_full { LegError::NoSpace } else { LegError::Media });
        }
        // The host sees the error only after the repair, so that later reads return the same data from every replica.
        self.repairs.enqueue(slot);
    }

    /// Completes a host command and unblocks the commands that wait for its range.
    pub(crate) fn answer(&mut self, slot: u32, result: HostResult, out: &mut Vec<Action>) {
        if let Some(op) = self.host.remove(slot) {
            let is_confirmed = op.stage == Stage::Confirming && op.hold_until < self.confirmed_until();
            if result.is_ok() && !is_confirmed {
                self.assert_may_acknowledge(op.op, op.need.without(op.ok));
            }
            self.lease.held -= usize::from(op.stage == Stage::Confirming);
            self.pace.host_done(self.now, slot, op.op);
            out.push(Action::HostDone { id: op.id, result });
            if op.marked {
                // Only now may the bits be cleared. Until the command completes, the replicas may differ in its range.
                self.unmark(op.lba, op.blocks);
                if injected!(self.options, Rule36WriteCleansRegion) {
                    let (first, last) = self.bitmap.geometry().regions_of(op.lba, op.blocks);
                    self.regions_resynced(first..=last, out);
                }
            }
            if let Some(key) = op.lock {
                // The lock is held until the acknowledgement, not just until the legs complete. Otherwise a read could
                // return data that a failover then loses (no dirty reads, rule 3).
                self.release_lock(key);
            }
        }
    }

    /// Re-evaluates every running command after a change of connections, roles or the record.
    pub(crate) fn rescan_hosts(&mut self, out: &mut Vec<Action>) {
        for slot in 0..self.host.slots() {
            match self.host.get(slot).map(|o| (o.stage, o.op)) {
                Some((Stage::Running, Op::Read)) => self.send_read(slot, out),
                Some((Stage::Running, _)) => {
                    self.send_change(slot, out);
                    self.try_complete(slot, out);
                }
                _ => {}
            }
        }
        if self.frozen {
            self.settle_frozen();
        }
    }

    /// Marks a frozen write as *settled* once every healthy in-sync replica has completed it. A rebuild may then read
    /// the write's range, so that a new replica can join.
    fn settle_frozen(&mut self) {
        let healthy = self.legs.mask(Leg::is_healthy_member);
        if healthy.is_empty() {
            return;
        }
        for slot in 0..self.host.slots() {
            let Some(op) = self.host.get_mut(slot) else { continue };
            let ready = op.stage == Stage::Running && op.op.changes_blocks() && !op.settled;
            if ready && healthy.without(op.ok).is_empty() {
                op.settled = true;
                let lock = op.lock;
                if let Some(key) = lock {
                    self.locks.settle(key, &mut self.granted);
                }
            }
        }
        self.take_granted();
    }

    /// Returns the legs that lack a settled write overlapping the range. A replica that was disconnected when the write
    /// was settled, and has since reconnected, would supply stale data to a rebuild.
    pub(crate) fn behind_settled(&self, lba: u64, blocks: u32) -> LegMask {
        let end = lba + u64::from(blocks);
        let overlaps = |o: &&HostOp| o.lba < end && lba < o.lba + u64::from(o.blocks);
        let settled = |o: &&HostOp| o.settled && o.stage == Stage::Running;
        let ops = self.host.iter().filter(settled).filter(overlaps);
        let have = ops.fold(LegMask::ALL, |have, op| have.and(op.ok));
        LegMask::ALL.without(have)
    }

    /// Replays commands to a leg that has reconnected, and returns their number.
    pub(crate) fn replay(&mut self, leg: LegId, out: &mut Vec<Action>) -> u32 {
        let before = self.legs.get(leg).map_or(0, |l| l.inflight);
        self.rescan_hosts(out);
        self.legs.get(leg).map_or(0, |l| l.inflight).saturating_sub(before)
    }
}
