//! Locations of a blob's allocated clusters.

use std::collections::BTreeMap;

use crate::Entry;
use crate::extent::{CLUSTERS_PER_PAGE, Run};

/// The entries of one extent page that are not holes, each with its position in the page, in ascending order.
type Chunk = Vec<(u32, Entry)>;

/// A blob's clusters. Memory is bounded by the metadata that lists them, whatever length the blob claims.
#[derive(Clone, Debug, Default)]
pub struct ClusterMap {
    len: u64,
    /// Extent pages with the journal's changes, keyed by their first cluster.
    pages: BTreeMap<u64, Chunk>,
    /// Run-length extents with the cluster each begins with.
    runs: Vec<(u64, Run)>,
}

impl ClusterMap {
    pub(super) fn of_runs(list: &[Run]) -> Self {
        let mut map = Self::default();
        for run in list {
            map.runs.push((map.len, *run));
            map.len += u64::from(run.length);
        }
        map
    }

    pub(super) fn set_len(&mut self, len: u64) {
        self.len = len;
    }

    pub(super) fn insert_page(&mut self, start: u64, entries: Vec<Entry>) {
        self.pages.insert(start, (0..).zip(entries).filter(|(_, entry)| !entry.is_hole()).collect());
    }

    /// Replaces one entry, whether or not an extent page lists it.
    pub(super) fn set(&mut self, at: u64, entry: Entry) {
        let (start, position) = split(at);
        let chunk = self.pages.entry(start).or_default();
        let first = chunk.partition_point(|(other, _)| *other < position);
        let end = chunk.partition_point(|(other, _)| *other <= position);
        chunk.splice(first..end, (!entry.is_hole()).then_some((position, entry)));
    }

    /// Makes the entries of extent pages inherit the clusters that they share with the parent's map.
    pub(super) fn remove_shared(&mut self, parent: &Self) {
        for (start, chunk) in &mut self.pages {
            chunk.retain_mut(|(position, entry)| {
                if parent.get(start + u64::from(*position)) == Some(entry.cluster()) {
                    *entry = Entry::zeroed(entry.zeroes());
                }
                !entry.is_hole()
            });
        }
    }

    /// Length in clusters.
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Whether the blob has no clusters at all.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The entry of cluster `at`. It is a hole beyond the end.
    pub fn entry(&self, at: u64) -> Entry {
        if at >= self.len {
            return Entry::HOLE;
        }
        let (start, position) = split(at);
        if let Some(chunk) = self.pages.get(&start) {
            return chunk.binary_search_by_key(&position, |(other, _)| *other).map_or(Entry::HOLE, |i| chunk[i].1);
        }
        match self.runs[..self.runs.partition_point(|(first, _)| *first <= at)].last() {
            // A run that overflows the cluster number is reported when the blob is examined.
            Some((first, run)) if run.cluster != 0 => run.cluster.wrapping_add((at - first) as u32).into(),
            _ => Entry::HOLE,
        }
    }

    /// The device's cluster that holds cluster `at`, or some of its subclusters; none when it is not allocated or beyond
    /// the end.
    pub fn get(&self, at: u64) -> Option<u32> {
        Some(self.entry(at).cluster()).filter(|cluster| *cluster != 0)
    }

    /// The entries that SPDK's format cannot express, each with its cluster of the blob.
    pub fn partial(&self) -> impl Iterator<Item = (u64, Entry)> + '_ {
        self.pages.iter().flat_map(|(start, chunk)| entries(*start, chunk)).filter(|(_, entry)| !entry.fits_spdk())
    }

    /// The allocated clusters as runs: cluster of the blob, run on the device.
    pub fn allocated(&self) -> impl Iterator<Item = (u64, Run)> + '_ {
        self.listed(self.len)
    }

    /// Like [`ClusterMap::allocated`], but includes clusters beyond the blob's end that extent pages still list.
    pub(super) fn claimed(&self) -> impl Iterator<Item = (u64, Run)> + '_ {
        self.listed(u64::MAX)
    }

    fn listed(&self, end: u64) -> impl Iterator<Item = (u64, Run)> + '_ {
        let pages =
            self.pages.iter().flat_map(move |(start, chunk)| join(entries(*start, chunk).filter(|(at, _)| *at < end)));
        pages.chain(self.runs.iter().filter(|(_, run)| run.cluster != 0).copied())
    }

    /// Number of allocated clusters.
    pub fn num_allocated(&self) -> u64 {
        self.allocated().map(|(_, run)| u64::from(run.length)).sum()
    }
}

/// Returns the first cluster of the extent page that lists cluster `at`, and the position of `at` in that page.
fn split(at: u64) -> (u64, u32) {
    let position = at % u64::from(CLUSTERS_PER_PAGE);
    (at - position, position as u32)
}

fn entries(start: u64, chunk: &Chunk) -> impl Iterator<Item = (u64, Entry)> + '_ {
    chunk.iter().map(move |(position, entry)| (start.saturating_add(u64::from(*position)), *entry))
}

/// Returns the clusters of ascending entries as runs. Entries without a cluster are left out.
fn join(entries: impl Iterator<Item = (u64, Entry)>) -> Vec<(u64, Run)> {
    let mut out: Vec<(u64, Run)> = Vec::new();
    for (at, cluster) in entries.map(|(at, entry)| (at, entry.cluster())).filter(|(_, cluster)| *cluster != 0) {
        if let Some((first, run)) = out.last_mut()
            && *first + u64::from(run.length) == at
            && u64::from(run.cluster) + u64::from(run.length) == u64::from(cluster)
        {
            run.length += 1;
        } else {
            out.push((at, Run { cluster, length: 1 }));
        }
    }
    out
}
