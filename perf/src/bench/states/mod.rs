//! `addax-perf bench-states`: compares a volume that is thin, cloned or snapshotted with one that is fully written.
//!
//! *Method.* For each format and kind of disk, one `addax-engine` process holds the volumes of all states. In each cell
//! the states take turns, in an order that reverses from round to round. A ratio pairs the runs of one round. The module
//! `testbed` ensures that every run starts from the state that it names.
//!
//! *Failures.* A failed step ends the measurements on its disks, and the benchmark continues with the next disks. Block
//! devices are skipped if no loop device is available. SIGINT and SIGTERM end the benchmark after the current step.

mod report;
mod testbed;

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::{Args, ValueEnum};
use serde::Serialize;

use self::report::{CellResult, Results, Sample};
use self::testbed::{Disks, Testbed, VOLUME_BYTES};
use super::ab_test::{self, ProgressPrinter, RunDirectory};
use super::generator::{Generator, Length};
use super::matrix::{Cell, Pattern};
use super::setup::Format;
use super::volumes::matrix::{load, name, select};
use crate::run::Failure;

const DEPTHS: [u16; 2] = [1, 32];
/// Duration of a run of reads.
const READ_TIME: Duration = Duration::from_millis(250);
/// Number of writes in the run that measures space. They are so few that each reaches another cluster in both formats.
const SPACE_WRITES: u64 = 64;

/// The history of a volume, in measurement order. The reference is adjacent to as many states as possible.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
enum State {
    /// Writes just after a snapshot.
    Snapshot,
    /// Reads and writes of a fully written volume without snapshots. This is the reference, and is always measured.
    Full,
    /// Writes to a new thin volume.
    Thin,
    /// Writes to a new clone.
    Clone,
    /// Reads through 100 snapshots.
    Chain,
}

impl State {
    fn is_measured_with(self, pattern: Pattern) -> bool {
        self == Self::Full || (self == Self::Chain) == (pattern == Pattern::Read)
    }
}

/// The kind of disk under the lvstores.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
enum Disk {
    /// Sparse files in the output directory.
    File,
    /// Loop devices over fully written files. They need root.
    Block,
}

/// `addax-perf bench-states`.
#[derive(Debug, Clone, Args)]
pub struct StateArgs {
    /// The addax-engine binary to measure. Defaults to the one in the directory of this executable.
    #[arg(long, value_name = "FILE")]
    engine: Option<PathBuf>,
    /// Comma-separated disk formats.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "redundant")]
    format: Vec<Format>,
    /// Comma-separated kinds of disks. Defaults to both.
    #[arg(long, value_enum, value_delimiter = ',')]
    disk: Vec<Disk>,
    /// Comma-separated numbers of replicas.
    #[arg(long, value_delimiter = ',', default_value = "1,3", value_parser = clap::value_parser!(u8).range(1..=3))]
    replicas: Vec<u8>,
    /// Comma-separated states. Defaults to all.
    #[arg(long, value_enum, value_delimiter = ',')]
    state: Vec<State>,
    /// Number of interleaved runs of each state per cell.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pairs: u32,
    /// Number of writes in a run at depth 32. A run at depth 1 has an eighth as many.
    #[arg(long, default_value_t = 6144, value_parser = clap::value_parser!(u64).range(256..=65536))]
    writes: u64,
    /// Choose the blocks of a run independently, so that some writes overwrite a recent first write.
    #[arg(long)]
    allow_repeats: bool,
    /// CPU for the engine.
    #[arg(long, default_value_t = 0)]
    target_cpu: u32,
    /// CPU for the load generator.
    #[arg(long, default_value_t = 1)]
    load_cpu: u32,
    /// Directory for the report and for the disk files.
    #[arg(long, value_name = "DIR", default_value = "target/bench")]
    out: PathBuf,
    /// Do not print progress to standard error.
    #[arg(short, long)]
    quiet: bool,
}

impl StateArgs {
    /// The states that are compared in the cells of a pattern. It is empty if only the reference would be measured.
    fn states(&self, pattern: Pattern) -> Vec<State> {
        let is_selected = |state: &State| *state == State::Full || select(&self.state).contains(state);
        let all = select::<State>(&[]).into_iter();
        let states: Vec<_> = all.filter(|state| is_selected(state) && state.is_measured_with(pattern)).collect();
        if states.len() > 1 { states } else { Vec::new() }
    }

    fn length(&self, format: Format, state: State, cell: &Cell) -> Length {
        if cell.pattern == Pattern::Read {
            return Length::Timed(READ_TIME);
        }
        let mut writes = if cell.depth == 1 { self.writes / 8 } else { self.writes };
        if format == Format::Spdk && state != State::Full {
            // In this format, only the first write to a whole cluster is a first write.
            writes = writes.min(VOLUME_BYTES / format.cluster_bytes() / 2);
        }
        if self.allow_repeats { Length::Ios(writes) } else { Length::DistinctIos(writes) }
    }
}

/// Runs the benchmark and writes the report. Returns the text for the terminal and whether all runs succeeded.
///
/// # Errors
/// The benchmark cannot start or was interrupted, or the report cannot be written.
pub fn bench(args: &StateArgs) -> Result<(String, bool), Failure> {
    let sibling = || std::env::current_exe().unwrap_or_default().with_file_name("addax-engine");
    let engine = args.engine.clone().unwrap_or_else(sibling);
    ab_test::check_args(args.target_cpu, args.load_cpu, &engine, None)?;
    let results = Results {
        started: format!("{:.0}", jiff::Timestamp::now()),
        machine: ab_test::machine(),
        pairs: args.pairs,
        writes: args.writes,
        allow_repeats: args.allow_repeats,
        cells: Vec::new(),
        skipped: Vec::new(),
        failures: Vec::new(),
    };
    let mut benchmark = Benchmark {
        args,
        engine,
        generator: Generator::select(None).map_err(Failure::Io)?,
        printer: ProgressPrinter::new(args.quiet),
        stop: ab_test::stop_on_signals()?,
        results,
    };
    for format in select(&args.format) {
        for disk in select(&args.disk) {
            let directory = RunDirectory::new(&args.out.join(format!("states-{}", std::process::id())))?;
            let outcome = benchmark.measure(format, disk, &directory);
            benchmark.check_signal().map_err(Failure::Io)?;
            if let Err(error) = outcome {
                let failure = format!("{} {} failed: {error}", name(format), name(disk));
                benchmark.printer.line(&failure);
                benchmark.results.failures.push(failure);
            }
            benchmark.save().map_err(Failure::Io)?;
        }
    }
    let text = format!("{}\nreport: {}\n", benchmark.results.markdown(), args.out.join("states.md").display());
    Ok((text, benchmark.results.failures.is_empty()))
}

struct Benchmark<'a> {
    args: &'a StateArgs,
    engine: PathBuf,
    generator: Generator,
    printer: ProgressPrinter,
    stop: Arc<AtomicBool>,
    results: Results,
}

impl Benchmark<'_> {
    fn check_signal(&self) -> Result<(), String> {
        if self.stop.load(Ordering::Relaxed) { Err("interrupted".to_owned()) } else { Ok(()) }
    }

    fn save(&self) -> Result<(), String> {
        let json =
            serde_json::to_string_pretty(&self.results).map_err(|e| format!("cannot serialize the results: {e}"))?;
        for (file, text) in [("states.json", json + "\n"), ("states.md", self.results.markdown())] {
            let path = self.args.out.join(file);
            fs::write(&path, text).map_err(|e| format!("cannot write {}: {e}", path.display()))?;
        }
        Ok(())
    }

    fn run(
        &self,
        testbed: &Testbed,
        state: State,
        replicas: u8,
        cell: &Cell,
        length: Length,
    ) -> Result<Sample, String> {
        self.check_signal()?;
        let (run, usage) = testbed.measure(state, replicas, |address| {
            self.generator.start(cell, address, length, self.args.load_cpu)?.finish()
        })?;
        let writes = match length {
            Length::Ios(writes) | Length::DistinctIos(writes) => Some(writes as f64),
            Length::Seconds(_) | Length::Timed(_) => None,
        };
        Ok(Sample {
            run,
            bytes_per_byte: writes.map(|writes| usage.written_bytes / (writes * f64::from(cell.block))),
            space_per_write: writes.map(|writes| usage.allocated_bytes / writes),
        })
    }

    /// Measures all cells on one set of disks.
    fn measure(&mut self, format: Format, disk: Disk, directory: &RunDirectory) -> Result<(), String> {
        let args = self.args;
        let label = format!("{} {}", name(format), name(disk));
        let count = args.replicas.iter().copied().max().unwrap_or(1);
        let mut disks = Disks::create(&directory.0, count)?;
        if disk == Disk::Block
            && let Err(reason) = disks.attach_loop_devices()
        {
            let line = format!("{label} was skipped, because no loop device is available: {reason}");
            self.printer.line(&line);
            self.results.skipped.push(line);
            return Ok(());
        }
        self.printer.line(&format!("{label}: writing the volumes"));
        let testbed = Testbed::start(&self.engine, disks, format, args.target_cpu)?;
        if !args.states(Pattern::Read).is_empty() {
            self.printer.line(&format!("{label}: taking the snapshots"));
            testbed.extend_chain()?;
        }
        // This run touches the buffer pools, which are allocated by page faults.
        self.run(&testbed, State::Full, count, &load(Pattern::Mixed, 4, 32), Length::Timed(READ_TIME))?;
        let mut space = BTreeMap::new();
        for state in args.states(Pattern::Write) {
            let sample =
                self.run(&testbed, state, 1, &load(Pattern::Write, 4, 1), Length::DistinctIos(SPACE_WRITES))?;
            space.extend(sample.space_per_write.map(|bytes| (state, bytes)));
        }
        for &replicas in &args.replicas {
            for pattern in
                [Pattern::Write, Pattern::Read].into_iter().filter(|pattern| !args.states(*pattern).is_empty())
            {
                for depth in DEPTHS {
                    let result = CellResult {
                        format,
                        disk,
                        replicas,
                        cell: format!("{}/4k/qd{depth}", pattern.name()),
                        runs: self.interleave(&testbed, format, replicas, &load(pattern, 4, depth))?,
                        scattered_write_bytes: if pattern == Pattern::Write { space.clone() } else { BTreeMap::new() },
                    };
                    self.printer.line(&format!("{label} {}", result.line()));
                    self.results.cells.push(result);
                    self.save()?;
                }
            }
        }
        Ok(())
    }

    fn interleave(
        &self,
        testbed: &Testbed,
        format: Format,
        replicas: u8,
        cell: &Cell,
    ) -> Result<BTreeMap<State, Vec<Sample>>, String> {
        let mut states = self.args.states(cell.pattern);
        let mut runs = BTreeMap::<State, Vec<Sample>>::new();
        for _ in 0..self.args.pairs {
            for &state in &states {
                let sample = self.run(testbed, state, replicas, cell, self.args.length(format, state, cell))?;
                runs.entry(state).or_default().push(sample);
            }
            states.reverse();
        }
        Ok(runs)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        args: StateArgs,
    }

    #[test]
    fn a_selected_state_is_compared_with_the_fully_written_one() {
        let all = Command::parse_from(["bench"]).args;
        assert_eq!(all.states(Pattern::Write), [State::Snapshot, State::Full, State::Thin, State::Clone]);
        assert_eq!(all.states(Pattern::Read), [State::Full, State::Chain]);
        let thin = Command::parse_from(["bench", "--state", "thin"]).args;
        assert_eq!(thin.states(Pattern::Write), [State::Full, State::Thin]);
        assert!(thin.states(Pattern::Read).is_empty());
    }

    #[test]
    fn a_run_in_spdks_format_has_fewer_first_writes_than_clusters() {
        let args = Command::parse_from(["bench"]).args;
        let cell = load(Pattern::Write, 4, 32);
        assert_eq!(args.length(Format::Spdk, State::Clone, &cell), Length::DistinctIos(128));
        assert_eq!(args.length(Format::Journaled, State::Clone, &cell), Length::DistinctIos(args.writes));
    }
}
