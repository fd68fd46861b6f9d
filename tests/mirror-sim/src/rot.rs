//! Bit rot on the simulated disks, and checks of how the mirror handles it.
//!
//! *What it is.* Occasionally a block of a replica is corrupted by setting a bit in its value that no host writes. A
//! block is corrupted only if the serving engine claims to know its checksum and another in-sync replica still has it
//! intact. Engines scrub occasionally.
//!
//! *Checks.* A corrupted block is never returned while the engine knows its checksum. Correct data is never rejected,
//! which would happen if a checksum were older than its block. All corruption is removed after the last fault.
//!
//! *Not checked.* After a crash, the checksums of regions that were being written are unknown, so corruption there may
//! go undetected. The simulator then clears the bit and gives the host the value that was written.

use std::collections::BTreeSet;
use std::sync::Arc;

use mirror_core::format::{
    Geometry, META_BLOCK_BYTES, PageId, ReplicaState, SumsArea, decode_page, decode_stamps, page_series, page_tag,
};
use mirror_core::{BlockRange, HostId, Input, IoId, LegError, LegId, Op, Payload, ReadToVerify, SumOptions};

use crate::Rng;
use crate::client::ClientOp;
use crate::engine::{InFlightIo, Job};
use crate::replica::{Replica, WIPED};
use crate::world::{EngineRef, REPLICAS, ToReplica, World};

/// Bit that marks a corrupted value. It is never set in a value that a host writes.
const CORRUPTION_BIT: u64 = 1 << 61;
/// Number of blocks that one checksum covers.
pub(crate) const SUM_BLOCKS: u32 = 1;

/// Bit-rot state of a run.
#[derive(Debug)]
pub(crate) struct BitRot {
    rng: Rng,
    wanted: bool,
    /// If set, the checksum setting varies between the volume's engines, and this generator chooses it.
    setting_rng: Option<Rng>,
    /// Blocks that were ever corrupted on any disk. In-sync replicas may report different contents for them.
    places: BTreeSet<u64>,
    /// The mirror is being notified that a leg has reconnected, and is replaying the writes that the leg missed.
    pub(crate) replays: bool,
}

impl BitRot {
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = Rng::salted(seed.rotate_left(29) ^ 0x0bad_b175);
        let wanted = rng.permille(600);
        let mut choices = Rng::salted(seed.rotate_left(41) ^ 0xc401_ce55);
        let setting_rng = choices.permille(300).then_some(choices);
        Self { rng, wanted, setting_rng, places: BTreeSet::new(), replays: false }
    }

    /// Returns the checksum options for the next engine. The cache is small, so that checksum pages are read
    /// repeatedly.
    pub(crate) fn sum_options(&mut self) -> SumOptions {
        let kept = self.setting_rng.as_mut().is_none_or(|choices| choices.permille(500));
        SumOptions { kept, blocks: SUM_BLOCKS, zero: sum(0), cached_regions: 1 }
    }
}

/// The checksum of a value.
fn sum(value: u64) -> u32 {
    let mixed = value.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 34;
    u32::try_from(mixed).unwrap_or(0) + 2
}

pub(crate) fn sums(values: &[u64]) -> Arc<[u32]> {
    values.iter().map(|value| sum(*value)).collect()
}

/// Removes injected corruption from values.
pub(crate) fn clear_corruption(values: &mut [u64]) {
    values.iter_mut().for_each(|value| *value &= !CORRUPTION_BIT);
}

impl Replica {
    /// Returns a block whose intact data differs from its checksum in a valid page. Like the agent, it ignores a
    /// metadata area that the admitted engine has not written yet.
    pub(crate) fn block_with_wrong_checksum(&self) -> Option<u64> {
        let superblock = self.superblock().filter(|superblock| superblock.state != ReplicaState::Rebuilding)?;
        let record = &superblock.record;
        if record.epoch != self.epoch || record.tree.head.as_ref().map(|head| &head.id) != self.head.as_ref() {
            return None;
        }
        let geometry = Geometry::new(record.size_blocks, superblock.region_blocks).ok()?;
        let area = SumsArea::new(&geometry, SUM_BLOCKS);
        let tag = page_tag(&superblock.volume, &record.lineage, &geometry, SUM_BLOCKS);
        let read = |block: u64| self.meta.chunks(META_BLOCK_BYTES).nth(usize::try_from(block).ok()?);
        let bits = self.bits(&geometry);
        let stamps = decode_stamps(0, read(geometry.stamps_start())?);
        (0..geometry.regions()).filter(|region| !bits.contains(*region)).find_map(|region| {
            let stamp = stamps.get(region as usize).copied().flatten()?;
            let page = read(area.page(region)).filter(|page| page_series(page) == superblock.page_series)?;
            let stored = decode_page(&area, PageId { region, stamp, tag }, page)?;
            let is_wrong = |(lba, stored): &(u64, u32)| {
                *stored != 0 && *stored != sum(self.media.blocks()[*lba as usize] & !CORRUPTION_BIT)
            };
            (geometry.range_of(region).0..record.size_blocks).zip(stored).find(is_wrong).map(|(lba, _)| lba)
        })
    }
}

impl World {
    /// At random, corrupts blocks of in-sync replicas or starts a scrub.
    pub(crate) fn corrupt_or_scrub(&mut self, me: EngineRef) {
        if !self.bit_rot.wanted || self.faults_over || self.manager.active != Some(me) {
            return;
        }
        if self.bit_rot.rng.permille(100) {
            self.feed_core(me, Input::ScrubBegin { from: 0, bytes_per_s: 0 });
        }
        for _ in 0..3 {
            let lba = self.bit_rot.rng.range(0, 24);
            let r = self.bit_rot.rng.index(REPLICAS);
            let Some(process) = self.process_ref(me) else { return };
            let Job::Serving(core) = &process.job else { return };
            let known = lba < core.config().size_blocks && core.claims(lba, 1);
            let at = usize::try_from(lba).unwrap_or(0);
            let member = |r: usize| self.commits.in_sync().has(r);
            let others = (0..REPLICAS).filter(|other| *other != r && member(*other));
            let well = others.clone().count() > 0
                && !others.clone().any(|o| self.replicas[o].media.blocks()[at] & CORRUPTION_BIT != 0);
            if known && well && member(r) {
                let value = self.replicas[r].media.blocks()[at] | CORRUPTION_BIT;
                self.replicas[r].media.write(at, value, true);
                self.outcome.corrupted += 1;
                self.bit_rot.places.insert(lba);
                self.trace(|| format!("r{r} block {lba} rots"));
            }
        }
    }

    /// Checksums are off under unrelated injected bugs, which must be detected by their effect on hosts and disks
    /// rather than by an incidental checksum mismatch.
    pub(crate) fn keeps_sums(&self) -> bool {
        #[cfg(feature = "injected-bugs")]
        {
            use mirror_core::InjectedBug::{SumsClearedBeforeSaved, SumsNotCompared, SumsVoidPageBelieved};
            let own = [SumsClearedBeforeSaved, SumsNotCompared, SumsVoidPageBelieved];
            if self.scenario.bug.is_some_and(|bug| !own.contains(&bug)) {
                return false;
            }
        }
        // Checksums disable extents, so most runs with extents go without them.
        let needs_extents = self.scenario.extent_regions() > 1 && !self.scenario.seed.is_multiple_of(3);
        self.scenario.model_bug.is_none() && !needs_extents
    }

    /// Returns whether a block was ever corrupted, so that in-sync replicas may disagree about it.
    pub(crate) fn was_corrupted(&self, lba: u64) -> bool {
        self.bit_rot.places.contains(&lba)
    }

    /// Removes all injected corruption from the disks.
    pub(crate) fn remove_all_corruption(&mut self) {
        self.replicas.iter_mut().for_each(Replica::remove_corruption);
    }

    /// Passes a completed leg read to the mirror, with the checksums of the data.
    pub(crate) fn read_done(&mut self, me: EngineRef, leg: LegId, io: IoId, values: &[u64]) {
        if let Some(process) = self.process(me)
            && let Job::Serving(core) = &process.job
            && let Some(ReadToVerify { range: BlockRange { lba, .. }, payload }) = core.to_check(leg, io)
        {
            let knows_better = |(lba, value): &(u64, &u64)| {
                *value & CORRUPTION_BIT != 0 && core.claims(*lba, 1) && !core.is_right(*lba, 1, &[sum(**value)])
            };
            let wrong = (lba..).zip(values).find(knows_better).map(|(lba, _)| lba);
            // In the simulator, a superseded engine's connection can outlive the deletion of its replica.
            if values.iter().any(|value| value & CORRUPTION_BIT != 0 || *value == WIPED) {
                process.corrupted.insert((leg, lba));
            }
            if let Payload::Host(id) = payload {
                process.known_wrong.insert(id, wrong);
            }
        }
        self.feed_core(me, Input::ReadDone { leg, io, sums: sums(values) });
    }

    /// Checks that a host read does not return data that the mirror knew to be corrupted.
    pub(crate) fn check_read_data(&mut self, me: EngineRef, id: HostId, data: &mut Option<Vec<u64>>) {
        let Some(process) = self.process(me) else { return };
        let wrong = process.known_wrong.remove(&id).flatten();
        let Some(values) = data else { return };
        clear_corruption(values);
        if let Some(lba) = wrong {
            self.fail(format!("block {lba} has rotten and is answered, although its checksum is known"));
        }
    }

    /// Checks that a leg read that the mirror rejects for a checksum mismatch was really corrupted.
    pub(crate) fn refused(&mut self, me: EngineRef, leg: LegId, lba: u64, blocks: u32) {
        self.outcome.refused += 1;
        // The simulator writes zeroes as ordinary values. During a replay, the mirror learns their checksums only after
        // the step in which it resent them.
        let zeroes = |op: &ClientOp| {
            matches!(op.op, Op::Unmap | Op::WriteZeroes)
                && op.lba < lba + u64::from(blocks)
                && lba < op.lba + u64::from(op.blocks)
        };
        if (self.bit_rot.replays && self.ops.values().any(zeroes)) || self.rollbacks.checksums_ahead {
            return;
        }
        if self.process(me).is_some_and(|p| !p.corrupted.contains(&(leg, lba))) {
            self.fail(format!("block {lba} of {leg:?} is refused although it holds what was written"));
        }
    }

    /// Requests checksums from a replica.
    pub(crate) fn sum_io(&mut self, me: EngineRef, (leg, io): (LegId, IoId), (lba, blocks): (u64, u32)) {
        let now = self.now;
        let Some(process) = self.process(me) else { return };
        let epoch = process.epoch;
        let Some(state) = process.legs.get(&leg).copied() else { return };
        let Some(conn) = state.conn else {
            return self.fail(format!("the core asks {leg:?} for checksums, which it was told is lost"));
        };
        let payload = Payload::Probe;
        let changes = (0, 0);
        process.io.insert(io, InFlightIo { leg, payload, sent: now, hashes: None, sums: Some(lba), changes });
        let data = vec![0; blocks as usize];
        self.send_replica(
            me,
            state.replica,
            ToReplica::Io { conn, epoch, io, leg, op: Op::Read, lba, data, is_copy: false },
        );
    }

    /// Handles a replica's response to a checksum request. Corrupted blocks with an unknown checksum are repaired
    /// first, because the mirror would otherwise adopt the checksum of the corrupted data.
    pub(crate) fn sums_done(
        &mut self,
        me: EngineRef,
        (leg, io): (LegId, IoId),
        lba: u64,
        result: Result<Vec<u64>, LegError>,
    ) {
        let input = match result {
            Ok(mut values) => {
                if let Some(process) = self.process_ref(me)
                    && let Job::Serving(core) = &process.job
                {
                    let unknown = (lba..).zip(&mut values).filter(|(lba, _)| !core.claims(*lba, 1));
                    let unknown: Vec<usize> = unknown
                        .filter(|(_, value)| **value & CORRUPTION_BIT != 0)
                        .map(|(lba, value)| {
                            *value &= !CORRUPTION_BIT;
                            usize::try_from(lba).unwrap_or(0)
                        })
                        .collect();
                    for replica in &mut self.replicas {
                        unknown.iter().for_each(|at| replica.media.change_at(*at, clear_corruption));
                    }
                }
                Input::Sums { leg, io, sums: sums(&values) }
            }
            Err(error) => Input::LegDone { leg, io, result: Err(error) },
        };
        self.feed_core(me, input);
    }
}
