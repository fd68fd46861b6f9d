//! Opens a volume, from checking the data plane to exporting the mirror.
//!
//! These are the owner's steps in the waiting and opening phases. The owner adopts a running mirror, or checks which
//! engine the membership record names and opens the volume in a separate task. It then starts serving membership
//! updates and exports the mirror.
//!
//! *Invariants.*
//! - Without a manager's request, the owner opens a volume only if the membership record names an engine that this
//!   agent started, or if `reopening` allows it to continue the last epoch.
//! - An engine's incarnation ID is durable before the record can contain it, so that the agent recognizes it later.
//! - The owner persists which engine is serving, and which hosts are denied, before it performs that engine's
//!   membership updates.
//!
//! *Failures.* The open is retried with a backoff from [`PAUSE_MIN`] to [`PAUSE_MAX`], and immediately on a new data
//! plane. If another engine has raised the epoch, retries stop until a manager requests the volume again.

use std::collections::BTreeMap;
use std::sync::Arc;

use engine_rpc::Capability;
use engine_rpc::MirrorState;
use mirror_core::{OpenError, RecordError};
use tokio::sync::watch;
use tokio::time::Instant;
use uuid::Uuid;

use super::reopening::Approach;
use super::{Open, Opening, Owner, PAUSE_MAX, PAUSE_MIN, Phase, REPAIR_BACKOFF_MIN};
use crate::engine::build::Identity;
use crate::engine::device::Device;
use crate::engine::membership::MembershipUpdater;
use crate::engine::open::{Attempt, OpenFailure, Opened, Progress, open};
use crate::engine::{checkpoints, facts, frontend};
use crate::error::AgentError;
use crate::membership_store::{config_to_mirror, mirror_to_config};
use crate::state::Served;
use crate::supervise::Plane;
use crate::supervise::process::ProcessId;

impl Owner {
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
        if let Phase::Waiting { until, .. } = &mut self.phase {
            *until = Instant::now();
            self.pause = PAUSE_MIN;
        }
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
            self.phase = Phase::Waiting { reason: "the data plane is down".to_owned(), until: Instant::now() };
        }
        self.repair_at = None;
    }

    pub(super) fn retry_open_later(&mut self, reason: String) {
        tracing::warn!(volume = %self.desired.volume, %reason, "the volume is not open");
        self.phase = Phase::Waiting { reason, until: Instant::now() + self.pause };
        self.pause = (self.pause * 2).min(PAUSE_MAX);
    }

    pub(super) async fn begin(&mut self) {
        let plane = self.context.plane.borrow().plane.clone();
        let Some(plane) = plane else {
            let reason = format!("the data plane is down: {}", self.context.plane.borrow().reason);
            self.phase = Phase::Waiting { reason, until: Instant::now() };
            return;
        };
        match self.adopt(&plane).await {
            Ok(true) => return,
            Ok(false) => {}
            Err(error) => return self.retry_open_later(error.to_string()),
        }
        if self.gates.receiver_count() > 0 {
            return self.retry_open_later("the loader has not released the previous mirror yet".to_owned());
        }
        if let Err(error) = frontend::check_supported(&plane, &self.desired) {
            return self.retry_open_later(error.to_string());
        }
        let reopen = match self.choose_approach(&plane).await {
            Ok(Approach::NewEpoch) => None,
            Ok(Approach::Reopen(logged)) => Some(*logged),
            Ok(Approach::Superseded) => {
                self.replace_log(None).await;
                self.phase = Phase::Lost("another engine has opened the volume since".to_owned());
                return;
            }
            Err(error) => return self.retry_open_later(format!("cannot read the membership record: {error}")),
        };
        let instance = reopen.as_ref().map_or_else(|| Uuid::new_v4().to_string(), |log| log.instance().to_owned());
        // Persist the instance before the record can name it, so that a restarted agent recognizes the record as its
        // own.
        self.desired.remember(&instance);
        self.published.send_replace(self.desired.clone());
        if let Err(error) = self.requests.put(&self.desired).await {
            return self.retry_open_later(error.to_string());
        }
        let ended = self.ended_engine(&plane);
        let mut progress = Progress::default();
        let mut previous = self.previous.clone();
        if let Some(logged) = &reopen {
            tracing::warn!(volume = %self.desired.volume, "the API server does not respond; reopening the volume from the engine's log");
            progress.raised = logged.updates.recorded.epoch.0;
            previous.clone_from(&logged.checkpoints);
            self.served_by = logged.process;
        }
        let is_reopen = reopen.is_some();
        let attempt = Attempt {
            evidence: self.context.evidence.clone(),
            log: self.log.clone(),
            reopen,
            plane,
            ended,
            membership_store: self.context.membership_store.clone(),
            peers: self.context.peers.clone(),
            desired: self.published.subscribe(),
            instance,
            unserved: self.unserved.clone(),
            previous,
        };
        let (sender, progress) = watch::channel(progress);
        let task = tokio::spawn(async move { open(&attempt, &sender).await });
        self.phase = Phase::Opening(Opening { task, progress, is_reopen });
    }

    /// Returns the incarnation ID of the engine that last served here, if that engine cannot serve I/O after the next
    /// open. This is so if the machine has rebooted, if the engine's process has exited, or if the engine runs in
    /// `plane`, where the open removes it first.
    pub(super) fn ended_engine(&self, plane: &Plane) -> Option<String> {
        let served = self.desired.served.as_ref()?;
        let process_ended = self.served_by.is_some_and(|by| by == plane.process || !by.is_alive());
        let restarted = self.context.machine.has_restarted_since(&served.machine, &served.boot);
        (process_ended || restarted).then(|| served.instance.clone())
    }

    /// Persists that this engine is now serving.
    async fn note_served(&mut self, opened: &Opened) {
        let process = opened.plane.process;
        self.served_by = Some(process).filter(ProcessId::is_alive);
        let instance = opened.identity.instance.clone();
        let machine = &self.context.machine;
        let served = Served { instance, machine: machine.identity().to_owned(), boot: machine.boot().to_owned() };
        self.desired.served = Some(served);
        self.desired.unreachable.clear();
        self.published.send_replace(self.desired.clone());
        if let Err(error) = self.requests.put(&self.desired).await {
            // If the agent restarts now, it errs on the safe side and waits for a lease unnecessarily.
            tracing::error!(volume = %self.desired.volume, %error, "cannot persist the serving engine");
        }
    }

    pub(super) async fn is_record_ours(&mut self) -> Result<bool, RecordError> {
        let record = self.context.membership_store.read(&self.desired.volume).await?;
        let named = record.engine_incarnation.as_str();
        let is_ours = self.desired.instances.iter().any(|instance| instance == named);
        if is_ours {
            // Attempts that cannot write the record must not evict the instance that it still names.
            self.desired.remember(named);
        }
        Ok(is_ours)
    }

    /// Adopts a running mirror that this agent created before it restarted.
    async fn adopt(&mut self, plane: &Arc<Plane>) -> Result<bool, AgentError> {
        let device = Device::of(plane, &self.desired.volume);
        let found = device.get().await?;
        if let Some(mirror) = &found {
            // A mirror that has stopped at a rollback is about to be deleted.
            self.keep_rollbacks(mirror).await;
        }
        let found = found.filter(|mirror| {
            matches!(mirror.state, MirrorState::Open | MirrorState::Closing)
                && self.desired.instances.contains(&mirror.config.engine_incarnation)
        });
        let Some(mirror) = found else { return Ok(false) };
        let Ok(config) = mirror_to_config(&mirror.config) else { return Ok(false) };
        let identity = Identity {
            volume: self.desired.volume.clone(),
            epoch: config.epoch.0,
            instance: config.engine_incarnation.as_str().to_owned(),
            lineage: config.lineage.as_str().to_owned(),
            keys: self.desired.leg_keys.clone(),
        };
        let facts = facts::of_adopted(&self.context, &self.desired, &config).await?;
        tracing::info!(volume = %self.desired.volume, epoch = identity.epoch, "adopting a running mirror");
        self.asked = false;
        let closing = mirror.state == MirrorState::Closing;
        let hosts_must_detach = mirror.hosts_must_detach;
        let plane = plane.clone();
        let planes = BTreeMap::new();
        let caught_up = mirror.caught_up;
        self.enter_open(Opened {
            plane,
            device,
            identity,
            config,
            planes,
            hosts_must_detach,
            facts,
            closing,
            caught_up,
        })
        .await;
        Ok(true)
    }

    pub(super) async fn opened(&mut self, result: Result<Opened, OpenFailure>) {
        let Phase::Opening(opening) = &self.phase else { return };
        let is_reopen = opening.is_reopen;
        let progress = opening.progress.borrow().clone();
        if progress.raised > 0 {
            self.asked = false;
            self.rollbacks.extend(progress.rollbacks);
        }
        let is_superseded = matches!(&result, Err(OpenFailure::Rule(OpenError::Superseded)));
        if is_superseded || (result.is_err() && progress.raised > 0 && !is_reopen) {
            self.replace_log(None).await;
        }
        self.is_store_read_only = matches!(&result, Err(OpenFailure::Rule(OpenError::MembershipStoreTimeout)));
        self.stale_record = matches!(&result, Err(OpenFailure::Rule(OpenError::StaleRecord { .. })));
        match result {
            Ok(opened) => self.enter_open(opened).await,
            // After a reopen from the log, the next attempt learns from the record whose epoch the replica has.
            Err(OpenFailure::Rule(OpenError::Superseded)) if !is_reopen => {
                // Engines raise the record's epoch before they fence. If the record still names an engine of this
                // agent, a replica has a higher epoch than the record, so the record is stale.
                self.stale_record = self.is_record_ours().await.unwrap_or(false);
                self.phase = Phase::Lost(OpenError::Superseded.to_string());
            }
            Err(failure) => {
                let again = self.context.plane.borrow().plane.is_some();
                let volume = &self.desired.volume;
                self.retry_open_later(match failure {
                    OpenFailure::Rule(OpenError::RolledBack(_)) => format!(
                        "{failure}; bring a current replica back, or detach the volume and run \
                         `addax volume force-open {volume} --replica REPLICA` to accept the older data"
                    ),
                    OpenFailure::Rule(OpenError::NoQuorum(shortfall)) if !is_reopen => {
                        super::status::describe_shortfall(volume, &shortfall)
                    }
                    _ => failure.to_string(),
                });
                if !again {
                    // Retry as soon as the next data plane is up.
                    self.pause = PAUSE_MIN;
                }
            }
        }
    }

    /// Starts serving an open mirror.
    async fn enter_open(&mut self, mut opened: Opened) {
        if opened.hosts_must_detach {
            opened.facts.deny_attached_hosts(&self.desired.allowed_hosts);
            // An engine that continues its epoch must not record different facts under one version.
            let is_changed =
                opened.facts != self.desired.facts && opened.facts.version() == self.desired.facts.version();
            opened.facts.sequence += u64::from(is_changed);
            tracing::error!(volume = %self.desired.volume, hosts = ?opened.facts.denied_hosts,
                "all replicas may lack acknowledged writes: these hosts are denied until they have detached");
        }
        if self.desired.facts != opened.facts {
            self.desired.facts = opened.facts.clone();
            self.desired.facts_recorded = false;
        }
        self.note_served(&opened).await;
        self.start_log(&opened).await;
        let stop_updates = self.context.shutdown.child_token();
        let server = MembershipUpdater {
            device: opened.device.clone(),
            membership_store: self.context.membership_store.clone(),
            identity: opened.identity.clone(),
            signals: self.signals.clone(),
            log: self.log.clone(),
        };
        if self.desired.reservations && opened.plane.can(Capability::Reservations) {
            let client = opened.plane.client.clone();
            let membership_store = server.membership_store.clone();
            let keep = frontend::reservations::keep(
                client,
                membership_store,
                self.log.clone(),
                opened.identity.clone(),
                self.signals.clone(),
            );
            tokio::spawn(stop_updates.clone().run_until_cancelled_owned(keep));
        }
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
        self.pause = PAUSE_MIN;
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
            facts_urgency: super::facts::Urgency::Awaited,
            facts_failing_since: None,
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
            Ok(()) => frontend::export(&open.plane, &self.desired, &open.identity, &self.context, &self.log).await,
            Err(error) => Err(error),
        };
        // The export has admitted the hosts again, or will be retried.
        open.cutoff.has_removed_hosts = false;
        open.unexported = result.map(|path| open.path = path).err().map(|error| error.to_string());
        if let Some(reason) = &open.unexported {
            tracing::warn!(volume = %self.desired.volume, %reason, "cannot export the volume yet");
            self.schedule_repair();
        }
    }
}
