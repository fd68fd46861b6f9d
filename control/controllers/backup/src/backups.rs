//! New backups of one volume, the snapshots that they read, and the volume's `status.lastBackup`.
//!
//! *States.* A Backup is `pending` until its snapshot is taken and its turn has come, and then `inProgress` until it is
//! `completed` or `failed`. A volume has one backup in progress per target. From then on, `catalog` maintains the object.
//!
//! *Invariants.* A snapshot has the controller's finalizer exactly while an unfinished backup needs it. Of the snapshots
//! that the controller took, it keeps one per target as the base of the next incremental backup, and those from
//! which a volume has yet to be created. They are droppable, except while a backup is repeated after a drop.
//!
//! *Failures.* A failed job is retried with backoff on another replica. If the disks drop the controller's own snapshot,
//! the backup is repeated with a new one. A backup fails permanently only if it can never succeed, or after
//! [`DROPPED_SNAPSHOTS_MAX`] repetitions.
//!
//! # Example: a node fails during a backup
//!
//! 1. A Backup names no snapshot, so the plan creates one. The Backup is `pending` until that snapshot is taken.
//! 2. The plan adds its finalizer to the snapshot, sets `inProgress`, and starts a job on the node of a replica.
//! 3. The node fails. The `Ready` condition has the reason `Retrying`, and after a backoff the job reads another
//!    replica.
//! 4. The job finishes, and the Backup is `completed`. The snapshot loses the finalizer, and stays as the next backup's
//!    base.

use std::collections::{BTreeMap, BTreeSet};

use addax_api::backup::{BackupState, CONDITION_READY, DROPPED_SNAPSHOTS_MAX, LABEL_SNAPSHOT_FOR, LastBackup};
use addax_api::claim::{STORED_LABEL_SPEC, STORED_LABEL_STATUS};
use addax_api::recurring_job::LABEL_TAKEN_BY;
use addax_api::{
    Backup, BackupTarget, LABEL_VOLUME, Replica, ResourceExt, Snapshot, SnapshotSpec, SnapshotStatus, Time, Volume,
    condition, snapshot,
};
use addax_plan::model::action::Severity;
use addax_plan::model::observed::is_pending_clone;
use addax_plan::model::predicates::capture_obstacle;
use addax_proto::backup_v1::job::Task;
use addax_proto::backup_v1::{Ancestor, BackupInfo, BackupTask};
use serde_json::json;
use tonic::Code;

use crate::catalog::{STORED_LABEL_JOB, describe};
use crate::history;
use crate::image_backups::image_below;
use crate::injected::Bug;
use crate::job::{Job, JobState};
use crate::object_lock;
use crate::observed::{Observed, is_deleted, name, uid};
use crate::plan::{Key, Plan, after, hashed_name, is_held};

/// Seconds for which a new object may refer to one that the cache lacks, because the watches lag independently.
const GRACE_SECONDS: i64 = 5;
/// Seconds by which the API server's clock may be ahead. A later creation time is wrong, and is not waited for.
pub const CLOCK_SKEW_SECONDS: i64 = 600;
/// Reason of the `Ready` condition while something is wrong that may still be corrected.
pub const RETRYING: &str = "Retrying";
/// Reason of the `Ready` condition while the job runs without an error.
const IN_PROGRESS: &str = "InProgress";

/// Why a backup makes no progress.
enum Obstacle {
    /// It waits for something that is expected to happen.
    Waiting(String),
    /// It waits for a fault to be corrected.
    Retrying(String),
    /// The controller's own snapshot, which has this UUID, was dropped.
    Dropped(String),
    /// It can never succeed.
    Failed(String),
}

/// Whether the object requests a backup that has neither completed nor failed.
pub fn is_unfinished(backup: &Backup) -> bool {
    backup.spec.stored_name.is_empty() && matches!(backup.state(), BackupState::Pending | BackupState::InProgress)
}

/// Identifies the backup and its current snapshot.
fn attempt_id(backup: &Backup) -> String {
    match backup.dropped_snapshots().len() {
        0 => uid(backup).to_owned(),
        drops => format!("{}/{drops}", uid(backup)),
    }
}

/// The ID of the backup's job.
pub fn job_id(backup: &Backup) -> String {
    format!("backup/{}", attempt_id(backup))
}

fn snapshot_name(backup: &Backup) -> String {
    match backup.spec.snapshot.as_str() {
        "" => hashed_name(name(backup), &[attempt_id(backup).as_str()]),
        named => named.to_owned(),
    }
}

/// The status of a snapshot that has been taken.
pub fn taken(snapshot: &Snapshot) -> Option<&SnapshotStatus> {
    snapshot.status.as_ref().filter(|status| status.is_taken())
}

/// Returns a request for a snapshot of the volume, with one label that says what it is for.
pub fn new_snapshot(name: &str, volume: &str, description: String, (label, value): (&str, &str)) -> Snapshot {
    let mut snapshot =
        Snapshot::new(name, SnapshotSpec { volume: volume.to_owned(), description, ..SnapshotSpec::default() });
    snapshot.labels_mut().extend([(LABEL_VOLUME.to_owned(), volume.to_owned()), (label.to_owned(), value.to_owned())]);
    snapshot
}

/// Plans the unfinished backups of a volume.
pub fn plan(plan: &mut Plan, volume: &str) {
    let observed = plan.observed;
    let mut requests: Vec<&Backup> =
        observed.backups.of(volume).filter(|backup| is_unfinished(backup) && !is_deleted(*backup)).collect();
    // The first request for each target gets its turn. A running backup keeps it, and the others follow in the order of
    // their snapshots, so that each can be incremental to the one before. A repeated backup has a new place in that order.
    requests.sort_by_cached_key(|backup| {
        let version = observed.snapshots.get(&snapshot_name(backup)).and_then(taken).map(|status| status.tree_version);
        let is_running = backup.status.as_ref().is_some_and(|status| !status.snapshot_uuid.is_empty());
        (!is_running, version, backup.creation_timestamp().map(|time| time.0))
    });
    let mut turns = BTreeMap::new();
    let mut held = BTreeSet::new();
    for backup in &requests {
        let result = Source::of(plan, backup).and_then(|source| {
            // Hold the snapshot even while the backup waits for its turn, so that a deletion cannot remove it
            // meanwhile.
            held.insert(name(source.snapshot));
            plan.hold(source.snapshot, true);
            match *turns.entry(&backup.spec.backup_target).or_insert(name(*backup)) {
                first if first == name(*backup) => source.upload(plan),
                _ => Err(Obstacle::Waiting("an earlier backup of the volume is in progress".to_owned())),
            }
        });
        if let Err(obstacle) = result {
            report(plan, backup, obstacle);
        }
    }
    for snapshot in observed.snapshots.of(volume).filter(|snapshot| !held.contains(name(*snapshot))) {
        plan.hold(snapshot, false);
    }
    mark_droppable(plan, volume, &requests);
    prune_snapshots(plan, volume, &requests);
    object_lock::renew_backups(plan, volume);
    if let Some(volume) = observed.volumes.get(volume).filter(|volume| !volume.is_being_erased()) {
        summarize(plan, volume);
    }
}

/// Whether the object is so new that the cache may lack what it refers to. If so, plans it again later.
pub fn is_new<K: ResourceExt>(plan: &mut Plan, object: &K) -> bool {
    let created = object.creation_timestamp().filter(|created| created.0 <= after(plan.now, CLOCK_SKEW_SECONDS));
    let end = created.map(|created| after(created.0, GRACE_SECONDS));
    end.filter(|end| *end > plan.now).inspect(|end| plan.wake_at(*end)).is_some()
}

fn report(plan: &mut Plan, old: &Backup, obstacle: Obstacle) {
    let mut new = old.clone();
    let status = new.status.get_or_insert_default();
    let (reason, event, message) = match obstacle {
        Obstacle::Waiting(message) => ("Waiting", None, message),
        Obstacle::Retrying(message) => (RETRYING, Some("BackupDelayed"), message),
        Obstacle::Dropped(uuid) => {
            // The state stays, because the deletion of a backup in progress removes its marker from the store.
            status.dropped_snapshots.push(uuid);
            status.snapshot.clear();
            status.snapshot_uuid.clear();
            status.snapshot_created_at = None;
            status.progress = 0;
            let message = format!("{}; the backup is repeated with a new snapshot", dropped_message(old));
            (RETRYING, Some("BackupRepeated"), message)
        }
        Obstacle::Failed(message) => {
            status.state = BackupState::Failed;
            ("Failed", Some("BackupFailed"), message)
        }
    };
    condition::set(&mut status.conditions, CONDITION_READY, false, reason, &message, plan.now);
    if plan.update(old, &new)
        && let Some(event) = event
    {
        plan.event(old, Severity::Warning, event, format!("backup of volume {}: {message}", old.spec.volume));
    }
}

fn dropped_message(backup: &Backup) -> String {
    format!("snapshot {} was dropped because its disks ran out of space", snapshot_name(backup))
}

/// Decides what happens to a backup whose snapshot, with this UUID, was dropped.
fn after_drop(backup: &Backup, uuid: &str) -> Obstacle {
    let dropped = dropped_message(backup);
    if !backup.spec.snapshot.is_empty() {
        Obstacle::Failed(format!("{dropped}; back up a new snapshot, or one that is not droppable"))
    } else if backup.dropped_snapshots().len() >= DROPPED_SNAPSHOTS_MAX {
        Obstacle::Failed(format!(
            "{dropped}, as were {DROPPED_SNAPSHOTS_MAX} earlier ones; free or add space, and create a new backup"
        ))
    } else {
        Obstacle::Dropped(uuid.to_owned())
    }
}

/// A backup whose snapshot has been taken.
struct Source<'a> {
    backup: &'a Backup,
    target: &'a BackupTarget,
    volume: &'a Volume,
    snapshot: &'a Snapshot,
    taken: &'a SnapshotStatus,
}

impl<'a> Source<'a> {
    /// Checks the objects that the backup depends on, and requests its snapshot if necessary.
    fn of(plan: &mut Plan<'a>, backup: &'a Backup) -> Result<Self, Obstacle> {
        let observed = plan.observed;
        let spec = &backup.spec;
        let uuid = backup.status.as_ref().map_or("", |status| &status.snapshot_uuid);
        let missing = |plan: &mut Plan, what: String| match uuid.is_empty() && is_new(plan, backup) {
            true => Obstacle::Waiting(format!("waiting for {what}")),
            false => Obstacle::Failed(format!("{what} does not exist")),
        };
        let volume =
            observed.volumes.get(&spec.volume).ok_or_else(|| missing(plan, format!("volume {}", spec.volume)))?;
        if volume.is_being_erased() {
            return Err(Obstacle::Failed(format!("volume {} is being deleted", spec.volume)));
        }
        let Some(target) = observed.target(&spec.backup_target) else {
            let target = &spec.backup_target;
            let message = format!("backup target {target} does not exist; see `addax backup-target create --help`");
            return Err(if is_new(plan, backup) { Obstacle::Waiting(message) } else { Obstacle::Retrying(message) });
        };
        if target.spec.read_only {
            return Err(Obstacle::Failed(format!("backup target {} is read-only", spec.backup_target)));
        }
        if target.spec.suspend {
            return Err(Obstacle::Retrying(addax_api::backup_target::suspended_message(&spec.backup_target)));
        }
        let wanted = snapshot_name(backup);
        let snapshot = observed.snapshots.get(&wanted).filter(|snapshot| snapshot.spec.volume == spec.volume);
        // A backup that has begun reads a snapshot from before the restore.
        if volume.is_restoring() && uuid.is_empty() {
            return Err(Obstacle::Failed(format!("volume {} is a standby volume or is being restored", spec.volume)));
        }
        let waiting =
            |why: &str| format!("waiting for snapshot {wanted}{}{why}", if why.is_empty() { "" } else { ": " });
        let Some(snapshot) = snapshot else {
            if !spec.snapshot.is_empty() || !uuid.is_empty() {
                return Err(missing(plan, format!("snapshot {wanted} of volume {}", spec.volume)));
            }
            let description = format!("backup {}", backup.name_in_store());
            let mut request =
                new_snapshot(&wanted, &spec.volume, description, (LABEL_SNAPSHOT_FOR, &spec.backup_target));
            request.spec.droppable = true;
            request.spec.quiesce = crate::recurring::job_of(observed, backup).map(|job| job.spec.quiesce());
            plan.create(request);
            return Err(Obstacle::Waiting(waiting("")));
        };
        let is_replaced = taken(snapshot).is_some_and(|taken| !uuid.is_empty() && taken.uuid != uuid);
        if is_replaced || (is_deleted(snapshot) && !is_held(&snapshot.metadata)) {
            return Err(Obstacle::Failed(format!("snapshot {wanted} was deleted")));
        }
        match (taken(snapshot), snapshot_obstacle(snapshot)) {
            (Some(taken), _) if snapshot.is_dropped() => {
                // A job that has finished had read everything before the drop.
                let jobs = observed.jobs.get(&Key::Backups(spec.volume.clone()));
                match jobs.and_then(|jobs| jobs.get(&job_id(backup))) {
                    Some(job) if job.state == JobState::Finished => {
                        Ok(Self { backup, target, volume, snapshot, taken })
                    }
                    _ => Err(after_drop(backup, &taken.uuid)),
                }
            }
            (_, Some((true, why))) if taken(snapshot).is_some() => {
                Err(Obstacle::Failed(format!("snapshot {wanted} is lost: {why}")))
            }
            (Some(taken), _) => Ok(Self { backup, target, volume, snapshot, taken }),
            (None, Some((true, why))) => Err(Obstacle::Retrying(waiting(why))),
            (None, other) => Err(Obstacle::Waiting(waiting(other.map_or("", |(_, why)| why)))),
        }
    }

    /// Starts the job, or reports its progress or result.
    fn upload(&self, plan: &mut Plan) -> Result<(), Obstacle> {
        let old = self.backup;
        let id = job_id(self.backup);
        let job = plan.job(&id);
        // Earlier attempts may have read the replicas that have since dropped the snapshot.
        let holders = self.taken.replicas.len() + self.taken.dropped_by.len();
        let mut new = old.clone();
        let status = new.status.get_or_insert_default();
        match job {
            Some(job) if job.state == JobState::Finished => {
                let mut stored = job.volumes.values().flat_map(|volume| &volume.backups);
                let info = stored.find(|info| info.name == old.name_in_store());
                let info = info.ok_or_else(|| Obstacle::Failed("the agent did not report the backup".to_owned()))?;
                status.object_lock = object_lock::applied(job);
                // An earlier attempt may have completed the backup without the controller learning of it.
                if status.dropped_snapshots.contains(&info.snapshot) {
                    status.snapshot.clear();
                }
                self.complete(plan, new, info);
                return Ok(());
            }
            Some(job) if job.failed_with(&[Code::InvalidArgument]) => return Err(Obstacle::Failed(job.error.clone())),
            // Each attempt reads another replica, so no replica has an intact snapshot.
            Some(job) if job.data_losses as usize >= holders.max(1) => {
                return Err(Obstacle::Failed(job.error.clone()));
            }
            // An unavailable target must not delay the deletion of a snapshot indefinitely.
            Some(job) if job.state != JobState::Running && is_deleted(self.snapshot) => {
                return Err(Obstacle::Failed(format!("snapshot {} was deleted; {}", name(self.snapshot), job.error)));
            }
            _ => {}
        }
        let replica = match plan.is_due(&id) {
            true => Some(self.replica(plan.observed, job.map_or(0, |job| job.failures))?),
            false => None,
        };
        if let Some(replica) = replica {
            status.owner_id = replica.spec.node_id.clone();
        }
        status.state = BackupState::InProgress;
        status.snapshot = name(self.snapshot).to_owned();
        status.snapshot_uuid = self.taken.uuid.clone();
        status.snapshot_created_at = self.taken.created_at.clone();
        status.volume_size = self.taken.size;
        status.identity = Some(history::of_snapshot(plan.observed, self.volume, self.taken));
        if let Some(job) = job.filter(|job| job.update.total_bytes > 0) {
            status.progress = job.percent();
            status.uploaded_bytes = crate::plan::signed(job.update.transferred_bytes);
        }
        let error = job.map_or("", |job| &job.error);
        let reason = if error.is_empty() { IN_PROGRESS } else { RETRYING };
        let delay = job.map_or("", Job::delay);
        let is_news = condition::set(&mut status.conditions, CONDITION_READY, false, reason, delay, plan.now);
        plan.update(old, &new);
        if old.state() == BackupState::Pending {
            let message = format!("backing up volume {} to target {}", old.spec.volume, old.spec.backup_target);
            plan.event(old, Severity::Normal, "BackupStarted", message);
        } else if is_news && !error.is_empty() {
            plan.event(
                old,
                Severity::Warning,
                "BackupDelayed",
                format!("backup of volume {}: {error}", old.spec.volume),
            );
        }
        if let Some(replica) = replica {
            // The job leaves a marker in the store, which the deletion of the object must remove.
            plan.hold(old, true);
            plan.start(&id, name(self.target), &replica.spec.node_id, self.task(plan.observed, replica));
        }
        Ok(())
    }

    fn complete(&self, plan: &mut Plan, mut new: Backup, info: &BackupInfo) {
        describe(&mut new, self.target, info, plan.now);
        plan.update(self.backup, &new);
        let kind = if info.incremental { "incremental" } else { "full" };
        let message = format!("{kind} backup of volume {}: uploaded {} bytes", name(self.volume), info.uploaded_bytes);
        plan.event(self.backup, Severity::Normal, "BackupCompleted", message);
    }

    /// Chooses the replica to read. Each failure moves on to the next best one.
    fn replica<'o>(&self, observed: &'o Observed, failures: u32) -> Result<&'o Replica, Obstacle> {
        let base = base_snapshot(observed, name(self.volume), name(self.target)).and_then(taken);
        let holds = |status: &SnapshotStatus, replica: &Replica| {
            status.replicas.get(name(replica)).is_some_and(|holder| holder.reported)
        };
        let mut replicas = observed.usable_replicas(self.volume);
        replicas.retain(|replica| self.taken.replicas.contains_key(name(*replica)));
        replicas.sort_by_key(|replica| {
            let serves_hosts = replica.spec.node_id == self.volume.spec.node_id;
            let lacks_image = image_below(observed, self.volume, replica).is_none();
            let lacks_base = base.is_some_and(|base| !holds(base, replica));
            (!replica.has_checksums(), lacks_image, lacks_base, serves_hosts, !holds(self.taken, replica))
        });
        (failures as usize).checked_rem(replicas.len()).map(|index| replicas[index]).ok_or_else(|| {
            let snapshot = name(self.snapshot);
            Obstacle::Retrying(format!(
                "no in-sync replica with snapshot {snapshot} is on a ready node whose data plane is up"
            ))
        })
    }

    /// Returns the stored labels that describe the volume's claim, even if that has been deleted.
    fn claim_labels(&self) -> Vec<(String, String)> {
        let Some(status) = &self.volume.status else { return Vec::new() };
        let last = status.last_claim.as_deref();
        let Some(workload) = status.kubernetes.clone().or(last.map(|_| Default::default())) else { return Vec::new() };
        let is_bound = !workload.persistent_volume_claim.is_empty();
        let released = last.filter(|_| !is_bound);
        let name = released.map_or(&workload.persistent_volume_claim, |last| &last.name);
        let (namespace, claim) = name.split_once('/').unwrap_or_default();
        let pods: Vec<_> = workload.pods.iter().map(|pod| json!({"podName": pod})).collect();
        let mut value = json!({
            "pvName": workload.persistent_volume,
            "pvStatus": if is_bound { "Bound" } else { "Available" },
            "namespace": namespace,
            "pvcName": claim,
            "workloadsStatus": pods,
        });
        if released.is_some() {
            value["lastPVCRefAt"] = json!(self.taken.created_at.clone().unwrap_or(Time(jiff::Timestamp::UNIX_EPOCH)));
        }
        let spec = last.map(|last| (STORED_LABEL_SPEC.to_owned(), json!(last.spec).to_string()));
        spec.into_iter().chain([(STORED_LABEL_STATUS.to_owned(), value.to_string())]).collect()
    }

    fn task(&self, observed: &Observed, replica: &Replica) -> Task {
        let mut labels = self.backup.spec.labels.clone();
        labels.extend(self.backup.labels().get(LABEL_TAKEN_BY).map(|job| (STORED_LABEL_JOB.to_owned(), job.clone())));
        labels.extend(self.claim_labels());
        let identity = history::of_snapshot(observed, self.volume, self.taken);
        let config = self.volume.status.as_ref().and_then(|status| status.config.as_ref());
        let dropped = if Bug::ForgetDroppedSnapshots.is_enabled() { &[][..] } else { self.backup.dropped_snapshots() };
        Task::Backup(BackupTask {
            dropped_snapshots: dropped.to_vec(),
            volume_uid: identity.volume_uid,
            sequence: identity.sequence,
            ancestors: identity
                .ancestors
                .into_iter()
                .map(|point| Ancestor { volume_uid: point.volume_uid, sequence: point.sequence })
                .collect(),
            // Requests take their turns in the order of their snapshots.
            is_newest: self.backup.spec.snapshot.is_empty()
                || config.is_some_and(|config| config.snapshots.last == self.taken.uuid),
            volume: name(self.volume).to_owned(),
            backup: self.backup.name_in_store().to_owned(),
            replica: name(replica).to_owned(),
            snapshot: self.taken.uuid.clone(),
            snapshot_created_unix_ms: self.taken.created_at.as_ref().map_or(0, |time| time.0.as_millisecond()),
            size_bytes: self.taken.size.unsigned_abs(),
            sector_size: self.volume.spec.sector_size,
            full: self.backup.spec.full,
            zero_lost_blocks: self.backup.spec.zero_lost_blocks,
            compression: self.target.spec.compression.as_str().to_owned(),
            labels: labels.into_iter().collect(),
            backing_image: image_below(observed, self.volume, replica),
            known: object_lock::known_backups(observed, name(self.target), name(self.volume)),
        })
    }
}

/// Why the snapshot is not ready, and whether that takes an operator to correct.
pub fn snapshot_obstacle(snapshot: &Snapshot) -> Option<(bool, &str)> {
    use addax_api::reason::SnapshotReason::{Dropped, LimitReached, Lost, NoSpace};
    let status = snapshot.status.as_ref().filter(|status| !status.ready)?;
    let ready = condition::get(&status.conditions, snapshot::CONDITION_READY)?;
    Some(([LimitReached, NoSpace, Lost, Dropped].iter().any(|reason| ready.reason == *reason), &ready.message))
}

/// Why the state of the volume keeps its unfinished backup from progressing.
pub fn volume_obstacle<'a>(observed: &'a Observed, volume: &Volume, backup: &Backup) -> Option<&'a str> {
    let ready = backup.status.as_ref().and_then(|status| condition::get(&status.conditions, CONDITION_READY));
    if backup.state() == BackupState::InProgress && ready.is_none_or(|ready| ready.reason == IN_PROGRESS) {
        return None;
    }
    match observed.snapshots.get(&snapshot_name(backup)).and_then(snapshot_obstacle) {
        Some((true, why)) => Some(why),
        _ => capture_obstacle(volume),
    }
}

/// The newest snapshot that the controller took for the target, whose backup was completed, and that was not dropped.
fn base_snapshot<'a>(observed: &'a Observed, volume: &str, target: &str) -> Option<&'a Snapshot> {
    let is_stored = |backup: &&Backup| {
        backup.spec.backup_target == target
            && backup.status.as_ref().is_some_and(|status| status.completed_at.is_some())
    };
    let statuses = observed.backups.of(volume).filter(is_stored).filter_map(|backup| backup.status.as_ref());
    let stored: BTreeSet<&str> = statuses.map(|status| status.snapshot_uuid.as_str()).collect();
    let is_base = |snapshot: &&Snapshot| {
        snapshot.labels().get(LABEL_SNAPSHOT_FOR).is_some_and(|label| label == target)
            && !is_deleted(*snapshot)
            && !snapshot.is_dropped()
            && taken(snapshot).is_some_and(|status| stored.contains(status.uuid.as_str()))
    };
    observed
        .snapshots
        .of(volume)
        .filter(is_base)
        .max_by_key(|snapshot| taken(snapshot).map(|status| status.tree_version))
}

/// Makes the controller's snapshots droppable, including the bases that version 0.2 left, except those of repeated backups.
///
/// A volume that is rewritten faster than it is backed up could otherwise lose its snapshot every time. The guarantee is
/// requested only after the snapshot was taken, so that a disk that cannot grant it does not delay the backup.
fn mark_droppable(plan: &mut Plan, volume: &str, requests: &[&Backup]) {
    let observed = plan.observed;
    let repeated = requests.iter().filter(|backup| !backup.dropped_snapshots().is_empty());
    let guaranteed: BTreeSet<String> = repeated.map(|backup| snapshot_name(backup)).collect();
    for old in observed.snapshots.of(volume) {
        if old.labels().contains_key(LABEL_SNAPSHOT_FOR) && !is_deleted(old) {
            let mut new = old.clone();
            new.spec.droppable = taken(old).is_none() || !guaranteed.contains(name(old));
            plan.update(old, &new);
        }
    }
}

/// Deletes the snapshots that the controller took and no longer needs.
fn prune_snapshots(plan: &mut Plan, volume: &str, requests: &[&Backup]) {
    let observed = plan.observed;
    let requested: BTreeSet<String> = requests.iter().map(|backup| snapshot_name(backup)).collect();
    for snapshot in observed.snapshots.of(volume).filter(|snapshot| !requested.contains(name(*snapshot))) {
        let Some(target) = snapshot.labels().get(LABEL_SNAPSHOT_FOR).filter(|_| !is_deleted(snapshot)) else {
            continue;
        };
        let is_base = base_snapshot(observed, volume, target).is_some_and(|base| name(base) == name(snapshot));
        let has_backup = || {
            observed
                .backups
                .of(volume)
                .filter_map(|backup| backup.status.as_ref())
                .any(|status| status.snapshot == name(snapshot))
        };
        let is_awaited = || {
            let clones = observed.volumes.iter().filter(|other| is_pending_clone(other));
            clones.filter_map(|other| other.spec.source.as_ref()).any(|source| source.snapshot == name(snapshot))
        };
        // The cache may not show the Backup of a new snapshot yet, because the watches lag independently.
        if !is_base && (has_backup() || !is_new(plan, snapshot)) && !is_awaited() {
            plan.delete(snapshot);
        }
    }
}

/// Maintains `status.lastBackup` of the volume.
fn summarize(plan: &mut Plan, old: &Volume) {
    let Some(before) = old.status.as_ref().map(|status| status.last_backup.as_deref().cloned().unwrap_or_default())
    else {
        return;
    };
    let created = |time: Option<Time>| time.map(|time| time.0);
    let backups = || plan.observed.backups.of(name(old)).filter_map(|backup| Some((backup, backup.status.as_ref()?)));
    let history = history::of_objects(plan.observed.backups.of(name(old)), "");
    let newest = history.newest_of(old.uuid()).and_then(|entry| Some((entry.backup, entry.backup.status.as_ref()?)));
    let since = created(newest.and_then(|(_, status)| status.completed_at.clone()).or(old.creation_timestamp()));
    let errors = backups().filter_map(|(backup, status)| {
        let ready = condition::get(&status.conditions, CONDITION_READY)?;
        let is_later = status.state == BackupState::Failed && created(backup.creation_timestamp()) > since;
        (is_later || ready.reason == RETRYING)
            .then(|| (created(backup.creation_timestamp()), format!("backup {}: {}", name(backup), ready.message)))
    });
    let time_in = |target: &BackupTarget| {
        let stored = plan.observed.backups.of(name(old)).filter(|backup| backup.spec.backup_target == name(target));
        let newest = history::of_objects(stored, "").newest_of(old.uuid())?.backup;
        Some((target.name_any(), newest.status.as_ref()?.snapshot_created_at.clone()?))
    };
    let mut last = LastBackup {
        targets: plan.observed.targets.iter().filter_map(time_in).collect(),
        name: newest.map_or("", |(backup, _)| name(backup)).to_owned(),
        at: newest.and_then(|(_, status)| status.snapshot_created_at.clone()),
        error: errors.max().map(|(_, error)| error).unwrap_or_default(),
    };
    // A failure outlives its Backup object, whereas corruption is reported only until it is repaired.
    let corruption = format!("backup {} is corrupt; run `addax backup verify`, or create a new backup", last.name);
    if last.error.is_empty() && newest.is_some_and(|(backup, _)| backup.is_corrupt()) {
        last.error = corruption;
    } else if last.error.is_empty() && last.name == before.name && before.error != corruption {
        last.error = before.error.clone();
    }
    if last != before {
        let mut new = old.clone();
        new.status.get_or_insert_default().last_backup = (last != LastBackup::default()).then(|| last.into());
        plan.update(old, &new);
    }
}
