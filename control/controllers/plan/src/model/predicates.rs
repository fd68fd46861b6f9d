//! Read-only predicates on volumes and replicas, shared by the plans of several kinds.

use addax_api::placement::Isolation;
use addax_api::restore::{RestorePhase, Standby};
use addax_api::setting::Settings;
use addax_api::volume::{
    CONDITION_ACCESSIBLE, CONDITION_ENGINE_CURRENT, CONDITION_ENGINE_READY, CONDITION_INITIALIZED, CONDITION_LOCAL,
    CONDITION_RECOVERY_HOLD, CONDITION_REMOVAL_PENDING, CONDITION_REPLICAS_READY, CONDITION_SCHEDULED, Origin,
    Robustness, VolumeState,
};
use addax_api::volume_attachment::{Ticket, TicketType};
use addax_api::{ConditionStatus, InstanceState, Replica, ResourceExt, Volume, VolumeStatus, condition};

/// The finalizer with which Kubernetes marks a foreground cascading deletion.
pub(crate) const FINALIZER_FOREGROUND: &str = "foregroundDeletion";

/// Whether the volume was deleted with orphan propagation, and the garbage collector has yet to release its dependents.
pub(crate) fn is_orphaning(volume: &Volume) -> bool {
    volume.finalizers().iter().any(|finalizer| finalizer == "orphan")
}

/// Whether this Volume object owns the replica. A restored Replica may refer to an earlier object of the same name.
pub(crate) fn owns(volume: &Volume, replica: &Replica) -> bool {
    let uid = volume.uid().unwrap_or_default();
    replica.owner_references().iter().any(|owner| !uid.is_empty() && owner.uid == uid)
}

/// The current state of a replica.
pub(crate) fn state_of(replica: &Replica) -> InstanceState {
    replica.status.as_ref().map_or(InstanceState::Stopped, |status| status.current_state)
}

/// The message of the volume's recovery hold, if it is on hold.
pub fn held(volume: &Volume) -> Option<&str> {
    let conditions = volume.status.as_ref().map_or(&[][..], |status| &status.conditions);
    let hold = condition::get(conditions, CONDITION_RECOVERY_HOLD)?;
    condition::is_true(conditions, CONDITION_RECOVERY_HOLD).then_some(hold.message.as_str())
}

/// Whether the volume's membership record has not been checked since the restore that set this recovery generation. Such a
/// volume is on hold even before its manager reports that.
pub fn predates_restore(volume: &Volume, generation: u32) -> bool {
    volume.status.as_ref().is_some_and(|status| status.config.is_some() && status.recovery_generation < generation)
}

/// Whether the ticket may attach the volume. Hosts wait for a restore, and for the import of another node's file.
/// A restore does not delay a deletion.
pub(crate) fn is_eligible(volume: &Volume, ticket: &Ticket) -> bool {
    match ticket.type_ {
        TicketType::Restore => !volume.is_being_erased(),
        type_ if type_.is_for_hosts() => !volume.is_restoring() && source_obstacle(volume, &ticket.node_id).is_none(),
        _ => true,
    }
}

/// Why the volume cannot be served by this node while it imports its source; `None` if it can.
pub fn source_obstacle(volume: &Volume, node: &str) -> Option<String> {
    let source = volume.source_node().filter(|source| *source != node)?;
    Some(format!(
        "the volume imports a file or a socket of node {source}, so only that node can serve it until the load ends; \
         `addax volume show {}` shows the progress",
        volume.name_any()
    ))
}

/// Why the contents of the volume cannot be captured or replaced yet; `None` unless it is loading.
pub fn loading_obstacle(volume: &Volume) -> Option<String> {
    volume.is_loading().then(|| {
        format!(
            "waiting until the volume has copied all data from its source; `addax volume show {}` shows the progress",
            volume.name_any()
        )
    })
}

/// Why the state of the volume allows no snapshot or backup, possibly for a long time.
pub fn capture_obstacle(volume: &Volume) -> Option<&'static str> {
    let status = volume.status.as_ref()?;
    match status.robustness {
        _ if volume.is_loading() => Some("the volume is still copying data from its source"),
        _ if held(volume).is_some() => Some("the volume is on recovery hold"),
        _ if status.state == VolumeState::Creating => Some("the volume is still being created"),
        Robustness::Faulted => Some("the volume is faulted"),
        Robustness::Unknown if status.config.is_some() => Some("the state of the volume is unknown"),
        _ => None,
    }
}

/// Why a restore prevents the use of the volume, and what to do; `None` if it does not.
pub fn restore_obstacle(volume: &Volume) -> Option<String> {
    if !volume.is_restoring() {
        return None;
    }
    let name = volume.name_any();
    let status = volume.status.as_ref().and_then(|status| status.restore.as_ref());
    let error = status.filter(|status| !status.error.is_empty()).map(|status| format!(" ({})", status.error));
    let error = error.unwrap_or_default();
    let is_standby = volume.is_standby() && volume.spec.standby == Some(Standby::Follow);
    let is_import = matches!(volume.spec.origin(), Origin::Import(_));
    Some(match status.map(|status| status.phase) {
        Some(RestorePhase::Failed) if is_import => {
            format!("the import of the volume failed{error}; delete the volume, and import the source again")
        }
        Some(RestorePhase::Failed) => {
            format!("the restore of the volume failed{error}; delete the volume, and restore another backup")
        }
        _ if is_standby => format!("the volume is a standby volume; to use it, run `addax volume activate {name}`"),
        _ if is_import && !status.is_some_and(|status| status.initialized) => {
            format!("the import of the volume has not begun{error}; `addax volume show {name}` shows the progress")
        }
        _ => {
            format!("the volume is being restored from a backup{error}; `addax volume show {name}` shows the progress")
        }
    })
}

/// Whether an operator has requested the deletion of the quarantined replica.
pub(crate) fn is_purging(status: &VolumeStatus, replica: &str) -> bool {
    status.quarantined.iter().any(|quarantined| quarantined.replica == replica && quarantined.purging)
}

/// Whether a revert to the snapshot is in progress.
pub(crate) fn is_reverting_to(volume: &Volume, uuid: &str) -> bool {
    let revert = volume.status.as_ref().and_then(|status| status.reverting());
    revert.is_some_and(|revert| !uuid.is_empty() && revert.snapshot_uuid == uuid)
}

/// Whether the volume's next engine gets a dedicated process.
pub(crate) fn wants_own_process(volume: &Volume, settings: &Settings) -> bool {
    !volume.spec.engine_image.is_empty()
        || volume.spec.isolation.unwrap_or(settings.engine_isolation) == Isolation::Volume
}

/// Why the volume cannot be attached or detached yet, according to its conditions.
pub fn attachment_obstacle(volume: &Volume) -> Option<&str> {
    let is_creating = volume.status.as_ref()?.state == VolumeState::Creating;
    let is_strict = volume.spec.data_locality == addax_api::placement::DataLocality::StrictLocal;
    let types = [
        is_creating.then_some(CONDITION_SCHEDULED),
        Some(CONDITION_INITIALIZED),
        Some(CONDITION_REPLICAS_READY),
        Some(CONDITION_ENGINE_READY),
        Some(CONDITION_ACCESSIBLE),
        is_strict.then_some(CONDITION_LOCAL),
        Some(CONDITION_ENGINE_CURRENT),
    ];
    let conditions = &volume.status.as_ref()?.conditions;
    let mut failing = types.into_iter().filter_map(|type_| condition::get(conditions, type_?));
    let failing = failing.find(|found| found.status == ConditionStatus::False && !found.message.is_empty());
    held(volume).or(failing.map(|found| found.message.as_str()))
}

/// Why a replica that has to leave the volume is still part of it, according to the volume's conditions.
pub fn removal_obstacle(volume: &Volume) -> Option<&str> {
    let conditions = &volume.status.as_ref()?.conditions;
    let found = [CONDITION_RECOVERY_HOLD, CONDITION_REMOVAL_PENDING].map(|type_| condition::get(conditions, type_));
    found.into_iter().flatten().next().map(|found| found.message.as_str()).or_else(|| attachment_obstacle(volume))
}

pub(crate) fn record_names(volume: &Volume, replica: &str) -> bool {
    let config = volume.status.as_ref().and_then(|status| status.config.as_ref());
    config.is_some_and(|config| config.names(replica))
}
