//! `addax csi controller|node`: the plugins of the CSI driver.
//!
//! *When things fail.* Each ends with an error that says what it could not start. SIGTERM and SIGINT end them; volumes stay mounted.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use addax_agent::tls::TlsFiles;
use addax_api::access::Frontend;
use addax_csi::node::linux::Linux;
use addax_csi::{Abilities, controller, node, parse_endpoint};
use anyhow::{Context, Result};
use clap::{Subcommand, ValueEnum};
use kube::config::Kubeconfig;

use crate::cluster::layout::Layout;
use crate::cluster::pki::Identity;
use crate::{cluster, output, serve};

#[derive(Debug, Subcommand)]
pub enum CsiVerb {
    /// Run the controller plugin: it makes, attaches and deletes volumes and snapshots. Several may run.
    #[command(after_help = "Example: addax csi controller --endpoint unix:///csi/csi.sock")]
    Controller {
        /// The socket to serve at.
        #[arg(long, value_name = "unix:///PATH", value_parser = parse_endpoint)]
        endpoint: PathBuf,
        /// Folder with ca.crt, tls.crt and tls.key, as managers have it. With it the metadata of snapshots (changed blocks) is
        /// served, which only agents know. On a local cluster it is served anyway.
        #[arg(long, value_name = "FOLDER")]
        tls_dir: Option<PathBuf>,
        /// The name that the certificates of all nodes carry in the stead of their addresses.
        #[arg(long, value_name = "NAME", requires = "tls_dir")]
        tls_name: Option<String>,
    },
    /// Run a node's plugin: it connects to volumes, formats and mounts them. It needs root.
    #[command(after_help = "Example: addax csi node --endpoint unix:///csi/csi.sock --node-id node-1")]
    Node {
        /// The socket to serve at.
        #[arg(long, value_name = "unix:///PATH", value_parser = parse_endpoint)]
        endpoint: PathBuf,
        /// Name of the node, which has an agent and a manager too.
        #[arg(long, value_name = "NAME")]
        node_id: String,
        /// A folder that outlives the plugin.
        #[arg(long, value_name = "FOLDER", default_value = "/var/lib/addax/csi")]
        state_dir: PathBuf,
        /// How volumes are reached.
        #[arg(long, value_enum, default_value_t, value_name = "HOW")]
        frontend: Way,
        /// Connect by NVMe/TCP without proving the node by keys, for kernels that cannot. Anybody who reaches the port can then
        /// pass for the node.
        #[arg(long)]
        no_host_keys: bool,
        /// The most volumes that the node has at once; 0 for any number.
        #[arg(long, value_name = "COUNT", default_value_t = 0)]
        max_volumes: u32,
        /// Allow inline ephemeral volumes of up to this size.
        #[arg(long, value_name = "SIZE", value_parser = output::parse_size)]
        ephemeral_max_size: Option<i64>,
    },
}

/// How a node reaches volumes.
#[derive(Clone, Copy, Debug, Default, ValueEnum)]
pub enum Way {
    /// By the first of the others that the kernel has.
    #[default]
    Auto,
    /// By NVMe/TCP.
    Nvmf,
    /// By ublk.
    Ublk,
    /// By NBD.
    Nbd,
}

/// The API of the kubeconfig, else of the local cluster if there is one, else of the pod.
async fn client(layout: Option<&Layout>, kubeconfig: Option<&Path>) -> Result<kube::Client> {
    let local = layout.map(Layout::kubeconfig).filter(|path| path.exists());
    match kubeconfig.or(local.as_deref()) {
        Some(path) => cluster::client_from(Kubeconfig::read_from(path)?).await,
        None => kube::Client::try_default().await.context("no --kubeconfig is given, and this is no pod"),
    }
}

pub async fn run(verb: CsiVerb, layout: Option<Layout>, kubeconfig: Option<&Path>) -> Result<()> {
    let (client, shutdown) = (client(layout.as_ref(), kubeconfig).await?, serve::on_signals()?);
    let (ended, endpoint) = match verb {
        CsiVerb::Controller { endpoint, tls_dir, tls_name } => {
            let local = layout.filter(|_| kubeconfig.is_none()).map(|layout| Identity::of(&layout.pki(), "admin"));
            let identity =
                tls_dir.map(|folder| Identity::of(&folder, "tls")).or(local.filter(|local| local.key.exists()));
            let agents = identity.map(|Identity { ca, cert, key }| TlsFiles { ca, cert, key, server_name: tls_name });
            agents.as_ref().map(TlsFiles::client).transpose().context("--tls-dir")?;
            (shutdown.run_until_cancelled(controller::run(&endpoint, client, agents)).await.unwrap_or(Ok(())), endpoint)
        }
        CsiVerb::Node { endpoint, node_id, state_dir, frontend, no_host_keys, max_volumes, ephemeral_max_size } => {
            addax_api::name::validate_node_name(&node_id).context("--node-id")?;
            let allowed: &[Frontend] = match frontend {
                Way::Auto => &[Frontend::Nvmf, Frontend::Ublk, Frontend::Nbd],
                Way::Nvmf => &[Frontend::Nvmf],
                Way::Ublk => &[Frontend::Ublk],
                Way::Nbd => &[Frontend::Nbd],
            };
            let host = Arc::new(Linux::new(&node_id, &state_dir));
            let can =
                Abilities { max_volumes, ..tokio::task::block_in_place(|| host.abilities(allowed, !no_host_keys)) };
            let options = node::Options { node: node_id, state: state_dir, can, ephemeral_max_size };
            (node::run(&endpoint, client, host, options, shutdown).await, endpoint)
        }
    };
    ended.with_context(|| format!("the plugin at {}", endpoint.display()))
}
