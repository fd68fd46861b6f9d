//! Preserves the last consistent contents of a rebuild target for a forced open (rule 37, ADR 85).
//!
//! A rebuild changes a replica in no particular order, so the replica is useless if its sources are lost meanwhile. The
//! owner therefore takes a *fallback snapshot* before it admits the engine. The snapshot is retained like a deleted one
//! (see `retained`): it is not listed, and is merged into the head once the record no longer names it.
//!
//! ```text
//! Snapshot ── forced open ──▶ Restored           every state ends when the superblock
//!     └────── space runs low ──▶ Lost            shows that the replica is in sync again
//! InPlace ─── forced open ──▶ Restored
//!     └────── first write ──▶ Lost
//! Lost ────── forced open that allows an inconsistent replica ──▶ Restored
//! ```
//! *Invariants.*
//! - The snapshot is taken while no engine writes, and is kept across interrupted rebuilds.
//! - The snapshot is released for lack of space only after the head has grown, so never while the rebuild has no source.
//! - A disk without space gets no snapshot, because overwrites would then fail. The head counts as unchanged only while the
//!   data plane's counters prove it, and so not after the disk was reopened or the agent restarted.
//! - The region generations describe the rebuilt data, not the restored data. A replica is therefore restored only in the
//!   committed lineage of a forced open, and is no rebuild target until an engine has rewritten its metadata area.
//!
//! *Failures.* A temporary error fails the activation. If the lvstore rejects the snapshot, the rebuild runs without one.

use std::time::{Duration, Instant};

use addax_api::facts::VolumeFacts;
use addax_proto::engine_v1 as pb;
use mirror_core::Checkpoint;
use mirror_core::format::{ReplicaState, Superblock};
use serde::Deserialize;
use serde_json::Value;
use uuid::Uuid;

use super::heads::promoted_to;
use super::owner::ReplicaOwner;
use super::permit::read_superblock;
use super::{DesiredHead, HeadRequest, Promotion, export};
use crate::disk::{Claim, ReadyDisk};
use crate::error::AgentError;
use crate::rpc::Lvol;
use crate::state::{Fallback, FallbackContents, ReplicaRecord, snapshot_lvol_name};

/// Bounds of the interval between checks. It grows with the age of the rebuild, and so with the data written.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(100);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// Free space in bytes that a snapshot needs, so that the writes before the first check succeed.
const FREE_BYTES_MIN: u64 = 64 << 20;
/// Percentage of the disk that must stay free and unreserved, unless the whole snapshot is smaller.
const HEADROOM_PERCENT: u64 = 10;

/// The progress of the latest rebuild that this process has admitted.
#[derive(Debug, Default)]
pub(super) struct RebuildWatch {
    began: Option<Instant>,
    /// Bytes allocated to the head at the last check.
    head_bytes: Option<u64>,
    /// The writes that the head had received before a rebuild without a snapshot.
    writes_before: Option<WriteCount>,
}

/// The number of commands that may have changed an lvol under one [`ReadyDisk::opening`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct WriteCount {
    opening: Uuid,
    lvol: Uuid,
    commands: u64,
}

impl RebuildWatch {
    pub(super) fn interval(&self) -> Duration {
        self.began
            .map_or(CHECK_INTERVAL_MAX, |began| (began.elapsed() / 8).clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX))
    }
}

fn checkpoint_of(superblock: Option<&Superblock>) -> (u64, u64) {
    let checkpoint = Checkpoint::of(superblock);
    (checkpoint.epoch.0, checkpoint.sequence)
}

fn is_rebuilding(superblock: Option<&Superblock>) -> bool {
    superblock.is_some_and(|superblock| superblock.state == ReplicaState::Rebuilding)
}

/// Returns the state that follows from the replica's superblock, or `None` if the replica has been in sync since.
fn next_contents(fallback: &Fallback, superblock: Option<&Superblock>, is_unchanged: bool) -> Option<FallbackContents> {
    match (fallback.contents, is_rebuilding(superblock)) {
        (FallbackContents::InPlace, true) if !is_unchanged => Some(FallbackContents::Lost),
        (_, false) if checkpoint_of(superblock) > fallback.checkpoint => None,
        (contents, _) => Some(contents),
    }
}

/// Returns the facts of the preserved data, with the irreversible ones that the replica has received since (rule 30).
fn restored_facts(preserved: Option<&Value>, latest: Option<&Value>) -> Option<Box<Value>> {
    let mut facts = VolumeFacts::deserialize(preserved?).ok()?;
    facts.inherit(&VolumeFacts::deserialize(latest?).ok()?);
    Some(Box::new(serde_json::json!(facts)))
}

fn allocated_bytes(disk: &ReadyDisk, lvols: &[Lvol], name: &str) -> u64 {
    let lvol = lvols.iter().find(|lvol| lvol.name == name);
    lvol.map_or(0, |lvol| lvol.num_allocated_clusters.saturating_mul(disk.cluster_bytes))
}

impl ReplicaOwner {
    pub(super) fn fallback(&self) -> Option<&Fallback> {
        self.record.as_ref().filter(|record| !record.deleted)?.fallback.as_deref()
    }

    pub(super) fn is_inconsistent(&self) -> bool {
        self.fallback().is_some_and(|fallback| fallback.contents == FallbackContents::Lost)
    }

    fn is_forced_in(&self, lineage: &str) -> bool {
        self.fallback().is_some_and(|fallback| fallback.forced_lineage.as_deref() == Some(lineage))
    }

    /// Fails if a forced open has chosen the fallback snapshot, but the head still has the partly rebuilt data.
    pub(super) fn require_restored(&self) -> Result<(), AgentError> {
        let record = self.known_record()?;
        if record.fallback_snapshot().is_some()
            && record.lineage.as_deref().is_some_and(|lineage| self.is_forced_in(lineage))
        {
            let text = format!("the forced open from replica '{}' is incomplete; attach the volume first", self.name);
            return Err(AgentError::Unavailable(text));
        }
        Ok(())
    }

    /// Preserves or restores the contents as a validated activation requires.
    pub(super) async fn settle_fallback(&mut self, promotion: &Promotion) -> Result<(), AgentError> {
        let Some(head) = &promotion.head else { return Ok(()) };
        if head.member && !self.is_forced_in(&promotion.lineage) {
            return Ok(());
        }
        let disk = self.require_disk()?;
        export::drain_all(&disk.plane, &self.name).await?;
        self.follow_superblock(&disk).await?;
        if head.member { self.restore_fallback().await } else { self.keep_fallback(&disk).await }
    }

    /// See `PrepareFallback` in `engine.proto`.
    pub(super) async fn prepare_fallback(
        &mut self,
        request: &pb::PrepareFallbackRequest,
    ) -> Result<pb::PrepareFallbackResponse, AgentError> {
        let disk = self.require_disk()?;
        self.check_owner(self.known_record()?, request.epoch, &request.engine_incarnation)?;
        self.follow_superblock(&disk).await?;
        if !request.restore {
            self.keep_fallback(&disk).await?;
        }
        // A forced open has drained all earlier engines, so the counters are final.
        let is_unchanged = self.is_unchanged_in_place(&disk).await?;
        let state = match self.fallback().map(|fallback| fallback.contents) {
            None => pb::FallbackState::Unneeded,
            Some(FallbackContents::Snapshot(_) | FallbackContents::Restored) => pb::FallbackState::Kept,
            Some(FallbackContents::InPlace) if is_unchanged => pb::FallbackState::Kept,
            Some(FallbackContents::InPlace) => pb::FallbackState::Unspecified,
            Some(FallbackContents::Lost) => pb::FallbackState::Lost,
        };
        let mut record = self.known_record()?.clone();
        if request.restore
            && let Some(fallback) = &mut record.fallback
        {
            fallback.forced_lineage = record.lineage.clone().filter(|_| state != pb::FallbackState::Unspecified);
            self.save(record).await?;
        }
        let fallback = self.fallback();
        Ok(pb::PrepareFallbackResponse {
            state: state.into(),
            head: fallback.and_then(|fallback| fallback.head.clone()).unwrap_or_default(),
            head_parent: fallback.and_then(|fallback| fallback.head_parent.clone()).unwrap_or_default(),
            facts: fallback.and_then(|fallback| fallback.facts.as_deref()).map(ToString::to_string).unwrap_or_default(),
            tree_version: fallback.and_then(|fallback| fallback.tree_version),
        })
    }

    async fn keep_fallback(&mut self, disk: &ReadyDisk) -> Result<(), AgentError> {
        self.rebuild_watch.began = Some(Instant::now());
        match self.fallback().map(|fallback| fallback.contents) {
            None => {}
            Some(FallbackContents::Restored) => {
                return Err(AgentError::Forbidden(format!(
                    "replica '{}' cannot be rebuilt, because a forced open has restored its earlier contents; delete it",
                    self.name
                )));
            }
            Some(_) => return Ok(()),
        }
        let superblock = read_superblock(disk, self.known_record()?).await?;
        let is_consistent = !self.known_record()?.is_fresh() && !is_rebuilding(superblock.as_ref());
        let contents = if is_consistent { self.take_fallback_snapshot(disk).await? } else { FallbackContents::Lost };
        if contents == FallbackContents::InPlace {
            self.rebuild_watch.writes_before = Some(self.write_count(disk).await?);
        }
        let mut record = self.known_record()?.clone();
        record.fallback = Some(Box::new(Fallback {
            contents,
            checkpoint: checkpoint_of(superblock.as_ref()),
            tree_version: superblock.as_ref().map(|superblock| superblock.record.tree.version.0),
            head: record.head.clone(),
            head_parent: record.head_parent.clone(),
            facts: record.facts.clone(),
            checksums_complete: record.checksums_complete,
            forced_lineage: None,
        }));
        self.save(record).await?;
        tracing::info!(replica = %self.name, fallback = ?contents, "prepared for a rebuild");
        self.rebuild_watch.head_bytes = Some(0);
        self.refresh_snapshots().await;
        Ok(())
    }

    async fn write_count(&self, disk: &ReadyDisk) -> Result<WriteCount, AgentError> {
        let lvol = self.data_lvol(self.known_record()?)?;
        let commands = disk.plane.client.bdev_write_count(&lvol.to_string()).await?;
        Ok(WriteCount { opening: disk.opening, lvol, commands })
    }

    /// Whether the replica has no fallback snapshot, and its head is known to have completed no write of the rebuild.
    async fn is_unchanged_in_place(&self, disk: &ReadyDisk) -> Result<bool, AgentError> {
        let is_in_place = self.fallback().is_some_and(|fallback| fallback.contents == FallbackContents::InPlace);
        Ok(is_in_place && self.rebuild_watch.writes_before == Some(self.write_count(disk).await?))
    }

    async fn take_fallback_snapshot(&mut self, disk: &ReadyDisk) -> Result<FallbackContents, AgentError> {
        let client = &disk.plane.client;
        let mut record = self.known_record()?.clone();
        let head = self.data_lvol(&record)?.to_string();
        let lvols = client.lvols_of(&disk.store).await?;
        let (free, _) = self.free_and_total_bytes(disk).await?;
        if free < allocated_bytes(disk, &lvols, record.data_name()).min(FREE_BYTES_MIN) {
            return Ok(FallbackContents::InPlace);
        }
        // The snapshot is retained first, so that it is deleted if the agent crashes or the call completes late.
        let snapshot = Uuid::new_v4();
        record.retained.insert(snapshot);
        self.save(record).await?;
        match client.bdev_lvol_snapshot(&head, &snapshot_lvol_name(&self.name, &snapshot)).await {
            Ok(_) => Ok(FallbackContents::Snapshot(snapshot)),
            Err(error) if error.code().is_none() || error.is_busy() => Err(error.into()),
            Err(error) => {
                tracing::warn!(replica = %self.name, %error, "rebuilding without a fallback snapshot");
                Ok(FallbackContents::InPlace)
            }
        }
    }

    /// Returns the replica to the state that a forced open has chosen. Can resume an interrupted attempt.
    async fn restore_fallback(&mut self) -> Result<(), AgentError> {
        let Some(fallback) = self.fallback().cloned() else { return Ok(()) };
        let mut record = self.known_record()?.clone();
        let snapshot = record.fallback_snapshot();
        if let Some(snapshot) = snapshot {
            let epoch = self.known_record()?.activated_epoch;
            let instance = self.known_record()?.incarnation().to_owned();
            self.prepare_head(&HeadRequest { head: snapshot, snapshot, epoch, instance }).await?;
            record = self.known_record()?.clone();
            promoted_to(
                &mut record,
                &DesiredHead { head: snapshot.to_string(), of: String::new(), member: true },
                epoch,
            )?;
        }
        // Without a snapshot, the forced open has accepted the head as it was, and no engine has been admitted since.
        if fallback.contents != FallbackContents::Restored {
            record.head.clone_from(&fallback.head);
            record.head_parent.clone_from(&fallback.head_parent);
            // A new replica has no earlier facts, and all of its data comes from the rebuild.
            if fallback.facts.is_some() || fallback.contents != FallbackContents::Lost {
                record.facts =
                    restored_facts(fallback.facts.as_deref(), record.facts.as_deref()).or(fallback.facts.clone());
            }
            record.checksums_complete &= fallback.checksums_complete;
            record.fallback = Some(Box::new(Fallback { contents: FallbackContents::Restored, ..fallback }));
            self.save(record).await?;
        }
        if snapshot.is_some() {
            self.reexport().await?;
        }
        // The head must own its clusters before the resync, which replaces outdated checksums only there (ADR 80).
        let former = self.known_record()?.heads.clone();
        for spare in &former {
            self.delete_head(spare).await?;
        }
        self.free_retained().await;
        Ok(())
    }

    /// Releases the snapshot if the rebuild has completed, or if the disk is running out of space.
    pub(super) async fn check_fallback(&mut self) {
        if let Err(error) = self.try_check_fallback().await {
            tracing::debug!(replica = %self.name, %error, "cannot check the progress of the rebuild yet");
        }
    }

    async fn try_check_fallback(&mut self) -> Result<(), AgentError> {
        let disk = self.require_disk()?;
        self.follow_superblock(&disk).await?;
        let Some(snapshot) = self.known_record()?.fallback_snapshot() else { return Ok(()) };
        let lvols = disk.plane.client.lvols_of(&disk.store).await?;
        let head_bytes = allocated_bytes(&disk, &lvols, self.known_record()?.data_name());
        let snapshot_bytes = allocated_bytes(&disk, &lvols, &snapshot_lvol_name(&self.name, &snapshot));
        let has_grown = self.rebuild_watch.head_bytes.replace(head_bytes).is_some_and(|before| before < head_bytes);
        if has_grown && snapshot_bytes > 0 && !self.has_headroom(&disk, snapshot_bytes).await? {
            tracing::warn!(replica = %self.name, disk = %self.disk, "deleting the fallback snapshot, because the disk is low on space");
            self.set_fallback_contents(Some(FallbackContents::Lost)).await?;
        }
        Ok(())
    }

    async fn has_headroom(&self, disk: &ReadyDisk, snapshot_bytes: u64) -> Result<bool, AgentError> {
        let (free, total) = self.free_and_total_bytes(disk).await?;
        let needed = snapshot_bytes.min(total / 100 * HEADROOM_PERCENT);
        let unreserved = match self.ledger().admit(disk, Claim::Copy(needed)).await {
            Ok(grant) => grant.bytes(),
            Err(AgentError::NoSpace(_)) => 0,
            Err(error) => return Err(error),
        };
        Ok(free.min(unreserved) >= needed)
    }

    /// Measures the lvstore. The file system under a disk file limits both values.
    async fn free_and_total_bytes(&self, disk: &ReadyDisk) -> Result<(u64, u64), AgentError> {
        let stores = disk.plane.client.bdev_lvol_get_lvstores().await?;
        let store = stores.iter().find(|store| store.uuid == disk.store);
        let store = store.ok_or_else(|| AgentError::Unavailable(format!("disk '{}' was closed", self.disk)))?;
        let free = store.free_clusters.saturating_mul(disk.cluster_bytes);
        let total = store.total_data_clusters.saturating_mul(disk.cluster_bytes);
        let file_system = self.disk_usage.borrow().file_system;
        Ok(file_system.map_or((free, total), |limit| (free.min(limit.available), total.min(limit.size))))
    }

    async fn follow_superblock(&mut self, disk: &ReadyDisk) -> Result<(), AgentError> {
        let Some(fallback) = self.fallback() else { return Ok(()) };
        let superblock = read_superblock(disk, self.known_record()?).await?;
        let next = next_contents(fallback, superblock.as_ref(), self.is_unchanged_in_place(disk).await?);
        if next == Some(fallback.contents) { Ok(()) } else { self.set_fallback_contents(next).await }
    }

    async fn set_fallback_contents(&mut self, contents: Option<FallbackContents>) -> Result<(), AgentError> {
        let changed = self.fallback().cloned().zip(contents);
        let fallback = changed.map(|(fallback, contents)| Box::new(Fallback { contents, ..fallback }));
        let record = self.known_record()?.clone();
        let snapshot = record.fallback_snapshot();
        self.save(ReplicaRecord { fallback, ..record }).await?;
        if let Some(snapshot) = snapshot
            && self.known_record()?.fallback_snapshot().is_none()
            && let Ok(disk) = self.require_disk()
        {
            let lvol = disk.lvol_alias(&snapshot_lvol_name(&self.name, &snapshot));
            if let Err(error) = disk.plane.client.addax_lvol_abandon(&lvol).await {
                tracing::warn!(replica = %self.name, %error, "the merge of the fallback snapshot will copy whole clusters");
            }
        }
        self.free_retained().await;
        self.tell();
        Ok(())
    }
}
