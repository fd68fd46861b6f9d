//! Per-core I/O channel of a logical volume.
//!
//! *Flow.* [`ChannelState::submit`] looks up the clusters in the shared map. An I/O that is contiguous on disk is forwarded
//! with a translated LBA, without an allocation or a message. Other I/O is split (`split.rs`). First writes to
//! subclusters and operations that release clusters are performed by the lvstore's owner core (`requests.rs`).
//!
//! *Invariants.* All in-flight disk I/O is tracked in the lvstore's
//! [`InFlightCounter`](super::inflight::InFlightCounter) and in this channel, so that the lvstore can wait for it. A
//! stopped channel queues new I/O and submits nothing. An I/O that waits for the owner core is not in flight on the
//! disk, so it does not delay a stop.
//!
//! *Failures.* Disk statuses pass through [`Disk`]. A write fails with Capacity Exceeded if no cluster can be
//! allocated, and with Namespace is Write Protected if the volume is read-only. A read of a lost block fails
//! with Unrecovered Read Error.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use engine_bdev::{BdevError, Channel, Io, IoOp, IoSink, IoStatus, Origin};
use engine_reactor::Core;
use futures::channel::oneshot;
use lvol_core::entry::{SUBCLUSTERS, mask_of};
use lvol_core::{MapView, Place};
use nvme_wire::Status;
use nvme_wire::checksums::Mode;
use slab::Slab;

use super::checked::Rhythm;
use super::disk::{Disk, Request};
use super::durability::Mark;
use super::percore::{CoreLvolState, StoreCore};
use super::requests::OwnerRequests;
use super::retained::tables::Handle;
use super::shared::Volume;
use super::split::Split;
use super::window::{User, Window};
use crate::bdev::lvol::inflight::Period;

/// The channel handle returned to the opener.
pub struct LvolChannel {
    inner: Rc<ChannelState>,
    table: Option<Arc<Handle>>,
    /// `None` for a metadata area.
    window: Option<Rc<Window>>,
    core: Core,
}

impl LvolChannel {
    /// Opens the volume on this core.
    ///
    /// # Errors
    /// Fails if the base device cannot be opened.
    pub fn open(core: &Core, volume: &Arc<Volume>, uuid: uuid::Uuid) -> Result<Self, BdevError> {
        let cores = CoreLvolState::of(core);
        let store = cores.store(core, &volume.store)?;
        let inner = Rc::new(ChannelState {
            id: cores.next_channel(),
            volume: Arc::clone(volume),
            disk: Arc::clone(&volume.store.disk),
            clusters: Clusters::new(volume.store.cluster_blocks),
            view: RefCell::new(volume.map.view()),
            running: RefCell::default(),
            splits: RefCell::default(),
            asks: OwnerRequests::default(),
            rhythm: Rhythm::default(),
            queued: RefCell::default(),
            stopped: Cell::new(cores.is_stopped(volume.key())),
            stops: RefCell::default(),
            closed: Cell::new(false),
            store,
        });
        cores.add(Rc::clone(&inner));
        let table = volume.store.disk.retained.as_ref().map(|memory| memory.handle(uuid));
        let window = (!volume.is_metadata_area).then(|| {
            let inner = Rc::clone(&inner);
            let start = move |core: &Core, io| inner.submit(core, io);
            Window::new(&volume.store.disk.sharing, User::Lvol(volume.blob), volume.store.block_size, start)
        });
        Ok(Self { inner, table, window, core: core.clone() })
    }
}

impl Channel for LvolChannel {
    fn submit(&self, core: &Core, mut io: Io) {
        match (&self.table, io.op) {
            (Some(table), IoOp::Write { .. } | IoOp::Unmap | IoOp::WriteZeroes | IoOp::WriteUncorrectable) => {
                table.record(io.note)
            }
            (Some(table), IoOp::WriteTable(command)) => {
                let status = self.inner.disk.unless_failed(table.execute(command, &io));
                if table.was_sealed() {
                    super::owner::clear_discarded(core, &self.inner.volume);
                }
                return core.complete(io, status);
            }
            (Some(table), IoOp::ComputeChecksums { mode: Mode::Replace }) if table.was_sealed() => {
                io.op = IoOp::ComputeChecksums { mode: Mode::Compute };
            }
            _ => {}
        }
        match &self.window {
            Some(window) if window.applies_to(core, &io) => window.submit(core, io),
            _ => self.inner.submit(core, io),
        }
    }

    fn extent(&self, lba: u64, most: u64) -> (u64, bool) {
        let clusters = self.inner.clusters;
        let mut view = self.inner.view.borrow_mut();
        let (first, within) = clusters.locate(lba);
        let end = (lba + most).div_ceil(clusters.blocks);
        let cluster_size = clusters.blocks * u64::from(self.inner.volume.store.block_size);
        // The map may be changing while the channel is stopped. Report the range as data, which is always safe.
        let data = if self.inner.stopped.get() || self.inner.disk.has_lost_cache() {
            first
        } else {
            let data = view.first_data(first..end).unwrap_or(end);
            // A resync must not skip a hole that may hide a flushed write.
            let discarded = self.inner.volume.map.first_discarded(first * cluster_size..data * cluster_size);
            discarded.map_or(data, |offset| offset / cluster_size)
        };
        let count = (data - first).max(1);
        (most.min(count * clusters.blocks - within), data > first)
    }
}

impl Drop for LvolChannel {
    fn drop(&mut self) {
        let inner = Rc::clone(&self.inner);
        let window = self.window.take();
        self.core.defer(move |core| {
            // An unregistered channel cannot be stopped, so no I/O may reach it later.
            window.inspect(|window| window.release(core));
            inner.closed.set(true);
            inner.unregister_if_idle(core);
        });
    }
}

/// Conversion from blocks to clusters.
#[derive(Debug, Clone, Copy)]
pub struct Clusters {
    pub blocks: u64,
    shift: Option<u32>,
    /// Blocks per subcluster.
    subcluster_blocks: u64,
}

impl Clusters {
    fn new(blocks: u64) -> Self {
        let subcluster_blocks = blocks / u64::from(SUBCLUSTERS);
        Self { blocks, shift: blocks.is_power_of_two().then(|| blocks.trailing_zeros()), subcluster_blocks }
    }

    /// Returns the subclusters that `blocks` blocks at the offset `within` of a cluster overlap.
    pub fn touched(self, within: u64, blocks: u64) -> u32 {
        mask_of((within / self.subcluster_blocks) as u32..(within + blocks).div_ceil(self.subcluster_blocks) as u32)
    }

    /// Returns where a block of a cluster is read from, and how many blocks from it on share that location.
    pub fn source(self, view: &mut MapView, cluster: u64, within: u64) -> (Place, u64) {
        let subcluster = within / self.subcluster_blocks;
        let (place, count) = view.locate(cluster, subcluster as u32);
        (place, self.blocks.min((subcluster + u64::from(count)) * self.subcluster_blocks) - within)
    }

    /// Returns the cluster that contains a block, and the block's offset within it.
    #[inline]
    pub fn locate(self, lba: u64) -> (u64, u64) {
        match self.shift {
            Some(shift) => (lba >> shift, lba & (self.blocks - 1)),
            None => (lba / self.blocks, lba % self.blocks),
        }
    }
}

/// An in-flight disk I/O.
pub enum Running {
    /// An unsplit I/O.
    Whole { origin: Origin, request: Request, period: Period, then: FollowUp },
    /// A child I/O. `split` is the index of its parent in the channel's `splits`.
    ChildIo { split: usize, request: Request, period: Period },
}

/// Action to take when a disk I/O succeeds.
#[derive(Clone, Copy)]
pub enum FollowUp {
    /// No further action. The I/O covers these blocks of the volume.
    Done { lba: u64, blocks: u64 },
    /// Flush, because the I/O must be durable and depends on metadata that is not durable yet.
    Flush,
    /// The I/O is a flush. Record that metadata up to the mark is durable.
    Durable(Mark),
}

/// Channel state. It lives until the channel is closed and all its I/O has completed.
pub struct ChannelState {
    /// Identifies the channel on its core.
    pub id: u64,
    pub volume: Arc<Volume>,
    pub(super) store: Rc<StoreCore>,
    pub(super) disk: Arc<Disk>,
    pub(super) clusters: Clusters,
    pub(super) view: RefCell<MapView>,
    pub(super) running: RefCell<Slab<Running>>,
    pub(super) splits: RefCell<Slab<Split>>,
    pub(super) asks: OwnerRequests,
    pub(super) rhythm: Rhythm,
    queued: RefCell<VecDeque<Io>>,
    stopped: Cell<bool>,
    stops: RefCell<Vec<oneshot::Sender<()>>>,
    closed: Cell<bool>,
}

impl ChannelState {
    /// Submits an I/O.
    pub(super) fn submit(self: &Rc<Self>, core: &Core, io: Io) {
        if self.disk.has_lost_cache() {
            return core.complete(io, self.disk.failure());
        }
        if self.stopped.get() {
            return self.queued.borrow_mut().push_back(io);
        }
        match io.op {
            IoOp::Read if self.is_marked(&io) => core.complete(io, Status::UNRECOVERED_READ_ERROR),
            IoOp::Read => self.read(core, io),
            IoOp::Write { .. } | IoOp::Unmap | IoOp::WriteZeroes | IoOp::WriteUncorrectable
                if self.volume.is_read_only() =>
            {
                core.complete(io, Status::NAMESPACE_WRITE_PROTECTED.with_dnr());
            }
            IoOp::Write { .. } if self.is_marked(&io) => self.request_write(core, io),
            IoOp::Write { .. } => self.write(core, io),
            IoOp::Unmap | IoOp::WriteZeroes | IoOp::WriteUncorrectable => self.delegate(core, io),
            IoOp::Flush => self.flush(core, io),
            IoOp::ComputeChecksums { .. } if self.is_checked() && self.volume.map.verifies_checksums() => {
                self.delegate(core, io)
            }
            IoOp::ComputeChecksums { .. } | IoOp::Hash | IoOp::MapHoles | IoOp::WriteTable(_) => {
                core.complete(io, Status::INVALID_OPCODE.with_dnr())
            }
            IoOp::Reset => core.complete(io, Status::SUCCESS),
        }
    }

    fn bytes_of(&self, lba: u64, blocks: u64) -> Range<u64> {
        let block_size = u64::from(self.volume.store.block_size);
        lba * block_size..(lba + blocks) * block_size
    }

    /// Whether an I/O includes a lost block.
    #[inline]
    fn is_marked(&self, io: &Io) -> bool {
        let lost = &self.volume.store.lost;
        lost.has_marks() && lost.is_marked(&mut self.view.borrow_mut(), self.bytes_of(io.lba, io.blocks))
    }

    /// Records a read that has met a bad sector, so that the agent can repair the snapshots that contain it.
    #[inline]
    pub(super) fn note_status(&self, lba: u64, blocks: u64, status: IoStatus) {
        if status.is(Status::UNRECOVERED_READ_ERROR) {
            self.volume.store.lost.note_failed_read(&mut self.view.borrow_mut(), self.bytes_of(lba, blocks));
        }
    }

    fn read(self: &Rc<Self>, core: &Core, io: Io) {
        let (cluster, within) = self.clusters.locate(io.lba);
        if within + io.blocks > self.clusters.blocks || self.is_checked() {
            return self.read_split(core, io);
        }
        let plain = self.view.borrow_mut().plain(cluster);
        if let Some(at) = plain {
            return self.pass(core, io, self.block_of(at) + within);
        }
        let (place, blocks) = self.clusters.source(&mut self.view.borrow_mut(), cluster, within);
        match place {
            _ if blocks < io.blocks => self.read_split(core, io),
            Place::Own(at) | Place::Ancestor(at) => self.pass(core, io, self.block_of(at) + within),
            Place::Zeroes => {
                io.bufs.iter().for_each(|b| b.fill(0));
                core.complete(io, Status::SUCCESS);
            }
            // A volume that depends on an external snapshot has no bdev.
            Place::External => core.complete(io, Status::INTERNAL_ERROR),
        }
    }

    fn write(self: &Rc<Self>, core: &Core, io: Io) {
        let (first, within) = self.clusters.locate(io.lba);
        if within + io.blocks <= self.clusters.blocks && !self.is_checked() {
            let own = self.view.borrow_mut().plain(first);
            if let Some(at) = own {
                return self.pass(core, io, self.block_of(at) + within);
            }
        }
        let (last, _) = self.clusters.locate(io.lba + io.blocks.max(1) - 1);
        let Err(io) = self.write_split(core, io) else { return };
        if last >= self.view.borrow_mut().clusters() {
            return core.complete(io, Status::LBA_OUT_OF_RANGE);
        }
        self.request_write(core, io);
    }

    fn flush(self: &Rc<Self>, core: &Core, io: Io) {
        self.rhythm.count_flush();
        // The owner core also lets the flushes that arrive during another one share the next.
        if (self.is_checked() && self.volume.store.checksums.has_unwritten()) || self.disk.is_flushing() {
            return self.delegate(core, io);
        }
        let mark = self.volume.store.durability.mark();
        let blocks = self.store.base.bdev().num_blocks();
        self.pass_then(core, io, 0, blocks, FollowUp::Durable(mark));
    }

    /// First block of a cluster on the disk.
    pub(super) fn block_of(&self, cluster: u32) -> u64 {
        u64::from(cluster) * self.clusters.blocks
    }

    /// Forwards the unsplit I/O to the base device at `lba`.
    #[inline]
    pub(super) fn pass(self: &Rc<Self>, core: &Core, mut io: Io, lba: u64) {
        let mut then = FollowUp::Done { lba: io.lba, blocks: io.blocks };
        if io.op == (IoOp::Write { fua: true }) && self.volume.store.has_volatile_metadata() {
            io.op = IoOp::Write { fua: false };
            then = FollowUp::Flush;
        }
        let blocks = io.blocks;
        self.pass_then(core, io, lba, blocks, then);
    }

    fn pass_then(self: &Rc<Self>, core: &Core, mut io: Io, lba: u64, blocks: u64, then: FollowUp) {
        let period = self.store.flights.begin();
        let mut running = self.running.borrow_mut();
        let entry = running.vacant_entry();
        let origin = io.divert(Rc::clone(self) as Rc<dyn IoSink>, entry.key() as u64);
        entry.insert(Running::Whole { origin, request: Request { op: io.op, lba, blocks }, period, then });
        drop(running);
        io.lba = lba;
        io.blocks = blocks;
        self.disk.submit(core, &self.store.base, io);
    }

    /// Stops the channel. Returns a receiver that resolves when its disk I/O has drained, or `None` if there is none.
    pub(super) fn stop(self: &Rc<Self>, core: &Core) -> Option<oneshot::Receiver<()>> {
        self.stopped.set(true);
        // Requests queued before the stop are sent first. The acknowledgement can still overtake them, in which case
        // the lvstore holds them back until its operation has ended.
        self.send_requests(core);
        if self.running.borrow().is_empty() {
            return None;
        }
        let (sender, receiver) = oneshot::channel();
        self.stops.borrow_mut().push(sender);
        Some(receiver)
    }

    /// Resumes the channel and resubmits the queued I/O.
    pub(super) fn resume_io(self: &Rc<Self>, core: &Core) {
        self.stopped.set(false);
        let queued = self.queued.take();
        for io in queued {
            self.submit(core, io);
        }
        self.unregister_if_idle(core);
    }

    /// Unregisters the channel if it is closed and idle. Called after completions.
    pub(super) fn unregister_if_idle(self: &Rc<Self>, core: &Core) {
        let idle = self.running.borrow().is_empty() && self.queued.borrow().is_empty() && self.asks.is_empty();
        if self.closed.get() && idle {
            CoreLvolState::of(core).remove(core, self);
        }
    }

    fn on_disk_io_done(self: &Rc<Self>, core: &Core, period: Period) {
        self.store.flights.end(period);
        if self.running.borrow().is_empty() {
            if !self.stops.borrow().is_empty() {
                for sender in self.stops.take() {
                    let _ = sender.send(());
                }
            }
            if self.closed.get() {
                self.unregister_if_idle(core);
            }
        }
    }

    fn whole_done(self: &Rc<Self>, core: &Core, origin: Origin, period: Period, then: FollowUp, status: IoStatus) {
        match then {
            FollowUp::Flush if status.is_success() => {
                let mark = self.volume.store.durability.mark();
                let blocks = self.store.base.bdev().num_blocks();
                let request = Request { op: IoOp::Flush, lba: 0, blocks };
                let running = Running::Whole { origin, request, period, then: FollowUp::Durable(mark) };
                let tag = self.running.borrow_mut().insert(running) as u64;
                let sink = Rc::clone(self) as Rc<dyn IoSink>;
                let flush = Io::new(IoOp::Flush, 0, blocks, engine_bdev::Bufs::new(), sink, tag);
                return self.disk.submit(core, &self.store.base, flush);
            }
            FollowUp::Done { lba, blocks } => self.note_status(lba, blocks, status),
            FollowUp::Durable(mark) if status.is_success() => self.volume.store.durability.flushed(mark),
            _ => {}
        }
        self.on_disk_io_done(core, period);
        origin.finish(core, status);
    }
}

impl IoSink for ChannelState {
    fn io_done(self: Rc<Self>, core: &Core, tag: u64, status: IoStatus) {
        let running = self.running.borrow_mut().remove(tag as usize);
        match running {
            Running::Whole { origin, request, period, then } => {
                self.whole_done(core, origin, period, then, self.disk.completed(request, status));
            }
            Running::ChildIo { split, request, period } => {
                // The checksums of a write are recorded before the lvstore may reuse its cluster.
                self.child_done(core, split, self.disk.completed(request, status));
                self.on_disk_io_done(core, period);
            }
        }
    }
}
