//! Takes a consistent snapshot on all in-sync replicas (rule 19).
//!
//! The mirror pauses writes, notifies the driver when the replicas are identical and quiesced, resumes writes, and records which
//! replicas have the snapshot. The driver takes the snapshot on each replica during the pause:
//! ```text
//! Begin ─▶ Draining ─▶ Flushing ─▶ Held ──(SnapshotTaken)──▶ Recording ─▶ done: the record has the tree version and ID
//!            in-flight   in-sync     SnapshotHeld: the          replicas without it are removed first (record before
//!            writes      replicas    driver calls the replicas  acknowledgement, rule 6)
//! ```
//! Reads continue. So do rebuilds: a rebuild target misses the snapshot and stores its writes only in its head. No
//! replica joins between `Held` and the membership update, so `S` can only shrink.
//!
//! *Invariants.*
//! - A snapshot starts only while no region is dirty and no resync is in progress.
//! - No host write reaches an in-sync replica between `SnapshotHeld` and the end of the pause.
//! - The record names a snapshot only when every replica in its `S` has it. A snapshot with the same ID on any other
//!   replica is invalid.
//! - Paused commands keep their order and count towards `max_inflight`.
//!
//! *Failures.* See [`SnapshotError`]. Writes resume immediately, and the driver must delete any snapshots that were
//! taken. The pause ends at its deadline regardless of the driver. A membership update that is pending at the deadline
//! continues, because all in-sync replicas already have the snapshot.
//!
//! Writes are not paused for a membership store that is late (a majority keeps serving, rule 33). A snapshot that has
//! not been taken yet pauses them again when the record has caught up.
//!
//! # Example
//! `S` is {A, B, C}, and one write is in flight at `SnapshotBegin`. That write completes, while a later one is paused.
//! The three replicas flush, and the mirror emits `SnapshotHeld`. The driver reports that only A and B have taken the
//! snapshot. The paused write resumes. One membership update ejects C, and the next records the snapshot.

use std::collections::{BTreeSet, VecDeque};

use crate::events::{Action, BlockRange, DropReason, LegError, LegId, Nanos, Op, Payload, SnapshotError, UpdateReason};
use crate::invariants::{Violation, ensure};
use crate::io::host::Stage as HostStage;
use crate::membership::record::{Config, LastSnapshot, ReplicaId, SnapshotId};
use crate::mirror::legs::{Leg, LegMask, Owner, Role};
use crate::mirror::{Lifecycle, Mirror};

#[derive(Debug, Clone, PartialEq, Eq)]
enum Stage {
    /// Waits for in-flight writes.
    Draining,
    /// Waits for every in-sync replica to flush.
    Flushing { sent: LegMask, done: LegMask },
    /// The replicas are taking the snapshot.
    Held,
    /// These replicas have the snapshot, which is about to be recorded.
    Recording { taken: BTreeSet<ReplicaId> },
}

/// The snapshot in progress.
#[derive(Debug)]
pub(crate) struct Snapshot {
    id: SnapshotId,
    stage: Stage,
    /// Time at which writes resume unconditionally.
    until: Nanos,
    /// Whether writes are paused.
    holds: bool,
    /// Paused commands, in arrival order.
    waiting: VecDeque<u32>,
}

impl Snapshot {
    /// Returns the result to report when the mirror stops. Paused commands fail together with all others.
    pub(crate) fn stopped(self) -> Action {
        Action::SnapshotDone { id: self.id, result: Err(SnapshotError::Stopped) }
    }

    pub(crate) fn id(&self) -> &SnapshotId {
        &self.id
    }
}

impl Mirror {
    /// Whether writes are paused for a snapshot.
    pub(crate) fn holds_changes(&self) -> bool {
        self.snapshot.as_ref().is_some_and(|s| s.holds)
    }

    /// Pauses a command until the snapshot is taken.
    pub(crate) fn hold_back(&mut self, slot: u32) {
        self.host.set_stage(slot, HostStage::Held);
        if let Some(snapshot) = &mut self.snapshot {
            snapshot.waiting.push_back(slot);
        }
    }

    /// Returns the time at which the snapshot times out or its pause may end.
    pub(crate) fn snapshot_deadline(&self) -> Option<Nanos> {
        let snapshot = self.snapshot.as_ref().filter(|s| s.holds || !self.is_recording())?;
        let late_at = self.store_late_at().filter(|at| snapshot.holds && *at > self.now);
        late_at.into_iter().chain([snapshot.until]).min()
    }

    /// Whether a snapshot, a revert or an expansion currently blocks joins.
    pub(crate) fn blocks_joins(&self) -> bool {
        self.snapshot.as_ref().is_some_and(|s| s.stage != Stage::Draining)
            || self.revert_blocks_joins()
            || self.expansion.is_some()
    }

    pub(crate) fn apply_snapshot_begin(&mut self, id: SnapshotId, hold_ns: Nanos, out: &mut Vec<Action>) {
        let unequal = self.inherited_left() > 0 && !self.injects_snapshot_while_dirty();
        let refusal = if self.life != Lifecycle::Running {
            Some(SnapshotError::Closing)
        } else if let Some(other) = &self.snapshot {
            Some(SnapshotError::Busy { other: other.id.clone() })
        } else if let Some(revert) = &self.revert {
            Some(SnapshotError::Reverting { head: revert.id().clone() })
        } else if self.expansion.is_some() {
            Some(SnapshotError::Expanding)
        } else if unequal || self.legs.iter().any(|l| l.unequal) {
            Some(SnapshotError::Unequal { regions: self.inherited_left() })
        } else {
            None
        };
        if let Some(error) = refusal {
            out.push(Action::SnapshotDone { id, result: Err(error) });
            return;
        }
        let until = self.now.saturating_add(hold_ns.min(self.options.snapshot_hold_max_ns));
        let holds = !self.injects_no_pause();
        let waiting = VecDeque::new();
        self.snapshot = Some(Snapshot { id, stage: Stage::Draining, until, holds, waiting });
    }

    /// Handles the driver's report of which replicas have taken the snapshot.
    pub(crate) fn apply_snapshot_taken(&mut self, id: &SnapshotId, taken: BTreeSet<ReplicaId>, out: &mut Vec<Action>) {
        let held = self.snapshot.as_ref().is_some_and(|s| s.id == *id && s.stage == Stage::Held);
        if !held {
            out.push(Action::SnapshotDone { id: id.clone(), result: Err(SnapshotError::NotHeld) });
            return;
        }
        let staying = |l: &Leg| l.role == Role::Member && l.eject.is_none();
        let missed = self.legs.mask(|l| staying(l) && !taken.contains(&l.replica));
        let have = self.legs.mask(|l| staying(l) && taken.contains(&l.replica));
        if have.is_empty() {
            return self.end_snapshot(Err(SnapshotError::NoReplicaTookSnapshot), out);
        }
        if !self.injects_missed_snapshot() {
            // If the engine may be partitioned, the replicas that missed the snapshot may be healthy, so they are not
            // ejected (failure detection, rule 12).
            let suspect = self.may_be_cut_off_from(missed) && !self.injects_eject_while_suspect();
            if missed.len() > self.may_still_leave() || suspect {
                let missed = missed.iter().filter_map(|id| self.legs.get(id)).map(|l| l.replica.clone()).collect();
                return self.end_snapshot(Err(SnapshotError::MayNotShrink { missed }), out);
            }
            for leg in missed.iter() {
                self.eject_or_drop(leg, DropReason::SnapshotMissed);
            }
        }
        if let Some(snapshot) = &mut self.snapshot {
            snapshot.stage = Stage::Recording { taken };
        }
        // The record must get a new checkpoint, so that a rollback to a disk image without the snapshot is detected
        // (rollback detection, rule 24).
        self.require_checkpoint();
    }

    /// Aborts the snapshot at the driver's request.
    pub(crate) fn apply_snapshot_abort(&mut self, id: &SnapshotId, out: &mut Vec<Action>) {
        if self.snapshot.as_ref().is_some_and(|s| s.id == *id) && !self.is_recording() {
            self.end_snapshot(Err(SnapshotError::Aborted), out);
        }
    }

    /// A replica has reconnected. If writes are still draining, the snapshot waits for the resync. In a later stage it
    /// fails, unless its membership update is already pending.
    pub(crate) fn interrupt_snapshot(&mut self, out: &mut Vec<Action>) {
        if self.snapshot.as_ref().is_some_and(|s| s.stage != Stage::Draining) && !self.is_recording() {
            self.end_snapshot(Err(SnapshotError::Reconnected), out);
        }
    }

    /// Aborts the snapshot for a close, unless it may already be recorded. Paused commands resume so that they can
    /// drain.
    pub(crate) fn close_snapshot(&mut self, out: &mut Vec<Action>) {
        if self.snapshot.is_some() && !self.is_recording() {
            self.end_snapshot(Err(SnapshotError::Closing), out);
        }
    }

    /// Whether the membership update that records the snapshot is pending.
    fn is_recording(&self) -> bool {
        self.gate.is_pending(UpdateReason::Snapshot) && self.is_snapshot_in(self.gate.latest())
    }

    /// Whether a record names the snapshot in progress. The log of a reopened mirror may hold the update of an earlier
    /// snapshot instead.
    fn is_snapshot_in(&self, config: &Config) -> bool {
        self.snapshot.as_ref().zip(config.tree.last.as_ref()).is_some_and(|(snapshot, last)| snapshot.id == last.id)
    }

    /// Advances the snapshot in progress.
    pub(crate) fn pump_snapshot(&mut self, out: &mut Vec<Action>) {
        let Some(snapshot) = &self.snapshot else { return };
        let is_expired = snapshot.until <= self.now;
        if is_expired && !self.is_recording() {
            let unavailable = self.legs.iter().filter(|l| l.role == Role::Member && !l.is_sendable());
            let replicas: Vec<_> = unavailable.map(|l| l.replica.clone()).collect();
            let error =
                if replicas.is_empty() { SnapshotError::TooSlow } else { SnapshotError::Unavailable { replicas } };
            return self.end_snapshot(Err(error), out);
        }
        // Writes may resume before the replicas begin to take the snapshot, and once they have it.
        let needs_pause = matches!(snapshot.stage, Stage::Flushing { .. } | Stage::Held);
        let is_taken = matches!(snapshot.stage, Stage::Recording { .. });
        if is_taken || (!needs_pause && self.is_store_late()) {
            self.release_held();
        }
        let may_pause = self.gate.is_caught_up() && !self.injects_no_pause();
        if let Some(snapshot) = self.snapshot.as_mut().filter(|s| s.stage == Stage::Draining) {
            snapshot.holds |= may_pause;
        }
        // Drain before flushing, because a flush covers only completed writes.
        self.drain_for_snapshot();
        self.flush_for_snapshot(out);
    }

    fn drain_for_snapshot(&mut self) {
        if self.snapshot.as_ref().is_none_or(|s| s.stage != Stage::Draining) {
            return;
        }
        let drained = self.host.changes_are_drained() || self.injects_no_pause();
        let equal = self.inherited_left() == 0 || self.injects_snapshot_while_dirty();
        // A pending membership update may still change the in-sync set.
        if drained && equal && self.repairs.is_idle() && self.gate.is_caught_up() {
            self.set_stage(Stage::Flushing { sent: LegMask::EMPTY, done: LegMask::EMPTY });
        }
    }

    fn set_stage(&mut self, stage: Stage) {
        if let Some(snapshot) = &mut self.snapshot {
            snapshot.stage = stage;
        }
    }

    /// Flushes all in-sync replicas. Snapshot data must not be lost with a disk cache, because snapshots are never
    /// resynchronized.
    fn flush_for_snapshot(&mut self, out: &mut Vec<Action>) {
        let Some(Stage::Flushing { mut sent, done }) = self.snapshot.as_ref().map(|s| s.stage.clone()) else { return };
        let staying = self.legs.mask(|l| l.role == Role::Member && l.eject.is_none());
        let need = if self.injects_no_flush() { LegMask::EMPTY } else { staying };
        for leg in need.without(sent.or(done)).iter() {
            if self.legs.get(leg).is_some_and(Leg::is_sendable) {
                sent.insert(leg);
                self.send(leg, Owner::SnapshotFlush, Op::Flush, BlockRange::EMPTY, Payload::None, out);
            }
        }
        self.set_stage(Stage::Flushing { sent, done });
        if !need.without(done).is_empty() {
            return;
        }
        // The driver is notified only after every flush has completed, so the snapshot contains only durable data.
        self.set_stage(Stage::Held);
        if let Some(snapshot) = &self.snapshot {
            let members = staying.iter().filter_map(|id| self.legs.get(id)).map(|l| l.replica.clone()).collect();
            out.push(Action::SnapshotHeld { id: snapshot.id.clone(), members });
        }
    }

    pub(crate) fn snapshot_flush_done(&mut self, leg: LegId, result: Result<(), LegError>, out: &mut Vec<Action>) {
        let Some(Stage::Flushing { sent, done }) = self.snapshot.as_mut().map(|s| &mut s.stage) else { return };
        sent.remove(leg);
        match result {
            Ok(()) => done.insert(leg),
            Err(LegError::Gone) => {}
            Err(error) => {
                if !self.eject_or_drop(leg, DropReason::WriteFailed(error)) {
                    self.end_snapshot(Err(SnapshotError::Flush(error)), out);
                }
            }
        }
    }

    /// Forgets a dropped leg, whose ID may be reused.
    pub(crate) fn forget_snapshot_flush(&mut self, leg: LegId) {
        if let Some(Stage::Flushing { sent, done }) = self.snapshot.as_mut().map(|s| &mut s.stage) {
            sent.remove(leg);
            done.remove(leg);
        }
    }

    /// Returns the membership update that records the snapshot, once every replica in `S` has it.
    pub(crate) fn plan_snapshot(&self) -> Option<(Config, UpdateReason)> {
        let snapshot = self.snapshot.as_ref()?;
        let Stage::Recording { taken } = &snapshot.stage else { return None };
        let members = &self.gate.config.in_sync;
        if !members.is_subset(taken) && !self.injects_missed_snapshot() {
            return None; // Replicas without the snapshot are removed first.
        }
        if !self.members_have_required_checkpoint() {
            return None;
        }
        let mut next = self.next_config();
        next.tree.version = next.tree.version.next();
        next.tree.last = Some(LastSnapshot { id: snapshot.id.clone(), replicas: members.clone() });
        Some((next, UpdateReason::Snapshot))
    }

    /// Completes the snapshot after it has been recorded.
    pub(crate) fn snapshot_recorded(&mut self, out: &mut Vec<Action>) {
        if self.is_snapshot_in(&self.gate.config) {
            self.end_snapshot(Ok(self.gate.config.tree.version), out);
        }
    }

    /// Ends the snapshot, resumes paused commands and reports the result to the driver.
    pub(crate) fn end_snapshot(&mut self, result: Result<crate::TreeVersion, SnapshotError>, out: &mut Vec<Action>) {
        // The queue of paused commands is part of the snapshot, so release it before the snapshot is dropped.
        self.release_held();
        if let Some(snapshot) = self.snapshot.take() {
            self.rescan = true;
            out.push(Action::SnapshotDone { id: snapshot.id, result });
        }
    }

    /// Resumes paused commands in arrival order.
    fn release_held(&mut self) {
        let Some(snapshot) = &mut self.snapshot else { return };
        snapshot.holds = false;
        for slot in std::mem::take(&mut snapshot.waiting) {
            self.host.set_stage(slot, HostStage::Waiting);
            self.admit(slot);
        }
    }

    pub(crate) fn check_snapshot(&self) -> Result<(), Violation> {
        match self.snapshot.as_ref().map(|snapshot| &snapshot.stage) {
            Some(Stage::Flushing { .. } | Stage::Held) => {
                let is_paused = self.holds_changes() && self.host.changes_are_drained();
                ensure(is_paused, "writes are paused while the replicas take a snapshot (rule 19)")?;
                ensure(self.inherited_left() == 0, "no region is dirty while the replicas take a snapshot (rule 19)")
            }
            Some(Stage::Recording { taken }) if self.is_recording() => ensure(
                self.gate.config.in_sync.is_subset(taken),
                "every in-sync replica has a recorded snapshot (rule 19)",
            ),
            _ => Ok(()),
        }
    }

    /// Injected bug (rule 19): takes a snapshot while replicas may differ.
    fn injects_snapshot_while_dirty(&self) -> bool {
        self.injects(SnapshotBug::Inherited)
    }

    /// Injected bug (rule 19): does not pause writes.
    fn injects_no_pause(&self) -> bool {
        self.injects(SnapshotBug::Drain)
    }

    /// Injected bug (rule 19): skips the flush before the snapshot.
    fn injects_no_flush(&self) -> bool {
        self.injects(SnapshotBug::Flush)
    }

    /// Injected bug (rule 19): keeps a replica without the snapshot.
    fn injects_missed_snapshot(&self) -> bool {
        self.injects(SnapshotBug::Missed)
    }

    fn injects(&self, how: SnapshotBug) -> bool {
        #[cfg(feature = "injected-bugs")]
        {
            let bug = match how {
                SnapshotBug::Inherited => crate::InjectedBug::Rule19SnapshotWhileInherited,
                SnapshotBug::Drain => crate::InjectedBug::Rule19SnapshotUnderWrites,
                SnapshotBug::Flush => crate::InjectedBug::Rule19SnapshotUnflushed,
                SnapshotBug::Missed => crate::InjectedBug::Rule19MissedStays,
            };
            self.options.bug == Some(bug)
        }
        #[cfg(not(feature = "injected-bugs"))]
        {
            let _ = how;
            false
        }
    }
}

/// Injected bugs that violate rule 19.
#[derive(Debug, Clone, Copy)]
enum SnapshotBug {
    Inherited,
    Drain,
    Flush,
    Missed,
}
