//! Allocates and fills a blob's clusters concurrently with its I/O, and places its extent pages.
//!
//! Allocation: reserve a cluster in memory → fill it (copy the backing data, or zero it if necessary) → flush, if
//! anything was written → append the entry to the journal and publish it in the map, which lets the write proceed. Copies
//! run without a lock. The same steps fill the rest of a cluster that is stored in part.
//!
//! A record without a checksum therefore never references a cluster whose content is not durable. The record itself needs
//! no flush: if it is lost, the hole reads as before, and the user's flush covers both. Code that relies on the *removal*
//! of an entry must flush.
//!
//! A cluster is in `busy` while it is being allocated or released, and other requests for it wait. Most writes and all
//! trims take the paths of [`super::first_write`] instead.

use super::{Blob, Failed, Fill, Fresh, LoadedStore, Next, fill::Filling};
use crate::{
    error::Error,
    injected::{self, Bug},
    map::{CHUNK, Table},
    sync::WaitList,
    types::BlobId,
};
use blobstore_format::{Entry, MdPage, extent::ExtentPage};
use std::{cell::RefCell, collections::BTreeSet};

/// Maximum number of clusters allocated in one batch.
const BATCH: usize = 64;

/// The index of a cluster in the blob, and its new entry.
type Change = (u64, Entry);

/// Marks clusters of a blob as busy until dropped.
pub(super) struct Busy<'a> {
    busy: &'a RefCell<BTreeSet<u64>>,
    ended: &'a WaitList,
    clusters: Vec<u64>,
}

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        let mut busy = self.busy.borrow_mut();
        for cluster in &self.clusters {
            busy.remove(cluster);
        }
        drop(busy);
        self.ended.wake_all();
    }
}

/// The extent page for one chunk of a table.
pub(crate) fn extent_page(blob: BlobId, table: &Table, chunk: usize) -> MdPage {
    ExtentPage { start_cluster: (chunk as u64 * CHUNK) as u32, entries: table.chunk(chunk) }.emit(blob)
}

impl Blob {
    /// Whether a cluster is being allocated or released, or has a first write in flight.
    pub(super) fn is_busy(&self, cluster: u64) -> bool {
        self.busy.borrow().contains(&cluster) || self.writing.borrow().contains_key(&cluster)
    }

    /// Waits until a cluster is not busy.
    pub(super) async fn not_busy(&self, cluster: u64) {
        self.busy_ended.until(|| (!self.is_busy(cluster)).then_some(())).await;
    }

    pub(super) fn make_busy(&self, clusters: Vec<u64>) -> Busy<'_> {
        self.busy.borrow_mut().extend(&clusters);
        Busy { busy: &self.busy, ended: &self.busy_ended, clusters }
    }
}

impl LoadedStore {
    /// Makes the clusters in `wanted` store what `fill` asks for, and allocates them where necessary. On error, clusters
    /// filled so far are kept.
    pub(crate) async fn allocate(
        &self,
        blob: &Blob,
        wanted: impl IntoIterator<Item = u64>,
        fill: Fill,
    ) -> Result<(), Error> {
        let mut wanted = wanted.into_iter().peekable();
        let mut view = blob.map.view();
        while wanted.peek().is_some() {
            let mut batch = Vec::new();
            let mut blocked = None;
            while let Some(n) = wanted.peek().copied().filter(|_| batch.len() < BATCH) {
                if n >= view.clusters() {
                    return Err(Error::Invalid(format!("the volume has {} clusters", view.clusters())));
                }
                if blob.is_busy(n) {
                    blocked = Some(n);
                    break;
                }
                batch.extend(self.plan_fill(blob, &mut view, n, fill));
                wanted.next();
            }
            if !batch.is_empty() {
                self.allocate_batch(blob, batch, fill).await?;
            } else if let Some(cluster) = blocked {
                blob.not_busy(cluster).await;
            }
        }
        Ok(())
    }

    async fn allocate_batch(&self, blob: &Blob, mut batch: Vec<Filling>, fill: Fill) -> Result<(), Error> {
        let busy = blob.make_busy(batch.iter().map(|filling| filling.cluster).collect());
        batch.retain_mut(|filling| filling.reserve(&mut self.state.borrow_mut().clusters));
        if !batch.is_empty() {
            let filled = async {
                let must_flush = self.fill(blob, &batch, fill).await?;
                if must_flush && !injected::is(Bug::ExtentBeforeData) { self.flush().await } else { Ok(()) }
            };
            let entries: Vec<Change> = batch.iter().map(|filling| (filling.cluster, filling.entry())).collect();
            let logged = async {
                filled.await?;
                self.log_entries(blob, &entries).await
            };
            if let Err(error) = logged.await {
                // Some entries may have been written despite the error. Free only the clusters that are not in the map.
                let table = blob.map.table();
                let unused = entries.iter().filter(|(n, entry)| table.get(*n) != entry.cluster());
                let clusters = unused.map(|(_, entry)| entry.cluster()).collect();
                return Err(self.undo(Fresh { clusters, pages: Vec::new() }, error.into()));
            }
        }
        if batch.len() < busy.clusters.len() { Err(Error::NoSpace("no cluster is free")) } else { Ok(()) }
    }

    /// Stores the encoded extent pages of chunks that had none. The caller holds the blob's `md` mutex.
    pub(crate) async fn place_pages(&self, blob: &Blob, chunks: Vec<(usize, MdPage)>) -> Result<(), Failed> {
        if chunks.is_empty() {
            return Ok(());
        }
        let mut fresh = Fresh::default();
        let (md, mut extent_pages) = {
            let state = blob.state.borrow();
            (state.md.clone(), state.extent_pages.clone())
        };
        for (chunk, _) in &chunks {
            let page = self.state.borrow_mut().pages.take_for_extents();
            let Some(page) = page else {
                return Err(self.undo(fresh, Error::NoSpace("no metadata page is free").into()).into());
            };
            fresh.pages.push(page);
            extent_pages[*chunk] = page;
        }
        let pages = chunks.into_iter().map(|(chunk, page)| (extent_pages[chunk], page)).collect::<Vec<_>>();
        let written = async {
            self.mark_dirty().await?;
            self.write_new_pages(&pages).await
        }
        .await;
        if let Err(error) = written {
            return Err(self.undo(fresh, error.into()).into());
        }
        let table = blob.map.table();
        if let Err(failed) = self.commit(blob, Next { md, table: &table, extent_pages, flush_first: true }).await {
            let certain = failed.certain;
            return Err(Failed { error: self.undo(fresh, failed), certain });
        }
        Ok(())
    }
}
