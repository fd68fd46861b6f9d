//! Write tables never hide a difference between replicas, and each injected bug does.

use mirror_model::explore;
use mirror_model::write_table::{Bug, DIFFERENCES_ARE_DIRTY, NEVER_NARROWED, WriteTables};

fn violated(bug: Option<Bug>) -> Vec<&'static str> {
    let (states, violations) =
        explore(WriteTables { writes: 2, seals: 1, crashes: 2, bug }, Some(DIFFERENCES_ARE_DIRTY));
    println!("{bug:?}: {states} states: {violations:?}");
    violations.into_iter().map(|(property, _)| property).collect()
}

#[test]
#[ignore = "slow simulation"]
fn rule_36_write_tables_list_every_difference() {
    assert_eq!(violated(None), [NEVER_NARROWED]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_36_injected_bugs_are_found() {
    for bug in [
        Bug::SealedWhileDirty,
        Bug::TakeKeepsSeal,
        Bug::WriteWithoutNoteKeepsSeal,
        Bug::SealWithoutNotes,
        Bug::SequenceIgnored,
        Bug::SealIdIgnored,
        Bug::TableOutlivesData,
    ] {
        assert!(violated(Some(bug)).contains(&DIFFERENCES_ARE_DIRTY), "{bug:?} is not found");
    }
}
