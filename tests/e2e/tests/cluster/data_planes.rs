//! The selection of data planes, and volumes that need a capability that a data plane lacks.

use e2e::cluster::LocalCluster;
use e2e::objects::{Objects, wait};
use serde_json::json;

fn run(cluster: &LocalCluster, line: &str) -> Result<String, String> {
    cluster.cli(&line.split(' ').collect::<Vec<_>>()).map_err(|error| format!("{error:#}"))
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn an_rdma_volume_is_rejected_by_the_builtin_data_plane_except_for_maintenance() {
    const REASON: &str = "does not support frontend rdma";
    let cluster = LocalCluster::up_with(2, &["--data-plane", "builtin"]).unwrap();
    let run = |line: &str| run(&cluster, line);
    let node = run("node show node-1").unwrap();
    assert!(node.contains("addax-engine") && node.contains("hostTls") && !node.contains("rdma"), "{node}");
    run("volume create data --size 16MiB --replicas 2 --frontend rdma").unwrap();
    let why = run("volume attach data --node node-1").unwrap_err();
    assert!(why.contains(REASON) && !why.contains("not attached within"), "{why}");

    // Each of these commands attaches a volume without its frontend.
    let store = tempfile::tempdir().unwrap();
    run("snapshot create data --name s").unwrap();
    run(&format!("backup-target create default vfs://{}", store.path().display())).unwrap();
    run("backup create data --name b1").unwrap();
    run("volume create restored --from-backup b1 --replicas 2 --frontend rdma").unwrap();

    // Another client's ticket waits with the same reason, until the frontend changes.
    let objects = Objects::of(&cluster.dir().join("kubeconfig")).unwrap();
    objects.patch("volumeattachments/data", json!({"spec": {"tickets": {"cli": {"type": "api", "nodeID": "node-1"}}}}));
    wait(|| objects.get("volumeattachments/data")["status"].to_string(), |status| status.contains(REASON));
    run("volume set data --frontend nvmf").unwrap();
    cluster.wait("data", "attached", |found| found["status"]["endpoint"].is_object()).unwrap();

    run("volume set data --frontend rdma").unwrap();
    assert!(run("volume move data --node node-2").unwrap_err().contains(REASON));
    assert!(run("up --data-plane spdk").unwrap_err().contains("cannot change while the cluster is running"));
}

#[test]
#[ignore = "needs SPDK_DIR"]
fn nodes_keep_their_data_planes_until_others_are_chosen() {
    let cluster = LocalCluster::up_with(2, &["--data-plane", "spdk,builtin"]).unwrap();
    let run = |line: &str| run(&cluster, line).unwrap();
    let is_spdk = || ["node-1", "node-2"].map(|node| run(&format!("node show {node}")).contains("addax-spdk"));
    run("volume create data --size 16MiB --replicas 2");
    cluster.attach("data", "node-1", 60).unwrap();
    for (up, expected) in [("up", [true, false]), ("up --data-plane builtin,spdk", [false, true])] {
        let epoch = cluster.epoch("data").unwrap();
        run("down");
        run(up);
        assert_eq!(is_spdk(), expected);
        wait(|| cluster.epoch("data").unwrap(), |now| *now > epoch);
        // A snapshot needs a working engine, whereas the status may date from before the restart.
        run("snapshot create data");
        cluster.wait_healthy("data", 2).unwrap();
    }
    assert_eq!(run("down --delete --yes"), "", "no file is kept");
}
