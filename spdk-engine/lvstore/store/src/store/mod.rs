//! One lvstore on one device.
//!
//! A [`Store`] is a handle; its clones refer to the same store. It is opened by [`Store::load`] or created by
//! [`Store::format`], and closed by [`Store::unload`], after which methods return
//! [`Error::Unloaded`]. Dropping the last handle is equivalent to a crash: the next load runs recovery.

mod copies;
mod disk;
mod excluded;
mod format;
mod grow;
mod loaded;
mod read;
mod scrub;
mod segments;

pub(crate) use disk::{check_blocks, write_zero_bytes};
pub(crate) use excluded::Excluded;
pub(crate) use loaded::{IN_FLIGHT, LoadedStore, Phase, StoreState};
pub(crate) use read::{read_if_readable, read_label, read_pages, read_tolerantly, require_responsive};
pub use scrub::Scrubbed;
pub(crate) use segments::{Purpose, Segments, existing_pages};

use crate::{device::Device, error::Error, hooks::Hooks, load, lvol::Lvol, types::*};
use blobstore_format::directory;
use std::rc::Rc;
use uuid::Uuid;

/// A loaded lvstore.
#[derive(Clone)]
pub struct Store {
    pub(crate) inner: Rc<LoadedStore>,
}

/// The result of probing a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Label {
    /// Whether the store was unloaded cleanly.
    pub clean: bool,
    /// Cluster size in bytes.
    pub cluster_size: u32,
    /// Recorded device size in bytes.
    pub size: u64,
}

impl Store {
    /// Reads the super block to detect an lvstore. Returns `Ok(None)` if the device contains something else,
    /// [`Error::Unsupported`] if the lvstore has another format, and [`Error::Damaged`] if its super block is corrupt.
    pub async fn probe(device: &Rc<dyn Device>) -> Result<Option<Label>, Error> {
        match read_label(&**device).await {
            Ok(sb) => Ok(Some(Label { clean: sb.clean != 0, cluster_size: sb.cluster_size, size: sb.size })),
            Err(Error::NotAStore(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Opens the store on a device, recovering it after an unclean shutdown. `progress` is called periodically.
    ///
    /// Volumes that depend on an external snapshot of SPDK are [degraded](LvolInfo::is_degraded).
    ///
    /// Errors: [`Error::NotAStore`], [`Error::Unsupported`], [`Error::Damaged`] (nothing is written in these cases).
    pub async fn load(
        device: Rc<dyn Device>,
        hooks: Rc<dyn Hooks>,
        options: LoadOptions,
        progress: &dyn Fn(LoadProgress),
    ) -> Result<(Self, LoadReport), Error> {
        let (inner, report) = load::load(device, hooks, &options, progress).await?;
        let store = Self { inner: Rc::new(inner) };
        options.retained.into_iter().for_each(|retained| store.retain(retained));
        store.inner.open_checksums().await?;
        // With continuous retained memory, the discarded writes are known to have been in flight.
        if store.has_rejected_retained() {
            store.inner.add_discarded(&report.discarded).await?;
        }
        if options.salvage.is_some() {
            for blob in &report.damaged {
                store.delete_damaged(blob.id).await?;
            }
        }
        Ok((store, report))
    }

    /// Unloads the store cleanly: waits for in-flight operations and I/O, empties the journal and marks the store clean.
    /// If the outcome of an earlier write is unknown, the store is left dirty for the next load to recover.
    ///
    /// The store is unloaded even if this fails, and the next load recovers it.
    pub async fn unload(&self) -> Result<(), Error> {
        self.stop().await?;
        let result = async {
            self.inner.checkpoint().await?;
            self.inner.close_checksums().await?;
            let (dirty, uncertain) = {
                let state = self.inner.state.borrow();
                (state.dirty, state.uncertain)
            };
            match (dirty, uncertain) {
                (false, _) => Ok(()),
                (true, true) => self.inner.flush().await,
                (true, false) => self.inner.write_clean().await,
            }
        }
        .await;
        self.abandon();
        result
    }

    /// Whether [`Store::maintain`] has work to do. This is cheap enough to be asked after every write.
    pub fn needs_maintenance(&self) -> bool {
        self.inner.needs_maintenance()
    }

    /// Writes the journal's changes to the extent pages, or settles them, if that is due. I/O continues meanwhile. A store
    /// that is never maintained stays correct, but a write then has to wait whenever the journal is full.
    pub async fn maintain(&self) -> Result<(), Error> {
        self.inner.maintain().await
    }

    /// Empties the journal and flushes the device, so that a snapshot that follows has little to write. I/O continues meanwhile.
    pub async fn checkpoint(&self) -> Result<(), Error> {
        let _operation = self.inner.begin(&[])?;
        self.inner.mark_dirty().await?;
        self.inner.checkpoint().await?;
        self.inner.flush().await
    }

    /// Makes the first writes so far durable, and independent of their checksums. Call this a few seconds after a write.
    /// Recovery cannot tell a write that was lost from one that was corrupted later, and discards both.
    pub async fn settle(&self) -> Result<(), Error> {
        self.inner.settle_all().await
    }

    /// Notes in the journal that the first writes before the latest flush are durable, so that recovery keeps them even if
    /// they become corrupt. Unlike [`Self::settle`], this flushes nothing. Call it soon after a flush.
    pub async fn record_flush(&self) -> Result<(), Error> {
        self.inner.record_flush().await
    }

    /// Closes the store immediately without writing, for example after the device was removed.
    pub fn abandon(&self) {
        self.inner.phase.set(Phase::Ended);
    }

    /// Rejects new operations and I/O, and waits for those in flight.
    async fn stop(&self) -> Result<(), Error> {
        if self.inner.phase.get() != Phase::Loaded {
            return Err(Error::Unloaded);
        }
        self.inner.phase.set(Phase::Unloading);
        let _none = self.inner.operations.close().await;
        let blobs: Vec<_> = self.inner.state.borrow().blobs.values().cloned().collect();
        for blob in blobs {
            let _quiet = blob.io.close().await;
        }
        self.inner.check_not_failed().inspect_err(|_| self.abandon())
    }

    /// Returns the store's properties.
    pub fn info(&self) -> StoreInfo {
        let state = self.inner.state.borrow();
        let geometry = &state.geometry;
        let for_checksums = self.inner.checksum_blob().map_or(0, |blob| blob.num_clusters() as u32);
        let capacity = geometry.data_clusters().saturating_sub(directory::budget(geometry) + for_checksums);
        StoreInfo {
            uuid: state.uuid,
            name: state.name.clone(),
            cluster_size: geometry.cluster_size,
            io_unit_size: geometry.io_unit_size,
            md_page_size: geometry.md_page_size,
            total_data_clusters: capacity.into(),
            free_clusters: state.clusters.free().saturating_sub(state.missing_spare_clusters()).min(capacity).into(),
            free_md_pages: state.pages.free(),
            max_growable_size: geometry.max_growable_size(),
        }
    }

    /// Whether the store has stopped itself, for example after a failed flush. It then fails every request, and must be
    /// loaded again.
    pub fn has_failed(&self) -> bool {
        self.inner.has_failed.get()
    }

    /// All volumes, in the order of their blob ids.
    pub fn lvols(&self) -> Vec<Lvol> {
        let state = self.inner.state.borrow();
        state.blobs.keys().filter_map(|id| self.lvol(*id)).collect()
    }

    /// The volume with this blob id.
    pub fn lvol(&self, id: BlobId) -> Option<Lvol> {
        let blob = self.inner.blob(id).filter(|blob| !self.inner.is_hidden(&blob.state.borrow().md));
        blob.map(|blob| Lvol::new(&self.inner, &blob))
    }

    /// The volume with this name.
    pub fn lvol_by_name(&self, name: &str) -> Option<Lvol> {
        let id = self.inner.state.borrow().names.get(name).copied()?;
        self.lvol(id)
    }

    /// The volume with this UUID.
    pub fn lvol_by_uuid(&self, uuid: Uuid) -> Option<Lvol> {
        let id = self.inner.state.borrow().uuids.get(&uuid).copied()?;
        self.lvol(id)
    }
}
