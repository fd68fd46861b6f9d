//! The reactor driver of a simulated machine. It uses the simulator's clock and the sockets of the [`Network`].
//!
//! Simulated disks are separate bdevs ([`crate::disk`]), so no disk operation reaches this driver.

use std::os::fd::RawFd;
use std::sync::Arc;

use addax_engine::reactor::disk::DiskOp;
use addax_engine::reactor::driver::{self, Event, Nanos, Waker};

use crate::net::Network;

/// The reactor driver of one simulated machine.
#[derive(Debug)]
pub struct Driver {
    network: Network,
    watched: Vec<(RawFd, u64)>,
    once: Vec<(RawFd, u64)>,
    writers: Vec<(RawFd, u64)>,
}

impl Driver {
    /// Creates a driver on the given network.
    #[must_use]
    pub fn new(network: &Network) -> Self {
        Self { network: network.clone(), watched: Vec::new(), once: Vec::new(), writers: Vec::new() }
    }
}

struct Awake;

impl Waker for Awake {
    fn wake(&self) {}
}

impl driver::Driver for Driver {
    fn now(&self) -> Nanos {
        self.network.now()
    }
    fn submit_disk(&mut self, _op: &mut DiskOp, _token: u64) {
        panic!("the disks of a simulated machine are devices of their own");
    }
    fn watch(&mut self, fd: RawFd, token: u64) {
        self.watched.push((fd, token));
    }
    fn watch_once(&mut self, fd: RawFd, token: u64) {
        self.once.push((fd, token));
    }
    fn want_write(&mut self, fd: RawFd, token: u64) {
        self.writers.push((fd, token));
    }
    fn unwatch(&mut self, _fd: RawFd, token: u64) {
        for list in [&mut self.watched, &mut self.once, &mut self.writers] {
            list.retain(|(_, t)| *t != token);
        }
    }
    fn poll(&mut self, events: &mut Vec<Event>) {
        let Self { network, watched, once, writers } = self;
        events.extend(watched.iter().filter(|w| network.readable(w.0)).map(|w| Event::Readable { token: w.1 }));
        events.extend(once.extract_if(.., |w| network.readable(w.0)).map(|w| Event::Readable { token: w.1 }));
        events.extend(writers.extract_if(.., |w| network.writable(w.0)).map(|w| Event::Writable { token: w.1 }));
    }
    fn park(&mut self, _until: Option<Nanos>, events: &mut Vec<Event>) {
        self.poll(events);
    }
    fn waker(&self) -> Arc<dyn Waker> {
        Arc::new(Awake)
    }
}
