//! The facts that the replicas store (rule 30).

use addax_api::facts::{ExpectedLoad, Refusal};

use super::*;

const HOST: &str = "nqn.2014-08.org.example:host-1";

impl Cluster {
    fn facts(&self, node: usize) -> VolumeFacts {
        VolumeFacts::parse(&self.nodes[node].services.hub.replica(NAMES[node]).unwrap().facts).unwrap_or_default()
    }

    async fn open_without_hosts(&self, node: usize) -> &Engines {
        let engines = &self.nodes[node].services.engines;
        engines.start(pb::StartEngineRequest { allowed_hosts: Vec::new(), ..self.request() }).await.unwrap();
        self.nodes[node].running().await;
        engines
    }
}

#[tokio::test]
async fn rule_30_a_volume_that_admitted_a_host_refuses_its_source_and_older_requests_on_any_node() {
    let mut cluster = cluster(2).await;
    let engines = cluster.open_without_hosts(0).await;
    assert!(!cluster.facts(1).sealed);
    engines.set_hosts("v", allow(vec![HOST.to_owned()])).await.unwrap();
    assert!(cluster.facts(0).sealed && cluster.facts(1).sealed);
    engines.stop("v").await.unwrap();

    cluster.open_without_hosts(1).await;
    let membership_store = cluster.membership_store.clone();
    cluster.nodes[1].restart_agent(&membership_store).await;
    cluster.nodes[1].running().await;
    let engines = &cluster.nodes[1].services.engines;
    let refused = engines.begin_restore("v", Binding::default(), PartialRestore::default()).await.unwrap_err();
    assert_eq!(refused, AgentError::Refused(Refusal::Sealed));
    let accepted = Some(Binding { request: "revert/1".to_owned(), lineage: "l".to_owned(), epoch: 0 });
    let request = RevertRequest { snapshot: Uuid::new_v4(), head: Uuid::new_v4(), holders: BTreeSet::new(), accepted };
    let refused = engines.revert("v", request).await.unwrap_err();
    assert!(matches!(refused, AgentError::Refused(Refusal::Overtaken(_))), "{refused}");
}

#[tokio::test]
async fn rule_30_a_partial_restore_is_not_served_even_if_only_one_replica_recorded_it() {
    let cluster = cluster(2).await;
    let engines = cluster.open_without_hosts(0).await;
    let instance = cluster.nodes[0].running().await.engine_incarnation;
    let facts = VolumeFacts { sequence: 9, partial: Some(PartialRestore::default()), ..cluster.facts(1) };
    cluster.nodes[1].services.replicas.record_facts(NAMES[1], instance, &facts.to_json()).await.unwrap();
    engines.stop("v").await.unwrap();

    engines.start(cluster.request()).await.unwrap();
    cluster.nodes[0].wait_engine("refused", |engine| engine.message.contains("partial restore")).await;
    let state = cluster.nodes[0].plane.state.lock().unwrap();
    assert!(!state.subsystems.contains_key("nqn.2026-11.io.addax:volume:v"));
    assert!(cluster.facts(0).partial.is_some() && !cluster.facts(0).sealed);
}

#[tokio::test]
async fn rule_30_a_loading_volume_is_gated_on_any_node_and_refuses_snapshots() {
    const UNIT: u64 = addax_api::facts::UNIT_BYTES_MIN;
    let cluster = cluster(2).await;
    let commit = |range| LoadChange::Commit {
        evidence: None,
        ranges: vec![range],
        missing_bytes: 0,
        is_awaited: false,
        ended: CancellationToken::new(),
    };
    let engines = cluster.open_without_hosts(0).await;
    let begin = |size_bytes| LoadChange::Begin {
        evidence: None,
        backup: "b".to_owned(),
        source_id: "id".to_owned(),
        size_bytes,
    };
    assert!(matches!(engines.change_load("v", begin(SIZE + 1)).await, Err(AgentError::Invalid { .. })));
    engines.change_load("v", begin(1)).await.unwrap();
    // This volume is smaller than a unit, so the test stores the facts of a larger one.
    let mut facts = cluster.facts(1);
    facts.loading.as_mut().unwrap().size_bytes += UNIT;
    facts.commit_load(std::slice::from_ref(&(0..UNIT)), 0);
    let instance = cluster.nodes[0].running().await.engine_incarnation;
    cluster.nodes[1].services.replicas.record_facts(NAMES[1], instance, &facts.to_json()).await.unwrap();
    engines.stop("v").await.unwrap();

    cluster.open(1).await;
    let calls = cluster.nodes[1].plane.state.lock().unwrap().calls.clone();
    let params = |method: &str| &calls.iter().rfind(|(called, _)| called == method).unwrap().1;
    assert!(params("addax_mirror_create").to_string().contains(&format!("\"gated_bytes\":{}", UNIT + 4096)));
    assert_eq!(params("addax_mirror_gate_update")["writable"], serde_json::json!([{"offset": 0, "length": UNIT}]));
    let engines = &cluster.nodes[1].services.engines;
    assert_eq!(engines.snapshot("v", Uuid::new_v4(), None).await.unwrap_err(), AgentError::Refused(Refusal::Loading));
    assert_eq!(engines.fill("v", "other").await.unwrap_err(), AgentError::Refused(Refusal::OtherSource));

    engines.change_load("v", commit(UNIT..2 * UNIT)).await.unwrap();
    assert!(cluster.facts(0).loaded.is_some());
    assert_eq!(cluster.nodes[1].plane.state.lock().unwrap().called("gate_open").len(), 1);
}

#[tokio::test]
async fn rule_30_an_open_refuses_a_load_without_facts_and_the_facts_of_a_later_release() {
    let cluster = cluster(1).await;
    cluster.open_without_hosts(0).await.stop("v").await.unwrap();
    let store = &cluster.membership_store;
    let mut record = store.get("v").unwrap();
    record.epoch.0 += 1;
    let merge = async |copies: &[&str]| {
        let copies: Vec<_> = copies.iter().map(|copy| (*copy).to_owned()).collect();
        crate::engine::facts::merge(store, "v", &record, &copies).await
    };
    let unwritten = cluster.facts(0).to_json();
    let later = merge(&[&unwritten, r#"{"requiredFeatures":["tiering"]}"#]).await;
    assert_eq!(later, Err(Refusal::UnknownFeature("tiering".to_owned()).into()));
    assert!(matches!(merge(&[&unwritten, "{"]).await, Err(AgentError::Refused(Refusal::Unreadable(_)))));
    merge(&["{}"]).await.unwrap().admit_hosts().unwrap();

    store.expect_load("v", Some(ExpectedLoad::default()));
    assert!(merge(&[""]).await.unwrap().awaits_load && merge(&["{}", &unwritten]).await.unwrap().awaits_load);
    assert_eq!(merge(&["", "{}"]).await, Err(Refusal::LostLoad.into()));
    store.expect_load("v", Some(ExpectedLoad { is_abandoned: true, ..ExpectedLoad::default() }));
    assert_eq!(merge(&["{}"]).await.unwrap().loaded.unwrap().missing_bytes, SIZE);
}

#[tokio::test]
async fn rule_30_a_rebuild_target_receives_the_facts_and_an_old_engine_cannot_change_them() {
    let cluster = cluster(2).await;
    cluster.membership_store.put("v", record(&NAMES[..1]));
    cluster.open(0).await;
    cluster.nodes[0].services.engines.add_replica("v", Some(cluster.nodes[1].member(NAMES[1]))).await.unwrap();
    assert!(cluster.facts(1).sealed);
    let forged = VolumeFacts { sequence: 9, sealed: false, ..cluster.facts(1) }.to_json();
    let refused = cluster.nodes[1].services.replicas.record_facts(NAMES[1], "old".to_owned(), &forged).await;
    assert!(matches!(refused, Err(AgentError::Superseded(_))), "{refused:?}");
}

#[tokio::test]
async fn rule_30_a_host_waits_until_a_replica_without_an_agent_has_been_removed() {
    let cluster = cluster(2).await;
    let engines = cluster.open_without_hosts(0).await;
    cluster.nodes[1].shutdown.cancel();
    engines.set_hosts("v", allow(vec![HOST.to_owned()])).await.unwrap_err();
    assert!(cluster.nodes[0].admitted().is_empty());
    cluster.nodes[0].plane.wait_until("removed", |state| !state.called("remove_leg").is_empty()).await;
    cluster.nodes[0].running().await;
    assert_eq!(cluster.nodes[0].admitted(), [HOST]);
}

#[tokio::test]
async fn rule_30_a_replaced_host_is_outdated_until_the_target_reports_a_new_device() {
    use engine_rpc::nvme::OutdatedDevice;
    use serde_json::json;

    let cluster = cluster(1).await;
    let engines = cluster.open_without_hosts(0).await;
    let node = &cluster.nodes[0];
    let report = |device| {
        let mut state = node.plane.state.lock().unwrap();
        state.outdated_devices.insert(HOST.to_owned(), device);
        state.event(json!({"type": "connections", "name": "nqn.2026-11.io.addax:volume:v"}));
    };
    let devices = |engine: &pb::Engine| VolumeFacts::parse(&engine.facts).unwrap_or_default().undeclared_devices;
    for host in [HOST, "nqn.2014-08.org.example:host-2", HOST] {
        engines.set_hosts("v", allow(vec![host.to_owned()])).await.unwrap();
    }
    assert_eq!(node.admitted(), [HOST]);
    report(OutdatedDevice::Refused);
    node.wait_engine("refused", |engine| devices(engine).refused == [HOST]).await;
    report(OutdatedDevice::Replaced);
    node.wait_engine("current", |engine| devices(engine).current == [HOST]).await;
    assert_eq!(cluster.facts(0).undeclared_devices.current, [HOST]);
}

#[tokio::test]
async fn rule_30_a_host_is_recorded_as_current_before_the_target_of_spdk_admits_it() {
    let cluster = cluster(1).await;
    let node = &cluster.nodes[0];
    node.status.send_modify(|status| {
        let plane = status.plane.as_mut().unwrap();
        let spdk = plane.clone();
        Arc::make_mut(plane).spdk = Some(spdk);
    });
    let engines = cluster.open_without_hosts(0).await;
    for host in [HOST, "nqn.2014-08.org.example:host-2"] {
        engines.set_hosts("v", allow(vec![host.to_owned()])).await.unwrap();
    }
    // The admission fails, so the record cannot have followed it.
    node.plane.state.lock().unwrap().failing.insert("nvmf_subsystem_add_host".to_owned(), (-5, "I/O".to_owned()));
    engines.set_hosts("v", allow(vec![HOST.to_owned()])).await.unwrap_err();
    assert_eq!(cluster.facts(0).undeclared_devices.current, [HOST]);
}

/// Begins a load of one unit, and stops the agent of the second replica.
async fn loading_without_an_agent() -> Cluster {
    let cluster = cluster(2).await;
    let engines = cluster.open_without_hosts(0).await;
    let begin =
        LoadChange::Begin { evidence: None, backup: "b".to_owned(), source_id: "id".to_owned(), size_bytes: SIZE };
    engines.change_load("v", begin).await.unwrap();
    cluster.nodes[1].shutdown.cancel();
    cluster
}

async fn commit_all(node: &Node, is_awaited: bool) -> Result<VolumeFacts, AgentError> {
    let ranges = std::iter::once(0..SIZE).collect();
    let commit =
        LoadChange::Commit { evidence: None, ranges, missing_bytes: 0, is_awaited, ended: CancellationToken::new() };
    node.services.engines.change_load("v", commit).await
}

#[tokio::test]
async fn rule_30_a_background_commit_waits_for_an_agent_and_removes_no_replica() {
    let mut cluster = loading_without_an_agent().await;
    commit_all(&cluster.nodes[0], false).await.unwrap_err();
    // This exceeds the time after which an awaited change removes the replica.
    tokio::time::sleep(Duration::from_millis(3200)).await;
    commit_all(&cluster.nodes[0], false).await.unwrap_err();
    cluster.nodes[0].services.engines.change_load("v", LoadChange::None).await.unwrap_err();
    assert!(cluster.nodes[0].plane.state.lock().unwrap().called("gate_open").is_empty());
    cluster.nodes[0].running().await;

    let membership_store = cluster.membership_store.clone();
    cluster.nodes[1].restart_agent(&membership_store).await;
    let retry = async {
        while commit_all(&cluster.nodes[0], false).await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), retry).await.unwrap();
    assert!(cluster.facts(1).loaded.is_some());
    let state = cluster.nodes[0].plane.state.lock().unwrap();
    assert!(state.called("remove_leg").is_empty() && !state.called("gate_open").is_empty());
}

#[tokio::test]
async fn rule_30_a_held_write_waits_until_a_replica_without_the_commit_has_been_removed() {
    let cluster = loading_without_an_agent().await;
    let node = &cluster.nodes[0];
    commit_all(node, false).await.unwrap_err();
    commit_all(node, true).await.unwrap_err();
    assert!(node.plane.state.lock().unwrap().called("gate_open").is_empty());
    node.plane.wait_until("released", |state| !state.called("gate_open").is_empty()).await;
    assert!(!node.plane.state.lock().unwrap().called("remove_leg").is_empty());
}
