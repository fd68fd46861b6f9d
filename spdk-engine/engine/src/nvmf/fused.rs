//! Fused Compare and Write (NVM 1.0, 2.1.3), supported on every device.
//!
//! *Flow.* Lock the LBA range on every data core ([`range_lock`]), compare, write if the data matches, and unlock.
//!
//! *Invariants.* No other command on the namespace changes the range between the compare and the write. Cores are
//! locked in a fixed order, so two pairs cannot deadlock. Both commands count as executing until the range is unlocked.
//!
//! *Failures.* If an error prevents the write from starting, the Compare completes with that error and the Write with
//! Failed Fused.

use std::rc::Rc;

use addax_hugepages::BufSlice;
use nvme_wire::command::{BlockRange, opcode};
use nvme_wire::{IoCommand, Sqe, Status};
use smallvec::smallvec;

use super::io::transfer_bufs;
use super::poll_group::{IoQueue, OpenNamespace};
use super::range_lock::{self, Span};
use super::reservation;
use super::sequences::{Sequence, Steps, Then};
use crate::bdev::IoOp;
use crate::reactor::Core;

/// Starts the pair whose first half is in `slot`.
pub fn execute(queue: &Rc<IoQueue>, core: &Core, slot: u16, namespace: &Rc<OpenNamespace>) {
    let Some(second) = queue.conn.session().take_second(slot) else {
        return queue.refuse(core, slot, Status::ABORTED_MISSING_FUSED);
    };
    let steps = |slot| Steps { core: core.clone(), queue: Rc::clone(queue), namespace: Rc::clone(namespace), slot };
    let pair = Pair::new(steps(slot), steps(second));
    queue.begin(slot, namespace);
    queue.begin(second, namespace);
    let queue = Rc::clone(queue);
    let there = core.clone();
    core.spawn(async move {
        let (compared, written) = match async { pair?.run().await }.await {
            Ok(written) => (Status::SUCCESS, written),
            Err(status) => (status, Status::ABORTED_FAILED_FUSED),
        };
        queue.finish(&there, slot, compared);
        queue.finish(&there, second, written);
    });
}

struct Pair {
    compare: Steps,
    write: Steps,
    nsid: u32,
    /// The Write's range, including its FUA flag.
    range: BlockRange,
    old: BufSlice,
    new: BufSlice,
}

impl Pair {
    fn new(compare: Steps, write: Steps) -> Result<Self, Status> {
        let Steps { queue, namespace, .. } = &compare;
        let [first, second]: [Sqe; 2] = [compare.slot, write.slot].map(|slot| *queue.conn.session().sqe(slot));
        let (Ok(IoCommand::Compare(read)), Ok(IoCommand::Write(range))) =
            (IoCommand::parse(&first), IoCommand::parse(&second))
        else {
            return Err(Status::INVALID_OPCODE.with_dnr());
        };
        if (first.nsid, read.slba, read.blocks) != (second.nsid, range.slba, range.blocks) {
            return Err(Status::INVALID_FIELD.with_dnr());
        }
        let data = |slot| {
            transfer_bufs(queue, slot, &range, namespace.chan.num_blocks(), namespace.block_shift, false)
                .map(|bufs| bufs[0].clone())
        };
        let old = data(compare.slot)?;
        let new = data(write.slot)?;
        Ok(Self { compare, write, nsid: first.nsid.get(), range, old, new })
    }

    /// Returns the status of the Write, or the Compare's error if the Write never started.
    async fn run(self) -> Result<Status, Status> {
        let Steps { core, queue, slot, .. } = &self.compare;
        let blocks = self.range.slba..self.range.slba + u64::from(self.range.blocks);
        let holder = (queue.key, *slot);
        let span = Span { subsystem: queue.table.subsystem, nsid: self.nsid, blocks };
        let cores = core.data_cores();
        let holding = async {
            for to in &cores {
                let span = span.clone();
                let taken = core.call_async(*to, move |core| range_lock::take(core.clone(), holder, span)).await;
                taken.filter(|taken| *taken).ok_or(Status::COMMAND_INTERRUPTED)?;
            }
            self.compare_and_write().await
        };
        let outcome = holding.await;
        // Messages are ordered, so each core releases the lock before the slot's next command can request one.
        cores.into_iter().for_each(|to| core.post(to, move |core| range_lock::release(core, holder)));
        outcome
    }

    async fn compare_and_write(&self) -> Result<Status, Status> {
        Sequence { ranges: vec![self.range], then: Then::Compare(self.old.clone()) }.steps(&self.compare).await?;
        let Steps { queue, namespace, .. } = &self.write;
        let conflicts = |state: &_| reservation::conflicts(state, queue.host, opcode::io::WRITE);
        if namespace.reservations.borrow().as_deref().is_some_and(conflicts) {
            return Err(Status::RESERVATION_CONFLICT.with_dnr());
        }
        let op = IoOp::Write { fua: self.range.fua };
        let range = (self.range.slba, self.range.blocks.into());
        Ok(self.write.io(op, range, smallvec![self.new.clone()]).await.err().unwrap_or(Status::SUCCESS))
    }
}
