//! One `addax-engine` process with a disk for each replica, and the volumes of all states on each disk.
//!
//! *Invariants.* A volume that a run would change into another state is created before the run and deleted after it.
//! Both happen outside the run, and the disks are flushed before it starts. Every run has a new mirror. The mirror has no
//! metadata area, because setting the write-intent bits would dominate a short run in every state.
//!
//! *Failures.* After an error, the testbed must be dropped. That stops the engine and detaches the loop devices.

use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use addax_hugepages::Buf;
use nix::fcntl::OFlag;
use nix::unistd::{Whence, lseek};
use serde_json::{Value, json};

use super::State;
use crate::access::{Access, Pattern};
use crate::bench::setup::{self, Format};
use crate::bench::target::{self, Memory, Side};
use crate::plane::process::{DataPlane, pin_process, spawn_on};

pub const VOLUME_BYTES: u64 = 256 << 20;
const BLOCK_BYTES: u32 = 4096;
const DISK_BYTES: u64 = 2 << 30;
/// Number of snapshots under the volume [`CHAIN`].
const SNAPSHOTS: u32 = 100;
/// Each snapshot above [`BASE`] changes one block in one of this many clusters.
const CLUSTERS_PER_CHANGE: u64 = 64;

/// The volume that is fully written.
const FULL: &str = "full";
/// A fully written snapshot.
const BASE: &str = "base";
/// The volume whose oldest snapshot is [`BASE`].
const CHAIN: &str = "chain";
/// The volume that exists for one run, and its snapshot.
const TEMPORARY: &str = "temporary";
const TEMPORARY_SNAPSHOT: &str = "temporary-snapshot";

/// Sparse files, and optionally a loop device for each of them.
pub(super) struct Disks {
    directory: PathBuf,
    count: u8,
    loop_devices: Vec<PathBuf>,
}

fn losetup(options: &[&str], path: &Path) -> Result<String, String> {
    let mut command = Command::new("losetup");
    command.args(options).arg(path).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    match spawn_on(None, command).and_then(Child::wait_with_output) {
        Ok(output) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned()),
        Ok(output) => Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
        Err(error) => Err(format!("cannot run losetup: {error}")),
    }
}

impl Disks {
    pub(super) fn create(directory: &Path, count: u8) -> Result<Self, String> {
        let disks = Self { directory: directory.to_owned(), count, loop_devices: Vec::new() };
        for path in (0..count).map(|disk| disks.file(disk)) {
            let created = File::create(&path).and_then(|file| file.set_len(DISK_BYTES));
            created.map_err(|e| format!("cannot create {}: {e}", path.display()))?;
        }
        Ok(disks)
    }

    /// Attaches the files with direct I/O, because the page cache would otherwise absorb the writes.
    pub(super) fn attach_loop_devices(&mut self) -> Result<(), String> {
        for disk in 0..self.count {
            let device = losetup(&["--find", "--show", "--direct-io=on", "--sector-size", "4096"], &self.file(disk))?;
            self.loop_devices.push(device.into());
        }
        Ok(())
    }

    fn file(&self, disk: u8) -> PathBuf {
        self.directory.join(format!("disk-{disk}"))
    }

    fn path(&self, disk: u8) -> PathBuf {
        self.loop_devices.get(usize::from(disk)).cloned().unwrap_or_else(|| self.file(disk))
    }

    /// Writes zeroes to the holes in the file of a loop device. Like a drive, the device then needs no allocation by a file
    /// system for a first write. The engine must not be writing to a hole.
    fn fill_holes(path: &Path) -> io::Result<()> {
        let file = File::options().write(true).custom_flags(OFlag::O_DIRECT.bits()).open(path)?;
        let mut buffer = Buf::alloc_unpooled(1 << 20);
        let zeroes = buffer.get_mut().unwrap_or_default();
        let seek = |from: u64, to| lseek(&file, from.cast_signed(), to).map_or(DISK_BYTES, i64::cast_unsigned);
        let mut hole = seek(0, Whence::SeekHole);
        while hole < DISK_BYTES {
            let end = seek(hole, Whence::SeekData);
            for at in (hole..end).step_by(zeroes.len()) {
                file.write_all_at(&zeroes[..zeroes.len().min((end - at) as usize)], at)?;
            }
            hole = seek(end, Whence::SeekHole);
        }
        Ok(())
    }

    /// Fills the files of loop devices, and writes back the file system's dirty pages and its journal.
    fn sync(&self) -> Result<(), String> {
        for path in (0..self.count).take(self.loop_devices.len()).map(|disk| self.file(disk)) {
            Self::fill_holes(&path).map_err(|e| format!("cannot fill {}: {e}", path.display()))?;
        }
        let synced = File::open(&self.directory).and_then(|directory| Ok(nix::unistd::syncfs(directory)?));
        synced.map_err(|e| format!("cannot sync the file system of {}: {e}", self.directory.display()))
    }
}

impl Drop for Disks {
    fn drop(&mut self) {
        for device in &self.loop_devices {
            if let Err(error) = losetup(&["--detach"], device) {
                eprintln!("warning: cannot detach {}: {error}", device.display());
            }
        }
    }
}

/// The use of a disk, as the mean over the replicas.
#[derive(Debug, Clone, Copy)]
pub(super) struct Usage {
    /// Data and metadata that the disk has received. Unmap and write-zeroes requests do not count.
    pub written_bytes: f64,
    pub allocated_bytes: f64,
}

/// See the module documentation.
pub(super) struct Testbed {
    engine: DataPlane,
    address: SocketAddr,
    format: Format,
    cpu: u32,
    /// This field is last, so that it is dropped after the engine has stopped.
    disks: Disks,
}

fn base_bdev(disk: u8) -> String {
    format!("disk{disk}")
}

fn lvstore(disk: u8) -> String {
    format!("lvstore{disk}")
}

fn lvol(disk: u8, name: &str) -> String {
    format!("{}/{name}", lvstore(disk))
}

impl Testbed {
    /// Starts the engine, and writes [`FULL`] and [`BASE`].
    pub(super) fn start(engine: &Path, disks: Disks, format: Format, cpu: u32) -> Result<Self, String> {
        let engine = Side::Addax(engine.to_owned()).start(&disks.directory, cpu, Memory::Ample { device_mib: 0 })?;
        let port = target::free_port()?;
        let testbed = Self { engine, address: SocketAddr::from(([127, 0, 0, 1], port)), format, cpu, disks };
        let count = testbed.disks.count;
        target::apply(&testbed.engine, &setup::empty_subsystem(port))?;
        testbed.on_disks(
            count,
            "bdev_uring_create",
            |disk| json!({"name": base_bdev(disk), "filename": testbed.disks.path(disk), "block_size": BLOCK_BYTES}),
        )?;
        testbed.on_disks(count, "bdev_lvol_create_lvstore", |disk| {
            format.lvstore(&base_bdev(disk), &lvstore(disk), "unmap")
        })?;
        testbed.disks.sync()?;
        for name in [FULL, CHAIN] {
            testbed.create(count, name)?;
            testbed
                .while_exported(count, name, || target::fill(testbed.address, VOLUME_BYTES, BLOCK_BYTES).map(drop))?;
        }
        testbed.snapshot(count, CHAIN, BASE)?;
        Ok(testbed)
    }

    /// Adds the snapshots between [`BASE`] and [`CHAIN`]. Most reads then pass through all of them.
    pub(super) fn extend_chain(&self) -> Result<(), String> {
        let count = self.disks.count;
        let changes = VOLUME_BYTES / self.format.cluster_bytes() / CLUSTERS_PER_CHANGE;
        let mut blocks = Access::new(Pattern::Randwrite, 0, 0, VOLUME_BYTES / u64::from(BLOCK_BYTES), 1);
        self.while_exported(count, CHAIN, || {
            let failed = |e: nvme_test_host::WireError| format!("cannot write between snapshots: {e}");
            let (_host, mut queue) = target::connect(self.address).map_err(failed)?;
            for number in 1..SNAPSHOTS {
                for _ in 0..changes {
                    queue.write(blocks.next().extent, 1, &[0xa5; BLOCK_BYTES as usize]).map_err(failed)?;
                }
                self.snapshot(count, CHAIN, &format!("snapshot-{number}"))?;
            }
            Ok(())
        })
    }

    /// Runs `load` against a volume in `state`. Returns its result, and the usage that it has added.
    pub(super) fn measure<T>(
        &self,
        state: State,
        replicas: u8,
        load: impl FnOnce(SocketAddr) -> Result<T, String>,
    ) -> Result<(T, Usage), String> {
        let name = match state {
            State::Full => FULL,
            State::Chain => CHAIN,
            State::Thin => {
                self.create(replicas, TEMPORARY)?;
                TEMPORARY
            }
            State::Clone | State::Snapshot => {
                let clone = |disk| json!({"snapshot_name": lvol(disk, BASE), "clone_name": TEMPORARY});
                self.on_disks(replicas, "bdev_lvol_clone", clone)?;
                TEMPORARY
            }
        };
        let measured = self.while_exported(replicas, name, || {
            if state == State::Snapshot {
                self.snapshot(replicas, TEMPORARY, TEMPORARY_SNAPSHOT)?;
            }
            target::flush(self.address)?;
            self.disks.sync()?;
            // io_uring workers do not keep the affinity of the thread that creates them.
            pin_process(self.engine.pid(), self.cpu);
            let before = self.usage(replicas)?;
            let result = load(self.address)?;
            // The count must include the writes that wait for a flush.
            target::flush(self.address)?;
            let after = self.usage(replicas)?;
            let written_bytes = after.written_bytes - before.written_bytes;
            let allocated_bytes = after.allocated_bytes - before.allocated_bytes;
            Ok((result, Usage { written_bytes, allocated_bytes }))
        })?;
        if name == TEMPORARY {
            self.delete(replicas, TEMPORARY)?;
        }
        if state == State::Snapshot {
            self.delete(replicas, TEMPORARY_SNAPSHOT)?;
        }
        Ok(measured)
    }

    /// Calls a method for each of the first `count` disks.
    fn on_disks(&self, count: u8, method: &str, params: impl Fn(u8) -> Value) -> Result<Vec<Value>, String> {
        (0..count).map(|disk| self.engine.call(method, &params(disk)).map_err(|e| e.to_string())).collect()
    }

    fn create(&self, replicas: u8, name: &str) -> Result<(), String> {
        let mib = VOLUME_BYTES >> 20;
        let params =
            |disk| json!({"lvs_name": lvstore(disk), "lvol_name": name, "size_in_mib": mib, "thin_provision": true});
        self.on_disks(replicas, "bdev_lvol_create", params).map(drop)
    }

    fn snapshot(&self, replicas: u8, name: &str, snapshot: &str) -> Result<(), String> {
        let params = |disk| json!({"lvol_name": lvol(disk, name), "snapshot_name": snapshot});
        self.on_disks(replicas, "bdev_lvol_snapshot", params).map(drop)
    }

    fn delete(&self, replicas: u8, name: &str) -> Result<(), String> {
        self.on_disks(replicas, "bdev_lvol_delete", |disk| json!({"name": lvol(disk, name)})).map(drop)
    }

    /// Runs `job` while a mirror of the lvols with this name is the namespace.
    fn while_exported<T>(
        &self,
        replicas: u8,
        name: &str,
        job: impl FnOnce() -> Result<T, String>,
    ) -> Result<T, String> {
        let legs: Vec<_> = (0..replicas).map(|disk| lvol(disk, name)).collect();
        let (add, remove) = setup::temporary_mirror(&legs, VOLUME_BYTES, BLOCK_BYTES);
        target::apply(&self.engine, &add)?;
        let result = job()?;
        target::apply(&self.engine, &remove)?;
        Ok(result)
    }

    fn usage(&self, replicas: u8) -> Result<Usage, String> {
        let statistics = self.on_disks(replicas, "bdev_get_iostat", |disk| json!({"names": [base_bdev(disk)]}))?;
        let stores = self.on_disks(replicas, "bdev_lvol_get_lvstores", |disk| json!({"lvs_name": lvstore(disk)}))?;
        let mean = |responses: &[Value], path: &str| {
            let sum: Option<f64> = responses.iter().map(|response| response.pointer(path)?.as_f64()).sum();
            sum.map(|sum| sum / f64::from(replicas)).ok_or_else(|| format!("the engine's response lacks {path}"))
        };
        let clusters = mean(&stores, "/0/total_data_clusters")? - mean(&stores, "/0/free_clusters")?;
        Ok(Usage {
            written_bytes: mean(&statistics, "/bdevs/0/bytes_written")?,
            allocated_bytes: clusters * self.format.cluster_bytes() as f64,
        })
    }
}
