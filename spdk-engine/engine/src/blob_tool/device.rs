//! Exclusive access to a disk for the commands that write to it.
//!
//! A command holds the lock that an agent takes on its disks, so no agent opens the disk meanwhile. It also looks for
//! processes that have the disk open, but cannot see those of other machines or PID namespaces.

use std::any::Any;
use std::cell::RefCell;
use std::fs::{self, File, Metadata, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

use blobstore_format::ReadAt;
use lvol_core::device::{Device, DeviceError, DeviceFuture};

use super::Image;

const RELEASE_HINT: &str = "run `addax disk release NODE DISK`, or stop the process that uses it";
/// Bytes of zeroes per write.
const ZEROES_BYTES: u64 = 1 << 20;

/// Opens and locks a disk for writing, unless it is in use.
pub(super) fn open_unused(path: &Path) -> Result<File, String> {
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
    let path = fs::canonicalize(path).map_err(|e| e.to_string())?;
    match process_using(&path, &metadata).or_else(|| loop_device_on(&path)) {
        Some(user) => Err(format!("the disk is in use by {user}; {RELEASE_HINT}")),
        None => Ok(file),
    }
}

/// Returns the readable entries of a directory.
fn entries(directory: impl AsRef<Path>) -> impl Iterator<Item = fs::DirEntry> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

/// Describes another process that has the disk open. `path` is canonical.
fn process_using(path: &Path, disk: &Metadata) -> Option<String> {
    let identity = |file: &Metadata| match file.file_type().is_block_device() {
        true => (file.rdev(), None),
        false => (file.dev(), Some(file.ino())),
    };
    // A container may have the disk in another directory. The name comes first, because examining an unrelated file can
    // block on its file system.
    let is_disk = |descriptor: &Path| {
        fs::read_link(descriptor).is_ok_and(|target| target.file_name() == path.file_name())
            && fs::metadata(descriptor).is_ok_and(|file| identity(&file) == identity(disk))
    };
    let own = fs::read_link("/proc/self").ok()?;
    entries("/proc").filter(|process| process.file_name() != own.as_os_str()).find_map(|process| {
        let pid: u32 = process.file_name().to_str()?.parse().ok()?;
        entries(process.path().join("fd")).find(|descriptor| is_disk(&descriptor.path()))?;
        let name = fs::read_to_string(process.path().join("comm")).unwrap_or_default();
        Some(format!("process {pid} ({})", name.trim_end()))
    })
}

/// Describes a loop device that is backed by the disk. `path` is canonical.
fn loop_device_on(path: &Path) -> Option<String> {
    entries("/sys/block").find_map(|device| {
        let backing = fs::read_to_string(device.path().join("loop/backing_file")).ok()?;
        (Path::new(backing.trim_end()) == path).then(|| format!("/dev/{}", device.file_name().display()))
    })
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

    fn as_any(&self) -> &dyn Any {
        self
    }
}
