//! The driver for processes without io_uring: epoll for sockets and wake-ups, and threads for disks (ADR 102).
//!
//! Sockets are edge-triggered. Each request for an event modifies the registration, which makes the kernel check the
//! socket's current state. A one-shot request is not withdrawn after its event; later edges are ignored instead.
//!
//! *Invariants.* The reactor never performs a disk operation that can block. A descriptor has one token at a time.
//!
//! *Failures.* Failure to create the driver is a startup error. Failure to register a socket ends the process.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::sync::Arc;
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};

use super::disk::DiskOp;
use super::disk_threads::DiskThreads;
use super::driver::{Driver, Event, Nanos, Waker};
use super::system::{self, EventWaker};

/// Maximum number of socket events per poll.
const EVENTS_MAX: usize = 256;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Reading {
    #[default]
    No,
    Once,
    Always,
}

/// The events that the reactor awaits from one descriptor.
#[derive(Debug, Default)]
struct Interest {
    token: u64,
    reading: Reading,
    is_writing: bool,
}

/// One core's epoll instance and disk threads.
pub(super) struct EpollDriver {
    epoll: Epoll,
    wake: Arc<EventWaker>,
    interests: HashMap<RawFd, Interest>,
    ready: Vec<EpollEvent>,
    disks: DiskThreads,
}

#[allow(unsafe_code)]
fn borrow<'a>(fd: RawFd) -> BorrowedFd<'a> {
    // SAFETY: the reactor watches only open descriptors, and the result is used only for the duration of one call.
    unsafe { BorrowedFd::borrow_raw(fd) }
}

impl EpollDriver {
    pub(super) fn new() -> io::Result<Self> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        let wake = Arc::new(EventWaker::new()?);
        // An eventfd has an edge for every write, so its counter is never read.
        epoll.add(&wake.0, EpollEvent::new(EpollFlags::EPOLLIN | EpollFlags::EPOLLET, wake.0.as_raw_fd() as u64))?;
        let disks = DiskThreads::new(Arc::clone(&wake));
        Ok(Self { epoll, wake, interests: HashMap::new(), ready: vec![EpollEvent::empty(); EVENTS_MAX], disks })
    }

    fn request(&mut self, fd: RawFd, token: u64, change: impl FnOnce(&mut Interest)) {
        let interest = self.interests.entry(fd).or_default();
        if interest.token != token {
            *interest = Interest { token, ..Interest::default() };
        }
        change(interest);
        let mut flags = EpollFlags::EPOLLET;
        flags.set(EpollFlags::EPOLLIN | EpollFlags::EPOLLRDHUP, interest.reading != Reading::No);
        flags.set(EpollFlags::EPOLLOUT, interest.is_writing);
        let mut event = EpollEvent::new(flags, fd as u64);
        let registered = match self.epoll.modify(borrow(fd), &mut event) {
            Err(Errno::ENOENT) => self.epoll.add(borrow(fd), event),
            result => result,
        };
        if let Err(error) = registered {
            panic!("cannot watch descriptor {fd} with epoll: {error}");
        }
    }
}

impl AsRawFd for EpollDriver {
    fn as_raw_fd(&self) -> RawFd {
        self.epoll.0.as_raw_fd()
    }
}

impl Driver for EpollDriver {
    fn now(&self) -> Nanos {
        system::now()
    }

    fn submit_disk(&mut self, op: &mut DiskOp, token: u64) {
        self.disks.submit(op, token);
    }

    fn watch(&mut self, fd: RawFd, token: u64) {
        self.request(fd, token, |interest| interest.reading = Reading::Always);
    }

    fn watch_once(&mut self, fd: RawFd, token: u64) {
        self.request(fd, token, |interest| interest.reading = Reading::Once);
    }

    fn want_write(&mut self, fd: RawFd, token: u64) {
        self.request(fd, token, |interest| interest.is_writing = true);
    }

    fn unwatch(&mut self, fd: RawFd, token: u64) {
        if self.interests.get(&fd).is_some_and(|interest| interest.token == token) {
            self.interests.remove(&fd);
            // Closing the descriptor would have the same effect, so a failure does not matter.
            let _ = self.epoll.delete(borrow(fd));
        }
    }

    fn poll(&mut self, events: &mut Vec<Event>) {
        // Only a signal can make the call fail.
        let count = self.epoll.wait(&mut self.ready, EpollTimeout::ZERO).unwrap_or(0);
        let closed = EpollFlags::EPOLLHUP | EpollFlags::EPOLLERR;
        for ready in &self.ready[..count] {
            let Some(interest) = self.interests.get_mut(&(ready.data() as RawFd)) else { continue };
            let token = interest.token;
            if interest.is_writing && ready.events().intersects(EpollFlags::EPOLLOUT | closed) {
                interest.is_writing = false;
                events.push(Event::Writable { token });
            }
            let is_readable = ready.events().intersects(EpollFlags::EPOLLIN | EpollFlags::EPOLLRDHUP | closed);
            if is_readable && interest.reading != Reading::No {
                if interest.reading == Reading::Once {
                    interest.reading = Reading::No;
                }
                events.push(Event::Readable { token });
            }
        }
        self.disks.collect(events);
    }

    fn park(&mut self, until: Option<Nanos>, events: &mut Vec<Event>) {
        let known = events.len();
        self.disks.collect(events);
        let wait = until.map(|at| Duration::from_nanos(at.saturating_sub(self.now())));
        if events.len() == known && wait != Some(Duration::ZERO) {
            // Unlike `epoll_wait`, this call has a timeout in nanoseconds. An interrupted wait is an early return.
            let _ = ppoll(&mut [PollFd::new(self.epoll.0.as_fd(), PollFlags::POLLIN)], wait.map(Into::into), None);
        }
        self.poll(events);
    }

    fn waker(&self) -> Arc<dyn Waker> {
        Arc::clone(&self.wake) as Arc<dyn Waker>
    }
}
