//! Clusters without Kubernetes: their directory, processes and certificates, and the joining of further machines.
//!
//! A local cluster has several nodes on one machine, each with its own manager, agent and data-plane process.
//!
//! *Flow of `up`.* Lock the directory ─▶ create the layout (once) ─▶ issue certificates ─▶ start the API server and
//! wait for it ─▶ start all agents and managers ─▶ wait until every node is ready. `up` is idempotent: it starts only
//! the processes that are not running. `down` stops all processes and flushes the disks; `--delete` also deletes the files
//! that the cluster created. `restart` replaces all processes except the data planes and the supervisor.
//!
//! A machine that has [joined](join) another one's cluster has the same layout and flow. It has the CA's key and an API server
//! only if it is a [control node](control_plane), and starts its processes even if no API server responds.
//!
//! *Invariants.* One `up` or `down` runs at a time in a directory. `up` never reports a node as ready from the status
//! that an earlier manager or agent left behind.
//!
//! *Failures.* If a process fails to start, the error names it and includes the tail of its log.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod access;
pub mod address;
mod client_config;
pub mod codes;
pub mod control_plane;
pub mod data_plane;
mod directory;
pub mod failover;
pub mod join;
pub mod kubeconfig;
pub mod layout;
pub mod logs;
pub mod member;
pub mod pki;
pub mod process;
mod reserve;
pub mod resources;
pub mod salvage;
pub mod supervise;
pub mod upgrade;

use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use addax_agent::Machine;
use addax_agent::disk::clean_stop;
use addax_api::node::CONDITION_READY;
use addax_api::{Node, condition};
use addax_apiserver::store::Store;
use anyhow::{Context, Result, bail, ensure};
use indicatif::{ProgressBar, ProgressStyle};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use kube::api::{Patch, PatchParams};
use kube::config::Kubeconfig;
use kube::{Api, Client};
use serde_json::json;

use crate::address::Address;
pub use crate::client_config::config_of;
use crate::data_plane::ClusterOptions;
use crate::layout::{Cluster, Layout};
use crate::process::{Daemon, Role};

/// How long the API server, and then all nodes, may take to become ready.
const READY_DEADLINE: Duration = Duration::from_secs(60);
/// Grace period between SIGTERM and SIGKILL. A data plane closes its volumes during this time.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Time in which a supervisor can stop all other processes and flush the disks. systemd would restart a killed one.
const SUPERVISOR_STOP_TIMEOUT: Duration = Duration::from_secs(180);

/// Default number of nodes in a new cluster.
const NODES_DEFAULT: u32 = 3;

/// Options of `up`.
#[derive(Debug, Clone, Default)]
pub struct UpOptions {
    /// Number of nodes. Defaults to the current number, or for a new cluster to `NODES_DEFAULT` on loopback and to 1 elsewhere.
    pub nodes: Option<u32>,
    /// Address of the first node. Defaults to its current address, or for a new cluster to 127.0.0.1.
    pub address: Option<Address>,
    /// Address of the only node for NVMe traffic. Defaults to its current one, or for a new cluster to `address`.
    pub storage_address: Option<Address>,
    /// URL of an API server that is added to those that this machine knows.
    pub server: Option<String>,
    pub data_port: u16,
    /// Size of each node's disk in a new cluster, in bytes.
    pub disk_size: Option<i64>,
    /// Whether a machine that joins a cluster becomes a witness.
    pub is_witness: bool,
    pub data_planes: ClusterOptions,
    pub quiet: bool,
}

/// Starts the processes of the cluster in `layout` that are not running, and waits until the cluster is ready.
pub async fn up(layout: &Layout, options: &UpOptions) -> Result<Cluster> {
    start(layout, options, false).await
}

/// As [`up`]. A supervisor only starts the processes if the API needs other machines and does not respond.
async fn start(layout: &Layout, options: &UpOptions, is_supervisor: bool) -> Result<Cluster> {
    let (lock, is_new_directory) = loop {
        let is_new = !layout.dir().exists();
        // The options are checked before anything is created.
        if is_new {
            plan(layout, options)?;
        }
        fs::create_dir_all(layout.dir()).with_context(|| format!("cannot create {}", layout.dir().display()))?;
        // A concurrent `down --delete` may remove the directory again.
        if let Some(lock) = directory::lock(layout.dir(), options.quiet).await? {
            break (lock, is_new);
        }
    };
    directory::make_private(layout.dir())?;
    control_plane::superseded::check(layout)?;
    let stored = layout.load()?;
    let cluster = match stored.clone() {
        Some(mut cluster) => {
            let dir = addax_api::shell::quote(layout.dir());
            let nodes = cluster.nodes.len();
            if let Some(wanted) = options.nodes.filter(|wanted| *wanted as usize != nodes) {
                bail!(
                    "the cluster in {dir} has {nodes} nodes: --nodes {wanted} is not allowed for an existing \
                 cluster"
                );
            }
            let size = cluster.disk_size;
            if let Some(wanted) = options.disk_size.filter(|wanted| *wanted != size) {
                bail!(
                    "the disks of the cluster in {dir} have {size} bytes: --disk-size {wanted} is not \
                     allowed for an existing cluster"
                );
            }
            cluster.resolve_names();
            cluster.change_addresses(options.address.as_ref(), options.storage_address.as_ref())?;
            cluster.check_addresses()?;
            let before = cluster.clone();
            options.data_planes.apply(&mut cluster)?;
            ensure!(
                cluster == before || !process::is_serving(layout),
                "--data-plane, --cores, --memory-mib and --reactor-mode cannot change while the cluster is running; \
                 run `addax down --dir {dir}` first"
            );
            check_can_start(layout, &cluster)?;
            cluster
        }
        None => {
            let mut cluster = plan(layout, options)?;
            cluster.preexisting = directory::preexisting(layout.dir(), &cluster)?;
            cluster.preexisting.extend((!is_new_directory).then(|| ".".into()));
            cluster
        }
    };
    if let Some(stored) = &stored {
        stop_for_new_addresses(layout, stored, &cluster).await?;
    }
    layout.save(&cluster)?;
    reserve::adjust(layout);
    if ensure_credentials(layout, &cluster, options.server.as_ref())? {
        eprintln!("warning: invalid certificates in {} were replaced", layout.pki().display());
        // Data planes do not use the certificates, and keep serving volumes.
        process::stop_in_order(layout, false).await?;
    } else if options.server.is_some() {
        process::stop(layout, STOP_TIMEOUT, |role| matches!(role, Role::Manager(_) | Role::Agent(_))).await?;
    }
    if !cluster.needs_other_machines() && Daemon::api_server(layout).find().is_none() {
        check_store(layout, &cluster);
    }
    // A running supervisor starts the processes itself, so that they have the control groups and the limits of its service.
    let is_delegated = !is_supervisor && process::is_supervised(layout);
    let _lock = (!is_delegated).then_some(lock);
    let launched = launch(layout, &cluster, options.quiet, is_supervisor, is_delegated).await;
    if let Err(warning) = control_plane::check_no_unused_file(layout, &cluster) {
        eprintln!("warning: {warning}");
    }
    control_plane::superseded::check(layout).and(launched).map(|()| cluster)
}

/// Stops the processes that listen at an address which has changed.
async fn stop_for_new_addresses(layout: &Layout, old: &Cluster, new: &Cluster) -> Result<()> {
    let addresses = |cluster: &Cluster| cluster.nodes.first().map(|node| (node.address, node.dns_name.clone()));
    let storage = |cluster: &Cluster| cluster.nodes.first().map(layout::NodeLayout::storage_ip);
    if addresses(old) == addresses(new) && storage(old) == storage(new) {
        return Ok(());
    }
    process::stop_in_order(layout, storage(old) != storage(new)).await?;
    // The certificate names the address for programs that do not read the kubeconfig.
    delete(&layout.tls(pki::API_SERVER).cert)
}

/// Starts the processes that are not running, unless that `is_delegated` to a supervisor, and waits until the nodes are ready.
async fn launch(
    layout: &Layout,
    cluster: &Cluster,
    quiet: bool,
    is_supervisor: bool,
    is_delegated: bool,
) -> Result<()> {
    let started = |daemons: &[Daemon]| if is_delegated { Vec::new() } else { daemons.to_vec() };
    let start_node = async |node: &str| {
        let daemons = Daemon::of(layout, node);
        if daemons[0].find().is_none() {
            process::forget_foreign_data_planes(layout, node)?;
        }
        for daemon in started(&daemons) {
            daemon.start().await?;
        }
        anyhow::Ok(())
    };
    let down_reason = |node: &str| match Daemon::of(layout, node).map(|daemon| daemon.find().is_some()) {
        [_, false] => Some("ManagerDown"),
        [false, true] => Some("AgentDown"),
        [true, true] => None,
    };
    let down_reasons: Vec<_> = cluster.nodes.iter().map(|node| down_reason(&node.name)).collect();
    let progress = progress(quiet, "starting the API server".to_owned());
    let control_plane = started(&Daemon::control_plane(layout, cluster));
    for daemon in &control_plane {
        daemon.start().await?;
    }
    let client = client(layout).await?;
    // Volumes do not need the API server to resume (a majority keeps serving, rule 33).
    if cluster.needs_other_machines() && !api_responds(client.clone()).await {
        for node in &cluster.nodes {
            start_node(&node.name).await?;
        }
        if is_supervisor {
            progress.finish_and_clear();
            return Ok(());
        }
        progress.set_message("the node's processes are running; waiting for an API server");
    }
    let reachable = wait_for(&progress, &control_plane, "the API server", || api_responds(client.clone())).await;
    reachable.map_err(|error| match cluster.needs_other_machines() {
        true => error.context(
            "the node's processes are running, but no API server responds; start a majority of the control nodes, or name one \
             whose address has changed with --server",
        ),
        false => error,
    })?;
    if !cluster.is_joined {
        control_plane::register(&client, layout, cluster).await?;
    }
    for node in &cluster.nodes {
        check_not_copied(&client, layout, &node.name).await?;
    }
    for (node, down_reason) in cluster.nodes.iter().zip(down_reasons) {
        progress.set_message(format!("starting node {}", node.name));
        if let Some(reason) = down_reason {
            mark_not_ready(&client, &node.name, reason).await?;
        }
        start_node(&node.name).await?;
    }
    for node in &cluster.nodes {
        progress.set_message(format!("waiting until node {} is ready", node.name));
        let daemons = started(&Daemon::of(layout, &node.name));
        wait_for(&progress, &daemons, &node.name, || node_ready(client.clone(), node.name.clone())).await?;
    }
    if cluster.etcd.is_some() && !is_supervisor {
        progress.set_message("waiting until the API server of this node has a quorum");
        let config = config_of(Kubeconfig::read_from(layout.kubeconfig())?).await?;
        let own = failover::single(&config, &cluster.api_url())?;
        wait_for(&progress, &control_plane, "the control plane of this node", async || {
            failover::probe(&own).await.is_ok()
        })
        .await?;
    }
    progress.finish_and_clear();
    Ok(())
}

/// Plans a new cluster, unless the directory holds something that it would overwrite.
fn plan(layout: &Layout, options: &UpOptions) -> Result<Cluster> {
    let dir = addax_api::shell::quote(layout.dir());
    ensure!(
        Daemon::api_server(layout).find().is_none(),
        "the cluster in {dir} is running, but its cluster.json is missing; run `addax down --dir {dir}` first"
    );
    // The files of an earlier cluster whose cluster.json was lost can be used again.
    let is_ours =
        Kubeconfig::read_from(layout.kubeconfig()).is_ok_and(|found| found.current_context.as_deref() == Some("addax"));
    let has_foreign_kubeconfig = layout.kubeconfig().exists() && !is_ours;
    let has_foreign_ca = layout.pki().join("ca.crt").exists() && !pki::is_local(&layout.pki());
    ensure!(
        !has_foreign_kubeconfig && !has_foreign_ca,
        "{dir} contains a kubeconfig or a pki/ca.crt that Addax did not create; choose another directory with --dir"
    );
    let last_with_disks = layout.disk_files().into_iter().map(|(number, _)| number).max();
    let first = options.address.as_ref().map_or(Ipv4Addr::LOCALHOST.into(), |address| address.ip);
    let nodes_default = if first.is_loopback() { NODES_DEFAULT } else { 1 };
    let nodes = options.nodes.or(last_with_disks).unwrap_or(nodes_default);
    let size = options.disk_size.unwrap_or_else(|| layout.disk_size_default(nodes));
    let mut cluster = Cluster::plan(first, nodes, options.data_port, size)?;
    if let Some(address) = &options.storage_address {
        cluster.plan_storage_address(address.ip, options.data_port)?;
    }
    cluster.change_addresses(options.address.as_ref(), options.storage_address.as_ref())?;
    options.data_planes.apply_to_new(&mut cluster)?;
    cluster.plan_replica_port()?;
    check_can_start(layout, &cluster).map(|()| cluster)
}

fn check_can_start(layout: &Layout, cluster: &Cluster) -> Result<()> {
    cluster.nodes.iter().try_for_each(|node| node.data_plane.locate().map(drop))?;
    layout.check_length(cluster)
}

/// Salvages the API server's store if necessary, and warns the operator. The API server could do that only in its log.
fn check_store(layout: &Layout, cluster: &Cluster) {
    // The API server reports the same error when it starts.
    let Ok(store) = Store::open(&layout.api_file(), salvage::store_options()) else { return };
    if let Some(salvaged) = store.salvage() {
        eprintln!("warning: {}", salvage::message(salvaged));
    } else if store.revision() == 0 && !layout.disk_files().is_empty() {
        eprintln!(
            "warning: the cluster has disks, but {} and its second copy are missing, so it starts without any objects. \
             The data on the disks is kept, and `addax volume adopt --all` recreates the volumes.",
            layout.api_file().display()
        );
        let is_default = |path: &PathBuf| cluster.nodes.iter().any(|node| layout.disk_file(&node.name) == *path);
        for (_, path) in layout.disk_files().iter().filter(|(_, path)| !is_default(path)) {
            eprintln!(
                "note: first import this disk with `addax disk import NODE NAME --file {}`",
                addax_api::shell::quote(path)
            );
        }
    }
}

/// Fails if the directory is a copy whose node would open the disk of the original, because disk paths are absolute.
async fn check_not_copied(client: &Client, layout: &Layout, name: &str) -> Result<()> {
    let own = layout.disk_file(name);
    let relative = own.strip_prefix(layout.dir())?;
    let identity = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    let node = api::<Node>(client).get_opt(name).await?;
    for (disk, spec) in node.iter().flat_map(|node| &node.spec.disks).filter(|(_, spec)| spec.create) {
        let path = Path::new(&spec.path);
        let is_other_file = identity(path).zip(identity(&own)).is_some_and(|(used, own)| used != own);
        ensure!(
            !(is_other_file && path.ends_with(relative)),
            "{dir} is a copy of another cluster directory, and {name} would write to the original's disk {path}; to use \
             the copy, rename the original directory, run `addax up` again, and then run `addax disk set-path {name} {disk} \
             --file {own}` and the same for every other node; otherwise run `addax down --dir {dir}`",
            dir = addax_api::shell::quote(layout.dir()),
            path = path.display(),
            own = addax_api::shell::quote(&own)
        );
    }
    Ok(())
}

/// Clears the Ready condition that a stopped manager or agent left behind. Only running ones can set it again.
async fn mark_not_ready(client: &Client, name: &str, reason: &str) -> Result<()> {
    let nodes = api::<Node>(client);
    let until = tokio::time::Instant::now() + READY_DEADLINE;
    loop {
        let Some(node) = nodes.get_opt(name).await? else { return Ok(()) };
        let mut conditions = node.status.unwrap_or_default().conditions;
        if !condition::is_true(&conditions, CONDITION_READY) {
            return Ok(());
        }
        condition::set(&mut conditions, CONDITION_READY, false, reason, "the node is starting", Timestamp::now());
        let metadata = json!({"resourceVersion": node.metadata.resource_version});
        let patch = Patch::Merge(json!({"metadata": metadata, "status": {"conditions": conditions}}));
        match nodes.patch_status(name, &PatchParams::default(), &patch).await {
            Err(kube::Error::Api(status)) if status.code == 409 && tokio::time::Instant::now() < until => {}
            result => return result.map(drop).with_context(|| format!("cannot reset the status of node {name}")),
        }
    }
}

/// Restarts the daemons of this machine whose role `matches`, and returns them once they are running and the API server
/// responds. The data planes keep serving volumes.
pub async fn restart(layout: &Layout, quiet: bool, matches: impl Fn(&Role) -> bool) -> Result<Vec<Daemon>> {
    let dir = addax_api::shell::quote(layout.dir());
    let lock = directory::lock(layout.dir(), quiet).await?;
    let mut daemons = Daemon::all(layout, &layout.require()?);
    daemons.retain(|daemon| matches(daemon.role()));
    let is_supervised = process::is_supervised(layout);
    ensure!(
        is_supervised || process::is_serving(layout),
        "the cluster in {dir} is not up; start it with `addax up --dir {dir}`"
    );
    let bar = progress(quiet, "restarting the control plane".to_owned());
    process::stop_matching(layout, |role| *role != Role::DataPlane && matches(role)).await?;
    // A supervisor starts the processes itself, so that they have the control groups and the limits of its service.
    for daemon in daemons.iter().filter(|_| !is_supervised) {
        daemon.start().await?;
    }
    drop(lock);
    let until = tokio::time::Instant::now() + READY_DEADLINE;
    while let Some(daemon) = daemons.iter().find(|daemon| daemon.find().is_none()) {
        ensure!(
            tokio::time::Instant::now() < until,
            "the {} did not start; last lines of its log:\n{}",
            daemon.role(),
            daemon.log_tail()
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let client = client(layout).await?;
    let api = daemons.iter().find(|daemon| *daemon.role() == Role::ApiServer).cloned();
    wait_for(&bar, api.as_slice(), "the API server", || api_responds(client.clone())).await?;
    bar.finish_and_clear();
    Ok(daemons)
}

/// Stops all processes of the cluster. With `delete`, also deletes its files, and returns the paths that were kept.
pub async fn down(layout: &Layout, delete: bool, quiet: bool) -> Result<Vec<PathBuf>> {
    // A supervisor would restart the processes. It stops them itself, for which it needs the lock.
    process::stop(layout, SUPERVISOR_STOP_TIMEOUT, |role| *role == Role::Supervisor).await?;
    stop_and_delete(layout, delete, quiet).await
}

/// As [`down`], but leaves a supervisor running.
async fn stop_and_delete(layout: &Layout, delete: bool, quiet: bool) -> Result<Vec<PathBuf>> {
    let Some(_lock) = directory::lock(layout.dir(), quiet).await? else { return Ok(Vec::new()) };
    let cluster = layout.load()?;
    // Without either, the directory may belong to a node of another cluster, whose processes are not ours to stop.
    if cluster.is_some() || Daemon::api_server(layout).find().is_some() {
        process::stop_in_order(layout, true).await?;
    }
    let nodes = cluster.iter().flat_map(|cluster| &cluster.nodes);
    for name in nodes.map(|node| &node.name).filter(|_| !delete) {
        let state = layout.agent_dir(name);
        if state.exists()
            && let Err(error) = clean_stop::record(&state, Machine::this().boot()).await
        {
            eprintln!("warning: a reboot of {name} will count as a power loss: {error}");
        }
    }
    cluster.iter().flat_map(|cluster| Daemon::all(layout, cluster)).for_each(|daemon| daemon.remove_pid_file());
    match cluster {
        Some(cluster) if delete => directory::delete(layout.dir(), &cluster),
        None if delete && fs::read_dir(layout.dir())?.next().is_some() => bail!(
            "nothing was deleted: {} has no cluster.json, so it is not the directory of a local cluster; check --dir and ADDAX_DIR",
            layout.dir().display()
        ),
        _ => Ok(Vec::new()),
    }
}

/// Returns the running processes that have `argument` on their command line.
pub fn processes_with_argument(argument: &str) -> Vec<nix::unistd::Pid> {
    processes(|arg| arg == argument.as_bytes())
}

/// Returns the running processes that have an argument starting with the path `directory`.
pub fn processes_using_directory(directory: &str) -> Vec<nix::unistd::Pid> {
    processes(|arg| arg.starts_with(directory.as_bytes()))
}

fn processes(matches: impl Fn(&[u8]) -> bool) -> Vec<nix::unistd::Pid> {
    let is_match = |pid: &i32| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        line.split(|b| *b == 0).any(&matches)
    };
    process::all_pids().filter(is_match).map(nix::unistd::Pid::from_raw).collect()
}

/// Issues the certificates that a control node lacks, and writes the kubeconfig, which also gets the `server`. Returns whether
/// a certificate was replaced.
fn ensure_credentials(layout: &Layout, cluster: &Cluster, server: Option<&String>) -> Result<bool> {
    let first = cluster.nodes.first().context("cluster.json has no node")?;
    let mut is_replaced = false;
    // Such a node must not create a CA of its own.
    if cluster.needs_other_machines() {
        let files = layout.tls(&first.name);
        let has_ca = layout.pki().join("ca.key").exists() && files.ca.exists();
        ensure!(
            if cluster.is_joined { pki::verify(&files, &first.name).is_ok() } else { has_ca },
            "node {0} has left its cluster or lost its certificates; to add it again with its disks, run `addax join` with a \
             token from `addax join-token {0}`",
            first.name
        );
    }
    if !cluster.is_joined {
        let api_server = (pki::API_SERVER.to_owned(), vec![cluster.api_address().ip()]);
        let mut parties = vec![(pki::ADMIN.to_owned(), vec![]), api_server];
        parties.extend(cluster.nodes.iter().map(|node| (node.name.clone(), vec![node.address])));
        is_replaced = pki::ensure(&layout.pki(), &parties)?;
    }
    if cluster.etcd.is_some() {
        match pki::issue_for_etcd(&layout.pki(), first) {
            // The certificate differs only after a change of address, and a full disk must not prevent the start.
            Err(error) if pki::etcd_files(&layout.pki()).read().is_ok() => {
                tracing::warn!("etcd keeps its previous certificate: {error:#}")
            }
            result => result?,
        }
    }
    let party = if cluster.is_joined { &first.name } else { pki::ADMIN };
    if let Some(server) = server {
        ensure!(
            cluster.needs_other_machines(),
            "--server is not allowed, because this machine is the only control node"
        );
        let known = layout.servers(cluster).into_iter().filter(|url| url != server);
        let servers: Vec<_> = [server.clone()].into_iter().chain(known).collect();
        kubeconfig::write(
            &layout.kubeconfig(),
            &kubeconfig::text(party, &layout.tls(party).read()?, &servers, layout.control_plane(cluster)),
        )?;
    }
    match kubeconfig::write(&layout.kubeconfig(), &layout.kubeconfig_of(cluster, party)?) {
        Err(error) if !is_replaced && layout.kubeconfig().is_file() => {
            tracing::warn!("the node keeps its previous kubeconfig: {error:#}")
        }
        result => result?,
    }
    Ok(is_replaced)
}

/// Deletes a file if it exists.
fn delete(file: &Path) -> Result<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        result => result.with_context(|| format!("cannot delete {}", file.display())),
    }
}

/// Fails with a hint if the cluster's only API server belongs on this machine and is not running.
pub fn require_running(layout: &Layout) -> Result<()> {
    control_plane::superseded::check(layout)?;
    let dir = addax_api::shell::quote(layout.dir());
    match Daemon::api_server(layout).find() {
        Some(_) => Ok(()),
        None if layout.load()?.is_some_and(|cluster| cluster.needs_other_machines()) => Ok(()),
        None => bail!("the cluster in {dir} is not up; start it with `addax up --dir {dir}`"),
    }
}

/// Returns an API client with the rights of the administrator on a control node, and with those of the node elsewhere.
pub async fn client(layout: &Layout) -> Result<Client> {
    client_from_file(&layout.kubeconfig()).await
}

/// Returns an API client with the rights of one of this machine's nodes. This process then belongs to the control plane of
/// that client.
pub async fn node_client(layout: &Layout, cluster: &Cluster, node: &str) -> Result<Client> {
    let source = Kubeconfig::from_yaml(&layout.kubeconfig_of(cluster, node)?)?;
    if let Some(id) = kubeconfig::control_plane(&source) {
        id.make_current();
    }
    connect(source, Some(layout.kubeconfig())).await
}

/// Returns an API client for a kubeconfig file. If the file lists the API servers of plain hosts, the client uses any of
/// them, and keeps that list current.
pub async fn client_from_file(path: &Path) -> Result<Client> {
    let source = Kubeconfig::read_from(path).with_context(|| format!("cannot read {}", path.display()))?;
    connect(source, Some(path.to_owned())).await
}

/// Returns an API client for a kubeconfig.
pub async fn client_from(source: Kubeconfig) -> Result<Client> {
    connect(source, None).await
}

async fn connect(source: Kubeconfig, file: Option<PathBuf>) -> Result<Client> {
    let config = config_of(source.clone()).await?;
    match kubeconfig::servers(&source).is_empty() {
        true => Ok(Client::try_from(config)?),
        false => failover::client(config, source, file),
    }
}

/// Returns the typed API for the Addax namespace.
pub fn api<K>(client: &Client) -> Api<K>
where
    K: kube::Resource<Scope = k8s_openapi::NamespaceResourceScope, DynamicType = ()>,
{
    Api::namespaced(client.clone(), addax_api::NAMESPACE)
}

/// Returns the error for a function that the build of `make demo` omits.
pub fn needs_full_build(what: &str) -> anyhow::Error {
    anyhow::anyhow!(
        "{what} is not included in the build of `make demo`; run `make build`, use target/release/addax instead, and run \
         `addax restart` with it if a cluster is running"
    )
}

/// Converts an API error to the server's message, without the client's wrapping.
pub fn api_error(error: kube::Error) -> anyhow::Error {
    match error {
        kube::Error::Api(status) => anyhow::anyhow!("{}", status.message),
        // The messages of the layers in between repeat each other.
        error @ kube::Error::Service(_) => anyhow::anyhow!(
            "cannot reach the API server: {}; check that it is running, and its address in the kubeconfig",
            anyhow::Error::new(error).root_cause()
        ),
        other => other.into(),
    }
}

/// Returns a spinner that shows the current operation. It is hidden if there is no terminal.
pub fn progress(quiet: bool, text: String) -> ProgressBar {
    let bar = if quiet { ProgressBar::hidden() } else { ProgressBar::new_spinner() };
    if let Ok(style) = ProgressStyle::with_template("{spinner} {elapsed} {msg}") {
        bar.set_style(style);
    }
    bar.set_message(text);
    bar.enable_steady_tick(Duration::from_millis(100));
    bar
}

async fn wait_for<F>(bar: &ProgressBar, daemons: &[Daemon], what: &str, ready: impl Fn() -> F) -> Result<()>
where
    F: Future<Output = bool>,
{
    let until = tokio::time::Instant::now() + READY_DEADLINE;
    while !ready().await {
        process::reap();
        let exited = daemons.iter().find(|daemon| daemon.has_exited());
        if exited.is_some() || tokio::time::Instant::now() > until {
            bar.finish_and_clear();
            match (exited, daemons.last()) {
                (Some(daemon), _) => {
                    bail!("the {} exited; last lines of its log:\n{}", daemon.role(), daemon.log_tail())
                }
                (None, Some(daemon)) => {
                    bail!("{what} did not become ready in time; last lines of its log:\n{}", daemon.log_tail())
                }
                (None, None) => bail!("{what} did not become ready in time"),
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// Whether an API server responds, even if it rejects the client.
async fn api_responds(client: Client) -> bool {
    let answer = tokio::time::timeout(Duration::from_secs(2), client.apiserver_version()).await;
    matches!(answer, Ok(Ok(_) | Err(kube::Error::Api(_))))
}

/// Whether the node is ready and its manager is responsive. A cordoned or unschedulable node counts as ready.
async fn node_ready(client: Client, name: String) -> bool {
    let Ok(Lease { spec: Some(lease), .. }) = api::<Lease>(&client).get(&name).await else { return false };
    let expiry = lease.renew_time.map(|time| time.0.as_second() + i64::from(lease.lease_duration_seconds.unwrap_or(0)));
    let Ok(node) = api::<Node>(&client).get(&name).await else { return false };
    let status = node.status.unwrap_or_default();
    // Do not wait for a disk that was permanently rejected. Its condition reports the reason.
    let decided = |disk: &String| {
        let conditions = status.disk_status.get(disk).map(|disk| disk.conditions.as_slice()).unwrap_or_default();
        condition::get(conditions, CONDITION_READY).is_some_and(|ready| !addax_api::node::is_transient(ready))
    };
    expiry > Some(Timestamp::now().as_second())
        && condition::is_true(&status.conditions, CONDITION_READY)
        && node.spec.disks.keys().all(decided)
}
