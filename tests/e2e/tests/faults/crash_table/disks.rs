//! Disks that hang, respond late or fail.
//!
//! *What it is.* A node's disk is a remote namespace, served by a data plane that the test controls ([`RemoteDisk`]): a file
//! under a `delay` and an `error` device.

use std::path::PathBuf;
use std::time::Duration;

use e2e::cluster::LocalCluster;
use e2e::disks::until_status;
use e2e::engine::Engine;
use e2e::netns::{SHELF, address};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use serde_json::json;

use super::scene::{ClusterGuard, HOT, Scene, in_sync, turn};

const SHELF_BYTES: u64 = 512 << 20;

/// A node's disk into which the test can inject faults.
struct RemoteDisk {
    engine: Engine,
    file: PathBuf,
    node: &'static str,
    disk: String,
}

impl RemoteDisk {
    /// Creates the disk under a unique name and adds it to a node.
    fn give(cluster: &ClusterGuard, node: &'static str, disk: &str) -> Self {
        // The additional process makes this disk slower than the others, by a factor that depends on the machine's load.
        cluster.cli(&["setting", "set", "slow-replica-ejection", "false"]).unwrap();
        let net = cluster.net().unwrap();
        let engine = Engine::start_in(&net.file(SHELF), &["-s", "128"]).unwrap();
        let file = engine.directory().join("disk");
        std::fs::File::create(&file).unwrap().set_len(SHELF_BYTES).unwrap();
        engine.rpc("bdev_aio_create", json!({"name": "A", "filename": file, "block_size": 4096})).unwrap();
        let none = json!({"base_bdev_name": "A", "name": "D", "avg_read_latency": 0, "p99_read_latency": 0,
            "avg_write_latency": 0, "p99_write_latency": 0});
        engine.rpc("bdev_delay_create", none).unwrap();
        engine.rpc("bdev_error_create", json!({"base_name": "D"})).unwrap();
        let nqn = format!("nqn.2026-11.io.example:{disk}");
        let at = engine.export_at("EE_D", &nqn, (address(SHELF).unwrap(), 4420).into()).unwrap();
        let place = format!("{at}/{nqn}");
        let create = ["disk", "create", node, disk, "--nvme", &place];
        // The node cannot verify that the remote namespace is empty.
        let refused = cluster.command(&create).unwrap().output().unwrap();
        assert!(!refused.status.success());
        let fingerprint = e2e::disks::fingerprint(&String::from_utf8_lossy(&refused.stderr));
        cluster.cli(&[&create[..], &["--force", "--confirm", &fingerprint]].concat()).unwrap();
        Self { engine, file, node, disk: disk.to_owned() }
    }

    fn pid(&self) -> Pid {
        Pid::from_raw(i32::try_from(self.engine.pid().unwrap()).unwrap())
    }

    /// Sets the write latency.
    fn delay_writes(&self, delay: Duration) {
        for kind in ["avg_write", "p99_write"] {
            let latency = json!({"delay_bdev_name": "D", "latency_type": kind, "latency_us": delay.as_micros() as u64});
            self.engine.rpc("bdev_delay_update_latency", latency).unwrap();
        }
    }

    fn fail_reads(&self, count: u32) {
        let errors = json!({"name": "EE_D", "io_type": "read", "error_type": "failure", "num": count});
        self.engine.rpc("bdev_error_inject_error", errors).unwrap();
    }

    /// Number of reads that the disk has completed, with or without an error.
    fn reads(&self) -> u64 {
        let stats = self.engine.rpc("bdev_get_iostat", json!({"names": ["EE_D"]})).unwrap();
        stats["bdevs"][0]["num_read_ops"].as_u64().unwrap()
    }

    fn heal(&self) {
        let clear = json!({"name": "EE_D", "io_type": "clear", "error_type": "failure"});
        self.engine.rpc("bdev_error_inject_error", clear).unwrap();
    }

    /// A volume with a replica on this disk and on each other node.
    fn scene(&self, cluster: ClusterGuard, volume: &str) -> Scene {
        let mut scene = Scene::on(cluster, volume, &[(self.node, "disk-1")], 3, &[]);
        scene.more_disks.push(self.file.clone());
        scene
    }

    /// Removes the disk after its volume is deleted. This must precede the next test, whose disk may use the same
    /// address.
    fn take_away(self, cluster: &ClusterGuard) {
        // The node's status may still list the deleted replica.
        until_status(cluster, self.node, &self.disk, |status| {
            status["scheduledReplicas"].as_object().is_none_or(serde_json::Map::is_empty)
        });
        cluster.cli(&["disk", "remove", self.node, &self.disk]).unwrap();
        cluster.cli(&["setting", "set", "slow-replica-ejection", "true"]).unwrap();
    }
}

/// Row 10: the source of a rebuild is unreadable, but another in-sync replica is readable.
#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn row_10_the_source_of_a_rebuild_has_read_errors() {
    let cluster = turn();
    let shelf = RemoteDisk::give(&cluster, "node-1", "errors");
    let scene = shelf.scene(cluster, "row10");
    let load = scene.load(&["--rw", "randwrite", "--bs", "16k", "--qd", "8"]);
    scene.wait_writes(1000);
    scene.kill_node("node-2");
    scene.wait("without node-2's copy", |found| in_sync(found) == 2);
    scene.wait_writes(200);
    let before = shelf.reads();
    shelf.fail_reads(8);
    scene.wait_whole();
    assert!(shelf.reads() > before, "nobody has read from the disk that fails");
    shelf.heal();
    shelf.take_away(&scene.finish(load));
}

/// Without rule 13 (ghost write): a disk hangs with W1 in flight, its replica is ejected, the same engine reconnects
/// and rebuilds W2, and then W1 overwrites it. Here a `delay` device makes the disk hang, and killing the replica's
/// data plane ends its session while writes are still in the disk.
#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn else_rule_13_a_disk_that_hangs_brings_nothing_old() {
    let cluster = turn();
    let shelf = RemoteDisk::give(&cluster, "node-2", "late");
    let scene = shelf.scene(cluster, "rule13");
    let load = scene.load(&HOT);
    shelf.delay_writes(Duration::from_secs(8));
    scene.wait_silence(Duration::from_millis(500));
    scene.log_step("the disk hangs");
    scene.kill_node("node-2");
    scene.wait("without node-2's copy", |found| in_sync(found) == 2);
    scene.wait_writes(300);
    scene.cluster.start_node("node-2").unwrap();
    // Attempts to open the disk, to activate the replica and to rebuild it hit the hanging disk.
    std::thread::sleep(Duration::from_secs(2));
    shelf.delay_writes(Duration::ZERO);
    scene.wait_whole();
    shelf.take_away(&scene.finish(load));
}

/// Rule 12: a disk hangs behind a data plane that still responds to keep-alives. Its replica is slower than all others
/// and is ejected, without any process being killed.
#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn rule_12_a_disk_that_hangs_behind_a_live_data_plane_is_left_out() {
    let cluster = turn();
    let shelf = RemoteDisk::give(&cluster, "node-2", "stuck");
    let scene = shelf.scene(cluster, "rule12d");
    let load = scene.load(&HOT);
    scene.wait_writes(300);
    shelf.delay_writes(Duration::from_secs(12));
    scene.log_step("the disk hangs");
    scene.wait("without node-2's copy", |found| in_sync(found) == 2);
    scene.wait_writes(300);
    shelf.delay_writes(Duration::ZERO);
    scene.wait_whole();
    shelf.take_away(&scene.finish(load));
}

/// The same with a target that is stopped with writes in flight and applies them when it resumes.
#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn else_rule_13_writes_that_a_hung_disk_lands_late_are_overwritten() {
    let cluster = turn();
    let shelf = RemoteDisk::give(&cluster, "node-2", "hung");
    let scene = shelf.scene(cluster, "rule13h");
    let load = scene.load(&HOT);
    LocalCluster::signal(&[shelf.pid()], Signal::SIGSTOP).unwrap();
    scene.wait("without node-2's copy", |found| in_sync(found) == 2);
    scene.wait_writes(500);
    // Attempts to connect and rebuild meet the hung disk.
    std::thread::sleep(Duration::from_secs(4));
    LocalCluster::signal(&[shelf.pid()], Signal::SIGCONT).unwrap();
    scene.wait_whole();
    shelf.take_away(&scene.finish(load));
}
