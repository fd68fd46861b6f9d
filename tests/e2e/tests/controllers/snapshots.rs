//! Snapshots, reverts, clones and recurring jobs.

use crate::cluster::*;

const S: &str = "snapshots/s";
const J: &str = "recurringjobs/j";

fn job(c: &Cluster, task: &str, retain: u32) {
    c.create(J, json!({"spec": {"task": task, "schedule": "0 0 29 2 *", "groups": ["default"], "retain": retain}}));
}

#[track_caller]
fn run(c: &Cluster, run: u32, phase: &str) {
    c.edit(J, json!({"runNow": run.to_string()}));
    c.status(V, json!({"recurringJobs": {"j": {"run": run, "phase": phase}}}));
}

fn a_snapshot_is_taken_when_the_record_names_it(c: &mut Cluster) {
    c.serve("12");
    let taken = c.snapshot("s");
    c.status(V, json!({"config": {"snapshots": {"version": 1, "last": taken["uuid"]}}}));
    c.told(S, "Created");
}

fn a_snapshot_waits_for_its_volume_and_needs_no_attachment(c: &mut Cluster) {
    c.create(S, json!({"spec": {"volume": "v"}}));
    c.says(S, "Ready", "NoVolume", "");
    c.make("v", "1", json!({}));
    c.says(S, "Ready", "Created", "");
    c.stays(V, json!({"status": {"state": "detached", "maintenance": null}}));
}

fn the_attempt_after_a_failed_one_has_another_name(c: &mut Cluster) {
    c.serve("1");
    c.refuse("create_snapshot", Code::FailedPrecondition);
    c.create(S, json!({"spec": {"volume": "v"}}));
    c.told(S, "Failed");
    c.refuse_nothing();
    let status = c.status(S, json!({"ready": true}));
    assert!(status["abandoned"][0].is_string() && status["abandoned"][0] != status["uuid"]);
}

fn the_chain_closes_over_a_deleted_snapshot(c: &mut Cluster) {
    c.serve("1");
    assert_eq!(["a", "b", "s"].map(|name| c.snapshot(name))[2]["parent"], "b");
    c.delete("snapshots/b");
    c.status(S, json!({"parent": "a"}));
}

fn a_replica_that_returns_deletes_a_snapshot_whose_object_is_gone(c: &mut Cluster) {
    c.serve("12");
    c.snapshot("s");
    c.count("replicas", json!({"status": {"snapshots": {c.get(S)["status"]["uuid"].as_str().unwrap(): {}}}}), 2);
    c.lose("n2");
    c.delete(S);
    c.snapshots_on("2");
    c.until(S, GONE);
    c.bring("n2");
    c.snapshots_on("");
}

fn snapshots_are_limited_by_count(c: &mut Cluster) {
    c.serve("1");
    c.edit(V, json!({"snapshotMaxCount": 1}));
    c.snapshot("a");
    c.create(S, json!({"spec": {"volume": "v"}}));
    c.says(S, "Ready", "LimitReached", "snapshotMaxCount");
    c.delete("snapshots/a");
    c.says(S, "Ready", "Created", "");
}

fn snapshots_are_limited_by_size(c: &mut Cluster) {
    c.serve("1");
    c.edit(V, json!({"snapshotMaxSize": 4096}));
    c.snapshot("a");
    c.create(S, json!({"spec": {"volume": "v"}}));
    c.says(S, "Ready", "LimitReached", "snapshotMaxSize");
}

fn a_replica_gets_the_snapshot_that_it_has_missed(c: &mut Cluster) {
    c.serve("12");
    c.lose("n2");
    c.in_sync("1");
    c.snapshot("s");
    c.bring("n2");
    c.snapshots_on("12");
    c.says(S, "Complete", "OnAllReplicas", "");
}

fn snapshots_move_with_an_only_copy(c: &mut Cluster) {
    c.serve("2");
    c.snapshot("s");
    c.edit(V, json!({"dataLocality": "best-effort"}));
    c.data("1");
    c.snapshots_on("1");
    c.stays(S, json!({"status": {"ready": true}}));
}

fn snapshots_go_with_their_volume(c: &mut Cluster) {
    c.serve("1");
    c.snapshot("s");
    c.detach();
    c.delete(V);
    c.until(S, GONE);
}

fn a_detached_volume_is_reverted(c: &mut Cluster) {
    c.serve("12");
    let taken = c.snapshot("s");
    c.detach();
    c.edit(V, json!({"revert": {"id": "1", "snapshot": "s"}}));
    c.status(V, json!({"state": "detached", "revert": {"phase": "reverted"}, "config": {"snapshots": {"headParent": taken["uuid"]}}}));
}

fn a_volume_in_use_is_not_reverted(c: &mut Cluster) {
    c.serve("1");
    c.snapshot("s");
    c.edit(V, json!({"revert": {"id": "1", "snapshot": "s"}}));
    c.status(V, json!({"revert": {"phase": "rejected"}}));
}

fn a_clone_lies_beside_its_snapshot_and_keeps_it(c: &mut Cluster) {
    c.serve("23");
    c.snapshot("s");
    c.says(S, "Complete", "OnAllReplicas", "");
    c.rest();
    c.declare("w", json!({"numberOfReplicas": 2, "source": {"snapshot": "s"}}));
    c.status("volumes/w", json!({"state": "detached"}));
    c.data("2233");
    c.delete(S);
    c.says(S, "DeletionBlocked", "RemovingReplicas", "`addax volume flatten w`");
    c.delete("volumes/w");
    c.until(S, GONE);
}

fn a_full_clone_lies_anywhere(c: &mut Cluster) {
    c.serve("1");
    c.snapshot("s");
    c.make("w", "4", json!({"source": {"snapshot": "s", "full": true}}));
    c.delete(S);
    c.until(S, GONE);
    c.data("14");
}

fn a_job_follows_its_schedule(c: &mut Cluster) {
    c.serve("1");
    c.create(J, json!({"spec": {"task": "snapshot", "schedule": "* * * * * *", "groups": ["default"], "retain": 9}}));
    wait(|| c.list("snapshots", &json!({"status": {"ready": true}})).len(), |taken| *taken > 1);
}

fn a_schedule_is_in_its_time_zone(c: &mut Cluster) {
    c.create(J, json!({"spec": {"task": "snapshot-cleanup", "schedule": "0 3 * * *", "timeZone": "Asia/Kolkata"}}));
    wait(|| c.get(J)["status"]["nextScheduleTime"].to_string(), |next| next.contains("T21:30:00Z"));
}

fn a_schedule_that_cannot_be_read_says_so(c: &mut Cluster) {
    c.create(J, json!({"spec": {"task": "snapshot-cleanup", "schedule": "61 * * * *"}}));
    c.says(J, "Scheduled", "InvalidSchedule", "61");
}

fn a_suspended_job_has_no_next_run(c: &mut Cluster) {
    c.create(J, json!({"spec": {"task": "snapshot-cleanup", "schedule": "* * * * * *", "suspend": true}}));
    c.says(J, "Scheduled", "Suspended", "");
    c.stays(J, json!({"status": {"nextScheduleTime": null, "run": null}}));
}

fn a_job_keeps_so_many_of_its_own_snapshots(c: &mut Cluster) {
    c.serve("1");
    c.snapshot("s");
    job(c, "snapshot", 1);
    (1..=2).for_each(|number| run(c, number, "done"));
    c.count("snapshots", json!({}), 2);
    c.status(S, json!({"ready": true}));
}

fn a_job_deletes_by_age_but_never_the_newest(c: &mut Cluster) {
    c.serve("1");
    c.snapshot("a");
    c.snapshot("s");
    c.create(J, json!({"spec": {"task": "snapshot-delete", "schedule": "* * * * * *", "groups": ["default"], "retainSeconds": 1}}));
    c.until("snapshots/a", GONE);
    c.delete(J);
    c.stays(S, json!({"status": {"ready": true}}));
}

fn cleanup_deletes_what_jobs_have_left_that_are_gone(c: &mut Cluster) {
    c.serve("1");
    c.snapshot("a");
    c.snapshot("s");
    c.patch(S, json!({"metadata": {"labels": {"addax.io/recurring-job": "gone"}}}));
    c.rest();
    job(c, "snapshot-cleanup", 0);
    run(c, 1, "done");
    c.until(S, GONE);
    c.status("snapshots/a", json!({"ready": true}));
}

fn a_job_skips_a_detached_volume_only_while_it_is_unchanged(c: &mut Cluster) {
    c.make("v", "1", json!({}));
    job(c, "snapshot", 1);
    run(c, 1, "done");
    run(c, 2, "skipped");
    // The maintenance engine of the first run is also on n1, and `attach` must not mistake it for its own.
    c.status(V, json!({"state": "detached"}));
    c.attach("v", "n1");
    c.detach();
    run(c, 3, "done");
}

fn labels_choose_the_jobs_of_a_volume(c: &mut Cluster) {
    for (volume, label) in [("v", "recurring-job.addax.io/j"), ("w", "recurring-job-group.addax.io/other")] {
        c.create(
            &format!("volumes/{volume}"),
            json!({"metadata": {"labels": {label: "enabled"}}, "spec": {"size": GIB}}),
        );
    }
    job(c, "snapshot-cleanup", 0);
    run(c, 1, "done");
    c.stays("volumes/w", json!({"status": {"recurringJobs": null}}));
}

fn a_job_runs_on_so_many_volumes_at_once(c: &mut Cluster) {
    c.serve("1");
    c.make("w", "2", json!({}));
    c.refuse("trim_volume", Code::Unavailable);
    job(c, "filesystem-trim", 0);
    c.edit(J, json!({"concurrency": 1}));
    run(c, 1, "running");
    c.stays("volumes/w", json!({"status": {"recurringJobs": null}}));
    c.refuse_nothing();
    c.status("volumes/w", json!({"recurringJobs": {"j": {"phase": "skipped"}}}));
}

fn a_job_trims_what_is_mounted_and_tells_of_failures(c: &mut Cluster) {
    c.serve("1");
    job(c, "filesystem-trim", 0);
    run(c, 1, "skipped");
    c.fleet.change("n1", |machine| machine.trim.file_systems = 1);
    run(c, 2, "done");
    c.fleet.change("n1", |machine| machine.trim.error = "no".to_owned());
    run(c, 3, "failed");
    c.told(V, "RecurringJobFailed");
}

scenarios![
    a_snapshot_is_taken_when_the_record_names_it,
    a_snapshot_waits_for_its_volume_and_needs_no_attachment,
    the_attempt_after_a_failed_one_has_another_name,
    the_chain_closes_over_a_deleted_snapshot,
    a_replica_that_returns_deletes_a_snapshot_whose_object_is_gone,
    snapshots_are_limited_by_count,
    snapshots_are_limited_by_size,
    a_replica_gets_the_snapshot_that_it_has_missed,
    snapshots_move_with_an_only_copy,
    snapshots_go_with_their_volume,
    a_detached_volume_is_reverted,
    a_volume_in_use_is_not_reverted,
    a_clone_lies_beside_its_snapshot_and_keeps_it,
    a_full_clone_lies_anywhere,
    a_job_follows_its_schedule,
    a_schedule_is_in_its_time_zone,
    a_schedule_that_cannot_be_read_says_so,
    a_suspended_job_has_no_next_run,
    a_job_keeps_so_many_of_its_own_snapshots,
    a_job_deletes_by_age_but_never_the_newest,
    cleanup_deletes_what_jobs_have_left_that_are_gone,
    a_job_skips_a_detached_volume_only_while_it_is_unchanged,
    labels_choose_the_jobs_of_a_volume,
    a_job_runs_on_so_many_volumes_at_once,
    a_job_trims_what_is_mounted_and_tells_of_failures,
];
