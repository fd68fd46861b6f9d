//! Takes, deletes and lists the snapshots of a replica.
//!
//! A snapshot is a separate lvol, named after the replica and the snapshot's UUID. The replica's lvol keeps its name
//! and identity, and becomes a clone of the snapshot.
//!
//! *Invariants.*
//! - Only the admitted engine can take a snapshot. Late requests of an older engine are rejected.
//! - A snapshot that is being copied is reported as soon as its partial lvol exists, so that the lvol can be deleted.
//! - A name is used only once. If an lvol with the requested name exists, the request fails, because that lvol is from
//!   an abandoned attempt and captures another point in time. Deleting a missing snapshot has no effect.
//! - The existence of a snapshot lvol does not prove that the snapshot was committed, because a request may still run
//!   after the engine has abandoned it (consistent snapshots, rule 19).
//!
//! *Failures.* [`AgentError`]. An lvol left by a failed call is found by name and can be deleted.

use addax_space::{DropRank, Request};
use uuid::Uuid;

use super::driver::{Disk, Driver, Lvol, Reason};
use super::lvols::{delete_now, delete_step, parents_first, set_rank};
use super::owner::Owner;
use super::record::{
    meta_snapshot_lvol_name, meta_snapshot_of_lvol, part_of_lvol, snapshot_lvol_name, snapshot_of_lvol,
};
use super::requests::SnapshotRequest;
use super::state::{ListedSnapshot, Listing};
use crate::error::AgentError;

impl<D: Driver> Owner<D> {
    /// Returns whether the reported list may be outdated.
    pub(super) fn must_list(&self) -> bool {
        self.state.opening().is_some_and(|opening| self.state.listing.of != Some(opening))
    }

    /// Refreshes the snapshot list while the replica is exported. A failure is retried soon.
    pub(super) async fn list(&mut self) {
        let Some(opening) = self.state.opening() else { return };
        self.state.tree.is_outdated = true;
        if let Ok(disk) = self.require_disk()
            && let Err(error) = self.finish_interrupted_copies(&disk).await
        {
            tracing::warn!(replica = %self.name, %error, "cannot finish interrupted snapshot copies yet");
        }
        let listed = self.list_snapshots().await;
        let retained = self.retained_bytes().await;
        match listed.and_then(|snapshots| Ok((snapshots, retained?))) {
            Ok((mut snapshots, retained_bytes)) => {
                snapshots.sort_by_key(|listed| listed.snapshot);
                self.state.listing = Listing { snapshots: Some(snapshots), of: Some(opening), retained_bytes };
            }
            Err(error) => tracing::debug!(replica = %self.name, %error, "its snapshots cannot be listed now"),
        }
    }

    /// Lists the snapshots again after they have changed, and reports them.
    pub async fn refresh_snapshots(&mut self) {
        self.state.listing.of = None;
        self.driver.measure_disk();
        self.list().await;
        self.publish();
    }

    /// Takes a snapshot for the admitted engine. Call [`Self::refresh_snapshots`] after replying to the engine.
    pub async fn take_snapshot(&self, request: &SnapshotRequest) -> Result<(), AgentError> {
        let record = self.known_record()?;
        self.check_owner(record, request.epoch, &request.instance)?;
        let disk = self.require_disk()?;
        let lvol = self.data_lvol(record)?;
        let conflict = || format!("replica '{}' has a snapshot {} of another attempt", self.name, request.snapshot);
        // If this replica is copying or has copied the snapshot, other replicas took it earlier, so this request is
        // stale.
        let is_being_copied = record.part.as_ref().is_some_and(|part| part.snapshot == request.snapshot);
        if is_being_copied || record.copied.contains(&request.snapshot) || record.retained.contains(&request.snapshot) {
            return Err(AgentError::Exists(conflict()));
        }
        let name = snapshot_lvol_name(&self.name, &request.snapshot);
        let rank = request.drop_rank.filter(|_| disk.info().can_drop);
        let grant = match rank {
            None => Some(self.driver.admit(&disk, Request::Snapshot(&self.name)).await?),
            Some(_) => None,
        };
        let taken = disk.snapshot_lvol(&lvol.to_string(), &name, rank).await;
        let uuid = taken.map_err(|error| match error.reason {
            Reason::Exists => AgentError::Exists(conflict()),
            Reason::NoSpace => AgentError::NoSpace(format!(
                "disk {}/{} has too little space for the metadata of another snapshot; delete snapshots",
                self.node, self.disk
            )),
            _ => error.into(),
        })?;
        drop(grant);
        tracing::info!(replica = %self.name, snapshot = %request.snapshot, %uuid, "taken");
        Ok(())
    }

    /// Makes a snapshot droppable, or guarantees it if the disk can reserve its space. Call [`Self::refresh_snapshots`] afterwards.
    pub async fn rank_snapshot(&self, snapshot: &Uuid, rank: Option<DropRank>) -> Result<(), AgentError> {
        self.require_not_retained(snapshot)?;
        let disk = self.require_disk()?;
        let name = snapshot_lvol_name(&self.name, snapshot);
        let _grant = match rank {
            None => Some(self.driver.admit(&disk, Request::Keep(&self.name, &name)).await?),
            Some(_) => None,
        };
        Ok(set_rank(&*disk, &disk.lvol_alias(&name), rank).await?)
    }

    /// Returns the alias of the metadata snapshot that version 0.1 may have taken with a snapshot.
    pub(super) fn metadata_snapshot(&self, disk: &D::Disk, snapshot: &Uuid) -> String {
        disk.lvol_alias(&meta_snapshot_lvol_name(&self.name, snapshot))
    }

    /// Performs one step of a deletion; see [`delete_step`].
    pub(super) async fn deletion_step(&mut self, snapshot: &Uuid, mut first: u64) -> Result<Option<u64>, AgentError> {
        let disk = self.require_disk()?;
        let record = self.known_record()?.clone();
        self.data_lvol(&record)?;
        // A partial copy of the snapshot, or one based on it, would block the deletion.
        if record.part.is_some_and(|part| part.snapshot == *snapshot || part.base == Some(*snapshot)) {
            self.discard_part(&disk).await?;
        }
        let checksums = self.metadata_snapshot(&disk, snapshot);
        if disk.find_bdev(&checksums).await?.is_some() {
            if let Some(next) = delete_step(&*disk, &checksums, first).await? {
                return Ok(Some(next));
            }
            first = 0;
        }
        if self.retain_if_shared(&disk, snapshot).await? {
            return Ok(None);
        }
        let alias = disk.lvol_alias(&snapshot_lvol_name(&self.name, snapshot));
        if let Some(next) = delete_step(&*disk, &alias, first).await? {
            return Ok(Some(next));
        }
        let mut record = self.known_record()?.clone();
        // A failed lvstore can lack a snapshot that its next load recovers. It also fails reads, so the mark stays until one succeeds.
        if let Some(meta) = record.meta_lvol().filter(|_| record.retained.contains(snapshot))
            && disk.read_metadata(&meta, 1).await.is_err()
        {
            return Ok(None);
        }
        let was_retained = record.retained.remove(snapshot);
        if record.copied.remove(snapshot) || was_retained {
            self.save(record).await?;
        }
        Ok(None)
    }

    /// Lists the snapshots that are not deleted, including one that is being copied.
    pub async fn list_snapshots(&self) -> Result<Vec<ListedSnapshot>, AgentError> {
        let disk = self.require_disk()?;
        let record = self.known_record()?;
        self.data_lvol(record)?;
        let mut found = self.find_snapshots(&disk).await?;
        found.retain(|(snapshot, lvol)| !record.retained.contains(snapshot) && !lvol.is_dropped);
        let describe = |(snapshot, lvol): (Uuid, Lvol)| ListedSnapshot {
            snapshot,
            allocated_bytes: lvol.num_allocated_clusters.saturating_mul(disk.info().cluster_bytes),
            copied: record.copied.contains(&snapshot),
            drop_rank: lvol.drop_rank.map_or(0, u32::from),
        };
        let mut snapshots: Vec<ListedSnapshot> = found.into_iter().map(describe).collect();
        // Report a partial copy too, so that it can be deleted.
        let part = record.part.as_ref().map(|part| part.snapshot);
        if let Some(snapshot) = part.filter(|part| snapshots.iter().all(|one| one.snapshot != *part)) {
            snapshots.push(ListedSnapshot { snapshot, allocated_bytes: 0, copied: false, drop_rank: 0 });
        }
        Ok(snapshots)
    }

    /// Deletes all snapshots, after the data lvol has been deleted. A snapshot can be deleted only when it has at most
    /// one child, so this may take several rounds.
    pub(super) async fn destroy_snapshots(&self, disk: &D::Disk) -> Result<(), AgentError> {
        disk.delete_copy_export(&self.name).await?;
        for lvol in disk.lvols().await? {
            if part_of_lvol(&self.name, &lvol.name).is_some() {
                disk.delete_lvol(&lvol.uuid.to_string()).await?;
            } else if meta_snapshot_of_lvol(&self.name, &lvol.name).is_some() {
                delete_now(disk, &lvol.uuid.to_string()).await?;
            }
        }
        let mut left = self.find_snapshots(disk).await?.len();
        while left > 0 {
            let mut refused = None;
            let snapshots = self.find_snapshots(disk).await?.into_iter().map(|(_, lvol)| lvol).collect();
            // If children go first, no deletion copies data into another snapshot.
            for lvol in parents_first(disk, snapshots).await?.into_iter().rev() {
                if let Err(error) = delete_now(disk, &lvol.uuid.to_string()).await {
                    refused = Some(error);
                }
            }
            let now = self.find_snapshots(disk).await?.len();
            if let Some(error) = refused.filter(|_| now >= left) {
                return Err(error);
            }
            left = now;
        }
        Ok(())
    }

    pub(super) async fn find_snapshots(&self, disk: &D::Disk) -> Result<Vec<(Uuid, Lvol)>, AgentError> {
        let lvols = disk.lvols().await?;
        let named = |lvol: Lvol| Some((snapshot_of_lvol(&self.name, &lvol.name)?, lvol));
        Ok(lvols.into_iter().filter_map(named).collect())
    }
}
