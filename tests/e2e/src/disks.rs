//! Helpers for tests that watch and fill the disks of a local cluster. They panic on errors.
#![allow(clippy::unwrap_used, clippy::missing_panics_doc)]

use std::fs::{self, File};
use std::io::Write;
use std::ops::Range;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use nvme_wire::Status;
use serde_json::Value;

use crate::cluster::LocalCluster;
use crate::nvme_tcp::{HOST_NQN, Namespace, Refused};

/// The number of blocks in a mebibyte.
pub const MIB: u64 = 256;

/// Returns a disk's object, as `addax disk show` prints it.
pub fn show(cluster: &LocalCluster, node: &str, disk: &str) -> Value {
    cluster.json(&["disk", "show", node, disk]).unwrap()[0].take()
}

/// Returns the fingerprint that a rejected `addax disk create` has printed.
pub fn fingerprint(error: &str) -> String {
    let (_, rest) = error.rsplit_once("--confirm ").unwrap_or_else(|| panic!("there is no fingerprint in: {error}"));
    rest.chars().take_while(char::is_ascii_alphanumeric).collect()
}

/// Waits until the `Ready` condition of a disk has the given reason.
pub fn until(cluster: &LocalCluster, node: &str, disk: &str, reason: &str) -> Value {
    let is_it = |condition: &Value| condition["type"] == "Ready" && condition["reason"] == reason;
    until_status(cluster, node, disk, |status| status["conditions"].as_array().is_some_and(|all| all.iter().any(is_it)))
}

/// Waits until the status of a disk satisfies a condition.
pub fn until_status(cluster: &LocalCluster, node: &str, disk: &str, holds: impl Fn(&Value) -> bool) -> Value {
    let end = Instant::now() + Duration::from_secs(60);
    loop {
        let found = show(cluster, node, disk);
        if holds(&found["status"]) {
            return found;
        }
        assert!(Instant::now() < end, "{node}/{disk} never has the expected status: {found:#}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Returns the bytes that are allocated to each head and snapshot on a node whose lvol name satisfies the predicate, in
/// ascending order.
pub fn allocated(cluster: &LocalCluster, node: &str, is_counted: impl Fn(&str) -> bool) -> Vec<u64> {
    let [stores, lvols] =
        ["bdev_lvol_get_lvstores", "bdev_lvol_get_lvols"].map(|method| cluster.rpc(node, method, Value::Null).unwrap());
    let is_data = |lvol: &&Value| lvol["name"].as_str().is_some_and(|name| !name.contains("-meta") && is_counted(name));
    let bytes = |lvol: &Value| {
        let store = stores.as_array().unwrap().iter().find(|store| store["uuid"] == lvol["lvs"]["uuid"]).unwrap();
        lvol["num_allocated_clusters"].as_u64().unwrap() * store["cluster_size"].as_u64().unwrap()
    };
    let mut sizes: Vec<u64> = lvols.as_array().unwrap().iter().filter(is_data).map(bytes).collect();
    sizes.sort_unstable();
    sizes
}

/// Attaches a volume to `node-1` and connects to it without authentication.
pub fn connect(cluster: &LocalCluster, volume: &str) -> Namespace {
    let attached =
        cluster.json(&["volume", "attach", volume, "--node", "node-1", "--host-nqn", HOST_NQN, "--no-auth"]).unwrap();
    let port = attached[0]["trsvcid"].as_u64().unwrap();
    Namespace::connect(port.try_into().unwrap(), attached[0]["nqn"].as_str().unwrap(), 1).unwrap()
}

/// Returns a mebibyte filled with one byte value.
pub fn mebibyte(byte: u8) -> Vec<u8> {
    vec![byte; 1 << 20]
}

/// Writes mebibytes until one fails, which must be for lack of space. Returns the number of the one that failed.
pub fn fill(host: &mut Namespace, mut mebibytes: Range<u64>, byte: u8) -> Option<u64> {
    mebibytes.find(|mib| {
        let Err(error) = host.write(mib * MIB, &mebibyte(byte)) else { return false };
        assert!(error.downcast_ref().is_some_and(|Refused(status)| status.is(Status::CAPACITY_EXCEEDED)), "{error:#}");
        true
    })
}

/// Returns whether an open file has the exclusive claim on a block device.
pub fn is_claimed(device: &str) -> bool {
    use std::os::unix::fs::OpenOptionsExt;
    let opened = std::fs::File::options().read(true).custom_flags(nix::libc::O_EXCL).open(device);
    opened.is_err_and(|error| error.kind() == std::io::ErrorKind::ResourceBusy)
}

/// Runs a program that must succeed, and returns its output.
pub fn run(program: &str, args: &[&str]) -> String {
    let output = Command::new(program).args(args).output().unwrap();
    assert!(output.status.success(), "{program} {args:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Runs a shell script in a directory. Every command must succeed.
#[track_caller]
pub fn shell(directory: &Path, script: &str) {
    let script = format!("PATH=$PATH:/usr/sbin:/sbin\n{script}");
    let output = Command::new("sh").args(["-ec", &script]).current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

/// A tmpfs that is unmounted when it is dropped.
#[derive(Debug)]
pub struct Tmpfs(tempfile::TempDir);

impl Tmpfs {
    /// Mounts a file system of `mib` MiB. Needs root.
    pub fn mount(mib: u32) -> Self {
        Self::mount_as("tmpfs", &format!("size={mib}m"))
    }

    /// Mounts a ramfs instead, which cannot punch holes and has no size limit, so it must not be filled.
    pub fn without_holes() -> Self {
        Self::mount_as("ramfs", "rw")
    }

    fn mount_as(kind: &str, options: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        run("mount", &["-t", kind, "-o", options, "none", directory.path().to_str().unwrap()]);
        Self(directory)
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Takes all free space.
    pub fn fill(&self) {
        let mut filler = File::options().create(true).append(true).open(self.path().join("filler")).unwrap();
        let chunk = mebibyte(1);
        while filler.write_all(&chunk).is_ok() {}
    }

    /// Returns the space that [`Self::fill`] took.
    pub fn free(&self) {
        fs::remove_file(self.path().join("filler")).unwrap();
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(self.path()).status();
    }
}
