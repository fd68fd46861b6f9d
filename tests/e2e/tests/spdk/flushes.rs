//! Upstream SPDK as the data plane of a node: flushes (rule 28), and the checks of its disk.

use std::fs::File;

use e2e::cluster::LocalCluster;
use e2e::disks::{MIB, connect, fill, mebibyte, until, until_status};
use e2e::spdk;
use serde_json::{Value, json};

/// A cluster of two nodes, of which one runs upstream SPDK.
fn cluster_with_spdk_on(node: &str) -> LocalCluster {
    let choice = format!("{node}={}", spdk::tree().join("build/bin/spdk_tgt").display());
    LocalCluster::up_with(2, &["--data-plane", &choice, "--disk-size", "1GiB"]).unwrap()
}

fn wait_for_consistency(cluster: &LocalCluster, consistency: &str, reason: &Value) {
    let is_expected = |volume: &Value| {
        volume["status"]["consistency"] == consistency && volume["status"]["consistencyReason"] == *reason
    };
    cluster.wait("v", consistency, is_expected).unwrap();
}

#[test]
#[ignore = "needs SPDK_DIR"]
fn rule_28_a_replica_that_gets_no_flushes_makes_the_volume_best_effort() {
    let cluster = cluster_with_spdk_on("node-2");
    cluster.cli(&["volume", "create", "v", "--size", "32MiB", "--replicas", "2"]).unwrap();
    let mut host = connect(&cluster, "v");
    assert_eq!(fill(&mut host, 0..4, 1), None);
    wait_for_consistency(&cluster, "bestEffort", &json!("FlushesIgnored"));

    // The premise of the rule. If upstream SPDK changes this, its replicas can count as flushed.
    let bdevs = cluster.rpc("node-2", "bdev_get_bdevs", json!({})).unwrap();
    let lvols = bdevs.as_array().unwrap().iter().filter(|bdev| bdev["product_name"] == "Logical Volume");
    let flushes: Vec<&Value> = lvols.map(|lvol| &lvol["supported_io_types"]["flush"]).collect();
    assert_eq!(flushes, [false, false]);

    // The engine is still the mirror.
    cluster.cli(&["snapshot", "create", "v", "--name", "s"]).unwrap();
    cluster.cli(&["snapshot", "delete", "s", "--yes"]).unwrap();

    // Its disk grows and is checked like any other.
    let disk = cluster.disk_file("node-2");
    File::options().write(true).open(&disk).unwrap().set_len(2 << 30).unwrap();
    until_status(&cluster, "node-2", "disk-1", |status| status["storageMaximum"].as_u64() > Some(1 << 30));
    std::fs::remove_file(&disk).unwrap();
    until(&cluster, "node-2", "disk-1", "DeviceUnlinked");

    cluster.cli(&["disk", "disable", "node-2", "disk-1"]).unwrap();
    cluster.cli(&["volume", "set", "v", "--replicas", "1"]).unwrap();
    wait_for_consistency(&cluster, "guaranteed", &Value::Null);
    assert!(host.read(0, MIB).unwrap() == mebibyte(1));
}

#[test]
#[ignore = "needs SPDK_DIR"]
fn rule_28_a_raid1_engine_is_best_effort_because_it_drops_flushes() {
    let cluster = cluster_with_spdk_on("node-1");
    cluster.cli(&["disk", "disable", "node-1", "disk-1"]).unwrap();
    cluster.cli(&["volume", "create", "v", "--size", "32MiB", "--replicas", "1"]).unwrap();
    connect(&cluster, "v").flush().unwrap();
    wait_for_consistency(&cluster, "bestEffort", &json!("Raid1Engine"));
    let config = cluster.rpc("node-1", "framework_get_config", json!({"name": "bdev"})).unwrap();
    assert!(config.as_array().unwrap().iter().any(|call| call["params"]["enable_flush"] == true), "{config:#}");
    // An array offers only what all of its first members did, and the null bdevs that reserve its spare slots cannot flush.
    // If upstream SPDK changes this, the documentation has to change too.
    let array = cluster.rpc("node-1", "bdev_get_bdevs", json!({"name": "v.v"})).unwrap();
    assert_eq!(array[0]["supported_io_types"]["flush"], false);
}
