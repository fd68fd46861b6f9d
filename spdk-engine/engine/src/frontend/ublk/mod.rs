//! The ublk frontend, which exposes a device as `/dev/ublkbN` on the engine's machine. This module has the disks and
//! their RPC methods.
//!
//! *Flow.* `kernel` creates or recovers the device on the control core → `server` serves its queues on the core of the
//! disk's port.
//!
//! *Invariants.* The kernel device outlives the process and holds its requests for the next one. A disk outlives its
//! backing device ([`crate::frontend`]). Each kernel device carries the marker of its UUID (`abi::mark`). There is at
//! most one per UUID, and a device with another marker is never served or removed. Calls for one UUID are serialized.
//!
//! *Failures.* A failed start leaves nothing behind. A failed recovery leaves the device waiting for recovery.

mod abi;
mod kernel;
mod server;
mod sys;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use abi::{Info, Params};
use engine_app::App;
use engine_app::rpc::params::{decode, decode_failed};
use engine_app::rpc::{Methods, RpcError, RpcResult, When};
use engine_reactor::CoreId;
use engine_reactor::wait::Waiters;
use engine_rpc::frontend::{UblkAttach, UblkDetach, UblkDisk};
use engine_rpc::method;
use kernel::Kernel;
use serde::Deserialize;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::frontend::{self, DeviceHandle, SECTOR_BYTES, refusal};

const QUEUES_MAX: u16 = 32;
const DEPTH_MAX: u16 = 1024;
const DEPTH: u16 = 128;

#[derive(Default)]
struct Ublk {
    target: RefCell<Option<Rc<Target>>>,
    disks: RefCell<BTreeMap<Uuid, Rc<Disk>>>,
    busy: RefCell<BTreeSet<Uuid>>,
    freed: Waiters,
}

struct Target {
    kernel: Kernel,
    cores: Vec<CoreId>,
}

struct Disk {
    target: Rc<Target>,
    device_handle: Rc<DeviceHandle>,
    info: Info,
    /// The size that the kernel reports, in sectors.
    sectors: Cell<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Numbered {
    ublk_id: Option<u32>,
}

/// Adds this module's methods.
pub fn register(m: &mut Methods) {
    m.add(method::ublk_get_disks.name, When::Runtime, |app, p| async move {
        // As in SPDK, 0 selects all disks.
        let id = decode::<Numbered>(p, decode_failed)?.ublk_id.filter(|id| *id != 0);
        let chosen = id.map_or_else(|| Ok(disks(&app)), |id| numbered(&app, id).map(|disk| vec![disk]))?;
        Ok(chosen.iter().map(|disk| json!(disk.describe())).collect())
    });
    m.serve(method::addax_ublk_attach_disk, decode_failed, async |app, start| {
        Ok(attach(app, get_or_create_target(app).await?, &start).await?.describe())
    });
    m.serve(method::addax_ublk_detach_disk, decode_failed, async |app, UblkDetach { uuid }| detach(app, uuid).await);
    m.add_config("ublk", |app| disks(app).iter().filter_map(|disk| disk.saved()).collect());
}

/// Returns the target, creating it if necessary.
async fn get_or_create_target(app: &App) -> Result<Rc<Target>, RpcError> {
    let existing = app.module(Ublk::default).target.borrow().clone();
    if let Some(target) = existing {
        return Ok(target);
    }
    let made = Target { cores: app.core().data_cores(), kernel: Kernel::open(app.core()).await? };
    Ok(Rc::clone(app.module(Ublk::default).target.borrow_mut().get_or_insert(Rc::new(made))))
}

fn disks(app: &App) -> Vec<Rc<Disk>> {
    let mut all: Vec<_> = app.module(Ublk::default).disks.borrow().values().cloned().collect();
    all.sort_by_key(|disk| disk.info.id);
    all
}

fn numbered(app: &App, id: u32) -> Result<Rc<Disk>, RpcError> {
    disks(app).into_iter().find(|disk| disk.info.id == id).ok_or_else(|| RpcError::errno(libc::ENODEV))
}

/// Runs `work` on the disk of a UUID, after all earlier work for that UUID. The wait is bounded, because all such work
/// has timeouts.
async fn with_disk_locked<T>(app: &App, uuid: Uuid, work: impl AsyncFnOnce(Option<Rc<Disk>>) -> T) -> T {
    let ublk = app.module(Ublk::default);
    ublk.freed.until(|| !ublk.busy.borrow().contains(&uuid)).await;
    ublk.busy.borrow_mut().insert(uuid);
    let disk = ublk.disks.borrow().get(&uuid).cloned();
    let outcome = work(disk).await;
    ublk.busy.borrow_mut().remove(&uuid);
    ublk.freed.wake();
    outcome
}

/// The validated queue count and depth.
fn validate_queues(start: &UblkAttach) -> Result<(u16, u16), RpcError> {
    let within = |field, value, most| match value {
        1.. if value <= most => Ok(value),
        _ => Err(refusal(libc::EINVAL, format!("{field} {value}: 1 to {most} is allowed"))),
    };
    let queues = within("num_queues", start.num_queues.unwrap_or(1), QUEUES_MAX)?;
    Ok((queues, within("queue_depth", start.queue_depth.unwrap_or(DEPTH), DEPTH_MAX)?))
}

/// Checks that the UUID's existing kernel device, if any, is the one that the call refers to.
fn check_device(start: &UblkAttach, existing: Option<u32>) -> Result<(), RpcError> {
    match existing {
        Some(id) if start.ublk_id.is_some_and(|wanted| wanted != id) => {
            Err(refusal(libc::EEXIST, format!("the UUID of {:?} has ublk device {id}", start.bdev_name)))
        }
        _ => Ok(()),
    }
}

async fn attach(app: &App, target: Rc<Target>, start: &UblkAttach) -> Result<Rc<Disk>, RpcError> {
    let name = &start.bdev_name;
    let queues = validate_queues(start)?;
    let uuid = app.registry().find(name).ok_or_else(|| frontend::missing(name))?.bdev.info().uuid;
    let attached = with_disk_locked(app, uuid, async |disk| {
        if let Some(disk) = disk {
            check_device(start, Some(disk.info.id))?;
            let Disk { device_handle, info, .. } = &*disk;
            if start.read_only != device_handle.is_read_only() {
                let text =
                    format!("{name:?} is ublk device {} with read_only {}", info.id, device_handle.is_read_only());
                return Err(refusal(libc::EINVAL, text));
            }
            return device_handle.resume(name).await.map(|()| disk.clone());
        }
        let mut found = target.kernel.find(uuid).await?;
        if let Some(never_started) = found.take_if(|info| info.state == abi::DEAD) {
            target.kernel.remove_orphan(never_started.id).await?;
        }
        check_device(start, found.map(|info| info.id))?;
        // Open by UUID, because the name may refer to another device by now.
        let device_handle = DeviceHandle::new(app, "ublk", &uuid.to_string(), start.read_only, &target.cores).await?;
        let served = match found {
            Some(info) => recover(app, &target.kernel, &device_handle, info).await,
            None => {
                add(app, &target.kernel, &device_handle, Info::new(start.ublk_id.unwrap_or(abi::ANY_ID), queues, uuid))
                    .await
            }
        };
        let (info, sectors) = match served {
            Ok(served) => served,
            Err(error) => return stop_serving(app, &device_handle).await.and(Err(error)),
        };
        let there = app.clone();
        device_handle.on_resize(move || there.core().spawn(follow_size(there.clone(), uuid)));
        let disk = Rc::new(Disk { target, device_handle, info, sectors: Cell::new(sectors) });
        app.module(Ublk::default).disks.borrow_mut().insert(uuid, Rc::clone(&disk));
        Ok(disk)
    });
    let disk = attached.await?;
    follow_size(app.clone(), uuid).await;
    Ok(disk)
}

/// Adds and starts a device. Returns it with its size in sectors.
async fn add(app: &App, kernel: &Kernel, device_handle: &DeviceHandle, wanted: Info) -> Result<(Info, u64), RpcError> {
    let params = Params::new(&device_handle.shape, device_handle.sectors());
    let info = kernel.add(wanted, params).await?;
    let started = async {
        serve(app, device_handle, info).await?;
        kernel.start(info.id).await
    };
    match started.await {
        Ok(()) => Ok((info, params.sectors)),
        Err(error) => remove(app, kernel, device_handle, info.id).await.and(Err(error)),
    }
}

/// Recovers a device. Returns it with its size in sectors.
async fn recover(
    app: &App,
    kernel: &Kernel,
    device_handle: &DeviceHandle,
    info: Info,
) -> Result<(Info, u64), RpcError> {
    let params = Params::new(&device_handle.shape, device_handle.sectors());
    let has = kernel.params(info.id, params).await?;
    has.admit(&params).map_err(|text| refusal(libc::EINVAL, format!("ublk device {}: {text}", info.id)))?;
    kernel.begin_recovery(info.id).await?;
    serve(app, device_handle, info).await?;
    kernel.end_recovery(info.id).await?;
    Ok((info, has.sectors))
}

async fn serve(app: &App, device_handle: &DeviceHandle, info: Info) -> Result<(), RpcError> {
    let port = device_handle.port;
    let opened = app.core().call(device_handle.core, move |core| server::open(core, port, info)).await;
    let opened = opened.ok_or_else(|| RpcError::internal("the core has stopped"))?;
    opened.map_err(|error| kernel::failed(info.id, "opening its queues", &error))
}

async fn stop_serving(app: &App, device_handle: &DeviceHandle) -> Result<(), RpcError> {
    let port = device_handle.port;
    app.core().post(device_handle.core, move |core| server::close(core, port));
    device_handle.close().await
}

/// Removes a device that this process serves.
async fn remove(app: &App, kernel: &Kernel, device_handle: &DeviceHandle, id: u32) -> Result<(), RpcError> {
    let port = device_handle.port;
    // The kernel cannot stop a device that has open requests, so fail them first.
    app.core().call(device_handle.core, move |core| server::refuse(core, port)).await;
    let stopped = kernel.stop(id).await;
    let closed = stop_serving(app, device_handle).await;
    stopped?;
    kernel.delete(id).await.and(closed)
}

async fn detach(app: &App, uuid: Uuid) -> RpcResult<bool> {
    let detached = with_disk_locked(app, uuid, async |disk| {
        if let Some(disk) = disk {
            // The disk is no longer served even if a step fails. The next call finds any leftover device by its marker.
            let removed = remove(app, &disk.target.kernel, &disk.device_handle, disk.info.id).await;
            app.module(Ublk::default).disks.borrow_mut().remove(&uuid);
            return removed.map(|()| true);
        }
        let Ok(kernel) = Kernel::open(app.core()).await else { return Ok(false) };
        let Some(left) = kernel.find(uuid).await? else { return Ok(false) };
        kernel.remove_orphan(left.id).await.map(|()| true)
    });
    detached.await
}

/// Propagates a new size to the kernel, if it supports resizing.
async fn follow_size(app: App, uuid: Uuid) {
    let follow = async |disk: Option<Rc<Disk>>| {
        let Some(disk) = disk.filter(|disk| disk.sectors.get() != disk.device_handle.sectors()) else { return };
        let id = disk.info.id;
        let sectors = disk.device_handle.sectors();
        if disk.info.features & abi::CAN_RESIZE == 0 {
            return tracing::warn!(id, "before Linux 6.16 a ublk device keeps its size until it is restarted");
        }
        match disk.target.kernel.resize(id, sectors).await {
            Ok(()) => disk.sectors.set(sectors),
            Err(error) => tracing::warn!(error = error.message, "a ublk device keeps its size"),
        }
    };
    with_disk_locked(&app, uuid, follow).await;
}

impl Disk {
    fn describe(&self) -> UblkDisk {
        let Self { device_handle, info, .. } = self;
        UblkDisk {
            ublk_device: format!("/dev/ublkb{}", info.id),
            id: info.id,
            queue_depth: info.depth,
            num_queues: info.queues,
            bdev_name: device_handle.bdev_name(),
            uuid: device_handle.shape.uuid,
            size_bytes: self.sectors.get() * SECTOR_BYTES,
            read_only: device_handle.shape.read_only,
        }
    }

    fn saved(&self) -> Option<(String, Value)> {
        let Self { device_handle, info, .. } = self;
        let mut params = json!({ "bdev_name": device_handle.bdev_name()?, "ublk_id": info.id, "num_queues": info.queues,
            "queue_depth": info.depth });
        if device_handle.is_read_only() {
            params["read_only"] = json!(true);
        }
        Some(("addax_ublk_attach_disk".to_owned(), params))
    }
}
