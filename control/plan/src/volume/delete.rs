//! Volume deletion. It is blocked while the volume is attached. The volume then enters the final state `deleting`, its
//! replicas, their data and its snapshots are deleted, and finally the finalizer is removed.
//!
//! *Invariant.* Data is deleted only after the state `deleting` has been persisted. That write is conditional on the
//! resourceVersion at which the Volume was observed to be detached. A concurrent attachment makes that write fail.

use addax_api::volume::{CONDITION_DELETION_BLOCKED, VolumeState};
use addax_api::{ResourceExt, condition, replica};

use super::Pass;
use crate::model::action::Action;
use crate::model::observed::Tabled;
use crate::model::patch;

/// Advances the deletion. Returns false while the volume must keep operating.
pub(super) fn step(pass: &mut Pass<'_>) -> bool {
    if pass.state() != VolumeState::Deleting {
        if let Some(message) = blocked(pass) {
            pass.set_condition(CONDITION_DELETION_BLOCKED, true, "Attached", &message);
            return false;
        }
        let status = pass.status();
        status.state = VolumeState::Deleting;
        status.current_node_id = String::new();
        status.endpoint = None;
        condition::remove(&mut status.conditions, CONDITION_DELETION_BLOCKED);
        return true;
    }
    // The volume is being deleted with orphan propagation. Wait until the garbage collector has removed the replicas'
    // owner references, because a replica without one keeps its data.
    if pass.old.finalizers().iter().any(|finalizer| finalizer == "orphan") {
        return true;
    }
    let mut left = Vec::new();
    for replica in pass.observed.replicas.of_volume(pass.name) {
        left.push(replica.reference().name);
        if !replica.is_deleting() {
            pass.actions.push(Action::Delete { object: replica.reference() });
        }
    }
    if let Some(attachment) = pass.observed.attachments.get(pass.name).filter(|attachment| !attachment.is_deleting()) {
        pass.actions.push(Action::Delete { object: attachment.reference() });
    }
    // Snapshots hold no data once the replicas are deleted, and a leftover object would refer to the next volume of
    // this name.
    let mut snapshots = 0;
    for snapshot in pass.observed.snapshots.of_volume(pass.name) {
        snapshots += 1;
        if !snapshot.is_deleting() {
            pass.actions.push(Action::Delete { object: snapshot.reference() });
        }
    }
    if left.is_empty() && snapshots > 0 {
        let message = format!("waiting for {snapshots} snapshots to be removed");
        pass.set_condition(CONDITION_DELETION_BLOCKED, true, "RemovingSnapshots", &message);
    } else if left.is_empty() {
        patch::release(&mut pass.new.metadata);
    } else {
        let why = pass.observed.replicas.of_volume(pass.name).find_map(|left| {
            let blocked = condition::get(&left.status.as_ref()?.conditions, replica::CONDITION_DELETION_BLOCKED)?;
            Some(format!("; replica {}: {}", left.name_any(), blocked.message))
        });
        let message = format!("waiting for replica {} to be removed{}", left.join(", "), why.unwrap_or_default());
        pass.set_condition(CONDITION_DELETION_BLOCKED, true, "RemovingReplicas", &message);
    }
    true
}

/// Why the deletion is blocked.
fn blocked(pass: &Pass<'_>) -> Option<String> {
    let attachment = pass.observed.attachments.get(pass.name);
    let tickets = attachment.into_iter().flat_map(|found| &found.spec.tickets);
    let mut tickets = tickets.filter(|(_, ticket)| ticket.type_.is_for_hosts() && !pass.old.is_restoring());
    let node = pass.old.spec.node_id.as_str();
    if let Some((name, ticket)) = tickets.next().filter(|_| !node.is_empty()) {
        let remedy = crate::attachment::release(pass.name, name, ticket);
        return Some(format!("the volume is attached to node {node} for ticket {name}; to detach it first, {remedy}"));
    }
    let why = crate::model::predicates::attachment_obstacle(pass.old).map(|why| format!(": {why}")).unwrap_or_default();
    (!node.is_empty() || pass.engine.is_some()).then(|| format!("the volume is being detached{why}"))
}
