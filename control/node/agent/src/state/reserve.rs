//! Space that the agent sets aside so that it can write its own files on a full file system.
//!
//! The state directory often shares its file system with a disk file. When that file system is full, the operations
//! that free space (attach for a trim, detach, delete) still have to write small records. The agent therefore keeps a
//! preallocated file in its state directory, and [`with_space`] shortens that file when a write fails for lack of
//! space.
//!
//! *Invariants.* The file holds no data; losing it, or failing to allocate it, only loses the reserve.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use nix::fcntl::{FallocateFlags, fallocate};

const FILE: &str = "reserved-space";
const BYTES: u64 = 4 << 20;
/// Bytes released per retry. The step is small because writes of hosts compete for the released space.
const STEP_BYTES: u64 = 32 << 10;

/// Creates the reserve in the agent's state directory, as far as there is space for it.
pub(crate) fn create(directory: &Path) {
    if let Err(error) = refill(&directory.join(FILE)) {
        tracing::warn!(directory = %directory.display(), %error, "cannot reserve space for the agent's state");
    }
}

/// Runs `write`. Each time it fails for lack of space, releases part of the reserve and retries. Uses the reserve file
/// in `directory` or in its nearest ancestor that has one. The reserve is refilled whenever a write succeeds on the
/// first attempt.
///
/// # Errors
/// The last error of `write`.
pub(crate) fn with_space<T>(directory: &Path, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    // Every user can create files in `/dev/shm`.
    let parents = directory.ancestors().take_while(|parent| *parent != Path::new(super::memory::MOUNT_POINT));
    let reserve = parents.map(|parent| parent.join(FILE)).find(|path| path.is_file());
    let mut result = write();
    let Some(reserve) = reserve else { return result };
    if result.is_ok() {
        let _ = refill(&reserve);
    }
    for _ in 0..BYTES / STEP_BYTES {
        if !result.as_ref().is_err_and(is_out_of_space) || release(&reserve).is_err() {
            break;
        }
        result = write();
    }
    result
}

/// Tests the file system with a durable write to the reserve, which needs no free space.
pub(super) fn probe(directory: &Path) -> io::Result<()> {
    let mut file = File::options().write(true).create(true).truncate(false).open(directory.join(FILE))?;
    file.write_all(&[0])?;
    file.sync_data()
}

/// Whether the file system is full, or the quota is used up.
pub(crate) fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

fn refill(path: &Path) -> io::Result<()> {
    if fs::metadata(path).is_ok_and(|meta| meta.len() >= BYTES) {
        return Ok(());
    }
    let file = File::options().write(true).create(true).truncate(false).open(path)?;
    Ok(fallocate(&file, FallocateFlags::empty(), 0, BYTES.cast_signed())?)
}

fn release(path: &Path) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    match file.metadata()?.len() {
        0 => Err(io::ErrorKind::StorageFull.into()),
        len => file.set_len(len.saturating_sub(STEP_BYTES)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_27_the_reserve_is_released_only_as_far_as_needed_and_refilled_later() {
        let directory = tempfile::tempdir().unwrap();
        create(directory.path());
        let left = || fs::metadata(directory.path().join(FILE)).unwrap().len();
        let needing = |bytes: u64| {
            let write = || if BYTES - left() >= bytes { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) };
            with_space(&directory.path().join("replicas"), write)
        };
        needing(STEP_BYTES + 1).unwrap();
        assert_eq!(left(), BYTES - 2 * STEP_BYTES);
        with_space(directory.path(), || Err::<(), _>(io::Error::other("not about space"))).unwrap_err();
        assert_eq!(left(), BYTES - 2 * STEP_BYTES);
        assert!(is_out_of_space(&needing(BYTES + 1).unwrap_err()));
        needing(0).unwrap();
        assert_eq!(left(), BYTES);
    }
}
