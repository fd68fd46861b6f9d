//! Disks on file systems and block devices that fill up, grow and fail.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, symlink};
use std::process::Command;

use e2e::cluster::LocalCluster;
use e2e::disks::{MIB, Tmpfs, connect, fill, is_claimed, mebibyte, run, until, until_status};
use e2e::objects::{Objects, wait};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

/// The disk file and the agent's state share a file system, which is filled again before every operation.
#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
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
    on_full(&["volume", "rm", "unused", "--erase", "--yes"]);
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

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn rule_27_the_metadata_of_a_large_disk_file_does_not_fill_a_small_file_system() {
    let tmpfs = Tmpfs::mount(256);
    let cluster = LocalCluster::up(1).unwrap();
    let disk = tmpfs.path().join("disk");
    cluster.cli(&["disk", "create", "node-1", "large", "--file", disk.to_str().unwrap(), "--size", "1TiB"]).unwrap();
    until(&cluster, "node-1", "large", "Ready");
    assert!(fs::metadata(&disk).unwrap().blocks() / 2048 < 128);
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
#[ignore = "needs ADDAX_BIN_DIR and root"]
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

/// A loop device on a ramfs has neither discard nor Write Zeroes.
#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn formatting_and_freeing_discard_where_possible_and_never_write_zeroes() {
    for (medium, has_discard) in [(Tmpfs::mount(512), true), (Tmpfs::without_holes(), false)] {
        let backing = medium.path().join("drive");
        File::create(&backing).unwrap().set_len(256 << 20).unwrap();
        let device = Loop(run("losetup", &["--find", "--show", backing.to_str().unwrap()]));
        // The kernel counts Write Zeroes as a write.
        let written_mib = || {
            let statistics = fs::read_to_string(device.0.replace("/dev", "/sys/block") + "/stat").unwrap();
            statistics.split_whitespace().nth(6).unwrap().parse::<u64>().unwrap() / 2048
        };
        let allocated_mib = || fs::metadata(&backing).unwrap().blocks() / 2048;
        let cluster = LocalCluster::up(1).unwrap();
        cluster.cli(&["disk", "remove", "node-1", "disk-1"]).unwrap();
        let before = written_mib();
        cluster.cli(&["disk", "create", "node-1", "loop", "--block", &device.0]).unwrap();
        assert!(written_mib() - before < 64);

        cluster.cli(&["volume", "create", "data", "--size", "32MiB", "--replicas", "1"]).unwrap();
        let mut host = connect(&cluster, "data");
        assert_eq!(fill(&mut host, 0..32, 1), None);
        host.write_zeroes(1, 1).unwrap();
        assert!(host.read(0, 2).unwrap() == [[1; 4096], [0; 4096]].concat());
        host.flush().unwrap();
        let before = written_mib();
        let full = allocated_mib();
        host.deallocate(0, 32 * MIB).unwrap();
        wait(allocated_mib, |left| !has_discard || left + 16 < full);
        // A reused cluster shows none of its old data (holes, rule 5).
        host.write(0, &[2; 4096]).unwrap();
        assert!(host.read(1, MIB).unwrap() == mebibyte(0));
        assert!(written_mib() - before < 16);
    }
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn a_block_device_stays_claimed_while_the_agent_or_the_data_plane_restarts() {
    let backing = tempfile::NamedTempFile::new().unwrap();
    backing.as_file().set_len(256 << 20).unwrap();
    let parent = Loop(run("losetup", &["--find", "--show", "--partscan", backing.path().to_str().unwrap()]));
    // Without a partition table, both ends of the parent look empty.
    run("addpart", &[&parent.0, "1", "8192", "262144"]);
    let device = format!("{}p1", parent.0);
    let cluster = LocalCluster::up(1).unwrap();
    cluster.cli(&["disk", "create", "node-1", "part", "--block", &device]).unwrap();
    let refused = cluster.cli(&["disk", "create", "node-1", "parent", "--block", &parent.0]).unwrap_err();
    assert!(format!("{refused:#}").contains("DeviceInUse"), "{refused:#}");

    let agent = || cluster.processes_of_role("node-1", "agent");
    let openings = || {
        let log = fs::read_to_string(cluster.dir().join("log/node-1-agent.log")).unwrap();
        log.matches("the disk is ready disk=part").count()
    };
    for _ in 0..2 {
        let before = openings();
        LocalCluster::signal(&agent(), Signal::SIGKILL).unwrap();
        wait(agent, Vec::is_empty);
        assert!(is_claimed(&device));
        cluster.start_node("node-1").unwrap();
        wait(openings, |count| *count > before);

        LocalCluster::signal(&agent(), Signal::SIGSTOP).unwrap();
        LocalCluster::signal(&[cluster.engine("node-1").unwrap()], Signal::SIGKILL).unwrap();
        wait(|| cluster.rpc("node-1", "spdk_get_version", Value::Null).ok(), Option::is_none);
        assert!(is_claimed(&device));
        LocalCluster::signal(&agent(), Signal::SIGCONT).unwrap();
        wait(openings, |count| *count > before + 1);
    }
    cluster.cli(&["disk", "remove", "node-1", "part"]).unwrap();
    wait(|| is_claimed(&device), |is_claimed| !is_claimed);
}

/// The pattern is in a private directory, so that it can match only the devices of this test.
#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn rule_38_a_disk_selector_formats_only_the_free_devices_of_its_first_sight() {
    let directory = tempfile::tempdir().unwrap();
    let link = |name: &str| directory.path().join(format!("drive-{name}"));
    let attach = |name: &str, backing: &str| {
        let device = Loop(run("losetup", &["--find", "--show", backing]));
        symlink(&device.0, link(name)).unwrap();
        device
    };
    let drive = |name: &str, contents: &[u8]| {
        let backing = directory.path().join(name);
        fs::write(&backing, contents).unwrap();
        File::options().write(true).open(&backing).unwrap().set_len(128 << 20).unwrap();
        attach(name, backing.to_str().unwrap())
    };
    let _blank = drive("blank", b"");
    let _data = drive("data", b"precious");
    let open = drive("open", b"");
    let user = File::open(&open.0).unwrap();
    // A kubelet keeps a block volume open with a loop device.
    let volume = drive("volume", b"");
    let _holder = attach("holder", &volume.0);

    let cluster = LocalCluster::up(1).unwrap();
    let objects = Objects::of(&cluster.dir().join("kubeconfig")).unwrap();
    let selector = json!({"devices": [link("*")], "tags": ["fast"]});
    objects.create("configmaps/addax-disks", json!({"data": {"test": selector.to_string()}}));
    let listing = || {
        let output = cluster.command(&["disk", "ls", "--node", "node-1"]).unwrap().output().unwrap();
        String::from_utf8(output.stderr).unwrap()
    };
    let selected = || -> Vec<Value> {
        let mut disks = cluster.json(&["disk", "ls"]).unwrap().as_array().unwrap().clone();
        disks.retain(|disk| disk["spec"]["tags"] == json!(["fast"]));
        disks
    };
    let [first] = wait(selected, |disks| !disks.is_empty()).try_into().unwrap();
    let name = first["name"].as_str().unwrap();
    assert_eq!(first["spec"]["path"], json!(link("blank")));
    let uuid = until(&cluster, "node-1", name, "Ready")["status"]["diskUUID"].take();
    let reasons = listing();
    for expected in [
        "drive-data, because it holds data",
        "drive-open, because a process has it open",
        "drive-volume, because another block device is built on it",
        "drive-holder, because it is not a local drive",
    ] {
        assert!(reasons.contains(expected), "{expected} is missing in {reasons}");
    }

    // A device that appears or becomes free later waits for the printed command.
    drop(user);
    let _late = drive("late", b"");
    let waiting = wait(listing, |text| text.matches("needs a confirmation").count() == 2);
    assert_eq!(selected().len(), 1);
    let command = waiting.split('`').find(|part| part.starts_with("addax") && part.contains("drive-late")).unwrap();
    let status = cluster.command(&["status"]).unwrap().output().unwrap();
    let first = waiting.split('`').nth(1).unwrap();
    assert!(
        String::from_utf8(status.stdout).unwrap().contains(first),
        "the status has the command of the first device"
    );
    cluster.cli(&Vec::from_iter(command.split(' ').skip(1))).unwrap();

    objects.delete("configmaps/addax-disks");
    wait(listing, String::is_empty);
    assert_eq!(selected().len(), 2);
    for untouched in ["open", "volume"] {
        assert_eq!(fs::metadata(directory.path().join(untouched)).unwrap().blocks(), 0);
    }

    // A reinstalled node of a new cluster imports the disk.
    drop((objects, cluster));
    fs::remove_file(link("open")).unwrap();
    wait(|| ["blank", "late"].map(|name| is_claimed(link(name).to_str().unwrap())), |claims| *claims == [false; 2]);
    let cluster = LocalCluster::up(1).unwrap();
    let objects = Objects::of(&cluster.dir().join("kubeconfig")).unwrap();
    objects.create("configmaps/addax-disks", json!({"data": {"test": selector.to_string()}}));
    objects.until("nodes/node-1", json!({"status": {"diskStatus": {name: {"diskUUID": uuid}}}}));
    until(&cluster, "node-1", name, "Ready");
}
