//! Verifies the crash tests: each injected bug is detected at some crash point of some operation sequence.

use lvol_core::injected::{Bug, plant};
use lvol_core::testing::crash::{Setup, journaled_setup, setup};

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

/// The first program that shows the bug, and how.
fn found(bug: Bug, setup_of: fn(u64) -> Setup) -> Option<(u64, String)> {
    let _injected = Injected::new(bug);
    (0..PROGRAMS).find_map(|seed| {
        let (setup, program) = with_program(seed, setup_of(seed));
        let quick = std::panic::catch_unwind(|| cut(seed, &setup, &program, 5));
        match quick {
            Ok(Ok(_)) => None,
            Ok(Err(error)) => Some((seed, error)),
            Err(_) => Some((seed, "a panic".to_owned())),
        }
    })
}

#[test]
fn every_injected_bug_is_found() {
    assert_all_found(&Bug::ALL, setup);
}

#[test]
fn every_injected_bug_of_the_journal_is_found() {
    assert_all_found(&Bug::OF_JOURNAL, journaled_setup);
}

fn assert_all_found(bugs: &[Bug], setup_of: fn(u64) -> Setup) {
    let mut missed = Vec::new();
    for &bug in bugs {
        match found(bug, setup_of) {
            Some((seed, error)) => println!("{bug:?}: program {seed}: {error}"),
            None => missed.push(bug),
        }
    }
    assert!(missed.is_empty(), "not found: {missed:?}");
}
