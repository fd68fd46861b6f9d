//! Typed RPC methods for base bdevs, lvstores and lvols.
//!
//! This module covers the parts of SPDK's `bdev_lvol_*` family and its base devices that the agent uses.
//!
//! *Invariants.* Lists are fetched in full and searched here. This module does not decide what may be created or
//! deleted.
//!
//! *Failures.* [`RpcError`]. This module never retries.

use std::sync::Arc;
use std::time::Duration;

use engine_rpc::lvol::{
    CopiedPart, CopyDifference, Difference, Flatten, Flattened, GetDifference, LvolName, LvstoreName, Preallocate,
    Rebase, Rebased, Rename, SetLabel,
};
use engine_rpc::lvstore::LvstoreFormat;
use serde::Deserialize;
use serde_json::{Value, json};
use uuid::Uuid;

use super::{CALL_DEADLINE, Client, RpcError, code};

/// Deadline of creating an lvstore, which first clears a possibly large device.
const FORMAT_DEADLINE: Duration = Duration::from_secs(180);
/// Deadline of calls that read or free many clusters: examining a device, deleting an lvol, or closing a device.
const SLOW_DEADLINE: Duration = Duration::from_secs(60);
/// This method was added together with journaled lvstores.
const PREPARE_DELETE: &str = "addax_lvol_prepare_delete";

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
    /// The metadata pages of a journaled lvstore. `None` for one in SPDK's format.
    #[serde(default, rename = "addax_md_pages")]
    pub md_pages: Option<MdPages>,
}

/// The metadata pages of an lvstore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub struct MdPages {
    /// Number of pages.
    pub total: u64,
    /// Number of unallocated pages.
    pub free: u64,
}

/// The lvstore of an lvol.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
struct LvolStore {
    uuid: Uuid,
}

/// An lvol.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Lvol {
    /// Its UUID, which is the name of its device too.
    pub uuid: Uuid,
    /// Its name within its lvstore.
    pub name: String,
    /// Whether it is a snapshot.
    #[serde(default)]
    pub is_snapshot: bool,
    /// Number of clusters allocated to this lvol.
    #[serde(default)]
    pub num_allocated_clusters: u64,
    lvs: LvolStore,
}

/// The parent and children of an lvol, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct LvolRelatives {
    /// The parent snapshot.
    pub base_snapshot: Option<String>,
    /// The children.
    pub clones: Vec<String>,
    /// Whether its parent is a device outside the lvstore.
    pub esnap_clone: bool,
    /// Its own size in bytes.
    #[serde(skip)]
    pub size: u64,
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
        self.call_as::<Rebased>("addax_lvol_rebase", params, CALL_DEADLINE).await.map(|left| left.clusters_left)
    }

    /// Compares at most `max` of an lvol's own clusters with its parent, and frees those that are equal. Returns the
    /// cluster at which to continue, or `None` at the end.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_lvol_deduplicate(&self, lvol: &str, first: u64, max: u64) -> Result<Option<u64>, RpcError> {
        let params = json!(Flatten { lvol_name: lvol.to_owned(), first_cluster: first, max_clusters: max });
        self.call_as::<Flattened>("addax_lvol_deduplicate", params, CALL_DEADLINE).await.map(|next| next.next_cluster)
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
        self.call_as::<Flattened>("addax_lvol_flatten", params, CALL_DEADLINE).await.map(|next| next.next_cluster)
    }

    /// Copies at most `max` of the clusters that the deletion of a snapshot would have to copy. Returns the cluster at
    /// which to continue, or `None` if no cluster from `first` on remains.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_lvol_prepare_delete(&self, lvol: &str, first: u64, max: u64) -> Result<Option<u64>, RpcError> {
        let params = json!(Flatten { lvol_name: lvol.to_owned(), first_cluster: first, max_clusters: max });
        self.call_as::<Flattened>(PREPARE_DELETE, params, SLOW_DEADLINE).await.map(|next| next.next_cluster)
    }

    /// Returns whether the data plane can create and open journaled lvstores. An earlier engine image cannot.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn supports_journal(&self) -> Result<bool, RpcError> {
        Ok(self.rpc_get_methods().await?.contains(PREPARE_DELETE))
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
        self.call("bdev_uring_create", params, CALL_DEADLINE).await.map(drop)
    }

    /// Closes the base bdev of a disk and its lvstore, if it exists.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn delete_base_bdev(&self, name: &str) -> Result<(), RpcError> {
        ignore_not_found(self.call("bdev_uring_delete", json!({"name": name}), SLOW_DEADLINE).await)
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
        self.call("bdev_wait_for_examine", Value::Null, SLOW_DEADLINE).await.map(drop)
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
        self.call_as("bdev_lvol_create_lvstore", params, FORMAT_DEADLINE).await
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
        self.call("bdev_lvol_grow_lvstore", json!({"uuid": store}), CALL_DEADLINE).await.map(drop)
    }

    /// Grows an lvstore as far as its device and its metadata allow.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_lvol_grow_lvstore_to_limit(&self, store: &Uuid) -> Result<(), RpcError> {
        let params = json!(LvstoreName { uuid: Some(store.to_string()), lvs_name: None });
        self.call("addax_lvol_grow_lvstore_to_limit", params, CALL_DEADLINE).await.map(drop)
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
        self.call("addax_lvol_preallocate", params, SLOW_DEADLINE).await.map(drop)
    }

    /// Takes a snapshot of an lvol, which becomes a clone of it. Returns the snapshot's UUID.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn bdev_lvol_snapshot(&self, lvol: &str, name: &str) -> Result<Uuid, RpcError> {
        self.call_as("bdev_lvol_snapshot", json!({"lvol_name": lvol, "snapshot_name": name}), CALL_DEADLINE).await
    }

    /// Clones a snapshot and returns the clone's UUID.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn bdev_lvol_clone(&self, snapshot: &str, name: &str) -> Result<Uuid, RpcError> {
        self.call_as("bdev_lvol_clone", json!({"snapshot_name": snapshot, "clone_name": name}), CALL_DEADLINE).await
    }

    /// Expands an lvol.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn bdev_lvol_resize(&self, lvol: &str, size_mib: u64) -> Result<(), RpcError> {
        self.call("bdev_lvol_resize", json!({"name": lvol, "size_in_mib": size_mib}), CALL_DEADLINE).await.map(drop)
    }

    /// Deletes an lvol and its data, if it exists.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn bdev_lvol_delete(&self, name: &str) -> Result<(), RpcError> {
        ignore_not_found(self.call("bdev_lvol_delete", json!({"name": name}), SLOW_DEADLINE).await)
    }
}

pub(super) fn ignore_not_found(result: Result<Value, RpcError>) -> Result<(), RpcError> {
    match result {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}
