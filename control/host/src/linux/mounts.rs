//! The kernel's mount table. Mount points are looked up here rather than accessed, because a file system whose device
//! is gone may hang.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use nix::NixPath;
use nix::errno::Errno;
use nix::sys::stat::makedev;

#[derive(Debug, PartialEq, Eq)]
pub struct Mount {
    pub kind: String,
    pub source: PathBuf,
    /// Device number of the file system.
    pub number: u64,
    /// Comma-separated mount flags.
    pub flags: String,
    /// Whether the mount or its file system is read-only.
    pub read_only: bool,
}

impl Mount {
    pub fn is_nfs(&self) -> bool {
        matches!(self.kind.as_str(), "nfs" | "nfs4")
    }
}

/// Returns the topmost mount at a path.
pub fn top(path: &Path) -> io::Result<Option<Mount>> {
    let real = path.parent().and_then(|directory| directory.canonicalize().ok()).zip(path.file_name());
    let real = real.map_or_else(|| path.to_owned(), |(directory, name)| directory.join(name));
    Ok(find(&String::from_utf8_lossy(&std::fs::read("/proc/self/mountinfo")?), &real))
}

/// Whether the file system at a path has become read-only under a writable mount, or has shut down.
///
/// The mount table does not show a shutdown of XFS, or of ext4 before Linux 6.15. Both then reject every request for an
/// extended attribute, which they otherwise answer from the cached root inode.
#[allow(unsafe_code)]
pub fn has_failed(path: &Path) -> io::Result<bool> {
    let Some(mount) = top(path)? else { return Ok(false) };
    if mount.read_only && mount.flags.split(',').any(|flag| flag == "rw") {
        return Ok(true);
    }
    let result = path.with_nix_path(|path| {
        // SAFETY: Both strings are terminated and outlive the call, which writes nothing if the size is zero.
        let size = unsafe { nix::libc::getxattr(path.as_ptr(), c"user.addax".as_ptr(), std::ptr::null_mut(), 0) };
        Errno::result(size)
    })?;
    Ok(result == Err(Errno::EIO))
}

fn find(table: &str, path: &Path) -> Option<Mount> {
    table.lines().rev().find_map(|line| {
        let (mount, file_system) = line.split_once(" - ")?;
        let mut mount = mount.split(' ').skip(2);
        let mut file_system = file_system.split(' ');
        let (major, minor) = mount.next()?.split_once(':')?;
        mount.nth(1).filter(|point| unescape(point) == path)?;
        let number = makedev(major.parse().ok()?, minor.parse().ok()?);
        let flags = mount.next()?;
        let kind = file_system.next()?;
        let source = file_system.next()?;
        let options = file_system.next()?;
        let read_only = flags.split(',').chain(options.split(',')).any(|flag| ["ro", "emergency_ro"].contains(&flag));
        Some(Mount { kind: kind.to_owned(), source: unescape(source), number, flags: flags.to_owned(), read_only })
    })
}

/// Returns the mount points of some devices in the namespace of a process, which is given as its directory in `/proc`.
pub fn points_of(process: &Path, devices: &[PathBuf]) -> Vec<PathBuf> {
    let table = std::fs::read(process.join("mounts")).unwrap_or_default();
    let point = |line: &str| {
        let (source, rest) = line.split_once(' ')?;
        rest.split(' ').next().filter(|_| devices.iter().any(|device| device.as_os_str() == source)).map(unescape)
    };
    String::from_utf8_lossy(&table).lines().filter_map(point).collect()
}

/// Decodes a path from the mount table, which escapes white space and backslashes as three octal digits.
fn unescape(text: &str) -> PathBuf {
    let mut parts = text.split('\\');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for (code, rest) in parts.filter_map(|part| part.split_at_checked(3)) {
        bytes.extend(u8::from_str_radix(code, 8));
        bytes.extend(rest.bytes());
    }
    OsString::from_vec(bytes).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_topmost_mount_is_found_with_escaped_paths() {
        let table = "30 1 8:1 / /a\\040b rw,nosuid shared:1 - xfs /dev/sda1 rw\n\
                     31 30 259:1 / /a\\040b rw,nodev shared:2 master:3 - ext4 /dev/nvme0n1 ro,errors=remount-ro\n\
                     32 1 8:1 / /a rw - xfs /dev/sda1 rw,errors=remount-ro\n";
        let top = Mount {
            kind: "ext4".into(),
            source: "/dev/nvme0n1".into(),
            number: makedev(259, 1),
            flags: "rw,nodev".into(),
            read_only: true,
        };
        assert_eq!(find(table, Path::new("/a b")), Some(top));
        assert!(!find(table, Path::new("/a")).unwrap().read_only);
        assert_eq!(find(table, Path::new("/a b/c")), None);
    }
}
