//! The services of a control node: the API server, the join service, and the upkeep of etcd (ADR 67).
//!
//! A cluster starts with one control node, which keeps the objects in a file. [`replicate`] moves them into etcd. Further
//! control nodes then [join](crate::join), and each runs an etcd member and an API server that uses only that member.
//! [`recover`] turns one surviving node into a single control node with a file again. Both functions give the control
//! plane a new identity (one control plane, rule 39).
//!
//! *Invariants.* The data file is renamed before the first request is served from etcd. Only until then is it current, and
//! only then may a new etcd cluster be created. A data file that appears later is neither used nor deleted.
//!
//! *Failures.* The API server of a node that has no quorum waits for one before it listens.

pub mod admission;
pub mod etcd;
#[cfg_attr(not(feature = "etcd"), path = "etcd_calls_omitted.rs")]
pub(crate) mod etcd_calls;
mod handover;
mod membership;
mod recover;
pub(crate) mod superseded;
mod upkeep;

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use addax_apiserver::store::{Listing, Scope, Store, StoreError};
use addax_apiserver::{Etcd, Server, ServerConfig, ServerError};
use anyhow::{Context, Result, bail, ensure};
use futures::future::join_all;
use kube::api::{ListParams, PostParams};
use kube::config::Kubeconfig;
use kube::{Client, CustomResourceExt};
pub use recover::{Recovery, recover};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::access::{Roles, grants};
use crate::layout::{Cluster, Layout};
use crate::member::{self, ControlPlane, Member, MemberSpec};
use crate::process::{self, Role};
use crate::{STOP_TIMEOUT, UpOptions, api, api_error, codes, directory, failover, pki, salvage};

const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Interval at which a node of a replicated control plane checks its Member.
const REGISTER_INTERVAL: Duration = Duration::from_secs(15);
/// Time for which a starting API server waits for the others to reject it.
const REJECTION_DEADLINE: Duration = Duration::from_secs(2);
/// The advice for a control node that was revoked.
const REJOIN: &str =
    "to use this machine again with its disks, run `addax down`, and then `addax join` with a new token";
/// Deadline of a registration.
const REGISTER_DEADLINE: Duration = Duration::from_secs(30);

/// Runs the API server and the join service of this machine until `shutdown`.
pub async fn serve(layout: &Layout, shutdown: CancellationToken) -> Result<()> {
    let cluster = layout.require()?;
    ensure!(!cluster.is_joined, "this machine is not a control node, so it runs no API server");
    let etcd = match &cluster.etcd {
        Some(member) => Some(member.connect(layout).await?),
        None => None,
    };
    pki::name_api_server(&layout.pki(), cluster.api_address().ip(), &cluster.control_planes)?;
    let config = ServerConfig {
        listen: cluster.api_address(),
        data_file: Some(layout.api_file()),
        etcd: etcd.clone().map(Etcd),
        authorizer: Some(Arc::new(Roles { admin_key: pki::key_of(&layout.pki(), pki::ADMIN)? })),
        tls: Some(layout.tls(pki::API_SERVER).read()?),
        crds: addax_api::crds().into_iter().chain([Member::crd()]).collect(),
        hooks: admission::hooks(),
        store: salvage::store_options(),
        ..ServerConfig::default()
    };
    let client = crate::client(layout).await?;
    if let Some(host) = cluster.api_host {
        crate::join::serve(layout, host, client.clone()).await.context("join service")?;
    }
    // After a change of address, this node may need the other API servers to publish it before it has a quorum.
    let registered = async {
        loop {
            match register(&client, layout, &cluster).await {
                // An operator may restore a Member with an old address, to which etcd would then be moved.
                Ok(()) if cluster.etcd.is_some() => sleep(REGISTER_INTERVAL).await,
                Ok(()) => return std::future::pending().await,
                Err(error) => {
                    tracing::debug!("cannot register the nodes of this machine: {error:#}");
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    };
    let served = async {
        let Some(server) = shutdown.run_until_cancelled(start(layout, &cluster, config.clone())).await else {
            return Ok(());
        };
        let server = server?;
        let store = server.api().store.clone();
        let upkeep = async {
            if let Some((etcd, own)) = etcd.clone().zip(cluster.etcd.as_ref()) {
                let peer = own.peer(&cluster);
                // Each enclosing future copies these large ones, which would overflow the stack of a debug build.
                let handover = Box::pin(handover::run(layout, Etcd(etcd.clone()), &server, &client));
                tokio::join!(Box::pin(upkeep::run(layout, &peer, etcd, &store, &client)), handover);
            }
        };
        let ended = async { tokio::join!(upkeep, grants::run(&store, &client)) };
        let successor = tokio::select! {
            _ = shutdown.run_until_cancelled(ended) => None,
            found = superseded::wait(layout, &cluster, config.etcd.as_ref(), &store) => Some(found),
        };
        server.shutdown().await;
        if let Some(successor) = successor {
            return Err(superseded::stop(layout, &successor).await);
        }
        if etcd.is_some() {
            upkeep::save_snapshot(layout, &store).await;
        }
        Ok(())
    };
    tokio::select! {
        result = served => result,
        never = registered => never,
    }
}

/// Starts the API server. With etcd, this first imports the data file if there is one, and waits for a quorum.
async fn start(layout: &Layout, cluster: &Cluster, config: ServerConfig) -> Result<Server> {
    loop {
        if let Some(server) = rejected_by(layout, cluster).await? {
            tracing::error!("the API server does not start, because {server} has revoked this control node; {REJOIN}");
            sleep(REGISTER_INTERVAL).await;
            continue;
        }
        if let Some(Etcd(etcd)) = &config.etcd {
            upkeep::prepare(etcd).await;
        }
        let imported = match &config.etcd {
            Some(etcd) if is_converting(layout, cluster) => import(layout, cluster, etcd).await,
            _ => Ok(()),
        };
        let started = match imported.and(superseded::find_at_start(layout, cluster, config.etcd.as_ref()).await) {
            Ok(Some(successor)) => return Err(superseded::stop(layout, &successor).await),
            Ok(None) => Server::start(config.clone()).await,
            Err(error) => Err(error.into()),
        };
        match started {
            Err(ServerError::Store(error @ (StoreError::Unavailable(_) | StoreError::Unconfirmed(_)))) => {
                tracing::warn!("the API server is waiting: {error}");
                sleep(RETRY_DELAY).await;
            }
            result => return result.context("API server"),
        }
    }
}

/// Returns another API server that has a quorum and rejects this control node. After a [recovery](recover()), the old
/// control nodes could otherwise form a second cluster that serves outdated replicas.
async fn rejected_by(layout: &Layout, cluster: &Cluster) -> Result<Option<String>> {
    let others: Vec<_> = layout.servers(cluster).into_iter().filter(|url| *url != cluster.api_url()).collect();
    let config = crate::config_of(Kubeconfig::from_yaml(&layout.kubeconfig_of(cluster, pki::ADMIN)?)?).await?;
    let ask = async |url: String| {
        let members = api::<Member>(&failover::single(&config, &url).ok()?);
        let listed = timeout(REJECTION_DEADLINE, members.list(&ListParams::default().limit(1))).await;
        matches!(listed, Ok(Err(kube::Error::Api(status))) if status.code == 401).then_some(url)
    };
    Ok(join_all(others.into_iter().map(ask)).await.into_iter().flatten().next())
}

/// Whether this node has created an etcd member, but its data file has not become the first snapshot yet.
fn is_converting(layout: &Layout, cluster: &Cluster) -> bool {
    let is_first = cluster.etcd.as_ref().is_some_and(|member| member.initial_cluster.is_empty());
    is_first && layout.api_file().exists() && !layout.api_snapshot().exists()
}

/// Fails if an operator has put a data file on a node whose objects are in etcd.
pub(crate) fn check_no_unused_file(layout: &Layout, cluster: &Cluster) -> Result<()> {
    ensure!(
        cluster.etcd.is_none() || !layout.api_file().exists() || is_converting(layout, cluster),
        "the data file {0} is not used, because the API objects are in etcd; to restore them from it, run `addax down` on all \
         control nodes and then `addax control-plane recover --from {0}`; otherwise move it away",
        addax_api::shell::quote(layout.api_file())
    );
    Ok(())
}

/// Copies the data file into etcd, and keeps it as the first snapshot.
async fn import(layout: &Layout, cluster: &Cluster, Etcd(etcd): &Etcd) -> Result<(), StoreError> {
    let store = Store::open(&layout.api_file(), salvage::store_options())?;
    let objects = with_identity(store.list(&Scope::all(), None, None)?, cluster);
    if !addax_apiserver::store::etcd::import(etcd, &objects).await? {
        return Ok(());
    }
    store.close();
    layout.move_api_file(&layout.api_snapshot()).map_err(|error| StoreError::Write(format!("{error:#}")))?;
    tracing::info!("the objects were moved from the data file into etcd");
    Ok(())
}

/// Records a new identity in the Members, so that clients learn it from the first response of the new control plane.
fn with_identity(mut objects: Listing, cluster: &Cluster) -> Listing {
    for (_, entry) in objects.entries.iter_mut().filter(|(key, _)| key.resource == member::RESOURCE) {
        if let Some(control_plane) = Arc::make_mut(&mut entry.value).pointer_mut("/spec/controlPlane") {
            control_plane["identity"] = cluster.control_plane().0.into();
        }
    }
    objects
}

/// Describes the services of this control node for its Member.
pub(crate) fn describe(cluster: &Cluster, ca_pem: &str) -> ControlPlane {
    ControlPlane {
        server: cluster.api_url(),
        join_service: cluster.api_host.map(|host| cluster.url(host.join_port)).unwrap_or_default(),
        ca_digest: codes::digest(ca_pem),
        identity: cluster.control_plane(),
        etcd: cluster.etcd.as_ref().map(|member| member.peer(cluster)),
    }
}

/// Records the keys and the addresses of this control node's nodes in their Members.
///
/// In a replicated control plane, a node that was removed or replaced does not register again, unless no control node is left.
pub(crate) async fn register(client: &Client, layout: &Layout, cluster: &Cluster) -> Result<()> {
    let members = api::<Member>(client);
    let control_plane = describe(cluster, &fs::read_to_string(layout.pki().join("ca.crt"))?);
    // A handover may have changed the identity since the caller read `cluster`.
    let identity = layout.load().ok().flatten().map_or(control_plane.identity, |stored| stored.control_plane());
    let control_plane = ControlPlane { identity, ..control_plane };
    let admin_key = pki::key_of(&layout.pki(), pki::ADMIN)?;
    let register = async |node: &str| {
        let name = member::Role::Node.object_name(node);
        let spec = MemberSpec {
            role: member::Role::Node,
            public_key: pki::key_of(&layout.pki(), node)?,
            admin_key: admin_key.clone(),
            control_plane: Some(control_plane.clone()),
            ..MemberSpec::default()
        };
        loop {
            let found = match members.get_opt(&name).await {
                Err(kube::Error::Api(status)) if status.code == 401 => bail!("this control node was revoked; {REJOIN}"),
                result => result.map_err(api_error)?,
            };
            let is_allowed = match &cluster.etcd {
                None => true,
                Some(own) => {
                    let recorded = found.as_ref().and_then(|found| found.spec.control_plane.as_ref());
                    // The first control node has no etcd member in its Member yet.
                    recorded.is_some_and(|recorded| recorded.etcd.as_ref().is_none_or(|peer| peer.name == own.name))
                        || member::control_nodes(client).await?.is_empty()
                }
            };
            let written = match found {
                _ if !is_allowed => return Ok(()),
                Some(found) if found.spec == spec => return Ok(()),
                Some(found) => {
                    members.replace(&name, &PostParams::default(), &Member { spec: spec.clone(), ..found }).await
                }
                None => members.create(&PostParams::default(), &Member::new(&name, spec.clone())).await,
            };
            match written {
                Err(kube::Error::Api(status)) if status.code == 409 => {}
                result => return result.map(drop).map_err(api_error),
            }
        }
    };
    for node in &cluster.nodes {
        let result =
            timeout(REGISTER_DEADLINE, register(&node.name)).await.context("the API server does not respond")?;
        result.with_context(|| format!("cannot register node {}", node.name))?;
    }
    Ok(())
}

/// Moves the objects of a single control node into an etcd cluster with one member, unless they are in etcd already.
/// The API server restarts, and volumes keep serving.
pub async fn replicate(layout: &Layout, quiet: bool) -> Result<()> {
    {
        let _lock = directory::lock(layout.dir(), quiet).await?;
        let mut cluster = layout.require()?;
        if cluster.is_joined || cluster.etcd.is_some() || !cluster.is_shared() {
            return Ok(());
        }
        ensure!(
            cluster.nodes.len() == 1,
            "this machine runs {} nodes, but a replicated control plane needs one node on each machine",
            cluster.nodes.len()
        );
        etcd::program()?;
        cluster.etcd = Some(etcd::EtcdMember::plan(&cluster)?);
        cluster.renew_control_plane();
        crate::delete(&layout.api_snapshot())?;
        pki::issue_etcd_ca(&layout.pki())?;
        process::stop(layout, STOP_TIMEOUT, |role| *role == Role::ApiServer).await?;
        layout.save(&cluster)?;
    }
    let started = crate::up(layout, &UpOptions { quiet, ..UpOptions::default() }).await;
    started
        .map(drop)
        .context("cannot move the API objects into etcd; `addax control-plane recover` returns to the data file")
}
