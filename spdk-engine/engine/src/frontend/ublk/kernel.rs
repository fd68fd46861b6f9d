//! The life of the kernel's devices, step by step: find, add, start, recover, remove. Errors name the device and the step.

use std::io;
use std::path::Path;

use uuid::Uuid;

use super::abi::{self, Info, Params};
use super::sys::Control;
use crate::frontend::refusal;
use crate::reactor::Core;
use crate::reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use crate::rpc::RpcError;

/// Has an entry `ublkcN` for each device.
const DEVICES: &str = "/sys/class/ublk-char";
const COMMAND_NS: Nanos = 45 * NANOS_PER_S;
/// How long the kernel is given to notice that a server has ended, and how often it is asked.
const NOTICE_NS: Nanos = 10 * NANOS_PER_S;
const ASK_NS: Nanos = 10 * NANOS_PER_MS;
/// How long the number of a removed device is waited for, which is free when its last user has closed it.
const RELEASE_NS: Nanos = 2 * NANOS_PER_S;
/// A request never fails by its timeout. But it is only then that Linux 6.12 notices the death of a server which had all tags of a queue.
const IO_TIMEOUT_MS: &str = "1000";

/// The driver.
pub struct Kernel {
    core: Core,
    control: Control,
}

/// The refusal for a step that has failed.
pub fn failed(id: u32, step: &str, error: &io::Error) -> RpcError {
    let device = if id == abi::ANY_ID { "a new ublk device".to_owned() } else { format!("ublk device {id}") };
    refusal(error.raw_os_error().unwrap_or(libc::EIO), format!("{device}: {step}: {error}"))
}

impl Kernel {
    /// Fails with `EOPNOTSUPP` and advice where ublk cannot be used.
    pub async fn open(core: &Core) -> Result<Self, RpcError> {
        let lacks = |what: String| {
            let needs =
                "it needs Linux 6.5 or later with the module ublk_drv loaded, CAP_SYS_ADMIN and the host's /dev";
            refusal(libc::EOPNOTSUPP, format!("ublk cannot be used here ({what}): {needs}"))
        };
        let control = Control::open(core).map_err(|error| lacks(format!("/dev/ublk-control: {error}")))?;
        let features = control.command((abi::GET_FEATURES, abi::ANY_ID, 0), 0_u64, COMMAND_NS).await;
        let features = features.map_err(|error| lacks(format!("the driver tells no features: {error}")))?;
        if features & abi::FEATURES_NEEDED != abi::FEATURES_NEEDED {
            return Err(lacks(format!("the driver has the features {features:#x}")));
        }
        Ok(Self { core: core.clone(), control })
    }

    async fn tell(&self, op: u32, id: u32, data: u64) -> io::Result<()> {
        self.control.command((op, id, data), (), COMMAND_NS).await
    }

    async fn info(&self, id: u32) -> io::Result<Info> {
        self.control.command((abi::GET_INFO, id, 0), Info::default(), COMMAND_NS).await
    }

    /// The device with the mark of a UUID.
    pub async fn find(&self, uuid: Uuid) -> Result<Option<Info>, RpcError> {
        let listed = std::fs::read_dir(DEVICES).map_err(|error| refusal(libc::EIO, format!("{DEVICES}: {error}")))?;
        let number = |name: std::ffi::OsString| name.to_str()?.strip_prefix("ublkc")?.parse().ok();
        for id in listed.flatten().filter_map(|entry| number(entry.file_name())).collect::<Vec<u32>>() {
            match self.info(id).await {
                Ok(info) if info.mark == abi::mark(uuid) => return Ok(Some(info)),
                Ok(_) => {}
                // Gone meanwhile, or an unprivileged user's, which wants to be asked in another way.
                Err(error) if matches!(error.raw_os_error(), Some(libc::ENODEV | libc::EINVAL | libc::EPERM)) => {}
                Err(error) => return Err(failed(id, "asking for it", &error)),
            }
        }
        Ok(None)
    }

    /// Makes a device that is not started yet. It may have fewer queues than were asked for.
    pub async fn add(&self, wanted: Info, params: Params) -> Result<Info, RpcError> {
        let added = self.control.command((abi::ADD, wanted.id, 0), wanted, COMMAND_NS).await;
        let info = added.map_err(|error| failed(wanted.id, "adding it", &error))?;
        if let Err(error) = self.control.command((abi::SET_PARAMS, info.id, 0), params, COMMAND_NS).await {
            self.delete(info.id).await?;
            return Err(failed(info.id, "setting its parameters", &error));
        }
        Ok(info)
    }

    /// What a device was started with; `like` has the size of what is wanted.
    pub async fn params(&self, id: u32, like: Params) -> Result<Params, RpcError> {
        let got = self.control.command((abi::GET_PARAMS, id, 0), like, COMMAND_NS).await;
        got.map_err(|error| failed(id, "reading its parameters", &error))
    }

    /// Shows the block device, once its queues are served. The kernel reads its partition table before it answers.
    pub async fn start(&self, id: u32) -> Result<(), RpcError> {
        self.tell(abi::START, id, std::process::id().into())
            .await
            .map_err(|error| failed(id, "starting it", &error))?;
        if let Err(error) = std::fs::write(format!("/sys/block/ublkb{id}/queue/io_timeout"), IO_TIMEOUT_MS) {
            tracing::warn!(id, %error, "cannot set the timeout of a ublk device; a recovery may take half a minute");
        }
        Ok(())
    }

    /// Repeats a step for as long as a server may be dying.
    async fn when_left(&self, id: u32, step: impl AsyncFn() -> io::Result<()>) -> Result<(), RpcError> {
        let end = self.core.now() + NOTICE_NS;
        loop {
            match step().await {
                Err(error) if error.raw_os_error() != Some(libc::EBUSY) => {
                    return Err(failed(id, "taking it over", &error));
                }
                Err(_) if self.core.now() < end => self.core.sleep(ASK_NS).await,
                Err(_) => {
                    let pid = self.info(id).await.map_or(-1, |info| info.pid);
                    return Err(refusal(libc::EBUSY, format!("ublk device {id} is served by process {pid}")));
                }
                Ok(()) => return Ok(()),
            }
        }
    }

    /// Makes a device whose server has ended ready for another.
    pub async fn begin_recovery(&self, id: u32) -> Result<(), RpcError> {
        let begin = async || match self.tell(abi::START_RECOVERY, id, 0).await {
            // A server that died in its recovery has done this step.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(()),
            other => other,
        };
        self.when_left(id, begin).await
    }

    /// Lets the requests go on, once the queues are served.
    pub async fn end_recovery(&self, id: u32) -> Result<(), RpcError> {
        let ended = self.tell(abi::END_RECOVERY, id, std::process::id().into()).await;
        ended.map_err(|error| failed(id, "ending its recovery", &error))
    }

    /// For a device with [`abi::CAN_RESIZE`].
    pub async fn resize(&self, id: u32, sectors: u64) -> Result<(), RpcError> {
        self.tell(abi::UPDATE_SIZE, id, sectors).await.map_err(|error| failed(id, "changing its size", &error))
    }

    /// Takes the block device away; what waits there fails.
    pub async fn stop(&self, id: u32) -> Result<(), RpcError> {
        self.tell(abi::STOP, id, 0).await.map_err(|error| failed(id, "stopping it", &error))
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

    /// Removes a device that no living process serves.
    pub async fn remove_left(&self, id: u32) -> Result<(), RpcError> {
        // Only one can have it open.
        self.when_left(id, async || std::fs::File::open(format!("/dev/ublkc{id}")).map(drop)).await?;
        self.stop(id).await?;
        self.delete(id).await
    }
}
