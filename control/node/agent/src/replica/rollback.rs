//! Compares a replica's checkpoint with the membership record whenever its disk is opened (rollback detection, rule
//! 24).
//!
//! An engine makes the same comparison. The comparison in this module also detects a rollback while the volume is
//! detached.
//!
//! *Invariants.* The membership record is read before the superblock, and a checkpoint is added to the membership
//! record only after it is durable on the replica. A replica that was not rolled back therefore never appears older
//! than the record, regardless of what an engine does in between.
//!
//! *Failures.* The comparison is retried until it succeeds. It runs in the background, so no command waits for the API
//! server.

use std::sync::Arc;
use std::time::Duration;

use addax_api::volume::Rollback;
use addax_owner::replica::read_superblock;
use mirror_core::{Checkpoint, RecordError, ReplicaId};
use tokio_util::task::AbortOnDropHandle;

use crate::disk::ReadyDisk;
use crate::membership_store::{MembershipStore, checkpoint_to_api};
use crate::state::ReplicaRecord;

/// Pause before a comparison that failed is repeated.
const RETRY: Duration = Duration::from_secs(2);

/// A comparison in progress. Its result is `None` if the record has no checkpoint for the replica.
pub(super) type Check = AbortOnDropHandle<Option<Rollback>>;

/// Starts the comparison for a disk that has just been opened.
pub(super) fn start(
    membership_store: Arc<dyn MembershipStore>,
    disk: Arc<ReadyDisk>,
    record: ReplicaRecord,
) -> Option<Check> {
    let id = ReplicaId::new(&record.replica).ok()?;
    Some(AbortOnDropHandle::new(tokio::spawn(async move {
        loop {
            match membership_store.read(&record.volume).await {
                Err(RecordError::Unavailable) => {}
                Err(_) => return None,
                Ok(config) => {
                    let confirmed = checkpoint_to_api(*config.checkpoints.get(&id)?);
                    if let Ok(superblock) = read_superblock(&*disk, &record).await {
                        let found = checkpoint_to_api(Checkpoint::of(superblock.as_ref()));
                        return Some(Rollback { found, confirmed });
                    }
                }
            }
            tokio::time::sleep(RETRY).await;
        }
    })))
}

/// Waits for the result of a comparison. Never completes if no comparison is in progress.
pub(super) async fn result(check: &mut Option<Check>) -> Option<Rollback> {
    let Some(running) = check else { return std::future::pending().await };
    let found = running.await.ok().flatten();
    *check = None;
    found
}
