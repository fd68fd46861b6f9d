//! Deletions of snapshots that copy data.

use super::*;

#[tokio::test]
async fn a_long_deletion_blocks_neither_fencing_nor_snapshots_and_outlives_its_caller() {
    let node = node().await;
    node.replicas.start(request(true)).await.unwrap();
    let take = async |epoch: u64| {
        let instance = format!("e{epoch}");
        node.replicas.promote("v-r-1", promotion(epoch, &instance)).await.unwrap();
        let snapshot = Uuid::new_v4();
        node.replicas.snapshot("v-r-1", SnapshotRequest { snapshot, drop_rank: None, epoch, instance }).await.unwrap();
        snapshot
    };
    let set_unmerged = |clusters: u64| {
        let mut state = node.plane.state.lock().unwrap();
        state.unmerged = clusters;
    };
    let exists = |snapshot: &Uuid| node.lvols().contains(&state::snapshot_lvol_name("v-r-1", snapshot));
    let first = take(1).await;
    set_unmerged(u64::MAX);
    tokio::select! {
        result = node.replicas.delete_snapshot("v-r-1", first) => panic!("{result:?}"),
        () = node.plane.wait_until("copying", |state| state.called("prepare_delete").len() > 2) => {}
    }
    let second = take(2).await;
    assert!(exists(&first));
    set_unmerged(20);
    node.plane.wait_until("deleted", |_| !exists(&first)).await;

    set_unmerged(100);
    let delete = || node.replicas.delete_snapshot("v-r-1", second);
    tokio::try_join!(delete(), delete()).unwrap();
    assert!(!exists(&second));
    assert_eq!(node.plane.state.lock().unwrap().unmerged, 0);
}
