//! Forced removal of a node and of a disk: both list what would be lost, and ask (rule 26). Other removals wait for
//! the repairs that need the replica (rule 35).

use std::os::unix::fs::FileExt;
use std::time::Duration;

use e2e::cluster::LocalCluster;
use e2e::disk_image;
use e2e::disks::{connect, fill, mebibyte};
use e2e::objects::{Objects, wait, wait_longer};
use serde_json::json;

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rule_26_a_lost_node_and_a_disk_are_removed_only_after_the_loss_was_confirmed() {
    let cluster = LocalCluster::up(3).unwrap();
    let run = |line: &str| cluster.cli(&line.split(' ').collect::<Vec<_>>()).map_err(|error| format!("{error:#}"));
    run("node set node-2 --tags doomed,both").unwrap();
    run("node set node-1 --tags both").unwrap();
    run("volume create only --size 16MiB --replicas 1 --node-selector doomed").unwrap();
    run("volume create data --size 16MiB --replicas 2 --node-selector both").unwrap();
    run("node set node-3 --tags both").unwrap();
    run("snapshot create only --name lost").unwrap();
    run("snapshot create data --name kept").unwrap();
    assert!(run("node rm node-2 --yes").unwrap_err().contains("its manager is running"));

    // The disk files share a file system with the machine, which may be nearly full.
    let status = || {
        let output = cluster.command(&["status", "-o", "json"]).unwrap().output().unwrap();
        let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        let mut findings = report[0]["findings"].as_array().unwrap().clone();
        findings.retain(|finding| finding["cause"] != "diskNearlyFull");
        (output.status.code(), report[0]["health"] == "ok", findings)
    };
    wait(status, |(code, is_ok, findings)| findings.is_empty() && *code == Some(if *is_ok { 0 } else { 3 }));

    cluster.kill_node("node-2").unwrap();
    cluster.wait("only", "faulted", |found| found["status"]["robustness"] == "faulted").unwrap();
    wait(status, |(code, _, findings)| {
        let [finding] = &findings[..] else { return false };
        *code == Some(4) && finding["object"] == "node-2" && finding["volumes"]["faulted"]["examples"][0] == "only"
    });
    let attach = || run("volume attach only --node node-1 --timeout 5").unwrap_err();
    wait(attach, |why| why.contains("does not respond") && why.contains("`addax node rm node-2`"));
    run("volume detach only").unwrap();
    assert!(run("node rm node-2 --yes").unwrap_err().contains("--yes-i-lose-data node-2"));
    let listed = run("node rm node-2 --yes-i-lose-data node-2").unwrap();
    assert!(listed.contains("LOST") && listed.contains("lost") && !listed.contains("  kept  "), "{listed}");
    run("volume rm only --erase --yes").unwrap();
    let is_complete = |found: &serde_json::Value| found["status"]["robustness"] == "healthy";
    cluster.wait("data", "rebuilt while detached", is_complete).unwrap();
    let copies =
        || cluster.json(&["snapshot", "list", "data"]).unwrap()[0]["status"]["replicas"].as_object().unwrap().len();
    cluster.wait("data", "with its snapshot on both replicas", |_| copies() == 2).unwrap();

    assert!(run("disk remove node-1 disk-1").unwrap_err().contains("--force"));
    run("disk remove node-1 disk-1 --force --yes").unwrap();
    let why = run("disk remove node-3 disk-1 --force --yes-i-lose-data disk-1").unwrap_err();
    assert!(why.contains("volume data has no other in-sync replica"), "{why}");
    wait(copies, |count| *count == 1);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rule_35_a_surplus_replica_stays_until_it_has_repaired_a_snapshot() {
    let cluster = LocalCluster::up(2).unwrap();
    let cli = |line: &str| cluster.cli(&line.split(' ').collect::<Vec<_>>());
    let objects = Objects::of(&cluster.dir().join("kubeconfig")).unwrap();
    cli("volume create data --size 4MiB --replicas 2").unwrap();
    let mut host = connect(&cluster, "data");
    assert_eq!(fill(&mut host, 0..1, 1), None);
    cli("snapshot create data --name old").unwrap();
    cluster.kill_node("node-2").unwrap();
    assert_eq!(fill(&mut host, 0..1, 2), None);
    drop(host);

    // Only the stale replica has an intact snapshot. The other one finds that out, and then restarts.
    let disk = cluster.disk_file("node-1");
    let lvol = disk_image::lvols(&disk).unwrap().into_keys().find(|name| name.contains("-snap-")).unwrap();
    let file = std::fs::OpenOptions::new().write(true).open(&disk).unwrap();
    file.write_all_at(&[0], disk_image::place(&disk, &lvol, 8192).unwrap().unwrap()).unwrap();
    file.sync_all().unwrap();
    let stores = cluster.rpc("node-1", "bdev_lvol_get_lvstores", json!(null)).unwrap();
    let alias = format!("{}/{lvol}", stores[0]["name"].as_str().unwrap());
    let find = json!({"lvol_name": alias, "offset": 0, "length": 1 << 20});
    cluster.rpc("node-1", "addax_lvol_find_unreadable", find).unwrap();
    let log = || std::fs::read_to_string(cluster.dir().join("log/node-1-agent.log")).unwrap();
    wait(|| log().contains("cannot repair the unreadable blocks of a snapshot yet"), |has_tried| *has_tried);
    cli("volume detach data --yes").unwrap();
    cluster.kill_node("node-1").unwrap();
    cluster.start_node("node-1").unwrap();
    drop(connect(&cluster, "data"));

    cli("volume set data --replicas 1").unwrap();
    objects.says("volumes/data", "ReplicaRemovalPending", "RepairSource", "offset 8192 of snapshot old");
    cluster.start_node("node-2").unwrap();
    let replicas = || objects.list("replicas", &json!({})).len();
    wait_longer(Duration::from_secs(60), replicas, |count| *count == 1);
    let export = cluster.dir().join("export");
    cli(&format!("volume export data --snapshot old --to {}", export.display())).unwrap();
    assert!(std::fs::read(export).unwrap().starts_with(&mebibyte(1)));
}
