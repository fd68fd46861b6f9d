//! The plan of a SystemRestore. Its job downloads the document and creates the objects (see [`super::transfer`]).

use addax_api::backup::BackupState;
use addax_api::backup_target::suspended_message;
use addax_api::restore::RestorePhase;
use addax_api::system_restore::{CONDITION_READY, REASON_TARGET_SUSPENDED, SystemRestoreState, SystemRestoreStatus};
use addax_api::{ConditionStatus, ResourceExt, SystemRestore, Volume, condition};
use addax_plan::model::action::Severity;
use addax_proto::backup_v1::job::Task;
use tonic::Code;

use super::{LABEL_SYSTEM_BACKUP, some_of, state, stored_name};
use crate::observed::{is_deleted, name, uid};
use crate::plan::{Plan, after};

/// Condition of a SystemRestore: whether every object of the document was created or existed already.
pub const CONDITION_CREATED: &str = "ObjectsCreated";
/// Longest wait for the cache to show the created volumes, in seconds. A volume that is still absent was deleted.
const CACHE_SECONDS: i64 = 60;

type Step = (SystemRestoreState, &'static str, String);

/// Whether the restore has not ended.
pub fn is_active(restore: &SystemRestore) -> bool {
    let state = restore.status.as_ref().map(|status| status.state).unwrap_or_default();
    !is_deleted(restore) && matches!(state, SystemRestoreState::Pending | SystemRestoreState::Restoring)
}

/// Plans a SystemRestore.
pub fn plan_restore(plan: &mut Plan, restore: &str) {
    let Some(old) = plan.observed.system_restores.get(restore).filter(|restore| is_active(restore)) else { return };
    let mut new = old.clone();
    let status = new.status.get_or_insert_default();
    let (state, reason, message) = match status.state {
        SystemRestoreState::Pending => create_objects(plan, old),
        _ => follow_volumes(plan, old, status),
    };
    status.state = state;
    condition::set(
        &mut status.conditions,
        CONDITION_READY,
        state == SystemRestoreState::Completed,
        reason,
        &message,
        plan.now,
    );
    plan.update(old, &new);
    match state {
        SystemRestoreState::Completed => {
            plan.event(old, Severity::Normal, "SystemRestoreCompleted", "the system restore is complete".to_owned());
        }
        SystemRestoreState::Failed => plan.event(old, Severity::Warning, "SystemRestoreFailed", message),
        SystemRestoreState::Pending | SystemRestoreState::Restoring => {}
    }
}

fn create_objects(plan: &mut Plan, restore: &SystemRestore) -> Step {
    let id = uid(restore);
    let wanted = &restore.spec.system_backup;
    let Some(backup) = plan.observed.system_backups.get(wanted).filter(|backup| !is_deleted(*backup)) else {
        let message = format!("system backup {wanted} does not exist; run `addax system-backup ls` to see which do");
        return (SystemRestoreState::Pending, "WaitingForSystemBackup", message);
    };
    match state(backup) {
        BackupState::Completed => {}
        BackupState::Failed => {
            return (SystemRestoreState::Failed, "Unusable", format!("system backup {wanted} has failed"));
        }
        other => {
            let message = format!("system backup {wanted} is {}", other.as_str());
            return (SystemRestoreState::Pending, "WaitingForSystemBackup", message);
        }
    }
    let job = plan.job(id);
    if let Some(job) = job.filter(|job| job.failed_with(&[Code::InvalidArgument, Code::DataLoss, Code::NotFound])) {
        return (SystemRestoreState::Failed, "Unusable", job.error.clone());
    }
    let task = Task::GetSystemBackup(stored_name(backup).to_owned());
    if plan.is_due(id) && !plan.start_anywhere(id, &backup.spec.backup_target, task) {
        return (SystemRestoreState::Pending, "NoAgent", "no node is ready".to_owned());
    }
    (SystemRestoreState::Pending, "CreatingObjects", job.map(|job| job.error.clone()).unwrap_or_default())
}

fn follow_volumes(plan: &mut Plan, restore: &SystemRestore, status: &mut SystemRestoreStatus) -> Step {
    let is_ours = |volume: &&Volume| volume.labels().get(LABEL_SYSTEM_BACKUP) == Some(&restore.spec.system_backup);
    let mut restored = 0;
    let mut waiting = Vec::new();
    let mut failed = Vec::new();
    let mut error = String::new();
    for volume in plan.observed.volumes.iter().filter(is_ours).filter(|volume| !volume.is_being_erased()) {
        match volume.status.as_ref().and_then(|status| status.restore.as_ref()) {
            Some(state) if state.initialized || !state.restored_backup.is_empty() || volume.is_loading() => {
                restored += 1
            }
            state => {
                let has_failed = state.is_some_and(|state| state.phase == RestorePhase::Failed);
                if has_failed { &mut failed } else { &mut waiting }.push(name(volume));
                if let Some(state) = state.filter(|state| !state.error.is_empty()) {
                    error = format!("; volume {}: {}", name(volume), state.error);
                }
            }
        }
    }
    status.restored_volumes = restored.min(status.volumes);
    let suspended_target = |volume: &&str| {
        let from = plan.observed.volumes.get(volume)?.spec.from_backup.as_ref()?;
        plan.observed.target(&from.backup_target).filter(|target| target.spec.suspend).map(name)
    };
    if let Some([target, ..]) = waiting.iter().map(suspended_target).collect::<Option<Vec<_>>>().as_deref() {
        let message = format!("waiting for {}: {}", some_of(&waiting), suspended_message(target));
        return (SystemRestoreState::Restoring, REASON_TARGET_SUSPENDED, message);
    }
    if !waiting.is_empty() {
        return (
            SystemRestoreState::Restoring,
            "RestoringVolumes",
            format!("waiting for {}{error}", some_of(&waiting)),
        );
    }
    let created = condition::get(&status.conditions, CONDITION_CREATED);
    if !failed.is_empty() {
        return (SystemRestoreState::Failed, "VolumesFailed", format!("cannot restore {}{error}", some_of(&failed)));
    }
    if restored < status.volumes {
        let until =
            after(created.map_or(jiff::Timestamp::MIN, |created| created.last_transition_time.0), CACHE_SECONDS);
        if plan.now < until {
            plan.wake_at(until);
            return (SystemRestoreState::Restoring, "RestoringVolumes", String::new());
        }
        let message = format!("{} volumes were deleted before they were restored", status.volumes - restored);
        return (SystemRestoreState::Failed, "VolumesFailed", message);
    }
    match created.filter(|created| created.status != ConditionStatus::True) {
        Some(created) => (SystemRestoreState::Failed, "ObjectsFailed", created.message.clone()),
        None => (SystemRestoreState::Completed, "Completed", String::new()),
    }
}
