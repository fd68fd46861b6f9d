//! Online expansion of a replica (rule 20).

use super::*;
use crate::state::MetaArea;

const MIB: u64 = 1 << 20;

fn sized(mib: u64) -> pb::StartReplicaRequest {
    pb::StartReplicaRequest { size_bytes: mib * MIB, ..request(false) }
}

/// MiB of each lvol.
fn sizes(node: &Node) -> Vec<(String, u64)> {
    node.with_store(|store| store.lvols.iter().map(|(name, lvol)| (name.clone(), lvol.size / MIB)).collect())
}

#[tokio::test]
async fn rule_20_a_replica_grows_under_its_engine_and_never_shrinks() {
    let node = node().await;
    node.replicas.start(request(true)).await.unwrap();
    node.replicas.promote("v-r-1", promotion(1, "e1")).await.unwrap();
    let host = host_nqn("v", 1, "e1");
    assert!(node.plane.connect(NQN, &host));
    // Enough regions for a metadata area of more than one cluster.
    let grown = node.replicas.start(sized(256 << 10)).await.unwrap();
    assert_eq!((grown.size_bytes, grown.activated_epoch), (256 << 30, 1));
    assert_eq!(node.hub.replica("v-r-1").unwrap().size_bytes, 256 << 30, "managers are told");
    let meta = MetaArea::bytes_for(256 << 30).unwrap().div_ceil(MIB);
    assert_eq!(sizes(&node), [("v-r-1".to_owned(), 256 << 10), ("v-r-1-meta".to_owned(), meta)]);
    assert_eq!(node.plane.state.lock().unwrap().subsystems[NQN].sessions, [host], "its engine goes on");
    // A manager with a stale cache requests the old size.
    assert_eq!(node.replicas.start(sized(1)).await.unwrap().size_bytes, 256 << 30);
    assert_eq!(sizes(&node)[0].1, 256 << 10);
}

#[tokio::test]
async fn rule_20_a_replica_that_could_not_grow_serves_on_and_grows_when_asked_again() {
    let node = node().await;
    node.replicas.start(request(true)).await.unwrap();
    node.replicas.promote("v-r-1", promotion(1, "e1")).await.unwrap();
    for lvols_done in [0, 1] {
        // The metadata area is resized first. On the second attempt it is large enough, and resizing the data lvol
        // fails.
        node.plane.state.lock().unwrap().failing_once.insert("bdev_lvol_resize".to_owned());
        let error = node.replicas.start(sized(256 << 10)).await.unwrap_err();
        assert!(error.to_string().contains("Input/output error"), "{lvols_done}: {error}");
        let told = node.hub.replica("v-r-1").unwrap();
        assert_eq!((told.state(), told.size_bytes), (pb::State::Running, MIB));
        node.with_store(|store| store.lvols.get_mut("v-r-1-meta").unwrap().size = 2048 * MIB);
    }
    assert_eq!(node.replicas.start(sized(256 << 10)).await.unwrap().size_bytes, 256 << 30);
    // The size survives an agent restart.
    node.shutdown.cancel();
    let hub = Hub::default();
    let shutdown = CancellationToken::new();
    let (_, again) = open(node.dir.path(), node.status.subscribe(), &hub, &shutdown).await;
    assert_eq!(again.start(sized(1)).await.unwrap().size_bytes, 256 << 30);
}

#[tokio::test]
async fn rule_20_a_head_that_a_revert_may_change_over_to_grows_too() {
    let node = node().await;
    node.replicas.start(request(true)).await.unwrap();
    node.replicas.promote("v-r-1", promotion(1, "e1")).await.unwrap();
    let snapshot = Uuid::from_u128(7);
    let head = Uuid::from_u128(8);
    let owner = |snapshot| SnapshotRequest { snapshot, drop_rank: None, epoch: 1, instance: "e1".to_owned() };
    node.replicas.snapshot("v-r-1", owner(snapshot)).await.unwrap();
    let request = HeadRequest { head, snapshot, epoch: 1, instance: "e1".to_owned() };
    node.replicas.prepare_head("v-r-1", request).await.unwrap();
    node.replicas.start(sized(3)).await.unwrap();
    let grown: Vec<(String, u64)> = sizes(&node).into_iter().filter(|(name, _)| !name.contains("-snap-")).collect();
    assert!(grown.iter().all(|(name, mib)| name.ends_with("-meta") || *mib == 3), "{grown:?}");
    assert_eq!(grown.len(), 3);
}
