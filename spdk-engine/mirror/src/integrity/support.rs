//! Finds the replicas that have no checksums, so that reads and rebuilds use them last (verified copies, rule 31).
//!
//! The disks of a volume can have different formats, and a disk can gain or abandon its checksums during a session. The
//! mirror therefore sends each source an [`Op::CheckChecksums`] for one block, and repeats that from time to time.
//!
//! *Invariants.* The answer only ranks the sources that acknowledgement (rule 1) and rollback detection (rule 24)
//! allow. This module sets no timer, so an idle mirror sends nothing.

use crate::events::{Action, BlockRange, LegError, LegId, Nanos, Op, Payload};
use crate::mirror::legs::Owner;
use crate::mirror::{Lifecycle, Mirror};

/// Time for which an answer is used.
const INTERVAL_NS: Nanos = 10_000_000_000;

/// What the mirror knows about the checksums of one leg.
#[derive(Debug, Default)]
pub(crate) struct ChecksumSupport {
    /// The replica does not verify its reads.
    pub(crate) is_missing: bool,
    /// Earliest time of the next query.
    query_after: Nanos,
}

impl Mirror {
    /// Sends the queries that are due, unless there is no choice between sources.
    pub(crate) fn pump_checksum_support(&mut self, out: &mut Vec<Action>) {
        if !self.options.checksums || self.life != Lifecycle::Running || self.expected.len() < 2 {
            return;
        }
        for id in self.legs.mask(|leg| leg.is_source() && leg.checksums.query_after <= self.now).iter() {
            let Some(leg) = self.legs.get_mut(id) else { continue };
            leg.checksums.query_after = Nanos::MAX;
            self.send(id, Owner::ChecksumSupport, Op::CheckChecksums, BlockRange::PROBE, Payload::None, out);
        }
    }

    pub(crate) fn checksum_support_done(&mut self, id: LegId, result: Result<(), LegError>) {
        let Some(leg) = self.legs.get_mut(id) else { return };
        leg.checksums.query_after = self.now.saturating_add(INTERVAL_NS);
        match result {
            Ok(()) | Err(LegError::Unverified) => leg.checksums.is_missing = false,
            Err(LegError::Other) => leg.checksums.is_missing = true,
            Err(LegError::Gone) => leg.checksums.query_after = 0,
            Err(LegError::Media | LegError::Unreadable | LegError::NoSpace | LegError::Fenced) => {}
        }
    }
}
