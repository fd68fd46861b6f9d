//! Verified I/O through `addax-perf`, and crashes of a local data plane, for `addax demo` and `addax check`.
//!
//! *Failures.* Wrong data is the error [`Mismatch`]. A workload is killed when its handle is dropped, and a paused agent resumes
//! when its guard is dropped, so callers may cancel at any point.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

use addax_agent::supervise::process::ProcessId;
use addax_api::Volume;
use addax_api::access::{ENTRY_DHCHAP, ENTRY_DHCHAP_CTRLR};
use addax_standalone::layout::Layout;
use addax_standalone::process::Daemon;
use anyhow::{Context, Result, anyhow, bail, ensure};
use kube::Client;
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use serde_json::Value;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};

use crate::commands::instructions::KeyStore;
use crate::commands::{api, existing, volume, wait_until};
use crate::output::socket_address;

/// Timeout of each wait for a state change.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

/// The error for data that differs from what was written. It holds the details.
#[derive(Debug)]
pub struct Mismatch(pub String);

impl std::fmt::Display for Mismatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Mismatch {}

/// An NVMe/TCP subsystem that holds a volume's data, and the means to verify that data.
#[derive(Clone)]
pub struct Target {
    pub address: String,
    pub nqn: String,
    pub host: &'static str,
    pub volume: String,
    /// Paths of the host's key files, indexed by Secret entry.
    pub keys: BTreeMap<&'static str, PathBuf>,
    /// The log of all writes to the volume.
    pub log: PathBuf,
}

impl Target {
    /// Waits until `node` serves the volume to `host`. The keys and the log are stored in `dir`.
    pub async fn wait(client: &Client, name: &str, node: &str, host: &'static str, dir: PathBuf) -> Result<Self> {
        let store = KeyStore::local(&dir);
        let (endpoint, hosts) = volume::wait_attached(client, name, node, &store, WAIT_TIMEOUT).await?;
        let keys = hosts.into_iter().next().map(|host| host.key_files).filter(|files| !files.is_empty());
        Ok(Self {
            address: socket_address(&endpoint.traddr, endpoint.trsvcid),
            nqn: endpoint.nqn,
            host,
            volume: name.to_owned(),
            keys: keys.context("the host's keys were not saved")?,
            log: dir.join(format!("{name}.writes")),
        })
    }

    /// Starts `addax-perf verify` with further options, which spaces separate.
    pub fn start(&self, options: &str) -> Result<Child> {
        Command::new(sibling("addax-perf")?)
            .args(["verify", "--quiet", "-o", "json", "--host-nqn", self.host])
            .args(["--target", self.address.as_str(), "--nqn", self.nqn.as_str()])
            .args(["--expect-volume", self.volume.as_str()])
            .arg("--dhchap-secret-file")
            .arg(&self.keys[ENTRY_DHCHAP])
            .arg("--dhchap-ctrl-secret-file")
            .arg(&self.keys[ENTRY_DHCHAP_CTRLR])
            .arg("--log")
            .arg(&self.log)
            .args(options.split_whitespace())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .context("cannot start addax-perf")
    }

    /// Starts a workload, and waits until it has been writing for a second. It does not retry its first connections, so
    /// the volume must not be disrupted earlier.
    pub async fn start_writing(&self, options: &str) -> Result<Child> {
        let length = || self.log.metadata().ok().map(|found| found.len());
        let mut load = self.start(options)?;
        let began = Instant::now();
        let mut first = None;
        loop {
            let now = length();
            first = first.or(now);
            if now != first || load.try_wait()?.is_some() {
                break;
            }
            ensure!(began.elapsed() < WAIT_TIMEOUT, "the workload has not written to volume {}", self.volume);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        if load.try_wait()?.is_some() {
            finish(load, WAIT_TIMEOUT).await?;
            bail!("the workload has ended before the volume could be disrupted");
        }
        Ok(load)
    }
}

/// Waits for a workload and returns its report.
pub async fn finish(child: Child, limit: Duration) -> Result<Value> {
    let output = tokio::time::timeout(limit, child.wait_with_output()).await;
    let output = output.with_context(|| format!("the workload timed out after {} s", limit.as_secs()))??;
    let Ok(report) = serde_json::from_slice(&output.stdout) else {
        bail!("the workload ended with {}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
    };
    judge(report)
}

/// Returns a report of `addax-perf verify` if the workload has succeeded.
fn judge(report: Value) -> Result<Value> {
    if let Some(count @ 1..) = report["mismatches_total"].as_u64() {
        let first = &report["mismatch_samples"][0];
        return Err(Mismatch(format!("{count} blocks differ from what was written; the first is {first}")).into());
    }
    let mut causes = vec![&report["failure"]];
    for load in [&report["write"], &report["check"]] {
        causes.extend([&load["aborted"], &load["error_samples"][0], &load["messages"][0]]);
    }
    let causes: Vec<&str> = causes.into_iter().filter_map(Value::as_str).collect();
    ensure!(report["ok"] == true, "I/O has failed: {}", causes.join("; "));
    Ok(report)
}

/// Returns the path of a program that is installed with this one.
pub fn sibling(name: &str) -> Result<PathBuf> {
    let path = std::env::current_exe()?.with_file_name(name);
    ensure!(
        path.exists(),
        "{} is missing; the Debian package, the release archive and `make build` provide it, but the container images do not",
        path.display()
    );
    Ok(path)
}

/// Runs `work` until it ends, or until the process receives SIGINT or SIGTERM.
pub async fn until_signal<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let mut interrupted = signal(SignalKind::interrupt())?;
    let mut terminated = signal(SignalKind::terminate())?;
    tokio::select! {
        biased;
        _ = interrupted.recv() => Err(anyhow!("interrupted")),
        _ = terminated.recv() => Err(anyhow!("terminated by a signal")),
        result = work => result,
    }
}

/// Returns the process of a local node's data plane.
pub fn data_plane(layout: &Layout, node: &str) -> Result<Pid> {
    match addax_standalone::processes_with_argument(&layout.engine_socket(node).to_string_lossy())[..] {
        [pid] => Ok(pid),
        ref pids => bail!("expected one data-plane process of {node}, found {}", pids.len()),
    }
}

/// Keeps the agent of a local node stopped until it is dropped.
pub struct PausedAgent(ProcessId);

impl PausedAgent {
    /// Stops the agent of `node`.
    pub fn of(layout: &Layout, node: &str) -> Result<Self> {
        let [agent, _] = Daemon::of(layout, node);
        let agent = agent.find().with_context(|| format!("the agent of {node} is not running"))?;
        agent.signal(Signal::SIGSTOP);
        Ok(Self(agent))
    }
}

impl Drop for PausedAgent {
    fn drop(&mut self) {
        self.0.signal(Signal::SIGCONT);
    }
}

/// Returns the epoch of a volume, which rises whenever an engine opens it.
pub async fn epoch(client: &Client, name: &str) -> Result<u64> {
    let volume = existing::<Volume>(client, name).await?;
    Ok(volume.status.and_then(|status| status.config).map_or(0, |config| config.epoch))
}

/// Waits until the volume's epoch is higher than `before`.
pub async fn wait_reopened(client: &Client, name: &str, before: u64) -> Result<()> {
    wait_until(&api::<Volume>(client), name, WAIT_TIMEOUT, "reopened", |found| {
        (found?.status.as_ref()?.config.as_ref()?.epoch > before).then_some(())
    })
    .await
}

/// Waits until all replicas of the volume are in sync.
pub async fn wait_healthy(client: &Client, name: &str, limit: Duration) -> Result<()> {
    wait_until(&api::<Volume>(client), name, limit, "healthy", |found| {
        let volume = found?;
        let config = volume.status.as_ref()?.config.as_ref()?;
        (volume::is_healthy(volume) && config.in_sync.len() == volume.spec.number_of_replicas as usize).then_some(())
    })
    .await
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn wrong_data_is_distinguished_from_failed_io() {
        judge(json!({"ok": true, "mismatches_total": 0})).unwrap();
        let error = judge(json!({"ok": false, "mismatches_total": 0, "write": {"aborted": "no path"}})).unwrap_err();
        assert!(!error.is::<Mismatch>() && error.to_string().contains("no path"), "{error}");
        let error = judge(json!({"ok": false, "mismatches_total": 2, "write": {"aborted": "no path"}})).unwrap_err();
        assert!(error.context("read").is::<Mismatch>());
    }
}
