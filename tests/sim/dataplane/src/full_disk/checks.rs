//! The checks that follow every step.
//!
//! - Every head and every guaranteed snapshot has the data of the model. A droppable snapshot has it too, or its reads fail.
//! - A snapshot that has lost its bdev gets none in the same process, and none at all once its drop has ended. A crash before
//!   the first durable step of a drop may bring it back, with its data.
//! - No snapshot is dropped unless the step can have left at most [`SHORT_CLUSTERS`] free.
//! - The promised space does not exceed the limit.

use std::ops::Range;

use addax_owner::replica::Disk;
use engine_bdev::IoOp;

use super::{CLUSTER_BLOCKS, Data, Script, Snapshot};
use crate::disk::BLOCK_BYTES;
use crate::pattern::Owner;

/// The 1 % of the disk below which drops begin, and two new segments of metadata with both of their copies.
const SHORT_CLUSTERS: u64 = 6;
/// Size of both copies of an extent page. A guaranteed snapshot gains one without a grant if it has none and inherits the
/// clusters of a dropped parent. The disk's margin covers that.
const EXTENT_PAGE_BYTES: i64 = 2 * 4096;

/// How much data is compared.
#[derive(Clone, Copy)]
pub(super) enum Extent {
    /// A quarter of a cluster of each lvol.
    Sample,
    All,
}

/// What the checks have seen of the drop of a snapshot.
#[derive(Default)]
pub(super) struct Sighting {
    /// Whether the last listing lacked the lvol, or showed that it is being dropped.
    pub(super) is_dropped: bool,
    /// Whether a listing has lacked the lvol.
    is_gone: bool,
    /// The last process in which the lvol had no bdev.
    withdrawn_in: Option<u64>,
}

fn compare(lvol: &str, data: &Data, blocks: Range<u64>, found: Option<Vec<u8>>) -> Result<(), String> {
    for (block, bytes) in blocks.zip(found.unwrap_or_default().chunks(BLOCK_BYTES)) {
        let allowed = &data[block as usize];
        let values = Owner::Volume.values(block, bytes);
        if !values.as_ref().is_some_and(|values| values.iter().all(|value| allowed.contains(value))) {
            return Err(format!("block {block} of {lvol} holds {values:?}, but must hold {allowed:?}"));
        }
    }
    Ok(())
}

impl Script {
    pub(super) async fn check(&mut self, extent: Extent) -> Result<(), String> {
        self.check_drops().await?;
        self.check_account().await?;
        for volume in &self.volumes {
            let end = volume.clusters() * CLUSTER_BLOCKS;
            let (starts, length) = match extent {
                Extent::Sample => (vec![self.rng.below(end - CLUSTER_BLOCKS / 4 + 1)], CLUSTER_BLOCKS / 4),
                Extent::All => ((0..end).step_by(CLUSTER_BLOCKS as usize).collect(), CLUSTER_BLOCKS),
            };
            for blocks in starts.into_iter().map(|start| start..start + length) {
                let found = self.machine.io(&volume.lvol, IoOp::Read, blocks.clone(), &[]).await?;
                compare(&volume.lvol, &volume.data, blocks.clone(), found)?;
                for snapshot in volume.snapshots.iter().filter(|snapshot| !snapshot.sighting.is_gone) {
                    self.check_snapshot_data(snapshot, blocks.clone()).await?;
                }
            }
        }
        Ok(())
    }

    pub(super) async fn check_snapshot_data(&self, snapshot: &Snapshot, blocks: Range<u64>) -> Result<(), String> {
        match self.machine.io(&snapshot.lvol, IoOp::Read, blocks.clone(), &[]).await {
            Ok(found) => compare(&snapshot.lvol, &snapshot.data, blocks, found),
            Err(_) if snapshot.may_drop => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn check_drops(&mut self) -> Result<(), String> {
        let disk = self.machine.disk()?;
        // A drop that the following listing does not show yet begins after this measurement.
        let free = self.machine.free_clusters().await?;
        let least_free = std::mem::replace(&mut self.least_free, free);
        let lvols = disk.lvols().await.map_err(|error| format!("cannot list the lvols: {error}"))?;
        for Snapshot { lvol, may_drop, sighting, .. } in
            self.volumes.iter_mut().flat_map(|volume| &mut volume.snapshots)
        {
            let listed = lvols.iter().find(|listed| listed.name == *lvol);
            let is_dropped = listed.is_none_or(|listed| listed.is_dropped);
            if is_dropped && !*may_drop {
                return Err(format!("the guaranteed snapshot {lvol} has been dropped"));
            }
            if is_dropped && !sighting.is_dropped {
                if least_free > SHORT_CLUSTERS {
                    return Err(format!("{lvol} has been dropped although at least {least_free} clusters were free"));
                }
                self.outcome.drops += 1;
            }
            if !self.machine.has_bdev(lvol) {
                sighting.withdrawn_in = Some(disk.run);
            } else if sighting.is_gone || sighting.withdrawn_in == Some(disk.run) {
                return Err(format!("the dropped snapshot {lvol} has a bdev again"));
            }
            sighting.is_dropped = is_dropped;
            sighting.is_gone |= listed.is_none();
        }
        Ok(())
    }

    async fn check_account(&self) -> Result<(), String> {
        let disk = self.machine.disk()?;
        let listed_at = self.machine.site.now();
        let lvols = disk.space().await.map_err(|error| format!("cannot list the space of the lvols: {error}"))?;
        let account = self.machine.shared.ledger_of(&disk).account(&lvols, listed_at, self.machine.site.now());
        self.machine.site.log_event(|| format!("{} of {} bytes are promised", account.promised, disk.limit));
        // Each replica also has a head and a meta lvol.
        let guaranteed = lvols.iter().filter(|lvol| !lvol.is_droppable).count().saturating_sub(2 * self.volumes.len());
        if account.promised > disk.limit + guaranteed as i64 * EXTENT_PAGE_BYTES {
            return Err(format!("{} bytes are promised, but the limit is {}: {lvols:?}", account.promised, disk.limit));
        }
        Ok(())
    }
}
