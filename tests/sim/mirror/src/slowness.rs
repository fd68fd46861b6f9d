//! Checks of the treatment of slow replicas (rule 34).
//!
//! In every run, a replica leaves as slow only if a majority of the requested replicas remains. A focused run has no
//! latency spikes, so it also compares the mirror's findings with the true speeds of the disks:
//! - A replica is reported as slow only if it was slow and its in-sync peers were not. A cluster that is slow everywhere
//!   therefore ejects nothing. A returning replica is also slow if its link fails while the mirror tests it.
//! - The only slow replica leaves within [`EJECTION_NS`] or [`EJECTION_WRITES`], whichever takes longer, unless the
//!   volume needs it.
//! - It does not join again while it is still slow and not needed.

use std::collections::VecDeque;

use mirror_core::Op;

use crate::client::ClientOp;
use crate::engine::Job;
use crate::faults::MS;
use crate::health::Set;
use crate::world::{EngineRef, World};

/// Duration of the windows in which the mirror compares its replicas.
pub(crate) const WINDOW_NS: u64 = 20 * MS;
/// Time after which a change of a disk's speed must no longer affect a new finding.
const MEMORY_NS: u64 = 400 * MS;
/// Duration of the test of a returning replica: two windows of probes, and a trial of one window.
const RETURN_TEST_NS: u64 = 3 * WINDOW_NS;
/// Time within which a slow replica must be ejected.
const EJECTION_NS: u64 = 1500 * MS;
/// Number of writes and flushes that the mirror may need for an ejection. It needs 14 comparisons, and may lose the one
/// in which the disk becomes slow and one more. Each takes four writes and the rest of a window, which adds about two
/// at the rates at which this limit applies.
const EJECTION_WRITES: usize = 16 * 6;

/// The replicas that one engine has ejected as slow.
#[derive(Debug, Default)]
pub(crate) struct SlowReplicas {
    /// Time since which the engine has been serving, and has had no other operation in progress.
    pub(crate) measured_since: u64,
    /// Number of expansions for which the mirror has not reported a result.
    pub(crate) expansions: u32,
    /// Each such replica, with the time of its ejection.
    left: Vec<(usize, u64)>,
    /// Completion times of the latest [`EJECTION_WRITES`] writes and flushes, oldest first.
    writes: VecDeque<u64>,
}

impl World {
    /// Returns whether `replicas` are a majority of the requested count.
    pub(crate) fn is_requested_majority(&self, replicas: Set) -> bool {
        2 * replicas.len() > self.requested_replicas() as usize
    }

    /// Checks the mirror's finding that a replica is slow.
    pub(crate) fn check_slow_finding(&mut self, me: EngineRef, r: usize) {
        if self.scenario.focus.is_none() {
            return;
        }
        let has_link = self.health.reachable[me.node][r].has_held_since(self.now.saturating_sub(RETURN_TEST_NS));
        if !has_link && !self.commits.in_sync().has(r) {
            return;
        }
        let recently = self.now.saturating_sub(MEMORY_NS);
        let is_slow_peer = |peer: &usize| *peer != r && self.health.slow[*peer].has_held_since(recently);
        if self.health.slow[r].has_failed_since(recently) {
            self.fail(format!("{me:?} finds r{r} slow although it is not"));
        } else if let Some(peer) = self.commits.in_sync().iter().find(is_slow_peer) {
            self.fail(format!("{me:?} finds r{r} slow although r{peer} is as slow"));
        }
    }

    pub(crate) fn left_as_slow(&mut self, me: EngineRef, r: usize) {
        let now = self.now;
        self.outcome.coverage.slow_ejections += 1;
        self.process(me).into_iter().for_each(|process| process.slow.left.push((r, now)));
    }

    /// Records a completed command, if the mirror compares its replicas by it.
    pub(crate) fn count_compared_write(&mut self, op: &ClientOp) {
        let now = self.now;
        let Some(me) = op.sent_to.filter(|_| op.op != Op::Read) else { return };
        let Some(process) = self.process(me) else { return };
        if process.slow.writes.len() == EJECTION_WRITES {
            process.slow.writes.pop_front();
        }
        process.slow.writes.push_back(now);
    }

    /// Checks a replica that has joined the in-sync set.
    pub(crate) fn check_slow_join(&mut self, me: EngineRef, r: usize) {
        let Some(process) = self.process_ref(me).filter(|_| self.scenario.focus.is_some()) else { return };
        let is_still_slow =
            process.slow.left.iter().any(|(left, at)| *left == r && self.health.slow[r].has_held_since(*at));
        if is_still_slow && self.fast_peers_since(me, r).is_some() {
            self.fail(format!("{me:?} lets r{r} join again although it is still slow"));
        }
    }

    /// Returns since when the in-sync peers of `r` have been healthy, if they are enough for the volume.
    fn fast_peers_since(&self, me: EngineRef, r: usize) -> Option<u64> {
        let peers: Set = self.commits.in_sync().iter().filter(|peer| *peer != r).collect();
        self.health.healthy_since(me.node, peers).filter(|_| self.is_requested_majority(peers))
    }

    /// Checks that no replica has been slow for too long. The volume has been able to eject one since `since`.
    pub(crate) fn check_slow_members(&mut self, me: EngineRef, since: u64) {
        let Some(process) = self.process_ref(me).filter(|process| matches!(process.job, Job::Serving(_))) else {
            return;
        };
        let are_hosts_busy = !self.faults_over && self.outcome.ops < self.scenario.ops;
        if self.scenario.focus.is_none() || !are_hosts_busy {
            return;
        }
        // The ejection is optional, so it waits for other operations, which may be waiting for the API server.
        let is_operating = process.snapshot.is_some() || process.revert.is_some() || process.slow.expansions > 0;
        if is_operating || self.commits.unsettled().count() > 1 {
            let now = self.now;
            return self.process(me).into_iter().for_each(|process| process.slow.measured_since = now);
        }
        let writes = &process.slow.writes;
        let Some(oldest_write) = writes.front().filter(|_| writes.len() == EJECTION_WRITES) else { return };
        let limit = self.now.saturating_sub(EJECTION_NS).min(*oldest_write);
        let is_overdue = |r: &usize| {
            self.health.slow[*r].has_held_since(limit) && self.fast_peers_since(me, *r).is_some_and(|at| at <= limit)
        };
        let is_measured = since.max(process.slow.measured_since) <= limit;
        if let Some(r) = self.commits.in_sync().iter().find(is_overdue).filter(|_| is_measured) {
            self.fail(format!("{me:?} keeps r{r} in sync although it is slow and not needed"));
        }
    }
}
