//! How much is copied to a replica that returns: only regions that may have changed since it left (rules 9 and 11).
//!
//! *What it is.* The world's own notes, apart from what the core keeps: for each replica, the regions that may differ there.
//! When it leaves the in-sync set of the record these are the regions whose bit is set on any disk then, and those that a
//! host is changing or changed a moment ago; later, every region that a host changes or whose bit is set on any disk. A copy to it of any
//! other region is a violation: the rebuild was not a delta. That it copies *enough* is seen by what hosts read and by disks
//! that must be equal in the end.
//!
//! Everything may differ when stamps cannot tell: the data was deleted, the record has a new lineage, a meta area could not
//! be read, or a member may have lost its cache.

use mirror_core::format::RegionBits;
use mirror_core::{Config, CopySlot, Epoch, LegId, ReplicaId};

use crate::engine::COPY_QUEUE_DEPTH;
use crate::faults::MS;
use crate::world::{EngineRef, REPLICAS, World, layout, replica_id, replica_index};

/// A host's command may wait for so long before any disk shows it.
const RECENT_NS: u64 = 200 * MS;

/// The notes.
#[derive(Debug)]
pub(crate) struct Changes {
    /// By replica.
    may_differ: Vec<RegionBits>,
    /// By replica: its meta area has failed since it joined, and may lack any stamp.
    failed: Vec<bool>,
    /// By region: when a host changed it last.
    changed_at: Vec<u64>,
    /// Epoch of the engine that stamped everything anew last, after a revert.
    stamped_anew: Epoch,
}

impl Changes {
    pub(crate) fn new() -> Self {
        let regions = layout().regions();
        Self {
            may_differ: vec![RegionBits::full(regions); REPLICAS],
            failed: vec![false; REPLICAS],
            changed_at: vec![0; regions as usize],
            stamped_anew: Epoch(0),
        }
    }
}

impl World {
    /// A host's change arrives at an engine.
    pub(crate) fn note_change(&mut self, lba: u64, blocks: u32) {
        let (first, last) = layout().regions_of(lba, blocks);
        for region in first..=last.min(layout().regions() - 1) {
            self.changes.changed_at[region as usize] = self.now;
            self.changes.may_differ.iter_mut().for_each(|bits| bits.insert(region));
        }
    }

    /// Members may differ in these regions.
    pub(crate) fn note_dirty(&mut self, regions: &RegionBits) {
        self.changes.may_differ.iter_mut().for_each(|bits| bits.union_with(regions));
    }

    /// An I/O on a replica's meta area failed.
    pub(crate) fn note_meta_failed(&mut self, r: usize) {
        self.changes.failed[r] = true;
        self.note_unknown(None);
    }

    /// Nothing is known of some replica, or of all.
    pub(crate) fn note_unknown(&mut self, replica: Option<usize>) {
        for r in (0..REPLICAS).filter(|r| replica.is_none_or(|only| only == *r)) {
            self.changes.may_differ[r] = RegionBits::full(layout().regions());
        }
    }

    /// An engine stamps everything anew.
    pub(crate) fn note_stamped_anew(&mut self, epoch: Epoch) {
        self.changes.stamped_anew = self.changes.stamped_anew.max(epoch);
        self.note_unknown(None);
    }

    /// The record changed.
    pub(crate) fn note_record(&mut self, before: &Config, after: &Config) {
        if before.lineage != after.lineage
            || before.tree.head != after.tree.head
            || before.size_blocks != after.size_blocks
        {
            return self.note_unknown(None);
        }
        // Where a member keeps no bits, an engine finds all of them unsettled after an unclean stop; and nobody compares stamps
        // with it.
        let keeps = |m: &ReplicaId| self.replicas[replica_index(m)].has_meta();
        let kept = before.in_sync.union(&after.in_sync).all(keeps);
        for r in 0..REPLICAS {
            let is_in = |config: &Config| config.in_sync.contains(&replica_id(r));
            if is_in(after) {
                self.changes.failed[r] &= is_in(before);
                continue;
            }
            if kept && !is_in(before) {
                continue;
            }
            // One that carries no superblock of that time and lineage may not have got the first stamps either, or those after a
            // revert.
            let anew = self.changes.stamped_anew;
            let is_like = |known: &Config| known.lineage == before.lineage && known.size_blocks == before.size_blocks;
            let known = self.replicas[r].superblock().map(|s| s.record);
            let kept_disk = self.replicas[r].past.image.is_none();
            let carried = kept_disk && known.is_some_and(|known| is_like(&known) && known.epoch >= anew);
            let all = || RegionBits::full(layout().regions());
            self.changes.may_differ[r] =
                if carried && kept && !self.changes.failed[r] { self.unsettled() } else { all() };
        }
    }

    /// An engine compares all of a replica that has seen a later checkpoint confirmed than its members have (rule 24). This is
    /// evaluated when it opens, and when it fences a replica, which a deposed engine may have written to until then.
    pub(crate) fn note_unconfirmed(&mut self, config: &Config) {
        let entry = |of: usize, r: usize| {
            let record = self.replicas[of].superblock()?.record;
            record.checkpoints.get(&replica_id(r)).copied().filter(|_| record.lineage == config.lineage)
        };
        let known = |r: usize| config.in_sync.iter().map(|member| entry(replica_index(member), r)).min().flatten();
        let is_earlier = |r: &usize| self.replicas[*r].superblock().is_none_or(|s| s.record.epoch != config.epoch);
        let outside = (0..REPLICAS).filter(|r| !config.in_sync.contains(&replica_id(*r))).filter(is_earlier);
        let ahead: Vec<usize> = outside.filter(|r| known(*r).is_none() || entry(*r, *r) > known(*r)).collect();
        ahead.into_iter().for_each(|r| self.note_unknown(Some(r)));
    }

    /// Regions in which members may differ now.
    fn unsettled(&self) -> RegionBits {
        let geometry = layout();
        let mut set = RegionBits::empty(geometry.regions());
        self.replicas.iter().filter(|r| r.has_meta()).for_each(|r| set.union_with(&r.bits(&geometry)));
        let recent = |region: &u32| self.changes.changed_at[*region as usize] + RECENT_NS >= self.now;
        (0..geometry.regions()).filter(recent).for_each(|region| set.insert(region));
        // What is not answered may wait anywhere.
        for op in self.ops.values().filter(|o| o.op.changes_blocks()) {
            let (first, last) = geometry.regions_of(op.lba, op.blocks);
            (first..=last).for_each(|region| set.insert(region));
        }
        set
    }

    /// A rebuild writes to a replica.
    pub(crate) fn check_delta(&mut self, me: EngineRef, leg: LegId, slot: CopySlot, (lba, blocks): (u64, u32)) {
        let Some(process) = self.process_ref(me) else { return };
        let Some(state) = process.legs.get(&leg).copied() else { return };
        if slot.0 >= COPY_QUEUE_DEPTH || !state.meta || !process.keeps_bits {
            return;
        }
        let epoch = process.epoch;
        self.outcome.copied += u64::from(blocks);
        if self.arbiter.hold || epoch != self.arbiter.record.epoch || !self.scenario.check_bits {
            return;
        }
        let (first, last) = layout().regions_of(lba, blocks);
        let same = (first..=last).find(|region| !self.changes.may_differ[state.replica].contains(*region));
        if let Some(region) = same {
            self.fail(format!("region {region} is copied to r{} although nothing changed there", state.replica));
        }
    }
}
