//! Runs and retention, checked by the actions that the plans request.

use addax_api::backup_target::DEFAULT;
use addax_api::history::BackupIdentity;
use addax_api::recurring_job::RecurringJobStatus;
use addax_api::{BackupTarget, BackupTargetSpec, RecurringJobSpec, VolumeSpec};
use serde_json::{Value, json};

use super::*;
use crate::plan::{Action, plan};

pub fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

/// A cluster with the target `default` and these volumes.
pub fn cluster(volumes: &[&str]) -> Observed {
    let mut observed = Observed::default();
    observed.targets.insert(BackupTarget::new(DEFAULT, BackupTargetSpec::new("vfs:///store")));
    for name in volumes {
        let mut volume = Volume::new(name, VolumeSpec::with_size(1 << 20));
        volume.metadata.uid = Some((*name).to_owned());
        volume.metadata.creation_timestamp = Some(Time(at(5)));
        observed.volumes.insert(volume);
    }
    observed
}

/// A backup of volume `a` that job `j` made at this second.
pub fn backup(name: &str, second: i64, state: BackupState) -> Backup {
    let mut backup = new_backup(name, "a", DEFAULT, (LABEL_TAKEN_BY, "j"));
    let status = backup.status.get_or_insert_default();
    let time = Some(Time(at(second)));
    status.state = state;
    status.snapshot_created_at = time.clone();
    status.completed_at = time.clone();
    status.identity =
        Some(BackupIdentity { volume_uid: "a".to_owned(), sequence: second, ..BackupIdentity::default() });
    backup.metadata.creation_timestamp = time;
    backup
}

/// A complete backup of another volume that had the name `a`.
pub fn namesake(name: &str, second: i64) -> Backup {
    let mut backup = backup(name, second, BackupState::Completed);
    backup.status.as_mut().unwrap().identity.as_mut().unwrap().volume_uid = "namesake".to_owned();
    backup
}

/// A system backup that job `j` made at this second.
pub fn system_backup(name: &str, second: i64, state: BackupState) -> SystemBackup {
    let mut backup =
        SystemBackup::new(name, SystemBackupSpec { backup_target: DEFAULT.to_owned(), ..Default::default() });
    backup.labels_mut().insert(LABEL_TAKEN_BY.to_owned(), "j".to_owned());
    backup.finalizers_mut().push(addax_api::backup::FINALIZER.to_owned());
    backup.metadata.uid = Some(name.to_owned());
    backup.metadata.creation_timestamp = Some(Time(at(second)));
    let status = backup.status.get_or_insert_default();
    status.state = state;
    status.created_at = Some(Time(at(second)));
    backup
}

/// The objects that a plan creates, the patches that it sends, and the names that it deletes.
pub fn writes(observed: &Observed, key: &Key, second: i64) -> (Vec<Value>, Vec<Value>, Vec<String>) {
    let mut created = Vec::new();
    let mut patches = Vec::new();
    let mut deleted = Vec::new();
    for action in plan(observed, key, at(second)).actions {
        match action {
            Action::Create { body, .. } => created.push(body),
            Action::Patch { patch, .. } => patches.push(patch),
            Action::Delete { object } => deleted.push(object.name),
            _ => {}
        }
    }
    (created, patches, deleted)
}

fn job(task: Task, run: u32) -> RecurringJob {
    let spec =
        RecurringJobSpec { retain: 2, groups: vec!["default".to_owned()], ..RecurringJobSpec::new(task, "@daily") };
    let mut job = RecurringJob::new("j", spec);
    job.metadata.uid = Some("job".to_owned());
    job.status = Some(RecurringJobStatus { run, last_start_time: Some(Time(at(100))), ..Default::default() });
    job
}

fn record(observed: &mut Observed, run: u32, phase: JobPhase) {
    let mut volume = observed.volumes.get("a").unwrap().clone();
    let run = JobRun { job: "job".to_owned(), run, phase, backup: "latest".to_owned(), ..JobRun::default() };
    volume.status.get_or_insert_default().recurring_jobs.insert("j".to_owned(), run);
    observed.volumes.insert(volume);
}

fn runs(volume: &str) -> Key {
    Key::RecurringRuns(volume.to_owned())
}

#[test]
fn volumes_take_turns_without_a_deadline_and_restoring_volumes_are_skipped() {
    let mut observed = cluster(&["a", "b", "c"]);
    let mut job = job(Task::Backup, 1);
    job.spec.concurrency = 1;
    observed.recurring_jobs.insert(job);
    let starting = |observed: &Observed| ["a", "b", "c"].map(|volume| writes(observed, &runs(volume), 100_000).1.len());
    assert_eq!(starting(&observed), [1, 0, 0]);
    record(&mut observed, 1, JobPhase::Done);
    assert_eq!(starting(&observed), [0, 1, 0]);
    let mut restoring = observed.volumes.get("b").unwrap().clone();
    restoring.spec.from_backup = Some(Default::default());
    observed.volumes.insert(restoring);
    assert_eq!(starting(&observed), [0, 0, 1]);
}

#[test]
fn every_nth_run_is_full_and_a_run_without_a_target_fails() {
    let mut observed = cluster(&["a"]);
    for (run, full) in [(1, json!(null)), (2, json!(null)), (3, json!(true)), (4, json!(null))] {
        let mut job = job(Task::Backup, run);
        job.spec.full_backup_interval = 3;
        observed.recurring_jobs.insert(job);
        record(&mut observed, run, JobPhase::Running);
        assert_eq!(writes(&observed, &runs("a"), 100).0[0]["spec"]["full"], full);
    }
    observed.targets.remove(DEFAULT);
    let (created, patches, _) = writes(&observed, &runs("a"), 100);
    assert_eq!((created.len(), &patches[0]["status"]["recurringJobs"]["j"]["phase"]), (0, &json!("failed")));
}

#[test]
fn retention_deletes_only_the_surplus_backups_of_this_job_after_a_success() {
    let mut observed = cluster(&["a"]);
    observed.recurring_jobs.insert(job(Task::Backup, 1));
    record(&mut observed, 1, JobPhase::Running);
    let [mut manual, mut imported, mut elsewhere] =
        ["manual", "imported", "elsewhere"].map(|name| backup(name, 6, BackupState::Completed));
    manual.labels_mut().clear();
    imported.spec.stored_name = "imported".to_owned();
    elsewhere.spec.backup_target = "other".to_owned();
    let complete = [("b10", 10), ("b20", 20), ("b30", 30)];
    let mut complete = complete.map(|(name, second)| backup(name, second, BackupState::Completed));
    // Neither a wrong clock nor a volume of the same name changes what is kept.
    complete[1].status.as_mut().unwrap().snapshot_created_at = Some(Time(at(90)));
    observed.backups.insert(namesake("predecessor", 1));
    observed.backups.insert(namesake("future-predecessor", 95));
    for backup in complete.into_iter().chain([manual, imported, elsewhere, backup("failed", 40, BackupState::Failed)]) {
        observed.backups.insert(backup);
    }
    let mut deleted_after = |state| {
        observed.backups.insert(backup("latest", 100, state));
        writes(&observed, &runs("a"), 100).2
    };
    assert_eq!(deleted_after(BackupState::InProgress), [""; 0]);
    assert_eq!(deleted_after(BackupState::Failed), ["failed"]);
    assert_eq!(deleted_after(BackupState::Completed), ["failed", "b20", "b10"]);
    assert_eq!(writes(&observed, &runs("a"), 100).1[0], json!({"spec": {"deletionPolicy": "Delete"}}));
    assert_eq!(writes(&observed, &runs("a"), 100).1[1], json!({"metadata": {"finalizers": ["addax.io/backup"]}}));

    observed.system_backups.insert(system_backup("s", 15, BackupState::Completed));
    assert_eq!(writes(&observed, &runs("a"), 100).2, ["failed", "b20"]);
    let mut by_age = job(Task::Backup, 1);
    by_age.spec.retain = 0;
    by_age.spec.retain_seconds = 1;
    observed.recurring_jobs.insert(by_age);
    assert_eq!(writes(&observed, &runs("a"), 100_000).2, ["failed", "b30", "b20"]);
}

#[test]
fn retention_deletes_the_backups_of_another_cluster_only_after_they_were_handed_over() {
    use addax_api::backup::LABEL_HANDED_OVER;
    use addax_api::claim::STORED_LABEL_STATUS;
    use addax_api::history::Ancestor;

    let of_claim = |mut backup: Backup, claim: &str| {
        let label = json!({"namespace": "shop", "pvcName": claim}).to_string();
        backup.status.as_mut().unwrap().labels.insert(STORED_LABEL_STATUS.to_owned(), label);
        backup
    };
    let mut observed = cluster(&["a"]);
    observed.recurring_jobs.insert(job(Task::Backup, 1));
    record(&mut observed, 1, JobPhase::Running);
    let mut latest = of_claim(backup("latest", 100, BackupState::Completed), "db");
    let ancestors = &mut latest.status.as_mut().unwrap().identity.as_mut().unwrap().ancestors;
    ancestors.push(Ancestor { volume_uid: "namesake".to_owned(), sequence: 30 });
    observed.backups.insert(latest);
    for (is_handed_over, expected) in [(false, &[][..]), (true, &["b20", "b10"])] {
        // The volume was restored from b30, so it does not continue the later backup.
        let all = [("b10", 10), ("b20", 20), ("b30", 30), ("later", 40), ("other-claim", 5), ("manual", 6)];
        for (name, second) in all {
            let mut old = of_claim(namesake(name, second), if name == "other-claim" { "web" } else { "db" });
            old.spec.volume = "earlier".to_owned();
            old.spec.stored_name = name.to_owned();
            old.labels_mut().retain(|_, _| name != "manual");
            old.labels_mut().extend(is_handed_over.then(|| (LABEL_HANDED_OVER.to_owned(), "true".to_owned())));
            observed.backups.insert(old);
        }
        assert_eq!(writes(&observed, &runs("a"), 100).2, expected);
    }
}

#[test]
fn a_backup_fails_only_if_it_has_stopped_advancing() {
    let mut observed = cluster(&["a"]);
    let mut running = backup("latest", 0, BackupState::InProgress);
    running.status.as_mut().unwrap().progress = 1;
    observed.backups.insert(running.clone());
    assert!(writes(&observed, &runs("a"), STALL_SECONDS - 1).1.is_empty());
    let check = writes(&observed, &runs("a"), STALL_SECONDS).1[0]["metadata"]["annotations"][PROGRESS_CHECK].clone();
    running.annotations_mut().insert(PROGRESS_CHECK.to_owned(), check.as_str().unwrap().to_owned());
    observed.backups.insert(running);
    assert!(writes(&observed, &runs("a"), 2 * STALL_SECONDS - 1).1.is_empty());
    assert_eq!(writes(&observed, &runs("a"), 2 * STALL_SECONDS).1[0]["status"]["state"], "failed");
}

#[test]
fn a_system_backup_job_runs_once_and_one_at_a_time() {
    let mut observed = cluster(&["a"]);
    let key = Key::RecurringJob("j".to_owned());
    let mut job = job(Task::SystemBackup, 1);
    observed.recurring_jobs.insert(job.clone());
    assert_eq!(writes(&observed, &runs("a"), 100), Default::default());
    let name = writes(&observed, &key, 100).0[0]["metadata"]["name"].as_str().unwrap().to_owned();
    observed.system_backups.insert(system_backup("earlier", 10, BackupState::InProgress));
    assert_eq!(writes(&observed, &key, 100), Default::default());
    let (created, patches, _) = writes(&observed, &key, 701);
    assert_eq!((created.len(), patches.len()), (0, 1), "the run is given up at its deadline");
    observed.system_backups.remove("earlier");
    job.annotations_mut().insert(LAST_SYSTEM_BACKUP.to_owned(), name);
    observed.recurring_jobs.insert(job);
    assert_eq!(writes(&observed, &key, 100), Default::default());
}

#[test]
fn an_expired_system_backup_takes_its_volume_backups_along_unless_they_are_still_needed() {
    let mut observed = cluster(&["a"]);
    let key = Key::RecurringJob("j".to_owned());
    observed.recurring_jobs.insert(job(Task::SystemBackup, 3));
    let made_by = |system: &str, second| backup(&hashed_name(system, &[system, "a"]), second, BackupState::Completed);
    for (name, second) in [("s1", 10), ("s2", 20), ("s3", 30)] {
        observed.system_backups.insert(system_backup(name, second, BackupState::Completed));
    }
    observed.backups.insert(made_by("s1", 9));
    observed.backups.insert(made_by("s3", 29));
    assert_eq!(writes(&observed, &key, 100).2, ["s1"], "s2 refers to the volume backup of s1");
    observed.backups.insert(made_by("s2", 19));
    assert_eq!(writes(&observed, &key, 100).2, [made_by("s1", 9).name_any().as_str(), "s1"]);
    observed.system_backups.insert(system_backup("s4", 40, BackupState::Failed));
    assert_eq!(writes(&observed, &key, 100).2, [""; 0]);
}

#[test]
fn overlapping_runs_starve_no_volume_and_skip_no_full_backup() {
    let mut observed = cluster(&["a", "b"]);
    let mut job = job(Task::Backup, 7);
    job.spec.concurrency = 1;
    job.spec.full_backup_interval = 3;
    for (phase, next) in [(JobPhase::Running, "a"), (JobPhase::Done, "b")] {
        record(&mut observed, 1, phase);
        assert_eq!(next_volumes(&observed, &job), [runs(next)]);
    }
    assert_eq!(["a", "b"].map(|volume| next_run(&job, observed.volumes.get(volume).unwrap())), [6, 7]);
}

#[test]
fn a_corrupt_or_unavailable_backup_expires_only_after_a_newer_one_can_be_restored() {
    use addax_api::backup::{CONDITION_READY, REASON_CORRUPT};

    for (state, reason) in [(BackupState::Completed, REASON_CORRUPT), (BackupState::Unavailable, "Unreadable")] {
        let mut observed = cluster(&[]);
        let key = Key::RecurringJob("j".to_owned());
        observed.recurring_jobs.insert(job(Task::SystemBackup, 3));
        for (name, second) in [("s1", 10), ("s2", 20), ("s3", 30)] {
            observed.system_backups.insert(system_backup(name, second, BackupState::Completed));
        }
        let name = hashed_name("s1", &["s1", "a"]);
        let mut damaged = backup(&name, 9, state);
        let conditions = &mut damaged.status.get_or_insert_default().conditions;
        addax_api::condition::set(conditions, CONDITION_READY, false, reason, "", at(11));
        observed.backups.insert(damaged);
        assert_eq!(writes(&observed, &key, 100).2, ["s1"]);
        observed.backups.insert(backup("older", 6, BackupState::Completed));
        observed.backups.insert(namesake("namesake", 15));
        assert_eq!(writes(&observed, &key, 100).2, ["s1"]);
        observed.backups.insert(backup("newer", 19, BackupState::Completed));
        assert_eq!(writes(&observed, &key, 100).2, [name.as_str(), "s1"]);
    }
}
