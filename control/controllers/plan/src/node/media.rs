//! The I/O errors and the damaged lvols of a disk (drives fail in parts, rule 35).
//!
//! *Invariants.* None of these makes a disk unready, so its intact replicas keep running and are rebuilt in place. A request
//! to delete a damaged lvol does not outlive the lvol, whose ID can be reused.

use addax_api::node::{
    CONDITION_IO_ERRORS, CONDITION_METADATA_DAMAGED, DamagedLvol, DiskErrors, DiskProgress, DiskStatus, SmartHealth,
};
use addax_api::reason::DiskReason;
use addax_api::{Node, ResourceExt, condition};
use addax_proto::engine_v1 as pb;
use jiff::Timestamp;

use crate::health;
use crate::model::message::signed;
use crate::model::observed::{Observed, Tabled};

/// Reason of the conditions `IOErrors` and `Schedulable` of a failing disk.
pub(super) const FAILING: &str = "Failing";
/// Maximum number of damaged lvols that a message names.
const NAMED_MAX: usize = 4;

/// Removes the IDs of lvols that are gone from `deleteDamaged`.
pub(super) fn forget_deleted(observed: &Observed, node: &mut Node) {
    let Some(agent) = observed.agent(&node.name_any()) else { return };
    for (disk, spec) in &mut node.spec.disks {
        if let Some(open) = agent.disks.get(disk).filter(|seen| !seen.format.is_empty()) {
            spec.delete_damaged.retain(|id| open.damaged.iter().any(|lvol| lvol.id == *id));
        }
    }
}

/// Whether the disk is being loaded, so that the agent still reports the obstacle of an earlier attempt. A failed load
/// stays the reason while it is retried.
pub(super) fn is_loading(seen: &pb::Disk) -> bool {
    let reason = DiskReason::parse(&seen.reason);
    !matches!(reason, None | Some(DiskReason::Corrupted | DiskReason::DeviceFailed))
        && seen.progress.as_ref().is_some_and(|progress| progress.operation == "loading")
}

/// Copies the agent's findings to the status, and sets their conditions.
pub(super) fn report(
    observed: &Observed,
    (node, disk): (&str, &str),
    seen: &pb::Disk,
    status: &mut DiskStatus,
    now: Timestamp,
) {
    status.errors = seen.errors.clone().map(error_counts).filter(|errors| *errors != DiskErrors::default());
    if !seen.format.is_empty() {
        status.format.clone_from(&seen.format);
        let damaged = |lvol: pb::DamagedLvol| (lvol.id, DamagedLvol { name: lvol.name, reason: lvol.reason });
        status.damaged = seen.damaged.iter().cloned().map(damaged).collect();
    }
    let arguments = format!("{node} {disk}");
    for (type_, found) in [
        (CONDITION_IO_ERRORS, errors(status, &arguments)),
        (CONDITION_METADATA_DAMAGED, damage(status, &arguments).or_else(|| missing(observed, node, disk))),
    ] {
        match found {
            Some((reason, message)) => condition::set(&mut status.conditions, type_, true, reason, &message, now),
            None => condition::remove(&mut status.conditions, type_),
        };
    }
}

/// Returns the progress of the disk's long operation, if one is running.
pub(super) fn progress(seen: &pb::Disk) -> Option<DiskProgress> {
    let pb::DiskProgress { operation, percent, requests } = seen.progress.clone()?;
    Some(DiskProgress { operation, percent, requests: signed(requests) })
}

/// Converts the health of a drive for the status.
pub(super) fn smart_health(smart: pb::SmartHealth) -> SmartHealth {
    SmartHealth {
        model: smart.model,
        firmware: smart.firmware,
        critical_warnings: smart.critical_warnings,
        temperature_celsius: smart.temperature_celsius,
        available_spare: smart.available_spare_percent.into(),
        percentage_used: smart.percentage_used.into(),
        media_errors: signed(smart.media_errors),
        unsafe_shutdowns: signed(smart.unsafe_shutdowns),
    }
}

fn error_counts(errors: pb::DiskErrors) -> DiskErrors {
    DiskErrors {
        reads: signed(errors.reads),
        writes: signed(errors.writes),
        flushes: signed(errors.flushes),
        repaired_pages: signed(errors.repaired_pages),
        failing: errors.failing,
        cleared: errors.cleared,
    }
}

fn errors(status: &DiskStatus, arguments: &str) -> Option<(&'static str, String)> {
    let errors = status.errors.as_ref().filter(|errors| errors.total() > 0)?;
    // The message omits the counts, because each new message causes an event.
    let kinds = errors.by_kind().into_iter().filter(|(_, count)| *count > 0).map(|(kind, _)| kind);
    let kinds = kinds.collect::<Vec<_>>().join(", ");
    let clear = format!("`addax disk clear-errors {arguments}`");
    Some(match errors.failing {
        true => (
            FAILING,
            format!(
                "the disk has had repeated or unrecoverable I/O errors ({kinds}) and gets no new replicas; run `addax disk evict \
                 {arguments}` and replace the drive, or fix the cause and run {clear}"
            ),
        ),
        false => (
            "IsolatedErrors",
            format!(
                "the disk has had isolated I/O errors ({kinds}) and stays in use; check the kernel log and the drive's \
                 SMART data, and reset the counts with {clear}"
            ),
        ),
    })
}

fn damage(status: &DiskStatus, arguments: &str) -> Option<(&'static str, String)> {
    let names = status.damaged.iter().map(|(id, lvol)| if lvol.name.is_empty() { id } else { &lvol.name });
    let names = names.take(NAMED_MAX).cloned().reduce(|list, name| format!("{list}, {name}"))?;
    let more = if status.damaged.len() > NAMED_MAX { " and others" } else { "" };
    let message = format!(
        "the metadata of these lvols is damaged: {names}{more}. Their replicas have failed, and are replaced if another \
         replica is in sync; run `addax disk delete-damaged {arguments}` to delete the lvols that remain"
    );
    Some(("DamagedLvols", message))
}

/// An lvol whose root page is lost leaves no trace in its lvstore, so only its replica shows the damage.
fn missing(observed: &Observed, node: &str, disk: &str) -> Option<(&'static str, String)> {
    let replica = observed
        .replicas
        .on_node(node)
        .find(|one| one.spec.disk_id == disk && !one.is_deleting() && health::is_damaged(one))?;
    let message = format!(
        "replica {} has lost an lvol, and is replaced if another replica is in sync; see `addax volume show {}`",
        replica.name_any(),
        replica.spec.volume_name
    );
    Some(("MissingLvols", message))
}

#[cfg(test)]
mod tests {
    use addax_api::node::{CONDITION_READY, CONDITION_SCHEDULABLE, FORMAT_REDUNDANT};

    use super::*;
    use crate::model::action::Action;
    use crate::node::plan;
    use crate::testing::builders::{agent, at, node, observed};

    fn cluster() -> Observed {
        let mut seen = observed().with(node("n1").disk("d", 1 << 30)).with(agent("n1").known_disk("d", 1 << 30));
        step(&mut seen, |disk| {
            disk.errors = Some(pb::DiskErrors::default());
            disk.format = FORMAT_REDUNDANT.to_owned();
        });
        seen
    }

    /// Changes the agent's report, reconciles the node, and returns the reasons of the events.
    fn step(seen: &mut Observed, change: impl FnOnce(&mut pb::Disk)) -> Vec<String> {
        change(seen.agents.get_mut("n1").unwrap().disks.get_mut("d").unwrap());
        let actions = plan(seen, "n1", at(0));
        *seen = seen.apply(&actions);
        let reason = |action| if let Action::Event { reason, .. } = action { Some(reason) } else { None };
        actions.into_iter().filter_map(reason).collect()
    }

    fn reason<'a>(seen: &'a Observed, type_: &str) -> &'a str {
        let status = &seen.nodes.get("n1").unwrap().status.as_ref().unwrap().disk_status["d"];
        condition::get(&status.conditions, type_).map_or("", |found| &found.reason)
    }

    #[test]
    fn rule_35_only_a_failing_disk_is_unschedulable_and_it_stays_ready() {
        let mut seen = cluster();
        for (reads, failing, events, errors, schedulable) in [
            (1, false, &["DiskIOErrors"][..], "IsolatedErrors", "Schedulable"),
            (900, false, &[], "IsolatedErrors", "Schedulable"),
            (910, true, &["DiskIOErrors"], FAILING, FAILING),
            (0, false, &[], "", "Schedulable"),
        ] {
            let counts = pb::DiskErrors { reads, failing, ..Default::default() };
            assert_eq!(step(&mut seen, |disk| disk.errors = Some(counts)), events);
            let types = [CONDITION_READY, CONDITION_IO_ERRORS, CONDITION_SCHEDULABLE];
            assert_eq!(types.map(|type_| reason(&seen, type_)), ["Ready", errors, schedulable]);
        }
    }

    #[test]
    fn a_request_to_delete_a_damaged_lvol_ends_with_the_lvol() {
        let mut seen = cluster();
        let damaged = vec![pb::DamagedLvol { id: "0x1".to_owned(), ..Default::default() }];
        assert_eq!(step(&mut seen, |disk| disk.damaged = damaged), ["DiskMetadataDamaged"]);
        seen.edit::<Node>("n1", |node| node.spec.disks.get_mut("d").unwrap().delete_damaged = vec!["0x1".to_owned()]);
        for is_left in [true, false] {
            assert!(step(&mut seen, |disk| disk.damaged.retain(|_| is_left)).is_empty());
            assert_eq!(seen.nodes.get("n1").unwrap().spec.disks["d"].delete_damaged.len(), usize::from(is_left));
        }
    }

    #[test]
    fn a_disk_that_is_being_loaded_is_starting_unless_the_last_load_failed() {
        let mut seen = cluster();
        for (reported, shown) in [("DataPlaneDown", "Starting"), ("Corrupted", "Corrupted"), ("", "Ready")] {
            step(&mut seen, |disk| {
                disk.reason = reported.to_owned();
                disk.progress.get_or_insert_default().operation = "loading".to_owned();
            });
            assert_eq!(reason(&seen, CONDITION_READY), shown);
        }
    }
}
