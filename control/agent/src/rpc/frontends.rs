//! Typed RPC methods for QoS limits, reservations and node-local frontends. All are idempotent and fail with
//! [`RpcError`].

use std::collections::BTreeSet;
use std::time::Duration;

use addax_api::access::Reservations;
use addax_proto::engine_v1 as pb;
use serde::Deserialize;
use serde_json::{Value, json};
use uuid::Uuid;

use super::lvol::ignore_not_found;
use super::{CALL_DEADLINE, Client, RpcError};

/// Deadline of a call that waits for I/O to drain, or for the kernel to detect that a process has exited.
const SETTLE_DEADLINE: Duration = Duration::from_secs(60);

impl Client {
    /// Sets the QoS limits that upstream SPDK supports.
    pub(crate) async fn bdev_set_qos_limit(&self, device: &str, limits: &pb::Limits) -> Result<(), RpcError> {
        let params = json!({"name": device, "rw_ios_per_sec": limits.iops, "rw_mbytes_per_sec": limits.mib_per_second,
            "r_mbytes_per_sec": limits.read_mib_per_second, "w_mbytes_per_sec": limits.write_mib_per_second});
        self.call("bdev_set_qos_limit", params, CALL_DEADLINE).await.map(drop)
    }

    /// Sets all limits of a device.
    pub(crate) async fn addax_set_qos(&self, device: &str, limits: &pb::Limits) -> Result<(), RpcError> {
        let limits = json!({
            "rw_ios_per_sec": limits.iops, "r_ios_per_sec": limits.read_iops, "w_ios_per_sec": limits.write_iops,
            "rw_mbytes_per_sec": limits.mib_per_second, "r_mbytes_per_sec": limits.read_mib_per_second,
            "w_mbytes_per_sec": limits.write_mib_per_second, "burst_ms": u64::from(limits.burst_seconds) * 1000,
        });
        self.call("addax_set_qos", json!({"name": device, "limits": limits}), CALL_DEADLINE).await.map(drop)
    }

    /// Returns the reservation change of a subsystem's first namespace that is waiting to be persisted.
    pub(crate) async fn proposed_reservations(&self, nqn: &str) -> Result<Option<Reservations>, RpcError> {
        #[derive(Deserialize)]
        struct Answer {
            proposed: Option<Reservations>,
        }
        match self.call_as("addax_nvmf_get_reservations", json!({"nqn": nqn, "nsid": 1}), CALL_DEADLINE).await {
            Ok(Answer { proposed }) => Ok(proposed),
            Err(error) => ignore_not_found(Err(error)).map(|()| None),
        }
    }

    /// Confirms that a reservation change has been persisted.
    pub(crate) async fn addax_nvmf_confirm_reservations(&self, nqn: &str, kept: &Reservations) -> Result<(), RpcError> {
        let params = json!({"nqn": nqn, "nsid": 1, "kept": kept});
        self.call("addax_nvmf_confirm_reservations", params, SETTLE_DEADLINE).await.map(drop)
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
        let exports: Vec<Value> = self.call_as("addax_nbd_get_exports", Value::Null, CALL_DEADLINE).await?;
        Ok(exports.iter().any(|export| export["address"] == socket && export["connections"].as_u64() > Some(0)))
    }

    /// Returns whether the vhost-user controller of a socket has a session.
    pub(crate) async fn has_vhost_client(&self, socket: &str) -> Result<bool, RpcError> {
        let controllers: Vec<Value> = self.call_as("vhost_get_controllers", json!({}), CALL_DEADLINE).await?;
        Ok(controllers.iter().any(|controller| controller["ctrlr"] == socket && !controller["sessions"][0].is_null()))
    }

    /// Returns the path of the ublk device that exposes a device.
    pub(crate) async fn ublk_device(&self, device: &str) -> Result<Option<String>, RpcError> {
        let disks: Vec<Value> = self.call_as("ublk_get_disks", json!({}), CALL_DEADLINE).await?;
        let disk = disks.iter().find(|disk| disk["bdev_name"] == device);
        Ok(disk.and_then(|disk| disk["ublk_device"].as_str()).map(str::to_owned))
    }

    /// Exports a device as the only NBD export of a socket, unless the export exists.
    pub(crate) async fn ensure_nbd_export(&self, socket: &str, device: &str) -> Result<(), RpcError> {
        let exports: Vec<Value> = self.call_as("addax_nbd_get_exports", Value::Null, CALL_DEADLINE).await?;
        if exports.iter().any(|export| export["address"] == socket) {
            return Ok(());
        }
        self.call("addax_nbd_add_export", json!({"address": socket, "bdev_name": device}), CALL_DEADLINE)
            .await
            .map(drop)
    }

    /// Removes an NBD export and closes its connections.
    pub(crate) async fn addax_nbd_remove_export(&self, socket: &str) -> Result<(), RpcError> {
        ignore_not_found(self.call("addax_nbd_remove_export", json!({"address": socket}), SETTLE_DEADLINE).await)
    }

    /// Adds an NBD export that accepts one connection, and that the data plane removes when the connection ends.
    pub(crate) async fn add_temporary_nbd_export(
        &self,
        socket: &str,
        name: &str,
        device: &str,
        read_only: bool,
    ) -> Result<(), RpcError> {
        let params =
            json!({"address": socket, "name": name, "bdev_name": device, "read_only": read_only, "temporary": true});
        self.call("addax_nbd_add_export", params, CALL_DEADLINE).await.map(drop)
    }

    /// Removes a named NBD export, and waits for its I/O to complete.
    pub(crate) async fn remove_named_nbd_export(&self, socket: &str, name: &str) -> Result<(), RpcError> {
        let params = json!({"address": socket, "name": name});
        ignore_not_found(self.call("addax_nbd_remove_export", params, SETTLE_DEADLINE).await)
    }

    /// Exposes a device through ublk, reusing a kernel device that is waiting for it. Returns the device path.
    pub(crate) async fn addax_ublk_attach_disk(&self, device: &str) -> Result<String, RpcError> {
        #[derive(Deserialize)]
        struct Disk {
            ublk_device: String,
        }
        let disk: Disk = self.call_as("addax_ublk_attach_disk", json!({"bdev_name": device}), SETTLE_DEADLINE).await?;
        Ok(disk.ublk_device)
    }

    /// Removes the ublk device of the bdev with that UUID.
    pub(crate) async fn addax_ublk_detach_disk(&self, device: Uuid) -> Result<(), RpcError> {
        self.call("addax_ublk_detach_disk", json!({"uuid": device}), SETTLE_DEADLINE).await.map(drop)
    }

    /// Starts or resumes serving a device on a vhost-user socket.
    pub(crate) async fn addax_vhost_attach_controller(&self, socket: &str, device: &str) -> Result<(), RpcError> {
        self.call("addax_vhost_attach_controller", json!({"ctrlr": socket, "dev_name": device}), SETTLE_DEADLINE)
            .await
            .map(drop)
    }

    /// Closes the vhost-user connection and removes the socket.
    pub(crate) async fn addax_vhost_detach_controller(&self, socket: &str) -> Result<(), RpcError> {
        self.call("addax_vhost_detach_controller", json!({"ctrlr": socket}), SETTLE_DEADLINE).await.map(drop)
    }
}
