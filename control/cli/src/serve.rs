//! Entry points of the API server, agent and manager, configured from the local cluster's layout or from arguments.
//!
//! *Failures.* A daemon that cannot start exits with an error that names the cause. SIGTERM and SIGINT shut it down
//! gracefully. When the files in `--tls-dir` change, the manager and the agent shut down gracefully and restart in the
//! same process.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use addax_credentials::client::ControllerClient;
use addax_credentials::tls::TlsFiles;
use addax_manager::metrics::MetricsConfig;
use addax_standalone::data_plane::AgentOptions;
use addax_standalone::layout::{Cluster, Layout};
use anyhow::{Context, Result, anyhow};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::restart::Renewal;
use crate::{address, full};

/// Address on which a manager serves metrics, or `None` if they are disabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MetricsAddress(Option<std::net::SocketAddr>);

impl std::str::FromStr for MetricsAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "off" {
            return Ok(Self(None));
        }
        let address = address::parse(text).map_err(|error| format!("{error} or off"))?;
        Ok(Self(Some(address)))
    }
}

/// The options of a manager's metrics server.
#[derive(Debug, clap::Args)]
pub struct MetricsArgs {
    /// Address on which metrics are served, or `off`. The default is port 9808 at the agent's IP address.
    #[arg(long, value_name = "IP:PORT", help_heading = "Metrics")]
    metrics: Option<MetricsAddress>,
    /// Serve metrics over HTTPS, with the files tls.crt and tls.key of this directory.
    #[arg(long, value_name = "DIR", help_heading = "Metrics")]
    metrics_tls_dir: Option<PathBuf>,
}

/// The options with which a component reaches the cluster controller.
#[derive(Debug, clap::Args)]
pub struct TokenArgs {
    /// File with a service account token for the audience addax.io. With it, certificates and host keys come from the cluster
    /// controller, and no access to Secrets is needed.
    #[arg(long, value_name = "FILE", help_heading = "Credentials")]
    token_file: Option<PathBuf>,
    /// Address of the cluster controller, for a host that cannot reach the pod address in the ConfigMap addax-ca.
    #[arg(long, value_name = "HOST:PORT", requires = "token_file", help_heading = "Credentials")]
    controller_address: Option<String>,
}

impl TokenArgs {
    /// The client of the cluster controller, if a token was given.
    pub fn controller(&self, api: &kube::Client) -> Option<ControllerClient> {
        Some(ControllerClient::new(api.clone(), self.token_file.clone()?, self.controller_address.clone()))
    }
}

/// The certificate files in `directory`. If there is a `controller`, a background task obtains and renews them.
pub fn certificate_files(directory: &Path, controller: Option<ControllerClient>) -> TlsFiles {
    let Some(controller) = controller else { return TlsFiles::named(directory, "tls") };
    let files = TlsFiles::issued(directory);
    let directory = directory.to_owned();
    tokio::spawn(async move { controller.keep_certificate(&directory).await });
    files
}

/// Options that identify a daemon's node. With `--address`, the node is not part of a local cluster.
#[derive(Debug, clap::Args)]
pub struct NodeArgs {
    /// Name of the node. In Kubernetes, this must be the name of the Kubernetes Node.
    #[arg(long)]
    node: String,
    /// Address on which the node's agent listens. Required unless the node is part of a local cluster. With this flag,
    /// the API server is reached through --kubeconfig or the in-cluster configuration, and --dir holds the node's
    /// state.
    #[arg(long, value_name = "IP:PORT", requires = "tls_dir", value_parser = address::parse)]
    address: Option<SocketAddr>,
    /// Directory for the certificate. With --token-file, the certificate is obtained and stored there. Otherwise it must contain
    /// ca.crt, tls.key, and a tls.crt with the common name addax:host:NODE and the IP address. Replaced files apply within seconds.
    #[arg(long, value_name = "DIR", requires = "address", help_heading = "Credentials")]
    tls_dir: Option<PathBuf>,
    #[command(flatten)]
    token: TokenArgs,
    /// Address for the NVMe traffic of hosts and replicas, or a subnet in which this machine has exactly one address.
    /// Defaults to the IP address of --address.
    #[arg(long, value_name = "IP|CIDR", requires = "address", value_parser = address::parse_own)]
    storage_address: Option<IpAddr>,
    /// NVMe/TCP port at the storage address. Volumes with dedicated processes use the ports that follow it.
    /// addax-spdk serves replicas on the port below it.
    #[arg(long, default_value_t = 4420, requires = "address")]
    data_port: u16,
}

/// Resolved configuration of a node's daemons.
struct NodeConfig {
    agent: SocketAddr,
    data: SocketAddr,
    metrics_port: u16,
    tls: TlsFiles,
    controller: Option<ControllerClient>,
    client: kube::Client,
    /// This machine's part of a cluster without Kubernetes.
    cluster: Option<Cluster>,
    /// Size of the initial disk, in bytes.
    disk_size: Option<i64>,
    renewal: Renewal,
}

impl NodeConfig {
    async fn of(layout: &Layout, args: &NodeArgs, kubeconfig: Option<&Path>) -> Result<Self> {
        if let Some((agent, tls_dir)) = args.address.zip(args.tls_dir.as_ref()) {
            let client = client_of_pod(kubeconfig).await?;
            let controller = args.token.controller(&client);
            let tls = certificate_files(tls_dir, controller.clone());
            // A stored certificate is used immediately, so that a restart does not depend on the cluster controller.
            while controller.is_some() && tls.read().is_err() {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            return Ok(Self {
                renewal: Renewal::of(Some(&tls))?,
                agent,
                data: SocketAddr::new(args.storage_address.unwrap_or(agent.ip()), args.data_port),
                metrics_port: addax_standalone::layout::metrics_port(),
                tls,
                controller,
                client,
                cluster: None,
                disk_size: None,
            });
        }
        let cluster = layout.require()?;
        let node = cluster.node(&args.node)?;
        Ok(Self {
            renewal: Renewal::of(None)?,
            agent: cluster.agent_address(node),
            data: SocketAddr::new(node.storage_ip(), cluster.data_port),
            metrics_port: cluster.metrics_port,
            tls: layout.tls(&node.name),
            controller: None,
            client: addax_standalone::node_client(layout, &cluster, &node.name).await?,
            disk_size: (!cluster.is_witness).then_some(cluster.disk_size),
            cluster: Some(cluster),
        })
    }
}

/// Returns a client for the kubeconfig, or for the in-cluster configuration if there is none.
pub async fn client_of_pod(kubeconfig: Option<&Path>) -> Result<kube::Client> {
    if let Some(path) = kubeconfig {
        return addax_standalone::client_from_file(path).await;
    }
    match kube::config::Kubeconfig::read() {
        Ok(source) if source.current_context.is_some() => addax_standalone::client_from(source).await,
        _ => kube::Client::try_default()
            .await
            .context("cannot load a Kubernetes configuration; pass --kubeconfig when running outside a pod"),
    }
}

/// Runs `addax freeze-guard`.
pub async fn freeze_guard(state: &Path, until_end_of_input: bool) -> Result<()> {
    use addax_host::linux::freeze_guard::run;
    if until_end_of_input {
        // SIGTERM ends this guard at once, because systemd restarts the follower only after all processes of its service have exited.
        let reader = std::thread::spawn(|| std::io::copy(&mut std::io::stdin(), &mut std::io::sink()));
        run(state, || reader.is_finished()).await;
    } else {
        let shutdown = on_signals()?;
        run(state, || shutdown.is_cancelled()).await;
    }
    Ok(())
}

/// Returns a token that is cancelled by SIGTERM or SIGINT.
pub fn on_signals() -> Result<CancellationToken> {
    let token = CancellationToken::new();
    let mut term = signal(SignalKind::terminate())?;
    let mut int = signal(SignalKind::interrupt())?;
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

/// Runs the embedded API server, and the join service and the web UI of its cluster.
pub async fn apiserver(layout: &Layout) -> Result<()> {
    let shutdown = on_signals()?;
    if !layout.require()?.is_joined
        && let Err(error) = addax_ui_server::start_local(layout).await
    {
        tracing::warn!("cannot serve the web UI: {error:#}");
    }
    addax_standalone::control_plane::serve(layout, shutdown).await
}

/// Runs a node's agent.
pub async fn agent(
    layout: &Layout,
    args: &NodeArgs,
    kubeconfig: Option<&Path>,
    mut options: AgentOptions,
) -> Result<()> {
    let NodeConfig { agent, data, tls, client, cluster, renewal, .. } =
        NodeConfig::of(layout, args, kubeconfig).await?;
    let name = args.node.as_str();
    for directory in [layout.run(), layout.disk_file(name).with_file_name("")] {
        std::fs::create_dir_all(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
    }
    let resources = addax_standalone::resources::Resources::detect();
    if let Some(cluster) = &cluster {
        options = options.or_local(name, &cluster.nodes, &resources);
    }
    let config = addax_agent::AgentConfig {
        node: name.to_owned(),
        listen: agent,
        data_plane: options.into_config(data, layout.engine_socket(name), &resources)?,
        runtime_dir: layout.agent_dir(name),
        tls: Some(tls),
    };
    let shared = cluster.filter(Cluster::is_shared);
    let callers =
        shared.map(|cluster| addax_standalone::access::agents::follow(layout, &cluster, &client)).transpose()?;
    renewal
        .run(async |shutdown| {
            addax_agent::Agent::run(config, client, callers, full::job_routes, shutdown).await.context("agent")
        })
        .await
}

/// Returns the check of `addax status` for the API servers, with the credentials of a node.
fn api_server_check(layout: Layout, node: String) -> addax_manager::metrics::ApiServerCheck {
    std::sync::Arc::new(move |deadline| {
        // The servers and the identity of the control plane change while the manager runs.
        let text = layout.require().and_then(|cluster| layout.kubeconfig_of(&cluster, &node));
        Box::pin(async move {
            let source = kube::config::Kubeconfig::from_yaml(&text.ok()?).ok()?;
            let nodes = addax_diagnostics::control_nodes::check(source, deadline).await.ok()?;
            nodes.into_iter().map(|node| Some((node.name?, node.is_ready))).collect()
        })
    })
}

/// Runs a node's manager.
pub async fn manager(
    layout: &Layout,
    args: &NodeArgs,
    kubeconfig: Option<&Path>,
    MetricsArgs { metrics, metrics_tls_dir }: MetricsArgs,
    first_disk: Option<i64>,
) -> Result<()> {
    // The cluster controller would reject such a name as an invalid token.
    addax_api::name::validate_node_name(&args.node).context("--node")?;
    let NodeConfig { agent, metrics_port, tls, controller, client, cluster, disk_size, renewal, .. } =
        NodeConfig::of(layout, args, kubeconfig).await?;
    let addax_apiserver::TlsConfig { ca_pem, cert_pem, key_pem, .. } = tls.read()?;
    let listen = metrics.map_or(Some(SocketAddr::new(agent.ip(), metrics_port)), |MetricsAddress(address)| address);
    addax_listener::tls::acceptor_from(metrics_tls_dir.as_deref())
        .map_err(|error| anyhow!("--metrics-tls-dir: {error}"))?;
    let is_shared = cluster.as_ref().is_some_and(Cluster::is_shared);
    let check_api_servers = is_shared.then(|| api_server_check(layout.clone(), args.node.clone()));
    let metrics = listen.map(|listen| MetricsConfig { listen, tls_dir: metrics_tls_dir, check_api_servers });
    let disk = |size| addax_api::node::DiskSpec::file(&layout.disk_file(&args.node).to_string_lossy(), size);
    let config = addax_manager::ManagerConfig {
        node: args.node.clone(),
        agent_address: agent.to_string(),
        is_witness: cluster.as_ref().is_some_and(|cluster| cluster.is_witness),
        probe_kernel: || addax_host::linux::kernel::local().features(),
        default_disk: disk_size.or(first_disk).map(|size| ("disk-1".to_owned(), disk(size))),
        client,
        controller,
        tls: Some(addax_manager::AgentTls { ca_pem, cert_pem, key_pem, server_name: tls.server_name }),
        namespace: addax_api::NAMESPACE.to_owned(),
        metrics,
    };
    if cluster.is_some() {
        tokio::spawn(addax_standalone::upgrade::node::serve(layout.clone(), args.node.clone(), config.client.clone()));
    }
    // The backup controller reads Secrets, so it needs the rights of an administrator, which only control nodes have.
    let privileged = match &cluster {
        Some(cluster) if cluster.is_joined => None,
        Some(_) => Some(addax_standalone::client(layout).await?),
        None => config.controller.is_none().then(|| config.client.clone()),
    };
    let singleton = privileged.and_then(|client| full::backup_controller(client, &config, is_shared));
    renewal
        .run(async |shutdown| addax_manager::Manager::run_with(config, shutdown, singleton).await.context("manager"))
        .await
}
