//! Suites that measure operations of the control plane.

use std::time::{Duration, Instant};

use e2e::availability::{CONTROL_NODE, ENGINE_NODE, goals};
use e2e::node_loss;

use crate::report::{Goal, Metric};
use crate::runner::{Runner, Side, now};
use crate::testbed::Testbed;
use crate::{MIB, Result, format_size};

/// Measures full backups to a directory, and restores from it.
pub fn backups(runner: &Runner) -> Result<()> {
    let size = runner.args.subset;
    let testbed = Testbed::start(runner, 2 * size)?;
    let volume = testbed.volume(size, size)?.filled()?;
    // The fill repeats its buffers, and the backup would store identical blocks only once.
    volume.host.run(runner, &format!("--rw randwrite --size {}", size / 16), Duration::MAX)?;
    let directory = tempfile::tempdir()?;
    testbed.cli(&format!("backup-target create default vfs://{}", directory.path().display()))?;
    let metric = |name: &str, unit: &str, goal: Goal| Metric::new(format!("{name}, {}", format_size(size)), unit, goal);
    let speed = |line: &str| {
        let start = Instant::now();
        testbed.cli(line).map(|()| (size / MIB) as f64 / start.elapsed().as_secs_f64())
    };
    testbed.cli("backup create data --name first")?;
    runner.repeat(&metric("Full backup", "MiB/s", Goal::None), || speed("backup create data --full"))?;
    runner.repeat(&metric("Restore", "MiB/s", Goal::None), || {
        let result = speed("volume create restored --from-backup first")?;
        testbed.cli("volume rm restored --erase --yes").map(|()| result)
    })?;
    // A small range limits the space that the backups' snapshots take.
    let host = testbed.host(volume.name, size.min(32 * MIB), size)?;
    runner.compare(&metric("Host p99 latency during a backup", "ms", Goal::AtMost(2.0)), |side| {
        let load = host.start("--rw randrw --qd 4")?;
        match side {
            Side::Subject => testbed.cli("backup create data --full")?,
            Side::Reference => crate::runner::sleep(runner.args.time)?,
        }
        load.stop()?.latency_ms("p99")
    })
}

/// Measures the time for creating, attaching and first writing a volume.
pub fn attach(runner: &Runner) -> Result<()> {
    let size = runner.args.size;
    let testbed = Testbed::start(runner, size)?;
    let name = format!("Time from creating a volume to its first write, {}", format_size(size));
    runner.repeat(&Metric::new(name, "s", Goal::AtMost(1.0)), || {
        let start = now();
        let volume = testbed.volume(size, size)?;
        let results = volume.host.run(runner, "--rw write --size 4k", Duration::MAX)?;
        volume.remove()?;
        Ok(results.timeline(start)?.start_s + results.latency_ms("max")? / 1e3)
    })
}

/// Reports the measurements of [`node_loss`].
pub fn many_volumes(runner: &Runner) -> Result<()> {
    let volumes = runner.args.volumes;
    let last = |times: &[Duration]| times.last().map_or(0.0, Duration::as_secs_f64);
    for _ in 0..runner.args.runs.get() {
        let outcome = node_loss::measure(volumes as usize)?;
        let record = |name: &str, unit: &str, value: f64| {
            runner.record(&Metric::new(format!("{volumes} volumes: {name}"), unit, Goal::None), value)
        };
        record("created, attached and healthy", "s", outcome.attached.as_secs_f64())?;
        record("idle API load", "writes/s", outcome.idle_writes)?;
        record("safe after the loss of a node", "s", last(&outcome.safe))?;
        record("membership updates", "writes", outcome.record_writes as f64)?;
        record("peak of membership updates", "writes/s", outcome.record_writes_peak as f64)?;
        record("total API load", "writes", outcome.all_writes as f64)?;
        record("healthy after the node's return", "s", last(&outcome.whole))?;
        for (process, seconds) in &outcome.processor {
            record(&format!("CPU time of {process}"), "s", *seconds)?;
        }
        node_loss::judge(&outcome)?;
    }
    Ok(())
}

/// Reports the measurements of [`goals`].
pub fn availability(runner: &Runner) -> Result<()> {
    let metric =
        |name: &str, unit: &str, goal: f64| Metric::new(format!("Small volumes: {name}"), unit, Goal::AtMost(goal));
    for (name, node, goal) in [("engine", ENGINE_NODE, 5.0), ("API server", CONTROL_NODE, 3.0)] {
        let metric = metric(&format!("pause when the {name}'s node loses power"), "s", goal);
        runner.repeat(&metric, || Ok(goals::pause_without(node)?))?;
    }
    runner.repeat(&metric("time to 0.8 of the rate with one slow disk", "s", 30.0), || Ok(goals::slow_disk()?))?;
    let idle = metric("CPU use of three idle nodes", "%", 1.0);
    goals::idle(runner.args.runs.get())?.into_iter().try_for_each(|percent| runner.record(&idle, percent))
}
