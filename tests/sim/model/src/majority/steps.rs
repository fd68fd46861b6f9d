//! The protocol of rule 33: what each step requires, and what it changes.
//!
//! *Invariant.* For every set that an engine has sent, the next commit is either in the record or on a majority of that
//! set. An opener that has fenced half of the newest set that it knows has therefore seen every commit.

use super::{Bug, Config, Engine, Majorities, Phase, State, Step};
use crate::check::require;
use crate::set::Set;

impl Majorities {
    /// Returns the state after a step, or `None` if the step is disabled.
    pub(super) fn step(self, before: &State, step: Step) -> Option<State> {
        let mut state = *before;
        let newest = usize::from(state.epoch);
        match step {
            Step::Raise => {
                let was_clean = state.clean;
                let phase = Phase::Opening { was_clean, fenced: Set::EMPTY, waited: Set::EMPTY };
                // An opener that was superseded can only fence, which its successor can do as well.
                if matches!(state.engines[newest].phase, Phase::Opening { .. }) {
                    state.engines[newest] = Engine::default();
                }
                state.epoch += 1;
                state.engines[newest + 1] = Engine { phase, epoch: state.epoch, ..Engine::default() };
            }
            Step::Fence(replica) => {
                let Phase::Opening { fenced, .. } = &mut state.engines[newest].phase else { return None };
                require(state.fences[replica] <= state.epoch)?;
                *fenced = fenced.with(replica);
                state.fences[replica] = state.epoch;
            }
            Step::TimePasses => {
                for engine in &mut state.engines {
                    match &mut engine.phase {
                        Phase::Opening { fenced, waited, .. } => *waited = *fenced,
                        Phase::Serving => engine.expired = engine.required().minus(before.unfenced(engine)),
                        Phase::Absent | Phase::Closing => {}
                    }
                }
            }
            Step::Decide => self.decide(&mut state)?,
            Step::Restore(replica) | Step::ForgetFence(replica) => {
                state.restores += 1;
                state.fences[replica] = if self.has(Bug::RestoredFenceTrusted) { 0 } else { state.epoch };
                if step == Step::Restore(replica) {
                    state.superblocks[replica] = Config::default();
                    state.stale = state.stale.with(replica);
                    state.rolled_back = state.rolled_back.with(replica);
                }
            }
            Step::Apply(index, entry) => {
                let update = state.engines[index].entry(entry);
                require(index == newest && !state.clean && state.record.number < update.number)?;
                state.record = update;
            }
            Step::ApplyClose(index) => {
                require(index == newest && state.engines[index].phase == Phase::Closing)?;
                state.clean = true;
            }
            Step::Reopen(index) => self.reopen(&mut state.engines[index])?,
            Step::Acknowledge(index)
            | Step::Eject(index, _)
            | Step::Join(index, _)
            | Step::Store(index, _)
            | Step::Commit(index)
            | Step::Settle(index)
            | Step::Close(index) => {
                let mut engine = state.engines[index];
                require(engine.phase == Phase::Serving)?;
                self.serve(&mut state, &mut engine, step)?;
                state.engines[index] = engine;
            }
        }
        Some(state)
    }

    fn serve(self, state: &mut State, engine: &mut Engine, step: Step) -> Option<()> {
        let latest = engine.latest();
        let admitting = state.admitting(engine);
        let has_caught_up = engine.recorded == engine.sent;
        // Only an ejection is written to the superblocks before the store has applied it.
        let is_ejecting = engine.committed < engine.sent && latest.in_sync.is_in(engine.entry(engine.sent - 1).in_sync);
        match step {
            Step::Acknowledge(_) => {
                require(engine.required().is_in(admitting))?;
                state.stale = state.stale.or(self.all().minus(engine.required()));
            }
            Step::Eject(_, remaining) => {
                require(remaining != latest.in_sync && remaining.len() >= self.min_in_sync)?;
                send(state, engine, remaining);
            }
            Step::Join(_, replica) => {
                require(has_caught_up && !latest.in_sync.has(replica) && latest.in_sync.is_in(admitting))?;
                require(state.unfenced(engine).has(replica))?;
                state.fences[replica] = engine.epoch;
                state.superblocks[replica] = latest;
                state.rolled_back = state.rolled_back.without(replica);
                // The replica is as current as its sources.
                let is_current = latest.in_sync.and(state.stale).is_empty();
                state.stale = if is_current { state.stale.without(replica) } else { state.stale.with(replica) };
                send(state, engine, latest.in_sync.with(replica));
            }
            Step::Store(_, replica) => {
                require(is_ejecting && latest.in_sync.and(admitting).has(replica))?;
                state.superblocks[replica] = latest;
            }
            Step::Commit(_) => {
                require(is_ejecting && !self.has(Bug::EjectionNeedsStore))?;
                let is_stored = latest.in_sync.iter().all(|replica| state.superblocks[replica] == latest);
                require(is_stored || self.has(Bug::CommittedWhenSent))?;
                let first = if self.has(Bug::EarlierSetsIgnored) { engine.sent - 1 } else { engine.committed };
                let tie = u32::from(self.has(Bug::HalfCommits));
                let mut replaced = (first..engine.sent).map(|index| engine.entry(index).in_sync);
                require(replaced.all(|set| 2 * latest.in_sync.and(set).len() + tie > set.len()))?;
                engine.committed = engine.sent;
            }
            Step::Settle(index) => {
                require(index == usize::from(state.epoch))?;
                engine.recorded = (state.record.number - engine.first_number).min(engine.sent);
                engine.committed = engine.committed.max(engine.recorded);
                engine.logged = engine.committed;
            }
            Step::Close(_) => {
                require(has_caught_up || (self.has(Bug::CloseBeforeCatchUp) && engine.committed == engine.sent))?;
                engine.phase = Phase::Closing;
            }
            _ => return None,
        }
        Some(())
    }

    /// Restarts an engine without the store. It continues its epoch and its log.
    fn reopen(self, engine: &mut Engine) -> Option<()> {
        let ignores_close = engine.phase == Phase::Closing && self.has(Bug::ReopenAfterClose);
        require(engine.phase == Phase::Serving || ignores_close)?;
        engine.phase = Phase::Serving;
        if self.has(Bug::LoggedAfterSending) {
            engine.log[usize::from(engine.committed) + 1..].fill(Set::EMPTY);
            engine.sent = engine.committed;
        } else {
            // A commit on the superblocks is logged only with the next update, and is repeated if there was none.
            engine.committed = engine.logged;
        }
        if self.has(Bug::ReopenWithNewEpoch) {
            engine.epoch = 1;
        }
        Some(())
    }

    fn decide(self, state: &mut State) -> Option<()> {
        let index = usize::from(state.epoch);
        let Phase::Opening { was_clean, fenced, waited } = state.engines[index].phase else { return None };
        let good = fenced.minus(state.rolled_back);
        let newest = if self.has(Bug::SuperblocksIgnored) { state.record } else { follow(state, good) };

        let counted = if self.has(Bug::RolledBackCounts) { fenced } else { good };
        let electorate = if self.has(Bug::RecordedSetCounts) { state.record.in_sync } else { newest.in_sync };
        let tie = u32::from(self.has(Bug::OpenNeedsMajority));
        let has_half = 2 * counted.and(electorate).len() >= electorate.len() + tie;
        require(was_clean || has_half || self.has(Bug::OneReplicaOpens))?;

        // The old engine's lease does not depend on a replica that it has ejected.
        let confirming = if self.has(Bug::LeaseWaitFromEjected) { state.record.in_sync } else { newest.in_sync };
        require(was_clean || newest.in_sync.is_in(fenced) || !waited.and(confirming).is_empty())?;

        let in_sync = good.and(newest.in_sync);
        require(in_sync.len() >= self.min_in_sync)?;
        // The number exceeds those in the remaining superblocks, so that no later opener follows one of them.
        state.record = Config { number: newest.number + 1, in_sync };
        state.clean = false;
        let engine = &mut state.engines[index];
        engine.phase = Phase::Serving;
        engine.first_number = state.record.number;
        engine.log[0] = in_sync;
        Some(())
    }
}

/// Logs an update together with the commits before it. The store may apply it from now on.
fn send(state: &mut State, engine: &mut Engine, in_sync: Set) {
    state.updates += 1;
    engine.logged = engine.committed;
    engine.sent += 1;
    engine.log[usize::from(engine.sent)] = in_sync;
}

/// Returns the newest configuration that can be reached from the record through the superblocks of `good` replicas.
fn follow(state: &State, good: Set) -> Config {
    let mut newest = state.record;
    loop {
        let found = newest.in_sync.and(good).iter().map(|replica| state.superblocks[replica]);
        match found.max_by_key(|config| config.number) {
            Some(config) if config.number > newest.number => newest = config,
            _ => return newest,
        }
    }
}
