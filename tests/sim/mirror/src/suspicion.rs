//! Black-box check that an engine suspects itself when it loses in-sync replicas in quick succession (suspicion, rule
//! 12).
//!
//! *Checks.* If a replica is lost while most of the recent in-sync replicas are also gone, the long grace window must
//! pass before it is ejected, unless the planner has found that the replicas have failed for all nodes (rule 34). Only
//! then may two losses reduce a set of three to one. This module records the connection
//! events that the engine received, and does not inspect the mirror's internal state.

use std::collections::{BTreeMap, BTreeSet};

use mirror_core::{Config, DropReason, LegId};

use crate::engine::{GRACE_LONG_NS, Job, LegState};
use crate::world::{EngineRef, World, replica_id, replica_index};

/// The connection losses that an engine was notified of, as times per replica.
#[derive(Debug, Default)]
pub(crate) struct Losses {
    lost: BTreeMap<usize, u64>,
    /// Time at which the membership update that ejects the replica was requested.
    asked: BTreeMap<usize, u64>,
    /// Lost replicas whose ejection was requested with the planner's permission. An update whose outcome is unknown is
    /// repeated (unknown outcome, rule 7), even if that permission has ended.
    permitted: BTreeSet<usize>,
    /// Replicas that were ejected as lost and have not returned.
    gone: BTreeMap<usize, u64>,
    /// Replicas that an operator is removing, whether or not they are lost.
    unwanted: BTreeSet<usize>,
}

impl Losses {
    pub(crate) fn lost(&mut self, replica: usize, now: u64) {
        let since = self.lost.entry(replica).or_insert(now);
        *since = now.min(*since);
    }

    /// Returns since when a replica has been lost, unless an operator is removing it anyway.
    pub(crate) fn lost_at(&self, replica: usize) -> Option<u64> {
        self.lost.get(&replica).copied().filter(|_| !self.unwanted.contains(&replica))
    }

    /// Returns whether the leg is connected and not considered lost.
    fn reaches(&self, leg: &LegState) -> bool {
        leg.conn.is_some() && !self.lost.contains_key(&leg.replica)
    }

    /// Records a connection to `replica`. `alone` means that no in-sync replica was connected before.
    pub(crate) fn back(&mut self, replica: usize, now: u64, alone: bool) {
        if alone {
            self.restart(now);
        }
        self.lost.remove(&replica);
        self.gone.remove(&replica);
        self.permitted.remove(&replica);
    }

    /// Restarts the grace windows when the first in-sync replica becomes reachable after none was. A window that
    /// expired before the last replica was lost is not restarted.
    fn restart(&mut self, now: u64) {
        let last = self.lost.values().copied().max().unwrap_or(0);
        self.lost.values_mut().filter(|since| **since + GRACE_LONG_NS > last).for_each(|since| *since = now);
    }

    /// Records the request for a membership update that ejects these replicas.
    fn asks(&mut self, leaving: impl Iterator<Item = usize>, now: u64) {
        for replica in leaving.filter(|replica| !self.permitted.contains(replica)) {
            self.asked.entry(replica).or_insert(now);
        }
    }

    /// Records that a lost replica was ejected while those in `stay` remain. Returns whether too many replicas were
    /// ejected in too short a time.
    fn left(&mut self, replica: usize, stay: &BTreeSet<usize>, now: u64) -> bool {
        let unwanted = self.unwanted.remove(&replica);
        let asked = self.asked.remove(&replica);
        if unwanted {
            return false;
        }
        let (Some(asked), Some(since)) = (asked, self.lost.get(&replica).copied()) else { return false };
        self.gone.insert(replica, now);
        let bad = self.gone.values().filter(|at| **at + GRACE_LONG_NS > since).count();
        asked < since + GRACE_LONG_NS && bad > 1 && bad * 2 > stay.len() + bad
    }
}

impl World {
    /// Returns whether no in-sync replica in the engine's record is connected.
    pub(crate) fn reaches_no_member(&self, me: EngineRef) -> bool {
        let Some(process) = self.process_ref(me) else { return false };
        let Job::Serving(core) = &process.job else { return false };
        let members: Vec<usize> = core.config().in_sync.iter().map(replica_index).collect();
        !process.legs.values().any(|l| process.losses.reaches(l) && members.contains(&l.replica))
    }

    /// Records that a replica joined the in-sync set, possibly while no other in-sync replica was reachable.
    pub(crate) fn joined(&mut self, me: EngineRef, rebuild_target: LegId) {
        let now = self.now;
        let Some(process) = self.process(me) else { return };
        let Job::Serving(core) = &process.job else { return };
        let in_sync = &core.config().in_sync;
        let reached = |(id, leg): (&LegId, &LegState)| {
            *id != rebuild_target && process.losses.reaches(leg) && in_sync.contains(&replica_id(leg.replica))
        };
        if !process.legs.iter().any(reached) {
            process.losses.restart(now);
        }
    }

    pub(crate) fn ejection_requested(&mut self, me: EngineRef, next: &Config) {
        let now = self.now;
        let Some(process) = self.process(me) else { return };
        let Job::Serving(core) = &process.job else { return };
        let leaving = core.config().in_sync.difference(&next.in_sync).map(replica_index);
        let leaving: Vec<usize> = leaving.filter(|r| process.leg_of(*r).is_some()).collect();
        if process.verdicts.may_eject {
            process.losses.permitted.extend(leaving);
        } else {
            process.losses.asks(leaving.into_iter(), now);
        }
    }

    /// Records that an operator is removing a replica. The suspicion rule does not apply to it, even if it is lost.
    pub(crate) fn removal_requested(&mut self, me: EngineRef, replica: usize) {
        if let Some(process) = self.process(me) {
            process.losses.unwanted.insert(replica);
        }
    }

    /// Records that a removal was rejected because the in-sync set may not shrink.
    pub(crate) fn removal_refused(&mut self, me: EngineRef, leg: LegId) {
        let Some(process) = self.process(me) else { return };
        if let Some(replica) = process.legs.get(&leg).map(|l| l.replica) {
            process.losses.unwanted.remove(&replica);
        }
    }

    /// Checks the suspicion rule when the mirror drops a leg.
    pub(crate) fn leg_left(&mut self, me: EngineRef, replica: usize, reason: DropReason) {
        let now = self.now;
        let Some(process) = self.process(me) else { return };
        let Job::Serving(core) = &process.job else { return };
        let stay = core.config().in_sync.iter().map(replica_index).collect();
        process.losses.permitted.remove(&replica);
        // A replica that reconnected too late to stay in sync does not count as gone.
        if reason != DropReason::Lost || process.legs.values().any(|l| l.replica == replica && l.conn.is_some()) {
            process.losses.asked.remove(&replica);
            process.losses.unwanted.remove(&replica);
        } else if process.losses.left(replica, &stay, now) {
            self.fail(format!("{me:?} ejects r{replica} shortly after others, although most are gone by now"));
        }
    }
}
