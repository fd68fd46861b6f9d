//! Applies a pod's `fsGroup` to a file system. No supported file system has a mount option for this, so each file is
//! changed.
//!
//! *Invariants.* The root directory is changed last. If it has the group, all mutable files do, and the walk is skipped. A pod
//! may rename files concurrently, so all access goes through file descriptors and symbolic links are never followed.

use std::fs::{self, File, Permissions, ReadDir};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use nix::libc::{EPERM, O_NOFOLLOW, O_PATH};

const FILE_BITS: u32 = 0o660;
/// Includes the setgid bit, so that new files inherit the directory's group.
const DIRECTORY_BITS: u32 = 0o2770;

fn open(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(O_PATH | O_NOFOLLOW).open(path)
}

/// Returns a path that refers to the open file, even if it has been renamed.
fn name(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

fn has(file: &File, group: u32, bits: u32) -> io::Result<bool> {
    file.metadata().map(|found| found.gid() == group && found.mode() & bits == bits)
}

fn set(file: &File, group: u32, bits: u32) -> io::Result<()> {
    if !has(file, group, bits)? {
        let mode = file.metadata()?.mode();
        chown(name(file), None, Some(group))?;
        fs::set_permissions(name(file), Permissions::from_mode(mode | bits))?;
    }
    Ok(())
}

/// Ignores the refusal to change an immutable or append-only file, as the kubelet does. Other errors name the file.
fn skip_immutable(file: &File, result: io::Result<()>) -> io::Result<()> {
    let Err(error) = result else { return Ok(()) };
    let path = fs::read_link(name(file)).unwrap_or_default();
    if error.raw_os_error() != Some(EPERM) {
        return Err(super::about(&path)(error));
    }
    tracing::warn!(?path, %error, "cannot apply fsGroup to a file, which keeps its group");
    Ok(())
}

pub fn give(path: &Path, group: u32) -> io::Result<()> {
    let top = open(path)?;
    if has(&top, group, DIRECTORY_BITS)? {
        return Ok(());
    }
    // Stack of open directories. Its depth is bounded by the process's file descriptor limit.
    let mut way: Vec<(ReadDir, File)> = vec![(fs::read_dir(name(&top))?, top)];
    while let Some((entries, directory)) = way.last_mut() {
        let Some(entry) = entries.next() else {
            skip_immutable(directory, set(directory, group, DIRECTORY_BITS))?;
            way.pop();
            continue;
        };
        let file = match open(&entry?.path()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            file => file?,
        };
        let kind = file.metadata()?.file_type();
        if kind.is_dir() {
            way.push((fs::read_dir(name(&file))?, file));
        } else if !kind.is_symlink() {
            skip_immutable(&file, set(&file, group, FILE_BITS))?;
        }
    }
    // A pod cannot use the volume without access to its root directory, so that failure is not ignored.
    set(&open(path)?, group, DIRECTORY_BITS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_immutable_file_is_skipped_and_other_errors_name_the_file() {
        let file = tempfile::NamedTempFile::with_prefix("sealed").unwrap();
        let fail = |code| skip_immutable(file.as_file(), Err(io::Error::from_raw_os_error(code)));
        fail(EPERM).unwrap();
        assert!(fail(nix::libc::EIO).unwrap_err().to_string().contains("sealed"));
    }

    #[test]
    fn ownership_is_changed_once_and_symlinks_are_not_followed() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        fs::create_dir_all(at("volume/deep")).unwrap();
        let private =
            |name: &str| drop(File::options().write(true).create_new(true).mode(0o600).open(at(name)).unwrap());
        private("outside");
        private("volume/deep/file");
        std::os::unix::fs::symlink(at("outside"), at("volume/link")).unwrap();
        std::os::unix::fs::symlink(directory.path(), at("volume/up")).unwrap();
        let give_it = || give(&at("volume"), nix::unistd::getegid().as_raw()).unwrap();
        give_it();
        private("volume/later");
        give_it();
        let mode = |name: &str| at(name).metadata().unwrap().mode() & 0o7770;
        assert_eq!(
            ["volume", "volume/deep", "volume/deep/file", "outside", "volume/later"].map(mode),
            [0o2770, 0o2770, 0o660, 0o600, 0o600]
        );
    }
}
