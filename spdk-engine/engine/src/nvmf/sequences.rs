//! Commands that are emulated with reads and writes, and therefore work on every device: Compare, Verify and Copy (NVM
//! 1.0, 3.2).
//!
//! *Invariants.* All ranges are checked before the first I/O. A command holds one buffer of at most one transfer, and
//! counts as executing until its last I/O has completed. It starts no further I/O once its connection is closed.
//!
//! *Failures.* The command completes with the first error. A Copy may have written part of its data by then.

use std::cell::Cell;
use std::rc::Rc;

use addax_hugepages::{Buf, BufSlice};
use futures::channel::oneshot;
use nvme_wire::Status;
use nvme_wire::command::{BlockRange, CopyRange, copy_ranges};
use smallvec::smallvec;

use super::io::check_range;
use super::poll_group::{IoQueue, OpenNamespace};
use crate::bdev::awaited::{PIECE_BYTES, pieces};
use crate::bdev::{Bufs, CommandId, Io, IoOp, IoSink, IoStatus};
use crate::reactor::Core;
use crate::reactor::wait::Waiters;

/// Maximum number of source ranges of one Copy, and of their total blocks.
pub const COPY_RANGES_MAX: u8 = 128;
pub const COPY_BLOCKS_MAX: u16 = u16::MAX;

/// Maximum number of concurrent sequences per namespace and core. Their buffers are allocated outside the pool, so they
/// need their own limit.
const RUNNING_MAX: u32 = 32;

/// Limits the number of concurrent sequences.
#[derive(Default)]
pub struct SequenceLimiter {
    running: Cell<u32>,
    ended: Waiters,
}

/// The context of a command that executes as a series of awaited I/Os.
pub struct Steps {
    pub core: Core,
    pub queue: Rc<IoQueue>,
    pub namespace: Rc<OpenNamespace>,
    pub slot: u16,
}

/// Receives the completion of one such I/O.
struct Step {
    command: CommandId,
    done: Cell<Option<oneshot::Sender<IoStatus>>>,
}

impl IoSink for Step {
    fn io_done(self: Rc<Self>, _core: &Core, _tag: u64, status: IoStatus) {
        if let Some(done) = self.done.take() {
            let _ = done.send(status);
        }
    }

    fn command(&self, _tag: u64) -> Option<CommandId> {
        Some(self.command)
    }
}

impl Steps {
    /// Performs one I/O, unless the connection is closed.
    pub async fn io(&self, op: IoOp, (lba, blocks): (u64, u64), bufs: Bufs) -> Result<(), Status> {
        if !self.queue.conn.is_open() {
            return Err(Status::ABORTED_SQ_DELETION);
        }
        let (done, ended) = oneshot::channel();
        let step = Rc::new(Step { command: (self.queue.key.0, self.slot), done: Cell::new(Some(done)) });
        self.namespace.chan.submit(&self.core, Io::new(op, lba, blocks, bufs, step, 0));
        let status = ended.await.unwrap_or(Status::INTERNAL_ERROR);
        if status.is_success() { Ok(()) } else { Err(status) }
    }
}

/// Ranges that are read in order.
pub struct Sequence {
    pub ranges: Vec<BlockRange>,
    pub then: Then,
}

/// The action to apply to the data that was read.
pub enum Then {
    Nothing,
    Compare(BufSlice),
    Write { lba: u64, fua: bool },
}

impl Sequence {
    /// A Copy of the `count` ranges in `data`, within a namespace of `num_blocks`.
    pub fn copy(data: &[u8], count: u16, lba: u64, fua: bool, num_blocks: u64) -> Result<Self, Status> {
        if data.len() < usize::from(count) * CopyRange::SIZE {
            return Err(Status::DATA_SGL_LENGTH_INVALID);
        }
        let ranges: Vec<_> =
            copy_ranges(data, count).map(|range| BlockRange::new(range.slba, range.blocks())).collect();
        let to = BlockRange::new(lba, ranges.iter().map(|range| range.blocks).sum());
        if count > COPY_RANGES_MAX.into() || to.blocks > COPY_BLOCKS_MAX.into() {
            return Err(Status::COMMAND_SIZE_LIMIT_EXCEEDED);
        }
        ranges.iter().chain([&to]).try_for_each(|range| check_range(range, num_blocks))?;
        // Overlapping ranges are rejected: a host resends a command after a lost connection, and the retry would copy
        // data that the first attempt overwrote.
        if ranges.iter().any(|from| Some(from.slba) < to.end() && Some(to.slba) < from.end()) {
            return Err(Status::INVALID_FIELD);
        }
        Ok(Self { ranges, then: Then::Write { lba, fua } })
    }

    pub async fn run(self, steps: Steps) -> Result<(), Status> {
        let SequenceLimiter { running, ended } = &steps.namespace.sequences;
        ended.until(|| running.get() < RUNNING_MAX).await;
        running.update(|count| count + 1);
        let outcome = self.steps(&steps).await;
        running.update(|count| count - 1);
        ended.wake();
        outcome
    }

    pub async fn steps(&self, steps: &Steps) -> Result<(), Status> {
        let Steps { queue, namespace, .. } = steps;
        let is_fenced =
            || namespace.reservations.borrow().as_ref().is_some_and(|state| !state.allows(queue.host, true));
        let shift = namespace.block_shift;
        let mut done = 0;
        for (from, blocks) in
            self.ranges.iter().flat_map(|range| pieces((range.slba, range.blocks.into()), PIECE_BYTES >> shift))
        {
            let data = Buf::alloc_unpooled((blocks << shift) as usize).into_slice();
            steps.io(IoOp::Read, (from, blocks), smallvec![data.clone()]).await?;
            match &self.then {
                Then::Nothing => {}
                Then::Compare(with)
                    if with.slice((done << shift) as usize..).slice(..data.len()).to_vec() == data.to_vec() => {}
                Then::Compare(_) => return Err(Status::COMPARE_FAILURE),
                Then::Write { .. } if is_fenced() => return Err(Status::ABORTED_PREEMPT),
                &Then::Write { lba, fua } => {
                    steps.io(IoOp::Write { fua }, (lba + done, blocks), smallvec![data]).await?
                }
            }
            done += blocks;
        }
        Ok(())
    }
}
