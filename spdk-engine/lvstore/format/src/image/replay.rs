//! The journal of an image, and the changes that loading the store would apply.
//!
//! The journal of a clean store is read but not applied. Neither is a damaged journal.

use std::collections::{BTreeMap, BTreeSet};

use super::ImageError;
use super::scan::{read, read_tolerantly};
use crate::journal::{Contents, Layout};
use crate::{BlobId, Entry, Geometry, ReadAt};

/// A journal and the result of its verification. The default is that of a store in SPDK's format.
#[derive(Clone, Debug, Default)]
pub struct Replay {
    /// The journal on disk.
    pub contents: Contents,
    /// Indices of the records whose data has not reached the disk.
    pub lost: BTreeSet<usize>,
    entries: BTreeMap<(BlobId, u32), Entry>,
}

/// Reads the journal. It is empty in a store that has none.
pub(super) fn read_journal(src: &(impl ReadAt + ?Sized), geometry: &Geometry) -> Result<Contents, ImageError> {
    if !geometry.is_journaled() {
        return Ok(Contents::default());
    }
    let (offset, len) = geometry.region_bytes(geometry.journal);
    Ok(Contents::parse(&read_tolerantly(src, offset, len as usize)?, geometry.md_page_size, Layout::of(geometry)))
}

impl Replay {
    /// Verifies the records that are not settled, and computes the final entries.
    pub(super) fn new(
        src: &(impl ReadAt + ?Sized),
        geometry: &Geometry,
        contents: Contents,
        is_clean: bool,
    ) -> Result<Self, ImageError> {
        if is_clean || contents.damage.is_some() {
            return Ok(Self { contents, ..Self::default() });
        }
        let mut lost = BTreeSet::new();
        for (index, record) in contents.unsettled() {
            if let Some(span) = record.span(geometry)
                && !record.matches(geometry, &read(src, span.start, (span.end - span.start) as usize)?)
            {
                lost.insert(index);
            }
        }
        if !lost.is_empty() {
            // A running data plane may have settled a record, and overwritten its data, since the journal was read.
            let settled = read_journal(src, geometry)?.settled;
            lost.retain(|index| contents.tail + *index as u64 >= settled);
        }
        let entries = contents.replay(|index| lost.contains(&index));
        Ok(Self { contents, lost, entries })
    }

    /// The clusters of a blob that the journal changes, in ascending order, each with its final entry.
    pub fn entries(&self, blob: BlobId) -> impl Iterator<Item = (u64, Entry)> + '_ {
        self.entries.range((blob, 0)..=(blob, u32::MAX)).map(|((_, cluster), entry)| (u64::from(*cluster), *entry))
    }
}
