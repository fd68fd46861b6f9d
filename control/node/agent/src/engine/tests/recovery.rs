//! Recovery on fake data planes: which calls are made, in which order, and which requests are rejected.
use addax_api::recovery::RecoveryOutcome;
use mirror_core::format::{ReplicaState, Superblock};
use mirror_core::{Config, ConfigNumber, EngineIncarnation, Epoch, Lineage, ReplicaId, VolumeId};

use super::*;
use crate::membership_store::MembershipStore;

fn ids(names: &[&str]) -> std::collections::BTreeSet<ReplicaId> {
    names.iter().map(|name| ReplicaId::new(name).unwrap()).collect()
}

/// Returns the superblock of a replica that was fenced at epoch 1 by an engine of lineage `l`.
pub(super) fn superblock(replica: &str, number: u64, in_sync: &[&str], state: ReplicaState) -> Superblock {
    Superblock {
        volume: VolumeId::new("v").unwrap(),
        replica: ReplicaId::new(replica).unwrap(),
        record: Config {
            lineage: Lineage::new("l").unwrap(),
            epoch: Epoch(1),
            engine_incarnation: EngineIncarnation::new("e").unwrap(),
            config_number: ConfigNumber(number),
            in_sync: ids(in_sync),
            rebuilding: std::collections::BTreeSet::new(),
            min_in_sync: 1,
            size_blocks: SIZE / 4096,
            clean: state == ReplicaState::ClosedClean,
            tree: Default::default(),
            checkpoints: Default::default(),
        },
        block_size: 4096,
        region_blocks: 256,
        state,
        instance: String::new(),
        checkpoint: Default::default(),
        unrecorded: 0,
        sequence: 1,
    }
}

impl Cluster {
    /// Opened once and closed, so that every replica holds data.
    async fn used(nodes: u8) -> Self {
        let cluster = cluster(nodes).await;
        cluster.open(0).await;
        cluster.nodes[0].services.engines.stop("v").await.unwrap();
        cluster
    }

    fn remember(&self, superblock: &Superblock) {
        for node in &self.nodes {
            let mut state = node.plane.state.lock().unwrap();
            state.metas.insert(superblock.replica.as_str().to_owned(), superblock.encode().unwrap());
        }
    }

    fn recovery(&self, id: &str, action: pb::RecoverAction) -> pb::RecoverVolumeRequest {
        pb::RecoverVolumeRequest {
            volume: "v".to_owned(),
            id: id.to_owned(),
            action: action.into(),
            replicas: self.request().replicas,
            requested_by: "test".to_owned(),
            generation: 3,
            ..pb::RecoverVolumeRequest::default()
        }
    }

    fn force(&self, id: &str, replica: &str) -> pb::RecoverVolumeRequest {
        pb::RecoverVolumeRequest { replica: replica.to_owned(), ..self.recovery(id, pb::RecoverAction::ForceOpen) }
    }

    fn without(&self, id: &str, lost: &[&str]) -> pb::RecoverVolumeRequest {
        let lost = lost.iter().map(|name| (*name).to_owned()).collect();
        pb::RecoverVolumeRequest { lost, ..self.recovery(id, pb::RecoverAction::Recover) }
    }

    /// The restored record lists three replicas as in sync. Only the rebuild target `v-r-2` knows that the lost `v-r-0`
    /// has continued alone.
    async fn held_without_source() -> Self {
        let cluster = Self::used(3).await;
        let mut target = superblock("v-r-2", 7, &NAMES[..1], ReplicaState::Rebuilding);
        target.record.rebuilding = ids(&["v-r-2"]);
        cluster.remember(&target);
        cluster.remember(&superblock("v-r-1", 1, &NAMES, ReplicaState::Member));
        cluster.membership_store.set_held("v", true);
        cluster.nodes[0].kill_plane();
        cluster
    }

    async fn ask(&self, node: usize, request: pb::RecoverVolumeRequest) -> Result<String, AgentError> {
        self.nodes[node].services.engines.recover(request).await.map(|answer| answer.message)
    }

    fn promoted(&self, node: usize) -> u64 {
        self.nodes[node].services.hub.replica(NAMES[node]).unwrap().activated_epoch
    }
}

#[tokio::test]
async fn rule_30_a_forced_open_changes_the_generation_and_is_not_repeated_without_its_history() {
    let cluster = Cluster::used(2).await;
    let mut old = cluster.membership_store.get("v").unwrap();
    old.in_sync = ids(&["v-r-0"]);
    old.config_number = ConfigNumber(4);
    cluster.membership_store.put("v", old);
    cluster.remember(&superblock("v-r-1", 2, &NAMES[..2], ReplicaState::Member));
    cluster.nodes[0].kill_plane();
    cluster.ask(1, cluster.force("f1", "v-r-1")).await.unwrap();
    let record = cluster.membership_store.get("v").unwrap();
    let stored = cluster.nodes[1].services.hub.replica(NAMES[1]).unwrap().facts;
    let facts = crate::engine::facts::merge(&cluster.membership_store, "v", &record, &[stored]).await.unwrap();
    assert!(facts.sealed && facts.generation > 0);
    assert!(facts.check_forced_open("f1").is_err() && facts.check_forced_open("f2").is_ok());
}

#[tokio::test]
async fn forced_open_fences_the_stale_replica_and_quarantines_the_lost_ones() {
    let cluster = Cluster::used(3).await;
    let mut old = cluster.membership_store.get("v").unwrap();
    old.in_sync = ids(&["v-r-0", "v-r-1"]);
    old.config_number = ConfigNumber(4);
    cluster.membership_store.put("v", old.clone());
    cluster.remember(&superblock("v-r-2", 2, &NAMES, ReplicaState::Member));
    cluster.nodes[0].kill_plane();
    cluster.nodes[1].kill_plane();
    let message = cluster.ask(2, cluster.force("f1", "v-r-2")).await.unwrap();
    assert!(message.contains("recovered from replica v-r-2") && message.contains("configuration 2"), "{message}");
    let record = cluster.membership_store.get("v").unwrap();
    assert_eq!((record.in_sync.clone(), record.config_number), (ids(&["v-r-2"]), ConfigNumber(5)));
    assert!(record.lineage != old.lineage && record.epoch > old.epoch && !record.clean);
    assert_eq!(cluster.promoted(2), record.epoch.0, "fenced at the epoch of the record");
    let history = cluster.membership_store.read_history("v").await.unwrap();
    let account = &history.accounts[0];
    assert_eq!(
        (account.id.as_str(), account.outcome, account.requested_by.as_str()),
        ("f1", RecoveryOutcome::Done, "test")
    );
    assert_eq!(account.from.as_ref().unwrap().in_sync, ["v-r-0", "v-r-1"]);
    assert_eq!(account.to.as_ref().unwrap().in_sync, ["v-r-2"]);
    let aside: Vec<&str> = history.quarantined.iter().map(|aside| aside.replica.as_str()).collect();
    assert_eq!(aside, ["v-r-0", "v-r-1"]);
    assert!(cluster.nodes[2].plane.state.lock().unwrap().controllers.is_empty(), "a connection is left");
    // A repeated request is not executed again.
    assert_eq!(cluster.ask(2, cluster.force("f1", "v-r-2")).await.unwrap(), message);
    assert_eq!(cluster.membership_store.get("v").unwrap(), record);
    let only = pb::StartEngineRequest { replicas: vec![cluster.nodes[2].member("v-r-2")], ..cluster.request() };
    cluster.nodes[2].services.engines.start(only).await.unwrap();
    assert_eq!(modes(&cluster.nodes[2].running().await), [("v-r-2", pb::Mode::InSync)]);
}

#[tokio::test]
async fn forced_open_quarantines_a_replica_that_its_node_does_not_list() {
    let cluster = Cluster::used(2).await;
    let old = Config { in_sync: ids(&["v-r-2"]), ..cluster.membership_store.get("v").unwrap() };
    cluster.membership_store.put("v", old);
    let replicas = vec![cluster.nodes[1].member("v-r-1"), cluster.nodes[0].member("v-r-2")];
    cluster.ask(1, pb::RecoverVolumeRequest { replicas, ..cluster.force("f1", "v-r-1") }).await.unwrap();
    let history = cluster.membership_store.read_history("v").await.unwrap();
    assert!(history.quarantined.iter().any(|entry| entry.replica == "v-r-2"));
}

#[tokio::test]
async fn rule_21_a_forced_open_keeps_the_changes_that_a_restored_record_lacks() {
    let cluster = Cluster::used(2).await;
    let old = Config { min_in_sync: 2, ..cluster.membership_store.get("v").unwrap() };
    let mut newer = superblock("v-r-1", 9, &NAMES[..2], ReplicaState::ClosedClean);
    newer.record.size_blocks *= 2;
    newer.record.tree.version = old.tree.version.next();
    cluster.membership_store.put("v", old);
    cluster.remember(&newer);
    cluster.nodes[0].kill_plane();
    cluster.ask(1, cluster.force("f1", "v-r-1")).await.unwrap();
    let record = cluster.membership_store.get("v").unwrap();
    assert_eq!((record.size_blocks, record.tree), (newer.record.size_blocks, newer.record.tree));
}

/// Rule 16, strict mode: `v-r-0` and an engine that did not close are unreachable. That engine can serve reads until
/// the lease that `v-r-1` confirmed expires, so the record that recovers the volume from `v-r-1` is not committed
/// before then.
#[tokio::test]
async fn rule_16_a_forced_record_stands_only_when_the_lease_of_an_old_engine_is_over() {
    let cluster = Cluster::used(2).await;
    let old = Config { min_in_sync: 2, clean: false, ..cluster.membership_store.get("v").unwrap() };
    cluster.membership_store.put("v", old.clone());
    cluster.nodes[0].kill_plane();
    let began = std::time::Instant::now();
    let engines = cluster.nodes[1].services.engines.clone();
    let asked = {
        let request = cluster.force("f1", "v-r-1");
        tokio::spawn(async move { engines.recover(request).await })
    };
    while cluster.promoted(1) <= old.epoch.0 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    let during = cluster.membership_store.get("v").unwrap();
    assert_eq!((during.in_sync, during.lineage), (old.in_sync, old.lineage), "fenced, but not in place yet");
    asked.await.unwrap().unwrap();
    let lease = mirror_core::Options::default().lease_ns;
    assert!(began.elapsed() > Duration::from_nanos(lease), "after {:?}", began.elapsed());
    assert_eq!(cluster.membership_store.get("v").unwrap().in_sync, ids(&["v-r-1"]));
}

#[tokio::test]
async fn rejected_forced_open_changes_nothing() {
    let cluster = Cluster::used(3).await;
    let mut record = cluster.membership_store.get("v").unwrap();
    record.in_sync = ids(&["v-r-0"]);
    cluster.membership_store.put("v", record.clone());
    let mut refuse = Vec::new();
    // An in-sync replica is reachable from another node.
    refuse.push((cluster.force("a", "v-r-2"), "replica v-r-0 is in sync and can be reached: no force is needed"));
    let late = pb::RecoverVolumeRequest { not_after_unix_ms: 1000, ..cluster.force("b", "v-r-2") };
    refuse.push((late, "the request expired at"));
    for (request, why) in refuse {
        let error = cluster.ask(2, request).await.unwrap_err();
        assert!(matches!(error, AgentError::Forbidden(_)) && error.to_string().contains(why), "{error}");
    }
    cluster.nodes[0].kill_plane();
    let mut unauthenticated = cluster.force("c", "v-r-9");
    assert!(cluster.ask(2, unauthenticated.clone()).await.unwrap_err().to_string().contains("v-r-0, v-r-1, v-r-2"));
    unauthenticated.lost = vec!["v-r-9".to_owned()];
    assert!(matches!(cluster.ask(2, unauthenticated).await, Err(AgentError::Invalid { field: "lost", .. })));
    assert_eq!(cluster.membership_store.get("v").unwrap(), record, "a refusal changed the record");
    // An incomplete rebuild is detected only once the superblock is read.
    cluster.remember(&superblock("v-r-2", 1, &NAMES[..2], ReplicaState::Rebuilding));
    let mixed = cluster.ask(2, cluster.force("d", "v-r-2")).await.unwrap_err();
    assert!(mixed.to_string().contains("holds a mixture"), "{mixed}");
    assert_eq!(cluster.membership_store.get("v").unwrap().in_sync, record.in_sync);
    // The node that receives the request runs an engine.
    cluster.nodes[1].services.engines.start(cluster.request()).await.unwrap();
    let busy = cluster.ask(1, cluster.force("e", "v-r-2")).await.unwrap_err();
    assert!(busy.to_string().contains("detach the volume first"), "{busy}");
}

#[tokio::test]
async fn rule_37_a_forced_open_without_a_record_is_decided_from_the_superblocks() {
    let cluster = Cluster::used(3).await;
    cluster.membership_store.lose("v");
    cluster.remember(&superblock("v-r-0", 4, &NAMES[..1], ReplicaState::Member));
    cluster.remember(&superblock("v-r-1", 2, &NAMES, ReplicaState::Member));
    cluster.remember(&superblock("v-r-2", 4, &NAMES[..1], ReplicaState::Rebuilding));
    let needless = cluster.ask(2, cluster.force("a", "v-r-1")).await.unwrap_err().to_string();
    assert!(needless.contains("replica v-r-0 is in sync") && needless.contains("volume recover v"), "{needless}");
    cluster.nodes[0].kill_plane();
    let mixed = cluster.ask(2, cluster.force("b", "v-r-2")).await.unwrap_err();
    assert!(mixed.to_string().contains("holds a mixture"), "{mixed}");
    assert_eq!(cluster.membership_store.get("v"), None);
    cluster.ask(2, cluster.force("c", "v-r-1")).await.unwrap();
    let record = cluster.membership_store.get("v").unwrap();
    assert_eq!((record.in_sync, record.config_number.0, record.size_blocks), (ids(&["v-r-1"]), 5, SIZE / 4096));
    assert_eq!(cluster.membership_store.read_history("v").await.unwrap().quarantined.len(), 2);
}

#[tokio::test]
async fn a_record_that_is_gone_is_rebuilt_from_what_all_replicas_know() {
    let cluster = Cluster::used(3).await;
    cluster.membership_store.lose("v");
    cluster.remember(&superblock("v-r-0", 4, &NAMES[..2], ReplicaState::ClosedClean));
    cluster.remember(&superblock("v-r-1", 4, &NAMES[..2], ReplicaState::ClosedClean));
    // The third replica has no superblock, so it counts as unread.
    let unread = cluster.ask(0, cluster.recovery("r1", pb::RecoverAction::Recover)).await.unwrap_err();
    assert!(unread.to_string().contains("v-r-2: it has no superblock"), "{unread}");
    assert_eq!(cluster.membership_store.get("v"), None);
    cluster.remember(&superblock("v-r-2", 2, &NAMES, ReplicaState::Member));
    let message = cluster.ask(0, cluster.recovery("r2", pb::RecoverAction::Recover)).await.unwrap();
    assert!(message.contains("in sync: v-r-0, v-r-1; configuration 5"), "{message}");
    let record = cluster.membership_store.get("v").unwrap();
    assert_eq!((record.in_sync.clone(), record.config_number.0, record.clean), (ids(&NAMES[..2]), 5, false));
    for node in 0..3 {
        assert_eq!(cluster.promoted(node), record.epoch.0, "all were fenced before they were read");
    }
    let engine = cluster.open(1).await;
    assert_eq!(engine.epoch, record.epoch.0 + 1);
}

#[tokio::test]
async fn unavailable_replica_blocks_recovery_unless_declared_lost() {
    let cluster = Cluster::used(3).await;
    cluster.membership_store.lose("v");
    cluster.remember(&superblock("v-r-0", 4, &NAMES[..2], ReplicaState::Member));
    cluster.remember(&superblock("v-r-2", 2, &NAMES, ReplicaState::Member));
    cluster.nodes[1].kill_plane();
    let request = cluster.recovery("r1", pb::RecoverAction::Recover);
    let before = cluster.promoted(0);
    let unread = cluster.ask(0, request.clone()).await.unwrap_err();
    assert!(unread.to_string().contains("v-r-1: it cannot be reached"), "{unread}");
    assert_eq!(cluster.promoted(0), before, "nothing is fenced for nothing");
    let lost = pb::RecoverVolumeRequest { lost: vec!["v-r-1".to_owned()], id: "r2".to_owned(), ..request };
    cluster.ask(0, lost).await.unwrap();
    assert_eq!(in_sync(&cluster.membership_store), ["v-r-0"]);
    assert_eq!(cluster.membership_store.read_history("v").await.unwrap().quarantined[0].replica, "v-r-1");
}

#[tokio::test]
async fn rule_33_lost_replicas_leave_a_current_record_so_that_a_minority_opens() {
    for is_used in [true, false] {
        let cluster = if is_used { Cluster::used(3).await } else { cluster(3).await };
        let before = cluster.membership_store.get("v").unwrap();
        cluster.remember(&superblock("v-r-0", 1, &NAMES, ReplicaState::Member));
        cluster.nodes[1].kill_plane();
        cluster.nodes[2].kill_plane();
        let lost = NAMES[1..].iter().map(|name| (*name).to_owned()).collect();
        let request = pb::RecoverVolumeRequest { lost, ..cluster.recovery("r1", pb::RecoverAction::Recover) };
        cluster.ask(0, request).await.unwrap();
        let record = cluster.membership_store.get("v").unwrap();
        assert!(record.in_sync == ids(&["v-r-0"]) && record.lineage != before.lineage, "{record:?}");
        assert_eq!(cluster.membership_store.read_history("v").await.unwrap().quarantined.len(), 2);
    }
}

#[tokio::test]
async fn an_old_record_is_replaced_and_a_right_one_stays() {
    let cluster = Cluster::used(3).await;
    let right = cluster.membership_store.get("v").unwrap();
    for name in NAMES {
        cluster.remember(&superblock(name, 1, &NAMES, ReplicaState::ClosedClean));
    }
    let message = cluster.ask(0, cluster.recovery("r1", pb::RecoverAction::Recover)).await.unwrap();
    assert!(message.contains("the membership record is current"), "{message}");
    let kept = cluster.membership_store.get("v").unwrap();
    assert_eq!(
        (kept.lineage.clone(), kept.config_number, kept.in_sync.clone()),
        (right.lineage, right.config_number, right.in_sync)
    );
    assert!(kept.epoch > right.epoch && kept.clean, "{kept:?}");
    // Two replicas have a newer record, which the membership store has lost.
    for name in &NAMES[..2] {
        cluster.remember(&superblock(name, 7, &NAMES[..2], ReplicaState::Member));
    }
    cluster.ask(0, cluster.recovery("r2", pb::RecoverAction::Recover)).await.unwrap();
    let rebuilt = cluster.membership_store.get("v").unwrap();
    assert_eq!((rebuilt.in_sync.clone(), rebuilt.config_number.0), (ids(&NAMES[..2]), 8));
    assert!(rebuilt.lineage != kept.lineage && !rebuilt.clean);
    // Nothing has been written since, so all superblocks are older than the record.
    let message = cluster.ask(0, cluster.recovery("r3", pb::RecoverAction::Recover)).await.unwrap();
    assert!(message.contains("no replica that was read contradicts it"), "{message}");
    assert_eq!(cluster.membership_store.get("v").unwrap().in_sync, rebuilt.in_sync);
}

#[tokio::test]
async fn rule_37_a_hold_ends_in_a_faulted_volume_if_all_in_sync_replicas_are_lost() {
    for has_record in [true, false] {
        let cluster = Cluster::held_without_source().await;
        if !has_record {
            cluster.membership_store.lose("v");
        }
        let message = cluster.ask(1, cluster.without("r1", &NAMES[..1])).await.unwrap();
        assert!(message.contains("`addax volume force-open v "), "{message}");
        let record = cluster.membership_store.get("v").unwrap();
        assert_eq!((record.lineage.as_str(), record.config_number.0), ("l", 7));
        assert_eq!((record.in_sync, record.rebuilding), (ids(&["v-r-0"]), ids(&["v-r-2"])));
    }
}

#[tokio::test]
async fn rule_37_a_forced_open_on_hold_is_decided_from_the_newest_superblock() {
    let cluster = Cluster::held_without_source().await;
    let mixed = cluster.ask(1, cluster.force("f1", "v-r-2")).await.unwrap_err();
    assert!(mixed.to_string().contains("holds a mixture"), "{mixed}");
    cluster.ask(1, cluster.force("f2", "v-r-1")).await.unwrap();
    let record = cluster.membership_store.get("v").unwrap();
    assert_eq!((record.in_sync, record.config_number.0), (ids(&["v-r-1"]), 8));
}

#[tokio::test]
async fn rule_21_a_forced_open_on_hold_does_not_bypass_a_replica_that_has_joined_since_the_backup() {
    let cluster = Cluster::held_without_source().await;
    let old = Config { in_sync: ids(&["v-r-0"]), ..cluster.membership_store.get("v").unwrap() };
    cluster.membership_store.put("v", old);
    cluster.remember(&superblock("v-r-2", 8, &["v-r-0", "v-r-2"], ReplicaState::Member));
    let rejected = cluster.ask(1, cluster.force("f1", "v-r-1")).await.unwrap_err();
    assert!(rejected.to_string().contains("`addax volume recover v --lost v-r-0`"), "{rejected}");
    cluster.ask(1, cluster.without("r1", &NAMES[..1])).await.unwrap();
    assert_eq!(in_sync(&cluster.membership_store), ["v-r-2"]);
}

#[tokio::test]
async fn rule_37_the_recovery_of_a_deleted_volume_recommends_its_removal() {
    let cluster = Cluster::used(1).await;
    let old = Config { in_sync: ids(&["v-r-2"]), ..cluster.membership_store.get("v").unwrap() };
    cluster.membership_store.put("v", old);
    let request = |id: &str, lost: &[&str]| pb::RecoverVolumeRequest {
        replicas: vec![cluster.nodes[0].member("v-r-2")],
        ..cluster.without(id, lost)
    };
    let rejected = cluster.ask(0, request("r1", &[])).await.unwrap_err().to_string();
    let accepted = cluster.ask(0, request("r2", &["v-r-2"])).await.unwrap();
    for message in [rejected, accepted] {
        assert!(message.contains("`addax volume rm v`"), "{message}");
    }
}

#[tokio::test]
async fn rule_37_a_running_replica_that_cannot_be_read_does_not_prevent_a_forced_open() {
    for has_failed_to_open in [true, false] {
        let cluster = Cluster::used(2).await;
        let mut record = Config { in_sync: ids(&["v-r-0"]), ..cluster.membership_store.get("v").unwrap() };
        let checkpoint = mirror_core::Checkpoint { epoch: record.epoch, sequence: 0 };
        record.checkpoints = [(ReplicaId::new("v-r-0").unwrap(), checkpoint)].into();
        record.epoch.0 += u64::from(has_failed_to_open);
        cluster.membership_store.put("v", record);
        let rejected = cluster.ask(1, cluster.force("f1", "v-r-1")).await.unwrap_err().to_string();
        assert!(rejected.contains("no force is needed"), "{rejected}");
        let unusable = superblock("v-r-0", 1, &NAMES[..1], ReplicaState::Member);
        cluster.remember(&Superblock { volume: VolumeId::new("other").unwrap(), ..unusable });
        cluster.remember(&superblock("v-r-1", 1, &NAMES[..2], ReplicaState::Member));
        if !has_failed_to_open {
            cluster.ask(1, cluster.without("r1", &NAMES[..1])).await.unwrap();
        }
        cluster.ask(1, cluster.force("f2", "v-r-1")).await.unwrap();
        assert_eq!(in_sync(&cluster.membership_store), ["v-r-1"]);
        assert_eq!(cluster.membership_store.read_history("v").await.unwrap().quarantined[0].replica, "v-r-0");
    }
}

#[tokio::test]
async fn rule_37_a_partly_rebuilt_replica_is_forced_open_only_on_request() {
    let cluster = Cluster::used(2).await;
    let record = Config { in_sync: ids(&["v-r-0"]), ..cluster.membership_store.get("v").unwrap() };
    cluster.membership_store.put("v", record);
    cluster.remember(&superblock("v-r-1", 1, &NAMES[..1], ReplicaState::Rebuilding));
    let allowed = |id: &str| pb::RecoverVolumeRequest { allow_inconsistent: true, ..cluster.force(id, "v-r-1") };
    let needless = cluster.ask(1, allowed("f1")).await.unwrap_err().to_string();
    assert!(needless.contains("no force is needed"), "{needless}");
    cluster.nodes[0].kill_plane();
    let rejected = cluster.ask(1, cluster.force("f2", "v-r-1")).await.unwrap_err().to_string();
    assert!(rejected.contains("--allow-inconsistent"), "{rejected}");
    let message = cluster.ask(1, allowed("f3")).await.unwrap();
    assert!(message.contains("may hold a mixture"), "{message}");
    assert_eq!(in_sync(&cluster.membership_store), ["v-r-1"]);
}

#[tokio::test]
async fn rule_37_a_rejected_forced_open_names_the_readable_replicas_to_exclude() {
    let cluster = Cluster::used(3).await;
    let record = Config { in_sync: ids(&NAMES[..2]), ..cluster.membership_store.get("v").unwrap() };
    cluster.membership_store.put("v", record);
    let force = |id: &str, lost: &[&str]| pb::RecoverVolumeRequest {
        lost: cluster.without(id, lost).lost,
        ..cluster.force(id, "v-r-2")
    };
    for (count, advice) in [(0, "`--lost v-r-0 --lost v-r-1`"), (1, "`--lost v-r-1`"), (3, "must not be the replica")] {
        let rejected = cluster.ask(2, force("f1", &NAMES[..count])).await.unwrap_err().to_string();
        assert!(rejected.contains(advice), "{rejected}");
    }
    cluster.ask(2, force("f2", &NAMES[..2])).await.unwrap();
    assert_eq!(in_sync(&cluster.membership_store), ["v-r-2"]);
    assert_eq!(cluster.membership_store.read_history("v").await.unwrap().quarantined.len(), 2);
}

/// Replicas that `spdk_tgt` wrote may have no superblocks (ADR 59).
#[tokio::test]
async fn record_is_kept_when_replicas_without_superblocks_are_excluded() {
    let cluster = Cluster::used(2).await;
    cluster.nodes[0].fabric.forget_superblocks();
    let before = cluster.membership_store.get("v").unwrap();
    let request = cluster.recovery("r1", pb::RecoverAction::Recover);
    let unread = cluster.ask(0, request.clone()).await.unwrap_err();
    assert!(unread.to_string().contains("v-r-0: it has no superblock"), "{unread}");
    let lost = NAMES[..2].iter().map(|name| (*name).to_owned()).collect();
    cluster.ask(0, pb::RecoverVolumeRequest { id: "r2".to_owned(), lost, ..request }).await.unwrap();
    let kept = cluster.membership_store.get("v").unwrap();
    assert_eq!(
        (&kept.lineage, &kept.in_sync, kept.config_number),
        (&before.lineage, &before.in_sync, before.config_number)
    );
    assert!(!kept.clean, "nobody has said that they were closed in order");
    assert!(
        cluster.membership_store.read_history("v").await.unwrap().quarantined.is_empty(),
        "members are not set aside"
    );
}

#[tokio::test]
async fn a_volume_that_was_never_opened_has_nothing_to_contradict_its_record() {
    let cluster = cluster(2).await;
    let message = cluster.ask(0, cluster.recovery("r1", pb::RecoverAction::Recover)).await.unwrap();
    assert!(message.contains("no replica was ever used"), "{message}");
    assert_eq!(cluster.promoted(0), 0, "what is fresh stays fresh");
    assert_eq!(cluster.membership_store.get("v").unwrap(), record(&NAMES[..2]));
}

#[tokio::test]
async fn a_replica_that_has_outrun_the_record_shows_that_the_record_is_old() {
    let cluster = Cluster::used(2).await;
    let mut old = cluster.membership_store.get("v").unwrap();
    for node in &cluster.nodes {
        let name = node.services.replicas.list()[0].name.clone();
        let lineage = "l".to_owned();
        let promotion = crate::replica::Promotion {
            volume: "v".to_owned(),
            epoch: 9,
            instance: "later".to_owned(),
            lineage,
            expected: None,
            head: None,
            keys: Default::default(),
        };
        node.services.replicas.promote(&name, promotion).await.unwrap();
    }
    old.clean = false;
    cluster.membership_store.put("v", old);
    cluster.nodes[0].services.engines.start(cluster.request()).await.unwrap();
    let engine = cluster.nodes[0].wait_engine("refused", |engine| engine.state() == pb::State::Error).await;
    assert!(engine.stale_record, "{engine:#?}");
}
