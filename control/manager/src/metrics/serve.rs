//! `/metrics` over HTTP, and `/io`: the counters of I/O as JSON, for `addax top`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use addax_proto::engine_v1 as pb;
use axum::extract::State;
use axum::http::{StatusCode, header::CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;

use super::PREFIX;
use super::cluster::Cluster;
use super::io::Io;
use crate::agents::Agents;
use crate::datastore::Datastore;

/// Wait before an address that cannot be had is tried again.
const RETRY: Duration = Duration::from_secs(30);
/// The form of the text.
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Everything there is to tell, gathered anew for each question.
pub(super) fn registry(store: &Arc<Datastore>, io: pb::GetIoStatsResponse) -> Registry {
    let mut registry = Registry::with_prefix(PREFIX);
    store.counters.register(&mut registry);
    registry.register_collector(Box::new(Cluster(store.clone())));
    registry.register_collector(Box::new(Io(io)));
    registry
}

/// Serves metrics until it is dropped.
pub(crate) async fn serve(store: Arc<Datastore>, agents: Arc<Agents>, address: SocketAddr) {
    let router = Router::new().route("/metrics", get(text)).route("/io", get(io)).with_state((store, agents));
    loop {
        let result = match TcpListener::bind(address).await {
            Ok(listener) => {
                tracing::info!(%address, "metrics are served");
                axum::serve(listener, router.clone()).await
            }
            Err(error) => Err(error),
        };
        tracing::warn!(%address, error = ?result.err(), "metrics are not served; tried again");
        tokio::time::sleep(RETRY).await;
    }
}

type Sources = State<(Arc<Datastore>, Arc<Agents>)>;

async fn io(State((store, agents)): Sources) -> Result<Json<pb::GetIoStatsResponse>, (StatusCode, String)> {
    let node = store.read(|observed| observed.this_node.name.clone());
    agents.io_stats(&node).await.map(Json).map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, error.to_string()))
}

async fn text(sources: Sources) -> Response {
    // That the agent does not answer is what the other metrics tell.
    let registry = &registry(&sources.0.0, io(sources.clone()).await.unwrap_or_default().0);
    let mut text = String::new();
    match encode(&mut text, registry) {
        Ok(()) => ([(CONTENT_TYPE, OPEN_METRICS)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}
