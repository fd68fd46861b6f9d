//! The node-local frontends [`nbd`] and [`ublk`], and the part of a ublk disk that outlives its bdev.
//!
//! An NVMe host reconnects and resends its I/O when a bdev goes away. The host of a ublk disk cannot, so this module
//! holds its I/O until the bdev is back. A [`DeviceHandle`] on the control core claims the bdev. Its [`Port`] on one
//! data core executes requests, and queues them while there is no bdev.
//!
//! *States.* serving → (bdev removed) → paused → ([`DeviceHandle::resume`]) → serving, until [`DeviceHandle::close`]. A
//! bdev that reappears is not resumed automatically, because only the caller that opened it knows whether it still has
//! all acknowledged writes (acknowledgement, rule 1).
//!
//! *Invariants.* All bdevs of one device handle have the same UUID and block size. A bdev is released only after all
//! its I/O has completed.
//!
//! # Example: the mirror of a ublk disk is replaced
//!
//! 1. The removal of the bdev begins. The handle pauses its port, and releases the bdev once its I/O has completed.
//! 2. The port keeps the requests that failed during the removal, and queues new ones. The host sees no error.
//! 3. A new mirror is registered with the same UUID. The handle stays paused.
//! 4. `resume` checks the UUID, block size and size, and claims the new bdev. The port then submits the waiting
//!    requests.

pub mod nbd;
mod port;
#[cfg(test)]
mod tests;
pub mod ublk;

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::Arc;

use engine_app::App;
use engine_app::rpc::RpcError;
use engine_bdev::registry::{Access, BdevEvent, Desc, UNREGISTER_DEADLINE_NS};
use engine_bdev::{BdevError, BdevInfo};
use engine_reactor::{Core, CoreId};
use futures::future::{FutureExt, join_all};
pub use port::{Client, Port, PortId, Request};
use uuid::Uuid;

/// Sector size in bytes. ublk uses it regardless of the block size.
pub const SECTOR_BYTES: u64 = 512;
/// Maximum number of sectors in one discard or write-zeroes request.
pub const CLEAR_SECTORS_MAX: u32 = 1 << 21;

/// Immutable disk properties that are reported to the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shape {
    pub uuid: Uuid,
    pub block_size: u32,
    pub physical_block_size: u32,
    pub read_only: bool,
    pub discards: bool,
}

impl Shape {
    fn of(info: &BdevInfo, read_only: bool) -> Self {
        let read_only = read_only || !info.io_types.write;
        Self {
            uuid: info.uuid,
            block_size: info.block_size,
            physical_block_size: info.physical_block_size.max(info.block_size),
            read_only,
            discards: info.io_types.unmap && !read_only,
        }
    }
}

/// A frontend's handle to its bdev. See the module documentation.
pub struct DeviceHandle {
    pub shape: Shape,
    /// The core that its port runs on.
    pub core: CoreId,
    pub port: PortId,
    app: App,
    access: Access,
    desc: RefCell<Option<Desc>>,
    sectors: Cell<u64>,
    on_resize: RefCell<Option<Box<dyn Fn()>>>,
}

#[derive(Default)]
struct DeviceHandles {
    made: Cell<u64>,
    all: RefCell<Vec<Weak<DeviceHandle>>>,
}

impl DeviceHandle {
    /// Claims a bdev for `module`. I/O runs on the bdev's home core if that is in `cores`, and otherwise on one of
    /// `cores`, chosen round-robin.
    pub async fn new(
        app: &App,
        module: &'static str,
        bdev_name: &str,
        read_only: bool,
        cores: &[CoreId],
    ) -> Result<Rc<Self>, RpcError> {
        let bdev = Arc::clone(&app.registry().find(bdev_name).ok_or_else(|| missing(bdev_name))?.bdev);
        let tethers = app.module(DeviceHandles::default);
        let number = tethers.made.replace(tethers.made.get() + 1);
        let core = bdev.home().filter(|home| cores.contains(home)).unwrap_or(cores[number as usize % cores.len()]);
        let shape = Shape::of(&bdev.info(), read_only);
        let port = PortId(number);
        let device_handle = Rc::new(Self {
            shape,
            core,
            port,
            app: app.clone(),
            access: if read_only { Access::ReadOnly } else { Access::WriteOne(module) },
            desc: RefCell::default(),
            sectors: Cell::new(0),
            on_resize: RefCell::default(),
        });
        app.core().post(core, move |core| port.create(core, shape));
        device_handle.resume(bdev_name).await?;
        tethers.all.borrow_mut().retain(|other| other.strong_count() > 0);
        tethers.all.borrow_mut().push(Rc::downgrade(&device_handle));
        Ok(device_handle)
    }

    /// Returns the name of the bdev, or `None` while paused.
    pub fn bdev_name(&self) -> Option<String> {
        self.desc.borrow().as_ref().map(|desc| desc.entry().bdev.info().name)
    }

    /// Whether the handle was created read-only, without a write claim.
    pub fn is_read_only(&self) -> bool {
        self.access == Access::ReadOnly
    }

    /// Returns the size in sectors of the most recent bdev.
    pub fn sectors(&self) -> u64 {
        self.sectors.get()
    }

    /// Calls `tell` whenever [`Self::sectors`] has changed.
    pub fn on_resize(&self, tell: impl Fn() + 'static) {
        *self.on_resize.borrow_mut() = Some(Box::new(tell));
    }

    /// Resumes I/O on a bdev. Does nothing if that bdev is already being served.
    pub async fn resume(self: &Rc<Self>, bdev_name: &str) -> Result<(), RpcError> {
        let entry = self.app.registry().find(bdev_name).ok_or_else(|| missing(bdev_name))?;
        let info = entry.bdev.info();
        let Shape { uuid, block_size, .. } = self.shape;
        let has = self.sectors() * SECTOR_BYTES / u64::from(block_size);
        if (info.uuid, info.block_size) != (uuid, block_size) || info.num_blocks < has {
            let allowed = format!("UUID {uuid} with at least {has} blocks of {block_size} bytes is allowed");
            let found = format!("UUID {} and {} blocks of {} bytes", info.uuid, info.num_blocks, info.block_size);
            return Err(refusal(libc::EINVAL, format!("device {bdev_name:?} has {found}: {allowed}")));
        }
        if self.desc.borrow().is_some() {
            return Ok(());
        }
        let this = Rc::downgrade(self);
        let listener = move |event| match (this.upgrade(), event) {
            (Some(this), BdevEvent::Removing) => this.app.core().spawn(this.pause()),
            (Some(this), BdevEvent::Resized) => this.refresh_size(),
            (None, _) => {}
        };
        *self.desc.borrow_mut() =
            Some(self.app.registry().open(bdev_name, self.access, listener).map_err(to_rpc_error)?);
        let port = self.port;
        let open = move |core: &Core| entry.open(core).map(|chan| port.on(core).resume(core, chan));
        if let Some(Err(error)) = self.app.core().call(self.core, open).await {
            self.desc.take();
            return Err(to_rpc_error(error));
        }
        self.refresh_size();
        Ok(())
    }

    fn refresh_size(&self) {
        let Some(blocks) = self.desc.borrow().as_ref().map(|desc| desc.entry().bdev.num_blocks()) else { return };
        let sectors = blocks * u64::from(self.shape.block_size) / SECTOR_BYTES;
        if self.sectors.replace(sectors) != sectors
            && let Some(tell) = &*self.on_resize.borrow()
        {
            tell();
        }
    }

    /// Stops submitting I/O. The future releases the bdev once in-flight I/O has completed.
    fn pause(&self) -> impl Future<Output = ()> + use<> {
        let desc = self.desc.take();
        let port = self.port;
        let drained = self.app.core().call_async(self.core, move |core| port.on(core).pause(core)).boxed_local();
        async move {
            drained.await;
            drop(desc);
        }
    }

    /// Releases the bdev. The port's clients must have called [`Port::withdraw`] first. If I/O does not drain in time,
    /// this fails and the claim is kept until it has drained.
    pub async fn close(&self) -> Result<(), RpcError> {
        let paused = self.pause();
        let (done, ended) = futures::channel::oneshot::channel();
        self.app.core().spawn(async move {
            paused.await;
            let _ = done.send(());
        });
        let ended = self.app.core().timeout(UNREGISTER_DEADLINE_NS, ended).await;
        ended.map(drop).ok_or_else(|| refusal(libc::ETIMEDOUT, "timed out waiting for the device's I/O to complete"))
    }
}

impl Drop for DeviceHandle {
    fn drop(&mut self) {
        let port = self.port;
        self.app.core().post(self.core, move |core| port.remove(core));
    }
}

/// Pauses all frontends for a graceful shutdown, so that hosts wait for the next process instead of seeing their disks
/// being unloaded.
pub async fn pause_all(app: &App) {
    let all = app.module(DeviceHandles::default).all.take();
    let paused = all.iter().filter_map(Weak::upgrade).map(|device_handle| device_handle.pause());
    app.core().timeout(UNREGISTER_DEADLINE_NS, join_all(paused)).await;
}

/// Returns an RPC error with an errno code and a custom message.
pub fn refusal(errno: i32, text: impl Into<String>) -> RpcError {
    RpcError::new((-errno).into(), text)
}

/// Returns the RPC error for an unknown bdev name.
pub fn missing(bdev_name: &str) -> RpcError {
    to_rpc_error(BdevError::NotFound(bdev_name.to_owned()))
}

fn to_rpc_error(error: BdevError) -> RpcError {
    refusal(error.errno(), error.to_string())
}
