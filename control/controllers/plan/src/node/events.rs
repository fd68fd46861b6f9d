//! Node events: changes of a node's readiness, and disk problems.
//!
//! While a node is down the state of its disks is unknown, which does not cause disk events.

use addax_api::node::{
    CONDITION_IO_ERRORS, CONDITION_LOW_SPACE, CONDITION_METADATA_DAMAGED, CONDITION_READY, DiskStatus,
};
use addax_api::reason::DiskReason;
use addax_api::{Condition, ConditionStatus, Node, condition};

use crate::model::action::{Action, Severity};
use crate::model::patch;

/// Returns the events for the transition from the stored status to the new one.
pub(super) fn of(old: &Node, new: &Node) -> Vec<Action> {
    let (Some(before), Some(after)) = (&old.status, &new.status) else { return Vec::new() };
    let ready = |conditions: &[Condition]| condition::get(conditions, CONDITION_READY).cloned();
    let mut events = Vec::new();
    let mut emit = |before: Option<Condition>, after: Option<Condition>, what: &str, reasons: (&str, &str)| {
        let (Some(before), Some(after)) = (before, after) else { return };
        if before.status == after.status
            || [&before, &after].iter().any(|condition| condition.reason == DiskReason::NoDiskInfo)
        {
            return;
        }
        let (severity, reason, message) = match after.status {
            ConditionStatus::True => (Severity::Normal, reasons.0, format!("{what} is ready")),
            _ => (Severity::Warning, reasons.1, format!("{what} is not ready: {} ({})", after.message, after.reason)),
        };
        events.push(patch::event(old, severity, reason, message));
    };
    emit(ready(&before.conditions), ready(&after.conditions), "the node", ("NodeReady", "NodeNotReady"));
    for (disk, status) in &after.disk_status {
        let before = before.disk_status.get(disk).and_then(|status| ready(&status.conditions));
        emit(before, ready(&status.conditions), &format!("disk {disk}"), ("DiskReady", "DiskNotReady"));
    }
    let low = |disk: Option<&DiskStatus>| {
        let found = condition::get(&disk?.conditions, CONDITION_LOW_SPACE)?;
        (found.status == ConditionStatus::True).then(|| found.clone())
    };
    for (disk, status) in &after.disk_status {
        let was = low(before.disk_status.get(disk)).map(|found| found.reason);
        if let Some(now) = low(Some(status)).filter(|now| was.as_ref() != Some(&now.reason)) {
            events.push(patch::event(old, Severity::Warning, "DiskLowSpace", format!("disk {disk}: {}", now.message)));
        }
        let earlier = before.disk_status.get(disk);
        let message =
            |disk: &DiskStatus, type_| condition::get(&disk.conditions, type_).map(|found| found.message.clone());
        let has_new_errors =
            earlier.and_then(|disk| message(disk, CONDITION_IO_ERRORS)) != message(status, CONDITION_IO_ERRORS);
        let has_new_damage = earlier.and_then(|disk| message(disk, CONDITION_METADATA_DAMAGED)).is_none()
            || status.damaged.keys().any(|id| earlier.is_none_or(|disk| !disk.damaged.contains_key(id)));
        for (is_new, type_, reason) in [
            (has_new_errors, CONDITION_IO_ERRORS, "DiskIOErrors"),
            (has_new_damage, CONDITION_METADATA_DAMAGED, "DiskMetadataDamaged"),
        ] {
            if let Some(message) = message(status, type_).filter(|_| is_new) {
                events.push(patch::event(old, Severity::Warning, reason, format!("disk {disk}: {message}")));
            }
        }
    }
    events
}

#[cfg(test)]
mod tests {
    use addax_proto::engine_v1::FileSystem;

    use crate::model::action::Action;
    use crate::node::plan;
    use crate::testing::builders::{agent, at, node, observed};

    const GIB: i64 = 1 << 30;

    #[test]
    fn a_nearly_full_disk_or_file_system_is_reported_once() {
        let seen = observed().with(node("n1").disk("d", 100 * GIB)).with(agent("n1").known_disk("d", 100 * GIB));
        let mut seen = seen.apply(&plan(&seen, "n1", at(0)));
        for (used, around, advice) in [
            (10, 500, None),
            (10, 5, Some("free space in that file system")),
            (10, 4, None),
            (97, 500, Some("add or enlarge a disk")),
        ] {
            let disk = seen.agents.get_mut("n1").unwrap().disks.get_mut("d").unwrap();
            disk.used_bytes = used << 30;
            disk.available_bytes = (100 - used).min(around) << 30;
            disk.file_system = Some(FileSystem { size_bytes: 1000 << 30, available_bytes: around << 30 });
            let actions = plan(&seen, "n1", at(1));
            let event = actions.iter().find_map(|action| match action {
                Action::Event { reason, message, .. } if reason == "DiskLowSpace" => Some(message),
                _ => None,
            });
            assert_eq!(event.is_some(), advice.is_some(), "{used} {around}");
            assert!(event.zip(advice).is_none_or(|(event, advice)| event.contains(advice)), "{event:?}");
            seen = seen.apply(&actions);
        }
    }

    #[test]
    fn a_disk_problem_is_reported_once_and_a_lost_node_causes_no_disk_events() {
        let reasons = |actions: &[Action]| -> Vec<String> {
            let reason = |action: &Action| match action {
                Action::Event { reason, .. } => Some(reason.clone()),
                _ => None,
            };
            actions.iter().filter_map(reason).collect()
        };
        let seen = observed().with(node("n1").disk("d", 100 * GIB)).with(agent("n1").known_disk("d", 100 * GIB));
        let seen = seen.apply(&plan(&seen, "n1", at(0)));
        let mut broken = seen.clone();
        let disk = broken.agents.get_mut("n1").unwrap().disks.get_mut("d").unwrap();
        disk.reason = "DeviceRemoved".to_owned();
        disk.message = "no such device".to_owned();
        let actions = plan(&broken, "n1", at(1));
        assert_eq!(reasons(&actions), ["DiskNotReady"]);
        let broken = broken.apply(&actions);
        assert_eq!(reasons(&plan(&broken, "n1", at(2))), [""; 0]);
        let mut silent = seen.clone();
        silent.agents.clear();
        let actions = plan(&silent, "n1", at(1));
        assert_eq!(reasons(&actions), ["NodeNotReady"]);
        let mut back = silent.apply(&actions);
        back.agents = seen.agents.clone();
        assert_eq!(reasons(&plan(&back, "n1", at(2))), ["NodeReady"]);
    }
}
