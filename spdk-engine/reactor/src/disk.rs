//! Disk operations and the files that they target.
//!
//! A [`DiskOp`] owns all memory that the kernel may access while it runs (the buffers and their I/O vector), so an
//! operation cannot outlive its memory. The reactor keeps it in a slab until its event arrives.
//!
//! *Invariants.* `iov` describes the part that remains to be transferred. The reactor resubmits short transfers. The
//! write lock and the claim of a disk belong to the open file that performs its I/O, so they last until its last write has
//! completed, even if the process is killed (earlier writes, rule 40).
#![allow(unsafe_code)]

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};

use addax_hugepages::BufSlice;
use engine_rpc::writers;
use nix::sys::statfs::{TMPFS_MAGIC, fstatfs};
use smallvec::SmallVec;

use super::Core;
use super::disk_threads::Pool;
use super::driver::{NANOS_PER_MS, Nanos};
use super::worker::Worker;

/// Buffers of one I/O, in order.
pub type Bufs = SmallVec<[BufSlice; 2]>;

/// Visits the parts of `bufs` that make up `len` bytes from `offset`.
pub fn each_part(bufs: &[BufSlice], offset: usize, len: usize, mut visit: impl FnMut(BufSlice)) {
    let mut skip = offset;
    let mut left = len;
    for buf in bufs {
        if left == 0 {
            return;
        }
        if skip >= buf.len() {
            skip -= buf.len();
            continue;
        }
        let count = left.min(buf.len() - skip);
        visit(buf.slice(skip..skip + count));
        skip = 0;
        left -= count;
    }
}

/// Time for which a drive that was found to have no volatile cache gets no flushes.
const UNCACHED_NS: Nanos = 100 * NANOS_PER_MS;

/// An open file or block device.
#[derive(Debug)]
pub struct DiskFile {
    handle: Handle,
    /// Size in bytes at the time of opening.
    pub size_bytes: u64,
    /// Minimum transfer size in bytes (1 without O_DIRECT).
    pub alignment_bytes: u32,
    /// Whether it is a block device.
    pub is_block_device: bool,
    /// Whether ranges can be freed: with [`DiskOpKind::PunchHole`] in a file, or [`Self::discard`] on a block device.
    pub can_deallocate: bool,
    /// Whether the drive itself can make a single write durable, without a flush.
    pub has_fua: bool,
    /// The sysfs directory of the request queue of a drive that had no volatile cache when it was opened.
    uncached_queue: Option<PathBuf>,
    /// Time until which the drive is known to have no volatile cache.
    uncached_until: AtomicU64,
    /// Time before which the cache is not checked again.
    next_cache_check: AtomicU64,
    /// Whether the file has the write lock, and no earlier write was outstanding when it was opened.
    pub is_sole_writer: bool,
    /// Whether the file has the `O_EXCL` claim on its block device.
    is_claimed: bool,
    /// io_uring has no discard before Linux 6.12. Each device has its own thread, so a hung one delays no other. It also
    /// reads sysfs.
    discards: Worker,
    /// Whether the file is on tmpfs, where a transfer is only a memory copy.
    pub(super) is_in_memory: bool,
    /// The threads of each reactor that has used the file without io_uring.
    pub(super) pools: Mutex<Vec<Arc<Pool>>>,
}

impl Drop for DiskFile {
    fn drop(&mut self) {
        self.pools.get_mut().unwrap_or_else(PoisonError::into_inner).iter().for_each(|pool| pool.close());
    }
}

#[derive(Debug)]
enum Handle {
    Fd(OwnedFd),
    Simulated(u64),
}

impl DiskFile {
    /// Opens a file or block device, with O_DIRECT if the file system supports it. A writable disk is locked and
    /// claimed if it is free, and opened regardless.
    pub fn open(path: &Path, readonly: bool) -> io::Result<Arc<Self>> {
        let open = |flags| OpenOptions::new().read(true).write(!readonly).custom_flags(flags).open(path);
        let open_direct = |flags| match open(flags | libc::O_DIRECT) {
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => open(flags).map(|file| (file, false)),
            opened => opened.map(|file| (file, true)),
        };
        let is_drained = !readonly && !writers::exist(path)?;
        let may_claim = is_drained && std::fs::metadata(path)?.file_type().is_block_device();
        let claimed = may_claim.then(|| open_direct(libc::O_EXCL).ok()).flatten();
        let is_claimed = claimed.is_some();
        let (file, direct) = claimed.map_or_else(|| open_direct(0), Ok)?;
        let meta = file.metadata()?;
        let is_block_device = meta.file_type().is_block_device();
        if !is_block_device && !meta.file_type().is_file() {
            return Err(io::Error::from_raw_os_error(libc::EINVAL));
        }
        let is_sole_writer = is_drained && writers::lock(&file)?;
        let size_bytes = if is_block_device { block_device_size(file.as_raw_fd())? } else { meta.len() };
        let queue = is_block_device.then(|| queue_directory(meta.rdev()));
        // If sysfs does not tell, the device rejects the discards that it does not support.
        let has_discard = |queue: &Path| !has_value(queue, "discard_max_bytes", "0");
        let can_deallocate =
            !readonly && queue.as_deref().map_or_else(|| punches_holes(&file, size_bytes), has_discard);
        let direct_queue = queue.filter(|_| direct);
        // A stacked device may flush its members instead, and the failure of that flush would look like one of the write.
        let has_fua =
            direct_queue.as_ref().is_some_and(|queue| has_value(queue, "fua", "1") && queue.join("../device").exists());
        // A device node is usually on tmpfs too.
        let is_in_memory = !is_block_device && fstatfs(&file).is_ok_and(|fs| fs.filesystem_type() == TMPFS_MAGIC);
        Ok(Arc::new(Self {
            handle: Handle::Fd(file.into()),
            size_bytes,
            alignment_bytes: if direct && !is_in_memory { 512 } else { 1 },
            is_block_device,
            can_deallocate,
            has_fua,
            uncached_queue: direct_queue.filter(|queue| writes_through(queue)),
            uncached_until: AtomicU64::new(0),
            next_cache_check: AtomicU64::new(0),
            is_sole_writer,
            is_claimed,
            discards: Worker::new("discard", 0),
            is_in_memory,
            pools: Mutex::default(),
        }))
    }

    /// A file that exists only in a simulator's disk, which knows it by `id`.
    #[must_use]
    pub fn simulated(id: u64, size_bytes: u64, has_cache: bool) -> Arc<Self> {
        Arc::new(Self {
            handle: Handle::Simulated(id),
            size_bytes,
            alignment_bytes: 512,
            is_block_device: false,
            can_deallocate: true,
            has_fua: false,
            uncached_queue: None,
            uncached_until: AtomicU64::new(if has_cache { 0 } else { Nanos::MAX }),
            next_cache_check: AtomicU64::new(0),
            is_sole_writer: true,
            is_claimed: false,
            discards: Worker::new("discard", 0),
            is_in_memory: false,
            pools: Mutex::default(),
        })
    }

    /// Returns another descriptor of this open file if it has the claim on its block device.
    pub fn claim(&self) -> io::Result<Option<File>> {
        match &self.handle {
            Handle::Fd(fd) if self.is_claimed => Ok(Some(fd.try_clone()?.into())),
            _ => Ok(None),
        }
    }

    /// The current size of the open file in bytes, even if its path has changed.
    pub fn current_size(&self) -> io::Result<u64> {
        match &self.handle {
            Handle::Fd(fd) if self.is_block_device => block_device_size(fd.as_raw_fd()),
            Handle::Fd(fd) => Ok(nix::sys::stat::fstat(fd)?.st_size.cast_unsigned()),
            Handle::Simulated(_) => Ok(self.size_bytes),
        }
    }

    /// Discards a range of a block device, which may read as anything afterwards. Returns 0 or a negative errno.
    pub async fn discard(self: &Arc<Self>, offset: u64, len: u64) -> i32 {
        // BLKDISCARD: _IO(0x12, 119).
        const BLKDISCARD: libc::c_ulong = 0x1277;
        let file = Arc::clone(self);
        let job = move || {
            let range = [offset, len];
            // SAFETY: the ioctl reads two u64 from the address given, which live until the call returns.
            let result = unsafe { libc::ioctl(file.raw(), BLKDISCARD, range.as_ptr()) };
            if result < 0 { -nix::errno::Errno::last_raw() } else { 0 }
        };
        self.discards.run(job).await.unwrap_or(-libc::EBUSY)
    }

    /// Returns whether a completed write may still be in a volatile cache.
    ///
    /// An operator can enable a drive's cache at any time. The answer `false` therefore depends on a check that began at most
    /// 100 ms ago. Another thread repeats the check, because sysfs can block while a drive hangs.
    pub fn needs_flush(self: &Arc<Self>, core: &Core) -> bool {
        let now = core.now();
        if let Some(queue) = &self.uncached_queue
            && now >= self.next_cache_check.load(Relaxed)
        {
            // No other check starts until this one has ended.
            self.next_cache_check.store(Nanos::MAX, Relaxed);
            let file = Arc::clone(self);
            let queue = queue.clone();
            core.spawn(async move {
                let is_uncached = file.discards.run(move || writes_through(&queue)).await == Some(true);
                file.uncached_until.store(if is_uncached { now + UNCACHED_NS } else { 0 }, Relaxed);
                file.next_cache_check.store(now + UNCACHED_NS / 2, Relaxed);
            });
        }
        now >= self.uncached_until.load(Relaxed)
    }

    /// Whether this is a regular file of a real file system.
    #[must_use]
    pub fn is_regular(&self) -> bool {
        matches!(self.handle, Handle::Fd(_)) && !self.is_block_device
    }

    /// The descriptor; the simulator's id for a simulated file.
    #[must_use]
    pub fn raw(&self) -> RawFd {
        match &self.handle {
            Handle::Fd(fd) => fd.as_raw_fd(),
            Handle::Simulated(id) => RawFd::try_from(*id).unwrap_or(-1),
        }
    }
}

/// Probes for hole punching beyond the end of the file, where the call frees nothing.
fn punches_holes(file: &File, size_bytes: u64) -> bool {
    use nix::fcntl::{FallocateFlags, fallocate};
    let (Ok(end), flags) = (i64::try_from(size_bytes), FallocateFlags::FALLOC_FL_PUNCH_HOLE) else { return false };
    let answer = fallocate(file, flags | FallocateFlags::FALLOC_FL_KEEP_SIZE, end, 4096);
    answer != Err(nix::errno::Errno::EOPNOTSUPP)
}

/// Returns the sysfs directory of a block device's request queue. A partition uses that of its parent.
fn queue_directory(device: u64) -> PathBuf {
    let directory = PathBuf::from(format!("/sys/dev/block/{}:{}", libc::major(device), libc::minor(device)));
    directory.join(if directory.join("partition").exists() { "../queue" } else { "queue" })
}

fn has_value(queue: &Path, attribute: &str, value: &str) -> bool {
    std::fs::read_to_string(queue.join(attribute)).is_ok_and(|found| found.trim() == value)
}

/// Whether the kernel would complete a flush without sending it to the drive.
fn writes_through(queue: &Path) -> bool {
    has_value(queue, "write_cache", "write through")
}

fn block_device_size(fd: RawFd) -> io::Result<u64> {
    let mut bytes = 0u64;
    // BLKGETSIZE64: _IOR(0x12, 114, size_t).
    const BLKGETSIZE64: libc::c_ulong = 0x8008_1272;
    // SAFETY: the ioctl writes one u64 to the address given, which lives until the call returns.
    if unsafe { libc::ioctl(fd, BLKGETSIZE64, &raw mut bytes) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(bytes)
}

/// The type of a disk operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskOpKind {
    /// Fill the buffers from `offset`.
    Read,
    /// Write the buffers at `offset`.
    Write,
    /// Make all earlier completed writes durable.
    Flush,
    /// Free `len` bytes of a file at `offset`; they read as zeroes afterwards.
    PunchHole,
    /// Make `len` bytes at `offset` read as zeroes, keeping their space. The kernel writes zeroes to a block device
    /// that has no command for this.
    ZeroRange,
    /// Give `len` bytes at `offset` space in the file system, keeping their content.
    Preallocate,
}

/// One disk operation with everything the kernel touches while it runs.
#[derive(Clone, Debug)]
pub struct DiskOp {
    pub file: Arc<DiskFile>,
    pub verb: DiskOpKind,
    pub offset: u64,
    /// Length in bytes, for operations without buffers.
    pub len: u64,
    /// Whether a write must be durable when it completes.
    pub is_forced: bool,
    bufs: Bufs,
    /// The kernel gets the address of a vector only if it has several parts. Such a vector is on the heap, so the
    /// operation may move.
    pub(super) iov: SmallVec<[libc::iovec; 1]>,
}

// SAFETY: the raw pointers in `iov` point into `bufs`, which the operation owns and which may be used from any thread.
unsafe impl Send for DiskOp {}

impl DiskOp {
    /// A read or write of whole buffers.
    #[must_use]
    pub fn transfer(file: Arc<DiskFile>, verb: DiskOpKind, offset: u64, bufs: Bufs) -> Self {
        let iov = bufs.iter().map(|b| libc::iovec { iov_base: b.as_mut_ptr().cast(), iov_len: b.len() }).collect();
        Self { file, verb, offset, len: 0, is_forced: false, bufs, iov }
    }

    /// An operation without buffers.
    #[must_use]
    pub fn plain(file: Arc<DiskFile>, verb: DiskOpKind, offset: u64, len: u64) -> Self {
        Self { file, verb, offset, len, is_forced: false, bufs: Bufs::new(), iov: SmallVec::new() }
    }

    /// Bytes still to transfer.
    #[must_use]
    pub fn remaining(&self) -> usize {
        self.iov.iter().map(|v| v.iov_len).sum()
    }

    /// The buffers, for a simulator that moves the bytes itself.
    #[must_use]
    pub fn bufs(&self) -> &Bufs {
        &self.bufs
    }

    /// Performs a read or write of a file in memory on this thread, and returns the byte count or a negative errno.
    /// io_uring would hand it to a worker thread, which takes longer than copying.
    pub(super) fn transfer_in_memory(&self) -> Option<i32> {
        (self.file.is_in_memory && !self.iov.is_empty()).then(|| self.perform())
    }

    /// Returns the flags of a write.
    pub(super) fn write_flags(&self) -> libc::c_int {
        if self.is_forced { libc::RWF_DSYNC } else { 0 }
    }

    /// Returns the mode of an operation that calls `fallocate`.
    pub(super) fn fallocate_mode(&self) -> libc::c_int {
        libc::FALLOC_FL_KEEP_SIZE
            | match self.verb {
                DiskOpKind::PunchHole => libc::FALLOC_FL_PUNCH_HOLE,
                DiskOpKind::ZeroRange => libc::FALLOC_FL_ZERO_RANGE,
                _ => 0,
            }
    }

    /// Performs the operation on this thread, and returns the byte count or a negative errno.
    pub(super) fn perform(&self) -> i32 {
        let fd = self.file.raw();
        let offset = self.offset.cast_signed();
        let count = self.iov.len() as libc::c_int;
        // SAFETY: the vector points into buffers that `bufs` keeps alive, and the other calls take numbers only.
        let result = unsafe {
            match self.verb {
                DiskOpKind::Read => libc::preadv(fd, self.iov.as_ptr(), count, offset) as i32,
                DiskOpKind::Write => libc::pwritev2(fd, self.iov.as_ptr(), count, offset, self.write_flags()) as i32,
                DiskOpKind::Flush => libc::fdatasync(fd),
                DiskOpKind::PunchHole | DiskOpKind::Preallocate | DiskOpKind::ZeroRange => {
                    libc::fallocate(fd, self.fallocate_mode(), offset, self.len.cast_signed())
                }
            }
        };
        if result < 0 { -nix::errno::Errno::last_raw() } else { result }
    }

    /// Advances the vector by `n` transferred bytes. Returns true if nothing remains.
    pub fn advance(&mut self, mut n: usize) -> bool {
        self.offset += n as u64;
        while n > 0 && !self.iov.is_empty() {
            let first = &mut self.iov[0];
            if n >= first.iov_len {
                n -= first.iov_len;
                self.iov.remove(0);
            } else {
                // SAFETY: n < iov_len, so the new base stays inside the buffer that `bufs` keeps alive.
                first.iov_base = unsafe { first.iov_base.cast::<u8>().add(n) }.cast();
                first.iov_len -= n;
                n = 0;
            }
        }
        self.iov.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use addax_hugepages::{BufPool, MapPolicy, PoolConfig};

    use super::*;
    use crate::driver::Driver;
    use crate::epoll::EpollDriver;
    use crate::stepped::SteppedReactor;

    #[test]
    fn rule_28_a_drive_is_flushed_again_once_its_cache_is_enabled_or_unknown() {
        let queue = tempfile::tempdir().unwrap();
        let mut file = Arc::into_inner(DiskFile::simulated(0, 4096, true)).unwrap();
        file.uncached_queue = Some(queue.path().to_owned());
        let file = Arc::new(file);
        let pool = BufPool::new(PoolConfig { policy: MapPolicy::plain(), ..PoolConfig::default() }).unwrap();
        let driver: Box<dyn Driver> = Box::new(EpollDriver::new().unwrap());
        let mut reactor = SteppedReactor::for_process([driver], &pool).remove(0);
        // Checks the attribute once, and returns for how long the result allows flushes to be skipped.
        let mut check = |attribute: &str| {
            std::fs::write(queue.path().join("write_cache"), attribute).unwrap();
            file.next_cache_check.store(0, Relaxed);
            let began = reactor.core().now();
            file.needs_flush(reactor.core());
            while file.next_cache_check.load(Relaxed) == Nanos::MAX {
                reactor.step();
                std::thread::yield_now();
            }
            file.uncached_until.load(Relaxed).saturating_sub(began)
        };
        for attribute in ["write back\n", ""] {
            assert_eq!(check("write through\n"), UNCACHED_NS);
            assert_eq!(check(attribute), 0, "{attribute:?}");
        }
        assert!(file.needs_flush(reactor.core()));
        reactor.dismantle();
    }
}
