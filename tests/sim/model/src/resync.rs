//! An exhaustive model of host I/O during a resync (rule 36).
//!
//! *What it is.* Two in-sync replicas with volatile caches hold one region of two blocks. The first engine opens after a
//! crash that left both blocks different. It can crash again at any step, with or without a power cut on both replicas.
//! A replica can also reconnect without its unflushed writes, which is a rollback that no checkpoint reveals (rule 24).
//! Writes are increasing numbers. Fencing and membership are left to the main model.
//!
//! *What is checked.* See [`NOT_STALE`] and [`NOT_SILENT`]. Hosts may lose unflushed data only in a power cut, after
//! which they are denied (rule 1), or if an undetected rollback is followed by another fault before its resync ends.

use stateright::{Model, Property};

use crate::check::require;

/// Reads are linearizable.
pub const NOT_STALE: &str = "no read returns older data than a host has written or read";
/// A clear bit is trustworthy.
pub const NOT_SILENT: &str = "a region whose bit is clear is equal and flushed";

/// The indices of the replicas, and of the blocks.
const BOTH: [usize; 2] = [0, 1];

/// An injected bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// A read of a dirty region does not make its block equal.
    ReadUnrepaired,
    /// The region counts as resynchronized after a read of one block.
    ReadCleansRegion,
    /// The region counts as resynchronized after a write of one block.
    WriteCleansRegion,
    /// Hosts may write between the read and the write of a repair.
    RepairUnlocked,
    /// A replica that has reconnected is a source.
    ReconnectedSource,
    /// Blocks that were equal before a reconnection still count as equal.
    ProgressKept,
    /// The bit is cleared without a flush.
    ClearedUnflushed,
}

/// A value on its way to the replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Transfer {
    value: u8,
    done: [bool; 2],
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Block {
    cached: [u8; 2],
    durable: [u8; 2],
    write: Option<Transfer>,
    repair: Option<Transfer>,
    /// The engine has made the block equal, for a read or in the background.
    is_equal: bool,
    /// The lowest value that a read may return.
    floor: u8,
}

/// A state of the model.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct State {
    blocks: [Block; 2],
    bit: bool,
    is_dirty: bool,
    reconnected: Option<usize>,
    writes: u8,
    faults: u8,
    has_stale_read: bool,
}

/// A step of the model. Where a step has two numbers, they are the block and the replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The bit becomes durable, and a write to this block begins.
    Write(usize),
    /// A write reaches a replica's cache.
    Store(usize, usize),
    /// A repair reads its source.
    BeginRepair(usize, usize),
    /// A repair writes the other replica.
    EndRepair(usize, usize),
    /// A host reads.
    Read(usize, usize),
    /// A block moves from a replica's cache to its disk.
    WriteBack(usize, usize),
    /// The resync of the region ends.
    Finish,
    /// The bit is cleared.
    Clear,
    /// The engine crashes, and another one opens the volume.
    Crash,
    /// Like `Crash`, and both caches are lost.
    PowerCut,
    /// This replica reconnects without its unflushed writes.
    RollBack(usize),
}

/// The model and its bounds.
#[derive(Debug, Clone, Copy)]
pub struct Resync {
    /// Maximum number of writes.
    pub writes: u8,
    /// Maximum number of crashes, power cuts and rollbacks after the initial crash.
    pub faults: u8,
    /// The injected bug, if any.
    pub bug: Option<Bug>,
}

impl Resync {
    fn has(self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn fault(self, s: &mut State, step: Step) -> Option<()> {
        require(s.faults < self.faults && s.bit)?;
        s.faults += 1;
        let may_lose = step == Step::PowerCut || s.reconnected.is_some();
        s.reconnected = None;
        s.is_dirty = true;
        for block in &mut s.blocks {
            if let Step::RollBack(r) = step {
                s.reconnected = Some(r);
                block.cached[r] = block.durable[r];
                block.is_equal &= self.has(Bug::ProgressKept);
            } else {
                block.write = None;
                block.is_equal = false;
            }
            if step == Step::PowerCut {
                block.cached = block.durable;
            }
            if may_lose {
                block.write = None;
                block.floor = block.floor.min(block.durable[0]).min(block.durable[1]);
            }
            block.repair = None;
        }
        Some(())
    }
}

impl Model for Resync {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        let blocks = [[1, 0], [0, 1]].map(|cached| Block { cached, ..Block::default() });
        vec![State { blocks, bit: true, is_dirty: true, ..State::default() }]
    }

    fn actions(&self, _: &State, steps: &mut Vec<Step>) {
        steps.extend([Step::Finish, Step::Clear, Step::Crash, Step::PowerCut]);
        for index in BOTH {
            steps.extend([Step::Write(index), Step::RollBack(index)]);
            for step in [Step::Store, Step::BeginRepair, Step::EndRepair, Step::Read, Step::WriteBack] {
                steps.extend(BOTH.map(|replica| step(index, replica)));
            }
        }
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        let mut s = *state;
        let is_unlocked = |b: usize| state.blocks[b].write.is_none() && state.blocks[b].repair.is_none();
        match step {
            Step::Write(b) => {
                let ignores_repair = self.has(Bug::RepairUnlocked) && s.blocks[b].write.is_none();
                require(s.writes < self.writes && (is_unlocked(b) || ignores_repair))?;
                s.writes += 1;
                s.bit = true;
                s.blocks[b].write = Some(Transfer { value: 1 + s.writes, done: [false; 2] });
            }
            Step::Store(b, r) => {
                let block = &mut s.blocks[b];
                let write = block.write.as_mut().filter(|write| !write.done[r])?;
                write.done[r] = true;
                block.cached[r] = write.value;
                if let Some(write) = block.write.take_if(|write| write.done == [true; 2]) {
                    block.floor = write.value;
                    s.is_dirty &= !self.has(Bug::WriteCleansRegion);
                }
            }
            Step::BeginRepair(b, r) => {
                require(s.is_dirty && is_unlocked(b))?;
                require(s.reconnected != Some(r) || self.has(Bug::ReconnectedSource))?;
                s.blocks[b].repair =
                    Some(Transfer { value: s.blocks[b].cached[r], done: BOTH.map(|other| other == r) });
            }
            Step::EndRepair(b, r) => {
                s.blocks[b].cached[r] = s.blocks[b].repair.take().filter(|repair| !repair.done[r])?.value;
                s.blocks[b].is_equal = true;
            }
            Step::Read(b, r) => {
                let block = &mut s.blocks[b];
                require(is_unlocked(b) && (!s.is_dirty || block.is_equal || self.has(Bug::ReadUnrepaired)))?;
                s.has_stale_read |= block.cached[r] < block.floor;
                block.floor = block.cached[r];
                s.is_dirty &= !self.has(Bug::ReadCleansRegion);
            }
            Step::WriteBack(b, r) => s.blocks[b].durable[r] = s.blocks[b].cached[r],
            Step::Finish => {
                require(s.blocks.iter().all(|block| block.is_equal && block.repair.is_none()))?;
                s.is_dirty = false;
                s.reconnected = None;
            }
            Step::Clear => {
                require(!s.is_dirty && BOTH.into_iter().all(is_unlocked))?;
                require(s.blocks.iter().all(|block| block.cached == block.durable) || self.has(Bug::ClearedUnflushed))?;
                s.bit = false;
            }
            Step::Crash | Step::PowerCut | Step::RollBack(_) => self.fault(&mut s, step)?,
        }
        Some(s)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(NOT_STALE, |_, s: &State| !s.has_stale_read),
            Property::always(NOT_SILENT, |_, s: &State| {
                s.bit
                    || s.blocks.iter().all(|block| block.cached == block.durable && block.cached[0] == block.cached[1])
            }),
        ]
    }
}
