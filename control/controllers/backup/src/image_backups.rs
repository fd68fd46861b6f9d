//! The BackupBackingImages of one target: new backups, objects that mirror the listing, verification and deletion.
//!
//! *Invariants.* A stored image is deleted only because its object was deleted with the policy `Delete`. The store
//! refuses that while a volume backup depends on the image. An object has the finalizer only with that policy.
//!
//! *Failures.* Failed jobs are retried with backoff, and uploads move on to another copy of the image.

use addax_api::backing_image::{ImageBackupReference, ImageSource, ImageState, copy_volume_name};
use addax_api::backup::{BackupState, CONDITION_READY, DeletionPolicy};
use addax_api::backup_backing_image::BackupBackingImageStatus;
use addax_api::restore::BackupReference;
use addax_api::{
    BackingImage, BackingImageSpec, BackupBackingImage, BackupBackingImageSpec, Replica, Volume, condition,
};
use addax_proto::backup_v1 as pb;
use jiff::Timestamp;
use pb::job::Task;
use tonic::Code;

use crate::backups::is_new;
use crate::catalog::verify_status;
use crate::job::{Job, JobState};
use crate::object_lock::{self, Locking};
use crate::observed::{Listing, Observed, is_deleted, name, uid};
use crate::plan::{Key, Plan, hashed_name, is_held, is_legal_name, signed, time_of};
use crate::recurring::{is_unfinished, unwritable};

/// Number of failed attempts after which [`refresh`] reports a stored image as incomplete.
const REFRESH_FAILURES_MAX: u32 = 6;

/// The key of a stored image in [`Observed::changed`]. No stored volume can have this name.
pub fn location(target: &str, stored: &str) -> BackupReference {
    BackupReference {
        backup_target: target.to_owned(),
        volume: "BACKINGIMAGE".to_owned(),
        backup: stored.to_owned(),
        ..BackupReference::default()
    }
}

/// Describes an image to an agent, once its contents are on a disk.
pub fn local_image(image: &BackingImage) -> Option<pb::LocalImage> {
    let status = image.stored()?;
    let checksum = status.import.as_ref().map(|import| &import.checksum).filter(|checksum| !checksum.is_empty());
    Some(pb::LocalImage {
        name: image.spec.source.backup.as_ref().map_or(name(image), |backup| &backup.name).to_owned(),
        uuid: status.uuid.clone(),
        size_bytes: status.size.unsigned_abs(),
        identity: checksum.unwrap_or(&status.uuid).clone(),
        sector_size: image.spec.sector_size,
    })
}

/// Describes the backing image below a replica. A replica that was rebuilt after the image was lost has none.
pub fn image_below(observed: &Observed, volume: &Volume, replica: &Replica) -> Option<pb::LocalImage> {
    let image = observed.backing_images.get(&volume.spec.backing_image).and_then(local_image)?;
    replica.spec.sources.first().is_some_and(|source| source.snapshot == image.uuid).then_some(image)
}

/// Returns the spec of an image that is restored from a backup.
pub fn restored_spec(target: &str, stored: &str, checksum: &str) -> BackingImageSpec {
    let backup = Some(ImageBackupReference { backup_target: target.to_owned(), name: stored.to_owned() });
    let spec = BackingImageSpec::with_source(ImageSource { backup, ..ImageSource::default() });
    BackingImageSpec { checksum: checksum.to_owned(), ..spec }
}

/// Returns the status of a completed backup of the image in the target.
pub fn backup_of<'a>(
    observed: &'a Observed,
    target: &str,
    image: &BackingImage,
) -> Option<&'a BackupBackingImageStatus> {
    let identity = local_image(image)?.identity;
    let live = observed.image_backups.of(target).filter(|backup| !is_deleted(*backup));
    live.filter_map(|backup| backup.status.as_ref()).find(|status| {
        status.state == BackupState::Completed && (status.checksum == identity || status.origin == identity)
    })
}

/// The keys to plan after a change to an image or to one of its copies.
pub fn woken_by_image(observed: &Observed, image: &str) -> Vec<Key> {
    let backups = observed.image_backups.iter().filter(|backup| backup.spec.backing_image == image);
    let volumes = observed
        .volumes
        .iter()
        .filter(|volume| volume.spec.backing_image == image && (volume.is_restoring() || volume.is_loading()));
    let mut keys = crate::system::unfinished(observed);
    keys.extend(backups.map(|backup| Key::ImageBackups(backup.spec.backup_target.clone())));
    keys.extend(volumes.map(|volume| Key::Restore(name(volume).to_owned())));
    keys
}

/// Plans the backups of backing images in a target.
pub fn plan(plan: &mut Plan, target: &str) {
    let observed = plan.observed;
    let exists = observed.target(target).is_some();
    let listing = observed.listings.get(target);
    for old in observed.image_backups.of(target) {
        let may_delete = old.spec.deletion_policy == DeletionPolicy::Delete && unwritable(observed, target).is_none();
        let owned = old.stored_name().filter(|_| may_delete);
        if let Some(stored) = owned.filter(|_| is_deleted(old) && is_held(&old.metadata)) {
            delete(plan, old, stored);
            continue;
        }
        plan.hold(old, owned.is_some());
        if object_lock::renew_image(plan, old) {
            continue;
        }
        match (old.stored_name(), listing) {
            _ if is_deleted(old) => {}
            (None, _) if is_unfinished(old.state()) => {
                let mut new = old.clone();
                let status = new.status.get_or_insert_default();
                let (state, reason, message) = upload(plan, old, status);
                set_state(status, state, reason, &message, plan.now);
                plan.update(old, &new);
            }
            (Some(_), _) if !exists => plan.delete(old),
            (Some(stored), _) if is_verifying(old) => verify(plan, old, stored),
            (Some(stored), Some(listing)) => mirror(plan, old, stored, listing),
            _ => {}
        }
    }
    let Some(listing) = listing.filter(|_| exists) else { return };
    for stored in listing.image_backups.iter().map(|info| info.name.as_str()).filter(|stored| stored.len() <= 253) {
        let is_known = observed.image_backups.of(target).any(|backup| backup.stored_name() == Some(stored));
        if !is_known && observed.is_current(listing, &location(target, stored)) {
            let is_free = is_legal_name(stored) && observed.image_backups.get(stored).is_none();
            let object = if is_free { stored.to_owned() } else { hashed_name(stored, &[target, stored]) };
            let spec = BackupBackingImageSpec { imported: true, ..BackupBackingImageSpec::new(stored, target) };
            plan.create(BackupBackingImage::new(&object, spec));
        }
    }
}

fn set_state(status: &mut BackupBackingImageStatus, state: BackupState, reason: &str, message: &str, now: Timestamp) {
    status.state = state;
    condition::set(&mut status.conditions, CONDITION_READY, state == BackupState::Completed, reason, message, now);
}

fn describe(status: &mut BackupBackingImageStatus, info: &pb::ImageBackupInfo) {
    status.stored_name = info.name.clone();
    status.size = signed(info.size_bytes);
    status.progress = 100;
    status.checksum = info.checksum.clone();
    status.origin = info.origin.clone();
    status.completed_at = time_of(info.completed_unix_ms);
}

/// Takes the next step of a new backup. Returns its state, and the reason and message of its condition.
fn upload(
    plan: &mut Plan,
    backup: &BackupBackingImage,
    status: &mut BackupBackingImageStatus,
) -> (BackupState, &'static str, String) {
    let observed = plan.observed;
    let id = uid(backup);
    let target = &backup.spec.backup_target;
    let wanted = &backup.spec.backing_image;
    let job = plan.job(id);
    if let Some(info) =
        job.filter(|job| job.state == JobState::Finished).and_then(|job| job.update.image_backups.first())
    {
        if let Some(setting) = object_lock::setting(observed, target) {
            let image = pb::ImageToLock { name: info.name.clone(), checksum: info.checksum.clone(), lock: None };
            let request = object_lock::Request { uid: id, target, setting, current: None };
            match request.run(plan, || Some(pb::LockTask { images: vec![image], ..Default::default() })) {
                Locking::Done(lock) => status.object_lock = Some(lock),
                Locking::Pending(Some(job)) if job.failed_with(&object_lock::PERMANENT) => {
                    return (BackupState::Failed, "Failed", job.error.clone());
                }
                pending => return (BackupState::InProgress, "Locking", pending.error()),
            }
        }
        describe(status, info);
        return (BackupState::Completed, "Completed", String::new());
    }
    if let Some(job) = job.filter(|job| job.failed_with(&[Code::InvalidArgument])) {
        return (BackupState::Failed, "Failed", job.error.clone());
    }
    let image = observed.backing_images.get(wanted);
    let image = image.filter(|image| image.status.as_ref().is_none_or(|status| status.state != ImageState::Failed));
    let missing = image.is_none().then(|| format!("backing image {wanted} does not exist or has failed"));
    if let Some(why) = unwritable(observed, target).or(missing) {
        return if is_new(plan, backup) {
            (status.state, "Waiting", why)
        } else {
            (BackupState::Failed, "Failed", why)
        };
    }
    if plan.is_due(id) {
        let copy = choose_copy(observed, wanted, job);
        let Some((copy, image)) = copy.zip(image.and_then(local_image)) else {
            return (status.state, "Waiting", format!("no ready node has a complete copy of backing image {wanted}"));
        };
        status.owner_id.clone_from(&copy.spec.node_id);
        let task = pb::BackupImageTask { image: Some(image), replica: name(copy).to_owned(), quick: false };
        plan.start(id, target, &copy.spec.node_id, Task::BackupImage(task));
    }
    status.progress = job.map_or(0, |job| job.percent());
    (BackupState::InProgress, "InProgress", job.map_or("", Job::delay).to_owned())
}

/// Returns a copy of the image that a job can read. Each failure of the job moves on to the next copy.
fn choose_copy<'a>(observed: &'a Observed, image: &str, job: Option<&Job>) -> Option<&'a Replica> {
    let is_usable =
        |copy: &&Replica| copy.holds_image() && !is_deleted(*copy) && observed.can_transfer_data(&copy.spec.node_id);
    let copies: Vec<&Replica> = observed.replicas.of(&copy_volume_name(image)).filter(is_usable).collect();
    job.map_or(0, |job| job.failures as usize).checked_rem(copies.len()).map(|index| copies[index])
}

/// Checks that the target still has the blocks of an image that was backed up earlier, and uploads those that are missing
/// or known to be corrupt. Returns whether the stored image is complete, or `None` while the job with this ID runs.
pub fn refresh(plan: &mut Plan, id: &str, target: &str, image: &BackingImage) -> Option<bool> {
    let job = plan.job(id);
    match job {
        Some(job) if job.state == JobState::Finished => return Some(true),
        Some(job) if job.failed_with(&[Code::InvalidArgument]) || job.failures >= REFRESH_FAILURES_MAX => {
            return Some(false);
        }
        _ => {}
    }
    if plan.is_due(id) {
        // Without the image on a disk, nothing can be repaired, and the latest listing decides.
        let Some(copy) = choose_copy(plan.observed, name(image), job) else { return Some(true) };
        let task = pb::BackupImageTask { image: local_image(image), replica: name(copy).to_owned(), quick: true };
        plan.start(id, target, &copy.spec.node_id, Task::BackupImage(task));
    }
    None
}

fn is_verifying(backup: &BackupBackingImage) -> bool {
    let last = backup.status.as_ref().and_then(|status| status.verify.as_ref());
    !backup.spec.verify.is_empty() && !last.is_some_and(|last| last.id == backup.spec.verify && last.finished)
}

/// Advances the requested verification of a stored image.
fn verify(plan: &mut Plan, old: &BackupBackingImage, stored: &str) {
    let observed = plan.observed;
    let target = &old.spec.backup_target;
    let id = format!("verify/{}/{}", uid(old), old.spec.verify);
    let job = plan.job(&id);
    let mut result = verify_status(&old.spec.verify, job);
    let mut new = old.clone();
    let status = new.status.get_or_insert_default();
    if job.is_some_and(|job| job.state == JobState::Finished) {
        if result.bad_blocks == 0 {
            set_state(status, BackupState::Completed, "Completed", "", plan.now);
        } else {
            let message = format!("{} blocks are missing or corrupt, and could not be repaired", result.bad_blocks);
            set_state(status, BackupState::Unavailable, "Unreadable", &message, plan.now);
        }
    }
    if !result.finished && plan.is_due(&id) {
        let read_only = unwritable(observed, target).is_some();
        let source = observed.backing_images.iter().filter(|_| !read_only).find_map(|image| {
            let local =
                local_image(image).filter(|local| [&status.checksum, &status.origin].contains(&&local.identity))?;
            Some((choose_copy(observed, name(image), job)?, local))
        });
        let task = pb::VerifyTask { stored_image: stored.to_owned(), read_only, ..pb::VerifyTask::default() };
        if let Some((copy, image)) = source {
            let task = pb::VerifyTask { replica: name(copy).to_owned(), backing_image: Some(image), ..task };
            plan.start(&id, target, &copy.spec.node_id, Task::Verify(task));
        } else if !plan.start_anywhere(&id, target, Task::Verify(task)) {
            result.error = "no node is ready".to_owned();
        }
    }
    status.verify = Some(result);
    plan.update(old, &new);
}

/// Makes the object of a stored image agree with the listing.
fn mirror(plan: &mut Plan, old: &BackupBackingImage, stored: &str, listing: &Listing) {
    let observed = plan.observed;
    let target = &old.spec.backup_target;
    let is_disposable = old.spec.imported && old.spec.deletion_policy == DeletionPolicy::Retain;
    let mut requested = observed.image_backups.of(target).filter(|other| !other.spec.imported);
    if is_disposable && requested.any(|other| other.stored_name() == Some(stored)) {
        return plan.delete(old);
    }
    if !observed.is_current(listing, &location(target, stored)) {
        return;
    }
    let mut new = old.clone();
    let status = new.status.get_or_insert_default();
    // A read-only target cannot record the result of a verification in the store.
    let is_read_only = observed.target(target).is_some_and(|found| found.spec.read_only);
    let is_corrupt = is_read_only && status.verify.as_ref().is_some_and(|result| result.bad_blocks > 0);
    match listing.image_backups.iter().find(|info| info.name == stored) {
        // The checksum identifies the image whose lock is extended.
        Some(info) if info.error.is_empty() && status.object_lock.is_some() && info.checksum != status.checksum => {
            let message = format!("another image was stored as {stored} in backup target {target}");
            set_state(status, BackupState::Unavailable, "Replaced", &message, plan.now);
        }
        Some(info) if is_corrupt && info.checksum == status.checksum => {
            let message = "the image has missing or corrupt blocks; run `addax backup verify` in the cluster that creates \
                           the backups, and then in this one";
            set_state(status, BackupState::Unavailable, "Unreadable", message, plan.now);
        }
        Some(info) if info.error.is_empty() => {
            describe(status, info);
            set_state(status, BackupState::Completed, "Completed", "", plan.now);
        }
        Some(info) => set_state(status, BackupState::Unavailable, "Unreadable", &info.error, plan.now),
        None => {
            let ready = condition::get(&status.conditions, CONDITION_READY).filter(|ready| ready.reason == "Missing");
            if is_disposable && ready.is_some_and(|ready| listing.confirms_absence(ready.last_transition_time.0)) {
                return plan.delete(old);
            }
            let message = format!("backing image {stored} is not in backup target {target}");
            set_state(status, BackupState::Unavailable, "Missing", &message, plan.now);
        }
    }
    plan.update(old, &new);
}

fn delete(plan: &mut Plan, old: &BackupBackingImage, stored: &str) {
    let id = format!("delete/{}", uid(old));
    let job = plan.job(&id);
    if job.is_some_and(|job| job.state == JobState::Finished) {
        plan.hold(old, false);
        return;
    }
    if plan.is_due(&id) {
        plan.start_anywhere(&id, &old.spec.backup_target, Task::DeleteImageBackup(stored.to_owned()));
    }
    let mut new = old.clone();
    let conditions = &mut new.status.get_or_insert_default().conditions;
    condition::set(conditions, CONDITION_READY, false, "Deleting", job.map_or("", |job| &job.error), plan.now);
    plan.update(old, &new);
}
