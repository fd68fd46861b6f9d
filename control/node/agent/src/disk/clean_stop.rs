//! Keeps the boot ID of local disks across a reboot that followed a clean stop (acknowledgement, rule 1; ADR 53).
//!
//! A reboot loses no write if every data plane has exited and every disk was flushed before it. [`record`] does that
//! flush and leaves a marker. The next agent finds the marker, and reports the boot ID from before the stop.
//!
//! ```text
//! clean-stop    "ID FILE": the disks lost nothing that was written under ID; FILE identifies this very file
//! kept-boot-id  "ID BOOT": the disks report ID while the machine's boot ID is BOOT
//! ```
//!
//! *Invariants.* The marker is durably deleted before a data plane starts. A copy of the marker, such as one restored from
//! a backup, is not valid.
//!
//! *Failures.* If either file is missing or damaged, the disks report the machine's boot ID, as after a power loss.

use std::fs::{self, File, Metadata};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use super::cache::CacheFile;
use super::{drain, health};
use crate::error::blocking;
use crate::state::{DiskStore, Place};

const MARKER: &str = "clean-stop";
const KEPT: &str = "kept-boot-id";
/// Deadline of flushing all disks.
const FLUSH_DEADLINE: Duration = Duration::from_secs(60);

fn file_identity(metadata: &Metadata) -> io::Result<String> {
    let created = metadata.created()?.duration_since(std::time::UNIX_EPOCH).map_err(io::Error::other)?;
    Ok(format!("{}-{}", metadata.ino(), created.as_nanos()))
}

/// Returns the boot ID that the local disks have during the machine's boot `boot`.
fn current(directory: &Path, boot: &str) -> String {
    let read = |name, condition: &str| {
        let text = fs::read_to_string(directory.join(name)).ok()?;
        text.split_once(' ').filter(|(id, found)| !id.is_empty() && *found == condition).map(|(id, _)| id.to_owned())
    };
    let marker = fs::metadata(directory.join(MARKER)).and_then(|metadata| file_identity(&metadata));
    marker.ok().and_then(|identity| read(MARKER, &identity)).or_else(|| read(KEPT, boot)).unwrap_or(boot.to_owned())
}

/// Deletes the marker in an agent's state directory, and returns the boot ID of the local disks.
///
/// # Errors
/// The marker cannot be deleted. No data plane may then be started.
pub(crate) fn resume(directory: &Path, boot: &str) -> io::Result<String> {
    let id = current(directory, boot);
    if directory.join(MARKER).try_exists()? {
        // Without this file, a restarted agent only assumes a power loss.
        let _ = fs::write(directory.join(KEPT), format!("{id} {boot}"));
        fs::remove_file(directory.join(MARKER))?;
    }
    // An earlier agent may have crashed right after the deletion.
    match File::open(directory)?.sync_all() {
        // No data plane can start on a read-only file system, and a running one needs its agent.
        Err(error) if error.kind() != io::ErrorKind::ReadOnlyFilesystem => Err(error),
        _ => Ok(id),
    }
}

/// Gives a disk a new boot ID. Linux reports a failed writeback only once, so a later flush would succeed.
fn record_loss(directory: &Path, cache: &CacheFile) {
    let _ = fs::remove_file(directory.join(MARKER));
    if let Err(error) = cache.renew() {
        tracing::error!(%error, "cannot record that a disk has lost writes");
    }
}

fn flush_disks(directory: &Path) -> io::Result<()> {
    let store = DiskStore::open(directory);
    // A damaged table also looks empty.
    store.all().next().ok_or_else(|| io::Error::other("the node has no record of its disks"))?;
    for disk in store.all() {
        let (Place::File { path, .. } | Place::Block { path }) = &disk.desired.place else { continue };
        let Some(identity) = &disk.identity else { continue };
        let cache = CacheFile::new(directory, identity.lvstore);
        let flush = || match health::holds(path, identity.lvstore)? {
            true => File::open(path)?.sync_all().inspect_err(|_| record_loss(directory, &cache)),
            false => Err(io::Error::other("it is another device")),
        };
        flush().map_err(|error| io::Error::other(format!("cannot flush {}: {error}", path.display())))?;
        cache.sync()?;
    }
    Ok(())
}

fn write_marker(directory: &Path, boot: &str) -> io::Result<()> {
    let id = current(directory, boot);
    let mut file = File::create(directory.join(MARKER))?;
    file.write_all(format!("{id} {}", file_identity(&file.metadata()?)?).as_bytes())?;
    file.sync_all()?;
    File::open(directory)?.sync_all()
}

/// Flushes the local disks of the agent whose state is in `directory`, and records the clean stop. The agent and its data
/// planes must have exited, and must not start during this call.
///
/// # Errors
/// A disk cannot be flushed in time, or the marker cannot be written. The next reboot then counts as a power loss.
pub async fn record(directory: &Path, boot: &str) -> io::Result<()> {
    let owned = directory.to_owned();
    let flush = async {
        // The flush must follow the last write of a data plane that was killed (earlier writes, rule 40).
        for disk in DiskStore::open(directory).all().filter(|disk| disk.was_opened()) {
            let (Place::File { path, .. } | Place::Block { path }) = &disk.desired.place else { continue };
            while !drain::wait(path, None).await? {}
        }
        blocking(move || flush_disks(&owned)).await
    };
    tokio::time::timeout(FLUSH_DEADLINE, flush).await?.map_err(io::Error::other)??;
    write_marker(directory, boot)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_01_only_a_reboot_directly_after_a_clean_stop_keeps_the_boot_id() {
        let directory = tempfile::tempdir().unwrap();
        let start = |boot| resume(directory.path(), boot).unwrap();
        let stop = |boot| write_marker(directory.path(), boot).unwrap();
        assert_eq!(start("b1"), "b1");
        stop("b1");
        assert_eq!([start("b2"), start("b2")], ["b1", "b1"]);
        stop("b2");
        stop("b3");
        assert_eq!(start("b4"), "b1");
        assert_eq!(start("b5"), "b5", "the power failed in b4");
        stop("b6");
        assert_eq!(start("b7"), "b6", "the power failed in b5");
        stop("b7");
        assert_eq!([start("b7"), start("b8")], ["b6", "b8"], "the node ran again before the power failed");
    }

    #[tokio::test]
    async fn rule_35_a_clean_stop_does_not_undo_a_failed_flush() {
        let directory = tempfile::tempdir().unwrap();
        let cache = CacheFile::new(directory.path(), uuid::Uuid::nil());
        assert_eq!(cache.clone().read().await.qualify("b1"), "b1");
        record_loss(directory.path(), &cache);
        write_marker(directory.path(), "b1").unwrap();
        assert_ne!(cache.read().await.qualify(&resume(directory.path(), "b2").unwrap()), "b1");
    }

    #[test]
    fn rule_01_a_restored_or_damaged_marker_is_not_valid() {
        let directory = tempfile::tempdir().unwrap();
        let marker = directory.path().join(MARKER);
        let backup = directory.path().join("backup");
        write_marker(directory.path(), "b1").unwrap();
        fs::copy(&marker, &backup).unwrap();
        assert_eq!(resume(directory.path(), "b2").unwrap(), "b1");
        fs::rename(&backup, &marker).unwrap();
        assert_eq!(resume(directory.path(), "b3").unwrap(), "b3");
        fs::write(&marker, "b1 ").unwrap();
        assert_eq!(resume(directory.path(), "b4").unwrap(), "b4");
        assert!(flush_disks(directory.path()).is_err());
    }
}
