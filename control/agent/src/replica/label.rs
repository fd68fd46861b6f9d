//! Reads and writes a replica's record, and checks a restored record before an engine is admitted (rule 25).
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
//! - The engine that a checked replica admits is also written to a [`BootFile`], which cannot roll back with the disk.
//!
//! *Failures.* While the API server is unreachable, a replica whose record has not been checked admits only the engine
//! in that file (rule 33). After a reboot, it admits none.

use std::time::Duration;

use addax_owner::stores::record_admits;
use mirror_core::RecordError;

use super::owner::ReplicaOwner;
use super::{Promotion, host_nqn, restore};
use crate::disk::ReadyDisk;
use crate::error::{AgentError, blocking};
use crate::state::{self, BootFile, ReplicaRecord, meta_lvol_name};

/// Deadline of reading the membership record for an engine that may be admitted without it.
const OPTIONAL_CHECK_DEADLINE: Duration = Duration::from_millis(200);

/// Identifies a replica on its disk, and the engine that it has admitted.
fn admission(record: &ReplicaRecord) -> String {
    let host = host_nqn(&record.volume, record.activated_epoch, record.incarnation());
    format!("{} {} {} {host}", record.disk, record.lvstore, record.uuid)
}

/// Returns the facts in a label that is not a valid record.
fn facts_in(label: &str) -> Option<Box<serde_json::Value>> {
    let mut label: serde_json::Value = serde_json::from_str(label).ok()?;
    Some(Box::new(label.get_mut("facts")?.take()))
}

impl ReplicaOwner {
    /// Reads the cached record.
    pub(super) async fn load(&mut self) {
        let directory = self.context.directory.clone();
        let name = self.name.clone();
        let cached = blocking(move || state::cached_replica(&directory, &name)).await.ok().flatten();
        self.record = cached.map(|record| ReplicaRecord { disk: self.disk.clone(), ..record });
    }

    /// Reconciles the record with the disk once each time the disk is opened, and writes the label if it is missing or
    /// outdated.
    pub(super) async fn restore(&mut self, disk: &ReadyDisk) -> Result<(), AgentError> {
        if self.restored != Some(disk.opening) {
            let found = self.read_record(disk).await?;
            self.restored = Some(disk.opening);
            match found {
                found if found == self.record => {}
                Some(record) => {
                    tracing::info!(replica = %self.name, disk = %self.disk, from_label = record.labeled, "restored from its disk");
                    if let Err(error) = self.cache(record.clone()).await {
                        tracing::warn!(replica = %self.name, %error, "cannot cache the replica record");
                    }
                    self.record = Some(record);
                }
                None => {
                    tracing::warn!(replica = %self.name, disk = %self.disk, "the disk does not hold the cached replica");
                    super::export::unexport(&disk.plane, &self.name).await?;
                    self.forget().await;
                }
            }
            self.check = self.start_check();
            self.checked = None;
        }
        if let Some(record) = self.record.clone().filter(|_| self.lacks_label()) {
            self.save(record).await?;
        }
        Ok(())
    }

    async fn read_record(&self, disk: &ReadyDisk) -> Result<Option<ReplicaRecord>, AgentError> {
        let client = &disk.plane.client;
        let lvols = client.lvols_of(&disk.store).await?;
        let meta_name = meta_lvol_name(&self.name);
        let meta = lvols.iter().find(|lvol| lvol.name == meta_name);
        let was_opened = match meta {
            Some(meta) => restore::was_opened(disk, meta).await?,
            None => false,
        };
        let text = match meta {
            Some(meta) => client.addax_lvol_get_label(&meta.uuid).await?,
            None => String::new(),
        };
        let label = Some(&text).filter(|text| !text.is_empty());
        let label = label.and_then(|text| state::parse_record(&self.name, text.as_bytes()));
        let cached = self.record.as_ref().filter(|record| record.lvstore == disk.store);
        let mut record = match restore::choose(cached, label.as_ref(), &lvols, was_opened) {
            Some(record) => record.clone(),
            None => match restore::derive(disk, &self.name, label.as_ref().or(cached), &lvols, was_opened).await? {
                // The lvols cannot show the facts, so they are kept even if the rest of the label is unreadable.
                Some(record) if label.is_none() => ReplicaRecord { facts: facts_in(&text).or(record.facts), ..record },
                Some(record) => record,
                None => return Ok(None),
            },
        };
        restore::merge(&mut record, cached, &lvols);
        record.disk = self.disk.clone();
        record.lvstore = disk.store;
        if record.checksums_complete && !disk.had_checksums {
            // The disk has lost its checksum table, and the new one is empty.
            record.checksums_complete = false;
            record.labeled = false;
        }
        restore::describe_unknown_snapshots(disk, &mut record, &lvols).await?;
        Ok(Some(record))
    }

    /// Returns whether the label is older than the record and the disk is open.
    pub(super) fn lacks_label(&self) -> bool {
        let lacks = |record: &ReplicaRecord| !record.labeled && record.meta_lvol().is_some() && !record.deleted;
        self.record.as_ref().is_some_and(lacks) && self.require_disk().is_ok()
    }

    /// Makes a record durable. After a failure the disk is read again, because it may hold either version.
    pub(super) async fn save(&mut self, mut record: ReplicaRecord) -> Result<(), AgentError> {
        self.reshaping.invalidate();
        // The `running` and `deleted` flags are local to this node, so a change to them alone needs no label write.
        let is_local_change = self.record.as_ref().is_some_and(|old| {
            old.labeled && *old == ReplicaRecord { running: old.running, deleted: old.deleted, ..record.clone() }
        });
        if !is_local_change {
            record.sequence = self.record.as_ref().map_or(0, |old| old.sequence).saturating_add(1);
            record.labeled = self.write_label(&record).await;
        }
        match self.cache(record.clone()).await {
            Ok(()) => {}
            Err(error) if record.labeled && !record.deleted => {
                tracing::warn!(replica = %self.name, %error, "cannot cache the replica record");
            }
            Err(error) => {
                self.restored = None;
                return Err(error);
            }
        }
        self.record = Some(record);
        Ok(())
    }

    /// Returns whether the label was written.
    async fn write_label(&self, record: &ReplicaRecord) -> bool {
        let disk = self.require_disk().ok();
        let Some((disk, meta)) = disk.zip(record.meta_lvol()) else { return false };
        let label = ReplicaRecord { labeled: true, ..record.clone() }.to_json();
        let written = disk.plane.client.addax_lvol_set_label(&meta, &label).await;
        written
            .inspect_err(|error| tracing::warn!(replica = %self.name, %error, "cannot write the replica label"))
            .is_ok()
    }

    async fn cache(&self, record: ReplicaRecord) -> Result<(), AgentError> {
        let directory = self.context.directory.clone();
        Ok(blocking(move || state::cache_replica(&directory, &record)).await??)
    }

    /// Drops the record. A cached record that cannot be removed does no harm: the next agent compares it with the disk.
    pub(super) async fn forget(&mut self) {
        self.record = None;
        self.note_admission(false).await;
        let directory = self.context.directory.clone();
        let name = self.name.clone();
        if let Ok(Err(error)) = blocking(move || state::remove_replica(&directory, &name)).await {
            tracing::warn!(replica = %self.name, %error, "cannot remove the cached replica record");
        }
    }

    fn admission_file(&self) -> BootFile {
        self.context.boot_files.file(&format!("admission-{}", self.name))
    }

    /// Notes the engine in the record before it is admitted. `is_checked` tells whether its epoch is known to be the
    /// highest that the replica has admitted.
    pub(super) async fn note_admission(&self, is_checked: bool) {
        let admission = self.record.as_ref().filter(|_| is_checked).map(admission);
        // An outdated file does not match the record, and is not read while it cannot be written.
        if let Err(error) = self.admission_file().put(admission.as_ref()).await {
            tracing::warn!(replica = %self.name, %error, "cannot note which engine the replica admits");
        }
    }

    /// Checks an engine before a record that may be stale admits it. Returns whether the record is current from now on.
    pub(super) async fn check_fence(&self, record: &ReplicaRecord, promotion: &Promotion) -> Result<bool, AgentError> {
        let returns = record.activated_epoch == promotion.epoch && record.incarnation() == promotion.instance;
        if !returns || self.admission_file().read().await != Some(admission(record)) {
            return self.check_membership(promotion).await;
        }
        match tokio::time::timeout(OPTIONAL_CHECK_DEADLINE, self.check_membership(promotion)).await {
            Ok(Err(AgentError::Unavailable(_))) | Err(_) => Ok(false),
            Ok(checked) => checked,
        }
    }

    /// Rejects an engine that the membership record has superseded, and any engine if the Replica object names another
    /// disk. Returns whether there was a membership record to check against; during a recovery there may be none.
    async fn check_membership(&self, promotion: &Promotion) -> Result<bool, AgentError> {
        let name = &self.name;
        let membership_store = &self.context.membership_store;
        let (record, placement) =
            tokio::join!(membership_store.read(&promotion.volume), membership_store.placement(name));
        match (record, placement) {
            (Err(RecordError::Unavailable), _) | (_, Err(RecordError::Unavailable)) => {
                Err(AgentError::Unavailable(format!(
                    "replica '{name}' admits no engine until its agent has read the membership record, and the API server does not respond"
                )))
            }
            (_, Ok((node, disk))) if (&node, &disk) != (&self.context.node, &self.disk) => {
                Err(AgentError::Forbidden(format!(
                    "replica '{name}' belongs on disk {node}/{disk}; disk {}/{} holds a duplicate of it, which is not used",
                    self.context.node, self.disk
                )))
            }
            (Err(RecordError::NotFound), _) => Ok(false),
            (Ok(record), _) => {
                let epoch = record.epoch.0;
                let instance = record.engine_incarnation.as_str();
                if record_admits(&record, promotion.epoch, &promotion.instance) {
                    return Ok(true);
                }
                Err(AgentError::Superseded(format!(
                    "the membership record of replica '{name}' is at epoch {epoch} of engine '{instance}'; epoch {} of '{}' is too old",
                    promotion.epoch, promotion.instance
                )))
            }
        }
    }
}
