//! Configuration and startup of the agent.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use addax_credentials::Identity;
use addax_credentials::tls::{TlsError, TlsFiles};
use addax_listener::http::serve_connection;
use addax_proto::engine_v1 as pb;
use axum::middleware::from_fn_with_state;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures::future::LocalBoxFuture;
use pb::event::Object;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use crate::declarations::Declarations;
use crate::diagnose::DataPlaneLocation;
use crate::disk::{DiskContext, Disks, clean_stop};
use crate::engine::{EngineContext, Engines, Evidence};
use crate::error::{AgentError, blocking};
use crate::hub::{Hub, Key};
use crate::machine::Machine;
use crate::membership_store::{KubeStore, MembershipStore};
use crate::replica::{Peers, ReplicaContext, Replicas};
use crate::server::Services;
use crate::server::authorize::{CallerKey, Callers, authorize};
use crate::state::system_disk::Health;
use crate::state::{BootFiles, DiskStore, EngineStore, EvidenceStore, memory, reserve};
use crate::supervise::images::Images;
use crate::supervise::isolated::Isolator;
use crate::supervise::{self, DataPlaneConfig, PlaneStatus, Supervision, limit_rebuilds};

/// Maximum number of authenticated connections: one from each other agent, and a few from managers.
const CONNECTIONS_MAX: usize = 2048;

/// Time for which a connection waits for its key to be listed, because this node may learn of a new one a moment late.
const CALLER_DELAY: Duration = Duration::from_secs(2);

/// Interval between two checks of the system disk.
const SYSTEM_DISK_INTERVAL: Duration = Duration::from_secs(5);

/// Configuration of the agent.
#[derive(Clone, Debug)]
pub struct AgentConfig {
    /// Name of the node.
    pub node: String,
    /// Listen address of the gRPC server. Port 0 selects a free port; see [`Agent::address`].
    pub listen: SocketAddr,
    /// The data plane.
    pub data_plane: DataPlaneConfig,
    /// Directory for the PID file, the log, and the state of disks, replicas and engines. It must persist across
    /// reboots.
    pub runtime_dir: PathBuf,
    /// TLS certificates. `None` serves plain gRPC, for tests.
    pub tls: Option<TlsFiles>,
}

/// Why an agent cannot run.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// The data plane is not one of Addax.
    #[error(transparent)]
    DataPlane(#[from] supervise::UnsupportedProgram),
    /// The runtime directory cannot be used.
    #[error("cannot use runtime directory {path}: {source}")]
    RuntimeDir {
        /// The directory.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The process lacks a thread or a file descriptor.
    #[error("cannot start the probes of other nodes: {0}; check the limits on threads and open files")]
    Prober(std::io::Error),
    /// The address is in use or does not belong to this machine.
    #[error("cannot listen at {address}: {source}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The certificates cannot be loaded.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The certificates are invalid.
    #[error(transparent)]
    Certificates(#[from] addax_listener::tls::TlsError),
    /// Any other error.
    #[error(transparent)]
    Agent(#[from] AgentError),
}

/// A started agent.
#[derive(Debug)]
pub struct Agent {
    config: AgentConfig,
    listener: TcpListener,
    services: Services,
    /// The gRPC services of crates above the agent.
    routes: Routes,
    plane: watch::Receiver<PlaneStatus>,
    callers: Option<Callers>,
    /// Stops the agent's background tasks, including the supervisor. The gRPC server has its own token.
    shutdown: CancellationToken,
}

impl Agent {
    /// Runs an agent against a Kubernetes API until `shutdown`. Without `callers`, it accepts every certificate of
    /// its CA, with the identity that the certificate names. `routes` creates additional gRPC services, which share the
    /// agent's listener and authorization.
    ///
    /// # Errors
    /// See [`RunError`].
    pub fn run(
        config: AgentConfig,
        client: kube::Client,
        callers: Option<Callers>,
        routes: fn(Services) -> Routes,
        shutdown: CancellationToken,
    ) -> LocalBoxFuture<'static, Result<(), RunError>> {
        // A boxed future is compiled in this crate, and not in every crate that awaits it.
        Box::pin(async move {
            let mut agent = Self::start(config, Arc::new(KubeStore::new(client.clone())), &shutdown).await?;
            let declarations = Declarations { client, node: agent.config.node.clone() };
            agent.services.replicas.enable_verification(declarations.clone(), agent.config.tls.clone());
            agent.services.declarations = Some(declarations);
            agent.routes = routes(agent.services.clone());
            agent.callers = callers;
            agent.serve(shutdown).await
        })
    }

    /// Starts the data plane, replicas and engines, and binds the listener. Requests are served once [`Self::serve`]
    /// runs.
    ///
    /// # Errors
    /// See [`RunError`].
    pub async fn start(
        config: AgentConfig,
        membership_store: Arc<dyn MembershipStore>,
        shutdown: &CancellationToken,
    ) -> Result<Self, RunError> {
        Self::start_on(Machine::this(), config, membership_store, shutdown).await
    }

    /// Like [`Self::start`], with explicit machine and boot IDs.
    ///
    /// # Errors
    /// See [`RunError`].
    pub async fn start_on(
        machine: Machine,
        config: AgentConfig,
        membership_store: Arc<dyn MembershipStore>,
        shutdown: &CancellationToken,
    ) -> Result<Self, RunError> {
        config.data_plane.program.as_deref().map_or(Ok(()), supervise::check_program)?;
        let runtime_dir = config.runtime_dir.clone();
        let unusable = |source| RunError::RuntimeDir { path: config.runtime_dir.clone(), source };
        let made = runtime_dir.clone();
        let boot = machine.boot().to_owned();
        let prepare = move || {
            std::fs::create_dir_all(&made)?;
            reserve::create(&made);
            memory::attach(&made)?;
            clean_stop::resume(&made, &boot)
        };
        let machine = machine.with_kept_boot(&blocking(prepare).await?.map_err(unusable)?);
        let open =
            move || (DiskStore::open(&runtime_dir), EngineStore::open(&runtime_dir), EvidenceStore::open(&runtime_dir));
        let (disk_store, store, evidence_store) = blocking(open).await?;
        let listen = |source| RunError::Listen { address: config.listen, source };
        let listener = TcpListener::bind(config.listen).await.map_err(listen)?;

        let shutdown = shutdown.child_token();
        let data = &config.data_plane;
        let supervision =
            Supervision::new(data.program.clone(), data.args(), data.rpc_socket.clone(), config.runtime_dir.clone());
        let images = Images::open(supervision.images.clone());
        let plane = supervise::start(Supervision { image: images.wanted.subscribe(), ..supervision }, shutdown.clone());
        let hub = Hub::default();
        let context = DiskContext {
            node: config.node.clone(),
            plane: plane.clone(),
            hub: hub.clone(),
            shutdown: shutdown.clone(),
        };
        let disks = Disks::open(disk_store, context);
        let context = ReplicaContext {
            node: config.node.clone(),
            membership_store: membership_store.clone(),
            directory: crate::state::replica_cache_dir(&config.runtime_dir),
            boot_files: BootFiles::new(&config.runtime_dir, &machine),
            plane: plane.clone(),
            hub: hub.clone(),
            data_address: data.address,
            machine: machine.clone(),
            shutdown: shutdown.clone(),
        };
        let replicas = Replicas::open(disks.clone(), context).await?;
        let (rebuild_limit, limit) = watch::channel(0);
        let runtime_dir = config.runtime_dir.clone();
        let isolator = Isolator {
            config: data.clone(),
            runtime_dir: runtime_dir.clone(),
            images: images.clone(),
            rebuild_limit: limit.clone(),
        };
        let context = EngineContext {
            paths: Default::default(),
            evidence: Evidence::new(evidence_store),
            isolator: data.program.is_some().then_some(isolator),
            boot_files: BootFiles::new(&config.runtime_dir, &machine),
            plane: plane.clone(),
            hub: hub.clone(),
            data_address: data.address,
            membership_store,
            peers: Peers::new(replicas.clone(), config.tls.clone()),
            machine,
            shutdown: shutdown.clone(),
        };
        let engines = Engines::open(store, context.clone());
        tokio::spawn(crate::engine::paths::run(context));
        tokio::spawn(shutdown.clone().run_until_cancelled_owned(limit_rebuilds(plane.clone(), limit.clone())));
        let (health, system_disk) = watch::channel(Health::default());
        let monitor = monitor_system_disk(runtime_dir.clone(), engines.clone(), health);
        tokio::spawn(shutdown.clone().run_until_cancelled_owned(monitor));
        tokio::spawn(shutdown.clone().run_until_cancelled_owned(publish_info(
            config.node.clone(),
            data.address,
            hub.clone(),
            plane.clone(),
            limit,
            images.present.subscribe(),
            system_disk,
        )));
        let (probes, requests) = watch::channel(pb::Probes::default());
        let prober = crate::reach::start(hub.clone(), requests, plane.clone(), data.address, shutdown.clone());
        prober.await.map_err(RunError::Prober)?;
        let data_plane_location =
            DataPlaneLocation { node: config.node.clone(), runtime_dir, socket: data.rpc_socket.clone() };
        let services = Services {
            disks,
            replicas,
            engines,
            hub,
            rebuild_limit,
            probes,
            images,
            data_plane_location,
            declarations: None,
            shutdown: shutdown.clone(),
        };
        Ok(Self { config, listener, services, routes: Routes::default(), plane, callers: None, shutdown })
    }

    /// Returns the address of the gRPC server.
    ///
    /// # Errors
    /// Fails if the socket's address cannot be read.
    pub fn address(&self) -> std::io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Serves requests until `shutdown` is cancelled.
    ///
    /// # Errors
    /// See [`RunError`].
    pub async fn serve(self, shutdown: CancellationToken) -> Result<(), RunError> {
        let Self { config, listener, services, routes, plane, callers, shutdown: tasks } = self;
        let (health, health_service) = tonic_health::server::health_reporter();
        health.set_serving::<pb::events_server::EventsServer<Services>>().await;
        tokio::spawn(publish_health(health, plane, tasks.clone()));
        let tls = config.tls.as_ref().map(|files| Ok::<_, RunError>(files.read()?.acceptor()?)).transpose()?;
        if tls.is_none() {
            tracing::warn!("the agent serves gRPC without TLS, so every client has full access");
        }
        if let Some(callers) = callers.clone() {
            tokio::spawn(
                tasks.clone().run_until_cancelled_owned(apply_revocations(callers, services.replicas.clone())),
            );
        }
        let router = routes
            .add_service(health_service)
            .add_service(pb::disks_server::DisksServer::new(services.clone()))
            .add_service(pb::replicas_server::ReplicasServer::new(services.clone()))
            .add_service(pb::engines_server::EnginesServer::new(services.clone()))
            .add_service(pb::data_planes_server::DataPlanesServer::new(services.clone()))
            .add_service(pb::events_server::EventsServer::new(services))
            .into_axum_router()
            .layer(from_fn_with_state((config.node.clone(), callers.clone()), authorize));
        let address = listener.local_addr().unwrap_or(config.listen);
        tracing::info!(node = %config.node, %address, "the agent is up");
        // Cancelling `shutdown` also cancels its child `tasks`, which ends the watch streams so that the connections
        // can drain.
        addax_listener::serve(listener, CONNECTIONS_MAX, &shutdown, |stream, handshake| {
            let tls = tls.clone();
            let router = router.clone();
            let callers = callers.clone();
            let shutdown = shutdown.clone();
            let prepare = move |caller: Option<Identity>, key: Option<String>| {
                handshake.complete();
                move |extensions: &mut axum::http::Extensions| {
                    extensions.insert(caller.clone());
                    extensions.insert(CallerKey(key.clone()));
                }
            };
            async move {
                let Some(tls) = tls else {
                    return serve_connection(stream, router, &shutdown, prepare(Some(Identity::Admin), None)).await;
                };
                let stream = tls.accept(stream).await?;
                let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
                let Some(mut callers) = callers else {
                    let caller = certificate.and_then(|certificate| Identity::from_certificate(certificate));
                    return serve_connection(stream, router, &shutdown, prepare(caller, None)).await;
                };
                let key = certificate.and_then(|certificate| addax_credentials::public_key(certificate)).unwrap_or_default();
                // A closed connection counts as temporary for the caller, but a denied call would not.
                drop(tokio::time::timeout(CALLER_DELAY, callers.wait_for(|all| all.accepted.contains_key(&key))).await);
                let caller = callers.borrow().accepted.get(&key).cloned();
                let revoked = "the caller is not a member of the cluster";
                caller.as_ref().ok_or(revoked)?;
                tokio::select! {
                    result = serve_connection(stream, router, &shutdown, prepare(caller.clone(), Some(BASE64_STANDARD.encode(&key)))) => result,
                    true = async { callers.wait_for(|all| all.accepted.get(&key) != caller.as_ref()).await.is_ok() } => Err(revoked.into()),
                }
            }
        })
        .await;
        tasks.cancel();
        Ok(())
    }
}

/// Tells the replicas which keys are revoked, at the start and after every change.
async fn apply_revocations(mut callers: Callers, replicas: Replicas) {
    loop {
        replicas
            .set_revoked(callers.borrow_and_update().revoked.iter().map(|key| BASE64_STANDARD.encode(key)).collect());
        if callers.changed().await.is_err() {
            return;
        }
    }
}

/// Checks the system disk periodically, and completes the writes that it has missed once it works again.
async fn monitor_system_disk(state_directory: PathBuf, engines: Engines, health: watch::Sender<Health>) {
    loop {
        let last = health.borrow().clone();
        let directory = state_directory.clone();
        let found = blocking(move || last.check(&directory)).await.unwrap_or_default();
        health.send_if_modified(|known| std::mem::replace(known, found.clone()) != found);
        if found.error.is_none()
            && let Err(error) = engines.write_back().await
        {
            tracing::warn!(%error, "cannot write the state of the engines back to the system disk");
        }
        tokio::time::sleep(SYSTEM_DISK_INTERVAL).await;
    }
}

/// Publishes the version and status of the agent and its data plane.
async fn publish_info(
    node: String,
    data_address: SocketAddr,
    hub: Hub,
    mut plane: watch::Receiver<PlaneStatus>,
    mut limit: watch::Receiver<u64>,
    mut images: watch::Receiver<Vec<pb::Image>>,
    mut system_disk: watch::Receiver<Health>,
) {
    loop {
        let info = describe(&node, &plane.borrow_and_update(), *limit.borrow_and_update(), &images.borrow_and_update());
        let host_listener = Some(pb::HostListener {
            traddr: data_address.ip().to_string(),
            trsvcid: data_address.port().into(),
            discovery_port: plane.borrow().replica_address(data_address).port().into(),
        });
        let Health { error, is_full: system_disk_full, .. } = system_disk.borrow_and_update().clone();
        let system_disk_error = error.unwrap_or_default();
        hub.set(Key::Info, Object::Info(pb::Info { host_listener, system_disk_error, system_disk_full, ..info }));
        tokio::select! {
            changed = system_disk.changed() => if changed.is_err() { return },
            changed = plane.changed() => if changed.is_err() { return },
            changed = limit.changed() => if changed.is_err() { return },
            changed = images.changed() => if changed.is_err() { return },
        }
    }
}

fn describe(node: &str, status: &PlaneStatus, rebuild_limit: u64, images: &[pb::Image]) -> pb::Info {
    let plane = status.plane.as_ref();
    pb::Info {
        node: node.to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        data_plane: plane.map(|plane| plane.version.clone()).unwrap_or_default(),
        data_plane_incarnation: plane.map(|plane| plane.instance.clone()).unwrap_or_default(),
        data_plane_restarts: status.restarts,
        data_plane_error: if status.cannot_start { status.reason.clone() } else { String::new() },
        capabilities: plane.iter().flat_map(|plane| &plane.capabilities).map(ToString::to_string).collect(),
        rebuild_limit,
        image_state: status.program.clone(),
        images: images.to_vec(),
        ..pb::Info::default()
    }
}

/// Reports the services as serving while the data plane is up. They respond either way, but mostly with UNAVAILABLE
/// while it is down.
async fn publish_health(
    health: tonic_health::server::HealthReporter,
    mut plane: watch::Receiver<PlaneStatus>,
    shutdown: CancellationToken,
) {
    loop {
        let up = plane.borrow_and_update().plane.is_some();
        let status = if up { tonic_health::ServingStatus::Serving } else { tonic_health::ServingStatus::NotServing };
        health.set_service_status("addax.engine.v1.Engines", status).await;
        health.set_service_status("addax.engine.v1.Replicas", status).await;
        tokio::select! {
            () = shutdown.cancelled() => return,
            changed = plane.changed() => if changed.is_err() { return },
        }
    }
}
