//! The soak test of `make soak`: operations and faults overlap on a real cluster, and every replica is compared with a model.
//!
//! A run consists of rounds. A round may begin with a *mishap*. In its *storm*, hosts write while operations and faults
//! overlap freely. In its *calm* phase, everything must recover, and the data is checked.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`model`] | the contents that a volume or a snapshot may have |
//! | [`weights`], [`random`] | the choices of a run |
//! | [`volume`], [`connection`], [`nbd`], [`nvme`] | hosts |
//! | [`operations`], [`faults`], [`mishaps`] | the events of a round |
//! | [`audit`], [`large`] | the checks of a calm phase |
//! | [`rounds`], [`run`] | the course of a run, and the state that its threads share |
//!
//! *Failures.* The first [`Failure`] ends the run and selects the exit code. A seed fixes the choices of each thread, but not
//! their timing, so the operations log and the cluster's state are kept.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod audit;
mod connection;
mod faults;
mod large;
mod mishaps;
mod model;
mod nbd;
mod nvme;
mod operations;
mod random;
mod rounds;
mod run;
mod volume;
mod weights;

use std::panic::catch_unwind;
use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::time::UNIX_EPOCH;

use clap::Parser;
use clap::builder::RangedU64ValueParser;
use tokio::signal::unix::{SignalKind, signal};

use crate::run::{Failure, IS_INTERRUPTED, Result};
use crate::weights::Weights;

const EXIT_CODES: &str = "Exits with 0 if all checks pass, with 1 for wrong or lost data, with 2 if the set-up fails, with 3 if \
    a volume or an operation is stuck, and with 4 if memory use grows.";

/// Run overlapping operations and faults on a local cluster, and compare every replica with a model. Needs root. The binaries
/// are taken from ADDAX_BIN_DIR, and ADDAX_DATA_PLANE selects the data plane.
#[derive(Debug, Parser)]
#[command(after_help = format!("{}{EXIT_CODES}", Weights::help()), args_override_self = true)]
struct Args {
    /// Time in minutes after which no new round starts. At least two rounds run.
    #[arg(long, default_value = "30")]
    minutes: u64,
    /// Seed of all choices. Defaults to a random one, which is printed.
    #[arg(long)]
    seed: Option<u64>,
    /// Comma-separated weights of the choices below, or of a whole group, such as faults=0,stalled-write=25. May be repeated.
    #[arg(long, value_name = "NAME=NUMBER", value_delimiter = ',', value_parser = Weights::parse_change)]
    weight: Vec<(String, u64)>,
    /// Number of modeled volumes, each of which can get a clone. Six cover all combinations of frontend and options.
    #[arg(long, default_value = "6", value_parser = clap::value_parser!(u16).range(1..))]
    volumes: u16,
    /// Initial size of a modeled volume, in MiB.
    #[arg(long, default_value = "12", value_parser = RangedU64ValueParser::<usize>::new().range(2..=256))]
    mib: usize,
    /// Size in GiB of one more, fully written volume. Its disks need four times as much space. Omits reboots and blackouts.
    #[arg(long, default_value = "0")]
    large_gib: u32,
    /// Number of the three nodes whose disk is an emulated drive with a volatile cache. The others have a disk file.
    #[arg(long, default_value = "2", value_parser = clap::value_parser!(u8).range(..=3))]
    drives: u8,
    /// CPUs of each data plane, which runs one reactor on each, as a mask or as a list in brackets.
    #[arg(long, value_name = "MASK", default_value = "[0,1]")]
    cores: String,
    /// Number of reactors that each modeled volume may use.
    #[arg(long, default_value = "2")]
    reactors: u32,
    /// Duration of a storm, in seconds.
    #[arg(long, value_name = "SECONDS", default_value = "60")]
    storm: u64,
    /// Typical time between two faults, in seconds.
    #[arg(long, value_name = "SECONDS", default_value = "3")]
    interval: u64,
    /// Batches of requests that each host sends per second.
    #[arg(long, default_value = "5", value_parser = RangedU64ValueParser::<usize>::new().range(1..=1000))]
    rate: usize,
    /// Time in seconds without faults after which a volume or an operation is stuck.
    #[arg(long, value_name = "SECONDS", default_value = "240")]
    timeout: u64,
}

/// Lets the first SIGINT or SIGTERM end the run with its cleanup. A second one of the same kind ends the process immediately.
fn handle_signals() -> Result<()> {
    for kind in [SignalKind::interrupt(), SignalKind::terminate()] {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let mut signals = runtime.block_on(async { signal(kind) })?;
        std::thread::spawn(move || {
            runtime.block_on(signals.recv());
            IS_INTERRUPTED.store(true, Ordering::Relaxed);
            runtime.block_on(signals.recv());
            std::process::exit(Failure::Interrupted.exit_code().into());
        });
    }
    Ok(())
}

fn soak(args: &Args) -> Result<()> {
    let seed = args.seed.unwrap_or_else(|| UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64);
    let mut directory = tempfile::Builder::new().prefix("addax-soak-").tempdir()?;
    println!("seed {seed}; the operations log is in {}", directory.path().display());
    let panicked = |_| Err(Failure::Setup("a helper has panicked".to_owned()));
    let counts =
        catch_unwind(|| rounds::soak(args, seed, directory.path())).unwrap_or_else(panicked).inspect_err(|_| {
            directory.disable_cleanup(true);
            println!("seed {seed} has failed; its logs, objects and disks are kept in {}", directory.path().display());
        })?;
    for (name, count) in counts {
        println!("{count:8}  {name}");
    }
    println!("PASSED: seed {seed}");
    Ok(())
}

fn main() -> ExitCode {
    let args = Args::parse();
    let Err(failure) = handle_signals().and_then(|()| soak(&args)) else { return ExitCode::SUCCESS };
    eprintln!("{failure}");
    ExitCode::from(failure.exit_code())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs minutes of faults"]
    fn two_rounds_of_the_soak_pass() {
        soak(&Args::parse_from("soak --minutes 0 --volumes 3 --storm 30".split(' '))).unwrap();
    }
}
