//! Bounds on the time that a host's command may take while faults last (rules 33 and 34).
//!
//! | Condition, which must hold for the whole time | Bound |
//! |---|---|
//! | The engine's node and a majority of every unsettled set are healthy. The API server and the manager do not matter. | [`MAJORITY_NS`], or [`MAJORITY_WITH_SPIKES_NS`] with latency spikes |
//! | In a focused run, the control plane works, no fault starts or ends, and enough replicas are usable from the engine's node or from a destination. | [`VERDICT_NS`] |
//!
//! The second bound also applies to the ejection of replicas that have failed for all nodes, even if the volume is idle.
//!
//! The engine's node is *healthy* if its engine owns the record and is neither paused nor being closed or replaced. An
//! engine that crashes interrupts this only for a moment, provided that the agent still has its log. A replica is healthy if
//! that node reaches it, it has no fault, and the engine has not already marked it as failed.

use crate::availability::Focus;
use crate::client::ClientOp;
use crate::engine::Job;
use crate::faults::MS;
use crate::health::Set;
use crate::update_log::may_reopen;
use crate::world::{CLIENTS, ENGINES, EngineRef, World};

/// Bound for a healthy majority. A flush to a hung disk may take 750 ms before the replica is ejected.
const MAJORITY_NS: u64 = 1000 * MS;
/// The same bound in a run in which one message in a hundred takes up to 120 ms.
const MAJORITY_WITH_SPIKES_NS: u64 = 1500 * MS;
/// Bound for a loss that needs a verdict, including a move.
const VERDICT_NS: u64 = 1300 * MS;

/// The times since which the conditions of the bounds have held.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    majority_since: u64,
    verdict_since: u64,
    /// The lagging reader has used the active engine since this time.
    reader_since: u64,
    /// A replica was unhealthy and the engine could not reach the membership store when the conditions were last observed.
    is_degraded_without_store: bool,
}

impl World {
    /// Records an event after which the bounds restart, such as the crash of the engine.
    pub(crate) fn restart_bounds(&mut self) {
        self.progress.majority_since = self.now;
        self.progress.verdict_since = self.now;
    }

    /// Updates the conditions, and checks the commands that are in flight.
    pub(crate) fn check_progress(&mut self) {
        let now = self.now;
        let Some(active) = self.manager.active else { return self.restart_bounds() };
        let majority_since = self.healthy_majority_since(active).unwrap_or(now);
        self.progress.majority_since = self.progress.majority_since.max(majority_since);
        let verdict_since = self.can_recover_since(active).unwrap_or(now);
        self.progress.verdict_since = self.progress.verdict_since.max(verdict_since);
        if self.stale_engine(CLIENTS - 1).is_some() {
            self.progress.reader_since = now;
        }
        self.progress.is_degraded_without_store = majority_since < now
            && !self.reaches_store(active.node)
            && !Set::of(&self.membership_store.record.in_sync).minus(self.health.sound_for(active.node)).is_empty();
        self.check_slow_members(active, self.progress.majority_since);
        let oldest = self.ops.values().map(|op| self.counts_from(op)).min().unwrap_or(now);
        let bound = if self.scenario.focus.is_some() { MAJORITY_NS } else { MAJORITY_WITH_SPIKES_NS };
        let failure = if oldest.max(self.progress.majority_since) + bound < now {
            "a command waits although the engine's node and a majority are healthy"
        } else if oldest.max(self.progress.verdict_since) + VERDICT_NS < now {
            "a command waits although the volume can move or eject its lost replicas"
        } else if self.progress.verdict_since + VERDICT_NS < now && self.keeps_dead_replica() {
            "a replica that has failed for all nodes stays in sync"
        } else {
            return;
        };
        let state = self.describe();
        self.fail(format!("{failure}: {state}"));
    }

    fn counts_from(&self, op: &ClientOp) -> u64 {
        if op.client == CLIENTS - 1 { op.issued_at.max(self.progress.reader_since) } else { op.issued_at }
    }

    /// Adds a completed command to the statistics.
    pub(crate) fn command_completed(&mut self, op: &ClientOp) {
        self.count_compared_write(op);
        let from = self.counts_from(op);
        let coverage = &mut self.outcome.coverage;
        let longest = match self.scenario.focus {
            Some(_) => &mut coverage.longest_with_majority_ns,
            None => &mut coverage.longest_with_spikes_ns,
        };
        *longest = (self.now - from.max(self.progress.majority_since)).max(*longest);
        let waited = self.now - from.max(self.progress.verdict_since);
        coverage.longest_with_verdict_ns = coverage.longest_with_verdict_ns.max(waited);
        coverage.writes_without_store += u32::from(self.progress.is_degraded_without_store && op.op.changes_blocks());
    }

    /// Returns since when the engine's node and a majority of its replicas have been healthy.
    fn healthy_majority_since(&self, active: EngineRef) -> Option<u64> {
        let record = &self.membership_store.record;
        let is_owner = self.commits.is_current(record) && !record.clean && !self.membership_store.hold;
        let node = &self.nodes[active.node];
        let log = node.log.as_ref().filter(|log| self.commits.is_current(&log.recorded))?;
        if !is_owner || self.is_paused(active.node) || self.manager.is_replacing_engine() || self.reverts.detached {
            return None;
        }
        let process = node.process.as_ref();
        let failed: Set = match process.map(|process| (process, &process.job)) {
            Some((process, Job::Serving(core))) => {
                core.status().leaving.iter().filter_map(|leg| process.legs.get(leg)).map(|leg| leg.replica).collect()
            }
            _ if may_reopen(log) => Set::default(),
            _ => return None,
        };
        let latest = self.commits.latest();
        let unsettled = self.commits.unsettled();
        let suffices = |remaining: &Set| {
            remaining.len() >= latest.members_min() && unsettled.clone().all(|set| remaining.is_majority_of(set))
        };
        let candidates = Set::of(&latest.in_sync).minus(failed).subsets().filter(suffices);
        candidates.filter_map(|remaining| self.health.healthy_since(active.node, remaining)).min()
    }

    /// Returns since when a focused run has had everything that it needs to move the volume or to eject replicas.
    fn can_recover_since(&self, active: EngineRef) -> Option<u64> {
        let focus = self.scenario.focus.filter(|_| !self.reverts.detached)?;
        let usable = self.commits.in_sync().and(self.health.sound_for(active.node));
        let can_stay =
            usable.len() >= self.commits.config.members_min() && usable.iter().all(|r| !self.health.slow[r].holds);
        // A minority cannot open the volume again. That excuses an engine that has crashed, but not one that was
        // replaced because two replicas had failed.
        let is_serving =
            focus == Focus::TwoReplicas || self.process_ref(active).is_some_and(|process| process.is_serving());
        let can_recover =
            (can_stay && is_serving) || (usable != self.commits.in_sync() && self.can_move_from(active.node));
        let since = self.health.control_plane.since().filter(|_| can_recover)?;
        Some(since.max(self.health.changed_at()))
    }

    fn keeps_dead_replica(&self) -> bool {
        let is_dead = |r: usize| (0..ENGINES).all(|node| !self.health.reachable[node][r].holds);
        self.commits.in_sync().iter().any(is_dead)
    }
}
