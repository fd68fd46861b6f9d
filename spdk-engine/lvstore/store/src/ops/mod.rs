//! Volume operations, one per module. See [`crate::crash`] for their write ordering and crash consistency.

mod attrs;
mod clone;
mod create;
mod delete;
mod difference;
mod droppable;
mod flatten;
mod merge;
mod rebase;
mod resize;
mod snapshot;
mod space;

pub use droppable::Shortage;

use crate::{
    alloc::Taken,
    blob::{Blob, Failed, Fresh, extent_page, runs},
    error::Error,
    map::{Backing, Table},
    store::{IN_FLIGHT, LoadedStore, Purpose},
    sync::all,
    types::*,
};
use blobstore_format::{
    Metadata,
    checksums::BLOB_NAME,
    descriptor::Flags,
    extent::MAX_CLUSTERS,
    lvs::{self, LvolNames},
    metadata::{Parent, internal},
};
use std::rc::Rc;
use uuid::Uuid;

/// A volume being created. Its name, UUID and root page are reserved until it is finished or dropped.
pub(crate) struct Draft<'a> {
    inner: &'a LoadedStore,
    id: BlobId,
    root: u32,
    names: LvolNames,
    finished: bool,
    keep_root: bool,
    drop_rank: Option<u8>,
}

impl Draft<'_> {
    /// Returns initial blob metadata with the volume's name and UUID.
    pub(crate) fn metadata(&self, thin: bool) -> Result<Metadata, Error> {
        let mut md = Metadata::new(self.id, thin);
        md.xattrs = self.names.xattrs().map_err(|e| Error::Invalid(e.to_string()))?;
        if let Some(rank) = self.drop_rank {
            md.set_xattr(droppable::RANK_ATTRIBUTE, [rank]);
        }
        Ok(md)
    }

    /// Records a failure. The root page stays reserved if it may have been written.
    fn failed(&mut self, failed: Failed) -> Error {
        self.keep_root |= !failed.certain;
        failed.error
    }

    /// Registers the volume in the store once it is on disk.
    fn finish(mut self, blob: Blob) -> Rc<Blob> {
        let blob = Rc::new(blob);
        let mut state = self.inner.state.borrow_mut();
        state.names.insert(self.names.name.clone(), self.id);
        state.uuids.insert(self.names.uuid, self.id);
        state.blobs.insert(self.id, blob.clone());
        self.finished = true;
        blob
    }
}

impl Drop for Draft<'_> {
    fn drop(&mut self) {
        if self.finished {
            return;
        }
        let mut state = self.inner.state.borrow_mut();
        state.names.remove(&self.names.name);
        state.uuids.remove(&self.names.uuid);
        if !self.keep_root {
            state.pages.give_back(self.root);
        }
    }
}

impl LoadedStore {
    /// Reserves the name, UUID and root page of a new volume.
    pub(crate) async fn draft(&self, name: &str, uuid: Uuid) -> Result<Draft<'_>, Error> {
        if name == BLOB_NAME { Err(Error::Exists(name.to_owned())) } else { self.draft_any(name, uuid).await }
    }

    /// Like [`Self::draft`], but also accepts a reserved name.
    pub(crate) async fn draft_any(&self, name: &str, uuid: Uuid) -> Result<Draft<'_>, Error> {
        lvs::check_name(name).map_err(|e| Error::Invalid(e.to_string()))?;
        let _operation = self.begin(&[])?;
        let spare = self.ensure_pages(1, Purpose::Growth).await;
        let mut state = self.state.borrow_mut();
        if state.names.contains_key(name) {
            return Err(Error::Exists(name.to_owned()));
        }
        if uuid.is_nil() {
            return Err(Error::Invalid("a volume's UUID must not be nil".into()));
        }
        if state.uuids.contains_key(&uuid) {
            return Err(Error::Exists(uuid.to_string()));
        }
        spare?;
        let root = state.pages.take().ok_or(Error::NoSpace("no metadata page is free"))?;
        let id = BlobId::from_page(root);
        state.names.insert(name.to_owned(), BlobId::INVALID);
        state.uuids.insert(uuid, BlobId::INVALID);
        drop(state);
        let names = LvolNames { name: name.to_owned(), uuid };
        Ok(Draft { inner: self, id, root, names, finished: false, keep_root: false, drop_rank: None })
    }

    /// A size in whole clusters, rounded up.
    pub(crate) fn size_in_clusters(&self, bytes: u64) -> Result<u64, Error> {
        let clusters = bytes.div_ceil(self.cluster_size());
        if clusters > MAX_CLUSTERS {
            return Err(Error::Invalid(format!("{clusters} clusters; at most {MAX_CLUSTERS} are allowed")));
        }
        Ok(clusters)
    }

    /// Returns the backing of a blob with this parent.
    pub(crate) fn backing_of(&self, parent: &Parent) -> Result<Backing, Error> {
        Ok(match parent {
            Parent::None => Backing::Zeroes,
            Parent::External(_) => {
                self.state.borrow_mut().has_external_clones = true;
                Backing::External
            }
            Parent::Snapshot(id) => {
                let blob = self.blob(*id).ok_or_else(|| Error::NotFound(format!("the snapshot {id}")))?;
                Backing::Parent(blob.map.clone())
            }
        })
    }

    /// Updates a blob's parent in memory.
    pub(crate) fn link(&self, blob: &Blob, parent: Parent) {
        blob.absorbs_parent.set(false);
        let old = std::mem::replace(&mut blob.state.borrow_mut().parent, parent.clone());
        if let Parent::Snapshot(id) = old
            && let Some(old) = self.blob(id)
        {
            old.state.borrow_mut().clones.retain(|clone| *clone != blob.id);
        }
        if let Parent::Snapshot(id) = parent
            && let Some(new) = self.blob(id)
        {
            // A load cannot reproduce the order in which the clones were linked.
            let clones = &mut new.state.borrow_mut().clones;
            clones.insert(clones.partition_point(|clone| *clone < blob.id), blob.id);
        }
    }

    /// Allocates durably zeroed clusters for a new or expanding thick blob.
    pub(crate) async fn take_zeroed(&self, md: &Metadata, count: u64) -> Result<Vec<u32>, Error> {
        if self.is_hidden(md) {
            return self.take_for_checksums(count).await;
        }
        let taken: Vec<Taken> =
            self.state.borrow_mut().clusters.take_many(count).ok_or(Error::NoSpace("too few clusters are free"))?;
        let clusters: Vec<u32> = taken.iter().map(|t| t.cluster).collect();
        if let Err(error) = self.unmark_clusters(&clusters).await {
            return Err(self.undo(Fresh { clusters, pages: Vec::new() }, error.into()));
        }
        let mut unknown: Vec<u32> = taken.iter().filter(|t| !t.zeroed).map(|t| t.cluster).collect();
        let has_checksums = self.checksums.is_active();
        if has_checksums || !unknown.is_empty() {
            let runs = runs(&mut unknown);
            let done = async {
                all(IN_FLIGHT, runs.iter().map(|(first, count)| self.make_zero(*first, *count))).await?;
                for at in clusters.iter().filter(|_| has_checksums) {
                    self.forget_cluster(*at).await?;
                }
                self.flush().await
            }
            .await;
            if let Err(error) = done {
                return Err(self.undo(Fresh { clusters, pages: Vec::new() }, error.into()));
            }
        }
        Ok(clusters)
    }

    /// Writes new extent pages for some chunks of a table, and records their indices in `pages` and `fresh`.
    pub(crate) async fn write_extent_pages(
        &self,
        blob: BlobId,
        table: &Table,
        chunks: Vec<usize>,
        purpose: Purpose,
        pages: &mut [u32],
        fresh: &mut Fresh,
    ) -> Result<(), Error> {
        self.ensure_pages(chunks.len(), purpose).await?;
        let mut writes = Vec::new();
        for chunk in chunks {
            let page = self.state.borrow_mut().pages.take_for_extents();
            let page = page.ok_or(Error::NoSpace("no metadata page is free"))?;
            fresh.pages.push(page);
            pages[chunk] = page;
            writes.push((page, extent_page(blob, table, chunk)));
        }
        self.mark_dirty().await?;
        self.write_new_pages(&writes).await
    }
}

/// Writes a blob's parent into its metadata.
pub(crate) fn set_parent(md: &mut Metadata, parent: &Parent) {
    if !matches!(parent, Parent::Snapshot(_)) {
        md.remove_internal_xattr(internal::SNAPSHOT);
    }
    if !matches!(parent, Parent::External(_)) {
        md.remove_internal_xattr(internal::EXTERNAL_SNAPSHOT);
        md.flags.invalid &= !Flags::EXTERNAL;
    }
    match parent {
        Parent::None => {}
        Parent::Snapshot(id) => md.set_internal_id(internal::SNAPSHOT, *id),
        Parent::External(id) => {
            md.set_internal_xattr(internal::EXTERNAL_SNAPSHOT, id.clone());
            md.flags.invalid |= Flags::EXTERNAL;
        }
    }
}
