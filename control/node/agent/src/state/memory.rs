//! The agent's memory directory in `/dev/shm`, which outlives the agent and a failure of the system disk, but not a
//! reboot (ADR 86).
//!
//! *Invariants.* The contents are valid only if every agent of the state directory has used them since they were
//! written. An empty marker file, which is the only entry of `boot/` in the state directory, proves that: an agent with
//! another memory directory or none deletes the marker, and an agent of version 0.1 adds its own files. The marker is
//! named after the state directory's inode, so a copy of that directory has its own memory directory.
//!
//! *Failures.* Without a usable `/dev/shm`, the agent keeps all files in its state directory.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use nix::unistd::geteuid;

pub(crate) const MOUNT_POINT: &str = "/dev/shm";
const MARKER_PREFIX: &str = "memory-";

/// The memory directories by state directory, so that finding one needs no access to the system disk.
static ATTACHED: Mutex<BTreeMap<PathBuf, PathBuf>> = Mutex::new(BTreeMap::new());

/// Returns the directory that all agents of this user share.
pub(crate) fn parent() -> PathBuf {
    Path::new(MOUNT_POINT).join(format!("addax-agent-{}", geteuid()))
}

fn name(state_directory: &Path) -> io::Result<String> {
    let state = fs::metadata(state_directory)?;
    // Inode numbers are reused. Not every file system records when a directory was created.
    let created = state.created().ok().and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok());
    let created = created.unwrap_or_default().as_nanos();
    Ok(format!("{MARKER_PREFIX}{}-{}-{}-{created}", fs::metadata(MOUNT_POINT)?.dev(), state.dev(), state.ino()))
}

/// Creates a directory if it is missing. In `/dev/shm`, this fails if another user could change its contents.
pub(crate) fn create(directory: &Path) -> io::Result<()> {
    let parent = parent();
    if directory.starts_with(&parent) {
        DirBuilder::new().recursive(true).mode(0o700).create(&parent)?;
        let found = fs::symlink_metadata(&parent)?;
        if found.uid() != geteuid().as_raw() || found.mode() & 0o077 != 0 {
            return Err(io::Error::other(format!("other users have access to {}; delete it", parent.display())));
        }
    }
    fs::create_dir_all(directory)
}

/// Prepares the memory directory for an agent that is starting.
///
/// # Errors
/// Outdated files cannot be deleted. The agent must not start then, because a later agent would trust them.
pub(crate) fn attach(state_directory: &Path) -> io::Result<()> {
    ATTACHED.lock().unwrap_or_else(PoisonError::into_inner).remove(state_directory);
    let boot = state_directory.join("boot");
    let entries = fs::read_dir(&boot).into_iter().flatten().flatten();
    let entries: Vec<String> = entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    let usable = name(state_directory).and_then(|name| create(&parent().join(&name)).map(|()| name));
    let is_valid = matches!((&usable, &entries[..]), (Ok(name), [entry]) if entry == name);
    for entry in entries.iter().filter(|entry| !is_valid && (usable.is_ok() || entry.starts_with(MARKER_PREFIX))) {
        fs::remove_dir_all(boot.join(entry)).or_else(|_| fs::remove_file(boot.join(entry)))?;
    }
    let attached = usable.and_then(|name| {
        let directory = parent().join(&name);
        if !is_valid {
            fs::remove_dir_all(&directory)?;
            super::reserve::with_space(state_directory, || fs::create_dir_all(&boot))?;
            File::create(boot.join(name))?;
        }
        ATTACHED.lock().unwrap_or_else(PoisonError::into_inner).insert(state_directory.to_owned(), directory);
        Ok(())
    });
    if let Err(error) = attached {
        tracing::warn!(%error, "cannot use /dev/shm, so a failure of the system disk would pause this node's volumes");
    }
    Ok(())
}

/// Returns the memory directory of the state directory that contains `path`. Call [`create`] before writing to it.
pub(crate) fn of(path: &Path) -> Option<PathBuf> {
    let attached = ATTACHED.lock().unwrap_or_else(PoisonError::into_inner);
    path.ancestors().find_map(|directory| attached.get(directory).cloned())
}

/// Deletes the memory directory of a state directory that is about to be deleted.
pub fn remove(state_directory: &Path) {
    let _ = create(&parent()).and(name(state_directory)).and_then(|name| fs::remove_dir_all(parent().join(name)));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::Machine;
    use crate::state::BootFiles;

    #[tokio::test]
    async fn rule_39_a_log_in_memory_is_invalid_once_an_agent_has_run_without_it() {
        let state = tempfile::tempdir().unwrap();
        let start = || {
            attach(state.path()).unwrap();
            BootFiles::new(state.path(), &Machine::named("m", "b1")).file("log")
        };
        let without_memory: fn(&Path) = |boot| fs::remove_dir_all(boot).unwrap();
        let version_0_1: fn(&Path) = |boot| fs::write(boot.join("log"), "").unwrap();
        for other_agent in [without_memory, version_0_1] {
            start().put(Some(&1)).await.unwrap();
            assert!(!state.path().join("boot/log").exists());
            assert_eq!(start().read::<u32>().await, Some(1));
            other_agent(&state.path().join("boot"));
            assert_eq!(start().read::<u32>().await, None);
        }
        remove(state.path());
    }
}
