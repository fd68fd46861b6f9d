//! Writes the two copies of a page.
//!
//! A page is replaced in two steps: one copy → flush → the other copy. The caller must flush before it relies on the new
//! version or replaces it again. One copy is therefore intact and durable at every moment.
//!
//! *Failures.* A copy that the drive keeps failing to write is *retired*: the super block lists it, so that no load trusts
//! its old content, and the page continues with one copy. Each load tries to write it again.

use super::{IN_FLIGHT, LoadedStore, write_zero_bytes};
use crate::{
    device::DeviceError,
    error::Error,
    injected::{self, Bug},
    sync::{Closed, Gate, LocalGuard, LocalMutex, all},
};
use blobstore_format::{SuperBlock, superblock::RETIRED_MAX};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
};

/// Number of failed writes after which a copy is retired.
const ATTEMPTS: usize = 3;
/// Maximum number of adjacent pages in one write.
const RUN_PAGES_MAX: usize = 32;
const FAILED: Result<(), Error> = Err(Error::Device(DeviceError::Io));

/// The byte offsets of a page's copies, and its new content.
pub(super) type Replacement = ([u64; 2], Vec<u8>);

/// The copies that cannot be relied on, by byte offset.
#[derive(Default)]
pub(crate) struct Copies {
    /// The last write of these has failed. Such a copy is replaced before the other one.
    suspect: RefCell<BTreeSet<u64>>,
    /// The super block on disk lists these. They are not written.
    retired: RefCell<Vec<u64>>,
    /// The super block that was last sent to the disk. A store that is being formatted has none.
    super_block: RefCell<Option<SuperBlock>>,
    /// Held while the super block is written. No other lock is taken under it.
    writing: LocalMutex,
    /// The writes of metadata pages and directory pages in flight.
    page_writes: Gate,
}

impl Copies {
    /// Records the super block that is on the disk.
    pub(crate) fn loaded(&self, super_block: &SuperBlock) {
        self.retired.replace(super_block.retired.clone());
        self.super_block.replace(Some(super_block.clone()));
    }

    pub(crate) fn is_retired(&self, offset: u64) -> bool {
        self.retired.borrow().contains(&offset)
    }

    /// Waits for the writes of metadata pages, the directory and the super block, and blocks further ones.
    pub(super) async fn pause(&self) -> (Closed<'_>, LocalGuard<'_>) {
        // The write of a page may need the super block, to retire a copy.
        let closed = self.page_writes.close().await;
        (closed, self.writing.lock().await)
    }

    pub(super) fn is_usable(&self, offset: u64) -> bool {
        !self.is_retired(offset) && !self.suspect.borrow().contains(&offset)
    }

    fn in_order(&self, [first, second]: [u64; 2]) -> [u64; 2] {
        if self.is_usable(second) { [first, second] } else { [second, first] }
    }
}

impl LoadedStore {
    /// Writes one copy of a page, padded to the page size.
    pub(super) async fn write_copy(&self, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        let mut padded = bytes.to_vec();
        padded.resize(self.geometry().md_page_size as usize, 0);
        let mut written = FAILED;
        for _ in 0..ATTEMPTS {
            self.check_not_failed()?;
            written = self.device.write(offset, &padded).await.map_err(Error::from);
            if written != FAILED {
                break;
            }
        }
        let mut suspect = self.copies.suspect.borrow_mut();
        suspect.remove(&offset);
        suspect.extend(written.is_err().then_some(offset));
        written
    }

    /// Writes the copy at `offset`, or retires it if the `other` one can stand in for it.
    async fn write_or_retire(&self, offset: u64, other: u64, bytes: &[u8]) -> Result<(), Error> {
        if self.copies.is_retired(offset) {
            return Ok(());
        }
        let written = self.write_copy(offset, bytes).await;
        if written == FAILED && self.copies.is_usable(other) { Box::pin(self.retire(offset)).await } else { written }
    }

    async fn retire(&self, offset: u64) -> Result<(), Error> {
        let _writing = self.copies.writing.lock().await;
        if self.copies.is_retired(offset) {
            return Ok(());
        }
        let retired = [&self.copies.retired.borrow()[..], &[offset]].concat();
        self.store_super(retired).await?;
        tracing::warn!(offset, "the device cannot write a metadata page; the page continues with one copy");
        Ok(())
    }

    /// Replaces the super block.
    pub(crate) async fn write_super(&self, super_block: &SuperBlock) -> Result<(), Error> {
        let _writing = self.copies.writing.lock().await;
        self.copies.super_block.replace(Some(super_block.clone()));
        let retired = self.copies.retired.borrow().clone();
        self.store_super(retired).await
    }

    /// Durably writes the super block with this list of retired copies, to which one of its own may be added.
    async fn store_super(&self, mut retired: Vec<u64>) -> Result<(), Error> {
        self.repeat_failed_flush().await?;
        let own = self.copies.in_order([0, self.geometry().md_page_size.into()]);
        let mut super_block = self.copies.super_block.borrow().clone();
        'both: loop {
            if retired.len() > RETIRED_MAX || own.iter().all(|offset| retired.contains(offset)) {
                return FAILED;
            }
            let Some(super_block) = &mut super_block else { break };
            super_block.retired.clone_from(&retired);
            for offset in own.into_iter().filter(|offset| !super_block.retired.contains(offset)) {
                let written = self.write_copy(offset, &super_block.emit()).await;
                if written == FAILED {
                    retired.push(offset);
                    continue 'both;
                }
                written?;
                self.flush().await?;
            }
            break;
        }
        self.copies.retired.replace(retired);
        Ok(())
    }

    /// Writes the first (0) or the second (1) copy of each page. Adjacent pages share a write, which is repeated page by page
    /// if it fails. A page without a second copy is written alone, because it depends on an atomic write.
    async fn write_one_copy_of_each(&self, pages: &[Replacement], copy: usize) -> Result<(), Error> {
        let size = self.geometry().md_page_size as usize;
        let has_two = |offsets: &[u64; 2]| offsets.iter().all(|at| self.copies.is_usable(*at));
        let runs = pages.chunk_by(|(a, _), (b, _)| a[copy] + size as u64 == b[copy] && has_two(a) && has_two(b));
        let writes = runs.flat_map(|run| run.chunks(RUN_PAGES_MAX)).map(|run| async move {
            if let [(offsets, _), _, ..] = run {
                self.check_not_failed()?;
                let mut joined = Vec::with_capacity(run.len() * size);
                for (index, (_, bytes)) in run.iter().enumerate() {
                    joined.extend_from_slice(bytes);
                    joined.resize((index + 1) * size, 0);
                }
                if self.device.write(offsets[copy], &joined).await.is_ok() {
                    return Ok(());
                }
            }
            all(1, run.iter().map(|(offsets, bytes)| self.write_or_retire(offsets[copy], offsets[1 - copy], bytes)))
                .await
        });
        all(IN_FLIGHT, writes).await
    }

    /// Like [`Self::write_unordered`], for many pages.
    pub(super) async fn write_all_unordered(&self, mut pages: Vec<Replacement>) -> Result<(), Error> {
        let _writing = self.copies.page_writes.enter().await;
        pages.iter_mut().for_each(|(offsets, _)| *offsets = self.copies.in_order(*offsets));
        self.write_one_copy_of_each(&pages, 0).await?;
        self.write_one_copy_of_each(&pages, 1).await
    }

    /// Replaces pages as the module documentation describes.
    pub(super) async fn replace_copies(&self, mut pages: Vec<Replacement>) -> Result<(), Error> {
        let _writing = self.copies.page_writes.enter().await;
        self.repeat_failed_flush().await?;
        pages.iter_mut().for_each(|(offsets, _)| *offsets = self.copies.in_order(*offsets));
        self.write_one_copy_of_each(&pages, 0).await?;
        if pages.is_empty() {
            return Ok(());
        }
        if !injected::is(Bug::BothCopiesAtOnce) {
            self.flush().await?;
        }
        let written = self.write_one_copy_of_each(&pages, 1).await;
        if written.is_err() {
            // The caller may restore the previous version without a flush of its own.
            self.flush().await?;
        }
        written
    }

    /// Writes the copies of a page that a tear cannot harm, without a flush between them.
    pub(crate) async fn write_unordered(&self, offsets: [u64; 2], bytes: &[u8]) -> Result<(), Error> {
        let [first, second] = self.copies.in_order(offsets);
        self.write_or_retire(first, second, bytes).await?;
        self.write_or_retire(second, first, bytes).await
    }

    /// Zeroes both copies of `len` bytes of unused pages.
    pub(super) async fn zero_copies(&self, offsets: [u64; 2], len: u64) -> Result<(), Error> {
        let zeroed = all(2, offsets.map(|offset| write_zero_bytes(&*self.device, offset, len))).await;
        if zeroed != FAILED {
            return zeroed;
        }
        for within in (0..len).step_by(self.geometry().md_page_size as usize) {
            self.write_unordered(offsets.map(|offset| offset + within), &[]).await?;
        }
        Ok(())
    }

    /// Durably zeroes the journal of a clean store.
    pub(crate) async fn zero_journal(&self) -> Result<(), Error> {
        let geometry = self.geometry();
        let size = u64::from(geometry.md_page_size);
        let (offset, len) = geometry.region_bytes(geometry.journal);
        let mut zeroed = write_zero_bytes(&*self.device, offset, len).await;
        if zeroed == FAILED {
            let slots = (0..len / size / 2).map(|slot| offset + 2 * slot * size);
            zeroed = all(IN_FLIGHT, slots.map(|at| self.write_unordered([at, at + size], &[]))).await;
        }
        zeroed?;
        self.flush().await
    }

    /// Durably rewrites the copies that a load has not chosen. Only those that fail are retired afterwards.
    pub(crate) async fn rewrite_copies(&self, copies: &BTreeMap<u64, Vec<u8>>) -> Result<(), Error> {
        if copies.is_empty() && self.copies.retired.borrow().is_empty() {
            return Ok(());
        }
        // A copy that fails becomes suspect, and is retired below.
        let _ = all(IN_FLIGHT, copies.iter().map(|(offset, bytes)| self.write_copy(*offset, bytes))).await;
        self.flush().await?;
        let failed: Vec<u64> = self.copies.suspect.borrow().iter().copied().collect();
        if failed == *self.copies.retired.borrow() { Ok(()) } else { self.store_super(failed).await }
    }
}
