//! The metrics and log lines of reconciles and watches.

use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering};

use kube::runtime::watcher;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use tokio::time::Instant;
use tracing::Instrument;

use crate::queue::Outcome;

/// Name of the histogram of the duration of reconciles.
pub const RECONCILE_SECONDS: &str = "reconcile_seconds";
/// Name of the counter of finished reconciles.
pub const RECONCILES: &str = "reconciles";
/// Name of the counter of interrupted watches.
pub const WATCH_INTERRUPTIONS: &str = "watch_interruptions";

/// The ID that the log lines of the next reconcile share.
static NEXT_ID: AtomicU64 = AtomicU64::new(0);

type Labels<const N: usize> = [(&'static str, String); N];

/// The metrics of a controller. Clones share their values.
#[derive(Clone, Debug)]
pub struct Metrics {
    prefix: &'static str,
    seconds: Family<Labels<1>, Histogram>,
    reconciles: Family<Labels<2>, Counter>,
    interruptions: Family<Labels<1>, Counter>,
}

impl Default for Metrics {
    fn default() -> Self {
        // The buckets range from half a millisecond to about half a minute.
        let histogram: fn() -> Histogram = || Histogram::new(exponential_buckets(0.0005, 4.0, 9));
        Self {
            prefix: "",
            seconds: Family::new_with_constructor(histogram),
            reconciles: Family::default(),
            interruptions: Family::default(),
        }
    }
}

impl Metrics {
    /// The same metrics for a second controller in the process, whose `kind` labels begin with `prefix`.
    pub fn with_prefix(self, prefix: &'static str) -> Self {
        Self { prefix, ..self }
    }

    /// Adds the metrics to a registry. `help` returns the help text for a name.
    pub fn register(&self, registry: &mut Registry, help: fn(&str) -> &'static str) {
        registry.register(RECONCILE_SECONDS, help(RECONCILE_SECONDS), self.seconds.clone());
        registry.register(RECONCILES, help(RECONCILES), self.reconciles.clone());
        registry.register(WATCH_INTERRUPTIONS, help(WATCH_INTERRUPTIONS), self.interruptions.clone());
    }

    /// Runs a reconcile in its own span, and logs and counts its result. A successful reconcile returns the time of the
    /// next one, if any.
    pub async fn observe<E: Display>(
        &self,
        kind: &str,
        name: &str,
        reconcile: impl Future<Output = Result<Option<Instant>, E>>,
        is_conflict: fn(&E) -> bool,
    ) -> Outcome {
        let kind = format!("{}{kind}", self.prefix);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let span = tracing::info_span!("reconcile", id, kind, name);
        let started = Instant::now();
        let result = reconcile.instrument(span.clone()).await;
        let _entered = span.enter();
        let (outcome, label) = match result {
            Ok(next) => (Outcome::Done(next), "done"),
            Err(error) if is_conflict(&error) => {
                tracing::debug!(%error, "conflict; retrying immediately");
                (Outcome::Conflict, "conflict")
            }
            Err(error) => {
                tracing::warn!(%error, "reconcile failed; retrying with backoff");
                (Outcome::Failed, "failed")
            }
        };
        self.seconds.get_or_create(&[("kind", kind.clone())]).observe(started.elapsed().as_secs_f64());
        self.reconciles.get_or_create(&[("kind", kind), ("outcome", label.to_owned())]).inc();
        outcome
    }

    /// Logs and counts an interruption of a watch.
    pub fn interrupted(&self, kind: &str, error: &watcher::Error) {
        match error {
            // The server routinely expires watches.
            watcher::Error::WatchError(status) if status.code == 410 => tracing::debug!(kind, "the watch expired"),
            _ => tracing::warn!(kind, %error, "the watch was interrupted"),
        }
        self.interruptions.get_or_create(&[("kind", format!("{}{kind}", self.prefix))]).inc();
    }
}
