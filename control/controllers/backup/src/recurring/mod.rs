//! Recurring jobs with the tasks `backup` and `system-backup`. Managers number the runs, and this module executes them
//! with the selection rules of [`addax_plan::recurring`].
//!
//! *Turns.* Runs overlap, and share the job's concurrency. The volume whose latest run is the oldest starts next, so no
//! volume starves. A volume whose state allows no backup, or whose backup is stalled, takes no turn from the others.
//!
//! *Exactly once.* A run is recorded in the Volume's status before its Backup is created, and the Backup's name is
//! derived from the run.
//!
//! *Failures.* A backup that makes no progress for [`STALL_SECONDS`] fails, so that it cannot block later runs.

pub mod retention;
#[cfg(test)]
pub mod tests;

use addax_api::backup::{BackupState, CONDITION_READY};
use addax_api::backup_target::{CONDITION_AVAILABLE, LABEL_TARGET};
use addax_api::recurring_job::{JobPhase, JobRun, LABEL_TAKEN_BY, Task};
use addax_api::{
    Backup, BackupSpec, ConditionStatus, LABEL_VOLUME, RecurringJob, ResourceExt, SystemBackup, SystemBackupSpec, Time,
    Volume, condition,
};
use addax_plan::model::action::Severity;
pub use addax_plan::recurring::target_of;
use addax_plan::recurring::{is_open, needs_turn, run_of, start_deadline};
use jiff::Timestamp;

use crate::backups::volume_obstacle;
use crate::observed::{Observed, is_deleted, name, uid};
use crate::plan::{Key, Plan, after, hashed_name};
use crate::system::{self, LABEL_SYSTEM_BACKUP};

/// Time without progress after which the backup of a job or of a system backup fails, in seconds.
pub const STALL_SECONDS: i64 = 3600;
/// Age of a backup, in seconds, up to which others wait for it although it is delayed. Most delays are brief.
pub const WAIT_SECONDS_MIN: i64 = 20;
/// Annotation of a Backup: the time of the latest check for progress, and the highest percentage and uploaded bytes.
const PROGRESS_CHECK: &str = "addax.io/progress-check";
/// Annotation of a RecurringJob: the name of the system backup of the latest run that was started or given up.
const LAST_SYSTEM_BACKUP: &str = "addax.io/last-system-backup";
/// Annotation of a SystemBackup: the UID of the job that made it and the number of the run, as `UID/NUMBER`.
const RUN: &str = "addax.io/run";

/// Returns why no backup can be written to the target.
pub fn unwritable(observed: &Observed, target: &str) -> Option<String> {
    match observed.target(target) {
        None => Some(format!("backup target {target} does not exist; create it with `addax backup-target create`")),
        Some(found) => found.spec.read_only.then(|| format!("backup target {target} is read-only")),
    }
}

/// Whether a backup in this state may still complete.
pub fn is_unfinished(state: BackupState) -> bool {
    matches!(state, BackupState::Pending | BackupState::InProgress)
}

/// Returns a request for a backup, with a label that names its creator.
pub fn new_backup(backup: &str, volume: &str, target: &str, creator: (&str, &str)) -> Backup {
    let mut backup = Backup::new(backup, BackupSpec::new(volume, target));
    backup.spec.labels.insert(creator.0.to_owned(), creator.1.to_owned());
    let labels = [creator, (LABEL_VOLUME, volume), (LABEL_TARGET, target)];
    backup.labels_mut().extend(labels.map(|(label, value)| (label.to_owned(), value.to_owned())));
    backup
}

/// The job that has requested the backup, directly or through a system backup.
pub fn job_of<'a>(observed: &'a Observed, backup: &Backup) -> Option<&'a RecurringJob> {
    let system = backup.labels().get(LABEL_SYSTEM_BACKUP).and_then(|system| observed.system_backups.get(system));
    observed.recurring_jobs.get(system.map_or(backup.labels(), ResourceExt::labels).get(LABEL_TAKEN_BY)?)
}

/// The message of the backup's `Ready` condition.
pub fn problem(backup: &Backup) -> &str {
    let ready = backup.status.as_ref().and_then(|status| condition::get(&status.conditions, CONDITION_READY));
    ready.map_or("", |ready| &ready.message)
}

/// Whether the object was created at least this many seconds ago. A creation time that is far ahead counts too.
pub fn has_age(object: &impl ResourceExt, seconds: i64, now: Timestamp) -> bool {
    object.creation_timestamp().is_some_and(|created| (now.as_second() - created.0.as_second()).abs() >= seconds)
}

/// Whether an unfinished backup waits for something other than a turn on its node, or is being retried.
pub fn is_delayed(backup: &Backup) -> bool {
    is_unfinished(backup.state()) && !problem(backup).is_empty()
}

/// Why the backup does not count toward the concurrency of its job or system backup.
pub fn turn_obstacle<'a>(plan: &mut Plan<'a>, volume: &Volume, backup: &Backup) -> Option<&'a str> {
    let obstacle = volume_obstacle(plan.observed, volume, backup);
    if obstacle.is_some() || !is_delayed(backup) {
        return obstacle;
    }
    plan.wake_at(after(plan.now, WAIT_SECONDS_MIN / 4));
    // Without the target, other backups could not use the turn, and would all continue at once when it returns.
    let status = plan.observed.target(&backup.spec.backup_target)?.status.as_ref();
    let available = status.and_then(|status| condition::get(&status.conditions, CONDITION_AVAILABLE));
    let is_usable = available.is_none_or(|available| available.status != ConditionStatus::False);
    (is_usable && has_age(backup, WAIT_SECONDS_MIN, plan.now)).then_some("the backup is not making progress")
}

fn backup_jobs(observed: &Observed) -> impl Iterator<Item = &RecurringJob> {
    observed.recurring_jobs.iter().filter(|job| job.spec.task == Task::Backup)
}

fn latest_run(job: &RecurringJob) -> u32 {
    job.status.as_ref().map_or(0, |status| status.run)
}

/// The number of the job's run that made the system backup. Unlike a time, it orders them even if a clock was wrong.
fn run_number(job: &RecurringJob, backup: &SystemBackup) -> Option<u32> {
    backup.annotations().get(RUN)?.strip_prefix(uid(job))?.strip_prefix('/')?.parse().ok()
}

/// Whether a later run of the job that made the system backup is due.
pub fn is_superseded(observed: &Observed, backup: &SystemBackup) -> bool {
    observed.recurring_jobs.iter().any(|job| run_number(job, backup).is_some_and(|run| run < latest_run(job)))
}

/// The volumes whose turn it is. The time does not matter, because the task `backup` has no deadline.
fn in_turn<'a>(observed: &'a Observed, job: &RecurringJob) -> Vec<&'a Volume> {
    let mut queue: Vec<&Volume> =
        observed.volumes.iter().filter(|volume| needs_turn(job, volume, Timestamp::UNIX_EPOCH)).collect();
    queue.sort_by_cached_key(|volume| {
        run_of(job, volume).map_or((true, 0), |run| (run.phase != JobPhase::Running, run.run))
    });
    queue.truncate(job.spec.concurrency as usize);
    queue
}

/// The run that the volume starts next. A volume skips the runs that it has missed, except for the latest full backup.
fn next_run(job: &RecurringJob, volume: &Volume) -> u32 {
    let latest = latest_run(job);
    let full = latest - latest.checked_rem(job.spec.full_backup_interval).unwrap_or(0);
    if run_of(job, volume).is_some_and(|run| run.run < full) { full } else { latest }
}

/// Plans the runs of all backup jobs on a volume.
pub fn plan_runs(plan: &mut Plan, volume: &str) {
    let observed = plan.observed;
    observed.backups.of(volume).for_each(|backup| fail_if_stalled(plan, backup));
    let Some(old) = observed.volumes.get(volume) else { return };
    for job in observed.recurring_jobs.iter().filter(|job| job.spec.task.is_backup()) {
        let run = match run_of(job, old).filter(|run| run.phase == JobPhase::Running) {
            Some(run) => match follow(plan, job, old, run) {
                Some((phase, message)) => {
                    JobRun { phase, message, obstacle: String::new(), since: Some(Time(plan.now)), ..run.clone() }
                }
                None => {
                    let backup = observed.backups.get(&run.backup);
                    let obstacle = backup.and_then(|backup| turn_obstacle(plan, old, backup));
                    JobRun { obstacle: obstacle.unwrap_or_default().to_owned(), ..run.clone() }
                }
            },
            None if is_open(job, old) && in_turn(observed, job).into_iter().any(|next| name(next) == volume) => {
                JobRun {
                    job: uid(job).to_owned(),
                    run: next_run(job, old),
                    since: Some(Time(plan.now)),
                    backup: hashed_name(name(job), &[uid(job), uid(old), &next_run(job, old).to_string()]),
                    ..JobRun::default()
                }
            }
            None => continue,
        };
        let failure = (run.phase == JobPhase::Failed)
            .then(|| format!("run {} of recurring job {}: {}", run.run, name(job), run.message));
        let mut new = old.clone();
        new.status.get_or_insert_default().recurring_jobs.insert(job.name_any(), run);
        plan.update(old, &new);
        if let Some(message) = failure {
            plan.event(old, Severity::Warning, "RecurringJobFailed", message);
        }
    }
}

/// Continues a run. Returns its result once it has ended.
fn follow(plan: &mut Plan, job: &RecurringJob, volume: &Volume, run: &JobRun) -> Option<(JobPhase, String)> {
    let failed = |message: String| Some((JobPhase::Failed, message));
    if job.spec.task != Task::Backup || run.backup.is_empty() {
        return failed("the job's task was changed during the run".to_owned());
    }
    let Some(backup) = plan.observed.backups.get(&run.backup) else {
        if volume.is_being_erased() || volume.is_restoring() {
            return Some((JobPhase::Skipped, "the volume is being deleted or restored".to_owned()));
        }
        if let Some(why) = unwritable(plan.observed, target_of(job)) {
            return failed(why);
        }
        let mut backup = new_backup(&run.backup, name(volume), target_of(job), (LABEL_TAKEN_BY, name(job)));
        backup.spec.full = run.run.checked_rem(job.spec.full_backup_interval) == Some(0);
        plan.create(backup);
        return None;
    };
    if is_deleted(backup) {
        return failed(format!("backup {} was deleted", run.backup));
    }
    if is_unfinished(backup.state()) {
        return None;
    }
    retention::prune_backups(plan, job, volume, backup);
    match backup.state() {
        BackupState::Completed => Some((JobPhase::Done, String::new())),
        _ => failed(format!("backup {} failed: {}", run.backup, problem(backup))),
    }
}

/// Fails the backup of a job or of a system backup if it has not advanced since the previous check.
fn fail_if_stalled(plan: &mut Plan, old: &Backup) {
    let is_automatic = [LABEL_TAKEN_BY, LABEL_SYSTEM_BACKUP].iter().any(|label| old.labels().contains_key(*label));
    if !is_automatic || !old.spec.stored_name.is_empty() || !is_unfinished(old.state()) || is_deleted(old) {
        return;
    }
    let check = old.annotations().get(PROGRESS_CHECK).and_then(|text| serde_json::from_str(text).ok());
    let created = old.creation_timestamp().unwrap_or(Time(plan.now));
    let (Time(checked), percent, bytes): (Time, u32, i64) = check.unwrap_or((created, 0, 0));
    if plan.now < after(checked, STALL_SECONDS) {
        return plan.wake_at(after(checked, STALL_SECONDS));
    }
    let mut new = old.clone();
    let mut status = old.status.clone().unwrap_or_default();
    // Compare with the highest values, because the progress of a backup that keeps failing goes up and down.
    let is_loading = plan.observed.volumes.get(&old.spec.volume).is_some_and(Volume::is_loading);
    if is_loading || status.progress > percent || status.uploaded_bytes > bytes {
        // A backup waits for a loading volume. The negative count gives it a whole period afterwards.
        let bytes = if is_loading { -1 } else { status.uploaded_bytes.max(bytes) };
        let check = serde_json::json!([Time(plan.now), status.progress.max(percent), bytes]);
        new.annotations_mut().insert(PROGRESS_CHECK.to_owned(), check.to_string());
        plan.wake_at(after(plan.now, STALL_SECONDS));
    } else {
        let message = format!("the backup made no progress for {STALL_SECONDS} s: {}", problem(old));
        status.state = BackupState::Failed;
        condition::set(
            &mut status.conditions,
            CONDITION_READY,
            false,
            "Stalled",
            message.trim_end_matches([':', ' ']),
            plan.now,
        );
        new.status = Some(status);
    }
    plan.update(old, &new);
}

/// Plans a job with the task `system-backup`.
pub fn plan_job(plan: &mut Plan, job: &str) {
    let observed = plan.observed;
    let is_due = |job: &&RecurringJob| job.spec.task == Task::SystemBackup && latest_run(job) > 0 && !is_deleted(*job);
    let Some(job) = observed.recurring_jobs.get(job).filter(is_due) else { return };
    let wanted = hashed_name(name(job), &[uid(job), &latest_run(job).to_string()]);
    retention::prune_system_backups(plan, job);
    if job.annotations().get(LAST_SYSTEM_BACKUP) == Some(&wanted) {
        return;
    }
    let mut failure = None;
    if observed.system_backups.get(&wanted).is_none() {
        let until = start_deadline(job).unwrap_or(Timestamp::MAX);
        let running = retention::system_backups_of(observed, job).find(|other| is_unfinished(system::state(other)));
        if plan.now > until {
            let why = running.map(|other| format!(", because system backup {} has not finished", name(other)));
            let seconds = job.spec.starting_deadline_seconds;
            failure = Some(format!("the run could not start within {seconds} s{}", why.unwrap_or_default()));
        } else if running.is_some() {
            return plan.wake_at(after(until, 1));
        } else if let Some(why) = unwritable(observed, target_of(job)) {
            failure = Some(why);
        } else {
            let spec = SystemBackupSpec { backup_target: target_of(job).to_owned(), ..SystemBackupSpec::default() };
            let mut backup = SystemBackup::new(&wanted, spec);
            let labels = [(LABEL_TAKEN_BY, name(job)), (LABEL_TARGET, target_of(job))];
            backup.labels_mut().extend(labels.map(|(label, value)| (label.to_owned(), value.to_owned())));
            backup.annotations_mut().insert(RUN.to_owned(), format!("{}/{}", uid(job), latest_run(job)));
            plan.create(backup);
        }
    }
    let mut new = job.clone();
    new.annotations_mut().insert(LAST_SYSTEM_BACKUP.to_owned(), wanted);
    plan.update(job, &new);
    if let Some(why) = failure {
        plan.event(job, Severity::Warning, "RecurringJobFailed", format!("run {}: {why}", latest_run(job)));
    }
}

/// The keys of the volumes whose turn it is.
fn next_volumes(observed: &Observed, job: &RecurringJob) -> Vec<Key> {
    in_turn(observed, job).into_iter().map(|volume| Key::RecurringRuns(volume.name_any())).collect()
}

/// The keys to plan after a change to a job.
pub fn woken_by_job(observed: &Observed, job: &RecurringJob) -> Vec<Key> {
    let volumes = if job.spec.task.is_backup() { next_volumes(observed, job) } else { Vec::new() };
    volumes.into_iter().chain([Key::RecurringJob(job.name_any())]).collect()
}

/// The keys to plan after a backup has changed its state.
pub fn woken_by_backup(_: &Observed, backup: &Backup) -> Vec<Key> {
    vec![Key::RecurringRuns(backup.spec.volume.clone())]
}

/// The keys to plan after a change to a volume, which may have finished or left a run.
pub fn woken_by_volume(observed: &Observed, old: Option<&Volume>, new: Option<&Volume>) -> Vec<Key> {
    let frees_turn = |job: &&RecurringJob| {
        let turn = |volume: Option<&Volume>| {
            let volume = volume.filter(|volume| needs_turn(job, volume, Timestamp::UNIX_EPOCH))?;
            Some(run_of(job, volume).map(|run| run.phase))
        };
        turn(old).is_some() && turn(old) != turn(new)
    };
    backup_jobs(observed).filter(frees_turn).flat_map(|job| next_volumes(observed, job)).collect()
}
