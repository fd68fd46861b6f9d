//! Failures of an lvstore's base bdev, as all cores see them (drives fail in parts, rule 35).
//!
//! A drive that fails a flush may have dropped its whole cache, and reports that only once. All I/O of an lvstore
//! therefore passes through one [`Disk`], which fails the lvstore as a power loss would. Only a new load ends that state.
//!
//! *Invariants.*
//! - After a failed flush, nothing more is submitted to the base bdev, and no I/O succeeds.
//! - A flush succeeds only after every flush that overlapped it has completed, because completions can overtake each
//!   other. A forced-unit-access write counts as a flush.
//! - The cache file has a new ID before the failed flush completes, so that the loss outlives this process.
//! - After the first read error, a failed read of one block is repeated. Every layer reads a block by itself before it
//!   gives the block up, so intermittent errors, such as those of a bad cable, lose nothing.
//!
//! *Failures.* If an agent watches the disk, I/O fails with a path error, so that a mirror waits for the replica to
//! return with a new boot ID. Otherwise nothing reloads the lvstore, and I/O fails with Internal Error.

use std::cell::Cell;
use std::collections::VecDeque;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};

use addax_hugepages::Buf;
use engine_bdev::{BdevInfo, Chan, Io, IoOp, IoSink, IoStatus, Origin, awaited};
use engine_reactor::Core;
use engine_rpc::lvol::{CacheId, DiskFaults};
use futures::channel::oneshot;
use lvol_core::injected::{self, Bug};
use lvol_core::store::Scrubbed;
use nvme_wire::Status;
use nvme_wire::status::StatusCodeType;

use super::retained::{self, Retained, Words};
use super::shared::lock;
use super::slow_blocks::SlowBlocks;
use super::window::Sharing;

/// Maximum length of [`DiskFaults::failed_ranges`].
const RANGES_MAX: usize = 64;
/// Size in bytes up to which a read is repeated.
const REPEATED_BYTES: u64 = 4096;
/// Maximum number of attempts of such a read.
const READ_ATTEMPTS: usize = 32;
/// Time after which a read is not repeated, because the drive has been retrying itself. It is longer once a repetition has
/// succeeded.
const REPEAT_FOR_NS: [u64; 2] = [500_000_000, 30_000_000_000];

/// What is known about a disk across loads of its lvstore.
#[derive(Debug, Default)]
pub struct History {
    is_watched: bool,
    pub(super) cache_file: Option<PathBuf>,
    faults: DiskFaults,
    /// The disk of the latest load, which may still be in progress.
    pub(super) current: Weak<Disk>,
}

impl History {
    /// Counts the metadata pages that a load or a scrub has repaired.
    pub fn add_repaired(&mut self, pages: u64) {
        self.faults.repaired_pages += pages;
    }

    /// Notes that an agent reloads the lvstore after a failed flush.
    pub fn watch(&mut self, cache_file: Option<PathBuf>) {
        if self.cache_file.is_some() && self.cache_file != cache_file {
            // Another disk has taken over the name of the bdev.
            self.faults = DiskFaults::default();
        }
        self.is_watched = true;
        self.cache_file = cache_file;
    }
}

/// The operation and the blocks of an I/O on the base bdev.
#[derive(Debug, Clone, Copy)]
pub struct Request {
    pub op: IoOp,
    pub lba: u64,
    pub blocks: u64,
}

/// The base bdev during one load of its lvstore.
#[derive(Debug)]
pub struct Disk {
    info: BdevInfo,
    cache_lost: AtomicBool,
    /// Whether a flush or a read has failed. This is the only flag that a healthy disk checks at a submission.
    has_faults: AtomicBool,
    /// Whether a repeated read has succeeded.
    is_intermittent: AtomicBool,
    slow: Mutex<SlowBlocks>,
    flushes: Mutex<Flushes>,
    /// `None` for a device that is not the base of an lvstore.
    pub(super) retained: Option<Arc<Retained>>,
    pub(super) sharing: Arc<Sharing>,
    history: Arc<Mutex<History>>,
}

impl Disk {
    /// Creates the state for a new load.
    #[must_use]
    pub(super) fn new(info: BdevInfo, history: Arc<Mutex<History>>, retained: Option<Retained>) -> Arc<Self> {
        Arc::new(Self {
            info,
            cache_lost: AtomicBool::new(false),
            has_faults: AtomicBool::new(false),
            is_intermittent: AtomicBool::new(false),
            slow: Mutex::default(),
            flushes: Mutex::default(),
            retained: retained.map(Arc::new),
            sharing: Arc::default(),
            history,
        })
    }

    /// Binds the retained memory to the current cache file.
    pub fn bind_retained(&self) {
        // The lock excludes `lose_cache`, whose invalidation of the memory must be final.
        let history = lock(&self.history);
        if let (Some(memory), Some(path), false) = (&self.retained, &history.cache_file, self.has_lost_cache())
            && let Err(error) = memory.bind(path)
        {
            tracing::warn!(base = self.info.name, %error, "cannot name the disk's file in shared memory, so the resync after a crash will take longer");
        }
    }

    /// Returns the retained memory for the checksums that are not on the disk yet.
    pub fn retained_checksums(&self) -> Words {
        retained::checksums(self.retained.as_deref())
    }

    /// Whether a flush has failed.
    #[inline]
    pub fn has_lost_cache(&self) -> bool {
        self.cache_lost.load(Ordering::Acquire)
    }

    /// Whether a flush is in flight.
    pub fn is_flushing(&self) -> bool {
        !lock(&self.flushes).running.is_empty()
    }

    /// Counts the pages that a scrub has repaired, and those that it could not repair.
    pub fn add_scrubbed(&self, report: Scrubbed) {
        let mut history = lock(&self.history);
        history.add_repaired(report.repaired_pages);
        history.faults.damaged_pages += report.damaged_pages;
    }

    /// Whether an agent watches the disk.
    pub fn is_watched(&self) -> bool {
        lock(&self.history).is_watched
    }

    /// Returns the faults so far, or `None` if there were none.
    pub fn faults(&self) -> Option<DiskFaults> {
        let faults = DiskFaults { cache_lost: self.has_lost_cache(), ..lock(&self.history).faults.clone() };
        (faults != DiskFaults::default()).then_some(faults)
    }

    /// Returns the status of all I/O after a failed flush.
    #[cold]
    pub fn failure(&self) -> IoStatus {
        if self.is_watched() { Status::INTERNAL_PATH_ERROR } else { Status::INTERNAL_ERROR }
    }

    /// Returns `status`, unless a flush has failed.
    #[inline]
    pub fn unless_failed(&self, status: IoStatus) -> IoStatus {
        if self.has_lost_cache() { self.failure() } else { status }
    }

    /// Submits an I/O, whose sink must pass the status to [`Self::completed`].
    #[inline]
    pub fn submit(self: &Arc<Self>, core: &Core, base: &Chan, mut io: Io) {
        if self.has_faults.load(Ordering::Acquire) {
            if self.has_lost_cache() {
                return core.complete(io, self.failure());
            }
            if io.op == IoOp::Read && lock(&self.slow).has_bad(io.lba..io.lba + io.blocks, core.now()) {
                return core.complete(io, Status::UNRECOVERED_READ_ERROR);
            }
            if io.op == IoOp::Read && io.blocks <= REPEATED_BYTES.div_ceil(self.info.block_size.into()) {
                return self.read_repeatedly(core, base.clone(), io);
            }
        }
        if matches!(io.op, IoOp::Flush | IoOp::Write { fua: true }) {
            self.track_flush(&mut io);
        }
        if matches!(io.op, IoOp::Write { .. } | IoOp::WriteZeroes | IoOp::Unmap)
            && let Some(recent) = self.retained.as_deref().and_then(Retained::recent)
        {
            recent.submitted(&io, self.info.block_size);
        }
        base.submit(core, io);
    }

    #[cold]
    fn read_repeatedly(self: &Arc<Self>, core: &Core, base: Chan, io: Io) {
        let disk = Arc::clone(self);
        let reactor = core.clone();
        let deadline = core.now() + REPEAT_FOR_NS[usize::from(self.is_intermittent.load(Ordering::Relaxed))];
        core.spawn(async move {
            let Io { op, lba, blocks, .. } = io;
            let ticket = lock(&disk.slow).begin(lba..lba + blocks);
            let mut status = Status::SUCCESS;
            for attempt in 0..READ_ATTEMPTS {
                let previous = status;
                status = awaited::run(&reactor, &base, op, (lba, blocks), io.bufs.clone()).await;
                if attempt > 0 && status.is_success() {
                    disk.is_intermittent.store(true, Ordering::Relaxed);
                    disk.count(Request { op, lba, blocks }, previous);
                }
                if status.code_type() != StatusCodeType::Media || reactor.now() > deadline || disk.has_lost_cache() {
                    break;
                }
            }
            if status.code_type() == StatusCodeType::Media && reactor.now() > deadline && !disk.has_lost_cache() {
                // An outage of the whole drive says nothing about this block.
                let buffer = smallvec::smallvec![Buf::alloc_unpooled(disk.info.block_size as usize).into_slice()];
                if awaited::run(&reactor, &base, op, (0, 1), buffer).await.is_success() {
                    lock(&disk.slow).failed_slowly(lba..lba + blocks, ticket, reactor.now());
                }
            }
            reactor.complete(io, status);
        });
    }

    #[inline(never)]
    fn track_flush(self: &Arc<Self>, io: &mut Io) {
        let sink = Rc::new(FlushSink { disk: Arc::clone(self), origin: Cell::new(None) });
        let number = lock(&self.flushes).begin();
        sink.origin.set(Some(io.divert(Rc::clone(&sink) as Rc<dyn IoSink>, number)));
    }

    /// Counts a failure, and returns the status to report for an I/O.
    #[inline]
    pub fn completed(&self, request: Request, status: IoStatus) -> IoStatus {
        if matches!(request.op, IoOp::Write { .. } | IoOp::WriteZeroes)
            && status.is_success()
            && let Some(recent) = self.retained.as_deref().and_then(Retained::recent)
        {
            recent.completed(request.lba);
        }
        if status.is_success() && !self.has_faults.load(Ordering::Acquire) {
            return status;
        }
        self.completed_with_faults(request, status)
    }

    #[cold]
    fn completed_with_faults(&self, request: Request, status: IoStatus) -> IoStatus {
        if self.has_lost_cache() {
            return self.failure();
        }
        if !status.is_success() {
            return self.count(request, status);
        }
        if request.op != IoOp::Flush {
            lock(&self.slow).forget(request.lba..request.lba + request.blocks);
        }
        status
    }

    #[cold]
    fn count(&self, request: Request, status: IoStatus) -> IoStatus {
        // Neither a lack of space nor a lost connection is a fault of the drive.
        if status.is(Status::CAPACITY_EXCEEDED) || status.code_type() == StatusCodeType::Path {
            return status;
        }
        let faults = &mut lock(&self.history).faults;
        match request.op {
            IoOp::Read => faults.read_errors += 1,
            IoOp::Write { .. } | IoOp::WriteZeroes if !status.is(Status::INVALID_OPCODE) => faults.write_errors += 1,
            _ => return status,
        }
        let block_size = u64::from(self.info.block_size);
        let range = (request.lba * block_size, request.blocks * block_size);
        faults.failed_ranges.retain(|known| *known != range);
        if faults.failed_ranges.len() == RANGES_MAX {
            faults.failed_ranges.remove(0);
        }
        faults.failed_ranges.push(range);
        // A drive has several statuses for an unreadable block, such as those of its protection information.
        let is_unreadable = request.op == IoOp::Read && status.code_type() == StatusCodeType::Media;
        self.has_faults.fetch_or(is_unreadable, Ordering::Release);
        if is_unreadable { Status::UNRECOVERED_READ_ERROR } else { status }
    }

    /// Fails the lvstore if its remote target may have lost power, which a new connection does not reveal. An lvstore
    /// without an agent continues as in SPDK, because nothing would load it again.
    pub(super) fn reconnected(&self) {
        if self.info.write_cache && self.is_watched() {
            self.lose_cache(None);
        }
    }

    /// Fails the lvstore. `flush` is the status of the flush that has failed, if that is the cause.
    pub fn lose_cache(&self, flush: Option<IoStatus>) {
        // Other cores wait for this lock in `failure`, so they report nothing before the loss is recorded.
        let mut history = lock(&self.history);
        self.has_faults.store(true, Ordering::Release);
        if injected::is(Bug::FlushFailureOnlyForCaller) || self.cache_lost.swap(true, Ordering::AcqRel) {
            return;
        }
        self.retained.iter().for_each(|memory| memory.invalidate());
        history.faults.flush_errors +=
            u64::from(flush.is_some_and(|status| status.code_type() != StatusCodeType::Path));
        // The reactor writes the file itself, because any delay is a window in which a kill would hide the loss. The
        // page cache is enough, because a power loss changes the boot ID anyway.
        if let Some(path) = history.cache_file.as_ref().filter(|_| !injected::is(Bug::FlushFailureNotRecorded))
            && let Err(error) = CacheId::random().write(path)
        {
            tracing::error!(path = %path.display(), %error, "cannot record a failed flush");
        }
        tracing::error!(
            base = self.info.name,
            ?flush,
            "the disk may have lost writes; its lvstore must be loaded again"
        );
    }
}

/// Whether the status of a flush or a forced-unit-access write means that the cache may be lost. A bdev that emulates
/// such a write reports a media error only if the write itself has failed.
fn is_cache_loss(op: IoOp, status: IoStatus) -> bool {
    let is_failed_write = op != IoOp::Flush && status.code_type() == StatusCodeType::Media;
    let is_full = status.is(Status::CAPACITY_EXCEEDED) && !injected::is(Bug::NoSpaceIsCacheLoss);
    !(status.is_success() || is_full || is_failed_write)
}

/// The flushes in flight, numbered in the order of their submission. The queue depths of the upper layers bound them.
#[derive(Debug, Default)]
struct Flushes {
    next: u64,
    running: VecDeque<u64>,
    /// Completed flushes, each of which waits for all flushes below a number.
    waiting: VecDeque<(u64, oneshot::Sender<()>)>,
}

impl Flushes {
    fn begin(&mut self) -> u64 {
        self.running.push_back(self.next);
        self.next += 1;
        self.next - 1
    }

    /// Ends a flush. If others are in flight, returns a receiver that resolves when those have ended.
    fn end(&mut self, number: u64) -> Option<oneshot::Receiver<()>> {
        if let Ok(index) = self.running.binary_search(&number) {
            self.running.remove(index);
        }
        let oldest = self.running.front().copied().unwrap_or(self.next);
        let released = self.waiting.partition_point(|(below, _)| *below <= oldest);
        self.waiting.drain(..released);
        self.running.front()?;
        let (sender, receiver) = oneshot::channel();
        self.waiting.push_back((self.next, sender));
        Some(receiver)
    }
}

struct FlushSink {
    disk: Arc<Disk>,
    origin: Cell<Option<Origin>>,
}

impl IoSink for FlushSink {
    fn io_done(self: Rc<Self>, core: &Core, number: u64, status: IoStatus) {
        let Some(origin) = self.origin.take() else { return };
        if is_cache_loss(origin.op, status) {
            self.disk.lose_cache(Some(status));
        }
        let overlapping = lock(&self.disk.flushes).end(number).filter(|_| !injected::is(Bug::OverlappingFlushIgnored));
        let Some(overlapping) = overlapping.filter(|_| status.is_success() && self.disk.info.write_cache) else {
            return origin.finish(core, status);
        };
        let later = core.clone();
        core.spawn(async move {
            let _ = overlapping.await;
            origin.finish(&later, status);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_35_a_flush_waits_only_for_the_flushes_that_overlapped_it() {
        let mut flushes = Flushes::default();
        let [earlier, own, later] = [(); 3].map(|()| flushes.begin());
        let mut wait = flushes.end(own).unwrap();
        let unrelated = flushes.begin();
        flushes.end(earlier);
        assert_eq!(wait.try_recv(), Ok(None));
        flushes.end(later);
        assert!(wait.try_recv().is_err());
        assert!(flushes.end(unrelated).is_none() && flushes.waiting.is_empty());
    }
}
