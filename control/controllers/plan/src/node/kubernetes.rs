//! The steps of a node's plan that depend on the Kubernetes Node of the same name.

use addax_api::kubernetes::KubernetesNode;
use addax_api::{Node, ResourceExt};
use jiff::Timestamp;

use super::{drain, loss, pods};
use crate::model::action::Action;
use crate::model::observed::{Observed, Tabled};

/// Maximum number of entries in `status.claimsWithoutVolume`.
const LOST_CLAIMS_MAX: usize = 32;

/// Copies the state of the Kubernetes Node, and the claims that have lost their volume, into the updated Node status.
pub(super) fn mirror(observed: &Observed, node: &mut Node) {
    if let Some(volumes) = &observed.kubernetes.volumes {
        let is_first = observed.nodes.names().next().is_some_and(|first| *first == node.name_any());
        let lost = volumes
            .iter()
            .filter(|(name, bound)| is_first && !bound.claim.is_empty() && observed.volumes.get(name).is_none());
        let lost = lost.take(LOST_CLAIMS_MAX).map(|(name, bound)| (bound.claim.clone(), name.clone()));
        node.status.get_or_insert_default().claims_without_volume = lost.collect();
    }
    let Some(seen) = observed.kubernetes.nodes.get(&node.name_any()).and_then(|view| view.node.as_ref()) else {
        return;
    };
    let stored = &mut node.status.get_or_insert_default().kubernetes;
    match seen {
        Some(seen) => {
            *stored = Some(KubernetesNode { cordoned: seen.cordoned, zone: seen.zone.clone(), deleted: false });
        }
        None => stored.iter_mut().for_each(|stored| stored.deleted = true),
    }
}

/// Plans the Kubernetes actions for a node whose updated status has been computed.
pub(super) fn step(observed: &Observed, node: &mut Node, now: Timestamp) -> Vec<Action> {
    let name = node.name_any();
    let Some((view, stored)) = observed.kubernetes.nodes.get(&name).zip(node.kubernetes()) else { return Vec::new() };
    let is_needed = observed.replicas.on_node(&name).any(|replica| !replica.is_deleting());
    // The plan of the Node releases its volumes.
    let is_needed = || is_needed || loss::published(observed, &name).next().is_some();
    if stored.deleted && !observed.is_alive(&name, now) && !is_needed() && !node.is_deleting() {
        return vec![Action::Delete { object: node.reference() }];
    }
    [
        drain::step(observed, view, node, now),
        loss::step(observed, view, node, now),
        pods::step(observed, view, node, now),
    ]
    .concat()
}
