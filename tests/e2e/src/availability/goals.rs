//! Measures the availability goals for the benchmark suite `availability`.
//!
//! *Method.* Every fault hits a new [`Testbed`], because a cluster holds back a node that has failed before. The pause is the
//! longest time in which none of the [`Clients`] completes a write. They have a path to every node and try each five times per
//! second, so the result excludes the time that a kernel takes to give up its old path.
//!
//! *Failures.* A volume that does not recover is an error. A missed goal is not.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use nix::unistd::{SysconfVar, sysconf};

use super::clients::{Clients, LIGHT_LOAD};
use super::{NODES, Options, Testbed, history};
use crate::cluster::cpu_ticks;

/// The time for which a new cluster runs before a measurement.
const SETTLE: Duration = Duration::from_secs(3);
/// The period over which a rate is averaged.
const RATE_PERIOD: Duration = Duration::from_secs(2);
/// The latency of the healthy disks. It must exceed the time that a write spends in the network and waiting for a CPU, or a
/// disk that is ten times slower would not make its replica nearly as much slower.
const HEALTHY_LATENCY: Duration = Duration::from_millis(10);
/// The time after which a slow replica is considered undetected.
const SLOW_LIMIT: Duration = Duration::from_secs(90);
/// The period over which the CPU time is averaged.
const IDLE_PERIOD: Duration = Duration::from_secs(10);

/// The pause, in seconds, when a machine loses power.
///
/// # Errors
/// The cluster does not start, or the measurement fails.
pub fn pause_without(node: u32) -> Result<f64> {
    let testbed = Testbed::start(Options::default())?;
    let clients = Clients::start(&testbed, LIGHT_LOAD)?;
    sleep(SETTLE);
    testbed.power_off(node)?;
    clients.wait_served(&NODES)?;
    // A second pause shortly after the first also counts.
    sleep(SETTLE);
    clients.wait_served(&NODES)?;
    Ok(history::longest_pause(&clients.history()).as_secs_f64())
}

/// The seconds from the slowdown of one disk until the end of the first period with 0.8 of the previous write rate.
///
/// # Errors
/// The cluster does not start, or the measurement fails.
pub fn slow_disk() -> Result<f64> {
    let testbed = Testbed::start(Options { has_slow_disks: true, ..Options::default() })?;
    NODES.into_iter().try_for_each(|node| testbed.set_disk_latency(node, HEALTHY_LATENCY))?;
    let clients = Clients::start(&testbed, Duration::ZERO)?;
    // The first writes allocate space, and would lower the rate to which the volume must return.
    sleep(SETTLE);
    let before = clients.write_rate(2 * RATE_PERIOD);
    let latency = HEALTHY_LATENCY * 10;
    // Each of the two writers waits for the slow disk, which must limit the rate to well below the goal.
    let limit = 2.0 / latency.as_secs_f64();
    ensure!(before > 3.0 * limit, "the machine is too busy to measure a slow disk: {before:.0} writes per second");
    testbed.set_disk_latency(3, latency)?;
    let start = Instant::now();
    loop {
        let rate = clients.write_rate(RATE_PERIOD);
        println!("after {:.0?}: {rate:.0} of {before:.0} writes per second", start.elapsed());
        if rate >= 0.8 * before {
            return Ok(start.elapsed().as_secs_f64());
        }
        ensure!(start.elapsed() < SLOW_LIMIT, "the rate stays at {rate:.0} of {before:.0} writes per second");
    }
}

/// The CPU time of all processes in consecutive periods, in percent of one CPU.
///
/// # Errors
/// The cluster does not start, or the measurement fails.
pub fn idle(runs: usize) -> Result<Vec<f64>> {
    let testbed = Testbed::start(Options::default())?;
    testbed.add_volume("second", 1)?;
    testbed.add_volume("third", 3)?;
    sleep(IDLE_PERIOD);
    let processes = NODES.into_iter().map(|node| testbed.processes(node)).collect::<Result<Vec<_>>>()?.concat();
    let ticks = || processes.iter().copied().map(cpu_ticks).sum::<u64>();
    let ticks_per_second = sysconf(SysconfVar::CLK_TCK)?.unwrap_or(100) as f64;
    let period = |_| {
        let before = ticks();
        sleep(IDLE_PERIOD);
        ticks().saturating_sub(before) as f64 / ticks_per_second / IDLE_PERIOD.as_secs_f64() * 100.0
    };
    Ok((0..runs).map(period).collect())
}
