//! Measures the effect of a rebuild on host latency and the rebuild speed without host I/O, and reports both against
//! their goals.
//!
//! *Method.* The volume is in memory, with one replica local to the engine and one on a second data plane of this
//! machine. The second replica is recreated for every rebuild, so it is copied in full. The host is `addax-perf`. Runs
//! during a rebuild alternate with runs on two in-sync replicas, so that writes cross the network in both. The raw
//! speed is that of `addax-perf` writing the same amount to the same target with 4 MiB in flight, like a rebuild.
//!
//! *Failures.* A host I/O error is an error; a missed goal is not. A rebuild that finishes before its load is also an
//! error, because it invalidates the measurement.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};

use crate::engine::Engine;
use crate::load::{Done, Load};
use crate::spdk::free_port;

const BLOCK: u64 = 4096;
/// Bytes of the volume.
const SIZE: u64 = 2 << 30;
const META: u64 = 16 << 20;
const WAIT_TIMEOUT: Duration = Duration::from_secs(600);
const REPLICA: &str = "nqn.2026-11.io.addax:replica:b";
const VOLUME: &str = "nqn.2026-11.io.addax:volume:rebuilds";
/// The host workload of each run.
const LOAD: [&str; 12] = ["--cores", "0x2", "--rw", "randrw", "--mix", "70", "--bs", "4k", "--qd", "4", "--time", "3s"];
const FILL: [&str; 8] = ["--rw", "write", "--bs", "128k", "--qd", "32", "--size", "2G"];

/// Measurements, one entry per run.
#[derive(Debug, Clone, Default)]
pub struct Figures {
    /// p99 latency in microseconds, without and with a rebuild.
    pub p99: Vec<(f64, f64)>,
    /// Rebuild speed under load, in bytes per second.
    pub loaded: Vec<f64>,
    /// Rebuild speed without host I/O, and raw write speed, in bytes per second.
    pub idle: Vec<(f64, f64)>,
}

struct Scene {
    a: Engine,
    b: Engine,
    port: u16,
    volume: SocketAddr,
    seen: u64,
}

impl Scene {
    fn new() -> Result<Self> {
        let a = Engine::start(&["-m", "0x1", "-s", "256"])?;
        // It shares its CPU with the host. If both polled, the result would measure the kernel's time slice.
        let b = Engine::start(&["-m", "0x2", "-s", "256", "--interrupt-mode"])?;
        for (engine, device, bytes) in [(&a, "Da", SIZE), (&a, "Ta", META), (&b, "Db", SIZE)] {
            let device = json!({"name": device, "num_blocks": bytes / BLOCK, "block_size": BLOCK});
            engine.rpc("bdev_malloc_create", device)?;
        }
        let port = free_port()?;
        b.export("Db", REPLICA, port)?;
        let inherited = vec![0u8; usize::try_from((SIZE >> 20).div_ceil(8))?];
        let config = json!({"lineage": "l", "epoch": 1, "engine_incarnation": "e", "config_number": 1, "in_sync": ["a"],
            "rebuilding": [], "min_in_sync": 1, "size": SIZE});
        let leg = json!({"replica": "a", "bdev_name": "Da", "meta_bdev_name": "Ta", "local": true});
        let request = json!({"name": "V", "uuid": "5c0a2f8e-8d6e-4b8e-9a52-3e1f6a7b9c09", "volume": "v",
            "block_size": BLOCK, "size_bytes": SIZE, "config": config, "legs": [leg], "served_epoch": 0,
            "dirty_regions": BASE64.encode(&inherited)});
        a.rpc("addax_mirror_create", request)?;
        let volume = a.export("V", VOLUME, free_port()?)?;
        Ok(Self { a, b, port, volume, seen: 0 })
    }

    fn mirror(&self) -> Result<Value> {
        let mut found = self.a.rpc("addax_mirror_get", json!({"name": "V"}))?;
        found.get_mut(0).map(Value::take).context("the mirror is gone")
    }

    /// Commits every membership update until the condition is true.
    fn until(&mut self, holds: impl Fn(&Value) -> bool) -> Result<()> {
        let end = Instant::now() + WAIT_TIMEOUT;
        while !holds(&self.mirror()?) {
            ensure!(Instant::now() < end, "it never comes: {:#}", self.mirror()?);
            let answer = self.a.rpc("addax_wait_events", json!({"after": self.seen, "timeout_ms": 20}))?;
            for event in answer["events"].as_array().context("no events")? {
                self.seen = event["seq"].as_u64().context("an event without a number")?;
                if event["type"] == "membership_update" {
                    let answer = json!({"name": "V", "update": event["update"], "outcome": "committed"});
                    self.a.rpc("addax_mirror_complete_update", answer)?;
                }
            }
        }
        Ok(())
    }

    /// Adds a new replica on the other node and waits until its rebuild starts.
    fn begin(&mut self) -> Result<()> {
        let meta = json!({"name": "Tb", "num_blocks": META / BLOCK, "block_size": BLOCK});
        self.b.rpc("bdev_malloc_create", meta)?;
        self.b.rpc("nvmf_subsystem_add_ns", json!({"nqn": REPLICA, "namespace": {"bdev_name": "Tb", "nsid": 2}}))?;
        let attach = json!({"name": "B", "trtype": "TCP", "adrfam": "IPv4", "traddr": "127.0.0.1",
            "trsvcid": self.port.to_string(), "subnqn": REPLICA, "addax_no_replay": true});
        self.a.rpc("bdev_nvme_attach_controller", attach)?;
        let leg = json!({"name": "V", "replica": "b", "bdev_name": "Bn1", "meta_bdev_name": "Bn2"});
        let before = self.copied()? / BLOCK;
        self.a.rpc("addax_mirror_add_leg", leg)?;
        self.until(|mirror| mirror["healed"]["copied_blocks"].as_u64() > Some(before))
    }

    /// Removes the replica permanently.
    fn end(&mut self) -> Result<()> {
        self.a.rpc("addax_mirror_remove_leg", json!({"name": "V", "replica": "b"}))?;
        self.until(|mirror| {
            let alone = mirror["legs"].as_array().is_some_and(|legs| legs.len() == 1);
            alone && mirror["config"]["in_sync"] == json!(["a"]) && mirror["config"]["rebuilding"] == json!([])
        })?;
        self.a.rpc("bdev_nvme_detach_controller", json!({"name": "B"}))?;
        self.b.rpc("nvmf_subsystem_remove_ns", json!({"nqn": REPLICA, "nsid": 2}))?;
        self.b.rpc("bdev_malloc_delete", json!({"name": "Tb"}))?;
        Ok(())
    }

    fn copied(&self) -> Result<u64> {
        let blocks = self.mirror()?["healed"]["copied_blocks"].as_u64().context("no copied_blocks")?;
        Ok(blocks * BLOCK)
    }

    fn load(&self) -> Result<f64> {
        let done = good(Load::start(self.volume, VOLUME, &LOAD)?.finish()?)?;
        done.report.pointer("/total/latency_us/p99").and_then(Value::as_f64).context("no p99")
    }
}

fn good(done: Done) -> Result<Done> {
    ensure!(done.errors == 0, "I/O errors: {:#}", done.report);
    Ok(done)
}

/// Takes each measurement `runs` times.
///
/// # Errors
/// A host sees an I/O error, or a measurement fails.
pub fn measure(runs: usize) -> Result<Figures> {
    let mut scene = Scene::new()?;
    let mut figures = Figures::default();
    good(Load::start(scene.volume, VOLUME, &FILL)?.finish()?)?;
    let target = SocketAddr::from(([127, 0, 0, 1], scene.port));
    for _ in 0..runs {
        scene.begin()?;
        let before = scene.copied()?;
        let started = Instant::now();
        let beside = scene.load()?;
        let copied = scene.copied()? - before;
        let span = started.elapsed();
        let rebuilding = scene.mirror()?["config"]["in_sync"] == json!(["a"]);
        ensure!(rebuilding, "the rebuild has ended within {span:?}, before its load");
        figures.loaded.push(copied as f64 / span.as_secs_f64());
        scene.end()?;

        let started = Instant::now();
        good(Load::start(target, REPLICA, &FILL)?.finish()?)?;
        let raw = SIZE as f64 / started.elapsed().as_secs_f64();
        let started = Instant::now();
        scene.begin()?;
        scene.until(|mirror| mirror["config"]["in_sync"] == json!(["a", "b"]))?;
        figures.idle.push((SIZE as f64 / started.elapsed().as_secs_f64(), raw));
        figures.p99.push((scene.load()?, beside));
        scene.end()?;
    }
    Ok(figures)
}

fn median(mut of: Vec<f64>) -> f64 {
    of.sort_by(f64::total_cmp);
    of.get(of.len() / 2).copied().unwrap_or_default()
}

/// Formats the results as a Markdown table.
#[must_use]
pub fn report(figures: &Figures) -> String {
    let column = |pick: fn(&(f64, f64)) -> f64, of: &[(f64, f64)]| median(of.iter().map(pick).collect());
    let mib = |bytes: f64| bytes / f64::from(1 << 20);
    let mut text = String::from("| What | Goal | Median | Made of |\n|---|---|---|---|\n");
    let alone = column(|p| p.0, &figures.p99);
    let beside = column(|p| p.1, &figures.p99);
    let ratio = column(|p| p.1 / p.0, &figures.p99);
    let idle = column(|p| p.0, &figures.idle);
    let raw = column(|p| p.1, &figures.idle);
    let share = column(|p| p.0 / p.1, &figures.idle);
    let loaded = mib(median(figures.loaded.clone()));
    // Writing to a string does not fail.
    let _ = writeln!(
        text,
        "| p99 of 4 KiB I/O, 70 % reads, depth 4, with a rebuild | ≤ 2 × without | {ratio:.2} × | {alone:.0} µs without, \
         {beside:.0} µs with, {loaded:.0} MiB/s copied meanwhile |"
    );
    let _ = writeln!(
        text,
        "| speed of a rebuild without hosts | ≥ 0.8 of raw writes | {share:.2} | {:.0} MiB/s, raw {:.0} MiB/s |",
        mib(idle),
        mib(raw)
    );
    let _ = writeln!(text, "\nRuns: {}.", figures.p99.len());
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians_are_of_the_ratios_within_runs() {
        let figures = Figures {
            p99: vec![(100.0, 150.0), (200.0, 200.0), (100.0, 400.0)],
            loaded: vec![f64::from(64 << 20)],
            idle: vec![(f64::from(90 << 20), f64::from(100 << 20))],
        };
        let text = report(&figures);
        assert!(text.contains("| 1.50 × | 100 µs without, 200 µs with, 64 MiB/s copied"), "{text}");
        assert!(text.contains("| 0.90 | 90 MiB/s, raw 100 MiB/s |"), "{text}");
    }
}
