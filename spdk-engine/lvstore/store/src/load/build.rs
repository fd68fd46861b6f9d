//! Builds the in-memory store from the loaded metadata and applies repairs on disk.

use super::{Loader, Loading, repair::Repair};
use crate::{
    alloc::Clusters,
    blob::Blob,
    checksums::Retained,
    error::Error,
    hooks::Hooks,
    journal::Journal,
    store::{IN_FLIGHT, LoadedStore, Purpose, Segments, StoreState, existing_pages},
    sync::all,
    types::*,
};
use blobstore_format::{lvs::StoreNames, metadata::Parent};
use std::{
    collections::{BTreeMap, HashMap},
    rc::Rc,
};

impl Loader<'_> {
    /// Builds the store and carries out the repairs.
    pub(super) async fn finish(
        mut self,
        hooks: Rc<dyn Hooks>,
        journal: Journal,
        mut repairs: Vec<Repair>,
    ) -> Result<(LoadedStore, LoadReport), Error> {
        let report = LoadReport {
            recovered: self.super_block.clean == 0,
            damaged: self.damaged.values().map(|blob| blob.report.clone()).collect(),
            repaired: self.repaired.clone(),
            repaired_pages: self.repaired_pages,
            discarded: std::mem::take(&mut self.discarded),
        };
        let Self { progress, resets_journal, cut_directory, .. } = self;
        let rewrites = std::mem::take(&mut self.rewrites);
        let unverified = std::mem::take(&mut self.unverified);
        let lost_pages = std::mem::take(&mut self.lost_pages);
        let has_lost_memory = self.options.retained.as_ref().is_none_or(Retained::is_blank);
        let inner = self.build(hooks, journal)?;
        // After a crash of the process, the metadata may be only in the device's cache.
        inner.flush().await?;
        inner.rewrite_copies(&rewrites).await?;
        if resets_journal {
            inner.zero_journal().await?;
        }
        if !lost_pages.is_empty() {
            all(IN_FLIGHT, lost_pages.keys().map(|page| inner.zero_page(*page))).await?;
            inner.flush().await?;
        }
        if let Some(page) = cut_directory {
            inner.cut_directory(page).await?;
        }
        // The marks may take pages that a removal frees, and must precede the checkpoint that settles their records.
        let removals = repairs.partition_point(|repair| matches!(repair, Repair::Remove(_)));
        for removal in repairs.drain(..removals) {
            inner.repair(removal).await?;
        }
        inner.mark_lost(&unverified).await?;
        inner.restore_discarded();
        if has_lost_memory {
            inner.add_discarded(&report.discarded).await?;
        }
        let total = repairs.len() as u64;
        for (n, repair) in repairs.into_iter().enumerate() {
            progress(LoadProgress { stage: LoadStage::Repair, done: n as u64, total });
            inner.repair(repair).await?;
        }
        inner.checkpoint().await?;
        progress(LoadProgress { stage: LoadStage::Repair, done: total, total });
        Ok((inner, report))
    }

    fn build(self, hooks: Rc<dyn Hooks>, journal: Journal) -> Result<LoadedStore, Error> {
        let Self { device, super_block, geometry, masks, blobs, damaged, replayed, directory, .. } = self;
        let mut all = BTreeMap::new();
        let mut parents = Vec::new();
        for (id, loading) in blobs.into_iter().filter(|(id, _)| !damaged.contains_key(id)) {
            let Loading { md, table, extent_pages, chain, parent, .. } = loading;
            all.insert(id, Rc::new(Blob::new(md, table, extent_pages, chain, Parent::None)));
            parents.push((id, parent));
        }
        let Some(super_blob) = all.remove(&super_block.super_blob) else {
            return Err(Error::Damaged("the super blob is missing".into()));
        };
        let names = StoreNames::of(&super_blob.state.borrow().md).map_err(|e| Error::Damaged(e.to_string()))?;
        let mut state = StoreState {
            geometry,
            dirty: super_block.clean == 0,
            super_block,
            uncertain: false,
            clusters: Clusters::from_used(masks.clusters),
            pages: existing_pages(&directory, &geometry, &masks.pages),
            segments: Segments::new(directory),
            excluded: damaged,
            super_blob,
            blobs: BTreeMap::new(),
            names: HashMap::new(),
            uuids: HashMap::new(),
            has_external_clones: false,
            name: names.name,
            uuid: names.uuid,
        };
        for (id, blob) in &all {
            let blob = blob.state.borrow();
            state.names.entry(blob.name.clone()).or_insert(*id);
            if let Some(uuid) = blob.uuid {
                state.uuids.entry(uuid).or_insert(*id);
            }
        }
        for (id, name) in state.excluded.iter().filter_map(|(id, blob)| Some((*id, blob.report.name.clone()?))) {
            state.names.entry(name).or_insert(id);
        }
        state.blobs = all;
        state.refill_spare_clusters();
        let inner = LoadedStore::new(device, hooks, state, journal);
        inner.copies.loaded(&inner.state.borrow().super_block);
        for (id, chunk) in replayed {
            if let Some(blob) = inner.blob(id) {
                inner.journal.mark_replayed(&blob, chunk);
            }
        }
        for (id, parent) in parents {
            let Some(blob) = inner.blob(id) else { continue };
            let backing = inner.backing_of(&parent)?;
            blob.map.replace(blob.map.table().with_backing(backing));
            inner.link(&blob, parent);
        }
        Ok(inner)
    }
}

impl LoadedStore {
    /// Ends the directory on disk at `page`. The damaged blobs go first, because they reference pages that can then be reused.
    async fn cut_directory(&self, page: usize) -> Result<(), Error> {
        let roots: Vec<u32> = self.state.borrow().excluded.keys().filter_map(|id| id.page()).collect();
        all(IN_FLIGHT, roots.iter().map(|root| self.zero_page(*root))).await?;
        self.flush().await?;
        self.state.borrow_mut().segments.changed.insert(page);
        self.write_directory().await?;
        // The free pages that were set aside for the checkpoint may be among the lost ones.
        self.ensure_pages(1, Purpose::Replacement).await
    }

    async fn repair(&self, repair: Repair) -> Result<(), Error> {
        self.mark_dirty().await?;
        match repair {
            Repair::Keep(id) => match self.blob(id) {
                Some(blob) => {
                    // The commit may need the metadata pages that are set aside until the checkpoint.
                    self.checkpoint().await?;
                    self.commit_md(&blob, |_| {}).await
                }
                None => Ok(()),
            },
            Repair::Remove(id) => {
                let Some(root) = id.page() else { return Ok(()) };
                self.zero_page(root).await?;
                self.flush().await
            }
            Repair::Rewrite(id, chunks) => match self.blob(id) {
                Some(blob) => self.replace_extent_pages(&blob, &blob.map.table(), &chunks).await,
                None => Ok(()),
            },
            Repair::SuperBlob => {
                let blob = self.state.borrow().super_blob.clone();
                self.commit_md(&blob, |_| {}).await
            }
        }
    }
}
