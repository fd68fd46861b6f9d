//! Tests the [`Schedule`] and the facts of a load against a model of the source, the gate, the replicas and a host.

use std::ops::Range;

use addax_api::facts::{Binding, PartialRestore, UNIT_BYTES_MIN, VolumeFacts};
use engine_rpc::gate::{Demand, DemandKind};
use fastrand::Rng;

use super::ranges::Ranges;
use super::schedule::{Action, BlockFill, Class, Outcome, Schedule};

/// A unit has four blocks, and a block has two sectors. The last block is short.
const BLOCK: u64 = UNIT_BYTES_MIN / 4;
const SECTOR: u64 = BLOCK / 2;
const SECTORS: usize = 35;
const SIZE: u64 = SECTORS as u64 * SECTOR;

fn sectors(range: &Range<u64>) -> Range<usize> {
    (range.start / SECTOR) as usize..(range.end / SECTOR) as usize
}

fn range_of(demand: &Demand) -> Range<u64> {
    demand.offset..demand.offset + demand.length
}

#[derive(Clone, Copy, Default)]
struct GateState {
    is_readable: bool,
    is_writable: bool,
    is_failed: bool,
}

#[derive(Clone, Default)]
struct Sector {
    source: u32,
    /// The values on the replicas, starting with the durable one.
    stored: Vec<u32>,
    /// Number of values that were ever stored.
    writes: usize,
    gate: GateState,
    /// The values that a read may return, and those that it may also return after a power loss.
    allowed: Vec<u32>,
    unflushed: Vec<u32>,
    is_corrupt: bool,
    was_corrupt: bool,
    fetches: u32,
}

impl Sector {
    fn store(&mut self, value: u32) {
        self.stored.push(value);
        self.writes += 1;
    }

    /// Makes the first `writes` values durable.
    fn flush(&mut self, writes: usize) {
        let keep = (self.writes - writes + 1).min(self.stored.len());
        self.stored.drain(..self.stored.len() - keep);
    }
}

/// An action that has not been answered.
enum Step {
    Fetch(BlockFill),
    Write(BlockFill),
    Answer(BlockFill),
    Flush(Vec<usize>),
    /// The number of replicas that have the record already.
    Record(Vec<Range<u64>>, u64, usize),
    Announce(Vec<Range<u64>>, Vec<Range<u64>>, Vec<Range<u64>>),
}

#[derive(Default)]
struct World {
    rng: Rng,
    sectors: Vec<Sector>,
    replicas: [VolumeFacts; 2],
    schedule: Schedule,
    steps: Vec<Step>,
    /// The writes of an agent that has died.
    late: Vec<BlockFill>,
    /// The held I/O, and whether the loader has seen it.
    held: Vec<(Demand, bool)>,
    knows_holes: bool,
    is_unreachable: bool,
    was_abandoned: bool,
    next_value: u32,
    /// A defect that the model must detect.
    skips_flushes: bool,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut world = Self { rng: Rng::with_seed(seed), next_value: 1000, ..Self::default() };
        let holes = world.rng.u32(..) & world.rng.u32(..);
        for index in 0..SECTORS as u32 {
            let source = if holes >> (index / 2) & 1 == 1 { 0 } else { index + 1 };
            world.sectors.push(Sector { source, stored: vec![0], allowed: vec![source], ..Sector::default() });
        }
        world.replicas[0].begin_load("backup", "id", SIZE).unwrap();
        world.restart(0);
        world
    }

    /// Starts an agent with the facts of one replica, which it records on both before it releases anything.
    fn restart(&mut self, replica: usize) {
        let facts = self.replicas[replica].clone();
        let writes =
            self.steps.drain(..).filter_map(|step| if let Step::Write(fill) = step { Some(fill) } else { None });
        self.late.extend(writes);
        self.held.iter_mut().for_each(|(_, is_seen)| *is_seen = false);
        self.knows_holes = false;
        self.schedule = facts.loading.as_ref().map(|loading| Schedule::new(loading, BLOCK)).unwrap_or_default();
        let loaded =
            facts.loading.as_ref().map_or(std::iter::once(0..SIZE).collect(), |loading| loading.loaded_ranges());
        self.update_gate(&[], &loaded, &[]);
        self.replicas = [facts.clone(), facts];
    }

    fn fail_over(&mut self, loses_power: bool) {
        self.steps.clear();
        self.late.clear();
        for sector in &mut self.sectors {
            sector.gate = GateState::default();
            if loses_power {
                sector.stored = vec![sector.stored[self.rng.usize(..sector.stored.len())]];
                sector.allowed.append(&mut sector.unflushed);
            }
        }
        let replica = self.rng.usize(..2);
        self.restart(replica);
    }

    fn update_gate(&mut self, readable: &[Range<u64>], writable: &[Range<u64>], failed: &[Range<u64>]) {
        for index in readable.iter().chain(writable).flat_map(sectors) {
            self.sectors[index].gate.is_readable = true;
            self.sectors[index].gate.is_failed = false;
        }
        writable.iter().flat_map(sectors).for_each(|index| self.sectors[index].gate.is_writable = true);
        for index in failed.iter().flat_map(sectors) {
            self.sectors[index].gate.is_failed = !self.sectors[index].gate.is_writable;
        }
    }

    fn is_loading(&self) -> bool {
        self.replicas[1].loading.is_some()
    }

    /// Writes below the gate. Returns whether the gate has allowed it.
    fn write(&mut self, fill: &BlockFill) -> bool {
        let targets = &mut self.sectors[sectors(&fill.range)];
        let is_allowed = targets.iter().all(|sector| !sector.gate.is_writable);
        // Zeroes in the source are not written.
        for sector in targets.iter_mut().filter(|sector| is_allowed && (fill.is_zeroes || sector.source != 0)) {
            sector.store(if fill.is_zeroes { 0 } else { sector.source });
        }
        is_allowed
    }

    fn begin(&mut self, action: Action) {
        self.steps.push(match action {
            Action::Fill(fill) if fill.is_zeroes => Step::Write(fill),
            Action::Fill(fill) => Step::Fetch(fill),
            Action::Flush => Step::Flush(self.sectors.iter().map(|sector| sector.writes).collect()),
            Action::Record { ranges, missing_bytes, .. } => Step::Record(ranges, missing_bytes, 0),
            Action::Announce { readable, writable, failed } => Step::Announce(readable, writable, failed),
        });
    }

    /// Advances one action in progress by one step.
    fn advance(&mut self, has_faults: bool) {
        if self.steps.is_empty() {
            return;
        }
        match self.steps.swap_remove(self.rng.usize(..self.steps.len())) {
            Step::Fetch(fill) if self.is_unreachable => self.schedule.filled(&fill, Outcome::Unreachable),
            Step::Fetch(fill) if self.sectors[sectors(&fill.range).start].is_corrupt => {
                self.schedule.filled(&fill, Outcome::Bad);
            }
            Step::Fetch(fill) => {
                self.sectors[sectors(&fill.range).start].fetches += 1;
                self.steps.push(Step::Write(fill));
            }
            Step::Write(fill) => {
                assert!(self.write(&fill), "the schedule fills {:?}, which is writable", fill.range);
                self.steps.push(Step::Answer(fill));
            }
            Step::Answer(fill) => self.schedule.filled(&fill, Outcome::Written),
            Step::Flush(writes) => {
                if !self.skips_flushes {
                    self.sectors.iter_mut().zip(writes).for_each(|(sector, writes)| sector.flush(writes));
                }
                self.schedule.flushed();
            }
            Step::Record(..) if has_faults && self.rng.u8(..10) == 0 => self.schedule.recorded(false),
            Step::Record(ranges, missing, done @ ..2) => {
                self.replicas[done].commit_load(&ranges, missing);
                self.steps.push(Step::Record(ranges, missing, done + 1));
            }
            Step::Record(..) => self.schedule.recorded(true),
            Step::Announce(readable, writable, failed) => {
                self.update_gate(&readable, &writable, &failed);
                self.schedule.announced();
            }
        }
    }

    fn submit(&mut self) {
        let kind = [DemandKind::Read, DemandKind::Read, DemandKind::Write, DemandKind::Discard][self.rng.usize(..4)];
        let offset = self.rng.u64(..SECTORS as u64) * SECTOR;
        let length = (self.rng.u64(1..if kind == DemandKind::Discard { 12 } else { 4 }) * SECTOR).min(SIZE - offset);
        self.held.push((Demand { offset, length, kind }, false));
    }

    fn check(&self, index: usize) -> Result<(), String> {
        let sector = &self.sectors[index];
        let value = *sector.stored.last().unwrap();
        let is_discarding =
            self.held.iter().any(|(io, _)| io.kind == DemandKind::Discard && sectors(&range_of(io)).contains(&index));
        let may_be_zero = is_discarding || (self.was_abandoned && sector.allowed.contains(&sector.source));
        if sector.allowed.contains(&value) || (value == 0 && may_be_zero) {
            return Ok(());
        }
        Err(format!("sector {index} has {value} instead of one of {:?}", sector.allowed))
    }

    /// Completes the I/O that the gate no longer holds.
    fn release(&mut self) -> Result<(), String> {
        for position in (0..self.held.len()).rev() {
            let io = self.held[position].0;
            let range = sectors(&range_of(&io));
            let is_read = io.kind == DemandKind::Read;
            let passes = |index: &usize| {
                let gate = self.sectors[*index].gate;
                gate.is_writable || (is_read && gate.is_readable)
            };
            let blocked: Vec<usize> = range.clone().filter(|index| !passes(index)).collect();
            let failed =
                blocked.iter().find(|index| self.sectors[**index].gate.is_failed && io.kind != DemandKind::Discard);
            if let Some(index) = failed {
                // A corrupt block fails the reads of that block, and the writes to its unit.
                let scope = if is_read { 2 } else { 8 };
                if !self.sectors.iter().skip(index / scope * scope).take(scope).any(|sector| sector.was_corrupt) {
                    return Err(format!("{io:?} has failed at the intact sector {index}"));
                }
            } else if !blocked.is_empty() {
                continue;
            } else if is_read {
                range.into_iter().try_for_each(|index| self.check(index))?;
            } else {
                self.next_value += 1;
                let value = if io.kind == DemandKind::Write { self.next_value } else { 0 };
                for sector in &mut self.sectors[range] {
                    sector.store(value);
                    sector.unflushed.append(&mut sector.allowed);
                    sector.allowed.push(value);
                }
            }
            self.held.swap_remove(position);
        }
        Ok(())
    }

    fn fault(&mut self) {
        match self.rng.u8(..24) {
            // The agent's own copy of the facts is at least as new as that of any replica.
            0..4 => self.restart(0),
            4..6 => self.fail_over(false),
            6..10 => self.fail_over(true),
            10..13 => self.is_unreachable ^= true,
            13..17 => {
                let block = &mut self.sectors[self.rng.usize(..SECTORS) / 2 * 2];
                block.is_corrupt ^= true;
                block.was_corrupt = true;
            }
            17 if self.rng.u8(..4) == 0 => {
                self.replicas.iter_mut().for_each(VolumeFacts::abandon_load);
                self.was_abandoned = true;
                if self.is_loading() {
                    self.schedule.abandon();
                }
            }
            17..19 => {
                // API objects were rolled back, and ask for the same source or for another one.
                let mut facts = self.replicas[0].clone();
                assert!(
                    facts.begin_load("backup", "id", SIZE).is_ok() && facts.begin_load("backup", "new", SIZE).is_err()
                );
                assert!(facts.begin_restore(&Binding::default(), PartialRestore::default()).is_err());
                assert_eq!(facts, self.replicas[0]);
            }
            _ => {
                if let Some(fill) = self.late.pop() {
                    self.write(&fill);
                }
            }
        }
    }

    fn step(&mut self, has_host: bool, has_faults: bool, has_background: bool) -> Result<(), String> {
        match self.rng.u8(..32) {
            0..3 if has_host && self.held.len() < 6 => self.submit(),
            3 if has_host && self.rng.u8(..4) == 0 => {
                for sector in &mut self.sectors {
                    sector.flush(sector.writes);
                    sector.unflushed.clear();
                }
            }
            4 | 5 if has_faults => self.fault(),
            6..9 => self.schedule.tick(),
            9..13 if self.is_loading() => {
                for (io, _) in self.held.iter().filter(|(_, is_seen)| !is_seen) {
                    self.schedule.demand(io);
                }
                self.held.iter_mut().for_each(|(_, is_seen)| *is_seen = true);
            }
            13 if self.is_loading() && !self.knows_holes && !self.is_unreachable => self.list_holes(),
            14..16 if has_background => {
                if let Some(fill) = self.schedule.next_background() {
                    self.begin(Action::Fill(fill));
                }
            }
            _ => self.advance(has_faults),
        }
        while let Some(action) = self.schedule.next_action() {
            self.begin(action);
        }
        self.release()
    }

    fn list_holes(&mut self) {
        let data = (0..).zip(&self.sectors).filter(|(_, sector)| sector.source != 0);
        let extents: Vec<_> = data.map(|(index, _)| index * SECTOR..(index + 1) * SECTOR).collect();
        self.schedule.limit_to(&extents);
        self.knows_holes = true;
    }

    fn run_until(&mut self, has_background: bool, is_done: impl Fn(&Self) -> bool) -> Result<(), String> {
        for _ in 0..20_000 {
            if is_done(self) {
                return Ok(());
            }
            self.step(false, false, has_background)?;
        }
        Err(format!("no progress: {:?} are held by {:?}", self.held, self.schedule))
    }

    fn run(&mut self) -> Result<(), String> {
        for _ in 0..self.rng.u32(50..400) {
            self.step(true, true, true)?;
        }
        self.is_unreachable = false;
        self.sectors.iter_mut().for_each(|sector| sector.is_corrupt = false);
        self.run_until(true, |world| world.sectors.iter().all(|sector| sector.gate.is_writable))?;
        self.release()?;
        assert!(self.held.is_empty() && !self.is_loading());
        assert!(self.was_abandoned || self.replicas[1].loaded.as_ref().unwrap().missing_bytes == 0);
        (0..SECTORS).try_for_each(|index| self.check(index))?;
        self.fail_over(true);
        (0..SECTORS).try_for_each(|index| self.check(index))
    }
}

#[test]
fn rule_30_a_load_loses_no_flushed_write_and_shows_no_wrong_block() {
    for seed in 0..600 {
        assert_eq!(World::new(seed).run(), Ok(()), "seed {seed}");
    }
}

#[test]
fn the_model_detects_a_record_without_a_flush() {
    assert!((0..200).any(|seed| World { skips_flushes: true, ..World::new(seed) }.run().is_err()));
}

#[test]
fn demands_need_no_background_copy_and_each_block_with_data_is_fetched_once() {
    for seed in 0..200 {
        let mut world = World::new(seed);
        world.list_holes();
        (0..4).for_each(|_| world.submit());
        world.run_until(false, |world| world.held.is_empty()).unwrap();
        world.run_until(true, |world| !world.is_loading()).unwrap();
        assert!(world.sectors.iter().all(|sector| sector.fetches <= u32::from(sector.source != 0)), "seed {seed}");
    }
}

#[test]
fn a_discard_of_everything_completes_without_the_source() {
    let mut world = World { is_unreachable: true, ..World::new(1) };
    world.held.push((Demand { offset: 0, length: SIZE, kind: DemandKind::Discard }, false));
    world.run_until(true, |world| world.held.is_empty()).unwrap();
    assert_eq!(world.replicas[1].loaded.as_ref().unwrap().missing_bytes, 0);
}

#[test]
fn an_abandoned_source_counts_only_the_data_that_was_not_copied() {
    let mut world = World::new(1);
    world.sectors[2].source = 7;
    world.sectors[2].is_corrupt = true;
    world.run_until(true, |world| world.schedule.remaining_bytes() == BLOCK).unwrap();
    world.schedule.abandon();
    world.run_until(true, |world| !world.is_loading()).unwrap();
    assert_eq!(world.replicas[1].loaded.as_ref().unwrap().missing_bytes, BLOCK);
}

#[test]
fn a_source_is_exhausted_only_while_no_remaining_block_may_be_readable() {
    let mut schedule = World::new(1).schedule;
    for first in [Outcome::Bad, Outcome::Written] {
        let fill = schedule.next_background().unwrap();
        schedule.filled(&fill, first);
        while let Some(fill) = schedule.next_background() {
            assert!(!schedule.is_exhausted());
            schedule.filled(&fill, Outcome::Bad);
        }
        // The failed blocks become due again.
        (0..10).for_each(|_| schedule.tick());
        assert!(schedule.is_exhausted());
    }
}

#[test]
fn a_read_starts_while_the_background_copy_uses_all_its_slots() {
    let mut schedule = World::new(1).schedule;
    assert!(std::iter::from_fn(|| schedule.next_background()).count() > 1);
    schedule.demand(&Demand { offset: 9 * BLOCK + 512, length: 512, kind: DemandKind::Read });
    let fill = BlockFill { range: 9 * BLOCK..10 * BLOCK, class: Class::Read, is_zeroes: false };
    assert_eq!(schedule.next_action(), Some(Action::Fill(fill)));
}

#[test]
fn a_failing_commit_is_awaited_only_once_a_write_is_held_for_it_or_for_the_next_one() {
    fn retry(schedule: &mut Schedule) -> bool {
        loop {
            match schedule.next_action() {
                Some(Action::Record { is_awaited, .. }) => {
                    schedule.recorded(false);
                    return is_awaited;
                }
                Some(Action::Flush) => schedule.flushed(),
                Some(_) => {}
                None => schedule.tick(),
            }
        }
    }
    let demand = |unit, kind| Demand { offset: unit * UNIT_BYTES_MIN, length: 512, kind };
    for unit in [0, 1] {
        let mut schedule = World::new(1).schedule;
        // Unit 0 is in the failing commit, unit 1 waits for the next one, and unit 2 waits for the source.
        for holes in [1, 2] {
            schedule.limit_to(std::slice::from_ref(&(holes * UNIT_BYTES_MIN..SIZE)));
            assert!(!retry(&mut schedule));
        }
        schedule.demand(&demand(unit, DemandKind::Read));
        schedule.demand(&demand(2, DemandKind::Write));
        assert!(!retry(&mut schedule));
        schedule.demand(&demand(unit, DemandKind::Write));
        assert!(retry(&mut schedule), "unit {unit}");
    }
}

#[test]
fn ranges_match_a_set_of_bytes() {
    let mut rng = Rng::with_seed(1);
    let mut ranges = Ranges::default();
    let mut bytes = [false; 40];
    for _ in 0..2000 {
        let range = rng.u64(..40)..rng.u64(..40);
        let is_inserted = rng.bool();
        range.clone().for_each(|byte| bytes[byte as usize] = is_inserted);
        if is_inserted {
            ranges.insert(range)
        } else {
            ranges.remove(&range)
        }
        let query = rng.u64(..40)..rng.u64(..40);
        assert!(ranges.within(&query).flatten().eq(query.clone().filter(|byte| bytes[*byte as usize])));
        assert!(ranges.gaps(&query).into_iter().flatten().eq(query.filter(|byte| !bytes[*byte as usize])));
        assert!(ranges.iter().zip(ranges.iter().skip(1)).all(|(first, second)| first.end < second.start));
    }
}

#[test]
fn failed_blocks_are_retried_on_new_connections_until_one_reads_none_of_them() {
    let mut schedule = World::new(1).schedule;
    for (first, may_be_stale) in [(Outcome::Bad, true), (Outcome::Written, true), (Outcome::Bad, false)] {
        schedule.reconnected();
        assert!(!schedule.is_exhausted());
        let fill = schedule.next_background().unwrap();
        schedule.filled(&fill, first);
        while let Some(fill) = schedule.next_background() {
            schedule.filled(&fill, Outcome::Bad);
        }
        assert!(schedule.is_exhausted());
        assert_eq!(schedule.needs_reconnection(), may_be_stale);
    }
}

#[test]
fn the_blocks_after_a_run_of_refused_ones_are_copied_first() {
    let mut schedule = World::new(1).schedule;
    for _ in 0..SIZE.div_ceil(BLOCK) {
        assert!(!schedule.is_refused());
        schedule.tick();
        let fill = schedule.next_background().unwrap();
        schedule.filled(&fill, if fill.range.start < 15 * BLOCK { Outcome::Refused } else { Outcome::Written });
    }
    assert!(schedule.is_refused() && schedule.remaining_bytes() == 15 * BLOCK);
}

#[test]
fn each_failed_block_is_salvaged_once_and_only_its_bad_sectors_count_as_lost() {
    let mut world = World::new(1);
    for is_salvaged in [false, true, false] {
        world.schedule.reconnected();
        (0..10).for_each(|_| world.schedule.tick());
        while let Some(fill) = world.schedule.next_background() {
            assert_eq!(world.schedule.needs_salvage(&fill), is_salvaged);
            world.schedule.filled(&fill, Outcome::Bad);
        }
    }
    world.schedule.salvaged(&Ranges::from_iter([0..512, 1024..SIZE]));
    world.schedule.abandon();
    world.run_until(true, |world| !world.is_loading()).unwrap();
    assert_eq!(world.replicas[1].loaded.as_ref().unwrap().missing_bytes, 512);
}
