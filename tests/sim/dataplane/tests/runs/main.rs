//! Simulated runs pass, and they detect faults that are injected into the engines' environment.
//!
//! Whole runs use the release build of the simulator, because an unoptimized engine is too slow.
#![allow(clippy::unwrap_used)]

mod injected;
mod sessions;

use std::path::Path;
use std::process::Command;

use dataplane_sim::{Outcome, Part, Setup};

/// Number of seeds within which an injected fault has to be detected.
const FOUND_WITHIN: u64 = 20;

/// Runs one seed, and returns whether it passed and what it printed.
fn run(seed: u64, arguments: &[&str]) -> (bool, String) {
    let simulator = Path::new(env!("CARGO_BIN_EXE_dataplane-sim")).with_file_name("../release/dataplane-sim");
    assert!(simulator.exists(), "{} is not built; run `make test TIER=simulation`", simulator.display());
    let output = Command::new(simulator).args(["--seeds", &seed.to_string()]).args(arguments).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.success() || text.contains("FAILED"), "seed {seed} crashed: {text}");
    (output.status.success(), text)
}

#[test]
fn a_seed_reproduces_the_interleaving_of_reactors() {
    let setup = Setup { reactors: 2..=4, ..Setup::new(1) };
    let outcome = dataplane_sim::run(&setup, Some(Part::LoneDisk)).unwrap();
    assert!(outcome.delayed_messages > 0, "{outcome:?}");
    assert_eq!(dataplane_sim::run(&setup, Some(Part::LoneDisk)), Ok(outcome));
}

#[test]
fn a_nearly_full_disk_drops_snapshots_and_fails_no_write() {
    let mut sum = Outcome::default();
    for seed in 0..4 {
        let outcome = dataplane_sim::run(&Setup::new(seed), Some(Part::FullDisk));
        sum += outcome.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
    assert!(sum.drops > 0 && sum.faults > 0, "{sum:?}");
}

#[test]
#[ignore = "needs a release build"]
fn nearly_full_disks_refuse_requests_and_crash_during_drops() {
    let mut counts = [0; 3];
    for seed in 0..40 {
        let (passed, text) = run(seed, &["--only", "full-disk"]);
        assert!(passed, "{text}");
        for (count, unit) in counts.iter_mut().zip([" drops,", " interrupted,", " refusals"]) {
            *count += text.split_once(unit).unwrap().0.rsplit(' ').next().unwrap().parse::<u64>().unwrap();
        }
    }
    assert!(counts.iter().all(|count| *count >= 5), "drops, interrupted drops and refusals: {counts:?}");
}

#[test]
#[ignore = "needs a release build"]
fn whole_engines_survive_what_fails_around_them() {
    for seed in 0..3 {
        let (passed, text) = run(seed, &["--reactors", "2-4"]);
        assert!(passed, "{text}");
        assert_eq!(run(seed, &["--reactors", "2-4"]).1, text, "seed {seed} is not reproducible");
        let count = |unit| text.split_once(unit).unwrap().0.rsplit(' ').next().unwrap().parse::<u64>().unwrap();
        assert!(count(" commands") > 1000 && count(" faults") > 0 && count(" openings") > 0, "{text}");
        assert!(count(" disk requests") > 100 && count(" delayed messages") > 100, "{text}");
    }
}

#[test]
#[ignore = "needs a release build"]
fn partial_block_writes_survive_a_power_cut_at_every_write() {
    let (passed, text) = run(0, &["--power-cuts"]);
    assert!(passed, "{text}");
    let cuts: u64 = text.split_once(" faults").unwrap().0.rsplit(' ').next().unwrap().parse().unwrap();
    assert!(cuts > 60, "{text}");
    let (passed, text) = run(0, &["--power-cuts", "--broken", "flush"]);
    assert!(!passed, "disks that ignore flushes were not detected: {text}");
}

/// The record is derived from the lvols after a crash in an expansion, and the engine then selects the smaller head.
#[test]
#[ignore = "needs a release build"]
fn a_head_that_an_interrupted_expansion_left_smaller_is_served() {
    let (passed, text) = run(928_999_205_644_803, &["--reactors", "1-4"]);
    assert!(passed, "{text}");
}

/// The record is derived from the lvols while the replica has several heads, and a rebuild begins.
#[test]
#[ignore = "needs a release build"]
fn a_guessed_head_does_not_become_the_fallback_snapshot() {
    for seed in [351_391_126_015_416, 351_391_126_015_591, 351_391_126_015_677] {
        let (passed, text) = run(seed, &["--only", "replicas"]);
        assert!(passed, "{text}");
    }
}

/// In the first seed, a restarted owner reports an outdated cached record. In the second, a power loss interrupts the
/// first write to an unreadable sector.
#[test]
#[ignore = "needs a release build"]
fn an_outdated_cache_and_an_interrupted_write_are_no_violations() {
    for seed in [397_641_918_128_766, 397_641_918_129_366] {
        let (passed, text) = run(seed, &["--reactors", "1-4"]);
        assert!(passed, "{text}");
    }
}

#[test]
#[ignore = "needs a release build"]
fn a_replica_beside_a_busy_neighbor_is_not_ejected() {
    for seed in 0..2 {
        let (passed, text) = run(seed, &["--only", "busy-disk"]);
        assert!(passed, "{text}");
    }
}

fn is_found(broken: &str) {
    let found = (0..FOUND_WITHIN).map(|seed| run(seed, &["--broken", broken])).find(|(passed, _)| !passed);
    let (_, text) = found.unwrap_or_else(|| panic!("{broken} is not found by any seed below {FOUND_WITHIN}"));
    println!("{broken}: {text}");
}

#[test]
#[ignore = "needs a release build"]
fn disks_that_lie_about_flushes_are_found() {
    is_found("flush");
}

#[test]
#[ignore = "needs a release build"]
fn disks_that_hide_their_cache_are_found() {
    is_found("cache");
}

#[test]
#[ignore = "needs a release build"]
fn replicas_that_do_not_tell_of_lost_power_are_found() {
    is_found("power");
}

#[test]
#[ignore = "needs a release build"]
fn replicas_that_overstate_their_idle_time_are_found() {
    is_found("idle");
}
