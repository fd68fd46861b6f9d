//! Engine: keeps the single writer of a volume running on its node, and closes it cleanly.
//!
//! *States.* Unknown while the node is down or its agent does not respond. Otherwise the state that the agent reports,
//! or stopped if the agent has no such engine.
//!
//! *Flow.* If the desired state is running, the plan starts the engine and keeps its replicas and hosts as in the spec.
//! The engine removes a replica that left the spec from the membership record, and rebuilds one that was added. If the
//! desired state is stopped, or the object is being deleted, the plan closes the engine. The finalizer is removed only
//! when the agent no longer has the engine.
//!
//! *Invariants.* On a live node the Engine object outlives the engine. On a dead node the object is deleted
//! immediately: the next engine's epoch fences the old engine, which can no longer acknowledge writes. Unless the
//! engine reports a replica as neither in sync nor rebuilding, the membership record may still name it. Such a replica
//! is removed from the engine only if its Replica object has failed, is being deleted, or no longer exists. A replica
//! that is being deleted is never added, even if a spec derived from an older record lists it, because its data is
//! deleted once it has left the record (safe deletion, rule 22).
//!
//! *Failures.* A failed call is retried after its backoff, and the agent's error is shown in the status.
//!
//! # Example: a volume is detached
//!
//! 1. The desired state becomes stopped while the agent reports a running engine that allows one host.
//! 2. The host has detached, so the plan first calls `SetAllowedHosts` without it. Only a running engine can record
//!    that the host has left.
//! 3. The next plan calls `StopEngine`. While the agent reports the engine as stopping, the plan makes no further call.
//! 4. The agent no longer has the engine, so the state is stopped. If the object is being deleted, the plan removes its
//!    finalizer.

use std::collections::BTreeMap;

use addax_api::access::{AccessPolicy, Frontend};
use addax_api::condition;
use addax_api::engine::{CONDITION_INSTANCE_READY, FailureCause, Mode, ReplicaMode};
use addax_api::nqn::LOCAL_HOST;
use addax_api::volume_attachment::Ticket;
use addax_api::{DesiredState, Engine, InstanceState, ReplicaAddress};
use addax_proto::engine_v1 as pb;
use jiff::Timestamp;

use crate::failover;
use crate::failover::verdict::{self, Decision};
use crate::model::action::{Action, AgentCall, CallTarget, Verdict};
use crate::model::message::{endpoint, unsigned};
use crate::model::observed::{AgentEngine, AgentMember, AgentView, CallFailure, MemberMode, Observed, Tabled};
use crate::model::patch;

/// Delay in seconds before a failed engine is restarted.
const RESTART_AFTER_SECONDS: i64 = 5;

/// Time in seconds that an engine has to add a new replica to the membership record.
const JOIN_WITHIN_SECONDS: i64 = 5;

/// Plans the actions for an Engine.
pub fn plan(observed: &Observed, name: &str, now: Timestamp) -> Vec<Action> {
    let Some(old) = observed.engines.get(name) else {
        return Vec::new();
    };
    let pass =
        Pass { observed, engine: old, volume: old.spec.volume_name.as_str(), node: old.spec.node_id.as_str(), now };
    let mut new = old.clone();
    pass.mirror(&mut new);
    if old.is_deleting() && pass.is_over() {
        patch::release(&mut new.metadata);
    }
    let mut actions = patch::patches(old, &new);
    actions.extend(pass.configure());
    actions.extend(pass.verdict());
    actions.extend(pass.ask());
    actions
}

struct Pass<'a> {
    observed: &'a Observed,
    engine: &'a Engine,
    volume: &'a str,
    node: &'a str,
    now: Timestamp,
}

impl<'a> Pass<'a> {
    /// The agent of the engine's node, if the node is alive and the agent is connected.
    fn agent(&self) -> Option<&'a AgentView> {
        self.observed.agent(self.node).filter(|_| self.observed.is_alive(self.node, self.now))
    }

    /// The engine as the agent reports it, unless it is stopped.
    fn seen(&self) -> Option<&'a AgentEngine> {
        let engine = self.agent()?.engines.get(self.volume)?;
        Some(engine).filter(|engine| engine.state != InstanceState::Stopped)
    }

    fn failure(&self, target: &CallTarget) -> Option<&'a CallFailure> {
        self.agent()?.failures.get(target)
    }

    fn call(&self, call: AgentCall) -> Action {
        Action::Agent { node: self.node.to_owned(), call }
    }

    /// Whether no engine can be running for this object any more.
    fn is_over(&self) -> bool {
        !self.observed.is_alive(self.node, self.now) || (self.agent().is_some() && self.seen().is_none())
    }

    fn is_wanted(&self) -> bool {
        self.engine.spec.desire_state == DesiredState::Running && !self.engine.is_deleting()
    }

    /// Copies the state that the agent reports into the status.
    fn mirror(&self, new: &mut Engine) {
        let now = self.now;
        let status = new.status.get_or_insert_default();
        if self.agent().is_none() {
            status.current_state = InstanceState::Unknown;
            status.message = "the node is down, or its agent does not respond".to_owned();
            let message = status.message.as_str();
            condition::set(&mut status.conditions, CONDITION_INSTANCE_READY, false, "Unknown", message, now);
            return;
        }
        status.instance_manager_name = self.node.to_owned();
        let failure = self.failure(&CallTarget::Engine(self.volume.to_owned()));
        match self.seen() {
            Some(seen) => {
                status.current_state = seen.state;
                status.endpoint = seen.address.clone();
                status.epoch = seen.epoch;
                let program = seen.program.as_ref().or(self.agent().and_then(|agent| agent.software.program.as_ref()));
                status.image = program.map(|program| program.running.clone()).unwrap_or_default();
                status.image_error = seen.program.as_ref().map(|program| program.error.clone()).unwrap_or_default();
                status.allowed_hosts = seen.allowed_hosts.clone();
                status.connected_hosts.clone_from(&seen.access.connected);
                status.denied_hosts.clone_from(&seen.access.denied);
                status.access_error = seen.access.problem.clone();
                status.path = seen.access.path.clone();
                status.message = seen.message.clone();
                status.stale_record = seen.stale_record;
                status.facts.clone_from(&seen.facts);
                status.unsupported = seen.unsupported;
                status.rollbacks.clone_from(&seen.rollbacks);
            }
            None => {
                // A failed start is irrelevant once the engine is no longer wanted.
                let broken = failure.is_some() && self.is_wanted();
                status.current_state = if broken { InstanceState::Error } else { InstanceState::Stopped };
                status.endpoint = None;
                status.allowed_hosts = Vec::new();
                status.connected_hosts.clear();
                status.denied_hosts.clear();
                status.access_error = String::new();
                status.path = String::new();
                status.stale_record = false;
                status.facts = None;
                status.unsupported = false;
                status.rollbacks.clear();
                status.message = String::new();
            }
        }
        if let Some(failure) = failure {
            status.message = failure.message.clone();
        }
        status.replica_modes = self.replica_modes();
        let running = status.current_state == InstanceState::Running;
        let reason = if running { "Running" } else { "NotRunning" };
        condition::set(&mut status.conditions, CONDITION_INSTANCE_READY, running, reason, &status.message, now);
    }

    /// The engine's view of each replica. A replica that could not be added is `ERR`. Failed additions and removals
    /// show their error.
    fn replica_modes(&self) -> BTreeMap<String, ReplicaMode> {
        let Some(seen) = self.seen() else {
            return BTreeMap::new();
        };
        let shown = |(name, member): (&String, &AgentMember)| {
            let shown = if self.joins_until(name, member).is_some() { joining(member) } else { mode(member) };
            (name.clone(), shown)
        };
        let mut modes: BTreeMap<String, ReplicaMode> = seen.replicas.iter().map(shown).collect();
        for name in self.engine.spec.replica_addresses.keys() {
            let failure = self.failure(&self.member(name)).filter(|failure| self.now < failure.retry_at);
            if let (Some(failure), false) = (failure, modes.contains_key(name)) {
                let cause = failure.no_space.then_some(FailureCause::OutOfSpace);
                let refused =
                    ReplicaMode { mode: Mode::ERR, progress_percent: None, message: failure.message.clone(), cause };
                modes.insert(name.clone(), refused);
            }
        }
        for (name, mode) in modes.iter_mut().filter(|(name, _)| !self.engine.spec.replica_addresses.contains_key(*name))
        {
            if let Some(failure) = self.failure(&self.member(name)) {
                mode.message.clone_from(&failure.message);
            }
        }
        modes
    }

    /// Returns the deadline for a newly added replica to appear in the membership record. Until then, the engine
    /// reports the replica as `MemberMode::Out` although it has not failed. Returns `None` if the replica is in the
    /// record, if it failed after it was added, or if the deadline has passed.
    fn joins_until(&self, name: &str, member: &AgentMember) -> Option<Timestamp> {
        let before = self.engine.status.as_ref().and_then(|status| status.replica_modes.get(name));
        let is_new = before.is_none_or(|before| before.mode == Mode::WO && before.progress_percent.is_none());
        let due = patch::after(member.changed_at, JOIN_WITHIN_SECONDS);
        (member.mode == MemberMode::Out && member.cause.is_none() && is_new && self.now < due).then_some(due)
    }

    fn member(&self, replica: &str) -> CallTarget {
        CallTarget::Member(self.volume.to_owned(), replica.to_owned())
    }

    /// The settings that the engine should have.
    fn settings(&self) -> pb::EngineSettings {
        let volume = self.observed.volumes.get(self.volume);
        let known = self.seen().and_then(|seen| seen.settings).unwrap_or_default();
        pb::EngineSettings {
            replica_count: volume.map_or(known.replica_count, |volume| volume.spec.number_of_replicas),
            keep_slow: !self.observed.settings_in_force().slow_replica_ejection,
            movable: volume.is_some_and(|volume| failover::is_movable(self.observed, volume, self.node)),
            min_in_sync: volume.and_then(crate::volume::min_in_sync::requested).unwrap_or(0),
        }
    }

    /// Sends the settings to an engine that has others.
    fn configure(&self) -> Option<Action> {
        let agent = self.agent().filter(|_| self.is_wanted())?;
        let seen = self.seen().filter(|seen| matches!(seen.state, InstanceState::Starting | InstanceState::Running))?;
        let settings = self.settings();
        let call = || AgentCall::ConfigureEngine { volume: self.volume.to_owned(), settings };
        (seen.settings? != settings).then(|| agent.ask(self.node, call(), self.now))
    }

    /// Answers the wait of a running engine for a verdict (the faulty side leaves, rule 34).
    fn verdict(&self) -> Option<Action> {
        let agent = self.agent()?;
        let seen = self.seen().filter(|seen| matches!(seen.state, InstanceState::Running | InstanceState::Stopping))?;
        let volume = self.volume.to_owned();
        let wait = seen.verdict_wait.as_ref().filter(|wait| wait.verdict != Some(Verdict::Eject))?;
        match verdict::decide(self.observed, self.observed.volumes.get(self.volume)?, self.node, wait, self.now) {
            Decision::WaitUntil(due) => Some(Action::RequeueAt(due)),
            Decision::Give(verdict) if wait.verdict == Some(verdict) => None,
            Decision::Give(verdict) => {
                let request = pb::SetVerdictRequest { volume, round: wait.round, verdict: verdict.into() };
                Some(agent.ask(self.node, AgentCall::SetVerdict(request), self.now))
            }
        }
    }

    /// Returns the calls that bring the agent's engine to the desired state.
    fn ask(&self) -> Vec<Action> {
        let Some(agent) = self.agent() else {
            return Vec::new();
        };
        let retry_at = agent.failures.get(&CallTarget::Engine(self.volume.to_owned())).map(|failure| failure.retry_at);
        if let Some(retry_at) = retry_at.filter(|at| self.now < *at) {
            return vec![Action::RequeueAt(retry_at)];
        }
        match (self.is_wanted(), self.seen()) {
            (false, None) => Vec::new(),
            (false, Some(seen)) if seen.state == InstanceState::Stopping => Vec::new(),
            (false, Some(seen)) => {
                let stop = || AgentCall::StopEngine(pb::StopEngineRequest { volume: self.volume.to_owned() });
                vec![self.call(self.remove_detached_hosts(seen).unwrap_or_else(stop))]
            }
            (true, None) if self.engine.spec.replica_addresses.is_empty() => Vec::new(),
            (true, None) => vec![self.start()],
            (true, Some(seen)) => self.calls_for_running(seen),
        }
    }

    /// Returns the call that removes the hosts that have detached before the engine is closed. Only a running engine can
    /// record that, and the next engine must know it (acknowledgement, rule 1). A volume that moves keeps its hosts. If
    /// the call fails, the engine is closed anyway.
    fn remove_detached_hosts(&self, seen: &AgentEngine) -> Option<AgentCall> {
        let volume = self.observed.volumes.get(self.volume);
        let wanted = volume.is_some_and(|volume| !volume.spec.node_id.is_empty() && !volume.is_being_erased());
        // A volume that stays attached only for a restore or for maintenance has lost its hosts all the same.
        let tickets = self.observed.attachments.get(self.volume).map(|found| &found.spec.tickets);
        let is_hostless = tickets
            .is_some_and(|tickets| !tickets.is_empty() && tickets.values().all(|ticket| !ticket.type_.is_for_hosts()));
        let wanted = wanted && !is_hostless;
        let failed = self.failure(&CallTarget::Engine(self.volume.to_owned())).is_some();
        let mut allowed_hosts = seen.allowed_hosts.clone();
        allowed_hosts.retain(|host| !self.has_detached(seen, host));
        if wanted || failed || seen.state != InstanceState::Running || allowed_hosts == seen.allowed_hosts {
            return None;
        }
        let mut access_policy = seen.access.access_policy.clone();
        access_policy.host_secrets.retain(|host, _| allowed_hosts.contains(host));
        Some(AgentCall::SetAllowedHosts { volume: self.volume.to_owned(), allowed_hosts, access_policy })
    }

    /// Whether an allowed host has detached, which means that no ticket requests the volume for it on any node.
    ///
    /// Removing a denied host from the allow-list ends its denial, so its ticket must have been withdrawn rather than
    /// lost (irreversible facts, rule 30). A VolumeAttachment that is missing, or was never changed since it was
    /// created, is no evidence of that. Neither are objects that were restored from a time before the engine's epoch.
    fn has_detached(&self, seen: &AgentEngine, host: &String) -> bool {
        let volume = self.observed.volumes.get(self.volume);
        let attachment = self.observed.attachments.get(self.volume);
        let is_in_spec = volume.is_some_and(|volume| volume.spec.allowed_hosts.contains(host));
        let requests = |ticket: &Ticket| {
            // The client of a node-local frontend does not follow the volume to another node.
            let is_local = host == LOCAL_HOST && ticket.node_id == self.node;
            let is_implied =
                is_in_spec || (is_local && !addax_api::readmission::is_withdrawn(&ticket.parameters, host));
            ticket.parameters.allowed_hosts.contains(host) || (is_implied && ticket.type_.is_for_hosts())
        };
        let is_requested = attachment.is_some_and(|found| found.spec.tickets.values().any(requests));
        let was_changed = attachment.is_some_and(|found| !found.is_deleting() && found.metadata.generation != Some(1));
        let is_current = self.observed.config_of(self.volume).is_some_and(|config| config.epoch >= seen.epoch);
        !is_requested && (!seen.access.denied.contains(host) || (was_changed && is_current))
    }

    /// The allow-list and the access policy of the spec, plus the denied hosts that have not detached.
    fn hosts(&self, seen: &AgentEngine) -> (Vec<String>, AccessPolicy) {
        let mut hosts = self.engine.spec.allowed_hosts.clone();
        let mut access_policy = self.engine.spec.access_policy.clone();
        for host in &seen.access.denied {
            if !hosts.contains(host) && !self.has_detached(seen, host) {
                hosts.push(host.clone());
                let secret = seen.access.access_policy.host_secrets.get(host);
                access_policy.host_secrets.extend(secret.map(|secret| (host.clone(), secret.clone())));
            }
        }
        (hosts, access_policy)
    }

    fn calls_for_running(&self, seen: &AgentEngine) -> Vec<Action> {
        match seen.state {
            _ if seen.program.as_ref().zip(self.image()).is_some_and(|(program, image)| program.wanted != image) => {
                vec![self.start()]
            }
            InstanceState::Error => {
                let due = patch::after(seen.changed_at, RESTART_AFTER_SECONDS);
                vec![if self.now < due { Action::RequeueAt(due) } else { self.start() }]
            }
            InstanceState::Running => {
                let mut actions = self.host_calls(seen);
                actions.extend(self.address_calls(seen));
                actions.extend(self.replica_calls(seen));
                actions
            }
            InstanceState::Starting => self.address_calls(seen).collect(),
            _ => Vec::new(),
        }
    }

    /// Returns the engine image for a volume that runs in a dedicated process. This is the volume's own image if it has
    /// one, and otherwise the last image that ran stably in the node's shared process. Returns `None` if the volume has
    /// no dedicated process, or the image is not known yet.
    fn image(&self) -> Option<&str> {
        match Some(&self.engine.spec).filter(|spec| spec.isolated)?.image.as_str() {
            "" => Some(&self.agent()?.software.program.as_ref()?.proven),
            own => Some(own),
        }
    }

    /// Whether the engine's node is known not to reach a replica.
    fn is_unreachable(&self, replica: &str) -> bool {
        let node = self.observed.replicas.get(replica).map(|replica| replica.spec.node_id.as_str());
        node.is_some_and(|node| crate::failover::is_cut(self.observed, self.node, node, self.now))
    }

    fn start(&self) -> Action {
        let spec = &self.engine.spec;
        let frontend = match spec.frontend {
            // A subsystem without allowed hosts grants no access.
            Frontend::Nvmf | Frontend::None => pb::Frontend::Nvmf,
            Frontend::Rdma => pb::Frontend::Rdma,
            Frontend::Nbd => pb::Frontend::Nbd,
            Frontend::Ublk => pb::Frontend::Ublk,
            Frontend::Vhost => pb::Frontend::Vhost,
        };
        let settings = self.settings();
        let request = Box::new(pb::StartEngineRequest {
            volume: self.volume.to_owned(),
            size_bytes: unsigned(spec.size),
            replicas: spec.replica_addresses.iter().map(|(name, at)| endpoint(name, Some(at))).collect(),
            allowed_hosts: spec.allowed_hosts.clone(),
            access_policy: None,
            frontend: frontend.into(),
            reservations: spec.reservations,
            uuid: spec.uuid.clone(),
            checksums: spec.checksums,
            write_through: spec.write_through,
            sector_size: spec.sector_size,
            reactors: spec.reactors,
            encrypt_replica_traffic: spec.encrypt_replica_traffic,
            settings: Some(settings),
            unreachable: spec.replica_addresses.keys().filter(|name| self.is_unreachable(name)).cloned().collect(),
            isolated: spec.isolated,
            image: self.image().unwrap_or_default().to_owned(),
        });
        self.call(AgentCall::StartEngine { request, access_policy: spec.access_policy.clone() })
    }

    fn host_calls(&self, seen: &AgentEngine) -> Vec<Action> {
        let (allowed_hosts, access_policy) = self.hosts(seen);
        let mut wanted = allowed_hosts.clone();
        let mut present = seen.allowed_hosts.clone();
        wanted.sort();
        present.sort();
        // If the Secret is not in the cache yet, the agent may have a newer version than this manager knows.
        let is_current = |(host, secret)| {
            self.observed
                .kubernetes
                .secrets
                .get(secret)
                .is_none_or(|version| seen.access.versions.get(host) == Some(version))
        };
        if wanted == present
            && access_policy == seen.access.access_policy
            && access_policy.host_secrets.iter().all(is_current)
        {
            return Vec::new();
        }
        vec![self.call(AgentCall::SetAllowedHosts { volume: self.volume.to_owned(), allowed_hosts, access_policy })]
    }

    /// Passes on the new address of a replica's agent. Unlike a new storage address, it needs no new engine.
    ///
    /// A starting engine also gets the in-sync replicas that it does not know, because it may need them to open the
    /// volume (a majority keeps serving, rule 33). That happens if it was started from an outdated spec, or if its
    /// agent's state was restored.
    fn address_calls(&self, seen: &AgentEngine) -> impl Iterator<Item = Action> {
        let record = self.observed.config_of(self.volume).filter(|_| seen.state == InstanceState::Starting);
        let changed = self.engine.spec.replica_addresses.iter().filter(move |(name, address)| {
            let is_needed = || record.is_some_and(|record| record.in_sync.contains(name));
            seen.agents.get(*name).map_or_else(is_needed, |agent| *agent != address.agent) && !self.is_leaving(name)
        });
        changed.map(|(name, address)| self.unless_failed(name, self.add(name, address)))
    }

    fn add(&self, replica: &str, address: &ReplicaAddress) -> AgentCall {
        AgentCall::AddReplica(pb::AddReplicaRequest {
            volume: self.volume.to_owned(),
            replica: Some(endpoint(replica, Some(address))),
        })
    }

    fn replica_calls(&self, seen: &AgentEngine) -> Vec<Action> {
        let wanted = &self.engine.spec.replica_addresses;
        let gone = seen.replicas.iter().filter(|(name, member)| {
            !wanted.contains_key(*name) && (member.mode == MemberMode::Out || self.is_abandoned(name))
        });
        let removals = gone.map(|(name, _)| {
            let call = AgentCall::RemoveReplica(pb::RemoveReplicaRequest {
                volume: self.volume.to_owned(),
                replica: name.clone(),
            });
            (name, call)
        });
        let new = wanted.iter().filter(|(name, _)| !seen.replicas.contains_key(*name) && !self.is_leaving(name));
        let additions = new.map(|(name, address)| (name, self.add(name, address)));
        let joins = seen.replicas.iter().filter_map(|(name, member)| self.joins_until(name, member));
        let calls = removals.chain(additions).map(|(name, call)| self.unless_failed(name, call));
        calls.chain(joins.map(Action::RequeueAt)).collect()
    }

    fn unless_failed(&self, replica: &str, call: AgentCall) -> Action {
        match self.failure(&self.member(replica)) {
            Some(failure) if self.now < failure.retry_at => Action::RequeueAt(failure.retry_at),
            _ => self.call(call),
        }
    }

    /// Whether the Replica object has failed, is being deleted, or no longer exists.
    fn is_abandoned(&self, replica: &str) -> bool {
        let object = self.observed.replicas.get(replica);
        self.is_leaving(replica) || object.is_some_and(|object| object.spec.failed_at.is_some())
    }

    /// Whether the replica's data may be deleted as soon as the membership record does not name it.
    fn is_leaving(&self, replica: &str) -> bool {
        self.observed.replicas.get(replica).is_none_or(Tabled::is_deleting)
    }
}

/// The mode of a replica that was just added to the engine.
fn joining(member: &AgentMember) -> ReplicaMode {
    ReplicaMode {
        mode: Mode::WO,
        progress_percent: None,
        message: if member.message.is_empty() { "being connected".to_owned() } else { member.message.clone() },
        cause: None,
    }
}

fn mode(member: &AgentMember) -> ReplicaMode {
    let percent = member.copied_bytes.saturating_mul(100) / member.total_bytes.max(1);
    let (mode, progress_percent) = match member.mode {
        MemberMode::InSync => (Mode::RW, None),
        MemberMode::Lost => (Mode::LOST, None),
        MemberMode::Out => (Mode::ERR, None),
        MemberMode::Rebuilding => (Mode::WO, Some(u32::try_from(percent.min(100)).unwrap_or(100))),
    };
    ReplicaMode { mode, progress_percent, message: member.message.clone(), cause: member.cause }
}

#[cfg(test)]
mod tests {
    use addax_api::volume::VolumeConfig;
    use addax_api::volume_attachment::{TicketParameters, TicketType, VolumeAttachmentSpec};
    use addax_api::{Volume, VolumeAttachment, VolumeSpec};

    use super::*;
    use crate::testing::builders::{address, agent, at, calls, engine, failure, node, observed, replica, volume};

    #[test]
    fn an_engine_is_configured_until_it_reports_the_desired_settings() {
        let mut observed = running(&BOTH).with(volume("v").replicas(2));
        let settings = pb::EngineSettings { replica_count: 2, ..Default::default() };
        let set = AgentCall::ConfigureEngine { volume: "v".to_owned(), settings };
        for known in [
            settings,
            pb::EngineSettings { replica_count: 3, ..settings },
            pb::EngineSettings { keep_slow: true, ..settings },
            pb::EngineSettings { movable: true, ..settings },
        ] {
            for state in [InstanceState::Starting, InstanceState::Running] {
                let engine = observed.agents.get_mut("n1").unwrap().engines.get_mut("v").unwrap();
                engine.settings = Some(known);
                engine.state = state;
                assert_eq!(calls(&plan(&observed, "v-e", at(0))).contains(&set), known != settings, "{known:?}");
            }
        }
    }

    #[test]
    fn rule_27_the_engine_reports_why_a_replica_left() {
        let mut observed = running(&[("a", MemberMode::Out)]).with(volume("v"));
        let running = observed.agents.get_mut("n1").unwrap().engines.get_mut("v").unwrap();
        running.replicas.get_mut("a").unwrap().cause = Some(FailureCause::OutOfSpace);
        let actions = plan(&observed, "v-e", at(0));
        let status = observed.apply(&actions).engines.get("v-e").unwrap().status.clone().unwrap();
        let shown = &status.replica_modes["a"];
        assert_eq!((shown.mode, shown.cause), (Mode::ERR, Some(FailureCause::OutOfSpace)));
    }

    #[test]
    fn the_engine_learns_the_new_address_of_an_agent_without_a_restart() {
        let mut observed = running(&[("a", MemberMode::InSync), ("b", MemberMode::InSync)]);
        let add = AgentCall::AddReplica(pb::AddReplicaRequest {
            volume: "v".to_owned(),
            replica: Some(endpoint("b", Some(&address("b")))),
        });
        for state in [InstanceState::Running, InstanceState::Starting] {
            let engine = observed.agents.get_mut("n1").unwrap().engines.get_mut("v").unwrap();
            engine.state = state;
            engine.agents = [("a".to_owned(), address("a").agent), ("b".to_owned(), "old".to_owned())].into();
            assert_eq!(calls(&plan(&observed, "v-e", at(0))), std::slice::from_ref(&add));
        }
    }

    #[test]
    fn a_starting_engine_learns_the_in_sync_replicas_that_it_does_not_know() {
        let add = AgentCall::AddReplica(pb::AddReplicaRequest {
            volume: "v".to_owned(),
            replica: Some(endpoint("b", Some(&address("b")))),
        });
        for (in_sync, expected) in [(&["a", "b"][..], vec![add]), (&["a"], vec![])] {
            let mut observed = running(&[]).with(volume("v").in_sync(in_sync));
            let engine = observed.agents.get_mut("n1").unwrap().engines.get_mut("v").unwrap();
            engine.state = InstanceState::Starting;
            engine.agents = [("a".to_owned(), address("a").agent)].into();
            assert_eq!(calls(&plan(&observed, "v-e", at(0))), expected);
        }
    }

    fn seen() -> Observed {
        observed()
            .with(node("n1"))
            .with(replica("a", "v").on("n2", "d").running())
            .with(replica("b", "v").on("n3", "d").running())
    }

    fn running(members: &[(&str, MemberMode)]) -> Observed {
        seen().with(agent("n1").running_engine("v", 3, members)).with(engine("v").on("n1").replicas(&["a", "b"]))
    }

    const BOTH: [(&str, MemberMode); 2] = [("a", MemberMode::InSync), ("b", MemberMode::InSync)];

    #[test]
    fn it_is_started_with_its_replicas_and_left_alone_when_it_runs() {
        let seen = seen().with(agent("n1")).with(engine("v").on("n1").replicas(&["a", "b"]).host("nqn.h"));
        let started = calls(&plan(&seen, "v-e", at(0)));
        assert!(matches!(&started[..], [AgentCall::StartEngine { request, .. }]
            if request.replicas.len() == 2 && request.allowed_hosts == ["nqn.h"]));
        let seen = running(&BOTH);
        let seen = seen.apply(&plan(&seen, "v-e", at(0)));
        let status = seen.engines.get("v-e").unwrap().status.clone().unwrap();
        assert_eq!((status.current_state, status.epoch), (InstanceState::Running, 3));
        assert_eq!(status.replica_modes["a"].mode, Mode::RW);
        assert_eq!(plan(&seen, "v-e", at(1)), []);
    }

    #[test]
    fn rule_30_a_denied_host_leaves_the_allow_list_only_when_its_ticket_was_withdrawn() {
        let tickets = |generation, node: Option<&str>| {
            let parameters = TicketParameters { allowed_hosts: vec!["nqn.h".into()], ..TicketParameters::default() };
            let ticket = node.map(|node| Ticket { type_: TicketType::Api, node_id: node.to_owned(), parameters });
            let mut object = VolumeAttachment::new("v", VolumeAttachmentSpec::default());
            object.spec.tickets.extend(ticket.map(|ticket| ("cli".to_owned(), ticket)));
            object.metadata.generation = Some(generation);
            Some(object)
        };
        for (case, attachment, epoch, is_removed) in [
            ("withdrawn", tickets(3, None), 3, true),
            ("moved", tickets(3, Some("n2")), 3, false),
            ("lost", None, 3, false),
            ("recreated", tickets(1, None), 3, false),
            ("rolled back", tickets(3, None), 2, false),
        ] {
            for is_closing in [false, true] {
                let mut object = Volume::new("v", VolumeSpec::with_size(1));
                object.status.get_or_insert_default().config = Some(VolumeConfig { epoch, ..VolumeConfig::default() });
                let wanted = engine("v").on("n1").replicas(&["a", "b"]);
                let mut seen = running(&BOTH).with(if is_closing { wanted.stop_wanted() } else { wanted });
                seen.volumes.put(object.into());
                if let Some(attachment) = attachment.clone() {
                    seen.attachments.put(attachment.into());
                }
                let reported = seen.agents.get_mut("n1").unwrap().engines.get_mut("v").unwrap();
                reported.allowed_hosts = vec!["nqn.h".to_owned()];
                reported.access.denied = vec!["nqn.h".to_owned()];
                let actions = plan(&seen, "v-e", at(0));
                let removes = |call: &AgentCall| matches!(call, AgentCall::SetAllowedHosts { .. });
                assert_eq!(calls(&actions).iter().any(removes), is_removed, "{case}, closing: {is_closing}");
                let status = seen.apply(&actions).engines.get("v-e").unwrap().status.clone().unwrap();
                assert_eq!(status.denied_hosts, ["nqn.h"]);
            }
        }
    }

    #[test]
    fn rule_01_the_denial_of_a_local_host_ends_only_when_it_has_withdrawn() {
        for is_withdrawn in [false, true] {
            let mut parameters = TicketParameters::default();
            addax_api::readmission::step(&mut parameters, LOCAL_HOST, is_withdrawn);
            let ticket = Ticket { type_: TicketType::CsiAttacher, node_id: "n1".to_owned(), parameters };
            let mut attachment = VolumeAttachment::new("v", VolumeAttachmentSpec::default());
            attachment.spec.tickets.insert("pod".to_owned(), ticket);
            attachment.metadata.generation = Some(3);
            let mut object = Volume::new("v", VolumeSpec::with_size(1));
            object.status.get_or_insert_default().config = Some(VolumeConfig { epoch: 3, ..VolumeConfig::default() });
            let mut seen = running(&BOTH);
            seen.volumes.put(object.into());
            seen.attachments.put(attachment.into());
            let reported = seen.agents.get_mut("n1").unwrap().engines.get_mut("v").unwrap();
            reported.allowed_hosts = vec![LOCAL_HOST.to_owned()];
            reported.access.denied = vec![LOCAL_HOST.to_owned()];
            let removes = |call: &AgentCall| matches!(call, AgentCall::SetAllowedHosts { .. });
            assert_eq!(calls(&plan(&seen, "v-e", at(0))).iter().any(removes), is_withdrawn);
        }
    }

    #[test]
    fn rule_01_hosts_are_detached_before_the_engine_of_an_unwanted_volume_is_closed() {
        let closing = |seen: Observed| {
            let mut seen = seen.with(engine("v").on("n1").replicas(&["a", "b"]).host("nqn.h").stop_wanted());
            seen.agents.get_mut("n1").unwrap().engines.get_mut("v").unwrap().allowed_hosts = vec!["nqn.h".to_owned()];
            seen
        };
        let detach = AgentCall::SetAllowedHosts {
            volume: "v".to_owned(),
            allowed_hosts: Vec::new(),
            access_policy: AccessPolicy::default(),
        };
        let stop = AgentCall::StopEngine(pb::StopEngineRequest { volume: "v".to_owned() });
        let mut seen = closing(running(&BOTH)).with(volume("v"));
        assert_eq!(calls(&plan(&seen, "v-e", at(0))), std::slice::from_ref(&detach));
        let restore = crate::testing::builders::attachment("v").ticket("restore", TicketType::Restore, "n1");
        let loading = closing(running(&BOTH)).with(volume("v").wanted_on("n1")).with(restore);
        assert_eq!(calls(&plan(&loading, "v-e", at(0))), [detach]);
        seen.agents.get_mut("n1").unwrap().engines.get_mut("v").unwrap().allowed_hosts.clear();
        assert_eq!(calls(&plan(&seen, "v-e", at(0))), std::slice::from_ref(&stop));
        // A volume that moves keeps its hosts.
        let moving = closing(running(&BOTH)).with(volume("v").wanted_on("n2"));
        assert_eq!(calls(&plan(&moving, "v-e", at(0))), std::slice::from_ref(&stop));
        // The call has failed once.
        let target = CallTarget::Engine("v".to_owned());
        let failed = closing(running(&BOTH)).with(volume("v")).with(failure("n1", target, "no answer", 10));
        assert_eq!(calls(&plan(&failed, "v-e", at(10))), [stop]);
    }

    #[test]
    fn without_replicas_it_is_not_started() {
        let seen = seen().with(agent("n1")).with(engine("v").on("n1"));
        assert!(calls(&plan(&seen, "v-e", at(0))).is_empty());
    }

    #[test]
    fn hosts_and_members_follow_the_spec() {
        let seen = running(&[("a", MemberMode::InSync)]).with(engine("v").on("n1").replicas(&["a", "b"]).host("nqn.h"));
        assert_eq!(
            calls(&plan(&seen, "v-e", at(0))),
            [
                AgentCall::SetAllowedHosts {
                    volume: "v".to_owned(),
                    allowed_hosts: vec!["nqn.h".to_owned()],
                    access_policy: AccessPolicy::default()
                },
                AgentCall::AddReplica(pb::AddReplicaRequest {
                    volume: "v".to_owned(),
                    replica: Some(endpoint("b", Some(&address("b"))))
                }),
            ]
        );
    }

    #[test]
    fn a_replica_leaves_the_record_only_if_its_object_failed_or_is_deleted() {
        let remove =
            AgentCall::RemoveReplica(pb::RemoveReplicaRequest { volume: "v".to_owned(), replica: "b".to_owned() });
        let without_b = |seen: Observed| seen.with(engine("v").on("n1").replicas(&["a"]));
        // The replica is in sync and its object is healthy, so a missing address does not remove it.
        assert!(calls(&plan(&without_b(running(&BOTH)), "v-e", at(0))).is_empty());
        let leaving = without_b(running(&BOTH)).with(replica("b", "v").on("n3", "d").deleting());
        assert_eq!(calls(&plan(&leaving, "v-e", at(0))), std::slice::from_ref(&remove));
        let out = without_b(running(&[("a", MemberMode::InSync), ("b", MemberMode::Out)]));
        assert_eq!(calls(&plan(&out, "v-e", at(0))), [remove]);
    }

    #[test]
    fn rule_22_a_member_that_has_left_to_be_deleted_does_not_join_again() {
        let leaving = running(&[("a", MemberMode::InSync)]).with(replica("b", "v").on("n3", "d").deleting());
        assert!(calls(&plan(&leaving, "v-e", at(0))).is_empty());
    }

    #[test]
    fn a_refused_addition_shows_as_out_until_it_may_be_tried_again() {
        let target = CallTarget::Member("v".to_owned(), "b".to_owned());
        let seen = running(&[("a", MemberMode::InSync)]).with(failure("n1", target, "too small", 10));
        let actions = plan(&seen, "v-e", at(0));
        assert!(calls(&actions).is_empty() && actions.contains(&Action::RequeueAt(at(10))));
        let after = seen.apply(&actions);
        let modes = &after.engines.get("v-e").unwrap().status.as_ref().unwrap().replica_modes;
        assert_eq!((modes["b"].mode, modes["b"].message.as_str()), (Mode::ERR, "too small"));
        assert_eq!(calls(&plan(&after, "v-e", at(10))).len(), 1);
    }

    #[test]
    fn a_replica_that_was_just_given_is_not_out_before_it_could_join() {
        let seen = running(&[("a", MemberMode::InSync), ("b", MemberMode::Out)]);
        let shown = |seen: &Observed| seen.engines.get("v-e").unwrap().status.clone().unwrap().replica_modes["b"].mode;
        let actions = plan(&seen, "v-e", at(1));
        assert!(actions.contains(&Action::RequeueAt(at(5))));
        let after = seen.apply(&actions);
        assert_eq!(shown(&after), Mode::WO);
        assert_eq!(shown(&after.apply(&plan(&after, "v-e", at(4)))), Mode::WO);
        assert_eq!(shown(&after.apply(&plan(&after, "v-e", at(5)))), Mode::ERR);
        // A replica that was in the record before is reported as out immediately.
        let lost = seen.with(engine("v").on("n1").replicas(&["a", "b"]).modes(&[("b", Mode::RW)]));
        assert_eq!(shown(&lost.apply(&plan(&lost, "v-e", at(1)))), Mode::ERR);
    }

    #[test]
    fn a_broken_engine_is_started_again_after_a_while() {
        let mut seen = running(&BOTH);
        let broken = seen.agents.get_mut("n1").unwrap().engines.get_mut("v").unwrap();
        broken.state = InstanceState::Error;
        broken.changed_at = at(100);
        assert!(plan(&seen, "v-e", at(101)).contains(&Action::RequeueAt(at(105))));
        assert!(matches!(&calls(&plan(&seen, "v-e", at(105)))[..], [AgentCall::StartEngine { .. }]));
    }

    #[test]
    fn a_start_that_failed_does_not_keep_an_unwanted_engine_from_being_stopped() {
        let target = CallTarget::Engine("v".to_owned());
        let failed =
            |desired| seen().with(agent("n1")).with(desired).with(failure("n1", target.clone(), "no member", 10));
        let state = |seen: &Observed| {
            let after = seen.apply(&plan(seen, "v-e", at(0)));
            after.engines.get("v-e").unwrap().status.as_ref().unwrap().current_state
        };
        let wanted = failed(engine("v").on("n1").replicas(&["a"]));
        assert_eq!(state(&wanted), InstanceState::Error);
        let unwanted = failed(engine("v").on("n1").replicas(&["a"]).stop_wanted());
        assert_eq!(state(&unwanted), InstanceState::Stopped);
    }

    #[test]
    fn the_object_outlives_the_engine_on_a_living_node_only() {
        let releases =
            |seen: &Observed| plan(seen, "v-e", at(0)).iter().any(|action| matches!(action, Action::PatchSpec { .. }));
        let leaving = || engine("v").on("n1").replicas(&["a"]).deleting();
        let up = running(&BOTH).with(leaving());
        assert_eq!(
            calls(&plan(&up, "v-e", at(0))),
            [AgentCall::StopEngine(pb::StopEngineRequest { volume: "v".to_owned() })]
        );
        assert!(!releases(&up));
        let stopped = seen().with(agent("n1")).with(leaving());
        assert!(releases(&stopped) && calls(&plan(&stopped, "v-e", at(0))).is_empty());
        let silent = seen().with(leaving());
        assert!(!releases(&silent));
        let dead = running(&BOTH).with(leaving()).with(node("n1").dead());
        assert!(releases(&dead) && calls(&plan(&dead, "v-e", at(0))).is_empty());
    }

    #[test]
    fn progress_is_reported_in_whole_percents() {
        let member = AgentMember {
            mode: MemberMode::Rebuilding,
            copied_bytes: 999,
            total_bytes: 1000,
            message: String::new(),
            cause: None,
            changed_at: at(0),
        };
        assert_eq!(mode(&member).progress_percent, Some(99));
        let empty = AgentMember { copied_bytes: 0, total_bytes: 0, ..member };
        assert_eq!(mode(&empty).progress_percent, Some(0));
    }
}
