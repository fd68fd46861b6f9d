//! The transitions of the model.
//!
//! *What it is.* [`Step`] identifies a transition. [`Mirror::step`] returns the next state, or `None` if the step is
//! not enabled. Any enabled step may be taken at any time. There is no fairness, so a lost message, a partition, a
//! paused process or a hanging disk is modeled as a step that is not taken.
//!
//! *Rules.* Every step cites the rule that it models. The conditions that a [`crate::Bug`] can disable are guarded by
//! [`Mirror::broken`].

use crate::bug::Bug;
use crate::model::{Mirror, Seen};
use crate::set::{REPLICAS, Set};
use crate::state::{ENGINES, Phase, QUEUE_MAX, State, Violation};

/// A transition of the model. Engines and replicas are identified by index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Step {
    /// An engine starts and reads the record (rule 15: the epoch comes first).
    Open(usize),
    /// An engine's membership update is executed and its result is returned, on the first attempt or a retry (rule 7).
    Settle(usize),
    /// A request is executed without its sender learning the result: the response is lost, or the sender has crashed or
    /// timed out.
    LateUpdate(usize),
    /// An opening engine fences a replica and reads its write-intent bit (rules 13 and 15).
    Promote(usize, usize),
    /// An opening engine chooses the in-sync and rebuilding sets (rule 15).
    Decide(usize),
    /// An opening engine learns that no older engine is running (rule 16).
    KnowDead(usize),
    /// An opening engine learns that a replica that it fenced has confirmed no engine for T plus margin (rule 16).
    KnowIdle(usize),
    /// More than T plus margin passes (rule 16).
    TimePasses,
    /// A serving engine opens or reopens a session (rule 13).
    Connect(usize, usize),
    /// A connection is lost because of a network partition or a replica restart.
    Break(usize),
    /// A serving engine requests the ejection of an in-sync replica (rule 6).
    Eject(usize, usize),
    /// A serving engine requests that a connected replica be added to `R` (rule 8).
    StartRebuild(usize, usize),
    /// An engine copies the block to a rebuild target from a source replica (rule 10).
    Copy(usize, usize, usize),
    /// An engine requests that a fully copied rebuild target join `S` (rule 10).
    Join(usize, usize),
    /// An engine drops a rebuild target that no record lists as in sync.
    Drop(usize, usize),
    /// A host write begins (rule 2). Its data is sent once the write-intent bits are durable (rule 18).
    Write(usize),
    /// The write-intent bit becomes durable on a replica (rules 9 and 18).
    SetBit(usize, usize),
    /// A replica's disk applies its pending write. The engine is notified if the session is still open.
    Land(usize),
    /// An undrained write of an older session is applied (only when rule 13 is broken).
    GhostLands(usize),
    /// A replica forgets its epoch in a restart (only when rule 14 is broken).
    ForgetEpoch(usize),
    /// A write is acknowledged to the host (rules 1 and 6).
    Acknowledge(usize),
    /// The write-intent bit of a replica is cleared (rule 18).
    ClearBit(usize, usize),
    /// A host reads (rules 3, 10, 15, 16 and 18).
    Read(usize, usize),
    /// The in-sync replicas are resynchronized from one of them (rule 18).
    Resync(usize, usize),
    /// An engine crashes, or stops because it was fenced or superseded.
    Die(usize),
    /// An engine assumes that an update with an unknown outcome was committed (only when rule 7 is broken).
    AssumeCommitted(usize),
    /// An engine rereads the record and takes it as the outcome of its update (only when rule 7 is broken).
    Reread(usize),
}

impl Step {
    /// Calls `f` with every candidate step of a state. [`Mirror::step`] decides whether a step is enabled.
    pub(crate) fn each(state: &State, f: &mut impl FnMut(Step)) {
        f(Step::TimePasses);
        (0..QUEUE_MAX).filter(|slot| state.queue[*slot].is_some()).for_each(|slot| f(Step::LateUpdate(slot)));
        for replica in 0..REPLICAS {
            [Step::Break, Step::Land, Step::GhostLands, Step::ForgetEpoch]
                .into_iter()
                .for_each(|step| f(step(replica)));
        }
        for (engine, process) in state.engines.iter().enumerate() {
            match process.phase {
                Phase::Off => f(Step::Open(engine)),
                Phase::Raising | Phase::Deciding => {
                    [Step::Die, Step::Settle, Step::KnowDead].into_iter().for_each(|step| f(step(engine)));
                }
                Phase::Promoting => {
                    [Step::Die, Step::Decide, Step::KnowDead, Step::KnowIdle]
                        .into_iter()
                        .for_each(|step| f(step(engine)));
                    (0..REPLICAS).for_each(|replica| f(Step::Promote(engine, replica)));
                }
                Phase::Serving => Self::each_of_serving(engine, f),
            }
        }
    }

    fn each_of_serving(engine: usize, f: &mut impl FnMut(Step)) {
        let alone = [
            Step::Die,
            Step::Settle,
            Step::KnowDead,
            Step::Write,
            Step::Acknowledge,
            Step::AssumeCommitted,
            Step::Reread,
        ];
        let with_replica = [
            Step::Connect,
            Step::Eject,
            Step::StartRebuild,
            Step::Join,
            Step::Drop,
            Step::SetBit,
            Step::ClearBit,
            Step::Read,
            Step::Resync,
        ];
        alone.into_iter().for_each(|step| f(step(engine)));
        for replica in 0..REPLICAS {
            with_replica.into_iter().for_each(|step| f(step(engine, replica)));
            (0..REPLICAS).filter(|source| *source != replica).for_each(|source| f(Step::Copy(engine, replica, source)));
        }
    }
}

impl Mirror {
    /// Returns the state after a step, without normalizing it, or `None` if the step is not enabled.
    #[must_use]
    pub fn step(&self, state: &State, step: Step) -> Option<State> {
        if state.violation.is_some() {
            return None;
        }
        match step {
            Step::Open(e) => self.open(state, e),
            Step::Settle(e) => self.settle(state, e),
            Step::LateUpdate(slot) => self.late_update(state, slot),
            Step::Promote(e, r) => self.promote(state, e, r),
            Step::Decide(e) => self.decide(state, e),
            Step::KnowDead(e) => self.know_dead(state, e),
            Step::KnowIdle(e) => self.know_idle(state, e),
            Step::TimePasses => self.time_passes(state),
            Step::Connect(e, r) => self.connect(state, e, r),
            Step::Break(r) => self.break_connection(state, r),
            Step::Eject(e, r) => self.eject(state, e, r),
            Step::StartRebuild(e, r) => self.start_rebuild(state, e, r),
            Step::Copy(e, r, source) => self.copy(state, e, r, source),
            Step::Join(e, r) => self.join(state, e, r),
            Step::Drop(e, r) => self.drop_rebuild_target(state, e, r),
            Step::Write(e) => self.write(state, e),
            Step::SetBit(e, r) => self.set_bit(state, e, r),
            Step::Land(r) => self.land(state, r),
            Step::GhostLands(r) => self.ghost_lands(state, r),
            Step::ForgetEpoch(r) => self.forget_epoch(state, r),
            Step::Acknowledge(e) => self.acknowledge(state, e),
            Step::ClearBit(e, r) => self.clear_bit(state, e, r),
            Step::Read(e, r) => self.read(state, e, r),
            Step::Resync(e, r) => self.resync(state, e, r),
            Step::Die(e) => self.die(state, e),
            Step::AssumeCommitted(e) => self.assume_committed(state, e),
            Step::Reread(e) => self.reread(state, e),
        }
    }

    /// Applies a replica's pending write. Any open session belongs to the engine that sent the write, because another
    /// engine's session would have begun with a drain (rule 13).
    fn land(&self, state: &State, r: usize) -> Option<State> {
        let value = state.replicas[r].disk;
        if value == 0 {
            return None;
        }
        let mut next = *state;
        next.replicas[r].data = value;
        next.replicas[r].disk = 0;
        if let Some(e) = (0..ENGINES).find(|e| state.replicas[r].serves(*e)) {
            next.engines[e].done = next.engines[e].done.with(r);
            self.finish_job(&mut next, e);
        } else {
            self.saw(Seen::OrphanLanded);
        }
        Some(next)
    }

    fn ghost_lands(&self, state: &State, r: usize) -> Option<State> {
        let value = state.replicas[r].ghost;
        (value != 0).then(|| {
            let mut next = *state;
            next.replicas[r].data = value;
            next.replicas[r].ghost = 0;
            next
        })
    }

    fn forget_epoch(&self, state: &State, r: usize) -> Option<State> {
        let possible = self.broken(Bug::Rule14EpochForgotten) && state.replicas[r].promoted != 0;
        possible.then(|| {
            let mut next = *state;
            end_session(&mut next, r);
            next.replicas[r].promoted = 0;
            next
        })
    }

    /// A write that the disk has received stays pending, and may be applied until the next session drains it.
    fn break_connection(&self, state: &State, r: usize) -> Option<State> {
        (self.bounds.breaks && state.replicas[r].session != 0).then(|| {
            let mut next = *state;
            end_session(&mut next, r);
            next
        })
    }

    /// Advances time by T (rule 16): all earlier confirmations expire, and engines that were waiting for that may
    /// proceed. Having fenced one replica of the recorded `S` is enough, because the old engine's lease needs all of
    /// them.
    fn time_passes(&self, state: &State) -> Option<State> {
        let mut next = *state;
        for engine in &mut next.engines {
            engine.fresh = Set::EMPTY;
            let waits = match engine.phase {
                Phase::Promoting => !engine.promoted.and(engine.config.in_sync).is_empty(),
                Phase::Deciding | Phase::Serving => true,
                Phase::Off | Phase::Raising => false,
            };
            engine.waited |= waits;
        }
        (next != *state).then_some(next)
    }

    fn die(&self, state: &State, e: usize) -> Option<State> {
        (state.engines[e].phase != Phase::Off).then(|| {
            let mut next = *state;
            stop(&mut next, e);
            next
        })
    }

    /// Executes a compare-and-swap. Returns true if the record equals the requested one, as a result of this or an
    /// earlier attempt.
    pub(crate) fn compare_and_swap(&self, state: &mut State, request: crate::state::Request) -> bool {
        if state.record == request.next {
            return true;
        }
        if state.record.version != request.expect {
            return false;
        }
        let old = state.record;
        let new = request.next;
        let sets_changed = (old.in_sync, old.rebuilding) != (new.in_sync, new.rebuilding);
        let shrinks = new.in_sync.len() < old.in_sync.len();
        let below = new.in_sync.len() < self.bounds.members_min.into();
        let violation = if new.in_sync.is_empty() {
            Some(Violation::EmptyInSync)
        } else if shrinks && below {
            Some(Violation::BelowMinimum)
        } else if sets_changed && new.version.number <= old.version.number {
            Some(Violation::NumberStays)
        } else {
            None
        };
        state.record = new;
        state.violation = state.violation.or(violation);
        true
    }

    /// A request reaches the membership store, and its sender receives no response.
    fn late_update(&self, state: &State, slot: usize) -> Option<State> {
        let request = state.queue[slot].filter(|r| r.expect == state.record.version)?;
        let mut next = *state;
        next.queue[slot] = None;
        self.compare_and_swap(&mut next, request);
        let owner = request.next.version.owner;
        let alive =
            state.engines.iter().any(|e| e.instance == owner && e.pending.is_some_and(|p| p.next == request.next));
        self.saw(if alive { Seen::CommittedUnheard } else { Seen::CommittedAfterSenderWasGone });
        Some(next)
    }
}

/// Ends a replica's session. The replica may have confirmed its engine until now (rule 16).
pub(crate) fn end_session(state: &mut State, r: usize) {
    if let Some(e) = (0..ENGINES).find(|e| state.replicas[r].serves(*e)) {
        state.engines[e].fresh = state.engines[e].fresh.with(r);
    }
    state.replicas[r].session = 0;
}

/// Ends an engine's process. Its pending disk writes and queued membership updates remain.
pub(crate) fn stop(state: &mut State, e: usize) {
    state.engines[e] = crate::state::Engine::default();
    for replica in &mut state.replicas {
        if replica.serves(e) {
            replica.session = 0;
        }
    }
}
