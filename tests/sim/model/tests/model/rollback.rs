//! Rule 24 holds in every state of its model, and each injected bug violates the property that it should.

use mirror_model::explore;
use mirror_model::rollback::{Bug, NO_FALSE_ALARM, NOT_SERVED, NOT_SILENT, Rollbacks};

const SMALL: Rollbacks = Rollbacks { writes: 1, checkpoints: 1, opens: 1, bug: None };

fn holds(model: Rollbacks) {
    let (states, violations) = explore(model, None);
    println!("{model:?}: {states} states");
    assert_eq!(violations, []);
}

#[test]
#[ignore = "slow simulation"]
fn rule_24_holds_with_restored_images() {
    holds(SMALL);
}

#[test]
#[ignore = "needs minutes of model checking"]
fn rule_24_holds_with_two_writes_and_two_checkpoints() {
    holds(Rollbacks { writes: 2, checkpoints: 2, ..SMALL });
}

#[test]
#[ignore = "slow simulation"]
fn rule_24_injected_bugs_are_found() {
    let expected: [(Bug, &[&str]); 10] = [
        (Bug::ConfirmedWhenSent, &[NO_FALSE_ALARM]),
        (Bug::PeerAheadIsEvidence, &[NO_FALSE_ALARM]),
        (Bug::CleanOpenUnchecked, &[NOT_SERVED, NOT_SILENT]),
        (Bug::CloseWithoutCheckpoint, &[NOT_SERVED, NOT_SILENT]),
        (Bug::PeersIgnored, &[NOT_SILENT]),
        (Bug::ClearedBeforeSpreading, &[NOT_SILENT]),
        (Bug::SpreadingWithoutAdvance, &[NOT_SILENT]),
        (Bug::ReconnectUnchecked, &[NOT_SERVED, NOT_SILENT]),
        (Bug::ReconnectWithoutResync, &[NOT_SILENT]),
        (Bug::JoinWithoutCheckpoint, &[NOT_SERVED, NOT_SILENT]),
    ];
    for (bug, properties) in expected {
        let (states, violations) = explore(Rollbacks { bug: Some(bug), ..SMALL }, None);
        assert!(!violations.is_empty(), "{bug:?} is not found in {states} states");
        assert!(violations.iter().all(|(property, _)| properties.contains(property)), "{bug:?}: {violations:?}");
    }
}
