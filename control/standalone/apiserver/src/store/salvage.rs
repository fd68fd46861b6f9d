//! Decides whether the data file can be trusted, and otherwise recovers objects from it and from its second copy. No I/O.
//!
//! The second copy receives the same bytes as the data file, each frame after it is durable there. The second copy may therefore lag,
//! but anything that only the second copy has was committed. That distinguishes a write that a crash interrupted from a damaged last
//! frame, and it reveals a data file that was truncated, deleted or replaced by an older one.

use std::collections::BTreeMap;

use super::{
    Key, StoreError,
    log::{self, FILE_MAGIC, Record, Scan},
};

/// Maximum number of damaged ranges at which the two files are spliced.
const SPLICES_MAX: usize = 16;

/// Why the data file cannot be used as it is.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Damage {
    /// Only the second copy exists.
    #[error("is missing")]
    Missing,
    /// A checksum or the structure is wrong.
    #[error("is corrupt at byte {0}")]
    Corrupt(u64),
    /// It was truncated, or replaced by a backup.
    #[error("ends at revision {file}, but its second copy has revision {copy}")]
    Older {
        /// The last revision of the data file.
        file: u64,
        /// The last revision of the second copy.
        copy: u64,
    },
}

/// The frames of the data file, unless it lacks a change that may have been acknowledged. `None` is a missing file.
pub(super) fn check(file: Option<&[u8]>, copy: Option<&[u8]>) -> Result<Scan, Damage> {
    let file = file.ok_or(Damage::Missing)?;
    let scan = log::scan(file).map_err(|error| match error {
        StoreError::Corrupt { offset_bytes, .. } => Damage::Corrupt(offset_bytes),
        _ => Damage::Corrupt(0),
    })?;
    let copy = copy.unwrap_or_default();
    // Only a second copy that ends before the bad bytes shows that they were never committed.
    if scan.good_bytes < file.len() && !(FILE_MAGIC.len()..=scan.good_bytes).contains(&copy.len()) {
        return Err(Damage::Corrupt(scan.good_bytes as u64));
    }
    match (scan.frames.last().map_or(0, |frame| frame.revision), last_revision(copy)) {
        (file, copy) if file < copy => Err(Damage::Older { file, copy }),
        _ => Ok(scan),
    }
}

/// Whether the files were written in a format that this release does not know, rather than damaged.
pub(super) fn is_other_format(file: &[u8], copy: &[u8]) -> bool {
    let name = &FILE_MAGIC[..FILE_MAGIC.len() - 1];
    file.len() > name.len()
        && file.starts_with(name)
        && !file.starts_with(&FILE_MAGIC)
        && !copy.starts_with(&FILE_MAGIC)
}

fn last_revision(bytes: &[u8]) -> u64 {
    log::intact_frames(bytes).map(|frame| frame.revision).max().unwrap_or(0)
}

/// The result of [`recover`].
#[derive(Debug, Default)]
pub(super) struct Recovered {
    /// The newest readable record of each key, which may be a deletion.
    pub(super) records: BTreeMap<Key, Record>,
    /// The highest revision that was found.
    pub(super) revision: u64,
    /// Whether the second copy was intact and at least as recent as the data file.
    pub(super) is_from_intact_copy: bool,
}

impl Recovered {
    fn add(&mut self, bytes: &[u8]) {
        for frame in log::intact_frames(bytes) {
            self.revision = self.revision.max(frame.revision);
            for record in frame.records {
                if self.records.get(&record.key).is_none_or(|known| known.revision < record.revision) {
                    self.records.insert(record.key.clone(), record);
                }
            }
        }
    }
}

/// Recovers the newest readable version of every object.
pub(super) fn recover(file: &[u8], copy: &[u8]) -> Recovered {
    let mut found = Recovered::default();
    found.add(copy);
    // An old data file must not bring back objects whose deletion the second copy has already compacted away.
    found.is_from_intact_copy =
        log::scan(copy).is_ok_and(|scan| scan.good_bytes == copy.len()) && found.revision >= last_revision(file);
    if found.is_from_intact_copy {
        return found;
    }
    found.add(file);
    // If one frame is damaged at different bytes of the two files, the start of one and the end of the other form an intact frame.
    let differs = |at: usize| file[at] != copy[at];
    for at in (1..file.len().min(copy.len())).filter(|&at| differs(at) && !differs(at - 1)).take(SPLICES_MAX) {
        found.add(&[&file[..at], &copy[at..]].concat());
        found.add(&[&copy[..at], &file[at..]].concat());
    }
    found
}
