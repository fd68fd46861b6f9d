//! The sockets that a reactor polls directly in each iteration.
//!
//! *Invariants.* A socket of [`super::Core::watch_hot`] is either in this list or armed once in the driver, and only
//! briefly in both. A driver event adds it to the list, and inactivity returns it to the driver. Arming checks the
//! socket's current state, so no data that arrives in between is missed. A paused socket ([`Polled::Paused`]) is in
//! neither.
//!
//! *Cost.* A socket in the list costs one receive per iteration. A busy reactor removes it after [`SILENT_ITERATIONS`]
//! busy iterations without traffic. That many empty receives cost about as much as arming the socket and handling its next
//! event. Polling costs nothing extra while the reactor has no other work.

use std::cell::RefCell;
use std::os::fd::RawFd;
use std::rc::Rc;

use super::{Core, OnReady, Polled};

/// Number of iterations without traffic after which a busy reactor returns a socket to the driver.
const SILENT_ITERATIONS: u32 = 32;

struct Hot {
    token: u64,
    fd: RawFd,
    silent: u32,
    /// `None` once the socket is not watched any more, or paused.
    handler: Option<Rc<dyn OnReady>>,
}

/// The list of hot sockets; see the module documentation.
#[derive(Default)]
pub(super) struct HotList(RefCell<Vec<Hot>>);

impl HotList {
    /// Adds a socket, unless it is here already.
    pub(super) fn add(&self, token: u64, fd: RawFd, handler: Rc<dyn OnReady>) {
        let mut list = self.0.borrow_mut();
        if !list.iter().any(|h| h.token == token && h.handler.is_some()) {
            list.push(Hot { token, fd, silent: 0, handler: Some(handler) });
        }
    }

    /// Removes a socket. May be called from within [`Self::poll`].
    pub(super) fn remove(&self, token: u64) {
        let handler = {
            let mut list = self.0.borrow_mut();
            list.iter_mut().find(|h| h.token == token && h.handler.is_some()).and_then(|h| h.handler.take())
        };
        drop(handler);
    }

    /// Polls each socket once. Returns true if any had data.
    pub(super) fn poll(&self, core: &Core) -> bool {
        let mut worked = false;
        let count = self.0.borrow().len();
        for index in 0..count {
            let handler = self.0.borrow().get(index).and_then(|h| h.handler.clone());
            let Some(handler) = handler else { continue };
            let polled = handler.poll(core);
            worked |= polled == Polled::Worked;
            let mut list = self.0.borrow_mut();
            let Some(hot) = list.get_mut(index) else { continue };
            match polled {
                Polled::Worked => hot.silent = 0,
                Polled::Nothing => {}
                Polled::Paused => hot.handler = None,
            }
        }
        worked
    }

    /// Returns inactive sockets to the driver with `arm`. Called at the end of a busy iteration.
    pub(super) fn cool_silent(&self, mut arm: impl FnMut(RawFd, u64)) {
        self.0.borrow_mut().retain_mut(|hot| {
            hot.silent += 1;
            let stays = hot.handler.is_some() && hot.silent < SILENT_ITERATIONS;
            if !stays && hot.handler.is_some() {
                arm(hot.fd, hot.token);
            }
            stays
        });
    }

    /// Returns all sockets to the driver with `arm`, before the reactor sleeps.
    pub(super) fn cool_all(&self, mut arm: impl FnMut(RawFd, u64)) {
        for hot in self.0.borrow_mut().drain(..) {
            if hot.handler.is_some() {
                arm(hot.fd, hot.token);
            }
        }
    }
}
