//! An unreplicated lvol on a replica's disk, which is written, trimmed, flushed and snapshotted.
//!
//! Its flush can be the one that fails, and its snapshots keep the lvstore's metadata changing. Because it has no other
//! replica, it also shows every loss that a rebuild would hide.
//!
//! *Checks.* Each sector has its last acknowledged value or a later one. Only after the agent has reported a cache loss may
//! it have an older value, back to the last flush. No snapshot disappears. A read meets a media error only in a
//! block whose last write has failed: a load cannot tell an unreadable block that such a write did not reach from lost data.
//!
//! *Failures.* Any request may fail, and may then take effect in part.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use engine_bdev::IoOp;
use engine_reactor::Core;
use futures::future::join;
use mirror_sim::Rng;
use nvme_wire::Status;
use serde_json::json;

use crate::disk::BLOCK_BYTES;
use crate::pattern::Owner;
use crate::replica::Replica;
use crate::site::Site;

/// Name of the bdev.
pub const NEIGHBOR: &str = "store/neighbor";
const CLUSTERS: u64 = 4;
const CLUSTER_BLOCKS: u64 = 32;
/// Number of blocks at the start of each cluster that are used, so that requests often overlap.
const USED_BLOCKS: u64 = 8;
const SNAPSHOTS_MAX: usize = 2;

/// The values that a block may have.
struct Versions {
    /// The last durable value and all later ones.
    values: Vec<u64>,
    /// Index of the oldest value that a read may return.
    oldest: usize,
    /// Whether a write has failed since the block was last changed and flushed.
    is_interrupted: bool,
}

/// The workload and the model of one neighbor.
pub struct Neighbor<'a> {
    core: &'a Core,
    site: &'a Site,
    replica: &'a Replica,
    rng: Rng,
    blocks: BTreeMap<u64, Versions>,
    snapshots: VecDeque<String>,
    /// The boot ID during the previous step.
    instance: String,
    steps: u64,
}

impl<'a> Neighbor<'a> {
    #[must_use]
    pub fn new(core: &'a Core, site: &'a Site, replica: &'a Replica, rng: Rng) -> Self {
        let blocks = (0..CLUSTERS * CLUSTER_BLOCKS)
            .map(|block| (block, Versions { values: vec![0], oldest: 0, is_interrupted: false }))
            .collect();
        Self { core, site, replica, rng, blocks, snapshots: VecDeque::new(), instance: String::new(), steps: 0 }
    }

    /// Returns whether the lvstore is loaded, and takes note of a cache loss.
    fn begin(&mut self) -> bool {
        self.steps += 1;
        let instance = self.replica.instance(self.site);
        if instance != self.instance {
            self.instance = instance;
            self.blocks.values_mut().for_each(|block| block.oldest = 0);
        }
        self.replica.is_loaded()
    }

    /// Performs a random request, and returns whether it succeeded.
    pub(crate) async fn step(&mut self) -> Result<bool, String> {
        if !self.begin() {
            return Ok(false);
        }
        let cluster = self.rng.below(CLUSTERS) * CLUSTER_BLOCKS;
        let start = cluster + self.rng.below(USED_BLOCKS);
        let range = start..(start + self.rng.range(1, 4)).min(cluster + USED_BLOCKS);
        Ok(match self.rng.below(100) {
            0..15 => self.read(range).await?,
            15..60 => self.change(IoOp::Write { fua: false }, range).await,
            60..65 => self.change(IoOp::Write { fua: true }, range).await,
            65..68 => self.change(IoOp::WriteZeroes, range).await,
            68..72 => self.change(IoOp::Unmap, range).await,
            72..76 => self.change(IoOp::Unmap, cluster..cluster + CLUSTER_BLOCKS).await,
            76..86 => self.flush().await,
            86..94 => self.flush_during_write(range).await,
            _ => self.rotate_snapshots().await,
        })
    }

    /// Checks all data and snapshots, and returns whether reads, a write and a flush succeeded.
    pub(crate) async fn verify(&mut self) -> Result<bool, String> {
        let Some(process) = self.site.process(self.replica.machine).filter(|_| self.begin()) else { return Ok(false) };
        if let Some(lost) = self.snapshots.iter().find(|name| process.app.registry().find(name).is_none()) {
            return Err(format!("disk {} has lost the snapshot {lost}", self.replica.machine));
        }
        for start in (0..CLUSTERS).map(|cluster| cluster * CLUSTER_BLOCKS) {
            if !self.read(start..start + CLUSTER_BLOCKS).await? {
                return Ok(false);
            }
        }
        Ok(self.change(IoOp::Write { fua: false }, 0..1).await && self.flush().await)
    }

    async fn io(&self, op: IoOp, range: Range<u64>, data: &[u8]) -> Result<Vec<u8>, Status> {
        let machine = self.replica.machine;
        let result = self.site.io((machine, NEIGHBOR), op, range.clone(), data).await;
        let outcome = result.as_ref().map(|_| self.steps);
        self.site.log_event(|| format!("neighbor {machine}: {op:?} {range:?}: {outcome:?}"));
        result
    }

    async fn read(&self, range: Range<u64>) -> Result<bool, String> {
        let machine = self.replica.machine;
        let bytes = match self.io(IoOp::Read, range.clone(), &[]).await {
            Ok(bytes) => bytes,
            Err(status) if status.is(Status::UNRECOVERED_READ_ERROR) => {
                let block = range.start;
                if range.end == block + 1 {
                    let error = || format!("block {block} of neighbor {machine} is unreadable");
                    return self.blocks[&block].is_interrupted.then_some(true).ok_or_else(error);
                }
                for block in range {
                    if !Box::pin(self.read(block..block + 1)).await? {
                        return Ok(false);
                    }
                }
                return Ok(true);
            }
            Err(_) => return Ok(false),
        };
        for ((block, versions), bytes) in self.blocks.range(range).zip(bytes.chunks(BLOCK_BYTES)) {
            let allowed = &versions.values[versions.oldest..];
            let found = Owner::Neighbor.values(*block, bytes);
            if !found.as_ref().is_some_and(|found| found.iter().all(|value| allowed.contains(value))) {
                return Err(format!("block {block} of neighbor {machine} holds {found:?}, but must hold {allowed:?}"));
            }
        }
        Ok(true)
    }

    async fn change(&mut self, op: IoOp, range: Range<u64>) -> bool {
        let value = if matches!(op, IoOp::Write { .. }) { self.steps } else { 0 };
        let data = if value == 0 { Vec::new() } else { Owner::Neighbor.fill(range.clone(), value) };
        let succeeded = self.io(op, range.clone(), &data).await.is_ok();
        self.note_change(op, range, value, succeeded);
        succeeded
    }

    fn note_change(&mut self, op: IoOp, range: Range<u64>, value: u64, succeeded: bool) {
        for (_, block) in self.blocks.range_mut(range) {
            if succeeded {
                if op == (IoOp::Write { fua: true }) {
                    block.values.clear();
                }
                block.oldest = block.values.len();
            }
            block.is_interrupted |= !succeeded && value != 0;
            block.values.push(value);
        }
    }

    async fn flush(&mut self) -> bool {
        let succeeded = self.io(IoOp::Flush, 0..0, &[]).await.is_ok();
        self.note_flush(succeeded);
        succeeded
    }

    fn note_flush(&mut self, succeeded: bool) {
        for block in self.blocks.values_mut().filter(|_| succeeded) {
            block.values.drain(..std::mem::take(&mut block.oldest));
            block.is_interrupted &= block.values.len() > 1;
        }
    }

    /// Overlaps a flush with a write with forced unit access. The drive reports a cache loss to only one of them.
    async fn flush_during_write(&mut self, range: Range<u64>) -> bool {
        let op = IoOp::Write { fua: true };
        let data = Owner::Neighbor.fill(range.clone(), self.steps);
        let (written, flushed) = join(self.io(op, range.clone(), &data), self.io(IoOp::Flush, 0..0, &[])).await;
        self.note_flush(flushed.is_ok());
        self.note_change(op, range, self.steps, written.is_ok());
        flushed.is_ok() && written.is_ok()
    }

    async fn rotate_snapshots(&mut self) -> bool {
        let machine = self.replica.machine;
        let result = if self.snapshots.len() == SNAPSHOTS_MAX {
            self.site.call(self.core, machine, "bdev_lvol_delete", json!({ "name": self.snapshots.pop_front() })).await
        } else {
            let name = format!("snapshot-{}", self.steps);
            let params = json!({ "lvol_name": NEIGHBOR, "snapshot_name": name });
            let result = self.site.call(self.core, machine, "bdev_lvol_snapshot", params).await;
            self.snapshots.extend(result.is_ok().then(|| format!("store/{name}")));
            result
        };
        self.site
            .log_event(|| format!("neighbor {machine}: snapshots {:?}: {:?}", self.snapshots, result.as_ref().err()));
        result.is_ok()
    }
}
