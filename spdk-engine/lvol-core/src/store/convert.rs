//! Converts a journaled store to SPDK's format.
//!
//! Sequence: make every entry plain or a hole, as for an inflate → checkpoint → write the super block with SPDK's
//! version → flush → unload. No step changes the content of a volume, so an interrupted conversion leaves a valid
//! journaled store and can be repeated. The journal's region stays unused.
//!
//! A redundant store first moves its pages into the metadata region, and zeroes the rest of that region, which SPDK scans.

use super::{Inner, Purpose, Store};
use crate::{
    alloc::Pages,
    blob::{Blob, Fill, Fresh, Next, runs},
    error::Error,
    types::CopyProgress,
};
use blobstore_format::{
    Bits, Entry, Geometry,
    superblock::{Region, VERSION},
};
use std::rc::Rc;

/// Number of clusters converted between progress reports.
const STEP: usize = 256;

impl Store {
    /// Converts the store to SPDK's format and unloads it. No reactor may be using its maps. A store that has SPDK's format
    /// is only unloaded. `progress` is called at the start and after each batch.
    ///
    /// Trimmed ranges that hide an ancestor's data need clusters in SPDK's format.
    ///
    /// Errors: [`Error::NoSpace`] if too few clusters are free for that, or the metadata exceeds its region; [`Error::Damaged`] with damaged blobs;
    /// [`Error::ExternalSnapshot`]. After an error the store is closed, and the next load recovers it.
    pub async fn convert_to_spdk(&self, progress: &dyn Fn(CopyProgress)) -> Result<(), Error> {
        self.stop().await?;
        let converted = self.inner.convert(progress).await;
        let closed = self.close().await;
        converted.and(closed)
    }
}

impl Inner {
    async fn convert(&self, progress: &dyn Fn(CopyProgress)) -> Result<(), Error> {
        let Some(journal) = &self.journal else { return Ok(()) };
        if let Some(blob) = self.state.borrow().excluded.values().next() {
            return Err(Error::Damaged(format!("blob {}: {}", blob.report.id, blob.report.reason)));
        }
        let mut blobs: Vec<_> = self.state.borrow().blobs.values().cloned().collect();
        blobs.retain(|blob| !self.is_hidden(&blob.state.borrow().md));
        let mut report = CopyProgress::default();
        let mut plans = Vec::new();
        let mut needed = 0;
        for blob in &blobs {
            self.require_no_marks(blob)?;
            let (holes, partial) = self.entries_to_convert(blob);
            let table = blob.map.table();
            needed += partial.iter().filter(|n| table.get(**n) == 0).count() as u64;
            report.total_clusters += partial.len() as u64;
            plans.push((blob, holes, partial));
        }
        if needed > u64::from(self.state.borrow().clusters.free()) {
            return Err(Error::NoSpace("too few clusters are free for the trimmed ranges"));
        }
        progress(report);
        for (blob, holes, partial) in plans {
            self.log_entries(journal, blob, &holes).await?;
            for step in partial.chunks(STEP) {
                self.allocate(blob, step.iter().copied(), Fill::Shown).await?;
                report.copied_clusters += step.len() as u64;
                progress(report);
            }
        }
        // A conversion that is refused above keeps the checksums. Only a loaded store accepts a deletion.
        let phase = self.phase.replace(super::Phase::Loaded);
        let deleted = self.delete_checksums().await;
        self.phase.set(phase);
        deleted?;
        self.mark_dirty().await?;
        self.checkpoint().await?;
        let pages = if self.geometry().is_redundant() { Some(self.gather_pages(blobs).await?) } else { None };
        let mut super_block = self.state.borrow().super_block.clone();
        super_block.version = VERSION;
        super_block.journal = Region::default();
        let geometry = Geometry::of(&super_block, super_block.size).map_err(|e| Error::Damaged(e.to_string()))?;
        self.write_super(&super_block).await?;
        self.flush().await?;
        let mut state = self.state.borrow_mut();
        state.super_block = super_block;
        state.geometry = geometry;
        state.drop_segments();
        if let Some(pages) = pages {
            state.pages = Pages::from_used(pages);
        }
        Ok(())
    }

    /// Makes the metadata region hold all pages in use and otherwise zeroes. Returns those pages.
    async fn gather_pages(&self, mut blobs: Vec<Rc<Blob>>) -> Result<Bits, Error> {
        const TOO_MANY: Error =
            Error::NoSpace("the lvols need more metadata pages than SPDK's format has on this disk");
        let geometry = self.geometry();
        let is_outside = |page: &u32| *page >= geometry.md_len;
        blobs.push(self.state.borrow().super_blob.clone());
        if blobs.iter().map(|blob| blob.pages().len()).sum::<usize>() > geometry.md_len as usize {
            return Err(TOO_MANY);
        }
        if let Some(blob) = blobs.iter().find(|blob| blob.id.page().as_ref().is_some_and(is_outside)) {
            return Err(Error::NotPermitted(format!(
                "the root page of {:?} is outside the metadata region; delete that lvol",
                blob.name()
            )));
        }
        let mut used = Bits::new(geometry.md_len);
        for blob in blobs {
            if blob.pages().iter().any(is_outside) {
                self.move_pages(&blob, geometry).await?;
            }
            if !blob.pages().into_iter().all(|page| used.set(page)) {
                return Err(TOO_MANY);
            }
        }
        self.copies.require_none_retired()?;
        let mut unused: Vec<u32> = (0..geometry.md_len).filter(|page| !used.get(*page)).collect();
        for (first, count) in runs(&mut unused) {
            let len = u64::from(count) * u64::from(geometry.md_page_size);
            self.device.write_zeroes(geometry.page_offset(first), len).await?;
        }
        self.flush().await?;
        Ok(used)
    }

    /// Rewrites the chain of a blob, and its extent pages outside the metadata region, to the lowest free pages.
    async fn move_pages(&self, blob: &Blob, geometry: Geometry) -> Result<(), Error> {
        let md = blob.state.borrow().md.clone();
        let mut extent_pages = blob.state.borrow().extent_pages.clone();
        let chunks: Vec<usize> = (0..extent_pages.len()).filter(|n| extent_pages[*n] >= geometry.md_len).collect();
        {
            // Without free pages outside the region, the metadata grows into the region's absent segments.
            let pages = &mut self.state.borrow_mut().pages;
            for page in geometry.md_len..pages.used().len() {
                pages.remove(page..page + 1);
            }
        }
        let table = blob.map.table();
        let mut fresh = Fresh::default();
        self.write_extent_pages(blob.id, &table, chunks, Purpose::Replacement, &mut extent_pages, &mut fresh).await?;
        let next = Next { md, table: &table, extent_pages, flush_first: true };
        self.commit(blob, next).await.map_err(|failed| failed.error)
    }

    /// Returns the entries that SPDK's format cannot express: those that can become holes, and those that must be filled.
    fn entries_to_convert(&self, blob: &Blob) -> (Vec<(u64, Entry)>, Vec<u64>) {
        let mut view = blob.map.view();
        let mut holes = Vec::new();
        let mut partial = Vec::new();
        for (n, entry) in blob.map.table().entries(0).filter(|(_, entry)| !entry.fits_spdk()) {
            if entry.cluster() == 0 && view.data_below(n) & entry.zeroes() == 0 {
                holes.push((n, Entry::HOLE));
            } else {
                partial.push(n);
            }
        }
        (holes, partial)
    }
}
