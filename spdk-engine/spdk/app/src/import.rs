//! The lower adapter: an SPDK bdev, such as a PCIe drive, as an Addax bdev with 4096-byte blocks.
//!
//! *Invariants.* Only [`Channels`] and in-flight I/O hold SPDK's channels, and through them its descriptor. A removed
//! drive is therefore closed as soon as its I/O has completed, regardless of the upper layers. A write with Force Unit
//! Access (FUA) is followed by a flush, because SPDK does not pass the flag to drives (real flushes, rule 28).
//!
//! *Failures.* Media errors pass through, except those of a flush. All other errors, and all I/O after a removal, are
//! internal errors, so that a mirror does not mistake a failed drive for a lost connection.
//! I/O for which SPDK has no memory is retried.

use std::cell::RefCell;
use std::collections::HashMap;
use std::io;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use engine_app::App;
use engine_bdev::registry::UNREGISTER_DEADLINE_NS;
use engine_bdev::{Bdev, BdevError, BdevInfo, Channel, Io, IoOp, IoTypes, remote};
use engine_reactor::driver::NANOS_PER_MS;
use engine_reactor::{CONTROL, Core, CoreId};
use futures::StreamExt;
use futures::channel::{mpsc, oneshot};
use futures::future::{FutureExt, Shared};
use nvme_wire::Status;
use nvme_wire::status::StatusCodeType;
use serde_json::Value;
use uuid::Uuid;

use crate::cores;
use crate::spdk::app;
use crate::spdk::bdev::{self, Descriptor, Event, Properties};

/// The block size that lvstores need, in bytes.
const BLOCK_SIZE: u32 = 4096;

/// The channels of one data core, by import. Ports refer to the outer `Rc`, so they cannot start new I/O on a removed
/// channel that in-flight I/O keeps alive.
#[derive(Default)]
#[allow(clippy::redundant_allocation)]
struct Channels(RefCell<HashMap<Uuid, Rc<Rc<bdev::Channel>>>>);

#[derive(Debug, Clone)]
struct Imported {
    /// Distinguishes successive imports of one drive.
    id: Uuid,
    info: BdevInfo,
    blocks: Arc<AtomicU64>,
    /// Resolves when SPDK's descriptor is closed.
    closed: Shared<oneshot::Receiver<()>>,
}

/// Returns the description of the Addax bdev, or the reason why the drive cannot be used.
fn describe(name: &str, drive: &Properties) -> io::Result<BdevInfo> {
    let Properties { uuid, block_size, bytes, metadata_size, write_cache, flush, unmap } = *drive;
    if !BLOCK_SIZE.is_multiple_of(block_size) || metadata_size != 0 {
        return Err(io::Error::other(format!(
            "it has blocks of {block_size} bytes with {metadata_size} bytes of metadata; format it with blocks of 512 \
             or 4096 bytes and no metadata"
        )));
    }
    if write_cache && !flush {
        return Err(io::Error::other("it has a volatile write cache, but SPDK cannot flush it"));
    }
    Ok(BdevInfo {
        name: name.to_owned(),
        product_name: "SPDK bdev",
        uuid,
        block_size: BLOCK_SIZE,
        num_blocks: bytes / u64::from(BLOCK_SIZE),
        physical_block_size: BLOCK_SIZE,
        optimal_io_boundary: 0,
        // SPDK emulates write-zeroes where necessary.
        io_types: IoTypes { flush, unmap, write_zeroes: true, ..IoTypes::READ_WRITE },
        write_cache,
    })
}

/// Registers SPDK's bdev `spdk_name` as the Addax bdev `name`.
///
/// # Errors
/// Fails if SPDK's bdev is missing, in use or unsuitable, or if the name is taken.
pub async fn import(app: &App, name: &str, spdk_name: String) -> io::Result<()> {
    // Each event results from an operator's action on the drive, which bounds the queue.
    let (sender, mut events) = mpsc::unbounded();
    let listener = Box::new(move |event| drop(sender.unbounded_send(event)));
    let (descriptor, drive) = app::call(move |spdk| Descriptor::open(spdk, &spdk_name, listener)).await?;
    let descriptor = Arc::new(descriptor);
    let info = describe(name, &drive)?;
    let id = Uuid::new_v4();
    let (on_close, closed) = oneshot::channel();
    let device = Imported { id, blocks: Arc::new(info.num_blocks.into()), info, closed: closed.shared() };
    let register = async {
        for core in app.core().data_cores() {
            let descriptor = Arc::clone(&descriptor);
            let open = move |core: &Core| {
                let thread = cores::thread().ok_or(io::ErrorKind::NotConnected)?;
                let channel = bdev::Channel::open(thread, descriptor, BLOCK_SIZE, complete)?;
                core.local(Channels::default).0.borrow_mut().insert(id, Rc::new(channel));
                io::Result::Ok(())
            };
            app.core().call(core, open).await.ok_or(io::ErrorKind::NotConnected)??;
        }
        app.registry().register(Arc::new(device.clone()), Vec::new(), "spdk").map_err(io::Error::other)
    };
    register.await.inspect_err(|_| device.close_channels(app))?;
    let app = app.clone();
    app.core().clone().spawn(async move {
        while let Some(event) = events.next().await {
            let name = &device.info.name;
            match event {
                _ if find(&app, name).is_none_or(|current| current.id != id) => {}
                Event::Resized(bytes) => {
                    device.blocks.store(bytes / u64::from(BLOCK_SIZE), Ordering::Relaxed);
                    app.registry().resized(name);
                }
                Event::Removed => {
                    tracing::warn!(bdev = name, "SPDK has removed the device");
                    device.close_channels(&app);
                    let _ = app.registry().unregister(app.core(), name).await;
                }
            }
        }
        drop(on_close);
    });
    Ok(())
}

fn find(app: &App, name: &str) -> Option<Imported> {
    app.registry().find(name)?.bdev.downcast_ref().cloned()
}

/// Unregisters an imported bdev, and waits until SPDK's bdev is closed.
///
/// # Errors
/// Fails if no such bdev is imported, or if its I/O does not complete in time.
pub async fn release(app: &App, name: &str) -> io::Result<()> {
    let device = find(app, name).ok_or(io::Error::from_raw_os_error(libc::ENODEV))?;
    // The channels stay open meanwhile, so that an lvstore can be unloaded cleanly.
    let _ = app.registry().unregister(app.core(), name).await;
    device.close_channels(app);
    Ok(app.core().timeout(UNREGISTER_DEADLINE_NS, device.closed).await.map(drop).ok_or(io::ErrorKind::TimedOut)?)
}

/// Closes all channels of a core for shutdown. The future resolves when their I/O has completed.
pub async fn close_all(core: &Core) {
    let channels: Vec<_> =
        core.local(Channels::default).0.take().values().map(|outer| Rc::downgrade(&**outer)).collect();
    while channels.iter().any(|channel| channel.strong_count() > 0) {
        core.sleep(NANOS_PER_MS).await;
    }
}

impl Imported {
    fn close_channels(&self, app: &App) {
        let id = self.id;
        for core in app.core().data_cores() {
            app.core().post(core, move |core| drop(core.local(Channels::default).0.borrow_mut().remove(&id)));
        }
    }
}

impl Bdev for Imported {
    fn info(&self) -> BdevInfo {
        BdevInfo { num_blocks: self.num_blocks(), ..self.info.clone() }
    }

    fn num_blocks(&self) -> u64 {
        self.blocks.load(Ordering::Relaxed)
    }

    fn open(&self, core: &Core) -> Result<Rc<dyn Channel>, BdevError> {
        if core.id() == CONTROL {
            // The control core is not an SPDK thread.
            return Ok(remote::open(core, Arc::new(self.clone()), CoreId(1)));
        }
        let channel = core.local(Channels::default).0.borrow().get(&self.id).map(Rc::downgrade).unwrap_or_default();
        Ok(Rc::new(Port { channel, can_flush: self.info.io_types.flush }))
    }

    fn config(&self) -> Option<(&'static str, Value)> {
        None
    }
}

struct Port {
    channel: Weak<Rc<bdev::Channel>>,
    can_flush: bool,
}

impl Channel for Port {
    fn submit(&self, core: &Core, io: Io) {
        let op = match io.op {
            // A drive's I/O cannot be cancelled. SPDK's command timeout bounds it.
            IoOp::Reset => return core.complete(io, Status::SUCCESS),
            IoOp::Write { fua } => IoOp::Write { fua: fua && self.can_flush },
            op => op,
        };
        match self.channel.upgrade() {
            Some(channel) => start(core, &channel, io, op),
            None => core.complete(io, Status::INTERNAL_ERROR),
        }
    }
}

fn start(core: &Core, channel: &Rc<bdev::Channel>, io: Io, op: IoOp) {
    match channel.submit(io, op) {
        Ok(()) => {}
        Err((io, libc::ENOMEM)) => {
            let later = core.clone();
            let channel = Rc::downgrade(channel);
            core.spawn(async move {
                later.sleep(NANOS_PER_MS).await;
                match channel.upgrade() {
                    Some(channel) => start(&later, &channel, io, op),
                    None => later.complete(io, Status::INTERNAL_ERROR),
                }
            });
        }
        Err((io, _)) => core.complete(io, Status::INTERNAL_ERROR),
    }
}

fn complete(channel: Rc<bdev::Channel>, io: Io, op: IoOp, status: Status) {
    cores::queue(|core| match op {
        IoOp::Write { fua: true } if status.is_success() => start(core, &channel, io, IoOp::Flush),
        // For a FUA write, a media error would mean that only the write has failed, and not the cache (drives fail in
        // parts, rule 35).
        IoOp::Flush if !status.is_success() => core.complete(io, Status::INTERNAL_ERROR),
        _ if status.is_success() || status.code_type() == StatusCodeType::Media => core.complete(io, status),
        _ => core.complete(io, Status::INTERNAL_ERROR),
    });
}
