//! Bad sectors as the control plane sees them: error counts, scheduling, and the agent's own reads (rule 35).

use e2e::cluster::LocalCluster;
use e2e::disks::{MIB, connect, fill, mebibyte, show, until, until_status};
use e2e::faulty_drive::FaultyDrive;
use nix::sys::signal::Signal;
use nix::unistd::Pid;

const NODE: &str = "node-1";
const DISK: &str = FaultyDrive::DISK;

fn cluster_on(drive: &FaultyDrive) -> LocalCluster {
    let cluster = LocalCluster::up_with(1, &["--disk-size", "256MiB"]).unwrap();
    drive.replace_disk_of(&cluster, NODE);
    cluster.cli(&["volume", "create", "data", "--size", "16MiB", "--replicas", "1"]).unwrap();
    let mut host = connect(&cluster, "data");
    assert_eq!(fill(&mut host, 0..1, 0x77), None);
    host.flush().unwrap();
    cluster
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn a_disk_with_many_bad_sectors_gets_no_replicas_until_its_errors_are_cleared() {
    let drive = FaultyDrive::new(256);
    let cluster = cluster_on(&drive);
    let mut host = connect(&cluster, "data");
    drive.break_blocks_of(0x77);
    (0..20).for_each(|_| assert!(host.read(0, 1).is_err()));
    let disk = until_status(&cluster, NODE, DISK, |status| status["errors"]["reads"].as_u64() >= Some(20));
    assert_eq!(disk["status"]["errors"]["failing"], false);
    (0..20).for_each(|block| assert!(host.read(block * 10, 1).is_err()));
    until_status(&cluster, NODE, DISK, |status| status["errors"]["failing"] == true);
    drop(host);
    cluster.cli(&["volume", "detach", "data", "--yes"]).unwrap();

    cluster.cli(&["down"]).unwrap();
    cluster.up_again().unwrap();
    until(&cluster, NODE, DISK, "Ready");
    let create = || cluster.cli(&["volume", "create", "new", "--size", "16MiB", "--replicas", "1"]);
    assert!(format!("{:#}", create().unwrap_err()).contains("clear-errors"));
    assert_eq!(show(&cluster, NODE, DISK)["status"]["errors"]["failing"], true);
    cluster.cli(&["disk", "clear-errors", NODE, DISK]).unwrap();
    create().unwrap();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn a_disk_whose_first_sector_is_unreadable_stays_ready_and_is_not_formatted() {
    let drive = FaultyDrive::new(256);
    let cluster = cluster_on(&drive);
    cluster.cli(&["volume", "detach", "data", "--yes"]).unwrap();
    drive.break_sector(0);
    let disk = until_status(&cluster, NODE, DISK, |status| status["errors"]["reads"].as_u64() >= Some(1));
    assert_eq!(disk["status"]["conditions"].to_string().matches("DeviceFailed").count(), 0, "{disk:#}");

    cluster.cli(&["disk", "release", NODE, DISK]).unwrap();
    drive.break_sector(0);
    let refused = cluster.cli(&["disk", "create", NODE, "again", "--block", drive.path()]).unwrap_err();
    assert!(format!("{refused:#}").contains("holds the lvstore"), "{refused:#}");
    cluster.cli(&["disk", "import", NODE, DISK, "--block", drive.path()]).unwrap();
    assert!(connect(&cluster, "data").read(0, MIB).unwrap() == mebibyte(0x77));
    assert_eq!(drive.bad_sectors(), 0);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn a_load_that_cannot_write_is_a_device_failure_and_is_retried() {
    let drive = FaultyDrive::new(256);
    let cluster = cluster_on(&drive);
    cluster.cli(&["volume", "detach", "data", "--yes"]).unwrap();
    drive.fail_writes(true);
    let file = std::fs::read(cluster.dir().join("nodes/node-1/agent/data-plane.pid")).unwrap();
    let data_plane: serde_json::Value = serde_json::from_slice(&file).unwrap();
    let pid = Pid::from_raw(data_plane["pid"].as_i64().unwrap().try_into().unwrap());
    LocalCluster::signal(&[pid], Signal::SIGKILL).unwrap();
    until_status(&cluster, NODE, DISK, |status| status["conditions"].to_string().contains("cannot load"));
    until(&cluster, NODE, DISK, "DeviceFailed");
    drive.fail_writes(false);
    until(&cluster, NODE, DISK, "Ready");
    assert!(connect(&cluster, "data").read(0, MIB).unwrap() == mebibyte(0x77));
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn rule_37_a_drive_that_fails_writes_blocks_no_deletion() {
    let drive = FaultyDrive::new(256);
    let cluster = LocalCluster::up_with(2, &["--disk-size", "256MiB"]).unwrap();
    drive.replace_disk_of(&cluster, NODE);
    cluster.cli(&["volume", "create", "data", "--size", "16MiB", "--replicas", "2"]).unwrap();
    drop(connect(&cluster, "data"));
    cluster.cli(&["snapshot", "create", "data", "--name", "old"]).unwrap();
    cluster.cli(&["volume", "detach", "data", "--yes"]).unwrap();
    drive.fail_writes(true);
    until(&cluster, NODE, DISK, "DeviceFailed");
    cluster.cli(&["snapshot", "delete", "data/old", "--yes"]).unwrap();
    cluster.cli(&["volume", "rm", "data", "--erase", "--yes"]).unwrap();
    cluster.cli(&["disk", "remove", NODE, DISK]).unwrap();
}
