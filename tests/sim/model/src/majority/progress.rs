//! The progress properties of rule 33. Each continues a state with a fixed sequence of steps in which only healthy
//! replicas take part, and requires that the sequence ends with an acknowledgement.

use super::{Engine, Majorities, State, Step};
use crate::set::Set;

impl Majorities {
    /// Checks [`super::KEEPS_SERVING`]. The sequence contains no step of the store.
    pub(super) fn keeps_serving(self, state: &State) -> bool {
        let index = usize::from(state.epoch);
        let restarted = self.step(state, Step::Reopen(index));
        [Some(*state), restarted].iter().flatten().all(|state| {
            let Some(engine) = state.owner() else { return true };
            // An update that was sent cannot be withdrawn, so the majority must be one of every set in question.
            let is_majority = |healthy: &Set| engine.unsettled().all(|set| 2 * healthy.and(set).len() > set.len());
            self.healthy_sets(state, engine).filter(is_majority).all(|healthy| {
                let stores = healthy.iter().map(|replica| Step::Store(index, replica));
                let steps = [Step::Eject(index, healthy)].into_iter().chain(stores).chain([Step::Commit(index)]);
                self.acknowledges(state, steps, healthy)
            })
        })
    }

    /// Checks [`super::FAILS_OVER`] for an owner that has no update in progress.
    pub(super) fn fails_over(self, state: &State) -> bool {
        let Some(engine) = state.owner().filter(|engine| engine.committed == engine.sent) else { return true };
        let is_half = |healthy: &Set| 2 * healthy.len() >= engine.latest().in_sync.len();
        // An opener starts from the record, and cannot find a replica whose join the store never applied.
        let is_recorded = |healthy: &Set| !healthy.and(state.record.in_sync).is_empty();
        self.healthy_sets(state, engine).filter(is_half).filter(is_recorded).all(|healthy| {
            let steps = [Step::Raise].into_iter().chain(healthy.iter().map(Step::Fence));
            self.acknowledges(state, steps.chain([Step::TimePasses, Step::Decide]), healthy)
        })
    }

    fn healthy_sets(self, state: &State, engine: &Engine) -> impl Iterator<Item = Set> {
        let usable = engine.latest().in_sync.minus(state.rolled_back);
        usable.subsets().filter(move |healthy| healthy.len() >= self.min_in_sync)
    }

    /// Takes those of the steps that are enabled. Returns whether the owner then needs only `healthy` for a write.
    fn acknowledges(self, state: &State, steps: impl Iterator<Item = Step>, healthy: Set) -> bool {
        let end = steps.fold(*state, |state, step| self.step(&state, step).unwrap_or(state));
        end.owner().is_some_and(|engine| engine.required().is_in(healthy))
            && self.step(&end, Step::Acknowledge(usize::from(end.epoch))).is_some()
    }
}
