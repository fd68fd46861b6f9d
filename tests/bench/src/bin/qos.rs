//! `make bench SUITE=qos`: compares a host's throughput over ten seconds with its QoS limit. The results are saved in
//! `target/bench/qos.md`.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::engine::Engine;
use e2e::load::Load;
use e2e::programs::built;
use e2e::spdk::free_port;
use serde_json::json;

const NQN: &str = "nqn.2026-11.io.addax:volume:qos";
const MIB: f64 = 1_048_576.0;

fn main() -> Result<()> {
    let engine = Engine::start(&["-m", "0x1"])?;
    engine.rpc("bdev_malloc_create", json!({"name": "M", "num_blocks": 4096, "block_size": 4096}))?;
    let target = engine.export("M", NQN, free_port()?)?;
    let mut text = "| Limit | Load | Set | Seen | Off (goal 3 %) |\n|---|---|---|---|---|\n".to_owned();
    for (limit, set, rw, bs, counter, unit) in [
        ("rw_ios_per_sec", 10_000, "randread", "4k", "num_read_ops", 1.0),
        ("w_ios_per_sec", 500, "randwrite", "4k", "num_write_ops", 1.0),
        ("r_mbytes_per_sec", 100, "read", "128k", "bytes_read", MIB),
        ("rw_mbytes_per_sec", 10, "write", "128k", "bytes_written", MIB),
    ] {
        eprintln!("{limit}");
        engine.rpc("addax_set_qos", json!({"name": "M", "limits": {limit: set}}))?;
        let load = Load::start(target, NQN, &["--rw", rw, "--bs", bs, "--qd", "32", "--time", "1m"])?;
        let after = |seconds| {
            std::thread::sleep(Duration::from_secs(seconds));
            let stat = engine.rpc("bdev_get_iostat", json!({"names": ["M"]}))?;
            stat["bdevs"][0][counter].as_f64().zip(stat["ticks"].as_f64()).context("no counters")
        };
        let first = after(1)?;
        let last = after(10)?;
        ensure!(load.stop()?.errors == 0, "the host met errors");
        let seen = (last.0 - first.0) / unit / (last.1 - first.1) * 1e9;
        text += &format!(
            "| `{limit}` | {rw} {bs} | {set} | {seen:.1} | {:+.2} % |\n",
            (seen / f64::from(set) - 1.0) * 100.0
        );
    }
    println!("{text}");
    std::fs::create_dir_all(built("bench", ""))?;
    Ok(std::fs::write(built("bench", "qos.md"), text)?)
}
