//! State shared by all handles of a store: the device, the allocators, the blobs and the locks.
//!
//! # Locks
//! [`StoreState`] is never borrowed across an await. Operations exclude each other by locking the blobs that they change
//! ([`LoadedStore::begin`]). A blob's metadata is written under its `md` mutex, and the super block under `super_lock`. An
//! operation must quiesce a blob before taking its `md` mutex, because in-flight I/O may need the mutex. Only an
//! operation that has locked two blobs may hold both of their mutexes. A checkpoint takes `md` mutexes, so their holders
//! must not change entries through the journal.

use super::{Excluded, Segments, copies::Copies};
use crate::{
    alloc::{Clusters, Pages},
    blob::Blob,
    checksums,
    device::{Device, DeviceError},
    error::Error,
    hooks::Hooks,
    journal::Journal,
    lost::Lost,
    sync::{Epochs, Gate, LocalMutex, WaitList},
    types::*,
};
use blobstore_format::{Geometry, SuperBlock};
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, HashMap},
    rc::Rc,
};
use uuid::Uuid;

/// Maximum number of concurrent requests per operation.
pub(crate) const IN_FLIGHT: usize = 8;

/// Lifecycle phase of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Loaded,
    Unloading,
    Ended,
}

/// Mutable state of a store.
pub(crate) struct StoreState {
    pub(crate) geometry: Geometry,
    pub(crate) super_block: SuperBlock,
    /// Whether the on-disk super block marks the store as in use.
    pub(crate) dirty: bool,
    /// A write with an unknown outcome left something reserved that may be free. Only recovery can resolve this, so the
    /// store must not be marked clean.
    pub(crate) uncertain: bool,
    pub(crate) clusters: Clusters,
    pub(crate) pages: Pages,
    pub(crate) segments: Segments,
    /// The blobs that could not be loaded.
    pub(crate) excluded: BTreeMap<BlobId, Excluded>,
    pub(crate) super_blob: Rc<Blob>,
    pub(crate) blobs: BTreeMap<BlobId, Rc<Blob>>,
    /// Names in use, including those of volumes being created.
    pub(crate) names: HashMap<String, BlobId>,
    pub(crate) uuids: HashMap<Uuid, BlobId>,
    /// Whether any blob was loaded with an external snapshot as its parent. If not, I/O need not check for one.
    pub(crate) has_external_clones: bool,
    pub(crate) name: String,
    pub(crate) uuid: Uuid,
}

/// Coalesces concurrent flushes.
#[derive(Default)]
struct Flushes {
    started: Cell<u64>,
    completed: Cell<u64>,
    running: Cell<bool>,
    last_has_failed: Cell<bool>,
    waiting: WaitList,
}

/// An lvstore that is open on a device. [`Store`](super::Store) and the handles of its lvols share it.
pub(crate) struct LoadedStore {
    pub(crate) device: Rc<dyn Device>,
    pub(crate) hooks: Rc<dyn Hooks>,
    pub(crate) state: RefCell<StoreState>,
    pub(crate) phase: Cell<Phase>,
    /// The disk may lack writes that the state in memory relies on, so nothing may be written until the next load.
    pub(crate) has_failed: Cell<bool>,
    /// Operations in progress.
    pub(crate) operations: Gate,
    /// Number of deletions in progress. Their clusters become free after their blobs have disappeared.
    pub(crate) deletions: Cell<usize>,
    /// In-flight disk accesses of this crate's data path that are based on a map lookup.
    pub(crate) accesses: Epochs,
    pub(crate) lost: Lost,
    pub(crate) checksums: checksums::Local,
    pub(crate) super_lock: LocalMutex,
    pub(crate) copies: Copies,
    /// Held while a volume's parent changes, so that concurrent changes cannot form a cycle.
    pub(crate) relink: LocalMutex,
    pub(crate) journal: Journal,
    flushes: Flushes,
}

impl LoadedStore {
    pub(crate) fn new(device: Rc<dyn Device>, hooks: Rc<dyn Hooks>, state: StoreState, journal: Journal) -> Self {
        Self {
            device,
            hooks,
            lost: Lost::of(&state),
            checksums: checksums::Local::default(),
            state: RefCell::new(state),
            phase: Cell::new(Phase::Loaded),
            has_failed: Cell::new(false),
            operations: Gate::default(),
            deletions: Cell::new(0),
            accesses: Epochs::default(),
            copies: Copies::default(),
            super_lock: LocalMutex::default(),
            relink: LocalMutex::default(),
            journal,
            flushes: Flushes::default(),
        }
    }

    pub(crate) fn check_loaded(&self) -> Result<(), Error> {
        if self.phase.get() == Phase::Loaded { self.check_not_failed() } else { Err(Error::Unloaded) }
    }

    pub(crate) fn check_not_failed(&self) -> Result<(), Error> {
        if self.has_failed.get() { Err(DeviceError::Io.into()) } else { Ok(()) }
    }

    pub(crate) fn geometry(&self) -> Geometry {
        self.state.borrow().geometry
    }

    pub(crate) fn cluster_size(&self) -> u64 {
        self.state.borrow().geometry.cluster_size.into()
    }

    pub(crate) fn subcluster_size(&self) -> u64 {
        self.state.borrow().geometry.subcluster_size().into()
    }

    /// The blob with this id.
    pub(crate) fn blob(&self, id: BlobId) -> Option<Rc<Blob>> {
        self.state.borrow().blobs.get(&id).cloned()
    }

    /// Makes all completed writes durable together with their checksums.
    pub(crate) async fn flush(&self) -> Result<(), Error> {
        let has_unwritten = self.checksums.has_unwritten();
        let logged = if has_unwritten { Box::pin(self.write_checksum_log()).await } else { Ok(()) };
        self.flush_device().await.and(logged)
    }

    /// Makes all completed writes durable, if they are not already. Concurrent callers share flushes.
    ///
    /// A failed flush stops the store, because the drive may have dropped its cache (drives fail in parts, rule 35).
    /// Only a lack of space is known to lose nothing.
    pub(crate) async fn flush_device(&self) -> Result<(), Error> {
        self.check_not_failed()?;
        if !self.device.write_cache() {
            self.journal_flush_succeeded(self.journal_flush_begins());
            return Ok(());
        }
        let flushes = &self.flushes;
        let wanted = flushes.started.get() + 1;
        loop {
            // Wait until a flush that started after this call has completed, or until this caller can start one.
            let done = flushes
                .waiting
                .until(|| {
                    if flushes.completed.get() >= wanted {
                        Some(true)
                    } else {
                        (!flushes.running.get()).then_some(false)
                    }
                })
                .await;
            self.check_not_failed()?;
            if done {
                return Ok(());
            }
            let number = flushes.started.get() + 1;
            flushes.started.set(number);
            flushes.running.set(true);
            self.state.borrow_mut().clusters.flush_begins();
            let journal = self.journal_flush_begins();
            let result = self.device.flush().await;
            flushes.running.set(false);
            flushes.last_has_failed.set(result.is_err());
            self.state.borrow_mut().clusters.flush_ends(result.is_ok());
            if result.is_ok() {
                self.journal_flush_succeeded(journal);
                flushes.completed.set(number);
            } else if result != Err(DeviceError::NoSpace) {
                self.has_failed.set(true);
            }
            flushes.waiting.wake_all();
            result?;
        }
    }

    /// Repeats a flush that has failed for lack of space. The copy that it should have made durable can otherwise tear
    /// together with the one that is written next.
    pub(super) async fn repeat_failed_flush(&self) -> Result<(), Error> {
        if self.flushes.last_has_failed.get() { self.flush().await } else { Ok(()) }
    }

    /// Waits until no I/O uses a map lookup made before this call.
    pub(crate) async fn grace(&self) {
        self.accesses.drain().await;
        self.hooks.grace().await;
    }

    /// Records a write with an unknown outcome. What it referenced stays reserved until the store is recovered.
    pub(crate) fn set_uncertain(&self) {
        self.state.borrow_mut().uncertain = true;
    }
}
