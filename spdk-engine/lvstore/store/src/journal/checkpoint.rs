//! Checkpoints: writing the journal's changes to the extent pages, so that its records are no longer needed.
//!
//! Sequence: choose the new tail → for each batch of changed extent pages: (encode them → write the journal, flush → write
//! the pages, and commit the chains that get new ones) → flush → write the new tail → flush. I/O continues meanwhile, so a
//! page may also contain changes after the new tail.
//!
//! The later a checkpoint starts, the more records share the write of a page, but the longer a snapshot or a recovery waits
//! for it. More than one batch therefore accumulates only on a device that keeps completing many first writes.
//!
//! *Invariants.* An extent page contains only changes whose record and data are durable. A crash before the last flush
//! repeats the records, which has no further effect.
//!
//! *Failures.* A failed checkpoint leaves the records in the journal, and the next one repeats it.

use super::Journal;
use crate::{
    blob::{Blob, extent_page},
    error::Error,
    injected::{self, Bug},
    store::{IN_FLIGHT, LoadedStore, Purpose},
    sync::all,
    types::BlobId,
};
use blobstore_format::MdPage;
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

/// Number of changed extent pages from which a checkpoint is due. They describe 2 TiB. At twice as many, changes wait for it.
const DIRTY_PAGES_DUE: usize = 32_768;
/// The same for the number of runs of adjacent pages, each of which needs its own writes. Random changes of `n` adjacent
/// pages form at most about `n` / 4 runs.
const RUNS_DUE: usize = 6144;
/// Maximum number of extent pages that a checkpoint holds in memory.
const BATCH_PAGES: usize = 2048;
/// The range of the number of free pages that maintenance provides ahead of need.
const PAGES_AHEAD: RangeInclusive<usize> = 128..=2048;
/// A lower bound of the number of extent pages that one page of a chain lists.
const EXTENT_PAGES_PER_CHAIN_PAGE: usize = 500;

/// The extent pages that lack changes.
#[derive(Default)]
pub(super) struct Dirty {
    /// The head of the log after the last change of each blob's chunks.
    chunks: BTreeMap<(BlobId, usize), u64>,
    /// The chunks among them that have no extent page yet.
    unplaced: BTreeMap<BlobId, BTreeSet<usize>>,
    /// The pages of the other chunks.
    placed: Runs,
}

/// A set of page indices, and the number of runs of consecutive ones.
#[derive(Default)]
struct Runs {
    pages: BTreeSet<u32>,
    count: usize,
}

impl Runs {
    /// Adds a page, unless it is 0, which stands for none.
    fn insert(&mut self, page: u32) {
        if page != 0 && self.pages.insert(page) {
            let neighbors = self.pages.range(page - 1..=page.saturating_add(1)).count() - 1;
            self.count = self.count + 1 - neighbors;
        }
    }
}

impl Dirty {
    pub(super) fn mark(&mut self, blob: &Blob, chunk: usize, head: u64) {
        if self.chunks.insert((blob.id, chunk), head).is_none() {
            match blob.extent_page_of(chunk) {
                0 => self.unplaced.entry(blob.id).or_default().extend([chunk]),
                page => self.placed.insert(page),
            }
        }
    }

    /// The work of a checkpoint, in multiples of the amount at which it is due.
    fn backlog(&self) -> usize {
        (self.chunks.len() / DIRTY_PAGES_DUE).max(self.placed.count / RUNS_DUE)
    }

    fn has(&self, blob: BlobId) -> bool {
        self.chunks.range((blob, 0)..=(blob, usize::MAX)).next().is_some()
    }
}

impl Journal {
    pub(super) fn is_full(&self) -> bool {
        !self.log.borrow().has_room() || self.dirty.borrow().backlog() >= 2
    }

    pub(super) fn wants_checkpoint(&self) -> bool {
        self.log.borrow().is_half_full() || self.dirty.borrow().backlog() >= 1
    }

    /// Whether the records since the previous call are too few to justify the number of changed pages.
    pub(super) fn has_slowed_down(&self) -> bool {
        let records = self.head().saturating_sub(self.sampled_head.replace(self.head()));
        self.dirty.borrow().chunks.len() >= BATCH_PAGES.max(2 * records as usize)
    }

    /// Number of further pages that the next checkpoint needs after a change of this chunk.
    pub(super) fn pages_to_place(&self, blob: &Blob, chunk: usize) -> usize {
        if blob.extent_page_of(chunk) != 0 {
            return 0;
        }
        match self.dirty.borrow().unplaced.get(&blob.id) {
            Some(chunks) => usize::from(!chunks.contains(&chunk)),
            None => 1 + chain_pages(blob),
        }
    }

    /// Records that recovery has changed an entry.
    pub(crate) fn mark_replayed(&self, blob: &Blob, chunk: usize) {
        self.dirty.borrow_mut().mark(blob, chunk, self.log.borrow().head());
    }
}

/// The most pages that a commit with additional extent pages can need for the blob's chain. The growth of the chain
/// counts twice, because a checkpoint that lengthens it must leave enough for the changes that were made meanwhile.
fn chain_pages(blob: &Blob) -> usize {
    let state = blob.state.borrow();
    let growth = 1 + state.extent_pages.len() / EXTENT_PAGES_PER_CHAIN_PAGE;
    state.chain.len().saturating_sub(1) + 2 * growth
}

impl LoadedStore {
    /// Number of free metadata pages that the next checkpoint may need.
    pub(crate) fn pages_set_aside(&self) -> usize {
        let dirty = self.journal.dirty.borrow();
        let needed = |(id, chunks): (&BlobId, &BTreeSet<usize>)| Some(chunks.len() + chain_pages(&*self.blob(*id)?));
        dirty.unplaced.iter().filter_map(needed).sum()
    }

    /// Returns the number of pages that should be free, if scattered first writes are about to use up the free ones. They
    /// would otherwise all wait for the flushes of a growth of the metadata.
    pub(super) fn pages_wanted_ahead(&self) -> Option<usize> {
        let recent: usize = self.journal.dirty.borrow().unplaced.values().map(BTreeSet::len).sum();
        // The write that uses a page also needs a cluster, so a disk that is almost full needs few pages.
        let wanted = recent.min(*PAGES_AHEAD.end()).min(self.state.borrow().clusters.free() as usize / 16);
        (PAGES_AHEAD.contains(&wanted) && !self.has_pages(wanted / 2, Purpose::Growth)).then_some(wanted)
    }

    /// Waits for the running checkpoint, and makes another one only if the journal is still full.
    pub(super) async fn make_room(&self) -> Result<(), Error> {
        drop(self.journal.checkpointing.lock().await);
        if self.journal.is_full() { self.checkpoint().await } else { Ok(()) }
    }

    /// Makes a checkpoint if the journal has records of this blob.
    pub(crate) async fn checkpoint_of(&self, blob: &Blob) -> Result<(), Error> {
        let has_records = self.journal.dirty.borrow().has(blob.id);
        if has_records { self.checkpoint().await } else { Ok(()) }
    }

    /// Removes all records that have been appended from the journal. The caller must not hold a blob's `md` mutex.
    pub(crate) async fn checkpoint(&self) -> Result<(), Error> {
        self.checkpoint_in_batches(BATCH_PAGES).await
    }

    /// Like [`Self::checkpoint`], with batches of at most `batch_pages` pages.
    pub(crate) async fn checkpoint_in_batches(&self, batch_pages: usize) -> Result<(), Error> {
        let wanted = self.journal.log.borrow().head();
        let _one_at_a_time = self.journal.checkpointing.lock().await;
        if self.journal.log.borrow().durable.tail < wanted {
            self.journal.resolve(wanted).await;
            self.write_checkpoint(batch_pages).await?;
        }
        let tail = self.journal.log.borrow().durable.tail;
        let Dirty { chunks, placed, .. } = &mut *self.journal.dirty.borrow_mut();
        chunks.retain(|_, head| *head > tail);
        *placed = Runs::default();
        let pages = chunks.keys().filter_map(|(id, chunk)| Some(self.blob(*id)?.extent_page_of(*chunk)));
        pages.for_each(|page| placed.insert(page));
        Ok(())
    }

    async fn write_checkpoint(&self, batch_pages: usize) -> Result<(), Error> {
        // The map lacks the changes of pending records.
        let tail = self.journal.log.borrow().first_pending();
        let mut chunks: Vec<(BlobId, usize)> = self.journal.dirty.borrow().chunks.keys().copied().collect();
        // Pages that are adjacent on the disk share a write if they are in the same batch.
        chunks.sort_by_cached_key(|(id, chunk)| (*id, self.blob(*id).map(|blob| blob.extent_page_of(*chunk))));
        for batch in chunks.chunks(batch_pages) {
            self.write_batch(batch).await?;
        }
        self.flush().await?;
        self.journal.log.borrow_mut().advance_tail(tail);
        self.write_journal(|written| written.tail >= tail).await?;
        self.flush().await
    }

    async fn write_batch(&self, chunks: &[(BlobId, usize)]) -> Result<(), Error> {
        let mut pages: BTreeMap<BlobId, Vec<(usize, MdPage)>> = BTreeMap::new();
        for (id, chunk) in chunks {
            let blob = self.blob(*id).ok_or_else(|| Error::NotFound(format!("the blob {id} of the journal")))?;
            pages.entry(*id).or_default().push((*chunk, extent_page(*id, &blob.map.table(), *chunk)));
        }
        self.sync_journal().await?;
        if !injected::is(Bug::CheckpointBeforeData) {
            self.flush().await?;
        }
        all(IN_FLIGHT, pages.into_iter().map(|(id, pages)| self.write_dirty_pages(id, pages))).await
    }

    async fn write_dirty_pages(&self, id: BlobId, pages: Vec<(usize, MdPage)>) -> Result<(), Error> {
        let Some(blob) = self.blob(id) else { return Ok(()) };
        let _md = blob.md.lock().await;
        let (known, new): (Vec<_>, Vec<_>) = pages.into_iter().partition(|(chunk, _)| blob.extent_page_of(*chunk) != 0);
        let known: Vec<_> = known.into_iter().map(|(chunk, page)| (blob.extent_page_of(chunk), page)).collect();
        self.write_pages(&known).await?;
        blob.in_checkpoint.set(true);
        let placed = self.place_pages(&blob, new).await;
        blob.in_checkpoint.set(false);
        placed.map_err(|failed| failed.error)?;
        let unplaced = &mut self.journal.dirty.borrow_mut().unplaced;
        if let Some(chunks) = unplaced.get_mut(&id) {
            chunks.retain(|chunk| blob.extent_page_of(*chunk) == 0);
        }
        unplaced.retain(|_, chunks| !chunks.is_empty());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_starts_extends_or_joins_runs() {
        let mut runs = Runs::default();
        for (page, count) in [(0, 0), (1, 1), (4, 2), (4, 2), (2, 2), (3, 1), (u32::MAX, 2)] {
            runs.insert(page);
            assert_eq!(runs.count, count, "page {page}");
        }
    }
}
