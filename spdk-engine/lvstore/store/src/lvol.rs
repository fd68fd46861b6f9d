//! Data path and operations of one volume.
//!
//! An [`Lvol`] is a handle; its clones refer to the same volume. After the volume is deleted or the store is unloaded,
//! methods return [`Error::NotFound`] or [`Error::Unloaded`].
//!
//! Structural operations (snapshot, delete, resize, …) on one volume are mutually exclusive: as in SPDK, the second
//! fails with [`Error::Busy`]. I/O continues during them, except while paused by [`crate::Hooks::quiesce`]. I/O to a
//! degraded volume fails with [`Error::ExternalSnapshot`].

use crate::{
    blob::Blob,
    device::Device,
    error::Error,
    injected::{self, Bug},
    map::Map,
    store::{LoadedStore, Store},
    sync::GateGuard,
    types::*,
};
use std::{ops::Range, rc::Rc, sync::Arc};
use uuid::Uuid;

/// A volume: an lvol, snapshot or clone.
#[derive(Clone)]
pub struct Lvol {
    inner: Rc<LoadedStore>,
    blob: Rc<Blob>,
}

impl PartialEq for Lvol {
    fn eq(&self, other: &Self) -> bool {
        Rc::ptr_eq(&self.blob, &other.blob)
    }
}

impl std::fmt::Debug for Lvol {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lvol").field("id", &self.blob.id).field("name", &self.blob.name()).finish_non_exhaustive()
    }
}

impl Lvol {
    pub(crate) fn new(inner: &Rc<LoadedStore>, blob: &Rc<Blob>) -> Self {
        Self { inner: inner.clone(), blob: blob.clone() }
    }

    /// Returns the store and the blob, or an error if the store was unloaded or the blob was deleted.
    pub(crate) fn parts(&self) -> Result<(&LoadedStore, &Rc<Blob>), Error> {
        self.inner.check_loaded()?;
        self.blob.check()?;
        Ok((&self.inner, &self.blob))
    }

    /// Enters the I/O gate. `writing` is set for requests that modify data.
    pub(crate) async fn enter(&self, writing: bool) -> Result<GateGuard<'_>, Error> {
        self.parts()?;
        let inside = self.blob.io.enter().await;
        // The volume may have been deleted or made read-only during the wait.
        self.check_io(writing)?;
        Ok(inside)
    }

    fn check_io(&self, writing: bool) -> Result<(), Error> {
        self.parts()?;
        self.inner.check_external(&self.blob)?;
        if self.blob.data_read_only() {
            if writing {
                return Err(Error::NotPermitted(format!("{:?} is read-only", self.blob.name())));
            }
            self.blob.check_not_abandoned()?;
        }
        Ok(())
    }

    /// Returns the store that contains the volume.
    pub fn store(&self) -> Store {
        Store { inner: self.inner.clone() }
    }

    /// Returns the volume's blob ID.
    pub fn id(&self) -> BlobId {
        self.blob.id
    }

    /// Returns the volume's name.
    pub fn name(&self) -> String {
        self.blob.name()
    }

    /// Returns the volume's properties.
    pub fn info(&self) -> LvolInfo {
        self.inner.info(&self.blob)
    }

    /// Returns the volume's size in bytes.
    pub fn size_bytes(&self) -> u64 {
        self.blob.num_clusters() * self.inner.cluster_size()
    }

    /// Returns the volume's cluster map, which any reactor may read.
    pub fn map(&self) -> Arc<Map> {
        self.blob.map.clone()
    }

    // ---- data path ----

    /// Reads `len` bytes. Offset and length are multiples of the I/O unit.
    pub async fn read(&self, offset: u64, len: usize) -> Result<Vec<u8>, Error> {
        let _inside = self.enter(false).await?;
        let data = self.inner.read(&self.blob, offset, len).await?;
        // The content of a snapshot can change as soon as it is abandoned.
        self.blob.check_not_abandoned().map(|()| data)
    }

    /// Writes `data`. Unless the write is aligned to subclusters, the clusters are first filled with the parent's data.
    ///
    /// The calling I/O counts as in flight, so this call proceeds even while [`crate::Hooks::quiesce`] is waiting. A
    /// request that arrives after the hook has returned waits for the operation. It could otherwise replace a cluster
    /// that the volume inherits from a deleted snapshot, and lose the writes to that cluster.
    ///
    /// Errors: [`Error::NoSpace`]; [`Error::NotPermitted`] when read-only; [`Error::Invalid`] beyond the end.
    pub async fn write(&self, offset: u64, data: &[u8]) -> Result<(), Error> {
        let _inside = self.enter(true).await?;
        match self.inner.write(&self.blob, offset, data).await {
            Err(Error::Unreadable(_)) => {
                let range = offset..offset + data.len() as u64;
                Box::pin(self.inner.write_over_unreadable(&self.blob, range, Some(data))).await
            }
            written => written,
        }
    }

    /// Zeroes a range. A thin volume frees whole clusters as [`Self::unmap`] does; a thick volume keeps them.
    pub async fn write_zeroes(&self, offset: u64, len: u64) -> Result<(), Error> {
        self.zero(offset, len, false).await
    }

    /// Deallocates a range. It then reads as zeroes, even on a clone whose parent has data there. A thin volume frees
    /// whole clusters, and allocates none for whole subclusters.
    pub async fn unmap(&self, offset: u64, len: u64) -> Result<(), Error> {
        self.zero(offset, len, true).await
    }

    async fn zero(&self, offset: u64, len: u64, unmap: bool) -> Result<(), Error> {
        let _inside = self.enter(true).await?;
        match self.inner.zero(&self.blob, offset, len, unmap).await {
            Err(Error::Unreadable(_)) => {
                Box::pin(self.inner.write_over_unreadable(&self.blob, offset..offset + len, None)).await
            }
            zeroed => zeroed,
        }
    }

    /// Durably makes reads of a range fail with [`Error::Unreadable`] until it is written, zeroed or deallocated. Snapshots,
    /// clones and copies of the volume inherit the error.
    ///
    /// Errors: [`Error::Unreadable`] if the store has too many lost ranges.
    pub async fn write_uncorrectable(&self, offset: u64, len: u64) -> Result<(), Error> {
        let _inside = self.enter(true).await?;
        self.inner.write_uncorrectable(&self.blob, offset, len).await
    }

    /// Reads a range, and returns the ascending byte ranges in it that are lost or that the device cannot read.
    ///
    /// Errors: [`Error::Device`] if the device fails as a whole.
    pub async fn find_unreadable(&self, offset: u64, len: usize) -> Result<Vec<Range<u64>>, Error> {
        let _inside = self.enter(false).await?;
        Ok(self.inner.salvage(&self.blob, offset, len).await?.unreadable)
    }

    /// Lets copies mark the unreadable blocks that this snapshot itself stores in a range; see [`Store::defer_losses`].
    /// It has no effect on a writable volume.
    pub fn accept_loss(&self, range: Range<u64>) -> Result<(), Error> {
        let (inner, blob) = self.parts()?;
        inner.lost.accept(blob, range);
        Ok(())
    }

    /// Durably rewrites the unreadable blocks in a range of a snapshot, for every volume that shares them. `data` must be
    /// the snapshot's original content. Readable blocks are not changed.
    ///
    /// Errors: [`Error::NotPermitted`] if the volume is writable.
    pub async fn repair(&self, offset: u64, data: &[u8]) -> Result<(), Error> {
        let (inner, blob) = self.parts()?;
        inner.rewrite_unreadable(blob, offset, data).await
    }

    /// Makes all completed writes durable.
    pub async fn flush(&self) -> Result<(), Error> {
        self.parts()?;
        if injected::is(Bug::NoFlush) {
            return Ok(());
        }
        if injected::is(Bug::FlushLeavesRecords) {
            return Box::pin(self.inner.flush_device()).await;
        }
        self.inner.flush().await
    }

    // ---- operations ----

    /// Renames the volume. Errors: [`Error::Exists`], [`Error::Invalid`], [`Error::NotPermitted`] when read-only.
    pub async fn rename(&self, name: &str) -> Result<(), Error> {
        let (inner, blob) = self.parts()?;
        inner.rename(blob, name, false).await
    }

    /// Like [`Self::rename`], but also renames a snapshot, which SPDK does not permit.
    pub async fn rename_snapshot(&self, name: &str) -> Result<(), Error> {
        let (inner, blob) = self.parts()?;
        inner.rename(blob, name, true).await
    }

    /// Resizes the volume, rounding up to whole clusters. Shrinking discards the data beyond the new end. An added
    /// range reads as zeroes or, on a clone, as the parent's data.
    ///
    /// Errors: [`Error::NotPermitted`] when read-only, [`Error::NoSpace`], [`Error::Busy`].
    pub async fn resize(&self, size_bytes: u64) -> Result<(), Error> {
        let (inner, blob) = self.parts()?;
        inner.resize(blob, inner.size_in_clusters(size_bytes)?).await
    }

    /// Makes the volume permanently read-only.
    #[cfg(any(test, feature = "testing"))]
    pub async fn set_read_only(&self) -> Result<(), Error> {
        let (inner, blob) = self.parts()?;
        inner.set_read_only(blob).await
    }

    /// Creates a read-only snapshot that takes over all clusters; this volume becomes a thin clone of it.
    ///
    /// Errors: [`Error::Exists`], [`Error::Invalid`] on a read-only volume, [`Error::NoSpace`], [`Error::Busy`].
    pub async fn snapshot(&self, name: &str, uuid: Uuid) -> Result<Lvol, Error> {
        self.snapshot_with_rank(name, uuid, None).await
    }

    /// Like [`Self::snapshot`], for a snapshot that has a [drop rank](Self::set_drop_rank) from the start.
    pub async fn snapshot_with_rank(&self, name: &str, uuid: Uuid, drop_rank: Option<u8>) -> Result<Lvol, Error> {
        let (inner, blob) = self.parts()?;
        let snapshot = inner.snapshot(blob, name, uuid, drop_rank).await?;
        Ok(Self::new(&self.inner, &snapshot))
    }

    /// Creates a thin, writable clone of this read-only volume.
    ///
    /// Errors: [`Error::Exists`], [`Error::Invalid`] when it is not read-only, [`Error::NoSpace`], [`Error::Busy`].
    pub async fn clone_to(&self, name: &str, uuid: Uuid) -> Result<Lvol, Error> {
        self.clone_with_rank(name, uuid, None).await
    }

    /// Like [`Self::clone_to`], for a clone that has a [drop rank](Self::set_drop_rank) from the start.
    pub async fn clone_with_rank(&self, name: &str, uuid: Uuid, drop_rank: Option<u8>) -> Result<Lvol, Error> {
        let (inner, blob) = self.parts()?;
        let clone = inner.clone_blob(blob, name, uuid, drop_rank).await?;
        Ok(Self::new(&self.inner, &clone))
    }

    /// Deletes the volume. The single clone of a snapshot inherits its clusters. Errors: [`Error::NotPermitted`] with
    /// two or more clones, [`Error::Busy`].
    pub async fn delete(&self) -> Result<(), Error> {
        let (inner, blob) = self.parts()?;
        inner.delete(blob).await
    }

    /// Durably makes the volume droppable, or guarantees it again. [`Store::choose_drop`] takes the lowest rank first, and takes
    /// the rank 255 only if that frees data or lets a descendant be written.
    ///
    /// Errors: [`Error::NotPermitted`] if the volume is being dropped, [`Error::Busy`].
    pub async fn set_drop_rank(&self, rank: Option<u8>) -> Result<(), Error> {
        let (inner, blob) = self.parts()?;
        inner.set_drop_rank(blob, rank).await
    }

    /// Durably gives up the content of a snapshot, which may then only be deleted. Its clones keep their content.
    /// [`Self::prepare_delete`] then copies only what the clone has overwritten.
    ///
    /// Errors: [`Error::Invalid`] when it is not read-only, [`Error::Busy`].
    pub async fn abandon(&self) -> Result<(), Error> {
        let (inner, blob) = self.parts()?;
        inner.abandon(blob).await
    }

    /// Copies one batch of the data that [`Self::delete`] would have to copy before the volume's clone can inherit its
    /// clusters. Returns the cluster at which to continue, or `None` when done.
    /// Until its parent changes, the clone then fills whole clusters at their first write.
    ///
    /// Errors: as for [`Self::delete`].
    pub async fn prepare_delete(&self, part: CopyPart) -> Result<Option<u64>, Error> {
        let (inner, blob) = self.parts()?;
        inner.prepare_delete(blob, part).await
    }

    /// Returns the number of clusters that this volume reads from its ancestors.
    pub fn shared_clusters(&self) -> Result<u64, Error> {
        let (inner, blob) = self.parts()?;
        Ok(inner.shared(blob, 0..blob.num_clusters()).count() as u64)
    }

    /// Copies one batch of the clusters that this volume or snapshot reads from its ancestors, and removes the parent
    /// when none remains. The volume stays thin, and concurrent writes are allowed. Returns the cluster at which to
    /// continue, or `None` when the volume has no parent.
    ///
    /// Errors: [`Error::ExternalSnapshot`]; [`Error::NoSpace`]; [`Error::Busy`].
    /// Clusters copied so far are kept.
    pub async fn flatten(&self, part: CopyPart) -> Result<Option<u64>, Error> {
        let (inner, blob) = self.parts()?;
        inner.flatten(blob, part).await
    }

    /// Makes a read-only volume the parent of this thin volume without changing its content: clusters that would differ
    /// are copied first. Concurrent writes are allowed. Copies at most `most` clusters and returns the number
    /// remaining, or 0 when done.
    ///
    /// Errors: [`Error::Exists`] if it is already the parent; [`Error::Invalid`] if it is writable, larger, or a
    /// descendant; [`Error::NoSpace`]; [`Error::Busy`]. Clusters copied so far are kept.
    pub async fn rebase(&self, snapshot: &Lvol, most: u64) -> Result<u64, Error> {
        let (inner, blob) = self.parts()?;
        let (_, parent) = snapshot.parts()?;
        if !Rc::ptr_eq(&self.inner, &snapshot.inner) {
            return Err(Error::Invalid("the snapshot is in another store".into()));
        }
        if blob.map.records_checksums() {
            inner.turn_on(parent).await?;
        }
        inner.rebase(blob, parent, most).await
    }

    /// Frees the clusters whose content equals that of the parent snapshot. Compares at most `part.most` of the volume's
    /// own clusters, and returns the cluster at which to continue, or `None` at the end. No content changes. Concurrent
    /// writes are allowed: those to the batch wait for the comparison, and clusters that are being allocated are skipped.
    ///
    /// Errors: [`Error::Invalid`] unless the volume is thin and its parent is read-only; [`Error::Busy`].
    pub async fn deduplicate(&self, part: CopyPart) -> Result<Option<u64>, Error> {
        let (inner, blob) = self.parts()?;
        inner.deduplicate(blob, part).await
    }

    /// Returns one batch of the clusters in which this volume may differ from `base`, or from zeroes, at this moment.
    ///
    /// Errors: [`Error::ExternalSnapshot`].
    pub fn difference(&self, base: Option<&Lvol>, part: CopyPart) -> Result<Difference, Error> {
        let (inner, blob) = self.parts()?;
        inner.difference(blob, self.blob_in_same_store(base)?, part)
    }

    fn blob_in_same_store<'a>(&self, base: Option<&'a Lvol>) -> Result<Option<&'a Rc<Blob>>, Error> {
        if base.is_some_and(|base| !Rc::ptr_eq(&self.inner, &base.inner)) {
            return Err(Error::Invalid("the base is in another store".into()));
        }
        Ok(base.map(|base| &base.blob))
    }

    /// Copies one batch of the clusters that differ from `base` (or of all data, without a base) to the same offsets of
    /// another device. Both volumes must be read-only. If the target starts with the content of `base` (or zeroes), it
    /// equals this volume once all batches are copied, in any order.
    /// Unreadable blocks are passed to [`Device::write_uncorrectable`]; if that fails, the error is [`Error::Unreadable`].
    ///
    /// Errors: [`Error::NotPermitted`] if either is writable; [`Error::Invalid`] if the target is too small or its
    /// block size does not divide the store's; [`Error::NotFound`] if this volume is deleted while it is being copied.
    pub async fn copy_difference(
        &self,
        base: Option<&Lvol>,
        target: &Rc<dyn Device>,
        part: CopyPart,
    ) -> Result<CopiedPart, Error> {
        let (inner, blob) = self.parts()?;
        inner.copy_difference(blob, self.blob_in_same_store(base)?, target, part).await
    }

    // ---- attributes ----

    /// The value of a user attribute, `name` and `uuid` included.
    pub fn xattr(&self, name: &str) -> Option<Vec<u8>> {
        self.blob.state.borrow().md.xattr(name).map(<[u8]>::to_vec)
    }

    /// Sets a user attribute durably. `name` and `uuid` are rejected.
    pub async fn set_xattr(&self, name: &str, value: &[u8]) -> Result<(), Error> {
        let (inner, blob) = self.parts()?;
        inner.set_xattr(blob, name, value).await
    }

    /// The value of the last [`Self::set_label`]; empty if there was none.
    pub fn label(&self) -> Vec<u8> {
        self.blob.label()
    }

    /// Replaces the label atomically and durably. The label is stored in user attributes.
    pub async fn set_label(&self, label: &[u8]) -> Result<(), Error> {
        let (inner, blob) = self.parts()?;
        inner.set_label(blob, label).await
    }
}
