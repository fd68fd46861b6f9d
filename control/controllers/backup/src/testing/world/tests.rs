//! The property test, its generator, the tests of its strength, and the histories that once failed.
//!
//! A generated history consists of episodes, such as a failover, in which any step may be missing, cut short or followed
//! by a fault. A failing history is reduced to the steps that it needs, and is printed with a trace.

use std::collections::BTreeMap;
use std::panic::catch_unwind;

use addax_api::backup::BackupState;
use addax_api::system_backup::VolumeBackups::{Always, IfNotPresent};
use addax_api::{Backup, BackupSpec};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::strategy::ValueTree;
use proptest::test_runner::{TestRunner, contextualize_config};

use super::oracle::Reached;
use super::steps::Operation::*;
use super::steps::Pace::{Settle, Ticks};
use super::steps::{Name, Operation, Pace, Step};
use super::{TARGET, World};
use crate::injected::{Bug, ENABLED};

mod dropping;
mod reading;

/// Number of histories of the property test, unless `PROPTEST_CASES` is set.
const CASES: u32 = 12;
/// Number of histories within which a situation must be reached, or an injected bug must be found.
const SEARCH_MAX: usize = 200;
/// Maximum number of steps. The number of a step must fit into seven bits.
const STEPS_MAX: usize = 80;

const DATA: Name = "data";
const COPY: Name = "copy";

fn volume() -> impl Strategy<Value = Name> {
    select(&[DATA, DATA, DATA, COPY][..])
}

fn fault() -> impl Strategy<Value = Operation> {
    prop_oneof![
        3 => (0..4_usize).prop_map(Restart),
        3 => (0..14_usize).prop_map(Interrupt),
        2 => select(&[-9000_i64, -2, 2, 9000][..]).prop_map(Skew),
        1 => (0..16_usize).prop_map(LoseBlock),
        1 => (0..2_usize).prop_map(LoseImageBlock),
        3 => Just(SaveObjects),
        2 => Just(RollBack),
        1 => Just(LoseStatus),
        1 => Just(LoseObjects),
    ]
}

fn command() -> impl Strategy<Value = Operation> {
    (volume(), 0..4_usize, 1..4_usize).prop_flat_map(|(volume, index, count)| {
        select(vec![
            Create(volume),
            CreateOnImage(volume),
            Write(volume, index, count),
            Trim(volume, index),
            Attach(volume),
            Detach(volume),
            Delete(volume),
            DeleteSnapshots(volume),
            BackUp(volume, ""),
            BackUp(volume, "daily"),
            DeleteBackup(index),
            BackUpImage,
            Restore(volume, index),
            RestoreNewest(volume, DATA),
            RestoreInPlace(volume, index),
            CancelRestore(volume),
            CreateStandby(volume, index),
            Follow(volume, index),
            Activate(volume),
            ForceActivate(volume),
            RunBackupJob,
            RunSystemJob,
            BackUpSystem(Always),
            BackUpSystem(IfNotPresent),
            RestoreSystem(index),
            Verify(volume),
            ListStore,
            Wait(310),
        ])
    })
}

/// The operations of an episode, each with whether it happens in the other cluster, and whether the two then swap roles.
fn episode() -> impl Strategy<Value = (Vec<(bool, Operation)>, bool)> {
    let loss = select(&[RollBack, RollBack, LoseStatus, LoseObjects][..]);
    let activation = select(&[Activate(DATA), Activate(DATA), ForceActivate(DATA)][..]);
    let create = select(&[Create(DATA), CreateOnImage(DATA)][..]);
    (0..4_usize, 1..5_usize, loss, activation, create).prop_flat_map(|(index, count, loss, activation, create)| {
        let here = |operations: &[Operation]| Vec::from_iter(operations.iter().map(|operation| (false, *operation)));
        let there = |operations: &[Operation]| Vec::from_iter(operations.iter().map(|operation| (true, *operation)));
        let write = Write(DATA, index, count);
        let back_up = BackUp(DATA, "");
        let standby = there(&[Delete(DATA), ListStore, CreateStandby(DATA, 0)]);
        let change = here(&[write, back_up]);
        let take_over = there(&[activation, write, back_up]);
        let failovers = [
            [&standby[..], &change, &take_over].concat(),
            // The standby volume's base is replaced by a namesake.
            [
                here(&[BackUp(DATA, "daily")]),
                standby.clone(),
                here(&[DeleteBackup(0), write, BackUp(DATA, "daily")]),
                take_over.clone(),
            ]
            .concat(),
            // A clock is corrected while the standby volume follows.
            [
                here(&[Skew(9000), write, back_up]),
                standby.clone(),
                here(&[Skew(-9000)]),
                there(&[Skew(-2)]),
                change.clone(),
                take_over.clone(),
            ]
            .concat(),
            // The API objects are lost before or after the activation.
            [standby.clone(), there(&[SaveObjects]), change.clone(), there(&[ListStore, loss]), take_over.clone()]
                .concat(),
            [standby.clone(), there(&[SaveObjects]), take_over.clone(), there(&[write, loss])].concat(),
            [standby.clone(), there(&[SaveObjects, activation, write]), change.clone(), there(&[loss, ListStore])]
                .concat(),
            // The clusters swap their roles twice.
            [
                standby.clone(),
                take_over.clone(),
                here(&[Delete(DATA), ListStore, CreateStandby(DATA, 0), Activate(DATA)]),
            ]
            .concat(),
            // The old primary keeps making backups, and then follows the new one.
            [
                standby.clone(),
                take_over.clone(),
                here(&[RunBackupJob, Delete(DATA), ListStore, CreateStandby(DATA, 1), activation]),
            ]
            .concat(),
        ];
        let others = [
            // The followed volume is replaced by a namesake.
            [
                standby.clone(),
                here(&[Delete(DATA), create, write, back_up]),
                there(&[ListStore, Follow(DATA, 0), activation]),
            ]
            .concat(),
            [standby, change.clone(), there(&[Interrupt(3 + index + count), ListStore, activation])].concat(),
            // The other cluster restores from an outdated listing.
            [
                here(&[BackUp(DATA, "daily")]),
                there(&[ListStore]),
                here(&[DeleteBackup(0), write, BackUp(DATA, "daily")]),
                there(&[Restore(COPY, 0)]),
            ]
            .concat(),
            here(&[Delete(COPY), Restore(COPY, index), SaveObjects, Write(COPY, index, count), loss]),
            here(&[write, Interrupt(2 + index + count), RestoreInPlace(DATA, index), CancelRestore(DATA), write]),
            here(&[write, RestoreInPlace(DATA, index), SaveObjects, write, loss]),
            here(&[write, LoseBlock(index), RestoreInPlace(DATA, 0), Verify(DATA), back_up]),
            here(&[Delete(DATA), create, write, BackUpSystem(IfNotPresent)]),
            here(&[
                RunBackupJob,
                Skew(-2 * index as i64),
                write,
                RunBackupJob,
                BackUpSystem(IfNotPresent),
                RunBackupJob,
                RunBackupJob,
            ]),
            here(&[Skew(-2 * index as i64), write, back_up, Delete(COPY), RestoreNewest(COPY, DATA)]),
            here(&[RunSystemJob, Skew(-2 * index as i64), write, RunSystemJob]),
            here(&[
                write,
                DeleteSnapshots(DATA),
                LoseBlock(index),
                Verify(DATA),
                ListStore,
                BackUpSystem(IfNotPresent),
            ]),
            here(&[
                Delete(DATA),
                CreateOnImage(DATA),
                write,
                back_up,
                ListStore,
                LoseImageBlock(index),
                BackUpSystem(IfNotPresent),
            ]),
            [here(&[write, BackUpSystem(Always)]), there(&[Delete(DATA), ListStore, RestoreSystem(index)])].concat(),
            here(&[Attach(DATA), Delete(DATA), write, back_up, Detach(DATA), Delete(DATA), Restore(DATA, 0)]),
        ];
        let failovers = failovers.into_iter().map(|operations| (operations, true));
        select(failovers.chain(others.into_iter().map(|operations| (operations, false))).collect::<Vec<_>>())
    })
}

/// A step's pace, whether the step is omitted, and another step that follows it. `haste` is the weight of a short pace.
fn disturbance(haste: u32) -> impl Strategy<Value = (Pace, bool, Option<Step>)> {
    let pace = || prop_oneof![4 => Just(Settle), haste => (0..28_u32).prop_map(Ticks)];
    let extra = (0..2_usize, prop_oneof![haste => fault(), 1 => command()], pace());
    (pace(), prop::bool::weighted(0.03), prop::option::weighted(0.1 + 0.15 * f64::from(haste), extra))
}

fn history() -> impl Strategy<Value = Vec<Step>> {
    (any::<bool>(), vec(episode(), 2..5), (1..4_u32).prop_flat_map(|haste| vec(disturbance(haste), STEPS_MAX)))
        .prop_map(|(has_image, episodes, disturbances)| {
            let create = if has_image { CreateOnImage(DATA) } else { Create(DATA) };
            let mut steps = Vec::from([create, Write(DATA, 1, 3), BackUp(DATA, "")].map(|first| (0, first, Settle)));
            let mut disturbances = disturbances.into_iter();
            let mut primary = 0;
            for (operations, swaps) in episodes {
                for ((is_there, operation), (pace, is_omitted, extra)) in operations.into_iter().zip(&mut disturbances)
                {
                    steps.extend((!is_omitted).then_some((primary ^ usize::from(is_there), operation, pace)));
                    steps.extend(extra);
                }
                primary ^= usize::from(swaps);
            }
            steps.truncate(STEPS_MAX);
            steps
        })
}

/// A history in which a volume loads a backup or a disk while the operator and the environment interfere.
fn loading_history() -> impl Strategy<Value = Vec<Step>> {
    let pace = || prop_oneof![Just(Settle), (0..28_u32).prop_map(Ticks)];
    let begin = || select(&[RestoreInstantly(COPY, 0), RestoreInstantly(COPY, 0), Import(COPY)][..]);
    let other = (0..4_usize).prop_flat_map(|index| {
        select(vec![
            Attach(COPY),
            Attach(COPY),
            Write(COPY, index, 1),
            Write(COPY, index, 2),
            Trim(COPY, index),
            Detach(COPY),
            FailOver(COPY),
            StallSource(index > 0),
            CorruptSource(index),
            FillDisk(index > 1),
            SuspendTarget(index > 1),
            LimitTarget(index as u32),
            AbandonSource(COPY),
            ForceAbandon(COPY),
            Delete(COPY),
            BackUp(COPY, ""),
            DeleteBackup(index),
            Write(DATA, index, 1),
            BackUp(DATA, "daily"),
            Restart(index),
            SaveObjects,
            RollBack,
            LoseStatus,
            LoseObjects,
        ])
    });
    (begin(), pace(), vec((prop_oneof![1 => begin(), 9 => other], pace()), 6..20)).prop_map(|(begin, pace, rest)| {
        let first = [Create(DATA), Write(DATA, 1, 3), BackUp(DATA, "daily"), StallSource(true)];
        let steps = first.into_iter().map(|operation| (operation, Settle)).chain([(begin, pace)]).chain(rest);
        steps.map(|(operation, pace)| (0, operation, pace)).collect()
    })
}

fn histories(strategy: impl Strategy<Value = Vec<Step>>) -> impl Iterator<Item = Vec<Step>> {
    let mut runner = TestRunner::deterministic();
    std::iter::repeat_with(move || strategy.new_tree(&mut runner).unwrap().current())
}

fn run(history: &[Step]) -> World {
    let mut world = World::new(false);
    world.live_through(history);
    world
}

/// The message of the check that the history fails, if there is one.
fn violation(history: &[Step]) -> Option<String> {
    let panic = catch_unwind(|| drop(run(history))).err()?;
    Some(panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied())?.to_owned())
}

/// Removes each step without which the history still fails the same check.
fn reduce(mut history: Vec<Step>, message: &str) -> Vec<Step> {
    let check = |message: &str| format!("{message:.24}");
    loop {
        let length = history.len();
        for index in (0..length).rev() {
            let shorter = [&history[..index], &history[index + 1..]].concat();
            if violation(&shorter).is_some_and(|found| check(&found) == check(message)) {
                history = shorter;
            }
        }
        if history.len() == length {
            return history;
        }
    }
}

#[test]
fn rules_29_to_31_volumes_and_backups_hold_what_was_promised() {
    check_histories(history());
}

#[test]
fn rules_29_and_30_loading_volumes_hold_what_was_promised() {
    check_histories(loading_history());
}

fn check_histories(strategy: impl Strategy<Value = Vec<Step>>) {
    let config = contextualize_config(ProptestConfig::with_cases(CASES));
    let cases = config.cases;
    let mut runner = TestRunner::new(config);
    for _ in 0..cases {
        let history = strategy.new_tree(&mut runner).unwrap().current();
        if let Some(message) = violation(&history) {
            let history = reduce(history, &message);
            println!("This history fails: {history:?}");
            World::new(true).live_through(&history);
            panic!("the history fails only sometimes: {message}");
        }
    }
}

#[test]
fn the_histories_reach_every_situation() {
    let mut counts: BTreeMap<Reached, usize> = Reached::ALL.iter().map(|situation| (*situation, 0)).collect();
    for history in histories(history()).take(SEARCH_MAX) {
        run(&history).oracle.reached.iter().for_each(|situation| *counts.get_mut(situation).unwrap() += 1);
        if counts.values().all(|count| *count >= 2) {
            return println!("{counts:?}");
        }
    }
    panic!("some situations are too rare: {counts:?}");
}

/// Asserts that the generated histories expose the defect through a check whose message contains `expected`.
fn assert_found(bug: Bug, expected: &str) {
    assert_found_by(history(), bug, expected);
}

/// Like [`assert_found`], for the histories of another generator.
fn assert_found_by(strategy: impl Strategy<Value = Vec<Step>>, bug: Bug, expected: &str) {
    ENABLED.set(Some(bug));
    let mut histories = histories(strategy).take(SEARCH_MAX).enumerate();
    let found = histories.find_map(|(index, history)| {
        Some((index, violation(&history).filter(|message| message.contains(expected))?, history))
    });
    ENABLED.set(None);
    let (index, message, history) = found.expect("the defect was not found");
    println!("history {index} exposes the defect: {message}");
    run(&history);
}

#[test]
fn the_property_test_finds_the_restore_of_a_namesake() {
    assert_found(Bug::RestoreNamesake, "rule 29");
}

#[test]
fn the_property_test_finds_a_system_backup_of_a_namesake() {
    assert_found(Bug::CountNamesakes, "rule 29: a system backup refers to another volume's data");
}

#[test]
fn the_property_test_finds_that_a_corrected_clock_is_ignored() {
    assert_found(Bug::IgnoreClockSteps, "rule 29");
}

#[test]
fn the_property_test_finds_that_the_facts_are_ignored() {
    assert_found(Bug::IgnoreFacts, "rule 30");
}

#[test]
fn the_property_test_finds_that_hosts_are_not_recorded() {
    assert_found(Bug::ForgetHosts, "rule 30: a restore has overwritten the writes of a host");
}

#[test]
fn the_property_test_finds_a_system_backup_of_a_corrupt_backup() {
    assert_found(Bug::CountCorruptBackups, "rule 31: a complete system backup refers to a corrupt backup");
}

#[test]
fn the_property_test_finds_a_system_backup_of_a_lost_image() {
    assert_found(Bug::TrustStoredImages, "rule 31: the image of a complete system backup");
}

/// A history in which every step settles in the first cluster, and that begins with a backup of a written volume.
fn settled(operations: &[Operation]) -> Vec<Step> {
    let first = [Create(DATA), Write(DATA, 0, 4), BackUp(DATA, "")];
    first.iter().chain(operations).map(|operation| (0, *operation, Settle)).collect()
}

#[test]
fn an_activation_applies_the_newest_backup_after_the_clock_was_set_back() {
    let mut history = settled(&[]);
    history.extend([ListStore, CreateStandby(DATA, 0), Skew(-2)].map(|operation| (1, operation, Settle)));
    history.extend([(0, Write(DATA, 0, 1), Settle), (0, BackUp(DATA, ""), Settle), (1, Activate(DATA), Settle)]);
    assert!(run(&history).oracle.reached.contains(&Reached::ActivatedAtNewerBackup));
}

#[test]
fn a_system_backup_backs_up_a_volume_that_is_dated_into_the_future() {
    let world = run(&settled(&[Skew(-2), Write(DATA, 0, 1), BackUpSystem(Always)]));
    assert!(world.oracle.reached.contains(&Reached::SystemBackupCompleted));
}

#[test]
fn a_recurring_job_backs_up_a_volume_that_is_dated_into_the_future() {
    assert_eq!(run(&settled(&[Skew(-9000), RunBackupJob])).oracle.present().len(), 2);
}

#[test]
fn retention_keeps_the_newest_system_backup_after_the_clock_was_set_back() {
    let world = run(&settled(&[Skew(9000), RunSystemJob, Skew(-9000), RunSystemJob]));
    assert!(world.oracle.reached.contains(&Reached::SystemBackupExpired));
}

#[test]
fn retention_keeps_the_backup_of_a_system_backup_whatever_the_times_are() {
    let runs = [RunBackupJob, Skew(-2), BackUpSystem(IfNotPresent), RunBackupJob, RunBackupJob, RunBackupJob];
    let world = run(&settled(&runs));
    assert!(world.oracle.reached.is_superset(&[Reached::SystemBackupReusedBackup, Reached::DeletedByRetention].into()));
}

#[test]
fn a_backup_of_a_missing_volume_fails_although_it_is_dated_into_the_future() {
    let mut world = run(&settled(&[Skew(2)]));
    let backup = Backup::new("daily", BackupSpec::new("missing", TARGET));
    world.clusters[0].api.create(backup);
    world.live_through(&[(0, Skew(-2), Settle)]);
}

#[test]
fn retention_keeps_a_failed_backup_that_is_complete_in_the_store_and_the_newest() {
    let mut history = settled(&[]);
    // The first run loses the reply to its upload, and the second one fails earlier. Each then counts as stalled.
    for requests in [100, 0] {
        let run = [
            (Interrupt(requests), Ticks(0)),
            (RunBackupJob, Ticks(20)),
            (Interrupt(0), Ticks(0)),
            (Skew(2), Ticks(40)),
        ];
        history.extend(run.map(|(operation, pace)| (0, operation, pace)));
    }
    history.push((0, Wait(70), Settle));
    assert_eq!(run(&history).oracle.present().len(), 2);
}

/// Runs the operations after a host has written one block of a volume whose source is stalled. The faults do not stop.
fn while_loading(begin: Operation, operations: &[Operation]) -> World {
    let first = [StallSource(true), begin, Attach(COPY), Write(COPY, 1, 1)];
    let mut world = World::new(false);
    world.perform(&settled(&[&first[..], operations].concat()));
    world
}

#[test]
fn rule_30_a_load_continues_after_a_failover_and_after_every_loss_of_objects() {
    for begin in [RestoreInstantly(COPY, 0), Import(COPY)] {
        for fault in [FailOver(COPY), Restart(0), RollBack, LoseStatus, LoseObjects] {
            let mut world = while_loading(begin, &[SaveObjects, Write(COPY, 2, 1), fault]);
            let cluster = &world.clusters[0];
            assert!(cluster.api.observed.volumes.get(COPY).unwrap().is_loading(), "{begin:?} {fault:?}");
            assert_eq!(cluster.disks[COPY].missing_blocks(), [0, 3]);
            world.live_through(&[]);
            assert!(world.clusters[0].disks[COPY].facts.loaded.is_some());
            world.live_through(&[(0, fault, Settle)]);
            assert!(!world.clusters[0].api.observed.volumes.get(COPY).unwrap().is_loading());
        }
    }
}

#[test]
fn rule_29_an_import_waits_until_the_operator_locates_or_accepts_its_source() {
    let moved = ([MoveSource, Wait(0)], SetSource(COPY, ""));
    let doubted = ([DoubtSource, SetSource(COPY, "other")], SetSource(COPY, "offered"));
    for ([first, second], response) in [moved, doubted] {
        for fault in [Wait(0), FailOver(COPY), Restart(0), LoseStatus, LoseObjects] {
            let mut world = while_loading(Import(COPY), &[first, second, StallSource(false), fault]);
            assert_eq!(world.clusters[0].disks[COPY].missing_blocks(), [0, 2, 3], "{first:?} {fault:?}");
            world.live_through(&[(0, response, Settle)]);
            assert_eq!(world.clusters[0].disks[COPY].facts.loaded.as_ref().unwrap().missing_bytes, 0);
        }
    }
}

#[test]
fn the_deletion_of_the_source_and_of_its_target_waits_for_the_load() {
    let mut world = while_loading(RestoreInstantly(COPY, 0), &[DeleteBackup(0)]);
    assert_eq!(world.oracle.present().len(), 1);
    world.live_through(&[]);
    assert!(world.oracle.present().is_empty());

    let mut world = while_loading(RestoreInstantly(COPY, 0), &[DeleteTarget]);
    assert!(world.clusters[0].api.observed.targets.get(TARGET).is_some());
    world.live_through(&[]);
    assert!(world.clusters[0].api.observed.targets.is_empty() && world.clusters[0].disks[COPY].facts.loaded.is_some());
}

#[test]
fn the_backups_of_a_loading_volume_wait_for_the_load_however_long_it_takes() {
    let mut world = while_loading(Import(COPY), &[BackUp(COPY, "daily"), BackUpSystem(Always), Skew(2), Wait(70)]);
    let states = |world: &World| Vec::from_iter(world.clusters[0].api.observed.backups.of(COPY).map(Backup::state));
    assert_eq!(states(&world), [BackupState::Pending; 2]);
    world.live_through(&[]);
    assert_eq!(states(&world), [BackupState::Completed; 2]);
}

#[test]
fn abandoning_the_source_keeps_the_writes_and_does_not_affect_a_namesake() {
    let world = while_loading(Import(COPY), &[AbandonSource(COPY), Wait(15)]);
    let volume = world.clusters[0].api.observed.volumes.get(COPY).unwrap().clone();
    assert!(matches!(world.clusters[0].disks[COPY].blocks, [0, 1..=255, 0, 0]));
    assert!(volume.status.unwrap().restore.unwrap().abandoned_bytes > 0);

    let mut world = while_loading(Import(COPY), &[Detach(COPY), Delete(COPY), Import(COPY)]);
    let stale = "the UUID of the earlier volume".to_owned();
    world.clusters[0].api.edit(COPY, |volume: &mut addax_api::Volume| volume.spec.abandon_source = stale);
    world.live_through(&[(0, Wait(0), Settle)]);
    assert_eq!(world.clusters[0].disks[COPY].blocks, super::loading::IMPORTED);
}

fn load_error(world: &World) -> String {
    world.clusters[0].api.observed.volumes.get(COPY).unwrap().status.clone().unwrap().restore.unwrap().error
}

#[test]
fn abandoning_the_source_loses_only_the_corrupt_block_whatever_delays_the_load() {
    let delays = [
        (FillDisk(true), FillDisk(false), "no space"),
        (SuspendTarget(true), SuspendTarget(false), "suspended"),
        (LoseCredentials(true), LoseCredentials(false), "Secret"),
    ];
    for (delay, end, error) in delays {
        let steps = [delay, StallSource(false), CorruptSource(0), AbandonSource(COPY), FailOver(COPY), Wait(70)];
        let mut world = while_loading(RestoreInstantly(COPY, 0), &steps);
        assert!(load_error(&world).contains(error), "{}", load_error(&world));
        assert_eq!(world.clusters[0].disks[COPY].missing_blocks(), [0, 2, 3]);
        world.perform(&[(0, end, Settle), (0, Wait(5), Settle), (0, Wait(15), Settle)]);
        assert!(matches!(world.clusters[0].disks[COPY].blocks, [0, 1..=255, 1..=255, 1..=255]));
    }
}

#[test]
fn rule_37_a_forced_abandonment_needs_a_request_but_no_credentials() {
    let mut world = while_loading(RestoreInstantly(COPY, 0), &[LoseCredentials(true), ForceAbandon(COPY)]);
    assert_eq!(world.clusters[0].disks[COPY].missing_blocks(), [0, 2, 3]);
    world.perform(&[(0, AbandonSource(COPY), Settle)]);
    assert!(matches!(world.clusters[0].disks[COPY].blocks, [0, 1..=255, 0, 0]));
}

#[test]
fn the_status_advises_abandoning_the_source_only_after_the_rest_is_copied() {
    let mut world = while_loading(Import(COPY), &[CorruptSource(0)]);
    assert!(!load_error(&world).contains("abandon-source"));
    world.perform(&[(0, StallSource(false), Settle)]);
    assert!(load_error(&world).contains("abandon-source"));
}

#[test]
fn a_limit_and_a_suspension_reach_a_running_load() {
    let mut world = while_loading(RestoreInstantly(COPY, 0), &[]);
    let steps = [
        (LimitTarget(7), Some(7)),
        (SuspendTarget(true), None),
        (LimitTarget(0), None),
        (SuspendTarget(false), Some(0)),
    ];
    for (operation, limit) in steps {
        world.perform(&[(0, operation, Settle)]);
        assert_eq!(world.clusters[0].load_limits.get(COPY).copied(), limit, "{operation:?}");
    }
}

#[test]
fn another_cluster_deletes_the_source_only_after_the_load() {
    let mut history = settled(&[]);
    history.extend([ListStore, StallSource(true), RestoreInstantly(COPY, 0)].map(|operation| (1, operation, Settle)));
    history.extend([(0, DeleteBackup(0), Ticks(1)), (1, Restart(0), Ticks(0)), (1, FailOver(COPY), Settle)]);
    let mut world = World::new(false);
    world.perform(&history);
    assert_eq!(world.oracle.present().len(), 1);
    world.live_through(&[]);
    assert!(world.oracle.present().is_empty() && world.clusters[1].disks[COPY].facts.loaded.is_some());
}

#[test]
fn a_restore_in_place_waits_for_the_load() {
    let mut world = while_loading(Import(COPY), &[Detach(COPY), RestoreInPlace(COPY, 0)]);
    assert!(world.clusters[0].api.observed.volumes.get(COPY).unwrap().is_loading());
    world.live_through(&[]);
    assert!(world.oracle.reached.contains(&Reached::RestoredInPlace));
}
