//! The checksums of the simulated replicas, bit rot, and checks of how the mirror handles both (ADR 80).
//!
//! *What it is.* A read fails if a block has a [`Mismatch`]. Occasionally a block of an in-sync replica becomes corrupt,
//! and engines scrub occasionally. A power loss leaves most checksums outdated or unknown that have changed since the last
//! flush, also after force unit access and on a disk without a volatile cache.
//!
//! *Checks.* The mirror accepts mismatching data only in a dirty region, and never marks an intact block as lost. No
//! outdated checksum is left for a host's read, a snapshot or a clean close. No unknown one is left for a clean close.
//! Corruption is removed after the last fault, but outdated checksums are not.
//!
//! *Not checked.* A corrupt block keeps its value, because the mirror may accept it in a dirty region. `dataplane-sim`
//! flips real bits.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use mirror_core::{BlockRange, Input, IoId, LegError, Op, Payload};

use crate::Rng;
use crate::engine::Job;
use crate::replica::Replica;
use crate::world::{BLOCKS, EngineRef, REPLICAS, Scenario, World};

/// Why a block does not match its checksum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mismatch {
    Corrupt,
    Outdated,
}

/// The checksums of a disk.
#[derive(Debug, Clone, Default)]
pub(crate) struct Checksums {
    mismatches: BTreeMap<usize, Mismatch>,
    /// Blocks that can be read although they have no checksum.
    unknown: BTreeSet<usize>,
    /// Blocks whose current checksum is not durable.
    unflushed: BTreeSet<usize>,
}

impl Checksums {
    /// Gives a block a matching checksum. `has_changed` is whether its data differs from before.
    pub(crate) fn update(&mut self, at: usize, has_changed: bool) {
        let was_unknown = self.unknown.remove(&at);
        if self.mismatches.remove(&at) == Some(Mismatch::Outdated) || was_unknown || has_changed {
            self.unflushed.insert(at);
        }
    }

    /// Gives a block a matching and durable checksum.
    pub(crate) fn reset(&mut self, at: usize) {
        self.mismatches.remove(&at);
        self.unknown.remove(&at);
        self.unflushed.remove(&at);
    }

    pub(crate) fn check(&self, range: Range<usize>) -> Result<(), LegError> {
        self.unknown.range(range).next().map_or(Ok(()), |_| Err(LegError::Unverified))
    }

    /// Computes the unknown checksums of a range.
    pub(crate) fn compute(&mut self, range: Range<usize>) {
        self.unflushed.extend(self.unknown.extract_if(range, |_| true));
    }

    pub(crate) fn verify(&self, range: Range<usize>) -> Result<(), LegError> {
        self.mismatches.range(range).next().map_or(Ok(()), |_| Err(LegError::Unreadable))
    }

    pub(crate) fn flush(&mut self) {
        self.unflushed.clear();
    }

    /// Leaves two thirds of the checksums that are not durable outdated, and one sixth unknown. `choice` selects them.
    pub(crate) fn lose_power(&mut self, choice: usize) {
        for at in std::mem::take(&mut self.unflushed) {
            match (at + choice) % 6 {
                0 => {}
                3 => self.unknown.extend(Some(at).filter(|at| !self.mismatches.contains_key(at))),
                _ => drop(self.mismatches.insert(at, Mismatch::Outdated)),
            }
        }
    }

    pub(crate) fn remove_corruption(&mut self) {
        self.mismatches.retain(|_, mismatch| *mismatch == Mismatch::Outdated);
    }

    /// Returns a block below `size` whose checksum is outdated.
    pub(crate) fn first_outdated(&self, size: usize) -> Option<usize> {
        self.mismatches.range(..size).find(|(_, mismatch)| **mismatch == Mismatch::Outdated).map(|(at, _)| *at)
    }
}

/// Bit-rot state of a run.
#[derive(Debug)]
pub(crate) struct BitRot {
    rng: Rng,
    wanted: bool,
    /// Blocks that were ever corrupted on any disk.
    places: BTreeSet<u64>,
}

impl BitRot {
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = Rng::salted(seed.rotate_left(29) ^ 0x0bad_b175);
        let wanted = rng.permille(600);
        Self { rng, wanted, places: BTreeSet::new() }
    }
}

impl Scenario {
    /// Whether the replicas have checksums. They have none under unrelated injected bugs, which must be detected by
    /// their effect on hosts and disks rather than by an incidental mismatch.
    pub(crate) fn has_checksums(&self) -> bool {
        #[cfg(feature = "injected-bugs")]
        if let Some(bug) = self.bug {
            use mirror_core::InjectedBug::{
                AcceptedOutsideDirtyRegion, OutdatedChecksumIsLost, SingleReplicaNotScanned,
            };
            return [AcceptedOutsideDirtyRegion, OutdatedChecksumIsLost, SingleReplicaNotScanned].contains(&bug);
        }
        self.model_bug.is_none() && self.seed % 11 != 10
    }
}

impl World {
    /// At random, corrupts blocks of in-sync replicas or starts a scrub.
    pub(crate) fn corrupt_or_scrub(&mut self, me: EngineRef) {
        let is_wanted = self.bit_rot.wanted && self.scenario.has_checksums();
        if !is_wanted || self.faults_over || self.manager.active != Some(me) {
            return;
        }
        if self.bit_rot.rng.permille(100) {
            self.feed_core(me, Input::ScrubBegin { from: 0, bytes_per_s: 0 });
        }
        let at = self.bit_rot.rng.index(BLOCKS as usize);
        let r = self.bit_rot.rng.index(REPLICAS);
        let in_sync = self.commits.in_sync();
        let has_peer = (0..REPLICAS).any(|other| other != r && in_sync.has(other));
        let is_intact = self.replicas.iter().all(|replica| replica.media.checksums.verify(at..at + 1).is_ok());
        let is_known = self.replicas[r].media.checksums.check(at..at + 1).is_ok();
        if in_sync.has(r) && is_known && has_peer && is_intact {
            self.replicas[r].media.checksums.mismatches.insert(at, Mismatch::Corrupt);
            self.outcome.corrupted += 1;
            self.bit_rot.places.insert(at as u64);
            self.trace(|| format!("block {at} of r{r} becomes corrupt"));
        }
    }

    /// Whether a mismatch in `range` can only be an outdated checksum that the mirror should have restored.
    fn is_intact(&self, BlockRange { lba, blocks }: BlockRange) -> bool {
        self.bit_rot.places.range(lba..lba + u64::from(blocks)).next().is_none()
    }

    /// Whether a disk has failed as a whole. A host's read of a dirty region may then precede the resync of its range.
    fn had_read_errors(&self) -> bool {
        self.replicas.iter().any(|replica| replica.read_errors_until > 0)
    }

    /// Removes all injected corruption from the disks.
    pub(crate) fn remove_all_corruption(&mut self) {
        self.replicas.iter_mut().for_each(Replica::remove_corruption);
    }

    /// Checks an I/O that the mirror sends to a leg, and remembers the range of a host's read.
    pub(crate) fn check_integrity(&mut self, me: EngineRef, io: IoId, op: Op, range: BlockRange, payload: Payload) {
        let is_intact = self.is_intact(range);
        let Some(process) = self.process(me) else { return };
        let Job::Serving(core) = &process.job else { return };
        match (op, payload) {
            (Op::Read, Payload::Host(_)) => drop(process.host_reads.insert(io, range)),
            (Op::AcceptAndRead, _) if !core.is_dirty(range) => {
                self.fail(format!("block {} is accepted outside a dirty region", range.lba));
            }
            (Op::WriteUncorrectable, _) if is_intact => {
                self.fail(format!("block {} is marked as lost because of an outdated checksum", range.lba));
            }
            _ => {}
        }
    }

    /// Handles a leg's response if it belongs to a host's read, which may be narrowed to a part of its range.
    pub(crate) fn host_read_done(
        &mut self,
        me: EngineRef,
        io: IoId,
        payload: Payload,
        result: &Result<Vec<u64>, LegError>,
    ) {
        let Some(process) = self.process(me) else { return };
        let (Some(range), Payload::Host(id)) = (process.host_reads.remove(&io), payload) else { return };
        match result {
            Ok(values) => process.host_data.entry(id).or_default().extend((range.lba..).zip(values.iter().copied())),
            Err(LegError::Unreadable) if self.is_intact(range) && !self.had_read_errors() => {
                self.fail(format!("a host's read of block {} meets an outdated checksum", range.lba));
            }
            Err(LegError::Unreadable) => self.outcome.refused += 1,
            Err(_) => {}
        }
    }
}
