//! The block device (bdev) layer.
//!
//! A [`Bdev`] can be shared between cores. It describes the device and opens a [`Channel`] on a core with
//! [`Bdev::open`]. A channel belongs to its core and accepts [`Io`]s. The submitter supplies a sink and a tag. The
//! device returns the `Io` through [`Core::complete`], and the core's loop notifies the sink. I/O needs no boxed future
//! and no allocation.
//!
//! *Flow.* submitter → [`Chan::submit`] (QoS, bounds and support checks, statistics, emulation) → [`Channel::submit`] →
//! … → [`Core::complete`] → [`IoSink::io_done`].
//!
//! *Invariants.* Each submitted `Io` completes exactly once, regardless of what happens to the device. The total length
//! of its buffers is a multiple of the block size. A channel that its owner has dropped still completes the I/O that it
//! accepted.
//!
//! *Failures.* Errors are NVMe statuses, and those of a remote drive pass through unchanged. A device that is out of
//! resources queues the I/O, bounded by the queue depths of the upper layers. It never fails an I/O for lack of memory.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod activity;
pub mod awaited;
pub mod claim;
pub mod delay;
pub mod error;
pub mod hash;
mod holes;
pub mod injected;
pub mod lanes;
mod large_blocks;
pub mod malloc;
pub mod null;
pub mod qos;
pub mod registry;
pub mod remote;
pub mod stats;
pub mod uring;

use std::any::Any;
use std::fmt::Debug;
use std::rc::Rc;
use std::sync::Arc;

use addax_hugepages::{Buf, BufPool, BufSlice};
use engine_reactor::completion::Completable;
pub use engine_reactor::completion::{CommandId, IoSink, IoStatus};
pub use engine_reactor::disk::Bufs;
use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use engine_reactor::{Core, CoreId};
use mirror_core::write_table::{Note, SEAL_WORDS, TABLE_WORDS};
use nvme_wire::Status;
use serde_json::Value;
use stats::CoreIoStats;
pub use stats::IoStats;
use uuid::Uuid;

/// Clones the buffer handles so that another I/O can use the same data. Optimized for the common case of a single
/// buffer.
#[must_use]
pub fn share(bufs: &Bufs) -> Bufs {
    match bufs.as_slice() {
        [one] => smallvec::smallvec![one.clone()],
        _ => bufs.clone(),
    }
}

/// Returns an aligned buffer without waiting. No quota limits in-capsule data, so its copies leave half of the few large
/// buffers to other I/O, even if they wait for a hung device.
pub fn buffer_for_copy(pool: &BufPool, bytes: usize) -> Buf {
    let is_limited = pool.is_large(bytes) && bytes <= engine_rpc::nvme::IN_CAPSULE_BYTES as usize;
    let pooled = if is_limited && !can_spare(pool, bytes) { None } else { pool.take(bytes) };
    pooled.unwrap_or_else(|| Buf::alloc_unpooled(bytes))
}

/// Copies the buffers into one aligned buffer.
pub fn gather(core: &Core, bufs: &Bufs) -> BufSlice {
    let bytes = bufs.iter().map(|b| b.len()).sum();
    buffer_for_copy(core.pool(), bytes).gather(bufs)
}

/// Whether I/O that may wait indefinitely can have a pool buffer of this size. It leaves half of the pool to other I/O.
#[must_use]
pub fn can_spare(pool: &BufPool, bytes: usize) -> bool {
    pool.free(bytes) > pool.count(bytes) / 2
}

/// I/O operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IoOp {
    Read,
    /// Writes data. With `fua`, the data is durable before the write completes.
    Write {
        fua: bool,
    },
    /// Makes all previously completed I/O durable.
    Flush,
    /// Deallocates the range. It reads as zeroes afterwards if the device guarantees that.
    Unmap,
    WriteZeroes,
    /// Marks the range as lost. Reads of it fail with Unrecovered Read Error until it is written, zeroed or unmapped. The
    /// mark is durable after a flush. A device that cannot record it fails with Invalid Opcode and changes nothing.
    WriteUncorrectable,
    /// Hashes the range (see [`hash`]). The buffers are the output and the key.
    Hash,
    /// Fills the buffer with a map of the unallocated parts of the range (see [`nvme_wire::holes`]).
    MapHoles,
    /// Takes or seals the write table (see [`mirror_core::write_table`]). The range is the first block.
    WriteTable(TableCommand),
    /// Checks or computes the checksums of an lvol's range (see [`nvme_wire::checksums`]). New checksums are durable after a
    /// flush. Devices other than lvols fail with Invalid Opcode.
    ComputeChecksums {
        mode: nvme_wire::checksums::Mode,
    },
    /// Completes or aborts all I/O of this channel.
    Reset,
}

/// A command for a write table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TableCommand {
    /// Fills the buffer with the table.
    Take,
    /// Stores the seal in the buffer.
    Seal,
}

impl TableCommand {
    /// Returns the size of the command's buffer.
    #[must_use]
    pub fn bytes(self) -> usize {
        size_of::<u64>() * if self == Self::Take { TABLE_WORDS } else { SEAL_WORDS }
    }
}

/// Selects the I/O to abort and the status to complete it with.
#[derive(Debug, Clone, Copy)]
pub struct Withdrawal {
    /// `None` selects all I/O of the channel, including I/O that belongs to no command.
    pub queue: Option<u64>,
    /// Slot of the command to abort, even if it has started, provided that the device can abort it. `None` selects all
    /// I/O of the queue that has not started.
    pub slot: Option<u16>,
    pub status: IoStatus,
    /// Whether only I/O that the gate of a loading volume holds is selected.
    pub only_gated: bool,
}

impl Withdrawal {
    /// Selects all I/O of a channel that a gate holds. The status makes frontends retry it, or make their hosts do so.
    pub const ALL_GATED: Self = Self { queue: None, slot: None, status: Status::INTERNAL_PATH_ERROR, only_gated: true };

    /// Whether `io`, which waits anywhere but at a gate, is selected.
    #[must_use]
    pub fn means(&self, io: &Io) -> bool {
        !self.only_gated && self.means_gated(io)
    }

    /// Whether `io`, which a gate holds, is selected.
    #[must_use]
    pub fn means_gated(&self, io: &Io) -> bool {
        let Some(meant) = self.queue else { return true };
        io.command().is_some_and(|(queue, slot)| queue == meant && self.slot.is_none_or(|meant| meant == slot))
    }
}

/// Interval at which [`withdrawing_gated`] repeats its withdrawal.
const WITHDRAW_AGAIN_NS: Nanos = 50 * NANOS_PER_MS;

/// Waits for `drained`, and meanwhile withdraws the I/O that a gate holds, which might otherwise never complete.
///
/// The withdrawal is repeated because a command of several steps can reach the gate again after the first one.
pub async fn withdrawing_gated<T>(core: &Core, withdraw: impl Fn(), drained: impl Future<Output = T>) -> T {
    let mut drained = std::pin::pin!(drained);
    loop {
        withdraw();
        if let Some(output) = core.timeout(WITHDRAW_AGAIN_NS, drained.as_mut()).await {
            return output;
        }
    }
}

/// An I/O request.
pub struct Io {
    pub op: IoOp,
    /// First block.
    pub lba: u64,
    /// Number of blocks.
    pub blocks: u64,
    /// Data of reads, writes and compares.
    pub bufs: Bufs,
    /// What a replica records about a write. A layer that drops the note only invalidates the write table.
    pub note: Note,
    /// The other core on which the I/O has arrived, and which has its data. See [`lanes`].
    pub lane: Option<CoreId>,
    sink: Rc<dyn IoSink>,
    tag: u64,
    accounting: Option<IoAccounting>,
}

/// A channel's counters, wrapped in an `Rc` so that cloning them per I/O does not touch a reference count shared with
/// other cores.
struct Counters(Arc<CoreIoStats>);

/// Counters and start time for the statistics of one I/O.
struct IoAccounting {
    stats: Rc<Counters>,
    start: Nanos,
    block_size: u32,
}

impl Drop for IoAccounting {
    fn drop(&mut self) {
        self.stats.0.end_io();
    }
}

impl Debug for Io {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} lba {} blocks {} tag {}", self.op, self.lba, self.blocks, self.tag)
    }
}

impl Io {
    /// Creates an I/O.
    #[must_use]
    pub fn new(op: IoOp, lba: u64, blocks: u64, bufs: Bufs, sink: Rc<dyn IoSink>, tag: u64) -> Self {
        Self { op, lba, blocks, bufs, note: Note::NONE, lane: None, sink, tag, accounting: None }
    }

    /// Sets the note of a write.
    #[inline]
    #[must_use]
    pub fn with_note(mut self, note: Note) -> Self {
        self.note = note;
        self
    }

    /// Sets the lane.
    #[inline]
    #[must_use]
    pub fn with_lane(mut self, lane: Option<CoreId>) -> Self {
        self.lane = lane;
        self
    }

    /// Total length of the buffers in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bufs.iter().map(|b| b.len()).sum()
    }

    /// Computes the CRCs of a write's blocks for all layers below. See [`BufSlice::remember_crcs`].
    pub fn remember_crcs(&mut self) {
        if matches!(self.op, IoOp::Write { .. }) {
            self.bufs.iter_mut().for_each(BufSlice::remember_crcs);
        }
    }

    /// See [`IoSink::command`].
    #[must_use]
    pub fn command(&self) -> Option<CommandId> {
        self.sink.command(self.tag)
    }

    /// Replaces the sink and the tag, and returns the original ones. A device uses this to pass the same `Io` to
    /// another device and still observe its completion.
    pub fn divert(&mut self, sink: Rc<dyn IoSink>, tag: u64) -> Origin {
        let sink = std::mem::replace(&mut self.sink, sink);
        let tag = std::mem::replace(&mut self.tag, tag);
        Origin { sink, tag, op: self.op, blocks: self.blocks, accounting: self.accounting.take() }
    }

    /// Expresses the same byte range in blocks of `block_size` bytes, so that the statistics stay correct.
    pub fn readdress(&mut self, lba: u64, blocks: u64, block_size: u32) {
        self.lba = lba;
        self.blocks = blocks;
        if let Some(accounting) = &mut self.accounting {
            accounting.block_size = block_size;
        }
    }

    /// Returns zeroes for a read, by lending a zero buffer if the sink accepts one, or else by filling the read's
    /// buffers.
    pub fn zero(&self, core: &Core) {
        let bytes = self.bytes();
        if bytes <= ZERO_BUFFER_BYTES && self.sink.lend(self.tag, &zeroes(core, bytes)) {
            return;
        }
        self.bufs.iter().for_each(|b| b.fill(0));
    }

    /// Replaces the buffers of a read with `data`, and returns true, if the sink accepts that.
    pub fn exchange(&mut self, data: &BufSlice) -> bool {
        let is_accepted = self.sink.exchange(self.tag, data);
        if is_accepted {
            self.bufs = smallvec::smallvec![data.clone()];
        }
        is_accepted
    }

    /// See [`IoSink::queued`].
    pub fn report_queued(&self, micros: u32) {
        self.sink.queued(self.tag, micros);
    }

    /// Returns `data` for a read of the same length, without copying it if the sink accepts the buffer.
    pub fn deliver(&self, data: &BufSlice) {
        if !self.sink.exchange(self.tag, data) {
            let mut rest = data.clone();
            self.bufs.iter().for_each(|buf| buf.copy_from_memory(&rest.split_to(buf.len()), 0));
        }
    }
}

impl Completable for Io {
    #[inline]
    fn finish(self, now: Nanos, status: IoStatus) -> (Rc<dyn IoSink>, u64) {
        if let Some(IoAccounting { stats, start, block_size }) = &self.accounting {
            stats.0.record_io(self.op, self.blocks * u64::from(*block_size), now.saturating_sub(*start), status);
        }
        (self.sink, self.tag)
    }
}

/// Original completion target of a diverted I/O (see [`Io::divert`]).
pub struct Origin {
    sink: Rc<dyn IoSink>,
    tag: u64,
    pub op: IoOp,
    blocks: u64,
    accounting: Option<IoAccounting>,
}

impl Origin {
    /// See [`IoSink::queued`].
    pub fn report_queued(&self, micros: u32) {
        self.sink.queued(self.tag, micros);
    }

    /// Records the I/O's statistics and notifies its submitter. Like [`IoSink::io_done`], it must be called from the
    /// core's loop.
    pub fn finish(self, core: &Core, status: IoStatus) {
        if let Some(IoAccounting { stats, start, block_size }) = &self.accounting {
            let bytes = self.blocks * u64::from(*block_size);
            stats.0.record_io(self.op, bytes, core.now().saturating_sub(*start), status);
        }
        self.sink.io_done(core, self.tag, status);
    }
}

/// I/O types that a device supports natively (SPDK's `supported_io_types`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IoTypes {
    pub read: bool,
    pub write: bool,
    pub unmap: bool,
    pub flush: bool,
    pub reset: bool,
    /// Native support only. Write-zeroes is emulated for other writable devices.
    pub write_zeroes: bool,
    /// The device may still reject the operation, because an lvol's support depends on the current format of its disk.
    pub write_uncorrectable: bool,
    pub abort: bool,
    pub copy: bool,
    pub zcopy: bool,
    pub nvme_admin: bool,
    pub nvme_io: bool,
    pub seek_hole: bool,
    pub seek_data: bool,
    /// Native support for [`IoOp::Hash`] and [`IoOp::MapHoles`]. They are emulated for other devices.
    pub hash: bool,
}

impl IoTypes {
    /// Only reads and writes.
    pub const READ_WRITE: Self = Self {
        read: true,
        write: true,
        unmap: false,
        flush: false,
        reset: false,
        write_zeroes: false,
        write_uncorrectable: false,
        abort: false,
        copy: false,
        zcopy: false,
        nvme_admin: false,
        nvme_io: false,
        seek_hole: false,
        seek_data: false,
        hash: false,
    };

    /// Returns the I/O types that both sets support.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self {
            read: self.read && other.read,
            write: self.write && other.write,
            unmap: self.unmap && other.unmap,
            flush: self.flush && other.flush,
            reset: self.reset && other.reset,
            write_zeroes: self.write_zeroes && other.write_zeroes,
            write_uncorrectable: self.write_uncorrectable && other.write_uncorrectable,
            abort: self.abort && other.abort,
            copy: self.copy && other.copy,
            zcopy: self.zcopy && other.zcopy,
            nvme_admin: self.nvme_admin && other.nvme_admin,
            nvme_io: self.nvme_io && other.nvme_io,
            seek_hole: self.seek_hole && other.seek_hole,
            seek_data: self.seek_data && other.seek_data,
            hash: self.hash && other.hash,
        }
    }
}

/// Description of a device. The size can change; call [`Bdev::info`] again for the current value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BdevInfo {
    pub name: String,
    pub product_name: &'static str,
    pub uuid: Uuid,
    /// Bytes per block: a power of two, 512 to 65536.
    pub block_size: u32,
    pub num_blocks: u64,
    /// Physical block size in bytes, or 0 if unknown.
    pub physical_block_size: u32,
    /// Boundary that an I/O should not cross, in blocks, or 0 for none.
    pub optimal_io_boundary: u32,
    pub io_types: IoTypes,
    /// Whether a power failure can lose completed writes that have not been flushed.
    pub write_cache: bool,
}

/// A block device.
pub trait Bdev: Any + Send + Sync + Debug {
    /// Returns the current description.
    fn info(&self) -> BdevInfo;
    /// Returns the current number of blocks. Called for every I/O, so it must be cheap.
    fn num_blocks(&self) -> u64;
    /// Creates a channel for `core`. May be called on any core and more than once.
    fn open(&self, core: &Core) -> Result<Rc<dyn Channel>, BdevError>;
    /// Returns the only core that can open the device, if it is restricted to one. Other cores send it messages.
    fn home(&self) -> Option<CoreId> {
        None
    }
    /// Returns the cores over which the queues of hosts are spread, if that is not only [`Self::home`]. See [`lanes`].
    fn lanes(&self) -> &[CoreId] {
        &[]
    }
    /// Whether the device sends the CRC of each write with its data. [`Chan::submit`] then computes it once for all layers below.
    fn sends_digests(&self) -> bool {
        false
    }
    /// Whether the channels of the device handle [`IoOp::WriteTable`].
    fn has_write_table(&self) -> bool {
        false
    }
    /// Whether an unmapped range reads as zeroes.
    fn unmap_reads_zeroes(&self) -> bool {
        false
    }
    /// Confirms that no write of an earlier process or open can still reach the device (earlier writes, rule 40).
    ///
    /// # Errors
    /// [`BdevError::Io`] with EBUSY otherwise. An lvstore is then neither loaded nor formatted, and the caller may delete
    /// the bdev and try again.
    fn exclude_earlier_writers(&self) -> Result<(), BdevError> {
        Ok(())
    }
    /// Whether a guest controls the contents. Such a device is never examined automatically for lvstores or arrays.
    fn holds_guest_data(&self) -> bool {
        false
    }
    /// Whether other processes may serve the same data to the same hosts. If so, hosts should fail over to another path
    /// when this device is removed, instead of treating the namespace as deleted.
    fn has_other_paths(&self) -> bool {
        false
    }
    /// Returns how often the volume's engine has restarted within its epoch, and so has lost its I/O statistics (a
    /// majority keeps serving, rule 33).
    fn reopens(&self) -> u8 {
        0
    }
    /// Whether a gate may hold I/O indefinitely. Submitters then take pool buffers only while [`can_spare`] allows it.
    fn is_loading(&self) -> bool {
        false
    }
    /// Returns the `driver_specific` field of `bdev_get_bdevs`.
    fn driver_specific(&self) -> Value {
        Value::Object(serde_json::Map::new())
    }
    /// Returns the RPC `(method, params)` that recreates this device, for `save_config`, or `None` if examination finds
    /// the device.
    fn config(&self) -> Option<(&'static str, Value)>;
}

impl dyn Bdev {
    /// Returns the device as its concrete type, or `None` if it has another type.
    #[must_use]
    pub fn downcast_ref<T: Bdev>(&self) -> Option<&T> {
        (self as &dyn Any).downcast_ref()
    }
}

/// Per-core I/O channel of a device.
pub trait Channel {
    /// Submits an I/O, which is completed through [`Core::complete`].
    fn submit(&self, core: &Core, io: Io);
    /// Closes the channel. I/O that was already submitted still completes.
    fn close(&self, _core: &Core) {}
    /// Aborts the selected I/O where it is certain to have no further effect. Returns whether any I/O was aborted.
    fn withdraw(&self, _core: &Core, _which: Withdrawal) -> bool {
        false
    }
    /// Copies blocks within the device synchronously if that is only a memory copy. Returns `None` otherwise.
    fn copy_now(&self, _from: u64, _to: u64, _blocks: u64) -> Option<IoStatus> {
        None
    }
    /// Whether the device is a file whose holes have no space in their file system.
    fn is_sparse(&self) -> bool {
        false
    }
    /// Gives the range of `io` space in the file system without changing its content. The operation of `io` is ignored.
    fn preallocate(&self, core: &Core, io: Io) {
        core.complete(io, Status::SUCCESS);
    }
    /// Returns a lower bound on the length of the extent at `lba`, up to `most` blocks, and whether it is a hole (which
    /// reads as zeroes). It is always safe to report a hole as data.
    fn extent(&self, _lba: u64, most: u64) -> (u64, bool) {
        (most, false)
    }

    /// Registers `watcher` for changes of the path to the device. Local devices have no path.
    fn watch_path(&self, _core: &Core, _watcher: PathWatcher) {}
    /// Lets I/O bypass the network whenever this process is also the target (see `nvme_target::direct`).
    fn allow_direct_io(&self) {}
    /// Returns the number of the session in which the channel is connected. It is the same on all cores, and never repeats. A local
    /// device has one endless session.
    fn session(&self) -> Option<u64> {
        Some(0)
    }
}

/// Reachability of a remote device through a channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathState {
    /// A new session serves the channel. The previous one is permanently closed.
    Up,
    /// The session is lost. All in-flight I/O has completed with a path error.
    Down,
    /// The target rejects the session.
    Refused,
}

/// Callback for path state changes, invoked on the channel's core.
pub type PathWatcher = Rc<dyn Fn(&Core, PathState)>;

/// Error of a device operation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BdevError {
    #[error("no block device {0}")]
    NotFound(String),
    #[error("a block device named {0} exists already")]
    Exists(String),
    #[error("block device {name} is claimed by {by}")]
    Claimed { name: String, by: &'static str },
    #[error("{field} {value}: {allowed}")]
    Invalid { field: &'static str, value: String, allowed: &'static str },
    #[error("out of memory for {0}")]
    NoMemory(&'static str),
    #[error("{what}: {source_text}")]
    Io { what: String, errno: i32, source_text: String },
}

impl BdevError {
    /// Returns the positive errno that SPDK uses for this error.
    #[must_use]
    pub fn errno(&self) -> i32 {
        match self {
            Self::NotFound(_) => libc::ENODEV,
            Self::Exists(_) => libc::EEXIST,
            Self::Claimed { .. } => libc::EPERM,
            Self::Invalid { .. } => libc::EINVAL,
            Self::NoMemory(_) => libc::ENOMEM,
            Self::Io { errno, .. } => *errno,
        }
    }

    /// Wraps an operating system error.
    #[must_use]
    pub fn io(what: impl Into<String>, error: &std::io::Error) -> Self {
        Self::Io { what: what.into(), errno: error.raw_os_error().unwrap_or(libc::EIO), source_text: error.to_string() }
    }
}

/// A channel wrapped in the generic bdev layer: QoS, bounds and support checks, statistics and emulation.
#[derive(Clone)]
pub struct Chan {
    channel: Rc<dyn Channel>,
    bdev: Arc<dyn Bdev>,
    /// Per-core counters, so that I/O on this channel touches no shared counter.
    stats: Rc<Counters>,
    throttle: Rc<qos::Throttle>,
    block_size: u32,
    io_types: IoTypes,
}

impl Debug for Chan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Chan").field("bdev", &self.bdev).finish()
    }
}

/// Size of the per-core zero buffer, which emulated write-zeroes writes repeatedly.
const ZERO_BUFFER_BYTES: usize = 128 << 10;

struct ZeroBuffer(BufSlice);

/// Returns a slice of `bytes` zeroes, at most [`ZERO_BUFFER_BYTES`].
fn zeroes(core: &Core, bytes: usize) -> BufSlice {
    let zeroes = core.local(|| ZeroBuffer(Buf::alloc_unpooled(ZERO_BUFFER_BYTES).into_slice()));
    zeroes.0.slice(..bytes)
}

impl Chan {
    /// Opens a device for this core, through its home core where it has one.
    pub fn open(
        core: &Core,
        bdev: &Arc<dyn Bdev>,
        stats: &Arc<IoStats>,
        qos: &Arc<qos::Qos>,
    ) -> Result<Self, BdevError> {
        let channel = match bdev.home() {
            Some(home) if home != core.id() => remote::open(core, Arc::clone(bdev), home),
            _ => bdev.open(core)?,
        };
        let info = bdev.info();
        Ok(Self {
            channel,
            bdev: Arc::clone(bdev),
            stats: Rc::new(Counters(stats.of_core(core.id()))),
            throttle: qos::Throttle::new(qos),
            block_size: info.block_size,
            io_types: info.io_types,
        })
    }

    /// Returns the underlying device.
    #[must_use]
    pub fn bdev(&self) -> &Arc<dyn Bdev> {
        &self.bdev
    }

    /// Returns the current number of blocks.
    #[must_use]
    pub fn num_blocks(&self) -> u64 {
        self.bdev.num_blocks()
    }

    /// Submits an I/O. Its sink is notified on completion.
    pub fn submit(&self, core: &Core, mut io: Io) {
        if matches!(io.op, IoOp::Write { .. }) && io.lane.is_none() && self.bdev.sends_digests() {
            io.remember_crcs();
        }
        let stats = Rc::clone(&self.stats);
        stats.0.begin_io();
        io.accounting = Some(IoAccounting { stats, start: core.now(), block_size: self.block_size });
        match io.op {
            IoOp::Flush if !self.io_types.flush => core.complete(io, Status::SUCCESS),
            IoOp::Flush => self.channel.submit(core, io),
            IoOp::Reset => {
                self.release_all(core);
                self.channel.submit(core, io);
            }
            _ if self.throttle.is_on() => self.submit_limited(core, io),
            _ => self.submit_range(core, io),
        }
    }

    #[inline(always)]
    fn submit_range(&self, core: &Core, io: Io) {
        let num_blocks = self.bdev.num_blocks();
        if io.lba.checked_add(io.blocks).is_none_or(|end| end > num_blocks) {
            return core.complete(io, Status::LBA_OUT_OF_RANGE);
        }
        let supported = match io.op {
            IoOp::Read | IoOp::Hash => self.io_types.read,
            IoOp::Write { .. } => self.io_types.write,
            IoOp::WriteTable(_) => self.bdev.has_write_table(),
            IoOp::Unmap => self.io_types.unmap,
            IoOp::WriteUncorrectable => self.io_types.write_uncorrectable,
            _ => true,
        };
        if !supported {
            return core.complete(io, Status::INVALID_OPCODE.with_dnr());
        }
        if io.op == IoOp::WriteZeroes && !self.io_types.write_zeroes {
            return self.emulate_zeroes(core, io);
        }
        if io.op == IoOp::MapHoles && !self.io_types.hash {
            return holes::complete(core, self.channel.as_ref(), self.block_size, io);
        }
        if io.op == IoOp::Hash && !self.io_types.hash {
            return hash::start(core, Rc::clone(&self.channel), self.block_size, io);
        }
        self.channel.submit(core, io);
    }

    fn emulate_zeroes(&self, core: &Core, io: Io) {
        if !self.io_types.write {
            return core.complete(io, Status::INVALID_OPCODE.with_dnr());
        }
        let run = Rc::new(ZeroRun {
            channel: Rc::clone(&self.channel),
            zeroes: zeroes(core, ZERO_BUFFER_BYTES),
            block_size: u64::from(self.block_size),
            io: std::cell::RefCell::new(Some(io)),
            done: std::cell::Cell::new(0),
        });
        run.step(core);
    }

    /// Aborts the selected I/O if it is queued by QoS or if the device can abort it ([`Channel::withdraw`]). Returns
    /// whether any I/O was aborted.
    pub fn withdraw(&self, core: &Core, which: Withdrawal) -> bool {
        self.withdraw_waiting(core, which) | self.channel.withdraw(core, which)
    }

    /// Waits for `drained`, which must resolve when this channel's I/O has completed. Meanwhile it releases throttled I/O,
    /// and fails the I/O that a gate holds.
    pub async fn drain(&self, core: &Core, drained: impl Future<Output = ()>) {
        self.release_all(core);
        self.without_gated(core, drained).await;
    }

    /// Like [`Self::drain`], but throttled I/O keeps waiting.
    pub async fn without_gated(&self, core: &Core, drained: impl Future<Output = ()>) {
        if !self.bdev.is_loading() {
            return drained.await;
        }
        let withdraw = || {
            self.channel.withdraw(core, Withdrawal::ALL_GATED);
        };
        withdrawing_gated(core, withdraw, drained).await;
    }

    /// Copies blocks within the device. See [`Channel::copy_now`].
    pub fn copy_now(&self, from: u64, to: u64, blocks: u64) -> Option<IoStatus> {
        let end = from.max(to).checked_add(blocks);
        if end.is_none_or(|end| end > self.bdev.num_blocks()) {
            return Some(Status::LBA_OUT_OF_RANGE);
        }
        self.channel.copy_now(from, to, blocks)
    }

    /// See [`Channel::is_sparse`].
    #[must_use]
    pub fn is_sparse(&self) -> bool {
        self.channel.is_sparse()
    }

    /// See [`Channel::preallocate`].
    pub fn preallocate(&self, core: &Core, io: Io) {
        self.channel.preallocate(core, io);
    }

    /// See [`Channel::extent`].
    #[must_use]
    pub fn extent(&self, lba: u64, most: u64) -> (u64, bool) {
        self.channel.extent(lba, most)
    }

    /// Registers `watcher` for path state changes. See [`Channel::watch_path`].
    pub fn watch_path(&self, core: &Core, watcher: PathWatcher) {
        self.channel.watch_path(core, watcher);
    }

    /// See [`Channel::allow_direct_io`].
    pub fn allow_direct_io(&self) {
        self.channel.allow_direct_io();
    }

    /// Closes the channel.
    pub fn close(&self, core: &Core) {
        self.release_all(core);
        self.channel.close(core);
    }
}

/// An emulated write-zeroes, performed as sequential writes of the zero buffer.
struct ZeroRun {
    channel: Rc<dyn Channel>,
    zeroes: BufSlice,
    block_size: u64,
    io: std::cell::RefCell<Option<Io>>,
    done: std::cell::Cell<u64>,
}

impl ZeroRun {
    fn step(self: &Rc<Self>, core: &Core) {
        let Some((lba, blocks)) = self.io.borrow().as_ref().map(|io| (io.lba, io.blocks)) else { return };
        let left = blocks - self.done.get();
        if left == 0 {
            return self.end(core, Status::SUCCESS);
        }
        let now = left.min(ZERO_BUFFER_BYTES as u64 / self.block_size);
        let bytes = (now * self.block_size) as usize;
        let bufs = smallvec::smallvec![self.zeroes.slice(..bytes)];
        let op = IoOp::Write { fua: false };
        let part = Io::new(op, lba + self.done.get(), now, bufs, Rc::clone(self) as Rc<dyn IoSink>, now);
        self.channel.submit(core, part);
    }

    fn end(&self, core: &Core, status: IoStatus) {
        if let Some(io) = self.io.borrow_mut().take() {
            core.complete(io, status);
        }
    }
}

impl IoSink for ZeroRun {
    fn io_done(self: Rc<Self>, core: &Core, tag: u64, status: IoStatus) {
        if !status.is_success() {
            return self.end(core, status);
        }
        self.done.set(self.done.get() + tag);
        self.step(core);
    }

    fn command(&self, _tag: u64) -> Option<CommandId> {
        self.io.borrow().as_ref()?.command()
    }
}
