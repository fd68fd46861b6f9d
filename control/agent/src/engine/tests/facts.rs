//! The facts that the replicas store (rule 30).

use addax_api::facts::Refusal;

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
    engines.set_hosts(allow(vec![HOST.to_owned()])).await.unwrap();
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
    engines.set_hosts(allow(vec![HOST.to_owned()])).await.unwrap_err();
    assert!(cluster.nodes[0].admitted().is_empty());
    cluster.nodes[0].plane.wait_until("removed", |state| !state.called("remove_leg").is_empty()).await;
    cluster.nodes[0].running().await;
    assert_eq!(cluster.nodes[0].admitted(), [HOST]);
}
