//! Selects the snapshots of a volume that a recurring job deletes.
//!
//! *Invariants.* A job's retention policy always keeps the newest usable snapshot regardless of its age, so a job that
//! has been failing for a long time does not delete it. The cleanup task makes no such exception for the snapshots of
//! deleted jobs. A snapshot is neither deleted nor counted if it backs other volumes, is the source of a volume that is
//! still being created, is the target of a revert or the restore point of an unfinished restore, or is the base of the
//! next incremental backup. A retention policy also ignores temporary snapshots. The object of a dropped snapshot
//! stays until a later run, so that the loss can be noticed.

use addax_api::backing_image::LABEL_BACKING_IMAGE;
use addax_api::backup::LABEL_SNAPSHOT_FOR;
use addax_api::recurring_job::{LABEL_TAKEN_BY, RecurringJob, Task};
use addax_api::restore::LABEL_RESTORE_POINT;
use addax_api::{ResourceExt, Snapshot, SnapshotStatus, Volume};
use jiff::{SignedDuration, Timestamp};

use super::{LABEL_CSI_PURPOSE, LABEL_TEMPORARY, PURPOSE_BACKUP, PURPOSE_CLONE};
use crate::model::observed::{Observed, Tabled};
use crate::model::predicates::is_reverting_to;
use crate::source;

/// Minimum time for which the object of a dropped snapshot is kept, so that monitoring sees it and its alert can fire.
const DROPPED_KEPT: SignedDuration = SignedDuration::from_mins(15);

/// Returns the volume's snapshots to delete now, oldest first. `own` is the snapshot of the current run, and `room_for`
/// is the number of additional slots to free.
pub(crate) fn expired<'a>(
    observed: &'a Observed,
    volume: &str,
    job: &RecurringJob,
    own: &str,
    room_for: usize,
    now: Timestamp,
) -> Vec<&'a Snapshot> {
    let name = job.name_any();
    let there = observed.snapshots.of_volume(volume).filter(|snapshot| !snapshot.is_deleting());
    let there = there.filter(|snapshot| snapshot.name_any() != own || is_taken(snapshot));
    // A refused snapshot may need the slot of a dropped one.
    let there = there.filter(|snapshot| room_for > 0 || !was_just_dropped(snapshot, now));
    match job.spec.task {
        Task::Snapshot => {
            let of_job = there.filter(|snapshot| taken_by(snapshot) == Some(name.as_str()));
            beyond(observed, volume, job, of_job.collect(), room_for, now)
        }
        // Skip Snapshot objects that have not been taken yet, so that a user's pending request is not deleted.
        Task::SnapshotDelete => {
            beyond(observed, volume, job, there.filter(|snapshot| is_taken(snapshot)).collect(), room_for, now)
        }
        Task::FilesystemTrim | Task::Backup | Task::SystemBackup => Vec::new(),
        Task::SnapshotCleanup => {
            let orphaned =
                |snapshot: &Snapshot| taken_by(snapshot).is_some_and(|job| observed.recurring_jobs.get(job).is_none());
            let useless = |snapshot: &&Snapshot| is_taken(snapshot) && !is_usable(snapshot) || orphaned(snapshot);
            there.filter(useless).filter(|snapshot| !is_needed(observed, volume, snapshot)).collect()
        }
    }
}

/// Returns the snapshots that exceed the retention policy: too many, too old or unusable.
fn beyond<'a>(
    observed: &Observed,
    volume: &str,
    job: &RecurringJob,
    mut snapshots: Vec<&'a Snapshot>,
    room_for: usize,
    now: Timestamp,
) -> Vec<&'a Snapshot> {
    snapshots.retain(|snapshot| !is_temporary(snapshot) && !is_needed(observed, volume, snapshot));
    snapshots.sort_by_key(|snapshot| std::cmp::Reverse(version(snapshot)));
    let (usable, mut gone): (Vec<&Snapshot>, Vec<&Snapshot>) =
        snapshots.into_iter().partition(|snapshot| is_usable(snapshot));
    let is_surplus = |(place, snapshot): &(usize, &Snapshot)| {
        let taken = snapshot.status.as_ref().and_then(|status| status.created_at.as_ref());
        // The age limit waits for the new snapshot, so that a failing job keeps its history.
        let taken = taken.filter(|_| room_for == 0);
        *place > 0 && exceeds(job, place + room_for, taken.map(|taken| taken.0), now)
    };
    gone.extend(usable.into_iter().enumerate().filter(is_surplus).map(|(_, snapshot)| snapshot));
    gone.sort_by_key(|snapshot| version(snapshot));
    gone
}

/// Returns the job's oldest snapshot, unless it is also the newest, if the volume has exactly as many snapshots as it may.
///
/// The deletion is certain to free a slot, and the slot stays free if the run fails, so later runs delete nothing more.
/// That does not hold for space: a deleted snapshot passes on the data that its child still needs.
pub(crate) fn displaceable<'a>(observed: &'a Observed, volume: &Volume, job: &str) -> Option<&'a Snapshot> {
    let name = volume.name_any();
    let count_max = match volume.spec.snapshot_max_count {
        0 => observed.settings_in_force().snapshot_max_count,
        own => own,
    };
    let mut kept: Vec<&Snapshot> =
        observed.snapshots.of_volume(&name).filter(|snapshot| is_taken(snapshot) && !snapshot.is_deleting()).collect();
    if kept.len() != count_max as usize {
        return None;
    }
    kept.retain(|snapshot| {
        taken_by(snapshot) == Some(job) && is_usable(snapshot) && !is_needed(observed, &name, snapshot)
    });
    kept.sort_by_key(|snapshot| version(snapshot));
    kept.pop();
    kept.first().copied()
}

/// Whether the job's retention policy deletes a snapshot or backup that has `newer` usable successors.
pub fn exceeds(job: &RecurringJob, newer: usize, taken: Option<Timestamp>, now: Timestamp) -> bool {
    let count = job.spec.retain as usize;
    let age = SignedDuration::from_secs(job.spec.retain_seconds);
    let is_too_old = age.is_positive() && taken.is_some_and(|taken| now.duration_since(taken) > age);
    newer > 0 && ((count > 0 && newer >= count) || is_too_old)
}

pub(crate) fn taken_by(snapshot: &Snapshot) -> Option<&str> {
    snapshot.metadata.labels.as_ref()?.get(LABEL_TAKEN_BY).map(String::as_str)
}

fn is_taken(snapshot: &Snapshot) -> bool {
    snapshot.status.as_ref().is_some_and(SnapshotStatus::is_taken)
}

fn was_just_dropped(snapshot: &Snapshot, now: Timestamp) -> bool {
    snapshot.dropped_at().is_some_and(|dropped| now.duration_since(dropped.0) < DROPPED_KEPT)
}

/// Whether the operation that took the snapshot also deletes it, so that it cannot replace an older snapshot.
pub(crate) fn is_temporary(snapshot: &Snapshot) -> bool {
    let labels = snapshot.labels();
    labels.contains_key(LABEL_TEMPORARY)
        || labels.contains_key(LABEL_BACKING_IMAGE)
        || labels.get(LABEL_CSI_PURPOSE).is_some_and(|purpose| purpose == PURPOSE_CLONE || purpose == PURPOSE_BACKUP)
}

/// Whether any replica holds the snapshot.
fn is_usable(snapshot: &Snapshot) -> bool {
    is_taken(snapshot) && snapshot.status.as_ref().is_some_and(|status| status.ready)
}

fn version(snapshot: &Snapshot) -> u64 {
    snapshot.status.as_ref().map_or(0, |status| status.tree_version)
}

/// Whether a clone, a revert, a restore or the next incremental backup depends on the snapshot.
fn is_needed(observed: &Observed, volume: &str, snapshot: &Snapshot) -> bool {
    let uuid = snapshot.status.as_ref().map(|status| status.uuid.as_str()).filter(|uuid| !uuid.is_empty());
    let Some(uuid) = uuid else { return false };
    let is_restore_point = snapshot.labels().contains_key(LABEL_RESTORE_POINT);
    let is_target = |volume: &Volume| is_reverting_to(volume, uuid) || (is_restore_point && volume.is_restoring());
    // The backup controller must see the drop of its snapshot, and then deletes the object itself.
    let is_base = snapshot.labels().contains_key(LABEL_SNAPSHOT_FOR) && (is_usable(snapshot) || snapshot.is_dropped());
    // A clone that waits for space has no replicas yet, so only its spec names the snapshot.
    let name = snapshot.name_any();
    let is_awaited =
        observed.volumes.notable().filter_map(|clone| clone.spec.source.as_ref()).any(|from| from.snapshot == name);
    is_base
        || is_awaited
        || observed.volumes.get(volume).is_some_and(is_target)
        || !source::clones(observed, uuid).is_empty()
}
