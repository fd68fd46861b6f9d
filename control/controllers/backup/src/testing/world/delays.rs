//! Histories in which a volume, a backing image or a system backup cannot be stored, or a standby volume cannot follow.

use addax_api::backup::BackupState;
use addax_api::system_backup::{CONDITION_READY, REASON_VOLUMES_NOT_BACKED_UP};
use addax_api::volume::Robustness;
use addax_api::{BackupTarget, RecurringJob, condition};
use addax_plan::backup_health::{standby_problem, system_backup_problem};
use addax_proto::backup_v1::job::Task;
use tonic::{Code, Status};

use super::steps::Operation::*;
use super::steps::{Name, Operation, Pace};
use super::{BACKUP_JOB, Cluster, TARGET, World};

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

/// What a job does instead of finishing.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Hindrance {
    /// It advances slowly, or waits for a turn on its node.
    Slow,
    Stalled,
    Failing(Code),
}

const HINDRANCES: [Hindrance; 3] = [Hindrance::Slow, Hindrance::Stalled, Hindrance::Failing(Code::Unavailable)];

impl Cluster {
    /// Applies the hindrance to an attempt. Returns false if it does not select the attempt.
    pub(super) fn hinder(&mut self, index: usize) -> bool {
        let attempt = &mut self.attempts[index];
        let Some((_, hindrance)) = self.hindrance.filter(|(selects, _)| selects(&attempt.task)) else { return false };
        if let Hindrance::Failing(code) = hindrance {
            attempt.outcome = Some(Err(Status::new(code, "the request was rejected")));
        } else if !attempt.is_waiting {
            attempt.is_waiting = true;
            let job = self.api.observed.jobs.get_mut(&attempt.key).unwrap().get_mut(&attempt.id).unwrap();
            job.update.stalled = hindrance == Hindrance::Stalled;
            self.api.queue.insert(attempt.key.clone());
        }
        true
    }
}

fn hinder(world: &mut World, hindrance: Hindrance, selects: fn(&Task) -> bool) {
    world.clusters[0].hindrance = Some((selects, hindrance));
}

fn is_reported(world: &World) -> bool {
    system_backup_problem(world.clusters[0].api.observed.target(TARGET).unwrap()).is_some()
}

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
    for fault in FAULTS {
        let mut world = World::new(false);
        world.clusters[0].api.edit(BACKUP_JOB, |job: &mut RecurringJob| job.spec.concurrency = 1);
        perform(&mut world, &[Create(GOOD), Write(GOOD, 0, 2), fault[0], fault[1]]);
        (0..3).for_each(|_| run(&mut world, RunBackupJob));
        world.live_through(&[]);
        assert!(backups_of_bad(&world).contains(&BackupState::Completed), "{fault:?}");
    }
}

#[test]
fn only_backups_that_advance_occupy_the_turns_of_a_job() {
    for job in [RunBackupJob, RunSystemJob] {
        for hindrance in HINDRANCES {
            let mut world = World::new(false);
            perform(&mut world, &[BAD, "bad-2", "bad-3", "bad-4", "bad-5", GOOD].map(Create));
            hinder(&mut world, hindrance, |task| matches!(task, Task::Backup(backup) if backup.volume != GOOD));
            if hindrance == Hindrance::Slow {
                perform(&mut world, &[job, Wait(60)]);
                assert_eq!(world.clusters[0].api.observed.backups.of(GOOD).count(), 0);
            } else {
                run(&mut world, job);
            }
            world.live_through(&[]);
            assert_eq!(backups_of_bad(&world), [BackupState::Completed], "{job:?} {hindrance:?}");
        }
    }
}

#[test]
fn a_backing_image_delays_only_its_own_volumes_and_only_while_its_backup_advances() {
    for is_stored in [false, true] {
        for hindrance in HINDRANCES {
            let mut world = World::new(false);
            perform(&mut world, &[Create(GOOD), CreateOnImage(BAD), if is_stored { BackUpImage } else { ListStore }]);
            hinder(&mut world, hindrance, |task| matches!(task, Task::BackupImage(_)));
            run(&mut world, RunSystemJob);
            assert_eq!(backups_of_bad(&world).is_empty(), hindrance == Hindrance::Slow, "{hindrance:?}");
            run(&mut world, RunSystemJob);
            assert!(backups_of_bad(&world).contains(&BackupState::Completed), "{hindrance:?}");
            assert!(is_reported(&world), "{hindrance:?}");
            let requests = world.clusters[0].api.observed.image_backups.iter().filter(|found| !found.spec.imported);
            assert_eq!(requests.count(), 1, "{hindrance:?}");
            world.live_through(&[]);
            run(&mut world, RunSystemJob);
            assert!(!is_reported(&world), "{hindrance:?}");
        }
    }
}

#[test]
fn a_system_backup_that_cannot_store_its_document_is_reported_until_one_succeeds() {
    for code in [Code::Unavailable, Code::InvalidArgument] {
        let mut world = World::new(false);
        perform(&mut world, &[Create(GOOD), RunSystemJob]);
        assert!(!is_reported(&world));
        hinder(&mut world, Hindrance::Failing(code), |task| matches!(task, Task::PutSystemBackup(_)));
        run(&mut world, RunSystemJob);
        assert!(is_reported(&world), "{code:?}");
        hinder(&mut world, Hindrance::Slow, |task| matches!(task, Task::PutSystemBackup(_)));
        perform(&mut world, &[Restart(0), RunSystemJob]);
        assert!(is_reported(&world), "{code:?}");
        world.live_through(&[]);
        assert!(!is_reported(&world), "{code:?}");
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
