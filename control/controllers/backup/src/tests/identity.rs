//! Reused names, forks and wrong clocks (rule 29, identity).

use addax_api::backup_volume::CONDITION_ORDERED;
use addax_api::history::sequence;
use addax_proto::backup_v1::{Ancestor, RestoreTask};

use super::*;

/// A backup of the volume with this UID, at a position in its history.
fn of(volume: &str, position: u64, name: &str, second: i64) -> BackupInfo {
    BackupInfo { volume_uid: volume.to_owned(), sequence: sequence(1, position), ..stored(name, second) }
}

fn restored_from(origin: &BackupInfo, backup: BackupInfo) -> BackupInfo {
    let ancestors = vec![Ancestor { volume_uid: origin.volume_uid.clone(), sequence: origin.sequence }];
    BackupInfo { ancestors, ..backup }
}

fn task(job: &Started) -> &RestoreTask {
    let Task::Restore(task) = &job.task else { panic!("{job:?}") };
    task
}

/// A standby volume that was created from the named backup, and has applied the newest backup of its volume.
fn following(backup: &str, backups: &[BackupInfo]) -> World {
    let mut world = World::new(json!({"fromBackup": {"volume": "v", "backup": backup}, "standby": "follow"}));
    world.observed.jobs.remove(&Key::Restore("v".to_owned()));
    world.jobs.clear();
    let job = world.begin_restore(backups);
    world.finish(&job, &[]);
    world.take_snapshots();
    assert!(!world.serve_ticket());
    world
}

/// Lists the store, and returns the job with which the standby volume applies the next backup.
fn next_job(world: &mut World, backups: &[BackupInfo]) -> Started {
    world.list(backups);
    assert!(world.serve_ticket(), "{:?}", world.restore());
    world.started()
}

#[test]
fn an_increment_names_its_base_by_id_and_a_replaced_base_is_not_a_fork() {
    let mut world = following("daily", &[of("a", 1, "daily", 10)]);
    let job = next_job(&mut world, &[of("a", 2, "daily", 20)]);
    assert_eq!(task(&job).base_id, "daily@10");
    assert_eq!(task(&job).backup_id, "daily@20");

    // The backup is replaced again before the job opens it.
    world.fail(&job, &Status::not_found("replaced"));
    world.second += 10;
    world.settle();
    let listing = world.jobs.iter().position(|job| matches!(job.task, Task::List(_))).unwrap();
    let listing = world.jobs.remove(listing);
    world.jobs.clear();
    world.finish(&listing, &[of("a", 3, "daily", 30)]);
    let job = world.started();
    assert_eq!(task(&job).backup_id, "daily@30");
    assert_eq!(contents(&job), None);
}

#[test]
fn a_standby_volume_follows_ancestry_and_a_wrong_clock_is_reported() {
    let future = of("a", 1, "future", 1_000_000);
    let mut world = following("future", std::slice::from_ref(&future));
    let job = next_job(&mut world, &[of("a", 2, "final", 20), future]);
    assert_eq!(task(&job).backup, "final");
    let status = world.observed.backup_volumes.iter().next().unwrap().status.clone().unwrap();
    assert_eq!(status.last_backup, "final");
    assert_eq!(condition::get(&status.conditions, CONDITION_ORDERED).unwrap().reason, "ClockSkew");
}

#[test]
fn a_standby_volume_stops_at_a_namesake_or_a_fork_until_the_operator_chooses() {
    let before = of("a", 1, "before", 10);
    let second = restored_from(&before, of("b", 1, "second", 20));
    for other in [of("c", 1, "namesake", 5), of("a", 2, "outdated", 30)] {
        let mut world = following("second", &[before.clone(), second.clone()]);
        let all = [before.clone(), second.clone(), other.clone()];
        world.list(&all);
        assert_eq!(world.restore().rival_volume_uids, std::slice::from_ref(&other.volume_uid));
        world.set("Volume", "v", json!({"spec": {"standby": "activate"}}));
        let listing = world.started();
        world.finish(&listing, &all);
        assert!(world.volume().is_restoring() && !world.serve_ticket());

        let answer = json!({"volumeUID": other.volume_uid, "ignoredVolumeUIDs": ["a", "b"]});
        world.set("Volume", "v", json!({"spec": {"standbySource": answer}}));
        assert!(world.serve_ticket() && world.restore().rival_volume_uids.is_empty());
        assert_eq!(task(&world.started()).backup, other.name);
    }
}

#[test]
fn a_standby_volume_returns_to_an_older_backup_only_if_the_operator_discards_the_applied_one() {
    let mut world = following("bad", &[of("a", 5, "bad", 10)]);
    world.list(&[of("a", 2, "good", 20)]);
    assert!(world.restore().error.contains("addax volume follow v --backup good") && !world.serve_ticket());
    let applied = world.restore().restored.unwrap().id;
    world.set("Volume", "v", json!({"spec": {"standbySource": {"discardedBackupID": applied}}}));
    assert!(world.serve_ticket());
    assert_eq!(task(&world.started()).backup, "good");
}

#[test]
fn a_failback_follows_the_side_of_the_fork_that_was_named() {
    let before = of("a", 1, "before", 10);
    let second = restored_from(&before, of("b", 1, "second", 20));
    let world = following("second", &[before, second, of("a", 2, "outdated", 30)]);
    assert_eq!(world.restore().restored_backup, "second");
    assert_eq!(world.volume().spec.standby_source.as_ref().unwrap().ignored_volume_uids, ["a"]);
}

#[test]
fn an_unreadable_backup_stops_a_standby_volume_if_the_last_backup_is_of_an_ignored_volume() {
    let own = of("a", 1, "own", 10);
    let ignored = of("b", 1, "ignored", 30);
    let mut world = following("own", &[own.clone(), ignored.clone()]);
    let unreadable = BackupInfo { name: "newer".to_owned(), error: "bad JSON".to_owned(), ..BackupInfo::default() };
    world.list(&[own, unreadable, ignored]);
    assert!(world.restore().error.contains("bad JSON"), "{:?}", world.restore());
}

#[test]
fn a_restore_fails_if_its_backup_was_replaced_or_the_newest_is_ambiguous() {
    for (from, error) in [
        (json!({"volume": "v", "backup": "b1", "id": "b1@5"}), "another one of the same name"),
        (json!({"volume": "v", "backup": "b1", "volumeUID": "b"}), "another one of the same name"),
        (json!({"volume": "v"}), "no single newest backup"),
    ] {
        let mut world = World::new(json!({ "fromBackup": from }));
        let listing = world.started();
        world.finish(&listing, &[of("a", 1, "b1", 10), of("b", 1, "b2", 20)]);
        assert_eq!(world.restore().phase, RestorePhase::Failed);
        assert!(world.restore().error.contains(error), "{:?}", world.restore());
    }
}

#[test]
fn the_backups_of_a_restored_volume_record_their_ancestor() {
    let mut world = World::new(json!({"fromBackup": {"volume": "v", "backup": "b1"}}));
    let job = world.begin_restore(&[of("a", 1, "b1", 10)]);
    world.finish(&job, &[]);
    world.serve_ticket();
    world.set("Backup", "b2", json!({"spec": {"volume": "v"}}));
    world.settle();
    let snapshot = world.observed.snapshots.iter().next().unwrap().name_any();
    let status = json!({"ready": true, "uuid": "u", "epoch": 2, "treeVersion": 1, "replicas": {"n1": {}}});
    world.set("Snapshot", &snapshot, json!({ "status": status }));
    let Task::Backup(task) = world.started().task else { panic!("no backup was started") };
    assert_eq!(task.volume_uid, "v");
    assert_eq!(task.ancestors, [Ancestor { volume_uid: "a".to_owned(), sequence: sequence(1, 1) }]);
}

#[test]
fn deleting_the_object_of_a_replaced_backup_keeps_the_namesake() {
    for is_listed in [false, true] {
        let mut world = World::new(json!({}));
        world.list(&[stored("b1", 10)]);
        world.set("Backup", "b1", json!({"spec": {"deletionPolicy": DeletionPolicy::Delete}}));
        world.settle();
        if is_listed {
            world.list(&[stored("b1", 20)]);
            assert_eq!(world.reason("b1"), "Replaced");
            assert!(world.observed.backups.iter().any(|backup| backup.id() == "b1@20"));
        }
        world.delete("Backup", "b1");
        if is_listed {
            world.assert_idle();
        } else {
            assert!(matches!(world.started().task, Task::Delete(task) if task.ids["b1"] == "b1@10"));
        }
    }
}
