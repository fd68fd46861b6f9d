//! Asks each API server of a cluster whether it works. This needs no quorum.
//!
//! *Invariant.* A server counts as ready only if it serves the same store as the others (one control plane, rule 39).

use std::path::Path;
use std::time::Duration;

use addax_standalone::failover::{self, Unusable, View};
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

/// The response of a server. A working server that rejects the client has no view.
type Probed = Result<Option<View>, Unusable>;

impl ControlNode {
    fn new(name: Option<String>, server: String, etcd: Option<EtcdState>, problem: Option<Unusable>) -> Self {
        Self { name, server, etcd, is_ready: problem.is_none(), problem }
    }
}

fn as_text<S: serde::Serializer>(problem: &Option<Unusable>, serializer: S) -> Result<S::Ok, S::Error> {
    problem.as_ref().map(ToString::to_string).serialize(serializer)
}

/// Checks every API server of the cluster of a kubeconfig file. The list is empty for Kubernetes.
pub async fn check_kubeconfig(path: &Path) -> Result<Vec<ControlNode>> {
    let source = Kubeconfig::read_from(path).with_context(|| format!("cannot read {}", path.display()))?;
    check(source, failover::WAIT_MAX).await
}

/// Like [`check_kubeconfig`]. A server that does not respond within `deadline` is not ready.
pub async fn check(source: Kubeconfig, deadline: Duration) -> Result<Vec<ControlNode>> {
    let config = addax_standalone::config_of(source.clone()).await?;
    let mut servers = kubeconfig::servers(&source);
    if servers.is_empty() {
        servers.push(config.cluster_url.to_string().trim_end_matches('/').to_owned());
    }
    let probed = join_all(servers.iter().map(|server| probe(&config, server, deadline))).await;
    let known: Vec<(String, Probed)> =
        servers.into_iter().zip(probed.into_iter().collect::<Result<Vec<_>>>()?).collect();
    let own = kubeconfig::control_plane(&source).unwrap_or_default();
    let working = known.iter().rev().filter_map(|(server, probed)| Some((server, probed.as_ref().ok()?.as_ref())));
    let Some((working, view)) = working.max_by_key(|(_, view)| view.map(|view| view.authority(own))) else {
        return Ok(known
            .into_iter()
            .map(|(server, probed)| ControlNode::new(None, server, None, probed.err()))
            .collect());
    };
    let client = failover::single(&config, working)?;
    let listed = async {
        match member::is_served(&client).await {
            true => member::control_nodes(&client).await,
            false => Ok(Vec::new()),
        }
    };
    let late = || format!("the API server at {working} has stopped responding; run this command again");
    let members = tokio::time::timeout(deadline, listed).await.with_context(late)??;
    let mut nodes: Vec<ControlNode> = Vec::new();
    for node in members {
        let name = Some(node.short_name().to_owned());
        let etcd = node.etcd_state();
        let server = node.spec.control_plane.unwrap_or_default().server;
        // The nodes of a local cluster share one API server.
        if nodes.iter().any(|other| other.server == server) {
            continue;
        }
        let probed = match known.iter().find(|(url, _)| *url == server) {
            Some((_, probed)) => probed.clone(),
            None => probe(&config, &server, deadline).await?,
        };
        nodes.push(ControlNode::new(name, server, etcd, problem(probed, view)));
    }
    Ok(nodes)
}

/// Why a server is not ready, given the view of the server that speaks for the cluster.
fn problem(probed: Probed, cluster: Option<&View>) -> Option<Unusable> {
    match (probed, cluster) {
        (Err(problem), _) => Some(problem),
        (Ok(view), Some(cluster)) => {
            view.is_none_or(|view| view.is_separate_from(cluster)).then_some(Unusable::Departed)
        }
        (Ok(_), None) => None,
    }
}

async fn probe(config: &kube::Config, server: &str, deadline: Duration) -> Result<Probed> {
    let probed = tokio::time::timeout(deadline, failover::probe(&failover::single(config, server)?)).await;
    Ok(probed.unwrap_or_else(|_| Err(Unusable::Unreachable("no response".to_owned()))))
}
