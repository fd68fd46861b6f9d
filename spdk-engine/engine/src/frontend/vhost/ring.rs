//! One running virtqueue, on the core of its disk's port.
//!
//! *Flow.* The available requests are taken after a kick, and at the end of a poll iteration that had completions. The
//! port executes them. Each completed request gets its status and is added to the used ring, and the guest gets at most
//! one interrupt per iteration. An idle ring uses no CPU.
//!
//! *Invariants.* Each head descriptor has at most one outstanding request, which bounds the number of requests. After
//! [`stop`], guest memory is not accessed.
//!
//! *Failures.* If the driver violates the protocol, the ring takes no more requests until it is restarted, as after a
//! reset.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::error::Error;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Acquire;

use addax_hugepages::BufSlice;
use virtio_queue::{Queue, QueueOwnedT, QueueT};
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};

use super::blk::{self, Answer, Chain, ChainRequest, SERIAL_BYTES};
use super::inflight::Inflight;
use super::sys;
use crate::bdev::{IoOp, IoStatus};
use crate::frontend::{Client, Port, PortId};
use crate::reactor::driver::{NANOS_PER_S, Nanos};
use crate::reactor::wait::Waiters;
use crate::reactor::{Core, OnReady, WatchId};

/// Maximum number of requests taken before other work on the core runs.
const BATCH: usize = 64;
/// Time that [`stop`] waits for outstanding requests if the ring has no in-flight log from which to resubmit them.
const STOP_NS: Nanos = 30 * NANOS_PER_S;

type Fault = Box<dyn Error>;

/// All that a ring needs to run.
pub struct Setup {
    pub memory: GuestMemoryMmap,
    /// The queue, positioned at the index where the peer wants it to resume.
    pub queue: Queue,
    pub kick: Arc<File>,
    pub call: Option<Arc<File>>,
    pub inflight: Option<Inflight>,
    pub features: u64,
    pub serial: [u8; SERIAL_BYTES],
}

struct Ring {
    port: Rc<Port>,
    memory: GuestMemoryMmap,
    queue: RefCell<Queue>,
    kick: Arc<File>,
    call: Option<Arc<File>>,
    inflight: Option<RefCell<Inflight>>,
    durable: bool,
    serial: [u8; SERIAL_BYTES],
    /// The open requests by head: their buffers, and the number of bytes written on success.
    open: RefCell<Vec<Option<(Chain, u32)>>>,
    is_taking: Cell<bool>,
    has_answered: Cell<bool>,
    flush_is_scheduled: Cell<bool>,
    answers: Waiters,
}

#[derive(Default)]
struct Rings(RefCell<HashMap<(PortId, u32), (Rc<Ring>, WatchId)>>);

/// Starts ring `index` of a disk, which must not be running. Resubmits previously open requests before taking new ones.
pub fn start(core: &Core, port: PortId, index: u32, setup: Setup) {
    let Setup { memory, mut queue, kick, call, inflight, features, serial } = setup;
    queue.set_event_idx(features & blk::EVENT_IDX != 0);
    let ring = Rc::new(Ring {
        port: port.on(core),
        open: RefCell::new((0..queue.size()).map(|_| None).collect()),
        memory,
        queue: queue.into(),
        kick,
        call,
        inflight: inflight.map(RefCell::new),
        durable: features & blk::FLUSH == 0,
        serial,
        is_taking: Cell::new(true),
        has_answered: Cell::new(false),
        flush_is_scheduled: Cell::new(false),
        answers: Waiters::default(),
    });
    let watch = core.watch(ring.kick.as_raw_fd(), Rc::clone(&ring) as _);
    core.local(Rings::default).0.borrow_mut().insert((port, index), (Rc::clone(&ring), watch));
    ring.check(ring.recover(core));
    // A crashed process may have omitted an interrupt, or consumed a kick.
    ring.interrupt();
    ring.schedule_flush(core);
}

/// Stops a ring and returns the index of the next request to take. Open requests in the in-flight log are left for the
/// next start, so the stop does not wait for the device. Without a log, it waits for them and fails those that time
/// out.
pub async fn stop(core: Core, port: PortId, index: u32) -> Option<u16> {
    let (ring, watch) = core.local(Rings::default).0.borrow_mut().remove(&(port, index))?;
    core.unwatch(watch);
    ring.is_taking.set(false);
    if ring.inflight.is_none() {
        core.timeout(STOP_NS, ring.answers.until(|| ring.open.borrow().iter().all(Option::is_none))).await;
        let size = ring.queue.borrow().size();
        (0..size).for_each(|head| ring.check(ring.answer(&core, head, Answer::Failed)));
    }
    ring.port.withdraw(&core, &(Rc::clone(&ring) as _));
    if ring.has_answered.take() {
        ring.interrupt();
    }
    Some(ring.queue.borrow().next_avail())
}

impl Ring {
    fn recover(self: &Rc<Self>, core: &Core) -> Result<(), Fault> {
        let mut queue = self.queue.borrow_mut();
        let used = queue.used_idx(&self.memory, Acquire)?.0;
        queue.set_next_used(used);
        let Some(notes) = &self.inflight else { return Ok(()) };
        let Some(open) = notes.borrow_mut().recover(queue.size(), used)? else { return Ok(()) };
        queue.set_next_avail(used.wrapping_add(open.len() as u16));
        drop(queue);
        open.into_iter().try_for_each(|head| self.begin(core, head))
    }

    fn take(self: &Rc<Self>, core: &Core) -> Result<(), Fault> {
        for _ in 0..BATCH {
            let mut queue = self.queue.borrow_mut();
            let Some(head) = queue.iter(&self.memory)?.next().map(|chain| chain.head_index()) else {
                if queue.enable_notification(&self.memory)? {
                    continue;
                }
                return Ok(());
            };
            drop(queue);
            if self.open.borrow().get(usize::from(head)).is_none_or(Option::is_some) {
                return Err("a head that is beyond the table or open already".into());
            }
            if let Some(notes) = &self.inflight {
                notes.borrow_mut().taken(head)?;
            }
            self.begin(core, head)?;
        }
        self.schedule_flush(core);
        Ok(())
    }

    fn begin(self: &Rc<Self>, core: &Core, head: u16) -> Result<(), Fault> {
        let table = GuestAddress(self.queue.borrow().desc_table());
        let size = self.queue.borrow().size();
        let chain = Chain::walk(&self.memory, table, size, head)?;
        let parsed_request = chain.parsed_request(&self.memory, self.durable);
        let written = match parsed_request {
            ChainRequest::Io(request) if request.op == IoOp::Read => request.bytes,
            ChainRequest::Serial => {
                let bytes = chain.writable.bytes().min(SERIAL_BYTES as u64);
                let copy = |to, range| self.memory.write_slice(&self.serial[range], to).is_ok();
                if chain.writable.visit(0, bytes as usize, copy) { bytes } else { 0 }
            }
            _ => 0,
        };
        self.open.borrow_mut()[usize::from(head)] = Some((chain, written as u32));
        match parsed_request {
            ChainRequest::Io(request) => self.port.submit(core, Rc::clone(self) as _, head.into(), request),
            ChainRequest::Serial => self.answer(core, head, Answer::Done)?,
            ChainRequest::Refused(answer) => self.answer(core, head, answer)?,
        }
        Ok(())
    }

    /// Completes the request at `head`, if it is open.
    fn answer(self: &Rc<Self>, core: &Core, head: u16, answer: Answer) -> Result<(), Fault> {
        let Some((chain, written)) = self.open.borrow_mut()[usize::from(head)].take() else { return Ok(()) };
        self.answers.wake();
        self.memory.write_obj(answer as u8, chain.status)?;
        let mut queue = self.queue.borrow_mut();
        let notes = self.inflight.as_ref().map(RefCell::borrow);
        notes.iter().try_for_each(|notes| notes.answering(head))?;
        queue.add_used(&self.memory, head, if answer == Answer::Done { written + 1 } else { 1 })?;
        notes.iter().try_for_each(|notes| notes.answered(head, queue.next_used()))?;
        self.has_answered.set(true);
        self.schedule_flush(core);
        Ok(())
    }

    fn schedule_flush(self: &Rc<Self>, core: &Core) {
        if !self.flush_is_scheduled.replace(true) {
            core.queue_flush(Rc::clone(self) as _);
        }
    }

    fn interrupt(&self) {
        if let Some(mut call) = self.call.as_deref() {
            // A full counter means that an interrupt is already pending.
            let _ = call.write(&1_u64.to_ne_bytes());
        }
    }

    fn check(&self, outcome: Result<(), Fault>) {
        if let Err(fault) = outcome
            && self.is_taking.replace(false)
        {
            tracing::warn!(disk = %self.port.shape().uuid, %fault, "a guest's queue is broken until it is reset");
        }
    }

    fn with_chain(&self, tag: u32, work: impl FnOnce(&Chain) -> bool) -> bool {
        self.open.borrow()[tag as usize].as_ref().is_some_and(|(chain, _)| work(chain))
    }
}

impl OnReady for Ring {
    fn readable(self: Rc<Self>, core: &Core) {
        // The counter's value is irrelevant, because the ring shows the pending work.
        let _ = (&*self.kick).read(&mut [0; 8]);
        if self.is_taking.get() {
            self.check(self.take(core));
        }
    }

    fn writable(self: Rc<Self>, _core: &Core) {}

    fn end_of_iteration(self: Rc<Self>, core: &Core) {
        self.flush_is_scheduled.set(false);
        if self.has_answered.take() && self.queue.borrow_mut().needs_notification(&self.memory).unwrap_or(true) {
            self.interrupt();
        }
        if self.is_taking.get() {
            self.check(self.take(core));
        }
    }
}

impl Client for Ring {
    fn capture(&self, tag: u32, at: u64, into: &mut [u8]) -> bool {
        self.with_chain(tag, |chain| chain.capture(&self.memory, at, into))
    }

    fn deliver(&self, tag: u32, at: u64, data: &BufSlice) -> bool {
        let copy = |to, range| sys::copy_to_guest(&self.memory, to, &data.slice(range));
        self.with_chain(tag, |chain| chain.writable.visit(at, data.len(), copy))
    }

    fn done(self: Rc<Self>, core: &Core, tag: u32, status: IoStatus) {
        self.check(self.answer(core, tag as u16, status.into()));
    }
}
