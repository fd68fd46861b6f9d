//! A map from names to records that is stored as one JSON document in two slots.
//!
//! *Invariants.* The map in memory changes only after the write has succeeded. When a call returns `Ok`, the map on
//! disk equals the map in memory. To guarantee this, the first call after a failed write always writes, even if it
//! changes nothing.
//!
//! *Failures.* A table with [`Row::MAY_SPILL`] that cannot be written to the disk is written to the [`memory`] directory,
//! and that copy takes precedence until the next successful write. A reboot before that write restores an earlier map,
//! as an image of the system disk would (self-describing disks, rule 25).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::memory;
use super::slots::{Slots, SlotsError};

/// A record of a [`Table`].
pub trait Row: Clone + PartialEq + Serialize + DeserializeOwned {
    /// Name of the table's files, without suffix.
    const FILE: &str;
    /// Whether a change may be kept in the memory directory while the disk cannot be written.
    const MAY_SPILL: bool = false;

    /// The name under which the record is stored.
    fn key(&self) -> &str;
}

/// The durable records of one kind.
#[derive(Debug)]
pub struct Table<T> {
    slots: Slots,
    rows: BTreeMap<String, T>,
    /// The last write failed, so the disk may hold either version.
    uncertain: bool,
    /// The memory directory, if the table may spill.
    memory: Option<PathBuf>,
    /// Whether the current version is in the memory directory.
    is_spilled: bool,
}

impl<T: Row> Table<T> {
    /// Opens the table in the agent's state directory. A corrupted table is treated as empty, and the managers fill it
    /// again (self-describing disks, rule 25).
    pub fn open(directory: &Path) -> Self {
        let (slots, payload) = Slots::open(directory, T::FILE);
        let parse = |payload: Vec<u8>| {
            let rows = serde_json::from_slice(&payload);
            rows.inspect_err(|error| tracing::warn!(table = T::FILE, %error, "ignoring a damaged state file")).ok()
        };
        let memory = memory::of(directory).filter(|_| T::MAY_SPILL);
        let spilled = memory.as_ref().and_then(|memory| Slots::open(memory, T::FILE).1);
        let is_spilled = spilled.is_some();
        Self {
            slots,
            rows: spilled.or(payload).and_then(parse).unwrap_or_default(),
            uncertain: false,
            memory,
            is_spilled,
        }
    }

    /// All records, ordered by name.
    pub fn all(&self) -> impl Iterator<Item = &T> {
        self.rows.values()
    }

    /// Adds or replaces a record durably.
    ///
    /// # Errors
    /// See [`SlotsError`].
    pub fn put(&mut self, row: &T) -> Result<(), SlotsError> {
        self.set(row.key(), Some(row))
    }

    /// Removes a record durably. An absent record is not an error.
    ///
    /// # Errors
    /// See [`SlotsError`].
    pub fn remove(&mut self, key: &str) -> Result<(), SlotsError> {
        self.set(key, None)
    }

    /// Tries to move the table back to the disk, if it has spilled.
    ///
    /// # Errors
    /// See [`SlotsError`].
    pub fn write_back(&mut self) -> Result<(), SlotsError> {
        if self.is_spilled { self.write(&serde_json::to_vec(&self.rows).unwrap_or_default()) } else { Ok(()) }
    }

    fn write(&mut self, payload: &[u8]) -> Result<(), SlotsError> {
        let written = self.slots.write(payload);
        let Some(directory) = self.memory.as_ref().filter(|_| written.is_err() || self.is_spilled) else {
            return written;
        };
        memory::create(directory).map_err(|source| SlotsError::Io { path: directory.clone(), source })?;
        let mut spilled = Slots::open(directory, T::FILE).0;
        if let Err(error) = written {
            tracing::warn!(table = T::FILE, %error, "cannot write the state file; keeping the change in memory");
            self.is_spilled = true;
            return spilled.write(payload);
        }
        spilled.remove()?;
        self.is_spilled = false;
        Ok(())
    }

    fn set(&mut self, key: &str, row: Option<&T>) -> Result<(), SlotsError> {
        if self.rows.get(key) == row && !self.uncertain {
            return Ok(());
        }
        let mut next: BTreeMap<&str, &T> = self.rows.iter().map(|(key, row)| (key.as_str(), row)).collect();
        match row {
            Some(row) => next.insert(key, row),
            None => next.remove(key),
        };
        self.uncertain = true;
        // Plain maps of strings and numbers always serialise.
        let payload = serde_json::to_vec(&next).unwrap_or_default();
        self.write(&payload)?;
        self.uncertain = false;
        match row {
            Some(row) => self.rows.insert(key.to_owned(), row.clone()),
            None => self.rows.remove(key),
        };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    impl Row for String {
        const FILE: &str = "words";
        const MAY_SPILL: bool = true;

        fn key(&self) -> &str {
            self
        }
    }

    #[test]
    fn a_retry_after_a_failed_write_fails_until_it_has_written() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("state");
        let moved = root.path().join("moved");
        fs::create_dir(&directory).unwrap();
        let mut table = Table::<String>::open(&directory);
        let stored = || Table::<String>::open(&directory).all().count();
        let word = "word".to_owned();

        fs::rename(&directory, &moved).unwrap();
        table.put(&word).unwrap_err();
        table.put(&word).unwrap_err();
        fs::rename(&moved, &directory).unwrap();
        assert_eq!((table.all().count(), stored()), (0, 0));
        table.put(&word).unwrap();
        assert_eq!(stored(), 1);

        fs::rename(&directory, &moved).unwrap();
        table.remove(&word).unwrap_err();
        table.remove(&word).unwrap_err();
        // The failed removal may have reached the disk, so the unchanged record has to be written again.
        table.put(&word).unwrap_err();
        fs::rename(&moved, &directory).unwrap();
        table.remove(&word).unwrap();
        assert_eq!(stored(), 0);
    }

    #[test]
    fn rule_39_a_change_that_the_disk_rejects_survives_a_restart_and_is_written_back() {
        let state = tempfile::tempdir().unwrap();
        memory::attach(state.path()).unwrap();
        let open = || Table::<String>::open(state.path());
        open().put(&"first".to_owned()).unwrap();
        let obstacle = state.path().join("words.b");
        fs::create_dir(&obstacle).unwrap();
        open().put(&"second".to_owned()).unwrap();
        open().remove("first").unwrap();
        open().write_back().unwrap();
        assert!(open().is_spilled && open().all().eq(["second"]));
        fs::remove_dir(obstacle).unwrap();
        open().write_back().unwrap();
        assert!(!open().is_spilled && open().all().eq(["second"]));
        memory::remove(state.path());
    }
}
