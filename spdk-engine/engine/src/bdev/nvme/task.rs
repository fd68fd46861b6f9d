//! One I/O to a namespace, split into commands within the controller's limits.
//!
//! *Invariants.* The I/O completes when all commands sent for it have completed. No further commands are sent after the
//! first failure. A replay restarts from the first block, since no part of the I/O has been acknowledged.
//!
//! *Holes.* If the target can report holes ([`nvme_wire::hash`]), Write Zeroes commands are sent in batches. The last
//! command of a batch requests the length of the hole that follows it, and the next batch begins after that hole. The
//! first batch has one command, so an empty range costs one command.
//!
//! # Example
//! An I/O zeroes blocks 0 to 999. One command covers five blocks, and only block 700 holds data.
//!
//! | Event | Next block | State afterwards |
//! |---|--:|---|
//! | The task is created. | 0 | `Sending`, with a batch of 1 |
//! | The command for blocks 0 to 4 is sent, and requests the hole after it. | 5 | `AwaitingHole` |
//! | It completes, and reports a hole of 695 blocks. | 700 | `Sending`, with a batch of 64 |
//! | The 60 commands for blocks 700 to 999 are sent. | 1000 | `Draining` |
//! | They complete, one of them with a transient error. The queue schedules a retry. | 1000 | `Delayed` |
//! | The delay ends, and the queue rewinds the task. | 0 | `Sending`, with a batch of 1 |

use addax_hugepages::Buf;
use engine_bdev::{Bufs, Io, IoOp, TableCommand};
use engine_reactor::disk::each_part;
use engine_reactor::driver::Nanos;
use nvme_initiator::{Command, Data, NsLimits};
use nvme_wire::checksums::ComputeChecksums;
use nvme_wire::command::{BlockRange, DsmRange};
use nvme_wire::hash::{HASH_SIZE, HashBlocks, KEY_SIZE, hashes};
use nvme_wire::holes::MapHoles;
use nvme_wire::{IoCommand, Sgl, Sqe, Status, write_table};

/// Number of Write Zeroes commands in each batch after the first.
const BATCH: u32 = 64;

/// How often an I/O may still be retried after a transient failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retries {
    Limited(u32),
    Unlimited,
}

impl Retries {
    /// Returns the retries that remain after one more, or `None` if no retry is left.
    #[must_use]
    pub fn minus_one(self) -> Option<Self> {
        match self {
            Self::Limited(left) => left.checked_sub(1).map(Self::Limited),
            Self::Unlimited => Some(Self::Unlimited),
        }
    }
}

/// The state of a [`Task`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TaskState {
    /// More commands can be sent. Only a Write Zeroes that skips holes counts down `left_in_batch`.
    Sending { left_in_batch: u32 },
    /// A batch has been sent. When it has completed, the task skips the `hole` blocks that the target has reported.
    AwaitingHole { hole: u64 },
    /// No more commands are sent. When those in flight have completed, the I/O ends with `status`.
    Draining { status: Status },
    /// The I/O has failed transiently, and waits for its retry.
    Delayed,
}

impl TaskState {
    const START: Self = Self::Sending { left_in_batch: 1 };
    const ALL_SENT: Self = Self::Draining { status: Status::SUCCESS };
}

/// An I/O in progress.
#[derive(Debug)]
pub struct Task {
    pub io: Io,
    nsid: u32,
    limits: NsLimits,
    state: TaskState,
    /// The first block, relative to the start of the I/O, that has been neither sent nor skipped.
    next_block: u64,
    /// Number of commands in flight.
    in_flight: u32,
    pub retries: Retries,
    /// Order of arrival.
    pub sequence: u64,
    /// The time at which the target first reported that the namespace is inaccessible.
    pub inaccessible_since: Option<Nanos>,
}

impl Task {
    /// Creates a task for an I/O that has not started.
    #[must_use]
    pub fn new(io: Io, nsid: u32, limits: NsLimits, retries: Retries, sequence: u64) -> Self {
        let state = TaskState::START;
        Self { io, nsid, limits, state, next_block: 0, in_flight: 0, retries, sequence, inaccessible_since: None }
    }

    /// Restarts the I/O from the beginning, discarding the commands in flight.
    pub fn rewind(&mut self) {
        self.state = TaskState::START;
        self.next_block = 0;
        self.in_flight = 0;
    }

    /// Holds a failed I/O back until it is [rewound](Self::rewind).
    pub fn delay(&mut self) {
        self.state = TaskState::Delayed;
    }

    /// Whether the I/O waits for its retry.
    #[must_use]
    pub fn is_delayed(&self) -> bool {
        self.state == TaskState::Delayed
    }

    /// Whether [`Self::next_command`] would return a command.
    #[must_use]
    pub fn has_command(&self) -> bool {
        matches!(self.state, TaskState::Sending { .. })
    }

    /// Returns the next command, if one can be sent now.
    pub fn next_command(&mut self) -> Option<Command> {
        let TaskState::Sending { left_in_batch } = self.state else { return None };
        let blocks = self.limit().min(self.unsent_blocks());
        let mut command = self.command(self.next_block, blocks);
        self.next_block += blocks;
        self.in_flight += 1;
        let skips_holes = self.io.op == IoOp::WriteZeroes && self.limits.hash > 0;
        if self.unsent_blocks() == 0 || self.io.op == IoOp::Flush {
            self.state = TaskState::ALL_SENT;
        } else if skips_holes && left_in_batch > 1 {
            self.state = TaskState::Sending { left_in_batch: left_in_batch - 1 };
        } else if skips_holes {
            // Dword 2 requests the length of the following hole, up to this number of blocks.
            command.sqe.cdw2 = u32::try_from(self.unsent_blocks()).unwrap_or(u32::MAX).into();
            self.state = TaskState::AwaitingHole { hole: 0 };
        }
        Some(command)
    }

    fn unsent_blocks(&self) -> u64 {
        self.io.blocks.saturating_sub(self.next_block)
    }

    /// Returns the maximum number of blocks of the next command.
    fn limit(&self) -> u64 {
        match self.io.op {
            // A command ends at a multiple of the limit, because a thin target frees only the clusters that one command covers.
            IoOp::WriteZeroes => self.limits.write_zeroes - (self.io.lba + self.next_block) % self.limits.write_zeroes,
            IoOp::Unmap => self.limits.unmap,
            IoOp::Hash | IoOp::ComputeChecksums { .. } => self.limits.hash,
            IoOp::MapHoles | IoOp::WriteTable(_) => u32::MAX.into(),
            _ => self.limits.transfer,
        }
    }

    fn command(&self, first: u64, blocks: u64) -> Command {
        let slba = self.io.lba + first;
        let range = BlockRange::new(slba, blocks as u32);
        if self.io.op == IoOp::Hash {
            return self.hash_command(first, blocks);
        }
        let part = || self.part(first, blocks);
        let (command, data) = match self.io.op {
            IoOp::Read => (IoCommand::Read(range), Data::Receive(part())),
            IoOp::Write { fua } => (IoCommand::Write(BlockRange { fua, ..range }), Data::Send(part())),
            IoOp::WriteTable(command) => {
                let (opcode, data) = match command {
                    TableCommand::Take => (write_table::TAKE_OPCODE, Data::Receive(self.io.bufs.clone())),
                    TableCommand::Seal => (write_table::SEAL_OPCODE, Data::Send(self.io.bufs.clone())),
                };
                return Command { sqe: Sqe::new(opcode, 0, self.nsid, Sgl::NONE), data };
            }
            IoOp::MapHoles => {
                let sqe = MapHoles { slba, blocks: blocks as u32 }.to_sqe(0, self.nsid, Sgl::NONE);
                return Command { sqe, data: Data::Receive(self.io.bufs.clone()) };
            }
            IoOp::WriteZeroes => (IoCommand::WriteZeroes { range, deallocate: false }, Data::None),
            IoOp::WriteUncorrectable => (IoCommand::WriteUncorrectable(range), Data::None),
            IoOp::ComputeChecksums { mode } => {
                let command = ComputeChecksums { slba, blocks: blocks as u32, mode };
                return Command { sqe: command.to_sqe(0, self.nsid), data: Data::None };
            }
            IoOp::Unmap => {
                let range = DsmRange { attributes: 0, blocks: blocks as u32, slba };
                let list = Buf::copy_of(&range.encode()).into_slice();
                let command = IoCommand::DatasetManagement { ranges: 1, deallocate: true };
                (command, Data::Send([list].into_iter().collect()))
            }
            IoOp::Flush | IoOp::Reset | IoOp::Hash => (IoCommand::Flush, Data::None),
        };
        let mut sqe = command.to_sqe(0, self.nsid, Sgl::NONE);
        write_table::set_note(&mut sqe, self.io.note.0);
        Command { sqe, data }
    }

    /// Builds a Hash Blocks command. The I/O's buffers are the output and the key.
    fn hash_command(&self, first: u64, blocks: u64) -> Command {
        let bytes = |blocks: u64| blocks * u64::from(self.limits.block_size);
        let place = |blocks: u64| hashes(bytes(blocks)) as usize * HASH_SIZE;
        let mut bufs = Bufs::new();
        each_part(&self.io.bufs[..1], place(first), place(blocks), |part| bufs.push(part));
        let mut key = [0; KEY_SIZE];
        if let Some(given) = self.io.bufs.get(1) {
            given.copy_to(0, &mut key);
        }
        let command = HashBlocks { slba: self.io.lba + first, blocks: blocks as u32, key };
        Command { sqe: command.to_sqe(0, self.nsid, Sgl::NONE), data: Data::Receive(bufs) }
    }

    fn part(&self, first: u64, blocks: u64) -> Bufs {
        let block_size = u64::from(self.limits.block_size);
        let offset = (first * block_size) as usize;
        let len = (blocks * block_size) as usize;
        if offset == 0 && len == self.io.bytes() {
            return self.io.bufs.clone();
        }
        let mut bufs = Bufs::new();
        each_part(&self.io.bufs, offset, len, |part| bufs.push(part));
        bufs
    }

    /// Records a command's completion and its Dword 0. Returns the I/O's status if this was the last command.
    pub fn ended(&mut self, status: Status, dw0: u32) -> Option<Status> {
        self.in_flight = self.in_flight.saturating_sub(1);
        self.state = match self.state {
            TaskState::Draining { status: first } if !first.is_success() => self.state,
            _ if !status.is_success() => TaskState::Draining { status },
            // Only the last command of the batch has requested a hole; the others report zero.
            TaskState::AwaitingHole { hole } => TaskState::AwaitingHole { hole: hole.max(dw0.into()) },
            other => other,
        };
        if self.in_flight > 0 {
            return None;
        }
        if dw0 != 0 && status.is_success() && matches!(self.io.op, IoOp::Read | IoOp::Write { .. }) {
            self.io.report_queued(dw0);
        }
        match self.state {
            TaskState::AwaitingHole { hole } if hole >= self.unsent_blocks() => {
                self.state = TaskState::ALL_SENT;
                Some(Status::SUCCESS)
            }
            TaskState::AwaitingHole { hole } => {
                self.next_block += hole;
                self.state = TaskState::Sending { left_in_batch: BATCH };
                None
            }
            TaskState::Draining { status } => Some(status),
            TaskState::Sending { .. } | TaskState::Delayed => None,
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::rc::Rc;

    use engine_bdev::{IoSink, IoStatus};
    use engine_reactor::Core;
    use proptest::prelude::*;

    use super::*;

    struct Nobody;
    impl IoSink for Nobody {
        fn io_done(self: Rc<Self>, _core: &Core, _tag: u64, _status: IoStatus) {}
    }

    fn task(op: IoOp, lba: u64, blocks: u64, bufs: Bufs, limits: NsLimits) -> Task {
        Task::new(Io::new(op, lba, blocks, bufs, Rc::new(Nobody), 0), 1, limits, Retries::Limited(0), 0)
    }

    const LIMITS: NsLimits = NsLimits { block_size: 512, transfer: 3, write_zeroes: 5, unmap: 7, hash: 0 };
    const EXTENDED: NsLimits = NsLimits { hash: 16, ..LIMITS };

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        /// The commands of an I/O cover its blocks once, in order, each within the limit, with its part of the data.
        #[test]
        fn commands_cover_the_range(lba in 0u64..1 << 40, blocks in 1u64..40, cut in 1usize..20) {
            let bytes: Vec<u8> = (0..blocks as usize * 512).map(|i| (i / 256) as u8).collect();
            let cut = (cut * 512).min(bytes.len());
            let bufs = || [&bytes[..cut], &bytes[cut..]].into_iter().filter(|b| !b.is_empty())
                .map(|b| Buf::copy_of(b).into_slice()).collect::<Bufs>();
            for (op, limit) in [(IoOp::Write { fua: true }, 3), (IoOp::WriteZeroes, 5), (IoOp::Unmap, 7), (IoOp::Read, 3)] {
                let mut task = task(op, lba, blocks, bufs(), LIMITS);
                let mut at = lba;
                let mut moved = Vec::new();
                while let Some(command) = task.next_command() {
                    let parsed = IoCommand::parse(&command.sqe).unwrap();
                    let (slba, count) = match parsed {
                        IoCommand::Write(r) => { prop_assert!(r.fua); (r.slba, r.blocks) }
                        IoCommand::Read(r) => (r.slba, r.blocks),
                        IoCommand::WriteZeroes { range, deallocate } => { prop_assert!(!deallocate); (range.slba, range.blocks) }
                        IoCommand::DatasetManagement { ranges: 1, deallocate: true } => {
                            let range = DsmRange::parse(&command.data.bufs()[0].to_vec()).unwrap();
                            (range.slba, range.blocks)
                        }
                        other => panic!("{other:?}"),
                    };
                    prop_assert_eq!(slba, at);
                    prop_assert!(u64::from(count) <= limit && count > 0);
                    at += u64::from(count);
                    if op != IoOp::Unmap {
                        command.data.bufs().iter().for_each(|b| moved.extend(b.to_vec()));
                    }
                }
                prop_assert_eq!(at, lba + blocks);
                if matches!(op, IoOp::Write { .. } | IoOp::Read) {
                    prop_assert_eq!(&moved, &bytes);
                }
            }
        }
    }

    #[test]
    fn long_hash_request_is_split_into_commands() {
        let out = Buf::copy_of(&[0; 5 * HASH_SIZE]).into_slice();
        let key = Buf::copy_of(&[7; KEY_SIZE]).into_slice();
        let mut task = task(IoOp::Hash, 8, 35, [out, key].into_iter().collect(), EXTENDED);
        let mut parts = Vec::new();
        while let Some(command) = task.next_command() {
            let parsed = HashBlocks::parse(&command.sqe).unwrap();
            assert_eq!(parsed.key, [7; KEY_SIZE]);
            parts.push((parsed.slba, parsed.blocks, command.data.len()));
        }
        assert_eq!(parts, [(8, 16, 2 * HASH_SIZE), (24, 16, 2 * HASH_SIZE), (40, 3, HASH_SIZE)]);
    }

    #[test]
    fn it_ends_with_the_first_error_when_nothing_runs() {
        let mut task = task(IoOp::WriteZeroes, 0, 20, Bufs::new(), LIMITS);
        for _ in 0..3 {
            task.next_command().unwrap();
        }
        assert_eq!(task.ended(Status::SUCCESS, 0), None);
        assert_eq!(task.ended(Status::WRITE_FAULT, 0), None);
        assert!(task.next_command().is_none());
        assert_eq!(task.ended(Status::INTERNAL_ERROR, 0), Some(Status::WRITE_FAULT));
        task.rewind();
        assert!((0..4).all(|_| task.next_command().is_some()) && task.next_command().is_none());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        /// Completions arrive in reverse order. A target that ignores the hint reports no holes.
        #[test]
        fn zeroing_skips_only_reported_holes(data in prop::collection::btree_set(0u64..5000, 0..6), reports: bool) {
            let mut task = task(IoOp::WriteZeroes, 0, 5000, Bufs::new(), EXTENDED);
            let mut left = data.clone();
            let mut commands = 0;
            let mut status = None;
            while status.is_none() {
                let batch: Vec<_> = std::iter::from_fn(|| task.next_command()).collect();
                prop_assert!(!batch.is_empty());
                commands += batch.len();
                for Command { sqe, .. } in batch.into_iter().rev() {
                    let Ok(IoCommand::WriteZeroes { range, .. }) = IoCommand::parse(&sqe) else { panic!("{sqe:?}") };
                    let end = range.end().unwrap();
                    prop_assert!(status.is_none() && end + u64::from(sqe.cdw2.get()) <= 5000);
                    left.retain(|block| !(range.slba..end).contains(block));
                    let hole = left.range(end..).next().map_or(u32::MAX, |block| (block - end) as u32);
                    status = task.ended(Status::SUCCESS, if reports { hole.min(sqe.cdw2.get()) } else { 0 });
                }
            }
            prop_assert!(left.is_empty() && status == Some(Status::SUCCESS));
            let expected = if reports { 1..=1 + data.len() * BATCH as usize } else { 1000..=1000 };
            prop_assert!(expected.contains(&commands), "{} commands", commands);
        }
    }

    #[test]
    fn only_limited_retries_run_out() {
        assert_eq!(Retries::Limited(1).minus_one(), Some(Retries::Limited(0)));
        assert_eq!(Retries::Limited(0).minus_one(), None);
        assert_eq!(Retries::Unlimited.minus_one(), Some(Retries::Unlimited));
    }

    #[test]
    fn a_flush_is_one_command() {
        let mut task = task(IoOp::Flush, 0, 0, Bufs::new(), LIMITS);
        assert_eq!(IoCommand::parse(&task.next_command().unwrap().sqe), Ok(IoCommand::Flush));
        assert!(!task.has_command());
        assert_eq!(task.ended(Status::SUCCESS, 0), Some(Status::SUCCESS));
    }
}
