//! One generic controller per kind: it takes a key from the queue, plans from the cache, and executes the actions.
//!
//! *Invariants.* There is at most one concurrent reconcile per key, and at most [`CONCURRENT_RECONCILES`] per kind.
//!
//! *Failures.* A conflict is retried immediately. Other errors are retried indefinitely with exponential backoff.

use std::sync::Arc;
use std::time::Duration;

use addax_plan::model::action::{Key, Kind};
use addax_plan::ownership::{Verdict, verdict};
use addax_reconcile::queue::Outcome;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::act::{ActError, Actor};
use crate::clock;
use crate::datastore::Datastore;

/// Maximum number of concurrent reconciles per kind. A reconcile spends most of its time waiting, longest for an agent.
const CONCURRENT_RECONCILES: usize = 32;
/// Time that in-flight reconciles have to finish at shutdown.
const DRAIN: Duration = Duration::from_secs(5);
/// Pause after reconciling a Node or InstanceManager, per replica on the node, capped by `PAUSE_MAX`. These objects list
/// everything on the node, so rewriting them for each of a thousand replicas would cost more than all other objects
/// together.
const PAUSE_PER_REPLICA: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The controllers of all kinds.
pub(crate) struct Controllers {
    store: Arc<Datastore>,
    actor: Actor,
}

impl Controllers {
    pub(crate) fn new(store: Arc<Datastore>, actor: Actor) -> Self {
        Self { store, actor }
    }

    /// Runs the controllers of all kinds until `shutdown`, then lets in-flight reconciles finish.
    pub(crate) async fn run(self: Arc<Self>, shutdown: CancellationToken) {
        let mut controllers = JoinSet::new();
        for kind in Kind::ALL {
            controllers.spawn(self.clone().run_kind(kind, shutdown.clone()));
        }
        controllers.join_all().await;
    }

    async fn run_kind(self: Arc<Self>, kind: Kind, shutdown: CancellationToken) {
        let mut reconciles = JoinSet::new();
        loop {
            tokio::select! {
                biased;
                () = shutdown.cancelled() => break,
                Some(_) = reconciles.join_next() => {}
                key = self.store.queue(kind).next(), if reconciles.len() < CONCURRENT_RECONCILES => {
                    // Most objects belong to other managers. Skip them without a task, a trace or a metric.
                    if self.store.read_now(|observed, now| verdict(observed, &key, now)) == Verdict::NotMine {
                        self.store.queue(kind).done(&key, Outcome::Done(None));
                        tokio::task::coop::consume_budget().await;
                    } else {
                        reconciles.spawn(self.clone().reconcile(key));
                    }
                }
            }
        }
        let drained = async { while reconciles.join_next().await.is_some() {} };
        if tokio::time::timeout(DRAIN, drained).await.is_err() {
            tracing::warn!(kind = kind.as_str(), "abandoning reconciles that did not finish in time");
        }
    }

    /// Reconciles one object and reports the outcome to the queue.
    async fn reconcile(self: Arc<Self>, key: Key) {
        let plan = || self.store.read_now(|observed, now| addax_plan::plan(observed, &key, now));
        let reconcile = async { self.actor.execute(&key, plan).await.map(|requeue_at| requeue_at.map(clock::instant)) };
        let outcome = self.store.metrics.observe(key.kind.as_str(), &key.name, reconcile, ActError::is_conflict).await;
        // The key still counts as running during this pause, so changes that arrive meanwhile are merged into one
        // reconcile.
        if matches!(key.kind, Kind::Node | Kind::InstanceManager) {
            let replicas = self.store.read(|observed| observed.replicas.on_node(&key.name).count());
            tokio::time::sleep(
                PAUSE_PER_REPLICA.saturating_mul(replicas.try_into().unwrap_or(u32::MAX)).min(PAUSE_MAX),
            )
            .await;
        }
        self.store.queue(key.kind).done(&key, outcome);
    }
}
