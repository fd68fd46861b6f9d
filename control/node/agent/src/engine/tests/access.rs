//! Node-local frontends and connected hosts.

use addax_api::nqn::LOCAL_HOST;
use serde_json::json;

use super::*;

#[tokio::test]
async fn a_ublk_device_outlives_its_data_plane_and_not_its_attachment() {
    let mut cluster = cluster(1).await;
    let frontend = pb::Frontend::Ublk.into();
    let allowed_hosts = vec![LOCAL_HOST.to_owned()];
    let engines = cluster.nodes[0].services.engines.clone();
    engines.start(pb::StartEngineRequest { frontend, allowed_hosts, ..cluster.request() }).await.unwrap();
    let node = &mut cluster.nodes[0];
    let called = |node: &Node| node.plane.state.lock().unwrap().called("addax_ublk");
    assert_eq!(node.running().await.path, "/dev/ublkb0");
    node.kill_plane();
    node.wait_engine("down", |engine| engine.state() != pb::State::Running).await;
    assert!(engines.stop("v").await.is_err(), "the device would be left to whoever attaches the volume next");
    node.restart_plane().await;
    engines
        .start(pb::StartEngineRequest { frontend, allowed_hosts: vec![LOCAL_HOST.to_owned()], ..cluster.request() })
        .await
        .unwrap();
    let node = &cluster.nodes[0];
    node.running().await;
    assert_eq!(engines.set_hosts("v", allow(Vec::new())).await.unwrap().path, "");
    assert_eq!(called(node).last().unwrap(), "addax_ublk_detach_disk");
}

#[tokio::test]
async fn the_frontend_vhost_is_rejected_with_a_remedy() {
    let cluster = cluster(1).await;
    let request = pb::StartEngineRequest { frontend: pb::Frontend::Vhost.into(), ..cluster.request() };
    let error = cluster.nodes[0].services.engines.start(request).await.unwrap_err().to_string();
    assert!(error.contains("version 0.3 has removed") && error.contains("--frontend nvmf"), "{error}");
}

fn ublk_request(cluster: &Cluster) -> pb::StartEngineRequest {
    let frontend = pb::Frontend::Ublk.into();
    pb::StartEngineRequest { frontend, allowed_hosts: vec![LOCAL_HOST.to_owned()], ..cluster.request() }
}

/// Waits until the node serves a ublk device in an epoch after `epoch`. Returns whether it has removed a device first.
async fn has_replaced_ublk_device(node: &Node, epoch: u64) -> bool {
    node.wait_engine("served", |engine| engine.epoch > epoch && !engine.path.is_empty()).await;
    !node.plane.state.lock().unwrap().called("addax_ublk_detach_disk").is_empty()
}

#[tokio::test]
async fn rule_30_a_ublk_device_is_removed_at_the_first_open_and_kept_after_a_crash() {
    let mut cluster = cluster(1).await;
    cluster.nodes[0].services.engines.start(ublk_request(&cluster)).await.unwrap();
    assert!(has_replaced_ublk_device(&cluster.nodes[0], 0).await, "the kernel may have a device of unknown age");
    cluster.nodes[0].restart_plane().await;
    assert!(!has_replaced_ublk_device(&cluster.nodes[0], 1).await);
}

#[tokio::test]
async fn rule_01_a_local_client_that_ended_with_its_machine_is_not_denied() {
    let mut cluster = cluster(1).await;
    let membership_store = cluster.membership_store.clone();
    cluster.nodes[0].services.engines.start(ublk_request(&cluster)).await.unwrap();
    let node = &mut cluster.nodes[0];
    node.wait_engine("served", |engine| !engine.path.is_empty()).await;
    for (epoch, boot) in [(2, "b2"), (3, "b3")] {
        node.lose_power();
        node.boot(boot, &membership_store).await;
        let engine = node.wait_engine("served", |engine| engine.epoch == epoch && !engine.path.is_empty()).await;
        assert_eq!(node.created()["hosts_must_detach"], json!(true));
        assert!(engine.denied_hosts.is_empty());
    }
}

#[tokio::test]
async fn a_ublk_device_is_kept_when_a_replica_gets_a_new_address() {
    let cluster = cluster(1).await;
    let node = &cluster.nodes[0];
    let mut outdated = node.member(NAMES[0]);
    outdated.address.as_mut().unwrap().traddr = "192.0.2.1".to_owned();
    let request = pb::StartEngineRequest { replicas: vec![outdated.clone()], ..ublk_request(&cluster) };
    node.services.engines.start(request).await.unwrap();
    assert!(has_replaced_ublk_device(node, 0).await);
    node.plane.state.lock().unwrap().calls.retain(|(method, _)| method != "addax_ublk_detach_disk");
    // The open has stored the address that the replica reported, so the first address now counts as a change.
    node.services.engines.add_replica("v", Some(outdated)).await.unwrap();
    assert!(!has_replaced_ublk_device(node, 1).await);
}

#[tokio::test]
async fn rule_30_an_agent_without_its_state_keeps_a_ublk_device_unless_another_engine_has_served() {
    for has_moved in [false, true] {
        let mut cluster = cluster(2).await;
        let request = ublk_request(&cluster);
        cluster.nodes[0].services.engines.start(request.clone()).await.unwrap();
        assert!(has_replaced_ublk_device(&cluster.nodes[0], 0).await);
        cluster.nodes[0].services.engines.requests.remove("v").await.unwrap();
        cluster.nodes[0].restart_agent(&cluster.membership_store).await;
        if has_moved {
            cluster.open(1).await;
            cluster.nodes[1].services.engines.stop("v").await.unwrap();
        }
        let node = &cluster.nodes[0];
        node.plane.state.lock().unwrap().calls.retain(|(method, _)| method != "addax_ublk_detach_disk");
        let epoch = cluster.membership_store.get("v").unwrap().epoch.0;
        node.services.engines.start(request).await.unwrap();
        assert_eq!(has_replaced_ublk_device(node, epoch).await, has_moved);
    }
}

#[tokio::test]
async fn a_volume_with_the_reservations_of_version_0_2_is_not_exported() {
    let cluster = cluster(1).await;
    let node = &cluster.nodes[0];
    node.services.engines.start(pb::StartEngineRequest { reservations: true, ..cluster.request() }).await.unwrap();
    node.wait_engine("rejected", |engine| engine.message.contains("--reservations=false")).await;
    assert!(!node.plane.state.lock().unwrap().subsystems.contains_key("nqn.2026-11.io.addax:volume:v"));
}

#[tokio::test]
async fn connected_hosts_follow_the_events_of_the_data_plane() {
    let cluster = cluster(1).await;
    cluster.open(0).await;
    let node = &cluster.nodes[0];
    let nqn = "nqn.2026-11.io.addax:volume:v";
    for hosts in [vec![HOST.to_owned()], Vec::new()] {
        {
            let mut state = node.plane.state.lock().unwrap();
            state.subsystems.get_mut(nqn).unwrap().sessions.clone_from(&hosts);
            state.event(json!({"type": "connections", "name": nqn}));
        }
        node.wait_engine("reported", |engine| engine.connected_hosts == hosts).await;
    }
}

#[tokio::test]
async fn a_new_host_is_admitted_only_after_the_sessions_of_a_removed_host_have_ended() {
    let cluster = cluster(1).await;
    cluster.open(0).await;
    let node = &cluster.nodes[0];
    let nqn = addax_api::nqn::volume_nqn("v");
    let successor = "nqn.2014-08.org.example:host-2";
    assert!(node.plane.connect(&nqn, HOST));
    node.plane.state.lock().unwrap().lingering = true;
    let engines = node.services.engines.clone();
    engines.set_hosts("v", allow(Vec::new())).await.unwrap();
    let polls = node.plane.state.lock().unwrap().called("get_controllers").len();
    let takeover = tokio::spawn(async move { engines.set_hosts("v", allow(vec![successor.to_owned()])).await });
    node.plane
        .wait_until("polled for the old session", |state| state.called("get_controllers").len() >= polls + 6)
        .await;
    assert!(node.admitted().is_empty());
    node.plane.drain(&nqn);
    takeover.await.unwrap().unwrap();
    assert_eq!(node.admitted(), [successor]);
}
