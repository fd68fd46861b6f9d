//! The programs of a node and of a local cluster: API server, agent, manager, by the cluster's layout or by their arguments.
//!
//! *When things fail.* Each ends with an error that says what it could not start. SIGTERM and SIGINT end them in order. When
//! the files of `--tls-dir` have changed, manager and agent end in the same way and begin anew in the same process.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use addax_manager::webhook::WebhookConfig;
use anyhow::{Context, Result};
use kube::config::Kubeconfig;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::cluster;
use crate::cluster::layout::Layout;
use crate::cluster::pki::{self, Identity};
use crate::restart::Renewal;

/// Memory for I/O buffers of a local cluster's data planes, in MiB.
const ENGINE_MEMORY_MIB: u32 = 64;
/// Memory of another data plane, in MiB: the pools of a stock `spdk_tgt` do not fit into less.
const STOCK_MEMORY_MIB: u32 = 1024;
/// The bundled data plane.
const ENGINE: &str = "addax-engine";

/// Which data plane an agent is given.
#[derive(Debug, Clone, Default)]
pub struct DataPlaneArgs {
    /// The program to run.
    pub program: Option<PathBuf>,
    /// More arguments for it.
    pub args: Vec<String>,
    /// The socket of one that somebody else runs.
    pub socket: Option<PathBuf>,
    /// Its processors, as its `-m` takes them.
    pub cores: Option<String>,
    /// Its memory for I/O buffers.
    pub memory_mib: Option<u32>,
    /// Whether that is taken from hugepages.
    pub hugepages: bool,
}

/// Where a manager serves its metrics, if at all.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MetricsAddress(Option<std::net::SocketAddr>);

impl std::str::FromStr for MetricsAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "off" {
            return Ok(Self(None));
        }
        let address = text.parse().map_err(|_| format!("{text:?}: IP:PORT or off is allowed"))?;
        Ok(Self(Some(address)))
    }
}

/// Which node a program is of. With `--address` it is no node of a local cluster.
#[derive(Debug, clap::Args)]
pub struct NodeArgs {
    /// Name of the node; in Kubernetes, its name there.
    #[arg(long)]
    node: String,
    /// Where the node's agent listens, for a node of any other cluster than a local one. The API is then that of --kubeconfig,
    /// or of the pod; --dir holds the node's state.
    #[arg(long, value_name = "IP:PORT", requires = "tls_dir")]
    address: Option<SocketAddr>,
    /// Folder with ca.crt, tls.crt and tls.key: what managers and agents show each other. tls.crt names the IP address.
    /// Files that are replaced are in use within some seconds.
    #[arg(long, value_name = "FOLDER", requires = "address")]
    tls_dir: Option<PathBuf>,
    /// The name that the certificates of all nodes carry in the stead of their addresses.
    #[arg(long, value_name = "NAME", requires = "tls_dir")]
    tls_name: Option<String>,
    /// Port of NVMe/TCP at that IP address. Volumes with processes of their own take those behind it.
    #[arg(long, default_value_t = 4420, requires = "address")]
    data_port: u16,
}

/// What the programs of a node are run with.
struct Site {
    agent: SocketAddr,
    data_port: u16,
    metrics_port: u16,
    identity: Identity,
    client: kube::Client,
    /// Which of this machine's nodes it is.
    index: usize,
    data_plane: Option<PathBuf>,
    /// Bytes of the disk that it begins with.
    disk_size: Option<i64>,
}

impl Site {
    async fn of(layout: &Layout, args: &NodeArgs, kubeconfig: Option<&Path>) -> Result<Self> {
        if let Some((agent, tls_dir)) = args.address.zip(args.tls_dir.as_ref()) {
            let client = client_of_pod(kubeconfig).await?;
            let (data_port, metrics_port, identity) =
                (args.data_port, cluster::layout::metrics_port(), Identity::of(tls_dir, "tls"));
            return Ok(Self {
                agent,
                data_port,
                metrics_port,
                identity,
                client,
                index: 0,
                data_plane: None,
                disk_size: None,
            });
        }
        let cluster = layout.require()?;
        let node = cluster.node(&args.node)?;
        let kubeconfig = pki::kubeconfig(&layout.pki(), &node.name, &cluster.api_url())?;
        Ok(Self {
            agent: cluster.agent_address(node),
            data_port: cluster.data_port,
            metrics_port: cluster.metrics_port,
            identity: Identity::of(&layout.pki(), &node.name),
            client: cluster::client_from(Kubeconfig::from_yaml(&kubeconfig)?).await?,
            index: cluster.nodes.iter().position(|other| other == node).unwrap_or(0),
            data_plane: node.data_plane.clone(),
            disk_size: Some(cluster.disk_size),
        })
    }
}

/// A client by the kubeconfig, or as the pod that this runs in.
async fn client_of_pod(kubeconfig: Option<&Path>) -> Result<kube::Client> {
    match kubeconfig {
        Some(path) => cluster::client_from(Kubeconfig::read_from(path)?).await,
        None => kube::Client::try_default().await.context("no --kubeconfig is given, and this is no pod"),
    }
}

/// Runs the steward.
pub async fn steward(kubeconfig: Option<&Path>) -> Result<()> {
    let client = client_of_pod(kubeconfig).await?;
    on_signals()?.run_until_cancelled(addax_manager::steward::run(&client)).await;
    Ok(())
}

/// Cancelled by SIGTERM or SIGINT.
pub fn on_signals() -> Result<CancellationToken> {
    let token = CancellationToken::new();
    let (mut term, mut int) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let cancelled = token.clone();
    tokio::spawn(async move {
        tokio::select! {
            _ = term.recv() => {}
            _ = int.recv() => {}
        }
        cancelled.cancel();
    });
    Ok(token)
}

/// Runs the embedded API server.
pub async fn apiserver(layout: &Layout) -> Result<()> {
    let cluster = layout.require()?;
    let (ca_pem, cert_pem, key_pem) = Identity::of(&layout.pki(), "apiserver").read()?;
    let config = addax_apiserver::ServerConfig {
        listen: ([127, 0, 0, 1], cluster.api_port).into(),
        data_file: Some(layout.api_file()),
        tls: Some(addax_apiserver::TlsConfig { ca_pem, cert_pem, key_pem, require_client_certificate: true }),
        crds: addax_api::crds(),
        hooks: addax_manager::webhook::hooks(),
        store: cluster::salvage::store_options(),
        ..addax_apiserver::ServerConfig::default()
    };
    let shutdown = on_signals()?;
    let server = addax_apiserver::Server::start(config).await.context("API server")?;
    shutdown.cancelled().await;
    server.shutdown().await;
    Ok(())
}

/// Runs a node's agent.
pub async fn agent(layout: &Layout, args: &NodeArgs, kubeconfig: Option<&Path>, given: DataPlaneArgs) -> Result<()> {
    let Site { agent, data_port, identity, client, index, data_plane, .. } = Site::of(layout, args, kubeconfig).await?;
    let name = args.node.as_str();
    let renewal = Renewal::of(args.tls_dir.as_deref())?;
    for folder in [layout.run(), layout.disk_file(name).with_file_name("")] {
        std::fs::create_dir_all(&folder).with_context(|| format!("make {}", folder.display()))?;
    }
    let bundled = std::env::current_exe()?.with_file_name(ENGINE);
    let chosen = given.program.or(data_plane).unwrap_or(bundled);
    let is_bundled = chosen.file_name().is_some_and(|name| name == ENGINE);
    let mut extra_args = given.args;
    if !is_bundled {
        // Nodes of a local cluster may have to share cores.
        extra_args.push("--disable-cpumask-locks".to_owned());
    }
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let config = addax_agent::AgentConfig {
        node: name.to_owned(),
        listen: agent,
        data_plane: addax_agent::DataPlaneConfig {
            program: given.socket.is_none().then_some(chosen),
            address: SocketAddr::new(agent.ip(), data_port),
            rpc_socket: given.socket.unwrap_or_else(|| layout.engine_socket(name)),
            cores: given.cores.unwrap_or_else(|| format!("[{}]", index % processors)),
            memory_mib: given.memory_mib.unwrap_or(if is_bundled { ENGINE_MEMORY_MIB } else { STOCK_MEMORY_MIB }),
            hugepages: given.hugepages,
            extra_args,
        },
        runtime_dir: layout.node_dir(name).join("agent"),
        tls: Some(addax_agent::tls::TlsFiles {
            ca: identity.ca,
            cert: identity.cert,
            key: identity.key,
            server_name: args.tls_name.clone(),
        }),
    };
    renewal.run(async |shutdown| addax_agent::Agent::run(config, client, shutdown).await.context("agent")).await
}

/// Runs a node's manager.
pub async fn manager(
    layout: &Layout,
    args: &NodeArgs,
    kubeconfig: Option<&Path>,
    metrics: Option<MetricsAddress>,
    webhook: Option<WebhookConfig>,
    first_disk: Option<i64>,
) -> Result<()> {
    let Site { agent, metrics_port, identity, client, disk_size, .. } = Site::of(layout, args, kubeconfig).await?;
    let renewal = Renewal::of(args.tls_dir.as_deref())?;
    let (ca_pem, cert_pem, key_pem) = identity.read()?;
    let disk = |size| addax_api::node::DiskSpec::file(&layout.disk_file(&args.node).to_string_lossy(), size);
    let config = addax_manager::ManagerConfig {
        node: args.node.clone(),
        agent_address: agent.to_string(),
        default_disk: disk_size.or(first_disk).map(|size| ("disk-1".to_owned(), disk(size))),
        client,
        webhook,
        tls: Some(addax_manager::TlsFiles { ca_pem, cert_pem, key_pem, server_name: args.tls_name.clone() }),
        namespace: addax_api::NAMESPACE.to_owned(),
        metrics: match metrics {
            None => Some(SocketAddr::new(agent.ip(), metrics_port)),
            Some(MetricsAddress(address)) => address,
        },
    };
    renewal.run(async |shutdown| addax_manager::Manager::run(config, shutdown).await.context("manager")).await
}
