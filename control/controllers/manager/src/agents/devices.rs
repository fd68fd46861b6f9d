//! Keeps the block devices that the disk selectors match on this manager's own node in the cache.
//!
//! The agent is asked only while a selector applies to the node: at every change of the request, and periodically.
//!
//! *Failures.* After a failed scan the cache has no devices, so no plan acts on outdated ones.

use std::sync::Arc;
use std::time::Duration;

use addax_plan::node::selectors::{Scan, request};
use addax_proto::engine_v1::ListDevicesRequest;
use addax_proto::engine_v1::disks_client::DisksClient;

use super::{Agents, within};

/// Interval between scans, and so the time after which a new device is reported.
const SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// The same interval while the manager is not connected to the agent.
const CONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// Deadline of a scan, which reads 2 MiB of each unused drive.
const SCAN_DEADLINE: Duration = Duration::from_secs(60);

impl Agents {
    /// Scans the devices of `node` until the future is dropped.
    pub(crate) async fn follow_devices(self: Arc<Self>, node: String) {
        loop {
            let wanted = self.store.read(request);
            let changed = async {
                while self.store.read(request) == wanted {
                    self.store.kubernetes_changed.notified().await;
                }
            };
            let Some(request) = wanted.clone() else {
                self.store.set_devices(None);
                changed.await;
                continue;
            };
            let is_connected = self.store.read(|observed| observed.agent(&node).is_some());
            let scan = if is_connected { self.scan(&node, request).await } else { None };
            self.store.set_devices(scan);
            let _ = tokio::time::timeout(if is_connected { SCAN_INTERVAL } else { CONNECT_INTERVAL }, changed).await;
        }
    }

    async fn scan(&self, node: &str, request: ListDevicesRequest) -> Option<Scan> {
        let mut client = DisksClient::new(self.channel(node).ok()?);
        let found = within(node, SCAN_DEADLINE, client.list_devices(request.clone())).await;
        if let Err(error) = &found {
            tracing::warn!(%error, "cannot list the devices of the disk selectors");
        }
        Some(Scan { request, devices: found.ok()?.devices })
    }
}
