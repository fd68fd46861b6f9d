//! Snapshots through the CLI on a cluster of real processes, under a verifying load. A snapshot is identical on all
//! replicas and no incomplete snapshot is listed, even if processes crash meanwhile (rule 19).

use std::time::{Duration, Instant};

use addax_api::{NAMESPACE, Volume};
use e2e::cluster::{LocalCluster, Random};
use e2e::disk_image;
use e2e::objects::wait;
use kube::api::{Patch, PatchParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client, Config};
use nix::sys::signal::Signal;
use serde_json::Value;

const VOLUME: &str = "data";
/// The background load, which is stopped by a signal.
const LOAD: [&str; 12] =
    ["--phase", "write", "--rw", "randrw", "--bs", "16k", "--qd", "8", "--range", "16M", "--time", "1h"];
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

fn list(cluster: &LocalCluster) -> Vec<Value> {
    cluster.json(&["snapshot", "list", VOLUME]).unwrap().as_array().unwrap().clone()
}

fn named(cluster: &LocalCluster, name: &str) -> Value {
    let found = list(cluster).into_iter().find(|snapshot| snapshot["metadata"]["name"] == name);
    found.unwrap_or_else(|| panic!("{name} is not listed"))
}

/// Waits until the snapshot was taken.
fn wait_ready(cluster: &LocalCluster, name: &str) -> Value {
    let until = Instant::now() + WAIT_TIMEOUT;
    loop {
        let found = named(cluster, name);
        if found["status"]["ready"] == true {
            return found;
        }
        assert!(Instant::now() < until, "{name} is never taken: {found:#}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// The images of a snapshot on all disks that have it.
fn images(cluster: &LocalCluster, uuid: &str) -> Vec<Vec<u8>> {
    let suffix = format!("-snap-{}", uuid.replace('-', ""));
    let disks = ["node-1", "node-2", "node-3"].map(|node| cluster.disk_file(node));
    let lvols = disks.iter().flat_map(|disk| disk_image::lvols(disk).unwrap());
    lvols.filter(|(name, _)| name.ends_with(&suffix)).map(|(_, bytes)| bytes).collect()
}

/// Changes one number of the volume's spec.
fn limit(cluster: &LocalCluster, field: &str, value: usize) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let config = Kubeconfig::read_from(cluster.dir().join("kubeconfig")).unwrap();
        let config = Config::from_custom_kubeconfig(config, &KubeConfigOptions::default()).await.unwrap();
        let volumes: Api<Volume> = Api::namespaced(Client::try_from(config).unwrap(), NAMESPACE);
        let patch = Patch::Merge(serde_json::json!({"spec": {field: value}}));
        volumes.patch(VOLUME, &PatchParams::default(), &patch).await.unwrap();
    });
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rule_19_snapshots_are_equal_on_all_copies_and_never_half_whoever_dies_meanwhile() {
    let mut random = Random::seeded();
    let cluster = LocalCluster::up(3).unwrap();
    cluster.create(VOLUME, 64).unwrap();
    // The attachment overtakes the maintenance for this snapshot, or follows it.
    cluster.cli(&["snapshot", "create", VOLUME, "--name", "first", "--no-wait"]).unwrap();
    let target = cluster.attach(VOLUME, "node-1", 60).unwrap();
    cluster.wait_healthy(VOLUME, 3).unwrap();
    let log = cluster.dir().join("writes.log");
    let mut load = target.verify(&log, &LOAD).unwrap();
    wait_ready(&cluster, "first");

    for name in ["second", "third"] {
        let taken = cluster.json(&["snapshot", "create", VOLUME, "--name", name]).unwrap();
        assert_eq!(taken[0]["status"]["replicas"].as_object().unwrap().len(), 3, "{taken:#}");
    }
    assert_eq!(named(&cluster, "third")["status"]["parent"], "second");
    let tree = cluster.cli(&["snapshot", "tree", VOLUME]).unwrap();
    let places: Vec<Option<usize>> = ["first", "second", "third", "(volume head)"].map(|name| tree.find(name)).into();
    assert!(places.iter().all(Option::is_some) && places.is_sorted(), "{tree}");

    cluster.cli(&["snapshot", "delete", "second", "--yes"]).unwrap();
    assert_eq!(list(&cluster).len(), 2);
    let until = Instant::now() + WAIT_TIMEOUT;
    while named(&cluster, "third")["status"]["parent"] != "first" {
        assert!(Instant::now() < until, "{:#}", named(&cluster, "third"));
        std::thread::sleep(Duration::from_millis(50));
    }

    // A replica, then the engine, crashes during a snapshot. The snapshot is eventually taken and is complete.
    for (name, node) in [("copy-dies", "node-3"), ("engine-dies", "node-1")] {
        cluster.wait_healthy(VOLUME, 3).unwrap();
        cluster.cli(&["snapshot", "create", VOLUME, "--name", name, "--no-wait"]).unwrap();
        std::thread::sleep(Duration::from_millis(random.below(120)));
        LocalCluster::signal(&[cluster.engine(node).unwrap()], Signal::SIGKILL).unwrap();
        let taken = wait_ready(&cluster, name);
        assert!(!taken["status"]["replicas"].as_object().unwrap().is_empty(), "{taken:#}");
    }
    // Limits on the number of snapshots, and on their size while the volume is written.
    for (field, value, what) in [
        ("snapshotMaxCount", list(&cluster).len(), "are allowed (spec.snapshotMaxCount)"),
        ("snapshotMaxSize", 1, "1 are allowed (spec.snapshotMaxSize)"),
    ] {
        limit(&cluster, field, value);
        let more = ["snapshot", "create", VOLUME, "--name", "more", "--timeout", "5"];
        let attempt = || {
            let refused = cluster.cli(&more).unwrap_err().to_string();
            cluster.cli(&["snapshot", "delete", "more", "--yes"]).unwrap();
            refused
        };
        // On a busy machine, the manager may not report the reason before the timeout.
        wait(attempt, |refused| refused.contains(what) && refused.contains("delete one first"));
        limit(&cluster, field, 0);
    }
    cluster.wait_healthy(VOLUME, 3).unwrap();
    load.signal(Signal::SIGTERM).unwrap();
    let done = load.finish().unwrap();
    assert_eq!(done.code, Some(0), "{done:#?}");
    target.check(&log, &[]).unwrap();
    let snapshots = list(&cluster);
    cluster.cli(&["volume", "detach", VOLUME]).unwrap();
    assert!(cluster.equal_images(3).unwrap(), "the copies of the volume differ");
    cluster.cli(&["down"]).unwrap();
    for snapshot in &snapshots {
        let holders = snapshot["status"]["replicas"].as_object().unwrap().len();
        let images = images(&cluster, snapshot["status"]["uuid"].as_str().unwrap());
        assert!(images.len() >= holders, "{snapshot:#}");
        assert!(images.windows(2).all(|pair| pair[0] == pair[1]), "its copies differ: {snapshot:#}");
    }
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rule_33_a_snapshot_fails_before_its_pause_while_an_agent_does_not_respond() {
    let cluster = LocalCluster::up(3).unwrap();
    cluster.create(VOLUME, 16).unwrap();
    cluster.attach(VOLUME, "node-1", 60).unwrap();
    cluster.wait_healthy(VOLUME, 3).unwrap();
    let agent = cluster.processes_of_role("node-3", "agent");
    LocalCluster::signal(&agent, Signal::SIGSTOP).unwrap();
    cluster.cli(&["snapshot", "create", VOLUME, "--name", "s", "--no-wait"]).unwrap();
    wait(|| named(&cluster, "s")["status"].to_string(), |status| status.contains("cannot prepare the snapshot"));
    LocalCluster::signal(&agent, Signal::SIGCONT).unwrap();
    wait_ready(&cluster, "s");
}
