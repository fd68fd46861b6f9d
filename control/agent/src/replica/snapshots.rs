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
//!   after the engine has abandoned it (snapshots, rule 19).
//!
//! *Failures.* [`AgentError`]. An lvol left by a failed call is found by name and can be deleted.

use std::collections::BTreeMap;

use addax_api::nqn::copy_nqn;
use addax_proto::engine_v1 as pb;
use uuid::Uuid;

use super::SnapshotRequest;
use super::merge::{delete_now, delete_step};
use super::owner::ReplicaOwner;
use crate::disk::{Claim, ReadyDisk};
use crate::error::AgentError;
use crate::rpc::Lvol;
use crate::state::{
    ReplicaRecord, meta_snapshot_lvol_name, meta_snapshot_of_lvol, part_of_lvol, snapshot_lvol_name, snapshot_of_lvol,
};

/// The snapshot list that the owner reports.
#[derive(Debug, Default)]
pub(super) struct Listing {
    /// The last result, or `None` before the first listing.
    pub(super) told: Option<pb::ListReplicaSnapshotsResponse>,
    /// The value of [`ReadyDisk::opening`] when the snapshots were listed, or `None` if the list is outdated.
    pub(super) of: Option<Uuid>,
    /// Space of the deleted snapshots that the list omits (see `retained`).
    pub(super) retained_bytes: u64,
}

/// Sorts lvols so that each precedes its children.
pub(super) async fn parents_first(disk: &ReadyDisk, mut lvols: Vec<Lvol>) -> Result<Vec<Lvol>, AgentError> {
    let mut parents = BTreeMap::new();
    for lvol in &lvols {
        match disk.plane.client.relatives_of(&lvol.uuid.to_string()).await {
            Ok(relatives) => parents.extend(relatives.base_snapshot.map(|parent| (lvol.name.clone(), parent))),
            // An lvol that cannot be opened has no bdev.
            Err(error) if error.is_not_found() => {}
            Err(error) => return Err(error.into()),
        }
    }
    // A rebase between the calls can make the parents appear to form a cycle.
    let ancestors = |lvol: &Lvol| std::iter::successors(parents.get(&lvol.name), |name| parents.get(*name));
    lvols.sort_by_cached_key(|lvol| ancestors(lvol).take(parents.len()).count());
    Ok(lvols)
}

impl ReplicaOwner {
    /// Returns whether the reported list may be outdated.
    pub(super) fn must_list(&self) -> bool {
        self.opening().is_some_and(|opening| self.listing.of != Some(opening))
    }

    /// Refreshes the snapshot list while the replica is exported. A failure is retried soon.
    pub(super) async fn list(&mut self) {
        let Some(opening) = self.opening() else { return };
        self.reshaping.invalidate();
        if let Ok(disk) = self.require_disk()
            && let Err(error) = self.finish_interrupted_copies(&disk).await
        {
            tracing::warn!(replica = %self.name, %error, "cannot finish interrupted snapshot copies yet");
        }
        let listed = self.list_snapshots().await;
        let retained = self.retained_bytes().await;
        match listed.and_then(|snapshots| Ok((snapshots, retained?))) {
            Ok((mut snapshots, retained_bytes)) => {
                snapshots.sort_by(|a, b| a.snapshot.cmp(&b.snapshot));
                let told = Some(pb::ListReplicaSnapshotsResponse { snapshots });
                self.listing = Listing { told, of: Some(opening), retained_bytes };
            }
            Err(error) => tracing::debug!(replica = %self.name, %error, "its snapshots cannot be listed now"),
        }
    }

    pub(super) async fn take_snapshot(&self, request: &SnapshotRequest) -> Result<pb::ReplicaSnapshot, AgentError> {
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
        let grant = self.ledger().admit(&disk, Claim::Snapshot(&self.name)).await?;
        let taken = disk.plane.client.bdev_lvol_snapshot(&lvol.to_string(), &name).await;
        let uuid = taken.map_err(|error| match error {
            _ if error.is_already_exists() => AgentError::Exists(conflict()),
            _ if error.is_out_of_space() => AgentError::NoSpace(format!(
                "disk {node}/{disk} has too little space for the metadata of another snapshot; delete snapshots",
                node = self.context.node,
                disk = self.disk
            )),
            _ => error.into(),
        })?;
        drop(grant);
        tracing::info!(replica = %self.name, snapshot = %request.snapshot, %uuid, "taken");
        Ok(pb::ReplicaSnapshot { snapshot: request.snapshot.to_string(), ..pb::ReplicaSnapshot::default() })
    }

    /// Returns the alias of the metadata snapshot that version 0.1 may have taken with a snapshot.
    pub(super) fn metadata_snapshot(&self, disk: &ReadyDisk, snapshot: &Uuid) -> String {
        disk.lvol_alias(&meta_snapshot_lvol_name(&self.name, snapshot))
    }

    /// Performs one step of a deletion; see [`delete_step`].
    pub(super) async fn delete_snapshot(&mut self, snapshot: &Uuid, mut first: u64) -> Result<Option<u64>, AgentError> {
        let disk = self.require_disk()?;
        let record = self.known_record()?.clone();
        self.data_lvol(&record)?;
        // A partial copy of the snapshot, or one based on it, would block the deletion.
        if record.part.is_some_and(|part| part.snapshot == *snapshot || part.base == Some(*snapshot)) {
            self.discard_part(&disk).await?;
        }
        let checksums = self.metadata_snapshot(&disk, snapshot);
        if disk.plane.client.find_bdev(&checksums).await?.is_some() {
            if let Some(next) = delete_step(&disk, &checksums, first).await? {
                return Ok(Some(next));
            }
            first = 0;
        }
        if self.retain_if_shared(&disk, snapshot).await? {
            return Ok(None);
        }
        let alias = disk.lvol_alias(&snapshot_lvol_name(&self.name, snapshot));
        if let Some(next) = delete_step(&disk, &alias, first).await? {
            return Ok(Some(next));
        }
        let mut record = self.known_record()?.clone();
        let was_retained = record.retained.remove(snapshot);
        if record.copied.remove(snapshot) || was_retained {
            self.save(record).await?;
        }
        Ok(None)
    }

    pub(super) async fn list_snapshots(&self) -> Result<Vec<pb::ReplicaSnapshot>, AgentError> {
        let disk = self.require_disk()?;
        let record = self.known_record()?;
        self.data_lvol(record)?;
        let mut found = self.find_snapshots(&disk).await?;
        found.retain(|(snapshot, _)| !record.retained.contains(snapshot));
        let describe = |(snapshot, lvol): (Uuid, Lvol)| pb::ReplicaSnapshot {
            snapshot: snapshot.to_string(),
            allocated_bytes: lvol.num_allocated_clusters.saturating_mul(disk.cluster_bytes),
            copied: record.copied.contains(&snapshot),
            unrepaired: Vec::new(),
        };
        let mut snapshots: Vec<pb::ReplicaSnapshot> = found.into_iter().map(describe).collect();
        // Report a partial copy too, so that it can be deleted.
        let part = record.part.as_ref().map(|part| part.snapshot.to_string());
        if let Some(snapshot) = part.filter(|part| snapshots.iter().all(|one| one.snapshot != *part)) {
            snapshots.push(pb::ReplicaSnapshot { snapshot, ..pb::ReplicaSnapshot::default() });
        }
        Ok(snapshots)
    }

    /// Deletes all snapshots, after the data lvol has been deleted. A snapshot can be deleted only when it has at most
    /// one child, so this may take several rounds.
    pub(super) async fn destroy_snapshots(&self, disk: &ReadyDisk) -> Result<(), AgentError> {
        let client = &disk.plane.client;
        client.nvmf_delete_subsystem(&copy_nqn(&self.name)).await?;
        for lvol in client.lvols_of(&disk.store).await? {
            if part_of_lvol(&self.name, &lvol.name).is_some() {
                client.bdev_lvol_delete(&lvol.uuid.to_string()).await?;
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

    pub(super) async fn find_snapshots(&self, disk: &ReadyDisk) -> Result<Vec<(Uuid, Lvol)>, AgentError> {
        let lvols = disk.plane.client.lvols_of(&disk.store).await?;
        let named = |lvol: Lvol| Some((snapshot_of_lvol(&self.name, &lvol.name)?, lvol));
        Ok(lvols.into_iter().filter_map(named).collect())
    }

    /// Rejects a request from any engine other than the admitted one.
    pub(super) fn check_owner(&self, record: &ReplicaRecord, epoch: u64, instance: &str) -> Result<(), AgentError> {
        if record.activated_epoch == epoch && record.incarnation() == instance {
            return Ok(());
        }
        Err(AgentError::Superseded(format!(
            "replica '{}' has admitted epoch {} of engine '{}'; epoch {epoch} of '{instance}' may not take \
             snapshots, prepare heads or record facts",
            self.name,
            record.activated_epoch,
            record.incarnation()
        )))
    }

    pub(super) fn known_record(&self) -> Result<&ReplicaRecord, AgentError> {
        let record = self.record.as_ref().filter(|record| !record.deleted);
        record.ok_or_else(|| AgentError::NotFound { kind: "replica", name: self.name.clone() })
    }

    /// The replica's data lvol.
    pub(super) fn data_lvol(&self, record: &ReplicaRecord) -> Result<Uuid, AgentError> {
        record.lvol.ok_or_else(|| AgentError::Unavailable(format!("replica '{}' has no lvol yet", self.name)))
    }
}
