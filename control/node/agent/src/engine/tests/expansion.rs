//! Atomic expansion of an open volume (rule 20).

use super::*;

const LARGE: u64 = 3 * SIZE;

impl Cluster {
    async fn grow(&self, node: usize, size: u64) {
        let request = pb::StartReplicaRequest {
            name: NAMES[node].to_owned(),
            volume: "v".to_owned(),
            disk: "d".to_owned(),
            size_bytes: size,
            create: false,
            ..Default::default()
        };
        assert_eq!(self.nodes[node].services.replicas.start(request).await.unwrap().size_bytes, size);
    }

    fn recorded(&self) -> u64 {
        self.membership_store.get("v").unwrap().size_blocks * 4096
    }
}

#[tokio::test]
async fn rule_20_expansion_requires_all_in_sync_replicas_to_be_resized() {
    let cluster = cluster(3).await;
    let engines = cluster.nodes[0].services.engines.clone();
    assert!(matches!(engines.expand("v", LARGE).await, Err(AgentError::NotFound { .. })));
    cluster.open(0).await;
    for size in [0, SIZE + 4096, u64::MAX] {
        let error = engines.expand("v", size).await.unwrap_err();
        assert!(matches!(error, AgentError::Invalid { field: "size_bytes", .. }), "{error}");
    }
    assert_eq!(engines.expand("v", SIZE).await.unwrap(), SIZE, "it is so already");
    cluster.grow(0, LARGE).await;
    cluster.grow(1, LARGE).await;
    let error = engines.expand("v", LARGE).await.unwrap_err();
    assert!(matches!(&error, AgentError::Forbidden(why) if why.contains("v-r-2")), "{error}");
    cluster.nodes[2].shutdown.cancel();
    let mut error = engines.expand("v", LARGE).await.unwrap_err();
    for _ in 0..1000 {
        if !error.to_string().contains("has a size of") {
            break;
        }
        // Its server takes a moment to end.
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        error = engines.expand("v", LARGE).await.unwrap_err();
    }
    assert!(matches!(&error, AgentError::Forbidden(why) if why.contains("cannot query the size")), "{error}");
    assert!(cluster.nodes[0].plane.state.lock().unwrap().called("addax_mirror_expand").is_empty());
    assert_eq!(cluster.recorded(), SIZE);
}

#[tokio::test]
async fn rule_20_the_recorded_size_is_authoritative_across_crashes() {
    let mut cluster = cluster(3).await;
    cluster.open(0).await;
    for node in 0..3 {
        cluster.grow(node, 2 * LARGE).await;
    }
    // The update commits but its response is lost. The outcome is settled and reported correctly.
    cluster.membership_store.fault(Fault::CommittedSilently);
    let engines = cluster.nodes[0].services.engines.clone();
    assert_eq!(engines.expand("v", LARGE).await.unwrap(), LARGE);
    assert_eq!(cluster.recorded(), LARGE);
    // The next engine opens the volume with the new size, and a repeated request returns it.
    cluster.nodes[0].restart_plane().await;
    let reopened = |engine: &pb::Engine| engine.epoch > 1 && engine.state() == pb::State::Running;
    cluster.nodes[0].wait_engine("open again", reopened).await;
    assert_eq!(cluster.nodes[0].created()["size_bytes"], json!(LARGE));
    assert_eq!(engines.expand("v", LARGE).await.unwrap(), LARGE);
    // If the mirror rejects the expansion, the size is unchanged and the mirror's reason is returned.
    let refusal = (-16, "3 regions are still made equal".to_owned());
    cluster.nodes[0].plane.state.lock().unwrap().failing.insert("addax_mirror_expand".to_owned(), refusal);
    let error = engines.expand("v", 2 * LARGE).await.unwrap_err();
    assert!(matches!(&error, AgentError::Forbidden(why) if why.contains("still made equal")), "{error}");
    assert_eq!(cluster.recorded(), LARGE);
    cluster.nodes[0].plane.state.lock().unwrap().failing.clear();
    // A restarted agent on the same data plane continues the expansion.
    let membership_store = cluster.membership_store.clone();
    cluster.nodes[0].restart_agent(&membership_store).await;
    cluster.nodes[0].running().await;
    assert_eq!(cluster.nodes[0].services.engines.expand("v", 2 * LARGE).await.unwrap(), 2 * LARGE);
}
