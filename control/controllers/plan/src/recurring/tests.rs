//! Tests of complete runs with managers that restart and have caches of different staleness.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use addax_api::reason::SnapshotReason;
use addax_api::recurring_job::{JobPhase, LABEL_TAKEN_BY, Task};
use addax_api::snapshot::{CONDITION_READY, Holder};
use addax_api::{Time, condition};
use jiff::SignedDuration;
use proptest::prelude::*;

use super::*;
use crate::model::action::{Action, Object, ObjectRef};
use crate::model::observed::NodeLease;
use crate::model::observed::Tabled;
use crate::ownership::{Verdict, claim, verdict};
use crate::testing::builders::{apply, at, node, observed, recurring_job, snapshot, volume};
use crate::volume::Pass;
use crate::volume::recurring_run::step;

const NODES: [&str; 3] = ["n1", "n2", "n3"];

fn plan_of(seen: &Observed, key: &Key, now: Timestamp) -> Vec<Action> {
    match verdict(seen, key, now) {
        Verdict::NotMine => Vec::new(),
        Verdict::Claim => claim(seen, key),
        Verdict::Mine if key.kind == Kind::RecurringJob => plan(seen, &key.name, now),
        // The rest of a volume's plan is tested elsewhere.
        Verdict::Mine => {
            let Some((name, object)) = seen.volumes.get_key(&key.name) else { return Vec::new() };
            let mut pass = Pass::new(seen, name, object, now);
            step(&mut pass);
            pass.finish()
        }
    }
}

/// The actual state, and each manager's cache of it.
struct Managers {
    truth: Observed,
    views: BTreeMap<&'static str, Observed>,
    up: BTreeSet<&'static str>,
    second: i64,
    /// How often each snapshot was created.
    made: BTreeMap<String, u32>,
    tree: u64,
}

impl Managers {
    fn new(truth: Observed) -> Self {
        let views = NODES.map(|name| (name, truth.clone().me(name))).into();
        Self { truth, views, up: NODES.into(), second: 0, made: BTreeMap::new(), tree: 0 }
    }

    fn now(&self) -> Timestamp {
        at(self.second)
    }

    /// Delivers the pending events of one of the manager's watches. Each kind has its own watch.
    fn tell(&mut self, name: &str, kind: u8) {
        let truth = &self.truth;
        let view = self.views.get_mut(name).unwrap();
        match kind % 3 {
            0 => view.volumes = truth.volumes.clone(),
            1 => view.snapshots = truth.snapshots.clone(),
            _ => view.recurring_jobs = truth.recurring_jobs.clone(),
        }
    }

    fn version(&self, object: &ObjectRef) -> Option<String> {
        let version = |meta: &addax_api::ObjectMeta| meta.resource_version.clone();
        match object.kind {
            Kind::Volume => self.truth.volumes.get(&object.name).and_then(|o| version(&o.metadata)),
            Kind::Snapshot => self.truth.snapshots.get(&object.name).and_then(|o| version(&o.metadata)),
            Kind::RecurringJob => self.truth.recurring_jobs.get(&object.name).and_then(|o| version(&o.metadata)),
            _ => None,
        }
    }

    /// Lets one manager reconcile everything. It may crash after some writes.
    fn pass(&mut self, name: &'static str, mut writes_left: usize) {
        let keys: Vec<Key> = self.views[name].volumes.names().map(|volume| Key::new(Kind::Volume, volume)).collect();
        let jobs = self.views[name].recurring_jobs.names().map(|job| Key::new(Kind::RecurringJob, job));
        for key in jobs.collect::<Vec<_>>().into_iter().chain(keys) {
            let now = self.now();
            let actions = plan_of(&self.views[name], &key, now);
            for action in actions {
                let refused = match &action {
                    Action::Create(object) => match object.as_ref() {
                        Object::Snapshot(o) => self.truth.snapshots.get(&o.name_any()).is_some(),
                        _ => false,
                    },
                    Action::PatchStatus { object, .. }
                    | Action::PatchSpec { object, .. }
                    | Action::Confirm { object }
                    | Action::Delete { object } => self.version(object).as_ref() != Some(&object.resource_version),
                    _ => continue,
                };
                if writes_left == 0 {
                    return;
                }
                writes_left -= 1;
                if refused {
                    // The cache is refreshed, and the reconcile is retried later.
                    (0..3).for_each(|kind| self.tell(name, kind));
                    break;
                }
                if let Action::Create(object) = &action
                    && let Object::Snapshot(o) = object.as_ref()
                {
                    *self.made.entry(o.name_any()).or_default() += 1;
                }
                apply(&mut self.truth, &action, now);
                // A manager reads its own writes.
                apply(self.views.get_mut(name).unwrap(), &action, now);
                self.check();
            }
        }
    }

    /// Marks a requested snapshot as taken.
    fn take(&mut self, index: usize) {
        let wanted: Vec<String> =
            self.truth.snapshots.iter().filter(|s| s.status.is_none()).map(|s| s.name_any()).collect();
        let Some(name) = wanted.get(index % wanted.len().max(1)) else { return };
        let mut object = self.truth.snapshots.get(name).unwrap().clone();
        self.tree += 1;
        let status = object.status.get_or_insert_default();
        status.uuid = format!("uuid-{}", self.tree);
        status.tree_version = self.tree;
        status.created_at = Some(Time(at(self.second)));
        status.ready = true;
        status.replicas = [("r".to_owned(), Holder::default())].into();
        let version: u64 = object.metadata.resource_version.as_ref().unwrap().parse().unwrap();
        object.metadata.resource_version = Some((version + 1).to_string());
        self.truth.snapshots.put(Arc::new(object));
    }

    fn phases(&self, job: &str) -> Vec<(u32, JobPhase)> {
        let runs = self.truth.volumes.iter().filter_map(|volume| volume.status.as_ref()?.recurring_jobs.get(job));
        runs.map(|run| (run.run, run.phase)).collect()
    }

    /// Checks the invariants.
    fn check(&self) {
        for job in self.truth.recurring_jobs.iter() {
            let running = self.phases(&job.name_any()).iter().filter(|(_, phase)| *phase == JobPhase::Running).count();
            let blocked = self.truth.volumes.iter().filter(|volume| is_blocked(job, volume)).count();
            assert!(running - blocked <= job.spec.concurrency as usize, "{running} volumes at once");
        }
        assert!(self.made.values().all(|count| *count == 1), "made twice: {:?}", self.made);
    }
}

fn cluster(volumes: usize) -> Observed {
    let mut truth = NODES.iter().fold(observed(), |seen, name| seen.with(node(name)));
    for index in 0..volumes {
        let node = NODES[index % NODES.len()];
        truth = truth.with(volume(&format!("v{index}")).attached_to(node));
    }
    truth
}

#[derive(Clone, Copy, Debug)]
enum Operation {
    Tell(usize, u8),
    Pass(usize, usize),
    Take(usize),
    Time(i64),
    Kill(usize),
    Revive(usize),
    RunNow,
}

fn happening() -> impl Strategy<Value = Operation> {
    prop_oneof![
        8 => (0..3_usize, 0..3_u8).prop_map(|(node, kind)| Operation::Tell(node, kind)),
        12 => (0..3_usize, prop_oneof![1 => 0..4_usize, 3 => Just(usize::MAX)]).prop_map(|(n, w)| Operation::Pass(n, w)),
        8 => (0..8_usize).prop_map(Operation::Take),
        5 => prop_oneof![(1..15_i64), (50..700_i64)].prop_map(Operation::Time),
        1 => (0..3_usize).prop_map(Operation::Kill),
        2 => (0..3_usize).prop_map(Operation::Revive),
        1 => Just(Operation::RunNow),
    ]
}

impl Managers {
    fn happen(&mut self, happening: Operation) {
        match happening {
            Operation::Tell(node, kind) => self.tell(NODES[node], kind),
            Operation::Pass(node, writes) if self.up.contains(NODES[node]) => self.pass(NODES[node], writes),
            Operation::Pass(..) => {}
            Operation::Take(index) => self.take(index),
            Operation::Time(seconds) => self.second += seconds,
            Operation::Kill(node) => self.alive(NODES[node], false),
            Operation::Revive(node) => self.alive(NODES[node], true),
            Operation::RunNow => {
                let mut job = self.truth.recurring_jobs.get("job").unwrap().clone();
                job.spec.run_now = format!("at-{}", self.second);
                let version: u64 = job.metadata.resource_version.as_ref().unwrap().parse().unwrap();
                job.metadata.resource_version = Some((version + 1).to_string());
                self.truth.recurring_jobs.put(Arc::new(job));
            }
        }
    }

    /// Stops or starts a manager, visibly to all managers.
    fn alive(&mut self, name: &'static str, up: bool) {
        if up {
            self.up.insert(name)
        } else {
            self.up.remove(name)
        };
        let lease = NodeLease { renewed_at: at(-1), duration: SignedDuration::from_hours(if up { 1_000 } else { 0 }) };
        for seen in self.views.values_mut().chain([&mut self.truth]) {
            seen.leases.insert(name.to_owned(), lease.clone());
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    /// With managers that crash between any two writes and have arbitrarily stale caches, no run creates a snapshot
    /// twice and the concurrency limit is never exceeded. Every volume eventually finishes the run.
    #[test]
    fn a_run_is_done_once_on_each_volume(
        happenings in prop::collection::vec(happening(), 1..150),
        concurrency in 1..4_u32,
        retain in 1..4_u32,
    ) {
        let job = recurring_job("job", Task::Snapshot, "* * * * *");
        let job = job.change(|spec| { spec.concurrency = concurrency;
        spec.retain = retain; });
        let mut managers = Managers::new(cluster(5).with(job));
        happenings.iter().for_each(|happening| managers.happen(*happening));
        NODES.iter().for_each(|name| managers.alive(name, true));
        let mut job = managers.truth.recurring_jobs.get("job").unwrap().clone();
        job.spec.suspend = true;
        job.metadata.resource_version = Some("1000000".to_owned());
        managers.truth.recurring_jobs.put(Arc::new(job));
        for _ in 0..60 {
            for name in NODES {
                (0..3).for_each(|kind| managers.tell(name, kind));
                managers.pass(name, usize::MAX);
                (0..5).for_each(|_| managers.take(0));
            }
        }
        let run = managers.truth.recurring_jobs.get("job").unwrap().status.clone().unwrap().run;
        for (at, phase) in managers.phases("job") {
            prop_assert!(at == run && phase != JobPhase::Running, "run {} of {}: {:?}", at, run, phase);
        }
        for volume in managers.truth.volumes.names() {
            let left = managers.truth.snapshots.of_volume(volume).count();
            prop_assert!(left <= retain as usize, "{} snapshots of {}", left, volume);
        }
    }
}

/// The snapshots that a job deletes on volume v.
fn expired(seen: &Observed, job: &str, room_for: usize, second: i64) -> Vec<String> {
    let job = seen.recurring_jobs.get(job).unwrap();
    retention::expired(seen, "v", job, "", room_for, at(second)).iter().map(|snapshot| snapshot.name_any()).collect()
}

fn by(name: &str, version: u64, job: Option<&str>) -> impl crate::testing::builders::Part {
    let label = job.map(|job| (LABEL_TAKEN_BY.to_owned(), job.to_owned()));
    let taken = move |status: &mut addax_api::SnapshotStatus| status.created_at = Some(Time(at(version as i64)));
    snapshot(name, "v").labels(label.into_iter().collect()).taken(version, &["r"]).status(taken)
}

#[test]
fn each_task_deletes_its_own_snapshots_and_never_the_newest() {
    let seen = observed()
        .with(volume("v").attached_to("n1"))
        .with(recurring_job("count", Task::Snapshot, "@daily"))
        .with(recurring_job("age", Task::Snapshot, "@daily").change(|spec| {
            spec.retain = 0;
            spec.retain_seconds = 10;
        }))
        .with(recurring_job("all", Task::SnapshotDelete, "@daily").change(|spec| spec.retain = 6))
        .with(recurring_job("clean", Task::SnapshotCleanup, "@daily"))
        .with(by("c1", 1, Some("count")))
        .with(by("c2", 2, Some("count")))
        .with(by("c3", 3, Some("count")))
        .with(by("a4", 4, Some("age")))
        .with(by("a5", 5, Some("age")))
        .with(by("mine", 6, None))
        .with(by("gone7", 7, Some("gone")))
        .with(by("gone8", 8, Some("gone")));
    assert_eq!(expired(&seen, "count", 0, 9), ["c1"]);
    assert_eq!(expired(&seen, "count", 1, 9), ["c1", "c2"]);
    assert_eq!(expired(&seen, "age", 0, 9), [""; 0]);
    assert_eq!(expired(&seen, "age", 0, 15), ["a4"]);
    assert_eq!(expired(&seen, "age", 0, 1_000_000), ["a4"], "the newest one stays");
    assert_eq!(expired(&seen, "all", 0, 9), ["c1", "c2"]);
    assert_eq!(expired(&seen, "clean", 0, 9), ["gone7", "gone8"]);
    // A snapshot that no replica holds is unusable, and does not displace a usable one.
    let lost = seen.with(
        snapshot("c3", "v")
            .labels([(LABEL_TAKEN_BY.to_owned(), "count".to_owned())].into())
            .taken(3, &[])
            .status(|status| status.ready = false),
    );
    assert_eq!(expired(&lost, "count", 0, 9), ["c3"]);
    assert_eq!(expired(&lost, "clean", 0, 9), ["c3", "gone7", "gone8"]);
}

fn labelled(labels: &[(&str, &str)]) -> Volume {
    let seen = observed().with(volume("v"));
    let mut object = seen.volumes.get("v").unwrap().clone();
    object.metadata.labels =
        Some(labels.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect());
    object
}

#[test]
fn a_volume_without_any_label_for_jobs_is_in_the_default_group() {
    let seen = observed()
        .with(recurring_job("all", Task::Snapshot, "@daily"))
        .with(recurring_job("db", Task::Snapshot, "@daily").change(|spec| spec.groups = vec!["db".to_owned()]))
        .with(recurring_job("own", Task::Snapshot, "@daily").change(|spec| spec.groups = Vec::new()));
    let of = |labels: &[(&str, &str)]| -> Vec<String> {
        let volume = labelled(labels);
        seen.recurring_jobs.iter().filter(|job| is_for(job, &volume)).map(|job| job.name_any()).collect()
    };
    assert_eq!(of(&[("app", "x")]), ["all"]);
    assert_eq!(of(&[("recurring-job.addax.io/own", "enabled")]), ["own"]);
    assert_eq!(of(&[("recurring-job-group.addax.io/db", "enabled")]), ["db"]);
    assert_eq!(
        of(&[("recurring-job-group.addax.io/db", "enabled"), ("recurring-job-group.addax.io/default", "enabled")]),
        ["all", "db"]
    );
    assert_eq!(of(&[("recurring-job-group.addax.io/default", "disabled")]), [""; 0]);
}

const HOURLY: &str = "recurring-job.addax.io/hourly";
const OFFSITE: &str = "recurring-job.addax.io/offsite";
const DEFAULT: &str = "recurring-job-group.addax.io/default";

/// The volume `v`, with a backup job and a snapshot job in the group `default`, and one of each without a group.
fn protected() -> Observed {
    let job = |name, task| recurring_job(name, task, "@daily");
    observed()
        .with(volume("v"))
        .with(job("nightly", Task::Backup))
        .with(job("prune", Task::SnapshotDelete))
        .with(job("hourly", Task::Snapshot).change(|spec| spec.groups = vec!["fast".to_owned()]))
        .with(job("offsite", Task::Backup).change(|spec| spec.groups.clear()))
}

fn map(labels: &[(&str, &str)]) -> BTreeMap<String, String> {
    labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

/// Reconciles the jobs of the volume `v`, and returns the messages of its events.
fn reconcile(seen: &mut Observed) -> Vec<String> {
    let mut pass = Pass::new(seen, "v", seen.volumes.get("v").unwrap(), at(0));
    pass.status().last_claim = seen.kubernetes.last_claim(pass.old);
    step(&mut pass);
    let actions = pass.finish();
    *seen = seen.apply(&actions);
    let message = |action| if let Action::Event { message, .. } = action { Some(message) } else { None };
    actions.into_iter().filter_map(message).collect()
}

/// Returns the jobs of a volume with these labels, whose PersistentVolume is requested by a claim with those.
fn jobs_with(own: &[(&str, &str)], claim: &str, claimed: &[(&str, &str)]) -> String {
    use crate::model::kubernetes::{PersistentVolume, job_labels};
    let mut seen = protected();
    seen.edit("v", |volume: &mut Volume| volume.metadata.labels = Some(map(own)));
    let bound =
        PersistentVolume { name: "pv".to_owned(), claim: "shop/data".to_owned(), ..PersistentVolume::default() };
    seen.kubernetes.volumes = Some([("v".to_owned(), bound)].into());
    seen.kubernetes.job_labels = Some([(("pv".to_owned(), claim.to_owned()), job_labels(&map(claimed)))].into());
    reconcile(&mut seen);
    // A restarted manager keeps the labels until it has listed the claims.
    seen.kubernetes.job_labels = None;
    assert!(reconcile(&mut seen).is_empty());
    let before = seen.volumes.get("v").unwrap().clone();
    // The labels also outlast the claim and its PersistentVolume.
    seen.kubernetes.job_labels = Some(Default::default());
    reconcile(&mut seen);
    seen.kubernetes.volumes = Some(Default::default());
    reconcile(&mut seen);
    let volume = seen.volumes.get("v").unwrap();
    assert_eq!(volume.status, before.status);
    let running: Vec<_> = seen.recurring_jobs.iter().filter(|job| is_for(job, volume)).collect();
    assert_eq!(running, coverage::jobs_of(seen.recurring_jobs.iter(), volume));
    running.iter().map(|job| job.name_any()).collect::<Vec<_>>().join(" ")
}

#[test]
fn only_another_backup_job_or_a_disabled_label_ends_the_default_backups() {
    for (label, value, expected) in [
        ("app", "enabled", "nightly prune"),
        (HOURLY, "enabled", "hourly nightly"),
        ("recurring-job-group.addax.io/fast", "enabled", "hourly nightly"),
        ("recurring-job.addax.io/misspelled", "enabled", "nightly"),
        (OFFSITE, "true", "nightly"),
        (DEFAULT, "true", "nightly"),
        ("recurring-job.addax.io/nightly", "yes", "nightly"),
        (OFFSITE, "enabled", "offsite"),
        (DEFAULT, "disabled", ""),
        ("recurring-job.addax.io/nightly", "disabled", ""),
    ] {
        assert_eq!(jobs_with(&[(label, value)], "shop/data", &[]), expected, "{label}");
        assert_eq!(jobs_with(&[], "shop/data", &[(label, value)]), expected, "{label}");
    }
}

#[test]
fn a_claim_adds_jobs_to_its_own_volume_and_overrides_no_label() {
    let jobs = |own, claimed| jobs_with(&[own], "shop/data", &[claimed]);
    assert_eq!(jobs((OFFSITE, "enabled"), (HOURLY, "enabled")), "hourly offsite");
    assert_eq!(jobs((DEFAULT, "enabled"), (DEFAULT, "disabled")), "nightly prune");
    assert_eq!(jobs((DEFAULT, "enabled"), ("recurring-job.addax.io/nightly", "disabled")), "nightly prune");
    assert_eq!(jobs((HOURLY, "disabled"), (HOURLY, "enabled")), "nightly");
    assert_eq!(jobs_with(&[], "other/data", &[(DEFAULT, "disabled")]), "nightly prune");
    assert!(crate::model::kubernetes::job_labels(&map(&[("addax.io/csi-retired", "true")])).is_empty());
}

#[test]
fn every_change_that_ends_backups_is_reported_once() {
    let changes: [fn(&mut Observed); 5] = [
        |seen| seen.edit("v", |volume: &mut Volume| volume.metadata.labels = Some(map(&[(DEFAULT, "disabled")]))),
        |seen| seen.edit("nightly", |job: &mut RecurringJob| job.spec.suspend = true),
        |seen| seen.edit("nightly", |job: &mut RecurringJob| job.spec.groups.clear()),
        |seen| seen.edit("nightly", |job: &mut RecurringJob| job.spec.task = Task::Snapshot),
        |seen| drop(seen.recurring_jobs.remove("nightly")),
    ];
    let objects = |seen: &Observed| -> (Vec<RecurringJob>, Vec<Volume>) {
        (seen.recurring_jobs.iter().cloned().collect(), seen.volumes.iter().cloned().collect())
    };
    for (number, change) in changes.into_iter().enumerate() {
        let mut seen = protected();
        assert!(reconcile(&mut seen).is_empty());
        let (jobs, volumes) = objects(&seen);
        let before = coverage::Cluster { jobs: &jobs, volumes: &volumes };
        assert!(before.gaps().volumes_without_backup_job.is_empty());
        assert_eq!(before.gaps().jobs_without_volumes, ["hourly", "offsite"]);
        change(&mut seen);
        let (jobs, volumes) = objects(&seen);
        let after = coverage::Cluster { jobs: &jobs, volumes: &volumes };
        assert_eq!(after.gaps().volumes_without_backup_job, ["v"]);
        assert!(before.losses(coverage::Cluster { volumes: &[], ..after }).is_empty());
        // No command changes the task of a job.
        assert!(number == 3 || before.losses(after).contains(&"no backup job is left for volume v".to_owned()));
        let event = "the volume is no longer backed up by recurring job nightly; no backup job is left";
        assert_eq!(reconcile(&mut seen), [event], "{number}");
        assert!(reconcile(&mut seen).is_empty());
    }
}

#[test]
fn a_job_counts_its_volumes_and_is_not_simply_active_without_one() {
    for (name, count, reason) in [("nightly", 1, "ScheduleActive"), ("offsite", 0, "NoVolumes")] {
        let seen = protected();
        let seen = seen.apply(&plan(&seen, name, at(0)));
        let status = seen.recurring_jobs.get(name).unwrap().status.clone().unwrap();
        assert_eq!((status.volumes, status.conditions[0].reason.as_str()), (Some(count), reason));
        assert_eq!(seen.apply(&plan(&seen, name, at(1))).recurring_jobs.get(name), seen.recurring_jobs.get(name));
    }
}

#[test]
fn a_volume_that_is_being_created_is_skipped_and_one_at_its_limit_gives_up_its_oldest() {
    let job = || recurring_job("job", Task::Snapshot, "@yearly").change(|spec| spec.run_now = "x".to_owned());
    let mut managers = Managers::new(cluster(0).with(volume("v")).with(job()));
    let turn = |managers: &mut Managers| {
        for name in NODES.repeat(3) {
            (0..3).for_each(|kind| managers.tell(name, kind));
            managers.pass(name, usize::MAX);
        }
    };
    turn(&mut managers);
    assert_eq!(managers.phases("job"), [(1, JobPhase::Skipped)]);

    let full = cluster(0).with(volume("v").attached_to("n1")).with(job());
    let mut managers = Managers::new(full.with(by("old", 1, Some("job"))).with(by("new", 2, Some("job"))));
    turn(&mut managers);
    let desired = managers.truth.snapshots.iter().find(|s| s.status.is_none()).unwrap().clone();
    let mut limited = desired.clone();
    let conditions = &mut limited.status.get_or_insert_default().conditions;
    condition::set(conditions, CONDITION_READY, false, SnapshotReason::LimitReached.as_str(), "2 are allowed", at(0));
    managers.truth.snapshots.put(Arc::new(limited));
    turn(&mut managers);
    assert!(managers.truth.snapshots.get("old").unwrap().is_deleting());
    assert!(!managers.truth.snapshots.get("new").unwrap().is_deleting());
    // The snapshot is never taken.
    managers.second += RUN_SECONDS;
    turn(&mut managers);
    assert_eq!(managers.phases("job"), [(1, JobPhase::Failed)]);
    let status = managers.truth.volumes.get("v").unwrap().status.clone().unwrap();
    assert!(status.recurring_jobs["job"].message.contains("2 are allowed"), "{:?}", status.recurring_jobs);
    assert!(managers.truth.snapshots.get(&desired.name_any()).is_none(), "the wish is taken back");
}

#[test]
fn retention_keeps_backup_bases_and_the_restore_point_of_a_restoring_volume() {
    let with_label = |name: &str, version, label: &str| {
        snapshot(name, "v").labels([(label.to_owned(), "x".to_owned())].into()).taken(version, &["r"])
    };
    let seen = observed()
        .with(volume("v"))
        .with(recurring_job("all", Task::SnapshotDelete, "@daily").change(|spec| spec.retain = 1))
        .with(with_label("base", 1, addax_api::backup::LABEL_SNAPSHOT_FOR))
        .with(with_label("point", 2, addax_api::restore::LABEL_RESTORE_POINT))
        .with(by("newest", 3, None));
    assert_eq!(expired(&seen, "all", 0, 9), ["point"]);
    let restoring = seen.with(volume("v").change(|spec| spec.from_backup = Some(Default::default())));
    assert_eq!(expired(&restoring, "all", 0, 9), [""; 0]);
}

#[test]
fn retention_deletes_a_dropped_snapshot_only_in_a_later_run() {
    let labels = [(LABEL_TAKEN_BY.to_owned(), "job".to_owned())].into();
    let dropped = snapshot("dropped", "v").labels(labels).taken(1, &[]).status(|status| {
        status.ready = false;
        condition::set(&mut status.conditions, CONDITION_READY, false, SnapshotReason::Dropped.as_str(), "", at(5));
    });
    let seen = observed()
        .with(volume("v"))
        .with(recurring_job("job", Task::Snapshot, "@daily"))
        .with(recurring_job("clean", Task::SnapshotCleanup, "@daily"))
        .with(dropped)
        .with(by("new", 2, Some("job")));
    for job in ["job", "clean"] {
        assert_eq!(expired(&seen, job, 0, 9), [""; 0]);
        assert_eq!(expired(&seen, job, 0, 3600), ["dropped"]);
    }
}

#[test]
fn retention_keeps_the_source_of_a_clone_that_has_no_replicas_yet() {
    let seen = observed()
        .with(volume("v").change(|spec| spec.snapshot_max_count = 2))
        .with(recurring_job("job", Task::Snapshot, "@daily").change(|spec| spec.retain = 1))
        .with(by("old", 1, Some("job")))
        .with(by("new", 2, Some("job")));
    for (clone, is_kept) in [
        (volume("c").source("old"), true),
        (volume("c").source("old").full(), true),
        (volume("c").source("other"), false),
        (volume("c").source("old").deleting(), false),
        (volume("c").source("old").in_sync(&["c-r"]), false),
    ] {
        let seen = seen.clone().with(clone);
        assert_eq!(expired(&seen, "job", 0, 9).is_empty(), is_kept);
        assert_eq!(retention::displaceable(&seen, seen.volumes.get("v").unwrap(), "job").is_none(), is_kept);
    }
}

#[test]
fn a_temporary_snapshot_is_neither_counted_nor_deleted() {
    let cases = [
        (LABEL_TEMPORARY, "true", vec![]),
        (addax_api::backing_image::LABEL_BACKING_IMAGE, "image", vec![]),
        (LABEL_CSI_PURPOSE, PURPOSE_CLONE, vec![]),
        (LABEL_CSI_PURPOSE, PURPOSE_BACKUP, vec![]),
        (LABEL_CSI_PURPOSE, "snapshot", vec!["older", "mine"]),
    ];
    for (label, value, expected) in cases {
        let with_label = |name: &str, version| {
            snapshot(name, "v").labels([(label.to_owned(), value.to_owned())].into()).taken(version, &["r"])
        };
        let seen = observed()
            .with(volume("v"))
            .with(recurring_job("all", Task::SnapshotDelete, "@daily").change(|spec| spec.retain = 1))
            .with(with_label("older", 1))
            .with(by("mine", 2, None))
            .with(with_label("newer", 3));
        assert_eq!(expired(&seen, "all", 0, 9), expected, "{label}={value}");
    }
}

#[test]
fn a_volume_that_misses_its_first_run_reports_the_failure() {
    for (late, expected) in [(1, vec![(1, JobPhase::Failed)]), (3600, vec![])] {
        let mut seen = cluster(1).with(recurring_job("job", Task::Snapshot, "@yearly"));
        let mut job = seen.recurring_jobs.get("job").unwrap().clone();
        let status = job.status.get_or_insert_default();
        status.run = 1;
        status.last_start_time = Some(Time(at(1000)));
        let now = patch::after(start_deadline(&job).unwrap(), late);
        seen.recurring_jobs.put(Arc::new(job));
        let mut pass = Pass::new(&seen, "v0", seen.volumes.get("v0").unwrap(), now);
        step(&mut pass);
        let actions = pass.finish();
        assert_eq!(Managers::new(seen.apply(&actions)).phases("job"), expected);
    }
}

#[test]
fn a_faulted_volume_delays_neither_the_next_volume_nor_the_next_run() {
    let job = recurring_job("job", Task::Snapshot, "* * * * *").change(|spec| spec.concurrency = 1);
    let mut truth = cluster(2).with(job);
    let mut faulted = truth.volumes.get("v0").unwrap().clone();
    faulted.status.get_or_insert_default().robustness = addax_api::volume::Robustness::Faulted;
    truth.volumes.put(Arc::new(faulted));
    let mut managers = Managers::new(truth);
    NODES.iter().for_each(|name| managers.alive(name, true));
    for _ in 0..4 {
        for name in NODES.repeat(6) {
            (0..3).for_each(|kind| managers.tell(name, kind));
            managers.pass(name, usize::MAX);
            if managers.truth.snapshots.of_volume("v1").any(|snapshot| snapshot.status.is_none()) {
                // The request of the faulted volume comes first.
                managers.take(1);
            }
        }
        managers.second += 60;
    }
    assert_eq!(managers.phases("job"), [(1, JobPhase::Running), (3, JobPhase::Done)]);
}

#[test]
fn the_next_run_of_a_backup_job_waits_for_no_volume() {
    let mut managers = Managers::new(cluster(1).with(recurring_job("job", Task::Backup, "* * * * *")));
    NODES.iter().for_each(|name| managers.alive(name, true));
    for _ in 0..4 {
        for name in NODES.repeat(3) {
            (0..3).for_each(|kind| managers.tell(name, kind));
            managers.pass(name, usize::MAX);
        }
        managers.second += 60;
    }
    assert_eq!(managers.truth.recurring_jobs.get("job").unwrap().status.as_ref().unwrap().run, 3);
}

/// Volume v with the job's snapshots s1 to s4, and a request that waits for the given reason.
fn waiting(reason: SnapshotReason, retain: u32, count_max: u32) -> Observed {
    let job = recurring_job("job", Task::Snapshot, "@yearly").change(|spec| {
        spec.retain = retain;
        spec.retain_seconds = 1;
    });
    let request = snapshot("new", "v").status(|status| {
        condition::set(&mut status.conditions, CONDITION_READY, false, reason.as_str(), "", at(0));
    });
    let limited = volume("v").attached_to("n1").change(|spec| spec.snapshot_max_count = count_max);
    let seen = observed().with(limited).with(job).with(request);
    (1..=4).fold(seen, |seen, version| seen.with(by(&format!("s{version}"), version, Some("job"))))
}

/// Records a new run that began at second 0, and reconciles the volume a few times at the given second.
fn after_run(mut seen: Observed, second: i64) -> Observed {
    let run = JobRun {
        job: seen.recurring_jobs.get("job").unwrap().uid().unwrap(),
        phase: JobPhase::Running,
        since: Some(Time(at(0))),
        snapshot: "new".to_owned(),
        ..JobRun::default()
    };
    seen.edit::<Volume>("v", |volume| {
        volume.status.get_or_insert_default().recurring_jobs.insert("job".to_owned(), run);
    });
    for _ in 0..3 {
        let mut pass = Pass::new(&seen, "v", seen.volumes.get("v").unwrap(), at(second));
        step(&mut pass);
        let actions = pass.finish();
        seen = seen.apply(&actions);
    }
    seen
}

#[test]
fn runs_that_take_no_snapshot_do_not_erode_the_history() {
    let cases = [
        (SnapshotReason::NoSpace, 7, 100, vec![]),
        (SnapshotReason::NoSpace, 4, 100, vec!["s1"]),
        (SnapshotReason::NoSpace, 3, 100, vec!["s1", "s2"]),
        (SnapshotReason::WaitingForSpace, 3, 100, vec![]),
        // The size limit is reached.
        (SnapshotReason::LimitReached, 7, 100, vec![]),
        (SnapshotReason::LimitReached, 7, 4, vec!["s1"]),
        (SnapshotReason::LimitReached, 4, 4, vec!["s1"]),
        // One deletion would not free a slot.
        (SnapshotReason::LimitReached, 7, 3, vec![]),
    ];
    for (reason, retain, count_max, expected) in cases {
        let seen = (0..4).fold(waiting(reason, retain, count_max), |seen, _| after_run(seen, 100));
        let is_deleted = |name: &&str| seen.snapshots.get(name).is_none_or(Tabled::is_deleting);
        let deleted: Vec<&str> = ["s1", "s2", "s3", "s4"].into_iter().filter(is_deleted).collect();
        assert_eq!(deleted, expected, "retain {retain}, at most {count_max} snapshots");
    }
}

#[test]
fn a_volume_whose_snapshot_is_delayed_gives_up_its_turn() {
    for (reason, second, expected) in [
        (SnapshotReason::NotAttached, 19, true),
        (SnapshotReason::NotAttached, 20, false),
        (SnapshotReason::Failed, 19, true),
        (SnapshotReason::Failed, 20, false),
    ] {
        let seen = after_run(waiting(reason, 7, 100), second);
        let job = seen.recurring_jobs.get("job").unwrap();
        assert_eq!(needs_turn(job, seen.volumes.get("v").unwrap(), at(second)), expected);
    }
}
