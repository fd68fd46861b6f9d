//! Reverting the volume to a snapshot (delta rebuild, rule 9; consistent snapshots, rule 19).
//!
//! The mirror blocks joins, requests that the driver prepare the new head on every in-sync replica, records the new
//! head, and stops.
//! ```text
//! Begin ─▶ Waiting ─▶ Ready ──(RevertPrepared)──▶ Recording ─▶ recorded: the mirror stops, the volume is reopened
//!            pending    RevertReady: the driver     replicas without the head
//!            update     calls the replicas          are removed first (record before
//!                                                   acknowledgement, rule 6)
//! ```
//! A replica *prepares* a head by cloning the snapshot alongside its current head, which does not affect the data that
//! it serves. The membership update is the commit point: it names the new head and increases the tree version. The next
//! opener activates each replica *with the head of the record* ([`crate::OpenAction::Promote`]), and the replica
//! switches heads after ending the sessions of older engines. The revert is therefore atomic, whichever component
//! crashes.
//!
//! *Region generations.* A replica that missed the revert has the former head's data, but its generations look valid.
//! If the opener finds an in-sync replica whose superblock lacks the record's head, the regions in which the two heads
//! may differ therefore get a new generation ([`crate::MetaInit::reverted_regions`]). If the driver cannot determine
//! them, all regions do. Superblocks are written after the generations (delta rebuild, rule 9). No resync is needed,
//! because a replica switches heads atomically and never serves a mixture of both.
//!
//! *Hosts.* Attached hosts may have cached the old content, so the driver admits none, and any command that arrives
//! fails with a path error. After the next open, no command succeeds until every in-sync replica has stored the new
//! head. Otherwise, a stale record could undo the revert after hosts had read the reverted data (missing record,
//! rule 21).
//!
//! *Invariants.*
//! - A revert starts only while no command is in flight and no snapshot is in progress.
//! - The record names a head only when every replica in its `S` has prepared it.
//! - Once the membership update is requested, no command succeeds unless the update is known to have failed.
//!
//! *Failures.* See [`RevertError`]. Commands are accepted again, and the driver must delete the prepared heads. A
//! revert times out at its deadline unless the membership update is pending, because the volume's content is unknown
//! until that completes.
//!
//! # Example
//! `S` is {A, B}. After `RevertReady`, the driver clones the snapshot on both replicas and reports `RevertPrepared`.
//! The mirror records the new head and stops. The next opener switches A to that head, and crashes before it reaches B.
//! The record still names the new head, so the following opener switches B too.

use std::collections::BTreeSet;

use crate::events::{Action, DropReason, Nanos, RevertError, StopReason, UpdateReason};
use crate::invariants::{Violation, ensure};
use crate::membership::record::{Config, Head, HeadId, ReplicaId, TreeVersion};
use crate::mirror::legs::{Leg, Role};
use crate::mirror::{Lifecycle, Mirror};

#[derive(Debug, Clone, PartialEq, Eq)]
enum Stage {
    /// Waits for a pending membership update, which may change the in-sync set.
    Waiting,
    /// The replicas are preparing the new head.
    Ready,
    /// These replicas have the new head, which is about to be recorded.
    Recording { prepared: BTreeSet<ReplicaId> },
}

/// The revert in progress.
#[derive(Debug)]
pub(crate) struct Revert {
    head: Head,
    stage: Stage,
    /// Deadline of the revert.
    until: Nanos,
}

impl Revert {
    /// Returns the result to report when the mirror stops.
    pub(crate) fn stopped(self) -> Action {
        Action::RevertDone { id: self.head.id, result: Err(RevertError::Stopped) }
    }

    pub(crate) fn id(&self) -> &HeadId {
        &self.head.id
    }
}

impl Mirror {
    /// Whether a revert blocks joins, because the in-sync replicas are preparing the new head.
    pub(crate) fn revert_blocks_joins(&self) -> bool {
        self.revert.as_ref().is_some_and(|r| r.stage != Stage::Waiting)
    }

    /// Returns the deadline of the revert, unless it is being recorded.
    pub(crate) fn revert_deadline(&self) -> Option<Nanos> {
        self.revert.as_ref().filter(|_| !self.is_recording_revert()).map(|r| r.until)
    }

    /// Whether host commands are rejected because a revert is in progress or not yet stored on every in-sync replica.
    pub(crate) fn rejects_hosts(&self) -> bool {
        self.revert.is_some()
            || (self.meta.is_reverted() && !self.meta.is_carried() && !self.injects_reads_before_stored())
    }

    pub(crate) fn apply_revert_begin(&mut self, head: Head, within_ns: Nanos, out: &mut Vec<Action>) {
        let other = self.snapshot.as_ref().map(|s| s.id().to_string());
        let other = other.or_else(|| self.revert.as_ref().map(|r| r.id().to_string()));
        let other = other.or_else(|| self.expansion.as_ref().map(|_| "an expansion".to_owned()));
        let refusal = match other {
            _ if self.life != Lifecycle::Running => Some(RevertError::Closing),
            Some(other) => Some(RevertError::Busy { other }),
            None if !self.host.is_empty() => {
                Some(RevertError::HostsActive { commands: u32::try_from(self.host.len()).unwrap_or(u32::MAX) })
            }
            None => None,
        };
        if let Some(error) = refusal {
            out.push(Action::RevertDone { id: head.id, result: Err(error) });
            return;
        }
        let until = self.now.saturating_add(within_ns.min(self.options.snapshot_hold_max_ns));
        self.revert = Some(Revert { head, stage: Stage::Waiting, until });
    }

    /// Handles the driver's report of which replicas have prepared the head.
    pub(crate) fn apply_revert_prepared(&mut self, id: &HeadId, prepared: BTreeSet<ReplicaId>, out: &mut Vec<Action>) {
        let ready = self.revert.as_ref().is_some_and(|r| r.head.id == *id && r.stage == Stage::Ready);
        if !ready {
            out.push(Action::RevertDone { id: id.clone(), result: Err(RevertError::NotReady) });
            return;
        }
        let staying = |l: &Leg| l.role == Role::Member && l.eject.is_none();
        let missed = self.legs.mask(|l| staying(l) && !prepared.contains(&l.replica));
        if self.legs.mask(|l| staying(l) && prepared.contains(&l.replica)).is_empty() {
            return self.end_revert(RevertError::NoReplicaHasSnapshot, out);
        }
        if !self.injects_unprepared_replica() {
            // If the engine may be partitioned, the replicas that lack the head may be healthy, so they are not ejected
            // (failure detection, rule 12).
            let suspect = self.may_be_cut_off_from(missed);
            if missed.len() > self.may_still_leave() || suspect {
                let missed = missed.iter().filter_map(|id| self.legs.get(id)).map(|l| l.replica.clone()).collect();
                return self.end_revert(RevertError::MayNotShrink { missed }, out);
            }
            for leg in missed.iter() {
                self.eject_or_drop(leg, DropReason::RevertMissed);
            }
        }
        if let Some(revert) = &mut self.revert {
            revert.stage = Stage::Recording { prepared };
        }
        // The record must get a new checkpoint, so that a rollback to a disk image without the new head is detected
        // (rollback detection, rule 24).
        self.require_checkpoint();
    }

    /// Aborts the revert at the driver's request.
    pub(crate) fn apply_revert_abort(&mut self, id: &HeadId, out: &mut Vec<Action>) {
        if self.revert.as_ref().is_some_and(|r| r.head.id == *id) && !self.is_recording_revert() {
            self.end_revert(RevertError::Aborted, out);
        }
    }

    /// Aborts the revert for a close, unless it may already be recorded.
    pub(crate) fn close_revert(&mut self, out: &mut Vec<Action>) {
        if self.revert.is_some() && !self.is_recording_revert() {
            self.end_revert(RevertError::Closing, out);
        }
    }

    /// Aborts the revert because a replica has reconnected and may have lost its prepared head.
    pub(crate) fn interrupt_revert(&mut self, out: &mut Vec<Action>) {
        if self.revert_blocks_joins() && !self.is_recording_revert() {
            self.end_revert(RevertError::Reconnected, out);
        }
    }

    /// Whether the membership update that records the revert is pending.
    fn is_recording_revert(&self) -> bool {
        self.revert.is_some() && self.gate.is_pending(UpdateReason::Revert)
    }

    /// Advances the revert in progress.
    pub(crate) fn pump_revert(&mut self, out: &mut Vec<Action>) {
        let now = self.now;
        let Some(revert) = &self.revert else { return };
        if revert.until <= now && !self.is_recording_revert() {
            return self.end_revert(RevertError::TooSlow, out);
        }
        // A pending update may add a replica, which must prepare the head too.
        if revert.stage != Stage::Waiting || !self.gate.is_caught_up() {
            return;
        }
        let id = revert.head.id.clone();
        let members = self.legs.iter().filter(|l| l.role == Role::Member && l.eject.is_none());
        let members = members.map(|l| l.replica.clone()).collect();
        out.push(Action::RevertReady { id, members });
        if let Some(revert) = &mut self.revert {
            revert.stage = Stage::Ready;
        }
    }

    /// Returns the membership update that records the new head, once every replica in `S` has it.
    pub(crate) fn plan_revert(&self) -> Option<(Config, UpdateReason)> {
        let revert = self.revert.as_ref()?;
        let Stage::Recording { prepared } = &revert.stage else { return None };
        if !self.gate.config.in_sync.is_subset(prepared) && !self.injects_unprepared_replica() {
            return None; // Replicas without the head are removed first.
        }
        if !self.members_have_required_checkpoint() {
            return None;
        }
        let mut next = self.next_config();
        next.tree.version = next.tree.version.next();
        next.tree.head = Some(revert.head.clone());
        Some((next, UpdateReason::Revert))
    }

    /// Stops the mirror after the new head is recorded, because the replicas are serving an obsolete head.
    pub(crate) fn revert_recorded(&mut self, out: &mut Vec<Action>) {
        let version: TreeVersion = self.gate.config.tree.version;
        // Report success before stopping, because `stop` fails a revert that is still in progress.
        if let Some(revert) = self.revert.take() {
            out.push(Action::RevertDone { id: revert.head.id, result: Ok(version) });
        }
        if !self.injects_serving_old_head() {
            self.stop(StopReason::Reverted, out);
        }
    }

    fn end_revert(&mut self, error: RevertError, out: &mut Vec<Action>) {
        if let Some(revert) = self.revert.take() {
            self.rescan = true;
            out.push(Action::RevertDone { id: revert.head.id, result: Err(error) });
        }
    }

    pub(crate) fn check_revert(&self) -> Result<(), Violation> {
        let is_reverting = self.revert.is_some() || self.meta.is_reverted();
        ensure(!is_reverting || self.host.is_empty(), "no command runs until the replicas store a revert (rule 21)")?;
        match self.revert.as_ref().map(|revert| &revert.stage) {
            Some(Stage::Recording { prepared }) if self.is_recording_revert() => ensure(
                self.gate.config.in_sync.is_subset(prepared),
                "every in-sync replica has a recorded head (rule 19)",
            ),
            _ => Ok(()),
        }
    }

    /// Injected bug (rule 21): lets hosts read data that a stale record could undo.
    fn injects_reads_before_stored(&self) -> bool {
        #[cfg(feature = "injected-bugs")]
        {
            self.options.bug == Some(crate::InjectedBug::Rule21ReadsBeforeCarried)
        }
        #[cfg(not(feature = "injected-bugs"))]
        {
            false
        }
    }

    /// Injected bug (rule 19): keeps a replica without the new head.
    fn injects_unprepared_replica(&self) -> bool {
        #[cfg(feature = "injected-bugs")]
        {
            self.options.bug == Some(crate::InjectedBug::Rule19UnpreparedStays)
        }
        #[cfg(not(feature = "injected-bugs"))]
        {
            false
        }
    }

    /// Injected bug (rule 19): continues to serve the old head.
    fn injects_serving_old_head(&self) -> bool {
        #[cfg(feature = "injected-bugs")]
        {
            self.options.bug == Some(crate::InjectedBug::Rule19ServesOldHead)
        }
        #[cfg(not(feature = "injected-bugs"))]
        {
            false
        }
    }
}
