//! Reads a regular file or a block device of the node as the source of an import.
//!
//! *Invariants.*
//! - An open device cannot be mounted, and QEMU cannot open the source for writing. The same applies to the
//!   backing file of each loop device below the source.
//! - Reads bypass the page cache, which does not show what another machine has written to shared storage.
//! - No data is returned from a file that has been modified since it was opened.

use std::collections::BTreeSet;
use std::fs::{self, File, Metadata, TryLockError};
use std::io::{self, ErrorKind, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use addax_backup_store::Source;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc::{self, F_RDLCK, F_UNLCK, F_WRLCK, O_DIRECT, O_EXCL, O_NOFOLLOW, O_PATH};
use nix::unistd::{Whence, lseek};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::import::DEADLINE;
use super::permit::{identity, path_of};
use super::{BLOCK_BYTES, SECTOR_BYTES, device};

/// Alignment of the offsets, lengths and buffers of direct I/O, in bytes.
const ALIGNMENT: usize = 4096;
/// The byte that QEMU locks while it may write to an image.
const QEMU_WRITES: i64 = 101;
/// The byte whose lock keeps QEMU from writing.
const QEMU_DENIES_WRITES: i64 = 201;

/// A regular file or a block device that is claimed for an import.
#[derive(Clone)]
pub(super) struct RawFile {
    file: Arc<File>,
    /// The claims on the backing files of the loop devices below this device.
    _backing: Arc<[RawFile]>,
    size: u64,
    /// The modification time of a regular file in nanoseconds, or 0 for a device.
    pub modified: i128,
    /// The identity of the inode or the device.
    pub identity: String,
}

fn modified(metadata: &Metadata) -> i128 {
    if metadata.is_file() {
        i128::from(metadata.mtime()) * 1_000_000_000 + i128::from(metadata.mtime_nsec())
    } else {
        0
    }
}

impl RawFile {
    pub fn open(inode: &File) -> io::Result<Self> {
        Self::claim(inode, None)
    }

    /// `reader` is the loop device through which the import reads the inode, if there is one.
    fn claim(inode: &File, reader: Option<&Path>) -> io::Result<Self> {
        let metadata = inode.metadata()?;
        if !metadata.is_file() && !metadata.file_type().is_block_device() {
            return Err(io::Error::other("it is neither a regular file nor a block device"));
        }
        let in_use = || {
            io::Error::new(ErrorKind::ResourceBusy, "it is mounted or in use; unmount it, and stop whatever uses it")
        };
        let flags = if metadata.is_file() { O_DIRECT } else { O_DIRECT | O_EXCL };
        let mut file = match File::options().read(true).custom_flags(flags).open(path_of(inode)) {
            // Some file systems, such as ramfs, have no direct I/O.
            Err(error) if error.kind() == ErrorKind::InvalidInput && metadata.is_file() => File::open(path_of(inode))?,
            Err(error) if error.kind() == ErrorKind::ResourceBusy => return Err(in_use()),
            opened => opened?,
        };
        if !lock(&file) || backs_writable_loop_device(&metadata, reader) {
            return Err(in_use());
        }
        let backing = if metadata.is_file() { Vec::new() } else { claim_backing(&device::directory(metadata.rdev()))? };
        let size = file.seek(SeekFrom::End(0))?;
        let modified = modified(&file.metadata()?);
        Ok(Self { file: Arc::new(file), _backing: backing.into(), size, modified, identity: identity(&metadata) })
    }

    fn read_direct(&self, offset: u64, data: &mut [u8]) -> io::Result<()> {
        // A single sector must not fail because of its neighbors, unless the device has larger sectors.
        if data.len() == SECTOR_BYTES {
            match self.read_aligned(offset, data, SECTOR_BYTES) {
                Err(error) if error.kind() == ErrorKind::InvalidInput => {}
                result => return result,
            }
        }
        self.read_aligned(offset, data, ALIGNMENT)
    }

    fn read_aligned(&self, offset: u64, data: &mut [u8], unit_bytes: usize) -> io::Result<()> {
        let skipped = offset as usize % unit_bytes;
        let needed = skipped + data.len();
        let length = needed.next_multiple_of(unit_bytes);
        let mut memory = vec![0_u8; length + ALIGNMENT];
        let padding = memory.as_ptr().align_offset(ALIGNMENT);
        let aligned = &mut memory[padding..padding + length];
        let mut done = 0;
        while done < needed {
            match self.file.read_at(&mut aligned[done..], offset - skipped as u64 + done as u64)? {
                0 => return Err(ErrorKind::UnexpectedEof.into()),
                count => done += count,
            }
        }
        if modified(&self.file.metadata()?) != self.modified {
            return Err(io::Error::other("the file has been modified"));
        }
        data.copy_from_slice(&aligned[skipped..needed]);
        Ok(())
    }
}

/// Runs a blocking read. A read that is late fails with [`ErrorKind::ResourceBusy`], which leaves the source usable.
pub(super) async fn read_with_deadline(
    read: impl FnOnce() -> io::Result<Vec<u8>> + Send + 'static,
) -> io::Result<Vec<u8>> {
    let late = |_| io::Error::new(ErrorKind::ResourceBusy, format!("no response within {DEADLINE:?}"));
    timeout(DEADLINE, spawn_blocking(read)).await.map_err(late)?.map_err(io::Error::other)?
}

impl blobstore_format::ReadAt for RawFile {
    fn size(&self) -> u64 {
        self.size
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.read_direct(offset, buf)
    }
}

#[tonic::async_trait]
impl Source for RawFile {
    fn size(&self) -> u64 {
        self.size
    }

    async fn read(&self, offset: u64, mut buffer: Vec<u8>) -> io::Result<Vec<u8>> {
        let raw = self.clone();
        read_with_deadline(move || raw.read_direct(offset, &mut buffer).map(|()| buffer)).await
    }

    async fn extents(&self, _base: Option<&str>) -> io::Result<Option<Vec<Range<u64>>>> {
        let raw = self.clone();
        let list = move || {
            let found = extents(&raw.file)?;
            (modified(&raw.file.metadata().ok()?) == raw.modified).then_some(found)
        };
        spawn_blocking(list).await.map_err(io::Error::other)
    }
}

fn byte_lock(kind: i32, offset: i64) -> libc::flock {
    libc::flock { l_type: kind as i16, l_whence: 0, l_start: offset, l_len: 1, l_pid: 0 }
}

/// Takes the advisory locks that exclude writers. Returns false if a writer has one, and true if there is no locking.
fn lock(file: &File) -> bool {
    let denied = fcntl(file, FcntlArg::F_OFD_SETLK(&byte_lock(F_RDLCK, QEMU_DENIES_WRITES)));
    let mut writer = byte_lock(F_WRLCK, QEMU_WRITES);
    let has_writer = fcntl(file, FcntlArg::F_OFD_GETLK(&mut writer)).is_ok() && i32::from(writer.l_type) != F_UNLCK;
    denied != Err(Errno::EAGAIN) && !has_writer && !matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock))
}

/// Claims the backing files below a device, except for those that the agent cannot open.
fn claim_backing(directory: &Path) -> io::Result<Vec<RawFile>> {
    let mut claims = Vec::new();
    for reader in BTreeSet::from_iter(device::loop_devices(directory)) {
        let inode = File::options()
            .read(true)
            .custom_flags(O_PATH | O_NOFOLLOW)
            .open(device::attribute(&reader, "loop/backing_file"));
        match inode.and_then(|inode| RawFile::claim(&inode, Some(reader.as_path()))) {
            Ok(claim) => claims.push(claim),
            Err(error) if error.kind() == ErrorKind::ResourceBusy => {
                return Err(io::Error::new(error.kind(), format!("cannot claim its backing file: {error}")));
            }
            Err(_) => {}
        }
    }
    Ok(claims)
}

/// Whether a loop device other than `reader` can write to the source. It neither claims nor locks its backing file.
fn backs_writable_loop_device(source: &Metadata, reader: Option<&Path>) -> bool {
    let Ok(devices) = fs::read_dir("/sys/block") else { return false };
    devices.flatten().any(|entry| {
        let disk = device::whole_disk(&entry.path());
        let backing = fs::metadata(device::attribute(&disk, "loop/backing_file"));
        backing.is_ok_and(|file| (file.dev(), file.ino()) == (source.dev(), source.ino()))
            && device::attribute(&disk, "ro") == "0"
            && reader != Some(disk.as_path())
    })
}

/// Returns the allocated ranges of a regular file, without claiming it.
fn extents(inode: &File) -> Option<Vec<Range<u64>>> {
    inode.metadata().ok().filter(Metadata::is_file)?;
    let file = File::open(path_of(inode)).ok()?;
    let mut extents = Vec::new();
    let mut end = 0_u64;
    loop {
        let start = match lseek(&file, end.cast_signed(), Whence::SeekData) {
            Err(Errno::ENXIO) => return Some(extents),
            start => start.ok()?,
        };
        end = lseek(&file, start, Whence::SeekHole).ok()?.cast_unsigned().next_multiple_of(BLOCK_BYTES);
        extents.push(start.cast_unsigned()..end);
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_file_that_a_writer_has_locked_is_not_opened() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let writer = file.as_file();
        fcntl(writer, FcntlArg::F_OFD_SETLK(&byte_lock(F_RDLCK, QEMU_WRITES))).unwrap();
        assert!(RawFile::open(writer).is_err());
        fcntl(writer, FcntlArg::F_OFD_SETLK(&byte_lock(F_UNLCK, QEMU_WRITES))).unwrap();
        let _source = RawFile::open(writer).unwrap();
        assert!(writer.try_lock().is_err());
    }

    #[test]
    #[ignore = "needs root"]
    fn a_device_is_claimed_and_is_not_read_from_the_cache() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(8192 + 512).unwrap();
        let output = Command::new("losetup").args(["--find", "--show"]).arg(file.path()).output().unwrap();
        let path = String::from_utf8(output.stdout).unwrap();
        let device = File::open(path.trim()).unwrap();
        let source = RawFile::open(&device).unwrap();
        let is_claimed = RawFile::open(&device).is_err() && RawFile::open(file.as_file()).is_err();
        let mut data = [0; 3];
        device.read_exact_at(&mut data, 8200).unwrap();
        file.as_file().write_all_at(b"new", 8200).unwrap();
        let read = source.read_direct(8200, &mut data);
        assert!(Command::new("losetup").args(["--detach", path.trim()]).status().unwrap().success());
        read.unwrap();
        assert!(is_claimed && data == *b"new");
    }

    #[test]
    fn a_loop_device_does_not_hide_the_writer_of_its_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mapped = tempfile::tempdir().unwrap();
        let settings = mapped.path().join("slaves/loop0/loop");
        fs::create_dir_all(&settings).unwrap();
        fs::write(settings.join("backing_file"), file.path().to_str().unwrap()).unwrap();
        file.as_file().lock().unwrap();
        assert!(claim_backing(mapped.path()).is_err());
        file.as_file().unlock().unwrap();
        let _claims = claim_backing(mapped.path()).unwrap();
        assert!(file.as_file().try_lock().is_err());
    }
}
