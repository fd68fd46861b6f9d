//! Reverting the volume to a snapshot (rules 9 and 19).
//!
//! *What it is.* The core's part: it sees to it that nobody joins, has the runner prepare the new head on every member, takes
//! the runner's word on who has it, has the record say so, and stops.
//! ```text
//! Begin ─▶ Waiting ─▶ Ready ──(RevertPrepared)──▶ Recording ─▶ recorded: the core stops, the volume is opened anew
//!            swap in    RevertReady: the runner     members without it leave
//!            flight     asks replicas               first (rule 6)
//! ```
//! A replica *prepares* a head by making a clone of the snapshot beside the head that it serves. Nothing that is served
//! changes by that. The swap decides: the record names the new head and has a higher version of the tree. The next
//! opener promotes each replica *to the head of the record* ([`crate::OpenAction::Promote`]); it is the replica that changes
//! over then, after it has ended the sessions of older engines. So at each moment, whoever dies, the volume is what the record
//! says: all of it before the revert, or all of it after.
//!
//! *Stamps.* A replica that was away during the revert has other content everywhere, under stamps that are as good as any. So
//! an opener that finds a member whose superblock does not carry the head of the record has all regions stamped anew
//! ([`crate::MetaInit::reverted`]); a superblock is written after the stamps (rule 9). Members do not differ by a revert,
//! as each of them serves one head or the other as a whole, so there is nothing to make equal.
//!
//! *Hosts.* Those that were attached remember the old content, so the runner lets none in; commands that come all the same
//! find the path gone. After the next open nothing is answered, not even reads, until every member carries the new head: what was
//! read could be taken back by an old copy of the record (rule 21).
//!
//! *Invariants.*
//! - It begins only while no command is in flight, and no snapshot is being taken.
//! - The record names a head only when every member of its `S` has it prepared.
//! - Once the swap is asked for, no command is answered by this core any more unless that swap is known to have failed.
//!
//! *When things fail.* [`RevertError`]; commands are taken again, and what replicas have prepared is the runner's to delete. It
//! ends by itself at its deadline, unless the swap is under way: that is waited for, as nobody knows what the volume is.

use std::collections::BTreeSet;

use crate::events::{Action, DropReason, Nanos, RevertError, StopReason, SwapReason};
use crate::membership::record::{Config, Head, HeadId, ReplicaId, TreeVersion};
use crate::mirror::legs::{Leg, Role};
use crate::mirror::{Life, Mirror};

#[derive(Debug, Clone, PartialEq, Eq)]
enum Stage {
    /// A swap is in flight: who is a member is open.
    Waiting,
    /// The replicas make it.
    Ready,
    /// These have it; the record is to say so.
    Recording { prepared: BTreeSet<ReplicaId> },
}

/// The revert under way.
#[derive(Debug)]
pub(crate) struct Revert {
    head: Head,
    stage: Stage,
    /// When it ends by itself.
    until: Nanos,
}

impl Revert {
    /// What the runner hears of it when the core stops.
    pub(crate) fn stopped(self) -> Action {
        Action::RevertDone { id: self.head.id, result: Err(RevertError::Stopped) }
    }

    pub(crate) fn id(&self) -> &HeadId {
        &self.head.id
    }
}

impl Mirror {
    /// Nobody may join: members are being asked for the new head.
    pub(crate) fn revert_keeps_joiners_out(&self) -> bool {
        self.revert.as_ref().is_some_and(|r| r.stage != Stage::Waiting)
    }

    /// When it ends by itself.
    pub(crate) fn revert_deadline(&self) -> Option<Nanos> {
        self.revert.as_ref().filter(|_| !self.is_recording_revert()).map(|r| r.until)
    }

    /// Commands are not taken: the volume is being reverted, or was and not every member carries that yet.
    pub(crate) fn keeps_hosts_out(&self) -> bool {
        self.revert.is_some() || (self.meta.reverted && !self.meta.carried && !self.bends_carried())
    }

    pub(crate) fn apply_revert_begin(&mut self, head: Head, within_ns: Nanos, out: &mut Vec<Action>) {
        let other = self.snapshot.as_ref().map(|s| s.id().to_string());
        let other = other.or_else(|| self.revert.as_ref().map(|r| r.id().to_string()));
        let other = other.or_else(|| self.expansion.as_ref().map(|_| "an expansion".to_owned()));
        let refusal = match other {
            _ if self.life != Life::Running => Some(RevertError::Closing),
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

    /// The runner's word: these replicas have it.
    pub(crate) fn apply_revert_prepared(&mut self, id: &HeadId, prepared: BTreeSet<ReplicaId>, out: &mut Vec<Action>) {
        let ready = self.revert.as_ref().is_some_and(|r| r.head.id == *id && r.stage == Stage::Ready);
        if !ready {
            out.push(Action::RevertDone { id: id.clone(), result: Err(RevertError::NotReady) });
            return;
        }
        let staying = |l: &Leg| l.role == Role::Member && l.eject.is_none();
        let missed = self.legs.mask(|l| staying(l) && !prepared.contains(&l.replica));
        if self.legs.mask(|l| staying(l) && prepared.contains(&l.replica)).is_empty() {
            return self.end_revert(RevertError::NobodyHoldsIt, out);
        }
        if !self.bends_unprepared() {
            // Rule 12: who misses it because the engine is cut off has done nothing.
            let suspect = self.suspect && !missed.is_empty();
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
        self.require_checkpoint();
    }

    /// The runner gives it up.
    pub(crate) fn apply_revert_abort(&mut self, id: &HeadId, out: &mut Vec<Action>) {
        if self.revert.as_ref().is_some_and(|r| r.head.id == *id) && !self.is_recording_revert() {
            self.end_revert(RevertError::Aborted, out);
        }
    }

    /// The volume is being closed. When the record may say already that it is reverted, that comes first.
    pub(crate) fn close_revert(&mut self, out: &mut Vec<Action>) {
        if self.revert.is_some() && !self.is_recording_revert() {
            self.end_revert(RevertError::Closing, out);
        }
    }

    /// A replica has reconnected, so what it has prepared may be gone.
    pub(crate) fn interrupt_revert(&mut self, out: &mut Vec<Action>) {
        if self.revert_keeps_joiners_out() && !self.is_recording_revert() {
            self.end_revert(RevertError::Reconnected, out);
        }
    }

    /// The swap that records it is under way.
    fn is_recording_revert(&self) -> bool {
        self.revert.is_some() && self.gate.pending.as_ref().is_some_and(|s| s.reason == SwapReason::Revert)
    }

    /// Moves the revert under way.
    pub(crate) fn pump_revert(&mut self, out: &mut Vec<Action>) {
        let now = self.now;
        let Some(revert) = &self.revert else { return };
        if revert.until <= now && !self.is_recording_revert() {
            return self.end_revert(RevertError::TooSlow, out);
        }
        if revert.stage != Stage::Waiting || self.gate.pending.is_some() {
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

    /// The record with the new head, once every member by the record has it.
    pub(crate) fn plan_revert(&self) -> Option<(Config, SwapReason)> {
        let revert = self.revert.as_ref()?;
        let Stage::Recording { prepared } = &revert.stage else { return None };
        if !self.gate.config.in_sync.is_subset(prepared) && !self.bends_unprepared() {
            return None; // Those without it leave first.
        }
        if !self.members_have_required_checkpoint() {
            return None;
        }
        let mut next = self.next_config();
        next.tree.version = next.tree.version.next();
        next.tree.head = Some(revert.head.clone());
        Some((next, SwapReason::Revert))
    }

    /// The record names the new head: what the members serve by now is not the volume any more.
    pub(crate) fn revert_recorded(&mut self, out: &mut Vec<Action>) {
        let version: TreeVersion = self.gate.config.tree.version;
        if let Some(revert) = self.revert.take() {
            out.push(Action::RevertDone { id: revert.head.id, result: Ok(version) });
        }
        if !self.bends_stop() {
            self.stop(StopReason::Reverted, out);
        }
    }

    fn end_revert(&mut self, error: RevertError, out: &mut Vec<Action>) {
        if let Some(revert) = self.revert.take() {
            self.rescan = true;
            out.push(Action::RevertDone { id: revert.head.id, result: Err(error) });
        }
    }

    /// Rule 21 broken on purpose: hosts read what an old copy of the record would take back.
    fn bends_carried(&self) -> bool {
        #[cfg(feature = "planted-bugs")]
        {
            self.options.bug == Some(crate::PlantedBug::Rule21ReadsBeforeCarried)
        }
        #[cfg(not(feature = "planted-bugs"))]
        {
            false
        }
    }

    /// Rule 19 broken on purpose: a member without the new head stays.
    fn bends_unprepared(&self) -> bool {
        #[cfg(feature = "planted-bugs")]
        {
            self.options.bug == Some(crate::PlantedBug::Rule19UnpreparedStays)
        }
        #[cfg(not(feature = "planted-bugs"))]
        {
            false
        }
    }

    /// Rule 19 broken on purpose: the engine goes on with what was before the revert.
    fn bends_stop(&self) -> bool {
        #[cfg(feature = "planted-bugs")]
        {
            self.options.bug == Some(crate::PlantedBug::Rule19ServesOldHead)
        }
        #[cfg(not(feature = "planted-bugs"))]
        {
            false
        }
    }
}
