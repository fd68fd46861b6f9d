//! The simulated manager: decides where the volume is open, and drives a run through its phases.
//!
//! *What it is.* A minimal control plane. It opens the volume on a node, notices when the engine is dead, stopped or
//! unresponsive, and opens the volume on another node. It may be wrong about the old engine, so safety must not depend
//! on it.
//!
//! *Phases.* Faults ─▶ Settle (all commands completed, all replicas in sync) ─▶ Verify (every block is read) ─▶ Close
//! (clean, replicas identical) ─▶ Reopen (read again) ─▶ Done.

use mirror_core::{LegId, Op};

use crate::disk::Disk;
use crate::engine::{Job, LegState, Process};
use crate::faults::MS;
use crate::health::Set;
use crate::model_bug::ModelBug;
use crate::world::{BLOCKS, ENGINES, EngineRef, Event, REPLICAS, ToEngine, World, replica_id};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Phase {
    #[default]
    Faults,
    Settle,
    Verify,
    Closing,
    Reopen,
    Reverify,
    Done,
}

#[derive(Debug, Default)]
pub(crate) struct Manager {
    /// The engine that hosts use.
    pub(crate) active: Option<EngineRef>,
    opening: Option<EngineRef>,
    suspects_engine: bool,
    /// The engine that was asked to close, and the deadline after which it is killed.
    closing: Option<(EngineRef, u64)>,
    phase: Phase,
    /// The manager is unavailable until this time (rule 23).
    pub(crate) away_until: u64,
}

/// Timeout of a clean close. A frozen volume cannot close by itself.
const CLOSE_NS: u64 = 1500 * MS;

impl Manager {
    /// Makes the manager suspect that the active engine is dead.
    pub(crate) fn suspect_engine(&mut self) {
        self.suspects_engine = true;
    }

    pub(crate) fn failed(&mut self, engine: EngineRef) {
        if self.opening == Some(engine) {
            self.opening = None;
        }
    }

    /// Returns whether the active engine is being closed, or another one is opening the volume.
    pub(crate) fn is_replacing_engine(&self) -> bool {
        self.opening.is_some() || self.closing.is_some()
    }

    pub(crate) fn is_done(&self) -> bool {
        self.phase == Phase::Done
    }
}

impl World {
    pub(crate) fn manager_step(&mut self) {
        self.post(10 * MS, Event::Manager);
        self.observe_health();
        self.check_progress();
        self.read_fences();
        self.restart_from_logs();
        if self.now < self.manager.away_until || self.is_api_server_down() {
            return;
        }
        if let Some((engine, _)) = self.manager.closing.take_if(|(_, until)| *until <= self.now) {
            self.kill_engine(engine);
        }
        if let Some(opening) = self.manager.opening {
            // Abandon an opening engine that is paused or dead.
            if self.process(opening).is_none() || self.is_paused(opening.node) {
                self.manager.opening = None;
            } else {
                return;
            }
        }
        self.planner_step();
        if self.needs_open() {
            let free: Vec<usize> = (0..ENGINES).filter(|n| !self.is_paused(*n)).collect();
            if free.is_empty() {
                return;
            }
            let other = self.manager.active.map(|a| ENGINES - 1 - a.node).filter(|n| free.contains(n));
            let node = match other {
                Some(node) if self.manager.suspects_engine || self.rng.permille(600) => node,
                _ => free[self.rng.index(free.len())],
            };
            self.manager.suspects_engine = false;
            let opening = self.start_process(node, None);
            self.manager.opening = Some(opening);
        }
    }

    fn needs_open(&mut self) -> bool {
        if matches!(self.manager.phase, Phase::Closing | Phase::Done) {
            return false;
        }
        let Some(active) = self.manager.active else { return true };
        if self.manager.suspects_engine {
            return true;
        }
        if self.is_paused(active.node) {
            return self.rng.permille(150);
        }
        // An opener may have raised the epoch and died before it fenced a replica, so the engine notices nothing.
        let owner = self.faults_over.then(|| self.membership_store.read()).flatten().map(|record| record.epoch);
        self.process(active).is_none_or(|p| matches!(p.job, Job::Finished) || owner > Some(p.epoch))
    }

    pub(crate) fn became_ready(&mut self, engine: EngineRef) {
        if self.manager.opening == Some(engine) {
            self.manager.opening = None;
        }
        // Hosts follow the newest engine. An engine that the manager abandoned during its open may become ready late.
        // If a newer engine exists by then, the late one is superseded from the start.
        let epoch = |w: &Self, e: EngineRef| w.process_ref(e).map(|p| p.epoch);
        let newest = self.manager.active.and_then(|a| epoch(self, a)).is_none_or(|a| Some(a) < epoch(self, engine));
        if newest {
            let old = self.manager.active.replace(engine);
            self.attach_hosts(engine);
            self.stay_on_old_engine(old);
        }
        self.switch_path();
        self.write_to_old_engines();
    }

    pub(crate) fn crash_active(&mut self) {
        if let Some(active) = self.manager.active {
            self.kill_engine(active);
            self.kill_reopening(active.node);
            self.restart_bounds();
        }
    }

    pub(crate) fn crash_opening(&mut self) {
        if let Some(opening) = self.manager.opening {
            self.kill_engine(opening);
        }
    }

    pub(crate) fn pause_active(&mut self, until: u64) {
        if let Some(active) = self.manager.active {
            let stands = until.saturating_sub(self.nodes[active.node].paused_until.max(self.now));
            self.nodes[active.node].paused_until = until;
            if self.breaks(ModelBug::Rule16ClockStops) {
                self.nodes[active.node].clock_stopped_ns += stands;
            }
            self.post_at(until, Event::Resume { node: active.node });
        }
    }

    pub(crate) fn close_active(&mut self) {
        if let Some(active) = self.manager.active {
            self.manager.closing = Some((active, self.now + CLOSE_NS));
            self.post(0, Event::Engine { to: active, body: ToEngine::Close });
        }
    }

    /// Handles an engine's report that hosts must detach, because all in-sync replicas lost power and acknowledged
    /// writes may be lost (rule 1). The hosts restart without any state. Returns false if the report is a violation.
    pub(crate) fn hosts_refused(&mut self, me: EngineRef, members: &[usize]) -> bool {
        let lost_cache = |r: &usize| self.replicas[*r].media.volatile && self.replicas[*r].lost_power;
        // A rolled-back replica is never read (rule 24), so it does not compensate for the caches that the others have
        // lost. It may have been restored again since the opener's decision.
        let reported = self.process_ref(me).map_or(Set(0), |process| process.rolled_back);
        let is_rolled_back = |r: usize| reported.has(r) || self.replicas[r].past.is_known_rollback();
        let is_unread = |r: &usize| is_rolled_back(*r) && members.iter().any(lost_cache);
        let spared = members.iter().find(|r| !lost_cache(r) && !is_unread(r));
        if let Some(r) = spared {
            self.fail(format!("hosts must detach although r{r} never lost anything"));
            return false;
        }
        self.outcome.refusals += 1;
        if !self.breaks(ModelBug::Rule01HostsStay) {
            self.restart_hosts(|history| history.restart_after_power_loss(BLOCKS));
        }
        true
    }

    /// Called when an engine acknowledges a write. Once it has resynchronized its in-sync replicas and hosts have
    /// detached, the superblocks record that earlier power losses no longer matter.
    pub(crate) fn note_relied_on(&mut self, me: EngineRef) {
        if !self.replicas.iter().any(|r| r.lost_power) {
            return;
        }
        let Some(process) = self.process_ref(me) else { return };
        let Job::Serving(core) = &process.job else { return };
        let status = core.status();
        let is_current = |(id, leg): &(&LegId, &LegState)| {
            leg.conn.is_some()
                && leg.conn == self.replicas[leg.replica].session.map(|(conn, _)| conn)
                && status.config.in_sync.contains(&replica_id(leg.replica))
                && !status.lost.contains(id)
                && !status.leaving.contains(id)
        };
        let members: Vec<usize> = process.legs.iter().filter(is_current).map(|(_, leg)| leg.replica).collect();
        if !status.hosts_must_detach && status.inherited_regions == 0 {
            members.into_iter().for_each(|r| self.replicas[r].lost_power = false);
        }
    }

    /// A replica that is rebuilt while hosts are still rejected lacks the same writes as its sources.
    pub(crate) fn note_rebuilt(&mut self, me: EngineRef, leg: LegId) {
        let Some(process) = self.process_ref(me) else { return };
        if let (Job::Serving(core), Some(state)) = (&process.job, process.legs.get(&leg).copied()) {
            self.replicas[state.replica].lost_power |= core.status().hosts_must_detach;
        }
    }

    /// Returns whether the run is in a phase in which hosts only read back their data.
    pub(crate) fn is_verifying(&self) -> bool {
        matches!(self.manager.phase, Phase::Verify | Phase::Reverify)
    }

    /// Ends the run because an operator must decide which history to continue.
    pub(crate) fn needs_operator(&mut self) {
        self.trace(|| "an operator is asked".to_owned());
        self.manager.phase = Phase::Done;
    }

    pub(crate) fn closed(&mut self, engine: EngineRef) {
        self.manager.closing = None;
        self.restore_after_close();
        if self.manager.phase == Phase::Closing && self.manager.active == Some(engine) {
            // A late response to a request from before the last fault may have ejected a replica. In that case, settle
            // again.
            let complete = self.commits.config.in_sync.len() == REPLICAS;
            if complete {
                self.check_closed();
            }
            self.manager.phase = if complete { Phase::Reopen } else { Phase::Settle };
        }
    }

    /// Checks that all in-sync replicas are identical after a clean close.
    fn check_closed(&mut self) {
        self.check_snapshots();
        let record = &self.membership_store.record;
        if !record.clean {
            let what = format!("closed, but the record is {record:?}");
            self.fail(what);
        }
        // Blocks beyond the end of the volume are unspecified.
        let size = usize::try_from(self.membership_store.record.size_blocks).unwrap_or(usize::MAX);
        if let Some(lba) = self.replicas.iter().find_map(|replica| replica.media.checksums.first_outdated(size)) {
            self.fail(format!("block {lba} has an outdated checksum after a clean close"));
        }
        // A block of zeroes stands for a hole, which needs no checksum.
        let is_unknown = |disk: &Disk, at: usize| disk.blocks()[at] != 0 && disk.checksums.check(at..at + 1).is_err();
        if let Some(lba) = (0..size).find(|at| self.replicas.iter().any(|replica| is_unknown(&replica.media, *at))) {
            self.fail(format!("block {lba} has an unknown checksum after a clean close"));
        }
        for r in 1..REPLICAS {
            let a = &self.replicas[0].media.blocks()[..size];
            let b = &self.replicas[r].media.blocks()[..size];
            if a != b {
                let what = format!("r0 and r{r} differ after a clean close: {a:?} {b:?}");
                self.fail(what);
            }
        }
    }

    pub(crate) fn phase_step(&mut self) {
        self.post(10 * MS, Event::Phase);
        let idle = self.ops.is_empty();
        let next = match self.manager.phase {
            Phase::Faults => Phase::Settle,
            Phase::Settle if idle && self.is_settled() => {
                self.read_all();
                Phase::Verify
            }
            // The record's checkpoints must catch up with the last write even without a close.
            Phase::Verify if idle && self.is_settled() && self.unprotected(&self.membership_store.record).is_none() => {
                self.close_active();
                Phase::Closing
            }
            // The engine stopped instead of closing, or another one took over. Settle again.
            Phase::Closing if !self.is_serving() || self.manager.closing.map(|c| c.0) != self.manager.active => {
                Phase::Settle
            }
            Phase::Reopen if self.is_settled() => {
                self.read_all();
                Phase::Reverify
            }
            Phase::Reverify if idle => Phase::Done,
            same => same,
        };
        if next != self.manager.phase {
            self.trace(|| format!("phase {next:?}"));
            self.manager.phase = next;
        }
    }

    fn is_serving(&self) -> bool {
        let active = self.manager.active;
        active.and_then(|a| self.process_ref(a)).is_some_and(Process::is_serving)
    }

    fn is_settled(&self) -> bool {
        if self.manager.opening.is_some() || self.manager.suspects_engine || self.reverts.detached {
            return false;
        }
        let Some(active) = self.manager.active else { return false };
        let Some(process) = self.process_ref(active) else { return false };
        let Job::Serving(core) = &process.job else { return false };
        let status = core.status();
        let equal = status.inherited_regions == 0 && !status.hosts_must_detach && !status.frozen;
        status.config.in_sync.len() == REPLICAS && !status.updating && status.lost.is_empty() && equal
    }

    fn read_all(&mut self) {
        for lba in (0..self.sizes.shown()).step_by(4) {
            self.begin(0, Op::Read, lba, 4);
        }
    }

    /// Describes the state of a run that is stuck.
    pub(crate) fn describe(&mut self) -> String {
        let phase = self.manager.phase;
        let ops: Vec<String> = self.ops.iter().map(|(id, o)| format!("{}:{:?}@{:?}", id.0, o.op, o.sent_to)).collect();
        let active = self.manager.active;
        let status = active.and_then(|a| self.process(a)).map(|p| match &p.job {
            Job::Serving(core) => format!("{:?}", core.status()),
            Job::Opening(opener) => format!("{opener:?}"),
            Job::Finished => "finished".to_owned(),
        });
        format!("phase {phase:?}, waiting {ops:?}, record {:?}, engine {status:?}", self.membership_store.record)
    }
}
