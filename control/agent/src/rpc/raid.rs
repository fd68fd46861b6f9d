//! Typed RPC methods for SPDK's `raid1`, and for the null devices that fill its spare slots.
//!
//! An engine on upstream `spdk_tgt` is built from these `bdev_raid_*` calls.
//!
//! *Invariants.* A lost base device is listed without a name, because the array has dropped it.
//!
//! *Failures.* [`RpcError`]. This module never retries.

use serde::Deserialize;
use serde_json::{Value, json};

use super::lvol::ignore_not_found;
use super::{CALL_DEADLINE, Client, RpcError};

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
struct IoStat {
    name: String,
    bytes_written: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
struct IoStats {
    bdevs: Vec<IoStat>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
struct Base {
    name: Option<String>,
    is_configured: bool,
}

/// Progress of a rebuild.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct RaidProgress {
    /// Blocks done.
    pub blocks: u64,
}

/// A background process of an array.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct RaidProcess {
    /// The base device being rebuilt.
    pub target: String,
    /// Progress of the rebuild.
    pub progress: RaidProgress,
}

/// An array.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct RaidBdev {
    /// Its name.
    pub name: String,
    /// `online`, `configuring` or `offline`.
    pub state: String,
    base_bdevs_list: Vec<Base>,
    /// The running rebuild.
    #[serde(default)]
    pub process: Option<RaidProcess>,
}

impl RaidBdev {
    /// The base devices that are part of it now.
    pub fn bases(&self) -> impl Iterator<Item = &str> {
        self.base_bdevs_list.iter().filter(|base| base.is_configured).filter_map(|base| base.name.as_deref())
    }
}

impl Client {
    /// All arrays.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn bdev_raid_get_bdevs(&self) -> Result<Vec<RaidBdev>, RpcError> {
        let all: Vec<Value> = self.call_as("bdev_raid_get_bdevs", json!({"category": "all"}), CALL_DEADLINE).await?;
        let read = |entry: Value| {
            serde_json::from_value(entry).map_err(|error| RpcError::Answer {
                method: "bdev_raid_get_bdevs".to_owned(),
                reason: error.to_string(),
            })
        };
        all.into_iter().map(read).collect()
    }

    /// Returns the named array, if it exists.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn find_raid(&self, name: &str) -> Result<Option<RaidBdev>, RpcError> {
        Ok(self.bdev_raid_get_bdevs().await?.into_iter().find(|raid| raid.name == name))
    }

    /// Creates a `raid1` without a superblock.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn create_raid1(&self, name: &str, bases: &[String], uuid: &str) -> Result<(), RpcError> {
        let params =
            json!({"name": name, "raid_level": "raid1", "base_bdevs": bases, "uuid": uuid, "superblock": false});
        self.call("bdev_raid_create", params, CALL_DEADLINE).await.map(drop)
    }

    /// Deletes an array, if it exists.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn bdev_raid_delete(&self, name: &str) -> Result<(), RpcError> {
        ignore_not_found(self.call("bdev_raid_delete", json!({"name": name}), CALL_DEADLINE).await)
    }

    /// Adds a base device to a free slot, which starts its rebuild.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn bdev_raid_add_base_bdev(&self, raid: &str, base: &str) -> Result<(), RpcError> {
        let params = json!({"raid_bdev": raid, "base_bdev": base});
        self.call("bdev_raid_add_base_bdev", params, CALL_DEADLINE).await.map(drop)
    }

    /// Removes a base device.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn bdev_raid_remove_base_bdev(&self, base: &str) -> Result<(), RpcError> {
        ignore_not_found(self.call("bdev_raid_remove_base_bdev", json!({"name": base}), CALL_DEADLINE).await)
    }

    /// Returns the bytes successfully written to a device since it was created.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn bdev_bytes_written(&self, name: &str) -> Result<u64, RpcError> {
        let method = "bdev_get_iostat";
        // Query all devices, because the parameter that selects one differs between versions.
        let stats: IoStats = self.call_as(method, Value::Null, CALL_DEADLINE).await?;
        let found = stats.bdevs.into_iter().find(|stat| stat.name == name);
        let missing = || RpcError::Answer { method: method.to_owned(), reason: format!("no statistics for {name}") };
        found.map(|stat| stat.bytes_written).ok_or_else(missing)
    }

    /// Creates a null device.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn bdev_null_create(&self, name: &str, num_blocks: u64, block_size: u32) -> Result<(), RpcError> {
        let params = json!({"name": name, "num_blocks": num_blocks, "block_size": block_size});
        self.call("bdev_null_create", params, CALL_DEADLINE).await.map(drop)
    }

    /// Deletes a null device, if it exists.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn bdev_null_delete(&self, name: &str) -> Result<(), RpcError> {
        ignore_not_found(self.call("bdev_null_delete", json!({"name": name}), CALL_DEADLINE).await)
    }

    /// Resets a controller, which replaces its session with a new one.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn bdev_nvme_reset_controller(&self, name: &str) -> Result<(), RpcError> {
        self.call("bdev_nvme_reset_controller", json!({"name": name}), CALL_DEADLINE).await.map(drop)
    }
}
