//! A block device with bad sectors, writes that stall, and a write cache that it can lose. It needs root.
//!
//! A thread of the test serves the drive as a FUSE file, and a loop device makes that file a block device. The thread speaks
//! the kernel's protocol itself, so that it can complete requests out of order. Create the drive before the cluster, so that
//! it is dropped after the cluster.
//!
//! *Failures.* Functions panic on errors.
#![allow(clippy::unwrap_used, clippy::missing_panics_doc)]

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};

use nix::errno::Errno;
use tempfile::TempDir;

use crate::cluster::{LocalCluster, Random};
use crate::disks::run;

const SECTOR: usize = 512;
const BLOCK: usize = 4096;
/// The name of the FUSE file.
const FILE: &str = "drive";

/// The FUSE operations that a loop device needs.
mod opcode {
    pub const FORGET: u32 = 2;
    pub const GETATTR: u32 = 3;
    pub const OPEN: u32 = 14;
    pub const READ: u32 = 15;
    pub const WRITE: u32 = 16;
    pub const STATFS: u32 = 17;
    pub const RELEASE: u32 = 18;
    pub const FSYNC: u32 = 20;
    pub const INIT: u32 = 26;
    pub const INTERRUPT: u32 = 36;
    pub const BATCH_FORGET: u32 = 42;
    pub const FALLOCATE: u32 = 43;
}

/// The length of `fuse_in_header`, and also that of `fuse_write_in`.
const HEADER_BYTES: usize = 40;
/// The largest read or write, in pages of 4 KiB.
const PAGES_MAX: u32 = 256;
/// `FUSE_ASYNC_READ`, `FUSE_BIG_WRITES`, `FUSE_ASYNC_DIO` and `FUSE_MAX_PAGES`.
const FEATURES: u32 = 1 | 1 << 5 | 1 << 15 | 1 << 22;
const FOPEN_DIRECT_IO: u32 = 1;

/// Sectors by byte offset. A missing sector reads as zeroes.
type Sectors = BTreeMap<u64, [u8; SECTOR]>;

/// The contents of a drive at one moment.
#[derive(Debug, Clone)]
pub struct DriveImage(Sectors);

/// A write that the drive has received, but has neither applied nor completed.
#[derive(Debug)]
struct StalledWrite {
    unique: u64,
    range: Range<u64>,
    payload: Vec<u8>,
}

#[derive(Debug, Default)]
struct State {
    /// The FUSE channel, for replies.
    channel: Option<File>,
    stalls_writes: bool,
    stalled: Vec<StalledWrite>,
    sectors: Sectors,
    /// The durable content of the sectors that have changed since the last flush.
    durable: Sectors,
    bad: BTreeSet<u64>,
    /// A flush fails if an unflushed sector is filled with this byte.
    flush_trigger: Option<u8>,
    fails_next_flush: bool,
    fails_writes: bool,
    failed_reads: u64,
    failed_flushes: u64,
}

impl State {
    fn read(&mut self, range: Range<u64>) -> Option<Vec<u8>> {
        if self.bad.range(range.clone()).next().is_some() {
            self.failed_reads += 1;
            return None;
        }
        let mut data = vec![0; (range.end - range.start) as usize];
        for (offset, sector) in self.sectors.range(range.clone()) {
            data[(offset - range.start) as usize..][..SECTOR].copy_from_slice(sector);
        }
        Some(data)
    }

    /// Zeroes the range if `data` is empty.
    fn write(&mut self, range: Range<u64>, data: &[u8]) {
        self.bad.retain(|offset| !range.contains(offset));
        while let Some((&offset, &old)) = self.sectors.range(range.clone()).next() {
            self.sectors.remove(&offset);
            self.durable.entry(offset).or_insert(old);
        }
        for (offset, sector) in range.step_by(SECTOR).zip(data.as_chunks().0) {
            self.durable.entry(offset).or_insert([0; SECTOR]);
            self.sectors.insert(offset, *sector);
        }
    }

    fn flush(&mut self) -> bool {
        let durable = std::mem::take(&mut self.durable);
        let is_cached = |byte: &mut u8| durable.keys().any(|offset| self.sectors.get(offset) == Some(&[*byte; SECTOR]));
        let fails = self.flush_trigger.take_if(is_cached).is_some() || std::mem::take(&mut self.fails_next_flush);
        if fails {
            self.sectors.extend(durable);
            self.failed_flushes += 1;
        }
        !fails
    }

    /// Completes a request.
    fn reply(&mut self, unique: u64, result: Result<Vec<u8>, Errno>) {
        let error = result.as_ref().err().map_or(0, |errno| -(*errno as i32));
        let body = result.unwrap_or_default();
        let header = words(&[16 + body.len() as u32, error.cast_unsigned()]);
        if let Some(channel) = &mut self.channel {
            // The reply fails only if the kernel has aborted the request.
            let _ = channel.write(&[&header[..], &unique.to_ne_bytes(), &body].concat());
        }
    }

    /// Applies and completes a write.
    fn complete(&mut self, unique: u64, range: Range<u64>, payload: &[u8]) {
        self.write(range, payload);
        self.reply(unique, Ok(words(&[payload.len() as u32, 0])));
    }
}

fn words(numbers: &[u32]) -> Vec<u8> {
    numbers.iter().flat_map(|number| number.to_ne_bytes()).collect()
}

/// Returns the response to a request that does not depend on the contents of the drive.
fn describe(opcode: u32, size: u64) -> Result<Vec<u8>, Errno> {
    match opcode {
        opcode::INIT => {
            // Version 7.31, with up to 256 asynchronous requests.
            let [background, pages] = [256, PAGES_MAX as u16].map(u16::to_ne_bytes);
            let limits = words(&[PAGES_MAX * BLOCK as u32, 1]);
            Ok([&words(&[7, 31, 0, FEATURES])[..], &background, &background, &limits, &pages, &[0; 34]].concat())
        }
        opcode::GETATTR => {
            let [valid_seconds, inode, size] = [86_400, 1, size].map(u64::to_ne_bytes);
            let mode_and_links = words(&[0o100_600, 1]);
            Ok([&valid_seconds[..], &[0; 8], &inode, &size, &[0; 44], &mode_and_links, &[0; 20]].concat())
        }
        opcode::OPEN => Ok(words(&[0, 0, FOPEN_DIRECT_IO, 0])),
        // The block size becomes the discard granularity of the loop device.
        opcode::STATFS => Ok([&[0; 40][..], &words(&[SECTOR as u32, 255, SECTOR as u32]), &[0; 28]].concat()),
        opcode::RELEASE => Ok(Vec::new()),
        _ => Err(Errno::ENOSYS),
    }
}

/// Serves a FUSE file of `size` bytes until it is unmounted and closed.
fn serve(mut channel: File, size: u64, state: &Mutex<State>) {
    let mut buffer = vec![0; (PAGES_MAX as usize + 1) * BLOCK];
    loop {
        let length = match channel.read(&mut buffer) {
            Ok(length) => length,
            Err(error) if matches!(error.kind(), io::ErrorKind::Interrupted | io::ErrorKind::NotFound) => continue,
            Err(_) => return,
        };
        let word = |at: usize| u32::from_ne_bytes(*buffer[at..].first_chunk().unwrap());
        let long = |at: usize| u64::from_ne_bytes(*buffer[at..].first_chunk().unwrap());
        let opcode = word(4);
        let unique = long(8);
        // The arguments of reads, writes and discards begin with a file handle, an offset and a length.
        let range = || {
            let offset = long(HEADER_BYTES + 8);
            offset
                ..offset
                    + if opcode == opcode::FALLOCATE { long(HEADER_BYTES + 16) } else { word(HEADER_BYTES + 16).into() }
        };
        let mut state = state.lock().unwrap();
        let result = match opcode {
            opcode::FORGET | opcode::BATCH_FORGET | opcode::INTERRUPT => continue,
            opcode::READ => state.read(range()).ok_or(Errno::EIO),
            opcode::FSYNC => state.flush().then(Vec::new).ok_or(Errno::EIO),
            opcode::WRITE | opcode::FALLOCATE if state.fails_writes => Err(Errno::EIO),
            opcode::WRITE => {
                let payload = &buffer[2 * HEADER_BYTES..length];
                if state.stalls_writes {
                    state.stalled.push(StalledWrite { unique, range: range(), payload: payload.to_vec() });
                } else {
                    state.complete(unique, range(), payload);
                }
                continue;
            }
            opcode::FALLOCATE => {
                state.write(range(), &[]);
                Ok(Vec::new())
            }
            _ => describe(opcode, size),
        };
        state.reply(unique, result);
    }
}

/// The drive, which is removed when it is dropped.
#[derive(Debug)]
pub struct FaultyDrive {
    state: Arc<Mutex<State>>,
    device: String,

    directory: TempDir,
}

impl FaultyDrive {
    /// The name of the disk that [`Self::replace_disk_of`] creates.
    pub const DISK: &str = "faulty";

    /// Creates an empty drive of `mib` MiB.
    pub fn new(mib: u64) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join(FILE);
        File::create(&file).unwrap();
        let channel = File::options().read(true).write(true).open("/dev/fuse").unwrap();
        let mut mount = Command::new("mount");
        // The root of the file system is the file, and the channel is the standard input of the command.
        mount.args(["--internal-only", "-t", "fuse", "-o", "fd=0,rootmode=100600,user_id=0,group_id=0", "drive"]);
        let mut mount = mount.arg(&file).stdin(channel.try_clone().unwrap()).spawn().unwrap();
        assert!(mount.wait().unwrap().success(), "cannot mount a FUSE file system at {}", file.display());
        let state = Arc::new(Mutex::new(State { channel: channel.try_clone().ok(), ..State::default() }));
        let served = state.clone();
        std::thread::spawn(move || serve(channel, mib << 20, &served));
        let mut drive = Self { state, device: String::new(), directory };
        drive.device = run("losetup", &["--find", "--show", "--direct-io=on", file.to_str().unwrap()]);
        drive
    }

    /// Returns the path of the block device.
    pub fn path(&self) -> &str {
        &self.device
    }

    /// Makes the drive the only disk of a node that has no replicas yet.
    pub fn replace_disk_of(&self, cluster: &LocalCluster, node: &str) {
        cluster.cli(&["disk", "remove", node, "disk-1"]).unwrap();
        cluster.cli(&["disk", "create", node, Self::DISK, "--block", self.path()]).unwrap();
    }

    /// Makes the sector at a byte offset unreadable until it is written, zeroed or discarded.
    pub fn break_sector(&self, offset: u64) {
        self.state.lock().unwrap().bad.insert(offset);
    }

    /// Breaks a sector of every 4 KiB block that is filled with `byte`. There must be such a block.
    pub fn break_blocks_of(&self, byte: u8) {
        let mut state = self.state.lock().unwrap();
        let is_filled = |offset: u64| state.sectors.get(&offset) == Some(&[byte; SECTOR]);
        let blocks = state.sectors.keys().copied().filter(|offset| offset.is_multiple_of(BLOCK as u64));
        let found: Vec<u64> = blocks.filter(|at| (*at..at + BLOCK as u64).step_by(SECTOR).all(is_filled)).collect();
        assert!(!found.is_empty(), "no block of the drive is filled with {byte:#x}");
        state.bad.extend(found);
    }

    /// Fails the next flush of a sector that is filled with `byte`. All unflushed writes are then lost.
    pub fn fail_flush_of(&self, byte: u8) {
        self.state.lock().unwrap().flush_trigger = Some(byte);
    }

    /// Breaks about `count` sectors, which are spread evenly over those that hold data or metadata.
    pub fn break_used_sectors(&self, count: usize) {
        let mut state = self.state.lock().unwrap();
        let found: Vec<u64> = state.sectors.keys().copied().step_by(state.sectors.len() / count + 1).collect();
        state.bad.extend(found);
    }

    /// Fails the next flush. All unflushed writes are then lost.
    pub fn fail_next_flush(&self) {
        self.state.lock().unwrap().fails_next_flush = true;
    }

    /// Cancels [`Self::fail_next_flush`], and returns whether the drive was still waiting for a flush.
    pub fn cancel_flush_failure(&self) -> bool {
        std::mem::take(&mut self.state.lock().unwrap().fails_next_flush)
    }

    /// Sets whether new writes stall until [`Self::complete_stalled_writes`]. Other requests overtake them, and
    /// they outlive the process that issued them.
    pub fn stall_writes(&self, stalls: bool) {
        self.state.lock().unwrap().stalls_writes = stalls;
    }

    /// Returns the number of writes that are stalled now.
    pub fn stalled_writes(&self) -> usize {
        self.state.lock().unwrap().stalled.len()
    }

    /// Applies and completes the stalled writes, and stalls no more.
    pub fn complete_stalled_writes(&self) {
        let mut state = self.state.lock().unwrap();
        state.stalls_writes = false;
        for StalledWrite { unique, range, payload } in std::mem::take(&mut state.stalled) {
            state.complete(unique, range, &payload);
        }
    }

    /// Loses a random part of the unflushed sectors, including those of stalled writes, and returns their number.
    pub fn cut_power(&self, random: &mut Random) -> usize {
        self.complete_stalled_writes();
        let percent = [5, 30, 70, 100][random.below(4) as usize];
        let unit = [SECTOR, BLOCK, 32 * BLOCK][random.below(3) as usize] as u64;
        let salt = random.below(u64::MAX);
        let mut state = self.state.lock().unwrap();
        let mut lost = std::mem::take(&mut state.durable);
        lost.retain(|offset, _| Random::new(salt ^ (offset / unit)).below(100) < percent);
        let count = lost.len();
        state.sectors.extend(lost);
        count
    }

    /// Lets `edit` change the first sector of each 4 KiB block that was written, without any error being reported.
    pub fn corrupt(&self, mut edit: impl FnMut(&mut [u8; SECTOR])) {
        let mut state = self.state.lock().unwrap();
        let firsts = state.sectors.iter_mut().filter(|(offset, _)| offset.is_multiple_of(BLOCK as u64));
        firsts.for_each(|(_, sector)| edit(sector));
    }

    /// Returns the contents, including unflushed writes.
    pub fn image(&self) -> DriveImage {
        DriveImage(self.state.lock().unwrap().sectors.clone())
    }

    /// Replaces the contents. No process may be using the drive.
    pub fn restore(&self, image: DriveImage) {
        let mut state = self.state.lock().unwrap();
        state.sectors = image.0;
        state.durable.clear();
    }

    /// Writes the contents to a sparse file of `bytes` bytes.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save(&self, path: &Path, bytes: u64) -> io::Result<()> {
        let file = File::create(path)?;
        file.set_len(bytes)?;
        self.state.lock().unwrap().sectors.iter().try_for_each(|(offset, sector)| file.write_all_at(sector, *offset))
    }

    /// Sets whether all writes and discards fail, as on a worn-out SSD.
    pub fn fail_writes(&self, fails: bool) {
        self.state.lock().unwrap().fails_writes = fails;
    }

    /// Returns the number of sectors that are unreadable now.
    pub fn bad_sectors(&self) -> usize {
        self.state.lock().unwrap().bad.len()
    }

    /// Returns the number of reads that have failed.
    pub fn failed_reads(&self) -> u64 {
        self.state.lock().unwrap().failed_reads
    }

    /// Returns the number of flushes that have failed.
    pub fn failed_flushes(&self) -> u64 {
        self.state.lock().unwrap().failed_flushes
    }
}

impl Drop for FaultyDrive {
    fn drop(&mut self) {
        self.complete_stalled_writes();
        let _ = Command::new("losetup").args(["--detach", &self.device]).output();
        let _ = Command::new("umount").arg("--lazy").arg(self.directory.path().join(FILE)).output();
    }
}
