//! `addax check` tests a cluster, and leaves its other volumes alone.

use e2e::cluster::LocalCluster;
use e2e::objects::wait;
use serde_json::{Value, json};

use crate::adoption::Logs;
use crate::image_copies::connect;

#[track_caller]
fn run(cluster: &LocalCluster, line: &str) -> Value {
    cluster.json(&line.split(' ').collect::<Vec<_>>()).unwrap()
}

#[track_caller]
fn change(cluster: &LocalCluster, line: &str) {
    cluster.cli(&line.split(' ').collect::<Vec<_>>()).unwrap();
}

/// Returns the result of a step of a report.
#[track_caller]
fn result<'a>(report: &'a Value, target: &str, name: &str) -> &'a str {
    let mut steps = report[0]["steps"].as_array().unwrap().iter();
    let step = steps.find(|step| step["target"] == target && step["name"] == name);
    step.unwrap_or_else(|| panic!("{target} has no step {name}: {report:#}"))["result"].as_str().unwrap()
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_check_tests_every_disk_kills_an_empty_node_and_leaves_nothing() {
    let cluster = LocalCluster::up(2).unwrap();
    let file = cluster.dir().join("second");
    change(&cluster, &format!("disk create node-1 second --file {} --size 128MiB", file.display()));
    let engine = cluster.engine("node-1").unwrap();
    let report = run(&cluster, "check --size 16MiB --duration 1 --kill");
    for disk in ["node-1/disk-1", "node-1/second", "node-2/disk-1"] {
        assert_eq!(result(&report, disk, "read back"), "passed");
    }
    for step in ["commits", "move", "kill", "compare replicas"] {
        assert_eq!(result(&report, "cluster", step), "passed", "{report:#}");
    }
    assert_ne!(cluster.engine("node-1").unwrap(), engine);
    for kind in ["volume", "trash", "orphan"] {
        assert_eq!(run(&cluster, &format!("{kind} ls")), json!([]));
    }
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_check_of_a_nearly_full_node_kills_drops_and_erases_nothing() {
    let cluster = LocalCluster::up_with(1, &["--disk-size", "256MiB"]).unwrap();
    let api = connect(&cluster);
    let logs = Logs::new();
    let write = |volume: &str, size: &str| {
        let target = cluster.attach(volume, "node-1", 60).unwrap();
        let args = ["--phase", "write", "--rw", "write", "--bs", "128k", "--qd", "4", "--size", size];
        let done = target.verify(&logs.of(volume), &args).unwrap().finish().unwrap();
        assert_eq!(done.code, Some(0), "{done:#?}");
        change(&cluster, &format!("volume detach {volume} --yes"));
    };
    change(&cluster, "volume create deleted --size 48MiB --replicas 1");
    write("deleted", "48M");
    change(&cluster, "volume rm deleted --yes");
    change(&cluster, "volume create data --size 100MiB --replicas 1");
    write("data", "30M");
    change(&cluster, "snapshot create data --name daily --droppable");
    write("data", "30M");
    let space = || run(&cluster, "node ls")[0]["status"]["diskStatus"]["disk-1"]["space"].take();
    let droppable = wait(space, |space| space["droppable"].as_i64() >= Some(30 << 20))["droppable"].take();
    let engine = cluster.engine("node-1").unwrap();

    let report = run(&cluster, "check --duration 1 --kill");
    assert_eq!(result(&report, "cluster", "kill"), "skipped");
    assert_eq!(cluster.engine("node-1").unwrap(), engine);

    // The scheduler would still accept a scratch volume.
    change(&cluster, "volume create more --size 32MiB --replicas 1");
    let refusal = cluster.cli(&["check"]).unwrap_err().to_string();
    assert!(refusal.contains("to spare"), "{refusal}");

    api.status("snapshots/daily", json!({"ready": true}));
    assert_eq!(space()["droppable"], droppable);
    assert_eq!(run(&cluster, "trash ls")[0]["name"], "deleted");
    assert_eq!(run(&cluster, "volume ls").as_array().unwrap().len(), 2);
}
