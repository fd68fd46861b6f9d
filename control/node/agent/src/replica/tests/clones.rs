use super::*;
use serde_json::Value;

const SNAPSHOT: Uuid = Uuid::from_u128(1);

/// A replica of volume `v` that has a snapshot.
async fn holder() -> Node {
    let node = node().await;
    node.replicas.start(request(true)).await.unwrap();
    node.replicas.promote("v-r-1", promotion(3, "e3")).await.unwrap();
    let taken = SnapshotRequest { snapshot: SNAPSHOT, drop_rank: None, epoch: 3, instance: "e3".to_owned() };
    node.replicas.snapshot("v-r-1", taken).await.unwrap();
    node
}

/// A request for a replica of volume `c` that is cloned from a snapshot.
fn clone_of(snapshot: Uuid) -> pb::StartReplicaRequest {
    let source = pb::ReplicaSource { replica: "v-r-1".to_owned(), snapshot: snapshot.to_string() };
    let name = "c-r-1".to_owned();
    let volume = "c".to_owned();
    pb::StartReplicaRequest { name, volume, source: Some(source), ..request(true) }
}

fn asked(node: &Node, method: &str) -> Vec<Value> {
    let state = node.plane.state.lock().unwrap();
    state.calls.iter().filter(|(called, _)| called == method).map(|(_, params)| params.clone()).collect()
}

#[tokio::test]
async fn replica_is_cloned_once_and_then_behaves_normally() {
    let node = holder().await;
    let larger = pb::StartReplicaRequest { size_bytes: 3 << 20, ..clone_of(SNAPSHOT) };
    let made = node.replicas.start(larger.clone()).await.unwrap();
    assert_eq!((made.state(), made.fresh, made.source_snapshot), (pb::State::Running, true, SNAPSHOT.to_string()));
    let clones = asked(&node, "bdev_lvol_clone");
    let of = crate::state::snapshot_lvol_name("v-r-1", &SNAPSHOT);
    assert!(clones.len() == 1 && clones[0]["snapshot_name"].as_str().unwrap().ends_with(&of), "{clones:?}");
    assert_eq!(node.with_store(|store| store.lvols["c-r-1"].size), 3 << 20);
    assert!(node.lvols().contains(&"c-r-1-meta".to_owned()), "it has a meta area of its own");

    let lvol = node.with_store(|store| store.lvols["c-r-1"].uuid.clone());
    let told_nothing = pb::StartReplicaRequest { source: None, create: false, ..larger.clone() };
    for again in [larger.clone(), told_nothing] {
        node.replicas.start(again).await.unwrap();
    }
    assert_eq!(node.with_store(|store| store.lvols["c-r-1"].uuid.clone()), lvol);
    let empty = pb::StartReplicaRequest { source: None, ..larger };
    for other in [empty, pb::StartReplicaRequest { size_bytes: 3 << 20, ..clone_of(Uuid::from_u128(2)) }] {
        let refused = node.replicas.start(other).await.unwrap_err();
        assert!(matches!(refused, AgentError::Exists(_)), "{refused:?}");
    }
    let promoted = Promotion { volume: "c".to_owned(), ..promotion(1, "e1") };
    assert_eq!(node.replicas.promote("c-r-1", promoted).await.unwrap().activated_epoch, 1);
    node.replicas.delete("c-r-1", "d").await.unwrap();
    assert!(node.lvols().contains(&of) && !node.lvols().iter().any(|name| name.starts_with("c-r-1")));
}

#[tokio::test]
async fn missing_source_snapshot_never_yields_an_empty_replica() {
    let node = holder().await;
    let before = node.lvols();
    let refused = node.replicas.start(clone_of(Uuid::from_u128(9))).await.unwrap_err();
    assert!(matches!(&refused, AgentError::Forbidden(why) if why.contains("has no snapshot")), "{refused:?}");
    assert!(!node.replicas.has("c-r-1"));
    let mut odd = clone_of(SNAPSHOT);
    odd.source.as_mut().unwrap().snapshot = "s".to_owned();
    let refused = node.replicas.start(odd).await.unwrap_err();
    assert!(matches!(refused, AgentError::Invalid { field: "source.snapshot", .. }), "{refused:?}");
    assert_eq!(node.lvols(), before);

    // The snapshot disappears after the record is written but before the clone.
    let failure = (-32602, "Invalid parameters".to_owned());
    node.plane.state.lock().unwrap().failing.insert("bdev_lvol_clone".to_owned(), failure);
    assert_eq!(node.replicas.start(clone_of(SNAPSHOT)).await.unwrap().state(), pb::State::Starting);
    node.with_store(|store| store.lvols.remove(&crate::state::snapshot_lvol_name("v-r-1", &SNAPSHOT)).unwrap());
    let is_broken = || node.hub.replica("c-r-1").is_some_and(|replica| replica.state() == pb::State::Error);
    for _ in 0..300 {
        if is_broken() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(is_broken(), "{:?}", node.hub.replica("c-r-1"));
    assert!(!node.lvols().contains(&"c-r-1".to_owned()));
}

#[tokio::test]
async fn lvol_of_an_interrupted_clone_is_recreated() {
    let node = holder().await;
    let failure = (-32602, "Invalid parameters".to_owned());
    node.plane.state.lock().unwrap().failing.insert("bdev_lvol_clone".to_owned(), failure);
    node.replicas.start(clone_of(SNAPSHOT)).await.unwrap();
    // Simulate a crash after the lvol was created but before it was recorded.
    let left = FakeLvol { uuid: Uuid::new_v4().to_string(), size: 1 << 20, clusters: 0, ..FakeLvol::default() };
    node.with_store(|store| store.lvols.insert("c-r-1".to_owned(), left.clone()));
    node.plane.state.lock().unwrap().failing.clear();
    let nqn = "nqn.2026-11.io.addax:replica:c-r-1";
    node.plane.wait_until("exported", |s| s.subsystems.get(nqn).is_some_and(|sub| !sub.listeners.is_empty())).await;
    assert_ne!(node.with_store(|store| store.lvols["c-r-1"].uuid.clone()), left.uuid);
    assert!(asked(&node, "bdev_lvol_create").iter().all(|params| params["lvol_name"] != "c-r-1"));
}
