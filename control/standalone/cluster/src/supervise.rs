//! `addax up --supervise`: keeps the processes of a cluster's directory running, as the main process of a service.
//!
//! *Invariants.* A restart needs no API server. SIGTERM and SIGINT stop all processes in the order of `addax down`. If the
//! supervisor itself is killed, the processes keep running, and the next supervisor adopts them. Under
//! systemd, processes that were started outside the service are restarted in it. SIGUSR1 makes the supervisor execute the
//! installed binary, without an exit that systemd would notice.

use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt;
use std::time::{Duration, Instant};

use anyhow::Result;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::layout::Layout;
use crate::process::{self, Daemon};
use crate::{UpOptions, directory};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Interval at which the DNS names of the node are resolved again.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(15);

/// Starts the cluster, and restarts its processes until `signalled` is cancelled. Fails only if the first start does, or if
/// the control plane of this machine was superseded.
/// `before_stop` runs between the signal and the stop.
pub async fn run(
    layout: &Layout,
    options: &UpOptions,
    signalled: CancellationToken,
    before_stop: impl Future<Output = ()>,
) -> Result<()> {
    let mut upgrade = signal(SignalKind::user_defined1())?;
    let supervise = async {
        let socket = std::env::var_os("NOTIFY_SOCKET");
        // Processes of a login session lack the limits of the service, and systemd kills them early in a shutdown.
        if socket.is_some() && process::runs_in_other_cgroup(layout) {
            crate::stop_and_delete(layout, false, true).await?;
        }
        crate::start(layout, options, true).await?;
        if let Some(socket) = socket {
            UnixDatagram::unbound()?.send_to(b"READY=1", socket)?;
        }
        let mut next_lookup = Instant::now() + LOOKUP_INTERVAL;
        loop {
            if tokio::time::timeout(CHECK_INTERVAL, upgrade.recv()).await.is_ok() {
                let error =
                    std::process::Command::new(process::installed_binary()?).args(std::env::args_os().skip(1)).exec();
                tracing::warn!("cannot restart the supervisor from the installed binary: {error}");
            }
            process::reap();
            crate::control_plane::superseded::check(layout)?;
            if let Err(error) = restart_exited(layout).await {
                tracing::warn!("{error:#}");
            }
            if Instant::now() >= next_lookup {
                if let Err(error) = follow_names(layout).await {
                    tracing::warn!("cannot move the node to the new address of its DNS name: {error:#}");
                }
                next_lookup = Instant::now() + LOOKUP_INTERVAL;
            }
        }
    };
    let result: Option<Result<()>> = signalled.run_until_cancelled(supervise).await;
    match result {
        Some(failed) => failed,
        None => {
            before_stop.await;
            crate::stop_and_delete(layout, false, true).await.map(drop)
        }
    }
}

/// Starts the processes that are not running. The configuration is read again, because a join can change it.
async fn restart_exited(layout: &Layout) -> Result<()> {
    let exited =
        || anyhow::Ok(Daemon::all(layout, &layout.require()?).into_iter().filter(|daemon| daemon.find().is_none()));
    if exited()?.next().is_none() {
        return Ok(());
    }
    let _lock = directory::lock(layout.dir(), true).await?;
    for daemon in exited()? {
        tracing::warn!("restarting the {}", daemon.role());
        if let Err(error) = daemon.start().await {
            tracing::warn!("cannot restart the {}: {error:#}", daemon.role());
        }
    }
    Ok(())
}

/// Restarts the node at its new address if one of its DNS names has changed.
async fn follow_names(layout: &Layout) -> Result<()> {
    let stored = layout.require()?;
    let mut current = stored.clone();
    let lookup = tokio::task::spawn_blocking(move || {
        current.resolve_names();
        current
    });
    if tokio::time::timeout(LOOKUP_INTERVAL, lookup).await?? != stored {
        tracing::warn!("a DNS name of the node has a new address; restarting the node there");
        crate::start(layout, &UpOptions { quiet: true, ..UpOptions::default() }, true).await?;
    }
    Ok(())
}
