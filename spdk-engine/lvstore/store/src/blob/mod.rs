//! In-memory state of one blob, and the code that persists changes to its map and metadata.

mod clear;
mod commit;
mod duplicates;
mod exchange;
mod extents;
mod fill;
mod first_write;
mod io;

pub(crate) use clear::runs;
pub(crate) use commit::{Failed, Fresh, Next};
pub(crate) use extents::extent_page;
pub(crate) use fill::Fill;
#[cfg(test)]
pub(crate) use io::PIECES;

use crate::{
    error::Error,
    map::{Map, Table},
    store::LoadedStore,
    sync::{Closed, Gate, GateGuard, LocalMutex, WaitList},
    types::*,
};
use blobstore_format::{
    Metadata,
    checksums::OFF_ATTRIBUTE,
    descriptor::{ClearMethod, Flags},
    lvs,
    metadata::Parent,
};
use first_write::Writing;
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
};
use uuid::Uuid;

/// A blob.
pub(crate) struct Blob {
    pub(crate) id: BlobId,
    pub(crate) map: Arc<Map>,
    pub(crate) state: RefCell<BlobState>,
    /// Serialises writes of this blob's metadata.
    pub(crate) md: LocalMutex,
    /// Held while this blob's checksums are turned on or off.
    pub(crate) switching: LocalMutex,
    /// I/O in flight through this crate.
    pub(crate) io: Gate,
    /// Whether an operation has locked the blob.
    pub(crate) locked: Cell<bool>,
    /// Whether the blob was deleted.
    pub(crate) removed: Cell<bool>,
    /// Whether the blob has been chosen to be dropped.
    pub(crate) is_chosen: Cell<bool>,
    /// Whether its drop rank is being changed.
    pub(crate) is_ranking: Cell<bool>,
    /// Prevents unmap from freeing clusters while a rebase depends on them.
    pub(crate) keep_clusters: Cell<bool>,
    /// Clusters of this blob that are being allocated or released.
    pub(crate) busy: RefCell<BTreeSet<u64>>,
    /// Clusters with first writes in flight.
    writing: RefCell<BTreeMap<u64, Writing>>,
    /// Woken when a cluster leaves `busy`, and when a first write ends.
    pub(crate) busy_ended: WaitList,
    /// The parent is being deleted, so first writes fill whole clusters. They would otherwise add work for the merge.
    pub(crate) absorbs_parent: Cell<bool>,
    /// A checkpoint is committing the chain, and may use the pages that are set aside for it.
    pub(crate) in_checkpoint: Cell<bool>,
}

/// A blob's state other than its map.
pub(crate) struct BlobState {
    /// Flags and attributes; its `extents` are not kept up to date.
    pub(crate) md: Metadata,
    /// The extent page index of each chunk, or 0 if the chunk has no extent page.
    pub(crate) extent_pages: Vec<u32>,
    /// The pages of its chain, root first.
    pub(crate) chain: Vec<u32>,
    /// Number of clusters that the blob owns.
    pub(crate) allocated: u64,
    pub(crate) parent: Parent,
    /// Volumes whose parent is this blob, in ascending order.
    pub(crate) clones: Vec<BlobId>,
    pub(crate) name: String,
    pub(crate) uuid: Option<Uuid>,
}

impl Blob {
    /// Creates a blob from its on-disk state.
    pub(crate) fn new(md: Metadata, table: Table, extent_pages: Vec<u32>, chain: Vec<u32>, parent: Parent) -> Self {
        let name = md.xattr(lvs::NAME).map(lvs::name_text).unwrap_or_default();
        let uuid = md.xattr(lvs::UUID).and_then(lvs::parse_uuid).filter(|uuid| !uuid.is_nil());
        let allocated = table.allocated().count() as u64;
        let map = Arc::new(Map::new(table));
        if md.xattr(OFF_ATTRIBUTE).is_some() {
            map.set_checksums(false, false);
        }
        Self {
            id: md.id,
            map,
            state: RefCell::new(BlobState {
                md,
                extent_pages,
                chain,
                allocated,
                parent,
                clones: Vec::new(),
                name,
                uuid,
            }),
            md: LocalMutex::default(),
            io: Gate::default(),
            locked: Cell::new(false),
            removed: Cell::new(false),
            is_chosen: Cell::new(false),
            is_ranking: Cell::new(false),
            switching: LocalMutex::default(),
            keep_clusters: Cell::new(false),
            busy: RefCell::default(),
            writing: RefCell::default(),
            busy_ended: WaitList::default(),
            absorbs_parent: Cell::new(false),
            in_checkpoint: Cell::new(false),
        }
    }

    pub(crate) fn num_clusters(&self) -> u64 {
        self.map.table().clusters()
    }

    /// The extent page of a chunk, or 0 if it has none.
    pub(crate) fn extent_page_of(&self, chunk: usize) -> u32 {
        self.state.borrow().extent_pages.get(chunk).copied().unwrap_or(0)
    }

    /// All pages of the blob: its chain and its extent pages.
    pub(crate) fn pages(&self) -> Vec<u32> {
        let state = self.state.borrow();
        state.chain.iter().chain(state.extent_pages.iter().filter(|page| **page != 0)).copied().collect()
    }

    pub(crate) fn flags(&self) -> Flags {
        self.state.borrow().md.flags
    }

    pub(crate) fn thin(&self) -> bool {
        self.flags().thin()
    }

    /// Whether data must not be written.
    pub(crate) fn data_read_only(&self) -> bool {
        self.flags().data_is_read_only()
    }

    /// See [`LvolInfo::is_snapshot`].
    pub(crate) fn is_snapshot(&self) -> bool {
        self.data_read_only() || !self.state.borrow().clones.is_empty()
    }

    /// Whether metadata must not be changed by the user.
    pub(crate) fn md_read_only(&self) -> bool {
        self.flags().metadata_is_read_only()
    }

    pub(crate) fn clear_method(&self) -> ClearMethod {
        self.flags().clear_method()
    }

    pub(crate) fn name(&self) -> String {
        self.state.borrow().name.clone()
    }

    /// Fails when the blob was deleted.
    pub(crate) fn check(&self) -> Result<(), Error> {
        if self.removed.get() { Err(Error::NotFound(format!("the volume {}", self.name()))) } else { Ok(()) }
    }
}

/// An operation in progress. Its blobs stay locked until it is dropped.
pub(crate) struct Operation<'a> {
    blobs: Vec<Rc<Blob>>,
    _running: GateGuard<'a>,
}

impl Operation<'_> {
    /// Locks another blob.
    pub(crate) fn add(&mut self, blob: &Rc<Blob>) -> Result<(), Error> {
        blob.check()?;
        if blob.locked.replace(true) {
            return Err(Error::Busy(format!("another operation on {:?} is in progress", blob.name())));
        }
        self.blobs.push(blob.clone());
        Ok(())
    }
}

impl Drop for Operation<'_> {
    fn drop(&mut self) {
        self.blobs.iter().for_each(|blob| blob.locked.set(false));
    }
}

/// Keeps a blob's I/O paused until dropped.
pub(crate) struct QuiesceGuard<'a> {
    inner: &'a LoadedStore,
    blob: &'a Blob,
    closed: Option<Closed<'a>>,
}

impl Drop for QuiesceGuard<'_> {
    fn drop(&mut self) {
        drop(self.closed.take());
        self.inner.hooks.resume(self.blob.id);
    }
}

impl LoadedStore {
    /// Begins an operation on some blobs.
    pub(crate) fn begin(&self, blobs: &[&Rc<Blob>]) -> Result<Operation<'_>, Error> {
        self.check_loaded()?;
        let mut operation = Operation { blobs: Vec::new(), _running: self.operations.enter_now() };
        blobs.iter().try_for_each(|blob| operation.add(blob))?;
        Ok(operation)
    }

    /// Pauses the blob's I/O and waits for in-flight I/O. The engine is quiesced first, because its I/O may be waiting
    /// for a request that this crate serves. Afterwards, the blob's extent pages match its map.
    pub(crate) async fn quiet<'a>(&'a self, blob: &'a Blob) -> Result<QuiesceGuard<'a>, Error> {
        // This leaves little for the checkpoint that hosts wait for.
        self.checkpoint_of(blob).await?;
        self.hooks.quiesce(blob.id).await;
        // From here on, I/O is resumed even if this future is dropped.
        let mut quiet = QuiesceGuard { inner: self, blob, closed: None };
        quiet.closed = Some(blob.io.close().await);
        self.checkpoint_of(blob).await?;
        Ok(quiet)
    }
}
