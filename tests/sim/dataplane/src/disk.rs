//! The disk of a simulated machine, which fails as real drives do (rule 35).
//!
//! *What it is.* A [`DiskImage`] holds the contents, and survives process restarts and power losses. [`SimDisk`] is the
//! bdev through which one process accesses it. The seed decides whether the disk has Write Zeroes and discard, whether a
//! discard zeroes, and whether the disk is blank at first.
//!
//! *Cache loss.* A power loss or a failed flush drops the cache. Each 512-byte sector that was written since the last
//! flush then takes any of the values that it had since then, so writes may be lost, torn and reordered. As in Linux,
//! only one flush reports a loss, and it does so late. Flushes that complete meanwhile succeed without having any effect.
//!
//! *No cache.* On a disk without a volatile cache, a write is durable once it has ended. As with a real block device, the bdev
//! completes flushes itself (ADR 109).
//!
//! *Late writes.* A write, a Write Zeroes command or a discard takes effect when it is submitted or when it completes.
//! One that is still in the drive outlives its process, but not a power loss. As in the kernel, it keeps the lock of the
//! [`SimDisk`] through which it was submitted (rule 40).
//!
//! *Failures.* A disk may hang, fail a request ([`Failure`]), and have blocks with an unreadable sector or a flipped bit
//! until they are rewritten ([`Damage`]). [`crate::atlas`] decides which blocks may be damaged.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use blobstore_format::ReadAt;
use engine_bdev::{Bdev, BdevError, BdevInfo, Channel, Io, IoOp, IoTypes};
use engine_reactor::driver::{NANOS_PER_S, Nanos};
use engine_reactor::{Core, CoreId};
use mirror_sim::Rng;
use nvme_wire::Status;
use serde_json::Value;
use uuid::Uuid;

/// Block size in bytes.
pub const BLOCK_BYTES: usize = 4096;
/// The unit that the disk writes atomically, in bytes.
pub const SECTOR_BYTES: usize = 512;
/// Size of a disk in bytes.
pub const DISK_BYTES: u64 = 64 << 20;
/// Size of a disk in blocks.
pub const DISK_BLOCKS: u64 = DISK_BYTES / BLOCK_BYTES as u64;
/// Minimum and maximum I/O latency.
const LATENCY_NS: (Nanos, Nanos) = (15_000, 120_000);
/// Additional latency of a flush that reports a cache loss.
const FAILING_NS: Nanos = 400_000;

/// Percentage of the writes that take effect only when they complete.
const DEFERRED_PERCENT: u64 = 40;
const EBUSY: i32 = 16;

/// The content of a block.
pub type Block = Arc<[u8]>;

/// The failure of one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// A write fails, and only some of its sectors take effect.
    Write,
    /// A flush fails, and the cache is lost. Later flushes succeed.
    Flush,
    /// A flush fails for lack of space, and the cache is kept.
    NoSpace,
}

/// Damage to a block, which lasts until the block is rewritten.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Damage {
    Unreadable,
    FlippedBit,
}

/// Numbers of the faults and races that have occurred.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct FaultCounts {
    pub torn_blocks: u64,
    pub flipped_bits: u64,
    pub failed_reads: u64,
    pub failed_writes: u64,
    /// Flushes that failed and dropped the cache.
    pub failed_flushes: u64,
    /// Writes that took effect after their process was killed.
    pub late_writes: u64,
    /// Attempts to lock the disk that failed because of such a write.
    pub refused_locks: u64,
    /// Requests that were submitted while the disk was executing one of another reactor.
    pub cross_reactor_requests: u64,
}

impl std::ops::AddAssign for FaultCounts {
    fn add_assign(&mut self, other: Self) {
        self.torn_blocks += other.torn_blocks;
        self.flipped_bits += other.flipped_bits;
        self.failed_reads += other.failed_reads;
        self.failed_writes += other.failed_writes;
        self.failed_flushes += other.failed_flushes;
        self.late_writes += other.late_writes;
        self.refused_locks += other.refused_locks;
        self.cross_reactor_requests += other.cross_reactor_requests;
    }
}

/// A request that changes blocks.
#[derive(Debug)]
struct Change {
    op: IoOp,
    range: Range<u64>,
    data: Vec<u8>,
}

/// A request that the drive is executing.
#[derive(Debug)]
struct Request {
    /// The number of the [`SimDisk`] through which it was submitted.
    open: u64,
    reactor: CoreId,
    ends_at: Nanos,
    /// The change, unless it has already taken effect.
    deferred: Option<Change>,
}

#[derive(Debug)]
struct Medium {
    io_types: IoTypes,
    unmap_reads_zeroes: bool,
    /// The blocks that have been written.
    blocks: BTreeMap<u64, Block>,
    /// The content of all other blocks.
    initial: Block,
    /// Per block: its values since it was last durable, oldest first, each with the sequence number of the write.
    unflushed: BTreeMap<u64, Vec<(u64, Block)>>,
    unreadable: BTreeSet<u64>,
    /// Per damaged block: its other copy, which does not tear until the damaged block is durably rewritten.
    spared: BTreeMap<u64, u64>,
    writes: u64,
    /// Number of times that a [`SimDisk`] was created.
    opens: u64,
    /// The [`SimDisk`]s up to this number belong to processes that have ended.
    last_dead_open: u64,
    /// The requests in the drive, by sequence number.
    requests: BTreeMap<u64, Request>,
    submissions: u64,
    /// Additional latency of the next change.
    next_delay: Option<Nanos>,
    /// The lock is granted although it is held.
    grants_every_lock: bool,
    /// Whether the disk has received a write while a write of an earlier open could still reach it.
    was_written_early: bool,
    rng: Rng,
    hangs_until: Nanos,
    next_failure: Option<Failure>,
    /// Whether a flush has failed, but has not reported that yet.
    is_failing: bool,
    counts: FaultCounts,
    /// The disk acknowledges flushes without performing them.
    ignores_flushes: bool,
    has_cache: bool,
    /// Number of writes and flushes that the disk still receives before its power fails.
    cut_after: Option<u64>,
    /// Bytes per second, if the disk transfers the data of one request at a time.
    rate: Option<u64>,
    /// The time at which the queued transfers end, and the total duration of all transfers.
    busy_until: Nanos,
    busy_ns: Nanos,
}

/// The contents of a simulated disk.
#[derive(Debug, Clone)]
pub struct DiskImage(Arc<Mutex<Medium>>);

impl Medium {
    fn read(&self, lba: u64) -> Block {
        Arc::clone(self.blocks.get(&lba).unwrap_or(&self.initial))
    }

    /// Passes each part of a range of bytes to `put`, together with its position in the range.
    fn read_bytes(&self, offset: u64, length: usize, mut put: impl FnMut(&[u8], usize)) {
        let mut at = 0;
        while at < length {
            let position = offset + at as u64;
            let block = self.blocks.get(&(position / BLOCK_BYTES as u64)).unwrap_or(&self.initial);
            let rest = &block[position as usize % BLOCK_BYTES..];
            put(&rest[..rest.len().min(length - at)], at);
            at += rest.len();
        }
    }

    fn write(&mut self, lba: u64, block: Block) {
        self.writes += 1;
        let before = self.read(lba);
        self.unflushed.entry(lba).or_insert_with(|| vec![(0, before)]).push((self.writes, Arc::clone(&block)));
        self.blocks.insert(lba, block);
        self.unreadable.remove(&lba);
    }

    /// Makes the writes up to sequence number `upto` durable for the blocks in `range`.
    fn keep(&mut self, upto: u64, range: Range<u64>) {
        if self.ignores_flushes {
            return;
        }
        for (lba, versions) in self.unflushed.range_mut(range) {
            let last = versions.iter().rposition(|(write, _)| *write <= upto).unwrap_or(0);
            versions.drain(..last);
            if last > 0 {
                self.spared.remove(lba);
            }
        }
        self.unflushed.retain(|_, versions| versions.len() > 1);
    }

    /// Returns one of the versions of a block, or a mixture of their sectors.
    fn tear(&mut self, lba: u64, versions: &[Block]) -> Block {
        if self.rng.percent(30) || self.spared.values().any(|copy| *copy == lba) {
            return Arc::clone(&versions[self.rng.index(versions.len())]);
        }
        let mut torn = Vec::with_capacity(BLOCK_BYTES);
        for at in (0..BLOCK_BYTES).step_by(SECTOR_BYTES) {
            torn.extend_from_slice(&versions[self.rng.index(versions.len())][at..at + SECTOR_BYTES]);
        }
        let torn = torn.into();
        self.counts.torn_blocks += u64::from(!versions.contains(&torn));
        torn
    }

    fn drop_cache(&mut self) {
        for (lba, versions) in std::mem::take(&mut self.unflushed) {
            let versions: Vec<Block> = versions.into_iter().map(|(_, block)| block).collect();
            let kept = self.tear(lba, &versions);
            self.blocks.insert(lba, kept);
        }
    }

    fn fails_with(&mut self, failure: Failure) -> bool {
        self.next_failure.take_if(|next| *next == failure).is_some()
    }

    fn has_earlier_writer(&self, open: u64) -> bool {
        self.requests.values().any(|request| request.open != open && request.deferred.is_some())
    }

    /// Accepts a request. Returns its sequence number, its status so far, and its latency.
    fn submit(&mut self, open: u64, core: &Core, io: &Io) -> (u64, Status, Nanos) {
        let is_crossing = self.requests.values().any(|other| other.open == open && other.reactor != core.id());
        self.counts.cross_reactor_requests += u64::from(is_crossing);
        let mut latency = self.rng.range(LATENCY_NS.0, LATENCY_NS.1) + self.hangs_until.saturating_sub(core.now());
        if let Some(rate) = self.rate {
            let transfer = io.bytes() as u64 * NANOS_PER_S / rate;
            self.busy_until = self.busy_until.max(core.now()) + transfer;
            self.busy_ns += transfer;
            latency += self.busy_until - core.now();
        }
        let mut deferred = None;
        let mut status = Status::SUCCESS;
        if matches!(io.op, IoOp::Write { .. } | IoOp::WriteZeroes | IoOp::Unmap) {
            self.was_written_early |= !self.grants_every_lock && self.has_earlier_writer(open);
            let data = io.bufs.iter().map(|buf| buf.to_vec()).collect::<Vec<_>>().concat();
            let change = Change { op: io.op, range: io.lba..io.lba + io.blocks, data };
            let delay = self.next_delay.take();
            latency += delay.unwrap_or(0);
            if delay.is_some() || self.rng.percent(DEFERRED_PERCENT) {
                deferred = Some(change);
            } else {
                status = self.apply(change);
            }
        } else {
            status = self.start(io);
        }
        self.submissions += 1;
        let request = Request { open, reactor: core.id(), ends_at: core.now() + latency, deferred };
        self.requests.insert(self.submissions, request);
        (self.submissions, status, latency)
    }

    /// Ends a request, and returns the status of its change if that takes effect only now.
    fn complete(&mut self, number: u64) -> Option<Status> {
        let change = self.requests.remove(&number)?.deferred?;
        Some(self.apply(change))
    }

    /// Starts a request that changes no blocks.
    fn start(&mut self, io: &Io) -> Status {
        let range = io.lba..io.lba + io.blocks;
        match io.op {
            IoOp::Read if self.unreadable.range(range.clone()).next().is_some() => {
                self.counts.failed_reads += 1;
                return Status::UNRECOVERED_READ_ERROR;
            }
            IoOp::Read => {
                let mut offset = io.lba * BLOCK_BYTES as u64;
                for buf in &io.bufs {
                    self.read_bytes(offset, buf.len(), |part, at| buf.copy_from(part, at));
                    offset += buf.len() as u64;
                }
                assert!(offset <= range.end * BLOCK_BYTES as u64, "the buffers of a read exceed its blocks");
            }
            IoOp::Flush | IoOp::Reset => {}
            _ => return Status::INVALID_OPCODE.with_dnr(),
        }
        Status::SUCCESS
    }

    fn apply(&mut self, Change { op, range, data }: Change) -> Status {
        match op {
            IoOp::Write { .. } => {
                let fails = self.fails_with(Failure::Write);
                for (lba, block) in range.zip(data.chunks(BLOCK_BYTES)) {
                    if !fails {
                        self.write(lba, block.into());
                    } else if !self.unreadable.contains(&lba) && !self.spared.contains_key(&lba) {
                        let torn = self.tear(lba, &[self.read(lba), block.into()]);
                        self.write(lba, torn);
                    }
                }
                if fails {
                    self.counts.failed_writes += 1;
                    return Status::WRITE_FAULT;
                }
            }
            IoOp::Unmap if self.io_types.unmap && !self.unmap_reads_zeroes => {}
            IoOp::Unmap if self.io_types.unmap => self.zero(range),
            IoOp::WriteZeroes if self.io_types.write_zeroes => self.zero(range),
            _ => return Status::INVALID_OPCODE.with_dnr(),
        }
        Status::SUCCESS
    }

    fn zero(&mut self, range: Range<u64>) {
        let zeroes: Block = Arc::new([0; BLOCK_BYTES]);
        range.for_each(|lba| self.write(lba, Arc::clone(&zeroes)));
    }

    /// Performs a flush, or the flush that is part of a write with forced unit access. Returns `None` if the flush fails, and
    /// must be completed with [`Self::report_cache_loss`].
    fn flush(&mut self, upto: u64, range: Range<u64>) -> Option<Status> {
        if self.is_failing {
            return Some(Status::SUCCESS);
        }
        if self.fails_with(Failure::NoSpace) {
            return Some(Status::CAPACITY_EXCEEDED);
        }
        if self.fails_with(Failure::Flush) {
            self.is_failing = true;
            return None;
        }
        self.keep(upto, range);
        Some(Status::SUCCESS)
    }

    fn report_cache_loss(&mut self) -> Status {
        if std::mem::take(&mut self.is_failing) {
            self.counts.failed_flushes += 1;
            self.drop_cache();
        }
        Status::INTERNAL_ERROR
    }
}

impl DiskImage {
    /// Creates a disk whose features, latencies and losses are generated from `seed`.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut rng = Rng::salted(seed);
        let unmap = rng.percent(60);
        let write_zeroes = rng.percent(50);
        let is_blank = rng.percent(25);
        Self(Arc::new(Mutex::new(Medium {
            io_types: IoTypes { unmap, write_zeroes, flush: true, reset: true, ..IoTypes::READ_WRITE },
            unmap_reads_zeroes: unmap && rng.percent(50),
            blocks: BTreeMap::new(),
            initial: (0..BLOCK_BYTES).map(|_| if is_blank { 0 } else { rng.draw() as u8 }).collect(),
            unflushed: BTreeMap::new(),
            unreadable: BTreeSet::new(),
            spared: BTreeMap::new(),
            writes: 0,
            opens: 0,
            last_dead_open: 0,
            requests: BTreeMap::new(),
            submissions: 0,
            next_delay: None,
            grants_every_lock: false,
            was_written_early: false,
            rng,
            hangs_until: 0,
            next_failure: None,
            is_failing: false,
            counts: FaultCounts::default(),
            ignores_flushes: false,
            has_cache: true,
            cut_after: None,
            rate: None,
            busy_until: 0,
            busy_ns: 0,
        })))
    }

    fn lock(&self) -> MutexGuard<'_, Medium> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ignores all further requests of the existing bdevs. Their changes that have not taken effect stay in the drive.
    pub fn disconnect(&self) {
        let mut medium = self.lock();
        medium.last_dead_open = medium.opens;
        medium.next_delay = None;
        // The kernel keeps an error that it has not reported for the next process.
        if std::mem::take(&mut medium.is_failing) {
            medium.next_failure = Some(Failure::Flush);
        }
        medium.requests.retain(|_, request| request.deferred.is_some());
    }

    /// Completes the writes that killed processes have left in the drive, each at its time.
    pub async fn complete_late_writes(self, core: Core) {
        loop {
            let next = {
                let mut medium = self.lock();
                if !medium.has_cache {
                    medium.keep(u64::MAX, 0..DISK_BLOCKS);
                }
                let late = medium.requests.iter().filter(|(_, request)| request.open <= medium.last_dead_open);
                late.map(|(number, request)| (request.ends_at, *number)).min()
            };
            let Some((ends_at, number)) = next else { return };
            core.sleep(ends_at.saturating_sub(core.now())).await;
            let mut medium = self.lock();
            let has_taken_effect = medium.complete(number).is_some();
            medium.counts.late_writes += u64::from(has_taken_effect);
        }
    }

    /// Makes the next write, Write Zeroes command or discard take `delay` longer, and waits for it for at most `limit`.
    pub async fn stall_next_write(&self, core: &Core, delay: Nanos, limit: Nanos) {
        const POLLS: u64 = 50;
        self.lock().next_delay = Some(delay);
        for _ in 0..POLLS {
            core.sleep(limit / POLLS).await;
            if self.lock().next_delay.is_none() {
                return;
            }
        }
    }

    /// Whether a write is in the drive that has not taken effect yet.
    #[must_use]
    pub fn has_pending_write(&self) -> bool {
        self.lock().requests.values().any(|request| request.deferred.is_some())
    }

    /// Whether the disk has received a write while a write of an earlier open could still reach it (rule 40).
    #[must_use]
    pub fn was_written_early(&self) -> bool {
        self.lock().was_written_early
    }

    /// Makes the disk grant its lock while writes of an earlier open are in flight.
    pub fn grant_every_lock(&self) {
        self.lock().grants_every_lock = true;
    }

    /// Simulates a power loss.
    pub fn lose_power(&self) {
        let mut medium = self.lock();
        medium.cut_after = None;
        medium.is_failing = false;
        medium.requests.clear();
        medium.drop_cache();
    }

    /// Stops the disk during the `count`th write or flush from now. It responds again after [`Self::lose_power`].
    pub fn cut_after(&self, count: u64) {
        self.lock().cut_after = Some(count);
    }

    /// Whether the disk has stopped because of [`Self::cut_after`].
    #[must_use]
    pub fn is_cut(&self) -> bool {
        self.lock().cut_after == Some(0)
    }

    /// Fails the next request to which the failure applies.
    pub fn fail_next(&self, failure: Failure) {
        self.lock().next_failure = Some(failure);
    }

    /// Damages a block. If the block has another copy on this disk, that copy stays intact until the damage is repaired.
    pub fn damage(&self, lba: u64, damage: Damage, duplicate: Option<u64>) {
        let mut medium = self.lock();
        medium.spared.extend(duplicate.map(|copy| (lba, copy)));
        if damage == Damage::Unreadable {
            medium.unreadable.insert(lba);
        } else {
            let mut block = medium.read(lba).to_vec();
            let bit = medium.rng.index(8 * BLOCK_BYTES);
            block[bit / 8] ^= 1 << (bit % 8);
            medium.blocks.insert(lba, block.into());
            medium.counts.flipped_bits += 1;
        }
    }

    /// Returns the content of a block, if it is durable and readable.
    #[must_use]
    pub fn durable(&self, lba: u64) -> Option<Block> {
        let medium = self.lock();
        (!medium.unflushed.contains_key(&lba) && !medium.unreadable.contains(&lba)).then(|| medium.read(lba))
    }

    /// Whether a block has ever been written.
    #[must_use]
    pub fn is_written(&self, lba: u64) -> bool {
        self.lock().blocks.contains_key(&lba)
    }

    /// Returns the written blocks whose content matches.
    pub fn find(&self, mut matches: impl FnMut(&[u8]) -> bool) -> Vec<u64> {
        self.lock().blocks.iter().filter(|(_, block)| matches(block)).map(|(lba, _)| *lba).collect()
    }

    /// Zeroes blocks durably, as another program would.
    pub fn wipe(&self, range: Range<u64>) {
        let mut medium = self.lock();
        medium.zero(range.clone());
        medium.keep(u64::MAX, range);
    }

    #[must_use]
    pub fn counts(&self) -> FaultCounts {
        self.lock().counts
    }

    /// Makes the disk ignore all further flushes.
    pub fn ignore_flushes(&self) {
        self.lock().ignores_flushes = true;
    }

    /// Makes the disk report that it has no volatile cache. That is true unless it [ignores flushes](Self::ignore_flushes).
    pub fn remove_cache(&self) {
        self.lock().has_cache = false;
    }

    /// Whether the disk reports a volatile cache.
    #[must_use]
    pub fn has_cache(&self) -> bool {
        self.lock().has_cache
    }

    /// Limits the disk to `rate` bytes per second.
    pub fn limit_rate(&self, rate: u64) {
        self.lock().rate = Some(rate);
    }

    /// Returns the total time for which the disk has been transferring data at its limited rate.
    #[must_use]
    pub fn busy_ns(&self, now: Nanos) -> Nanos {
        let medium = self.lock();
        medium.busy_ns - medium.busy_until.saturating_sub(now)
    }

    /// Delays all I/O until `at`.
    pub fn hang_until(&self, at: Nanos) {
        self.lock().hangs_until = at;
    }
}

/// The simulator's own view, in which every block is readable.
impl ReadAt for DiskImage {
    fn size(&self) -> u64 {
        DISK_BYTES
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> std::io::Result<()> {
        self.lock().read_bytes(offset, buf.len(), |part, at| buf[at..at + part.len()].copy_from_slice(part));
        Ok(())
    }
}

/// The bdev through which a process accesses a [`DiskImage`].
#[derive(Debug)]
pub struct SimDisk {
    info: BdevInfo,
    /// Whether the disk had no earlier writes when it was opened. As with a file, only a new open can get the lock.
    has_lock: bool,
    channel: SimChannel,
}

impl SimDisk {
    /// Creates a device on a disk.
    #[must_use]
    pub fn new(name: &str, uuid: Uuid, disk_image: DiskImage) -> Self {
        let io_types = disk_image.lock().io_types;
        let info = BdevInfo {
            name: name.to_owned(),
            product_name: "Simulated disk",
            uuid,
            block_size: BLOCK_BYTES as u32,
            num_blocks: DISK_BLOCKS,
            physical_block_size: BLOCK_BYTES as u32,
            optimal_io_boundary: 0,
            io_types,
            write_cache: true,
        };
        let mut medium = disk_image.lock();
        medium.opens += 1;
        let open = medium.opens;
        let has_lock = medium.grants_every_lock || !medium.has_earlier_writer(open);
        drop(medium);
        Self { info, has_lock, channel: SimChannel { disk_image, open } }
    }

    /// Limits the device to the first `bytes` of its disk.
    #[must_use]
    pub fn truncated(mut self, bytes: u64) -> Self {
        self.info.num_blocks = DISK_BLOCKS.min(bytes / BLOCK_BYTES as u64);
        self
    }
}

impl Bdev for SimDisk {
    fn info(&self) -> BdevInfo {
        self.info.clone()
    }
    fn num_blocks(&self) -> u64 {
        self.info.num_blocks
    }
    fn open(&self, _core: &Core) -> Result<Rc<dyn Channel>, BdevError> {
        Ok(Rc::new(self.channel.clone()))
    }
    fn exclude_earlier_writers(&self) -> Result<(), BdevError> {
        if self.has_lock {
            return Ok(());
        }
        self.channel.disk_image.lock().counts.refused_locks += 1;
        Err(BdevError::Io {
            what: format!("cannot use {}", self.info.name),
            errno: EBUSY,
            source_text: "writes of an earlier process have not completed".to_owned(),
        })
    }
    fn unmap_reads_zeroes(&self) -> bool {
        self.channel.disk_image.lock().unmap_reads_zeroes
    }
    fn config(&self) -> Option<(&'static str, Value)> {
        None
    }
}

#[derive(Debug, Clone)]
struct SimChannel {
    disk_image: DiskImage,
    open: u64,
}

impl Channel for SimChannel {
    fn submit(&self, core: &Core, io: Io) {
        let disk_image = self.disk_image.clone();
        let mut medium = disk_image.lock();
        if medium.cut_after == Some(0) || self.open <= medium.last_dead_open {
            // The submitter would notice a dropped request.
            return std::mem::forget(io);
        }
        if io.op == IoOp::Flush && !medium.has_cache {
            drop(medium);
            return core.complete(io, Status::SUCCESS);
        }
        medium.cut_after = medium.cut_after.map(|left| left - u64::from(io.op != IoOp::Read));
        let (number, status, latency) = medium.submit(self.open, core, &io);
        let writes = medium.writes;
        drop(medium);
        let waiting = RefCell::new(Some(io));
        let answer = move |core: &Core| {
            let Some(io) = waiting.borrow_mut().take() else { return };
            let mut medium = disk_image.lock();
            let (status, writes) = medium.complete(number).map_or((status, writes), |status| (status, medium.writes));
            let status = match io.op {
                IoOp::Write { .. } | IoOp::WriteZeroes | IoOp::Unmap if !medium.has_cache => {
                    medium.keep(writes, io.lba..io.lba + io.blocks);
                    Some(status)
                }
                IoOp::Flush => medium.flush(writes, 0..DISK_BLOCKS),
                IoOp::Write { fua: true } if status.is_success() => medium.flush(writes, io.lba..io.lba + io.blocks),
                _ => Some(status),
            };
            drop(medium);
            if let Some(status) = status {
                return core.complete(io, status);
            }
            let disk_image = disk_image.clone();
            let waiting = RefCell::new(Some(io));
            let report = move |core: &Core| {
                let status = disk_image.lock().report_cache_loss();
                waiting.take().into_iter().for_each(|io| core.complete(io, status));
            };
            core.after(FAILING_NS, Rc::new(report));
        };
        core.after(latency, Rc::new(answer));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn block(byte: u8) -> Block {
        Arc::from(vec![byte; BLOCK_BYTES])
    }

    #[test]
    fn power_takes_only_what_was_not_flushed() {
        let mut kept = BTreeSet::new();
        for seed in 0..64 {
            let disk_image = DiskImage::new(seed);
            let mut medium = disk_image.lock();
            medium.write(1, block(1));
            medium.write(2, block(2));
            let flushed = medium.writes;
            medium.write(1, block(3));
            medium.write(1, block(4));
            medium.keep(flushed, 0..u64::MAX);
            drop(medium);
            disk_image.lose_power();
            let medium = disk_image.lock();
            assert_eq!(medium.read(2)[0], 2);
            kept.insert(medium.read(1)[0]);
        }
        assert_eq!(kept, [1, 3, 4].into(), "each version since the flush is possible, and nothing older");
    }

    #[test]
    fn a_failed_flush_tears_blocks_except_the_last_copy_of_a_page() {
        let mut torn = BTreeSet::new();
        for seed in 0..16 {
            let disk_image = DiskImage::new(seed);
            disk_image.wipe(0..3);
            disk_image.damage(0, Damage::Unreadable, Some(1));
            disk_image.fail_next(Failure::Flush);
            let mut medium = disk_image.lock();
            (0..3).for_each(|lba| medium.write(lba, block(1)));
            assert_eq!(medium.flush(u64::MAX, 0..3), None);
            assert_eq!(medium.flush(u64::MAX, 0..3), Some(Status::SUCCESS));
            assert!(!medium.report_cache_loss().is_success());
            assert_eq!(medium.flush(u64::MAX, 0..3), Some(Status::SUCCESS));
            torn.extend((0..3).filter(|lba| ![block(0), block(1)].contains(&medium.read(*lba))));
        }
        assert_eq!(torn, [0, 2].into());
    }
}
