//! Deletes snapshots in steps.
//!
//! Deleting a snapshot copies the data of the clusters that it and its child both store in part
//! (ADR 66). The data plane locks both lvols while it copies, so the owner requests one batch at a time between its other
//! commands.
//!
//! *Invariants.*
//! - An lvol is deleted only when less than one batch remains to be copied.
//! - Each batch of a pending deletion is followed by a pause of the same length.
//! - A deletion continues after its caller has timed out. A repeated request waits for the same deletion.
//!
//! *Failures.* A failed step ends the deletion, and its callers receive the error. Copied batches change no content, and
//! the next attempt skips them.

use std::time::{Duration, Instant};

use uuid::Uuid;

use super::owner::{ReplicaOwner, Reply};
use crate::disk::ReadyDisk;
use crate::error::AgentError;
use crate::rpc::RpcError;

/// Size of a batch. It is small because a snapshot request waits for the batch while host I/O is paused.
const BATCH_BYTES: u64 = 8 << 20;

/// A snapshot deletion that needs more steps.
pub(super) struct Merge {
    snapshot: Uuid,
    /// The cluster at which to continue.
    next: u64,
    /// The delay before the next step.
    pub(super) pause: Duration,
    callers: Vec<Reply<()>>,
}

/// Copies one batch from cluster `first` on, or deletes the lvol. Returns the cluster at which to continue, or `None` if
/// the lvol no longer exists.
pub(super) async fn delete_step(disk: &ReadyDisk, lvol: &str, first: u64) -> Result<Option<u64>, AgentError> {
    let client = &disk.plane.client;
    let clusters = BATCH_BYTES.div_ceil(disk.cluster_bytes.max(1));
    match client.addax_lvol_prepare_delete(lvol, first, clusters).await {
        Ok(Some(next)) => return Ok(Some(next)),
        // The snapshot may have received another child meanwhile, so check the earlier clusters again.
        Ok(None) if first > 0 => return Ok(Some(0)),
        Ok(None) => {}
        Err(error) if error.is_unreadable() => {
            return Err(AgentError::Unavailable(format!(
                "lvol {lvol} has unreadable blocks, which `addax events --warnings` names; the deletion continues \
                 after their repair"
            )));
        }
        // For an lvol that is missing or has several children, the deletion decides.
        Err(error @ RpcError::Method { .. }) if !error.is_busy() => {
            tracing::debug!(lvol, %error, "deletion not prepared")
        }
        Err(error) => return Err(error.into()),
    }
    client.bdev_lvol_delete(lvol).await?;
    Ok(None)
}

/// Deletes an lvol, if it exists, without pauses.
pub(super) async fn delete_now(disk: &ReadyDisk, lvol: &str) -> Result<(), AgentError> {
    let mut next = Some(0);
    while let Some(first) = next {
        next = delete_step(disk, lvol, first).await?;
    }
    Ok(())
}

impl ReplicaOwner {
    /// Starts deleting a snapshot, and replies when the deletion ends.
    pub(super) async fn start_deletion(&mut self, snapshot: Uuid, reply: Option<Reply<()>>) {
        match self.merges.iter_mut().find(|merge| merge.snapshot == snapshot) {
            Some(merge) => {
                merge.callers.retain(|caller| !caller.is_closed());
                merge.callers.extend(reply);
            }
            None => {
                let merge = Merge { snapshot, next: 0, pause: Duration::ZERO, callers: Vec::from_iter(reply) };
                let unfinished = self.advance(merge).await;
                self.merges.extend(unfinished);
            }
        }
    }

    /// Abandons the pending deletion of a snapshot that is needed again.
    pub(super) fn cancel_deletion(&mut self, snapshot: &Uuid) {
        self.merges.retain(|merge| merge.snapshot != *snapshot);
    }

    /// Performs one step of the oldest pending deletion.
    pub(super) async fn merge_step(&mut self) {
        let Some(merge) = self.merges.pop_front() else { return };
        if let Some(unfinished) = self.advance(merge).await {
            self.merges.push_front(unfinished);
        }
    }

    async fn advance(&mut self, merge: Merge) -> Option<Merge> {
        let began = Instant::now();
        let result = match self.delete_snapshot(&merge.snapshot, merge.next).await {
            Ok(Some(next)) => return Some(Merge { next, pause: began.elapsed(), ..merge }),
            result => result.map(drop),
        };
        if let Err(error) = &result {
            tracing::warn!(replica = %self.name, snapshot = %merge.snapshot, %error, "cannot delete the snapshot yet");
        }
        for caller in merge.callers {
            let _ = caller.send(result.clone());
        }
        self.refresh_snapshots().await;
        None
    }
}
