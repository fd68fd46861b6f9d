//! A run of a recurring job on one volume, executed by the volume's owner.

use addax_api::reason::SnapshotReason;
use addax_api::recurring_job::{JobPhase, JobRun, LABEL_TAKEN_BY, RecurringJob, Task};
use addax_api::snapshot::CONDITION_READY;
use addax_api::volume::VolumeState;
use addax_api::{LABEL_VOLUME, NAMESPACE, ResourceExt, Snapshot, SnapshotSpec, SnapshotStatus, Time, condition, name};
use jiff::Timestamp;

use crate::model::action::{Action, Object, Severity};
use crate::model::hash::suffix;
use crate::model::observed::Tabled;
use crate::model::patch;
use crate::model::predicates::capture_obstacle;
use crate::recurring::{
    JOBS_MAX, RUN_SECONDS, can_record, coverage, is_open, may_begin, retention, run_of, start_deadline,
};
use crate::snapshot::quiesce;
use crate::volume::Pass;

/// Maximum number of snapshots deleted in one reconcile.
const DELETIONS_PER_RECONCILE: usize = 16;
/// Time in seconds after which a run that still waits for its snapshot gives up its turn.
const TURN_SECONDS: i64 = 20;
/// The same while it waits for its host. The volumes of an unresponsive node must not make the others miss the starting deadline.
const FLUSH_TURN_SECONDS: i64 = 5;
/// Time in seconds after the starting deadline within which a volume reports that it has missed its first run.
const MISSED_SECONDS: i64 = 60;

/// One step of every recurring job on the volume.
pub(crate) fn step(pass: &mut Pass<'_>) {
    if pass.old.is_being_erased() {
        return;
    }
    record_backup_jobs(pass);
    let jobs = &pass.observed.recurring_jobs;
    if pass.old.status.as_ref().is_some_and(|status| !status.recurring_jobs.is_empty()) {
        pass.status().recurring_jobs.retain(|name, _| jobs.get(name).is_some());
    }
    for job in jobs.iter().filter(|job| !job.spec.task.is_backup()) {
        let name = job.name_any();
        if !can_record(job, &pass.new) {
            continue;
        }
        let mut run = match run_of(job, pass.old) {
            Some(run) if run.phase == JobPhase::Running => run.clone(),
            before if is_open(job, pass.old) => match begin(pass, job, before) {
                Some(run) => run,
                None => continue,
            },
            _ => continue,
        };
        if run.phase == JobPhase::Running {
            run.obstacle = capture_obstacle(&pass.new).unwrap_or_default().to_owned();
            resume(pass, job, &mut run);
        }
        pass.status().recurring_jobs.insert(name, run);
    }
}

/// Records which jobs back up the volume, and emits an event if one has ended, whatever change has caused that.
fn record_backup_jobs(pass: &mut Pass<'_>) {
    let jobs = &pass.observed.recurring_jobs;
    let selects_backup_job = coverage::selects_backup_job(jobs.iter(), &pass.new);
    let mut current = coverage::backup_jobs(jobs.iter(), &pass.new);
    current.truncate(JOBS_MAX);
    let before = pass.old.status.iter().flat_map(|status| &status.backup_jobs);
    let ended = patch::some(before.filter(|job| !current.contains(job)).cloned());
    if let Some(ended) = ended.filter(|_| coverage::needs_backups(pass.old)) {
        let left = patch::some(current.iter().cloned());
        let left = left.map_or("no backup job is left".to_owned(), |left| format!("its backup jobs are now: {left}"));
        let message = format!("the volume is no longer backed up by recurring job {ended}; {left}");
        // The event goes first, because a failure of an earlier action would drop it.
        pass.actions.insert(0, patch::event(pass.old, Severity::Warning, "BackupsEnded", message));
    }
    pass.status().selects_backup_job = selects_backup_job;
    pass.status().backup_jobs = current;
}

/// Starts the job's latest run on the volume, if it may start now.
fn begin(pass: &mut Pass<'_>, job: &RecurringJob, before: Option<&JobRun>) -> Option<JobRun> {
    let until = start_deadline(job)?;
    let number = job.status.as_ref().map_or(0, |status| status.run);
    let mut run = JobRun {
        job: job.uid().unwrap_or_default(),
        run: number,
        phase: JobPhase::Running,
        since: Some(Time(pass.now)),
        ..JobRun::default()
    };
    if pass.now > until {
        // A volume that waits for its turn is reconciled at the deadline. One that appears much later, and has never
        // taken part in the job, was probably not selected when the run started.
        if before.is_none() && pass.now > patch::after(until, MISSED_SECONDS) {
            return None;
        }
        let message = format!("the run could not start within {} s", job.spec.starting_deadline_seconds);
        end(pass, job, &mut run, JobPhase::Failed, message);
        return Some(run);
    }
    if !may_begin(pass.observed, job, pass.name, pass.now) {
        pass.actions.push(Action::RequeueAt(patch::after(until, 1)));
        return None;
    }
    if job.spec.task == Task::FilesystemTrim {
        pass.new.spec.trim = format!("job-{}", suffix(&[&run.job, &number.to_string()], name::REPLICA_SUFFIX_LEN));
    }
    if job.spec.task == Task::Snapshot {
        if let Some(why) = nothing_to_take(pass, job) {
            // The job's retention still applies.
            run.message = why;
            return Some(run);
        }
        let unique = [run.job.as_str(), &pass.old.uid().unwrap_or_default(), &number.to_string()].map(str::to_owned);
        let unique: Vec<&str> = unique.iter().map(String::as_str).collect();
        run.snapshot = format!("{}-s-{}", pass.name, suffix(&unique, name::REPLICA_SUFFIX_LEN));
    }
    Some(run)
}

/// Returns why the job needs no new snapshot: the volume is still being created, or one of the job's snapshots already
/// holds the volume's current data. Snapshots that the job did not take do not count, because they are not subject to
/// the job's retention.
fn nothing_to_take(pass: &Pass<'_>, job: &RecurringJob) -> Option<String> {
    if pass.state() == VolumeState::Creating {
        return Some("the volume is still being created".to_owned());
    }
    let config = pass.config()?;
    let idle_after = pass.new.status.as_ref().filter(|status| status.reverting().is_none())?.idle_after_epoch?;
    let is_current = |status: &SnapshotStatus| {
        status.ready && status.epoch > idle_after && status.head == config.snapshots.head && status.size == config.size
    };
    let name = job.name_any();
    let mut own = pass.observed.snapshots.of_volume(pass.name).filter(|one| retention::taken_by(one) == Some(&name));
    let current = own.find(|one| !one.is_deleting() && one.status.as_ref().is_some_and(is_current))?;
    Some(format!("the volume is unchanged since snapshot {}", current.name_any()))
}

/// Continues a run in progress.
fn resume(pass: &mut Pass<'_>, job: &RecurringJob, run: &mut JobRun) {
    let since = run.since.as_ref().map_or(pass.now, |since| since.0);
    let until = patch::after(since, RUN_SECONDS);
    if job.spec.task == Task::FilesystemTrim {
        return follow_trim(pass, job, run, until);
    }
    let observed = pass.observed;
    let desired = observed.snapshots.get(&run.snapshot).filter(|_| !run.snapshot.is_empty());
    let taken = desired.is_some_and(|desired| desired.status.as_ref().is_some_and(SnapshotStatus::is_taken));
    let mut room_for = 0;
    if !run.snapshot.is_empty() && !taken {
        let why = desired.and_then(|desired| condition::get(&desired.status.as_ref()?.conditions, CONDITION_READY));
        if pass.now >= until {
            let Some(desired) = desired.filter(|desired| !desired.is_deleting()) else {
                let message = std::mem::take(&mut run.message);
                let message = if message.is_empty() { too_late("") } else { message };
                return end(pass, job, run, JobPhase::Failed, message);
            };
            // Keep the run in progress until its Snapshot object is gone, because nothing else would delete that
            // object.
            run.message = too_late(why.map_or("", |ready| ready.message.as_str()));
            let space_reasons = [SnapshotReason::NoSpace, SnapshotReason::WaitingForSpace];
            if !job.spec.droppable
                && why.is_some_and(|ready| space_reasons.iter().any(|reason| ready.reason == *reason))
            {
                run.message.push_str(&droppable_advice(job));
            }
            return pass.actions.push(Action::Delete { object: desired.reference() });
        }
        if desired.is_some_and(Tabled::is_deleting) {
            return end(pass, job, run, JobPhase::Failed, "its snapshot was deleted before it was taken".to_owned());
        }
        pass.actions.push(Action::RequeueAt(until));
        if desired.is_none() {
            pass.actions.push(Action::Create(Box::new(Object::Snapshot(wanted(pass, job, run)))));
        }
        if let Some(ready) = why.filter(|_| run.obstacle.is_empty()) {
            // A detached volume is attached for its snapshot, so a short wait counts toward the job's concurrency.
            let is_flushing = desired.is_some_and(quiesce::is_requested);
            let due = patch::after(since, if is_flushing { FLUSH_TURN_SECONDS } else { TURN_SECONDS });
            if pass.now < due {
                pass.actions.push(Action::RequeueAt(due));
            } else if ready.reason == SnapshotReason::NotAttached {
                run.obstacle.push_str("the volume's engine is not running");
            } else if ready.reason == SnapshotReason::WaitingForSpace {
                run.obstacle.push_str("the snapshot is waiting until Addax has made space on a disk");
            } else {
                run.obstacle.push_str("the snapshot has not been taken yet; see `addax snapshot list` for the reason");
            }
        }
        if why
            .is_none_or(|ready| ready.reason != SnapshotReason::LimitReached && ready.reason != SnapshotReason::NoSpace)
        {
            return;
        }
        // The volume has reached its snapshot limit or is out of space, so first delete what the new snapshot would
        // push beyond `retain`. Repeated failures delete nothing more, because the job stays one below that count.
        room_for = 1;
        run.obstacle = "the volume has no space for a snapshot, or has reached its snapshot limit".to_owned();
    }
    let mut expired = retention::expired(observed, pass.name, job, &run.snapshot, room_for, pass.now);
    if room_for > 0 {
        let oldest = displace(pass, job, run);
        if expired.is_empty() {
            expired.extend(oldest);
        }
    }
    if !expired.is_empty() {
        let delete = |snapshot: &&Snapshot| Action::Delete { object: snapshot.reference() };
        pass.actions.extend(expired.iter().take(DELETIONS_PER_RECONCILE).map(delete));
    } else if run.snapshot.is_empty() && !run.message.is_empty() {
        let message = std::mem::take(&mut run.message);
        end(pass, job, run, JobPhase::Skipped, message);
    } else if taken || run.snapshot.is_empty() {
        end(pass, job, run, JobPhase::Done, String::new());
    }
}

/// Returns the snapshot to delete because the volume's count limit is reached. The run records its choice, so that it
/// deletes only one snapshot even if another request takes the free slot.
fn displace<'a>(pass: &Pass<'a>, job: &RecurringJob, run: &mut JobRun) -> Option<&'a Snapshot> {
    let oldest = retention::displaceable(pass.observed, pass.old, &job.name_any())?;
    if run.displaced_snapshot.is_empty() {
        run.displaced_snapshot = oldest.name_any();
    }
    (run.displaced_snapshot == oldest.name_any()).then_some(oldest)
}

/// Waits for the result of the volume's latest trim, which is the run's own or one that replaced it.
fn follow_trim(pass: &mut Pass<'_>, job: &RecurringJob, run: &mut JobRun, until: Timestamp) {
    let (phase, message) = match pass.status().trim.clone().filter(|done| done.id == pass.new.spec.trim) {
        None if pass.now < until => return pass.actions.push(Action::RequeueAt(until)),
        None => (JobPhase::Failed, format!("the trim did not finish within {RUN_SECONDS} s")),
        Some(done) if !done.error.is_empty() => (JobPhase::Failed, done.error),
        Some(done) if !done.skipped.is_empty() => (JobPhase::Skipped, done.skipped),
        Some(_) => (JobPhase::Done, String::new()),
    };
    end(pass, job, run, phase, message);
}

fn too_late(why: &str) -> String {
    let why = if why.is_empty() { String::new() } else { format!(": {why}") };
    format!("no snapshot could be taken within {RUN_SECONDS} s{why}")
}

fn droppable_advice(job: &RecurringJob) -> String {
    format!(
        "; after `addax recurring-job set {} --droppable true`, the job's snapshots reserve no space, but a disk deletes \
         them if a write would otherwise fail",
        job.name_any()
    )
}

/// The snapshot that a run takes.
fn wanted(pass: &Pass<'_>, job: &RecurringJob, run: &JobRun) -> Snapshot {
    let due = job
        .status
        .as_ref()
        .and_then(|status| status.last_schedule_time.as_ref())
        .map_or(Timestamp::UNIX_EPOCH, |at| at.0);
    let description = format!("recurring job {}, run {} of {due:.0}", job.name_any(), run.run);
    let mut snapshot = Snapshot::new(
        &run.snapshot,
        SnapshotSpec {
            volume: pass.name.to_owned(),
            description,
            droppable: job.spec.droppable,
            quiesce: Some(job.spec.quiesce()),
            ..SnapshotSpec::default()
        },
    );
    let labels = [(LABEL_VOLUME, pass.name.to_owned()), (LABEL_TAKEN_BY, job.name_any())];
    snapshot.metadata.namespace = Some(NAMESPACE.to_owned());
    snapshot.metadata.labels = Some(labels.map(|(label, value)| (label.to_owned(), value)).into());
    snapshot
}

fn end(pass: &mut Pass<'_>, job: &RecurringJob, run: &mut JobRun, phase: JobPhase, message: String) {
    if phase == JobPhase::Failed {
        let message = format!("run {} of recurring job {}: {message}", run.run, job.name_any());
        pass.actions.push(patch::event(pass.old, Severity::Warning, "RecurringJobFailed", message));
    }
    run.phase = phase;
    run.obstacle.clear();
    run.since = Some(Time(pass.now));
    run.message = message;
}
