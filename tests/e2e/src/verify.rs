//! The host of a cluster's volume: `addax-perf verify`, which logs its writes and verifies its reads.
//!
//! *Failures.* The exit code distinguishes a load that was aborted from one that found a mismatch. [`Done`] contains it
//! with the complete report.

use std::path::{Path, PathBuf};
use std::process::{Child, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::cluster::{HOST, WAIT_TIMEOUT};
use crate::netns::command_in;
use crate::programs::program;

/// Where a volume is served.
#[derive(Debug, Clone)]
pub struct Target {
    pub address: String,
    pub nqn: String,
    pub volume: String,
    /// Network namespace of the host.
    pub namespace: Option<PathBuf>,
    /// Directory of the cluster, which holds the host's keys.
    pub cluster_dir: Option<PathBuf>,
}

impl Target {
    /// Starts `addax-perf verify` with a write log and more arguments.
    ///
    /// # Errors
    /// When it is not built.
    pub fn verify(&self, log: &Path, more: &[&str]) -> Result<Load> {
        let child = command_in(self.namespace.as_deref(), &program("addax-perf")?)
            .args(["verify", "--target", &self.address, "--nqn", &self.nqn, "--host-nqn", HOST])
            .args(["--expect-volume", &self.volume, "--no-pin", "--quiet", "-o", "json", "--log"])
            .arg(log)
            .args(more)
            .envs(self.cluster_dir.iter().map(|dir| ("ADDAX_DIR", dir)))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("start addax-perf")?;
        Ok(Load { child: Some(child) })
    }

    /// Starts a light read and write load that runs until it is [stopped](Load::end), and waits for its first writes.
    ///
    /// # Errors
    /// The load exits before that.
    pub fn keep_busy(&self, log: &Path) -> Result<Load> {
        let load = self.verify(
            log,
            &[
                "--phase", "write", "--rw", "randrw", "--bs", "4k", "--qd", "2", "--range", "8M", "--time", "1h",
                "--rate", "200",
            ],
        )?;
        load.writing(log)
    }

    /// Reads and verifies everything that the log covers. Retries while the volume is unavailable.
    ///
    /// # Errors
    /// There is a mismatch, or the volume does not become available in time.
    pub fn check(&self, log: &Path, more: &[&str]) -> Result<Value> {
        let until = Instant::now() + WAIT_TIMEOUT;
        let args = [&["--phase", "check", "--written-only", "--bs", "64k"], more].concat();
        loop {
            let done = self.verify(log, &args)?.finish()?;
            match done.code {
                Some(0) => return Ok(done.report),
                Some(3) if Instant::now() < until => std::thread::sleep(Duration::from_millis(100)),
                _ => bail!("the check fails: {done:#?}"),
            }
        }
    }
}

/// A running `addax-perf verify`; killed when dropped.
#[derive(Debug)]
pub struct Load {
    child: Option<Child>,
}

/// The result of a load.
#[derive(Debug)]
pub struct Done {
    /// Exit code; none after a signal.
    pub code: Option<i32>,
    /// Its report; null when there is none.
    pub report: Value,
    /// Its standard error.
    pub errors: String,
}

impl Load {
    /// Whether it runs.
    pub fn is_running(&mut self) -> bool {
        self.child.as_mut().is_some_and(|child| matches!(child.try_wait(), Ok(None)))
    }

    /// Waits until the load has logged some dozens of writes. Before that, it neither reconnects nor handles signals.
    ///
    /// # Errors
    /// The load exits before that, or does not write in time.
    pub fn writing(mut self, log: &Path) -> Result<Self> {
        let until = Instant::now() + WAIT_TIMEOUT;
        let length = || std::fs::metadata(log).map_or(0, |data| data.len());
        // The header and the start of the run are logged before the load connects.
        let mut lengths = vec![length()];
        while lengths.get(3).is_none_or(|connected| length().abs_diff(*connected) <= 4096) {
            ensure!(self.is_running(), "{:#?}", self.finish());
            ensure!(Instant::now() < until, "the load has not begun to write within {WAIT_TIMEOUT:?}");
            std::thread::sleep(Duration::from_millis(10));
            lengths.push(length());
            lengths.dedup();
        }
        Ok(self)
    }

    /// Sends it a signal.
    ///
    /// # Errors
    /// When it has ended.
    pub fn signal(&mut self, signal: Signal) -> Result<()> {
        ensure!(self.is_running(), "the load has ended");
        let id = self.child.as_ref().context("the load has ended")?.id();
        kill(Pid::from_raw(i32::try_from(id)?), signal).context("signal the load")
    }

    /// Stops the load and returns the report of its write phase.
    ///
    /// # Errors
    /// It had already exited, or saw an error or a mismatch.
    pub fn end(mut self) -> Result<Value> {
        let was_running = self.signal(Signal::SIGTERM).is_ok();
        let mut done = self.finish()?;
        ensure!(was_running && done.code == Some(0) && done.report["write"]["errors"] == 0, "{done:#?}");
        Ok(done.report["write"].take())
    }

    /// Waits for the load to exit.
    ///
    /// # Errors
    /// Waiting for the process fails.
    pub fn finish(mut self) -> Result<Done> {
        let child = self.child.take().context("the load has ended")?;
        let Output { status, stdout, stderr } = child.wait_with_output()?;
        let report = serde_json::from_slice(&stdout).unwrap_or_default();
        Ok(Done { code: status.code(), report, errors: String::from_utf8_lossy(&stderr).into_owned() })
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
