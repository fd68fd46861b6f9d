//! The interface between a reactor and the operating system: clock, disks, sockets and sleep.
//!
//! Each core has one [`Driver`]. The reactor submits disk operations and watches sockets through it, and receives all
//! results as one list of [`Event`]s. `system.rs` chooses one of the two real drivers. A simulator substitutes its own, and so runs
//! the same reactor, devices and sessions.
//!
//! *Invariants.* Every submitted disk operation yields exactly one [`Event::Disk`]. A watched socket yields
//! [`Event::Readable`] at least once each time it becomes readable, and may yield more. [`Driver::park`] returns early
//! if [`Waker::wake`] was called from any thread.
//!
//! *Failures.* A disk error is a negative errno in the event. There is no other error path.

use std::os::fd::RawFd;
use std::sync::Arc;

use super::disk::DiskOp;

/// Nanoseconds on the driver's monotonic clock, which keeps running during suspend.
pub type Nanos = u64;

/// Nanoseconds per millisecond.
pub const NANOS_PER_MS: Nanos = 1_000_000;
/// Nanoseconds per second.
pub const NANOS_PER_S: Nanos = 1_000_000_000;

/// An event reported by a poll.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// A disk operation ended; `result` is a byte count or a negative errno.
    Disk { token: u64, result: i32 },
    /// A socket is readable or closed.
    Readable { token: u64 },
    /// A socket passed to [`Driver::want_write`] is writable or closed.
    Writable { token: u64 },
}

/// Wakes a parked reactor from another thread.
pub trait Waker: Send + Sync {
    /// Makes the current or next [`Driver::park`] return immediately.
    fn wake(&self);
}

/// The operating system interface of one core.
pub trait Driver {
    /// The time now.
    fn now(&self) -> Nanos;
    /// Starts a disk operation. `op` must stay alive and unchanged until its event is delivered.
    fn submit_disk(&mut self, op: &mut DiskOp, token: u64);
    /// Watches a socket for something to read, until [`Driver::unwatch`].
    fn watch(&mut self, fd: RawFd, token: u64);
    /// Requests one [`Event::Readable`], which fires immediately if the socket is already readable.
    fn watch_once(&mut self, fd: RawFd, token: u64);
    /// Requests one [`Event::Writable`].
    fn want_write(&mut self, fd: RawFd, token: u64);
    /// Ends a watch. Events already queued for the token may still arrive; the reactor ignores them.
    fn unwatch(&mut self, fd: RawFd, token: u64);
    /// Collects pending events without sleeping.
    fn poll(&mut self, events: &mut Vec<Event>);
    /// Sleeps until an event, a wake-up, or the time `until`.
    fn park(&mut self, until: Option<Nanos>, events: &mut Vec<Event>);
    /// A handle by which other threads end a [`Driver::park`].
    fn waker(&self) -> Arc<dyn Waker>;
}
