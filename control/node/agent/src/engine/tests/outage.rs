//! Restarts while the membership store is unreachable (rule 33).

use super::*;
use crate::testing::data_plane::FakeState;

impl Cluster {
    /// Waits until the engine on node 0 serves with a mirror in the node's current data plane.
    async fn reopened(&self) -> pb::Engine {
        let node = &self.nodes[0];
        let is_exported = |state: &FakeState| {
            state.subsystems.get("nqn.2026-11.io.addax:volume:v").is_some_and(|found| !found.hosts.is_empty())
        };
        node.plane.wait_until("exported", is_exported).await;
        node.running().await
    }

    async fn assert_waits_for_the_record(&self) {
        let node = &self.nodes[0];
        node.wait_engine("waits", |engine| engine.message.contains("cannot read the membership record")).await;
        assert!(node.plane.state.lock().unwrap().mirrors.is_empty());
    }
}

#[tokio::test]
async fn rule_33_the_owner_continues_its_epoch_after_restarts_of_its_data_plane_and_agent() {
    let mut cluster = cluster(3).await;
    let request = cluster.request();
    cluster.nodes[0].services.engines.start(request).await.unwrap();
    let first = cluster.nodes[0].running().await;
    let store = cluster.membership_store.clone();
    store.set_unreachable(true);
    for reopens in 1..=2 {
        if reopens == 1 {
            cluster.nodes[0].restart_plane().await;
        } else {
            cluster.nodes[0].lose_power();
            cluster.nodes[0].boot("b1", &store).await;
        }
        let engine = cluster.reopened().await;
        assert_eq!((engine.epoch, &engine.engine_incarnation), (1, &first.engine_incarnation));
        assert_eq!(cluster.nodes[0].created()["log"]["reopens"], json!(reopens));
        assert_eq!(cluster.nodes[0].admitted(), [HOST]);
    }
    store.set_unreachable(false);
    cluster.nodes[0].restart_plane().await;
    assert_eq!(cluster.reopened().await.epoch, 2);
}

#[tokio::test]
async fn rule_33_a_reopen_knows_the_update_whose_outcome_is_unknown() {
    let mut cluster = cluster(3).await;
    cluster.open(0).await;
    cluster.membership_store.set_unreachable(true);
    cluster.nodes[0].plane.request_membership_update("v.v", |next| {
        next["in_sync"] = json!(["v-r-0", "v-r-1"]);
        next["config_number"] = json!(next["config_number"].as_u64().unwrap() + 1);
    });
    cluster.nodes[0].plane.wait_until("sent", |state| !state.called("complete_update").is_empty()).await;
    cluster.nodes[0].restart_plane().await;
    cluster.reopened().await;
    let created = cluster.nodes[0].created();
    assert_eq!(created["log"]["recorded"]["in_sync"], json!(NAMES));
    assert_eq!(created["log"]["sent"][0]["in_sync"], json!(NAMES[..2]));
}

#[tokio::test]
async fn rule_33_the_log_is_not_used_after_a_reboot() {
    let mut cluster = cluster(3).await;
    cluster.open(0).await;
    let store = cluster.membership_store.clone();
    store.set_unreachable(true);
    cluster.nodes[0].lose_power();
    cluster.nodes[0].boot("b2", &store).await;
    cluster.assert_waits_for_the_record().await;
}

#[tokio::test]
async fn rule_33_the_log_is_not_used_once_a_clean_close_was_sent() {
    let mut cluster = cluster(3).await;
    cluster.open(0).await;
    cluster.membership_store.set_unreachable(true);
    cluster.nodes[0].plane.request_membership_update("v.v", |next| next["clean"] = json!(true));
    cluster.nodes[0].plane.wait_until("sent", |state| !state.called("complete_update").is_empty()).await;
    cluster.nodes[0].restart_plane().await;
    cluster.assert_waits_for_the_record().await;
}

#[tokio::test]
async fn rule_33_a_reopen_stops_at_a_higher_epoch() {
    let mut cluster = cluster(3).await;
    cluster.open(0).await;
    cluster.open(1).await;
    cluster.membership_store.set_unreachable(true);
    cluster.nodes[0].restart_plane().await;
    cluster.assert_waits_for_the_record().await;
    cluster.membership_store.set_unreachable(false);
    cluster.nodes[0].wait_engine("lost", |engine| engine.state() == pb::State::Error).await;
}

#[tokio::test]
async fn rule_33_a_reopened_engine_rebuilds_although_an_abandoned_open_has_raised_the_epoch() {
    let mut cluster = cluster(3).await;
    let store = cluster.membership_store.clone();
    store.put("v", record(&NAMES[..2]));
    cluster.open(0).await;
    let mut raised = store.get("v").unwrap();
    store.set_unreachable(true);
    cluster.nodes[0].restart_plane().await;
    assert_eq!(cluster.reopened().await.epoch, 1);

    // The request of an earlier attempt is committed late. It names an engine of the same agent.
    raised.epoch = mirror_core::Epoch(2);
    store.put("v", raised);
    store.set_unreachable(false);
    // After a reboot, a replica checks the record before it admits an engine.
    cluster.nodes[2].lose_power();
    cluster.nodes[2].boot("b2", &store).await;
    let engines = &cluster.nodes[0].services.engines;
    let member = Some(cluster.nodes[2].member(NAMES[2]));
    engines.add_replica("v", member.clone()).await.unwrap_err();
    cluster.nodes[0].wait_engine("reopened", |engine| engine.epoch == 3 && engine.state() == pb::State::Running).await;
    engines.add_replica("v", member).await.unwrap();
}

#[tokio::test]
async fn rule_33_the_last_of_three_replicas_stays_closed_and_the_status_names_the_others() {
    let cluster = cluster(3).await;
    cluster.open(0).await;
    cluster.nodes[..2].iter().for_each(Node::lose_power);
    let survivor = &cluster.nodes[2];
    survivor.plane.state.lock().unwrap().idle_ns = 60_000_000_000;
    let request = pb::StartEngineRequest { unreachable: NAMES.map(str::to_owned)[..2].to_vec(), ..cluster.request() };
    survivor.services.engines.start(request).await.unwrap();
    let engine = survivor.wait_engine("waits", |engine| engine.message.contains("not closed cleanly")).await;
    assert!(engine.message.contains("1 of v-r-0, v-r-1") && engine.message.contains("--replica v-r-2"), "{engine:#?}");
    assert_eq!(in_sync(&cluster.membership_store), NAMES);
}

#[tokio::test]
async fn an_engine_with_standby_paths_refuses_its_hosts_while_it_is_cut_off() {
    let cluster = cluster(3).await;
    cluster.open(0).await;
    let node = &cluster.nodes[0];
    let address = |node: &Node| pb::PathAddress { address: node.data.to_string(), ready: true };
    let addresses = cluster.nodes.iter().map(address).collect();
    let spec = pb::PathSpec { uuid: UUID.to_owned(), addresses, ..pb::PathSpec::default() };
    node.services.engines.set_path(pb::SetPathRequest { volume: "v".to_owned(), spec: Some(spec) }).unwrap();
    let set_wait = |wait: Option<serde_json::Value>| {
        let mut state = node.plane.state.lock().unwrap();
        state.mirrors.get_mut("v.v").unwrap().verdict_wait = wait;
        state.event(json!({"type": "mirror_state", "name": "v.v", "state": "open", "reason": "test"}));
    };
    let wait = json!({"round": 1, "lost": NAMES[1..], "waited_ms": 0});
    cluster.membership_store.set_unreachable(true);
    set_wait(Some(wait.clone()));
    let is_refusing = |state: &FakeState| state.subsystems["nqn.2026-11.io.addax:volume:v"].hosts.is_empty();
    node.plane.wait_until("refusing", is_refusing).await;

    // The replicas return, and the API server does not.
    set_wait(None);
    assert_eq!(cluster.reopened().await.epoch, 1);
    assert_eq!(node.admitted(), [HOST]);

    // An engine that reaches the API server learns of a failover from the record.
    cluster.membership_store.set_unreachable(false);
    cluster.open(1).await;
    set_wait(Some(wait));
    node.wait_engine("lost", |engine| engine.state() == pb::State::Error).await;
}
