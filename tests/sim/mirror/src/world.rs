//! The simulated world of a run: time, the event queue, the network, and all components.
//!
//! *Flow.* [`run`] builds a world from a [`Scenario`], dispatches events in time order until the run finishes or a rule
//! is violated, and then checks the history. The components (`engine`, `replica`, `membership_store`, `client`, `manager`) only
//! post events, so nothing crosses the network instantly.
//!
//! *Invariants.* Events are totally ordered. Nothing depends on memory addresses or hash order.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;

use mirror_core::{
    Checkpoints, Config, ConfigNumber, ConfigVersion, EngineIncarnation, Epoch, Head, HeadId, HostId, HostResult, IoId,
    LegError, LegId, Lineage, MetaOp, Op, ReplicaFacts, ReplicaId, SnapshotId, UnservedEpoch, UpdateId, UpdateOutcome,
    Verdict, Violation,
};

use mirror_core::format::Geometry;

use crate::Rng;
use crate::availability::Focus;
use crate::client::{Client, ClientOp, DEPTH_MAX};
use crate::commits::Commits;
use crate::coverage::Coverage;
use crate::delta::Changes;
use crate::engine::{Job, Node};
use crate::expand::Sizes;
use crate::faults::{Fault, FaultKind, MS, Restore, draw};
use crate::health::{Health, Set};
use crate::history::{FIRST_STAMP, History, Stamp};
use crate::links::Links;
use crate::manager::Manager;
use crate::membership_store::MembershipStore;
use crate::model_bug::ModelBug;
use crate::planner::Planner;
use crate::progress::Progress;
use crate::replica::{Admission, Attach, DiskIo, Replica};
use crate::revert::{Reverts, Serve};
use crate::rollback::{Image, Rollbacks};
use crate::rot::BitRot;
use crate::snapshot::Snapshots;
use crate::update_log::Update;

/// Number of replicas of the volume.
pub(crate) const REPLICAS: usize = 3;
/// Number of nodes that can run an engine.
pub(crate) const ENGINES: usize = 2;
/// Size of the volume in blocks. It is small, so that commands often overlap.
pub(crate) const BLOCKS: u64 = 24;
/// Number of hosts. The last one keeps using a superseded engine while that engine responds.
pub(crate) const CLIENTS: usize = 4;
/// Number of blocks per write-intent bitmap region.
pub(crate) const REGION_BLOCKS: u64 = 4;
/// Time after the last fault within which the system must have recovered.
const SETTLE_NS: u64 = 20_000 * MS;

/// Parameters of a run.
#[derive(Debug, Clone)]
pub struct Scenario {
    /// Seed of all random choices.
    pub seed: u64,
    /// Maximum number of commands, summed over all hosts.
    pub ops: u32,
    /// Faults to inject. `None` generates them from the seed.
    pub faults: Option<Vec<Fault>>,
    /// The only class of faults that is generated, if any. A focused run also has no latency spikes, and stricter
    /// checks.
    pub focus: Option<Focus>,
    /// Whether the planner may move the volume to another node (rule 34).
    pub is_movable: bool,
    /// Time in nanoseconds after which no new faults or commands are issued.
    pub until_ns: u64,
    /// Whether the read-only host, which stays on a replaced engine for a while, also sends flushes.
    pub reader_flushes: bool,
    /// Print one line per event.
    pub trace: bool,
    /// Bug to inject into the simulated environment of the mirror.
    pub model_bug: Option<ModelBug>,
    /// Also check the on-disk write-intent bitmaps whenever data is sent or a bit is cleared. Otherwise a violation is
    /// detected only when a host reads wrong data.
    pub check_bits: bool,
    /// Check the invariants of the mirror and the opener after every input, and report their failed assertions.
    pub check_invariants: bool,
    /// Bug to inject into the mirror state machine.
    #[cfg(feature = "injected-bugs")]
    pub bug: Option<mirror_core::InjectedBug>,
}

impl Scenario {
    /// Returns the number of regions per extent. The seeds that tests name as regressions run without extents.
    pub(crate) fn extent_regions(&self) -> u32 {
        match self.seed % 31 {
            0..=3 => 3,
            21..=25 => 4,
            _ => 1,
        }
    }

    /// Returns the default scenario for a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            ops: 600,
            faults: None,
            focus: Focus::of(seed),
            is_movable: !seed.is_multiple_of(3),
            until_ns: 2_500 * MS,
            reader_flushes: false,
            trace: false,
            model_bug: None,
            check_bits: true,
            check_invariants: true,
            #[cfg(feature = "injected-bugs")]
            bug: None,
        }
    }
}

/// Result and statistics of a run.
#[derive(Debug, Clone, Default)]
pub struct Outcome {
    /// The first rule violation, if any.
    pub violation: Option<String>,
    /// The first invariant or assertion of the mirror or the opener that was violated, if any.
    pub invariant: Option<Violation>,
    /// Faults that were injected.
    pub faults: Vec<Fault>,
    /// Commands that hosts issued.
    pub ops: u32,
    /// Commands acknowledged with success.
    pub acked: u32,
    /// Times that an engine became ready.
    pub opens: u32,
    /// Replicas that joined.
    pub joins: u32,
    /// Connections to replicas that were lost.
    pub leaves: u32,
    /// Times that hosts had to detach because all in-sync replicas may have lost acknowledged writes.
    pub refusals: u32,
    /// Replicas whose data was deleted.
    pub deletions: u32,
    /// Recoveries of the membership record.
    pub recoveries: u32,
    /// Membership updates with an unknown outcome.
    pub unknown_updates: u32,
    /// Blocks that rebuilds copied.
    pub copied: u64,
    /// Blocks for which replicas returned hashes.
    pub hashed: u64,
    /// Writes to metadata areas.
    pub meta_writes: u64,
    /// Dirty regions that engines found when opening after an unclean shutdown.
    pub inherited: u64,
    /// Total number of regions in those opens.
    pub inherited_of: u64,
    /// Snapshots that were recorded.
    pub snapshots: u32,
    /// Reverts that were recorded.
    pub reverts: u32,
    /// Expansions that were published to hosts.
    pub expansions: u32,
    /// Extents of the write-intent bitmap that were activated.
    pub extents: usize,
    /// Write-intent bits that were cleared.
    pub cleared: u64,
    /// Blocks that were corrupted by bit rot.
    pub corrupted: u32,
    /// Leg reads that were rejected for a checksum mismatch.
    pub refused: u32,
    /// Changes that failed for lack of space.
    pub capacity_exceeded: u32,
    /// Replicas that left the in-sync set for lack of space.
    pub left_for_space: u32,
    /// Replicas that were restored to an earlier image.
    pub restores: u32,
    /// Rollbacks that the opener or the mirror reported.
    pub rollbacks_reported: u32,
    /// Times that an engine used a restored replica, because no evidence against it existed yet.
    pub escapes: u32,
    /// Dirty regions that needed no resync because of the write tables.
    pub narrowed: u32,
    /// Statistics of rules 33 and 34.
    pub coverage: Coverage,
    /// Events handled.
    pub events: u64,
}

/// Identifies one incarnation of an engine process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EngineRef {
    pub(crate) node: usize,
    pub(crate) inc: u64,
}

/// Identifies a connection from an engine to a replica. IDs are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ConnId(pub(crate) u64);

/// A connection of a host to an engine. A higher number replaces a lower one of the same host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HostConn {
    pub(crate) client: usize,
    pub(crate) number: u64,
}

#[derive(Debug, Clone)]
pub(crate) enum ToReplica {
    Attach {
        rpc: u64,
        conn: Option<ConnId>,
        epoch: Epoch,
        instance: EngineIncarnation,
        serve: Serve,
    },
    Io {
        conn: ConnId,
        epoch: Epoch,
        io: IoId,
        leg: LegId,
        op: Op,
        lba: u64,
        data: Vec<u64>,
        is_copy: bool,
        restores: bool,
        note: mirror_core::write_table::Note,
    },
    /// An operation on the write table.
    Table {
        conn: ConnId,
        epoch: Epoch,
        target: mirror_core::LegIo,
        op: mirror_core::write_table::TableOp,
    },
    /// An I/O to the metadata area. `io` is `None` for the opener.
    Meta {
        conn: ConnId,
        epoch: Epoch,
        io: Option<IoId>,
        leg: LegId,
        op: MetaOp,
    },
    Close {
        conn: ConnId,
    },
    Snapshot {
        id: SnapshotId,
        epoch: Epoch,
        instance: EngineIncarnation,
    },
    Prepare {
        head: Head,
        epoch: Epoch,
        instance: EngineIncarnation,
    },
}

#[derive(Debug, Clone)]
pub(crate) enum ToMembershipStore {
    Read,
    Update { update: UpdateId, expect: ConfigVersion, next: Box<Config> },
    Checkpoints { record: Box<Config> },
}

#[derive(Debug, Clone)]
pub(crate) enum ToEngine {
    Attached {
        rpc: u64,
        admitted: Option<ReplicaFacts>,
    },
    MetaReply {
        conn: ConnId,
        leg: LegId,
        io: Option<IoId>,
        reads: bool,
        result: Result<Arc<[u8]>, LegError>,
    },
    IoReply {
        conn: ConnId,
        leg: LegId,
        io: IoId,
        result: Result<Vec<u64>, LegError>,
    },
    ConnLost {
        conn: ConnId,
    },
    Record {
        config: Config,
    },
    RecordTimeout,
    CheckpointsRecorded {
        checkpoints: Checkpoints,
    },
    Updated {
        update: UpdateId,
        outcome: UpdateOutcome,
    },
    /// The agent has made a membership update durable in its log.
    LogWritten(Update),
    Verdict {
        round: u64,
        verdict: Verdict,
    },
    /// The request failed before its timeout, and its outcome is unknown.
    UpdateFailed {
        update: UpdateId,
    },
    RpcTimeout {
        rpc: u64,
    },
    Reattach {
        leg: LegId,
    },
    DropDone {
        leg: LegId,
    },
    Tick,
    AgentStep,
    Host {
        conn: HostConn,
        id: HostId,
        op: Op,
        lba: u64,
        blocks: u32,
        value: u64,
    },
    Remove {
        replica: usize,
    },
    HostsDetached,
    Snapshot,
    /// An operator requests an expansion.
    Expand,
    SnapshotTaken {
        replica: usize,
        id: SnapshotId,
        taken: bool,
    },
    SnapshotTimeout {
        id: SnapshotId,
    },
    Revert,
    Prepared {
        replica: usize,
        id: HeadId,
        prepared: bool,
    },
    PrepareTimeout {
        id: HeadId,
    },
    Reverted,
    Close,
}

#[derive(Debug, Clone)]
pub(crate) enum Event {
    Replica {
        replica: usize,
        from: EngineRef,
        body: ToReplica,
    },
    Engine {
        to: EngineRef,
        body: ToEngine,
    },
    FromReplica {
        to: EngineRef,
        replica: usize,
        body: ToEngine,
    },
    MembershipStore {
        from: EngineRef,
        body: ToMembershipStore,
        /// Latest time at which the network delivers the request.
        due: u64,
    },
    DiskDone {
        replica: usize,
        key: u64,
    },
    ReplicaUp {
        replica: usize,
    },
    Client {
        client: usize,
    },
    Resubmit {
        id: HostId,
    },
    /// A host that stayed on a superseded engine moves to the active one.
    LeaveOldEngine {
        client: usize,
    },
    Fault(Fault),
    /// The keep-alive timeout of a replica's connection expires.
    KeepAlive {
        replica: usize,
    },
    Manager,
    /// An operator requests a snapshot.
    Snapshot,
    /// An operator requests an expansion.
    Expand,
    /// An operator requests a revert, or waits until `until` for the hosts to detach.
    Revert {
        until: Option<u64>,
    },
    /// The engine that is opening the volume crashes.
    KillOpening,
    Resume {
        node: usize,
    },
    /// An attempt to recover the membership record.
    Recover,
    /// An agent checks whether it may delete a replica's data.
    Delete {
        replica: usize,
        until: u64,
    },
    /// An operator restores replicas.
    Restore {
        images: Vec<Image>,
        restore: Restore,
    },
    EndOfFaults,
    Phase,
}

#[derive(Debug)]
struct Queued {
    at: u64,
    order: u64,
    /// Boxed, because the heap moves its entries frequently.
    event: Box<Event>,
}

impl PartialEq for Queued {
    fn eq(&self, other: &Self) -> bool {
        (self.at, self.order) == (other.at, other.order)
    }
}
impl Eq for Queued {}
impl PartialOrd for Queued {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Queued {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.order).cmp(&(other.at, other.order))
    }
}

#[derive(Debug)]
pub(crate) struct World {
    pub(crate) now: u64,
    pub(crate) rng: Rng,
    pub(crate) scenario: Scenario,
    queue: BinaryHeap<Reverse<Queued>>,
    next_order: u64,
    next_id: u64,
    next_stamp: Stamp,
    pub(crate) membership_store: MembershipStore,
    pub(crate) commits: Commits,
    pub(crate) replicas: Vec<Replica>,
    pub(crate) nodes: Vec<Node>,
    pub(crate) clients: Vec<Client>,
    /// Queue depth of each host.
    pub(crate) depth: usize,
    pub(crate) ops: BTreeMap<HostId, ClientOp>,
    /// The command that each attempt belongs to.
    pub(crate) attempts: BTreeMap<HostId, HostId>,
    pub(crate) manager: Manager,
    pub(crate) history: History,
    pub(crate) snapshots: Snapshots,
    pub(crate) reverts: Reverts,
    pub(crate) sizes: Sizes,
    pub(crate) bit_rot: BitRot,
    pub(crate) rollbacks: Rollbacks,
    pub(crate) outcome: Outcome,
    pub(crate) faults_over: bool,
    pub(crate) links: Links,
    pub(crate) health: Health,
    pub(crate) progress: Progress,
    pub(crate) planner: Planner,
    /// Hosts issue no commands until this time.
    pub(crate) idle_until: u64,
    /// Per node: the state left by its last failed attempt to open the volume.
    pub(crate) unserved: [Option<UnservedEpoch>; ENGINES],
    pub(crate) changes: Changes,
    /// Host writes cluster around a moving hotspot, so that other regions become idle.
    pub(crate) has_hotspots: bool,
}

/// Runs one scenario.
#[must_use]
pub fn run(scenario: &Scenario) -> Outcome {
    let mut world = World::new(scenario.clone());
    world.go();
    world.outcome
}

/// Returns the first of `seeds` in which the mirror's own invariants and assertions reveal `bug`, and the violation.
/// A run that only the simulator's checks reject does not count.
#[cfg(feature = "injected-bugs")]
pub fn find_by_invariants(bug: mirror_core::InjectedBug, mut seeds: std::ops::Range<u64>) -> Option<(u64, Violation)> {
    seeds.find_map(|seed| {
        let outcome = run(&Scenario { bug: Some(bug), check_bits: false, ..Scenario::new(seed) });
        outcome.invariant.map(|violation| (seed, violation))
    })
}

/// Returns the index of a replica.
pub(crate) fn replica_index(replica: &ReplicaId) -> usize {
    replica.as_str().trim_start_matches('r').parse().unwrap_or(0)
}

/// Returns the ID of the replica at `index`.
pub(crate) fn replica_id(index: usize) -> ReplicaId {
    name(ReplicaId::new(&format!("r{index}")))
}

/// I/O ID for the metadata reads of the opener, which assigns no IDs.
pub(crate) const OPENER_IO: IoId = IoId(u64::MAX);

/// Returns the layout that all metadata areas use.
pub(crate) fn layout() -> Geometry {
    name(Geometry::new(BLOCKS, REGION_BLOCKS))
}

/// Unwraps a name that the simulator generated, which is always valid.
pub(crate) fn name<T, E: std::fmt::Display>(made: Result<T, E>) -> T {
    match made {
        Ok(name) => name,
        Err(error) => unreachable!("a name made by the simulator is refused: {error}"),
    }
}

impl World {
    fn new(scenario: Scenario) -> Self {
        let mut rng = Rng::salted(scenario.seed);
        let strict = rng.permille(250);
        let has_hotspots = rng.permille(500);
        let geometry = layout();

        let may_be_volatile = rng.permille(800);
        // Regression tests name seeds, whose scenarios depend on the number of values drawn here.
        rng.permille(500);
        let volatile = may_be_volatile && rng.permille(500);
        let has_checksums = scenario.has_checksums();
        let sizes = Sizes::new(scenario.seed);
        let record = Config {
            lineage: name(Lineage::new("l1")),
            epoch: Epoch(0),
            engine_incarnation: name(EngineIncarnation::new("none")),
            config_number: ConfigNumber(1),
            in_sync: (0..REPLICAS).map(replica_id).collect(),
            rebuilding: BTreeSet::new(),
            min_in_sync: if strict { 2 } else { 1 },
            size_blocks: sizes.shown(),
            clean: true,
            tree: Default::default(),
            checkpoints: Checkpoints::new(),
        };
        let depth = usize::try_from(rng.range(1, DEPTH_MAX + 1)).unwrap_or(1);
        // Faults use a separate generator, so that omitting some of them changes nothing else in the run.
        let mut fault_rng = Rng::salted(scenario.seed.rotate_left(32) ^ 0x5eed);
        let count = fault_rng.index(14);
        let faults = scenario.faults.clone().unwrap_or_else(|| {
            let availability = crate::availability::draw(scenario.seed, scenario.focus, scenario.until_ns);
            if scenario.focus.is_some() {
                return availability;
            }
            let others = draw(&mut fault_rng, count, scenario.until_ns, (ENGINES, REPLICAS, CLIENTS));
            [others, crate::space::draw(scenario.seed, scenario.until_ns), availability].concat()
        });
        let clients = (0..CLIENTS).map(|_| Client::default()).collect();
        let mut world = Self {
            now: 0,
            rng,
            queue: BinaryHeap::new(),
            next_order: 0,
            next_id: 1,
            next_stamp: FIRST_STAMP,
            commits: Commits::new(record.clone()),
            membership_store: MembershipStore::new(record),
            replicas: (0..REPLICAS)
                .map(|_| Replica { has_checksums, ..Replica::new(BLOCKS as usize, geometry.blocks(), volatile) })
                .collect(),
            nodes: (0..ENGINES).map(|_| Node::default()).collect(),
            clients,
            depth,
            ops: BTreeMap::new(),
            attempts: BTreeMap::new(),
            manager: Manager::default(),
            history: History::default(),
            snapshots: Snapshots::new(scenario.seed),
            sizes,
            bit_rot: BitRot::new(scenario.seed),
            rollbacks: Rollbacks::default(),
            reverts: Reverts::new(scenario.seed),
            outcome: Outcome { faults: faults.clone(), ..Outcome::default() },
            faults_over: false,
            links: Links::default(),
            health: Health::default(),
            progress: Progress::default(),
            planner: Planner::default(),
            idle_until: 0,
            unserved: [None; ENGINES],
            changes: Changes::new(),
            has_hotspots,
            scenario,
        };
        for fault in faults {
            world.post_at(fault.at, Event::Fault(fault));
        }
        world.plan_snapshots(world.scenario.until_ns);
        world.plan_expansions(world.scenario.until_ns);
        world.plan_reverts(world.scenario.until_ns);
        world.post_at(world.scenario.until_ns, Event::EndOfFaults);
        world.post_at(0, Event::Manager);
        for client in 0..world.clients.len() {
            world.post_at(MS, Event::Client { client });
        }
        world
    }

    fn go(&mut self) {
        let end = self.scenario.until_ns + SETTLE_NS;
        while self.outcome.violation.is_none() && !self.manager.is_done() {
            let Some(Reverse(next)) = self.queue.pop() else {
                self.fail("nothing is left to happen".to_owned());
                return;
            };
            self.now = next.at;
            if self.now > end {
                let state = self.describe();
                self.fail(format!("not everything went on after the last fault: {state}"));
                return;
            }
            self.outcome.events += 1;
            self.handle(*next.event);
        }
        if self.outcome.violation.is_none()
            && let Err(contradiction) = self.history.check()
        {
            self.fail(contradiction.to_string());
        }
    }

    pub(crate) fn fail(&mut self, what: String) {
        self.trace(|| format!("VIOLATION {what}"));
        self.outcome.violation.get_or_insert(what);
    }

    /// Checks the invariants of an engine's state machine after an input.
    pub(crate) fn check_invariants(&mut self, me: EngineRef) {
        if !self.scenario.check_invariants {
            return;
        }
        let result = match self.process(me).map(|process| &process.job) {
            Some(Job::Opening(opener)) => opener.check_invariants(),
            Some(Job::Serving(core)) => core.check_invariants(),
            _ => Ok(()),
        };
        if let Err(violation) = result {
            self.outcome.invariant.get_or_insert(violation);
            self.fail(format!("{me:?}: {violation}"));
        }
    }

    pub(crate) fn trace(&self, line: impl FnOnce() -> String) {
        if self.scenario.trace {
            let ms = self.now / MS;
            let us = self.now % MS / 1000;
            println!("{ms:>6}.{us:03} {}", line());
        }
    }

    pub(crate) fn stamp(&mut self) -> Stamp {
        self.next_stamp += 1;
        self.next_stamp
    }

    pub(crate) fn fresh_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    pub(crate) fn post_at(&mut self, at: u64, event: Event) {
        self.next_order += 1;
        self.queue.push(Reverse(Queued { at, order: self.next_order, event: Box::new(event) }));
    }

    pub(crate) fn post(&mut self, after: u64, event: Event) {
        self.post_at(self.now + after, event);
    }

    /// Decides whether a message or a disk I/O takes much longer than usual.
    pub(crate) fn has_latency_spike(&mut self) -> bool {
        self.scenario.focus.is_none() && self.rng.permille(10)
    }

    /// Returns a one-way network delay, which is usually short and occasionally long.
    fn net_delay(&mut self) -> u64 {
        if self.has_latency_spike() { self.rng.range(MS, 120 * MS) } else { self.rng.range(MS / 50, MS) }
    }

    fn is_cut(&self, node: usize, replica: usize) -> bool {
        self.now < self.links.storage[node][replica].cut_until
    }

    /// Notifies an engine, after a delay, that its connection is lost.
    fn lose_conn(&mut self, to: EngineRef, conn: ConnId) {
        let after = self.rng.range(MS, 30 * MS);
        self.post(after, Event::Engine { to, body: ToEngine::ConnLost { conn } });
    }

    pub(crate) fn send_replica(&mut self, from: EngineRef, replica: usize, body: ToReplica) {
        let delay = self.net_delay();
        self.post(delay, Event::Replica { replica, from, body });
    }

    pub(crate) fn send_engine(&mut self, to: EngineRef, replica: usize, body: ToEngine) {
        let delay = self.net_delay();
        self.post(delay, Event::FromReplica { to, replica, body });
    }

    pub(crate) fn send_membership_store(&mut self, from: EngineRef, body: ToMembershipStore) {
        let slow = self.now < self.links.store_slow_until && self.rng.permille(600);
        let mut delay = if slow { self.rng.range(20 * MS, 900 * MS) } else { self.rng.range(MS / 5, 4 * MS) };
        if self.breaks(ModelBug::Rule23ManagerUpdates) {
            delay += self.manager.away_until.saturating_sub(self.now);
        }
        let due = self.now + if slow { 900 * MS } else { 4 * MS };
        self.post(delay, Event::MembershipStore { from, body, due });
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Engine { to, body } => self.engine_event(to, body),
            Event::FromReplica { to, replica, body } => self.replica_response(to, replica, body),
            Event::Replica { replica, from, body } => self.replica_event(replica, from, body),
            Event::MembershipStore { from, body, due } => self.membership_store_event(from, body, due),
            Event::DiskDone { replica, key } => self.disk_done(replica, key),
            Event::ReplicaUp { replica } => {
                self.trace(|| format!("replica r{replica} is up"));
                self.replicas[replica].start(self.now);
            }
            Event::Client { client } => self.client_step(client),
            Event::Resubmit { id } => self.submit(id),
            Event::LeaveOldEngine { client } => self.leave_old_engine(client),
            Event::Fault(fault) => {
                self.observe_health();
                self.fault(fault);
                self.observe_health();
            }
            Event::KeepAlive { replica } => self.check_keep_alive(replica),
            Event::Manager => self.manager_step(),
            Event::Snapshot => self.request_snapshot(),
            Event::Expand => self.request_expansion(),
            Event::Revert { until } => self.revert_step(until),
            Event::KillOpening => self.crash_opening(),
            Event::Resume { node } => self.resume(node),
            Event::Recover => self.recover_step(),
            Event::Delete { replica, until } => self.delete_step(replica, until),
            Event::Restore { images, restore } => self.shut_down_and_restore(images, restore),
            Event::EndOfFaults => self.end_of_faults(),
            Event::Phase => self.phase_step(),
        }
    }

    fn replica_response(&mut self, to: EngineRef, r: usize, body: ToEngine) {
        let is_silent = self.now < self.links.storage[to.node][r].drops_responses_until;
        if !is_silent && !self.is_cut(to.node, r) {
            return self.engine_event(to, body);
        }
        if let ToEngine::IoReply { conn, .. } | ToEngine::MetaReply { conn, .. } = body {
            if is_silent { self.time_out_conn(to, conn) } else { self.lose_conn(to, conn) }
        }
    }

    /// Returns whether a replica handles requests.
    pub(crate) fn is_running(&self, r: usize) -> bool {
        self.replicas[r].up && !self.replicas[r].past.awaits_record
    }

    fn replica_event(&mut self, r: usize, from: EngineRef, body: ToReplica) {
        let is_silent = self.now < self.links.storage[from.node][r].drops_requests_until;
        if is_silent || self.is_cut(from.node, r) || !self.is_running(r) {
            if let ToReplica::Io { conn, .. } | ToReplica::Meta { conn, .. } | ToReplica::Table { conn, .. } = body {
                if is_silent { self.time_out_conn(from, conn) } else { self.lose_conn(from, conn) }
            }
            return;
        }
        match body {
            ToReplica::Attach { rpc, conn, epoch, instance, serve } => {
                let old = self.replicas[r].session;
                match self.replicas[r].admit(epoch, &instance) {
                    Admission::Fenced => {
                        self.trace(|| format!("r{r} refuses {instance} of epoch {epoch}"));
                        self.send_engine(from, r, ToEngine::Attached { rpc, admitted: None });
                    }
                    Admission::Draining => {
                        let newest = self.replicas[r].admitted_max.max(epoch);
                        self.replicas[r].admitted_max = newest;
                        if epoch < newest {
                            return self.fail(format!("r{r} admits epoch {epoch} after it was promoted to {newest}"));
                        }
                        self.trace(|| format!("r{r} admits {instance} of epoch {epoch}, conn {conn:?}"));
                        if let Some((old_conn, owner)) = old {
                            self.lose_conn(owner, old_conn);
                        }
                        self.replicas[r].attaching.push(Attach { from, rpc, conn, epoch, serve });
                        self.finish_attach(r);
                    }
                }
            }
            ToReplica::Io { conn, epoch, io, leg, op, lba, data, is_copy, restores, note } => {
                if self.replicas[r].session.map(|s| s.0) != Some(conn) {
                    let error = if epoch < self.replicas[r].epoch { LegError::Fenced } else { LegError::Gone };
                    self.send_engine(from, r, ToEngine::IoReply { conn, leg, io, result: Err(error) });
                    return;
                }
                if op.changes_blocks() {
                    self.replicas[r].table.view().record(note);
                }
                self.start_disk(
                    r,
                    DiskIo { key: 0, conn, from, io, leg, op, lba, data, is_copy, restores, meta: None },
                );
            }
            ToReplica::Table { conn, epoch, target, op } => self.execute_table_op(r, from, conn, epoch, target, &op),
            ToReplica::Meta { conn, epoch, io, leg, op } => {
                let reads = matches!(op, MetaOp::Read { .. });
                if self.replicas[r].session.map(|s| s.0) != Some(conn) {
                    let error = if epoch < self.replicas[r].epoch { LegError::Fenced } else { LegError::Gone };
                    self.send_engine(from, r, ToEngine::MetaReply { conn, leg, io, reads, result: Err(error) });
                    return;
                }
                let io = io.unwrap_or(OPENER_IO);
                let data = Vec::new();
                self.start_disk(
                    r,
                    DiskIo {
                        key: 0,
                        conn,
                        from,
                        io,
                        leg,
                        op: Op::Read,
                        lba: 0,
                        data,
                        is_copy: false,
                        restores: false,
                        meta: Some(op),
                    },
                );
            }
            ToReplica::Snapshot { id, epoch, instance } => self.take_snapshot(r, from, id, (epoch, instance)),
            ToReplica::Prepare { head, epoch, instance } => self.prepare_head(r, from, &head, (epoch, instance)),
            ToReplica::Close { conn } => {
                if self.replicas[r].session.map(|s| s.0) == Some(conn) {
                    self.replicas[r].session = None;
                }
            }
        }
    }

    /// Deletes the data of a replica.
    pub(crate) fn wipe(&mut self, r: usize) {
        if let Some((conn, owner)) = self.replicas[r].session {
            self.lose_conn(owner, conn);
        }
        self.replicas[r].wipe();
        self.observe_health();
        self.reset_capacity(r);
        self.note_unknown(Some(r));
    }

    /// Fences a replica for recovery, which ends older sessions.
    pub(crate) fn fence(&mut self, r: usize, epoch: Epoch, author: &EngineIncarnation) {
        let old = self.replicas[r].session;
        if self.replicas[r].admit(epoch, author) == Admission::Draining {
            self.replicas[r].admitted_max = self.replicas[r].admitted_max.max(epoch);
            self.replicas[r].attaching.clear();
            if let Some((conn, owner)) = old {
                self.lose_conn(owner, conn);
            }
        }
    }

    pub(crate) fn breaks(&self, bug: ModelBug) -> bool {
        self.scenario.model_bug == Some(bug)
    }

    fn start_disk(&mut self, r: usize, io: DiskIo) {
        let key = self.fresh_id();
        self.replicas[r].disk.push(DiskIo { key, ..io });
        let mut delay =
            if self.has_latency_spike() { self.rng.range(MS, 60 * MS) } else { self.rng.range(MS / 20, MS) };
        if self.now < self.replicas[r].slow_until {
            delay += self.rng.range(8 * MS, 16 * MS);
        }
        let at = (self.now + delay).max(self.replicas[r].hang_until);
        self.post_at(at, Event::DiskDone { replica: r, key });
    }

    /// Grants pending session requests once the I/O of older sessions has drained. The last request wins.
    fn finish_attach(&mut self, r: usize) {
        if !self.replicas[r].disk.is_empty() && !self.breaks(ModelBug::Rule13NoDrain) {
            return;
        }
        let hasty = self.breaks(ModelBug::Rule22OldHeadDeletedAtOnce);
        for attach in std::mem::take(&mut self.replicas[r].attaching) {
            if !self.replicas[r].change_over(&attach.serve, attach.epoch, hasty) {
                self.trace(|| format!("r{r} cannot serve {:?}", attach.serve));
                continue; // The replica appears unreachable to the engine.
            }
            if self.replicas[r].past.image.is_some() {
                // The agent expands a replica that is smaller than the size in the record.
                self.expand_replica(r, self.membership_store.record.size_blocks);
            }
            if attach.epoch == self.membership_store.record.epoch && !self.commits.in_sync().has(r) {
                let is_reopened = self.process_ref(attach.from).is_some_and(|process| process.is_reopened);
                self.note_unconfirmed(&Config { epoch: attach.epoch, ..self.commits.config.clone() }, is_reopened);
            }
            if let Some(conn) = attach.conn {
                self.replicas[r].session = Some((conn, attach.from));
            }
            let excess = if self.breaks(ModelBug::Rule16IdleOverstated) { crate::engine::LEASE_NS / 3 } else { 0 };
            let admitted = Some(self.replicas[r].facts(self.now + excess));
            self.send_engine(attach.from, r, ToEngine::Attached { rpc: attach.rpc, admitted });
        }
    }

    fn disk_done(&mut self, r: usize, key: u64) {
        let Some(at) = self.replicas[r].disk.iter().position(|d| d.key == key) else { return };
        if self.now < self.replicas[r].hang_until {
            self.post_at(self.replicas[r].hang_until, Event::DiskDone { replica: r, key });
            return;
        }
        let io = self.replicas[r].disk.swap_remove(at);
        self.replicas[r].idle_since = self.now;
        if let Some(op) = &io.meta {
            self.meta_done(r, &io, op);
            self.finish_attach(r);
            return;
        }
        if io.op.changes_blocks() && !matches!(io.op, Op::Write { fua: true }) {
            let (first, last) = layout().regions_of(io.lba, u32::try_from(io.data.len()).unwrap_or(1));
            self.replicas[r].unflushed.extend(first..=last);
        }
        let result = self.replicas[r].execute(&io, self.now, self.scenario.model_bug, &mut self.rng);
        if io.is_copy && result == Err(LegError::NoSpace) {
            self.note_rejected_copy(r, &io);
        }
        self.trace(|| {
            format!("r{r} {:?} {}+{} of {:?}: {result:?} {:?}", io.op, io.lba, io.data.len(), io.from, io.data)
        });
        // A session that has ended receives no responses, because its connection is closed.
        if self.replicas[r].session.map(|s| s.0) == Some(io.conn) {
            let body = ToEngine::IoReply { conn: io.conn, leg: io.leg, io: io.io, result };
            self.send_engine(io.from, r, body);
        }
        self.finish_attach(r);
    }

    fn membership_store_event(&mut self, from: EngineRef, body: ToMembershipStore, due: u64) {
        if self.now > due {
            return self.fail(format!("the membership update of {from:?} waited for another writer"));
        }
        if self.is_api_server_down() {
            return self.request_during_outage(from, body);
        }
        // A partition drops either the request or the response. The engine cannot tell which (unknown outcome, rule 7).
        let cut = self.now < self.links.store_cut_until[from.node];
        if cut && self.rng.permille(500) {
            return;
        }
        let answer = match body {
            ToMembershipStore::Read => match self.membership_store.read() {
                Some(config) => ToEngine::Record { config },
                None => return,
            },
            ToMembershipStore::Checkpoints { record } if self.membership_store.record_checkpoints(&record) => {
                ToEngine::CheckpointsRecorded { checkpoints: record.checkpoints }
            }
            ToMembershipStore::Checkpoints { .. } => return,
            ToMembershipStore::Update { update, expect, next } => match self.update(&expect, Config::clone(&next)) {
                Ok(None) => return,
                Ok(Some(outcome)) => {
                    let done = outcome == UpdateOutcome::Committed;
                    if done {
                        self.snapshot_recorded(&next);
                    }
                    self.trace(|| {
                        format!("API server: {from:?} updates to {next:?}: {}", if done { "yes" } else { "no" })
                    });
                    ToEngine::Updated { update, outcome }
                }
                Err(violation) => return self.fail(violation),
            },
        };
        if !cut && (self.scenario.focus.is_some() || !self.rng.permille(5)) {
            let delay = self.rng.range(MS / 5, 4 * MS);
            self.post(delay, Event::Engine { to: from, body: answer });
        }
    }

    /// Handles a request that arrives while the API server is down.
    fn request_during_outage(&mut self, from: EngineRef, body: ToMembershipStore) {
        if self.links.outage_hangs {
            // Few requests survive, because a long outage accumulates many retries.
            if self.rng.permille(100) {
                let due = self.links.outage_until + self.rng.range(0, 50 * MS);
                self.post_at(due, Event::MembershipStore { from, body, due });
            }
            return;
        }
        let body = match body {
            ToMembershipStore::Read => ToEngine::RecordTimeout,
            ToMembershipStore::Update { update, .. } => ToEngine::UpdateFailed { update },
            ToMembershipStore::Checkpoints { .. } => return,
        };
        self.post(MS / 5, Event::Engine { to: from, body });
    }

    fn fault(&mut self, fault: Fault) {
        if self.faults_over && matches!(fault.kind, FaultKind::NodeLink(..)) {
            return; // A link stops flapping with the other faults.
        }
        let active = self.manager.active.map_or(0, |engine| engine.node);
        let until = self.now + fault.for_ns;
        self.trace(|| format!("fault {:?} for {} ms", fault.kind, fault.for_ns / MS));
        match fault.kind {
            FaultKind::ReplicaCrash(r) => self.crash_replica(r, fault.for_ns, false),
            FaultKind::StaggeredCrashes(r) => self.crash_staggered(r),
            FaultKind::PowerLoss(r) => self.crash_replica(r, fault.for_ns, true),
            FaultKind::Blackout => {
                (0..REPLICAS).for_each(|r| self.crash_replica(r, fault.for_ns, true));
                self.reboot_active();
            }
            FaultKind::Cut(e, r) => self.links.storage[e][r].cut_until = until,
            FaultKind::CutAll(e) => self.links.storage[e].iter_mut().for_each(|link| link.cut_until = until),
            FaultKind::CutActive(r) => self.links.storage[active][r].cut_until = until,
            FaultKind::CutStandby(r) => self.links.storage[ENGINES - 1 - active][r].cut_until = until,
            FaultKind::CutActiveFromStore => self.links.store_cut_until[active] = until,
            FaultKind::ApiOutage { hangs } => self.stop_api_server(hangs, until),
            FaultKind::MachineLoss(r) => self.lose_machine(r, fault.for_ns),
            FaultKind::EngineReboot => self.reboot_active(),
            FaultKind::EngineLink(kind) => self.fail_node_link(active, kind, until),
            FaultKind::NodeLink(node, kind) => self.fail_node_link(node, kind, until),
            FaultKind::Slow { replicas } => Set(replicas).iter().for_each(|r| self.replicas[r].slow_until = until),
            FaultKind::HostsIdle => self.idle_until = until,
            FaultKind::HostBreak(client) => self.break_host(client),
            FaultKind::Partition(r) => self.partition_active(r, until),
            FaultKind::PartitionAndOpenerCrash(r) => {
                self.partition_active(r, until.max(self.now + 500 * MS));
                let after = self.rng.range(20 * MS, 250 * MS);
                self.post(after, Event::KillOpening);
            }
            FaultKind::PartitionAndSuspend(r) => {
                self.partition_active(r, until);
                self.pause_active(self.now + fault.for_ns / 2);
            }
            FaultKind::Break(r) => {
                self.health.interrupt(r, self.now);
                if let Some((conn, owner)) = self.replicas[r].session.take() {
                    self.lose_conn(owner, conn);
                }
            }
            FaultKind::CutMembershipStore(e) => self.links.store_cut_until[e] = until,
            FaultKind::MembershipStoreRestore => self.restore_membership_store(),
            FaultKind::SlowMembershipStore => self.links.store_slow_until = until,
            FaultKind::ManagerAway => self.manager.away_until = until,
            FaultKind::EngineCrash => self.crash_active(),
            FaultKind::EnginePause => self.pause_active(until),
            FaultKind::Takeover => self.manager.suspect_engine(),
            FaultKind::CleanSwitch => self.close_active(),
            FaultKind::DiskHang(r) => self.replicas[r].hang_until = until,
            FaultKind::WriteErrors(r) => self.replicas[r].write_errors_until = until,
            FaultKind::ReadErrors(r) => self.replicas[r].read_errors_until = until,
            FaultKind::Full(r) => self.replicas[r].full_until = until,
            FaultKind::OutOfSpace { replicas, copy_on_write } => self.run_out_of_space(replicas, copy_on_write, until),
            FaultKind::Restore(restore) => self.take_images(restore, fault.for_ns),
            FaultKind::Delete(r) => {
                if let Some(active) = self.manager.active {
                    self.post(0, Event::Engine { to: active, body: ToEngine::Remove { replica: r } });
                }
                self.post(0, Event::Delete { replica: r, until });
            }
            FaultKind::Remove(r) => {
                if let Some(active) = self.manager.active {
                    self.post(0, Event::Engine { to: active, body: ToEngine::Remove { replica: r } });
                }
            }
        }
    }

    /// Partitions the active engine and one replica from all other components.
    fn partition_active(&mut self, kept: usize, until: u64) {
        let Some(active) = self.manager.active else { return };
        for engine in 0..ENGINES {
            for replica in 0..REPLICAS {
                if (engine == active.node) != (replica == kept) {
                    self.links.storage[engine][replica].cut_until = until;
                }
            }
        }
        self.links.store_cut_until[active.node] = until;
        self.manager.suspect_engine();
    }

    fn crash_staggered(&mut self, first: usize) {
        let second = (first + 1) % REPLICAS;
        let third = (first + 2) % REPLICAS;
        self.crash_replica(first, 900 * MS, false);
        let mut later = |from, to, for_ns, kind| {
            let at = self.now + self.rng.range(from * MS, to * MS);
            self.post_at(at, Event::Fault(Fault { at, for_ns, kind }));
        };
        later(110, 250, 130 * MS, FaultKind::ReplicaCrash(second));
        later(600, 750, 500 * MS, FaultKind::ReplicaCrash(third));
        later(700, 800, 0, FaultKind::EngineCrash);
    }

    pub(crate) fn crash_replica(&mut self, r: usize, for_ns: u64, power: bool) {
        if !self.replicas[r].up {
            // The process is already down, but its machine can still lose power.
            if power {
                self.replicas[r].lose_power(&mut self.rng);
            }
            return;
        }
        self.health.interrupt(r, self.now);
        if let Some((conn, owner)) = self.replicas[r].session {
            self.lose_conn(owner, conn);
        }
        let rng = &mut self.rng;
        if power {
            self.replicas[r].lose_power(rng);
        } else {
            self.replicas[r].crash(rng);
        }
        if self.breaks(ModelBug::Rule14EpochForgotten) {
            self.replicas[r].epoch = Epoch(0);
            self.replicas[r].instance = None;
        }
        self.post(for_ns, Event::ReplicaUp { replica: r });
    }

    fn end_of_faults(&mut self) {
        self.trace(|| "faults end".to_owned());
        self.faults_over = true;
        self.remove_all_corruption();
        self.links = Links::default();
        for replica in &mut self.replicas {
            replica.start(self.now);
            replica.hang_until = replica.hang_until.min(self.now);
            replica.slow_until = 0;
            replica.write_errors_until = 0;
            replica.read_errors_until = 0;
            replica.full_until = 0;
            replica.shortage.until = 0;
        }
        // Execute the I/O that was hanging on a disk.
        let hung: Vec<(usize, u64)> =
            (0..REPLICAS).flat_map(|r| self.replicas[r].disk.iter().map(move |io| (r, io.key))).collect();
        for (replica, key) in hung {
            self.post(0, Event::DiskDone { replica, key });
        }
        self.post(0, Event::Phase);
    }

    pub(crate) fn host_done(&mut self, from: EngineRef, id: HostId, result: HostResult, data: Option<Vec<u64>>) {
        self.client_done(from, id, result, data);
    }
}
