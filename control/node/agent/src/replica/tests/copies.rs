use super::*;
use crate::state::{cached_replica, part_lvol_name, snapshot_lvol_name};

const SNAPSHOT: Uuid = Uuid::from_u128(1);
const COPY: &str = "nqn.2026-11.io.addax:copy:v-r-2";

/// `v-r-1` has a snapshot that `v-r-2` missed.
async fn pair() -> Node {
    let node = node().await;
    node.plane.listen_at("127.0.0.1", 4420);
    for name in ["v-r-1", "v-r-2"] {
        let request = pb::StartReplicaRequest { name: name.to_owned(), size_bytes: 3 << 20, ..request(true) };
        node.replicas.start(request).await.unwrap();
        node.replicas.promote(name, promotion(3, "e3")).await.unwrap();
    }
    let taken = SnapshotRequest { snapshot: SNAPSHOT, drop_rank: None, epoch: 3, instance: "e3".to_owned() };
    node.replicas.snapshot("v-r-1", taken).await.unwrap();
    node
}

async fn copy(node: &Node, name: &str) -> Result<(), AgentError> {
    let holder = Holder { replica: "v-r-1".to_owned(), agent: "127.0.0.1:1".to_owned() };
    let request = CopyRequest {
        snapshot: SNAPSHOT,
        base: None,
        size: 3 << 20,
        holders: vec![holder],
        encrypted: false,
        drop_rank: None,
    };
    node.replicas.copy_snapshot(name, request, Peers::new(node.replicas.clone(), None)).await
}

/// Waits until the replica's published state satisfies a condition.
async fn wait(hub: &Hub, name: &str, holds: impl Fn(&pb::Replica) -> bool) {
    for _ in 0..600 {
        if hub.replica(name).is_some_and(|replica| holds(&replica)) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("never: {:?}", hub.replica(name));
}

fn has_copy(replica: &pb::Replica) -> bool {
    let told = replica.snapshots.iter().flat_map(|told| &told.snapshots);
    replica.copying.is_none() && told.filter(|one| one.copied && one.snapshot == SNAPSHOT.to_string()).count() == 1
}

#[tokio::test]
async fn rule_19_a_snapshot_that_was_missed_is_copied_beside_what_is_served_and_counts_when_it_is_whole() {
    let node = pair().await;
    let served = node.with_store(|store| store.lvols["v-r-2"].uuid.clone());
    copy(&node, "v-r-2").await.unwrap();
    copy(&node, "v-r-2").await.unwrap();
    wait(&node.hub, "v-r-2", has_copy).await;
    let name = snapshot_lvol_name("v-r-2", &SNAPSHOT);
    let lvols = node.lvols();
    assert!(lvols.contains(&name) && !lvols.contains(&part_lvol_name("v-r-2", &SNAPSHOT)), "{lvols:?}");
    assert_eq!(node.with_store(|store| store.lvols["v-r-2"].uuid.clone()), served);
    {
        let state = node.plane.state.lock().unwrap();
        assert!(!state.subsystems.contains_key(COPY) && state.controllers.is_empty(), "nothing is left open");
        let parts = state.calls.iter().filter(|(method, _)| method == "addax_lvol_copy_difference");
        let parts: Vec<_> =
            parts.map(|(_, part)| (part["first_cluster"].clone(), part["max_clusters"].clone())).collect();
        // The second part is larger only if the first one was quick.
        let growing = [(0.into(), 1.into()), (1.into(), 2.into())];
        let starts: Vec<_> = parts.iter().map(|(first, _)| first.as_u64()).collect();
        assert!(parts == growing || starts == [Some(0), Some(1), Some(2)], "{parts:?}");
    }
    // A request to take that snapshot comes from an abandoned attempt.
    let late = SnapshotRequest { snapshot: SNAPSHOT, drop_rank: None, epoch: 3, instance: "e3".to_owned() };
    assert!(matches!(node.replicas.snapshot("v-r-2", late).await, Err(AgentError::Exists(_))));
    let asked = node.plane.state.lock().unwrap().called("copy_difference").len();
    copy(&node, "v-r-2").await.unwrap();
    assert_eq!(node.plane.state.lock().unwrap().called("copy_difference").len(), asked, "it has it");
    node.replicas.delete_snapshot("v-r-2", SNAPSHOT).await.unwrap();
    assert!(!node.lvols().contains(&name));
    wait(&node.hub, "v-r-2", |replica| !has_copy(replica)).await;
}

#[tokio::test]
async fn interrupted_copy_is_finished_or_deleted_with_the_snapshot() {
    let node = pair().await;
    let name = snapshot_lvol_name("v-r-2", &SNAPSHOT);
    // The copy is complete but has not been renamed.
    let failure = (-32602, "Input/output error".to_owned());
    node.plane.state.lock().unwrap().failing.insert("bdev_lvol_snapshot".to_owned(), failure);
    copy(&node, "v-r-2").await.unwrap();
    node.plane
        .wait_until("whole", |state| state.calls.iter().filter(|(m, _)| m == "bdev_lvol_snapshot").count() > 1)
        .await;
    assert!(!node.lvols().contains(&name));
    let directory = node.dir.path().join("replicas");
    let part = || cached_replica(&directory, "v-r-2").unwrap().part;
    assert!(part().is_some_and(|part| part.whole), "{:?}", part());

    // The restarted agent finishes the copy without a request.
    node.plane.state.lock().unwrap().failing.clear();
    node.shutdown.cancel();
    let (_status, plane) = watch::channel(connect(&node.plane).await);
    let hub = Hub::default();
    let shutdown = CancellationToken::new();
    let (_disks, replicas) = open(node.dir.path(), plane, &hub, &shutdown).await;
    wait(&hub, "v-r-2", has_copy).await;
    assert!(node.lvols().contains(&name) && part().is_none());
    replicas.delete_snapshot("v-r-2", SNAPSHOT).await.unwrap();

    // A copy that is abandoned halfway leaves nothing behind.
    let node = Node { replicas, hub, shutdown, ..node };
    let failure = (-19, "No such device".to_owned());
    node.plane.state.lock().unwrap().failing.insert("addax_lvol_copy_difference".to_owned(), failure);
    copy(&node, "v-r-2").await.unwrap();
    wait(&node.hub, "v-r-2", |replica| replica.copying.as_ref().is_some_and(|copy| !copy.message.is_empty())).await;
    assert!(node.lvols().contains(&part_lvol_name("v-r-2", &SNAPSHOT)));
    node.replicas.delete_snapshot("v-r-2", SNAPSHOT).await.unwrap();
    assert!(!node.lvols().contains(&part_lvol_name("v-r-2", &SNAPSHOT)));
    wait(&node.hub, "v-r-2", |replica| replica.copying.is_none()).await;
}

#[tokio::test]
async fn a_replica_whose_data_is_copied_runs_when_that_is_whole() {
    let node = pair().await;
    let source = Some(pb::ReplicaSource { replica: String::new(), snapshot: SNAPSHOT.to_string() });
    let name = "c-r-1".to_owned();
    let volume = "c".to_owned();
    let desired = pb::StartReplicaRequest { name, volume, size_bytes: 4 << 20, source, ..request(true) };
    assert_eq!(node.replicas.start(desired.clone()).await.unwrap().state(), pb::State::Starting);
    assert!(!node.lvols().contains(&"c-r-1".to_owned()), "nobody could read zeroes in its place");
    copy(&node, "c-r-1").await.unwrap();
    wait(&node.hub, "c-r-1", |replica| replica.state() == pb::State::Running).await;
    let made = node.hub.replica("c-r-1").unwrap();
    assert_eq!((made.source_snapshot, made.fresh, made.size_bytes), (SNAPSHOT.to_string(), true, 4 << 20));
    assert_eq!(node.with_store(|store| store.lvols["c-r-1"].size), 4 << 20);
    node.replicas.delete_snapshot("v-r-1", SNAPSHOT).await.unwrap();
    node.replicas.start(desired).await.unwrap();
    node.replicas.delete("c-r-1", "d").await.unwrap();
    assert!(!node.lvols().iter().any(|name| name.starts_with("c-r-1")));
}

#[tokio::test]
async fn rule_20_a_copy_has_the_size_of_its_snapshot_or_its_base_whatever_the_size_of_the_source() {
    let base = Uuid::from_u128(2);
    for (source_mib, base_mib, expected_mib) in
        [(5, None, 3), (2, None, 3), (5, Some(2), 3), (3, Some(4), 4), (6, Some(4), 4)]
    {
        let node = pair().await;
        let taken = SnapshotRequest { snapshot: base, drop_rank: None, epoch: 3, instance: "e3".to_owned() };
        node.replicas.snapshot("v-r-2", taken).await.unwrap();
        let resize = |replica: &str, snapshot: &Uuid, mib: u64| {
            node.with_store(|store| {
                store.lvols.get_mut(&snapshot_lvol_name(replica, snapshot)).unwrap().size = mib << 20
            });
        };
        resize("v-r-1", &SNAPSHOT, source_mib);
        resize("v-r-2", &base, base_mib.unwrap_or(3));
        let holders = vec![Holder { replica: "v-r-1".to_owned(), agent: "127.0.0.1:1".to_owned() }];
        let base = base_mib.map(|_| base);
        let request =
            CopyRequest { snapshot: SNAPSHOT, base, size: 3 << 20, holders, encrypted: false, drop_rank: None };
        node.replicas.copy_snapshot("v-r-2", request, Peers::new(node.replicas.clone(), None)).await.unwrap();
        wait(&node.hub, "v-r-2", has_copy).await;
        let size = node.with_store(|store| store.lvols[&snapshot_lvol_name("v-r-2", &SNAPSHOT)].size);
        assert_eq!(size >> 20, expected_mib, "source of {source_mib} MiB, base of {base_mib:?} MiB");
    }
}
