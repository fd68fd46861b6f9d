//! `addax-engine blob convert`: converts a journaled lvstore to SPDK's format, in place.
//!
//! *Invariants.* Nothing is written to a disk that is in use, that has errors, or that already has SPDK's format. The
//! command holds the lock that an agent takes on its disks, so no agent opens the disk meanwhile. Data planes take no
//! lock, so the command also looks for processes that have the disk open. It cannot see those of other machines or PID
//! namespaces.
//!
//! *Failures.* No step changes the content of an lvol. A conversion that fails or is interrupted can be repeated.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::fs::{self, File, Metadata, TryLockError};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::rc::Rc;
use std::{fmt, io};

use blobstore_format::check::{Severity, check};
use blobstore_format::superblock::{JOURNALED_VERSION, SIZE};
use blobstore_format::{ReadAt, SuperBlock};
use lvol_core::device::{Device, DeviceError, DeviceFuture};
use lvol_core::store::no_external;
use lvol_core::{CopyProgress, Error, LoadOptions, NoHooks, Store};
use serde::Serialize;

use super::Image;

const RELEASE_HINT: &str = "run `addax disk release NODE DISK`, or stop the process that uses it";
/// Progress is reported in this many steps.
const PROGRESS_STEPS: u64 = 20;
/// Bytes of zeroes per write.
const ZEROES_BYTES: u64 = 1 << 20;

/// The result of the command.
#[derive(Debug, Serialize)]
pub(super) struct Conversion {
    /// False if the lvstore already had SPDK's format.
    converted: bool,
    /// Number of clusters that were stored in part, or that hid the data of a snapshot.
    filled_clusters: u64,
}

impl fmt::Display for Conversion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.converted {
            write!(f, "the lvstore now has SPDK's format; {} clusters were filled", self.filled_clusters)
        } else {
            f.write_str("the lvstore already has SPDK's format; nothing was changed")
        }
    }
}

/// Converts the lvstore that begins at byte `offset` of a device or file.
pub(super) fn convert(path: &Path, offset: u64) -> Result<Conversion, String> {
    let image = Image::of(open_unused(path)?, offset)?;
    let report = check(&image).map_err(|e| e.to_string())?;
    if let Some(finding) = report.findings.iter().find(|finding| finding.severity == Severity::Error) {
        return Err(damaged(finding));
    }
    let mut head = [0; SIZE];
    image.read_at(0, &mut head).map_err(|e| format!("cannot read the super block: {e}"))?;
    if SuperBlock::parse(&head).map_err(|e| e.to_string())?.version != JOURNALED_VERSION {
        return Ok(Conversion { converted: false, filled_clusters: 0 });
    }
    let device = Rc::new(FileDevice { image, first_error: RefCell::new(None) });
    match futures::executor::block_on(fill_and_convert(device.clone())) {
        Ok(filled_clusters) => Ok(Conversion { converted: true, filled_clusters }),
        Err(Error::Damaged(reason)) => Err(damaged(&reason)),
        Err(error) => {
            let (cause, action) = match (&error, device.first_error.take()) {
                (_, Some(cause)) => (cause.to_string(), "fix the cause"),
                (Error::NoSpace(_), None) => (error.to_string(), "delete snapshots or volumes on this disk"),
                (Error::NoExternal(_), None) => (error.to_string(), "inflate the clones of that device"),
                (_, None) => (error.to_string(), "fix the cause"),
            };
            Err(format!("the conversion failed: {cause}; all lvols keep their content, so {action} and try again"))
        }
    }
}

fn damaged(reason: &dyn fmt::Display) -> String {
    format!("cannot convert a damaged lvstore: {reason}; `addax-engine blob check` lists all problems")
}

/// Returns the number of clusters that were filled.
async fn fill_and_convert(device: Rc<dyn Device>) -> Result<u64, Error> {
    let (store, report) = Store::load(device, Rc::new(NoHooks), LoadOptions::default(), no_external(), &|_| {}).await?;
    if let Some(blob) = report.damaged.first() {
        store.abandon();
        return Err(Error::Damaged(format!("blob {}: {}", blob.id, blob.reason)));
    }
    let reported = Cell::new(None);
    let filled = Cell::new(0);
    let progress = |CopyProgress { copied_clusters, total_clusters }| {
        filled.set(copied_clusters);
        let step = (copied_clusters * PROGRESS_STEPS).checked_div(total_clusters);
        if reported.replace(step) != step {
            eprintln!("filled {copied_clusters} of {total_clusters} clusters");
        }
    };
    store.convert_to_spdk(&progress).await?;
    Ok(filled.get())
}

/// Opens and locks a disk for writing, unless it is in use.
fn open_unused(path: &Path) -> Result<File, String> {
    let metadata = fs::metadata(path).map_err(|e| e.to_string())?;
    // On a block device, `O_EXCL` fails if the device is mounted or is part of another device.
    let flags = if metadata.file_type().is_block_device() { libc::O_EXCL } else { 0 };
    let opened = File::options().read(true).write(true).custom_flags(flags).open(path);
    let file = opened.map_err(|e| format!("cannot open the disk exclusively for writing: {e}"))?;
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
struct FileDevice {
    image: Image,
    /// The cause of the first [`DeviceError`], which cannot carry one.
    first_error: RefCell<Option<io::Error>>,
}

impl FileDevice {
    fn complete<T: 'static>(&self, result: io::Result<T>) -> DeviceFuture<'_, T> {
        Box::pin(std::future::ready(result.map_err(|error| {
            self.first_error.borrow_mut().get_or_insert(error);
            DeviceError::Io
        })))
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.image.file.write_all_at(data, self.image.start + offset)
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
