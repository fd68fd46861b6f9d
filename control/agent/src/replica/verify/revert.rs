//! Verifies a snapshot before the volume is reverted to it.
//!
//! The regions that a revert changes lose their checksums, so corrupt data in them would reach hosts undetected. Their
//! verification can take longer than the revert may last. It therefore runs in the background before the revert begins.
//!
//! *Invariants.* A result is used for only one attempt, which the ID of its head identifies. A new attempt cancels the
//! verification for the previous one.

use std::time::Duration;

use futures::future::{BoxFuture, FutureExt, Shared};
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use super::{Verifier, locked};
use crate::backup::collect_extents;
use crate::error::AgentError;
use crate::replica::chains::Located;
use crate::replica::owner::Command;
use crate::replica::{Replicas, call_owner};

/// Time for which one call waits for the result. It is shorter than the deadline of a call between agents.
const RESULT_WAIT: Duration = Duration::from_secs(3);

/// A running or finished verification.
pub(super) type Check = Shared<BoxFuture<'static, Result<(), AgentError>>>;

impl Replicas {
    /// Starts or polls the verification for the revert that creates `head`. Returns whether it has finished.
    ///
    /// # Errors
    /// [`AgentError::Damaged`] if the snapshot is corrupt on this replica.
    pub(crate) async fn verify_for_revert(&self, name: &str, snapshot: Uuid, head: Uuid) -> Result<bool, AgentError> {
        self.owner(name)?;
        let start = || {
            let task = AbortOnDropHandle::new(tokio::spawn(self.clone().verify_changes(name.to_owned(), snapshot)));
            let check = task.map(|result| result.unwrap_or_else(|error| Err(AgentError::Internal(error.to_string()))));
            (head, check.boxed().shared())
        };
        let check = {
            let mut checks = locked(&self.verifiers.reverts);
            checks.retain(|replica, (of, _)| self.has(replica) && (replica != name || *of == head));
            checks.entry(name.to_owned()).or_insert_with(start).1.clone()
        };
        tokio::time::timeout(RESULT_WAIT, check).await.map_or(Ok(false), |result| result.map(|()| true))
    }

    /// Verifies the ranges in which a snapshot may differ from the head.
    async fn verify_changes(self, name: String, snapshot: Uuid) -> Result<(), AgentError> {
        let _permit = self.verifiers.checks.acquire().await;
        let Some(verifier) = self.verifier(&name, snapshot).await? else { return Ok(()) };
        let advice = format!(
            "revert to another snapshot or restore a backup; to accept the corrupt data instead, run `addax volume set \
             {} --checksums=false` and revert again",
            verifier.volume
        );
        let verifier = Verifier { advice, ..verifier };
        let handle = &self.owner(&name)?;
        let compare = |first: u64| async move {
            let head = call_owner(handle, |reply| Command::LocateHead { reply }).await?;
            let located = call_owner(handle, |reply| Command::Locate { snapshot, base: None, reply }).await?;
            Located { base: Some(head.lvol), ..located }.compare(first).await
        };
        let extents = match collect_extents(None, compare).await {
            Ok(extents) => extents,
            // An older engine image compares only snapshots.
            Err(error) => {
                tracing::info!(replica = name, %error, "cannot compare the snapshot with the head; verifying all of it");
                self.export_for_job(&name, Some(snapshot)).await?.allocated_extents().await?
            }
        };
        self.verify_extents(&verifier, snapshot, extents).await
    }
}
