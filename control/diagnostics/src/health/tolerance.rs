//! Determines the machines whose loss would stop the control plane or a volume, without any I/O.
//!
//! *Invariants.* The result describes one further loss in the current state, so replicas and voters that are down do not count.
//! It does not affect the cluster's health, because a single replica or control node can be intended.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use addax_api::volume_attachment::{Ticket, TicketType};
use addax_api::{ResourceExt, VolumeAttachment};
use addax_plan::failover::is_isolated;
use addax_standalone::member::EtcdState;
use serde::Serialize;

use super::report::{Affected, EXAMPLES_MAX, Observed, disks, is_ready, statuses};

/// A machine whose loss the cluster would not survive.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SinglePoint {
    /// Name of the machine's node. The names of several nodes are joined with `+`.
    pub machine: String,
    /// Whether the control plane would stop.
    pub control_plane: bool,
    /// The volumes that would have too few in-sync replicas.
    pub without_replicas: Affected,
    /// The other volumes that would stop, because they are attached to the machine without failover.
    pub without_failover: Affected,
}

/// Returns the single points of failure, or `None` if the caller may not list the objects that show them.
pub fn single_points(observed: &Observed) -> Option<Vec<SinglePoint>> {
    let attachments = observed.attachments.as_ref().filter(|_| !observed.nodes.is_empty())?;
    let machine = |node: &String| match observed.colocated.contains(node) {
        true => observed.colocated.join("+"),
        false => node.clone(),
    };
    let mut points: BTreeMap<String, SinglePoint> = BTreeMap::new();
    let voters = observed.control_nodes.iter().filter(|node| node.etcd.is_none_or(|state| state == EtcdState::Voter));
    let working = voters.clone().filter(|node| node.is_ready);
    if working.clone().count() <= voters.count() / 2 + 1 {
        for node in working {
            points.entry(machine(node.name.as_ref().unwrap_or(&node.server))).or_default().control_plane = true;
        }
    }

    let mut places: HashMap<&String, String> = HashMap::new();
    for node in observed.nodes.iter().filter(|node| is_ready(node) && !is_isolated(node)) {
        let usable = disks(node).filter(|(_, disk)| disk.failure().is_none());
        let replicas = usable.flat_map(|(_, disk)| disk.scheduled_replicas.keys());
        places.extend(replicas.map(|replica| (replica, machine(&node.name_any()))));
    }
    let pinned: HashSet<(&str, &str)> = attachments.iter().flat_map(pins).collect();
    for (volume, status) in statuses(observed) {
        let Some(config) = &status.config else { continue };
        let name = volume.name_any();
        let engine = machine(&status.current_node_id);
        let holders: Vec<&String> = config.in_sync.iter().filter_map(|replica| places.get(replica)).collect();
        let is_needed = |lost: &&String| {
            let left = holders.iter().filter(|holder| *holder != lost).count();
            // After the loss of its engine, a volume opens only with half of its in-sync replicas (a majority keeps
            // serving, rule 33).
            left < config.min_in_sync.max(1) as usize || (**lost == engine && 2 * left < config.in_sync.len())
        };
        let needed: BTreeSet<&String> = holders.iter().copied().filter(is_needed).collect();
        for lost in &needed {
            points.entry(String::clone(lost)).or_default().without_replicas.add_volume(volume);
        }
        if !needed.contains(&engine) && pinned.contains(&(name.as_str(), status.current_node_id.as_str())) {
            points.entry(engine).or_default().without_failover.add_volume(volume);
        }
    }
    Some(points.into_iter().map(|(machine, point)| SinglePoint { machine, ..point }).collect())
}

/// The volume and the node of each ticket that only an operator can move. The ticket of a pod follows that pod.
fn pins(attachment: &VolumeAttachment) -> impl Iterator<Item = (&str, &str)> {
    let is_pinned = move |ticket: &&Ticket| ticket.type_ == TicketType::Api && !attachment.spec.allows_failover(ticket);
    let tickets = attachment.spec.tickets.values().filter(is_pinned);
    tickets.map(|ticket| (attachment.spec.volume.as_str(), ticket.node_id.as_str()))
}

/// Returns the line of the table.
pub fn sentence(points: &[SinglePoint]) -> String {
    if points.is_empty() {
        return "The cluster would survive the loss of any one machine.".to_owned();
    }
    let describe = |point: &SinglePoint| {
        let volumes = |affected: &Affected, lack: &str| match affected.examples.as_slice() {
            [] => None,
            [_] => Some(format!("{lack} for volume {}", affected.names())),
            _ => Some(format!("{lack} for {} volumes", affected.count)),
        };
        let effects = [
            point.control_plane.then(|| "no control plane".to_owned()),
            volumes(&point.without_replicas, "too few replicas"),
            volumes(&point.without_failover, "no failover"),
        ];
        let machine = match point.machine.rsplit_once('+') {
            Some((others, last)) => format!("the machine of {} and {last}", others.replace('+', ", ")),
            None => point.machine.clone(),
        };
        format!("{machine} ({})", Vec::from_iter(effects.into_iter().flatten()).join(", "))
    };
    let mut machines: Vec<String> = points.iter().take(EXAMPLES_MAX).map(describe).collect();
    if points.len() > EXAMPLES_MAX {
        machines.push(format!("{} more", points.len() - EXAMPLES_MAX));
    }
    format!("The cluster would not survive the loss of {}.", machines.join(" or "))
}
