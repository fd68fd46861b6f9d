//! Options and reports of stores and volumes.

use uuid::Uuid;

/// The id of a blob: `1 << 32` plus the index of its root page. Stays the same while the volume exists.
pub use blobstore_format::BlobId;

/// Longest name of a store or volume, in bytes.
pub const NAME_MAX: usize = blobstore_format::lvs::MAX_NAME;

/// How space is cleared when it is freed or when a store is created. `Default` means unmap.
pub use blobstore_format::descriptor::ClearMethod;

/// Options for creating a store.
#[derive(Clone, Debug)]
pub struct FormatOptions {
    /// Name, 1 to 63 bytes.
    pub name: String,
    /// UUID of the store. The caller generates it, which keeps the store deterministic.
    pub uuid: Uuid,
    /// Cluster size in bytes: a multiple of 32 blocks of the device, and of the metadata page size.
    pub cluster_size: u32,
    /// How the device is cleared first; `Default` means unmap.
    pub clear_method: ClearMethod,
    /// Pages of the metadata region per cluster, in percent. Further pages are taken from free clusters.
    pub md_pages_per_cluster_ratio: u32,
    /// Minimum metadata page size in bytes: a power of two from 4096 to 65536, or 0 to derive it from the device.
    pub md_page_size: u32,
    /// Size in bytes to which the store must be expandable; 0 reserves no extra metadata for expansion.
    pub max_size: u64,
    /// Length of the journal in metadata pages, 8 to 4096. Each page of records takes two of them.
    pub journal_pages: u32,
}

impl FormatOptions {
    /// The defaults: clusters of 4 MiB, one metadata page per cluster, a journal of 16 pages, and unmap.
    pub fn new(name: impl Into<String>, uuid: Uuid) -> Self {
        Self {
            name: name.into(),
            uuid,
            cluster_size: 4 << 20,
            clear_method: ClearMethod::Unmap,
            md_pages_per_cluster_ratio: 100,
            md_page_size: 0,
            max_size: 0,
            journal_pages: 16,
        }
    }
}

/// How to load a store.
#[derive(Clone, Debug, Default)]
pub struct LoadOptions {
    /// Opens a store that a normal load rejects, and deletes its damaged blobs.
    pub salvage: Option<Salvage>,
    /// Memory that outlives this process. Without it, a crash affects checksums as a power loss does.
    pub retained: Option<crate::checksums::Retained>,
}

/// The losses that an operator accepts in addition to the damaged blobs.
#[derive(Clone, Debug, Default)]
pub struct Salvage {
    /// Ends a damaged journal at the damage. Any volume can then lack flushed writes, and its recently trimmed ranges can
    /// show the data of another volume.
    pub truncate_journal: bool,
    /// The UUID of the store, for the case that the super blob is lost. It also becomes the store's name.
    pub uuid: Option<Uuid>,
}

/// Stage of a load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoadStage {
    /// Scanning the metadata pages for root pages.
    Scan,
    /// Reading root and chain pages.
    Blobs,
    /// Reading extent pages.
    Extents,
    /// Resolving interrupted snapshot creations and deletions.
    Repair,
    /// Checking page and cluster ownership.
    Claims,
}

/// Progress of a load: `done` of `total` pages in the current stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoadProgress {
    /// The stage.
    pub stage: LoadStage,
    /// Pages processed.
    pub done: u64,
    /// Total pages.
    pub total: u64,
}

/// A blob that could not be loaded. Its pages and clusters stay reserved, so they are not overwritten.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedBlob {
    /// Blob ID.
    pub id: BlobId,
    /// The blob's name, if it could be read.
    pub name: Option<String>,
    /// Why the blob could not be loaded.
    pub reason: String,
}

/// Result of a load.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadReport {
    /// The store was not unloaded cleanly, so its journal was replayed.
    pub recovered: bool,
    /// Blobs that were excluded because they could not be loaded.
    pub damaged: Vec<DamagedBlob>,
    /// Interrupted snapshot creations and deletions that were resolved: the name and the action taken.
    pub repaired: Vec<String>,
    /// Number of metadata pages of which one copy was unreadable or corrupt, and was rewritten from the other.
    pub repaired_pages: u64,
    /// The byte ranges of the first writes that were discarded, because the disk does not have their data.
    pub discarded: std::collections::BTreeMap<BlobId, Vec<std::ops::Range<u64>>>,
}

/// Properties of a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreInfo {
    /// UUID.
    pub uuid: Uuid,
    /// Name.
    pub name: String,
    /// Cluster size in bytes.
    pub cluster_size: u32,
    /// I/O unit size in bytes.
    pub io_unit_size: u32,
    /// Metadata page size in bytes.
    pub md_page_size: u32,
    /// Total data clusters.
    pub total_data_clusters: u64,
    /// Clusters free.
    pub free_clusters: u64,
    /// Metadata pages free. The next checkpoint or load may take or free some of them.
    pub free_md_pages: u32,
    /// Maximum device size in bytes that the store can use in full.
    pub max_growable_size: u64,
}

/// Options for creating a volume.
#[derive(Clone, Debug)]
pub struct CreateOptions {
    /// Name, 1 to 63 bytes, unique in the store.
    pub name: String,
    /// UUID, generated by the caller.
    pub uuid: Uuid,
    /// Bytes; rounded up to whole clusters.
    pub size_bytes: u64,
    /// Whether clusters are allocated at their first write only.
    pub thin: bool,
    /// How freed clusters are cleared.
    pub clear_method: ClearMethod,
}

/// Selects one batch of the clusters that differ between two volumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyPart {
    /// The first cluster to examine.
    pub first: u64,
    /// Maximum number of clusters to report or copy.
    pub most: u64,
}

/// One batch of the clusters that differ between two volumes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The clusters, in ascending order.
    pub differing: Vec<u64>,
    /// The first cluster of the next batch.
    pub next: u64,
    /// Volume size in clusters. This is the last batch if `next` has reached this value.
    pub clusters: u64,
}

/// Result of copying one batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopiedPart {
    /// The first cluster of the next batch. All differing clusters from the start of this batch up to it were copied.
    pub next: u64,
    /// Volume size in clusters. This is the last batch if `next` has reached this value.
    pub clusters: u64,
    /// Clusters that were copied.
    pub copied: u64,
}

/// Properties of a volume. Except for `is_degraded`, they depend only on the disk, so a load does not change them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LvolInfo {
    /// Id of its blob.
    pub id: BlobId,
    /// Name.
    pub name: String,
    /// UUID; `None` in a store of an older SPDK (its identifier is then `<store uuid>_<blob id in decimal>`).
    pub uuid: Option<Uuid>,
    /// Size in clusters.
    pub num_clusters: u64,
    /// Clusters owned by the volume.
    pub allocated_clusters: u64,
    /// Whether clusters are allocated at their first write.
    pub thin: bool,
    /// Whether the volume rejects writes.
    pub read_only: bool,
    /// Whether it is read-only or has a clone. The disk format does not distinguish a snapshot from another read-only
    /// volume. Unlike in SPDK, a snapshot without clones is therefore still a snapshot after a load.
    pub is_snapshot: bool,
    /// Whether it has a parent snapshot.
    pub is_clone: bool,
    /// Whether its (nearest) parent is an external snapshot of SPDK.
    pub is_esnap_clone: bool,
    /// Whether its chain of parents ends in an external snapshot, so that it cannot be read or written.
    pub is_degraded: bool,
    /// Parent snapshot.
    pub parent: Option<BlobId>,
    /// Name of the parent snapshot.
    pub parent_name: Option<String>,
    /// Blob IDs of the volume's clones, in ascending order.
    pub clones: Vec<BlobId>,
    /// The rank with which it is [droppable](crate::Lvol::set_drop_rank).
    pub drop_rank: Option<u8>,
    /// Whether it is being dropped, so that it can only be deleted.
    pub is_dropped: bool,
    /// How freed clusters are cleared.
    pub clear_method: ClearMethod,
}

/// The space that a volume takes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SpaceUse {
    /// Name of the volume.
    pub name: String,
    /// Name of its parent snapshot.
    pub parent: Option<String>,
    /// Whether it has a drop rank, and at most one clone that volumes without a rank depend on.
    pub is_droppable: bool,
    /// Bytes of both copies of its metadata pages.
    pub metadata_bytes: u64,
    /// Clusters owned by the volume.
    pub allocated: u64,
    /// Clusters that it would own at most after its droppable ancestors had been merged into it.
    pub held: u64,
    /// Clusters that deleting the volume would free: its own, unless a single clone would inherit them.
    pub exclusive: u64,
}
