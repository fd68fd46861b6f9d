//! Snapshots that a replica missed, tested through the CLI on a cluster of real processes. The replica copies them from
//! the others while hosts write, even if processes crash meanwhile, and then holds them like any other replica (rule
//! 19). Full clones use the same mechanism.
//!
//! The load generator logs the volume's content. A copy of the log from the time of a snapshot describes the snapshot's
//! expected content.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use addax_api::{NAMESPACE, Replica};
use e2e::cluster::{LocalCluster, Random, Target};
use e2e::disk_image;
use e2e::objects::wait;
use kube::api::DeleteParams;
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client, Config};
use nix::sys::signal::Signal;
use serde_json::Value;

const VOLUME: &str = "data";
const WRITE: [&str; 10] = ["--phase", "write", "--rw", "randrw", "--bs", "16k", "--qd", "8", "--range", "16M"];
const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

fn write(target: &Target, log: &Path, time: &str) {
    let done = target.verify(log, &[&WRITE[..], &["--time", time]].concat()).unwrap().finish().unwrap();
    assert_eq!(done.code, Some(0), "{done:#?}");
}

fn copy_of(log: &Path, name: &str) -> PathBuf {
    let copy = log.with_file_name(name);
    fs::copy(log, &copy).unwrap();
    copy
}

fn snapshots(cluster: &LocalCluster) -> Vec<Value> {
    cluster.json(&["snapshot", "list", VOLUME]).unwrap().as_array().unwrap().clone()
}

fn take(cluster: &LocalCluster, name: &str) -> usize {
    let taken = cluster.json(&["snapshot", "create", VOLUME, "--name", name]).unwrap();
    taken[0]["status"]["replicas"].as_object().unwrap().len()
}

/// Waits until every snapshot is on all in-sync replicas.
fn wait_complete(cluster: &LocalCluster) {
    let until = Instant::now() + WAIT_TIMEOUT;
    loop {
        let in_sync = cluster.volume(VOLUME).unwrap()["status"]["config"]["inSync"].as_array().unwrap().clone();
        let found = snapshots(cluster);
        let has =
            |snapshot: &Value, name: &Value| snapshot["status"]["replicas"][name.as_str().unwrap()]["reported"] == true;
        if in_sync.len() == 3 && found.iter().all(|one| in_sync.iter().all(|name| has(one, name))) {
            return;
        }
        assert!(Instant::now() < until, "{}\n{found:#?}", cluster.logs());
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// The on-disk images of each snapshot, by name.
fn images(cluster: &LocalCluster, snapshots: &[Value]) -> BTreeMap<String, Vec<Vec<u8>>> {
    let lvols: Vec<(String, Vec<u8>)> =
        NODES.iter().flat_map(|node| disk_image::lvols(&cluster.disk_file(node)).unwrap()).collect();
    let of = |snapshot: &Value| {
        let suffix = format!("-snap-{}", snapshot["status"]["uuid"].as_str().unwrap().replace('-', ""));
        let found = lvols.iter().filter(|(name, _)| name.ends_with(&suffix)).map(|(_, bytes)| bytes.clone());
        (snapshot["metadata"]["name"].as_str().unwrap().to_owned(), found.collect())
    };
    snapshots.iter().map(of).collect()
}

/// Removes a replica and its data, as if its disk had been lost.
fn lose(cluster: &LocalCluster, replica: &str) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let config = Kubeconfig::read_from(cluster.dir().join("kubeconfig")).unwrap();
        let config = Config::from_custom_kubeconfig(config, &KubeConfigOptions::default()).await.unwrap();
        let replicas: Api<Replica> = Api::namespaced(Client::try_from(config).unwrap(), NAMESPACE);
        replicas.delete(replica, &DeleteParams::default()).await.unwrap();
    });
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rule_19_a_copy_gets_the_snapshots_that_it_missed_whoever_dies_meanwhile() {
    let mut random = Random::seeded();
    let cluster = LocalCluster::up(3).unwrap();
    cluster.create(VOLUME, 64).unwrap();
    let target = cluster.attach(VOLUME, "node-1", 60).unwrap();
    cluster.wait_healthy(VOLUME, 3).unwrap();
    let log = cluster.dir().join("writes.log");
    write(&target, &log, "1s");
    assert_eq!(take(&cluster, "base"), 3);
    write(&target, &log, "1s");

    // One replica misses two snapshots and returns for the next.
    cluster.kill_node("node-3").unwrap();
    write(&target, &log, "1s");
    assert_eq!(take(&cluster, "missed"), 2);
    write(&target, &log, "1s");
    let held = copy_of(&log, "held.log");
    assert_eq!(take(&cluster, "held"), 2);
    let mut load = target.verify(&log, &[&WRITE[..], &["--time", "1h"]].concat()).unwrap();
    std::thread::sleep(Duration::from_secs(1));
    cluster.start_node("node-3").unwrap();
    cluster.wait_healthy(VOLUME, 3).unwrap();
    take(&cluster, "after");
    wait_complete(&cluster);

    // Another replica is lost. Its replacement receives all snapshots, while the source or the target crashes.
    let found = cluster.volume(VOLUME).unwrap();
    let lost = found["status"]["config"]["inSync"][1].as_str().unwrap().to_owned();
    lose(&cluster, &lost);
    for node in NODES {
        std::thread::sleep(Duration::from_millis(1000 + random.below(2000)));
        let victims = match random.below(2) {
            0 => cluster.engine(node).into_iter().collect(),
            _ => cluster.processes_of_role(node, "agent"),
        };
        LocalCluster::signal(&victims, Signal::SIGKILL).unwrap();
        // `up` does not replace an agent that is still running.
        wait(|| cluster.processes(), |all| victims.iter().all(|pid| !all.contains(pid)));
        cluster.up_again().unwrap();
    }
    cluster.wait_healthy(VOLUME, 3).unwrap();
    wait_complete(&cluster);

    // Every snapshot can be deleted as on a replica that missed none, including the one with the most descendants.
    cluster.cli(&["snapshot", "delete", "base", "--yes"]).unwrap();
    load.signal(Signal::SIGTERM).unwrap();
    let done = load.finish().unwrap();
    assert_eq!(done.code, Some(0), "{done:#?}");
    target.check(&log, &[]).unwrap();

    // A copied snapshot is equivalent to one taken locally.
    cluster.cli(&["volume", "detach", VOLUME]).unwrap();
    for (name, images) in images(&cluster, &snapshots(&cluster)) {
        assert_eq!(images.len(), 3, "{name}");
        assert!(images.windows(2).all(|pair| pair[0] == pair[1]), "the copies of {name} differ");
    }
    cluster.cli(&["snapshot", "revert", VOLUME, "held", "--yes"]).unwrap();
    let target = cluster.attach(VOLUME, "node-2", 60).unwrap();
    cluster.wait_healthy(VOLUME, 3).unwrap();
    target.check(&held, &[]).unwrap();
    let restored = cluster.volume(VOLUME).unwrap();
    assert_eq!(restored["status"]["config"]["inSync"].as_array().unwrap().len(), 3, "{restored:#}");
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_snapshot_with_several_children_is_deleted_and_its_space_is_freed_with_the_other_branch() {
    let cluster = LocalCluster::up(1).unwrap();
    let run = |line: &str| cluster.cli(&line.split(' ').collect::<Vec<_>>()).unwrap();
    let retained = |volume: &Value| volume["status"]["retainedBytes"].as_i64().unwrap_or(0);
    run("volume create data --size 64MiB --replicas 1");
    let target = cluster.attach(VOLUME, "node-1", 60).unwrap();
    let log = cluster.dir().join("writes.log");
    take(&cluster, "root");
    write(&target, &log, "1s");
    take(&cluster, "fork");
    take(&cluster, "branch");
    run("volume detach data");
    run("snapshot revert data fork --yes");

    run("snapshot delete fork --yes");
    cluster.wait(VOLUME, "retaining the deleted snapshot", |volume| retained(volume) > 0).unwrap();
    take(&cluster, "fork");
    let parents: Vec<Value> = snapshots(&cluster).iter().map(|found| found["status"]["parent"].clone()).collect();
    assert_eq!(parents[1..], ["root", "root"]);

    // The replica remembers the deletion across a restart.
    cluster.kill_node("node-1").unwrap();
    cluster.start_node("node-1").unwrap();
    run("snapshot delete branch --yes --timeout 120");
    cluster.wait(VOLUME, "freeing the deleted snapshot", |volume| retained(volume) == 0).unwrap();
    assert_eq!(snapshots(&cluster).len(), 2);
    cluster.attach(VOLUME, "node-1", 60).unwrap().check(&log, &[]).unwrap();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_new_replica_is_no_larger_than_its_source() {
    let cluster = LocalCluster::up(2).unwrap();
    cluster.cli(&["volume", "create", VOLUME, "--size", "16MiB", "--replicas", "1"]).unwrap();
    let log = cluster.dir().join("writes.log");
    let overwrite = |target: &Target, size: &str| {
        let args = ["--phase", "write", "--rw", "write", "--bs", "128k", "--qd", "4", "--size", size];
        let done = target.verify(&log, &args).unwrap().finish().unwrap();
        assert_eq!(done.code, Some(0), "{done:#?}");
    };
    // The tree has two branches: first, second; and first, third, fourth.
    let target = cluster.attach(VOLUME, "node-1", 60).unwrap();
    overwrite(&target, "16M");
    take(&cluster, "first");
    let reverted = fs::read(&log).unwrap();
    overwrite(&target, "4M");
    take(&cluster, "second");
    cluster.cli(&["volume", "detach", VOLUME]).unwrap();
    cluster.cli(&["snapshot", "revert", VOLUME, "first", "--yes"]).unwrap();
    fs::write(&log, reverted).unwrap();
    let target = cluster.attach(VOLUME, "node-1", 60).unwrap();
    overwrite(&target, "2M");
    take(&cluster, "third");

    // This snapshot takes over the rebuilt head, usually before the missed ones have arrived.
    cluster.cli(&["volume", "set", VOLUME, "--replicas", "2"]).unwrap();
    cluster.wait_healthy(VOLUME, 2).unwrap();
    take(&cluster, "fourth");
    let usage = |node| e2e::disks::allocated(&cluster, node, |_| true);
    wait(|| [usage("node-1"), usage("node-2")], |[one, other]| one == other);
    let is_complete = |found: &Value| !found["status"]["conditions"].to_string().contains("SnapshotsMissing");
    cluster.wait(VOLUME, "complete", is_complete).unwrap();
    target.check(&log, &[]).unwrap();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_full_clone_is_a_volume_of_its_own() {
    let cluster = LocalCluster::up(3).unwrap();
    cluster.create(VOLUME, 64).unwrap();
    let target = cluster.attach(VOLUME, "node-1", 60).unwrap();
    cluster.wait_healthy(VOLUME, 3).unwrap();
    let log = cluster.dir().join("writes.log");
    write(&target, &log, "1s");
    assert_eq!(take(&cluster, "first"), 3);
    write(&target, &log, "1s");
    let held = copy_of(&log, "held.log");
    assert_eq!(take(&cluster, "second"), 3);
    let mut load = target.verify(&log, &[&WRITE[..], &["--time", "1h"]].concat()).unwrap();
    let refused = cluster.cli(&["volume", "create", "apart", "--size", "64MiB", "--full"]).unwrap_err().to_string();
    assert!(refused.contains("--from-snapshot"), "{refused}");
    let create = ["volume", "create", "apart", "--from-snapshot", "second", "--full", "--size", "80MiB"];
    let made = cluster.json(&create).unwrap();
    assert_eq!(made[0]["spec"]["source"]["full"], true, "{made:#}");
    load.signal(Signal::SIGTERM).unwrap();
    let done = load.finish().unwrap();
    assert_eq!(done.code, Some(0), "{done:#?}");

    // Nothing of the source is needed any more.
    for name in ["second", "first"] {
        cluster.cli(&["snapshot", "delete", name, "--yes"]).unwrap();
    }
    cluster.cli(&["volume", "clone", VOLUME, "whole", "--full"]).unwrap();
    let until = Instant::now() + WAIT_TIMEOUT;
    while !snapshots(&cluster).is_empty() {
        assert!(Instant::now() < until, "{:#?}", snapshots(&cluster));
        std::thread::sleep(Duration::from_millis(100));
    }
    cluster.cli(&["volume", "detach", VOLUME]).unwrap();
    cluster.cli(&["volume", "rm", VOLUME, "--erase", "--yes"]).unwrap();
    for (volume, log) in [("apart", &held), ("whole", &log)] {
        // The clone's blocks carry the name of the volume that they were written to.
        let target = Target { volume: VOLUME.to_owned(), ..cluster.attach(volume, "node-3", 60).unwrap() };
        cluster.wait_healthy(volume, 3).unwrap();
        target.check(log, &[]).unwrap();
        write(&target, log, "1s");
        target.check(log, &[]).unwrap();
        cluster.cli(&["volume", "detach", volume]).unwrap();
        let images = cluster.images(volume, &[]).unwrap();
        assert!(images.len() == 3 && images.windows(2).all(|pair| pair[0].1 == pair[1].1), "copies of {volume} differ");
    }
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn copies_that_wait_for_their_turn_are_not_reported_as_blocked() {
    let cluster = LocalCluster::up(1).unwrap();
    cluster.cli(&["volume", "create", VOLUME, "--size", "64MiB", "--replicas", "1"]).unwrap();
    let target = cluster.attach(VOLUME, "node-1", 60).unwrap();
    let fill = ["--phase", "write", "--rw", "write", "--bs", "128k", "--size", "64M"];
    let done = target.verify(&cluster.dir().join("writes.log"), &fill).unwrap().finish().unwrap();
    assert_eq!(done.code, Some(0), "{done:#?}");
    take(&cluster, "first");
    let clones = ["a", "b", "c"];
    for name in clones {
        cluster.cli(&["volume", "create", name, "--from-snapshot", "first", "--full", "--no-wait"]).unwrap();
    }
    let until = Instant::now() + WAIT_TIMEOUT;
    loop {
        let found = clones.map(|name| cluster.volume(name).unwrap()["status"].take());
        let mut conditions = found.iter().flat_map(|status| status["conditions"].as_array()).flatten();
        assert!(conditions.all(|one| one["reason"] != "Blocked"), "{found:#?}");
        if found.iter().all(|status| status["state"] == "detached") {
            return;
        }
        assert!(Instant::now() < until, "{found:#?}");
        std::thread::sleep(Duration::from_millis(100));
    }
}
