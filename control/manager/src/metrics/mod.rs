//! Metrics for Prometheus: what this manager does, and how the objects are that its node owns.
//!
//! *Invariants.* Every object has one owner, so the sum over all managers counts each once, and nothing is lost while
//! ownership moves for longer than a lease. [`METRICS`] names all there are; the page of the documentation is made from
//! it. At rest nothing is counted or computed: the state of objects is looked at when somebody asks.
//!
//! *When things fail.* An address that cannot be had is tried again ([`serve`]); the manager does its work without.

mod cluster;
mod io;
mod serve;

use std::time::Duration;

use addax_plan::model::action::Kind;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

pub use serve::MetricsConfig;
pub(crate) use serve::serve;

use crate::queue::Outcome;

/// What all names begin with.
const PREFIX: &str = "addax";

/// A metric that exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MetricInfo {
    /// Its name without the prefix, and for counters without `_total`.
    pub name: &'static str,
    /// `gauge`, `counter` or `histogram`.
    pub type_: &'static str,
    /// Its labels.
    pub labels: &'static str,
    /// What it says.
    pub help: &'static str,
}

const fn metric(name: &'static str, type_: &'static str, labels: &'static str, help: &'static str) -> MetricInfo {
    MetricInfo { name, type_, labels, help }
}

const RECONCILE_SECONDS: &str = "reconcile_seconds";
const RECONCILES: &str = "reconciles";
const WATCH_INTERRUPTIONS: &str = "watch_interruptions";

/// Every metric, in the order of the page.
pub const METRICS: &[MetricInfo] = &[
    metric(
        "volume_robustness",
        "gauge",
        "volume, robustness",
        "1 for what the volume is: healthy, degraded, faulted or unknown",
    ),
    metric("volume_attached", "gauge", "volume", "1 while hosts can connect"),
    metric("volume_size_bytes", "gauge", "volume", "size as hosts see it"),
    metric("volume_used_bytes", "gauge", "volume", "space that one replica occupies, including snapshots"),
    metric("volume_replicas_in_sync", "gauge", "volume", "copies that have every acknowledged write"),
    metric("volume_replicas_desired", "gauge", "volume", "copies that it should have"),
    metric("volume_recovery_hold", "gauge", "volume", "1 while its record is in doubt, so that nothing is opened"),
    metric("volume_snapshots", "gauge", "volume", "snapshots that were taken and can be used"),
    metric(
        "volume_snapshots_bytes",
        "gauge",
        "volume",
        "what its snapshots alone hold, on the copy where that is most",
    ),
    metric(
        "volume_io_seconds",
        "histogram",
        "volume, op",
        "how long reads and writes take in the engine; the rate of its sum is the mean queue depth",
    ),
    metric("volume_io_bytes", "counter", "volume, op", "bytes read and written"),
    metric("volume_io_errors", "counter", "volume", "commands that failed"),
    metric(
        "replica_io_seconds",
        "histogram",
        "volume, replica, op",
        "how long reads and writes take as the engine sees a copy; the rate of its sum is the mean queue depth",
    ),
    metric("replica_io_bytes", "counter", "volume, replica, op", "bytes read and written"),
    metric("replica_io_errors", "counter", "volume, replica", "commands that failed"),
    metric("rebuild_copied_bytes", "gauge", "volume, replica", "bytes that a rebuild has dealt with"),
    metric("rebuild_total_bytes", "gauge", "volume, replica", "bytes that it has to deal with"),
    metric("recurring_job_failed", "gauge", "job, volume", "1 when the latest run has failed on the volume"),
    metric(
        "recurring_job_last_run_timestamp_seconds",
        "gauge",
        "job",
        "when the latest run was due, in seconds since 1970",
    ),
    metric("node_ready", "gauge", "node", "1 while its manager and its agent answer"),
    metric("disk_ready", "gauge", "node, disk", "1 while the disk can be used"),
    metric("disk_snapshots_bytes", "gauge", "node, disk", "space that snapshots occupy"),
    metric("disk_capacity_bytes", "gauge", "node, disk", "size of the disk"),
    metric("disk_available_bytes", "gauge", "node, disk", "free space of the disk"),
    metric("disk_scheduled_bytes", "gauge", "node, disk", "what is promised to copies"),
    metric("objects", "gauge", "kind", "objects that the manager sees, whoever owns them"),
    metric("queue_ready", "gauge", "kind", "objects that wait for a pass"),
    metric("queue_delayed", "gauge", "kind", "objects that are to be looked at again at some time"),
    metric(RECONCILE_SECONDS, "histogram", "kind", "how long passes take"),
    metric(
        RECONCILES,
        "counter",
        "kind, outcome",
        "passes that ended: done, conflict (repeated at once), failed (repeated later)",
    ),
    metric(WATCH_INTERRUPTIONS, "counter", "kind", "watches of the API server that were interrupted"),
];

fn help(name: &str) -> &'static str {
    METRICS.iter().find(|info| info.name == name).map_or("", |info| info.help)
}

/// The page of the documentation that lists all metrics.
pub fn reference() -> String {
    let mut page = String::from(
        "# Metrics\n\n\
         Each manager serves its metrics for Prometheus under `/metrics`. In a local cluster that is port 9808 of the \
         node's address\n(`metricsPort` in `cluster.json`); `addax manager --metrics IP:PORT` gives another one, `--metrics \
         off` none. There is neither\nTLS nor a password: keep it on an address that only the monitoring reaches.\n\n\
         ```\ncurl http://127.0.0.1:9808/metrics\n```\n\n\
         A manager tells of the objects that its node owns, so ask all of them; each object is told of once.\n\
         `sum by (robustness) (addax_volume_robustness)` counts volumes.\n\n\
         | Metric | Type | Labels | |\n|---|---|---|---|\n",
    );
    for info in METRICS {
        let end = if info.type_ == "counter" { "_total" } else { "" };
        page += &format!("| `{PREFIX}_{}{end}` | {} | {} | {} |\n", info.name, info.type_, info.labels, info.help);
    }
    page += "\nAlerts that rest on these are in `deploy/monitoring/alerts.yaml`, a Grafana dashboard beside them. `addax top` shows \
        the I/O of\nvolumes in a terminal. Counters of I/O begin anew with every engine; a stock data plane has none.\n\n\
        With `OTEL_EXPORTER_OTLP_ENDPOINT` set (gRPC), a manager sends a trace of each pass to that OpenTelemetry \
        collector.\n`ADDAX_LOG_FORMAT=json` makes logs JSON; the lines of a pass share its `id`.\n\n\
             This page is made from the program\'s own table: `ADDAX_RECORD=1 cargo test -p addax-manager metrics`.\n";
    page
}

type Labels<const N: usize> = [(&'static str, &'static str); N];

/// What is counted as it happens.
#[derive(Debug)]
pub(crate) struct Counters {
    seconds: Family<Labels<1>, Histogram>,
    passes: Family<Labels<2>, Counter>,
    interruptions: Family<Labels<1>, Counter>,
}

impl Default for Counters {
    fn default() -> Self {
        // From half a millisecond to the half minute after which an agent's call is given up.
        let histogram: fn() -> Histogram = || Histogram::new(exponential_buckets(0.0005, 4.0, 9));
        Self {
            seconds: Family::new_with_constructor(histogram),
            passes: Family::default(),
            interruptions: Family::default(),
        }
    }
}

impl Counters {
    /// A pass has ended.
    pub(crate) fn passed(&self, kind: Kind, outcome: &Outcome, took: Duration) {
        let outcome = match outcome {
            Outcome::Done(_) => "done",
            Outcome::Conflict => "conflict",
            Outcome::Failed => "failed",
        };
        self.seconds.get_or_create(&[("kind", kind.as_str())]).observe(took.as_secs_f64());
        self.passes.get_or_create(&[("kind", kind.as_str()), ("outcome", outcome)]).inc();
    }

    /// A watch was interrupted.
    pub(crate) fn interrupted(&self, kind: &'static str) {
        self.interruptions.get_or_create(&[("kind", kind)]).inc();
    }

    fn register(&self, registry: &mut Registry) {
        registry.register(RECONCILE_SECONDS, help(RECONCILE_SECONDS), self.seconds.clone());
        registry.register(RECONCILES, help(RECONCILES), self.passes.clone());
        registry.register(WATCH_INTERRUPTIONS, help(WATCH_INTERRUPTIONS), self.interruptions.clone());
    }
}

#[cfg(test)]
mod tests;
