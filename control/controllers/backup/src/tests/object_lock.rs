//! Tests of the plans that record and extend object locks.

use addax_api::object_lock::CONDITION_LOCKED;
use addax_plan::backup_health::lock_problem;
use addax_proto::backup_v1 as pb;

use super::*;

const PERIOD: i64 = 7200;

fn world() -> World {
    let mut world = World::new(json!({}));
    let lock = json!({"mode": "compliance", "periodSeconds": PERIOD});
    world.set("BackupTarget", "default", json!({"spec": {"objectLock": lock, "pollIntervalSeconds": 0}}));
    world.list(&[]);
    world
}

fn retain_until(world: &World, backup: &str) -> Option<i64> {
    Some(world.backup(backup).status.as_ref()?.object_lock.as_ref()?.retain_until.0.as_second())
}

/// Makes a backup that is locked until a time. Returns the names of the backups that its job was allowed to trust.
fn back_up(world: &mut World, name: &str, until: i64) -> Vec<String> {
    let job = world.begin_backup(name);
    let lock = pb::ObjectLock { compliance: true, until_unix_ms: until * 1000 };
    world.job(&job).unwrap().update.object_lock = Some(lock);
    world.complete_backup(&job);
    let Task::Backup(task) = job.task else { panic!("{job:?}") };
    task.known.into_iter().map(|known| known.name).collect()
}

/// Finishes the one job that was started, and returns the backup that it locked.
fn extend(world: &mut World) -> pb::BackupToLock {
    let job = world.started();
    let Task::Lock(task) = &job.task else { panic!("{job:?}") };
    world.job(&job).unwrap().update.object_lock = task.lock;
    world.finish(&job, &[]);
    task.backups[0].clone()
}

#[test]
fn locks_are_extended_in_turn_even_for_hidden_backups_and_a_failure_is_reported() {
    let mut world = world();
    assert!(back_up(&mut world, "b1", 10800).is_empty());
    assert_eq!(back_up(&mut world, "b2", 10800), ["b1"]);
    world.list(&[stored("foreign", 5)]);
    assert_eq!(world.backup("b1").state(), BackupState::Unavailable);
    world.second = 10800 - PERIOD / 2 - 1;
    world.assert_idle();

    world.second += 1;
    let job = world.started();
    world.fail(&job, &Status::data_loss("a block is missing"));
    let is_failing = |world: &World| {
        condition::get(&world.backup("b2").status.as_ref().unwrap().conditions, CONDITION_LOCKED).is_some()
    };
    assert!(is_failing(&world));
    let problem = |world: &World| lock_problem(world.observed.target("default").unwrap(), world.now());
    assert!(problem(&world).unwrap().starts_with("backup b2: cannot extend the lock"));
    assert_eq!(extend(&mut world).backup.unwrap().name, "b1");
    assert_eq!([retain_until(&world, "b1"), retain_until(&world, "b2")], [Some(18000), Some(10800)]);
    world.assert_idle();

    world.second += 900;
    assert_eq!(extend(&mut world).others[0].name, "b1");
    assert!(!is_failing(&world));
    assert_eq!(problem(&world), None);
    assert_eq!([retain_until(&world, "b2"), retain_until(&world, "foreign")], [Some(18000), None]);
    world.assert_idle();
    world.second = 17000;
    assert!(problem(&world).is_some(), "a controller that has stopped is noticed");
}

#[test]
fn a_listing_does_not_complete_a_failed_backup() {
    let mut world = world();
    let job = world.begin_backup("b1");
    world.fail(&job, &Status::invalid_argument("the name is taken"));
    let snapshot = world.backup("b1").status.clone().unwrap().snapshot_uuid;
    world.list(&[BackupInfo { snapshot, ..stored("b1", 5) }]);
    assert_eq!(world.backup("b1").state(), BackupState::Failed);
}

#[test]
fn a_backup_that_a_read_only_target_leaves_without_any_lock_is_reported() {
    let mut world = World::new(json!({}));
    let job = world.begin_backup("b1");
    world.complete_backup(&job);
    let lock = json!({"mode": "compliance", "periodSeconds": PERIOD});
    world.set("BackupTarget", "default", json!({"spec": {"objectLock": lock, "readOnly": true}}));
    world.settle();
    assert!(lock_problem(world.observed.target("default").unwrap(), world.now()).unwrap().starts_with("backup b1"));
}

#[test]
fn a_shorter_period_resolves_an_extension_that_the_server_refused_as_too_long() {
    let mut world = world();
    back_up(&mut world, "b1", 10800);
    world.second = 10800 - PERIOD / 2;
    let job = world.started();
    world.fail(&job, &Status::invalid_argument("the period is too long"));
    world.set("BackupTarget", "default", json!({"spec": {"objectLock": {"periodSeconds": PERIOD / 2}}}));
    extend(&mut world);
    assert_eq!(lock_problem(world.observed.target("default").unwrap(), world.now()), None);
}

#[test]
fn a_writable_target_that_does_not_use_the_object_lock_of_its_bucket_is_reported() {
    for is_read_only in [false, true] {
        let mut world = World::new(json!({}));
        world.set("BackupTarget", "default", json!({"spec": {"readOnly": is_read_only}}));
        for is_unused in [true, false] {
            let job = world.sync();
            world.job(&job).unwrap().update.is_object_lock_unused = is_unused;
            world.finish(&job, &[]);
            let problem = lock_problem(world.observed.target("default").unwrap(), world.now());
            assert_eq!(problem.is_some(), is_unused && !is_read_only);
        }
    }
}
