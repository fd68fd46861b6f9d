//! `addax ui` and `addax ui link`. [`addax_ui_server`] implements the server.

use std::net::SocketAddr;
use std::path::PathBuf;

use addax_listener::tls::acceptor_from;
use addax_standalone::layout::Layout;
use addax_ui_server::{Login, files, local_url, login_link, router};
use anyhow::{Context, Result, anyhow, ensure};
use kube::config::Kubeconfig;
use tokio::net::TcpListener;

use crate::commands::control_plane;
use crate::context::GlobalOptions;
use crate::output::{self, Format};

#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct UiArgs {
    #[command(subcommand)]
    command: Option<UiCommand>,
    /// Address to listen on. An address other than loopback needs --tls-dir.
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:7479", value_parser = crate::address::parse)]
    listen: SocketAddr,
    /// Serve HTTPS, with the files tls.crt and tls.key of this directory.
    #[arg(long, value_name = "DIR")]
    tls_dir: Option<PathBuf>,
    /// Let users log in with Kubernetes tokens instead of links. Each request then has its user's permissions. The API
    /// server is taken from --kubeconfig or the in-cluster configuration, whose credentials are not used.
    #[arg(long)]
    token_login: bool,
    /// CA certificate for metrics that are served with TLS, from which the live statistics are read.
    #[arg(long, value_name = "FILE")]
    metrics_ca: Option<PathBuf>,
}

#[derive(Debug, clap::Subcommand)]
enum UiCommand {
    /// Print a login link, which works once and for ten minutes.
    #[command(after_help = "Example: addax ui link --read-only")]
    Link {
        /// Deny all changes, and access to Secrets.
        #[arg(long)]
        read_only: bool,
        /// URL of an `addax ui` that runs with the same --dir. Defaults to the UI of the local cluster.
        #[arg(long)]
        url: Option<String>,
    },
}

impl UiArgs {
    /// Whether the command runs a server.
    pub fn is_server(&self) -> bool {
        self.command.is_none()
    }
}

/// Runs `addax ui`.
pub async fn run(options: &GlobalOptions, args: UiArgs) -> Result<()> {
    if let Some(UiCommand::Link { read_only, url }) = args.command {
        let layout = options.layout()?;
        let url = url.map_or_else(|| local_url(&layout), Ok)?;
        return print_link(&layout, &url, read_only, options.output);
    }
    let UiArgs { listen, tls_dir, token_login, metrics_ca, .. } = args;
    ensure!(
        listen.ip().is_loopback() || tls_dir.is_some(),
        "--listen {listen}: tokens would cross the network unencrypted; pass --tls-dir, or use a loopback address"
    );
    let files = files()?;
    let tls = || acceptor_from(tls_dir.as_deref());
    tls().map_err(|error| anyhow!("--tls-dir: {error}"))?;
    let listener = TcpListener::bind(listen).await.with_context(|| format!("cannot listen on {listen}"))?;
    let url = format!("{}://{}", if tls_dir.is_some() { "https" } else { "http" }, listener.local_addr()?);
    let (login, local) = if token_login {
        let config = match &options.kubeconfig {
            Some(path) => addax_standalone::config_of(Kubeconfig::read_from(path)?).await?,
            None => kube::Config::incluster().context("--token-login needs --kubeconfig outside a pod")?,
        };
        (Login::Token(Box::new(config)), None)
    } else {
        let layout = options.layout()?;
        let client = options.client().await?;
        print_link(&layout, &url, false, options.output)?;
        let kubeconfig = control_plane::kubeconfig_path(options)?;
        (Login::Link { client, kubeconfig, directory: layout.run() }, options.kubeconfig.is_none().then_some(layout))
    };
    tracing::info!(url, "serving the web UI");
    let router = router(login, files, local, metrics_ca);
    let serving = addax_listener::http::serve_anonymous(listener, router, tls);
    crate::serve::on_signals()?.run_until_cancelled(serving).await;
    Ok(())
}

fn print_link(layout: &Layout, url: &str, read_only: bool, format: Format) -> Result<()> {
    output::print_value(format, "url", &login_link(layout, url, read_only)?)
}
