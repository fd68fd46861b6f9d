#![allow(clippy::unwrap_used)]
use super::*;
use crate::disk::{DiskContext, DiskState};
use crate::hub::Hub;
use crate::state::DiskStore;
use crate::supervise::{self, Plane, PlaneStatus};
use crate::testing::data_plane::{Fabric, FakeLvol, FakePlane, FakeStore, ready_disk};
use crate::testing::membership_store::MemoryStore;
use addax_api::nqn::engine_host_nqn as host_nqn;
use addax_api::reason::DiskReason;
use mirror_core::format::{ReplicaState, Superblock};
use mirror_core::{
    Config, ConfigNumber, EngineIncarnation, Epoch, Head, HeadId, Lineage, ReplicaId, SnapshotId, VolumeId,
};
use std::path::Path;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

mod checksums;
mod clones;
mod copies;
mod fallback;
mod grow;
mod merge;
mod restore;
mod space;

struct Node {
    plane: FakePlane,
    fabric: Fabric,
    status: watch::Sender<PlaneStatus>,
    disks: Disks,
    replicas: Replicas,
    hub: Hub,
    dir: tempfile::TempDir,
    shutdown: CancellationToken,
}

async fn connect(plane: &FakePlane) -> PlaneStatus {
    let plane: Plane = supervise::tests::initialize(&plane.socket).await;
    PlaneStatus { plane: Some(Arc::new(plane)), ..PlaneStatus::default() }
}

async fn node() -> Node {
    let dir = tempfile::tempdir().unwrap();
    let fabric = Fabric::default();
    let plane = FakePlane::serve(dir.path(), fabric.clone());
    let (status, receiver) = watch::channel(connect(&plane).await);
    let hub = Hub::default();
    let shutdown = CancellationToken::new();
    let (disks, replicas) = open(dir.path(), receiver, &hub, &shutdown).await;
    ready_disk(&disks, &dir.path().join("disk")).await;
    Node { plane, fabric, status, disks, replicas, hub, dir, shutdown }
}

async fn open(
    dir: &Path,
    plane: watch::Receiver<PlaneStatus>,
    hub: &Hub,
    shutdown: &CancellationToken,
) -> (Disks, Replicas) {
    open_with(dir, plane, hub, shutdown, &MemoryStore::default()).await
}

async fn open_with(
    dir: &Path,
    plane: watch::Receiver<PlaneStatus>,
    hub: &Hub,
    shutdown: &CancellationToken,
    membership_store: &MemoryStore,
) -> (Disks, Replicas) {
    let context =
        DiskContext { node: "n".to_owned(), plane: plane.clone(), hub: hub.clone(), shutdown: shutdown.clone() };
    let disks = Disks::open(DiskStore::open(dir), context);
    let context = ReplicaContext {
        node: "n".to_owned(),
        membership_store: Arc::new(membership_store.clone()),
        directory: dir.join("replicas"),
        boot_files: state::BootFiles::new(dir, &crate::machine::Machine::named("m", "b1")),
        plane,
        hub: hub.clone(),
        data_address: "127.0.0.1:4420".parse().unwrap(),
        machine: crate::machine::Machine::named("m", "b1"),
        shutdown: shutdown.clone(),
    };
    let replicas = Replicas::open(disks.clone(), context).await.unwrap();
    (disks, replicas)
}

impl Node {
    fn lvols(&self) -> Vec<String> {
        let disks = self.fabric.disks.lock().unwrap();
        disks.values().flat_map(|store| store.lvols.keys().cloned()).collect()
    }

    /// Modifies the lvstore without the agent's knowledge.
    fn with_store<T>(&self, change: impl FnOnce(&mut FakeStore) -> T) -> T {
        change(self.fabric.disks.lock().unwrap().values_mut().next().unwrap())
    }
}

fn request(create: bool) -> pb::StartReplicaRequest {
    pb::StartReplicaRequest {
        name: "v-r-1".to_owned(),
        volume: "v".to_owned(),
        disk: "d".to_owned(),
        size_bytes: 1 << 20,
        create,
        ..Default::default()
    }
}

/// The superblock of the only in-sync replica of volume `v` at epoch 3.
pub(super) fn superblock(replica: &str, number: u64, lineage: &str) -> Superblock {
    let replica = ReplicaId::new(replica).unwrap();
    Superblock {
        volume: VolumeId::new("v").unwrap(),
        record: Config {
            lineage: Lineage::new(lineage).unwrap(),
            epoch: Epoch(3),
            engine_incarnation: EngineIncarnation::new("e3").unwrap(),
            config_number: ConfigNumber(number),
            in_sync: [replica.clone()].into(),
            rebuilding: [].into(),
            min_in_sync: 1,
            size_blocks: 256,
            clean: false,
            tree: Default::default(),
            checkpoints: Default::default(),
        },
        replica,
        block_size: 4096,
        region_blocks: 256,
        state: ReplicaState::Member,
        instance: String::new(),
        checkpoint: Default::default(),
        unrecorded: 0,
        sequence: 1,
    }
}

fn promotion(epoch: u64, instance: &str) -> Promotion {
    Promotion {
        keys: Default::default(),
        volume: "v".to_owned(),
        epoch,
        instance: instance.to_owned(),
        lineage: "l".to_owned(),
        expected: None,
        head: None,
    }
}

const NQN: &str = "nqn.2026-11.io.addax:replica:v-r-1";

fn hosts(plane: &FakePlane) -> Vec<String> {
    plane.state.lock().unwrap().subsystems[NQN].hosts.iter().cloned().collect()
}

#[tokio::test]
async fn new_replica_admits_no_host_until_it_is_fenced() {
    let node = node().await;
    let replica = node.replicas.start(request(true)).await.unwrap();
    assert_eq!(replica.state(), pb::State::Running);
    assert!(replica.fresh && replica.activated_epoch == 0);
    assert!(hosts(&node.plane).is_empty());
    assert!(!node.plane.connect(NQN, &host_nqn("v", 1, "e1")));
    let replica = node.replicas.promote("v-r-1", promotion(1, "e1")).await.unwrap();
    assert!(!replica.fresh && replica.activated_epoch == 1 && replica.lineage == "l");
    assert_eq!(hosts(&node.plane), [host_nqn("v", 1, "e1")]);
    assert_eq!(node.replicas.start(request(true)).await.unwrap().activated_epoch, 1);
    assert_eq!(node.hub.replica("v-r-1").unwrap().activated_incarnation, "e1");
}

#[tokio::test]
async fn an_older_or_another_engine_of_the_epoch_is_refused() {
    let node = node().await;
    node.replicas.start(request(true)).await.unwrap();
    node.replicas.promote("v-r-1", promotion(5, "e5")).await.unwrap();
    for (epoch, instance) in [(4, "e4"), (4, "e5"), (5, "e6")] {
        let error = node.replicas.promote("v-r-1", promotion(epoch, instance)).await.unwrap_err();
        assert!(matches!(error, AgentError::Superseded(_)), "{error}");
    }
    let other = Promotion { lineage: "other".to_owned(), ..promotion(5, "e5") };
    assert!(matches!(node.replicas.promote("v-r-1", other).await, Err(AgentError::Superseded(_))));
    assert_eq!(hosts(&node.plane), [host_nqn("v", 5, "e5")]);
    let wrong = Promotion { volume: "w".to_owned(), ..promotion(9, "e9") };
    assert!(matches!(node.replicas.promote("v-r-1", wrong).await, Err(AgentError::Forbidden(_))));
}

#[tokio::test]
async fn a_promote_waits_for_old_sessions_to_drain_before_it_is_durable() {
    let node = node().await;
    node.replicas.start(request(true)).await.unwrap();
    node.replicas.promote("v-r-1", promotion(1, "e1")).await.unwrap();
    assert!(node.plane.connect(NQN, &host_nqn("v", 1, "e1")));
    node.plane.state.lock().unwrap().lingering = true;
    let replicas = node.replicas.clone();
    let promote = tokio::spawn(async move { replicas.promote("v-r-1", promotion(2, "e2")).await });
    // The old host is removed but its session remains, so no new host may be admitted and nothing may be durable
    // yet.
    node.plane.wait_until("polled for the old session", |s| s.called("get_controllers").len() >= 6).await;
    assert!(hosts(&node.plane).is_empty());
    assert_eq!(record_of(&node).activated_epoch, 1);
    assert!(!promote.is_finished());
    node.plane.drain(NQN);
    assert_eq!(promote.await.unwrap().unwrap().activated_epoch, 2);
    assert_eq!(hosts(&node.plane), [host_nqn("v", 2, "e2")]);
}

#[tokio::test]
async fn the_same_promote_again_ends_the_session_that_is_there() {
    let node = node().await;
    node.replicas.start(request(true)).await.unwrap();
    node.replicas.promote("v-r-1", promotion(1, "e1")).await.unwrap();
    assert!(node.plane.connect(NQN, &host_nqn("v", 1, "e1")));
    node.replicas.promote("v-r-1", promotion(1, "e1")).await.unwrap();
    assert!(node.plane.state.lock().unwrap().subsystems[NQN].sessions.is_empty());
    assert!(node.plane.connect(NQN, &host_nqn("v", 1, "e1")));
}

#[tokio::test]
async fn new_data_plane_gets_the_export_with_an_empty_allow_list() {
    let node = node().await;
    node.replicas.start(request(true)).await.unwrap();
    node.replicas.promote("v-r-1", promotion(3, "e3")).await.unwrap();
    node.plane.kill();
    node.status.send_replace(PlaneStatus { reason: "killed".to_owned(), ..PlaneStatus::default() });
    let error = node.replicas.promote("v-r-1", promotion(4, "e4")).await.unwrap_err();
    assert!(matches!(error, AgentError::Unavailable(_)), "{error}");
    let second = FakePlane::serve(node.dir.path(), node.fabric.clone());
    node.status.send_replace(connect(&second).await);
    second.wait_until("exported", |s| s.subsystems.get(NQN).is_some_and(|sub| !sub.listeners.is_empty())).await;
    assert!(hosts(&second).is_empty());
    let error = node.replicas.promote("v-r-1", promotion(2, "e2")).await.unwrap_err();
    assert!(matches!(error, AgentError::Superseded(_)));
    node.replicas.promote("v-r-1", promotion(3, "e3")).await.unwrap();
    assert_eq!(hosts(&second), [host_nqn("v", 3, "e3")]);
}

#[tokio::test]
async fn a_new_agent_keeps_the_session_of_the_promoted_engine_and_ends_others() {
    let node = node().await;
    node.replicas.start(request(true)).await.unwrap();
    node.replicas.promote("v-r-1", promotion(3, "e3")).await.unwrap();
    assert!(node.plane.connect(NQN, &host_nqn("v", 3, "e3")));
    node.plane.state.lock().unwrap().subsystems.get_mut(NQN).unwrap().hosts.insert("nqn.stranger".to_owned());
    assert!(node.plane.connect(NQN, "nqn.stranger"));
    let hub = Hub::default();
    node.shutdown.cancel();
    let shutdown = CancellationToken::new();
    let (_, again) = open(node.dir.path(), node.status.subscribe(), &hub, &shutdown).await;
    node.plane.wait_until("the stranger is out", |s| s.subsystems[NQN].hosts.len() == 1).await;
    assert_eq!(node.plane.state.lock().unwrap().subsystems[NQN].sessions, [host_nqn("v", 3, "e3")]);
    assert_eq!(again.start(request(false)).await.unwrap().activated_epoch, 3);
}

#[tokio::test]
async fn a_revoked_node_loses_its_session_even_if_the_agent_was_down() {
    let node = node().await;
    let key = |text: &str| Some(text.to_owned());
    let is_closed = |plane: &FakePlane| hosts(plane).is_empty() && !plane.connect(NQN, &host_nqn("v", 3, "e3"));
    node.replicas.start(request(true)).await.unwrap();
    node.replicas.promote_by("v-r-1", promotion(3, "e3"), key("first")).await.unwrap();
    assert!(node.plane.connect(NQN, &host_nqn("v", 3, "e3")));
    // The owner checks its session between any two commands.
    let settle = async |replicas: &Replicas| {
        for _ in 0..2 {
            replicas.start(request(false)).await.unwrap();
        }
    };
    node.replicas.set_revoked(["other".to_owned()].into());
    settle(&node.replicas).await;
    assert_eq!(node.plane.state.lock().unwrap().subsystems[NQN].sessions, [host_nqn("v", 3, "e3")]);

    let before = record_of(&node);
    let incarnation = || node.hub.replica("v-r-1").unwrap().data_plane_incarnation;
    let fenced_at = incarnation();
    node.replicas.set_revoked(["first".to_owned()].into());
    node.plane.wait_until("the session has ended", |s| s.subsystems[NQN].sessions.is_empty()).await;
    settle(&node.replicas).await;
    assert!(is_closed(&node.plane));
    assert_eq!(record_of(&node), before);
    assert_ne!(incarnation(), fenced_at, "a running engine must know that it has to fence the replica again");

    // A request that was queued before the revocation gains nothing.
    node.replicas.promote_by("v-r-1", promotion(3, "e3"), key("first")).await.unwrap();
    settle(&node.replicas).await;
    assert!(is_closed(&node.plane));

    // The node has joined again with a new key.
    node.replicas.promote_by("v-r-1", promotion(3, "e3"), key("second")).await.unwrap();
    settle(&node.replicas).await;
    assert!(node.plane.connect(NQN, &host_nqn("v", 3, "e3")));

    node.shutdown.cancel();
    let shutdown = CancellationToken::new();
    let (_disks, again) = open(node.dir.path(), node.status.subscribe(), &Hub::default(), &shutdown).await;
    again.set_revoked(["second".to_owned()].into());
    node.plane.wait_until("the session has ended", |s| s.subsystems[NQN].sessions.is_empty()).await;
    settle(&again).await;
    assert!(is_closed(&node.plane));
}

#[tokio::test]
async fn rule_22_replica_as_recent_as_the_record_is_not_deleted() {
    let node = node().await;
    node.replicas.start(request(true)).await.unwrap();
    node.replicas.promote("v-r-1", promotion(3, "e3")).await.unwrap();
    let meta = node.with_store(|store| store.lvols["v-r-1-meta"].uuid.clone());
    let superblock = superblock("v-r-1", 8, "l");
    node.plane.state.lock().unwrap().metas.insert(meta, superblock.encode().unwrap());
    let permit = |number| {
        let record = pb::MembershipRecord {
            lineage: "l".to_owned(),
            epoch: 3,
            config_number: number,
            in_sync: vec!["v-r-0".to_owned()],
            ..pb::MembershipRecord::default()
        };
        Some(Permit::parse(record).unwrap())
    };
    let error = node.replicas.delete_by("v-r-1", "d", permit(8)).await.unwrap_err();
    assert!(matches!(&error, AgentError::Forbidden(why) if why.contains("config_number 8")), "{error}");
    assert_eq!(node.lvols(), ["v-r-1", "v-r-1-meta"]);
    assert_eq!(node.hub.replica("v-r-1").unwrap().state(), pb::State::Running, "a refusal changes nothing");
    node.replicas.delete_by("v-r-1", "d", permit(9)).await.unwrap();
    assert_eq!(node.lvols(), Vec::<String>::new());
}

#[tokio::test]
async fn stop_and_delete_are_idempotent() {
    let node = node().await;
    let error = node.replicas.start(request(false)).await.unwrap_err();
    assert!(matches!(error, AgentError::NotFound { .. }));
    node.replicas.start(request(true)).await.unwrap();
    node.replicas.stop("v-r-1").await.unwrap();
    node.replicas.stop("v-r-1").await.unwrap();
    assert!(node.plane.state.lock().unwrap().subsystems.is_empty());
    assert_eq!(node.lvols(), ["v-r-1", "v-r-1-meta"]);
    let error = node.replicas.promote("v-r-1", promotion(1, "e")).await.unwrap_err();
    assert!(matches!(error, AgentError::Forbidden(_)));
    assert_eq!(node.replicas.start(request(false)).await.unwrap().state(), pb::State::Running);
    node.replicas.delete("v-r-1", "d").await.unwrap();
    node.replicas.delete("v-r-1", "d").await.unwrap();
    assert!(node.replicas.list().is_empty() && !node.replicas.has("v-r-1"));
    assert_eq!(node.lvols(), Vec::<String>::new());
    assert_eq!(std::fs::read_dir(node.dir.path().join("replicas")).unwrap().count(), 0);
    assert!(node.replicas.start(request(true)).await.unwrap().fresh);
}

#[tokio::test]
async fn bad_requests_name_field_value_and_rule() {
    let node = node().await;
    for size in [0, 1, 4096, (1 << 20) + 4096, u64::MAX] {
        let error =
            node.replicas.start(pb::StartReplicaRequest { size_bytes: size, ..request(true) }).await.unwrap_err();
        assert!(error.to_string().contains("size_bytes") && error.to_string().contains(&size.to_string()), "{error}");
    }
    for name in ["", "../x", "A", "a/b", "a.b"] {
        let error = node.replicas.start(pb::StartReplicaRequest { name: name.to_owned(), ..request(true) }).await;
        assert!(matches!(error, Err(AgentError::Invalid { field: "name", .. })), "{name}");
    }
    let error = node.replicas.start(pb::StartReplicaRequest { disk: "x".to_owned(), ..request(true) }).await;
    assert!(matches!(error, Err(AgentError::NotFound { kind: "disk", .. })));
    node.replicas.start(request(true)).await.unwrap();
    let other = pb::StartReplicaRequest { volume: "w".to_owned(), ..request(true) };
    assert!(matches!(node.replicas.start(other).await, Err(AgentError::Exists(_))));
    assert!(matches!(node.replicas.promote("v-r-1", promotion(0, "e")).await, Err(AgentError::Invalid { .. })));
    assert!(matches!(node.replicas.promote("v-r-1", promotion(1, "a:b")).await, Err(AgentError::Invalid { .. })));
}

#[tokio::test]
async fn a_failing_export_is_retried_until_it_works() {
    let node = node().await;
    let failure = (-32602, "Invalid parameters".to_owned());
    node.plane.state.lock().unwrap().failing.insert("nvmf_subsystem_add_listener".to_owned(), failure);
    let replica = node.replicas.start(request(true)).await.unwrap();
    assert_eq!(replica.state(), pb::State::Starting);
    assert!(replica.message.contains("Invalid parameters"));
    node.plane.state.lock().unwrap().failing.clear();
    node.plane.wait_until("listening", |s| s.subsystems.get(NQN).is_some_and(|sub| !sub.listeners.is_empty())).await;
    node.replicas.promote("v-r-1", promotion(1, "e")).await.unwrap();
}

#[tokio::test]
async fn an_lvol_without_a_record_is_neither_used_nor_deleted() {
    let node = node().await;
    let lvol = FakeLvol { uuid: Uuid::new_v4().to_string(), size: 1 << 20, clusters: 1, ..FakeLvol::default() };
    node.with_store(|store| store.lvols.insert("v-r-1".to_owned(), lvol));
    let error = node.replicas.start(request(true)).await.unwrap_err();
    assert!(matches!(&error, AgentError::Damaged(text) if text.contains("without a record")), "{error}");
    node.replicas.delete("v-r-1", "d").await.unwrap();
    assert_eq!(node.lvols(), ["v-r-1"]);
    node.disks.look("d");
    let listed = async {
        while node.hub.disk("d").unwrap().unmanaged_count == 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), listed).await.unwrap();
    let disk = node.hub.disk("d").unwrap();
    assert_eq!((disk.unmanaged[0].name.as_str(), disk.unmanaged_bytes), ("v-r-1", 1 << 20));
    node.disks.remove("d").await.unwrap();
}

#[tokio::test]
async fn missing_or_replaced_lvol_is_reported_and_not_recreated() {
    let node = node().await;
    node.replicas.start(request(true)).await.unwrap();
    for lost in [true, false] {
        node.replicas.stop("v-r-1").await.unwrap();
        node.with_store(|store| match lost {
            true => drop(store.lvols.remove("v-r-1")),
            false => {
                let lvol =
                    FakeLvol { uuid: Uuid::new_v4().to_string(), size: 1 << 20, clusters: 0, ..FakeLvol::default() };
                store.lvols.insert("v-r-1".to_owned(), lvol);
            }
        });
        let error = node.replicas.start(request(true)).await.unwrap_err();
        assert!(matches!(error, AgentError::Damaged(_)), "{error}");
    }
}

#[tokio::test]
async fn a_crash_between_record_and_lvol_is_finished() {
    let node = node().await;
    let failure = (-32602, "Invalid parameters".to_owned());
    node.plane.state.lock().unwrap().failing.insert("bdev_lvol_create".to_owned(), failure);
    let replica = node.replicas.start(request(true)).await.unwrap();
    assert_eq!(replica.state(), pb::State::Starting);
    // Simulate a crash after the lvol was created but before it was recorded.
    let uuid = Uuid::new_v4();
    let lvol = FakeLvol { uuid: uuid.to_string(), size: 1 << 20, clusters: 0, ..FakeLvol::default() };
    node.with_store(|store| store.lvols.insert("v-r-1".to_owned(), lvol));
    node.plane.state.lock().unwrap().failing.clear();
    node.plane.wait_until("exported", |s| s.subsystems.get(NQN).is_some_and(|sub| !sub.listeners.is_empty())).await;
    assert_eq!(record_of(&node).lvol, Some(uuid));
}

#[tokio::test]
async fn deletion_completes_when_the_disk_returns() {
    let node = node().await;
    node.replicas.start(request(true)).await.unwrap();
    let path = node.dir.path().join("disk");
    let away = node.dir.path().join("pulled");
    // A pulled device is unreadable through the agent's handle too.
    std::fs::copy(&path, &away).unwrap();
    std::fs::File::create(&path).unwrap();
    std::fs::remove_file(&path).unwrap();
    node.plane.state.lock().unwrap().bases.clear();
    node.plane.state.lock().unwrap().bdevs.clear();
    let second = FakePlane::serve(node.dir.path(), node.fabric.clone());
    node.status.send_replace(connect(&second).await);
    let mut state = node.disks.state("d");
    let gone =
        |state: &DiskState| matches!(state, DiskState::NotReady(away) if away.reason == DiskReason::DeviceMissing);
    tokio::time::timeout(Duration::from_secs(30), state.wait_for(gone)).await.unwrap().unwrap();
    assert!(matches!(node.disks.remove("d").await, Err(AgentError::Forbidden(_))));
    node.replicas.delete("v-r-1", "d").await.unwrap();
    assert!(node.replicas.list().is_empty());
    assert_eq!(node.lvols(), ["v-r-1", "v-r-1-meta"]);
    assert!(matches!(node.replicas.start(request(true)).await, Err(AgentError::Exists(_))));
    std::fs::rename(&away, &path).unwrap();
    let buried = async {
        while !node.lvols().is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), buried).await.unwrap();
}

/// The name must be freed even if the manager's call is cancelled before the owner responds.
#[tokio::test]
async fn a_start_that_made_nothing_leaves_no_owner_although_its_caller_is_gone() {
    let node = node().await;
    let lvol = FakeLvol { uuid: Uuid::new_v4().to_string(), size: 1 << 20, clusters: 1, ..FakeLvol::default() };
    node.with_store(|store| store.lvols.insert("v-r-1".to_owned(), lvol));
    let started = futures::FutureExt::now_or_never(node.replicas.start(request(true)));
    assert!(started.is_none(), "the call was not given up");
    assert!(node.replicas.has("v-r-1"), "nothing is under way");
    // A deletion that arrives during the start also deletes nothing that has no record.
    let deleted = node.replicas.delete("v-r-1", "d").await;
    assert!(matches!(deleted, Ok(()) | Err(AgentError::Unavailable(_))), "{deleted:?}");
    let free = async {
        while node.replicas.has("v-r-1") {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), free).await.unwrap();
    node.replicas.delete("v-r-1", "d").await.unwrap();
    assert_eq!(node.lvols(), ["v-r-1"]);
    node.disks.remove("d").await.unwrap();
}

#[tokio::test]
async fn returning_device_is_exported_with_an_empty_allow_list() {
    let node = node().await;
    node.replicas.start(request(true)).await.unwrap();
    let before = node.replicas.promote("v-r-1", promotion(3, "e3")).await.unwrap();
    assert!(node.plane.connect(NQN, &host_nqn("v", 3, "e3")));
    {
        // Simulate a removed device: the data plane drops the namespace but keeps the host and the session.
        let mut state = node.plane.state.lock().unwrap();
        state.bases.clear();
        state.bdevs.clear();
        state.subsystems.get_mut(NQN).unwrap().namespaces.clear();
    }
    // Trigger a check of the disk.
    node.status.send_modify(|_| {});
    node.plane.wait_until("exported again", |state| !state.subsystems[NQN].namespaces.is_empty()).await;
    {
        let state = node.plane.state.lock().unwrap();
        assert!(state.subsystems[NQN].hosts.is_empty() && state.subsystems[NQN].sessions.is_empty());
    }
    let after = node.replicas.promote("v-r-1", promotion(3, "e3")).await.unwrap();
    assert_ne!(after.data_plane_incarnation, before.data_plane_incarnation, "an engine would not fence it again");
    assert_ne!(after.boot_id, before.boot_id, "the device may have lost its cache");
    assert_eq!(hosts(&node.plane), [host_nqn("v", 3, "e3")]);
}

#[tokio::test]
async fn unreachable_export_is_not_reported_as_removed() {
    let node = node().await;
    node.replicas.start(request(true)).await.unwrap();
    let up = node.status.borrow().clone();
    let unreachable = PlaneStatus { reason: "no answer".to_owned(), ..PlaneStatus::default() };
    node.status.send_replace(unreachable.clone());
    let error = node.replicas.stop("v-r-1").await.unwrap_err();
    assert!(matches!(&error, AgentError::Unavailable(text) if text.contains("no answer")), "{error}");
    let error = node.replicas.delete("v-r-1", "d").await.unwrap_err();
    assert!(matches!(error, AgentError::Unavailable(_)), "{error}");
    assert_eq!(node.plane.state.lock().unwrap().subsystems.len(), 1);
    // The removal is retried without another request.
    node.status.send_replace(up);
    node.plane.wait_until("taken away", |state| state.subsystems.is_empty()).await;
    node.status.send_replace(PlaneStatus { ended: true, ..unreachable });
    node.replicas.stop("v-r-1").await.unwrap();
}

#[tokio::test]
async fn the_device_of_a_disk_is_examined_by_name() {
    let node = node().await;
    {
        let mut state = node.plane.state.lock().unwrap();
        state.bases.clear();
        state.bdevs.clear();
    }
    node.status.send_modify(|_| {});
    node.plane.wait_until("examined", |state| !state.called("bdev_examine").is_empty()).await;
    let state = node.plane.state.lock().unwrap();
    let examined: Vec<&str> = state
        .calls
        .iter()
        .filter(|(method, _)| method == "bdev_examine")
        .map(|(_, params)| params["name"].as_str().unwrap())
        .collect();
    assert!(!examined.is_empty() && examined.iter().all(|name| *name == "d.d"), "{examined:?}");
}

/// Returns the ID and lvol name of each exported namespace.
fn exported(node: &Node) -> Vec<(u64, String)> {
    let names: std::collections::BTreeMap<String, String> =
        node.with_store(|store| store.lvols.iter().map(|(name, lvol)| (lvol.uuid.clone(), name.clone())).collect());
    let state = node.plane.state.lock().unwrap();
    let namespace =
        |ns: &serde_json::Value| (ns["nsid"].as_u64().unwrap(), names[ns["bdev_name"].as_str().unwrap()].clone());
    let mut all: Vec<_> = state.subsystems[NQN].namespaces.iter().map(namespace).collect();
    all.sort();
    all
}

fn both() -> Vec<(u64, String)> {
    vec![(1, "v-r-1".to_owned()), (2, "v-r-1-meta".to_owned())]
}

fn record_of(node: &Node) -> state::ReplicaRecord {
    state::cached_replica(&node.dir.path().join("replicas"), "v-r-1").unwrap()
}

#[tokio::test]
async fn the_meta_area_is_exported_alongside_the_data() {
    let node = node().await;
    node.replicas.start(request(true)).await.unwrap();
    assert_eq!(exported(&node), both());
    let uuid = node.with_store(|store| store.lvols["v-r-1-meta"].uuid.clone());
    assert_eq!(record_of(&node).meta.unwrap().lvol.unwrap().to_string(), uuid);
    node.disks.look("d");
    assert_eq!(node.hub.disk("d").unwrap().unmanaged_count, 0);
    node.replicas.delete("v-r-1", "d").await.unwrap();
    assert!(node.lvols().is_empty());
}

#[tokio::test]
async fn a_meta_lvol_that_its_record_does_not_name_is_made_again() {
    let node = node().await;
    let failure = (-32602, "Invalid parameters".to_owned());
    node.plane.state.lock().unwrap().failing.insert("bdev_lvol_create".to_owned(), failure);
    node.replicas.start(request(true)).await.unwrap();
    // Simulate a crash after both lvols were created but before they were recorded.
    let lvol = || FakeLvol { uuid: Uuid::new_v4().to_string(), size: 1 << 20, clusters: 0, ..FakeLvol::default() };
    let left = lvol();
    node.with_store(|store| {
        store.lvols.insert("v-r-1".to_owned(), lvol());
        store.lvols.insert("v-r-1-meta".to_owned(), left.clone());
    });
    node.plane.state.lock().unwrap().failing.clear();
    node.plane.wait_until("exported", |s| s.subsystems.get(NQN).is_some_and(|sub| !sub.listeners.is_empty())).await;
    assert_eq!(exported(&node), both());
    assert_ne!(record_of(&node).meta.unwrap().lvol.unwrap().to_string(), left.uuid, "it may hold anything");
}

#[tokio::test]
async fn a_lost_meta_area_is_replaced_by_an_empty_one_and_a_foreign_one_is_not_used() {
    let node = node().await;
    node.replicas.start(request(true)).await.unwrap();
    let first = record_of(&node).meta;
    node.replicas.stop("v-r-1").await.unwrap();
    node.with_store(|store| store.lvols.remove("v-r-1-meta").unwrap());
    node.replicas.start(request(false)).await.unwrap();
    assert_eq!(exported(&node), both());
    assert_ne!(record_of(&node).meta, first);
    node.replicas.stop("v-r-1").await.unwrap();
    node.with_store(|store| store.lvols.get_mut("v-r-1-meta").unwrap().uuid = Uuid::new_v4().to_string());
    let error = node.replicas.start(request(false)).await.unwrap_err();
    assert!(matches!(&error, AgentError::Damaged(text) if text.contains("v-r-1-meta")), "{error}");
}

#[tokio::test]
async fn legacy_replica_runs_without_a_metadata_area() {
    let node = node().await;
    node.replicas.start(request(true)).await.unwrap();
    node.shutdown.cancel();
    node.replicas.stop("v-r-1").await.ok();
    let directory = node.dir.path().join("replicas");
    state::cache_replica(&directory, &state::ReplicaRecord { meta: None, running: true, ..record_of(&node) }).unwrap();
    node.with_store(|store| store.lvols.remove("v-r-1-meta").unwrap());
    node.plane.state.lock().unwrap().subsystems.clear();
    let shutdown = CancellationToken::new();
    let (_, again) = open(node.dir.path(), node.status.subscribe(), &Hub::default(), &shutdown).await;
    node.plane.wait_until("exported", |s| s.subsystems.get(NQN).is_some_and(|sub| !sub.listeners.is_empty())).await;
    assert_eq!(exported(&node), [(1, "v-r-1".to_owned())]);
    assert_eq!(again.start(request(false)).await.unwrap().state(), pb::State::Running);
    assert_eq!(node.lvols(), ["v-r-1"]);
}

#[tokio::test]
async fn metadata_area_names_are_rejected_as_replica_names() {
    let node = node().await;
    let request = pb::StartReplicaRequest { name: "v-r-1-meta".to_owned(), ..request(true) };
    let error = node.replicas.start(request).await.unwrap_err();
    assert!(matches!(&error, AgentError::Invalid { field: "name", .. }), "{error}");
}

#[tokio::test]
async fn rule_19_a_replica_takes_snapshots_for_the_engine_that_it_was_promoted_to_and_a_name_once() {
    let node = node().await;
    node.replicas.start(request(true)).await.unwrap();
    node.replicas.promote("v-r-1", promotion(3, "e3")).await.unwrap();
    let ask = |snapshot: u128, epoch: u64, instance: &str| SnapshotRequest {
        snapshot: Uuid::from_u128(snapshot),
        drop_rank: None,
        epoch,
        instance: instance.to_owned(),
    };
    for (epoch, instance) in [(2, "e3"), (3, "e2"), (4, "e4")] {
        let refused = node.replicas.snapshot("v-r-1", ask(1, epoch, instance)).await.unwrap_err();
        assert!(matches!(refused, AgentError::Superseded(_)), "{refused:?}");
    }
    assert_eq!(node.replicas.snapshots("v-r-1").await.unwrap(), []);
    for snapshot in [1, 2] {
        node.replicas.snapshot("v-r-1", ask(snapshot, 3, "e3")).await.unwrap();
    }
    let again = node.replicas.snapshot("v-r-1", ask(1, 3, "e3")).await.unwrap_err();
    assert!(matches!(again, AgentError::Exists(_)), "what is there holds another moment: {again:?}");
    let names = |listed: Vec<pb::ReplicaSnapshot>| {
        let mut names: Vec<String> = listed.into_iter().map(|snapshot| snapshot.snapshot).collect();
        names.sort();
        names
    };
    let told = |snapshots: &[u128]| snapshots.iter().map(|s| Uuid::from_u128(*s).to_string()).collect::<Vec<_>>();
    assert_eq!(names(node.replicas.snapshots("v-r-1").await.unwrap()), told(&[1, 2]));
    let listed = || node.replicas.list().remove(0).snapshots.map(|listed| names(listed.snapshots));
    assert_eq!(listed(), Some(told(&[1, 2])), "the agent tells of them");
    for _ in 0..2 {
        node.replicas.delete_snapshot("v-r-1", Uuid::from_u128(1)).await.unwrap();
        assert_eq!(names(node.replicas.snapshots("v-r-1").await.unwrap()), told(&[2]));
        assert_eq!(listed(), Some(told(&[2])));
    }
    node.replicas.delete("v-r-1", "d").await.unwrap();
    assert_eq!(node.lvols(), [] as [String; 0], "its snapshots go with it");
}

/// The subsystem's namespace 1, by name of its lvol.
fn served(node: &Node) -> String {
    let uuid = {
        let state = node.plane.state.lock().unwrap();
        let namespaces = &state.subsystems[NQN].namespaces;
        let data = namespaces.iter().find(|namespace| namespace["nsid"] == 1).unwrap();
        data["bdev_name"].as_str().unwrap().to_owned()
    };
    node.with_store(|store| store.lvols.iter().find(|(_, lvol)| lvol.uuid == uuid).map(|(name, _)| name.clone()))
        .unwrap()
}

#[tokio::test]
async fn rule_19_a_replica_serves_a_prepared_head_from_the_promote_that_names_it_and_keeps_the_old_one_until_it_is_carried()
 {
    let node = node().await;
    node.replicas.start(request(true)).await.unwrap();
    node.replicas.promote("v-r-1", promotion(3, "e3")).await.unwrap();
    let snapshot = Uuid::from_u128(1);
    let head = Uuid::from_u128(2);
    let taken = SnapshotRequest { snapshot, drop_rank: None, epoch: 3, instance: "e3".to_owned() };
    node.replicas.snapshot("v-r-1", taken).await.unwrap();
    let ask = |snapshot, epoch, instance: &str| HeadRequest { head, snapshot, epoch, instance: instance.to_owned() };
    let refused = node.replicas.prepare_head("v-r-1", ask(snapshot, 2, "e2")).await.unwrap_err();
    assert!(matches!(refused, AgentError::Superseded(_)), "{refused:?}");
    let refused = node.replicas.prepare_head("v-r-1", ask(Uuid::from_u128(9), 3, "e3")).await.unwrap_err();
    assert!(matches!(refused, AgentError::Forbidden(_)), "it does not have that snapshot: {refused:?}");
    for _ in 0..2 {
        node.replicas.prepare_head("v-r-1", ask(snapshot, 3, "e3")).await.unwrap();
    }
    let name = crate::state::head_lvol_name("v-r-1", &head);
    assert!(node.lvols().contains(&name));
    assert_eq!((served(&node), hosts(&node.plane)), ("v-r-1".to_owned(), vec![host_nqn("v", 3, "e3")]));

    let desired = |head: &str, member| {
        let of = if head.is_empty() { String::new() } else { snapshot.to_string() };
        Some(DesiredHead { head: head.to_owned(), of, member })
    };
    let named = |epoch: u64, head: &str, member| Promotion {
        head: desired(head, member),
        ..promotion(epoch, &format!("e{epoch}"))
    };
    let refused = node.replicas.promote("v-r-1", named(4, "other", true)).await.unwrap_err();
    assert!(matches!(refused, AgentError::Forbidden(_)), "{refused:?}");
    assert_eq!(node.hub.replica("v-r-1").unwrap().activated_epoch, 3, "nothing has changed");
    let replica = node.replicas.promote("v-r-1", named(4, &head.to_string(), true)).await.unwrap();
    assert_eq!((replica.head, replica.head_parent), (head.to_string(), snapshot.to_string()));
    assert_eq!((served(&node), hosts(&node.plane)), (name.clone(), vec![host_nqn("v", 4, "e4")]));

    // A stale record switches the head back, because no superblock confirms the new one. Then it is reverted again.
    node.replicas.promote("v-r-1", named(5, "", true)).await.unwrap();
    assert_eq!(served(&node), "v-r-1");
    node.replicas.promote("v-r-1", named(6, &head.to_string(), true)).await.unwrap();
    node.replicas.delete_snapshot("v-r-1", Uuid::from_u128(9)).await.unwrap();
    assert!(node.lvols().contains(&"v-r-1".to_owned()), "rule 22: it stays until the new one is carried");

    // The heads can be compared only while the superblock names the former one, and only for the admitted epoch.
    let handle = node.replicas.owner("v-r-1").unwrap();
    let locate = |epoch: u64| call_owner(&handle, move |reply| Command::LocateHeads { epoch, reply });
    let uuid_of = |lvol: &str| node.with_store(|store| store.lvols[lvol].uuid.clone());
    assert!(matches!(locate(6).await, Err(AgentError::Forbidden(_))), "there is no superblock");
    let former = superblock("v-r-1", 7, "l").encode().unwrap();
    let area = uuid_of("v-r-1-meta");
    node.plane.state.lock().unwrap().metas.insert(area, former);
    let located = locate(6).await.unwrap();
    assert_eq!((located.lvol, located.base), (uuid_of(&name), Some(uuid_of("v-r-1"))));
    assert!(matches!(locate(5).await, Err(AgentError::Superseded(_))));

    // Restart the agent and its data plane.
    let mut carried = superblock("v-r-1", 8, "l");
    let id = HeadId::new(&head.to_string()).unwrap();
    let of = SnapshotId::new(&snapshot.to_string()).unwrap();
    carried.record.tree.head = Some(Head { id, of });
    let meta = node.with_store(|store| store.lvols["v-r-1-meta"].uuid.clone());
    node.plane.state.lock().unwrap().metas.insert(meta, carried.encode().unwrap());
    assert!(matches!(locate(6).await, Err(AgentError::Forbidden(_))), "the superblock names the served head");
    node.replicas.delete_snapshot("v-r-1", Uuid::from_u128(9)).await.unwrap();
    assert!(!node.lvols().contains(&"v-r-1".to_owned()) && node.lvols().contains(&name));
    node.replicas.delete("v-r-1", "d").await.unwrap();
    assert_eq!(node.lvols(), [] as [String; 0], "its heads go with it");
}

#[tokio::test]
async fn a_head_that_no_record_names_goes_when_it_is_discarded_or_with_the_next_epoch() {
    let node = node().await;
    node.replicas.start(request(true)).await.unwrap();
    node.replicas.promote("v-r-1", promotion(3, "e3")).await.unwrap();
    let snapshot = Uuid::from_u128(1);
    node.replicas
        .snapshot("v-r-1", SnapshotRequest { snapshot, drop_rank: None, epoch: 3, instance: "e3".to_owned() })
        .await
        .unwrap();
    let before = node.lvols();
    for discarded in [true, false] {
        let head = Uuid::new_v4();
        let ask = HeadRequest { head, snapshot, epoch: 3, instance: "e3".to_owned() };
        node.replicas.prepare_head("v-r-1", ask).await.unwrap();
        assert_eq!(node.lvols().len(), before.len() + 1);
        if discarded {
            node.replicas.discard_head("v-r-1", head).await.unwrap();
            node.replicas.discard_head("v-r-1", head).await.unwrap();
        } else {
            node.replicas.delete_snapshot("v-r-1", Uuid::from_u128(9)).await.unwrap();
            assert_eq!(node.lvols().len(), before.len() + 1, "the update that names it may be under way");
            node.replicas.promote("v-r-1", promotion(4, "e4")).await.unwrap();
            node.replicas.delete_snapshot("v-r-1", Uuid::from_u128(9)).await.unwrap();
        }
        assert_eq!(node.lvols(), before);
    }
    // A head that a later engine requests again belongs to that engine, and is not deleted as obsolete.
    let head = Uuid::new_v4();
    for epoch in [4, 5] {
        let instance = format!("e{epoch}");
        node.replicas.promote("v-r-1", promotion(epoch, &instance)).await.unwrap();
        node.replicas.prepare_head("v-r-1", HeadRequest { head, snapshot, epoch, instance }).await.unwrap();
        node.replicas.delete_snapshot("v-r-1", Uuid::from_u128(9)).await.unwrap();
        assert_eq!(node.lvols().len(), before.len() + 1);
    }
}
