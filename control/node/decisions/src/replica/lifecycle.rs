//! Creates, starts, stops and deletes a replica.
//!
//! *Invariants.*
//! - Whether the replica should run is durable, so the agent and data plane can restart without a manager.
//! - A record is created before its lvol, and only if no lvol has that name. Therefore, if an lvol has the replica's
//!   name but the record does not have its UUID yet, the lvol was created for this replica and is empty. An lvol that
//!   has neither a record nor an accompanying meta lvol is unmanaged: it is never used as a replica and never deleted
//!   (safe deletion, rule 22).
//! - The meta lvol carries the label, so it is deleted last.
//!
//! *Failures.* A *deleted* replica is no longer reported. Its lvols are deleted when its disk returns or accepts writes again.

use std::time::Duration;

use addax_space::Request;
use uuid::Uuid;

use super::driver::{Disk, DiskState, Driver, Outage};
use super::lvols::read_superblock;
use super::owner::Owner;
use super::record::{
    BLOCK_SIZE, MetaArea, ReplicaRecord, ReplicaSource, meta_lvol_name, non_empty, snapshot_lvol_name,
};
use super::requests::DesiredReplica;
use super::state::{ExportState, Fence};
use crate::error::AgentError;

/// Pause before a deletion is tried again on a disk that fails writes.
const DELETION_RETRY: Duration = Duration::from_secs(30);

impl<D: Driver> Owner<D> {
    /// Creates, exports or expands the replica. A replica whose data plane is down starts later.
    pub async fn start(&mut self, desired: DesiredReplica, create: bool) -> Result<(), AgentError> {
        if self.state.is_damaged() {
            // An operator may have repaired the damage.
            self.state.export = ExportState::Stopped;
        }
        let size = desired.size;
        let has_snapshots = desired.snapshot_bytes == 0;
        let mut record = match &self.state.record {
            Some(record) if record.deleted => {
                let text =
                    format!("replica '{}' was deleted; its data will be removed when its disk is back", self.name);
                return Err(AgentError::Exists(text));
            }
            Some(record) => self.check_same(record, &desired, create)?.clone(),
            None if create => self.new_record(desired).await?,
            None => {
                let disk = self.require_disk()?;
                self.require_undamaged(&disk).await?;
                return Err(AgentError::NotFound { kind: "replica", name: self.name.clone() });
            }
        };
        let releases_space = has_snapshots && std::mem::take(&mut record.bytes_to_copy) > 0;
        if self.state.record.is_none() || !record.running || releases_space {
            record.running = true;
            self.save(record).await?;
        }
        self.settle().await;
        self.grow(size).await?;
        match &self.state.export {
            ExportState::Damaged(reason) => Err(AgentError::Damaged(reason.clone())),
            // The data plane may be down. The request only sets the desired state.
            _ => Ok(()),
        }
    }

    fn check_same<'a>(
        &self,
        record: &'a ReplicaRecord,
        desired: &DesiredReplica,
        create: bool,
    ) -> Result<&'a ReplicaRecord, AgentError> {
        let DesiredReplica { volume, source, .. } = desired;
        if record.volume != *volume {
            let text = format!("replica '{}' is of volume '{}', not of '{volume}'", self.name, record.volume);
            return Err(AgentError::Exists(text));
        }
        // Compare the source only on creation, because a record that was derived from the lvols may not have the
        // replica's original source.
        if create && record.source != *source {
            let text = format!("replica '{}' was created from {:?}, not from {source:?}", self.name, record.source);
            return Err(AgentError::Exists(text));
        }
        Ok(record)
    }

    /// Builds the record of a new replica. Fails if an lvol has the replica's name or the source snapshot is missing.
    async fn new_record(&mut self, desired: DesiredReplica) -> Result<ReplicaRecord, AgentError> {
        let disk = self.require_disk()?;
        if !BLOCK_SIZE.is_multiple_of(disk.info().block_bytes) {
            let text = format!(
                "disk '{}' has blocks of {} bytes; replicas need at most {BLOCK_SIZE}",
                self.disk,
                disk.info().block_bytes
            );
            return Err(AgentError::Forbidden(text));
        }
        self.require_undamaged(&disk).await?;
        for lvol in [self.name.clone(), meta_lvol_name(&self.name)] {
            let alias = disk.lvol_alias(&lvol);
            if let Some(found) = disk.find_bdev(&alias).await? {
                return Err(AgentError::Damaged(format!(
                    "lvol {alias} ({}) exists without a record, so its contents are unknown and it is not \
                     used; rename or delete it by hand",
                    found.uuid
                )));
            }
        }
        let DesiredReplica { volume, size, source, adopt_lvol, standby, snapshot_bytes } = desired;
        if let Some(source) = &source {
            self.check_source(&disk, source).await?;
        }
        // Skip the space check when adopting an lvol, because it already counts against the disk's limit as an
        // unmanaged lvol.
        if adopt_lvol.is_empty() {
            let request = Request::Replica { name: &self.name, size, standby, to_copy: snapshot_bytes };
            let _reserved = self.driver.admit(&disk, request).await?;
        }
        let blank = self.driver.blank_record(source.as_ref());
        let record = ReplicaRecord {
            replica: self.name.clone(),
            volume,
            size,
            disk: self.disk.clone(),
            lvstore: disk.info().store,
            source,
            meta: Some(MetaArea::default()),
            uuid: self.driver.new_uuid(),
            created_as_standby: standby,
            bytes_to_copy: snapshot_bytes,
            checksums_complete: adopt_lvol.is_empty() && blank.checksums_complete,
            ..blank
        };
        // A new replica has never admitted an engine, so it has no epoch that could have rolled back.
        self.state.fence = Fence::Current;
        if adopt_lvol.is_empty() { Ok(record) } else { D::plan_adoption(&disk, record, &adopt_lvol).await }
    }

    /// Fails if the source snapshot does not exist.
    async fn check_source(&self, disk: &D::Disk, source: &ReplicaSource) -> Result<(), AgentError> {
        let ReplicaSource { replica: Some(replica), snapshot } = source else {
            // The snapshot is copied from another disk.
            return Ok(());
        };
        if disk.find_bdev(&disk.lvol_alias(&snapshot_lvol_name(replica, snapshot))).await?.is_some() {
            return Ok(());
        }
        let text = format!("replica '{replica}' has no snapshot {snapshot} on the disk of replica '{}'", self.name);
        Err(AgentError::Forbidden(text))
    }

    /// Stores the description of the volume. Returns whether it has changed.
    pub async fn set_description(&mut self, description: &str) -> Result<bool, AgentError> {
        self.require_disk()?;
        let record = self.known_record()?.clone();
        let description = non_empty(description);
        if record.description == description {
            return Ok(false);
        }
        self.save(ReplicaRecord { description, ..record }).await?;
        self.publish();
        Ok(true)
    }

    /// Removes the export.
    pub async fn stop(&mut self) -> Result<(), AgentError> {
        // Persist the request first. If the removal of the export fails or the agent restarts, `settle` then completes
        // the stop instead of exporting the replica again.
        if let Some(record) = self.state.record.clone().filter(|record| record.running) {
            self.save(ReplicaRecord { running: false, ..record }).await?;
        }
        let unexported = self.unexport().await;
        if !self.state.is_damaged() {
            self.state.export = match &unexported {
                Ok(()) => ExportState::Stopped,
                Err(error) => ExportState::Waiting(format!("not stopped yet: {error}")),
            };
        }
        self.publish();
        unexported
    }

    /// Deletes the lvols and then the record. If the disk is missing or fails writes, the record is kept and marked as
    /// deleted, so that the volume and the disk can still be removed (a way out, rule 37).
    pub async fn delete(&mut self, permit: Option<D::Permit>) -> Result<(), AgentError> {
        if self.state.record.is_none() {
            // Report success only if the disk has been searched or is persistently unavailable. A disk that is
            // temporarily unavailable may still hold the replica.
            return match self.disk_now() {
                DiskState::NotReady(Outage::Transient, _) => self.require_disk().map(drop),
                DiskState::NotReady(..) => Ok(()),
                // A replica has no record if all its lvols are damaged.
                DiskState::Ready(disk) => self.destroy_or_defer(&disk).await.map(drop),
            };
        }
        if self.state.is_deleted() {
            return Ok(());
        }
        // Check the permit before the export is removed, so that a rejected deletion does not disconnect the engine.
        if let Some(permit) = permit {
            self.check_permit(&permit).await?;
        }
        self.state.copying = None;
        self.unexport().await?;
        if !self.state.is_damaged() {
            self.state.export = ExportState::Stopped;
        }
        let is_destroyed = match self.disk_now() {
            DiskState::Ready(disk) => self.destroy_or_defer(&disk).await?,
            DiskState::NotReady(Outage::Transient, _) => return self.require_disk().map(drop),
            DiskState::NotReady(..) => false,
        };
        if !is_destroyed && let Some(record) = self.state.record.clone() {
            return self.save(ReplicaRecord { deleted: true, running: false, ..record }).await;
        }
        // The record is removed last, so that a retry after a failure or a crash still knows which lvols to delete.
        self.forget().await;
        Ok(())
    }

    /// Checks that the membership record allows the deletion (safe deletion, rule 22). If the disk is missing, the
    /// superblock cannot be read, so only the replica record is compared.
    async fn check_permit(&self, permit: &D::Permit) -> Result<(), AgentError> {
        let Some(record) = &self.state.record else { return Ok(()) };
        let superblock = match self.disk_now() {
            DiskState::Ready(disk) => read_superblock(&*disk, record).await?,
            DiskState::NotReady(Outage::Transient, _) => return self.require_disk().map(drop),
            DiskState::NotReady(..) => None,
        };
        D::check_permit(permit, record, superblock.as_ref())
    }

    /// Deletes the lvols. Returns false if that has to wait because the disk fails writes.
    async fn destroy_or_defer(&mut self, disk: &D::Disk) -> Result<bool, AgentError> {
        if self.state.deletion_deferred.is_some_and(|since| self.driver.now() < since + DELETION_RETRY) {
            return Ok(false);
        }
        match self.destroy(disk).await {
            Ok(()) => {
                self.driver.measure_disk();
                Ok(true)
            }
            Err(error) if self.driver.may_fail_writes() => {
                tracing::warn!(replica = %self.name, %error, "the replica's lvols remain on a disk that fails writes");
                self.state.deletion_deferred = Some(self.driver.now());
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    async fn destroy(&self, disk: &D::Disk) -> Result<(), AgentError> {
        // Damaged lvols go first, because they may be the children of intact snapshots.
        self.driver.delete_damaged(disk).await?;
        let known =
            |lvol: Option<Uuid>, name: &str| lvol.map_or_else(|| disk.lvol_alias(name), |uuid| uuid.to_string());
        let Some(ReplicaRecord { lvol, meta, .. }) = &self.state.record else { return Ok(()) };
        let data = known(*lvol, &self.name);
        tracing::info!(replica = %self.name, disk = %self.disk, data, "deleting the data");
        disk.delete_lvol(&data).await?;
        self.destroy_heads(disk).await?;
        self.destroy_snapshots(disk).await?;
        // The meta lvol carries the label, without which the lvols of an interrupted deletion would be unmanaged.
        if let Some(meta) = meta {
            disk.delete_lvol(&known(meta.lvol, &meta_lvol_name(&self.name))).await?;
        }
        Ok(())
    }

    /// Forgets a replica whose disk was released, and completes a deletion that had to wait for its disk.
    pub(super) async fn end_if_gone(&mut self) {
        let ended = match self.disk_now() {
            _ if self.state.record.is_none() => return,
            _ if self.is_released() => self.unexport().await.map(|()| true),
            DiskState::Ready(disk) if self.state.is_deleted() => self.destroy_or_defer(&disk).await,
            _ if self.state.is_deleted() => Ok(false),
            _ => return,
        };
        match ended {
            Ok(true) => self.forget().await,
            Ok(false) => self.driver.unregister(),
            Err(error) => tracing::warn!(replica = %self.name, %error, "cannot remove the replica from this node yet"),
        }
    }
}
