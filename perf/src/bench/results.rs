//! Benchmark results as stored in JSON, and their evaluation against the performance goals.
//!
//! *JSON.* Field names include their unit. Existing fields keep their meaning; new fields may be added. [`FORMAT`] is
//! incremented when an older reader would misinterpret the data.

use serde::{Deserialize, Serialize};

use super::matrix::Device;
use super::parse::Run;
use super::stats::{Summary, paired_ratios};

/// Version of the JSON.
pub const FORMAT: u32 = 1;

/// Results of one benchmark.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BenchResults {
    pub format: u32,
    /// Start time in RFC 3339 format.
    pub began: String,
    pub machine: Machine,
    pub settings: Settings,
    /// Version of Addax.
    pub addax: String,
    /// Version of SPDK, if it was measured.
    pub spdk: Option<String>,
    pub cells: Vec<CellResult>,
    pub extras: Vec<Extra>,
    /// Notes on substituted devices and skipped cells.
    pub notes: Vec<String>,
}

/// The machine that ran the benchmark.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    pub processor: String,
    pub processors: usize,
    pub kernel: String,
}

/// Benchmark settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    pub pairs: u32,
    pub seconds: u32,
    pub generator: String,
    pub target_cpu: u32,
    pub load_cpu: u32,
}

/// One cell.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CellResult {
    /// Its name.
    pub cell: String,
    /// Runs of Addax, in order.
    pub addax: Vec<Run>,
    /// Runs of upstream SPDK, each paired with the Addax run at the same index.
    pub spdk: Vec<Run>,
    /// The loopback baseline, measured with each pair.
    pub floor: Vec<Run>,
    /// Runs of the plain device of the same engine, measured with each pair, if the cell's device has one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub plain: Vec<Run>,
    /// Errors of failed runs.
    pub failures: Vec<String>,
}

/// A measurement outside the matrix.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Extra {
    /// Name of the metric.
    pub name: String,
    pub unit: String,
    pub addax: Option<f64>,
    pub spdk: Option<f64>,
    /// The goal for Addax, as an upper limit.
    pub limit: Option<f64>,
    /// How it was measured.
    pub how: String,
}

impl Extra {
    /// Whether the goal is met, or `None` without a limit or a measurement.
    #[must_use]
    pub fn is_met(&self) -> Option<bool> {
        Some(self.addax? <= self.limit?)
    }
}

/// Selects a metric of a run.
pub type Metric = fn(&Run) -> f64;

/// I/Os per second.
pub const IOPS: Metric = |run| run.iops;
/// Bytes per second.
pub const BYTES_PER_S: Metric = |run| run.bytes_per_s;
/// Mean latency.
pub const MEAN: Metric = |run| run.mean_us;
/// Median latency.
pub const P50: Metric = |run| run.p50_us;
/// 99th percentile latency.
pub const P99: Metric = |run| run.p99_us;
/// 99.9th percentile latency.
pub const P99_9: Metric = |run| run.p99_9_us;

/// Summarizes a metric over all runs.
#[must_use]
pub fn summary(runs: &[Run], figure: Metric) -> Option<Summary> {
    Summary::of(runs.iter().map(figure))
}

fn ratio(a: &[Run], b: &[Run], figure: Metric) -> Option<Summary> {
    let values = |runs: &[Run]| runs.iter().map(figure).collect::<Vec<_>>();
    paired_ratios(&values(a), &values(b))
}

/// A performance goal and its outcome in one cell.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Goal {
    /// Short name of the goal.
    pub what: &'static str,
    /// The median of the ratios.
    pub found: f64,
    /// The required minimum or maximum.
    pub bound: f64,
    pub kept: bool,
}

/// Minimum IOPS ratio of Addax to upstream SPDK.
pub const IOPS_RATIO_MIN: f64 = 1.0;
/// Maximum p99.9 latency ratio of Addax to upstream SPDK, at depths up to 32.
pub const TAIL_RATIO_MAX: f64 = 1.1;
/// Maximum mean latency ratio of Addax to the loopback baseline, at depth 1.
pub const FLOOR_RATIO_MAX: f64 = 1.25;

impl CellResult {
    /// Per-pair IOPS ratio of Addax to upstream SPDK.
    #[must_use]
    pub fn iops_ratio(&self) -> Option<Summary> {
        ratio(&self.addax, &self.spdk, IOPS)
    }

    /// IOPS ratio to the plain device of the same engine.
    #[must_use]
    pub fn plain_iops_ratio(&self) -> Option<Summary> {
        ratio(&self.addax, &self.plain, IOPS)
    }

    /// Per-pair tail latency ratio of Addax to upstream SPDK.
    #[must_use]
    pub fn tail_ratio(&self) -> Option<Summary> {
        ratio(&self.addax, &self.spdk, P99_9)
    }

    /// IOPS ratio of Addax to the loopback baseline.
    #[must_use]
    pub fn floor_iops_ratio(&self) -> Option<Summary> {
        ratio(&self.addax, &self.floor, IOPS)
    }

    /// Mean latency ratio of Addax to the loopback baseline.
    #[must_use]
    pub fn floor_latency_ratio(&self) -> Option<Summary> {
        ratio(&self.addax, &self.floor, MEAN)
    }

    /// Evaluates the performance goals that apply to this cell.
    #[must_use]
    pub fn goals(&self) -> Vec<Goal> {
        let mut all = Vec::new();
        let parts: Vec<&str> = self.cell.split('/').collect();
        let &[name, pattern, block, depth, "c1"] = parts.as_slice() else { return all };
        let Some(device) = Device::ALL.into_iter().find(|device| device.name() == name) else { return all };
        if let Some(((_, bound), found)) = device.plain().zip(self.plain_iops_ratio()) {
            let (found, kept) = (found.median, found.median >= bound);
            all.push(Goal { what: "IOPS / plain device", found, bound, kept });
        }
        let plain = matches!(device, Device::Null | Device::Malloc | Device::Raid1);
        if !(plain || device.is_lvol() && pattern == "write") || pattern == "mixed" || !["4k", "128k"].contains(&block)
        {
            return all;
        }
        if let Some(found) = self.iops_ratio().map(|r| r.median) {
            let kept = found >= IOPS_RATIO_MIN;
            all.push(Goal { what: "IOPS / SPDK", found, bound: IOPS_RATIO_MIN, kept });
        }
        if !plain {
            return all;
        }
        let tail = self.tail_ratio().filter(|_| ["qd1", "qd32"].contains(&depth));
        if let Some(found) = tail.map(|r| r.median) {
            let kept = found <= TAIL_RATIO_MAX;
            all.push(Goal { what: "p99.9 / SPDK", found, bound: TAIL_RATIO_MAX, kept });
        }
        let floor = self.floor_latency_ratio().filter(|_| depth == "qd1");
        if let Some(found) = floor.map(|r| r.median) {
            let kept = found <= FLOOR_RATIO_MAX;
            all.push(Goal { what: "latency / floor", found, bound: FLOOR_RATIO_MAX, kept });
        }
        all
    }
}

#[cfg(test)]
pub(super) mod samples {
    use super::*;

    pub(in super::super) fn run(iops: f64) -> Run {
        let us = 1e6 / iops;
        Run { iops, bytes_per_s: iops * 4096.0, mean_us: us, p50_us: us, p99_us: us * 2.0, p99_9_us: us * 3.0 }
    }

    pub(in super::super) fn race(cells: &[(&str, f64, Option<f64>)]) -> BenchResults {
        let result = |(cell, addax, spdk): &(&str, f64, Option<f64>)| CellResult {
            cell: (*cell).to_owned(),
            addax: [0.9, 1.0, 1.1].map(|factor| run(addax * factor)).to_vec(),
            spdk: spdk.iter().flat_map(|s| [0.9, 1.0, 1.1].map(|factor| run(s * factor))).collect(),
            floor: [1.0, 1.0, 1.0].map(|factor| run(addax * 1.2 * factor)).to_vec(),
            plain: Vec::new(),
            failures: Vec::new(),
        };
        BenchResults {
            format: FORMAT,
            began: "2026-01-02T03:04:05Z".to_owned(),
            machine: Machine { processor: "P".to_owned(), processors: 2, kernel: "6".to_owned() },
            settings: Settings { pairs: 3, seconds: 1, generator: "g".to_owned(), target_cpu: 0, load_cpu: 1 },
            addax: "addax-engine 1".to_owned(),
            spdk: cells.iter().any(|c| c.2.is_some()).then(|| "SPDK 1".to_owned()),
            cells: cells.iter().map(result).collect(),
            extras: vec![Extra {
                name: "idle".to_owned(),
                unit: "%".to_owned(),
                addax: Some(0.5),
                spdk: Some(100.0),
                limit: Some(1.0),
                how: "100 volumes <connected>".to_owned(),
            }],
            notes: vec!["raid1 stands in for the mirror".to_owned()],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_round_trips() {
        let race = samples::race(&[("malloc/read/4k/qd1/c1", 100.0, Some(90.0)), ("null/read/4k/qd1/c1", 5.0, None)]);
        let text = serde_json::to_string(&race).unwrap();
        assert!(text.contains("p99.9_us"));
        let back: BenchResults = serde_json::from_str(&text).unwrap();
        assert_eq!((&back.settings, &back.extras, &back.notes), (&race.settings, &race.extras, &race.notes));
        for (new, old) in back.cells.iter().zip(&race.cells) {
            assert_eq!((&new.cell, new.spdk.len()), (&old.cell, old.spdk.len()));
            // The last bit of a number may differ.
            assert!((new.addax[0].p99_9_us / old.addax[0].p99_9_us - 1.0).abs() < 1e-12);
        }
    }

    #[test]
    fn goals_are_evaluated_on_paired_ratios() {
        let race = samples::race(&[("malloc/read/4k/qd1/c1", 100.0, Some(110.0))]);
        let goals = race.cells[0].goals();
        let short: Vec<_> = goals.iter().map(|p| (p.what, p.kept)).collect();
        assert_eq!(short, [("IOPS / SPDK", false), ("p99.9 / SPDK", true), ("latency / floor", true)]);
        assert!((goals[0].found - 100.0 / 110.0).abs() < 1e-9);
        assert_eq!(race.extras[0].is_met(), Some(true));
    }

    #[test]
    fn lvols_are_also_compared_with_the_plain_device() {
        let mut race = samples::race(&[("lvol-thick/write/4k/qd32/c1", 100.0, Some(80.0))]);
        race.cells[0].plain = vec![samples::run(95.0), samples::run(110.0), samples::run(120.0)];
        let found: Vec<_> = race.cells[0].goals().iter().map(|p| (p.what, p.kept)).collect();
        assert_eq!(found, [("IOPS / plain device", false), ("IOPS / SPDK", true)]);
    }

    #[test]
    fn cells_without_goals_are_not_evaluated() {
        for cell in ["uring/read/4k/qd1/c1", "malloc/mixed/4k/qd1/c1", "malloc/read/4k/qd32/c4", "x"] {
            assert!(samples::race(&[(cell, 1.0, Some(2.0))]).cells[0].goals().is_empty(), "{cell}");
        }
        let deep = samples::race(&[("null/write/4k/qd128/c1", 2.0, Some(1.0))]);
        assert_eq!(deep.cells[0].goals().len(), 1);
        assert_eq!(deep.cells[0].iops_ratio().unwrap().median, 2.0);
    }
}
