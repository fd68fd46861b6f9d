//! Queries the agents of disconnected replicas in the background.
//!
//! A call to a dead node takes until its deadline. The owner must not wait for it, because it has to report the loss
//! and receive the verdict meanwhile (the faulty side leaves, rule 34).
//!
//! *Invariants.* At most one query per replica is in flight. Dropping [`Lookups`] cancels them all.
//!
//! *Failures.* A query that fails has no result. The owner starts another one after its backoff.

use std::collections::BTreeSet;

use addax_proto::engine_v1 as pb;
use tokio::task::JoinSet;

use crate::replica::Peers;
use crate::state::DesiredMember;

#[derive(Default)]
pub(super) struct Lookups {
    tasks: JoinSet<(String, Option<pb::Replica>)>,
    replicas: BTreeSet<String>,
}

impl Lookups {
    pub(super) fn start(&mut self, peers: &Peers, member: DesiredMember) {
        if self.replicas.insert(member.replica.clone()) {
            let peers = peers.clone();
            self.tasks.spawn(async move {
                let found = peers.replica(&member).await.ok().flatten();
                (member.replica, found)
            });
        }
    }

    /// Waits until an agent reports a replica. No result is lost if the future is dropped.
    pub(super) async fn next(&mut self) -> pb::Replica {
        while let Some(ended) = self.tasks.join_next().await {
            let Ok((replica, found)) = ended else { continue };
            self.replicas.remove(&replica);
            if let Some(found) = found {
                return found;
            }
        }
        std::future::pending().await
    }
}
