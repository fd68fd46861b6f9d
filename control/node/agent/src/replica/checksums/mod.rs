//! Enables or disables the checksums of a replica, and reports their state (ADR 80).
//!
//! The lvstore stores and verifies the checksums. The owner disables them if the volume description says so. Enabling
//! them takes time in proportion to the data, so it is left to a background [`scan`], which needs neither an engine nor a manager.
//!
//! *Invariants.*
//! - A new replica has checksums, so that its first writes are covered. A linked clone inherits the flag of its source.
//! - `checksums_complete` is cleared durably before the flag is cleared, and is set only after a whole scan.
//! - Only the head is ever disabled. Snapshots keep their checksums, because clones of other volumes may share them.
//!
//! *Failures.* A failed step is reported and retried, and the replica keeps serving. An interrupted scan skips the data that
//! has checksums when it starts again.

mod scan;

use addax_owner::replica::Driver;
use addax_proto::engine_v1::{self as pb, ChecksumState};
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use self::scan::Scan;
use super::description::are_requested;
use super::driver::ReplicaOwner;
use crate::disk::ChecksumTable;
use crate::error::AgentError;
use crate::state::ReplicaRecord;

/// Everything that determines the flag of the head and the reported state.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Inputs {
    opening: Uuid,
    head: Uuid,
    table: ChecksumTable,
    is_requested: bool,
    is_complete: bool,
}

impl Inputs {
    fn state(&self) -> (ChecksumState, &str) {
        match &self.table {
            _ if !self.is_requested => (ChecksumState::Disabled, ""),
            ChecksumTable::Missing(why) => (ChecksumState::Unavailable, why),
            _ if self.is_complete => (ChecksumState::Active, ""),
            _ => (ChecksumState::Computing, ""),
        }
    }
}

/// The owner's state for checksums and verifications.
#[derive(Debug, Default)]
pub(super) struct Checksums {
    applied: Option<Inputs>,
    /// Why the current inputs could not be applied.
    pub(super) error: Option<AgentError>,
    computing: Option<AbortOnDropHandle<()>>,
    verification: Option<(pb::SnapshotVerification, AbortOnDropHandle<()>)>,
}

impl Checksums {
    /// Waits for the scan that computes checksums, and returns whether it has completed.
    pub(super) async fn computed(&mut self) -> bool {
        let Some(task) = &mut self.computing else { return std::future::pending().await };
        let result = task.await;
        self.computing = None;
        result.is_ok()
    }

    /// Records the progress of a verification, unless another one has replaced it.
    pub(super) fn record(&mut self, owner: &mut ReplicaOwner, progress: pb::SnapshotVerification) {
        if let Some((known, _)) = self.verification.as_mut().filter(|(known, _)| known.id == progress.id) {
            *known = progress;
        }
        self.publish(owner);
    }

    fn describe(&self) -> Option<pb::ReplicaIntegrity> {
        let (state, message) = match &self.error {
            Some(error) => (ChecksumState::Unavailable, format!("cannot configure its checksums (retrying): {error}")),
            None => self.applied.as_ref().map(Inputs::state).map(|(state, why)| (state, why.to_owned()))?,
        };
        let verification = self.verification.as_ref().map(|(progress, _)| progress.clone());
        Some(pb::ReplicaIntegrity { checksums: state.into(), message, verification })
    }

    fn publish(&self, owner: &mut ReplicaOwner) {
        owner.driver.integrity = self.describe();
        owner.publish();
    }

    /// Brings the flag of the head and the scan up to date. Does nothing if their inputs have not changed.
    pub(super) async fn reconcile(&mut self, owner: &mut ReplicaOwner) {
        let inputs = checksum_inputs(owner);
        if inputs == self.applied && self.error.is_none() {
            return;
        }
        self.computing = None;
        self.error = match &inputs {
            Some(inputs) => self.apply(owner, inputs).await.err(),
            None => None,
        };
        self.applied = inputs;
        self.publish(owner);
    }

    async fn apply(&mut self, owner: &mut ReplicaOwner, inputs: &Inputs) -> Result<(), AgentError> {
        let disk = owner.require_disk()?;
        let (state, _) = inputs.state();
        if inputs.is_complete && state != ChecksumState::Active {
            save_completeness(owner, false).await?;
        }
        if !inputs.is_requested {
            disk.plane.client.addax_lvol_set_checksums(&inputs.head, false).await?;
        }
        if state == ChecksumState::Computing {
            let scan = Scan::new(&owner.driver, 0).compute();
            self.computing = Some(AbortOnDropHandle::new(tokio::spawn(scan)));
        }
        Ok(())
    }

    /// Records that all checksums have been computed.
    pub(super) async fn finish_computing(&mut self, owner: &mut ReplicaOwner) {
        self.error = save_completeness(owner, true).await.err();
        owner.driver.integrity = self.describe();
        owner.driver.measure_disk();
    }

    /// Starts verifying the snapshots, unless the verification with this ID has already started.
    pub(super) fn verify_snapshots(&mut self, owner: &mut ReplicaOwner, id: String, bytes_per_second: u64) {
        if self.verification.as_ref().is_none_or(|(known, _)| known.id != id) {
            let task = tokio::spawn(Scan::new(&owner.driver, bytes_per_second).verify(id.clone()));
            let progress = pb::SnapshotVerification { id, ..pb::SnapshotVerification::default() };
            self.verification = Some((progress, AbortOnDropHandle::new(task)));
            self.publish(owner);
        }
    }
}

fn checksum_inputs(owner: &ReplicaOwner) -> Option<Inputs> {
    let record = owner.known_record().ok()?;
    // Enabling the checksums of a linked clone also affects its source, so that waits for a request.
    let is_linked = record.source.as_ref().is_some_and(|source| source.replica.is_some());
    if is_linked && record.description.is_none() && !record.checksums_complete {
        return None;
    }
    Some(Inputs {
        opening: owner.state.opening()?,
        head: record.lvol?,
        table: Some(owner.driver.checksum_table()).filter(|table| *table != ChecksumTable::Unknown)?,
        is_requested: are_requested(record.description.as_deref()),
        is_complete: record.checksums_complete,
    })
}

async fn save_completeness(owner: &mut ReplicaOwner, checksums_complete: bool) -> Result<(), AgentError> {
    let record = owner.known_record()?.clone();
    owner.save(ReplicaRecord { checksums_complete, ..record }).await
}
