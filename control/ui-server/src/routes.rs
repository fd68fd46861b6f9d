//! The HTTP interface of the web UI.
//!
//! | Path | Purpose |
//! |---|---|
//! | `/`, `/assets/*`, `/ui/config`, `/ui/login` | The application and its login. Only these need no session. |
//! | `/api/*`, `/apis/*` | The Kubernetes API, limited by [`access::check`] |
//! | `/ui/session` | The current user, and logout |
//! | `/ui/watch` | Several watches in one response, because a browser opens only six HTTP/1 connections to a server |
//! | `/ui/status`, `/ui/status/VOLUME` | The report of `addax status`, or its findings about one volume |
//! | `/ui/stats[?node=NODE]`, `/ui/stats/VOLUME` | Live I/O statistics of the cluster, of a node's engines, or of a volume |
//! | `/ui/restore-claim` | `addax backup restore`, which creates a claim outside the namespace that `/api/*` reaches |
//! | `/ui/support-bundle` | The archive of `addax support-bundle` |
//!
//! *Invariants.* Every request of a session is logged with the target `audit`. Every error is a Kubernetes `Status`. A
//! response starts within [`REQUEST_TIMEOUT`] and ends within [`STREAM_TIME_MAX`], which also limits how long a stream
//! outlives its session.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use addax_api::{Node, ResourceExt, Volume, condition, node};
use addax_client::claim_restore::{self, ClaimOptions};
use addax_client::{api, backups};
use addax_diagnostics::health::{self, Observed, Report};
use addax_diagnostics::stats;
use addax_standalone::layout::Layout;
use axum::body::{Body, Bytes};
use axum::extract::{Path, Query, Request, State};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get, post};
use axum::{Extension, Json, Router};
use futures::future::join_all;
use futures::stream::{self, BoxStream};
use futures::{AsyncBufReadExt, Stream, StreamExt};
use http::header::{self, HeaderMap, HeaderValue};
use http::{Method, StatusCode, Uri};
use kube::api::ListParams;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::access;
use super::sessions::{Login, Session, Sessions};

/// Deadline of a response's header. It allows for a support bundle of a cluster whose nodes do not respond.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(180);
const STREAM_TIME_MAX: Duration = Duration::from_secs(300);
/// Interval of the empty lines that keep proxies from closing an idle watch.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(20);
const STATS_INTERVAL: Duration = Duration::from_secs(1);
/// Number of lines after which the statistics end, so that the browser's next request finds the current nodes.
const STATS_LINES_MAX: usize = 60;
/// Maximum time to wait for the listing of a backup target.
const LISTING_TIMEOUT: Duration = Duration::from_secs(120);
const WATCHES_MAX: usize = 32;
const SECURITY_POLICY: &str = "default-src 'self'; style-src 'self' 'unsafe-inline'; img-src 'self' data:; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// An error response.
struct Failure(StatusCode, String);

impl Failure {
    fn status(&self) -> Value {
        json!({"apiVersion": "v1", "kind": "Status", "status": "Failure", "code": self.0.as_u16(), "message": self.1})
    }

    fn forbidden(reason: &str) -> Self {
        Self(StatusCode::FORBIDDEN, format!("the request is denied: {reason}"))
    }

    fn invalid(error: impl std::fmt::Display) -> Self {
        Self(StatusCode::BAD_REQUEST, format!("the request is invalid: {error}"))
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        (self.0, Json(self.status())).into_response()
    }
}

impl From<kube::Error> for Failure {
    fn from(error: kube::Error) -> Self {
        match error {
            kube::Error::Api(status) => {
                Self(StatusCode::from_u16(status.code).unwrap_or(StatusCode::BAD_GATEWAY), status.message.clone())
            }
            other => Self(StatusCode::BAD_GATEWAY, format!("cannot reach the API server: {other}")),
        }
    }
}

type Result<T = Response> = std::result::Result<T, Failure>;

/// The state of the server.
pub struct Server {
    sessions: Sessions,
    files: PathBuf,
    /// The local cluster, whose logs belong in a support bundle.
    local: Option<Layout>,
    metrics_ca: Option<PathBuf>,
    bundles: Arc<Semaphore>,
}

type Shared = State<Arc<Server>>;

impl Server {
    pub fn new(sessions: Sessions, files: PathBuf, local: Option<Layout>, metrics_ca: Option<PathBuf>) -> Self {
        Self { sessions, files, local, metrics_ca, bundles: Arc::new(Semaphore::new(1)) }
    }

    pub fn into_router(self) -> Router {
        let server = Arc::new(self);
        Router::new()
            .route("/api/{*path}", any(forward))
            .route("/apis/{*path}", any(forward))
            .route("/ui/session", get(show_session).delete(log_out))
            .route("/ui/watch", post(watch))
            .route("/ui/status", get(cluster_status))
            .route("/ui/status/{volume}", get(volume_status))
            .route("/ui/stats", get(cluster_stats))
            .route("/ui/stats/{volume}", get(volume_stats))
            .route("/ui/restore-claim", post(restore_claim))
            .route("/ui/support-bundle", post(support_bundle))
            .route_layer(middleware::from_fn_with_state(server.clone(), authenticate))
            .route("/", get(file))
            .route("/assets/{name}", get(file))
            .route("/ui/config", get(config))
            .route("/ui/login", post(log_in))
            .layer(middleware::from_fn(protect))
            .with_state(server)
    }
}

/// Denies requests from other origins, and adds the deadline and the security headers.
async fn protect(request: Request, next: Next) -> Response {
    let uri = request.uri();
    let headers = request.headers();
    // A link on another site may open the application, but not call it.
    let is_denied = uri.path() != "/" && access::is_cross_origin(headers, uri.authority().map(|found| found.as_str()));
    let mut response = if is_denied {
        Failure::forbidden("it comes from another site").into_response()
    } else {
        let late = |_| Failure(StatusCode::GATEWAY_TIMEOUT, "the request did not complete in time".to_owned());
        timeout(REQUEST_TIMEOUT, next.run(request)).await.map_err(late).into_response()
    };
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::CACHE_CONTROL, "no-store"),
    ] {
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
    response
}

fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    headers.get(header::AUTHORIZATION)?.to_str().ok()?.strip_prefix("Bearer ")
}

async fn authenticate(State(server): Shared, mut request: Request, next: Next) -> Result {
    let session = match bearer_token(request.headers()).map(str::to_owned) {
        Some(token) => server.sessions.find(&token).await?,
        None => None,
    };
    let session = session
        .ok_or_else(|| Failure(StatusCode::UNAUTHORIZED, "the token is missing, invalid or expired; log in".into()))?;
    // This is logged first, because a client that disconnects cancels the rest of this function but not its change.
    let user = session.user.clone();
    let method = request.method().clone();
    let path = request.uri().path().to_owned();
    tracing::info!(target: "audit", user, %method, path, "request");
    request.extensions_mut().insert(session);
    let response = next.run(request).await;
    if !response.status().is_success() {
        tracing::info!(target: "audit", user, %method, path, status = response.status().as_u16(), "request failed");
    }
    Ok(response)
}

async fn file(State(server): Shared, uri: Uri) -> Result {
    // The name is one segment that has not been decoded, so it cannot leave the directory. Its hash makes it immutable.
    let (name, caching) = match uri.path().trim_start_matches('/') {
        "" => ("index.html", "no-store"),
        name => (name, "max-age=31536000, immutable"),
    };
    let content_type = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript",
        Some("css") => "text/css",
        Some("svg") => "image/svg+xml",
        _ => "application/octet-stream",
    };
    let bytes = tokio::fs::read(server.files.join(name)).await;
    let bytes = bytes.map_err(|error| Failure(StatusCode::NOT_FOUND, format!("cannot read {name}: {error}")))?;
    Ok(([(header::CONTENT_TYPE, content_type), (header::CACHE_CONTROL, caching)], bytes).into_response())
}

async fn config(State(server): Shared) -> Json<Value> {
    Json(json!({"login": if matches!(server.sessions.login, Login::Token(_)) { "token" } else { "link" }}))
}

async fn log_in(State(server): Shared, body: Bytes) -> Result<Json<Value>> {
    let body: Value = serde_json::from_slice(&body).map_err(Failure::invalid)?;
    let Some((token, user)) = body["code"].as_str().and_then(|code| server.sessions.log_in(code)) else {
        let message = "the login link has expired or was already used; create another one with `addax ui link`";
        return Err(Failure(StatusCode::UNAUTHORIZED, message.to_owned()));
    };
    tracing::info!(target: "audit", user, "login");
    Ok(Json(json!({ "token": token })))
}

async fn show_session(Extension(session): Extension<Session>) -> Json<Value> {
    Json(json!({"user": session.user, "readOnly": session.read_only}))
}

async fn log_out(State(server): Shared, headers: HeaderMap) -> Json<Value> {
    server.sessions.log_out(bearer_token(&headers).unwrap_or_default());
    Json(json!({}))
}

/// Prepares a request for the API server. It has none of the browser's headers, such as those for impersonation.
fn api_request(session: &Session, method: Method, uri: &Uri) -> Result<http::request::Builder> {
    access::check(&method, uri.path(), session.read_only).map_err(Failure::forbidden)?;
    let target = uri.path_and_query().map_or("", |target| target.as_str());
    Ok(http::Request::builder().method(method).uri(target).header(header::ACCEPT, "application/json"))
}

async fn forward(
    Extension(session): Extension<Session>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Result {
    let mut request = api_request(&session, method, &uri)?;
    if let Some(content_type) = headers.get(header::CONTENT_TYPE) {
        request = request.header(header::CONTENT_TYPE, content_type);
    }
    let response = session.client.send(request.body(body.into()).map_err(Failure::invalid)?).await?;
    let status = response.status();
    let body = Body::new(response.into_body()).into_data_stream().take_until(sleep(STREAM_TIME_MAX));
    Ok((status, [(header::CONTENT_TYPE, "application/json")], Body::from_stream(body)).into_response())
}

/// Responds with one line for each item.
fn lines(items: impl Stream<Item = String> + Send + 'static) -> Response {
    let body = items.map(|line| Ok::<_, Infallible>(line + "\n")).take_until(sleep(STREAM_TIME_MAX));
    // The second header keeps NGINX from buffering the stream.
    ([("content-type", "application/x-ndjson"), ("x-accel-buffering", "no")], Body::from_stream(body)).into_response()
}

/// Returns the events of one watch. A failure to start is its only event.
async fn events(session: &Session, target: &str) -> BoxStream<'static, String> {
    let opened = async {
        let uri: Uri = target.parse().map_err(Failure::invalid)?;
        let request = api_request(session, Method::GET, &uri)?.body(Vec::new()).map_err(Failure::invalid)?;
        Ok::<_, Failure>(session.client.request_stream(request).await?)
    };
    match opened.await {
        Ok(reader) => reader.lines().scan((), |(), line| std::future::ready(line.ok())).boxed(),
        Err(failure) => stream::iter([json!({"type": "ERROR", "object": failure.status()}).to_string()]).boxed(),
    }
}

async fn watch(Extension(session): Extension<Session>, body: Bytes) -> Result {
    let targets: Vec<String> = serde_json::from_slice(&body).map_err(Failure::invalid)?;
    if targets.len() > WATCHES_MAX {
        return Err(Failure::invalid(format!("it has {} watches, but the limit is {WATCHES_MAX}", targets.len())));
    }
    // `None` marks the end of a watch, which ends the response, so that the browser resumes all of them.
    let mut streams = vec![stream::repeat(Some(String::new())).then(|line| delayed(KEEP_ALIVE_INTERVAL, line)).boxed()];
    for (index, target) in targets.iter().enumerate() {
        let tag = move |event| Some(format!(r#"{{"watch":{index},"event":{event}}}"#));
        streams.push(events(&session, target).await.map(tag).chain(stream::iter([None])).boxed());
    }
    Ok(lines(stream::select_all(streams).scan((), |(), line| std::future::ready(line))))
}

async fn delayed<T>(delay: Duration, value: T) -> T {
    sleep(delay).await;
    value
}

/// Derives the report from the objects that the user may list.
async fn report(server: &Server, session: &Session, volume: Option<&str>) -> Result<Report> {
    let failed = |error| Failure(StatusCode::BAD_GATEWAY, format!("cannot check the cluster: {error:#}"));
    let mut observed = match &server.sessions.login {
        // The kubeconfig has the same rights as the session's client.
        Login::Link { kubeconfig, .. } => {
            health::observe_control_plane(kubeconfig, server.local.is_some()).await.map_err(failed)?
        }
        Login::Token(_) => Observed { is_kubernetes: true, ..Observed::default() },
    };
    if observed.has_api() {
        health::observe_objects(&session.client, volume, &mut observed).await.map_err(failed)?;
    }
    Ok(Report::of(&observed))
}

async fn cluster_status(State(server): Shared, Extension(session): Extension<Session>) -> Result<Json<Report>> {
    Ok(Json(report(&server, &session, None).await?))
}

async fn volume_status(
    State(server): Shared,
    Extension(session): Extension<Session>,
    Path(name): Path<String>,
) -> Result<Json<Value>> {
    addax_api::name::validate_volume_name(&name).map_err(Failure::invalid)?;
    let findings = report(&server, &session, Some(&name)).await?.into_volume_findings();
    Ok(Json(json!({ "findings": findings })))
}

/// One line of the live statistics.
#[derive(Serialize)]
struct Stats {
    #[serde(flatten)]
    total: stats::Total,
    /// The nodes that are missing from the total, each with the reason.
    skipped: Vec<String>,
}

async fn sample_all(server: &Server, nodes: &[Node]) -> Vec<anyhow::Result<stats::Sample>> {
    let samples: Vec<_> = nodes.iter().map(|node| stats::sample(node, server.metrics_ca.as_deref())).collect();
    join_all(samples).await
}

/// Yields the combined rates of `volumes` on `nodes`, from their managers. An empty list selects all volumes.
fn rates(server: Arc<Server>, nodes: Vec<Node>, volumes: Vec<String>) -> impl Stream<Item = Stats> + Send + 'static {
    let context = Arc::new((server, nodes, volumes));
    let measure = move |previous: Option<Vec<anyhow::Result<stats::Sample>>>| {
        let context = context.clone();
        async move {
            let (server, nodes, volumes) = &*context;
            let old = if let Some(old) = previous { old } else { sample_all(server, nodes).await };
            sleep(STATS_INTERVAL).await;
            let new = sample_all(server, nodes).await;
            let mut rows = Vec::new();
            let mut skipped = Vec::new();
            for (node, samples) in nodes.iter().zip(old.iter().zip(&new)) {
                match samples {
                    (Ok(old), Ok(new)) => {
                        rows.extend(stats::rows(volumes, stats::Level::Volumes, &node.name_any(), old, new))
                    }
                    (_, Err(error)) | (Err(error), _) => skipped.push(format!("{}: {error:#}", node.name_any())),
                }
            }
            Some((Stats { total: stats::Total::of(rows), skipped }, Some(new)))
        }
    };
    stream::unfold(None, measure).take(STATS_LINES_MAX)
}

#[derive(Deserialize)]
struct StatsQuery {
    node: Option<String>,
}

/// Streams the rates of all volumes, or of those that one node serves.
async fn cluster_stats(
    State(server): Shared,
    Extension(session): Extension<Session>,
    Query(query): Query<StatsQuery>,
) -> Result {
    // The metrics need no authentication, so these two reads are what authorizes the user.
    api::<Volume>(&session.client).list(&ListParams::default().limit(1)).await?;
    let mut nodes = api::<Node>(&session.client).list(&ListParams::default()).await?.items;
    // A node that is down would delay every sample until its deadline.
    nodes.retain(|found| {
        let is_ready =
            found.status.as_ref().is_some_and(|status| condition::is_true(&status.conditions, node::CONDITION_READY));
        is_ready && query.node.as_ref().is_none_or(|name| *name == found.name_any())
    });
    Ok(lines(rates(server, nodes, Vec::new()).map(|stats| json!(stats).to_string())))
}

/// Streams the rates of a volume from the manager of its node, for as long as that node serves the volume.
async fn volume_stats(
    State(server): Shared,
    Extension(session): Extension<Session>,
    Path(name): Path<String>,
) -> Result {
    addax_api::name::validate_volume_name(&name).map_err(Failure::invalid)?;
    // The metrics need no authentication, so these two reads are what authorizes the user.
    let node = api::<Volume>(&session.client).get(&name).await?.status.unwrap_or_default().current_node_id;
    if node.is_empty() {
        return Ok(lines(stream::iter([json!({"error": format!("volume {name} is not attached")}).to_string()])));
    }
    let node = api::<Node>(&session.client).get(&node).await?;
    // The state is `None` once the stream has ended.
    let until_stopped = stream::unfold(Some(rates(server, vec![node], vec![name]).boxed()), |rates| async move {
        let mut rates = rates?;
        let stats = rates.next().await?;
        if stats.total.busiest.is_empty() {
            let why = stats.skipped.first().map_or("its engine is not running", String::as_str);
            return Some((json!({ "error": why }).to_string(), None));
        }
        Some((json!(stats).to_string(), Some(rates)))
    });
    Ok(lines(until_stopped))
}

#[derive(Deserialize)]
struct RestoreRequest {
    backup: String,
    #[serde(flatten)]
    options: ClaimOptions,
}

async fn restore_claim(Extension(session): Extension<Session>, body: Bytes) -> Result<Json<Value>> {
    if session.read_only {
        return Err(Failure::forbidden(access::READ_ONLY));
    }
    let RestoreRequest { backup, options } = serde_json::from_slice(&body).map_err(Failure::invalid)?;
    let failed = |error: anyhow::Error| Failure(StatusCode::UNPROCESSABLE_ENTITY, format!("{error:#}"));
    let backup = backups::to_restore(&session.client, &backup, None, LISTING_TIMEOUT).await.map_err(failed)?;
    let created = claim_restore::create(&session.client, &backup, &options).await.map_err(failed)?;
    let claim = created.name.to_string();
    Ok(Json(json!({"claim": claim, "backup": backup.name_in_store(), "waitsForPod": created.waits_for_pod})))
}

async fn support_bundle(State(server): Shared, Extension(session): Extension<Session>) -> Result {
    if session.read_only {
        return Err(Failure::forbidden(access::READ_ONLY));
    }
    let busy = |_| Failure(StatusCode::TOO_MANY_REQUESTS, "another support bundle is being collected; retry".into());
    let permit = server.bundles.clone().try_acquire_owned().map_err(busy)?;
    // Collecting blocks on files, and must not delay the embedded API server in the same process.
    let collect = move || {
        let _permit = permit;
        let directory = tempfile::tempdir()?;
        let file = directory.path().join("bundle");
        let writing =
            addax_diagnostics::support_bundle::write(Ok(session.client), server.local.as_ref(), file.clone(), true);
        tokio::runtime::Handle::current().block_on(writing)?;
        anyhow::Ok(std::fs::read(file)?)
    };
    let archive = tokio::task::spawn_blocking(collect).await.unwrap_or_else(|error| Err(error.into()));
    let failed = |error| Failure(StatusCode::INTERNAL_SERVER_ERROR, format!("cannot collect the bundle: {error:#}"));
    Ok(([(header::CONTENT_TYPE, "application/gzip")], archive.map_err(failed)?).into_response())
}
