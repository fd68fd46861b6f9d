//! Records failed rebuilds by disk in `status.rebuildFailures`, and determines when a disk may be tried again (out of
//! space, rule 27).
//!
//! A partially rebuilt replica is deleted when it runs out of space, so the failure must be recorded in the Volume.
//! Each consecutive failure on a disk doubles the time before the volume uses that disk again. A disk on which a
//! replica was slow gets no new replica for the longest such time, unless the volume needs one (the faulty side leaves,
//! rule 34).
//!
//! *Failures.* Entries are derived from the Replica objects in every reconcile, and are written before the replica is
//! deleted. A write conflict therefore neither loses a failure nor counts it twice.

use addax_api::volume::{REBUILD_FAILURES_MAX, RebuildFailure, VolumeConfig};
use addax_api::{Replica, Time};
use jiff::Timestamp;

use crate::model::patch;
use crate::scheduler::Place;
use crate::volume::{Pass, slow};

/// The backoff after the first failure on a disk, in seconds.
const BACKOFF_FIRST_SECONDS: i64 = 15;
/// The maximum backoff, in seconds.
const BACKOFF_MAX_SECONDS: i64 = 3600;

/// Brings the entries up to date with the replicas.
pub(crate) fn record(pass: &mut Pass<'_>, config: &VolumeConfig) {
    let mut entries = std::mem::take(&mut pass.status().rebuild_failures);
    // The API server stores whole seconds.
    let second = |time: &Time| time.0.as_second();
    for (name, replica) in &pass.replicas {
        let spec = &replica.spec;
        let known = entries.iter().position(|entry| is_on(entry, replica));
        if config.is_in_sync(name) {
            let has_recovered =
                |entry: &RebuildFailure| spec.last_healthy_at.as_ref().map(second) >= Some(second(&entry.at));
            entries.retain(|entry| !(is_on(entry, replica) && has_recovered(entry)));
        } else if let (Some(at), Some(cause)) = (&spec.failed_at, &spec.last_failure)
            && (spec.rebuild_retry_count > 0 || cause.out_of_space || cause.slow)
            && known.is_none_or(|index| second(&entries[index].at) < second(at))
            && (known.is_some() || entries.len() < REBUILD_FAILURES_MAX || second(&entries[0].at) < second(at))
        {
            let count = known.map_or(0, |index| entries.remove(index).count).saturating_add(1);
            let replica = name.clone();
            let node_id = spec.node_id.clone();
            let disk_id = spec.disk_id.clone();
            entries.push(RebuildFailure { replica, node_id, disk_id, at: at.clone(), cause: cause.clone(), count });
            entries.sort_by_key(|entry| second(&entry.at));
            entries.drain(..entries.len().saturating_sub(REBUILD_FAILURES_MAX));
        }
    }
    pass.status().rebuild_failures = entries;
}

fn is_on(entry: &RebuildFailure, replica: &Replica) -> bool {
    entry.node_id == replica.spec.node_id && entry.disk_id == replica.spec.disk_id
}

/// The disks that the volume must not use yet, each with the end of its backoff.
pub(crate) fn backoffs(pass: &Pass<'_>) -> Vec<(Place, Timestamp)> {
    let backoff = |entry: &RebuildFailure| {
        let seconds = match entry.cause.slow {
            true if slow::is_needed(pass) => 0,
            true => BACKOFF_MAX_SECONDS,
            false => (BACKOFF_FIRST_SECONDS << entry.count.saturating_sub(1).min(8)).min(BACKOFF_MAX_SECONDS),
        };
        (Place { node: entry.node_id.clone(), disk: entry.disk_id.clone() }, patch::after(entry.at.0, seconds))
    };
    let entries = pass.new.status.iter().flat_map(|status| &status.rebuild_failures);
    entries.map(backoff).filter(|(_, until)| *until > pass.now).collect()
}
