//! SupportBundle: each node adds its own part. The owner marks the bundle ready and deletes it when its TTL expires.
//!
//! *Failures.* Bundles are requested when the cluster has problems, so nodes that are down are only listed, and the
//! others are awaited for at most [`WAIT_SECONDS`].

use addax_api::support_bundle::{CONDITION_READY, REASON_PARTIAL, part_name};
use addax_api::{ConditionStatus, condition};
use jiff::Timestamp;

use crate::model::action::Action;
use crate::model::observed::{Observed, Tabled};
use crate::model::patch::{self, some};

/// Time in seconds that a live node has to add its part.
const WAIT_SECONDS: i64 = 45;

/// Adds the node's part to the bundles that wait for it.
pub(crate) fn contribute(observed: &Observed, node: &str) -> Vec<Action> {
    let mut actions = Vec::new();
    for (name, old) in observed.support_bundles.entries() {
        let mut new = old.clone();
        let status = new.status.get_or_insert_default();
        if !condition::is_true(&status.conditions, CONDITION_READY)
            && status.parts.insert(node.to_owned(), part_name(name, node)).is_none()
        {
            actions.push(Action::Collect { bundle: old.reference(), node: node.to_owned() });
            actions.extend(patch::patches(old, &new));
        }
    }
    actions
}

/// Plans the actions for a SupportBundle.
pub(crate) fn plan(observed: &Observed, name: &str, now: Timestamp) -> Vec<Action> {
    let Some(old) = observed.support_bundles.get(name).filter(|bundle| !bundle.is_deleting()) else {
        return Vec::new();
    };
    let mut new = old.clone();
    let status = new.status.get_or_insert_default();
    let ready = condition::get(&status.conditions, CONDITION_READY);
    let since = ready.map_or(now, |ready| ready.last_transition_time.0);
    if ready.is_some_and(|ready| ready.status == ConditionStatus::True) {
        let due = patch::after(since, old.spec.ttl_seconds);
        return vec![if now < due { Action::RequeueAt(due) } else { Action::Delete { object: old.reference() } }];
    }
    let missing = || observed.nodes.names().filter(|node| !status.parts.contains_key(*node));
    let due = patch::after(since, WAIT_SECONDS);
    let waits = now < due && missing().any(|node| observed.is_alive(node, now));
    let (reason, message) = match some(missing().map(str::to_owned)) {
        None => ("Complete", String::new()),
        Some(_) if waits => ("Collecting", "collecting data from the nodes".to_owned()),
        Some(nodes) => (REASON_PARTIAL, format!("no data was received from {nodes}")),
    };
    condition::set(&mut status.conditions, CONDITION_READY, !waits, reason, &message, now);
    patch::patches(old, &new).into_iter().chain(waits.then_some(Action::RequeueAt(due))).collect()
}
