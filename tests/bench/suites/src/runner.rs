//! Runs measurements, and saves the report after every sample.
//!
//! *Method.* The speed of a machine drifts, so a comparison consists of pairs of adjacent runs, and its result is the
//! median of their ratios. The order within a pair alternates, because a run can leave background work to the next one.
//!
//! *Failures.* Every wait fails after an interrupt or if the file system is almost full, so that the cluster is removed.
//! A second interrupt ends the program immediately.

use std::cell::RefCell;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};

use nix::sys::statvfs::statvfs;

use crate::report::{Metric, Report, Sample};
use crate::{Args, Error, GIB, Result, Suite};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// One of the two runs of a pair.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    Subject,
    Reference,
}

/// The options and the results of this invocation.
pub struct Runner {
    pub args: Args,
    /// The version, the machine and the command line.
    setup: String,
    report: RefCell<Report>,
}

/// The current Unix time in seconds, which is also the clock of a host's timeline.
pub fn now() -> f64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64()
}

/// The free space of the file system that stores the disks.
pub fn free_bytes() -> Result<u64> {
    let path = std::env::temp_dir();
    let stat = statvfs(&path).map_err(|errno| Error::File { path, source: errno.into() })?;
    Ok(stat.blocks_available() * stat.fragment_size())
}

/// Sleeps for `time`; see the module for failures.
pub fn sleep(time: Duration) -> Result<()> {
    let end = Instant::now() + time;
    loop {
        if IS_INTERRUPTED.load(Ordering::Relaxed) {
            return Err(Error::Interrupted);
        }
        if free_bytes()? < GIB {
            return Err(Error::NoSpace(std::env::temp_dir()));
        }
        let Some(left) = end.checked_duration_since(Instant::now()) else { return Ok(()) };
        std::thread::sleep(left.min(POLL_INTERVAL));
    }
}

impl Runner {
    /// Loads the earlier results, and handles interrupts from now on.
    pub fn new(args: Args) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        std::thread::spawn(move || {
            while runtime.block_on(tokio::signal::ctrl_c()).is_ok() {
                if IS_INTERRUPTED.swap(true, Ordering::Relaxed) {
                    std::process::exit(130);
                }
            }
        });
        let path = e2e::programs::program("addax")?;
        let version = Command::new(&path).arg("--version").output().map_err(|source| Error::File { path, source })?;
        let version = String::from_utf8_lossy(&version.stdout);
        let cpus = std::thread::available_parallelism()?;
        let line: String = std::env::args().skip(1).map(|word| format!(" {word}")).collect();
        let setup = format!("{} on {cpus} CPUs: `bench{line}`", version.trim());
        Ok(Self { report: RefCell::new(Report::load(&args.out)?), setup, args })
    }

    /// Whether any of the suites was requested.
    pub fn selects(&self, suites: &[Suite]) -> bool {
        suites.iter().any(|suite| self.args.suites.contains(suite))
    }

    /// Adds a sample to the report.
    pub fn record(&self, metric: &Metric, sample: impl Into<Sample>) -> Result<()> {
        let sample = sample.into();
        eprintln!("{}: {}", metric.name, sample.describe(&metric.unit));
        let mut report = self.report.borrow_mut();
        report.add(metric, &self.setup, sample);
        report.save(&self.args.out)
    }

    /// Records the results of `--runs` runs.
    pub fn repeat(&self, metric: &Metric, mut run: impl FnMut() -> Result<f64>) -> Result<()> {
        (0..self.args.runs.get()).try_for_each(|_| self.record(metric, run()?))
    }

    /// Records the results of `--runs` pairs of runs.
    pub fn compare(&self, metric: &Metric, mut run: impl FnMut(Side) -> Result<f64>) -> Result<()> {
        (0..self.args.runs.get()).try_for_each(|pair| {
            let earlier = pair.is_multiple_of(2).then(|| run(Side::Reference)).transpose()?;
            let value = run(Side::Subject)?;
            let reference = earlier.map_or_else(|| run(Side::Reference), Ok)?;
            self.record(metric, Sample { reference: Some(reference), ..value.into() })
        })
    }

    /// Polls a condition for at most `--timeout`, and returns the Unix time at which it was true.
    pub fn wait(&self, what: &'static str, mut is_done: impl FnMut() -> Result<bool>) -> Result<f64> {
        let start = Instant::now();
        while !is_done()? {
            if start.elapsed() > self.args.timeout {
                return Err(Error::Timeout(what));
            }
            sleep(POLL_INTERVAL)?;
        }
        Ok(now())
    }

    /// Prints the report if this invocation has added to it.
    pub fn print(&self) {
        let report = self.report.borrow();
        if report.has_changed() {
            println!("{}\nThe report is in {}.", report.markdown(), self.args.out.display());
        }
    }
}
