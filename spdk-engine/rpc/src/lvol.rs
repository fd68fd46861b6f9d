//! Parameters and results of the methods for lvols. An lvol is named by its UUID or as `<lvstore>/<name>`.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::request::{is_default, whole};

/// Parameters of `bdev_lvol_create`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CreateLvol {
    pub lvol_name: String,
    #[serde(deserialize_with = "whole")]
    pub size_in_mib: u64,
    #[serde(default)]
    pub thin_provision: bool,
    /// The UUID of the lvstore. Exactly one of `uuid` and `lvs_name` must be set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uuid: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lvs_name: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub clear_method: LvolClear,
}

/// How an lvol clears the clusters that it frees.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LvolClear {
    #[default]
    Default,
    None,
    Unmap,
    WriteZeroes,
}

/// Parameters of `bdev_lvol_snapshot`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CreateSnapshot {
    pub lvol_name: String,
    pub snapshot_name: String,
    /// The new lvol's [drop rank](SetDropRank). SPDK has no such parameter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub addax_drop_rank: Option<u8>,
}

/// Parameters of `bdev_lvol_clone`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CreateClone {
    pub snapshot_name: String,
    pub clone_name: String,
    /// The new lvol's [drop rank](SetDropRank). SPDK has no such parameter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub addax_drop_rank: Option<u8>,
}

/// Parameters of `addax_lvol_set_drop_rank`. The data plane deletes lvols with a rank, lowest first, before a write fails for lack of space.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetDropRank {
    pub lvol_name: String,
    /// Absent to guarantee the lvol.
    pub rank: Option<u8>,
}

/// Parameters of `bdev_lvol_resize`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Resize {
    pub name: String,
    #[serde(deserialize_with = "whole")]
    pub size_in_mib: u64,
}

/// Parameters of the methods that take only an lvol.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LvolName {
    pub lvol_name: String,
}

/// Parameters of `addax_lvol_watch_disk`. The caller undertakes to reload the lvstore after a failed flush.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WatchDisk {
    /// The base bdev, which need not exist yet.
    pub bdev_name: String,
    /// The file to which the data plane writes a new [`CacheId`] when a flush fails.
    pub cache_file: Option<PathBuf>,
}

/// Identifies the contents of a disk's cache since its last failed flush. It is 0 if no flush has failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheId(u64);

impl CacheId {
    /// Returns a new ID.
    #[must_use]
    pub fn random() -> Self {
        Self(Uuid::new_v4().as_u64_pair().1)
    }

    /// Reads the ID in a file. A file without an ID counts as 0.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn read(path: &Path) -> io::Result<Self> {
        let bytes = fs::read(path)?;
        let digits = bytes.get(..16).and_then(|digits| str::from_utf8(digits).ok());
        Ok(Self(digits.and_then(|digits| u64::from_str_radix(digits, 16).ok()).unwrap_or(0)))
    }

    /// Writes the ID in place, which needs no free space if the file has an ID already.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write(self, path: &Path) -> io::Result<()> {
        let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
        file.write_all(format!("{:016x}", self.0).as_bytes())
    }

    /// Extends another ID so that it also changes with this one.
    #[must_use]
    pub fn qualify(self, id: &str) -> String {
        if self.0 == 0 { id.to_owned() } else { format!("{id}+{:016x}", self.0) }
    }
}

/// The failures of an lvstore's base bdev since the data plane started. This is the result of `addax_lvol_flush_disk`,
/// and, after any failure, the member `addax_disk` in the result of `bdev_lvol_get_lvstores`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskFaults {
    /// Whether a flush has failed, or a remote bdev has reconnected, since the lvstore was loaded. All its I/O then fails.
    pub cache_lost: bool,
    pub read_errors: u64,
    pub write_errors: u64,
    /// Concurrent flushes that fail count as one.
    pub flush_errors: u64,
    /// Metadata pages that a load has rewritten from their second copy.
    pub repaired_pages: u64,
    /// Metadata pages that a scrub could not repair. Every scrub counts them again.
    pub damaged_pages: u64,
    /// The distinct offsets and lengths in bytes of the latest failed reads and writes, oldest first.
    pub failed_ranges: Vec<(u64, u64)>,
}

/// Parameters of `addax_lvol_set_label`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetLabel {
    pub lvol_name: String,
    pub label: String,
}

/// Parameters of `addax_lvol_rename_snapshot`, and of SPDK's methods that rename an lvol or an lvstore.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rename {
    pub old_name: String,
    pub new_name: String,
}

/// Parameters of `addax_lvol_preallocate`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Preallocate {
    pub name: String,
    /// The number of bytes to allocate at the start of the lvol.
    pub bytes: u64,
}

/// Parameters of `addax_lvol_grow_lvstore_to_limit` and SPDK's methods on an lvstore.
/// Exactly one field must be set.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LvstoreName {
    pub uuid: Option<String>,
    pub lvs_name: Option<String>,
}

/// Parameters of `addax_lvol_get_space`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetSpace {
    /// The lvstore.
    pub uuid: Uuid,
    /// Whether to compute [`Space::exclusive`], which takes longer.
    #[serde(default)]
    pub exclusive: bool,
}

/// An entry in the result of `addax_lvol_get_space`. Sizes are in bytes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Space {
    pub name: String,
    /// Name of the parent snapshot.
    pub parent: Option<String>,
    /// The data that the lvol owns.
    pub allocated: u64,
    /// The data that it would own after its droppable ancestors had been merged into it.
    pub held: u64,
    /// The data that deleting it would free.
    pub exclusive: u64,
    /// Its metadata pages.
    pub metadata: u64,
    /// Whether the data plane can drop it.
    pub is_droppable: bool,
}

/// Parameters of `addax_lvol_get_difference`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetDifference {
    pub lvol_name: String,
    /// The lvol to compare with. Absent to compare with zeroes.
    pub base_name: Option<String>,
    #[serde(deserialize_with = "whole")]
    pub first_cluster: u64,
    #[serde(deserialize_with = "whole")]
    pub max_clusters: u64,
}

/// The result of `addax_lvol_get_difference`: one batch of the clusters in which an lvol may differ from another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Difference {
    /// The cluster at which to continue.
    pub next_cluster: u64,
    /// The total number of clusters.
    pub clusters: u64,
    /// The differing clusters, in ascending order.
    pub differing_clusters: Vec<u64>,
}

/// Parameters of `addax_lvol_copy_difference`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CopyDifference {
    pub lvol_name: String,
    /// The snapshot that the destination already has. Absent to copy the whole snapshot.
    pub base_name: Option<String>,
    /// The destination.
    pub bdev_name: String,
    #[serde(deserialize_with = "whole")]
    pub first_cluster: u64,
    #[serde(deserialize_with = "whole")]
    pub max_clusters: u64,
    /// Whether to mark unreadable blocks at the destination with Write Uncorrectable. Without this, or if the destination
    /// rejects that command, such a block fails the call with [`crate::code::NO_DATA`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub mark_unreadable: bool,
}

/// The maximum of [`FindUnreadable::length`].
pub const FIND_BYTES_MAX: u64 = 1 << 20;

/// Parameters of `addax_lvol_find_unreadable` and `addax_lvol_accept_loss`, in bytes. The result of the former is
/// a list of byte ranges with `start` and `end`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FindUnreadable {
    pub lvol_name: String,
    pub offset: u64,
    pub length: u64,
}

/// Parameters of `addax_lvol_repair`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Repair {
    pub lvol_name: String,
    /// The offset in bytes.
    pub offset: u64,
    /// The snapshot's original content, in base64.
    pub data: String,
}

/// The result of `addax_lvol_copy_difference`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiedPart {
    /// The cluster at which to continue.
    pub next_cluster: u64,
    /// The total number of clusters.
    pub clusters: u64,
    pub copied_clusters: u64,
}

/// Parameters of `addax_lvol_rebase`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rebase {
    pub lvol_name: String,
    pub parent_name: String,
    #[serde(deserialize_with = "whole")]
    pub max_clusters: u64,
}

/// The result of `addax_lvol_rebase`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Rebased {
    /// The number of clusters that remain to be copied, or 0 once the lvol has its new parent.
    pub clusters_left: u64,
}

/// Parameters of `addax_lvol_flatten`, `addax_lvol_deduplicate` and `addax_lvol_prepare_delete`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Flatten {
    pub lvol_name: String,
    #[serde(deserialize_with = "whole")]
    pub first_cluster: u64,
    #[serde(deserialize_with = "whole")]
    pub max_clusters: u64,
}

/// The result of the methods that take [`Flatten`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Flattened {
    /// The cluster at which to continue, or null when the work is done.
    pub next_cluster: Option<u64>,
}

/// An lvol that could not be loaded, as listed in the member `addax_damaged` of its lvstore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DamagedLvol {
    pub blob_id: u64,
    /// Absent if the name is unreadable.
    pub name: Option<String>,
    pub reason: String,
}

/// Parameters of `addax_lvol_delete_damaged`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeleteDamaged {
    /// The UUID of the lvstore.
    pub uuid: Uuid,
    pub blob_id: u64,
}

/// Parameters of `addax_lvol_get_activity`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetActivity {
    /// Selects a disk by its base bdev, the UUID of its lvstore, or one of its lvols. If it is absent, the result has
    /// only the sum of the requests of all bdevs that are being examined.
    pub name: Option<String>,
}

/// An operation on an lvstore whose duration grows with the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Operation {
    Formatting,
    Loading,
    Growing,
    Deleting,
    Unloading,
    /// An operation of a later release.
    #[serde(other)]
    Working,
}

/// The result of `addax_lvol_get_activity`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Activity {
    /// The number of requests that the device has completed for its lvstore. It changes while an operation advances.
    pub requests: u64,
    /// The oldest operation that is running.
    pub operation: Option<Operation>,
    /// The progress of its current stage, if the length of that stage is known.
    pub percent: Option<u32>,
    /// Why the lvstore on the bdev could not be loaded.
    pub load_error: Option<String>,
    /// Whether `load_error` is an error of the device, so that the metadata may be intact.
    pub device_failed: bool,
}
