//! Deleted snapshots whose data several children still share (ADR 17).
//!
//! An lvstore can merge a snapshot into one child, but not into several. The lvol of such a snapshot is *retained*: the
//! replica record marks it as deleted, and the owner deletes it once at most one child remains. Each replica decides
//! for itself, because the lvols of a rebuilt replica can form another tree than those of its sources.
//!
//! *Invariants.*
//! - A snapshot is marked durably before its deletion succeeds, and unmarked after its lvol has been deleted.
//! - A retained snapshot is not listed, read or reverted to. Only its space is reported.
//!
//! *Failures.* A failed deletion is retried every [`RETAINED_CHECK_INTERVAL`].

use std::time::Duration;

use uuid::Uuid;

use super::driver::{Disk, Driver, Reason};
use super::owner::Owner;
use super::record::snapshot_lvol_name;
use crate::error::AgentError;

/// Interval between checks of the retained snapshots. They are also checked after a snapshot or a head is deleted.
pub(super) const RETAINED_CHECK_INTERVAL: Duration = Duration::from_secs(20);

impl<D: Driver> Owner<D> {
    pub(super) fn has_retained(&self) -> bool {
        self.known_record().is_ok_and(|record| !record.retained.is_empty())
    }

    /// Fails if the snapshot is retained.
    pub(super) fn require_not_retained(&self, snapshot: &Uuid) -> Result<(), AgentError> {
        if self.known_record()?.retained.contains(snapshot) {
            return Err(AgentError::Forbidden(format!("snapshot {snapshot} of replica '{}' was deleted", self.name)));
        }
        Ok(())
    }

    async fn is_shared(&self, disk: &D::Disk, snapshot: &Uuid) -> Result<bool, AgentError> {
        match disk.relatives_of(&disk.lvol_alias(&snapshot_lvol_name(&self.name, snapshot))).await {
            Ok(relatives) => Ok(relatives.clones.len() > 1),
            Err(error) if error.reason == Reason::NotFound => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Retains a snapshot that is being deleted if it has several children. Returns whether it has.
    pub(super) async fn retain_if_shared(&mut self, disk: &D::Disk, snapshot: &Uuid) -> Result<bool, AgentError> {
        if !self.is_shared(disk, snapshot).await? {
            return Ok(false);
        }
        let mut record = self.known_record()?.clone();
        if record.retained.insert(*snapshot) {
            self.save(record).await?;
            tracing::info!(replica = %self.name, %snapshot, "retaining a deleted snapshot for its children");
        }
        Ok(true)
    }

    /// Deletes the retained snapshots that no longer have several children.
    pub async fn free_retained(&mut self) {
        if let Err(error) = self.try_free_retained().await {
            tracing::warn!(replica = %self.name, %error, "cannot free the space of deleted snapshots yet");
        }
    }

    async fn try_free_retained(&mut self) -> Result<(), AgentError> {
        let Some(disk) = self.require_disk().ok().filter(|_| self.has_retained()) else { return Ok(()) };
        // Deleting a snapshot without children can leave its parent with only one, so repeat while there is progress.
        loop {
            let before = self.known_record()?.retained.clone();
            for snapshot in &before {
                let is_fallback = self.known_record()?.fallback_snapshot() == Some(*snapshot);
                if !is_fallback && !self.is_shared(&disk, snapshot).await? {
                    self.start_deletion(*snapshot, None).await;
                }
            }
            if self.known_record()?.retained == before {
                return Ok(());
            }
        }
    }

    /// Makes a retained snapshot available again instead of copying it. Its Snapshot object exists again if the API
    /// objects were restored to a time before the deletion. The lvol is valid, because only a valid snapshot is cloned.
    pub(super) async fn reinstate(&mut self, snapshot: &Uuid) -> Result<(), AgentError> {
        self.cancel_deletion(snapshot);
        let mut record = self.known_record()?.clone();
        if !record.retained.remove(snapshot) {
            return Ok(());
        }
        let disk = self.require_disk()?;
        let alias = disk.lvol_alias(&snapshot_lvol_name(&self.name, snapshot));
        match disk.find_bdev(&alias).await? {
            Some(_) => record.copied.insert(*snapshot),
            None => record.copied.remove(snapshot),
        };
        self.save(record).await?;
        self.refresh_snapshots().await;
        Ok(())
    }

    /// Returns the space that the retained snapshots occupy, in bytes.
    pub(super) async fn retained_bytes(&self) -> Result<u64, AgentError> {
        let retained = &self.known_record()?.retained;
        if retained.is_empty() {
            return Ok(0);
        }
        let disk = self.require_disk()?;
        let mut found = self.find_snapshots(&disk).await?;
        found.retain(|(snapshot, _)| retained.contains(snapshot));
        let clusters: u64 = found.iter().map(|(_, lvol)| lvol.num_allocated_clusters).sum();
        Ok(clusters.saturating_mul(disk.info().cluster_bytes))
    }
}
