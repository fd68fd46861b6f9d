//! Disks of a data plane: base devices, lvstores and lvols, typed.
//!
//! *What it is.* SPDK's `bdev_lvol_*` family and what carries it, as far as the agent uses it; a stock `spdk_tgt` and
//! `addax-engine` are driven alike.
//!
//! *Invariants.* Lists are read whole and searched here. Nothing here decides what may be made or removed.
//!
//! *When things fail.* [`RpcError`]; nothing is retried here.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use uuid::Uuid;

use super::{CALL_DEADLINE, Client, RpcError, code};

/// Deadline of making an lvstore: a large device is cleared first.
const FORMAT_DEADLINE: Duration = Duration::from_secs(180);
/// Deadline of what reads or frees many clusters: examining a device, deleting an lvol, closing a device.
const SLOW_DEADLINE: Duration = Duration::from_secs(60);

/// An lvstore.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Lvstore {
    /// Its UUID: the identity of the disk.
    pub uuid: Uuid,
    /// Its name.
    pub name: String,
    /// The device that it is on.
    pub base_bdev: String,
    /// Clusters that lvols can take.
    pub total_data_clusters: u64,
    /// Clusters that no lvol has.
    pub free_clusters: u64,
    /// Bytes of a cluster.
    pub cluster_size: u64,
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
    /// Clusters that are its own.
    #[serde(default)]
    pub num_allocated_clusters: u64,
    lvs: LvolStore,
}

/// An lvstore to make.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewLvstore<'a> {
    /// The device, which holds nothing.
    pub base_bdev: &'a str,
    /// Its name.
    pub name: &'a str,
    /// Bytes of a cluster.
    pub cluster_bytes: u64,
    /// Pages of metadata for every hundred clusters.
    pub md_pages_per_100_clusters: u32,
    /// Bytes to which it must be able to grow. Only `addax-engine` accepts this.
    pub max_bytes: Option<u64>,
}

/// A part of a snapshot that is to be copied onto a device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DifferencePart {
    /// The snapshot.
    pub lvol_name: String,
    /// What the device holds already; all that the snapshot holds is copied without one.
    pub base_name: Option<String>,
    /// The device.
    pub bdev_name: String,
    /// Where to go on.
    pub first_cluster: u64,
    /// Clusters to copy at most.
    pub max_clusters: u64,
}

/// Where a part of a snapshot may differ from another one.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Difference {
    /// Where to go on.
    pub next_cluster: u64,
    /// Clusters in all.
    pub clusters: u64,
    /// In ascending order.
    pub differing_clusters: Vec<u64>,
}

/// What was copied of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub struct CopiedPart {
    /// Where to go on.
    pub next_cluster: u64,
    /// Clusters in all.
    pub clusters: u64,
    /// Clusters that were copied.
    pub copied_clusters: u64,
}

/// The neighbours of an lvol in its chain, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Kin {
    /// The snapshot that it grew out of.
    pub base_snapshot: Option<String>,
    /// What grows out of it.
    pub clones: Vec<String>,
    /// Whether its parent is a device outside the lvstore.
    pub esnap_clone: bool,
    /// Its own size in bytes.
    #[serde(skip)]
    pub size: u64,
}

impl Client {
    /// Copies a part of what makes a snapshot differ from another one. Only `addax-engine` can.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_lvol_copy_difference(
        &self,
        part: &DifferencePart,
        deadline: Duration,
    ) -> Result<CopiedPart, RpcError> {
        let method = "addax_lvol_copy_difference";
        let value = serde_json::to_value(part)
            .map_err(|error| RpcError::Answer { method: method.to_owned(), reason: error.to_string() })?;
        self.call_as(method, value, deadline).await
    }

    /// Where a snapshot may differ from `base`, or from zeroes, from a cluster on. Only `addax-engine` can tell.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_lvol_get_difference(
        &self,
        lvol: &str,
        base: Option<&str>,
        first: u64,
    ) -> Result<Difference, RpcError> {
        let params = json!({"lvol_name": lvol, "base_name": base, "first_cluster": first, "max_clusters": 8192});
        self.call_as("addax_lvol_get_difference", params, CALL_DEADLINE).await
    }

    /// Puts a snapshot beneath an lvol, which goes on to read as it did, and copies so many clusters for that at most; how many
    /// are left, 0 when it is done. Only `addax-engine` can.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_lvol_rebase(&self, lvol: &str, parent: &str, max_clusters: u64) -> Result<u64, RpcError> {
        #[derive(Deserialize)]
        struct Left {
            clusters_left: u64,
        }
        let params = json!({"lvol_name": lvol, "parent_name": parent, "max_clusters": max_clusters});
        self.call_as::<Left>("addax_lvol_rebase", params, CALL_DEADLINE).await.map(|left| left.clusters_left)
    }

    /// What an lvol, which is there, grew out of, and what grows out of it.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn kin_of(&self, lvol: &str) -> Result<Kin, RpcError> {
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
            lvol: Kin,
        }
        let found: Vec<Described> = self.call_as("bdev_get_bdevs", json!({"name": lvol}), CALL_DEADLINE).await?;
        let Described { block_size, num_blocks, driver_specific } = found.into_iter().next().unwrap_or_default();
        Ok(Kin { size: block_size.saturating_mul(num_blocks), ..driver_specific.lvol })
    }

    /// The label of an lvol; empty if it has none. Only `addax-engine` has this method.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_lvol_get_label(&self, lvol: &Uuid) -> Result<String, RpcError> {
        self.call_as("addax_lvol_get_label", json!({"lvol_name": lvol}), CALL_DEADLINE).await
    }

    /// Replaces the label of an lvol durably. Only `addax-engine` has this method.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_lvol_set_label(&self, lvol: &Uuid, label: &str) -> Result<(), RpcError> {
        self.call("addax_lvol_set_label", json!({"lvol_name": lvol, "label": label}), CALL_DEADLINE).await.map(drop)
    }

    /// Renames an lvol. Only `addax-engine` can rename a `snapshot`.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn rename_lvol(&self, lvol: &str, name: &str, snapshot: bool) -> Result<(), RpcError> {
        let method = if snapshot { "addax_lvol_rename_snapshot" } else { "bdev_lvol_rename" };
        self.call(method, json!({"old_name": lvol, "new_name": name}), CALL_DEADLINE).await.map(drop)
    }

    /// Opens a file or block device as the base of a disk. Holes of the file are made when clusters are freed.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn create_base_bdev(&self, uring: bool, name: &str, path: &str, block_size: u32) -> Result<(), RpcError> {
        let mut params = json!({"name": name, "filename": path, "block_size": block_size});
        let method = if uring { "bdev_uring_create" } else { "bdev_aio_create" };
        if !uring {
            // Otherwise it can neither free nor zero, and clusters that are used again show what they held.
            params["fallocate"] = json!(true);
        }
        self.call(method, params, CALL_DEADLINE).await.map(drop)
    }

    /// Closes the base of a disk, and with it the lvstore on it; absent is fine.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn delete_base_bdev(&self, uring: bool, name: &str) -> Result<(), RpcError> {
        let method = if uring { "bdev_uring_delete" } else { "bdev_aio_delete" };
        absent_is_fine(self.call(method, json!({"name": name}), SLOW_DEADLINE).await)
    }

    /// Looks for lvstores on a device, and from now on whenever it is there. Nothing is to do where every device is looked at.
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

    /// Ends when all devices that are there have been examined, so that their lvstores are open.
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

    /// Makes an lvstore; its UUID.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn bdev_lvol_create_lvstore(&self, new: &NewLvstore<'_>) -> Result<Uuid, RpcError> {
        let mut params = json!({
            "bdev_name": new.base_bdev,
            "lvs_name": new.name,
            "cluster_sz": new.cluster_bytes,
            "clear_method": "unmap",
            "num_md_pages_per_cluster_ratio": new.md_pages_per_100_clusters,
        });
        if let Some(bytes) = new.max_bytes {
            params["addax_max_size"] = json!(bytes);
        }
        self.call_as("bdev_lvol_create_lvstore", params, FORMAT_DEADLINE).await
    }

    /// Makes the data plane read the size of a disk's file or block device again.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn rescan_base_bdev(&self, uring: bool, name: &str) -> Result<(), RpcError> {
        let method = if uring { "bdev_uring_rescan" } else { "bdev_aio_rescan" };
        self.call(method, json!({"name": name}), CALL_DEADLINE).await.map(drop)
    }

    /// Grows an lvstore to the size of its device.
    ///
    /// # Errors
    /// See [`RpcError`]; [`RpcError::is_out_of_space`] if its metadata cannot describe that size.
    pub async fn bdev_lvol_grow_lvstore(&self, store: &Uuid) -> Result<(), RpcError> {
        self.call("bdev_lvol_grow_lvstore", json!({"uuid": store}), CALL_DEADLINE).await.map(drop)
    }

    /// Grows an lvstore as far as its device and its metadata allow. Only `addax-engine` can.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_lvol_grow_lvstore_to_limit(&self, store: &Uuid) -> Result<(), RpcError> {
        self.call("addax_lvol_grow_lvstore_to_limit", json!({"uuid": store}), CALL_DEADLINE).await.map(drop)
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

    /// Makes an lvol that takes clusters when they are written; its UUID.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn create_thin_lvol(&self, store: &Uuid, name: &str, size_mib: u64) -> Result<Uuid, RpcError> {
        let params = json!({"uuid": store, "lvol_name": name, "size_in_mib": size_mib, "thin_provision": true});
        self.call_as("bdev_lvol_create", params, CALL_DEADLINE).await
    }

    /// Allocates the first `bytes` of a new lvol on the medium, as zeroes. Only `addax-engine` can.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_lvol_preallocate(&self, lvol: &Uuid, bytes: u64) -> Result<(), RpcError> {
        self.call("addax_lvol_preallocate", json!({"name": lvol, "bytes": bytes}), SLOW_DEADLINE).await.map(drop)
    }

    /// Makes what an lvol holds a snapshot of that name, and the lvol a clone of it; the snapshot's UUID.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn bdev_lvol_snapshot(&self, lvol: &str, name: &str) -> Result<Uuid, RpcError> {
        self.call_as("bdev_lvol_snapshot", json!({"lvol_name": lvol, "snapshot_name": name}), CALL_DEADLINE).await
    }

    /// Makes a clone of a snapshot; its UUID.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn bdev_lvol_clone(&self, snapshot: &str, name: &str) -> Result<Uuid, RpcError> {
        self.call_as("bdev_lvol_clone", json!({"snapshot_name": snapshot, "clone_name": name}), CALL_DEADLINE).await
    }

    /// Makes an lvol larger.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn bdev_lvol_resize(&self, lvol: &str, size_mib: u64) -> Result<(), RpcError> {
        self.call("bdev_lvol_resize", json!({"name": lvol, "size_in_mib": size_mib}), CALL_DEADLINE).await.map(drop)
    }

    /// Deletes an lvol with its data; absent is fine.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn bdev_lvol_delete(&self, name: &str) -> Result<(), RpcError> {
        absent_is_fine(self.call("bdev_lvol_delete", json!({"name": name}), SLOW_DEADLINE).await)
    }
}

pub(super) fn absent_is_fine(result: Result<Value, RpcError>) -> Result<(), RpcError> {
    match result {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}
