//! The [`Owner`] type, and the preconditions that its steps share.

use std::sync::Arc;

use uuid::Uuid;

use super::driver::{Disk, DiskState, Driver, Outage};
use super::record::ReplicaRecord;
use super::state::OwnerState;
use crate::Violation;
use crate::error::AgentError;

/// The owner of one replica. See the [module](super) for its states and an example.
pub struct Owner<D: Driver> {
    pub(super) name: String,
    /// Name of the replica's disk.
    pub(super) disk: String,
    /// Name of this node.
    pub(super) node: String,
    /// The environment.
    pub driver: D,
    /// The volatile state.
    pub state: OwnerState<D::Transfer>,
}

impl<D: Driver> Owner<D> {
    /// Creates the owner of the replica `name`. [`Self::load`] must be its first step.
    pub fn new(name: &str, disk: &str, node: &str, driver: D) -> Self {
        Self { name: name.to_owned(), disk: disk.to_owned(), node: node.to_owned(), driver, state: OwnerState::new() }
    }

    /// Returns the name of the replica.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Checks the state between two requests.
    ///
    /// # Errors
    /// The first invariant that is violated.
    pub fn check_invariants(&self) -> Result<(), Violation> {
        self.state.check_invariants()
    }

    /// Reports the state through the driver.
    pub fn publish(&self) {
        self.driver.publish(&self.state);
    }

    /// Whether the disk was removed from this node with the replica on it.
    pub(super) fn is_released(&self) -> bool {
        matches!(self.driver.disk_state(), DiskState::NotReady(Outage::Released, _))
    }

    /// Returns the state of the disk, which counts as unavailable until the record has been compared with it.
    pub(super) fn disk_now(&self) -> DiskState<D::Disk> {
        match self.driver.disk_state() {
            DiskState::Ready(disk) if self.state.restored != Some(disk.info().opening) => {
                DiskState::NotReady(Outage::Transient, "the replica label has not been read yet".to_owned())
            }
            state => state,
        }
    }

    /// Returns the disk if it is open and the record has been compared with it.
    pub fn require_disk(&self) -> Result<Arc<D::Disk>, AgentError> {
        match self.disk_now() {
            DiskState::Ready(ready) => Ok(ready),
            DiskState::NotReady(_, reason) => Err(AgentError::Unavailable(format!("disk '{}': {reason}", self.disk))),
        }
    }

    /// Returns the disk if the replica is exported under its current opening.
    pub fn exported_disk(&self) -> Option<Arc<D::Disk>> {
        match self.driver.disk_state() {
            DiskState::Ready(disk) if self.state.opening() == Some(disk.info().opening) => Some(disk),
            _ => None,
        }
    }

    /// Returns the record of a replica that exists.
    pub fn known_record(&self) -> Result<&ReplicaRecord, AgentError> {
        let record = self.state.record.as_ref().filter(|record| !record.deleted);
        record.ok_or_else(|| AgentError::NotFound { kind: "replica", name: self.name.clone() })
    }

    /// The replica's data lvol.
    pub(super) fn data_lvol(&self, record: &ReplicaRecord) -> Result<Uuid, AgentError> {
        record.lvol.ok_or_else(|| AgentError::Unavailable(format!("replica '{}' has no lvol yet", self.name)))
    }

    /// Rejects a request from any engine other than the admitted one.
    pub(super) fn check_owner(&self, record: &ReplicaRecord, epoch: u64, instance: &str) -> Result<(), AgentError> {
        if record.activated_epoch == epoch && record.incarnation() == instance {
            return Ok(());
        }
        Err(AgentError::Superseded(format!(
            "replica '{}' has admitted epoch {} of engine '{}'; epoch {epoch} of '{instance}' may not take \
             snapshots, prepare heads or record facts",
            self.name,
            record.activated_epoch,
            record.incarnation()
        )))
    }
}
