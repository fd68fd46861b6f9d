//! The benchmarks of `make bench`, which measure the volumes of a local cluster with `addax-perf` as the host.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`runner`] | repeated and paired runs, and waits |
//! | [`report`], [`timeline`] | the result format, its table and its plot |
//! | [`testbed`], [`host`] | clusters, volumes and their load |
//! | [`faults`], [`throughput`], [`commits`], [`mounted`], [`operations`], [`target`] | the suites |
//!
//! *Failures.* An I/O error or a timeout ends the program, and the results so far are kept. A missed goal is only
//! marked in the report.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod commits;
mod faults;
mod host;
mod mounted;
mod operations;
mod report;
mod runner;
mod target;
mod testbed;
mod throughput;
mod timeline;

use std::num::{NonZeroUsize, ParseIntError};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, ValueEnum};

use crate::faults::Fault;
use crate::runner::Runner;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// The reason why a benchmark has no result.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("expected a multiple of 1 MiB, such as 14GiB")]
    Size,
    #[error("the host's I/O on {nqn} failed: {report}")]
    Host { nqn: String, report: serde_json::Value },
    #[error("{0} is not available")]
    Missing(&'static str),
    #[error("volume {0} lost a replica, which invalidates the run; repeat it on an idle machine")]
    Degraded(String),
    #[error("timed out waiting for {0}; raise --timeout if the machine is slow")]
    Timeout(&'static str),
    #[error("the file system of {0} is almost full; lower --size or --subset, or set TMPDIR")]
    NoSpace(PathBuf),
    #[error("interrupted")]
    Interrupted,
    #[error("cannot access {path}: {source}")]
    File { path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("unexpected JSON: {0}")]
    Json(#[from] serde_json::Error),
    /// A helper of the end-to-end tests failed.
    #[error("{0:#}")]
    Helper(#[from] anyhow::Error),
}

type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Suite {
    /// Rate over time after each --fault, on a fully written volume of --size.
    Faults,
    /// Time from each --fault until a snapshot succeeds, on the same volume.
    FaultSnapshots,
    /// I/O pause for a snapshot, on the same volume.
    SnapshotPause,
    /// Random overwrites over each --span, relative to 128 MiB without checksums.
    Overwrites,
    /// Random reads over each --span, relative to 128 MiB without checksums.
    Reads,
    /// First writes to a thin volume of each --span, relative to overwrites of 128 MiB without checksums.
    FirstWrites,
    /// First writes after a snapshot over each --span, relative to the same overwrites.
    SnapshotWrites,
    /// Additional data-plane memory per TiB, for the largest --span.
    Memory,
    /// I/O over the smallest --span with one replica, relative to an lvol of upstream SPDK. Needs SPDK_DIR.
    Spdk,
    /// A write and a flush at depth 1 on a small volume, relative to one without checksums.
    Commits,
    /// Shares of their rates that a light and a heavy volume keep on the same disks.
    Neighbors,
    /// Commits and reads in a mounted volume, alone and beside a neighbor, relative to the plain device. Needs root and fio.
    Files,
    /// PostgreSQL on a mounted volume, relative to the plain device. Needs root, fio and Debian's postgresql.
    Pgbench,
    /// Commits, reads and writes on a small volume, relative to the build in --baseline.
    Builds,
    /// Speed of backups and restores of --subset, and their effect on a host.
    Backups,
    /// Time from the creation of a volume until its first write.
    Attach,
    /// Recovery of many small volumes that lose a node.
    ManyVolumes,
    /// Failure detection and idle CPU time on plain hosts, with small volumes. Needs root.
    Availability,
    /// Accuracy of I/O limits, on a memory device.
    Qos,
    /// Share of its rate that a host keeps during attacks on the target, on a memory device.
    Attacks,
}

/// Benchmark the volumes of a local cluster. The binaries are taken from ADDAX_BIN_DIR, and the disks are files in TMPDIR.
#[derive(Debug, Parser)]
#[command(after_help = "Example: bench faults --fault engine --size 1GiB --seconds 20 --runs 1")]
struct Args {
    /// Suites to run.
    #[arg(default_values = ["faults", "fault-snapshots", "snapshot-pause", "overwrites", "reads", "first-writes", "memory"])]
    suites: Vec<Suite>,
    /// Comma-separated faults.
    #[arg(long, value_delimiter = ',', default_value = "engine,upgrade,node,replica")]
    fault: Vec<Fault>,
    /// Size of the fully written volume. Its replicas take three times as much disk space.
    #[arg(long, default_value = "14GiB", value_parser = parse_size)]
    size: u64,
    /// Comma-separated sizes of the sparse volumes.
    #[arg(long, value_delimiter = ',', default_value = "48GiB,1TiB", value_parser = parse_size)]
    span: Vec<u64>,
    /// Amount of data in a sparse volume, which is spread evenly in chunks of 128 KiB.
    #[arg(long, default_value = "6GiB", value_parser = parse_size)]
    subset: u64,
    /// Comma-separated queue depths of the comparisons.
    #[arg(long, value_delimiter = ',', default_value = "1,32")]
    depth: Vec<u16>,
    /// Number of runs, or pairs of runs, per measurement.
    #[arg(long, default_value = "3")]
    runs: NonZeroUsize,
    /// Duration of a run, and of the load before and after a fault.
    #[arg(long = "seconds", value_name = "SECONDS", default_value = "30", value_parser = parse_seconds)]
    time: Duration,
    /// Maximum time to wait for a volume to be written or to recover.
    #[arg(long, value_name = "SECONDS", default_value = "1800", value_parser = parse_seconds)]
    timeout: Duration,
    /// Additional options of `addax up`, such as '--data-plane spdk'.
    #[arg(long, default_value = "", allow_hyphen_values = true)]
    up_options: String,
    /// Additional options of `addax volume create` for the measured volumes, such as '--checksums=false'.
    #[arg(long, default_value = "", allow_hyphen_values = true)]
    volume_options: String,
    /// Directory with the binaries of another build, with which the suite `builds` compares.
    #[arg(long, value_name = "DIR", required_if_eq("suites", "builds"))]
    baseline: Option<PathBuf>,
    /// Number of volumes of many-volumes.
    #[arg(long, default_value = "1000")]
    volumes: u32,
    /// Directory of the report. Earlier results in it are kept unless they are measured again.
    #[arg(long, default_value_os_t = e2e::programs::built("bench", ""))]
    out: PathBuf,
}

fn parse_size(text: &str) -> Result<u64> {
    let bytes = addax_api::quantity::parse(text.trim_end_matches('B')).and_then(|bytes| u64::try_from(bytes).ok());
    bytes.filter(|bytes| *bytes > 0 && bytes.is_multiple_of(MIB)).ok_or(Error::Size)
}

fn format_size(bytes: u64) -> String {
    addax_api::quantity::format_rounded(bytes.cast_signed())
}

fn parse_seconds(text: &str) -> std::result::Result<Duration, ParseIntError> {
    text.parse().map(Duration::from_secs)
}

fn run(args: Args) -> Result<()> {
    let runner = Runner::new(args)?;
    // The suites of one entry share a volume, which takes minutes to write.
    let groups: [(&[Suite], fn(&Runner) -> Result<()>); _] = [
        (&[Suite::Faults, Suite::FaultSnapshots, Suite::SnapshotPause], faults::run),
        (&[Suite::Overwrites, Suite::Reads, Suite::FirstWrites, Suite::SnapshotWrites], throughput::run),
        (&[Suite::Memory], throughput::memory),
        (&[Suite::Spdk], throughput::spdk),
        (&[Suite::Commits], commits::alone),
        (&[Suite::Neighbors], commits::neighbors),
        (&[Suite::Files], mounted::files),
        (&[Suite::Pgbench], mounted::pgbench),
        (&[Suite::Builds], commits::builds),
        (&[Suite::Backups], operations::backups),
        (&[Suite::Attach], operations::attach),
        (&[Suite::ManyVolumes], operations::many_volumes),
        (&[Suite::Availability], operations::availability),
        (&[Suite::Qos], target::qos),
        (&[Suite::Attacks], target::attacks),
    ];
    let outcome = groups.iter().filter(|(suites, _)| runner.selects(suites)).try_for_each(|(_, run)| run(&runner));
    runner.print();
    outcome
}

fn main() -> ExitCode {
    let Err(error) = run(Args::parse()) else { return ExitCode::SUCCESS };
    eprintln!("bench: {error}");
    ExitCode::FAILURE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_volumes_are_large() {
        let args = Args::try_parse_from(["bench"]).unwrap();
        assert_eq!(args.size, 14 * GIB);
        assert_eq!(args.span, [48 * GIB, 1024 * GIB]);
    }
}
