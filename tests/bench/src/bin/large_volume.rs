//! `make bench SUITE=large_volume`: compares 4 KiB random writes over 1 TiB with those over 1 GiB, which shows the cost
//! of the write-intent bitmap, and volumes with checksums with those without. The results are saved in `target/bench/large_volume.md`.
//!
//! *Method.* One engine on CPU 0 serves the two mirrors of a comparison. Each mirror has three legs with null data devices and
//! in-memory metadata areas, all behind a delay of 100 µs. `addax-perf` runs on CPU 1. The first seconds on the
//! first mirror are reported separately. Then runs on the two mirrors alternate, and the report shows the median of
//! their ratios.

use std::fs::{self, File};
use std::path::Path;

use addax_perf::bench::stats::{Summary, paired_ratios};
use addax_perf::plane::process;
use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use e2e::engine::Engine;
use e2e::load::Load;
use e2e::programs::built;
use e2e::spdk::free_port;
use serde_json::{Value, json};

const PAIRS: usize = 5;
const COLD_SECONDS: usize = 8;
const LATENCY_US: u64 = 100;
const BLOCK_BYTES: u64 = 4096;
const REGION_BYTES: u64 = 1 << 20;
/// Size of a sparse metadata area, which has space for the checksums of 1 TiB.
const META_BYTES: u64 = 5 << 30;

/// One side of a comparison.
#[derive(Clone, Copy)]
struct Volume {
    bytes: u64,
    checksums: bool,
}

const SMALL: Volume = Volume { bytes: 1 << 30, checksums: false };
const LARGE: Volume = Volume { bytes: 1 << 40, checksums: false };
const COMPARISONS: [(&str, [Volume; 2]); 3] = [
    ("1 TiB and 1 GiB", [LARGE, SMALL]),
    ("With and without checksums, 1 GiB", [Volume { checksums: true, ..SMALL }, SMALL]),
    ("With and without checksums, 1 TiB", [Volume { checksums: true, ..LARGE }, LARGE]),
];

/// Creates a bdev with `method`, and a delay bdev called `name` on top of it.
fn create_delayed(engine: &Engine, method: &str, name: &str, mut params: Value) -> Result<()> {
    let base = format!("{name}-base");
    params["name"] = base.as_str().into();
    params["block_size"] = BLOCK_BYTES.into();
    engine.rpc(method, params)?;
    let delay = json!({"name": name, "base_bdev_name": base, "avg_read_latency": LATENCY_US,
        "p99_read_latency": LATENCY_US, "avg_write_latency": LATENCY_US, "p99_write_latency": LATENCY_US});
    engine.rpc("bdev_delay_create", delay).map(drop)
}

fn create_mirror(engine: &Engine, directory: &Path, name: &str, Volume { bytes, checksums }: Volume) -> Result<()> {
    let replicas = ["a", "b", "c"];
    let mut legs = Vec::new();
    for replica in replicas {
        let data = format!("{name}-{replica}");
        let meta = format!("{name}-{replica}-meta");
        create_delayed(engine, "bdev_null_create", &data, json!({"num_blocks": bytes / BLOCK_BYTES}))?;
        let file = directory.join(&meta);
        File::create(&file)?.set_len(META_BYTES)?;
        create_delayed(engine, "bdev_uring_create", &meta, json!({"filename": file}))?;
        legs.push(json!({"replica": replica, "bdev_name": data, "meta_bdev_name": meta, "local": true}));
    }
    let config = json!({"lineage": "l", "epoch": 1, "engine_incarnation": "e", "config_number": 1,
        "in_sync": replicas, "rebuilding": [], "min_in_sync": 1, "size": bytes});
    let dirty = BASE64.encode(vec![0u8; usize::try_from(bytes / REGION_BYTES / 8)?]);
    let request = json!({"name": name, "uuid": format!("5c0a2f8e-8d6e-4b8e-9a52-{:012x}", name.len()), "volume": name,
        "block_size": BLOCK_BYTES, "size_bytes": bytes, "config": config, "legs": legs, "dirty_regions": dirty,
        "options": {"checksums": checksums}});
    engine.rpc("addax_mirror_create", request).map(drop)
}

/// Measures one queue depth on a new engine, and returns its table row.
fn measure(title: &str, volumes: [Volume; 2], depth: u32) -> Result<String> {
    process::pin_thread(0)?;
    let directory = tempfile::tempdir_in("/dev/shm")?;
    let engine = Engine::start(&["-m", "0x1", "-s", "512"])?;
    let devices = ["first", "second"];
    let nqn = |device| format!("nqn.2026-11.io.addax:volume:{device}");
    create_mirror(&engine, directory.path(), devices[0], volumes[0])?;
    create_mirror(&engine, directory.path(), devices[1], volumes[1])?;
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
        // The mirrors take turns, because their regions stop being active after a few idle seconds.
        iops(devices[1])?;
    }
    let mut runs = [Vec::new(), Vec::new()];
    for side in (0..PAIRS).flat_map(|pair| [pair % 2, 1 - pair % 2]) {
        runs[side].push(iops(devices[side])?);
    }
    let Summary { median, q1, q3, .. } = paired_ratios(&runs[0], &runs[1]).context("there are no results")?;
    let [first, second] = runs.map(|runs| Summary::of(runs).map_or(0.0, |summary| summary.median));
    Ok(format!(
        "| {title} | {depth} | {first:.0} | {second:.0} | {median:.2} | {q1:.2} to {q3:.2} | {} |\n",
        cold.join(", ")
    ))
}

fn main() -> Result<()> {
    let header = "| Volumes | Depth | First IOPS | Second IOPS | Ratio | Quartiles | First IOPS in each early second |";
    let mut text = format!("{header}\n|---|--:|--:|--:|--:|---|---|\n");
    for (title, volumes) in COMPARISONS {
        for depth in [1, 32] {
            text += &measure(title, volumes, depth)?;
        }
    }
    println!("{text}");
    fs::create_dir_all(built("bench", ""))?;
    Ok(fs::write(built("bench", "large_volume.md"), text)?)
}
