//! `make bench SUITE=spdk_mirror`: compares Addax's mirror with SPDK's `raid1` inside one `addax-spdk` process, and
//! measures that process when it is idle. The results are saved in `target/bench/spdk_mirror.md`.
//!
//! *Method.* Both devices have three of SPDK's memory bdevs, and SPDK's target serves both. The process polls CPU 0,
//! and `addax-perf` runs on CPU 1. Runs on the two devices alternate, and the report shows the median of their ratios.

use std::fs;
use std::time::Duration;

use addax_perf::bench::stats::{Summary, paired_ratios};
use addax_perf::plane::{process, procfs};
use anyhow::{Context, Result, ensure};
use e2e::cluster::LocalCluster;
use e2e::engine::Engine;
use e2e::load::Load;
use e2e::programs::built;
use e2e::spdk::free_port;
use serde_json::json;

const PAIRS: usize = 7;
const BYTES: u64 = 64 << 20;
const IDLE_PERIOD: Duration = Duration::from_secs(20);

/// Returns the share of one CPU that a node with an attached volume and a connected host uses in interrupt mode.
fn idle_share() -> Result<f64> {
    let cluster = LocalCluster::up_with(1, &["--data-plane", "spdk"])?;
    cluster.cli(&["volume", "create", "v", "--size", "1GiB", "--replicas", "1"])?;
    let _host = e2e::disks::connect(&cluster, "v");
    let pid = cluster.engine("node-1")?.as_raw().cast_unsigned();
    let cpu_time = || procfs::cpu_time(pid).context("addax-spdk has exited");
    let before = cpu_time()?;
    std::thread::sleep(IDLE_PERIOD);
    Ok((cpu_time()? - before).div_duration_f64(IDLE_PERIOD))
}

fn main() -> Result<()> {
    let idle = idle_share()?;
    let engine = Engine::start_binary("addax-spdk", None, &["-m", "0x1", "--spdk-mem-size", "1024"])?;
    let legs = ["a", "b", "c"];
    let members = ["d", "e", "f"];
    for name in legs.iter().chain(&members) {
        engine.spdk("bdev_malloc_create", json!({"name": name, "num_blocks": BYTES / 4096, "block_size": 4096}))?;
    }
    for name in legs {
        engine.rpc("addax_spdk_import_bdev", json!({"name": name, "spdk_name": name}))?;
    }
    engine.mirror("mirror", &legs, BYTES)?;
    engine.rpc("addax_spdk_export_bdev", json!({"name": "mirror"}))?;
    engine.spdk("bdev_raid_create", json!({"name": "raid1", "raid_level": "raid1", "base_bdevs": members}))?;
    let devices = ["mirror", "raid1"];
    let nqn = |device| format!("nqn.2026-11.io.addax:volume:{device}");
    let address = engine.export(devices[0], &nqn(devices[0]), free_port()?)?;
    engine.export_at(devices[1], &nqn(devices[1]), address)?;

    process::pin_thread(1)?;
    let iops = |device, workload: &str| {
        let args: Vec<_> = workload.split(' ').chain(["--time", "1s"]).collect();
        let done = Load::start(address, &nqn(device), &args)?.finish()?;
        ensure!(done.errors == 0, "I/O on {device} failed");
        done.report["total"]["iops"].as_f64().context("the report has no IOPS")
    };
    // Without hugepages, the first writes are dominated by page faults.
    devices.into_iter().try_for_each(|device| iops(device, "--rw write --bs 128k --qd 64").map(drop))?;
    let mut text = "| Workload | Mirror IOPS | raid1 IOPS | Ratio | Quartiles |\n|---|--:|--:|--:|---|\n".to_owned();
    for (size, depth) in [("4k", 1), ("4k", 32), ("128k", 16)] {
        for pattern in ["randread", "randwrite"] {
            let mut runs = [Vec::new(), Vec::new()];
            for side in (0..PAIRS).flat_map(|pair| [pair % 2, 1 - pair % 2]) {
                runs[side].push(iops(devices[side], &format!("--rw {pattern} --bs {size} --qd {depth}"))?);
            }
            let Summary { median, q1, q3, .. } = paired_ratios(&runs[0], &runs[1]).context("there are no results")?;
            let [mirror, raid1] = runs.map(|runs| Summary::of(runs).map_or(0.0, |summary| summary.median));
            let row = format!(
                "| {pattern}, {size}, depth {depth} | {mirror:.0} | {raid1:.0} | {median:.2} | {q1:.2} to {q3:.2} |\n"
            );
            eprint!("{row}");
            text += &row;
        }
    }
    text += &format!("\nIn interrupt mode, an idle process uses {:.1} % of one CPU.\n", idle * 100.0);
    println!("{text}");
    fs::create_dir_all(built("bench", ""))?;
    Ok(fs::write(built("bench", "spdk_mirror.md"), text)?)
}
