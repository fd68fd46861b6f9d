//! Converts a journaled store to SPDK's format.
//!
//! Sequence: make every entry plain or a hole, as for an inflate → checkpoint → write the super block with SPDK's
//! version → flush → unload. No step changes the content of a volume, so an interrupted conversion leaves a valid
//! journaled store and can be repeated. The journal's region stays unused.

use super::{Inner, Store, write_super};
use crate::{
    blob::{Blob, Fill},
    error::Error,
    types::CopyProgress,
};
use blobstore_format::{
    Entry,
    superblock::{Region, VERSION},
};

/// Number of clusters converted between progress reports.
const STEP: usize = 256;

impl Store {
    /// Converts the store to SPDK's format and unloads it. No reactor may be using its maps. A store that has SPDK's format
    /// is only unloaded. `progress` is called at the start and after each batch.
    ///
    /// Trimmed ranges that hide an ancestor's data need clusters in SPDK's format.
    ///
    /// Errors: [`Error::NoSpace`] if too few clusters are free for that, in which case nothing is changed;
    /// [`Error::NoExternal`]. After an error the store is closed, and the next load recovers it.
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
        let blobs: Vec<_> = self.state.borrow().blobs.values().cloned().collect();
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
        self.mark_dirty().await?;
        self.checkpoint().await?;
        let mut super_block = self.state.borrow().super_block.clone();
        super_block.version = VERSION;
        super_block.journal = Region::default();
        write_super(&*self.device, &super_block).await?;
        self.state.borrow_mut().super_block = super_block;
        self.flush().await
    }

    /// Returns the entries that SPDK's format cannot express: those that can become holes, and those that must be filled.
    fn entries_to_convert(&self, blob: &Blob) -> (Vec<(u64, Entry)>, Vec<u64>) {
        let mut view = blob.map.view();
        let mut holes = Vec::new();
        let mut partial = Vec::new();
        for (n, entry) in blob.map.table().entries(0).filter(|(_, entry)| !entry.fits_spdk()) {
            if entry.cluster() == 0 && view.data_below(n, self.cluster_size()) & entry.zeroes() == 0 {
                holes.push((n, Entry::HOLE));
            } else {
                partial.push(n);
            }
        }
        (holes, partial)
    }
}
