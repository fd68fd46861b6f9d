//! The files that hold retained memory.
//!
//! Each user has a private directory. A file is named after the path of its disk's cache file, which contains the agent's
//! state directory and the lvstore's UUID. A symbolic link next to it points to that cache file.
//! Until a disk has a cache file, its file has a random name, and the link points to the process.
//!
//! *Invariants.* A mapped file is locked and fully allocated, so an access never faults for lack of space. Every open
//! deletes the unlocked files whose cache file no longer exists.
#![allow(unsafe_code)]

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use engine_rpc::lvol::CacheId;
use uuid::Uuid;
use vm_memory::{FileOffset, MmapRegion};

use super::{LAYOUT, Words};

/// Extension of the link to the cache file.
const LINK: &str = "owner";

struct Mapping(MmapRegion);

impl AsRef<[AtomicU64]> for Mapping {
    fn as_ref(&self) -> &[AtomicU64] {
        // SAFETY: The mapping is page-aligned and writable, and lives as long as `self`. Every bit pattern is a valid
        // word. This process accesses the memory only through this slice, and the lock keeps other engines away.
        unsafe { std::slice::from_raw_parts(self.0.as_ptr().cast(), self.0.size() / size_of::<u64>()) }
    }
}

/// Returns a nonzero hash of the layout, the boot ID and the cache ID.
pub(super) fn identity(cache_file: &Path) -> io::Result<u64> {
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    let id = CacheId::read(cache_file)?.qualify(&boot_id);
    Ok(Uuid::new_v5(&Uuid::from_u64_pair(0, LAYOUT), id.as_bytes()).as_u64_pair().1)
}

/// Maps the file of a disk, which is created if necessary. Returns the memory and the path of the file.
pub(super) fn open(parent: &Path, cache_file: Option<&Path>, words: usize) -> io::Result<(Words, PathBuf)> {
    let user = nix::unistd::geteuid().as_raw();
    let directory = parent.join(format!("addax-{user}"));
    DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
    let found = fs::symlink_metadata(&directory)?;
    if !found.is_dir() || found.uid() != user || found.mode() & 0o077 != 0 {
        return Err(io::Error::other(format!("{} is not a private directory of user {user}", directory.display())));
    }
    remove_orphans(&directory);
    let path = directory.join(cache_file.map_or_else(|| Uuid::new_v4().to_string(), name_for));
    let process = PathBuf::from(format!("/proc/{}", std::process::id()));
    // The link exists already after a crash.
    let _ = symlink(cache_file.unwrap_or(&process), path.with_extension(LINK));
    // A file that this process does not maintain would be outdated at the next load.
    let mapping = map(&path, words * size_of::<u64>()).inspect_err(|_| remove(&path))?;
    Ok((Arc::new(mapping), path))
}

fn name_for(cache_file: &Path) -> String {
    Uuid::new_v5(&Uuid::nil(), cache_file.as_os_str().as_encoded_bytes()).to_string()
}

/// Names a file after a cache file. Returns `false` if it had that name already.
pub(super) fn rename(path: &mut PathBuf, cache_file: &Path) -> io::Result<bool> {
    let new = path.with_file_name(name_for(cache_file));
    if new == *path {
        return Ok(false);
    }
    remove(&new);
    symlink(cache_file, new.with_extension(LINK))?;
    fs::rename(&path, &new)?;
    remove(&std::mem::replace(path, new));
    Ok(true)
}

fn map(path: &Path, bytes: usize) -> io::Result<Mapping> {
    let file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
    file.try_lock()?;
    if file.metadata()?.len() != bytes as u64 {
        file.set_len(0)?;
    }
    nix::fcntl::posix_fallocate(&file, 0, bytes as libc::off_t)?;
    MmapRegion::from_file(FileOffset::new(file, 0), bytes).map(Mapping).map_err(io::Error::other)
}

/// Deletes a file and its link, if they exist.
pub(super) fn remove(path: &Path) {
    let _ = fs::remove_file(path);
    let _ = fs::remove_file(path.with_extension(LINK));
}

fn remove_orphans(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path().with_extension("");
        let is_in_use = || File::open(&path).is_ok_and(|file| file.try_lock().is_err());
        if matches!(path.with_extension(LINK).try_exists(), Ok(false)) && !is_in_use() {
            remove(&path);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use super::*;

    #[test]
    fn rule_36_a_file_lasts_as_long_as_its_cache_file() {
        let directory = tempfile::tempdir().unwrap();
        let cache = directory.path().join("cache");
        let count_opens = || (*open(directory.path(), Some(&cache), 1).unwrap().0).as_ref()[0].fetch_add(1, Relaxed);
        CacheId::default().write(&cache).unwrap();
        assert_eq!([count_opens(), count_opens()], [0, 1]);
        let before = identity(&cache).unwrap();
        CacheId::random().write(&cache).unwrap();
        assert_ne!(identity(&cache).unwrap(), before);
        fs::remove_file(&cache).unwrap();
        assert_eq!(count_opens(), 0);
    }
}
