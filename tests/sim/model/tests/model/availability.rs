//! Rules 33 and 34 hold in every state of their models, and each injected bug violates the property that it should.

use std::fmt::Debug;
use std::hash::Hash;

use mirror_model::explore;
use mirror_model::faulty_side::{self, FAULTY_SIDE_LEAVES, FaultySide, SETTLES, SLOW_ONLY_BY_COMPARISON};
use mirror_model::majority::{Bug, FAILS_OVER, KEEPS_SERVING, Majorities, NO_LOSS, NO_STALE_READ};

const THREE: Majorities =
    Majorities { replicas: 3, in_sync: 3, min_in_sync: 1, updates: 2, takeovers: 1, restores: 0, bug: None };
const REBUILDING: Majorities = Majorities { in_sync: 2, ..THREE };
const RESTORED: Majorities = Majorities { updates: 1, restores: 1, ..THREE };
const FIVE: Majorities = Majorities { replicas: 5, in_sync: 5, ..THREE };

const MOVABLE: FaultySide = FaultySide { faults: 4, is_movable: true, bug: None };
const PINNED: FaultySide = FaultySide { is_movable: false, ..MOVABLE };

/// Requires that a model violates `property`, or nothing if it is `None`.
fn check<M>(model: M, property: Option<&'static str>)
where
    M: stateright::Model<State: Hash + Send + Sync + Clone + PartialEq, Action: Debug + Clone + PartialEq>,
    M: Debug + Copy + Send + Sync + 'static,
{
    let (states, mut violations) = explore(model, property);
    violations.retain(|(violated, _)| property.is_none_or(|sought| sought == *violated));
    println!("{model:?}: {states} states, {violations:?}");
    assert_eq!(violations.first().map(|(violated, _)| *violated), property, "{model:?}");
}

#[test]
#[ignore = "slow simulation"]
fn rule_33_holds() {
    for model in [THREE, REBUILDING, RESTORED, Majorities { min_in_sync: 2, ..THREE }] {
        check(model, None);
    }
}

#[test]
#[ignore = "needs minutes of model checking"]
fn rule_33_holds_with_more_replicas_updates_and_takeovers() {
    let joining_fourth = Majorities { replicas: 4, updates: 3, ..THREE };
    for model in [FIVE, joining_fourth, Majorities { takeovers: 2, ..THREE }, Majorities { restores: 1, ..THREE }] {
        check(model, None);
    }
    // This bug needs two ejections in a row, and therefore more than three replicas.
    check(Majorities { bug: Some(Bug::RecordedSetCounts), ..FIVE }, Some(NO_LOSS));
}

#[test]
#[ignore = "slow simulation"]
fn rule_33_injected_bugs_are_found() {
    for (bug, model, property) in [
        (Bug::CommittedWhenSent, THREE, NO_LOSS),
        (Bug::HalfCommits, THREE, NO_LOSS),
        (Bug::EarlierSetsIgnored, REBUILDING, NO_LOSS),
        (Bug::ReadsFromLeaving, THREE, NO_STALE_READ),
        (Bug::CloseBeforeCatchUp, THREE, NO_LOSS),
        (Bug::LoggedAfterSending, THREE, NO_LOSS),
        (Bug::ReopenAfterClose, THREE, NO_LOSS),
        (Bug::ReopenWithNewEpoch, THREE, NO_LOSS),
        (Bug::OneReplicaOpens, THREE, NO_LOSS),
        (Bug::SuperblocksIgnored, THREE, NO_LOSS),
        (Bug::RolledBackCounts, RESTORED, NO_LOSS),
        (Bug::LeaseWaitFromEjected, THREE, NO_STALE_READ),
        (Bug::RestoredFenceTrusted, RESTORED, NO_LOSS),
        (Bug::EjectionNeedsStore, THREE, KEEPS_SERVING),
        (Bug::OpenNeedsMajority, THREE, FAILS_OVER),
    ] {
        check(Majorities { bug: Some(bug), ..model }, Some(property));
    }
}

#[test]
#[ignore = "slow simulation"]
fn rule_34_holds() {
    for model in [MOVABLE, PINNED] {
        check(model, None);
    }
}

#[test]
#[ignore = "slow simulation"]
fn rule_34_injected_bugs_are_found() {
    use faulty_side::Bug;
    for (bug, model, property) in [
        (Bug::EjectsWithoutAsking, MOVABLE, FAULTY_SIDE_LEAVES),
        (Bug::OldReportsCount, MOVABLE, FAULTY_SIDE_LEAVES),
        (Bug::EjectsWhileIdle, PINNED, FAULTY_SIDE_LEAVES),
        (Bug::OwnNodeCounts, MOVABLE, FAULTY_SIDE_LEAVES),
        (Bug::WaitsForDeadNodes, MOVABLE, SETTLES),
        (Bug::AbsoluteSlowness, MOVABLE, SLOW_ONLY_BY_COMPARISON),
        (Bug::SlowReplicaRejoins, MOVABLE, SETTLES),
    ] {
        check(FaultySide { bug: Some(bug), ..model }, Some(property));
    }
}
