//! Scrub: verifies the data of the in-sync replicas and repairs it.
//!
//! The scrub processes one window at a time. Ranges in which a read found corrupt or unreadable blocks come first,
//! followed by the whole volume while a *pass* is in progress:
//! ```text
//! Free ─▶ Locking ─▶ Loading ─▶ Asking ─────────▶ evaluated ─▶ part: Reading ─▶ Writing ─▶ next part … ─▶ Free
//!        (range lock: Copy)  │  every replica reads and                 └ from a good replica to the bad ones
//!                            │  returns checksums
//!                            └ checksum pages (see `checksum_io`)
//! ```
//! [`evaluate_block`] evaluates each checksum block. A known checksum identifies the correct replicas. If the checksum
//! is unknown and all replicas agree, they are assumed to be correct, and their checksum is stored (*learned*). If they
//! differ, there is no vote: the mismatch is reported and left unchanged.
//!
//! *Invariants.* A scrub runs only while all replicas are connected and in sync, and no rebuild is in progress. Host
//! writes to a window wait while it is locked. Data is verified before it is used for a repair.
//! [`crate::rebuild::throttle`] controls the rate of a pass.
//!
//! *Failures.* If a leg is lost, the window is abandoned and restarts when the leg has reconnected or been ejected.
//! A replica with an unreadable block is asked again for each checksum block (see [`super::unreadable`]). A replica
//! that fails the write is ejected, unless it is out of space.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::events::{
    Action, BlockRange, CopySlot, CorruptionOutcome, DropReason, Event, IoId, LegError, LegId, Nanos, Op, Payload,
};
use crate::integrity::checksums::UNKNOWN;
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
    Loading,
    Asking,
    Reading,
    Writing,
    /// The window was abandoned, but I/O is still in flight.
    Draining,
}

/// Action for the blocks of one checksum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Finding {
    Fine,
    Learn(u32),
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
    /// The checksums that each replica has returned so far. Blocks that it could not read are `None` or missing.
    responses: Vec<(LegId, Vec<Option<u32>>)>,
    /// Parts to repair, processed from the end.
    parts: Vec<Part>,
    tries: u32,
    /// The window belongs to the current pass.
    of_pass: bool,
}

/// Scrub results, in blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Found {
    /// Blocks checked on all in-sync replicas.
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
    /// First block, length and a digest of the expected checksums of each lost range. An overwrite changes the digest.
    unrecoverable: VecDeque<(u64, u32, u32)>,
    window: Window,
    status: ScrubStatus,
    bytes_per_s: u64,
    /// Earliest start of the pass's next window under the rate limit.
    not_before: Nanos,
    /// Checksums delivered by the current input.
    arrived: Option<Arc<[u32]>>,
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

    /// Remembers a lost range with its expected checksums. Returns whether the loss must be reported and counted.
    fn record_loss(&mut self, lba: u64, blocks: u32, expected: impl Iterator<Item = u32>) -> bool {
        let loss = (lba, blocks, expected.fold(0, |digest: u32, sum| digest.wrapping_mul(31).wrapping_add(sum)));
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

    /// Returns the range that is being read for a repair.
    pub(crate) fn read_part(&self) -> Option<BlockRange> {
        let part = self.window.parts.last().filter(|_| self.window.stage == Stage::Reading)?;
        Some(BlockRange { lba: part.lba, blocks: part.blocks })
    }

    fn count(&mut self, add: impl Fn(&mut Found)) {
        add(&mut self.status.all);
        if self.window.of_pass {
            add(&mut self.status.pass);
        }
    }
}

/// Evaluates one checksum block. `right` is the expected checksum, or `UNKNOWN`. `held` has the checksum that each
/// replica returned, or `None` if the replica could not read the block.
fn evaluate_block(right: u32, held: &[(LegId, Option<u32>)]) -> Finding {
    let all = held.iter().fold(LegMask::EMPTY, |all, (leg, _)| all.or(LegMask::of(*leg)));
    let mut readable = held.iter().filter_map(|(_, sum)| *sum);
    let first = readable.next();
    let truth = if right == UNKNOWN { first.filter(|sum| readable.all(|other| other == *sum)) } else { Some(right) };
    let Some(truth) = truth else {
        let outcome = if first.is_some() { CorruptionOutcome::Undecided } else { CorruptionOutcome::Lost };
        return Finding::Report { legs: all, outcome };
    };
    let good =
        held.iter().filter(|(_, sum)| *sum == Some(truth)).fold(LegMask::EMPTY, |m, (l, _)| m.or(LegMask::of(*l)));
    let bad = all.without(good);
    match good.iter().next() {
        None => Finding::Report { legs: all, outcome: CorruptionOutcome::Lost },
        Some(from) if !bad.is_empty() => Finding::Repair { from, to: bad },
        Some(_) if right == UNKNOWN => Finding::Learn(truth),
        Some(_) => Finding::Fine,
    }
}

impl Mirror {
    /// Returns the number of blocks per checksum, or `None` if the driver provides no checksums.
    pub(crate) fn sum_blocks(&self) -> Option<u32> {
        self.options.sums.map(|sums| sums.blocks.max(1)).filter(|unit| *unit <= self.copies.window())
    }

    /// Returns the copy buffer for repairs, which is the last one.
    pub(crate) fn scrub_slot(&self) -> CopySlot {
        CopySlot(self.copies.depth() + 1 + self.regions.depth())
    }

    pub(crate) fn begin_scrub(&mut self, from: u64, bytes_per_s: u64) {
        let status = &mut self.scrub.status;
        let next = from.min(self.num_blocks);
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
            && self.barrier.is_none()
            && self.expansion.is_none()
            && self.inherited_left() == 0
            && self.legs.iter().filter(|l| l.role != Role::Dropped).all(member)
    }

    /// Starts the next window, or advances the current one.
    pub(crate) fn pump_scrub(&mut self, out: &mut Vec<Action>) {
        if self.scrub.is_idle() {
            return;
        }
        if self.scrub.is_quiesced() {
            self.next_window(out);
        } else {
            self.step_scrub(out);
        }
    }

    fn next_window(&mut self, out: &mut Vec<Action>) {
        let Some(unit) = self.sum_blocks().map(u64::from) else {
            return self.scrub.end();
        };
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
        if self.scrub.status.next >= self.num_blocks {
            self.scrub.status.running = false;
            self.scrub.status.passes += 1;
            out.push(Action::Event(Event::Scrubbed));
            return None;
        }
        if !self.pages.is_complete() {
            return None; // The pass resumes once the pages with learned checksums have been saved.
        }
        if self.now < self.scrub.not_before {
            self.pace.waits = Some(self.scrub.not_before);
            return None;
        }
        if let Err(at) = self.pace.may_begin(self.now) {
            self.pace.waits = Some(at);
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

    /// Starts a window whose range lock has been granted.
    pub(crate) fn start_scrub(&mut self, out: &mut Vec<Action>) {
        let window = &mut self.scrub.window;
        if window.stage == Stage::Locking && window.lock.is_some_and(|key| self.locks.is_granted(key)) {
            window.stage = Stage::Loading;
            self.step_scrub(out);
        }
    }

    fn step_scrub(&mut self, out: &mut Vec<Action>) {
        let Window { stage, lba, blocks, .. } = self.scrub.window;
        match stage {
            Stage::Loading if self.want_pages(lba, blocks) => {
                // Checked again, because the replicas may have changed while the window waited for its lock and pages.
                if !self.may_scrub() {
                    return self.retry_window();
                }
                self.scrub.window.stage = Stage::Asking;
                for leg in self.legs.mask(Leg::is_source).iter() {
                    self.request_checksums(leg, BlockRange { lba, blocks }, out);
                }
            }
            Stage::Asking if self.scrub.window.sent.is_empty() => {
                if !self.want_pages(lba, blocks) {
                    return self.retry_window(); // The pages were evicted in the meantime.
                }
                self.evaluate_window(out);
                self.next_part_of_scrub(out);
            }
            _ => {}
        }
    }

    fn request_checksums(&mut self, leg: LegId, BlockRange { lba, blocks }: BlockRange, out: &mut Vec<Action>) {
        self.scrub.window.sent.insert(leg);
        let ids = self.record_sent(LegMask::of(leg), Owner::ScrubChecksums, Op::Read, None);
        out.push(Action::SumIo { leg, io: ids.on(leg), lba, blocks });
    }

    /// Evaluates a window after all replicas have returned their checksums.
    fn evaluate_window(&mut self, out: &mut Vec<Action>) {
        let Window { lba, blocks, .. } = self.scrub.window;
        let responses = std::mem::take(&mut self.scrub.window.responses);
        let unit = self.sum_blocks().unwrap_or(1);
        let count = (blocks / unit) as usize;
        let right = self.sums().map_or_else(|| vec![UNKNOWN; count], |table| table.list(lba, blocks));
        let mut runs: Vec<(Finding, u64, u32)> = Vec::new();
        let mut learned = false;
        for (i, right) in right.iter().enumerate() {
            let of = |sums: &[Option<u32>]| sums.get(i).copied().flatten();
            let held: Vec<(LegId, Option<u32>)> = responses.iter().map(|(leg, sums)| (*leg, of(sums))).collect();
            let verdict = evaluate_block(*right, &held);
            let at = lba + i as u64 * u64::from(unit);
            match (verdict, runs.last_mut()) {
                (Finding::Fine, _) => {}
                (Finding::Learn(sum), _) => {
                    if let Some(table) = self.sums_mut() {
                        learned = true;
                        table.learn(lba, i, sum);
                    }
                }
                (verdict, Some((same, from, len))) if *same == verdict && *from + u64::from(*len) == at => *len += unit,
                _ => runs.push((verdict, at, unit)),
            }
        }
        self.scrub.count(|found| found.checked += u64::from(blocks));
        if let Some(regions) = self.bitmap.as_ref().filter(|_| learned).map(|w| w.geometry.regions_of(lba, blocks)) {
            (regions.0..=regions.1).for_each(|region| self.pages.lacks(region));
        }
        // Reversed, because parts are taken from the end of the list.
        let start = lba;
        for (verdict, lba, blocks) in runs.into_iter().rev() {
            match verdict {
                Finding::Repair { .. } if injected!(self.options, Rule35NoRepair) => {}
                Finding::Repair { from, to } => self.scrub.window.parts.push(Part { lba, blocks, from, to }),
                Finding::Report { legs, outcome } => {
                    let first = usize::try_from((lba - start) / u64::from(unit)).unwrap_or(usize::MAX);
                    let expected = right.iter().copied().skip(first).take((blocks / unit) as usize);
                    if outcome != CorruptionOutcome::Lost || self.scrub.record_loss(lba, blocks, expected) {
                        self.report_corruption(legs, (lba, blocks), outcome, out);
                    }
                }
                Finding::Fine | Finding::Learn(_) => {}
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
        });
        self.report_blocks(legs, BlockRange { lba, blocks }, outcome, out);
    }

    /// Reads the next part to repair, or ends the window.
    fn next_part_of_scrub(&mut self, out: &mut Vec<Action>) {
        let Some(part) = self.scrub.window.parts.last().copied() else { return self.end_window() };
        // A source that has reconnected since it was asked may lack writes until the resync has ended (rule 24).
        if !self.legs.get(part.from).is_some_and(Leg::is_source) || self.inherited_left() > 0 {
            return self.retry_window();
        }
        self.scrub.window.stage = Stage::Reading;
        self.scrub.window.sent = LegMask::of(part.from);
        let payload = Payload::Copy(self.scrub_slot());
        self.send(part.from, Owner::Scrub, Op::Read, BlockRange { lba: part.lba, blocks: part.blocks }, payload, out);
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

    /// Handles the checksums returned by a leg.
    pub(crate) fn apply_sums(&mut self, leg: LegId, io: IoId, sums: Arc<[u32]>, out: &mut Vec<Action>) {
        self.scrub.arrived = Some(sums);
        self.apply_leg_done(self.now, leg, io, Ok(()), out);
        self.scrub.arrived = None;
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

    pub(crate) fn scrub_checksums_done(&mut self, leg: LegId, result: Result<(), LegError>, out: &mut Vec<Action>) {
        let arrived = self.scrub.arrived.take();
        if !self.record_scrub_completion(leg) {
            return;
        }
        if result == Err(LegError::Gone) {
            return self.retry_window();
        }
        let unit = self.sum_blocks().unwrap_or(1);
        let window = &mut self.scrub.window;
        let mut sums = arrived.iter().flat_map(|sums| sums.iter().copied());
        let units_done = match window.responses.iter_mut().find(|(id, _)| *id == leg) {
            Some((_, narrowed)) => {
                narrowed.push(sums.next());
                u32::try_from(narrowed.len()).ok()
            }
            None => {
                window.responses.push((leg, sums.map(Some).collect()));
                (result == Err(LegError::Unreadable) && window.blocks > unit).then_some(0)
            }
        };
        let Some(done) = units_done.filter(|done| *done < window.blocks / unit) else { return self.step_scrub(out) };
        let next = BlockRange { lba: window.lba + u64::from(done * unit), blocks: unit };
        if self.legs.get(leg).is_some_and(Leg::is_source) {
            self.request_checksums(leg, next, out);
        } else {
            self.retry_window();
        }
    }

    pub(crate) fn scrub_io_done(
        &mut self,
        leg: LegId,
        reads: bool,
        result: Result<(), LegError>,
        out: &mut Vec<Action>,
    ) {
        if !self.record_scrub_completion(leg) {
            return;
        }
        let Some(part) = self.scrub.window.parts.last().copied() else { return };
        match (reads, result) {
            (_, Err(LegError::Gone)) => return self.retry_window(),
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
    fn checksum_identifies_the_good_replica_and_there_is_no_vote() {
        let [a, b, c] = [0, 1, 2].map(LegId);
        let mask = |legs: &[LegId]| legs.iter().fold(LegMask::EMPTY, |m, l| m.or(LegMask::of(*l)));
        let emit_on_change = |legs: &[LegId], outcome| Finding::Report { legs: mask(legs), outcome };
        let held = |sums: [Option<u32>; 3]| [(a, sums[0]), (b, sums[1]), (c, sums[2])];
        let five = Some(5);
        let six = Some(6);
        assert_eq!(evaluate_block(5, &held([five; 3])), Finding::Fine);
        assert_eq!(evaluate_block(5, &held([six, five, None])), Finding::Repair { from: b, to: mask(&[a, c]) });
        assert_eq!(
            evaluate_block(5, &held([six, six, None])),
            emit_on_change(&[a, b, c], CorruptionOutcome::Lost),
            "also when they agree"
        );
        assert_eq!(evaluate_block(UNKNOWN, &held([five; 3])), Finding::Learn(5));
        assert_eq!(
            evaluate_block(UNKNOWN, &held([five, five, six])),
            emit_on_change(&[a, b, c], CorruptionOutcome::Undecided),
            "no majority"
        );
        assert_eq!(evaluate_block(UNKNOWN, &held([five, None, five])), Finding::Repair { from: a, to: mask(&[b]) });
        assert_eq!(evaluate_block(UNKNOWN, &held([None; 3])), emit_on_change(&[a, b, c], CorruptionOutcome::Lost));
    }
}
