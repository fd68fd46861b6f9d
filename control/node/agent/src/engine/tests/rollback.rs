//! Rollbacks that are found while the membership store is unreachable (rules 24 and 33).

use mirror_core::format::ReplicaState;
use mirror_core::{Checkpoint, Epoch, ReplicaId};

use super::recovery::superblock;
use super::*;

const CONFIRMED: Checkpoint = Checkpoint { epoch: Epoch(1), sequence: 15 };

impl Cluster {
    /// Makes node 0 reopen the volume during an outage. Only that node can read the superblock of `v-r-1`, which shows
    /// that the `restored` replicas were rolled back.
    async fn reopen_after_rollback(&mut self, restored: &[&str]) {
        self.open(0).await;
        self.membership_store.set_unreachable(true);
        self.nodes[0].restart_plane().await;
        let mut state = self.nodes[0].plane.state.lock().unwrap();
        for name in NAMES {
            let mut stored = superblock(name, 1, &NAMES, ReplicaState::Member);
            if name == NAMES[1] {
                stored.record.checkpoints = restored.iter().map(|r| (ReplicaId::new(r).unwrap(), CONFIRMED)).collect();
            }
            state.metas.insert(name.to_owned(), stored.encode().unwrap());
        }
    }

    /// Ends the outage, and waits until node 0 has recorded and deleted the evidence.
    async fn assert_evidence_is_recorded(&self, restored: &[&str]) {
        self.membership_store.set_unreachable(false);
        let wait = async {
            while self.nodes[0].services.engines.context.evidence.get("v").is_some() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), wait).await.unwrap();
        let record = self.membership_store.get("v").unwrap();
        for name in restored {
            assert_eq!(record.checkpoints.get(&ReplicaId::new(name).unwrap()), Some(&CONFIRMED), "{name}");
        }
    }
}

#[tokio::test]
async fn rule_24_the_evidence_of_a_failed_open_survives_a_reboot_and_a_detach_and_reaches_other_nodes() {
    let mut cluster = cluster(3).await;
    let restored = [NAMES[0], NAMES[2]];
    cluster.reopen_after_rollback(&restored).await;
    // Each attempt reads three superblocks, so the first attempt has failed when a fourth read begins.
    cluster.nodes[0].plane.wait_until("retried", |state| state.called("read_metadata").len() > 3).await;
    let store = cluster.membership_store.clone();
    cluster.nodes[0].lose_power();
    cluster.nodes[0].boot("b2", &store).await;
    cluster.nodes[0].services.engines.stop("v").await.unwrap();
    cluster.assert_evidence_is_recorded(&restored).await;

    let other = &cluster.nodes[2];
    other.services.engines.start(cluster.request()).await.unwrap();
    other.wait_engine("refused", |engine| engine.message.contains("not closed cleanly")).await;
    assert!(other.plane.state.lock().unwrap().mirrors.is_empty());
}

#[tokio::test]
async fn rule_24_the_evidence_of_a_successful_reopen_reaches_the_log_and_the_record() {
    let mut cluster = cluster(3).await;
    cluster.reopen_after_rollback(&NAMES[2..]).await;
    let node = &cluster.nodes[0];
    node.plane.wait_until("reopened", |state| !state.mirrors.is_empty()).await;
    cluster.assert_evidence_is_recorded(&NAMES[2..]).await;

    // The next reopen reads no superblock that lists the checkpoint.
    cluster.membership_store.set_unreachable(true);
    cluster.nodes[0].restart_plane().await;
    let node = &cluster.nodes[0];
    node.plane.wait_until("reopened again", |state| !state.mirrors.is_empty()).await;
    let created = node.created();
    let legs: Vec<_> = created["legs"].as_array().unwrap().iter().map(|leg| leg["replica"].as_str().unwrap()).collect();
    assert_eq!(legs, NAMES[..2]);
}
