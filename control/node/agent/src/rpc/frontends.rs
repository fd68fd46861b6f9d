//! Typed RPC methods for QoS limits, standby paths and node-local frontends. All are idempotent and fail with [`RpcError`].

use std::collections::BTreeSet;
use std::time::Duration;

use addax_proto::engine_v1 as pb;
use engine_rpc::bdev::{Limits, SetQos};
use engine_rpc::frontend::{NbdExport, NbdExportName, UblkAttach, UblkDetach};
use engine_rpc::method;
use engine_rpc::nvme::ReplacePlaceholder;
use engine_rpc::request::Name;
use engine_rpc::spdk::{AllDisks, AnaState, Listener, SetListener};
use uuid::Uuid;

use super::{Client, RpcError, ignore_not_found};

/// Deadline of a call that waits for I/O to drain, or for the kernel to detect that a process has exited.
const SETTLE_DEADLINE: Duration = Duration::from_secs(60);

impl Client {
    /// Sets all limits of a device.
    pub(crate) async fn addax_set_qos(&self, device: &str, limits: &pb::Limits) -> Result<(), RpcError> {
        let limits = Limits {
            rw_ios_per_sec: limits.iops.into(),
            r_ios_per_sec: limits.read_iops.into(),
            w_ios_per_sec: limits.write_iops.into(),
            rw_mbytes_per_sec: limits.mib_per_second.into(),
            r_mbytes_per_sec: limits.read_mib_per_second.into(),
            w_mbytes_per_sec: limits.write_mib_per_second.into(),
            burst_ms: u64::from(limits.burst_seconds) * 1000,
        };
        self.request(method::addax_set_qos, &SetQos { name: device.to_owned(), limits }).await
    }

    /// Returns the hosts that have a controller in a subsystem. A subsystem that does not exist has none.
    pub(crate) async fn connected_hosts(&self, nqn: &str) -> Result<BTreeSet<String>, RpcError> {
        match self.nvmf_subsystem_get_controllers(nqn).await {
            Ok(controllers) => Ok(controllers.into_iter().map(|controller| controller.hostnqn).collect()),
            // SPDK has no distinct error code for a missing subsystem.
            Err(error) => self.find_subsystem(nqn).await?.map_or_else(|| Ok(BTreeSet::new()), |_| Err(error)),
        }
    }

    /// Returns whether the NBD export of a socket has a connection.
    pub(crate) async fn has_nbd_client(&self, socket: &str) -> Result<bool, RpcError> {
        let exports = self.request(method::addax_nbd_get_exports, &()).await?;
        Ok(exports.iter().any(|status| status.export.address == socket && status.connections > 0))
    }

    /// Returns the path of the ublk device that exposes a device.
    pub(crate) async fn ublk_device(&self, device: &str) -> Result<Option<String>, RpcError> {
        let disks = self.request(method::ublk_get_disks, &AllDisks {}).await?;
        Ok(disks.into_iter().find(|disk| disk.bdev_name.as_deref() == Some(device)).map(|disk| disk.ublk_device))
    }

    /// Exports a device as the only NBD export of a socket, unless the export exists.
    pub(crate) async fn ensure_nbd_export(&self, socket: &str, device: &str) -> Result<(), RpcError> {
        let exports = self.request(method::addax_nbd_get_exports, &()).await?;
        if exports.iter().any(|status| status.export.address == socket) {
            return Ok(());
        }
        let export = NbdExport { address: socket.to_owned(), bdev_name: device.to_owned(), ..NbdExport::default() };
        self.request(method::addax_nbd_add_export, &export).await
    }

    /// Removes an NBD export and closes its connections.
    pub(crate) async fn addax_nbd_remove_export(&self, socket: &str) -> Result<(), RpcError> {
        self.remove_named_nbd_export(socket, "").await
    }

    /// Adds an NBD export that accepts one connection, and that the data plane removes when the connection ends.
    pub(crate) async fn add_temporary_nbd_export(
        &self,
        socket: &str,
        name: &str,
        device: &str,
        read_only: bool,
    ) -> Result<(), RpcError> {
        let export = NbdExport {
            address: socket.to_owned(),
            name: name.to_owned(),
            bdev_name: device.to_owned(),
            read_only,
            temporary: true,
            ..NbdExport::default()
        };
        self.request(method::addax_nbd_add_export, &export).await
    }

    /// Removes a named NBD export, and waits for its I/O to complete.
    pub(crate) async fn remove_named_nbd_export(&self, socket: &str, name: &str) -> Result<(), RpcError> {
        let params = NbdExportName { address: socket.to_owned(), name: name.to_owned() };
        ignore_not_found(self.request_within(method::addax_nbd_remove_export, &params, SETTLE_DEADLINE).await)
    }

    /// Exposes a device through ublk, reusing a kernel device that is waiting for it. Returns the device path.
    pub(crate) async fn addax_ublk_attach_disk(&self, device: &str) -> Result<String, RpcError> {
        let params = UblkAttach { bdev_name: device.to_owned(), ..UblkAttach::default() };
        let disk = self.request_within(method::addax_ublk_attach_disk, &params, SETTLE_DEADLINE).await?;
        Ok(disk.ublk_device)
    }

    /// Removes the ublk device of the bdev with that UUID.
    pub(crate) async fn addax_ublk_detach_disk(&self, device: Uuid) -> Result<(), RpcError> {
        let params = UblkDetach { uuid: device };
        self.request_within(method::addax_ublk_detach_disk.without_result(), &params, SETTLE_DEADLINE).await
    }

    /// Deletes a placeholder, if it exists.
    pub(crate) async fn addax_placeholder_delete(&self, name: &str) -> Result<(), RpcError> {
        ignore_not_found(self.request(method::addax_placeholder_delete, &Name::new(name)).await)
    }

    /// Replaces the placeholder behind a subsystem's first namespace with another bdev. Hosts keep the namespace.
    pub(crate) async fn replace_placeholder(&self, nqn: &str, bdev: &str) -> Result<(), RpcError> {
        let params = ReplacePlaceholder { nqn: nqn.to_owned(), nsid: 1, bdev_name: bdev.to_owned(), reservations: () };
        self.request(method::addax_nvmf_replace_placeholder, &params).await
    }

    /// Opens a listener that is inaccessible from the start.
    pub(crate) async fn add_inaccessible_listener(&self, nqn: &str, listener: &Listener) -> Result<(), RpcError> {
        let ana_state = Some(AnaState::Inaccessible);
        let params = SetListener { nqn: nqn.to_owned(), listen_address: listener.clone(), ana_state };
        self.request(method::nvmf_subsystem_add_listener, &params).await
    }
}
