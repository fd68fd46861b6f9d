//! Recurring jobs: the job's owner starts a run, and each volume's owner executes it on that volume.
//!
//! ```text
//! RecurringJob.status.run = n ──▶ each selected volume:        running ──▶ done | failed
//!   (owner of the job)              (owner of the volume)      skipped: nothing to do
//! ```
//!
//! *Exactly once.* Both steps are conditional writes: one manager numbers a run, and one records its start in the
//! Volume's status before any work is done. Names, such as that of the run's snapshot, are derived from the run number,
//! so a manager that takes over repeats the same operation instead of starting another. Only the clock of the job's
//! owner determines when a run is due.
//!
//! *Concurrency.* The volumes of a run are ordered by name. A volume starts when fewer than `concurrency` earlier
//! volumes are unfinished. A finished volume stays finished within a run, so a stale cache can delay a volume but
//! cannot cause the limit to be exceeded. The next run starts when all volumes have finished.
//! A volume whose run has recorded an obstacle counts as finished, so it can exceed the limit when it continues.
//!
//! *Failures.* A run fails on a volume if it does not start within the job's deadline or does not finish within
//! `RUN_SECONDS`. The next volume then proceeds.
//!
//! *Backups.* The backup controller executes the tasks `backup` and `system-backup` with the same selection
//! rules. A backup can take hours, so a volume waits for its turn without a deadline, and the next run waits for no
//! volume.

pub mod coverage;
mod job;
pub(crate) mod retention;
pub mod schedule;

use addax_api::recurring_job::{JobPhase, JobRun, RecurringJob, Task};
use addax_api::{ResourceExt, Volume};
use jiff::Timestamp;
pub(crate) use retention::is_temporary;

use crate::model::action::{Key, Kind};
use crate::model::observed::Observed;
use crate::model::patch;

pub use coverage::is_for;
pub use job::{plan, report_coverage};
pub use retention::exceeds;

/// Label of a snapshot that a command takes for its own use and deletes afterwards.
pub const LABEL_TEMPORARY: &str = "addax.io/temporary";
/// Label of a snapshot that the CSI driver took. The value is its purpose.
pub const LABEL_CSI_PURPOSE: &str = "addax.io/csi-purpose";
/// Purpose of a temporary snapshot that the CSI driver took for a clone.
pub const PURPOSE_CLONE: &str = "clone";
/// Purpose of a temporary snapshot that the CSI driver took for a backup.
pub const PURPOSE_BACKUP: &str = "backup";

/// Reason of the condition `Scheduled` of a job whose schedule cannot be parsed.
const REASON_INVALID_SCHEDULE: &str = "InvalidSchedule";
/// Maximum number of jobs tracked in a volume's status.
pub(crate) const JOBS_MAX: usize = 64;
/// How long a run may take on one volume, in seconds.
pub(crate) const RUN_SECONDS: i64 = 300;

/// Name of the job's backup target.
pub fn target_of(job: &RecurringJob) -> &str {
    if job.spec.backup_target.is_empty() { addax_api::backup_target::DEFAULT } else { &job.spec.backup_target }
}

/// The volume's latest run of the job.
pub fn run_of<'a>(job: &RecurringJob, volume: &'a Volume) -> Option<&'a JobRun> {
    let run = volume.status.as_ref()?.recurring_jobs.get(&job.name_any())?;
    Some(run).filter(|run| Some(&run.job) == job.metadata.uid.as_ref())
}

/// Whether the job's latest run is pending or running on the volume, ignoring the deadline.
pub fn is_open(job: &RecurringJob, volume: &Volume) -> bool {
    let Some(status) = job.status.as_ref().filter(|status| status.run > 0) else { return false };
    match run_of(job, volume) {
        Some(run) if run.phase == JobPhase::Running => true,
        Some(run) if run.run >= status.run => false,
        _ => {
            let begun = status.last_start_time.as_ref().map(|time| time.0);
            let made = volume.creation_timestamp().map(|time| time.0);
            // A volume that was created after the run started does not take part. A creation time beyond the next run
            // comes from a clock that was ahead, and must not keep the volume out of every run until that time.
            let is_misdated = status.next_schedule_time.as_ref().is_some_and(|next| made > Some(next.0));
            let there = begun.is_some_and(|begun| is_misdated || made.is_none_or(|made| made <= begun));
            there
                && !volume.is_being_erased()
                && !volume.is_restoring()
                // The volume joins the run when it has loaded its source, so that it does not delay the others.
                && !volume.is_loading()
                && is_for(job, volume)
                && can_record(job, volume)
        }
    }
}

/// The deadline for starting the latest run on a volume. The task `backup` has none, because otherwise slow backups
/// would starve the same volumes in every run.
pub fn start_deadline(job: &RecurringJob) -> Option<Timestamp> {
    if job.spec.task == Task::Backup {
        return None;
    }
    let begun = job.status.as_ref()?.last_start_time.as_ref()?.0;
    Some(patch::after(begun, job.spec.starting_deadline_seconds))
}

/// Whether the volume has not finished the latest run.
pub fn is_busy(job: &RecurringJob, volume: &Volume, now: Timestamp) -> bool {
    let running = run_of(job, volume).is_some_and(|run| run.phase == JobPhase::Running);
    running || (is_open(job, volume) && start_deadline(job).is_none_or(|until| now <= until))
}

/// Whether the volume's state keeps its run from progressing.
fn is_blocked(job: &RecurringJob, volume: &Volume) -> bool {
    run_of(job, volume).is_some_and(|run| run.phase == JobPhase::Running && !run.obstacle.is_empty())
}

/// Whether the volume counts toward the job's concurrency, or waits to do so.
pub fn needs_turn(job: &RecurringJob, volume: &Volume, now: Timestamp) -> bool {
    is_busy(job, volume, now) && !is_blocked(job, volume)
}

/// Whether it is the volume's turn.
pub(crate) fn may_begin(observed: &Observed, job: &RecurringJob, volume: &str, now: Timestamp) -> bool {
    let limit = job.spec.concurrency as usize;
    let before = observed.volumes.iter().take_while(|other| other.name_any() != volume);
    before.filter(|other| needs_turn(job, other, now)).take(limit).count() < limit
}

/// Whether the volume's status has room for a run of the job. A run that cannot be recorded would start again in every
/// reconcile.
pub(crate) fn can_record(job: &RecurringJob, volume: &Volume) -> bool {
    let runs = volume.status.as_ref().map(|status| &status.recurring_jobs);
    runs.is_none_or(|runs| runs.len() < JOBS_MAX || runs.contains_key(&job.name_any()))
}

/// The objects affected by a change to a volume: jobs that wait for it to finish, and the volumes that may start next.
pub(crate) fn waiting_for(observed: &Observed, volume: &str) -> Vec<Key> {
    let Some(volume) = observed.volumes.get(volume) else { return Vec::new() };
    let mut keys = Vec::new();
    for job in observed.recurring_jobs.iter().filter(|job| is_open(job, volume)) {
        keys.push(Key::new(Kind::RecurringJob, &job.name_any()));
        let open = observed.volumes.iter().filter(|other| is_open(job, other) && !is_blocked(job, other));
        // Take `concurrency + 1` volumes, because in the state before the change, the changed volume still occupies one
        // of the slots.
        let first = open.take(job.spec.concurrency as usize + 1);
        keys.extend(first.map(|other| Key::new(Kind::Volume, &other.name_any())));
    }
    keys
}

/// The volumes that a job selects, and those that have taken part in it.
pub(crate) fn volumes_of<'a>(observed: &'a Observed, job: &str) -> impl Iterator<Item = &'a Volume> + use<'a> {
    let name = job.to_owned();
    let job = observed.recurring_jobs.get(job);
    observed.volumes.iter().filter(move |volume| {
        let took_part = volume.status.as_ref().is_some_and(|status| status.recurring_jobs.contains_key(&name));
        took_part || job.is_some_and(|job| job.spec.task == Task::SystemBackup || is_for(job, volume))
    })
}

#[cfg(test)]
mod tests;
