//! Test harness for one mirror. It feeds inputs and tracks outstanding requests.

pub mod opening;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mirror_core::MetaInit;
use mirror_core::format::{Geometry, META_BLOCK_BYTES, RegionBits, ReplicaState, Superblock, decode_bits};

use mirror_core::{
    Action, Config, ConfigNumber, ConfigVersion, DropReason, EngineIncarnation, Epoch, Event, ExpandError, HeadId,
    HostId, HostResult, Input, IoId, LegError, LegId, LegInit, Lineage, MetaOp, Mirror, Nanos, Op, OpenParams, Options,
    Payload, ReplicaId, RevertError, SnapshotError, SnapshotId, StopReason, TreeVersion, UpdateId, UpdateLog,
    UpdateOutcome, UpdateReason, Verdict, VolumeId,
};

pub const MS: Nanos = 1_000_000;
pub const BLOCKS: u64 = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Io {
    pub leg: LegId,
    pub io: IoId,
    pub op: Op,
    pub lba: u64,
    pub blocks: u32,
    pub payload: Payload,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Meta {
    pub leg: LegId,
    pub io: IoId,
    pub op: MetaOp,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpdateRequest {
    pub update: UpdateId,
    pub expect: ConfigVersion,
    pub next: Config,
    pub reason: UpdateReason,
}

pub fn replica(name: &str) -> ReplicaId {
    ReplicaId::new(name).unwrap()
}

pub fn set(names: &[&str]) -> BTreeSet<ReplicaId> {
    names.iter().map(|n| replica(n)).collect()
}

pub fn config(in_sync: &[&str], rebuilding: &[&str], min: u32) -> Config {
    Config {
        lineage: Lineage::new("l").unwrap(),
        epoch: Epoch(5),
        engine_incarnation: EngineIncarnation::new("e5").unwrap(),
        config_number: ConfigNumber(10),
        in_sync: set(in_sync),
        rebuilding: set(rebuilding),
        min_in_sync: min,
        size_blocks: BLOCKS,
        clean: false,
        tree: Default::default(),
        checkpoints: Default::default(),
    }
}

pub fn params(in_sync: &[&str], rebuilding: &[&str], min: u32) -> OpenParams {
    let legs = (0u32..)
        .zip(in_sync.iter().chain(rebuilding))
        .map(|(i, name)| LegInit {
            leg: LegId(i),
            replica: replica(name),
            local: false,
            up: true,
            instance: String::new(),
            changed: false,
            rolled_back: false,
        })
        .collect();
    OpenParams {
        volume: VolumeId::new("v").unwrap(),
        block_size: 512,
        num_blocks: BLOCKS,
        config: config(in_sync, rebuilding, min),
        log: None,
        legs,
        meta: MetaInit {
            inherited: RegionBits::empty(4),
            served: Some(Epoch(4)),
            reverted: false,
            reverted_regions: None,
            outdated: false,
        },
        flushed: true,
        hosts_must_detach: false,
        options: Options {
            region_blocks: 16,
            copy_window_blocks: 16,
            copy_queue_depth: 2,
            max_inflight: 32,
            ..Options::default()
        },
    }
}

/// Region size in blocks for tests of the metadata.
pub const REGION: u64 = 4;

pub fn geometry() -> Geometry {
    Geometry::new(BLOCKS, REGION).unwrap()
}

pub fn regions(set: &[u32]) -> RegionBits {
    let mut bits = RegionBits::empty(geometry().regions());
    set.iter().for_each(|r| bits.insert(*r));
    bits
}

/// Returns parameters in which regions are small and the given ones are dirty.
pub fn with_bits(in_sync: &[&str], rebuilding: &[&str], min: u32, inherited: &[u32]) -> OpenParams {
    let mut params = params(in_sync, rebuilding, min);
    params.meta.inherited = regions(inherited);
    params.options.region_blocks = REGION;
    params
}

impl Meta {
    /// Returns the regions that are set in a bitmap write.
    pub fn bits(&self) -> Option<Vec<u32>> {
        match &self.op {
            MetaOp::Write { block: 2, data } => Some(decode_bits(&geometry(), data).0.iter().collect()),
            _ => None,
        }
    }

    pub fn superblock(&self) -> Option<Superblock> {
        match &self.op {
            MetaOp::Write { block: 0 | 1, data } => Some(Superblock::decode(data).unwrap()),
            _ => None,
        }
    }
}

/// A hash request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HashRequest {
    pub leg: LegId,
    pub io: IoId,
    pub lba: u64,
    pub blocks: u32,
}

pub struct Bench {
    pub core: Mirror,
    pub now: Nanos,
    pub ios: Vec<Io>,
    pub metas: Vec<Meta>,
    pub hashes: Vec<HashRequest>,
    /// Outstanding requests for holes.
    pub holes: Vec<HashRequest>,
    pub done: Vec<(HostId, HostResult)>,
    pub updates: Vec<UpdateRequest>,
    pub drops: Vec<(LegId, DropReason)>,
    pub resets: Vec<LegId>,
    /// Results of expansions.
    pub expansions: Vec<(u64, Result<(), ExpandError>)>,
    pub events: Vec<Event>,
    pub stopped: Option<StopReason>,
    pub closed: bool,
    /// Snapshots that the replicas must take.
    pub held: Vec<(SnapshotId, Vec<ReplicaId>)>,
    /// Results of snapshots.
    pub snapshots: Vec<(SnapshotId, Result<TreeVersion, SnapshotError>)>,
    /// Heads that the replicas must prepare.
    pub ready: Vec<(HeadId, Vec<ReplicaId>)>,
    /// Results of reverts.
    pub reverts: Vec<(HeadId, Result<TreeVersion, RevertError>)>,
    pub wake: Option<Nanos>,
    /// Lease probes. They complete immediately unless `hold_probes` is set.
    pub probes: Vec<Io>,
    pub hold_probes: bool,
    /// Requests that only test the membership store. They succeed immediately unless `hold_confirmations` is set.
    pub confirmations: Vec<UpdateId>,
    pub hold_confirmations: bool,
    /// What a driver would have logged.
    pub log: UpdateLog,
    /// The metadata area of each leg.
    pub disks: BTreeMap<LegId, Vec<u8>>,
    /// See [`Self::automatic`].
    is_automatic: bool,
    next_host: u64,
}

impl Bench {
    pub fn new(params: OpenParams) -> Self {
        Self::with_disks(params, BTreeMap::new())
    }

    /// Creates a harness for tests that are not about metadata. Metadata I/O and the flushes that it triggers complete
    /// immediately, and no timer starts a checkpoint.
    pub fn automatic(mut params: OpenParams) -> Self {
        params.options.clear_idle_ns = Nanos::MAX / 4;
        params.options.checkpoint_interval_ns = Nanos::MAX / 4;
        let mut bench = Self::new(params);
        bench.complete_metadata();
        bench.now += 1; // Responses to the initial I/O precede everything that the test does.
        bench
    }

    fn complete_metadata(&mut self) {
        self.is_automatic = false;
        while !self.metas.is_empty() {
            let before = self.ios.clone();
            self.settle_meta();
            let is_new = |io: &&Io| io.payload == Payload::None && io.op == Op::Flush && !before.contains(io);
            for io in self.ios.iter().filter(is_new).copied().collect::<Vec<_>>() {
                self.finish(io, Ok(()));
            }
        }
        self.is_automatic = true;
    }

    /// Creates a harness with existing metadata areas.
    pub fn with_disks(params: OpenParams, disks: BTreeMap<LegId, Vec<u8>>) -> Self {
        let mut bench = Self {
            log: params.log.clone().unwrap_or_else(|| UpdateLog::new(params.config.clone())),
            core: Mirror::open(params).unwrap(),
            confirmations: Vec::new(),
            hold_confirmations: false,
            now: 1,
            ios: Vec::new(),
            metas: Vec::new(),
            hashes: Vec::new(),
            holes: Vec::new(),
            done: Vec::new(),
            updates: Vec::new(),
            drops: Vec::new(),
            resets: Vec::new(),
            expansions: Vec::new(),
            events: Vec::new(),
            stopped: None,
            closed: false,
            held: Vec::new(),
            snapshots: Vec::new(),
            ready: Vec::new(),
            reverts: Vec::new(),
            wake: None,
            probes: Vec::new(),
            hold_probes: false,
            disks,
            is_automatic: false,
            next_host: 0,
        };
        bench.input(Input::Tick);
        bench
    }

    /// Creates a harness in available mode with only in-sync replicas.
    pub fn of(members: &[&str]) -> Self {
        Self::automatic(params(members, &[], 1))
    }

    pub fn input(&mut self, input: Input) {
        let mut out = Vec::new();
        self.core.apply(self.now, input, &mut out);
        self.core.check_invariants().unwrap();
        for action in out {
            match action {
                Action::LegIo { leg, io, op, lba, blocks, payload: Payload::Probe } => {
                    assert_eq!((op, lba, blocks), (Op::Read, 0, 1));
                    self.probes.push(Io { leg, io, op, lba, blocks, payload: Payload::Probe });
                }
                Action::LegIo { leg, io, op, lba, blocks, payload } => {
                    self.ios.push(Io { leg, io, op, lba, blocks, payload });
                }
                Action::MetaIo { leg, io, op } => self.metas.push(Meta { leg, io, op }),
                Action::HoleIo { leg, io, range } => {
                    self.holes.push(HashRequest { leg, io, lba: range.lba, blocks: range.blocks })
                }
                Action::HashIo { leg, io, lba, blocks } => self.hashes.push(HashRequest { leg, io, lba, blocks }),
                Action::HostDone { id, result } => self.done.push((id, result)),
                Action::Update { update, reason: UpdateReason::Confirm, .. } => self.confirmations.push(update),
                Action::Update { update, expect, committed, next, reason } => {
                    self.log.append(&expect, committed, &next);
                    self.updates.push(UpdateRequest { update, expect, next: *next, reason });
                }
                Action::WakeAt { at } => self.wake = Some(at),
                Action::LegDrop { leg, reason } => self.drops.push((leg, reason)),
                Action::LegReset { leg } => {
                    self.ios.retain(|io| io.leg != leg);
                    self.metas.retain(|meta| meta.leg != leg);
                    self.resets.push(leg);
                }
                Action::Progress { .. } | Action::TableIo { .. } => {}
                Action::Event(event) => self.events.push(event),
                Action::Stopped { reason } => self.stopped = Some(reason),
                Action::Closed => self.closed = true,
                Action::SnapshotHeld { id, members } => self.held.push((id, members)),
                Action::SnapshotDone { id, result } => self.snapshots.push((id, result)),
                Action::RevertReady { id, members } => self.ready.push((id, members)),
                Action::ExpandDone { num_blocks, result } => self.expansions.push((num_blocks, result)),
                Action::RevertDone { id, result } => self.reverts.push((id, result)),
            }
        }
        if self.is_automatic {
            self.complete_metadata();
        }
        while !self.hold_confirmations
            && let Some(update) = self.confirmations.pop()
        {
            self.input(Input::UpdateAnswer { update, outcome: UpdateOutcome::Committed });
        }
        while !self.hold_probes
            && let Some(io) = self.probes.pop()
        {
            self.input(Input::LegDone { leg: io.leg, io: io.io, result: Ok(()) });
        }
    }

    pub fn host(&mut self, op: Op, lba: u64, blocks: u32) -> HostId {
        self.next_host += 1;
        let id = HostId(self.next_host);
        self.input(Input::Host { id, op, lba, blocks });
        id
    }

    pub fn write(&mut self, lba: u64, blocks: u32) -> HostId {
        self.host(Op::Write { fua: false }, lba, blocks)
    }

    pub fn read(&mut self, lba: u64, blocks: u32) -> HostId {
        self.host(Op::Read, lba, blocks)
    }

    /// Completes one metadata I/O.
    pub fn finish_meta(&mut self, meta: &Meta, result: Result<(), LegError>) {
        self.metas.retain(|other| other.io != meta.io);
        let leg = meta.leg;
        let io = meta.io;
        let disk = self.disks.entry(leg).or_insert_with(|| vec![0; 64 * META_BLOCK_BYTES]);
        match (&meta.op, result) {
            (MetaOp::Read { block, blocks }, Ok(())) => {
                let at = *block as usize * META_BLOCK_BYTES;
                let data = disk.get(at..at + *blocks as usize * META_BLOCK_BYTES).map(Arc::from);
                self.input(match data {
                    Some(data) => Input::MetaRead { leg, io, data },
                    None => Input::LegDone { leg, io, result: Err(LegError::Other) },
                });
            }
            (MetaOp::Write { block, data }, Ok(())) => {
                let at = *block as usize * META_BLOCK_BYTES;
                disk[at..at + data.len()].copy_from_slice(data);
                self.input(Input::LegDone { leg, io, result });
            }
            (_, result) => self.input(Input::LegDone { leg, io, result }),
        }
    }

    /// Completes metadata I/O until none is outstanding.
    pub fn settle_meta(&mut self) {
        for _ in 0..1000 {
            match self.metas.first().cloned() {
                Some(meta) => self.finish_meta(&meta, Ok(())),
                None => return,
            }
        }
        panic!("the core never stops writing to meta areas");
    }

    /// Completes the metadata I/O and the checkpoint that follow an open, and leaves copies and host I/O in flight.
    pub fn start(&mut self) {
        self.settle_meta();
        let flushes = self.ios.iter().filter(|io| io.op == Op::Flush && io.payload == Payload::None);
        for io in flushes.copied().collect::<Vec<_>>() {
            self.finish(io, Ok(()));
        }
        self.settle_meta();
    }

    /// Completes the superblock writes of a checkpoint, and leaves the subsequent bitmap writes in flight.
    pub fn confirm_checkpoint(&mut self) {
        assert!(self.metas.iter().any(|meta| meta.superblock().is_some()), "no checkpoint is being written");
        assert!(self.bit_writes().is_empty(), "a bit changes before the checkpoint is confirmed");
        while let Some(meta) = self.metas.first().cloned().filter(|_| self.bit_writes().is_empty()) {
            self.finish_meta(&meta, Ok(()));
        }
    }

    /// Returns the leg and the regions of each in-flight bitmap write.
    pub fn bit_writes(&self) -> Vec<(u32, Vec<u32>)> {
        self.metas.iter().filter_map(|m| m.bits().map(|bits| (m.leg.0, bits))).collect()
    }

    /// I/O of a host command that is in flight.
    pub fn ios_of(&self, id: HostId) -> Vec<Io> {
        self.ios.iter().filter(|io| io.payload == Payload::Host(id)).copied().collect()
    }

    pub fn legs_of(&self, id: HostId) -> Vec<u32> {
        self.ios_of(id).iter().map(|io| io.leg.0).collect()
    }

    pub fn finish(&mut self, io: Io, result: Result<(), LegError>) {
        self.ios.retain(|other| other.io != io.io);
        self.input(Input::LegDone { leg: io.leg, io: io.io, result });
    }

    /// Completes a host command's I/O on one leg.
    pub fn reply(&mut self, id: HostId, leg: u32, result: Result<(), LegError>) {
        let io = self.ios_of(id).into_iter().find(|io| io.leg == LegId(leg));
        self.finish(io.unwrap_or_else(|| panic!("{id:?} has nothing in flight on leg {leg}")), result);
    }

    pub fn reply_all(&mut self, id: HostId) {
        for io in self.ios_of(id) {
            self.finish(io, Ok(()));
        }
    }

    /// Completes I/O successfully until none is outstanding.
    pub fn settle_io(&mut self) {
        for _ in 0..10_000 {
            match self.ios.first().copied() {
                Some(io) => self.finish(io, Ok(())),
                None => return,
            }
        }
        panic!("the core never stops sending");
    }

    /// Completes all data and metadata I/O, such as that of a checkpoint.
    pub fn settle(&mut self) {
        while !(self.ios.is_empty() && self.metas.is_empty()) {
            self.settle_io();
            self.settle_meta();
        }
    }

    pub fn result_of(&self, id: HostId) -> Option<HostResult> {
        let mut results = self.done.iter().filter(|(done, _)| *done == id);
        let first = results.next().map(|(_, r)| *r);
        assert!(results.next().is_none(), "{id:?} was answered twice");
        first
    }

    pub fn lose(&mut self, leg: u32) {
        self.ios.retain(|io| io.leg != LegId(leg));
        self.probes.retain(|io| io.leg != LegId(leg));
        self.metas.retain(|meta| meta.leg != LegId(leg));
        self.hashes.retain(|asked| asked.leg != LegId(leg));
        self.input(Input::LegLost { leg: LegId(leg), announced: false });
    }

    pub fn back(&mut self, leg: u32) {
        self.input(Input::LegBack { leg: LegId(leg), cache_lost: false });
    }

    pub fn advance(&mut self, by: Nanos) {
        self.now += by;
        self.input(Input::Tick);
    }

    pub fn answer(&mut self, outcome: UpdateOutcome) {
        let asked = self.updates.remove(0);
        self.input(Input::UpdateAnswer { update: asked.update, outcome });
    }

    /// Gives a verdict on the replicas that the mirror cannot reach.
    pub fn decide(&mut self, verdict: Verdict) {
        let round = self.core.status().verdict_wait.expect("the mirror waits for a verdict").round;
        self.input(Input::Verdict { round, verdict });
    }

    /// Reports that the replicas that the mirror cannot reach have failed for every node.
    pub fn agree(&mut self) {
        self.decide(Verdict::Eject);
    }

    pub fn commit(&mut self) {
        self.answer(UpdateOutcome::Committed);
    }

    pub fn asked(&self) -> &UpdateRequest {
        assert_eq!(self.updates.len(), 1, "exactly one update is expected: {:?}", self.updates);
        &self.updates[0]
    }

    pub fn copies(&self) -> Vec<Io> {
        self.ios.iter().filter(|io| matches!(io.payload, Payload::Copy(_))).copied().collect()
    }

    /// Completes a hash request with one hash per block.
    pub fn finish_hashes(&mut self, asked: HashRequest, of: impl Fn(u64) -> u8) {
        self.hashes.retain(|other| other.io != asked.io);
        let all = asked.lba..asked.lba + u64::from(asked.blocks);
        let data: Vec<u8> = all.flat_map(|lba| [of(lba); mirror_core::HASH_BYTES]).collect();
        self.input(Input::Hashes { leg: asked.leg, io: asked.io, data: data.into() });
    }

    pub fn has_event(&self, wanted: impl Fn(&Event) -> bool) -> bool {
        self.events.iter().any(wanted)
    }
}

/// Returns the superblock of an in-sync replica as written by an engine of `epoch`.
pub fn superblock(name: &str, epoch: u64, instance: &str) -> Superblock {
    Superblock {
        volume: VolumeId::new("v").unwrap(),
        replica: replica(name),
        record: Config { epoch: Epoch(epoch), ..config(&["a"], &[], 1) },
        block_size: 512,
        region_blocks: REGION,
        state: ReplicaState::Member,
        instance: instance.to_owned(),
        checkpoint: Default::default(),
        unrecorded: 0,
        sequence: 4,
    }
}

/// Returns an open mirror whose replicas all have a bitmap and a superblock.
pub fn opened(in_sync: &[&str], inherited: &[u32]) -> Bench {
    let mut b = Bench::new(with_bits(in_sync, &[], 1, inherited));
    b.start();
    b
}

/// Makes a region active, without leaving a write in flight.
pub fn warm(b: &mut Bench, region: u32) {
    let w = b.write(u64::from(region) * REGION, 1);
    b.settle_meta();
    b.reply_all(w);
    assert_eq!(b.result_of(w), Some(Ok(())));
}
