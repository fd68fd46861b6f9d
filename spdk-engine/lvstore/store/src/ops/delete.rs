//! Deleting a volume anywhere in a chain.
//!
//! A snapshot and its clone can each store a part of the same cluster. One of them must then copy
//! the other's part before their entries can be merged. That changes no content and needs no free cluster, and most of it
//! happens before the clone is paused.
//!
//! If too few metadata pages are free for the merged map, the clone's extent pages are replaced in place. The snapshot's
//! removal mark then tells a recovery to take the snapshot's clusters out of them again.

use super::{
    merge::{Merge, Side, Target, merge},
    set_parent,
};
use crate::{
    blob::{Blob, Failed, Fill, Fresh, Next, extent_page},
    error::Error,
    injected::{self, Bug},
    map::Table,
    store::{LoadedStore, Purpose},
    types::CopyPart,
};
use blobstore_format::metadata::{Parent, internal};
use std::rc::Rc;

/// Number of clusters per step, when a deletion prepares its merge itself.
const STEP: u64 = 4096;

/// Clusters and pages to free once a deleted blob's root page is zeroed.
struct Left {
    clusters: Vec<u32>,
    pages: Vec<u32>,
}

impl LoadedStore {
    /// Returns the clone of a blob that is to be deleted.
    fn heir(&self, blob: &Blob) -> Result<Option<Rc<Blob>>, Error> {
        match blob.state.borrow().clones[..] {
            [] => Ok(None),
            [id] => self.blob(id).map(Some).ok_or_else(|| Error::NotFound(format!("the clone {id}"))),
            ref clones => Err(Error::NotPermitted(format!(
                "{:?} has {} clones; at most one is allowed",
                blob.name(),
                clones.len()
            ))),
        }
    }

    /// Copies one batch of what a deletion of the blob would have to copy. Returns the cluster at which to continue.
    pub(crate) async fn prepare_delete(&self, blob: &Rc<Blob>, part: CopyPart) -> Result<Option<u64>, Error> {
        let mut operation = self.begin(&[blob])?;
        let Some(clone) = self.heir(blob)? else { return Ok(None) };
        operation.add(&clone)?;
        match self.exchange(blob, &clone, part).await {
            Ok(Some(next)) => return Ok(Some(next)),
            Ok(None) => {}
            // The ordinary merge needs no free page, and handles bad sectors.
            Err(error) => tracing::debug!(lvol = blob.name(), %error, "cannot exchange clusters with the clone"),
        }
        self.check_not_failed()?;
        self.prepare_merge(blob, &clone, part).await
    }

    async fn prepare_merge(&self, snapshot: &Blob, clone: &Blob, part: CopyPart) -> Result<Option<u64>, Error> {
        let mine = clone.map.table();
        let theirs = snapshot.map.table();
        let conflicts = theirs.entries(part.first).filter(|(n, below)| mine.entry(*n).over(*below).is_none());
        let most = usize::try_from(part.most.max(1)).unwrap_or(usize::MAX);
        let batch: Vec<u64> = conflicts.map(|(n, _)| n).take(most).collect();
        let next = batch.last().filter(|_| batch.len() == most).map(|last| last + 1);
        let (stored, trimmed): (Vec<u64>, Vec<u64>) = batch.into_iter().partition(|n| mine.get(*n) != 0);
        clone.absorbs_parent.set(true);
        let copied = async {
            self.allocate(clone, stored, Fill::Mergeable).await?;
            self.allocate(snapshot, trimmed, Fill::Detached).await
        }
        .await;
        clone.absorbs_parent.set(copied.is_ok());
        copied.map(|()| next)
    }

    /// Makes all entries of a snapshot and its clone mergeable, except for those that concurrent I/O changes.
    async fn prepare_whole_merge(&self, snapshot: &Blob, clone: &Blob) -> Result<(), Error> {
        let mut next = Some(0);
        while let Some(first) = next {
            next = self.prepare_merge(snapshot, clone, CopyPart { first, most: STEP }).await?;
        }
        Ok(())
    }

    /// Deletes a blob. Its single clone inherits its clusters.
    pub(crate) async fn delete(&self, blob: &Rc<Blob>) -> Result<(), Error> {
        let mut operation = self.begin(&[blob])?;
        let clone = self.heir(blob)?;
        if let Some(clone) = &clone {
            operation.add(clone)?;
        }
        self.deletions.set(self.deletions.get() + 1);
        let deleted = self.delete_locked(blob, clone.as_ref()).await;
        self.deletions.set(self.deletions.get() - 1);
        clone.iter().for_each(|clone| clone.absorbs_parent.set(false));
        deleted
    }

    async fn delete_locked(&self, blob: &Rc<Blob>, clone: Option<&Rc<Blob>>) -> Result<(), Error> {
        self.mark_dirty().await?;
        if let Some(clone) = clone {
            self.prepare_whole_merge(blob, clone).await?;
        }
        let quiet = self.quiet(blob).await?;
        let left = match clone {
            None => everything(blob),
            Some(clone) => self.merge_into_clone(blob, clone).await?,
        };
        let mut gone = self.remove_root(blob).await;
        if let Err(error) = &gone {
            if clone.is_none() {
                if self.restore_root(blob.id.page().unwrap_or(0), Some(blob)).await.is_err() {
                    self.set_uncertain();
                }
                return Err(error.clone());
            }
            gone = self.remove_root(blob).await;
        }
        self.forget(blob);
        drop(quiet);
        if gone.is_err() {
            // The clone owns the clusters and the removal mark is durable, so recovery will finish the deletion. Until
            // then, everything that the root references stays reserved.
            self.set_uncertain();
            return Ok(());
        }
        self.grace().await;
        if clone.is_none() || !injected::is(Bug::LeakClusters) {
            self.retire_clusters(left.clusters, blob.clear_method()).await;
        }
        self.retire_pages(left.pages);
        self.release_segments().await;
        Ok(())
    }

    /// Moves the clusters of a snapshot to its only clone. The operation has locked both.
    async fn merge_into_clone(&self, snapshot: &Rc<Blob>, clone: &Rc<Blob>) -> Result<Left, Error> {
        let id = clone.id;
        // This releases the pages that are set aside, which a full store needs for the chains.
        self.checkpoint().await?;
        self.commit_md(snapshot, |md| md.set_internal_id(internal::SNAPSHOT_PENDING_REMOVAL, id)).await?;
        let result = async {
            let _quiet = self.quiet(clone).await?;
            self.prepare_whole_merge(snapshot, clone).await?;
            self.checkpoint_of(snapshot).await?;
            self.checkpoint_of(clone).await?;
            self.inherit(snapshot, clone).await
        }
        .await;
        if result.is_err() {
            let unmarked = self.commit_md(snapshot, |md| {
                md.remove_internal_xattr(internal::SNAPSHOT_PENDING_REMOVAL);
            });
            if unmarked.await.is_err() {
                self.set_uncertain();
            }
        }
        result
    }

    /// Commits a quiesced clone with the clusters and the parent of its snapshot.
    async fn inherit(&self, snapshot: &Rc<Blob>, clone: &Rc<Blob>) -> Result<Left, Error> {
        let _md = clone.md.lock().await;
        let parent = snapshot.state.borrow().parent.clone();
        let backing = self.backing_of(&parent)?;
        let table = clone.map.table();
        let theirs = snapshot.map.table();
        let plan = |target| {
            let state = clone.state.borrow();
            let snapshot = snapshot.state.borrow();
            let mine = Side { table: &table, pages: &state.extent_pages };
            let theirs = Side { table: &theirs, pages: &snapshot.extent_pages };
            merge(mine, theirs, backing.clone(), target)
                .ok_or_else(|| Error::Busy(format!("{:?} changed while its parent was being deleted", clone.name())))
        };
        let mut merged = plan(Target::NewPages)?;
        let chains = clone.state.borrow().chain.len() + snapshot.state.borrow().chain.len();
        if self.ensure_pages(merged.rewrite.len() + chains, Purpose::Growth).await.is_err() {
            merged = plan(Target::OwnPages)?;
        }
        let Merge { table, mut pages, rewrite, in_place, left_clusters, left_pages } = merged;
        let mut md = clone.state.borrow().md.clone();
        set_parent(&mut md, &parent);
        let mut fresh = Fresh::default();
        let flush_first = !rewrite.is_empty();
        let committed: Result<(), Failed> = async {
            self.write_extent_pages(clone.id, &table, rewrite, Purpose::Replacement, &mut pages, &mut fresh).await?;
            self.replace_extent_pages(clone, &table, &in_place).await?;
            self.commit(clone, Next { md, table: &table, extent_pages: pages, flush_first }).await
        }
        .await;
        if let Err(failed) = committed {
            if !failed.certain || self.replace_extent_pages(clone, &clone.map.table(), &in_place).await.is_err() {
                // Both blobs may list the same clusters, so the mark must stay until a recovery has seen it.
                self.has_failed.set(true);
            }
            return Err(self.undo(fresh, failed));
        }
        clone.state.borrow_mut().allocated = table.allocated().count() as u64;
        clone.map.replace(if clone.data_read_only() { table.packed() } else { table });
        self.link(clone, parent);
        let chain = snapshot.state.borrow().chain.clone();
        Ok(Left { clusters: left_clusters, pages: left_pages.into_iter().chain(chain).collect() })
    }

    /// Durably replaces some extent pages of a blob with the entries of `table`.
    pub(crate) async fn replace_extent_pages(&self, blob: &Blob, table: &Table, chunks: &[usize]) -> Result<(), Error> {
        for batch in chunks.chunks(STEP as usize) {
            let pages = batch.iter().map(|chunk| (blob.extent_page_of(*chunk), extent_page(blob.id, table, *chunk)));
            self.write_pages(&pages.filter(|(page, _)| *page != 0).collect::<Vec<_>>()).await?;
            self.flush().await?;
        }
        Ok(())
    }

    /// Zeroes and flushes a blob's root page, which deletes the blob on disk.
    async fn remove_root(&self, blob: &Blob) -> Result<(), Error> {
        let root = blob.id.page().ok_or_else(|| Error::Damaged(format!("{} is not a valid blob ID", blob.id)))?;
        self.zero_page(root).await?;
        self.flush().await
    }

    /// Removes a blob from the in-memory state.
    fn forget(&self, blob: &Rc<Blob>) {
        blob.removed.set(true);
        self.link(blob, Parent::None);
        let mut state = self.state.borrow_mut();
        let (name, uuid) = {
            let blob = blob.state.borrow();
            (blob.name.clone(), blob.uuid)
        };
        if state.names.get(&name) == Some(&blob.id) {
            state.names.remove(&name);
        }
        if let Some(uuid) = uuid.filter(|uuid| state.uuids.get(uuid) == Some(&blob.id)) {
            state.uuids.remove(&uuid);
        }
        state.blobs.remove(&blob.id);
    }
}

/// Returns all clusters and pages of a blob.
fn everything(blob: &Blob) -> Left {
    Left { clusters: blob.map.table().allocated().map(|(_, at)| at).collect(), pages: blob.pages() }
}
