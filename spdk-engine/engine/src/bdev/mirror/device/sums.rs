//! Checksums of the data written to and read from the legs.
//!
//! The state machine stores the expected checksums (`mirror_core`'s `sums`). This module computes them for host writes
//! on submission, for leg reads before they are accepted, and for scrub reads. The most recent corrupt ranges are kept
//! for status reports.
//!
//! *Invariants.* A host read completes only after its data has been verified. Only whole 4 KiB units are verified;
//! partially covered units are not.
//!
//! *Failures.* A volume with larger blocks or without metadata areas has no checksums.

use std::collections::VecDeque;
use std::rc::Rc;

use addax_hugepages::{Buf, BufSlice};
use engine_rpc::{CorruptedRange, Event, MirrorIntegrity, ScrubResults, ScrubState};
use mirror_core::format::{SUM_UNIT, sum_blocks};
use mirror_core::{
    BlockRange, CorruptionOutcome, HostId, Input, IoId, LegError, LegId, LegIo, Payload, ReadToVerify, SumOptions,
    checksum,
};
use smallvec::SmallVec;

use super::{Device, LegRun, Part};
use crate::bdev::IoOp;
use crate::reactor::Core;

const UNIT: usize = SUM_UNIT as usize;
/// Number of regions whose checksums are cached in memory: 16 MiB of checksums for 16 GiB of data.
const CACHED_REGIONS: u32 = 16 << 10;
/// Maximum number of corrupt ranges that are remembered.
const CORRUPT_RANGES_MAX: usize = 32;

/// Checksums of one I/O. The inline capacity suffices for most I/O.
type Sums = SmallVec<[u32; 32]>;

/// Returns the checksum options of a volume, or `None` if its blocks are too large for checksums.
pub(in crate::bdev::mirror) fn checksum_options(block_size: u32, kept: bool) -> Option<SumOptions> {
    let blocks = sum_blocks(block_size);
    let zero = checksum(&[0; UNIT]);
    (block_size <= SUM_UNIT).then_some(SumOptions { kept, blocks, zero, cached_regions: CACHED_REGIONS })
}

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
    /// Records a range. A rebuild reports lost blocks one by one, so lost ranges that touch are merged.
    fn note(&mut self, mut place: CorruptedRange) {
        use engine_rpc::CorruptionOutcome::{Lost, Repaired};
        self.damaged |= place.outcome != Repaired;
        let end = |range: &CorruptedRange| range.offset + range.length;
        let is_like = |a: &CorruptedRange, b: &CorruptedRange| a.replica == b.replica && a.outcome == b.outcome;
        if self.places.iter().any(|old| is_like(old, &place) && old.offset <= place.offset && end(&place) <= end(old)) {
            return;
        }
        self.places.retain(|old| {
            let merges =
                old.outcome == Lost && is_like(old, &place) && old.offset <= end(&place) && place.offset <= end(old);
            if merges {
                let merged_end = end(old).max(end(&place));
                place.offset = place.offset.min(old.offset);
                place.length = merged_end - place.offset;
            }
            !merges
        });
        if self.places.len() == CORRUPT_RANGES_MAX {
            // Repaired ranges are dropped first, because the user must act on the others.
            let oldest = self.places.iter().position(|old| old.outcome == Repaired).unwrap_or(0);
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
    }
}

/// Computes the checksums of the whole units in a payload that starts at byte offset `start` of the volume.
fn checksums_of(bufs: &[BufSlice], start: u64) -> Sums {
    let mut sums = Sums::new();
    let mut unit = [0; UNIT];
    let mut filled = 0;
    let mut skip = (start.next_multiple_of(UNIT as u64) - start) as usize;
    for buf in bufs {
        let mut at = skip.min(buf.len());
        skip -= at;
        while at < buf.len() {
            let count = (UNIT - filled).min(buf.len() - at);
            buf.copy_to(at, &mut unit[filled..filled + count]);
            filled += count;
            at += count;
            if filled == UNIT {
                sums.push(checksum(&unit));
                filled = 0;
            }
        }
    }
    sums
}

impl Device {
    fn checksums_at(&self, bufs: &[BufSlice], lba: u64) -> Sums {
        checksums_of(bufs, lba * u64::from(self.block_size))
    }

    /// Records the checksums of a host write as it is submitted.
    pub(super) fn note_write(&self, id: HostId, lba: u64, blocks: u32) {
        let mut machine = self.machine.borrow_mut();
        if machine.keeps_sums()
            && let Some(host) = self.hosts.borrow().get(id.0 as usize)
        {
            machine.note_sums(lba, blocks, &self.checksums_at(&host.bufs, lba));
        }
    }

    /// Whether a leg's completion can be accepted immediately: it needs no verification, or it is a host read whose
    /// checksums match.
    pub(super) fn is_verified(&self, leg: LegId, io: IoId) -> bool {
        let machine = self.machine.borrow();
        match machine.to_check(leg, io) {
            None => true,
            Some(ReadToVerify { range, payload: Payload::Host(id) }) => {
                let hosts = self.hosts.borrow();
                let Some(host) = hosts.get(id.0 as usize) else { return true };
                host.blocks == u64::from(range.blocks)
                    && machine.is_right(range.lba, range.blocks, &self.checksums_at(&host.bufs, range.lba))
            }
            Some(_) => false,
        }
    }

    /// Builds the state machine input for a successful leg I/O.
    pub(super) fn success(&self, leg: LegId, io: IoId) -> Input {
        let checked = self.machine.borrow().to_check(leg, io);
        let Some(ReadToVerify { range, payload }) = checked else { return Input::LegDone { leg, io, result: Ok(()) } };
        let bufs = match payload {
            Payload::Host(id) => self.host_bufs(id, range),
            Payload::Copy(slot) => self.copy_bufs(slot, range.blocks),
            Payload::Probe | Payload::None => return Input::LegDone { leg, io, result: Ok(()) },
        };
        Input::ReadDone { leg, io, sums: self.checksums_at(&bufs, range.lba).as_slice().into() }
    }

    /// Reads blocks from a leg to compute their checksums.
    pub(super) fn checksum_io(self: &Rc<Self>, core: &Core, target: LegIo, range: BlockRange) {
        self.update_share(core);
        self.report_scrub_progress(core, range.lba);
        let Some(chan) = self.data_chan(target.leg) else { return self.refuse(core, target, LegError::Gone) };
        let into = Buf::alloc_unpooled(range.blocks as usize * self.block_size as usize).into_slice();
        let bufs = smallvec::smallvec![into.clone()];
        self.send(core, &chan, LegRun::new(core, target, Part::Sums(into, range.lba)), IoOp::Read, range, bufs);
    }

    pub(super) fn checksums_read(&self, LegIo { leg, io }: LegIo, into: BufSlice, lba: u64) -> Input {
        Input::Sums { leg, io, sums: self.checksums_at(&[into], lba).as_slice().into() }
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

    pub fn scrub_end(self: &Rc<Self>, core: &Core) {
        self.input(core, Input::ScrubEnd);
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
    fn report_scrub_progress(&self, core: &Core, lba: u64) {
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
        tracing::error!(mirror = self.name, replica, offset, length, %outcome, "a replica has corrupt or unreadable data");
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
        let legs = self.legs.borrow();
        let without = status.without_sums.iter().filter_map(|l| legs.get(l)).map(|l| l.replica.clone()).collect();
        let scrub = &status.scrub;
        let findings = self.findings.borrow();
        MirrorIntegrity {
            checksums: status.keeps_sums,
            without_checksums: without,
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

    #[test]
    fn checksums_cover_whole_units_however_the_payload_is_cut() {
        let bytes: Vec<u8> = (0..3 * UNIT).map(|i| (i * 7 + i / 256) as u8).collect();
        let whole: Vec<u32> = bytes.chunks(UNIT).map(checksum).collect();
        let cut = |at: &[usize]| -> Vec<BufSlice> {
            let ends = at.iter().copied().chain([bytes.len()]);
            let starts = std::iter::once(0).chain(at.iter().copied());
            starts.zip(ends).map(|(from, to)| Buf::copy_of(&bytes[from..to]).into_slice()).collect()
        };
        for at in [vec![], vec![1], vec![4096, 8192], vec![5000, 5001, 12_000]] {
            assert_eq!(checksums_of(&cut(&at), 0).as_slice(), whole, "{at:?}");
        }
        // The payload starts 512 bytes before the end of a unit, so its first 512 bytes belong to a partial unit.
        let shifted = [Buf::copy_of(&[1; 512]).into_slice(), Buf::copy_of(&bytes[..UNIT + 100]).into_slice()];
        assert_eq!(checksums_of(&shifted, 3584).as_slice(), &whole[..1]);
        assert!(checksums_of(&cut(&[]), 100).len() == 2 && checksums_of(&[], 0).is_empty());
        assert!(checksum_options(8192, true).is_none() && checksum_options(512, true).is_some_and(|o| o.blocks == 8));
    }
}
