//! The writes and trims of a step, and the snapshot reads that race with the drops that they cause.
//!
//! *Invariants.* A step changes each cluster at most once. Its values become certain only after a flush.

use std::ops::Range;

use engine_bdev::IoOp;
use futures::future::{try_join, try_join_all};

use super::{CLUSTER_BLOCKS, Script};
use crate::pattern::Owner;

/// Number of changes that are in flight together.
const QUEUE_DEPTH: usize = 6;

/// How a step changes a head.
#[derive(Clone, Copy, Debug)]
pub(super) enum Shape {
    /// One block in each of some clusters, which allocates 32 times the written size.
    Scattered,
    /// Some whole clusters.
    Clusters,
    /// Trims of whole clusters and of parts.
    Trims,
    /// All clusters.
    Full,
}

struct Change {
    volume: usize,
    blocks: Range<u64>,
    /// 0 for a trim.
    value: u64,
    /// The snapshot whose first block of the range is read meanwhile.
    reader: Option<usize>,
}

impl Script {
    fn draw_changes(&mut self, volume: usize, shape: Shape) -> Vec<Change> {
        let percent = match shape {
            Shape::Scattered => self.rng.range(40, 101),
            Shape::Clusters | Shape::Trims => self.rng.range(10, 60),
            Shape::Full => 100,
        };
        let value = if matches!(shape, Shape::Trims) { 0 } else { self.next() };
        let mut changes = Vec::new();
        for start in (0..self.volumes[volume].clusters()).map(|cluster| cluster * CLUSTER_BLOCKS) {
            let end = start + CLUSTER_BLOCKS;
            let block = self.rng.range(start, end);
            let blocks = match shape {
                Shape::Scattered => block..block + 1,
                Shape::Trims if self.rng.percent(40) => block..self.rng.range(block, end) + 1,
                _ => start..end,
            };
            if self.rng.percent(percent) {
                changes.push(Change { volume, blocks, value, reader: self.any_snapshot(volume) });
            }
        }
        changes
    }

    /// Changes the heads of some volumes, and flushes them. Only the end of the process may interrupt that.
    pub(super) async fn write(&mut self, volumes: Range<usize>, shape: Shape) -> Result<(), String> {
        let changes: Vec<Change> = volumes.clone().flat_map(|volume| self.draw_changes(volume, shape)).collect();
        self.least_free = self.least_free.saturating_sub(changes.len() as u64);
        self.outcome.commands += changes.len() as u64;
        for change in &changes {
            for block in change.blocks.clone() {
                self.volumes[change.volume].data[block as usize].push(change.value);
            }
        }
        for batch in changes.chunks(QUEUE_DEPTH) {
            try_join_all(batch.iter().map(|change| try_join(self.apply(change), self.read_beside(change)))).await?;
        }
        for volume in &self.volumes[volumes] {
            if self.machine.io(&volume.lvol, IoOp::Flush, 0..0, &[]).await?.is_none() {
                return Ok(());
            }
        }
        for change in changes {
            for block in change.blocks {
                let values = &mut self.volumes[change.volume].data[block as usize];
                values.drain(..values.len() - 1);
            }
        }
        Ok(())
    }

    async fn apply(&self, change: &Change) -> Result<(), String> {
        let (op, data) = match change.value {
            0 => (IoOp::Unmap, Vec::new()),
            value => (IoOp::Write { fua: false }, Owner::Volume.fill(change.blocks.clone(), value)),
        };
        self.machine.io(&self.volumes[change.volume].lvol, op, change.blocks.clone(), &data).await.map(drop)
    }

    async fn read_beside(&self, change: &Change) -> Result<(), String> {
        let Some(index) = change.reader else { return Ok(()) };
        let block = change.blocks.start;
        self.check_snapshot_data(&self.volumes[change.volume].snapshots[index], block..block + 1).await
    }
}
