//! Finds and rewrites the damaged copies of the super block, the directory and the metadata pages of a loaded store.
//!
//! The search takes no lock, so it may see a page that is being written. A repair therefore has this sequence: pause the
//! writes of metadata → flush → read both copies again → write the damaged one → flush.
//!
//! *Invariants.* A repair writes only the content that a load would choose, and never to the copy that has that content.
//!
//! *Failures.* A page that cannot be repaired is counted and left as it is.

use super::{LoadedStore, Store, read_tolerantly};
use crate::error::Error;
use blobstore_format::{
    PAGE_SIZE,
    copies::{Condition, choose},
    directory::runs_of,
};

/// The result of [`Store::scrub_metadata`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Scrubbed {
    /// Number of pages of which one copy was rewritten from the other.
    pub repaired_pages: u64,
    /// Number of pages in use that have no intact copy, two different intact ones, or one that cannot be rewritten.
    pub damaged_pages: u64,
}

#[derive(Clone, Copy)]
enum Page {
    /// A page of the directory. The first one is the super block.
    Directory(usize),
    Metadata(u32),
}

fn is_healthy(copies: [&[u8]; 2]) -> bool {
    copies[0] == copies[1] && Condition::of(copies[0]) != Condition::Corrupt
}

/// Returns the index of the copy from which the other one may be rewritten.
fn repair_source(copies: [&[u8]; 2], is_used: bool) -> Option<usize> {
    let source = choose(copies);
    let condition = Condition::of(copies[source]);
    (condition < Condition::of(copies[1 - source]) && (condition == Condition::Intact || !is_used)).then_some(source)
}

impl Store {
    /// Reads both copies of the metadata, one request at a time, and repairs each from the other. I/O continues meanwhile.
    pub async fn scrub_metadata(&self) -> Result<Scrubbed, Error> {
        let inner = &*self.inner;
        let geometry = inner.geometry();
        let mut report = Scrubbed::default();
        let directory = inner.state.borrow().segments.directory.clone();
        for page in 0..directory.pages().len() {
            inner.scrub_run(&[Page::Directory(page)], &mut report).await?;
        }
        for run in directory.segments().flat_map(|segment| runs_of(segment, &geometry)) {
            let pages: Vec<Page> = run.map(Page::Metadata).collect();
            inner.scrub_run(&pages, &mut report).await?;
        }
        Ok(report)
    }
}

impl LoadedStore {
    /// Returns the byte offsets of a page's copies, or `None` if the disk may not have the page.
    fn scrub_offsets(&self, page: Page) -> Option<[u64; 2]> {
        let state = self.state.borrow();
        let directory = &state.segments.directory;
        match page {
            Page::Directory(index) if index > 0 && state.segments.changed.contains(&index) => None,
            Page::Directory(index) => Some(directory.own_offsets(index, &state.geometry)),
            Page::Metadata(index) => directory.offsets(index, &state.geometry),
        }
    }

    /// Scrubs adjacent pages. An unload waits only for this step.
    async fn scrub_run(&self, pages: &[Page], report: &mut Scrubbed) -> Result<(), Error> {
        let _operation = self.begin(&[])?;
        let Some(offsets) = pages.first().and_then(|page| self.scrub_offsets(*page)) else { return Ok(()) };
        let size = self.geometry().md_page_size as usize;
        let len = (pages.len() * size) as u64;
        let first = read_tolerantly(&*self.device, offsets[0], len).await?;
        let second = read_tolerantly(&*self.device, offsets[1], len).await?;
        for (page, (first, second)) in pages.iter().zip(first.chunks_exact(size).zip(second.chunks_exact(size))) {
            if !is_healthy([&first[..PAGE_SIZE], &second[..PAGE_SIZE]]) {
                self.repair_page(*page, report).await?;
            }
        }
        Ok(())
    }

    async fn repair_page(&self, page: Page, report: &mut Scrubbed) -> Result<(), Error> {
        // The lock keeps the page's clusters from being released and given to a volume.
        let _directory = self.super_lock.lock().await;
        let _paused = self.copies.pause().await;
        let Some(offsets) = self.scrub_offsets(page) else { return Ok(()) };
        if offsets.iter().any(|offset| self.copies.is_retired(*offset)) {
            return Ok(());
        }
        self.flush().await?;
        let size = u64::from(self.geometry().md_page_size);
        let first = read_tolerantly(&*self.device, offsets[0], size).await?;
        let second = read_tolerantly(&*self.device, offsets[1], size).await?;
        let copies = [&first[..PAGE_SIZE], &second[..PAGE_SIZE]];
        let is_used = match page {
            Page::Directory(_) => true,
            Page::Metadata(index) => self.state.borrow().pages.used().get(index),
        };
        if let Some(source) = repair_source(copies, is_used).filter(|source| self.copies.is_usable(offsets[*source]))
            && self.write_copy(offsets[1 - source], copies[source]).await.is_ok()
        {
            self.flush().await?;
            report.repaired_pages += 1;
        } else if is_used && !is_healthy(copies) {
            report.damaged_pages += 1;
        }
        Ok(())
    }
}
