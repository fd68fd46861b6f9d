//! A remote replica that was unavailable receives the blocks that differ, however scattered, and little else crosses
//! the network. This also holds after an engine failover and when the rebuild is interrupted repeatedly (rules 9 and
//! 10).
//!
//! Both replicas are thin logical volumes on files. The mirror itself counts the bytes: the blocks that it wrote to the
//! returning replica and the hashes that it read from there. The source is local to the engine. `ADDAX_DELTA_MIB` is
//! the volume size. 1/160 of the volume changes while the replica is unavailable, which lasts at least
//! `ADDAX_DELTA_AWAY_SECONDS`.

use std::collections::BTreeSet;
use std::fs::File;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use e2e::cluster::Random;
use e2e::engine::Engine;
use e2e::nvme_tcp::Namespace;
use e2e::spdk::free_port;
use serde_json::{Value, json};

const BLOCK: u64 = 4096;
const REGION_BYTES: u64 = 1 << 20;
const CLUSTER_BYTES: u64 = 128 << 10;
const META_MIB: u64 = 16;
/// Blocks per write within a contiguous range.
const PIECE: u64 = 32;
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);
const TARGET: &str = "nqn.2026-11.io.addax:replica:b";

/// Bytes of the volume.
fn size() -> u64 {
    let mib = std::env::var("ADDAX_DELTA_MIB").ok().and_then(|text| text.parse::<u64>().ok());
    mib.unwrap_or(320) << 20
}

/// Minimum time for which the replica is unavailable.
fn away() -> Duration {
    Duration::from_secs(std::env::var("ADDAX_DELTA_AWAY_SECONDS").ok().and_then(|text| text.parse().ok()).unwrap_or(0))
}

/// Number of blocks that change while the replica is unavailable.
fn changed() -> u64 {
    size() / 160 / BLOCK
}

/// A data plane with a replica on a file.
struct Node {
    engine: Engine,
    name: &'static str,
}

impl Node {
    fn new(name: &'static str, more: &[&str]) -> Self {
        let args = [&["-m", "0x1", "-s", "256"], more].concat();
        let node = Self { engine: Engine::start(&args).unwrap(), name };
        let room = size() * 3 / 2 + (512 << 20);
        File::create(node.engine.directory().join("disk")).unwrap().set_len(room).unwrap();
        node.open_disk();
        let store = json!(engine_rpc::lvstore::LvstoreFormat::for_new_disk(room).create_params("D", name));
        node.engine.rpc("bdev_lvol_create_lvstore", store).unwrap();
        for (lvol, mib) in [("data", size() >> 20), ("meta", META_MIB)] {
            let lvol = json!({"lvs_name": name, "lvol_name": lvol, "size_in_mib": mib, "thin_provision": true});
            node.engine.rpc("bdev_lvol_create", lvol).unwrap();
        }
        node
    }

    fn open_disk(&self) {
        let file = self.engine.directory().join("disk");
        let disk = json!({"name": "D", "filename": file, "block_size": BLOCK});
        self.engine.rpc("bdev_uring_create", disk).unwrap();
    }

    /// Kills and restarts the process.
    fn restart(&mut self) {
        self.engine.restart().unwrap();
        self.open_disk();
        self.engine.rpc("bdev_wait_for_examine", Value::Null).unwrap();
    }

    fn device(&self, lvol: &str) -> String {
        format!("{}/{lvol}", self.name)
    }

    fn export(&self, device: &str) -> u16 {
        let port = free_port().unwrap();
        self.engine.export(device, &nqn(port), port).unwrap();
        port
    }
}

fn nqn(port: u16) -> String {
    format!("nqn.2026-11.io.addax:volume:delta{port}")
}

fn connect(port: u16) -> Namespace {
    Namespace::connect(port, &nqn(port), 1).unwrap()
}

/// A volume with one local and one remote replica, and a stand-in for their agents.
struct Bench {
    a: Node,
    b: Node,
    port: u16,
    /// Where the volume is served.
    served: u16,
    seen: u64,
    epoch: u64,
    number: u64,
}

impl Bench {
    /// With further arguments of the engine.
    fn new(more: &[&str]) -> Self {
        let a = Node::new("a", more);
        let b = Node::new("b", &[]);
        let bench = Self { a, b, port: free_port().unwrap(), served: 0, seen: 0, epoch: 0, number: 1 };
        bench.serve_b();
        bench.attach_b();
        bench
    }

    fn serve_b(&self) {
        self.b.engine.export(&self.b.device("data"), TARGET, self.port).unwrap();
        let meta = json!({"nqn": TARGET, "namespace": {"bdev_name": self.b.device("meta"), "nsid": 2}});
        self.b.engine.rpc("nvmf_subsystem_add_ns", meta).unwrap();
    }

    fn attach_b(&self) {
        let params = json!({"name": "B", "trtype": "TCP", "adrfam": "IPv4", "traddr": "127.0.0.1",
            "trsvcid": self.port.to_string(), "subnqn": TARGET, "ctrlr_loss_timeout_sec": -1,
            "reconnect_delay_sec": 1, "addax_no_replay": true});
        self.a.engine.rpc("bdev_nvme_attach_controller", params).unwrap();
    }

    /// Opens the volume with these in-sync replicas.
    fn open(&mut self, in_sync: &[&str]) {
        let leg = |name: &&str| match *name {
            "a" => json!({"replica": "a", "bdev_name": "a/data", "meta_bdev_name": "a/meta", "local": true}),
            _ => json!({"replica": "b", "bdev_name": "Bn1", "meta_bdev_name": "Bn2"}),
        };
        let served = self.epoch;
        self.epoch += 1;
        self.number += 1;
        self.seen = 0;
        let config = json!({"lineage": "l", "epoch": self.epoch, "engine_incarnation": format!("e{}", self.epoch),
            "config_number": self.number, "in_sync": in_sync, "rebuilding": [], "min_in_sync": 1, "size": size()});
        let legs: Vec<Value> = in_sync.iter().map(leg).collect();
        // No region needs a resync, because replicas that may differ are never opened together here.
        let inherited = vec![0u8; usize::try_from(size().div_ceil(REGION_BYTES).div_ceil(8)).unwrap()];
        let request = json!({"name": "V", "uuid": "5c0a2f8e-8d6e-4b8e-9a52-3e1f6a7b9c08", "volume": "v",
            "block_size": BLOCK, "size_bytes": size(), "config": config, "legs": legs,
            "dirty_regions": BASE64.encode(&inherited), "served_epoch": served});
        self.a.engine.rpc("addax_mirror_create", request).unwrap();
        self.served = self.a.export("V");
    }

    fn volume(&self) -> Namespace {
        connect(self.served)
    }

    /// Kills the engine. A new one serves the volume from its local replica.
    fn fail_over(&mut self) {
        self.a.restart();
        self.open(&["a"]);
    }

    fn mirror(&self) -> Value {
        self.a.engine.rpc("addax_mirror_get", json!({"name": "V"})).unwrap()[0].take()
    }

    /// Commits every membership update, and allows every ejection, until the condition is true.
    fn until(&mut self, what: &str, holds: impl Fn(&Value) -> bool) {
        let end = Instant::now() + WAIT_TIMEOUT;
        loop {
            let mirror = self.mirror();
            if holds(&mirror) {
                return;
            }
            assert!(Instant::now() < end, "the mirror is never {what}: {mirror:#}\n{}", self.a.engine.log());
            if let Some(round) = mirror["verdict_wait"]["round"].as_u64() {
                let verdict = json!({"name": "V", "round": round, "verdict": "eject"});
                self.a.engine.rpc("addax_mirror_set_verdict", verdict).unwrap();
            }
            let wait = json!({"after": self.seen, "timeout_ms": 20});
            let answer = self.a.engine.rpc("addax_wait_events", wait).unwrap();
            for event in answer["events"].as_array().unwrap() {
                self.seen = event["seq"].as_u64().unwrap();
                if event["type"] == "membership_update" {
                    let answer = json!({"name": "V", "update": event["update"], "outcome": "committed"});
                    self.a.engine.rpc("addax_mirror_complete_update", answer).unwrap();
                    self.number = event["next"]["config_number"].as_u64().unwrap();
                }
            }
        }
    }

    fn until_alone(&mut self) {
        self.until("without b", |mirror| {
            mirror["config"]["rebuilding"] == json!([])
                && mirror["config"]["in_sync"] == json!(["a"])
                && mirror["legs"].as_array().unwrap().len() == 1
        });
    }

    /// Waits until all writes have completed on both replicas.
    fn until_idle(&mut self) {
        self.until("idle", |mirror| mirror["live_regions"] == 0);
    }

    /// Kills the other node. The volume continues without it.
    fn lose_b(&mut self) {
        self.b.engine.kill().unwrap();
        self.until_alone();
        self.a.engine.rpc("bdev_nvme_detach_controller", json!({"name": "B"})).unwrap();
    }

    fn bring_b(&mut self) {
        self.b.restart();
        self.serve_b();
        self.attach_b();
    }

    fn add_b(&self) {
        let leg = json!({"name": "V", "replica": "b", "bdev_name": "Bn1", "meta_bdev_name": "Bn2"});
        self.a.engine.rpc("addax_mirror_add_leg", leg).unwrap();
    }

    fn until_whole(&mut self) {
        self.until("whole", |mirror| mirror["config"]["in_sync"] == json!(["a", "b"]));
    }

    /// Counted since the engine has opened the volume.
    fn healed(&self, what: &str) -> u64 {
        self.mirror()["healed"][what].as_u64().unwrap()
    }

    fn is_whole(&self) -> bool {
        self.mirror()["config"]["in_sync"] == json!(["a", "b"])
    }

    fn compare(&mut self) {
        self.a.engine.rpc("addax_mirror_delete", json!({"name": "V"})).unwrap();
        let mut a = connect(self.a.export("a/data"));
        let mut b = Namespace::connect(self.port, TARGET, 1).unwrap();
        for at in (0..size() / BLOCK).step_by(PIECE as usize) {
            assert!(a.read(at, PIECE).unwrap() == b.read(at, PIECE).unwrap(), "they differ from block {at} on");
        }
    }
}

/// Unique data: each block contains its position and a random number.
fn fresh(random: &mut Random, first: u64, blocks: u64) -> Vec<u8> {
    let words = |block: u64, random: &mut Random| [block, random.below(u64::MAX)].map(u64::to_le_bytes).concat();
    (first..first + blocks).flat_map(|block| words(block, random).repeat(BLOCK as usize / 16)).collect()
}

/// Writes one contiguous range of blocks.
fn stretch(random: &mut Random, volume: &mut Namespace, first: u64, blocks: u64) {
    for at in (first..first + blocks).step_by(PIECE as usize) {
        let blocks = PIECE.min(first + blocks - at);
        volume.write(at, &fresh(random, at, blocks)).unwrap();
    }
}

/// Writes `count` blocks at random positions and returns the positions.
fn scatter(random: &mut Random, volume: &mut Namespace, count: u64) -> BTreeSet<u64> {
    let mut places = BTreeSet::new();
    while (places.len() as u64) < count {
        places.insert(random.below(size() / BLOCK));
    }
    for place in &places {
        volume.write(*place, &fresh(random, *place, 1)).unwrap();
    }
    places
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn what_crosses_the_wire_is_little_more_than_what_changed() {
    let mut random = Random::seeded();
    let mut bench = Bench::new(&[]);
    bench.open(&["a", "b"]);
    let mut volume = bench.volume();
    let start = size() / BLOCK / 3 + 5;
    let half = changed() / 2;
    stretch(&mut random, &mut volume, start - 100, changed());
    scatter(&mut random, &mut volume, half / 4);
    drop(volume);
    bench.until_idle();

    for scattered in [false, true] {
        bench.lose_b();
        let lost = Instant::now();
        let mut places = BTreeSet::new();
        for part in 0..2 {
            let mut volume = bench.volume();
            if scattered {
                places.extend(scatter(&mut random, &mut volume, half));
            } else {
                let first = start + part * half;
                stretch(&mut random, &mut volume, first, half);
                places.extend(first..first + half);
            }
            drop(volume);
            if part == 0 {
                bench.fail_over();
            }
        }
        std::thread::sleep(away().saturating_sub(lost.elapsed()));
        bench.bring_b();
        bench.add_b();
        bench.until_whole();
        let data = bench.healed("copied_blocks") * BLOCK;
        let hashes = bench.healed("hash_bytes");
        let differ = places.len() as u64 * BLOCK;
        println!("scattered {scattered}: {differ} bytes changed, {data} bytes copied, {hashes} bytes of hashes");
        assert_eq!(data, differ, "no block is copied that did not change, and each once");
        let allowed = changed() * BLOCK * if scattered { 4 } else { 2 };
        assert!(hashes > 0 && data + hashes <= allowed, "{data} + {hashes} bytes: {allowed} are allowed");
        bench.until_idle();
    }
    bench.compare();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn rebuilds_that_are_interrupted_in_any_order_end_equal() {
    let mut random = Random::seeded();
    // Throttle the rebuild, so that it is still running when it is interrupted.
    let limit = ((size() >> 20) / 4).to_string();
    let mut bench = Bench::new(&["--rebuild-mib-per-s", &limit]);
    bench.open(&["a", "b"]);
    let mut volume = bench.volume();
    stretch(&mut random, &mut volume, 0, changed());
    drop(volume);
    bench.until_idle();

    bench.lose_b();
    let mut volume = bench.volume();
    scatter(&mut random, &mut volume, changed());
    drop(volume);
    // The next engine must compare whole regions, which takes long enough for an interruption.
    bench.fail_over();
    bench.bring_b();
    let mut orders: Vec<u32> = (0..6).map(|i| i % 3).collect();
    random.shuffle(&mut orders);
    let mut cut = 0;
    for interruption in orders {
        bench.add_b();
        let before = bench.healed("copied_blocks");
        let some = random.below(changed() / 4);
        bench.until("rebuilding", |mirror| {
            let copied = mirror["healed"]["copied_blocks"].as_u64().unwrap();
            copied >= before + some || mirror["config"]["in_sync"] == json!(["a", "b"])
        });
        let whole = bench.is_whole();
        cut += u32::from(!whole);
        match interruption {
            0 => {
                bench.a.engine.rpc("addax_mirror_remove_leg", json!({"name": "V", "replica": "b"})).unwrap();
                bench.until_alone();
            }
            1 => {
                bench.lose_b();
                bench.bring_b();
            }
            // The engine crashes, possibly while copying to b. The next engine treats b as out of sync.
            _ if whole => {
                bench.lose_b();
                bench.fail_over();
                bench.bring_b();
            }
            _ => {
                bench.fail_over();
                bench.attach_b();
            }
        }
        println!("interruption {interruption}, {}", if whole { "after the end" } else { "while it copied" });
        let mut volume = bench.volume();
        scatter(&mut random, &mut volume, changed() / 8);
        let at = random.below(size() / BLOCK - 1000);
        let blocks = random.below(900) + 1;
        stretch(&mut random, &mut volume, at, blocks);
    }
    assert!(cut > 0, "no rebuild was interrupted");
    bench.add_b();
    bench.until_whole();
    bench.until_idle();
    bench.compare();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn rule_36_a_new_replica_costs_what_is_allocated() {
    let mut random = Random::seeded();
    let mut bench = Bench::new(&[]);
    // The target's old data lies in a hole of the source, and must be erased.
    stretch(&mut random, &mut Namespace::connect(bench.port, TARGET, 1).unwrap(), 0, 1);
    bench.open(&["a"]);
    stretch(&mut random, &mut bench.volume(), size() / BLOCK - 1, 1);
    bench.add_b();
    bench.until_whole();
    // Each replica has allocated one cluster.
    assert_eq!(bench.healed("copied_blocks") * BLOCK, 2 * CLUSTER_BYTES);
    bench.compare();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn rule_36_a_replica_that_was_unreachable_costs_the_blocks_that_it_missed() {
    let mut random = Random::seeded();
    let mut bench = Bench::new(&[]);
    bench.open(&["a", "b"]);
    scatter(&mut random, &mut bench.volume(), 50);
    bench.b.engine.rpc("nvmf_delete_subsystem", json!({"nqn": TARGET})).unwrap();
    bench.until_alone();
    bench.a.engine.rpc("bdev_nvme_detach_controller", json!({"name": "B"})).unwrap();
    let missed = scatter(&mut random, &mut bench.volume(), 50).len() as u64;
    bench.serve_b();
    bench.attach_b();
    bench.add_b();
    bench.until_whole();
    let read = bench.healed("copied_blocks") + bench.healed("equal_blocks");
    assert!((missed..=2 * missed).contains(&read), "{read} blocks were read for {missed} missed blocks");
    bench.compare();
}
