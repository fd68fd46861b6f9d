//! The stored backups of one volume name: Backup and BackupVolume objects that mirror the listings, verification, and
//! deletion.
//!
//! *Invariants.* Stored data is deleted only because its Backup was deleted, never because of a listing. A listing says
//! nothing about a backup that was completed or deleted after the listing began. A Backup has the finalizer only while
//! its deletion would have to change the store. A Backup stands for the backup with its ID, never for a namesake.
//! A backup stays corrupt until a verification has checked it, because a read-only store records nothing.
//!
//! *Failures.* Failed jobs are retried with backoff. Deleting the target releases all finalizers.

use std::collections::{BTreeMap, BTreeSet};

use addax_api::backup::{
    BackupState, CONDITION_AMBIGUOUS, CONDITION_READY, DeletionPolicy, LABEL_CORRUPT, REASON_CORRUPT, REASON_MISSING,
    REASON_UNREADABLE,
};
use addax_api::backup_target::LABEL_TARGET;
use addax_api::backup_volume::{BackupVerifyStatus, CONDITION_AVAILABLE, CONDITION_ORDERED};
use addax_api::history::History;
use addax_api::recurring_job::LABEL_TAKEN_BY;
use addax_api::restore::BackupReference;
use addax_api::{
    Backup, BackupSpec, BackupTarget, BackupVolume, BackupVolumeSpec, LABEL_VOLUME, ResourceExt, condition,
};
use addax_plan::model::action::Severity;
use addax_proto::backup_v1::job::Task;
use addax_proto::backup_v1::{BackupInfo, DeleteTask, ListTask, Verification, VerifyTask, VolumeInfo};
use jiff::Timestamp;
use tonic::Code;

use crate::backups::{self, is_unfinished};
use crate::history;
use crate::image_backups::image_below;
use crate::injected::Bug;
use crate::job::{Job, JobState};
use crate::observed::{Listing, Observed, is_deleted, name, uid};
use crate::plan::{Action, Key, Plan, after, hashed_name, is_held, is_label_value, is_legal_name, signed, time_of};
use crate::restore;

/// The stored label that names the recurring job of a backup, as in Longhorn.
pub const STORED_LABEL_JOB: &str = "RecurringJob";
/// Reason of the `Ready` condition of a backup whose name another backup has taken in the store.
const REPLACED: &str = "Replaced";
/// Maximum number of objects that one plan imports, so that a large store does not delay other work.
const IMPORTS_MAX: usize = 64;
/// Maximum number of names in `status.verify.corruptBackups`.
const CORRUPT_BACKUPS_MAX: usize = 100;
/// Seconds for which the object of a corrupt backup is kept after the backup has left the listings, in case it returns.
const CORRUPT_KEPT_SECONDS: i64 = 7 * 86400;

/// Plans the stored backups of the volume in all targets.
pub fn plan(plan: &mut Plan, volume: &str) {
    let observed = plan.observed;
    let mut targets: BTreeMap<&str, Vec<&Backup>> =
        observed.targets.iter().map(|found| (name(found), Vec::new())).collect();
    for stored in observed.backup_volumes.of(volume) {
        targets.entry(&stored.spec.backup_target).or_default();
    }
    for backup in observed.backups.of(volume) {
        targets.entry(&backup.spec.backup_target).or_default().push(backup);
    }
    for (target, backups) in targets {
        let stored = observed.backup_volumes.of(volume).find(|stored| stored.spec.backup_target == target);
        let Some(target) = observed.target(target) else {
            for backup in backups {
                plan.hold(backup, false);
                // A request that has not begun waits for its target.
                if !is_unfinished(backup) || backup.state() == BackupState::InProgress {
                    plan.delete(backup);
                }
            }
            stored.into_iter().for_each(|stored| plan.delete(stored));
            continue;
        };
        let listing = observed.listings.get(name(target));
        let info = listing.and_then(|listing| listing.volumes.get(volume));
        let catalog = Catalog { target, volume, backups, listing, info };
        catalog.delete(plan);
        catalog.mirror(plan);
        catalog.summarize(plan, stored);
    }
}

/// Whether the objects reflect the target's listing, which they do once no catalog has anything left to write.
pub fn is_imported(observed: &Observed, target: &str, now: Timestamp) -> bool {
    let Some(listing) = observed.listings.get(target) else { return false };
    let volumes: BTreeSet<&String> = listing.volumes.keys().chain(observed.backups.groups()).collect();
    volumes.into_iter().all(|volume| {
        let actions = crate::plan::plan(observed, &Key::Catalog(volume.clone()), now).actions;
        !actions.iter().any(|action| matches!(action, Action::Create { .. } | Action::Patch { .. }))
    })
}

/// Sets the status of a backup from its description in the store.
pub fn describe(backup: &mut Backup, target: &BackupTarget, info: &BackupInfo, now: Timestamp) {
    let volume = backup.spec.volume.clone();
    let status = backup.status.get_or_insert_default();
    let url = addax_api::redact::url(&target.spec.url);
    let separator = if url.contains('?') { '&' } else { '?' };
    status.url = format!("{url}{separator}backup={}&volume={volume}", info.name);
    if !info.complete {
        status.state = BackupState::Unavailable;
        let (reason, message) = match info.error.as_str() {
            "" => ("Unfinished", "the backup is unfinished; it is still being made, or was abandoned"),
            error => (REASON_UNREADABLE, error),
        };
        condition::set(&mut status.conditions, CONDITION_READY, false, reason, message, now);
        return;
    }
    status.state = BackupState::Completed;
    status.progress = 100;
    status.identity = Some(history::identity(info));
    status.snapshot_uuid = info.snapshot.clone();
    status.snapshot_created_at = time_of(info.snapshot_created_unix_ms);
    status.completed_at = time_of(info.completed_unix_ms);
    status.volume_size = signed(info.volume_size_bytes);
    status.sector_size = info.sector_size;
    status.size = signed(info.size_bytes);
    status.uploaded_bytes = signed(info.uploaded_bytes);
    status.incremental = info.incremental;
    status.backing_image = info.backing_image.clone();
    status.labels = info.labels.clone().into_iter().collect();
    // The cluster knows the IDs of its own backups, so those are authentic.
    if info.has_encrypted_namesake && !backup.spec.stored_name.is_empty() {
        let message =
            "the backup is unencrypted, but has the name and the URL of an encrypted one, so it may be forged";
        condition::set(&mut status.conditions, CONDITION_AMBIGUOUS, true, "EncryptedNamesake", message, now);
    } else {
        condition::remove(&mut status.conditions, CONDITION_AMBIGUOUS);
    }
    // Only a verification can tell that a corrupt backup has been repaired.
    if info.bad_blocks > 0 || backup.was_found_corrupt() {
        set_corrupt(backup, now);
    } else {
        set_intact(backup, now);
    }
}

/// Records that a backup has missing or corrupt blocks.
fn set_corrupt(backup: &mut Backup, now: Timestamp) {
    if !Bug::ForgetCorruption.is_enabled() {
        backup.labels_mut().insert(LABEL_CORRUPT.to_owned(), "true".to_owned());
    }
    let message = format!(
        "the backup or its backing image has missing or corrupt blocks; to repair them and to keep new backups from \
         reusing them, run `addax backup verify --volume {}` in the cluster that creates the backups, and then in this \
         one if it is another; `addax backup export --keep-going` recovers the other blocks",
        addax_api::shell::quote(&backup.spec.volume)
    );
    if let Some(status) = backup.status.as_mut().filter(|status| status.state == BackupState::Completed) {
        condition::set(&mut status.conditions, CONDITION_READY, false, REASON_CORRUPT, &message, now);
    }
}

fn set_intact(backup: &mut Backup, now: Timestamp) {
    if let Some(labels) = &mut backup.metadata.labels {
        labels.remove(LABEL_CORRUPT);
    }
    if let Some(status) = backup.status.as_mut().filter(|status| status.state == BackupState::Completed) {
        condition::set(&mut status.conditions, CONDITION_READY, true, "Completed", "", now);
    }
}

/// The object of the stored backup with this name and ID. It has no ID if the backup was unfinished when it was listed.
pub fn object_of<'a>(observed: &'a Observed, source: &BackupReference, stored: &str, id: &str) -> Option<&'a Backup> {
    let in_target =
        observed.backups.of(&source.volume).filter(|backup| backup.spec.backup_target == source.backup_target);
    let is_candidate = |backup: &&Backup| match backup.id() {
        "" => backup.name_in_store() == stored,
        known => known == id,
    };
    in_target.filter(is_candidate).min_by_key(|backup| (backup.id().is_empty(), is_deleted(*backup)))
}

/// Records that a reader has found a stored backup corrupt, even if no listing has imported that backup yet.
pub fn report_corrupt(plan: &mut Plan, source: &BackupReference, stored: &str, id: &str) {
    match object_of(plan.observed, source, stored, id) {
        Some(old) if is_deleted(old) => {}
        Some(old) => {
            let mut new = old.clone();
            set_corrupt(&mut new, plan.now);
            plan.update(old, &new);
        }
        None if stored.is_empty() || stored.len() > 253 => {}
        None => {
            let mut new = imported(&source.backup_target, &source.volume, stored, id);
            set_corrupt(&mut new, plan.now);
            plan.create(new);
        }
    }
}

/// Returns a new object for a stored backup, under a name that no other backup has.
fn imported(target: &str, volume: &str, stored: &str, id: &str) -> Backup {
    let spec =
        BackupSpec { stored_name: stored.to_owned(), stored_id: id.to_owned(), ..BackupSpec::new(volume, target) };
    let mut backup = Backup::new(&hashed_name(stored, &[target, volume, stored, id]), spec);
    backup.labels_mut().extend(labels(target, volume));
    backup
}

fn labels(target: &str, volume: &str) -> BTreeMap<String, String> {
    let labels = [(LABEL_TARGET, target), (LABEL_VOLUME, volume)];
    labels
        .into_iter()
        .filter(|(_, value)| is_label_value(value))
        .map(|(key, value)| (key.into(), value.into()))
        .collect()
}

/// Returns the status of the verification request with this ID, given its job.
pub fn verify_status(id: &str, job: Option<&Job>) -> BackupVerifyStatus {
    let mut status = BackupVerifyStatus { id: id.to_owned(), ..BackupVerifyStatus::default() };
    let Some(job) = job else { return status };
    status.progress = job.percent();
    status.error.clone_from(&job.error);
    status.finished =
        job.state == JobState::Finished || job.failed_with(&[Code::NotFound, Code::InvalidArgument, Code::DataLoss]);
    if job.state == JobState::Finished {
        let result = job.update.verification.clone().unwrap_or_default();
        status.checked_blocks = signed(result.checked_blocks);
        status.repaired_blocks = signed(result.repaired_blocks);
        status.bad_blocks = signed(result.bad_blocks);
        status.corrupt_backups = result.corrupt_backups.into_iter().take(CORRUPT_BACKUPS_MAX).collect();
    }
    status
}

/// Whether this cluster began the backup and did not see it complete, so that the store may hold its marker.
fn is_abandoned(backup: &Backup) -> bool {
    let was_started = backup.status.as_ref().is_some_and(|status| !status.owner_id.is_empty());
    backup.spec.stored_name.is_empty()
        && was_started
        && matches!(backup.state(), BackupState::InProgress | BackupState::Failed)
}

/// Whether the object stands for stored data that must be deleted with it.
fn owns_data(backup: &Backup) -> bool {
    let is_stored = !backup.spec.stored_name.is_empty()
        || matches!(backup.state(), BackupState::Completed | BackupState::Unavailable);
    is_stored && backup.spec.deletion_policy == DeletionPolicy::Delete
}

/// Whether the stored backup holds a snapshot of the object, rather than merely having its name.
fn is_same(backup: &Backup, info: &BackupInfo) -> bool {
    let current = backup.status.as_ref().map(|status| &status.snapshot_uuid).filter(|uuid| !uuid.is_empty());
    current == Some(&info.snapshot) || backup.dropped_snapshots().contains(&info.snapshot)
}

/// Whether the object stands for another backup than the stored one of its name.
fn is_namesake(backup: &Backup, info: &BackupInfo) -> bool {
    info.complete && !backup.id().is_empty() && backup.id() != history::identity(info).id
}

/// Makes an object whose stored backup was replaced unavailable. An imported one is later removed, like a missing one.
fn report_replaced(plan: &mut Plan, old: &Backup, listing: &Listing) {
    let mut new = old.clone();
    let status = new.status.get_or_insert_default();
    let ready = condition::get(&status.conditions, CONDITION_READY).filter(|ready| ready.reason == REPLACED);
    let is_confirmed = ready.is_some_and(|ready| listing.confirms_absence(ready.last_transition_time.0));
    if is_confirmed && !old.spec.stored_name.is_empty() {
        return plan.delete(old);
    }
    status.state = BackupState::Unavailable;
    let message = "the backup was deleted from its target, and another one was stored under its name; \
                   `addax backup ls` lists that backup under a new name";
    condition::set(&mut status.conditions, CONDITION_READY, false, REPLACED, message, plan.now);
    if plan.update(old, &new) {
        plan.event(old, Severity::Warning, "BackupUnavailable", message.to_owned());
    }
}

/// The reason and message of the `Ordered` condition. The message is empty if the condition is true.
fn disorder(backups: &History<&Backup>) -> (&'static str, String) {
    let stored_name = |backup: &&Backup| backup.location().backup;
    if let Some([earlier, later]) = backups.clock_contradiction() {
        let message = format!(
            "backup {} follows backup {}, but has an earlier time; check the clocks of the cluster that made them",
            stored_name(&later.backup),
            stored_name(&earlier.backup)
        );
        return ("ClockSkew", message);
    }
    match backups.tips() {
        tips if tips.len() > 1 => {
            let tips = history::list(&tips, stored_name);
            ("SeveralHistories", format!("several volumes have had this name; their newest backups are {tips}"))
        }
        _ => ("Ordered", String::new()),
    }
}

/// The backups of one volume in one target.
struct Catalog<'a> {
    target: &'a BackupTarget,
    volume: &'a str,
    backups: Vec<&'a Backup>,
    listing: Option<&'a Listing>,
    info: Option<&'a VolumeInfo>,
}

impl Catalog<'_> {
    /// Whether the listing tells the current state of the stored backup.
    fn is_current(&self, plan: &Plan, backup: &str) -> bool {
        let backup_target = name(self.target).to_owned();
        let volume = self.volume.to_owned();
        let location =
            BackupReference { backup_target, volume, backup: backup.to_owned(), ..BackupReference::default() };
        self.listing.is_some_and(|listing| plan.observed.is_current(listing, &location))
    }

    /// Makes the Backup objects agree with the listing.
    fn mirror(&self, plan: &mut Plan) {
        let Some(listing) = self.listing else { return };
        let stored = self.info.into_iter().flat_map(|info| &info.backups);
        let listed: BTreeMap<&str, &BackupInfo> = stored.map(|info| (info.name.as_str(), info)).collect();
        let mut unknown = listed.clone();
        for old in &self.backups {
            let location = old.location();
            let info = listed.get(location.backup.as_str());
            let has_failed = old.state() == BackupState::Failed;
            // A request may have failed because another backup has its name.
            if has_failed && info.is_some_and(|info| info.complete && !is_same(old, info)) {
                continue;
            }
            if info.is_some_and(|info| is_namesake(old, info)) && !is_deleted(*old) {
                if plan.observed.is_current(listing, &location) {
                    report_replaced(plan, old, listing);
                }
                continue;
            }
            unknown.remove(location.backup.as_str());
            if is_unfinished(old) || is_deleted(*old) || !plan.observed.is_current(listing, &location) {
                continue;
            }
            let mut new = (*old).clone();
            // A backup that version 0.1 marked as corrupt may lack the label.
            if old.is_corrupt() {
                set_corrupt(&mut new, plan.now);
            }
            match info {
                // Only a job can tell that the stored backup is locked, and that it is no forgery.
                Some(_) if has_failed && self.target.spec.object_lock.is_some() => {}
                Some(info) if info.complete || !has_failed => describe(&mut new, self.target, info, plan.now),
                None if !has_failed && self.info.is_none_or(|info| info.error.is_empty() || info.is_limited) => {
                    let status = new.status.get_or_insert_default();
                    let ready = condition::get(&status.conditions, CONDITION_READY)
                        .filter(|ready| ready.reason == REASON_MISSING);
                    let kept = if old.was_found_corrupt() { CORRUPT_KEPT_SECONDS } else { 0 };
                    let is_confirmed =
                        ready.is_some_and(|ready| listing.confirms_absence(after(ready.last_transition_time.0, kept)));
                    // With the policy `Delete`, removing the object would delete the data if it came back.
                    if is_confirmed && !old.spec.stored_name.is_empty() && !owns_data(old) {
                        plan.delete(*old);
                        continue;
                    }
                    if ready.is_none() {
                        condition::remove(&mut status.conditions, CONDITION_READY);
                    }
                    status.state = BackupState::Unavailable;
                    let message = format!("the backup is not in {}", addax_api::redact::url(&self.target.spec.url));
                    condition::set(&mut status.conditions, CONDITION_READY, false, REASON_MISSING, &message, plan.now);
                }
                _ => {}
            }
            if plan.update(*old, &new) && old.state() == BackupState::Completed && new.state() != old.state() {
                let message = format!("the backup of volume {} is missing or unreadable in its target", self.volume);
                plan.event(*old, Severity::Warning, "BackupUnavailable", message);
            }
        }
        unknown.retain(|backup, _| !backup.is_empty() && backup.len() <= 253 && self.is_current(plan, backup));
        let free = if unknown.is_empty() { 0 } else { crate::scope::free_imports(plan.observed, self.target) };
        for info in unknown.values().take(IMPORTS_MAX.min(free)) {
            let is_free = !info.has_encrypted_namesake
                && is_legal_name(&info.name)
                && plan.observed.backups.get(&info.name).is_none();
            let mut backup = imported(name(self.target), self.volume, &info.name, &history::identity(info).id);
            if is_free {
                backup.metadata.name = Some(info.name.clone());
            }
            let job = info.labels.get(STORED_LABEL_JOB).filter(|job| is_label_value(job));
            backup.labels_mut().extend(job.map(|job| (LABEL_TAKEN_BY.to_owned(), job.clone())));
            plan.create(backup);
        }
    }

    /// Maintains the finalizers, and deletes the stored data of deleted objects in one batch.
    fn delete(&self, plan: &mut Plan) {
        let id = format!("delete/{}", name(self.target));
        let mut deleted = Vec::new();
        for backup in &self.backups {
            let needs_cleanup = !self.target.spec.read_only && (owns_data(backup) || is_abandoned(backup));
            if needs_cleanup && is_deleted(*backup) && is_held(&backup.metadata) {
                deleted.push(*backup);
            } else {
                plan.hold(*backup, needs_cleanup);
            }
        }
        if deleted.is_empty() {
            return;
        }
        let job = plan.job(&id);
        let is_done = |backup: &Backup| {
            job.is_some_and(|job| job.state == JobState::Finished && job.deleting.contains(&backup.location().backup))
        };
        let mut batch = BTreeMap::new();
        for backup in deleted {
            let verdict = if is_done(backup) { Ok(None) } else { self.must_delete(plan, backup) };
            let delay = match verdict {
                Ok(None) => {
                    plan.hold(backup, false);
                    continue;
                }
                Ok(Some(stored_id)) => {
                    batch.insert(backup.location().backup, stored_id);
                    job.map(|job| job.error.clone()).unwrap_or_default()
                }
                Err(why) => why,
            };
            let mut new = backup.clone();
            let conditions = &mut new.status.get_or_insert_default().conditions;
            condition::set(conditions, CONDITION_READY, false, "Deleting", &delay, plan.now);
            plan.update(backup, &new);
        }
        // A finished job does not cover the objects that were deleted after it began, so those start another one.
        if !batch.is_empty() && (plan.is_due(&id) || job.is_some_and(|job| job.state == JobState::Finished)) {
            let task =
                DeleteTask { volume: self.volume.to_owned(), backups: batch.keys().cloned().collect(), ids: batch };
            plan.start_anywhere(&id, name(self.target), Task::Delete(task));
        }
    }

    /// The ID of the stored backup to delete for a deleted object, if there is one. An unfinished backup has the empty
    /// ID. An error says what the decision waits for.
    fn must_delete(&self, plan: &mut Plan, backup: &Backup) -> Result<Option<String>, String> {
        let ready = backup.status.as_ref().and_then(|status| condition::get(&status.conditions, CONDITION_READY));
        // The namesake has an object of its own, whose deletion must not be confused with this one.
        if ready.is_some_and(|ready| ready.reason == REPLACED) {
            return Ok(None);
        }
        if let Some(volume) = plan.observed.volumes.iter().find(|volume| restore::reads(volume, &backup.location())) {
            return Err(format!("volume {} is being restored from the backup", name(volume)));
        }
        if let Some(why) = crate::trash::deletion_obstacle(plan, &backup.location()) {
            return Err(why);
        }
        if owns_data(backup) && !backup.id().is_empty() {
            return Ok(Some(backup.id().to_owned()));
        }
        // Wait until the upload has been cancelled, or it could still complete the backup after the listing below.
        let uploads = plan.observed.jobs.get(&Key::Backups(self.volume.to_owned()));
        if uploads.is_some_and(|jobs| jobs.contains_key(&backups::job_id(backup))) {
            plan.wake_at(after(plan.now, 1));
            return Err("the upload is being cancelled".to_owned());
        }
        // The upload may have completed unnoticed, so only the store can tell.
        let id = format!("list/{}", uid(backup));
        if plan.is_due(&id) {
            plan.start_anywhere(
                &id,
                name(self.target),
                Task::List(ListTask { volume: self.volume.to_owned(), initialize: false }),
            );
        }
        match plan.job(&id) {
            Some(job) if job.state == JobState::Finished => {
                let is_own = |info| backup.spec.deletion_policy == DeletionPolicy::Delete && is_same(backup, info);
                let mut stored = job.volumes.values().flat_map(|volume| &volume.backups);
                let found = stored.find(|info| {
                    let is_leftover = !info.complete && (info.error.is_empty() || owns_data(backup));
                    info.name == backup.location().backup && (is_own(info) || is_leftover)
                });
                Ok(found.map(|info| info.id.clone()))
            }
            job => Err(job.map(|job| job.error.clone()).unwrap_or_default()),
        }
    }

    /// Creates, updates or removes the BackupVolume.
    fn summarize(&self, plan: &mut Plan, old: Option<&BackupVolume>) {
        let is_stored = |backup: &&Backup| matches!(backup.state(), BackupState::Completed | BackupState::Unavailable);
        let is_listed = self.info.is_some_and(|info| {
            !info.error.is_empty() || info.backups.iter().any(|backup| self.is_current(plan, &backup.name))
        });
        let is_wanted = is_listed || self.backups.iter().any(is_stored);
        let Some(old) = old else {
            if is_wanted {
                let spec = BackupVolumeSpec {
                    backup_target: name(self.target).to_owned(),
                    volume: self.volume.to_owned(),
                    verify: None,
                };
                let mut new = BackupVolume::new(&hashed_name(self.volume, &[name(self.target), self.volume]), spec);
                new.labels_mut().extend(labels(name(self.target), self.volume));
                plan.create(new);
            }
            return;
        };
        if !is_wanted && self.listing.is_some() {
            return plan.delete(old);
        }
        let mut new = old.clone();
        let status = new.status.get_or_insert_default();
        let completed = self.backups.iter().filter(|backup| backup.state() == BackupState::Completed).count();
        let backups = history::of_objects(self.backups.iter().copied(), self.info.map_or("", |info| &info.last_backup));
        let newest = backups.tips().into_iter().max_by_key(|entry| (entry.is_last, entry.completed));
        let newest = newest.and_then(|entry| Some((entry.backup, entry.backup.status.as_ref()?)));
        status.backups = u32::try_from(completed).unwrap_or(u32::MAX);
        status.last_backup = newest.map(|(backup, _)| backup.location().backup).unwrap_or_default();
        status.last_backup_at = newest.and_then(|(_, status)| status.snapshot_created_at.clone());
        status.size = newest
            .map(|(_, status)| status.volume_size)
            .or(self.info.map(|info| signed(info.size_bytes)))
            .unwrap_or(status.size);
        if let Some(listing) = self.listing {
            status.owner_id = listing.node.clone();
            let (reason, message) = match self.info {
                Some(info) if !info.error.is_empty() && !info.is_limited => (REASON_UNREADABLE, info.error.as_str()),
                None if completed == 0 => (REASON_MISSING, "the volume is not in the store"),
                _ => ("Listed", ""),
            };
            condition::set(&mut status.conditions, CONDITION_AVAILABLE, message.is_empty(), reason, message, plan.now);
        }
        let (reason, disorder) = disorder(&backups);
        let is_news = condition::get(&status.conditions, CONDITION_ORDERED).is_none_or(|old| old.reason != reason);
        condition::set(&mut status.conditions, CONDITION_ORDERED, disorder.is_empty(), reason, &disorder, plan.now);
        let verified = self.verify(plan, old);
        status.verify = verified.clone().or(status.verify.take());
        plan.update(old, &new);
        if is_news && !disorder.is_empty() {
            plan.event(old, Severity::Warning, "BackupsOutOfOrder", disorder);
        }
        if let Some(result) = verified.filter(|result| result.finished) {
            let checked = result.checked_blocks;
            let repaired = result.repaired_blocks;
            let bad = result.bad_blocks;
            let counts = format!("{checked} blocks were checked, {repaired} were repaired and {bad} are bad");
            let severity = if bad == 0 && result.error.is_empty() { Severity::Normal } else { Severity::Warning };
            plan.event(old, severity, "BackupVerified", if result.error.is_empty() { counts } else { result.error });
        }
    }

    /// Advances the requested verification and returns its status, or `None` if there is nothing to do.
    fn verify(&self, plan: &mut Plan, stored: &BackupVolume) -> Option<BackupVerifyStatus> {
        let last = stored.status.as_ref().and_then(|status| status.verify.as_ref());
        let request = stored
            .spec
            .verify
            .as_ref()
            .filter(|request| !last.is_some_and(|last| last.id == request.id && last.finished))?;
        let id = format!("verify/{}/{}", uid(stored), request.id);
        let job = plan.job(&id);
        let mut status = verify_status(&request.id, job);
        if let Some(job) = job.filter(|job| job.state == JobState::Finished) {
            self.mark_corrupt(plan, &job.update.verification.clone().unwrap_or_default());
        }
        if !status.finished && plan.is_due(&id) {
            let observed = plan.observed;
            let read_only = self.target.spec.read_only;
            let volume = observed.volumes.get(self.volume).filter(|_| !read_only);
            let replicas = volume.map(|volume| observed.usable_replicas(volume)).unwrap_or_default();
            // After each replica has failed, one attempt runs without repairs.
            let replica = replicas.get(job.map_or(0, |job| job.failures as usize) % (replicas.len() + 1));
            let task = Task::Verify(VerifyTask {
                volume: self.volume.to_owned(),
                backup: request.backup.clone(),
                replica: replica.map_or("", |replica| name(*replica)).to_owned(),
                read_only,
                backing_image: volume.zip(replica).and_then(|(volume, replica)| image_below(observed, volume, replica)),
                stored_image: String::new(),
            });
            if let Some(replica) = replica {
                plan.start(&id, name(self.target), &replica.spec.node_id, task);
            } else if !plan.start_anywhere(&id, name(self.target), task) {
                status.error = "no node is ready".to_owned();
            }
        }
        Some(status)
    }

    /// Records the result of a verification in the backups that it covered.
    fn mark_corrupt(&self, plan: &mut Plan, result: &Verification) {
        let corrupt: BTreeSet<&String> = result.corrupt_backups.iter().collect();
        let checked: BTreeSet<&String> = result.checked_backups.iter().collect();
        for old in self.backups.iter().filter(|backup| !is_unfinished(backup) && !is_deleted(**backup)) {
            let mut new = (*old).clone();
            let stored = old.location().backup;
            let is_completed = old.state() == BackupState::Completed;
            let is_checked = checked.contains(&stored);
            if corrupt.contains(&stored) && (is_completed || is_checked) {
                set_corrupt(&mut new, plan.now);
            } else if is_checked {
                set_intact(&mut new, plan.now);
            }
            plan.update(*old, &new);
        }
    }
}
