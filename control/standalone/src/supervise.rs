//! `addax up --supervise`: keeps the processes of a cluster's directory running, as the main process of a service.
//!
//! *Invariants.* A restart needs no API server. SIGTERM and SIGINT stop all processes in the order of `addax down`. If the
//! supervisor itself is killed, the processes keep running, and the next supervisor adopts them. Under
//! systemd, processes that were started outside the service are restarted in it.

use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use anyhow::Result;
use tokio_util::sync::CancellationToken;

use crate::layout::Layout;
use crate::process::{self, Daemon};
use crate::{UpOptions, directory};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Starts the cluster, and restarts its processes until `signalled` is cancelled. Fails only if the first start does.
pub async fn run(layout: &Layout, options: &UpOptions, signalled: CancellationToken) -> Result<()> {
    let supervise = async {
        let socket = std::env::var_os("NOTIFY_SOCKET");
        // Processes of a login session lack the limits of the service, and systemd kills them early in a shutdown.
        if socket.is_some() && process::runs_in_other_cgroup(layout) {
            crate::stop_and_delete(layout, false, true).await?;
        }
        let cluster = crate::start(layout, options, false).await?;
        if let Some(socket) = socket {
            UnixDatagram::unbound()?.send_to(b"READY=1", socket)?;
        }
        let daemons = Daemon::all(layout, &cluster);
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            process::reap();
            for daemon in daemons.iter().filter(|daemon| daemon.has_exited()) {
                tracing::warn!("restarting the {}", daemon.role());
                let restart = async {
                    let _lock = directory::lock(layout.dir(), true).await?;
                    daemon.start().await
                };
                if let Err(error) = restart.await {
                    tracing::warn!("cannot restart the {}: {error:#}", daemon.role());
                }
            }
        }
    };
    let result: Option<Result<()>> = signalled.run_until_cancelled(supervise).await;
    match result {
        Some(failed) => failed,
        None => crate::stop_and_delete(layout, false, true).await.map(drop),
    }
}
