//! Advances the runs of a rebuild past the blocks that need no copy (hosts wait for what they touch, rule 36; ADR 81).
//!
//! A block is skipped if no target of its run has missed it (see [`super::missed`]), or if it is a hole on the targets
//! and on the connected sources (see [`super::holes`]). Skipping takes no range lock and is not throttled.
//!
//! *Invariants.* A skipped region is flushed before the target takes over its generation, like a copied one.

use std::ops::Range;

use super::missed::Scope;
use super::{Copies, Run};
use crate::events::Action;
use crate::mirror::Mirror;
use crate::mirror::legs::{Leg, LegMask};

impl Copies {
    fn scopes(&self, targets: LegMask) -> impl Iterator<Item = &Scope> {
        self.jobs.iter().filter(move |job| targets.contains(job.leg)).map(|job| &job.scope)
    }

    /// Whether all of `targets` are sent only the blocks that they missed.
    pub(super) fn copies_only_missed(&self, targets: LegMask) -> bool {
        self.scopes(targets).all(|scope| matches!(scope, Scope::Missed(_)))
    }

    /// Returns the first block that any of `targets` may lack, or the end of `blocks`.
    fn first_lacking(&self, targets: LegMask, blocks: Range<u64>) -> u64 {
        let first = |scope: &Scope| match scope {
            Scope::Missed(missed) => missed.first_present(blocks.clone()),
            Scope::Undecided | Scope::All => blocks.start,
        };
        self.scopes(targets).map(first).min().unwrap_or(blocks.start)
    }

    /// Returns the end of the longest prefix of `blocks` that one of `targets` may lack.
    pub(super) fn end_of_lacking(&self, targets: LegMask, blocks: Range<u64>) -> u64 {
        let end = |scope: &Scope| match scope {
            Scope::Missed(missed) => missed.first_absent(blocks.clone()),
            Scope::Undecided | Scope::All => blocks.end,
        };
        self.scopes(targets).map(end).max().unwrap_or(blocks.end)
    }
}

impl Mirror {
    /// Returns a run whose next block must be copied or compared. Returns `None` if there is none, or if the rebuild
    /// waits for a map of holes or for a flush.
    pub(super) fn next_run_to_copy(&mut self, out: &mut Vec<Action>) -> Option<usize> {
        let wanted = self.copied_to();
        loop {
            let run = self.choose_run(wanted)?;
            let Run { next, end, targets, .. } = self.copies.runs[run];
            let blocks = match self.copies.first_lacking(targets, next..end) - next {
                0 => self.common_hole(targets, next, out)?.min(end - next),
                unchanged => unchanged,
            };
            if blocks == 0 {
                return Some(run);
            }
            // The target may have these blocks, or their deallocation, only in its volatile cache.
            targets.iter().for_each(|leg| self.count_unflushed(leg));
            self.copies.healed.skipped += blocks * targets.len() as u64;
            let live = &mut self.copies.runs[run];
            live.next += blocks;
            live.skipped += blocks;
            if live.is_free() {
                self.report_run(run, out);
                self.copies.end_run(run);
            }
        }
    }

    fn common_hole(&mut self, targets: LegMask, lba: u64, out: &mut Vec<Action>) -> Option<u64> {
        let sources = self.legs.mask(Leg::is_source);
        if sources.is_empty() {
            return Some(0);
        }
        let legs = if injected!(self.options, Rule36HoleOfSourceSuffices) { sources } else { sources.or(targets) };
        self.hole_at(legs, lba, out)
    }
}
