//! Sequences of calls on lvols that need no state of the owner.
//!
//! *Failures.* Every sequence can be repeated from any intermediate state.

use std::collections::BTreeMap;

use addax_space::DropRank;
use mirror_core::format::{SUPERBLOCK_SLOTS, Superblock, newest_superblock};
use uuid::Uuid;

use super::driver::{CallError, Disk, Lvol, Reason};
use super::record::{MIB, ReplicaRecord, meta_lvol_name};
use crate::error::AgentError;

/// Size of a batch. It is small because a snapshot request waits for the batch while host I/O is paused.
const BATCH_BYTES: u64 = 8 << 20;

/// Resizes an lvol to at least `size`. The new space reads as zeroes. A missing lvol is ignored.
pub(super) async fn fit(disk: &impl Disk, lvol: Uuid, size: u64) -> Result<(), AgentError> {
    if disk.find_bdev(&lvol.to_string()).await?.is_some_and(|bdev| bdev.size < size) {
        disk.resize_lvol(&lvol.to_string(), size.div_ceil(MIB)).await?;
    }
    Ok(())
}

/// Makes an lvol droppable or guaranteed, unless the data plane guarantees all lvols.
pub(super) async fn set_rank(disk: &impl Disk, lvol: &str, rank: Option<DropRank>) -> Result<(), CallError> {
    if disk.info().can_drop { disk.set_drop_rank(lvol, rank).await } else { Ok(()) }
}

/// Returns whether the lvol `name` has been dropped. A disk that is being closed lacks the lvol `witness` too.
pub(super) async fn is_dropped(disk: &impl Disk, name: &str, witness: &str) -> Result<bool, AgentError> {
    if disk.find_bdev(&disk.lvol_alias(name)).await?.is_some() {
        return Ok(false);
    }
    let lvols = disk.lvols().await?;
    let has = |name: &str| lvols.iter().any(|lvol| lvol.name == name && !lvol.is_dropped);
    Ok(!has(name) && has(witness))
}

/// Sorts lvols so that each precedes its children.
pub async fn parents_first(disk: &impl Disk, mut lvols: Vec<Lvol>) -> Result<Vec<Lvol>, AgentError> {
    let mut parents = BTreeMap::new();
    for lvol in &lvols {
        match disk.relatives_of(&lvol.uuid.to_string()).await {
            Ok(relatives) => parents.extend(relatives.base_snapshot.map(|parent| (lvol.name.clone(), parent))),
            // An lvol that cannot be opened has no bdev.
            Err(error) if error.reason == Reason::NotFound => {}
            Err(error) => return Err(error.into()),
        }
    }
    // A rebase between the calls can make the parents appear to form a cycle.
    let ancestors = |lvol: &Lvol| std::iter::successors(parents.get(&lvol.name), |name| parents.get(*name));
    lvols.sort_by_cached_key(|lvol| ancestors(lvol).take(parents.len()).count());
    Ok(lvols)
}

/// Copies one batch from cluster `first` on, or deletes the lvol. Returns the cluster at which to continue, or `None` if
/// the lvol no longer exists.
pub(super) async fn delete_step(disk: &impl Disk, lvol: &str, first: u64) -> Result<Option<u64>, AgentError> {
    let clusters = BATCH_BYTES.div_ceil(disk.info().cluster_bytes.max(1));
    match disk.prepare_delete(lvol, first, clusters).await {
        Ok(Some(next)) => return Ok(Some(next)),
        // The snapshot may have received another child meanwhile, so check the earlier clusters again.
        Ok(None) if first > 0 => return Ok(Some(0)),
        Ok(None) => {}
        Err(error) if error.reason == Reason::Unreadable => {
            return Err(AgentError::Unavailable(format!(
                "lvol {lvol} has unreadable blocks, which `addax events --warnings` names; the deletion continues \
                 after their repair"
            )));
        }
        // For an lvol that is missing or has several children, the deletion decides.
        Err(error) if !matches!(error.reason, Reason::Busy | Reason::Unknown) => {
            tracing::debug!(lvol, %error, "deletion not prepared")
        }
        Err(error) => return Err(error.into()),
    }
    disk.delete_lvol(lvol).await?;
    Ok(None)
}

/// Deletes an lvol, if it exists, without pauses.
pub(super) async fn delete_now(disk: &impl Disk, lvol: &str) -> Result<(), AgentError> {
    let mut next = Some(0);
    while let Some(first) = next {
        next = delete_step(disk, lvol, first).await?;
    }
    Ok(())
}

/// Reads the superblock in a replica's metadata area through the local data plane. Returns `None` if there is none.
pub async fn read_superblock(disk: &impl Disk, replica: &ReplicaRecord) -> Result<Option<Superblock>, AgentError> {
    let Some(lvol) = replica.meta_lvol() else { return Ok(None) };
    let found = disk.find_bdev(&disk.lvol_alias(&meta_lvol_name(&replica.replica))).await?;
    if found.is_none_or(|bdev| bdev.uuid != lvol.to_string()) {
        return Ok(None);
    }
    let own = |s: &Superblock| s.replica.as_str() == replica.replica && s.volume.as_str() == replica.volume;
    Ok(superblock_of(disk, lvol).await?.filter(own))
}

/// The newest superblock in a meta lvol.
pub(super) async fn superblock_of(disk: &impl Disk, meta: Uuid) -> Result<Option<Superblock>, AgentError> {
    let slots = u32::try_from(SUPERBLOCK_SLOTS).unwrap_or(u32::MAX);
    Ok(newest_superblock(&disk.read_metadata(&meta, slots).await?))
}
