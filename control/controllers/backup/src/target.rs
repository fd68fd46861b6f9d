//! BackupTarget: lists the store, and reports whether it is available.
//!
//! *Rules.* The store is listed when the controller starts, when the spec changes, when a backup turns out to be corrupt
//! and at the poll interval. A failed listing is retried through another agent, and leaves the previous listing in place.
//! `status.importedGeneration` follows once the objects reflect the listing, so that a claim can rely on their absence.
//! A suspended target is not listed. A deleted target stays in use until no volume loads from it.

use addax_api::backup_target::{
    CONDITION_AVAILABLE, CONDITION_HIDDEN_BACKUPS, CONDITION_LIMITED, CONDITION_OBJECT_LOCK_UNUSED, suspended_message,
};
use addax_api::volume::CONDITION_DELETION_BLOCKED;
use addax_api::{BackupTarget, ConditionStatus, Time, condition};
use addax_plan::model::action::Severity;
use addax_proto::backup_v1::ListTask;
use addax_proto::backup_v1::job::Task;

use crate::job::{Job, JobState};
use crate::observed::{ABSENT_LISTINGS, Listing, Observed, name};
use crate::plan::{Key, Plan, after};
use crate::store::everything;

/// Plans the listings and the status of a target.
pub fn plan(plan: &mut Plan, target: &str) {
    hold_for_loading(plan, target);
    let Some(old) = plan.observed.target(target) else { return };
    crate::object_lock::summarize(plan, old);
    if old.spec.suspend {
        return report_suspended(plan, old);
    }
    let id = format!("list/{}", old.metadata.generation.unwrap_or_default());
    let job = plan.job(&id);
    let mut is_due = plan.is_due(&id);
    let outcome = match job.map(|job| (job, &job.state)) {
        Some((job, JobState::Finished)) => {
            if old.spec.poll_interval_seconds > 0 {
                let next = after(job.ended, old.spec.poll_interval_seconds.into());
                is_due = next <= plan.now;
                plan.wake_at(next);
            }
            Some(Ok(job))
        }
        // One agent that cannot reach the store does not make the target unavailable.
        Some((job, JobState::Failed(_))) if (job.failures as usize) < plan.observed.ready_nodes().len().min(2) => {
            is_due = true;
            None
        }
        Some((job, JobState::Failed(_))) => Some(Err(job.error.as_str())),
        _ => None,
    };
    let has_no_agent = is_due && plan.observed.ready_nodes().is_empty();
    if let Some(outcome) = if has_no_agent { Some(Err("no node is ready")) } else { outcome } {
        report(plan, old, outcome);
    }
    if is_due {
        let task = ListTask { initialize: old.spec.initializes(plan.now), ..ListTask::default() };
        plan.start_anywhere(&id, target, Task::List(task));
    }
}

/// Keeps the target while a volume loads from it, and reports a deletion that has to wait.
fn hold_for_loading(plan: &mut Plan, target: &str) {
    let Some(old) = plan.observed.targets.get(target) else { return };
    let loading = plan.observed.loading_from(target);
    plan.hold(old, loading.is_some());
    if let Some(volume) = loading.filter(|_| old.metadata.deletion_timestamp.is_some()) {
        let message = format!("the target is deleted when volume {} has copied its backup", name(volume));
        let conditions = old.status.as_ref().map_or(&[][..], |status| &status.conditions);
        if condition::get(conditions, CONDITION_DELETION_BLOCKED).is_none_or(|found| found.message != message) {
            let mut new = old.clone();
            let conditions = &mut new.status.get_or_insert_default().conditions;
            condition::set(conditions, CONDITION_DELETION_BLOCKED, true, "Loading", &message, plan.now);
            plan.update(old, &new);
        }
    }
}

fn report_suspended(plan: &mut Plan, old: &BackupTarget) {
    let mut new = old.clone();
    let status = new.status.get_or_insert_default();
    status.observed_generation = old.metadata.generation.unwrap_or_default();
    let message = suspended_message(name(old));
    condition::set(&mut status.conditions, CONDITION_AVAILABLE, false, "Suspended", &message, plan.now);
    plan.update(old, &new);
}

/// Writes the outcome of a listing: its finished job, or its error.
fn report(plan: &mut Plan, old: &BackupTarget, outcome: Result<&Job, &str>) {
    let mut new = old.clone();
    let status = new.status.get_or_insert_default();
    let before = condition::get(&status.conditions, CONDITION_AVAILABLE).map(|available| available.status);
    status.observed_generation = old.metadata.generation.unwrap_or_default();
    status.last_sync = old.spec.sync.clone();
    let url = addax_api::redact::url(&old.spec.url);
    let message = outcome.as_ref().err().map(|error| format!("cannot list {url}: {error}"));
    let reason = if outcome.is_ok() { "Listed" } else { "ListingFailed" };
    let text = message.as_deref().unwrap_or_default();
    condition::set(&mut status.conditions, CONDITION_AVAILABLE, outcome.is_ok(), reason, text, plan.now);
    if let Ok(job) = outcome {
        status.owner_id.clone_from(&job.node);
        status.last_synced_at = Some(Time(job.began));
        status.initialized = job.update.is_initialized;
        if status.imported_generation != status.observed_generation {
            if crate::catalog::is_imported(plan.observed, name(old), plan.now) {
                status.imported_generation = status.observed_generation;
            } else {
                // The check plans every catalog, so it is repeated less often as an import goes on.
                plan.wake_at(after(plan.now, 1 + (plan.now.as_second() - job.ended.as_second()).clamp(0, 240) / 4));
            }
        }
        if job.update.has_other_store {
            let (reason, kind, remedy) = match old.spec.is_encrypted() {
                true => ("Unencrypted", "unencrypted", "without a key"),
                false => ("Encrypted", "encrypted", "with their key"),
            };
            let message = format!(
                "{url} also holds {kind} backups, which backup target {} does not list; to read them, use a target {remedy}",
                name(old)
            );
            condition::set(&mut status.conditions, CONDITION_HIDDEN_BACKUPS, true, reason, &message, plan.now);
        } else if job.update.is_other_store_unknown {
            let (kind, directory) = match old.spec.is_encrypted() {
                true => ("unencrypted", "backupstore"),
                false => ("encrypted", "addax-encrypted"),
            };
            let message = format!(
                "backup target {} cannot check whether {url} also holds {kind} backups, which may be newer; allow its \
                 credentials to list the directory {directory}",
                name(old)
            );
            let unknown = ConditionStatus::Unknown;
            condition::set(
                &mut status.conditions,
                CONDITION_HIDDEN_BACKUPS,
                unknown,
                "AccessDenied",
                &message,
                plan.now,
            );
        } else {
            condition::remove(&mut status.conditions, CONDITION_HIDDEN_BACKUPS);
        }
        let is_full = crate::scope::free_imports(plan.observed, old) == 0;
        let mut omissions = job.update.omissions.clone();
        omissions.extend(is_full.then(|| "the number of imported backups has reached spec.importLimit".to_owned()));
        if omissions.is_empty() {
            condition::remove(&mut status.conditions, CONDITION_LIMITED);
        } else {
            let message = format!(
                "{}; check who writes to the store. To import more entries, run `addax backup-target set {} \
                 --import-limit COUNT`",
                omissions.join("; "),
                name(old)
            );
            condition::set(&mut status.conditions, CONDITION_LIMITED, true, "LimitReached", &message, plan.now);
        }
    }
    if let Ok(job) = outcome {
        report_unused_lock(plan, &mut new, job.update.is_object_lock_unused);
    }
    plan.update(old, &new);
    match (message, before == Some(ConditionStatus::False)) {
        (Some(message), false) => plan.event(old, Severity::Warning, "TargetUnavailable", message),
        (None, true) => plan.event(old, Severity::Normal, "TargetAvailable", format!("{} is available", name(old))),
        _ => {}
    }
}

/// Reports a target that may have been registered again without its object lock. Only the bucket still reveals that.
fn report_unused_lock(plan: &Plan, target: &mut BackupTarget, is_unused: bool) {
    let conditions = &mut target.status.get_or_insert_default().conditions;
    if is_unused && target.spec.object_lock.is_none() && !target.spec.read_only {
        let message = "the bucket has object lock, but the target does not lock its backups";
        condition::set(conditions, CONDITION_OBJECT_LOCK_UNUSED, true, "NotConfigured", message, plan.now);
    } else {
        condition::remove(conditions, CONDITION_OBJECT_LOCK_UNUSED);
    }
}

/// Makes the result of the target's finished job its current listing. Returns the keys to plan.
pub fn record_listing(observed: &mut Observed, target: &str, id: &str) -> Vec<Key> {
    let job = observed.jobs.get_mut(&Key::Target(target.to_owned())).and_then(|jobs| jobs.get_mut(id));
    let is_current =
        |job: &&mut Job| observed.targets.get(target).map(crate::plan::access).as_ref() == Some(&job.access);
    let Some(job) = job.filter(is_current) else { return Vec::new() };
    let mut listing = Listing {
        began: job.began,
        node: job.node.clone(),
        volumes: std::mem::take(&mut job.volumes),
        system_backups: std::mem::take(&mut job.update.system_backups),
        image_backups: std::mem::take(&mut job.update.image_backups),
        non_empty: Vec::new(),
    };
    if !listing.volumes.is_empty() || !listing.system_backups.is_empty() || !listing.image_backups.is_empty() {
        listing.non_empty = observed.listings.remove(target).map(|previous| previous.non_empty).unwrap_or_default();
        listing.non_empty.push(listing.began);
        listing.non_empty.drain(..listing.non_empty.len().saturating_sub(ABSENT_LISTINGS));
    }
    observed.changed.retain(|backup, changed| match backup.backup_target == target {
        true => *changed >= listing.began,
        false => observed.targets.get(&backup.backup_target).is_some(),
    });
    observed.listings.insert(target.to_owned(), listing);
    everything(observed)
}
