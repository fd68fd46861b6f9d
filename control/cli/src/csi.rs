//! `addax csi controller|node`: the plugins of the CSI driver.
//!
//! *Failures.* A plugin that cannot start exits with an error that names the cause. SIGTERM and SIGINT stop the
//! plugins; volumes stay mounted.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use addax_api::access::Frontend;
use addax_credentials::host_keys::KeySource;
use addax_credentials::tls::TlsFiles;
use addax_csi::{controller, node, parse_endpoint};
use addax_host::Abilities;
use addax_host::linux::Linux;
use addax_standalone::layout::Layout;
use anyhow::{Context, Result, bail};
use clap::{Subcommand, ValueEnum};

use crate::{output, serve};

#[derive(Debug, Subcommand)]
pub enum CsiCommand {
    /// Run the controller plugin, which creates, attaches and deletes volumes and snapshots. Multiple instances can run
    /// concurrently.
    #[command(after_help = "Example: addax csi controller --endpoint unix:///csi/csi.sock")]
    Controller {
        /// Unix socket on which the plugin listens.
        #[arg(long, value_name = "unix:///PATH", value_parser = parse_endpoint)]
        endpoint: PathBuf,
        /// Directory for the certificate, as for `addax manager`. It enables the snapshot metadata service (changed block
        /// tracking), which calls the agents. A local cluster does not need it.
        #[arg(long, value_name = "DIR")]
        tls_dir: Option<PathBuf>,
        #[command(flatten)]
        token: serve::TokenArgs,
    },
    /// Run the node plugin, which connects to, formats and mounts volumes. Requires root.
    #[command(after_help = "Example: addax csi node --endpoint unix:///csi/csi.sock --node-id node-1")]
    Node {
        /// Unix socket on which the plugin listens.
        #[arg(long, value_name = "unix:///PATH", value_parser = parse_endpoint)]
        endpoint: PathBuf,
        /// Name of the node. An agent and a manager must also run on it.
        #[arg(long, value_name = "NAME")]
        node_id: String,
        /// Directory for state that must survive a restart of the plugin.
        #[arg(long, value_name = "DIR", default_value = "/var/lib/addax/csi")]
        state_dir: PathBuf,
        /// Frontend through which the node accesses volumes.
        #[arg(long, value_enum, default_value_t, value_name = "MODE")]
        frontend: FrontendChoice,
        /// Connect over NVMe/TCP without DH-HMAC-CHAP authentication, for kernels that do not support it. Any client
        /// that can reach the port can then impersonate the node.
        #[arg(long)]
        no_host_keys: bool,
        /// Maximum number of volumes attached to the node. 0 means unlimited.
        #[arg(long, value_name = "COUNT", default_value_t = 0)]
        max_volumes: u32,
        /// Allow inline ephemeral volumes up to this size, such as 10GiB. They are disabled by default.
        #[arg(long, value_name = "SIZE", value_parser = output::parse_size)]
        ephemeral_max_size: Option<i64>,
        /// Serve shared volumes with NFS-Ganesha, and keep their mounts and passphrases in this directory. It should be
        /// on a tmpfs, such as /run/addax/shares. Shares require the Services of Kubernetes.
        #[arg(long, value_name = "DIR")]
        share_dir: Option<PathBuf>,
        #[command(flatten)]
        token: serve::TokenArgs,
    },
}

/// Frontend through which a node accesses volumes.
#[derive(Clone, Copy, Debug, Default, ValueEnum)]
pub enum FrontendChoice {
    /// Use the first of nvmf and ublk that works on this machine.
    #[default]
    Auto,
    /// Use NVMe/TCP, through the kernel, a relay or the userspace initiator.
    Nvmf,
    /// Use ublk.
    Ublk,
    /// Removed in version 0.3. The value is parsed so that the error can explain that.
    #[value(hide = true)]
    Nbd,
}

/// Runs a plugin. Without a kubeconfig, it uses the local cluster, or else the in-cluster configuration.
pub async fn run(command: CsiCommand, layout: Option<Layout>, kubeconfig: Option<&Path>) -> Result<()> {
    let local = layout.as_ref().map(Layout::kubeconfig).filter(|path| path.exists());
    let client = serve::client_of_pod(kubeconfig.or(local.as_deref())).await?;
    let shutdown = serve::on_signals()?;
    let (ended, endpoint) = match command {
        CsiCommand::Controller { endpoint, tls_dir, token } => {
            let local = layout.filter(|_| kubeconfig.is_none()).map(|layout| layout.tls(addax_standalone::pki::ADMIN));
            let controller = token.controller(&client);
            let agents = tls_dir.map(|directory| serve::certificate_files(&directory, controller.clone()));
            let agents = agents.or(local.filter(|local| local.key.exists()));
            // An issued certificate may arrive later. Provisioning does not wait for it.
            agents.as_ref().filter(|_| controller.is_none()).map(TlsFiles::client).transpose().context("--tls-dir")?;
            (shutdown.run_until_cancelled(controller::run(&endpoint, client, agents)).await.unwrap_or(Ok(())), endpoint)
        }
        CsiCommand::Node {
            endpoint,
            node_id,
            state_dir,
            frontend,
            no_host_keys,
            max_volumes,
            ephemeral_max_size,
            share_dir,
            token,
        } => {
            addax_api::name::validate_node_name(&node_id).context("--node-id")?;
            let allowed: &[Frontend] = match frontend {
                FrontendChoice::Auto => &[Frontend::Nvmf, Frontend::Ublk],
                FrontendChoice::Nvmf => &[Frontend::Nvmf],
                FrontendChoice::Ublk => &[Frontend::Ublk],
                FrontendChoice::Nbd => {
                    bail!("--frontend nbd: version 0.3 does not mount volumes through NBD; remove this option")
                }
            };
            let host = Arc::new(Linux::new(&node_id, &state_dir));
            let can =
                Abilities { max_volumes, ..tokio::task::block_in_place(|| host.abilities(allowed, !no_host_keys)) };
            let options = node::Options { node: node_id, state: state_dir, can, ephemeral_max_size };
            let keys =
                token.controller(&client).map_or_else(|| KeySource::Secrets(client.clone()), KeySource::Controller);
            (node::run(&endpoint, client, keys, host, options, share_dir, shutdown).await, endpoint)
        }
    };
    ended.with_context(|| format!("CSI plugin at {}", endpoint.display()))
}
