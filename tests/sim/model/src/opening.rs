//! Opening a volume, and settling an engine's membership updates (rules 7, 13, 15, 16).

use crate::bug::Bug;
use crate::model::{Mirror, Seen};
use crate::set::Set;
use crate::state::{Engine, Job, Pending, Phase, QUEUE_MAX, Reason, Record, Request, State};
use crate::steps::{end_session, stop};

impl Mirror {
    /// Reads the record and requests the next epoch.
    pub(crate) fn open(&self, state: &State, e: usize) -> Option<State> {
        if state.engines[e].phase != Phase::Off || state.instances >= self.bounds.instances {
            return None;
        }
        let mut next = *state;
        next.instances += 1;
        next.engines[e] = Engine { instance: next.instances, ..Engine::default() };
        self.raise(&mut next, e, state.record).then_some(next)
    }

    /// Rule 15: the update to `g+1` precedes any fencing.
    fn raise(&self, state: &mut State, e: usize, base: Record) -> bool {
        let engine = &mut state.engines[e];
        engine.phase = Phase::Raising;
        engine.config = base;
        engine.previous_owner = base.version.owner;
        engine.bits_read = Set::EMPTY;
        let mut next = base;
        next.version.epoch += 1;
        next.version.owner = engine.instance;
        if self.broken(Bug::Rule15BitsBeforePromote) {
            for r in base.in_sync.iter().filter(|r| state.replicas[*r].bit) {
                state.engines[e].bits_read = state.engines[e].bits_read.with(r);
            }
        }
        self.send_update(state, e, Reason::Raise, next)
    }

    /// Sends a membership update. Returns false if the model's request queue is full.
    pub(crate) fn send_update(&self, state: &mut State, e: usize, reason: Reason, next: Record) -> bool {
        let request = Request { expect: state.engines[e].config.version, next };
        state.engines[e].pending = Some(Pending { reason, next });
        if state.queue.contains(&Some(request)) {
            return true;
        }
        let alive = |slot: &Option<Request>| slot.is_some_and(|r| r.expect >= state.record.version);
        match (0..QUEUE_MAX).find(|slot| !alive(&state.queue[*slot])) {
            Some(slot) => {
                state.queue[slot] = Some(request);
                true
            }
            None => false,
        }
    }

    /// Executes the pending update, unless that has already happened, and returns the result to the engine. A rejection
    /// that shows another owner stops the engine. An engine that has not yet raised the epoch retries on top of the old
    /// engine's last change (rule 15).
    pub(crate) fn settle(&self, state: &State, e: usize) -> Option<State> {
        let engine = &state.engines[e];
        let pending = engine.pending?;
        let request = Request { expect: engine.config.version, next: pending.next };
        let mut next = *state;
        if self.compare_and_swap(&mut next, request) {
            self.committed(&mut next, e);
            return Some(next);
        }
        let current = state.record;
        let same_owner = current.version.owner == engine.config.version.owner;
        if pending.reason == Reason::Raise && same_owner {
            self.saw(Seen::RaisedAgain);
            return self.raise(&mut next, e, current).then_some(next);
        }
        self.saw(Seen::Superseded);
        stop(&mut next, e);
        Some(next)
    }

    /// Applies a committed update at the engine. The update has no effect there before this point.
    fn committed(&self, state: &mut State, e: usize) {
        let engine = &mut state.engines[e];
        let Some(pending) = engine.pending.take() else { return };
        let gone = engine.config.in_sync.minus(pending.next.in_sync);
        engine.config = pending.next;
        match pending.reason {
            Reason::Raise => engine.phase = Phase::Promoting,
            Reason::Decide => {
                self.saw(Seen::OpenedWithoutAll);
                self.serve(state, e);
            }
            Reason::Leave => {
                self.saw(Seen::Left);
                for r in gone.iter() {
                    self.forget_leg(state, e, r);
                }
            }
            Reason::Start => {}
            Reason::Join => {
                self.saw(Seen::Joined);
                engine.copied = engine.copied.minus(engine.config.in_sync);
            }
        }
        self.send(state, e);
        self.finish_job(state, e);
    }

    /// Rule 13: the older session is ended and drained, and the epoch is durable, before the new session is granted.
    pub(crate) fn open_session(&self, state: &mut State, e: usize, r: usize) {
        end_session(state, r);
        let replica = &mut state.replicas[r];
        if self.broken(Bug::Rule13NoDrain) && replica.disk != 0 {
            replica.ghost = replica.disk;
        }
        replica.disk = 0;
        replica.promoted = state.engines[e].config.version.epoch;
        replica.session = u8::try_from(e + 1).unwrap_or(0);
        state.engines[e].fresh = state.engines[e].fresh.without(r);
    }

    pub(crate) fn promote(&self, state: &State, e: usize, r: usize) -> Option<State> {
        let engine = &state.engines[e];
        let wanted = engine.config.in_sync.or(engine.config.rebuilding).minus(engine.promoted);
        let admitted = state.replicas[r].promoted < engine.config.version.epoch;
        if engine.phase != Phase::Promoting || !wanted.has(r) || !admitted {
            return None;
        }
        let mut next = *state;
        self.open_session(&mut next, e, r);
        let engine = &mut next.engines[e];
        engine.promoted = engine.promoted.with(r);
        // Rule 15: the bit is read after fencing, when the old engine can no longer set it.
        if next.replicas[r].bit && !self.broken(Bug::Rule15BitsBeforePromote) {
            engine.bits_read = engine.bits_read.with(r);
        }
        Some(next)
    }

    /// Rule 16: if no other engine is running, none can hold a lease.
    pub(crate) fn know_dead(&self, state: &State, e: usize) -> Option<State> {
        let engine = &state.engines[e];
        if !matches!(engine.phase, Phase::Promoting | Phase::Deciding | Phase::Serving) || engine.waited {
            return None;
        }
        let dead = if self.broken(Bug::Rule16LastOwnerDead) {
            state.engines.iter().all(|other| other.instance != engine.previous_owner)
        } else {
            state.engines.iter().all(|other| other.instance == engine.instance || other.phase == Phase::Off)
        };
        dead.then(|| {
            let mut next = *state;
            next.engines[e].waited = true;
            next
        })
    }

    /// Rule 16: every lease needs every in-sync replica, so none is valid if a fenced one has been idle for T. A silent
    /// connection is modeled as a broken one. The opener is stricter, and requires this of all replicas that it fenced.
    pub(crate) fn know_idle(&self, state: &State, e: usize) -> Option<State> {
        let engine = &state.engines[e];
        let fenced = if self.broken(Bug::Rule16IdleRebuildTarget) {
            engine.promoted
        } else {
            engine.promoted.and(engine.config.in_sync)
        };
        let counts =
            |other: &&Engine| other.instance == engine.previous_owner || !self.broken(Bug::Rule16IdleForLastOwner);
        // The normal form forgets confirmations that no lease needs. Ignoring them only enables this step more often.
        let confirmations = state.engines.iter().filter(counts).map(|other| other.fresh.and(other.required()));
        let idle = confirmations.fold(fenced, Set::minus);
        (engine.phase == Phase::Promoting && !engine.waited && !idle.is_empty()).then(|| {
            let mut next = *state;
            next.engines[e].waited = true;
            next
        })
    }

    /// Rule 15: a membership update removes the replicas that were not fenced from `S`. Rule 16: this update is sent
    /// only when no older engine can still hold a lease, because the next opener may then fence all of the smaller `S`
    /// and start immediately.
    pub(crate) fn decide(&self, state: &State, e: usize) -> Option<State> {
        let engine = &state.engines[e];
        if engine.phase != Phase::Promoting {
            return None;
        }
        let members = engine.config.in_sync;
        let counted =
            if self.broken(Bug::Rule15OpenTakesRebuilding) { engine.promoted } else { engine.promoted.and(members) };
        let needed = u32::from(self.bounds.members_min.max(1)).min(members.len());
        if counted.len() < needed {
            return None;
        }
        let all = counted == members || self.broken(Bug::Rule15OpenKeepsUnpromoted);
        let waits_here = ![Bug::Rule16WaitAfterUpdate, Bug::Rule16NoWait].into_iter().any(|b| self.broken(b));
        if !all && waits_here && !engine.waited {
            return None;
        }
        let mut next = *state;
        next.engines[e].waited |= all || !self.broken(Bug::Rule16WaitAfterUpdate);
        if all {
            self.saw(Seen::OpenedWithAll);
            self.serve(&mut next, e);
            return Some(next);
        }
        if engine.config.version.number >= self.bounds.number {
            return None;
        }
        let mut record = engine.config;
        record.in_sync = counted;
        record.rebuilding = record.rebuilding.minus(counted);
        record.version.number = self.next_number(record.version.number);
        next.engines[e].phase = Phase::Deciding;
        self.send_update(&mut next, e, Reason::Decide, record).then_some(next)
    }

    /// Starts serving host I/O.
    fn serve(&self, state: &mut State, e: usize) {
        let bits = self.bounds.bits;
        let engine = &mut state.engines[e];
        let members = engine.config.in_sync.and(engine.promoted);
        // Rule 18: a region may differ if its bit is set on an in-sync replica. Without bits, every region may differ.
        let differ = !bits || !engine.bits_read.and(members).is_empty();
        engine.inherited = members.len() > 1 && differ && self.bug != Some(Bug::Rule18ReadInherited);
        engine.phase = Phase::Serving;
        engine.legs = members.or(engine.config.rebuilding.and(engine.promoted));
        engine.promoted = Set::EMPTY;
        engine.bits_read = Set::EMPTY;
        engine.previous_owner = 0;
        engine.job = Job::None;
    }

    /// Returns the next configuration number (rule 8).
    pub(crate) fn next_number(&self, number: u8) -> u8 {
        if self.broken(Bug::Rule08SameNumber) { number } else { number + 1 }
    }

    pub(crate) fn assume_committed(&self, state: &State, e: usize) -> Option<State> {
        let serving = state.engines[e].phase == Phase::Serving && state.engines[e].pending.is_some();
        (serving && self.broken(Bug::Rule07AssumeCommitted)).then(|| {
            let mut next = *state;
            self.committed(&mut next, e);
            next
        })
    }

    pub(crate) fn reread(&self, state: &State, e: usize) -> Option<State> {
        let engine = &state.engines[e];
        let unchanged = state.record == engine.config;
        let open = engine.phase == Phase::Serving && engine.pending.is_some();
        (open && unchanged && self.broken(Bug::Rule07RereadProves)).then(|| {
            let mut next = *state;
            next.engines[e].pending = None;
            self.finish_job(&mut next, e);
            next
        })
    }
}
