//! Reconciles a replica's lvols and its export with its record.
//!
//! *Invariants.*
//! - A disk is not used until the record has been compared with it, which happens each time the disk is opened (see
//!   `label`).
//! - The meta lvol carries the label, so it is created after the data lvol. A new meta lvol must read
//!   as zeroes, so an existing one that the record does not name yet is deleted and recreated.
//!
//! *Failures.* When a disk is reopened after its device or data plane was unavailable, the replica is exported again
//! with an empty allow-list. The driver repeats a failed step as [`Chore::Settle`](super::Chore::Settle).

use uuid::Uuid;

use super::driver::{Disk, DiskState, Driver};
use super::export::{self, Lvols};
use super::lvols::{fit, set_rank};
use super::owner::Owner;
use super::record::{MIB, MetaArea, ReplicaRecord, meta_lvol_name};
use super::state::{ExportState, Fence};
use crate::error::AgentError;

impl<D: Driver> Owner<D> {
    /// Compares the record with a disk that was reopened. The driver calls this before every request.
    pub async fn catch_up(&mut self) {
        if matches!(self.driver.disk_state(), DiskState::Ready(disk) if self.state.restored != Some(disk.info().opening))
        {
            self.settle().await;
        }
    }

    /// Exports a damaged replica again, after its damaged lvols have been deleted.
    pub async fn retry_damaged(&mut self) {
        self.state.export = ExportState::Stopped;
        self.settle().await;
    }

    /// Reconciles the export with the desired state as far as currently possible.
    pub async fn settle(&mut self) {
        if let DiskState::Ready(disk) = self.driver.disk_state()
            && let Err(error) = self.restore(&disk).await
        {
            self.state.export = ExportState::Waiting(format!("cannot restore the replica record: {error}"));
            self.state.may_linger = true;
            return self.publish();
        }
        if let Some(record) = self.state.record.clone().filter(|record| record.running)
            && !self.state.is_damaged()
        {
            self.state.may_linger = true;
            self.state.export = self.export_now(&record).await;
        } else if self.state.may_linger && self.state.is_unwanted() {
            match self.unexport().await {
                Ok(()) => self.state.export = ExportState::Stopped,
                Err(error) => tracing::debug!(replica = %self.name, %error, "the export may still exist"),
            }
        }
        if self.must_list() {
            self.list().await;
        }
        self.publish();
    }

    /// Recreates the export with the lvol that the record now names.
    pub(super) async fn reexport(&mut self) -> Result<(), AgentError> {
        tracing::info!(replica = %self.name, lvol = self.state.record.as_ref().map(ReplicaRecord::data_name), "switching to another head");
        self.state.export = ExportState::Waiting("the replica is switching to another head".to_owned());
        self.driver.measure_disk();
        self.settle().await;
        match &self.state.export {
            ExportState::Running { .. } => Ok(()),
            ExportState::Damaged(reason) => Err(AgentError::Damaged(reason.clone())),
            ExportState::Waiting(reason) => Err(AgentError::Unavailable(reason.clone())),
            ExportState::Stopped => Err(AgentError::Unavailable("the replica was stopped".to_owned())),
        }
    }

    /// Removes the export. A failed removal is repeated until it succeeds, because the export may still have sessions.
    pub(super) async fn unexport(&mut self) -> Result<(), AgentError> {
        self.state.may_linger = true;
        self.driver.unexport().await?;
        self.state.may_linger = false;
        Ok(())
    }

    /// Fails if an lvol of the replica is damaged, so that nothing takes it for missing and creates it again (drives
    /// fail in parts, rule 35).
    pub(super) async fn require_undamaged(&self, disk: &D::Disk) -> Result<(), AgentError> {
        self.driver.require_undamaged(disk, self.state.record.as_ref().and_then(ReplicaRecord::meta_lvol)).await
    }

    async fn export_now(&mut self, record: &ReplicaRecord) -> ExportState {
        let disk = match self.require_disk() {
            Ok(disk) => disk,
            Err(error) => return ExportState::Waiting(error.to_string()),
        };
        if matches!(&self.state.export, ExportState::Running { opening } if *opening == disk.info().opening) {
            return self.state.export.clone();
        }
        if let Some(source) = record.source.as_ref().filter(|of| record.lvol.is_none() && of.replica.is_none()) {
            return ExportState::Waiting(format!(
                "the replica's data is being copied from snapshot {}",
                source.snapshot
            ));
        }
        let host = D::host_nqn(&record.volume, record.activated_epoch, record.incarnation());
        let keep = (!record.is_fresh()).then_some(host.as_str());
        let made = match self.ensure_lvols(&disk, record).await {
            Ok(lvols) => export::make(&*disk, record, lvols, self.driver.data_address(), keep).await,
            Err(error) => Err(error),
        };
        match made {
            Ok(kept) => {
                // If the admitted engine is still on the allow-list, the data plane has been running since that engine
                // was admitted, so the recorded epoch cannot have rolled back.
                if kept {
                    self.state.fence = Fence::Current;
                }
                ExportState::Running { opening: disk.info().opening }
            }
            // The lvols of a disk that was closed meanwhile only seem to be gone.
            Err(error) if self.require_disk().is_err() => ExportState::Waiting(error.to_string()),
            Err(error @ AgentError::Damaged(_)) => ExportState::Damaged(error.to_string()),
            Err(error) if self.driver.is_verifying_source() => ExportState::Waiting(error.to_string()),
            Err(error) => {
                tracing::warn!(replica = %self.name, %error, "cannot export the replica yet");
                ExportState::Waiting(error.to_string())
            }
        }
    }

    async fn ensure_lvols(&mut self, disk: &D::Disk, record: &ReplicaRecord) -> Result<Lvols, AgentError> {
        self.require_undamaged(disk).await?;
        let data = self.ensure_lvol(disk, record).await?;
        // A record that was derived from the lvols can name a former head, which is droppable.
        if record.head_unconfirmed {
            set_rank(disk, &data.to_string(), None).await?;
        }
        let meta = match &record.meta {
            Some(area) => Some(self.ensure_meta(disk, area.lvol, record.size).await?),
            None => None,
        };
        Ok(Lvols { data, meta })
    }

    /// Returns the replica's meta lvol, creating it if necessary. A missing one is replaced by an empty one, so that
    /// the next engine treats every region as dirty.
    async fn ensure_meta(&mut self, disk: &D::Disk, known: Option<Uuid>, size: u64) -> Result<Uuid, AgentError> {
        let damaged = |text: String| Err(AgentError::Damaged(text));
        let internal = |error: mirror_core::format::MetaError| AgentError::Internal(error.to_string());
        let bytes = MetaArea::bytes_for(size).map_err(internal)?;
        let least = MetaArea::min_bytes_for(size).map_err(internal)?;
        let name = meta_lvol_name(&self.name);
        let alias = disk.lvol_alias(&name);
        let found = disk.find_bdev(&alias).await?;
        let has = found.as_ref().map_or(0, |bdev| bdev.size);
        match (known, found.and_then(|bdev| bdev.uuid.parse::<Uuid>().ok())) {
            (Some(lvol), Some(uuid)) if lvol != uuid => {
                return damaged(format!("lvol {alias} is {uuid}, not the replica's {lvol}"));
            }
            (Some(_), Some(_)) if has < least => {
                return damaged(format!("lvol {alias} has {has} bytes; the replica's metadata area needs {least}"));
            }
            (Some(lvol), Some(_)) => {
                // A record that was derived from the lvols may name an area whose creation was interrupted.
                disk.disable_checksums(&lvol).await?;
                return Ok(lvol);
            }
            (Some(lvol), None) => {
                tracing::error!(replica = %self.name, %lvol, "the metadata area is missing; replacing it with an empty one");
                // Forget the old UUID first. After a crash, the new lvol then counts as a leftover and is recreated,
                // instead of being reported as the wrong lvol.
                self.save_meta(None).await?;
            }
            // Delete the lvol left by an interrupted start.
            (None, Some(uuid)) => disk.delete_lvol(&uuid.to_string()).await?,
            (None, None) => {}
        }
        let lvol = disk.create_lvol(&name, bytes.div_ceil(MIB)).await?;
        // The area must stay readable if a power loss interrupts a write to it.
        disk.disable_checksums(&lvol).await?;
        // Preallocate the metadata area. Opening, closing and deallocating all write metadata, and must succeed on a
        // full disk (out of space, rule 27).
        disk.preallocate(&lvol, least).await?;
        self.save_meta(Some(lvol)).await?;
        self.driver.measure_disk();
        Ok(lvol)
    }

    async fn save_meta(&mut self, lvol: Option<Uuid>) -> Result<(), AgentError> {
        let lost = || AgentError::Internal("the replica's record is not open".to_owned());
        let record = self.state.record.clone().ok_or_else(lost)?;
        self.save(ReplicaRecord { meta: Some(MetaArea { lvol }), ..record }).await
    }

    /// Returns the replica's data lvol. It is created only if the record does not name one yet.
    async fn ensure_lvol(&mut self, disk: &D::Disk, record: &ReplicaRecord) -> Result<Uuid, AgentError> {
        let damaged = |text: String| Err(AgentError::Damaged(text));
        if let (None, Some(foreign)) = (record.lvol, &record.foreign) {
            D::adopt(disk, record, foreign).await?;
            fit(disk, foreign.uuid, record.size).await?;
            return self.save_lvol(record, foreign.uuid).await;
        }
        if let (None, Some(source)) = (record.lvol, &record.source) {
            let lvol = self.driver.clone_source(disk, source).await?;
            fit(disk, lvol, record.size).await?;
            return self.save_lvol(record, lvol).await;
        }
        let alias = disk.lvol_alias(record.data_name());
        let found = disk.find_bdev(&alias).await?;
        let uuid = found.as_ref().and_then(|bdev| bdev.uuid.parse::<Uuid>().ok());
        match (record.lvol, uuid) {
            (Some(lvol), Some(uuid)) if lvol != uuid => {
                return damaged(format!("lvol {alias} is {uuid}, not the replica's {lvol}"));
            }
            (Some(lvol), None) => return damaged(format!("lvol {alias} ({lvol}) is gone, although it held data")),
            _ => {}
        }
        if let Some(bdev) = found.filter(|bdev| bdev.size < record.size) {
            return damaged(format!("lvol {alias} has {} bytes; the replica has {}", bdev.size, record.size));
        }
        let lvol = match uuid {
            Some(uuid) => uuid,
            None => {
                let size_mib = record.size.div_ceil(MIB);
                disk.create_lvol(&self.name, size_mib).await?
            }
        };
        if record.lvol.is_none() { self.save_lvol(record, lvol).await } else { Ok(lvol) }
    }

    async fn save_lvol(&mut self, record: &ReplicaRecord, lvol: Uuid) -> Result<Uuid, AgentError> {
        self.save(ReplicaRecord { lvol: Some(lvol), ..record.clone() }).await?;
        self.driver.measure_disk();
        Ok(lvol)
    }
}
