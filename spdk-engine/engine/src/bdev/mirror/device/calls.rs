//! Calls of the agent that the core answers in its time: a begin, answered with who is to do its part, and a commit.
//!
//! *Invariants.* Each call is answered once. At most one call waits per name.
//!
//! *When things fail.* A call whose mirror goes away ends without an answer, which its caller takes for one of unknown
//! outcome: the record tells. An agent that says nothing more is not waited for: the core ends what was begun by itself.

use std::collections::BTreeMap;
use std::fmt::Display;

use futures::channel::oneshot;
use mirror_core::{ReplicaId, TreeVersion};

/// What waits for the core.
enum Waiter<E> {
    Begin(oneshot::Sender<Result<Vec<ReplicaId>, E>>),
    Commit(oneshot::Sender<Result<TreeVersion, E>>),
}

/// The calls that wait, by what they are about.
pub(super) struct Calls<K, E>(BTreeMap<K, Waiter<E>>);

impl<K, E> Default for Calls<K, E> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord + Display, E: Display> Calls<K, E> {
    /// Ends all calls without an answer.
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

    /// What was begun has come so far that these members may do their part.
    pub(super) fn ready(&mut self, id: &K, members: Vec<ReplicaId>) {
        if let Some(Waiter::Begin(sender)) = self.0.remove(id) {
            let _ = sender.send(Ok(members));
        }
    }

    /// It is recorded, or there will be no such thing.
    pub(super) fn done(&mut self, id: &K, result: Result<TreeVersion, E>) {
        match (self.0.remove(id), result) {
            (Some(Waiter::Begin(sender)), Err(error)) => drop(sender.send(Err(error))),
            (Some(Waiter::Commit(sender)), result) => drop(sender.send(result)),
            // Its time was over while the agent was busy with the replicas.
            (_, Err(error)) => tracing::warn!(name = %id, %error, "given up while nobody waited"),
            (_, Ok(version)) => tracing::info!(name = %id, %version, "recorded while nobody waited"),
        }
    }
}
