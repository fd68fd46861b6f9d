//! A simulated engine process: the opener, then the mirror state machine, and their driver (sessions, reconnects,
//! membership updates).
//!
//! *What it is.* A minimal model of the product's agent and mirror device. It executes actions, feeds back their
//! results, reconnects lost legs, and offers replicas without a leg as rebuild targets. A paused process handles no
//! events. Events that arrive meanwhile are queued in order, like bytes in a socket buffer.
//!
//! *Failures.* A process that stopped or failed to open stays in that state until the manager starts a new one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use mirror_core::rollback::merge_evidence;
use mirror_core::{
    Action, BlockRange, Checkpoint, Checkpoints, Config, ConfigNumber, EngineIncarnation, Epoch, Event as CoreEvent,
    HostId, Input, IoId, LegError, LegId, MetaOp, MetaUnreadable, Mirror, OpenAction, OpenError, OpenEvent, OpenInput,
    OpenWaits, Opener, OpenerParams, Options, Payload, PromoteError, ReplicaFacts, ReplicaId, Settings, StopReason,
    UpdateLog, UpdateOutcome, UpdateReason, VolumeId,
};

use crate::faults::MS;
use crate::hashes::KnownHashes;
use crate::health::Set;
use crate::model_bug::ModelBug;
use crate::planner::Verdicts;
use crate::revert::{RevertAttempt, Serve};
use crate::slowness::SlowReplicas;
use crate::snapshot::SnapshotAttempt;
use crate::space::Evidence;
use crate::suspicion::Losses;
use crate::update_log::Update;
use crate::world::{
    ConnId, ENGINES, EngineRef, Event, HostConn, REGION_BLOCKS, REPLICAS, ToEngine, ToMembershipStore, ToReplica,
    World, name, replica_id, replica_index,
};

/// Duration of the read lease. It is longer than the grace window, as in the product.
pub(crate) const LEASE_NS: u64 = 300 * MS;

/// Grace window that applies when most in-sync replicas appear to fail at the same time (suspicion, rule 12).
pub(crate) const GRACE_LONG_NS: u64 = 400 * MS;

/// Number of concurrent rebuild copies. Their buffers are followed by one buffer for repairs, and then by the resync
/// buffers.
pub(crate) const COPY_QUEUE_DEPTH: u32 = 2;

#[derive(Debug, Default)]
pub(crate) struct Node {
    pub(crate) process: Option<Process>,
    pub(crate) paused_until: u64,
    /// Total time for which the node's clock was stopped. Zero unless an injected bug breaks the read lease (rule 16).
    pub(crate) clock_stopped_ns: u64,
    pub(crate) inbox: VecDeque<ToEngine>,
    /// Engines of this node that, together with all their predecessors, are known to be dead when the next engine
    /// starts here (rule 16).
    dead: BTreeSet<EngineIncarnation>,
    /// All engines that were started on this node.
    instances: BTreeSet<EngineIncarnation>,
    /// Membership record of the last mirror that stopped or closed on this node.
    previous: Option<Config>,
    /// Evidence of the rollbacks that failed opens have found since the last successful one on this node (rule 24).
    evidence: Option<Config>,
    /// The update log of the last engine that served here since the machine booted (rule 33).
    pub(crate) log: Option<UpdateLog>,
    /// The first version of that log, as an image of the system disk would have it.
    pub(crate) log_image: Option<UpdateLog>,
}

#[derive(Debug)]
pub(crate) enum Job {
    Opening(Box<Opener>),
    Serving(Box<Mirror>),
    Finished,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct LegState {
    pub(crate) replica: usize,
    pub(crate) conn: Option<ConnId>,
    pub(crate) dropped: bool,
}

/// An in-flight I/O on a leg.
#[derive(Debug, Clone, Copy)]
pub(crate) struct InFlightIo {
    pub(crate) leg: LegId,
    pub(crate) payload: Payload,
    pub(crate) sent: u64,
    /// First block of a request for hashes rather than data.
    pub(crate) hashes: Option<u64>,
    /// First block and block count of the range that the I/O modifies.
    pub(crate) changes: (u64, u32),
}

/// Value, added to the command ID, with which a guest overwrites the buffer of an in-flight command.
const SCRIBBLE: u64 = 1 << 50;

/// Time after which the connection to an unresponsive replica is closed.
const IO_TIMEOUT_NS: u64 = 150 * MS;

#[derive(Debug, Clone, Copy)]
enum Purpose {
    Promote,
    Connect(LegId),
    Reattach(LegId),
    Rejoin,
}

#[derive(Debug, Clone, Copy)]
struct Rpc {
    replica: usize,
    purpose: Purpose,
    conn: Option<ConnId>,
}

#[derive(Debug)]
pub(crate) struct Process {
    me: EngineRef,
    pub(crate) job: Job,
    instance: EngineIncarnation,
    /// The process continues the epoch of an earlier one from the node's update log.
    pub(crate) is_reopened: bool,
    /// The opener has chosen its in-sync set.
    pub(crate) has_decided: bool,
    /// In-sync replicas that the opener has activated, and has then made rebuild targets.
    demoted: Set,
    /// Replicas whose rollback this engine has reported.
    pub(crate) rolled_back: Set,
    pub(crate) verdicts: Verdicts,
    pub(crate) slow: SlowReplicas,
    pub(crate) epoch: Epoch,
    pub(crate) legs: BTreeMap<LegId, LegState>,
    /// Boot ID of each replica as of its last fencing or session.
    instances: BTreeMap<usize, String>,
    rpcs: BTreeMap<u64, Rpc>,
    pub(crate) io: BTreeMap<IoId, InFlightIo>,
    /// Newest connection of each host. Commands on older connections are ignored (rule 17).
    hosts: BTreeMap<usize, u64>,
    pub(crate) host_data: BTreeMap<HostId, BTreeMap<u64, u64>>,
    host_values: BTreeMap<HostId, u64>,
    copy_data: Vec<Vec<u64>>,
    /// Outstanding membership updates, with the time at which the driver times them out.
    updates: BTreeMap<mirror_core::UpdateId, u64>,
    /// The engine is serving but reaches no replica, and no membership update was in flight when that began. It must
    /// not eject any replica (suspicion, rule 12).
    alone: bool,
    pub(crate) losses: Losses,
    pub(crate) known_hashes: KnownHashes,
    pub(crate) space: Evidence,
    reading: bool,
    /// Configuration number that was last verified in the superblocks of the in-sync replicas (rule 6).
    pub(crate) carried: Option<ConfigNumber>,
    /// Dirty regions: their bit was set when the engine opened the volume or an in-sync replica reconnected.
    pub(crate) inherited: BTreeSet<u32>,
    pub(crate) meta_failed: Vec<usize>,
    /// The snapshot that the agent is taking.
    pub(crate) snapshot: Option<SnapshotAttempt>,
    /// The revert that the agent is preparing.
    pub(crate) revert: Option<RevertAttempt>,
    /// The range of each in-flight read for a host.
    pub(crate) host_reads: BTreeMap<IoId, BlockRange>,
    /// What each replica was asked to serve when it was fenced during the open.
    promoted_to: BTreeMap<usize, Serve>,
    /// The confirmed checkpoints that the engine has been shown. `superblocks` has the checkpoints of in-flight
    /// superblock writes.
    pub(crate) evidence: Checkpoints,
    pub(crate) superblocks: BTreeMap<IoId, Checkpoint>,
    /// The membership store lacks checkpoints that the mirror has reported.
    pub(crate) unrecorded: bool,
    /// In-sync set of the most recently requested membership update.
    pub(crate) joining: BTreeSet<ReplicaId>,
}

impl Process {
    pub(crate) fn is_serving(&self) -> bool {
        matches!(self.job, Job::Serving(_))
    }

    pub(crate) fn instance(&self) -> &EngineIncarnation {
        &self.instance
    }

    /// Returns what a replica is asked to serve.
    fn serve(&self, replica: usize) -> Serve {
        let opening = || self.promoted_to.get(&replica).cloned();
        match &self.job {
            Job::Serving(core) => {
                let config = core.config();
                let replica = replica_id(replica);
                let member = config.in_sync.contains(&replica);
                let confirmed = config.checkpoints.get(&replica).copied();
                Serve { head: config.tree.head.clone(), member, confirmed }
            }
            Job::Opening(_) | Job::Finished => opening().unwrap_or(Serve { head: None, member: true, confirmed: None }),
        }
    }

    pub(crate) fn leg_of(&self, replica: usize) -> Option<LegId> {
        self.legs.iter().find(|(_, l)| l.replica == replica).map(|(id, _)| *id)
    }

    fn free_leg(&self) -> LegId {
        let free = (0..).map(LegId).find(|id| !self.legs.contains_key(id));
        free.unwrap_or(LegId(0))
    }
}

impl World {
    /// Starts a new engine process on a node, killing any existing one. With a `log`, it continues that log's epoch.
    pub(crate) fn start_process(&mut self, node: usize, log: Option<UpdateLog>) -> EngineRef {
        let inc = self.fresh_id();
        let me = EngineRef { node, inc };
        let instance = match &log {
            Some(log) => log.recorded.engine_incarnation.clone(),
            None => name(EngineIncarnation::new(&format!("e{node}-{inc}"))),
        };
        let is_reopened = log.is_some();
        let evidence = log.as_ref().map(|log| log.latest().checkpoints.clone()).unwrap_or_default();
        self.nodes[node].instances.insert(instance.clone());
        self.trace(|| format!("engine {instance} starts as {me:?}, with the log {log:?}"));
        let options = Options {
            grace_ns: 100 * MS,
            grace_long_ns: GRACE_LONG_NS,
            hung_ns: if self.transports_time_out() { u64::MAX } else { IO_TIMEOUT_NS },
            slow_window_ns: crate::slowness::WINDOW_NS,
            update_retry_ns: 20 * MS,
            max_inflight: 32,
            copy_window_blocks: 3,
            copy_queue_depth: COPY_QUEUE_DEPTH,
            small_copies_max: 0,
            hash_blocks: 1,
            write_tables: self.scenario.seed % 17 != 3,
            checksums: self.scenario.has_checksums(),
            hole_blocks: self.hole_blocks(),
            missed_bits_max: if self.scenario.seed.is_multiple_of(3) { 16 } else { 1024 },
            paced: self.scenario.seed.is_multiple_of(2),
            prefer_local: self.rng.permille(500),
            lease_ns: LEASE_NS,
            lease_hold_ns: 500 * MS,
            region_blocks: REGION_BLOCKS,
            live_regions_max: 4,
            extent_regions: self.scenario.extent_regions(),
            misses_max: u32::from(self.scenario.seed.is_multiple_of(7)),
            // Extents are rarely idle for long, so a shorter time is needed to clear and reactivate them.
            clear_idle_ns: if self.scenario.extent_regions() > 1 { 12 * MS } else { 30 * MS },
            // Shorter than the idle time of a region in some runs, longer in others.
            checkpoint_interval_ns: if self.scenario.seed % 5 < 2 { 20 * MS } else { 60 * MS },
            snapshot_hold_max_ns: 250 * MS,
            #[cfg(feature = "injected-bugs")]
            bug: self.scenario.bug,
        };
        let waits = OpenWaits {
            promote_wait_ns: self.rng.range(20 * MS, 200 * MS),
            retry_ns: 20 * MS,
            connect_wait_ns: 100 * MS,
            bits_wait_ns: 100 * MS,
            give_up_ns: 1500 * MS,
            lease_margin_ns: 20 * MS,
        };
        let opener = Opener::new(OpenerParams {
            volume: name(VolumeId::new("v1")),
            block_size: 512,
            engine_incarnation: instance.clone(),
            min_in_sync: 0,
            lineage: None,
            local: [replica_id(node)].into(),
            dead_engines: self.dead_engines(node),
            unserved: self.unserved[node].take_if(|_| !is_reopened),
            log,
            unreachable: self.reported_unreachable(node),
            previous: merge_evidence(self.nodes[node].evidence.clone(), self.nodes[node].previous.clone()),
            options,
            waits,
        });
        let process = Process {
            me,
            job: Job::Opening(Box::new(opener)),
            instance,
            is_reopened,
            has_decided: false,
            demoted: Set(0),
            rolled_back: Set(0),
            verdicts: Verdicts::default(),
            slow: SlowReplicas::default(),
            epoch: Epoch(0),
            legs: BTreeMap::new(),
            instances: BTreeMap::new(),
            rpcs: BTreeMap::new(),
            io: BTreeMap::new(),
            hosts: BTreeMap::new(),
            host_data: BTreeMap::new(),
            host_values: BTreeMap::new(),
            copy_data: Vec::new(),
            updates: BTreeMap::new(),
            alone: false,
            losses: Losses::default(),
            known_hashes: KnownHashes::default(),
            space: Evidence::default(),
            reading: false,
            carried: None,
            inherited: BTreeSet::new(),
            meta_failed: Vec::new(),
            snapshot: None,
            revert: None,
            host_reads: BTreeMap::new(),
            promoted_to: BTreeMap::new(),
            evidence,
            superblocks: BTreeMap::new(),
            unrecorded: false,
            joining: BTreeSet::new(),
        };
        self.nodes[node].process = Some(process);
        self.nodes[node].inbox.clear();
        self.feed_opener(me, OpenInput::Start);
        self.post(50 * MS, Event::Engine { to: me, body: ToEngine::AgentStep });
        me
    }

    /// Returns the replicas that an opener need not wait for. The reports may be missing or outdated.
    fn reported_unreachable(&mut self, node: usize) -> BTreeSet<ReplicaId> {
        let is_reported = self.rng.permille(500);
        let reported_at = self.now.saturating_sub(self.rng.range(0, 200 * MS));
        let was_unreachable = |r: &usize| is_reported && !self.health.reachable[node][*r].has_held_since(reported_at);
        (0..REPLICAS).filter(was_unreachable).map(replica_id).collect()
    }

    /// Returns the engines that a node's agent knows to be dead when it starts a new engine, which replaces the
    /// previous one.
    fn dead_engines(&self, node: usize) -> BTreeSet<EngineIncarnation> {
        let node = &self.nodes[node];
        if self.breaks(ModelBug::Rule16LastOwnerDead) { node.instances.clone() } else { node.dead.clone() }
    }

    pub(crate) fn process(&mut self, me: EngineRef) -> Option<&mut Process> {
        self.nodes[me.node].process.as_mut().filter(|p| p.me == me)
    }

    pub(crate) fn process_ref(&self, me: EngineRef) -> Option<&Process> {
        self.nodes[me.node].process.as_ref().filter(|p| p.me == me)
    }

    pub(crate) fn kill_engine(&mut self, me: EngineRef) {
        if self.process(me).is_some() {
            self.trace(|| format!("engine {me:?} dies"));
            self.nodes[me.node].process = None;
            self.nodes[me.node].inbox.clear();
        }
    }

    pub(crate) fn is_paused(&self, node: usize) -> bool {
        self.now < self.nodes[node].paused_until
    }

    pub(crate) fn resume(&mut self, node: usize) {
        if self.is_paused(node) {
            return;
        }
        let waiting = std::mem::take(&mut self.nodes[node].inbox);
        let Some(me) = self.nodes[node].process.as_ref().map(|p| p.me) else { return };
        self.trace(|| format!("engine {me:?} goes on with {} events", waiting.len()));
        for body in waiting {
            self.engine_event(me, body);
        }
    }

    pub(crate) fn engine_event(&mut self, to: EngineRef, body: ToEngine) {
        if self.process(to).is_none() || self.outcome.violation.is_some() {
            if let ToEngine::Host { id, .. } = body {
                self.host_done(to, id, Err(mirror_core::HostError::PathGone), None);
            }
            return;
        }
        if self.is_paused(to.node) {
            self.nodes[to.node].inbox.push_back(body);
            return;
        }
        match body {
            ToEngine::Attached { rpc, admitted } => self.attached(to, rpc, Some(admitted)),
            ToEngine::RpcTimeout { rpc } => self.attached(to, rpc, None),
            ToEngine::MetaReply { conn, leg, io, reads, result } => self.meta_reply(to, conn, leg, (io, reads), result),
            ToEngine::IoReply { conn, leg, io, result } => self.io_reply(to, conn, leg, io, result),
            ToEngine::ConnLost { conn } => self.conn_lost(to, conn),
            ToEngine::Record { config } => self.record_read(to, Ok(config)),
            ToEngine::RecordTimeout => self.record_read(to, Err(mirror_core::RecordError::Unavailable)),
            ToEngine::Updated { update, outcome } => self.updated(to, update, outcome),
            ToEngine::UpdateFailed { update } => {
                let now = self.now;
                self.process(to)
                    .and_then(|p| p.updates.get_mut(&update))
                    .into_iter()
                    .for_each(|deadline| *deadline = now);
                self.updated(to, update, UpdateOutcome::Unknown);
            }
            ToEngine::LogWritten(update) => self.log_written(to, update),
            ToEngine::Verdict { round, verdict } => self.deliver_verdict(to, round, verdict),
            ToEngine::CheckpointsRecorded { checkpoints } => self.checkpoints_recorded(to, &checkpoints),
            ToEngine::Reattach { leg } => self.reattach(to, leg),
            ToEngine::DropDone { leg } => {
                if let Some(process) = self.process(to) {
                    process.legs.remove(&leg);
                    process.io.retain(|_, flight| flight.leg != leg);
                }
                self.feed_core(to, Input::LegLost { leg, announced: false });
            }
            ToEngine::Tick => match self.process(to).map(|p| &p.job) {
                Some(Job::Opening(_)) => self.feed_opener(to, OpenInput::Tick),
                Some(Job::Serving(_)) => self.feed_core(to, Input::Tick),
                _ => {}
            },
            ToEngine::AgentStep => self.agent_step(to),
            ToEngine::Host { conn, id, op, lba, blocks, value } => {
                if !self.admit_host(to, conn) {
                    return; // The connection is closed.
                }
                if let Some(process) = self.process(to) {
                    process.host_values.insert(id, value); // Captured once (rule 4).
                    process.verdicts.commands += u32::from(process.is_serving());
                }
                if matches!(self.process(to).map(|p| &p.job), Some(Job::Serving(_))) {
                    if op.changes_blocks() {
                        self.note_change(lba, blocks);
                    }
                    self.feed_core(to, Input::Host { id, op, lba, blocks });
                } else {
                    self.host_done(to, id, Err(mirror_core::HostError::PathGone), None);
                }
            }
            ToEngine::Remove { replica } => {
                if let Some(leg) = self.process(to).and_then(|p| p.leg_of(replica)) {
                    self.removal_requested(to, replica);
                    self.allow_departure(to, replica);
                    self.process(to).into_iter().for_each(|process| process.space.set_removing(replica, true));
                    self.feed_core(to, Input::RemoveLeg { leg });
                }
            }
            ToEngine::HostsDetached => self.feed_core(to, Input::HostsDetached),
            ToEngine::Snapshot => self.begin_snapshot(to),
            ToEngine::Expand => self.begin_expansion(to),
            ToEngine::SnapshotTaken { replica, id, taken } => self.snapshot_taken(to, replica, &id, taken),
            ToEngine::SnapshotTimeout { id } => self.snapshot_timeout(to, &id),
            ToEngine::Revert => self.begin_revert(to),
            ToEngine::Prepared { replica, id, prepared } => self.prepared(to, replica, &id, prepared),
            ToEngine::PrepareTimeout { id } => self.prepare_timeout(to, &id),
            ToEngine::Reverted => self.reattach_if_active(to),
            ToEngine::Close => self.feed_core(to, Input::Close),
        }
    }

    /// A new connection from a host supersedes its old one, and commands that still arrive on the old one are dropped
    /// (rule 17).
    fn admit_host(&mut self, me: EngineRef, conn: HostConn) -> bool {
        let late = self.breaks(ModelBug::Rule17LateCommands);
        let Some(process) = self.process(me) else { return false };
        let newest = process.hosts.entry(conn.client).or_default();
        let admitted = conn.number >= *newest;
        *newest = conn.number.max(*newest);
        if !admitted {
            self.trace(|| format!("{me:?} hears a command of host {} on a connection that has ended", conn.client));
        }
        admitted || late
    }

    fn record_read(&mut self, me: EngineRef, result: Result<mirror_core::Config, mirror_core::RecordError>) {
        let Some(process) = self.process(me) else { return };
        if !std::mem::take(&mut process.reading) {
            return;
        }
        if let Job::Serving(core) = &process.job {
            let ours = core.config();
            if result.is_ok_and(|found| found.lineage != ours.lineage || found.epoch > ours.epoch) {
                process.job = Job::Finished;
                self.nodes[me.node].log = None;
                self.trace(|| format!("{me:?} ends: the arbiter knows a newer epoch"));
            }
            return;
        }
        if let Ok(record) = &result {
            self.give_evidence(me, &record.checkpoints);
        }
        self.feed_opener(me, OpenInput::RecordRead { result });
    }

    /// Reads the membership record after a prospective rebuild target has reported a newer epoch. If none of its
    /// in-sync replicas was fenced, the mirror might otherwise never notice that it is superseded.
    fn check_superseded(&mut self, me: EngineRef) {
        let Some(process) = self.process(me).filter(|p| !p.reading) else { return };
        process.reading = true;
        self.send_membership_store(me, ToMembershipStore::Read);
        self.post(100 * MS, Event::Engine { to: me, body: ToEngine::RecordTimeout });
    }

    fn updated(&mut self, me: EngineRef, update: mirror_core::UpdateId, outcome: UpdateOutcome) {
        let now = self.now;
        let Some(process) = self.process(me) else { return };
        let Some(deadline) = process.updates.get(&update).copied() else { return };
        // The driver's own timeout arrives as `Unknown`. A paused process may find it queued behind the real response.
        if outcome == UpdateOutcome::Unknown && now < deadline {
            return;
        }
        process.updates.remove(&update);
        if outcome == UpdateOutcome::Committed && self.breaks(ModelBug::Rule33LoggedAfterSending) {
            self.log_confirmed_record(me);
        }
        if outcome == UpdateOutcome::Unknown {
            self.outcome.unknown_updates += 1;
            self.trace(|| format!("update {update:?} of {me:?}: unknown"));
        }
        match self.process(me).map(|p| &p.job) {
            Some(Job::Opening(_)) => self.feed_opener(me, OpenInput::CasAnswer { cas: update, outcome }),
            Some(Job::Serving(_)) => self.feed_core(me, Input::UpdateAnswer { update, outcome }),
            _ => {}
        }
    }

    pub(crate) fn request_update(&mut self, me: EngineRef, update: mirror_core::UpdateId, body: ToMembershipStore) {
        let deadline = self.now + 60 * MS;
        if let Some(process) = self.process(me) {
            process.updates.insert(update, deadline);
        }
        self.send_membership_store(me, body);
        let body = ToEngine::Updated { update, outcome: UpdateOutcome::Unknown };
        self.post_at(deadline, Event::Engine { to: me, body });
    }

    /// Returns the time on a node's clock.
    fn clock(&self, node: usize) -> u64 {
        self.now.saturating_sub(self.nodes[node].clock_stopped_ns)
    }

    pub(crate) fn feed_opener(&mut self, me: EngineRef, input: OpenInput) {
        let now = self.clock(me.node);
        let Some(process) = self.process(me) else { return };
        let Job::Opening(opener) = &mut process.job else { return };
        let mut actions = Vec::new();
        opener.apply(now, input, &mut actions);
        self.check_invariants(me);
        for action in actions {
            self.open_action(me, action);
        }
    }

    fn open_action(&mut self, me: EngineRef, action: OpenAction) {
        match action {
            OpenAction::ReadRecord => {
                if let Some(process) = self.process(me) {
                    process.reading = true;
                }
                self.send_membership_store(me, ToMembershipStore::Read);
                self.post(100 * MS, Event::Engine { to: me, body: ToEngine::RecordTimeout });
            }
            // The first open marks the record unclean without a message. A message would draw random numbers, and
            // thereby change the run of every regression seed. Later opens send the update like any other.
            OpenAction::DoCas { cas, expect, next }
                if expect.epoch.0 == 1
                    && expect == (mirror_core::ConfigVersion { clean: true, ..next.version() })
                    && self.membership_store.read().is_some_and(|record| record.version() == expect) =>
            {
                self.membership_store.record.clean = false;
                self.feed_opener(me, OpenInput::CasAnswer { cas, outcome: UpdateOutcome::Committed });
            }
            OpenAction::DoCas { cas, expect, next } => {
                self.request_update(me, cas, ToMembershipStore::Update { update: cas, expect, next: Box::new(next) });
            }
            OpenAction::Promote { replica, epoch, head, member, confirmed, .. } => {
                if let Some(process) = self.process(me) {
                    process.epoch = epoch;
                    process.promoted_to.insert(replica_index(&replica), Serve { head, member, confirmed });
                }
                self.request_attach(me, replica_index(&replica), Purpose::Promote);
            }
            OpenAction::Connect { leg, replica } => {
                let replica = replica_index(&replica);
                if let Some(process) = self.process(me) {
                    process.legs.insert(leg, LegState { replica, conn: None, dropped: false });
                }
                self.request_attach(me, replica, Purpose::Connect(leg));
            }
            OpenAction::ReadMeta { leg, block, blocks } => self.meta_io(me, leg, None, MetaOp::Read { block, blocks }),
            OpenAction::WakeAt { at } => {
                if at < u64::MAX && self.process_ref(me).is_some_and(|process| !process.is_serving()) {
                    let at = at + self.nodes[me.node].clock_stopped_ns;
                    self.post_at(at, Event::Engine { to: me, body: ToEngine::Tick });
                }
            }
            OpenAction::Event(event) => {
                self.trace(|| format!("{me:?} {event:?}"));
                match &event {
                    OpenEvent::RolledBack(rollback) => self.rollback_reported(me, rollback),
                    OpenEvent::Decided { config, .. } => {
                        let demoted = self.commits.in_sync().and(Set::of(&config.rebuilding));
                        if let Some(process) = self.process(me) {
                            process.has_decided = true;
                            process.demoted = demoted;
                        }
                    }
                    _ => {}
                }
            }
            OpenAction::Ready(params) => self.open_core(me, *params),
            OpenAction::Failed { reason } => {
                self.trace(|| format!("{me:?} did not open: {reason}"));
                if let Some(process) = self.process(me) {
                    let job = std::mem::replace(&mut process.job, Job::Finished);
                    let instance = process.instance.clone();
                    let is_reopened = process.is_reopened;
                    if let Job::Opening(opener) = &job {
                        let evidence = &mut self.nodes[me.node].evidence;
                        *evidence = merge_evidence(opener.rollback_evidence(), evidence.take());
                    }
                    if is_reopened {
                        self.nodes[me.node].log.take_if(|_| reason == OpenError::Superseded);
                    } else if let Job::Opening(opener) = job {
                        self.unserved[me.node] = opener.unserved_epoch();
                        if opener.follows_dead() {
                            self.nodes[me.node].dead.insert(instance);
                        }
                    }
                }
                self.manager.failed(me);
                match reason {
                    OpenError::RolledBack(_) => self.all_rolled_back(),
                    OpenError::NoMember { .. } => self.heads_rolled_back(),
                    OpenError::NoQuorum(shortfall) => self.most_rolled_back(&shortfall.in_sync),
                    _ => {}
                }
            }
        }
    }

    fn open_core(&mut self, me: EngineRef, mut params: mirror_core::OpenParams) {
        self.nodes[me.node].evidence = None;
        // A connection may have been established or lost since the opener was last notified.
        for leg in &mut params.legs {
            leg.up = self.process(me).and_then(|p| p.legs.get(&leg.leg)).is_some_and(|l| l.conn.is_some());
        }
        if params.hosts_must_detach {
            // A replica that has lost nothing must not be overwritten as a rebuild target either (rule 1).
            let demoted = self.process_ref(me).map_or(Set(0), |process| process.demoted);
            let members = params.legs.iter().filter(|leg| params.config.in_sync.contains(&leg.replica));
            let members: Vec<usize> = members.map(|leg| replica_index(&leg.replica)).chain(demoted.iter()).collect();
            if !self.hosts_refused(me, &members) {
                return;
            }
            let after = self.rng.range(MS, 300 * MS);
            self.post(after, Event::Engine { to: me, body: ToEngine::HostsDetached });
        }
        if params.log.is_some() {
            self.check_reopen(me, &params.config);
        } else {
            self.start_log(me.node, &params.config);
            let record = &self.membership_store.record;
            let is_owner = record.epoch == params.config.epoch && record.lineage == params.config.lineage;
            if is_owner && !self.commits.is_current(&params.config) {
                self.engine_decided(&params.config);
            }
        }
        let now = self.now;
        let in_sync = Set::of(&params.config.in_sync);
        let window = params.options.copy_window_blocks as usize;
        let inherited = params.meta.inherited.iter().collect();
        let meta = &params.meta;
        self.outcome.inherited += u64::from(meta.inherited.count());
        self.outcome.inherited_of += u64::from(meta.inherited.len());
        self.note_dirty(&meta.inherited.clone());
        // It is unknown what a replica that may have lost its cache is missing.
        let reverted_regions = self.reverted_regions(&params);
        if params.meta.reverted {
            params.meta.reverted_regions = reverted_regions;
            self.note_generations_reset(params.config.epoch);
        }
        if params.legs.iter().any(|l| l.changed) {
            self.note_unknown(None);
        }
        self.note_skipped_epoch(&params);
        // A reopened mirror completes the pending join of its log without another rebuild.
        let logged = params.config.in_sync.clone();
        self.note_unconfirmed(&params.config, params.log.is_some());
        let legs = params.legs.clone();
        let core = match Mirror::open(params) {
            Ok(core) => core,
            Err(error) => return self.fail(format!("the core refuses what the opener gave it: {error}")),
        };
        let Some(process) = self.process(me) else { return };
        let instance = process.instance.clone();
        process.verdicts.latest = in_sync;
        process.slow.measured_since = now;
        process.inherited = inherited;
        process.copy_data = vec![vec![0; window]; core.copy_slots() as usize];
        process.job = Job::Serving(Box::new(core));
        process.legs.retain(|id, _| legs.iter().any(|l| l.leg == *id));
        for leg in &legs {
            process.instances.insert(replica_index(&leg.replica), leg.instance.clone());
        }
        self.nodes[me.node].dead = [instance].into();
        self.outcome.opens += 1;
        self.trace(|| format!("{me:?} is ready"));
        self.became_ready(me);
        if let Some(Job::Serving(core)) = self.process_ref(me).map(|p| &p.job) {
            let config = core.config().clone();
            self.check_size(me, &config);
            for leg in legs.iter().filter(|leg| config.in_sync.contains(&leg.replica) || logged.contains(&leg.replica))
            {
                self.replica_admitted(me, leg.leg, leg.changed);
            }
        }
        self.snapshot_after_open();
        let settings = Settings {
            replica_count: self.requested_replicas(),
            movable: self.scenario.is_movable,
            ..Settings::default()
        };
        self.feed_core(me, Input::Configure(settings));
        for leg in legs {
            if !leg.up {
                if let Some(process) = self.process(me) {
                    process.losses.lost(replica_index(&leg.replica), now);
                }
                self.reattach(me, leg.leg);
            }
        }
    }

    /// Sends a replica a fencing request or a session request. Both carry the epoch and engine instance, and both end
    /// older sessions.
    fn request_attach(&mut self, me: EngineRef, replica: usize, purpose: Purpose) {
        let rpc = self.fresh_id();
        let conn = match purpose {
            Purpose::Promote => None,
            _ => Some(ConnId(self.fresh_id())),
        };
        let Some(process) = self.process(me) else { return };
        process.rpcs.insert(rpc, Rpc { replica, purpose, conn });
        let epoch = process.epoch;
        let instance = process.instance.clone();
        let serve = process.serve(replica);
        self.send_replica(me, replica, ToReplica::Attach { rpc, conn, epoch, instance, serve });
        self.post(50 * MS, Event::Engine { to: me, body: ToEngine::RpcTimeout { rpc } });
    }

    /// Handles a replica's response: `None` is a timeout, and `Some(None)` is a rejection.
    fn attached(&mut self, me: EngineRef, rpc: u64, admitted: Option<Option<ReplicaFacts>>) {
        let Some(process) = self.process(me) else { return };
        let Some(Rpc { replica, purpose, conn }) = process.rpcs.remove(&rpc) else { return };
        let serving = matches!(process.job, Job::Serving(_));
        // The mirror counts an in-sync replica as reachable only after reading its superblock.
        let verifies = serving && !matches!(purpose, Purpose::Rejoin) && matches!(&admitted, Some(Some(_)));
        if conn.is_some() && matches!(admitted, Some(Some(_))) && !verifies {
            self.reached(me, replica);
        }
        let Some(process) = self.process(me) else { return };
        match purpose {
            Purpose::Promote => {
                let result = match admitted {
                    Some(Some(facts)) if !serving => {
                        process.instances.insert(replica, facts.instance.clone());
                        Ok(facts)
                    }
                    Some(Some(_)) => return, // The mirror keeps the facts that the opener passed to it.
                    Some(None) => Err(PromoteError::Newer),
                    None => Err(PromoteError::Unreachable),
                };
                self.feed_opener(me, OpenInput::Promoted { replica: replica_id(replica), result });
            }
            Purpose::Connect(leg) | Purpose::Reattach(leg) => {
                let Some(state) = process.legs.get_mut(&leg).filter(|l| l.replica == replica && !l.dropped) else {
                    return;
                };
                let connect = matches!(purpose, Purpose::Connect(_)) && !serving;
                match admitted {
                    Some(Some(facts)) => {
                        let before = process.instances.get(&replica);
                        let changed = facts.volatile && before.is_some_and(|i| *i != facts.instance);
                        process.alone = false;
                        if connect {
                            // If the boot ID has changed since the replica was fenced, the mirror must be notified
                            // (rule 1).
                            state.conn = conn.filter(|_| !changed);
                            self.feed_opener(me, OpenInput::Connected { leg, up: !changed });
                        } else {
                            state.conn = conn;
                            process.instances.insert(replica, facts.instance.clone());
                            self.feed_core(me, Input::LegInstance { leg, instance: facts.instance });
                            self.feed_core(me, Input::LegBack { leg, cache_lost: changed });
                        }
                    }
                    Some(None) if !connect => self.feed_core(me, Input::LegFenced { leg }),
                    _ if connect => self.feed_opener(me, OpenInput::Connected { leg, up: false }),
                    _ => {
                        let body = ToEngine::Reattach { leg };
                        self.post(10 * MS, Event::Engine { to: me, body });
                    }
                }
            }
            Purpose::Rejoin if matches!(admitted, Some(None)) && serving => self.check_superseded(me),
            // The agent reads the membership record, because an engine without writes may never notice that it is
            // superseded.
            Purpose::Rejoin if admitted == Some(None) => {
                let epoch = process.epoch;
                if self.membership_store.read().is_some_and(|record| record.epoch > epoch) {
                    self.trace(|| format!("{me:?} is ended: a newer epoch exists"));
                    if let Some(process) = self.process(me) {
                        process.job = Job::Finished;
                    }
                }
            }
            Purpose::Rejoin => {
                if let Some(Some(ReplicaFacts { instance, .. })) = admitted
                    && serving
                    && process.leg_of(replica).is_none()
                {
                    let leg = process.free_leg();
                    process.alone = false;
                    process.instances.insert(replica, instance.clone());
                    process.legs.insert(leg, LegState { replica, conn, dropped: false });
                    let local = replica == me.node;
                    if let Some(Job::Serving(core)) = self.process_ref(me).map(|p| &p.job) {
                        self.expand_replica(replica, core.config().size_blocks);
                    }
                    self.feed_core(me, Input::AddLeg { leg, replica: replica_id(replica), local });
                    self.feed_core(me, Input::LegInstance { leg, instance });
                }
            }
        }
    }

    fn reached(&mut self, me: EngineRef, replica: usize) {
        let now = self.now;
        let alone = self.reaches_no_member(me);
        if let Some(process) = self.process(me) {
            process.losses.back(replica, now, alone);
        }
    }

    fn reattach(&mut self, me: EngineRef, leg: LegId) {
        let Some(process) = self.process(me) else { return };
        let Some(state) = process.legs.get(&leg).copied() else { return };
        let trying =
            process.rpcs.values().any(|r| matches!(r.purpose, Purpose::Reattach(l) | Purpose::Connect(l) if l == leg));
        if state.conn.is_none() && !state.dropped && !trying && matches!(process.job, Job::Serving(_)) {
            self.request_attach(me, state.replica, Purpose::Reattach(leg));
        }
    }

    pub(crate) fn conn_lost(&mut self, me: EngineRef, conn: ConnId) {
        let now = self.now;
        let Some(process) = self.process(me) else { return };
        let Some((leg, state)) = process.legs.iter_mut().find(|(_, l)| l.conn == Some(conn)) else { return };
        let leg = *leg;
        state.conn = None;
        let replica = state.replica;
        let updating = matches!(&process.job, Job::Serving(core) if core.status().updating);
        process.alone = !updating && process.legs.values().all(|l| l.conn.is_none());
        process.forget_hashes(leg, now);
        process.io.retain(|_, flight| flight.leg != leg);
        process.losses.lost(replica, now);
        process.space.lost(replica);
        match process.job {
            Job::Serving(_) => {
                self.feed_core(me, Input::LegLost { leg, announced: false });
                self.post(10 * MS, Event::Engine { to: me, body: ToEngine::Reattach { leg } });
            }
            // Requests sent on this connection will never complete.
            Job::Opening(_) => self.feed_opener(me, OpenInput::MetaRead { leg, result: Err(MetaUnreadable) }),
            Job::Finished => {}
        }
    }

    fn io_reply(&mut self, me: EngineRef, conn: ConnId, leg: LegId, io: IoId, result: Result<Vec<u64>, LegError>) {
        let now = self.now;
        let Some(process) = self.process(me) else { return };
        if process.legs.get(&leg).is_none_or(|l| l.conn != Some(conn)) {
            return;
        }
        if result == Err(LegError::Gone) {
            return self.conn_lost(me, conn);
        }
        let Some(InFlightIo { payload, hashes, changes, sent, .. }) = process.io.remove(&io) else { return };
        if let Some(lba) = hashes {
            return self.hashes_done(me, (leg, io), (lba, sent), result);
        }
        process.known_hashes.changed(leg, changes, now);
        if result.is_err() {
            process.forget_hashes(leg, now);
        }
        process.note_response(leg, payload, result.as_ref().err().copied());
        if let (Ok(data), Payload::Copy(slot)) = (&result, payload) {
            process.copy_data[slot.0 as usize][..data.len()].copy_from_slice(data);
        }
        self.host_read_done(me, io, payload, &result);
        self.feed_core(me, Input::LegDone { leg, io, result: result.map(|_| ()) });
    }

    /// Runs the agent's periodic work, which includes offering replicas without a leg as rebuild targets.
    fn agent_step(&mut self, me: EngineRef) {
        self.post(40 * MS, Event::Engine { to: me, body: ToEngine::AgentStep });
        self.end_hung_legs(me);
        self.corrupt_or_scrub(me);
        self.record_checkpoints(me);
        let Some(process) = self.process(me) else { return };
        if !matches!(process.job, Job::Serving(_)) {
            return;
        }
        let asked = |p: &Process, r: usize| {
            p.leg_of(r).is_some()
                || p.rpcs.values().any(|rpc| rpc.replica == r && matches!(rpc.purpose, Purpose::Rejoin))
        };
        let missing: Vec<usize> = (0..REPLICAS).filter(|r| !asked(process, *r)).collect();
        for replica in missing {
            if self.faults_over || self.rng.permille(500) {
                self.request_attach(me, replica, Purpose::Rejoin);
            }
        }
    }

    /// Returns whether the transport, rather than the mirror, detects an unresponsive replica. The transport times out
    /// each connection independently.
    fn transports_time_out(&self) -> bool {
        !self.scenario.seed.is_multiple_of(2)
    }

    /// Closes connections on which an I/O has timed out.
    fn end_hung_legs(&mut self, me: EngineRef) {
        if !self.transports_time_out() {
            return;
        }
        let now = self.now;
        let Some(process) = self.process(me) else { return };
        let hung = process.io.values().filter(|flight| flight.sent + IO_TIMEOUT_NS <= now);
        let legs: BTreeSet<LegId> = hung.map(|flight| flight.leg).collect();
        for leg in legs {
            self.end_leg(me, leg);
        }
    }

    /// Resets a leg that the mirror found unresponsive. For the mirror, the leg has been failing since its oldest
    /// outstanding request was sent.
    fn reset_leg(&mut self, me: EngineRef, leg: LegId) {
        let Some(process) = self.process(me) else { return };
        let asked = process.io.values().filter(|flight| flight.leg == leg).map(|flight| flight.sent).min();
        let replica = process.legs.get(&leg).map(|l| l.replica);
        self.trace(|| format!("{me:?} resets {leg:?}: asked at {asked:?}"));
        self.end_leg(me, leg);
        // The oldest request may be a metadata I/O, whose time is not recorded.
        let overdue = self.now.saturating_sub(IO_TIMEOUT_NS);
        if let (Some(replica), Some(process)) = (replica, self.process(me)) {
            process.losses.lost(replica, asked.map_or(overdue, |asked| asked.min(overdue)));
        }
    }

    fn end_leg(&mut self, me: EngineRef, leg: LegId) {
        let state = self.process(me).and_then(|p| p.legs.get(&leg));
        let Some((conn, replica)) = state.and_then(|l| Some((l.conn?, l.replica))) else { return };
        self.trace(|| format!("{me:?} ends {conn:?} to r{replica}: no answer"));
        self.send_replica(me, replica, ToReplica::Close { conn });
        self.conn_lost(me, conn);
    }

    pub(crate) fn feed_core(&mut self, me: EngineRef, input: Input) {
        self.weigh_evidence(me);
        let now = self.clock(me.node);
        let Some(process) = self.process(me) else { return };
        let Job::Serving(core) = &mut process.job else { return };
        let mut actions = Vec::new();
        let extents = core.active_extents();
        core.apply(now, input, &mut actions);
        self.outcome.extents += core.active_extents().saturating_sub(extents);
        self.check_invariants(me);
        for action in actions {
            self.core_action(me, action);
        }
    }

    fn core_action(&mut self, me: EngineRef, action: Action) {
        match action {
            Action::LegIo { leg, io, op, lba, blocks, payload } => self.leg_io(me, leg, io, op, (lba, blocks), payload),
            Action::HoleIo { leg, io, range } => self.hole_io(me, (leg, io), range),
            Action::HashIo { leg, io, lba, blocks } => self.hash_io(me, (leg, io), (lba, blocks)),
            Action::TableIo { leg, io, op } => self.table_io(me, leg, io, op),
            Action::MetaIo { leg, io, op } => self.meta_io(me, leg, Some(io), op),
            Action::HostDone { id, result } => {
                let now = self.now;
                if let Some(process) = self.process(me) {
                    process.verdicts.commands = process.verdicts.commands.saturating_sub(1);
                    process.verdicts.completed_at = now;
                }
                self.check_completion(me, id, result);
                let data = self.process(me).and_then(|p| p.host_data.remove(&id));
                let data: Option<Vec<u64>> = data.filter(|_| result.is_ok()).map(|data| data.into_values().collect());
                if result.is_ok() && data.is_none() {
                    self.check_superblocks(me); // The command was a write or a flush.
                    self.note_relied_on(me);
                }
                self.host_done(me, id, result, data);
            }
            Action::Update { update, expect, next, reason, committed } => {
                self.trace(|| {
                    format!("{me:?} asks to update to {} {:?}: {reason:?}", next.config_number, next.in_sync)
                });
                // After a restart, the opener has decided on the replicas that have no leg.
                let ejects_leg =
                    |p: &Process| p.verdicts.latest.minus(Set::of(&next.in_sync)).iter().any(|r| p.leg_of(r).is_some());
                if reason == UpdateReason::Leave && self.process_ref(me).is_some_and(|p| p.alone && ejects_leg(p)) {
                    return self.fail(format!("{me:?} ejects members although it reaches none itself"));
                }
                if reason == UpdateReason::Leave {
                    self.ejection_requested(me, &next);
                }
                if let Some(process) = self.process(me) {
                    process.joining.clone_from(&next.in_sync);
                }
                self.judge_update(me, &next);
                self.update_requested(me, &next, reason);
                self.begin_update(me, Update { id: update, expect, committed, next });
            }
            Action::WakeAt { at } => {
                let at = at.saturating_add(self.nodes[me.node].clock_stopped_ns).max(self.now);
                self.post_at(at, Event::Engine { to: me, body: ToEngine::Tick });
            }
            Action::LegReset { leg } => self.reset_leg(me, leg),
            Action::LegDrop { leg, reason } => {
                self.trace(|| format!("{me:?} drops {leg:?}: {reason:?}"));
                if let Some(replica) = self.process(me).and_then(|p| p.legs.get(&leg)).map(|l| l.replica) {
                    self.leg_left(me, replica, reason);
                    self.check_departure(me, replica, reason);
                    self.check_ejection(me, replica, reason);
                }
                self.drop_leg(me, leg);
            }
            Action::SnapshotHeld { id, members } => self.snapshot_held(me, id, &members),
            Action::SnapshotDone { id, result } => self.snapshot_done(me, &id, &result),
            Action::RevertReady { id, members } => self.revert_ready(me, &id, &members),
            Action::ExpandDone { num_blocks, result } => self.expansion_done(me, num_blocks, &result),
            Action::RevertDone { id, result } => self.revert_done(me, &id, &result),
            Action::Progress { .. } => {}
            Action::Event(event) => {
                match event {
                    CoreEvent::LegSlow { leg, .. } => {
                        if let Some(state) = self.process(me).and_then(|p| p.legs.get(&leg)).copied() {
                            self.check_slow_finding(me, state.replica);
                        }
                    }
                    CoreEvent::Joined { leg, ref replica } => {
                        self.check_slow_join(me, replica_index(replica));
                        self.outcome.joins += 1;
                        self.joined(me, leg);
                    }
                    CoreEvent::ConfigChanged { ref config } => self.check_commit(me, config),
                    CoreEvent::VerdictNeeded { round, ref lost } => self.verdict_needed(me, round, Set::of(lost)),
                    CoreEvent::VerdictWaitEnded => self.process(me).into_iter().for_each(|p| p.verdicts.round = None),
                    CoreEvent::Frozen => self.process(me).into_iter().for_each(|process| process.space.frozen()),
                    CoreEvent::RebuildStarted { leg, .. } => self.note_rebuilt(me, leg),
                    CoreEvent::Resynced => self.check_differences(me),
                    CoreEvent::ResyncNarrowed { from, to } => {
                        self.outcome.narrowed += from - to;
                        self.check_differences(me);
                    }
                    CoreEvent::LegLost { .. } => self.outcome.leaves += 1,
                    CoreEvent::LegBack { leg, .. } => {
                        if let Some(state) = self.process(me).and_then(|p| p.legs.get(&leg)).copied() {
                            self.reached(me, state.replica);
                            self.replica_resumed(me, leg);
                            self.check_differences(me);
                        }
                    }
                    CoreEvent::RolledBack { ref rollback, .. } => self.rollback_reported(me, rollback),
                    CoreEvent::Checkpointed => {
                        if let Some(process) = self.process(me) {
                            process.unrecorded = true;
                        }
                        self.record_checkpoints(me);
                    }
                    CoreEvent::RemoveRefused { leg } => {
                        if let Some(process) = self.process(me)
                            && let Some(state) = process.legs.get(&leg)
                        {
                            process.space.set_removing(state.replica, false);
                        }
                        self.removal_refused(me, leg);
                    }
                    CoreEvent::MetaFailed { leg, .. } => {
                        if let Some(process) = self.process(me)
                            && let Some(state) = process.legs.get(&leg)
                        {
                            process.meta_failed.push(state.replica);
                        }
                    }
                    _ => {}
                }
                self.trace(|| format!("{me:?} {event:?}"));
            }
            Action::Stopped { reason } => {
                self.trace(|| format!("{me:?} stopped: {reason:?}"));
                let is_superseded = matches!(reason, StopReason::Fenced { .. } | StopReason::Superseded { .. });
                self.nodes[me.node].log.take_if(|_| is_superseded);
                self.finish(me);
            }
            Action::Closed => {
                self.trace(|| format!("{me:?} closed"));
                self.finish(me);
                self.closed(me);
            }
        }
    }

    /// Handles the end of a mirror. The agent keeps its membership record for the next opener.
    fn finish(&mut self, me: EngineRef) {
        if let Some(Job::Serving(core)) = self.process(me).map(|p| std::mem::replace(&mut p.job, Job::Finished)) {
            self.nodes[me.node].previous = Some(core.record());
        }
    }

    fn drop_leg(&mut self, me: EngineRef, leg: LegId) {
        let now = self.now;
        let Some(process) = self.process(me) else { return };
        process.forget_hashes(leg, now);
        let Some(state) = process.legs.get_mut(&leg) else { return };
        state.dropped = true;
        let conn = state.conn.take();
        let replica = state.replica;
        if let Some(conn) = conn {
            self.send_replica(me, replica, ToReplica::Close { conn });
        }
        let after = self.rng.range(MS, 10 * MS);
        self.post(after, Event::Engine { to: me, body: ToEngine::DropDone { leg } });
    }

    fn leg_io(
        &mut self,
        me: EngineRef,
        leg: LegId,
        io: IoId,
        op: mirror_core::Op,
        range: (u64, u32),
        payload: Payload,
    ) {
        let lba = range.0;
        let blocks = range.1 as usize;
        self.check_integrity(me, io, op, BlockRange { lba, blocks: range.1 }, payload);
        let owner = self.membership_store.record.epoch;
        let now = self.now;
        let in_sync = |r: usize, w: &Self| {
            // A reopened engine may read a replica whose join was committed by a later ejection.
            let is_recorded = w.membership_store.record.in_sync.contains(&replica_id(r)) || w.is_record_behind();
            is_recorded && w.commits.in_sync().has(r)
        };
        // A guest may modify its buffer while the command is in flight. The captured payload must not change (rule 4).
        let scribble = self.breaks(ModelBug::Rule04CaptureAgain) && self.rng.permille(20);
        let Some(process) = self.process(me) else { return };
        let value = match payload {
            Payload::Host(id) if scribble => process.host_values.get(&id).map_or(0, |_| SCRIBBLE + id.0),
            Payload::Host(id) => process.host_values.get(&id).copied().unwrap_or(0),
            Payload::Copy(_) | Payload::None | Payload::Probe => 0,
        };
        let data = match payload {
            Payload::Copy(slot) => process.copy_data[slot.0 as usize][..blocks].to_vec(),
            _ if op == mirror_core::Op::Flush => Vec::new(),
            _ => vec![value; blocks],
        };
        let epoch = process.epoch;
        let Some(state) = process.legs.get(&leg).copied() else { return };
        let Some(conn) = state.conn else {
            return self.fail(format!("the core sends to {leg:?}, which it was told is lost"));
        };
        if let (mirror_core::Op::Read, Payload::Copy(slot)) = (op, payload) {
            process.known_hashes.read_at.insert(slot.0, now);
        }
        let changes = if op.changes_blocks() { range } else { (0, 0) };
        process.io.insert(io, InFlightIo { leg, payload, sent: now, hashes: None, changes });
        let reads = matches!(op, mirror_core::Op::Read | mirror_core::Op::AcceptAndRead) && payload != Payload::Probe;
        if reads && epoch == owner && !self.membership_store.hold && !in_sync(state.replica, self) {
            return self
                .fail(format!("replica r{} is read from but is not in the recorded in-sync set", state.replica));
        }
        if self.scenario.check_bits && op.changes_blocks() && matches!(payload, Payload::Host(_)) {
            self.check_bits(me, range);
        }
        if let (true, Payload::Copy(slot)) = (self.scenario.check_bits, payload) {
            self.check_copy(me, slot, range);
        }
        if op.changes_blocks() {
            self.check_redundant_copy(me, leg, payload, range);
            let rebuilds = matches!(payload, Payload::Copy(slot) if slot.0 < COPY_QUEUE_DEPTH);
            if epoch == self.replicas[state.replica].epoch && (rebuilds || matches!(payload, Payload::Host(_))) {
                self.note_write(me, state.replica, !rebuilds);
            }
        }
        if let (true, Payload::Copy(slot)) = (op.changes_blocks(), payload) {
            self.check_delta(me, leg, slot, range);
        }
        if let (true, Payload::Host(id)) = (op.changes_blocks(), payload) {
            self.change_sent(me, id);
        }
        let is_copy = matches!(payload, Payload::Copy(_));
        let note = match self.process_ref(me).map(|process| &process.job) {
            Some(Job::Serving(core)) => core.note_of(leg, io),
            _ => mirror_core::write_table::Note::NONE,
        };
        self.send_replica(
            me,
            state.replica,
            ToReplica::Io { conn, epoch, io, leg, op, lba, data, is_copy, restores: false, note },
        );
    }

    /// Returns the superseded engines that are still serving I/O.
    pub(crate) fn old_engines(&self) -> Vec<EngineRef> {
        let old = |n: usize| {
            let process = self.nodes[n].process.as_ref()?;
            let serving = matches!(process.job, Job::Serving(_));
            (serving && self.manager.active != Some(process.me)).then_some(process.me)
        };
        (0..ENGINES).filter_map(old).collect()
    }
}
