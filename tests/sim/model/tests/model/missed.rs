//! A rebuild skips only equal blocks in every state of its model, and each injected bug violates that.

use mirror_model::explore;
use mirror_model::missed::{Bug, MissedBlocks};

#[test]
#[ignore = "slow simulation"]
fn rule_36_a_rebuild_skips_only_equal_blocks() {
    assert_eq!(explore(MissedBlocks(None), None).1, []);
}

#[test]
#[ignore = "slow simulation"]
fn rule_36_injected_rebuild_bugs_are_found() {
    for bug in [
        Bug::InFlightNotMissed,
        Bug::DirtyNotMissed,
        Bug::ContinuityIgnored,
        Bug::SourceTrusted,
        Bug::HoleDespiteWrite,
        Bug::HoleOfSourceSuffices,
    ] {
        let (states, violations) = explore(MissedBlocks(Some(bug)), None);
        assert!(!violations.is_empty(), "{bug:?} is not found in {states} states");
    }
}
