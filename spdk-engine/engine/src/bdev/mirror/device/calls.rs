//! Two-phase agent calls that the state machine completes asynchronously: a begin, which returns the replicas that must
//! take part, and a commit.
//!
//! *Invariants.* Each call gets one response. At most one call is pending per name.
//!
//! *Failures.* If the mirror is destroyed, a call ends without a response. The caller treats the outcome as unknown and
//! consults the membership record. If the agent never follows up, the state machine times out the operation.

use std::collections::BTreeMap;
use std::fmt::Display;

use futures::channel::oneshot;
use mirror_core::{ReplicaId, TreeVersion};

/// A call that waits for the state machine.
enum Waiter<E> {
    Begin(oneshot::Sender<Result<Vec<ReplicaId>, E>>),
    Commit(oneshot::Sender<Result<TreeVersion, E>>),
}

/// Pending calls, by snapshot or head ID.
pub(super) struct Calls<K, E>(BTreeMap<K, Waiter<E>>);

impl<K, E> Default for Calls<K, E> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord + Display, E: Display> Calls<K, E> {
    /// Drops all pending calls without responding.
    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    pub(super) fn begin(&mut self, id: K) -> oneshot::Receiver<Result<Vec<ReplicaId>, E>> {
        let (sender, receiver) = oneshot::channel();
        self.0.insert(id, Waiter::Begin(sender));
        receiver
    }

    pub(super) fn commit(&mut self, id: K) -> oneshot::Receiver<Result<TreeVersion, E>> {
        let (sender, receiver) = oneshot::channel();
        self.0.insert(id, Waiter::Commit(sender));
        receiver
    }

    /// Completes a pending begin with the replicas that may now take part.
    pub(super) fn ready(&mut self, id: &K, members: Vec<ReplicaId>) {
        if let Some(Waiter::Begin(sender)) = self.0.remove(id) {
            let _ = sender.send(Ok(members));
        }
    }

    /// Completes the pending call once the operation has been recorded or has failed.
    pub(super) fn done(&mut self, id: &K, result: Result<TreeVersion, E>) {
        match (self.0.remove(id), result) {
            (Some(Waiter::Begin(sender)), Err(error)) => drop(sender.send(Err(error))),
            (Some(Waiter::Commit(sender)), result) => drop(sender.send(result)),
            // The operation timed out while the agent was working on the replicas.
            (_, Err(error)) => tracing::warn!(name = %id, %error, "operation failed while no call was pending"),
            (_, Ok(version)) => {
                tracing::info!(name = %id, %version, "operation was recorded while no call was pending")
            }
        }
    }
}
