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
    pub point: PathBuf,
    /// The directory of the file system that is mounted.
    pub root: PathBuf,
    /// Whether mounts and unmounts propagate to this mount from another one.
    pub is_propagated: bool,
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
    table.lines().rev().filter_map(parse).find(|mount| mount.point == path)
}

fn parse(line: &str) -> Option<Mount> {
    let (mount, file_system) = line.split_once(" - ")?;
    let mut mount = mount.split(' ').skip(2);
    let mut file_system = file_system.split(' ');
    let (major, minor) = mount.next()?.split_once(':')?;
    let number = makedev(major.parse().ok()?, minor.parse().ok()?);
    let root = unescape(mount.next()?);
    let point = unescape(mount.next()?);
    let flags = mount.next()?.to_owned();
    let is_propagated = mount.any(|tag| tag.starts_with("shared:") || tag.starts_with("master:"));
    let kind = file_system.next()?.to_owned();
    let source = unescape(file_system.next()?);
    let options = file_system.next()?;
    let read_only = flags.split(',').chain(options.split(',')).any(|flag| ["ro", "emergency_ro"].contains(&flag));
    Some(Mount { point, root, is_propagated, kind, source, number, flags, read_only })
}

/// Returns the mounts in the namespace of a process, which is given as its directory in `/proc`.
pub fn table_of(process: &Path) -> Vec<Mount> {
    let table = std::fs::read(process.join("mountinfo")).unwrap_or_default();
    String::from_utf8_lossy(&table).lines().filter_map(parse).collect()
}

fn at<'a>(table: &'a [Mount], path: &Path) -> Option<&'a Mount> {
    table.iter().rfind(|mount| mount.point == path)
}

/// Returns the mount that contains a mount point, and the path of that directory in its file system.
fn locate<'a>(table: &'a [Mount], point: &Path) -> Option<(&'a Mount, PathBuf)> {
    let parent = point.ancestors().skip(1).find_map(|path| at(table, path))?;
    Some((parent, parent.root.join(point.strip_prefix(&parent.point).ok()?)))
}

/// Whether the mount at `point` in `table` is an incidental copy of the one at `directory` in the table `host`. Such a copy is
/// part of the host's whole tree, or of a read-only subtree to which the host's unmount propagates.
pub fn is_copy(table: &[Mount], point: &Path, host: &[Mount], directory: &Path) -> bool {
    let relative = directory.strip_prefix("/").unwrap_or(directory);
    let identity = |mount: &Mount| (mount.number, mount.root.clone());
    let root = at(host, Path::new("/")).map(identity);
    point.ancestors().any(|prefix| prefix.join(relative) == point && at(table, prefix).map(identity) == root)
        || locate(table, point).zip(locate(host, directory)).is_some_and(|((parent, path), (own, own_path))| {
            // The host itself may show the parent directory at a second path, which no user could stop.
            let is_alias = point != directory && at(host, point).is_some();
            parent.is_propagated && (parent.read_only || is_alias) && parent.number == own.number && path == own_path
        })
}

/// Whether `table` has its own bind mount of the host's root directory, through which the bare mount point `directory` is
/// writable. A service that only has its own namespace does not count, because it is a program of the host like any other.
pub fn exposes(table: &[Mount], host: &[Mount], directory: &Path) -> bool {
    let Some((root, (own, own_path))) = at(host, Path::new("/")).zip(locate(host, directory)) else { return false };
    let relative = directory.strip_prefix("/").unwrap_or(directory);
    let is_root = |mount: &Mount| mount.number == root.number && mount.root == root.root;
    table
        .iter()
        .filter(|mount| is_root(mount) && !at(host, &mount.point).is_some_and(is_root))
        .filter_map(|mount| locate(table, &mount.point.join(relative)))
        .any(|(parent, path)| !parent.read_only && parent.number == own.number && path == own_path)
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
    fn the_bind_mount_of_a_container_is_not_a_copy_even_at_the_same_path() {
        let mount = |fields: &str| parse(&format!("2 1 {fields} - ext4 /dev/sda1 rw")).unwrap();
        let host = [mount("8:1 / / rw")];
        for (other, point, expected) in [
            ("8:1 / / rw", "/srv/data", true),
            ("8:1 / /host ro", "/host/srv/data", true),
            ("8:1 /srv /export ro master:1", "/export/data", true),
            ("8:1 /srv /export rw master:1", "/export/data", false),
            ("8:1 /srv /srv rw", "/srv/data", false),
            ("8:1 /image / rw", "/srv/data", false),
            ("8:1 / /host ro", "/srv/data", false),
            ("8:1 / /host ro", "/app/srv/data", false),
            ("8:1 / / rw", "/data", false),
        ] {
            let table = ["0:50 / / rw master:9", other].map(mount);
            assert_eq!(is_copy(&table, Path::new(point), &host, Path::new("/srv/data")), expected, "{other} {point}");
        }
    }

    #[test]
    fn only_a_writable_bind_mount_of_the_root_exposes_a_mount_point() {
        let mount = |fields: &str| parse(&format!("2 1 {fields} - ext4 /dev/sda1 rw")).unwrap();
        let host = ["8:1 / / rw", "8:2 / /var rw"].map(mount);
        for (table, expected) in [
            (["8:1 / / rw master:1", "8:2 / /var rw"], [false, false]),
            (["8:1 / /host rw master:1", "8:2 / /host/var rw"], [true, true]),
            (["8:1 / /host ro master:1", "8:2 / /host/var rw"], [false, true]),
            (["8:1 / /host ro master:1", "8:2 / /host/var ro"], [false, false]),
            (["0:50 / / rw", "8:1 / /var rw"], [true, false]),
        ] {
            let found = ["/srv/data", "/var/data"].map(|path| exposes(&table.map(mount), &host, Path::new(path)));
            assert_eq!(found, expected, "{table:?}");
        }
    }

    #[test]
    fn the_topmost_mount_is_found_with_escaped_paths() {
        let table = "30 1 8:1 / /a\\040b rw,nosuid shared:1 - xfs /dev/sda1 rw\n\
                     31 30 259:1 / /a\\040b rw,nodev shared:2 master:3 - ext4 /dev/nvme0n1 ro,errors=remount-ro\n\
                     32 1 8:1 / /a rw - xfs /dev/sda1 rw,errors=remount-ro\n";
        let top = Mount {
            point: "/a b".into(),
            root: "/".into(),
            is_propagated: true,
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
