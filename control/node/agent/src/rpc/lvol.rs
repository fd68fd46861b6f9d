//! Typed RPC methods for base bdevs, lvstores and lvols.
//!
//! This module covers the parts of SPDK's `bdev_lvol_*` family and its base devices that the agent uses.
//!
//! *Invariants.* Lists are fetched in full and searched here. This module does not decide what may be created or
//! deleted.
//!
//! *Failures.* [`RpcError`]. This module never retries.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

pub use addax_owner::replica::{Lvol, LvolRelatives};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use engine_rpc::checksums::{EnableChecksums, Pass, SetChecksums, Verified, Verify};
use engine_rpc::lvol::{
    CreateClone, CreateLvol, CreateSnapshot, DeleteDamaged, Difference, DiskFaults, FindUnreadable, Flatten,
    GetDifference, LvolClear, LvstoreName, Preallocate, Rebase, Rename, Repair, Resize,
};
use engine_rpc::lvstore::LvstoreFormat;
use engine_rpc::method;
use engine_rpc::request::Name;
use engine_rpc::spdk::{CreateUring, Lvstore, LvstoreUuid};
use serde::Deserialize;
use uuid::Uuid;

use super::{CALL_DEADLINE, Client, RpcError, code, ignore_not_found};

/// Time for which formatting may make no progress.
const FORMAT_DEADLINE: Duration = Duration::from_secs(180);
/// Time for which a call that reads or frees many clusters may make no progress.
const SLOW_DEADLINE: Duration = Duration::from_secs(60);
/// Deadline of a health check's flush. It is long because each retry on a hung disk would occupy another of the data
/// plane's request slots. The health check reports such a disk much earlier.
const FLUSH_DEADLINE: Duration = Duration::from_secs(24 * 3600);
/// Time for which a call that reads bad sectors may make no progress. A drive may retry each for many seconds.
const BAD_SECTOR_DEADLINE: Duration = Duration::from_secs(300);

impl Client {
    /// Lists the clusters from `first` in which a snapshot may differ from `base`, or from zeroes.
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
        self.request(method::addax_lvol_get_difference, &params).await
    }

    /// Rebases an lvol onto a snapshot without changing its data, copying at most `max_clusters`. Returns the number of
    /// clusters left, which is 0 when done.
    pub async fn addax_lvol_rebase(&self, lvol: &str, parent: &str, max_clusters: u64) -> Result<u64, RpcError> {
        let params = Rebase { lvol_name: lvol.to_owned(), parent_name: parent.to_owned(), max_clusters };
        self.request_long(method::addax_lvol_rebase, &params, Some(lvol), CALL_DEADLINE)
            .await
            .map(|left| left.clusters_left)
    }

    /// Compares at most `max` of an lvol's own clusters with its parent, and frees those that are equal. Returns the
    /// cluster at which to continue, or `None` at the end.
    pub async fn addax_lvol_deduplicate(&self, lvol: &str, first: u64, max: u64) -> Result<Option<u64>, RpcError> {
        let params = Flatten { lvol_name: lvol.to_owned(), first_cluster: first, max_clusters: max };
        self.request_long(method::addax_lvol_deduplicate, &params, Some(lvol), CALL_DEADLINE)
            .await
            .map(|next| next.next_cluster)
    }

    /// Copies at most `max` of the clusters that an lvol reads from its ancestors. Returns the cluster at which to
    /// continue, or `None` once the lvol has no parent.
    pub async fn addax_lvol_flatten(&self, lvol: &str, first: u64, max: u64) -> Result<Option<u64>, RpcError> {
        let params = Flatten { lvol_name: lvol.to_owned(), first_cluster: first, max_clusters: max };
        self.request_long(method::addax_lvol_flatten, &params, Some(lvol), CALL_DEADLINE)
            .await
            .map(|next| next.next_cluster)
    }

    /// Copies at most `max` of the clusters that the deletion of a snapshot would have to copy. Returns the cluster at
    /// which to continue, or `None` if no cluster from `first` on remains.
    pub async fn addax_lvol_prepare_delete(&self, lvol: &str, first: u64, max: u64) -> Result<Option<u64>, RpcError> {
        let params = Flatten { lvol_name: lvol.to_owned(), first_cluster: first, max_clusters: max };
        self.request_long(method::addax_lvol_prepare_delete, &params, Some(lvol), SLOW_DEADLINE)
            .await
            .map(|next| next.next_cluster)
    }

    /// Deletes a damaged lvol, if it exists.
    pub async fn addax_lvol_delete_damaged(&self, store: &Uuid, blob_id: u64) -> Result<(), RpcError> {
        let params = DeleteDamaged { uuid: *store, blob_id };
        ignore_not_found(
            self.request_long(method::addax_lvol_delete_damaged, &params, Some(&store.to_string()), SLOW_DEADLINE)
                .await,
        )
    }

    /// Reads a byte range of an lvol, and returns the ranges in it that are unreadable.
    pub async fn addax_lvol_find_unreadable(
        &self,
        lvol: &str,
        offset: u64,
        length: u64,
    ) -> Result<Vec<Range<u64>>, RpcError> {
        let params = FindUnreadable { lvol_name: lvol.to_owned(), offset, length };
        self.request_long(method::addax_lvol_find_unreadable, &params, Some(lvol), BAD_SECTOR_DEADLINE).await
    }

    /// Lets copies inside the lvstore mark the unreadable blocks that a snapshot itself stores in a byte range.
    pub(crate) async fn addax_lvol_accept_loss(&self, lvol: &str, range: &Range<u64>) -> Result<(), RpcError> {
        let params =
            FindUnreadable { lvol_name: lvol.to_owned(), offset: range.start, length: range.end - range.start };
        ignore_not_found(self.request(method::addax_lvol_accept_loss, &params).await)
    }

    /// Rewrites the unreadable blocks in a byte range of a snapshot.
    pub async fn addax_lvol_repair(&self, lvol: &str, offset: u64, data: &[u8]) -> Result<(), RpcError> {
        let params = Repair { lvol_name: lvol.to_owned(), offset, data: BASE64.encode(data) };
        self.request_long(method::addax_lvol_repair, &params, Some(lvol), BAD_SECTOR_DEADLINE).await
    }

    /// Returns the parent and children of an existing lvol.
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
        let found: Vec<Described> = self.request(method::bdev_get_bdevs.with_result(), &Some(Name::new(lvol))).await?;
        let Described { block_size, num_blocks, driver_specific } = found.into_iter().next().unwrap_or_default();
        Ok(LvolRelatives { size: block_size.saturating_mul(num_blocks), ..driver_specific.lvol })
    }

    /// Renames an lvol.
    pub async fn rename_lvol(&self, lvol: &str, name: &str, snapshot: bool) -> Result<(), RpcError> {
        let method = if snapshot { method::addax_lvol_rename_snapshot } else { method::bdev_lvol_rename };
        self.request(method, &Rename { old_name: lvol.to_owned(), new_name: name.to_owned() }).await
    }

    /// Opens a file or block device as the base bdev of a disk. Freeing clusters punches holes in a file.
    pub async fn create_base_bdev(&self, name: &str, path: &str, block_size: u32) -> Result<(), RpcError> {
        let params = CreateUring { name: name.to_owned(), filename: path.to_owned(), block_size };
        self.request_long(method::bdev_uring_create.without_result(), &params, None, SLOW_DEADLINE).await
    }

    /// Empties the journal of an lvstore, and flushes it.
    pub(crate) async fn addax_lvol_checkpoint(&self, store: &Uuid) -> Result<(), RpcError> {
        let params = LvstoreName { uuid: Some(store.to_string()), lvs_name: None };
        self.request_within(method::addax_lvol_checkpoint, &params, FLUSH_DEADLINE).await
    }

    /// Flushes the base bdev of an lvstore.
    pub(crate) async fn addax_lvol_flush_disk(&self, store: &Uuid) -> Result<DiskFaults, RpcError> {
        let params = LvstoreName { uuid: Some(store.to_string()), lvs_name: None };
        self.request_within(method::addax_lvol_flush_disk, &params, FLUSH_DEADLINE).await
    }

    /// Closes the base bdev of a disk and its lvstore, if it exists.
    pub async fn delete_base_bdev(&self, name: &str) -> Result<(), RpcError> {
        ignore_not_found(
            self.request_long(method::bdev_uring_delete, &Name::new(name), Some(name), SLOW_DEADLINE).await,
        )
    }

    /// Like [`Self::delete_base_bdev`], for a namespace of the remote `controller`.
    pub async fn detach_base_bdev(&self, controller: &str, bdev: &str) -> Result<(), RpcError> {
        ignore_not_found(
            self.request_long(method::bdev_nvme_detach_controller, &Name::new(controller), Some(bdev), CALL_DEADLINE)
                .await,
        )
    }

    /// Examines a device for lvstores, now and whenever it reappears. Does nothing if automatic examination is enabled.
    pub async fn bdev_examine(&self, name: &str) -> Result<(), RpcError> {
        match self.request(method::bdev_examine, &Name::new(name)).await {
            Err(error) if !matches!(error.code(), Some(code::INVALID | code::EXISTS | code::METHOD_NOT_FOUND)) => {
                Err(error)
            }
            _ => Ok(()),
        }
    }

    /// Waits until all existing devices have been examined and their lvstores are open.
    pub async fn bdev_wait_for_examine(&self) -> Result<(), RpcError> {
        self.request_long(method::bdev_wait_for_examine, &(), None, SLOW_DEADLINE).await
    }

    /// The lvstore on a device, if there is one.
    pub async fn lvstore_on(&self, base_bdev: &str) -> Result<Option<Lvstore>, RpcError> {
        Ok(self.bdev_lvol_get_lvstores().await?.into_iter().find(|store| store.base_bdev == base_bdev))
    }

    /// All lvstores.
    pub async fn bdev_lvol_get_lvstores(&self) -> Result<Vec<Lvstore>, RpcError> {
        self.request(method::bdev_lvol_get_lvstores, &()).await
    }

    /// Creates an lvstore and returns its UUID.
    pub async fn bdev_lvol_create_lvstore(
        &self,
        bdev: &str,
        name: &str,
        format: &LvstoreFormat,
    ) -> Result<Uuid, RpcError> {
        let params = format.create_params(bdev, name);
        self.request_long(method::bdev_lvol_create_lvstore, &params, Some(bdev), FORMAT_DEADLINE).await
    }

    /// Grows an lvstore to the size of its device.
    ///
    /// # Errors
    /// See [`RpcError`]; [`RpcError::is_out_of_space`] if its metadata cannot describe that size.
    pub async fn bdev_lvol_grow_lvstore(&self, store: &Uuid) -> Result<(), RpcError> {
        let params = LvstoreUuid { uuid: *store };
        self.request_long(method::bdev_lvol_grow_lvstore, &params, Some(&store.to_string()), CALL_DEADLINE).await
    }

    /// Grows an lvstore as far as its device and its metadata allow.
    pub async fn addax_lvol_grow_lvstore_to_limit(&self, store: &Uuid) -> Result<(), RpcError> {
        let params = LvstoreName { uuid: Some(store.to_string()), lvs_name: None };
        self.request_long(method::addax_lvol_grow_lvstore_to_limit, &params, Some(&store.to_string()), CALL_DEADLINE)
            .await
    }

    /// The lvols of an lvstore.
    pub async fn lvols_of(&self, store: &Uuid) -> Result<Vec<Lvol>, RpcError> {
        let look = async || self.request(method::bdev_lvol_get_lvols.with_result(), &()).await;
        let all: Arc<Vec<Lvol>> = self.looks.lvols.get(look).await?;
        Ok(all.iter().filter(|lvol| lvol.lvs.uuid == *store).cloned().collect())
    }

    /// Creates a thin-provisioned lvol and returns its UUID.
    pub async fn create_thin_lvol(&self, store: &Uuid, name: &str, size_mib: u64) -> Result<Uuid, RpcError> {
        let params = CreateLvol {
            lvol_name: name.to_owned(),
            size_in_mib: size_mib,
            thin_provision: true,
            uuid: Some(store.to_string()),
            lvs_name: None,
            clear_method: LvolClear::Default,
        };
        self.request(method::bdev_lvol_create, &params).await
    }

    /// Allocates the first `bytes` of a new lvol on the medium, as zeroes.
    pub async fn addax_lvol_preallocate(&self, lvol: &Uuid, bytes: u64) -> Result<(), RpcError> {
        let params = Preallocate { name: lvol.to_string(), bytes };
        self.request_long(method::addax_lvol_preallocate, &params, Some(&lvol.to_string()), SLOW_DEADLINE).await
    }

    /// Takes a snapshot of an lvol, which becomes a clone of it. Returns the snapshot's UUID.
    pub async fn bdev_lvol_snapshot(
        &self,
        lvol: &str,
        name: &str,
        addax_drop_rank: Option<u8>,
    ) -> Result<Uuid, RpcError> {
        let params = CreateSnapshot { lvol_name: lvol.to_owned(), snapshot_name: name.to_owned(), addax_drop_rank };
        self.request_long(method::bdev_lvol_snapshot, &params, Some(lvol), CALL_DEADLINE).await
    }

    /// Clones a snapshot and returns the clone's UUID.
    pub async fn bdev_lvol_clone(
        &self,
        snapshot: &str,
        name: &str,
        addax_drop_rank: Option<u8>,
    ) -> Result<Uuid, RpcError> {
        let params = CreateClone { snapshot_name: snapshot.to_owned(), clone_name: name.to_owned(), addax_drop_rank };
        self.request_long(method::bdev_lvol_clone, &params, Some(snapshot), CALL_DEADLINE).await
    }

    /// Expands an lvol.
    pub async fn bdev_lvol_resize(&self, lvol: &str, size_mib: u64) -> Result<(), RpcError> {
        let params = Resize { name: lvol.to_owned(), size_in_mib: size_mib };
        self.request_long(method::bdev_lvol_resize, &params, Some(lvol), CALL_DEADLINE).await
    }

    /// Deletes an lvol and its data, if it exists.
    pub async fn bdev_lvol_delete(&self, name: &str) -> Result<(), RpcError> {
        ignore_not_found(self.request_long(method::bdev_lvol_delete, &Name::new(name), Some(name), SLOW_DEADLINE).await)
    }

    /// Adds the checksum table to an lvstore, or extends it to the size of the lvstore.
    pub(crate) async fn addax_lvol_enable_checksums(&self, store: &Uuid) -> Result<(), RpcError> {
        let params = EnableChecksums { lvs_name: store.to_string() };
        self.request_long(method::addax_lvol_enable_checksums, &params, Some(&store.to_string()), SLOW_DEADLINE).await
    }

    /// Enables or disables the checksums of an lvol, if it exists.
    pub(crate) async fn addax_lvol_set_checksums(&self, lvol: &Uuid, enabled: bool) -> Result<(), RpcError> {
        let params = SetChecksums { name: lvol.to_string(), enabled };
        ignore_not_found(
            self.request_long(method::addax_lvol_set_checksums, &params, Some(&lvol.to_string()), SLOW_DEADLINE).await,
        )
    }

    /// Reads at most `length` bytes of the data that an lvol itself stores from `offset` on.
    pub(crate) async fn addax_lvol_verify(
        &self,
        lvol: &Uuid,
        offset: u64,
        length: u64,
        pass: Pass,
    ) -> Result<Verified, RpcError> {
        let params = Verify { name: lvol.to_string(), offset, length, pass };
        self.request_long(method::addax_lvol_verify, &params, Some(&lvol.to_string()), BAD_SECTOR_DEADLINE).await
    }
}
