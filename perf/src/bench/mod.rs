//! `addax-perf bench`: benchmarks `addax-engine` against a loopback baseline and, optionally, against upstream SPDK.
//!
//! *Method.* For each cell of the matrix, runs of Addax and of SPDK alternate on the same CPU, driven by the same load
//! generator on another CPU. The baseline is measured with each pair. The side that is not being measured is frozen.
//! The result is the median of the per-pair ratios; see [`stats`].
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`matrix`] | cells, their names and filters |
//! | [`setup`] | RPCs that create and export a device |
//! | [`generator`], [`parse`] | load generators and parsing of their output |
//! | [`floor`] | the loopback baseline |
//! | [`contest`], [`race`] | preparation of a data plane; pairs of runs |
//! | [`rest`] | idle cost, and RPC latency under load |
//! | [`stats`], [`results`] | medians, ratios and performance goals; the JSON format |
//! | [`markdown`], [`html`], [`svg`] | the report |
//! | [`compare`] | cell-by-cell comparison of two results |
//! | [`volumes`] | `addax-perf bench-volumes`, which measures complete volumes instead of devices |
//! | [`states`] | `addax-perf bench-states`, which measures volumes that are thin, cloned or snapshotted |
//!
//! *Failures.* A failed run is reported with its reason and sets the exit code, but the benchmark continues. A signal
//! ends the benchmark and leaves no process behind.

pub mod ab_test;
pub mod baseline;
pub mod compare;
pub mod generator;
pub mod html;
pub mod idle;
pub mod markdown;
pub mod matrix;
pub mod parse;
pub mod results;
pub mod setup;
pub mod states;
pub mod stats;
pub mod svg;
pub mod target;
pub mod volumes;

use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;

use crate::run::Failure;
use matrix::{Cell, Filter};
use results::BenchResults;

/// `addax-perf bench`.
#[derive(Debug, Clone, Args)]
pub struct BenchArgs {
    /// The addax-engine binary to measure.
    #[arg(long, env = "ADDAX_ENGINE_BIN", value_name = "FILE", default_value = "target/release/addax-engine")]
    pub engine: PathBuf,
    /// Built SPDK tree to compare with. Without it, the engine is compared only with the loopback baseline.
    #[arg(long, env = "SPDK_DIR", value_name = "FOLDER")]
    pub spdk: Option<PathBuf>,
    /// Cells to measure, such as malloc/read/4k/qd32/c1. Each part may be * or a comma-separated list, and trailing
    /// parts may be omitted. May be repeated. Defaults to a quick subset.
    #[arg(long, value_name = "CELLS", conflicts_with = "full")]
    pub cells: Vec<Filter>,
    /// Measure the full matrix. This takes hours.
    #[arg(long)]
    pub full: bool,
    /// Number of alternating runs of each side per cell.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub pairs: u32,
    /// Duration of each run, in seconds.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=3600))]
    pub seconds: u32,
    /// CPU for the data planes.
    #[arg(long, default_value_t = 0)]
    pub target_cpu: u32,
    /// CPU for the load generator.
    #[arg(long, default_value_t = 1)]
    pub load_cpu: u32,
    /// Whether to measure the idle cost and the RPC latency under load.
    #[arg(long, value_enum, default_value = "also")]
    pub rest: RestChoice,
    /// Number of connected volumes in the idle measurement.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(2..=1000))]
    pub idle_volumes: u16,
    /// Directory for the report and for the backing file of the uring device.
    #[arg(long, value_name = "FOLDER", default_value = "target/bench")]
    pub out: PathBuf,
    /// List the selected cells and exit.
    #[arg(long)]
    pub list: bool,
    /// Do not print progress to standard error.
    #[arg(short, long)]
    pub quiet: bool,
}

/// Whether to measure an idle engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum RestChoice {
    /// Measure it after the cells.
    Also,
    /// Measure it and skip the cells.
    Only,
    /// Skip it.
    No,
}

/// `addax-perf bench-compare`.
#[derive(Debug, Clone, Args)]
pub struct CompareArgs {
    /// The bench.json from before the change.
    pub before: PathBuf,
    /// The bench.json from after the change.
    pub after: PathBuf,
}

impl BenchArgs {
    /// The selected cells.
    #[must_use]
    pub fn chosen(&self) -> Vec<Cell> {
        match self {
            Self { rest: RestChoice::Only, .. } => Vec::new(),
            Self { full: true, .. } => matrix::full(),
            Self { cells, .. } if !cells.is_empty() => matrix::select(cells),
            _ => matrix::quick(),
        }
    }
}

/// Runs the benchmark and writes the report. Returns the text for the terminal and whether all runs succeeded.
///
/// # Errors
/// The benchmark cannot start or the report cannot be written.
pub fn bench(args: &BenchArgs) -> Result<(String, bool), Failure> {
    let cells = args.chosen();
    if args.list {
        return Ok((cells.iter().map(|cell| format!("{cell}\n")).collect(), true));
    }
    fs::create_dir_all(&args.out).map_err(|e| Failure::Io(format!("--out {}: {e}", args.out.display())))?;
    let race = ab_test::run(args, &cells)?;
    let written = write_report(&args.out, &race)?;
    let clean = race.cells.iter().all(|cell| cell.failures.is_empty());
    Ok((format!("{}\n{written}", markdown::page(&race)), clean))
}

fn write_report(out: &Path, race: &BenchResults) -> Result<String, Failure> {
    let json = serde_json::to_string_pretty(race).map_err(|e| Failure::Io(format!("report: {e}")))?;
    let mut names = Vec::new();
    for (name, text) in
        [("bench.json", json + "\n"), ("bench.md", markdown::page(race)), ("bench.html", html::page(race))]
    {
        let path = out.join(name);
        fs::write(&path, text).map_err(|e| Failure::Io(format!("report {}: {e}", path.display())))?;
        names.push(path.display().to_string());
    }
    Ok(format!("report: {}\n", names.join(", ")))
}

/// Compares two results.
///
/// # Errors
/// When one cannot be read.
pub fn bench_compare(args: &CompareArgs) -> Result<String, Failure> {
    let read = |path: &Path| -> Result<BenchResults, Failure> {
        let refuse = |why: String| Failure::Usage(format!("{}: {why}", path.display()));
        let text = fs::read_to_string(path).map_err(|e| refuse(e.to_string()))?;
        let race: BenchResults = serde_json::from_str(&text).map_err(|e| refuse(format!("not a bench.json: {e}")))?;
        if race.format != results::FORMAT {
            return Err(refuse(format!(
                "format version {} is not supported: expected {}",
                race.format,
                results::FORMAT
            )));
        }
        Ok(race)
    };
    Ok(compare::page(&read(&args.before)?, &read(&args.after)?))
}
