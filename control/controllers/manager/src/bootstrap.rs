//! Startup and shutdown of a manager.
//!
//! *Order.* The watches start first and complete their initial lists, so that no plan sees a partial cache. The lease
//! is acquired next, and nothing is done before it is held. The agent streams and the controllers start last; the first
//! reconciles create this node's Node and InstanceManager and any missing Settings. Shutdown runs in reverse: the
//! controllers stop and finish their reconciles, the streams are closed, and the lease is released.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use addax_api::node::{DiskSpec, KernelFeatures};
use addax_credentials::client::ControllerClient;
use addax_credentials::host_keys::KeySource;
use addax_credentials::tls::AgentTls;
use addax_plan::model::observed::ThisNode;
use addax_reconcile::{Metrics, Untyped, fill_caches};
use futures::future::{BoxFuture, join};
use k8s_openapi::api::coordination::v1::Lease;
use kube::{Api, Client};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use crate::act::Actor;
use crate::agents::Agents;
use crate::controllers::Controllers;
use crate::datastore::{Datastore, caches, kubernetes, secrets, watch};
use crate::lease::LeaseKeeper;
use crate::metrics::{self, MetricsConfig};

/// The configuration of a manager.
#[derive(Clone)]
pub struct ManagerConfig {
    /// Name of the node.
    pub node: String,
    /// `ip:port` of the node's agent.
    pub agent_address: String,
    /// Name and spec of the disk that a newly created Node object gets.
    pub default_disk: Option<(String, DiskSpec)>,
    /// Whether the node is a witness while it has no disk.
    pub is_witness: bool,
    /// Probes the node's kernel. It may block.
    pub probe_kernel: fn() -> KernelFeatures,
    /// The API server.
    pub client: Client,
    /// Certificates for connections to agents. `None` uses plaintext gRPC, for tests.
    pub tls: Option<AgentTls>,
    /// The namespace of all objects.
    pub namespace: String,
    /// Configuration of the metrics server.
    pub metrics: Option<MetricsConfig>,
    /// The cluster controller, which delivers host keys. With `None` the manager reads Secrets directly.
    pub controller: Option<ControllerClient>,
}

impl std::fmt::Debug for ManagerConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ManagerConfig")
            .field("node", &self.node)
            .field("agent_address", &self.agent_address)
            .field("default_disk", &self.default_disk)
            .field("namespace", &self.namespace)
            .finish_non_exhaustive()
    }
}

/// Why a manager cannot run.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ManagerError {
    /// The node name is invalid.
    #[error(transparent)]
    Name(#[from] addax_api::name::NameError),
    /// The agent address is invalid.
    #[error("agent_address: '{value}' must be ip:port")]
    AgentAddress {
        /// The value given.
        value: String,
    },
    /// The namespace is not the only supported one.
    #[error("namespace: '{value}' must be '{}'", addax_api::NAMESPACE)]
    Namespace {
        /// The value given.
        value: String,
    },
    /// The certificates are invalid.
    #[error("the certificates for agents cannot be used: {0}")]
    Tls(#[source] tonic::transport::Error),
}

/// A task that runs on one node of the cluster.
pub struct Singleton {
    /// Starts the task. It receives the metrics that the manager serves.
    pub start: Box<dyn Fn(Metrics) -> BoxFuture<'static, ()> + Send + Sync>,
    /// The nodes that can run the task. `None` stands for all nodes.
    pub candidates: tokio::sync::watch::Receiver<Option<BTreeSet<String>>>,
}

impl std::fmt::Debug for Singleton {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Singleton").finish_non_exhaustive()
    }
}

impl Singleton {
    /// Runs the task whenever `node` is the first live candidate.
    async fn run(self, node: &str, store: &Datastore) {
        let Self { start, mut candidates } = self;
        let mut live = store.live_nodes.subscribe();
        let mut wait_until_elected = async |wanted: bool| loop {
            let is_elected = {
                let candidates = candidates.borrow_and_update();
                let is_candidate = |name: &&String| candidates.as_ref().is_none_or(|all| all.contains(*name));
                live.borrow_and_update().iter().find(is_candidate).is_some_and(|first| first == node)
            };
            if is_elected == wanted {
                return;
            }
            tokio::select! {
                _ = live.changed() => {}
                Ok(()) = candidates.changed() => {}
            }
        };
        loop {
            wait_until_elected(true).await;
            let work = async {
                start(store.metrics.clone()).await;
                std::future::pending().await
            };
            tokio::select! {
                () = work => {}
                () = wait_until_elected(false) => {}
            }
        }
    }
}

/// The manager of one node.
#[derive(Debug)]
pub struct Manager {
    store: Arc<Datastore>,
    agents: Arc<Agents>,
    config: ManagerConfig,
    /// Cancels the background tasks that the controllers depend on, even if the future is dropped early.
    end: DropGuard,
    tasks: TaskTracker,
}

impl Manager {
    /// Runs until `shutdown`. Waits for the API server if it is unreachable.
    ///
    /// # Errors
    /// See [`ManagerError`]. Only an invalid configuration causes an error.
    pub fn run(config: ManagerConfig, shutdown: CancellationToken) -> BoxFuture<'static, Result<(), ManagerError>> {
        Self::run_with(config, shutdown, None)
    }

    /// Like [`Self::run`], and also runs `singleton` for as long as this node is its first live candidate in the order of
    /// names. Two managers may run it at the same time while they disagree about which nodes are alive.
    ///
    /// # Errors
    /// See [`Self::run`].
    pub fn run_with(
        config: ManagerConfig,
        shutdown: CancellationToken,
        singleton: Option<Singleton>,
    ) -> BoxFuture<'static, Result<(), ManagerError>> {
        // A boxed future is compiled in this crate, and not in every crate that awaits it.
        Box::pin(async move {
            let manager = Self::new(config)?;
            let elected = async {
                if let Some(singleton) = singleton {
                    singleton.run(&manager.config.node, &manager.store).await;
                }
            };
            tokio::join!(manager.serve(&shutdown), shutdown.run_until_cancelled(elected));
            // Reconciles have finished or were abandoned, so the background tasks can stop.
            manager.end.disarm().cancel();
            manager.tasks.close();
            manager.tasks.wait().await;
            Ok(())
        })
    }

    fn new(config: ManagerConfig) -> Result<Self, ManagerError> {
        addax_api::name::validate_node_name(&config.node)?;
        let Ok(agent) = config.agent_address.parse::<SocketAddr>() else {
            return Err(ManagerError::AgentAddress { value: config.agent_address });
        };
        if config.namespace != addax_api::NAMESPACE {
            return Err(ManagerError::Namespace { value: config.namespace });
        }
        let published = |MetricsConfig { listen, tls_dir, .. }: &MetricsConfig| {
            let ip = if listen.ip().is_unspecified() { agent.ip() } else { listen.ip() };
            format!("{}{}", if tls_dir.is_some() { "https://" } else { "" }, SocketAddr::new(ip, listen.port()))
        };
        let this_node = ThisNode {
            name: config.node.clone(),
            metrics_address: config.metrics.as_ref().map(published).unwrap_or_default(),
            agent_address: config.agent_address.clone(),
            default_disk: config.default_disk.clone(),
            is_witness: config.is_witness,
            kernel: KernelFeatures::default(),
        };
        let store = Arc::new(Datastore::new(this_node));
        let agents = Arc::new(Agents::new(store.clone(), config.tls.clone()).map_err(ManagerError::Tls)?);
        Ok(Self { store, agents, config, end: CancellationToken::new().drop_guard(), tasks: TaskTracker::new() })
    }

    async fn serve(&self, shutdown: &CancellationToken) {
        let ManagerConfig { client, namespace, node, .. } = &self.config;
        let end = self.end.token().clone();
        if let Some(config) = self.config.metrics.clone() {
            self.tasks.spawn(end.clone().run_until_cancelled_owned(metrics::serve(
                self.store.clone(),
                self.agents.clone(),
                client.clone(),
                namespace.clone(),
                config,
            )));
        }
        let keys =
            self.config.controller.clone().map_or_else(|| KeySource::Secrets(client.clone()), KeySource::Controller);
        self.tasks.spawn(end.clone().run_until_cancelled_owned(secrets::follow_needed(self.store.clone(), keys)));
        self.tasks.spawn(end.clone().run_until_cancelled_owned(kubernetes::run(self.store.clone(), client.clone())));
        let kernel = self.store.clone().follow_kernel(self.config.probe_kernel);
        self.tasks.spawn(end.clone().run_until_cancelled_owned(kernel));
        let leases = Untyped::of::<Lease>(client, Some(namespace));
        let leases_listed = CancellationToken::new();
        let lease_watch = watch::follow_leases(self.store.clone(), leases, leases_listed.clone());
        self.tasks.spawn(end.clone().run_until_cancelled_owned(lease_watch));
        let caches = caches(&self.store);
        let filled = fill_caches(&caches, client, namespace, &self.store.metrics, &self.store.watches_stale);
        let listed = join(filled, leases_listed.cancelled());
        let Some((_watches, ())) = shutdown.run_until_cancelled(listed).await else { return };
        tracing::info!(node, "the cache is synced");
        let held = CancellationToken::new();
        let lease = LeaseKeeper::new(Api::namespaced(client.clone(), namespace), self.store.clone(), node);
        self.tasks.spawn(lease.run(held.clone(), end.clone()));
        if shutdown.run_until_cancelled(held.cancelled()).await.is_none() {
            return;
        }
        self.tasks.spawn(self.agents.clone().run(end.clone()));
        self.tasks.spawn(end.clone().run_until_cancelled_owned(self.agents.clone().follow_devices(node.clone())));
        let store = self.store.clone();
        self.tasks.spawn(async move { store.watch_expiry(end).await });
        let actor = Actor::new(self.store.clone(), &caches, self.agents.clone(), client.clone(), namespace.clone());
        self.store.wake_everything();
        Arc::new(Controllers::new(self.store.clone(), actor)).run(shutdown.clone()).await;
    }
}
