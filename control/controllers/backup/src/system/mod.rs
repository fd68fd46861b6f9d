//! System backups and system restores.
//!
//! A system backup first backs up the volumes, and then stores one [document](document). A system restore downloads the
//! document, creates its objects, and waits for the ordinary restores of the volumes.
//!
//! *Failures.* A volume whose backup fails does not fail the system backup, which then refers to the volume's newest
//! earlier backup and reports the volume. Both operations can be repeated from the start after a crash.
//! The same applies to a volume whose state allows no backup, and to one that would delay the next run of the job. The
//! backup of such a volume continues, and later system backups use it. A backing image delays only its own volumes, and
//! only while its backup advances. The target's status reports a system backup that fails.

mod document;
mod restore;
#[cfg(test)]
mod tests;
mod transfer;

use addax_api::backing_image::ImageState;
use addax_api::backup::{BackupState, DeletionPolicy};
use addax_api::backup_target::{CONDITION_SYSTEM_BACKUP_FAILING, LABEL_TARGET};
use addax_api::restore::BackupReference;
use addax_api::system_backup::{
    CONDITION_READY, REASON_VOLUMES_NOT_BACKED_UP, STORED_UID, SystemBackupStatus, VolumeBackups,
};
use addax_api::{
    Backup, BackupBackingImage, BackupBackingImageSpec, ResourceExt, SystemBackup, SystemBackupSpec, Volume, condition,
};
use addax_plan::backup_health::is_restoring_in_place;
use addax_plan::model::action::Severity;
use addax_proto::backup_v1 as pb;
use jiff::Timestamp;
use pb::job::Task;
use tonic::Code;

pub use self::document::Document;
pub use self::restore::plan_restore;
#[cfg(test)]
pub use self::transfer::choose_backup;
pub use self::transfer::run;
use crate::backups::{CLOCK_SKEW_SECONDS, volume_obstacle};
use crate::history;
use crate::image_backups::{self, backup_of};
use crate::injected::Bug;
use crate::job::JobState;
use crate::object_lock::{self, Locking};
use crate::observed::{Observed, is_deleted, name, uid};
use crate::plan::{Key, Plan, after, hashed_name, is_legal_name, time_of};
use crate::recurring::{
    STALL_SECONDS, WAIT_SECONDS_MIN, has_age, is_superseded, is_unfinished, new_backup, turn_obstacle, unwritable,
};

/// Label of a Backup that a system backup made, or of a Volume that was restored from one. The value is its name.
pub const LABEL_SYSTEM_BACKUP: &str = "addax.io/system-backup";
/// Annotation of a Backup: the UIDs of the system backups that refer to it and did not make it, separated by spaces.
const PINNED_BY: &str = "addax.io/pinned-by";
/// Stored label: the number of volumes in the document.
const STORED_VOLUMES: &str = "addax.io/volumes";
/// Number of volumes that one system backup backs up concurrently.
const CONCURRENCY: usize = 5;
/// Interval at which a system backup checks whether it still has to wait for its volumes, in seconds.
const CHECK_SECONDS: i64 = 5;
/// Condition of a SystemBackup: its document was written before the volumes in the message were backed up.
const CONDITION_VOLUMES_SKIPPED: &str = "VolumesSkipped";
/// Condition of a SystemBackup: the backing images in the message are not known to be restorable.
const CONDITION_IMAGES_SKIPPED: &str = "ImagesSkipped";
/// Reason of the `Ready` condition until the document is written.
const REASON_BACKING_UP: &str = "BackingUpVolumes";
/// Number of failed uploads after which a system backup fails. With the backoff of jobs, this takes about an hour.
const FAILURES_MAX: u32 = 64;
/// Maximum number of names in a message.
const NAMES_MAX: usize = 10;

/// The state, which is `Pending` until a status is written.
pub fn state(backup: &SystemBackup) -> BackupState {
    backup.status.as_ref().map_or(BackupState::Pending, |status| status.state)
}

/// Time at which the objects of the system backup were read.
pub fn created_at(backup: &SystemBackup) -> Option<Timestamp> {
    Some(backup.status.as_ref()?.created_at.as_ref()?.0)
}

/// Time of the data in a backup.
pub fn taken_at(backup: &Backup) -> Option<Timestamp> {
    Some(backup.status.as_ref()?.snapshot_created_at.as_ref()?.0)
}

fn stored_name(backup: &SystemBackup) -> &str {
    if backup.spec.stored_name.is_empty() { name(backup) } else { &backup.spec.stored_name }
}

/// Whether the backup is complete, not known to be corrupt, and not being deleted.
pub fn is_restorable(backup: &Backup) -> bool {
    backup.state() == BackupState::Completed
        && (!backup.is_corrupt() || Bug::CountCorruptBackups.is_enabled())
        && !is_deleted(backup)
}

fn volume_backup_name(system: &SystemBackup, volume: &str) -> String {
    hashed_name(name(system), &[uid(system), volume])
}

/// The backup of the volume that the system backup made.
pub fn volume_backup<'a>(observed: &'a Observed, system: &SystemBackup, volume: &str) -> Option<&'a Backup> {
    observed.backups.get(&volume_backup_name(system, volume))
}

/// The newest backup of the volume with this name and UUID in the target that was complete at `time`.
pub fn newest_backup<'a>(
    observed: &'a Observed,
    target: &str,
    volume: &str,
    uuid: &str,
    time: Timestamp,
) -> Option<&'a Backup> {
    let completed_at = |backup: &Backup| Some(backup.status.as_ref()?.completed_at.as_ref()?.0);
    let in_target = observed.backups.of(volume).filter(|backup| backup.spec.backup_target == target);
    let complete = in_target.filter(|backup| is_restorable(backup) && completed_at(backup) <= Some(time));
    let history = history::of_objects(complete, "");
    let newest = if Bug::CountNamesakes.is_enabled() { history.newest() } else { history.newest_of(uuid) };
    newest.map(|entry| entry.backup)
}

/// The backup of the volume that the system backup refers to if its objects are read at `time`.
pub fn backup_for<'a>(
    observed: &'a Observed,
    system: &SystemBackup,
    volume: &str,
    uuid: &str,
    time: Timestamp,
) -> Option<&'a Backup> {
    let own =
        volume_backup(observed, system, volume).filter(|backup| is_restorable(backup) && backup.volume_uid() == uuid);
    own.or_else(|| newest_backup(observed, &system.spec.backup_target, volume, uuid, time))
}

/// Formats the first few names, and the number of the others.
fn some_of(names: &[&str]) -> String {
    match names.split_at_checked(NAMES_MAX) {
        Some((first, others)) if !others.is_empty() => format!("{} and {} more", first.join(", "), others.len()),
        _ => names.join(", "),
    }
}

fn set_state(status: &mut SystemBackupStatus, state: BackupState, reason: &str, message: &str, now: Timestamp) {
    status.state = state;
    condition::set(&mut status.conditions, CONDITION_READY, state == BackupState::Completed, reason, message, now);
}

/// The UID of the SystemBackup that wrote a stored document, with a bounded length.
fn writer(stored: &pb::SystemBackupInfo) -> String {
    stored.labels.get(STORED_UID).map(|uid| uid.chars().take(64).collect()).unwrap_or_default()
}

/// Whether the object stands for another document than the stored one of its name.
pub fn is_namesake(backup: &SystemBackup, stored: &pb::SystemBackupInfo) -> bool {
    let own = backup.status.as_ref().map_or("", |status| &status.stored_uid);
    !own.is_empty() && stored.error.is_empty() && own != writer(stored)
}

fn describe(status: &mut SystemBackupStatus, stored: &pb::SystemBackupInfo) {
    status.created_at = time_of(stored.created_unix_ms);
    status.version.clone_from(&stored.version);
    status.stored_uid = writer(stored);
    status.volumes = stored.labels.get(STORED_VOLUMES).and_then(|count| count.parse().ok()).unwrap_or(0);
}

/// Deletes the object, and keeps the stored document.
fn forget(plan: &mut Plan, old: &SystemBackup) {
    let mut new = old.clone();
    new.spec.deletion_policy = DeletionPolicy::Retain;
    plan.update(old, &new);
    plan.delete(old);
}

/// Why the system backup has failed, cannot store its document at present, or lacks a backing image.
fn failure(system: &SystemBackup) -> Option<&str> {
    let conditions = &system.status.as_ref()?.conditions;
    let found = match state(system) {
        BackupState::Completed | BackupState::Unavailable => condition::get(conditions, CONDITION_IMAGES_SKIPPED),
        _ => condition::get(conditions, CONDITION_READY).filter(|ready| ready.reason != REASON_BACKING_UP),
    };
    found.map(|found| found.message.as_str()).filter(|message| !message.is_empty())
}

/// Reports in the target's status whether this cluster's latest system backup with an outcome has failed.
fn report_failure(plan: &mut Plan, target: &str) {
    let observed = plan.observed;
    let Some(old) = observed.target(target) else { return };
    let is_own = |system: &&SystemBackup| system.spec.stored_name.is_empty() && !is_deleted(*system);
    let own: Vec<&SystemBackup> = observed.system_backups.of(target).filter(is_own).collect();
    // A success that was dated by a wrong clock must not hide later failures.
    let horizon = after(plan.now, CLOCK_SKEW_SECONDS);
    let outcomes = own.iter().copied().filter_map(|system| {
        let created = system.creation_timestamp()?.0;
        let has_ended = !is_unfinished(state(system)) && created <= horizon;
        (has_ended || failure(system).is_some()).then(|| (created, failure(system), name(system)))
    });
    let mut new = old.clone();
    let latest = outcomes.max();
    if let Some((_, Some(why), system)) = latest {
        let conditions = &mut new.status.get_or_insert_default().conditions;
        let message = format!("system backup {system}: {why}");
        condition::set(conditions, CONDITION_SYSTEM_BACKUP_FAILING, true, "Failed", &message, plan.now);
    } else if let Some(status) = &mut new.status {
        // A job deletes its failed system backup as soon as the next one begins, which is not a recovery yet.
        let reported = condition::get(&status.conditions, CONDITION_SYSTEM_BACKUP_FAILING);
        let has_recovered = latest.map(|(created, ..)| created) >= reported.map(|found| found.last_transition_time.0);
        if has_recovered || !own.iter().copied().map(state).any(is_unfinished) {
            condition::remove(&mut status.conditions, CONDITION_SYSTEM_BACKUP_FAILING);
        }
    }
    plan.update(old, &new);
}

/// Makes the objects of a target's system backups match its latest listing.
pub fn plan_catalog(plan: &mut Plan, target: &str) {
    let observed = plan.observed;
    let is_stored = |backup: &&SystemBackup| {
        let is_own = backup.spec.stored_name.is_empty();
        !is_deleted(*backup) && (!is_own || matches!(state(backup), BackupState::Completed | BackupState::Unavailable))
    };
    if observed.target(target).is_none() {
        return observed.system_backups.of(target).filter(is_stored).for_each(|backup| forget(plan, backup));
    }
    report_failure(plan, target);
    let Some(listing) = observed.listings.get(target) else { return };
    let is_current = |backup: &str| {
        let location = BackupReference {
            backup_target: target.to_owned(),
            volume: String::new(),
            backup: backup.to_owned(),
            ..BackupReference::default()
        };
        observed.is_current(listing, &location)
    };
    for stored in &listing.system_backups {
        let mut known = observed.system_backups.of(target).filter(|backup| state(backup) != BackupState::Failed);
        let stands_for = |backup: &SystemBackup| stored_name(backup) == stored.name && !is_namesake(backup, stored);
        if is_current(&stored.name) && !known.any(stands_for) {
            // A SystemRestore that names an encrypted system backup must not get an unencrypted one.
            let is_free = !stored.has_encrypted_namesake
                && is_legal_name(&stored.name)
                && observed.system_backups.get(&stored.name).is_none();
            let object = if is_free {
                stored.name.clone()
            } else {
                hashed_name(&stored.name, &[target, &stored.name, &writer(stored)])
            };
            let backup_target = target.to_owned();
            let stored_name = stored.name.clone();
            let mut backup =
                SystemBackup::new(&object, SystemBackupSpec { backup_target, stored_name, ..Default::default() });
            backup.labels_mut().insert(LABEL_TARGET.to_owned(), target.to_owned());
            plan.create(backup);
        }
    }
    for old in observed.system_backups.of(target).filter(is_stored).filter(|old| is_current(stored_name(old))) {
        let mut new = old.clone();
        let status = new.status.get_or_insert_default();
        match listing.system_backups.iter().find(|stored| stored.name == stored_name(old)) {
            Some(stored) if !stored.error.is_empty() => {
                set_state(status, BackupState::Unavailable, "Unreadable", &stored.error, plan.now);
            }
            Some(stored) if is_namesake(old, stored) => {
                let message = "the system backup was deleted from its target, and another one was stored under its \
                               name; `addax system-backup ls` lists that one under a new name";
                set_state(status, BackupState::Unavailable, "Replaced", message, plan.now);
            }
            Some(_) if status.state == BackupState::Completed => {}
            Some(stored) => {
                describe(status, stored);
                set_state(status, BackupState::Completed, "Completed", "", plan.now);
            }
            None => {
                let ready = condition::get(&status.conditions, CONDITION_READY);
                let since = ready.filter(|_| status.state == BackupState::Unavailable);
                let is_gone = since.is_some_and(|ready| listing.confirms_absence(ready.last_transition_time.0));
                if is_gone && !old.spec.stored_name.is_empty() {
                    forget(plan, old);
                    continue;
                }
                let message = format!("the system backup is not in backup target {target}");
                set_state(status, BackupState::Unavailable, "NotInStore", &message, plan.now);
            }
        }
        plan.update(old, &new);
    }
}

/// Plans a SystemBackup: its creation or its deletion.
pub fn plan_backup(plan: &mut Plan, backup: &str) {
    let Some(old) = plan.observed.system_backups.get(backup) else { return };
    if is_deleted(old) {
        return delete(plan, old);
    }
    if plan.hold(old, true) || !old.spec.stored_name.is_empty() {
        return;
    }
    if !is_unfinished(state(old)) {
        return object_lock::renew_system_backup(plan, old);
    }
    let mut new = old.clone();
    let status = new.status.get_or_insert_default();
    let (state, reason, message) = advance(plan, old, status);
    set_state(status, state, reason, &message, plan.now);
    if plan.update(old, &new) && !is_unfinished(state) {
        if message.is_empty() {
            plan.event(old, Severity::Normal, "SystemBackupCompleted", "the system backup is complete".to_owned());
        } else {
            let reason = if state == BackupState::Failed { "SystemBackupFailed" } else { "SystemBackupIncomplete" };
            plan.event(old, Severity::Warning, reason, message);
        }
    }
}

/// Takes the next step of a new system backup. Returns its state, and the reason and message of its condition.
fn advance(
    plan: &mut Plan,
    system: &SystemBackup,
    status: &mut SystemBackupStatus,
) -> (BackupState, &'static str, String) {
    let observed = plan.observed;
    let target = system.spec.backup_target.as_str();
    let id = uid(system);
    if let Some(why) = unwritable(observed, target) {
        return (BackupState::Failed, "TargetUnusable", why);
    }
    let (mut images, incomplete) = refresh_images(plan, system);
    images.extend(back_up_images(plan, system));
    if plan.job(id).is_none() {
        let waiting = back_up_volumes(plan, system, &images);
        if !waiting.is_empty() {
            let cause = waiting.iter().find_map(|volume| delay_of(observed, system, volume)).unwrap_or_default();
            return (
                BackupState::InProgress,
                REASON_BACKING_UP,
                format!("waiting for the backups of {}{cause}", some_of(&waiting)),
            );
        }
    }
    let job = plan.job(id);
    // This is stored before the upload, and stays even if the backups of the images complete later.
    if let Some(message) = skipped_images(observed, target, &images, &incomplete)
        && condition::get(&status.conditions, CONDITION_IMAGES_SKIPPED).is_none()
    {
        condition::set(&mut status.conditions, CONDITION_IMAGES_SKIPPED, true, "Unfinished", &message, plan.now);
        return (BackupState::InProgress, "Uploading", String::new());
    }
    if let Some(job) = job.filter(|job| job.state == JobState::Finished) {
        if let Some(setting) = object_lock::setting(observed, target) {
            let request = object_lock::Request { uid: id, target, setting, current: None };
            match request.run(plan, || Some(lock_task(observed, system))) {
                Locking::Done(lock) => status.object_lock = Some(lock),
                Locking::Pending(Some(job))
                    if job.failed_with(&object_lock::PERMANENT) || job.failures >= FAILURES_MAX =>
                {
                    return (BackupState::Failed, "LockFailed", job.error.clone());
                }
                pending => return (BackupState::InProgress, "Locking", pending.error()),
            }
        }
        status.owner_id.clone_from(&job.node);
        job.update.system_backups.iter().for_each(|stored| describe(status, stored));
        return match gaps(observed, system) {
            gaps if gaps.is_empty() => (BackupState::Completed, "Completed", gaps),
            gaps => (BackupState::Completed, REASON_VOLUMES_NOT_BACKED_UP, gaps),
        };
    }
    if let Some(job) = job.filter(|job| job.failed_with(&[Code::InvalidArgument]) || job.failures >= FAILURES_MAX) {
        return (BackupState::Failed, "UploadFailed", job.error.clone());
    }
    if plan.is_due(id) {
        // This is stored before the upload, because a backup that completes during the upload is not in the document.
        if let Some(message) = skipped(plan, system)
            && condition::set(&mut status.conditions, CONDITION_VOLUMES_SKIPPED, true, "Unfinished", &message, plan.now)
        {
            return (BackupState::InProgress, "Uploading", String::new());
        }
        let document = Document::of(observed, system);
        pin_backups(plan, system, &document);
        let info = pb::SystemBackupInfo {
            name: system.name_any(),
            created_unix_ms: plan.now.as_millisecond(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            labels: [
                (STORED_UID.to_owned(), id.to_owned()),
                (STORED_VOLUMES.to_owned(), document.volumes.len().to_string()),
            ]
            .into(),
            document: document.to_bytes(),
            ..Default::default()
        };
        if !plan.start_anywhere(id, target, Task::PutSystemBackup(info)) {
            return (BackupState::InProgress, "NoAgent", "no node is ready".to_owned());
        }
    }
    (BackupState::InProgress, "Uploading", job.map(|job| job.error.clone()).unwrap_or_default())
}

/// Describes what a restore of a system backup needs: its document, the backups that it has made or pinned, and the
/// stored backing images that the cluster had.
pub fn lock_task(observed: &Observed, system: &SystemBackup) -> pb::LockTask {
    let target = &system.spec.backup_target;
    let is_needed = |backup: &&Backup| {
        let is_referenced =
            is_pinned(backup, system) || name(*backup) == volume_backup_name(system, &backup.spec.volume);
        is_referenced && !backup.id().is_empty() && !is_deleted(*backup)
    };
    let backups = observed.backups.iter().filter(is_needed).map(|backup| object_lock::backup_to_lock(observed, backup));
    let present = document::images(observed).filter_map(|image| backup_of(observed, target, image));
    // An image that has left the cluster since is still in the document.
    let stored = observed.image_backups.of(target).filter(|backup| !is_deleted(*backup));
    let locked = stored.filter_map(|backup| backup.status.as_ref()).filter(|status| status.object_lock.is_some());
    let mut images: Vec<pb::ImageToLock> = locked.chain(present).map(object_lock::image_to_lock).collect();
    images.sort_by(|a, b| (&a.name, &a.checksum).cmp(&(&b.name, &b.checksum)));
    images.dedup_by(|a, b| (&a.name, &a.checksum) == (&b.name, &b.checksum));
    pb::LockTask { lock: None, backups: backups.collect(), images, system_backup: system.name_any() }
}

/// Whether the system backup has to back up the volume. A volume that is created meanwhile is not waited for.
fn needs_backup(plan: &Plan, system: &SystemBackup, volume: &Volume) -> bool {
    let target = &system.spec.backup_target;
    let has_backup = newest_backup(plan.observed, target, name(volume), volume.uuid(), Timestamp::MAX).is_some();
    let is_wanted = match system.spec.volume_backups {
        VolumeBackups::Always => true,
        VolumeBackups::IfNotPresent => !has_backup,
        VolumeBackups::Disabled => false,
    };
    // A clock that was ahead makes an old volume seem new. Only a volume without a backup may be left out, because that
    // gap is reported, whereas an old backup would be used silently.
    let is_new = volume.metadata.creation_timestamp > system.metadata.creation_timestamp
        && volume.creation_timestamp().is_some_and(|created| created.0 <= plan.now)
        && !has_backup;
    is_wanted && !volume.is_restoring() && !is_new
}

/// Whether the document of the system backup is recorded to refer to the backup.
pub fn is_pinned(backup: &Backup, system: &SystemBackup) -> bool {
    backup.annotations().get(PINNED_BY).is_some_and(|uids| uids.split(' ').any(|other| other == uid(system)))
}

/// Records in the earlier backups to which the document refers that retention must keep them.
fn pin_backups(plan: &mut Plan, system: &SystemBackup, document: &Document) {
    let observed = plan.observed;
    for from in document.volumes.iter().filter_map(|volume| volume.spec.from_backup.as_ref()) {
        let is_earlier =
            |backup: &&Backup| backup.reference() == *from && name(*backup) != volume_backup_name(system, &from.volume);
        for old in observed.backups.of(&from.volume).filter(is_earlier) {
            let systems = observed.system_backups.of(&system.spec.backup_target);
            let pinning = systems.filter(|other| uid(*other) == uid(system) || is_pinned(old, other));
            let mut new = old.clone();
            new.annotations_mut().insert(PINNED_BY.to_owned(), pinning.map(uid).collect::<Vec<_>>().join(" "));
            plan.update(old, &new);
        }
    }
}

/// A backing image that is being uploaded or checked.
struct PendingImage<'a> {
    name: &'a str,
    /// Whether its job cannot start, is stalled or is being retried.
    is_delayed: bool,
}

/// Backs up the ready backing images that the target lacks. Returns the images that are not done.
fn back_up_images<'a>(plan: &mut Plan<'a>, system: &SystemBackup) -> Vec<PendingImage<'a>> {
    let observed = plan.observed;
    let target = &system.spec.backup_target;
    let mut waiting = Vec::new();
    for image in document::images(observed).filter(|image| backup_of(observed, target, image).is_none()) {
        let object = hashed_name(name(image), &[uid(system), uid(image)]);
        // An earlier request is reused, so that the requests for an image do not accumulate.
        let is_earlier = |other: &&BackupBackingImage| {
            let is_upload = other.stored_name().is_none() && is_unfinished(other.state()) && !is_deleted(*other);
            is_upload && other.spec.backing_image == name(image)
        };
        let backup = observed.image_backups.get(&object).or_else(|| observed.image_backups.of(target).find(is_earlier));
        let is_ready = image.status.as_ref().is_some_and(|status| status.state == ImageState::Ready);
        if is_ready && backup.is_none_or(|backup| is_unfinished(backup.state())) {
            if backup.is_none() && plan.job(uid(system)).is_none() {
                plan.create(BackupBackingImage::new(&object, BackupBackingImageSpec::new(name(image), target)));
            }
            let ready = backup.and_then(|backup| condition::get(&backup.status.as_ref()?.conditions, CONDITION_READY));
            let is_delayed = ready.is_some_and(|ready| !ready.message.is_empty());
            waiting.push(PendingImage { name: name(image), is_delayed });
        }
    }
    waiting
}

/// Checks the images that the target had before this system backup, because it may have lost their blocks since
/// (verified copies, rule 31). Returns the images that are still being checked, and those that cannot be restored.
fn refresh_images<'a>(plan: &mut Plan<'a>, system: &SystemBackup) -> (Vec<PendingImage<'a>>, Vec<&'a str>) {
    let observed = plan.observed;
    let target = &system.spec.backup_target;
    let mut waiting = Vec::new();
    let mut incomplete = Vec::new();
    for image in document::images(observed).filter(|image| backup_of(observed, target, image).is_some()) {
        let own = observed.image_backups.get(&hashed_name(name(image), &[uid(system), uid(image)]));
        if own.is_some_and(|own| own.state() == BackupState::Completed) || Bug::TrustStoredImages.is_enabled() {
            continue;
        }
        let id = format!("{}/{}", uid(system), uid(image));
        let is_delayed = plan.job(&id).is_some_and(|job| !job.delay().is_empty());
        match image_backups::refresh(plan, &id, target, image) {
            None => waiting.push(PendingImage { name: name(image), is_delayed }),
            Some(false) => incomplete.push(name(image)),
            Some(true) => {}
        }
    }
    (waiting, incomplete)
}

fn is_running(backup: &Backup) -> bool {
    crate::backups::is_unfinished(backup) && !is_deleted(backup)
}

/// The volumes that the system backup has yet to back up, each with its running backup. That can be the backup of an
/// earlier system backup, so that the requests for a volume do not accumulate.
fn remaining<'a>(plan: &Plan<'a>, system: &SystemBackup) -> Vec<(&'a Volume, Option<&'a Backup>)> {
    let observed = plan.observed;
    let is_earlier = |backup: &&Backup| {
        backup.spec.backup_target == system.spec.backup_target
            && backup.labels().contains_key(LABEL_SYSTEM_BACKUP)
            && is_running(backup)
    };
    let mut remaining = Vec::new();
    for volume in document::volumes(observed) {
        match volume_backup(observed, system, name(volume)) {
            Some(own) if is_running(own) => remaining.push((volume, Some(own))),
            None if needs_backup(plan, system, volume) => {
                remaining.push((volume, observed.backups.of(name(volume)).find(is_earlier)));
            }
            _ => {}
        }
    }
    remaining
}

/// Starts the next volume backups. Returns the images and volumes for which the system backup has to wait.
fn back_up_volumes<'a>(plan: &mut Plan<'a>, system: &SystemBackup, images: &[PendingImage<'a>]) -> Vec<&'a str> {
    let observed = plan.observed;
    let now = plan.now;
    let is_done = |volume: &Volume| volume_backup(observed, system, name(volume)).is_some_and(|own| !is_running(own));
    let delays_others = is_superseded(observed, system) && document::volumes(observed).any(is_done);
    let is_awaited = |image: &PendingImage<'_>, patience: i64| {
        let is_stalled = image.is_delayed && has_age(system, patience, now);
        let is_late = delays_others && has_age(system, WAIT_SECONDS_MIN, now);
        !is_stalled && !is_late
    };
    let mut waiting: Vec<&str> =
        images.iter().filter(|image| is_awaited(image, STALL_SECONDS)).map(|image| image.name).collect();
    let remaining = remaining(plan, system);
    let mut turns = 0;
    for &(volume, backup) in &remaining {
        turns += usize::from(backup.is_some_and(|backup| turn_obstacle(plan, volume, backup).is_none()));
    }
    for (volume, backup) in remaining {
        // A volume's backup stores the volume's image if necessary. It waits so that the image is uploaded only once.
        let awaits_image =
            images.iter().any(|image| image.name == volume.spec.backing_image && is_awaited(image, WAIT_SECONDS_MIN));
        if backup.is_none() && turns < CONCURRENCY && !awaits_image {
            let backup = volume_backup_name(system, name(volume));
            let creator = (LABEL_SYSTEM_BACKUP, name(system));
            plan.create(new_backup(&backup, name(volume), &system.spec.backup_target, creator));
            turns += 1;
        }
        let is_blocked = backup.is_some_and(|backup| volume_obstacle(observed, volume, backup).is_some());
        let is_new = backup.is_none_or(|backup| !has_age(backup, WAIT_SECONDS_MIN, now));
        if is_new || !(is_blocked || delays_others) {
            waiting.push(name(volume));
        }
    }
    if !waiting.is_empty() {
        plan.wake_at(after(now, CHECK_SECONDS));
    }
    waiting
}

/// Describes the volumes whose requested backup a document that is written now would lack.
fn skipped(plan: &Plan, system: &SystemBackup) -> Option<String> {
    let messages: Vec<String> =
        skipped_backups(plan, system).into_iter().chain(skipped_restores(plan.observed, system)).collect();
    (!messages.is_empty()).then(|| messages.join("; "))
}

/// Describes the volumes that get no new backup because of a restore in place, which may still be rolled back.
fn skipped_restores(observed: &Observed, system: &SystemBackup) -> Option<String> {
    let is_skipped =
        |volume: &&Volume| is_restoring_in_place(volume) && volume_backup(observed, system, name(*volume)).is_none();
    let names: Vec<&str> = document::volumes(observed).filter(is_skipped).map(name).collect();
    (system.spec.volume_backups == VolumeBackups::Always && !names.is_empty())
        .then(|| format!("these volumes were being restored in place, and have no new backup: {}", some_of(&names)))
}

/// Describes the volumes whose backups have not finished.
fn skipped_backups(plan: &Plan, system: &SystemBackup) -> Option<String> {
    let remaining = remaining(plan, system);
    let (first, backup) = *remaining.first()?;
    let why = backup.and_then(|backup| volume_obstacle(plan.observed, first, backup));
    let why = why.map(|why| format!(" ({}: {why})", name(first))).unwrap_or_default();
    let names: Vec<&str> = remaining.iter().map(|(volume, _)| name(*volume)).collect();
    Some(format!("the backups of these volumes had not finished, and are not included: {}{why}", some_of(&names)))
}

/// Describes the backing images that a document which is written now could not be relied on to restore.
fn skipped_images(
    observed: &Observed,
    target: &str,
    pending: &[PendingImage<'_>],
    incomplete: &[&str],
) -> Option<String> {
    let mut missing = Vec::new();
    let mut unchecked = Vec::new();
    for image in document::images(observed) {
        if backup_of(observed, target, image).is_none() {
            missing.push(name(image));
        } else if incomplete.contains(&name(image)) || pending.iter().any(|other| other.name == name(image)) {
            unchecked.push(name(image));
        }
    }
    let groups = [
        ("these backing images have no backup", missing),
        ("the stored backups of these backing images are incomplete or could not be checked", unchecked),
    ];
    let groups = groups.iter().filter(|(_, images)| !images.is_empty());
    let messages: Vec<String> = groups.map(|(what, images)| format!("{what}: {}", some_of(images))).collect();
    (!messages.is_empty()).then(|| messages.join("; "))
}

/// Why the backup of the volume is being retried, as a suffix of a message.
fn delay_of(observed: &Observed, system: &SystemBackup, volume: &str) -> Option<String> {
    let status = volume_backup(observed, system, volume)?.status.as_ref()?;
    let ready = condition::get(&status.conditions, addax_api::backup::CONDITION_READY)?;
    (ready.reason == crate::backups::RETRYING).then(|| format!("; volume {volume}: {}", ready.message))
}

/// Describes the volumes for which the system backup has no backup, or an older one than requested.
fn gaps(observed: &Observed, system: &SystemBackup) -> String {
    let mut missing = Vec::new();
    let mut older = Vec::new();
    for volume in document::volumes(observed) {
        if document::source(observed, system, volume).is_none() {
            missing.push(name(volume));
        } else if volume_backup(observed, system, name(volume))
            .is_some_and(|backup| !is_restorable(backup) && !is_running(backup))
        {
            older.push(name(volume));
        }
    }
    let groups = [
        ("these volumes have no backup, and cannot be restored", missing),
        ("the backups of these volumes failed, so their earlier backups are used", older),
    ];
    let groups = groups.iter().filter(|(_, volumes)| !volumes.is_empty());
    let skipped = [CONDITION_IMAGES_SKIPPED, CONDITION_VOLUMES_SKIPPED]
        .into_iter()
        .filter_map(|type_| condition::get(&system.status.as_ref()?.conditions, type_));
    let groups = groups.map(|(what, volumes)| format!("{what}: {}", some_of(volumes)));
    groups.chain(skipped.map(|found| found.message.clone())).collect::<Vec<_>>().join("; ")
}

fn delete(plan: &mut Plan, old: &SystemBackup) {
    let target = &old.spec.backup_target;
    let id = format!("delete-{}", uid(old));
    // The name of an unfinished or failed system backup may belong to the document of another cluster.
    let is_stored =
        !old.spec.stored_name.is_empty() || matches!(state(old), BackupState::Completed | BackupState::Unavailable);
    if old.spec.deletion_policy == DeletionPolicy::Delete && is_stored {
        if let Some(why) = unwritable(plan.observed, target) {
            plan.hold(old, false);
            return plan.event(
                old,
                Severity::Warning,
                "NotDeleted",
                format!("the stored system backup is kept: {why}"),
            );
        }
        let job = plan.job(&id);
        if job.is_none_or(|job| job.state != JobState::Finished) {
            if plan.is_due(&id) {
                plan.start_anywhere(&id, target, Task::DeleteSystemBackup(stored_name(old).to_owned()));
            }
            let mut new = old.clone();
            let error = job.map_or("", |job| &job.error);
            condition::set(
                &mut new.status.get_or_insert_default().conditions,
                CONDITION_READY,
                false,
                "Deleting",
                error,
                plan.now,
            );
            plan.update(old, &new);
            return;
        }
    }
    plan.hold(old, false);
}

/// The keys of the system backups and system restores that have not ended.
pub fn unfinished(observed: &Observed) -> Vec<Key> {
    let backups = observed.system_backups.iter().filter(|backup| is_unfinished(state(backup)));
    let restores = observed.system_restores.iter().filter(|restore| restore::is_active(restore));
    let backups = backups.map(|backup| Key::SystemBackup(backup.name_any()));
    backups.chain(restores.map(|restore| Key::SystemRestore(restore.name_any()))).collect()
}

/// The keys to plan after a backup has changed its state.
pub fn woken_by_backup(observed: &Observed, _: &Backup) -> Vec<Key> {
    unfinished(observed)
}

/// The keys to plan after a change to a volume.
pub fn woken_by_volume(observed: &Observed, old: Option<&Volume>, new: Option<&Volume>) -> Vec<Key> {
    let summary = |volume: &Volume| {
        let restore = volume.status.as_ref().and_then(|status| status.restore.as_ref());
        (volume.is_being_erased(), volume.is_restoring(), restore.map(|restore| (restore.phase, restore.error.clone())))
    };
    if old.map(summary) == new.map(summary) { Vec::new() } else { unfinished(observed) }
}
