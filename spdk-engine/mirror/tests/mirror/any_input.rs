//! For any input sequence: no panic, one completion per command, no success after a stop, and only valid records.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::common::{self, MS, Meta, config, geometry, regions, replica, with_bits};
use mirror_core::format::{META_BLOCK_BYTES, RegionBits, decode_bits};
use mirror_core::{
    Action, Config, ConfigVersion, DropReason, Event, Head, HeadId, HostId, Input, IoId, LegError, LegId, MetaOp,
    Mirror, Op, Options, Payload, ReplicaId, RevertError, Settings, SnapshotError, SnapshotId, UpdateId, UpdateOutcome,
    Verdict,
};
use proptest::prelude::*;

#[derive(Debug, Clone)]
enum Step {
    Host { op: u8, lba: u64, blocks: u32 },
    Finish { pick: usize, result: u8 },
    Unauthenticated { leg: u32, io: u64 },
    Lost(u32),
    Back { leg: u32, cache_lost: bool },
    Update { pick: u8 },
    WrongUpdate(u64),
    Logged,
    Configure(bool, u32),
    Verdict(Verdict),
    Add { leg: u32, name: u8 },
    Remove(u32),
    Pass(u64),
    Snapshot,
    Taken(u8),
    Abort,
    Revert,
    Prepared(u8),
    AbortRevert,
    Close,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => (0u8..6, 0u64..66, 0u32..20).prop_map(|(op, lba, blocks)| Step::Host { op, lba, blocks }),
        30 => (any::<usize>(), 0u8..40).prop_map(|(pick, result)| Step::Finish { pick, result }),
        1 => (0u32..99, any::<u64>()).prop_map(|(leg, io)| Step::Unauthenticated { leg, io }),
        2 => (0u32..20).prop_map(Step::Lost),
        4 => (0u32..20, proptest::bool::weighted(0.1)).prop_map(|(leg, cache_lost)| Step::Back { leg, cache_lost }),
        8 => (0u8..6).prop_map(|pick| Step::Update { pick }),
        1 => any::<u64>().prop_map(Step::WrongUpdate),
        6 => Just(Step::Logged),
        2 => (any::<bool>(), 0u32..5).prop_map(|(movable, minimum)| Step::Configure(movable, minimum)),
        2 => prop_oneof![Just(Verdict::Eject), Just(Verdict::EjectWhenAwaited)].prop_map(Step::Verdict),
        2 => (0u32..20, 0u8..5).prop_map(|(leg, name)| Step::Add { leg, name }),
        1 => (0u32..20).prop_map(Step::Remove),
        3 => (0u64..1500).prop_map(Step::Pass),
        3 => Just(Step::Snapshot),
        5 => any::<u8>().prop_map(Step::Taken),
        1 => Just(Step::Abort),
        2 => Just(Step::Revert),
        2 => any::<u8>().prop_map(Step::Prepared),
        1 => Just(Step::AbortRevert),
        1 => Just(Step::Close),
    ]
}

struct Any {
    core: Mirror,
    now: u64,
    ios: Vec<(LegId, IoId)>,
    metas: Vec<Meta>,
    /// On-disk bitmap of each replica, if the volume has metadata areas.
    disks: BTreeMap<ReplicaId, RegionBits>,
    legs: BTreeMap<LegId, ReplicaId>,
    /// Replicas that are in sync although their metadata area has failed.
    without: BTreeSet<ReplicaId>,
    updates: Vec<(UpdateId, ConfigVersion, Config)>,
    /// The record that the latest update proposes.
    sent: Config,
    /// Number of completions of each submitted command.
    answers: BTreeMap<HostId, u32>,
    stopped: bool,
    record: Config,
    /// Number of completions of each started snapshot.
    snapshots: BTreeMap<SnapshotId, u32>,
    /// Number of completions of each started revert.
    reverts: BTreeMap<HeadId, u32>,
    /// Replicas that were ever reported to have prepared each head.
    prepared: BTreeMap<HeadId, BTreeSet<ReplicaId>>,
    /// Start time of each snapshot.
    begun: BTreeMap<SnapshotId, u64>,
    /// End of the pause of host writes.
    still_until: u64,
    /// Replicas that were reported to have the latest snapshot.
    taken: BTreeSet<ReplicaId>,
    taken_before: BTreeSet<ReplicaId>,
}

/// Maximum pause for a snapshot.
const HOLD: u64 = 2000 * MS;

impl Any {
    fn input(&mut self, input: Input) {
        let mut out = Vec::new();
        self.core.apply(self.now, input, &mut out);
        self.core.check_invariants().unwrap();
        let mut dropped = Vec::new();
        for action in out {
            match action {
                Action::LegIo { leg, io, op, lba, blocks, payload } => {
                    assert!(lba + u64::from(blocks) <= common::BLOCKS);
                    if op.changes_blocks() && matches!(payload, Payload::Host(_)) {
                        assert!(self.now >= self.still_until, "written while members take a snapshot");
                        self.check_bits(lba, blocks);
                    }
                    self.ios.push((leg, io));
                }
                Action::HostDone { id, result } => {
                    *self.answers.entry(id).or_default() += 1;
                    assert!(!(self.stopped && result.is_ok()), "success after a stop");
                }
                Action::Update { update, expect, next, .. } => {
                    let is_known = expect == self.record.version() || self.sent.version() != expect;
                    assert!(is_known, "an update expects a record that the store has had");
                    self.record.check_successor(&next).unwrap();
                    if next.tree.head != self.sent.tree.head {
                        let prepared = next.tree.head.as_ref().and_then(|h| self.prepared.get(&h.id)).unwrap();
                        assert!(next.in_sync.is_subset(prepared), "a member lacks the head");
                    } else if next.tree != self.sent.tree {
                        assert!(next.in_sync.is_subset(&self.taken), "a member lacks the snapshot");
                        assert_eq!(next.tree.last.as_ref().map(|l| &l.replicas), Some(&next.in_sync));
                    }
                    self.sent.clone_from(&next);
                    self.updates.push((update, expect, *next));
                }
                Action::MetaIo { leg, io, op } => self.metas.push(Meta { leg, io, op }),
                Action::Event(Event::MetaFailed { leg, .. }) => self.without.extend(self.legs.get(&leg).cloned()),
                Action::LegDrop { leg, reason } => {
                    if reason != DropReason::Refused {
                        self.legs.remove(&leg);
                    }
                    dropped.push(leg);
                }
                Action::SnapshotHeld { id, members } => {
                    assert!(!members.is_empty());
                    assert_eq!(self.core.status().inherited_regions, 0, "rule 19");
                    self.still_until = self.begun[&id] + HOLD;
                }
                Action::SnapshotDone { id, result } => {
                    // A report for a snapshot that is not in progress gets a response but has no effect.
                    if result == Err(SnapshotError::NotHeld) {
                        self.taken.clone_from(&self.taken_before);
                    }
                    if result != Err(SnapshotError::NotHeld) && !matches!(result, Err(SnapshotError::Busy { .. })) {
                        self.still_until = 0;
                    }
                    if result != Err(SnapshotError::NotHeld) {
                        *self.snapshots.entry(id).or_default() += 1;
                    }
                }
                Action::RevertDone { id, result } if result != Err(RevertError::NotReady) => {
                    *self.reverts.entry(id).or_default() += 1;
                }
                Action::Stopped { .. } => self.stopped = true,
                _ => {}
            }
        }
        // The driver closes the connections, and their in-flight I/O is lost.
        for leg in dropped {
            self.lose(leg);
            self.input(Input::LegLost { leg, announced: false });
        }
    }

    /// Loses the in-flight I/O of a leg after executing half of it.
    fn lose(&mut self, leg: LegId) {
        self.ios.retain(|(l, _)| *l != leg);
        let (lost, kept) = std::mem::take(&mut self.metas).into_iter().partition(|m| m.leg == leg);
        self.metas = kept;
        for meta in lost {
            let meta: Meta = meta;
            if meta.io.0.is_multiple_of(2) {
                self.execute(&meta);
            }
        }
    }

    fn execute(&mut self, meta: &Meta) {
        let Some(replica) = self.legs.get(&meta.leg) else { return };
        if let MetaOp::Write { block: 2, data } = &meta.op {
            self.disks.insert(replica.clone(), decode_bits(&geometry(), data).0);
        }
    }

    /// Checks that the on-disk bitmap of every in-sync replica marks the range (rules 9 and 18).
    fn check_bits(&self, lba: u64, blocks: u32) {
        let (first, last) = geometry().regions_of(lba, blocks);
        // An ejection may be committed on the superblocks before the record has it (rule 33).
        let members = self.record.in_sync.intersection(&self.core.config().in_sync);
        for member in members.filter(|m| !self.without.contains(*m)) {
            let set = (first..=last).all(|region| self.disks.get(member).is_some_and(|bits| bits.contains(region)));
            assert!(set, "{lba}+{blocks} is written but its bits are not set on {member}");
        }
    }

    /// Completes one metadata I/O.
    fn finish_meta(&mut self, meta: &Meta, result: Result<(), LegError>) -> Input {
        let leg = meta.leg;
        let io = meta.io;
        if result.is_ok() || io.0.is_multiple_of(2) {
            self.execute(meta);
        }
        match (&meta.op, result) {
            (MetaOp::Read { blocks, .. }, Ok(())) => {
                Input::MetaRead { leg, io, data: Arc::from(vec![0; *blocks as usize * META_BLOCK_BYTES]) }
            }
            (_, result) => Input::LegDone { leg, io, result },
        }
    }

    fn step(&mut self, number: u64, step: Step) {
        let input = match step {
            Step::Host { op, lba, blocks } => {
                let op = match op {
                    0 | 1 => Op::Read,
                    2 => Op::Write { fua: true },
                    3 => Op::Flush,
                    4 => Op::Unmap,
                    _ => Op::Write { fua: false },
                };
                self.answers.insert(HostId(number), 0);
                Input::Host { id: HostId(number), op, lba, blocks }
            }
            Step::Finish { pick, result } if self.ios.len() + self.metas.len() > 0 => {
                let result = match result {
                    0 => Err(LegError::Media),
                    1 => Err(LegError::NoSpace),
                    2 => Err(LegError::Gone),
                    3 => Err(LegError::Other),
                    _ => Ok(()),
                };
                let pick = pick % (self.ios.len() + self.metas.len());
                if let Some(pick) = pick.checked_sub(self.ios.len()) {
                    let meta = self.metas.remove(pick);
                    self.finish_meta(&meta, result)
                } else {
                    let (leg, io) = self.ios.remove(pick);
                    // A read needs no space.
                    let is_unreadable = result == Err(LegError::NoSpace) && self.core.reads_data(leg, io);
                    let result = if is_unreadable { Err(LegError::Unreadable) } else { result };
                    Input::LegDone { leg, io, result }
                }
            }
            Step::Finish { .. } => Input::Tick,
            Step::Unauthenticated { leg, io } => Input::LegDone { leg: LegId(leg), io: IoId(io), result: Ok(()) },
            Step::Lost(leg) => {
                self.lose(LegId(leg));
                Input::LegLost { leg: LegId(leg), announced: leg % 2 == 0 }
            }
            Step::Back { leg, cache_lost } => {
                self.lose(LegId(leg));
                Input::LegBack { leg: LegId(leg), cache_lost }
            }
            Step::Update { pick } if !self.updates.is_empty() => {
                let (update, expect, next) = self.updates.remove(0);
                let outcome = match pick {
                    0 => UpdateOutcome::Unknown,
                    _ if pick == 1 || expect != self.record.version() => {
                        UpdateOutcome::Refused { current: self.record.clone() }
                    }
                    _ => {
                        self.record = next;
                        UpdateOutcome::Committed
                    }
                };
                Input::UpdateAnswer { update, outcome }
            }
            Step::Update { .. } => Input::Tick,
            Step::Logged => {
                self.updates.last().map_or(Input::Tick, |(update, ..)| Input::UpdateLogged { update: *update })
            }
            Step::Configure(movable, min_in_sync) => {
                Input::Configure(Settings { movable, min_in_sync, ..Settings::default() })
            }
            Step::Verdict(verdict) => {
                Input::Verdict { round: self.core.status().verdict_wait.map_or(0, |wait| wait.round), verdict }
            }
            Step::WrongUpdate(update) => {
                Input::UpdateAnswer { update: UpdateId(update | 1 << 40), outcome: UpdateOutcome::Committed }
            }
            Step::Add { leg, name } => {
                let replica = replica(["a", "b", "c", "d", "e"][usize::from(name)]);
                let leg = LegId(leg);
                if !self.legs.values().any(|r| *r == replica) && leg.0 < 16 {
                    self.legs.entry(leg).or_insert_with(|| replica.clone());
                }
                Input::AddLeg { leg, replica, local: false }
            }
            Step::Remove(leg) => Input::RemoveLeg { leg: LegId(leg) },
            Step::Pass(ms) => {
                self.now += ms * MS;
                Input::Tick
            }
            Step::Snapshot => {
                let id = snapshot(number);
                self.snapshots.insert(id.clone(), 0);
                self.begun.insert(id.clone(), self.now);
                Input::SnapshotBegin { id, hold_ns: HOLD }
            }
            Step::Taken(mask) => {
                let bits = (0..8).cycle().map(|bit| mask & (1 << bit) != 0);
                let taken =
                    self.record.in_sync.iter().zip(bits).filter(|(_, has)| *has).map(|(r, _)| r.clone()).collect();
                self.still_until = 0; // Writes may resume before the snapshot is recorded (rule 33).
                self.taken_before = std::mem::replace(&mut self.taken, taken);
                Input::SnapshotTaken { id: self.latest(), replicas: self.taken.clone() }
            }
            Step::Abort => Input::SnapshotAbort { id: self.latest() },
            Step::Revert => {
                let head = Head { id: HeadId::new(&format!("h{number}")).unwrap(), of: snapshot(1) };
                self.reverts.insert(head.id.clone(), 0);
                Input::RevertBegin { head, within_ns: HOLD }
            }
            Step::Prepared(mask) => {
                let bits = (0..8).cycle().map(|bit| mask & (1 << bit) != 0);
                let members = self.record.in_sync.iter().zip(bits);
                let replicas: BTreeSet<_> = members.filter(|(_, has)| *has).map(|(r, _)| r.clone()).collect();
                self.prepared.entry(self.reverting()).or_default().extend(replicas.iter().cloned());
                Input::RevertPrepared { id: self.reverting(), replicas }
            }
            Step::AbortRevert => Input::RevertAbort { id: self.reverting() },
            Step::Close => Input::Close,
        };
        self.input(input);
    }

    /// Returns the pending revert, or an arbitrary one.
    fn reverting(&self) -> HeadId {
        let open = self.reverts.iter().find(|(_, answers)| **answers == 0);
        open.map_or_else(|| HeadId::new("h").unwrap(), |(id, _)| id.clone())
    }

    /// Returns the pending snapshot, or an arbitrary one.
    fn latest(&self) -> SnapshotId {
        let open = self.snapshots.iter().find(|(_, answers)| **answers == 0);
        open.map_or_else(|| snapshot(0), |(id, _)| id.clone())
    }
}

fn snapshot(number: u64) -> SnapshotId {
    SnapshotId::new(&format!("s{number}")).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(64) })]
    #[test]
    fn any_input_in_any_order_keeps_the_contract(
        min in 1u32..3,
        inherited in proptest::collection::vec(0u32..16, 0..4),
        steps in proptest::collection::vec(step(), 1..400),
    ) {
        let members = ["a", "b", "c"];
        let rebuild_targets = ["d"];
        let mut p = with_bits(&members, &rebuild_targets, min, &inherited);
        p.options = Options { max_inflight: 16, live_regions_max: 4, ..p.options };
        let legs = p.legs.iter().map(|l| (l.leg, l.replica.clone())).collect();
        // State left by an earlier engine, which this one must not rely on.
        let disks = members.iter().map(|m| (replica(m), regions(&[]))).collect();
        let core = Mirror::open(p).unwrap();
        let record = config(&["a", "b", "c"], &["d"], min);
        let mut any = Any {
            core,
            now: 1,
            ios: Vec::new(),
            metas: Vec::new(),
            disks,
            legs,
            without: BTreeSet::new(),
            updates: Vec::new(),
            answers: BTreeMap::new(),
            stopped: false,
            sent: record.clone(),
            record,
            snapshots: BTreeMap::new(),
            reverts: BTreeMap::new(),
            prepared: BTreeMap::new(),
            begun: BTreeMap::new(),
            still_until: 0,
            taken: BTreeSet::new(),
            taken_before: BTreeSet::new(),
        };
        for (number, step) in (0u64..).zip(steps) {
            any.step(number, step);
            prop_assert!(any.answers.values().all(|n| *n <= 1), "answered twice");
            prop_assert!(any.snapshots.values().all(|n| *n <= 1), "a snapshot ended twice");
            prop_assert!(any.reverts.values().all(|n| *n <= 1), "a revert ended twice");
            prop_assert!(!any.core.config().in_sync.is_empty());
        }
        // Every uncompleted command is reported as in flight.
        let waiting = any.answers.values().filter(|n| **n == 0).count();
        prop_assert_eq!(waiting, any.core.status().inflight);
    }
}
