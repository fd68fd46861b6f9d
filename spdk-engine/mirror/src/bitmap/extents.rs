//! Extents, which keep scattered writes from waiting for metadata (ADRs 43 and 78).
//!
//! An *extent* is an aligned run of regions that lies within one bitmap block and one generation block. Activating all
//! of it therefore takes the same metadata writes as activating one region, and a single table entry. Extents exist
//! only in memory.
//!
//! - *Growth.* A *miss* is a small, non-sequential write to a cold region. While misses are frequent, a miss
//!   activates its whole extent. If several extents of its *group* are active, it also activates those between them.
//! - *Merging.* Once the bits of the extent are durable, its entry replaces the ready entries within the extent.
//! - *Shrinking.* An extent stays active for minutes while other extents are written, because a slow writer returns to
//!   it rarely. Otherwise it is cleared like a region. When hosts keep writing the same regions and those fit into the
//!   table, they get their own entries, so that the rest of their extents becomes idle.
//!
//! *Invariants.* Every active region belongs to exactly one entry, which counts its in-flight writes. Only ready
//! entries are merged or split, so a region never returns from ready to pending.

use std::ops::Range;

use super::{ActiveRegion, Bitmap, COVERED};
use crate::events::Nanos;
use crate::format::RegionBits;
use crate::mirror::Mirror;
use crate::mirror::params::Options;

/// Number of idle periods in which the leaky bucket of misses drains. A host at queue depth 1 is slowed down by its own
/// misses, so the tolerated rate must be well below the rate at which metadata can be written.
const DRAIN_PERIODS: u64 = 4;
/// Additional idle periods for which an extent stays active while others are written. At 200 random writes per second,
/// an extent of the largest volume is written every 10 s on average, and is almost never idle for two minutes.
const EXTRA_IDLE_PERIODS: u64 = 23;
/// Number of extents in a group. By default, they share one bitmap block and one write of generations.
const GROUP_EXTENTS: u32 = 64;
/// Number of active extents in a group from which the gaps between them are activated.
const GROUP_ACTIVE_MIN: usize = 4;
/// A write is sequential if the preceding region was written within this fraction of the idle period.
const SEQUENTIAL_DIVISOR: u64 = 50;

/// The miss rate, and the regions that were written through the entry of an extent.
#[derive(Debug)]
pub(super) struct Extents {
    /// Number of regions per extent.
    size: u32,
    idle_ns: Nanos,
    /// Time in which the leaky bucket drains one miss.
    miss_ns: Nanos,
    /// Time at which the leaky bucket of misses is empty.
    drained_at: Nanos,
    /// Misses activate extents until this time.
    grow_until: Nanos,
    /// Earliest time of the next attempt to split extents.
    split_at: Nanos,
    /// Regions written since the last attempt to split extents.
    recent: RegionBits,
    /// Contents of `recent` at the last attempt.
    earlier: RegionBits,
    /// Number of newly written regions between two attempts above which writes count as scattered.
    fresh_max: u32,
    /// Regions written or activated since the latest round began.
    written: RegionBits,
    /// Earlier contents of `written`, until a checkpoint covers them.
    covering: RegionBits,
}

impl Extents {
    pub(super) fn new(regions: u32, options: &Options) -> Self {
        let [recent, earlier, written, covering] = [regions; 4].map(RegionBits::empty);
        // Attempts are half an idle period apart, so this is the rate at which the leaky bucket drains.
        let fresh_max = options.misses_max / (2 * DRAIN_PERIODS as u32);
        let size = options.extent_regions;
        let idle_ns = options.clear_idle_ns;
        let miss_ns =
            idle_ns.saturating_mul(DRAIN_PERIODS).checked_div(u64::from(options.misses_max)).unwrap_or(Nanos::MAX);
        Self {
            size,
            idle_ns,
            miss_ns,
            drained_at: 0,
            grow_until: 0,
            split_at: 0,
            recent,
            earlier,
            fresh_max,
            written,
            covering,
        }
    }

    /// Counts a miss, and returns whether misses activate extents.
    fn record_miss(&mut self, now: Nanos) -> bool {
        let full = now.saturating_add(self.idle_ns.saturating_mul(DRAIN_PERIODS));
        self.drained_at = self.drained_at.max(now).saturating_add(self.miss_ns);
        if self.drained_at > full {
            let until = now.saturating_add(self.idle_ns);
            self.drained_at = full;
            self.grow_until = until;
            self.split_at = until;
        }
        now < self.grow_until
    }

    /// Records a completed write. It is not inlined, to keep the fast path of ordinary regions short.
    #[inline(never)]
    pub(super) fn record_write(&mut self, region: u32) {
        self.recent.insert(region);
        self.written.insert(region);
    }

    /// Records a resynchronized region, which needs a checkpoint but shows nothing about the workload.
    pub(super) fn record_resync(&mut self, region: u32) {
        self.written.insert(region);
    }

    pub(super) fn are_enabled(&self) -> bool {
        self.size > 1
    }

    pub(super) fn begin_covering(&mut self) {
        self.covering.union_with(&self.written);
        self.written.clear();
    }

    pub(super) fn end_covering(&mut self) {
        self.covering.clear();
    }

    /// Whether a region has a completed write or a new bit that no checkpoint covers.
    pub(super) fn is_uncovered(&self, region: u32) -> bool {
        self.written.contains(region) || self.covering.contains(region)
    }
}

impl Mirror {
    /// Returns the number of active extents. It scans the table, so it is meant for diagnostics.
    #[must_use]
    pub fn active_extents(&self) -> usize {
        self.bitmap.entries().filter(|live| live.is_extent).count()
    }
}

impl Bitmap {
    fn extent_of(&self, region: u32) -> Range<u32> {
        let first = region - region % self.extents.size;
        first..self.geometry.regions().min(first + self.extents.size)
    }

    /// Returns the regions that may belong to an entry.
    pub(super) fn span(&self, live: &ActiveRegion) -> Range<u32> {
        if live.is_extent { self.extent_of(live.region) } else { live.region..live.region + 1 }
    }

    /// Activates the cold regions of a write's extent if the write is one of many misses.
    pub(super) fn activate_ahead(&mut self, (first, last): (u32, u32), now: Nanos) {
        if !self.extents.are_enabled() || last - first > 1 || self.place(first).is_some() {
            return;
        }
        let since = now.saturating_sub(self.extents.idle_ns / SEQUENTIAL_DIVISOR);
        let previous = first.checked_sub(1).and_then(|region| self.place(region)).map(|place| &self.live[place]);
        let is_sequential = previous.is_some_and(|live| !live.is_extent && live.last_write >= since);
        if is_sequential || !self.extents.record_miss(now) {
            return;
        }
        self.activate_extent(first, now);
        let step = self.extents.size as usize;
        let group = self.extents.size * GROUP_EXTENTS;
        let start = first - first % group;
        let is_active = |region: &u32| self.place(*region).is_some_and(|place| self.live[place].is_extent);
        let active: Vec<u32> = (start..start + group).step_by(step).filter(is_active).collect();
        if let [lowest, .., highest] = active[..]
            && active.len() >= GROUP_ACTIVE_MIN
        {
            let room = self.kept().saturating_sub(self.live_len()) as usize;
            let gaps = (lowest..highest).step_by(step).filter(|region| !active.contains(region));
            gaps.take(room).for_each(|region| self.activate_extent(region, now));
        }
    }

    /// Adds a cold region whose bit is set to an entry of its extent. Returns `false` if there is no suitable entry.
    pub(super) fn join_extent(&mut self, region: u32, is_durable: bool) -> bool {
        let extent = self.extent_of(region);
        // Regions arrive in ascending order, so the search usually ends at its first step.
        let mut places = (extent.start..region).rev().chain(region..extent.end).filter_map(|other| self.place(other));
        let found = places.find(|place| self.live[*place].is_extent && (is_durable || !self.live[*place].ready));
        let Some(place) = found else { return false };
        self.live[place].members += 1;
        self.index[region as usize] = place as u32 + 1;
        true
    }

    /// Returns how much longer than a region an extent must be idle, if regions written until `until` are idle.
    pub(super) fn extra_extent_idle(&self, until: Nanos) -> Nanos {
        let is_written = self.entries().any(|live| live.is_extent && live.last_write > until);
        if is_written { self.extents.idle_ns.saturating_mul(EXTRA_IDLE_PERIODS) } else { 0 }
    }

    /// Activates the cold regions of the extent that contains `within`.
    fn activate_extent(&mut self, within: u32, now: Nanos) {
        let cold: Vec<u32> = self.extent_of(within).filter(|region| self.place(*region).is_none()).collect();
        let Some(first) = cold.first().copied() else { return };
        let has_new_bit = cold.iter().any(|region| !self.bits.contains(*region));
        for region in &cold {
            self.bits.insert(*region);
            self.stamps.stamp(*region);
        }
        // The entry is added after the generations have changed, so that it waits for all of them.
        let place = self.insert_pending(first, has_new_bit, now);
        let live = &mut self.live[place as usize];
        live.is_extent = true;
        for region in cold.into_iter().filter(|region| *region != first) {
            self.index[region as usize] = place + 1;
            live.members += 1;
            self.active += 1;
        }
    }

    /// Merges the ready entries within an extent into the extent's entry, which has just become ready.
    pub(super) fn merge_into(&mut self, place: u32) {
        let mut merged = self.live[place as usize];
        if merged.members == 0 {
            return; // Another entry of the same extent became ready at the same time and has replaced this one.
        }
        for region in self.span(&merged) {
            let Some(from) = self.index[region as usize].checked_sub(1) else { continue };
            if from == place {
                // Until the next checkpoint, an undetected rollback could remove the new bit from a replica (rollback
                // detection, rule 24).
                self.extents.written.insert(region);
                continue;
            }
            let other = &mut self.live[from as usize];
            if !other.ready {
                continue;
            }
            if !other.is_extent && !other.is(COVERED) {
                self.extents.record_write(region);
            }
            merged.writes += std::mem::take(&mut other.writes);
            merged.last_write = merged.last_write.max(other.last_write);
            merged.members += 1;
            self.index[region as usize] = place + 1;
            self.remove_member(from);
        }
        // The round in progress may not cover the writes of the merged entries.
        self.live[place as usize] = ActiveRegion { flags: 0, ..merged };
    }

    fn remove_member(&mut self, place: u32) {
        self.live[place as usize].members -= 1;
        if self.live[place as usize].members == 0 {
            self.release(place);
        }
    }

    /// Gives the recently written regions of extents their own entries unless writes are scattered or the regions do
    /// not fit. Call it between rounds.
    pub(crate) fn split_extents(&mut self, now: Nanos) {
        if now < self.extents.split_at {
            return;
        }
        self.extents.split_at = now.saturating_add(self.extents.idle_ns / 2);
        let recent = std::mem::take(&mut self.extents.recent);
        let is_fresh = |region: &u32| !self.extents.earlier.contains(*region);
        let is_scattered = recent.iter().filter(is_fresh).nth(self.extents.fresh_max as usize).is_some();
        if is_scattered {
            // The extents hide most misses from the leaky bucket.
            self.extents.grow_until = now.saturating_add(self.extents.idle_ns.saturating_mul(2));
        } else if recent.count() + self.live_len() <= self.kept() {
            for region in recent.iter() {
                let Some(place) = self.index[region as usize].checked_sub(1) else { continue };
                let live = self.live[place as usize];
                // In-flight writes cannot be attributed to regions, so a busy extent waits for the next attempt.
                if live.is_extent && live.ready && live.writes == 0 {
                    self.remove_member(place);
                    self.insert(ActiveRegion { region, members: 1, is_extent: false, ..live });
                }
            }
        }
        self.extents.recent = std::mem::replace(&mut self.extents.earlier, recent);
        self.extents.recent.clear();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::format::Geometry;
    use crate::membership::record::Epoch;

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(256) })]
        /// Merging and splitting never lose an in-flight or uncovered write, and never make a region ready early.
        #[test]
        fn rule_18_extents_agree_with_a_naive_model(steps in proptest::collection::vec((0..12, 0u32..21), 1..300)) {
            let options =
                Options { live_regions_max: 24, extent_regions: 6, misses_max: 2, clear_idle_ns: 12, ..Options::default() };
            let mut w = Bitmap::new(Geometry::new(22, 1).unwrap(), RegionBits::empty(22), &options, Epoch(1));
            let mut writes = Vec::new();
            let mut durable = w.bits.clone();
            let mut written = BTreeSet::new();
            let mut round = None::<BTreeSet<u32>>;
            for (now, (step, region)) in (12u64..).zip(steps) {
                match step {
                    0..=2 => {
                        let range = (region, region + u32::from(step == 0));
                        if !w.begin_write(range, now) {
                            w.mark(range, now);
                        }
                        writes.push(range);
                    }
                    3..=7 => {
                        if let Some(at) = writes.iter().rposition(|range| w.is_ready(*range)) {
                            let range = writes.swap_remove(at);
                            w.end_write(range);
                            written.extend(range.0..=range.1);
                        }
                    }
                    8..=9 => {
                        w.settle(|_| u64::MAX, |_| u64::MAX);
                        durable = w.bits.clone();
                    }
                    _ if round.take().is_some() => {
                        w.end_covering();
                        w.clear_cooled();
                        (0..22).filter(|r| !w.bits.contains(*r)).for_each(|r| durable.remove(r));
                    }
                    _ => {
                        w.split_extents(now);
                        w.cool(now - 12, false);
                        w.begin_covering();
                        round = Some(std::mem::take(&mut written));
                    }
                }
                let in_flight = || writes.iter().flat_map(|(first, last)| *first..=*last);
                prop_assert!(in_flight().chain(written.iter().copied()).all(|r| w.bits.contains(r)));
                prop_assert!((0..22).all(|r| !w.is_ready((r, r)) || durable.contains(r)));
                prop_assert_eq!(w.active_regions(), w.bits.count());
                prop_assert_eq!(w.entries().count(), w.live_len() as usize);
                for (place, live) in w.live.iter().enumerate() {
                    let is_member = |r: &u32| w.place(*r) == Some(place);
                    prop_assert_eq!((0..22).filter(is_member).count(), usize::from(live.members));
                    prop_assert_eq!(in_flight().filter(is_member).count(), live.writes as usize);
                }
            }
            w.inherit_uncovered(None);
            written.extend(writes.iter().filter(|range| w.is_ready(**range)).flat_map(|range| range.0..=range.1));
            prop_assert!(written.iter().chain(round.iter().flatten()).all(|r| w.inherited.contains(*r)));
        }
    }
}
