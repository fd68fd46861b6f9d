//! Replicas that are cloned from a snapshot of another replica.
//!
//! These steps create such a replica's lvol as a clone of the snapshot's lvol on the same disk. It is then an ordinary
//! replica. The lvstore tracks the shared clusters, even if either replica is deleted.
//!
//! *Invariants.* The replica record names the source before the lvol is created, and names the lvol once it is
//! complete. An lvol that the record does not name is from an interrupted call: it was never exported, and is
//! recreated. The agent never substitutes an empty lvol for the clone. A clone shares the checksums of its snapshot, so
//! only the snapshot's allocations are checked first (see `allocations`).
//!
//! *Failures.* If the snapshot is missing, nothing is started ([`AgentError::Forbidden`]). If it was deleted after the
//! record was written, or is corrupt, the replica is permanently damaged.

use std::time::Duration;

use addax_proto::engine_v1 as pb;
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use super::registry::Replicas;
use super::requests::{check_name, invalid};
use crate::disk::ReadyDisk;
use crate::error::AgentError;
use crate::state::{ReplicaSource, non_empty, snapshot_lvol_name};

/// Time for which one attempt waits for a busy snapshot, and the pause between its calls.
const BUSY_DEADLINE: Duration = Duration::from_secs(1);
const BUSY_PAUSE: Duration = Duration::from_millis(20);

/// Time for which one attempt waits for the verification of the snapshot. It suffices for a small snapshot.
const VERIFY_WAIT: Duration = Duration::from_millis(200);

/// State of the verification of a linked clone's snapshot.
#[derive(Debug)]
pub(super) enum SourceCheck {
    NotStarted,
    Running(AbortOnDropHandle<Result<(), AgentError>>),
    Intact,
    Corrupt(AgentError),
}

/// Validates the source in a request.
pub(super) fn parse(source: pb::ReplicaSource) -> Result<ReplicaSource, AgentError> {
    if !source.replica.is_empty() {
        check_name("source.replica", &source.replica)?;
    }
    let snapshot = source.snapshot.parse();
    let snapshot = snapshot.map_err(|_| invalid("source.snapshot", &source.snapshot, "must be a UUID"))?;
    Ok(ReplicaSource { replica: non_empty(&source.replica), snapshot })
}

fn alias(disk: &ReadyDisk, replica: &str, snapshot: &Uuid) -> String {
    disk.lvol_alias(&snapshot_lvol_name(replica, snapshot))
}

impl SourceCheck {
    /// Compares the snapshot's allocations in the background, and fails until they are known to be intact (verified
    /// copies, rule 31).
    pub(super) async fn verify(
        &mut self,
        replicas: &Replicas,
        disk: &ReadyDisk,
        source: &ReplicaSource,
    ) -> Result<(), AgentError> {
        let ReplicaSource { replica: Some(replica), snapshot } = source else { return Ok(()) };
        // `clone_lvol` reports a missing snapshot.
        if matches!(self, SourceCheck::NotStarted)
            && replicas.compares_allocations(replica)
            && disk.plane.client.find_bdev(&alias(disk, replica, snapshot)).await?.is_some()
        {
            let task = tokio::spawn(replicas.clone().check_clone_source(replica.clone(), *snapshot));
            *self = SourceCheck::Running(AbortOnDropHandle::new(task));
        }
        let task = match self {
            SourceCheck::NotStarted | SourceCheck::Intact => return Ok(()),
            SourceCheck::Corrupt(error) => return Err(error.clone()),
            SourceCheck::Running(task) => task,
        };
        let running = |_| AgentError::Unavailable(format!("verifying snapshot {snapshot} of replica '{replica}'"));
        let result = tokio::time::timeout(VERIFY_WAIT, task).await.map_err(running)?;
        let result = result.unwrap_or_else(|error| Err(AgentError::Internal(error.to_string())));
        *self = match &result {
            Ok(()) => SourceCheck::Intact,
            Err(error @ AgentError::Damaged(_)) => SourceCheck::Corrupt(error.clone()),
            Err(_) => SourceCheck::NotStarted,
        };
        result
    }
}

/// Creates the lvol of a replica whose record does not name one yet.
pub(super) async fn clone_lvol(name: &str, disk: &ReadyDisk, source: &ReplicaSource) -> Result<Uuid, AgentError> {
    let client = &disk.plane.client;
    let replica = source.replica.as_deref().unwrap_or_default();
    let snapshot = alias(disk, replica, &source.snapshot);
    if client.find_bdev(&snapshot).await?.is_none() {
        let text = format!("lvol {snapshot}, the clone source of replica '{name}', is gone");
        return Err(AgentError::Damaged(text));
    }
    client.bdev_lvol_delete(&disk.lvol_alias(name)).await?;
    // A snapshot is busy while it is being cloned, and many replicas may be waiting for the same backing image.
    let deadline = tokio::time::Instant::now() + BUSY_DEADLINE;
    let lvol = loop {
        match client.bdev_lvol_clone(&snapshot, name, None).await {
            Err(error) if error.is_busy() && tokio::time::Instant::now() < deadline => {
                tokio::time::sleep(BUSY_PAUSE).await
            }
            outcome => break outcome?,
        }
    };
    tracing::info!(replica = name, of = replica, snapshot = %source.snapshot, "cloned from a snapshot");
    Ok(lvol)
}
