//! Drives the product's engine owner ([`addax_owner`]) on a simulated machine.
//!
//! This module performs the actions of the [`Lifecycle`]. `attempt` drives the opener, and `serving` drives the recorder
//! and the engine log of an open mirror. The invariants of each state machine are checked after every input.
//!
//! *Failures.* A crash aborts the agent's tasks at any `await`. Its requests to other processes still take effect.

mod attempt;
mod serving;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use addax_facts::VolumeFacts;
use addax_owner::attempt::FailedAttempts;
use addax_owner::hosts;
use addax_owner::lifecycle::{Action, Input, Inspection, Lifecycle, Running};
use addax_owner::recorder::Recorder;
use addax_owner::stores::{self, ReportedFacts, StatusFacts};
use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use engine_rpc::{MirrorState, MirrorStatus};
use mirror_core::{Config, RecordError};
use serde_json::json;
use uuid::Uuid;

use crate::disk::BLOCK_BYTES;
use crate::node::{Log, Logged, Node, Row, Task};
use crate::replica::machine_of;
use crate::volume::{Engine, MIRROR, Volume, host_nqn, parse};

/// Interval at which an agent polls for requests and for changes of its data plane.
const POLL_NS: Nanos = 20 * NANOS_PER_MS;

/// Restarts the agents that are not running.
pub(crate) async fn supervise(volume: Rc<Volume>) {
    loop {
        for (machine, node) in &volume.nodes {
            let is_due = node.restart_at.get() <= volume.core.now() && volume.site.process(*machine).is_some();
            if is_due && !node.is_running() {
                volume.site.log_event(|| format!("agent {machine} starts"));
                node.agent.replace(Some(Task::spawn(&volume.core, run(Rc::clone(&volume), *machine))));
            }
        }
        volume.tick(POLL_NS).await;
    }
}

/// Runs an owner whenever the `engines` table has the volume or the manager requests it.
async fn run(volume: Rc<Volume>, machine: usize) {
    let node = &volume.nodes[&machine];
    loop {
        while node.rows.borrow().is_empty() && !node.must_open.get() {
            node.is_idle.set(true);
            volume.tick(POLL_NS).await;
        }
        let row = node.rows.borrow().last().cloned().unwrap_or_default();
        let served = row.served.clone().map(|(instance, _)| instance);
        let agent = Agent {
            volume: &volume,
            node,
            engine: Engine { machine, ..Engine::default() },
            lifecycle: Lifecycle::new(row.instances.clone(), served, false),
            row,
            log: Rc::new(RefCell::new(node.load_log())),
            failed: FailedAttempts::default(),
            found: None,
            updater: None,
            recorder: Recorder::default(),
            fenced: RefCell::default(),
            repair_at: 0,
            was_requested: false,
            has_read_own_record: false,
        };
        agent.run().await;
    }
}

struct Agent<'a> {
    volume: &'a Rc<Volume>,
    node: &'a Node,
    /// The current data-plane process, and the engine that was opened last.
    engine: Engine,
    lifecycle: Lifecycle<u64>,
    row: Row,
    log: Rc<RefCell<Log>>,
    failed: FailedAttempts,
    /// The running mirror that the inspection has found.
    found: Option<MirrorStatus>,
    /// The task that performs the membership updates while the volume is open.
    updater: Option<Task>,
    recorder: Recorder,
    /// The [`crate::replica::Replica::incarnation`] of each replica when the replica was fenced.
    fenced: RefCell<BTreeMap<usize, Uuid>>,
    repair_at: Nanos,
    /// The two possible justifications for a new epoch.
    was_requested: bool,
    has_read_own_record: bool,
}

impl Agent<'_> {
    /// Runs until the volume is closed.
    async fn run(mut self) {
        self.node.is_idle.set(false);
        let logged = self.log.borrow().get().cloned();
        if let Some(logged) = logged {
            self.drive(Input::LogLoaded { instance: logged.instance().to_owned(), process: logged.process }).await;
        }
        while !self.node.must_close.get() {
            let run = self.volume.site.process(self.engine.machine).map_or(0, |process| process.run);
            if run != self.engine.run {
                self.engine.run = run;
                if self.updater.is_some() {
                    self.stop_serving();
                    self.drive(Input::Disconnected).await;
                }
                self.drive(Input::PlaneChanged).await;
            }
            let is_requested = self.node.must_open.take();
            if is_requested {
                self.node.is_idle.set(false);
                self.was_requested |= self.updater.is_none();
                self.drive(Input::Requested).await;
            }
            if run != 0 {
                self.drive(Input::Tick).await;
            }
            if self.updater.is_some() && self.repair_at <= self.volume.core.now() {
                let volume = self.volume;
                let engine = self.engine.clone();
                if let Some(ended) = volume.while_running(&engine, self.repair(is_requested)).await.flatten() {
                    self.stop_serving();
                    self.drive(ended).await;
                }
            }
            self.volume.tick(POLL_NS).await;
        }
        self.close().await;
    }

    async fn close(&mut self) {
        let closed = self.volume.call(self.engine.machine, "addax_mirror_close", json!({ "name": MIRROR })).await;
        self.volume.checks.ensure(closed.is_ok(), || format!("not closed: {closed:?}"));
        self.stop_serving();
        self.drive(Input::Closed).await;
        self.replace_log(None).await;
        self.node.rows.take();
        self.node.must_close.set(false);
    }

    fn stop_serving(&mut self) {
        self.updater = None;
        self.node.exported.take();
    }

    /// Traces an error after which the agent continues.
    fn tolerate<T>(&self, result: Result<T, String>) {
        if let Err(error) = result {
            self.volume.site.log_event(|| format!("agent {}: {error}", self.engine.machine));
        }
    }

    async fn drive(&mut self, input: Input<u64>) {
        let mut response = Some(input);
        while let Some(input) = response.take() {
            let mut actions = Vec::new();
            self.lifecycle.apply(self.volume.core.now(), input, &mut actions);
            assert_eq!(self.lifecycle.check_invariants(), Ok(()));
            for action in actions {
                self.volume.site.log_event(|| format!("agent {}: {action:?}", self.engine.machine));
                response = self.perform(action).await.unwrap_or_else(|reason| Some(Input::Failed(reason)));
            }
        }
    }

    async fn perform(&mut self, action: Action<u64>) -> Result<Option<Input<u64>>, String> {
        let volume = self.volume;
        let machine = self.engine.machine;
        match action {
            Action::Inspect { served_by } => return self.inspect(served_by).await.map(Some),
            Action::Adopt => return self.adopt().await.map(Some),
            Action::ReadRecord { deadline_ns } => {
                let read = volume.read_record(machine);
                let record = match deadline_ns {
                    Some(limit) => volume.core.timeout(limit, read).await.unwrap_or(Err(RecordError::Unavailable)),
                    None => read.await,
                };
                let named = record.map(|record| record.engine_incarnation.as_str().to_owned());
                self.has_read_own_record = named.as_ref().is_ok_and(|id| id.starts_with(&format!("e{machine}-")));
                return Ok(Some(Input::RecordRead(named)));
            }
            Action::UnconfirmFacts => self.row.facts_recorded = false,
            Action::StoreInstances(instances) => {
                self.row.instances = instances;
                self.node.put_row(&volume.core, &self.row).await?;
                return Ok(Some(Input::Stored));
            }
            Action::Open(plan) => {
                let may_open = plan.reopen.is_some() || self.was_requested || self.has_read_own_record;
                volume.checks.ensure(may_open, || format!("{} takes over without a request", plan.instance));
                return Ok(Some(self.attempt(&plan).await));
            }
            Action::StoreServed(instance) => {
                self.row.served = Some((instance, volume.site.boot(machine)));
                self.tolerate(self.node.put_row(&volume.core, &self.row).await);
            }
            Action::StartLog { updates, process } => self.replace_log(Some(Logged::new(*updates, process))).await,
            Action::DeleteLog => self.replace_log(None).await,
            Action::Serve => self.serve(),
            Action::RemoveMirror => self.tolerate(volume.sweep(machine).await),
            Action::ReportWaiting(_) => {}
            Action::ReportLost(_) => self.node.is_idle.set(true),
        }
        Ok(None)
    }

    async fn replace_log(&self, logged: Option<Logged>) {
        self.log.borrow_mut().replace(logged);
        self.tolerate(self.node.save_log(&self.volume.core, &self.log).await);
    }

    async fn inspect(&mut self, served_by: Option<u64>) -> Result<Input<u64>, String> {
        let Engine { machine, run, .. } = self.engine;
        let found = self.volume.mirror(machine).await?;
        self.found = found.filter(|mirror| matches!(mirror.state, MirrorState::Open | MirrorState::Closing));
        self.has_read_own_record = false;
        let logged = self.log.borrow().get().cloned();
        Ok(Input::Inspected(Box::new(Inspection {
            process: run,
            is_process_visible: true,
            has_exited: served_by.is_some_and(|process| process != run),
            has_rebooted: self.row.served.as_ref().is_some_and(|(_, boot)| *boot != self.volume.site.boot(machine)),
            running: self.found.as_ref().and_then(|mirror| parse(&mirror.config).ok()),
            obstacle: None,
            updates: logged.as_ref().map(|logged| logged.updates.clone()),
            checkpoints: logged.and_then(|logged| logged.checkpoints),
            unused_instance: self.volume.unused_instance(machine),
        })))
    }

    async fn adopt(&mut self) -> Result<Input<u64>, String> {
        let mirror = self.found.take().ok_or("no mirror runs")?;
        let config = parse(&mirror.config)?;
        let in_sync = config.in_sync.iter().filter_map(|replica| machine_of(replica.as_str()));
        let reached = in_sync.filter(|there| self.volume.reaches_agent(self.engine.machine, *there));
        let reported: Vec<String> = reached.map(|there| self.volume.replicas[&there].reported_facts()).collect();
        let facts = self.facts_of(&config, &reported).await?;
        self.volume.checks.adoptions.set(self.volume.checks.adoptions.get() + 1);
        self.take_over(&mirror, mirror.caught_up, facts)
    }

    /// Returns the facts of the engine in `config`, given those that the in-sync replicas report.
    async fn facts_of(&self, config: &Config, reported: &[String]) -> Result<VolumeFacts, String> {
        if let Some(facts) = stores::kept_facts(&self.row.facts, config).map_err(|error| error.to_string())? {
            return Ok(facts);
        }
        if reported.is_empty() {
            return Err("no in-sync replica reports the facts".to_owned());
        }
        let reported = ReportedFacts::read(reported).map_err(|error| error.to_string())?;
        let status = reported.needs_status(config).then(StatusFacts::default);
        if status.is_some() {
            self.volume.read_record(self.engine.machine).await.map_err(|error| error.to_string())?;
        }
        reported.resolve(config, BLOCK_BYTES as u32, status).map_err(|error| error.to_string())
    }

    /// Takes over the facts of a running mirror, and returns the input that reports the mirror.
    fn take_over(
        &mut self,
        mirror: &MirrorStatus,
        is_caught_up: bool,
        mut facts: VolumeFacts,
    ) -> Result<Input<u64>, String> {
        let config = parse(&mirror.config)?;
        if mirror.hosts_must_detach {
            hosts::deny(&mut facts, &self.row.facts, &[host_nqn(self.volume.host.get())]);
        }
        self.row.facts_recorded &= self.row.facts == facts;
        self.row.facts = facts;
        self.engine.epoch = config.epoch.0;
        self.engine.instance.clone_from(&mirror.config.engine_incarnation);
        Ok(Input::Opened(Box::new(Running {
            config,
            process: Some(self.engine.run),
            is_caught_up,
            reopens: mirror.reopens,
            is_closing: mirror.state == MirrorState::Closing,
            has_log: self.log.borrow().get().is_some_and(|logged| logged.instance() == self.engine.instance),
        })))
    }
}
