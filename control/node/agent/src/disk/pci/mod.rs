//! PCIe NVMe drives, which SPDK's driver in `addax-spdk` operates from user space.
//!
//! ```text
//! any state ─ inspect ─▶ kernel driver ─ open ─▶ vfio-pci ─▶ SPDK's bdev ─▶ the disk's base bdev
//!                              ▲──────────────────────── close ────────────────────────┘
//! ```
//! *Invariants.*
//! - Every opening starts at the kernel's driver, where the drive passes the checks of any other block device. The
//!   same path therefore serves a new drive, a reboot, a restarted data plane and a reinserted drive.
//! - SPDK attaches only the drives that the agent names. Its hotplug option stays off, because that option attaches
//!   every drive that is bound to `vfio-pci`. SPDK detects the removal of an attached drive regardless.
//!
//! *Failures.* A drive that cannot be opened is returned to the kernel. When a drive is removed, its base bdev and its
//! lvstore disappear from the data plane, and the disk's owner task retries until a drive is at the address again.

mod binding;
pub(super) mod smart;

use std::path::PathBuf;
use std::time::Duration;

use addax_api::reason::DiskReason;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE;
use engine_rpc::bdev::Import;
use engine_rpc::request::Name;
use engine_rpc::spdk::{AttachPci, SendCommand};
use engine_rpc::{Capability, method};

use super::attach::Refusal;
use super::{NotReady, probe};
use crate::error::blocking;
use crate::rpc::{Client, RpcError, ignore_not_found};
use crate::state::BLOCK_SIZE;
use crate::supervise::Plane;
use binding::Slot;
use smart::DriveInfo;

/// Deadline of an operation that resets or shuts down the drive.
const RESET_DEADLINE: Duration = Duration::from_secs(40);
/// Deadline of an admin command.
const ADMIN_DEADLINE: Duration = Duration::from_secs(5);

/// The drive of one disk, on one data plane.
pub(super) struct Drive<'a> {
    pub(super) plane: &'a Plane,
    pub(super) address: &'a str,
    /// Name of the controller in SPDK.
    pub(super) controller: String,
    /// Name of the disk's base bdev.
    pub(super) bdev: String,
}

impl Drive<'_> {
    /// Binds the drive to the kernel's driver, and returns its block device.
    pub(super) async fn inspect(&self) -> Result<PathBuf, Refusal> {
        self.plane.require(Capability::Pci).map_err(|error| NotReady::lasting(DiskReason::DriverUnavailable, error))?;
        self.detach().await?;
        on_slot(self.address, |slot| {
            slot.require_suitable()?;
            slot.bind_kernel()?;
            Ok(slot.block_device()?)
        })
        .await
    }

    /// Takes the drive from the kernel, where it is the block device `device`, and creates the base bdev.
    pub(super) async fn open(&self, device: PathBuf) -> Result<(), Refusal> {
        let opened = self.attach(device).await;
        if opened.is_err() {
            self.close().await?;
        }
        opened
    }

    async fn attach(&self, device: PathBuf) -> Result<(), Refusal> {
        let inspected = on_slot(self.address, move |slot| {
            let claim = probe::open(&device, true)?;
            let serial = probe::identity(&device, true)?;
            if probe::block_size(&device)? != BLOCK_SIZE {
                let problem = format!("holds an lvstore with blocks under {BLOCK_SIZE} bytes; import it with --block");
                return Err(slot.error(DiskReason::UnsupportedBlockSize, problem).into());
            }
            slot.bind_vfio(claim)?;
            Ok(serial)
        });
        let serial = inspected.await?;
        let failed = |error: RpcError| match error.code() {
            None => Refusal::from(error),
            Some(_) => {
                let problem = format!("cannot be opened by SPDK: {error}; check the data plane's log");
                Slot::new(self.address).error(DiskReason::DriverUnavailable, problem).into()
            }
        };
        let params = AttachPci { name: self.controller.clone(), trtype: "pcie", traddr: self.address.to_owned() };
        let attach = method::bdev_nvme_attach_controller.with_params();
        let attached = self.spdk()?.request_within(attach, &params, RESET_DEADLINE).await;
        let bdevs = attached.map_err(failed)?;
        let found = self.info().await.map_err(failed)?.serial;
        let ([bdev], true) = (&bdevs[..], found == serial) else {
            let text = format!("expected drive {serial} with one namespace, but found {found} with {}", bdevs.len());
            return Err(NotReady::lasting(DiskReason::DriverUnavailable, text).into());
        };
        let params = Import { name: self.bdev.clone(), spdk_name: bdev.clone() };
        self.plane
            .client
            .request_long(method::addax_spdk_import_bdev, &params, None, RESET_DEADLINE)
            .await
            .map_err(failed)
    }

    /// Closes the drive and returns it to the kernel.
    pub(super) async fn close(&self) -> Result<(), RpcError> {
        self.detach().await?;
        release(self.address).await;
        Ok(())
    }

    async fn detach(&self) -> Result<(), RpcError> {
        let Ok(spdk) = self.spdk() else { return Ok(()) };
        // SPDK logs an error for an unknown controller, which would repeat with every retry of a missing drive.
        let is_attached = spdk.nvme_controller_names().await?.contains(&self.controller);
        if !is_attached && self.plane.client.find_bdev(&self.bdev).await?.is_none() {
            return Ok(());
        }
        for (client, method, name) in [
            (&self.plane.client, method::addax_spdk_release_bdev, &self.bdev),
            (spdk, method::bdev_nvme_detach_controller, &self.controller),
        ] {
            ignore_not_found(client.request_long(method, &Name::new(name), Some(&self.bdev), RESET_DEADLINE).await)?;
        }
        Ok(())
    }

    /// Returns whether the open drive has a volatile cache, and an ID that changes when the drive loses power within
    /// one boot of the machine. Returns `None` if the drive does not respond.
    pub(super) async fn cache(&self) -> Option<(bool, String)> {
        // Read the insertion first. The response then proves that it belongs to the drive that is open.
        let insertion = Slot::new(self.address).insertion()?;
        let info = self.info().await.ok()?;
        Some((info.volatile, format!("{insertion:x}.{:x}", info.power_cycles)))
    }

    /// Queries the open drive. It uses admin commands, because no method of SPDK reports the volatile write cache.
    pub(super) async fn info(&self) -> Result<DriveInfo, RpcError> {
        const IDENTIFY: u32 = 0x06;
        const CONTROLLER: u32 = 0x01;
        const GET_LOG_PAGE: u32 = 0x02;
        // The log's identifier, and its zero-based length in dwords.
        const SMART_LOG: u32 = 0x02 | (127 << 16);
        let identify = self.admin(IDENTIFY, 0, CONTROLLER).await?;
        Ok(DriveInfo::parse(&identify, &self.admin(GET_LOG_PAGE, u32::MAX, SMART_LOG).await?))
    }

    /// Sends an admin command that reads `N` bytes.
    async fn admin<const N: usize>(&self, opcode: u32, nsid: u32, cdw10: u32) -> Result<[u8; N], RpcError> {
        let mut command = [0; 16];
        command[0] = opcode;
        command[1] = nsid;
        command[10] = cdw10;
        let params = SendCommand {
            name: self.controller.clone(),
            cmd_type: "admin",
            data_direction: "c2h",
            data_len: N,
            cmdbuf: URL_SAFE.encode(command.map(u32::to_le_bytes).as_flattened()),
        };
        let response = self.spdk()?.request_within(method::bdev_nvme_send_cmd, &params, ADMIN_DEADLINE).await?;
        let bytes = |field: &str| URL_SAFE.decode(response[field].as_str()?).ok();
        // A completion ends with the phase tag, the status code and its type.
        let status = bytes("cpl").and_then(|entry| Some((u16::from_le_bytes(*entry.last_chunk()?) >> 1) & 0x7ff));
        let data = bytes("data").filter(|_| status == Some(0)).and_then(|data| data.try_into().ok());
        data.ok_or_else(|| RpcError::Answer {
            method: method::bdev_nvme_send_cmd.name.to_owned(),
            reason: format!("admin command {opcode:#x} returned no data (status {:#x})", status.unwrap_or_default()),
        })
    }

    fn spdk(&self) -> Result<&Client, RpcError> {
        let absent = || RpcError::Disconnected { method: "bdev_nvme_attach_controller".to_owned() };
        self.plane.spdk.as_ref().map(|spdk| &spdk.client).ok_or_else(absent)
    }
}

/// Returns a drive that the data plane does not have open to the kernel. A failure is only logged, so that the disk of
/// a broken drive, or of one that another process uses, can still be removed.
pub(super) async fn release(address: &str) {
    if let Err(refusal) = on_slot(address, |slot| Ok(slot.release()?)).await {
        tracing::warn!(address, message = %refusal.away.message, "cannot return the drive to the kernel's driver");
    }
}

async fn on_slot<T: Send + 'static>(
    address: &str,
    work: impl FnOnce(Slot) -> Result<T, Refusal> + Send + 'static,
) -> Result<T, Refusal> {
    let slot = Slot::new(address);
    let late = |_| Slot::new(address).error(DiskReason::DeviceFailed, "blocks its driver; check the kernel log");
    tokio::time::timeout(RESET_DEADLINE, blocking(move || work(slot))).await.map_err(late)??
}
