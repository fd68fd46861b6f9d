//! Changes a journaled store to the redundant format while it is in use.
//!
//! Sequence: wait for running operations → pause all I/O → checkpoint → copy the segments in use to free clusters, and write
//! the directory → flush → write the redundant super block, marked clean: second copy, flush, first copy, flush → zero the
//! journal → flush → resume I/O.
//!
//! The write of the first copy is the commit point. The clean mark makes a load ignore the old pages of the journal.
//!
//! *Failures.* An error before the super block changes nothing. A later one stops the store, and the next load finds either
//! format with the same content.

use super::{IN_FLIGHT, Inner, Segments, Store, existing_pages, read_tolerantly, write_zero_bytes};
use crate::{blob::Blob, device::DeviceError, error::Error, journal::Journal, sync::all};
use blobstore_format::{
    Geometry,
    copies::Condition,
    directory::{Directory, DirectoryPage, offsets_in, runs_of},
    superblock::REDUNDANT_VERSION,
};
use std::{cell::RefCell, collections::BTreeSet, rc::Rc};

impl Store {
    /// Changes a journaled store to the redundant format. I/O is paused while the metadata in use is copied, which is 64 MiB
    /// for each TiB of a fully written volume. Does nothing if the store is redundant.
    ///
    /// Errors: [`Error::Invalid`] for SPDK's format or a journal of fewer than 8 pages; [`Error::NoSpace`] if the copies do not
    /// fit; [`Error::Busy`] during another upgrade.
    pub async fn upgrade(&self) -> Result<(), Error> {
        let inner = &*self.inner;
        drop(inner.begin(&[])?);
        let Some(journal) = &inner.journal else {
            return Err(Error::Invalid("an lvstore in SPDK's format cannot be upgraded in place".into()));
        };
        if inner.geometry().is_redundant() {
            return Ok(());
        }
        inner.is_upgrading.set(true);
        drop(inner.operations.close().await);
        let _running = inner.operations.enter_now();
        let result = inner.upgrade(journal).await;
        inner.is_upgrading.set(false);
        result
    }
}

impl Inner {
    async fn upgrade(&self, journal: &Journal) -> Result<(), Error> {
        self.check_loaded()?;
        let geometry = self.geometry().with_redundancy().map_err(|e| Error::Invalid(e.to_string()))?;
        // The second super block replaces a mask, which only a clean store needs.
        self.mark_dirty().await?;
        let blobs: Vec<_> = self.state.borrow().blobs.values().cloned().collect();
        let mut paused = Vec::new();
        for blob in &blobs {
            paused.push(self.quiet(blob).await?);
        }
        self.checkpoint().await?;
        for _ in 0..2 {
            let damaged = self.copy_segments(&geometry).await;
            if damaged.as_ref().is_ok_and(BTreeSet::is_empty) {
                return self.commit_upgrade(journal, geometry).await.inspect_err(|_| self.has_failed.set(true));
            }
            self.state.borrow_mut().drop_segments();
            self.rewrite_from_memory(&damaged?).await?;
        }
        Err(DeviceError::Io.into())
    }

    fn all_blobs(&self) -> Vec<Rc<Blob>> {
        let state = self.state.borrow();
        state.blobs.values().chain([&state.super_blob]).cloned().collect()
    }

    /// Replaces pages that were damaged after the load.
    async fn rewrite_from_memory(&self, damaged: &BTreeSet<u32>) -> Result<(), Error> {
        for blob in self.all_blobs() {
            let table = blob.map.table();
            let chunks: Vec<usize> =
                (0..table.chunk_count()).filter(|n| damaged.contains(&blob.extent_page_of(*n))).collect();
            self.replace_extent_pages(&blob, &table, &chunks).await?;
            if blob.state.borrow().chain.iter().any(|page| damaged.contains(page)) {
                self.commit_md(&blob, |_| {}).await?;
            }
        }
        Ok(())
    }

    /// Returns the pages of usable blobs that are not intact on the disk.
    async fn copy_segments(&self, geometry: &Geometry) -> Result<BTreeSet<u32>, Error> {
        let mut runs = Vec::new();
        {
            let state = &mut *self.state.borrow_mut();
            let directory = Directory::new(DirectoryPage::default(), geometry);
            state.segments = Segments::new(directory.map_err(|e| Error::Invalid(e.to_string()))?);
            let in_use: BTreeSet<usize> =
                state.pages.used().iter().map(|page| (page / geometry.pages_per_cluster()) as usize).collect();
            // One more segment provides the free pages that a deletion needs.
            let unused = (0..).find(|segment| !in_use.contains(segment));
            state.segments.spare = state.clusters.take_highest(in_use.len());
            for segment in in_use.into_iter().chain(unused) {
                let pair = state.take_segment(segment, geometry);
                let pair = pair.ok_or(Error::NoSpace("too few clusters are free for a second copy of the metadata"))?;
                state.segments.set(segment, pair);
                runs.extend(runs_of(segment, geometry).map(|run| (offsets_in(pair, run.start, geometry), run)));
            }
        }
        let unconfirmed: &RefCell<BTreeSet<u32>> =
            &RefCell::new(self.all_blobs().iter().flat_map(|blob| blob.pages()).collect());
        let copies = runs.into_iter().map(|([first, second], run)| async move {
            let len = run.len() as u64 * u64::from(geometry.md_page_size);
            if run.start >= geometry.md_len {
                write_zero_bytes(&*self.device, first, len).await?;
            }
            let mut bytes = read_tolerantly(&*self.device, first, len).await?;
            for (page, copy) in run.zip(bytes.chunks_exact_mut(geometry.md_page_size as usize)) {
                if Condition::of(copy) == Condition::Intact {
                    unconfirmed.borrow_mut().remove(&page);
                } else {
                    copy.fill(0);
                }
            }
            Ok::<_, Error>(self.device.write(second, &bytes).await?)
        });
        all(IN_FLIGHT, copies).await?;
        self.write_directory_tail().await?;
        self.flush().await?;
        Ok(unconfirmed.take())
    }

    async fn commit_upgrade(&self, journal: &Journal, geometry: Geometry) -> Result<(), Error> {
        let mut super_block = self.state.borrow().super_block.clone();
        super_block.version = REDUNDANT_VERSION;
        super_block.clean = 1;
        super_block.directory = self.state.borrow().segments.directory.pages()[0].clone();
        for offset in [geometry.md_page_size.into(), 0] {
            self.write_copy(offset, &super_block.emit()).await?;
            self.flush().await?;
        }
        let (offset, len) = geometry.region_bytes(geometry.journal);
        write_zero_bytes(&*self.device, offset, len).await?;
        self.flush().await?;
        self.copies.loaded(&super_block);
        self.restart_journal(journal, &geometry);
        let state = &mut *self.state.borrow_mut();
        state.pages = existing_pages(&state.segments.directory, &geometry, state.pages.used());
        state.segments.changed.clear();
        state.geometry = geometry;
        state.super_block = super_block;
        state.dirty = false;
        state.refill_spare_clusters();
        Ok(())
    }
}
