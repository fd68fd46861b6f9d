//! Verifies the crash tests: each injected bug is detected at some crash point of some operation sequence.

use lvol_core::injected::{Bug, plant};
use lvol_core::testing::crash::{Setup, setup};
use lvol_core::testing::program::Workload;
use lvol_core::testing::{Kind, Op, Shape};

use crate::crash::cut;
use crate::support::with_program;

/// Maximum number of operation sequences tried per bug.
const PROGRAMS: u64 = 120;

struct Injected;

impl Injected {
    fn new(bug: Bug) -> Self {
        plant(Some(bug));
        Self
    }
}

impl Drop for Injected {
    fn drop(&mut self) {
        plant(None);
    }
}

/// The first program that shows the bug, and how. One in `every` crash points is tested.
fn found(bug: Bug, draw: fn(u64) -> (Setup, Vec<Op>), every: u64) -> Option<(u64, String)> {
    let _injected = Injected::new(bug);
    (0..PROGRAMS).find_map(|seed| {
        let (setup, program) = draw(seed);
        let quick = std::panic::catch_unwind(|| cut(seed, &setup, &program, every));
        match quick {
            Ok(Ok(_)) => None,
            Ok(Err(error)) => Some((seed, error)),
            Err(_) => Some((seed, "a panic".to_owned())),
        }
    })
}

fn assert_all_found(bugs: &[Bug], draw: fn(u64) -> (Setup, Vec<Op>), every: u64) {
    let mut missed = Vec::new();
    for &bug in bugs {
        match found(bug, draw, every) {
            Some((seed, error)) => println!("{bug:?}: program {seed}: {error}"),
            None => missed.push(bug),
        }
    }
    assert!(missed.is_empty(), "not found: {missed:?}");
}

/// A program on small lvols, whose operations often meet in one cluster and whose content is quickly compared.
fn small_lvols(seed: u64) -> (Setup, Vec<Op>) {
    let mut setup = setup(seed);
    setup.layout.shape.clusters = 3;
    with_program(seed, setup)
}

#[test]
#[ignore = "slow simulation"]
fn every_injected_bug_is_found() {
    let bugs = Vec::from_iter(Bug::ALL.into_iter().filter(|bug| *bug != Bug::LeakPages));
    assert_all_found(&bugs, small_lvols, 5);
}

/// Every load computes the used pages, so a leak of pages leaves no trace at a crash point.
#[test]
fn leaked_pages_are_found_by_the_comparison_with_a_load() {
    let _injected = Injected::new(Bug::LeakPages);
    let is_found = |seed| {
        let (setup, program) = small_lvols(seed);
        crate::reload::run(seed, &setup, &program).is_err_and(|error| error.contains("free_md_pages"))
    };
    assert!((0..10).any(is_found));
}

/// A short program of writes, flushes and checkpoints. The window of a bug in a checkpoint is a single write, which
/// samples of long programs rarely hit.
fn writes_and_checkpoints(seed: u64) -> (Setup, Vec<Op>) {
    let mut setup = setup(seed);
    setup.layout.shape = Shape { ops: 120, beside: 0, clusters: 2, workload: Workload::Mixed };
    let (setup, long) = with_program(seed, setup);
    let mut program = vec![long[0].clone()];
    let io = long.into_iter().filter(|op| matches!(op.kind, Kind::WriteSubclusters | Kind::Flush));
    for (index, op) in io.take(12).enumerate() {
        program.push(op);
        if index % 3 == 0 {
            program.push(Op { kind: Kind::Maintain, vol: 0, place: 0, len: 1, beside: Vec::new() });
        }
    }
    (setup, program)
}

#[test]
#[ignore = "slow simulation"]
fn every_injected_bug_of_the_journal_is_found() {
    assert_all_found(&Bug::OF_JOURNAL, writes_and_checkpoints, 1);
}

#[test]
#[ignore = "slow simulation"]
fn every_injected_bug_of_the_metadata_copies_is_found() {
    assert_all_found(
        &[Bug::BothCopiesAtOnce, Bug::NoSecondCopy, Bug::AtomicJournalPage, Bug::NoMetadataGrowth],
        writes_and_checkpoints,
        1,
    );
}
