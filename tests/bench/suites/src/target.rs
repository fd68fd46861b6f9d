//! Suites that measure the NVMe/TCP target of one data plane. They use memory devices, so that no disk hides its cost.

use std::time::{Duration, Instant};

use e2e::attacks::{Attack, Attacker, NQN, Victim};
use e2e::engine::Engine;
use e2e::nvme_tcp::HOST_NQN;
use serde_json::json;

use crate::host::Host;
use crate::report::{Goal, Metric};
use crate::runner::{Runner, Side, sleep};
use crate::{Error, MIB, Result};

/// The rate of the device `M` while `action` runs, in IOPS.
fn iops_during(engine: &Engine, action: impl FnOnce() -> Result<()>) -> Result<f64> {
    let read = || {
        let stat = engine.rpc("bdev_get_iostat", json!({"names": ["M"]}))?;
        let ios: Option<f64> =
            ["num_read_ops", "num_write_ops"].iter().map(|name| stat["bdevs"][0][name].as_f64()).sum();
        ios.zip(stat["ticks"].as_f64()).ok_or(Error::Missing("the device's I/O count"))
    };
    // The host connects, and the effects of the previous run subside.
    sleep(Duration::from_secs(1))?;
    let (ios_before, start_ns) = read()?;
    action()?;
    let (ios, end_ns) = read()?;
    Ok((ios - ios_before) / (end_ns - start_ns) * 1e9)
}

/// Measures the deviation of a host's rate from each kind of limit.
pub fn qos(runner: &Runner) -> Result<()> {
    let engine = Engine::start(&["-m", "0x1"])?;
    engine.rpc("bdev_malloc_create", json!({"name": "M", "num_blocks": 4096, "block_size": 4096}))?;
    let host = Host::new(engine.export("M", NQN, e2e::spdk::free_port()?)?, NQN, 16 * MIB, 16 * MIB);
    for (limit, value, workload, expected_iops) in [
        ("rw_ios_per_sec", 10_000, "--rw randread", 10_000.0),
        ("w_ios_per_sec", 500, "--rw randwrite", 500.0),
        ("r_mbytes_per_sec", 100, "--rw read --bs 128k", 800.0),
        ("rw_mbytes_per_sec", 10, "--rw write --bs 128k", 80.0),
    ] {
        engine.rpc("addax_set_qos", json!({"name": "M", "limits": {limit: value}}))?;
        let load = host.start(workload)?;
        runner.repeat(&Metric::new(format!("Deviation from `{limit}` of {value}"), "%", Goal::AtMost(3.0)), || {
            Ok((iops_during(&engine, || sleep(runner.args.time))? / expected_iops - 1.0).abs() * 100.0)
        })?;
        load.stop()?;
    }
    Ok(())
}

/// Compares a host's rate with and without each attack. The attacker's own CPU time counts against the target.
pub fn attacks(runner: &Runner) -> Result<()> {
    for (attack, per_second) in Attack::ALL {
        let victim = Victim::start()?;
        // This attack targets the large buffers.
        let size = if attack == Attack::R2tAbuse { "128k" } else { "4k" };
        let host = Host::new(victim.address, NQN, MIB, MIB);
        let load = host.start(&format!("--host-nqn {HOST_NQN} --rw randrw --bs {size}"))?;
        let name = format!("Rate during the attack {attack:?}, up to {per_second} per second");
        runner.compare(&Metric::new(name, "IOPS", Goal::AtLeast(0.8)), |side| {
            iops_during(&victim.engine, || {
                if side == Side::Reference {
                    return sleep(runner.args.time);
                }
                let mut attacker = Attacker::new(&victim, attack)?;
                let start = Instant::now();
                (1..).take_while(|_| start.elapsed() < runner.args.time).try_for_each(|count| {
                    attacker.strike()?;
                    sleep((Duration::from_secs(count) / per_second).saturating_sub(start.elapsed()))
                })
            })
        })?;
        runner.record(
            &Metric::new(format!("Disconnections by the attack {attack:?}"), "times", Goal::AtMost(0.0)),
            load.stop()?.reconnects()?,
        )?;
    }
    Ok(())
}
