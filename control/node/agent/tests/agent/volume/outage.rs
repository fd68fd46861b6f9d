//! A volume keeps serving while the membership store is unreachable (rule 33), and waits for a verdict (rule 34).

use super::*;

impl Cluster {
    /// Waits until the engine on node 0 serves again, and checks that the host can write.
    async fn assert_serves(&self, after: &str) {
        let end = tokio::time::Instant::now() + Duration::from_secs(90);
        while !self.write(0).await {
            let engine = self.nodes[0].wait_engine("any", |_| true).await;
            assert!(tokio::time::Instant::now() < end, "the host cannot write after {after}: {engine:#?}");
        }
    }

    /// Restarts the agent and the data plane of a node, without a reboot.
    async fn restart_processes(&mut self, number: usize) {
        self.nodes[number].lose_power().await;
        self.nodes[number].run_agent("boot-1", Arc::new(self.membership_store.clone())).await;
    }

    async fn wait_record(&self, in_sync: usize) {
        let end = tokio::time::Instant::now() + Duration::from_secs(90);
        while self.membership_store.get("v").unwrap().in_sync.len() != in_sync {
            assert!(tokio::time::Instant::now() < end, "{:?}", self.membership_store.get("v"));
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs ADDAX_BIN_DIR"]
async fn rule_33_a_volume_survives_a_lost_replica_and_restarts_while_the_store_hangs() {
    let _turn = TURN.lock().await;
    start_log();
    let mut cluster = Cluster::start(engine()).await;
    cluster.open(0).await;
    assert!(cluster.write(0).await);
    cluster.membership_store.set_hanging(true);

    cluster.nodes[2].lose_power().await;
    cluster.assert_serves("the loss of a replica").await;
    cluster.nodes[0].wait_engine("ejected", |engine| mode(engine, 2) == pb::Mode::Out).await;
    cluster.nodes[0].kill_data_plane();
    cluster.assert_serves("a crash of the engine").await;
    cluster.restart_processes(0).await;
    cluster.assert_serves("a restart of the engine's node").await;
    // Two replicas are left, so this one cannot be ejected and must return.
    cluster.restart_processes(1).await;
    cluster.assert_serves("a restart of a replica's node").await;
    assert_eq!(cluster.membership_store.get("v").unwrap().in_sync.len(), 3);

    cluster.membership_store.set_hanging(false);
    cluster.wait_record(2).await;
    cluster.nodes[2].run_agent("boot-2", Arc::new(cluster.membership_store.clone())).await;
    cluster.nodes[2].wait_replica("exported", |replica| replica.state() == pb::State::Running).await;
    let request = pb::AddReplicaRequest { volume: "v".to_owned(), replica: Some(cluster.member(2)) };
    cluster.nodes[0].engines().add_replica(request).await.unwrap();
    let healed = cluster.nodes[0].wait_engine("rebuilt", is_healthy).await;
    assert_eq!(healed.epoch, 1);
    assert!(healed.rollbacks.is_empty(), "{healed:#?}");
    cluster.nodes[0].wait_mirror("equal", |mirror| mirror["inherited_regions"] == 0).await;
    cluster.close(0).await;
    assert!(cluster.membership_store.get("v").unwrap().clean);
    cluster.assert_equal_images();
    let moved = cluster.open(1).await;
    assert!(is_healthy(&moved) && moved.rollbacks.is_empty(), "{moved:#?}");
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs ADDAX_BIN_DIR"]
async fn rule_34_an_idle_engine_ejects_most_of_its_replicas_after_the_verdict() {
    let _turn = TURN.lock().await;
    start_log();
    let cluster = Cluster::start(engine()).await;
    cluster.open(0).await;
    let settings = Some(pb::EngineSettings { movable: true, ..Default::default() });
    let request = pb::ConfigureEngineRequest { volume: "v".to_owned(), settings, hosts: None };
    cluster.nodes[0].engines().configure_engine(request).await.unwrap();
    for node in &cluster.nodes[1..] {
        node.shutdown.cancel();
    }
    cluster.nodes[1..].iter().for_each(Node::kill_data_plane);

    // Under load, the first replica may be ejected as a minority before the second one is lost.
    let is_waiting = |engine: &pb::Engine| {
        let is_gone = |number| mode(engine, number) != pb::Mode::InSync;
        let lost = engine.replicas.iter().filter(|replica| replica.mode() == pb::Mode::Lost).count();
        (1..NODES).all(is_gone) && engine.verdict_wait.as_ref().is_some_and(|wait| wait.lost.len() == lost)
    };
    let round = cluster.nodes[0].wait_engine("waits", is_waiting).await.verdict_wait.unwrap().round;
    let verdict = |round| pb::SetVerdictRequest { volume: "v".to_owned(), round, verdict: pb::Verdict::Eject.into() };
    let ignored = cluster.nodes[0].engines().set_verdict(verdict(round.wrapping_sub(1))).await.unwrap().into_inner();
    assert_eq!(ignored.verdict_wait.unwrap().verdict(), pb::Verdict::Unspecified);
    cluster.nodes[0].engines().set_verdict(verdict(round)).await.unwrap();
    cluster.wait_record(1).await;
    cluster.assert_serves("the verdict").await;
}
