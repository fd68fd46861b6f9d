//! Snapshot reverts: an operator requests one while hosts are detached, the agent has the replicas prepare a new head,
//! and the replicas switch to it when they are next fenced (rules 9 and 19).
//!
//! *What it is.* An operator detaches the hosts, waits for their I/O to drain, and sends the request to the engine. Its
//! agent has every in-sync replica with the snapshot create a head from it, alongside the current head. The hosts
//! reattach when the revert has failed or an engine is ready again.
//!
//! *Checks.* When the membership record names a new head, every in-sync replica has prepared it with the contents of
//! the snapshot. When an engine becomes ready, all its in-sync replicas serve the head in the record. Until they write,
//! reattached hosts see exactly the snapshot, regardless of which replica serves the read and which faults occurred. A
//! revert that hosts have observed is never undone.
//!
//! *Invariants.* The old head is kept until the replica's superblock records the new one, because until then a stale
//! record may undo the revert (rule 21). A head that was prepared but never recorded is deleted in the next epoch.

use std::collections::BTreeSet;

use mirror_core::format::{RegionBits, Superblock};
use mirror_core::ops::heads::{Over, Spare, change_over, may_go};
use mirror_core::{
    Checkpoint, Config, EngineIncarnation, Epoch, Head, HeadId, Input, OpenParams, ReplicaId, RevertError, SnapshotId,
    TreeVersion,
};

use crate::Rng;
use crate::disk::Disk;
use crate::engine::Job;
use crate::faults::MS;
use crate::history::History;
use crate::model_bug::ModelBug;
use crate::replica::Replica;
use crate::world::{BLOCKS, EngineRef, Event, ToEngine, ToReplica, World, layout, name, replica_id, replica_index};

/// Time limit for updating the membership record.
const WITHIN_NS: u64 = 200 * MS;
/// Time for which the agent waits for the replicas.
const PREPARE_NS: u64 = 80 * MS;
/// Time for which an operator waits for host I/O to drain.
const DETACH_NS: u64 = 300 * MS;

/// The part of a fencing request that specifies which data to serve.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Serve {
    pub(crate) head: Option<Head>,
    pub(crate) member: bool,
    /// The replica's checkpoint in the record.
    pub(crate) confirmed: Option<Checkpoint>,
}

/// A head that a replica keeps in addition to the one that it serves.
#[derive(Debug, Clone)]
pub(crate) struct SpareHead {
    disk: Disk,
    of: Spare,
}

/// An agent's attempt to prepare a revert.
#[derive(Debug)]
pub(crate) struct RevertAttempt {
    head: Head,
    holders: BTreeSet<usize>,
    /// Replicas that have not responded yet.
    waiting: BTreeSet<usize>,
    prepared: BTreeSet<ReplicaId>,
    failed: bool,
}

/// The simulator's view of reverts.
#[derive(Debug)]
pub(crate) struct Reverts {
    rng: Rng,
    /// This run has reverts.
    wanted: bool,
    /// The hosts are detached.
    pub(crate) detached: bool,
    /// The head that the hosts saw when they last attached.
    head: Option<Head>,
    /// All heads that the hosts have seen.
    seen: Vec<Option<Head>>,
    /// A host command has succeeded since the hosts first saw the current head.
    pub(crate) answered: bool,
}

impl Reverts {
    /// Uses a separate random number generator, as snapshots do.
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = Rng::salted(seed.rotate_left(23) ^ 0x007e_7e27);
        let wanted = rng.permille(600);
        Self { rng, wanted, detached: false, head: None, seen: vec![None], answered: false }
    }
}

impl Replica {
    /// Creates a head from a snapshot.
    fn prepare(&mut self, head: &Head, epoch: Epoch, at_once: bool) -> bool {
        let Some(disk) = self.snapshots.get(&head.of).cloned() else { return false };
        if at_once {
            self.media = disk.clone();
        }
        self.heads.insert(Some(head.id.clone()), SpareHead { disk, of: Spare { epoch, left: false } });
        true
    }

    /// Switches to the head that a fencing request names. Returns false if that is not possible.
    pub(crate) fn change_over(&mut self, serve: &Serve, epoch: Epoch, hasty: bool) -> bool {
        let wanted = serve.head.as_ref().map(|h| h.id.clone());
        let member = serve.member && serve.confirmed.is_none_or(|confirmed| confirmed <= self.checkpoint());
        match change_over(self.head.as_ref(), wanted.as_ref(), self.heads.contains_key(&wanted), member) {
            Over::Stays => {}
            Over::Refused => return false,
            Over::Renames => self.head = wanted,
            Over::Changes => {
                if let Some(spare) = self.heads.remove(&wanted) {
                    let disk = std::mem::replace(&mut self.media, spare.disk);
                    let left = std::mem::replace(&mut self.head, wanted);
                    self.unflushed.clear();
                    self.table = Default::default();
                    self.heads.insert(left, SpareHead { disk, of: Spare { epoch, left: true } });
                }
            }
        }
        let carries = |s: Superblock| s.record.tree.head.map(|h| h.id) == self.head;
        let carried = Some(self.superblock().is_some_and(carries) || hasty);
        self.heads.retain(|_, spare| !may_go(spare.of, epoch, carried));
        true
    }

    /// Returns the regions in which the served head differs from the former head that the superblock names.
    fn compare_heads(&self, epoch: Epoch, regions: u32) -> Option<RegionBits> {
        let stored = self.superblock()?.record.tree.head.map(|head| head.id);
        let former = self.heads.get(&stored).filter(|spare| spare.of.left && self.epoch == epoch)?;
        let mut differing = RegionBits::empty(regions);
        for (lba, (old, new)) in (0..BLOCKS).zip(former.disk.blocks().iter().zip(self.media.blocks())) {
            if old != new {
                differing.insert(layout().region_of(lba));
            }
        }
        Some(differing)
    }

    /// Removes injected corruption from all heads that the replica may still serve.
    pub(crate) fn remove_corruption(&mut self) {
        let spares = self.heads.values_mut().map(|spare| &mut spare.disk);
        spares.chain([&mut self.media]).for_each(|disk| disk.checksums.remove_corruption());
    }

    /// Applies a power loss to the spare heads.
    pub(crate) fn heads_lose_power(&mut self, rng: &mut Rng) {
        for spare in self.heads.values_mut() {
            spare.disk.lose_power(rng);
        }
    }
}

impl World {
    /// Schedules revert requests at random times.
    pub(crate) fn plan_reverts(&mut self, until: u64) {
        if self.reverts.wanted && self.has_snapshots() {
            for _ in 0..self.reverts.rng.range(1, 4) {
                let at = self.reverts.rng.range(60 * MS, until);
                self.post_at(at, Event::Revert { until: None });
            }
        }
    }

    /// Detaches the hosts, waits for their I/O to drain, and requests a revert.
    pub(crate) fn revert_step(&mut self, until: Option<u64>) {
        let until = match until {
            None if self.reverts.detached || self.faults_over || self.held_snapshots().is_empty() => return,
            None => {
                self.trace(|| "hosts are detached for a revert".to_owned());
                self.reverts.detached = true;
                self.now + DETACH_NS
            }
            Some(_) if !self.reverts.detached => return,
            Some(until) => until,
        };
        if self.ops.is_empty()
            && let Some(active) = self.manager.active
        {
            return self.post(0, Event::Engine { to: active, body: ToEngine::Revert });
        }
        if self.now >= until || self.faults_over {
            self.reverts.detached = false;
            return;
        }
        self.post(5 * MS, Event::Revert { until: Some(until) });
    }

    pub(crate) fn begin_revert(&mut self, me: EngineRef) {
        let snapshots = self.held_snapshots();
        let id = name(HeadId::new(&format!("h{}", self.fresh_id())));
        let serving = self.process(me).is_some_and(|p| p.is_serving() && p.revert.is_none());
        if !serving || snapshots.is_empty() {
            return self.reattach_if_active(me);
        }
        let pick = self.reverts.rng.index(snapshots.len());
        let (of, holders) = snapshots[pick].clone();
        let head = Head { id, of };
        self.trace(|| format!("{me:?} begins to revert to {head:?}"));
        if let Some(process) = self.process(me) {
            let waiting = BTreeSet::new();
            let prepared = BTreeSet::new();
            process.revert = Some(RevertAttempt { head: head.clone(), holders, waiting, prepared, failed: false });
        }
        self.feed_core(me, Input::RevertBegin { head, within_ns: WITHIN_NS });
    }

    /// Sends a prepare request to every in-sync replica that has the snapshot, concurrently.
    pub(crate) fn revert_ready(&mut self, me: EngineRef, id: &HeadId, members: &[ReplicaId]) {
        let Some(process) = self.process(me) else { return };
        let epoch = process.epoch;
        let instance = process.instance().clone();
        let Some(preparing) = process.revert.as_mut().filter(|p| p.head.id == *id) else { return };
        let head = preparing.head.clone();
        let holders = &preparing.holders;
        preparing.waiting = members.iter().map(replica_index).filter(|r| holders.contains(r)).collect();
        for replica in preparing.waiting.clone() {
            let body = ToReplica::Prepare { head: head.clone(), epoch, instance: instance.clone() };
            self.send_replica(me, replica, body);
        }
        self.post(PREPARE_NS, Event::Engine { to: me, body: ToEngine::PrepareTimeout { id: id.clone() } });
    }

    /// Handles a request to prepare a head. Only the engine that has fenced the replica may make it.
    pub(crate) fn prepare_head(
        &mut self,
        r: usize,
        from: EngineRef,
        head: &Head,
        (epoch, instance): (Epoch, EngineIncarnation),
    ) {
        let now = self.now;
        let at_once = self.breaks(ModelBug::Rule19RevertAtOnce);
        let replica = &mut self.replicas[r];
        let owned = replica.allowed && replica.epoch == epoch && replica.instance.as_ref() == Some(&instance);
        let prepared = owned && now >= replica.full_until && replica.prepare(head, epoch, at_once);
        self.trace(|| format!("r{r} prepares {head:?}: {prepared}"));
        self.send_engine(from, r, ToEngine::Prepared { replica: r, id: head.id.clone(), prepared });
    }

    pub(crate) fn prepared(&mut self, me: EngineRef, replica: usize, id: &HeadId, prepared: bool) {
        let preparing = self.process(me).and_then(|p| p.revert.as_mut()).filter(|p| p.head.id == *id);
        let Some(preparing) = preparing else { return };
        if !preparing.waiting.remove(&replica) {
            return;
        }
        if prepared {
            preparing.prepared.insert(replica_id(replica));
        } else {
            preparing.failed = true;
        }
        if preparing.waiting.is_empty() {
            self.finish_preparing(me);
        }
    }

    pub(crate) fn prepare_timeout(&mut self, me: EngineRef, id: &HeadId) {
        let preparing = self.process(me).and_then(|p| p.revert.as_mut());
        let late = |p: &&mut RevertAttempt| p.head.id == *id && (!p.waiting.is_empty() || p.prepared.is_empty());
        if let Some(preparing) = preparing.filter(late) {
            preparing.waiting.clear();
            preparing.failed = true;
            self.finish_preparing(me);
        }
    }

    fn finish_preparing(&mut self, me: EngineRef) {
        let go_on = self.reverts.rng.permille(600);
        let Some(preparing) = self.process(me).and_then(|p| p.revert.as_ref()) else { return };
        let id = preparing.head.id.clone();
        let input = if preparing.failed && !go_on {
            Input::RevertAbort { id }
        } else {
            Input::RevertPrepared { id, replicas: preparing.prepared.clone() }
        };
        self.feed_core(me, input);
    }

    pub(crate) fn revert_done(&mut self, me: EngineRef, id: &HeadId, result: &Result<TreeVersion, RevertError>) {
        self.trace(|| format!("{me:?} revert {id}: {result:?}"));
        if let Some(process) = self.process(me) {
            process.revert.take_if(|p| p.head.id == *id);
        }
        match result {
            // If the engine keeps serving after the revert, the hosts reattach to it.
            Ok(_) => self.post(MS, Event::Engine { to: me, body: ToEngine::Reverted }),
            // The outcome becomes visible when the volume is reopened.
            Err(RevertError::Stopped) => {}
            Err(_) => self.reattach_if_active(me),
        }
    }

    /// Reattaches the hosts after a failed revert, or to an engine that keeps serving after a revert.
    pub(crate) fn reattach_if_active(&mut self, me: EngineRef) {
        if self.manager.active == Some(me) && self.process_ref(me).is_some_and(crate::engine::Process::is_serving) {
            self.attach_hosts(me);
        }
    }

    /// Attaches the hosts to an engine. After a revert, they start with an empty history and must see the snapshot.
    pub(crate) fn attach_hosts(&mut self, me: EngineRef) {
        let Some(process) = self.process_ref(me) else { return };
        let Job::Serving(core) = &process.job else { return };
        let head = core.config().tree.head.clone();
        self.check_heads(me, &head);
        self.reverts.detached = false;
        if head == self.reverts.head {
            return;
        }
        let back = self.reverts.seen.contains(&head);
        if back && self.reverts.answered {
            return self.fail(format!("{me:?} serves {head:?} again after hosts have used {:?}", self.reverts.head));
        }
        self.trace(|| format!("hosts find {head:?}"));
        self.restart_hosts(History::restart);
        if let Some(blocks) = head.as_ref().filter(|_| !back).and_then(|h| self.snapshot_blocks(&h.of)) {
            for (block, value) in (0..BLOCKS).zip(blocks) {
                let from = self.stamp();
                let to = self.stamp();
                if let Err(contradiction) = self.history.read(block, value, from, to) {
                    return self.fail(contradiction.to_string());
                }
            }
        }
        self.reverts.head.clone_from(&head);
        self.reverts.seen.push(head);
        self.reverts.answered = false;
    }

    /// Checks that every in-sync replica serves the head in the record. The engine may not know yet that a replica has
    /// left and that an operator is deleting its data.
    fn check_heads(&mut self, me: EngineRef, head: &Option<Head>) {
        let Some(process) = self.process_ref(me) else { return };
        let Job::Serving(core) = &process.job else { return };
        let epoch = process.epoch;
        let wanted = head.as_ref().map(|h| h.id.clone());
        let recorded = &self.commits.config.in_sync;
        let members = core.config().in_sync.intersection(recorded).map(replica_index);
        let kept = |replica: &Replica| replica.epoch == epoch && replica.past.image.is_none();
        let other = |r: &usize| kept(&self.replicas[*r]) && self.replicas[*r].head != wanted;
        if let Some(r) = members.filter(|_| self.scenario.check_bits).find(other) {
            self.fail(format!("{me:?} serves head {wanted:?}, but member r{r} has {:?}", self.replicas[r].head));
        }
    }

    /// Returns the regions that an agent reports as changed by a revert: the exact difference on one replica, a superset,
    /// or no response. The choice depends only on the seed and the epoch, so it consumes no random numbers.
    pub(crate) fn reverted_regions(&self, params: &OpenParams) -> Option<RegionBits> {
        // Runs with an injected bug get no response, which keeps the seeds that are known to reveal the bugs valid.
        #[cfg(feature = "injected-bugs")]
        if self.scenario.bug.is_some() {
            return None;
        }
        let epoch = params.config.epoch;
        let mut rng = Rng::salted(self.scenario.seed.rotate_left(17) ^ epoch.0);
        let regions = params.meta.inherited.len();
        let witnesses = params.revert_witnesses().filter(|_| self.scenario.model_bug.is_none() && rng.permille(600));
        let responses =
            witnesses.filter_map(|replica| self.replicas[replica_index(replica)].compare_heads(epoch, regions));
        let mut differing = responses.min_by_key(RegionBits::count)?;
        if rng.permille(300) {
            (0..regions).filter(|_| rng.permille(500)).for_each(|region| differing.insert(region));
        }
        Some(differing)
    }

    /// Checks that a newly recorded head exists on all in-sync replicas.
    pub(crate) fn revert_recorded(&mut self, before: &Config, after: &Config) {
        let Some(head) = after.tree.head.as_ref().filter(|h| Some(*h) != before.tree.head.as_ref()) else { return };
        self.outcome.reverts += 1;
        if !self.scenario.check_bits {
            return;
        }
        let Some(blocks) = self.snapshot_blocks(&head.of) else {
            return self.fail(format!("the volume is reverted to {}, which was never recorded", head.of));
        };
        for r in after.in_sync.iter().map(replica_index).filter(|r| self.replicas[*r].past.image.is_none()) {
            match self.replicas[r].heads.get(&Some(head.id.clone())) {
                None => return self.fail(format!("head {} is recorded, but member r{r} has not prepared it", head.id)),
                Some(spare) if spare.disk.blocks() != blocks => {
                    return self.fail(format!("head {} on r{r} is not what snapshot {} held", head.id, head.of));
                }
                Some(_) => {}
            }
        }
    }

    /// Returns the snapshots that at least one in-sync replica has, each with all replicas that have it.
    fn held_snapshots(&self) -> Vec<(SnapshotId, BTreeSet<usize>)> {
        let members: BTreeSet<usize> = self.membership_store.record.in_sync.iter().map(replica_index).collect();
        let held = |(_, holders): &(SnapshotId, BTreeSet<usize>)| !holders.is_disjoint(&members);
        self.recorded_snapshots().filter(held).collect()
    }
}
