//! Volumes that are deleted through the API stay in the trash until they are restored, expire or are reclaimed.

use e2e::cluster::{HOST, LocalCluster, Target};
use e2e::objects::{Objects, wait};
use serde_json::{Value, json};

use crate::adoption::Logs;
use crate::image_copies::connect;

#[track_caller]
fn run(cluster: &LocalCluster, line: &str) {
    cluster.cli(&line.split(' ').collect::<Vec<_>>()).unwrap();
}

/// Detaches a volume, deletes it through the API, and waits until its name is free.
#[track_caller]
fn delete(cluster: &LocalCluster, api: &Objects, volume: &str) {
    run(cluster, &format!("volume detach {volume} --yes"));
    let path = format!("volumes/{volume}");
    api.delete(&path);
    api.until(&path, Value::Null);
}

/// The sorted names of the volumes in the trash.
fn trashed(cluster: &LocalCluster) -> Vec<String> {
    let entries = cluster.json(&["trash", "ls"]).unwrap();
    let mut names =
        Vec::from_iter(entries.as_array().unwrap().iter().map(|entry| entry["name"].as_str().unwrap().to_owned()));
    names.sort();
    names
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_volume_returns_with_its_snapshots_but_without_its_keys() {
    let cluster = LocalCluster::up(2).unwrap();
    let api = connect(&cluster);
    let logs = Logs::new();
    run(&cluster, "volume create v --size 16MiB --replicas 2");
    let target = cluster.attach("v", "node-1", 60).unwrap();
    logs.snapshot(&cluster, &target, "v", "before");
    let key = logs.of("key");
    std::fs::copy(cluster.dir().join(format!("keys/v/{HOST}.dhchapKey")), &key).unwrap();
    let accepts_key = |target: &Target| {
        let args = ["--phase", "check", "--written-only", "--bs", "64k", "--dhchap-secret-file", key.to_str().unwrap()];
        target.verify(&logs.of("v"), &args).unwrap().finish().unwrap().code == Some(0)
    };
    assert!(accepts_key(&target));
    delete(&cluster, &api, "v");
    let entry = cluster.json(&["trash", "ls"]).unwrap()[0].take();
    let time = |field: &str| entry[field].as_str().unwrap().parse::<jiff::Timestamp>().unwrap().as_second();
    assert!((time("expiresAt") - time("deletedAt")).abs_diff(24 * 3600) <= 1, "{entry}");
    assert_eq!(cluster.json(&["orphan", "ls"]).unwrap(), json!([]));

    // A new volume of the same name is empty. A restore does not replace it, and `--erase` erases only the new one.
    run(&cluster, "volume create v --size 16MiB --replicas 2");
    let data = e2e::disks::connect(&cluster, "v").read(0, 1024).unwrap();
    assert!(data.iter().all(|byte| *byte == 0));
    run(&cluster, "volume detach v --yes");
    cluster.cli(&["trash", "restore", "v"]).unwrap_err();
    run(&cluster, "volume rm v --erase --yes");
    assert_eq!(cluster.images("v", &[]).unwrap().len(), 2);

    run(&cluster, "down");
    cluster.up_again().unwrap();
    assert_eq!(trashed(&cluster), ["v"]);
    run(&cluster, "trash restore v");
    let target = cluster.attach("v", "node-1", 60).unwrap();
    target.check(&logs.of("v"), &[]).unwrap();
    assert!(!accepts_key(&target));
    cluster.wait_healthy("v", 2).unwrap();
    logs.check_snapshot(&cluster, "before", "v");

    // A linked clone in the trash does not prevent the deletion of its snapshot, and keeps its data.
    let api = connect(&cluster);
    delete(&cluster, &api, "of-before");
    run(&cluster, "snapshot delete before --yes");
    run(&cluster, "trash restore of-before");
    let clone = Target { volume: "v".to_owned(), ..cluster.attach("of-before", "node-1", 60).unwrap() };
    clone.check(&logs.of("before"), &[]).unwrap();
    api.count("orphans", json!({}), 0);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_disk_that_is_full_of_trash_accepts_a_new_volume_and_erases_the_oldest_first() {
    let cluster = LocalCluster::up_with(1, &["--disk-size", "256MiB"]).unwrap();
    let api = connect(&cluster);
    let logs = Logs::new();
    let create_and_fill = |volume: &str, mib: u32| {
        run(&cluster, &format!("volume create {volume} --size {mib}MiB --replicas 1"));
        let target = cluster.attach(volume, "node-1", 60).unwrap();
        let size = format!("{mib}M");
        let args = ["--phase", "write", "--rw", "write", "--bs", "128k", "--qd", "4", "--size", &size];
        let done = target.verify(&logs.of(volume), &args).unwrap().finish().unwrap();
        assert_eq!(done.code, Some(0), "{done:#?}");
    };
    // Erasing in the order of the names would begin with the newest volume.
    let newest_first = ["a", "b", "c", "d"].map(str::to_owned);
    for volume in newest_first.iter().rev() {
        create_and_fill(volume, 48);
        delete(&cluster, &api, volume);
    }
    create_and_fill("new", 96);
    let left = trashed(&cluster);
    assert!((1..4).contains(&left.len()) && newest_first.starts_with(&left), "{left:?}");
    run(&cluster, "trash restore a");
    cluster.attach("a", "node-1", 60).unwrap().check(&logs.of("a"), &[]).unwrap();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_volume_expires_without_damaging_its_linked_clone_in_the_trash() {
    let cluster = LocalCluster::up(1).unwrap();
    let api = connect(&cluster);
    let logs = Logs::new();
    run(&cluster, "volume create v --size 16MiB --replicas 1");
    logs.snapshot(&cluster, &cluster.attach("v", "node-1", 60).unwrap(), "v", "base");
    logs.check_snapshot(&cluster, "base", "v");
    delete(&cluster, &api, "of-base");
    run(&cluster, "setting set trash-retention-seconds 2");
    delete(&cluster, &api, "v");
    wait(|| trashed(&cluster), |names| *names == ["of-base"]);

    run(&cluster, "trash restore of-base");
    let target = Target { volume: "v".to_owned(), ..cluster.attach("of-base", "node-1", 60).unwrap() };
    target.check(&logs.of("base"), &[]).unwrap();
    delete(&cluster, &api, "of-base");
    api.count("orphans", json!({}), 0);
    wait(|| cluster.rpc("node-1", "bdev_lvol_get_lvols", Value::Null).unwrap(), |lvols| *lvols == json!([]));
}
