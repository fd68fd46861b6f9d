//! The server: opens and seeds the store, runs the garbage collector and serves a socket.
//!
//! *Failures.* A failed start leaves nothing running. [`Server::shutdown`] ends watches, gives in-flight requests a few
//! seconds to finish, and closes the store last, so that every acknowledged write is on disk.

use std::{net::SocketAddr, path::PathBuf, sync::Arc};

use addax_listener::Handshake;
use addax_listener::http::serve_connection;
use addax_listener::tls::{TlsConfig, TlsError};
use futures::future::LocalBoxFuture;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinHandle,
};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

#[cfg(feature = "testing")]
use crate::fault::FaultHook;
use crate::{
    auth::Authorizer,
    clock::Clock,
    gc,
    hooks::Hooks,
    http::{ApiService, Certificate, Client, Limits},
    registry::{Registry, RegistryError},
    rest::Api,
    store::{Store, StoreError, StoreOptions},
};

/// Maximum number of established connections.
const CONNECTIONS_MAX: usize = 1024;

/// A client of the etcd cluster that holds the objects. See [`crate::store::etcd`].
#[derive(Clone)]
pub struct Etcd(pub crate::store::etcd::Client);

impl std::fmt::Debug for Etcd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Etcd")
    }
}

/// What to serve and where.
#[derive(Debug, Clone)]
pub struct ServerConfig {
    /// Address to listen on; port 0 for any free one.
    pub listen: SocketAddr,
    /// The data file; `None` keeps everything in memory.
    pub data_file: Option<PathBuf>,
    /// An etcd cluster that is used instead of a data file.
    pub etcd: Option<Etcd>,
    /// The rights of clients; `None` allows every request.
    pub authorizer: Option<Arc<dyn Authorizer>>,
    /// TLS; `None` serves plain HTTP.
    pub tls: Option<TlsConfig>,
    /// The kinds to serve in addition to the built-in ones.
    pub crds: Vec<CustomResourceDefinition>,
    /// Admission and conversion of these kinds.
    pub hooks: Hooks,
    /// Source of timestamps.
    pub clock: Clock,
    /// Faults to inject.
    #[cfg(feature = "testing")]
    pub faults: FaultHook,
    /// Limits of requests.
    pub limits: Limits,
    /// Limits of the store.
    pub store: StoreOptions,
}

impl Default for ServerConfig {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            data_file: None,
            etcd: None,
            authorizer: None,
            tls: None,
            crds: Vec::new(),
            hooks: Hooks::default(),
            clock: Clock::system(),
            #[cfg(feature = "testing")]
            faults: FaultHook::none(),
            limits: Limits::default(),
            store: StoreOptions::default(),
        }
    }
}

/// Why the server failed to start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServerError {
    /// The store cannot be opened or seeded.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The kinds cannot be served.
    #[error(transparent)]
    Registry(#[from] RegistryError),
    /// TLS cannot be set up.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The address cannot be listened on.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The system's error.
        source: std::io::Error,
    },
}

/// A running API without a socket, for clients in the same process.
#[derive(Debug)]
pub struct Embedded {
    service: ApiService,
    api: Api,
    shutdown: CancellationToken,
    collector: JoinHandle<()>,
}

impl Embedded {
    /// Opens the store and starts the garbage collector.
    ///
    /// # Errors
    /// See [`ServerError`]; `listen` and `tls` are not looked at.
    pub async fn start(config: &ServerConfig) -> Result<Self, ServerError> {
        let registry = Arc::new(Registry::new(&config.crds, config.hooks.convert)?);
        let store = Arc::new(match (&config.etcd, &config.data_file) {
            (Some(Etcd(client)), _) => Store::on_etcd(client.clone(), config.store.clone()).await?,
            (None, Some(path)) => Store::open(path, config.store.clone())?,
            (None, None) => Store::in_memory(config.store.clone()),
        });
        if let Some(salvage) = store.salvage() {
            tracing::error!("{salvage}");
        }
        let api = Api { registry, store, clock: config.clock.clone(), hooks: config.hooks, permit: None };
        api.seed().await?;
        let shutdown = CancellationToken::new();
        let collector = tokio::spawn(gc::run(api.clone(), shutdown.clone()));
        let service = ApiService::new(
            api.clone(),
            config.limits.clone(),
            #[cfg(feature = "testing")]
            config.faults.clone(),
            config.authorizer.clone(),
            shutdown.clone(),
        );
        Ok(Self { service, api, shutdown, collector })
    }

    /// The service, for `kube::Client::new(service, namespace)` and the like.
    pub fn service(&self) -> ApiService {
        self.service.clone()
    }

    /// The API without HTTP.
    pub fn api(&self) -> &Api {
        &self.api
    }

    /// Ends watches and the collector, and closes the store.
    pub async fn shutdown(self) {
        self.shutdown.cancel();
        // The collector ends at its next wait; a panic in it was reported already.
        let _ = self.collector.await;
        let store = self.api.store.clone();
        // Closing waits for the last sync.
        let _ = tokio::task::spawn_blocking(move || store.close()).await;
    }
}

/// A running server.
pub struct Server {
    embedded: Embedded,
    address: SocketAddr,
    acceptor: JoinHandle<()>,
    tls: watch::Sender<Option<TlsAcceptor>>,
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Server").field("address", &self.address).finish_non_exhaustive()
    }
}

impl Server {
    /// Starts a server.
    ///
    /// # Errors
    /// See [`ServerError`].
    pub fn start(config: ServerConfig) -> LocalBoxFuture<'static, Result<Self, ServerError>> {
        // A boxed future is compiled in this crate, and not in every crate that awaits it.
        Box::pin(async move {
            let (tls, current) = watch::channel(config.tls.as_ref().map(TlsConfig::acceptor).transpose()?);
            let listen = |source| ServerError::Listen { address: config.listen, source };
            // The store comes first, so that clients turn to another server while this one waits for etcd.
            let embedded = Embedded::start(&config).await?;
            let bound = TcpListener::bind(config.listen).await.and_then(|socket| Ok((socket.local_addr()?, socket)));
            let (address, listener) = match bound {
                Ok(bound) => bound,
                Err(source) => {
                    embedded.shutdown().await;
                    return Err(listen(source));
                }
            };
            let service = embedded.service();
            let shutdown = embedded.shutdown.clone();
            let acceptor = tokio::spawn(async move {
                let handle = |stream, handshake| {
                    connection(stream, handshake, current.borrow().clone(), service.clone(), shutdown.clone())
                };
                addax_listener::serve(listener, CONNECTIONS_MAX, &shutdown, handle).await;
            });
            tracing::info!(%address, "API server listens");
            Ok(Self { embedded, address, acceptor, tls })
        })
    }

    /// Replaces the certificate for new connections.
    ///
    /// # Errors
    /// See [`TlsError`].
    pub fn set_tls(&self, config: &TlsConfig) -> Result<(), TlsError> {
        self.tls.send_replace(Some(config.acceptor()?));
        Ok(())
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The API without HTTP.
    pub fn api(&self) -> &Api {
        self.embedded.api()
    }

    /// The service, for clients in the same process.
    pub fn service(&self) -> ApiService {
        self.embedded.service()
    }

    /// Stops listening, ends watches, lets requests finish, closes the store.
    pub async fn shutdown(self) {
        self.embedded.shutdown.cancel();
        let _ = self.acceptor.await;
        self.embedded.shutdown().await;
    }
}

async fn connection(
    stream: TcpStream,
    handshake: Handshake,
    tls: Option<TlsAcceptor>,
    service: ApiService,
    shutdown: CancellationToken,
) -> Result<(), addax_listener::Error> {
    let address = Client(stream.peer_addr()?.ip().to_string());
    let prepare = |client: Client, certificate: Option<Certificate>| {
        let handshake = handshake.clone();
        move |extensions: &mut axum::http::Extensions| {
            handshake.complete();
            extensions.insert(client.clone());
            if let Some(certificate) = &certificate {
                extensions.insert(certificate.clone());
            }
        }
    };
    let Some(tls) = tls else { return serve_connection(stream, service, &shutdown, prepare(address, None)).await };
    let stream = tls.accept(stream).await?;
    // A client with a certificate is identified by it, whatever its address.
    let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let client = certificate.inspect(|_| handshake.complete()).map_or(address, |found| Client(fingerprint(found)));
    let certificate = certificate.map(|found| Certificate(found.as_ref().into()));
    serve_connection(stream, service, &shutdown, prepare(client, certificate)).await
}

/// Returns a short fingerprint of a client certificate.
fn fingerprint(certificate: &[u8]) -> String {
    let sum = crc_fast::checksum(crc_fast::CrcAlgorithm::Crc64Nvme, certificate);
    format!("certificate-{sum:016x}")
}
