//! Snapshots of a volume on three real data planes under load, with crashes at any step (rule 19).
//!
//! The load generator verifies the volume itself. Each replica's snapshot is read from its disk, without an engine.
//! Every committed snapshot must be identical on all replicas that the record lists for it.

use std::collections::BTreeMap;
use std::time::Instant;

use addax_agent::state::snapshot_lvol_name;
use tonic::{Code, Status};
use uuid::Uuid;

use super::*;

/// Returns the length of the snapshot chain. A few dozen take a minute; the environment can raise it to 250.
fn chain() -> usize {
    std::env::var("ADDAX_SNAPSHOT_CHAIN").ok().and_then(|text| text.parse().ok()).unwrap_or(24)
}

/// The replicas that the record listed for each snapshot.
type Recorded = BTreeMap<Uuid, Vec<String>>;

async fn take(cluster: &Cluster, snapshot: Uuid) -> Result<Vec<String>, Status> {
    let request = pb::CreateSnapshotRequest { volume: "v".to_owned(), snapshot: snapshot.to_string(), drop_rank: 0 };
    Ok(cluster.nodes[0].engines().create_snapshot(request).await?.into_inner().replicas)
}

/// Retries until a snapshot succeeds, with a new ID for each attempt, as a controller does.
async fn take_with_retries(cluster: &Cluster, recorded: &mut Recorded) {
    let end = tokio::time::Instant::now() + Duration::from_secs(90);
    loop {
        let snapshot = Uuid::new_v4();
        match take(cluster, snapshot).await {
            Ok(replicas) => {
                recorded.insert(snapshot, replicas);
                return;
            }
            Err(status) => {
                note_recorded(cluster, snapshot, recorded);
                let known = [Code::FailedPrecondition, Code::Unavailable, Code::NotFound];
                assert!(known.contains(&status.code()), "{status:?}");
                assert!(tokio::time::Instant::now() < end, "no snapshot can be taken: {status:?}");
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// An attempt whose response was lost may have been committed.
fn note_recorded(cluster: &Cluster, snapshot: Uuid, recorded: &mut Recorded) {
    let record = cluster.membership_store.get("v").unwrap();
    if let Some(last) = record.tree.last.filter(|last| last.id.as_str() == snapshot.to_string()) {
        recorded.insert(snapshot, last.replicas.iter().map(ToString::to_string).collect());
    }
}

fn assert_equal_snapshots(cluster: &Cluster, recorded: &Recorded) {
    for (snapshot, replicas) in recorded {
        assert!(!replicas.is_empty(), "{snapshot}");
        let held = |number: &usize| replicas.contains(&replica(*number));
        let numbers: Vec<usize> = (0..NODES).filter(held).collect();
        let bytes = |number: usize| cluster.nodes[number].lvol(&snapshot_lvol_name(&replica(number), snapshot));
        let first = bytes(numbers[0]);
        for number in &numbers[1..] {
            assert!(bytes(*number) == first, "snapshot {snapshot} differs on replicas {} and {number}", numbers[0]);
        }
    }
}

async fn delete(cluster: &Cluster, snapshot: &Uuid) {
    for (number, node) in cluster.nodes.iter().enumerate() {
        let name = replica(number);
        let snapshot = snapshot.to_string();
        node.replicas().delete_replica_snapshot(pb::DeleteReplicaSnapshotRequest { name, snapshot }).await.unwrap();
    }
}

async fn has(cluster: &Cluster, number: usize) -> usize {
    let request = pb::ListReplicaSnapshotsRequest { name: replica(number) };
    cluster.nodes[number].replicas().list_replica_snapshots(request).await.unwrap().into_inner().snapshots.len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs ADDAX_BIN_DIR"]
async fn rule_19_snapshots_under_load_are_identical_on_all_replicas_across_crashes() {
    let load = built("addax-perf");
    let _turn = TURN.lock().await;
    start_log();
    let cluster = Cluster::start(engine()).await;
    assert!(is_healthy(&cluster.open(0).await));
    let words = ["--rw", "randwrite", "--phase", "write", "--offset", "0", "--range", "16M", "--time", "1h"];
    let mut running = cluster.load(&load, "log", &words).spawn().unwrap();
    wait_for_writes(&cluster, 50).await;

    // Build a chain under load, and delete every other snapshot.
    let mut recorded = Recorded::new();
    let mut took = Vec::new();
    for number in 0..chain() {
        let snapshot = Uuid::new_v4();
        let began = Instant::now();
        let replicas = take(&cluster, snapshot).await.unwrap();
        took.push(began.elapsed());
        assert_eq!(replicas.len(), NODES);
        assert_eq!(take(&cluster, snapshot).await.unwrap(), replicas, "asked again, the record is read");
        match number % 2 {
            0 => drop(recorded.insert(snapshot, replicas)),
            _ => delete(&cluster, &snapshot).await,
        }
    }
    took.sort();
    println!(
        "{} snapshots under load: median {:?}, longest {:?}",
        took.len(),
        took[took.len() / 2],
        took[took.len() - 1]
    );
    wait_for_writes(&cluster, 50).await;
    assert_eq!(has(&cluster, 1).await, recorded.len());

    // A replica crashes at some step. The snapshot is taken without it, or fails and succeeds on a retry.
    for after in [0, 3, 10, 40] {
        let snapshot = Uuid::new_v4();
        let (taken, ()) = tokio::join!(take(&cluster, snapshot), async {
            tokio::time::sleep(Duration::from_millis(after)).await;
            cluster.nodes[1].kill_data_plane();
        });
        match taken {
            Ok(replicas) => drop(recorded.insert(snapshot, replicas)),
            Err(_) => note_recorded(&cluster, snapshot, &mut recorded),
        }
        cluster.nodes[1].wait_replica("exported again", |r| r.state() == pb::State::Running).await;
        // The replica either rejoins the in-sync set, or is ejected (possibly a moment later) and added back by its
        // manager.
        let settled = |e: &pb::Engine| is_healthy(e) || mode(e, 1) == pb::Mode::Out;
        while !is_healthy(&cluster.nodes[0].wait_engine("healthy, or without the member", settled).await) {
            let request = pb::AddReplicaRequest { volume: "v".to_owned(), replica: Some(cluster.member(1)) };
            let _ = cluster.nodes[0].engines().add_replica(request).await;
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        take_with_retries(&cluster, &mut recorded).await;
    }

    // The engine crashes at some step. The record shows the next engine whether the snapshot exists.
    for after in [0, 3, 10, 40] {
        let snapshot = Uuid::new_v4();
        let epoch = cluster.membership_store.get("v").unwrap().epoch.0;
        let (taken, ()) = tokio::join!(take(&cluster, snapshot), async {
            tokio::time::sleep(Duration::from_millis(after)).await;
            cluster.nodes[0].kill_data_plane();
        });
        let open_again = |e: &pb::Engine| e.epoch > epoch && e.state() == pb::State::Running;
        cluster.nodes[0].wait_engine("open again", open_again).await;
        match taken {
            Ok(replicas) => drop(recorded.insert(snapshot, replicas)),
            Err(_) => note_recorded(&cluster, snapshot, &mut recorded),
        }
        take_with_retries(&cluster, &mut recorded).await;
        cluster.nodes[0].wait_engine("healthy", is_healthy).await;
    }

    wait_for_writes(&cluster, 50).await;
    running.kill().await.unwrap();
    let check = ["--phase", "check", "--written-only", "--offset", "0", "--range", "16M"];
    cluster.run_load(&load, "log", &check).await;
    cluster.nodes[0].wait_mirror("equal", |mirror| mirror["inherited_regions"] == 0).await;
    cluster.close(0).await;
    cluster.assert_equal_images();
    assert_equal_snapshots(&cluster, &recorded);
    cluster.finish().await;
}
