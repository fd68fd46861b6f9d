//! Implementation of lvol-core's [`Device`] on an engine channel, used on the lvstore's owner core.
//!
//! *Invariants.* Metadata uses small buffers, one per request. Clusters are copied in chunks of [`PIECE_BYTES`], at
//! most [`COPIES_MAX`] concurrently per device, so memory use is bounded regardless of how many clusters are copied.
//! Holes in a file are punched in short steps (see [`Punch`]).
//!
//! *Failures.* A request fails only after all its child I/Os have completed, so none can reach the disk later. NVMe
//! statuses map to lvstore errors: Capacity Exceeded to *no space*, any failure after [`BaseDevice::set_gone`] to
//! *gone*, and all others to an I/O error.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use addax_hugepages::{Buf, BufSlice};
use engine_bdev::activity::Tracker;
use engine_bdev::registry::Entry;
use engine_bdev::{BdevError, Bufs, Chan, Io, IoOp, IoSink, IoStatus};
use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use engine_rpc::lvol::Operation;
use futures::channel::oneshot;
use futures::future::join_all;
use lvol_core::DeviceError;
use lvol_core::device::{Device, DeviceFuture};
use nvme_wire::Status;

use super::disk::{Disk, Request};
use super::payload::Payloads;
use super::window::{User, Window};

/// Maximum size of one request in bytes. Every device accepts it, and it fits in a pool buffer.
const PIECE_BYTES: u64 = 128 << 10;
/// Bytes per step of an in-memory copy, which takes a few tens of microseconds.
const MEMORY_PIECE_BYTES: u64 = 512 << 10;
/// Maximum number of copy chunks in flight per device.
const COPIES_MAX: usize = 16;
/// Maximum number of requests in flight for one large read or write.
const PIECES_MAX: usize = 8;
/// Maximum range of one unmap or write-zeroes request in bytes, which bounds how long the request takes.
const RANGE_BYTES: u64 = 1 << 30;

/// The smallest step of a [`Punch`] in bytes.
const HOLE_BYTES: u64 = 1 << 20;
/// Maximum number of steps of a [`Punch`], so that a whole disk is cleared in bounded time.
const HOLE_STEPS_MAX: u64 = 4096;
/// Ratio of the largest step of a [`Punch`] to its smallest. It bounds the first step into a fragmented part of a file.
const HOLE_GROWTH_MAX: u64 = 16;
/// Time for which a step of a [`Punch`] should delay other I/O at most.
const HOLE_TIME: Nanos = 100 * NANOS_PER_MS;

/// Sizes the steps in which a range of a file is deallocated.
///
/// A file system locks the whole file while it punches a hole, which stops the I/O of every replica on the disk. The time
/// depends on the number of extents, which is unknown, and reaches seconds for a few MiB of random writes. The steps
/// therefore start small, and grow only while they are quick.
struct Punch {
    /// Size of the next step.
    bytes: u64,
    least_bytes: u64,
    /// Duration of the quickest step. On a disk where every step is slow, small steps would only prolong the delays.
    quickest: Nanos,
}

impl Punch {
    fn new(len: u64) -> Self {
        let bytes = (len / HOLE_STEPS_MAX).next_multiple_of(HOLE_BYTES).clamp(HOLE_BYTES, RANGE_BYTES);
        Self { bytes, least_bytes: bytes, quickest: Nanos::MAX }
    }

    /// Takes note of the duration of a step.
    fn took(&mut self, time: Nanos) {
        self.quickest = self.quickest.min(time);
        let is_quick = time < HOLE_TIME.max(self.quickest.saturating_mul(2));
        let most_bytes = RANGE_BYTES.min(self.least_bytes * HOLE_GROWTH_MAX);
        let bytes = if is_quick { self.bytes * 2 } else { (self.bytes / 2).next_multiple_of(HOLE_BYTES) };
        self.bytes = bytes.clamp(self.least_bytes, most_bytes);
    }
}

/// A bdev as seen by an lvstore on this core.
pub struct BaseDevice {
    core: Core,
    chan: Chan,
    activity: Arc<Tracker>,
    pub(super) disk: Arc<Disk>,
    block_size: u32,
    physical_block_size: u32,
    write_cache: bool,
    can_unmap: bool,
    unmap_reads_zeroes: bool,
    gone: Cell<bool>,
    /// Number of requests that have failed because the path to the device was lost. They say nothing about its blocks.
    pub(super) path_errors: Cell<u64>,
    /// Whether a copy to this device may mark blocks as lost.
    pub(super) may_mark: Cell<bool>,
    pub(super) payloads: Payloads,
    copies: Permits,
    copy_window: Rc<Window>,
}

impl BaseDevice {
    /// Opens a device on this core.
    ///
    /// # Errors
    /// Fails if the bdev cannot be opened.
    pub fn open(core: &Core, entry: &Arc<Entry>, disk: Arc<Disk>) -> Result<Rc<Self>, BdevError> {
        let info = entry.bdev.info();
        let chan = entry.open(core)?;
        let start = {
            let disk = Arc::clone(&disk);
            let chan = chan.clone();
            move |core: &Core, io| disk.submit(core, &chan, io)
        };
        Ok(Rc::new(Self {
            core: core.clone(),
            chan,
            copy_window: Window::new(&disk.sharing, User::Copies, info.block_size, start),
            activity: Arc::clone(&entry.activity),
            disk,
            block_size: info.block_size,
            physical_block_size: info.physical_block_size,
            write_cache: info.write_cache,
            can_unmap: info.io_types.unmap,
            unmap_reads_zeroes: entry.bdev.unmap_reads_zeroes(),
            gone: Cell::new(false),
            path_errors: Cell::new(0),
            may_mark: Cell::new(false),
            payloads: Payloads::default(),
            copies: Permits::new(COPIES_MAX),
        }))
    }

    /// Marks the device as removed. All further I/O fails immediately.
    pub fn set_gone(&self) {
        self.gone.set(true);
    }

    async fn io(&self, op: IoOp, offset: u64, len: u64, bufs: Bufs) -> Result<(), DeviceError> {
        self.request(|chan, core, io| self.disk.submit(core, chan, io), op, offset, len, bufs).await
    }

    async fn request(
        &self,
        submit: impl FnOnce(&Chan, &Core, Io),
        op: IoOp,
        offset: u64,
        len: u64,
        bufs: Bufs,
    ) -> Result<(), DeviceError> {
        if self.gone.get() {
            return Err(DeviceError::Gone);
        }
        let block_size = u64::from(self.block_size);
        let (sender, receiver) = oneshot::channel();
        let sink = Rc::new(CompletionSink(RefCell::new(Some(sender))));
        let request = Request { op, lba: offset / block_size, blocks: len / block_size };
        submit(&self.chan, &self.core, Io::new(op, request.lba, request.blocks, bufs, sink, 0));
        let completed = receiver.await;
        self.activity.advance();
        let status = completed.map_err(|_| DeviceError::Gone)?;
        self.path_errors.update(|count| count + u64::from(status.is_path_error()));
        to_result(self.disk.completed(request, status), self.gone.get())
    }

    fn buffer(&self, len: usize) -> Buf {
        engine_bdev::buffer_for_copy(self.core.pool(), len)
    }

    async fn read_piece(&self, offset: u64, len: u64) -> Result<BufSlice, DeviceError> {
        let buf = self.buffer(len as usize).into_slice();
        self.io(IoOp::Read, offset, len, smallvec::smallvec![buf.clone()]).await?;
        Ok(buf)
    }

    async fn write_piece(&self, offset: u64, data: &[u8]) -> Result<(), DeviceError> {
        let buf = self.payloads.find(data).unwrap_or_else(|| {
            let buf = self.buffer(data.len());
            buf.copy_from(data, 0);
            buf.into_slice()
        });
        let op = IoOp::Write { fua: false };
        self.io(op, offset, data.len() as u64, smallvec::smallvec![buf]).await
    }

    /// Performs an unmap or write-zeroes as sequential requests.
    async fn ranges(&self, op: IoOp, offset: u64, len: u64) -> Result<(), DeviceError> {
        let mut punch = Punch::new(len);
        let mut done = 0;
        while done < len {
            let now = (len - done).min(if self.chan.is_sparse() { punch.bytes } else { RANGE_BYTES });
            let start = self.core.now();
            self.io(op, offset + done, now, Bufs::new()).await?;
            punch.took(self.core.now().saturating_sub(start));
            done += now;
            if done < len {
                self.activity.set_stage(Operation::Formatting, offset + done, self.size_bytes());
            }
        }
        Ok(())
    }

    /// Copies within memory, yielding to other work between chunks. Returns `None` if the device is not memory-backed.
    async fn copy_in_memory(&self, from: u64, to: u64, len: u64) -> Option<Result<(), DeviceError>> {
        let block_size = u64::from(self.block_size);
        let mut done = 0;
        while done < len {
            if self.gone.get() {
                return Some(Err(DeviceError::Gone));
            }
            let now = (len - done).min(MEMORY_PIECE_BYTES);
            let blocks = now / block_size;
            let status = self.chan.copy_now((from + done) / block_size, (to + done) / block_size, blocks)?;
            if let Err(error) = to_result(status, self.gone.get()) {
                return Some(Err(error));
            }
            done += now;
            if done < len {
                self.pause().await;
            }
        }
        Some(Ok(()))
    }

    /// Yields to the other work of this poll iteration.
    async fn pause(&self) {
        let (sender, receiver) = oneshot::channel();
        self.core.defer(move |_| drop(sender));
        let _: Result<(), _> = receiver.await;
    }

    /// Copies within the device, in concurrent chunks.
    async fn copy_pieces(&self, from: u64, to: u64, len: u64) -> Result<(), DeviceError> {
        let submit = |chan: &Chan, core: &Core, io: Io| {
            if self.copy_window.applies_to(core, &io) {
                self.copy_window.submit(core, io);
            } else {
                self.disk.submit(core, chan, io);
            }
        };
        let pieces = (0..len.div_ceil(PIECE_BYTES)).map(|n| async move {
            let _permit = self.copies.take().await;
            let at = n * PIECE_BYTES;
            let now = PIECE_BYTES.min(len - at);
            let data = self.buffer(now as usize).into_slice();
            self.request(submit, IoOp::Read, from + at, now, smallvec::smallvec![data.clone()]).await?;
            self.request(submit, IoOp::Write { fua: false }, to + at, now, smallvec::smallvec![data]).await
        });
        join_all(pieces).await.into_iter().collect()
    }
}

impl Drop for BaseDevice {
    fn drop(&mut self) {
        self.copy_window.release(&self.core);
        self.chan.close(&self.core);
    }
}

impl Device for BaseDevice {
    fn block_size(&self) -> u32 {
        self.block_size
    }

    fn physical_block_size(&self) -> u32 {
        self.physical_block_size.max(self.block_size)
    }

    fn size_bytes(&self) -> u64 {
        self.chan.bdev().num_blocks() * u64::from(self.block_size)
    }

    fn write_cache(&self) -> bool {
        self.write_cache
    }

    fn can_unmap(&self) -> bool {
        self.can_unmap
    }

    fn unmap_reads_zeroes(&self) -> bool {
        self.unmap_reads_zeroes
    }

    fn read(&self, offset: u64, len: usize) -> DeviceFuture<'_, Vec<u8>> {
        Box::pin(async move {
            let mut data = Vec::with_capacity(len);
            while data.len() < len {
                let at = data.len() as u64;
                let batch = (len as u64 - at).min(PIECE_BYTES * PIECES_MAX as u64);
                let pieces = (0..batch.div_ceil(PIECE_BYTES))
                    .map(|n| self.read_piece(offset + at + n * PIECE_BYTES, PIECE_BYTES.min(batch - n * PIECE_BYTES)));
                for piece in join_all(pieces).await {
                    piece?.for_each_chunk(|chunk| data.extend_from_slice(chunk));
                }
            }
            Ok(data)
        })
    }

    fn write<'a>(&'a self, offset: u64, data: &'a [u8]) -> DeviceFuture<'a, ()> {
        Box::pin(async move {
            for (n, batch) in data.chunks(PIECE_BYTES as usize * PIECES_MAX).enumerate() {
                let at = offset + n as u64 * PIECE_BYTES * PIECES_MAX as u64;
                let pieces = batch.chunks(PIECE_BYTES as usize).enumerate();
                let writes = pieces.map(|(i, piece)| self.write_piece(at + i as u64 * PIECE_BYTES, piece));
                join_all(writes).await.into_iter().collect::<Result<(), _>>()?;
            }
            Ok(())
        })
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> DeviceFuture<'_, ()> {
        Box::pin(self.ranges(IoOp::WriteZeroes, offset, len))
    }

    fn unmap(&self, offset: u64, len: u64) -> DeviceFuture<'_, ()> {
        Box::pin(self.ranges(IoOp::Unmap, offset, len))
    }

    fn write_uncorrectable(&self, offset: u64, len: u64) -> DeviceFuture<'_, ()> {
        Box::pin(async move {
            if !self.may_mark.get() {
                return Err(DeviceError::Io);
            }
            self.io(IoOp::WriteUncorrectable, offset, len, Bufs::new()).await
        })
    }

    fn flush(&self) -> DeviceFuture<'_, ()> {
        Box::pin(self.io(IoOp::Flush, 0, self.size_bytes(), Bufs::new()))
    }

    fn copy(&self, from: u64, to: u64, len: u64) -> DeviceFuture<'_, ()> {
        Box::pin(async move {
            match self.copy_in_memory(from, to, len).await {
                Some(copied) => copied,
                None => self.copy_pieces(from, to, len).await,
            }
        })
    }

    fn is_sparse(&self) -> bool {
        self.chan.is_sparse()
    }

    fn preallocate(&self, offset: u64, len: u64) -> DeviceFuture<'_, ()> {
        Box::pin(async move {
            match self.request(Chan::preallocate, IoOp::WriteZeroes, offset, len, Bufs::new()).await {
                // Not every file system can preallocate.
                Err(DeviceError::Io) => Ok(()),
                other => other,
            }
        })
    }
}

fn to_result(status: IoStatus, gone: bool) -> Result<(), DeviceError> {
    match status {
        s if s.is_success() => Ok(()),
        s if s.is(Status::CAPACITY_EXCEEDED) => Err(DeviceError::NoSpace),
        _ if gone => Err(DeviceError::Gone),
        _ => Err(DeviceError::Io),
    }
}

/// Sink that passes the status of one I/O to a waiting task.
struct CompletionSink(RefCell<Option<oneshot::Sender<IoStatus>>>);

impl IoSink for CompletionSink {
    fn io_done(self: Rc<Self>, _core: &Core, _tag: u64, status: IoStatus) {
        if let Some(sender) = self.0.borrow_mut().take() {
            let _ = sender.send(status);
        }
    }
}

/// A semaphore that wakes waiters in FIFO order.
struct Permits {
    free: Cell<usize>,
    waiting: RefCell<VecDeque<oneshot::Sender<()>>>,
}

/// A permit, released on drop.
struct Permit<'a>(&'a Permits);

impl Permits {
    fn new(free: usize) -> Self {
        Self { free: Cell::new(free), waiting: RefCell::default() }
    }

    async fn take(&self) -> Permit<'_> {
        while self.free.get() == 0 {
            let (sender, receiver) = oneshot::channel();
            self.waiting.borrow_mut().push_back(sender);
            let _ = receiver.await;
        }
        self.free.set(self.free.get() - 1);
        Permit(self)
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.0.free.set(self.0.free.get() + 1);
        while let Some(next) = self.0.waiting.borrow_mut().pop_front() {
            if next.send(()).is_ok() {
                break;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the durations of the steps for a range, given the duration of a step by its offset and size in MiB.
    fn steps(mebibytes: u64, time: impl Fn(u64, u64) -> Nanos) -> Vec<Nanos> {
        let mut punch = Punch::new(mebibytes << 20);
        let mut times = Vec::new();
        let mut done = 0;
        while done < mebibytes {
            assert!(punch.bytes.is_multiple_of(HOLE_BYTES) && punch.bytes <= RANGE_BYTES);
            let size = (punch.bytes >> 20).min(mebibytes - done);
            times.push(time(done, size));
            punch.took(time(done, size));
            done += size;
        }
        times
    }

    #[test]
    fn a_fragmented_file_is_locked_only_briefly() {
        let fragmented = steps(4096, |_, size| size * 150 * NANOS_PER_MS);
        assert_eq!(fragmented.into_iter().max(), Some(300 * NANOS_PER_MS));
        let second_half = steps(4096, |offset, size| if offset < 2048 { 0 } else { size * 150 * NANOS_PER_MS });
        assert_eq!(second_half.into_iter().filter(|time| *time > 150 * NANOS_PER_MS).count(), 4);
    }

    #[test]
    fn contiguous_and_empty_ranges_take_few_steps_even_on_a_slow_disk() {
        for time in [0, 500 * NANOS_PER_MS] {
            assert_eq!(steps(1, |_, _| time).len(), 1);
            assert!(steps(4096, |_, _| time).len() <= 260);
            assert!(steps(100_000, |_, _| time).len() <= 260);
        }
    }
}
