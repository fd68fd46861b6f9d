//! Deletes snapshots in steps.
//!
//! Deleting a snapshot copies the data of the clusters that it and its child both store in part (ADR 66). The data plane
//! locks both lvols while it copies, so the owner requests one batch at a time between its other commands.
//!
//! *Invariants.*
//! - An lvol is deleted only when less than one batch remains to be copied.
//! - Each batch of a pending deletion is followed by a pause of the same length.
//! - A deletion continues after its caller has timed out. A repeated request waits for the same deletion.
//!
//! *Failures.* A failed step ends the deletion, and its callers receive the error. Copied batches change no content, and
//! the next attempt skips them.

use std::time::Duration;

use uuid::Uuid;

use super::driver::Driver;
use super::owner::Owner;
use super::requests::Reply;
use super::state::Merge;

impl<D: Driver> Owner<D> {
    /// Deletes a snapshot, and replies when the deletion ends. The replica need not have the snapshot.
    pub async fn delete_snapshot(&mut self, snapshot: Uuid, reply: Reply<()>) {
        // An obsolete head may be all that blocks the deletion.
        self.delete_obsolete_heads().await;
        self.start_deletion(snapshot, Some(reply)).await;
        self.free_retained().await;
    }

    /// Starts deleting a snapshot, and replies when the deletion ends.
    pub(super) async fn start_deletion(&mut self, snapshot: Uuid, reply: Option<Reply<()>>) {
        match self.state.merges.iter_mut().find(|merge| merge.snapshot == snapshot) {
            Some(merge) => {
                merge.callers.retain(|caller| !caller.is_canceled());
                merge.callers.extend(reply);
            }
            None => {
                let merge = Merge { snapshot, next: 0, pause: Duration::ZERO, callers: Vec::from_iter(reply) };
                let unfinished = self.advance(merge).await;
                self.state.merges.extend(unfinished);
            }
        }
    }

    /// Abandons the pending deletion of a snapshot that is needed again.
    pub(super) fn cancel_deletion(&mut self, snapshot: &Uuid) {
        self.state.merges.retain(|merge| merge.snapshot != *snapshot);
    }

    /// Performs one step of the oldest pending deletion.
    pub(super) async fn merge_step(&mut self) {
        let Some(merge) = self.state.merges.pop_front() else { return };
        if let Some(unfinished) = self.advance(merge).await {
            self.state.merges.push_front(unfinished);
        }
    }

    async fn advance(&mut self, merge: Merge) -> Option<Merge> {
        let began = self.driver.now();
        let result = match self.deletion_step(&merge.snapshot, merge.next).await {
            Ok(Some(next)) => return Some(Merge { next, pause: self.driver.now().saturating_sub(began), ..merge }),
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
