//! Recurring jobs on a cluster of real processes: on a schedule in seconds, across manager crashes, and on request.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use e2e::cluster::LocalCluster;
use e2e::objects::{Objects, wait};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

fn list(cluster: &LocalCluster, volume: &str) -> Vec<Value> {
    cluster.json(&["snapshot", "list", volume]).unwrap().as_array().unwrap().clone()
}

/// Number of the job's latest run.
fn run(cluster: &LocalCluster, job: &str) -> u64 {
    let shown = cluster.json(&["recurring-job", "show", job]).unwrap();
    shown[0]["job"]["status"]["run"].as_u64().unwrap_or(0)
}

fn wait_run(cluster: &LocalCluster, job: &str, number: u64) {
    let until = Instant::now() + WAIT_TIMEOUT;
    while run(cluster, job) < number {
        assert!(Instant::now() < until, "no run {number}: {}", cluster.cli(&["recurring-job", "show", job]).unwrap());
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// The phase of the latest run on a volume.
fn phase(cluster: &LocalCluster, job: &str, volume: &str) -> Value {
    let shown = cluster.json(&["recurring-job", "show", job]).unwrap();
    let of = shown[0]["volumes"].as_array().unwrap().iter().find(|of| of["volume"] == volume);
    of.unwrap_or_else(|| panic!("{job} is not for {volume}: {shown:#}"))["run"]["phase"].clone()
}

/// Whether the job's latest run has finished on the volume.
fn is_over(cluster: &LocalCluster, job: &str, volume: &str) -> bool {
    let shown = cluster.json(&["recurring-job", "show", job]).unwrap();
    let of = shown[0]["volumes"].as_array().unwrap().iter().find(|of| of["volume"] == volume).unwrap().clone();
    of["run"]["phase"] == "done" && of["run"]["run"] == shown[0]["job"]["status"]["run"]
}

/// The runs of the job that took the volume's snapshots.
fn runs_of(cluster: &LocalCluster, volume: &str) -> Vec<String> {
    let word = |snapshot: &Value| {
        let text = snapshot["spec"]["description"].as_str().unwrap().to_owned();
        text.split_once(", ").map_or(text.clone(), |(_, run)| run.split(" of ").next().unwrap().to_owned())
    };
    list(cluster, volume).iter().map(word).collect()
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn jobs_go_on_by_their_schedule_whoever_dies() {
    let cluster = LocalCluster::up(3).unwrap();
    for (volume, node) in [("one", "node-1"), ("two", "node-2")] {
        cluster.create(volume, 64).unwrap();
        cluster.attach(volume, node, 60).unwrap();
    }
    cluster.create("idle", 64).unwrap();

    let refused = cluster.cli(&["recurring-job", "create", "bad", "--schedule", "61 * * * *", "--retain", "1"]);
    assert!(refused.unwrap_err().to_string().contains("schedule: \"61 * * * *\""));
    let refused = cluster.cli(&["recurring-job", "create", "bad", "--schedule", "@daily"]).unwrap_err().to_string();
    assert!(refused.contains("retain or retainSeconds must be given"), "{refused}");

    let every_two_seconds = ["--schedule", "*/2 * * * * *", "--group", "default", "--retain", "3"];
    cluster.cli(&[&["recurring-job", "create", "often"][..], &every_two_seconds].concat()).unwrap();
    wait_run(&cluster, "often", 5);
    // Kill the owner of the job, and then the owner of a volume.
    let owner = cluster.json(&["recurring-job", "show", "often"]).unwrap()[0]["job"]["status"]["ownerID"].clone();
    let owner = owner.as_str().unwrap();
    for node in [owner, "node-2"] {
        let managers = cluster.processes_of_role(node, "manager");
        LocalCluster::signal(&managers, Signal::SIGKILL).unwrap();
        // Volumes there wait for it, and so does the job's next run.
        std::thread::sleep(Duration::from_secs(3));
        cluster.start("manager", Some(node)).unwrap();
        let next = run(&cluster, "often") + 3;
        wait_run(&cluster, "often", next);
    }
    cluster.cli(&["recurring-job", "suspend", "often"]).unwrap();
    // Wait for the current run to finish.
    let until = Instant::now() + WAIT_TIMEOUT;
    while !["one", "two"].iter().all(|volume| is_over(&cluster, "often", volume)) {
        assert!(Instant::now() < until, "{}", cluster.cli(&["recurring-job", "show", "often"]).unwrap());
        std::thread::sleep(Duration::from_millis(200));
    }
    assert_eq!((phase(&cluster, "often", "idle"), runs_of(&cluster, "idle").len()), ("skipped".into(), 1));
    let stopped = run(&cluster, "often");
    for volume in ["one", "two"] {
        // A run is done as soon as it has requested the deletion of the expired snapshots.
        let runs = wait(|| runs_of(&cluster, volume), |runs| runs.len() == 3);
        assert_eq!((runs.len(), runs.iter().collect::<BTreeSet<_>>().len()), (3, 3), "{runs:?}");
        assert_eq!(runs.last(), Some(&format!("run {stopped}")));
    }
    std::thread::sleep(Duration::from_secs(3));
    assert_eq!(run(&cluster, "often"), stopped, "it is suspended");

    // A requested run affects only the volume that selects the job by name. The other volumes keep their jobs.
    cluster.cli(&["recurring-job", "create", "own", "--schedule", "@yearly", "--retain", "1"]).unwrap();
    cluster.cli(&["recurring-job", "assign", "one", "--job", "own"]).unwrap();
    let shown = cluster.json(&["recurring-job", "run-now", "own"]).unwrap();
    let volumes = shown[0]["volumes"].as_array().unwrap();
    assert_eq!((volumes.len(), &volumes[0]["run"]["phase"]), (1, &Value::from("done")), "{shown:#}");
    assert_eq!((list(&cluster, "one").len(), list(&cluster, "two").len()), (4, 3));

    let changed = cluster.json(&["recurring-job", "set", "own", "--retain-age", "2d", "--groups", "a,b"]).unwrap();
    let spec = &changed[0]["spec"];
    assert_eq!((&spec["retain"], &spec["retainSeconds"]), (&Value::from(1), &Value::from(172_800)), "{spec}");
    assert_eq!(spec["groups"], Value::from(["a", "b"]));
    let refused = cluster.cli(&["recurring-job", "set", "own", "--time-zone", "Moon"]).unwrap_err().to_string();
    assert!(refused.contains("Moon"), "{refused}");

    // Snapshots of a deleted job no longer belong to any job.
    cluster.cli(&["recurring-job", "delete", "often"]).unwrap();
    let cleanup = ["--task", "snapshot-cleanup", "--schedule", "@weekly", "--group", "default"];
    cluster.cli(&[&["recurring-job", "create", "tidy"][..], &cleanup].concat()).unwrap();
    cluster.cli(&["recurring-job", "run-now", "tidy"]).unwrap();
    let until = Instant::now() + WAIT_TIMEOUT;
    while !list(&cluster, "two").is_empty() {
        assert!(Instant::now() < until, "{:#?}", list(&cluster, "two"));
        std::thread::sleep(Duration::from_millis(200));
    }
    assert_eq!(list(&cluster, "one").len(), 4, "it is not in the default group");
    let table = cluster.cli(&["recurring-job", "list"]).unwrap();
    assert!(table.contains("tidy") && table.contains("ScheduleActive") && !table.contains("often"), "{table}");
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_snapshot_job_keeps_the_default_backups_and_their_end_is_reported() {
    let cluster = LocalCluster::up(1).unwrap();
    let run = |line: &str| cluster.cli(&Vec::from_iter(line.split(' '))).unwrap();
    let store = tempfile::tempdir().unwrap();
    let objects = Objects::of(&cluster.dir().join("kubeconfig")).unwrap();
    run(&format!("backup-target create default vfs://{}", store.path().display()));
    run("volume create db --size 16MiB --replicas 1");
    run("recurring-job create nightly --task backup --schedule @yearly --group default --retain 1");
    run("recurring-job create hourly --schedule @yearly --retain 1");
    objects.until("recurringjobs/hourly", json!({"status": {"volumes": 0}}));
    assert!(run("recurring-job list").contains("NoVolumes"));

    run("recurring-job assign db --job hourly");
    objects.until("recurringjobs/hourly", json!({"status": {"volumes": 1}}));
    run("recurring-job run-now nightly");
    assert_eq!(phase(&cluster, "nightly", "db"), "done");

    run("recurring-job unassign db --group default --disable");
    objects.until("recurringjobs/nightly", json!({"status": {"volumes": 0}}));
    wait(|| run("volume events db"), |events| events.contains("BackupsEnded"));
    wait(|| cluster.cli(&["status"]).unwrap_or_default(), |status| status.contains("1 volume has no backup job: db."));
}
