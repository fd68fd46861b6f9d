//! Replicas whose data begins as a snapshot of another one.
//!
//! *What it is.* The owner's steps that make the lvol of such a replica: a clone of the lvol of that snapshot, on the
//! same disk. From then on it is a replica like any; what the two share is the disk's to know, also when either of them
//! goes.
//!
//! *Invariants.* The record says what the data begins as before the lvol is made, and names the lvol after it is whole.
//! One that the record does not name yet is of a call that did not end: it was never exported, and is made again. It is
//! never replaced by an empty one.
//!
//! *When things fail.* Without the snapshot nothing is begun ([`AgentError::Forbidden`]). When it has gone since the
//! record was made the replica is damaged, for good.

use addax_proto::engine_v1 as pb;
use uuid::Uuid;

use super::owner::Owner;
use super::{check_name, invalid};
use crate::disk::ReadyDisk;
use crate::error::AgentError;
use crate::state::{ReplicaSource, snapshot_lvol_name};

/// Takes a request's words.
pub(super) fn parse(source: pb::ReplicaSource) -> Result<ReplicaSource, AgentError> {
    if !source.replica.is_empty() {
        check_name("source.replica", &source.replica)?;
    }
    let snapshot = source.snapshot.parse();
    let snapshot = snapshot.map_err(|_| invalid("source.snapshot", &source.snapshot, "a UUID is allowed"))?;
    Ok(ReplicaSource { replica: source.replica, snapshot })
}

fn alias(disk: &ReadyDisk, source: &ReplicaSource) -> String {
    disk.lvol_alias(&snapshot_lvol_name(&source.replica, &source.snapshot))
}

impl Owner {
    /// Refuses a snapshot that is not there.
    pub(super) async fn check_source(&self, disk: &ReadyDisk, source: &ReplicaSource) -> Result<(), AgentError> {
        let ReplicaSource { replica, snapshot } = source;
        if replica.is_empty() {
            // It is copied from elsewhere.
            return Ok(());
        }
        if disk.plane.client.find_bdev(&alias(disk, source)).await?.is_some() {
            return Ok(());
        }
        let text = format!("replica '{replica}' has no snapshot {snapshot} on the disk of replica '{}'", self.name);
        Err(AgentError::Forbidden(text))
    }

    /// Makes the lvol of a replica whose record names none yet.
    pub(super) async fn clone_lvol(
        &self,
        disk: &ReadyDisk,
        source: &ReplicaSource,
        size: u64,
    ) -> Result<Uuid, AgentError> {
        let client = &disk.plane.client;
        let snapshot = alias(disk, source);
        if client.find_bdev(&snapshot).await?.is_none() {
            let text = format!("lvol {snapshot}, as which replica '{}' was to begin, is gone", self.name);
            return Err(AgentError::Damaged(text));
        }
        client.bdev_lvol_delete(&disk.lvol_alias(&self.name)).await?;
        let lvol = client.bdev_lvol_clone(&snapshot, &self.name).await?;
        self.fit(disk, lvol, size).await?;
        tracing::info!(replica = %self.name, of = source.replica, snapshot = %source.snapshot, "began as a snapshot");
        Ok(lvol)
    }
}
