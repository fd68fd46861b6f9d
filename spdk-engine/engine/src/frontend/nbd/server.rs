//! A listening socket and its exports, on the control core. After the handshake, a connection moves to a data core.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use engine_rpc::frontend::NbdExport;
use futures::channel::oneshot;
use futures::future::{FutureExt, RemoteHandle, Shared, join_all};

use super::wire::Offer;
use super::{handshake, transmission};
use engine_app::App;
use engine_bdev::registry::{Desc, Entry};
use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use engine_reactor::listener::{self, HANDSHAKE_NS, Pool, listen_at_path};
use engine_reactor::net::{Listener, Stream};
use engine_reactor::socket::{Socket, Watched};
use engine_reactor::wait::Waiters;

/// Name of these listeners in the log.
const KIND: &str = "NBD";
/// Maximum number of connections in their handshake, across all sockets.
const PENDING_MAX: usize = 256;
/// Maximum number of connections per export.
const CONNECTIONS_MAX: usize = 16;
/// Time for which a temporary export waits for its client.
const FIRST_CONNECTION_NS: Nanos = 30_000 * NANOS_PER_MS;
/// Pause after each option, which lets the core serve other work.
const OPTION_PAUSE_NS: Nanos = NANOS_PER_MS / 10;

struct Pending(Rc<Pool>);

/// A bdev exported under a name.
pub struct Export {
    pub config: NbdExport,
    pub connections: Cell<usize>,
    was_connected: Cell<bool>,
    desc: Desc,
    /// The device that connections open. Only in a fill export does it differ from that of `desc`.
    entry: Arc<Entry>,
    left: Waiters,
    /// Dropped to close all connections.
    life: RefCell<Option<oneshot::Sender<()>>>,
    end: Shared<oneshot::Receiver<()>>,
}

impl Export {
    pub fn new(config: NbdExport, desc: Desc, entry: Arc<Entry>) -> Rc<Self> {
        let (life, end) = oneshot::channel();
        Rc::new(Self {
            config,
            desc,
            entry,
            connections: Cell::new(0),
            was_connected: Cell::new(false),
            left: Waiters::default(),
            life: Some(life).into(),
            end: end.shared(),
        })
    }

    /// Closes the export's connections and waits for their I/O to complete.
    pub async fn end(&self) {
        self.life.take();
        self.left.wake();
        self.left.until(|| self.connections.get() == 0).await;
    }

    /// Waits until the first connection has ended, or until none has arrived in time. Returns false if the export was
    /// removed in the meantime.
    pub async fn wait_until_unused(&self, core: &Core) -> bool {
        let is_removed = || self.life.borrow().is_none();
        core.timeout(FIRST_CONNECTION_NS, self.left.until(|| self.was_connected.get() || is_removed())).await;
        self.left.until(|| self.connections.get() == 0).await;
        !is_removed()
    }

    fn accepts_connection(&self) -> bool {
        self.connections.get() < CONNECTIONS_MAX && !(self.config.temporary && self.was_connected.get())
    }

    fn offer(&self) -> Offer {
        let info = self.desc.entry().bdev.info();
        Offer {
            name: self.config.name.clone(),
            bytes: info.num_blocks * u64::from(info.block_size),
            block_size: info.block_size,
            read_only: self.config.read_only || !info.io_types.write,
            trims: info.io_types.unmap,
        }
    }
}

type Exports = RefCell<BTreeMap<String, Rc<Export>>>;

/// An NBD server. It listens until it is dropped.
pub struct Server {
    pub exports: Rc<Exports>,
    address: String,
    _accepting: RemoteHandle<()>,
}

impl Server {
    /// Listens on an IP address and port, or on the absolute path of a Unix socket.
    pub fn start(app: &App, address: &str) -> io::Result<Self> {
        let listener = match address.parse() {
            Ok(address) => app.net().listen(address)?,
            Err(_) if address.starts_with('/') => Box::new(listen_at_path(Path::new(address))?),
            Err(_) => return Err(io::Error::other("an IP address with a port, or an absolute path, is allowed")),
        };
        let exports = Rc::default();
        let (task, handle) = accept(app.clone(), listener, Rc::clone(&exports)).remote_handle();
        app.core().spawn(task);
        Ok(Self { exports, address: address.to_owned(), _accepting: handle })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if self.address.starts_with('/') {
            let _ = std::fs::remove_file(&self.address);
        }
    }
}

async fn accept(app: App, mut listener: Box<dyn Listener>, exports: Rc<Exports>) {
    let core = app.core().clone();
    let watched = Watched::new(&core, listener.raw());
    for number in 0.. {
        let stream = listener::accept(&core, KIND, &watched, || listener.accept()).await;
        // Capture the exports now. If an export is replaced during the handshake, the client must not get a different
        // bdev than the one that was announced to it.
        let known = exports.borrow().values().map(|export| (export.offer(), Rc::downgrade(export))).unzip();
        let served = connection(app.clone(), stream, known, number);
        core.spawn(served.map(|outcome| tracing::debug!(?outcome, "NBD connection closed")));
    }
}

async fn connection(
    app: App,
    stream: Box<dyn Stream>,
    (offers, exports): (Vec<Offer>, Vec<Weak<Export>>),
    number: usize,
) -> io::Result<()> {
    let core = app.core();
    let pending = app.module(|| Pending(Pool::new(KIND, PENDING_MAX)));
    let source = stream.source();
    let haggle = handshake::run(core, stream, &offers, async || core.sleep(OPTION_PAUSE_NS).await);
    let agreed = pending.0.guard(core, source, haggle).await;
    let Some((agreed, stream)) = agreed.ok_or(ErrorKind::TimedOut)?? else { return Ok(()) };
    let export = exports.iter().filter_map(Weak::upgrade).find(|export| export.config.name == agreed.offer.name);
    let export = export.filter(|export| export.accepts_connection()).ok_or(ErrorKind::ConnectionRefused)?;
    let entry = Arc::clone(&export.entry);
    let end = export.end.clone();
    let cores = core.data_cores();
    let to = entry.bdev.home().unwrap_or(cores[number % cores.len()]);
    let serve = async move |core: Core| {
        let settle = |on| {
            let bdev = Arc::clone(&entry.bdev);
            core.call_async(on, move |core| transmission::settle(core.clone(), bdev))
        };
        // Wait for the I/O of older connections on all cores first, so that it cannot overwrite the writes of a
        // reconnected client.
        core.timeout(HANDSHAKE_NS, join_all(cores.into_iter().map(settle))).await.ok_or(ErrorKind::TimedOut)?;
        let chan = entry.open(&core).map_err(io::Error::other)?;
        transmission::serve(core.clone(), Socket::new(&core, stream), chan, agreed, end).await
    };
    export.connections.update(|count| count + 1);
    engine_app::events::connections_changed(core, &export.config.bdev_name);
    export.was_connected.set(true);
    let outcome = core.call_async(to, move |core| serve(core.clone())).await;
    export.connections.update(|count| count - 1);
    engine_app::events::connections_changed(core, &export.config.bdev_name);
    export.left.wake();
    outcome.unwrap_or(Ok(()))
}
