//! Serves `/metrics` over HTTP, and the I/O counters as JSON at `/io` for `addax top`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use addax_api::BackupTarget;
use addax_api::auto_restore::WaitingClaim;
use addax_listener::http::serve_anonymous;
use addax_listener::tls::acceptor_from;
use addax_plan::usability::Component;
use addax_proto::engine_v1 as pb;
use axum::extract::State;
use axum::http::{StatusCode, header::CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{Event, Pod};
use kube::api::ListParams;
use kube::{Api, Client};
use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;
use serde::de::DeserializeOwned;
use tokio::net::TcpListener;

use super::PREFIX;
use super::cluster::{Cluster, Unwatched, reports_cluster};
use super::io::Io;
use crate::agents::Agents;
use crate::datastore::Datastore;

/// Delay before binding the address is retried.
const RETRY: Duration = Duration::from_secs(30);
/// Deadline of each request to an API server during a scrape.
const FETCH_DEADLINE: Duration = Duration::from_secs(2);
/// The content type of `/metrics`.
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Builds the registry of all metrics for one scrape.
pub(super) fn registry(store: &Arc<Datastore>, io: pb::GetIoStatsResponse, unwatched: Unwatched) -> Registry {
    let mut registry = Registry::with_prefix(PREFIX);
    store.metrics.register(&mut registry, super::help);
    registry.register_collector(Box::new(Cluster(store.clone(), unwatched)));
    registry.register_collector(Box::new(store.read(|observed| Io::new(observed, io))));
    registry
}

/// Returns the name of each control node and whether its API server is ready, given the deadline of one request.
pub type ApiServerCheck = Arc<dyn Fn(Duration) -> BoxFuture<'static, Option<Vec<(String, bool)>>> + Send + Sync>;

/// The configuration of the metrics server.
#[derive(Clone)]
pub struct MetricsConfig {
    /// The address to listen on.
    pub listen: SocketAddr,
    /// A directory with `tls.crt` and `tls.key`, or `None` for plain HTTP. Replaced files apply to the next connection.
    pub tls_dir: Option<PathBuf>,
    /// Checks the control nodes of plain hosts. `None` in any other cluster.
    pub check_api_servers: Option<ApiServerCheck>,
}

impl std::fmt::Debug for MetricsConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MetricsConfig").field("listen", &self.listen).finish_non_exhaustive()
    }
}

/// Serves metrics until the future is dropped.
pub(crate) async fn serve(
    store: Arc<Datastore>,
    agents: Arc<Agents>,
    client: Client,
    namespace: String,
    config: MetricsConfig,
) {
    let sources = Sources { store, agents, client, namespace, check_api_servers: config.check_api_servers.clone() };
    let router = Router::new().route("/metrics", get(text)).route("/io", get(io)).with_state(Arc::new(sources));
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

/// The state of the HTTP handlers.
struct Sources {
    store: Arc<Datastore>,
    agents: Arc<Agents>,
    client: Client,
    namespace: String,
    check_api_servers: Option<ApiServerCheck>,
}

impl Sources {
    async fn io(&self) -> Result<pb::GetIoStatsResponse, String> {
        let node = self.store.read(|observed| observed.this_node.name.clone());
        self.agents.io_stats(&node).await.map_err(|error| error.to_string())
    }

    /// Fetches the state that no manager watches, if this manager reports it. A part that fails is left out.
    async fn unwatched(&self) -> Unwatched {
        if !self.store.is_alive() || !self.store.read(reports_cluster) {
            return Unwatched::default();
        }
        let targets = Api::<BackupTarget>::namespaced(self.client.clone(), &self.namespace);
        // Only a cluster of Kubernetes has a selector, pods and claims.
        let selector = self.store.read(|observed| Component::selector(observed.nodes.iter()));
        let pods = async {
            // The cache of the API server is sufficient, and spares etcd a list of one pod for each node.
            let params = ListParams::default().labels(selector.as_ref()?).match_any();
            list(Api::<Pod>::namespaced(self.client.clone(), &self.namespace), params).await
        };
        let api_servers = async { self.check_api_servers.as_ref()?(FETCH_DEADLINE).await };
        let waiting = async {
            selector.as_ref()?;
            list(Api::<Event>::namespaced(self.client.clone(), &self.namespace), WaitingClaim::selector()).await
        };
        let (targets, pods, waiting, api_servers) =
            tokio::join!(list(targets, ListParams::default()), pods, waiting, api_servers);
        Unwatched {
            targets: targets.unwrap_or_default(),
            pods,
            waiting: waiting.unwrap_or_default(),
            api_servers: api_servers.unwrap_or_default(),
        }
    }
}

async fn list<K: Clone + DeserializeOwned + std::fmt::Debug>(api: Api<K>, params: ListParams) -> Option<Vec<K>> {
    let listed = tokio::time::timeout(FETCH_DEADLINE, api.list(&params)).await.ok()?;
    listed
        .inspect_err(|error| tracing::warn!(%error, "cannot list objects for the metrics"))
        .ok()
        .map(|list| list.items)
}

async fn io(State(sources): State<Arc<Sources>>) -> Result<Json<pb::GetIoStatsResponse>, (StatusCode, String)> {
    sources.io().await.map(Json).map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, error))
}

async fn text(State(sources): State<Arc<Sources>>) -> Response {
    let (io, unwatched) = tokio::join!(sources.io(), sources.unwatched());
    // Ignore an unresponsive agent, which the other metrics report.
    let registry = &registry(&sources.store, io.unwrap_or_default(), unwatched);
    let mut text = String::new();
    match encode(&mut text, registry) {
        Ok(()) => ([(CONTENT_TYPE, OPEN_METRICS)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}
