//! Checks that a rebuild of a returning replica copies only regions that may have changed since it left (rules 9 and
//! 11).
//!
//! *What it is.* The simulator's own record, independent of the mirror state machine, of the regions that may differ on
//! each replica. When a replica leaves the in-sync set, these are the regions whose write-intent bit is set on any disk
//! or was rejected by a full disk, and those with in-flight or recent host writes. Afterwards, every region that a host
//! changes or whose bit is set on any disk is added.
//!
//! Copying any other region to the replica is a violation, because the rebuild was not a delta rebuild.
//! Host reads and the final comparison of the disks verify that the rebuild copies *enough*.
//!
//! All regions may differ when region generations are unreliable: the data was deleted, the record has a new lineage, a
//! metadata area could not be read, or an in-sync replica may have lost its cache.

use mirror_core::format::{RegionBits, SUPERBLOCK_SLOTS, decode_bits};
use mirror_core::{Config, CopySlot, Epoch, LegId, MetaOp, OpenParams};

use crate::engine::COPY_QUEUE_DEPTH;
use crate::faults::MS;
use crate::world::{EngineRef, REPLICAS, World, layout, replica_id, replica_index};

/// Maximum time that a host command may wait before it is visible on any disk.
const RECENT_NS: u64 = 200 * MS;

/// Tracks the regions that may differ on each replica.
#[derive(Debug)]
pub(crate) struct Changes {
    /// Per replica: the regions that may differ.
    may_differ: Vec<RegionBits>,
    /// Per replica: its metadata area has failed since it joined, so any region generation may be missing.
    failed: Vec<bool>,
    /// Per replica: the bits of the latest bitmap write, if it was rejected. They stay set in the engine.
    rejected: Vec<RegionBits>,
    /// Per region: the time of the last host write.
    changed_at: Vec<u64>,
    /// Epoch of the last engine that renewed region generations after a revert.
    generations_reset: Epoch,
}

impl Changes {
    pub(crate) fn new() -> Self {
        let regions = layout().regions();
        Self {
            may_differ: vec![RegionBits::full(regions); REPLICAS],
            failed: vec![false; REPLICAS],
            rejected: vec![RegionBits::empty(regions); REPLICAS],
            changed_at: vec![0; regions as usize],
            generations_reset: Epoch(0),
        }
    }
}

impl World {
    /// Returns the first and last region that a write may activate, which includes the extent in which it starts.
    fn activated_by(&self, lba: u64, blocks: u32) -> (u32, u32) {
        let (first, last) = layout().regions_of(lba, blocks);
        let size = self.scenario.extent_regions();
        let first = first - first % size;
        (first, last.max(first + size - 1))
    }

    /// Records that a host write has arrived at an engine.
    pub(crate) fn note_change(&mut self, lba: u64, blocks: u32) {
        let (first, last) = self.activated_by(lba, blocks);
        for region in first..=last.min(layout().regions() - 1) {
            self.changes.changed_at[region as usize] = self.now;
            self.changes.may_differ.iter_mut().for_each(|bits| bits.insert(region));
        }
    }

    /// Records that the in-sync replicas may differ in these regions.
    pub(crate) fn note_dirty(&mut self, regions: &RegionBits) {
        self.changes.may_differ.iter_mut().for_each(|bits| bits.union_with(regions));
    }

    /// Records the outcome of an I/O to a replica's metadata area, if it writes the bitmap.
    pub(crate) fn note_bitmap_write(&mut self, r: usize, op: &MetaOp, is_stored: bool) {
        if let MetaOp::Write { block: SUPERBLOCK_SLOTS, data } = op {
            let geometry = layout();
            self.changes.rejected[r] =
                if is_stored { RegionBits::empty(geometry.regions()) } else { decode_bits(&geometry, data).0 };
        }
    }

    /// Records that an I/O to a replica's metadata area failed.
    pub(crate) fn note_meta_failed(&mut self, r: usize) {
        self.changes.failed[r] = true;
        self.note_unknown(None);
    }

    /// Records that all regions may differ on one replica, or on every replica if `replica` is `None`.
    pub(crate) fn note_unknown(&mut self, replica: Option<usize>) {
        for r in (0..REPLICAS).filter(|r| replica.is_none_or(|only| only == *r)) {
            self.changes.may_differ[r] = RegionBits::full(layout().regions());
        }
    }

    /// Records that an engine may renew the generation of any region after a revert.
    pub(crate) fn note_generations_reset(&mut self, epoch: Epoch) {
        self.changes.generations_reset = self.changes.generations_reset.max(epoch);
        self.note_unknown(None);
    }

    /// Records a clean open that follows an interrupted open of another driver. The record does not show that the interrupted
    /// engine never served, so the region generations are renewed. After an unclean shutdown, all regions are dirty instead.
    /// Failed opens of the engine's own driver may lie in between, and do not count as served.
    pub(crate) fn note_skipped_epoch(&mut self, params: &OpenParams) {
        let Some(served) = params.meta.served else { return };
        let mut members = params.config.in_sync.iter().map(|member| self.replicas[replica_index(member)].superblock());
        let is_skipped = members.all(|superblock| superblock.is_some_and(|known| known.record.epoch < served));
        if params.flushed && is_skipped {
            self.note_unknown(None);
        }
    }

    /// Records a change of the committed membership.
    pub(crate) fn note_record(&mut self, before: &Config, after: &Config) {
        if before.lineage != after.lineage
            || before.tree.head != after.tree.head
            || before.size_blocks != after.size_blocks
        {
            return self.note_unknown(None);
        }
        for r in 0..REPLICAS {
            let is_in = |config: &Config| config.in_sync.contains(&replica_id(r));
            if is_in(after) {
                self.changes.failed[r] &= is_in(before);
                continue;
            }
            if !is_in(before) {
                continue;
            }
            // A replica without a superblock of this lineage and a recent enough epoch may also have missed the initial
            // region generations, or those written after a revert.
            let afresh = self.changes.generations_reset;
            let is_like = |known: &Config| known.lineage == before.lineage && known.size_blocks == before.size_blocks;
            let known = self.replicas[r].superblock().map(|s| s.record);
            let kept_disk = self.replicas[r].past.image.is_none();
            let carried = kept_disk && known.is_some_and(|known| is_like(&known) && known.epoch >= afresh);
            let all = || RegionBits::full(layout().regions());
            self.changes.may_differ[r] = if carried && !self.changes.failed[r] { self.unsettled() } else { all() };
        }
    }

    /// An engine compares every region of a replica that has seen a later confirmed checkpoint than the in-sync
    /// replicas have (rule 24). This is evaluated when the engine opens the volume, and when it fences a replica, which
    /// a superseded engine may have written to until then. For a reopened engine, the superblocks of its own epoch may
    /// also be those of an earlier process.
    pub(crate) fn note_unconfirmed(&mut self, config: &Config, is_reopened: bool) {
        let entry = |of: usize, r: usize| {
            let record = self.replicas[of].superblock()?.record;
            record.checkpoints.get(&replica_id(r)).copied().filter(|_| record.lineage == config.lineage)
        };
        let known = |r: usize| config.in_sync.iter().map(|member| entry(replica_index(member), r)).min().flatten();
        let is_earlier =
            |r: &usize| is_reopened || self.replicas[*r].superblock().is_none_or(|s| s.record.epoch != config.epoch);
        let outside = (0..REPLICAS).filter(|r| !config.in_sync.contains(&replica_id(*r))).filter(is_earlier);
        let ahead: Vec<usize> = outside.filter(|r| known(*r).is_none() || entry(*r, *r) > known(*r)).collect();
        ahead.into_iter().for_each(|r| self.note_unknown(Some(r)));
    }

    /// Returns the regions in which the in-sync replicas may currently differ.
    fn unsettled(&self) -> RegionBits {
        let geometry = layout();
        let mut set = RegionBits::empty(geometry.regions());
        self.replicas.iter().for_each(|r| set.union_with(&r.bits(&geometry)));
        self.changes.rejected.iter().for_each(|bits| set.union_with(bits));
        let recent = |region: &u32| self.changes.changed_at[*region as usize] + RECENT_NS >= self.now;
        (0..geometry.regions()).filter(recent).for_each(|region| set.insert(region));
        // An unacknowledged command may be queued anywhere.
        for op in self.ops.values().filter(|o| o.op.changes_blocks()) {
            let (first, last) = self.activated_by(op.lba, op.blocks);
            (first..=last).for_each(|region| set.insert(region));
        }
        set
    }

    /// Checks that a rebuild write targets only regions that may differ on the replica.
    pub(crate) fn check_delta(&mut self, me: EngineRef, leg: LegId, slot: CopySlot, (lba, blocks): (u64, u32)) {
        let Some(process) = self.process_ref(me) else { return };
        let Some(state) = process.legs.get(&leg).copied() else { return };
        if slot.0 >= COPY_QUEUE_DEPTH {
            return;
        }
        let epoch = process.epoch;
        self.outcome.copied += u64::from(blocks);
        if self.membership_store.hold || epoch != self.membership_store.record.epoch || !self.scenario.check_bits {
            return;
        }
        let (first, last) = layout().regions_of(lba, blocks);
        let same = (first..=last).find(|region| !self.changes.may_differ[state.replica].contains(*region));
        if let Some(region) = same {
            self.fail(format!("region {region} is copied to r{} although nothing changed there", state.replica));
        }
    }
}
