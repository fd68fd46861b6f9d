//! Commands that execute as a series of awaited I/Os. One of them is Verify (NVM 1.0, 3.2.5), which is emulated with
//! reads, and therefore works on every device.
//!
//! *Invariants.* A command holds one buffer of at most one transfer, and counts as executing until its last I/O has
//! completed. It starts no further I/O once its connection is closed.
//!
//! *Failures.* The command completes with the first error.

use std::cell::Cell;
use std::rc::Rc;

use addax_hugepages::Buf;
use engine_bdev::awaited::{PIECE_BYTES, pieces};
use engine_bdev::{Bufs, CommandId, Io, IoOp, IoSink, IoStatus};
use engine_reactor::Core;
use engine_reactor::wait::Waiters;
use futures::channel::oneshot;
use nvme_wire::Status;
use nvme_wire::command::BlockRange;
use smallvec::smallvec;

use super::poll_group::{IoQueue, OpenNamespace};

/// Maximum number of concurrent Verify commands per namespace and core. Their buffers are allocated outside the pool, so they
/// need their own limit.
const RUNNING_MAX: u32 = 32;

/// Limits the number of concurrent Verify commands.
#[derive(Default)]
pub struct VerifyLimiter {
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

/// Executes a Verify command, whose range the caller has checked.
pub async fn verify(steps: Steps, range: BlockRange) -> Result<(), Status> {
    let VerifyLimiter { running, ended } = &steps.namespace.verifications;
    ended.until(|| running.get() < RUNNING_MAX).await;
    running.update(|count| count + 1);
    let outcome = read_and_discard(&steps, range).await;
    running.update(|count| count - 1);
    ended.wake();
    outcome
}

async fn read_and_discard(steps: &Steps, range: BlockRange) -> Result<(), Status> {
    let shift = steps.namespace.block_shift;
    for (lba, blocks) in pieces((range.slba, range.blocks.into()), PIECE_BYTES >> shift) {
        let data = Buf::alloc_unpooled((blocks << shift) as usize).into_slice();
        steps.io(IoOp::Read, (lba, blocks), smallvec![data]).await?;
    }
    Ok(())
}
