//! The locks of backups, backing image backups and system backups in targets with `objectLock`.
//!
//! *Rules.* The cluster locks what it has made itself, for as long as the object exists and is not being deleted. That
//! includes a backup that has vanished from the listing, because an attacker may have hidden it. A lock is extended when
//! half of the period remains, and keeps its mode.
//!
//! *Invariants.* `status.objectLock` is written only from the result of a job, never from a listing. Agents are told
//! only of backups that this cluster has made, and trust no other block map.
//!
//! *Failures.* A lock that cannot be set shows in the condition `Locked` and in an event. The job is retried, and delays
//! neither new backups nor other locks. The status of the target summarizes its locks.

use std::cmp::Reverse;

use addax_api::backup::BackupState;
use addax_api::object_lock::{CONDITION_LOCKED, LockMode, ObjectLockSpec, ObjectLockStatus};
use addax_api::{Backup, BackupBackingImage, BackupTarget, Condition, ResourceExt, SystemBackup, condition};
use addax_plan::model::action::Severity;
use addax_proto::backup_v1 as pb;
use pb::job::Task;
use tonic::Code;

use crate::job::{Job, JobState};
use crate::observed::{Observed, is_deleted, uid};
use crate::plan::{Plan, after, time_of};
use crate::system;

/// Errors that another attempt would probably repeat.
pub const PERMANENT: [Code; 3] = [Code::NotFound, Code::DataLoss, Code::InvalidArgument];
/// Seconds between the attempts after such an error. Each may download blocks.
const PERMANENT_RETRY_SECONDS: i64 = 900;
/// Maximum number of known backups in a task.
const KNOWN_MAX: usize = 32;

/// The state of a job that locks something.
pub enum Locking<'a> {
    /// The job has applied this lock.
    Done(ObjectLockStatus),
    /// The job has not finished. It is absent before its first attempt.
    Pending(Option<&'a Job>),
}

/// The setting of a target that this cluster may change.
pub fn setting(observed: &Observed, target: &str) -> Option<ObjectLockSpec> {
    observed.target(target).filter(|target| !target.spec.read_only && !target.spec.suspend)?.spec.object_lock
}

/// Describes a lock to an agent.
pub fn to_proto(lock: &ObjectLockStatus) -> pb::ObjectLock {
    pb::ObjectLock {
        compliance: lock.mode == LockMode::Compliance,
        until_unix_ms: lock.retain_until.0.as_millisecond(),
    }
}

/// The lock that a finished job has applied.
pub fn applied(job: &Job) -> Option<ObjectLockStatus> {
    let lock = job.update.object_lock.filter(|_| job.state == JobState::Finished)?;
    let mode = if lock.compliance { LockMode::Compliance } else { LockMode::Governance };
    Some(ObjectLockStatus { mode, retain_until: time_of(lock.until_unix_ms)? })
}

fn lock_of(backup: &Backup) -> Option<&ObjectLockStatus> {
    backup.status.as_ref()?.object_lock.as_ref()
}

fn is_stored(state: BackupState) -> bool {
    matches!(state, BackupState::Completed | BackupState::Unavailable)
}

fn is_own(backup: &Backup) -> bool {
    backup.spec.stored_name.is_empty() && is_stored(backup.state()) && !backup.id().is_empty()
}

fn describe(backup: &Backup) -> pb::KnownBackup {
    pb::KnownBackup { name: backup.location().backup, id: backup.id().to_owned(), lock: lock_of(backup).map(to_proto) }
}

/// The complete backups of a volume that this cluster has made in a target, from the newest to the oldest.
fn own_backups<'a>(observed: &'a Observed, target: &str, volume: &str) -> Vec<&'a Backup> {
    let in_target = observed.backups.of(volume).filter(|backup| backup.spec.backup_target == target);
    let mut own: Vec<&Backup> = in_target.filter(|backup| is_own(backup)).collect();
    own.sort_by_key(|backup| {
        Reverse((backup.creation_timestamp(), backup.history_entry().map(|entry| entry.identity.sequence)))
    });
    own
}

/// The backups on which a new backup may build.
pub fn known_backups(observed: &Observed, target: &str, volume: &str) -> Vec<pb::KnownBackup> {
    let own = setting(observed, target).map(|_| own_backups(observed, target, volume));
    own.into_iter().flatten().take(KNOWN_MAX).map(describe).collect()
}

/// Describes a backup to lock, together with its closest neighbors that have a longer lock.
pub fn backup_to_lock(observed: &Observed, backup: &Backup) -> pb::BackupToLock {
    let until = |backup: &Backup| lock_of(backup).map(|lock| lock.retain_until.0);
    let created = |backup: &Backup| backup.creation_timestamp().map_or(0, |time| time.0.as_second());
    let mut others = own_backups(observed, &backup.spec.backup_target, &backup.spec.volume);
    others.retain(|other| until(other) > until(backup));
    others.sort_by_key(|other| (Reverse(until(other)), created(other).abs_diff(created(backup))));
    let others = others.into_iter().take(KNOWN_MAX).map(describe).collect();
    pb::BackupToLock { volume: backup.spec.volume.clone(), backup: Some(describe(backup)), others }
}

/// Describes a stored image to lock.
pub fn image_to_lock(status: &addax_api::backup_backing_image::BackupBackingImageStatus) -> pb::ImageToLock {
    let lock = status.object_lock.as_ref().map(to_proto);
    pb::ImageToLock { name: status.stored_name.clone(), checksum: status.checksum.clone(), lock }
}

/// The lock of one object, and the job that replaces it.
pub struct Request<'r> {
    /// UID of the object.
    pub uid: &'r str,
    /// Name of its target.
    pub target: &'r str,
    /// The setting of the target.
    pub setting: ObjectLockSpec,
    /// The lock that the object has.
    pub current: Option<&'r ObjectLockStatus>,
}

impl Request<'_> {
    fn id(&self) -> String {
        let until = self.current.map_or(0, |lock| lock.retain_until.0.as_second());
        format!("lock/{}/{until}/{}", self.uid, self.setting.period_seconds)
    }

    /// Whether the object needs a new lock. If not, the key is planned again when it does. A failed extension stays due
    /// after the period was shortened, because only its success clears the condition.
    fn is_due(&self, plan: &mut Plan, conditions: &[Condition]) -> bool {
        if condition::get(conditions, CONDITION_LOCKED).is_some() {
            return true;
        }
        let later = self.current.map(|lock| self.setting.renewal_time(lock)).filter(|time| *time > plan.now);
        later.inspect(|time| plan.wake_at(*time)).is_none()
    }

    /// Returns the state of the job, and starts it if it is due and `task` returns one.
    pub fn run<'a>(&self, plan: &mut Plan<'a>, task: impl FnOnce() -> Option<pb::LockTask>) -> Locking<'a> {
        let id = self.id();
        let job = plan.job(&id);
        if let Some(lock) = job.and_then(applied) {
            return Locking::Done(lock);
        }
        let pause = job.filter(|job| job.failed_with(&PERMANENT)).map(|job| after(job.ended, PERMANENT_RETRY_SECONDS));
        if let Some(end) = pause.filter(|end| *end > plan.now) {
            plan.wake_at(end);
        } else if plan.is_due(&id)
            && let Some(task) = task()
        {
            let mode = self.current.map_or(self.setting.mode, |lock| lock.mode);
            let lock = Some(to_proto(&ObjectLockStatus { mode, ..self.setting.lock_at(plan.now) }));
            plan.start_anywhere(&id, self.target, Task::Lock(pb::LockTask { lock, ..task }));
        }
        Locking::Pending(job)
    }
}

impl Locking<'_> {
    /// The error of the latest attempt, or an empty string.
    pub fn error(&self) -> String {
        match self {
            Self::Pending(Some(job)) => job.error.clone(),
            _ => String::new(),
        }
    }

    /// Writes the state to the status of a complete backup. Returns a message if a failure has just begun.
    fn record(
        self,
        plan: &Plan,
        lock: &mut Option<ObjectLockStatus>,
        conditions: &mut Vec<Condition>,
    ) -> Option<String> {
        let error = self.error();
        if let Self::Done(new) = self {
            *lock = Some(new);
            condition::remove(conditions, CONDITION_LOCKED);
        }
        if error.is_empty() {
            return None;
        }
        let is_news = condition::get(conditions, CONDITION_LOCKED).is_none();
        let message = match lock {
            Some(lock) => format!("cannot extend the lock, which expires at {:.0}: {error}", lock.retain_until.0),
            None => format!("cannot lock the backup: {error}"),
        };
        condition::set(conditions, CONDITION_LOCKED, false, "LockFailed", &message, plan.now);
        is_news.then_some(message)
    }
}

/// Writes an object whose lock is due, and reports a failure. Returns whether the object has changed.
fn report<K>(plan: &mut Plan, old: &K, new: &K, failure: Option<String>) -> bool
where
    K: addax_api::Resource<DynamicType = ()> + serde::Serialize + PartialEq,
{
    let has_changed = plan.update(old, new);
    if let Some(message) = failure {
        plan.event(old, Severity::Warning, "BackupLockFailed", message);
    }
    has_changed
}

/// Records in the target when the first of the cluster's locks expires, and the error of a lock that is failing.
pub fn summarize(plan: &mut Plan, old: &BackupTarget) {
    let observed = plan.observed;
    let target = crate::observed::name(old);
    let mut locks: Vec<(&str, &addax_api::ObjectMeta, &Option<ObjectLockStatus>, &Vec<Condition>)> = Vec::new();
    if old.spec.object_lock.is_some() {
        for backup in observed.backups.iter().filter(|backup| backup.spec.backup_target == target && is_own(backup)) {
            let status = backup.status.as_ref();
            locks.extend(status.map(|own| ("backup", &backup.metadata, &own.object_lock, &own.conditions)));
        }
        for image in observed.image_backups.of(target).filter(|image| !image.spec.imported) {
            let status = image.status.as_ref().filter(|status| is_stored(status.state));
            locks.extend(status.map(|own| ("image backup", &image.metadata, &own.object_lock, &own.conditions)));
        }
        for system in observed.system_backups.of(target).filter(|system| system.spec.stored_name.is_empty()) {
            let status = system.status.as_ref().filter(|status| is_stored(status.state));
            locks.extend(status.map(|own| ("system backup", &system.metadata, &own.object_lock, &own.conditions)));
        }
    }
    locks.retain(|(_, metadata, _, _)| metadata.deletion_timestamp.is_none());
    let until = locks.iter().filter_map(|(_, _, lock, _)| lock.as_ref().map(|lock| lock.retain_until.0)).min();
    let is_stopped = setting(observed, target).is_none();
    let error = locks.iter().find_map(|(kind, metadata, lock, conditions)| {
        let why = match condition::get(conditions, CONDITION_LOCKED) {
            Some(failure) => failure.message.as_str(),
            // A missing lock has no expiry time that would reveal it.
            None if lock.is_none() && is_stopped => "cannot lock the backup: the target is suspended or read-only",
            None => return None,
        };
        Some(format!("{kind} {}: {why}", metadata.name.as_ref()?))
    });
    let mut new = old.clone();
    let status = new.status.get_or_insert_default();
    status.locked_until = until.map(addax_api::Time);
    status.lock_error = error.unwrap_or_default();
    plan.update(old, &new);
}

/// Extends the locks of a volume's backups. They take turns, so that each saves the next one the blocks that they share.
pub fn renew_backups(plan: &mut Plan, volume: &str) {
    let observed = plan.observed;
    for target in observed.targets.iter().map(crate::observed::name) {
        let Some(setting) = setting(observed, target) else { continue };
        let mut due = Vec::new();
        for backup in own_backups(observed, target, volume).into_iter().filter(|backup| !is_deleted(*backup)) {
            let request = Request { uid: uid(backup), target, setting, current: lock_of(backup) };
            if backup.status.as_ref().is_some_and(|status| request.is_due(plan, &status.conditions)) {
                due.push((backup, request));
            }
        }
        let is_active = |job: &Job| !matches!(job.state, JobState::Failed(_));
        let mut is_busy = due.iter().any(|(_, request)| plan.job(&request.id()).is_some_and(is_active));
        for (old, request) in due {
            let task = || pb::LockTask { backups: vec![backup_to_lock(observed, old)], ..Default::default() };
            let locking = request.run(plan, || (!std::mem::replace(&mut is_busy, true)).then(task));
            let mut new = old.clone();
            let status = new.status.get_or_insert_default();
            let failure = locking.record(plan, &mut status.object_lock, &mut status.conditions);
            report(plan, old, &new, failure);
        }
    }
}

/// Extends the lock of a stored image. Returns whether the object has changed.
pub fn renew_image(plan: &mut Plan, old: &BackupBackingImage) -> bool {
    let target = old.spec.backup_target.as_str();
    let own = old.status.as_ref().filter(|status| is_stored(status.state) && !old.spec.imported && !is_deleted(old));
    let (Some(setting), Some(before)) = (setting(plan.observed, target), own) else { return false };
    let request = Request { uid: uid(old), target, setting, current: before.object_lock.as_ref() };
    if !request.is_due(plan, &before.conditions) {
        return false;
    }
    let locking =
        request.run(plan, || Some(pb::LockTask { images: vec![image_to_lock(before)], ..Default::default() }));
    let mut new = old.clone();
    let status = new.status.get_or_insert_default();
    let failure = locking.record(plan, &mut status.object_lock, &mut status.conditions);
    report(plan, old, &new, failure)
}

/// Extends the lock of a system backup that this cluster has made.
pub fn renew_system_backup(plan: &mut Plan, old: &SystemBackup) {
    let observed = plan.observed;
    let target = old.spec.backup_target.as_str();
    let own = old.status.as_ref().filter(|status| is_stored(status.state) && old.spec.stored_name.is_empty());
    let (Some(setting), Some(before)) = (setting(observed, target), own) else { return };
    let request = Request { uid: uid(old), target, setting, current: before.object_lock.as_ref() };
    if request.is_due(plan, &before.conditions) {
        let locking = request.run(plan, || Some(system::lock_task(observed, old)));
        let mut new = old.clone();
        let status = new.status.get_or_insert_default();
        let failure = locking.record(plan, &mut status.object_lock, &mut status.conditions);
        report(plan, old, &new, failure);
    }
}
