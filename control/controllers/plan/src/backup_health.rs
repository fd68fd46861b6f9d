//! Decides whether a scheduled backup is overdue, a standby volume is behind, or an object lock is not being extended.
//!
//! *Invariant.* `addax status`, the web UI and the metrics all use these functions. They compare a recorded time with
//! the reader's clock, so a backup controller that has stopped is noticed although it reports no error.

use addax_api::backing_image::LABEL_IMPORT;
use addax_api::backup_target::{CONDITION_OBJECT_LOCK_UNUSED, CONDITION_SYSTEM_BACKUP_FAILING};
use addax_api::recurring_job::{CONDITION_SCHEDULED, Task};
use addax_api::{BackupTarget, RecurringJob, ResourceExt, Volume, condition};
use jiff::Timestamp;

use crate::model::patch::after;
use crate::recurring::schedule::Schedule;
use crate::recurring::{is_for, target_of};

/// Label of a volume that was deleted through CSI, and that is kept only for its snapshots.
const LABEL_RETIRED: &str = "addax.io/csi-retired";
/// Bounds of the time that a scheduled backup may take, which is otherwise one interval of its schedule.
const GRACE_SECONDS_MIN: i64 = 30;
const GRACE_SECONDS_MAX: i64 = 6 * 3600;
/// Maximum difference between the clocks of two nodes.
const CLOCK_SKEW_SECONDS: i64 = 600;
/// Age up to which the data of a standby volume is always accepted.
const STANDBY_AGE_SECONDS_MIN: i64 = 3600;
/// The same while the source has too few backups to reveal its schedule. It suits daily backups.
const STANDBY_AGE_SECONDS_DEFAULT: i64 = 26 * 3600;

/// Whether system backups include the volume.
pub fn is_in_system_backups(volume: &Volume) -> bool {
    let is_staging = volume.labels().contains_key(LABEL_IMPORT) && volume.name_any().starts_with("import-");
    !volume.is_being_erased() && !volume.labels().contains_key(LABEL_RETIRED) && !is_staging
}

/// Whether a restore is replacing the volume's own data. A standby volume or a new volume has none to back up.
pub fn is_restoring_in_place(volume: &Volume) -> bool {
    let restore = volume.status.as_ref().and_then(|status| status.restore.as_deref());
    volume.is_restoring() && (!volume.has_restore_source() || restore.is_some_and(|restore| restore.initialized))
}

/// The latest scheduled run of a backup job or a system backup job that should have ended.
#[derive(Debug)]
pub struct DueRun<'a> {
    /// The job.
    pub job: &'a RecurringJob,
    /// Time for which the run was scheduled.
    pub at: Timestamp,
    /// Time of the oldest data that counts for the run. The volume's node may have another clock than the job's.
    oldest: Timestamp,
}

impl<'a> DueRun<'a> {
    /// Returns the job's run, unless none has been due since the job was created or resumed.
    pub fn of(job: &'a RecurringJob, now: Timestamp) -> Option<Self> {
        if !job.spec.task.is_backup() || job.spec.suspend {
            return None;
        }
        let conditions = &job.status.as_ref()?.conditions;
        let since = condition::get(conditions, CONDITION_SCHEDULED)?.last_transition_time.0;
        let parsed = Schedule::parse(&job.spec.schedule, &job.spec.time_zone);
        let schedule = match (parsed, condition::is_true(conditions, CONDITION_SCHEDULED)) {
            (Ok(schedule), true) => schedule,
            // A job with an invalid schedule never runs, which must raise the alert too.
            (Err(_), false) => Schedule::parse("0 * * * *", "UTC").ok()?,
            _ => return None,
        };
        let last = schedule.last_until(now)?;
        let interval = last.as_second() - schedule.last_until(after(last, -1))?.as_second();
        let grace = interval.clamp(GRACE_SECONDS_MIN, GRACE_SECONDS_MAX);
        let at = schedule.last_until(after(now, -grace))?;
        let oldest = after(at, -CLOCK_SKEW_SECONDS.min(interval / 2));
        (since < at).then_some(Self { job, at, oldest })
    }

    /// Whether the run applies to the volume, and the job's target has no backup of the volume that is recent enough.
    pub fn is_overdue(&self, volume: &Volume) -> bool {
        let is_selected = match self.job.spec.task {
            Task::SystemBackup => is_in_system_backups(volume),
            _ => is_for(self.job, volume) && !volume.is_being_erased(),
        };
        let existed = volume.creation_timestamp().is_none_or(|created| created.0 < self.at);
        let is_old = self.last_backup(volume).is_none_or(|last| last < self.oldest);
        is_selected && existed && is_old && (!volume.is_restoring() || is_restoring_in_place(volume))
    }

    /// Time of the data in the volume's newest backup in the job's target.
    pub fn last_backup(&self, volume: &Volume) -> Option<Timestamp> {
        let last = volume.status.as_ref()?.last_backup.as_ref()?;
        // Version 0.1 records only the newest backup of all targets.
        let time = if last.targets.is_empty() { last.at.as_ref() } else { last.targets.get(target_of(self.job)) };
        time.map(|time| time.0)
    }
}

/// Returns `status.restore.maxAgeSeconds` of a standby volume, given the Unix times of its source's backups.
pub fn standby_max_age(mut times: Vec<i64>, poll_interval_seconds: u32) -> i64 {
    times.sort_unstable();
    let interval = times.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).max().unwrap_or(0);
    let minimum = if times.len() < 3 { STANDBY_AGE_SECONDS_DEFAULT } else { STANDBY_AGE_SECONDS_MIN };
    interval.saturating_mul(2).max(minimum).saturating_add(i64::from(poll_interval_seconds))
}

/// Returns why a standby volume is behind its source, or cannot follow it.
pub fn standby_problem(volume: &Volume, now: Timestamp) -> Option<String> {
    if !volume.is_standby() {
        return None;
    }
    let restore = volume.status.as_ref().and_then(|status| status.restore.as_deref()).cloned().unwrap_or_default();
    if !restore.error.is_empty() {
        return Some(restore.error);
    }
    let Some(restored) = restore.restored_at else {
        let is_late = now > after(volume.creation_timestamp()?.0, STANDBY_AGE_SECONDS_DEFAULT);
        return is_late.then(|| "the volume has not applied any backup yet".to_owned());
    };
    let is_late = now > after(restored.0, restore.max_age_seconds.unwrap_or(STANDBY_AGE_SECONDS_DEFAULT));
    is_late.then(|| {
        format!(
            "the volume has the data of {:.0}; check that its source is still backed up, and that its target is polled",
            restored.0
        )
    })
}

/// Returns why the latest system backup to the target is failing.
pub fn system_backup_problem(target: &BackupTarget) -> Option<&str> {
    Some(&condition::get(&target.status.as_ref()?.conditions, CONDITION_SYSTEM_BACKUP_FAILING)?.message)
}

/// Returns why an object lock in the target is not set or extended.
pub fn lock_problem(target: &BackupTarget, now: Timestamp) -> Option<String> {
    let status = target.status.as_ref()?;
    let Some(setting) = target.spec.object_lock else {
        return condition::get(&status.conditions, CONDITION_OBJECT_LOCK_UNUSED).map(|unused| unused.message.clone());
    };
    let period = i64::from(setting.period_seconds);
    if !status.lock_error.is_empty() {
        return Some(status.lock_error.clone());
    }
    let until = status.locked_until.as_ref()?.0;
    // An extension is due when half of the period remains.
    let (remaining, why) = match (target.spec.suspend, target.spec.read_only) {
        (true, _) => (period / 2, "the target is suspended"),
        (_, true) => (period / 2, "the target is read-only"),
        _ => (period / 4, "the backup controller has not extended it in time"),
    };
    (after(now, remaining) >= until).then(|| format!("a lock lasts only until {until:.0}, and {why}"))
}

#[cfg(test)]
mod tests {
    use addax_api::object_lock::{LockMode, ObjectLockSpec};
    use addax_api::restore::Standby;
    use addax_api::{BackupTargetSpec, RecurringJobSpec, Time, VolumeSpec};

    use super::*;

    fn hour(count: i64) -> Timestamp {
        Timestamp::from_second((20_000 * 24 + count) * 3600).unwrap()
    }

    fn volume() -> Volume {
        let mut volume = Volume::new("v", VolumeSpec::with_size(1 << 20));
        volume.metadata.creation_timestamp = Some(Time(hour(-100)));
        volume
    }

    #[test]
    fn a_backup_is_overdue_only_after_a_run_that_should_have_stored_it_in_the_jobs_target() {
        for task in [Task::Backup, Task::SystemBackup] {
            let mut job = RecurringJob::new("j", RecurringJobSpec::new(task, "@daily"));
            job.spec.groups.push("default".to_owned());
            let conditions = &mut job.status.get_or_insert_default().conditions;
            condition::set(conditions, CONDITION_SCHEDULED, true, "", "", hour(1));
            let overdue = |volume: &Volume| {
                [29, 31, 55].map(|now| DueRun::of(&job, hour(now)).is_some_and(|run| run.is_overdue(volume)))
            };
            let mut volume = volume();
            assert_eq!(overdue(&volume), [false, true, true]);
            for (target, expected) in [("other", [false, true, true]), ("default", [false, false, true])] {
                let last = volume.status.get_or_insert_default().last_backup.get_or_insert_default();
                last.targets.insert(target.to_owned(), Time(after(hour(24), -60)));
                assert_eq!(overdue(&volume), expected);
            }
            volume.metadata.creation_timestamp = Some(Time(hour(49)));
            assert_eq!(overdue(&volume), [false; 3]);
            job.spec.suspend = true;
            assert!(DueRun::of(&job, hour(55)).is_none());
        }
    }

    #[test]
    fn neither_an_invalid_schedule_nor_a_restore_in_place_hides_an_overdue_backup() {
        let mut job = RecurringJob::new("j", RecurringJobSpec::new(Task::SystemBackup, "invalid"));
        condition::set(&mut job.status.get_or_insert_default().conditions, CONDITION_SCHEDULED, false, "", "", hour(1));
        let run = DueRun::of(&job, hour(4)).unwrap();
        let mut volume = volume();
        volume.status.get_or_insert_default().restore.get_or_insert_default().incomplete = true;
        assert!(run.is_overdue(&volume));
        volume.spec.from_backup = Some(Default::default());
        assert!(!run.is_overdue(&volume));
    }

    #[test]
    fn a_standby_volume_is_behind_after_two_intervals_of_its_source() {
        for (backups, limit) in [(vec![0], 26), (vec![0, -1, -2], 2), (vec![-168, 0], 336)] {
            let mut volume = volume();
            volume.spec.standby = Some(Standby::Follow);
            let restore = volume.status.get_or_insert_default().restore.get_or_insert_default();
            let times = backups.into_iter().map(|count| hour(count).as_second());
            restore.max_age_seconds = Some(standby_max_age(times.collect(), 300));
            restore.restored_at = Some(Time(hour(0)));
            assert_eq!([limit, limit + 1].map(|now| standby_problem(&volume, hour(now)).is_some()), [false, true]);
        }
    }

    #[test]
    fn a_lock_that_is_not_extended_is_reported_before_it_expires_even_without_an_error() {
        let mut target = BackupTarget::new("t", BackupTargetSpec::new("s3://bucket@region/"));
        target.spec.object_lock = Some(ObjectLockSpec { mode: LockMode::Compliance, period_seconds: 8 * 3600 });
        target.status.get_or_insert_default().locked_until = Some(Time(hour(8)));
        let reported = |target: &BackupTarget| [3, 5, 7].map(|now| lock_problem(target, hour(now)).is_some());
        assert_eq!(reported(&target), [false, false, true]);
        target.spec.suspend = true;
        assert_eq!(reported(&target), [false, true, true]);
    }
}
