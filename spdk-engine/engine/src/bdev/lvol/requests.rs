//! Requests from a channel to the lvstore's owner core, which performs the I/O that changes a map or needs metadata.
//!
//! *Flow.* Requests from one poll iteration are sent in one message, and the lvstore batches concurrent requests into
//! shared metadata writes. Each request gets its own response. The owner core performs a write from a copy of its data.
//!
//! *Invariants.* An I/O that waits for a response is not in flight on the channel's disk.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use engine_bdev::{Io, IoOp, IoStatus};
use engine_reactor::{Core, CoreId};
use nvme_wire::Status;
use nvme_wire::checksums::Mode;
use slab::Slab;

use super::channel::ChannelState;
use super::owner;
use super::payload::Payload;
use super::percore::CoreLvolState;

/// Operation requested from the owner core.
#[derive(Debug)]
pub enum OwnerOp {
    /// Write data at a byte offset, and make it durable if `fua` is set.
    Write { offset: u64, data: Payload, fua: bool },
    /// Read and verify a byte range.
    Read { offset: u64, len: u64 },
    /// Make all completed writes and their checksums durable.
    Flush,
    /// Check or compute the checksums of a byte range.
    Checksums { offset: u64, len: u64, mode: Mode },
    /// Zero a byte range.
    Zeroes { offset: u64, len: u64 },
    /// Zero and deallocate a byte range.
    Unmapped { offset: u64, len: u64 },
    /// Make reads of a byte range fail.
    Uncorrectable { offset: u64, len: u64 },
}

impl OwnerOp {
    /// Whether the operation ends with a flush.
    pub fn flushes(&self) -> bool {
        matches!(self, Self::Write { fua: true, .. } | Self::Flush)
    }

    /// Whether the operation may change the volume's map.
    pub fn changes_map(&self) -> bool {
        !matches!(self, Self::Read { .. } | Self::Flush | Self::Checksums { .. })
    }
}

/// A request to the owner core.
#[derive(Debug)]
pub struct OwnerRequest {
    pub from: Requester,
    pub want: OwnerOp,
}

/// Where the response to a request goes.
#[derive(Debug, Clone, Copy)]
pub struct Requester {
    core: CoreId,
    channel: u64,
    /// The channel's identifier for the request.
    slot: usize,
}

/// Outstanding requests of one channel.
#[derive(Default)]
pub struct OwnerRequests {
    /// The I/Os that the owner core is performing.
    asked: RefCell<Slab<Io>>,
    unsent: RefCell<Vec<OwnerRequest>>,
    will_send: Cell<bool>,
}

impl OwnerRequests {
    /// Whether no request is outstanding.
    pub fn is_empty(&self) -> bool {
        self.asked.borrow().is_empty()
    }
}

impl ChannelState {
    /// Has the owner core perform a write.
    pub(super) fn request_write(self: &Rc<Self>, core: &Core, io: Io) {
        let block_size = u64::from(self.volume.store.block_size);
        let len = (io.blocks * block_size) as usize;
        let data = Payload::new(core.pool(), &io.bufs, len);
        let want = OwnerOp::Write { offset: io.lba * block_size, data, fua: io.op == IoOp::Write { fua: true } };
        self.ask(core, io, want);
    }

    /// Has the owner core perform any I/O other than a write.
    pub(super) fn delegate(self: &Rc<Self>, core: &Core, io: Io) {
        let block_size = u64::from(self.volume.store.block_size);
        let offset = io.lba * block_size;
        let len = io.blocks * block_size;
        let want = match io.op {
            IoOp::Read => OwnerOp::Read { offset, len },
            IoOp::Flush => OwnerOp::Flush,
            IoOp::ComputeChecksums { mode } => OwnerOp::Checksums { offset, len, mode },
            IoOp::Unmap => OwnerOp::Unmapped { offset, len },
            IoOp::WriteUncorrectable => OwnerOp::Uncorrectable { offset, len },
            _ => OwnerOp::Zeroes { offset, len },
        };
        self.ask(core, io, want);
    }

    fn ask(self: &Rc<Self>, core: &Core, io: Io, want: OwnerOp) {
        let slot = self.asks.asked.borrow_mut().insert(io);
        let ask = OwnerRequest { from: Requester { core: core.id(), channel: self.id, slot }, want };
        self.asks.unsent.borrow_mut().push(ask);
        if !self.asks.will_send.replace(true) {
            let inner = Rc::clone(self);
            core.defer(move |core| inner.send_requests(core));
        }
    }

    /// Sends the requests queued in this poll iteration.
    pub(super) fn send_requests(&self, core: &Core) {
        self.asks.will_send.set(false);
        let asks = self.asks.unsent.take();
        if asks.is_empty() {
            return;
        }
        let owner = self.volume.store.owner;
        let key = self.volume.key();
        if owner == core.id() {
            return owner::serve(core, key, asks);
        }
        core.post(owner, move |core| owner::serve(core, key, asks));
    }

    fn on_response(self: &Rc<Self>, core: &Core, slot: usize, status: IoStatus, data: &[u8]) {
        let status = self.disk.unless_failed(status);
        let asked = self.asks.asked.borrow_mut().try_remove(slot);
        if let Some(io) = asked {
            let mut rest = data;
            for buf in io.bufs.iter().filter(|_| !data.is_empty()) {
                buf.copy_from(rest.split_off(..buf.len().min(rest.len())).unwrap_or_default(), 0);
            }
            core.complete(io, status);
        }
        self.unregister_if_idle(core);
    }
}

/// Sends the response, with the data of a read, to the requesting channel. Called on the owner core.
pub fn answer(core: &Core, ask: Requester, status: IoStatus, data: Vec<u8>) {
    if ask.core == core.id() {
        return deliver(core, ask, status, &data);
    }
    core.post(ask.core, move |core| deliver(core, ask, status, &data));
}

fn deliver(core: &Core, ask: Requester, status: IoStatus, data: &[u8]) {
    if let Some(channel) = CoreLvolState::of(core).channel(ask.channel) {
        channel.on_response(core, ask.slot, status, data);
    }
}

/// Maps an lvstore error to an I/O status.
#[must_use]
pub fn status_of(error: &lvol_core::Error) -> IoStatus {
    use lvol_core::{DeviceError, Error};
    match error {
        Error::NoSpace(_) | Error::Device(DeviceError::NoSpace) => Status::CAPACITY_EXCEEDED,
        Error::NotPermitted(_) => Status::NAMESPACE_WRITE_PROTECTED.with_dnr(),
        Error::Invalid(_) => Status::LBA_OUT_OF_RANGE,
        Error::ExternalSnapshot => Status::NAMESPACE_NOT_READY,
        Error::Device(DeviceError::Io) | Error::Unreadable(_) => Status::WRITE_FAULT,
        _ => Status::INTERNAL_ERROR,
    }
}
