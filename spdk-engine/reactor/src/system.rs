//! Chooses the driver of this process: io_uring where it works, and otherwise epoll with disk threads (ADR 102).
//!
//! *Invariant.* All reactors of a process use the same kind of driver.

use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::OnceLock;

use addax_hugepages::BufPool;
use nix::sys::eventfd::{EfdFlags, EventFd};

use super::driver::{Driver, Nanos, Waker};
use super::epoll::EpollDriver;
use super::uring::UringDriver;

/// Whether the reactors of this process use io_uring. The first call probes it, and logs why it is unavailable.
pub fn has_io_uring() -> bool {
    static FOUND: OnceLock<bool> = OnceLock::new();
    let report = |why: &_| tracing::warn!("using epoll and disk threads instead of io_uring, because {why}");
    *FOUND.get_or_init(|| engine_rpc::ring::probe().inspect_err(report).is_ok())
}

/// A driver for the calling thread.
pub struct SystemDriver {
    pub driver: Box<dyn Driver>,
    /// A descriptor that belongs to the driver, and is readable while events are pending.
    pub events: RawFd,
}

impl SystemDriver {
    /// Creates a driver, and prepares the buffers of `pool` for disk I/O.
    ///
    /// # Errors
    /// The process is out of descriptors or memory.
    pub fn open(pool: Option<&BufPool>) -> io::Result<Self> {
        // By default, the timeout of `ppoll` may be 50 µs late.
        let _ = nix::sys::prctl::set_timerslack(1);
        if !has_io_uring() {
            let driver = EpollDriver::new()?;
            return Ok(Self { events: driver.as_raw_fd(), driver: Box::new(driver) });
        }
        let mut driver = UringDriver::new()?;
        if let Some(pool) = pool {
            driver.register(pool);
        }
        Ok(Self { events: driver.as_raw_fd(), driver: Box::new(driver) })
    }
}

/// Wakes a driver that polls this descriptor.
#[derive(Debug)]
pub(super) struct EventWaker(pub(super) EventFd);

impl EventWaker {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self(EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?))
    }
}

impl Waker for EventWaker {
    fn wake(&self) {
        // A full counter means that a wake-up is already pending, so the error can be ignored.
        let _ = self.0.write(1);
    }
}

/// Reads the clock of both drivers.
#[allow(unsafe_code)]
#[inline]
pub(super) fn now() -> Nanos {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call writes one timespec to the address given.
    unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut time) };
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Keeps the memory allocations of this thread, and of those that it starts, from waiting for block I/O, which the
/// thread may have to serve itself.
///
/// # Errors
/// The process lacks `CAP_SYS_RESOURCE`.
#[allow(unsafe_code)]
pub fn become_flusher() -> io::Result<()> {
    const PR_SET_IO_FLUSHER: libc::c_int = 57;
    let [on, unused]: [libc::c_ulong; 2] = [1, 0];
    // SAFETY: the call takes numbers only.
    Ok(nix::errno::Errno::result(unsafe { libc::prctl(PR_SET_IO_FLUSHER, on, unused, unused, unused) }).map(drop)?)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;

    use addax_hugepages::Buf;

    use super::*;
    use crate::disk::{DiskFile, DiskOp, DiskOpKind};
    use crate::driver::Event;

    fn drivers() -> Vec<Box<dyn Driver>> {
        vec![Box::new(EpollDriver::new().unwrap()), SystemDriver::open(None).unwrap().driver]
    }

    fn next_events(driver: &mut dyn Driver) -> Vec<Event> {
        let mut events = Vec::new();
        while events.is_empty() {
            driver.park(None, &mut events);
        }
        events
    }

    #[test]
    fn a_single_watch_reports_unread_data_and_a_permanent_one_each_arrival() {
        for mut driver in drivers() {
            let (mut socket, mut peer) = UnixStream::pair().unwrap();
            let fd = socket.as_raw_fd();
            peer.write_all(&[0]).unwrap();
            for _ in 0..2 {
                driver.watch_once(fd, 7);
                assert_eq!(next_events(&mut *driver), [Event::Readable { token: 7 }]);
            }
            peer.write_all(&[0]).unwrap();
            driver.want_write(fd, 7);
            assert_eq!(next_events(&mut *driver), [Event::Writable { token: 7 }]);
            driver.unwatch(fd, 7);
            socket.read_exact(&mut [0; 2]).unwrap();

            driver.watch(fd, 8);
            for _ in 0..2 {
                peer.write_all(&[0]).unwrap();
                assert!(next_events(&mut *driver).contains(&Event::Readable { token: 8 }));
                socket.read_exact(&mut [0]).unwrap();
            }
            driver.waker().wake();
            driver.park(None, &mut Vec::new());
        }
    }

    #[test]
    fn every_disk_operation_takes_effect_and_a_closed_disk_is_unlocked() {
        for (index, mut driver) in drivers().into_iter().enumerate() {
            let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
            std::fs::write(&path, [1; 4 * 4096]).unwrap();
            let file = DiskFile::open(&path, false).unwrap();
            let blocks = [2, 0].map(|byte| Buf::copy_of(&[byte; 2 * 4096]).into_slice());
            let transfer = |verb, offset, index: usize| {
                let parts = [blocks[index].slice(..4096), blocks[index].slice(4096..)];
                DiskOp::transfer(file.clone(), verb, offset, parts.into())
            };
            let operations = [
                (transfer(DiskOpKind::Write, 4096, 0), 2 * 4096),
                (DiskOp::plain(file.clone(), DiskOpKind::PunchHole, 4096, 4096), 0),
                (DiskOp::plain(file.clone(), DiskOpKind::Flush, 0, 0), 0),
                (transfer(DiskOpKind::Read, 4096, 1), 2 * 4096),
            ];
            for (mut op, expected) in operations {
                while {
                    driver.submit_disk(&mut op, 3);
                    let [Event::Disk { token: 3, result }] = next_events(&mut *driver)[..] else { panic!() };
                    assert!(result >= 0 && result <= expected, "{op:?}: {result}");
                    !op.advance(result as usize)
                } {}
            }
            assert_eq!(blocks[1].to_vec(), [[0; 4096], [2; 4096]].concat());
            assert!(engine_rpc::writers::exist(&path).unwrap());
            drop(file);
            // io_uring releases its references in the background.
            if index == 0 {
                while engine_rpc::writers::exist(&path).unwrap() {
                    std::thread::yield_now();
                }
            }
        }
    }
}
