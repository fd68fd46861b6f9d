//! Histories in which disks drop the snapshots of backups: a completed backup equals its snapshot, and a backup is
//! repeated after a drop.

use addax_api::Snapshot;
use addax_api::backup::LABEL_SNAPSHOT_FOR;
use serde_json::json;

use super::*;
use crate::observed::name;

/// Backups of a changing volume, with drops and failures at any moment. No backup has a reason to fail permanently.
fn dropping_history() -> impl Strategy<Value = Vec<Step>> {
    let pace = prop_oneof![1 => Just(Settle), 3 => (0..16_u32).prop_map(Ticks)];
    let operation = prop_oneof![
        3 => (0..4_usize, 1..5_usize).prop_map(|(index, count)| Write(DATA, index, count)),
        4 => Just(BackUp(DATA, "")),
        3 => Just(DropSnapshots(DATA)),
        3 => (0..4_usize).prop_map(DropWhileReading),
        1 => (0..4_usize).prop_map(Restart),
        1 => (0..30_usize).prop_map(Interrupt),
    ];
    vec((operation, pace), 6..16).prop_map(|steps| {
        let mut history = settled(&[]);
        history.extend(steps.into_iter().map(|(operation, pace)| (0, operation, pace)));
        history
    })
}

fn daily(world: &World) -> &Backup {
    world.clusters[0].api.observed.backups.get("daily").unwrap()
}

/// Returns `spec.droppable` of each snapshot.
fn droppable(world: &World) -> Vec<bool> {
    world.clusters[0].api.observed.snapshots.iter().map(|snapshot| snapshot.spec.droppable).collect()
}

/// Runs ticks until the condition holds.
fn tick_until(world: &mut World, condition: impl Fn(&World) -> bool) {
    for _ in 0..200 {
        if condition(world) {
            return;
        }
        world.tick();
    }
    panic!("the expected state was not reached");
}

#[test]
fn rule_41_a_backup_equals_its_snapshot_and_is_repeated_after_a_drop() {
    check_histories(dropping_history());
}

#[test]
fn the_property_test_finds_a_missing_check_after_the_last_read() {
    assert_found_by(dropping_history(), Bug::TrustDroppedSnapshots, "a new backup does not restore");
}

#[test]
fn the_property_test_finds_that_an_earlier_attempt_blocks_the_repetition() {
    assert_found_by(dropping_history(), Bug::ForgetDroppedSnapshots, "rule 41: a backup was not repeated");
}

#[test]
fn the_snapshot_of_a_repeated_backup_is_guaranteed_until_the_backup_ends() {
    let mut world = run(&settled(&[Write(DATA, 0, 4)]));
    world.perform(&[(0, DropWhileReading(1), Ticks(0)), (0, BackUp(DATA, "daily"), Ticks(0))]);
    tick_until(&mut world, |world| droppable(world).contains(&false));
    assert_eq!(daily(&world).state(), BackupState::InProgress);
    world.live_through(&[]);
    assert_eq!(daily(&world).dropped_snapshots().len(), 1);
    assert_eq!(droppable(&world), [true]);
}

#[test]
fn a_backup_that_completed_before_the_drop_is_kept_even_if_its_result_was_lost() {
    for (fault, drops) in [(Wait(0), 0), (Interrupt(100), 1)] {
        let world = run(&settled(&[Write(DATA, 0, 4), DropWhileReading(4), fault, BackUp(DATA, "daily")]));
        let uuid = &daily(&world).status.as_ref().unwrap().snapshot_uuid;
        assert!(world.clusters[0].disks[DATA].dropped.contains(uuid));
        assert_eq!(daily(&world).dropped_snapshots().len(), drops);
    }
}

#[test]
fn a_system_backup_completes_after_a_drop() {
    let world = run(&settled(&[Write(DATA, 0, 4), DropWhileReading(1), BackUpSystem(Always)]));
    assert!(world.oracle.reached.contains(&Reached::SystemBackupCompleted));
}

#[test]
fn a_guaranteed_base_becomes_droppable() {
    let mut world = run(&settled(&[]));
    let api = &mut world.clusters[0].api;
    let base = api.observed.snapshots.iter().next().unwrap().clone();
    assert!(base.metadata.labels.as_ref().unwrap().contains_key(LABEL_SNAPSHOT_FOR));
    api.edit(name(&base), |base: &mut Snapshot| base.spec.droppable = false);
    world.live_through(&[]);
    assert_eq!(droppable(&world), [true]);
}

#[test]
fn a_backup_of_a_users_dropped_snapshot_fails() {
    let mut world = run(&settled(&[Write(DATA, 0, 4)]));
    world.perform(&[(0, DropWhileReading(1), Ticks(0))]);
    let api = &mut world.clusters[0].api;
    api.create_json::<Snapshot>("mine", json!({"spec": {"volume": DATA, "droppable": true}}));
    api.create(Backup::new("daily", BackupSpec { snapshot: "mine".to_owned(), ..BackupSpec::new(DATA, TARGET) }));
    world.live_through(&[(0, Wait(0), Settle)]);
    assert_eq!(daily(&world).state(), BackupState::Failed);
    assert!(daily(&world).status.as_ref().unwrap().conditions[0].message.contains("snapshot mine was dropped"));
}
