//! The host of a benchmark, which is an `addax-perf run` process.
//!
//! *Failures.* A load with an I/O error has no results.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use e2e::load::{Done, Load};

use crate::runner::{Runner, now};
use crate::timeline::Timeline;
use crate::{Error, Result};

/// Size of the chunks of a sparse volume. It is the cluster size, because a smaller chunk takes the same disk space.
const CHUNK: u64 = 128 << 10;

/// A namespace, and the part of it that hosts use.
pub struct Host {
    pub address: SocketAddr,
    pub nqn: String,
    /// Options of every load.
    pub options: String,
    /// Size of the part, in bytes.
    pub bytes: u64,
}

/// A load that runs until it is stopped.
pub struct Running(Load);

/// The results of a load without errors.
pub struct Results(serde_json::Value);

impl Host {
    /// A host that uses at most `subset` bytes, which are spread evenly over the first `span` bytes.
    pub fn new(address: SocketAddr, nqn: &str, span: u64, subset: u64) -> Self {
        let stride = span.div_ceil(subset) * CHUNK;
        let options = format!("--range {span} --chunk {CHUNK} --stride {stride}");
        Self { address, nqn: nqn.to_owned(), options, bytes: span / stride * CHUNK }
    }

    fn spawn(&self, workload: &str) -> Result<Running> {
        // With the same seed, a run would find the blocks of the previous one in caches.
        let line = format!("{} {workload} --seed {} --timeline", self.options, now().to_bits());
        Ok(Running(Load::start(self.address, &self.nqn, &line.split_whitespace().collect::<Vec<_>>())?))
    }

    /// Starts a load.
    pub fn start(&self, workload: &str) -> Result<Running> {
        self.spawn(&format!("{workload} --time 24h"))
    }

    /// Runs a load until it ends or `limit` has passed.
    pub fn run(&self, runner: &Runner, workload: &str, limit: Duration) -> Result<Results> {
        let mut load = self.spawn(workload)?;
        let start = Instant::now();
        runner.wait("the load to end", || Ok(!load.0.is_running() || start.elapsed() > limit))?;
        load.stop()
    }

    /// Runs a load for `--seconds`.
    pub fn measure(&self, runner: &Runner, workload: &str) -> Result<Results> {
        self.run(runner, &format!("{workload} --time {}", runner.args.time.as_secs()), Duration::MAX)
    }

    /// Writes the whole part once.
    pub fn fill(&self, runner: &Runner) -> Result<()> {
        eprintln!("writing {} to {}", crate::format_size(self.bytes), self.nqn);
        self.run(runner, &format!("--rw write --bs {CHUNK} --qd 16 --size {}", self.bytes), Duration::MAX).map(drop)
    }
}

impl Running {
    /// Stops the load, unless it has ended.
    pub fn stop(mut self) -> Result<Results> {
        let Done { ios, errors, report, .. } = if self.0.is_running() { self.0.stop() } else { self.0.finish() }?;
        // An interrupt also ends the load, whose results are then incomplete.
        crate::runner::sleep(Duration::ZERO)?;
        if errors > 0 || ios == 0 {
            return Err(Error::Host { nqn: report["nqn"].to_string(), report: report["error_samples"].clone() });
        }
        Ok(Results(report))
    }
}

impl Results {
    /// The mean rate.
    pub fn iops(&self) -> Result<f64> {
        self.0["total"]["iops"].as_f64().ok_or(Error::Missing("the host's rate"))
    }

    /// The number of times that the host reconnected.
    pub fn reconnects(&self) -> Result<f64> {
        self.0["reconnects"].as_f64().ok_or(Error::Missing("the host's reconnect count"))
    }

    /// A statistic of the latency, such as `p99` or `max`, in milliseconds.
    pub fn latency_ms(&self, statistic: &str) -> Result<f64> {
        let latency = self.0["total"]["latency_us"][statistic].as_f64();
        Ok(latency.ok_or(Error::Missing("the host's latency"))? / 1e3)
    }

    /// The timeline, relative to the Unix time `origin`.
    pub fn timeline(&self, origin: f64) -> Result<Timeline> {
        let timeline: Timeline = serde_json::from_value(self.0["timelines"][0].clone())?;
        Ok(Timeline { start_s: timeline.start_s - origin, ..timeline })
    }
}
