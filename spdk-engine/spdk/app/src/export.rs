//! The upper adapter: an Addax bdev, normally a mirror, as an SPDK bdev that SPDK's target serves to hosts.
//!
//! Each reactor has a [`Port`] that submits requests to its own core's channel. The payload is not copied. The target's
//! buffer is already private, which gives a stable payload (rule 4), and the request completes only when no leg refers
//! to the buffer any more. A dropped leg releases its buffers when its connection is closed.
//!
//! A local replica copies SPDK's buffers, because a hung disk would never release them (ADR 42).
//!
//! *States.* serving → (the Addax bdev is removed) → detached → ([`unexport`]) → gone. The export of a
//! placeholder can switch to the mirror that replaces it.
//!
//! *Invariants.* SPDK's bdev outlives the Addax bdev and its own subsystem, so a host never sees its namespace
//! disappear. A request to a detached export closes the host's connection.
//!
//! *Loading volumes.* SPDK's target cannot abort a request, and waits for it before it disconnects a host or pauses a
//! subsystem. A request that a gate has held for [`GATED_NS`] to twice as long therefore closes the host's connection.
//! The host resends it after reconnecting.
//!
//! *Bounds.* SPDK's pool of requests bounds all tables and queues.
//!
//! # Example: a mirror is removed while a host writes
//!
//! 1. The removal detaches the export, and each reactor closes its port.
//! 2. A write in flight fails. The port replaces its status with a path error, so that the host retries it.
//! 3. When the requests of all ports have completed, the export releases the mirror. SPDK's bdev still exists.
//! 4. Once SPDK's bdev is no longer a namespace, `unexport` unregisters it, and the name can be exported again.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use addax_hugepages::Loan;
use engine_app::App;
use engine_app::placeholder::is_placeholder;
use engine_bdev::registry::{Access, BdevEvent, Desc, Entry, UNREGISTER_DEADLINE_NS};
use engine_bdev::{BdevInfo, Bufs, Chan, CommandId, Io, IoOp, IoSink, IoStatus, Withdrawal};
use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use futures::future::{FutureExt, join_all};
use futures::lock::Mutex;
use nvme_wire::Status;
use slab::Slab;

use crate::cores;
use crate::spdk::app;
use crate::spdk::module::{self, Request};

/// The tag of the notification that requests have arrived.
const ARRIVED: u64 = u64::MAX;
/// Maximum number of requests that a port submits per poll iteration. If it submitted a host's whole queue, all responses
/// would leave together, and the host and the target would take turns instead of working in parallel.
const BATCH: usize = 16;
/// The interval at which a finished request checks whether its buffers have been released.
const RELEASE_POLL_NS: Nanos = 100_000;
/// The length of a period. A gate may hold a request until the period after that of its submission ends.
const GATED_NS: Nanos = 5_000 * NANOS_PER_MS;
/// The bit of a tag that has the parity of the request's period. The lower bits are its key in [`Port::submitted`].
const PERIOD_BIT: u64 = 1 << 32;

/// The exports, on the control core. The lock serializes RPC calls, and is not on the I/O path.
#[derive(Default)]
struct Exports(Mutex<Slab<Rc<Export>>>);

struct Export {
    name: String,
    key: usize,
    /// `None` once the export is detached.
    desc: RefCell<Option<Desc>>,
}

thread_local! {
    /// The ports of this reactor, by the key of their export.
    static PORTS: RefCell<Vec<Option<Rc<Port>>>> = const { RefCell::new(Vec::new()) };
}

/// Registers the Addax bdev `source` with SPDK as `name`, unless that has already been done. If `name` exports a
/// placeholder, `source` replaces it, and SPDK's bdev and its hosts stay.
///
/// # Errors
/// Fails if the bdev is missing or claimed, or if the export of an earlier bdev with this name still exists.
pub async fn export(app: &App, name: &str, source: &str) -> io::Result<()> {
    let exports = app.module(Exports::default);
    let mut exports = exports.0.lock().await;
    if let Some(existing) = exports.iter().map(|(_, export)| export).find(|export| export.name == name) {
        let entry = existing.desc.borrow().as_ref().map(|desc| Arc::clone(desc.entry()));
        return match entry {
            Some(entry) if entry.is_called(source) => Ok(()),
            Some(entry) if is_placeholder(&*entry.bdev) => {
                existing.detach(app.core()).await;
                let BdevInfo { num_blocks, .. } = existing.attach(app, source).await?;
                let name = name.to_owned();
                app::call(move |spdk| module::resize(spdk, &name, num_blocks)).await
            }
            _ => Err(io::Error::other("an earlier bdev with this name is still exported; unexport it first")),
        };
    }
    let key = exports.vacant_key();
    let export = Rc::new(Export { name: name.to_owned(), key, desc: RefCell::default() });
    let info = BdevInfo { name: name.to_owned(), ..export.attach(app, source).await? };
    let registered = app::call(move |spdk| module::register(spdk, &info, key, receive, source_of)).await;
    registered.inspect_err(|_| app.core().spawn(export.detach(app.core())))?;
    exports.insert(export);
    Ok(())
}

/// Unregisters SPDK's bdev `name`, and releases the Addax bdev if it still exists.
///
/// # Errors
/// Fails if there is no such export, if it is still a namespace, or if its I/O does not complete in time.
pub async fn unexport(app: &App, name: &str) -> io::Result<()> {
    let exports = app.module(Exports::default);
    let mut exports = exports.0.lock().await;
    let found = exports.iter().find(|(_, export)| export.name == name);
    let key = found.ok_or(io::Error::from_raw_os_error(libc::ENODEV))?.0;
    let name = name.to_owned();
    match app::call(move |spdk| module::unregister(spdk, &name)).await {
        Ok(freed) => drop(app.core().timeout(UNREGISTER_DEADLINE_NS, freed).await.ok_or(io::ErrorKind::TimedOut)?),
        // An earlier call has timed out, and SPDK has finished since.
        Err(error) if error.raw_os_error() == Some(libc::ENODEV) => {}
        Err(error) => return Err(error),
    }
    exports.remove(key).detach(app.core()).await;
    Ok(())
}

/// Detaches all exports for a graceful shutdown, so that hosts wait for the next process.
pub async fn detach_all(app: App) {
    let exports = app.module(Exports::default);
    let detached = join_all(exports.0.lock().await.iter().map(|(_, export)| export.detach(app.core())));
    app.core().timeout(UNREGISTER_DEADLINE_NS, detached).await;
}

impl Export {
    /// Opens an Addax bdev and its ports. The export must be detached, and stays so on failure.
    async fn attach(self: &Rc<Self>, app: &App, source: &str) -> io::Result<BdevInfo> {
        let key = self.key;
        let weak = Rc::downgrade(self);
        let core = app.core().clone();
        let listener = move |event| match (weak.upgrade(), event) {
            (Some(export), BdevEvent::Removing) => core.spawn(export.detach(&core)),
            (Some(export), BdevEvent::Resized) => export.resize(),
            (None, _) => {}
        };
        let desc = app.registry().open(source, Access::WriteOne("spdk"), listener).map_err(io::Error::other)?;
        let entry = Arc::clone(desc.entry());
        self.desc.replace(Some(desc));
        // All messages are sent before the first wait, so that those of a removal follow them.
        let opened = join_all(app.core().data_cores().into_iter().map(|core| {
            let entry = Arc::clone(&entry);
            app.core().call(core, move |core| entry.open(core).map(|chan| Port::open(key, entry, chan)))
        }));
        let opened = opened.await.into_iter().flatten().collect::<Result<(), _>>().map_err(io::Error::other);
        opened.inspect_err(|_| app.core().spawn(self.detach(app.core())))?;
        Ok(entry.bdev.info())
    }

    /// Closes the ports. The future releases the Addax bdev once their I/O has completed.
    fn detach(&self, core: &Core) -> impl Future<Output = ()> + use<> {
        let desc = self.desc.take();
        let key = self.key;
        let close = |on| core.call_async(on, move |core| Port::close(core, key)).boxed_local();
        let cores = if desc.is_some() { core.data_cores() } else { Vec::new() };
        join_all(cores.into_iter().map(close)).map(move |_| drop(desc))
    }

    fn resize(&self) {
        let Some(blocks) = self.desc.borrow().as_ref().map(|desc| desc.entry().bdev.num_blocks()) else { return };
        let name = self.name.clone();
        app::post(move |spdk| {
            if let Err(error) = module::resize(spdk, &name, blocks) {
                tracing::warn!(bdev = name, %error, "cannot resize SPDK's bdev");
            }
        });
    }
}

/// The requests of one export on one reactor.
struct Port {
    source: Arc<Entry>,
    chan: Chan,
    is_closed: Cell<bool>,
    arrived: RefCell<VecDeque<Request>>,
    submitted: RefCell<Slab<Request>>,
    spare_loans: RefCell<Vec<Loan>>,
    /// [`PERIOD_BIT`] or 0. It alternates while `counts_periods` is set.
    period: Cell<u64>,
    counts_periods: Cell<bool>,
}

fn port_of(key: usize) -> Option<Rc<Port>> {
    PORTS.with_borrow(|ports| ports.get(key).cloned().flatten())
}

fn source_of(key: usize) -> Option<Arc<Entry>> {
    port_of(key).map(|port| Arc::clone(&port.source))
}

fn receive(key: usize, request: Request) {
    let Some(port) = port_of(key) else {
        // Nothing was lent, so the completion cannot fail.
        return drop(request.complete(Status::INTERNAL_PATH_ERROR));
    };
    port.arrived.borrow_mut().push_back(request);
    if port.arrived.borrow().len() == 1 {
        cores::queue(|core| core.notify(port, ARRIVED));
    }
}

impl Port {
    fn open(key: usize, source: Arc<Entry>, chan: Chan) {
        let is_closed = Default::default();
        let arrived = Default::default();
        let submitted = Default::default();
        let spare_loans = Default::default();
        let period = Default::default();
        let counts_periods = Default::default();
        PORTS.with_borrow_mut(|ports| {
            ports.resize(ports.len().max(key + 1), None);
            ports[key] = Some(Rc::new(Self {
                source,
                chan,
                is_closed,
                arrived,
                submitted,
                spare_loans,
                period,
                counts_periods,
            }));
        });
    }

    fn close(core: &Core, key: usize) -> impl Future<Output = ()> + use<> {
        let port = PORTS.with_borrow_mut(|ports| ports.get_mut(key).and_then(Option::take));
        let port = port.as_ref().map(|port| {
            port.submit_arrived(core, usize::MAX);
            port.is_closed.set(true);
            port.chan.close(core);
            Rc::downgrade(port)
        });
        let core = core.clone();
        async move {
            // Every outstanding request holds a reference to its port.
            while port.as_ref().is_some_and(|port| port.strong_count() > 0) {
                core.sleep(NANOS_PER_MS).await;
            }
        }
    }

    fn submit_arrived(self: &Rc<Self>, core: &Core, most: usize) {
        if self.chan.bdev().is_loading() && !self.counts_periods.replace(true) {
            core.spawn(Self::expire_gated(Rc::downgrade(self), core.clone()));
        }
        for _ in 0..most {
            let Some(mut request) = self.arrived.borrow_mut().pop_front() else { return };
            let (op, lba, blocks) = request.command();
            let bufs = request.lend(&mut self.spare_loans.borrow_mut());
            let tag = self.submitted.borrow_mut().insert(request) as u64 | self.period.get();
            self.chan.submit(core, Io::new(op, lba, blocks, bufs, Rc::clone(self) as _, tag));
        }
        if !self.arrived.borrow().is_empty() {
            let port = Rc::clone(self);
            core.defer(move |core| core.notify(port, ARRIVED));
        }
    }

    /// Fails the requests that the gate has held for a whole period, until the volume is loaded or the port is gone.
    async fn expire_gated(port: Weak<Self>, core: Core) {
        loop {
            core.sleep(GATED_NS).await;
            let Some(port) = port.upgrade().filter(|port| port.chan.bdev().is_loading()) else { return };
            port.period.set(port.period.get() ^ PERIOD_BIT);
            port.chan.withdraw(&core, Withdrawal { queue: Some(port.period.get()), ..Withdrawal::ALL_GATED });
        }
    }

    fn complete(self: Rc<Self>, core: &Core, request: Request, status: IoStatus) {
        match request.complete(status) {
            Ok(loan) => self.spare_loans.borrow_mut().extend(loan),
            Err(request) => {
                let later = core.clone();
                core.spawn(core.sleep(RELEASE_POLL_NS).map(move |()| self.complete(&later, request, status)));
            }
        }
    }
}

impl IoSink for Port {
    fn command(&self, tag: u64) -> Option<CommandId> {
        Some((tag & PERIOD_BIT, 0))
    }

    fn io_done(self: Rc<Self>, core: &Core, tag: u64, status: IoStatus) {
        if tag == ARRIVED {
            return self.submit_arrived(core, BATCH);
        }
        let Some(mut request) = self.submitted.borrow_mut().try_remove((tag & !PERIOD_BIT) as usize) else { return };
        if status.is_success() && request.continue_with_flush() {
            if self.is_closed.get() {
                return self.complete(core, request, Status::INTERNAL_PATH_ERROR);
            }
            let tag = self.submitted.borrow_mut().insert(request) as u64 | self.period.get();
            let flush = Io::new(IoOp::Flush, 0, self.chan.num_blocks(), Bufs::new(), Rc::clone(&self) as _, tag);
            return self.chan.submit(core, flush);
        }
        // An error during the removal says nothing about the volume, so the host must retry on the next engine.
        let status = if self.is_closed.get() && !status.is_success() { Status::INTERNAL_PATH_ERROR } else { status };
        self.complete(core, request, status);
    }
}
