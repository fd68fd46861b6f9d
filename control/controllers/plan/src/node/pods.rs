//! Fast pod failover: moves the pods of a failed node without waiting for Kubernetes to notice the failure (ADR 65).
//!
//! *Rules.* A node is *down* if its lease has expired, no node reaches its data plane, and either a node has lost it or
//! Kubernetes reports it as not ready. All of its [movable](is_pod_movable) pods then leave. A node that is only cut off from
//! the storage network loses the pods whose volumes another node can open instead (the faulty side leaves, rule 34),
//! once that has lasted for [`CUT_OFF_SECONDS`]. Nothing happens while most nodes have no lease.
//!
//! *Invariants.* The node is tainted before a pod is deleted, so that the replacement is scheduled elsewhere. The taint is
//! removed as soon as the node has recovered, or Kubernetes keeps pods off it by itself.

use addax_api::{Node, ResourceExt};
use jiff::Timestamp;

use super::loss;
use crate::failover::{self, hold_back};
use crate::model::action::Action;
use crate::model::kubernetes::{NodeView, Pod, Write, is_pod_movable, moves_pods};
use crate::model::observed::{Observed, Tabled};
use crate::model::patch;

/// Time for which a reported loss must last before a pod is deleted. A deletion costs more than a short pause.
const CUT_OFF_SECONDS: i64 = 3;

pub(super) fn step(observed: &Observed, view: &NodeView, node: &Node, now: Timestamp) -> Vec<Action> {
    let Some(Some(seen)) = &view.node else { return Vec::new() };
    let name = node.name_any();
    let taint = |holds| Action::Kubernetes(Write::TaintUnreachable { node: name.clone(), holds });
    let is_enabled = observed.settings_in_force().fast_pod_failover && !node.is_deleting();
    let mut actions = Vec::new();
    let mut leaving = Vec::new();
    if is_enabled && !loss::are_most_nodes_missing(observed, now) {
        let links = || observed.links_to(&name, now).map(|(_, seen)| seen.link);
        let is_down = !observed.is_alive(&name, now)
            && links().all(|link| link.is_lost())
            && (links().count() > 0 || !seen.ready);
        for (uid, pod) in view.pods.iter().flatten() {
            if observed.kubernetes.volumes_of(pod).next().is_none() || !is_pod_movable(observed, &name, seen, pod) {
                continue;
            }
            match if is_down { Some(now) } else { cut_off_at(observed, &name, pod, now) } {
                Some(due) if due <= now => leaving.push((uid, pod)),
                Some(due) => actions.push(Action::RequeueAt(due)),
                None => {}
            }
        }
    }
    if leaving.is_empty() {
        let keeps_taint = || is_enabled && seen.ready && is_impaired(observed, node, now);
        actions.extend((seen.tainted_unreachable && !keeps_taint()).then(|| taint(false)));
        return actions;
    }
    actions.extend((!seen.tainted_unreachable).then(|| taint(true)));
    actions.extend(loss::delete_pods(observed, node, &leaving));
    actions
}

/// When the pod must leave a node that still runs, because one of its volumes is cut off from its replicas there.
fn cut_off_at(observed: &Observed, node: &str, pod: &Pod, now: Timestamp) -> Option<Timestamp> {
    let volumes = observed.kubernetes.volumes_of(pod).filter_map(|name| observed.volumes.get(name));
    let faulty = volumes.filter(|volume| {
        volume.spec.node_id == node && failover::is_faulty(observed, volume, now) && moves_pods(observed, volume)
    });
    let reported_at = faulty.filter_map(|volume| {
        let replicas = observed.replicas.of_volume(&volume.name_any());
        let links = replicas.filter_map(|replica| observed.link(&replica.spec.node_id, node, now));
        links.filter(|seen| seen.link.is_lost()).map(|seen| seen.since).max()
    });
    reported_at.min().map(|at| patch::after(at, CUT_OFF_SECONDS))
}

/// Whether a pod that is scheduled on the node now is likely to fail again.
fn is_impaired(observed: &Observed, node: &Node, now: Timestamp) -> bool {
    let name = node.name_any();
    let is_credible = |from: &str| observed.nodes.get(from).is_some_and(|from| !failover::is_isolated(from));
    !node.is_ready()
        || failover::is_isolated(node)
        || observed.links_to(&name, now).any(|(from, seen)| seen.link.is_lost() && is_credible(from))
        || hold_back::nodes(observed, now).contains(name.as_str())
}
