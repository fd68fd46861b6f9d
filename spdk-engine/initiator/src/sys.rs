//! The system calls of the initiator: mounts, loop devices, and transfers of I/O buffers.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString, OsStr};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::ptr::null;
use std::time::Duration;

use addax_hugepages::Memory;
use engine_rpc::initiator::{DIRECTORY, FILE_PREFIX};
use nix::errno::Errno;
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};

const FSOPEN_CLOEXEC: libc::c_uint = 1;
const FSMOUNT_CLOEXEC: libc::c_uint = 1;
const FSCONFIG_SET_STRING: libc::c_uint = 1;
const FSCONFIG_CMD_CREATE: libc::c_uint = 6;

const LOOP_CLR_FD: u32 = 0x4C01;
const LOOP_GET_STATUS64: u32 = 0x4C05;
const LOOP_SET_CAPACITY: u32 = 0x4C07;
const LOOP_CONFIGURE: u32 = 0x4C0A;
const LOOP_CTL_ADD: u32 = 0x4C80;
const LOOP_CTL_REMOVE: u32 = 0x4C81;
const LO_FLAGS_PARTSCAN: u32 = 8;
const LO_FLAGS_DIRECT_IO: u32 = 16;
/// Length of `struct loop_config` in words, and the positions of its fields. It contains a `struct loop_info64`.
const CONFIG_WORDS: usize = 76;
const CONFIG_FD: usize = 0;
const CONFIG_BLOCK_SIZE: usize = 1;
const CONFIG_FLAGS: usize = 15;

const LINKS: &str = "/dev/disk/by-id";
const LOOP_CONTROL: &str = "/dev/loop-control";
/// Unlike `/sys/block`, containers never replace this directory.
const VIRTUAL_DISKS: &str = "/sys/devices/virtual/block";

/// Reads once into an I/O buffer, which nothing else may access meanwhile.
pub fn read(file: &File, into: &Memory) -> io::Result<usize> {
    // SAFETY: the call writes at most the length of the buffer, which is valid with any bytes.
    Ok(Errno::result(unsafe { libc::read(file.as_raw_fd(), into.as_mut_ptr().cast(), into.len()) })?.cast_unsigned())
}

/// Writes once from an I/O buffer.
pub fn write(file: &File, from: &Memory) -> io::Result<usize> {
    // SAFETY: the call reads at most the length of the buffer.
    Ok(Errno::result(unsafe { libc::write(file.as_raw_fd(), from.as_ptr().cast(), from.len()) })?.cast_unsigned())
}

/// Creates a file system that appears in no mount namespace, and returns its root directory.
pub fn mount_detached(kind: &CStr, options: &[(&CStr, String)]) -> io::Result<OwnedFd> {
    // SAFETY: the argument is the result of a call that returns a new descriptor.
    let own = |fd: libc::c_long| Errno::result(fd).map(|fd| unsafe { OwnedFd::from_raw_fd(fd as RawFd) });
    // SAFETY: the string is terminated, and outlives the call.
    let context = own(unsafe { libc::syscall(libc::SYS_fsopen, kind.as_ptr(), FSOPEN_CLOEXEC) })?;
    let configure = |command: libc::c_uint, key: *const libc::c_char, value: *const libc::c_char| {
        // SAFETY: both pointers are null or point to terminated strings that outlive the call.
        Errno::result(unsafe { libc::syscall(libc::SYS_fsconfig, context.as_raw_fd(), command, key, value, 0) })
    };
    for (key, value) in options {
        configure(FSCONFIG_SET_STRING, key.as_ptr(), CString::new(value.as_str())?.as_ptr())?;
    }
    configure(FSCONFIG_CMD_CREATE, null(), null())?;
    // SAFETY: the call takes numbers only.
    Ok(own(unsafe { libc::syscall(libc::SYS_fsmount, context.as_raw_fd(), FSMOUNT_CLOEXEC, 0) })?)
}

/// Decodes a path of the mount table, in which each backslash begins an octal escape.
fn unescape(escaped: &[u8]) -> Vec<u8> {
    let mut parts = escaped.split(|byte| *byte == b'\\');
    let mut path = parts.next().unwrap_or_default().to_vec();
    for (digits, rest) in parts.filter_map(<[u8]>::split_first_chunk::<3>) {
        path.push(digits.iter().fold(0, |code, digit| (code << 3) | (digit & 7)));
        path.extend(rest);
    }
    path
}

/// Closes the descriptors that the process has inherited, such as the locks and pipes of a script, which would otherwise wait
/// for the initiator. Must be called before the process opens a file.
pub fn close_inherited() {
    // SAFETY: nothing in the process owns these descriptors yet.
    unsafe { libc::syscall(libc::SYS_close_range, 3, libc::c_uint::MAX, 0) };
}

/// Moves the calling thread to a private mount namespace with only the file systems that the initiator needs.
///
/// The last process of a namespace unmounts its file systems as it exits. If the initiator were that process, it would
/// wait for the writes that only it can serve.
pub fn leave_mount_namespace() -> io::Result<()> {
    let needed = ["/dev", "/proc", "/sys/class", "/usr/lib", "/lib", "/lib64", "/run", DIRECTORY, "/proc/self/exe"];
    let needed: Vec<PathBuf> = needed.into_iter().filter_map(|path| fs::canonicalize(path).ok()).collect();
    unshare(CloneFlags::CLONE_NEWNS)?;
    // SAFETY: the string is terminated, and a change of the propagation type reads no other argument.
    Errno::result(unsafe { libc::mount(null(), c"/".as_ptr(), null(), libc::MS_REC | libc::MS_PRIVATE, null()) })?;
    let table = fs::read("/proc/self/mountinfo")?;
    for point in table.rsplit(|byte| *byte == b'\n').filter_map(|line| line.split(|byte| *byte == b' ').nth(4)) {
        let point = unescape(point);
        if !needed.iter().any(|path| path.starts_with(OsStr::from_bytes(&point))) {
            let point = CString::new(point)?;
            // SAFETY: the string is terminated. A mount that another one hides is not found, and goes with its parent.
            unsafe { libc::umount2(point.as_ptr(), libc::MNT_DETACH | libc::UMOUNT_NOFOLLOW) };
        }
    }
    Ok(())
}

/// Performs an ioctl whose argument is a number.
fn control(file: &File, request: u32, argument: libc::c_long) -> nix::Result<libc::c_int> {
    // SAFETY: the callers pass only requests that do not take the argument for an address.
    Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), request as _, argument) })
}

/// Performs an ioctl whose argument is a `struct loop_config`, or the shorter `struct loop_info64`.
fn exchange(file: &File, request: u32, words: &mut [u32; CONFIG_WORDS]) -> nix::Result<libc::c_int> {
    // SAFETY: the kernel accesses at most these words, which are valid with any bytes.
    Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), request as _, words.as_mut_ptr()) })
}

/// Returns a number for a new loop device. The kernel would choose the lowest free one, and a path or a bind mount that has
/// outlived an earlier device would then lead to another volume.
fn random_number() -> libc::c_long {
    const MINORS: u32 = 1 << 20;
    const LOWEST: u32 = 1024;
    let partitions = fs::read_to_string("/sys/module/loop/parameters/max_part").unwrap_or_default();
    let end = MINORS / (u32::from(partitions.trim().parse::<u8>().unwrap_or(0)) + 1);
    let (random, ..) = uuid::Uuid::new_v4().as_fields();
    (LOWEST + random % (end - LOWEST)).cast_signed().into()
}

/// A loop device. The initiator does not keep it open, so that its last user's close flushes its page cache.
#[derive(Clone, Debug)]
pub struct Loop {
    number: libc::c_int,
    /// The name of its backing file, which no other device has.
    pub file: String,
}

impl Loop {
    /// Attaches a file to a new device. An existing one would have the write counts of its earlier users, on which the
    /// decision to format a volume depends (format only unused volumes, rule 38).
    pub fn attach(path: &Path, block_size: u32) -> io::Result<Self> {
        const ATTEMPTS: usize = 16;
        let unsupported = |error: &dyn std::fmt::Display| {
            io::Error::new(io::ErrorKind::Unsupported, format!("cannot create a loop device: {error}"))
        };
        let manager = File::open(LOOP_CONTROL).map_err(|error| unsupported(&error))?;
        let backing = File::options().read(true).write(true).open(path)?;
        let mut config = [0; CONFIG_WORDS];
        config[CONFIG_FD] = backing.as_raw_fd().cast_unsigned();
        config[CONFIG_BLOCK_SIZE] = block_size;
        config[CONFIG_FLAGS] = LO_FLAGS_PARTSCAN | LO_FLAGS_DIRECT_IO;
        let file = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        for _ in 0..ATTEMPTS {
            let number = match control(&manager, LOOP_CTL_ADD, random_number()) {
                Err(Errno::EEXIST) => continue,
                added => added.map_err(|error| unsupported(&error))?,
            };
            let device = Self { number, file: file.clone() };
            let error = match device.open().map(|opened| exchange(&opened, LOOP_CONFIGURE, &mut config)) {
                Ok(Ok(_)) => {
                    if let Err(error) = device.create_link() {
                        tracing::warn!(%error, "cannot create the link to {} in {LINKS}", device.name());
                    }
                    return Ok(device);
                }
                // Another program has taken the device.
                Ok(Err(Errno::EBUSY)) => continue,
                Ok(Err(error)) => unsupported(&error),
                Err(error) => unsupported(&error),
            };
            let _ = control(&manager, LOOP_CTL_REMOVE, number.into());
            return Err(error);
        }
        Err(io::Error::other("other programs keep taking the new loop devices"))
    }

    /// Returns the name in `/dev`.
    pub fn name(&self) -> String {
        format!("loop{}", self.number)
    }

    /// Returns the link that udev would create if the device were an NVMe namespace.
    fn link(&self) -> Option<PathBuf> {
        let uuid: uuid::Uuid = self.file.split(':').nth(1)?.parse().ok()?;
        Some(format!("{LINKS}/nvme-uuid.{uuid}").into())
    }

    /// Creates that link, unless it leads to an NVMe device.
    fn create_link(&self) -> io::Result<()> {
        let link = self.link().ok_or(io::ErrorKind::InvalidInput)?;
        fs::create_dir_all(LINKS)?;
        if fs::read_link(&link).is_ok_and(|old| old.to_string_lossy().starts_with("../../loop")) {
            fs::remove_file(&link)?;
        }
        symlink(format!("../../{}", self.name()), link)
    }

    fn attribute(&self, name: &str) -> Option<String> {
        fs::read_to_string(Path::new(VIRTUAL_DISKS).join(self.name()).join(name)).ok()
    }

    /// Whether the device still has its file. An administrator can detach it, and another program can then take it.
    fn is_attached(&self) -> bool {
        self.attribute("loop/backing_file").is_some_and(|path| path.contains(&self.file))
    }

    /// Whether the device has certainly lost its file. A lack of descriptors or memory is no evidence of that.
    pub fn is_detached(&self) -> bool {
        match fs::read(Path::new(VIRTUAL_DISKS).join(self.name()).join("loop/backing_file")) {
            Ok(path) => !String::from_utf8_lossy(&path).contains(&self.file),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        }
    }

    /// Opens the device. The `/dev` of a container may lack its file.
    fn open(&self) -> io::Result<File> {
        let path = Path::new("/dev").join(self.name());
        let text = self.attribute("dev").unwrap_or_default();
        let parse = |(major, minor): (&str, &str)| Some(makedev(major.parse().ok()?, minor.parse().ok()?));
        let number = text.trim().split_once(':').and_then(parse).ok_or(io::ErrorKind::NotFound)?;
        match mknod(&path, SFlag::S_IFBLK, Mode::S_IRUSR | Mode::S_IWUSR, number) {
            Err(error) if !path.exists() => return Err(error.into()),
            _ => {}
        }
        let file = File::options().read(true).write(true).open(&path).or_else(|_| File::open(&path))?;
        if file.metadata()?.rdev() != number {
            return Err(io::Error::other(format!("{} is not the file of that loop device", path.display())));
        }
        Ok(file)
    }

    /// Opens the device, which then cannot change its file, if it still has this one.
    fn open_own(&self) -> io::Result<File> {
        self.open().ok().filter(|_| self.is_attached()).ok_or(io::ErrorKind::NotFound.into())
    }

    /// Makes the device adopt the size of its file.
    pub fn resize(&self) -> io::Result<()> {
        Ok(control(&self.open_own()?, LOOP_SET_CAPACITY, 0).map(drop)?)
    }

    /// Removes a device whose FUSE connection has ended. A device that is in use loses its file with its last user.
    pub fn remove(&self) {
        const ATTEMPTS: usize = 10;
        let own_link = self.link().filter(|link| fs::read_link(link).is_ok_and(|to| to.ends_with(self.name())));
        let _ = own_link.map(fs::remove_file);
        if self.open_own().and_then(|device| Ok(control(&device, LOOP_CLR_FD, 0)?)).is_err() {
            return;
        }
        let Ok(manager) = File::open(LOOP_CONTROL) else { return };
        // udev opens a device briefly after each change.
        for _ in 0..ATTEMPTS {
            if control(&manager, LOOP_CTL_REMOVE, self.number.into()) != Err(Errno::EBUSY) {
                return;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Removes the devices of initiators that were killed.
    pub fn remove_abandoned() {
        for entry in fs::read_dir(VIRTUAL_DISKS).into_iter().flatten().flatten() {
            let number = entry.file_name().to_str().and_then(|name| name.strip_prefix("loop")?.parse().ok());
            let Some(mut device) = number.map(|number| Self { number, file: format!("/{FILE_PREFIX}") }) else {
                continue;
            };
            let backing = device.attribute("loop/backing_file").filter(|path| path.starts_with(&device.file));
            let Some(backing) = backing else { continue };
            device.file = backing;
            let status = device.open_own().map(|file| exchange(&file, LOOP_GET_STATUS64, &mut [0; CONFIG_WORDS]));
            if matches!(status, Ok(Err(Errno::ENOTCONN))) {
                device.remove();
            }
        }
    }
}
