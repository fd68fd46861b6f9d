//! Reverts of a volume on three real data planes, with crashes at any step (rules 9, 19 and 22).
//!
//! The load generator keeps a log of the volume's contents. After a revert, the volume must match the copy of the log
//! that was taken with the snapshot. If a process crashes during the revert, the membership record determines which of
//! the two logs must match.

use std::path::Path;

use addax_api::description::{SnapshotDescription, VolumeDescription};
use tonic::{Code, Status};
use uuid::Uuid;

use super::*;

const CHECK: [&str; 7] = ["--phase", "check", "--written-only", "--offset", "0", "--range", "16M"];

async fn snapshot(cluster: &Cluster) -> (Uuid, Vec<String>) {
    let snapshot = Uuid::new_v4();
    let request = pb::CreateSnapshotRequest { volume: "v".to_owned(), snapshot: snapshot.to_string(), drop_rank: 0 };
    let taken = cluster.nodes[0].engines().create_snapshot(request).await.unwrap().into_inner();
    assert_eq!(taken.replicas.len(), NODES);
    (snapshot, taken.replicas)
}

async fn revert(cluster: &Cluster, snapshot: Uuid, holders: &[String], head: Uuid) -> Result<u64, Status> {
    let request = pb::RevertSnapshotRequest {
        volume: "v".to_owned(),
        snapshot: snapshot.to_string(),
        head: head.to_string(),
        holders: holders.to_vec(),
        accepted: None,
    };
    Ok(cluster.nodes[0].engines().revert_snapshot(request).await?.into_inner().version)
}

async fn allow(cluster: &Cluster, hosts: &[&str]) {
    let nqns = hosts.iter().map(|host| (*host).to_owned()).collect();
    let hosts = Some(pb::AllowedHosts { nqns, access_policy: None });
    let request = pb::ConfigureEngineRequest { volume: "v".to_owned(), settings: None, hosts };
    cluster.nodes[0].engines().configure_engine(request).await.unwrap();
}

/// Writes to the volume for a while, continuing the existing log.
async fn change(cluster: &Cluster, load: &Path) {
    let words = ["--rw", "randwrite", "--phase", "write", "--offset", "0", "--range", "16M", "--time", "1s"];
    cluster.run_load(load, "log", &words).await;
}

fn copy_log(cluster: &Cluster, from: &str, to: &str) {
    let dir = cluster.nodes[0].dir.path();
    std::fs::copy(dir.join(from), dir.join(to)).unwrap();
}

fn head(cluster: &Cluster) -> Option<String> {
    cluster.membership_store.get("v").unwrap().tree.head.map(|head| head.id.to_string())
}

async fn add_back(cluster: &Cluster, number: usize) {
    let request = pb::AddReplicaRequest { volume: "v".to_owned(), replica: Some(cluster.member(number)) };
    // The replica may already have rejoined the in-sync set.
    let _ = cluster.nodes[0].engines().add_replica(request).await;
}

/// Waits until the volume is open and all replicas are back in sync.
async fn heal(cluster: &Cluster) {
    let settled =
        |e: &pb::Engine| e.state() == pb::State::Running && (0..NODES).all(|number| mode(e, number) != pb::Mode::Lost);
    let engine = cluster.nodes[0].wait_engine("open, nobody lost", settled).await;
    for number in (0..NODES).filter(|number| mode(&engine, *number) == pb::Mode::Out) {
        cluster.nodes[number].wait_replica("exported", |r| r.state() == pb::State::Running).await;
        add_back(cluster, number).await;
    }
    cluster.nodes[0].wait_engine("healthy", is_healthy).await;
}

/// Returns the data of the lvol that a replica exports.
async fn data_of(cluster: &Cluster, number: usize) -> Vec<u8> {
    let node = &cluster.nodes[number];
    let subsystems = node.rpc("nvmf_get_subsystems", Value::Null).await;
    let nqn = replica_nqn(&replica(number));
    let found = subsystems.as_array().unwrap().iter().find(|entry| entry["nqn"] == nqn).unwrap();
    let uuid = found["namespaces"].as_array().unwrap().iter().find(|ns| ns["nsid"] == 1).unwrap()["bdev_name"].clone();
    let lvols = node.rpc("bdev_lvol_get_lvols", Value::Null).await;
    let lvol = lvols.as_array().unwrap().iter().find(|entry| entry["uuid"] == uuid).unwrap()["name"].clone();
    node.lvol(lvol.as_str().unwrap())
}

async fn assert_equal(cluster: &Cluster) {
    let first = data_of(cluster, 0).await;
    assert!(first.iter().any(|byte| *byte != 0), "nothing was written");
    for number in 1..NODES {
        assert!(data_of(cluster, number).await == first, "replica {number} differs");
    }
}

/// Counts the head lvols on a node.
async fn heads_on(cluster: &Cluster, number: usize) -> usize {
    let lvols = cluster.nodes[number].rpc("bdev_lvol_get_lvols", Value::Null).await;
    let own = |name: &str| name == replica(number) || name.contains("-head-");
    lvols.as_array().unwrap().iter().filter(|lvol| own(lvol["name"].as_str().unwrap())).count()
}

async fn wait_for_one_head(cluster: &Cluster, number: usize) {
    let end = tokio::time::Instant::now() + Duration::from_secs(60);
    while heads_on(cluster, number).await != 1 {
        assert!(tokio::time::Instant::now() < end, "replica {number} keeps heads that nothing can want");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Waits until a replica has freed all clusters of its head, which must equal `snapshot`, its parent.
async fn wait_for_empty_head(cluster: &Cluster, number: usize, snapshot: Uuid) {
    let node = &cluster.nodes[number];
    // A replica deduplicates its lvols only if the volume's description has snapshots.
    let mut description = VolumeDescription::default();
    description.snapshots.insert(snapshot.to_string(), SnapshotDescription::default());
    let request = pb::SetReplicaDescriptionRequest { name: replica(number), description: description.to_json() };
    node.replicas().set_replica_description(request).await.unwrap();
    let end = tokio::time::Instant::now() + Duration::from_secs(60);
    loop {
        let lvols = node.rpc("bdev_lvol_get_lvols", Value::Null).await;
        let head = lvols.as_array().unwrap().iter().find(|lvol| lvol["name"].as_str().unwrap().contains("-head-"));
        if head.unwrap()["num_allocated_clusters"] == 0 {
            return;
        }
        assert!(tokio::time::Instant::now() < end, "the head keeps clusters that equal its parent's: {lvols:#}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn delete(cluster: &Cluster, snapshot: Uuid) {
    let end = tokio::time::Instant::now() + Duration::from_secs(60);
    loop {
        let request = pb::DeleteSnapshotRequest { volume: "v".to_owned(), snapshot: snapshot.to_string() };
        let left = cluster.nodes[0].engines().delete_snapshot(request).await.unwrap().into_inner().left;
        if left.is_empty() {
            return;
        }
        assert!(tokio::time::Instant::now() < end, "the snapshot cannot be deleted: {left:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs ADDAX_BIN_DIR"]
async fn rule_19_revert_is_atomic_across_crashes_and_a_missing_replica_gets_a_delta_rebuild() {
    let load = built("addax-perf");
    let _turn = TURN.lock().await;
    start_log();
    let cluster = Cluster::start(engine()).await;
    assert!(is_healthy(&cluster.open(0).await));
    change(&cluster, &load).await;
    let (taken, holders) = snapshot(&cluster).await;
    copy_log(&cluster, "log", "log-then");
    change(&cluster, &load).await;

    // A revert is rejected while hosts are allowed, because their caches would be stale.
    let refused = revert(&cluster, taken, &holders, Uuid::new_v4()).await.unwrap_err();
    assert!(refused.code() == Code::FailedPrecondition && refused.message().contains(HOST), "{refused:?}");
    allow(&cluster, &[]).await;
    let refused = revert(&cluster, Uuid::new_v4(), &holders, Uuid::new_v4()).await.unwrap_err();
    assert!(refused.code() == Code::FailedPrecondition && refused.message().contains("does not have"), "{refused:?}");
    allow(&cluster, &[HOST]).await;
    cluster.run_load(&load, "log", &CHECK).await;

    // Without failures, the volume matches the snapshot.
    let epoch = cluster.membership_store.get("v").unwrap().epoch.0;
    allow(&cluster, &[]).await;
    let name = Uuid::new_v4();
    let version = revert(&cluster, taken, &holders, name).await.unwrap();
    assert_eq!(revert(&cluster, taken, &holders, name).await.unwrap(), version, "asked again, the record is read");
    let open_again = |e: &pb::Engine| e.epoch > epoch && e.state() == pb::State::Running;
    cluster.nodes[0].wait_engine("open again", open_again).await;
    allow(&cluster, &[HOST]).await;
    cluster.run_load(&load, "log-then", &CHECK).await;
    copy_log(&cluster, "log-then", "log");
    for number in 0..NODES {
        wait_for_one_head(&cluster, number).await;
    }

    // A replica misses the revert. Its rebuild skips the 48 MiB that were never written.
    change(&cluster, &load).await;
    heal(&cluster).await;
    let request = pb::RemoveReplicaRequest { volume: "v".to_owned(), replica: replica(2) };
    cluster.nodes[0].engines().remove_replica(request).await.unwrap();
    let epoch = cluster.membership_store.get("v").unwrap().epoch.0;
    allow(&cluster, &[]).await;
    revert(&cluster, taken, &holders, Uuid::new_v4()).await.unwrap();
    let open_again = |e: &pb::Engine| e.epoch > epoch && e.state() == pb::State::Running;
    cluster.nodes[0].wait_engine("open again", open_again).await;
    add_back(&cluster, 2).await;
    cluster.nodes[0].wait_engine("healthy", is_healthy).await;
    let healed = cluster.nodes[0].wait_mirror("running", |_| true).await["healed"].take();
    assert!(healed["skipped_blocks"].as_u64().unwrap() * 4096 >= SIZE - (16 << 20), "{healed}");
    assert!(healed["copied_blocks"].as_u64().unwrap() > 0, "{healed}");
    wait_for_empty_head(&cluster, 2, taken).await;
    allow(&cluster, &[HOST]).await;
    copy_log(&cluster, "log-then", "log");
    cluster.run_load(&load, "log", &CHECK).await;

    // The engine or a replica crashes at some step. The volume is either reverted or not, as the record shows.
    let mut outcomes = [0, 0];
    for (victim, after) in [(0, 0), (0, 5), (0, 20), (0, 60), (1, 0), (1, 10), (1, 40)] {
        change(&cluster, &load).await;
        heal(&cluster).await;
        let epoch = cluster.membership_store.get("v").unwrap().epoch.0;
        allow(&cluster, &[]).await;
        let name = Uuid::new_v4();
        let (_, ()) = tokio::join!(revert(&cluster, taken, &holders, name), async {
            tokio::time::sleep(Duration::from_millis(after)).await;
            cluster.nodes[victim].kill_data_plane();
        });
        if victim == 0 {
            let open_again = |e: &pb::Engine| e.epoch > epoch && e.state() == pb::State::Running;
            cluster.nodes[0].wait_engine("open again", open_again).await;
        }
        heal(&cluster).await;
        let reverted = head(&cluster) == Some(name.to_string());
        outcomes[usize::from(reverted)] += 1;
        if reverted {
            copy_log(&cluster, "log-then", "log");
        }
        allow(&cluster, &[HOST]).await;
        cluster.run_load(&load, "log", &CHECK).await;
    }
    println!("reverts with deaths: {} as before, {} reverted", outcomes[0], outcomes[1]);

    // Deleting the snapshot does not change the volume's contents.
    change(&cluster, &load).await;
    delete(&cluster, taken).await;
    for number in 0..NODES {
        wait_for_one_head(&cluster, number).await;
    }
    cluster.run_load(&load, "log", &CHECK).await;
    heal(&cluster).await;
    cluster.nodes[0].wait_mirror("equal", |mirror| mirror["inherited_regions"] == 0).await;
    cluster.close(0).await;
    assert_equal(&cluster).await;
    cluster.finish().await;
}
