//! Histories in which one volume cannot be backed up, or a standby volume cannot follow.

use addax_api::backup::BackupState;
use addax_api::system_backup::{CONDITION_READY, REASON_VOLUMES_NOT_BACKED_UP};
use addax_api::volume::Robustness;
use addax_api::{BackupTarget, RecurringJob, condition};
use addax_plan::backup_health::standby_problem;

use super::steps::Operation::*;
use super::steps::{Name, Operation, Pace};
use super::{BACKUP_JOB, TARGET, World};

/// The name of the volume with the fault sorts first, so that it gets the first turn.
const BAD: Name = "bad";
const GOOD: Name = "good";

/// A loading volume, two unavailable ones, and one that is slow for no known reason.
const FAULTS: [[Operation; 2]; 4] = [
    [StallSource(true), Import(BAD)],
    [Create(BAD), StallSnapshots(BAD, Robustness::Faulted)],
    [Create(BAD), StallSnapshots(BAD, Robustness::Unknown)],
    [Create(BAD), StallSnapshots(BAD, Robustness::Healthy)],
];

fn perform(world: &mut World, operations: &[Operation]) {
    world.perform(&Vec::from_iter(operations.iter().map(|operation| (0, *operation, Pace::Settle))));
}

/// Runs a job, and asserts that it backs up the healthy volume.
fn run(world: &mut World, job: Operation) {
    let started = world.clusters[0].api.time();
    perform(world, &[job, Wait(30)]);
    let status = world.clusters[0].api.observed.volumes.get(GOOD).unwrap().status.clone().unwrap();
    assert!(status.last_backup.unwrap().targets[TARGET].0 >= started.0);
}

fn backups_of_bad(world: &World) -> Vec<BackupState> {
    world.clusters[0].api.observed.backups.of(BAD).map(addax_api::Backup::state).collect()
}

#[test]
fn one_volume_does_not_delay_system_backups_and_its_late_backup_completes_and_expires() {
    for fault in FAULTS {
        let mut world = World::new(false);
        perform(&mut world, &[Create(GOOD), Write(GOOD, 0, 2), fault[0], fault[1]]);
        for _ in 0..3 {
            run(&mut world, RunSystemJob);
            perform(&mut world, &[Restart(0)]);
        }
        let systems = world.clusters[0].api.observed.system_backups.iter();
        let complete = systems
            .filter_map(|found| found.status.clone())
            .find(|status| status.state == BackupState::Completed)
            .unwrap();
        let ready = condition::get(&complete.conditions, CONDITION_READY).unwrap();
        assert_eq!(ready.reason, REASON_VOLUMES_NOT_BACKED_UP);
        assert!(ready.message.contains("are not included: bad"), "{ready:?}");
        assert_eq!(backups_of_bad(&world), [BackupState::Pending], "{fault:?}");
        world.live_through(&[]);
        assert_eq!(backups_of_bad(&world), [BackupState::Completed], "{fault:?}");
        run(&mut world, RunSystemJob);
        assert_eq!(backups_of_bad(&world), [BackupState::Completed], "{fault:?}");
    }
}

#[test]
fn one_volume_does_not_delay_a_backup_job() {
    // Only the slow volume occupies a turn.
    for (fault, concurrency) in FAULTS.into_iter().zip([1, 1, 1, 2]) {
        let mut world = World::new(false);
        world.clusters[0].api.edit(BACKUP_JOB, |job: &mut RecurringJob| job.spec.concurrency = concurrency);
        perform(&mut world, &[Create(GOOD), Write(GOOD, 0, 2), fault[0], fault[1]]);
        (0..3).for_each(|_| run(&mut world, RunBackupJob));
        world.live_through(&[]);
        assert!(backups_of_bad(&world).contains(&BackupState::Completed), "{fault:?}");
    }
}

#[test]
fn a_standby_volume_is_reported_if_its_source_or_its_target_stops() {
    let is_behind = |world: &World| {
        let api = &world.clusters[0].api;
        standby_problem(api.observed.volumes.get(BAD).unwrap(), api.now).is_some()
    };
    let mut world = World::new(false);
    perform(&mut world, &[Create(GOOD), Write(GOOD, 0, 2), BackUp(GOOD, "first"), CreateStandby(BAD, 0)]);
    assert!(!is_behind(&world));
    perform(&mut world, &[Skew(27)]);
    assert!(is_behind(&world));
    perform(&mut world, &[BackUp(GOOD, "second"), ListStore]);
    assert!(!is_behind(&world));
    world.clusters[0].api.edit(TARGET, |target: &mut BackupTarget| target.spec.suspend = true);
    world.run_for(8);
    assert!(is_behind(&world));
}
