//! Reports that a volume's node does not reach its replicas in the condition `ReplicasReachable` (the faulty side leaves,
//! rule 34).
//!
//! *Invariant.* No message names a cause. Until its lease expires, a node that is down looks like a failed link.

use std::collections::BTreeSet;

use addax_api::condition;
use addax_api::volume::{CONDITION_REPLICAS_REACHABLE, VolumeConfig};

use super::Pass;
use crate::failover;
use crate::model::observed::Tabled;
use crate::model::patch;

pub(super) fn step(pass: &mut Pass<'_>, config: &VolumeConfig) {
    match problem(pass, config) {
        Some((reason, message)) => pass.set_condition(CONDITION_REPLICAS_REACHABLE, false, reason, &message),
        None => _ = condition::remove(&mut pass.status().conditions, CONDITION_REPLICAS_REACHABLE),
    }
}

fn problem(pass: &Pass<'_>, config: &VolumeConfig) -> Option<(&'static str, String)> {
    let node = pass.old.spec.node_id.as_str();
    let volume = pass.name;
    let used = pass.replicas.iter().filter(|(name, replica)| config.names(name) || !replica.is_deleting());
    let others = used.map(|(_, replica)| replica.spec.node_id.as_str());
    // The other conditions report nodes that are down.
    let is_cut = |other: &&str| {
        pass.is_node_up(node) && pass.is_node_up(other) && failover::is_cut(pass.observed, node, other, pass.now)
    };
    let others: BTreeSet<&str> = others.filter(is_cut).collect();
    let reports = others.iter().copied().chain([node]).filter_map(|name| pass.observed.reach.reports.get(name));
    let others = patch::some(others.iter().copied().map(str::to_owned))?;
    let addresses = reports.filter(|report| !report.address.is_empty()).map(|report| report.address.clone());
    let addresses = patch::some(addresses).unwrap_or_default();
    let fault = format!("node {node} does not reach node {others}");
    let check = format!(
        "check that these nodes and their data planes are running, and then the links, the MTU and the firewalls at {addresses}"
    );
    Some(match failover::destination(pass.observed, pass.old, node, pass.now) {
        None => ("LinkDown", format!("{fault}; {check}")),
        Some(_) if failover::is_movable(pass.observed, pass.old, node) => {
            ("Moving", format!("{fault}, so the volume leaves node {node}; {check}"))
        }
        Some(destination) => {
            let remedy = format!("or detach volume {volume} and attach it to node {}", destination.node);
            ("NotMovable", format!("{fault}, and the attachment does not allow a failover; {check}, {remedy}"))
        }
    })
}
