//! Copies snapshots that a replica missed, and initializes a replica from a snapshot on another disk.
//!
//! These are the owner's steps around a copy (see `transfer`): creating the destination lvol, recording progress, and
//! completing it. A missed snapshot is copied into a clone of its parent, separately from the data that the replica
//! serves. Once it is complete, the driver inserts it into the chain.
//!
//! *Invariants.*
//! - The served data is not touched, so no later write can end up in an older snapshot (consistent snapshots, rule 19).
//! - The destination lvol has a temporary name. An lvol with the snapshot's final name is a complete copy only if the
//!   replica record says so. Any other lvol with that name was left by an abandoned attempt to take the snapshot, and
//!   is deleted when the copy completes.
//! - Completion is recorded before the lvol gets its final name. From the moment that the replica record lists the
//!   copy, requests to take a snapshot of that name are rejected.
//! - Progress is recorded only after the data is durable. Unrecorded progress is copied again.
//!
//! *Failures.* Leftovers of an attempt are identified by the record or by name, and are reused or deleted. The caller
//! sees that no copy is running and retries.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use addax_space::DropRank;
use uuid::Uuid;

use super::driver::{Disk, Driver, Reason};
use super::lvols::{delete_now, is_dropped};
use super::owner::Owner;
use super::record::{MIB, Part, ReplicaRecord, part_lvol_name, part_of_lvol, snapshot_lvol_name, snapshot_of_lvol};
use super::requests::MissedSnapshot;
use super::state::Copying;
use super::transfer::{CopyStatus, Destination};
use crate::error::AgentError;

/// Number of bytes copied between progress records.
const SAVE_PROGRESS_BYTES: u64 = 256 << 20;
/// Time after a failure to complete a copy for which no copy starts.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// The lvol of a snapshot or a head, and that of its base.
#[derive(Debug)]
pub struct Located<T> {
    /// The disk that has both.
    pub disk: Arc<T>,
    /// Alias or UUID of the lvol.
    pub lvol: String,
    /// Alias or UUID of the base.
    pub base: Option<String>,
}

impl<D: Driver> Owner<D> {
    /// Starts or resumes a copy. `start` creates the task that fills the destination, unless no transfer is needed.
    pub async fn copy(
        &mut self,
        request: &MissedSnapshot,
        start: impl FnOnce(&D, &ReplicaRecord, Destination<D::Disk>) -> D::Transfer,
    ) -> Result<(), AgentError> {
        self.reinstate(&request.snapshot).await?;
        let record = self.known_record()?.clone();
        let snapshot = request.snapshot;
        let is_data = wants_data(&record, snapshot);
        if record.copied.contains(&snapshot) {
            self.forget_dropped_copy(&snapshot).await?;
        }
        let record = self.known_record()?.clone();
        if record.copied.contains(&snapshot) || (record.lvol.is_some() && record.source_snapshot_id() == Some(snapshot))
        {
            return Ok(());
        }
        if let Some(copying) = &self.state.copying {
            let other = || format!("replica '{}' is currently copying snapshot {}", self.name, copying.snapshot);
            return if copying.snapshot == snapshot { Ok(()) } else { Err(AgentError::Unavailable(other())) };
        }
        let now = self.driver.now();
        if let Some((at, why)) = self.state.copy_failed.as_ref().filter(|(at, _)| now < *at + RETRY_PAUSE) {
            let wait = (*at + RETRY_PAUSE - now).as_secs();
            return Err(AgentError::Unavailable(format!("{why}; retrying in {wait} s")));
        }
        let disk = self.require_disk()?;
        if let Some(part) = record.part.as_ref().filter(|part| part.whole && part.snapshot == snapshot) {
            self.name_copy(&disk, part).await?;
            self.refresh_snapshots().await;
            return Ok(());
        }
        if !is_data {
            self.data_lvol(&record)?;
        }
        let size = if is_data { record.size.max(request.size) } else { request.size };
        let part = self.prepare_destination(&disk, &record, request, is_data).await?;
        // The base was taken during a pending expansion if it is larger. No lvol may be smaller than its parent.
        let size = match &part.base {
            Some(base) => {
                let base = disk.find_bdev(&disk.lvol_alias(&self.snapshot_or_image(base))).await?;
                base.map_or(size, |base| base.size.max(size))
            }
            None => size,
        };
        let replica = self.name.clone();
        tracing::info!(replica, %snapshot, base = ?part.base, from = part.done, "copying a snapshot");
        let destination = Destination {
            replica,
            disk,
            lvol: part.lvol,
            size,
            base: part.base,
            done: part.done,
            needs_grant: !is_data && part.drop_rank == 0,
        };
        self.state.copying = Some(Copying { snapshot, transfer: start(&self.driver, &record, destination) });
        // Refresh the snapshot list, because there is now a partial copy that can be deleted.
        self.refresh_snapshots().await;
        Ok(())
    }

    /// Lets a snapshot that the disk has dropped be copied again.
    async fn forget_dropped_copy(&mut self, snapshot: &Uuid) -> Result<(), AgentError> {
        let disk = self.require_disk()?;
        let mut record = self.known_record()?.clone();
        if is_dropped(&*disk, &snapshot_lvol_name(&self.name, snapshot), record.data_name()).await? {
            record.copied.remove(snapshot);
            self.save(record).await?;
        }
        Ok(())
    }

    /// Returns the destination lvol, reusing the recorded one if possible. The copy task sets its size.
    async fn prepare_destination(
        &mut self,
        disk: &D::Disk,
        record: &ReplicaRecord,
        request: &MissedSnapshot,
        is_data: bool,
    ) -> Result<Part, AgentError> {
        // A partial copy on another base cannot be resumed, because the sources may lack that base.
        let rank = request.drop_rank.filter(|_| !is_data && disk.info().can_drop);
        let is_resumable = |part: &Part| {
            let is_same = part.snapshot == request.snapshot && (part.drop_rank != 0) == rank.is_some();
            is_same && (part.base.is_none() || part.base == request.base)
        };
        if let Some(part) = record.part.clone().filter(is_resumable)
            && disk.find_bdev(&part.lvol.to_string()).await?.is_some()
        {
            return Ok(part);
        }
        self.discard_part(disk).await?;
        let snapshot = request.snapshot;
        let name = if is_data { self.name.clone() } else { part_lvol_name(&self.name, &snapshot) };
        // Delete any lvol left by an interrupted call.
        disk.delete_lvol(&disk.lvol_alias(&name)).await?;
        let base_name = |base: &Uuid| disk.lvol_alias(&self.snapshot_or_image(base));
        let mut base = request.base.filter(|_| !is_data);
        if let Some(uuid) = &base
            && disk.find_bdev(&base_name(uuid)).await?.is_none()
        {
            base = None;
        }
        if let Some(uuid) = base.filter(|_| rank.is_none()) {
            // A guaranteed clone would keep its base from being dropped.
            let name = self.snapshot_or_image(&uuid);
            let is_droppable = disk.lvols().await?.iter().any(|lvol| lvol.name == name && lvol.drop_rank.is_some());
            base = base.filter(|_| !is_droppable);
        }
        let own_rank = rank.map(|_| DropRank::Copy);
        let lvol = match &base {
            Some(base) => disk.clone_lvol(&base_name(base), &name, own_rank).await?,
            None => disk.create_lvol(&name, request.size.div_ceil(MIB)).await?,
        };
        if base.is_none() && own_rank.is_some() {
            disk.set_drop_rank(&lvol.to_string(), own_rank).await?;
        }
        let part = Part { snapshot, base, lvol, done: 0, drop_rank: DropRank::number(rank), whole: false };
        self.save_part(Some(part.clone())).await?;
        Ok(part)
    }

    async fn save_part(&mut self, part: Option<Part>) -> Result<(), AgentError> {
        let record = self.known_record()?.clone();
        self.save(ReplicaRecord { part, ..record }).await
    }

    /// Deletes a partially copied snapshot.
    pub(super) async fn discard_part(&mut self, disk: &D::Disk) -> Result<(), AgentError> {
        self.state.copying = None;
        let record = self.known_record()?.clone();
        let Some(part) = record.part else { return Ok(()) };
        disk.delete_copy_export(&self.name).await?;
        disk.delete_lvol(&part.lvol.to_string()).await?;
        self.save_part(None).await
    }

    /// Handles a progress report from the copy task.
    pub async fn handle_copy_progress(&mut self, status: CopyStatus) {
        if self.state.copying.is_none() {
            return;
        }
        let saved = match (status, self.state.record.as_ref().and_then(|record| record.part.clone())) {
            (_, None) => Ok(()),
            (CopyStatus::Complete, Some(part)) => self.complete(part).await,
            (CopyStatus::Refused, Some(_)) => match self.require_disk() {
                Ok(disk) => self.discard_part(&disk).await,
                Err(error) => Err(error),
            },
            (CopyStatus::Running { done }, Some(part)) if done < part.done + SAVE_PROGRESS_BYTES => Ok(()),
            (CopyStatus::Running { done } | CopyStatus::Failed { done }, Some(part)) => {
                self.save_part(Some(Part { done, ..part })).await
            }
        };
        if let Err(error) = saved {
            tracing::warn!(replica = %self.name, %error, "cannot record the snapshot copy yet");
            self.state.copy_failed = Some((self.driver.now(), error.to_string()));
        }
        if !matches!(status, CopyStatus::Running { .. }) {
            self.state.copying = None;
        }
        self.publish();
    }

    /// Completes a copy whose data is all present and can no longer be written.
    async fn complete(&mut self, part: Part) -> Result<(), AgentError> {
        let record = self.known_record()?.clone();
        let disk = self.require_disk()?;
        if wants_data(&record, part.snapshot) {
            self.save(ReplicaRecord { lvol: Some(part.lvol), part: None, ..record }).await?;
            tracing::info!(replica = %self.name, snapshot = %part.snapshot, "initialized from a copy of a snapshot");
            self.settle().await;
            return Ok(());
        }
        if !part.whole {
            // An existing snapshot of that name is invalid, because it was taken after its request had timed out.
            let alias = disk.lvol_alias(&snapshot_lvol_name(&self.name, &part.snapshot));
            delete_now(&*disk, &self.metadata_snapshot(&disk, &part.snapshot)).await?;
            delete_now(&*disk, &alias).await?;
            self.save_part(Some(Part { whole: true, ..part.clone() })).await?;
        }
        self.name_copy(&disk, &part).await?;
        self.refresh_snapshots().await;
        Ok(())
    }

    /// Gives a complete copy the name of its snapshot. Can resume an interrupted attempt.
    async fn name_copy(&mut self, disk: &D::Disk, part: &Part) -> Result<(), AgentError> {
        let name = snapshot_lvol_name(&self.name, &part.snapshot);
        let mut record = self.known_record()?.clone();
        let rank = DropRank::from_number(part.drop_rank).filter(|_| disk.info().can_drop);
        match disk.snapshot_lvol(&part.lvol.to_string(), &name, rank).await {
            Err(error) if error.reason != Reason::Exists => {
                let lvol = part_lvol_name(&self.name, &part.snapshot);
                if rank.is_some() && is_dropped(disk, &lvol, record.data_name()).await? {
                    self.discard_part(disk).await?;
                }
                return Err(error.into());
            }
            _ => {}
        }
        if rank.is_none() && record.bytes_to_copy > 0 {
            let clusters =
                disk.lvols().await?.iter().find(|lvol| lvol.name == name).map_or(0, |lvol| lvol.num_allocated_clusters);
            record.bytes_to_copy = record.bytes_to_copy.saturating_sub(clusters * disk.info().cluster_bytes);
        }
        record.copied.insert(part.snapshot);
        self.save(ReplicaRecord { part: None, ..record }).await?;
        tracing::info!(replica = %self.name, snapshot = %part.snapshot, "copied a missed snapshot");
        disk.delete_lvol(&part.lvol.to_string()).await?;
        if part.base.is_some() {
            self.state.tree.unchecked.insert(name);
        }
        self.driver.measure_disk();
        Ok(())
    }

    /// Finishes copies that a crash interrupted. Runs once each time the disk is opened.
    pub(super) async fn finish_interrupted_copies(&mut self, disk: &D::Disk) -> Result<(), AgentError> {
        if self.state.copying.is_some() || self.state.copies_checked == Some(disk.info().opening) {
            return Ok(());
        }
        let record = self.known_record()?.clone();
        if let Some(part) = record.part.as_ref().filter(|part| part.whole) {
            self.name_copy(disk, part).await?;
        }
        if record.part.is_some() || !record.copied.is_empty() {
            self.remove_leftovers(disk).await?;
        }
        self.state.copies_checked = Some(disk.info().opening);
        Ok(())
    }

    async fn remove_leftovers(&mut self, disk: &D::Disk) -> Result<(), AgentError> {
        let lvols = disk.lvols().await?;
        let mut record = self.known_record()?.clone();
        let kept = record.part.as_ref().map(|part| part.lvol);
        for lvol in &lvols {
            if part_of_lvol(&self.name, &lvol.name).is_some() && Some(lvol.uuid) != kept {
                disk.delete_lvol(&lvol.uuid.to_string()).await?;
            }
        }
        let existing: BTreeSet<Uuid> = lvols.iter().filter_map(|l| snapshot_of_lvol(&self.name, &l.name)).collect();
        if !record.copied.is_subset(&existing) {
            record.copied.retain(|snapshot| existing.contains(snapshot));
            self.save(record).await?;
        }
        Ok(())
    }

    /// Returns the name of the lvol of one of the replica's snapshots, or of its backing image if that has the UUID.
    fn snapshot_or_image(&self, uuid: &Uuid) -> String {
        let source = self.state.record.as_ref().and_then(|record| record.source.as_ref());
        let holder = source.filter(|source| source.snapshot == *uuid).and_then(|source| source.replica.as_deref());
        let image = holder.filter(|replica| D::is_image(replica));
        snapshot_lvol_name(image.unwrap_or(&self.name), uuid)
    }

    /// Locates a snapshot and its base for a copy by another agent.
    pub fn locate(&self, snapshot: &Uuid, base: Option<&Uuid>) -> Result<Located<D::Disk>, AgentError> {
        self.require_not_retained(snapshot)?;
        let disk = self.require_disk()?;
        self.data_lvol(self.known_record()?)?;
        let alias = |snapshot: &Uuid| disk.lvol_alias(&self.snapshot_or_image(snapshot));
        Ok(Located { lvol: alias(snapshot), base: base.map(alias), disk: disk.clone() })
    }

    /// Locates the head that the replica serves.
    pub fn locate_head(&self) -> Result<Located<D::Disk>, AgentError> {
        self.require_restored()?;
        let disk = self.require_disk()?;
        Ok(Located { lvol: self.data_lvol(self.known_record()?)?.to_string(), base: None, disk: disk.clone() })
    }
}

/// Returns whether the replica's data has yet to be initialized by copying this snapshot.
fn wants_data(record: &ReplicaRecord, snapshot: Uuid) -> bool {
    record.lvol.is_none() && record.source.as_ref().is_some_and(|of| of.replica.is_none() && of.snapshot == snapshot)
}
