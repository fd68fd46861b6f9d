//! Fences a replica, and admits an engine (single session, rule 13).
//!
//! *Invariants.*
//! - Fencing proceeds in this order: validate, end and drain all sessions, persist the engine's epoch and incarnation
//!   ID, admit the new host. A crash between any two steps leaves either no host admitted, or the old host with the old
//!   record.
//! - A fence request that expects another boot ID changes nothing, because the engine must first learn what may have
//!   been lost (acknowledgement, rule 1).
//! - A fence request for the same epoch and incarnation ID also drains existing sessions, so every session starts with
//!   no I/O in flight.
//! - The session of an engine whose node was revoked is ended, and the allow-list is emptied. The record does not change.
//!
//! *Failures.* After a failure, the replica may admit no host until it is fenced again.

use std::sync::Arc;

use addax_facts::VolumeFacts;

use super::driver::{Disk, Driver};
use super::export;
use super::heads::promoted_to;
use super::lvols::{fit, set_rank};
use super::owner::Owner;
use super::record::ReplicaRecord;
use super::requests::Activation;
use super::state::{Access, ExportState, Fence};
use crate::error::AgentError;
use crate::stores::replaces_facts;

/// A replica that is drained and has persisted the epoch of a new engine. [`Owner::admit`] requires this value.
#[derive(Debug)]
#[must_use]
pub struct Fenced<T> {
    disk: Arc<T>,
    activation: Activation,
    idle_ns: u64,
}

impl<D: Driver> Owner<D> {
    /// Returns the record, unless it shows that the engine cannot be admitted.
    pub fn check_activation(&self, activation: &Activation) -> Result<ReplicaRecord, AgentError> {
        if let ExportState::Damaged(reason) = &self.state.export {
            return Err(AgentError::Damaged(reason.clone()));
        }
        let not_found = || AgentError::NotFound { kind: "replica", name: self.name.clone() };
        let record = self.state.record.clone().filter(|record| !record.deleted).ok_or_else(not_found)?;
        if record.volume != activation.volume {
            let text =
                format!("replica '{}' is of volume '{}', not of '{}'", self.name, record.volume, activation.volume);
            return Err(AgentError::Forbidden(text));
        }
        // A record that was derived from the lvols has no incarnation ID, so it accepts any engine of its epoch.
        let same = record.activated_epoch == activation.epoch && record.activated_incarnation.is_some();
        let other = record.incarnation() != activation.instance || record.lineage.as_ref() != Some(&activation.lineage);
        if record.activated_epoch > activation.epoch || (same && other) {
            return Err(AgentError::Superseded(format!(
                "replica '{}' has admitted epoch {} of engine '{}' (lineage '{}'); epoch {} of '{}' is too old",
                self.name,
                record.activated_epoch,
                record.incarnation(),
                record.lineage.as_deref().unwrap_or_default(),
                activation.epoch,
                activation.instance
            )));
        }
        Ok(record)
    }

    /// Ends all sessions, and persists the epoch and the head of a new engine. No host is admitted afterwards.
    pub async fn fence(&mut self, activation: Activation) -> Result<Fenced<D::Disk>, AgentError> {
        self.check_activation(&activation)?;
        let disk = self.require_disk()?;
        self.settle().await;
        // Check again, because `settle` may have restored the record from the disk or found the replica damaged.
        let record = self.check_activation(&activation)?;
        let instance = self.exported_disk().map(|disk| self.driver.boot_id(&disk)).unwrap_or_default();
        if activation.expected.as_ref().is_some_and(|expected| *expected != instance) {
            let text = format!("replica '{}' has the boot ID '{instance}', not {:?}", self.name, activation.expected);
            return Err(AgentError::Unavailable(text));
        }
        match &self.state.export {
            ExportState::Running { .. } => {}
            ExportState::Stopped => {
                return Err(AgentError::Forbidden(format!("replica '{}' is stopped; start it first", self.name)));
            }
            ExportState::Waiting(reason) => return Err(AgentError::Unavailable(reason.clone())),
            ExportState::Damaged(reason) => return Err(AgentError::Damaged(reason.clone())),
        }
        let fence = match self.state.fence {
            Fence::Current => Fence::Current,
            Fence::MayBeStale => self.check_fence(&record, &activation).await?,
        };
        self.settle_fallback(&activation).await?;
        let record = self.known_record()?.clone();
        let mut next = ReplicaRecord {
            activated_epoch: activation.epoch,
            activated_incarnation: Some(activation.instance.clone()),
            activated_by: activation.caller.clone(),
            lineage: Some(activation.lineage.clone()),
            ..record.clone()
        };
        let changes = match &activation.head {
            Some(desired) => promoted_to(&mut next, desired, activation.epoch)?,
            None => false,
        };
        if changes && let Some(head) = next.lvol {
            // A record that was derived from the lvols has the size of one head, and an interrupted expansion may have
            // left another head smaller.
            fit(&*disk, head, next.size).await?;
            set_rank(&*disk, &head.to_string(), None).await?;
        }
        // Drain before persisting the epoch, so that no write of an older engine can land once the new epoch is
        // durable.
        if !injected!(FenceWithoutDrain) {
            export::drain_all(&*disk, &self.name, self.driver.data_address()).await?;
        }
        // Measure while no host is admitted, so that no older engine can renew its read lease afterwards.
        let idle_ns = export::idle_ns(&*disk, &self.name).await;
        if !changes && next.head != record.head && !record.is_fresh() {
            // The replica missed a revert. Its rebuild writes blocks that the head's parent may already have.
            self.state.tree.unchecked.insert(next.data_name().to_owned());
        }
        let is_new = next != record;
        if is_new {
            self.save(next).await?;
        }
        if is_new || fence != self.state.fence {
            self.note_admission(fence).await;
        }
        self.state.fence = fence;
        if changes {
            self.reexport().await?;
        }
        self.release_former_heads(&disk).await?;
        Ok(Fenced { disk, activation, idle_ns })
    }

    /// Admits the engine that has just fenced the replica. Returns the nanoseconds for which the replica was idle before.
    pub async fn admit(&mut self, fenced: Fenced<D::Disk>, keys: &<D::Disk as Disk>::Keys) -> Result<u64, AgentError> {
        let Fenced { disk, activation, idle_ns } = fenced;
        let host = D::host_nqn(&activation.volume, activation.epoch, &activation.instance);
        self.state.access = Access::Allowed;
        disk.add_host(&self.name, &host, keys).await?;
        tracing::info!(replica = %self.name, epoch = activation.epoch, instance = %activation.instance, "promoted");
        self.publish();
        Ok(idle_ns)
    }

    /// Stores the facts that the admitted engine records (irreversible facts, rule 30).
    pub async fn record_facts(&mut self, instance: &str, facts: &VolumeFacts) -> Result<(), AgentError> {
        self.require_disk()?;
        let record = self.known_record()?.clone();
        self.check_owner(&record, facts.epoch, instance)?;
        if replaces_facts(record.facts_version(), facts) {
            self.save(ReplicaRecord { facts: Some(Box::new(serde_json::json!(facts))), ..record }).await?;
            self.publish();
        }
        Ok(())
    }

    /// Whether the export may still admit an engine of a revoked node. Only the record of an exported replica has been
    /// compared with its disk, and an older one may name an earlier engine.
    pub(super) fn admits_revoked(&self) -> bool {
        let key = self.state.record.as_ref().and_then(|record| record.activated_by.as_ref());
        self.state.access == Access::Allowed
            && self.state.opening().is_some()
            && key.is_some_and(|key| self.driver.is_revoked(key))
    }

    /// Ends the session of a revoked node's engine, which leaves the export as a restart of the data plane does (single
    /// session, rule 13).
    pub(super) async fn shut_out_revoked(&mut self) {
        if !self.admits_revoked() {
            return;
        }
        let Ok(disk) = self.require_disk() else { return };
        match export::drain_all(&*disk, &self.name, self.driver.data_address()).await {
            Ok(()) => {
                self.state.access = Access::Revoked;
                self.publish();
                tracing::info!(replica = %self.name, "the node of the last engine was revoked, so no host is admitted");
            }
            Err(error) => tracing::warn!(replica = %self.name, %error, "cannot end the session of a revoked node yet"),
        }
    }
}
