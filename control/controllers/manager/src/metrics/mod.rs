//! Prometheus metrics of this manager and of the objects that its node owns.
//!
//! *Invariants.* Every object has one owner, so a sum over all managers counts each object once. While ownership moves,
//! an object is missing for at most one lease duration. [`METRICS`] lists every metric, and the documentation page is
//! generated from it. The state of objects is computed only at scrape time.
//!
//! *Failures.* If the address cannot be bound, `serve` retries, and the manager keeps working without metrics.

mod cluster;
mod io;
mod serve;

use addax_plan::model::observed::Observed;
use addax_reconcile::metrics::{RECONCILE_SECONDS, RECONCILES, WATCH_INTERRUPTIONS};

pub(crate) use serve::serve;
pub use serve::{ApiServerCheck, MetricsConfig};

/// The prefix of all metric names.
const PREFIX: &str = "addax";

/// The description of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MetricInfo {
    /// Its name without the prefix, and for counters without `_total`.
    pub name: &'static str,
    /// `gauge`, `counter` or `histogram`.
    pub type_: &'static str,
    /// Its labels.
    pub labels: &'static str,
    /// Its help text.
    pub help: &'static str,
}

const fn metric(name: &'static str, type_: &'static str, labels: &'static str, help: &'static str) -> MetricInfo {
    MetricInfo { name, type_, labels, help }
}

/// Every metric, in the order of the documentation page.
pub const METRICS: &[MetricInfo] = &[
    metric(
        "manager_current",
        "gauge",
        "node",
        "1 while the manager reaches the API server; at 0, it reports the state of no object",
    ),
    metric(
        "api_server_ready",
        "gauge",
        "node",
        "1 while the API server of a control node serves this cluster; only on plain hosts",
    ),
    metric(
        "component_ready",
        "gauge",
        "component, node",
        "1 while the CSI controller, the cluster controller or the CSI plugin or initiator of a node has a ready pod",
    ),
    metric(
        "claim_waiting",
        "gauge",
        "pvc, pvc_namespace",
        "1 while a new claim waits for its automatic restore; otherwise absent",
    ),
    metric(
        "claim_without_volume",
        "gauge",
        "pvc, pvc_namespace",
        "1 while the volume of a bound claim does not exist; otherwise absent",
    ),
    metric(
        "backup_target_available",
        "gauge",
        "target",
        "1 if the latest listing has succeeded; absent for a suspended target",
    ),
    metric("cluster_usable_disks", "gauge", "", "number of ready disks on ready nodes"),
    metric(
        "volume_robustness",
        "gauge",
        "volume, robustness, pvc, pvc_namespace",
        "1 for the current robustness of the volume: healthy, degraded, faulted or unknown",
    ),
    metric(
        "volume_unusable",
        "gauge",
        "volume, pvc, pvc_namespace",
        "1 while the in-sync replicas are too few to serve hosts, all their disks fail I/O, or a node's mount has failed",
    ),
    metric(
        "volume_host_denied",
        "gauge",
        "volume, pvc, pvc_namespace",
        "1 while the volume does not admit a host that requests it",
    ),
    metric(
        "volume_deletion_stuck",
        "gauge",
        "volume, pvc, pvc_namespace",
        "1 while the deletion of the volume, a snapshot or a replica is blocked",
    ),
    metric(
        "volume_copy_stuck",
        "gauge",
        "volume, pvc, pvc_namespace",
        "1 while a clone, a flattening or a copy of snapshots is blocked",
    ),
    metric("volume_attached", "gauge", "volume, pvc, pvc_namespace", "1 while the volume is attached for hosts"),
    metric("volume_size_bytes", "gauge", "volume, pvc, pvc_namespace", "size of the volume as seen by hosts"),
    metric(
        "volume_used_bytes",
        "gauge",
        "volume, pvc, pvc_namespace",
        "space that one replica occupies, including snapshots",
    ),
    metric("volume_replicas_in_sync", "gauge", "volume, pvc, pvc_namespace", "number of in-sync replicas"),
    metric(
        "volume_replicas_slow",
        "gauge",
        "volume, pvc, pvc_namespace",
        "number of replicas that are persistently slower than their peers",
    ),
    metric("volume_replicas_desired", "gauge", "volume, pvc, pvc_namespace", "requested number of replicas"),
    metric(
        "volume_recovery_hold",
        "gauge",
        "volume, pvc, pvc_namespace",
        "1 while the volume is on recovery hold and cannot be opened",
    ),
    metric("volume_snapshots", "gauge", "volume, pvc, pvc_namespace", "number of ready snapshots"),
    metric(
        "volume_snapshots_bytes",
        "gauge",
        "volume, pvc, pvc_namespace",
        "data that the snapshots store, on the replica where it is largest",
    ),
    metric(
        "volume_snapshots_dropped",
        "gauge",
        "volume, pvc, pvc_namespace",
        "number of snapshots that a disk has dropped, without the bases of backups",
    ),
    metric(
        "volume_last_backup_timestamp_seconds",
        "gauge",
        "volume, pvc, pvc_namespace",
        "time of the data in the newest completed backup, in seconds since the Unix epoch; absent before the first backup",
    ),
    metric(
        "volume_backup_failing",
        "gauge",
        "volume, pvc, pvc_namespace",
        "1 while the latest backup has failed or is being retried",
    ),
    metric(
        "volume_restore_failing",
        "gauge",
        "volume, pvc, pvc_namespace",
        "1 while an error keeps a restore or a standby volume from progressing",
    ),
    metric(
        "volume_standby_timestamp_seconds",
        "gauge",
        "volume, pvc, pvc_namespace",
        "time of the data in a standby volume, in seconds since the Unix epoch",
    ),
    metric(
        "volume_backup_overdue",
        "gauge",
        "volume, pvc, pvc_namespace",
        "1 while a scheduled backup is overdue, including the first one",
    ),
    metric(
        "volume_standby_behind",
        "gauge",
        "volume, pvc, pvc_namespace",
        "1 while a standby volume is behind its source or cannot follow it",
    ),
    metric(
        "backup_target_lock_failing",
        "gauge",
        "target",
        "1 while an object lock in the backup target is not set or extended",
    ),
    metric("system_backup_failing", "gauge", "target", "1 while the latest system backup to the target is failing"),
    metric(
        "volume_io_seconds",
        "histogram",
        "volume, op, pvc, pvc_namespace",
        "latency of reads and writes in the engine; the rate of its sum is the mean queue depth",
    ),
    metric("volume_io_bytes", "counter", "volume, op, pvc, pvc_namespace", "bytes read and written"),
    metric("volume_io_errors", "counter", "volume, pvc, pvc_namespace", "commands that failed"),
    metric(
        "replica_io_seconds",
        "histogram",
        "volume, replica, op, pvc, pvc_namespace",
        "latency of reads and writes from the engine to a replica; the rate of its sum is the mean queue depth",
    ),
    metric("replica_io_bytes", "counter", "volume, replica, op, pvc, pvc_namespace", "bytes read and written"),
    metric("replica_io_errors", "counter", "volume, replica, pvc, pvc_namespace", "commands that failed"),
    metric(
        "disk_io_seconds",
        "histogram",
        "disk, volume, replica, snapshot, op, pvc, pvc_namespace",
        "latency of a replica's reads and writes on its disk, including the wait for its share of the disk; backups and rebuilds \
         of snapshots have the label `snapshot`",
    ),
    metric(
        "disk_io_bytes",
        "counter",
        "disk, volume, replica, snapshot, op, pvc, pvc_namespace",
        "bytes read and written",
    ),
    metric("disk_io_errors", "counter", "disk, volume, replica, snapshot, pvc, pvc_namespace", "commands that failed"),
    metric(
        "rebuild_copied_bytes",
        "gauge",
        "volume, replica, pvc, pvc_namespace",
        "bytes that the rebuild has processed",
    ),
    metric(
        "rebuild_total_bytes",
        "gauge",
        "volume, replica, pvc, pvc_namespace",
        "total bytes that the rebuild has to process",
    ),
    metric(
        "recurring_job_failed",
        "gauge",
        "job, volume, pvc, pvc_namespace",
        "1 when the latest run has failed on the volume",
    ),
    metric(
        "recurring_job_last_run_timestamp_seconds",
        "gauge",
        "job",
        "scheduled time of the latest run, in seconds since the Unix epoch",
    ),
    metric("node_ready", "gauge", "node", "1 while the manager and the agent of the node respond"),
    metric(
        "node_storage_reachable",
        "gauge",
        "node",
        "1 while at least half of the nodes that probe the node reach it on the storage network",
    ),
    metric("disk_ready", "gauge", "node, disk", "1 while the disk can be used"),
    metric("disk_snapshots_bytes", "gauge", "node, disk", "space that guaranteed snapshots reserve"),
    metric("disk_capacity_bytes", "gauge", "node, disk", "size of the disk"),
    metric("disk_available_bytes", "gauge", "node, disk", "free space of the disk, including its trash"),
    metric("disk_scheduled_bytes", "gauge", "node, disk", "total size of the replicas, without their snapshots"),
    metric("disk_limit_bytes", "gauge", "node, disk", "space that the disk may promise"),
    metric("disk_promised_bytes", "gauge", "node, disk", "sum of all reservations, including the trash"),
    metric("disk_droppable_bytes", "gauge", "node, disk", "space that the disk can free by dropping snapshots"),
    metric("disk_demand_bytes", "gauge", "node, disk", "space that refused requests need"),
    metric("disk_trash_bytes", "gauge", "node, disk", "promised space that erasing the trash would release"),
    metric("disk_low_space", "gauge", "node, disk", "1 while the disk has the condition LowSpace"),
    metric(
        "disk_errors",
        "gauge",
        "node, disk, kind",
        "failed reads, writes and flushes, and repaired metadata pages, since they were last cleared",
    ),
    metric("disk_failing", "gauge", "node, disk", "1 while the disk gets no new replicas because of its errors"),
    metric("disk_damaged_lvols", "gauge", "node, disk", "lvols whose metadata is damaged, up to 64"),
    metric("objects", "gauge", "kind", "objects in the cache of the manager, regardless of their owner"),
    metric("queue_ready", "gauge", "kind", "objects that are ready for a reconcile"),
    metric("queue_delayed", "gauge", "kind", "objects that are scheduled for a later reconcile"),
    metric(RECONCILE_SECONDS, "histogram", "kind", "duration of reconciles"),
    metric(
        RECONCILES,
        "counter",
        "kind, outcome",
        "finished reconciles by outcome: done, conflict (retried immediately) or failed (retried with backoff)",
    ),
    metric(WATCH_INTERRUPTIONS, "counter", "kind", "watches of the API server that were interrupted"),
];

/// Returns the labels that name the PersistentVolumeClaim of a volume, which are none if it has no claim.
fn claim_labels(observed: &Observed, volume: &str) -> Vec<(&'static str, String)> {
    let workload = observed.volumes.get(volume).and_then(|volume| volume.status.as_ref()?.kubernetes.as_ref());
    match workload.and_then(|workload| workload.persistent_volume_claim.split_once('/')) {
        Some((namespace, claim)) => vec![("pvc", claim.to_owned()), ("pvc_namespace", namespace.to_owned())],
        None => Vec::new(),
    }
}

fn help(name: &str) -> &'static str {
    METRICS.iter().find(|info| info.name == name).map_or("", |info| info.help)
}

/// Generates the documentation page that lists all metrics.
pub fn reference() -> String {
    let mut page = String::from(
        "# Metrics\n\nEach manager serves Prometheus metrics at `/metrics`. In a local cluster it listens \
         on port 9808 of the node's address\n(`metricsPort` in `cluster.json`). Use `addax manager \
         --metrics IP:PORT` to change the address, or `--metrics off` to disable\nmetrics. The endpoint has \
         no authentication and uses plain HTTP unless a certificate is configured, so bind it to an \
         address that\nonly your monitoring system can reach.\n\n```\ncurl \
         http://127.0.0.1:9808/metrics\n```\n\nA manager reports only the objects that its node owns, so \
         scrape all managers. Each object is reported once.\nFor example, `sum by (robustness) \
         (addax_volume_robustness)` counts volumes.\n\nA value that may be outdated is withdrawn. A manager that has lost the API \
         server reports only its own metrics and\nits node's I/O, and the disks of a node that is down report only \
         `addax_disk_ready`.\n\n| Metric | Type | Labels | Description \
         |\n|---|---|---|---|\n",
    );
    for info in METRICS {
        let end = if info.type_ == "counter" { "_total" } else { "" };
        page += &format!("| `{PREFIX}_{}{end}` | {} | {} | {} |\n", info.name, info.type_, info.labels, info.help);
    }
    page += "\nThe labels `pvc` and `pvc_namespace` name the PersistentVolumeClaim of a volume. A volume without a claim \
     has neither label.\n";
    page += "\nThe manager that runs the backup controller also counts its reconciles and watches, with kinds such as \
     `backup/Restore`.\n";
    page += "\nAlerts based on these metrics are in `deploy/monitoring/alerts.yaml`, and a Grafana dashboard is in \
     the same directory.\nEach alert has a [runbook](../runbooks/index.md).\n`addax top` shows the I/O of volumes in a terminal. I/O counters reset when an \
     engine restarts.\n\n`ADDAX_LOG_FORMAT=json` \
     switches logs to JSON. The log lines of one reconcile share its `id`.\n\nThis page is generated from \
     the source code: `ADDAX_RECORD=1 cargo test -p addax-manager metrics`.\n";
    page
}

#[cfg(test)]
mod tests;
