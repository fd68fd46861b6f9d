//! Asks each API server of a cluster whether it works. This needs no quorum.

use std::path::Path;

use addax_standalone::failover::{self, Unusable};
use addax_standalone::kubeconfig;
use addax_standalone::member::{self, EtcdState};
use anyhow::{Context, Result};
use futures::future::join_all;
use kube::config::Kubeconfig;
use serde::Serialize;

/// The state of one API server.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ControlNode {
    /// Name of the node. It is unknown while no API server works.
    pub name: Option<String>,
    pub server: String,
    /// State of the node's etcd member, if the control plane is replicated.
    pub etcd: Option<EtcdState>,
    pub is_ready: bool,
    /// Why the API server is not ready.
    #[serde(serialize_with = "as_text")]
    pub problem: Option<Unusable>,
}

fn as_text<S: serde::Serializer>(problem: &Option<Unusable>, serializer: S) -> Result<S::Ok, S::Error> {
    problem.as_ref().map(ToString::to_string).serialize(serializer)
}

/// Checks every API server of the cluster of a kubeconfig file. The list is empty for Kubernetes.
pub async fn check_kubeconfig(path: &Path) -> Result<Vec<ControlNode>> {
    let source = Kubeconfig::read_from(path).with_context(|| format!("cannot read {}", path.display()))?;
    let config = addax_standalone::config_of(source.clone()).await?;
    let mut known = kubeconfig::servers(&source);
    if known.is_empty() {
        known.push(config.cluster_url.to_string().trim_end_matches('/').to_owned());
    }
    let known = join_all(known.into_iter().map(|server| probe(&config, None, server, None))).await;
    let mut known: Vec<ControlNode> = known.into_iter().collect::<Result<_>>()?;
    let Some(working) = known.iter().find(|node| node.is_ready) else { return Ok(known) };
    let client = failover::single(&config, &working.server)?;
    let listed = async {
        match member::is_served(&client).await {
            true => member::control_nodes(&client).await,
            false => Ok(Vec::new()),
        }
    };
    let late = || format!("the API server at {} has stopped responding; run this command again", working.server);
    let members = tokio::time::timeout(failover::WAIT_MAX, listed).await.with_context(late)??;
    let mut nodes: Vec<ControlNode> = Vec::new();
    for node in members {
        let name = Some(node.short_name().to_owned());
        let etcd = node.etcd_state();
        let server = node.spec.control_plane.unwrap_or_default().server;
        // The nodes of a local cluster share one API server.
        if nodes.iter().any(|other| other.server == server) {
            continue;
        }
        nodes.push(match known.iter().position(|probed| probed.server == server) {
            Some(index) => ControlNode { name, etcd, ..known.swap_remove(index) },
            None => probe(&config, name, server, etcd).await?,
        });
    }
    Ok(nodes)
}

async fn probe(
    config: &kube::Config,
    name: Option<String>,
    server: String,
    etcd: Option<EtcdState>,
) -> Result<ControlNode> {
    let problem = failover::probe(&failover::single(config, &server)?).await.err();
    Ok(ControlNode { name, server, etcd, is_ready: problem.is_none(), problem })
}
