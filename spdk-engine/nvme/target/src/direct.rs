//! Direct I/O: reads, writes and flushes of an initiator in this process that bypass its socket (ADR 42).
//!
//! The initiator connects and authenticates over TCP like any other. A [`DirectQueue`] then submits its I/O to the
//! namespaces of the [`IoQueue`] at the other end of that connection. Any I/O that needs more than a submission is
//! returned to the caller, which sends it through the socket.
//!
//! *Invariants.* Direct I/O counts as I/O of the target's queue, so fencing stops and drains it (single session,
//! rule 13). A device never gets a buffer that the submitter may reuse, because [`DirectQueue::abandon`] completes I/O
//! that is still at a hung disk.
//!
//! *Bounds.* Like a session, a queue holds no more buffers than remain free in the pool.

use std::cell::RefCell;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::rc::Rc;

use addax_hugepages::BufSlice;
use engine_bdev::{Bufs, Io, IoOp, IoSink, IoStatus, gather, share};
use engine_reactor::driver::Nanos;
use engine_reactor::{Core, CoreId};
use slab::Slab;

use super::poll_group::{self, IoQueue, OpenNamespace};

/// On the control core: the data cores of this process's connecting I/O queues, by local address.
#[derive(Default)]
struct Initiators(RefCell<HashMap<SocketAddr, CoreId>>);

/// While this value exists, the target places the I/O queue that connects from an address on its initiator's core.
pub struct Placement(Rc<Initiators>, SocketAddr);

impl Placement {
    /// Control core: registers the initiator of the connection from `address`.
    #[must_use]
    pub fn new(core: &Core, address: SocketAddr, initiator: CoreId) -> Self {
        let all = core.local(Initiators::default);
        all.0.borrow_mut().insert(address, initiator);
        Self(all, address)
    }

    pub(super) fn find(core: &Core, peer: Option<SocketAddr>) -> Option<CoreId> {
        core.local(Initiators::default).0.borrow().get(&peer?).copied()
    }
}

impl Drop for Placement {
    fn drop(&mut self) {
        self.0.0.borrow_mut().remove(&self.1);
    }
}

struct Command {
    /// `None` once the I/O is abandoned.
    io: Option<Io>,
    /// The buffer into which the device reads.
    read: Option<BufSlice>,
    namespace: Rc<OpenNamespace>,
    started: Nanos,
}

/// The initiator's handle to the target's end of its connection.
pub struct DirectQueue {
    target: Rc<IoQueue>,
    commands: RefCell<Slab<Command>>,
}

impl DirectQueue {
    /// Returns a handle if the connection from `local` to `peer` ends on this core.
    #[must_use]
    pub fn open(core: &Core, local: SocketAddr, peer: SocketAddr) -> Option<Rc<Self>> {
        let target = poll_group::find_connection(core, peer, local)?;
        let queue = Rc::new(Self { target, commands: RefCell::default() });
        queue.target.direct.set(Rc::downgrade(&queue)).ok().map(|()| queue)
    }

    /// Submits an I/O to a namespace, or returns it if it must be sent through the socket.
    #[inline]
    pub fn submit(self: &Rc<Self>, core: &Core, nsid: u32, io: Io) -> Option<Io> {
        let pool = core.pool();
        let bytes = io.bytes();
        let has_room = self.commands.borrow().len() < pool.free(bytes) as usize;
        let Some(namespace) = self.target.admit_direct(nsid).filter(|_| has_room) else { return Some(io) };
        let mut lba = io.lba;
        let mut blocks = io.blocks;
        let mut read = None;
        let bufs = match io.op {
            IoOp::Flush => {
                lba = 0;
                blocks = namespace.chan.num_blocks();
                Bufs::new()
            }
            _ if blocks == 0 || bytes as u64 != blocks << namespace.block_shift => return Some(io),
            // A pooled buffer is reused only after its last handle is dropped.
            IoOp::Write { .. } if io.bufs.iter().all(|part| pool.owns(part.buf())) => share(&io.bufs),
            IoOp::Write { .. } => smallvec::smallvec![gather(core, &io.bufs)],
            IoOp::Read => {
                let Some(buffer) = pool.take(bytes) else { return Some(io) };
                smallvec::smallvec![read.insert(buffer.into_slice()).clone()]
            }
            _ => return Some(io),
        };
        let op = io.op;
        let note = io.note;
        let command = Command { io: Some(io), read, namespace: Rc::clone(&namespace), started: core.now() };
        let tag = self.commands.borrow_mut().insert(command) as u64;
        self.target.count_start(&namespace);
        namespace.chan.submit(core, Io::new(op, lba, blocks, bufs, Rc::clone(self) as _, tag).with_note(note));
        None
    }

    /// Completes all I/O with `status`, because the session has ended. The target's queue still waits for the devices.
    pub fn abandon(&self, core: &Core, status: IoStatus) {
        for io in self.commands.borrow_mut().iter_mut().filter_map(|(_, command)| command.io.take()) {
            core.complete(io, status);
        }
    }

    /// Returns the submission time of the oldest I/O in flight.
    #[must_use]
    pub fn oldest(&self) -> Option<Nanos> {
        self.commands.borrow().iter().map(|(_, command)| command.started).min()
    }

    /// Returns the slots of the I/O in flight.
    pub(super) fn slots(&self) -> Vec<u32> {
        self.commands.borrow().iter().map(|(key, _)| slot(key)).collect()
    }
}

/// Direct I/O uses the slot numbers above those of a session.
fn slot(key: usize) -> u32 {
    (1 << u16::BITS) + key as u32
}

impl IoSink for DirectQueue {
    fn queued(&self, tag: u64, micros: u32) {
        self.commands
            .borrow()
            .get(tag as usize)
            .and_then(|command| command.io.as_ref())
            .inspect(|io| io.report_queued(micros));
    }

    fn io_done(self: Rc<Self>, core: &Core, tag: u64, status: IoStatus) {
        let command = self.commands.borrow_mut().try_remove(tag as usize);
        let Some(Command { io, read, namespace, .. }) = command else { return };
        if let Some(io) = io {
            if let Some(data) = read.filter(|_| status.is_success()) {
                io.deliver(&data);
            }
            core.complete(io, status);
        }
        self.target.count_end(core, slot(tag as usize), &namespace);
    }
}
