//! Rule 36 holds in every state of its model, and each injected bug violates the property that it should.

use mirror_model::explore;
use mirror_model::resync::{Bug, NOT_SILENT, NOT_STALE, Resync};

const SMALL: Resync = Resync { writes: 1, faults: 2, bug: None };

#[test]
#[ignore = "slow simulation"]
fn rule_36_holds_with_crashes_power_cuts_and_rollbacks_during_the_resync() {
    let (states, violations) = explore(SMALL, None);
    println!("{SMALL:?}: {states} states");
    assert_eq!(violations, []);
}

#[test]
#[ignore = "slow simulation"]
fn rule_36_injected_bugs_are_found() {
    for (bug, property) in [
        (Bug::ReadUnrepaired, NOT_STALE),
        (Bug::ReadCleansRegion, NOT_STALE),
        (Bug::WriteCleansRegion, NOT_STALE),
        (Bug::RepairUnlocked, NOT_STALE),
        (Bug::ReconnectedSource, NOT_STALE),
        (Bug::ProgressKept, NOT_STALE),
        (Bug::ClearedUnflushed, NOT_SILENT),
    ] {
        let (states, violations) = explore(Resync { bug: Some(bug), ..SMALL }, Some(property));
        assert!(violations.iter().any(|(found, _)| *found == property), "{bug:?} is not found in {states} states");
    }
}
