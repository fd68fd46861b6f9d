//! Runs the checker and reports its results. Counterexamples use the replica names of their initial state.
//!
//! *Failures.* A violated property is reported with the shortest trace that the search found. The states of that trace
//! are in normal form, where replicas may be renamed at each step, so [`format_trace`] replays it without renaming.

use std::fmt::Write as _;
use std::hash::Hash;

use stateright::{Checker, HasDiscoveries, Model};

use crate::model::{Mirror, Seen};
use crate::state::State;
use crate::steps::Step;

/// Result of a check.
#[derive(Debug)]
pub struct Report {
    /// Number of distinct states in normal form.
    pub states: usize,
    /// Number of transitions between them.
    pub steps: usize,
    /// Maximum distance of any state from the initial state.
    pub depth: usize,
    /// Violated properties, each with its counterexample trace.
    pub violations: Vec<(&'static str, String)>,
    /// [`Seen`] events that never occurred.
    pub unseen: Vec<Seen>,
}

/// Explores every state within the model's bounds, stopping at the first violation.
#[must_use]
pub fn check(model: Mirror) -> Report {
    let coverage = model.coverage.clone();
    let teller = model.clone();
    let checker = model.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    let tell = |(name, path): (&'static str, stateright::Path<State, Step>)| {
        let states: Vec<State> = path.into_states();
        (name, format_trace(&teller, &states))
    };
    Report {
        states: checker.unique_state_count(),
        steps: checker.state_count(),
        depth: checker.max_depth(),
        violations: checker.discoveries().into_iter().map(tell).collect(),
        unseen: coverage.unseen(),
    }
}

/// Explores every state of a model without a normal form, stopping when `sought` is violated, or at the first violation
/// if it is `None`. Returns the number of states, and each violated property with the steps that lead to it.
#[must_use]
pub fn explore<M>(model: M, sought: Option<&'static str>) -> (usize, Vec<(&'static str, Vec<M::Action>)>)
where
    M: Model<State: Hash + Send + Sync + Clone + PartialEq, Action: Clone + PartialEq> + Send + Sync + 'static,
{
    let end = sought.map_or(HasDiscoveries::AnyFailures, |property| HasDiscoveries::AnyOf([property].into()));
    let checker = model.checker().finish_when(end).spawn_bfs().join();
    let violations = checker.discoveries().into_iter().map(|(name, path)| (name, path.into_actions()));
    (checker.unique_state_count(), violations.collect())
}

/// Disables a step unless its condition holds.
pub(crate) fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

/// Formats a trace of states in normal form, using stable replica names.
#[must_use]
pub fn format_trace(model: &Mirror, states: &[State]) -> String {
    let mut state = model.first();
    let mut told = format!("      {}\n", describe(&state));
    for wanted in states.iter().skip(1) {
        let mut found = None;
        Step::each(&state, &mut |step| {
            if found.is_none() {
                found = model.step(&state, step).filter(|next| next.normal() == *wanted).map(|next| (step, next));
            }
        });
        let Some((step, next)) = found else {
            let _ = writeln!(told, "the way cannot be walked again");
            return told;
        };
        state = next;
        let _ = writeln!(told, "{step:?}\n      {}", describe(&state));
    }
    if let Some(violation) = state.violation {
        let _ = writeln!(told, "violated: {violation:?}");
    }
    told
}

fn describe(state: &State) -> String {
    let mut text = format!(
        "record g{} e{} k{} S{:?} R{:?}",
        state.record.version.epoch,
        state.record.version.owner,
        state.record.version.number,
        state.record.in_sync,
        state.record.rebuilding
    );
    let _ = write!(
        text,
        " queue {} acknowledged {} floor {}",
        state.queue.iter().flatten().count(),
        state.acknowledged,
        state.floor
    );
    for (name, replica) in ["A", "B", "C"].into_iter().zip(&state.replicas) {
        let _ = write!(
            text,
            " | {name}={} disk {} g{} session {}{}",
            replica.data,
            replica.disk,
            replica.promoted,
            replica.session,
            if replica.bit { " bit" } else { "" }
        );
    }
    for (index, engine) in state.engines.iter().enumerate().filter(|(_, e)| e.instance != 0) {
        let _ = write!(
            text,
            "\n      engine {index}: e{} {:?} g{} k{} S{:?} R{:?} {:?} need {:?} done {:?} fresh {:?}",
            engine.instance,
            engine.phase,
            engine.config.version.epoch,
            engine.config.version.number,
            engine.config.in_sync,
            engine.config.rebuilding,
            engine.job,
            engine.need,
            engine.done,
            engine.fresh
        );
        if let Some(pending) = engine.pending {
            let _ =
                write!(text, " wants {:?} S{:?} R{:?}", pending.reason, pending.next.in_sync, pending.next.rebuilding);
        }
    }
    text
}
