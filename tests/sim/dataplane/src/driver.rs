//! The driver of a simulated reactor. It uses the simulator's clock and the sockets of the [`Network`].
//!
//! Simulated disks are separate bdevs ([`crate::disk`]), so no disk operation reaches this driver.

use std::cell::RefCell;
use std::os::fd::RawFd;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use engine_reactor::disk::DiskOp;
use engine_reactor::driver;
use engine_reactor::driver::{Event, Nanos, Waker};

use crate::net::Network;

/// The watched sockets, with their tokens.
#[derive(Debug, Default)]
struct Watches {
    always: Vec<(RawFd, u64)>,
    once: Vec<(RawFd, u64)>,
    writers: Vec<(RawFd, u64)>,
}

/// Set when a message is sent to the sleeping reactor.
#[derive(Debug, Default)]
struct Woken(AtomicBool);

impl Waker for Woken {
    fn wake(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// The driver of one reactor. Clones share their state, so that the scheduler can see what would end a sleep.
#[derive(Debug, Clone)]
pub(crate) struct Driver {
    network: Network,
    watches: Rc<RefCell<Watches>>,
    woken: Arc<Woken>,
}

impl Driver {
    pub(crate) fn new(network: &Network) -> Self {
        Self { network: network.clone(), watches: Rc::default(), woken: Arc::default() }
    }

    /// Whether a message has arrived since the reactor began to sleep.
    pub(crate) fn is_woken(&self) -> bool {
        self.woken.0.load(Ordering::Relaxed)
    }

    pub(crate) fn clear_wake_up(&self) {
        self.woken.0.store(false, Ordering::Relaxed);
    }

    /// Whether a poll would return an event.
    pub(crate) fn has_events(&self) -> bool {
        let Watches { always, once, writers } = &*self.watches.borrow();
        always.iter().chain(once).any(|w| self.network.readable(w.0))
            || writers.iter().any(|w| self.network.writable(w.0))
    }
}

impl driver::Driver for Driver {
    fn now(&self) -> Nanos {
        self.network.now()
    }
    fn submit_disk(&mut self, _op: &mut DiskOp, _token: u64) {
        panic!("the disks of a simulated machine are devices of their own");
    }
    fn watch(&mut self, fd: RawFd, token: u64) {
        self.watches.borrow_mut().always.push((fd, token));
    }
    fn watch_once(&mut self, fd: RawFd, token: u64) {
        self.watches.borrow_mut().once.push((fd, token));
    }
    fn want_write(&mut self, fd: RawFd, token: u64) {
        self.watches.borrow_mut().writers.push((fd, token));
    }
    fn unwatch(&mut self, _fd: RawFd, token: u64) {
        let Watches { always, once, writers } = &mut *self.watches.borrow_mut();
        for list in [always, once, writers] {
            list.retain(|(_, t)| *t != token);
        }
    }
    fn poll(&mut self, events: &mut Vec<Event>) {
        let network = &self.network;
        let Watches { always, once, writers } = &mut *self.watches.borrow_mut();
        events.extend(always.iter().filter(|w| network.readable(w.0)).map(|w| Event::Readable { token: w.1 }));
        events.extend(once.extract_if(.., |w| network.readable(w.0)).map(|w| Event::Readable { token: w.1 }));
        events.extend(writers.extract_if(.., |w| network.writable(w.0)).map(|w| Event::Writable { token: w.1 }));
    }
    fn park(&mut self, _until: Option<Nanos>, events: &mut Vec<Event>) {
        self.poll(events);
    }
    fn waker(&self) -> Arc<dyn Waker> {
        Arc::clone(&self.woken) as Arc<dyn Waker>
    }
}
