//! The I/O statistics of this node's engines, fetched from the agent for one scrape.

use std::fmt;

use addax_proto::engine_v1 as pb;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

use super::help;

#[derive(Debug)]
pub(super) struct Io(pub(super) pb::GetIoStatsResponse);

type Labels<'a> = Vec<(&'static str, &'a str)>;

fn labels<'a>(stats: &'a pb::IoStats, op: &'a str) -> Labels<'a> {
    [("volume", stats.volume.as_str()), ("replica", &stats.replica), ("op", op)]
        .into_iter()
        .filter(|(_, value)| !value.is_empty())
        .collect()
}

fn ops(stats: &pb::IoStats) -> impl Iterator<Item = (Labels<'_>, &pb::OpStats)> {
    [("read", &stats.read), ("write", &stats.write)]
        .into_iter()
        .filter_map(|(op, counted)| Some((labels(stats, op), counted.as_ref()?)))
}

impl Collector for Io {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), fmt::Error> {
        let seconds = |ns: &u64| *ns as f64 / 1e9;
        for of in ["volume", "replica"] {
            let all = || self.0.stats.iter().filter(|stats| stats.replica.is_empty() == (of == "volume"));
            let name = format!("{of}_io_seconds");
            let mut metric = encoder.encode_descriptor(&name, help(&name), None, MetricType::Histogram)?;
            for (labels, op) in all().flat_map(ops) {
                let buckets: Vec<(f64, u64)> = self
                    .0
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
            let bytes: Vec<_> = all().flat_map(ops).map(|(labels, op)| (labels, op.bytes)).collect();
            let errors = all().map(|stats| (labels(stats, ""), stats.errors)).collect();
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
