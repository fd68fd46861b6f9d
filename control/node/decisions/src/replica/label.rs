//! Reads and writes a replica's record, and checks a restored record before an engine is admitted (self-describing
//! disks, rule 25).
//!
//! The record is stored as the label of the replica's meta lvol (the lvol that holds its metadata area), and cached in
//! the agent's state directory. A replica has no meta lvol while it is being created, and then only the cache has the
//! record.
//!
//! *Invariants.*
//! - A saved record is durable in the label or in the cache. A failed label write is retried until it succeeds.
//! - After each opening of the disk the record is the one that [`restore::choose`] or [`restore::derive`] returns.
//! - A record that this process did not create may be stale, because its disk or its node may have been restored from
//!   an older image, or the disk may be a duplicate. Before the replica first admits an engine under such a record, the
//!   agent therefore reads the membership record and the Replica object, and checks the engine's epoch and the
//!   replica's placement against them.
//! - The engine that a checked replica admits is also written to the admission file, which cannot roll back with the disk.
//!
//! *Failures.* While the API server is unreachable, a replica whose record has not been checked admits only the engine
//! in that file (a majority keeps serving, rule 33). After a reboot, it admits none.

use std::time::Duration;

use mirror_core::RecordError;

use super::driver::{Disk, Driver};
use super::owner::Owner;
use super::record::{ReplicaRecord, meta_lvol_name};
use super::requests::Activation;
use super::restore;
use super::state::Fence;
use crate::error::AgentError;
use crate::stores::record_admits;

/// Deadline of reading the membership record for an engine that may be admitted without it.
const OPTIONAL_CHECK_DEADLINE: Duration = Duration::from_millis(200);

/// Identifies a replica on its disk, and the engine that it has admitted.
fn admission<D: Driver>(record: &ReplicaRecord) -> String {
    let host = D::host_nqn(&record.volume, record.activated_epoch, record.incarnation());
    format!("{} {} {} {host}", record.disk, record.lvstore, record.uuid)
}

/// Returns the facts in a label that is not a valid record.
fn facts_in(label: &str) -> Option<Box<serde_json::Value>> {
    let mut label: serde_json::Value = serde_json::from_str(label).ok()?;
    Some(Box::new(label.get_mut("facts")?.take()))
}

impl<D: Driver> Owner<D> {
    /// Reads the cached record.
    pub async fn load(&mut self) {
        let cached = self.driver.cached_record().await;
        self.state.record = cached.map(|record| ReplicaRecord { disk: self.disk.clone(), ..record });
    }

    /// Reconciles the record with the disk once each time the disk is opened, and writes the label if it is missing or
    /// outdated.
    pub(super) async fn restore(&mut self, disk: &D::Disk) -> Result<(), AgentError> {
        if self.state.restored != Some(disk.info().opening) {
            let found = self.read_record(disk).await?;
            self.state.restored = Some(disk.info().opening);
            match found {
                found if found == self.state.record => {}
                Some(record) => {
                    tracing::info!(replica = %self.name, disk = %self.disk, from_label = record.labeled, "restored from its disk");
                    if let Err(error) = self.driver.cache_record(record.clone()).await {
                        tracing::warn!(replica = %self.name, %error, "cannot cache the replica record");
                    }
                    self.state.record = Some(record);
                }
                None => {
                    tracing::warn!(replica = %self.name, disk = %self.disk, "the disk does not hold the cached replica");
                    disk.delete_export(&self.name).await?;
                    self.forget().await;
                }
            }
            let restored = self.require_disk().ok().zip(self.state.record.clone());
            self.driver.check_rollback(restored);
        }
        if let Some(record) = self.state.record.clone().filter(|_| self.lacks_label()) {
            self.save(record).await?;
        }
        Ok(())
    }

    async fn read_record(&self, disk: &D::Disk) -> Result<Option<ReplicaRecord>, AgentError> {
        let lvols = disk.lvols().await?;
        let meta_name = meta_lvol_name(&self.name);
        let meta = lvols.iter().find(|lvol| lvol.name == meta_name);
        let was_opened = match meta {
            Some(meta) => restore::was_opened(disk, meta).await?,
            None => false,
        };
        let text = match meta {
            Some(meta) => disk.label(&meta.uuid).await?,
            None => String::new(),
        };
        let label = Some(&text).filter(|text| !text.is_empty());
        let label = label.and_then(|text| ReplicaRecord::parse(&self.name, text.as_bytes()));
        let cached = self.state.record.as_ref().filter(|record| record.lvstore == disk.info().store);
        let mut record = match restore::choose(cached, label.as_ref(), &lvols, was_opened) {
            Some(record) => record.clone(),
            None => {
                match restore::derive(&self.driver, disk, &self.name, label.as_ref().or(cached), &lvols, was_opened)
                    .await?
                {
                    // The lvols cannot show the facts, so they are kept even if the rest of the label is unreadable.
                    Some(record) if label.is_none() => {
                        ReplicaRecord { facts: facts_in(&text).or(record.facts), ..record }
                    }
                    Some(record) => record,
                    None => return Ok(None),
                }
            }
        };
        restore::merge(&mut record, cached, &lvols);
        record.disk = self.disk.clone();
        record.lvstore = disk.info().store;
        if record.checksums_complete && !disk.info().had_checksums {
            // The disk has lost its checksum table, and the new one is empty.
            record.checksums_complete = false;
            record.labeled = false;
        }
        D::describe_snapshots(disk, &mut record, &lvols).await?;
        Ok(Some(record))
    }

    /// Returns whether the label is older than the record and the disk is open.
    pub(super) fn lacks_label(&self) -> bool {
        let lacks = |record: &ReplicaRecord| !record.labeled && record.meta_lvol().is_some() && !record.deleted;
        self.state.record.as_ref().is_some_and(lacks) && self.require_disk().is_ok()
    }

    /// Makes a record durable. After a failure the disk is read again, because it may hold either version.
    pub async fn save(&mut self, mut record: ReplicaRecord) -> Result<(), AgentError> {
        self.state.tree.is_outdated = true;
        self.state.has_lowered_epoch |=
            self.state.record.as_ref().is_some_and(|old| old.activated_epoch > record.activated_epoch);
        // The `running` and `deleted` flags are local to this node, so a change to them alone needs no label write.
        let is_local_change = self.state.record.as_ref().is_some_and(|old| {
            old.labeled && *old == ReplicaRecord { running: old.running, deleted: old.deleted, ..record.clone() }
        });
        if !is_local_change {
            record.sequence = self.state.record.as_ref().map_or(0, |old| old.sequence).saturating_add(1);
            record.labeled = self.write_label(&record).await;
        }
        match self.driver.cache_record(record.clone()).await {
            Ok(()) => {}
            Err(error) if record.labeled && !record.deleted => {
                tracing::warn!(replica = %self.name, %error, "cannot cache the replica record");
            }
            Err(error) => {
                self.state.restored = None;
                return Err(error);
            }
        }
        self.state.record = Some(record);
        Ok(())
    }

    /// Returns whether the label was written.
    async fn write_label(&self, record: &ReplicaRecord) -> bool {
        let disk = self.require_disk().ok();
        let Some((disk, meta)) = disk.zip(record.meta_lvol()) else { return false };
        let label = ReplicaRecord { labeled: true, ..record.clone() }.to_json();
        let written = disk.set_label(&meta, &label).await;
        written
            .inspect_err(|error| tracing::warn!(replica = %self.name, %error, "cannot write the replica label"))
            .is_ok()
    }

    /// Drops the record. A cached record that cannot be removed does no harm: the next agent compares it with the disk.
    pub(super) async fn forget(&mut self) {
        self.state.record = None;
        self.note_admission(Fence::MayBeStale).await;
        if let Err(error) = self.driver.remove_cached_record().await {
            tracing::warn!(replica = %self.name, %error, "cannot remove the cached replica record");
        }
    }

    /// Notes the engine in the record before it is admitted, if its epoch is known to be current.
    pub(super) async fn note_admission(&self, fence: Fence) {
        let admission = self.state.record.as_ref().filter(|_| fence == Fence::Current).map(admission::<D>);
        // An outdated file does not match the record, and is not read while it cannot be written.
        if let Err(error) = self.driver.set_admission(admission).await {
            tracing::warn!(replica = %self.name, %error, "cannot note which engine the replica admits");
        }
    }

    /// Checks an engine before a record that may be stale admits it. Returns what is known about the record from now on.
    pub(super) async fn check_fence(
        &self,
        record: &ReplicaRecord,
        activation: &Activation,
    ) -> Result<Fence, AgentError> {
        let returns = record.activated_epoch == activation.epoch && record.incarnation() == activation.instance;
        if !returns || self.driver.admission().await != Some(admission::<D>(record)) {
            return self.check_membership(activation, None).await;
        }
        match self.check_membership(activation, Some(OPTIONAL_CHECK_DEADLINE)).await {
            Err(AgentError::Unavailable(_)) => Ok(Fence::MayBeStale),
            checked => checked,
        }
    }

    /// Rejects an engine that the membership record has superseded, and any engine if the Replica object names another
    /// disk. The record stays in doubt if there is no membership record, as may happen during a recovery.
    async fn check_membership(&self, activation: &Activation, deadline: Option<Duration>) -> Result<Fence, AgentError> {
        let name = &self.name;
        let (record, placement) = self.driver.read_membership(&activation.volume, deadline).await;
        match (record, placement) {
            (Err(RecordError::Unavailable), _) | (_, Err(RecordError::Unavailable)) => {
                Err(AgentError::Unavailable(format!(
                    "replica '{name}' admits no engine until its agent has read the membership record, and the API server does not respond"
                )))
            }
            (_, Ok((node, disk))) if (&node, &disk) != (&self.node, &self.disk) => Err(AgentError::Forbidden(format!(
                "replica '{name}' belongs on disk {node}/{disk}; disk {}/{} holds a duplicate of it, which is not used",
                self.node, self.disk
            ))),
            (Err(RecordError::NotFound), _) => Ok(Fence::MayBeStale),
            (Ok(record), _) => {
                let epoch = record.epoch.0;
                let instance = record.engine_incarnation.as_str();
                if record_admits(&record, activation.epoch, &activation.instance) || injected!(StaleRecordTrusted) {
                    return Ok(Fence::Current);
                }
                Err(AgentError::Superseded(format!(
                    "the membership record of replica '{name}' is at epoch {epoch} of engine '{instance}'; epoch {} of '{}' is too old",
                    activation.epoch, activation.instance
                )))
            }
        }
    }
}
