//! Disks that change their path, name or node, and the Replica objects that follow them (self-describing disks, rule
//! 25).
//!
//! A disk is identified by its lvstore. An *entry* is an element of `spec.disks` of a Node. The entry whose status has
//! the lvstore's UUID holds the claim to it, and no other entry opens that lvstore. Setting `released` ends the claim,
//! as does deleting the Node.
//!
//! *Invariants.* A claim ends only when the agent has closed the disk, or the node's lease has expired. A Replica
//! object moves only to the entry that holds the claim to its lvstore, so a copy of a disk never counts alongside the
//! original. If another entry claims an lvstore that an agent still has open, the agent must release the lvstore.

use addax_api::node::{DiskSpec, DiskStatus, DiskType};
use addax_api::reason::DiskReason;
use addax_api::{InstanceState, LABEL_NODE, Node, ResourceExt};
use addax_proto::engine_v1 as pb;
use serde_json::json;

use crate::model::action::{Action, AgentCall};
use crate::model::message::import_spec;
use crate::model::observed::{AgentView, Observed, Tabled};

/// The entries that claim an lvstore, as node and disk.
pub(super) fn claims<'a>(observed: &'a Observed, uuid: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
    observed.nodes.entries().flat_map(move |(name, node)| {
        let disks = node.status.iter().flat_map(|status| &status.disk_status);
        disks
            .filter(move |(_, disk)| !uuid.is_empty() && disk.disk_uuid == uuid)
            .map(move |(disk, _)| (name, disk.as_str()))
    })
}

/// Adjusts a node's spec so that disks with existing data are imported and never formatted.
pub(super) fn correct_spec(observed: &Observed, node: &mut Node) {
    let name = node.name_any();
    for disk in node.spec.disks.values_mut().filter(|disk| disk.released) {
        disk.create = false;
        disk.erase = String::new();
    }
    // An admission policy allows only a node's own manager to add disks to it.
    let Some(agent) = observed.agent(&name).filter(|_| name == observed.this_node.name) else { return };
    // The default disk of a Node object that was recreated is imported.
    if let Some((disk, default)) = &observed.this_node.default_disk
        && agent.disks.get(disk).is_some_and(|seen| seen.reason == DiskReason::NotEmpty && !seen.found_uuid.is_empty())
        && let Some(spec) = node.spec.disks.get_mut(disk)
        && (&spec.path, spec.size, spec.erase.is_empty()) == (&default.path, default.size, true)
    {
        spec.create = false;
        spec.size = 0;
        spec.storage_reserved = 0;
    }
    // The other disks of a recreated Node are also imported if the agent still uses them for replicas. A Node that has
    // no report of its agent yet takes every formatted disk, because an agent that has just started may not list the replicas.
    let is_new = node.status.as_ref().is_none_or(|status| status.data_plane.is_empty());
    for (disk, seen) in &agent.disks {
        let spec = import_spec(seen);
        let is_known =
            node.spec.disks.iter().any(|(other, declared)| other == disk || declared.place() == spec.place())
                || node.status.as_ref().is_some_and(|status| status.disk_status.contains_key(disk));
        let is_wanted = has_replicas(agent, disk) || (is_new && !seen.uuid.is_empty());
        if !is_known && is_wanted && claims(observed, &seen.uuid).next().is_none() {
            node.spec.disks.insert(disk.clone(), spec);
        }
    }
}

fn has_replicas(agent: &AgentView, disk: &str) -> bool {
    agent.replicas.values().any(|replica| replica.disk == disk)
}

/// The call that removes a disk from an agent. Without `release`, the agent rejects it while replicas are on the disk.
pub(super) fn give_up(agent: &AgentView, disk: &str, release: bool) -> AgentCall {
    AgentCall::RemoveDisk(pb::RemoveDiskRequest {
        name: disk.to_owned(),
        release: release && has_replicas(agent, disk),
    })
}

/// Why a disk is not released yet: an attached volume would lose its last in-sync replica.
pub(super) fn release_obstacle(observed: &Observed, node: &str, disk: &str) -> Option<String> {
    let agent = observed.agent(node)?;
    let is_staying = |name: &String| {
        let Some(replica) = observed.replicas.get(name) else { return false };
        let spec =
            observed.nodes.get(&replica.spec.node_id).and_then(|node| node.spec.disks.get(&replica.spec.disk_id));
        spec.is_some_and(|spec| !spec.released)
    };
    let running = agent.replicas.iter().filter(|(_, seen)| seen.disk == disk && seen.state == InstanceState::Running);
    running.filter(|(_, seen)| observed.engine_of(&seen.volume).is_some()).find_map(|(name, seen)| {
        let config = observed.volumes.get(&seen.volume)?.status.as_ref()?.config.as_ref()?;
        (config.is_in_sync(name) && !config.in_sync.iter().any(is_staying)).then(|| {
            let volume = &seen.volume;
            format!("the release waits, because it holds the last in-sync replica of attached volume {volume}; run `addax volume detach {volume}`")
        })
    })
}

/// Reason and message of a disk that is being released. Ends its claim once the disk is closed.
pub(super) fn release(
    observed: &Observed,
    (node, disk): (&str, &str),
    is_alive: bool,
    status: &mut DiskStatus,
) -> (&'static str, String) {
    let is_closed = match observed.agent(node) {
        Some(agent) => !agent.disks.contains_key(disk),
        None => !is_alive || status.disk_uuid.is_empty(),
    };
    if !is_closed {
        return (
            DiskReason::Removing.as_str(),
            format!("waiting for the agent of node {node} to close the disk, or for the node to go down"),
        );
    }
    *status = DiskStatus { conditions: std::mem::take(&mut status.conditions), ..DiskStatus::default() };
    (
        DiskReason::Released.as_str(),
        "the disk was released; `addax disk import` adds it to a node with its replicas".to_owned(),
    )
}

/// Why a disk whose lvstore belongs to another entry is not used, and what to do.
pub(super) fn duplicate(node: &str, spec: &DiskSpec, (holder, disk): (&str, &str)) -> String {
    let fix = match holder == node {
        true => format!("addax disk set-path {node} {disk} {}", spec.place_option()),
        false => format!("addax disk release {holder} {disk}"),
    };
    format!(
        "disk '{disk}' of node '{holder}' has the same lvstore or namespace, and a duplicate is never used; if that disk has moved here, run `{fix}`"
    )
}

/// The agent's message about a disk that is not at its declared location, followed by the command that fixes it.
pub(super) fn with_remedy(observed: &Observed, (node, disk): (&str, &str), spec: &DiskSpec, seen: &pb::Disk) -> String {
    let place = spec.place_option();
    let found = seen.found_uuid.as_str();
    let requested = seen.spec.as_ref().map_or("", |held| held.uuid.as_str());
    let is_new_file = spec.create && spec.type_ == DiskType::File && seen.uuid.is_empty();
    let remedy = match (DiskReason::parse(&seen.reason), claims(observed, found).next()) {
        (Some(DiskReason::DeviceMissing), _) if is_new_file && spec.size == 0 => {
            "to create the file, run `addax disk create` again with --size".to_owned()
        }
        (Some(DiskReason::DeviceMissing), _) if spec.create && seen.uuid.is_empty() && requested.is_empty() => {
            format!("check the location on node {node}")
        }
        (Some(DiskReason::DeviceMissing), _) if spec.type_ == DiskType::Pci => {
            format!("if its address has changed, run `addax disk set-path {node} {disk} --pci ADDRESS`")
        }
        (Some(DiskReason::DeviceMissing), _) => {
            format!(
                "if its path has changed, run `addax disk set-path {node} {disk} --{} PATH`; if it is permanently lost, \
                 remove it with `addax disk remove {node} {disk}`, and create another disk",
                spec.type_.as_str()
            )
        }
        (Some(DiskReason::DeviceChanged), _) if found == seen.uuid => {
            format!(
                "it holds this disk's lvstore; to accept it, set spec.disks.{disk}.device of the Node to {}",
                seen.device
            )
        }
        (Some(DiskReason::DiskChanged | DiskReason::DeviceChanged), Some((holder, other))) if holder == node => {
            format!("that is disk {other} of this node; run `addax disk set-path {node} {other} {place}`")
        }
        (Some(DiskReason::DiskChanged | DiskReason::DeviceChanged), _) if !found.is_empty() => {
            format!("if that disk has moved here, run `addax disk import {node} NEW-NAME {place}`")
        }
        (Some(DiskReason::Corrupted), _) if !(spec.create && seen.uuid.is_empty() && requested.is_empty()) => {
            // A release removes the UUID from the status of the disk, but not from that of its replicas.
            let replicas = observed.replicas.on_node(node).filter(|replica| replica.spec.disk_id == disk);
            let recorded =
                replicas.filter_map(|replica| replica.status.as_ref()).map(|status| status.disk_uuid.as_str());
            let mut known = [seen.uuid.as_str(), requested].into_iter().chain(recorded);
            let option = match known.find(|uuid| !uuid.is_empty()) {
                Some(uuid) => format!("`--uuid {uuid}`"),
                None => {
                    "--uuid with status.diskUUID of a Replica that was on the disk, or else with a new UUID".to_owned()
                }
            };
            let path = if matches!(spec.type_, DiskType::File | DiskType::Block) { &spec.path } else { "BLOCK-DEVICE" };
            let path = addax_api::shell::quote(path);
            format!(
                "to keep its intact replicas, run `addax disk release {node} {disk}`, then `addax-engine blob repair \
                 {path}` on the node, and then `addax disk import {node} {disk} {place}`; if the repair needs the \
                 lvstore's UUID, add {option}"
            )
        }
        _ => return seen.message.clone(),
    };
    format!("{}; {remedy}", seen.message)
}

/// Updates the node and disk of Replica objects whose disk has moved. A Replica is updated when the agent has found its
/// data on a disk, and that disk's entry now holds the claim to the replica's lvstore.
pub(crate) fn follow(observed: &Observed, node: &str, agent: &AgentView) -> Vec<Action> {
    let claimed = |node: &str, disk: &str| {
        let status = observed.nodes.get(node)?.status.as_ref()?.disk_status.get(disk)?;
        Some(status.disk_uuid.as_str()).filter(|uuid| !uuid.is_empty())
    };
    let moved =
        agent.replicas.iter().filter(|(_, seen)| seen.state == InstanceState::Running).filter_map(|(name, seen)| {
            let replica = observed.replicas.get(name)?;
            let here = claimed(node, &seen.disk)?;
            let there = claimed(&replica.spec.node_id, &replica.spec.disk_id);
            // A Replica object that an earlier Addax version wrote does not record its lvstore. Such an object is moved
            // if its old disk no longer claims an lvstore.
            let own = replica.status.as_ref().map(|status| status.disk_uuid.as_str()).filter(|uuid| !uuid.is_empty());
            let follows = there != Some(here) && own.map_or(there.is_none(), |own| own == here);
            let patch =
                json!({"metadata": {"labels": {LABEL_NODE: node}}, "spec": {"nodeID": node, "diskID": seen.disk}});
            follows.then(|| Action::PatchSpec { object: replica.reference(), patch })
        });
    moved.collect()
}

#[cfg(test)]
mod tests;
