//! Clones, tested through the CLI on a cluster of real processes. A clone has exactly the snapshot's content while its
//! source is written, neither volume sees the other's writes, a lost replica is rebuilt in full, and either volume may
//! be deleted first.
//!
//! The load generator logs the volume's content. A copy of the log from the time of the snapshot describes the clone's
//! expected content.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use addax_api::{NAMESPACE, Replica};
use e2e::cluster::{LocalCluster, Target};
use e2e::disk_image;
use e2e::objects::wait;
use kube::api::DeleteParams;
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client, Config};
use nix::sys::signal::Signal;
use serde_json::Value;

const VOLUME: &str = "data";
const CLONE: &str = "copy";
const WRITE: [&str; 10] = ["--phase", "write", "--rw", "randrw", "--bs", "16k", "--qd", "8", "--range", "16M"];
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Writes for a while, continuing the existing log.
fn write(target: &Target, log: &Path, time: &str) {
    let done = target.verify(log, &[&WRITE[..], &["--time", time]].concat()).unwrap().finish().unwrap();
    assert_eq!(done.code, Some(0), "{done:#?}");
}

/// Attaches a clone. Its blocks carry the name of the source volume.
fn attach(cluster: &LocalCluster, clone: &str, node: &str) -> Target {
    Target { volume: VOLUME.to_owned(), ..cluster.attach(clone, node, 60).unwrap() }
}

fn copy_of(log: &Path, name: &str) -> PathBuf {
    let copy = log.with_file_name(name);
    fs::copy(log, &copy).unwrap();
    copy
}

fn in_sync(cluster: &LocalCluster, volume: &str) -> BTreeSet<String> {
    let found = cluster.volume(volume).unwrap();
    let names = found["status"]["config"]["inSync"].as_array().unwrap().clone();
    names.iter().map(|name| name.as_str().unwrap().to_owned()).collect()
}

/// The images of a snapshot on all disks.
fn snapshot_images(cluster: &LocalCluster, uuid: &str) -> Vec<Vec<u8>> {
    let suffix = format!("-snap-{}", uuid.replace('-', ""));
    let disks = ["node-1", "node-2", "node-3"].map(|node| cluster.disk_file(node));
    let lvols = disks.iter().flat_map(|disk| disk_image::lvols(disk).unwrap());
    lvols.filter(|(name, _)| name.ends_with(&suffix)).map(|(_, bytes)| bytes).collect()
}

fn snapshots(cluster: &LocalCluster) -> Vec<Value> {
    cluster.json(&["snapshot", "list"]).unwrap().as_array().unwrap().clone()
}

fn wait_for(what: &str, mut holds: impl FnMut() -> bool) {
    let until = Instant::now() + WAIT_TIMEOUT;
    while !holds() {
        assert!(Instant::now() < until, "never {what}");
        std::thread::sleep(Duration::from_millis(100));
    }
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
fn a_clone_holds_what_the_snapshot_held_whatever_becomes_of_its_source_and_of_its_copies() {
    let cluster = LocalCluster::up(3).unwrap();
    cluster.create(VOLUME, 64).unwrap();
    let target = cluster.attach(VOLUME, "node-1", 60).unwrap();
    cluster.wait_healthy(VOLUME, 3).unwrap();
    let log = cluster.dir().join("writes.log");
    write(&target, &log, "2s");
    let held = copy_of(&log, "snapshot.log");
    let taken = cluster.json(&["snapshot", "create", VOLUME, "--name", "base"]).unwrap();
    let uuid = taken[0]["status"]["uuid"].as_str().unwrap().to_owned();
    let mut load = target.verify(&log, &[&WRITE[..], &["--time", "1h"]].concat()).unwrap();

    for (args, why) in [
        (&["--from-snapshot", "other"][..], "snapshot \"other\" does not exist"),
        (&["--from-snapshot", "base", "--size", "1MiB"], "must be at least 64 MiB, the size of snapshot base"),
        (&[], "--size"),
    ] {
        let refused = cluster.cli(&[&["volume", "create", CLONE], args].concat()).unwrap_err().to_string();
        assert!(refused.contains(why), "{args:?}: {refused}");
    }
    let made = cluster.json(&["volume", "create", CLONE, "--from-snapshot", "base"]).unwrap();
    assert_eq!(made[0]["spec"]["size"], 64 << 20, "{made:#}");
    let first = in_sync(&cluster, CLONE);
    assert_eq!(first.len(), 3, "every disk that has the snapshot gives a copy");

    let copy = attach(&cluster, CLONE, "node-2");
    copy.check(&held, &[]).unwrap();
    let begun = cluster.images(CLONE, &[]).unwrap();
    let of_snapshot = snapshot_images(&cluster, &uuid);
    assert_eq!((begun.len(), of_snapshot.len()), (3, 3));
    assert!(begun.iter().all(|(_, bytes)| *bytes == of_snapshot[0]), "the clone differs from the snapshot");
    assert!(load.is_running(), "{:#?}", load.finish());

    // Both are written at the same time.
    let own = copy_of(&held, "copy.log");
    write(&copy, &own, "3s");
    let lost = first.first().unwrap();
    lose(&cluster, lost);
    write(&copy, &own, "2s");
    wait_for("whole again", || {
        let now = in_sync(&cluster, CLONE);
        now.len() == 3 && !now.contains(lost)
    });
    copy.check(&own, &[]).unwrap();
    load.signal(Signal::SIGTERM).unwrap();
    let done = load.finish().unwrap();
    assert_eq!(done.code, Some(0), "{done:#?}");
    target.check(&log, &[]).unwrap();

    // The snapshot remains as long as a clone is backed by it.
    assert!(cluster.cli(&["snapshot", "tree", VOLUME]).unwrap().contains("(volume copy)"));
    let delete = || cluster.cli(&["snapshot", "delete", "base", "--yes", "--timeout", "3"]).unwrap_err().to_string();
    wait(delete, |blocked| blocked.contains("`addax volume flatten copy`"));
    cluster.cli(&["volume", "detach", CLONE]).unwrap();
    let images = cluster.images(CLONE, &[]).unwrap();
    assert!(images.len() == 3 && images.windows(2).all(|pair| pair[0].1 == pair[1].1), "copies of the clone differ");
    cluster.cli(&["volume", "rm", CLONE, "--erase", "--yes"]).unwrap();
    wait_for("without the snapshot", || snapshots(&cluster).is_empty());

    // A clone in one step, and then without its source.
    cluster.cli(&["volume", "clone", VOLUME, "second"]).unwrap();
    cluster.cli(&["volume", "detach", VOLUME]).unwrap();
    cluster.cli(&["volume", "rm", VOLUME, "--erase", "--yes"]).unwrap();
    assert!(snapshots(&cluster).is_empty());
    let second = attach(&cluster, "second", "node-3");
    second.check(&log, &[]).unwrap();
    write(&second, &log, "1s");
    second.check(&log, &[]).unwrap();
    cluster.cli(&["volume", "detach", "second"]).unwrap();
    assert!(cluster.equal_images(3).unwrap(), "the copies of the second clone differ");
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn flattening_waits_for_space_and_for_a_node_and_then_frees_the_source() {
    const DATA: u64 = 24 << 20;
    let cluster = LocalCluster::up_with(2, &["--disk-size", "256MiB"]).unwrap();
    let run = |line: &str| cluster.cli(&line.split(' ').collect::<Vec<_>>());
    let allocated = |node: &str| e2e::disks::allocated(&cluster, node, |_| true);
    run("volume create data --size 32MiB --replicas 2").unwrap();
    let source = cluster.attach(VOLUME, "node-1", 60).unwrap();
    cluster.wait_healthy(VOLUME, 2).unwrap();
    let log = cluster.dir().join("writes.log");
    let fill = ["--phase", "write", "--rw", "write", "--bs", "16k", "--qd", "8", "--range", "24M", "--size", "24M"];
    assert_eq!(source.verify(&log, &fill).unwrap().finish().unwrap().code, Some(0));
    run("snapshot create data --name base").unwrap();
    run("volume detach data").unwrap();
    run("volume create copy --from-snapshot base --replicas 2").unwrap();
    run("snapshot create copy --name own").unwrap();
    run("volume create second --from-snapshot own --replicas 2").unwrap();

    // The fillers leave less unreserved space than the snapshot `own` needs (rule 27).
    let create_filler = |n: &u32| run(&format!("volume create filler-{n} --size 20MiB --replicas 2")).is_ok();
    let fillers: Vec<u32> = (0..12).take_while(create_filler).collect();
    let pending = || run("volume flatten copy --timeout 1").unwrap_err().to_string();
    wait(pending, |error| error.matches("needs 24 MiB").count() == 2);
    assert_eq!(allocated("node-1").iter().sum::<u64>(), DATA);
    for n in fillers {
        run(&format!("volume rm filler-{n} --erase --yes")).unwrap();
    }
    run("volume flatten copy --timeout 120").unwrap();
    run("snapshot delete base --yes").unwrap();
    run("volume rm data --erase --yes").unwrap();
    assert_eq!([allocated("node-1"), allocated("node-2")], [[0, 0, DATA]; 2]);

    // The clone of the clone has no snapshot, so its head receives the data.
    cluster.kill_node("node-2").unwrap();
    let error = run("volume flatten second --timeout 1").unwrap_err().to_string();
    assert!(error.contains("continues in the background"), "{error}");
    wait(|| allocated("node-1"), |bytes| *bytes == [0, DATA, DATA]);
    cluster.up_again().unwrap();
    run("volume flatten second --timeout 120").unwrap();
    run("snapshot delete own --yes").unwrap();
    run("volume rm copy --erase --yes").unwrap();
    assert_eq!([allocated("node-1"), allocated("node-2")], [[DATA]; 2]);
    attach(&cluster, "second", "node-2").check(&log, &[]).unwrap();
    run("volume detach second").unwrap();
    assert!(cluster.equal_images(2).unwrap(), "the replicas differ");
}
