//! A small durable record, stored in two files that are written alternately.
//!
//! `<name>.a` and `<name>.b` each hold one header line (format, sequence, length, SHA-256) and the payload. A write
//! goes to the file that does not hold the latest record.
//!
//! *Invariants.* [`Slots::write`] returns only after the file and its directory are synced. A crash during a write
//! leaves the other file, and therefore the previous record, intact. A record is valid only if its checksum matches.
//! The first record is renamed into place, so that an interrupted first write leaves no record rather than a corrupted
//! one. Later records overwrite their file in place, which needs no free space; a file that must grow can use the
//! `reserve`.
//!
//! *Failures.* If one file is corrupted, the other is used, and the next write replaces the corrupted one. If neither
//! is valid, there is no record; the agent can restore everything that it stores here (self-describing disks, rule 25).

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};

use super::{reserve, system_disk};
use crate::error::AgentError;

const MAGIC: &str = "addax-slot-1";
const SUFFIXES: [&str; 2] = ["a", "b"];

/// Why a record cannot be written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SlotsError {
    /// The file system failed.
    #[error("{path}: {source}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

impl From<SlotsError> for AgentError {
    fn from(error: SlotsError) -> Self {
        Self::Internal(error.to_string())
    }
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> SlotsError + '_ {
    move |source| SlotsError::Io { path: path.to_owned(), source }
}

/// A record in two files.
#[derive(Debug)]
pub struct Slots {
    directory: PathBuf,
    name: String,
    sequence: u64,
    next: usize,
}

impl Slots {
    /// Opens the record `name` in `directory`. The payload is `None` if neither file holds a valid record.
    pub fn open(directory: &Path, name: &str) -> (Self, Option<Vec<u8>>) {
        let mut slots = Self { directory: directory.to_owned(), name: name.to_owned(), sequence: 0, next: 0 };
        let whole = (0..SUFFIXES.len()).filter_map(|slot| Some((slots.read(slot)?, slot)));
        let Some(((sequence, payload), slot)) = whole.max() else { return (slots, None) };
        slots.sequence = sequence;
        slots.next = 1 - slot;
        (slots, Some(payload))
    }

    fn path(&self, slot: usize) -> PathBuf {
        self.directory.join(format!("{}.{}", self.name, SUFFIXES[slot]))
    }

    /// The sequence number and the payload in a slot.
    fn read(&self, slot: usize) -> Option<(u64, Vec<u8>)> {
        let path = self.path(slot);
        let read = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
            Err(error) => Err(error.to_string()),
            Ok(bytes) => parse(&bytes).map_err(str::to_owned),
        };
        read.inspect_err(|error| tracing::warn!(path = %path.display(), error, "ignoring a damaged state file")).ok()
    }

    /// Makes `payload` the record. It is durable when this returns.
    ///
    /// # Errors
    /// [`SlotsError::Io`]: readers find the previous record. After a timeout, or if power is lost before the next
    /// successful write, they may find the new record instead.
    pub fn write(&mut self, payload: &[u8]) -> Result<(), SlotsError> {
        crate::steps::before("state");
        let sequence = self.sequence + 1;
        let path = self.path(self.next);
        let bytes = encode(sequence, payload);
        let staged = path.with_added_extension("new");
        let directory = self.directory.clone();
        let write = move || {
            let written = reserve::with_space(&directory, || {
                if sequence == 1 {
                    overwrite(&staged, &bytes)?;
                    fs::rename(&staged, &path)?;
                } else {
                    overwrite(&path, &bytes)?;
                }
                File::open(&directory)?.sync_all()
            });
            if written.is_err() {
                // Remove the file. After a failed sync, the page cache may hold a complete record that a reader would
                // mistake for a durable one.
                let _ = (fs::remove_file(&staged), fs::remove_file(&path));
            }
            written
        };
        system_disk::write(&self.directory, write).map_err(io_error(&self.path(self.next)))?;
        self.sequence = sequence;
        self.next = 1 - self.next;
        Ok(())
    }

    /// Removes both files.
    ///
    /// # Errors
    /// [`SlotsError::Io`].
    pub fn remove(&mut self) -> Result<(), SlotsError> {
        // Remove the older file first, so that a crash in between cannot expose an older record.
        let paths = [self.next, 1 - self.next].map(|slot| self.path(slot));
        let directory = self.directory.clone();
        let remove = move || {
            paths.iter().try_for_each(|path| remove_file(path))?;
            File::open(directory)?.sync_all()
        };
        system_disk::write(&self.directory, remove).map_err(io_error(&self.directory))?;
        self.sequence = 0;
        self.next = 0;
        Ok(())
    }
}

/// Replaces the content of a file durably, reusing the blocks that it has.
fn overwrite(path: &Path, bytes: &[u8]) -> io::Result<()> {
    // Some records hold keys.
    let mut file = File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    file.set_permissions(fs::Permissions::from_mode(0o600))?;
    file.write_all(bytes)?;
    file.set_len(bytes.len() as u64)?;
    file.sync_all()
}

/// Removes a file, if it exists.
pub(crate) fn remove_file(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

pub(super) fn checksum(sequence: u64, payload: &[u8]) -> String {
    let mut hash = Sha256::new();
    hash.update(sequence.to_le_bytes());
    hash.update(payload);
    hash.finalize().iter().map(|byte| format!("{byte:02x}")).collect()
}

fn encode(sequence: u64, payload: &[u8]) -> Vec<u8> {
    let header = format!("{MAGIC} {sequence} {} {}\n", payload.len(), checksum(sequence, payload));
    [header.as_bytes(), payload].concat()
}

fn parse(bytes: &[u8]) -> Result<(u64, Vec<u8>), &'static str> {
    let Some(end) = bytes.iter().position(|byte| *byte == b'\n') else {
        return Err("no header");
    };
    let payload = &bytes[end + 1..];
    let Ok(header) = std::str::from_utf8(&bytes[..end]) else {
        return Err("bad header");
    };
    let fields: Vec<&str> = header.split(' ').collect();
    let [magic, sequence, length, sum] = fields[..] else {
        return Err("bad header");
    };
    let (Ok(sequence), Ok(length)) = (sequence.parse::<u64>(), length.parse::<usize>()) else {
        return Err("bad header");
    };
    if magic != MAGIC {
        return Err("unknown format");
    }
    if length != payload.len() {
        return Err("bad length");
    }
    if sum != checksum(sequence, payload) {
        return Err("bad checksum");
    }
    Ok((sequence, payload.to_vec()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn latest(directory: &Path) -> Option<Vec<u8>> {
        Slots::open(directory, "r").1
    }

    #[test]
    fn the_last_write_counts_also_after_reopening() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(latest(dir.path()), None);
        for n in 0..5_u8 {
            let (mut slots, _) = Slots::open(dir.path(), "r");
            slots.write(&[n]).unwrap();
            slots.write(&[n, n]).unwrap();
            assert_eq!(latest(dir.path()), Some(vec![n, n]));
        }
    }

    #[test]
    fn torn_or_corrupted_write_leaves_the_previous_record() {
        let dir = tempfile::tempdir().unwrap();
        let (mut slots, _) = Slots::open(dir.path(), "r");
        slots.write(b"before").unwrap();
        slots.write(b"after!").unwrap();
        let path = dir.path().join("r.b");
        let whole = fs::read(&path).unwrap();
        for cut in 0..whole.len() {
            fs::write(&path, &whole[..cut]).unwrap();
            assert_eq!(latest(dir.path()), Some(b"before".to_vec()), "cut at {cut}");
        }
        for at in 0..whole.len() {
            for flip in [0x01, 0x80, 0xff] {
                let mut invalid = whole.clone();
                invalid[at] ^= flip;
                fs::write(&path, &invalid).unwrap();
                assert_eq!(latest(dir.path()), Some(b"before".to_vec()), "byte {at} ^ {flip:#x}");
            }
        }
        fs::write(&path, [&whole[..], b"x"].concat()).unwrap();
        assert_eq!(latest(dir.path()), Some(b"before".to_vec()));
    }

    #[test]
    fn a_bad_file_is_replaced_by_the_next_write() {
        let dir = tempfile::tempdir().unwrap();
        let (mut slots, _) = Slots::open(dir.path(), "r");
        slots.write(b"1").unwrap();
        slots.write(b"2").unwrap();
        fs::write(dir.path().join("r.b"), b"").unwrap();
        let (mut slots, payload) = Slots::open(dir.path(), "r");
        assert_eq!(payload, Some(b"1".to_vec()));
        slots.write(b"3").unwrap();
        fs::write(dir.path().join("r.a"), b"").unwrap();
        assert_eq!(latest(dir.path()), Some(b"3".to_vec()));
    }

    #[test]
    fn damaged_files_count_as_absent_and_are_replaced() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("r.a"), b"").unwrap();
        fs::write(dir.path().join("r.b"), b"addax-slot-1 9 1 0\nx").unwrap();
        let (mut slots, payload) = Slots::open(dir.path(), "r");
        assert_eq!(payload, None);
        slots.write(b"1").unwrap();
        assert_eq!(latest(dir.path()), Some(b"1".to_vec()));
    }

    #[test]
    fn removed_is_absent() {
        let dir = tempfile::tempdir().unwrap();
        let (mut slots, _) = Slots::open(dir.path(), "r");
        slots.write(b"1").unwrap();
        slots.write(b"2").unwrap();
        slots.remove().unwrap();
        assert_eq!(latest(dir.path()), None);
        slots.remove().unwrap();
    }
}
