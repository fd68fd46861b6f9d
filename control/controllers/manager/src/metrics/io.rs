//! The I/O statistics of this node's engines and disks, fetched from the agent for one scrape.

use std::collections::BTreeMap;
use std::fmt;

use addax_plan::model::observed::Observed;
use addax_proto::engine_v1 as pb;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

use super::{claim_labels, help};

#[derive(Debug)]
pub(super) struct Io {
    response: pb::GetIoStatsResponse,
    /// The labels of each volume's claim.
    claims: BTreeMap<String, Vec<(&'static str, String)>>,
}

type Labels<'a> = Vec<(&'static str, &'a str)>;

impl Io {
    pub(super) fn new(observed: &Observed, response: pb::GetIoStatsResponse) -> Self {
        let all = response.stats.iter().chain(&response.disk_stats);
        let claims = all.map(|stats| (stats.volume.clone(), claim_labels(observed, &stats.volume))).collect();
        Self { response, claims }
    }

    fn labels<'a>(&'a self, stats: &'a pb::IoStats, op: &'a str) -> Labels<'a> {
        let claim = self.claims.get(&stats.volume).into_iter().flatten().map(|(label, value)| (*label, value.as_str()));
        let pb::IoStats { disk, volume, replica, snapshot, .. } = stats;
        [("disk", disk.as_str()), ("volume", volume), ("replica", replica), ("snapshot", snapshot), ("op", op)]
            .into_iter()
            .filter(|(_, value)| !value.is_empty())
            .chain(claim)
            .collect()
    }

    fn ops<'a>(&'a self, stats: &'a pb::IoStats) -> impl Iterator<Item = (Labels<'a>, &'a pb::OpStats)> {
        [("read", &stats.read), ("write", &stats.write)]
            .into_iter()
            .filter_map(move |(op, counted)| Some((self.labels(stats, op), counted.as_ref()?)))
    }
}

impl Collector for Io {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), fmt::Error> {
        let seconds = |ns: &u64| *ns as f64 / 1e9;
        let pb::GetIoStatsResponse { stats, disk_stats, .. } = &self.response;
        for (of, list) in [("volume", stats), ("replica", stats), ("disk", disk_stats)] {
            let all = || list.iter().filter(|stats| stats.replica.is_empty() == (of == "volume"));
            let name = format!("{of}_io_seconds");
            let mut metric = encoder.encode_descriptor(&name, help(&name), None, MetricType::Histogram)?;
            for (labels, op) in all().flat_map(|stats| self.ops(stats)) {
                let buckets: Vec<(f64, u64)> = self
                    .response
                    .bounds_ns
                    .iter()
                    .map(seconds)
                    .chain([f64::INFINITY])
                    .zip(op.buckets.iter().copied())
                    .collect();
                metric.encode_family(&labels)?.encode_histogram::<NoLabelSet>(
                    seconds(&op.latency_ns),
                    op.buckets.iter().sum(),
                    &buckets,
                    None,
                )?;
            }
            let bytes: Vec<_> =
                all().flat_map(|stats| self.ops(stats)).map(|(labels, op)| (labels, op.bytes)).collect();
            let errors = all().map(|stats| (self.labels(stats, ""), stats.errors)).collect();
            for (name, counts) in [(format!("{of}_io_bytes"), bytes), (format!("{of}_io_errors"), errors)] {
                let mut metric = encoder.encode_descriptor(&name, help(&name), None, MetricType::Counter)?;
                for (labels, count) in counts {
                    metric.encode_family(&labels)?.encode_counter::<NoLabelSet, _, u64>(&count, None)?;
                }
            }
        }
        Ok(())
    }
}
