//! Typed RPC methods for base bdevs, lvstores and lvols.
//!
//! This module covers the parts of SPDK's `bdev_lvol_*` family and its base devices that the agent uses.
//!
//! *Invariants.* Lists are fetched in full and searched here. This module does not decide what may be created or
//! deleted.
//!
//! *Failures.* [`RpcError`]. This module never retries.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub use addax_owner::replica::{Lvol, LvolRelatives};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use engine_rpc::bdev::ShareClaim;
use engine_rpc::lvol::{
    Activity, CopiedPart, CopyDifference, DamagedLvol, DeleteDamaged, Difference, DiskFaults, FindUnreadable, Flatten,
    Flattened, GetActivity, GetDifference, LvolName, LvstoreName, Preallocate, Rebase, Rebased, Rename, Repair,
    SetLabel, WatchDisk,
};
use engine_rpc::lvstore::LvstoreFormat;
use serde::Deserialize;
use serde_json::{Value, json};
use uuid::Uuid;

use super::{CALL_DEADLINE, Client, RpcError, code};

/// Time for which formatting may make no progress.
const FORMAT_DEADLINE: Duration = Duration::from_secs(180);
/// Time for which a call that reads or frees many clusters may make no progress.
pub(super) const SLOW_DEADLINE: Duration = Duration::from_secs(60);
/// Deadline of a health check's flush. It is long because each retry on a hung disk would occupy another of the data
/// plane's request slots. The health check reports such a disk much earlier.
const FLUSH_DEADLINE: Duration = Duration::from_secs(24 * 3600);
/// Time for which a call that reads bad sectors may make no progress. A drive may retry each for many seconds.
pub(super) const BAD_SECTOR_DEADLINE: Duration = Duration::from_secs(300);

/// An lvstore.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Lvstore {
    /// Its UUID: the identity of the disk.
    pub uuid: Uuid,
    /// Its name.
    pub name: String,
    /// Name of the base bdev.
    pub base_bdev: String,
    /// Number of clusters available for data.
    pub total_data_clusters: u64,
    /// Number of unallocated clusters.
    pub free_clusters: u64,
    /// Cluster size in bytes.
    pub cluster_size: u64,
    /// Whether it has the redundant format. Only a data plane of version 0.2 opens other formats.
    #[serde(default, rename = "addax_redundant")]
    pub is_redundant: bool,
    /// Whether it has a checksum table.
    #[serde(default, rename = "addax_checksums")]
    pub has_checksums: bool,
    /// Number of reads that have not matched their checksums since it was loaded.
    #[serde(default, rename = "addax_checksum_mismatches")]
    pub checksum_mismatches: u64,
    /// The lvols that could not be loaded.
    #[serde(default, rename = "addax_damaged")]
    pub damaged: Vec<DamagedLvol>,
    /// The failures of its base bdev.
    #[serde(default, rename = "addax_disk")]
    pub faults: Box<DiskFaults>,
}

impl Lvstore {
    /// Returns the number of reads that have failed, either on the device or because of their checksums.
    pub fn failed_reads(&self) -> u64 {
        self.faults.read_errors.saturating_add(self.checksum_mismatches)
    }
}

impl Client {
    /// Copies one part of the difference between two snapshots.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_lvol_copy_difference(
        &self,
        part: &CopyDifference,
        deadline: Duration,
    ) -> Result<CopiedPart, RpcError> {
        self.call_as("addax_lvol_copy_difference", json!(part), deadline).await
    }

    /// Lists the clusters from `first` in which a snapshot may differ from `base`, or from zeroes.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_lvol_get_difference(
        &self,
        lvol: &str,
        base: Option<&str>,
        first: u64,
    ) -> Result<Difference, RpcError> {
        let params = GetDifference {
            lvol_name: lvol.to_owned(),
            base_name: base.map(str::to_owned),
            first_cluster: first,
            max_clusters: 8192,
        };
        self.call_as("addax_lvol_get_difference", json!(params), CALL_DEADLINE).await
    }

    /// Rebases an lvol onto a snapshot without changing its data, copying at most `max_clusters`. Returns the number of
    /// clusters left, which is 0 when done.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_lvol_rebase(&self, lvol: &str, parent: &str, max_clusters: u64) -> Result<u64, RpcError> {
        let params = json!(Rebase { lvol_name: lvol.to_owned(), parent_name: parent.to_owned(), max_clusters });
        self.call_long::<Rebased>("addax_lvol_rebase", params, Some(lvol), CALL_DEADLINE)
            .await
            .map(|left| left.clusters_left)
    }

    /// Compares at most `max` of an lvol's own clusters with its parent, and frees those that are equal. Returns the
    /// cluster at which to continue, or `None` at the end.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_lvol_deduplicate(&self, lvol: &str, first: u64, max: u64) -> Result<Option<u64>, RpcError> {
        let params = json!(Flatten { lvol_name: lvol.to_owned(), first_cluster: first, max_clusters: max });
        self.call_long::<Flattened>("addax_lvol_deduplicate", params, Some(lvol), CALL_DEADLINE)
            .await
            .map(|next| next.next_cluster)
    }

    /// Gives up the content of a snapshot, which makes its deletion cheaper.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_lvol_abandon(&self, lvol: &str) -> Result<(), RpcError> {
        let params = json!(LvolName { lvol_name: lvol.to_owned() });
        self.call_as::<bool>("addax_lvol_abandon", params, CALL_DEADLINE).await.map(drop)
    }

    /// Returns the number of clusters that an lvol reads from its ancestors.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_lvol_get_shared_clusters(&self, lvol: &str) -> Result<u64, RpcError> {
        self.call_as("addax_lvol_get_shared_clusters", json!(LvolName { lvol_name: lvol.to_owned() }), CALL_DEADLINE)
            .await
    }

    /// Copies at most `max` of the clusters that an lvol reads from its ancestors. Returns the cluster at which to
    /// continue, or `None` once the lvol has no parent.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_lvol_flatten(&self, lvol: &str, first: u64, max: u64) -> Result<Option<u64>, RpcError> {
        let params = json!(Flatten { lvol_name: lvol.to_owned(), first_cluster: first, max_clusters: max });
        self.call_long::<Flattened>("addax_lvol_flatten", params, Some(lvol), CALL_DEADLINE)
            .await
            .map(|next| next.next_cluster)
    }

    /// Copies at most `max` of the clusters that the deletion of a snapshot would have to copy. Returns the cluster at
    /// which to continue, or `None` if no cluster from `first` on remains.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_lvol_prepare_delete(&self, lvol: &str, first: u64, max: u64) -> Result<Option<u64>, RpcError> {
        let params = json!(Flatten { lvol_name: lvol.to_owned(), first_cluster: first, max_clusters: max });
        self.call_long::<Flattened>("addax_lvol_prepare_delete", params, Some(lvol), SLOW_DEADLINE)
            .await
            .map(|next| next.next_cluster)
    }

    /// Deletes a damaged lvol, if it exists.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_lvol_delete_damaged(&self, store: &Uuid, blob_id: u64) -> Result<(), RpcError> {
        let params = json!(DeleteDamaged { uuid: *store, blob_id });
        ignore_not_found(
            self.call_long("addax_lvol_delete_damaged", params, Some(&store.to_string()), SLOW_DEADLINE).await,
        )
    }

    /// Returns the activity of the disk with this base bdev, lvstore UUID or lvol, or of all disks that are being loaded.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_lvol_get_activity(&self, disk: Option<&str>) -> Result<Activity, RpcError> {
        self.call_as("addax_lvol_get_activity", json!(GetActivity { name: disk.map(str::to_owned) }), CALL_DEADLINE)
            .await
    }

    /// Reads a byte range of an lvol, and returns the ranges in it that are unreadable.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_lvol_find_unreadable(
        &self,
        lvol: &str,
        offset: u64,
        length: u64,
    ) -> Result<Vec<Range<u64>>, RpcError> {
        let params = json!(FindUnreadable { lvol_name: lvol.to_owned(), offset, length });
        self.call_long("addax_lvol_find_unreadable", params, Some(lvol), BAD_SECTOR_DEADLINE).await
    }

    /// Lets copies inside the lvstore mark the unreadable blocks that a snapshot itself stores in a byte range.
    pub(crate) async fn addax_lvol_accept_loss(&self, lvol: &str, range: &Range<u64>) -> Result<(), RpcError> {
        let params =
            FindUnreadable { lvol_name: lvol.to_owned(), offset: range.start, length: range.end - range.start };
        ignore_not_found(self.call("addax_lvol_accept_loss", json!(params), CALL_DEADLINE).await)
    }

    /// Rewrites the unreadable blocks in a byte range of a snapshot.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_lvol_repair(&self, lvol: &str, offset: u64, data: &[u8]) -> Result<(), RpcError> {
        let params = json!(Repair { lvol_name: lvol.to_owned(), offset, data: BASE64.encode(data) });
        self.call_long::<Value>("addax_lvol_repair", params, Some(lvol), BAD_SECTOR_DEADLINE).await.map(drop)
    }

    /// Returns the parent and children of an existing lvol.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn relatives_of(&self, lvol: &str) -> Result<LvolRelatives, RpcError> {
        #[derive(Default, Deserialize)]
        #[serde(default)]
        struct Described {
            block_size: u64,
            num_blocks: u64,
            driver_specific: Specific,
        }
        #[derive(Default, Deserialize)]
        #[serde(default)]
        struct Specific {
            lvol: LvolRelatives,
        }
        let found: Vec<Described> = self.call_as("bdev_get_bdevs", json!({"name": lvol}), CALL_DEADLINE).await?;
        let Described { block_size, num_blocks, driver_specific } = found.into_iter().next().unwrap_or_default();
        Ok(LvolRelatives { size: block_size.saturating_mul(num_blocks), ..driver_specific.lvol })
    }

    /// The label of an lvol; empty if it has none.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_lvol_get_label(&self, lvol: &Uuid) -> Result<String, RpcError> {
        self.call_as("addax_lvol_get_label", json!(LvolName { lvol_name: lvol.to_string() }), CALL_DEADLINE).await
    }

    /// Replaces the label of an lvol durably.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_lvol_set_label(&self, lvol: &Uuid, label: &str) -> Result<(), RpcError> {
        let params = json!(SetLabel { lvol_name: lvol.to_string(), label: label.to_owned() });
        self.call("addax_lvol_set_label", params, CALL_DEADLINE).await.map(drop)
    }

    /// Renames an lvol.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn rename_lvol(&self, lvol: &str, name: &str, snapshot: bool) -> Result<(), RpcError> {
        let method = if snapshot { "addax_lvol_rename_snapshot" } else { "bdev_lvol_rename" };
        let params = json!(Rename { old_name: lvol.to_owned(), new_name: name.to_owned() });
        self.call(method, params, CALL_DEADLINE).await.map(drop)
    }

    /// Opens a file or block device as the base bdev of a disk. Freeing clusters punches holes in a file.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn create_base_bdev(&self, name: &str, path: &str, block_size: u32) -> Result<(), RpcError> {
        let params = json!({"name": name, "filename": path, "block_size": block_size});
        self.call_long::<Value>("bdev_uring_create", params, None, SLOW_DEADLINE).await.map(drop)
    }

    /// Names the file in which the data plane records the failed flushes of a base bdev.
    pub(crate) async fn addax_lvol_watch_disk(&self, bdev: &str, cache_file: PathBuf) -> Result<(), RpcError> {
        let params = json!(WatchDisk { bdev_name: bdev.to_owned(), cache_file: Some(cache_file) });
        self.call("addax_lvol_watch_disk", params, CALL_DEADLINE).await.map(drop)
    }

    /// Flushes the base bdev of an lvstore.
    pub(crate) async fn addax_lvol_flush_disk(&self, store: &Uuid) -> Result<DiskFaults, RpcError> {
        let params = json!(LvstoreName { uuid: Some(store.to_string()), lvs_name: None });
        self.call_as("addax_lvol_flush_disk", params, FLUSH_DEADLINE).await
    }

    /// Exchanges the claim on the device of a base bdev through an abstract Unix socket.
    pub(crate) async fn addax_share_claim(&self, bdev: &str, socket: &str) -> Result<(), RpcError> {
        let params = json!(ShareClaim { name: bdev.to_owned(), socket: socket.to_owned() });
        self.call("addax_share_claim", params, CALL_DEADLINE).await.map(drop)
    }

    /// Closes the base bdev of a disk and its lvstore, if it exists.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn delete_base_bdev(&self, name: &str) -> Result<(), RpcError> {
        ignore_not_found(
            self.call_long::<Value>("bdev_uring_delete", json!({"name": name}), Some(name), SLOW_DEADLINE).await,
        )
    }

    /// Like [`Self::delete_base_bdev`], for a namespace of the remote `controller`.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn detach_base_bdev(&self, controller: &str, bdev: &str) -> Result<(), RpcError> {
        ignore_not_found(
            self.call_long("bdev_nvme_detach_controller", json!({"name": controller}), Some(bdev), CALL_DEADLINE).await,
        )
    }

    /// Examines a device for lvstores, now and whenever it reappears. Does nothing if automatic examination is enabled.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn bdev_examine(&self, name: &str) -> Result<(), RpcError> {
        match self.call("bdev_examine", json!({"name": name}), CALL_DEADLINE).await {
            Err(error) if !matches!(error.code(), Some(code::INVALID | code::EXISTS | code::METHOD_NOT_FOUND)) => {
                Err(error)
            }
            _ => Ok(()),
        }
    }

    /// Waits until all existing devices have been examined and their lvstores are open.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn bdev_wait_for_examine(&self) -> Result<(), RpcError> {
        self.call_long::<Value>("bdev_wait_for_examine", Value::Null, None, SLOW_DEADLINE).await.map(drop)
    }

    /// The lvstore on a device, if there is one.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn lvstore_on(&self, base_bdev: &str) -> Result<Option<Lvstore>, RpcError> {
        Ok(self.bdev_lvol_get_lvstores().await?.into_iter().find(|store| store.base_bdev == base_bdev))
    }

    /// All lvstores.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn bdev_lvol_get_lvstores(&self) -> Result<Vec<Lvstore>, RpcError> {
        self.call_as("bdev_lvol_get_lvstores", Value::Null, CALL_DEADLINE).await
    }

    /// Creates an lvstore and returns its UUID.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn bdev_lvol_create_lvstore(
        &self,
        bdev: &str,
        name: &str,
        format: &LvstoreFormat,
    ) -> Result<Uuid, RpcError> {
        let params = format.create_params(bdev, name);
        self.call_long("bdev_lvol_create_lvstore", params, Some(bdev), FORMAT_DEADLINE).await
    }

    /// Makes the data plane read the size of a disk's file or block device again.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn rescan_base_bdev(&self, name: &str) -> Result<(), RpcError> {
        self.call("bdev_uring_rescan", json!({"name": name}), CALL_DEADLINE).await.map(drop)
    }

    /// Grows an lvstore to the size of its device.
    ///
    /// # Errors
    /// See [`RpcError`]; [`RpcError::is_out_of_space`] if its metadata cannot describe that size.
    pub async fn bdev_lvol_grow_lvstore(&self, store: &Uuid) -> Result<(), RpcError> {
        self.call_long::<Value>(
            "bdev_lvol_grow_lvstore",
            json!({"uuid": store}),
            Some(&store.to_string()),
            CALL_DEADLINE,
        )
        .await
        .map(drop)
    }

    /// Grows an lvstore as far as its device and its metadata allow.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_lvol_grow_lvstore_to_limit(&self, store: &Uuid) -> Result<(), RpcError> {
        let params = json!(LvstoreName { uuid: Some(store.to_string()), lvs_name: None });
        self.call_long::<Value>("addax_lvol_grow_lvstore_to_limit", params, Some(&store.to_string()), CALL_DEADLINE)
            .await
            .map(drop)
    }

    /// The lvols of an lvstore.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn lvols_of(&self, store: &Uuid) -> Result<Vec<Lvol>, RpcError> {
        let look = async || self.call_as("bdev_lvol_get_lvols", Value::Null, CALL_DEADLINE).await;
        let all: Arc<Vec<Lvol>> = self.looks.lvols.get(look).await?;
        Ok(all.iter().filter(|lvol| lvol.lvs.uuid == *store).cloned().collect())
    }

    /// Creates a thin-provisioned lvol and returns its UUID.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn create_thin_lvol(&self, store: &Uuid, name: &str, size_mib: u64) -> Result<Uuid, RpcError> {
        let params = json!({"uuid": store, "lvol_name": name, "size_in_mib": size_mib, "thin_provision": true});
        self.call_as("bdev_lvol_create", params, CALL_DEADLINE).await
    }

    /// Allocates the first `bytes` of a new lvol on the medium, as zeroes.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_lvol_preallocate(&self, lvol: &Uuid, bytes: u64) -> Result<(), RpcError> {
        let params = json!(Preallocate { name: lvol.to_string(), bytes });
        self.call_long::<Value>("addax_lvol_preallocate", params, Some(&lvol.to_string()), SLOW_DEADLINE)
            .await
            .map(drop)
    }

    /// Takes a snapshot of an lvol, which becomes a clone of it. Returns the snapshot's UUID.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn bdev_lvol_snapshot(&self, lvol: &str, name: &str) -> Result<Uuid, RpcError> {
        self.call_long(
            "bdev_lvol_snapshot",
            json!({"lvol_name": lvol, "snapshot_name": name}),
            Some(lvol),
            CALL_DEADLINE,
        )
        .await
    }

    /// Clones a snapshot and returns the clone's UUID.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn bdev_lvol_clone(&self, snapshot: &str, name: &str) -> Result<Uuid, RpcError> {
        self.call_long(
            "bdev_lvol_clone",
            json!({"snapshot_name": snapshot, "clone_name": name}),
            Some(snapshot),
            CALL_DEADLINE,
        )
        .await
    }

    /// Expands an lvol.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn bdev_lvol_resize(&self, lvol: &str, size_mib: u64) -> Result<(), RpcError> {
        self.call_long::<Value>(
            "bdev_lvol_resize",
            json!({"name": lvol, "size_in_mib": size_mib}),
            Some(lvol),
            CALL_DEADLINE,
        )
        .await
        .map(drop)
    }

    /// Deletes an lvol and its data, if it exists.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn bdev_lvol_delete(&self, name: &str) -> Result<(), RpcError> {
        ignore_not_found(
            self.call_long::<Value>("bdev_lvol_delete", json!({"name": name}), Some(name), SLOW_DEADLINE).await,
        )
    }
}

pub(super) fn ignore_not_found(result: Result<Value, RpcError>) -> Result<(), RpcError> {
    match result {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}
