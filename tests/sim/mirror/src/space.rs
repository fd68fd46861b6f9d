//! Disks that run out of space, and the checks of rule 27.
//!
//! *The fault.* A thin disk (an lvstore, or a sparse file) cannot change the blocks that it has not allocated: those in holes and
//! in snapshots. Its metadata area is preallocated. A copy-on-write disk can change nothing, its metadata area included. On both, a
//! copy skips the blocks that are already equal, as the engine's does.
//!
//! *The checks* use only what the replicas responded, not the state of the mirror:
//! - A change does not fail for lack of space if enough in-sync replicas took it.
//! - A replica leaves the in-sync set for lack of space only if it rejected a write that enough others took, or a resync that
//!   could not be done in any direction, or if the manager removes it anyway.

use std::collections::{BTreeMap, BTreeSet};

use mirror_core::{DropReason, HostError, HostId, HostResult, LegError, LegId, Payload, ReplicaId};

use crate::Rng;
use crate::engine::{Job, Process};
use crate::faults::{Fault, FaultKind, MS};
use crate::replica::DiskIo;
use crate::world::{EngineRef, REPLICAS, World, replica_id, replica_index};

/// What a full disk cannot write.
#[derive(Debug, Default)]
pub(crate) struct Shortage {
    pub(crate) until: u64,
    /// Blocks that cannot be changed.
    blocks: BTreeSet<usize>,
    copy_on_write: bool,
}

impl Shortage {
    pub(crate) fn rejects(&self, now: u64, block: usize) -> bool {
        now < self.until && (self.copy_on_write || self.blocks.contains(&block))
    }

    pub(crate) fn rejects_metadata(&self, now: u64) -> bool {
        now < self.until && self.copy_on_write
    }
}

/// The replicas' responses to one host write.
#[derive(Debug, Default)]
struct Change {
    /// In sync when the change was first sent.
    members: BTreeSet<usize>,
    took: BTreeSet<usize>,
    /// Those of them whose connection has not been lost since.
    connected: BTreeSet<usize>,
    full: BTreeSet<usize>,
    /// The volume was frozen meanwhile, so a rebuild may have copied the change, and it cannot be undone.
    frozen: bool,
}

/// The out-of-space responses that one engine has received.
#[derive(Debug, Default)]
pub(crate) struct Evidence {
    changes: BTreeMap<HostId, Change>,
    /// The in-sync set before the mirror's latest input.
    members: BTreeSet<ReplicaId>,
    /// Replicas that rule 27 allows to leave.
    may_leave: BTreeSet<usize>,
    /// Replicas that the manager has asked to remove.
    removing: BTreeSet<usize>,
    /// Replicas that rejected a metadata write.
    full_metadata: BTreeSet<usize>,
}

impl Evidence {
    pub(crate) fn frozen(&mut self) {
        self.changes.values_mut().for_each(|change| change.frozen = true);
    }

    /// Records that the manager has requested a replica's removal, or that the mirror has rejected the request.
    pub(crate) fn set_removing(&mut self, replica: usize, removing: bool) {
        _ = if removing { self.removing.insert(replica) } else { self.removing.remove(&replica) };
    }

    pub(crate) fn lost(&mut self, replica: usize) {
        for change in self.changes.values_mut() {
            change.connected.remove(&replica);
        }
    }
}

/// Draws the out-of-space faults of a seed. They have a generator of their own, so that they do not change its other faults.
pub(crate) fn draw(seed: u64, until_ns: u64) -> Vec<Fault> {
    let mut rng = Rng::salted(seed ^ 0x27_27_27_27);
    let count = if rng.permille(300) { rng.range(1, 3) } else { 0 };
    let fault = |_| {
        let kind =
            FaultKind::OutOfSpace { replicas: 1 + rng.index((1 << REPLICAS) - 1), copy_on_write: rng.permille(300) };
        Fault { at: rng.range(20 * MS, until_ns), for_ns: rng.range(20 * MS, 600 * MS), kind }
    };
    (0..count).map(fault).collect()
}

/// The in-sync replicas that are not about to leave, and the minimum size of the in-sync set.
fn staying(process: &Process) -> (BTreeSet<usize>, usize) {
    let Job::Serving(core) = &process.job else { return (BTreeSet::new(), 1) };
    let mut members: BTreeSet<usize> = core.config().in_sync.iter().map(replica_index).collect();
    for leg in core.status().leaving.iter().filter_map(|leg| process.legs.get(leg)) {
        members.remove(&leg.replica);
    }
    members.retain(|member| !process.space.removing.contains(member));
    (members, core.config().members_min())
}

impl Process {
    /// Records a replica's response to an I/O before the mirror receives it.
    pub(crate) fn note_response(&mut self, leg: LegId, payload: Payload, error: Option<LegError>) {
        let (Some(state), Payload::Host(id)) = (self.legs.get(&leg), payload) else { return };
        let Some(change) = self.space.changes.get_mut(&id) else { return };
        if error.is_none() {
            change.took.insert(state.replica);
            change.connected.insert(state.replica);
        } else if error == Some(LegError::NoSpace) {
            change.full.insert(state.replica);
            // A rebuild target has failed, even if the membership update that makes it in-sync is already in flight.
            if !self.space.members.contains(&replica_id(state.replica)) {
                self.space.may_leave.insert(state.replica);
            }
        }
    }
}

impl World {
    /// The number of replicas that the volume's spec requests: fewer than there are, as many, or more.
    pub(crate) fn requested_replicas(&self) -> u32 {
        2 + (self.scenario.seed / 2 % 4) as u32
    }

    fn is_enough(&self, holders: usize, minimum: usize) -> bool {
        holders >= minimum && holders * 2 >= self.requested_replicas() as usize
    }

    pub(crate) fn run_out_of_space(&mut self, replicas: usize, copy_on_write: bool, until: u64) {
        // A block in which replicas differ was written recently, so it is allocated.
        let first = self.replicas[0].media.blocks();
        let is_equal =
            |at: &usize| self.replicas.iter().all(|replica| replica.media.blocks().get(*at) == first.get(*at));
        let equal: Vec<usize> = (0..first.len()).filter(is_equal).collect();
        for r in (0..REPLICAS).filter(|r| replicas >> r & 1 == 1) {
            let blocks = equal.iter().copied().filter(|_| self.rng.permille(400)).collect();
            self.replicas[r].shortage = Shortage { until, blocks, copy_on_write };
        }
    }

    /// Records that a host write is sent to a replica.
    pub(crate) fn change_sent(&mut self, me: EngineRef, id: HostId) {
        let Some(process) = self.process(me).filter(|process| !process.space.changes.contains_key(&id)) else { return };
        let frozen = matches!(&process.job, Job::Serving(core) if core.status().frozen);
        let change = Change { members: staying(process).0, frozen, ..Change::default() };
        process.space.changes.insert(id, change);
    }

    /// A replica has rejected a copy for lack of space. If a resync can be done the other way round, that is no reason to leave.
    pub(crate) fn note_rejected_copy(&mut self, r: usize, io: &DiskIo) {
        let is_simple = |fault: &Fault| {
            matches!(fault.kind, FaultKind::OutOfSpace { copy_on_write: false, .. } | FaultKind::EngineCrash)
        };
        let now = self.now;
        let first = io.lba as usize;
        let fixed = |r: usize, at: usize| {
            self.replicas[r].shortage.rejects(now, at).then(|| self.replicas[r].media.blocks().get(at).copied())
        };
        let conflicts =
            |at: usize| (0..REPLICAS).any(|other| fixed(r, at).zip(fixed(other, at)).is_some_and(|(a, b)| a != b));
        // A corrupt block that cannot be overwritten can be copied in neither direction.
        let is_stuck =
            |at: usize| fixed(r, at).is_some() && self.replicas[r].media.checksums.verify(at..at + 1).is_err();
        // With other faults, the full replica may be unfit as a source: unreadable, or without its cache.
        if !self.outcome.faults.iter().all(is_simple)
            || (first..first + io.data.len()).any(|at| conflicts(at) || is_stuck(at))
        {
            self.allow_departure(io.from, r);
        }
    }

    /// A replica leaves anyway, and the mirror may name a write that it rejected as the reason.
    pub(crate) fn allow_departure(&mut self, me: EngineRef, r: usize) {
        if let Some(process) = self.process(me) {
            process.space.may_leave.insert(r);
        }
    }

    /// A replica has rejected a metadata write for lack of space.
    pub(crate) fn note_rejected_metadata(&mut self, me: EngineRef, r: usize) {
        if let Some(process) = self.process(me) {
            process.space.full_metadata.insert(r);
            // As with data, a rebuild target has failed even if its join is already in flight.
            if !process.space.members.contains(&replica_id(r)) {
                process.space.may_leave.insert(r);
            }
        }
    }

    /// Notes which full replicas the responses so far allow to leave. Called before each input of the mirror.
    pub(crate) fn weigh_evidence(&mut self, me: EngineRef) {
        if let Some(Process { job: Job::Serving(core), space, .. }) = self.process(me)
            && space.members != core.config().in_sync
        {
            space.members.clone_from(&core.config().in_sync);
        }
        let Some(process) = self.process_ref(me) else { return };
        let space = &process.space;
        if space.full_metadata.is_empty() && space.changes.values().all(|change| change.full.is_empty()) {
            return;
        }
        let Job::Serving(core) = &process.job else { return };
        let config = core.config();
        let minimum = core.config().members_min();
        // The next input may be the one by which a rebuild target joins.
        let others = config.in_sync.len() + config.rebuilding.len() - 1;
        let by_metadata = space.full_metadata.iter().filter(|_| self.is_enough(others, minimum));
        let justified =
            space.changes.values().filter(|change| change.frozen || self.is_enough(change.took.len(), minimum));
        let may_leave: Vec<usize> = justified.flat_map(|change| &change.full).chain(by_metadata).copied().collect();
        if let Some(process) = self.process(me) {
            process.space.may_leave.extend(may_leave);
        }
    }

    /// The first check: a change is completed.
    pub(crate) fn check_completion(&mut self, me: EngineRef, id: HostId, result: HostResult) {
        self.outcome.capacity_exceeded += u32::from(result == Err(HostError::NoSpace));
        let Some(process) = self.process(me) else { return };
        let Some(change) = process.space.changes.remove(&id).filter(|_| result == Err(HostError::NoSpace)) else {
            return;
        };
        let (members, minimum) = staying(process);
        let holders = change.connected.iter().filter(|r| change.members.contains(r) && members.contains(r)).count();
        if self.is_enough(holders, minimum) {
            self.fail(format!("{me:?} fails a change for lack of space although {holders} in-sync replicas took it"));
        }
    }

    /// The second check: a leg is dropped. A rebuild target may be dropped at any time.
    pub(crate) fn check_departure(&mut self, me: EngineRef, r: usize, reason: DropReason) {
        let Some(process) = self.process(me) else { return };
        let was_member = process.space.members.contains(&replica_id(r));
        let may_leave = process.space.may_leave.remove(&r);
        process.space.full_metadata.remove(&r);
        process.space.set_removing(r, false);
        process.space.lost(r);
        if was_member
            && matches!(reason, DropReason::WriteFailed(LegError::NoSpace) | DropReason::MetaFailed(LegError::NoSpace))
        {
            self.outcome.left_for_space += 1;
            if !may_leave {
                self.fail(format!("{me:?} ejects r{r} for lack of space although too few replicas took the write"));
            }
        }
    }
}
