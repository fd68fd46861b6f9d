//! Snapshots of a replica's data.
//!
//! *What it is.* The owner's steps that take, delete and list them. A snapshot is an lvol of its own, named after the replica
//! and the snapshot's UUID; the replica's lvol keeps its name and identity and goes on as a clone of it. The meta area has
//! none.
//!
//! *Invariants.*
//! - A snapshot is taken only for the engine that the replica was promoted to: what an older one still asks for is refused.
//! - A snapshot that is being copied from others is told of as soon as there is something to delete.
//! - A name is used once: what is there under it is of an attempt that was given up, and holds another moment. Deleting a
//!   snapshot that is not there changes nothing.
//! - Whether a snapshot counts is not known here: a request that was given up may be carried out late (rule 19).
//!
//! *When things fail.* [`AgentError`]. What a failed call left is found by its name and can be deleted.

use addax_api::nqn::copy_nqn;
use addax_proto::engine_v1 as pb;
use uuid::Uuid;

use super::SnapshotRequest;
use super::owner::Owner;
use crate::disk::{CLUSTER_BYTES, Claim, ReadyDisk};
use crate::error::AgentError;
use crate::rpc::Lvol;
use crate::state::{ReplicaRecord, part_of_lvol, snapshot_lvol_name, snapshot_of_lvol};

/// What the owner tells of snapshots.
#[derive(Debug, Default)]
pub(super) struct Listing {
    /// What was found last; none when nobody has looked yet.
    pub(super) told: Option<pb::ListReplicaSnapshotsResponse>,
    /// The opening of the disk in which that was, if nothing has changed since.
    pub(super) of: Option<Uuid>,
}

impl Owner {
    /// Whether what is told may be old.
    pub(super) fn must_list(&self) -> bool {
        self.opening().is_some_and(|opening| self.listing.of != Some(opening))
    }

    /// Looks what there is, while the replica is exported. When that fails it is done again soon.
    pub(super) async fn list(&mut self) {
        let Some(opening) = self.opening() else { return };
        if let Ok(disk) = self.require_disk()
            && let Err(error) = self.mend_copies(&disk).await
        {
            tracing::warn!(replica = %self.name, %error, "what was being copied is not looked at yet");
        }
        match self.list_snapshots().await {
            Ok(mut snapshots) => {
                snapshots.sort_by(|a, b| a.snapshot.cmp(&b.snapshot));
                let told = Some(pb::ListReplicaSnapshotsResponse { snapshots });
                self.listing = Listing { told, of: Some(opening) };
            }
            Err(error) => tracing::debug!(replica = %self.name, %error, "its snapshots cannot be listed now"),
        }
    }

    pub(super) async fn take_snapshot(&self, request: &SnapshotRequest) -> Result<pb::ReplicaSnapshot, AgentError> {
        let record = self.known_record()?;
        self.check_owner(record, request.epoch, &request.instance)?;
        let disk = self.require_disk()?;
        let lvol = self.data_lvol(record)?;
        let there = || format!("replica '{}' has a snapshot {} of another attempt", self.name, request.snapshot);
        // One that it gets from others was taken long ago: this request is as old.
        let gets = record.part.as_ref().is_some_and(|part| part.snapshot == request.snapshot);
        if gets || record.copied.contains(&request.snapshot) {
            return Err(AgentError::Exists(there()));
        }
        let name = snapshot_lvol_name(&self.name, &request.snapshot);
        let _grant = self.ledger().admit(&disk, Claim::Snapshot(&self.name)).await?;
        let taken = disk.plane.client.bdev_lvol_snapshot(&lvol.to_string(), &name).await;
        let uuid =
            taken.map_err(|error| if error.is_there_already() { AgentError::Exists(there()) } else { error.into() })?;
        tracing::info!(replica = %self.name, snapshot = %request.snapshot, %uuid, "taken");
        Ok(pb::ReplicaSnapshot { snapshot: request.snapshot.to_string(), allocated_bytes: 0, copied: false })
    }

    pub(super) async fn delete_snapshot(&mut self, snapshot: &Uuid) -> Result<(), AgentError> {
        let disk = self.require_disk()?;
        let record = self.known_record()?.clone();
        self.data_lvol(&record)?;
        // What is being copied onto it would keep it.
        if record.part.is_some_and(|part| part.snapshot == *snapshot || part.base == Some(*snapshot)) {
            self.discard_part(&disk).await?;
        }
        let alias = disk.lvol_alias(&snapshot_lvol_name(&self.name, snapshot));
        disk.plane.client.bdev_lvol_delete(&alias).await?;
        let mut record = self.known_record()?.clone();
        if record.copied.remove(snapshot) { self.save(record).await } else { Ok(()) }
    }

    pub(super) async fn list_snapshots(&self) -> Result<Vec<pb::ReplicaSnapshot>, AgentError> {
        let disk = self.require_disk()?;
        let record = self.known_record()?;
        self.data_lvol(record)?;
        let found = self.find_snapshots(&disk).await?;
        let told = |(snapshot, lvol): (Uuid, Lvol)| pb::ReplicaSnapshot {
            snapshot: snapshot.to_string(),
            allocated_bytes: lvol.num_allocated_clusters.saturating_mul(CLUSTER_BYTES),
            copied: record.copied.contains(&snapshot),
        };
        let mut told: Vec<pb::ReplicaSnapshot> = found.into_iter().map(told).collect();
        // Of one that is not whole there is something to delete as well.
        let part = record.part.as_ref().map(|part| part.snapshot.to_string());
        if let Some(snapshot) = part.filter(|part| told.iter().all(|one| one.snapshot != *part)) {
            told.push(pb::ReplicaSnapshot { snapshot, ..pb::ReplicaSnapshot::default() });
        }
        Ok(told)
    }

    /// Deletes all snapshots, after the lvol that is above them. One with several clones can go only after all but one of
    /// these have gone, so it takes several rounds at most.
    pub(super) async fn destroy_snapshots(&self, disk: &ReadyDisk) -> Result<(), AgentError> {
        let client = &disk.plane.client;
        client.nvmf_delete_subsystem(&copy_nqn(&self.name)).await?;
        for lvol in client.lvols_of(&disk.store).await? {
            if part_of_lvol(&self.name, &lvol.name).is_some() {
                client.bdev_lvol_delete(&lvol.uuid.to_string()).await?;
            }
        }
        let mut left = self.find_snapshots(disk).await?.len();
        while left > 0 {
            let mut refused = None;
            for (_, lvol) in self.find_snapshots(disk).await? {
                if let Err(error) = disk.plane.client.bdev_lvol_delete(&lvol.uuid.to_string()).await {
                    refused = Some(error);
                }
            }
            let now = self.find_snapshots(disk).await?.len();
            if let Some(error) = refused.filter(|_| now >= left) {
                return Err(error.into());
            }
            left = now;
        }
        Ok(())
    }

    async fn find_snapshots(&self, disk: &ReadyDisk) -> Result<Vec<(Uuid, Lvol)>, AgentError> {
        let lvols = disk.plane.client.lvols_of(&disk.store).await?;
        let named = |lvol: Lvol| Some((snapshot_of_lvol(&self.name, &lvol.name)?, lvol));
        Ok(lvols.into_iter().filter_map(named).collect())
    }

    /// Only the engine that the replica was promoted to has it do something.
    pub(super) fn check_owner(&self, record: &ReplicaRecord, epoch: u64, instance: &str) -> Result<(), AgentError> {
        if record.activated_epoch == epoch && record.activated_incarnation == instance {
            return Ok(());
        }
        Err(AgentError::Superseded(format!(
            "replica '{}' was promoted to epoch {} of engine '{}'; epoch {epoch} of '{instance}' takes no snapshots of it, nor \
             prepares heads",
            self.name, record.activated_epoch, record.activated_incarnation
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
