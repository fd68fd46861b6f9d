//! An API client that uses any live API server of a cluster, and learns of new ones.
//!
//! *Flow.* A background task lists the control nodes every second. The request needs a quorum, so a response shows both
//! that the server is usable and which other servers exist. If the current server fails or is slow to respond, the task
//! asks the others as well, and selects one that responds clearly faster. Watches of the previous server then end, and
//! resume on the new one from their resource versions.
//!
//! *Invariants.* A write is sent to another server only if the first one has certainly not executed it. TLS admits only
//! the servers of the client's control plane and of its successors. The client switches to a successor only while no server of
//! its own control plane works, and never switches back (one control plane, rule 39).
//!
//! *Failures.* A request waits for [`WAIT_MAX`] while none of several servers is usable, which covers the election of an
//! etcd leader. With a single server, it fails as it would with a plain client.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use addax_agent::state::system_disk;
use addax_credentials::ControlPlaneId;
use anyhow::{Result, anyhow, bail};
use axum::body::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use http::request::Parts;
use http::{Method, Request, Response, StatusCode};
use kube::Client;
use kube::api::ListParams;
use kube::client::Body;
use kube::client::retry::RetryPolicy;
use kube::config::Kubeconfig;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tower::retry::{Policy, Retry};
use tower::{BoxError, ServiceExt};

use crate::member::{CONTROL_NODES, Member};
use crate::{api, kubeconfig};

/// Time between two probes of a cluster with several servers, and with one.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_INTERVAL_SINGLE: Duration = Duration::from_secs(5);
/// Time between two probes while no server is usable.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Deadline of a probe. It is longer than the time in which a server without a quorum says so.
const PROBE_DEADLINE: Duration = Duration::from_secs(6);
/// Time for which only the current server is probed, and the same for the first server of a new client.
const HEAD_START: Duration = Duration::from_secs(1);
const HEAD_START_FIRST: Duration = Duration::from_millis(300);
/// After another server has responded, the current one gets this multiple of that response time, up to the maximum. A switch
/// restarts all watches, which only adds load if all servers are slow.
const PATIENCE_FACTOR: u32 = 3;
const PATIENCE_MAX: Duration = Duration::from_secs(2);
/// Time in which the other servers can contradict a surprising response. It covers the election of an etcd leader.
const OBJECTION_DEADLINE: Duration = Duration::from_secs(2);
/// Time that a server which is no longer selected has to respond to a write.
const WRITE_GRACE: Duration = Duration::from_secs(2);
/// Longest time for which a request waits for a usable server.
pub const WAIT_MAX: Duration = Duration::from_secs(12);
/// The reason why a server of another control plane is not usable.
const OTHER_CONTROL_PLANE: &str = "it belongs to another control plane; if its machine was restored from an old image, run `addax down` there, and let it join again";

/// One API server.
#[derive(Clone)]
struct Server {
    url: String,
    /// The control plane whose name the client verifies.
    control_plane: ControlPlaneId,
    client: Client,
    /// Cancelled when another connection takes the place of this one.
    replaced: CancellationToken,
}

/// The result of the latest probes.
#[derive(Clone)]
struct Selection {
    /// The server that responded last.
    server: Server,
    /// Why no server is usable, if none is.
    failure: Option<String>,
    is_single: bool,
}

struct Failover {
    selection: watch::Receiver<Option<Selection>>,
    /// Starts the next probe at once.
    suspect: Arc<Notify>,
    _prober: AbortOnDropHandle<()>,
}

/// Returns a client for the API servers of `source`, whose current context gave `config`. The list of servers in `file` is
/// kept current.
pub(crate) fn client(config: kube::Config, source: Kubeconfig, file: Option<PathBuf>) -> Result<Client> {
    let namespace = config.default_namespace.clone();
    let urls = kubeconfig::servers(&source);
    let control_plane = kubeconfig::control_plane(&source).unwrap_or_default();
    let first = Server::new(&config, urls.first().map_or("", String::as_str), control_plane)?;
    let (sender, selection) = watch::channel(None);
    let suspect = Arc::new(Notify::new());
    let prober = Prober { config, source, file, urls, selection: sender, suspect: suspect.clone() };
    let failover =
        Arc::new(Failover { selection, suspect, _prober: AbortOnDropHandle::new(tokio::spawn(prober.run(first))) });
    let service = tower::service_fn(move |request| failover.clone().send(request)).map_err(BoxError::from);
    Ok(Client::new(Retry::new(Retries(RetryPolicy::server_retry()), service), namespace))
}

/// The retries of a plain client, except that a write whose outcome is unknown is not repeated.
#[derive(Clone)]
struct Retries(RetryPolicy);

impl<B> Policy<Request<Body>, Response<B>, BoxError> for Retries {
    type Future = tokio::time::Sleep;

    fn retry(
        &mut self,
        request: &mut Request<Body>,
        result: &mut Result<Response<B>, BoxError>,
    ) -> Option<Self::Future> {
        let is_unknown = result.as_ref().is_ok_and(|response| response.status() == StatusCode::GATEWAY_TIMEOUT);
        if is_unknown && request.method() != Method::GET { None } else { self.0.retry(request, result) }
    }

    fn clone_request(&mut self, request: &Request<Body>) -> Option<Request<Body>> {
        Policy::<_, Response<B>, _>::clone_request(&mut self.0, request)
    }
}

/// Returns a client for one API server of a cluster, which does not repeat any request.
pub fn single(config: &kube::Config, url: &str) -> Result<Client> {
    let mut config = config.clone();
    config.cluster_url = url.parse().map_err(|_| anyhow!("the address of an API server, {url:?}, is not a URL"))?;
    config.default_retry = false;
    Ok(Client::try_from(config)?)
}

/// As [`single`], for a server whose certificate must have the DNS name `name`.
pub(crate) fn named(config: &kube::Config, url: &str, name: String) -> Result<Client> {
    let mut config = config.clone();
    config.tls_server_name = Some(name);
    single(&config, url)
}

/// The control plane as one API server reports it.
#[derive(Debug, Clone, Default)]
pub struct View {
    /// URLs of all API servers.
    servers: Vec<String>,
    control_plane: ControlPlaneId,
    /// Revision of the objects.
    pub(crate) revision: u64,
}

impl View {
    /// Returns a key by which the server that speaks for the cluster sorts last, given the client's `own` control plane.
    pub fn authority(&self, own: ControlPlaneId) -> (bool, usize) {
        (self.control_plane == own, self.servers.len())
    }

    /// Whether the two servers have different stores. A join changes only the servers, and a handover only the identity.
    pub fn is_separate_from(&self, other: &Self) -> bool {
        self.control_plane != other.control_plane && self.servers != other.servers
    }

    /// Whether a client of the control plane `own` must prefer this view to `other`, which is `None` for a rejection.
    fn outranks(&self, other: Option<&Self>, own: ControlPlaneId) -> bool {
        match other {
            None => true,
            Some(other) if other.control_plane != self.control_plane && !own.is_first() => self.control_plane == own,
            // The identity does not expose an image while the cluster has nodes of version 0.1.
            Some(other) => self.servers != other.servers && self.revision > other.revision,
        }
    }
}

/// Why an API server is not usable.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unusable {
    /// It does not respond, or is not an API server of this cluster.
    #[error("{0}")]
    Unreachable(String),
    /// It responds, but cannot read its store, usually because it has no quorum.
    #[error("{0}")]
    NotReady(String),
    /// It works, but no longer shares the store of the other servers, as after `addax control-plane recover`.
    #[error("it has left for a control plane of its own")]
    Departed,
}

/// Checks that the server of a [`single`] client can serve requests. Returns `None` if the server rejects the client.
pub async fn probe(client: &Client) -> Result<Option<View>, Unusable> {
    let listed =
        timeout(PROBE_DEADLINE, api::<Member>(client).list(&ListParams::default().fields(CONTROL_NODES))).await;
    match listed.map_err(|_| Unusable::Unreachable("no response".to_owned()))? {
        Ok(nodes) => {
            let revision = nodes.metadata.resource_version.and_then(|text| text.parse().ok()).unwrap_or(0);
            let planes: Vec<_> = nodes.items.into_iter().filter_map(|node| node.spec.control_plane).collect();
            let control_plane = planes.iter().map(|plane| plane.identity).max().unwrap_or_default();
            Ok(Some(View { servers: planes.into_iter().map(|plane| plane.server).collect(), control_plane, revision }))
        }
        Err(kube::Error::Api(status)) if status.code < 500 => Ok(None),
        Err(kube::Error::Api(status)) => Err(Unusable::NotReady(status.message)),
        Err(error) if has_other_name(&error) => Err(Unusable::Unreachable(OTHER_CONTROL_PLANE.to_owned())),
        Err(error) => Err(Unusable::Unreachable(anyhow::Error::new(error).root_cause().to_string())),
    }
}

/// Whether the server's certificate lacks the name of the client's control plane.
fn has_other_name(error: &(dyn std::error::Error + 'static)) -> bool {
    if let Some(rustls::Error::InvalidCertificate(why)) = error.downcast_ref::<rustls::Error>() {
        return matches!(why, rustls::CertificateError::NotValidForNameContext { .. });
    }
    // The source of an I/O error skips the error that it wraps.
    match error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref) {
        Some(inner) => has_other_name(inner),
        None => error.source().is_some_and(has_other_name),
    }
}

impl Server {
    fn new(config: &kube::Config, url: &str, control_plane: ControlPlaneId) -> Result<Self> {
        let client = named(config, url, kubeconfig::server_name(control_plane))?;
        Ok(Self { url: url.to_owned(), control_plane, client, replaced: CancellationToken::new() })
    }
}

struct Prober {
    config: kube::Config,
    source: Kubeconfig,
    file: Option<PathBuf>,
    urls: Vec<String>,
    selection: watch::Sender<Option<Selection>>,
    suspect: Arc<Notify>,
}

impl Prober {
    async fn run(mut self, mut current: Server) {
        let mut head_start = HEAD_START_FIRST;
        let mut has_failed = false;
        loop {
            // The connections of a server that has failed may be dead although the server is back.
            let preferred =
                has_failed.then(|| Server::new(&self.config, &current.url, current.control_plane).ok()).flatten();
            let failure = match self.race(preferred.unwrap_or_else(|| current.clone()), head_start).await {
                Ok((winner, advertised)) => {
                    let is_successor = winner.control_plane != current.control_plane;
                    if is_successor && ControlPlaneId::current() == Some(current.control_plane) {
                        winner.control_plane.make_current();
                    }
                    self.learn(&winner, advertised, is_successor).await;
                    if has_failed || is_successor || winner.url != current.url {
                        tracing::info!(server = winner.url, "selected an API server");
                        let previous = std::mem::replace(&mut current, winner);
                        self.publish(&current, None);
                        previous.replaced.cancel();
                    }
                    None
                }
                Err(failure) => Some(failure),
            };
            has_failed = failure.is_some();
            head_start = if has_failed { Duration::ZERO } else { HEAD_START };
            self.publish(&current, failure);
            let interval = if self.urls.len() == 1 { PROBE_INTERVAL_SINGLE } else { PROBE_INTERVAL };
            sleep(RETRY_DELAY).await;
            if !has_failed {
                let _ = timeout(interval - RETRY_DELAY, self.suspect.notified()).await;
            }
        }
    }

    fn publish(&self, server: &Server, failure: Option<String>) {
        self.selection.send_replace(Some(Selection {
            server: server.clone(),
            failure,
            is_single: self.urls.len() == 1,
        }));
    }

    /// Returns the server to use, with the URLs that it advertises, or else the errors of all servers.
    async fn race(&self, preferred: Server, head_start: Duration) -> Result<(Server, Vec<String>), String> {
        let preferred = &preferred;
        let attempt = |url: String| async move {
            let server = match url == preferred.url {
                true => preferred.clone(),
                false => Server::new(&self.config, &url, preferred.control_plane).map_err(|error| error.to_string())?,
            };
            self.examine(server).await.map_err(|error| format!("{url}: {error}"))
        };
        choose(&self.urls, &preferred.url, head_start, attempt).await
    }

    /// Probes a server. Returns it with its current control plane, and the URLs that it advertises.
    async fn examine(&self, mut server: Server) -> Result<(Server, Vec<String>)> {
        let own = server.control_plane;
        let view = probe(&server.client).await?;
        let mut others = self.urls.clone();
        others.retain(|url| *url != server.url);
        // One machine alone must not make the client leave servers that still work.
        let is_expected = view.as_ref().is_some_and(|view| {
            view.servers.is_empty()
                || (view.control_plane == own && others.iter().all(|url| view.servers.contains(url)))
        });
        if !is_expected {
            let requests: Vec<_> = others.iter().map(|url| self.view_of(url.clone(), own)).collect();
            let views = join_all(requests).await;
            if views.iter().flatten().any(|other| other.outranks(view.as_ref(), own)) {
                bail!(OTHER_CONTROL_PLANE);
            }
        }
        let view = view.unwrap_or_default();
        if view.control_plane > own {
            // Only the certificate is evidence of the identity, because an operator can restore or edit Members.
            let successor = Server::new(&self.config, &server.url, view.control_plane)?;
            if probe(&successor.client).await.is_ok() {
                server = successor;
            } else {
                // A server that cannot store a handover must not hold back its clients, whose calls the other nodes reject.
                let requests: Vec<_> = others.into_iter().map(|url| self.view_of(url, view.control_plane)).collect();
                if join_all(requests).await.iter().any(Option::is_some) {
                    bail!("it has not stored the new identity of the control plane yet; check its system disk");
                }
            }
        }
        Ok((server, view.servers))
    }

    async fn view_of(&self, url: String, own: ControlPlaneId) -> Option<View> {
        let server = Server::new(&self.config, &url, own).ok()?;
        timeout(OBJECTION_DEADLINE, probe(&server.client)).await.ok()?.ok()?
    }

    /// Replaces the known servers with the advertised ones. The URL that works is kept, because it may be an alias.
    async fn learn(&mut self, working: &Server, advertised: Vec<String>, is_successor: bool) {
        if advertised.is_empty() {
            return;
        }
        let mut urls = vec![working.url.clone()];
        for url in advertised {
            if !urls.contains(&url) && url.starts_with("https://") && url.parse::<http::Uri>().is_ok() {
                urls.push(url);
            }
        }
        let is_changed = urls.len() != self.urls.len() || urls.iter().any(|url| !self.urls.contains(url));
        self.urls = urls.clone();
        let Some(file) = self.file.clone().filter(|_| is_changed || is_successor) else { return };
        let source = self.source.clone();
        let id = working.control_plane;
        let path = file.clone();
        let update = move || kubeconfig::update_servers(&file, &source, &urls, id).map_err(std::io::Error::other);
        let updated = tokio::task::spawn_blocking(move || system_disk::write(&path, update)).await;
        if let Ok(Err(error)) = updated {
            tracing::info!("cannot store the addresses of the API servers: {error:#}");
        }
    }
}

/// Returns the result of `attempt` for the `preferred` URL, unless that fails or another one is clearly faster. The other
/// attempts begin after `head_start`.
async fn choose<T, F: Future<Output = Result<T, String>>>(
    urls: &[String],
    preferred: &str,
    head_start: Duration,
    attempt: impl Fn(String) -> F,
) -> Result<T, String> {
    let has_failed = &CancellationToken::new();
    let attempt = &attempt;
    let mut attempts = FuturesUnordered::new();
    for url in urls {
        attempts.push(async move {
            if url == preferred {
                return attempt(url.clone()).await.inspect_err(|_| has_failed.cancel());
            }
            let _ = timeout(head_start, has_failed.cancelled()).await;
            let began = Instant::now();
            let found = attempt(url.clone()).await?;
            let _ = timeout((began.elapsed() * PATIENCE_FACTOR).min(PATIENCE_MAX), has_failed.cancelled()).await;
            Ok(found)
        });
    }
    let mut errors = Vec::new();
    while let Some(result) = attempts.next().await {
        match result {
            Ok(found) => return Ok(found),
            Err(error) => errors.push(error),
        }
    }
    errors.sort();
    Err(errors.join("; "))
}

impl Failover {
    async fn send(self: Arc<Self>, request: Request<Body>) -> Result<Response<axum::body::Body>> {
        let (parts, body) = request.into_parts();
        let body = body.collect_bytes().await?;
        let is_read = parts.method == Method::GET;
        let deadline = Instant::now() + WAIT_MAX;
        let mut selections = self.selection.clone();
        loop {
            let usable = selections
                .wait_for(|found| found.as_ref().is_some_and(|found| found.is_single || found.failure.is_none()));
            drop(timeout_at(deadline, usable).await);
            let Some(Selection { server, failure, is_single }) = selections.borrow_and_update().clone() else {
                bail!("no response");
            };
            if let Some(failure) = failure.filter(|_| !is_single) {
                bail!("no API server is usable ({failure})");
            }
            let abandoned = async {
                server.replaced.cancelled().await;
                sleep(if is_read { Duration::ZERO } else { WRITE_GRACE }).await;
            };
            let result = tokio::select! {
                result = self.exchange(&server, &parts, body.clone()) => result,
                () = abandoned => Err(anyhow!("{} has stopped responding", server.url)),
            };
            let (error, can_repeat) = match result {
                Ok(response) if response.status() != StatusCode::SERVICE_UNAVAILABLE => return Ok(response),
                Ok(_) => (anyhow!("{} cannot reach a majority of the control nodes", server.url), true),
                Err(error) => {
                    let can_repeat = is_read || is_connect_error(&error);
                    (error, can_repeat)
                }
            };
            self.suspect.notify_one();
            let has_alternative = !is_single || server.replaced.is_cancelled();
            if !can_repeat || !has_alternative || Instant::now() >= deadline {
                return Err(error);
            }
            let _ = timeout_at(deadline, selections.changed()).await;
        }
    }

    /// Sends a request to one server. The response is complete unless it is that of a watch.
    async fn exchange(
        self: &Arc<Self>,
        server: &Server,
        parts: &Parts,
        body: Bytes,
    ) -> Result<Response<axum::body::Body>> {
        let (head, body) =
            server.client.send(Request::from_parts(parts.clone(), body.to_vec().into())).await?.into_parts();
        let mut options = parts.uri.query().unwrap_or_default().split('&');
        if !options.any(|option| matches!(option, "watch=true" | "watch=1")) {
            return Ok(Response::from_parts(head, body.collect_bytes().await?.into()));
        }
        // The watch needs the prober even if the client is dropped.
        let failover = self.clone();
        let replaced = server.replaced.clone();
        let ended = async move {
            replaced.cancelled().await;
            drop(failover);
        };
        let events = axum::body::Body::new(body).into_data_stream().take_until(ended);
        Ok(Response::from_parts(head, axum::body::Body::from_stream(events)))
    }
}

/// Whether the request failed before any of it was sent.
fn is_connect_error(error: &anyhow::Error) -> bool {
    let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<hyper_util::client::legacy::Error>());
    causes.any(hyper_util::client::legacy::Error::is_connect)
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use addax_apiserver::{Embedded, ServerConfig};
    use addax_credentials::tls::TlsFiles;
    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::api::{DeleteParams, ObjectMeta, PostParams};
    use kube::runtime::watcher::{self, Event};
    use kube::{CustomResourceExt, ResourceExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::member::{ControlPlane, MemberSpec, Role};
    use crate::pki;

    const TIMEOUT: Duration = Duration::from_secs(60);

    /// The behavior of one API server.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    enum Mode {
        Serve,
        /// It closes its port.
        Refuse,
        /// It sends nothing, including on open watches.
        Hang,
        /// It responds with 503.
        NoQuorum,
        /// It executes one write, and hangs before the response.
        HangAfterWrite,
        /// It executes writes, and responds to them with 504.
        Unconfirmed,
    }

    /// Two API servers with the same objects.
    struct Servers {
        directory: tempfile::TempDir,
        urls: Vec<String>,
        modes: Vec<watch::Sender<Mode>>,
        /// A client that bypasses both servers.
        direct: Client,
        _objects: Embedded,
    }

    async fn respond(
        service: addax_apiserver::http::ApiService,
        mode: watch::Sender<Mode>,
        request: axum::extract::Request,
    ) -> axum::response::Response {
        let status = |code| Response::builder().status(code).body("injected".into()).unwrap();
        let is_write = request.method() != Method::GET;
        let current = *mode.borrow();
        let response = match current {
            Mode::Hang => pending().await,
            Mode::NoQuorum | Mode::Refuse => status(StatusCode::SERVICE_UNAVAILABLE),
            _ => service.handle(request).await,
        };
        let mut response = match current {
            Mode::HangAfterWrite if is_write => {
                mode.send_replace(Mode::Hang);
                pending().await
            }
            Mode::Unconfirmed if is_write => status(StatusCode::GATEWAY_TIMEOUT),
            _ => response,
        };
        // Every request needs a new connection, so that a closed port takes effect at once.
        response.headers_mut().insert(http::header::CONNECTION, http::HeaderValue::from_static("close"));
        response.map(|body| {
            axum::body::Body::from_stream(body.into_data_stream().then(move |chunk| {
                let is_hanging = *mode.borrow() == Mode::Hang;
                async move { if is_hanging { pending().await } else { chunk } }
            }))
        })
    }

    impl Servers {
        async fn start(modes: [Mode; 2]) -> Self {
            let directory = tempfile::tempdir().unwrap();
            pki::ensure(directory.path(), &[pki::ADMIN, pki::API_SERVER].map(|party| (party.to_owned(), vec![])))
                .unwrap();
            let acceptor = TlsFiles::named(directory.path(), pki::API_SERVER).read().unwrap().acceptor().unwrap();
            let objects =
                Embedded::start(&ServerConfig { crds: vec![Member::crd()], ..ServerConfig::default() }).await.unwrap();
            let modes: Vec<_> = modes.map(watch::Sender::new).into();
            let mut urls = Vec::new();
            for mode in modes.clone() {
                let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
                urls.push(format!("https://{}", listener.local_addr().unwrap()));
                let mut changes = mode.subscribe();
                let service = objects.service();
                let acceptor = acceptor.clone();
                let router =
                    axum::Router::new().fallback(move |request| respond(service.clone(), mode.clone(), request));
                let served =
                    addax_listener::http::serve_anonymous(listener, router, move || Ok(Some(acceptor.clone())));
                tokio::spawn(async move {
                    tokio::select! {
                        () = served => {}
                        _ = changes.wait_for(|mode| *mode == Mode::Refuse) => {}
                    }
                });
            }
            let direct = Client::new(objects.service(), addax_api::NAMESPACE);
            Self { directory, urls, modes, direct, _objects: objects }
        }

        fn file(&self) -> PathBuf {
            self.directory.path().join("kubeconfig")
        }

        /// Returns a client whose kubeconfig has the first `count` servers, after its first request.
        async fn client(&self, count: usize) -> Client {
            let tls = TlsFiles::named(self.directory.path(), pki::ADMIN).read().unwrap();
            kubeconfig::write(
                &self.file(),
                &kubeconfig::text("admin", &tls, &self.urls[..count], Some(ControlPlaneId::FIRST)),
            )
            .unwrap();
            let client = crate::client_from_file(&self.file()).await.unwrap();
            assert_eq!(count_objects(&client).await, 0);
            client
        }

        /// Changes the behavior of both servers.
        async fn set(&self, modes: [Mode; 2]) {
            for (sender, mode) in self.modes.iter().zip(modes) {
                sender.send_replace(mode);
            }
            // The task of a server that refuses connections closes its port.
            tokio::task::yield_now().await;
        }

        /// Waits until the kubeconfig has exactly these servers.
        async fn wait_known(&self, urls: &[String]) {
            let is_current = || {
                let known = kubeconfig::servers(&Kubeconfig::read_from(self.file()).unwrap());
                known.len() == urls.len() && urls.iter().all(|url| known.contains(url))
            };
            let polled = async {
                while !is_current() {
                    sleep(Duration::from_millis(20)).await;
                }
            };
            timeout(TIMEOUT, polled).await.unwrap();
        }
    }

    /// Makes a write that creates another object whenever it is repeated.
    async fn create_object(client: &Client) -> kube::Result<ConfigMap> {
        let metadata = ObjectMeta { generate_name: Some("a-".to_owned()), ..ObjectMeta::default() };
        api::<ConfigMap>(client).create(&PostParams::default(), &ConfigMap { metadata, ..ConfigMap::default() }).await
    }

    async fn count_objects(client: &Client) -> usize {
        api::<ConfigMap>(client).list(&ListParams::default()).await.unwrap().items.len()
    }

    #[test]
    fn rule_39_a_client_prefers_its_own_control_plane_and_then_newer_objects() {
        let view = |servers, id, revision| View {
            servers: vec![String::new(); servers],
            control_plane: ControlPlaneId(id),
            revision,
        };
        let current = view(3, 5, 100);
        // A recovery on a minority, an image with one etcd member, and an image from before the conversion.
        for (other, own) in [(view(1, 9, 900), 5), (view(1, 5, 50), 5), (view(1, 0, 10), 0)] {
            assert!(current.outranks(Some(&other), ControlPlaneId(own)), "{other:?}");
            assert!(!other.outranks(Some(&current), ControlPlaneId(own)), "{other:?}");
        }
        assert!(current.outranks(None, ControlPlaneId(5)));
        assert!(!current.outranks(Some(&view(3, 5, 99)), ControlPlaneId(5)));
    }

    #[tokio::test]
    async fn rule_39_a_client_sends_no_request_to_a_predecessor_of_its_control_plane() {
        let servers = Servers::start([Mode::Serve; 2]).await;
        let tls = TlsFiles::named(servers.directory.path(), pki::ADMIN).read().unwrap();
        let text = kubeconfig::text("admin", &tls, &servers.urls[..1], Some(ControlPlaneId(5)));
        let source = Kubeconfig::from_yaml(&text).unwrap();
        create_object(&crate::client_from(source.clone()).await.unwrap()).await.unwrap_err();
        assert_eq!(count_objects(&servers.direct).await, 0);
        let client = single(&crate::config_of(source).await.unwrap(), &servers.urls[0]).unwrap();
        assert_eq!(probe(&client).await.unwrap_err(), Unusable::Unreachable(OTHER_CONTROL_PLANE.to_owned()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_server_is_left_only_for_one_that_is_clearly_faster() {
        // The response times of the current server and of the other one, whether the current one is usable, and the choice
        // with its time. All times are in milliseconds.
        for (current, other, is_usable, expected) in [
            (900, 10, true, ("current", 900)),
            (2500, 800, true, ("current", 2500)),
            (2500, 10, true, ("other", 1040)),
            (6000, 1500, false, ("other", 4500)),
            (10, 800, false, ("other", 810)),
        ] {
            let attempt = |url: String| async move {
                let is_current = url == "current";
                sleep(Duration::from_millis(if is_current { current } else { other })).await;
                if is_current && !is_usable { Err(url) } else { Ok(url) }
            };
            let began = Instant::now();
            let chosen =
                choose(&["current", "other"].map(str::to_owned), "current", HEAD_START, attempt).await.unwrap();
            assert_eq!((chosen.as_str(), began.elapsed().as_millis()), expected);
        }
    }

    #[tokio::test]
    async fn a_new_client_skips_a_server_that_is_not_usable() {
        for mode in [Mode::Refuse, Mode::Hang, Mode::NoQuorum] {
            let servers = Servers::start([mode, Mode::Serve]).await;
            create_object(&servers.client(2).await).await.unwrap();
            assert_eq!(count_objects(&servers.direct).await, 1, "{mode:?}");
        }
    }

    #[tokio::test]
    async fn a_write_that_was_certainly_not_executed_goes_to_the_other_server() {
        for mode in [Mode::Refuse, Mode::NoQuorum] {
            let servers = Servers::start([Mode::Serve, Mode::NoQuorum]).await;
            let client = servers.client(2).await;
            servers.set([mode, Mode::Serve]).await;
            create_object(&client).await.unwrap();
            assert_eq!(count_objects(&servers.direct).await, 1, "{mode:?}");
        }
    }

    #[tokio::test]
    async fn a_write_with_an_unknown_outcome_is_not_repeated() {
        for mode in [Mode::HangAfterWrite, Mode::Unconfirmed] {
            let servers = Servers::start([mode; 2]).await;
            let client = servers.client(2).await;
            timeout(TIMEOUT, create_object(&client)).await.unwrap().unwrap_err();
            assert_eq!(count_objects(&client).await, 1, "{mode:?}");
        }
    }

    #[tokio::test]
    async fn reads_and_watches_continue_on_the_other_server_when_one_hangs() {
        let servers = Servers::start([Mode::Serve, Mode::NoQuorum]).await;
        let client = servers.client(2).await;
        let mut events = watcher::watcher(api::<ConfigMap>(&client), watcher::Config::default()).boxed();
        let mut next = async || timeout(TIMEOUT, events.next()).await.unwrap().unwrap().unwrap();
        while !matches!(next().await, Event::InitDone) {}
        create_object(&client).await.unwrap();
        assert!(matches!(next().await, Event::Apply(_)));

        servers.set([Mode::Hang, Mode::Serve]).await;
        let missed = create_object(&servers.direct).await.unwrap();
        assert_eq!(count_objects(&client).await, 2);
        // A watch that had to start over would report `Init`.
        assert!(matches!(next().await, Event::Apply(object) if object.name_any() == missed.name_any()));
    }

    #[tokio::test]
    async fn a_client_learns_of_a_new_server_and_forgets_a_removed_one() {
        let servers = Servers::start([Mode::Serve; 2]).await;
        let members = api::<Member>(&servers.direct);
        for (name, url) in ["node.old", "node.new"].into_iter().zip(&servers.urls) {
            let control_plane = Some(ControlPlane { server: url.clone(), ..ControlPlane::default() });
            let spec = MemberSpec { role: Role::Node, control_plane, ..MemberSpec::default() };
            members.create(&PostParams::default(), &Member::new(name, spec)).await.unwrap();
        }
        let client = servers.client(1).await;
        servers.wait_known(&servers.urls).await;

        servers.set([Mode::Refuse, Mode::Serve]).await;
        members.delete("node.old", &DeleteParams::default()).await.unwrap();
        create_object(&client).await.unwrap();
        servers.wait_known(&servers.urls[1..]).await;
    }
}
