//! Clones: schedules the initial replicas of a volume that is created from a snapshot, and tracks which replicas are
//! backed by which snapshots.
//!
//! *Rules.* Each initial replica is a linked clone on the disk of a replica that holds the snapshot, so no data is
//! copied. A replica that is created elsewhere is filled by an ordinary rebuild. A clone is backed by the first entry
//! in its `spec.sources` whose source replica still exists. When a source replica is deleted, the snapshot data that
//! the clone needs is merged into the clone on the disk. Flattening a clone ends its dependency.
//!
//! *Invariants.*
//! - All initial replicas of a volume are cloned from the same snapshot, each on the disk of a different holder.
//! - A snapshot that backs a replica of another volume is not deleted (`clones`).
//! - A replica is deleted only if its snapshots back at most one replica, and that replica is initialized (`keeps`).
//!   A disk cannot merge one snapshot into two clones.
//!
//! A volume with `source.full` can be scheduled on any disks. Each replica copies the whole snapshot (`crate::chain`)
//! and is then independent of it.
//!
//! *Failures.* [`Unready`] gives the reason why a volume cannot be created yet. The volume is reconciled again when a
//! relevant object changes.

pub(crate) mod flatten;

use std::collections::BTreeSet;

use addax_api::replica::{CONDITION_INSTANCE_READY, REASON_CORRUPT_SOURCE, ReplicaSource, SOURCES_MAX};
use addax_api::setting::Settings;
use addax_api::snapshot::CONDITION_READY;
use addax_api::{NAMESPACE, Replica, ResourceExt, SnapshotStatus, VolumeSpec, condition};
use jiff::Timestamp;

use crate::image;
use crate::model::observed::{Observed, Tabled};
use crate::scheduler::{MAKE_SPACE, Place, Request, Scheduler};

const CHOOSE_ANOTHER: &str = "delete the volume and create it from a snapshot that `addax snapshot list` shows";

/// Why a volume cannot be created from its source yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unready {
    /// Condition reason.
    pub reason: &'static str,
    /// Condition message.
    pub message: String,
}

fn unready<T>(reason: &'static str, message: String) -> Result<T, Unready> {
    Err(Unready { reason, message })
}

/// The placement and initial contents of a new replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialReplica {
    /// The placement.
    pub place: Place,
    /// `spec.sources` of the replica.
    pub sources: Vec<ReplicaSource>,
    /// `spec.fullCloneOf` of the replica.
    pub full_clone_of: String,
    /// `spec.snapshotBytes` of the replica.
    pub snapshot_bytes: i64,
}

impl InitialReplica {
    /// An empty replica, to be rebuilt or written.
    pub(crate) fn empty(place: Place) -> Self {
        Self { place, sources: Vec::new(), full_clone_of: String::new(), snapshot_bytes: 0 }
    }
}

/// Returns the status of the volume's source snapshot.
fn snapshot<'a>(observed: &'a Observed, spec: &VolumeSpec) -> Result<&'a SnapshotStatus, Unready> {
    let name = spec.source.as_ref().map_or("", |source| source.snapshot.as_str());
    let Some(found) = observed.snapshots.get(name) else {
        return unready(
            "NoSnapshot",
            format!("source.snapshot is {name:?}: there is no such snapshot; {CHOOSE_ANOTHER}"),
        );
    };
    if found.is_deleting() {
        return unready(
            "SnapshotDeleting",
            format!("source.snapshot is {name:?}: the snapshot is being deleted; {CHOOSE_ANOTHER}"),
        );
    }
    let Some(status) = found.status.as_ref().filter(|status| status.is_taken() && status.ready) else {
        let conditions = found.status.as_ref().map_or(&[][..], |status| &status.conditions);
        let why =
            condition::get(conditions, CONDITION_READY).map(|ready| format!("{}: {}", ready.reason, ready.message));
        let why = why.unwrap_or_else(|| "the snapshot has not been reconciled yet".to_owned());
        return unready("SnapshotNotReady", format!("source.snapshot is {name:?}, which is not ready ({why})"));
    };
    let original = sector_size_of(observed, name);
    if let Some(original) = original.filter(|original| ![0, *original].contains(&spec.sector_size)) {
        let message = format!(
            "sectorSize is {}, but snapshot {name} has {original}-byte sectors; create the volume with sectorSize {original}",
            spec.sector_size
        );
        return unready("SectorSizeMismatch", message);
    }
    if spec.size < status.size {
        let size = spec.size;
        let least = status.size;
        return unready(
            "TooSmall",
            format!(
                "size is {size}: at least the {least} bytes of snapshot {name} are required; `kubectl -n {NAMESPACE} edit axv` changes spec.size"
            ),
        );
    }
    Ok(status)
}

/// Returns the sector size of the volume that a snapshot belongs to.
pub(crate) fn sector_size_of(observed: &Observed, snapshot: &str) -> Option<u32> {
    let volume = observed.volumes.get(&observed.snapshots.get(snapshot)?.spec.volume)?;
    addax_api::volume::valid_sector_size(volume.spec.sector_size)
}

/// Returns the sector size that a clone inherits.
///
/// # Errors
/// Why the volume cannot be created from its snapshot yet.
pub(crate) fn sector_size(observed: &Observed, spec: &VolumeSpec) -> Result<u32, Unready> {
    snapshot(observed, spec)?;
    let name = spec.source.as_ref().map_or("", |source| source.snapshot.as_str());
    match sector_size_of(observed, name) {
        Some(size) => Ok(size),
        None => unready("SnapshotNotReady", format!("source.snapshot is {name:?}, whose volume does not exist")),
    }
}

/// Schedules the missing replicas of a clone: as many as possible for a linked clone, and all or none for a full clone.
///
/// # Errors
/// Why the volume would have fewer replicas than it needs to be initialized.
pub fn places(
    observed: &Observed,
    settings: &Settings,
    volume: &str,
    spec: &VolumeSpec,
    present: &[&Replica],
    now: Timestamp,
) -> Result<Vec<InitialReplica>, Unready> {
    let wanted = (spec.number_of_replicas as usize).saturating_sub(present.len());
    let least = (spec.min_in_sync.max(1) as usize).saturating_sub(present.len());
    let status = match snapshot(observed, spec) {
        Ok(status) if present.iter().all(|copy| first(copy) == Some(status.uuid.as_str())) => status,
        // The volume has enough replicas, so it does not matter that the snapshot was deleted or replaced.
        Ok(_) | Err(_) if least == 0 => return Ok(Vec::new()),
        Ok(_) => {
            return unready("SourceMismatch", "the existing replicas were cloned from another snapshot".to_owned());
        }
        Err(why) => return Err(why),
    };
    let beside = observed.replicas.of_volume(volume).map(Place::of).collect();
    let mut request = Request { beside, ..Request::new(volume, spec, settings) };
    let mut scheduler = Scheduler::new(observed, settings, now);
    if spec.source.as_ref().is_some_and(|source| source.full) {
        let of = observed.snapshots.get(spec.source.as_ref().map_or("", |source| &source.snapshot));
        request.stored_bytes =
            of.map_or(0, |of| crate::chain::copied_bytes(observed, &of.spec.volume, status, |_| false));
        let whole = |place| InitialReplica { full_clone_of: status.uuid.clone(), ..InitialReplica::empty(place) };
        return match scheduler.place_all(request, wanted) {
            Ok(places) => Ok(places.into_iter().map(whole).collect()),
            Err(no_place) => unready("Unschedulable", format!("{no_place}; {MAKE_SPACE}")),
        };
    }
    let rejected: Vec<&Replica> =
        observed.replicas.of_volume(volume).filter(|copy| corruption(copy).is_some()).collect();
    let taken = |holder: &str| {
        present
            .iter()
            .chain(&rejected)
            .any(|copy| copy.spec.sources.first().is_some_and(|source| source.replica == holder))
    };
    let usable = |holder: &&Replica| !holder.is_deleting() && flatten::backing(holder).len() < SOURCES_MAX;
    let holders = status.replicas.keys().filter(|holder| !taken(holder)).filter_map(|name| observed.replicas.get(name));
    let mut holders: Vec<&Replica> = holders.filter(usable).collect();
    if let Some(holder) = holders.first().filter(|_| status.droppable) {
        // A droppable snapshot with a linked clone cannot be dropped, so its disk must reserve it, and a cluster for its metadata.
        let cluster = observed.disk_of(holder).map_or(0, |disk| disk.cluster_size);
        request.snapshot_bytes =
            crate::chain::copied_bytes(observed, &holder.spec.volume_name, status, |base| !base.droppable) + cluster;
    }
    let mut begin = Vec::new();
    let mut refusal = None;
    while begin.len() < wanted && !holders.is_empty() {
        let only: Vec<Place> = holders.iter().map(|holder| Place::of(holder)).collect();
        let place = match scheduler.place(&Request { only: Some(&only), ..request.clone() }) {
            Ok(place) => place,
            Err(no_place) => {
                refusal = Some(no_place.to_string());
                break;
            }
        };
        let Some(index) = only.iter().position(|other| *other == place) else { break };
        let holder = holders.swap_remove(index);
        request.beside.push(place.clone());
        let sources = sources(observed, holder, &status.uuid);
        begin.push(InitialReplica { sources, ..InitialReplica::empty(place) });
    }
    if begin.len() < least {
        if let Some(message) = rejected.iter().find_map(|copy| corruption(copy)) {
            return unready(REASON_CORRUPT_SOURCE, message.to_owned());
        }
        let least = spec.min_in_sync.max(1);
        let has: Vec<&str> = status.replicas.keys().map(String::as_str).collect();
        let why = refusal.map(|why| format!(": {why}")).unwrap_or_default();
        let message = format!(
            "a linked clone must be created on the disks that hold its snapshot (replicas {}); {} of them \
             can be used, and at least {least} are required (minInSync){why}; {MAKE_SPACE}, or create a \
             full clone",
            has.join(", "),
            begin.len()
        );
        return unready("Unschedulable", message);
    }
    Ok(begin)
}

/// Returns the agent's error if it did not create a linked clone because the snapshot is corrupt on that disk.
pub(crate) fn corruption(replica: &Replica) -> Option<&str> {
    let ready = condition::get(&replica.status.as_ref()?.conditions, CONDITION_INSTANCE_READY)?;
    (ready.reason == REASON_CORRUPT_SOURCE).then_some(ready.message.as_str())
}

/// UUID of the snapshot that a replica is cloned from.
pub(crate) fn first(copy: &Replica) -> Option<&str> {
    let copied = Some(copy.spec.full_clone_of.as_str()).filter(|uuid| !uuid.is_empty());
    copy.spec.sources.first().map(|source| source.snapshot.as_str()).or(copied)
}

/// Whether the agent has reported that the replica was initialized from the expected snapshot.
pub(crate) fn is_initialized(copy: &Replica) -> bool {
    let reported = copy.status.as_ref().map(|status| status.source.as_str());
    reported.is_some_and(|reported| !reported.is_empty()) && reported == first(copy)
}

/// Returns the chain of snapshots that back a clone of the holder's snapshot.
fn sources(observed: &Observed, holder: &Replica, snapshot: &str) -> Vec<ReplicaSource> {
    let own = ReplicaSource { replica: holder.name_any(), snapshot: snapshot.to_owned() };
    let there = |source: &&ReplicaSource| observed.replicas.get(&source.replica).is_some();
    [own].into_iter().chain(flatten::backing(holder).iter().filter(there).cloned()).collect()
}

/// The snapshot that currently backs a replica.
pub(crate) fn base<'a>(observed: &Observed, replica: &'a Replica) -> Option<&'a ReplicaSource> {
    flatten::backing(replica).iter().find(|source| observed.replicas.get(&source.replica).is_some())
}

/// The volumes with a replica that is backed by the snapshot, or is still copying it.
pub(crate) fn clones(observed: &Observed, snapshot: &str) -> BTreeSet<String> {
    // A snapshot that was never taken has an empty UUID, which must not match the empty `full_clone_of` of an ordinary
    // replica.
    let is_of = |copy: &Replica| !snapshot.is_empty() && copy.spec.full_clone_of == snapshot;
    let is_copying = |copy: &Replica| is_of(copy) && !is_initialized(copy) && !copy.is_deleting();
    // A backing image has the UUID of the snapshot from which it was created, but does not depend on that snapshot.
    let is_backed = |copy: &&Replica| {
        base(observed, copy).is_some_and(|base| base.snapshot == snapshot && !image::copy::is_copy(base))
            || is_copying(copy)
    };
    observed.replicas.notable().filter(is_backed).map(|copy| copy.spec.volume_name.clone()).collect()
}

/// Whether the replica shares data on its disk with a replica of another volume. Moving it would duplicate that data.
pub(crate) fn is_linked(observed: &Observed, copy: &Replica) -> bool {
    let name = copy.name_any();
    let is_backed = |other| base(observed, other).is_some_and(|base| base.replica == name);
    // A replica of an image-backed volume shares the image on any disk.
    (base(observed, copy).is_some() && image::copy::source_of(copy).is_none())
        || observed.replicas.notable().any(is_backed)
}

/// Returns why a replica cannot be deleted yet because its snapshots back other replicas.
pub(crate) fn keeps(observed: &Observed, replica: &str) -> Option<String> {
    let is_backed = |copy: &&Replica| base(observed, copy).is_some_and(|base| base.replica == replica);
    let copies: Vec<&Replica> = observed.replicas.notable().filter(is_backed).collect();
    let names: Vec<String> =
        copies.iter().map(|copy| format!("{} of volume {}", copy.name_any(), copy.spec.volume_name)).collect();
    match &copies[..] {
        [] => None,
        [one] if is_initialized(one) => None,
        [one] => Some(format!(
            "replica {} is being created from one of its snapshots; `addax volume show {}` shows the progress",
            names.join(""),
            one.spec.volume_name
        )),
        [first, ..] => Some(format!(
            "its snapshots back the replicas {}, and can be merged into only one of them; make the clones \
             independent, as with `addax volume flatten {}`",
            names.join(" and "),
            first.spec.volume_name
        )),
    }
}

#[cfg(test)]
mod tests;
