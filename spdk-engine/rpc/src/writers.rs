//! Detects whether the writes of an earlier process or open can still reach a disk (earlier writes, rule 40; ADR 98).
//!
//! The kernel completes the io_uring requests of a killed process after the process has exited. Each request keeps its
//! open file alive, so whatever belongs to that open file lasts exactly as long as the last write. The data plane, the
//! agent and the offline tools share these signs:
//!
//! | Sign | Covers |
//! |---|---|
//! | The write lock, which a data plane takes on the open file of its I/O | One file or device node |
//! | The `O_EXCL` claim of that open file, which callers take themselves | Every node of a block device |
//! | A file is open for writing, but no visible process has it open | A data plane of version 0.2, which takes no lock |
//! | A block device has writes in flight | The same |
//!
//! The write lock is an open file description lock. It is independent of the `flock` with which an agent reserves a disk.
//!
//! *Failures.* The last two signs are skipped where the system cannot provide them. All functions block briefly, but none
//! waits for the disk.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use nix::sys::statfs::fstatfs;

/// The write lock covers the first byte, which QEMU's image locks do not use.
const WRITE_LOCK: libc::flock =
    libc::flock { l_type: libc::F_WRLCK as i16, l_whence: 0, l_start: 0, l_len: 1, l_pid: 0 };
/// The `fcntl` command that selects the signal of a lease.
const F_SETSIG: libc::c_int = 10;
/// The types of NFS, CIFS and SMB2, which deny a lease unless the server has delegated the file.
const NETWORK_FILE_SYSTEMS: [u32; 3] = [0x6969, 0xff53_4d42, 0xfe53_4d42];

/// Takes the write lock on a disk that is open for writing. Returns false if another open file has the lock.
///
/// # Errors
/// The file system does not support locks.
pub fn lock(file: &File) -> io::Result<bool> {
    match fcntl(file, FcntlArg::F_OFD_SETLK(&WRITE_LOCK)) {
        Ok(_) => Ok(true),
        Err(Errno::EAGAIN | Errno::EACCES) => Ok(false),
        Err(errno) => Err(errno.into()),
    }
}

/// Returns whether the disk has a running data plane, or writes of one that has exited. Call it before opening the disk
/// for writing.
///
/// # Errors
/// The disk cannot be opened for reading, or its file system does not support locks.
pub fn exist(path: &Path) -> io::Result<bool> {
    // The flag keeps the call from blocking if the path is a FIFO.
    let file = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path)?;
    let mut conflict = WRITE_LOCK;
    fcntl(&file, FcntlArg::F_OFD_GETLK(&mut conflict))?;
    if i32::from(conflict.l_type) != libc::F_UNLCK {
        return Ok(true);
    }
    let metadata = file.metadata()?;
    if metadata.file_type().is_block_device() {
        return Ok(has_writes_in_flight(metadata.rdev()));
    }
    Ok(metadata.is_file() && is_open_for_writing(&file) && !users(path).iter().any(User::writes))
}

fn has_writes_in_flight(device: u64) -> bool {
    let path = format!("/sys/dev/block/{}:{}/inflight", libc::major(device), libc::minor(device));
    let reads_and_writes = fs::read_to_string(path).unwrap_or_default();
    reads_and_writes.split_whitespace().nth(1).is_some_and(|writes| writes != "0")
}

/// The kernel denies a read lease while any open file of the inode is writable, even one that no process refers to.
#[allow(unsafe_code)]
fn is_open_for_writing(file: &File) -> bool {
    if fstatfs(file).is_ok_and(|found| NETWORK_FILE_SYSTEMS.contains(&(found.filesystem_type().0 as u32))) {
        return false;
    }
    // SAFETY: the descriptor is open, and the commands below take an integer and access no memory.
    let control =
        |command, argument: libc::c_int| Errno::result(unsafe { libc::fcntl(file.as_raw_fd(), command, argument) });
    // A concurrent open signals the holder of a lease. The default, SIGIO, would end the process, but SIGURG is ignored.
    let leased = control(F_SETSIG, libc::SIGURG).and_then(|_| control(libc::F_SETLEASE, libc::F_RDLCK));
    let _ = control(libc::F_SETLEASE, libc::F_UNLCK);
    leased == Err(Errno::EAGAIN)
}

/// A running user of a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum User {
    /// A process that has the disk open.
    Process { pid: u32, name: String, writes: bool },
    /// A loop device that is backed by the disk.
    LoopDevice(PathBuf),
}

impl User {
    /// Whether the user may have the disk open for writing.
    #[must_use]
    pub fn writes(&self) -> bool {
        !matches!(self, Self::Process { writes: false, .. })
    }
}

impl std::fmt::Display for User {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Process { pid, name, .. } => write!(f, "process {pid} ({name})"),
            Self::LoopDevice(path) => path.display().fmt(f),
        }
    }
}

/// Lists the running users of a disk, including this process. Those of other machines and PID namespaces are not visible.
#[must_use]
pub fn users(path: &Path) -> Vec<User> {
    let (Ok(path), Ok(disk)) = (fs::canonicalize(path), fs::metadata(path)) else { return Vec::new() };
    let processes = entries("/proc").filter_map(|process| process_using(&process, &path, &disk));
    let loop_devices = entries("/sys/block").filter_map(|device| {
        let backing = fs::read_to_string(device.path().join("loop/backing_file")).ok()?;
        (Path::new(backing.trim_end()) == path).then(|| User::LoopDevice(Path::new("/dev").join(device.file_name())))
    });
    processes.chain(loop_devices).collect()
}

/// Returns the readable entries of a directory.
fn entries<P: AsRef<Path>>(directory: P) -> impl Iterator<Item = fs::DirEntry> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

/// Describes a process if it has the disk open. `path` is canonical.
fn process_using(process: &fs::DirEntry, path: &Path, disk: &Metadata) -> Option<User> {
    let identity = |file: &Metadata| match file.file_type().is_block_device() {
        true => (file.rdev(), None),
        false => (file.dev(), Some(file.ino())),
    };
    // A container may have the disk in another directory. The name comes first, because examining an unrelated file can
    // block on its file system.
    let is_disk = |descriptor: &fs::DirEntry| {
        fs::read_link(descriptor.path()).is_ok_and(|target| target.file_name() == path.file_name())
            && fs::metadata(descriptor.path()).is_ok_and(|file| identity(&file) == identity(disk))
    };
    // The permissions of the link show the access mode of the descriptor.
    let is_writable =
        |descriptor: fs::DirEntry| descriptor.metadata().is_ok_and(|link| link.mode() & libc::S_IWUSR != 0);
    let pid = process.file_name().to_str()?.parse().ok()?;
    let writes = entries(process.path().join("fd")).filter(is_disk).map(is_writable).max()?;
    let name = fs::read_to_string(process.path().join("comm")).unwrap_or_default();
    Some(User::Process { pid, name: name.trim_end().to_owned(), writes })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::IoSlice;
    use std::os::unix::net::UnixStream;

    use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};

    use super::*;

    /// Keeps an open file alive without a descriptor, as a request in the kernel does, until the result is dropped.
    fn abandon(file: File) -> UnixStream {
        let (sender, receiver) = UnixStream::pair().unwrap();
        let rights = [file.as_raw_fd()];
        let message = [ControlMessage::ScmRights(&rights)];
        sendmsg::<()>(sender.as_raw_fd(), &[IoSlice::new(&[0])], &message, MsgFlags::empty(), None).unwrap();
        receiver
    }

    #[test]
    fn rule_40_an_open_file_counts_until_the_kernel_releases_it() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("disk");
        for takes_lock in [true, false] {
            let file = File::create(&path).unwrap();
            assert!(!exist(&path).unwrap(), "a running program without the lock is not a data plane");
            if takes_lock {
                assert!(lock(&file).unwrap());
                assert!(!lock(&File::create(&path).unwrap()).unwrap());
            }
            let request = abandon(file);
            assert_eq!(users(&path), []);
            assert!(exist(&path).unwrap());
            drop(request);
            assert!(!exist(&path).unwrap());
        }
    }

    #[test]
    fn the_reservation_of_an_agent_does_not_conflict_with_the_write_lock() {
        let disk = tempfile::NamedTempFile::new().unwrap();
        let reservation = File::open(disk.path()).unwrap();
        reservation.try_lock().unwrap();
        assert!(lock(disk.as_file()).unwrap());
        assert!(matches!(users(disk.path())[..], [User::Process { writes: true, .. }]));
    }
}
