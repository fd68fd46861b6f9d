//! Volume events, derived from the transition from the stored status to the new one.

use addax_api::volume::{
    CONDITION_DELETION_BLOCKED, CONDITION_ENGINE_READY, CONDITION_RECOVERY_HOLD, CONDITION_REDUNDANT,
    CONDITION_REPLICAS_REACHABLE, CONDITION_SCHEDULED, CONDITION_SLOW_REPLICA, REASON_DELETION_PENDING,
    REASON_SLOW_NEEDED, Robustness,
};
use addax_api::{Condition, ConditionStatus, Replica, VolumeStatus, condition};

use super::{Pass, integrity, revert};
use crate::model::action::{Action, Severity};
use crate::model::patch;

/// The events of a reconcile about the volume itself.
pub(super) fn of(pass: &Pass<'_>) -> Vec<Action> {
    let mut events = Vec::new();
    let (Some(before), Some(after)) = (&pass.old.status, &pass.new.status) else {
        return events;
    };
    let mut emit = |severity, reason: &str, message: String| {
        events.push(patch::event(pass.old, severity, reason, message));
    };
    if before.state != after.state {
        let place = match after.current_node_id.as_str() {
            "" => String::new(),
            node if after.maintenance => format!(" (node {node}, for maintenance)"),
            node => format!(" (node {node})"),
        };
        let message = format!("{} → {}{place}", before.state.as_str(), after.state.as_str());
        emit(Severity::Normal, "StateChanged", message);
    }
    if let (None, Some(why)) = (unscheduled(before), unscheduled(after)) {
        emit(Severity::Warning, "Unschedulable", why.message.clone());
    }
    if let (None, Some(why)) = (needed_slow_replica(before), needed_slow_replica(after)) {
        emit(Severity::Warning, "ReplicaSlow", why.message.clone());
    }
    if let (None, Some(why)) = (unreachable(before), unreachable(after)) {
        emit(Severity::Warning, "ReplicasUnreachable", why.message.clone());
    }
    // Robustness is not meaningful before the first membership record exists.
    if before.robustness != after.robustness && before.config.is_some() {
        let (severity, reason) = match after.robustness {
            Robustness::Healthy => (Severity::Normal, "Healthy"),
            Robustness::Unknown => (Severity::Normal, "Unknown"),
            Robustness::Degraded => (Severity::Warning, "Degraded"),
            Robustness::Faulted => (Severity::Warning, "Faulted"),
        };
        let why = [CONDITION_REDUNDANT, CONDITION_ENGINE_READY].map(|type_| condition::get(&after.conditions, type_));
        let why = why.into_iter().flatten().map(|found| format!("; {}", found.message));
        let from = before.robustness.as_str();
        let to = after.robustness.as_str();
        let message = format!("changed from {from} to {to}{}", why.collect::<String>());
        emit(severity, reason, message);
    }
    match (hold(before), hold(after)) {
        (None, Some(hold)) => emit(Severity::Warning, "RecoveryHold", hold.message.clone()),
        (Some(_), None) => {
            emit(
                Severity::Normal,
                "RecoveryHoldEnded",
                "the membership record has been verified, and the volume can be attached".to_owned(),
            );
        }
        _ => {}
    }
    if let (None, Some(why)) = (pending_deletion(before), pending_deletion(after)) {
        events.push(patch::event(pass.old, Severity::Warning, "DeletionPending", why.message.clone()));
    }
    events.extend(revert::event(pass.old, &pass.new));
    events.extend(integrity::events(pass.old, &pass.new));
    events
}

fn unscheduled(status: &VolumeStatus) -> Option<&Condition> {
    condition::get(&status.conditions, CONDITION_SCHEDULED).filter(|found| found.status == ConditionStatus::False)
}

fn needed_slow_replica(status: &VolumeStatus) -> Option<&Condition> {
    condition::get(&status.conditions, CONDITION_SLOW_REPLICA).filter(|found| found.reason == REASON_SLOW_NEEDED)
}

fn unreachable(status: &VolumeStatus) -> Option<&Condition> {
    condition::get(&status.conditions, CONDITION_REPLICAS_REACHABLE)
}

fn pending_deletion(status: &VolumeStatus) -> Option<&Condition> {
    condition::get(&status.conditions, CONDITION_DELETION_BLOCKED)
        .filter(|found| found.reason == REASON_DELETION_PENDING)
}

fn hold(status: &VolumeStatus) -> Option<&Condition> {
    condition::get(&status.conditions, CONDITION_RECOVERY_HOLD).filter(|found| found.status == ConditionStatus::True)
}

/// The event for a replica that has failed or is back in sync. It must directly follow the replica's patch: if a later
/// patch caused a conflict, the next reconcile would no longer see the transition.
pub(super) fn of_replica(pass: &Pass<'_>, name: &str, old: &Replica, draft: &Replica) -> Option<Action> {
    let emit = |severity, reason, what: &str| {
        patch::event(pass.old, severity, reason, format!("replica {name} on node {} {what}", draft.spec.node_id))
    };
    if old.spec.failed_at.is_none() && draft.spec.failed_at.is_some() {
        let why = draft.spec.last_failure.as_ref().map_or("", |cause| &cause.message);
        let why = if why.is_empty() { String::new() } else { format!(": {why}") };
        if draft.left_as_slow() {
            // A replica that is still slow at the next attempt is no news.
            return (!old.left_as_slow()).then(|| emit(Severity::Warning, "ReplicaSlow", &format!("was ejected{why}")));
        }
        return Some(emit(Severity::Warning, "ReplicaLost", &format!("has failed{why}")));
    }
    // The initial replicas of a volume cause no event.
    let began = pass.observed.replicas.of_volume(pass.name).any(|replica| replica.spec.last_healthy_at.is_some());
    // A rebuild needs a source, so a sole in-sync replica was forced open instead.
    let has_source = pass.config().is_some_and(|config| config.in_sync.len() > 1);
    (began && has_source && old.spec.last_healthy_at != draft.spec.last_healthy_at)
        .then(|| emit(Severity::Normal, "ReplicaRebuilt", "is in sync"))
}
