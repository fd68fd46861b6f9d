//! Snapshots: an operator requests one, the agent has the replicas take it, and the simulator checks its contents (rule
//! 19).
//!
//! *What it is.* A minimal model of the agent's part. While the mirror pauses host I/O, the agent sends a request to
//! every in-sync replica over the network. Replicas that respond in time have the snapshot. If some do not, the agent
//! chooses at random between continuing without them and aborting.
//!
//! *Checks.* When the membership record names a snapshot, every in-sync replica has it, all replicas of it are
//! identical, and each block has a value that a read between the request and the recording could have returned. At the
//! end of the run the contents are unchanged, despite any power losses. No checksum of the snapshot is outdated.
//!
//! *Invariants.* A snapshot that a replica took too late, after the attempt was aborted or the request timed out, is
//! ignored.

use std::collections::{BTreeMap, BTreeSet};

use mirror_core::{Config, EngineIncarnation, Epoch, Input, ReplicaId, SnapshotError, SnapshotId, TreeVersion};

use crate::Rng;
use crate::engine::Job;
use crate::faults::MS;
use crate::history::Stamp;
use crate::world::{BLOCKS, EngineRef, Event, ToEngine, ToReplica, World, name, replica_id, replica_index};

/// Maximum time for which the agent asks the mirror to pause host I/O.
const HOLD_NS: u64 = 200 * MS;
/// Time for which the agent waits for the replicas.
const TAKE_NS: u64 = 80 * MS;

/// An agent's attempt to take a snapshot.
#[derive(Debug)]
pub(crate) struct SnapshotAttempt {
    id: SnapshotId,
    /// Replicas that have not responded yet.
    waiting: BTreeSet<usize>,
    taken: BTreeSet<ReplicaId>,
    failed: bool,
}

/// A snapshot that was committed to the membership record.
#[derive(Debug)]
struct Recorded {
    id: SnapshotId,
    holders: BTreeSet<usize>,
    blocks: Vec<u64>,
}

/// The simulator's view of snapshots.
#[derive(Debug)]
pub(crate) struct Snapshots {
    rng: Rng,
    /// This run has snapshots.
    wanted: bool,
    /// Request time of each snapshot.
    asked: BTreeMap<SnapshotId, Stamp>,
    recorded: Vec<Recorded>,
}

impl Snapshots {
    /// Uses a separate random number generator, so that runs without snapshots are unaffected.
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = Rng::salted(seed.rotate_left(17) ^ 0x0005_4a97);
        let wanted = rng.permille(400);
        Self { rng, wanted, asked: BTreeMap::new(), recorded: Vec::new() }
    }
}

impl World {
    /// Schedules snapshot requests at random times.
    pub(crate) fn plan_snapshots(&mut self, until: u64) {
        if self.snapshots.wanted {
            for _ in 0..self.snapshots.rng.range(1, 6) {
                let at = self.snapshots.rng.range(20 * MS, until);
                self.post_at(at, Event::Snapshot);
            }
        }
    }

    /// Simulates a recurring job that requests a snapshot as soon as the volume is open.
    pub(crate) fn snapshot_after_open(&mut self) {
        if self.snapshots.wanted && self.snapshots.rng.permille(500) {
            let after = self.snapshots.rng.range(0, 30 * MS);
            self.post(after, Event::Snapshot);
        }
    }

    /// Returns whether this run has snapshots.
    pub(crate) fn has_snapshots(&self) -> bool {
        self.snapshots.wanted
    }

    /// Snapshots that were recorded, with the replicas that have them.
    pub(crate) fn recorded_snapshots(&self) -> impl Iterator<Item = (SnapshotId, BTreeSet<usize>)> + '_ {
        let has = |r: &usize, id: &SnapshotId| self.replicas[*r].snapshots.contains_key(id);
        let holders = move |s: &Recorded| s.holders.iter().copied().filter(|r| has(r, &s.id)).collect();
        self.snapshots.recorded.iter().map(move |s| (s.id.clone(), holders(s)))
    }

    /// Returns the contents of a recorded snapshot, padded with zeroes beyond its size.
    pub(crate) fn snapshot_blocks(&self, id: &SnapshotId) -> Option<Vec<u64>> {
        let mut blocks = self.snapshots.recorded.iter().find(|s| s.id == *id).map(|s| s.blocks.clone())?;
        blocks.resize(usize::try_from(BLOCKS).unwrap_or(usize::MAX), 0);
        Some(blocks)
    }

    pub(crate) fn request_snapshot(&mut self) {
        if let Some(active) = self.manager.active {
            self.post(0, Event::Engine { to: active, body: ToEngine::Snapshot });
        }
    }

    /// Forgets pending snapshot requests when the hosts' history is reset.
    pub(crate) fn forget_snapshots(&mut self) {
        self.snapshots.asked.clear();
    }

    pub(crate) fn begin_snapshot(&mut self, me: EngineRef) {
        let id = name(SnapshotId::new(&format!("s{}", self.fresh_id())));
        let at = self.stamp();
        let serving = |w: &mut Self| w.process(me).is_some_and(|p| p.is_serving() && p.snapshot.is_none());
        if serving(self) {
            self.trace(|| format!("{me:?} begins snapshot {id}"));
            self.snapshots.asked.insert(id.clone(), at);
            if let Some(process) = self.process(me) {
                let taking =
                    SnapshotAttempt { id: id.clone(), waiting: BTreeSet::new(), taken: BTreeSet::new(), failed: false };
                process.snapshot = Some(taking);
            }
            self.feed_core(me, Input::SnapshotBegin { id, hold_ns: HOLD_NS });
        }
    }

    /// Requests the snapshot from all in-sync replicas concurrently, now that they are identical and quiesced.
    pub(crate) fn snapshot_held(&mut self, me: EngineRef, id: SnapshotId, members: &[ReplicaId]) {
        self.trace(|| format!("{me:?} holds hosts for {id}"));
        let Some(process) = self.process(me) else { return };
        let epoch = process.epoch;
        let instance = process.instance().clone();
        let Some(taking) = process.snapshot.as_mut().filter(|t| t.id == id) else { return };
        taking.waiting = members.iter().map(replica_index).collect();
        for replica in taking.waiting.clone() {
            let body = ToReplica::Snapshot { id: id.clone(), epoch, instance: instance.clone() };
            self.send_replica(me, replica, body);
        }
        self.post(TAKE_NS, Event::Engine { to: me, body: ToEngine::SnapshotTimeout { id } });
    }

    /// Handles a request to take a snapshot. Only the engine that has fenced the replica may make it.
    pub(crate) fn take_snapshot(
        &mut self,
        r: usize,
        from: EngineRef,
        id: SnapshotId,
        (epoch, instance): (Epoch, EngineIncarnation),
    ) {
        let now = self.now;
        let replica = &mut self.replicas[r];
        let owned = replica.allowed && replica.epoch == epoch && replica.instance.as_ref() == Some(&instance);
        let taken = owned && now >= replica.full_until;
        if taken {
            let mut disk = replica.media.clone();
            disk.checksums.remove_corruption();
            disk.checksums.flush();
            // The snapshot has the replica's current size. After a revert, the blocks beyond that size read as zeroes.
            (self.sizes.capacity(r)..BLOCKS as usize).for_each(|at| disk.initialize(at, 0));
            replica.snapshots.entry(id.clone()).or_insert(disk);
        }
        self.trace(|| format!("r{r} takes {id}: {taken}"));
        self.send_engine(from, r, ToEngine::SnapshotTaken { replica: r, id, taken });
    }

    pub(crate) fn snapshot_taken(&mut self, me: EngineRef, replica: usize, id: &SnapshotId, taken: bool) {
        let Some(taking) = self.process(me).and_then(|p| p.snapshot.as_mut()).filter(|t| t.id == *id) else { return };
        if !taking.waiting.remove(&replica) {
            return;
        }
        if taken {
            taking.taken.insert(replica_id(replica));
        } else {
            taking.failed = true;
        }
        if taking.waiting.is_empty() {
            self.finish_snapshot(me);
        }
    }

    pub(crate) fn snapshot_timeout(&mut self, me: EngineRef, id: &SnapshotId) {
        let taking = self.process(me).and_then(|p| p.snapshot.as_mut());
        if let Some(taking) = taking.filter(|t| t.id == *id && !t.waiting.is_empty()) {
            taking.waiting.clear();
            taking.failed = true;
            self.finish_snapshot(me);
        }
    }

    fn finish_snapshot(&mut self, me: EngineRef) {
        let go_on = self.snapshots.rng.permille(600);
        let Some(taking) = self.process(me).and_then(|p| p.snapshot.as_ref()) else { return };
        let id = taking.id.clone();
        let input = if taking.failed && !go_on {
            Input::SnapshotAbort { id }
        } else {
            Input::SnapshotTaken { id, replicas: taking.taken.clone() }
        };
        self.feed_core(me, input);
    }

    pub(crate) fn snapshot_done(
        &mut self,
        me: EngineRef,
        id: &SnapshotId,
        result: &Result<TreeVersion, SnapshotError>,
    ) {
        self.trace(|| format!("{me:?} snapshot {id}: {result:?}"));
        let Some(process) = self.process(me) else { return };
        process.snapshot.take_if(|t| t.id == *id);
        let Job::Serving(core) = &process.job else { return };
        if result.is_ok() && core.config().tree.last.as_ref().is_none_or(|last| last.id != *id) {
            self.fail(format!("{me:?} says that {id} is recorded, but its record names another snapshot"));
        }
    }

    /// Checks a new snapshot when the membership record that names it is committed.
    pub(crate) fn snapshot_recorded(&mut self, record: &Config) {
        let Some(last) = &record.tree.last else { return };
        let Some(asked) = self.snapshots.asked.remove(&last.id) else { return };
        self.outcome.snapshots += 1;
        // A replica that is restored right after taking the snapshot has lost it again.
        let kept =
            |r: &usize| self.replicas[*r].past.image.is_none() || self.replicas[*r].snapshots.contains_key(&last.id);
        let holders: BTreeSet<usize> = record.in_sync.iter().map(replica_index).filter(kept).collect();
        if let Some(r) = holders.iter().find(|r| !self.replicas[**r].snapshots.contains_key(&last.id)) {
            return self.fail(format!("snapshot {} is recorded, but member r{r} has not taken it", last.id));
        }
        // Blocks beyond the end of the volume are unspecified.
        let size = usize::try_from(record.size_blocks).unwrap_or(usize::MAX);
        if let Some(lba) =
            holders.iter().find_map(|r| self.replicas[*r].snapshots[&last.id].checksums.first_outdated(size))
        {
            return self.fail(format!("block {lba} of snapshot {} has an outdated checksum", last.id));
        }
        let copies: Vec<Vec<u64>> =
            holders.iter().map(|r| self.replicas[*r].snapshots[&last.id].blocks()[..size].to_vec()).collect();
        if copies.windows(2).any(|pair| pair[0] != pair[1]) {
            return self.fail(format!("copies of snapshot {} differ: {copies:?}", last.id));
        }
        let end = self.stamp();
        let blocks = copies.into_iter().next().unwrap_or_default();
        for (block, value) in (0..BLOCKS).zip(&blocks) {
            if let Err(contradiction) = self.history.read(block, *value, asked, end) {
                return self.fail(format!("snapshot {}: {contradiction}", last.id));
            }
        }
        self.snapshots.recorded.push(Recorded { id: last.id.clone(), holders, blocks });
    }

    /// Checks that every snapshot is unchanged on every disk that has not been wiped since.
    pub(crate) fn check_snapshots(&mut self) {
        for Recorded { id, holders, blocks } in &self.snapshots.recorded {
            let copies = holders.iter().filter_map(|r| Some((r, self.replicas[*r].snapshots.get(id)?)));
            for (r, copy) in copies {
                if copy.blocks()[..blocks.len()] != blocks[..] {
                    let what = format!("snapshot {id} on r{r} has lost what it held: {:?} {blocks:?}", copy.blocks());
                    self.trace(|| format!("VIOLATION {what}"));
                    self.outcome.violation.get_or_insert(what);
                    return;
                }
            }
        }
    }
}
