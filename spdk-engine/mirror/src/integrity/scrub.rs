//! Scrub: verifies the data of the in-sync replicas and repairs it.
//!
//! The scrub processes one window at a time. Ranges in which a read found corrupt or unreadable blocks come first,
//! followed by the whole volume while a *pass* is in progress:
//! ```text
//! Free ─▶ Locking ─▶ Hashing ─▶ part: Reading ─▶ Writing ─▶ next part … ─▶ Flushing ─▶ Computing ─▶ Free
//!      (range lock: Copy)             └ from a good replica to the bad ones
//! ```
//! Every replica hashes the window with a secret key, and verifies its checksums while it reads. [`evaluate_unit`] then
//! compares the hashes of each unit. Replicas that cannot read a unit get it from the others. If readable replicas
//! differ, there is no vote: the mismatch is reported and left unchanged. In a window without such a mismatch, a pass
//! lets the replicas compute their unknown checksums. A pass skips ranges that are holes on all replicas.
//!
//! *Invariants.* A scrub runs only while all replicas are connected and in sync, and no rebuild is in progress. Host
//! writes to a window wait while it is locked. A scrub never replaces a known checksum.
//! [`crate::rebuild::throttle`] controls the rate of a pass.
//!
//! *Failures.* If a leg is lost, the window is abandoned and restarts when the leg has reconnected or been ejected.
//! A replica with an unreadable block is asked again for each unit (see [`super::unreadable`]). A replica
//! that fails the write is ejected, unless it is out of space.
//!
//! # Example
//! A host read finds a checksum mismatch on A, and is served by B. The scrub locks the range and has both replicas hash
//! it. A cannot read one unit and B can, so the scrub reads that unit from B, writes it to A and flushes A. If both had
//! read the unit and their hashes had differed, the scrub would only have reported the mismatch.

use std::collections::VecDeque;

use crate::HASH_BYTES;
use crate::events::{
    Action, BlockRange, CopySlot, CorruptionOutcome, DropReason, Event, LegError, LegId, Nanos, Op, Payload,
};
use crate::io::range_lock::{LockKey, LockKind};
use crate::mirror::legs::{Leg, LegMask, Owner, Role};
use crate::mirror::{Lifecycle, LockOwner, Mirror};

/// Maximum number of queued ranges reported by reads. Further ranges are found by a later read or a pass.
const WANTED_MAX: usize = 256;
/// Maximum number of remembered unrecoverable ranges, which are not reported again before the next pass.
const UNRECOVERABLE_MAX: usize = 256;
/// Maximum number of retries of a window whose repair source has become unreadable.
const TRIES_MAX: u32 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Stage {
    #[default]
    Free,
    Locking,
    Hashing,
    Reading,
    Writing,
    Flushing,
    Computing,
    /// The window was abandoned, but I/O is still in flight.
    Draining,
}

/// The keyed hash of a unit.
type Hash = [u8; HASH_BYTES];

/// Action for one unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Finding {
    Fine,
    Repair { from: LegId, to: LegMask },
    Report { legs: LegMask, outcome: CorruptionOutcome },
}

/// Contiguous blocks with the same repair source and targets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Part {
    lba: u64,
    blocks: u32,
    from: LegId,
    to: LegMask,
}

#[derive(Debug, Default)]
struct Window {
    stage: Stage,
    lba: u64,
    blocks: u32,
    lock: Option<LockKey>,
    sent: LegMask,
    /// The hashes that each replica has returned so far. Units that it could not read are `None` or missing.
    responses: Vec<(LegId, Vec<Option<Hash>>)>,
    /// Replicas that rejected the hash request, so that their data is neither compared nor repaired.
    unchecked: LegMask,
    /// The replicas compute their unknown checksums after the repairs.
    computes: bool,
    /// Replicas that a repair was sent to.
    written: LegMask,
    /// Parts to repair, processed from the end.
    parts: Vec<Part>,
    tries: u32,
    /// The window belongs to the current pass.
    of_pass: bool,
}

/// Scrub results, in blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Found {
    /// Blocks checked on all in-sync replicas, including holes.
    pub checked: u64,
    /// Blocks rewritten on a replica.
    pub repaired: u64,
    /// Blocks that are correct on no replica.
    pub lost: u64,
    /// Blocks that differ without a known checksum, or whose repair could not be written.
    pub undecided: u64,
}

/// Status of the scrub.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ScrubStatus {
    /// Whether a pass is in progress.
    pub running: bool,
    /// Next block of the pass.
    pub next: u64,
    /// Number of completed passes.
    pub passes: u64,
    /// Results of the latest pass.
    pub pass: Found,
    /// Results since the volume was opened, including repairs triggered by reads.
    pub all: Found,
}

/// State of the scrub. See the module documentation.
#[derive(Debug, Default)]
pub(crate) struct Scrub {
    wanted: VecDeque<(u64, u32)>,
    /// The lost ranges that have been reported.
    unrecoverable: VecDeque<BlockRange>,
    window: Window,
    status: ScrubStatus,
    bytes_per_s: u64,
    /// Earliest start of the pass's next window under the rate limit.
    not_before: Nanos,
}

impl Scrub {
    /// Queues a range in which a read found corruption. This includes ranges with lost blocks, because those may have
    /// been overwritten, and their neighbors may be repairable.
    pub(crate) fn want(&mut self, lba: u64, blocks: u32) {
        let end = lba + u64::from(blocks);
        let Window { lba: start, blocks: len, .. } = self.window;
        let is_under_way = !self.is_quiesced() && start <= lba && end <= start + u64::from(len);
        let known = self.wanted.contains(&(lba, blocks)) || is_under_way;
        if !known && self.wanted.len() < WANTED_MAX {
            self.wanted.push_back((lba, blocks));
        }
    }

    /// Remembers a lost range. Returns whether the loss must be reported and counted.
    fn record_loss(&mut self, loss: BlockRange) -> bool {
        if self.unrecoverable.contains(&loss) {
            return self.window.of_pass;
        }
        if self.unrecoverable.len() == UNRECOVERABLE_MAX {
            self.unrecoverable.pop_front();
        }
        self.unrecoverable.push_back(loss);
        true
    }

    /// Ends the pass. The current window still completes.
    pub(crate) fn end(&mut self) {
        self.status.running = false;
        self.wanted.clear();
    }

    /// Whether no window is in progress.
    pub(crate) fn is_quiesced(&self) -> bool {
        self.window.stage == Stage::Free
    }

    /// Whether there is no work.
    pub(crate) fn is_idle(&self) -> bool {
        self.is_quiesced() && self.wanted.is_empty() && !self.status.running
    }

    pub(crate) fn has_pass(&self) -> bool {
        self.status.running
    }

    pub(crate) fn status(&self) -> ScrubStatus {
        self.status
    }

    fn count(&mut self, add: impl Fn(&mut Found)) {
        add(&mut self.status.all);
        if self.window.of_pass {
            add(&mut self.status.pass);
        }
    }
}

/// Evaluates one unit. `held` has the hash that each replica returned, or `None` if it could not read the unit.
fn evaluate_unit(held: impl Iterator<Item = (LegId, Option<Hash>)>) -> Finding {
    let mut all = LegMask::EMPTY;
    let mut bad = LegMask::EMPTY;
    let mut first = None;
    let mut differs = false;
    for (leg, hash) in held {
        all.insert(leg);
        match hash {
            Some(hash) => differs |= *first.get_or_insert(hash) != hash,
            None => bad.insert(leg),
        }
    }
    match all.without(bad).iter().next() {
        _ if differs => Finding::Report { legs: all, outcome: CorruptionOutcome::Undecided },
        _ if bad.is_empty() => Finding::Fine,
        Some(from) => Finding::Repair { from, to: bad },
        None => Finding::Report { legs: all, outcome: CorruptionOutcome::Lost },
    }
}

impl Mirror {
    /// Returns the copy buffer for repairs, which is the last one.
    pub(crate) fn scrub_slot(&self) -> CopySlot {
        CopySlot(self.copies.depth() + 1 + self.regions.depth())
    }

    pub(crate) fn begin_scrub(&mut self, from: u64, bytes_per_s: u64) {
        let status = &mut self.scrub.status;
        let unit = u64::from(self.copies.hash_blocks().max(1));
        let next = from.min(self.num_blocks) / unit * unit;
        status.running = true;
        status.next = next;
        status.pass = Found::default();
        self.scrub.bytes_per_s = bytes_per_s;
        self.scrub.not_before = 0;
        self.scrub.unrecoverable.clear();
        self.scrub.window.of_pass = false; // The current window belongs to an earlier pass.
    }

    /// Whether all replicas are connected and in sync, and no other copy is in progress.
    pub(crate) fn may_scrub(&self) -> bool {
        let member = |l: &Leg| l.is_source() && l.role == Role::Member;
        self.life == Lifecycle::Running
            && self.copies.has_no_jobs()
            && self.expansion.is_none()
            && self.inherited_left() == 0
            && self.legs.iter().filter(|l| l.role != Role::Dropped).all(member)
    }

    /// Starts the next window.
    pub(crate) fn pump_scrub(&mut self, out: &mut Vec<Action>) {
        if self.scrub.is_idle() || !self.scrub.is_quiesced() {
            return;
        }
        if !(1..=self.copies.window()).contains(&self.copies.hash_blocks()) {
            return self.scrub.end();
        }
        let unit = u64::from(self.copies.hash_blocks());
        if !self.may_scrub() {
            return;
        }
        let most = u64::from(self.copies.window()) / unit * unit;
        let (lba, end, of_pass) = match self.scrub.wanted.pop_front() {
            Some((lba, blocks)) => {
                let start = lba / unit * unit;
                let end = (lba + u64::from(blocks)).next_multiple_of(unit);
                if start + most < end {
                    let rest = u32::try_from(end - start - most).unwrap_or(u32::MAX);
                    self.scrub.wanted.push_front((start + most, rest));
                }
                (start, end.min(start + most), false)
            }
            None if !self.scrub.status.running => return,
            None => {
                let Some(blocks) = self.next_of_pass(unit, most, out) else { return };
                (self.scrub.status.next, self.scrub.status.next + blocks, true)
            }
        };
        let end = end.min(self.num_blocks);
        let blocks = u32::try_from(end - lba).unwrap_or(u32::MAX);
        let (key, granted) = self.locks.acquire(lba, end, LockKind::Copy, LockOwner::Scrub);
        let tries = if self.scrub.window.lba == lba { self.scrub.window.tries } else { 0 };
        self.scrub.window =
            Window { stage: Stage::Locking, lba, blocks, lock: Some(key), tries, of_pass, ..Window::default() };
        if granted {
            self.ready.push_back(LockOwner::Scrub);
        }
    }

    /// Returns the size in blocks of the pass's next window, if it may start now.
    fn next_of_pass(&mut self, unit: u64, most: u64, out: &mut Vec<Action>) -> Option<u64> {
        self.skip_holes_of_pass(unit, out)?;
        if self.scrub.status.next >= self.num_blocks {
            self.scrub.status.running = false;
            self.scrub.status.passes += 1;
            out.push(Action::Event(Event::Scrubbed));
            return None;
        }
        if self.now < self.scrub.not_before {
            self.pace.wait_until(self.scrub.not_before);
            return None;
        }
        if let Err(at) = self.pace.may_begin(self.now) {
            self.pace.wait_until(at);
            return None;
        }
        let block = u64::from(self.block_size);
        let wanted = (self.pace.window_bytes(self.now) / block / unit * unit).max(unit);
        let blocks = wanted.min(most);
        self.pace.began(self.now, blocks * block);
        let nanos = u128::from(blocks * block) * 1_000_000_000;
        if let Some(gap) = nanos.checked_div(u128::from(self.scrub.bytes_per_s)) {
            self.scrub.not_before = self.now.saturating_add(u64::try_from(gap).unwrap_or(u64::MAX));
        }
        Some(blocks)
    }

    /// Advances the pass to the next block that any replica stores. Returns `None` while the replicas are being queried.
    fn skip_holes_of_pass(&mut self, unit: u64, out: &mut Vec<Action>) -> Option<()> {
        while self.scrub.status.next < self.num_blocks {
            let next = self.scrub.status.next;
            let hole = self.hole_at(self.legs.mask(Leg::is_source), next, out)?;
            let blocks = hole.min(self.num_blocks - next) / unit * unit;
            if blocks == 0 {
                break;
            }
            let status = &mut self.scrub.status;
            status.next += blocks;
            status.pass.checked += blocks;
            status.all.checked += blocks;
        }
        Some(())
    }

    /// Starts a window whose range lock has been granted.
    pub(crate) fn start_scrub(&mut self, out: &mut Vec<Action>) {
        let Window { stage, lba, blocks, lock, .. } = self.scrub.window;
        if stage != Stage::Locking || !lock.is_some_and(|key| self.locks.is_granted(key)) {
            return;
        }
        // Checked again, because the replicas may have changed while the window waited for its lock.
        if !self.may_scrub() {
            return self.retry_window();
        }
        self.scrub.window.stage = Stage::Hashing;
        for leg in self.legs.mask(Leg::is_source).iter() {
            self.request_scrub_hashes(leg, BlockRange { lba, blocks }, out);
        }
    }

    fn request_scrub_hashes(&mut self, leg: LegId, BlockRange { lba, blocks }: BlockRange, out: &mut Vec<Action>) {
        self.scrub.window.sent.insert(leg);
        let ids = self.record_sent(LegMask::of(leg), Owner::Scrub, Op::Read, None);
        out.push(Action::HashIo { leg, io: ids.on(leg), lba, blocks });
    }

    /// Evaluates a window after all replicas have returned their hashes.
    fn evaluate_window(&mut self, out: &mut Vec<Action>) {
        let Window { lba, blocks, unchecked, of_pass, .. } = self.scrub.window;
        let responses = std::mem::take(&mut self.scrub.window.responses);
        let mut runs: Vec<(Finding, BlockRange)> = Vec::new();
        for (index, offset) in (0..blocks).step_by(self.copies.hash_blocks() as usize).enumerate() {
            let held = responses.iter().map(|(leg, hashes)| (*leg, hashes.get(index).copied().flatten()));
            let finding = evaluate_unit(held);
            let unit = self.unit_at(BlockRange { lba, blocks }, offset);
            match runs.last_mut() {
                Some((same, run)) if *same == finding => run.blocks += unit.blocks,
                _ => runs.push((finding, unit)),
            }
        }
        self.scrub.count(|found| found.checked += u64::from(blocks));
        self.scrub.window.computes = of_pass;
        if !unchecked.is_empty() {
            self.report_corruption(unchecked, (lba, blocks), CorruptionOutcome::Undecided, out);
        }
        // Reversed, because parts are taken from the end of the list.
        for (finding, run @ BlockRange { lba, blocks }) in runs.into_iter().rev() {
            match finding {
                Finding::Repair { .. } if injected!(self.options, Rule35NoRepair) => {}
                Finding::Repair { from, to } => self.scrub.window.parts.push(Part { lba, blocks, from, to }),
                Finding::Report { legs, outcome } => {
                    if outcome != CorruptionOutcome::Lost || self.scrub.record_loss(run) {
                        self.report_corruption(legs, (lba, blocks), outcome, out);
                    }
                }
                Finding::Fine => {}
            }
            if !matches!(finding, Finding::Report { .. }) {
                // These blocks are readable again, so another loss must be reported.
                self.scrub.unrecoverable.retain(|lost| lost.end() <= lba || run.end() <= lost.lba);
            }
        }
    }

    fn report_corruption(
        &mut self,
        legs: LegMask,
        (lba, blocks): (u64, u32),
        outcome: CorruptionOutcome,
        out: &mut Vec<Action>,
    ) {
        let count = u64::from(blocks);
        self.scrub.count(|found| match outcome {
            CorruptionOutcome::Repaired => found.repaired += count,
            CorruptionOutcome::Lost => found.lost += count,
            CorruptionOutcome::Undecided => found.undecided += count,
            CorruptionOutcome::Accepted => {}
        });
        // A checksum would certify data that may be corrupt.
        self.scrub.window.computes &= outcome != CorruptionOutcome::Undecided;
        self.report_blocks(legs, BlockRange { lba, blocks }, outcome, out);
    }

    /// Reads the next part to repair, or ends the window.
    fn next_part_of_scrub(&mut self, out: &mut Vec<Action>) {
        let Some(part) = self.scrub.window.parts.last().copied() else { return self.flush_repairs(out) };
        // A source that has reconnected since it was asked may lack writes until the resync has ended (rollback
        // detection, rule 24).
        if !self.legs.get(part.from).is_some_and(Leg::is_source) || self.inherited_left() > 0 {
            return self.retry_window();
        }
        self.scrub.window.stage = Stage::Reading;
        self.scrub.window.sent = LegMask::of(part.from);
        let payload = Payload::Copy(self.scrub_slot());
        self.send(part.from, Owner::Scrub, Op::Read, BlockRange { lba: part.lba, blocks: part.blocks }, payload, out);
    }

    /// Makes the checksums of the repaired blocks durable. Force unit access does not, and no resync would restore them.
    fn flush_repairs(&mut self, out: &mut Vec<Action>) {
        let legs = self.scrub.window.written.and(self.legs.mask(Leg::is_source));
        if legs.is_empty() {
            return self.compute_checksums(out);
        }
        self.scrub.window.stage = Stage::Flushing;
        self.scrub.window.sent = legs;
        for leg in legs.iter() {
            self.send(leg, Owner::Scrub, Op::Flush, BlockRange::EMPTY, Payload::None, out);
        }
    }

    /// Lets the replicas compute the unknown checksums of the window, or ends it.
    fn compute_checksums(&mut self, out: &mut Vec<Action>) {
        let Window { lba, blocks, computes, .. } = self.scrub.window;
        if !computes {
            return self.end_window();
        }
        if !self.may_scrub() {
            return self.retry_window();
        }
        let legs = self.legs.mask(Leg::is_source);
        self.scrub.window.stage = Stage::Computing;
        self.scrub.window.sent = legs;
        for leg in legs.iter() {
            self.send(leg, Owner::Scrub, Op::ComputeChecksums, BlockRange { lba, blocks }, Payload::None, out);
        }
    }

    fn end_window(&mut self) {
        let Window { lba, blocks, of_pass, .. } = self.scrub.window;
        // The position advances only when a window ends, so that an abandoned window is scrubbed again.
        if of_pass && self.scrub.status.running && self.scrub.status.next == lba {
            self.scrub.status.next = lba + u64::from(blocks);
        }
        self.release_scrub_window();
        self.scrub.window.tries = 0;
    }

    fn release_scrub_window(&mut self) {
        let window = &mut self.scrub.window;
        window.stage = if window.sent.is_empty() { Stage::Free } else { Stage::Draining };
        window.responses.clear();
        window.parts.clear();
        if let Some(key) = window.lock.take() {
            self.release_lock(key);
        }
        self.rescan = true;
    }

    /// Abandons the window and schedules a retry, unless it has failed too often.
    fn retry_window(&mut self) {
        let Window { lba, blocks, of_pass, tries, .. } = self.scrub.window;
        if tries >= TRIES_MAX {
            return self.end_window();
        }
        if !of_pass {
            self.scrub.wanted.push_front((lba, blocks));
        }
        self.release_scrub_window();
    }

    /// Records a completion. Returns `false` if its window was abandoned.
    fn record_scrub_completion(&mut self, leg: LegId) -> bool {
        let window = &mut self.scrub.window;
        window.sent.remove(leg);
        if window.stage == Stage::Draining && window.sent.is_empty() {
            window.stage = Stage::Free;
        }
        !matches!(window.stage, Stage::Draining | Stage::Free)
    }

    pub(crate) fn scrub_io_done(&mut self, leg: LegId, result: Result<(), LegError>, out: &mut Vec<Action>) {
        if !self.record_scrub_completion(leg) {
            return;
        }
        match self.scrub.window.stage {
            _ if result == Err(LegError::Gone) => self.retry_window(),
            // A rebuild changes the key, and a reconnected replica may differ until it is resynchronized.
            Stage::Hashing if !self.may_scrub() => self.retry_window(),
            Stage::Hashing => self.scrub_hashed(leg, result, out),
            Stage::Reading | Stage::Writing => self.part_done(leg, result, out),
            Stage::Flushing => {
                if let Some(error) = result.err().filter(|error| *error != LegError::NoSpace) {
                    self.eject_or_drop(leg, DropReason::WriteFailed(error));
                }
                if self.scrub.window.sent.is_empty() {
                    self.compute_checksums(out);
                }
            }
            // After a failure, the checksums stay unknown until the next pass.
            Stage::Computing if self.scrub.window.sent.is_empty() => self.end_window(),
            Stage::Computing | Stage::Free | Stage::Locking | Stage::Draining => {}
        }
    }

    fn scrub_hashed(&mut self, leg: LegId, result: Result<(), LegError>, out: &mut Vec<Action>) {
        let arrived = self.copies.take_hashes();
        let unit = self.copies.hash_blocks();
        let window = &mut self.scrub.window;
        let range = BlockRange { lba: window.lba, blocks: window.blocks };
        let mut hashes = arrived.iter().flat_map(|data| data.chunks(HASH_BYTES)).map(|hash| Hash::try_from(hash).ok());
        let units_done = match window.responses.iter_mut().find(|(id, _)| *id == leg) {
            Some((_, narrowed)) => {
                narrowed.push(hashes.next().flatten());
                u32::try_from(narrowed.len()).ok()
            }
            None if result == Err(LegError::Other) => {
                window.unchecked.insert(leg);
                None
            }
            None => {
                window.responses.push((leg, hashes.collect()));
                (result == Err(LegError::Unreadable) && range.blocks > unit).then_some(0)
            }
        };
        if let Some(done) = units_done.filter(|done| done * unit < range.blocks) {
            self.request_scrub_hashes(leg, self.unit_at(range, done * unit), out);
        } else if window.sent.is_empty() {
            self.evaluate_window(out);
            self.next_part_of_scrub(out);
        }
    }

    fn part_done(&mut self, leg: LegId, result: Result<(), LegError>, out: &mut Vec<Action>) {
        let Some(part) = self.scrub.window.parts.last().copied() else { return };
        match (self.scrub.window.stage == Stage::Reading, result) {
            (true, Err(_)) => {
                self.scrub.window.tries += 1;
                return self.retry_window();
            }
            (true, Ok(())) => return self.write_part(part, out),
            (false, Ok(())) => {
                self.report_corruption(LegMask::of(leg), (part.lba, part.blocks), CorruptionOutcome::Repaired, out)
            }
            (false, Err(error)) => {
                if error == LegError::NoSpace || !self.eject_or_drop(leg, DropReason::WriteFailed(error)) {
                    self.report_corruption(
                        LegMask::of(leg),
                        (part.lba, part.blocks),
                        CorruptionOutcome::Undecided,
                        out,
                    );
                }
            }
        }
        if self.scrub.window.sent.is_empty() {
            self.scrub.window.parts.pop();
            self.next_part_of_scrub(out);
        }
    }

    fn write_part(&mut self, part: Part, out: &mut Vec<Action>) {
        let targets = part.to.and(self.legs.mask(Leg::is_sendable));
        if targets != part.to {
            return self.retry_window();
        }
        self.scrub.window.stage = Stage::Writing;
        self.scrub.window.sent = targets;
        self.scrub.window.written = self.scrub.window.written.or(targets);
        let payload = Payload::Copy(self.scrub_slot());
        for leg in targets.iter() {
            // Written with FUA, because the region's bit may be clear or about to be cleared, in which case no resync
            // would restore the repaired data after a crash.
            let range = BlockRange { lba: part.lba, blocks: part.blocks };
            self.send(leg, Owner::Scrub, Op::Write { fua: true }, range, payload, out);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readable_replicas_repair_the_others_and_there_is_no_vote() {
        let [a, b, c] = [0, 1, 2].map(LegId);
        let mask = |legs: &[LegId]| legs.iter().fold(LegMask::EMPTY, |m, l| m.or(LegMask::of(*l)));
        let report = |outcome| Finding::Report { legs: mask(&[a, b, c]), outcome };
        let evaluate = |hashes: [Option<Hash>; 3]| evaluate_unit([a, b, c].into_iter().zip(hashes));
        let five = Some([5; HASH_BYTES]);
        let six = Some([6; HASH_BYTES]);
        assert_eq!(evaluate([five; 3]), Finding::Fine);
        assert_eq!(evaluate([None, five, None]), Finding::Repair { from: b, to: mask(&[a, c]) });
        assert_eq!(evaluate([five, five, six]), report(CorruptionOutcome::Undecided));
        assert_eq!(evaluate([five, None, six]), report(CorruptionOutcome::Undecided));
        assert_eq!(evaluate([None; 3]), report(CorruptionOutcome::Lost));
    }
}
