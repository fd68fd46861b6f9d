//! Checksums that a power loss has left outdated (ADR 80).
//!
//! A replica verifies every read, and reports a mismatch as [`LegError::Unreadable`]. Only a flush makes its checksums
//! durable, so intact blocks that were written since the last flush may mismatch after a power loss. A bit is cleared
//! only after a flush. These blocks therefore lie in dirty regions, and the resync reads them even if the volume has a
//! single replica.
//!
//! A reader that finds such a unit takes it from another source, and does not report the repair as corruption. If the
//! unit is unreadable on every source, the reader tries them once more with [`Op::AcceptAndRead`]. The unit is lost only
//! if that fails too.
//!
//! A power loss can also leave checksums unknown, which no read reveals. The resync therefore asks for them
//! ([`crate::bitmap::resync`]), and a rebuild target computes them for the windows that it hashes
//! ([`Mirror::restores_checksums`]).
//!
//! *Invariants.* Data is accepted one unit at a time, under a range lock, in a dirty region, and only from a valid source
//! (acknowledgement, rule 1; rollback detection, rule 24). It cannot be told from corrupt data, so it is reported as
//! [`CorruptionOutcome::Accepted`].

use crate::events::{Action, BlockRange, CorruptionOutcome, IoId, LegError, LegId, Op};
use crate::mirror::Mirror;
use crate::mirror::legs::{LegMask, Owner, Role};

impl Mirror {
    /// Whether a power loss may have left the checksums of `range` outdated.
    pub(crate) fn may_be_outdated(&self, range: BlockRange) -> bool {
        if injected!(self.options, OutdatedChecksumIsLost) {
            return false;
        }
        injected!(self.options, AcceptedOutsideDirtyRegion) || self.is_dirty(range)
    }

    /// Whether `range` touches a region that awaits a resync.
    #[must_use]
    pub fn is_dirty(&self, range: BlockRange) -> bool {
        self.bitmap.touches_inherited(self.bitmap.geometry().regions_of(range.lba, range.blocks))
    }

    /// Whether the replica must compute its unknown checksums before it executes this [`Action::HashIo`]. That certifies
    /// no additional data, because the window is overwritten afterwards unless it equals the source's.
    #[must_use]
    pub fn restores_checksums(&self, leg: LegId, io: IoId) -> bool {
        let is_rebuild = self.io.get(io, leg).is_some_and(|(_, entry)| matches!(entry.owner, Owner::Hash { .. }));
        is_rebuild && self.legs.get(leg).is_some_and(|leg| leg.role != Role::Member)
    }

    /// Returns the operation that reads `unit`. `accepts` is set after the unit has been unreadable on every source.
    pub(crate) fn unit_read(&self, unit: BlockRange, accepts: bool) -> Op {
        if accepts && self.may_be_outdated(unit) { Op::AcceptAndRead } else { Op::Read }
    }

    /// Reports the result of [`Op::AcceptAndRead`]. A replica whose connection was lost may have accepted the data too.
    pub(crate) fn report_acceptance(
        &self,
        leg: LegId,
        unit: BlockRange,
        result: Result<(), LegError>,
        out: &mut Vec<Action>,
    ) {
        if matches!(result, Ok(()) | Err(LegError::Gone)) {
            self.report_blocks(LegMask::of(leg), unit, CorruptionOutcome::Accepted, out);
        }
    }
}
