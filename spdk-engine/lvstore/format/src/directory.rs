//! The directory of a redundant store: which metadata pages exist, and where their two copies are.
//!
//! Pages exist in *segments* of one cluster's length. The first copy of a page below `md_len` is in the metadata region,
//! where SPDK expects it. All other copies are in clusters that the directory names. The super block holds the first page
//! of the directory, and each page names the two clusters that begin with the next one.
//!
//! *Invariants.* A segment is durably zeroed before the directory lists it, so whatever the device held earlier is never
//! read as metadata. A [`Directory`] names only data clusters, and each of them once.
//!
//! ```text
//! page    0 signature, 128 the two clusters of the next page, 136 the two clusters of each segment, 4092 CRC-32C
//! ```

use std::collections::BTreeSet;
use std::ops::Range;

use thiserror::Error;

use crate::bytes::{put, u32_at};
use crate::copies::{Condition, seal};
use crate::extent::CLUSTERS_PER_PAGE;
use crate::{Geometry, PAGE_SIZE};

/// Number of segments that one page of the directory lists.
pub const SEGMENTS_PER_PAGE: usize = 480;
/// The bytes of a page, or of the super block, that hold the directory.
pub(crate) const BYTES: Range<usize> = 128..136 + 8 * SEGMENTS_PER_PAGE;
const SIGNATURE: [u8; 8] = *b"ADXMDIR1";

/// The clusters of the first and the second copy.
pub type Pair = [u32; 2];
/// The entry of a segment or a next page that does not exist.
pub const ABSENT: Pair = [0, 0];

/// Why a directory cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DirectoryError {
    /// Both copies of a page are damaged.
    #[error("both copies of page {0} of the metadata directory are damaged")]
    Lost(usize),
    /// An entry is invalid.
    #[error("the metadata directory names the clusters {0:?}; each copy needs a data cluster of its own")]
    Clusters(Pair),
    /// Page indices would not fit into 32 bits.
    #[error("the metadata directory has more than {0} pages, which is the most that this cluster size allows")]
    Length(usize),
}

/// One page of the directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirectoryPage {
    next: Pair,
    segments: Box<[Pair; SEGMENTS_PER_PAGE]>,
}

impl Default for DirectoryPage {
    fn default() -> Self {
        Self { next: ABSENT, segments: Box::new([ABSENT; SEGMENTS_PER_PAGE]) }
    }
}

impl DirectoryPage {
    pub(crate) fn decode(bytes: &[u8]) -> Self {
        let pair = |n: usize| [0, 4].map(|within| u32_at(bytes, BYTES.start + 8 * n + within));
        Self { next: pair(0), segments: Box::new(std::array::from_fn(|n| pair(n + 1))) }
    }

    pub(crate) fn encode(&self, out: &mut [u8]) {
        for (n, cluster) in self.next.iter().chain(self.segments.as_flattened()).enumerate() {
            put(out, BYTES.start + 4 * n, &cluster.to_le_bytes());
        }
    }

    /// Returns the 4096 bytes of a page other than the first.
    pub fn emit(&self) -> Vec<u8> {
        let mut out = vec![0; PAGE_SIZE];
        put(&mut out, 0, &SIGNATURE);
        self.encode(&mut out);
        seal(&mut out);
        out
    }
}

/// See the module documentation. The default has no page, as in the other formats.
#[derive(Clone, Debug, Default)]
pub struct Directory {
    pages: Vec<DirectoryPage>,
    clusters: BTreeSet<u32>,
}

impl Directory {
    /// Begins a directory with the page in the super block. The reader then follows [`Self::unread`].
    pub fn new(first: DirectoryPage, geometry: &Geometry) -> Result<Self, DirectoryError> {
        let mut directory = Self::default();
        directory.append(first, geometry)?;
        Ok(directory)
    }

    /// The byte offsets of the page that [`Self::read`] needs next.
    pub fn unread(&self, geometry: &Geometry) -> Option<[u64; 2]> {
        self.pages.last().filter(|page| page.next != ABSENT).map(|_| self.own_offsets(self.pages.len(), geometry))
    }

    /// Adds the next page, given its better copy. An error changes nothing.
    pub fn read(&mut self, bytes: &[u8], geometry: &Geometry) -> Result<(), DirectoryError> {
        if bytes.len() < PAGE_SIZE || !bytes.starts_with(&SIGNATURE) || Condition::of(bytes) != Condition::Intact {
            return Err(DirectoryError::Lost(self.pages.len()));
        }
        self.append(DirectoryPage::decode(bytes), geometry)
    }

    fn append(&mut self, page: DirectoryPage, geometry: &Geometry) -> Result<(), DirectoryError> {
        if !self.can_extend(geometry) {
            return Err(DirectoryError::Length(self.pages.len()));
        }
        let data = geometry.md_clusters()..geometry.total_clusters;
        let mut found = BTreeSet::new();
        let mut claim = |cluster| data.contains(&cluster) && !self.holds(cluster) && found.insert(cluster);
        let segments = (self.capacity()..).zip(page.segments.iter()).map(|(n, pair)| (is_fixed(n, geometry), *pair));
        for (is_fixed, pair) in segments.chain([(false, page.next)]).filter(|(_, pair)| *pair != ABSENT) {
            let has_first = if is_fixed { pair[0] == 0 } else { claim(pair[0]) };
            if !has_first || !claim(pair[1]) {
                return Err(DirectoryError::Clusters(pair));
            }
        }
        self.clusters.extend(found);
        self.pages.push(page);
        Ok(())
    }

    /// Whether the directory may get another page.
    pub fn can_extend(&self, geometry: &Geometry) -> bool {
        (self.capacity() + SEGMENTS_PER_PAGE) as u64 * u64::from(geometry.pages_per_cluster()) < u64::from(u32::MAX)
    }

    /// Appends an empty page that is stored in these clusters. [`ABSENT`] ends the directory before an unread page instead.
    pub fn set_next(&mut self, pair: Pair) {
        let Some(last) = self.pages.last_mut() else { return };
        replace(&mut self.clusters, &mut last.next, pair);
        self.pages.extend((pair != ABSENT).then(DirectoryPage::default));
    }

    /// Changes the entry of a segment below [`Self::capacity`], and returns the previous one.
    pub fn set(&mut self, segment: usize, pair: Pair) -> Pair {
        let entry = &mut self.pages[segment / SEGMENTS_PER_PAGE].segments[segment % SEGMENTS_PER_PAGE];
        replace(&mut self.clusters, entry, pair)
    }

    /// The entry of a segment.
    pub fn get(&self, segment: usize) -> Pair {
        self.pages.get(segment / SEGMENTS_PER_PAGE).map_or(ABSENT, |page| page.segments[segment % SEGMENTS_PER_PAGE])
    }

    /// The pages of the directory itself.
    pub fn pages(&self) -> &[DirectoryPage] {
        &self.pages
    }

    /// The byte offsets of one of [`Self::pages`]. Those of the first are the offsets of the super block.
    pub fn own_offsets(&self, page: usize, geometry: &Geometry) -> [u64; 2] {
        match page.checked_sub(1).and_then(|previous| self.pages.get(previous)) {
            Some(previous) => previous.next.map(|cluster| geometry.cluster_offset(cluster)),
            None => [0, geometry.md_page_size.into()],
        }
    }

    /// Number of segments that the pages can list.
    pub fn capacity(&self) -> usize {
        self.pages.len() * SEGMENTS_PER_PAGE
    }

    /// The segments that exist, ascending.
    pub fn segments(&self) -> impl DoubleEndedIterator<Item = usize> + '_ {
        (0..self.capacity()).filter(|segment| self.get(*segment) != ABSENT)
    }

    /// The clusters that hold metadata, ascending.
    pub fn clusters(&self) -> impl ExactSizeIterator<Item = u32> + '_ {
        self.clusters.iter().copied()
    }

    /// Whether a cluster holds metadata.
    pub fn holds(&self, cluster: u32) -> bool {
        self.clusters.contains(&cluster)
    }

    /// The byte offsets of a metadata page, or `None` if it does not exist. They are equal in a store with one copy.
    pub fn offsets(&self, page: u32, geometry: &Geometry) -> Option<[u64; 2]> {
        if !geometry.is_redundant() {
            return (page < geometry.md_len).then(|| [geometry.page_offset(page); 2]);
        }
        let pair = self.get((page / geometry.pages_per_cluster()) as usize);
        (pair != ABSENT).then(|| offsets_in(pair, page, geometry))
    }

    /// Number of free clusters that the store keeps for more metadata, so that a full store can still record trims.
    pub fn spare_clusters(&self, geometry: &Geometry) -> u32 {
        let budget = budget(geometry);
        budget.saturating_sub(self.clusters.len() as u32).max(budget / 2)
    }
}

fn replace(clusters: &mut BTreeSet<u32>, entry: &mut Pair, pair: Pair) -> Pair {
    for cluster in *entry {
        clusters.remove(&cluster);
    }
    clusters.extend(pair.into_iter().filter(|cluster| *cluster != 0));
    std::mem::replace(entry, pair)
}

/// Number of data clusters that do not count as capacity. They suffice for the second copies of eight maps of the whole
/// store. Further metadata counts as used space.
pub fn budget(geometry: &Geometry) -> u32 {
    let pages = geometry.total_clusters / CLUSTERS_PER_PAGE * 8;
    if geometry.is_redundant() { (pages / geometry.pages_per_cluster()).max(4) } else { 0 }
}

/// The indices of a segment's pages.
pub fn pages_of(segment: usize, geometry: &Geometry) -> Range<u32> {
    let count = geometry.pages_per_cluster();
    segment as u32 * count..(segment as u32 + 1) * count
}

/// Whether all first copies of a segment are in the metadata region, so that they need no cluster.
pub fn is_fixed(segment: usize, geometry: &Geometry) -> bool {
    pages_of(segment, geometry).end <= geometry.md_len
}

/// Splits a segment's pages into one or two runs in which the pages of each copy are adjacent.
pub fn runs_of(segment: usize, geometry: &Geometry) -> impl Iterator<Item = Range<u32>> + use<> {
    let pages = pages_of(segment, geometry);
    let border = geometry.md_len.clamp(pages.start, pages.end);
    [pages.start..border, border..pages.end].into_iter().filter(|run| !run.is_empty())
}

/// The byte offsets of a page whose segment has the entry `pair`.
pub fn offsets_in(pair: Pair, page: u32, geometry: &Geometry) -> [u64; 2] {
    let within = u64::from(page % geometry.pages_per_cluster()) * u64::from(geometry.md_page_size);
    let [first, second] = pair.map(|cluster| geometry.cluster_offset(cluster) + within);
    [if page < geometry.md_len { geometry.page_offset(page) } else { first }, second]
}
