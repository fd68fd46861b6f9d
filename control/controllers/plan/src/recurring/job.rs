//! Reconciles the RecurringJob itself: follows its schedule and numbers its runs.

use addax_api::recurring_job::{CONDITION_SCHEDULED, RecurringJob, RecurringJobStatus, Task};
use addax_api::{Time, condition};
use jiff::{SignedDuration, Timestamp};

use super::schedule::{Due, Schedule, clamp_to_clock, due};
use super::{REASON_INVALID_SCHEDULE, coverage, is_blocked, is_open, needs_turn, run_of, start_deadline};
use crate::model::action::{Action, Severity};
use crate::model::observed::{Observed, Tabled};
use crate::model::patch;

/// Reason of the condition `Scheduled` of a job that runs on its schedule.
const REASON_ACTIVE: &str = "ScheduleActive";

/// Records how many volumes a job covers. An active job that covers none gets the reason `NoVolumes`.
pub fn report_coverage(task: Task, status: &mut RecurringJobStatus, volumes: usize, now: Timestamp) {
    status.volumes = u32::try_from(volumes).ok();
    if condition::is_true(&status.conditions, CONDITION_SCHEDULED) {
        let advice =
            "the job covers no volume; add the group default to it, or label a volume or its PersistentVolumeClaim";
        let is_idle = volumes == 0 && task != Task::SystemBackup;
        let (reason, message) = if is_idle { ("NoVolumes", advice) } else { (REASON_ACTIVE, "") };
        condition::set(&mut status.conditions, CONDITION_SCHEDULED, true, reason, message, now);
    }
}

/// Plans the actions for a RecurringJob.
pub fn plan(observed: &Observed, name: &str, now: Timestamp) -> Vec<Action> {
    let Some(old) = observed.recurring_jobs.get(name) else {
        return Vec::new();
    };
    let mut new = old.clone();
    let status = new.status.get_or_insert_default();
    let mut pass = Pass { observed, job: old, now, more: Vec::new() };
    pass.requested(status);
    pass.follow(status);
    let jobs: Vec<&RecurringJob> = observed.recurring_jobs.iter().collect();
    report_coverage(old.spec.task, status, coverage::covered(old, &jobs, observed.volumes.iter()).len(), now);
    let mut actions = Vec::new();
    if !old.spec.task.is_backup() && status.run != old.status.as_ref().map_or(0, |status| status.run) {
        // The cache may be stale: a volume that appears to have missed the previous run may have started that run just
        // before the deadline. Volumes start in name order, so only the first `concurrency` volumes that appear
        // unfinished can have started. Confirm that those volumes are unchanged.
        let left_out = observed
            .volumes
            .iter()
            .filter(|volume| is_open(old, volume) && !is_blocked(old, volume))
            .take(old.spec.concurrency as usize);
        actions.extend(left_out.map(|volume| Action::Confirm { object: volume.reference() }));
    }
    actions.extend(patch::patches(old, &new));
    actions.append(&mut pass.more);
    actions
}

struct Pass<'a> {
    observed: &'a Observed,
    job: &'a RecurringJob,
    now: Timestamp,
    more: Vec<Action>,
}

impl Pass<'_> {
    /// Starts a run that was requested manually.
    fn requested(&mut self, status: &mut RecurringJobStatus) {
        let request = &self.job.spec.run_now;
        if !request.is_empty() && *request != status.last_run_now && !self.is_busy() {
            status.last_run_now.clone_from(request);
            begin(status, self.now, self.now);
        }
    }

    /// Starts the runs that are due according to the schedule.
    fn follow(&mut self, status: &mut RecurringJobStatus) {
        let spec = &self.job.spec;
        let schedule = match Schedule::parse(&spec.schedule, &spec.time_zone) {
            Ok(schedule) if !spec.suspend => schedule,
            other => {
                let (reason, message) = match other {
                    Err(why) => (REASON_INVALID_SCHEDULE, why.to_string()),
                    Ok(_) => ("Suspended", "spec.suspend is true: scheduled runs are suspended".to_owned()),
                };
                status.active_schedule = String::new();
                status.processed_until = None;
                status.next_schedule_time = None;
                condition::set(&mut status.conditions, CONDITION_SCHEDULED, false, reason, &message, self.now);
                return;
            }
        };
        condition::set(&mut status.conditions, CONDITION_SCHEDULED, true, REASON_ACTIVE, "", self.now);
        let following = format!("{} {}", spec.schedule, spec.time_zone);
        // A new schedule applies from now on, not retroactively.
        let handled = status.processed_until.clone().filter(|_| status.active_schedule == following);
        let handled = handled.map_or(self.now, |time| clamp_to_clock(time.0, self.now));
        if status.active_schedule != following || status.processed_until.as_ref().is_none_or(|time| time.0 != handled) {
            status.active_schedule = following;
            status.processed_until = Some(Time(handled));
        }
        let deadline = SignedDuration::from_secs(spec.starting_deadline_seconds);
        let begun = status.run != self.job.status.as_ref().map_or(0, |status| status.run);
        match due(&schedule, handled, deadline, self.now) {
            Due::Nothing => {}
            Due::Run(at) if begun || self.is_busy() => {
                // Wait for the run in progress, until the starting deadline.
                self.more.push(Action::RequeueAt(patch::after(at, spec.starting_deadline_seconds + 1)));
                return;
            }
            Due::Run(at) => {
                status.processed_until = Some(Time(at));
                begin(status, at, self.now);
            }
            Due::Missed(at) => {
                status.processed_until = Some(Time(at));
                let message = format!(
                    "the run scheduled for {at:.0} could not start within {} s",
                    spec.starting_deadline_seconds
                );
                self.more.push(patch::event(self.job, Severity::Warning, "RunMissed", message));
            }
        }
        let mark = status.processed_until.as_ref().map_or(self.now, |time| time.0.max(self.now));
        let next = schedule.next_after(mark);
        status.next_schedule_time = next.map(Time);
        self.more.extend(next.map(Action::RequeueAt));
    }

    /// Whether the next run has to wait for a volume.
    fn is_busy(&mut self) -> bool {
        if self.job.spec.task.is_backup() {
            return false;
        }
        let busy = self.observed.volumes.iter().find(|volume| needs_turn(self.job, volume, self.now));
        let Some(volume) = busy else { return false };
        // A volume that has not started is skipped at the deadline. No watch event signals that, so set a timer.
        if run_of(self.job, volume).is_none_or(|run| Some(run.run) != self.job.status.as_ref().map(|status| status.run))
        {
            self.more.extend(start_deadline(self.job).map(|until| Action::RequeueAt(patch::after(until, 1))));
        }
        true
    }
}

fn begin(status: &mut RecurringJobStatus, due: Timestamp, now: Timestamp) {
    status.run = status.run.saturating_add(1);
    status.last_schedule_time = Some(Time(due));
    status.last_start_time = Some(Time(now));
}
