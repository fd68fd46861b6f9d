//! Converts an unmanaged lvol into the data of a replica. This recovers the head of a replica that has lost its label
//! (a way out, rule 37). The lvols of other systems are copied in instead (ADR 100).
//!
//! No data is copied or changed: the lvol and its snapshots are renamed. A snapshot is taken over if the adopted lvol
//! is the only writable lvol that depends on it. Any other snapshot stays unmanaged and continues to back the replica.
//!
//! *Invariants.* The record names the lvol and its snapshots before anything is renamed, and every step can be
//! repeated. The writable lvol is renamed first, and the rename addresses it by its original name, so only one replica
//! can take it over.

use addax_api::description::VolumeDescription;
use addax_api::name::volume_of_replica;
use addax_owner::replica::{belongs_to, replica_names};

use super::description::{SnapshotTree, describe_tree};
use super::requests::check_size;
use crate::disk::{MIB, ReadyDisk};
use crate::error::AgentError;
use crate::rpc::Lvol;
use crate::state::{Described, ForeignLvol, ReplicaRecord, snapshot_lvol_name};

/// The lvol of a replica's snapshot is named `<replica>-snap-<UUID>`.
const SNAPSHOT_INFIX: &str = "-snap-";

/// Completes the record of a new replica that adopts the lvol `name`, or rejects the lvol. The disk is not changed.
pub(super) async fn plan(disk: &ReadyDisk, mut record: ReplicaRecord, name: &str) -> Result<ReplicaRecord, AgentError> {
    let client = &disk.plane.client;
    let reject =
        |why: &str| AgentError::Forbidden(format!("cannot adopt lvol '{name}' of disk '{}': {why}", record.disk));
    let lvols = client.lvols_of(&disk.store).await?;
    let replicas = replica_names(&lvols, volume_of_replica);
    let managed_by = |lvol: &str| replicas.iter().find(|replica| belongs_to(replica)(lvol));
    let lvol = lvols.iter().find(|lvol| lvol.name == name);
    let lvol = lvol.ok_or_else(|| reject("the disk has no such lvol; `addax disk show` lists its lvols"))?;
    if let Some(replica) = managed_by(name) {
        return Err(reject(&format!("it belongs to replica '{replica}'; adopt that replica's volume instead")));
    }
    if lvol.is_snapshot {
        return Err(reject("it is a read-only snapshot; adopt the writable lvol that is backed by it"));
    }
    let external = || reject("it depends on an external snapshot; inflate it in the system that created it");
    // An lvol whose external snapshot is missing has no bdev.
    client.find_bdev(&lvol.uuid.to_string()).await?.ok_or_else(external)?;
    let head = client.relatives_of(&lvol.uuid.to_string()).await?;
    let mut tree = SnapshotTree::new();
    let mut is_exclusive = true;
    let mut relatives = head.clone();
    while let Some(parent) = relatives.base_snapshot.clone() {
        relatives = client.relatives_of(&disk.lvol_alias(&parent)).await?;
        is_exclusive =
            is_exclusive && managed_by(&parent).is_none() && add_subtree(disk, &lvols, name, parent, &mut tree).await?;
    }
    if relatives.esnap_clone {
        return Err(external());
    }
    let mut description = VolumeDescription::default();
    describe_tree(&mut description, &tree, head.base_snapshot.as_deref(), &record);
    for (lvol, (id, _)) in &tree {
        if let Some(snapshot) = description.snapshots.get_mut(&id.to_string()) {
            snapshot.name = lvol.rsplit(SNAPSHOT_INFIX).next().unwrap_or(lvol).to_owned();
            snapshot.description = format!("Adopted from lvol {lvol}");
        }
    }
    record.size = record.size.max(head.size.next_multiple_of(MIB));
    check_size(record.size)?;
    record.description = Some(description.to_json());
    record.foreign = Some(ForeignLvol { name: name.to_owned(), uuid: lvol.uuid });
    Ok(record)
}

/// Adds `root` and its descendants to `tree`, unless one of them is a writable lvol other than `head`. Returns whether
/// it did.
async fn add_subtree(
    disk: &ReadyDisk,
    lvols: &[Lvol],
    head: &str,
    root: String,
    tree: &mut SnapshotTree,
) -> Result<bool, AgentError> {
    let mut added = SnapshotTree::new();
    let mut pending = vec![root];
    while let Some(name) = pending.pop() {
        let Some(lvol) = lvols.iter().find(|lvol| lvol.name == name && lvol.is_snapshot) else { return Ok(false) };
        let relatives = disk.plane.client.relatives_of(&lvol.uuid.to_string()).await?;
        pending.extend(relatives.clones.iter().filter(|clone| *clone != head && !tree.contains_key(*clone)).cloned());
        added.insert(name, (lvol.uuid, relatives));
    }
    tree.append(&mut added);
    Ok(true)
}

/// Renames the lvol and the snapshots that [`plan`] selected, so that they belong to the replica.
pub(super) async fn take_over(
    disk: &ReadyDisk,
    record: &ReplicaRecord,
    foreign: &ForeignLvol,
) -> Result<(), AgentError> {
    let client = &disk.plane.client;
    let lvols = client.lvols_of(&disk.store).await?;
    match lvols.iter().find(|lvol| lvol.uuid == foreign.uuid).map(|lvol| &lvol.name) {
        Some(name) if *name == record.replica => {}
        Some(name) if *name == foreign.name => {
            client.rename_lvol(&disk.lvol_alias(name), &record.replica, false).await?
        }
        _ => {
            let text =
                format!("cannot adopt lvol '{}': it was deleted, or another volume has adopted it", foreign.name);
            return Err(AgentError::Damaged(text));
        }
    }
    let chosen = record.volume_description().snapshots;
    for lvol in lvols.iter().filter(|lvol| chosen.contains_key(&lvol.uuid.to_string())) {
        let name = snapshot_lvol_name(&record.replica, &lvol.uuid);
        if lvol.name != name {
            client.rename_lvol(&lvol.uuid.to_string(), &name, true).await?;
        }
    }
    Ok(())
}
