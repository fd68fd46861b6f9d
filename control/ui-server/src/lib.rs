//! The server of the web UI (ADR 51), and the commands `addax ui` and `addax ui link`.
//!
//! The server delivers the files that `control/ui` builds, and forwards the browser's requests to the API server.
//!
//! *Invariants.* The server keeps no state except sessions. It uses plain HTTP only on a loopback address.
//!
//! *Failures.* A restart ends the sessions of login links. Volumes do not depend on the server.

mod access;
mod routes;
mod sessions;

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use addax_listener::tls::acceptor_from;
use addax_standalone::layout::Layout;
use anyhow::{Context, Result, anyhow, ensure};
use kube::config::Kubeconfig;
use tokio::net::TcpListener;

use self::routes::Server;
use self::sessions::{Login, Sessions};
use crate::commands::control_plane;
use crate::context::GlobalOptions;
use crate::output::{self, Format};

/// The first port that a local cluster tries.
const PORT: u16 = 7480;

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
    let router = Server::new(Sessions::new(login), files, local, metrics_ca).into_router();
    let serving = addax_listener::http::serve_anonymous(listener, router, tls);
    crate::serve::on_signals()?.run_until_cancelled(serving).await;
    Ok(())
}

/// Serves the UI of a local cluster in the background, if its files are installed.
pub async fn start_local(layout: &Layout) -> Result<()> {
    // A link must never lead to a port that another process may have taken since the last start.
    let _ = fs::remove_file(url_file(layout));
    let Ok(files) = files() else { return Ok(()) };
    let addresses: Vec<_> = (PORT..PORT + 100).map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port))).collect();
    let listener = TcpListener::bind(addresses.as_slice()).await.context("no port is free")?;
    let client = addax_standalone::client(layout).await?;
    let login = Login::Link { client, kubeconfig: layout.kubeconfig(), directory: layout.run() };
    fs::write(url_file(layout), format!("http://{}", listener.local_addr()?))?;
    let router = Server::new(Sessions::new(login), files, Some(layout.clone()), None).into_router();
    tokio::spawn(addax_listener::http::serve_anonymous(listener, router, || Ok(None)));
    Ok(())
}

fn url_file(layout: &Layout) -> PathBuf {
    layout.run().join("ui.url")
}

/// Returns the URL of the UI of a running local cluster.
pub fn local_url(layout: &Layout) -> Result<String> {
    addax_standalone::require_running(layout)?;
    ensure!(
        !layout.require()?.is_joined,
        "the control nodes serve the web UI; run this command on one of them, or run `addax ui`"
    );
    fs::read_to_string(url_file(layout)).or_else(|_| {
        files()?;
        Err(anyhow!("the cluster was started without the web UI; restart the cluster, or run `addax ui`"))
    })
}

fn print_link(layout: &Layout, url: &str, read_only: bool, format: Format) -> Result<()> {
    let link = format!("{}/#login={}", url.trim_end_matches('/'), sessions::create_code(&layout.run(), read_only)?);
    output::print_value(format, "url", &link)
}

/// Returns the directory with the built UI: `ADDAX_UI_DIR`, or its place in a package or in Cargo's target directory.
fn files() -> Result<PathBuf> {
    let candidates = match std::env::var_os("ADDAX_UI_DIR") {
        Some(directory) => vec![PathBuf::from(directory)],
        None => {
            let executable = std::env::current_exe()?;
            ["../share/addax/ui", "ui"].map(|path| executable.with_file_name(path)).into()
        }
    };
    candidates.iter().find(|directory| directory.join("index.html").is_file()).cloned().with_context(|| {
        let searched: Vec<_> = candidates.iter().map(|directory| directory.display()).collect();
        format!("the web UI is not in {}; build it with `make ui`, or set ADDAX_UI_DIR", output::list(&searched))
    })
}
