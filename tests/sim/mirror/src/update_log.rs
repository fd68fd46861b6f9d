//! The agent's part of rule 33: it logs every membership update before it is sent, and restarts an engine from that log
//! without the API server.
//!
//! *What it is.* The log belongs to a node. It survives the engine's process, but not a reboot. An agent does not know
//! whether another engine has taken over, so it also restarts superseded engines. In a few runs it cannot write the log,
//! and every update then needs the membership store.

use mirror_core::{Config, ConfigNumber, ConfigVersion, Input, UpdateId, UpdateLog};

use crate::engine::Job;
use crate::faults::MS;
use crate::model_bug::ModelBug;
use crate::world::{ENGINES, EngineRef, Event, ToEngine, ToMembershipStore, World};

/// Time that the agent needs to make a log entry durable. It is constant, which keeps the entries in order.
const WRITE_NS: u64 = MS / 2;

/// A membership update on its way from the mirror to the log.
#[derive(Debug, Clone)]
pub(crate) struct Update {
    pub(crate) id: UpdateId,
    pub(crate) expect: ConfigVersion,
    pub(crate) committed: ConfigNumber,
    pub(crate) next: Box<Config>,
}

/// Returns whether the agent could restart the engine from this log.
pub(crate) fn may_reopen(log: &UpdateLog) -> bool {
    UpdateLog { reopens: log.reopens.saturating_add(1), ..log.clone() }.may_reopen()
}

impl World {
    /// Returns whether the agents of this run can write their logs.
    pub(crate) fn has_logs(&self) -> bool {
        self.scenario.focus.is_some() || self.scenario.seed % 23 != 11
    }

    /// Starts a new log for an engine that has opened the volume through the membership store.
    pub(crate) fn start_log(&mut self, node: usize, config: &Config) {
        self.nodes[node].log = self.has_logs().then(|| UpdateLog::new(config.clone()));
        self.nodes[node].log_image = self.nodes[node].log.clone();
    }

    /// Checks that an engine does not reopen a volume whose clean close it has recorded.
    pub(crate) fn check_reopen(&mut self, me: EngineRef, config: &Config) {
        self.outcome.coverage.reopens += 1;
        self.commits.forget_unreleased(config);
        let record = &self.membership_store.record;
        if record.clean
            && !self.membership_store.is_restored_to_an_open()
            && record.epoch == config.epoch
            && self.scenario.check_bits
        {
            self.fail(format!("{me:?} reopens a volume that is recorded as closed"));
        }
    }

    pub(crate) fn begin_update(&mut self, me: EngineRef, update: Update) {
        self.post(WRITE_NS, Event::Engine { to: me, body: ToEngine::LogWritten(update) });
    }

    /// Releases an update to the replicas and the membership store, now that it is in the log.
    pub(crate) fn log_written(&mut self, me: EngineRef, Update { id, expect, committed, next }: Update) {
        if !self.process_ref(me).is_some_and(|process| process.is_serving()) {
            return;
        }
        self.commits.release(&next);
        let is_unconfirmed = self.breaks(ModelBug::Rule33LoggedAfterSending) && !next.clean;
        let skips = is_unconfirmed || (next.clean && self.breaks(ModelBug::Rule33ReopenAfterClose));
        if let Some(log) = &mut self.nodes[me.node].log {
            if !skips {
                log.append(&expect, committed, &next);
            }
            self.feed_core(me, Input::UpdateLogged { update: id });
        }
        self.request_update(me, id, ToMembershipStore::Update { update: id, expect, next });
    }

    /// Injected bug (rule 33): replaces the log with the record that the membership store has confirmed.
    pub(crate) fn log_confirmed_record(&mut self, me: EngineRef) {
        let record = &self.membership_store.record;
        if let Some(log) =
            self.nodes[me.node].log.as_mut().filter(|log| log.recorded.epoch == record.epoch && !record.clean)
        {
            *log = UpdateLog { reopens: log.reopens, ..UpdateLog::new(record.clone()) };
        }
    }

    /// Reboots the machine of the active engine.
    pub(crate) fn reboot_active(&mut self) {
        let Some(active) = self.manager.active else { return };
        let is_restored = self.breaks(ModelBug::Rule33LogOfEarlierBoot);
        let node = &mut self.nodes[active.node];
        node.log = node.log_image.clone().filter(|_| is_restored);
        self.kill_engine(active);
        self.kill_reopening(active.node);
        self.outcome.coverage.reboots_without_store += u32::from(!self.reaches_store(active.node));
    }

    /// Kills an engine that is being restarted from the log of a node.
    pub(crate) fn kill_reopening(&mut self, node: usize) {
        self.nodes[node].process.take_if(|process| process.is_reopened);
    }

    /// Restarts the engines that have ended. An agent uses its log if it cannot reach the API server, and sometimes
    /// because the API server appears to be slow.
    pub(crate) fn restart_from_logs(&mut self) {
        for node in 0..ENGINES {
            let state = &self.nodes[node];
            let has_ended = state.process.as_ref().is_none_or(|process| matches!(process.job, Job::Finished));
            if !has_ended || self.is_paused(node) || !state.log.as_ref().is_some_and(may_reopen) {
                continue;
            }
            let chance = if self.reaches_store(node) { 100 } else { 500 };
            if !self.faults_over
                && self.rng.permille(chance)
                && let Some(log) = &mut self.nodes[node].log
            {
                log.reopens += 1;
                let log = log.clone();
                self.start_process(node, Some(log));
            }
        }
    }
}
