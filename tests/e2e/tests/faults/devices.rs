//! Disks on file systems and block devices that fill up, grow and fail.

use std::process::Command;

use e2e::cluster::LocalCluster;
use e2e::disks::{MIB, Tmpfs, connect, fill, mebibyte, run, until, until_status};
use serde_json::json;

/// The disk file and the agent's state share a file system, which is filled again before every operation.
#[test]
fn rule_27_space_can_be_freed_on_a_full_file_system() {
    let tmpfs = Tmpfs::mount(48);
    let cluster = LocalCluster::up(1).unwrap();
    cluster.kill_node("node-1").unwrap();
    let state = cluster.dir().join("nodes/node-1/agent");
    run("mv", &[state.to_str().unwrap(), tmpfs.path().to_str().unwrap()]);
    std::os::unix::fs::symlink(tmpfs.path().join("agent"), &state).unwrap();
    cluster.up_again().unwrap();
    let disk = tmpfs.path().join("disk");
    cluster.cli(&["setting", "set", "storage-minimal-available-percentage", "0"]).unwrap();
    cluster.cli(&["disk", "disable", "node-1", "disk-1"]).unwrap();
    cluster.cli(&["disk", "create", "node-1", "small", "--file", disk.to_str().unwrap(), "--size", "256MiB"]).unwrap();
    for volume in ["data", "unused"] {
        cluster.cli(&["volume", "create", volume, "--size", "32MiB", "--replicas", "1"]).unwrap();
    }
    let mut host = connect(&cluster, "data");
    assert_eq!(fill(&mut host, 0..8, 1), None);
    cluster.cli(&["snapshot", "create", "data", "--name", "s"]).unwrap();
    assert_eq!(fill(&mut host, 0..4, 2), None);
    // The deletion of the snapshot has to fill the rest of this cluster.
    host.write(7 * MIB, &[3; 4096]).unwrap();

    tmpfs.fill();
    // A few clusters are preallocated.
    assert!(fill(&mut host, 16..20, 2).is_some());
    until_status(&cluster, "node-1", "small", |status| {
        status["fileSystem"] == json!({"size": 48 << 20, "available": 0}) && status["storageAvailable"] == 0
    });
    let on_full = |args: &[&str]| {
        tmpfs.fill();
        cluster.cli(args).unwrap();
    };
    on_full(&["snapshot", "delete", "s", "--yes"]);
    on_full(&["volume", "detach", "data", "--yes"]);
    tmpfs.fill();
    assert!(connect(&cluster, "unused").read(0, MIB).unwrap() == mebibyte(0));
    on_full(&["volume", "detach", "unused", "--yes"]);
    on_full(&["volume", "rm", "unused", "--yes"]);
    tmpfs.fill();
    cluster.kill_node("node-1").unwrap();
    cluster.up_again().unwrap();
    let mut host = connect(&cluster, "data");
    host.deallocate(0, 4 * MIB).unwrap();
    assert!(host.read(4 * MIB, MIB).unwrap() == mebibyte(1));

    tmpfs.free();
    assert_eq!(fill(&mut host, 16..24, 2), None);
    until(&cluster, "node-1", "small", "Ready");
}

/// A loop device that is writable and detached again when it is dropped.
struct Loop(String);

impl Drop for Loop {
    fn drop(&mut self) {
        let _ = Command::new("blockdev").args(["--setrw", &self.0]).status();
        let _ = Command::new("losetup").args(["--detach", &self.0]).output();
    }
}

/// No volume is attached, so only the health check can notice.
#[test]
fn rule_26_an_idle_block_device_grows_turns_read_only_and_shrinks() {
    let backing = tempfile::NamedTempFile::new().unwrap();
    backing.as_file().set_len(128 << 20).unwrap();
    let device = Loop(run("losetup", &["--find", "--show", backing.path().to_str().unwrap()]));
    let resize = |mib: u64| {
        backing.as_file().set_len(mib << 20).unwrap();
        run("losetup", &["--set-capacity", &device.0]);
    };
    let cluster = LocalCluster::up(1).unwrap();
    cluster.cli(&["disk", "create", "node-1", "loop", "--block", &device.0]).unwrap();

    resize(256);
    until_status(&cluster, "node-1", "loop", |status| status["storageMaximum"].as_u64() > Some(128 << 20));
    run("blockdev", &["--setro", &device.0]);
    until(&cluster, "node-1", "loop", "DeviceReadOnly");
    run("blockdev", &["--setrw", &device.0]);
    until(&cluster, "node-1", "loop", "Ready");
    resize(64);
    until(&cluster, "node-1", "loop", "DeviceOverwritten");
}
