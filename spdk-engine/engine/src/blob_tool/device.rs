//! Exclusive access to a disk for the commands that write to it.
//!
//! A command holds the locks that an agent and a data plane take on their disks, so neither opens the disk meanwhile. It
//! also looks for processes that have the disk open, but cannot see those of other machines or PID namespaces.

use std::cell::RefCell;
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, FileTypeExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use blobstore_format::ReadAt;
use engine_rpc::writers::{self, User};
use lvol_core::device::{Device, DeviceError, DeviceFuture};

use super::Image;

const RELEASE_HINT: &str = "run `addax disk release NODE DISK`, or stop the process that uses it";
/// Bytes of zeroes per write.
const ZEROES_BYTES: u64 = 1 << 20;
/// Maximum time to wait for the writes of a data plane that has exited.
const DRAIN_DEADLINE: Duration = Duration::from_secs(60);
const DRAIN_POLL: Duration = Duration::from_millis(100);

/// Opens and locks a disk for writing, unless it is in use.
pub(super) fn open_unused(path: &Path) -> Result<File, String> {
    wait_for_earlier_writes(path)?;
    let metadata = fs::metadata(path).map_err(|e| e.to_string())?;
    // On a block device, `O_EXCL` fails if the device is mounted or is part of another device.
    let flags = if metadata.file_type().is_block_device() { libc::O_EXCL } else { 0 };
    let opened = File::options().read(true).write(true).custom_flags(flags).open(path);
    let file = opened.map_err(|e| format!("cannot open the disk exclusively for writing: {e}; {RELEASE_HINT}"))?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Err(format!("the disk is locked by another process; {RELEASE_HINT}")),
        Err(TryLockError::Error(error)) => return Err(format!("cannot lock the disk: {error}")),
    }
    let is_other = |user: &User| !matches!(user, User::Process { pid, .. } if *pid == std::process::id());
    if let Some(user) = writers::users(path).into_iter().find(is_other) {
        return Err(format!("the disk is in use by {user}; {RELEASE_HINT}"));
    }
    match writers::lock(&file) {
        Ok(true) => Ok(file),
        Ok(false) => Err(format!("a data plane has the disk open; {RELEASE_HINT}")),
        Err(error) => Err(format!("cannot lock the disk: {error}")),
    }
}

/// Waits for the writes of a data plane that has exited (earlier writes, rule 40). It does not wait for a running one.
pub(super) fn wait_for_earlier_writes(path: &Path) -> Result<(), String> {
    let began = Instant::now();
    let mut is_reported = false;
    while writers::exist(path).map_err(|e| e.to_string())? && !writers::users(path).iter().any(User::writes) {
        if began.elapsed() >= DRAIN_DEADLINE {
            return Err(format!(
                "writes of an earlier process have not completed, or a process in another container has the disk open; \
                 check the kernel log for a hung device, or {RELEASE_HINT}"
            ));
        }
        if !std::mem::replace(&mut is_reported, true) {
            eprintln!("addax-engine: {}: waiting for the writes of an earlier process to complete", path.display());
        }
        std::thread::sleep(DRAIN_POLL);
    }
    Ok(())
}

/// A device with blocking I/O through the page cache.
pub(super) struct FileDevice {
    image: Image,
    /// Whether writes are dropped.
    is_dry_run: bool,
    /// The cause of the first [`DeviceError`], which cannot carry one.
    pub(super) first_error: RefCell<Option<io::Error>>,
}

impl FileDevice {
    pub(super) fn new(image: Image, is_dry_run: bool) -> Self {
        Self { image, is_dry_run, first_error: RefCell::new(None) }
    }

    fn complete<T: 'static>(&self, result: io::Result<T>) -> DeviceFuture<'_, T> {
        Box::pin(std::future::ready(result.map_err(|error| {
            self.first_error.borrow_mut().get_or_insert(error);
            DeviceError::Io
        })))
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        if self.is_dry_run { Ok(()) } else { self.image.file.write_all_at(data, self.image.start + offset) }
    }
}

impl Device for FileDevice {
    fn block_size(&self) -> u32 {
        512
    }

    fn size_bytes(&self) -> u64 {
        self.image.size
    }

    fn write_cache(&self) -> bool {
        true
    }

    fn can_unmap(&self) -> bool {
        false
    }

    fn unmap_reads_zeroes(&self) -> bool {
        false
    }

    fn read(&self, offset: u64, len: usize) -> DeviceFuture<'_, Vec<u8>> {
        let mut data = vec![0; len];
        let read = self.image.read_at(offset, &mut data);
        self.complete(read.map(|()| data))
    }

    fn write<'a>(&'a self, offset: u64, data: &'a [u8]) -> DeviceFuture<'a, ()> {
        self.complete(self.write_at(offset, data))
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> DeviceFuture<'_, ()> {
        let zeroes = vec![0; len.min(ZEROES_BYTES) as usize];
        let write = |done: u64| self.write_at(offset + done, &zeroes[..(len - done).min(ZEROES_BYTES) as usize]);
        self.complete((0..len).step_by(ZEROES_BYTES as usize).try_for_each(write))
    }

    fn unmap(&self, offset: u64, len: u64) -> DeviceFuture<'_, ()> {
        self.write_zeroes(offset, len)
    }

    fn flush(&self) -> DeviceFuture<'_, ()> {
        self.complete(self.image.file.sync_data())
    }
}
