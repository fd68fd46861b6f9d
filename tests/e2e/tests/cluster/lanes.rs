//! A volume with several reactors keeps its data while processes crash under a verifying load (ADR 108).

use e2e::cluster::{LocalCluster, arguments};
use e2e::objects::wait;
use nix::sys::signal::Signal;
use serde_json::json;

const VOLUME: &str = "data";

fn lanes(cluster: &LocalCluster) -> usize {
    let bdevs = cluster.rpc("node-1", "bdev_get_bdevs", json!({})).unwrap();
    let lanes = bdevs.as_array().unwrap().iter().find_map(|bdev| bdev["driver_specific"]["mirror"]["lanes"].as_array());
    lanes.unwrap().len()
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_volume_on_two_reactors_survives_crashes_of_data_planes() {
    let cluster = LocalCluster::up_with(3, &["--cores", "[0,1]"]).unwrap();
    let refusal = cluster.cli(&["volume", "create", VOLUME, "--size", "32MiB", "--reactors", "9"]).unwrap_err();
    assert!(refusal.to_string().contains("1..=8"), "{refusal}");
    cluster.cli(&["volume", "create", VOLUME, "--size", "32MiB", "--reactors", "4"]).unwrap();
    let target = cluster.attach(VOLUME, "node-1", 60).unwrap();
    assert_eq!(lanes(&cluster), 2, "the node has only two reactors");

    let log = cluster.dir().join("writes.log");
    let load = "--phase write --rw randrw --bs 16k --connections 2 --qd 4 --time 1h";
    let mut load = target.verify(&log, &load.split(' ').collect::<Vec<_>>()).unwrap();
    for node in ["node-2", "node-1"] {
        cluster.cli(&["snapshot", "create", VOLUME]).unwrap();
        let victim = cluster.engine(node).unwrap();
        LocalCluster::signal(&[victim], Signal::SIGKILL).unwrap();
        wait(|| arguments(victim).is_empty(), |is_gone| *is_gone);
        wait(|| cluster.rpc(node, "bdev_get_bdevs", json!({})).is_ok(), |is_running| *is_running);
        cluster.wait_healthy(VOLUME, 3).unwrap();
    }
    load.signal(Signal::SIGTERM).unwrap();
    let done = load.finish().unwrap();
    assert_eq!(done.code, Some(0), "{done:#?}");
    target.check(&log, &[]).unwrap();
    cluster.wait_healthy(VOLUME, 3).unwrap();
    cluster.cli(&["volume", "detach", VOLUME, "--yes"]).unwrap();
    assert!(cluster.equal_images(3).unwrap(), "the replicas differ");

    cluster.cli(&["volume", "set", VOLUME, "--reactors", "1"]).unwrap();
    cluster.attach(VOLUME, "node-1", 60).unwrap().check(&log, &[]).unwrap();
    assert_eq!(lanes(&cluster), 1);
}
