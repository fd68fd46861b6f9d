//! The queues of one device, on the core of its port.
//!
//! *Flow.* Requests arrive on an io_uring, which is polled in each iteration while it has traffic, and watched
//! otherwise. The port executes them. The results of an iteration are committed in one system call, which also fetches
//! the next requests.
//!
//! *Invariants.* Each tag either has a pending fetch or an open request, which is one that was fetched and not yet
//! completed. The kernel cannot stop a device that has open requests, so call [`refuse`] before stopping it, and
//! [`close`] afterwards. The ring of a live device is closed only by the exit of the process.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::io;
use std::rc::Rc;

use addax_hugepages::BufSlice;
use engine_bdev::IoStatus;
use engine_reactor::{Core, OnReady, Polled, WatchId};
use nvme_wire::Status;

use super::abi::{Descriptor, Info};
use super::sys::Queues;
use crate::frontend::{Client, Port, PortId};

/// Maximum number of requests taken before other work on the core runs.
const BATCH: usize = 64;

struct Server {
    port: Rc<Port>,
    /// Shared only so that the queues can outlive the server when its core stops.
    queues: Rc<RefCell<Queues>>,
    depth: u32,
    /// The open requests, indexed by tag number across all queues.
    open: Vec<Cell<Option<Descriptor>>>,
    is_refusing: Cell<bool>,
    flush_is_scheduled: Cell<bool>,
}

#[derive(Default)]
struct Servers(RefCell<HashMap<PortId, (Rc<Server>, WatchId)>>);

impl Drop for Servers {
    /// Leaves the rings open until the process exits. When a ring is closed, Linux 6.12 requeues the device's open
    /// requests once, but still delivers requests that are on their way to a living thread. Nothing would complete
    /// those, and the kernel would wait for them forever instead of allowing a recovery.
    fn drop(&mut self) {
        self.0.get_mut().values().for_each(|(server, _)| std::mem::forget(Rc::clone(&server.queues)));
    }
}

/// Starts a fetch on every tag of a device. The kernel waits for that before it starts or recovers the device.
pub fn open(core: &Core, port: PortId, info: Info) -> io::Result<()> {
    if let Err(error) = engine_reactor::system::become_flusher() {
        tracing::warn!(%error, "without CAP_SYS_RESOURCE a ublk device can stall when memory is short");
    }
    let server = Rc::new(Server {
        port: port.on(core),
        queues: Rc::new(Queues::open(info.id, info.queues, info.depth)?.into()),
        depth: info.depth.into(),
        open: vec![Cell::new(None); usize::from(info.queues) * usize::from(info.depth)],
        is_refusing: Cell::new(false),
        flush_is_scheduled: Cell::new(false),
    });
    (0..server.open.len() as u32).for_each(|number| server.queues.borrow_mut().fetch(server.place(number), None));
    server.schedule_flush(core);
    let watch = core.watch_hot(server.queues.borrow().raw(), Rc::clone(&server) as _);
    core.local(Servers::default).0.borrow_mut().insert(port, (server, watch));
    Ok(())
}

/// Fails all open and future requests.
pub fn refuse(core: &Core, port: PortId) {
    let Some((server, _)) = core.local(Servers::default).0.borrow().get(&port).cloned() else { return };
    server.is_refusing.set(true);
    server.port.withdraw(core, &(Rc::clone(&server) as _));
    (0..server.open.len() as u32).for_each(|number| Rc::clone(&server).done(core, number, Status::INTERNAL_ERROR));
}

/// Stops serving the device without completing its open requests.
pub fn close(core: &Core, port: PortId) {
    let Some((server, watch)) = core.local(Servers::default).0.borrow_mut().remove(&port) else { return };
    core.unwatch(watch);
    server.port.withdraw(core, &(Rc::clone(&server) as _));
}

impl Server {
    /// Splits a tag number into queue and tag.
    fn place(&self, number: u32) -> (u16, u16) {
        ((number / self.depth) as u16, (number % self.depth) as u16)
    }

    fn schedule_flush(self: &Rc<Self>, core: &Core) {
        if !self.flush_is_scheduled.replace(true) {
            core.queue_flush(Rc::clone(self) as _);
        }
    }

    fn begin(self: &Rc<Self>, core: &Core, number: u32, descriptor: Descriptor) {
        self.open[number as usize].set(Some(descriptor));
        match descriptor.request() {
            _ if self.is_refusing.get() => Rc::clone(self).done(core, number, Status::INTERNAL_ERROR),
            Some(request) => self.port.submit(core, Rc::clone(self) as _, number, request),
            None => Rc::clone(self).done(core, number, Status::INVALID_OPCODE),
        }
    }
}

impl OnReady for Server {
    fn readable(self: Rc<Self>, core: &Core) {
        self.poll(core);
    }

    fn writable(self: Rc<Self>, _core: &Core) {}

    fn poll(self: Rc<Self>, core: &Core) -> Polled {
        for count in 0..BATCH {
            let next = self.queues.borrow_mut().next();
            match next {
                None if count == 0 => return Polled::Nothing,
                None => break,
                Some(((queue, tag), Ok(request))) => {
                    self.begin(core, u32::from(queue) * self.depth + u32::from(tag), request)
                }
                // The device was stopped.
                Some((_, Err(error))) if error.raw_os_error() == Some(libc::ENODEV) => {}
                Some((place, Err(error))) => tracing::error!(?place, %error, "a tag of a ublk device is lost"),
            }
        }
        Polled::Worked
    }

    fn end_of_iteration(self: Rc<Self>, core: &Core) {
        self.flush_is_scheduled.set(false);
        if !self.queues.borrow_mut().submit() {
            self.schedule_flush(core);
        }
    }
}

impl Client for Server {
    fn capture(&self, tag: u32, at: u64, into: &mut [u8]) -> bool {
        self.queues.borrow().read(self.place(tag), at, into)
    }

    fn deliver(&self, tag: u32, at: u64, data: &BufSlice) -> bool {
        self.queues.borrow().write(self.place(tag), at, data)
    }

    fn done(self: Rc<Self>, core: &Core, tag: u32, status: IoStatus) {
        if let Some(descriptor) = self.open[tag as usize].take() {
            self.queues.borrow_mut().fetch(self.place(tag), Some(descriptor.result(status)));
            self.schedule_flush(core);
        }
    }
}
