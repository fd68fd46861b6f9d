//! Replica placement on a cluster of real processes, under a verifying load. Replicas move to the node that serves the
//! volume, into another zone, and off a node. Rebuild limits reach the data planes.

use std::time::Duration;

use e2e::cluster::LocalCluster;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

const WRITE: [&str; 10] = ["--phase", "write", "--rw", "randrw", "--bs", "16k", "--qd", "4", "--range", "16M"];

fn run(cluster: &LocalCluster, line: &str) {
    cluster.cli(&line.split(' ').collect::<Vec<_>>()).unwrap();
}

/// Waits until exactly these nodes have replicas, all in sync.
fn wait_on(cluster: &LocalCluster, nodes: &[&str]) {
    let holders = || -> Vec<Value> {
        let holds = |node: &&Value| {
            let mut disks = node["status"]["diskStatus"].as_object().unwrap().values();
            disks.any(|disk| disk["storageScheduled"].as_i64() > Some(0))
        };
        let all = cluster.json(&["node", "ls"]).unwrap();
        all.as_array().unwrap().iter().filter(holds).map(|node| node["metadata"]["name"].clone()).collect()
    };
    cluster.wait("data", &format!("on {nodes:?}"), |_| holders() == nodes).unwrap();
    cluster.wait_healthy("data", nodes.len()).unwrap();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn copies_follow_the_engine_and_move_into_another_zone_under_load() {
    let cluster = LocalCluster::up(3).unwrap();
    run(&cluster, "node set node-1 --zone a");
    run(&cluster, "node set node-2 --zone b");
    run(&cluster, "node set node-3 --zone b --allow-scheduling false");
    run(&cluster, "volume create data --size 32MiB --replicas 2 --data-locality best-effort");
    let target = cluster.attach("data", "node-3", 60).unwrap();
    let log = cluster.dir().join("writes.log");
    let mut load = target.verify(&log, &[&WRITE[..], &["--time", "1h"]].concat()).unwrap();
    std::thread::sleep(Duration::from_millis(500));
    wait_on(&cluster, &["node-1", "node-2"]);

    run(&cluster, "node set node-3 --allow-scheduling true");
    wait_on(&cluster, &["node-1", "node-3"]);
    run(&cluster, "node set node-3 --zone a");
    run(&cluster, "volume set data --auto-balance least-effort");
    wait_on(&cluster, &["node-2", "node-3"]);

    load.signal(Signal::SIGTERM).unwrap();
    let done = load.finish().unwrap();
    assert_eq!(done.code, Some(0), "{done:#?}");
    target.check(&log, &[]).unwrap();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn the_only_copy_takes_its_snapshot_along_wherever_it_moves() {
    let cluster = LocalCluster::up(2).unwrap();
    run(&cluster, "volume create data --size 32MiB --replicas 1 --data-locality strict-local");
    let target = cluster.attach("data", "node-1", 60).unwrap();
    wait_on(&cluster, &["node-1"]);
    let log = cluster.dir().join("writes.log");
    let held = cluster.dir().join("held.log");
    let write = || {
        let done = target.verify(&log, &[&WRITE[..], &["--time", "1s"]].concat()).unwrap().finish().unwrap();
        assert_eq!(done.code, Some(0), "{done:#?}");
    };
    write();
    std::fs::copy(&log, &held).unwrap();
    run(&cluster, "snapshot create data --name before");
    write();
    run(&cluster, "volume detach data");

    run(&cluster, "node evict node-1 --timeout 90");
    run(&cluster, "node set node-1 --allow-scheduling true");
    cluster.wait("data", "detached", |found| found["status"]["state"] == "detached").unwrap();
    cluster.attach("data", "node-1", 60).unwrap().check(&log, &[]).unwrap();
    wait_on(&cluster, &["node-1"]);
    run(&cluster, "volume detach data");
    run(&cluster, "snapshot revert data before --yes");
    cluster.attach("data", "node-1", 60).unwrap().check(&held, &[]).unwrap();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn one_replica_moves_to_the_requested_disk_under_load() {
    let cluster = LocalCluster::up(3).unwrap();
    run(&cluster, "node set node-3 --allow-scheduling false");
    run(&cluster, "volume create data --size 32MiB --replicas 2");
    let target = cluster.attach("data", "node-1", 60).unwrap();
    let log = cluster.dir().join("writes.log");
    let mut load = target.verify(&log, &[&WRITE[..], &["--time", "1h"]].concat()).unwrap();
    wait_on(&cluster, &["node-1", "node-2"]);
    run(&cluster, "snapshot create data --name before");
    let status = e2e::disks::show(&cluster, "node-2", "disk-1")["status"].take();
    let replica = status["scheduledReplicas"].as_object().unwrap().keys().next().unwrap();
    let command = format!("volume move-replica data {replica}");
    let error = |options: &str| {
        let line = format!("{command} {options}");
        cluster.cli(&line.split(' ').collect::<Vec<_>>()).unwrap_err().to_string()
    };
    for (options, expected) in [
        ("--to node-9", "does not exist"),
        ("--to node-3/none", "has no disk"),
        ("--to node-2", "no disk to which the replica could move"),
        ("--to node-2/disk-1", "already on disk node-2/disk-1"),
    ] {
        let error = error(options);
        assert!(error.contains(expected), "{options}: {error}");
    }

    let show = || cluster.cli(&["volume", "show", "data"]).unwrap();
    run(&cluster, &format!("{command} --to node-3 --no-wait"));
    cluster.wait("data", "unschedulable", |_| show().contains("scheduling is disabled")).unwrap();
    let blocked = error("--to node-3 --timeout 1");
    assert!(blocked.contains("scheduling is disabled") && blocked.contains("--cancel"), "{blocked}");
    assert!(show().contains(",moving"));
    run(&cluster, &format!("{command} --cancel"));
    assert!(!show().contains(",moving"));

    run(&cluster, "node set node-3 --allow-scheduling true");
    run(&cluster, &format!("{command} --to node-3/disk-1 --timeout 120"));
    wait_on(&cluster, &["node-1", "node-3"]);
    cluster.wait("data", "accounted for", |_| show().contains("deleting the volume would release")).unwrap();

    load.signal(Signal::SIGTERM).unwrap();
    let done = load.finish().unwrap();
    assert_eq!(done.code, Some(0), "{done:#?}");
    target.check(&log, &[]).unwrap();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn the_limit_on_rebuilds_reaches_the_data_plane_and_the_next_one() {
    let cluster = LocalCluster::up(1).unwrap();
    run(&cluster, "volume create data --size 16MiB --replicas 1");
    let wait_limit = |mib: u64| {
        let told = || cluster.rpc("node-1", "addax_get_rebuild_limit", json!({}));
        cluster.wait("data", "limited", |_| told().is_ok_and(|told| told["bytes_per_second"] == mib << 20)).unwrap();
    };
    run(&cluster, "setting set rebuild-bandwidth-per-node-limit 80");
    wait_limit(80);
    run(&cluster, "setting set rebuild-bandwidth-cluster-limit 30");
    wait_limit(30);
    LocalCluster::signal(&[cluster.engine("node-1").unwrap()], Signal::SIGKILL).unwrap();
    wait_limit(30);
    run(&cluster, "setting unset rebuild-bandwidth-cluster-limit");
    wait_limit(80);
}
