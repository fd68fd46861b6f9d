//! `make bench SUITE=attack`: measures the share of its IOPS that a host retains under each attack. The results are
//! saved in `target/bench/attack.md`.
//!
//! One load runs throughout. Intervals with and without the attacker alternate, and each attacked interval is compared
//! with its two neighbours. The attacker runs on the same machine, so its own CPU use also counts against the engine.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::attacks::{Attack, Attacker, NQN, Victim};
use e2e::load::Load;
use e2e::nvme_tcp::HOST_NQN;
use e2e::programs::built;
use serde_json::json;

const SPAN: Duration = Duration::from_secs(1);
const ROUNDS: usize = 11;
/// Time for the effects of an attack to subside.
const SETTLE: Duration = Duration::from_millis(300);

/// The host's I/Os per second while `meanwhile` runs.
fn rate(victim: &Victim, meanwhile: impl FnOnce() -> Result<()>) -> Result<f64> {
    let counted = || {
        let stat = victim.engine.rpc("bdev_get_iostat", json!({"names": ["M"]}))?;
        let ops = ["num_read_ops", "num_write_ops"].map(|name| stat["bdevs"][0][name].as_f64());
        ops.into_iter().sum::<Option<f64>>().zip(stat["ticks"].as_f64()).context("no counters")
    };
    let first = counted()?;
    let () = meanwhile()?;
    let last = counted()?;
    Ok((last.0 - first.0) / (last.1 - first.1) * 1e9)
}

fn alone(victim: &Victim) -> Result<f64> {
    std::thread::sleep(SETTLE);
    rate(victim, || {
        std::thread::sleep(SPAN);
        Ok(())
    })
}

/// The host's IOPS and the attacker's attempts per second.
fn attacked(victim: &Victim, attack: Attack, per_second: u32) -> Result<(f64, f64)> {
    let mut attacker = Attacker::new(victim, attack)?;
    let began = Instant::now();
    let ios = rate(victim, || {
        for due in
            (1..).map(|strike| began + Duration::from_secs(strike) / per_second).take_while(|_| began.elapsed() < SPAN)
        {
            attacker.strike()?;
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
        }
        Ok(())
    })?;
    Ok((ios, attacker.strikes as f64 / began.elapsed().as_secs_f64()))
}

fn main() -> Result<()> {
    let mut text =
        "| Attack | Strikes/s meant | made | Load | IOPS alone | Kept (median; goal 80 %) | Least |\n".to_owned();
    text += "|---|---|---|---|---|---|---|\n";
    for (attack, per_second) in Attack::ALL {
        eprintln!("{attack:?}");
        let victim = Victim::start()?;
        // This attack targets the large buffers.
        let bs = if attack == Attack::R2tAbuse { "128k" } else { "4k" };
        let args = ["--host-nqn", HOST_NQN, "--rw", "randrw", "--bs", bs, "--qd", "32", "--time", "10m"];
        let load = Load::start(victim.address, NQN, &args)?;
        std::thread::sleep(SPAN);
        let mut before = alone(&victim)?;
        let mut shares = Vec::new();
        let mut made = 0.0;
        let mut sum = 0.0;
        for _ in 0..ROUNDS {
            let (ios, strikes) = attacked(&victim, attack, per_second)?;
            let after = alone(&victim)?;
            shares.push(200.0 * ios / (before + after));
            before = after;
            made += strikes;
            sum += after;
        }
        let done = load.stop()?;
        ensure!(done.errors == 0 && done.reconnects == 0, "the host has met errors or lost its connection");
        shares.sort_by(f64::total_cmp);
        let made = made / ROUNDS as f64;
        let iops = sum / ROUNDS as f64;
        let median = shares[ROUNDS / 2];
        let least = shares[0];
        text += &format!(
            "| {attack:?} | {per_second} | {made:.1} | randrw {bs} | {iops:.0} | {median:.0} % | {least:.0} % |\n"
        );
    }
    println!("{text}");
    std::fs::create_dir_all(built("bench", ""))?;
    Ok(std::fs::write(built("bench", "attack.md"), text)?)
}
