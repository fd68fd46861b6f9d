//! Lets the pods of a lost node start elsewhere, if the settings allow it. Kubernetes alone would wait for the node.
//!
//! *Rules.* A node is lost when its lease has expired, Kubernetes also reports it not ready, and the configured wait
//! has passed. A node without a lease whose Kubernetes Node was deleted is lost at once.
//! If more than half of all nodes are affected, a network problem is more likely, and no action is taken.
//!
//! *Invariant.* Data safety does not depend on the node being dead: the next engine's epoch fences the old one (single
//! session, engine identity, open sequence and read lease, rules 13 to 16).

use addax_api::kubernetes::PodDeletionPolicy;
use addax_api::node::CONDITION_READY;
use addax_api::volume_attachment::{Ticket, TicketType};
use addax_api::{Node, ResourceExt, condition};
use jiff::Timestamp;

use crate::model::action::{Action, Severity};
use crate::model::kubernetes::{NodeView, Pod, Write};
use crate::model::observed::Observed;
use crate::model::patch;

pub(super) fn step(observed: &Observed, view: &NodeView, node: &Node, now: Timestamp) -> Vec<Action> {
    let seen = match &view.node {
        Some(Some(seen)) => seen,
        Some(None) => return after_deletion(observed, view, node, now),
        None => return Vec::new(),
    };
    let name = node.name_any();
    let settings = observed.settings_in_force();
    let taint = |holds| Action::Kubernetes(Write::Taint { node: name.clone(), holds });
    // The taint keeps the node's own manager from running, so its removal cannot wait for that manager.
    if seen.out_of_service == Some(true) && (seen.ready || !settings.node_down_out_of_service_taint) {
        return vec![taint(false)];
    }
    if seen.ready || observed.is_alive(&name, now) || are_most_nodes_missing(observed, now) {
        return Vec::new();
    }
    let ready = node.status.as_ref().and_then(|status| condition::get(&status.conditions, CONDITION_READY));
    let due = patch::after(ready.map_or(now, |ready| ready.last_transition_time.0), settings.node_down_wait_seconds);
    if now < due {
        return vec![Action::RequeueAt(due)];
    }
    let mut actions = Vec::new();
    if settings.node_down_out_of_service_taint
        && seen.out_of_service.is_none()
        && observed.volumes.on_node(&name).next().is_some()
    {
        actions.extend([
            taint(true),
            patch::event(
                node,
                Severity::Warning,
                "OutOfService",
                "the out-of-service taint was added to the node".to_owned(),
            ),
        ]);
    }
    actions.extend(apply_policy(observed, view, node, settings.node_down_pod_deletion_policy));
    actions
}

/// Releases the volumes of a node that can no longer be tainted, if any of the settings for pod failover is on. Kubernetes deletes
/// the remaining pods of such a node within a minute, but would keep their volumes attached for six more.
fn after_deletion(observed: &Observed, view: &NodeView, node: &Node, now: Timestamp) -> Vec<Action> {
    let name = node.name_any();
    let settings = observed.settings_in_force();
    let policy =
        if settings.fast_pod_failover { PodDeletionPolicy::Both } else { settings.node_down_pod_deletion_policy };
    let is_enabled = policy != PodDeletionPolicy::DoNothing || settings.node_down_out_of_service_taint;
    let is_lost = !observed.is_alive(&name, now) && !are_most_nodes_missing(observed, now);
    let Some(pods) = view.pods.as_ref().filter(|_| is_enabled && is_lost && observed.kubernetes.volumes.is_some())
    else {
        return Vec::new();
    };
    let is_used =
        |volume: &String| pods.values().flat_map(|pod| observed.kubernetes.volumes_of(pod)).any(|one| one == volume);
    let volumes: Vec<String> = published(observed, &name).filter(|volume| !is_used(volume)).collect();
    let mut actions = apply_policy(observed, view, node, policy);
    actions.extend((!volumes.is_empty()).then_some(Action::Kubernetes(Write::Detach { node: name, volumes })));
    actions
}

/// The volumes that Kubernetes has attached to a node.
pub(super) fn published<'a>(observed: &'a Observed, node: &'a str) -> impl Iterator<Item = String> + 'a {
    let is_here = move |ticket: &Ticket| ticket.type_ == TicketType::CsiAttacher && ticket.node_id == node;
    observed.attachments.iter().filter(move |one| one.spec.tickets.values().any(is_here)).map(ResourceExt::name_any)
}

/// Deletes the node's pods that have volumes and whose kind the policy names.
fn apply_policy(observed: &Observed, view: &NodeView, node: &Node, policy: PodDeletionPolicy) -> Vec<Action> {
    let controllers: &[&str] = match policy {
        PodDeletionPolicy::DoNothing => &[],
        PodDeletionPolicy::Statefulset => &["StatefulSet"],
        PodDeletionPolicy::Deployment => &["ReplicaSet"],
        PodDeletionPolicy::Both => &["StatefulSet", "ReplicaSet"],
    };
    let pods = view.pods.iter().flatten().filter(|(_, pod)| controllers.contains(&pod.controller.as_str()));
    let leaving: Vec<_> = pods.filter(|(_, pod)| observed.kubernetes.volumes_of(pod).next().is_some()).collect();
    delete_pods(observed, node, &leaving)
}

/// Whether so many leases have expired that a network problem is more likely than the failure of nodes.
pub(super) fn are_most_nodes_missing(observed: &Observed, now: Timestamp) -> bool {
    observed.live_nodes(now).count() * 2 < observed.nodes.len()
}

/// Returns the actions that force-delete pods, given with their UIDs, and report that. They also release the pods' volumes,
/// because Kubernetes notices a deleted VolumeAttachment only in a check that runs once a minute.
pub(super) fn delete_pods(observed: &Observed, node: &Node, pods: &[(&String, &Pod)]) -> Vec<Action> {
    if pods.is_empty() {
        return Vec::new();
    }
    let volumes = pods.iter().flat_map(|(_, pod)| observed.kubernetes.volumes_of(pod)).cloned().collect();
    let release = Action::Kubernetes(Write::ReleaseVolumes { node: node.name_any(), volumes });
    // Release before the deletions, because no plan retries once the pods are gone. Release again afterwards, because a
    // kubelet that still runs may have listed the volumes again.
    let mut actions = vec![release.clone()];
    for &(uid, pod) in pods {
        let message = format!("pod {}/{} was deleted so that it can start on another node", pod.namespace, pod.name);
        let volumes = observed.kubernetes.volumes_of(pod).cloned().collect();
        let write = Write::DeletePod { node: node.name_any(), uid: uid.clone(), pod: pod.clone(), volumes };
        actions.extend([Action::Kubernetes(write), patch::event(node, Severity::Warning, "PodDeleted", message)]);
    }
    actions.push(release);
    actions
}
