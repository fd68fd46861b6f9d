//! Serves `/metrics` over HTTP, and the I/O counters as JSON at `/io` for `addax top`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use addax_api::BackupTarget;
use addax_listener::http::serve_anonymous;
use addax_listener::tls::acceptor_from;
use addax_plan::model::observed::Tabled;
use addax_proto::engine_v1 as pb;
use axum::extract::State;
use axum::http::{StatusCode, header::CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use kube::Api;
use kube::api::ListParams;
use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;

use super::PREFIX;
use super::cluster::Cluster;
use super::io::Io;
use crate::agents::Agents;
use crate::datastore::Datastore;

/// Delay before binding the address is retried.
const RETRY: Duration = Duration::from_secs(30);
/// Deadline for listing the backup targets during a scrape.
const LIST_DEADLINE: Duration = Duration::from_secs(2);
/// The content type of `/metrics`.
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Builds the registry of all metrics for one scrape.
pub(super) fn registry(store: &Arc<Datastore>, io: pb::GetIoStatsResponse, targets: Vec<BackupTarget>) -> Registry {
    let mut registry = Registry::with_prefix(PREFIX);
    store.metrics.register(&mut registry, super::help);
    registry.register_collector(Box::new(Cluster(store.clone(), targets)));
    registry.register_collector(Box::new(store.read(|observed| Io::new(observed, io))));
    registry
}

/// The address and the certificate of the metrics server.
#[derive(Clone, Debug)]
pub struct MetricsConfig {
    /// The address to listen on.
    pub listen: SocketAddr,
    /// A directory with `tls.crt` and `tls.key`, or `None` for plain HTTP. Replaced files apply to the next connection.
    pub tls_dir: Option<PathBuf>,
}

/// Serves metrics until the future is dropped.
pub(crate) async fn serve(
    store: Arc<Datastore>,
    agents: Arc<Agents>,
    targets: Api<BackupTarget>,
    config: MetricsConfig,
) {
    let router = Router::new().route("/metrics", get(text)).route("/io", get(io)).with_state((store, agents, targets));
    let address = config.listen;
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => {
                tracing::info!(%address, "serving metrics");
                return serve_anonymous(listener, router, || acceptor_from(config.tls_dir.as_deref())).await;
            }
            Err(error) => tracing::warn!(%address, %error, "cannot listen for metrics requests; retrying"),
        }
        tokio::time::sleep(RETRY).await;
    }
}

type Sources = State<(Arc<Datastore>, Arc<Agents>, Api<BackupTarget>)>;

async fn io(State((store, agents, _)): Sources) -> Result<Json<pb::GetIoStatsResponse>, (StatusCode, String)> {
    let node = store.read(|observed| observed.this_node.name.clone());
    agents.io_stats(&node).await.map(Json).map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, error.to_string()))
}

/// Lists the backup targets, which no manager watches or owns. Only the owner of the first Node reports them.
async fn backup_targets(State((store, _, targets)): Sources) -> Option<Vec<BackupTarget>> {
    let is_reporter =
        store.read(|observed| observed.nodes.iter().next().is_some_and(|node| node.owner() == observed.this_node.name));
    if !is_reporter {
        return None;
    }
    let listed = tokio::time::timeout(LIST_DEADLINE, targets.list(&ListParams::default())).await.ok()?;
    listed.inspect_err(|error| tracing::warn!(%error, "cannot list the backup targets")).ok().map(|list| list.items)
}

async fn text(sources: Sources) -> Response {
    let targets = backup_targets(sources.clone()).await.unwrap_or_default();
    // Ignore an unresponsive agent, which the other metrics report.
    let registry = &registry(&sources.0.0, io(sources.clone()).await.unwrap_or_default().0, targets);
    let mut text = String::new();
    match encode(&mut text, registry) {
        Ok(()) => ([(CONTENT_TYPE, OPEN_METRICS)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}
