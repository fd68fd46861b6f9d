//! Every injected bug must be detected within 20 000 seeds. A simulator that cannot fail proves nothing.

use mirror_core::InjectedBug;
use mirror_sim::{Fault, FaultKind, Focus, ModelBug, Restore, Scenario, Shutdown, find_by_invariants, run, shrink};

const SEEDS: u64 = 20_000;

/// Seeds that last revealed the rarer bugs. They are tried first, which saves minutes. An outdated entry only makes its
/// test slower; `--nocapture` prints the new seed.
const KNOWN_SEEDS: &[(&str, u64)] = &[
    ("AcceptedOutsideDirtyRegion", 69),
    ("OutdatedChecksumIsLost", 128),
    ("Rule01AnySource", 202),
    ("Rule01HostsStay", 208),
    ("Rule08StampsByNumber", 405),
    ("Rule09DirtyNotStamped", 235),
    ("Rule09JoinWithoutStamps", 453),
    ("Rule09RevertKeepsStamps", 92),
    ("Rule12EjectAlthoughSuspect", 37),
    ("Rule12OneByOne", 129),
    ("Rule13FencedCountsAsDone", 22),
    ("Rule13NoDrain", 28),
    ("Rule14EpochForgotten", 61),
    ("Rule16LastOwnerDead", 232),
    ("Rule16NoWait", 84),
    ("Rule18ReadInherited", 63),
    ("Rule21ReadUnfenced", 14205),
    ("Rule24CleanOpenUnchecked", 70),
    ("Rule24GenerationsTrusted", 151),
    ("Rule24PeersIgnored", 128),
    ("Rule33LeaseFromRecordedSet", 385),
    ("Rule33LogOfEarlierBoot", 329),
    ("Rule33OneReplicaOpens", 36),
    ("Rule33RestoredFenceTrusted", 841),
    ("Rule33RolledBackCounts", 154),
    ("SingleReplicaNotScanned", 40),
];

/// A bug that can be injected into the mirror or its simulated environment.
trait Switch: std::fmt::Debug + Copy {
    fn inject(self, scenario: Scenario) -> Scenario;
}

impl Switch for InjectedBug {
    fn inject(self, scenario: Scenario) -> Scenario {
        Scenario { bug: Some(self), ..scenario }
    }
}

impl Switch for ModelBug {
    fn inject(self, scenario: Scenario) -> Scenario {
        Scenario { model_bug: Some(self), ..scenario }
    }
}

/// Returns the first run whose violation contains one of the strings in `by`. A bug can also trip other checks, which
/// prove less about it.
///
/// With `check_bits`, the on-disk metadata is checked too. Otherwise only host observations and the state after a clean
/// close are checked.
///
/// The mirror's own invariants are not checked, because they would end the run before the checks under test can fail.
fn first_failure(bug: impl Switch, check_bits: bool, by: &[&str]) -> Option<(u64, Scenario, mirror_sim::Outcome)> {
    let known = KNOWN_SEEDS.iter().filter(|(name, _)| *name == format!("{bug:?}")).map(|(_, seed)| *seed);
    known.chain(0..SEEDS).find_map(|seed| {
        let scenario = bug.inject(Scenario { check_bits, check_invariants: false, ..Scenario::new(seed) });
        let outcome = run(&scenario);
        let is_expected = outcome.violation.as_ref().is_some_and(|found| by.iter().any(|what| found.contains(what)));
        is_expected.then_some((seed, scenario, outcome))
    })
}

fn is_found(bug: impl Switch, by: &[&str]) {
    finds(bug, false, by);
}

fn is_found_on_disk(bug: impl Switch, by: &str) {
    finds(bug, true, &[by]);
}

fn finds(bug: impl Switch, check_bits: bool, by: &[&str]) {
    let found = first_failure(bug, check_bits, by);
    assert!(found.is_some(), "{bug:?} is not noticed by {by:?} within {SEEDS} seeds");
    if let Some((seed, _, outcome)) = found {
        println!("{bug:?}: seed {seed}: {}", outcome.violation.unwrap_or_default());
    }
}

/// Searches only the runs with one class of faults, which are a small part of the seeds.
fn is_found_in(bug: impl Switch, focus: Focus, by: &str) {
    search(bug, |seed| Scenario { focus: Some(focus), ..Scenario::new(seed) }, &[by]);
}

/// Searches runs with faults that favor the bug, which random faults reveal only after thousands of seeds.
fn is_found_with(bug: impl Switch, faults: &[Vec<Fault>], by: &[&str]) {
    let faults = Some(faults.concat());
    search(bug, |seed| Scenario { faults: faults.clone(), focus: None, check_bits: false, ..Scenario::new(seed) }, by);
}

/// Like [`is_found_with`], for runs whose faults depend on the seed.
fn is_found_during(bug: impl Switch, scenario: fn(u64) -> Scenario, by: &str) {
    search(bug, scenario, &[by]);
}

fn search(bug: impl Switch, scenario: impl Fn(u64) -> Scenario, by: &[&str]) {
    let reveals = |seed: &u64| {
        let scenario = bug.inject(Scenario { check_invariants: false, ..scenario(*seed) });
        run(&scenario).violation.is_some_and(|found| by.iter().any(|what| found.contains(what)))
    };
    let seed = (0..SEEDS).find(reveals);
    assert!(seed.is_some(), "{bug:?} is not noticed by {by:?} within {SEEDS} seeds");
    println!("{bug:?}: seed {}", seed.unwrap_or_default());
}

/// Returns a fault that starts at each of these times. All times are in milliseconds.
fn at(starts: impl IntoIterator<Item = u64>, duration: u64, kind: FaultKind) -> Vec<Fault> {
    starts.into_iter().map(|start| Fault { at: start * 1_000_000, for_ns: duration * 1_000_000, kind }).collect()
}

/// Returns a fault that restores a replica to an image that is often too recent for a checkpoint to reveal it. The image
/// includes the write table unless `age % 3` is 1.
fn short_rollback(start: u64, age: u64) -> Vec<Fault> {
    at([start], age, FaultKind::Restore(Restore { replicas: 1, reboots: false, shutdown: Shutdown::None }))
}

/// Returns a run whose hosts stop after `until` milliseconds.
fn short_run(seed: u64, until: u64, faults: &[Vec<Fault>]) -> Scenario {
    Scenario { faults: Some(faults.concat()), focus: None, until_ns: until * 1_000_000, ..Scenario::new(seed) }
}

/// Returns a run that restores a recent image together with its write table.
fn recent_image(seed: u64) -> Scenario {
    short_run(seed, 100, &[short_rollback(40, 14)])
}

/// Returns a run in which a slow replica delays a resync, so that hosts reach the differing regions first.
fn slow_resync(seed: u64) -> Scenario {
    short_run(seed, 250, &[short_rollback(40, 16), at([56], 300, FaultKind::Slow { replicas: 2 })])
}

const HISTORY: &[&str] = &["a write was lost", "nobody wrote", "differ after a clean close", "copies of snapshot"];
/// Violations in which a snapshot differs between replicas or mixes different points in time.
const SNAPSHOT: &[&str] = &["copies of snapshot", "has lost what it held", "a write was lost"];
/// A premature acknowledgement can also be detected on a superseded engine.
const HISTORY_OR_OLD: &[&str] =
    &["a write was lost", "nobody wrote", "differ after a clean close", "was replaced and acknowledged"];

#[test]
#[ignore = "slow simulation"]
fn rule_01_acknowledging_too_early_is_found() {
    is_found(InjectedBug::Rule01AckFirst, HISTORY);
}

#[test]
#[ignore = "slow simulation"]
fn rule_01_a_source_without_its_cache_is_found() {
    is_found(InjectedBug::Rule01AnySource, HISTORY);
}

/// Returns faults in which one replica loses power while the other two reconnect.
fn power_losses() -> [Vec<Fault>; 3] {
    [FaultKind::PowerLoss(0), FaultKind::Break(1), FaultKind::Break(2)]
        .map(|kind| at((100..2000).step_by(100), 5, kind))
}

#[test]
#[ignore = "slow simulation"]
fn rule_01_a_lost_cache_that_nobody_notices_is_found() {
    is_found_with(InjectedBug::Rule01CacheLossIgnored, &power_losses(), HISTORY);
}

#[test]
#[ignore = "slow simulation"]
fn rule_01_a_flush_that_counts_before_its_completion_is_found() {
    is_found_with(InjectedBug::Rule01FlushedWhenSent, &power_losses(), HISTORY);
}

#[test]
#[ignore = "slow simulation"]
fn rule_01_hosts_that_are_served_on_though_their_writes_are_lost_are_found() {
    is_found(ModelBug::Rule01HostsStay, HISTORY);
}

/// Returns a run in which a replica fails repeatedly, and the engine crashes during the recovery from that.
fn interrupted_recoveries(seed: u64) -> Scenario {
    let restore = |shutdown| FaultKind::Restore(Restore { replicas: 1, reboots: false, shutdown });
    let kinds =
        [restore(Shutdown::None), restore(Shutdown::Crash), FaultKind::ReplicaCrash(0), FaultKind::PowerLoss(0)];
    let mut rng = mirror_sim::Rng::salted(seed);
    let mut faults = Vec::new();
    for start in (60..1500).step_by(160) {
        faults.extend(at([start], rng.range(3, 25), kinds[rng.index(kinds.len())]));
        faults.extend(at([start + rng.range(5, 45), start + rng.range(45, 80)], 0, FaultKind::EngineCrash));
    }
    Scenario { faults: Some(faults), focus: None, ..Scenario::new(seed) }
}

#[test]
#[ignore = "slow simulation"]
fn rule_36_write_tables_hide_no_difference_in_interrupted_recoveries() {
    for seed in 0..30 {
        assert_eq!(run(&interrupted_recoveries(seed)).violation, None, "seed {seed}");
    }
}

#[test]
#[ignore = "slow simulation"]
fn rule_36_a_short_note_in_a_write_table_is_found() {
    is_found_during(InjectedBug::Rule36NoteTooShort, interrupted_recoveries, "but is not dirty");
}

#[test]
#[ignore = "slow simulation"]
fn rule_36_a_write_table_that_is_sealed_during_a_resync_is_found() {
    is_found_during(InjectedBug::Rule36SealedWhileDirty, interrupted_recoveries, "but is not dirty");
}

#[test]
#[ignore = "slow simulation"]
fn rule_36_an_outdated_write_table_is_found() {
    is_found_during(InjectedBug::Rule36TablesNotCompared, recent_image, "but is not dirty");
}

#[test]
#[ignore = "slow simulation"]
fn rule_36_a_write_table_that_outlives_its_data_is_found() {
    is_found_during(ModelBug::Rule36TableOutlivesData, recent_image, "but is not dirty");
}

#[test]
#[ignore = "slow simulation"]
fn rule_02_overlapping_writes_at_once_are_found() {
    is_found(InjectedBug::Rule02NoOverlapOrder, HISTORY);
}

#[test]
#[ignore = "slow simulation"]
fn rule_03_reads_that_do_not_wait_are_found() {
    is_found(InjectedBug::Rule03ReadsDoNotWait, HISTORY);
}

#[test]
#[ignore = "slow simulation"]
fn rule_04_capturing_the_payload_again_is_found() {
    is_found(ModelBug::Rule04CaptureAgain, HISTORY);
}

#[test]
#[ignore = "slow simulation"]
fn rule_05_holes_that_keep_old_data_are_found() {
    is_found(ModelBug::Rule05UnmapIsAHint, HISTORY);
}

#[test]
#[ignore = "slow simulation"]
fn rule_06_acknowledging_before_the_update_is_found() {
    is_found(InjectedBug::Rule06AckBeforeUpdate, HISTORY_OR_OLD);
}

#[test]
#[ignore = "slow simulation"]
fn rule_06_a_strict_set_below_its_minimum_is_found() {
    is_found(InjectedBug::Rule06StrictShrinks, &["unlawful"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_06_a_last_member_that_does_not_carry_the_record_is_found() {
    let faults = [
        at([100], 2000, FaultKind::ReplicaCrash(1)),
        at((200..2000).step_by(150), 0, FaultKind::Remove(2)),
        at((210..2000).step_by(30), 8, FaultKind::WriteErrors(0)),
    ];
    is_found_with(InjectedBug::Rule06BrokenNeedNotCarry, &faults, &["does not carry"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_07_assuming_an_outcome_is_found() {
    is_found(
        InjectedBug::Rule07AssumeCommitted,
        &[
            "a write was lost",
            "is not in the recorded in-sync set",
            "unlawful",
            "was replaced and acknowledged",
            "not everything went on",
        ],
    );
}

#[test]
#[ignore = "slow simulation"]
fn rule_08_a_number_used_twice_is_found() {
    is_found(InjectedBug::Rule08SameNumber, &["unlawful"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_08_a_resumed_rebuild_that_takes_rewritten_regions_for_copied_ones_is_found() {
    is_found(InjectedBug::Rule08StampsByNumber, HISTORY);
}

#[test]
#[ignore = "slow simulation"]
fn rule_09_joining_without_the_stamps_is_found() {
    is_found(InjectedBug::Rule09JoinWithoutStamps, HISTORY);
}

#[test]
#[ignore = "slow simulation"]
fn rule_09_regions_that_keep_their_stamps_when_the_record_changes_are_found() {
    is_found(InjectedBug::Rule09DirtyNotStamped, HISTORY);
}

#[test]
#[ignore = "slow simulation"]
fn rule_09_joining_without_the_bits_is_found() {
    is_found_on_disk(InjectedBug::Rule09JoinWithoutBits, "its bit is not set");
}

#[test]
#[ignore = "slow simulation"]
fn rule_10_joining_without_mirroring_is_found() {
    is_found(InjectedBug::Rule10JoinWithoutMirroring, HISTORY);
}

#[test]
#[ignore = "slow simulation"]
fn rule_10_copying_what_differed_a_moment_ago_is_found() {
    is_found(InjectedBug::Rule10CopiedUnlocked, HISTORY);
}

#[test]
#[ignore = "slow simulation"]
fn rule_11_a_rebuilt_record_of_the_old_lineage_is_found() {
    is_found(ModelBug::Rule11SameLineage, &["under the lineage"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_12_ejecting_everybody_when_alone_is_found() {
    is_found(InjectedBug::Rule12EjectAlthoughSuspect, &["although it reaches none itself"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_12_losses_that_are_judged_one_by_one_are_found() {
    is_found(InjectedBug::Rule12OneByOne, &["shortly after others"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_12_a_slow_member_judged_without_its_peers_is_found() {
    // Without the manager, no verdict can end the long grace window.
    let faults =
        [FaultKind::DiskHang(1), FaultKind::DiskHang(2), FaultKind::ManagerAway].map(|kind| at([300], 900, kind));
    is_found_with(InjectedBug::Rule12HungAlone, &faults, &["shortly after others"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_13_going_on_when_fenced_is_found() {
    is_found(InjectedBug::Rule13FencedCountsAsDone, &["was replaced and acknowledged", "a write was lost"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_13_a_ghost_write_of_a_session_that_was_not_drained_is_found() {
    // The late write may be data or an old superblock.
    is_found(ModelBug::Rule13NoDrain, &[HISTORY, &["does not carry"]].concat());
}

#[test]
#[ignore = "slow simulation"]
fn rule_14_an_epoch_that_a_restart_forgets_is_found() {
    is_found(ModelBug::Rule14EpochForgotten, &["after it was promoted to"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_15_keeping_members_that_were_not_promoted_is_found() {
    // A replica that was not fenced also lacks the record in its superblock.
    let seen = ["a write was lost", "differ after a clean close", "unlawful", "does not carry"];
    is_found(InjectedBug::Rule15OpenKeepsUnpromoted, &seen);
}

#[test]
#[ignore = "slow simulation"]
fn rule_16_reading_without_the_members_confirmation_is_found() {
    is_found(InjectedBug::Rule16NoReadGate, &["a read was stale"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_16_a_lease_that_an_incomplete_flush_renews_is_found() {
    let scenario = |seed| Scenario {
        reader_flushes: true,
        ..short_run(seed, 1200, &[at([50], 1000, FaultKind::Partition(seed as usize % 3))])
    };
    is_found_during(InjectedBug::Rule16FlushRenewsLease, scenario, "a read was stale");
    for seed in 0..100 {
        assert_eq!(run(&scenario(seed)).violation, None, "seed {seed}");
    }
}

#[test]
#[ignore = "slow simulation"]
fn rule_16_starting_before_the_old_lease_is_over_is_found() {
    is_found(InjectedBug::Rule16NoWait, &["a read was stale"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_16_an_overstated_idle_time_is_found() {
    let faults = [at([200, 1200], 800, FaultKind::Partition(0))];
    is_found_with(ModelBug::Rule16IdleOverstated, &faults, &["a read was stale"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_16_a_clock_that_stands_still_in_suspend_is_found() {
    let faults = [at([200, 1200], 900, FaultKind::PartitionAndSuspend(0))];
    is_found_with(ModelBug::Rule16ClockStops, &faults, &["a read was stale"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_16_taking_all_engines_for_dead_because_the_last_owner_is_is_found() {
    is_found(ModelBug::Rule16LastOwnerDead, &["a read was stale"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_17_late_commands_of_a_connection_that_was_replaced_are_found() {
    let faults = [0, 1, 2].map(|host| at((50..1200).step_by(20), 0, FaultKind::HostBreak(host)));
    is_found_with(ModelBug::Rule17LateCommands, &faults, HISTORY);
}

#[test]
#[ignore = "slow simulation"]
fn rule_18_data_before_bits_is_found() {
    // A bit that is set after its data was sent may also be cleared after the wrong flush.
    finds(InjectedBug::Rule18DataBeforeBits, true, &["its bit is not set", "was cleared on"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_18_reading_an_inherited_region_as_it_is_is_found() {
    is_found(InjectedBug::Rule18ReadInherited, HISTORY);
}

#[test]
#[ignore = "slow simulation"]
fn rule_36_a_read_that_cleans_its_whole_region_is_found() {
    is_found_during(InjectedBug::Rule36ReadCleansRegion, slow_resync, "but is not dirty");
}

#[test]
#[ignore = "slow simulation"]
fn rule_36_a_write_that_cleans_its_whole_region_is_found() {
    is_found_during(InjectedBug::Rule36WriteCleansRegion, slow_resync, "but is not dirty");
}

#[test]
#[ignore = "slow simulation"]
fn rule_36_a_repair_that_does_not_exclude_writes_is_found() {
    is_found(InjectedBug::Rule36RepairUnlocked, HISTORY);
}

#[test]
#[ignore = "slow simulation"]
fn rule_18_clearing_before_the_flush_is_found() {
    is_found_on_disk(InjectedBug::Rule18ClearBeforeFlush, "was flushed");
}

#[test]
#[ignore = "slow simulation"]
fn rule_18_clearing_though_a_write_began_is_found() {
    is_found_on_disk(InjectedBug::Rule18ClearThoughWritten, "was flushed");
}

#[test]
#[ignore = "slow simulation"]
fn rule_19_a_snapshot_of_members_that_may_differ_is_found() {
    let faults =
        [at((150..2400).step_by(150), 0, FaultKind::EngineCrash), at([0], 2400, FaultKind::Slow { replicas: 2 })];
    is_found_with(InjectedBug::Rule19SnapshotWhileInherited, &faults, SNAPSHOT);
}

#[test]
#[ignore = "slow simulation"]
fn rule_19_a_snapshot_that_hosts_write_under_is_found() {
    is_found(InjectedBug::Rule19SnapshotUnderWrites, SNAPSHOT);
}

#[test]
#[ignore = "slow simulation"]
fn rule_19_a_snapshot_of_what_only_a_cache_holds_is_found() {
    is_found(InjectedBug::Rule19SnapshotUnflushed, &["has lost what it held", "copies of snapshot"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_19_a_member_without_the_snapshot_is_found() {
    let faults = [at([50], 2000, FaultKind::HostsIdle), at([400], 1600, FaultKind::Full(1))];
    is_found_with(InjectedBug::Rule19MissedStays, &faults, &["has not taken it"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_20_a_size_that_the_record_does_not_have_yet_is_found() {
    is_found(InjectedBug::Rule20PublishedBeforeUpdate, &["shows hosts", "opens"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_20_a_size_that_members_do_not_carry_is_found() {
    is_found(InjectedBug::Rule20PublishedBeforeCarried, &["does not carry that"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_20_a_member_without_room_is_found() {
    is_found(InjectedBug::Rule20MemberTooSmall, &["has no room", "has room for"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_21_an_old_copy_of_the_record_without_hold_is_found() {
    // Usually the replicas have a newer epoch and the volume no longer opens. Otherwise stale data is served.
    is_found(ModelBug::Rule21NoHold, &["not everything went on", "a write was lost", "differ after a clean close"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_21_recovering_from_replicas_that_were_not_fenced_is_found() {
    // A record that is older than a replica's metadata may also prevent the volume from opening.
    let seen = [
        "a write was lost",
        "differ after a clean close",
        "is not in the recorded in-sync set",
        "does not carry",
        "not everything went on",
        "again after hosts have used",
    ];
    is_found(ModelBug::Rule21ReadUnfenced, &seen);
}

#[test]
#[ignore = "slow simulation"]
fn rule_22_deleting_what_is_still_needed_is_found() {
    is_found(ModelBug::Rule22DeleteAtOnce, &["is deleted although it is in sync"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_23_updates_by_a_manager_are_found() {
    is_found(ModelBug::Rule23ManagerUpdates, &["waited for another writer"]);
}

/// Every injected bug must have a test that detects it.
#[test]
#[ignore = "slow simulation"]
fn every_bug_is_injected() {
    let source: String = include_str!("injected.rs").split_whitespace().collect();
    let is_injected = |bug: &str| {
        ["is_found(", "is_found_on_disk(", "is_found_during(", "is_found_in(", "is_found_with(", "finds(", "search("]
            .iter()
            .any(|finds| source.contains(&format!("{finds}{bug},")))
    };
    let core = InjectedBug::ALL.iter().map(|bug| format!("InjectedBug::{bug:?}"));
    // The bugs of rule 35 need unreadable blocks, and others need lanes, so the tests of `dataplane-sim` inject them.
    let core = core.filter(|bug| !bug.contains("Rule35") && !bug.contains("Lane"));
    let all: Vec<String> = core.chain(ModelBug::ALL.iter().map(|bug| format!("ModelBug::{bug:?}"))).collect();
    let missing: Vec<&String> = all.iter().filter(|bug| !is_injected(bug)).collect();
    assert!(missing.is_empty(), "no test injects {missing:?}");
    for rule in (1..=24).chain([27, 33, 34]) {
        assert!(all.iter().any(|bug| bug.contains(&format!("Rule{rule:02}"))), "rule {rule} is never broken");
    }
}

/// Shows that the invariants can fail. `mirror-sim --report-invariants` prints this list.
#[test]
#[ignore = "slow simulation"]
fn the_invariants_alone_find_bugs_that_show_in_the_state_of_the_mirror() {
    let bugs = [
        InjectedBug::Rule01AckFirst,
        InjectedBug::Rule02NoOverlapOrder,
        InjectedBug::Rule03ReadsDoNotWait,
        InjectedBug::Rule06AckBeforeUpdate,
        InjectedBug::Rule06StrictShrinks,
        InjectedBug::Rule10CopiedUnlocked,
        InjectedBug::Rule08SameNumber,
        InjectedBug::Rule09DirtyNotStamped,
        InjectedBug::Rule10JoinWithoutMirroring,
        InjectedBug::Rule15OpenKeepsUnpromoted,
        InjectedBug::Rule16NoReadGate,
        InjectedBug::Rule16NoWait,
        InjectedBug::Rule18DataBeforeBits,
        InjectedBug::Rule18ClearThoughWritten,
        InjectedBug::Rule19SnapshotWhileInherited,
        InjectedBug::Rule19SnapshotUnderWrites,
        InjectedBug::Rule19MissedStays,
        InjectedBug::Rule19UnpreparedStays,
        InjectedBug::Rule21ReadsBeforeCarried,
    ];
    for bug in bugs {
        assert!(find_by_invariants(bug, 0..SEEDS).is_some(), "no invariant reveals {bug:?} within {SEEDS} seeds");
    }
}

#[test]
#[ignore = "slow simulation"]
fn a_failing_run_shrinks_to_one_that_still_fails() {
    let found = first_failure(InjectedBug::Rule06AckBeforeUpdate, false, &[""]);
    assert!(found.is_some());
    if let Some((_, scenario, outcome)) = found {
        let small = shrink(&scenario, &outcome);
        assert!(small.outcome.violation.is_some());
        assert!(small.outcome.faults.len() <= outcome.faults.len());
        assert_eq!(run(&small.scenario).violation, small.outcome.violation, "it must be repeatable");
    }
}

#[test]
#[ignore = "slow simulation"]
fn rule_09_stamps_that_a_revert_does_not_move_are_found() {
    is_found(InjectedBug::Rule09RevertKeepsStamps, HISTORY);
}

#[test]
#[ignore = "slow simulation"]
fn rule_19_a_member_that_has_not_prepared_the_head_is_found() {
    is_found_on_disk(InjectedBug::Rule19UnpreparedStays, "has not prepared it");
}

#[test]
#[ignore = "slow simulation"]
fn rule_19_an_engine_that_goes_on_after_a_revert_is_found() {
    is_found(InjectedBug::Rule19ServesOldHead, HISTORY);
}

#[test]
#[ignore = "slow simulation"]
fn rule_19_promotes_to_whatever_head_there_is_are_found() {
    is_found(InjectedBug::Rule19PromotesAnyHead, HISTORY);
}

#[test]
#[ignore = "slow simulation"]
fn rule_19_replicas_that_change_over_before_the_record_are_found() {
    is_found(ModelBug::Rule19RevertAtOnce, HISTORY);
}

#[test]
#[ignore = "slow simulation"]
fn rule_22_a_head_that_is_deleted_before_anything_carries_the_new_one_is_found() {
    let faults = [
        at((500..2400).step_by(250), 0, FaultKind::MembershipStoreRestore),
        at([400], 2000, FaultKind::Slow { replicas: 7 }),
    ];
    is_found_with(ModelBug::Rule22OldHeadDeletedAtOnce, &faults, &["not everything went on"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_21_reads_of_a_revert_that_an_old_record_takes_back_are_found() {
    // The replicas cannot store the revert before the record is lost.
    let full = FaultKind::OutOfSpace { replicas: 7, copy_on_write: true };
    let faults =
        [at((300..2400).step_by(150), 100, full), at((360..2400).step_by(150), 0, FaultKind::MembershipStoreRestore)];
    is_found_with(InjectedBug::Rule21ReadsBeforeCarried, &faults, &["serves", "a write was lost"]);
}

#[test]
#[ignore = "slow simulation"]
fn intact_data_that_counts_as_lost_after_a_power_loss_is_found() {
    is_found(InjectedBug::OutdatedChecksumIsLost, &["an outdated checksum"]);
}

#[test]
#[ignore = "slow simulation"]
fn a_single_replica_that_is_not_read_after_a_power_loss_is_found() {
    is_found(InjectedBug::SingleReplicaNotScanned, &["an outdated checksum"]);
}

#[test]
#[ignore = "slow simulation"]
fn corrupt_data_that_is_accepted_is_found() {
    is_found(InjectedBug::AcceptedOutsideDirtyRegion, &["is accepted outside a dirty region"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_24_a_clean_open_without_a_check_is_found() {
    is_found_on_disk(InjectedBug::Rule24CleanOpenUnchecked, "despite the evidence");
}

#[test]
#[ignore = "slow simulation"]
fn rule_24_ignoring_the_evidence_of_peers_is_found() {
    is_found_on_disk(InjectedBug::Rule24PeersIgnored, "despite the evidence");
}

#[test]
#[ignore = "slow simulation"]
fn rule_24_a_reconnection_without_a_check_is_found() {
    is_found_on_disk(InjectedBug::Rule24ReconnectUnchecked, "despite the evidence");
}

#[test]
#[ignore = "slow simulation"]
fn rule_24_a_reconnection_without_a_resync_is_found() {
    // Busy hosts would overwrite the blocks that the rollback has changed.
    let faults = [short_rollback(100, 14), at([114], 200, FaultKind::HostsIdle)];
    let scenario = |seed| Scenario { check_bits: false, ..short_run(seed, 200, &faults) };
    search(InjectedBug::Rule24ReconnectWithoutResync, scenario, HISTORY);
}

#[test]
#[ignore = "slow simulation"]
fn rule_24_a_false_alarm_is_found() {
    is_found(InjectedBug::Rule24ConfirmedWhenSent, &["a rollback that never happened"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_24_clearing_bits_without_a_checkpoint_is_found() {
    let restore = FaultKind::Restore(Restore { replicas: 1, reboots: false, shutdown: Shutdown::None });
    let faults = [at((200..1400).step_by(300), 40, restore)];
    is_found_with(InjectedBug::Rule24ClearedWithoutCheckpoint, &faults, HISTORY);
}

#[test]
#[ignore = "slow simulation"]
fn rule_24_trusting_rolled_back_generations_is_found() {
    is_found(InjectedBug::Rule24GenerationsTrusted, HISTORY);
}

#[test]
#[ignore = "slow simulation"]
fn rule_24_a_join_without_a_checkpoint_is_found() {
    is_found_on_disk(InjectedBug::Rule24JoinWithoutCheckpoint, "joins without a checkpoint");
}

#[test]
#[ignore = "slow simulation"]
fn rule_24_a_record_that_is_not_refreshed_is_found() {
    is_found(ModelBug::Rule24RecordNotRefreshed, &["not everything went on"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_27_a_full_replica_that_leaves_too_few_others_is_found() {
    is_found(InjectedBug::Rule27LeavesTooFew, &["although too few replicas took the write"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_27_one_full_replica_that_fails_the_write_is_found() {
    is_found(InjectedBug::Rule27NeverLeaves, &["in-sync replicas took it"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_27_a_failed_write_that_is_not_resynchronized_is_found() {
    is_found(InjectedBug::Rule27NotResynchronized, HISTORY);
}

#[test]
#[ignore = "slow simulation"]
fn rule_33_an_ejection_that_commits_when_it_is_sent_is_found() {
    is_found_on_disk(InjectedBug::Rule33CommittedWhenSent, "before it is committed");
}

#[test]
#[ignore = "slow simulation"]
fn rule_33_an_ejection_that_half_of_a_set_commits_is_found() {
    is_found_on_disk(InjectedBug::Rule33HalfCommits, "before it is committed");
}

#[test]
#[ignore = "slow simulation"]
fn rule_33_an_ejection_that_waits_for_the_api_server_is_found() {
    is_found(InjectedBug::Rule33EjectionNeedsStore, &["a majority are healthy"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_33_an_opener_that_ignores_ejections_is_found() {
    is_found(InjectedBug::Rule33SuperblocksIgnored, HISTORY);
}

#[test]
#[ignore = "slow simulation"]
fn rule_33_an_open_on_one_of_three_replicas_is_found() {
    is_found(InjectedBug::Rule33OneReplicaOpens, HISTORY);
}

#[test]
#[ignore = "slow simulation"]
fn rule_33_a_quorum_with_a_rolled_back_replica_is_found() {
    is_found_on_disk(InjectedBug::Rule33RolledBackCounts, "although it was ejected");
}

#[test]
#[ignore = "slow simulation"]
fn rule_33_a_lease_wait_that_starts_at_an_ejected_replica_is_found() {
    is_found(InjectedBug::Rule33LeaseFromRecordedSet, &["a read was stale"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_33_an_update_that_is_logged_after_it_is_sent_is_found() {
    // The opener finds an ejection that its log lacks, and refuses to continue.
    is_found(ModelBug::Rule33LoggedAfterSending, &["a majority are healthy"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_33_a_restart_after_a_clean_close_is_found() {
    is_found_on_disk(ModelBug::Rule33ReopenAfterClose, "recorded as closed");
}

#[test]
#[ignore = "slow simulation"]
fn rule_33_a_log_from_an_earlier_boot_is_found() {
    is_found(ModelBug::Rule33LogOfEarlierBoot, &["is not in the recorded in-sync set"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_33_a_fence_that_was_rolled_back_is_found() {
    is_found(ModelBug::Rule33RestoredFenceTrusted, &["after it was promoted to"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_34_an_ejection_of_half_without_a_verdict_is_found() {
    is_found(InjectedBug::Rule34EjectsWithoutAsking, &["without a verdict"]);
}

#[test]
#[ignore = "slow simulation"]
fn rule_34_an_idle_engine_that_ejects_usable_replicas_is_found() {
    is_found_in(InjectedBug::Rule34EjectsWhileIdle, Focus::EngineLink, "its own link has failed");
}

#[test]
#[ignore = "slow simulation"]
fn rule_34_a_report_from_before_the_loss_is_found() {
    is_found_in(ModelBug::Rule34OldReportsCount, Focus::TwoReplicas, "the volume can move or eject");
}

#[test]
#[ignore = "slow simulation"]
fn rule_34_slowness_that_costs_the_majority_is_found() {
    is_found_in(InjectedBug::Rule34SlowBelowMajority, Focus::SomeSlow, "no majority remains");
}

#[test]
#[ignore = "slow simulation"]
fn rule_34_a_comparison_with_the_fastest_replica_is_found() {
    is_found_in(InjectedBug::Rule34SlowAgainstFastest, Focus::SomeSlow, "is as slow");
}

#[test]
#[ignore = "slow simulation"]
fn rule_34_a_slow_replica_that_rejoins_is_found() {
    is_found_in(InjectedBug::Rule34SlowRejoins, Focus::SomeSlow, "it is still slow");
}

#[test]
#[ignore = "slow simulation"]
fn rule_34_a_slow_replica_that_stays_is_found() {
    is_found_in(InjectedBug::Rule34SlowStays, Focus::SomeSlow, "slow and not needed");
}

#[test]
#[ignore = "slow simulation"]
fn rule_36_a_rebuild_that_skips_too_much_is_found() {
    is_found(InjectedBug::Rule36HoleOfSourceSuffices, HISTORY);
    is_found(InjectedBug::Rule36MissedFirstBlockOnly, HISTORY);
    // Busy hosts would overwrite the blocks that the power loss has changed.
    let faults = [at([200], 300, FaultKind::PowerLoss(1)), at([200], 1000, FaultKind::HostsIdle)];
    is_found_with(InjectedBug::Rule36MissedWithoutContinuity, &faults, HISTORY);
}
