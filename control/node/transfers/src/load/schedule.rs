//! Decides what a loader fetches next, and when it flushes, records and releases it. Nothing here performs I/O.
//!
//! The source is divided into blocks, which are fetched, and into units of whole blocks, which the facts record.
//! ```text
//! block:  idle ──▶ busy ──▶ filled (readable)
//!           ▲        ├────▶ deferred (source unreachable) ─┐
//!           │        └────▶ failed (missing or corrupt) ───┤
//!           └──────────────────── timer ───────────────────┘
//! unit:   all blocks filled ──▶ flushed ──▶ recorded ──▶ writable
//! ```
//! *Invariants.*
//! - A unit is recorded only after a flush that began when all its blocks were filled, and is released only after that.
//! - A block is filled with zeroes only if a held discard covers all of it, or if the source is abandoned.
//! - Reads, writes, discards and the background copy have separate slots, so none of them waits for another.
//!
//! *Failures.* A schedule is dropped after any failure of the mirror. The next one starts from the facts.

use std::collections::VecDeque;
use std::ops::Range;

use addax_api::facts::Loading;
use engine_rpc::gate::{Demand, DemandKind};

use super::ranges::Ranges;

/// Maximum number of concurrent fills of each class.
const FILLS_MAX: usize = 4;
/// Maximum number of blocks that one fill zeroes.
const ZERO_BLOCKS_MAX: u64 = 64;
/// Number of ticks between the commits that no host waits for.
const COMMIT_TICKS: u64 = 5;
/// Number of ticks between the attempts to fetch a failed block.
const RETRY_TICKS: u64 = 10;
/// Number of failed blocks that are retried at once, rather than when the background copy reaches them.
const RETRY_BLOCKS_MAX: usize = 16;

/// The reason for a fill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Class {
    Read,
    Write,
    Discard,
    Background,
}

/// A request to write one block of the source, or zeroes, below the gate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BlockFill {
    pub range: Range<u64>,
    pub class: Class,
    pub is_zeroes: bool,
}

/// The result of a [`BlockFill`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Written,
    /// The source did not respond. I/O that needs the block keeps waiting.
    Unreachable,
    /// Like `Unreachable`, but the source responds to other requests.
    Refused,
    /// The block is missing or corrupt. I/O that needs it fails.
    Bad,
}

/// What the loader must do. Each action is answered with the method that it names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Answered with [`Schedule::filled`].
    Fill(BlockFill),
    /// Flushes the mirror. Answered with [`Schedule::flushed`].
    Flush,
    /// Records units in the facts. Answered with [`Schedule::recorded`]. `is_awaited` is set if a host's write is held for
    /// this commit or for the next one.
    Record { ranges: Vec<Range<u64>>, missing_bytes: u64, is_last: bool, is_awaited: bool },
    /// Updates the gate, in the order of the fields. Answered with [`Schedule::announced`].
    Announce { readable: Vec<Range<u64>>, writable: Vec<Range<u64>>, failed: Vec<Range<u64>> },
}

/// The stage of the one commit that can be in progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Idle,
    Flushing,
    Flushed,
    Recording,
    /// The record has failed, and is repeated at the next tick.
    Unrecorded,
}

/// Demanded blocks in the order of their first demand.
#[derive(Debug, Default)]
struct Queue {
    order: VecDeque<Range<u64>>,
    members: Ranges,
}

impl Queue {
    fn push(&mut self, range: Range<u64>) {
        self.order.extend(self.members.gaps(&range));
        self.members.insert(range);
    }

    /// Returns the offset of the first idle block, and drops the entries before it.
    fn first(&mut self, idle: &Ranges) -> Option<u64> {
        loop {
            if let Some(part) = idle.within(self.order.front()?).next() {
                return Some(part.start);
            }
            self.order.pop_front();
        }
    }
}

/// The state of a load on one mirror. All ranges are in bytes, and consist of whole blocks.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    size: u64,
    block_bytes: u64,
    unit_bytes: u64,
    /// The blocks that are not filled. The next five sets and the queues are subsets of it.
    unfilled: Ranges,
    idle: Ranges,
    busy: Ranges,
    deferred: Ranges,
    /// A failed block stays in this set while it is retried.
    failed: Ranges,
    /// The blocks that need zeroes instead of the source.
    discarded: Ranges,
    reads: Queue,
    writes: Queue,
    /// The blocks that have failed since a failed block was last read. The others may have been repaired with that one.
    unrepaired: Ranges,
    /// Whether the source was opened again when only failed blocks remained, and no block has been read since.
    is_rechecking: bool,
    /// The blocks that the source has refused since it last served a refused block.
    refused: Ranges,
    /// The readable sectors of failed blocks, which the replicas have already.
    salvaged: Ranges,
    /// The blocks that get zeroes because the source is abandoned.
    missing: Ranges,
    is_abandoned: bool,
    /// Number of running fills, by class.
    running: [usize; 4],
    /// Where the background copy continues.
    cursor: u64,
    /// Whether the background copy waits for the next tick, because the source is unreachable.
    is_paused: bool,
    ticks: u64,
    /// The units that a host waits to write to.
    awaited: Ranges,
    /// The filled units that the next commit covers.
    complete: Ranges,
    is_commit_due: bool,
    stage: Stage,
    /// The units of the commit in progress.
    batch: Vec<Range<u64>>,
    /// The changes that the gate has not been told yet.
    to_read: Ranges,
    to_write: Ranges,
    to_fail: Ranges,
    is_announcing: bool,
}

impl Schedule {
    /// Continues a load from its facts. `block_bytes` must divide the size of a unit.
    pub fn new(loading: &Loading, block_bytes: u64) -> Self {
        let size = loading.size_bytes;
        let unfilled = Ranges::from_iter(Ranges::from_iter(loading.loaded_ranges()).gaps(&(0..size)));
        let idle = unfilled.clone();
        let mut schedule =
            Self { size, block_bytes, unit_bytes: loading.unit_bytes(), unfilled, idle, ..Self::default() };
        if loading.abandoned {
            schedule.abandon();
        }
        schedule
    }

    /// Takes note of the ranges that must be copied. The volume has the source's contents everywhere else.
    pub fn limit_to(&mut self, extents: &[Range<u64>]) {
        let data: Ranges = extents.iter().map(|extent| self.widen(extent, self.block_bytes)).collect();
        for hole in data.gaps(&(0..self.size)) {
            let parts: Vec<_> = self.unfilled.within(&hole).flat_map(|part| self.busy.gaps(&part)).collect();
            for part in parts {
                // Other holes are announced on demand, which bounds the number of ranges in the gate.
                self.to_read.extend(self.reads.members.within(&part));
                self.missing.remove(&part);
                self.mark_filled(&part);
            }
        }
        self.is_commit_due = true;
    }

    /// Takes note of a held I/O.
    pub fn demand(&mut self, demand: &Demand) {
        let range = demand.offset..demand.offset.saturating_add(demand.length).min(self.size);
        if demand.kind == DemandKind::Read {
            let blocks = self.widen(&range, self.block_bytes);
            self.to_read.extend(self.unfilled.gaps(&blocks));
            return self.unfilled.within(&blocks).for_each(|part| self.reads.push(part));
        }
        let mut covered = 0..0;
        if demand.kind == DemandKind::Discard {
            let end = if range.end == self.size { range.end } else { range.end - range.end % self.block_bytes };
            covered = range.start.next_multiple_of(self.block_bytes)..end;
            self.discard(&covered);
        }
        let units = self.widen(&range, self.unit_bytes);
        for needed in Ranges::from_iter([covered]).gaps(&units) {
            self.unfilled.within(&needed).for_each(|part| self.writes.push(part));
        }
        self.awaited.insert(units);
    }

    /// Gives the source up, so that all remaining blocks are filled with zeroes.
    pub fn abandon(&mut self) {
        if !std::mem::replace(&mut self.is_abandoned, true) {
            self.missing = self.unfilled.iter().flat_map(|range| self.discarded.gaps(&range)).collect();
            self.salvaged.iter().for_each(|range| self.missing.remove(&range));
            self.discard(&(0..self.size));
        }
    }

    /// Advances the timers by about a second.
    pub fn tick(&mut self) {
        self.ticks += 1;
        self.retry();
        self.is_commit_due |= self.ticks.is_multiple_of(COMMIT_TICKS);
        if self.stage == Stage::Unrecorded {
            self.stage = Stage::Flushed;
        }
        if self.ticks.is_multiple_of(RETRY_TICKS) {
            let waiting = self.failed.iter().flat_map(|range| self.busy.gaps(&range));
            self.idle.extend(waiting);
            let first = self.failed.iter().flat_map(|range| range.step_by(self.block_bytes as usize));
            let first: Vec<_> = first.take(RETRY_BLOCKS_MAX).map(|start| self.block_at(start)).collect();
            self.writes.order.extend(first);
        }
    }

    /// Retries the blocks for which the source was unreachable.
    pub fn retry(&mut self) {
        self.is_paused = false;
        for range in self.deferred.take() {
            for queue in [&mut self.reads, &mut self.writes] {
                queue.order.extend(queue.members.within(&range));
            }
            self.idle.insert(range);
        }
    }

    /// Takes note of a new connection to the source, which may read the blocks on which a stale one has failed.
    pub fn reconnected(&mut self) {
        self.retry();
        if self.needs_reconnection() {
            self.is_rechecking = true;
            self.unrepaired = Ranges::default();
            let waiting = self.failed.iter().flat_map(|range| self.busy.gaps(&range));
            self.idle.extend(waiting);
        }
    }

    /// Whether all remaining blocks have failed, but not yet on a new connection.
    pub fn needs_reconnection(&self) -> bool {
        !self.is_rechecking && self.is_exhausted()
    }

    /// Whether a fill is the last attempt before its block counts as exhausted. If it fails, it saves the readable sectors.
    pub fn needs_salvage(&self, fill: &BlockFill) -> bool {
        self.is_rechecking && !self.unrepaired.overlaps(&fill.range)
    }

    /// Takes note of the sectors that such a fill has made durable.
    pub fn salvaged(&mut self, sectors: &Ranges) {
        self.salvaged.extend(sectors.iter());
    }

    /// Returns the next action, except for the background copy.
    pub fn next_action(&mut self) -> Option<Action> {
        self.next_announcement().or_else(|| self.next_commit()).or_else(|| self.next_fill().map(Action::Fill))
    }

    /// Whether [`Self::next_background`] would return a fill.
    pub fn has_background(&self) -> bool {
        let has_demands = self.running[Class::Read as usize] + self.running[Class::Write as usize] > 0;
        let slots = if has_demands { 1 } else { FILLS_MAX };
        !self.is_paused
            && !self.is_abandoned
            && !self.idle.is_empty()
            && self.running[Class::Background as usize] < slots
    }

    /// Returns the next fill of the background copy, whose rate the caller limits.
    pub fn next_background(&mut self) -> Option<BlockFill> {
        if !self.has_background() {
            return None;
        }
        let next = self.idle.within(&(self.cursor..self.size)).next().or_else(|| self.idle.iter().next())?;
        let block = self.block_at(next.start);
        self.cursor = block.end;
        Some(self.start(block, Class::Background))
    }

    pub fn filled(&mut self, fill: &BlockFill, outcome: Outcome) {
        let range = &fill.range;
        self.running[fill.class as usize] -= 1;
        self.busy.remove(range);
        match outcome {
            Outcome::Written => {
                if !fill.is_zeroes {
                    self.missing.remove(range);
                    self.is_rechecking = false;
                    if self.refused.overlaps(range) {
                        self.refused = Ranges::default();
                    }
                    if self.unrepaired.overlaps(range) {
                        self.unrepaired = Ranges::default();
                    }
                }
                self.to_read.insert(range.clone());
                self.mark_filled(range);
            }
            _ if self.discarded.overlaps(range) => self.idle.insert(range.clone()),
            Outcome::Unreachable | Outcome::Refused => {
                if outcome == Outcome::Refused {
                    self.refused.insert(range.clone());
                }
                self.deferred.insert(range.clone());
                self.is_paused = true;
            }
            Outcome::Bad => {
                self.reads.members.remove(range);
                self.writes.members.remove(range);
                self.failed.insert(range.clone());
                self.unrepaired.insert(range.clone());
                self.to_fail.insert(range.clone());
                self.fail_stuck_units(range);
            }
        }
    }

    pub fn flushed(&mut self) {
        self.stage = Stage::Flushed;
    }

    /// `is_durable` is false if the outcome is unknown.
    pub fn recorded(&mut self, is_durable: bool) {
        self.stage = if is_durable { Stage::Idle } else { Stage::Unrecorded };
        if is_durable {
            for range in std::mem::take(&mut self.batch) {
                self.awaited.remove(&range);
                self.to_write.insert(range);
            }
        }
    }

    pub fn announced(&mut self) {
        self.is_announcing = false;
    }

    /// Returns the number of bytes that are not filled.
    pub fn remaining_bytes(&self) -> u64 {
        self.unfilled.bytes()
    }

    /// Whether blocks remain, and all of them are missing or corrupt in the source.
    pub fn is_exhausted(&self) -> bool {
        !self.unfilled.is_empty() && self.unfilled.iter().all(|range| self.unrepaired.gaps(&range).is_empty())
    }

    /// Whether the source has refused some of the remaining blocks, and the others are missing or corrupt.
    pub fn is_refused(&self) -> bool {
        let mut others = self.unfilled.iter().flat_map(|range| self.unrepaired.gaps(&range)).peekable();
        others.peek().is_some() && others.all(|range| self.refused.gaps(&range).is_empty())
    }

    /// Returns the units that have a missing or corrupt block. Writes fail in the whole unit.
    pub fn failed(&self) -> impl Iterator<Item = Range<u64>> {
        let units: Ranges = self.failed.iter().map(|range| self.widen(&range, self.unit_bytes)).collect();
        units.iter().collect::<Vec<_>>().into_iter()
    }

    fn next_announcement(&mut self) -> Option<Action> {
        if self.is_announcing || [&self.to_read, &self.to_write, &self.to_fail].iter().all(|set| set.is_empty()) {
            return None;
        }
        self.is_announcing = true;
        Some(Action::Announce {
            readable: self.to_read.take(),
            writable: self.to_write.take(),
            failed: self.to_fail.take(),
        })
    }

    fn next_commit(&mut self) -> Option<Action> {
        match self.stage {
            Stage::Idle if !self.complete.is_empty() => {
                if !(self.is_commit_due || self.unfilled.is_empty() || self.is_commit_awaited()) {
                    return None;
                }
                self.is_commit_due = false;
                self.batch = self.complete.take();
                self.stage = Stage::Flushing;
                Some(Action::Flush)
            }
            Stage::Flushed => {
                self.stage = Stage::Recording;
                let missing = self.batch.iter().flat_map(|range| self.missing.within(range));
                let missing_bytes = missing.map(|part| part.end - part.start).sum();
                let is_last = self.unfilled.is_empty() && self.complete.is_empty();
                let is_awaited = self.is_commit_awaited();
                Some(Action::Record { ranges: self.batch.clone(), missing_bytes, is_last, is_awaited })
            }
            _ => None,
        }
    }

    /// Whether a host waits to write to a unit that lacks only its commit.
    fn is_commit_awaited(&self) -> bool {
        self.batch.iter().any(|units| self.awaited.overlaps(units))
            || self.awaited.iter().any(|units| self.complete.overlaps(&units))
    }

    fn next_fill(&mut self) -> Option<BlockFill> {
        let has_slot = self.running.map(|running| running < FILLS_MAX);
        if has_slot[Class::Read as usize]
            && let Some(start) = self.reads.first(&self.idle)
        {
            return Some(self.start(self.block_at(start), Class::Read));
        }
        if has_slot[Class::Write as usize]
            && let Some(start) = self.writes.first(&self.idle)
        {
            return Some(self.start(self.block_at(start), Class::Write));
        }
        if !has_slot[Class::Discard as usize] {
            return None;
        }
        let run = self.discarded.iter().find_map(|range| self.idle.within(&range).next())?;
        Some(self.start(run.start..run.end.min(run.start + ZERO_BLOCKS_MAX * self.block_bytes), Class::Discard))
    }

    fn start(&mut self, range: Range<u64>, class: Class) -> BlockFill {
        self.running[class as usize] += 1;
        self.idle.remove(&range);
        // The retry of a failed block can find it deferred.
        self.deferred.remove(&range);
        self.busy.insert(range.clone());
        BlockFill { is_zeroes: self.discarded.overlaps(&range), range, class }
    }

    fn discard(&mut self, blocks: &Range<u64>) {
        for part in self.unfilled.within(blocks) {
            self.idle.extend(self.busy.gaps(&part));
            self.deferred.remove(&part);
            self.discarded.insert(part);
        }
    }

    /// Marks blocks as filled. All of them must be unfilled.
    fn mark_filled(&mut self, range: &Range<u64>) {
        let units = self.widen(range, self.unit_bytes);
        let had_failed = self.failed.overlaps(&units);
        let sets = [&mut self.unfilled, &mut self.idle, &mut self.deferred, &mut self.failed, &mut self.discarded];
        for set in sets.into_iter().chain([&mut self.reads.members, &mut self.writes.members]) {
            set.remove(range);
        }
        let incomplete: Ranges = self.unfilled.within(&units).map(|part| self.widen(&part, self.unit_bytes)).collect();
        let complete = incomplete.gaps(&units);
        if had_failed {
            // Writes to the other blocks of a repaired unit must no longer fail.
            self.to_fail.remove(range);
            complete.iter().for_each(|unit| self.to_fail.remove(unit));
            self.to_read.extend(self.unfilled.gaps(&units));
            self.fail_stuck_units(range);
        }
        self.complete.extend(complete);
    }

    /// Fails the writes to the units at both ends of a range if they lack only failed blocks. Doing so earlier would fail
    /// the reads of their intact blocks.
    fn fail_stuck_units(&mut self, range: &Range<u64>) {
        for offset in [range.start, range.end - 1] {
            let unit = self.widen(&(offset..offset + 1), self.unit_bytes);
            if self.failed.overlaps(&unit) && self.unfilled.within(&unit).all(|part| self.failed.gaps(&part).is_empty())
            {
                self.to_read.extend(self.unfilled.gaps(&unit));
                self.to_fail.insert(unit);
            }
        }
    }

    fn block_at(&self, start: u64) -> Range<u64> {
        start..self.size.min(start + self.block_bytes)
    }

    /// Widens a range to multiples of `step`, within the source.
    fn widen(&self, range: &Range<u64>, step: u64) -> Range<u64> {
        range.start - range.start % step..range.end.min(self.size).next_multiple_of(step).min(self.size)
    }
}
