//! Splitting a long deallocation into child I/Os.
//!
//! The mirror state machine sets the write-intent bits and generations of a command in one step, and a command may
//! cover the whole volume. Children of at most [`REGIONS_MAX`] regions bound the duration of that step, which the other
//! volumes of the reactor wait for, and the number of regions that need a resync after a crash.
//!
//! *Invariants.* All children are submitted immediately, so each takes its place in the range lock before any later
//! command (host reconnection, rule 17). The state machine starts each child once its table of active regions has
//! capacity for it.
//!
//! *Failures.* The command completes when all children have completed, with the first error.

use std::cell::Cell;
use std::rc::Rc;

use engine_bdev::{Bufs, Io, IoSink, IoStatus};
use engine_reactor::Core;
use mirror_core::format::Geometry;
use nvme_wire::Status;

use super::Device;

/// Maximum number of regions of a child. Each child may cost a flush and a checkpoint, so smaller ones make a command slower.
const REGIONS_MAX: u64 = 16 << 10;

/// Maximum number of blocks of a child on a volume of this size. It fits the 32 bits that the state machine has for a length.
fn child_blocks(num_blocks: u64, block_size: u32) -> u64 {
    let region = Geometry::for_volume(num_blocks, block_size).map_or(1, |geometry| geometry.region_blocks());
    region.saturating_mul(REGIONS_MAX).min(1 << 31)
}

/// Cuts a range at the multiples of `step`, so that no two children share a region. Yields first blocks and lengths.
fn children(lba: u64, blocks: u64, step: u64) -> impl Iterator<Item = (u64, u64)> {
    let end = lba + blocks;
    (lba / step..end.div_ceil(step)).map(move |index| {
        let start = (index * step).max(lba);
        (start, ((index + 1) * step).min(end) - start)
    })
}

/// A command that waits for its children.
struct Parent {
    io: Cell<Option<Io>>,
    left: Cell<usize>,
    status: Cell<IoStatus>,
}

impl Device {
    /// Takes a deallocation or a Write Zeroes command whose range lies within the volume.
    pub(super) fn submit_zeroes(self: &Rc<Self>, core: &Core, io: Io) {
        let step = child_blocks(self.machine.borrow().config().size_blocks, self.block_size);
        let op = io.op;
        let lba = io.lba;
        let blocks = io.blocks;
        if blocks <= step {
            return self.submit_whole(core, io);
        }
        let left = Cell::new(children(lba, blocks, step).count());
        let parent = Rc::new(Parent { io: Cell::new(Some(io)), left, status: Cell::new(Status::SUCCESS) });
        for (lba, blocks) in children(lba, blocks, step) {
            self.submit_whole(core, Io::new(op, lba, blocks, Bufs::new(), Rc::clone(&parent) as Rc<dyn IoSink>, 0));
        }
    }
}

impl IoSink for Parent {
    fn io_done(self: Rc<Self>, core: &Core, _tag: u64, status: IoStatus) {
        if self.status.get().is_success() {
            self.status.set(status);
        }
        self.left.set(self.left.get() - 1);
        if self.left.get() == 0
            && let Some(io) = self.io.take()
        {
            core.complete(io, self.status.get());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn children_cover_the_range_and_end_at_multiples_of_the_step() {
        assert_eq!(children(5, 20, 8).collect::<Vec<_>>(), [(5, 3), (8, 8), (16, 8), (24, 1)]);
        assert_eq!(children(8, 16, 8).collect::<Vec<_>>(), [(8, 8), (16, 8)]);
    }

    #[test]
    fn a_whole_volume_has_few_children_of_a_bounded_number_of_regions() {
        for (bytes, block_size, count) in [(50u64 << 30, 4096, 4), (1 << 40, 512, 64), (256 << 40, 4096, 64)] {
            let blocks = bytes / u64::from(block_size);
            let geometry = Geometry::for_volume(blocks, block_size).unwrap();
            let all: Vec<_> = children(0, blocks, child_blocks(blocks, block_size)).collect();
            assert_eq!(all.len(), count);
            for (lba, blocks) in all {
                let (first, last) = geometry.regions_of(lba, u32::try_from(blocks).unwrap());
                assert!(u64::from(last - first) < REGIONS_MAX);
            }
        }
    }
}
