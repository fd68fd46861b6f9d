//! Simulated block hashes: a replica reads its blocks and returns a hash of each. Maps of holes are obtained in the
//! same way, and every block of zeroes counts as a hole.
//!
//! *Checks.* A rebuild does not copy a block to a replica that reported the same hash for it as an in-sync replica did,
//! unless the block was written since. Host reads and the final comparison of the disks verify that the rebuild copies
//! *enough*. In some runs, one replica does not support hash requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mirror_core::{BlockRange, CopySlot, HASH_BYTES, Input, IoId, LegError, LegId, Op, Payload};

use crate::engine::{COPY_QUEUE_DEPTH, InFlightIo, Job, LegState, Process};
use crate::faults::MS;
use crate::world::{EngineRef, Event, REPLICAS, ToEngine, ToReplica, World, replica_id};

/// Block contents that replicas reported to an engine by hash and that have not been overwritten since.
#[derive(Debug, Default)]
pub(crate) struct KnownHashes {
    /// The contents, and the time at which the engine learned them.
    values: BTreeMap<(u64, LegId), (u64, u64)>,
    /// Time of the latest read into each copy buffer. The engine had decided by then which targets need the data.
    pub(crate) read_at: BTreeMap<u32, u64>,
    /// Last time at which a block was being written, as far as the engine knows. Hashes requested before then are
    /// stale.
    written: BTreeMap<(u64, LegId), u64>,
    /// Time of the latest failure of a hash request, by its first block. The window of that request may be copied whole,
    /// so the responses to its other requests prove nothing, even if another window compares the same blocks later.
    failed: BTreeMap<u64, u64>,
    /// The requests that ask for holes instead of hashes.
    hole_requests: BTreeSet<IoId>,
}

impl KnownHashes {
    /// Records that blocks of a leg are being written (`until` is `u64::MAX`), or that the write completed at `until`.
    pub(crate) fn changed(&mut self, leg: LegId, (lba, blocks): (u64, u32), until: u64) {
        for lba in lba..lba + u64::from(blocks) {
            self.values.remove(&(lba, leg));
            self.written.insert((lba, leg), until);
        }
    }

    /// Records that blocks were written on another leg, and will be written on this one unless it has failed.
    fn outdate(&mut self, leg: LegId, (lba, blocks): (u64, u32), now: u64) {
        for lba in lba..lba + u64::from(blocks) {
            self.values.remove(&(lba, leg));
            let written = self.written.entry((lba, leg)).or_default();
            *written = now.max(*written);
        }
    }

    /// Forgets all contents after the request at `lba` has failed, because whole windows may then be copied. The times of
    /// the writes remain, so that a late response to an abandoned request is still recognized as stale.
    fn forget_contents(&mut self, lba: u64, now: u64) {
        self.failed.insert(lba, now);
        self.values.clear();
        self.read_at.clear();
    }

    /// Records the response to a hash request that was sent at `sent`.
    fn learn(&mut self, leg: LegId, (lba, sent): (u64, u64), values: &[u64], now: u64) {
        if self.failed.get(&lba).is_some_and(|failed| sent < *failed) {
            return;
        }
        for (lba, value) in (lba..).zip(values) {
            if self.written.get(&(lba, leg)).is_none_or(|until| *until < sent) {
                self.values.insert((lba, leg), (*value, now));
            }
        }
    }

    /// Returns whether, by the time `at`, one of `members` had reported the same contents for the block as `leg`, and
    /// none has reported different contents. In-sync replicas may disagree in a region that awaits a resync.
    fn is_known(&self, lba: u64, leg: LegId, members: &[LegId], at: u64) -> bool {
        let Some((mine, _)) = self.values.get(&(lba, leg)) else { return false };
        let mut reports = members.iter().filter_map(|member| self.values.get(&(lba, *member)));
        reports.clone().any(|(_, learned)| *learned <= at) && reports.all(|(value, _)| value == mine)
    }
}

impl Process {
    /// Forgets a leg's hashes. Either its connection was lost, possibly with a response, so whole windows may be
    /// copied, or the leg has failed and receives no more writes.
    pub(crate) fn forget_hashes(&mut self, leg: LegId, now: u64) {
        for lba in self.io.values().filter(|flight| flight.leg == leg).filter_map(|flight| flight.hashes) {
            self.known_hashes.forget_contents(lba, now);
        }
        self.known_hashes.values.retain(|(_, l), _| *l != leg);
        self.known_hashes.written.retain(|(_, l), _| *l != leg);
    }
}

fn hash(value: u64) -> [u8; HASH_BYTES] {
    let mut bytes = [0; HASH_BYTES];
    bytes[..8].copy_from_slice(&value.to_le_bytes());
    bytes[8..].copy_from_slice(&value.wrapping_mul(0x9E37_79B9_7F4A_7C15).to_le_bytes());
    bytes
}

impl World {
    /// Returns whether the replica simulates a data plane that does not support hash requests.
    fn is_hashless(&self, replica: usize) -> bool {
        self.scenario.seed % 4 == 3 && (self.scenario.seed / 4) % REPLICAS as u64 == replica as u64
    }

    /// Returns the number of blocks per bit in a map of holes, or 0 if the run uses no such maps.
    pub(crate) fn hole_blocks(&self) -> u32 {
        (self.scenario.seed / 5 % 3) as u32
    }

    /// Requests a map of holes from a replica.
    pub(crate) fn hole_io(&mut self, me: EngineRef, (leg, io): (LegId, IoId), range: BlockRange) {
        let Some(process) = self.process(me) else { return };
        process.known_hashes.hole_requests.insert(io);
        self.hash_io(me, (leg, io), (range.lba, range.blocks));
    }

    fn holes_done(&mut self, me: EngineRef, (leg, io): (LegId, IoId), values: &[u64]) {
        let mut map = vec![0; values.len().div_ceil(8)];
        for (bit, chunk) in values.chunks(self.hole_blocks() as usize).enumerate() {
            map[bit / 8] |= u8::from(chunk.iter().all(|value| *value == 0)) << (bit % 8);
        }
        self.feed_core(me, Input::Holes { leg, io, map: map.into() });
    }

    /// Requests hashes from a replica.
    pub(crate) fn hash_io(&mut self, me: EngineRef, (leg, io): (LegId, IoId), (lba, blocks): (u64, u32)) {
        let now = self.now;
        let Some(process) = self.process(me) else { return };
        let epoch = process.epoch;
        let restores = matches!(&process.job, Job::Serving(core) if core.restores_checksums(leg, io));
        let Some(state) = process.legs.get(&leg).copied() else { return };
        let Some(conn) = state.conn else {
            return self.fail(format!("the core asks {leg:?} for hashes, which it was told is lost"));
        };
        process
            .io
            .insert(io, InFlightIo { leg, payload: Payload::Probe, sent: now, hashes: Some(lba), changes: (0, 0) });
        if self.is_hashless(state.replica) {
            let body = ToEngine::IoReply { conn, leg, io, result: Err(LegError::Other) };
            return self.post(MS / 10, Event::Engine { to: me, body });
        }
        let data = vec![0; blocks as usize];
        self.send_replica(
            me,
            state.replica,
            ToReplica::Io {
                conn,
                epoch,
                io,
                leg,
                op: Op::Read,
                lba,
                data,
                is_copy: false,
                restores,
                note: Default::default(),
            },
        );
    }

    /// Handles a replica's response to a hash request. `asked` is the request's first block and send time.
    pub(crate) fn hashes_done(
        &mut self,
        me: EngineRef,
        (leg, io): (LegId, IoId),
        asked: (u64, u64),
        result: Result<Vec<u64>, LegError>,
    ) {
        let has_extents = self.scenario.extent_regions() > 1;
        let now = self.now;
        let Some(process) = self.process(me) else { return };
        // A rebuild does not see the hashes that a resync has requested.
        let may_be_resync =
            has_extents && matches!(&process.job, Job::Serving(core) if core.status().inherited_regions > 0);
        let is_for_holes = process.known_hashes.hole_requests.remove(&io);
        let input = match result {
            Ok(values) if is_for_holes => return self.holes_done(me, (leg, io), &values),
            Ok(values) => {
                if !may_be_resync {
                    process.known_hashes.learn(leg, asked, &values, now);
                }
                self.outcome.hashed += values.len() as u64;
                let data: Arc<[u8]> = values.iter().flat_map(|value| hash(*value)).collect();
                Input::Hashes { leg, io, data }
            }
            Err(error) => {
                process.known_hashes.forget_contents(asked.0, now);
                Input::LegDone { leg, io, result: Err(error) }
            }
        };
        self.feed_core(me, input);
    }

    /// Checks that a write to a leg does not copy blocks that the replica is known to have.
    pub(crate) fn check_redundant_copy(
        &mut self,
        me: EngineRef,
        leg: LegId,
        payload: Payload,
        (lba, blocks): (u64, u32),
    ) {
        let now = self.now;
        let Some(process) = self.process(me) else { return };
        let Job::Serving(core) = &process.job else { return };
        let in_sync = &core.config().in_sync;
        let is_member = |l: &LegState| in_sync.contains(&replica_id(l.replica));
        let members: Vec<LegId> = process.legs.iter().filter(|(_, l)| is_member(l)).map(|(id, _)| *id).collect();
        let vain = match payload {
            Payload::Copy(CopySlot(slot)) if slot < COPY_QUEUE_DEPTH => {
                let decided = process.known_hashes.read_at.get(&slot).copied().unwrap_or(0);
                (lba..lba + u64::from(blocks)).find(|lba| process.known_hashes.is_known(*lba, leg, &members, decided))
            }
            _ => None,
        };
        if matches!(payload, Payload::Host(_)) {
            // A failed in-sync replica does not receive the write, so its contents become stale.
            process.legs.keys().for_each(|other| process.known_hashes.outdate(*other, (lba, blocks), now));
        }
        process.known_hashes.changed(leg, (lba, blocks), u64::MAX);
        if let Some(lba) = vain {
            self.fail(format!("block {lba} is copied to {leg:?}, which said that it holds it"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_from_before_a_write_stays_stale_after_a_failed_request() {
        let [source, target] = [0, 1].map(LegId);
        let mut known = KnownHashes::default();
        known.changed(source, (8, 1), 20);
        known.forget_contents(0, 25);
        known.learn(source, (8, 10), &[7], 30);
        known.learn(target, (8, 30), &[7], 40);
        assert!(!known.is_known(8, target, &[source], 50));
        known.learn(source, (8, 30), &[7], 40);
        assert!(known.is_known(8, target, &[source], 50));
    }

    #[test]
    fn a_response_counts_only_if_no_other_request_of_its_window_has_failed() {
        let [source, target] = [0, 1].map(LegId);
        let mut known = KnownHashes::default();
        known.forget_contents(8, 20);
        known.learn(target, (8, 10), &[7], 30);
        known.learn(source, (8, 30), &[7], 40);
        assert!(!known.is_known(8, target, &[source], 50));
        known.learn(target, (8, 30), &[7], 40);
        assert!(known.is_known(8, target, &[source], 50));
    }
}
