//! Handles a manager's requests to an engine: start, stop, and changes to replicas and hosts.
//!
//! The owner task handles one call at a time.
//!
//! *Invariants.*
//! - A change to the desired state is durable before the owner acts on it.
//! - A replica that has a leg or is in the membership record stays in the desired state, even if a manager omits it.
//! - Hosts are made to queue their commands before a mirror is closed, and the desired state is deleted only after the
//!   close.
//!
//! *Failures.* The caller gets an [`AgentError`]. The owner keeps reconciling any state that was already persisted.

use std::time::Duration;

use addax_proto::engine_v1 as pb;
use engine_rpc::method;
use engine_rpc::request::{Name, ScrubBegin};
use tokio::time::Instant;

use super::running::REPLICA_MOVED;
use super::status::is_named;
use super::{CLOSE_DEADLINE, Command, EngineOwner, Phase, REMOVE_DEADLINE};
use crate::engine::device::Device;
use crate::engine::{build, checkpoints, frontend};
use crate::error::AgentError;
use crate::rpc::{LegState, MirrorState, MirrorStatus};
use crate::state::{AccessPolicy, DesiredEngine, DesiredMember};

impl EngineOwner {
    pub(super) async fn apply(&mut self, command: Command) {
        match command {
            Command::Start { desired, reply } => {
                let result = self.start(*desired).await;
                let _ = reply.send(result.map(|()| self.describe()));
            }
            Command::AddReplica { member, reply } => {
                let result = self.add_replica(member).await;
                let _ = reply.send(result.map(|()| self.describe()));
            }
            Command::RemoveReplica { replica, reply } => {
                let result = self.remove_replica(&replica).await;
                let _ = reply.send(result.map(|()| self.describe()));
            }
            Command::SetHosts { hosts, access_policy, reply } => {
                let result = self.set_hosts(hosts, access_policy).await;
                let _ = reply.send(result.map(|()| self.describe()));
            }
            Command::Configure { settings, reply } => {
                let result = self.keep(DesiredEngine { settings, ..self.desired.clone() }).await;
                self.settle_settings().await;
                self.refresh(true).await;
                let _ = reply.send(result.map(|()| self.describe()));
            }
            Command::SetVerdict { round, verdict, reply } => {
                let result = self.set_verdict(round, verdict).await;
                let _ = reply.send(result.map(|()| self.describe()));
            }
            Command::Snapshot { snapshot, rank, reply } => {
                let _ = reply.send(self.snapshot(snapshot, rank).await);
            }
            Command::Revert { request, reply } => {
                let _ = reply.send(self.revert(&request).await);
            }
            Command::DeleteSnapshot { snapshot, reply } => {
                let _ = reply.send(Ok(self.delete_snapshot(snapshot).await));
            }
            Command::ExportForRestore { reply } => {
                let _ = reply.send(self.export_for_restore().await);
            }
            Command::BeginRestore { binding, partial, reply } => {
                let _ = reply.send(self.begin_restore(&binding, partial).await);
            }
            Command::FinishRestore { generation, reply } => {
                let _ = reply.send(self.finish_restore(generation).await);
            }
            Command::ChangeLoad { change, reply } => {
                let _ = reply.send(self.change_load(change).await);
            }
            Command::Fill { source_id, reply } => {
                let _ = reply.send(self.fill(&source_id).await);
            }
            Command::SettledReplicas { reply } => {
                let _ = reply.send(self.settled_replicas().await);
            }
            Command::Expand { size, reply } => {
                let _ = reply.send(self.expand(size).await);
            }
            Command::Verify { request, reply } => {
                let result = self.verify(&request).await;
                let _ = reply.send(result.map(|()| self.describe()));
            }
            // Handled by `run`, since it ends the owner.
            Command::Stop { reply } => drop(reply),
        }
    }

    /// Persists a new desired state and passes it to an open in progress.
    async fn keep(&mut self, desired: DesiredEngine) -> Result<(), AgentError> {
        if !desired.allowed_hosts.is_empty() {
            self.end_restore().await?;
        }
        self.requests.put(&desired).await?;
        self.desired = desired;
        self.published.send_replace(self.desired.clone());
        Ok(())
    }

    async fn start(&mut self, asked: DesiredEngine) -> Result<(), AgentError> {
        if asked.uuid != self.desired.uuid {
            let text = format!("volume '{}' has the UUID {}, not {}", asked.volume, self.desired.uuid, asked.uuid);
            return Err(AgentError::Exists(text));
        }
        let DesiredEngine { instances, served, own_port, .. } = self.desired.clone();
        let access_policy = asked.access_policy.clone().after(&self.desired.access_policy);
        let mut desired = DesiredEngine { instances, served, own_port, access_policy, ..asked };
        desired.facts = self.desired.facts.clone();
        desired.facts_recorded = self.desired.facts_recorded;
        desired.denies_own_client = self.desired.denies_own_client;
        if matches!(self.phase, Phase::Lost(_)) {
            // The volume has been served elsewhere, so a client waiting at the old frontend must not resume with its
            // stale cache.
            let plane = self.context.plane.borrow().plane.clone();
            frontend::withdraw(plane.as_deref(), &self.desired).await?;
            if desired.frontend != self.desired.frontend {
                // The kept facts say nothing about a device that an earlier attachment has left for the new frontend.
                frontend::withdraw(plane.as_deref(), &desired).await?;
            }
        } else {
            // A running or adoptable mirror reconnects with its existing keys and keeps its frontend.
            desired.leg_keys = self.desired.leg_keys.clone();
            desired.frontend = self.desired.frontend;
        }
        // Keep replicas that still have a leg, even if the manager omits them.
        if let Phase::Open(open) = &self.phase {
            for replica in open.legs.iter().map(|leg| &leg.replica) {
                if let Some(member) = self.desired.members.get(replica) {
                    desired.members.entry(replica.clone()).or_insert_with(|| member.clone());
                }
            }
        }
        let hosts_changed = desired.allowed_hosts != self.desired.allowed_hosts;
        let policy_changed = desired.access_policy != self.desired.access_policy;
        self.keep(desired).await?;
        self.settle_settings().await;
        if policy_changed && !hosts_changed {
            self.allow_hosts().await?;
        }
        if self.image.send_replace(self.desired.image.clone()) != self.desired.image && !hosts_changed {
            // A request that only changes the image is not a request to open the volume. Another engine may have taken
            // over in the meantime, and an open would fence it.
            return Ok(());
        }
        self.request_open();
        if hosts_changed && matches!(self.phase, Phase::Open(_)) {
            self.allow_hosts().await?;
        }
        Ok(())
    }

    async fn set_hosts(&mut self, hosts: Vec<String>, access_policy: AccessPolicy) -> Result<(), AgentError> {
        let mut desired = DesiredEngine {
            allowed_hosts: hosts,
            access_policy: access_policy.after(&self.desired.access_policy),
            ..self.desired.clone()
        };
        if matches!(self.phase, Phase::Open(_)) {
            desired.forget_detached(&self.desired.allowed_hosts);
        }
        let before = &self.desired.allowed_hosts;
        let has_device = |host: &String| {
            desired.facts.caches.devices.contains_key(host)
                || (desired.facts.undeclared_devices.current.contains(host) && !desired.allowed_hosts.is_empty())
        };
        let removes_device = before.iter().any(|host| has_device(host) && !desired.allowed_hosts.contains(host));
        let adds_none = desired.allowed_hosts.iter().all(|host| before.contains(host));
        self.keep(desired).await?;
        if removes_device
            && adds_none
            && self.desired.facts_recorded
            && let Phase::Open(open) = &self.phase
            && open.unexported.is_none()
        {
            // The removal changes the facts, but must not wait for a replica. The next step repeats it and reports errors.
            let _ = frontend::admit(&open.plane, &self.desired).await;
        }
        self.allow_hosts().await
    }

    async fn allow_hosts(&mut self) -> Result<(), AgentError> {
        // If the volume is not open, the allow-list is applied later, when the volume is exported.
        let recorded = self.settle_facts().await;
        let Phase::Open(open) = &mut self.phase else { return Ok(()) };
        let admitted = match recorded {
            Err(error) if !self.desired.allowed_hosts.is_empty() => Err(error),
            // Removing the last host does not wait for the facts.
            _ => frontend::admit(&open.plane, &self.desired).await,
        };
        match admitted {
            Ok(path) => open.path = path,
            Err(error) => {
                // The engine's status already shows the new allow-list, so no manager would repeat the request. Retry
                // here instead.
                open.unexported.get_or_insert_with(|| error.to_string());
                self.schedule_repair();
                return Err(error);
            }
        }
        Ok(())
    }

    async fn add_replica(&mut self, member: DesiredMember) -> Result<(), AgentError> {
        // The mirror ends first, so that a restarted agent cannot adopt one that uses another address than the stored one.
        let must_reopen = self.must_reopen_for(&member);
        if must_reopen {
            self.end(REPLICA_MOVED).await;
        }
        let mut desired = self.desired.clone();
        let known = desired.members.insert(member.replica.clone(), member.clone());
        if desired != self.desired {
            self.keep(desired).await?;
        }
        // The request only announces a new address. An open in progress and the repair of connections use it from now on.
        let is_open = matches!(self.phase, Phase::Open(_));
        if must_reopen || known.map_or(!is_open, |known| known.agent != member.agent) {
            return Ok(());
        }
        self.refresh(true).await;
        if let Phase::Open(open) = &self.phase
            && open.legs.iter().any(|leg| leg.replica == member.replica && leg.state != LegState::Out)
        {
            return Ok(());
        }
        self.connect_leg(&member).await?;
        self.refresh(true).await;
        Ok(())
    }

    async fn remove_replica(&mut self, replica: &str) -> Result<(), AgentError> {
        self.refresh(true).await;
        let Phase::Open(open) = &self.phase else {
            return Err(AgentError::Unavailable(format!("volume '{}' is not open now", self.desired.volume)));
        };
        let client = open.plane.client.clone();
        let identity = open.identity.clone();
        // A rebuild target can be removed without reconnecting it.
        let is_rebuild_target = open.config.rebuilding.iter().any(|name| name == replica);
        if open.has_leg(replica) || is_rebuild_target {
            client.addax_mirror_remove_leg(&open.device.name, replica, REMOVE_DEADLINE).await?;
            self.wait_until_removed(replica).await?;
        } else if is_named(&open.config, replica) {
            return Err(AgentError::Unavailable(format!(
                "replica '{replica}' is in the record but not connected; it leaves when its rebuild is abandoned"
            )));
        }
        // Disconnect only after the replica has left the record, so that the mirror does not see a lost leg.
        build::detach(&client, &identity, replica).await?;
        let mut desired = self.desired.clone();
        desired.members.remove(replica);
        self.keep(desired).await
    }

    /// Starts a scrub of all replicas. If the mirror already has a scrub with this ID, that scrub is not restarted.
    async fn verify(&mut self, request: &pb::VerifyVolumeRequest) -> Result<(), AgentError> {
        let Phase::Open(open) = &self.phase else {
            return Err(AgentError::Unavailable(format!("volume '{}' is not open now", self.desired.volume)));
        };
        let Device { client, name: mirror } = &open.device;
        let known = open.integrity.as_ref().is_some_and(|integrity| integrity.scrub == request.id);
        if !known {
            let position = request.position;
            let bytes_per_s = request.bytes_per_second;
            let begin = ScrubBegin { name: mirror.clone(), scrub: request.id.clone(), position, bytes_per_s };
            client.request(method::addax_mirror_scrub_begin, &begin).await?;
        }
        self.refresh(true).await;
        Ok(())
    }

    /// Waits until the replica has left the membership record. A separate task performs the update.
    async fn wait_until_removed(&mut self, replica: &str) -> Result<(), AgentError> {
        let end = Instant::now() + REMOVE_DEADLINE;
        loop {
            self.refresh(true).await;
            let Phase::Open(open) = &self.phase else {
                return Err(AgentError::Unavailable(format!("volume '{}' is not open any more", self.desired.volume)));
            };
            if !is_named(&open.config, replica) && !open.has_leg(replica) {
                return Ok(());
            }
            if Instant::now() >= end {
                return Err(AgentError::Forbidden(format!(
                    "replica '{replica}' is still in the record after {REMOVE_DEADLINE:?}: is it the last one in sync?"
                )));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Closes the volume and returns its epoch.
    pub(super) async fn stop(&mut self) -> Result<u64, AgentError> {
        let epoch = self.epoch();
        self.stopping = true;
        self.tell();
        let result = self.close().await;
        self.stopping = false;
        result.map(|()| epoch)
    }

    async fn close(&mut self) -> Result<(), AgentError> {
        let superseded = self.is_superseded().await;
        match &mut self.phase {
            Phase::Open(open) if superseded => {
                // A superseded mirror can neither acknowledge writes nor update membership, so draining would only
                // stall its hosts.
                open.release();
                self.mark_closed();
            }
            Phase::Opening(opening) => {
                opening.task.abort();
                // Wait for the task to end before removing its objects below.
                let _ = (&mut opening.task).await;
                self.mark_closed();
            }
            Phase::Open(open) => {
                frontend::leave(&open.plane, &self.desired, self.context.data_address).await;
                let mirror = Name::new(&open.device.name);
                let done = open.device.client.request_within(method::addax_mirror_close, &mirror, CLOSE_DEADLINE).await;
                let has_begun =
                    |found: Option<MirrorStatus>| found.is_none_or(|found| found.state != MirrorState::Open);
                let failure = done.err().map(AgentError::from);
                if let Some(error) = failure.clone()
                    && !open.device.get().await.is_ok_and(has_begun)
                {
                    // The export may be gone and the final membership update in progress, so reread the device's state.
                    open.unexported = Some(format!("the volume could not be closed: {error}"));
                    self.refresh(true).await;
                    self.schedule_repair();
                    return Err(error);
                }
                // Record the checkpoints explicitly, because a close that leaves dirty regions makes no membership
                // update that would include them.
                checkpoints::record(&self.desired.volume, &open.device, &*self.context.membership_store, &self.log)
                    .await;
                if let Some(error) = failure {
                    // Deleting the mirror fails the commands that it holds, for which the frontend would wait (a way
                    // out, rule 37).
                    tracing::warn!(volume = %self.desired.volume, %error, "abandoning the clean close");
                    open.device.client.addax_mirror_delete(&open.device.name).await?;
                }
                open.release();
                self.mark_closed();
            }
            Phase::Waiting { .. } | Phase::Lost(_) => {}
        }
        self.replace_log(None).await;
        let plane = self.context.plane.borrow().plane.clone();
        frontend::withdraw(plane.as_deref(), &self.desired).await?;
        if let Some(plane) = plane {
            build::sweep(&plane, &self.desired.volume).await?;
        }
        // Delete the desired state last, so that after a crash the agent still knows the volume and can clean it up.
        self.requests.remove(&self.desired.volume).await?;
        tracing::info!(volume = %self.desired.volume, "closed");
        Ok(())
    }
}
