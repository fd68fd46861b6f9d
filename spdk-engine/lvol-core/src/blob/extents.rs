//! Allocates and releases a blob's clusters concurrently with its I/O.
//!
//! Allocation: reserve a cluster in memory → fill it (copy the backing data, or zero it if necessary) → flush, if
//! anything was written → update the extent page in place (or, if the chunk has none, write a new one, flush, and
//! commit the chain) → publish the entry in the map, which lets the write proceed. Copies run without a lock.
//! Concurrent entries of a blob are batched into one write per extent page.
//!
//! An on-disk entry therefore never references a cluster whose content is not durable. The entry itself needs no flush:
//! if it is lost, the hole reads as before, and the user's flush covers both. Code that relies on the *removal* of an
//! entry must flush.
//!
//! Release: punch the hole in the map → wait for the grace period → write entry 0 as above → flush → clear and free the
//! cluster. After a crash, the cluster reads as zeroes if the entry was durable, and as the old data otherwise.
//!
//! A cluster is in `busy` while it is being allocated or released, and other requests for it wait.
//!
//! In a journaled store, allocation also fills the rest of a cluster that is stored in part, and the entry goes to the
//! journal instead of the extent page. Most writes and all releases take the paths of [`super::first_write`] there.

use super::{Blob, Failed, Fill, Fresh, Inner, Next, fill::Filling};
use crate::{
    error::Error,
    injected::{self, Bug},
    map::{CHUNK, Table},
    sync::WaitList,
    types::BlobId,
};
use blobstore_format::{Entry, MdPage, extent::ExtentPage};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

/// Maximum number of clusters allocated in one batch.
const BATCH: usize = 64;

/// The index of a cluster in the blob, and its new entry.
type Change = (u64, Entry);

/// Entries waiting to be written, with their waiters.
#[derive(Default)]
pub(super) struct Queue(RefCell<Vec<(Change, Rc<Ticket>)>>);

/// The result slot of one waiter.
#[derive(Default)]
struct Ticket(RefCell<Option<Result<(), Failed>>>);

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

impl Inner {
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
            let result = match (filled.await, &self.journal) {
                (Err(error), _) => Err(error.into()),
                (Ok(()), Some(journal)) => self.log_entries(journal, blob, &entries).await.map_err(Failed::from),
                (Ok(()), None) => self.write_entries(blob, &entries).await,
            };
            if let Err(failed) = result {
                // Some entries may have been written despite the error. Free only the clusters that are not in the map.
                let table = blob.map.table();
                let unused = entries.iter().filter(|(n, entry)| table.get(*n) != entry.cluster());
                let clusters = unused.map(|(_, entry)| entry.cluster()).collect();
                return Err(self.undo(Fresh { clusters, pages: Vec::new() }, failed));
            }
        }
        if batch.len() < busy.clusters.len() { Err(Error::NoSpace("no cluster is free")) } else { Ok(()) }
    }

    /// Frees whole clusters of a thin blob without a parent. Does nothing for other blobs and for holes.
    pub(crate) async fn release(&self, blob: &Blob, mut waiting: Vec<u64>) -> Result<(), Error> {
        while !waiting.is_empty() {
            let (now, later): (Vec<u64>, Vec<u64>) = {
                let busy = blob.busy.borrow();
                waiting.iter().partition(|n| !busy.contains(n))
            };
            if let (true, Some(first)) = (now.is_empty(), later.first()) {
                blob.not_busy(*first).await;
            }
            self.release_now(blob, now).await?;
            waiting = later;
        }
        Ok(())
    }

    async fn release_now(&self, blob: &Blob, clusters: Vec<u64>) -> Result<(), Error> {
        if !blob.thin() || !blob.backed_by_zeroes() || blob.keep_clusters.get() {
            return Ok(());
        }
        let table = blob.map.table();
        let entries: Vec<Change> =
            clusters.into_iter().map(|n| (n, table.set(n, Entry::HOLE))).filter(|(_, old)| !old.is_hole()).collect();
        if entries.is_empty() {
            return Ok(());
        }
        let busy = blob.make_busy(entries.iter().map(|(n, _)| *n).collect());
        blob.state.borrow_mut().allocated -= entries.len() as u64;
        // I/O that looked the clusters up before the holes were punched may still be using them.
        self.grace().await;
        let holes: Vec<Change> = entries.iter().map(|(n, _)| (*n, Entry::HOLE)).collect();
        let mut written = self.write_entries(blob, &holes).await;
        if written.is_ok() && !injected::is(Bug::ReuseBeforeUnreferenced) {
            written = self.flush().await.map_err(|error| Failed { error, certain: false });
        }
        if let Err(failed) = written {
            if failed.certain {
                let table = blob.map.table();
                entries.iter().for_each(|(n, at)| {
                    table.set(*n, *at);
                });
                blob.state.borrow_mut().allocated += entries.len() as u64;
                return Err(failed.error);
            }
            // The hole may or may not be on disk. It stays in the map, so the next write of its extent page persists
            // it. The cluster stays reserved.
            self.set_uncertain();
            return Err(failed.error);
        }
        drop(busy);
        self.retire_clusters(entries.into_iter().map(|(_, old)| old.cluster()).collect(), blob.clear_method()).await;
        Ok(())
    }

    /// Writes entries to disk and then into the map, batched with the entries of concurrent callers.
    pub(super) async fn write_entries(&self, blob: &Blob, entries: &[Change]) -> Result<(), Failed> {
        let ticket = Rc::new(Ticket::default());
        blob.queue.0.borrow_mut().extend(entries.iter().map(|entry| (*entry, ticket.clone())));
        let _md = blob.md.lock().await;
        if let Some(result) = ticket.0.take() {
            return result;
        }
        let batch = std::mem::take(&mut *blob.queue.0.borrow_mut());
        let all: Vec<Change> = batch.iter().map(|(entry, _)| *entry).collect();
        let result = self.commit_entries(blob, &all).await;
        for (_, ticket) in batch {
            ticket.0.borrow_mut().get_or_insert_with(|| result.clone());
        }
        ticket.0.take().unwrap_or(result)
    }

    /// Writes entries to disk and then into the map. The caller holds the blob's `md` mutex.
    async fn commit_entries(&self, blob: &Blob, entries: &[Change]) -> Result<(), Failed> {
        if !blob.state.borrow().table_mode {
            let table = blob.map.table().patched(entries);
            let (md, extent_pages) = {
                let state = blob.state.borrow();
                (state.md.clone(), state.extent_pages.clone())
            };
            self.commit(blob, Next { md, table: &table, extent_pages, flush_first: false }).await?;
            show(blob, entries);
            return Ok(());
        }
        let mut chunks: BTreeMap<usize, Vec<Change>> = BTreeMap::new();
        for entry in entries {
            chunks.entry((entry.0 / CHUNK) as usize).or_default().push(*entry);
        }
        let has_page = |(chunk, _): &(usize, _)| blob.extent_page_of(*chunk) != 0;
        let (known, new): (BTreeMap<_, _>, BTreeMap<_, _>) = chunks.into_iter().partition(has_page);
        let known = self.rewrite_pages(blob, known).await;
        let new = self.add_pages(blob, new).await;
        match (known, new) {
            (Ok(()), new) => new,
            (known, Ok(())) => known,
            (Err(known), Err(new)) => Err(Failed { certain: known.certain && new.certain, ..known }),
        }
    }

    /// Rewrites extent pages in place.
    async fn rewrite_pages(&self, blob: &Blob, chunks: BTreeMap<usize, Vec<Change>>) -> Result<(), Failed> {
        if chunks.is_empty() {
            return Ok(());
        }
        self.mark_dirty().await?;
        let in_place = |chunks: &BTreeMap<usize, Vec<Change>>| -> Vec<_> {
            emit_pages(blob, chunks).into_iter().map(|(chunk, page)| (blob.extent_page_of(chunk), page)).collect()
        };
        let pages = in_place(&chunks);
        if let Err(error) = self.write_pages(&pages).await {
            // Any of the pages may have reached the disk, so restore all of them.
            let old: BTreeMap<_, _> = chunks.keys().map(|chunk| (*chunk, Vec::new())).collect();
            let pages = in_place(&old);
            let restored = async { self.write_pages(&pages).await.and(self.flush().await) }.await;
            // A release has punched its holes into the map already, so they have just been written.
            let has_holes = chunks.values().flatten().any(|(_, entry)| entry.is_hole());
            return Err(Failed { error, certain: restored.is_ok() && !has_holes });
        }
        chunks.values().for_each(|entries| show(blob, entries));
        Ok(())
    }

    /// Writes extent pages for chunks that had none, and commits a chain that references them.
    async fn add_pages(&self, blob: &Blob, chunks: BTreeMap<usize, Vec<Change>>) -> Result<(), Failed> {
        let chunks: BTreeMap<_, _> =
            chunks.into_iter().filter(|(_, entries)| entries.iter().any(|e| !e.1.is_hole())).collect();
        self.place_pages(blob, emit_pages(blob, &chunks)).await?;
        chunks.values().for_each(|entries| show(blob, entries));
        Ok(())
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

/// Encodes the extent pages of the given chunks with the new entries applied.
fn emit_pages(blob: &Blob, chunks: &BTreeMap<usize, Vec<Change>>) -> Vec<(usize, MdPage)> {
    let table = blob.map.table();
    let pages = chunks.iter().map(|(chunk, entries)| {
        let mut clusters = table.chunk(*chunk);
        let start = *chunk as u64 * CHUNK;
        for (n, at) in entries {
            clusters[(n - start) as usize] = *at;
        }
        (*chunk, ExtentPage { start_cluster: start as u32, entries: clusters }.emit(blob.id))
    });
    pages.collect()
}

/// Puts entries that are on disk into the map.
fn show(blob: &Blob, entries: &[Change]) {
    let table = blob.map.table();
    let mut state = blob.state.borrow_mut();
    for (n, at) in entries {
        if table.set(*n, *at).is_hole() && !at.is_hole() {
            state.allocated += 1;
        }
    }
}
