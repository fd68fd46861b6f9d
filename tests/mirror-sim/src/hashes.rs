//! Hashes of blocks in the simulator: a replica reads its blocks and tells a hash of each.
//!
//! *What is checked.* A rebuild does not write a block to a replica which said, in the same words as a member, what it holds
//! there, unless somebody wrote it since. That it writes *enough* is seen by what hosts read and by disks that must be equal
//! in the end. One replica of some runs does not know the question.

use std::collections::BTreeMap;
use std::sync::Arc;

use mirror_core::{CopySlot, HASH_BYTES, Input, IoId, LegError, LegId, Op, Payload};

use crate::engine::{COPY_QUEUE_DEPTH, Flight, Job, LegState, Process};
use crate::faults::MS;
use crate::world::{EngineRef, Event, REPLICAS, ToEngine, ToReplica, World, replica_id};

/// What replicas told an engine of their blocks and nobody has written since.
#[derive(Debug, Default)]
pub(crate) struct Told {
    values: BTreeMap<(u64, LegId), u64>,
    /// When a block was last being written, as far as the engine knows: what was asked before says nothing of it.
    written: BTreeMap<(u64, LegId), u64>,
}

impl Told {
    /// Blocks of a leg are being written (`until` is `u64::MAX`), or were until now.
    pub(crate) fn changed(&mut self, leg: LegId, (lba, blocks): (u64, u32), until: u64) {
        for lba in lba..lba + u64::from(blocks) {
            self.values.remove(&(lba, leg));
            self.written.insert((lba, leg), until);
        }
    }

    /// Blocks were changed elsewhere, and will be here unless the leg has failed.
    fn outdate(&mut self, leg: LegId, (lba, blocks): (u64, u32), now: u64) {
        for lba in lba..lba + u64::from(blocks) {
            self.values.remove(&(lba, leg));
            let written = self.written.entry((lba, leg)).or_default();
            *written = now.max(*written);
        }
    }

    /// The answer to what a leg was asked at `sent`.
    fn learn(&mut self, leg: LegId, (lba, sent): (u64, u64), values: &[u64]) {
        for (lba, value) in (lba..).zip(values) {
            if self.written.get(&(lba, leg)).is_none_or(|until| *until < sent) {
                self.values.insert((lba, leg), *value);
            }
        }
    }

    /// One of these members told the same of this block, and none told otherwise, as they may in a region that awaits a resync.
    fn is_known(&self, lba: u64, leg: LegId, members: &[LegId]) -> bool {
        let Some(mine) = self.values.get(&(lba, leg)) else { return false };
        let all = (lba, LegId(0))..=(lba, LegId(u32::MAX));
        let mut told = self.values.range(all).filter(|((_, l), _)| members.contains(l)).peekable();
        told.peek().is_some() && told.all(|(_, value)| value == mine)
    }
}

impl Process {
    /// A leg's connection is lost, and perhaps an answer with it: then whole windows may be copied. Or the leg has failed,
    /// and gets no more writes.
    pub(crate) fn forget_told(&mut self, leg: LegId) {
        let asked = self.io.values().any(|flight| flight.leg == leg && flight.hashes.is_some());
        self.told.values.retain(|(_, l), _| *l != leg && !asked);
        self.told.written.retain(|(_, l), _| *l != leg);
    }
}

fn hash(value: u64) -> [u8; HASH_BYTES] {
    let mut bytes = [0; HASH_BYTES];
    bytes[..8].copy_from_slice(&value.to_le_bytes());
    bytes[8..].copy_from_slice(&value.wrapping_mul(0x9E37_79B9_7F4A_7C15).to_le_bytes());
    bytes
}

impl World {
    /// A replica of a program that does not know the question.
    fn is_hashless(&self, replica: usize) -> bool {
        self.scenario.seed % 4 == 3 && (self.scenario.seed / 4) % REPLICAS as u64 == replica as u64
    }

    /// Asks a replica for hashes.
    pub(crate) fn hash_io(&mut self, me: EngineRef, (leg, io): (LegId, IoId), (lba, blocks): (u64, u32)) {
        let now = self.now;
        let Some(process) = self.process(me) else { return };
        let epoch = process.epoch;
        let Some(state) = process.legs.get(&leg).copied() else { return };
        let Some(conn) = state.conn else {
            return self.fail(format!("the core asks {leg:?} for hashes, which it was told is lost"));
        };
        process.io.insert(
            io,
            Flight { leg, payload: Payload::Probe, sent: now, hashes: Some(lba), sums: None, changes: (0, 0) },
        );
        if self.is_hashless(state.replica) {
            let body = ToEngine::IoReply { conn, leg, io, result: Err(LegError::Other) };
            return self.post(MS / 10, Event::Engine { to: me, body });
        }
        let data = vec![0; blocks as usize];
        self.send_replica(
            me,
            state.replica,
            ToReplica::Io { conn, epoch, io, leg, op: Op::Read, lba, data, is_copy: false },
        );
    }

    /// A replica has answered what it was asked: from which block on, and when.
    pub(crate) fn hashes_done(
        &mut self,
        me: EngineRef,
        (leg, io): (LegId, IoId),
        asked: (u64, u64),
        result: Result<Vec<u64>, LegError>,
    ) {
        let Some(process) = self.process(me) else { return };
        let input = match result {
            Ok(values) => {
                process.told.learn(leg, asked, &values);
                self.outcome.hashed += values.len() as u64;
                let data: Arc<[u8]> = values.iter().flat_map(|value| hash(*value)).collect();
                Input::Hashes { leg, io, data }
            }
            Err(error) => {
                // Then whole windows may be copied.
                process.told = Told::default();
                Input::LegDone { leg, io, result: Err(error) }
            }
        };
        self.feed_core(me, input);
    }

    /// Blocks of a leg are changed.
    pub(crate) fn check_told(&mut self, me: EngineRef, leg: LegId, payload: Payload, (lba, blocks): (u64, u32)) {
        let now = self.now;
        let copies = matches!(payload, Payload::Copy(CopySlot(slot)) if slot < COPY_QUEUE_DEPTH);
        let Some(process) = self.process(me) else { return };
        let Job::Serving(core) = &process.job else { return };
        let in_sync = &core.config().in_sync;
        let is_member = |l: &LegState| in_sync.contains(&replica_id(l.replica));
        let members: Vec<LegId> = process.legs.iter().filter(|(_, l)| is_member(l)).map(|(id, _)| *id).collect();
        let vain = (lba..lba + u64::from(blocks)).find(|lba| copies && process.told.is_known(*lba, leg, &members));
        if matches!(payload, Payload::Host(_)) {
            // A member that has failed does not get it, and holds what nobody wants then.
            process.legs.keys().for_each(|other| process.told.outdate(*other, (lba, blocks), now));
        }
        process.told.changed(leg, (lba, blocks), u64::MAX);
        if let Some(lba) = vain.filter(|lba| !self.has_rotten(*lba)) {
            self.fail(format!("block {lba} is copied to {leg:?}, which said that it holds it"));
        }
    }
}
