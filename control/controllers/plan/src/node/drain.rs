//! Node drains: a PodDisruptionBudget prevents the eviction of a node's agent until the node is cordoned and no volume
//! needs it.
//!
//! *Invariants.* The PodDisruptionBudget is removed when the node is down, because it then protects nothing, and when the
//! drain timeout expires. The timeout starts when the last pod with a volume has left, because no drain could finish
//! earlier. It does not apply to a node with the last replica of a volume, or with the last copy of a snapshot or a backing
//! image, or with an orphan that may be such a copy, because a drained node may be deleted.
//!
//! Nodes can be cordoned together, and each manager's cache may lack the other cordons. A deletion that relies on other
//! nodes is therefore conditional: each manager publishes its cordon and then reads all of them, so at most one misses another's.

use addax_api::kubernetes::DrainPolicy;
use addax_api::node::{CONDITION_DRAINABLE, CONDITION_READY};
use addax_api::{ConditionStatus, Node, Replica, ResourceExt, condition};
use jiff::Timestamp;

use crate::model::action::{Action, Severity};
use crate::model::kubernetes::{NodeView, Write};
use crate::model::observed::{Observed, Tabled};
use crate::model::patch::{self, some};
use crate::model::predicates::removal_obstacle;
use crate::{health, image, loss, orphan};

/// Interval in seconds at which the volumes of a cordoned node are checked.
const POLL_SECONDS: i64 = 1;
const TIMED_OUT: &str = "TimedOut";
const PODS_RUNNING: &str = "PodsRunning";

pub(super) fn step(observed: &Observed, view: &NodeView, node: &mut Node, now: Timestamp) -> Vec<Action> {
    let name = node.name_any();
    let settings = observed.settings_in_force();
    let is_cordoned = node.is_cordoned();
    let conditions = &mut node.status.get_or_insert_default().conditions;
    // The node also counts as up if only Kubernetes reports it ready, because the data plane keeps serving while the
    // node's agent or manager restarts.
    let is_up = condition::is_true(conditions, CONDITION_READY) || view.node.iter().flatten().any(|seen| seen.ready);
    let protects = settings.node_drain_policy != DrainPolicy::AlwaysAllow && is_up;
    let mut holds = protects;
    let mut warning = None;
    let mut if_cordoned = None;
    if is_cordoned {
        let evicted = view.pods.iter().flat_map(|pods| pods.values()).filter(|pod| pod.controller != "DaemonSet");
        let pods = some(
            evicted.filter(|pod| observed.kubernetes.volumes_of(pod).next().is_some()).map(|pod| pod.name.clone()),
        );
        if pods.is_none() {
            conditions.retain(|before| before.reason != PODS_RUNNING);
        }
        let before = condition::get(conditions, CONDITION_DRAINABLE);
        let was_late = before.is_some_and(|before| before.reason == TIMED_OUT);
        let since = before
            .filter(|before| before.status == ConditionStatus::False)
            .map_or(now, |before| before.last_transition_time.0);
        let last = observed.replicas.on_node(&name).find_map(|replica| last_copy(observed, replica, now));
        let last = last.or_else(|| {
            let survives = |other: &Replica| stays(observed, other, &name, now);
            observed.orphans.on_node(&name).find_map(|found| orphan::last_copy(observed, found, survives, now))
        });
        let has_last = last.is_some()
            || observed.replicas.on_node(&name).any(|replica| remaining(observed, replica, now) == Some(0));
        let is_due = was_late || patch::after(since, settings.node_drain_timeout_seconds) <= now;
        let is_late = pods.is_none() && is_due && !has_last;
        let pods = pods.map(|pods| (PODS_RUNNING, format!("these pods use volumes on the node: {pods}")));
        let obstacle =
            pods.or_else(|| obstacle(observed, &name, settings.node_drain_policy, last, now)).filter(|_| protects);
        holds = obstacle.is_some() && !is_late;
        if protects && obstacle.is_none() {
            let others = observed.nodes.iter().filter(|other| other.is_cordoned()).map(ResourceExt::name_any);
            if_cordoned = Some(others.chain([name.clone()]).collect());
        }
        let (reason, message) = match obstacle {
            None => ("Drainable", String::new()),
            Some((_, message)) if is_late => (TIMED_OUT, message),
            Some(obstacle) => obstacle,
        };
        warning =
            (reason == TIMED_OUT && !was_late).then(|| format!("the drain timed out and continues although {message}"));
        condition::set(conditions, CONDITION_DRAINABLE, !holds, reason, &message, now);
    } else {
        condition::remove(conditions, CONDITION_DRAINABLE);
    }
    let budget = Write::Budget { node: name, uid: node.uid().unwrap_or_default(), holds, if_cordoned };
    let actions = [
        warning.map(|message| patch::event(node, Severity::Warning, "DrainTimedOut", message)),
        (view.has_budget == Some(!holds)).then_some(Action::Kubernetes(budget)),
        (is_cordoned && protects).then(|| Action::RequeueAt(patch::after(now, POLL_SECONDS))),
    ];
    actions.into_iter().flatten().collect()
}

/// Returns the reason and the message of a blocked drain. `last` describes a last copy on the node.
fn obstacle(
    observed: &Observed,
    node: &str,
    policy: DrainPolicy,
    last: Option<String>,
    now: Timestamp,
) -> Option<(&'static str, String)> {
    if let Some(volumes) = some(observed.engines.on_node(node).map(|engine| engine.spec.volume_name.clone())) {
        return Some(("VolumesAttached", format!("these volumes are attached to the node: {volumes}")));
    }
    let copies = observed.replicas.on_node(node);
    let volume = |copy: &Replica| copy.spec.volume_name.clone();
    if policy == DrainPolicy::EvictAll {
        let Some(volumes) = some(copies.map(volume)) else {
            return last.map(|message| ("LastCopy", message));
        };
        let mut all = observed.replicas.on_node(node).filter_map(|copy| observed.volumes.get(&copy.spec.volume_name));
        let why = all.find_map(removal_obstacle).map(|why| format!("; {why}")).unwrap_or_default();
        let last = last.map(|last| format!("; {last}")).filter(|last| *last != why).unwrap_or_default();
        return Some(("Evicting", format!("the node has replicas of {volumes}{why}{last}")));
    }
    let is_needed = |copy: &&Replica| {
        let needed = observed.config_of(&copy.spec.volume_name).map_or(0, |config| config.min_in_sync as usize);
        remaining(observed, copy, now).is_some_and(|remaining| remaining < needed)
    };
    let Some(volumes) = some(copies.filter(is_needed).map(volume)) else {
        return last.map(|message| ("LastCopy", message));
    };
    Some((
        "LastReplica",
        format!(
            "these volumes still need the node: {volumes}; run `addax node evict {node}` to move their replicas, or \
             uncordon another node that has them"
        ),
    ))
}

/// Describes data that would be lost with the replica's node although the in-sync set does not show that, and how the
/// drain can continue.
fn last_copy(observed: &Observed, replica: &Replica, now: Timestamp) -> Option<String> {
    let name = replica.name_any();
    let volume = &replica.spec.volume_name;
    let node = &replica.spec.node_id;
    let survives = |other: &Replica| stays(observed, other, node, now);
    if let Some(image) = image::copy::image_of(observed, replica) {
        let progress = image.status.as_ref().map(|status| &status.message).filter(|message| !message.is_empty());
        let progress = progress.map(|message| format!(": {message}")).unwrap_or_default();
        return image::copy::is_last(observed, replica, survives).then(|| {
            format!("waiting for a copy of backing image {} on a node that is not cordoned{progress}", image.name_any())
        });
    }
    let config = observed.config_of(volume)?;
    let mut in_sync = config.in_sync.iter().filter_map(|member| observed.replicas.get(member));
    let has_data = !replica.is_deleting() && replica.status.as_ref().is_some_and(|status| status.fresh != Some(true));
    if has_data && !in_sync.any(|member| health::fault(observed, member, now).is_none()) {
        return Some(format!(
            "volume {volume} has no healthy in-sync replica, so its recovery may need replica {name}; `addax volume show \
             {volume}` lists the steps"
        ));
    }
    if let Some(message) = loss::of_quarantined(observed, volume, &name) {
        return Some(message);
    }
    let lost = loss::of_replica_among(observed, replica, survives, now);
    let snapshots = some(lost.last.iter().map(|snapshot| snapshot.name_any()))?;
    Some(loss::of_replica(observed, replica, now).obstacle(observed, &name, now).unwrap_or_else(|| {
        format!(
            "all healthy copies of snapshot {snapshots} are on cordoned nodes; wait until another replica has a copy, \
             uncordon one of these nodes, or run `addax node evict {node}`"
        )
    }))
}

/// Counts the in-sync replicas that would remain without this one, if it is in sync.
fn remaining(observed: &Observed, copy: &Replica, now: Timestamp) -> Option<usize> {
    let config = observed.config_of(&copy.spec.volume_name).filter(|config| config.is_in_sync(&copy.name_any()))?;
    let in_sync = config.in_sync.iter().filter_map(|name| observed.replicas.get(name));
    Some(in_sync.filter(|other| stays(observed, other, &copy.spec.node_id, now)).count())
}

/// Whether the replica is healthy and outlasts the drain of the node `drained`. Replicas on cordoned nodes do not, because
/// those nodes may be drained concurrently.
fn stays(observed: &Observed, replica: &Replica, drained: &str, now: Timestamp) -> bool {
    let node = replica.spec.node_id.as_str();
    let is_open = node != drained && observed.nodes.get(node).is_some_and(|node| !node.is_cordoned());
    is_open && health::fault(observed, replica, now).is_none() && !replica.is_deleting()
}
