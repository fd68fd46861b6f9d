//! Copies snapshots that a replica missed, and initializes a replica from a snapshot on another disk.
//!
//! These are the owner's steps around a copy (see `copies`): creating the destination lvol, recording progress, and
//! completing it. A missed snapshot is copied into a clone of its parent, separately from the data that the replica
//! serves. Once it is complete, `tree` inserts it into the chain.
//!
//! *Invariants.*
//! - The served data is not touched, so no later write can end up in an older snapshot (rule 19).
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
use std::time::Instant;

use addax_api::backing_image::image_of_copy;
use addax_proto::engine_v1 as pb;
use uuid::Uuid;

use super::copies::{Copier, Copy, CopyRequest, PAUSE};
use super::owner::ReplicaOwner;
use crate::disk::{MIB, ReadyDisk};
use crate::error::AgentError;
use crate::state::{Part, ReplicaRecord, part_lvol_name, part_of_lvol, snapshot_lvol_name, snapshot_of_lvol};

/// Number of bytes copied between progress records.
const SAVE_PROGRESS_BYTES: u64 = 256 << 20;
/// A transfer's reported progress is rounded down to a multiple of `1 / STEPS` of its total size.
const STEPS: u64 = 20;

/// The lvol of a snapshot or a head, and that of its base.
#[derive(Debug)]
pub(super) struct Located {
    pub(super) disk: Arc<ReadyDisk>,
    pub(super) lvol: String,
    pub(super) base: Option<String>,
}

impl Located {
    /// Returns the batch of differing clusters that starts at byte `first`.
    pub(super) async fn compare(self, first: u64) -> Result<pb::CompareSnapshotsResponse, AgentError> {
        let Self { disk, lvol, base } = self;
        let cluster_bytes = disk.cluster_bytes.max(1);
        let found = disk.plane.client.addax_lvol_get_difference(&lvol, base.as_deref(), first / cluster_bytes).await?;
        Ok(pb::CompareSnapshotsResponse {
            cluster_bytes,
            clusters: found.differing_clusters,
            next_byte: found.next_cluster.saturating_mul(cluster_bytes),
            size_bytes: found.clusters.saturating_mul(cluster_bytes),
        })
    }
}

impl ReplicaOwner {
    /// Starts or resumes a copy.
    pub(super) async fn copy(&mut self, request: CopyRequest, copier: Copier) -> Result<(), AgentError> {
        self.reinstate(&request.snapshot).await?;
        let record = self.known_record()?.clone();
        let snapshot = request.snapshot;
        let is_data = wants_data(&record, snapshot);
        if record.copied.contains(&snapshot) || (record.lvol.is_some() && record.source_snapshot_id() == Some(snapshot))
        {
            return Ok(());
        }
        if let Some(copying) = &self.copying {
            let other = || format!("replica '{}' is currently copying snapshot {}", self.name, copying.snapshot);
            return if copying.snapshot == snapshot { Ok(()) } else { Err(AgentError::Unavailable(other())) };
        }
        if let Some((at, why)) = self.copy_failed.as_ref().filter(|(at, _)| at.elapsed() < PAUSE) {
            let wait = PAUSE.saturating_sub(at.elapsed()).as_secs();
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
        let part = self.prepare_destination(&disk, &record, &request, is_data).await?;
        // The base was taken during a pending expansion if it is larger. No lvol may be smaller than its parent.
        let size = match &part.base {
            Some(base) => {
                let base = disk.plane.client.find_bdev(&disk.lvol_alias(&self.snapshot_or_image(base))).await?;
                base.map_or(size, |base| base.size().max(size))
            }
            None => size,
        };
        let request = CopyRequest { base: part.base, ..request };
        let replica = self.name.clone();
        let address = self.data_address();
        tracing::info!(replica, %snapshot, base = ?part.base, from = part.done, "copying a snapshot");
        let ledger = (!is_data && !record.is_standby()).then(|| self.ledger());
        let copy = Copy { replica, disk, ledger, lvol: part.lvol, size, address, request, done: part.done };
        self.copying = Some(copy.start(copier));
        // Refresh the snapshot list, because there is now a partial copy that can be deleted.
        self.refresh_snapshots().await;
        Ok(())
    }

    /// Returns the destination lvol, reusing the recorded one if possible. The copy task sets its size.
    async fn prepare_destination(
        &mut self,
        disk: &ReadyDisk,
        record: &ReplicaRecord,
        request: &CopyRequest,
        is_data: bool,
    ) -> Result<Part, AgentError> {
        let client = &disk.plane.client;
        // A partial copy on another base cannot be resumed, because the sources may lack that base.
        let is_resumable =
            |part: &Part| part.snapshot == request.snapshot && (part.base.is_none() || part.base == request.base);
        if let Some(part) = record.part.clone().filter(is_resumable)
            && client.find_bdev(&part.lvol.to_string()).await?.is_some()
        {
            return Ok(part);
        }
        self.discard_part(disk).await?;
        let snapshot = request.snapshot;
        let name = if is_data { self.name.clone() } else { part_lvol_name(&self.name, &snapshot) };
        // Delete any lvol left by an interrupted call.
        client.bdev_lvol_delete(&disk.lvol_alias(&name)).await?;
        let base_name = |base: &Uuid| disk.lvol_alias(&self.snapshot_or_image(base));
        let mut base = request.base.filter(|_| !is_data);
        if let Some(uuid) = &base
            && client.find_bdev(&base_name(uuid)).await?.is_none()
        {
            base = None;
        }
        let lvol = match &base {
            Some(base) => client.bdev_lvol_clone(&base_name(base), &name).await?,
            None => client.create_thin_lvol(&disk.store, &name, request.size.div_ceil(MIB)).await?,
        };
        let part = Part { snapshot, base, lvol, done: 0, whole: false };
        self.save_part(Some(part.clone())).await?;
        Ok(part)
    }

    async fn save_part(&mut self, part: Option<Part>) -> Result<(), AgentError> {
        let record = self.known_record()?.clone();
        self.save(ReplicaRecord { part, ..record }).await
    }

    /// Deletes a partially copied snapshot.
    pub(super) async fn discard_part(&mut self, disk: &ReadyDisk) -> Result<(), AgentError> {
        self.copying = None;
        let record = self.known_record()?.clone();
        let Some(part) = record.part else { return Ok(()) };
        disk.plane.client.nvmf_delete_subsystem(&addax_api::nqn::copy_nqn(&self.name)).await?;
        disk.plane.client.bdev_lvol_delete(&part.lvol.to_string()).await?;
        self.save_part(None).await
    }

    /// Handles a progress report from the copy task.
    pub(super) async fn handle_copy_progress(&mut self) {
        let Some(copying) = &self.copying else { return };
        let now = copying.progress.borrow().clone();
        // A task that ended without reporting a result has failed.
        let ended = now.ended.or(copying.progress.has_changed().is_err().then_some(false));
        let saved = match (ended, self.record.as_ref().and_then(|record| record.part.clone())) {
            (Some(true), Some(part)) => self.complete(part).await,
            (None, Some(part)) if now.done < part.done + SAVE_PROGRESS_BYTES => Ok(()),
            (_, Some(part)) => self.save_part(Some(Part { done: now.done, ..part })).await,
            (_, None) => Ok(()),
        };
        if let Err(error) = saved {
            tracing::warn!(replica = %self.name, %error, "cannot record the snapshot copy yet");
            self.copy_failed = Some((Instant::now(), error.to_string()));
        }
        if ended.is_some() {
            self.copying = None;
        }
        self.tell();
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
            super::merge::delete_now(&disk, &self.metadata_snapshot(&disk, &part.snapshot)).await?;
            super::merge::delete_now(&disk, &alias).await?;
            self.save_part(Some(Part { whole: true, ..part.clone() })).await?;
        }
        self.name_copy(&disk, &part).await?;
        self.refresh_snapshots().await;
        Ok(())
    }

    /// Gives a complete copy the name of its snapshot. Can resume an interrupted attempt.
    async fn name_copy(&mut self, disk: &ReadyDisk, part: &Part) -> Result<(), AgentError> {
        let client = &disk.plane.client;
        let name = snapshot_lvol_name(&self.name, &part.snapshot);
        match client.bdev_lvol_snapshot(&part.lvol.to_string(), &name).await {
            Err(error) if !error.is_already_exists() => return Err(error.into()),
            _ => {}
        }
        let mut record = self.known_record()?.clone();
        record.copied.insert(part.snapshot);
        self.save(ReplicaRecord { part: None, ..record }).await?;
        tracing::info!(replica = %self.name, snapshot = %part.snapshot, "copied a missed snapshot");
        client.bdev_lvol_delete(&part.lvol.to_string()).await?;
        if part.base.is_some() {
            self.reshaping.check(name);
        }
        self.measure_disk();
        Ok(())
    }

    /// Finishes copies that a crash interrupted. Runs once each time the disk is opened.
    pub(super) async fn finish_interrupted_copies(&mut self, disk: &ReadyDisk) -> Result<(), AgentError> {
        if self.copying.is_some() || self.copies_checked == Some(disk.opening) {
            return Ok(());
        }
        let record = self.known_record()?.clone();
        if let Some(part) = record.part.as_ref().filter(|part| part.whole) {
            self.name_copy(disk, part).await?;
        }
        if record.part.is_some() || !record.copied.is_empty() {
            self.remove_leftovers(disk).await?;
        }
        self.copies_checked = Some(disk.opening);
        Ok(())
    }

    async fn remove_leftovers(&mut self, disk: &ReadyDisk) -> Result<(), AgentError> {
        let client = &disk.plane.client;
        let lvols = client.lvols_of(&disk.store).await?;
        let mut record = self.known_record()?.clone();
        let kept = record.part.as_ref().map(|part| part.lvol);
        for lvol in &lvols {
            if part_of_lvol(&self.name, &lvol.name).is_some() && Some(lvol.uuid) != kept {
                client.bdev_lvol_delete(&lvol.uuid.to_string()).await?;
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
        let source = self.record.as_ref().and_then(|record| record.source.as_ref());
        let holder = source.filter(|source| source.snapshot == *uuid).and_then(|source| source.replica.as_deref());
        let image = holder.filter(|replica| image_of_copy(replica).is_some());
        snapshot_lvol_name(image.unwrap_or(&self.name), uuid)
    }

    /// Locates a snapshot and its base for a copy by another agent.
    pub(super) fn locate(&self, snapshot: &Uuid, base: Option<&Uuid>) -> Result<Located, AgentError> {
        self.require_not_retained(snapshot)?;
        let disk = self.require_disk()?;
        self.data_lvol(self.known_record()?)?;
        let alias = |snapshot: &Uuid| disk.lvol_alias(&self.snapshot_or_image(snapshot));
        Ok(Located { lvol: alias(snapshot), base: base.map(alias), disk: disk.clone() })
    }

    /// Locates the head that the replica serves.
    pub(super) fn locate_head(&self) -> Result<Located, AgentError> {
        self.require_restored()?;
        let disk = self.require_disk()?;
        Ok(Located { lvol: self.data_lvol(self.known_record()?)?.to_string(), base: None, disk: disk.clone() })
    }

    /// Returns the progress of the current copy.
    pub(super) fn copying_now(&self) -> Option<pb::SnapshotCopy> {
        let copying = self.copying.as_ref()?;
        let now = copying.progress.borrow();
        let snapshot = copying.snapshot.to_string();
        let message = now.message.clone();
        // Round the progress, because the manager writes every change to the API.
        let step = (now.total / STEPS).max(1);
        Some(pb::SnapshotCopy { snapshot, done_bytes: now.done / step * step, total_bytes: now.total, message })
    }
}

/// Returns whether the replica's data has yet to be initialized by copying this snapshot.
pub(super) fn wants_data(record: &ReplicaRecord, snapshot: Uuid) -> bool {
    record.lvol.is_none() && record.source.as_ref().is_some_and(|of| of.replica.is_none() && of.snapshot == snapshot)
}
