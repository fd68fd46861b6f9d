//! The I/O errors, the damaged lvols and the format of a disk (drives fail in parts, rule 35).
//!
//! *Invariants.* None of these makes a disk unready, so its intact replicas keep running and are rebuilt in place. An agent
//! is asked to upgrade a disk only while all nodes can open the new format. A request to delete a damaged lvol does not
//! outlive the lvol, whose ID can be reused.

use addax_api::node::{
    CONDITION_FORMAT_LIMITED, CONDITION_IO_ERRORS, CONDITION_METADATA_DAMAGED, DiskErrors, DiskSpec, DiskStatus,
    FORMAT_JOURNALED, FORMAT_REDUNDANT, FORMAT_SPDK, format_upgrade_obstacle,
};
use addax_api::reason::{DiskReason, FormatReason};
use addax_api::{Node, ResourceExt, condition};
use jiff::Timestamp;

use crate::health;
use crate::model::observed::{AgentDisk, DesiredDisk, Observed, Tabled};

/// Reason of the conditions `IOErrors` and `Schedulable` of a failing disk.
pub(super) const FAILING: &str = "Failing";
/// Maximum number of damaged lvols that a message names.
const NAMED_MAX: usize = 4;

/// Adds the requests of the spec to `desired`.
pub(super) fn with_requests(
    observed: &Observed,
    spec: &DiskSpec,
    seen: Option<&AgentDisk>,
    desired: DesiredDisk,
) -> DesiredDisk {
    // An agent of version 0.1 does not report the requests back, so they would be sent forever.
    if seen.is_none_or(|seen| seen.errors.is_none()) {
        return desired;
    }
    DesiredDisk {
        upgrade: spec.upgrade_to == FORMAT_REDUNDANT && format_upgrade_obstacle(observed.nodes.iter()).is_none(),
        clear_errors: spec.clear_errors.clone(),
        delete_damaged: spec.delete_damaged.clone(),
        ..desired
    }
}

/// Removes the IDs of lvols that are gone from `deleteDamaged`.
pub(super) fn forget_deleted(observed: &Observed, node: &mut Node) {
    let Some(agent) = observed.agent(&node.name_any()) else { return };
    for (disk, spec) in &mut node.spec.disks {
        if let Some(open) = agent.disks.get(disk).filter(|seen| !seen.format.is_empty()) {
            spec.delete_damaged.retain(|id| open.damaged.contains_key(id));
        }
    }
}

/// Whether the disk is being loaded, so that the agent still reports the obstacle of an earlier attempt. A failed load
/// stays the reason while it is retried.
pub(super) fn is_loading(seen: &AgentDisk) -> bool {
    let reason = DiskReason::parse(&seen.reason);
    !matches!(reason, None | Some(DiskReason::Corrupted | DiskReason::DeviceFailed))
        && seen.progress.as_ref().is_some_and(|progress| progress.operation == "loading")
}

/// Copies the agent's findings to the status, and sets their conditions.
pub(super) fn report(
    observed: &Observed,
    (node, disk): (&str, &str),
    spec: &DiskSpec,
    seen: &AgentDisk,
    status: &mut DiskStatus,
    now: Timestamp,
) {
    status.errors = seen.errors.clone().filter(|errors| *errors != DiskErrors::default());
    if !seen.format.is_empty() {
        status.format.clone_from(&seen.format);
        status.damaged.clone_from(&seen.damaged);
    }
    let arguments = format!("{node} {disk}");
    for (type_, found) in [
        (CONDITION_IO_ERRORS, errors(status, &arguments)),
        (CONDITION_METADATA_DAMAGED, damage(status, &arguments).or_else(|| missing(observed, node, disk))),
        (CONDITION_FORMAT_LIMITED, limits(observed, spec, seen, &status.format, &arguments)),
    ] {
        match found {
            Some((reason, message)) => condition::set(&mut status.conditions, type_, true, reason, &message, now),
            None => condition::remove(&mut status.conditions, type_),
        };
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

fn limits(
    observed: &Observed,
    spec: &DiskSpec,
    seen: &AgentDisk,
    format: &str,
    arguments: &str,
) -> Option<(&'static str, String)> {
    let (reason, next) = match format {
        FORMAT_SPDK => (
            FormatReason::SpdkFormat,
            format!("to change the format, run `addax disk evict {arguments}`, remove the disk and create it again"),
        ),
        _ if format != FORMAT_JOURNALED => return None,
        _ if spec.upgrade_to != FORMAT_REDUNDANT => (
            FormatReason::JournaledFormat,
            format!("when all nodes run 0.2 or later, run `addax disk upgrade {arguments}`"),
        ),
        _ if let Some(obstacle) = format_upgrade_obstacle(observed.nodes.iter()) => {
            (FormatReason::UpgradeBlocked, format!("the upgrade waits because {obstacle}"))
        }
        _ if seen.upgrade_error.is_empty() => (FormatReason::Upgrading, "the disk is being upgraded".to_owned()),
        _ => (FormatReason::UpgradeFailed, format!("the upgrade failed: {}", seen.upgrade_error)),
    };
    let message = format!(
        "the {format} format keeps a single copy of its metadata, needs atomic 4 KiB writes, has a fixed number of \
         metadata pages, and cannot record lost blocks; {next}"
    );
    Some((reason.as_str(), message))
}

#[cfg(test)]
mod tests {
    use addax_api::node::{CONDITION_READY, CONDITION_SCHEDULABLE, DamagedLvol};

    use super::*;
    use crate::model::action::{Action, AgentCall};
    use crate::node::plan;
    use crate::testing::builders::{agent, at, calls, node, observed};

    fn cluster() -> Observed {
        let mut seen = observed().with(node("n1").disk("d", 1 << 30)).with(agent("n1").known_disk("d", 1 << 30));
        step(&mut seen, |disk| {
            disk.errors = Some(DiskErrors::default());
            disk.format = FORMAT_JOURNALED.to_owned();
        });
        seen
    }

    /// Changes the agent's report, reconciles the node, and returns the reasons of the events.
    fn step(seen: &mut Observed, change: impl FnOnce(&mut AgentDisk)) -> Vec<String> {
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
            let counts = DiskErrors { reads, failing, ..DiskErrors::default() };
            assert_eq!(step(&mut seen, |disk| disk.errors = Some(counts)), events);
            let types = [CONDITION_READY, CONDITION_IO_ERRORS, CONDITION_SCHEDULABLE];
            assert_eq!(types.map(|type_| reason(&seen, type_)), ["Ready", errors, schedulable]);
        }
    }

    #[test]
    fn an_upgrade_needs_a_request_and_waits_for_all_nodes() {
        let mut seen = cluster().with(node("n2"));
        seen.agents.get_mut("n1").unwrap().data_plane = "addax-engine 0.2.0".to_owned();
        assert_eq!(reason(&seen, CONDITION_FORMAT_LIMITED), "JournaledFormat");
        seen.edit::<Node>("n1", |node| node.spec.disks.get_mut("d").unwrap().upgrade_to = FORMAT_REDUNDANT.to_owned());
        for (manager, plane, is_allowed) in
            [("0.1.0", "0.2.0", false), ("0.2.0", "0.1.3", false), ("0.10.0", "0.2.0", true)]
        {
            seen.edit::<Node>("n2", |node| {
                let status = node.status.get_or_insert_default();
                status.version = manager.to_owned();
                status.data_plane = format!("addax-engine {plane}");
            });
            step(&mut seen, |_| {});
            let upgrades = |call: &AgentCall| matches!(call, AgentCall::PutDisk { desired, .. } if desired.upgrade);
            assert_eq!(calls(&plan(&seen, "n1", at(0))).iter().any(upgrades), is_allowed);
            assert_eq!(
                reason(&seen, CONDITION_FORMAT_LIMITED),
                if is_allowed { "Upgrading" } else { "UpgradeBlocked" }
            );
        }
        step(&mut seen, |disk| disk.errors = None);
        assert_eq!(calls(&plan(&seen, "n1", at(0))), [], "an earlier agent is not asked");
        step(&mut seen, |disk| disk.format = FORMAT_REDUNDANT.to_owned());
        assert_eq!(reason(&seen, CONDITION_FORMAT_LIMITED), "");
    }

    #[test]
    fn a_request_to_delete_a_damaged_lvol_ends_with_the_lvol() {
        let mut seen = cluster();
        let damaged = [("0x1".to_owned(), DamagedLvol::default())].into();
        assert_eq!(step(&mut seen, |disk| disk.damaged = damaged), ["DiskMetadataDamaged"]);
        seen.edit::<Node>("n1", |node| node.spec.disks.get_mut("d").unwrap().delete_damaged = vec!["0x1".to_owned()]);
        for is_left in [true, false] {
            assert!(step(&mut seen, |disk| disk.damaged.retain(|_, _| is_left)).is_empty());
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
