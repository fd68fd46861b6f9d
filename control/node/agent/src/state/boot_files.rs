//! Records that are valid only during the boot in which they were written (self-describing disks, rule 25; a majority
//! keeps serving, rule 33).
//!
//! They let the agent act without the API server, which is safe only if a record is the latest one that was written.
//! Each record therefore names the machine's boot and the file that holds it, and every write creates a new file.
//!
//! *Invariants.* A read returns the latest record or nothing. A reboot, a restored copy of the file and any damage
//! invalidate the record. Unlike [`super::slots`], this module never falls back to an earlier record.
//!
//! *Failures.* A write that fails deletes the previous record. It returns an error only if that fails too.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use futures::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::slots::{SlotsError, checksum};
use super::{memory, reserve};
use crate::error::{AgentError, blocking};
use crate::machine::Machine;

/// The directory of the records; cheap to clone.
#[derive(Clone, Debug)]
pub struct BootFiles {
    directory: PathBuf,
    boot: String,
}

impl BootFiles {
    /// Uses the subdirectory `boot` of an agent's [`memory`] directory, or of its state directory if it has none.
    pub fn new(state_directory: &Path, machine: &Machine) -> Self {
        let directory = memory::of(state_directory).as_deref().unwrap_or(state_directory).join("boot");
        Self { directory, boot: machine.boot().to_owned() }
    }

    /// Returns the record with this name. Only one caller may use a name at a time.
    pub(crate) fn file(&self, name: &str) -> BootFile {
        BootFile { files: self.clone(), name: name.to_owned(), latest: Arc::default() }
    }
}

/// One record.
#[derive(Clone, Debug)]
pub(crate) struct BootFile {
    files: BootFiles,
    name: String,
    latest: Arc<Latest>,
}

/// Orders the changes of a file, because a blocking write continues after its caller was cancelled.
#[derive(Debug, Default)]
struct Latest {
    /// The record that was last requested, or `None` if it is to be deleted.
    payload: Mutex<Option<Vec<u8>>>,
    writer: Mutex<()>,
}

impl BootFile {
    /// Returns the record, if it is valid.
    pub(crate) async fn read<T: DeserializeOwned>(&self) -> Option<T> {
        let file = self.clone();
        serde_json::from_slice(&blocking(move || file.read_now()).await.ok()??).ok()
    }

    /// Replaces the record, or deletes it if `record` is `None`. After `Ok`, no read returns an earlier record. Changes
    /// take effect in the order of the calls, whenever their futures are polled.
    pub(crate) fn put<T: Serialize>(&self, record: Option<&T>) -> BoxFuture<'static, Result<(), AgentError>> {
        let payload = record.and_then(|record| serde_json::to_vec(record).ok());
        *self.latest.payload.lock().unwrap_or_else(PoisonError::into_inner) = payload;
        let file = self.clone();
        Box::pin(async move { Ok(blocking(move || file.put_latest()).await??) })
    }

    fn path(&self) -> PathBuf {
        self.files.directory.join(&self.name)
    }

    fn header(&self, file: &File, payload: &[u8]) -> io::Result<String> {
        let metadata = file.metadata()?;
        // Inode numbers are reused. Not every file system records when a file was created.
        let created = metadata.created().ok().and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok());
        let created = created.unwrap_or_default().as_nanos();
        Ok(format!("{} {}-{created} {}\n", self.files.boot, metadata.ino(), checksum(0, payload)))
    }

    fn read_now(&self) -> Option<Vec<u8>> {
        memory::create(&self.files.directory).ok()?;
        // A file that cannot be written may have missed a change.
        let mut file = File::options().read(true).write(true).open(self.path()).ok()?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).ok()?;
        let (header, payload) = bytes.split_at(bytes.iter().position(|byte| *byte == b'\n')? + 1);
        let is_valid = !self.files.boot.is_empty() && self.header(&file, payload).ok()?.as_bytes() == header;
        is_valid.then(|| payload.to_vec())
    }

    fn put_latest(&self) -> Result<(), SlotsError> {
        let _writer = self.latest.writer.lock().unwrap_or_else(PoisonError::into_inner);
        let payload = self.latest.payload.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let path = self.path();
        let staged = path.with_added_extension("new");
        if let Some(payload) = payload {
            crate::steps::before("state");
            let Err(error) = reserve::with_space(&self.files.directory, || self.write(&staged, &payload)) else {
                return Ok(());
            };
            tracing::warn!(path = %path.display(), %error, "cannot write the file, so a restart will need the API server");
            let _ = fs::remove_file(&staged);
        }
        match fs::remove_file(&path) {
            Err(source) if fs::symlink_metadata(&path).is_ok() || !is_absent(&source) => {
                Err(SlotsError::Io { path, source })
            }
            _ => Ok(()),
        }
    }

    fn write(&self, staged: &Path, payload: &[u8]) -> io::Result<()> {
        memory::create(&self.files.directory)?;
        let _ = fs::remove_file(staged);
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(staged)?;
        let header = self.header(&file, payload)?;
        file.write_all(&[header.as_bytes(), payload].concat())?;
        fs::rename(staged, self.path())?;
        file.sync_all()
    }
}

/// Returns whether a deletion can have failed with this error although the file does not exist.
fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory | io::ErrorKind::ReadOnlyFilesystem)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn rule_33_a_record_is_the_latest_one_of_this_boot_or_absent() {
        let directory = tempfile::tempdir().unwrap();
        let during = |boot| BootFiles::new(directory.path(), &Machine::named("m", boot)).file("record");
        let file = during("b1");
        assert_eq!(file.read::<u32>().await, None);
        file.put(Some(&1)).await.unwrap();
        let image = fs::read(file.path()).unwrap();
        file.put(Some(&2)).await.unwrap();
        assert_eq!(during("b1").read().await, Some(2));
        assert_eq!(during("b2").read::<u32>().await, None, "the machine has rebooted");

        let mut damaged = fs::read(file.path()).unwrap();
        *damaged.last_mut().unwrap() ^= 1;
        for bytes in [image, damaged] {
            fs::write(file.path(), bytes).unwrap();
            assert_eq!(file.read::<u32>().await, None);
        }

        during("").put(Some(&3)).await.unwrap();
        assert_eq!(during("").read::<u32>().await, None, "the boot is unknown");
    }

    #[tokio::test]
    async fn rule_33_a_write_that_fails_invalidates_the_previous_record() {
        let directory = tempfile::tempdir().unwrap();
        let file = BootFiles::new(directory.path(), &Machine::named("m", "b1")).file("record");
        file.put(Some(&1)).await.unwrap();
        fs::create_dir(file.path().with_added_extension("new")).unwrap();
        file.put(Some(&2)).await.unwrap();
        assert_eq!(file.read::<u32>().await, None);
    }
}
