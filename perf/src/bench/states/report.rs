//! Results of the benchmark of volume states, and their rendering as Markdown. Pure functions.

use std::collections::BTreeMap;
use std::fmt::Write;

use serde::Serialize;

use super::testbed::VOLUME_BYTES;
use super::{Disk, State};
use crate::bench::parse::Run;
use crate::bench::results::Machine;
use crate::bench::setup::Format;
use crate::bench::stats::{Summary, paired_ratios};
use crate::bench::volumes::matrix::name;
use crate::bench::{markdown, svg};

/// Minimum IOPS ratios to the fully written state.
const WRITE_RATIO_GOAL: f64 = 0.7;
const READ_RATIO_GOAL: f64 = 0.8;
/// Maximum number of bytes that a disk receives per byte from the host.
const BYTES_PER_BYTE_GOAL: f64 = 3.0;
/// Maximum space per scattered write, in KiB.
const SPACE_KIB_GOAL: f64 = 128.0;

/// The contents of `states.json`.
#[derive(Debug, Serialize)]
pub(super) struct Results {
    pub started: String,
    pub machine: Machine,
    pub pairs: u32,
    pub writes: u64,
    pub allow_repeats: bool,
    pub cells: Vec<CellResult>,
    pub skipped: Vec<String>,
    pub failures: Vec<String>,
}

/// One run. Bytes are per replica, and are absent for reads.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Sample {
    #[serde(flatten)]
    pub run: Run,
    pub bytes_per_byte: Option<f64>,
    /// Allocated bytes per write. In a long run, several writes share a cluster.
    pub space_per_write: Option<f64>,
}

/// The runs of one cell. Runs with the same index belong to one round.
#[derive(Debug, Serialize)]
pub(super) struct CellResult {
    pub format: Format,
    pub disk: Disk,
    pub replicas: u8,
    pub cell: String,
    pub runs: BTreeMap<State, Vec<Sample>>,
    /// The space of a write that shares its cluster with no other write.
    pub scattered_write_bytes: BTreeMap<State, f64>,
}

const fn title(state: State) -> &'static str {
    match state {
        State::Full => "Fully written",
        State::Snapshot => "Just after a snapshot",
        State::Thin => "New and thin",
        State::Clone => "New clone",
        State::Chain => "Through 100 snapshots",
    }
}

/// Formats a value, in bold if it exceeds `limit`.
fn at_most(value: Option<f64>, limit: f64) -> String {
    match value {
        Some(value) if value > limit => format!("**{}**", svg::short(value)),
        Some(value) => svg::short(value),
        None => "–".to_owned(),
    }
}

impl CellResult {
    fn iops(&self, state: State) -> Vec<f64> {
        self.runs.get(&state).into_iter().flatten().map(|sample| sample.run.iops).collect()
    }

    fn ratio(&self, state: State) -> Option<Summary> {
        paired_ratios(&self.iops(state), &self.iops(State::Full)).filter(|_| state != State::Full)
    }

    /// Summarizes the cell on one line.
    pub(super) fn line(&self) -> String {
        let full = markdown::figure(Summary::of(self.iops(State::Full)));
        let mut out = format!("{} replicas={} | full {full} IOPS", self.cell, self.replicas);
        for &state in self.runs.keys() {
            if let Some(ratio) = self.ratio(state) {
                let _ = write!(out, " | {} {:.2}", name(state), ratio.median);
            }
        }
        out
    }

    fn row(&self, state: State, samples: &[Sample]) -> String {
        let ratio = self.ratio(state);
        let goal = if state == State::Chain { READ_RATIO_GOAL } else { WRITE_RATIO_GOAL };
        let emphasis = if ratio.is_some_and(|ratio| ratio.median < goal) { "**" } else { "" };
        let bytes_per_byte = Summary::of(samples.iter().filter_map(|sample| sample.bytes_per_byte));
        let columns = [
            self.replicas.to_string(),
            self.cell.clone(),
            title(state).to_owned(),
            markdown::figure(Summary::of(self.iops(state))),
            format!("{emphasis}{}{emphasis}", markdown::ratio(ratio)),
            markdown::figure(Summary::of(samples.iter().map(|sample| sample.run.p99_us))),
            at_most(bytes_per_byte.map(|summary| summary.median), BYTES_PER_BYTE_GOAL),
            at_most(self.scattered_write_bytes.get(&state).map(|bytes| bytes / 1024.0), SPACE_KIB_GOAL),
        ];
        format!("| {} |\n", columns.join(" | "))
    }
}

impl Results {
    /// The contents of `states.md`.
    pub(super) fn markdown(&self) -> String {
        let Self { started, machine: Machine { processor, processors, kernel }, pairs, writes, .. } = self;
        let repeats = if self.allow_repeats { "may write a block twice" } else { "writes no block twice" };
        let mut out = format!(
            "# Volume states\n\n- Started: {started}\n- Machine: {processor}, {processors} CPUs, Linux {kernel}\n\
             - Runs per cell and state: {pairs}, interleaved\n\n\
             The volume has {} MiB, and its replicas are in one `addax-engine` process. A run has up to {writes} writes \
             and {repeats}. Values are medians, with quartiles in parentheses. Bytes and space are per replica. Bold marks \
             a missed goal: a ratio of {WRITE_RATIO_GOAL} for writes and {READ_RATIO_GOAL} for reads, \
             {BYTES_PER_BYTE_GOAL} bytes written per byte, and {SPACE_KIB_GOAL} KiB per scattered write.\n",
            VOLUME_BYTES >> 20
        );
        for cells in self.cells.chunk_by(|a, b| (a.format, a.disk) == (b.format, b.disk)) {
            let format = match cells[0].format {
                Format::Redundant => "The redundant format",
                Format::Journaled => "The journaled format",
                Format::Spdk => "SPDK's format",
            };
            let disk = if cells[0].disk == Disk::File { "files" } else { "loop devices" };
            let _ = writeln!(
                out,
                "\n## {format} on {disk}\n\n\
                 | Replicas | Cell | State | IOPS | Ratio | p99 (µs) | Bytes written per byte | KiB per scattered write |\n\
                 |--:|---|---|--:|--:|--:|--:|--:|"
            );
            for cell in cells {
                let mut runs: Vec<_> = cell.runs.iter().collect();
                runs.sort_by_key(|(state, _)| **state != State::Full);
                out.extend(runs.into_iter().map(|(state, samples)| cell.row(*state, samples)));
            }
        }
        for (heading, lines) in [("Skipped", &self.skipped), ("Failures", &self.failures)] {
            if !lines.is_empty() {
                let _ = writeln!(out, "\n## {heading}\n\n```text\n{}\n```", lines.join("\n\n"));
            }
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::results::samples::run;

    fn row(state: State, bytes_per_byte: f64, space_kib: f64) -> String {
        let sample = |iops| Sample { run: run(iops), bytes_per_byte: Some(bytes_per_byte), space_per_write: None };
        let samples = [75.0, 225.0, 75.0].map(sample).to_vec();
        let cell = CellResult {
            format: Format::Journaled,
            disk: Disk::File,
            replicas: 1,
            cell: String::new(),
            runs: [(State::Full, [100.0, 300.0, 100.0].map(sample).to_vec()), (state, samples.clone())].into(),
            scattered_write_bytes: [(state, space_kib * 1024.0)].into(),
        };
        cell.row(state, &samples)
    }

    #[test]
    fn only_missed_goals_are_bold() {
        let met = row(State::Snapshot, 2.0, 128.0);
        assert!(met.contains("| 0.750 (0.750–0.750) |") && met.ends_with("| 2.00 | 128 |\n"), "{met}");
        assert!(row(State::Snapshot, 256.0, 1024.0).ends_with("| **256** | **1024** |\n"));
        assert!(row(State::Chain, 1.0, 0.0).contains("| **0.750 (0.750–0.750)** |"));
    }
}
