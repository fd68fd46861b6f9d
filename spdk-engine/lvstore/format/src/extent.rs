//! Cluster locations of a blob: an extent table that references extent pages, or (in old stores) run-length lists of
//! clusters.
//!
//! Both are kept in their on-disk run-length form, so memory use is bounded by the metadata size, whatever length a
//! blob declares. Cluster 0 and page 0 mean "not allocated", because both always belong to the store's own metadata.
//!
//! An extent page with an entry that SPDK's format cannot express has the descriptor [`SUBCLUSTER_PAGE`] instead: the first
//! cluster, the number of entries in 16 bits, and then 63 bits for each entry, which are [`Entry::to_bits`] without bit 31.

use thiserror::Error;

use crate::bytes::{array, put, u16_at, u32_at, u64_at};
use crate::descriptor::{self, DescriptorError, Raw, kind};
use crate::page::{DESCRIPTORS, MdPage, NO_PAGE};
use crate::{BlobId, Entry};

/// Clusters that one extent page lists.
pub const CLUSTERS_PER_PAGE: u32 = 512;
/// Descriptor type of an extent page with subclusters. It occurs only in journaled stores.
pub const SUBCLUSTER_PAGE: u8 = 0xa6;
const ENTRY_BITS: usize = 63;
const AT_PACKED_ENTRIES: usize = 6;
/// The longest a blob can be, in clusters: an extent page names its first cluster in 32 bits.
pub const MAX_CLUSTERS: u64 = 1 << 32;

/// Number of extent pages of a blob of `clusters` clusters.
pub fn pages_for(clusters: u64) -> u64 {
    clusters.div_ceil(u64::from(CLUSTERS_PER_PAGE))
}

/// A run of clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// The first cluster on the device; 0 for clusters that are not allocated.
    pub cluster: u32,
    /// Number of clusters.
    pub length: u32,
}

impl Run {
    /// Whether `next` continues this run, so that the two can be merged.
    fn joins(self, next: Run) -> bool {
        let length_fits = self.length.checked_add(next.length).is_some();
        let follows = match self.cluster {
            0 => next.cluster == 0,
            first => u64::from(first) + u64::from(self.length) == u64::from(next.cluster),
        };
        length_fits && follows
    }

    /// The runs in a descriptor of type [`kind::EXTENT_RLE`]. Runs of length 0 are left out.
    pub fn parse(raw: &Raw) -> Result<Vec<Run>, DescriptorError> {
        check_pairs(raw)?;
        let runs = raw.payload.chunks_exact(8).map(|c| Run { cluster: u32_at(c, 0), length: u32_at(c, 4) });
        Ok(runs.filter(|run| run.length != 0).collect())
    }
}

/// Adds a run at the end, joined to the last one where possible, as SPDK writes them.
pub fn push_run(runs: &mut Vec<Run>, run: Run) {
    match runs.last_mut() {
        _ if run.length == 0 => {}
        Some(last) if last.joins(run) => last.length += run.length,
        _ => runs.push(run),
    }
}

/// A run of extent pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableRun {
    /// The index of an extent page; 0 for extent pages without any cluster.
    pub page: u32,
    /// Number of extent pages: 1 unless `page` is 0.
    pub count: u32,
}

/// A blob's extent table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExtentTable {
    /// Length of the blob in clusters.
    pub num_clusters: u64,
    /// Its extent pages.
    pub runs: Vec<TableRun>,
}

impl ExtentTable {
    /// The table of a blob of `num_clusters` clusters with these extent pages (0: none).
    pub fn from_pages(num_clusters: u64, pages: impl IntoIterator<Item = u32>) -> Self {
        let mut table = Self { num_clusters, runs: Vec::new() };
        for page in pages {
            table.push(TableRun { page, count: 1 });
        }
        table
    }

    /// Adds entries at the end; those without page are joined.
    pub fn push(&mut self, run: TableRun) {
        match self.runs.last_mut() {
            _ if run.count == 0 => {}
            Some(TableRun { page: 0, count }) if run.page == 0 && count.checked_add(run.count).is_some() => {
                *count += run.count;
            }
            _ => self.runs.push(run),
        }
    }

    /// Number of table entries, including those without an allocated extent page.
    pub fn len(&self) -> u64 {
        self.runs.iter().fold(0, |sum, run| sum.saturating_add(run.count.into()))
    }

    /// Whether there is no entry.
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// All entries in order, one for each extent page: its index, or 0. A parsed table has at most 2^23.
    pub fn pages(&self) -> impl Iterator<Item = u32> + '_ {
        self.runs.iter().flat_map(|run| std::iter::repeat_n(run.page, run.count as usize))
    }

    /// The extent pages that exist: position in the table, page index.
    pub fn allocated(&self) -> impl Iterator<Item = (u64, u32)> + '_ {
        let mut position = 0u64;
        self.runs.iter().filter_map(move |run| {
            let at = position;
            position = position.saturating_add(run.count.into());
            (run.page != 0).then_some((at, run.page))
        })
    }

    /// Parses the part of a table in one descriptor. Returns its `num_clusters` and its entries, without merging them.
    pub fn parse_piece(raw: &Raw) -> Result<(u64, Vec<TableRun>), DescriptorError> {
        check_pairs(raw)?;
        let entries = raw.payload[8..].chunks_exact(8);
        Ok((u64_at(raw.payload, 0), entries.map(|c| TableRun { page: u32_at(c, 0), count: u32_at(c, 4) }).collect()))
    }
}

/// Why a page is not a usable extent page.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ExtentPageError {
    /// The sequence number is not 0.
    #[error("an extent page's sequence number is {0}; it has to be 0")]
    Sequence(u32),
    /// Linked to another page.
    #[error("an extent page's next page is {0}; it has to be {NO_PAGE:#x} (none)")]
    Next(u32),
    /// Something else, such as a blob's root page.
    #[error("an extent page's descriptor is of type {0:#04x}; it has to be 0x06")]
    Kind(u8),
    /// Something follows the descriptor.
    #[error("an extent page holds a second descriptor, of length {0}; one alone is allowed")]
    Second(usize),
    /// The descriptor cannot be read.
    #[error(transparent)]
    Descriptor(#[from] DescriptorError),
    /// Its first cluster does not match its position in the table.
    #[error("the extent page begins with cluster {found} of the blob; its position in the table requires {expected}")]
    Start {
        /// As recorded.
        found: u32,
        /// The value that the page's position in the table requires.
        expected: u64,
    },
    /// It lists more than an extent page may.
    #[error("the extent page lists {0} clusters; 1 to {CLUSTERS_PER_PAGE} are allowed")]
    Count(usize),
    /// The bits of an entry with subclusters contradict each other.
    #[error("entry {index} of the extent page is {bits:#018x}; its cluster, mask and opaque bit contradict each other")]
    Entry {
        /// Position in the page.
        index: usize,
        /// The entry, as [`Entry::to_bits`] encodes it.
        bits: u64,
    },
}

/// The contents of an extent page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExtentPage {
    /// Index in the blob of the first listed cluster.
    pub start_cluster: u32,
    /// One entry for each cluster.
    pub entries: Vec<Entry>,
}

impl ExtentPage {
    /// Parses an extent page. Its blob ID is not checked, because after a snapshot, pages keep the ID of the blob that
    /// wrote them.
    pub fn parse(page: &MdPage) -> Result<Self, ExtentPageError> {
        if page.sequence != 0 {
            return Err(ExtentPageError::Sequence(page.sequence));
        }
        let bytes = page.descriptors();
        if ![kind::EXTENT_PAGE, SUBCLUSTER_PAGE].contains(&bytes[0]) {
            return Err(ExtentPageError::Kind(bytes[0]));
        }
        let mut all = descriptor::iter(bytes);
        let raw = match all.next() {
            Some(raw) => raw?,
            None => return Err(ExtentPageError::Kind(kind::PADDING)),
        };
        if let Some(second) = all.next() {
            return Err(ExtentPageError::Second(second.map_or(usize::MAX, |raw| raw.payload.len())));
        }
        if page.next != NO_PAGE {
            return Err(ExtentPageError::Next(page.next));
        }
        let entries = if raw.kind == SUBCLUSTER_PAGE { unpack(&raw)? } else { parse_clusters(&raw)? };
        if entries.len() > CLUSTERS_PER_PAGE as usize {
            return Err(ExtentPageError::Count(entries.len()));
        }
        Ok(Self { start_cluster: u32_at(raw.payload, 0), entries })
    }

    /// Like [`ExtentPage::parse`], but also checks that the page's first cluster matches `position` in the blob's
    /// table.
    pub fn parse_at(page: &MdPage, position: u64) -> Result<Self, ExtentPageError> {
        let extents = Self::parse(page)?;
        let expected = position.saturating_mul(CLUSTERS_PER_PAGE.into());
        if u64::from(extents.start_cluster) != expected {
            return Err(ExtentPageError::Start { found: extents.start_cluster, expected });
        }
        Ok(extents)
    }

    /// The page on disk, written by blob `id`. There must be 1 to [`CLUSTERS_PER_PAGE`] entries; excess entries are
    /// dropped.
    pub fn emit(&self, id: BlobId) -> MdPage {
        let entries = &self.entries[..self.entries.len().min(CLUSTERS_PER_PAGE as usize)];
        let mut payload = self.start_cluster.to_le_bytes().to_vec();
        let bytes = if entries.iter().all(|entry| entry.fits_spdk()) {
            payload.extend(entries.iter().flat_map(|entry| entry.cluster().to_le_bytes()));
            descriptor::emit(kind::EXTENT_PAGE, &payload)
        } else {
            pack(entries, &mut payload);
            descriptor::emit(SUBCLUSTER_PAGE, &payload)
        };
        let mut page = MdPage::new(id, 0);
        debug_assert!(bytes.len() <= DESCRIPTORS);
        put(page.descriptors_mut(), 0, &bytes);
        page
    }
}

fn parse_clusters(raw: &Raw) -> Result<Vec<Entry>, ExtentPageError> {
    let length = raw.payload.len();
    if length <= 4 || !length.is_multiple_of(4) {
        let allowed = "a multiple of 4, at least 8";
        return Err(DescriptorError::Length { at: raw.at, kind: raw.kind, length, allowed }.into());
    }
    Ok(raw.payload[4..].chunks_exact(4).map(|bytes| u32_at(bytes, 0).into()).collect())
}

/// Appends the count and the packed entries.
fn pack(entries: &[Entry], payload: &mut Vec<u8>) {
    payload.extend((entries.len() as u16).to_le_bytes());
    let mut pending = 0_u128;
    let mut pending_bits = 0;
    for bits in entries.iter().map(|entry| entry.to_bits()) {
        pending |= u128::from((bits & 0x7fff_ffff) | (bits >> 32 << 31)) << pending_bits;
        pending_bits += ENTRY_BITS;
        if pending_bits >= 64 {
            payload.extend_from_slice(&(pending as u64).to_le_bytes());
            pending >>= 64;
            pending_bits -= 64;
        }
    }
    payload.extend_from_slice(&pending.to_le_bytes()[..pending_bits.div_ceil(8)]);
}

fn unpack(raw: &Raw) -> Result<Vec<Entry>, ExtentPageError> {
    let length = raw.payload.len();
    let count = usize::from(u16_at(raw.payload, 4));
    if count == 0 || length != AT_PACKED_ENTRIES + (count * ENTRY_BITS).div_ceil(8) {
        let allowed = "6, and 63 bits for each of its entries";
        return Err(DescriptorError::Length { at: raw.at, kind: raw.kind, length, allowed }.into());
    }
    let padded = [&raw.payload[AT_PACKED_ENTRIES..], &[0; 16]].concat();
    let entry = |index: usize| {
        let at = index * ENTRY_BITS;
        let packed = (u128::from_le_bytes(array(&padded, at / 8)) >> (at % 8)) as u64;
        let bits = (packed & 0x7fff_ffff) | (packed >> 31 << 32);
        Entry::parse(bits).ok_or(ExtentPageError::Entry { index, bits })
    };
    (0..count).map(entry).collect()
}

/// Rejects a payload that does not consist of pairs of 32-bit numbers.
fn check_pairs(raw: &Raw) -> Result<(), DescriptorError> {
    let length = raw.payload.len();
    if length == 0 || !length.is_multiple_of(8) {
        let allowed = "a multiple of 8, not 0";
        return Err(DescriptorError::Length { at: raw.at, kind: raw.kind, length, allowed });
    }
    Ok(())
}
