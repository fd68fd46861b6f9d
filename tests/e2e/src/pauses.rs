//! Measures how long I/O pauses when a process of a volume crashes or hangs, and reports it against the goal.
//!
//! *Method.* The volume has three replicas in a local cluster. For replica failures, the host is `addax-perf` at queue
//! depth 1, and the pause is the maximum latency. For engine crashes, the host is a Linux kernel with a mounted ext4,
//! and the pause is the longest time between two completed `fsync` calls (each 256 KiB write takes tenths of a second
//! under emulation). Snapshots are also measured with `addax-perf`; a run of the same length without a snapshot shows
//! the machine's own noise.
//!
//! *Failures.* A host I/O error is an error. A pause that exceeds its goal is not.

use std::fmt::Write as _;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use crate::cluster::{HOST, LocalCluster, Target};
use crate::guest::scenario::{self, Outage, scenario_outages};
use crate::guest::{Guest, HOST_ADDRESS, nvme};
use crate::load::Load;

const REPLICAS: usize = 3;
/// The node of the engine, which the guest can reach, and the node of the replica that fails.
const ENGINE_NODE: &str = "node-1";
const REPLICA_NODE: &str = "node-3";
/// Duration of the load before the fault.
const BEFORE: Duration = Duration::from_secs(2);
/// Duration of the load after the fault. It exceeds any pause worth measuring.
const AFTER: Duration = Duration::from_secs(12);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// Duration of the load before and after a snapshot.
const AROUND: Duration = Duration::from_millis(500);
/// Number of snapshots per run of the other scenarios. Snapshots are quick.
const SNAPSHOTS: usize = 10;

/// Measurements for one kind of event.
#[derive(Debug, Clone, PartialEq)]
pub struct Figure {
    /// Description of the event.
    pub accident: &'static str,
    /// The maximum acceptable pause.
    pub goal: Duration,
    /// The pause of each run.
    pub pauses: Vec<Duration>,
}

impl Figure {
    fn median(&self) -> Duration {
        let mut sorted = self.pauses.clone();
        sorted.sort();
        sorted.get(sorted.len() / 2).copied().unwrap_or_default()
    }

    fn longest(&self) -> Duration {
        self.pauses.iter().copied().max().unwrap_or_default()
    }
}

/// Measures each scenario `runs` times.
///
/// # Errors
/// A host sees an I/O error, or a measurement fails.
pub fn measure(runs: usize) -> Result<Vec<Figure>> {
    let cluster = LocalCluster::up(3)?;
    cluster.create("pauses", 256)?;
    let target = cluster.attach("pauses", ENGINE_NODE, 60)?;
    let kill = |cluster: &LocalCluster| LocalCluster::signal(&[cluster.engine(REPLICA_NODE)?], Signal::SIGKILL);
    let stop = |cluster: &LocalCluster| LocalCluster::signal(&[cluster.engine(REPLICA_NODE)?], Signal::SIGSTOP);
    let dies = measure_replica_fault(&cluster, &target, runs, kill).context("a replica's process dies")?;
    let hangs = measure_replica_fault(&cluster, &target, runs, stop).context("a replica's process hangs")?;
    cluster.wait_healthy("pauses", REPLICAS)?;
    let mut snapshots = measure_snapshots(&cluster, &target, runs * SNAPSHOTS)?;
    cluster.cli(&["volume", "detach", "pauses", "--yes"])?;
    let engine = measure_engine_crash(&cluster, runs).context("the engine dies")?;
    let figure = |accident, goal_s, pauses| Figure { accident, goal: Duration::from_secs(goal_s), pauses };
    let mut all = vec![
        figure("the process of a replica is killed (SIGKILL)", 1, dies),
        figure("the process of a replica hangs (SIGSTOP)", 3, hangs),
        figure("the process of the engine is killed under a mounted ext4", 3, engine),
    ];
    all.append(&mut snapshots);
    Ok(all)
}

/// Measures only snapshots, `count` times.
///
/// # Errors
/// As [`measure`].
pub fn measure_snapshots_alone(count: usize) -> Result<Vec<Figure>> {
    let cluster = LocalCluster::up(3)?;
    cluster.create("pauses", 256)?;
    let target = cluster.attach("pauses", ENGINE_NODE, 60)?;
    cluster.wait_healthy("pauses", REPLICAS)?;
    measure_snapshots(&cluster, &target, count)
}

/// Measures the pause of a snapshot, and the maximum latency of the same load without one.
fn measure_snapshots(cluster: &LocalCluster, target: &Target, count: usize) -> Result<Vec<Figure>> {
    let address = target.address.parse()?;
    let dir = cluster.dir().display().to_string();
    let load = ["--dir", &dir, "--host-nqn", HOST, "--rw", "randwrite", "--bs", "4k", "--qd", "1", "--time", "5m"];
    let longest = |happen: &mut dyn FnMut() -> Result<()>| {
        let mut load = Load::start(address, &target.nqn, &load)?;
        std::thread::sleep(AROUND);
        happen()?;
        std::thread::sleep(AROUND);
        ensure!(load.is_running(), "the load has ended: {:#?}", load.finish());
        let done = load.stop()?;
        ensure!(done.errors == 0, "the host met errors: {:#}", done.report);
        let longest = done.report["total"]["latency_us"]["max"].as_f64();
        Ok::<_, anyhow::Error>(Duration::from_secs_f64(longest.context("no latency in the report")? / 1e6))
    };
    let mut taken = Vec::new();
    let mut idle = Vec::new();
    for _ in 0..count {
        let mut took = Duration::ZERO;
        taken.push(longest(&mut || {
            let began = std::time::Instant::now();
            cluster.cli(&["snapshot", "create", &target.volume])?;
            took = began.elapsed();
            Ok(())
        })?);
        idle.push(longest(&mut || {
            std::thread::sleep(took);
            Ok(())
        })?);
    }
    let goal = Duration::from_millis(20);
    let figure = |accident, pauses| Figure { accident, goal, pauses };
    let snapshot = figure("a snapshot of three copies is taken (goal: the median)", taken);
    Ok(vec![snapshot, figure("nothing happens for as long", idle)])
}

fn measure_replica_fault(
    cluster: &LocalCluster,
    target: &Target,
    runs: usize,
    happen: impl Fn(&LocalCluster) -> Result<()>,
) -> Result<Vec<Duration>> {
    let address = target.address.parse()?;
    let dir = cluster.dir().display().to_string();
    let load = ["--dir", &dir, "--host-nqn", HOST, "--rw", "randwrite", "--bs", "4k", "--qd", "1", "--time", "5m"];
    (0..runs)
        .map(|_| {
            cluster.wait_healthy(&target.volume, REPLICAS)?;
            let mut load = Load::start(address, &target.nqn, &load)?;
            std::thread::sleep(BEFORE);
            happen(cluster)?;
            std::thread::sleep(AFTER);
            ensure!(load.is_running(), "the load has ended: {:#?}", load.finish());
            let done = load.stop()?;
            ensure!(done.errors == 0, "the host met errors: {:#}", done.report);
            // A stopped process is either killed by its agent or resumed here. In both cases the volume must become
            // healthy again.
            if let Ok(pid) = cluster.engine(REPLICA_NODE) {
                LocalCluster::signal(&[pid], Signal::SIGCONT)?;
            }
            let longest = done.report["total"]["latency_us"]["max"].as_f64();
            let longest = longest.with_context(|| format!("no latency in {:#}", done.report))?;
            Ok(Duration::from_secs_f64(longest / 1e6))
        })
        .collect()
}

fn measure_engine_crash(cluster: &LocalCluster, runs: usize) -> Result<Vec<Duration>> {
    let guest = Guest::boot(scenario::config()?)?;
    let host = guest.check("cat /etc/nvme/hostnqn", COMMAND_TIMEOUT)?;
    let attach = ["volume", "attach", "pauses", "--node", ENGINE_NODE, "--host-nqn", host.trim(), "--no-auth"];
    let endpoint = cluster.json(&attach)?[0].take();
    let port = endpoint["trsvcid"].as_u64().context("no trsvcid")?;
    let nqn = endpoint["nqn"].as_str().context("no nqn")?.to_owned();
    let path = nvme::Target { traddr: HOST_ADDRESS.to_owned(), port: u16::try_from(port)?, nqn };
    let die = || {
        cluster.wait_healthy("pauses", REPLICAS)?;
        let before = cluster.epoch("pauses")?;
        LocalCluster::signal(&[cluster.engine(ENGINE_NODE)?], Signal::SIGKILL)?;
        let again = |found: &serde_json::Value| {
            let status = &found["status"];
            status["config"]["epoch"].as_u64() > Some(before) && status["state"] == "attached"
        };
        cluster.wait("pauses", "open again with a new epoch", again).map(drop)
    };
    let mut outages: Vec<Outage<'_>> = (0..runs).map(|_| Outage::new("engine killed", die)).collect();
    scenario_outages(&guest, &path, &mut outages)
}

/// Formats the results as a Markdown table.
#[must_use]
pub fn report(figures: &[Figure]) -> String {
    let mut out = String::from("| What happens | Goal | Median | Longest | Runs |\n|---|---|---|---|---|\n");
    for figure in figures {
        let goal = figure.goal;
        let median = figure.median();
        let longest = figure.longest();
        let on_purpose = goal < Duration::from_secs(1);
        let marked = |time: Duration, counts: bool| {
            let mark = if counts && time > goal { "**" } else { "" };
            format!("{mark}{}{mark}", text(time))
        };
        // Writing to a string does not fail.
        let _ = writeln!(
            out,
            "| {} | ≤ {} | {} | {} | {} |",
            figure.accident,
            if on_purpose { text(goal) } else { format!("{} s", goal.as_secs()) },
            // For planned operations, the goal applies to the median.
            marked(median, on_purpose),
            marked(longest, !on_purpose),
            figure.pauses.len()
        );
    }
    out
}

fn text(time: Duration) -> String {
    let seconds = time.as_secs_f64();
    if seconds < 0.1 { format!("{:.0} ms", seconds * 1e3) } else { format!("{seconds:.2} s") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_beyond_its_goal_is_marked() {
        let pauses = |ms: &[u64]| ms.iter().map(|ms| Duration::from_millis(*ms)).collect();
        let goal = Duration::from_secs(1);
        let figures = [
            Figure { accident: "a", goal, pauses: pauses(&[300, 900, 100]) },
            Figure { accident: "b", goal, pauses: pauses(&[300, 1100, 200]) },
        ];
        let text = report(&figures);
        assert!(text.contains("| a | ≤ 1 s | 0.30 s | 0.90 s | 3 |"), "{text}");
        assert!(text.contains("| b | ≤ 1 s | 0.30 s | **1.10 s** | 3 |"), "{text}");
        let snapshots = Figure { accident: "c", goal: Duration::from_millis(20), pauses: pauses(&[9, 110, 12]) };
        assert!(report(&[snapshots]).contains("| c | ≤ 20 ms | 12 ms | 0.11 s | 3 |"));
    }
}
