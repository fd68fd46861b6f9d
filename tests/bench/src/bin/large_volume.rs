//! `make bench SUITE=large_volume`: compares 4 KiB random writes over 1 TiB with those over 1 GiB, which shows the cost
//! of the write-intent bitmap. The results are saved in `target/bench/large_volume.md`.
//!
//! *Method.* One engine on CPU 0 serves a mirror of each size. Each mirror has three legs with null data devices and
//! in-memory metadata areas, all behind a delay of 100 µs. `addax-perf` runs on CPU 1. The first seconds on the new
//! 1 TiB mirror are reported separately. Then runs on the two mirrors alternate, and the report shows the median of
//! their ratios.

use std::fs;

use addax_perf::bench::stats::{Summary, paired_ratios};
use addax_perf::plane::process;
use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use e2e::engine::Engine;
use e2e::load::Load;
use e2e::programs::built;
use e2e::spdk::free_port;
use serde_json::json;

const PAIRS: usize = 5;
const COLD_SECONDS: usize = 8;
const LATENCY_US: u64 = 100;
const BLOCK_BYTES: u64 = 4096;
const REGION_BYTES: u64 = 1 << 20;
const META_BYTES: u64 = 16 << 20;

/// Creates a bdev with `method`, and a delay bdev called `name` on top of it.
fn create_delayed(engine: &Engine, method: &str, name: &str, bytes: u64) -> Result<()> {
    let base = format!("{name}-base");
    engine.rpc(method, json!({"name": base, "num_blocks": bytes / BLOCK_BYTES, "block_size": BLOCK_BYTES}))?;
    let delay = json!({"name": name, "base_bdev_name": base, "avg_read_latency": LATENCY_US,
        "p99_read_latency": LATENCY_US, "avg_write_latency": LATENCY_US, "p99_write_latency": LATENCY_US});
    engine.rpc("bdev_delay_create", delay).map(drop)
}

fn create_mirror(engine: &Engine, name: &str, bytes: u64) -> Result<()> {
    let replicas = ["a", "b", "c"];
    let mut legs = Vec::new();
    for replica in replicas {
        let data = format!("{name}-{replica}");
        let meta = format!("{name}-{replica}-meta");
        create_delayed(engine, "bdev_null_create", &data, bytes)?;
        create_delayed(engine, "bdev_malloc_create", &meta, META_BYTES)?;
        legs.push(json!({"replica": replica, "bdev_name": data, "meta_bdev_name": meta, "local": true}));
    }
    let config = json!({"lineage": "l", "epoch": 1, "engine_incarnation": "e", "config_number": 1,
        "in_sync": replicas, "rebuilding": [], "min_in_sync": 1, "size": bytes});
    let dirty = BASE64.encode(vec![0u8; usize::try_from(bytes / REGION_BYTES / 8)?]);
    let request = json!({"name": name, "uuid": format!("5c0a2f8e-8d6e-4b8e-9a52-{bytes:012x}"), "volume": name,
        "block_size": BLOCK_BYTES, "size_bytes": bytes, "config": config, "legs": legs, "dirty_regions": dirty});
    engine.rpc("addax_mirror_create", request).map(drop)
}

/// Measures one queue depth on a new engine, and returns its table row.
fn measure(depth: u32) -> Result<String> {
    process::pin_thread(0)?;
    let engine = Engine::start(&["-m", "0x1", "-s", "512"])?;
    let devices = ["large", "small"];
    let nqn = |device| format!("nqn.2026-11.io.addax:volume:{device}");
    create_mirror(&engine, devices[0], 1 << 40)?;
    create_mirror(&engine, devices[1], 1 << 30)?;
    let address = engine.export(devices[0], &nqn(devices[0]), free_port()?)?;
    engine.export_at(devices[1], &nqn(devices[1]), address)?;

    process::pin_thread(1)?;
    let mut seed = 0;
    let mut iops = |device| {
        // A repeated seed would rewrite the regions that the previous run has activated.
        seed += 1;
        let args = format!("--rw randwrite --bs 4k --qd {depth} --time 1s --seed {seed}");
        let done = Load::start(address, &nqn(device), &args.split(' ').collect::<Vec<_>>())?.finish()?;
        ensure!(done.errors == 0, "I/O on the {device} mirror failed");
        done.report["total"]["iops"].as_f64().context("the report has no IOPS")
    };
    let mut cold = Vec::new();
    for _ in 0..COLD_SECONDS {
        cold.push(format!("{:.0}", iops(devices[0])?));
    }
    iops(devices[1])?; // Activates the regions of the small mirror.
    let mut runs = [Vec::new(), Vec::new()];
    for side in (0..PAIRS).flat_map(|pair| [pair % 2, 1 - pair % 2]) {
        runs[side].push(iops(devices[side])?);
    }
    let Summary { median, q1, q3, .. } = paired_ratios(&runs[0], &runs[1]).context("there are no results")?;
    let [large, small] = runs.map(|runs| Summary::of(runs).map_or(0.0, |summary| summary.median));
    Ok(format!("| {depth} | {large:.0} | {small:.0} | {median:.2} | {q1:.2} to {q3:.2} | {} |\n", cold.join(", ")))
}

fn main() -> Result<()> {
    let header = "| Depth | 1 TiB IOPS | 1 GiB IOPS | Ratio | Quartiles | 1 TiB IOPS in each of the first seconds |";
    let text = format!("{header}\n|--:|--:|--:|--:|---|---|\n{}{}", measure(1)?, measure(32)?);
    println!("{text}");
    fs::create_dir_all(built("bench", ""))?;
    Ok(fs::write(built("bench", "large_volume.md"), text)?)
}
