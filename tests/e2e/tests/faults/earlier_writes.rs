//! A write stalls in a drive and outlives its process (earlier writes, rule 40).

use std::process::{Command, Stdio};

use e2e::cluster::LocalCluster;
use e2e::disks::{MIB, connect, is_claimed, mebibyte, run, until, until_status};
use e2e::faulty_drive::FaultyDrive;
use e2e::nvme_tcp::Namespace;
use e2e::objects::wait;
use e2e::programs::program;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

const DISK: &str = FaultyDrive::DISK;

/// Creates and attaches a volume whose first mebibyte is durable.
fn volume(cluster: &LocalCluster, replicas: usize) -> Namespace {
    cluster.cli(&["volume", "create", "data", "--size", "16MiB", "--replicas", &replicas.to_string()]).unwrap();
    let mut host = connect(cluster, "data");
    cluster.wait_healthy("data", replicas).unwrap();
    host.write(0, &mebibyte(1)).unwrap();
    host.flush().unwrap();
    host
}

/// Kills the agent of `node-1`, and then its data plane during a write that has stalled in the drive.
fn kill_during_write(cluster: &LocalCluster, drive: &FaultyDrive, mut host: Namespace) {
    let agent = || cluster.processes_of_role("node-1", "agent");
    let plane = cluster.engine("node-1").unwrap();
    LocalCluster::signal(&agent(), Signal::SIGKILL).unwrap();
    wait(agent, Vec::is_empty);
    drive.stall_writes(true);
    let writer = std::thread::spawn(move || host.write(2 * MIB, &[2; 4096]).is_err());
    wait(|| drive.stalled_writes(), |count| *count > 0);
    LocalCluster::signal(&[plane], Signal::SIGKILL).unwrap();
    assert!(writer.join().unwrap());
    drive.stall_writes(false);
}

fn until_waiting(cluster: &LocalCluster) {
    let is_waiting = |status: &Value| status["conditions"].to_string().contains("writes of an earlier data plane");
    until_status(cluster, "node-1", DISK, is_waiting);
    assert_eq!(cluster.rpc("node-1", "bdev_lvol_get_lvstores", Value::Null).unwrap(), json!([]));
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn rule_40_a_disk_waits_for_a_killed_data_plane_while_its_volume_uses_other_replicas() {
    replace_data_plane_during_write("", "");
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn rule_40_holds_when_one_reactor_driver_succeeds_the_other() {
    replace_data_plane_during_write("1", "");
    replace_data_plane_during_write("", "1");
}

/// The arguments are the values of `ADDAX_NO_IO_URING` for the killed data plane and for its successor.
fn replace_data_plane_during_write(killed: &str, successor: &str) {
    let drive = FaultyDrive::new(256);
    let mut cluster = LocalCluster::plan(3, &[]).unwrap();
    cluster.set_variable("ADDAX_NO_IO_URING", killed);
    cluster.up_again().unwrap();
    drive.replace_disk_of(&cluster, "node-1");
    let host = volume(&cluster, 3);
    let epoch = cluster.epoch("data").unwrap();
    kill_during_write(&cluster, &drive, host);
    cluster.set_variable("ADDAX_NO_IO_URING", successor);
    cluster.start_node("node-1").unwrap();
    until_waiting(&cluster);

    let mut check = Command::new(program("addax-engine").unwrap());
    let mut check = check.args(["blob", "check", drive.path()]).stdout(Stdio::null()).spawn().unwrap();
    wait(|| cluster.epoch("data").unwrap(), |now| *now > epoch);
    let mut host = connect(&cluster, "data");
    assert!(host.read(0, MIB).unwrap() == mebibyte(1));
    host.write(2 * MIB, &mebibyte(3)).unwrap();
    host.flush().unwrap();
    assert!(check.try_wait().unwrap().is_none(), "the checker has not waited");
    check.kill().unwrap();
    check.wait().unwrap();

    drive.complete_stalled_writes();
    until(&cluster, "node-1", DISK, "Ready");
    cluster.wait_healthy("data", 3).unwrap();
    assert!(host.read(2 * MIB, MIB).unwrap() == mebibyte(3));
    cluster.cli(&["volume", "verify", "data"]).unwrap();
}

/// A new container has device nodes of its own, which do not show the write lock.
#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn rule_40_the_claim_on_a_block_device_lasts_until_the_last_write() {
    let drive = FaultyDrive::new(256);
    let cluster = LocalCluster::up(1).unwrap();
    let node = cluster.dir().join("device").display().to_string();
    let create_node = || run("cp", &["--archive", "--remove-destination", drive.path(), &node]);
    create_node();
    cluster.cli(&["disk", "remove", "node-1", "disk-1"]).unwrap();
    cluster.cli(&["disk", "create", "node-1", DISK, "--block", &node]).unwrap();
    kill_during_write(&cluster, &drive, volume(&cluster, 1));
    wait(|| cluster.engine("node-1").ok(), Option::is_none);
    assert!(is_claimed(drive.path()));

    create_node();
    cluster.start_node("node-1").unwrap();
    until_waiting(&cluster);
    drive.complete_stalled_writes();
    until(&cluster, "node-1", DISK, "Ready");
    cluster.wait_healthy("data", 1).unwrap();
    assert!(connect(&cluster, "data").read(0, MIB).unwrap() == mebibyte(1));
}

/// Like a data plane of version 0.2, fio takes no lock and no claim.
#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn rule_40_a_write_without_a_lock_delays_the_load_and_the_release_of_a_disk() {
    let drive = FaultyDrive::new(256);
    let cluster = LocalCluster::up(1).unwrap();
    drive.replace_disk_of(&cluster, "node-1");
    cluster.kill_node("node-1").unwrap();
    drive.stall_writes(true);
    let mut fio = Command::new("fio");
    fio.args([
        "--name=late",
        "--thread",
        "--ioengine=io_uring",
        "--direct=1",
        "--rw=write",
        "--offset=128M",
        "--size=4k",
    ]);
    let mut fio = fio.args(["--filename", drive.path()]).stdout(Stdio::null()).spawn().unwrap();
    wait(|| drive.stalled_writes(), |count| *count > 0);
    drive.stall_writes(false);
    fio.kill().unwrap();
    fio.wait().unwrap();
    cluster.start_node("node-1").unwrap();
    until_waiting(&cluster);

    // The data plane also protects itself, as it must under an agent of version 0.2.
    let bdev = json!({"name": "direct", "filename": drive.path(), "block_size": 4096});
    cluster.rpc("node-1", "bdev_uring_create", bdev).unwrap();
    assert_eq!(cluster.rpc("node-1", "bdev_lvol_get_lvstores", Value::Null).unwrap(), json!([]));
    let format = json!({"bdev_name": "direct", "lvs_name": "new"});
    assert!(cluster.rpc("node-1", "bdev_lvol_create_lvstore", format).is_err());
    cluster.rpc("node-1", "bdev_uring_delete", json!({"name": "direct"})).unwrap();

    assert!(cluster.cli(&["disk", "release", "node-1", DISK, "--timeout", "3"]).is_err());
    drive.complete_stalled_writes();
    until(&cluster, "node-1", DISK, "Released");
}
