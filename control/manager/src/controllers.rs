//! One generic controller per kind: it takes a key from the queue, plans from the cache, and executes the actions.
//!
//! *Invariants.* There is at most one concurrent reconcile per key, and at most [`CONCURRENT_RECONCILES`] per kind. Every
//! reconcile reports an outcome to the queue, even if it panics.
//!
//! *Failures.* A conflict is retried immediately. Other errors are retried indefinitely with exponential backoff.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use addax_plan::model::action::{Key, Kind};
use addax_plan::ownership::{Verdict, verdict};
use addax_reconcile::queue::Outcome;
use futures::FutureExt;
use jiff::Timestamp;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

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
#[derive(Debug)]
pub(crate) struct Controllers {
    store: Arc<Datastore>,
    actor: Actor,
    passes: AtomicU64,
}

impl Controllers {
    pub(crate) fn new(store: Arc<Datastore>, actor: Actor) -> Self {
        Self { store, actor, passes: AtomicU64::new(0) }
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
        let mut passes = JoinSet::new();
        loop {
            tokio::select! {
                biased;
                () = shutdown.cancelled() => break,
                Some(_) = passes.join_next() => {}
                key = self.store.queue(kind).next(), if passes.len() < CONCURRENT_RECONCILES => {
                    // Most objects belong to other managers. Skip them without a task, a trace or a metric.
                    if self.store.read(|observed| verdict(observed, &key, Timestamp::now())) == Verdict::NotMine {
                        self.store.queue(kind).done(&key, Outcome::Done(None));
                        tokio::task::coop::consume_budget().await;
                    } else {
                        passes.spawn(self.clone().pass(key));
                    }
                }
            }
        }
        let drained = async { while passes.join_next().await.is_some() {} };
        if tokio::time::timeout(DRAIN, drained).await.is_err() {
            tracing::warn!(kind = kind.as_str(), "abandoning reconciles that did not finish in time");
        }
    }

    /// Reconciles one object and reports the outcome to the queue.
    async fn pass(self: Arc<Self>, key: Key) {
        let id = self.passes.fetch_add(1, Ordering::Relaxed);
        let span = tracing::info_span!("reconcile", id, kind = key.kind.as_str(), name = key.name);
        let begun = Instant::now();
        let result = AssertUnwindSafe(self.reconcile(&key)).catch_unwind().instrument(span.clone()).await;
        let took = begun.elapsed();
        // The key still counts as running during this pause, so changes that arrive meanwhile are merged into one
        // reconcile.
        if matches!(key.kind, Kind::Node | Kind::InstanceManager) {
            let replicas = self.store.read(|observed| observed.replicas.on_node(&key.name).count());
            tokio::time::sleep(
                PAUSE_PER_REPLICA.saturating_mul(replicas.try_into().unwrap_or(u32::MAX)).min(PAUSE_MAX),
            )
            .await;
        }
        let _entered = span.enter();
        let outcome = match result {
            Ok(Ok(requeue_at)) => Outcome::Done(requeue_at.map(clock::instant)),
            Ok(Err(error @ ActError::Conflict { .. })) => {
                tracing::debug!(%error, "conflict; retrying immediately");
                Outcome::Conflict
            }
            Ok(Err(error)) => {
                tracing::warn!(%error, "reconcile failed; retrying with backoff");
                Outcome::Failed
            }
            Err(_) => {
                tracing::error!("reconcile panicked; retrying with backoff");
                Outcome::Failed
            }
        };
        self.store.counters.passed(key.kind, &outcome, took);
        self.store.queue(key.kind).done(&key, outcome);
    }

    async fn reconcile(&self, key: &Key) -> Result<Option<Timestamp>, ActError> {
        self.actor.settle(key).await?;
        let actions = self.store.read(|observed| addax_plan::plan(observed, key, Timestamp::now()));
        if actions.is_empty() {
            return Ok(None);
        }
        tracing::debug!(?actions, "planned");
        self.actor.execute(key, actions).await
    }
}
