//! Reads the volume description of a replica, and completes that of a restored or adopted replica from its lvols. An
//! adoption of the volume then finds its snapshots and its clone source (self-describing disks, rule 25).
//!
//! *Invariants.* Nothing here changes the disk.

use std::collections::{BTreeMap, BTreeSet};

use addax_api::description::{SnapshotDescription, VolumeDescription};
use uuid::Uuid;

use crate::disk::{MIB, ReadyDisk};
use crate::error::AgentError;
use crate::rpc::{Lvol, LvolRelatives};
use crate::state::{Described, ReplicaRecord, ReplicaSource, snapshot_of_lvol};

/// Returns whether a volume description requests checksums.
pub(super) fn are_requested(description: Option<&str>) -> bool {
    description.and_then(|text| VolumeDescription::parse(text).spec).is_none_or(|spec| spec.checksums)
}

/// Adds the clone source of a record that was derived from the lvols to its description.
pub(super) fn describe_source(record: &mut ReplicaRecord) {
    let mut description = record.volume_description();
    if let Some(ReplicaSource { replica: Some(replica), snapshot }) =
        record.source.clone().filter(|_| description.sources.is_empty())
    {
        description.sources.push(addax_api::replica::ReplicaSource { replica, snapshot: snapshot.to_string() });
    }
    record.description = Some(description.to_json());
}

/// Adds any unlisted snapshot lvols to the volume description, so that adoption finds them.
pub(super) async fn describe_unknown_snapshots(
    disk: &ReadyDisk,
    record: &mut ReplicaRecord,
    lvols: &[Lvol],
) -> Result<(), AgentError> {
    let own: Vec<_> =
        lvols.iter().filter_map(|lvol| Some((snapshot_of_lvol(&record.replica, &lvol.name)?, lvol))).collect();
    let mut description = record.volume_description();
    let data = record.lvol.filter(|data| lvols.iter().any(|lvol| lvol.uuid == *data));
    let is_unknown = |id: &Uuid| !record.retained.contains(id) && !description.snapshots.contains_key(&id.to_string());
    let Some(data) = data.filter(|_| own.iter().any(|(id, _)| is_unknown(id))) else {
        return Ok(());
    };
    let mut tree = SnapshotTree::new();
    for (id, lvol) in own {
        tree.insert(lvol.name.clone(), (id, disk.plane.client.relatives_of(&lvol.uuid.to_string()).await?));
    }
    let newest = disk.plane.client.relatives_of(&data.to_string()).await?.base_snapshot;
    describe_tree(&mut description, &tree, newest.as_deref(), record);
    for deleted in &record.retained {
        description.snapshots.remove(&deleted.to_string());
    }
    record.description = Some(description.to_json());
    record.labeled = false;
    Ok(())
}

/// Snapshot lvols by name, each with the UUID of its snapshot.
pub(super) type SnapshotTree = BTreeMap<String, (Uuid, LvolRelatives)>;

/// Adds an entry for each snapshot of `tree` that has none. `newest` is the parent of the record's head.
pub(super) fn describe_tree(
    description: &mut VolumeDescription,
    tree: &SnapshotTree,
    newest: Option<&str>,
    record: &ReplicaRecord,
) {
    let parent = |name: &str| tree.get(name)?.1.base_snapshot.as_deref().filter(|parent| tree.contains_key(*parent));
    let under_head: BTreeSet<&str> = std::iter::successors(newest, |name| parent(name)).collect();
    let mut names: Vec<&str> = tree.keys().map(String::as_str).collect();
    names.sort_by_cached_key(|name| std::iter::successors(Some(*name), |name| parent(name)).count());
    let mut tree_version = description.snapshots.values().map(|known| known.tree_version).max().unwrap_or(0);
    for name in names {
        let (id, relatives) = &tree[name];
        // These entries leave `parent` empty, because a snapshot's parent is derived from the head on which it was
        // taken. A snapshot that is not an ancestor of the served head therefore gets a placeholder head, whose parent
        // is the snapshot's parent.
        let (head, head_parent) = match under_head.contains(name) {
            true => (record.head.clone().unwrap_or_default(), record.head_parent.clone().unwrap_or_default()),
            false => (id.to_string(), parent(name).map(|parent| tree[parent].0.to_string()).unwrap_or_default()),
        };
        description.snapshots.entry(id.to_string()).or_insert_with(|| {
            tree_version += 1;
            let size = i64::try_from(relatives.size.next_multiple_of(MIB)).unwrap_or(i64::MAX);
            SnapshotDescription { tree_version, head, head_parent, size, ..SnapshotDescription::default() }
        });
    }
}
