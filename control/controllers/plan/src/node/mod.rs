//! Node: created by its own manager. Its conditions report liveness, and its disk statuses report the capacity
//! available for scheduling.
//!
//! *States.* Ready is True while the lease is valid and the agent responds. The reason is ManagerDown when the lease
//! has expired (the manager that takes over the Node writes this reason), and AgentDown when only the agent does not
//! respond. A node whose data plane cannot start is not lost, so it stays ready, but it is not schedulable.
//!
//! *Flow.* The plan registers every disk in the spec with the agent, passing the UUID of the lvstore that was first
//! found on that disk. It unregisters disks that were removed from the spec. The agent's findings are written to the
//! status. If a disk was removed from the spec and its name was reused for another device, the old device is
//! unregistered first. Disks that move are handled in `moves`, and [`selectors`] adds disks by pattern.
//!
//! *Invariants.* An idle node causes no writes. Free space is exact; the agent limits how often it reports a change. An
//! lvstore recorded in the status is never replaced while the disk is in the spec. An lvstore that is recorded in
//! another node's status is not used. To ensure this, the agent opens an lvstore that it has found only after the
//! lvstore is recorded in this node's status. A remote namespace that another node declares is not even examined,
//! unless this node's claim takes precedence (see `twin`).
//!
//! # Example: a disk with an existing lvstore is imported
//!
//! 1. The spec has a new disk whose status has no UUID, so the plan calls `PutDisk` without one.
//! 2. The agent reports `LvstoreFound` with the UUID of the lvstore, and does not open it.
//! 3. No other node claims that lvstore, so the plan writes the UUID to the disk's status.
//! 4. A later plan finds the UUID in the stored status, and calls `PutDisk` with it. The agent opens the lvstore.

mod drain;
mod events;
mod kubernetes;
mod loss;
mod media;
pub(crate) mod moves;
mod pods;
mod reach;
pub mod selectors;
pub(crate) mod system_disk;

use addax_api::condition;
use addax_api::node::{
    BLOCK_SIZE, CONDITION_CHANGE_REJECTED, CONDITION_DATA_PLANE_FAULT, CONDITION_EXPANSION_BLOCKED,
    CONDITION_IO_ERRORS, CONDITION_READY, CONDITION_RELEASE_BLOCKED, CONDITION_SCHEDULABLE, DiskSpec, DiskStatus,
    FileSystemSpace, UnmanagedLvol,
};
use addax_api::reason::{DiskReason, NodeReason, SchedulingReason};
use addax_api::setting::Settings;
use addax_api::{Condition, LABEL_NODE, NAMESPACE, Node, NodeSpec, ResourceExt};
use addax_proto::engine_v1 as pb;
use jiff::Timestamp;

use crate::injected::Bug;
use crate::model::action::{Action, AgentCall, CallTarget, Object};
use crate::model::message::{disk_request, import_spec, signed};
use crate::model::observed::{AgentView, Observed};
use crate::model::patch;
use crate::scheduler::scheduled_replicas;
use crate::trash::space;

/// Plans the actions for a Node.
pub fn plan(observed: &Observed, name: &str, now: Timestamp) -> Vec<Action> {
    let Some(old) = observed.nodes.get(name) else {
        return create(observed, name);
    };
    let mut new = old.clone();
    let (ready, reason, message) = readiness(observed, name, now);
    kubernetes::mirror(observed, &mut new);
    moves::correct_spec(observed, &mut new);
    selectors::apply(observed, &mut new);
    media::forget_deleted(observed, &mut new);
    let is_cordoned = new.is_cordoned();
    let schedulable = ready && new.spec.allow_scheduling && !is_cordoned;
    let status = new.status.get_or_insert_default();
    let mut next_hold_back_change = None;
    if name == observed.this_node.name {
        next_hold_back_change = crate::failover::hold_back::track_peers(observed, &mut status.flapping_peers, now);
        status.agent_address = observed.own_agent_address();
        status.metrics_address = observed.this_node.metrics_address.clone();
        status.witness = observed.this_node.is_witness && new.spec.disks.is_empty();
        status.kernel = observed.this_node.kernel;
        status.version = env!("CARGO_PKG_VERSION").to_owned();
    }
    let message = match reason == NodeReason::AgentDown.as_str() && !status.agent_address.is_empty() {
        true => format!("{message} at {}", status.agent_address),
        false => message.to_owned(),
    };
    condition::set(&mut status.conditions, CONDITION_READY, ready, reason, &message, now);
    system_disk::report(observed.agent(name), &mut status.conditions, now);
    report_data_plane(observed.agent(name), &mut status.conditions, now);
    let can_start = !condition::is_true(&status.conditions, CONDITION_DATA_PLANE_FAULT);
    let is_writable = !system_disk::is_unwritable(&status.conditions);
    let (reason, message) = match (ready, new.spec.allow_scheduling) {
        (false, _) => ("NotReady", "the node is not ready"),
        (true, false) if new.spec.eviction_requested => {
            (SchedulingReason::Evicting.as_str(), "the node's replicas are being evicted to other nodes")
        }
        (true, false) => (SchedulingReason::Disabled.as_str(), "scheduling is disabled for the node"),
        (true, true) if status.witness => ("Witness", "the node is a witness, which has no disk"),
        (true, true) if !is_writable => ("SystemDiskFault", "the node cannot write to its system disk"),
        (true, true) if !can_start => (CONDITION_DATA_PLANE_FAULT, "the node's data plane cannot start"),
        (true, true) if is_cordoned => ("Cordoned", "the node is cordoned in Kubernetes"),
        (true, true) => (SchedulingReason::Schedulable.as_str(), ""),
    };
    let schedulable = schedulable && !status.witness && is_writable && can_start;
    condition::set(&mut status.conditions, CONDITION_SCHEDULABLE, schedulable, reason, message, now);
    reach::report(observed, name, status, now);
    let agent = observed.agent(name);
    if let Some(agent) = agent.filter(|agent| !agent.data_plane.is_empty()) {
        status.data_plane.clone_from(&agent.data_plane);
        status.capabilities.clone_from(&agent.software.capabilities);
    }
    let is_held = |disk: &str| agent.is_some_and(|agent| agent.disks.contains_key(disk));
    status.disk_status.retain(|disk, _| new.spec.disks.contains_key(disk) || is_held(disk));
    for (disk, leaving) in status.disk_status.iter_mut().filter(|(disk, _)| !new.spec.disks.contains_key(*disk)) {
        let failure = agent.and_then(|agent| agent.failures.get(&CallTarget::Disk(disk.clone())));
        let message = failure.map_or("the disk is being removed from the agent", |failure| failure.message.as_str());
        for type_ in [CONDITION_READY, CONDITION_SCHEDULABLE] {
            condition::set(&mut leaving.conditions, type_, false, DiskReason::Removing.as_str(), message, now);
        }
    }
    for (disk, spec) in &new.spec.disks {
        let disk_status = status.disk_status.entry(disk.clone()).or_default();
        disk_plan(observed, name, disk, spec, disk_status, now);
    }
    for (disk, status) in &mut status.disk_status {
        status.progress = agent.and_then(|agent| media::progress(agent.disks.get(disk)?));
    }
    let in_kubernetes = kubernetes::step(observed, &mut new, now);
    let mut actions = patch::patches(old, &new);
    actions.extend(reach::request(observed, name, now));
    actions.extend(events::of(old, &new));
    for disk in old.spec.disks.keys().filter_map(|disk| space::Disk::new(observed, name, disk)) {
        actions.extend(disk.reclaim(old, now));
    }
    actions.extend(crate::space::relief::plan(observed, old, &new, now));
    if let Some(agent) = observed.agent(name) {
        actions.extend(ask(observed, agent, (old, &new), ready, now));
    }
    actions.extend(in_kubernetes);
    actions.extend(next_hold_back_change.map(Action::RequeueAt));
    actions
}

/// Sets the condition `DataPlaneFault`. Only a running data plane ends it, because a restarted agent has no error yet.
fn report_data_plane(agent: Option<&AgentView>, conditions: &mut Vec<Condition>, now: Timestamp) {
    let Some(agent) = agent else { return };
    if let Some(error) = &agent.software.start_error {
        condition::set(conditions, CONDITION_DATA_PLANE_FAULT, true, "CannotStart", error, now);
    } else if !agent.data_plane_incarnation.is_empty() {
        condition::remove(conditions, CONDITION_DATA_PLANE_FAULT);
    }
}

/// Returns the calls that bring the agent's disks to the desired state. The agent of a node that is not `ready` only
/// releases disks.
fn ask(observed: &Observed, agent: &AgentView, (old, new): (&Node, &Node), ready: bool, now: Timestamp) -> Vec<Action> {
    let name = new.name_any();
    let known = |node: &Node, disk: &str| {
        let status = node.status.as_ref().and_then(|status| status.disk_status.get(disk));
        status.map(|disk| disk.disk_uuid.clone()).unwrap_or_default()
    };
    let over_provisioning = u32::try_from(observed.settings_in_force().storage_over_provisioning_percentage).ok();
    let over_provisioning = over_provisioning.filter(|_| !Bug::NoReservationLimit.is_enabled());
    let put = new.spec.disks.iter().filter(|(_, spec)| ready || spec.released).filter_map(|(disk, spec)| {
        let seen = agent.disks.get(disk);
        let forget = || seen.map(|_| moves::give_up(agent, disk, true));
        if spec.released {
            return forget().filter(|_| moves::release_obstacle(observed, &name, disk).is_none());
        }
        let uuid = known(new, disk);
        // The agent may remember an lvstore that this Node object does not, for example after the object was deleted.
        let remembered =
            seen.filter(|seen| uuid.is_empty() && seen.reason != DiskReason::LvstoreFound).map(|seen| &seen.uuid);
        if twin(observed, &name, disk, spec, remembered.unwrap_or(&uuid)).is_some() {
            return forget();
        }
        let status = new.status.as_ref().and_then(|status| status.disk_status.get(disk));
        if status.is_some_and(|status| is_replaced(spec, status, seen)) {
            return forget();
        }
        // Pass the UUID only after it has been stored in the status. Until then, another node may still claim the
        // lvstore.
        let uuid = if known(old, disk) == uuid { uuid } else { String::new() };
        let desired = pb::PutDiskRequest {
            name: disk.clone(),
            uuid,
            over_provisioning_percent: over_provisioning,
            ..disk_request(spec)
        };
        (seen.and_then(|seen| seen.spec.as_ref()) != Some(&desired)).then_some(AgentCall::PutDisk(desired))
    });
    let unwanted = agent.disks.keys().filter(|disk| ready && !new.spec.disks.contains_key(*disk));
    let is_unused = |disk: &str| observed.replicas.requested(&name, disk, 0) == 0;
    let remove = unwanted.map(|disk| moves::give_up(agent, disk, is_unused(disk)));
    put.chain(remove).map(|call| agent.ask(&name, call, now)).collect()
}

/// Returns the node and name of another disk that has the lvstore `uuid` or the same remote namespace, and that takes
/// precedence over this one.
///
/// If several disks declare a namespace, the one whose lvstore is known may use it; otherwise the first by name.
fn twin<'a>(
    observed: &'a Observed,
    node: &str,
    disk: &str,
    spec: &'a DiskSpec,
    uuid: &'a str,
) -> Option<(&'a str, &'a str)> {
    let is_known = |(node, disk): (&str, &str)| {
        let status = observed.nodes.get(node).and_then(|node| node.status.as_ref()?.disk_status.get(disk));
        status.is_some_and(|status| !status.disk_uuid.is_empty())
    };
    let is_remote = move |theirs: &DiskSpec| match (&theirs.nvme, &spec.nvme) {
        (Some(far), Some(ours)) => (&far.nqn, far.nsid) == (&ours.nqn, ours.nsid) && !theirs.released,
        _ => false,
    };
    let far = observed.nodes.entries().filter(|(other, _)| *other != node).flat_map(|(name, other)| {
        other.spec.disks.iter().filter(move |(_, theirs)| is_remote(theirs)).map(move |(disk, _)| (name, disk.as_str()))
    });
    let own = (!is_known((node, disk)), (node, disk));
    moves::claims(observed, uuid).chain(far).find(|other| (!is_known(*other), *other) < own)
}

/// Whether the agent still has the device of an earlier disk of this name, which was removed from the spec.
fn is_replaced(spec: &DiskSpec, status: &DiskStatus, held: Option<&pb::Disk>) -> bool {
    was_leaving(status) && !spec.released && held.is_some_and(|held| !is_same_place(spec, held))
}

fn was_leaving(status: &DiskStatus) -> bool {
    condition::get(&status.conditions, CONDITION_READY).is_some_and(|ready| ready.reason == DiskReason::Removing)
}

fn is_same_place(spec: &DiskSpec, held: &pb::Disk) -> bool {
    let place = |one: pb::PutDiskRequest| (one.kind, one.path, one.nvme_address, one.nsid);
    held.spec.clone().map(place) == Some(place(disk_request(spec)))
}

/// Creates this manager's own Node object, with the default disk from its startup options.
fn create(observed: &Observed, name: &str) -> Vec<Action> {
    let this = &observed.this_node;
    if name != this.name {
        return Vec::new();
    }
    let mut node = Node::new(name, NodeSpec::default());
    node.metadata.namespace = Some(NAMESPACE.to_owned());
    node.metadata.labels = Some([(LABEL_NODE.to_owned(), name.to_owned())].into());
    if let Some((disk, spec)) = &this.default_disk {
        node.spec.disks.insert(disk.clone(), with_reserve(observed, spec));
    }
    vec![Action::Create(Box::new(Object::Node(node)))]
}

/// Reserves space on the default disk, which is a file in a file system shared with other writers.
fn with_reserve(observed: &Observed, spec: &DiskSpec) -> DiskSpec {
    let mut spec = spec.clone();
    if spec.storage_reserved == 0 {
        let Settings { storage_reserved_percentage_for_default_disk: percent, .. } = observed.settings_in_force();
        spec.storage_reserved = spec.size / 100 * percent;
    }
    spec
}

fn readiness(observed: &Observed, name: &str, now: Timestamp) -> (bool, &'static str, &'static str) {
    if !observed.is_alive(name, now) {
        (false, NodeReason::ManagerDown.as_str(), "the node's manager is not renewing its lease")
    } else if observed.agent(name).is_none() {
        (false, NodeReason::AgentDown.as_str(), "the node's agent does not respond")
    } else {
        (true, NodeReason::Ready.as_str(), "")
    }
}

fn disk_plan(observed: &Observed, node: &str, disk: &str, spec: &DiskSpec, status: &mut DiskStatus, now: Timestamp) {
    let agent = observed.agent(node);
    let held = agent.and_then(|agent| agent.disks.get(disk));
    let failure = agent.and_then(|agent| agent.failures.get(&CallTarget::Disk(disk.to_owned())));
    let is_replaced = is_replaced(spec, status, held);
    let obstacle = spec.released.then(|| moves::release_obstacle(observed, node, disk)).flatten();
    let is_releasing = spec.released && obstacle.is_none();
    let seen = held.filter(|_| !is_replaced && !is_releasing);
    if is_replaced || (was_leaving(status) && agent.is_some() && held.is_none()) {
        // The status describes an earlier device of this name that was removed from the spec and unregistered.
        *status = DiskStatus { conditions: std::mem::take(&mut status.conditions), ..DiskStatus::default() };
    }
    let uuid = match seen {
        Some(seen) if status.disk_uuid.is_empty() => seen.uuid.clone(),
        _ => status.disk_uuid.clone(),
    };
    let refused = match (seen, failure) {
        _ if is_releasing => Some(moves::release(observed, (node, disk), observed.is_alive(node, now), status)),
        _ if is_replaced => {
            let why = failure
                .map_or("another device with this disk name is being removed from the agent", |f| f.message.as_str());
            Some((DiskReason::Removing.as_str(), why.to_owned()))
        }
        _ if let Some(other) = twin(observed, node, disk, spec, &uuid) => {
            Some((DiskReason::DuplicateDisk.as_str(), moves::duplicate(node, spec, other)))
        }
        (None, None) => Some((DiskReason::NoDiskInfo.as_str(), "the agent has not reported this disk".to_owned())),
        (None, Some(failure)) => Some((DiskReason::Rejected.as_str(), failure.message.clone())),
        (Some(seen), _)
            if seen.reason == DiskReason::NotEmpty
                && seen.spec.as_ref().is_some_and(|held| held.create)
                && !spec.create =>
        {
            Some((DiskReason::Starting.as_str(), "the disk is being imported".to_owned()))
        }
        (Some(seen), _) if media::is_loading(seen) => {
            Some((DiskReason::Starting.as_str(), "the disk is being loaded".to_owned()))
        }
        (Some(seen), _) if !seen.reason.is_empty() => {
            if seen.reason == DiskReason::LvstoreFound {
                status.disk_uuid.clone_from(&uuid);
            }
            let rejected = failure.map(|f| format!("; the last change was refused: {}", f.message)).unwrap_or_default();
            Some((seen.reason.as_str(), moves::with_remedy(observed, (node, disk), spec, seen) + &rejected))
        }
        (Some(seen), _) if !status.disk_uuid.is_empty() && status.disk_uuid != seen.uuid => {
            let place = spec.place();
            let known = &status.disk_uuid;
            Some((
                DiskReason::DiskChanged.as_str(),
                format!("another disk is at {place}: {} instead of {known}", seen.uuid),
            ))
        }
        (Some(_), _) => None,
    };
    if let Some(seen) = seen {
        status.location = import_spec(seen).place();
        status.found_uuid = seen.found_uuid.clone();
        status.device = seen.device.clone();
        status.fingerprint = seen.fingerprint.clone();
        status.smart = seen.smart.clone().map(media::smart_health);
        media::report(observed, (node, disk), seen, status, now);
        if refused.is_none() {
            measure(status, seen, now);
            crate::space::report(observed, (node, disk), seen, status, now);
        }
    }
    status.scheduled_replicas = scheduled_replicas(observed, node, disk, status.cluster_size).collect();
    status.storage_scheduled = status.scheduled_replicas.values().fold(0, |sum: i64, size| sum.saturating_add(*size));
    let (ready, reason, message) = match refused {
        Some((reason, message)) => (false, reason, message),
        None => {
            let rejected = failure.map(|f| format!("the last change was refused: {}", f.message));
            (true, DiskReason::Ready.as_str(), obstacle.clone().or(rejected).unwrap_or_default())
        }
    };
    let conditions = &mut status.conditions;
    condition::set(conditions, CONDITION_READY, ready, reason, &message, now);
    // An imported lvstore with larger blocks is reported, but is not schedulable.
    let fits = BLOCK_SIZE.is_multiple_of(status.block_size);
    let schedulable = ready && spec.allow_scheduling && !spec.released && fits;
    let message = match ready && !fits {
        true => {
            format!("the disk's lvols have blocks of {} bytes; replicas need at most {BLOCK_SIZE}", status.block_size)
        }
        false => message,
    };
    let reason = match (ready, spec.allow_scheduling && !spec.released, spec.eviction_requested) {
        (true, ..) if !fits => DiskReason::UnsupportedBlockSize.as_str(),
        (false, ..) => reason,
        (_, false, true) => SchedulingReason::Evicting.as_str(),
        (_, false, false) => SchedulingReason::Disabled.as_str(),
        (_, true, _) => SchedulingReason::Schedulable.as_str(),
    };
    let failing = condition::get(conditions, CONDITION_IO_ERRORS).filter(|errors| errors.reason == media::FAILING);
    match failing.filter(|_| schedulable).cloned() {
        Some(errors) => condition::set(conditions, CONDITION_SCHEDULABLE, false, media::FAILING, &errors.message, now),
        None => condition::set(conditions, CONDITION_SCHEDULABLE, schedulable, reason, &message, now),
    };
    let rejection = seen.and(failure).map(|failure| failure.message.clone());
    for (type_, reason, message) in
        [(CONDITION_CHANGE_REJECTED, "AgentRejected", rejection), (CONDITION_RELEASE_BLOCKED, "LastReplica", obstacle)]
    {
        match message {
            Some(message) => condition::set(conditions, type_, true, reason, &message, now),
            None => condition::remove(conditions, type_),
        };
    }
}

fn measure(status: &mut DiskStatus, seen: &pb::Disk, now: Timestamp) {
    status.disk_uuid = seen.uuid.clone();
    status.lvstore = seen.lvstore.clone();
    status.cluster_size = signed(seen.cluster_bytes);
    status.block_size = seen.block_bytes;
    status.storage_maximum = signed(seen.size_bytes);
    status.storage_available = signed(seen.available_bytes);
    status.storage_used = signed(seen.used_bytes);
    status.file_system = seen
        .file_system
        .map(|space| FileSystemSpace { size: signed(space.size_bytes), available: signed(space.available_bytes) });
    status.storage_unmanaged = signed(seen.unmanaged_bytes);
    status.unmanaged_count = seen.unmanaged_count;
    let unmanaged = |lvol: &pb::Lvol| UnmanagedLvol { uuid: lvol.uuid.clone(), size: signed(lvol.size_bytes) };
    status.unmanaged = seen.unmanaged.iter().map(|lvol| (lvol.name.clone(), unmanaged(lvol))).collect();
    if seen.expansion_error.is_empty() {
        status.conditions.retain(|condition| condition.type_ != CONDITION_EXPANSION_BLOCKED);
    } else {
        condition::set(
            &mut status.conditions,
            CONDITION_EXPANSION_BLOCKED,
            true,
            "ExpansionFailed",
            &seen.expansion_error,
            now,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::action::{Key, Kind};
    use crate::related;
    use crate::testing::builders::{NodeBuilder, agent, at, calls, failure, node, observed, replica};
    use addax_api::node::{DiskType, RemoteNamespace};
    use serde_json::json;

    const GIB: i64 = 1 << 30;

    fn status_patch(actions: &[Action]) -> &serde_json::Value {
        let patch = actions.iter().find_map(|action| match action {
            Action::PatchStatus { patch, .. } => Some(&patch["status"]),
            _ => None,
        });
        patch.unwrap()
    }

    #[test]
    fn an_idle_node_needs_no_actions() {
        let observed = observed().with(node("n1").disk("d", 100 * GIB)).with(agent("n1").known_disk("d", 100 * GIB));
        let first = plan(&observed, "n1", at(0));
        let observed = observed.apply(&first);
        assert_eq!(plan(&observed, "n1", at(5)), []);
    }

    #[test]
    fn a_manager_makes_its_own_node_with_the_disk_it_was_started_with() {
        let mut seen = observed().me("n9");
        seen.this_node.default_disk = Some(("d".to_owned(), DiskSpec::file("/x", 100 * GIB)));
        assert_eq!(plan(&seen, "n1", at(0)), []);
        let actions = plan(&seen, "n9", at(0));
        let [Action::Create(object)] = &actions[..] else { panic!("{actions:?}") };
        let Object::Node(made) = object.as_ref() else { panic!() };
        assert_eq!(made.spec.disks["d"].storage_reserved, 100 * GIB / 100 * 10);
    }

    #[test]
    fn added_and_removed_disks_are_sent_to_the_agent() {
        let mut observed = observed().with(node("n1").disk("d", GIB)).with(agent("n1").disk("old", GIB));
        observed.edit::<Node>("n1", |node| node.status.get_or_insert_default().data_plane = "reported".to_owned());
        let asked = calls(&plan(&observed, "n1", at(0)));
        let desired = pb::PutDiskRequest {
            name: "d".to_owned(),
            kind: pb::DiskKind::File.into(),
            path: "/disks/d".to_owned(),
            create: true,
            over_provisioning_percent: Some(100),
            ..Default::default()
        };
        let put = AgentCall::PutDisk(desired.clone());
        assert_eq!(
            asked,
            [put, AgentCall::RemoveDisk(pb::RemoveDiskRequest { name: "old".to_owned(), release: false })]
        );
        // The lvstore that was seen first is requested from then on.
        let observed = observed.with(agent("n1").disk("d", GIB));
        let after = observed.apply(&plan(&observed, "n1", at(0)));
        let desired = pb::PutDiskRequest { uuid: "disk-d".to_owned(), ..desired };
        assert_eq!(calls(&plan(&after, "n1", at(1))), [AgentCall::PutDisk(desired)]);
        // A rejected call is reported, and retried after its backoff.
        let target = CallTarget::Disk("d".to_owned());
        let refused = observed.with(agent("n1")).with(failure("n1", target, "the same device as disk 'e'", 10));
        let actions = plan(&refused, "n1", at(0));
        assert!(calls(&actions).is_empty() && actions.contains(&Action::RequeueAt(at(10))));
        let patch = status_patch(&actions);
        assert_eq!(patch["diskStatus"]["d"]["conditions"][0]["reason"], "Rejected");
    }

    #[test]
    fn conditions_report_why_a_disk_was_rejected() {
        let observed = observed().with(node("n1").disk("d", GIB)).with(agent("n1").disk("d", GIB));
        let mut observed = observed.apply(&plan(&observed, "n1", at(0)));
        let seen = observed.agents.get_mut("n1").unwrap().disks.get_mut("d").unwrap();
        seen.reason = "NotEmpty".to_owned();
        seen.message = "it holds a swap area".to_owned();
        seen.fingerprint = "abc".to_owned();
        let after = observed.apply(&plan(&observed, "n1", at(1)));
        let status = after.nodes.get("n1").unwrap().status.clone().unwrap().disk_status["d"].clone();
        assert_eq!((status.fingerprint.as_str(), status.storage_maximum), ("abc", GIB));
        for type_ in [CONDITION_READY, CONDITION_SCHEDULABLE] {
            let condition = condition::get(&status.conditions, type_).unwrap();
            assert_eq!((condition.reason.as_str(), condition.message.as_str()), ("NotEmpty", "it holds a swap area"));
        }
    }

    fn ready(observed: &Observed, node: &str, disk: &str) -> (String, String, String) {
        let status = observed.nodes.get(node).unwrap().status.as_ref().unwrap().disk_status[disk].clone();
        let ready = condition::get(&status.conditions, CONDITION_READY).unwrap().clone();
        (ready.reason, ready.message, status.disk_uuid)
    }

    #[test]
    fn the_repair_of_an_imported_disk_names_the_lvstore_of_its_replicas() {
        let mut observed = observed().with(agent("n1").disk("d", GIB)).with(replica("r", "v").on("n1", "d"));
        observed.edit::<addax_api::Replica>("r", |one| one.status.get_or_insert_default().disk_uuid = "u".to_owned());
        let mut seen = observed.agents.get_mut("n1").unwrap().disks.remove("d").unwrap();
        seen.reason = "Corrupted".to_owned();
        seen.uuid.clear();
        seen.spec.as_mut().unwrap().uuid.clear();
        let spec = DiskSpec { create: false, ..far("nqn") };
        for (disk, expected) in [("d", "`--uuid u`"), ("renamed", "status.diskUUID")] {
            let message = moves::with_remedy(&observed, ("n1", disk), &spec, &seen);
            assert!(message.contains("blob repair") && message.contains(expected), "{message}");
        }
    }

    fn far(nqn: &str) -> DiskSpec {
        let at = RemoteNamespace { traddr: "10.0.0.1".to_owned(), trsvcid: 4420, nqn: nqn.to_owned(), nsid: 1 };
        DiskSpec { nvme: Some(at), ..DiskSpec::of(DiskType::Nvme) }
    }

    #[test]
    fn an_lvstore_is_used_by_one_node() {
        let one = observed().with(node("n1").disk("d", GIB)).with(agent("n1").known_disk("d", GIB));
        let one = one.apply(&plan(&one, "n1", at(0)));
        // Another node finds the lvstore and waits for its UUID to be passed.
        let mut both = one.with(node("n2").disk("d", GIB)).with(agent("n2").known_disk("d", GIB));
        let seen = both.agents.get_mut("n2").unwrap().disks.get_mut("d").unwrap();
        seen.reason = DiskReason::LvstoreFound.to_string();
        seen.spec.as_mut().unwrap().uuid = String::new();
        let actions = plan(&both, "n2", at(0));
        assert!(calls(&actions).is_empty());
        let after = both.apply(&actions);
        let (reason, message, uuid) = ready(&after, "n2", "d");
        assert!(
            reason == DiskReason::DuplicateDisk && message.contains("'n1'") && uuid.is_empty(),
            "{reason} {message} {uuid}"
        );
        assert!(related::of_object(&after, &Key::new(Kind::Node, "n1")).contains(&Key::new(Kind::Node, "n2")));
        // The first node is unaffected.
        assert_eq!(ready(&after.apply(&plan(&after, "n1", at(1))), "n1", "d").0, "Ready");
        // Once the disk is removed there, this node records the lvstore and only then requests it.
        let mut freed = after.clone();
        freed.nodes.remove("n1");
        let actions = plan(&freed, "n2", at(1));
        assert!(calls(&actions).is_empty());
        let claimed = freed.apply(&actions);
        let (reason, _, uuid) = ready(&claimed, "n2", "d");
        assert_eq!((reason.as_str(), uuid.as_str()), (DiskReason::LvstoreFound.as_str(), "disk-d"));
        let [AgentCall::PutDisk(desired)] = &calls(&plan(&claimed, "n2", at(2)))[..] else { panic!() };
        assert_eq!(desired.uuid, "disk-d");
    }

    #[test]
    fn one_of_two_concurrent_lvstore_claims_is_withdrawn() {
        let with = |node: NodeBuilder| node.disk("d", GIB).disk_status("d", |d| d.disk_uuid = "u".to_owned());
        let both = observed().with(with(node("n1"))).with(with(node("n2")));
        let both = both.with(agent("n1").known_disk("d", GIB)).with(agent("n2").known_disk("d", GIB));
        assert_eq!(
            calls(&plan(&both, "n2", at(0))),
            [AgentCall::RemoveDisk(pb::RemoveDiskRequest { name: "d".to_owned(), release: false })]
        );
        assert!(!calls(&plan(&both, "n1", at(0))).iter().any(|call| matches!(call, AgentCall::RemoveDisk(_))));
    }

    #[test]
    fn a_remote_namespace_is_looked_at_by_one_node() {
        let with = |node: NodeBuilder, nqn: &str| node.disk("d", GIB).spec("d", far(nqn));
        let both = |nqn: &str| {
            let both = observed().with(with(node("n1"), "nqn.a")).with(with(node("n2"), nqn));
            both.with(agent("n1")).with(agent("n2"))
        };
        assert_eq!(calls(&plan(&both("nqn.b"), "n2", at(0))).len(), 1);
        let same = both("nqn.a");
        assert_eq!(calls(&plan(&same, "n1", at(0))).len(), 1);
        assert!(calls(&plan(&same, "n2", at(0))).is_empty());
        assert_eq!(ready(&same.apply(&plan(&same, "n2", at(0))), "n2", "d").0, DiskReason::DuplicateDisk.as_str());
        // A node that already has the lvstore keeps it.
        let known = same.with(with(node("n2"), "nqn.a").disk_status("d", |d| d.disk_uuid = "u".to_owned()));
        assert!(calls(&plan(&known, "n1", at(0))).is_empty());
        assert_eq!(calls(&plan(&known, "n2", at(0))).len(), 1);
        // A node that registered the disk earlier unregisters it.
        let told = known.with(agent("n1").disk("d", GIB));
        assert_eq!(
            calls(&plan(&told, "n1", at(0))),
            [AgentCall::RemoveDisk(pb::RemoveDiskRequest { name: "d".to_owned(), release: false })]
        );
    }

    #[test]
    fn a_name_with_another_device_is_first_forgotten_with_the_old_one() {
        let old = observed().with(node("n1").disk("d", GIB)).with(agent("n1").known_disk("d", GIB));
        let old = old.apply(&plan(&old, "n1", at(0)));
        let mut new = old.clone();
        let mut changed = new.nodes.get("n1").unwrap().clone();
        let conditions = &mut changed.status.as_mut().unwrap().disk_status.get_mut("d").unwrap().conditions;
        condition::set(conditions, CONDITION_READY, false, DiskReason::Removing.as_str(), "", at(0));
        changed.spec.disks.get_mut("d").unwrap().path = "/disks/other".to_owned();
        new.nodes.put(std::sync::Arc::new(changed));
        let actions = plan(&new, "n1", at(1));
        assert_eq!(
            calls(&actions),
            [AgentCall::RemoveDisk(pb::RemoveDiskRequest { name: "d".to_owned(), release: false })]
        );
        let after = new.apply(&actions);
        let (reason, message, uuid) = ready(&after, "n1", "d");
        assert!(
            reason == DiskReason::Removing && message.contains("another device") && uuid.is_empty(),
            "{reason} {message}"
        );
        assert_eq!(write_count(&plan(&after, "n1", at(2))), 0);
        let failed = after.clone().with(failure("n1", CallTarget::Disk("d".to_owned()), "it holds replicas", 10));
        assert_eq!(ready(&failed.apply(&plan(&failed, "n1", at(2))), "n1", "d").1, "it holds replicas");
        let forgotten = after.with(agent("n1"));
        let [AgentCall::PutDisk(desired)] = &calls(&plan(&forgotten, "n1", at(3)))[..] else { panic!() };
        assert_eq!((desired.path.as_str(), desired.uuid.as_str()), ("/disks/other", ""));
    }

    #[test]
    fn what_an_agent_forgot_on_request_is_not_expected_when_it_is_declared_again() {
        let old = observed().with(node("n1").disk("d", GIB)).with(agent("n1").known_disk("d", GIB));
        let old = old.apply(&plan(&old, "n1", at(0)));
        let respec = |observed: &Observed, disk: Option<DiskSpec>| {
            let mut after = observed.clone();
            let mut node = observed.nodes.get("n1").unwrap().clone();
            match disk {
                Some(spec) => node.spec.disks.insert("d".to_owned(), spec),
                None => node.spec.disks.remove("d"),
            };
            after.nodes.put(std::sync::Arc::new(node));
            after
        };
        let leaving = respec(&old, None);
        let leaving = leaving.apply(&plan(&leaving, "n1", at(1)));
        assert_eq!(ready(&leaving, "n1", "d").0, DiskReason::Removing.as_str());
        let again = respec(&leaving.with(agent("n1")), Some(DiskSpec::file("/disks/d", 0)));
        assert_eq!(ready(&again.apply(&plan(&again, "n1", at(2))), "n1", "d").2, "");
        // An agent that has lost its state is given the expected lvstore.
        let lost = old.with(agent("n1"));
        assert_eq!(ready(&lost.apply(&plan(&lost, "n1", at(2))), "n1", "d").2, "disk-d");
    }

    #[test]
    fn a_rejected_change_of_a_ready_disk_is_reported() {
        let seen = observed().with(node("n1").disk("d", GIB)).with(agent("n1").known_disk("d", GIB));
        let seen = seen.with(failure("n1", CallTarget::Disk("d".to_owned()), "no such fingerprint", 10));
        let (reason, message, _) = ready(&seen.apply(&plan(&seen, "n1", at(0))), "n1", "d");
        assert_eq!((reason.as_str(), message.as_str()), ("Ready", "the last change was refused: no such fingerprint"));
    }

    #[test]
    fn only_the_fields_of_the_disk_type_are_sent() {
        let mut spec = far("nqn.a");
        spec.path = "/x".to_owned();
        spec.size = 5;
        let asked = disk_request(&spec);
        assert_eq!((asked.path.as_str(), asked.size_bytes, asked.nvme_address.is_some()), ("", 0, true));
        spec.type_ = DiskType::Block;
        let asked = disk_request(&spec);
        assert_eq!((asked.path.as_str(), asked.size_bytes, asked.nvme_address.is_some()), ("/x", 0, false));
    }

    fn write_count(actions: &[Action]) -> usize {
        actions.iter().filter(|action| matches!(action, Action::PatchStatus { .. })).count()
    }

    #[test]
    fn a_silent_agent_and_a_dead_manager_are_told_apart() {
        let observed = observed().with(node("n1").disk("d", GIB));
        let patch = status_patch(&plan(&observed, "n1", at(0))).clone();
        assert_eq!(patch["conditions"][0]["reason"], "AgentDown");
        let observed = observed.with(node("n1").disk("d", GIB).dead());
        let patch = status_patch(&plan(&observed, "n1", at(0))).clone();
        assert_eq!(patch["conditions"][0]["reason"], "ManagerDown");
    }

    #[test]
    fn another_disk_under_the_same_path_takes_nothing() {
        let observed = observed().with(node("n1").disk("d", GIB)).with(agent("n1").disk("d", GIB));
        let mut observed = observed.apply(&plan(&observed, "n1", at(0)));
        observed.agents.get_mut("n1").unwrap().disks.get_mut("d").unwrap().uuid = "other".to_owned();
        let patch = status_patch(&plan(&observed, "n1", at(1))).clone();
        assert_eq!(patch["diskStatus"]["d"]["conditions"][0]["reason"], "DiskChanged");
    }

    #[test]
    fn replicas_are_summed_per_disk_and_space_is_exact() {
        let observed = observed()
            .with(node("n1").disk("d", 100 * GIB))
            .with(agent("n1").known_disk("d", 100 * GIB))
            .with(replica("a", "v").on("n1", "d").size(3 * GIB))
            .with(replica("b", "v").on("n1", "other").size(GIB));
        let patch = status_patch(&plan(&observed, "n1", at(0))).clone();
        assert_eq!(patch["diskStatus"]["d"]["storageScheduled"], json!(3 * GIB));
        let mut observed = observed.apply(&plan(&observed, "n1", at(0)));
        for expansion_error in ["the device is too large", ""] {
            let seen = observed.agents.get_mut("n1").unwrap().disks.get_mut("d").unwrap();
            seen.available_bytes = (50 << 30) + 5;
            seen.expansion_error = expansion_error.to_owned();
            observed = observed.apply(&plan(&observed, "n1", at(0)));
            let status = &observed.nodes.get("n1").unwrap().status.as_ref().unwrap().disk_status["d"];
            let blocked = condition::get(&status.conditions, CONDITION_EXPANSION_BLOCKED);
            assert_eq!(status.storage_available, 50 * GIB + 5);
            assert_eq!(blocked.map_or("", |condition| &condition.message), expansion_error);
            assert_eq!(plan(&observed, "n1", at(1)), []);
        }
    }

    #[test]
    fn a_manager_reports_the_kernel_of_its_own_node_only() {
        let mut seen = observed().me("n1").with(node("n1")).with(node("n2")).with(agent("n1"));
        seen.this_node.kernel.multipath = Some(false);
        for (name, multipath) in [("n1", Some(false)), ("n2", None)] {
            let after = seen.apply(&plan(&seen, name, at(0)));
            assert_eq!(after.nodes.get(name).unwrap().status.as_ref().unwrap().kernel.multipath, multipath);
        }
    }

    #[test]
    fn a_witness_serves_no_volume_until_it_gets_a_disk() {
        for (object, is_witness) in [(node("n1"), true), (node("n1").disk("d", GIB), false)] {
            let mut seen = observed().me("n1").with(object).with(agent("n1"));
            seen.this_node.is_witness = true;
            let after = seen.apply(&plan(&seen, "n1", at(0)));
            let found = after.nodes.get("n1").unwrap();
            assert_eq!(found.frontend_obstacle(addax_api::access::Frontend::None).is_some(), is_witness);
            let conditions = &found.status.as_ref().unwrap().conditions;
            assert_eq!(condition::is_true(conditions, CONDITION_SCHEDULABLE), !is_witness);
        }
    }

    #[test]
    fn a_node_whose_data_plane_cannot_start_stays_ready_but_is_not_schedulable() {
        let mut seen = observed().with(node("n1")).with(agent("n1"));
        // The data plane restarts, fails to start, gets a new agent, and runs.
        for (incarnation, error, expected) in
            [("", None, None), ("", Some("cause"), Some("cause")), ("", None, Some("cause")), ("2", None, None)]
        {
            let view = seen.agents.get_mut("n1").unwrap();
            view.data_plane_incarnation = incarnation.to_owned();
            view.software.start_error = error.map(str::to_owned);
            let actions = plan(&seen, "n1", at(0));
            seen = seen.apply(&actions);
            let conditions = &seen.nodes.get("n1").unwrap().status.as_ref().unwrap().conditions;
            let fault = condition::get(conditions, CONDITION_DATA_PLANE_FAULT);
            assert_eq!(fault.map(|fault| fault.message.as_str()), expected);
            assert_eq!(condition::is_true(conditions, CONDITION_SCHEDULABLE), expected.is_none());
            assert!(condition::is_true(conditions, CONDITION_READY));
        }
    }
}
