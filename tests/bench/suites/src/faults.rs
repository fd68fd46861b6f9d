//! Faults of a fully written volume under random I/O.
//!
//! *Method.* The load runs for `--seconds` before and after the fault, and until the volume is healthy. A lost node then
//! returns, and the load continues until it has rejoined. The volume counts as *reopened* when its epoch rises, which is the
//! first step of an open. Snapshots have separate runs that end with the snapshot, because random writes after it would
//! double the disk space within seconds.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::process::Stdio;
use std::time::Duration;

use addax_api::volume::VolumeState;
use clap::ValueEnum;
use e2e::cluster::{LocalCluster, arguments};
use nix::sys::signal::Signal;

use crate::host::Running;
use crate::report::{Goal, Metric, Sample};
use crate::runner::{Runner, now, sleep};
use crate::testbed::{NODES, Testbed, Volume, standby_paths};
use crate::{Error, Result, Suite, format_size};

const WORKLOAD: &str = "--rw randrw --mix 70 --qd 32";
/// Duration of the load after the volume is healthy again.
const TAIL: Duration = Duration::from_secs(5);

/// An event that interrupts a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Fault {
    /// Kill the data-plane process of the engine's node.
    Engine,
    /// Roll out another engine image to all nodes.
    Upgrade,
    /// Kill all processes of the engine's node, and restart them later.
    Node,
    /// Kill the data-plane process of another node.
    Replica,
    /// Stop the data-plane process of another node with SIGSTOP.
    HungReplica,
}

impl Fault {
    fn title(self, runner: &Runner) -> String {
        let name = match self {
            Self::Engine => "Killed engine",
            Self::Upgrade => "Live upgrade",
            Self::Node => "Lost engine node",
            Self::Replica => "Killed replica",
            Self::HungReplica => "Hung replica",
        };
        format!("{name}, {}", format_size(runner.args.size))
    }
}

/// An injected fault. Times are Unix times.
struct Injected {
    load: Running,
    /// The start of the fault or of the rollout.
    began: f64,
    /// The time at which the process failed. A rollout may upgrade other nodes before that of the engine.
    failed: f64,
    reopened: Option<f64>,
    /// Restarts the failed processes, or waits for the end of the rollout.
    finish: Box<dyn FnOnce(&Testbed) -> Result<()>>,
}

/// Runs the selected suites on one volume.
pub fn run(runner: &Runner) -> Result<()> {
    let args = &runner.args;
    let testbed = Testbed::start(runner, 2 * args.size)?;
    let volume = testbed.volume(args.size, args.size)?.filled()?;
    if runner.selects(&[Suite::Faults]) {
        for _ in 0..args.runs.get() {
            args.fault.iter().try_for_each(|fault| rate(&volume, *fault))?;
        }
    }
    if runner.selects(&[Suite::FaultSnapshots]) {
        for fault in &args.fault {
            let name = format!("{}: time until a snapshot succeeds", fault.title(runner));
            runner.repeat(&Metric::new(name, "s", Goal::AtMost(15.0)), || time_to_snapshot(&volume, *fault))?;
        }
    }
    if runner.selects(&[Suite::SnapshotPause]) {
        let name = format!("Snapshot, {}: longest write at depth 1", format_size(args.size));
        runner.repeat(&Metric::new(name, "ms", Goal::AtMost(20.0)), || {
            let load = testbed.host(volume.name, args.size, args.size)?.start("--rw randwrite --qd 1")?;
            sleep(Duration::from_secs(1))?;
            volume.snapshot()?;
            let results = load.stop()?;
            volume.delete_snapshots()?;
            results.latency_ms("max")
        })?;
    }
    Ok(())
}

/// Starts the load, injects the fault, and waits until the volume is reopened.
fn inject(volume: &Volume, fault: Fault) -> Result<Injected> {
    let testbed = volume.testbed;
    let Testbed { runner, cluster, .. } = testbed;
    volume.wait_healthy()?;
    let engine_node = volume.status()?.current_node_id;
    let reopens = !matches!(fault, Fault::Replica | Fault::HungReplica);
    let node = NODES.into_iter().find(|node| (*node == engine_node) == reopens).ok_or(Error::Missing("the node"))?;
    let pid = testbed.data_plane(node)?;
    let image = format!("addax-engine-{pid}");
    if fault == Fault::Upgrade {
        // The appended bytes give the same executable a new digest.
        let path = cluster.dir().join(&image);
        fs::copy(format!("/proc/{pid}/exe"), &path)?;
        OpenOptions::new().append(true).open(&path)?.write_all(image.as_bytes())?;
        testbed.cli(&format!("engine-image add {image} --binary {}", path.display()))?;
    }
    let host = testbed.host(volume.name, runner.args.size, runner.args.size)?;
    let load = host.start(&format!("{WORKLOAD} {}", standby_paths(&host)))?;
    sleep(runner.args.time)?;
    volume.wait_healthy()?;
    let (epoch, _) = volume.record()?;
    let began = now();
    let mut failed = began;
    match fault {
        Fault::Engine | Fault::Replica => LocalCluster::signal(&[pid], Signal::SIGKILL)?,
        Fault::HungReplica => LocalCluster::signal(&[pid], Signal::SIGSTOP)?,
        Fault::Node => cluster.kill_node(node)?,
        Fault::Upgrade => {
            testbed.cli(&format!("setting set default-engine-image {image}"))?;
            failed = runner.wait("the upgrade of the engine's node", || Ok(arguments(pid).is_empty()))?;
        }
    }
    let reopened =
        reopens.then(|| runner.wait("the volume to reopen", || Ok(volume.record()?.0 > epoch))).transpose()?;
    let timeout = runner.args.timeout.as_secs();
    let finish = Box::new(move |testbed: &Testbed| match fault {
        Fault::Node => Ok(testbed.cluster.start_node(node)?),
        Fault::Upgrade => testbed.cli(&format!("engine-image use {image} --timeout {timeout}")),
        // The agent may have replaced the process already.
        Fault::HungReplica => LocalCluster::signal(&[pid], Signal::SIGCONT).or(Ok(())),
        Fault::Engine | Fault::Replica => Ok(()),
    });
    Ok(Injected { load, began, failed, reopened, finish })
}

fn rate(volume: &Volume, fault: Fault) -> Result<()> {
    let runner = volume.testbed.runner;
    let Injected { load, began, reopened, finish, .. } = inject(volume, fault)?;
    sleep(runner.args.time)?;
    let returned = now() - began;
    finish(volume.testbed)?;
    let healthy = volume.wait_healthy()? - began;
    sleep(TAIL)?;
    let results = load.stop()?;

    let title = fault.title(runner);
    let metric = |name: &str, unit: &str, goal: Goal| Metric::new(format!("{title}: {name}"), unit, goal);
    let reopened = reopened.map(|time| time - began);
    let mut timeline = results.timeline(began)?;
    timeline.title.clone_from(&title);
    timeline.events.push((if fault == Fault::Upgrade { "rollout" } else { "fault" }.to_owned(), 0.0));
    timeline.events.extend(reopened.map(|time| ("reopened".to_owned(), time)));
    if fault == Fault::Node {
        timeline.events.extend([("node returns".to_owned(), returned), ("healthy".to_owned(), healthy)]);
    }
    let shares: Vec<_> = timeline.shares(0.0).collect();
    eprintln!("{title}: share of {:.0} IOPS in each second: {shares:.2?}", timeline.baseline());
    runner.record(&metric("longest I/O", "s", Goal::None), results.latency_ms("max")? / 1e3)?;
    let from = reopened.unwrap_or(0.0);
    let value = timeline.time_to_half(from).unwrap_or_else(|| {
        eprintln!("warning: the rate did not recover, so the result is a lower bound; raise --seconds");
        healthy + TAIL.as_secs_f64() - from
    });
    let name = format!("time from the {} to half the rate", if reopened.is_some() { "reopening" } else { "fault" });
    runner
        .record(&metric(&name, "s", Goal::AtMost(5.0)), Sample { timeline: Some(timeline.clone()), ..value.into() })?;
    let slow = shares.iter().filter(|share| **share < 0.5).count();
    runner.record(&metric("total time below half the rate", "s", Goal::None), slow as f64)?;
    if fault == Fault::Node {
        let rejoin: Vec<_> = timeline.shares(returned).take((healthy - returned).ceil() as usize).collect();
        let lowest = rejoin.iter().copied().reduce(f64::min).ok_or(Error::Missing("the rate during the rejoin"))?;
        let mean = rejoin.iter().sum::<f64>() / rejoin.len() as f64;
        runner.record(&metric("rate in the slowest second of the rejoin", "%", Goal::AtLeast(50.0)), 100.0 * lowest)?;
        runner.record(&metric("mean rate during the rejoin", "%", Goal::None), 100.0 * mean)?;
        runner.record(&metric("duration of the rejoin", "s", Goal::None), healthy - returned)?;
    }
    Ok(())
}

fn time_to_snapshot(volume: &Volume, fault: Fault) -> Result<f64> {
    let Testbed { runner, cluster, .. } = volume.testbed;
    let Injected { load, failed, finish, .. } = inject(volume, fault)?;
    runner.wait("the volume to be attached", || Ok(volume.status()?.state == VolumeState::Attached))?;
    // The command runs in the background, so that the wait can watch the free space.
    let timeout = runner.args.timeout.as_secs().to_string();
    let mut command = cluster.command(&["--quiet", "snapshot", "create", volume.name, "--timeout", &timeout])?;
    let mut attempt = command.stdout(Stdio::null()).spawn()?;
    let taken = runner.wait("a snapshot", || {
        let Some(status) = attempt.try_wait()? else { return Ok(false) };
        if !status.success() {
            attempt = command.spawn()?;
        }
        Ok(status.success())
    })?;
    load.stop()?;
    finish(volume.testbed)?;
    volume.wait_healthy()?;
    volume.delete_snapshots()?;
    Ok(taken - failed)
}
