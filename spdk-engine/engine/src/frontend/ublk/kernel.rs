//! The lifecycle of kernel ublk devices: find, add, start, recover and remove. Errors name the device and the step.

use std::io;
use std::path::Path;

use engine_app::rpc::RpcError;
use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use uuid::Uuid;

use super::abi::{self, Info, Params};
use super::sys::Control;
use crate::frontend::refusal;

/// Has an entry `ublkcN` for each device.
const DEVICES: &str = "/sys/class/ublk-char";
const COMMAND_NS: Nanos = 45 * NANOS_PER_S;
/// Time allowed for the kernel to notice that a server has exited, and the poll interval.
const NOTICE_NS: Nanos = 10 * NANOS_PER_S;
const POLL_NS: Nanos = 10 * NANOS_PER_MS;
/// Time to wait for the ID of a removed device to be released, which happens when its last user closes it.
const RELEASE_NS: Nanos = 2 * NANOS_PER_S;
/// A request never fails because of this timeout. It is short because Linux 6.12 does not notice the crash of a server
/// that held all tags of a queue until the timeout expires.
const IO_TIMEOUT_MS: &str = "1000";

/// A handle to the ublk driver.
pub struct Kernel {
    core: Core,
    control: Control,
}

/// The RPC error for a failed step.
pub fn failed(id: u32, step: &str, error: &io::Error) -> RpcError {
    let device = if id == abi::ANY_ID { "a new ublk device".to_owned() } else { format!("ublk device {id}") };
    refusal(error.raw_os_error().unwrap_or(libc::EIO), format!("{device}: {step}: {error}"))
}

impl Kernel {
    /// Opens the driver. If ublk is unavailable, fails with `EOPNOTSUPP` and lists the requirements.
    pub async fn open(core: &Core) -> Result<Self, RpcError> {
        let lacks = |what: String| {
            let needs =
                "it needs Linux 6.5 or later with the module ublk_drv loaded, CAP_SYS_ADMIN and the host's /dev";
            refusal(libc::EOPNOTSUPP, format!("ublk cannot be used here ({what}): {needs}"))
        };
        let control = Control::open(core).map_err(|error| lacks(format!("/dev/ublk-control: {error}")))?;
        let features = control.command((abi::GET_FEATURES, abi::ANY_ID, 0), 0_u64, COMMAND_NS).await;
        let features = features.map_err(|error| lacks(format!("cannot query the driver's features: {error}")))?;
        if features & abi::FEATURES_NEEDED != abi::FEATURES_NEEDED {
            return Err(lacks(format!("the driver has the features {features:#x}")));
        }
        Ok(Self { core: core.clone(), control })
    }

    async fn send_command(&self, op: u32, id: u32, data: u64) -> io::Result<()> {
        self.control.command((op, id, data), (), COMMAND_NS).await
    }

    async fn info(&self, id: u32) -> io::Result<Info> {
        self.control.command((abi::GET_INFO, id, 0), Info::default(), COMMAND_NS).await
    }

    /// Finds the device that has the marker of a UUID.
    pub async fn find(&self, uuid: Uuid) -> Result<Option<Info>, RpcError> {
        let listed = std::fs::read_dir(DEVICES).map_err(|error| refusal(libc::EIO, format!("{DEVICES}: {error}")))?;
        let number = |name: std::ffi::OsString| name.to_str()?.strip_prefix("ublkc")?.parse().ok();
        for id in listed.flatten().filter_map(|entry| number(entry.file_name())).collect::<Vec<u32>>() {
            match self.info(id).await {
                Ok(info) if info.mark == abi::mark(uuid) => return Ok(Some(info)),
                Ok(_) => {}
                // The device was removed in the meantime, or belongs to an unprivileged user and needs a different
                // query.
                Err(error) if matches!(error.raw_os_error(), Some(libc::ENODEV | libc::EINVAL | libc::EPERM)) => {}
                Err(error) => return Err(failed(id, "querying it", &error)),
            }
        }
        Ok(None)
    }

    /// Creates a device without starting it. It may have fewer queues than requested.
    pub async fn add(&self, wanted: Info, params: Params) -> Result<Info, RpcError> {
        let added = self.control.command((abi::ADD, wanted.id, 0), wanted, COMMAND_NS).await;
        let info = added.map_err(|error| failed(wanted.id, "adding it", &error))?;
        if let Err(error) = self.control.command((abi::SET_PARAMS, info.id, 0), params, COMMAND_NS).await {
            self.delete(info.id).await?;
            return Err(failed(info.id, "setting its parameters", &error));
        }
        Ok(info)
    }

    /// Reads the parameters that a device was started with. `like` supplies the structure size.
    pub async fn params(&self, id: u32, like: Params) -> Result<Params, RpcError> {
        let got = self.control.command((abi::GET_PARAMS, id, 0), like, COMMAND_NS).await;
        got.map_err(|error| failed(id, "reading its parameters", &error))
    }

    /// Exposes the block device once its queues are served. The kernel reads the partition table before it responds.
    pub async fn start(&self, id: u32) -> Result<(), RpcError> {
        self.send_command(abi::START, id, std::process::id().into())
            .await
            .map_err(|error| failed(id, "starting it", &error))?;
        if let Err(error) = std::fs::write(format!("/sys/block/ublkb{id}/queue/io_timeout"), IO_TIMEOUT_MS) {
            tracing::warn!(id, %error, "cannot set the timeout of a ublk device; a recovery may take half a minute");
        }
        Ok(())
    }

    /// Retries a step while the previous server may still be exiting.
    async fn retry_while_busy(&self, id: u32, step: impl AsyncFn() -> io::Result<()>) -> Result<(), RpcError> {
        let end = self.core.now() + NOTICE_NS;
        loop {
            match step().await {
                Err(error) if error.raw_os_error() != Some(libc::EBUSY) => {
                    return Err(failed(id, "taking it over", &error));
                }
                Err(_) if self.core.now() < end => self.core.sleep(POLL_NS).await,
                Err(_) => {
                    let pid = self.info(id).await.map_or(-1, |info| info.pid);
                    return Err(refusal(libc::EBUSY, format!("ublk device {id} is served by process {pid}")));
                }
                Ok(()) => return Ok(()),
            }
        }
    }

    /// Prepares a device whose server has exited for a new server.
    pub async fn begin_recovery(&self, id: u32) -> Result<(), RpcError> {
        let begin = async || match self.send_command(abi::START_RECOVERY, id, 0).await {
            // A server that crashed during recovery has already done this step.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(()),
            other => other,
        };
        self.retry_while_busy(id, begin).await
    }

    /// Resumes the device's requests once the queues are served.
    pub async fn end_recovery(&self, id: u32) -> Result<(), RpcError> {
        let ended = self.send_command(abi::END_RECOVERY, id, std::process::id().into()).await;
        ended.map_err(|error| failed(id, "ending its recovery", &error))
    }

    /// Resizes a device that has [`abi::CAN_RESIZE`].
    pub async fn resize(&self, id: u32, sectors: u64) -> Result<(), RpcError> {
        self.send_command(abi::UPDATE_SIZE, id, sectors).await.map_err(|error| failed(id, "changing its size", &error))
    }

    /// Removes the block device. Its pending requests fail.
    pub async fn stop(&self, id: u32) -> Result<(), RpcError> {
        self.send_command(abi::STOP, id, 0).await.map_err(|error| failed(id, "stopping it", &error))
    }

    /// Removes a device that is not started.
    pub async fn delete(&self, id: u32) -> Result<(), RpcError> {
        match self.control.command((abi::DELETE, id, 0), (), RELEASE_NS).await {
            Err(error) if Path::new(DEVICES).join(format!("ublkc{id}")).exists() => {
                Err(failed(id, "removing it", &error))
            }
            _ => Ok(()),
        }
    }

    /// Removes a device that no running process serves.
    pub async fn remove_orphan(&self, id: u32) -> Result<(), RpcError> {
        // Only one process can have the character device open, so a successful open shows that the server is gone.
        self.retry_while_busy(id, async || std::fs::File::open(format!("/dev/ublkc{id}")).map(drop)).await?;
        self.stop(id).await?;
        self.delete(id).await
    }
}
