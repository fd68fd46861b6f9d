//! The server of the web UI (ADR 51).
//!
//! The server delivers the files that `control/ui` builds, and forwards the browser's requests to the API server.
//!
//! *Invariants.* The server keeps no state except sessions. It uses plain HTTP only on a loopback address.
//!
//! *Failures.* A restart ends the sessions of login links. Volumes do not depend on the server.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod access;
mod routes;
mod sessions;

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use addax_client::text;
use addax_standalone::layout::Layout;
use anyhow::{Context, Result, anyhow, ensure};
use tokio::net::TcpListener;

use self::routes::Server;
use self::sessions::Sessions;

pub use self::sessions::Login;

/// The first port that a local cluster tries.
const PORT: u16 = 7480;

/// Returns the routes of a server that delivers the directory `files`. The logs of a `local` cluster belong in its support
/// bundles, and `metrics_ca` verifies metrics that are served with TLS.
pub fn router(login: Login, files: PathBuf, local: Option<Layout>, metrics_ca: Option<PathBuf>) -> axum::Router {
    Server::new(Sessions::new(login), files, local, metrics_ca).into_router()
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
    let router = router(login, files, Some(layout.clone()), None);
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

/// Returns a link that logs in once to the server at `url`.
pub fn login_link(layout: &Layout, url: &str, read_only: bool) -> Result<String> {
    Ok(format!("{}/#login={}", url.trim_end_matches('/'), sessions::create_code(&layout.run(), read_only)?))
}

/// Returns the directory with the built UI: `ADDAX_UI_DIR`, or its place in a package or in Cargo's target directory.
pub fn files() -> Result<PathBuf> {
    let candidates = match std::env::var_os("ADDAX_UI_DIR") {
        Some(directory) => vec![PathBuf::from(directory)],
        None => {
            let executable = std::env::current_exe()?;
            ["../share/addax/ui", "ui"].map(|path| executable.with_file_name(path)).into()
        }
    };
    candidates.iter().find(|directory| directory.join("index.html").is_file()).cloned().with_context(|| {
        let searched: Vec<_> = candidates.iter().map(|directory| directory.display()).collect();
        format!("the web UI is not in {}; build it with `make ui`, or set ADDAX_UI_DIR", text::list(&searched))
    })
}
