//! Translates the NVM commands of I/O queues into device I/O.
//!
//! *Invariants.* Every command completes exactly once. Ranges and lengths are checked before they reach the device. A
//! read that is shorter than its transfer is padded with zeroes, so no other command's data can leak.

use std::cell::Cell;
use std::rc::Rc;

use engine_bdev::{Bufs, CommandId, Io, IoOp, IoSink, IoStatus, TableCommand};
use engine_reactor::Core;
use mirror_core::write_table::Note;
use nvme_wire::command::{BlockRange, DsmRange, dsm_ranges, opcode};
use nvme_wire::{IoCommand, Sqe, Status, write_table};

use super::poll_group::{IoQueue, OpenNamespace};
use super::sequences::{Steps, verify};
use super::session::Completion;

/// Maximum number of blocks that are searched for a hole after a Write Zeroes command.
const HOLE_BLOCKS_MAX: u32 = 1 << 24;

/// Starts the command in `slot`.
pub fn execute(queue: &Rc<IoQueue>, core: &Core, slot: u16) {
    let sqe = *queue.conn.session().sqe(slot);
    if queue.gate.stops(&sqe) {
        return queue.gate.answer(core, slot);
    }
    let namespace = match check(queue, &sqe) {
        Ok(namespace) => namespace,
        Err(status) => return queue.refuse(core, slot, status),
    };
    let planned = match sqe.opcode {
        opcode::io::READ | opcode::io::WRITE => transfer(queue, core, slot, &sqe, &namespace),
        nvme_wire::checksums::OPCODE => super::hash::compute_checksums(queue, core, slot, &sqe, &namespace),
        nvme_wire::hash::OPCODE => super::hash::execute(queue, core, slot, &sqe, &namespace),
        nvme_wire::holes::OPCODE => super::hash::map_holes(queue, core, slot, &sqe, &namespace),
        write_table::TAKE_OPCODE => table_command(queue, core, slot, TableCommand::Take, &namespace),
        write_table::SEAL_OPCODE => table_command(queue, core, slot, TableCommand::Seal, &namespace),
        _ => other(queue, core, slot, &sqe, &namespace),
    };
    if let Err(status) = planned {
        queue.refuse(core, slot, status);
    }
}

/// Starts a read or write.
fn transfer(
    queue: &Rc<IoQueue>,
    core: &Core,
    slot: u16,
    sqe: &Sqe,
    namespace: &Rc<OpenNamespace>,
) -> Result<(), Status> {
    let (op, range) = match IoCommand::parse(sqe).map_err(Status::with_dnr)? {
        IoCommand::Read(range) => (IoOp::Read, range),
        IoCommand::Write(range) => (IoOp::Write { fua: range.fua }, range),
        _ => return Err(Status::INVALID_OPCODE.with_dnr()),
    };
    let num_blocks = namespace.chan.num_blocks();
    let bufs = transfer_bufs(queue, slot, &range, num_blocks, namespace.block_shift, op == IoOp::Read)?;
    queue.begin(slot, namespace);
    let sink = Rc::clone(queue) as Rc<dyn IoSink>;
    namespace.chan.submit(
        core,
        Io::new(op, range.slba, u64::from(range.blocks), bufs, sink, u64::from(slot)).with_note(note(sqe)),
    );
    Ok(())
}

#[inline]
fn note(sqe: &Sqe) -> Note {
    Note(write_table::note(sqe))
}

/// Starts a command for the write table of a replica.
#[cold]
fn table_command(
    queue: &Rc<IoQueue>,
    core: &Core,
    slot: u16,
    command: TableCommand,
    namespace: &Rc<OpenNamespace>,
) -> Result<(), Status> {
    if !namespace.chan.bdev().has_write_table() {
        return Err(Status::INVALID_OPCODE.with_dnr());
    }
    let data = queue.conn.session().data(slot).filter(|data| data.len() == command.bytes()).map(|data| data.slice(..));
    let bufs = smallvec::smallvec![data.ok_or(Status::DATA_SGL_LENGTH_INVALID)?];
    queue.begin(slot, namespace);
    namespace.chan.submit(core, Io::new(IoOp::WriteTable(command), 0, 1, bufs, queue.clone(), u64::from(slot)));
    Ok(())
}

/// Starts any other command.
#[inline(never)]
fn other(queue: &Rc<IoQueue>, core: &Core, slot: u16, sqe: &Sqe, namespace: &Rc<OpenNamespace>) -> Result<(), Status> {
    match plan(queue, slot, sqe, namespace)? {
        Plan::Io { op, lba, blocks, bufs } => {
            queue.begin(slot, namespace);
            let sink: Rc<dyn IoSink> = match sqe.cdw2.get().min(HOLE_BLOCKS_MAX) {
                hint @ 1.. if op == IoOp::WriteZeroes => {
                    let queue = Rc::clone(queue);
                    let namespace = Rc::clone(namespace);
                    Rc::new(HoleReport { queue, namespace, lba: lba + blocks, blocks: hint.into() })
                }
                _ => queue.clone(),
            };
            namespace.chan.submit(core, Io::new(op, lba, blocks, bufs, sink, u64::from(slot)).with_note(note(sqe)));
        }
        Plan::DurableZeroes { lba, blocks } => {
            let steps = Steps { core: core.clone(), queue: Rc::clone(queue), namespace: Rc::clone(namespace), slot };
            queue.spawn(core, slot, namespace, async move {
                steps.io(IoOp::WriteZeroes, (lba, blocks), Bufs::new()).await?;
                steps.io(IoOp::Flush, (0, steps.namespace.chan.num_blocks()), Bufs::new()).await
            });
        }
        Plan::Unmap(ranges) => {
            queue.begin(slot, namespace);
            unmap(queue, core, slot, namespace, &ranges);
        }
        Plan::Verify(range) => {
            let steps = Steps { core: core.clone(), queue: Rc::clone(queue), namespace: Rc::clone(namespace), slot };
            queue.spawn(core, slot, namespace, verify(steps, range));
        }
        Plan::Nothing => queue.refuse(core, slot, Status::SUCCESS),
    }
    Ok(())
}

enum Plan {
    Io { op: IoOp, lba: u64, blocks: u64, bufs: Bufs },
    DurableZeroes { lba: u64, blocks: u64 },
    Unmap(Vec<DsmRange>),
    Verify(BlockRange),
    Nothing,
}

fn check(queue: &IoQueue, sqe: &Sqe) -> Result<Rc<OpenNamespace>, Status> {
    if sqe.opcode == opcode::FABRICS {
        return Err(Status::INVALID_OPCODE);
    }
    let namespace = queue.table.get(sqe.nsid.get()).ok_or(Status::INVALID_NAMESPACE.with_dnr())?;
    let refusal = queue.ana.as_ref().and_then(|ana| ana.get(namespace.ana_group).refusal());
    if let Some(status) = refusal {
        return Err(status);
    }
    Ok(namespace)
}

fn plan(queue: &IoQueue, slot: u16, sqe: &Sqe, namespace: &OpenNamespace) -> Result<Plan, Status> {
    let num_blocks = namespace.chan.num_blocks();
    match IoCommand::parse(sqe).map_err(Status::with_dnr)? {
        IoCommand::Verify(range) => {
            check_range(&range, num_blocks)?;
            Ok(Plan::Verify(range))
        }
        IoCommand::Flush => Ok(Plan::Io { op: IoOp::Flush, lba: 0, blocks: num_blocks, bufs: Bufs::new() }),
        IoCommand::WriteZeroes { deallocate: true, .. } => Err(Status::INVALID_FIELD),
        IoCommand::WriteZeroes { range, .. } => {
            check_range(&range, num_blocks)?;
            let lba = range.slba;
            let blocks = u64::from(range.blocks);
            if range.fua {
                return Ok(Plan::DurableZeroes { lba, blocks });
            }
            Ok(Plan::Io { op: IoOp::WriteZeroes, lba, blocks, bufs: Bufs::new() })
        }
        IoCommand::WriteUncorrectable(range) => {
            check_range(&range, num_blocks)?;
            Ok(Plan::Io {
                op: IoOp::WriteUncorrectable,
                lba: range.slba,
                blocks: range.blocks.into(),
                bufs: Bufs::new(),
            })
        }
        IoCommand::DatasetManagement { deallocate: false, .. } => Ok(Plan::Nothing),
        IoCommand::DatasetManagement { ranges, .. } => plan_unmap(queue, slot, ranges, num_blocks),
        _ => Err(Status::INVALID_OPCODE.with_dnr()),
    }
}

pub(super) fn check_range(range: &BlockRange, num_blocks: u64) -> Result<(), Status> {
    if range.end().is_none_or(|end| end > num_blocks) { Err(Status::LBA_OUT_OF_RANGE) } else { Ok(()) }
}

#[inline]
fn transfer_bufs(
    queue: &IoQueue,
    slot: u16,
    range: &BlockRange,
    num_blocks: u64,
    block_shift: u32,
    is_read: bool,
) -> Result<Bufs, Status> {
    check_range(range, num_blocks)?;
    let bytes = u64::from(range.blocks) << block_shift;
    let session = queue.conn.session();
    let data = session.data(slot).filter(|d| d.len() as u64 >= bytes).ok_or(Status::DATA_SGL_LENGTH_INVALID)?;
    let bytes = bytes as usize;
    if is_read && bytes < data.len() {
        data.slice(bytes..).fill(0);
    }
    Ok(smallvec::smallvec![data.slice(..bytes)])
}

fn plan_unmap(queue: &IoQueue, slot: u16, ranges: u16, num_blocks: u64) -> Result<Plan, Status> {
    let session = queue.conn.session();
    let needed = usize::from(ranges) * DsmRange::SIZE;
    let data = session.data(slot).filter(|d| d.len() >= needed).ok_or(Status::DATA_SGL_LENGTH_INVALID)?;
    let list: Vec<DsmRange> = dsm_ranges(&data.to_vec(), ranges).filter(|r| r.blocks > 0).collect();
    let inside = |r: &DsmRange| r.slba.checked_add(u64::from(r.blocks)).is_some_and(|end| end <= num_blocks);
    if !list.iter().all(inside) {
        return Err(Status::LBA_OUT_OF_RANGE);
    }
    Ok(if list.is_empty() { Plan::Nothing } else { Plan::Unmap(disjoint(list)) })
}

/// Merges overlapping ranges, so that a command unmaps each block only once. Adjacent ranges are joined while the
/// length fits. The ranges must not be empty, and their ends must not overflow.
fn disjoint(mut ranges: Vec<DsmRange>) -> Vec<DsmRange> {
    let end = |range: &DsmRange| range.slba + u64::from(range.blocks);
    ranges.sort_unstable_by_key(|range| range.slba);
    ranges.dedup_by(|next, last| {
        if next.slba > end(last) {
            return false;
        }
        // No more than `next.blocks`, because `next` does not begin after the end of `last`.
        let extra = end(next).saturating_sub(end(last)) as u32;
        let joined = last.blocks.checked_add(extra);
        match joined {
            Some(blocks) => last.blocks = blocks,
            None => {
                next.slba = end(last);
                next.blocks = extra;
            }
        }
        joined.is_some()
    });
    ranges
}

/// Completes a Write Zeroes command with the length of the hole that follows its range (see [`nvme_wire::hash`]).
struct HoleReport {
    queue: Rc<IoQueue>,
    namespace: Rc<OpenNamespace>,
    /// The range to search.
    lba: u64,
    blocks: u64,
}

impl IoSink for HoleReport {
    fn io_done(self: Rc<Self>, core: &Core, tag: u64, status: IoStatus) {
        let chan = &self.namespace.chan;
        let (blocks, is_hole) = chan.extent(self.lba, self.blocks.min(chan.num_blocks().saturating_sub(self.lba)));
        let dw0 = if is_hole { blocks as u32 } else { 0 };
        self.queue.finish(core, tag as u16, Completion { dw0, ..status.into() });
    }

    fn command(&self, tag: u64) -> Option<CommandId> {
        self.queue.command(tag)
    }
}

/// One Dataset Management command. Its ranges run concurrently, and it completes with the first error.
struct UnmapRun {
    queue: Rc<IoQueue>,
    slot: u16,
    left: Cell<usize>,
    status: Cell<IoStatus>,
}

fn unmap(queue: &Rc<IoQueue>, core: &Core, slot: u16, namespace: &OpenNamespace, ranges: &[DsmRange]) {
    let run = Rc::new(UnmapRun {
        queue: Rc::clone(queue),
        slot,
        left: Cell::new(ranges.len()),
        status: Cell::new(Status::SUCCESS),
    });
    for range in ranges {
        let sink = Rc::clone(&run) as Rc<dyn IoSink>;
        let lba = range.slba;
        let blocks = u64::from(range.blocks);
        namespace.chan.submit(core, Io::new(IoOp::Unmap, lba, blocks, Bufs::new(), sink, 0));
    }
}

impl IoSink for UnmapRun {
    fn io_done(self: Rc<Self>, core: &Core, _tag: u64, status: IoStatus) {
        if !status.is_success() && self.status.get().is_success() {
            self.status.set(status);
        }
        self.left.set(self.left.get() - 1);
        if self.left.get() == 0 {
            self.queue.finish(core, self.slot, self.status.get());
        }
    }

    fn command(&self, _tag: u64) -> Option<CommandId> {
        Some((self.queue.key.0, self.slot))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// The unit is so large that joined ranges exceed the 32 bits of a length.
        #[test]
        fn each_block_of_a_command_is_deallocated_once(given in prop::collection::vec((0u64..40, 1u32..8), 1..257)) {
            const UNIT: u32 = 1 << 29;
            let range = |&(first, count): &(u64, u32)| DsmRange { attributes: 0, slba: first << 29, blocks: count * UNIT };
            let given: Vec<_> = given.iter().map(range).collect();
            let ranges = disjoint(given.clone());
            prop_assert!(ranges.iter().all(|range| range.blocks > 0));
            for lba in (0..48).map(|unit| unit * u64::from(UNIT)) {
                let covers = |range: &&DsmRange| (range.slba..range.slba + u64::from(range.blocks)).contains(&lba);
                prop_assert_eq!(ranges.iter().filter(covers).count(), given.iter().filter(covers).count().min(1));
            }
        }
    }
}
