//! Opens a volume, from checking the data plane to exporting the mirror.
//!
//! The [`addax_owner::lifecycle::Lifecycle`] makes the decisions, and this module performs its actions. An attempt to
//! open the volume runs in a separate task. The owner task awaits every other action.
//!
//! *Invariants.* The owner's phase holds the tasks and connections of the lifecycle's state, and changes only with it.
//!
//! *Failures.* A failed action is reported to the lifecycle, which schedules the retry.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use addax_api::access::Frontend;
use addax_api::nqn::LOCAL_HOST;
use addax_owner::attempt::Plan;
use addax_owner::hosts;
use addax_owner::lifecycle::{self, Failure, Inspection, Running};
use addax_owner::recorder::Recorder;
use engine_rpc::{MirrorState, MirrorStatus};
use futures::future::BoxFuture;
use mirror_core::{Config, Nanos, OpenError, RecordError};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use super::{EngineOwner, Open, Opening, Phase, REPAIR_BACKOFF_MIN};
use crate::engine::build::{self, Identity};
use crate::engine::device::Device;
use crate::engine::log::Logged;
use crate::engine::membership::MembershipUpdater;
use crate::engine::open::{Attempt, OpenFailure, Opened, Progress, open};
use crate::engine::{checkpoints, facts, frontend};
use crate::error::AgentError;
use crate::membership_store::{config_to_mirror, mirror_to_config};
use crate::state::Served;
use crate::supervise::Plane;
use crate::supervise::process::ProcessId;

type Input = lifecycle::Input<ProcessId>;
type Action = lifecycle::Action<ProcessId>;

/// The objects to which a sequence of actions refers.
struct Subject {
    plane: Arc<Plane>,
    /// The running mirror that the inspection has found, and its record.
    found: Option<(MirrorStatus, Config)>,
    /// The mirror that is about to be served.
    opened: Option<Opened>,
}

impl EngineOwner {
    pub(super) fn now(&self) -> Nanos {
        u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Returns the time of the next attempt to open the volume.
    pub(super) fn retry_at(&self) -> Option<Instant> {
        self.lifecycle.wake_at().map(|at| self.started + Duration::from_nanos(at))
    }

    fn decide(&mut self, input: Input) -> Vec<Action> {
        let now = self.now();
        let mut actions = Vec::new();
        self.lifecycle.apply(now, input, &mut actions);
        debug_assert_eq!(self.lifecycle.check_invariants(), Ok(()));
        actions
    }

    /// Applies an input that causes no action.
    fn notify(&mut self, input: Input) {
        let actions = self.decide(input);
        debug_assert!(actions.is_empty());
    }

    /// Applies an input, and performs actions until the lifecycle waits. The future is boxed, because nearly every call
    /// to the owner would otherwise contain it.
    fn drive(&mut self, input: Input, plane: Arc<Plane>, opened: Option<Opened>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut subject = Subject { plane, found: None, opened };
            let mut response = Some(input);
            while let Some(input) = response.take() {
                for action in self.decide(input) {
                    let result = self.perform(action, &mut subject).await;
                    response = result.unwrap_or_else(|error| Some(Input::Failed(error.to_string())));
                }
            }
        })
    }

    /// Performs an action, and returns its response if it has one.
    async fn perform(&mut self, action: Action, subject: &mut Subject) -> Result<Option<Input>, AgentError> {
        match action {
            Action::Inspect { served_by } => return self.inspect(served_by, subject).await.map(Some),
            Action::Adopt => return self.adopt(subject).await.map(Some),
            Action::ReadRecord { deadline_ns } => {
                let read = self.context.membership_store.read(&self.desired.volume);
                let record = match deadline_ns.map(Duration::from_nanos) {
                    Some(deadline) => timeout(deadline, read).await.unwrap_or(Err(RecordError::Unavailable)),
                    None => read.await,
                };
                return Ok(Some(Input::RecordRead(record.map(|record| record.engine_incarnation.as_str().to_owned()))));
            }
            Action::UnconfirmFacts => self.desired.facts_recorded = false,
            Action::StoreInstances(instances) => {
                self.desired.instances = instances;
                self.published.send_replace(self.desired.clone());
                self.requests.put(&self.desired).await?;
                return Ok(Some(Input::Stored));
            }
            Action::Open(plan) => self.start_attempt(*plan, subject.plane.clone()),
            Action::StoreServed(instance) => self.store_served(instance).await,
            Action::StartLog { updates, process } => self.replace_log(Some(Logged::new(*updates, process))).await,
            Action::DeleteLog => self.replace_log(None).await,
            Action::Serve => {
                if let Some(opened) = subject.opened.take() {
                    self.serve(opened).await;
                }
            }
            Action::RemoveMirror => {
                if let Err(error) = build::sweep(&subject.plane, &self.desired.volume).await {
                    tracing::warn!(volume = %self.desired.volume, %error, "cannot remove the stopped mirror");
                }
            }
            Action::ReportWaiting(reason) => {
                tracing::warn!(volume = %self.desired.volume, %reason, "the volume is not open");
                self.phase = Phase::Waiting { reason };
            }
            Action::ReportLost(reason) => self.phase = Phase::Lost(reason),
        }
        Ok(None)
    }

    /// Reads the log that an earlier agent has left.
    pub(super) async fn load_log(&mut self) {
        self.log.load().await;
        if let Some(logged) = self.log.get() {
            self.notify(Input::LogLoaded { instance: logged.instance().to_owned(), process: logged.process });
        }
    }

    pub(super) async fn replace_log(&self, logged: Option<Logged>) {
        // The next update repeats the write, and is not sent unless it succeeds.
        if let Err(error) = self.log.replace(logged).await {
            tracing::warn!(volume = %self.desired.volume, %error, "cannot replace the engine's log yet");
        }
    }

    /// Notes that a manager has requested the volume.
    pub(super) fn request_open(&mut self) {
        self.notify(Input::Requested);
        if matches!(self.phase, Phase::Lost(_)) {
            self.phase = Phase::Waiting { reason: "starting".to_owned() };
        }
    }

    /// Notes that the volume is closed. The caller has stopped the tasks of the phase.
    pub(super) fn mark_closed(&mut self) {
        self.notify(Input::Closed);
        self.phase = Phase::Lost("closed".to_owned());
    }

    /// Deletes a mirror that is no longer usable. The volume is reopened if the record is still this agent's.
    pub(super) async fn end(&mut self, reason: &str) {
        let Phase::Open(open) = &self.phase else { return };
        open.release();
        let plane = open.plane.clone();
        let record = mirror_to_config(&open.config).ok().map(Box::new);
        self.repair_at = None;
        self.drive(Input::Ended { record, reason: reason.to_owned() }, plane, None).await;
    }

    pub(super) fn plane_changed(&mut self) {
        let plane = self.context.plane.borrow().plane.clone();
        let lost = match &self.phase {
            Phase::Open(open) => {
                // A closed connection counts as a loss even if the process is unchanged. `begin` then adopts the mirror
                // over the new connection.
                plane.as_ref().is_none_or(|plane| plane.client.is_closed() || open.plane.client.is_closed())
            }
            // An open in progress detects the loss of its data plane itself.
            _ => false,
        };
        if lost {
            self.stop_tasks();
        }
        self.notify(Input::PlaneChanged);
    }

    /// Stops the tasks of an open mirror, or aborts the open in progress. Objects in the data plane are left as they
    /// are.
    pub(super) fn stop_tasks(&mut self) {
        match &self.phase {
            Phase::Open(open) => open.release(),
            Phase::Opening(opening) => opening.task.abort(),
            _ => {}
        }
        if !matches!(self.phase, Phase::Lost(_)) {
            self.phase = Phase::Waiting { reason: "the data plane is down".to_owned() };
        }
        self.notify(Input::Disconnected);
        self.repair_at = None;
    }

    pub(super) async fn begin(&mut self) {
        let plane = self.context.plane.borrow().plane.clone();
        let Some(plane) = plane else {
            let reason = format!("the data plane is down: {}", self.context.plane.borrow().reason);
            self.phase = Phase::Waiting { reason };
            return;
        };
        self.drive(Input::Tick, plane, None).await;
    }

    async fn inspect(&mut self, served_by: Option<ProcessId>, subject: &mut Subject) -> Result<Input, AgentError> {
        let plane = &subject.plane;
        let found = Device::of(plane, &self.desired.volume).get().await?;
        if let Some(mirror) = &found {
            // A mirror that has stopped at a rollback is about to be deleted.
            self.keep_rollbacks(mirror).await;
        }
        let found = found.filter(|mirror| matches!(mirror.state, MirrorState::Open | MirrorState::Closing));
        let running = found.as_ref().and_then(|mirror| mirror_to_config(&mirror.config).ok());
        if let Some(config) = &running
            && self.desired.frontend == Frontend::Ublk
            && config.epoch.0 > self.desired.facts.epoch
            && plane.client.ublk_device(&build::mirror_name(&self.desired.volume)).await?.is_some()
        {
            self.ublk_server = Some(config.clone());
        }
        subject.found = found.zip(running.clone());
        let obstacle = if self.gates.receiver_count() > 0 {
            Some("the loader has not released the previous mirror yet".to_owned())
        } else {
            frontend::check_supported(plane, &self.desired).err().map(|error| error.to_string())
        };
        let served = self.desired.served.as_ref();
        let logged = self.log.get();
        Ok(Input::Inspected(Box::new(Inspection {
            process: plane.process,
            is_process_visible: plane.process.is_alive(),
            has_exited: served_by.is_some_and(|process| !process.is_alive()),
            has_rebooted: served
                .is_some_and(|last| self.context.machine.has_restarted_since(&last.machine, &last.boot)),
            running,
            obstacle,
            updates: logged.as_ref().map(|logged| logged.updates.clone()),
            checkpoints: logged.and_then(|logged| logged.checkpoints),
            unused_instance: Uuid::new_v4().to_string(),
        })))
    }

    fn start_attempt(&mut self, plan: Plan<ProcessId>, plane: Arc<Plane>) {
        let mut progress = Progress::default();
        if let Some(updates) = &plan.reopen {
            tracing::warn!(volume = %self.desired.volume, "the API server does not respond; reopening the volume from the engine's log");
            progress.raised = updates.recorded.epoch.0;
        }
        let is_reopen = plan.reopen.is_some();
        let attempt = Attempt {
            evidence: self.context.evidence.clone(),
            log: self.log.clone(),
            plan,
            plane: plane.clone(),
            membership_store: self.context.membership_store.clone(),
            peers: self.context.peers.clone(),
            desired: self.published.subscribe(),
            unserved: self.unserved.clone(),
            ublk_server: self.ublk_server.clone(),
        };
        let (sender, progress) = watch::channel(progress);
        let task = tokio::spawn(async move { open(&attempt, &sender).await });
        self.phase = Phase::Opening(Opening { plane, task, progress, is_reopen });
    }

    async fn store_served(&mut self, instance: String) {
        let machine = &self.context.machine;
        let served = Served { instance, machine: machine.identity().to_owned(), boot: machine.boot().to_owned() };
        self.desired.served = Some(served);
        self.desired.unreachable.clear();
        self.published.send_replace(self.desired.clone());
        if let Err(error) = self.requests.put(&self.desired).await {
            tracing::error!(volume = %self.desired.volume, %error, "cannot persist the serving engine");
        }
    }

    /// Adopts a running mirror that this agent created before it restarted.
    async fn adopt(&mut self, subject: &mut Subject) -> Result<Input, AgentError> {
        let (mirror, config) = subject.found.take().ok_or_else(|| self.not_open())?;
        let identity = Identity {
            volume: self.desired.volume.clone(),
            epoch: config.epoch.0,
            instance: config.engine_incarnation.as_str().to_owned(),
            lineage: config.lineage.as_str().to_owned(),
            keys: self.desired.leg_keys.clone(),
        };
        let facts = facts::of_adopted(&self.context, &self.desired, &config).await?;
        tracing::info!(volume = %self.desired.volume, epoch = identity.epoch, "adopting a running mirror");
        let opened = subject.opened.insert(Opened {
            plane: subject.plane.clone(),
            device: Device::of(&subject.plane, &self.desired.volume),
            identity,
            config,
            planes: BTreeMap::new(),
            moved: Vec::new(),
            hosts_must_detach: mirror.hosts_must_detach,
            facts,
            closing: mirror.state == MirrorState::Closing,
            caught_up: mirror.caught_up,
            reopens: mirror.reopens,
        });
        Ok(self.take_over(opened))
    }

    pub(super) async fn opened(&mut self, mut result: Result<Opened, OpenFailure>) {
        let Phase::Opening(opening) = &self.phase else { return };
        let plane = opening.plane.clone();
        let is_reopen = opening.is_reopen;
        let progress = opening.progress.borrow().clone();
        if progress.raised > 0 {
            self.rollbacks.extend(progress.rollbacks);
        }
        let input = match &mut result {
            Ok(opened) => self.take_over(opened),
            Err(failure) => Input::OpenFailed(Box::new(Failure {
                reason: self.describe_failure(failure, is_reopen),
                error: match failure {
                    OpenFailure::Rule(error) => Some(error.clone()),
                    OpenFailure::Agent(_) => None,
                },
                has_raised: progress.raised > 0 && !is_reopen,
                is_plane_up: self.context.plane.borrow().plane.is_some(),
            })),
        };
        self.drive(input, plane, result.ok()).await;
    }

    fn describe_failure(&self, failure: &OpenFailure, is_reopen: bool) -> String {
        let volume = &self.desired.volume;
        match failure {
            OpenFailure::Rule(OpenError::RolledBack(_)) => format!(
                "{failure}; bring a current replica back, or detach the volume and run \
                 `addax volume force-open {volume} --replica REPLICA` to accept the older data"
            ),
            OpenFailure::Rule(OpenError::NoQuorum(shortfall)) if !is_reopen => {
                super::status::describe_shortfall(volume, shortfall)
            }
            _ => failure.to_string(),
        }
    }

    /// Takes over the facts and the replica addresses of a running mirror, and returns the input that reports the mirror.
    fn take_over(&mut self, opened: &mut Opened) -> Input {
        for moved in std::mem::take(&mut opened.moved) {
            if let Some(member) = self.desired.members.get_mut(&moved.replica) {
                member.traddr = moved.traddr;
                member.trsvcid = moved.trsvcid;
            }
        }
        let kept = &self.desired.facts;
        let is_own = hosts::is_own_client(&opened.facts, kept, LOCAL_HOST, self.desired.denies_own_client);
        let served = self.desired.served.as_ref();
        if is_own && served.is_some_and(|last| self.context.machine.has_lost_clients_of(&last.machine, &last.boot)) {
            hosts::forget(&mut opened.facts, kept, LOCAL_HOST);
        }
        if opened.hosts_must_detach {
            hosts::deny(&mut opened.facts, kept, &self.desired.allowed_hosts);
            tracing::error!(volume = %self.desired.volume, hosts = ?opened.facts.denied_hosts,
                "all replicas may lack acknowledged writes: these hosts are denied until they have detached");
        }
        self.desired.denies_own_client = is_own && opened.facts.denied_hosts.iter().any(|host| host == LOCAL_HOST);
        if self.desired.facts != opened.facts {
            self.desired.facts = opened.facts.clone();
            self.desired.facts_recorded = false;
        }
        Input::Opened(Box::new(Running {
            config: opened.config.clone(),
            process: Some(opened.plane.process).filter(ProcessId::is_alive),
            is_caught_up: opened.caught_up,
            reopens: opened.reopens,
            is_closing: opened.closing,
            has_log: self.log.get().is_some_and(|logged| logged.instance() == opened.identity.instance),
        }))
    }

    /// Starts serving an open mirror.
    async fn serve(&mut self, opened: Opened) {
        let stop_updates = self.context.shutdown.child_token();
        let server = MembershipUpdater {
            device: opened.device.clone(),
            membership_store: self.context.membership_store.clone(),
            identity: opened.identity.clone(),
            signals: self.signals.clone(),
            log: self.log.clone(),
        };
        let keep = checkpoints::keep_recorded(
            self.desired.volume.clone(),
            opened.device.clone(),
            server.membership_store.clone(),
            self.log.clone(),
            self.signals.clone(),
        );
        tokio::spawn(stop_updates.clone().run_until_cancelled_owned(keep));
        let watch = frontend::connections::watch(opened.plane.clone(), self.desired.clone(), self.signals.clone());
        tokio::spawn(stop_updates.clone().run_until_cancelled_owned(watch));
        // Serve membership updates before exporting, because host writes may have to wait for one.
        tokio::spawn(stop_updates.clone().run_until_cancelled_owned(server.run()));
        self.repair_backoff = REPAIR_BACKOFF_MIN;
        self.phase = Phase::Open(Box::new(Open {
            plane: opened.plane,
            device: opened.device,
            identity: opened.identity,
            config: config_to_mirror(&opened.config),
            legs: Vec::new(),
            planes: opened.planes,
            frozen: false,
            resyncing: false,
            hosts_must_detach: opened.hosts_must_detach,
            integrity: None,
            settings: None,
            verdicts: super::verdicts::Verdicts::new(),
            cutoff: super::cutoff::Cutoff::default(),
            departures: Vec::new(),
            lookups: super::lookups::Lookups::default(),
            unconnected: super::unconnected::Unconnected::default(),
            recorder: Recorder::default(),
            unexported: Some("not exported yet".to_owned()),
            path: String::new(),
            closing: opened.closing,
            stop_updates,
        }));
        self.settle_settings().await;
        self.export().await;
        self.signals.stale();
    }

    pub(super) async fn export(&mut self) {
        if !matches!(&self.phase, Phase::Open(open) if !open.closing) {
            return;
        }
        let recorded = match self.settle_facts().await {
            Ok(()) => self.settle_gate().await,
            failed => failed,
        };
        let Phase::Open(open) = &mut self.phase else { return };
        let result = match recorded {
            Ok(()) => frontend::export(&open.plane, &self.desired, &open.identity, &self.context).await,
            Err(error) => Err(error),
        };
        // The export has admitted the hosts again, or will be retried.
        open.cutoff.has_removed_hosts = false;
        open.unexported = result.map(|path| open.path = path).err().map(|error| error.to_string());
        if let Some(reason) = &open.unexported {
            tracing::warn!(volume = %self.desired.volume, %reason, "cannot export the volume yet");
            self.schedule_repair();
        } else {
            // A host may have replaced an outdated device while the export was incomplete.
            self.signals.changes.notify_one();
        }
    }
}
