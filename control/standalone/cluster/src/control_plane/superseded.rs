//! Stops a control node that was restored from an old image (one control plane, rule 39; ADR 87).
//!
//! A machine that was the only control node when its image was taken needs no quorum. The other nodes ignore it, but it could
//! serve its own outdated replicas. It therefore looks for an API server on every node that it knows, before it listens and
//! periodically afterwards.
//!
//! *Invariants.* Only a working API server with the name of this control plane counts, so a node without the CA's key cannot
//! stop a control node. Once the machine is marked, it starts no process until `addax join` or a recovery removes the mark.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use addax_api::Node;
use addax_apiserver::Etcd;
use addax_apiserver::store::{Scope, Store, StoreError};
use anyhow::{Result, anyhow};
use futures::future::join_all;
use kube::config::Kubeconfig;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::layout::{Cluster, Layout, write_durable};
use crate::{access, failover, kubeconfig, pki, process, salvage};

const INTERVAL: Duration = Duration::from_secs(5);
/// Deadline of one request. A node that is switched off delays the start of the API server by this time.
const DEADLINE: Duration = Duration::from_secs(2);

fn mark(layout: &Layout) -> PathBuf {
    layout.api_file().with_file_name("superseded")
}

/// The URL of the API server that has superseded this machine's.
pub(super) fn by(layout: &Layout) -> Option<String> {
    fs::read_to_string(mark(layout)).ok()
}

/// Fails if this machine is marked as superseded.
pub(crate) fn check(layout: &Layout) -> Result<()> {
    by(layout).map_or(Ok(()), |server| Err(error(layout, &server)))
}

/// Removes the mark.
pub(crate) fn clear(layout: &Layout) -> Result<()> {
    crate::delete(&mark(layout))
}

fn error(layout: &Layout, server: &str) -> anyhow::Error {
    let node = layout.require().ok().and_then(|cluster| cluster.nodes.into_iter().next());
    let node = node.map(|node| node.name).unwrap_or_default();
    anyhow!(
        "node {node} does not run, because its control plane was superseded by the one at {server}; this machine was probably \
         restored from an old image. To add it again, run `addax node rm {node}` and `addax join-token {node} --control-plane` \
         on a working control node, and then `addax join TOKEN` here"
    )
}

/// Marks this machine, stops its other processes, and returns the error with which the API server exits.
pub(super) async fn stop(layout: &Layout, server: &str) -> anyhow::Error {
    let marked = write_durable(&mark(layout), server.as_bytes(), 0o600);
    if let Err(error) = marked.and(process::stop_in_order(layout, true).await) {
        tracing::warn!("{error:#}");
    }
    error(layout, server)
}

/// Returns a server that has superseded this one, which has not opened its store yet.
pub(super) async fn find_at_start(
    layout: &Layout,
    cluster: &Cluster,
    etcd: Option<&Etcd>,
) -> Result<Option<String>, StoreError> {
    if !is_only_voter(cluster, etcd).await? {
        return Ok(None);
    }
    let store = match etcd {
        Some(Etcd(client)) => Store::on_etcd(client.clone(), salvage::store_options()).await?,
        None => Store::open(&layout.api_file(), salvage::store_options())?,
    };
    Ok(find(layout, cluster, &store).await)
}

/// Waits until a server has superseded this one, and returns it.
pub(super) async fn wait(layout: &Layout, cluster: &Cluster, etcd: Option<&Etcd>, store: &Store) -> String {
    loop {
        if is_only_voter(cluster, etcd).await.unwrap_or(false)
            && let Some(server) = find(layout, cluster, store).await
        {
            return server;
        }
        sleep(INTERVAL).await;
    }
}

pub(super) async fn is_only_voter(cluster: &Cluster, etcd: Option<&Etcd>) -> Result<bool, StoreError> {
    let Some(Etcd(client)) = etcd else { return Ok(cluster.is_shared()) };
    let listed = timeout(DEADLINE, super::etcd_calls::members(client)).await.ok().and_then(Result::ok);
    let listed = listed.ok_or_else(|| StoreError::Unavailable("its member is not a running voter yet".to_owned()))?;
    Ok(listed.iter().filter(|member| !member.is_learner).count() == 1)
}

async fn find(layout: &Layout, cluster: &Cluster, store: &Store) -> Option<String> {
    let source = Kubeconfig::from_yaml(&layout.kubeconfig_of(cluster, pki::ADMIN).ok()?).ok()?;
    let config = crate::config_of(source).await.ok()?;
    let nodes = store.list(&Scope::resource(access::key::<Node>("").resource, None), None, None).ok()?;
    let others = nodes.entries.iter().filter(|(key, _)| cluster.node(&key.name).is_err());
    let agents =
        others.filter_map(|(_, node)| node.value["status"]["agentAddress"].as_str()?.parse::<SocketAddr>().ok());
    let revision_at = async |agent: SocketAddr| {
        let address = SocketAddr::new(agent.ip(), cluster.api_port);
        // The port is normally closed, which the API client would log as an error each time.
        timeout(DEADLINE, TcpStream::connect(address)).await.ok()?.ok()?;
        let url = format!("https://{address}");
        let own = cluster.control_plane();
        if let Some(view) = probe(&config, &url, kubeconfig::server_name(own)).await? {
            return Some((view.revision, url));
        }
        // A server that rejects this node may be the outdated one, unless it is a successor.
        let response = probe(&config, &url, kubeconfig::successor_name(own)).await;
        response.is_some().then_some((u64::MAX, url))
    };
    let (revision, url) = join_all(agents.map(revision_at)).await.into_iter().flatten().max()?;
    // A server with the same store is never ahead of a later linearizable read.
    store.refresh().await.ok()?;
    (revision > store.revision()).then_some(url)
}

/// Returns the response of the server at `url`, if it works and has the DNS name `name`.
async fn probe(config: &kube::Config, url: &str, name: String) -> Option<Option<failover::View>> {
    let client = failover::named(config, url, name).ok()?;
    timeout(DEADLINE, failover::probe(&client)).await.ok()?.ok()
}
