#![allow(clippy::unwrap_used)]
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use super::*;
use crate::supervise;
use crate::testing::data_plane::{Fabric, FakeLvol, FakePlane};
use serde_json::json;

struct Node {
    shutdown: CancellationToken,
    fabric: Fabric,
    status: watch::Sender<PlaneStatus>,
    disks: Disks,
    hub: Hub,
    dir: tempfile::TempDir,
    plane: Mutex<FakePlane>,
}

async fn connect(plane: &FakePlane) -> PlaneStatus {
    let plane: Plane = supervise::tests::initialize(&plane.socket).await;
    PlaneStatus { plane: Some(Arc::new(plane)), ..PlaneStatus::default() }
}

fn open(dir: &Path, plane: watch::Receiver<PlaneStatus>, hub: &Hub, shutdown: &CancellationToken) -> Disks {
    let context = DiskContext { node: "n".to_owned(), plane, hub: hub.clone(), shutdown: shutdown.clone() };
    Disks::open(DiskStore::open(dir), context)
}

async fn node() -> Node {
    let dir = tempfile::tempdir().unwrap();
    let fabric = Fabric::default();
    let hub = Hub::default();
    let plane = FakePlane::serve(dir.path(), fabric.clone());
    let (status, receiver) = watch::channel(connect(&plane).await);
    let shutdown = CancellationToken::new();
    let disks = open(dir.path(), receiver, &hub, &shutdown);
    Node { shutdown, fabric, status, disks, hub, dir, plane: Mutex::new(plane) }
}

impl Node {
    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn desired(&self, name: &str, create: bool) -> pb::PutDiskRequest {
        pb::PutDiskRequest {
            name: name.to_owned(),
            kind: pb::DiskKind::File.into(),
            path: self.file(name).display().to_string(),
            size_bytes: if create { 64 << 20 } else { 0 },
            create,
            ..pb::PutDiskRequest::default()
        }
    }

    /// Waits until a disk reports the given reason. An empty reason means ready.
    async fn until(&self, name: &str, reason: &str) -> pb::Disk {
        let wait = async {
            loop {
                match self.hub.disk(name).filter(|disk| disk.reason == reason) {
                    Some(disk) => return disk,
                    None => tokio::time::sleep(Duration::from_millis(5)).await,
                }
            }
        };
        let waited = tokio::time::timeout(Duration::from_secs(30), wait).await;
        waited.unwrap_or_else(|_| panic!("{name} is never {reason:?}: {:?}", self.hub.disk(name)))
    }

    /// Starts a new data plane with nothing open.
    async fn restart(&self) {
        let plane = FakePlane::serve(self.dir.path(), self.fabric.clone());
        let status = connect(&plane).await;
        *self.plane.lock().unwrap() = plane;
        self.status.send_replace(status);
    }

    /// Starts a new agent and a new data plane.
    async fn reboot(self) -> Self {
        self.shutdown.cancel();
        self.restart().await;
        let hub = Hub::default();
        let shutdown = CancellationToken::new();
        let disks = open(self.dir.path(), self.status.subscribe(), &hub, &shutdown);
        Self { shutdown, disks, hub, ..self }
    }

    /// Reconnects to the same data plane, which triggers a check of every disk.
    async fn reconnect(&self) {
        let plane = self.plane.lock().unwrap().clone();
        self.status.send_replace(connect(&plane).await);
    }

    /// Moves the lvstore from one file to another.
    fn move_store(&self, from: &str, to: &str) {
        let mut disks = self.fabric.disks.lock().unwrap();
        let key = |name: &str| self.file(name).display().to_string();
        let store = disks.remove(&key(from)).unwrap();
        store.write_names(&self.file(to));
        disks.insert(key(to), store);
    }

    fn calls(&self, part: &str) -> usize {
        self.plane.lock().unwrap().state.lock().unwrap().called(part).len()
    }

    fn with_plane<T>(&self, work: impl FnOnce(&mut crate::testing::data_plane::FakeState) -> T) -> T {
        work(&mut self.plane.lock().unwrap().state.lock().unwrap())
    }

    /// Waits until the owner task is idle.
    async fn settled(&self) {
        self.settled_disk("d").await;
    }

    async fn settled_disk(&self, name: &str) {
        // The first command queues behind the check in progress. The second waits for the work that the first
        // triggered.
        let desired = self.hub.disk(name).unwrap().spec.unwrap();
        for _ in 0..3 {
            tokio::time::sleep(Duration::from_millis(50)).await;
            self.disks.put(desired.clone()).await.unwrap();
        }
    }

    fn stores(&self) -> usize {
        self.fabric.disks.lock().unwrap().len()
    }
}

#[tokio::test]
async fn a_new_disk_gets_the_layout_for_its_size() {
    use engine_rpc::lvstore::LvstoreFormat;
    let node = node().await;
    let format = LvstoreFormat::for_new_disk(64 << 20);
    node.disks.put(node.desired("d", true)).await.unwrap();
    let disk = node.until("d", "").await;
    let calls = node.with_plane(|plane| plane.calls.clone());
    let (_, params) = calls.iter().rfind(|(method, _)| method == "bdev_lvol_create_lvstore").unwrap();
    assert_eq!(*params, json!(format.create_params(params["bdev_name"].as_str().unwrap(), &disk.lvstore)));
}

#[tokio::test]
async fn new_file_is_created_formatted_once_and_reopened() {
    let node = node().await;
    node.disks.put(node.desired("d", true)).await.unwrap();
    let disk = node.until("d", "").await;
    assert!(!disk.uuid.is_empty() && disk.size_bytes == 64 << 20 && disk.cluster_bytes == 1 << 20, "{disk:?}");
    assert!(disk.lvstore.starts_with("addax-"), "{disk:?}");
    node.disks.put(node.desired("d", true)).await.unwrap();
    node.restart().await;
    assert_eq!(node.until("d", "").await.uuid, disk.uuid);
    // The disk survives an agent restart.
    node.shutdown.cancel();
    let hub = Hub::default();
    let again = open(node.dir.path(), node.status.subscribe(), &hub, &CancellationToken::new());
    let mut state = again.state("d");
    let ready = state.wait_for(|state| matches!(state, DiskState::Ready(_)));
    tokio::time::timeout(Duration::from_secs(30), ready).await.unwrap().unwrap();
    assert_eq!((hub.disk("d").unwrap().uuid, node.stores()), (disk.uuid, 1));
}

#[tokio::test]
async fn two_agents_cannot_share_a_disk() {
    let one = node().await;
    let other = node().await;
    one.disks.put(one.desired("d", true)).await.unwrap();
    let made = one.until("d", "").await;
    let theirs = pb::PutDiskRequest { create: false, ..one.desired("d", true) };
    other.disks.put(theirs).await.unwrap();
    other.until("d", "DeviceInUse").await;
    one.disks.remove("d").await.unwrap();
    assert_eq!(other.until("d", "LvstoreFound").await.uuid, made.uuid);
}

#[tokio::test]
async fn rule_40_a_disk_is_neither_opened_nor_released_while_an_earlier_data_plane_can_write() {
    let node = node().await;
    node.disks.put(node.desired("d", true)).await.unwrap();
    node.until("d", "").await;
    let earlier = std::fs::File::options().write(true).open(node.file("d")).unwrap();
    assert!(engine_rpc::writers::lock(&earlier).unwrap());
    node.restart().await;
    assert!(node.until("d", "Starting").await.message.contains("earlier data plane"));
    assert!(matches!(node.disks.release("d").await, Err(AgentError::Unavailable(_))));
    drop(earlier);
    node.until("d", "").await;
    node.disks.release("d").await.unwrap();
}

#[tokio::test]
async fn non_empty_device_is_formatted_only_with_its_fingerprint() {
    let node = node().await;
    let file = std::fs::File::create(node.file("d")).unwrap();
    file.set_len(32 << 20).unwrap();
    file.write_all_at(b"precious", (32 << 20) - 8).unwrap();
    node.disks.put(node.desired("d", true)).await.unwrap();
    let refused = node.until("d", "NotEmpty").await;
    assert!(refused.message.contains("data of an unknown kind") && !refused.fingerprint.is_empty(), "{refused:?}");
    let erase = |print: &str| pb::PutDiskRequest { erase: print.to_owned(), ..node.desired("d", true) };
    node.disks.put(erase("0123456789ab")).await.unwrap();
    node.until("d", "NotEmpty").await;
    // The permission does not cover contents that have since changed.
    file.write_all_at(b"more", 0).unwrap();
    node.disks.put(erase(&refused.fingerprint)).await.unwrap();
    let now = async {
        loop {
            let disk = node.until("d", "NotEmpty").await;
            if disk.fingerprint != refused.fingerprint {
                return disk.fingerprint;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let now = tokio::time::timeout(Duration::from_secs(30), now).await.unwrap();
    assert_eq!(node.stores(), 0);
    node.disks.put(erase(&now)).await.unwrap();
    node.until("d", "").await;
    assert_eq!(node.stores(), 1);
}

#[tokio::test]
async fn an_lvstore_that_is_there_is_imported_and_its_lvols_are_counted() {
    let node = node().await;
    node.disks.put(node.desired("d", true)).await.unwrap();
    let made = node.until("d", "").await;
    node.disks.remove("d").await.unwrap();
    assert!(node.hub.disk("d").is_none());
    {
        let mut disks = node.fabric.disks.lock().unwrap();
        let store = disks.values_mut().next().unwrap();
        store.name = "theirs".to_owned();
        store.write_names(&node.file("d"));
        let lvol = FakeLvol { uuid: Uuid::new_v4().to_string(), size: 10 << 20, clusters: 3, ..FakeLvol::default() };
        store.lvols.insert("pvc-1".to_owned(), lvol);
    }
    node.disks.put(node.desired("d", true)).await.unwrap();
    let refused = node.until("d", "NotEmpty").await;
    assert!(refused.message.contains("lvstore 'theirs'"), "{refused:?}");
    assert!(!refused.fingerprint.is_empty());
    node.disks.put(node.desired("d", false)).await.unwrap();
    // The lvstore is reported as found, and is used only once its UUID is given.
    let found = node.until("d", "LvstoreFound").await;
    assert_eq!((&found.uuid, node.calls("bdev_uring_create")), (&made.uuid, 1));
    node.disks.put(pb::PutDiskRequest { uuid: found.uuid, ..node.desired("d", false) }).await.unwrap();
    let disk = node.until("d", "").await;
    assert_eq!((disk.uuid, disk.lvstore.as_str()), (made.uuid, "theirs"));
    assert_eq!((disk.unmanaged_count, disk.unmanaged_bytes, disk.unmanaged[0].allocated_bytes), (1, 10 << 20, 3 << 20));
    let empty = std::fs::File::create(node.file("e")).unwrap();
    empty.set_len(32 << 20).unwrap();
    node.disks.put(node.desired("e", false)).await.unwrap();
    node.until("e", "NoLvstore").await;
    assert_eq!(node.stores(), 1);
}

#[tokio::test]
async fn another_disk_in_its_place_is_neither_used_nor_formatted() {
    let node = node().await;
    for name in ["d", "e"] {
        node.disks.put(node.desired(name, true)).await.unwrap();
        node.until(name, "").await;
    }
    let mine = node.hub.disk("d").unwrap().uuid;
    // The disk is removed while the node is down, then replaced by an empty disk and by one with an lvstore.
    std::fs::rename(node.file("d"), node.file("kept")).unwrap();
    let node = node.reboot().await;
    node.until("d", "DeviceMissing").await;
    node.move_store("d", "kept");
    std::fs::File::create(node.file("d")).unwrap().set_len(64 << 20).unwrap();
    let refused = node.until("d", "DiskChanged").await;
    assert!(refused.message.contains("no lvstore") && refused.uuid == mine, "{refused:?}");
    node.disks.remove("e").await.unwrap();
    node.move_store("e", "d");
    let other = async {
        while !node.hub.disk("d").unwrap().message.contains("holds the lvstore") {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), other).await.unwrap();
    assert_eq!((node.until("d", "DiskChanged").await.uuid, node.stores()), (mine.clone(), 2));
    node.move_store("d", "e");
    node.move_store("kept", "d");
    assert_eq!(node.until("d", "").await.uuid, mine);
}

#[tokio::test]
async fn rule_26_an_unlinked_disk_is_reported_and_stays_open_through_a_restart_of_the_data_plane() {
    let node = node().await;
    node.disks.put(node.desired("d", true)).await.unwrap();
    node.until("d", "").await;
    let mut state = node.disks.state("d");
    let first = opening(&state);
    std::fs::remove_file(node.file("d")).unwrap();
    node.reconnect().await;
    node.until("d", "DeviceUnlinked").await;
    assert_eq!(opening(&state), first);

    std::fs::write(node.file("d"), "another file").unwrap();
    node.restart().await;
    let reopened = |state: &DiskState| matches!(state, DiskState::Ready(ready) if ready.opening != first);
    tokio::time::timeout(Duration::from_secs(30), state.wait_for(reopened)).await.unwrap().unwrap();
    node.until("d", "DeviceReplaced").await;
    let created = node.with_plane(|plane| plane.calls.iter().find(|call| call.0 == "bdev_uring_create").cloned());
    assert!(created.unwrap().1["filename"].as_str().unwrap().starts_with("/proc/"));
}

#[tokio::test]
async fn a_disk_grows_with_its_file_and_reports_the_limit() {
    let node = node().await;
    node.disks.put(node.desired("d", true)).await.unwrap();
    node.until("d", "").await;
    let enlarge = async |mib: u64| {
        std::fs::File::options().write(true).open(node.file("d")).unwrap().set_len(mib << 20).unwrap();
        node.reconnect().await;
        node.settled().await;
        node.hub.disk("d").unwrap()
    };
    assert_eq!(enlarge(100).await.size_bytes, 100 << 20);
    let failure = (-32602, "No space left on device".to_owned());
    node.with_plane(|plane| plane.failing.insert("bdev_lvol_grow_lvstore".to_owned(), failure));
    let limited = enlarge(200).await;
    assert!(limited.reason.is_empty() && limited.expansion_error.contains("200 MiB"), "{limited:?}");
}

#[tokio::test]
async fn mismatch_with_the_requested_identity_is_reported() {
    let node = node().await;
    node.disks.put(node.desired("d", true)).await.unwrap();
    let disk = node.until("d", "").await;
    let expect = |uuid: &str| pb::PutDiskRequest { uuid: uuid.to_owned(), ..node.desired("d", true) };
    node.disks.put(expect(&disk.uuid)).await.unwrap();
    node.restart().await;
    node.until("d", "").await;
    node.disks.put(expect(&Uuid::nil().to_string())).await.unwrap();
    node.restart().await;
    node.until("d", "DiskChanged").await;
}

#[tokio::test]
async fn bad_requests_name_field_value_and_rule() {
    let node = node().await;
    let refused = |request: pb::PutDiskRequest| async { node.disks.put(request).await.unwrap_err().to_string() };
    assert!(refused(pb::PutDiskRequest { name: "A".to_owned(), ..node.desired("d", true) }).await.contains("name"));
    let relative = pb::PutDiskRequest { path: "disk".to_owned(), ..node.desired("d", true) };
    assert!(refused(relative).await.contains("an absolute path"));
    let no_kind = pb::PutDiskRequest { kind: 0, ..node.desired("d", true) };
    assert!(refused(no_kind).await.contains("file, block, pci or nvme"));
    let remote = pb::PutDiskRequest { kind: pb::DiskKind::Nvme.into(), ..node.desired("d", true) };
    assert!(refused(remote).await.contains("nvme_address.traddr"));
    node.disks.put(node.desired("d", true)).await.unwrap();
    let twice = pb::PutDiskRequest { name: "e".to_owned(), ..node.desired("d", true) };
    assert!(refused(twice).await.contains("the same device as disk 'd'"));
    let moved = pb::PutDiskRequest { path: node.file("x").display().to_string(), ..node.desired("d", true) };
    assert!(refused(moved).await.contains("addax disk release n d"));
    node.disks.remove("absent").await.unwrap();
    assert!(matches!(node.disks.register("absent", "r"), Err(AgentError::NotFound { .. })));
}

#[tokio::test]
async fn interrupted_format_is_not_resumed_on_unreadable_contents() {
    let node = node().await;
    let failure = (-32602, "No space".to_owned());
    node.with_plane(|plane| plane.failing.insert("bdev_lvol_create_lvstore".to_owned(), failure));
    node.disks.put(node.desired("d", true)).await.unwrap();
    node.until("d", "FormatFailed").await;
    // Replace the device with one that starts with a blobstore signature.
    let file = std::fs::File::options().write(true).open(node.file("d")).unwrap();
    file.write_all_at(b"SPDKBLOB precious", 0).unwrap();
    node.with_plane(|plane| plane.failing.clear());
    node.reconnect().await;
    let refused = node.until("d", "Corrupted").await;
    assert!(!refused.fingerprint.is_empty(), "{refused:?}");
    node.restart().await;
    node.until("d", "Corrupted").await;
    // A disk whose spec has changed to import is not formatted either.
    node.disks.put(node.desired("d", false)).await.unwrap();
    file.write_all_at(&[0; 17], 0).unwrap();
    node.reconnect().await;
    node.until("d", "NoLvstore").await;
    assert_eq!((node.stores(), node.calls("bdev_uring_create")), (0, 0));
    node.disks.put(node.desired("d", true)).await.unwrap();
    node.until("d", "").await;
}

#[tokio::test]
async fn rejected_device_is_not_opened() {
    let node = node().await;
    node.disks.put(node.desired("d", true)).await.unwrap();
    let known = node.until("d", "").await;
    node.disks.remove("d").await.unwrap();
    let opened = node.calls("bdev_uring_create");
    let wrong = Uuid::from_u128(1).to_string();
    let named = |uuid: &str| pb::PutDiskRequest { uuid: uuid.to_owned(), ..node.desired("d", false) };
    for (desired, reason) in [(node.desired("d", true), "NotEmpty"), (named(&wrong), "DiskChanged")] {
        node.disks.put(desired).await.unwrap();
        node.until("d", reason).await;
        node.reconnect().await;
        node.disks.put(node.desired("d", false)).await.unwrap();
        node.until("d", "LvstoreFound").await;
    }
    assert_eq!(node.calls("bdev_uring_create"), opened);
    node.disks.put(named(&known.uuid)).await.unwrap();
    node.until("d", "").await;
    // A duplicate is not opened alongside the original.
    std::fs::copy(node.file("d"), node.file("e")).unwrap();
    let opened = node.calls("bdev_uring_create");
    node.disks.put(pb::PutDiskRequest { uuid: known.uuid, ..node.desired("e", false) }).await.unwrap();
    node.until("e", "DuplicateDisk").await;
    assert_eq!(node.calls("bdev_uring_create"), opened);
}

#[tokio::test]
async fn another_store_under_the_same_device_is_noticed() {
    let node = node().await;
    node.disks.put(node.desired("d", true)).await.unwrap();
    let known = node.until("d", "").await;
    let set = |uuid: &str| {
        let mut disks = node.fabric.disks.lock().unwrap();
        let store = disks.values_mut().next().unwrap();
        store.uuid = uuid.to_owned();
        store.write_names(&node.file("d"));
    };
    set(&Uuid::from_u128(2).to_string());
    node.reconnect().await;
    assert_eq!(node.until("d", "DiskChanged").await.uuid, known.uuid);
    set(&known.uuid);
    node.reconnect().await;
    node.until("d", "").await;
}

fn opening(state: &watch::Receiver<DiskState>) -> Uuid {
    match &*state.borrow() {
        DiskState::Ready(ready) => ready.opening,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn briefly_missing_device_counts_as_reopened() {
    use crate::testing::data_plane::FakeSubsystem;
    let node = node().await;
    node.disks.put(node.desired("d", true)).await.unwrap();
    node.until("d", "").await;
    node.disks.register("d", "r").unwrap();
    let mut state = node.disks.state("d");
    let first = opening(&state);
    let export = |namespaces| {
        let nqn = addax_api::nqn::replica_nqn("r");
        let subsystem = FakeSubsystem { namespaces, ..FakeSubsystem::default() };
        node.with_plane(|plane| plane.subsystems.insert(nqn, subsystem));
    };
    export(vec![serde_json::json!({"nsid": 1, "bdev_name": "lvol"})]);
    node.disks.look("d");
    node.reconnect().await;
    node.settled().await;
    assert_eq!(opening(&state), first);
    export(Vec::new());
    node.reconnect().await;
    let afresh = |state: &DiskState| matches!(state, DiskState::Ready(ready) if ready.opening != first);
    tokio::time::timeout(Duration::from_secs(30), state.wait_for(afresh)).await.unwrap().unwrap();
}

#[tokio::test]
async fn the_connection_of_a_disk_is_that_of_its_data_plane() {
    let node = node().await;
    node.disks.put(node.desired("d", true)).await.unwrap();
    node.until("d", "").await;
    // The incarnation ID is unchanged, but the old connection is closed.
    let old = node.plane.lock().unwrap().clone();
    let instance = old.state.lock().unwrap().instance.clone();
    old.kill();
    let plane = FakePlane::serve(node.dir.path(), node.fabric.clone());
    plane.state.lock().unwrap().instance = instance;
    node.status.send_replace(connect(&plane).await);
    let mut state = node.disks.state("d");
    let usable = |state: &DiskState| matches!(state, DiskState::Ready(ready) if !ready.plane.client.is_closed());
    tokio::time::timeout(Duration::from_secs(30), state.wait_for(usable)).await.unwrap().unwrap();
}

#[tokio::test]
async fn failed_or_cancelled_removal_leaves_the_disk_unchanged() {
    let node = node().await;
    node.disks.put(node.desired("d", true)).await.unwrap();
    node.until("d", "").await;
    // An unresponsive data plane may still have the disk open.
    let up = node.status.send_replace(PlaneStatus { reason: "silent".to_owned(), ..PlaneStatus::default() });
    let refused = node.disks.remove("d").await.unwrap_err();
    assert!(matches!(&refused, AgentError::Unavailable(text) if text.contains("silent")), "{refused}");
    node.status.send_replace(up);
    node.until("d", "").await;
    node.with_plane(|plane| plane.failing.insert("bdev_uring_delete".to_owned(), (-16, "busy".to_owned())));
    node.disks.remove("d").await.unwrap_err();
    node.disks.register("d", "r").unwrap();
    assert!(matches!(node.disks.remove("d").await, Err(AgentError::Forbidden(_))));
    node.disks.unregister("d", "r");
    node.with_plane(|plane| plane.failing.clear());
    // The request is cancelled before the owner receives it.
    let disks = node.disks.clone();
    let other = node.disks.clone();
    assert!(futures::FutureExt::now_or_never(disks.remove("d")).is_none());
    node.disks.register("d", "r").unwrap();
    node.settled().await;
    assert!(matches!(node.disks.remove("d").await, Err(AgentError::Forbidden(_))));
    node.disks.unregister("d", "r");
    let (one, two) = tokio::join!(disks.remove("d"), other.remove("d"));
    assert_eq!((one, two), (Ok(()), Ok(())));
    assert!(node.hub.disk("d").is_none() && node.disks.register("d", "r").is_err());
    node.disks.put(node.desired("d", true)).await.unwrap();
    node.until("d", "NotEmpty").await;
    // An exited data plane has nothing open.
    node.status.send_replace(PlaneStatus { ended: true, ..PlaneStatus::default() });
    node.disks.remove("d").await.unwrap();
}

#[tokio::test]
async fn remote_disk_is_unusable_while_its_target_is_down() {
    let node = node().await;
    node.disks.put(node.desired("d", true)).await.unwrap();
    node.until("d", "").await;
    node.disks.remove("d").await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let target = FakePlane::serve(dir.path(), Fabric::default());
    node.plane.lock().unwrap().reach(&target, "127.0.0.1", 4420);
    let mut subsystem = crate::testing::data_plane::FakeSubsystem::default();
    subsystem.hosts.insert(addax_api::nqn::disk_host_nqn("n", "far"));
    subsystem.namespaces.push(json!({"nsid": 1, "bdev_name": "far"}));
    target.state.lock().unwrap().subsystems.insert("nqn.far".to_owned(), subsystem);
    let path = node.file("d").display().to_string();
    node.with_plane(|plane| plane.bases.insert("dn.farn1".to_owned(), path));
    let at = pb::Address { traddr: "127.0.0.1".to_owned(), trsvcid: 4420, nqn: "nqn.far".to_owned() };
    let mut desired =
        pb::PutDiskRequest { name: "far".to_owned(), nvme_address: Some(at), ..pb::PutDiskRequest::default() };
    desired.set_kind(pb::DiskKind::Nvme);
    node.disks.put(desired).await.unwrap();
    let known = node.until("far", "").await;
    node.with_plane(|plane| plane.lost = true);
    // The first check may have coincided with a reconnect.
    let plane = node.plane.lock().unwrap().clone();
    let looks = node.calls("bdev_nvme_get_controllers");
    node.reconnect().await;
    let looked =
        |plane: &crate::testing::data_plane::FakeState| plane.called("bdev_nvme_get_controllers").len() > looks;
    plane.wait_until("looked at", looked).await;
    assert_eq!(node.hub.disk("far").unwrap().reason, "");
    node.reconnect().await;
    node.until("far", "Unreachable").await;
    assert_eq!(node.calls("detach"), 1, "only before it was attached");
    node.with_plane(|plane| plane.lost = false);
    node.reconnect().await;
    assert_eq!(node.until("far", "").await.uuid, known.uuid);
}
