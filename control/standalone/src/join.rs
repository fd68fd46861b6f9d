//! Adds the machines of a cluster of plain hosts, renews their certificates, and removes them (ADR 52).
//!
//! The *API host* runs the embedded API server and has the CA's key. Its join service has three requests:
//!
//! | Request | Effect |
//! |---|---|
//! | `GET /ca` | Returns the CA certificate, which the caller compares with the digest in its token. |
//! | `POST /join` | Uses up a token's code, records the node's public key and address, and returns a certificate. |
//! | `GET /certificate/NODE` | Returns a new certificate for the recorded key, as long as the Node exists. |
//!
//! *Invariants.* A node's private key never leaves the node. The code is sent only to a server that the CA has certified.
//! A renewal needs no authentication, because a certificate is useless without its key. It therefore also works after
//! the old certificate has expired.
//!
//! *Failures.* An interrupted join needs another directory and a new token. `addax leave` can be repeated.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use addax_api::Node;
use addax_api::name::{MAX_LABEL, validate_label};
use addax_credentials::tls::TlsFiles;
use addax_credentials::validity::{LIFETIME, is_valid_at};
use anyhow::{Context, Result, anyhow, ensure};
use axum::extract::{DefaultBodyLimit, Path, State};
use axum::routing::{get, post};
use axum::{Json, Router};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::StatusCode;
use jiff::Timestamp;
use kube::Client;
use rustls::pki_types::{CertificateDer, pem::PemObject};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};

use crate::layout::{ApiHost, Cluster, Layout, write_durable};
use crate::{UpOptions, api, api_error, codes, directory, pki};

const PURPOSE: &str = "join";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const REQUEST_BYTES_MAX: usize = 16 << 10;
/// Interval at which a node checks whether its certificate is due for renewal.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(600);

/// The contents of a join token.
#[derive(Serialize, Deserialize)]
struct Token {
    node: String,
    api: ApiHost,
    api_port: u16,
    /// Digest of the CA certificate.
    ca: String,
    code: String,
}

/// The key and the address of a node, as it requests them and as the API host records them.
#[derive(Serialize, Deserialize)]
struct Member {
    /// A certificate signing request, of which only the public key is used.
    request: String,
    address: IpAddr,
}

fn member_file(layout: &Layout, node: &str) -> PathBuf {
    layout.pki().join(format!("{node}.member"))
}

/// Checks a name that becomes part of file names, where the CA and two components already use some.
fn check_name(node: &str) -> Result<()> {
    validate_label("node name", node, MAX_LABEL)?;
    ensure!(!["admin", "apiserver", "ca"].contains(&node), "node name {node:?} is reserved; choose another one");
    Ok(())
}

async fn node_exists(client: &Client, node: &str) -> Result<bool> {
    let found = timeout(REQUEST_TIMEOUT, api::<Node>(client).get_opt(node)).await.context("the API server is slow")?;
    Ok(found.map_err(api_error)?.is_some())
}

async fn check_new(client: &Client, cluster: &Cluster, node: &str) -> Result<()> {
    check_name(node)?;
    ensure!(
        cluster.node(node).is_err() && !node_exists(client, node).await?,
        "node {node} already exists; choose another name, or remove that node with `addax node rm {node}`"
    );
    Ok(())
}

/// On the API host: creates a token with which one machine can join as `node`.
pub async fn create_token(layout: &Layout, node: &str, lifetime_seconds: u64) -> Result<String> {
    let cluster = layout.require()?;
    ensure!(!cluster.is_joined, "only the API host can create join tokens; run this command there");
    let api = cluster.api_host.context(
        "this cluster listens only on loopback; create another one with `addax up --address IP --dir DIR`, and move \
         the volumes there with backups or `addax disk import`",
    )?;
    crate::require_running(layout)?;
    check_new(&crate::client(layout).await?, &cluster, node).await?;
    let ca = codes::digest(&fs::read_to_string(layout.pki().join("ca.crt"))?);
    let code = codes::create(&layout.run(), PURPOSE, lifetime_seconds, node)?;
    let token = Token { node: node.to_owned(), api, api_port: cluster.api_port, ca, code };
    Ok(URL_SAFE_NO_PAD.encode(serde_json::to_vec(&token)?))
}

/// On the API host: runs the join service in the background.
pub async fn serve(layout: &Layout, api: ApiHost) -> Result<()> {
    let tls = TlsFiles::named(&layout.pki(), "apiserver").read()?;
    let acceptor = addax_listener::tls::TlsConfig::anonymous(tls.cert_pem, tls.key_pem).acceptor()?;
    let address = SocketAddr::new(api.address, api.join_port);
    let listener = TcpListener::bind(address).await.with_context(|| format!("cannot listen on {address}"))?;
    let router = Router::new()
        .route("/ca", get(async move || tls.ca_pem))
        .route("/join", post(admit))
        .route("/certificate/{node}", get(reissue))
        .layer(DefaultBodyLimit::max(REQUEST_BYTES_MAX))
        .with_state((layout.clone(), crate::client(layout).await?));
    tokio::spawn(addax_listener::http::serve_anonymous(listener, router, move || Ok(Some(acceptor.clone()))));
    Ok(())
}

type Reply = Result<String, (StatusCode, Json<serde_json::Value>)>;

/// Converts an error to a Kubernetes `Status`, whose message the client reports.
fn reply(result: Result<String>) -> Reply {
    let status = |error| json!({"kind": "Status", "status": "Failure", "code": 403, "message": format!("{error:#}")});
    result.map_err(|error| (StatusCode::FORBIDDEN, Json(status(error))))
}

async fn admit(
    State((layout, client)): State<(Layout, Client)>,
    Json((code, member)): Json<(String, Member)>,
) -> Reply {
    let admitted = async {
        let node: String = codes::claim(&layout.run(), PURPOSE, &code, Timestamp::now())
            .context("the token has expired or was already used; create another one with `addax join-token`")?;
        let cluster = layout.require()?;
        check_new(&client, &cluster, &node).await?;
        // A certificate for one of these addresses could impersonate the API server.
        ensure!(
            !member.address.is_loopback() && cluster.nodes.iter().all(|own| own.address != member.address),
            "address {} belongs to the API host; pass an address of the new node with --address",
            member.address
        );
        let certificate = pki::issue_for_member(&layout.pki(), &node, member.address, &member.request)?;
        write_durable(&member_file(&layout, &node), &serde_json::to_vec(&member)?, 0o600)?;
        tracing::info!(target: "audit", node, address = %member.address, "a node has joined");
        Ok(certificate)
    };
    reply(admitted.await)
}

async fn reissue(State((layout, client)): State<(Layout, Client)>, Path(node): Path<String>) -> Reply {
    let issued = async {
        check_name(&node)?;
        let unknown = || format!("node {node} is not in the cluster; to add it again, use `addax join`");
        let member: Member =
            serde_json::from_slice(&fs::read(member_file(&layout, &node)).ok().with_context(unknown)?)?;
        ensure!(node_exists(&client, &node).await?, unknown());
        pki::issue_for_member(&layout.pki(), &node, member.address, &member.request)
    };
    reply(issued.await)
}

/// Calls the join service. Without a `ca`, the server is not authenticated. A `body` makes the request a POST.
async fn call(api: ApiHost, ca: Option<&str>, path: &str, body: Option<Vec<u8>>) -> Result<String> {
    let address = SocketAddr::new(api.address, api.join_port);
    let mut config = kube::Config::new(format!("https://{address}").parse()?);
    let roots = CertificateDer::pem_slice_iter(ca.unwrap_or_default().as_bytes()).map(|der| Ok(der?.to_vec()));
    config.root_cert = Some(roots.collect::<Result<_>>()?);
    config.accept_invalid_certs = ca.is_none();
    config.default_retry = false;
    let request = http::Request::builder().method(if body.is_some() { "POST" } else { "GET" }).uri(path);
    let request = request.header(http::header::CONTENT_TYPE, "application/json").body(body.unwrap_or_default())?;
    let response = timeout(REQUEST_TIMEOUT, Client::try_from(config)?.request_text(request)).await;
    let response = response.map_err(|_| anyhow!("it does not respond")).and_then(|text| {
        text.map_err(|error| match error {
            kube::Error::Api(_) => api_error(error),
            other => anyhow!("{}", anyhow::Error::new(other).root_cause()),
        })
    });
    response.with_context(|| format!("the request to the API host at {address} failed"))
}

/// Makes this machine a node of the token's cluster, and starts its processes. Returns the name of the node.
pub async fn join(layout: &Layout, token: &str, options: &UpOptions) -> Result<String> {
    let token = URL_SAFE_NO_PAD.decode(token.trim()).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    let Token { node, api, api_port, ca, code } =
        token.context("the token is incomplete or malformed; copy the whole output of `addax join-token`")?;
    check_name(&node)?;
    let dir = layout.dir().display();
    let is_new_directory = !layout.dir().exists();
    let is_unused = || {
        ensure!(
            layout.load()?.is_none() && !layout.pki().exists(),
            "{dir} already has a cluster or certificates; start it with `addax up`, or join with another --dir. Its disks may \
             hold the last replicas of volumes, which `addax disk import` and `addax volume adopt` bring into the new cluster"
        );
        Ok(())
    };
    is_unused()?;
    let mut cluster = crate::plan(layout, options)?;
    cluster.nodes[0].name = node.clone();
    cluster.api_host = Some(api);
    cluster.api_port = api_port;
    cluster.is_joined = true;
    layout.check_length(&cluster)?;
    fs::create_dir_all(layout.dir()).with_context(|| format!("cannot create {dir}"))?;
    {
        let _lock =
            directory::lock(layout.dir(), options.quiet).await?.with_context(|| format!("{dir} was deleted"))?;
        is_unused()?;
        directory::make_private(layout.dir())?;
        cluster.preexisting = directory::preexisting(layout.dir(), &cluster)?;
        cluster.preexisting.extend((!is_new_directory).then(|| ".".into()));

        let ca_pem = call(api, None, "/ca", None).await?;
        ensure!(codes::digest(&ca_pem) == ca, "the server at {} is not the cluster of this token", api.address);
        let key = rcgen::KeyPair::generate()?;
        let request = rcgen::CertificateParams::default().serialize_request(&key)?.pem()?;
        let body = serde_json::to_vec(&(code, Member { request, address: cluster.nodes[0].address }))?;
        let certificate = call(api, Some(&ca_pem), "/join", Some(body)).await?;
        layout.save(&cluster)?;
        let files = TlsFiles::named(&layout.pki(), &node);
        for (path, text) in [(&files.ca, ca_pem), (&files.key, key.serialize_pem()), (&files.cert, certificate)] {
            write_durable(path, text.as_bytes(), 0o600)?;
        }
    }
    crate::up(layout, options).await.map(|_| node)
}

/// On a joined node: replaces a certificate that is missing or has used up a third of its lifetime, and updates the
/// kubeconfig. The node's daemons notice a new certificate and restart.
pub async fn renew(layout: &Layout, cluster: &Cluster) -> Result<()> {
    let (Some(api), [node]) = (cluster.api_host, &cluster.nodes[..]) else { return Ok(()) };
    let files = TlsFiles::named(&layout.pki(), &node.name);
    let now = Timestamp::now();
    ensure!(
        files.key.exists(),
        "node {} has left its cluster or lost its key; run `addax join` with another --dir",
        node.name
    );
    let current = fs::read_to_string(&files.cert).unwrap_or_default();
    if !is_valid_at(&current, now + LIFETIME / 3 * 2) {
        let ca = fs::read_to_string(&files.ca).with_context(|| format!("cannot read {}", files.ca.display()))?;
        match call(api, Some(&ca), &format!("/certificate/{}", node.name), None).await {
            Ok(certificate) => write_durable(&files.cert, certificate.as_bytes(), 0o600)?,
            Err(error) if is_valid_at(&current, now) => tracing::warn!("cannot renew the certificate: {error:#}"),
            Err(error) => return Err(error.context("cannot renew the node's certificate")),
        }
    }
    let text = pki::kubeconfig(&layout.pki(), &node.name, &cluster.api_url())?;
    if fs::read_to_string(layout.kubeconfig()).is_ok_and(|old| old == text) {
        return Ok(());
    }
    write_durable(&layout.kubeconfig(), text.as_bytes(), 0o600)
}

/// On a joined node: renews the certificate for as long as the process runs.
pub async fn keep_renewing(layout: Layout, cluster: Cluster) {
    loop {
        sleep(RENEWAL_INTERVAL).await;
        if let Err(error) = renew(&layout, &cluster).await {
            tracing::warn!("{error:#}");
        }
    }
}

/// On a joined node: moves its replicas to other nodes with `vacate`, deletes its key, stops it, and removes it from the
/// cluster with `remove`. Both functions receive the name of the node.
pub async fn leave(
    layout: &Layout,
    quiet: bool,
    vacate: impl AsyncFnOnce(Client, &str) -> Result<()>,
    remove: impl AsyncFnOnce(Client, &str) -> Result<()>,
) -> Result<()> {
    let cluster = layout.require()?;
    ensure!(cluster.is_joined, "this machine is the API host, which cannot leave; to stop it, run `addax down`");
    let node = &cluster.nodes.first().context("cluster.json has no node")?.name;
    ensure!(layout.kubeconfig().exists(), "node {node} has already left its cluster");
    let client = crate::client(layout).await?;
    if node_exists(&client, node).await? {
        vacate(client.clone(), node).await?;
    }
    // Without the key, no supervisor can start the node again. The kubeconfig has the copy that completes the removal.
    delete(&TlsFiles::named(&layout.pki(), node).key)?;
    crate::down(layout, false, quiet).await?;
    if node_exists(&client, node).await? {
        remove(client, node).await?;
    }
    delete(&layout.kubeconfig())
}

fn delete(file: &std::path::Path) -> Result<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        result => result.with_context(|| format!("cannot delete {}", file.display())),
    }
}
