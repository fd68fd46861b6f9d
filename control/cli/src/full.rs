//! The commands and services that `make demo` omits to build faster: backups, imports and exports, the CSI driver, the
//! cluster controller, and the upgrade commands.
//!
//! Without the feature `full`, `full_omitted.rs` replaces this module, so both files must have the same public items. Other
//! modules that the demo compiles reach the optional crates only through them.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;

use addax_agent::server::Services;
use addax_backup_store::target::{BackupUrl, split_backup_url};
use addax_credentials::tls::AgentTls;
use addax_manager::{ManagerConfig, Singleton};
use addax_standalone::member;
use anyhow::{Result, anyhow};
use clap::Subcommand;
use futures::StreamExt;
use kube::Client;
use tonic::service::Routes;

use crate::context::GlobalOptions;
use crate::{address, commands, csi, serve};

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Manage backing images: disk images from which volumes are created as thin clones.
    BackingImage {
        #[command(subcommand)]
        command: commands::backing_image::BackingImageCommand,
    },
    /// Manage backups of volumes, and read backups without a cluster.
    Backup {
        #[command(subcommand)]
        command: commands::backup::BackupCommand,
    },
    /// Manage backup targets: the servers and directories that hold backups.
    BackupTarget {
        #[command(subcommand)]
        command: commands::backup::target::TargetCommand,
    },
    /// Back up and restore all volumes together with the objects of the cluster.
    SystemBackup {
        #[command(subcommand)]
        command: commands::backup::system::SystemBackupCommand,
    },
    /// Restart all nodes of a cluster without Kubernetes from their installed package, one at a time. Hosts see short I/O
    /// pauses, but no errors.
    ///
    /// First install the new package on every node. The command includes pre-upgrade and post-upgrade. If it fails or is
    /// interrupted, run it again to continue.
    #[command(
        after_help = "Example: addax upgrade --dry-run\n\nExits with 0 when all nodes run their installed package, and with 1 \
     if a check or a restart failed or the timeout expired."
    )]
    Upgrade(commands::rolling_upgrade::UpgradeArgs),
    /// Check whether the cluster can be upgraded to this release. Makes no changes.
    #[command(
        after_help = "Example: addax pre-upgrade\n\nExits with 0 if the upgrade can proceed, and with 1 if a check failed."
    )]
    PreUpgrade,
    /// Wait until all nodes run this release, then migrate stored objects to its storage version.
    #[command(after_help = "Example: addax post-upgrade --timeout 1200")]
    PostUpgrade {
        /// Maximum time to wait, in seconds.
        #[arg(long, default_value_t = 600)]
        timeout: u32,
    },
    /// Run a plugin of the CSI driver.
    Csi {
        #[command(subcommand)]
        command: csi::CsiCommand,
    },
    /// Run the cluster controller, which delivers certificates and host keys to nodes and serves the webhooks.
    #[command(after_help = "Example: addax cluster-controller --listen 192.0.2.1:7452 --webhook 192.0.2.1:9443")]
    #[command(alias = "steward")]
    ClusterController(ClusterControllerArgs),
}

impl Command {
    /// Returns the name of the daemon that the command runs, if it runs one.
    pub fn service(&self) -> Option<&'static str> {
        match self {
            Self::Csi { .. } => Some("addax-csi"),
            Self::ClusterController(_) => Some("addax-cluster-controller"),
            _ => None,
        }
    }
}

/// Runs a command.
pub async fn run(options: &GlobalOptions, command: Command) -> Result<()> {
    let kubeconfig = options.kubeconfig.as_deref();
    // Only the commands that await the context need a cluster.
    let cx = options.connect();
    match command {
        Command::BackingImage { command } => commands::backing_image::run(&cx.await?, command).await,
        Command::Backup { command } => commands::backup::run(options, command).await,
        Command::BackupTarget { command } => commands::backup::target::run(&cx.await?, command).await,
        Command::SystemBackup { command } => commands::backup::system::run(&cx.await?, command).await,
        Command::Upgrade(args) => commands::rolling_upgrade::run(options, &args).await,
        Command::PreUpgrade => commands::upgrade::before(&cx.await?).await,
        Command::PostUpgrade { timeout } => commands::upgrade::after(&cx.await?, timeout).await,
        Command::Csi { command } => csi::run(command, options.layout().ok(), kubeconfig).await,
        Command::ClusterController(args) => cluster_controller(args, kubeconfig).await,
    }
}

/// Succeeds, because this build includes everything.
pub fn require(_what: &str) -> Result<()> {
    Ok(())
}

/// Returns the agent's service for backups, imports and exports.
pub fn job_routes(services: Services) -> Routes {
    addax_jobs::Backups::routes(services)
}

/// Returns the backup controller for a manager. If several machines share the cluster, only its control nodes run it.
pub fn backup_controller(client: Client, manager: &ManagerConfig, is_shared: bool) -> Option<Singleton> {
    let candidates = control_nodes(is_shared.then_some(&client));
    let tls = tokio::sync::watch::channel(manager.tls.clone()).1;
    let backups = addax_backup::Config { client, tls, instance: manager.node.clone() };
    let start = Box::new(move |metrics| addax_backup::run_without_cluster_controller(backups.clone(), metrics));
    Some(Singleton { start, candidates })
}

/// Follows the names of the working control nodes. Without a client, the value is `None`, which stands for all nodes.
fn control_nodes(client: Option<&kube::Client>) -> tokio::sync::watch::Receiver<Option<BTreeSet<String>>> {
    let (sender, receiver) = tokio::sync::watch::channel(client.map(|_| BTreeSet::new()));
    if let Some(client) = client {
        tokio::spawn(member::watch_nodes(client).for_each(move |nodes| {
            let working = nodes.iter().filter(|node| node.is_control_node());
            sender.send_replace(Some(working.map(|node| node.short_name().to_owned()).collect()));
            std::future::ready(())
        }));
    }
    receiver
}

/// Issues an administrator's certificate with the CA of the cluster controller, if the cluster has one.
pub async fn admin_tls(client: &Client) -> Result<Option<AgentTls>> {
    let issued = addax_cluster_controller::admin_tls(client).await;
    issued.map_err(|error| anyhow!("cannot obtain a certificate for agents: {error}"))
}

/// Returns the names of the volume and of the backup in the URL of a backup.
pub fn volume_and_backup_of(url: &str) -> Result<(String, String)> {
    let BackupUrl { volume, backup, .. } = split_backup_url(url)?;
    Ok((volume, backup))
}

/// Takes a volume away from the pods that use it.
pub async fn detach_from_pods(client: &Client, name: &str) -> Result<()> {
    addax_csi::controller::force_detach::run(client, name).await.map_err(|status| {
        anyhow!("cannot detach volume {name} from its pods: {}; run this command again", status.message())
    })
}

/// The options of the cluster controller.
#[derive(Debug, clap::Args)]
pub struct ClusterControllerArgs {
    /// Address on which certificates and host keys are served. It is published to the nodes, which must be able to reach it.
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:7452", value_parser = address::parse)]
    listen: SocketAddr,
    /// Address on which the webhooks are served.
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:9443", value_parser = address::parse)]
    webhook: SocketAddr,
    /// Additional DNS name or IP address for the webhooks' certificate. May be repeated.
    #[arg(long, value_name = "NAME")]
    webhook_name: Vec<String>,
}

/// Runs the cluster controller.
async fn cluster_controller(args: ClusterControllerArgs, kubeconfig: Option<&Path>) -> Result<()> {
    use addax_cluster_controller::{Addresses, run};
    let client = serve::client_of_pod(kubeconfig).await?;
    let addresses = Addresses { credentials: args.listen, webhook: args.webhook, webhook_names: args.webhook_name };
    let (client_tls, mut tls) = tokio::sync::watch::channel(None);
    let backups = async {
        if tls.wait_for(Option::is_some).await.is_ok() {
            let instance = addax_credentials::CONTROLLER_DNS_NAME.to_owned();
            addax_backup::run(addax_backup::Config { client: client.clone(), tls, instance }).await;
        }
    };
    let shutdown = serve::on_signals()?;
    tokio::select! {
        result = run(&client, &addresses, &client_tls) => result.map_err(|error| anyhow!(error)),
        () = backups => Ok(()),
        () = shutdown.cancelled() => Ok(()),
    }
}
