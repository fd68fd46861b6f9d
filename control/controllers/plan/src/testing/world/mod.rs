//! A simulated cluster for property tests: an API server, agents with a model of the mirror, and one manager per node,
//! all driven only by plans.
//!
//! The mirror model implements only the rules of the membership record. An engine opens with an incremented epoch and
//! the in-sync replicas that it can reach, ejects those that it loses, rebuilds those that it is given, and records a
//! clean stop. Record changes go through [`World::swap`], which rejects what the membership store would reject.
//!
//! Every step checks that no data named by a record is deleted, that no plan overwrites an existing record, and that
//! every in-sync replica has its data. The final check is that plans converge once all nodes are up. `mishaps` adds
//! failed disks and the invariants of rule 26. `space` adds writes, full disks and the invariants of rule 27.
//! `deletion` adds pending deletions and the invariant of rule 32. `network` adds failed links and the invariants of
//! rule 34. `operator` adds permanent losses and an operator who follows the remedies of rule 37. `trash` adds
//! replica labels and the invariants of the trash. `account` has the properties of rule 41.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use addax_api::engine::FailureCause;
use addax_api::node::DiskSpec;
use addax_api::placement::DataLocality;
use addax_api::volume::{Robustness, VolumeState};
use addax_api::volume_attachment::{Ticket, TicketParameters, TicketType};
use addax_api::{InstanceState, ResourceExt, VolumeConfig, VolumeStatus};
use addax_proto::engine_v1 as pb;
use jiff::{SignedDuration, Timestamp};
use proptest::prelude::*;

use crate::model::action::{Action, AgentCall, Kind};
use crate::model::message::{signed, unsigned};
use crate::model::observed::{AgentView, CallFailure, MemberMode, NodeLease, Observed, Program, Tabled};
use crate::related;
use crate::testing::builders::{agent, apply, at, member, observed, setting, volume};

mod account;
mod clones;
mod deletion;
mod expansion;
mod images;
mod kubernetes;
mod lvstore;
mod maintenance;
mod mishaps;
mod network;
mod operator;
mod paths;
mod placement;
mod recovery;
mod slow;
mod snapshots;
mod space;
mod stale;
mod trash;
mod upkeep;

const GIB: i64 = 1 << 30;
const NODES: [&str; 4] = ["n1", "n2", "n3", "n4"];
const LEASE_SECONDS: i64 = 12;
/// Ticks that a rebuild takes.
const REBUILD_TICKS: u64 = 3;

#[derive(Clone)]
struct World {
    /// The actual state of the API objects, the leases and all agents.
    truth: Observed,
    up: BTreeSet<String>,
    /// Replicas with data, by node. The value is whether an engine has ever activated the replica.
    data: BTreeMap<String, BTreeMap<String, bool>>,
    /// Size of each replica, by name.
    sizes: BTreeMap<String, i64>,
    second: i64,
    /// The last contents of lost membership records.
    lost_records: BTreeMap<String, VolumeConfig>,
    /// How many requests operators have made.
    requests: u32,
    /// The snapshots stored on each replica.
    snapshots: snapshots::Stored,
    /// The disks' state of cloned replicas.
    clones: clones::Clones,
    /// Failed disks and agents.
    mishaps: mishaps::Mishaps,
    /// Failed links.
    network: network::Network,
    /// Disk space usage.
    space: space::Space,
    /// The age of the data on each replica.
    contents: operator::Contents,
    /// Volumes that were deleted while they were in use, and whose deletion has not been confirmed.
    unconfirmed: BTreeSet<String>,
    /// Replica labels and deleted volumes.
    trash: trash::Model,
}

impl World {
    fn new() -> Self {
        let mut world = Self::stopped(space::CAPACITY);
        NODES.iter().for_each(|node| world.power_on(node));
        world.tick();
        world
    }

    /// Returns a cluster whose nodes have never run. Each has one disk of `capacity` bytes.
    fn stopped(capacity: i64) -> Self {
        let mut space = space::Space::default();
        let mut truth = observed().with(setting("replica-replenishment-wait-interval", "60"));
        for node in NODES {
            truth = truth.with(agent(node).disk("d", capacity));
            space.disks.entry(node.to_owned()).or_default().store.capacity = capacity;
            truth.agents.get_mut(node).unwrap().disks.get_mut("d").unwrap().uuid = format!("disk-{node}");
        }
        Self {
            truth,
            up: BTreeSet::new(),
            data: NODES.iter().map(|node| ((*node).to_owned(), BTreeMap::new())).collect(),
            sizes: BTreeMap::new(),
            second: 0,
            lost_records: BTreeMap::new(),
            requests: 0,
            snapshots: snapshots::Stored::default(),
            clones: clones::Clones::default(),
            mishaps: mishaps::Mishaps::default(),
            network: network::Network::default(),
            space,
            contents: operator::Contents::default(),
            unconfirmed: BTreeSet::new(),
            trash: trash::Model::default(),
        }
    }

    fn now(&self) -> Timestamp {
        at(self.second)
    }

    /// The observed state of the node's manager: all API objects, and the agents whose InstanceManagers it owns.
    fn seen_by(&self, node: &str) -> Observed {
        let mut seen = self.truth.clone().me(node);
        seen.this_node.default_disk =
            Some(("d".to_owned(), DiskSpec::file("/disks/d", self.space.disks[node].store.capacity)));
        seen.agents.retain(|name, _| {
            let owned = self.truth.instance_managers.get(name).is_some_and(|object| object.owner() == node);
            self.up.contains(name) && owned
        });
        seen
    }

    /// Advances one second: renews leases, steps the mirrors, and lets every live manager reconcile everything. Returns
    /// whether anything was requested or changed.
    fn tick(&mut self) -> bool {
        self.second += 1;
        for node in &self.up {
            let lease = NodeLease { renewed_at: self.now(), duration: SignedDuration::from_secs(LEASE_SECONDS) };
            self.truth.leases.insert(node.clone(), lease);
        }
        let mut busy = self.move_mirrors();
        busy |= self.work_on_disks();
        self.report_labels();
        self.report_contents();
        self.report_space();
        self.report_links();
        for node in self.up.clone() {
            busy |= self.manage(&node);
        }
        self.check();
        busy
    }

    /// Lets one manager reconcile every object. It reads its own writes.
    fn manage(&mut self, node: &str) -> bool {
        let mut busy = false;
        let mut seen = self.seen_by(node);
        for key in related::everything(&seen) {
            let actions = crate::plan(&seen, &key, self.now());
            _ = actions.iter().all(|action| self.execute(action));
            if !actions.is_empty() {
                seen = self.seen_by(node);
            }
            busy |= actions.iter().any(|action| !matches!(action, Action::RequeueAt(_)));
        }
        busy
    }

    /// Returns whether the action succeeded; a reconcile ends at its first failure.
    fn execute(&mut self, action: &Action) -> bool {
        self.check_trash(action);
        if let Action::Agent { node, call } = action {
            return self.call(node, call);
        }
        if let Action::Kubernetes(write) = action {
            self.write_kubernetes(write);
            return true;
        }
        if let Action::PatchStatus { object, patch } = action {
            let recorded = object.kind == Kind::Volume && self.config(&object.name).is_some();
            assert!(!recorded || patch["status"].get("config").is_none(), "a plan overwrote a record: {patch}");
        }
        let now = self.now();
        apply(&mut self.truth, action, now);
        true
    }

    fn config(&self, volume: &str) -> Option<VolumeConfig> {
        self.truth.volumes.get(volume)?.status.as_ref()?.config.clone()
    }

    /// Models the membership store: updates the record under the validation rules of the CRD.
    fn swap(&mut self, volume: &str, change: impl FnOnce(&mut VolumeConfig)) {
        let mut object = self.truth.volumes.get(volume).unwrap().clone();
        let old = self.config(volume).unwrap();
        let mut new = old.clone();
        change(&mut new);
        assert!(new.epoch >= old.epoch && !new.in_sync.is_empty() && new.size >= old.size);
        assert!(new.in_sync.iter().all(|name| old.names(name)));
        let sets = |config: &VolumeConfig| (config.in_sync.clone(), config.rebuilding.clone(), config.size);
        if sets(&new) != sets(&old) || new.snapshots != old.snapshots {
            new.config_number += 1;
        }
        object.status.as_mut().unwrap().config = Some(new);
        let version: u64 = object.resource_version().unwrap().parse().unwrap();
        object.metadata.resource_version = Some((version + 1).to_string());
        self.truth.volumes.put(Arc::new(object));
    }

    fn agent(&mut self, node: &str) -> &mut AgentView {
        self.truth.agents.get_mut(node).unwrap()
    }

    /// Whether an engine could connect to the replica.
    fn is_reachable(&self, replica: &str) -> bool {
        self.up.iter().any(|node| self.truth.agents[node].replicas.contains_key(replica) && !self.has_lost_disk(node))
    }

    fn promote(&mut self, replica: &str) {
        for node in NODES {
            if let Some(promoted) = self.data.get_mut(node).unwrap().get_mut(replica) {
                *promoted = true;
                self.agent(node).replicas.get_mut(replica).unwrap().fresh = false;
            }
        }
    }

    fn call(&mut self, node: &str, call: &AgentCall) -> bool {
        assert!(self.up.contains(node), "a call to {node}, which is down: {call:?}");
        let outcome = self.obstruct(node, call).and_then(|()| self.call_agent(node, call));
        let retry_at = at(self.second + 5);
        let over = outcome == Err(snapshots::NO_SNAPSHOT);
        let no_space = outcome == Err(space::NO_SPACE);
        let corrupt = outcome == Err(operator::DAMAGED);
        let failures = &mut self.agent(node).failures;
        match outcome {
            Ok(()) => failures.remove(&call.target()),
            Err(message) => failures
                .insert(call.target(), CallFailure { message: message.to_owned(), retry_at, over, no_space, corrupt }),
        };
        outcome.is_ok()
    }

    fn call_agent(&mut self, node: &str, call: &AgentCall) -> Result<(), &'static str> {
        match call {
            AgentCall::PutDisk(request) => {
                self.agent(node).disks.entry(request.name.clone()).or_default().spec = Some(request.clone());
                self.configure_disk(node, request);
                Ok(())
            }
            AgentCall::RemoveDisk(request) => self.remove_disk(node, &request.name),
            AgentCall::SetReplicaDescription(pb::SetReplicaDescriptionRequest { name, description }) => {
                self.store_description(name, description);
                Ok(())
            }
            AgentCall::VerifyReplica(_) => Err("the modeled agent does not verify snapshots"),
            AgentCall::FlattenReplica(_) => Err("the modeled agent does not flatten replicas"),
            AgentCall::StartReplica(pb::StartReplicaRequest { name, .. })
                if self.contents.damaged.contains_key(name) =>
            {
                Err(operator::DAMAGED)
            }
            AgentCall::StartReplica(request) => self.admit_replica(node, request),
            AgentCall::StopReplica(pb::StopReplicaRequest { name }) => {
                self.agent(node).replicas.remove(name);
                Ok(())
            }
            AgentCall::DeleteReplica(pb::DeleteReplicaRequest { name, .. }) if !self.data[node].contains_key(name) => {
                Ok(())
            }
            AgentCall::DeleteReplica(pb::DeleteReplicaRequest { name, .. }) => {
                self.check_removal(name);
                self.check_snapshots_survive(name);
                self.check_full_replica_stays(name);
                self.let_go(name);
                self.agent(node).replicas.remove(name);
                self.data.get_mut(node).unwrap().remove(name);
                self.snapshots.forget(name);
                self.erase_replica(node, name);
                Ok(())
            }
            AgentCall::StartEngine { request, access_policy } => {
                self.open(node, &request.volume, &request.replicas, &request.allowed_hosts)?;
                let engine = self.agent(node).engines.get_mut(&request.volume).unwrap();
                engine.settings = request.settings;
                engine.access.access_policy = access_policy.clone();
                engine.program = request.isolated.then(|| upkeep::started(&request.image));
                Ok(())
            }
            AgentCall::StopEngine(pb::StopEngineRequest { volume }) if self.close_hangs(node, volume) => {
                Err("the close has timed out")
            }
            AgentCall::StopEngine(pb::StopEngineRequest { volume }) => {
                self.close(node, volume);
                Ok(())
            }
            AgentCall::AddReplica(request) => {
                self.add(node, &request.volume, &request.replica.as_ref().unwrap().replica)
            }
            AgentCall::RemoveReplica(pb::RemoveReplicaRequest { volume, replica }) => {
                self.remove(node, volume, replica)
            }
            AgentCall::SetAllowedHosts { volume, allowed_hosts, access_policy } => {
                let engine = self.agent(node).engines.get_mut(volume).unwrap();
                engine.allowed_hosts = allowed_hosts.clone();
                engine.access.access_policy = access_policy.clone();
                Ok(())
            }
            AgentCall::ConfigureEngine { volume, settings } => {
                self.agent(node).engines.get_mut(volume).unwrap().settings = Some(*settings);
                Ok(())
            }
            AgentCall::SetVerdict(request @ pb::SetVerdictRequest { volume, round, .. }) => {
                let wait = self.agent(node).engines.get_mut(volume).unwrap().verdict_wait.as_mut();
                if let Some(wait) = wait.filter(|wait| wait.round == *round) {
                    wait.verdict = Some(request.verdict());
                }
                Ok(())
            }
            AgentCall::SetProbes(probes) => {
                self.agent(node).reach.get_or_insert_default().probes = probes.clone();
                Ok(())
            }
            AgentCall::SetPath { volume, desired } => {
                self.set_path(node, volume, desired);
                Ok(())
            }
            AgentCall::RemovePath(pb::RemovePathRequest { volume }) => {
                self.agent(node).paths.remove(volume);
                Ok(())
            }
            AgentCall::SetRebuildLimit(pb::SetRebuildLimitRequest { bytes_per_second }) => {
                self.agent(node).rebuild_limit = *bytes_per_second;
                Ok(())
            }
            AgentCall::PutImage(pb::PutImageRequest { sha256, .. }) if sha256.is_empty() => Err("another digest"),
            AgentCall::PutImage(pb::PutImageRequest { name, sha256, .. }) => {
                self.agent(node).software.images.insert(name.clone(), (sha256.clone(), "2.0".to_owned()));
                Ok(())
            }
            AgentCall::RemoveImage(name) => {
                self.agent(node).software.images.remove(name).map(drop).ok_or("no such image")
            }
            AgentCall::UseImage(name) => {
                self.use_image(node, name);
                Ok(())
            }
            AgentCall::TrimVolume(pb::TrimVolumeRequest { volume, id }) => {
                let done =
                    pb::Trim { id: id.clone(), finished: true, file_systems: 1, bytes: 4096, error: String::new() };
                self.agent(node).engines.get_mut(volume).unwrap().trim = Some(done);
                Ok(())
            }
            AgentCall::RecoverVolume(recovery) => self.recover(recovery),
            AgentCall::CreateSnapshot { volume, uuid, drop_rank, .. } => {
                self.take_snapshot(node, volume, uuid, *drop_rank)
            }
            AgentCall::SetSnapshotRank(pb::SetSnapshotRankRequest { name, snapshot, drop_rank }) => {
                self.rank_snapshot(name, snapshot, *drop_rank)
            }
            AgentCall::ExpandVolume(pb::ExpandVolumeRequest { volume, size_bytes }) => {
                self.expand(node, volume, signed(*size_bytes))
            }
            AgentCall::VerifyVolume(pb::VerifyVolumeRequest { volume, id, .. }) => {
                let engine = self.agent(node).engines.get_mut(volume).unwrap();
                engine.integrity = Some(pb::Integrity { scrub_id: id.clone(), finished: true, ..Default::default() });
                Ok(())
            }
            AgentCall::RevertVolume(revert) => self.revert(node, revert),
            AgentCall::CopySnapshot(copy) => self.copy_snapshot(node, copy),
            AgentCall::DeleteReplicaSnapshot(pb::DeleteReplicaSnapshotRequest { name, snapshot }) => {
                self.delete_snapshot(node, name, snapshot);
                Ok(())
            }
        }
    }

    fn start_replica(
        &mut self,
        node: &str,
        name: &str,
        (create, size): (bool, i64),
        source: Option<&pb::ReplicaSource>,
    ) -> Result<(), &'static str> {
        if let Some(source) = source.filter(|_| create && !self.data[node].contains_key(name)) {
            self.grow(node, name, source)?;
        }
        let data = self.data.get_mut(node).unwrap();
        if !data.contains_key(name) {
            if !create {
                return Err("no such replica");
            }
            data.insert(name.to_owned(), false);
        }
        let fresh = !data[name];
        let linked = source.filter(|source| !source.replica.is_empty());
        self.disk(node).create(name, size, linked.map(|source| lvstore::lvol_name(&source.replica, &source.snapshot)));
        let replica = agent(node).running_replica(name, fresh);
        let mut scratch = Observed::default().with(replica);
        let mut view = scratch.agents.remove(node).unwrap();
        let has = self.sizes.entry(name.to_owned()).or_default();
        *has = size.max(*has);
        view.replicas.get_mut(name).unwrap().size_bytes = *has;
        self.agent(node).replicas.extend(view.replicas);
        if self.clones.gets(name) || self.has_lost_disk(node) {
            self.agent(node).replicas.get_mut(name).unwrap().state = InstanceState::Starting;
        }
        self.report_source(node, name);
        self.report_snapshots(node);
        Ok(())
    }

    /// Checks the deletion rule (rule 22).
    fn check_removal(&self, replica: &str) {
        if self.truth.replicas.get(replica).is_some_and(|copy| copy.spec.image_copy.is_some()) {
            let mut sources = self.truth.replicas.iter().filter_map(|other| other.spec.sources.first());
            return assert!(sources.all(|source| source.replica != replica), "an image copy was removed while in use");
        }
        let orphan = self.truth.orphans.get(replica);
        let of = self.truth.replicas.get(replica).and_then(Tabled::volume).or(orphan.and_then(Tabled::volume));
        let Some(volume) = self.truth.volumes.get(of.expect("data of an unknown replica was removed")) else {
            return assert!(orphan.is_some_and(|orphan| orphan.spec.delete_data), "data without a record was removed");
        };
        let status = volume.status.clone().unwrap_or_default();
        let named = status.config.as_ref().is_some_and(|config| config.names(replica));
        let aside = status.is_discarded(replica) && !crate::model::predicates::is_purging(&status, replica);
        assert!(!aside || status.state == VolumeState::Deleting, "data of {replica} was removed, which was set aside");
        assert!(
            !named || status.state == VolumeState::Deleting,
            "data of {replica} was removed, which the record names"
        );
    }

    fn open(
        &mut self,
        node: &str,
        volume: &str,
        given: &[pb::ReplicaEndpoint],
        hosts: &[String],
    ) -> Result<(), &'static str> {
        if self.agent(node).engines.contains_key(volume) {
            return Ok(());
        }
        let config = self.config(volume).expect("an engine was started without a record");
        let status = self.status(volume);
        let state = status.state;
        let aside = given.iter().find(|one| status.is_discarded(&one.replica));
        assert!(aside.is_none(), "an engine was given a copy that was set aside: {aside:?}");
        assert_ne!(state, VolumeState::Deleting, "an engine was started for a volume that is being deleted");
        let known: BTreeSet<&str> = given.iter().map(|one| one.replica.as_str()).collect();
        let mut reached = config.in_sync.clone();
        reached.retain(|name| known.contains(name.as_str()) && self.reaches(node, name));
        if !config.clean
            && (self.network.is_modeled || self.contents.needs_quorum)
            && 2 * reached.len() < config.in_sync.len()
        {
            return Err("less than half of the in-sync set can be reached");
        }
        if !config.clean && !self.network.is_modeled {
            // The model has no write-intent bitmap, so one replica is the source and the others are rebuilt.
            reached.truncate(1);
        }
        if reached.is_empty() {
            return Err("no member of the in-sync set can be reached");
        }
        let epoch = config.epoch + 1;
        let kept = reached.clone();
        self.swap(volume, |config| {
            config.epoch = epoch;
            config.engine_incarnation = format!("e{epoch}");
            config.in_sync = kept;
            config.rebuilding = Vec::new();
            config.clean = false;
        });
        reached.iter().for_each(|name| self.promote(name));
        let modes: Vec<(&str, MemberMode)> = known
            .into_iter()
            .map(|name| {
                (name, if reached.iter().any(|other| other == name) { MemberMode::InSync } else { MemberMode::Out })
            })
            .collect();
        let mut scratch = Observed::default().with(agent(node).running_engine(volume, epoch, &modes));
        let mut engine = scratch.agents.remove(node).unwrap().engines.remove(volume).unwrap();
        engine.allowed_hosts = hosts.to_vec();
        self.agent(node).engines.insert(volume.to_owned(), engine);
        Ok(())
    }

    fn close(&mut self, node: &str, volume: &str) {
        let Some(engine) = self.agent(node).engines.remove(volume) else {
            return;
        };
        if engine.verdict_wait.is_none()
            && self.has_source(node, volume)
            && self.config(volume).is_some_and(|config| config.epoch == engine.epoch)
        {
            self.swap(volume, |config| config.clean = true);
        }
    }

    fn is_current(&self, node: &str, volume: &str) -> bool {
        let epoch = self.truth.agents[node].engines.get(volume).map(|engine| engine.epoch);
        epoch.is_some() && epoch == self.config(volume).map(|config| config.epoch)
    }

    fn add(&mut self, node: &str, volume: &str, replica: &str) -> Result<(), &'static str> {
        if !self.is_current(node, volume) {
            return Err("a newer epoch exists");
        }
        if !self.reaches(node, replica) {
            return Err("the replica cannot be reached");
        }
        assert!(!self.status(volume).is_discarded(replica), "{replica} was set aside, and is rebuilt");
        if self.sizes[replica] < self.config(volume).unwrap().size {
            return Err("the replica is smaller than the record");
        }
        self.begin_rebuild(node, volume, replica)?;
        self.promote(replica);
        // A replica enters the record only here, as a rebuild target, never directly as in sync.
        let mut object = self.truth.volumes.get(volume).unwrap().clone();
        let config = object.status.as_mut().unwrap().config.as_mut().unwrap();
        config.rebuilding.push(replica.to_owned());
        config.config_number += 1;
        let version: u64 = object.resource_version().unwrap().parse().unwrap();
        object.metadata.resource_version = Some((version + 1).to_string());
        self.truth.volumes.put(Arc::new(object));
        let mut entry = member(MemberMode::Rebuilding);
        entry.total_bytes = REBUILD_TICKS;
        self.agent(node).engines.get_mut(volume).unwrap().replicas.insert(replica.to_owned(), entry);
        Ok(())
    }

    fn remove(&mut self, node: &str, volume: &str, replica: &str) -> Result<(), &'static str> {
        let config = self.config(volume).unwrap();
        if self.is_current(node, volume) && config.names(replica) {
            assert!(config.in_sync != [replica], "a plan took the last copy out of the record");
            self.swap(volume, |config| eject(config, replica));
        }
        self.agent(node).engines.get_mut(volume).unwrap().replicas.remove(replica);
        Ok(())
    }

    /// Advances every engine by one step: ejections, rebuilds and joins. Returns whether anything changed.
    fn move_mirrors(&mut self) -> bool {
        let mut moved = false;
        for node in self.up.clone() {
            let volumes: Vec<String> = self.truth.agents[&node].engines.keys().cloned().collect();
            for volume in volumes.iter().filter(|volume| self.is_current(&node, volume)).cloned().collect::<Vec<_>>() {
                if self.waits_for_verdict(&node, &volume) {
                    continue;
                }
                let members: Vec<String> = self.truth.agents[&node].engines[&volume].replicas.keys().cloned().collect();
                for replica in members {
                    moved |= self.move_member(&node, &volume, &replica);
                }
            }
        }
        moved
    }

    fn move_member(&mut self, node: &str, volume: &str, replica: &str) -> bool {
        let reachable = self.reaches(node, replica);
        let config = self.config(volume).unwrap();
        let mut entry = self.truth.agents[node].engines[volume].replicas[replica].clone();
        let before = entry.clone();
        match entry.mode {
            MemberMode::Lost if reachable => entry.mode = MemberMode::InSync,
            // The last in-sync replica cannot be ejected, so the volume waits for it.
            MemberMode::InSync if !reachable && config.in_sync.len() == 1 => entry.mode = MemberMode::Lost,
            MemberMode::InSync if !reachable => {
                self.swap(volume, |config| eject(config, replica));
                entry.mode = MemberMode::Out;
            }
            MemberMode::Rebuilding if !reachable => {
                self.swap(volume, |config| eject(config, replica));
                entry.mode = MemberMode::Out;
            }
            MemberMode::Rebuilding if !self.has_source(node, volume) => {}
            MemberMode::Rebuilding if entry.copied_bytes < entry.total_bytes => entry.copied_bytes += 1,
            MemberMode::Rebuilding if !self.fill_head(volume, replica) => {
                self.swap(volume, |config| eject(config, replica));
                entry.mode = MemberMode::Out;
                entry.cause = Some(FailureCause::OutOfSpace);
            }
            MemberMode::Rebuilding => {
                self.swap(volume, |config| {
                    config.rebuilding.retain(|name| name != replica);
                    config.in_sync.push(replica.to_owned());
                });
                entry.mode = MemberMode::InSync;
                self.clones.filled.insert(replica.to_owned());
            }
            _ => {}
        }
        if entry.mode != before.mode {
            entry.changed_at = self.now();
        }
        let moved = entry != before;
        self.agent(node).engines.get_mut(volume).unwrap().replicas.insert(replica.to_owned(), entry);
        moved
    }

    /// Checks that every in-sync replica has its data, unless its volume is being deleted.
    fn check(&self) {
        for volume in self.truth.volumes.iter() {
            let status = volume.status.clone().unwrap_or_default();
            let Some(config) = status.config.filter(|_| status.state != VolumeState::Deleting) else {
                continue;
            };
            for name in &config.in_sync {
                assert!(self.data.values().any(|data| data.contains_key(name)), "{name} is in sync without data");
                assert!(self.sizes[name] >= config.size, "{name} is in sync and smaller than the record");
            }
        }
        self.check_snapshots();
        self.check_clones();
        self.check_controller_id_ranges();
        self.check_unconfirmed_deletions();
    }

    fn remove_disk(&mut self, node: &str, disk: &str) -> Result<(), &'static str> {
        if !self.data[node].is_empty() {
            return Err("replicas are on it");
        }
        self.agent(node).disks.remove(disk);
        Ok(())
    }

    // Cluster events.

    fn evict(&mut self, node: &str, evict: bool) {
        let mut object = self.truth.nodes.get(node).unwrap().clone();
        let disk = object.spec.disks.get_mut("d").unwrap();
        disk.allow_scheduling = !evict;
        disk.eviction_requested = evict;
        self.truth.nodes.put(Arc::new(object));
    }

    fn power_off(&mut self, node: &str) {
        self.up.remove(node);
        self.close_disk(node);
        let agent = self.agent(node);
        agent.replicas.clear();
        agent.engines.clear();
        agent.paths.clear();
        agent.failures.clear();
    }

    fn power_on(&mut self, node: &str) {
        self.up.insert(node.to_owned());
    }

    fn want(&mut self, name: &str, node: Option<&str>) {
        let Some(object) = self.truth.attachments.get(name) else {
            return;
        };
        let mut object = object.clone();
        object.spec.tickets.clear();
        if let Some(node) = node {
            let ticket =
                Ticket { type_: TicketType::Api, node_id: node.to_owned(), parameters: TicketParameters::default() };
            object.spec.tickets.insert("cli".to_owned(), ticket);
        }
        self.truth.attachments.put(Arc::new(object));
        self.forget_unnoticed_request(name);
    }

    fn delete(&mut self, kind: Kind, name: &str) {
        if kind == Kind::Volume {
            self.note_deletion(name);
        }
        let object = crate::with_kind!(kind, K => K::table(&self.truth).get(name).map(Tabled::reference));
        if let Some(object) = object {
            apply(&mut self.truth, &Action::Delete { object }, at(self.second));
        }
    }

    fn resize_set(&mut self, name: &str, count: u32) {
        if let Some(object) = self.truth.volumes.get(name) {
            let mut object = object.clone();
            object.spec.number_of_replicas = count;
            self.truth.volumes.put(Arc::new(object));
        }
    }

    /// Ticks until nothing changes for a while, skipping over waits. Panics if the plans do not converge.
    fn settle(&mut self) {
        let mut quiet = 0;
        for _ in 0..400 {
            quiet = if self.tick() { 0 } else { quiet + 1 };
            if quiet == 5 {
                return;
            }
            if quiet > 0 {
                self.second += 60;
                for lease in self.up.clone() {
                    self.truth.leases.get_mut(&lease).unwrap().renewed_at = at(self.second);
                }
            }
        }
        let seen = self.seen_by("n1");
        let asked: Vec<_> = NODES
            .iter()
            .flat_map(|node| related::everything(&seen).into_iter().map(move |key| (node, key)))
            .map(|(node, key)| (node, crate::plan(&self.seen_by(node), &key, self.now())))
            .filter(|(_, actions)| !actions.is_empty())
            .collect();
        panic!("the plans do not come to rest: {asked:#?}");
    }

    /// Reason and message of a condition of an object; empty when it has none.
    fn says(&self, kind: Kind, name: &str, type_: &str) -> String {
        let object = crate::with_kind!(kind, K => serde_json::json!(K::table(&self.truth).get(name)));
        let conditions: Vec<_> = serde_json::from_value(object["status"]["conditions"].clone()).unwrap_or_default();
        addax_api::condition::get(&conditions, type_)
            .map(|found| format!("{}: {}", found.reason, found.message))
            .unwrap_or_default()
    }

    fn ticks(&mut self, count: u32) {
        for _ in 0..count {
            self.tick();
        }
    }

    fn status(&self, name: &str) -> VolumeStatus {
        self.truth.volumes.get(name).unwrap().status.clone().unwrap_or_default()
    }
}

fn eject(config: &mut VolumeConfig, replica: &str) {
    config.in_sync.retain(|name| name != replica);
    config.rebuilding.retain(|name| name != replica);
}

fn world_with_volume() -> World {
    let mut world = World::new();
    world.settle();
    world.truth = world.truth.clone().with(volume("v"));
    world.settle();
    world
}

#[test]
fn a_volume_is_created_attached_moved_and_deleted() {
    let mut world = world_with_volume();
    assert_eq!(world.status("v").state, VolumeState::Detached);
    assert_eq!(world.truth.replicas.len(), 3);
    world.want("v", Some("n2"));
    world.settle();
    let status = world.status("v");
    assert_eq!((status.state, status.robustness), (VolumeState::Attached, Robustness::Healthy));
    assert_eq!((status.current_node_id.as_str(), status.owner_id.as_str()), ("n2", "n2"));
    world.want("v", Some("n4"));
    world.settle();
    assert_eq!(world.status("v").current_node_id, "n4");
    assert_eq!(world.status("v").config.unwrap().epoch, 2);
    world.want("v", None);
    world.settle();
    assert_eq!(world.status("v").state, VolumeState::Detached);
    assert!(world.status("v").config.unwrap().clean);
    world.delete(Kind::Volume, "v");
    world.settle();
    assert!(world.truth.volumes.is_empty() && world.truth.replicas.is_empty() && world.truth.engines.is_empty());
    assert!(world.data.values().all(BTreeMap::is_empty));
}

#[test]
fn a_lost_node_is_taken_over_and_its_replica_replaced() {
    let mut world = world_with_volume();
    world.want("v", Some("n1"));
    world.settle();
    let config = world.status("v").config.unwrap();
    let other = config.in_sync.iter().find(|name| world.truth.replicas.get(name).unwrap().spec.node_id != "n1");
    let lost = other.unwrap().clone();
    let node = world.truth.replicas.get(&lost).unwrap().spec.node_id.clone();
    world.power_off(&node);
    world.settle();
    let status = world.status("v");
    assert_eq!((status.state, status.robustness), (VolumeState::Attached, Robustness::Healthy));
    assert!(!status.config.unwrap().names(&lost));
    // Its object waits for the node, and its data is deleted when the node returns.
    assert!(world.truth.replicas.get(&lost).unwrap().is_deleting());
    assert_ne!(world.truth.nodes.get(&node).unwrap().owner(), node);
    world.power_on(&node);
    world.settle();
    assert_eq!(world.truth.replicas.len(), 3);
    assert!(world.data[&node].is_empty());
    assert_eq!(world.truth.nodes.get(&node).unwrap().owner(), node);
}

#[test]
fn a_short_absence_costs_no_new_replica() {
    let mut world = world_with_volume();
    world.want("v", Some("n1"));
    world.settle();
    let before: BTreeSet<String> = world.truth.replicas.names().map(str::to_owned).collect();
    let lost = world.status("v").config.unwrap().in_sync.into_iter();
    let node = lost
        .map(|name| world.truth.replicas.get(&name).unwrap().spec.node_id.clone())
        .find(|node| node != "n1")
        .unwrap();
    world.power_off(&node);
    for _ in 0..20 {
        world.tick();
    }
    assert_eq!(world.status("v").robustness, Robustness::Degraded);
    world.power_on(&node);
    world.settle();
    assert_eq!(world.status("v").robustness, Robustness::Healthy);
    assert_eq!(world.truth.replicas.names().map(str::to_owned).collect::<BTreeSet<_>>(), before);
}

#[test]
fn after_all_power_was_lost_the_volume_comes_back_where_it_was() {
    let mut world = world_with_volume();
    world.want("v", Some("n1"));
    world.settle();
    NODES.iter().for_each(|node| world.power_off(node));
    world.second += 600;
    NODES.iter().for_each(|node| world.power_on(node));
    world.settle();
    let status = world.status("v");
    assert_eq!((status.state, status.robustness), (VolumeState::Attached, Robustness::Healthy));
    assert_eq!(status.current_node_id, "n1");
    assert_eq!(status.config.unwrap().epoch, 2);
}

#[test]
fn a_disk_is_emptied_while_the_volume_is_attached_and_while_it_is_not() {
    for attached in [true, false] {
        let mut world = world_with_volume();
        world.want("v", attached.then_some("n1"));
        world.settle();
        let full = |world: &World| NODES.into_iter().find(|node| *node != "n1" && !world.data[*node].is_empty());
        let node = full(&world).unwrap();
        let empty = NODES.into_iter().find(|node| world.data[*node].is_empty()).unwrap();
        world.evict(node, true);
        // The number of in-sync replicas never drops below the requested count.
        for _ in 0..40 {
            world.tick();
            assert!(world.status("v").config.unwrap().in_sync.len() >= 3);
        }
        world.settle();
        assert!(world.data[node].is_empty() && !world.data[empty].is_empty(), "attached {attached}");
        let status = world.status("v");
        assert_eq!(status.config.unwrap().in_sync.len(), 3);
        assert_eq!(status.state, if attached { VolumeState::Attached } else { VolumeState::Detached });
        assert!(
            !world.truth.attachments.get("v").unwrap().spec.tickets.contains_key(crate::volume::maintenance::TICKET)
        );
    }
}

#[test]
fn evicting_a_detached_volume_does_not_delay_an_attachment() {
    let mut world = world_with_volume();
    let node = NODES.into_iter().find(|node| !world.data[*node].is_empty()).unwrap();
    world.evict(node, true);
    while world.status("v").state != VolumeState::Attached {
        world.tick();
    }
    let elsewhere = NODES.into_iter().find(|node| *node != world.status("v").current_node_id).unwrap();
    let mut object = world.truth.attachments.get("v").unwrap().clone();
    let ticket =
        Ticket { type_: TicketType::Api, node_id: elsewhere.to_owned(), parameters: TicketParameters::default() };
    object.spec.tickets.insert("cli".to_owned(), ticket);
    world.truth.attachments.put(Arc::new(object));
    world.settle();
    assert_eq!(world.status("v").current_node_id, elsewhere);
    assert!(world.data[node].is_empty());
}

#[derive(Clone, Debug)]
enum Operation {
    PowerOff(usize),
    PowerOn(usize),
    Want(Option<usize>),
    DeleteReplica(usize),
    DeleteEngine,
    Replicas(u32),
    Evict(usize, bool),
    Zone(usize, u8),
    Locality(bool),
    Balance(bool),
    Offline(bool),
    Snapshot,
    DeleteSnapshot(usize),
    Size(i64),
    Fate(snapshots::Fate),
    Ticks(u32),
    Wait(i64),
}

fn happening() -> impl Strategy<Value = Operation> {
    prop_oneof![
        2 => (0..NODES.len()).prop_map(Operation::PowerOff),
        3 => (0..NODES.len()).prop_map(Operation::PowerOn),
        3 => proptest::option::of(0..NODES.len()).prop_map(Operation::Want),
        1 => (0..8_usize).prop_map(Operation::DeleteReplica),
        1 => Just(Operation::DeleteEngine),
        1 => (1..4_u32).prop_map(Operation::Replicas),
        2 => (0..NODES.len(), any::<bool>()).prop_map(|(node, evict)| Operation::Evict(node, evict)),
        2 => (0..NODES.len(), 0..3_u8).prop_map(|(node, zone)| Operation::Zone(node, zone)),
        1 => any::<bool>().prop_map(Operation::Locality),
        1 => any::<bool>().prop_map(Operation::Balance),
        1 => any::<bool>().prop_map(Operation::Offline),
        2 => Just(Operation::Snapshot),
        1 => (0..4_usize).prop_map(Operation::DeleteSnapshot),
        2 => (1..120_i64).prop_map(Operation::Size),
        2 => snapshots::fate().prop_map(Operation::Fate),
        5 => (1..12_u32).prop_map(Operation::Ticks),
        1 => (10..90_i64).prop_map(Operation::Wait),
    ]
}

fn happen(world: &mut World, happening: &Operation) {
    match happening {
        Operation::PowerOff(node) => world.power_off(NODES[*node]),
        Operation::PowerOn(node) => world.power_on(NODES[*node]),
        Operation::Want(node) => world.want("v", node.map(|node| NODES[node])),
        Operation::DeleteReplica(index) => {
            let name = world.truth.replicas.names().nth(*index).map(str::to_owned);
            name.iter().for_each(|name| world.delete(Kind::Replica, name));
        }
        Operation::DeleteEngine => world.delete(Kind::Engine, "v-e"),
        Operation::Replicas(count) => world.resize_set("v", *count),
        Operation::Evict(node, evict) => world.evict(NODES[*node], *evict),
        Operation::Zone(node, zone) => world.edit_node(NODES[*node], |spec| spec.zone = zone.to_string()),
        Operation::Locality(on) => world.edit_volume("v", |spec| {
            spec.data_locality = if *on { DataLocality::BestEffort } else { DataLocality::Disabled };
        }),
        Operation::Balance(on) => world.choose("replica-auto-balance", if *on { "best-effort" } else { "disabled" }),
        Operation::Offline(on) => world.choose("offline-replica-rebuilding", &on.to_string()),
        Operation::Snapshot => world.want_snapshot(),
        Operation::DeleteSnapshot(index) => {
            let name = world.truth.snapshots.names().nth(*index).map(str::to_owned);
            name.iter().for_each(|name| world.delete(Kind::Snapshot, name));
        }
        Operation::Size(gib) => world.want_size(gib * GIB),
        Operation::Fate(fate) => world.snapshots.fates.push_back(*fate),
        Operation::Ticks(count) => world.ticks(*count),
        Operation::Wait(seconds) => world.second += seconds,
    }
}

#[test]
fn a_snapshot_can_be_deleted_during_its_attempt() {
    use Operation::{DeleteSnapshot, PowerOff, PowerOn, Snapshot, Ticks, Want};
    let mut world = world_with_volume();
    for happening in
        [PowerOff(3), Ticks(2), Snapshot, Ticks(10), Want(Some(2)), Ticks(5), DeleteSnapshot(0), PowerOn(3)]
    {
        happen(&mut world, &happening);
    }
    world.settle();
    assert!(world.truth.snapshots.is_empty());
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 200, ..ProptestConfig::with_cases(24) })]

    /// No replica that the record names is ever lost (checked at every step), and once all nodes are up the plans
    /// converge on the desired state.
    #[test]
    fn plans_converge_and_lose_no_data(happenings in proptest::collection::vec(happening(), 1..25)) {
        let mut world = world_with_volume();
        for happening in &happenings {
            happen(&mut world, happening);
        }
        for node in NODES {
            world.power_on(node);
            world.evict(node, false);
        }
        world.settle();
        world.want("v", Some("n1"));
        world.settle();
        world.assert_size_settled();
        let status = world.status("v");
        prop_assert_eq!(status.state, VolumeState::Attached, "{:?}", status);
        prop_assert_eq!(status.robustness, Robustness::Healthy, "{:?}", status);
        let wanted = world.truth.volumes.get("v").unwrap().spec.number_of_replicas as usize;
        prop_assert_eq!(status.config.unwrap().in_sync.len(), wanted);
        prop_assert_eq!(world.truth.replicas.len(), wanted);
        let kept: usize = world.data.values().map(BTreeMap::len).sum();
        prop_assert_eq!(kept, wanted);
        let running = world.truth.replicas.iter().all(|replica| {
            replica.status.as_ref().is_some_and(|status| status.current_state == InstanceState::Running)
        });
        prop_assert!(running);
        world.assert_snapshots_settled();
    }
}
