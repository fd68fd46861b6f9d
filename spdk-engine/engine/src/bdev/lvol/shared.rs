//! lvstore and volume state shared by all cores, and the volume's bdev ([`LvolBdev`]).
//!
//! *Invariants.* State that changes during I/O is atomic. Report data is protected by mutexes that only control calls
//! lock. The cluster map is the lvstore's own [`lvol_core::Map`], which is read without locks.

use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use engine_bdev::registry::Entry;
use engine_bdev::{Bdev, BdevError, BdevInfo, Channel, IoTypes};
use engine_reactor::{Core, CoreId};
use lvol_core::checksums::Checksums;
use lvol_core::{BlobId, LostBlocks, LvolInfo, Map, Store};
use mirror_core::format::META_SUFFIX;
use serde_json::{Value, json};
use uuid::Uuid;

use super::channel::LvolChannel;
use super::disk::Disk;
use super::durability::Durability;

/// Identifies a loaded lvstore within the process. IDs are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct StoreId(pub u64);

/// Identifies a volume within the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct LvolKey {
    pub store: StoreId,
    pub blob: BlobId,
}

/// Locks a mutex, ignoring poisoning. Lock holders never leave the data half updated.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// lvstore state shared by all cores.
#[derive(Debug)]
pub struct StoreShared {
    pub id: StoreId,
    /// The core that owns the lvstore.
    pub owner: CoreId,
    pub uuid: Uuid,
    /// The base bdev.
    pub base: Arc<Entry>,
    pub disk: Arc<Disk>,
    /// Block size in bytes, taken from the base bdev when the lvstore was formatted.
    pub block_size: u32,
    /// Blocks per cluster.
    pub cluster_blocks: u64,
    /// Whether the base bdev has a volatile write cache.
    pub write_cache: bool,
    pub durability: Durability,
    pub lost: Arc<LostBlocks>,
    pub checksums: Arc<Checksums>,
}

impl StoreShared {
    /// Creates the shared state of an lvstore on `base`.
    #[must_use]
    pub fn new(id: StoreId, owner: CoreId, base: Arc<Entry>, disk: Arc<Disk>, store: &Store) -> Self {
        let info = store.info();
        let write_cache = base.bdev.info().write_cache;
        Self {
            id,
            owner,
            uuid: info.uuid,
            base,
            disk,
            block_size: info.io_unit_size,
            cluster_blocks: u64::from(info.cluster_size / info.io_unit_size),
            write_cache,
            durability: Durability::default(),
            lost: store.lost_blocks(),
            checksums: store.checksums(),
        }
    }

    /// Whether a power failure could currently lose metadata that I/O depends on.
    #[must_use]
    pub fn has_volatile_metadata(&self) -> bool {
        self.write_cache && self.durability.is_volatile()
    }
}

/// Cached volume information for RPC reports, refreshed from the lvstore before use.
#[derive(Debug, Clone)]
pub struct Report {
    pub info: LvolInfo,
    /// Names of the volume's clones.
    pub clones: Vec<String>,
}

/// Volume state shared by its channels.
#[derive(Debug)]
pub struct Volume {
    pub store: Arc<StoreShared>,
    pub blob: BlobId,
    pub map: Arc<Map>,
    /// Whether the volume holds the metadata area of a replica.
    pub is_metadata_area: bool,
    num_blocks: AtomicU64,
    read_only: AtomicBool,
}

impl Volume {
    /// Returns the volume's key.
    #[must_use]
    pub fn key(&self) -> LvolKey {
        LvolKey { store: self.store.id, blob: self.blob }
    }

    /// Whether writes are rejected.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.read_only.load(Ordering::Relaxed)
    }

    /// Returns the current size in blocks.
    #[must_use]
    pub fn num_blocks(&self) -> u64 {
        self.num_blocks.load(Ordering::Relaxed)
    }
}

/// The bdev of a logical volume.
#[derive(Debug)]
pub struct LvolBdev {
    pub volume: Arc<Volume>,
    /// Name of the bdev: the volume's UUID or, if it has none, the lvstore's UUID followed by the blob ID.
    pub name: String,
    uuid: Uuid,
    report: Mutex<Report>,
}

/// UUID namespace for volumes that have no UUID of their own.
const DERIVED: Uuid = Uuid::from_u128(0x52c1_6f6e_0b0c_4c62_9c5f_6d1e_2f5c_91a7);

impl LvolBdev {
    /// Creates the bdev for the volume that `report` and `map` describe.
    #[must_use]
    pub fn new(store: Arc<StoreShared>, map: Arc<Map>, report: Report) -> Self {
        let info = &report.info;
        let name = unique_id(&store, info);
        let uuid = info.uuid.unwrap_or_else(|| Uuid::new_v5(&DERIVED, name.as_bytes()));
        let volume = Volume {
            num_blocks: AtomicU64::new(info.num_clusters * store.cluster_blocks),
            read_only: AtomicBool::new(info.read_only),
            blob: info.id,
            is_metadata_area: info.name.ends_with(META_SUFFIX),
            store,
            map,
        };
        Self { volume: Arc::new(volume), name, uuid, report: Mutex::new(report) }
    }

    /// Returns the cached report.
    #[must_use]
    pub fn report(&self) -> Report {
        lock(&self.report).clone()
    }

    /// Applies a new report from the lvstore. Returns whether the size has changed.
    pub fn update(&self, report: Report) -> bool {
        let blocks = report.info.num_clusters * self.volume.store.cluster_blocks;
        self.volume.read_only.store(report.info.read_only, Ordering::Relaxed);
        *lock(&self.report) = report;
        self.volume.num_blocks.swap(blocks, Ordering::Relaxed) != blocks
    }
}

/// Returns the name of a volume's bdev.
#[must_use]
pub fn unique_id(store: &StoreShared, info: &LvolInfo) -> String {
    match info.uuid {
        Some(uuid) => uuid.to_string(),
        None => format!("{}_{}", store.uuid, info.id.0),
    }
}

impl Bdev for LvolBdev {
    fn info(&self) -> BdevInfo {
        let writable = !self.volume.is_read_only();
        let base = self.volume.store.base.bdev.info();
        BdevInfo {
            name: self.name.clone(),
            product_name: "Logical Volume",
            uuid: self.uuid,
            block_size: self.volume.store.block_size,
            num_blocks: self.num_blocks(),
            physical_block_size: base.physical_block_size,
            optimal_io_boundary: u32::try_from(self.volume.store.cluster_blocks).unwrap_or(0),
            io_types: IoTypes {
                write: writable,
                unmap: writable,
                write_zeroes: writable,
                write_uncorrectable: writable,
                // Unlike SPDK, pass flushes on, because data, metadata and checksums may be volatile.
                flush: true,
                reset: true,
                seek_hole: true,
                seek_data: true,
                ..IoTypes::READ_WRITE
            },
            write_cache: base.write_cache,
        }
    }

    fn num_blocks(&self) -> u64 {
        self.volume.num_blocks()
    }

    fn open(&self, core: &Core) -> Result<Rc<dyn Channel>, BdevError> {
        Ok(Rc::new(LvolChannel::open(core, &self.volume, self.uuid)?))
    }

    /// Unmapped ranges of a volume read as zeroes regardless of the base bdev.
    fn unmap_reads_zeroes(&self) -> bool {
        true
    }

    /// The volume returns when its lvstore is reloaded, so hosts must not take its removal for a deletion.
    fn has_other_paths(&self) -> bool {
        self.volume.store.disk.has_lost_cache()
    }

    fn has_write_table(&self) -> bool {
        true
    }

    fn holds_guest_data(&self) -> bool {
        true
    }

    fn driver_specific(&self) -> Value {
        let Report { info, clones } = self.report();
        let mut lvol = json!({ "lvol_store_uuid": self.volume.store.uuid.to_string(),
            "base_bdev": self.volume.store.base.bdev.info().name, "thin_provision": info.thin,
            "num_allocated_clusters": info.allocated_clusters, "snapshot": info.is_snapshot, "clone": info.is_clone });
        if let (true, Some(parent)) = (info.is_clone, &info.parent_name) {
            lvol["base_snapshot"] = json!(parent);
        }
        if info.is_snapshot && !clones.is_empty() {
            lvol["clones"] = json!(clones);
        }
        lvol["esnap_clone"] = json!(info.is_esnap_clone);
        json!({ "lvol": lvol })
    }

    /// Returns `None`, because examination finds the volume on its disk.
    fn config(&self) -> Option<(&'static str, Value)> {
        None
    }
}
