//! In-memory region generations, which record when each region was last changed (delta rebuild, rule 9).
//!
//! A replica that was absent holds the generations from the time when it left. A region whose generation differs from
//! that of the in-sync replicas was changed without it. The current generation advances:
//! - with every engine, because it includes the epoch;
//! - whenever the in-sync set or the rebuilding set changes, or a replica stops receiving writes. All regions in which
//!   replicas may differ then get the new generation before acknowledgements resume.
//!
//! A region gets the current generation in the same durable step that sets its bit. A generation is therefore written
//! once per region and engine, and writes to active regions cost nothing.
//!
//! *Why the configuration number `k` cannot serve as the generation.* It does not show precisely when a replica
//! received writes. A replica in `R` that is disconnected at open misses writes although no set has changed. A failed
//! rebuild target misses writes until its membership update commits, which may take as long as the membership store is
//! unavailable. A membership store that was restored from a backup also reuses numbers.
//!
//! *After an unclean shutdown*, in-sync replicas may hold different generations for a region whose update was in
//! flight. Data is sent only after the bit and the generation are durable on all replicas. So either the region's data
//! is unchanged, or its bit is set and the next engine assigns a new generation. Any of the values is correct, and the
//! highest is used.
//!
//! *Invariants.* Each block of generations has a version, which increases with every change. Generations never
//! decrease.
//!
//! *Failures.* A region whose generation cannot be read from any in-sync replica is treated as changed and gets the
//! current generation.

use crate::format::{Geometry, RegionBits, STAMPS_PER_BLOCK, Stamp};
use crate::membership::record::Epoch;

/// The region generations shared by all in-sync replicas. See the module documentation.
#[derive(Debug)]
pub(crate) struct Stamps {
    values: Vec<Stamp>,
    /// Regions whose generation has been read or assigned. Unused once `known` is set.
    seen: RegionBits,
    /// All reachable in-sync replicas have been read.
    known: bool,
    epoch: Epoch,
    change: u32,
    /// Version of each block; the first is 1.
    versions: Vec<u64>,
    clock: u64,
    /// Changed blocks that have not been queued for the legs yet.
    changed: RegionBits,
    /// Version that must be durable before acknowledgements resume.
    floor: u64,
    /// Injected bug (monotonic configuration, rule 8): uses configuration numbers as generations.
    pub(crate) by_number: Option<u32>,
    /// Injected bug (rule 9): regions that may differ keep their generations when the record changes.
    pub(crate) keeps_dirty: bool,
}

impl Stamps {
    /// Creates the table for an engine of `epoch`. The generations are unknown until the replicas have been read.
    pub(crate) fn new(geometry: &Geometry, epoch: Epoch) -> Self {
        let regions = geometry.regions();
        let blocks = geometry.stamps_blocks();
        Self {
            values: vec![Stamp::default(); regions as usize],
            seen: RegionBits::empty(regions),
            known: false,
            epoch,
            change: 0,
            versions: vec![1; blocks as usize],
            clock: 1,
            changed: RegionBits::empty(blocks),
            floor: 1,
            by_number: None,
            keeps_dirty: false,
        }
    }

    /// Skips the generations that earlier mirrors of the same epoch may have used (a majority keeps serving, rule 33).
    /// A replica that is absent now may hold one that no in-sync replica has, so the stored generations cannot tell
    /// where to continue.
    pub(crate) fn skip_reopens(&mut self, reopens: u8) {
        self.change = u32::from(reopens) << (u32::BITS - u8::BITS);
    }

    /// Continues the generations of `earlier` in a new layout.
    pub(crate) fn continue_after(&mut self, earlier: &Self) {
        self.change = earlier.change;
    }

    /// Returns the current generation.
    fn now(&self) -> Stamp {
        match self.by_number {
            Some(number) => Stamp::new(Epoch(0), number),
            None => Stamp::new(self.epoch, self.change),
        }
    }

    pub(crate) fn get(&self, region: u32) -> Stamp {
        self.values.get(region as usize).copied().unwrap_or(Stamp::UNKNOWN)
    }

    /// Whether a region has the current generation or a later one.
    pub(crate) fn is_current(&self, region: u32) -> bool {
        self.get(region) >= self.now()
    }

    pub(crate) fn is_known(&self) -> bool {
        self.known
    }

    pub(crate) fn blocks(&self) -> u32 {
        u32::try_from(self.versions.len()).unwrap_or(u32::MAX)
    }

    /// The version of a block.
    pub(crate) fn version(&self, block: u32) -> u64 {
        self.versions.get(block as usize).copied().unwrap_or(0)
    }

    /// The version of the block of a region.
    pub(crate) fn version_of(&self, region: u32) -> u64 {
        self.version(region / STAMPS_PER_BLOCK)
    }

    /// Returns the version of a block that a leg must have before acknowledgements resume.
    pub(crate) fn floor_of(&self, block: u32) -> u64 {
        self.version(block).min(self.floor)
    }

    /// Returns the latest version of any block.
    pub(crate) fn clock(&self) -> u64 {
        self.clock
    }

    fn touch(&mut self, region: u32) {
        let block = region / STAMPS_PER_BLOCK;
        self.clock += 1;
        if let Some(version) = self.versions.get_mut(block as usize) {
            *version = self.clock;
            self.changed.insert(block);
        }
    }

    /// Assigns the current generation to a region.
    pub(crate) fn stamp(&mut self, region: u32) {
        let now = self.now();
        let Some(value) = self.values.get_mut(region as usize).filter(|v| **v != now) else {
            return self.seen.insert(region);
        };
        *value = now;
        self.seen.insert(region);
        self.touch(region);
    }

    /// Starts a new generation and assigns it to the regions in `dirty`. Called when the record or the set of written
    /// legs changes.
    pub(crate) fn advance(&mut self, number: u64, dirty: &RegionBits) {
        self.change = self.change.saturating_add(1);
        if let Some(by_number) = &mut self.by_number {
            *by_number = u32::try_from(number).unwrap_or(u32::MAX);
        }
        if !self.keeps_dirty {
            dirty.iter().for_each(|region| self.stamp(region));
        }
        // Set last, so that acknowledgements also wait for the blocks changed above.
        self.floor = self.clock;
    }

    /// Merges the generations of an in-sync replica, keeping the higher value.
    pub(crate) fn merge(&mut self, held: &[Stamp]) {
        for (region, stamp) in (0u32..).zip(held).filter(|(_, s)| **s != Stamp::UNKNOWN) {
            self.seen.insert(region);
            let Some(value) = self.values.get_mut(region as usize).filter(|v| **v < *stamp) else { continue };
            *value = *stamp;
            self.touch(region);
        }
    }

    /// Marks the generations as known after all reachable in-sync replicas have been read. Regions without a readable
    /// generation count as changed.
    pub(crate) fn become_known(&mut self) {
        for region in 0..self.seen.len() {
            if !self.seen.contains(region) {
                self.stamp(region);
            }
        }
        self.known = true;
    }

    /// Takes the next changed block to queue for the legs.
    pub(crate) fn next_changed(&mut self) -> Option<u32> {
        let block = self.changed.next(0)?;
        self.changed.remove(block);
        Some(block)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamps(epoch: u64) -> Stamps {
        Stamps::new(&Geometry::new(64, 4).unwrap(), Epoch(epoch))
    }

    fn of(region: u32) -> RegionBits {
        let mut bits = RegionBits::empty(16);
        bits.insert(region);
        bits
    }

    #[test]
    fn rule_09_a_region_is_stamped_once_for_each_engine_and_change() {
        let mut s = stamps(3);
        s.stamp(5);
        let first = s.get(5);
        let version = s.version_of(5);
        s.stamp(5);
        assert_eq!((s.get(5), s.version_of(5)), (first, version), "hot regions cost nothing");
        s.advance(8, &of(5));
        assert!(s.get(5) > first && s.version_of(5) > version);
        assert_eq!(s.floor_of(0), s.version(0), "acknowledgements wait for it");
        let floor = s.floor_of(0);
        s.stamp(6);
        assert_eq!((s.get(6), s.floor_of(0)), (s.get(5), floor), "but not for what comes later");
    }

    #[test]
    fn rule_09_highest_generation_wins_and_unknown_regions_count_as_changed() {
        let mut s = stamps(3);
        s.stamp(0);
        let now = s.get(0);
        let old = Stamp::new(Epoch(2), 7);
        let older = Stamp::new(Epoch(2), 1);
        s.merge(&[old, old, older, Stamp::UNKNOWN]);
        s.merge(&[old, older, old, Stamp::UNKNOWN]);
        assert!(!s.is_known());
        s.become_known();
        assert_eq!([0, 1, 2, 3, 15].map(|r| s.get(r)), [now, old, old, now, now]);
        assert_eq!((s.next_changed(), s.next_changed()), (Some(0), None));
    }

    #[test]
    fn rule_08_no_engine_gives_a_stamp_that_another_one_gave() {
        let mut old = stamps(3);
        old.advance(9, &of(1));
        old.advance(10, &of(1));
        let mut new = stamps(4);
        new.stamp(1);
        assert!(new.get(1) > old.get(1), "whatever the configuration number is");
    }
}
