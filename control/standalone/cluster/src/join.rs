//! Adds nodes, clients and users to a cluster of plain hosts, and removes nodes from it (ADRs 52 and 68).
//!
//! An administrator creates a token, whose digest is stored in the [`Member`]. Every control node has the CA's key and runs
//! the join service, which has two requests:
//!
//! | Request | Effect |
//! |---|---|
//! | `GET /ca` | Returns the CA certificate, which the caller compares with the digest in its token. |
//! | `POST /enroll` | Uses up a token, records the caller's public key, and returns a certificate. |
//!
//! *Invariants.* A private key never leaves the machine that generated it, except that a new control node receives the keys
//! of the CAs. A token's secret is sent only to a server that the CA has certified. A token works once, because its use is a
//! compare-and-swap. No machine can take the name of a running node. A join never deletes a disk or a data file.
//!
//! *Failures.* An interrupted join is repeated with a new token. `addax leave` can be repeated.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use addax_api::Node;
use addax_api::name::{MAX_LABEL, validate_label};
use addax_api::node::CONDITION_READY;
use addax_api::reason::NodeReason;
use addax_apiserver::TlsConfig;
use addax_credentials::ControlPlaneId;
use anyhow::{Context, Result, anyhow, bail, ensure};
use axum::extract::{DefaultBodyLimit, State};
use axum::routing::{get, post};
use axum::{Json, Router};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures::future::{join_all, select_ok};
use http::StatusCode;
use jiff::Timestamp;
use kube::Client;
use kube::api::{Patch, PatchParams, PostParams};
use kube::config::Kubeconfig;
use rcgen::{KeyPair, PublicKeyData};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep, timeout};

use crate::control_plane::{self, etcd, etcd_calls};
use crate::layout::{ApiHost, Cluster, Layout, write_durable};
use crate::member::{self, ControlPlane, EtcdState, Member, MemberSpec, Role};
use crate::{UpOptions, api, api_error, codes, delete, directory, failover, kubeconfig, pki, process};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const REQUEST_BYTES_MAX: usize = 16 << 10;
/// Time in which the API servers must add a new control node to etcd, or remove one from it.
const MEMBERSHIP_DEADLINE: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of control nodes. More would slow every write, and tolerate few additional failures.
const CONTROL_NODES_MAX: usize = 7;

/// The contents of a token.
#[derive(Serialize, Deserialize)]
pub struct Token {
    /// Role of the member.
    pub role: Role,
    /// Name of the node, the client or the user.
    pub name: String,
    control_plane: bool,
    /// Whether the node is running, and so must present the key that it has.
    keeps_key: bool,
    /// URLs of the join services.
    services: Vec<String>,
    /// Digest of the CA certificate.
    ca: String,
    /// The control plane that created the token.
    #[serde(default)]
    issuer: ControlPlaneId,
    secret: String,
}

/// The body of `POST /enroll`.
#[derive(Serialize, Deserialize)]
struct Enrollment {
    /// Name of the Member.
    member: String,
    secret: String,
    /// A certificate signing request, which proves that the caller has the key. Only the key is used.
    request: String,
    /// The services of a new control node, and the key of its administrator.
    control_plane: Option<(ControlPlane, String)>,
}

/// The response to `POST /enroll`.
#[derive(Serialize, Deserialize)]
struct Issued {
    certificate: String,
    /// URLs of the API servers.
    servers: Vec<String>,
    /// The contents of [`pki::AUTHORITY_FILES`], for a control node.
    authority: Option<[String; 3]>,
    /// See [`Cluster::control_planes`].
    #[serde(default)]
    control_planes: Vec<ControlPlaneId>,
}

impl Issued {
    fn kubeconfig(&self, user: &str, tls: &TlsConfig) -> String {
        kubeconfig::text(user, tls, &self.servers, Some(self.control_planes.last().copied().unwrap_or_default()))
    }
}

impl std::str::FromStr for Token {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let token = URL_SAFE_NO_PAD.decode(text.trim()).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let token: Self = token.context("the token is incomplete or malformed; copy all of it")?;
        check_name(token.role, &token.name)?;
        ensure!(!token.services.is_empty(), "the token names no server");
        Ok(token)
    }
}

/// Checks a name. That of a node becomes part of file names, where the CAs and some components already use some.
pub fn check_name(role: Role, name: &str) -> Result<()> {
    validate_label(&format!("{} name", role.noun()), name, MAX_LABEL)?;
    ensure!(role != Role::Node || !pki::RESERVED.contains(&name), "node name {name:?} is reserved; choose another one");
    Ok(())
}

async fn node_exists(client: &Client, node: &str) -> Result<bool> {
    let found = timeout(REQUEST_TIMEOUT, api::<Node>(client).get_opt(node)).await.context("the API server is slow")?;
    Ok(found.map_err(api_error)?.is_some())
}

/// Returns whether the node of a Member is running. Fails if a join under its name would replace a working control node.
async fn check_running(client: &Client, member: &Member) -> Result<bool> {
    let name = member.short_name();
    if member.spec.role != Role::Node {
        return Ok(false);
    }
    let node = api::<Node>(client).get_opt(name).await.map_err(api_error)?;
    // The disks in that object are those of a predecessor, which may have been compromised.
    ensure!(
        node.as_ref().is_none_or(|node| node.metadata.deletion_timestamp.is_none()),
        "the removal of an earlier node {name} is incomplete; run `addax node rm {name}` first"
    );
    if member.spec.public_key.is_empty() {
        return Ok(false);
    }
    let status = node.and_then(|node| node.status);
    let ready = status.as_ref().and_then(|status| addax_api::condition::get(&status.conditions, CONDITION_READY));
    let is_running = ready.is_some_and(|ready| ready.reason != NodeReason::ManagerDown);
    if member.spec.control_plane.is_some() {
        let voters = member::control_nodes(client).await?;
        let is_last =
            !voters.iter().any(|other| other.short_name() != name && other.etcd_state() == Some(EtcdState::Voter));
        ensure!(
            !(is_last || (is_running && member.is_control_node())),
            "node {name} already exists, and is a working control node; choose another name"
        );
    }
    Ok(is_running)
}

/// Creates a token with which one machine can register its key as the node, client or user `name`. An existing member
/// keeps its old key until the token is used. `control_plane` makes a node a control node.
pub async fn create_token(
    client: &Client,
    role: Role,
    name: &str,
    control_plane: bool,
    lifetime_seconds: u32,
) -> Result<String> {
    check_name(role, name)?;
    let nodes = member::control_nodes(client).await?;
    let planes: Vec<_> = nodes.iter().filter_map(|node| node.spec.control_plane.as_ref()).collect();
    let first = planes.first().context("this cluster uses Kubernetes, which has its own nodes and users")?;
    let mut services: Vec<_> =
        planes.iter().map(|plane| plane.join_service.clone()).filter(|url| !url.is_empty()).collect();
    services.dedup();
    ensure!(
        !services.is_empty(),
        "this cluster listens only on loopback; if it has one node, give it a network address with `addax up --address ADDRESS`"
    );
    if control_plane {
        ensure!(
            first.etcd.is_some(),
            "the cluster has a single control node, which must first move its objects into etcd; run this command on \
             that machine, without --kubeconfig"
        );
        let others = nodes.iter().filter(|node| node.short_name() != name).count();
        ensure!(
            others < CONTROL_NODES_MAX,
            "the cluster already has {CONTROL_NODES_MAX} control nodes, which is the maximum"
        );
    }
    let members = api::<Member>(client);
    let object = role.object_name(name);
    let found = members.get_opt(&object).await.map_err(api_error)?;
    let mut member = found.unwrap_or_else(|| Member::new(&object, MemberSpec { role, ..MemberSpec::default() }));
    let keeps_key = check_running(client, &member).await?;
    ensure!(
        !keeps_key || control_plane,
        "node {name} already exists, and is running or stopped only seconds ago; choose another name. To reinstall that node, \
         stop it first"
    );
    ensure!(member.spec.role == role, "{} {name} already exists with another role; remove it first", role.noun());
    let secret = codes::random();
    let created = Timestamp::now().as_second();
    member.spec.token =
        Some(member::Token { digest: codes::digest(&secret), created, lifetime_seconds, control_plane });
    let written = match member.metadata.uid {
        Some(_) => members.replace(&object, &PostParams::default(), &member).await,
        None => members.create(&PostParams::default(), &member).await,
    };
    written.map_err(api_error)?;
    let token = Token {
        role,
        name: name.to_owned(),
        control_plane,
        keeps_key,
        services,
        ca: first.ca_digest.clone(),
        issuer: first.identity,
        secret,
    };
    Ok(URL_SAFE_NO_PAD.encode(serde_json::to_vec(&token)?))
}

/// On a control node: runs the join service in the background. `client` has the rights of an administrator.
pub(crate) async fn serve(layout: &Layout, host: ApiHost, client: Client) -> Result<()> {
    let files = layout.tls(pki::API_SERVER);
    let tls = files.read()?;
    let address = SocketAddr::new(host.address, host.join_port);
    let listener = TcpListener::bind(address).await.with_context(|| format!("cannot listen on {address}"))?;
    let enroll = async |State((layout, client)): State<(Layout, Client)>, Json(enrollment): Json<Enrollment>| {
        let result =
            timeout(REQUEST_TIMEOUT, admit(&layout, &client, enrollment)).await.context("the API server is slow");
        // The client reports the message of a Kubernetes `Status`.
        let status =
            |error| json!({"kind": "Status", "status": "Failure", "code": 403, "message": format!("{error:#}")});
        result.flatten().map(Json).map_err(|error| (StatusCode::FORBIDDEN, Json(status(error))))
    };
    let router = Router::new()
        .route("/ca", get(async move || tls.ca_pem))
        .route("/enroll", post(enroll))
        .layer(DefaultBodyLimit::max(REQUEST_BYTES_MAX))
        .with_state((layout.clone(), client));
    tokio::spawn(addax_listener::http::serve_anonymous(listener, router, move || {
        // A handover replaces the certificate.
        let current = files.read()?;
        Ok(Some(TlsConfig::anonymous(current.cert_pem, current.key_pem).acceptor()?))
    }));
    Ok(())
}

async fn admit(layout: &Layout, client: &Client, enrollment: Enrollment) -> Result<Issued> {
    let invalid = "the token has expired or was already used; ask an administrator for another one";
    let members = api::<Member>(client);
    // The name is untrusted input and becomes part of a URL path.
    addax_api::name::validate_node_name(&enrollment.member).ok().context(invalid)?;
    let servers =
        member::control_nodes(client).await?.into_iter().filter_map(|node| Some(node.spec.control_plane?.server));
    let servers = servers.collect();
    let cluster = layout.require()?;
    loop {
        let mut member = members.get_opt(&enrollment.member).await.map_err(api_error)?.context(invalid)?;
        let token = member.spec.token.take().filter(|token| {
            // A clock that is set back must not prolong the lifetime without limit.
            let age = Timestamp::now().as_second().abs_diff(token.created);
            token.digest == codes::digest(&enrollment.secret) && age < token.lifetime_seconds.into()
        });
        let is_control_node = token.context(invalid)?.control_plane;
        ensure!(
            is_control_node == enrollment.control_plane.is_some(),
            "the token was created for another kind of node"
        );
        // The token may predate a handover, so any identity will do.
        let lacks_identity = enrollment.control_plane.as_ref().is_some_and(|(plane, _)| plane.identity.is_first());
        ensure!(
            !lacks_identity || cluster.control_plane().is_first(),
            "the token of this machine is outdated; create a new token"
        );
        let name = member.short_name().to_owned();
        let (certificate, key) =
            pki::issue_for_member(&layout.pki(), &member.spec.role.identity(&name), &enrollment.request)?;
        ensure!(
            !check_running(client, &member).await? || key == member.spec.public_key,
            "node {name} is running on another machine; use the token there, or stop that machine first"
        );
        let authority = is_control_node.then(|| pki::read_authority(&layout.pki())).transpose()?;
        let replaces_key = !member.spec.public_key.is_empty();
        let (control_plane, admin_key) = enrollment.control_plane.clone().unzip();
        member.spec =
            MemberSpec { public_key: key, admin_key: admin_key.unwrap_or_default(), control_plane, ..member.spec };
        match members.replace(&enrollment.member, &PostParams::default(), &member).await {
            Err(kube::Error::Api(status)) if status.code == 409 => continue,
            result => result.map_err(api_error)?,
        };
        tracing::info!(target: "audit", member = enrollment.member, is_control_node, "a token was used");
        if replaces_key {
            // The machine that had the old key must not keep the keys of a client's volumes.
            for grant in member.spec.volumes.values() {
                crate::access::grants::rotate(client, &grant.secret).await?;
            }
        }
        return Ok(Issued { certificate, servers, authority, control_planes: cluster.control_planes });
    }
}

/// Calls a join service. Without a `ca`, the server is not authenticated. A `body` makes the request a POST.
async fn call(
    service: &str,
    issuer: ControlPlaneId,
    ca: Option<&str>,
    path: &str,
    body: Option<Vec<u8>>,
) -> Result<String> {
    let mut config = kube::Config::new(service.parse()?);
    let roots = CertificateDer::pem_slice_iter(ca.unwrap_or_default().as_bytes()).map(|der| Ok(der?.to_vec()));
    config.root_cert = Some(roots.collect::<Result<_>>()?);
    config.accept_invalid_certs = ca.is_none();
    config.tls_server_name = Some(kubeconfig::server_name(issuer));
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
    response.with_context(|| format!("the request to the join service at {service} failed"))
}

impl Token {
    /// Returns the first join service that responds, and the CA certificate.
    async fn find_service(&self) -> Result<(&str, String)> {
        let attempts = self.services.iter().map(|service| {
            Box::pin(async move {
                let ca_pem = call(service, self.issuer, None, "/ca", None).await?;
                ensure!(codes::digest(&ca_pem) == self.ca, "the server at {service} is not the cluster of this token");
                // An outdated control plane has the same CA, but not the name of this one.
                call(service, self.issuer, Some(&ca_pem), "/ca", None).await?;
                Ok((service.as_str(), ca_pem))
            })
        });
        select_ok(attempts).await.map(|(found, _)| found)
    }

    /// Uses up the token for `key`. Returns the credentials, and the remaining parts of the response.
    async fn redeem(
        &self,
        (service, ca_pem): (&str, String),
        key: &KeyPair,
        control_plane: Option<(ControlPlane, String)>,
    ) -> Result<(TlsConfig, Issued)> {
        let request = rcgen::CertificateParams::default().serialize_request(key)?.pem()?;
        let member = self.role.object_name(&self.name);
        let body = serde_json::to_vec(&Enrollment { member, secret: self.secret.clone(), request, control_plane })?;
        let issued: Issued =
            serde_json::from_str(&call(service, self.issuer, Some(&ca_pem), "/enroll", Some(body)).await?)?;
        Ok((TlsConfig { ca_pem, ..TlsConfig::anonymous(issued.certificate.clone(), key.serialize_pem()) }, issued))
    }

    /// Registers a new key for a client or a user, and writes its kubeconfig to `path`. An existing file is replaced only if
    /// it is an earlier kubeconfig of the same member.
    pub async fn enroll(&self, path: &Path) -> Result<()> {
        ensure!(self.role != Role::Node, "this is the token of a node; use it with `addax join`");
        let service = self.find_service().await?;
        let identity = self.role.identity(&self.name);
        ensure!(
            path.symlink_metadata().is_err() || kubeconfig::belongs_to(path, &identity, &service.1),
            "{} already exists, and is not the kubeconfig of {} {} in this cluster; delete it, or choose another path with --file",
            path.display(),
            self.role.noun(),
            self.name
        );
        // A file that cannot be written must not use up the token.
        let directory = std::path::absolute(path)?.with_file_name("");
        fs::create_dir_all(&directory)
            .and_then(|()| Ok(nix::unistd::access(&directory, nix::unistd::AccessFlags::W_OK)?))
            .with_context(|| format!("cannot write to {}", directory.display()))?;
        let (tls, issued) = self.redeem(service, &KeyPair::generate()?, None).await?;
        kubeconfig::write(path, &issued.kubeconfig(&self.name, &tls))
    }
}

/// Returns the configuration with which the directory joins as the token's node. A directory that already has that node
/// keeps its disks and ports.
fn plan(layout: &Layout, token: &Token, options: &UpOptions) -> Result<Cluster> {
    let dir = layout.dir().display();
    let mut cluster = match layout.load()? {
        Some(mut cluster) => {
            let names: Vec<_> = cluster.nodes.iter().map(|node| node.name.as_str()).collect();
            ensure!(
                names == [&token.name],
                "{dir} already has a cluster with {}, but the token is for node {}; create a token for the name of this \
                 machine's only node, or join with another --dir",
                names.join(", "),
                token.name
            );
            ensure!(
                cluster.is_joined || !process::is_serving(layout),
                "{dir} already has a cluster, of which this machine is a running control node; to give up that role and join \
                 with the same disks, run `addax down` first"
            );
            cluster.change_addresses(options.address.as_ref(), options.storage_address.as_ref())?;
            cluster.check_addresses()?;
            cluster
        }
        None => {
            ensure!(options.address.is_some(), "--address is required, because {dir} has no node yet");
            let mut cluster = crate::plan(layout, options)?;
            cluster.nodes[0].name.clone_from(&token.name);
            layout.check_length(&cluster)?;
            cluster
        }
    };
    ensure!(
        token.control_plane || !options.is_witness,
        "a witness must be a control node; create its token with `addax join-token {} --control-plane`",
        token.name
    );
    cluster.is_witness |= options.is_witness;
    let address = cluster.nodes[0].address;
    ensure!(
        !address.is_loopback(),
        "other machines cannot reach the address {address}; pass another one with --address"
    );
    if token.control_plane {
        etcd::program()?;
        if cluster.is_joined {
            cluster.is_joined = false;
            cluster.plan_api_host()?;
        }
        cluster.etcd = Some(etcd::EtcdMember::plan(&cluster)?);
    } else {
        cluster.give_up_control_plane();
    }
    Ok(cluster)
}

/// Makes this machine a node of the token's cluster, and starts its processes.
pub async fn join(layout: &Layout, token: &Token, options: &UpOptions) -> Result<Cluster> {
    ensure!(token.role == Role::Node, "this is the token of a {}; use it with `addax enroll`", token.role.noun());
    let dir = layout.dir().display();
    let is_new_directory = !layout.dir().exists();
    // The options are checked before anything is created.
    plan(layout, token, options)?;
    fs::create_dir_all(layout.dir()).with_context(|| format!("cannot create {dir}"))?;
    let lock = directory::lock(layout.dir(), options.quiet).await?.with_context(|| format!("{dir} was deleted"))?;
    directory::make_private(layout.dir())?;
    let before = layout.load()?;
    let mut cluster = plan(layout, token, options)?;
    if before.is_none() {
        cluster.preexisting = directory::preexisting(layout.dir(), &cluster)?;
        cluster.preexisting.extend((!is_new_directory).then(|| ".".into()));
    }

    let progress = crate::progress(options.quiet, "contacting the cluster".to_owned());
    let service = token.find_service().await?;
    let files = layout.tls(&token.name);
    let is_same_cluster = fs::read_to_string(&files.ca).is_ok_and(|old| old == service.1);
    let old_key = fs::read_to_string(&files.key).ok().filter(|_| token.keeps_key && is_same_cluster);
    let key = old_key.map_or_else(KeyPair::generate, |pem| KeyPair::from_pem(&pem))?;
    let admin_key = KeyPair::generate()?;
    let control_plane = token.control_plane.then(|| {
        let services = ControlPlane { identity: token.issuer, ..control_plane::describe(&cluster, &service.1) };
        (services, member::encode_key(&admin_key.subject_public_key_info()))
    });
    let (tls, issued) = token.redeem(service, &key, control_plane).await?;
    let text = issued.kubeconfig(&token.name, &tls);
    if token.control_plane {
        cluster.control_planes.clone_from(&issued.control_planes);
    }

    let mut added = Ok(());
    if let Some(member) = &mut cluster.etcd {
        progress.set_message("waiting until this node is added to etcd");
        let client = crate::client_from(Kubeconfig::from_yaml(&text)?).await?;
        added = initial_cluster(&client, &token.name, &member.name).await.map(|list| member.initial_cluster = list);
    }
    if added.is_err() {
        cluster.give_up_control_plane();
    }

    let keeps_data_plane =
        is_same_cluster && before.is_some_and(|old| old.nodes[0].storage_ip() == cluster.nodes[0].storage_ip());
    process::stop_in_order(layout, !keeps_data_plane).await?;
    layout.move_api_file(&layout.api_file().with_extension("log.replaced"))?;
    layout.save(&cluster)?;
    delete(&layout.api_snapshot())?;
    etcd::remove_old_data(layout, cluster.etcd.as_ref())?;
    pki::give_up_authority(&layout.pki(), is_same_cluster)?;
    for (path, text) in [(&files.ca, &tls.ca_pem), (&files.key, &tls.key_pem), (&files.cert, &tls.cert_pem)] {
        write_durable(path, text.as_bytes(), 0o600)?;
    }
    if let Some(authority) = issued.authority.filter(|_| cluster.etcd.is_some()) {
        pki::write_authority(&layout.pki(), &authority, &admin_key)?;
    }
    kubeconfig::write(&layout.kubeconfig(), &text)?;
    control_plane::superseded::clear(layout)?;
    progress.finish_and_clear();
    drop(lock);
    let cluster = crate::up(layout, &UpOptions { quiet: options.quiet, ..UpOptions::default() }).await?;
    added.map(|()| cluster)
}

/// Waits until the API servers have added the etcd member `name` of `node`, and returns the list with which it must start.
async fn initial_cluster(client: &Client, node: &str, name: &str) -> Result<String> {
    let deadline = Instant::now() + MEMBERSHIP_DEADLINE;
    while Instant::now() < deadline {
        let found = timeout(REQUEST_TIMEOUT, api::<Member>(client).get(&Role::Node.object_name(node))).await;
        let list = found.ok().and_then(|found| found.ok()?.status).unwrap_or_default().initial_cluster;
        if list.split(',').any(|entry| entry.split_once('=').is_some_and(|(member, _)| member == name)) {
            return Ok(list);
        }
        sleep(POLL_INTERVAL).await;
    }
    bail!(
        "node {node} has joined, but not as a control node: etcd accepts a member only while all its other members are \
         running. Check `addax control-plane ls`, and remove lost control nodes with `addax node rm`. This node is added as \
         soon as you run `addax join` with a new token"
    )
}

/// Fails unless the other control nodes have a quorum without `node`. Otherwise etcd would keep its member as a voter.
async fn check_others_have_quorum(client: &Client, layout: &Layout, node: &str) -> Result<()> {
    let config = crate::config_of(Kubeconfig::read_from(layout.kubeconfig())?).await?;
    let mut others = member::control_nodes(client).await?;
    others.retain(|other| other.is_control_node() && other.short_name() != node);
    let planes = others.iter().filter_map(|other| other.spec.control_plane.as_ref());
    let servers = planes.map(|plane| failover::single(&config, &plane.server)).collect::<Result<Vec<_>>>()?;
    let working = join_all(servers.iter().map(failover::probe)).await.iter().flatten().count();
    ensure!(
        working > servers.len() / 2,
        "node {node} cannot leave, because only {working} of the {} other control nodes work, which is not a majority; start \
         the others, or remove lost ones with `addax node rm`",
        servers.len()
    );
    Ok(())
}

/// Takes a control node out of etcd while it is still running, because the others may need its vote for that.
async fn leave_control_plane(client: &Client, layout: &Layout, cluster: &Cluster, node: &str) -> Result<()> {
    let Some(own) = &cluster.etcd else { return Ok(()) };
    let etcd = own.connect(layout).await?;
    let members = api::<Member>(client);
    let name = Role::Node.object_name(node);
    let before = members.get(&name).await.map_err(api_error)?.spec.control_plane;
    let set = async |control_plane: Option<ControlPlane>| {
        let patch = Patch::Merge(json!({"spec": {"controlPlane": control_plane}}));
        members.patch(&name, &PatchParams::default(), &patch).await.map(drop).map_err(api_error)
    };
    check_others_have_quorum(client, layout, node).await?;
    set(None).await?;
    let deadline = Instant::now() + MEMBERSHIP_DEADLINE;
    while Instant::now() < deadline {
        // A member exits when it learns of its removal. If it has crashed instead, the others may still need its data.
        let listed = timeout(REQUEST_TIMEOUT, etcd_calls::members(&etcd)).await;
        let is_listed = matches!(listed, Ok(Ok(list)) if list.iter().any(|member| member.name == own.name));
        if !is_listed && node_exists(client, node).await.is_ok() {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
    let failure = format!(
        "etcd has not removed node {node}, because too few control nodes would be left running; keep this node running, check \
         `addax control-plane ls`, and run this command again"
    );
    // The member still has a vote, which `addax status` must count.
    set(before).await.with_context(|| failure.clone())?;
    bail!(failure)
}

/// Fails if `node` is the last control node, without which the cluster would have no API server.
pub async fn check_removable(client: &Client, node: &str) -> Result<()> {
    if !member::is_served(client).await {
        return Ok(());
    }
    let nodes = member::control_nodes(client).await?;
    ensure!(
        nodes.is_empty() || nodes.iter().any(|member| member.is_control_node() && member.short_name() != node),
        "node {node} is the only control node, so it cannot be removed; add another one with `addax join-token NODE \
         --control-plane` first"
    );
    Ok(())
}

/// Moves this machine's replicas to other nodes with `vacate`, deletes its key, stops it, and removes it from the cluster
/// with `remove`. Both functions receive the name of the node.
pub async fn leave(
    layout: &Layout,
    quiet: bool,
    vacate: impl AsyncFnOnce(Client, &str) -> Result<()>,
    remove: impl AsyncFnOnce(Client, &str) -> Result<()>,
) -> Result<()> {
    let mut cluster = layout.require()?;
    ensure!(
        cluster.is_joined || cluster.etcd.is_some(),
        "this machine is the only control node, so it cannot leave; to stop it, run `addax down`"
    );
    let node = &cluster.nodes.first().context("cluster.json has no node")?.name.clone();
    ensure!(layout.kubeconfig().exists(), "node {node} has already left its cluster");
    let client = crate::client(layout).await?;
    let is_revoked = matches!(client.apiserver_version().await, Err(kube::Error::Api(status)) if status.code == 401);
    if !is_revoked {
        check_removable(&client, node).await?;
        if !cluster.is_joined {
            check_others_have_quorum(&client, layout, node).await?;
        }
        if node_exists(&client, node).await? {
            vacate(client.clone(), node).await?;
        }
        if !cluster.is_joined {
            leave_control_plane(&client, layout, &cluster, node).await?;
        }
    }
    // Without the key, no supervisor can start the node again. The kubeconfig has the copy that completes the removal.
    delete(&layout.tls(node).key)?;
    cluster.give_up_control_plane();
    layout.save(&cluster)?;
    crate::down(layout, false, quiet).await?;
    pki::give_up_authority(&layout.pki(), true)?;
    delete(&layout.api_snapshot())?;
    etcd::remove_old_data(layout, None)?;
    if !is_revoked {
        if node_exists(&client, node).await? {
            remove(client.clone(), node).await?;
        }
        member::revoke(&client, Role::Node, node).await?;
    }
    delete(&layout.kubeconfig())
}
