//! The mirror state machine, which takes one input and appends the resulting actions.
//!
//! [`Mirror`] owns all state. [`Mirror::apply`] dispatches the input to the responsible module (`io::host`,
//! `membership`, `rebuild`, `io::write_repair`) and then runs all work that has become possible ([`Mirror::run`]).
//! The fields of the rebuilds ([`Copies`]), the scrub ([`Scrub`]) and the write-intent bitmap ([`Bitmap`],
//! [`MetaState`], [`Marks`], [`Regions`]) are private to their modules, so other modules must use their methods.
//!
//! *Invariants.* See the crate documentation. Every loop is bounded by the number of in-flight commands and legs.
//!
//! *Failures.* [`Mirror::open`] rejects inconsistent parameters. `apply` cannot fail: it ignores invalid inputs, such
//! as an unknown ID.

mod close;
pub(crate) mod legs;
pub(crate) mod new;
pub(crate) mod params;
pub(crate) mod status;

use std::collections::{BTreeSet, VecDeque};

use crate::bitmap::Bitmap;
use crate::bitmap::persist::MetaState;
use crate::bitmap::resync::Regions;
use crate::bitmap::write_gate::Marks;
use crate::events::{
    Action, BlockRange, DropReason, Event, ExpandError, HostError, Input, IoId, LegError, LegId, Nanos, Op, Payload,
    RevertError, SnapshotError, StopReason,
};
use crate::integrity::scrub::Scrub;
use crate::io::ack_gate::Gate;
use crate::io::host::HostOps;
use crate::io::range_lock::{LockKey, RangeLocks};
use crate::io::read_lease::Lease;
use crate::io::write_repair::Repairs;
use crate::membership::partition::Gone;
use crate::membership::record::{Epoch, ReplicaId, VolumeId};
use crate::membership::straggler::Stragglers;
use crate::membership::verdict::Verdicts;
use crate::mirror::legs::{IoEntry, IoIds, IoTable, LegMask, Legs, MetaPart, Owner, Role};
use crate::mirror::new::{CoreError, check_bounds, open_bitmap, open_gate, open_legs};
use crate::mirror::params::{OpenParams, Options, Settings};
use crate::ops::expand::Expansion;
use crate::ops::revert::Revert;
use crate::ops::snapshot::Snapshot;
use crate::rebuild::Copies;
use crate::rebuild::throttle::Throttle;
use crate::rollback::checkpoint::Checkpointer;
use crate::slow::Slowness;
use crate::write_table::Tables;

/// Size and alignment of most I/O; see [`crate::io::range_filter`].
const GRANULE_BYTES: u32 = 4096;

/// Owner of a range lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LockOwner {
    Host(u32),
    Copy(u32),
    Region(u32),
    Scrub,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lifecycle {
    Running,
    /// Waits until no command, copy or repair is in flight.
    Draining,
    /// Waits for every in-sync replica to flush.
    ClosingFlush {
        sent: LegMask,
        done: LegMask,
    },
    /// All replicas are flushed, and the close is being written to their metadata areas.
    ClosingMeta,
    /// The membership update that marks the record clean is pending.
    ClosingUpdate,
    Closed,
    Stopped,
}

/// The mirror state machine of one volume. See the crate documentation.
#[derive(Debug)]
pub struct Mirror {
    pub(crate) volume: VolumeId,
    pub(crate) block_size: u32,
    pub(crate) num_blocks: u64,
    pub(crate) options: Options,
    pub(crate) gate: Gate,
    pub(crate) legs: Legs,
    pub(crate) io: IoTable,
    pub(crate) locks: RangeLocks<LockOwner>,
    pub(crate) host: HostOps,
    /// The rebuilds.
    pub(crate) copies: Copies,
    /// The rate limit that rebuilds and the scrub share.
    pub(crate) pace: Throttle,
    pub(crate) repairs: Repairs,
    pub(crate) lease: Lease,
    /// Write-intent bitmap.
    pub(crate) bitmap: Bitmap,
    pub(crate) meta: MetaState,
    /// Epoch of the most recent earlier engine that may have served I/O.
    pub(crate) served: Option<Epoch>,
    /// The commands that wait for their write-intent bits.
    pub(crate) marks: Marks,
    pub(crate) tables: Tables,
    pub(crate) checkpoints: Checkpointer,
    /// A rolled-back replica had to stay in `S`: writes wait until it is rebuilt (rollback detection, rule 24).
    pub(crate) writes_wait: bool,
    /// A replica that may lack acknowledged writes had to stay in `S`. Host flushes wait until the replica is
    /// resynchronized, because a flush would otherwise succeed while those writes are durable on fewer than `minInSync`
    /// replicas (acknowledgement, rule 1).
    pub(crate) flushes_wait: bool,
    /// The resync of dirty regions.
    pub(crate) regions: Regions,
    pub(crate) scrub: Scrub,
    pub(crate) snapshot: Option<Snapshot>,
    pub(crate) revert: Option<Revert>,
    pub(crate) expansion: Option<Expansion>,
    pub(crate) life: Lifecycle,
    /// Time at which the close was requested, if it was.
    close_began: Nanos,
    /// No in-sync replica is certain to hold every acknowledged write, and hosts that may have seen the lost writes are
    /// still attached.
    pub(crate) hosts_must_detach: bool,
    pub(crate) settings: Settings,
    /// Time of the current input.
    pub(crate) now: Nanos,
    /// Legs that must complete a write before it is acknowledged: required legs and mirrored rebuild targets.
    pub(crate) expected: LegMask,
    /// Owners whose range lock is granted but whose I/O has not started.
    pub(crate) ready: VecDeque<LockOwner>,
    pub(crate) granted: Vec<LockOwner>,
    pub(crate) found: Vec<IoId>,
    /// State has changed that may unblock any command.
    pub(crate) rescan: bool,
    /// Replicas whose rebuild was abandoned but that are still in `R`, or that a pending update adds to it.
    pub(crate) abandoned: Vec<ReplicaId>,
    /// Required replicas that had no leg when the owner reopened the volume. No command succeeds until they are
    /// ejected.
    pub(crate) absent: BTreeSet<ReplicaId>,
    /// State of the wait for a verdict (the faulty side leaves, rule 34).
    pub(crate) verdicts: Verdicts,
    pub(crate) frozen: bool,
    pub(crate) suspect: bool,
    /// Replicas that recently left the in-sync set (failure detection, rule 12).
    pub(crate) gone: Gone,
    /// State of straggler detection.
    pub(crate) stragglers: Stragglers,
    /// State of the comparison of the legs' latencies.
    pub(crate) slowness: Slowness,
    /// No in-sync replica is connected, so none is ejected.
    pub(crate) all_lost: bool,
    /// Time at which the steady state (only host I/O) ends, or 0 if the mirror is not known to be in that state.
    pub(crate) steady_until: Nanos,
    /// Whether a rebuild runs during the steady state, so that the throttle must see every host command.
    pub(crate) is_rebuilding_steadily: bool,
    pub(crate) full_passes: u64,
    armed: Option<Nanos>,
    /// The first assertion that an injected bug has violated.
    #[cfg(feature = "injected-bugs")]
    pub(crate) failed_assertion: Option<crate::Violation>,
    /// Disables the fast path.
    #[cfg(test)]
    pub(crate) fast_path_disabled: bool,
}

impl Mirror {
    /// Creates a mirror that is ready to serve I/O. The caller must have committed the record at its own epoch and
    /// activated the in-sync replicas.
    ///
    /// # Errors
    /// Returns [`CoreError`] if the parameters are inconsistent.
    pub fn open(mut params: OpenParams) -> Result<Self, CoreError> {
        check_bounds(&mut params)?;
        params.config.check()?;
        if params.num_blocks != params.config.size_blocks {
            return Err(CoreError::Size { num_blocks: params.num_blocks, recorded: params.config.size_blocks });
        }
        let served = params.meta.served;
        let bitmap = open_bitmap(&params)?;
        let gate = open_gate(&params)?;
        let legs = open_legs(&params, &gate, &bitmap)?;
        let lacks_leg = |replica: &&ReplicaId| params.log.is_some() && legs.iter().all(|leg| leg.replica != **replica);
        let absent: BTreeSet<ReplicaId> = gate.unsettled().flatten().filter(lacks_leg).cloned().collect();
        let meta = MetaState::new(&params.meta, !absent.is_empty());
        let reopens = params.reopens();
        let options = params.options;
        let unit = bitmap.geometry().region_blocks();
        // One range per command, rebuild window and resync slot, and one for the scrub. The lock table then does not
        // allocate while hosts wait.
        let capacity =
            options.max_inflight as usize + (options.copy_queue_depth * 2 + options.small_copies_max) as usize + 1;
        let flushes_wait = legs.iter().any(|l| l.changed);
        let writes_wait = legs.iter().any(|l| l.rolled_back && l.changed);
        let mut core = Self {
            volume: params.volume,
            block_size: params.block_size,
            num_blocks: params.num_blocks,
            options,
            tables: Tables::new(&options, &params.config, reopens),
            checkpoints: Checkpointer::new(&params.config, reopens),
            writes_wait,
            flushes_wait,
            gate,
            legs,
            io: IoTable::default(),
            locks: RangeLocks::new(
                capacity,
                GRANULE_BYTES.trailing_zeros().saturating_sub(params.block_size.trailing_zeros()),
            ),
            host: HostOps::new(options.max_inflight),
            copies: Copies::new(&options, params.num_blocks, unit),
            pace: Throttle::new(options.paced),
            repairs: Repairs::default(),
            lease: Lease::default(),
            bitmap,
            meta,
            served,
            marks: Marks::default(),
            regions: Regions::new(options.copy_queue_depth),
            scrub: Scrub::default(),
            snapshot: None,
            revert: None,
            expansion: None,
            life: Lifecycle::Running,
            close_began: 0,
            hosts_must_detach: params.hosts_must_detach,
            settings: Settings::default(),
            now: 0,
            expected: LegMask::EMPTY,
            ready: VecDeque::new(),
            granted: Vec::new(),
            found: Vec::new(),
            rescan: true,
            abandoned: Vec::new(),
            absent,
            verdicts: Verdicts::new(reopens),
            frozen: false,
            suspect: false,
            gone: Gone::default(),
            stragglers: Stragglers::default(),
            slowness: Slowness::default(),
            all_lost: false,
            steady_until: 0,
            is_rebuilding_steadily: false,
            full_passes: 0,
            armed: None,
            #[cfg(feature = "injected-bugs")]
            failed_assertion: None,
            #[cfg(test)]
            fast_path_disabled: false,
        };
        #[cfg(feature = "injected-bugs")]
        core.locks.ignore(crate::io::range_lock::Ignore {
            writes_vs_writes: options.bug == Some(crate::InjectedBug::Rule02NoOverlapOrder),
            reads_vs_writes: options.bug == Some(crate::InjectedBug::Rule03ReadsDoNotWait),
        });
        core.record_missed_since_open();
        core.update_expected();
        Ok(core)
    }

    /// Processes one input and appends the resulting actions in the order in which they must be performed.
    pub fn apply(&mut self, now: Nanos, input: Input, out: &mut Vec<Action>) {
        self.now = now;
        if matches!(self.life, Lifecycle::Stopped | Lifecycle::Closed) {
            // Requests still need a response, because the driver waits for exactly one.
            self.apply_finished(input, out);
            return;
        }
        let Some(input) = self.apply_steady(input, out) else { return };
        self.start_grace(now);
        match input {
            Input::Host { id, op, lba, blocks } => self.apply_host(id, op, lba, blocks, out),
            Input::LegDone { leg, io, result } => self.apply_leg_done(now, leg, io, result, out),
            Input::MetaRead { leg, io, data } => self.apply_meta_read(leg, io, data, out),
            Input::Holes { leg, io, map } => self.apply_holes(leg, io, &map, out),
            Input::Hashes { leg, io, data } => self.apply_hashes(leg, io, data, out),
            Input::ScrubBegin { from, bytes_per_s } => self.begin_scrub(from, bytes_per_s),
            Input::LegLost { leg, announced } => self.apply_leg_lost(now, leg, announced, out),
            Input::LegBack { leg, cache_lost } => self.apply_leg_back(now, leg, cache_lost, out),
            Input::LegInstance { leg, instance } => self.apply_leg_instance(leg, &instance),
            Input::LegCloned { leg } => self.legs.get_mut(leg).into_iter().for_each(|leg| leg.cloned = true),
            Input::HostsDetached => self.apply_hosts_detached(),
            Input::Configure(settings) => self.apply_settings(settings),
            Input::LegFenced { leg } => self.apply_leg_fenced(leg, out),
            Input::Verdict { round, verdict } => self.apply_verdict(round, verdict),
            Input::UpdateLogged { update } => self.gate.logged(update),
            Input::UpdateAnswer { update, outcome } => self.apply_update_answer(now, update, outcome, out),
            Input::AddLeg { leg, replica, local } => self.apply_add_leg(leg, replica, local, out),
            Input::RemoveLeg { leg } => self.apply_remove_leg(leg, out),
            Input::Abandon { replica } => self.apply_abandon(replica),
            Input::SnapshotBegin { id, hold_ns } => self.apply_snapshot_begin(id, hold_ns, out),
            Input::SnapshotTaken { id, replicas } => self.apply_snapshot_taken(&id, replicas, out),
            Input::SnapshotAbort { id } => self.apply_snapshot_abort(&id, out),
            Input::Expand { num_blocks, grown, hold_ns } => self.apply_expand(num_blocks, grown, hold_ns, out),
            Input::RevertBegin { head, within_ns } => self.apply_revert_begin(head, within_ns, out),
            Input::RevertPrepared { id, replicas } => self.apply_revert_prepared(&id, replicas, out),
            Input::RevertAbort { id } => self.apply_revert_abort(&id, out),
            Input::Close => {
                if self.life == Lifecycle::Running {
                    self.close_revert(out);
                    // An expansion or snapshot is aborted first, because the commands that it has paused would delay
                    // the drain.
                    self.close_expansion(out);
                    self.close_snapshot(out);
                    self.scrub.end();
                    self.life = Lifecycle::Draining;
                    self.close_began = now;
                    self.retry_full_meta();
                    self.checkpoints.wanted = true;
                }
            }
            Input::CopyLimit { bytes_per_s } => self.pace.set_limit(bytes_per_s),
            Input::Suspended if injected!(self.options, Rule12StalledLaneIgnored) => {}
            Input::Suspended => self.stragglers.since = now,
            Input::Tick => self.armed = None,
        }
        self.run(now, out);
        // The timer is armed last, because `run` may add or remove deadlines.
        self.arm(now, out);
    }

    fn apply_finished(&mut self, input: Input, out: &mut Vec<Action>) {
        match input {
            Input::Host { id, .. } => out.push(Action::HostDone { id, result: Err(HostError::PathGone) }),
            Input::AddLeg { leg, .. } => out.push(Action::LegDrop { leg, reason: DropReason::Stopped }),
            Input::Expand { num_blocks, .. } => {
                let error = if self.life == Lifecycle::Closed { ExpandError::Closing } else { ExpandError::Stopped };
                out.push(Action::ExpandDone { num_blocks, result: Err(error) });
            }
            Input::SnapshotTaken { id, .. } => {
                out.push(Action::SnapshotDone { id, result: Err(SnapshotError::NotHeld) });
            }
            Input::RevertPrepared { id, .. } => {
                out.push(Action::RevertDone { id, result: Err(RevertError::NotReady) });
            }
            Input::RevertBegin { head, .. } => {
                let error = if self.life == Lifecycle::Closed { RevertError::Closing } else { RevertError::Stopped };
                out.push(Action::RevertDone { id: head.id, result: Err(error) });
            }
            Input::SnapshotBegin { id, .. } => {
                let error =
                    if self.life == Lifecycle::Closed { SnapshotError::Closing } else { SnapshotError::Stopped };
                out.push(Action::SnapshotDone { id, result: Err(error) });
            }
            _ => {}
        }
    }

    /// Runs all pending work until no further progress is possible.
    pub(crate) fn run(&mut self, now: Nanos, out: &mut Vec<Action>) {
        self.full_passes += 1;
        loop {
            if self.life == Lifecycle::Stopped {
                return;
            }
            while let Some(owner) = self.ready.pop_front() {
                match owner {
                    LockOwner::Host(slot) => self.start_host(slot, out),
                    LockOwner::Copy(slot) => self.start_copy(slot, out),
                    LockOwner::Region(slot) => self.start_region(slot, out),
                    LockOwner::Scrub => self.start_scrub(out),
                }
            }
            // Ejections come before the rescan, so that waiting commands are evaluated against the new set of legs.
            self.expire(now, out);
            self.pump_stragglers(now, out);
            // The steps above may have ejected the unreachable replicas, or found that they respond again.
            self.update_verdict_wait(now, out);
            self.give_up_close(now, out);
            if self.life == Lifecycle::Stopped {
                return;
            }
            self.pump_slowness(out);
            if std::mem::take(&mut self.rescan) {
                self.rescan_hosts(out);
                self.rescan_copies(out);
            }
            // Runs before any copy, whose writes would invalidate the tables that are to be compared.
            self.pump_tables(out);
            self.pump_lease(out);
            self.pump_checksum_support(out);
            self.pump_repair(out);
            self.pump_copies(out);
            self.pump_bits(out);
            self.pump_scrub(out);
            self.pump_snapshot(out);
            self.pump_revert(out);
            self.pump_expand(out);
            self.pump_close(out);
            // Runs last, so that it sees the ejections and stage changes of the steps above.
            self.pump_update(now, out);
            // The steps above may have released range locks or unblocked commands, which requires another iteration.
            if self.ready.is_empty() && !self.rescan {
                return;
            }
        }
    }

    /// Advances all work on the write-intent bitmap and the metadata areas.
    fn pump_bits(&mut self, out: &mut Vec<Action>) {
        self.retry_meta();
        self.retry_verifications(out);
        self.pump_regions(out);
        self.pump_marks();
        self.pump_clear(out);
        self.pump_marks(); // Uses the slots that `pump_clear` freed, so one metadata write has both changes.
        self.arm_checkpoint();
        // Runs after the bitmap steps, so that one metadata write carries all their changes.
        self.pump_meta(out);
        self.pump_space(out);
    }

    /// Requests a wake-up at the next deadline, if that deadline has changed.
    pub(crate) fn arm(&mut self, now: Nanos, out: &mut Vec<Action>) {
        self.watch_stragglers(now);
        let next = self.next_deadline(now);
        self.update_steady_state(next);
        if let Some(at) = next
            && self.armed != Some(at)
            && self.life != Lifecycle::Stopped
        {
            out.push(Action::WakeAt { at });
            self.armed = Some(at);
        }
    }

    /// Sends an I/O to a leg.
    pub(crate) fn send(
        &mut self,
        target: LegId,
        owner: Owner,
        op: Op,
        range: BlockRange,
        payload: Payload,
        out: &mut Vec<Action>,
    ) {
        let Some(leg) = self.legs.get(target) else { return };
        // A flush is only known to cover the leg's changes if none of them is still in flight.
        let covers = (op == Op::Flush && leg.changing == 0).then_some(leg.changes);
        let reads = matches!(op, Op::CheckChecksums | Op::ComputeChecksums | Op::AcceptAndRead);
        let counted = if reads { Op::Read } else { op };
        let ids = self.record_sent(LegMask::of(target), owner, counted, covers);
        let BlockRange { lba, blocks } = range;
        out.push(Action::LegIo { leg: target, io: ids.on(target), op, lba, blocks, payload });
    }

    /// Registers an I/O that is sent to all of `legs`, which must exist.
    #[inline(always)]
    pub(crate) fn record_sent(&mut self, legs: LegMask, owner: Owner, op: Op, covers: Option<u64>) -> IoIds {
        self.legs.record_sent(legs, op);
        let reads = op == Op::Read;
        let changes = op.changes_blocks();
        if changes && !matches!(owner, Owner::Host { .. }) {
            self.tables.unseal(legs);
        }
        self.io.insert(IoEntry { legs, owner, reads, changes, covers, sent: self.now })
    }

    pub(crate) fn apply_leg_done(
        &mut self,
        now: Nanos,
        leg: LegId,
        io: IoId,
        result: Result<(), LegError>,
        out: &mut Vec<Action>,
    ) {
        let Some(entry) = self.io.take(io, leg) else { return };
        let result = self.inject_ignored_fencing(result, entry.reads);
        if result == Err(LegError::Fenced) && self.legs.get(leg).is_some_and(|l| l.role != Role::Dropped) {
            self.stop(StopReason::Fenced { leg }, out);
            return;
        }
        // Mark the leg as lost before the owner sees the result, so that the owner does not retry on the same
        // connection.
        if result == Err(LegError::Gone) {
            self.mark_lost(now, leg, false, out);
        }
        self.finish_io(leg, entry, result, out);
    }

    fn apply_leg_fenced(&mut self, leg: LegId, out: &mut Vec<Action>) {
        let live = self.legs.get(leg).is_some_and(|l| l.role != Role::Dropped);
        if live && self.inject_ignored_fencing(Err(LegError::Fenced), false).is_err() {
            self.stop(StopReason::Fenced { leg }, out);
        }
    }

    /// Injected bug: violates fencing (single session, rule 13).
    fn inject_ignored_fencing(&self, result: Result<(), LegError>, reads: bool) -> Result<(), LegError> {
        #[cfg(feature = "injected-bugs")]
        if result == Err(LegError::Fenced) && self.options.bug == Some(crate::InjectedBug::Rule13FencedCountsAsDone) {
            return if reads { Err(LegError::Gone) } else { Ok(()) };
        }
        let _ = reads;
        result
    }

    /// Records the completion of an I/O on its leg and notifies its owner.
    pub(crate) fn finish_io(&mut self, id: LegId, entry: IoEntry, result: Result<(), LegError>, out: &mut Vec<Action>) {
        self.legs.record_completed(self.now, id, &entry, result);
        self.notify_owner(id, entry, result, out);
    }

    /// Passes the result of an I/O to its owner.
    pub(crate) fn notify_owner(
        &mut self,
        id: LegId,
        entry: IoEntry,
        result: Result<(), LegError>,
        out: &mut Vec<Action>,
    ) {
        // Any result from a dropped leg is passed to the owner as `Gone`, so a success no longer counts.
        let dropped = self.legs.get(id).is_none_or(|l| l.role == Role::Dropped);
        let result = if dropped { Err(LegError::Gone) } else { result };
        match entry.owner {
            Owner::Host { slot, generation } => self.host_io_done(slot, generation, id, result, out),
            Owner::Copy { slot } => self.copy_io_done(slot, id, result, out),
            Owner::Hash { slot } => self.hash_io_done(slot, id, result, out),
            Owner::Holes { map } => self.hole_io_done(map, id, &[]),
            Owner::Repair => self.repair_io_done(id, entry.reads, result, out),
            Owner::JoinFlush => self.join_flush_done(id, result, out),
            Owner::CloseFlush => self.close_flush_done(id, result, out),
            Owner::Probe => self.probe_done(id, result),
            Owner::ChecksumSupport => self.checksum_support_done(id, result),
            Owner::ExpandFlush => self.expand_flush_done(id, result, out),
            Owner::SnapshotFlush => self.snapshot_flush_done(id, result, out),
            Owner::ClearFlush { round } => self.clear_flush_done(round, id, result),
            Owner::Region { slot } => self.region_io_done(slot, id, result, out),
            Owner::Table(purpose) => self.table_op_done(id, purpose, result, out),
            Owner::Meta(MetaPart::Verify) => self.verification_done(id, result, out),
            Owner::Meta(part) => self.meta_io_done(id, part, entry.sent, result, out),
            Owner::Scrub => self.scrub_io_done(id, result, out),
        }
        // The leg is freed last, because the handlers above still look it up.
        self.legs.reap(id);
    }

    /// Stops the mirror permanently. Every host command fails with a retryable error, and nothing more is acknowledged.
    pub(crate) fn stop(&mut self, reason: StopReason, out: &mut Vec<Action>) {
        self.life = Lifecycle::Stopped;
        for leg in self.legs.iter_mut().filter(|l| l.role != Role::Dropped) {
            leg.role = Role::Dropped;
            out.push(Action::LegDrop { leg: leg.id, reason: DropReason::Stopped });
        }
        self.host.fail_all(HostError::PathGone, out);
        if let Some(snapshot) = self.snapshot.take() {
            out.push(snapshot.stopped());
        }
        if let Some(revert) = self.revert.take() {
            out.push(revert.stopped());
        }
        if let Some(expansion) = self.expansion.take() {
            out.push(expansion.stopped());
        }
        self.lease.held = 0;
        self.ready.clear();
        out.push(Action::Stopped { reason });
    }

    /// Recomputes the legs that acknowledgements wait for. Call it after every change of the record, a role or an
    /// ejection.
    pub(crate) fn update_expected(&mut self) {
        let gate = &self.gate;
        let awaits_targets = !self.injects_unmirrored_join();
        let early = self.injects_early_ack();
        self.expected = self.legs.mask(|l| {
            if l.role == Role::Dropped || (early && l.eject.is_some()) {
                return false;
            }
            gate.requires(&l.replica) || (awaits_targets && l.is_mirrored_rebuild_target())
        });
        self.lease.required = self.legs.mask(|l| l.role != Role::Dropped && gate.requires(&l.replica));
        // The cached expiry was computed for the previous set of legs.
        self.lease.valid_until = 0;
        self.rescan = true;
        self.meta.request_pump();
    }

    /// Injected bug: violates the safe join (rule 10).
    fn injects_unmirrored_join(&self) -> bool {
        #[cfg(feature = "injected-bugs")]
        {
            self.options.bug == Some(crate::InjectedBug::Rule10JoinWithoutMirroring)
        }
        #[cfg(not(feature = "injected-bugs"))]
        {
            false
        }
    }

    /// Injected bug: acknowledges before the membership update (record before acknowledgement, rule 6).
    fn injects_early_ack(&self) -> bool {
        #[cfg(feature = "injected-bugs")]
        {
            self.options.bug == Some(crate::InjectedBug::Rule06AckBeforeUpdate)
        }
        #[cfg(not(feature = "injected-bugs"))]
        {
            false
        }
    }

    /// Moves the owners of granted range locks to the ready queue.
    pub(crate) fn take_granted(&mut self) {
        self.ready.extend(self.granted.drain(..));
    }

    pub(crate) fn release_lock(&mut self, key: LockKey) {
        self.locks.release(key, &mut self.granted);
        self.take_granted();
    }

    /// Sets `flag` to `value`. If that changes the flag, emits the event `on` or `off`.
    pub(crate) fn emit_on_change(flag: &mut bool, value: bool, on: Event, off: Option<Event>, out: &mut Vec<Action>) {
        if *flag != value {
            *flag = value;
            let event = if value { Some(on) } else { off };
            out.extend(event.map(Action::Event));
        }
    }
}
