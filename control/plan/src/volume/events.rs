//! What people are told of a volume: the transitions between what was written and what is about to be.

use addax_api::volume::{
    CONDITION_ENGINE_READY, CONDITION_RECOVERY_HOLD, CONDITION_REDUNDANT, CONDITION_SCHEDULED, Robustness,
};
use addax_api::{Condition, ConditionStatus, Replica, VolumeStatus, condition};

use super::{Pass, integrity, revert};
use crate::model::action::{Action, Severity};
use crate::model::patch;

/// The events of a pass that tell of the volume itself.
pub(super) fn of(pass: &Pass<'_>) -> Vec<Action> {
    let mut events = Vec::new();
    let (Some(before), Some(after)) = (&pass.old.status, &pass.new.status) else {
        return events;
    };
    let mut tell = |severity, reason: &str, message: String| {
        events.push(patch::event(pass.old, severity, reason, message));
    };
    if before.state != after.state {
        let place = match after.current_node_id.as_str() {
            "" => String::new(),
            node if after.maintenance => format!(" (node {node}, for maintenance)"),
            node => format!(" (node {node})"),
        };
        let message = format!("{} → {}{place}", before.state.as_str(), after.state.as_str());
        tell(Severity::Normal, "StateChanged", message);
    }
    if let (None, Some(why)) = (unscheduled(before), unscheduled(after)) {
        tell(Severity::Warning, "Unschedulable", why.message.clone());
    }
    // Before there is a record nobody could have asked for its copies.
    if before.robustness != after.robustness && before.config.is_some() {
        let (severity, reason) = match after.robustness {
            Robustness::Healthy => (Severity::Normal, "Healthy"),
            Robustness::Unknown => (Severity::Normal, "Unknown"),
            Robustness::Degraded => (Severity::Warning, "Degraded"),
            Robustness::Faulted => (Severity::Warning, "Faulted"),
        };
        let why = [CONDITION_REDUNDANT, CONDITION_ENGINE_READY].map(|type_| condition::get(&after.conditions, type_));
        let why = why.into_iter().flatten().map(|found| format!("; {}", found.message));
        let message = format!("{} before{}", before.robustness.as_str(), why.collect::<String>());
        tell(severity, reason, message);
    }
    match (hold(before), hold(after)) {
        (None, Some(hold)) => tell(Severity::Warning, "RecoveryHold", hold.message.clone()),
        (Some(_), None) => {
            tell(
                Severity::Normal,
                "RecoveryHoldEnded",
                "the record can be relied on: the volume may be opened".to_owned(),
            );
        }
        _ => {}
    }
    events.extend(revert::event(pass.old, &pass.new));
    events.extend(integrity::event(pass.old, &pass.new));
    events
}

fn unscheduled(status: &VolumeStatus) -> Option<&Condition> {
    condition::get(&status.conditions, CONDITION_SCHEDULED).filter(|found| found.status == ConditionStatus::False)
}

fn hold(status: &VolumeStatus) -> Option<&Condition> {
    condition::get(&status.conditions, CONDITION_RECOVERY_HOLD).filter(|found| found.status == ConditionStatus::True)
}

/// A copy was lost, or has everything again. This follows the copy's own patch: after a conflict over a later one, the next pass
/// would see no change any more.
pub(super) fn of_replica(pass: &Pass<'_>, name: &str, old: &Replica, draft: &Replica) -> Option<Action> {
    let tell = |severity, reason, what: &str| {
        patch::event(pass.old, severity, reason, format!("copy {name} on node {} {what}", draft.spec.node_id))
    };
    if old.spec.failed_at.is_none() && draft.spec.failed_at.is_some() {
        let why = draft.spec.last_failure.as_ref().map_or("", |cause| &cause.message);
        let why = if why.is_empty() { String::new() } else { format!(": {why}") };
        return Some(tell(Severity::Warning, "ReplicaLost", &format!("is out of use{why}")));
    }
    // The first copies of a volume are no news.
    let began = pass.observed.replicas.of_volume(pass.name).any(|replica| replica.spec.last_healthy_at.is_some());
    (began && old.spec.last_healthy_at != draft.spec.last_healthy_at)
        .then(|| tell(Severity::Normal, "ReplicaRebuilt", "has every acknowledged write"))
}
