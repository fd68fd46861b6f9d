//! Allocators for clusters and metadata pages. Also tracks which free clusters are known to read as zeroes. No I/O.
//!
//! # Invariants
//! * Metadata clusters, including cluster 0, are permanently allocated, so a map entry of 0 can denote a hole.
//! * The lowest free index is allocated first, as in SPDK. A hint avoids a full scan.
//! * A cluster is "zeroed" only if it was durably zeroed after its last use. After a load, no cluster is known to be
//!   zeroed.
//! * Every allocated data cluster has one owner, and only that owner frees it. The load excludes blobs that share a
//!   cluster, so the content of a disk cannot violate this invariant.

use blobstore_format::Bits;
use std::{
    collections::{BTreeSet, HashSet},
    ops::Range,
};

/// The clusters of a store.
#[derive(Clone, Debug)]
pub(crate) struct Clusters {
    used: Bits,
    zeroed: Bits,
    /// Cleared, but not yet flushed.
    clearing: HashSet<u32>,
    /// Cleared, and covered by a flush that is in progress.
    flushing: HashSet<u32>,
    /// Free clusters that occupy space on a sparse device.
    preallocated: BTreeSet<u32>,
    free: u32,
    /// Lowest index that may be free.
    hint: u32,
}

/// A newly allocated cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Taken {
    /// The cluster's index on the disk.
    pub(crate) cluster: u32,
    /// Whether the cluster is durably zeroed.
    pub(crate) zeroed: bool,
}

impl Clusters {
    /// Creates an allocator for `total` clusters, of which the first `metadata` are allocated.
    pub(crate) fn new(total: u32, metadata: u32) -> Self {
        let mut used = Bits::new(total);
        (0..metadata).for_each(|n| {
            used.set(n);
        });
        Self::from_used(used)
    }

    pub(crate) fn from_used(used: Bits) -> Self {
        let len = used.len();
        let count = used.count();
        Self {
            used,
            zeroed: Bits::new(len),
            clearing: HashSet::new(),
            flushing: HashSet::new(),
            preallocated: BTreeSet::new(),
            free: len - count,
            hint: 0,
        }
    }

    pub(crate) fn used(&self) -> &Bits {
        &self.used
    }

    pub(crate) fn free(&self) -> u32 {
        self.free
    }

    pub(crate) fn take(&mut self) -> Option<Taken> {
        let cluster = self.used.first_clear(self.hint)?;
        self.hint = cluster + 1;
        Some(self.mark_used(cluster))
    }

    /// Allocates up to `count` of the highest free clusters, in descending order.
    pub(crate) fn take_highest(&mut self, count: usize) -> Vec<u32> {
        let free = (0..self.used.len()).rev().filter(|cluster| !self.used.get(*cluster));
        let found: Vec<u32> = free.take(count.min(self.free as usize)).collect();
        found.into_iter().map(|cluster| self.mark_used(cluster).cluster).collect()
    }

    pub(crate) fn has_preallocated(&self) -> bool {
        !self.preallocated.is_empty()
    }

    /// Like [`Self::take`], but prefers a preallocated cluster.
    pub(crate) fn take_preallocated(&mut self) -> Option<Taken> {
        match self.preallocated.first() {
            Some(cluster) => Some(self.mark_used(*cluster)),
            None => self.take(),
        }
    }

    /// Frees a cluster with unknown content that occupies space on a sparse device.
    pub(crate) fn give_back_preallocated(&mut self, cluster: u32) {
        self.give_back(cluster);
        self.preallocated.insert(cluster);
    }

    fn mark_used(&mut self, cluster: u32) -> Taken {
        self.used.set(cluster);
        self.free -= 1;
        self.clearing.remove(&cluster);
        self.flushing.remove(&cluster);
        self.preallocated.remove(&cluster);
        Taken { cluster, zeroed: self.zeroed.clear(cluster) }
    }

    /// Allocates `count` clusters, or none if too few are free.
    pub(crate) fn take_many(&mut self, count: u64) -> Option<Vec<Taken>> {
        if count > u64::from(self.free) {
            return None;
        }
        (0..count).map(|_| self.take()).collect()
    }

    /// Frees a cluster with unknown content.
    pub(crate) fn give_back(&mut self, cluster: u32) {
        // A second owner would share the cluster with the next volume that allocates it.
        let was_used = self.used.clear(cluster);
        assert!(was_used, "invariant violated: cluster {cluster} is freed twice");
        self.free += 1;
        self.hint = self.hint.min(cluster);
    }

    /// Frees a cleared cluster. `durable` means that a crash cannot restore its old content.
    pub(crate) fn give_back_zeroed(&mut self, cluster: u32, durable: bool) {
        self.give_back(cluster);
        if durable {
            self.zeroed.set(cluster);
        } else {
            self.clearing.insert(cluster);
        }
    }

    /// Marks all free clusters as durably zeroed.
    pub(crate) fn all_free_are_zeroed(&mut self) {
        for n in 0..self.used.len() {
            if !self.used.get(n) {
                self.zeroed.set(n);
            }
        }
    }

    /// Records the start of a flush, which covers all clusters cleared so far.
    pub(crate) fn flush_begins(&mut self) {
        self.flushing.extend(self.clearing.drain());
    }

    /// Records the completion of a flush.
    pub(crate) fn flush_ends(&mut self, ok: bool) {
        for cluster in std::mem::take(&mut self.flushing) {
            if ok {
                self.zeroed.set(cluster);
            } else {
                self.clearing.insert(cluster);
            }
        }
    }

    /// Extends the allocator to `total` clusters. The new clusters are free.
    pub(crate) fn grow(&mut self, total: u32) {
        self.free += total.saturating_sub(self.used.len());
        self.used.resize(total);
        self.zeroed.resize(total);
    }

    /// Checks the allocator against `owned`, the clusters that volumes own.
    #[cfg(feature = "testing")]
    pub(crate) fn check_invariants(&self, owned: impl IntoIterator<Item = u32>) -> Result<(), String> {
        if let Some(cluster) = owned.into_iter().find(|cluster| !self.used.get(*cluster)) {
            return Err(format!("cluster {cluster} has an owner, but is free"));
        }
        let mut cleared = self.zeroed.iter().chain(self.clearing.union(&self.flushing).copied());
        if let Some(cluster) = cleared.find(|cluster| self.used.get(*cluster)) {
            return Err(format!("cluster {cluster} is in use, but counts as zeroed"));
        }
        if self.free != self.used.len() - self.used.count() {
            return Err(format!("{} clusters count as free, which contradicts the allocation mask", self.free));
        }
        match self.used.first_clear(0) {
            Some(cluster) if cluster < self.hint => Err(format!("the allocator skips the free cluster {cluster}")),
            _ => Ok(()),
        }
    }
}

/// The metadata pages of a store. Pages that do not exist count as used.
#[derive(Clone, Debug)]
pub(crate) struct Pages {
    used: Bits,
    free: u32,
    hint: u32,
}

impl Pages {
    pub(crate) fn from_used(used: Bits) -> Self {
        let free = used.len() - used.count();
        Self { used, free, hint: 0 }
    }

    pub(crate) fn used(&self) -> &Bits {
        &self.used
    }

    pub(crate) fn free(&self) -> u32 {
        self.free
    }

    /// Allocates the lowest free page for a root or chain page.
    pub(crate) fn take(&mut self) -> Option<u32> {
        let page = self.used.first_clear(self.hint)?;
        self.hint = page + 1;
        self.mark(page);
        Some(page)
    }

    /// Allocates the lowest free page for an extent page. Skips page 0, which means "none" in an extent table.
    pub(crate) fn take_for_extents(&mut self) -> Option<u32> {
        let page = self.used.first_clear(self.hint.max(1))?;
        if self.hint > 0 {
            self.hint = page + 1;
        }
        self.mark(page);
        Some(page)
    }

    pub(crate) fn give_back(&mut self, page: u32) {
        if self.used.clear(page) {
            self.free += 1;
            self.hint = self.hint.min(page);
        }
    }

    /// Adds the pages of a new segment.
    pub(crate) fn add(&mut self, pages: Range<u32>) {
        let len = self.used.len();
        self.used.resize(len.max(pages.end));
        for page in len..pages.end {
            self.used.set(page);
        }
        pages.for_each(|page| self.give_back(page));
    }

    /// Removes the pages of a segment if all of them are free.
    pub(crate) fn remove(&mut self, pages: Range<u32>) -> bool {
        let is_free = pages.end <= self.used.len() && !pages.clone().any(|page| self.used.get(page));
        pages.filter(|_| is_free).for_each(|page| self.mark(page));
        is_free
    }

    fn mark(&mut self, page: u32) {
        self.used.set(page);
        self.free -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn metadata_clusters_are_never_allocated() {
        let mut clusters = Clusters::new(10, 3);
        assert_eq!(clusters.free(), 7);
        assert_eq!(clusters.take(), Some(Taken { cluster: 3, zeroed: false }));
        assert_eq!(clusters.take_many(7), None);
        assert_eq!(clusters.take_many(6).unwrap().len(), 6);
        assert_eq!(clusters.take(), None);
        clusters.grow(12);
        assert_eq!(clusters.take_many(2).unwrap()[1].cluster, 11);
    }

    #[test]
    fn a_cluster_is_zeroed_only_after_a_flush_and_until_it_is_used() {
        let mut clusters = Clusters::new(4, 1);
        clusters.all_free_are_zeroed();
        assert!(clusters.take().unwrap().zeroed);
        clusters.give_back_zeroed(1, false);
        assert!(!clusters.take().unwrap().zeroed, "not flushed yet");
        clusters.give_back_zeroed(1, false);
        clusters.flush_begins();
        clusters.flush_ends(false);
        assert!(!clusters.take().unwrap().zeroed, "the flush failed");
        clusters.give_back_zeroed(1, false);
        clusters.flush_begins();
        assert!(!clusters.take().unwrap().zeroed);
        clusters.give_back(1);
        clusters.flush_ends(true);
        assert!(!clusters.take().unwrap().zeroed, "used again during the flush");
        clusters.give_back_zeroed(1, false);
        clusters.flush_begins();
        clusters.flush_ends(true);
        assert!(clusters.take().unwrap().zeroed);
    }

    #[test]
    #[should_panic(expected = "cluster 3 is freed twice")]
    fn a_cluster_cannot_be_freed_twice() {
        let mut clusters = Clusters::new(10, 3);
        let cluster = clusters.take().unwrap().cluster;
        clusters.give_back(cluster);
        clusters.give_back(cluster);
    }

    #[test]
    fn page_zero_is_for_roots_only() {
        let mut pages = Pages::from_used(Bits::new(4));
        assert_eq!(pages.take_for_extents(), Some(1));
        assert_eq!(pages.take(), Some(0));
        assert_eq!(pages.take_for_extents(), Some(2));
        pages.give_back(0);
        pages.give_back(1);
        assert_eq!(pages.take_for_extents(), Some(1));
        assert_eq!(pages.take(), Some(0));
        assert_eq!((pages.take(), pages.take(), pages.free()), (Some(3), None, 0));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn takes_the_lowest_free_one_like_a_set(ops in prop::collection::vec((any::<bool>(), 0u32..40), 0..200)) {
            let mut clusters = Clusters::new(40, 2);
            let mut free: std::collections::BTreeSet<u32> = (2..40).collect();
            for (take, n) in ops {
                if take {
                    prop_assert_eq!(clusters.take().map(|t| t.cluster), free.pop_first());
                } else if n >= 2 && free.insert(n) {
                    clusters.give_back(n);
                }
                prop_assert_eq!(clusters.free() as usize, free.len());
            }
        }
    }
}
