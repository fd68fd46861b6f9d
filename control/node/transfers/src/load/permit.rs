//! Decides which files, devices and sockets of the node an import may read (ADR 94).
//!
//! A *permit* is an entry of the directory [`PERMITS`], usually a symbolic link. A permit for a directory covers
//! everything below it. The first check that finds the object of a permit records its identity in a *pin*.
//!
//! *Invariants.*
//! - A permit never leads through a symbolic link that an unprivileged user could have placed.
//! - A permit covers only its pinned object. Only a new permit gets a new pin.
//! - The check applies to the opened inode, so a concurrent rename cannot defeat it.
//!
//! *Failures.* A permit that cannot be resolved or pinned covers nothing.

use std::fs::{self, File, Metadata};
use std::io::ErrorKind;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, symlink};
use std::path::{Component, Path, PathBuf};
use std::time::UNIX_EPOCH;

use addax_api::shell::quote;
use nix::libc::O_PATH;
use nix::unistd::geteuid;

use super::device;
use super::evidence::digest;

/// The directory, within the agent's state directory, that lists the sources which the node permits.
pub(super) const PERMITS: &str = "import-sources";
/// The sibling of [`PERMITS`] that holds the pins. A pin is a symbolic link, because that is created atomically.
const PINS: &str = "import-pins";
/// Maximum number of symbolic links in a path, as in Linux.
const LINKS_MAX: usize = 40;

/// Returns a descriptor of the inode at `path`, without opening it for I/O, if a permit covers it.
pub(super) fn open(permits: &Path, path: &Path) -> Option<File> {
    let entries = fs::read_dir(permits.canonicalize().ok()?).ok()?;
    let pins = permits.with_file_name(PINS);
    // Every permit is pinned as early as possible, whichever path is requested.
    let objects: Vec<_> = entries.filter_map(|entry| pinned(&entry.ok()?.path(), &pins)).collect();
    let inode = File::options().read(true).custom_flags(O_PATH).open(path).ok()?;
    let resolved = fs::read_link(path_of(&inode)).ok()?;
    let found = inode.metadata().ok()?;
    let is_covered = objects.iter().any(|(root, object)| {
        resolved.starts_with(root) && (object.is_dir() || (object.dev(), object.ino()) == (found.dev(), found.ino()))
    });
    // A directory such as /dev/vg0 has only links to its devices.
    let is_linked = found.file_type().is_block_device()
        && resolve(path.to_owned()).is_some_and(|(target, is_protected)| is_protected && target == resolved)
        && path
            .parent()
            .and_then(|parent| resolve(parent.to_owned()))
            .is_some_and(|(parent, _)| objects.iter().any(|(root, _)| *root == parent));
    (is_covered || is_linked).then_some(inode)
}

/// Whether nothing exists at a path that a permit names or covers. For any other path, the result is always false, so it
/// does not reveal which files the node has.
pub(super) fn is_missing(permits: &Path, path: &Path) -> bool {
    let is_absent = |path: &Path| fs::symlink_metadata(path).is_err_and(|error| error.kind() == ErrorKind::NotFound);
    let Some(existing) = path.ancestors().find(|ancestor| !is_absent(ancestor)) else { return false };
    if existing == path || path.components().any(|component| component == Component::ParentDir) {
        return false;
    }
    let Ok(entries) = fs::read_dir(permits) else { return false };
    let mut targets = entries.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    let is_named = targets.any(|target| path.starts_with(&target) && !existing.starts_with(&target));
    existing == permits || (is_named && resolve(existing.to_owned()).is_some()) || open(permits, existing).is_some()
}

/// Returns a path that resolves to the inode of a descriptor.
pub(super) fn path_of(inode: &File) -> PathBuf {
    format!("/proc/self/fd/{}", inode.as_raw_fd()).into()
}

/// Returns the command that permits an absolute path. An untrusted user chooses the path, so the command permits no
/// directory, and the name of the permit cannot be that of another entry.
pub(super) fn command(permits: &Path, path: &Path) -> String {
    let permit = quote(permits.join(digest(path.as_os_str().as_encoded_bytes())));
    format!("test ! -d {0} && mkdir -p {1} && ln -sfn {0} {permit}", quote(path), quote(permits))
}

/// Returns the object of a permit, unless it has been replaced.
fn pinned(permit: &Path, pins: &Path) -> Option<(PathBuf, Metadata)> {
    let link = fs::symlink_metadata(permit).ok()?;
    if !link.is_symlink() {
        return Some((permit.to_owned(), link));
    }
    let target = fs::read_link(permit).ok()?;
    let (path, is_protected) = resolve(permit.parent()?.join(&target))?;
    let object = fs::symlink_metadata(&path).ok().filter(|object| !object.is_symlink())?;
    let identity = PathBuf::from(identity(&object));
    let key = format!("{} {} {}.{}", permit.file_name()?.display(), target.display(), link.mtime(), link.mtime_nsec());
    let pin = pins.join(digest(key.as_bytes()));
    if !pin.is_symlink() && (is_protected || predates(&path, &object, &link)) {
        let stored = fs::create_dir_all(pins).and_then(|()| symlink(&identity, &pin));
        if let Err(error) = stored.and_then(|()| File::open(pins)?.sync_all()) {
            tracing::warn!(permit = %permit.display(), %error, "cannot record the object of an import permit");
        }
    }
    (fs::read_link(pin).ok()? == identity).then_some((path, object))
}

fn is_trusted(object: &Metadata) -> bool {
    object.uid() == 0 || object.uid() == geteuid().as_raw()
}

/// Resolves an absolute path. Also returns whether it is protected, which means that only trusted users can change
/// where it leads. Returns `None` at a symbolic link that is not protected.
fn resolve(mut path: PathBuf) -> Option<(PathBuf, bool)> {
    for _ in 0..LINKS_MAX {
        let mut resolved = PathBuf::from("/");
        let mut is_protected = true;
        let mut rest = path.components();
        path = loop {
            match rest.next() {
                None => return Some((resolved, is_protected)),
                Some(Component::ParentDir) => _ = resolved.pop(),
                Some(Component::Normal(name)) => {
                    let parent = fs::symlink_metadata(&resolved).ok()?;
                    resolved.push(name);
                    let entry = fs::symlink_metadata(&resolved).ok()?;
                    let is_shared = parent.mode() & 0o022 != 0;
                    let is_sticky = parent.mode() & 0o1000 != 0;
                    is_protected &= is_trusted(&parent) && (!is_shared || (is_sticky && is_trusted(&entry)));
                    if entry.is_symlink() {
                        let target = fs::read_link(&resolved).ok().filter(|_| is_protected)?;
                        break resolved.parent()?.join(target).join(rest.as_path());
                    }
                }
                Some(_) => {}
            }
        };
    }
    None
}

/// Whether an object at an unprotected path was there when the permit was created.
fn predates(path: &Path, object: &Metadata, permit: &Metadata) -> bool {
    // A rename and a hard link change this time, but so does a write.
    if (object.ctime(), object.ctime_nsec()) <= (permit.mtime(), permit.mtime_nsec()) {
        return true;
    }
    let parent = path.parent().and_then(|parent| fs::metadata(parent).ok());
    let is_users_own = !is_trusted(object) && parent.is_some_and(|parent| parent.uid() == object.uid());
    let is_older = object.created().is_ok_and(|created| permit.modified().is_ok_and(|permitted| created <= permitted));
    is_users_own && (is_older || object.file_type().is_socket())
}

/// Returns an identity that survives a restart of a socket's server and, except for some devices, a reboot.
pub(super) fn identity(object: &Metadata) -> String {
    if object.file_type().is_socket() {
        return format!("socket {}", object.uid());
    }
    if object.file_type().is_block_device() {
        return format!("device {}", device::identity(&device::directory(object.rdev())));
    }
    let created = object.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
    format!("{} {} {}", if object.is_dir() { "directory" } else { "file" }, object.ino(), created.as_nanos())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn permit(permits: &Path, path: &Path) -> bool {
        std::process::Command::new("bash").arg("-c").arg(command(permits, path)).status().unwrap().success()
    }

    #[test]
    fn the_recommended_command_permits_one_file_and_not_its_replacement() {
        let root = tempfile::tempdir().unwrap();
        let [permits, disk, other] = [PERMITS, "a b'$(id)`id`\n", "a"].map(|name| root.path().join(name));
        fs::write(&disk, "disk").unwrap();
        fs::write(&other, "other").unwrap();
        assert!(permit(&permits, &disk) && !permit(&permits, root.path()));
        assert!(open(&permits, &disk).is_some() && open(&permits, &other).is_none());
        fs::rename(&other, &disk).unwrap();
        assert!(open(&permits, &disk).is_none());
        symlink(&disk, permits.join("renewed")).unwrap();
        assert!(open(&permits, &disk).is_some());
    }

    #[test]
    fn a_permit_follows_only_the_links_that_other_users_cannot_replace() {
        for (mode, is_followed) in [(0o755, true), (0o777, false)] {
            let root = tempfile::tempdir().unwrap();
            let [permits, link, disk] = [PERMITS, "link", "disk"].map(|name| root.path().join(name));
            fs::set_permissions(root.path(), fs::Permissions::from_mode(mode)).unwrap();
            fs::write(&disk, "disk").unwrap();
            symlink(".", &link).unwrap();
            assert!(permit(&permits, &link.join("disk")));
            assert_eq!(open(&permits, &disk).is_some(), is_followed);
        }
    }

    #[test]
    fn only_a_permitted_path_is_reported_as_missing() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        let permits = at(PERMITS);
        assert!(permit(&permits, &at("gone/disk")));
        fs::create_dir(at("disks")).unwrap();
        fs::create_dir(at("secret")).unwrap();
        symlink(at("secret"), at("disks/link")).unwrap();
        symlink(at("disks"), permits.join("disks")).unwrap();
        assert!(is_missing(&permits, &at("gone/disk")) && is_missing(&permits, &at("disks/none")));
        for path in ["secret", "secret/none", "gone/other", "disks/link/none", "secret/../disks/none"] {
            assert!(!is_missing(&permits, &at(path)), "{path}");
        }
    }
}
