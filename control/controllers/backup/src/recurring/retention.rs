//! Selects the backups and system backups that a recurring job deletes.
//!
//! *Invariants.* A job deletes only what it created in this cluster, in its current target. It never deletes a backup
//! that a listing found, because another cluster with a job of the same name may own it, or a backup of an earlier
//! volume of the same name. The exception is a backup that an operator has handed over, once one of the job's volumes
//! continues it. Complete backups are deleted only after a newer one has completed. The newest complete
//! backup, and every backup that a remaining system backup refers to, is kept. A corrupt or unavailable backup may be
//! all that is left of its data, so it is kept until the volume has a newer backup that can be restored.

use std::cmp::Reverse;

use addax_api::backup::{BackupState, DeletionPolicy, LABEL_HANDED_OVER};
use addax_api::recurring_job::LABEL_TAKEN_BY;
use addax_api::{Backup, RecurringJob, ResourceExt, SystemBackup, Volume};
use addax_plan::recurring::exceeds;
use jiff::Timestamp;

use super::{is_unfinished, run_number, target_of};
use crate::history;
use crate::observed::{Observed, is_deleted, name, uid};
use crate::plan::Plan;
use crate::system::{self, created_at, newest_backup, taken_at, volume_backup};

/// Number of failed backups per job and volume that may wait for an unreachable target to delete their partial data.
const WAITING_MAX: usize = 3;
/// Annotation of a Backup that was unfinished or still needed when its system backup expired: the UID of the job.
const EXPIRED_BY: &str = "addax.io/expired-by";

fn is_by(job: &RecurringJob, object: &impl ResourceExt) -> bool {
    object.labels().get(LABEL_TAKEN_BY).is_some_and(|creator| creator == name(job))
}

fn set_policy(plan: &mut Plan, old: &Backup, policy: DeletionPolicy) {
    let mut new = old.clone();
    new.spec.deletion_policy = policy;
    plan.update(old, &new);
    // Without the finalizer, the object would be gone before the catalog could delete its data.
    plan.hold(old, true);
    plan.delete(old);
}

/// Applies the job's retention to the volume's backups, after the backup `latest` has completed or failed.
pub fn prune_backups(plan: &mut Plan, job: &RecurringJob, volume: &Volume, latest: &Backup) {
    let observed = plan.observed;
    let target = latest.spec.backup_target.as_str();
    let is_own = |backup: &&Backup| {
        // A backup that failed before it began has no volume UID, and no data.
        let is_of_volume = backup.volume_uid() == volume.uuid()
            || (backup.volume_uid().is_empty() && backup.state() == BackupState::Failed);
        is_by(job, *backup) && is_of_volume && backup.spec.stored_name.is_empty() && backup.spec.backup_target == target
    };
    let mut earlier: Vec<&Backup> =
        observed.backups.of(name(volume)).filter(is_own).filter(|backup| name(*backup) != name(latest)).collect();
    earlier.sort_by_key(|backup| Reverse(backup.creation_timestamp()));

    let failed = earlier.iter().filter(|backup| backup.state() == BackupState::Failed);
    let (waiting, failed): (Vec<&Backup>, Vec<&Backup>) = failed.partition(|backup| is_deleted(**backup));
    waiting.iter().skip(WAITING_MAX).for_each(|backup| set_policy(plan, backup, DeletionPolicy::Retain));
    let has_newer = system::is_restorable(latest) && latest.volume_uid() == volume.uuid();
    // The upload of a failed backup may have completed unnoticed. `Retain` removes only an unfinished upload.
    let policy = if has_newer { DeletionPolicy::Delete } else { DeletionPolicy::Retain };
    failed.iter().for_each(|backup| set_policy(plan, backup, policy));
    if !has_newer {
        return;
    }
    let systems: Vec<&SystemBackup> = observed.system_backups.of(target).collect();
    let needed = referenced(observed, &systems, name(volume), volume.uuid());
    let complete = history::of_objects(earlier.iter().copied().filter(|backup| !is_deleted(*backup)), "");
    let own = complete.of(volume.uuid()).into_iter().rev().map(|entry| entry.backup);
    let inherited = handed_over(observed, job, latest).into_iter().filter(|backup| !is_own(backup));
    for (backup, newer) in own.chain(inherited).zip(1..) {
        let is_needed = || match backup.volume_uid() {
            uuid if uuid == volume.uuid() => needed.contains(&name(backup)),
            uuid => referenced(observed, &systems, &backup.spec.volume, uuid).contains(&name(backup)),
        };
        if exceeds(job, newer, taken_at(backup), plan.now) && !is_needed() {
            set_policy(plan, backup, DeletionPolicy::Delete);
        }
    }
}

/// The backups of a job of this name that were handed over, and that `latest` continues for the same claim or volume name.
/// The newest comes first. A copy of a volume continues its backups too, but does not replace them.
fn handed_over<'a>(observed: &'a Observed, job: &RecurringJob, latest: &Backup) -> Vec<&'a Backup> {
    let Some(newest) = latest.history_entry().map(|entry| entry.identity) else { return Vec::new() };
    let claim = latest.claim();
    let is_candidate = |backup: &&Backup| {
        backup.labels().contains_key(LABEL_HANDED_OVER)
            && is_by(job, *backup)
            && backup.spec.backup_target == latest.spec.backup_target
            && backup.state() == BackupState::Completed
            && !is_deleted(*backup)
            && (backup.spec.volume == latest.spec.volume || (claim.is_some() && backup.claim() == claim))
    };
    let entries = observed.backups.iter().filter(is_candidate).filter_map(Backup::history_entry);
    let mut entries: Vec<_> = entries.filter(|entry| newest.descends_from(&entry.identity)).collect();
    entries.sort_by_key(|entry| {
        let distance = newest.ancestors.iter().position(|point| point.volume_uid == entry.identity.volume_uid);
        (distance, Reverse(entry.identity.sequence))
    });
    entries.into_iter().map(|entry| entry.backup).collect()
}

/// Names of the volume's backups that the system backups refer to.
fn referenced<'a>(observed: &'a Observed, systems: &[&SystemBackup], volume: &str, uuid: &str) -> Vec<&'a str> {
    let kept = systems.iter().filter(|system| !is_deleted(**system) && system::state(system) != BackupState::Failed);
    let backups = kept.flat_map(|system| {
        let pinned = observed.backups.of(volume).filter(move |backup| system::is_pinned(backup, system));
        // Times only approximate the choice of a system backup that is unfinished, or that has pinned nothing.
        pinned.chain(system::backup_for(observed, system, volume, uuid, created_at(system).unwrap_or(Timestamp::MAX)))
    });
    backups.map(name).collect()
}

/// Whether the target has a newer backup of the same volume that can be restored.
fn has_successor(observed: &Observed, backup: &Backup) -> bool {
    let order = |backup: &Backup| {
        let identity = backup.status.as_ref().and_then(|status| status.identity.as_ref());
        (identity.map_or(0, |identity| identity.sequence), backup.creation_timestamp())
    };
    let spec = &backup.spec;
    let newest = newest_backup(observed, &spec.backup_target, &spec.volume, backup.volume_uid(), Timestamp::MAX);
    // The history has already ordered the backups that can be restored.
    newest.is_some_and(|newest| {
        name(newest) != name(backup) && (system::is_restorable(backup) || order(newest) > order(backup))
    })
}

/// Deletes a backup that an expired system backup made. The upload of a failed backup may have completed unnoticed.
fn expire(plan: &mut Plan, backup: &Backup) {
    let policy = if backup.state() == BackupState::Failed { DeletionPolicy::Retain } else { DeletionPolicy::Delete };
    set_policy(plan, backup, policy);
}

/// The system backups that the job has created in its current target.
pub fn system_backups_of<'a>(observed: &'a Observed, job: &RecurringJob) -> impl Iterator<Item = &'a SystemBackup> {
    let is_own = move |backup: &&SystemBackup| is_by(job, *backup) && backup.spec.stored_name.is_empty();
    observed.system_backups.of(target_of(job)).filter(is_own).filter(|backup| !is_deleted(*backup))
}

/// Applies the job's retention to its system backups, and to the volume backups that those made.
pub fn prune_system_backups(plan: &mut Plan, job: &RecurringJob) {
    let observed = plan.observed;
    let target = target_of(job);
    let mut own: Vec<&SystemBackup> = system_backups_of(observed, job).collect();
    own.sort_by_key(|backup| Reverse((run_number(job, backup), backup.creation_timestamp(), created_at(backup))));
    let in_state = |state| own.iter().copied().filter(move |backup| system::state(backup) == state);
    let Some(latest) = own.first() else { return };
    let mut expired: Vec<&SystemBackup> =
        in_state(BackupState::Failed).filter(|backup| name(*backup) != name(*latest)).collect();
    if let Some(now) = created_at(latest).filter(|_| system::state(latest) == BackupState::Completed) {
        let complete = in_state(BackupState::Completed).enumerate();
        expired.extend(complete.filter(|(newer, old)| exceeds(job, *newer, created_at(old), now)).map(|(_, old)| old));
    }
    let is_kept = |backup: &&SystemBackup| expired.iter().all(|other| name(*other) != name(*backup));
    let kept: Vec<&SystemBackup> = observed.system_backups.of(target).filter(is_kept).collect();
    let is_needed = |backup: &Backup| {
        let volume = backup.spec.volume.as_str();
        let uuid = backup.volume_uid();
        is_unfinished(backup.state())
            || (backup.state() != BackupState::Failed && !has_successor(observed, backup))
            || referenced(observed, &kept, volume, uuid).contains(&name(backup))
    };
    if expired.is_empty() {
        return;
    }
    let is_left_over = |backup: &&Backup| {
        let is_own = backup.annotations().get(EXPIRED_BY).is_some_and(|owner| owner == uid(job));
        is_own && backup.spec.backup_target == target && !is_deleted(*backup)
    };
    for backup in observed.backups.iter().filter(is_left_over).filter(|backup| !is_needed(backup)) {
        expire(plan, backup);
    }
    for old in expired.iter().copied() {
        for volume in observed.backups.groups() {
            let Some(backup) =
                volume_backup(observed, old, volume).filter(|backup| !is_deleted(*backup) && !is_left_over(backup))
            else {
                continue;
            };
            if is_needed(backup) {
                let mut new = backup.clone();
                new.annotations_mut().insert(EXPIRED_BY.to_owned(), uid(job).to_owned());
                plan.update(backup, &new);
            } else {
                expire(plan, backup);
            }
        }
        let mut new = old.clone();
        new.spec.deletion_policy = DeletionPolicy::Delete;
        plan.update(old, &new);
        plan.delete(old);
    }
}
