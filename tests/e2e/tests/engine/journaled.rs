//! The journal of an lvstore, checked with software that Addax did not write: upstream SPDK leaves the disk alone, and
//! QEMU records every write and flush that the engine sends to its disk.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use blobstore_format::check::{Kind as Finding, Severity, check};
use blobstore_format::image::{Image, Mode};
use e2e::lvol_plane::{Disk, Kind, Plane, STORE};
use e2e::spdk::tree;
use futures::executor::block_on;
use lvol_core::testing::Rng;
use lvol_core::testing::pattern::{self, Found, Tag};
use lvol_core::{Device, LoadOptions, MemoryDevice, NoHooks, Store};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

const BLOCK: usize = 4096;
const CLUSTER_BLOCKS: u64 = 32;
const VOLUME_MIB: u64 = 2;
const VOLUME_BLOCKS: u64 = VOLUME_MIB * 256;
const DISK_MIB: u64 = 12;
const HEAD: &str = "head";

/// The tag of each block of each lvol.
type Volumes = BTreeMap<String, Vec<Tag>>;

/// Formats the disk with a journal so short that it wraps around, and creates the head.
fn format(plane: &Plane) -> Result<Volumes> {
    plane.format_journaled(8)?;
    let head = json!({"lvs_name": STORE, "lvol_name": HEAD, "size_in_mib": VOLUME_MIB, "thin_provision": true});
    plane.rpc("bdev_lvol_create", head)?;
    Ok([(HEAD.to_owned(), vec![0; VOLUME_BLOCKS as usize])].into())
}

/// Writes to the head, trims and flushes it, and keeps its two latest snapshots. After each operation, `completed`
/// receives the expected content, and whether that must be durable.
fn run_workload(plane: &Plane, volumes: &mut Volumes, mut completed: impl FnMut(&Volumes, bool)) -> Result<()> {
    let mut rng = Rng::new(66);
    let mut tag = 0;
    for round in 0..10 {
        if round > 0 {
            let name = format!("snapshot-{round}");
            plane.rpc("bdev_lvol_snapshot", json!({"lvol_name": format!("{STORE}/{HEAD}"), "snapshot_name": name}))?;
            volumes.insert(name, volumes[HEAD].clone());
            completed(volumes, true);
        }
        if round > 2 {
            // This alternates between a snapshot whose child is the head and one whose child is a snapshot.
            let name = volumes.keys().nth(if round % 2 == 0 { 1 } else { 3 }).context("too few snapshots")?.clone();
            plane.rpc("bdev_lvol_delete", json!({"name": format!("{STORE}/{name}")}))?;
            volumes.remove(&name);
            completed(volumes, false);
        }
        plane.with_namespace(&format!("{STORE}/{HEAD}"), |host| {
            for _ in 0..100 {
                let choice = rng.below(10);
                let (first, count) = match choice {
                    0 => (0, 0),
                    1 => (rng.below(VOLUME_BLOCKS / CLUSTER_BLOCKS) * CLUSTER_BLOCKS, CLUSTER_BLOCKS),
                    2 => (rng.below(VOLUME_BLOCKS - 8), rng.range(1, 8)),
                    _ => (rng.below(VOLUME_BLOCKS - 3), rng.range(1, 3)),
                };
                tag += 1;
                match choice {
                    0 => host.flush()?,
                    1 | 2 => host.deallocate(first, count)?,
                    _ => host.write(first, &pattern::blocks(BLOCK, first, count, tag))?,
                }
                let head = volumes.get_mut(HEAD).context("no head")?;
                head[first as usize..][..count as usize].fill(if choice > 2 { tag } else { 0 });
                completed(volumes, choice == 0);
            }
            Ok(())
        })?;
    }
    Ok(())
}

/// Checks that every block of an lvol has its content from one of `states`.
fn check_lvol(name: &str, bytes: &[u8], states: &[&Volumes]) -> Result<()> {
    ensure!(bytes.len() == VOLUME_BLOCKS as usize * BLOCK, "{name} has {} bytes", bytes.len());
    for (block, bytes) in bytes.chunks(BLOCK).enumerate() {
        let found = pattern::read(bytes, block as u64);
        let mut allowed = states.iter().filter_map(|volumes| volumes.get(name)).map(|tags| Found::Tag(tags[block]));
        ensure!(allowed.any(|tag| tag == found), "block {block} of {name} is {found:?}");
    }
    Ok(())
}

#[test]
#[ignore = "needs SPDK_DIR"]
fn upstream_spdk_neither_opens_nor_changes_a_disk() {
    let disk = Disk::new(&tree(), BLOCK, DISK_MIB).unwrap();
    let plane = Plane::open(Kind::Addax, &disk).unwrap();
    let mut volumes = format(&plane).unwrap();
    run_workload(&plane, &mut volumes, |_, _| {}).unwrap();
    plane.kill();

    let before = fs::read(disk.image()).unwrap();
    let spdk = Plane::open(Kind::Spdk, &disk).unwrap();
    assert_eq!(spdk.rpc("bdev_lvol_get_lvstores", Value::Null).unwrap(), json!([]));
    spdk.close().unwrap();
    assert!(fs::read(disk.image()).unwrap() == before, "SPDK has changed the disk");

    let plane = Plane::open(Kind::Addax, &disk).unwrap();
    assert_eq!(plane.rpc("bdev_lvol_get_lvols", Value::Null).unwrap().as_array().unwrap().len(), volumes.len());
    for name in volumes.keys() {
        let bytes = plane.with_namespace(&format!("{STORE}/{name}"), |host| host.read(0, VOLUME_BLOCKS)).unwrap();
        check_lvol(name, &bytes, &[&volumes]).unwrap();
    }
    plane.close().unwrap();
}

/// One request in the log of QEMU's `blklogwrites`, which has the format of Linux's `dm-log-writes`.
enum Request {
    /// A discard counts as a write of zeroes.
    Write {
        offset: usize,
        data: Vec<u8>,
    },
    Flush,
}

/// A `qemu-storage-daemon` that is mounted over a disk file with FUSE, and logs its requests. This needs root.
struct Recorder {
    process: Child,
    log: PathBuf,
}

impl Recorder {
    const FLUSH: u64 = 1;
    const DISCARD: u64 = 4;

    fn start(disk: &Path) -> Result<Self> {
        let [data, log, ready] = ["data", "log", "pid"].map(|extension| disk.with_extension(extension));
        File::create(&data)?.set_len(DISK_MIB << 20)?;
        File::create(&log)?;
        let logging = format!("log-sector-size={BLOCK},log-super-update-interval=1");
        let process = Command::new("qemu-storage-daemon")
            .args(["--blockdev", &format!("file,node-name=data,filename={},discard=unmap", data.display())])
            .args(["--blockdev", &format!("file,node-name=log,filename={}", log.display())])
            .args(["--blockdev", &format!("blklogwrites,node-name=disk,file=data,log=log,{logging},discard=unmap")])
            .args(["--export", &format!("fuse,id=disk,node-name=disk,mountpoint={},writable=on", disk.display())])
            .arg("--pidfile")
            .arg(&ready)
            .spawn()
            .context("cannot start qemu-storage-daemon")?;
        let mut recorder = Self { process, log };
        let deadline = Instant::now() + Duration::from_secs(60);
        while !ready.exists() {
            let is_running = recorder.process.try_wait()?.is_none();
            ensure!(is_running && Instant::now() < deadline, "qemu-storage-daemon has not mounted the disk");
            std::thread::sleep(Duration::from_millis(20));
        }
        Self::serialize_writes(disk)?;
        Ok(recorder)
    }

    /// Makes the kernel send one write at a time. QEMU 7.2 reads all FUSE requests into one buffer, so a second write
    /// replaces the data of the first.
    fn serialize_writes(disk: &Path) -> Result<()> {
        let connection = nix::sys::stat::minor(fs::metadata(disk)?.dev());
        let connections = "/sys/fs/fuse/connections";
        let script = format!("mount -t fusectl none {connections}; echo 1 >{connections}/{connection}/max_background");
        let output = Command::new("unshare").args(["--mount", "sh", "-c", &script]).output()?;
        ensure!(output.status.success(), "cannot limit the FUSE connection: {output:?}");
        Ok(())
    }

    /// The number of requests that have been logged.
    fn count(&self) -> usize {
        let mut count = [0; 8];
        File::open(&self.log).unwrap().read_exact_at(&mut count, 16).unwrap();
        u64::from_le_bytes(count) as usize
    }

    fn requests(&self) -> Vec<Request> {
        let count = self.count();
        let log = fs::read(&self.log).unwrap();
        let mut at = BLOCK;
        let next = |_| {
            let field = |index: usize| u64::from_le_bytes(log[at + 8 * index..][..8].try_into().unwrap());
            let offset = field(0) as usize * BLOCK;
            let len = field(1) as usize * BLOCK;
            let flags = field(2);
            at += BLOCK;
            match flags {
                Self::FLUSH => Request::Flush,
                Self::DISCARD => Request::Write { offset, data: vec![0; len] },
                _ => {
                    at += len;
                    Request::Write { offset, data: log[at - len..at].to_vec() }
                }
            }
        };
        (0..count).map(next).collect()
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        // SIGKILL would leave the mount behind. Both calls fail only if the process has already exited.
        let _ = kill(Pid::from_raw(self.process.id().cast_signed()), Signal::SIGTERM);
        let _ = self.process.wait();
    }
}

/// Checks a disk after a crash, with the checker, the reader and the data plane's recovery. Its lvols must be those of one
/// of `states`.
fn check_crashed(disk: &[u8], states: &[&Volumes]) -> Result<()> {
    let report = check(disk)?;
    let mut findings = report.findings.iter().filter(|finding| finding.severity != Severity::Note);
    ensure!(findings.all(|finding| finding.kind == Finding::UnfinishedSnapshot), "{report}");
    let image = Image::open(disk, Mode::AsMarked)?;
    let mut names: Vec<&String> = image.lvols().map(|lvol| &lvol.names.name).collect();
    names.sort();
    ensure!(states.iter().any(|volumes| volumes.keys().eq(names.iter().copied())), "the lvols are {names:?}");

    let device = Rc::new(MemoryDevice::new(disk.len() as u64).with_write_cache());
    block_on(device.write(0, disk))?;
    let (store, loaded) = block_on(Store::load(device.clone(), Rc::new(NoHooks), LoadOptions::default(), &|_| {}))?;
    ensure!(loaded.damaged.is_empty() && store.lvols().len() == names.len(), "{loaded:?}");
    for lvol in image.lvols() {
        let name = &lvol.names.name;
        let mut bytes = vec![0; image.size(lvol) as usize];
        image.read(lvol.id, 0, &mut bytes, &())?;
        check_lvol(name, &bytes, states)?;
        let recovered = store.lvol(lvol.id).with_context(|| format!("recovery has lost {name}"))?;
        ensure!(block_on(recovered.read(0, bytes.len()))? == bytes, "recovery and the reader disagree about {name}");
    }
    block_on(store.unload())?;
    let report = check(&block_on(device.read(0, disk.len()))?[..])?;
    ensure!(report.is_clean(), "after recovery: {report}");
    Ok(())
}

/// The expected content after an operation.
struct Completed {
    /// The number of requests that the disk had received.
    requests: usize,
    volumes: Volumes,
    is_durable: bool,
}

#[test]
#[ignore = "needs minutes in QEMU"]
fn a_recorded_disk_is_consistent_at_every_flush_and_between_flushes() {
    let disk = Disk::new(Path::new(""), BLOCK, DISK_MIB).unwrap();
    let recorder = Recorder::start(&disk.image()).unwrap();
    let plane = Plane::open(Kind::Addax, &disk).unwrap();
    let mut volumes = format(&plane).unwrap();
    let mut history = Vec::new();
    let mut completed = |volumes: &Volumes, is_durable| {
        history.push(Completed { requests: recorder.count(), volumes: volumes.clone(), is_durable });
    };
    completed(&volumes, true);
    run_workload(&plane, &mut volumes, completed).unwrap();
    plane.close().unwrap();
    let requests = recorder.requests();

    // Returns the states that a crash after `count` requests may leave, from the latest one that satisfies `is_kept` to
    // that of the operation in flight.
    let allowed = |count: usize, is_kept: fn(&Completed) -> bool| -> Vec<&Volumes> {
        let done = history.partition_point(|state| state.requests <= count);
        let oldest = history[..done].iter().rposition(is_kept).unwrap();
        history[oldest..history.len().min(done + 1)].iter().map(|state| &state.volumes).collect()
    };
    let mut rng = Rng::new(66);
    let mut replayed = vec![0; (DISK_MIB << 20) as usize];
    let mut after_power_loss = replayed.clone();
    let mut flushes = 0;
    for (index, request) in requests.iter().enumerate() {
        match request {
            Request::Write { offset, data } => {
                replayed[*offset..][..data.len()].copy_from_slice(data);
                for (at, block) in (*offset..).step_by(BLOCK).zip(data.chunks(BLOCK)).filter(|_| rng.percent(70)) {
                    after_power_loss[at..][..BLOCK].copy_from_slice(block);
                }
            }
            Request::Flush => {
                if index >= history[0].requests {
                    flushes += 1;
                    let checked = check_crashed(&after_power_loss, &allowed(index, |state| state.is_durable));
                    checked.unwrap_or_else(|error| panic!("power loss before request {index}: {error:#}"));
                    let checked = check_crashed(&replayed, &allowed(index + 1, |_| true));
                    checked.unwrap_or_else(|error| panic!("crash after request {index}: {error:#}"));
                }
                after_power_loss.copy_from_slice(&replayed);
            }
        }
    }
    println!("checked {flushes} flushes among {} requests", requests.len());
    assert!(flushes >= 100, "the engine has sent only {flushes} flushes");
    assert!(fs::read(disk.image()).unwrap() == replayed, "the log does not reproduce the disk");
}
