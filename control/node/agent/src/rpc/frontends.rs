//! Typed RPC methods for QoS limits and node-local frontends. All are idempotent and fail with [`RpcError`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use addax_proto::engine_v1 as pb;
use engine_rpc::bdev::{Limits, SetQos};
use engine_rpc::frontend::{NbdExport, NbdExportName, NbdExportStatus, UblkAttach, UblkDetach, UblkDisk};
use engine_rpc::nvme::{OutdatedDevice, SetOutdatedHosts};
use serde_json::{Value, json};
use uuid::Uuid;

use super::lvol::ignore_not_found;
use super::{CALL_DEADLINE, Client, RpcError};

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
        self.call("addax_set_qos", json!(SetQos { name: device.to_owned(), limits }), CALL_DEADLINE).await.map(drop)
    }

    /// Sets the hosts that may not reconnect an old device, and returns their states. A data plane of version 0.1 has no
    /// such method, and yields `None`.
    pub(crate) async fn addax_nvmf_set_outdated_hosts(
        &self,
        params: &SetOutdatedHosts,
    ) -> Result<Option<BTreeMap<String, OutdatedDevice>>, RpcError> {
        match self.call_as("addax_nvmf_set_outdated_hosts", json!(params), CALL_DEADLINE).await {
            Err(error) if error.code() == Some(super::code::METHOD_NOT_FOUND) => Ok(None),
            result => result.map(Some),
        }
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
        let exports: Vec<NbdExportStatus> = self.call_as("addax_nbd_get_exports", Value::Null, CALL_DEADLINE).await?;
        Ok(exports.iter().any(|status| status.export.address == socket && status.connections > 0))
    }

    /// Returns the path of the ublk device that exposes a device.
    pub(crate) async fn ublk_device(&self, device: &str) -> Result<Option<String>, RpcError> {
        let disks: Vec<UblkDisk> = self.call_as("ublk_get_disks", json!({}), CALL_DEADLINE).await?;
        Ok(disks.into_iter().find(|disk| disk.bdev_name.as_deref() == Some(device)).map(|disk| disk.ublk_device))
    }

    /// Exports a device as the only NBD export of a socket, unless the export exists.
    pub(crate) async fn ensure_nbd_export(&self, socket: &str, device: &str) -> Result<(), RpcError> {
        let exports: Vec<NbdExportStatus> = self.call_as("addax_nbd_get_exports", Value::Null, CALL_DEADLINE).await?;
        if exports.iter().any(|status| status.export.address == socket) {
            return Ok(());
        }
        let export = NbdExport { address: socket.to_owned(), bdev_name: device.to_owned(), ..NbdExport::default() };
        self.call("addax_nbd_add_export", json!(export), CALL_DEADLINE).await.map(drop)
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
        self.call("addax_nbd_add_export", json!(export), CALL_DEADLINE).await.map(drop)
    }

    /// Removes a named NBD export, and waits for its I/O to complete.
    pub(crate) async fn remove_named_nbd_export(&self, socket: &str, name: &str) -> Result<(), RpcError> {
        let params = json!(NbdExportName { address: socket.to_owned(), name: name.to_owned() });
        ignore_not_found(self.call("addax_nbd_remove_export", params, SETTLE_DEADLINE).await)
    }

    /// Exposes a device through ublk, reusing a kernel device that is waiting for it. Returns the device path.
    pub(crate) async fn addax_ublk_attach_disk(&self, device: &str) -> Result<String, RpcError> {
        let params = json!(UblkAttach { bdev_name: device.to_owned(), ..UblkAttach::default() });
        let disk: UblkDisk = self.call_as("addax_ublk_attach_disk", params, SETTLE_DEADLINE).await?;
        Ok(disk.ublk_device)
    }

    /// Removes the ublk device of the bdev with that UUID.
    pub(crate) async fn addax_ublk_detach_disk(&self, device: Uuid) -> Result<(), RpcError> {
        self.call("addax_ublk_detach_disk", json!(UblkDetach { uuid: device }), SETTLE_DEADLINE).await.map(drop)
    }
}
