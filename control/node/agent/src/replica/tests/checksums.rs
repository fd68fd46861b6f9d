//! The checksum flags of a replica's lvols.

use addax_api::VolumeSpec;
use addax_api::description::VolumeDescription;
use pb::ChecksumState;

use super::*;

async fn wait_for(node: &Node, state: ChecksumState) -> String {
    for _ in 0..3000 {
        let report = node.hub.replica("v-r-1").and_then(|replica| replica.integrity);
        if let Some(report) = report.filter(|report| report.checksums() == state) {
            return report.message;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("the checksums do not become {state:?}");
}

/// Removes the calls that concern checksums, and returns each with its lvol and its flag.
fn take_calls(node: &Node) -> Vec<String> {
    let calls = std::mem::take(&mut node.plane.state.lock().unwrap().calls);
    let meta = node.with_store(|store| store.lvols["v-r-1-meta"].uuid.clone());
    let describe = |(method, params): (String, serde_json::Value)| {
        let lvol = if params["name"] == meta { "meta" } else { "head" };
        match method.as_str() {
            "addax_lvol_enable_checksums" => Some("table".to_owned()),
            "addax_lvol_set_checksums" => Some(format!("{lvol} {}", params["enabled"])),
            "addax_lvol_verify" => Some(format!("scan {lvol}")),
            _ => None,
        }
    };
    let mut described: Vec<String> = calls.into_iter().filter_map(describe).collect();
    described.dedup();
    described
}

#[tokio::test]
async fn checksums_follow_the_disk_and_the_description() {
    let node = node().await;
    node.replicas.start(request(true)).await.unwrap();
    assert!(wait_for(&node, ChecksumState::Unavailable).await.contains("checksum table"));
    take_calls(&node);

    node.plane.state.lock().unwrap().fits_checksums = true;
    node.status.send_modify(|_| {});
    wait_for(&node, ChecksumState::Active).await;
    assert_eq!(take_calls(&node)[..4], ["meta false", "table", "head true", "scan head"]);

    let spec = Some(VolumeSpec { checksums: false, ..VolumeSpec::with_size(1 << 20) });
    let description = VolumeDescription { spec, ..VolumeDescription::default() };
    node.replicas.set_description("v-r-1", description.to_json()).await.unwrap();
    wait_for(&node, ChecksumState::Disabled).await;
    assert_eq!(take_calls(&node), ["head false"]);
}

#[tokio::test]
async fn a_snapshot_is_verified_and_counted_although_the_data_plane_does_not_report_it_as_one() {
    let node = node().await;
    node.replicas.start(request(true)).await.unwrap();
    node.replicas.promote("v-r-1", promotion(1, "e1")).await.unwrap();
    let snapshot =
        SnapshotRequest { snapshot: Uuid::from_u128(1), drop_rank: None, epoch: 1, instance: "e1".to_owned() };
    node.replicas.snapshot("v-r-1", snapshot).await.unwrap();
    node.disks.usage("d").wait_for(|usage| usage.snapshots == 1 << 20).await.unwrap();
    wait_for(&node, ChecksumState::Unavailable).await;
    let request = pb::VerifyReplicaRequest { name: "v-r-1".to_owned(), id: "x".to_owned(), bytes_per_second: 0 };
    node.replicas.verify(request).await.unwrap();
    let finished = || node.hub.replica("v-r-1")?.integrity?.verification.filter(|run| run.finished);
    while finished().is_none() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(finished().unwrap().read_bytes, 4096);
}
