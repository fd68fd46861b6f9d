//! The agent admits replicas and snapshots only within the disk's limit (rule 27).

use addax_api::VolumeSpec;
use addax_api::description::VolumeDescription;
use addax_api::restore::Standby;
use addax_space::{Request, reserved_bytes};
use futures::future::join_all;

use super::*;
use crate::state::MetaArea;

const MIB: u64 = 1 << 20;

/// A node whose disk has a limit of so many MiB.
async fn limited(mib: u64) -> Node {
    let node = node().await;
    let mut disk = node.hub.disk("d").unwrap();
    while disk.size_bytes == 0 {
        tokio::time::sleep(Duration::from_millis(5)).await;
        disk = node.hub.disk("d").unwrap();
    }
    let reserved_bytes = disk.size_bytes - mib * MIB;
    let over_provisioning_percent = Some(100);
    node.disks
        .put(pb::PutDiskRequest { reserved_bytes, over_provisioning_percent, ..disk.spec.unwrap() })
        .await
        .unwrap();
    node
}

async fn start(node: &Node, name: &str, mib: u64) -> Result<pb::Replica, AgentError> {
    node.replicas.start(pb::StartReplicaRequest { name: name.to_owned(), size_bytes: mib * MIB, ..request(true) }).await
}

fn admitted<T: std::fmt::Debug>(results: &[Result<T, AgentError>]) -> usize {
    assert!(results.iter().all(|result| matches!(result, Ok(_) | Err(AgentError::NoSpace(_)))), "{results:?}");
    results.iter().flatten().count()
}

#[tokio::test]
async fn rule_27_concurrent_replicas_and_expansions_stay_within_the_limit() {
    let node = limited(35).await;
    let names = ["v-r-1", "v-r-2", "v-r-3", "v-r-4"];
    // Each reserves one more MiB for its metadata.
    let created = join_all(names.map(|name| start(&node, name, 9))).await;
    assert_eq!((admitted(&created), node.lvols().len()), (3, 6));
    let there: Vec<String> = created.into_iter().flatten().map(|replica| replica.name).collect();
    assert_eq!(admitted(&join_all(there.iter().map(|name| start(&node, name, 13))).await), 1);
    node.replicas.delete(&there[0], "d").await.unwrap();
    start(&node, "v-r-5", 9).await.unwrap();
}

#[tokio::test]
async fn rule_27_a_snapshot_is_charged_what_its_head_has_allocated() {
    let node = limited(25).await;
    for name in ["v-r-1", "v-r-2"] {
        start(&node, name, 9).await.unwrap();
        node.replicas.promote(name, promotion(1, "e1")).await.unwrap();
        node.with_store(|store| store.lvols.get_mut(name).unwrap().clusters = 3);
    }
    let ledger = node.disks.ledger("d");
    let state = node.disks.state("d").borrow().clone();
    let DiskState::Ready(disk) = state else { panic!("{state:?}") };
    let snapshot =
        || SnapshotRequest { snapshot: Uuid::new_v4(), drop_rank: None, epoch: 1, instance: "e1".to_owned() };
    // While one snapshot is being taken, its 3 MiB are not available to a snapshot, a copy or a replica.
    let grant = ledger.admit(&disk, Request::Snapshot("v-r-1")).await.unwrap();
    let error = node.replicas.snapshot("v-r-2", snapshot()).await.unwrap_err();
    assert!(
        matches!(&error, AgentError::NoSpace(text) if text.contains("3 MiB on disk n/d, but only 2 MiB")),
        "{error:?}"
    );
    assert_eq!(admitted(&[ledger.admit(&disk, Request::Copy("v-r-2", 3 * MIB)).await]), 0);
    assert_eq!(admitted(&[start(&node, "v-r-3", 2).await]), 0);
    drop(grant);
    let request = snapshot();
    node.replicas.snapshot("v-r-2", request.clone()).await.unwrap();
    let name = state::snapshot_lvol_name("v-r-2", &request.snapshot);
    node.with_store(|store| store.lvols.get_mut(&name).unwrap().clusters = 5);
    assert_eq!(admitted(&[ledger.admit(&disk, Request::Copy("v-r-1", MIB)).await]), 0);
    node.replicas.delete_snapshot("v-r-2", request.snapshot).await.unwrap();
    start(&node, "v-r-3", 4).await.unwrap();
}

#[tokio::test]
async fn the_space_of_a_restore_point_is_kept_for_its_standby_volume() {
    let node = limited(25).await;
    start(&node, "v-r-1", 9).await.unwrap();
    let spec = VolumeSpec { standby: Some(Standby::Follow), ..VolumeSpec::with_size(9 << 20) };
    let description = VolumeDescription { spec: Some(spec), ..VolumeDescription::default() };
    node.replicas.set_description("v-r-1", description.to_json()).await.unwrap();
    node.replicas.promote("v-r-1", promotion(1, "e1")).await.unwrap();
    assert_eq!(admitted(&[start(&node, "v-r-2", 6).await]), 0);
    start(&node, "v-r-3", 4).await.unwrap();

    // The next restore point is taken before the previous one is deleted.
    for _ in 0..2 {
        node.with_store(|store| store.lvols.get_mut("v-r-1").unwrap().clusters = 9);
        let request =
            SnapshotRequest { snapshot: Uuid::new_v4(), drop_rank: None, epoch: 1, instance: "e1".to_owned() };
        node.replicas.snapshot("v-r-1", request).await.unwrap();
    }
}

#[tokio::test]
async fn rule_27_a_standby_replica_reserves_its_restore_point_from_its_creation_until_its_activation() {
    let node = limited(35).await;
    let standby = |name: &str| pb::StartReplicaRequest {
        name: name.to_owned(),
        size_bytes: 9 * MIB,
        standby: true,
        ..request(true)
    };
    // Each reserves 19 MiB, although none has a description yet.
    let created = join_all(["v-r-1", "v-r-2", "v-r-3"].map(|name| node.replicas.start(standby(name)))).await;
    assert_eq!(admitted(&created), 1);
    assert_eq!(admitted(&[start(&node, "v-r-4", 20).await]), 0);

    let winner = created.into_iter().flatten().next().unwrap();
    let activated = VolumeDescription { spec: Some(VolumeSpec::with_size(9 << 20)), ..VolumeDescription::default() };
    node.replicas.set_description(&winner.name, activated.to_json()).await.unwrap();
    start(&node, "v-r-4", 20).await.unwrap();
}

#[test]
fn the_reservation_of_a_replica_covers_its_metadata_area() {
    let mebibytes = (0..=26).flat_map(|shift| [(1 << shift) - 1, 1 << shift, (1 << shift) + 1, 3 << shift]);
    for size in (1..600).chain(mebibytes).filter(|mib| (1..=64 << 20).contains(mib)).map(|mib| mib * MIB) {
        for cluster in [128 << 10, 1 << 20] {
            let reserved = reserved_bytes(size.try_into().unwrap(), cluster).unsigned_abs();
            assert!(size + MetaArea::bytes_for(size).unwrap() <= reserved, "{size}");
        }
    }
}

#[tokio::test]
async fn rule_27_a_snapshot_for_which_the_lvstore_lacks_metadata_pages_is_refused_for_space() {
    let node = limited(25).await;
    start(&node, "v-r-1", 9).await.unwrap();
    node.replicas.promote("v-r-1", promotion(1, "e1")).await.unwrap();
    let refusal = (-32602, "No space left on device".to_owned());
    node.plane.state.lock().unwrap().failing.insert("bdev_lvol_snapshot".to_owned(), refusal);
    let request = SnapshotRequest { snapshot: Uuid::new_v4(), drop_rank: None, epoch: 1, instance: "e1".to_owned() };
    let error = node.replicas.snapshot("v-r-1", request).await.unwrap_err();
    assert!(matches!(&error, AgentError::NoSpace(text) if text.contains("disk n/d has too little space")), "{error:?}");
    assert_eq!(node.hub.replica("v-r-1").unwrap().state(), pb::State::Running);
}
