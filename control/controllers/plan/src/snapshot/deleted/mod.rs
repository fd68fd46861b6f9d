//! What a volume remembers of its deleted snapshots (`status.deletedSnapshots`), and the snapshot tree without them.
//!
//! *Rules.* A deleted snapshot has an entry for two reasons:
//! - A head was created from it. The entry names its nearest remaining ancestor, which takes its place in the tree.
//! - An unavailable replica still holds it. The entry is then *pending*, and the replica deletes the snapshot when it
//!   returns, so the Snapshot object does not have to wait. The same applies to a replica on a failed disk.
//!
//! *Invariants.*
//! - Entries refer to snapshots by UUID, so a reused name does not affect them ("identity, not names", rule 29).
//! - An entry becomes pending only after another replica has deleted the snapshot. It therefore completes a deletion,
//!   and never starts one that a manager would reject, for example while Addax is being uninstalled (confirmed
//!   deletion, rule 32).
//! - A Snapshot object that is not being deleted overrides an entry with its UUID.
//! - The entries depend only on API objects, so all managers compute the same ones.

use std::collections::{BTreeMap, BTreeSet};

use addax_api::recovery::is_discarded_snapshot;
use addax_api::snapshot::{DELETED_SNAPSHOTS_MAX, DeletedSnapshot};
use addax_api::volume::VolumeState;
use addax_api::{Snapshot, SnapshotStatus};

use super::{allocated, delays_deletion, is_missing, status, unwanted};
use crate::description::find_snapshot;
use crate::model::observed::{Observed, Tabled};

/// The entries of a volume, by UUID.
type Entries = BTreeMap<String, DeletedSnapshot>;
/// A snapshot that has been taken.
type Taken<'a> = (&'a Snapshot, &'a SnapshotStatus);

fn taken<'a>(observed: &'a Observed, volume: &str) -> impl Iterator<Item = Taken<'a>> {
    let all = observed.snapshots.of_volume(volume);
    all.filter_map(|snapshot| Some((snapshot, status(snapshot).filter(|status| status.is_taken())?)))
}

fn stored<'a>(observed: &'a Observed, volume: &str) -> Option<&'a Entries> {
    Some(&observed.volumes.get(volume)?.status.as_ref()?.deleted_snapshots)
}

/// The UUIDs of the deleted snapshots that replicas must delete even without a Snapshot object.
pub(crate) fn pending(observed: &Observed, volume: &str) -> BTreeSet<String> {
    let entries = stored(observed, volume).into_iter().flatten().filter(|(_, entry)| entry.pending);
    let is_deleted = |uuid: &String| find_snapshot(observed, volume, uuid).is_none_or(Tabled::is_deleting);
    entries.map(|(uuid, _)| uuid.clone()).filter(is_deleted).collect()
}

/// Returns a snapshot's parent: the latest earlier snapshot of the same head, or else the snapshot from which that head
/// was created. Ancestors that were deleted or are being deleted are skipped, as are snapshots whose writes a forced
/// open has discarded.
pub(super) fn parent<'a>(observed: &'a Observed, volume: &str, child: &SnapshotStatus) -> Option<Taken<'a>> {
    let own = observed.volumes.get(volume).and_then(|found| found.status.as_ref());
    let recoveries = own.map_or(&[][..], |own| &own.recoveries);
    let mut child = child;
    // Each step moves to a lower version, so the loop terminates even if the objects are inconsistent.
    loop {
        let version = child.tree_version;
        let older = || taken(observed, volume).filter(move |(_, other)| other.tree_version < version);
        let same_head = older().filter(|(object, other)| !object.is_deleting() && other.head == child.head);
        let ancestors = same_head.filter(|(_, other)| !is_discarded_snapshot(recoveries, other.tree_version, version));
        if let Some(found) = ancestors.max_by_key(|(_, other)| other.tree_version) {
            return Some(found);
        }
        let with_uuid = |uuid: &str| older().find(|(_, other)| other.uuid == uuid);
        let (object, next) = with_uuid(&child.head_parent)
            .or_else(|| with_uuid(&stored(observed, volume)?.get(&child.head_parent)?.parent))
            .or_else(|| older().find(|(object, _)| object.metadata.name.as_ref() == Some(&child.parent)))?;
        if !object.is_deleting() {
            return Some((object, next));
        }
        child = next;
    }
}

/// Returns an older sibling with which a snapshot shares the data of a deleted ancestor. A copy of the snapshot that is
/// based on its parent would store that data a second time.
pub(crate) fn sibling<'a>(observed: &'a Observed, volume: &str, own: &SnapshotStatus) -> Option<&'a SnapshotStatus> {
    let entries = stored(observed, volume)?;
    let fork = entries.get(&own.head_parent)?;
    let shares = |other: &SnapshotStatus| {
        let continues = other.head == fork.head && other.tree_version > fork.tree_version;
        continues || entries.get(&other.head_parent).is_some_and(|origin| origin.head == fork.head)
    };
    let kept = taken(observed, volume).filter(|(object, _)| !object.is_deleting()).map(|(_, other)| other);
    let siblings = kept.filter(|other| other.parent == own.parent && other.tree_version < own.tree_version);
    // Without a parent, any sibling is a better base than none.
    let useful = siblings.filter(|other| shares(other) || own.parent.is_empty());
    useful.min_by_key(|other| (!shares(other), other.tree_version))
}

/// Returns the entries that a volume needs. Returns `None` if the volume has no membership record or is being erased,
/// in which case its entries do not change.
pub(crate) fn entries(observed: &Observed, volume: &str) -> Option<Entries> {
    let own = observed.volumes.get(volume)?.status.as_ref().filter(|own| own.state != VolumeState::Deleting)?;
    let record = own.config.as_ref()?;
    let mut entries = own.deleted_snapshots.clone();
    if entries.is_empty() && !observed.snapshots.of_volume(volume).any(Tabled::is_deleting) {
        return Some(entries);
    }
    let parent_uuid = |child: &SnapshotStatus| {
        parent(observed, volume, child).map(|(_, found)| found.uuid.clone()).unwrap_or_default()
    };
    let replicas = || observed.replicas.of_volume(volume);
    let mut origins: BTreeSet<&str> = taken(observed, volume).map(|(_, one)| one.head_parent.as_str()).collect();
    origins.insert(&record.snapshots.head_parent);
    let unwanted = unwanted(observed, volume);
    for (object, snapshot) in taken(observed, volume) {
        let uuid = &snapshot.uuid;
        let old = entries.remove(uuid);
        if !object.is_deleting() {
            continue;
        }
        for entry in entries.values_mut().filter(|entry| entry.parent == *uuid) {
            entry.parent = parent_uuid(snapshot);
        }
        let has_begun = snapshot.replicas.iter().any(|(name, holder)| {
            observed.replicas.get(name).is_some_and(|replica| is_missing(replica, uuid, holder.reported, false))
        });
        let is_delayed = replicas().any(|replica| delays_deletion(observed, replica, uuid));
        let pending = old.is_some_and(|old| old.pending) || (unwanted.contains(uuid) && has_begun && is_delayed);
        if (pending || origins.contains(uuid.as_str())) && entries.len() < DELETED_SNAPSHOTS_MAX {
            let parent = parent_uuid(snapshot);
            let head = snapshot.head.clone();
            let tree_version = snapshot.tree_version;
            entries.insert(uuid.clone(), DeletedSnapshot { parent, head, tree_version, pending });
        }
    }
    entries.retain(|uuid, entry| {
        entry.pending &= replicas().any(|replica| allocated(replica, uuid).is_some());
        entry.pending || origins.contains(uuid.as_str())
    });
    Some(entries)
}

/// Whether the volume and the children of a snapshot that is being deleted no longer need its object to find their
/// place in the tree.
pub(super) fn is_recorded(observed: &Observed, volume: &str, name: &str) -> bool {
    let has_child = taken(observed, volume).any(|(object, other)| !object.is_deleting() && other.parent == name);
    !has_child && entries(observed, volume).is_none_or(|entries| Some(&entries) == stored(observed, volume))
}

#[cfg(test)]
mod tests;
