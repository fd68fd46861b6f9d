//! Results of the volume benchmark, and their rendering as Markdown and SVG. Pure functions.

use std::collections::BTreeMap;
use std::fmt::Write;

use serde::Serialize;

use super::matrix::{Disk, Layout, Plane, name, select};
use super::stack::VOLUME_BYTES;
use crate::bench::parse::Run;
use crate::bench::results::Machine;
use crate::bench::stats::{Summary, paired_ratios};
use crate::bench::{html, markdown, svg};

/// An idle cluster should add less than this percentage of all CPUs to the busy time, and to iowait.
const IDLE_GOAL_PERCENT: f64 = 1.0;

/// The contents of `volumes.json`.
#[derive(Debug, Serialize)]
pub struct Results {
    pub started: String,
    pub machine: Machine,
    pub generator: &'static str,
    pub pairs: u32,
    pub run_s: f64,
    pub interrupt_mode: bool,
    pub versions: BTreeMap<Plane, String>,
    pub cells: Vec<CellResult>,
    pub idle: Vec<IdleResult>,
    pub failures: Vec<String>,
}

/// One run.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Sample {
    #[serde(flatten)]
    pub run: Run,
    /// CPU time of all processes that serve the volume.
    pub cpu_us_per_io: f64,
    /// Percentage of one CPU that the stacks of the other data planes used meanwhile.
    pub background_cpu_percent: f64,
    pub page_faults: u64,
}

/// The runs of one cell. Runs with the same index are pairs.
#[derive(Debug, Serialize)]
pub struct CellResult {
    pub layout: Layout,
    pub disk: Disk,
    pub cell: &'static str,
    pub runs: BTreeMap<Plane, Vec<Sample>>,
}

/// Load of the machine, as percentages of all CPUs.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct MachineLoad {
    pub cpu_percent: f64,
    pub iowait_percent: f64,
}

impl MachineLoad {
    /// The load between two readings of the busy, iowait and idle ticks.
    pub fn between(before: [u64; 3], after: [u64; 3]) -> Self {
        // The kernel's iowait counter can decrease.
        let [busy, iowait, idle] = [0, 1, 2].map(|index| after[index].saturating_sub(before[index]) as f64);
        let total = (busy + iowait + idle).max(1.0);
        Self { cpu_percent: 100.0 * busy / total, iowait_percent: 100.0 * iowait / total }
    }
}

/// Load of the machine without and with an idle cluster.
#[derive(Debug, Serialize)]
pub struct IdleResult {
    pub plane: Plane,
    pub nodes: usize,
    pub baseline: MachineLoad,
    pub cluster: MachineLoad,
    /// CPU time of the cluster's processes, as a percentage of one CPU.
    pub process_cpu_percent: f64,
}

fn median(summary: Option<Summary>) -> String {
    summary.map_or_else(|| "–".to_owned(), |summary| svg::short(summary.median))
}

fn outcome(is_met: bool) -> &'static str {
    if is_met { "met" } else { "**missed**" }
}

impl CellResult {
    fn iops(&self, plane: Plane) -> Option<Summary> {
        Summary::of(self.runs.get(&plane)?.iter().map(|sample| sample.run.iops))
    }

    fn cpu(&self, plane: Plane) -> Option<Summary> {
        Summary::of(self.runs.get(&plane)?.iter().map(|sample| sample.cpu_us_per_io))
    }

    /// Per-pair IOPS ratio of an Addax data plane to upstream SPDK.
    fn ratio(&self, plane: Plane) -> Option<Summary> {
        let iops = |plane| Some(self.runs.get(&plane)?.iter().map(|sample| sample.run.iops).collect::<Vec<_>>());
        paired_ratios(&iops(plane)?, &iops(Plane::Upstream)?).filter(|_| plane != Plane::Upstream)
    }

    pub fn label(&self) -> String {
        format!("{} {} {}", name(self.layout), name(self.disk), self.cell)
    }

    /// Summarizes the cell on one line.
    pub fn line(&self) -> String {
        let mut out = format!("{:<29}", self.label());
        for &plane in self.runs.keys() {
            let _ =
                write!(out, " | {} {} IOPS, {} µs CPU", name(plane), median(self.iops(plane)), median(self.cpu(plane)));
            if let ratio @ Some(_) = self.ratio(plane) {
                let _ = write!(out, ", ratio {}", markdown::ratio(ratio));
            }
        }
        out
    }
}

const fn css_class(plane: Plane) -> &'static str {
    match plane {
        Plane::Builtin => "addax",
        Plane::Upstream => "spdk",
        Plane::Spdk => "addax-spdk",
    }
}

impl Results {
    fn cells(&self, layout: Layout) -> impl Iterator<Item = &CellResult> {
        self.cells.iter().filter(move |cell| cell.layout == layout)
    }

    /// The file names and contents of a layout's plots. Plots without data are omitted.
    pub fn plots(&self, layout: Layout) -> Vec<(String, String)> {
        let kinds: [(&str, &str, fn(&CellResult, Plane) -> Option<Summary>); 3] = [
            ("ratio", "IOPS relative to upstream SPDK", CellResult::ratio),
            ("iops", "IOPS", CellResult::iops),
            ("cpu", "CPU time per I/O in µs (lower is better)", CellResult::cpu),
        ];
        let mut files = Vec::new();
        for (kind, title, metric) in kinds {
            let mut planes = vec![Plane::Builtin, Plane::Spdk, Plane::Upstream];
            planes.retain(|plane| self.cells(layout).any(|cell| metric(cell, *plane).is_some()));
            if planes.is_empty() {
                continue;
            }
            let groups = self.cells(layout).map(|cell| svg::Group {
                label: format!("{}, {}", cell.cell, name(cell.disk)),
                series: planes.iter().filter_map(|plane| Some((css_class(*plane), metric(cell, *plane)?))).collect(),
            });
            let title = format!("{}: {title}", layout.title());
            let plot = svg::bars(&title, &groups.collect::<Vec<_>>());
            let legend: Vec<_> = planes.iter().map(|plane| (css_class(*plane), plane.title())).collect();
            files.push((
                format!("volumes-{}-{kind}.svg", name(layout)),
                svg::standalone(&title, &legend, html::STYLE, &plot),
            ));
        }
        files
    }

    /// The contents of `volumes.md`.
    pub fn markdown(&self) -> String {
        let Self { started, machine: Machine { processor, processors, kernel }, generator, pairs, run_s, .. } = self;
        let mut out = format!(
            "# Volume benchmark\n\n- Started: {started}\n- Machine: {processor}, {processors} CPUs, Linux {kernel}\n"
        );
        for (plane, version) in &self.versions {
            let _ = writeln!(out, "- {}: {version}", plane.title());
        }
        let samples = self.cells.iter().flat_map(|cell| cell.runs.values().flatten());
        if let background @ Some(_) = Summary::of(samples.map(|sample| sample.background_cpu_percent)) {
            let mode = match self.interrupt_mode {
                true => "runs in interrupt mode",
                false => "polls unless several nodes share the CPU",
            };
            let _ = writeln!(
                out,
                "- Runs per cell and data plane: {pairs}, of {run_s} s each, interleaved\n\n\
                 `{generator}` sends random I/O from one CPU to a {} MiB volume that was written once. All processes that \
                 serve the volume share another CPU. Values are medians, with quartiles in parentheses. CPU time covers \
                 all those processes, including their polling and their io_uring workers, but not other kernel threads. \
                 Upstream SPDK polls, and `addax-spdk` {mode}. The clusters \
                 that were not being measured used {} % of a CPU.",
                VOLUME_BYTES >> 20,
                markdown::figure(background)
            );
        }
        for layout in select::<Layout>(&[]).into_iter().filter(|layout| self.cells(*layout).next().is_some()) {
            self.layout_section(&mut out, layout);
        }
        if !self.idle.is_empty() {
            self.idle_section(&mut out);
        }
        if !self.failures.is_empty() {
            let _ = writeln!(out, "\n## Failures\n\n```text\n{}\n```", self.failures.join("\n\n"));
        }
        out
    }

    fn layout_section(&self, out: &mut String, layout: Layout) {
        let title = layout.title();
        let description = layout.description();
        let goal = layout.goal();
        let _ = writeln!(out, "\n## {title}\n\n{description} The goal is a ratio of at least {goal:.1}.\n");
        out.push_str(
            "| Cell | Files | Data plane | IOPS | Ratio to SPDK | Goal | CPU per I/O (µs) | p50 / p99 / p99.9 (µs) |\n",
        );
        out.push_str("|---|---|---|--:|--:|---|--:|--:|\n");
        for cell in self.cells(layout) {
            for (&plane, samples) in &cell.runs {
                let columns: [&str; 8] = [
                    cell.cell,
                    &name(cell.disk),
                    plane.title(),
                    &markdown::figure(cell.iops(plane)),
                    &markdown::ratio(cell.ratio(plane)),
                    cell.ratio(plane).map_or("–", |ratio| outcome(ratio.median >= goal)),
                    &median(cell.cpu(plane)),
                    &markdown::latencies(&samples.iter().map(|sample| sample.run).collect::<Vec<_>>()),
                ];
                let _ = writeln!(out, "| {} |", columns.join(" | "));
            }
        }
        for (file, _) in self.plots(layout) {
            let _ = writeln!(out, "\n![Plot of the table above]({file})");
        }
    }

    fn idle_section(&self, out: &mut String) {
        let _ = writeln!(
            out,
            "\n## Idle cluster\n\nThe cluster has one attached volume and a connected host. The added load is the \
             difference in `/proc/stat` from a baseline without a cluster, as a percentage of all CPUs. The goal is less \
             than {IDLE_GOAL_PERCENT} % each.\n\n\
             | Data plane | Nodes | Added CPU | Added iowait | Goal | Baseline CPU / iowait | Processes, of one CPU |\n\
             |---|--:|--:|--:|---|--:|--:|"
        );
        for IdleResult { plane, nodes, baseline, cluster, process_cpu_percent } in &self.idle {
            let MachineLoad { cpu_percent, iowait_percent } = baseline;
            let cpu = cluster.cpu_percent - cpu_percent;
            let iowait = cluster.iowait_percent - iowait_percent;
            // Other load varies by more than the goal, and a busy CPU accumulates no iowait.
            let is_quiet = cpu_percent + iowait_percent < 5.0 * IDLE_GOAL_PERCENT;
            let goal = if is_quiet { outcome(cpu.max(iowait) < IDLE_GOAL_PERCENT) } else { "unknown: busy machine" };
            let _ = writeln!(
                out,
                "| {} | {nodes} | {cpu:.2} % | {iowait:.2} % | {goal} | {cpu_percent:.2} % / {iowait_percent:.2} % | \
                 {process_cpu_percent:.2} % |",
                plane.title()
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::results::samples::run;

    fn results(layout: Layout, iops: &[(Plane, [f64; 3])]) -> Results {
        let sample = |iops| Sample { run: run(iops), cpu_us_per_io: 9.0, background_cpu_percent: 0.0, page_faults: 0 };
        let runs = iops.iter().map(|(plane, iops)| (*plane, iops.map(sample).to_vec())).collect();
        Results {
            started: String::new(),
            machine: Machine { processor: String::new(), processors: 2, kernel: String::new() },
            generator: "generator",
            pairs: 3,
            run_s: 1.0,
            interrupt_mode: false,
            versions: BTreeMap::new(),
            cells: vec![CellResult { layout, disk: Disk::Memory, cell: "read/4k/qd1", runs }],
            idle: Vec::new(),
            failures: Vec::new(),
        }
    }

    #[test]
    fn the_goal_depends_on_the_layout() {
        let iops = [(Plane::Builtin, [80.0, 240.0, 80.0]), (Plane::Upstream, [100.0, 300.0, 100.0])];
        assert!(results(Layout::Local, &iops).markdown().contains("| 0.800 (0.800–0.800) | **missed** |"));
        assert!(results(Layout::Spread, &iops).markdown().contains("| 0.800 (0.800–0.800) | met |"));
    }

    #[test]
    fn there_are_no_ratios_without_upstream() {
        let results = results(Layout::Single, &[(Plane::Builtin, [1.0; 3])]);
        let files: Vec<_> = results.plots(Layout::Single).into_iter().map(|(file, _)| file).collect();
        assert_eq!(files, ["volumes-single-iops.svg", "volumes-single-cpu.svg"]);
        assert!(results.markdown().contains("| – | – | 9.00 |"));
    }

    #[test]
    fn the_idle_goal_covers_iowait_and_needs_a_quiet_baseline() {
        for (baseline, cluster, expected) in [
            ([10, 0, 990], [15, 0, 985], "| 0.50 % | 0.00 % | met |"),
            ([10, 0, 990], [10, 500, 490], "| 0.00 % | 50.00 % | **missed** |"),
            ([1000, 0, 0], [1000, 0, 0], "| unknown: busy machine |"),
        ] {
            let [baseline, cluster] = [baseline, cluster].map(|ticks| MachineLoad::between([0; 3], ticks));
            let mut results = results(Layout::Single, &[]);
            results.idle.push(IdleResult {
                plane: Plane::Builtin,
                nodes: 1,
                baseline,
                cluster,
                process_cpu_percent: 0.0,
            });
            assert!(results.markdown().contains(expected), "{}", results.markdown());
        }
    }
}
