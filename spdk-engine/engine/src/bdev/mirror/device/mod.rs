//! Driver of one mirror on its home core. It performs the actions that the mirror state machine requests.
//!
//! This is the driver of `mirror_core::Core` described in that crate's `events` module. It turns host I/O into inputs,
//! turns actions into leg I/O, timers and messages to the control core, and feeds every result back.
//!
//! *Invariants.* All code runs on the home core. The target captures the payload before it arrives here. Each leg I/O
//! holds its own handles to the buffers, so they stay alive while any leg may read them. A membership update that is not
//! replaced by a later one is resolved exactly once: by the agent, or as unknown after [`UPDATE_DEADLINE_NS`].
//!
//! *Late completions.* A process that was suspended (SIGSTOP, a frozen machine) can find completions in its sockets
//! that arrived before another engine took over the volume. A completion that took longer than `LATE_NS` therefore
//! counts only after a probe read succeeds on the same session. Fencing ends that session, so nothing is acknowledged
//! after a takeover.
//!
//! *Backpressure.* While a volume is stalled, hosts keep sending more I/O than the state machine accepts. I/O that it
//! rejects as busy is queued here in order and resubmitted when there is capacity, because hosts retry a busy command
//! only a few times before failing it.
//!
//! *Failures.* I/O to a leg whose channel no longer exists fails as "gone".

mod calls;
mod departures;
mod differences;
mod expand;
mod fast_path;
pub(super) mod hash;
mod integrity;
mod limit;
mod meta;
mod revert;
mod snapshot;
mod split;
mod stalls;
pub(super) mod unreadable;
mod verdicts;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::rc::{Rc, Weak};
use std::sync::Arc;

use addax_hugepages::{Buf, BufSlice};
use engine_app::events::EventRing;
use engine_app::rebuild_limit::{RebuildLimit, Share};
use engine_bdev::{Bufs, Chan, Io, IoOp, IoSink, IoStatus, PathState, share};
use engine_reactor::disk::each_part;
use engine_reactor::driver::{NANOS_PER_S, Nanos};
use engine_reactor::timer::TimerId;
use engine_reactor::{CONTROL, Core, CoreId};
use engine_rpc::{
    Event as RpcEvent, LegState, LegStatus, MirrorConfig, MirrorState, MirrorStatus, PendingUpdate, RebuildTotals,
    Rollback, StateReason,
};
use mirror_core::{
    Action, BlockRange, CopySlot, DropReason, Event, HostError, HostId, Input, IoId, LegError, LegId, LegIo, Op,
    OpenParams, Payload, Settings, UpdateId, UpdateOutcome,
};
use nvme_wire::Status;
use slab::Slab;

use self::fast_path::{Port, QueuedCommand, leg_op};
use self::integrity::Then;
pub use self::meta::LegChans;
use super::convert::{host_status, leg_result};
use super::gate::Gate;
use super::sectors::Sectors;

/// Time that the agent has to respond to a membership update before its outcome counts as unknown.
pub const UPDATE_DEADLINE_NS: Nanos = 15 * NANOS_PER_S;

/// A completion that takes longer than this may have been pending while the process was suspended and another engine
/// took over. It shows that the leg performed the I/O, but not that this engine still owns the replica.
const LATE_NS: Nanos = NANOS_PER_S;
/// Maximum number of probe reads after a late completion, so that a leg that is merely slow still makes progress.
const LATE_PROBES_MAX: u32 = 3;
/// Minimum interval between rebuild progress events of a leg.
const PROGRESS_NS: Nanos = NANOS_PER_S / 5;
/// Maximum number of host I/Os that wait for capacity in the state machine.
const WAITING_MAX: usize = 1 << 16;
/// Tag of an I/O whose result is ignored.
const NO_RUN: u64 = u64::MAX;
/// Pseudo-tag which signals that all commands of this poll iteration have arrived and can be submitted.
const SEND_DECIDED: u64 = u64::MAX - 1;

/// The mirrors whose home is this core, by name.
#[derive(Default)]
pub struct Table(RefCell<HashMap<String, Rc<Device>>>);

impl Table {
    /// Looks up a mirror on this core by name.
    pub fn find(core: &Core, name: &str) -> Option<Rc<Device>> {
        core.local(Self::default).0.borrow().get(name).cloned()
    }

    pub fn insert(core: &Core, device: &Rc<Device>) {
        core.local(Self::default).0.borrow_mut().insert(device.name.clone(), Rc::clone(device));
    }

    pub fn remove(core: &Core, name: &str) -> Option<Rc<Device>> {
        core.local(Self::default).0.borrow_mut().remove(name)
    }
}

struct Leg {
    replica: String,
    chans: LegChans,
    state: LegState,
    /// Boot ID of the replica (acknowledgement, rule 1).
    instance: String,
    /// Boot ID that the replica will have in the next session, if it differs from the current one.
    next_instance: Option<String>,
    copied: u64,
    /// Whether the session was ended because the leg did not complete I/O.
    hung: bool,
    /// See [`LegStatus::slow`].
    slow: Option<String>,
    /// Time of the last progress event.
    last_progress: Nanos,
}

struct RequestedUpdate {
    update: UpdateId,
    value: PendingUpdate,
    timer: TimerId,
}

/// Purpose of a leg I/O.
enum Part {
    Data,
    /// A write from a copy buffer, with its starting LBA.
    Copy(BufSlice, u64),
    /// A read of the metadata area, with its first block.
    MetaRead(BufSlice, u64),
    Hashes(BufSlice),
    /// A take of the write table.
    Table(BufSlice),
    /// A computation of checksums that precedes another I/O on the same range.
    Checksums(BlockRange, Then),
    Holes(BufSlice),
    /// A metadata write.
    MetaWrite,
}

struct LegRun {
    leg: LegId,
    io: IoId,
    part: Part,
    /// Submission time of the I/O, or of the probe read that followed a late completion.
    sent: Nanos,
    /// Number of probe reads sent so far.
    asked: u32,
}

impl LegRun {
    fn new(core: &Core, LegIo { leg, io }: LegIo, part: Part) -> Self {
        Self { leg, io, part, sent: core.now(), asked: 0 }
    }

    fn target(&self) -> LegIo {
        LegIo { leg: self.leg, io: self.io }
    }
}

/// One mirror.
pub struct Device {
    name: String,
    block_size: u32,
    /// See [`engine_app::Options::check_invariants`].
    checks_invariants: bool,
    machine: RefCell<mirror_core::Mirror>,
    hosts: RefCell<Slab<Io>>,
    /// Host I/Os that the state machine has accepted but that are not submitted yet.
    decided: RefCell<Vec<QueuedCommand>>,
    /// Host I/Os that wait for capacity in the state machine.
    waiting: RefCell<VecDeque<Io>>,
    /// Set while waiting I/O is being resubmitted, to prevent recursion.
    admitting: Cell<bool>,
    legs: RefCell<BTreeMap<LegId, Leg>>,
    /// Data ports of the legs, indexed by leg number.
    ports: RefCell<Vec<Option<Rc<Port>>>>,
    lane_watch: stalls::LaneWatch,
    /// In-flight metadata I/O and probe reads.
    runs: RefCell<Slab<LegRun>>,
    /// One buffer per copy slot of the state machine, allocated on first use and then kept. It holds a window's data
    /// between the read and the writes, even if legs join or leave in the meantime.
    copy_buffers: RefCell<HashMap<CopySlot, BufSlice>>,
    /// Current key for hash requests to the legs.
    hash_key: RefCell<BufSlice>,
    /// This mirror's share of the node's rebuild rate limit.
    share: Share,
    update: RefCell<Option<RequestedUpdate>>,
    wake: Cell<Option<TimerId>>,
    /// Blocks written by copies, over all legs.
    copied: Cell<u64>,
    state: Cell<MirrorState>,
    /// The latest time passed to the state machine. It never decreases.
    latest: Cell<Nanos>,
    /// Reusable buffer for the actions of one input.
    actions: RefCell<Vec<Action>>,
    /// Set once the mirror is destroyed. Late completions are then ignored.
    dead: Cell<bool>,
    closing: RefCell<Vec<futures::channel::oneshot::Sender<()>>>,
    /// Detected data corruption.
    findings: RefCell<integrity::Findings>,
    /// Why replicas left.
    departures: RefCell<departures::Departures>,
    /// The latest rollback detected on each replica, formatted for RPC responses.
    rollbacks: RefCell<BTreeMap<String, Rollback>>,
    /// When the latest wait for a verdict began.
    verdict_needed_at: Cell<Nanos>,
    /// Pending snapshot calls.
    snapshots: RefCell<snapshot::Snapshots>,
    /// The pending expansion call.
    expansions: RefCell<expand::Expansions>,
    /// Pending revert calls.
    reverts: RefCell<revert::Reverts>,
    /// The sector emulation that all channels share. It exists while it has a channel or I/O in flight.
    pub(super) sectors: RefCell<Weak<Sectors>>,
    /// The gate that all channels share.
    pub(super) gate: Rc<Gate>,
}

impl Device {
    /// Starts a mirror on open channels, one per leg of `params`.
    ///
    /// # Errors
    /// Fails if the parameters are inconsistent.
    pub fn open(
        core: &Core,
        name: String,
        params: OpenParams,
        chans: Vec<(LegId, String, LegChans)>,
        lanes: Vec<CoreId>,
        limit: Arc<RebuildLimit>,
        checks_invariants: bool,
    ) -> Result<Rc<Self>, mirror_core::CoreError> {
        let in_sync: Vec<String> = params.config.in_sync.iter().map(ToString::to_string).collect();
        let rebuild_targets: Vec<_> = params
            .legs
            .iter()
            .filter(|l| !params.config.in_sync.contains(&l.replica))
            .map(|l| (l.leg, l.replica.clone(), l.local))
            .collect();
        let instances: BTreeMap<_, _> = params.legs.iter().map(|l| (l.leg, l.instance.clone())).collect();
        let block_size = params.block_size;
        let device = Rc::new(Self {
            name,
            block_size,
            checks_invariants,
            machine: RefCell::new(mirror_core::Mirror::open(params)?),
            hosts: RefCell::default(),
            decided: RefCell::default(),
            waiting: RefCell::default(),
            admitting: Cell::new(false),
            legs: RefCell::default(),
            ports: RefCell::default(),
            lane_watch: stalls::LaneWatch::new(lanes),
            runs: RefCell::default(),
            copy_buffers: RefCell::default(),
            hash_key: RefCell::new(hash::fresh_key()),
            share: Share::new(limit),
            update: RefCell::new(None),
            wake: Cell::new(None),
            copied: Cell::new(0),
            state: Cell::new(MirrorState::Open),
            latest: Cell::new(0),
            actions: RefCell::default(),
            dead: Cell::new(false),
            closing: RefCell::default(),
            findings: RefCell::default(),
            departures: RefCell::default(),
            rollbacks: RefCell::default(),
            verdict_needed_at: Cell::new(0),
            snapshots: RefCell::default(),
            expansions: RefCell::default(),
            reverts: RefCell::default(),
            sectors: RefCell::default(),
            gate: Rc::default(),
        });
        for (leg, replica, chans) in chans {
            let state = if in_sync.contains(&replica) { LegState::InSync } else { LegState::Rebuilding };
            let instance = instances.get(&leg).cloned().unwrap_or_default();
            device.attach(core, leg, (replica, instance), chans, state);
        }
        device.count_rebuilds();
        tracing::info!(mirror = device.name, rebuild_targets = rebuild_targets.len(), "mirror opened");
        device.input(core, Input::Tick);
        Ok(device)
    }

    fn attach(
        self: &Rc<Self>,
        core: &Core,
        leg: LegId,
        (replica, instance): (String, String),
        chans: LegChans,
        state: LegState,
    ) {
        let weak = Rc::downgrade(self);
        let watcher = Rc::new(move |core: &Core, path: PathState| {
            let Some(device) = weak.upgrade() else { return };
            // A path change can be reported from within a submit, so defer it to avoid re-entering the state machine.
            core.defer(move |core| device.path_changed(core, leg, path));
        });
        chans.data.watch_path(core, watcher);
        self.open_port(leg, &chans.data);
        let fresh = Leg {
            replica,
            chans,
            state,
            instance,
            next_instance: None,
            copied: 0,
            hung: false,
            slow: None,
            last_progress: 0,
        };
        self.departures.borrow_mut().forget(&fresh.replica);
        self.legs.borrow_mut().insert(leg, fresh);
    }

    fn path_changed(self: &Rc<Self>, core: &Core, leg: LegId, path: PathState) {
        let is_up = path == PathState::Up;
        let changed = {
            let mut legs = self.legs.borrow_mut();
            let Some(leg) = legs.get_mut(&leg) else { return };
            let next = if is_up { leg.next_instance.take() } else { None };
            next.inspect(|instance| leg.instance.clone_from(instance))
        };
        let cache_lost = changed.is_some();
        if let Some(instance) = changed {
            self.input(core, Input::LegInstance { leg, instance });
        }
        match path {
            PathState::Up => self.input(core, Input::LegBack { leg, cache_lost }),
            PathState::Down | PathState::Refused => self.input(core, Input::LegLost { leg, announced: false }),
        }
    }

    /// Adds a connected replica as a rebuild target. The search for a free leg number starts at `first`, which the
    /// caller advances on each call so that numbers are not reused soon. Returns false if all numbers are in use.
    pub fn add_leg(
        self: &Rc<Self>,
        core: &Core,
        first: u32,
        replica: mirror_core::ReplicaId,
        (local, cloned, instance): (bool, bool, String),
        chans: LegChans,
    ) -> bool {
        let count = mirror_core::LEGS_MAX as u32;
        let free = (0..count).map(|n| LegId((first + n) % count)).find(|leg| !self.legs.borrow().contains_key(leg));
        let Some(leg) = free else {
            chans.close(core);
            return false;
        };
        self.attach(core, leg, (replica.to_string(), instance.clone()), chans, LegState::Rebuilding);
        self.input(core, Input::AddLeg { leg, replica, local });
        if cloned {
            self.input(core, Input::LegCloned { leg });
        }
        self.input(core, Input::LegInstance { leg, instance });
        true
    }

    /// Sets the boot ID that a replica will have when its leg reconnects. If it differs from the current one,
    /// unflushed writes are lost (acknowledgement, rule 1). Returns false if the replica has no leg.
    pub fn set_instance(self: &Rc<Self>, core: &Core, replica: &str, instance: &str) -> bool {
        let found = {
            let mut legs = self.legs.borrow_mut();
            let Some((id, leg)) = legs.iter_mut().find(|(_, l)| l.replica == replica) else { return false };
            leg.next_instance = (leg.instance != instance).then(|| instance.to_owned());
            (*id, leg.next_instance.is_some())
        };
        let (id, changed) = found;
        if changed && !self.machine.borrow().status().lost.contains(&id) {
            // A session that still appears to be up belongs to the previous incarnation.
            self.reset_leg(core, id);
        }
        true
    }

    /// Reports that all hosts that were attached before the mirror was created have detached (acknowledgement, rule 1).
    pub fn hosts_detached(self: &Rc<Self>, core: &Core) {
        self.input(core, Input::HostsDetached);
    }

    /// Replaces the settings with the result of `change`.
    pub fn configure(self: &Rc<Self>, core: &Core, settings: Settings) {
        self.input(core, Input::Configure(settings));
    }

    /// Removes a replica gracefully, including a rebuild target that has no leg. Returns false if the replica is
    /// unknown.
    pub fn remove_leg(self: &Rc<Self>, core: &Core, replica: &str) -> bool {
        let leg = self.legs.borrow().iter().find(|(_, l)| l.replica == replica).map(|(id, _)| *id);
        if let Some(leg) = leg {
            self.input(core, Input::RemoveLeg { leg });
            return true;
        }
        let recorded = self.machine.borrow().config().rebuilding.iter().find(|r| r.as_str() == replica).cloned();
        let Some(replica) = recorded else { return false };
        self.input(core, Input::Abandon { replica });
        true
    }

    /// Reports that the agent has logged a membership update. Returns false if that update is not pending.
    pub fn update_logged(self: &Rc<Self>, core: &Core, update: u64) -> bool {
        let is_pending = self.update.borrow().as_ref().is_some_and(|pending| pending.update.0 == update);
        if is_pending {
            self.input(core, Input::UpdateLogged { update: UpdateId(update) });
        }
        is_pending
    }

    /// Delivers the agent's response to a membership update. Returns false if that update is not pending.
    pub fn update_answer(self: &Rc<Self>, core: &Core, update: u64, outcome: UpdateOutcome) -> bool {
        let waiting = {
            let mut slot = self.update.borrow_mut();
            slot.take_if(|p| p.update.0 == update)
        };
        let Some(pending) = waiting else { return false };
        core.cancel(pending.timer);
        self.input(core, Input::UpdateAnswer { update: pending.update, outcome });
        true
    }

    /// Drains, flushes and records a clean close. The receiver resolves when the close has finished or has become
    /// impossible.
    pub fn close(self: &Rc<Self>, core: &Core) -> futures::channel::oneshot::Receiver<()> {
        let (sender, receiver) = futures::channel::oneshot::channel();
        if matches!(self.state.get(), MirrorState::Closed | MirrorState::Stopped) {
            let _ = sender.send(());
            return receiver;
        }
        self.closing.borrow_mut().push(sender);
        if self.state.get() == MirrorState::Open {
            self.set_state(core, MirrorState::Closing, StateReason::Closing);
        }
        self.input(core, Input::Close);
        receiver
    }

    /// Destroys the mirror immediately. Host I/O fails with a path error, and the legs are closed.
    pub fn destroy(self: &Rc<Self>, core: &Core) {
        if let Some(timer) = self.wake.take() {
            core.cancel(timer);
        }
        if let Some(pending) = self.update.borrow_mut().take() {
            core.cancel(pending.timer);
        }
        self.state.set(MirrorState::Stopped);
        self.dead.set(true);
        self.gate.end(core);
        let hosts: Vec<Io> = self.hosts.borrow_mut().drain().chain(self.waiting.borrow_mut().drain(..)).collect();
        for io in hosts {
            core.complete(io, Status::INTERNAL_PATH_ERROR);
        }
        self.ports.borrow_mut().clear();
        for leg in std::mem::take(&mut *self.legs.borrow_mut()).into_values() {
            leg.chans.close(core);
        }
        self.closing.borrow_mut().clear();
        self.snapshots.borrow_mut().clear();
        self.expansions.borrow_mut().clear();
        self.reverts.borrow_mut().clear();
    }

    /// Describes the mirror for RPC responses.
    /// The caller fills in `volume`.
    pub fn describe(&self, core: &Core) -> MirrorStatus {
        let machine = self.machine.borrow();
        let status = machine.status();
        let legs = self
            .legs
            .borrow()
            .iter()
            .map(|(id, leg)| {
                let lost = status.lost.contains(id);
                let rebuild = status.rebuilds.iter().find(|r| r.leg == *id);
                let total = rebuild.map_or(status.config.size_blocks, |r| r.total);
                let (copied, skipped) = rebuild.map_or((leg.copied, 0), |r| (r.copied, r.skipped));
                let equal = rebuild.map_or(0, |r| r.equal);
                LegStatus {
                    replica: leg.replica.clone(),
                    bdev_name: leg.chans.data.bdev().info().name,
                    meta_bdev_name: Some(leg.chans.meta.bdev().info().name),
                    boot_id: leg.next_instance.as_ref().unwrap_or(&leg.instance).clone(),
                    state: if lost { LegState::Lost } else { leg.state },
                    copied_blocks: copied,
                    total_blocks: total,
                    skipped_blocks: skipped,
                    equal_blocks: equal,
                    // A leg that is being ejected is reported among the departures instead.
                    slow: leg.slow.clone().filter(|_| !status.leaving.contains(id)),
                }
            })
            .collect();
        MirrorStatus {
            name: self.name.clone(),
            state: self.state.get(),
            config: MirrorConfig::of(&status.config, self.block_size),
            caught_up: !status.updating,
            reopens: status.reopens,
            legs,
            pending_update: self.update.borrow().as_ref().map(|p| p.value.clone()),
            inflight: status.inflight,
            frozen: status.frozen,
            resyncing: status.resyncing,
            held_reads: status.held_reads,
            hosts_must_detach: status.hosts_must_detach,
            integrity: Some(self.describe_integrity(&status)),
            verdict_wait: status.verdict_wait.as_ref().map(|wait| self.describe_wait(core, wait)),
            departures: self.departures.borrow().describe(),
            inherited_regions: status.inherited_regions,
            live_regions: status.live_regions,
            rollbacks: self.rollbacks.borrow().clone(),
            meta_writes: status.meta_writes,
            copied_blocks: self.copied.get(),
            healed: RebuildTotals {
                copied_blocks: status.healed.copied,
                skipped_blocks: status.healed.skipped,
                equal_blocks: status.healed.equal,
                hash_bytes: status.healed.hash_bytes,
            },
            volume: String::new(),
        }
    }

    /// Submits a host I/O.
    pub fn submit(self: &Rc<Self>, core: &Core, io: Io) {
        match io.op {
            IoOp::Unmap | IoOp::WriteZeroes => self.submit_zeroes(core, io),
            _ => self.submit_whole(core, io),
        }
    }

    /// Passes an I/O to the state machine as one command.
    fn submit_whole(self: &Rc<Self>, core: &Core, io: Io) {
        let op = match io.op {
            IoOp::Read => Op::Read,
            IoOp::Write { fua } => Op::Write { fua },
            IoOp::Flush => Op::Flush,
            IoOp::Unmap => Op::Unmap,
            IoOp::WriteZeroes => Op::WriteZeroes,
            IoOp::Reset => return core.complete(io, Status::SUCCESS),
            IoOp::Hash
            | IoOp::ComputeChecksums { .. }
            | IoOp::MapHoles
            | IoOp::WriteTable(_)
            | IoOp::WriteUncorrectable => {
                return core.complete(io, Status::INVALID_OPCODE.with_dnr());
            }
        };
        if self.state.get() == MirrorState::Stopped {
            return core.complete(io, Status::INTERNAL_PATH_ERROR);
        }
        let (lba, Ok(blocks)) = (io.lba, u32::try_from(if op == Op::Flush { 0 } else { io.blocks })) else {
            return core.complete(io, Status::INVALID_FIELD.with_dnr());
        };
        self.watch_lanes(core);
        let id = HostId(self.hosts.borrow_mut().insert(io) as u64);
        self.begin(core, id, op, BlockRange { lba, blocks });
    }

    /// Returns the time to pass to the state machine, clamped so that it never decreases.
    fn advance(&self, now: Nanos) -> Nanos {
        let now = now.max(self.latest.get());
        self.latest.set(now);
        now
    }

    fn input(self: &Rc<Self>, core: &Core, input: Input) {
        self.input_at(core, core.now(), input);
    }

    fn input_at(self: &Rc<Self>, core: &Core, now: Nanos, input: Input) {
        if self.dead.get() {
            return;
        }
        // Submit the I/O that was already accepted first, so that the actions of this input cannot overtake it.
        self.send_decided(core);
        let now = self.advance(now);
        // Take the empty buffer to reuse its allocation. An action that triggers a nested input gets a new buffer.
        let mut out = self.actions.take();
        self.machine.borrow_mut().apply(now, input, &mut out);
        self.check_invariants();
        for action in out.drain(..) {
            self.act(core, action);
        }
        self.actions.replace(out);
        self.admit_waiting(core);
    }

    /// Checks the state machine after an input, if the checks are enabled.
    #[inline(always)]
    fn check_invariants(&self) {
        if self.checks_invariants {
            self.assert_invariants();
        }
    }

    // Kept out of line, so that the fast path pays only for the test of the flag.
    #[cold]
    #[inline(never)]
    fn assert_invariants(&self) {
        if let Err(violation) = self.machine.borrow().check_invariants() {
            panic!("mirror {}: {violation}", self.name);
        }
    }

    fn admit_waiting(self: &Rc<Self>, core: &Core) {
        if !self.waiting.borrow().is_empty() && !self.admitting.replace(true) {
            self.admit(core);
            self.admitting.set(false);
        }
    }

    /// Resubmits waiting I/O while the state machine has capacity or the mirror is no longer open.
    fn admit(self: &Rc<Self>, core: &Core) {
        while self.state.get() != MirrorState::Open || self.machine.borrow().has_room() {
            let Some(io) = self.waiting.borrow_mut().pop_front() else { return };
            self.submit_whole(core, io);
        }
    }

    fn act(self: &Rc<Self>, core: &Core, action: Action) {
        match action {
            Action::LegIo { leg, io, op, lba, blocks, payload } => {
                self.leg_io(core, LegIo { leg, io }, op, BlockRange { lba, blocks }, payload);
            }
            Action::HashIo { leg, io, lba, blocks } => {
                self.hash_io(core, LegIo { leg, io }, BlockRange { lba, blocks })
            }
            Action::HoleIo { leg, io, range } => self.hole_io(core, LegIo { leg, io }, range),
            Action::TableIo { leg, io, op } => self.table_io(core, LegIo { leg, io }, op),
            Action::MetaIo { leg, io, op } => self.meta_io(core, LegIo { leg, io }, op),
            Action::HostDone { id, result } => {
                let io = self.hosts.borrow_mut().try_remove(id.0 as usize);
                let Some(io) = io else { return };
                let mut waiting = self.waiting.borrow_mut();
                if result == Err(HostError::Busy) && waiting.len() < WAITING_MAX {
                    return waiting.push_back(io);
                }
                drop(waiting);
                core.complete(io, result.map_or_else(host_status, |()| Status::SUCCESS));
            }
            Action::Update { update, expect, next, reason, committed } => {
                let value = PendingUpdate {
                    update: update.0,
                    next: MirrorConfig::of(&next, self.block_size),
                    expect_config_number: Some(expect.config_number.0),
                    committed: Some(committed.0),
                    reason: (&reason).into(),
                };
                self.request_membership_update(core, update, value);
            }
            Action::WakeAt { at } => self.wake_at(core, at),
            Action::LegDrop { leg, reason } => self.drop_leg(core, leg, reason),
            Action::LegReset { leg } => self.reset_leg(core, leg),
            Action::Progress { leg, copied, total } => self.progress(core, leg, copied, total),
            Action::Event(event) => self.publish_event(core, event),
            Action::Stopped { reason } => {
                tracing::warn!(mirror = self.name, ?reason, "mirror stopped");
                self.finish(core, MirrorState::Stopped, (&reason).into());
            }
            Action::Closed => self.finish(core, MirrorState::Closed, StateReason::Closed),
            Action::ExpandDone { num_blocks, result } => self.expansions.borrow_mut().done(num_blocks, result),
            Action::SnapshotHeld { id, members } => self.snapshots.borrow_mut().ready(&id, members),
            Action::SnapshotDone { id, result } => self.snapshots.borrow_mut().done(&id, result),
            Action::RevertReady { id, members } => self.reverts.borrow_mut().ready(&id, members),
            Action::RevertDone { id, result } => self.reverts.borrow_mut().done(&id, result),
        }
    }

    fn leg_io(
        self: &Rc<Self>,
        core: &Core,
        target: LegIo,
        op: Op,
        BlockRange { lba, blocks }: BlockRange,
        payload: Payload,
    ) {
        if op == Op::AcceptAndRead {
            return self.compute_checksums(core, target, BlockRange { lba, blocks }, Then::ReadAccepted(payload));
        }
        let (op, blocks) = (leg_op(op), if op == Op::Flush { 0 } else { blocks });
        let range = BlockRange { lba, blocks };
        let bufs = match (op, payload) {
            (IoOp::Read | IoOp::Write { .. }, Payload::Host(id)) => self.host_bufs(id, range),
            (IoOp::Read | IoOp::Write { .. }, Payload::Copy(slot)) => self.copy_bufs(slot, blocks),
            (IoOp::Read, Payload::Probe) => {
                smallvec::smallvec![Buf::alloc_unpooled(self.block_size as usize).into_slice()]
            }
            _ => Bufs::new(),
        };
        let (IoOp::Write { .. }, Payload::Copy(_), Some(data)) = (op, payload, bufs.first()) else {
            let lane = if let Payload::Host(id) = payload { self.lane_of(id) } else { None };
            return self.send_data(core, target, op, range, bufs, lane);
        };
        self.copied.set(self.copied.get() + u64::from(blocks));
        self.update_share(core);
        let Some(chan) = self.data_chan(target.leg) else { return self.refuse(core, target, LegError::Gone) };
        let part = Part::Copy(data.clone(), lba);
        // Copied data is often a hole. Write-zeroes keeps it sparse and succeeds even on a full disk.
        let (op, bufs) = if is_zero(data) { (IoOp::WriteZeroes, Bufs::new()) } else { (op, bufs) };
        self.send(core, &chan, LegRun::new(core, target, part), op, range, bufs);
    }

    fn send(self: &Rc<Self>, core: &Core, chan: &Chan, run: LegRun, op: IoOp, range: BlockRange, bufs: Bufs) {
        let tag = self.runs.borrow_mut().insert(run) as u64;
        let sink = Rc::clone(self) as Rc<dyn IoSink>;
        chan.submit(core, Io::new(op, range.lba, u64::from(range.blocks), bufs, sink, tag));
    }

    /// Fails an I/O that cannot be submitted. The completion is deferred to the reactor loop.
    fn refuse(self: &Rc<Self>, core: &Core, LegIo { leg, io }: LegIo, error: LegError) {
        let device = Rc::clone(self);
        core.defer(move |core| device.input(core, Input::LegDone { leg, io, result: Err(error) }));
    }

    fn data_chan(&self, leg: LegId) -> Option<Chan> {
        self.legs.borrow().get(&leg).map(|l| l.chans.data.clone())
    }

    /// Ends the session of a leg. Subsequent events arrive as path changes.
    fn reset_leg(self: &Rc<Self>, core: &Core, leg: LegId) {
        self.send_decided(core);
        if let Some(chan) = self.data_chan(leg) {
            let sink = Rc::clone(self) as Rc<dyn IoSink>;
            chan.submit(core, Io::new(IoOp::Reset, 0, 0, Bufs::new(), sink, NO_RUN));
        }
    }

    fn lane_of(&self, id: HostId) -> Option<CoreId> {
        self.hosts.borrow().get(id.0 as usize)?.lane
    }

    /// Returns the part of a host command's buffers that belongs to `range`.
    fn host_bufs(&self, id: HostId, range: BlockRange) -> Bufs {
        let hosts = self.hosts.borrow();
        let Some(io) = hosts.get(id.0 as usize) else { return Bufs::new() };
        if io.blocks == u64::from(range.blocks) {
            return share(&io.bufs);
        }
        let size = self.block_size as usize;
        let mut bufs = Bufs::new();
        each_part(&io.bufs, (range.lba - io.lba) as usize * size, range.blocks as usize * size, |part| bufs.push(part));
        bufs
    }

    fn copy_bufs(&self, slot: CopySlot, blocks: u32) -> Bufs {
        let bytes = blocks as usize * self.block_size as usize;
        let allocate = || Buf::alloc_unpooled(bytes.next_power_of_two()).into_slice();
        let mut buffers = self.copy_buffers.borrow_mut();
        let buffer = buffers.entry(slot).or_insert_with(allocate);
        // Only a read can need a larger buffer, because a write sends what was read.
        if buffer.len() < bytes {
            *buffer = allocate();
        }
        smallvec::smallvec![buffer.slice(..bytes)]
    }

    fn wake_at(self: &Rc<Self>, core: &Core, at: Nanos) {
        if let Some(timer) = self.wake.take() {
            core.cancel(timer);
        }
        let device = Rc::clone(self);
        let timer = core.after(
            at.saturating_sub(core.now()),
            Rc::new(move |core| {
                device.wake.set(None);
                device.input(core, Input::Tick);
            }),
        );
        self.wake.set(Some(timer));
    }

    fn request_membership_update(self: &Rc<Self>, core: &Core, update: UpdateId, value: PendingUpdate) {
        let device = Rc::clone(self);
        let unknown = Rc::new(move |core: &Core| {
            tracing::warn!(
                mirror = device.name,
                update = update.0,
                "timed out waiting for the result of a membership update"
            );
            device.update_answer(core, update.0, UpdateOutcome::Unknown);
        });
        let timer = core.after(UPDATE_DEADLINE_NS, unknown);
        self.event(core, |name| RpcEvent::MembershipUpdate { name, update: Box::new(value.clone()) });
        if let Some(replaced) = self.update.replace(Some(RequestedUpdate { update, value, timer })) {
            core.cancel(replaced.timer);
        }
    }

    fn drop_leg(&self, core: &Core, leg: LegId, reason: DropReason) {
        self.close_port(leg);
        let Some(dropped) = self.legs.borrow_mut().remove(&leg) else { return };
        dropped.chans.close(core);
        self.count_rebuilds();
        tracing::warn!(mirror = self.name, replica = dropped.replica, ?reason, "leg dropped");
        self.departures.borrow_mut().record(&dropped.replica, reason, dropped.hung, dropped.slow, self.block_size);
        let replica = dropped.replica.clone();
        self.event(core, |name| RpcEvent::Leg { name, replica, state: LegState::Out, reason: Some((&reason).into()) });
        let name = self.name.clone();
        let replica = dropped.replica;
        core.post(CONTROL, move |core| super::leg_dropped(core, &name, &replica));
    }

    fn progress(&self, core: &Core, leg: LegId, copied: u64, total: u64) {
        let mut legs = self.legs.borrow_mut();
        let Some(leg) = legs.get_mut(&leg) else { return };
        leg.copied = copied;
        // Copy windows are small, so rate-limit progress events to leave space in the event ring for other events.
        if copied < total && core.now().saturating_sub(leg.last_progress) < PROGRESS_NS {
            return;
        }
        leg.last_progress = core.now();
        let replica = leg.replica.clone();
        drop(legs);
        self.event(core, |name| RpcEvent::Progress { name, replica, copied_blocks: copied, total_blocks: total });
    }

    fn publish_event(&self, core: &Core, event: Event) {
        if matches!(event, Event::VerdictNeeded { .. }) {
            self.verdict_needed_at.set(core.now());
        }
        let mut legs = self.legs.borrow_mut();
        let mut leg_event = |leg: LegId, state: LegState, keep: bool| {
            let found = legs.get_mut(&leg)?;
            if keep {
                found.state = state;
            }
            found.hung |= state == LegState::Hung;
            Some((found.replica.clone(), state))
        };
        let changed = match event {
            Event::LegLost { leg } => leg_event(leg, LegState::Lost, false),
            Event::LegHung { leg } => leg_event(leg, LegState::Hung, false),
            Event::LegSlow { leg, latency_ns, peers_ns } => legs.get_mut(&leg).map(|leg| {
                tracing::warn!(mirror = self.name, replica = leg.replica, latency_ns, peers_ns, "a replica is slow");
                leg.slow = Some(departures::slowness(latency_ns, peers_ns));
                (leg.replica.clone(), LegState::Slow)
            }),
            Event::LegFast { leg } => legs.get_mut(&leg).map(|leg| {
                leg.slow = None;
                (leg.replica.clone(), LegState::Fast)
            }),
            Event::LegBack { leg, .. } => leg_event(leg, LegState::Back, false),
            Event::Joined { leg, .. } => leg_event(leg, LegState::InSync, true),
            Event::RebuildStarted { leg, .. } => {
                self.hash_key.replace(hash::fresh_key());
                leg_event(leg, LegState::Rebuilding, true)
            }
            Event::Rot { leg, lba, blocks, outcome } => {
                drop(legs);
                return self.report_corruption(core, leg, BlockRange { lba, blocks }, outcome);
            }
            Event::Checkpointed => return self.event(core, |name| RpcEvent::Checkpoint { name }),
            Event::RolledBack { rollback, rebooted } => {
                tracing::warn!(mirror = self.name, %rollback, rebooted, "a replica is behind its confirmed checkpoint");
                let finding = Rollback { found: rollback.found, confirmed: rollback.confirmed, rebooted };
                self.rollbacks.borrow_mut().insert(rollback.replica.to_string(), finding);
                Some((rollback.replica.to_string(), LegState::RolledBack))
            }
            Event::Scrubbed => {
                drop(legs);
                return self.scrubbed(core);
            }
            other => {
                tracing::info!(mirror = self.name, event = ?other, "mirror event");
                drop(legs);
                let state = self.state.get();
                let reason = (&other).into();
                return self.event(core, |name| RpcEvent::MirrorState { name, state, reason });
            }
        };
        drop(legs);
        self.count_rebuilds();
        if let Some((replica, state)) = changed {
            tracing::info!(mirror = self.name, replica, %state, "leg event");
            self.event(core, |name| RpcEvent::Leg { name, replica, state, reason: None });
        }
    }

    fn finish(&self, core: &Core, state: MirrorState, reason: StateReason) {
        self.set_state(core, state, reason);
        for waiter in self.closing.borrow_mut().drain(..) {
            let _ = waiter.send(());
        }
    }

    fn set_state(&self, core: &Core, state: MirrorState, reason: StateReason) {
        self.state.set(state);
        if state != MirrorState::Open {
            self.gate.end(core);
        }
        self.event(core, |name| RpcEvent::MirrorState { name, state, reason });
    }

    fn event(&self, core: &Core, build: impl FnOnce(String) -> RpcEvent) {
        let event = build(self.name.clone());
        core.post(CONTROL, move |core| core.local(|| EventRing::new(core.clone())).publish(&event));
    }
}

impl Device {
    /// Sends a probe read after a late completion, to check that the leg's session is still valid. The result of the
    /// probe replaces that of the original I/O.
    fn probe_session(self: &Rc<Self>, core: &Core, run: LegRun) {
        let LegRun { leg, io, part, asked, .. } = run;
        let Some(chan) = self.data_chan(leg) else {
            return self.input(core, Input::LegDone { leg, io, result: Err(LegError::Gone) });
        };
        let run = LegRun { leg, io, part, sent: core.now(), asked: asked + 1 };
        let tag = self.runs.borrow_mut().insert(run) as u64;
        let into = smallvec::smallvec![Buf::alloc_unpooled(self.block_size as usize).into_slice()];
        chan.submit(core, Io::new(IoOp::Read, 0, 1, into, Rc::clone(self) as Rc<dyn IoSink>, tag));
    }
}

/// Whether all bytes are zero. Nonzero data is usually detected in the first few bytes.
fn is_zero(buf: &BufSlice) -> bool {
    let mut chunk = [0; 4096];
    let mut at = 0;
    while at < buf.len() {
        let count = chunk.len().min(buf.len() - at);
        buf.copy_to(at, &mut chunk[..count]);
        if chunk[..count].iter().any(|byte| *byte != 0) {
            return false;
        }
        at += count;
    }
    true
}

impl IoSink for Device {
    fn io_done(self: Rc<Self>, core: &Core, tag: u64, status: IoStatus) {
        if tag == SEND_DECIDED {
            return self.send_decided(core);
        }
        let run = self.runs.borrow_mut().try_remove(tag as usize);
        if let Some(run) = run {
            self.run_done(core, run, status);
        }
    }
}

impl Device {
    /// Handles the completion of a leg I/O.
    fn run_done(self: &Rc<Self>, core: &Core, run: LegRun, status: IoStatus) {
        if status.is(Status::UNRECOVERED_READ_ERROR) {
            self.read_failed(core, run);
        } else if !self.continue_after_checksums(core, &run, status) {
            self.finish_run(core, run, status);
        }
    }

    fn finish_run(self: &Rc<Self>, core: &Core, run: LegRun, status: IoStatus) {
        if let (true, Part::Copy(data, lba)) = (status.is(Status::CAPACITY_EXCEEDED), &run.part) {
            let data = data.clone();
            let lba = *lba;
            return self.copy_differences(core, run, data, lba);
        }
        // Do not use the poll iteration's cached time: the read lease is checked against this value, and the process
        // may have been suspended since.
        let now = core.completion_clock();
        let late = now.saturating_sub(run.sent) > LATE_NS;
        if status.is_success() && late && run.asked < LATE_PROBES_MAX {
            return self.probe_session(core, run);
        }
        let leg = run.leg;
        let io = run.io;
        let result = leg_result(status);
        if result == Err(LegError::Gone) && !status.is(Status::HOST_PATHING_ERROR) {
            // The target returned this error on a live session. The state machine now treats the leg as gone and waits
            // for it to reconnect, so reset the session to make that happen.
            self.reset_leg(core, leg);
        }
        match (run.part, result) {
            (Part::MetaRead(into, _) | Part::Table(into), Ok(())) => {
                self.input_at(core, now, Input::MetaRead { leg, io, data: into.to_vec().into() });
            }
            (Part::Holes(out), Ok(())) => self.input_at(core, now, Input::Holes { leg, io, map: out.to_vec().into() }),
            (Part::Hashes(out), Ok(())) => {
                self.input_at(core, now, Input::Hashes { leg, io, data: out.to_vec().into() });
            }
            (_, result) => self.input_at(core, now, Input::LegDone { leg, io, result }),
        }
    }
}
