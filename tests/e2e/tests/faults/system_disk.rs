//! Nodes whose system disk is full, read-only or hung (rule 39, ADR 86).

use std::path::Path;
use std::process::Command;

use addax_apiserver::store::{Expect, Key, Store, StoreOptions};
use e2e::cluster::LocalCluster;
use e2e::disks::{MIB, Tmpfs, connect, fill, mebibyte, shell};
use e2e::objects::wait;
use nix::sys::signal::Signal;
use serde_json::json;

fn wait_for_report(cluster: &LocalCluster, is_reported: bool) {
    let status = || cluster.cli(&["status"]).unwrap_or_else(|error| error.to_string());
    wait(status, |text| text.contains("system disk of node node-1") == is_reported);
    let node = || cluster.cli(&["node", "show", "node-1"]).unwrap();
    wait(node, |text| text.contains("SystemDiskFault: True") == is_reported);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn rule_27_a_node_with_a_full_system_disk_starts_and_deletes_a_volume() {
    let tmpfs = Tmpfs::mount(160);
    let cluster = LocalCluster::plan(1, &[]).unwrap().within(tempfile::tempdir_in(tmpfs.path()).unwrap());
    cluster.up_again().unwrap();
    cluster.cli(&["volume", "create", "data", "--size", "32MiB", "--replicas", "1"]).unwrap();
    assert_eq!(fill(&mut connect(&cluster, "data"), 0..8, 1), None);
    // The second start finds the reserve used up.
    for _ in 0..2 {
        cluster.cli(&["down"]).unwrap();
        tmpfs.fill();
        cluster.up_again().unwrap();
    }
    wait_for_report(&cluster, true);
    for subcommand in ["detach", "rm"] {
        tmpfs.fill();
        cluster.cli(&["volume", subcommand, "data", "--yes"]).unwrap();
    }
}

#[tokio::test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
async fn rule_27_the_embedded_store_accepts_more_than_its_reserve_on_a_full_file_system() {
    let tmpfs = Tmpfs::mount(24);
    let open = || Store::open(&tmpfs.path().join("objects"), StoreOptions::default()).unwrap();
    let store = open();
    let mut expect = Expect::Absent;
    for number in 0..400 {
        let object = json!({"metadata": {}, "payload": format!("{number:60000}")});
        let entry = store.commit(Key::new("things.test", "default", "a"), expect, Some(object)).await.unwrap();
        expect = Expect::Revision(entry.revision);
        if number == 1 {
            tmpfs.fill();
        }
    }
    drop(store);
    assert_eq!(open().revision(), 400);
}

/// Thaws and unmounts a file system when it is dropped.
struct Mounted<'a>(&'a Path);

impl Drop for Mounted<'_> {
    fn drop(&mut self) {
        let _ = Command::new("fsfreeze").arg("--unfreeze").arg(self.0).output();
        let _ = Command::new("umount").arg("--lazy").arg(self.0).output();
    }
}

/// Puts the agent's state and the logs of `node-1` on ext4, runs the script `fault`, and then uses a volume there.
/// `crashes` also kills the data plane during the fault.
fn serves_despite(fault: &str, repair: Option<&str>, crashes: bool) {
    let cluster = LocalCluster::up(3).unwrap();
    cluster.cli(&["down"]).unwrap();
    let state = cluster.dir().join("nodes/node-1/agent");
    let node = state.parent().unwrap();
    let _mounted = Mounted(&state);
    shell(
        node,
        "mkfs.ext4 -q -d agent system 64M; mount -o loop,errors=remount-ro system agent
         for daemon in agent manager; do ln -sf $PWD/agent/$daemon.log ../../log/node-1-$daemon.log; done",
    );
    // A process cannot exit while it writes to a frozen log, so only the second data plane gets one on that disk.
    if crashes {
        shell(node, "ln -sf $PWD/first.log agent/data-plane.log");
    }
    cluster.up_again().unwrap();
    if crashes {
        shell(node, "rm agent/data-plane.log; touch agent/data-plane.log");
    }
    cluster.create("data", 32).unwrap();
    let mut host = connect(&cluster, "data");
    cluster.wait_healthy("data", 3).unwrap();

    shell(node, fault);
    cluster.kill_node("node-3").unwrap();
    assert_eq!(fill(&mut host, 0..4, 1), None);
    wait_for_report(&cluster, true);
    cluster.start_node("node-3").unwrap();
    cluster.wait_healthy("data", 3).unwrap();

    // The data plane restarts, and the volume reopens without an operator.
    if crashes {
        let epoch = cluster.epoch("data").unwrap();
        LocalCluster::signal(&[cluster.engine("node-1").unwrap()], Signal::SIGKILL).unwrap();
        wait(|| cluster.epoch("data").unwrap(), |current| *current > epoch);
        cluster.wait_healthy("data", 3).unwrap();
    }
    cluster.cli(&["volume", "detach", "data", "--yes"]).unwrap();
    assert!(connect(&cluster, "data").read(0, MIB).unwrap() == mebibyte(1));
    cluster.cli(&["volume", "detach", "data", "--yes"]).unwrap();
    cluster.cli(&["volume", "rm", "data", "--erase", "--yes"]).unwrap();
    if let Some(repair) = repair {
        shell(node, repair);
        wait_for_report(&cluster, false);
    }

    // Other processes find the data plane, even if its socket has moved.
    let data_plane = cluster.engine("node-1").unwrap();
    cluster.cli(&["restart"]).unwrap();
    cluster.up_again().unwrap();
    assert_eq!(cluster.engine("node-1").unwrap(), data_plane);
    cluster.cli(&["down"]).unwrap();
    assert!(cluster.node_processes("node-1").is_empty());
}

#[test]
#[ignore = "needs minutes of faults"]
fn rule_39_a_node_with_a_read_only_system_disk_ejects_rebuilds_and_detaches() {
    serves_despite("echo test >/sys/fs/ext4/$(basename $(findmnt -no SOURCE $PWD/agent))/trigger_fs_error", None, true);
}

#[test]
#[ignore = "needs minutes of faults"]
fn rule_39_a_node_with_a_hung_system_disk_ejects_rebuilds_and_detaches() {
    serves_despite("fsfreeze --freeze agent", Some("fsfreeze --unfreeze agent"), false);
}

#[test]
#[ignore = "needs minutes of faults"]
fn rule_39_a_data_plane_restarts_on_a_hung_system_disk() {
    serves_despite("fsfreeze --freeze agent", Some("fsfreeze --unfreeze agent"), true);
}
