//! Preserves the checksums of a snapshot in an lvol snapshot of the replica's metadata area (ADR 56).
//!
//! A *metadata snapshot* is taken during the same pause as its snapshot, and only for a volume with checksums. It is
//! optional: `verify` falls back to the checksums of the head and to other replicas.
//!
//! *Invariants.*
//! - A metadata snapshot is taken after its snapshot and deleted before it, so a crash leaks none.
//! - Its superblock was written by the engine that took the snapshot, so its valid pages describe that snapshot.
//! - The metadata area stores its superblocks, bitmap and generations in its own clusters, so that they can be written
//!   on a full disk (space, rule 27). A metadata snapshot that prevents this is deleted.
//!
//! *Failures.* A failure whose outcome is unknown also fails the snapshot, because the metadata snapshot may yet be
//! taken after the pause. [`Owner::reconcile_metadata_snapshots`] completes interrupted steps.

use std::collections::BTreeSet;

use uuid::Uuid;

use super::merge::delete_now;
use super::owner::Owner;
use super::permit::read_superblock;
use crate::disk::{Claim, ReadyDisk};
use crate::error::AgentError;
use crate::rpc::RpcError;
use crate::state::{MetaArea, ReplicaRecord, meta_snapshot_lvol_name, meta_snapshot_of_lvol, snapshot_of_lvol};

impl Owner {
    /// Takes the metadata snapshot for a snapshot that has just been taken, if possible.
    pub(super) async fn take_metadata_snapshot(&self, disk: &ReadyDisk, snapshot: &Uuid) -> Result<(), AgentError> {
        let record = self.known_record()?;
        let Some(area) = record.meta_lvol() else { return Ok(()) };
        let skip = |why: &dyn std::fmt::Display| {
            tracing::warn!(replica = %self.name, %snapshot, %why, "the snapshot has no checksums of its own");
            Ok(())
        };
        let superblock = read_superblock(disk, record).await.unwrap_or_default();
        let is_maintained = superblock.is_some_and(|superblock| {
            let stored = &superblock.record;
            stored.epoch.0 == record.activated_epoch
                && stored.tree.head.as_ref().map_or("", |head| head.id.as_str()) == record.head
        });
        if !is_maintained {
            return skip(&"the engine has not written the metadata area yet");
        }
        let _grant = match self.ledger().admit(disk, Claim::MetadataSnapshot(&self.name)).await {
            Ok(grant) => grant,
            Err(error) => return skip(&error),
        };
        let name = meta_snapshot_lvol_name(&self.name, snapshot);
        let taken = match disk.plane.client.bdev_lvol_snapshot(&area.to_string(), &name).await {
            Ok(taken) => taken,
            Err(error) if error.code().is_some() && !error.is_already_exists() => return skip(&error),
            Err(error) => return Err(error.into()),
        };
        if let Err(error) = unshare_header(disk, record).await {
            delete_now(disk, &taken.to_string()).await?;
            return skip(&error);
        }
        Ok(())
    }

    /// Deletes the metadata snapshots that have no snapshot, and completes one whose creation was interrupted.
    pub(super) async fn reconcile_metadata_snapshots(&self, disk: &ReadyDisk) -> Result<(), AgentError> {
        let record = self.known_record()?;
        let lvols = disk.plane.client.lvols_of(&disk.store).await?;
        let existing: BTreeSet<Uuid> =
            lvols.iter().filter_map(|lvol| snapshot_of_lvol(&self.name, &lvol.name)).collect();
        let mut has_any = false;
        for lvol in &lvols {
            match meta_snapshot_of_lvol(&self.name, &lvol.name) {
                Some(snapshot) if existing.contains(&snapshot) => has_any = true,
                Some(_) => delete_now(disk, &lvol.uuid.to_string()).await?,
                None => {}
            }
        }
        let Some(area) = record.meta_lvol().filter(|_| has_any) else { return Ok(()) };
        match unshare_header(disk, record).await {
            Err(error) if error.is_out_of_space() => {
                let newest = disk.plane.client.relatives_of(&area.to_string()).await?.base_snapshot;
                let Some(lvol) = newest else { return Ok(()) };
                tracing::warn!(replica = %self.name, lvol, %error, "deleting the checksums of a snapshot");
                delete_now(disk, &disk.lvol_alias(&lvol)).await
            }
            result => Ok(result?),
        }
    }

    /// Returns the alias of a snapshot's metadata snapshot, which may not exist.
    pub(super) fn metadata_snapshot(&self, disk: &ReadyDisk, snapshot: &Uuid) -> String {
        disk.lvol_alias(&meta_snapshot_lvol_name(&self.name, snapshot))
    }
}

/// Copies the clusters with the superblocks, bitmap and generations from the metadata snapshots to the metadata area.
async fn unshare_header(disk: &ReadyDisk, record: &ReplicaRecord) -> Result<(), RpcError> {
    let (Some(area), Ok(bytes)) = (record.meta_lvol(), MetaArea::min_bytes_for(record.size)) else { return Ok(()) };
    let area = area.to_string();
    let end = bytes.div_ceil(disk.cluster_bytes.max(1));
    // A batch without clusters only finds the first shared one.
    if let Some(first) = disk.plane.client.addax_lvol_flatten(&area, 0, 0).await?.filter(|first| *first < end) {
        disk.plane.client.addax_lvol_flatten(&area, first, end - first).await?;
    }
    Ok(())
}
