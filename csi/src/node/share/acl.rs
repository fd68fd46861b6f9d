//! Refuses to share a file system that has POSIX ACLs.
//!
//! NFS-Ganesha checks only the mode bits, whose group class holds the mask of an ACL. The owning group would therefore get
//! the rights of the most privileged entry. Clients cannot create ACLs, so one scan per ShareManager and contents
//! generation suffices. An extended attribute of the volume's root records it, so that a failover does not repeat it.

use std::ffi::CStr;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::{NixPath, libc};
use tonic::Status;

use super::recovery::{get_attribute, set_attribute};
use crate::Result;

/// The attribute with the ID of the last scan that found no ACL.
const SCANNED: &CStr = c"trusted.addax.nfs-scanned";
const ACCESS_ACL: &CStr = c"system.posix_acl_access";
const DEFAULT_ACL: &CStr = c"system.posix_acl_default";

/// Fails if a file below `root` has an ACL, unless the scan with this ID has already passed. No NFS server may be
/// running. An error of `progress` ends the scan.
pub fn require_none(root: &Path, scan_id: &str, progress: impl Fn() -> Result<()>) -> Result<()> {
    let directory = File::open(root)?;
    if get_attribute(&directory, SCANNED)?.is_some_and(|value| value == scan_id.as_bytes()) {
        return Ok(());
    }
    if let Some(path) = find(root, progress)? {
        return Err(Status::failed_precondition(format!(
            "{:?} in the volume has a POSIX ACL, which the NFS server cannot enforce; mount the volume on one node and \
             remove its ACLs with `setfacl -R -b`",
            Path::new("/").join(path.strip_prefix(root).unwrap_or(&path))
        )));
    }
    // A full file system must not stop the server, because clients need it to free space.
    if let Err(error) = set_attribute(&directory, SCANNED, scan_id.as_bytes()) {
        tracing::warn!(?root, %error, "cannot record the scan for ACLs, so the next start repeats it");
    }
    Ok(())
}

/// Returns a file that has an ACL. Links are not followed.
fn find(root: &Path, progress: impl Fn() -> Result<()>) -> Result<Option<PathBuf>> {
    if has_acl(root, true)? {
        return Ok(Some(root.to_owned()));
    }
    let mut directories = vec![root.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory)? {
            progress()?;
            let entry = entry?;
            let is_directory = entry.file_type()?.is_dir();
            match has_acl(&entry.path(), is_directory) {
                Ok(true) => return Ok(Some(entry.path())),
                Ok(false) => directories.extend(is_directory.then(|| entry.path())),
                // A client could otherwise make the volume unusable with a path that exceeds PATH_MAX.
                Err(error) if error.kind() == ErrorKind::InvalidFilename => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(None)
}

fn has_acl(path: &Path, is_directory: bool) -> std::io::Result<bool> {
    Ok(has_attribute(path, ACCESS_ACL)? || (is_directory && has_attribute(path, DEFAULT_ACL)?))
}

#[expect(unsafe_code, reason = "the standard library cannot read extended attributes")]
fn has_attribute(path: &Path, name: &CStr) -> nix::Result<bool> {
    let length = path.with_nix_path(|path| {
        // SAFETY: Both strings are NUL-terminated, and the kernel writes nothing to a buffer of length zero.
        Errno::result(unsafe { libc::lgetxattr(path.as_ptr(), name.as_ptr(), std::ptr::null_mut(), 0) })
    })?;
    match length {
        Err(Errno::ENODATA | Errno::EOPNOTSUPP) => Ok(false),
        length => length.map(|_| true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn an_acl_is_refused_and_each_share_scans_once() {
        // The version, and the entries user::rw-, user:1000:rw-, group::---, mask::rw- and other::---.
        const ACL: [u32; 11] = [2, 0x6_0001, 0, 0x6_0002, 1000, 0x4, 0, 0x6_0010, 0, 0x20, 0];
        for name in [ACCESS_ACL, DEFAULT_ACL] {
            let volume = tempfile::tempdir().unwrap();
            let root = volume.path();
            fs::create_dir_all(root.join("a/b")).unwrap();
            std::os::unix::fs::symlink("..", root.join("a/loop")).unwrap();
            require_none(root, "first", || Ok(())).unwrap();
            require_none(root, "first", || Err(Status::internal("the scan was repeated"))).unwrap();
            let inner = File::open(root.join("a/b")).unwrap();
            set_attribute(&inner, name, ACL.map(u32::to_le_bytes).as_flattened()).unwrap();
            assert!(require_none(root, "second", || Ok(())).unwrap_err().message().contains("\"/a/b\""));
        }
    }
}
