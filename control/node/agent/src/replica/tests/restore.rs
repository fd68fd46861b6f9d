//! Replicas whose agent has lost, damaged or outdated state, or whose disk has moved (rule 25).

use std::fs;
use std::path::PathBuf;

use addax_api::description::VolumeDescription;

use super::*;
use crate::state::head_lvol_name;

const R: &str = "v-r-1";

impl Node {
    /// Replaces the agent after `change` was applied to its state directory, and declares the disk as a manager would.
    async fn restart(&mut self, membership_store: &MemoryStore, change: impl FnOnce(&Path)) {
        let uuid = self.hub.disk("d").unwrap().uuid;
        self.shutdown.cancel();
        tokio::task::yield_now().await;
        change(self.dir.path());
        self.hub = Hub::default();
        self.shutdown = CancellationToken::new();
        let plane = self.status.subscribe();
        (self.disks, self.replicas) =
            open_with(self.dir.path(), plane, &self.hub, &self.shutdown, membership_store).await;
        self.declare("d", "disk", &uuid).await.unwrap();
    }

    /// Replaces the data plane, as a reboot does.
    async fn reboot(&mut self) {
        self.shutdown.cancel();
        self.plane.kill();
        self.plane = FakePlane::serve(self.dir.path(), self.fabric.clone());
        self.status = watch::channel(connect(&self.plane).await).0;
    }

    async fn declare(&self, disk: &str, file: &str, uuid: &str) -> Result<pb::Disk, AgentError> {
        let kind = pb::DiskKind::File.into();
        let path = self.dir.path().join(file).display().to_string();
        let name = disk.to_owned();
        let uuid = uuid.to_owned();
        self.disks.put(pb::PutDiskRequest { name, kind, path, uuid, ..Default::default() }).await
    }

    async fn until(&self, holds: impl Fn(Option<&pb::Replica>) -> bool) {
        self.plane.wait_until("the replica is as expected", |_| holds(self.hub.replica(R).as_ref())).await;
    }

    async fn running(&self) -> pb::Replica {
        self.until(|found| found.is_some_and(|replica| replica.state() == pb::State::Running)).await;
        self.hub.replica(R).unwrap()
    }

    /// A replica that was promoted to epoch 3, was written to, and has one snapshot.
    async fn used() -> (Self, Uuid) {
        let node = node().await;
        node.replicas.start(request(true)).await.unwrap();
        node.use_replica().await;
        (node, Uuid::from_u128(7))
    }

    async fn use_replica(&self) {
        self.replicas.promote(R, promotion(3, "e3")).await.unwrap();
        self.with_store(|store| store.lvols.values_mut().for_each(|lvol| lvol.clusters = 1));
        let snapshot =
            SnapshotRequest { snapshot: Uuid::from_u128(7), drop_rank: None, epoch: 3, instance: "e3".to_owned() };
        self.replicas.snapshot(R, snapshot).await.unwrap();
    }

    fn clear_labels(&self) {
        self.with_store(|store| store.lvols.values_mut().for_each(|lvol| lvol.label.clear()));
    }

    fn move_file(&self, from: &str, to: &str) {
        let [from, to] = [from, to].map(|name| self.dir.path().join(name));
        fs::rename(&from, &to).unwrap();
        let mut disks = self.fabric.disks.lock().unwrap();
        let store = disks.remove(from.to_str().unwrap()).unwrap();
        disks.insert(to.display().to_string(), store);
    }
}

fn state_files(dir: &Path) -> Vec<PathBuf> {
    let files = [dir.to_owned(), dir.join("replicas")].into_iter().flat_map(|dir| fs::read_dir(dir).unwrap());
    let paths = files.map(|file| file.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|slot| slot == "a" || slot == "b")).collect()
}

fn lose_state(dir: &Path) {
    state_files(dir).iter().for_each(|file| fs::remove_file(file).unwrap());
    fs::remove_dir(dir.join("replicas")).unwrap();
}

fn at_head(epoch: u64, head: Uuid, of: Uuid) -> Promotion {
    let head = Some(DesiredHead { head: head.to_string(), of: of.to_string(), member: true });
    Promotion { head, ..promotion(epoch, &format!("e{epoch}")) }
}

/// Clears the usage and the state of the checksums, which are reported after the replica runs, and the incarnation, whose change
/// only makes an engine that has lost its connection fence the replica again.
fn lasting(mut replica: pb::Replica) -> pb::Replica {
    for snapshot in replica.snapshots.iter_mut().flat_map(|listed| &mut listed.snapshots) {
        snapshot.frees_bytes = 0;
        snapshot.releases_bytes = 0;
    }
    pb::Replica { allocated_bytes: 0, integrity: None, data_plane_incarnation: String::new(), ..replica }
}

#[tokio::test]
async fn rule_25_a_replica_is_restored_from_its_label_whatever_happens_to_the_state_files() {
    let damages: [fn(&Path); 5] = [
        |file| fs::remove_file(file).unwrap(),
        |file| fs::write(file, "").unwrap(),
        |file| fs::write(file, &fs::read(file).unwrap()[..90]).unwrap(),
        |file| fs::write(file, fs::read_to_string(file).unwrap().replace(':', ";")).unwrap(),
        |file| drop(fs::remove_file(file.with_extension("a"))),
    ];
    let (mut node, _) = Node::used().await;
    let before =
        node.replicas.set_description(R, r#"{"snapshots":{"00000000-0000-0000-0000-000000000007":{}}}"#.into()).await;
    assert!(node.plane.connect(NQN, &host_nqn("v", 3, "e3")));
    for damage in damages {
        node.restart(&MemoryStore::default(), |dir| state_files(dir).iter().for_each(|file| damage(file))).await;
        assert_eq!(lasting(node.running().await), lasting(before.clone().unwrap()));
        assert_eq!(node.plane.state.lock().unwrap().subsystems[NQN].sessions.len(), 1, "the session was ended");
    }
}

#[tokio::test]
async fn an_unused_replica_stays_fresh_although_its_meta_lvol_is_preallocated() {
    let mut node = node().await;
    node.replicas.start(request(true)).await.unwrap();
    node.with_store(|store| {
        store.lvols.iter_mut().for_each(|(name, lvol)| lvol.clusters = name.ends_with("-meta").into())
    });
    for damage in [|_: &Path| {}, lose_state] {
        node.restart(&MemoryStore::default(), damage).await;
        assert!(node.running().await.fresh);
    }
}

#[tokio::test]
async fn rule_25_a_restored_replica_admits_no_engine_below_the_membership_record() {
    for is_unlabeled in [false, true] {
        let (mut node, _) = Node::used().await;
        let membership_store = MemoryStore::default();
        let record = superblock(R, 1, "l").record;
        membership_store
            .put("v", Config { epoch: Epoch(5), engine_incarnation: EngineIncarnation::new("e5").unwrap(), ..record });
        node.reboot().await;
        if is_unlabeled {
            node.clear_labels();
        }
        node.restart(&membership_store, lose_state).await;
        assert!(!node.running().await.fresh);
        for (epoch, instance) in [(3, "e3"), (4, "e4"), (5, "other")] {
            let error = node.replicas.promote(R, promotion(epoch, instance)).await.unwrap_err();
            assert!(matches!(error, AgentError::Superseded(_)), "{error}");
        }
        membership_store.set_unreachable(true);
        assert!(matches!(node.replicas.promote(R, promotion(5, "e5")).await, Err(AgentError::Unavailable(_))));
        membership_store.set_unreachable(false);
        membership_store.place(R, "other-node", "d");
        let error = node.replicas.promote(R, promotion(5, "e5")).await.unwrap_err();
        assert!(matches!(&error, AgentError::Forbidden(why) if why.contains("holds a duplicate")), "{error}");
        assert!(hosts(&node.plane).is_empty());
        membership_store.place(R, "n", "d");
        node.replicas.promote(R, promotion(5, "e5")).await.unwrap();
        // From now on the promoted epoch is current, so an engine can reconnect while the API server is down.
        membership_store.set_unreachable(true);
        node.replicas.promote(R, promotion(5, "e5")).await.unwrap();
    }
}

#[tokio::test]
async fn rule_33_a_restarted_agent_admits_its_last_engine_without_the_api_server() {
    for is_noted in [true, false] {
        let (mut node, _) = Node::used().await;
        let membership_store = MemoryStore::default();
        membership_store.set_unreachable(true);
        node.reboot().await;
        let change = |dir: &Path| {
            if !is_noted {
                fs::remove_dir_all(dir.join("boot")).unwrap();
            }
        };
        node.restart(&membership_store, change).await;
        node.running().await;
        assert_eq!(node.replicas.promote(R, promotion(3, "e3")).await.is_ok(), is_noted);
        assert!(matches!(node.replicas.promote(R, promotion(4, "e4")).await, Err(AgentError::Unavailable(_))));
    }
}

#[tokio::test]
async fn rule_25_a_fence_that_was_rolled_back_admits_no_engine_without_the_api_server() {
    let (mut node, _) = Node::used().await;
    let image = node.with_store(|store| store.clone());
    node.replicas.promote(R, promotion(4, "e4")).await.unwrap();
    node.reboot().await;
    node.with_store(|store| *store = image);
    let membership_store = MemoryStore::default();
    membership_store.set_unreachable(true);
    node.restart(&membership_store, lose_state).await;
    assert_eq!(node.running().await.activated_epoch, 3);
    assert!(matches!(node.replicas.promote(R, promotion(3, "e3")).await, Err(AgentError::Unavailable(_))));
}

/// The record of a replica that is being created would have its owner recreate the lvols.
#[tokio::test]
async fn rule_25_an_outdated_cache_never_deletes_or_hides_data() {
    for is_unlabeled in [false, true] {
        let mut node = node().await;
        node.replicas.start(request(true)).await.unwrap();
        let fresh = record_of(&node);
        let no_meta = state::ReplicaRecord { meta: Some(Default::default()), labeled: false, ..fresh.clone() };
        let unmade = state::ReplicaRecord { lvol: None, ..no_meta.clone() };
        node.use_replica().await;
        let head = Uuid::new_v4();
        let snapshot = Uuid::from_u128(7);
        let unreverted = record_of(&node);
        let request = HeadRequest { head, snapshot, epoch: 3, instance: "e3".to_owned() };
        node.replicas.prepare_head(R, request).await.unwrap();
        let prepared = record_of(&node);
        node.replicas.promote(R, at_head(4, head, snapshot)).await.unwrap();
        node.with_store(|store| store.lvols.get_mut(&head_lvol_name(R, &head)).unwrap().clusters = 1);
        let uuids =
            |node: &Node| node.with_store(|store| store.lvols.values().map(|l| l.uuid.clone()).collect::<Vec<_>>());
        let before = uuids(&node);
        for (epoch, outdated) in (5..).zip([unmade, no_meta, fresh, unreverted, prepared]) {
            let roll_back = |dir: &Path| state::cache_replica(&dir.join("replicas"), &outdated).unwrap();
            if is_unlabeled {
                node.clear_labels();
            }
            node.restart(&MemoryStore::default(), roll_back).await;
            assert!(!node.running().await.fresh, "{outdated:?}");
            node.replicas.promote(R, at_head(epoch, head, snapshot)).await.unwrap();
            assert_eq!(exported(&node)[0].1, head_lvol_name(R, &head), "{outdated:?}");
            assert_eq!(uuids(&node), before, "{outdated:?}");
        }
    }
}

#[tokio::test]
async fn rule_25_a_disk_that_was_restored_keeps_its_own_state_but_not_its_epoch() {
    let (mut node, snapshot) = Node::used().await;
    let image = node.with_store(|store| store.clone());
    let head = Uuid::new_v4();
    node.replicas.prepare_head(R, HeadRequest { head, snapshot, epoch: 3, instance: "e3".to_owned() }).await.unwrap();
    node.replicas.promote(R, at_head(4, head, snapshot)).await.unwrap();
    node.reboot().await;
    node.with_store(|store| *store = image);
    node.restart(&MemoryStore::default(), |_| {}).await;
    let restored = node.running().await;
    assert_eq!((restored.head.as_str(), restored.activated_epoch), ("", 4));
    assert!(matches!(node.replicas.promote(R, at_head(5, head, snapshot)).await, Err(AgentError::Forbidden(_))));

    // An image from before the replica was created does not hold it.
    node.reboot().await;
    node.with_store(|store| store.lvols.clear());
    node.restart(&MemoryStore::default(), |_| {}).await;
    node.plane.wait_until("forgotten", |_| !node.replicas.has(R)).await;
    assert!(matches!(node.replicas.start(request(false)).await, Err(AgentError::NotFound { .. })));
}

#[tokio::test]
async fn a_replica_without_a_label_gets_one_and_its_snapshots_are_described() {
    for lost in [false, true] {
        let (mut node, snapshot) = Node::used().await;
        let old = state::ReplicaRecord { labeled: false, sequence: 0, ..record_of(&node) };
        node.clear_labels();
        let downgrade = |dir: &Path| match lost {
            true => lose_state(dir),
            false => state::cache_replica(&dir.join("replicas"), &old).unwrap(),
        };
        node.restart(&MemoryStore::default(), downgrade).await;
        let found = node.running().await;
        assert_eq!((found.volume.as_str(), found.size_bytes, found.fresh), ("v", 1 << 20, false));
        assert!(VolumeDescription::parse(found.description()).snapshots.contains_key(&snapshot.to_string()));
        assert_eq!(node.with_store(|store| store.lvols["v-r-1-meta"].label.clone()), record_of(&node).to_json());
    }
}

#[tokio::test]
async fn a_label_that_cannot_be_written_stops_nothing_and_is_written_later() {
    let (node, _) = Node::used().await;
    let failure = (-28, "No space left on device".to_owned());
    node.plane.state.lock().unwrap().failing.insert("addax_lvol_set_label".to_owned(), failure);
    node.replicas.promote(R, promotion(4, "e4")).await.unwrap();
    node.plane.state.lock().unwrap().failing.clear();
    let label = || node.with_store(|store| store.lvols["v-r-1-meta"].label.clone());
    node.plane.wait_until("labeled", |_| label().contains("e4")).await;
}

#[tokio::test]
async fn rule_25_replicas_follow_their_disk_to_another_path_and_another_name() {
    let (mut node, _) = Node::used().await;
    let uuid = node.hub.disk("d").unwrap().uuid;

    // Another name of the open file changes nothing for the session; a copy of it is rejected.
    assert!(node.plane.connect(NQN, &host_nqn("v", 3, "e3")));
    fs::hard_link(node.dir.path().join("disk"), node.dir.path().join("link")).unwrap();
    node.declare("d", "link", &uuid).await.unwrap();
    fs::copy(node.dir.path().join("disk"), node.dir.path().join("copy")).unwrap();
    assert!(matches!(node.declare("d", "copy", &uuid).await, Err(AgentError::Forbidden(_))));
    node.declare("d", "disk", &uuid).await.unwrap();
    assert_eq!(node.plane.state.lock().unwrap().subsystems[NQN].sessions.len(), 1);

    node.reboot().await;
    node.move_file("disk", "moved");
    node.restart(&MemoryStore::default(), |_| {}).await;
    node.declare("d", "moved", &uuid).await.unwrap();
    assert_eq!(node.running().await.activated_epoch, 3);

    assert!(matches!(node.disks.remove("d").await, Err(AgentError::Forbidden(_))));
    node.disks.release("d").await.unwrap();
    node.until(|found| found.is_none()).await;
    assert!(node.plane.state.lock().unwrap().subsystems.is_empty());
    node.declare("e", "moved", &uuid).await.unwrap();
    let found = node.running().await;
    assert_eq!((found.disk.as_str(), found.activated_epoch), ("e", 3));
}

#[tokio::test]
async fn rule_30_a_replica_reports_the_failed_requests_of_its_description() {
    let (node, _) = Node::used().await;
    let facts = addax_api::facts::VolumeFacts { epoch: 3, ..Default::default() };
    node.replicas.record_facts(R, "e3".to_owned(), &facts.to_json()).await.unwrap();
    let description = VolumeDescription { failed_requests: vec!["revert/r1".to_owned()], ..Default::default() };
    node.replicas.set_description(R, description.to_json()).await.unwrap();
    let reported = node.replicas.promote(R, promotion(4, "e4")).await.unwrap().facts;
    assert_eq!(addax_api::facts::VolumeFacts::parse(&reported).unwrap().past_requests, ["revert/r1"]);
}

#[tokio::test]
async fn rule_30_facts_that_are_unreadable_or_lost_are_not_reported_as_absent() {
    let later = serde_json::json!({"epoch": "3.1", "requiredFeatures": ["tiering"]});
    let (mut node, _) = Node::used().await;
    let mut label = serde_json::json!(record_of(&node));
    label["facts"] = later.clone();
    let readable = label.to_string();
    label["sequence"] = "of another type".into();
    let cases = [(readable, later.to_string()), (label.to_string(), later.to_string())];
    for (label, facts) in cases.into_iter().chain([(String::new(), r#"{"epoch":0}"#.to_owned())]) {
        node.with_store(|store| store.lvols.get_mut("v-r-1-meta").unwrap().label.clone_from(&label));
        node.restart(&MemoryStore::default(), lose_state).await;
        assert_eq!(node.running().await.facts, facts);
    }
}

#[tokio::test]
async fn rule_35_a_replica_with_a_damaged_lvol_fails_and_its_deletion_frees_the_lvol() {
    let meta = state::meta_lvol_name(R);
    let snapshot = state::snapshot_lvol_name(R, &Uuid::from_u128(7));
    for (lvols, is_named) in [
        (&[R][..], true),
        (&[&meta], true),
        (&[&snapshot], true),
        (&[R, &meta, &snapshot], true),
        (&[R], false),
        (&[&meta], false),
    ] {
        let (mut node, _) = Node::used().await;
        node.reboot().await;
        for (blob_id, lvol) in (0..).zip(lvols) {
            node.with_store(|store| store.lvols.remove(*lvol)).unwrap();
            let name = is_named.then(|| (*lvol).to_owned());
            let damaged = engine_rpc::lvol::DamagedLvol { blob_id, name, reason: "bad CRC".to_owned() };
            node.plane.state.lock().unwrap().damaged.push(damaged);
        }
        let intact = node.lvols();
        node.restart(&MemoryStore::default(), |_| {}).await;
        node.disks.state("d").wait_for(|state| matches!(state, DiskState::Ready(_))).await.unwrap();
        node.until(|found| found.is_none_or(|replica| replica.state() == pb::State::Error)).await;
        for create in [false, true] {
            let started = node.replicas.start(request(create)).await;
            assert!(matches!(started, Err(AgentError::Damaged(_))), "{lvols:?}: {started:?}");
        }
        assert_eq!(node.lvols(), intact);
        node.replicas.delete(R, "d").await.unwrap();
        assert_eq!((node.lvols().len(), node.plane.state.lock().unwrap().damaged.is_empty()), (0, is_named));
        let spec = node.hub.disk("d").unwrap().spec.unwrap();
        node.disks.put(pb::PutDiskRequest { delete_damaged: vec!["0x0".to_owned()], ..spec }).await.unwrap();
        node.plane.wait_until("no damaged lvol is left", |state| state.damaged.is_empty()).await;
    }
}

#[tokio::test]
async fn rule_37_a_replica_with_an_intact_head_starts_by_itself_when_its_damaged_lvol_is_deleted() {
    for lvol in [state::meta_lvol_name(R), state::snapshot_lvol_name(R, &Uuid::from_u128(7))] {
        let (mut node, _) = Node::used().await;
        node.reboot().await;
        node.with_store(|store| store.lvols.remove(&lvol)).unwrap();
        let damaged = engine_rpc::lvol::DamagedLvol { blob_id: 0, name: Some(lvol), reason: "bad CRC".to_owned() };
        node.plane.state.lock().unwrap().damaged.push(damaged);
        node.restart(&MemoryStore::default(), |_| {}).await;
        node.until(|found| found.is_some_and(|replica| replica.state() == pb::State::Error)).await;
        let spec = node.hub.disk("d").unwrap().spec.unwrap();
        node.disks.put(pb::PutDiskRequest { delete_damaged: vec!["0x0".to_owned()], ..spec }).await.unwrap();
        node.running().await;
    }
}
