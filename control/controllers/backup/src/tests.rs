//! Tests of the plans for targets, backups and restores. The tests apply each plan's actions to the observed state, and
//! play the parts of the managers and agents.

use addax_api::backup::{BackupState, CONDITION_READY, DeletionPolicy};
use addax_api::restore::{RestorePhase, RestoreStatus};
use addax_api::{Backup, ResourceExt, Snapshot, Volume, VolumeAttachment, condition};
use addax_proto::backup_v1::job::Task;
use addax_proto::backup_v1::restore_task::Contents;
use addax_proto::backup_v1::{BackupInfo, VolumeInfo};
use jiff::Timestamp;
use serde_json::{Value, json};
use tonic::Status;

use crate::job::{Job, JobState};
use crate::observed::{Observed, Watched};
use crate::plan::{Action, Key, access, is_held, plan};
use crate::store::everything;
use crate::target::record_listing;

mod identity;
mod loading;
mod object_lock;

const MIB: u64 = 1 << 20;

struct World {
    observed: Observed,
    second: i64,
    /// The jobs that were started and have not been taken with [`World::started`].
    jobs: Vec<Started>,
}

#[derive(Debug)]
struct Started {
    key: Key,
    id: String,
    node: String,
    task: Task,
}

pub fn merge(value: &mut Value, patch: &Value) {
    let Value::Object(fields) = patch else { return *value = patch.clone() };
    if !value.is_object() {
        *value = json!({});
    }
    for (field, patch) in fields {
        match patch {
            Value::Null => drop(value.as_object_mut().unwrap().remove(field)),
            _ => merge(&mut value[field], patch),
        }
    }
}

/// Creates or patches an object. Like the API server, it removes a deleted object that has no finalizers.
fn write<K: Watched>(observed: &mut Observed, name: &str, patch: &Value, now: Timestamp) {
    let table = K::table(observed);
    let created = json!({"metadata": {"name": name, "uid": name, "creationTimestamp": now}, "spec": {}});
    let mut value = table.remove(name).map_or(created, |object| json!(object));
    merge(&mut value, patch);
    let object: K = serde_json::from_value(value).unwrap();
    if object.meta().deletion_timestamp.is_none() || !object.finalizers().is_empty() {
        table.insert(object);
    }
}

fn stored(name: &str, second: i64) -> BackupInfo {
    let name = name.to_owned();
    let time = second * 1000;
    let sized = BackupInfo { complete: true, volume_size_bytes: MIB, ..BackupInfo::default() };
    BackupInfo {
        id: format!("{name}@{second}"),
        name,
        snapshot_created_unix_ms: time,
        completed_unix_ms: time,
        ..sized
    }
}

impl World {
    /// Two nodes, the detached volume `v` with a replica on each, and the target `default`, which is empty.
    fn new(volume_spec: Value) -> Self {
        let mut world = Self { observed: Observed::default(), second: 100, jobs: Vec::new() };
        let ready = json!([{"type": "Ready", "status": "True", "lastTransitionTime": world.now()}]);
        for node in ["n1", "n2"] {
            world.set("Node", node, json!({"status": {"agentAddress": "127.0.0.1:1", "conditions": ready}}));
            let status = json!({"currentState": "running", "engineIncarnation": "1"});
            world.set("InstanceManager", node, json!({"spec": {"nodeID": node}, "status": status}));
            world.set("Replica", node, json!({"spec": {"volumeName": "v", "nodeID": node, "size": MIB}}));
        }
        let config =
            json!({"lineage": "l", "epoch": 1, "configNumber": 1, "inSync": ["n1", "n2"], "minInSync": 1, "size": MIB});
        world.set("Volume", "v", json!({"spec": {"size": MIB}, "status": {"state": "detached", "config": config}}));
        world.set("Volume", "v", json!({ "spec": volume_spec }));
        world.set("VolumeAttachment", "v", json!({"spec": {"volume": "v"}}));
        world.set("BackupTarget", "default", json!({"spec": {"url": "vfs:///store"}}));
        world.list(&[]);
        world
    }

    fn now(&self) -> Timestamp {
        Timestamp::from_second(self.second).unwrap()
    }

    fn set(&mut self, kind: &str, name: &str, patch: Value) {
        let write = match kind {
            "BackingImage" => write::<addax_api::BackingImage>,
            "Backup" => write::<Backup>,
            "BackupBackingImage" => write::<addax_api::BackupBackingImage>,
            "BackupTarget" => write::<addax_api::BackupTarget>,
            "BackupVolume" => write::<addax_api::BackupVolume>,
            "InstanceManager" => write::<addax_api::InstanceManager>,
            "Node" => write::<addax_api::Node>,
            "Replica" => write::<addax_api::Replica>,
            "Snapshot" => write::<Snapshot>,
            "Volume" => write::<Volume>,
            "VolumeAttachment" => write::<VolumeAttachment>,
            other => panic!("unexpected kind {other}"),
        };
        let now = self.now();
        write(&mut self.observed, name, &patch, now);
    }

    fn delete(&mut self, kind: &str, name: &str) {
        self.set(kind, name, json!({"metadata": {"deletionTimestamp": self.now()}}));
    }

    /// Plans all keys until no plan requests anything.
    fn settle(&mut self) {
        for _ in 0..20 {
            let mut is_settled = true;
            for key in everything(&self.observed) {
                for action in plan(&self.observed, &key, self.now()).actions {
                    is_settled = false;
                    self.perform(&key, action);
                }
            }
            if is_settled {
                return;
            }
        }
        let keys = everything(&self.observed);
        let actions: Vec<_> = keys.iter().flat_map(|key| plan(&self.observed, key, self.now()).actions).collect();
        panic!("the plans do not converge: {actions:?}");
    }

    fn perform(&mut self, key: &Key, action: Action) {
        match action {
            Action::Create { object, body: patch } | Action::Patch { object, patch, .. } => {
                self.set(&object.kind, &object.name, patch);
            }
            Action::Delete { object } => self.delete(&object.kind, &object.name),
            Action::StartJob { id, target, node, task } => {
                let access = self.observed.target(&target).map(access).unwrap_or_default();
                let began = self.now();
                assert_eq!(target.is_empty(), access[0].is_empty(), "target {target} does not exist");
                let deleting = if let Task::Delete(task) = &*task { task.backups.clone() } else { Vec::new() };
                let job = self.observed.jobs.entry(key.clone()).or_default().entry(id.clone()).or_default();
                let failures = job.failures;
                let error = job.error.clone();
                *job = Job { target, access, node: node.clone(), began, deleting, failures, error, ..Job::default() };
                self.jobs.push(Started { key: key.clone(), id, node, task: *task });
            }
            Action::CancelJob { id } => drop(self.observed.jobs.get_mut(key).unwrap().remove(&id)),
            _ => {}
        }
    }

    /// The one job that was started since the last call.
    fn started(&mut self) -> Started {
        self.settle();
        assert_eq!(self.jobs.len(), 1, "{:?}", self.jobs);
        self.jobs.remove(0)
    }

    fn assert_idle(&mut self) {
        self.settle();
        assert!(self.jobs.is_empty(), "{:?}", self.jobs);
    }

    fn job(&mut self, started: &Started) -> Option<&mut Job> {
        self.observed.jobs.get_mut(&started.key)?.get_mut(&started.id)
    }

    /// Finishes a job, which reports these backups of volume `v`. The store names the last one as the newest.
    fn finish(&mut self, started: &Started, backups: &[BackupInfo]) {
        let now = self.now();
        let job = self.job(started).unwrap();
        job.state = JobState::Finished;
        job.ended = now;
        if let Some(last) = backups.last() {
            let name = "v".to_owned();
            let last_backup = last.name.clone();
            let backups = backups.to_vec();
            job.volumes.insert(name.clone(), VolumeInfo { name, last_backup, backups, ..VolumeInfo::default() });
        }
        if let Key::Target(target) = &started.key {
            record_listing(&mut self.observed, target, &started.id);
        }
        self.second += 1;
        self.settle();
    }

    /// Fails a job, and lets its backoff pass.
    fn fail(&mut self, started: &Started, status: &Status) {
        let now = self.now();
        self.job(started).unwrap().fail(status, now);
        self.settle();
        self.second += 5;
    }

    /// Requests a listing of the target, and returns its job.
    fn sync(&mut self) -> Started {
        self.second += 1;
        self.set("BackupTarget", "default", json!({"metadata": {"generation": self.second}}));
        self.settle();
        self.jobs.remove(self.jobs.iter().position(|job| matches!(job.key, Key::Target(_))).unwrap())
    }

    fn list(&mut self, backups: &[BackupInfo]) {
        let job = self.sync();
        self.finish(&job, backups);
    }

    /// Takes the requested snapshots.
    fn take_snapshots(&mut self) {
        self.settle();
        let requested = self.observed.snapshots.iter().filter(|snapshot| snapshot.status.is_none());
        for name in requested.map(ResourceExt::name_any).collect::<Vec<_>>() {
            self.second += 1;
            let replicas = json!({"n1": {"reported": true}, "n2": {"reported": true}});
            let status =
                json!({"ready": true, "uuid": name, "treeVersion": self.second, "size": MIB, "replicas": replicas});
            self.set("Snapshot", &name, json!({ "status": status }));
        }
        self.settle();
    }

    /// Attaches or detaches the volume as its restore ticket requests. Returns whether there is a ticket.
    fn serve_ticket(&mut self) -> bool {
        self.settle();
        let tickets = &self.observed.attachments.get("v").unwrap().spec.tickets;
        let node = tickets.get("restore").map(|ticket| ticket.node_id.clone());
        let state = if node.is_some() { "attached" } else { "detached" };
        let status = json!({"state": state, "maintenance": node.is_some(), "currentNodeID": node});
        self.set("Volume", "v", json!({"spec": {"nodeID": node}, "status": status}));
        self.settle();
        node.is_some()
    }

    fn backup(&self, name: &str) -> &Backup {
        self.observed.backups.get(name).unwrap()
    }

    fn reason(&self, backup: &str) -> &str {
        &condition::get(&self.backup(backup).status.as_ref().unwrap().conditions, CONDITION_READY).unwrap().reason
    }

    fn volume(&self) -> &Volume {
        self.observed.volumes.get("v").unwrap()
    }

    fn restore(&self) -> RestoreStatus {
        *self.volume().status.clone().unwrap().restore.unwrap()
    }

    /// Whether each snapshot is held.
    fn holds(&self) -> Vec<bool> {
        self.observed.snapshots.iter().map(|snapshot| is_held(&snapshot.metadata)).collect()
    }

    fn begin_backup(&mut self, name: &str) -> Started {
        self.set("Backup", name, json!({"spec": {"volume": "v"}}));
        self.take_snapshots();
        self.started()
    }

    fn complete_backup(&mut self, job: &Started) {
        let Task::Backup(task) = &job.task else { panic!("{job:?}") };
        // The watch records this time, so that an older listing does not make the backup unavailable.
        self.observed.changed.insert(self.backup(&task.backup).location(), self.now());
        self.finish(
            job,
            &[BackupInfo {
                snapshot: task.snapshot.clone(),
                volume_uid: task.volume_uid.clone(),
                sequence: task.sequence,
                ..stored(&task.backup, self.second)
            }],
        );
    }

    /// Answers the listing of a restore, attaches the volume, and returns the job that writes to it.
    fn begin_restore(&mut self, backups: &[BackupInfo]) -> Started {
        let listing = self.started();
        self.finish(&listing, backups);
        assert!(self.serve_ticket());
        self.take_snapshots();
        assert!(self.restore().incomplete);
        self.started()
    }

    /// Completes the revert that the controller requests once the volume is detached.
    fn revert(&mut self) {
        assert!(self.volume().is_restoring() && self.volume().spec.revert.is_none());
        assert!(!self.serve_ticket());
        let request = self.volume().spec.revert.clone().unwrap();
        assert_eq!(request.snapshot, self.restore().snapshot);
        assert!(self.volume().is_restoring());
        let status = json!({"id": request.id, "snapshot": request.snapshot, "phase": "reverted"});
        self.set("Volume", "v", json!({"status": {"revert": status}}));
        self.settle();
    }

    fn request_restore(&mut self, id: &str, seconds: i64) {
        let not_after = Timestamp::from_second(self.second + seconds).unwrap();
        let request = json!({"id": id, "from": {"volume": "v", "backup": "b1"}, "notAfter": not_after});
        self.set("Volume", "v", json!({"spec": {"restore": request}}));
        self.settle();
    }
}

fn contents(job: &Started) -> Option<Contents> {
    let Task::Restore(task) = &job.task else { panic!("{job:?}") };
    task.contents.clone()
}

/// A standby volume that has applied backup `b1`.
fn standby() -> World {
    let mut world = World::new(json!({"fromBackup": {"volume": "v"}, "standby": "follow"}));
    // The volume's own listing must be later than the empty one of the target.
    world.observed.jobs.remove(&Key::Restore("v".to_owned()));
    world.jobs.clear();
    let job = world.begin_restore(&[stored("b1", 10)]);
    world.finish(&job, &[]);
    assert!(world.restore().incomplete, "the restore point comes first");
    world.take_snapshots();
    assert_eq!((world.restore().phase, world.restore().restored_backup.as_str()), (RestorePhase::Standby, "b1"));
    assert!(!world.serve_ticket());
    world
}

#[test]
fn a_store_is_initialized_only_at_the_requested_url_and_in_time() {
    let future = "2030-01-01T00:00:00Z";
    for (url, not_after, read_only, expected) in [
        ("vfs:///store", future, false, true),
        ("vfs:///stor", future, false, false),
        ("vfs:///store", "1970-01-01T00:00:50Z", false, false),
        ("vfs:///store", future, true, false),
    ] {
        let mut world = World::new(json!({}));
        let spec = json!({"initialize": {"url": url, "notAfter": not_after}, "readOnly": read_only});
        world.set("BackupTarget", "default", json!({ "spec": spec }));
        assert!(matches!(world.sync().task, Task::List(task) if task.initialize == expected), "{spec}");
    }
}

#[test]
fn a_listing_counts_as_imported_only_when_every_backup_has_its_object() {
    let mut world = World::new(json!({}));
    let key = Key::Target("default".to_owned());
    let imported = |world: &World| {
        let target = world.observed.target("default").unwrap();
        Some(target.status.as_ref().unwrap().imported_generation) == target.metadata.generation
    };
    let started = world.sync();
    let job = world.job(&started).unwrap();
    job.state = JobState::Finished;
    job.volumes.insert("v".to_owned(), VolumeInfo { backups: vec![stored("b1", 10)], ..VolumeInfo::default() });
    record_listing(&mut world.observed, "default", &started.id);
    for action in plan(&world.observed, &key, world.now()).actions {
        world.perform(&key, action);
    }
    assert!(!imported(&world) && plan(&world.observed, &key, world.now()).wake.is_some());
    world.settle();
    assert!(imported(&world) && world.backup("b1").state() == BackupState::Completed);
}

#[test]
fn a_backup_continues_the_histories_that_its_volume_supersedes() {
    let mut world = World::new(json!({}));
    let ends = json!([{"volumeUID": "earlier", "sequence": 7}]).to_string();
    world.set("Volume", "v", json!({"metadata": {"annotations": {"addax.io/supersedes": ends}}}));
    let Task::Backup(task) = world.begin_backup("b1").task else { panic!("not a backup") };
    assert_eq!(
        Vec::from_iter(task.ancestors.iter().map(|point| (&*point.volume_uid, point.sequence))),
        [("earlier", 7)]
    );
}

#[test]
fn a_listing_moves_to_another_agent_and_a_failed_one_changes_no_backup() {
    let mut world = World::new(json!({}));
    world.list(&[stored("b1", 10)]);
    let first = world.sync();
    world.fail(&first, &Status::unavailable("no route"));
    let second = world.started();
    assert_ne!(first.node, second.node);
    world.fail(&second, &Status::unavailable("no route"));
    let status = world.observed.targets.get("default").unwrap().status.clone().unwrap();
    assert!(status.conditions[0].message.contains("no route"));
    assert_eq!(world.backup("b1").state(), BackupState::Completed);
}

#[test]
fn backups_of_a_volume_take_turns_and_only_the_newest_snapshot_is_kept() {
    let mut world = World::new(json!({}));
    let first = world.begin_backup("b1");
    world.set("Backup", "b2", json!({"spec": {"volume": "v"}}));
    world.take_snapshots();
    world.assert_idle();
    assert_eq!(world.holds(), [true, true]);
    world.complete_backup(&first);
    let second = world.started();
    world.complete_backup(&second);
    assert_eq!(world.holds(), [false]);
    assert!(world.observed.snapshots.iter().all(|snapshot| snapshot.name_any().starts_with("b2-")));
    assert!(world.observed.backups.iter().all(|backup| !is_held(&backup.metadata)));
    assert_eq!(world.volume().status.clone().unwrap().last_backup.unwrap().name, "b2");
}

#[test]
fn the_snapshot_of_an_earlier_backup_is_kept_while_a_clone_waits_for_it() {
    let mut world = World::new(json!({}));
    let first = world.begin_backup("b1");
    world.complete_backup(&first);
    let source = world.observed.snapshots.iter().next().unwrap().name_any();
    world.set("Volume", "c", json!({"spec": {"size": MIB, "source": {"snapshot": source}}}));
    let second = world.begin_backup("b2");
    world.complete_backup(&second);
    assert!(world.observed.snapshots.get(&source).is_some());
    world.delete("Volume", "c");
    world.settle();
    assert!(world.observed.snapshots.get(&source).is_none());
}

#[test]
fn a_volume_reports_its_corrupt_newest_backup_until_it_is_repaired() {
    let mut world = World::new(json!({}));
    let job = world.begin_backup("b1");
    world.complete_backup(&job);
    let intact = json!({"status": world.backup("b1").status});
    let mut corrupt = intact.clone();
    corrupt["status"]["conditions"] =
        json!([{"type": "Ready", "status": "False", "reason": "Corrupt", "lastTransitionTime": world.now()}]);
    for (patch, is_intact) in [(corrupt, false), (intact, true)] {
        world.set("Backup", "b1", patch);
        world.settle();
        assert_eq!(world.volume().status.clone().unwrap().last_backup.unwrap().error.is_empty(), is_intact);
    }
}

#[test]
fn a_backup_stays_corrupt_until_a_verification_has_checked_it() {
    let mut world = World::new(json!({}));
    world.list(&[BackupInfo { bad_blocks: 1, ..stored("b1", 10) }]);
    let unreadable = BackupInfo { name: "b1".to_owned(), error: "bad JSON".to_owned(), ..BackupInfo::default() };
    for outage in [vec![], vec![stored("b2", 20)], vec![unreadable]] {
        (0..5).for_each(|_| world.list(&outage));
        assert_eq!(world.backup("b1").state(), BackupState::Unavailable);
        world.list(&[stored("b1", 10)]);
        assert!(world.backup("b1").is_corrupt());
    }
    let volume = world.observed.backup_volumes.iter().next().unwrap().name_any();
    for checked in ["b2", "b1"] {
        world.set("BackupVolume", &volume, json!({"spec": {"verify": {"id": checked}}}));
        let job = world.started();
        world.job(&job).unwrap().update.verification.get_or_insert_default().checked_backups.push(checked.to_owned());
        world.finish(&job, &[]);
        assert_eq!(world.backup("b1").was_found_corrupt(), checked != "b1");
    }
}

#[test]
fn a_pending_deletion_does_not_stop_a_backup() {
    let mut world = World::new(json!({}));
    world.set("Volume", "v", json!({"metadata": {"finalizers": [addax_api::FINALIZER]}, "status": {"inUse": true}}));
    world.delete("Volume", "v");
    let job = world.begin_backup("b1");
    world.settle();
    assert!(world.job(&job).is_some());
}

#[test]
fn a_backup_is_retried_on_another_replica_and_fails_when_its_volume_is_deleted() {
    let mut world = World::new(json!({}));
    let first = world.begin_backup("b1");
    world.fail(&first, &Status::unavailable("disk error"));
    let second = world.started();
    assert_ne!(first.node, second.node);
    assert_eq!(world.reason("b1"), "Retrying");
    assert!(world.volume().status.clone().unwrap().last_backup.unwrap().error.contains("disk error"));
    world.delete("Volume", "v");
    world.settle();
    assert_eq!(world.backup("b1").state(), BackupState::Failed);
    assert!(world.job(&second).is_none() && !world.holds().contains(&true));
}

#[test]
fn rule_31_a_backup_reads_the_replica_that_has_checksums() {
    for node in ["n1", "n2"] {
        let mut world = World::new(json!({}));
        world.set("Replica", node, json!({"status": {"integrity": {"checksums": "active"}}}));
        assert_eq!(world.begin_backup("b1").node, node);
    }
}

#[test]
fn a_job_is_restarted_when_the_url_of_its_target_changes() {
    let mut world = World::new(json!({}));
    world.begin_backup("b1");
    world.set("BackupTarget", "default", json!({"spec": {"url": "vfs:///other"}}));
    world.settle();
    assert!(world.jobs.iter().any(|job| matches!(job.task, Task::Backup(_))));
}

#[test]
fn deleting_an_unfinished_backup_removes_its_marker_but_no_complete_backup() {
    for complete in [false, true] {
        let mut world = World::new(json!({}));
        let upload = world.begin_backup("b1");
        world.delete("Backup", "b1");
        let listing = world.started();
        assert!(world.job(&upload).is_none());
        world.finish(&listing, &[BackupInfo { complete, ..stored("b1", 10) }]);
        if !complete {
            let deletion = world.started();
            assert!(matches!(&deletion.task, Task::Delete(task) if task.backups == ["b1"]));
            world.finish(&deletion, &[]);
        }
        world.assert_idle();
        assert!(world.observed.backups.is_empty());
    }
}

#[test]
fn empty_listings_remove_nothing_and_several_others_remove_only_the_object() {
    let mut world = World::new(json!({}));
    let both = [stored("b1", 10), stored("b2", 20)];
    world.list(&both);
    (0..5).for_each(|_| world.list(&[]));
    assert_eq!((world.backup("b1").state(), world.reason("b1")), (BackupState::Unavailable, "Missing"));
    world.list(&both);
    assert_eq!(world.backup("b1").state(), BackupState::Completed);
    (0..3).for_each(|_| world.list(&both[1..]));
    assert_eq!(world.backup("b1").state(), BackupState::Unavailable);
    world.list(&both[1..]);
    assert!(world.observed.backups.get("b1").is_none());
    world.assert_idle();
}

#[test]
fn a_listing_says_nothing_about_a_backup_that_changed_after_it_began() {
    let mut world = World::new(json!({}));
    world.list(&[stored("deleted", 10), stored("recent", 20)]);
    let listing = world.sync();
    for name in ["deleted", "recent"] {
        world.observed.changed.insert(world.backup(name).location(), world.now());
    }
    world.delete("Backup", "deleted");
    world.finish(&listing, &[stored("deleted", 10)]);
    assert!(world.observed.backups.get("deleted").is_none());
    assert_eq!(world.backup("recent").state(), BackupState::Completed);
}

#[test]
fn stored_names_that_are_illegal_or_taken_get_a_hash() {
    let mut world = World::new(json!({}));
    world.set("Backup", "taken", json!({"spec": {"volume": "other", "backupTarget": "other"}}));
    world.list(&[stored("Not_Legal", 10), stored("taken", 20)]);
    let names: Vec<String> = world.observed.backups.of("v").map(ResourceExt::name_any).collect();
    assert!(names.len() == 2 && names[0].starts_with("not-legal-") && names[1].starts_with("taken-"), "{names:?}");
}

#[test]
fn deletions_are_batched_and_deleting_the_target_deletes_no_data() {
    let mut world = World::new(json!({}));
    world.list(&[stored("b1", 10), stored("b2", 20), stored("b3", 30)]);
    for name in ["b1", "b2", "b3"] {
        world.set("Backup", name, json!({"spec": {"deletionPolicy": DeletionPolicy::Delete}}));
    }
    world.settle();
    ["b1", "b2"].into_iter().for_each(|name| world.delete("Backup", name));
    let deletion = world.started();
    assert!(matches!(&deletion.task, Task::Delete(task) if task.backups == ["b1", "b2"]));
    world.delete("BackupTarget", "default");
    world.assert_idle();
    assert!(world.job(&deletion).is_none());
    assert!(world.observed.backups.is_empty() && world.observed.backup_volumes.is_empty());
}

#[test]
fn only_the_first_attempt_assumes_an_empty_volume_and_a_deletion_waits_for_the_restore() {
    let mut world = World::new(json!({"fromBackup": {"volume": "v", "backup": "b1"}}));
    let first = world.begin_restore(&[stored("b1", 10)]);
    assert_eq!(contents(&first), Some(Contents::Empty(true)));
    world.list(&[stored("b1", 10)]);
    world.set("Backup", "b1", json!({"spec": {"deletionPolicy": "Delete"}}));
    world.settle();
    world.delete("Backup", "b1");
    world.assert_idle();

    world.set("Node", &first.node, json!({"status": {"conditions": null}}));
    world.serve_ticket();
    let second = world.started();
    assert!(second.node != first.node && contents(&second).is_none() && world.volume().is_restoring());
    world.finish(&second, &[]);
    assert!(!world.volume().is_restoring() && !world.serve_ticket());
    assert!(matches!(world.started().task, Task::Delete(_)));
}

#[test]
fn a_restore_in_place_is_rejected_if_it_has_expired_or_a_host_wants_the_volume() {
    let mut world = World::new(json!({}));
    world.request_restore("expired", -1);
    assert!(world.restore().error.contains("expired"));
    world.set("VolumeAttachment", "v", json!({"spec": {"tickets": {"cli": {"type": "api", "nodeID": "n1"}}}}));
    world.request_restore("attached", 60);
    assert!(world.restore().error.contains("detach it") && !world.volume().is_restoring());
    world.assert_idle();
}

#[test]
fn rule_37_a_restore_in_place_fails_if_all_in_sync_replicas_are_damaged() {
    let mut world = World::new(json!({}));
    let type_ = addax_api::replica::CONDITION_INSTANCE_READY;
    let damaged = json!({"type": type_, "status": "False", "reason": "Damaged", "lastTransitionTime": world.now()});
    world.request_restore("accepted", 60);
    for replica in ["n1", "n2"] {
        assert!(world.volume().is_restoring());
        world.set("Replica", replica, json!({"status": {"currentState": "error", "conditions": [damaged]}}));
        world.settle();
    }
    assert!(world.restore().error.contains("to a new volume") && !world.volume().is_restoring());
    world.request_restore("rejected", 60);
    assert_eq!((world.restore().id.as_str(), world.restore().phase), ("rejected", RestorePhase::Failed));
}

#[test]
fn a_restore_in_place_is_undone_if_it_fails_or_is_cancelled() {
    for is_cancelled in [false, true] {
        let mut world = World::new(json!({}));
        world.request_restore("r1", 60);
        let job = world.begin_restore(&[stored("b1", 10)]);
        assert_eq!(contents(&job), None);
        if is_cancelled {
            world.set("Volume", "v", json!({"spec": {"restore": null}}));
        } else {
            world.fail(&job, &Status::data_loss("bad block"));
        }
        world.revert();
        assert_eq!((world.restore().phase, world.volume().is_restoring()), (RestorePhase::Failed, false));
        assert!(world.restore().error.contains(if is_cancelled { "cancelled" } else { "bad block" }));
        world.assert_idle();
    }
}

#[test]
fn a_standby_volume_applies_increments_and_is_activated_from_a_new_listing() {
    let mut world = standby();
    world.set("Volume", "v", json!({"spec": {"standby": "activate"}}));
    let job = world.begin_restore(&[stored("b1", 10), stored("b2", 20)]);
    assert_eq!(contents(&job), Some(Contents::Base("b1".to_owned())));
    world.finish(&job, &[]);
    world.take_snapshots();
    assert_eq!((world.restore().restored_backup.as_str(), world.volume().is_restoring()), ("b2", false));
    assert!(world.observed.snapshots.is_empty());
}

#[test]
fn a_standby_volume_reports_a_newest_backup_that_is_unreadable_missing_or_older() {
    let unreadable = BackupInfo { name: "b3".to_owned(), error: "bad JSON".to_owned(), ..BackupInfo::default() };
    for (backups, error) in [
        (vec![stored("b1", 10), stored("b2", 20), unreadable], "bad JSON"),
        (vec![], "there is no volume"),
        (vec![stored("b0", 5)], "is older"),
    ] {
        let mut world = standby();
        world.set("Volume", "v", json!({"spec": {"standby": "activate"}}));
        let listing = world.started();
        world.finish(&listing, &backups);
        assert!(world.restore().error.contains(error), "{:?}", world.restore());
        assert!(world.volume().is_restoring() && !world.serve_ticket());
    }
}

#[test]
fn an_activation_waits_for_an_unreadable_backup_that_the_store_does_not_name_as_its_last() {
    for (error, waits) in [("bad JSON", true), ("", false)] {
        let other = BackupInfo { name: "b2".to_owned(), error: error.to_owned(), ..BackupInfo::default() };
        let mut world = standby();
        world.set("Volume", "v", json!({"spec": {"standby": "activate"}}));
        let listing = world.started();
        world.finish(&listing, &[other, stored("b1", 10)]);
        assert_eq!(world.volume().is_restoring(), waits);
        assert_eq!(world.restore().error.contains("--force"), waits);
    }
}

#[test]
fn a_standby_volume_has_one_restore_point_before_it_applies_a_backup() {
    let mut world = standby();
    world.set("Volume", "v", json!({"status": {"restore": {"snapshot": null}}}));
    let earlier = world.observed.snapshots.iter().next().unwrap().name_any();
    world.set("Snapshot", &earlier, json!({"metadata": {"finalizers": ["addax.io"]}}));
    world.list(&[stored("b1", 10), stored("b2", 20)]);
    assert!(world.serve_ticket());
    world.take_snapshots();
    world.assert_idle();
    assert!(world.restore().error.contains(&earlier) && !world.restore().incomplete);

    world.set("Snapshot", &earlier, json!({"metadata": {"finalizers": null}}));
    world.serve_ticket();
    assert_eq!(contents(&world.started()), Some(Contents::Base("b1".to_owned())));
    assert_eq!(
        world.observed.snapshots.iter().map(ResourceExt::name_any).collect::<Vec<_>>(),
        [world.restore().snapshot]
    );
}

/// Returns a standby volume that has applied `b1`, and was then forced open from replica `n2`, which missed that backup.
/// The volume has been opened since, and has reported these facts.
fn stale_standby(mode: &str, facts: Value) -> World {
    let mut world = standby();
    let point = world.restore().snapshot;
    world.set(
        "Snapshot",
        &point,
        json!({"metadata": {"finalizers": ["addax.io"]}, "status": {"replicas": {"n2": null}}}),
    );
    let config = json!({"lineage": "m", "epoch": 2, "configNumber": 2, "inSync": ["n2"], "rebuilding": []});
    let entry = json!({
        "id": "1", "action": "forceOpen", "outcome": "done", "message": "", "requestedBy": "test",
        "at": world.now(), "to": config,
    });
    let lost = json!({"lineage": "l", "epoch": 1, "backup": "b1", "backupId": "b1@10"});
    let status = json!({"config": config, "recoveries": [entry], "facts": lost});
    world.set("Volume", "v", json!({"spec": {"standby": mode}, "status": status}));
    assert!(world.serve_ticket() && world.volume().is_restoring());
    world.assert_idle();

    let opened = json!({"lineage": "m", "epoch": 3, "backup": null, "backupId": null});
    world.set("Volume", "v", json!({"status": {"config": {"epoch": 3}, "facts": opened}}));
    world.set("Volume", "v", json!({"status": {"facts": facts}}));
    world.settle();
    world
}

#[test]
fn a_stale_standby_volume_applies_the_missed_backup_without_waiting_for_the_lost_replica() {
    let mut world = stale_standby("activate", json!({"backup": "b0", "backupId": "b0@5"}));
    let listing = world.started();
    world.finish(&listing, &[stored("b0", 5), stored("b1", 10)]);
    assert!(world.serve_ticket());
    world.take_snapshots();
    let job = world.started();
    assert_eq!(contents(&job), Some(Contents::Base("b0".to_owned())));
    world.finish(&job, &[]);
    world.take_snapshots();
    assert_eq!((world.restore().restored_backup.as_str(), world.volume().is_restoring()), ("b1", false));
}

#[test]
fn a_stale_standby_volume_is_activated_by_force_only_at_a_backup_that_it_holds() {
    let world = stale_standby("forceActivate", json!({"backup": "b0", "backupId": "b0@5"}));
    assert_eq!((world.restore().restored_backup.as_str(), world.volume().is_restoring()), ("b0", false));

    for facts in [json!({}), json!({"partial": {"backup": "b1", "backupId": "b1@10"}})] {
        let world = stale_standby("forceActivate", facts);
        assert!(world.restore().incomplete && world.restore().restored_backup.is_empty());
    }
}

#[test]
fn a_completed_restore_is_forgotten_if_a_forced_open_has_undone_it() {
    // The restore completes in epoch 5.
    for (last_in_sync, source, forced, is_undone) in
        [(4, "b0@5", 8, true), (5, "", 8, true), (5, "b1@10", 8, false), (6, "", 8, false), (2, "", 3, false)]
    {
        let mut world = World::new(json!({"fromBackup": {"volume": "v", "backup": "b1"}}));
        let job = world.begin_restore(&[stored("b1", 10)]);
        world.set("Volume", "v", json!({"status": {"config": {"epoch": 5}}}));
        world.finish(&job, &[]);
        world.serve_ticket();
        let entry = json!({
            "id": "1", "action": "forceOpen", "outcome": "done", "message": "", "requestedBy": "test", "at": world.now(),
            "to": {"lineage": "m", "epoch": forced, "configNumber": 2, "inSync": ["n2"]},
            "point": {"epoch": last_in_sync, "treeVersion": 0, "latestTreeVersion": 0, "sourceID": source},
        });
        world.set("Volume", "v", json!({"status": {"recoveries": [entry]}}));
        world.settle();
        let status = world.restore();
        let forgotten =
            [status.phase == RestorePhase::Failed, status.restored.is_none(), status.restored_backup.is_empty()];
        assert_eq!(forgotten, [is_undone; 3], "{last_in_sync} {source}: {status:?}");
        assert!(!world.volume().is_restoring() && !world.serve_ticket());
    }
}

/// Reports facts from a later epoch than the status has seen.
fn report_facts(world: &mut World, facts: Value) {
    world.set("Volume", "v", json!({"status": {"facts": {"epoch": 9, "lineage": "l"}}}));
    world.set("Volume", "v", json!({"status": {"facts": facts}}));
    world.settle();
}

#[test]
fn rule_30_a_standby_volume_whose_replicas_have_served_a_host_is_neither_reverted_nor_written() {
    let mut world = standby();
    let status = json!({"restore": {"incomplete": true, "phase": "restoring"}});
    world.set("Volume", "v", json!({"spec": {"standby": "forceActivate"}, "status": status}));
    report_facts(&mut world, json!({"sealed": true, "hostEpoch": 9}));
    assert!(!world.volume().is_restoring() && world.volume().spec.revert.is_none());
    world.list(&[stored("b1", 10), BackupInfo { volume_size_bytes: 2 * MIB, ..stored("b2", 20) }]);
    assert!(!world.serve_ticket() && world.volume().spec.size.unsigned_abs() == MIB);
    world.assert_idle();
}

#[test]
fn rule_30_a_restore_in_place_is_void_after_a_later_host_and_is_not_repeated() {
    let mut world = World::new(json!({}));
    world.request_restore("r1", 60);
    world.begin_restore(&[stored("b1", 10)]);
    report_facts(&mut world, json!({"sealed": true, "hostEpoch": 9, "pastRequests": ["restore/r1"]}));
    assert!(!world.serve_ticket() && !world.volume().is_restoring() && world.volume().spec.revert.is_none());

    world.set("Volume", "v", json!({"status": {"restore": null, "config": {"epoch": 9}}}));
    world.assert_idle();
    assert_eq!((world.restore().phase, world.volume().is_restoring()), (RestorePhase::Failed, false));
}

#[test]
fn rule_30_a_used_volume_has_no_restore_status_until_it_is_restored_in_place() {
    let mut world = World::new(json!({}));
    world.set("Volume", "v", json!({"status": {"config": {"epoch": 9}}}));
    report_facts(&mut world, json!({"sealed": true, "hostEpoch": 9}));
    assert_eq!(world.volume().status.as_ref().unwrap().restore, None);
    world.request_restore("r1", 60);
    world.begin_restore(&[stored("b1", 10)]);
}

#[test]
fn rule_30_a_partial_restore_that_the_status_has_forgotten_is_undone() {
    let mut world = World::new(json!({}));
    world.request_restore("r1", 60);
    world.begin_restore(&[stored("b1", 10)]);
    let partial = json!({"request": "restore/r1", "backup": "b1", "snapshot": world.restore().snapshot});
    world.set("Volume", "v", json!({"spec": {"restore": null}, "status": {"restore": null, "config": {"epoch": 9}}}));
    report_facts(&mut world, json!({"sealed": true, "request": "restore/r1", "partial": partial}));
    world.revert();
    assert!(!world.volume().is_restoring());
}

#[test]
fn rule_30_a_restored_volume_that_has_lost_its_status_does_not_need_its_backup() {
    let mut world = World::new(json!({"fromBackup": {"volume": "v", "backup": "b1"}}));
    report_facts(&mut world, json!({"backup": "b1"}));
    assert_eq!((world.restore().restored_backup.as_str(), world.volume().is_restoring()), ("b1", false));
}

#[test]
fn a_forced_activation_reverts_a_partly_applied_backup() {
    let mut world = standby();
    world.list(&[stored("b1", 10), BackupInfo { volume_size_bytes: 2 * MIB, ..stored("b2", 20) }]);
    world.serve_ticket();
    assert_eq!(world.volume().spec.size.unsigned_abs(), 2 * MIB);
    world.assert_idle();
    world.set("Volume", "v", json!({"status": {"config": {"size": 2 * MIB}}}));
    let job = world.started();
    world.set("Volume", "v", json!({"spec": {"standby": "forceActivate"}}));
    world.revert();
    assert!(world.job(&job).is_none());
    assert_eq!((world.restore().restored_backup.as_str(), world.volume().is_restoring()), ("b1", false));
}

#[test]
fn a_new_volume_without_a_sector_size_gets_that_of_its_backup() {
    for (requested, recorded, expected) in [(0, 512, 512), (0, 4096, 4096), (0, 7, 4096), (4096, 512, 4096)] {
        let from = json!({"backupTarget": "default", "volume": "v", "backup": "b1"});
        let mut world = World::new(json!({"fromBackup": from, "sectorSize": requested}));
        world.set("Volume", "v", json!({"status": {"state": "creating", "config": null}}));
        let listing = world.started();
        world.finish(&listing, &[BackupInfo { sector_size: recorded, ..stored("b1", 10) }]);
        assert_eq!(world.volume().spec.sector_size, expected);
    }
}

#[test]
fn a_target_does_not_report_the_credentials_in_its_url() {
    let mut world = World::new(json!({}));
    world.set("BackupTarget", "default", json!({"spec": {"url": "s3://key:a secret@bucket/", "sync": "again"}}));
    // A target is unavailable once two agents have failed to list it.
    for _ in 0..2 {
        let listing = world.started();
        world.fail(&listing, &Status::unavailable("no response from https://server/?signature=secret"));
    }
    let status = json!(world.observed.target("default").unwrap().status).to_string();
    assert!(status.contains("no response") && !status.contains("secret"), "{status}");
}

#[test]
fn an_import_takes_its_snapshot_only_after_a_complete_write_and_removes_its_staging_volume() {
    let mut world = World::new(json!({}));
    let staging = "import-i-i";
    world.set("BackingImage", "i", json!({"spec": {"source": {"url": "https://example.com/i"}}}));
    let check = world.started();
    assert!(world.observed.volumes.get(staging).is_none());
    let imported =
        addax_proto::backup_v1::ImportedImage { size_bytes: MIB + 512, checksum: "c".to_owned(), sector_size: 4096 };
    world.job(&check).unwrap().update.imported = Some(imported);
    world.finish(&check, &[]);
    assert_eq!(world.observed.backing_images.get("i").unwrap().spec.sector_size, 4096);
    assert_eq!(world.observed.volumes.get(staging).unwrap().spec.size, 2 << 20);
    world.set("VolumeAttachment", staging, json!({"spec": {"volume": staging}}));
    world.assert_idle();
    world.set("Volume", staging, json!({"status": {"state": "attached", "currentNodeID": check.node}}));
    world.started();

    // A restarted controller cannot know how far the job got.
    world.observed.jobs.remove(&check.key);
    let write = world.started();
    assert!(matches!(&write.task, Task::ImportImage(task) if task.write) && world.observed.snapshots.is_empty());
    world.finish(&write, &[]);
    assert_eq!(world.observed.snapshots.of(staging).count(), 1);
    world.delete("BackingImage", "i");
    world.assert_idle();
    assert!(world.observed.volumes.get(staging).is_none());
}

#[test]
fn a_stored_image_is_imported_and_is_deleted_only_with_the_delete_policy() {
    let mut world = World::new(json!({}));
    let kind = "BackupBackingImage";
    let listing = world.sync();
    let info = addax_proto::backup_v1::ImageBackupInfo { name: "os".to_owned(), ..Default::default() };
    world.job(&listing).unwrap().update.image_backups.push(info);
    world.finish(&listing, &[]);
    world.delete(kind, "os");
    world.assert_idle();
    assert_eq!(world.observed.image_backups.get("os").unwrap().state(), BackupState::Completed);

    world.set(kind, "os", json!({"spec": {"deletionPolicy": "Delete"}}));
    world.assert_idle();
    world.delete(kind, "os");
    let refused = world.started();
    world.fail(&refused, &Status::invalid_argument("a backup depends on the image"));
    world.list(&[]);
    let deletion = world.started();
    assert_eq!(deletion.task, Task::DeleteImageBackup("os".to_owned()));
    world.finish(&deletion, &[]);
    assert!(world.observed.image_backups.is_empty());
}
