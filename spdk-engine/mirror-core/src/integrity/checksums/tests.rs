//! Tests of the checksum table against a model with one array for the volume and one for the on-disk pages.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::format::decode_page;
use crate::membership::record::Epoch;

const BLOCKS: u64 = 64;
const UNIT: u32 = 2;
const REGION: u64 = 8;
const ZERO: u32 = 77;

/// An operation of the model.
#[derive(Debug, Clone)]
enum Step {
    Write(u64, u32, u32),
    Zero(u64, u32),
    Fail(u64, u32),
    Read(u64, u32),
    Cool(u32),
    /// The engine crashes, and the next one has only the on-disk state.
    Crash,
}

fn range() -> impl Strategy<Value = (u64, u32)> {
    (0..BLOCKS).prop_flat_map(|lba| (Just(lba), 1..=u32::try_from(BLOCKS - lba).unwrap().min(20)))
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (range(), 100u32..1000).prop_map(|((lba, blocks), value)| Step::Write(lba, blocks, value)),
        1 => range().prop_map(|(lba, blocks)| Step::Zero(lba, blocks)),
        1 => range().prop_map(|(lba, blocks)| Step::Fail(lba, blocks)),
        4 => range().prop_map(|(lba, blocks)| Step::Read(lba, blocks)),
        3 => (0..u32::try_from(BLOCKS / REGION).unwrap()).prop_map(Step::Cool),
        1 => Just(Step::Crash),
    ]
}

struct World {
    geometry: Geometry,
    sums: Sums,
    /// Content of each block.
    blocks: Vec<u32>,
    known: Vec<bool>,
    live: Vec<bool>,
    stamps: Vec<Stamp>,
    disk: BTreeMap<u32, Vec<u8>>,
    epoch: u64,
}

fn sums(geometry: &Geometry) -> Sums {
    Sums::new(geometry, SumOptions { kept: true, blocks: UNIT, zero: ZERO, cached_regions: 2 }, 5).unwrap()
}

/// Returns a model checksum that covers two blocks.
fn sum(blocks: &[u32]) -> u32 {
    if blocks.iter().all(|b| *b == 0) { ZERO } else { blocks.iter().fold(7, |all, b| all * 1009 + b) }
}

impl World {
    fn new() -> Self {
        let geometry = Geometry::new(BLOCKS, REGION).unwrap();
        let regions = geometry.regions() as usize;
        Self {
            sums: sums(&geometry),
            geometry,
            blocks: vec![0; BLOCKS as usize],
            known: vec![false; BLOCKS as usize],
            live: vec![false; regions],
            stamps: vec![Stamp::new(Epoch(1), 0); regions],
            disk: BTreeMap::new(),
            epoch: 2,
        }
    }

    fn heat(&mut self, lba: u64, blocks: u32) {
        let (first, last) = self.geometry.regions_of(lba, blocks);
        for region in first..=last {
            let now = Stamp::new(Epoch(self.epoch), 0);
            let before = std::mem::replace(&mut self.stamps[region as usize], now);
            if !std::mem::replace(&mut self.live[region as usize], true) {
                self.sums.heat(region, before, now);
            }
        }
    }

    /// Loads requested pages, as the mirror does.
    fn load(&mut self, region: u32) {
        self.sums.want(region, self.stamps[region as usize]);
        while let Some(region) = self.sums.next_wanted() {
            let id = self.sums.base(region).unwrap();
            let page = self.disk.get(&region).and_then(|page| decode_page(&self.sums.area, id, page));
            self.sums.merge(region, page);
        }
    }

    fn cool(&mut self, region: u32) {
        if std::mem::take(&mut self.live[region as usize]) {
            self.load(region);
            match self.sums.encode(region, self.stamps[region as usize]) {
                Some(page) => {
                    self.disk.insert(region, page);
                    self.sums.paged(region);
                }
                None => self.unknown(region),
            }
            self.sums.cool(region);
        }
    }

    /// Allows the checksums of a region to be unknown.
    fn unknown(&mut self, region: u32) {
        let (from, to) = self.geometry.range_of(region);
        self.known[from as usize..to as usize].fill(false);
    }

    fn set(&mut self, (lba, blocks): (u64, u32), value: Option<u32>) {
        self.heat(lba, blocks);
        let unit = u64::from(UNIT);
        for at in lba..lba + u64::from(blocks) {
            self.blocks[at as usize] = value.unwrap_or(3);
            let start = at / unit * unit;
            let whole = start >= lba && start + unit <= lba + u64::from(blocks);
            self.known[start as usize..(start + unit) as usize].fill(whole && value.is_some());
        }
    }

    fn held(&self, (lba, blocks): (u64, u32)) -> (Vec<u32>, Vec<bool>) {
        let unit = u64::from(UNIT);
        let whole = (lba.div_ceil(unit)..(lba + u64::from(blocks)) / unit).map(|at| (at * unit) as usize);
        let of = |at: usize| (sum(&self.blocks[at..at + UNIT as usize]), self.known[at]);
        whole.map(of).unzip()
    }

    fn step(&mut self, step: Step) -> Result<(), TestCaseError> {
        match step {
            Step::Write(lba, blocks, value) => {
                self.set((lba, blocks), Some(value));
                let held = self.held((lba, blocks)).0;
                self.sums.note(lba, blocks, &held);
            }
            Step::Zero(lba, blocks) => {
                self.set((lba, blocks), Some(0));
                self.sums.fill(lba, blocks, true);
            }
            Step::Fail(lba, blocks) => {
                self.set((lba, blocks), None);
                self.sums.fill(lba, blocks, false);
            }
            Step::Read(lba, blocks) => {
                let (mut held, known) = self.held((lba, blocks));
                let (first, last) = self.geometry.regions_of(lba, blocks);
                if self.sums.check(lba, blocks, &held) == Check::Unread {
                    (first..=last).for_each(|region| self.load(region));
                }
                if (first..=last).all(|region| self.sums.is_read(region)) {
                    prop_assert_eq!(self.sums.check(lba, blocks, &held), Check::Fine, "what is right passes");
                    for (at, _) in known.iter().enumerate().filter(|(_, known)| **known) {
                        held[at] += 1;
                        prop_assert_eq!(self.sums.check(lba, blocks, &held), Check::Wrong, "rot at {}", at);
                        held[at] -= 1;
                    }
                }
            }
            Step::Cool(region) => self.cool(region),
            Step::Crash => {
                self.epoch += 1;
                self.sums = sums(&self.geometry);
                for region in 0..self.geometry.regions() {
                    if std::mem::take(&mut self.live[region as usize]) {
                        // The bit was set, so the region gets a new generation and is resynchronized.
                        self.stamps[region as usize] = Stamp::new(Epoch(self.epoch), 0);
                        self.unknown(region);
                    }
                }
            }
        }
        Ok(())
    }
}

proptest! {
    #[test]
    fn known_checksums_accept_correct_and_reject_corrupt_data(
        steps in proptest::collection::vec(step(), 1..80),
    ) {
        let mut world = World::new();
        for step in steps {
            world.step(step)?;
        }
    }
}

#[test]
fn eviction_keeps_active_and_recently_used_pages() {
    let geometry = Geometry::new(BLOCKS, REGION).unwrap();
    let mut sums = sums(&geometry);
    let stamp = Stamp::new(Epoch(1), 0);
    (0..4).for_each(|region| sums.heat(region, stamp, stamp));
    for region in 4..8 {
        sums.want(region, stamp);
        assert_eq!(sums.next_wanted(), Some(region));
        sums.merge(region, None);
    }
    sums.want(0, stamp);
    assert_eq!((0..8).filter(|r| sums.page(*r).is_some()).count(), 6);
    assert!((0..4).all(|r| sums.page(r).is_some()) && sums.cold == 2);
}
