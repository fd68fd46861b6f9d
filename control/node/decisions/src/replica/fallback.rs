//! Preserves the last consistent contents of a rebuild target for a forced open (a way out, rule 37; ADR 85).
//!
//! A rebuild changes a replica in no particular order, so the replica is useless if its sources are lost meanwhile. The
//! owner therefore takes a *fallback snapshot* before it admits the engine. The snapshot is retained like a deleted one
//! (see `retained`): it is not listed, and is merged into the head once the record no longer names it.
//!
//! ```text
//! Snapshot ── forced open ──▶ Restored           every state ends when the superblock
//!     └────── dropped ──▶ Lost                   shows that the replica is in sync again
//! InPlace ─── forced open ──▶ Restored
//!     └────── first write ──▶ Lost
//! Lost ────── forced open that allows an inconsistent replica ──▶ Restored
//! ```
//! *Invariants.*
//! - The snapshot is taken while no engine writes, and is kept across interrupted rebuilds.
//! - The snapshot is droppable (one account for each disk, rule 41). The data plane drops it only once the rebuild writes to the
//!   head, and not after a forced open has chosen it.
//! - Without a snapshot, the head counts as unchanged only while the data plane's counters prove it, and so not after the disk was
//!   reopened or the agent restarted.
//! - The region generations describe the rebuilt data, not the restored data. A replica is therefore restored only in the
//!   committed lineage of a forced open, and is no rebuild target until an engine has rewritten its metadata area.
//!
//! *Failures.* A temporary error fails the activation. If the lvstore rejects the snapshot, the rebuild runs without one.

use std::time::Duration;

use addax_facts::VolumeFacts;
use addax_space::DropRank;
use mirror_core::Checkpoint;
use mirror_core::format::{ReplicaState, Superblock};
use serde::Deserialize;
use serde_json::Value;

use super::driver::{Disk, Driver, Reason};
use super::export;
use super::heads::promoted_to;
use super::lvols::{is_dropped, read_superblock, set_rank};
use super::owner::Owner;
use super::record::{Fallback, FallbackContents, ReplicaRecord, snapshot_lvol_name};
use super::requests::{Activation, DesiredHead, HeadRequest};
use super::state::WriteCount;
use crate::error::AgentError;

/// Interval between checks of an unfinished rebuild.
pub(super) const FALLBACK_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Whether a forced open can use the last consistent contents of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FallbackState {
    /// The replica has no unfinished rebuild.
    Unneeded,
    /// The contents are preserved.
    Kept,
    /// The replica has no fallback snapshot, and the rebuild may have written to its head.
    Unknown,
    /// The contents may have been overwritten.
    Lost,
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

/// Returns the facts of the preserved data, with the irreversible facts that the replica has received since (rule 30).
fn restored_facts(preserved: Option<&Value>, latest: Option<&Value>) -> Option<Box<Value>> {
    let mut facts = VolumeFacts::deserialize(preserved?).ok()?;
    facts.inherit(&VolumeFacts::deserialize(latest?).ok()?);
    Some(Box::new(serde_json::json!(facts)))
}

impl<D: Driver> Owner<D> {
    fn is_forced_in(&self, lineage: &str) -> bool {
        self.state.fallback().is_some_and(|fallback| fallback.forced_lineage.as_deref() == Some(lineage))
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
    pub(super) async fn settle_fallback(&mut self, activation: &Activation) -> Result<(), AgentError> {
        let Some(head) = &activation.head else { return Ok(()) };
        if head.member && !self.is_forced_in(&activation.lineage) {
            return Ok(());
        }
        let disk = self.require_disk()?;
        export::drain_all(&*disk, &self.name, self.driver.data_address()).await?;
        self.follow_superblock(&disk).await?;
        if head.member { self.restore_fallback().await } else { self.keep_fallback(&disk).await }
    }

    /// Preserves the contents for the admitted engine's rebuild. With `restore`, chooses them for its forced open instead.
    pub async fn prepare_fallback(
        &mut self,
        epoch: u64,
        instance: &str,
        restore: bool,
    ) -> Result<FallbackState, AgentError> {
        let disk = self.require_disk()?;
        self.check_owner(self.known_record()?, epoch, instance)?;
        if restore {
            self.rank_fallback(&disk, None).await?;
        }
        self.follow_superblock(&disk).await?;
        if !restore {
            self.keep_fallback(&disk).await?;
        }
        // A forced open has drained all earlier engines, so the counters are final.
        let is_unchanged = self.is_unchanged_in_place(&disk).await?;
        let state = match self.state.fallback().map(|fallback| fallback.contents) {
            None => FallbackState::Unneeded,
            Some(FallbackContents::Snapshot(_) | FallbackContents::Restored) => FallbackState::Kept,
            Some(FallbackContents::InPlace) if is_unchanged => FallbackState::Kept,
            Some(FallbackContents::InPlace) => FallbackState::Unknown,
            Some(FallbackContents::Lost) => FallbackState::Lost,
        };
        let mut record = self.known_record()?.clone();
        if restore && let Some(fallback) = &mut record.fallback {
            fallback.forced_lineage = record.lineage.clone().filter(|_| state != FallbackState::Unknown);
            self.save(record).await?;
        }
        Ok(state)
    }

    async fn keep_fallback(&mut self, disk: &D::Disk) -> Result<(), AgentError> {
        match self.state.fallback().map(|fallback| fallback.contents) {
            None => {}
            Some(FallbackContents::Restored) => {
                return Err(AgentError::Forbidden(format!(
                    "replica '{}' cannot be rebuilt, because a forced open has restored its earlier contents; delete it",
                    self.name
                )));
            }
            // A forced open that was never committed may have guaranteed the snapshot.
            Some(_) => return self.rank_fallback(disk, Some(DropRank::LastResort)).await,
        }
        let known = self.known_record()?;
        let superblock = read_superblock(disk, known).await?;
        // A record that was derived from the lvols only guesses which of several heads the replica has served.
        let is_head_known = !known.head_unconfirmed || known.heads.is_empty();
        let is_consistent = is_head_known && !known.is_fresh() && !is_rebuilding(superblock.as_ref());
        let contents = if is_consistent { self.take_fallback_snapshot(disk).await? } else { FallbackContents::Lost };
        if contents == FallbackContents::InPlace {
            self.state.writes_before_rebuild = Some(self.write_count(disk).await?);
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
        self.refresh_snapshots().await;
        Ok(())
    }

    /// Changes the rank of the fallback snapshot, if it still exists.
    async fn rank_fallback(&self, disk: &D::Disk, rank: Option<DropRank>) -> Result<(), AgentError> {
        let record = self.known_record()?;
        let Some(snapshot) = record.fallback_snapshot() else { return Ok(()) };
        let name = snapshot_lvol_name(&self.name, &snapshot);
        match set_rank(disk, &disk.lvol_alias(&name), rank).await {
            Err(_) if is_dropped(disk, &name, record.data_name()).await? => Ok(()),
            ranked => Ok(ranked?),
        }
    }

    async fn write_count(&self, disk: &D::Disk) -> Result<WriteCount, AgentError> {
        let lvol = self.data_lvol(self.known_record()?)?;
        let commands = disk.write_count(&lvol).await?;
        Ok(WriteCount { opening: disk.info().opening, lvol, commands })
    }

    /// Whether the replica has no fallback snapshot, and its head is known to have completed no write of the rebuild.
    async fn is_unchanged_in_place(&self, disk: &D::Disk) -> Result<bool, AgentError> {
        let is_in_place = self.state.fallback().is_some_and(|fallback| fallback.contents == FallbackContents::InPlace);
        Ok(is_in_place && self.state.writes_before_rebuild == Some(self.write_count(disk).await?))
    }

    async fn take_fallback_snapshot(&mut self, disk: &D::Disk) -> Result<FallbackContents, AgentError> {
        let mut record = self.known_record()?.clone();
        let head = self.data_lvol(&record)?.to_string();
        if !disk.info().can_drop {
            return Ok(FallbackContents::InPlace);
        }
        // The snapshot is retained first, so that it is deleted if the agent crashes or the call completes late.
        let snapshot = self.driver.new_uuid();
        record.retained.insert(snapshot);
        self.save(record).await?;
        match disk.snapshot_lvol(&head, &snapshot_lvol_name(&self.name, &snapshot), Some(DropRank::LastResort)).await {
            Ok(_) => Ok(FallbackContents::Snapshot(snapshot)),
            Err(error) if matches!(error.reason, Reason::Unknown | Reason::Busy) => Err(error.into()),
            Err(error) => {
                tracing::warn!(replica = %self.name, %error, "rebuilding without a fallback snapshot");
                Ok(FallbackContents::InPlace)
            }
        }
    }

    /// Returns the replica to the state that a forced open has chosen. Can resume an interrupted attempt.
    async fn restore_fallback(&mut self) -> Result<(), AgentError> {
        let Some(fallback) = self.state.fallback().cloned() else { return Ok(()) };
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

    /// Releases the snapshot if the rebuild has completed, and records its loss if it has been dropped.
    pub(super) async fn check_fallback(&mut self) {
        let Ok(disk) = self.require_disk() else { return };
        if let Err(error) = self.follow_superblock(&disk).await {
            tracing::debug!(replica = %self.name, %error, "cannot check the progress of the rebuild yet");
        }
    }

    async fn follow_superblock(&mut self, disk: &D::Disk) -> Result<(), AgentError> {
        let Some(fallback) = self.state.fallback() else { return Ok(()) };
        let superblock = read_superblock(disk, self.known_record()?).await?;
        let mut next = next_contents(fallback, superblock.as_ref(), self.is_unchanged_in_place(disk).await?);
        if let Some(FallbackContents::Snapshot(snapshot)) = next
            && is_dropped(disk, &snapshot_lvol_name(&self.name, &snapshot), self.known_record()?.data_name()).await?
        {
            tracing::warn!(replica = %self.name, disk = %self.disk, "the disk has dropped the fallback snapshot");
            next = Some(FallbackContents::Lost);
        }
        if next == Some(fallback.contents) { Ok(()) } else { self.set_fallback_contents(next).await }
    }

    async fn set_fallback_contents(&mut self, contents: Option<FallbackContents>) -> Result<(), AgentError> {
        let changed = self.state.fallback().cloned().zip(contents);
        let fallback = changed.map(|(fallback, contents)| Box::new(Fallback { contents, ..fallback }));
        let record = self.known_record()?.clone();
        let snapshot = record.fallback_snapshot();
        self.save(ReplicaRecord { fallback, ..record }).await?;
        if let Some(snapshot) = snapshot
            && self.known_record()?.fallback_snapshot().is_none()
            && let Ok(disk) = self.require_disk()
        {
            let lvol = disk.lvol_alias(&snapshot_lvol_name(&self.name, &snapshot));
            if let Err(error) = disk.abandon(&lvol).await
                && error.reason != Reason::NotFound
            {
                tracing::warn!(replica = %self.name, %error, "the merge of the fallback snapshot will copy whole clusters");
            }
        }
        self.free_retained().await;
        self.publish();
        Ok(())
    }
}
