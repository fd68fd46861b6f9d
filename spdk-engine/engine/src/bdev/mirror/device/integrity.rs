//! Scrubs, reports of corrupt ranges, and the acceptance of data whose checksum is outdated.
//!
//! The replicas store and verify the checksums (ADR 80). The most recent corrupt ranges are kept for status reports.
//!
//! *Failures.* A replica that does not support Compute Checksums has no checksums that could be outdated.

use std::collections::VecDeque;
use std::rc::Rc;

use engine_bdev::{Bufs, IoOp};
use engine_reactor::Core;
use engine_rpc::{CorruptedRange, Event, MirrorIntegrity, ScrubResults, ScrubState};
use mirror_core::{BlockRange, CorruptionOutcome, Input, LegError, LegId, LegIo, Op, Payload};
use nvme_wire::Status;
use nvme_wire::checksums::Mode;

use super::{Device, LegRun, Part};
use crate::bdev::mirror::convert::leg_result;

/// Maximum number of corrupt ranges that are remembered.
const CORRUPT_RANGES_MAX: usize = 32;
/// Number of progress events over the course of a full scrub.
const PROGRESS_STEPS: u64 = 50;

/// Detected corruption and the state of the latest scrub.
#[derive(Default)]
pub(super) struct Findings {
    /// Name of the latest scrub.
    scrub: String,
    /// Whether the latest scrub ran to completion.
    finished: bool,
    last_reported: u64,
    /// Whether some corruption could not be repaired.
    damaged: bool,
    /// Corrupt ranges, oldest first.
    places: VecDeque<CorruptedRange>,
}

impl Findings {
    /// Records a range. Lost and accepted blocks are reported one by one, so such ranges that touch are merged.
    fn note(&mut self, mut place: CorruptedRange) {
        use engine_rpc::CorruptionOutcome::{Accepted, Lost, Repaired};
        let is_readable = |range: &CorruptedRange| matches!(range.outcome, Repaired | Accepted);
        self.damaged |= !is_readable(&place);
        let end = |range: &CorruptedRange| range.offset + range.length;
        let is_like = |a: &CorruptedRange, b: &CorruptedRange| a.replica == b.replica && a.outcome == b.outcome;
        if self.places.iter().any(|old| is_like(old, &place) && old.offset <= place.offset && end(&place) <= end(old)) {
            return;
        }
        self.places.retain(|old| {
            let merges = matches!(old.outcome, Lost | Accepted)
                && is_like(old, &place)
                && old.offset <= end(&place)
                && place.offset <= end(old);
            if merges {
                let merged_end = end(old).max(end(&place));
                place.offset = place.offset.min(old.offset);
                place.length = merged_end - place.offset;
            }
            !merges
        });
        if self.places.len() == CORRUPT_RANGES_MAX {
            // Repaired and accepted ranges are dropped first, because the user must act on the others.
            let oldest = self.places.iter().position(is_readable).unwrap_or(0);
            self.places.remove(oldest);
        }
        self.places.push_back(place);
    }
}

/// Converts an outcome for RPC responses.
fn rpc_outcome(outcome: CorruptionOutcome) -> engine_rpc::CorruptionOutcome {
    match outcome {
        CorruptionOutcome::Repaired => engine_rpc::CorruptionOutcome::Repaired,
        CorruptionOutcome::Lost => engine_rpc::CorruptionOutcome::Lost,
        CorruptionOutcome::Undecided => engine_rpc::CorruptionOutcome::Undecided,
        CorruptionOutcome::Accepted => engine_rpc::CorruptionOutcome::Accepted,
    }
}

/// The I/O that follows a computation of checksums.
#[derive(Clone, Copy)]
pub(super) enum Then {
    /// A hash request. Only unknown checksums are computed.
    Hash,
    /// The read of [`Op::AcceptAndRead`].
    ReadAccepted(Payload),
}

impl Device {
    /// Lets a replica compute the checksums of `range` before the I/O `then`.
    pub(super) fn compute_checksums(self: &Rc<Self>, core: &Core, target: LegIo, range: BlockRange, then: Then) {
        let Some(chan) = self.data_chan(target.leg) else { return self.refuse(core, target, LegError::Gone) };
        let mode = if matches!(then, Then::ReadAccepted(_)) { Mode::Replace } else { Mode::Compute };
        let op = IoOp::ComputeChecksums { mode };
        self.send(core, &chan, LegRun::new(core, target, Part::Checksums(range, then)), op, range, Bufs::new());
    }

    /// Sends the I/O that follows `run`, if that has computed checksums. Returns `false` if `run` must be completed.
    pub(super) fn continue_after_checksums(self: &Rc<Self>, core: &Core, run: &LegRun, status: Status) -> bool {
        let Part::Checksums(range, then) = run.part else { return false };
        // The session and the buffer may have been replaced if the state machine no longer tracks the I/O.
        if self.machine.borrow().sent_at(run.leg, run.io).is_none() || leg_result(status) == Err(LegError::Gone) {
            return false;
        }
        match then {
            Then::Hash => self.send_hash(core, run.target(), range),
            Then::ReadAccepted(payload) if status.is_success() || status.is(Status::INVALID_OPCODE) => {
                self.leg_io(core, run.target(), Op::Read, range, payload);
            }
            // The read would fail, and intact data would then count as lost.
            Then::ReadAccepted(_) => return false,
        }
        true
    }

    /// Starts a scrub at the byte offset `from_bytes`.
    pub fn scrub_begin(self: &Rc<Self>, core: &Core, scrub: String, from_bytes: u64, bytes_per_s: u64) {
        let mut findings = self.findings.borrow_mut();
        findings.scrub = scrub;
        findings.finished = false;
        findings.last_reported = 0;
        drop(findings);
        self.input(core, Input::ScrubBegin { from: from_bytes / u64::from(self.block_size), bytes_per_s });
        self.count_rebuilds();
    }

    /// Handles the completion of a scrub.
    pub(super) fn scrubbed(&self, core: &Core) {
        let found = self.machine.borrow().status().scrub.pass;
        let mut findings = self.findings.borrow_mut();
        findings.finished = true;
        findings.damaged = found.lost + found.undecided > 0;
        drop(findings);
        tracing::info!(mirror = self.name, ?found, "scrub completed");
        self.count_rebuilds();
        self.event(core, |name| Event::Scrub { name, state: ScrubState::Over });
    }

    /// Emits a progress event whenever the scrub advances by one step.
    pub(super) fn report_scrub_progress(&self, core: &Core, lba: u64) {
        let step = lba * PROGRESS_STEPS / self.machine.borrow().config().size_blocks.max(1);
        let last_reported = std::mem::replace(&mut self.findings.borrow_mut().last_reported, step);
        if step > last_reported {
            self.event(core, |name| Event::Scrub { name, state: ScrubState::Running });
        }
    }

    /// Logs and records corrupt blocks on a leg, and emits an event.
    pub(super) fn report_corruption(
        &self,
        core: &Core,
        leg: LegId,
        BlockRange { lba, blocks }: BlockRange,
        result: CorruptionOutcome,
    ) {
        let replica = self.legs.borrow().get(&leg).map(|l| l.replica.clone()).unwrap_or_default();
        let offset = lba * u64::from(self.block_size);
        let length = u64::from(blocks) * u64::from(self.block_size);
        let outcome = rpc_outcome(result);
        if result == CorruptionOutcome::Accepted {
            tracing::warn!(mirror = self.name, replica, offset, length, "accepted unverified data after a crash");
        } else {
            tracing::error!(mirror = self.name, replica, offset, length, %outcome, "a replica has corrupt or unreadable data");
        }
        let place = CorruptedRange { replica, offset, length, outcome };
        self.findings.borrow_mut().note(place.clone());
        self.event(core, |name| Event::Corruption { name, range: place });
    }

    /// Describes the volume's integrity for RPC responses.
    pub(super) fn describe_integrity(&self, status: &mirror_core::Status) -> MirrorIntegrity {
        let block = u64::from(self.block_size);
        let found = |found: mirror_core::Found| ScrubResults {
            checked_bytes: found.checked * block,
            repaired_bytes: found.repaired * block,
            lost_bytes: found.lost * block,
            undecided_bytes: found.undecided * block,
        };
        let scrub = &status.scrub;
        let findings = self.findings.borrow();
        MirrorIntegrity {
            checksums: false,
            scrubbing: scrub.running,
            position: scrub.next * block,
            scrub: findings.scrub.clone(),
            finished: findings.finished,
            pass: found(scrub.pass),
            all: found(scrub.all),
            corrupted: findings.damaged,
            corruptions: findings.places.iter().cloned().collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_ranges_are_merged_and_outlast_repaired_ones() {
        use engine_rpc::CorruptionOutcome::{Lost, Repaired};
        let range = |offset, length, outcome| CorruptedRange { replica: "a".to_owned(), offset, length, outcome };
        let mut findings = Findings::default();
        [1, 3, 2, 2].into_iter().for_each(|offset| findings.note(range(offset, 1, Lost)));
        assert_eq!(findings.places, [range(1, 3, Lost)]);
        (4..100).for_each(|offset| findings.note(range(offset, 1, Repaired)));
        assert_eq!(findings.places.len(), CORRUPT_RANGES_MAX);
        assert_eq!(findings.places[0], range(1, 3, Lost));
    }
}
