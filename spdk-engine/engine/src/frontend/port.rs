//! Request processing for one disk on its data core. Requests are split into child I/Os, executed, and queued while the
//! bdev is unavailable.
//!
//! *Invariants.* Write data is copied from the host once, into a buffer that the host cannot access (stable payload,
//! rule 4), so a retried child I/O writes the same bytes. No I/O starts while I/O of a previous bdev or of a withdrawn
//! client is in flight, because that could overwrite newer data (host reconnection, rule 17).
//!
//! *Bounds.* The clients' queues bound the number of requests. At most [`PIECES_MAX`] buffers are used for reads and as
//! many for writes. The bounds are separate so that throttling one direction does not block the other.
//!
//! *Failures.* Transient errors (path error, command interrupted) and all errors during the removal of the bdev are
//! retried for as long as the client remains. Any other error fails the request.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::rc::Rc;

use addax_hugepages::{Buf, BufSlice};
use engine_bdev::awaited::PIECE_BYTES;
use engine_bdev::{Chan, Io, IoOp, IoSink, IoStatus, can_spare};
use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use engine_reactor::wait::Waiters;
use nvme_wire::Status;
use slab::Slab;

use super::{SECTOR_BYTES, Shape};

const PIECES_MAX: usize = 128;
/// Maximum bytes that one child I/O zeroes or discards, equal to the largest NVMe command.
const CLEAR_BYTES: u64 = 32 << 20;
/// Delay before retrying after a transient error.
const RETRY_NS: Nanos = 100 * NANOS_PER_MS;
/// Number of pool buffers per size class that a port leaves for NVMe hosts. A port can allocate outside the pool, but
/// NVMe hosts must wait if the pool is empty.
const POOL_RESERVE: u32 = 128;

/// An I/O request from a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Request {
    /// The operation. The `fua` flag of a write is ignored in favor of `durable`.
    pub op: IoOp,
    pub sector: u64,
    pub bytes: u64,
    /// Whether a modification must be durable before it completes.
    pub durable: bool,
}

/// A source of requests, such as the queues of a ublk device. `at` is a byte offset into a request's data.
pub trait Client {
    /// Copies write data from the host. Returns false if the data is inaccessible.
    fn capture(&self, tag: u32, at: u64, into: &mut [u8]) -> bool;
    /// Copies read data to the host. Returns false if the host's buffer is inaccessible.
    fn deliver(&self, tag: u32, at: u64, data: &BufSlice) -> bool;
    /// Completes a request. May be called from within [`Port::submit`].
    fn done(self: Rc<Self>, core: &Core, tag: u32, status: IoStatus);
}

/// Identifies a port on its core.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct PortId(pub(super) u64);

#[derive(Default)]
struct Ports(RefCell<HashMap<PortId, Rc<Port>>>);

impl PortId {
    pub(super) fn create(self, core: &Core, shape: Shape) {
        let chan = Default::default();
        let state = Default::default();
        let draining = Default::default();
        let retry_is_due = Default::default();
        let drained = Default::default();
        let port = Port { shape, chan, state, draining, retry_is_due, drained };
        core.local(Ports::default).0.borrow_mut().insert(self, Rc::new(port));
    }

    pub(super) fn remove(self, core: &Core) {
        core.local(Ports::default).0.borrow_mut().remove(&self);
    }

    /// Returns the port.
    ///
    /// # Panics
    /// Panics if the port does not exist on this core. It exists for every message that was sent to the port's core
    /// before its device handle was dropped.
    pub fn on(self, core: &Core) -> Rc<Port> {
        Rc::clone(&core.local(Ports::default).0.borrow()[&self])
    }
}

/// An outstanding request.
struct Job {
    /// `None` after the client has withdrawn.
    client: Option<Rc<dyn Client>>,
    tag: u32,
    op: IoOp,
    flush_after: bool,
    start: u64,
    end: u64,
    /// First block not yet assigned to a child I/O, or `None` once the request has left its queue.
    next: Option<u64>,
    pieces: u32,
    status: IoStatus,
}

impl Job {
    fn line(&self) -> usize {
        usize::from(!matches!(self.op, IoOp::Read | IoOp::Flush))
    }
}

struct ChildIo {
    job: usize,
    lba: u64,
    blocks: u64,
    data: Option<BufSlice>,
}

#[derive(Default)]
struct JobQueue {
    /// Queued requests. Only the first may have child I/Os.
    jobs: VecDeque<usize>,
    pieces: usize,
}

#[derive(Default)]
struct Workload {
    jobs: Slab<Job>,
    pieces: Slab<ChildIo>,
    lines: [JobQueue; 2],
    /// Child I/Os to retry: `held` after a delay, and `due` immediately.
    held: Vec<usize>,
    due: VecDeque<usize>,
    /// Number of child I/Os in flight. `is_stale` is set if they were submitted to a previous bdev.
    issued: usize,
    is_stale: bool,
}

impl Workload {
    /// Returns the next child I/O that may start.
    fn next(&mut self, block_size: u32) -> Option<usize> {
        if let Some(key) = self.due.pop_front() {
            return Some(key);
        }
        let line = self.lines.iter_mut().find(|line| line.pieces < PIECES_MAX && !line.jobs.is_empty())?;
        let key = *line.jobs.front()?;
        let job = &mut self.jobs[key];
        let most = if matches!(job.op, IoOp::Read | IoOp::Write { .. }) { PIECE_BYTES } else { CLEAR_BYTES };
        let lba = job.next?;
        let blocks = (job.end - lba).min(most / u64::from(block_size));
        job.next = Some(lba + blocks).filter(|next| *next < job.end);
        if job.next.is_none() {
            line.jobs.pop_front();
        }
        job.pieces += 1;
        line.pieces += 1;
        Some(self.pieces.insert(ChildIo { job: key, lba, blocks, data: None }))
    }

    fn add(&mut self, job: Job) {
        let line = job.line();
        self.lines[line].jobs.push_back(self.jobs.insert(job));
    }

    /// Completes a child I/O. Returns its request if that is now complete.
    fn end(&mut self, key: usize, status: IoStatus) -> Option<Job> {
        let key = self.pieces.remove(key).job;
        let job = &mut self.jobs[key];
        let line = &mut self.lines[job.line()];
        line.pieces -= 1;
        job.pieces -= 1;
        if !status.is_success() {
            job.status = status;
            if job.next.take().is_some() {
                line.jobs.pop_front();
            }
        }
        let job = (job.pieces == 0 && job.next.is_none()).then(|| self.jobs.remove(key))?;
        if job.flush_after && job.status.is_success() && job.client.is_some() {
            self.add(Job { op: IoOp::Flush, flush_after: false, start: 0, end: 0, next: Some(0), ..job });
            return None;
        }
        Some(job)
    }
}

/// Executes the requests of one disk. See the module documentation.
pub struct Port {
    shape: Shape,
    chan: RefCell<Option<Rc<Chan>>>,
    state: RefCell<Workload>,
    /// While set, no I/O starts until all in-flight I/O has completed.
    draining: Cell<bool>,
    retry_is_due: Cell<bool>,
    drained: Waiters,
}

impl Port {
    /// Returns the number of outstanding requests.
    pub fn requests(&self) -> usize {
        self.state.borrow().jobs.len()
    }

    /// Submits a request. `client` is notified of its completion unless it withdraws first.
    pub fn submit(self: &Rc<Self>, core: &Core, client: Rc<dyn Client>, tag: u32, request: Request) {
        let (start, end) = match blocks(&self.shape, &request) {
            Ok((start, end)) if start < end || request.op == IoOp::Flush => (start, end),
            other => return client.done(core, tag, other.err().unwrap_or(Status::SUCCESS)),
        };
        let (op, flush_after) = match request.op {
            IoOp::Write { .. } => (IoOp::Write { fua: request.durable }, false),
            op => (op, request.durable && matches!(op, IoOp::Unmap | IoOp::WriteZeroes)),
        };
        let client = Some(client);
        let next = Some(start);
        let status = Status::SUCCESS;
        self.state.borrow_mut().add(Job { client, tag, op, flush_after, start, end, next, pieces: 0, status });
        self.pump(core);
    }

    /// Drops the requests of a client without ever completing them. I/O that has already started may still take effect.
    pub fn withdraw(self: &Rc<Self>, core: &Core, client: &Rc<dyn Client>) {
        let mut guard = self.state.borrow_mut();
        let state = &mut *guard;
        for (_, job) in &mut state.jobs {
            if job.client.take_if(|own| Rc::ptr_eq(own, client)).is_some() {
                job.next = None;
            }
        }
        for line in &mut state.lines {
            line.jobs.retain(|key| state.jobs[*key].client.is_some());
        }
        state.jobs.retain(|_, job| job.client.is_some() || job.pieces > 0);
        for key in std::mem::take(&mut state.held).into_iter().chain(std::mem::take(&mut state.due)) {
            if state.jobs[state.pieces[key].job].client.is_some() {
                state.due.push_back(key);
            } else {
                state.end(key, Status::SUCCESS);
            }
        }
        if state.jobs.iter().any(|(_, job)| job.client.is_none())
            && !self.draining.replace(true)
            && let Some(chan) = self.chan.borrow().clone()
        {
            // The requests of other clients also leave the gate, and are retried.
            let this = Rc::clone(self);
            let home = core.clone();
            core.spawn(async move { chan.without_gated(&home, this.drained.until(|| !this.draining.get())).await });
        }
        drop(guard);
        self.pump(core);
    }

    /// Stops starting I/O. The future closes the channel once in-flight I/O has completed.
    pub(super) fn pause(self: Rc<Self>, core: &Core) -> impl Future<Output = ()> + use<> {
        let chan = self.chan.take();
        let core = core.clone();
        if self.state.borrow().issued > 0 {
            self.state.borrow_mut().is_stale = true;
            self.draining.set(true);
        }
        chan.iter().for_each(|chan| chan.release_all(&core));
        async move {
            let drained = self.drained.until(|| !self.draining.get());
            let Some(chan) = chan else { return drained.await };
            chan.without_gated(&core, drained).await;
            chan.close(&core);
        }
    }

    pub(super) fn resume(self: &Rc<Self>, core: &Core, chan: Chan) {
        *self.chan.borrow_mut() = Some(Rc::new(chan));
        self.retry(core);
    }

    fn retry(self: &Rc<Self>, core: &Core) {
        {
            let state = &mut *self.state.borrow_mut();
            state.due.extend(state.held.drain(..));
        }
        self.pump(core);
    }

    fn pump(self: &Rc<Self>, core: &Core) {
        let Some(chan) = self.chan.borrow().clone().filter(|_| !self.draining.get()) else { return };
        loop {
            let Some(key) = self.state.borrow_mut().next(self.shape.block_size) else { return };
            match self.prepare(core, key, &chan) {
                Ok(io) => chan.submit(core, io),
                Err(status) => self.end(core, key, status),
            }
        }
    }

    fn prepare(self: &Rc<Self>, core: &Core, key: usize, chan: &Chan) -> Result<Io, IoStatus> {
        let num_blocks = chan.num_blocks();
        let state = &mut *self.state.borrow_mut();
        let piece = &mut state.pieces[key];
        let job = &state.jobs[piece.job];
        if job.end > num_blocks {
            return Err(Status::LBA_OUT_OF_RANGE);
        }
        let block = u64::from(self.shape.block_size);
        let buffer = || {
            let bytes = (piece.blocks * block) as usize;
            let pool = core.pool();
            let may_take = pool.free(bytes) > POOL_RESERVE && (can_spare(pool, bytes) || !chan.bdev().is_loading());
            let pooled = may_take.then(|| pool.take(bytes)).flatten();
            pooled.unwrap_or_else(|| Buf::alloc_unpooled(bytes)).into_slice()
        };
        match job.op {
            // Use a new buffer for each attempt, because data for an abandoned attempt may still arrive in the old one.
            IoOp::Read => piece.data = Some(buffer()),
            IoOp::Write { .. } if piece.data.is_none() => {
                let mut data = buffer();
                let at = (piece.lba - job.start) * block;
                let both = job.client.as_ref().zip(data.get_mut());
                if !both.is_some_and(|(client, into)| client.capture(job.tag, at, into)) {
                    return Err(Status::DATA_TRANSFER_ERROR);
                }
                piece.data = Some(data);
            }
            _ => {}
        }
        state.issued += 1;
        let blocks = if job.op == IoOp::Flush { num_blocks } else { piece.blocks };
        Ok(Io::new(job.op, piece.lba, blocks, piece.data.iter().cloned().collect(), Rc::clone(self) as _, key as u64))
    }

    fn end(&self, core: &Core, key: usize, status: IoStatus) {
        let ended = self.state.borrow_mut().end(key, status);
        if let Some(Job { client: Some(client), tag, status, .. }) = ended {
            client.done(core, tag, status);
        }
    }

    /// Returns the final status of a child I/O that the bdev has completed, or `None` if it will be retried.
    fn final_status(&self, key: usize, status: IoStatus) -> Option<IoStatus> {
        let state = &mut *self.state.borrow_mut();
        state.issued -= 1;
        let piece = &state.pieces[key];
        let job = &state.jobs[piece.job];
        let Some(client) = &job.client else { return Some(status) };
        if !status.is_success() {
            if state.is_stale || status.is(Status::INTERNAL_PATH_ERROR) || status.is(Status::COMMAND_INTERRUPTED) {
                state.held.push(key);
                return None;
            }
        } else if let (IoOp::Read, Some(data)) = (job.op, &piece.data)
            && !client.deliver(job.tag, (piece.lba - job.start) * u64::from(self.shape.block_size), data)
        {
            return Some(Status::DATA_TRANSFER_ERROR);
        }
        Some(status)
    }
}

impl IoSink for Port {
    fn io_done(self: Rc<Self>, core: &Core, tag: u64, status: IoStatus) {
        match self.final_status(tag as usize, status) {
            Some(status) => self.end(core, tag as usize, status),
            None if self.retry_is_due.replace(true) => {}
            None => {
                let this = Rc::clone(&self);
                let retry = move |core: &Core| {
                    this.retry_is_due.set(false);
                    this.retry(core);
                };
                core.after(RETRY_NS, Rc::new(retry));
            }
        }
        if self.draining.get() && self.state.borrow().issued == 0 {
            self.state.borrow_mut().is_stale = false;
            self.draining.set(false);
            self.drained.wake();
        }
        self.pump(core);
    }

    fn lend(&self, tag: u64, data: &BufSlice) -> bool {
        self.state.borrow_mut().pieces[tag as usize].data = Some(data.clone());
        true
    }
}

/// Validates a request against the disk's properties and returns its half-open block range.
fn blocks(shape: &Shape, request: &Request) -> Result<(u64, u64), IoStatus> {
    match request.op {
        IoOp::Flush => return Ok((0, 0)),
        IoOp::Read => {}
        _ if shape.read_only => return Err(Status::NAMESPACE_WRITE_PROTECTED),
        IoOp::Unmap if !shape.discards => return Err(Status::INVALID_OPCODE),
        _ => {}
    }
    let start = request.sector.checked_mul(SECTOR_BYTES).ok_or(Status::LBA_OUT_OF_RANGE)?;
    let end = start.checked_add(request.bytes).ok_or(Status::LBA_OUT_OF_RANGE)?;
    let block = u64::from(shape.block_size);
    if (start | end).is_multiple_of(block) { Ok((start / block, end / block)) } else { Err(Status::INVALID_FIELD) }
}
