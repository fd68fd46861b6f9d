//! The lvols that preserve the checksums of snapshots.

use super::*;

/// Takes a snapshot, and returns whether it has a metadata snapshot.
async fn take(node: &Node, number: u128, checksums: bool) -> bool {
    let snapshot = Uuid::from_u128(number);
    let request = SnapshotRequest { snapshot, epoch: 3, instance: "e3".to_owned(), checksums };
    node.replicas.snapshot("v-r-1", request).await.unwrap();
    let listed = node.replicas.snapshots("v-r-1").await.unwrap();
    assert!(listed.iter().any(|found| found.snapshot == snapshot.to_string()));
    has_checksums(node, number)
}

fn has_checksums(node: &Node, number: u128) -> bool {
    node.lvols().contains(&state::meta_snapshot_lvol_name("v-r-1", &Uuid::from_u128(number)))
}

async fn admitted() -> Node {
    let node = node().await;
    node.replicas.start(request(true)).await.unwrap();
    node.replicas.promote("v-r-1", promotion(3, "e3")).await.unwrap();
    node
}

fn write_superblock(node: &Node, epoch: u64) {
    let mut superblock = superblock("v-r-1", 8, "l");
    superblock.record.epoch = Epoch(epoch);
    let area = node.with_store(|store| store.lvols["v-r-1-meta"].uuid.clone());
    node.plane.state.lock().unwrap().metas.insert(area, superblock.encode().unwrap());
}

#[tokio::test]
async fn a_metadata_snapshot_needs_checksums_a_maintained_area_and_space() {
    let node = admitted().await;
    write_superblock(&node, 2);
    assert!(!take(&node, 1, true).await, "the area describes the data of an earlier engine");
    write_superblock(&node, 3);
    assert!(!take(&node, 2, false).await);
    let full = (-28, "No space left on device".to_owned());
    node.plane.state.lock().unwrap().failing.insert("addax_lvol_flatten".to_owned(), full);
    assert!(!take(&node, 3, true).await, "the area must stay writable on a full disk (rule 27)");
    node.plane.state.lock().unwrap().failing.clear();
    assert!(take(&node, 4, true).await);
}

#[tokio::test]
async fn a_metadata_snapshot_does_not_outlive_its_snapshot_or_its_replica() {
    let node = admitted().await;
    write_superblock(&node, 3);
    assert!(take(&node, 1, true).await && take(&node, 2, true).await);
    node.replicas.delete_snapshot("v-r-1", Uuid::from_u128(1)).await.unwrap();
    assert!(!has_checksums(&node, 1) && has_checksums(&node, 2));
    // An earlier version of the agent deletes only the snapshot.
    node.with_store(|store| store.lvols.remove(&state::snapshot_lvol_name("v-r-1", &Uuid::from_u128(2))));
    assert!(take(&node, 3, true).await && !has_checksums(&node, 2));
    node.replicas.delete("v-r-1", "d").await.unwrap();
    assert_eq!(node.lvols(), [] as [String; 0]);
}
