//! The preferred driver: one io_uring per core for disks, socket readiness, wake-ups and sleep.
//!
//! Everything that can wake a core is a completion on this ring: disk operations, socket polls, and an eventfd that
//! other threads write. Read polls are multishot, or one-shot for sockets that the reactor polls directly while they
//! have traffic. Write polls are one-shot. A parked core uses no CPU, and a busy one checks the completion queue
//! without a system call.
//!
//! *Sleep.* Linux accounts a wait in `io_uring_enter` as iowait while any request is pending, even a socket poll, and
//! only kernels since 6.15 can turn that off. On older ones, a core without disk operations sleeps in `ppoll` instead.
//!
//! *Invariants.* User data holds the caller's token, with the kind in the top byte. A multishot poll that the kernel
//! ended is rearmed. The submission queue is flushed when it is full and before each sleep.
//!
//! *Failures.* Failure to create the ring is a startup error. `io_uring_enter` is retried after EINTR, EAGAIN, EBUSY or
//! ENOMEM. Any other error violates an invariant and ends the process.
#![allow(unsafe_code)]

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::sync::Arc;
use std::time::Duration;

use addax_hugepages::BufPool;
use io_uring::types::{Fd, SubmitArgs, Timespec};
use io_uring::{EnterFlags, IoUring, cqueue, opcode, squeue};
use nix::poll::{PollFd, PollFlags, ppoll};

use super::disk::{DiskOp, DiskOpKind};
use super::driver::{Driver, Event, Nanos, Waker};
use super::system::{self, EventWaker};

/// The kernel's size limit for one registered buffer.
const REGISTERED_BYTES_MAX: usize = 1 << 30;
/// Entries of the submission queue; more operations than that are pushed in several submits.
const RING_ENTRIES: u32 = 1024;

/// Size from which a write is submitted at once. The drive would otherwise idle while the reactor copies and checksums the whole batch.
const EAGER_BYTES: usize = 64 << 10;

const KIND_SHIFT: u32 = 56;
const KIND_DISK: u64 = 1;
const KIND_READ: u64 = 2;
const KIND_WRITE: u64 = 3;
const KIND_WAKE: u64 = 4;
const KIND_CANCEL: u64 = 5;
const TOKEN_MASK: u64 = (1 << KIND_SHIFT) - 1;

/// One core's io_uring.
pub struct UringDriver {
    ring: IoUring,
    wake: Arc<EventWaker>,
    watched: HashMap<u64, RawFd>,
    /// The pool's region is registered as buffer 0, so that transfers of its buffers skip the mapping of pages.
    fixed: bool,
    /// Events that occurred during a submission, and are delivered by the next poll.
    early: Vec<Event>,
    /// Number of disk operations in the ring.
    disk_ops: usize,
    /// Whether the kernel supports `IORING_ENTER_NO_IOWAIT`.
    has_no_iowait: bool,
}

impl std::fmt::Debug for UringDriver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("UringDriver").field("watched", &self.watched.len()).finish()
    }
}

impl UringDriver {
    /// Creates the ring. Must be called on the thread that will drive it.
    pub fn new() -> io::Result<Self> {
        let ring = IoUring::builder()
            .setup_single_issuer()
            .setup_coop_taskrun()
            .setup_taskrun_flag()
            .setup_cqsize(RING_ENTRIES * 4)
            .build(RING_ENTRIES)
            .or_else(|_| IoUring::builder().setup_cqsize(RING_ENTRIES * 4).build(RING_ENTRIES))?;
        let mut driver = Self {
            has_no_iowait: ring.params().is_feature_no_iowait(),
            ring,
            wake: Arc::new(EventWaker::new()?),
            watched: HashMap::new(),
            fixed: false,
            early: Vec::new(),
            disk_ops: 0,
        };
        driver.arm_wake();
        Ok(driver)
    }

    /// Registers the pool's memory with the ring. If that fails (because of a locked memory limit or an old kernel), it
    /// is logged once and transfers are slightly slower.
    pub fn register(&mut self, pool: &BufPool) {
        let region = pool.region_iovec();
        if region.iov_len > REGISTERED_BYTES_MAX {
            tracing::info!(
                bytes = region.iov_len,
                limit = REGISTERED_BYTES_MAX,
                "buffers are not registered: too large"
            );
            return;
        }
        // SAFETY: the region lives as long as its pool, and every reactor holds a handle to the pool longer than to its
        // driver.
        match unsafe { self.ring.submitter().register_buffers(&[region]) } {
            Ok(()) => self.fixed = true,
            Err(error) => {
                tracing::warn!(%error, "buffers are not registered with io_uring; disk I/O costs a little more")
            }
        }
    }

    fn transfer_entry(&self, op: &DiskOp) -> squeue::Entry {
        let fd = Fd(op.file.raw());
        let is_read = op.verb == DiskOpKind::Read;
        let [part] = op.iov.as_slice() else {
            let parts = op.iov.as_ptr();
            let count = op.iov.len() as u32;
            return match is_read {
                true => opcode::Readv::new(fd, parts, count).offset(op.offset).build(),
                false => opcode::Writev::new(fd, parts, count).offset(op.offset).rw_flags(op.write_flags()).build(),
            };
        };
        let at = part.iov_base.cast::<u8>();
        let len = u32::try_from(part.iov_len).unwrap_or(u32::MAX);
        let is_registered = self.fixed && op.bufs().iter().all(|b| b.registered_offset().is_some());
        match (is_read, is_registered) {
            (true, true) => opcode::ReadFixed::new(fd, at, len, 0).offset(op.offset).build(),
            (false, true) => {
                opcode::WriteFixed::new(fd, at, len, 0).offset(op.offset).rw_flags(op.write_flags()).build()
            }
            (true, false) => opcode::Read::new(fd, at, len).offset(op.offset).build(),
            (false, false) => opcode::Write::new(fd, at, len).offset(op.offset).rw_flags(op.write_flags()).build(),
        }
    }

    fn arm_wake(&mut self) {
        let fd = self.wake.0.as_raw_fd();
        let entry = opcode::PollAdd::new(Fd(fd), libc::POLLIN as u32).multi(true).build();
        self.push(entry.user_data(KIND_WAKE << KIND_SHIFT));
    }

    fn arm_read(&mut self, fd: RawFd, token: u64, multi: bool) {
        let mask = (libc::POLLIN | libc::POLLRDHUP) as u32;
        let entry = opcode::PollAdd::new(Fd(fd), mask).multi(multi).build();
        self.push(entry.user_data(KIND_READ << KIND_SHIFT | token));
    }

    fn push(&mut self, entry: squeue::Entry) {
        loop {
            // SAFETY: every address in the entry is in memory that a DiskOp refers to, and its owner keeps that
            // alive until the completion was delivered, as the contract of `Driver::submit_disk` asks.
            if unsafe { self.ring.submission().push(&entry) }.is_ok() {
                return;
            }
            self.enter(0, None);
            // After a completion queue overflow, the kernel accepts no submissions until the queue is drained.
            let mut early = std::mem::take(&mut self.early);
            self.drain(&mut early);
            early.append(&mut self.early);
            self.early = early;
        }
    }

    /// Enters the kernel if it has submissions to take or completions to post.
    fn submit(&mut self) {
        let queue = self.ring.submission();
        let is_needed = !queue.is_empty() || queue.taskrun() || queue.cq_overflow();
        drop(queue);
        if is_needed {
            self.enter(0, None);
        }
    }

    fn enter(&mut self, want: usize, until: Option<Timespec>) {
        let flags = if self.has_no_iowait && self.disk_ops == 0 { EnterFlags::NO_IOWAIT } else { EnterFlags::empty() };
        let args = match &until {
            Some(until) => SubmitArgs::new().timespec(until),
            None => SubmitArgs::new(),
        };
        let result = match want {
            0 => self.ring.submit(),
            _ => self.ring.submitter().submit_with_args_and_flags(want, &args, flags),
        };
        if let Err(error) = result {
            match error.raw_os_error() {
                Some(libc::EINTR | libc::EAGAIN | libc::EBUSY | libc::ENOMEM | libc::ETIME) => {}
                _ => panic!("io_uring_enter failed: {error}"),
            }
        }
    }

    fn drain(&mut self, events: &mut Vec<Event>) {
        let mut rearm_wake = false;
        let mut rearm = Vec::new();
        for cqe in self.ring.completion() {
            let kind = cqe.user_data() >> KIND_SHIFT;
            let token = cqe.user_data() & TOKEN_MASK;
            let ended = !cqueue::more(cqe.flags());
            match kind {
                KIND_DISK => {
                    self.disk_ops -= 1;
                    events.push(Event::Disk { token, result: cqe.result() });
                }
                KIND_READ if cqe.result() != -libc::ECANCELED => {
                    events.push(Event::Readable { token });
                    if ended {
                        rearm.push(token);
                    }
                }
                KIND_WRITE if cqe.result() != -libc::ECANCELED => events.push(Event::Writable { token }),
                KIND_WAKE => {
                    let _ = self.wake.0.read();
                    rearm_wake |= ended;
                }
                _ => {}
            }
        }
        if rearm_wake {
            self.arm_wake();
        }
        for token in rearm {
            if let Some(fd) = self.watched.get(&token).copied() {
                self.arm_read(fd, token, true);
            }
        }
    }
}

impl AsRawFd for UringDriver {
    /// Returns the descriptor of the ring, which is readable while events are pending.
    fn as_raw_fd(&self) -> RawFd {
        self.ring.as_raw_fd()
    }
}

impl Driver for UringDriver {
    fn now(&self) -> Nanos {
        system::now()
    }

    fn submit_disk(&mut self, op: &mut DiskOp, token: u64) {
        if let Some(result) = op.transfer_in_memory() {
            return self.early.push(Event::Disk { token, result });
        }
        self.disk_ops += 1;
        let fd = Fd(op.file.raw());
        let entry = match op.verb {
            DiskOpKind::Read | DiskOpKind::Write => self.transfer_entry(op),
            DiskOpKind::Flush => opcode::Fsync::new(fd).flags(io_uring::types::FsyncFlags::DATASYNC).build(),
            DiskOpKind::PunchHole | DiskOpKind::Preallocate | DiskOpKind::ZeroRange => {
                opcode::Fallocate::new(fd, op.len).offset(op.offset).mode(op.fallocate_mode()).build()
            }
        };
        self.push(entry.user_data(KIND_DISK << KIND_SHIFT | token));
        if op.verb == DiskOpKind::Write && op.remaining() >= EAGER_BYTES {
            self.submit();
        }
    }

    fn watch(&mut self, fd: RawFd, token: u64) {
        self.watched.insert(token, fd);
        self.arm_read(fd, token, true);
    }

    fn watch_once(&mut self, fd: RawFd, token: u64) {
        self.arm_read(fd, token, false);
    }

    fn want_write(&mut self, fd: RawFd, token: u64) {
        let entry = opcode::PollAdd::new(Fd(fd), libc::POLLOUT as u32).build();
        self.push(entry.user_data(KIND_WRITE << KIND_SHIFT | token));
    }

    fn unwatch(&mut self, _fd: RawFd, token: u64) {
        self.watched.remove(&token);
        for kind in [KIND_READ, KIND_WRITE] {
            // PollRemove fails on a poll that is just firing, which would then keep the socket open permanently.
            let entry = opcode::AsyncCancel::new(kind << KIND_SHIFT | token).build();
            self.push(entry.user_data(KIND_CANCEL << KIND_SHIFT));
        }
        // The descriptor is closed right after this call: the removal must reach the kernel before that.
        self.enter(0, None);
    }

    fn poll(&mut self, events: &mut Vec<Event>) {
        self.submit();
        events.append(&mut self.early);
        self.drain(events);
    }

    fn park(&mut self, until: Option<Nanos>, events: &mut Vec<Event>) {
        if !self.early.is_empty() {
            return self.poll(events);
        }
        let wait = until.map(|at| Duration::from_nanos(at.saturating_sub(self.now())));
        if wait == Some(Duration::ZERO) {
            return self.poll(events);
        }
        if self.disk_ops > 0 || self.has_no_iowait {
            self.enter(1, wait.map(Timespec::from));
            return self.drain(events);
        }
        self.submit();
        if self.ring.submission().is_empty() && self.ring.completion().is_empty() {
            // SAFETY: the ring owns its descriptor, and outlives the call.
            let ring = unsafe { BorrowedFd::borrow_raw(self.ring.as_raw_fd()) };
            // An interrupted wait is an early return, after which the reactor parks again.
            let _ = ppoll(&mut [PollFd::new(ring, PollFlags::POLLIN)], wait.map(Into::into), None);
        }
        self.drain(events);
    }

    fn waker(&self) -> Arc<dyn Waker> {
        Arc::clone(&self.wake) as Arc<dyn Waker>
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn on_old_kernels_a_timeout_a_wake_up_and_a_socket_end_the_sleep() -> io::Result<()> {
        if !system::has_io_uring() {
            return Ok(());
        }
        let mut driver = UringDriver { has_no_iowait: false, ..UringDriver::new()? };
        let mut events = Vec::new();
        let (socket, mut peer) = UnixStream::pair()?;
        let waker = driver.waker();
        let delay = || std::thread::sleep(Duration::from_millis(20));
        driver.watch_once(socket.as_raw_fd(), 7);
        driver.park(Some(driver.now() + 1_000_000), &mut events);
        std::thread::scope(|scope| {
            scope.spawn(|| (delay(), waker.wake()));
            driver.park(None, &mut events);
            assert_eq!(events, []);
            scope.spawn(|| (delay(), peer.write(&[0])));
            while events.is_empty() {
                driver.park(None, &mut events);
            }
        });
        assert_eq!(events, [Event::Readable { token: 7 }]);
        Ok(())
    }
}
