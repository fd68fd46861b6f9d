//! Finds the hosts that are connected to an open volume.
//!
//! One task runs per open volume. The client of a node-local frontend is reported as [`LOCAL_HOST`]. A ublk device has
//! no connections, so it counts as connected while it is mounted or backs another block device.
//!
//! *Invariants.* The task reads the connections after an event of the data plane. It polls only where no event exists:
//! on SPDK's target and for a ublk device. The engine's status changes only when the set of hosts does.
//!
//! *Failures.* A failed query keeps the last result and is retried.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use addax_api::access::Frontend;
use addax_api::nqn::{LOCAL_HOST, volume_nqn};
use tokio::time::sleep;

use super::local::nbd_socket;
use crate::engine::Signals;
use crate::engine::build::mirror_name;
use crate::error::{AgentError, blocking};
use crate::state::DesiredEngine;
use crate::supervise::Plane;

/// Interval of polls and retries.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum interval between two queries, so that a host that reconnects in a loop cannot flood the API server.
const PAUSE: Duration = Duration::from_millis(250);

/// Keeps the connected hosts in `signals` up to date, until the caller cancels the task.
pub(in crate::engine) async fn watch(plane: Arc<Plane>, desired: DesiredEngine, signals: Arc<Signals>) {
    let has_events = match desired.frontend {
        Frontend::Nbd | Frontend::Vhost => true,
        Frontend::Ublk => false,
        Frontend::Nvmf | Frontend::Rdma | Frontend::None => plane.spdk.is_none(),
    };
    loop {
        let found = query(&plane, &desired).await;
        let must_poll = !has_events || found.is_err();
        match found {
            Ok(hosts) => signals.set_connected(hosts),
            Err(error) => tracing::debug!(volume = %desired.volume, %error, "cannot list the connected hosts"),
        }
        sleep(PAUSE).await;
        tokio::select! {
            () = signals.connections.notified() => {}
            () = sleep(POLL_INTERVAL - PAUSE), if must_poll => {}
        }
    }
}

async fn query(plane: &Plane, desired: &DesiredEngine) -> Result<BTreeSet<String>, AgentError> {
    let is_connected = match desired.frontend {
        Frontend::Nvmf | Frontend::Rdma | Frontend::None => {
            return Ok(plane.host_target().client.connected_hosts(&volume_nqn(&desired.volume)).await?);
        }
        Frontend::Nbd => plane.client.has_nbd_client(&nbd_socket(plane, desired)).await?,
        Frontend::Vhost => false,
        Frontend::Ublk => match plane.client.ublk_device(&mirror_name(&desired.volume)).await? {
            Some(device) => blocking(move || is_in_use(Path::new("/"), &device)).await?,
            None => false,
        },
    };
    Ok(is_connected.then(|| LOCAL_HOST.to_owned()).into_iter().collect())
}

/// Whether a block device or one of its partitions is mounted or has a holder. An exclusive open would show more, but
/// could make a concurrent mount fail.
fn is_in_use(root: &Path, device: &str) -> bool {
    let inside = |directory: &Path| std::fs::read_dir(directory).into_iter().flatten().flatten();
    let disk = root.join("sys/block").join(device.trim_start_matches("/dev/"));
    let mut parts: Vec<_> =
        inside(&disk).map(|part| part.path()).filter(|part| part.join("partition").exists()).collect();
    parts.push(disk);
    let table = std::fs::read(root.join("proc/self/mountinfo")).unwrap_or_default();
    let table = String::from_utf8_lossy(&table);
    parts.iter().any(|part| {
        let path = format!("/dev/{}", part.file_name().unwrap_or_default().display());
        // The source of a mount is the last field but one; see proc_pid_mountinfo(5).
        let is_mounted = table.lines().any(|line| line.rsplit(' ').nth(1) == Some(path.as_str()));
        is_mounted || inside(&part.join("holders")).next().is_some()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_device_is_in_use_while_it_or_a_partition_is_mounted_or_held() {
        let root = tempfile::tempdir().unwrap();
        let table = "1 0 259:1 / /a rw - ext4 /dev/ublkb10 rw\n2 0 259:2 / /b ro - xfs /dev/ublkb2p1 ro\n";
        for (path, text) in [
            ("sys/block/ublkb1/dev", ""),
            ("sys/block/ublkb2/ublkb2p1/partition", "1"),
            ("sys/block/ublkb3/holders/dm-0", ""),
            ("proc/self/mountinfo", table),
        ] {
            std::fs::create_dir_all(root.path().join(path).parent().unwrap()).unwrap();
            std::fs::write(root.path().join(path), text).unwrap();
        }
        let used = [1, 2, 3, 10].map(|number| is_in_use(root.path(), &format!("/dev/ublkb{number}")));
        assert_eq!(used, [false, true, true, true]);
    }
}
