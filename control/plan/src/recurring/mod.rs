//! Recurring jobs: a run is begun by the owner of the job, and carried out on each volume by the owner of the volume.
//!
//! ```text
//! RecurringJob.status.run = n ──▶ each volume that it is for:  running ──▶ done | failed
//!   (owner of the job)              (owner of the volume)      skipped: nothing to do
//! ```
//!
//! *Once.* Both steps are writes under a version: one manager numbers a run, and one notes in the Volume's status that
//! the run has begun there, before anything is done. What is done then has a name that is made of the run's number, so
//! that whoever goes on does the same thing again, not another one. No clock but that of the job's owner says when a
//! run is due.
//!
//! *How many at once.* The volumes of a run stand in one line, by name. One begins when fewer than `concurrency` before
//! it are not over. That they are over is never taken back within a run, so an old view makes a volume wait longer, and
//! never lets one too many begin. The next run begins when all are over with this one.
//!
//! *When things fail.* A run that cannot end on a volume within [`RUN_SECONDS`] has failed there, and lets the next one
//! in. So has one that has not begun within the job's deadline.

mod job;
pub(crate) mod retention;
pub mod schedule;

use addax_api::recurring_job::{
    DEFAULT_GROUP, JobPhase, JobRun, LABEL_ENABLED, LABEL_GROUP_PREFIX, LABEL_JOB_PREFIX, RecurringJob,
};
use addax_api::volume::VolumeState;
use addax_api::{ResourceExt, Volume};
use jiff::Timestamp;

use crate::model::action::{Key, Kind};
use crate::model::observed::{Observed, Tabled};
use crate::model::patch;

pub use job::plan;

/// How long a run may take on one volume, in seconds.
pub(crate) const RUN_SECONDS: i64 = 300;

/// Whether the job is for the volume.
pub fn is_for(job: &RecurringJob, volume: &Volume) -> bool {
    let named = |label: &str| label.starts_with(LABEL_JOB_PREFIX) || label.starts_with(LABEL_GROUP_PREFIX);
    let enabled = |prefix: &str, name: &str| {
        volume.labels().get(&format!("{prefix}{name}")).is_some_and(|value| value == LABEL_ENABLED)
    };
    if !volume.labels().keys().any(|label| named(label)) {
        return job.spec.groups.iter().any(|group| group == DEFAULT_GROUP);
    }
    enabled(LABEL_JOB_PREFIX, &job.name_any()) || job.spec.groups.iter().any(|group| enabled(LABEL_GROUP_PREFIX, group))
}

/// The volume's latest run of the job.
pub fn run_of<'a>(job: &RecurringJob, volume: &'a Volume) -> Option<&'a JobRun> {
    let run = volume.status.as_ref()?.recurring_jobs.get(&job.name_any())?;
    Some(run).filter(|run| Some(&run.job) == job.metadata.uid.as_ref())
}

/// Whether the volume still has to deal with the job's latest run, but for its deadline.
pub(crate) fn is_open(job: &RecurringJob, volume: &Volume) -> bool {
    let Some(status) = job.status.as_ref().filter(|status| status.run > 0) else { return false };
    match run_of(job, volume) {
        Some(run) if run.phase == JobPhase::Running => true,
        Some(run) if run.run >= status.run => false,
        _ => {
            let begun = status.last_start_time.as_ref().map(|time| time.0);
            let made = volume.creation_timestamp().map(|time| time.0);
            // A volume that was made later has no part in it.
            let there = begun.is_some_and(|begun| made.is_none_or(|made| made <= begun));
            let deleting = volume.status.as_ref().is_some_and(|status| status.state == VolumeState::Deleting);
            there && !deleting && !volume.is_deleting() && is_for(job, volume)
        }
    }
}

/// Until when the latest run may begin on a volume.
pub(crate) fn begins_until(job: &RecurringJob) -> Option<Timestamp> {
    let begun = job.status.as_ref()?.last_start_time.as_ref()?.0;
    Some(patch::after(begun, job.spec.starting_deadline_seconds))
}

/// Whether the volume is not over with the latest run.
pub fn is_busy(job: &RecurringJob, volume: &Volume, now: Timestamp) -> bool {
    let running = run_of(job, volume).is_some_and(|run| run.phase == JobPhase::Running);
    running || (is_open(job, volume) && begins_until(job).is_some_and(|until| now <= until))
}

/// Whether it is the volume's turn.
pub(crate) fn may_begin(observed: &Observed, job: &RecurringJob, volume: &str, now: Timestamp) -> bool {
    let before = observed.volumes.iter().take_while(|other| other.name_any() != volume);
    let busy = before.filter(|other| is_busy(job, other, now));
    busy.take(job.spec.concurrency as usize).count() < job.spec.concurrency as usize
}

/// What a change of a volume concerns here: jobs that wait for its end, and the volumes whose turn it may be then.
pub(crate) fn waiting_for(observed: &Observed, volume: &str) -> Vec<Key> {
    let Some(volume) = observed.volumes.get(volume) else { return Vec::new() };
    let mut keys = Vec::new();
    for job in observed.recurring_jobs.iter().filter(|job| is_open(job, volume)) {
        keys.push(Key::new(Kind::RecurringJob, &job.name_any()));
        let open = observed.volumes.iter().filter(|other| is_open(job, other));
        // One more than may run: the volume itself is among them before its change.
        let first = open.take(job.spec.concurrency as usize + 1);
        keys.extend(first.map(|other| Key::new(Kind::Volume, &other.name_any())));
    }
    keys
}

/// The volumes that a job is for, and those that have had a part in it.
pub(crate) fn volumes_of<'a>(observed: &'a Observed, job: &str) -> impl Iterator<Item = &'a Volume> + use<'a> {
    let name = job.to_owned();
    let job = observed.recurring_jobs.get(job);
    observed.volumes.iter().filter(move |volume| {
        let took_part = volume.status.as_ref().is_some_and(|status| status.recurring_jobs.contains_key(&name));
        took_part || job.is_some_and(|job| is_for(job, volume))
    })
}

#[cfg(test)]
mod tests;
