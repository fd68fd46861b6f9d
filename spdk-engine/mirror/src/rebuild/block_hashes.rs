//! Hash comparison, which finds the blocks of a region that differ so that only those are copied.
//!
//! Hashing is a stage of a copy window (see [`crate::rebuild`]), between its range lock and its first read:
//! ```text
//! Locking ─▶ Hashing: query a source and every target ─▶ all have responded ─▶ part ─▶ part ─▶ … ─▶ Free
//!                │ a target returns no hashes: it receives the whole window
//!                └ no source returns hashes: the whole window is read and written
//! ```
//! A *part* is a run of blocks that differ on the same targets. Only targets that hold an earlier state of the volume
//! or are clones of its backing image are queried. Hashing any other replica would waste a read.
//!
//! *Invariants.* The window's lock is held from before the first request until the last part is written, so no host
//! write can come between the comparison and the copy. Matching blocks on a target count as written. They are durable
//! only after the next flush of that leg, so a cache loss before that flush counts as a loss of writes
//! (acknowledgement, rule 1). Hashes from before a lost connection are dropped when the leg reconnects.
//!
//! *Failures.* A target that loses its connection is queried again when it reconnects. A source that loses its
//! connection or cannot read the blocks is replaced immediately. A leg that does not support hashing receives whole
//! windows and is not queried again until it reconnects.

use std::sync::Arc;

use crate::HASH_BYTES;
use crate::events::{Action, CopySlot, IoId, LegError, LegId, Op};
use crate::mirror::Mirror;
use crate::mirror::legs::{Leg, LegMask, Owner};
use crate::rebuild::{Copies, Stage, Window};

/// State of the hash comparison of one window.
#[derive(Debug, Clone, Default)]
pub(crate) struct HashComparison {
    /// The in-sync replica that the targets are compared with.
    source: Option<LegId>,
    answers: Vec<(LegId, Arc<[u8]>)>,
    /// Legs that failed to hash this window.
    failed: LegMask,
    /// For each hash, the targets on which its blocks differ. Empty until all legs have responded.
    differs: Vec<LegMask>,
}

impl HashComparison {
    /// Resets the state.
    pub(crate) fn begin(&mut self) {
        self.source = None;
        self.failed = LegMask::EMPTY;
        self.answers.clear();
        self.differs.clear();
    }

    fn has(&self, leg: LegId) -> bool {
        self.answers.iter().any(|(id, _)| *id == leg)
    }

    fn forget(&mut self, leg: LegId) {
        self.answers.retain(|(id, _)| *id != leg);
        if self.source == Some(leg) {
            self.source = None;
        }
    }

    /// Compares the hashes of the targets with those of the source. Targets in `blind` are assumed to differ
    /// everywhere. Returns, for each queried target, which hashes match.
    fn compare(&mut self, hashes: usize, blind: LegMask) -> Vec<(LegId, Vec<bool>)> {
        self.differs.clear();
        self.differs.resize(hashes, blind);
        let source = self.answers.iter().find(|(id, _)| Some(*id) == self.source);
        let Some((source, truth)) = source.map(|(id, data)| (*id, Arc::clone(data))) else { return Vec::new() };
        let mut equal = Vec::new();
        for (leg, data) in self.answers.iter().filter(|(id, _)| *id != source && !blind.contains(*id)) {
            let same = truth.chunks(HASH_BYTES).zip(data.chunks(HASH_BYTES)).map(|(a, b)| a == b);
            let same: Vec<bool> = same.collect();
            for (place, _) in self.differs.iter_mut().zip(&same).filter(|(_, same)| !**same) {
                place.insert(*leg);
            }
            equal.push((*leg, same));
        }
        self.answers.clear();
        equal
    }

    /// Returns the next part of a window from block `next` onwards: its range and the targets that need it.
    pub(crate) fn part(&self, next: u32, window: &Window, hash_blocks: u32) -> Option<((u32, u32), LegMask)> {
        let hash_blocks = hash_blocks.max(1);
        let lack = |i: usize| self.differs.get(i).map_or(LegMask::EMPTY, |mask| mask.and(window.targets));
        let first = (next.div_ceil(hash_blocks) as usize..self.differs.len()).find(|i| !lack(*i).is_empty())?;
        let who = lack(first);
        let end = (first..self.differs.len()).find(|i| lack(*i) != who).unwrap_or(self.differs.len());
        let at = |i: usize| u32::try_from(i).unwrap_or(u32::MAX).saturating_mul(hash_blocks).min(window.blocks);
        let offset = at(first);
        Some(((offset, at(end) - offset), who))
    }
}

impl Copies {
    /// Drops the hashes of a leg that has reconnected, because its data may have changed.
    pub(crate) fn forget_hashes(&mut self, leg: LegId) {
        self.comparisons.iter_mut().for_each(|comparison| comparison.forget(leg));
    }
}

impl Mirror {
    /// Sends outstanding hash requests, and compares the hashes once all legs have responded.
    pub(crate) fn step_hashes(&mut self, slot: u32, window: Window, out: &mut Vec<Action>) {
        let hashable = self.hashable_targets(slot, window);
        if hashable.is_empty() {
            return self.copy_all(slot, out);
        }
        let Some(source) = self.hash_source(slot, window) else { return self.copy_all(slot, out) };
        let asked = hashable.or(LegMask::of(source));
        let comparison = &self.copies.comparisons[slot as usize];
        let answered = asked.iter().filter(|leg| comparison.has(*leg)).count();
        // Outstanding requests must complete first, because `sent` tracks the window's writes afterwards.
        if answered == asked.len() && window.sent.is_empty() {
            return self.compare_hashes(slot, window, hashable, out);
        }
        for leg in asked.without(window.sent).iter() {
            let waits = !self.copies.comparisons[slot as usize].has(leg);
            if waits && self.legs.get(leg).is_some_and(Leg::is_sendable) {
                self.copies.windows[slot as usize].sent.insert(leg);
                self.request_hashes(slot, leg, window, out);
            }
        }
    }

    /// Returns the targets that can be queried for hashes.
    fn hashable_targets(&self, slot: u32, window: Window) -> LegMask {
        let hashless = self.legs.mask(|l| l.hashless);
        self.copies.by_hash(window.targets).without(hashless).without(self.copies.comparisons[slot as usize].failed)
    }

    /// Returns the in-sync replica to compare with.
    fn hash_source(&mut self, slot: u32, window: Window) -> Option<LegId> {
        if let Some(source) = self.copies.comparisons[slot as usize].source {
            return Some(source);
        }
        let behind = self.behind_settled(window.lba, window.blocks);
        let unable = self.legs.mask(|l| l.hashless).or(self.copies.comparisons[slot as usize].failed);
        let source = self.legs.choose_source(false, behind.or(unable))?;
        self.copies.comparisons[slot as usize].source = Some(source);
        Some(source)
    }

    fn request_hashes(&mut self, slot: u32, leg: LegId, window: Window, out: &mut Vec<Action>) {
        let ids = self.record_sent(LegMask::of(leg), Owner::Hash { slot: CopySlot(slot) }, Op::Read, None);
        let Window { lba, blocks, .. } = window;
        out.push(Action::HashIo { leg, io: ids.on(leg), lba, blocks });
    }

    /// Copies the whole window to all targets, because no comparison is possible.
    fn copy_all(&mut self, slot: u32, out: &mut Vec<Action>) {
        let window = &mut self.copies.windows[slot as usize];
        if !window.sent.is_empty() {
            return; // Outstanding hash responses would be mistaken for write completions.
        }
        window.stage = Stage::Read;
        window.part = (0, window.blocks);
        window.need = window.targets;
        self.copies.comparisons[slot as usize].begin();
        self.step_copy(slot, out);
    }

    fn compare_hashes(&mut self, slot: u32, window: Window, hashable: LegMask, out: &mut Vec<Action>) {
        let hash_blocks = self.copies.hash_blocks;
        let hashes = window.blocks.div_ceil(hash_blocks) as usize;
        let equal = self.copies.comparisons[slot as usize].compare(hashes, window.targets.without(hashable));
        for (leg, same) in equal {
            let blocks = |i: usize| {
                let first = u32::try_from(i).unwrap_or(u32::MAX).saturating_mul(hash_blocks);
                u64::from(hash_blocks.min(window.blocks.saturating_sub(first)))
            };
            let blocks: u64 = same.iter().enumerate().filter(|(_, same)| **same).map(|(i, _)| blocks(i)).sum();
            self.copies.note_equal(leg, blocks);
            if blocks > 0 {
                // Matching blocks may exist only in the target's volatile cache, so they need a flush like copied ones.
                self.count_unflushed(leg);
            }
        }
        self.copies.windows[slot as usize].part = (0, 0);
        self.inject_unlocked_copy(slot);
        self.next_part(slot, out);
    }

    /// Records that a leg holds data that is not known to be durable and needs a flush.
    pub(crate) fn count_unflushed(&mut self, leg: LegId) {
        if let Some(leg) = self.legs.get_mut(leg) {
            leg.changes += 1;
        }
    }

    pub(crate) fn apply_hashes(&mut self, leg: LegId, io: IoId, data: Arc<[u8]>, out: &mut Vec<Action>) {
        let Some(entry) = self.io.take(io, leg) else { return };
        self.copies.arrived = Some(data);
        self.finish_io(leg, entry, Ok(()), out);
        self.copies.arrived = None;
    }

    pub(crate) fn hash_io_done(
        &mut self,
        CopySlot(slot): CopySlot,
        id: LegId,
        result: Result<(), LegError>,
        out: &mut Vec<Action>,
    ) {
        let arrived = self.copies.arrived.take();
        let hash_blocks = self.copies.hash_blocks.max(1);
        let Some(window) = self.copies.windows.get_mut(slot as usize) else { return };
        window.sent.remove(id);
        // An abandoned window is reused only after its last response, which would otherwise be attributed to the next
        // window.
        if window.stage == Stage::Draining && window.sent.is_empty() {
            window.stage = Stage::Free;
        }
        if window.stage != Stage::Hashing {
            return;
        }
        let bytes = window.blocks.div_ceil(hash_blocks) as usize * HASH_BYTES;
        let comparison = &mut self.copies.comparisons[slot as usize];
        let Some(leg) = self.legs.get_mut(id) else { return };
        match (result, arrived.filter(|data| data.len() == bytes)) {
            (Ok(()), Some(data)) => {
                self.copies.healed.hash_bytes += if leg.local { 0 } else { data.len() as u64 };
                comparison.answers.push((id, data));
            }
            (Err(LegError::Gone), _) => comparison.forget(id),
            (Err(error @ (LegError::Media | LegError::Unreadable | LegError::NoSpace)), _) => {
                if error == LegError::Unreadable && comparison.source == Some(id) {
                    self.scrub.want(window.lba, window.blocks);
                }
                comparison.forget(id);
                comparison.failed.insert(id);
            }
            _ => {
                comparison.forget(id);
                leg.hashless = true;
            }
        }
        self.step_copy(slot, out);
    }

    /// Injected bug (safe join, rule 10): lets hosts write between the comparison and the copy.
    fn inject_unlocked_copy(&mut self, slot: u32) {
        #[cfg(feature = "injected-bugs")]
        if self.options.bug == Some(crate::InjectedBug::Rule10CopiedUnlocked)
            && let Some(key) = self.copies.windows[slot as usize].lock.take()
        {
            self.release_lock(key);
        }
        let _ = slot;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rebuild::FREE;

    fn hashes(of: &[u8]) -> Arc<[u8]> {
        of.iter().flat_map(|h| [*h; HASH_BYTES]).collect()
    }

    fn parts(comparison: &HashComparison, window: &Window, hash_blocks: u32) -> Vec<((u32, u32), LegMask)> {
        let mut found: Vec<((u32, u32), LegMask)> = Vec::new();
        while let Some(part) = comparison.part(found.last().map_or(0, |((at, len), _)| at + len), window, hash_blocks) {
            found.push(part);
        }
        found
    }

    #[test]
    fn parts_are_runs_that_the_same_targets_lack() {
        let [source, one, two, blind] = [0, 1, 2, 3].map(LegId);
        let mask = |legs: &[LegId]| legs.iter().fold(LegMask::EMPTY, |m, l| m.or(LegMask::of(*l)));
        let mut comparison = HashComparison { source: Some(source), ..HashComparison::default() };
        comparison.answers =
            vec![(one, hashes(&[1, 9, 9, 4, 5])), (source, hashes(&[1, 2, 3, 4, 5])), (two, hashes(&[1, 2, 9, 9, 9]))];
        let equal = comparison.compare(5, LegMask::EMPTY);
        let count = |leg: LegId| equal.iter().find(|(l, _)| *l == leg).map(|(_, s)| s.iter().filter(|s| **s).count());
        assert_eq!((count(one), count(two), count(source)), (Some(3), Some(2), None));
        // The last hash covers three blocks only.
        let window = Window { blocks: 35, targets: mask(&[one, two]), ..FREE };
        let expected = vec![((8, 8), mask(&[one])), ((16, 8), mask(&[one, two])), ((24, 11), mask(&[two]))];
        assert_eq!(parts(&comparison, &window, 8), expected);
        // A dropped target needs no further parts.
        let rest = Window { targets: mask(&[one]), ..window };
        assert_eq!(parts(&comparison, &rest, 8), [((8, 16), mask(&[one]))]);
        // A target that returns no hashes receives the whole window.
        comparison.answers = vec![(source, hashes(&[1, 2])), (one, hashes(&[1, 2]))];
        comparison.compare(2, mask(&[blind]));
        let window = Window { blocks: 2, targets: mask(&[one, blind]), ..FREE };
        assert_eq!(parts(&comparison, &window, 1), [((0, 2), mask(&[blind]))]);
        // Without a comparison there is no part.
        comparison.begin();
        assert!(parts(&comparison, &window, 1).is_empty());
    }
}
