//! Samples the I/O counters of a node's manager, and computes the rates that `addax top` and the web UI show.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use addax_api::Node;
use addax_proto::engine_v1 as pb;
use anyhow::{Context as _, Result, anyhow};
use kube::Client;
use rustls::pki_types::{CertificateDer, pem::PemObject};
use serde::Serialize;
use tokio::time::Instant;

const DEADLINE: Duration = Duration::from_secs(5);
/// Number of volumes that a [`Total`] names.
const BUSIEST_MAX: usize = 5;
/// Stands for the bound of the last bucket of a histogram, which has none.
const UNBOUNDED: u64 = u64::MAX;

/// The rates of one volume or replica.
#[derive(Debug, Serialize)]
pub struct Row {
    /// Name of the volume or replica. For a disk, it is `DISK/REPLICA` or `DISK/REPLICA@SNAPSHOT`.
    pub name: String,
    /// Name of the volume that causes the I/O.
    pub volume: String,
    /// The node of the engine or the disk.
    pub node: String,
    /// The rates of reads.
    pub read: Rate,
    /// The rates of writes.
    pub write: Rate,
    /// Number of I/O errors since the engine started.
    pub errors: u64,
}

impl Row {
    /// Orders the row with the most operations first.
    pub fn by_load(&self, other: &Self) -> Ordering {
        let load = |row: &Self| row.read.per_second + row.write.per_second;
        load(other).total_cmp(&load(self)).then_with(|| self.name.cmp(&other.name))
    }
}

/// The combined rates of several volumes.
#[derive(Debug, Serialize)]
pub struct Total {
    read: Rate,
    write: Rate,
    errors: u64,
    /// The volumes with the most operations. It is empty only if no engine was running.
    pub busiest: Vec<Row>,
}

impl Total {
    /// Adds up the rates of `rows`.
    pub fn of(mut rows: Vec<Row>) -> Self {
        let read = Rate::sum(rows.iter().map(|row| &row.read));
        let write = Rate::sum(rows.iter().map(|row| &row.write));
        let errors = rows.iter().map(|row| row.errors).sum();
        rows.sort_by(Row::by_load);
        rows.truncate(BUSIEST_MAX);
        Self { read, write, errors, busiest: rows }
    }
}

/// The throughput and the latency of one kind of operation.
#[derive(Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Rate {
    /// Number of operations per second.
    pub per_second: f64,
    /// Number of bytes per second.
    pub bytes_per_second: f64,
    /// Mean number of commands in flight.
    pub queue_depth: f64,
    /// Upper bound of the histogram bucket that contains the percentile. `None` if there was no I/O or it exceeds the
    /// last bucket.
    pub p50_ns: Option<u64>,
    pub p99_ns: Option<u64>,
    pub p999_ns: Option<u64>,
    /// Number of operations by the upper bound of their bucket. Percentiles cannot be added up without it.
    #[serde(skip)]
    histogram: BTreeMap<u64, u64>,
}

impl Rate {
    fn between(old: Option<&pb::OpStats>, new: Option<&pb::OpStats>, bounds: &[u64], seconds: f64) -> Self {
        let none = pb::OpStats::default();
        let new = new.unwrap_or(&none);
        // Counters that decreased belong to a restarted engine.
        let old = old.filter(|old| old.bytes <= new.bytes && old.latency_ns <= new.latency_ns).unwrap_or(&none);
        let old_counts = old.buckets.iter().chain(std::iter::repeat(&0));
        let counts = new.buckets.iter().zip(old_counts).map(|(new, old)| new.saturating_sub(*old));
        let bounds = bounds.iter().copied().chain([UNBOUNDED]);
        let histogram: BTreeMap<u64, u64> = bounds.zip(counts).filter(|(_, count)| *count > 0).collect();
        let rate = Self {
            per_second: histogram.values().sum::<u64>() as f64 / seconds,
            bytes_per_second: (new.bytes - old.bytes) as f64 / seconds,
            queue_depth: (new.latency_ns - old.latency_ns) as f64 / 1e9 / seconds,
            histogram,
            ..Self::default()
        };
        rate.with_percentiles()
    }

    fn sum<'a>(rates: impl Iterator<Item = &'a Self>) -> Self {
        let mut sum = Self::default();
        for rate in rates {
            sum.per_second += rate.per_second;
            sum.bytes_per_second += rate.bytes_per_second;
            sum.queue_depth += rate.queue_depth;
            for (bound, count) in &rate.histogram {
                *sum.histogram.entry(*bound).or_default() += count;
            }
        }
        sum.with_percentiles()
    }

    fn with_percentiles(self) -> Self {
        let all = self.histogram.values().sum::<u64>();
        let quantile = |thousandths: u64| {
            let mut below = 0;
            let bucket = self.histogram.iter().find(|(_, count)| {
                below += **count;
                below * 1000 >= all * thousandths
            });
            bucket.map(|(bound, _)| *bound).filter(|bound| *bound != UNBOUNDED)
        };
        Self { p50_ns: quantile(500), p99_ns: quantile(990), p999_ns: quantile(999), ..self }
    }
}

/// The counters of one node, and the time at which they were read.
pub type Sample = (Instant, pb::GetIoStatsResponse);

/// Reads the counters from the node's manager.
pub async fn sample(node: &Node, metrics_ca: Option<&Path>) -> Result<Sample> {
    let address = node.status.as_ref().map(|status| &status.metrics_address).filter(|address| !address.is_empty());
    let address = address.context("its manager does not serve metrics")?;
    let url = if address.starts_with("https://") { address.clone() } else { format!("http://{address}") };
    let mut config = kube::Config::new(url.parse()?);
    config.tls_server_name = Some(format!("addax-metrics.{}.svc", addax_api::NAMESPACE));
    if let Some(file) = metrics_ca {
        let read = CertificateDer::pem_file_iter(file).and_then(|all| all.map(|der| Ok(der?.to_vec())).collect());
        config.root_cert = Some(read.with_context(|| format!("cannot read --metrics-ca {}", file.display()))?);
    }
    config.default_retry = false;
    let client = Client::try_from(config)?;
    let answer = tokio::time::timeout(DEADLINE, client.request(http::Request::get("/io").body(Vec::new())?)).await;
    let unreachable = || format!("cannot read the statistics of its manager at {url}");
    let answer = answer.with_context(unreachable)?;
    let stats = answer.map_err(|error| anyhow!("{}", anyhow!(error).root_cause())).with_context(unreachable)?;
    Ok((Instant::now(), stats))
}

/// Where I/O is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Level {
    /// From hosts to engines.
    Volumes,
    /// From engines to replicas.
    Replicas,
    /// From replicas and their snapshots to disks.
    Disks,
}

impl Level {
    /// Returns the counters of this level by the names of their rows.
    fn select(self, sample: &pb::GetIoStatsResponse) -> BTreeMap<String, &pb::IoStats> {
        let name = |pb::IoStats { volume, replica, disk, snapshot, .. }: &pb::IoStats| match self {
            Self::Volumes => replica.is_empty().then(|| volume.clone()),
            Self::Replicas => (!replica.is_empty()).then(|| replica.clone()),
            Self::Disks if snapshot.is_empty() => Some(format!("{disk}/{replica}")),
            Self::Disks => Some(format!("{disk}/{replica}@{snapshot}")),
        };
        let all = if self == Self::Disks { &sample.disk_stats } else { &sample.stats };
        all.iter().filter_map(|stats| Some((name(stats)?, stats))).collect()
    }
}

/// Returns the rates of `volumes` at one level between two samples. An empty list selects all volumes.
pub fn rows(volumes: &[String], level: Level, node: &str, (then, old): &Sample, (now, new): &Sample) -> Vec<Row> {
    let old = level.select(old);
    let rate = |old, counted| Rate::between(old, counted, &new.bounds_ns, (*now - *then).as_secs_f64());
    let shown =
        level.select(new).into_iter().filter(|(_, stats)| volumes.is_empty() || volumes.contains(&stats.volume));
    shown
        .filter_map(|(name, stats)| {
            let old = old.get(&name)?;
            let read = rate(old.read.as_ref(), stats.read.as_ref());
            let write = rate(old.write.as_ref(), stats.write.as_ref());
            Some(Row { name, volume: stats.volume.clone(), node: node.to_owned(), read, write, errors: stats.errors })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_use_counter_deltas_and_survive_an_engine_restart() {
        let old = pb::OpStats { bytes: 100, latency_ns: 0, buckets: vec![0, 0, 50] };
        let new = pb::OpStats { bytes: 300, latency_ns: 4_000_000_000, buckets: vec![90, 9, 51] };
        let rate = |old, new| Rate::between(Some(old), Some(new), &[10, 20], 2.0);
        assert_eq!(
            rate(&old, &new),
            Rate {
                per_second: 50.0,
                bytes_per_second: 100.0,
                queue_depth: 2.0,
                p50_ns: Some(10),
                p99_ns: Some(20),
                p999_ns: None,
                histogram: [(10, 90), (20, 9), (UNBOUNDED, 1)].into()
            }
        );
        assert_eq!(
            rate(&new, &old),
            Rate {
                per_second: 25.0,
                bytes_per_second: 50.0,
                queue_depth: 0.0,
                p50_ns: None,
                p99_ns: None,
                p999_ns: None,
                histogram: [(UNBOUNDED, 50)].into()
            }
        );
    }

    #[test]
    fn a_total_adds_rates_and_takes_percentiles_from_all_operations() {
        let row = |name: &str, buckets: Vec<u64>| {
            let stats = pb::OpStats { bytes: 100, latency_ns: 0, buckets };
            let read = Rate::between(None, Some(&stats), &[10, 20], 1.0);
            Row { name: name.into(), volume: name.into(), node: String::new(), read, write: Rate::default(), errors: 1 }
        };
        let total = Total::of(vec![row("slow", vec![0, 5, 0]), row("fast", vec![995, 0, 0])]);
        assert_eq!((total.read.per_second, total.read.bytes_per_second, total.errors), (1000.0, 200.0, 2));
        assert_eq!((total.read.p99_ns, total.read.p999_ns, total.write.p50_ns), (Some(10), Some(20), None));
        assert_eq!(total.busiest[0].name, "fast");
    }
}
