//! Unreadable and lost blocks (drives fail in parts, rule 35; ADR 77).
//!
//! [`LegError::Unreadable`] does not say which blocks are affected. The reader therefore *narrows* the error: it reads
//! the range again, one *unit* at a time, and chooses a source for each unit. A unit has one hash and one checksum,
//! and a repair overwrites a whole physical sector. Bisection would need fewer reads, but more of
//! them would fail, and a drive can take seconds to fail a read.
//!
//! | Reader | A source can read the unit | The unit is unreadable on every source (*lost*) |
//! |---|---|---|
//! | host | the scrub repairs the other replicas | the command fails |
//! | scrub | it repairs the other replicas | nothing changes |
//! | rebuild | it is copied, and the scrub repairs it later | the targets get [`Op::WriteUncorrectable`] |
//! | resync | it repairs the other replicas | the other legs get [`Op::WriteUncorrectable`] |
//!
//! A block that does not match its checksum is unreadable too. [`super::outdated`] describes the exception in dirty regions.
//!
//! *Invariants.* No other error makes a unit lost for a rebuild, so a failed disk or a disconnected source never causes
//! a target to be marked. A unit is read and written under one range lock.
//!
//! *Failures.* A leg that cannot mark a lost unit is dropped, because it would return stale data or zeroes.

use crate::events::{Action, BlockRange, CorruptionOutcome, DropReason, Event, IoId, LegError, LegId, Op, Payload};
use crate::mirror::Mirror;
use crate::mirror::legs::{LegMask, Owner};

/// Returns the reason to drop a leg that failed to mark `range` as lost.
pub(crate) fn mark_failure(range: BlockRange, error: LegError) -> DropReason {
    match error {
        LegError::Other => DropReason::CannotMarkLost(range),
        error => DropReason::CopyFailed(error),
    }
}

impl Mirror {
    /// Whether an in-flight I/O reads data of the volume, so that it may fail with [`LegError::Unreadable`].
    #[must_use]
    pub fn reads_data(&self, leg: LegId, io: IoId) -> bool {
        self.io.get(io, leg).is_some_and(|(_, entry)| entry.reads && entry.owner != Owner::Probe)
    }

    /// Returns the blocks of `range` from `offset` to the end of their unit.
    pub(crate) fn unit_at(&self, range: BlockRange, offset: u32) -> BlockRange {
        let unit = self.copies.hash_blocks().max(1);
        let lba = range.lba + u64::from(offset);
        let left = unit - (lba % u64::from(unit)) as u32;
        BlockRange { lba, blocks: left.min(range.blocks.saturating_sub(offset)) }
    }

    /// Returns the operation that copies `buffer` to a target, or that marks the range if it is lost.
    pub(crate) fn copy_write(&self, buffer: Payload, is_lost: bool) -> (Op, Payload) {
        if !is_lost {
            (Op::Write { fua: false }, buffer)
        } else if injected!(self.options, Rule35LostBecomesZeroes) {
            (Op::WriteZeroes, Payload::None)
        } else {
            (Op::WriteUncorrectable, Payload::None)
        }
    }

    /// Reports that `range` was corrupt or unreadable on `legs`.
    pub(crate) fn report_blocks(
        &self,
        legs: LegMask,
        range: BlockRange,
        outcome: CorruptionOutcome,
        out: &mut Vec<Action>,
    ) {
        let BlockRange { lba, blocks } = range;
        if !injected!(self.options, Rule35NotReported) {
            out.extend(legs.iter().map(|leg| Action::Event(Event::Rot { leg, lba, blocks, outcome })));
        }
    }
}
