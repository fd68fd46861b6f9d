//! Space for metadata: who may take a free page, and the growth of the metadata.
//!
//! Growth: take clusters → zero both copies of the new segments → flush → write the directory → flush → the pages are free.
//! Release: withdraw the pages of an unused segment → write the directory → flush → the clusters are free.
//!
//! *Invariants.* The store keeps enough pages free for the next checkpoint and for a deletion. The directory
//! changes only under `super_lock`. Spare clusters come from the end of the device, far from the metadata region.
//!
//! *Failures.* If the directory cannot be written, the pages and clusters of the change stay unavailable until its next write.

use super::{IN_FLIGHT, LoadedStore, StoreState};
use crate::{
    alloc::Pages,
    error::Error,
    injected::{self, Bug},
    sync::all,
};
use blobstore_format::{
    Bits, Geometry,
    directory::{ABSENT, Directory, Pair, SEGMENTS_PER_PAGE, is_fixed, offsets_in, pages_of, runs_of},
};
use std::collections::BTreeSet;

/// Maximum number of segments that a growth adds ahead of need, and that stay after a deletion.
const AHEAD_MAX: usize = 16;

/// The directory, and its changes that are not durable yet.
#[derive(Default)]
pub(crate) struct Segments {
    pub(crate) directory: Directory,
    /// Clusters that are allocated only in memory, for future segments.
    pub(crate) spare: Vec<u32>,
    /// Pages of the directory that must be written.
    pub(crate) changed: BTreeSet<usize>,
    added: Vec<usize>,
    released: Vec<u32>,
}

impl Segments {
    pub(crate) fn new(directory: Directory) -> Self {
        Self { directory, ..Self::default() }
    }

    fn set(&mut self, segment: usize, pair: Pair) -> Pair {
        self.changed.insert(segment / SEGMENTS_PER_PAGE);
        self.directory.set(segment, pair)
    }

    fn ahead(&self) -> usize {
        (self.directory.clusters().len() / 4).min(AHEAD_MAX)
    }
}

/// What metadata pages are taken for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// More metadata.
    Growth,
    /// A replacement of pages that are freed afterwards. It may use the pages that are kept for deletions.
    Replacement,
}

/// Returns the allocator of a store in which these pages are used.
pub(crate) fn existing_pages(directory: &Directory, geometry: &Geometry, used: &Bits) -> Pages {
    let mut pages = Pages::from_used(Bits::new(0));
    directory.segments().for_each(|segment| pages.add(pages_of(segment, geometry)));
    for page in used.iter() {
        pages.remove(page..page + 1);
    }
    pages
}

impl StoreState {
    /// Takes or returns spare clusters until there are as many as the directory should have, or none is free.
    pub(crate) fn refill_spare_clusters(&mut self) {
        let wanted = self.segments.directory.spare_clusters(&self.geometry) as usize;
        let spare = &mut self.segments.spare;
        spare.drain(wanted.min(spare.len())..).for_each(|cluster| self.clusters.give_back(cluster));
        spare.extend(self.clusters.take_highest(wanted - spare.len()));
    }

    /// Number of spare clusters that a full disk could not provide. The next load or change of the directory takes them
    /// from the clusters that have been freed since, so those are not reported as free.
    pub(super) fn missing_spare_clusters(&self) -> u32 {
        self.segments.directory.spare_clusters(&self.geometry).saturating_sub(self.segments.spare.len() as u32)
    }

    fn take_pair(&mut self, needs_first: bool) -> Option<Pair> {
        let spare = &mut self.segments.spare;
        let needed = 1 + usize::from(needs_first);
        spare.extend(self.clusters.take_highest(needed.saturating_sub(spare.len())));
        (spare.len() >= needed).then(|| [if needs_first { spare.remove(0) } else { 0 }, spare.pop().unwrap_or(0)])
    }

    /// Takes the clusters for a segment, and extends the directory so that it can list the segment.
    fn take_segment(&mut self, segment: usize, geometry: &Geometry) -> Option<Pair> {
        while segment >= self.segments.directory.capacity() {
            let pair = self.segments.directory.can_extend(geometry).then(|| self.take_pair(true))??;
            let next = self.segments.directory.pages().len();
            self.segments.directory.set_next(pair);
            self.segments.changed.extend([next - 1, next]);
        }
        self.take_pair(!is_fixed(segment, geometry))
    }
}

impl LoadedStore {
    /// Number of free pages that taking `count` pages requires.
    fn pages_required(&self, count: usize, purpose: Purpose) -> usize {
        let longest = || self.state.borrow().blobs.values().map(|blob| blob.state.borrow().chain.len()).max();
        // A merged chain is as long as two chains, and must itself be replaceable.
        let for_deletion = if purpose == Purpose::Growth { 4 * longest().unwrap_or(0) } else { 0 };
        count + self.pages_set_aside() + for_deletion
    }

    /// Whether `count` pages may be taken now.
    pub(crate) fn has_pages(&self, count: usize, purpose: Purpose) -> bool {
        count == 0 || self.state.borrow().pages.free() as usize >= self.pages_required(count, purpose)
    }

    /// Waits until `count` pages may be taken. That holds until the caller's next await.
    ///
    /// Errors: [`Error::NoSpace`] if the metadata cannot grow enough.
    pub(crate) async fn ensure_pages(&self, count: usize, purpose: Purpose) -> Result<(), Error> {
        while !self.has_pages(count, purpose) {
            self.grow_metadata(count, purpose).await?;
        }
        Ok(())
    }

    /// Grows the metadata once, unless `count` pages may be taken. Concurrent requests may take the new pages.
    pub(crate) async fn grow_metadata(&self, count: usize, purpose: Purpose) -> Result<(), Error> {
        let geometry = self.geometry();
        self.mark_dirty().await?;
        let _guard = self.super_lock.lock().await;
        let missing = self.pages_required(count, purpose).saturating_sub(self.state.borrow().pages.free() as usize);
        if !self.state.borrow().segments.added.is_empty() {
            Box::pin(self.write_directory()).await?;
        } else if missing > 0 {
            let ahead = self.state.borrow().segments.ahead();
            Box::pin(self.add_segments(missing.div_ceil(geometry.pages_per_cluster() as usize) + ahead)).await?;
            Box::pin(self.write_directory()).await?;
        }
        Ok(())
    }

    /// Zeroes at least one and at most `count` of the lowest absent segments, and enters them in the directory in memory.
    pub(super) async fn add_segments(&self, count: usize) -> Result<(), Error> {
        let geometry = self.geometry();
        let taken: Vec<(usize, Pair)> = {
            let mut state = self.state.borrow_mut();
            let absent: Vec<usize> = (0..).filter(|n| state.segments.directory.get(*n) == ABSENT).take(count).collect();
            let allowed = absent
                .into_iter()
                .filter(|n| *n == 0 || is_fixed(*n, &geometry) || !injected::is(Bug::NoMetadataGrowth));
            allowed.map_while(|n| Some((n, state.take_segment(n, &geometry)?))).collect()
        };
        if taken.is_empty() {
            return Err(Error::NoSpace("no cluster is free for metadata"));
        }
        let runs = taken.iter().flat_map(|(segment, pair)| runs_of(*segment, &geometry).map(|run| (run, *pair)));
        let writes = runs.filter(|_| !injected::is(Bug::StaleMetadata)).map(|(run, pair)| {
            let len = run.len() as u64 * u64::from(geometry.md_page_size);
            self.zero_copies(offsets_in(pair, run.start, &geometry), len)
        });
        let zeroed = all(IN_FLIGHT, writes).await.and(self.flush().await);
        let segments = &mut self.state.borrow_mut().segments;
        for (segment, pair) in taken {
            if zeroed.is_ok() {
                segments.set(segment, pair);
                segments.added.push(segment);
            } else {
                segments.spare.extend(pair.into_iter().filter(|cluster| *cluster != 0));
            }
        }
        zeroed
    }

    /// Makes the changed pages of the directory durable, except for the one in the super block.
    async fn write_directory_tail(&self) -> Result<(), Error> {
        // A page is written before the one that names it.
        let changed: Vec<usize> = self.state.borrow().segments.changed.range(1..).rev().copied().collect();
        for page in changed {
            let copies = {
                let StoreState { segments: Segments { directory, .. }, geometry, .. } = &*self.state.borrow();
                (directory.own_offsets(page, geometry), directory.pages()[page].emit())
            };
            self.replace_copies(vec![copies]).await?;
            self.flush().await?;
        }
        Ok(())
    }

    /// Makes the directory durable, and then the space of its changes available.
    pub(crate) async fn write_directory(&self) -> Result<(), Error> {
        self.write_directory_tail().await?;
        if self.state.borrow().segments.changed.contains(&0) {
            let mut super_block = self.state.borrow().super_block.clone();
            super_block.directory = self.state.borrow().segments.directory.pages()[0].clone();
            self.write_super(&super_block).await?;
            self.flush().await?;
            self.state.borrow_mut().super_block = super_block;
        }
        let state = &mut *self.state.borrow_mut();
        state.segments.changed.clear();
        state.segments.added.drain(..).for_each(|segment| state.pages.add(pages_of(segment, &state.geometry)));
        state.segments.spare.append(&mut state.segments.released);
        state.refill_spare_clusters();
        Ok(())
    }

    /// Frees the clusters of unused segments after a deletion, so that loads do not read them.
    pub(crate) async fn release_segments(&self) {
        let _guard = self.super_lock.lock().await;
        let required = self.pages_required(0, Purpose::Growth);
        {
            let state = &mut *self.state.borrow_mut();
            let present: Vec<usize> = state.segments.directory.segments().rev().collect();
            for segment in present {
                let pages = pages_of(segment, &state.geometry);
                let is_surplus = state.pages.free() as usize >= required + (2 + state.segments.ahead()) * pages.len();
                if is_surplus && state.pages.remove(pages) {
                    let pair = state.segments.set(segment, ABSENT);
                    state.segments.released.extend(pair.into_iter().filter(|cluster| *cluster != 0));
                }
            }
        }
        if let Err(error) = self.write_directory().await {
            tracing::warn!(%error, "failed to free unused metadata pages; the next deletion will free them");
        }
    }
}
