//! The fallback snapshot of a rebuild target (rule 37).

use super::*;

const NAME: &str = "v-r-1";

fn activation(epoch: u64, lineage: &str, member: Option<bool>) -> Promotion {
    let head = member.map(|member| DesiredHead { head: String::new(), of: String::new(), member });
    Promotion { head, lineage: lineage.to_owned(), ..promotion(epoch, "e") }
}

fn write_superblock(node: &Node, state: ReplicaState, sequence: u64) {
    let checkpoint = mirror_core::Checkpoint { epoch: Epoch(3), sequence };
    let bytes = Superblock { state, checkpoint, ..superblock(NAME, 1, "l") }.encode().unwrap();
    let area = node.with_store(|store| store.lvols["v-r-1-meta"].uuid.clone());
    node.plane.state.lock().unwrap().metas.insert(area, bytes);
}

fn snapshots(node: &Node) -> Vec<String> {
    node.lvols().into_iter().filter(|name| name.contains("-snap-")).collect()
}

/// Returns a node whose stale replica is being rebuilt. Without `has_snapshot`, its lvstore rejects snapshots.
async fn rebuilding(has_snapshot: bool) -> Node {
    let node = node().await;
    node.replicas.start(request(true)).await.unwrap();
    node.replicas.promote(NAME, activation(3, "l", Some(true))).await.unwrap();
    write_superblock(&node, ReplicaState::Member, 1);
    node.with_store(|store| store.lvols.get_mut(NAME).unwrap().clusters = 60);
    if !has_snapshot {
        let refusal = (-32602, "No space left on device".to_owned());
        node.plane.state.lock().unwrap().failing.insert("bdev_lvol_snapshot".to_owned(), refusal);
    }
    node.replicas.promote(NAME, activation(3, "l", Some(false))).await.unwrap();
    write_superblock(&node, ReplicaState::Rebuilding, 2);
    node
}

/// Performs the steps of a forced open that precede the new record.
async fn choose(node: &Node, epoch: u64, lineage: &str) -> pb::FallbackState {
    node.replicas.promote(NAME, activation(epoch, lineage, None)).await.unwrap();
    let request =
        pb::PrepareFallbackRequest { name: NAME.to_owned(), epoch, engine_incarnation: "e".to_owned(), restore: true };
    node.replicas.prepare_fallback(request).await.unwrap().state()
}

#[tokio::test]
async fn the_snapshot_is_hidden_and_stays_until_a_rebuild_completes() {
    let node = rebuilding(true).await;
    let taken = snapshots(&node);
    assert_eq!(taken.len(), 1);
    assert!(node.replicas.snapshots(NAME).await.unwrap().is_empty());
    node.replicas.promote(NAME, activation(4, "l", Some(false))).await.unwrap();
    node.replicas.delete_snapshot(NAME, Uuid::new_v4()).await.unwrap();
    assert_eq!(choose(&node, 5, "uncommitted").await, pb::FallbackState::Kept);
    node.replicas.promote(NAME, activation(6, "l", Some(true))).await.unwrap();
    assert_eq!(snapshots(&node), taken);
    write_superblock(&node, ReplicaState::Member, 3);
    node.plane.wait_until("released", |_| snapshots(&node).is_empty()).await;
    assert_eq!(node.lvols(), [NAME, "v-r-1-meta"]);
}

#[tokio::test]
async fn a_snapshot_that_a_failed_lvstore_lacks_is_still_hidden_when_a_load_recovers_it() {
    let node = rebuilding(true).await;
    let taken = snapshots(&node).remove(0);
    let failure = (-5, "Input/output error".to_owned());
    node.plane.state.lock().unwrap().failing.insert("addax_mirror_read_metadata".to_owned(), failure);
    let lvol = node.with_store(|store| store.lvols.remove(&taken).unwrap());
    node.replicas.delete_snapshot(NAME, taken.rsplit('-').next().unwrap().parse().unwrap()).await.unwrap();
    node.with_store(|store| store.lvols.insert(taken, lvol));
    assert!(node.replicas.snapshots(NAME).await.unwrap().is_empty());
}

#[tokio::test]
async fn a_forced_open_replaces_the_head_and_ends_the_old_rebuild() {
    let node = rebuilding(true).await;
    let restored = snapshots(&node)[0].replace("-snap-", "-head-");
    assert_eq!(choose(&node, 4, "forced").await, pb::FallbackState::Kept);
    assert!(node.replicas.head_bdev(NAME).await.is_err());
    for epoch in [5, 6] {
        assert_eq!(node.replicas.promote(NAME, activation(epoch, "forced", Some(true))).await.unwrap().head, "");
        assert_eq!(node.lvols(), [restored.as_str(), "v-r-1-meta"]);
    }
    let resumed = node.replicas.promote(NAME, activation(7, "l", Some(false))).await;
    assert!(matches!(resumed, Err(AgentError::Forbidden(_))), "{resumed:?}");
}

#[tokio::test]
async fn a_dropped_snapshot_leaves_the_replica_inconsistent() {
    let node = rebuilding(true).await;
    let taken = snapshots(&node).remove(0);
    assert!(node.with_store(|store| store.lvols.remove(&taken).unwrap().is_droppable));
    assert_eq!(choose(&node, 4, "forced").await, pb::FallbackState::Lost);
    assert!(node.hub.replica(NAME).unwrap().inconsistent);
}

#[tokio::test]
async fn a_snapshot_that_a_forced_open_has_chosen_is_guaranteed_until_the_rebuild_resumes() {
    let node = rebuilding(true).await;
    let taken = snapshots(&node).remove(0);
    assert_eq!(choose(&node, 4, "forced").await, pb::FallbackState::Kept);
    assert!(!node.with_store(|store| store.lvols[&taken].is_droppable));
    node.replicas.promote(NAME, activation(5, "l", Some(false))).await.unwrap();
    assert!(node.with_store(|store| store.lvols[&taken].is_droppable));
}

#[tokio::test]
async fn a_head_without_a_snapshot_keeps_its_contents_until_the_first_write_unmap_or_failed_command() {
    for counts in [[1, 0, 0], [0, 1, 0], [0, 0, 1]] {
        let node = rebuilding(false).await;
        assert_eq!(choose(&node, 4, "forced").await, pb::FallbackState::Kept);
        assert!(!node.hub.replica(NAME).unwrap().inconsistent);
        // The forced open is not committed, and the rebuild resumes.
        node.replicas.promote(NAME, activation(5, "l", Some(false))).await.unwrap();
        node.plane.state.lock().unwrap().io_counts = counts;
        assert_eq!(choose(&node, 6, "forced").await, pb::FallbackState::Lost);
    }
}

#[tokio::test]
async fn a_forced_open_returns_an_unchanged_head_to_its_id_before_a_missed_revert() {
    let node = rebuilding(false).await;
    let head = Some(DesiredHead { head: Uuid::new_v4().to_string(), of: Uuid::new_v4().to_string(), member: false });
    assert_ne!(node.replicas.promote(NAME, Promotion { head, ..activation(4, "l", None) }).await.unwrap().head, "");
    assert_eq!(choose(&node, 5, "forced").await, pb::FallbackState::Kept);
    assert_eq!(node.replicas.promote(NAME, activation(6, "forced", Some(true))).await.unwrap().head, "");
    assert_eq!(node.lvols(), [NAME, "v-r-1-meta"]);
}

#[tokio::test]
async fn a_changed_head_stays_inconsistent_until_a_forced_open_is_committed() {
    let node = rebuilding(false).await;
    node.plane.state.lock().unwrap().io_counts = [1, 0, 0];
    assert_eq!(choose(&node, 4, "rejected").await, pb::FallbackState::Lost);
    let head = Some(DesiredHead { head: Uuid::new_v4().to_string(), of: Uuid::new_v4().to_string(), member: false });
    assert_ne!(node.replicas.promote(NAME, Promotion { head, ..activation(5, "l", None) }).await.unwrap().head, "");
    assert_eq!(choose(&node, 6, "forced").await, pb::FallbackState::Lost);
    let replica = node.replicas.promote(NAME, activation(7, "forced", Some(true))).await.unwrap();
    assert!(replica.head.is_empty() && !replica.inconsistent, "{replica:?}");
    assert_eq!(node.lvols(), [NAME, "v-r-1-meta"]);
}
