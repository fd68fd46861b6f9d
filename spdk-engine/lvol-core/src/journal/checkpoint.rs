//! Checkpoints: writing the journal's changes to the extent pages, so that its records are no longer needed.
//!
//! Sequence: encode the changed extent pages at one moment → write the journal, flush → write the pages, and commit the
//! chains that get new ones → flush → write the new tail → flush. I/O continues meanwhile.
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
    store::{IN_FLIGHT, Inner},
    sync::all,
    types::BlobId,
};
use blobstore_format::MdPage;
use std::collections::{BTreeMap, BTreeSet};

/// Number of changed extent pages from which a checkpoint is due. At twice as many, changes wait for it. A checkpoint
/// holds all of them in memory.
const DIRTY_PAGES_DUE: usize = 2048;
/// A lower bound of the number of extent pages that one page of a chain lists.
const EXTENT_PAGES_PER_CHAIN_PAGE: usize = 500;

/// The extent pages that lack changes.
#[derive(Default)]
pub(super) struct Dirty {
    /// The head of the log after the last change of each blob's chunks.
    chunks: BTreeMap<(BlobId, usize), u64>,
    /// The chunks among them that have no extent page yet.
    unplaced: BTreeMap<BlobId, BTreeSet<usize>>,
}

impl Dirty {
    pub(super) fn mark(&mut self, blob: &Blob, chunk: usize, head: u64) {
        if self.chunks.insert((blob.id, chunk), head).is_none() && blob.extent_page_of(chunk) == 0 {
            self.unplaced.entry(blob.id).or_default().insert(chunk);
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.chunks.len() >= 2 * DIRTY_PAGES_DUE
    }

    fn has(&self, blob: BlobId) -> bool {
        self.chunks.range((blob, 0)..=(blob, usize::MAX)).next().is_some()
    }
}

impl Journal {
    pub(super) fn wants_checkpoint(&self) -> bool {
        self.log.borrow().is_half_full() || self.dirty.borrow().chunks.len() >= DIRTY_PAGES_DUE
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

impl Inner {
    /// Number of free metadata pages that the next checkpoint may need.
    pub(crate) fn pages_set_aside(&self, journal: &Journal) -> usize {
        let dirty = journal.dirty.borrow();
        let needed = |(id, chunks): (&BlobId, &BTreeSet<usize>)| Some(chunks.len() + chain_pages(&*self.blob(*id)?));
        dirty.unplaced.iter().filter_map(needed).sum()
    }

    /// Makes a checkpoint if the journal has records of this blob.
    pub(crate) async fn checkpoint_of(&self, blob: &Blob) -> Result<(), Error> {
        let has_records = self.journal.as_ref().is_some_and(|journal| journal.dirty.borrow().has(blob.id));
        if has_records { self.checkpoint().await } else { Ok(()) }
    }

    /// Removes all records that have been appended from the journal. The caller must not hold a blob's `md` mutex.
    pub(crate) async fn checkpoint(&self) -> Result<(), Error> {
        let Some(journal) = &self.journal else { return Ok(()) };
        let wanted = journal.log.borrow().head();
        let _one_at_a_time = journal.checkpointing.lock().await;
        if journal.log.borrow().durable.tail < wanted {
            journal.resolve(wanted).await;
            self.write_checkpoint(journal).await?;
        }
        let tail = journal.log.borrow().durable.tail;
        journal.dirty.borrow_mut().chunks.retain(|_, head| *head > tail);
        Ok(())
    }

    async fn write_checkpoint(&self, journal: &Journal) -> Result<(), Error> {
        // The map lacks the changes of pending records.
        let tail = journal.log.borrow().first_pending();
        let mut pages: BTreeMap<BlobId, Vec<(usize, MdPage)>> = BTreeMap::new();
        for (id, chunk) in journal.dirty.borrow().chunks.keys() {
            let blob = self.blob(*id).ok_or_else(|| Error::NotFound(format!("the blob {id} of the journal")))?;
            pages.entry(*id).or_default().push((*chunk, extent_page(*id, &blob.map.table(), *chunk)));
        }
        self.sync_journal(journal).await?;
        if !injected::is(Bug::CheckpointBeforeData) {
            self.flush().await?;
        }
        all(IN_FLIGHT, pages.into_iter().map(|(id, pages)| self.write_dirty_pages(journal, id, pages))).await?;
        self.flush().await?;
        journal.log.borrow_mut().advance_tail(tail);
        self.write_journal(journal, |written| written.tail >= tail).await?;
        self.flush().await
    }

    async fn write_dirty_pages(&self, journal: &Journal, id: BlobId, pages: Vec<(usize, MdPage)>) -> Result<(), Error> {
        let Some(blob) = self.blob(id) else { return Ok(()) };
        let _md = blob.md.lock().await;
        let (known, new): (Vec<_>, Vec<_>) = pages.into_iter().partition(|(chunk, _)| blob.extent_page_of(*chunk) != 0);
        let known: Vec<_> = known.into_iter().map(|(chunk, page)| (blob.extent_page_of(chunk), page)).collect();
        self.write_pages(&known).await?;
        blob.in_checkpoint.set(true);
        let placed = self.place_pages(&blob, new).await;
        blob.in_checkpoint.set(false);
        placed.map_err(|failed| failed.error)?;
        let unplaced = &mut journal.dirty.borrow_mut().unplaced;
        if let Some(chunks) = unplaced.get_mut(&id) {
            chunks.retain(|chunk| blob.extent_page_of(*chunk) == 0);
        }
        unplaced.retain(|_, chunks| !chunks.is_empty());
        Ok(())
    }
}
