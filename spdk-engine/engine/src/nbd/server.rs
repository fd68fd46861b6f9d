//! A listening socket with its exports, on the control core. Handshakes happen here; then a connection moves to a data core.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::rc::{Rc, Weak};
use std::sync::Arc;

use futures::channel::oneshot;
use futures::future::{FutureExt, RemoteHandle, Shared, join_all};

use super::wire::Offer;
use super::{Exported, handshake, transmission};
use crate::app::App;
use crate::bdev::registry::Desc;
use crate::reactor::Core;
use crate::reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use crate::reactor::net::{Listener, Stream};
use crate::reactor::socket::{Socket, Watched};
use crate::reactor::wait::Waiters;

/// Connections of one socket that are in their handshake, and how long that may take.
const HANDSHAKES_MAX: usize = 256;
const HANDSHAKE_NS: Nanos = 10 * NANOS_PER_S;
/// Connections of one export.
const CONNECTIONS_MAX: usize = 16;
/// The rest after each connection and each option, in which the core serves others; and after an error of the listener.
const REST_NS: Nanos = NANOS_PER_MS / 10;
const RETRY_NS: Nanos = 100 * NANOS_PER_MS;

/// A device under a name.
pub struct Export {
    pub config: Exported,
    pub connections: Cell<usize>,
    desc: Desc,
    left: Waiters,
    /// Dropped to end all connections.
    life: RefCell<Option<oneshot::Sender<()>>>,
    end: Shared<oneshot::Receiver<()>>,
}

impl Export {
    pub fn new(config: Exported, desc: Desc) -> Rc<Self> {
        let (life, end) = oneshot::channel();
        Rc::new(Self {
            config,
            desc,
            connections: Cell::new(0),
            left: Waiters::default(),
            life: Some(life).into(),
            end: end.shared(),
        })
    }

    /// Ends its connections; ready when their I/O has completed.
    pub async fn end(&self) {
        self.life.take();
        self.left.until(|| self.connections.get() == 0).await;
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

/// Listens until it is dropped.
pub struct Server {
    pub exports: Rc<Exports>,
    address: String,
    _accepting: RemoteHandle<()>,
}

impl Server {
    /// Listens at an IP address with a port, or at the absolute path of a Unix socket.
    pub fn start(app: &App, address: &str) -> io::Result<Self> {
        let listener = match address.parse() {
            Ok(address) => app.net().listen(address)?,
            Err(_) if address.starts_with('/') => Box::new(listen_at_path(address)?),
            Err(_) => return Err(io::Error::other("an IP address with a port, or an absolute path, is allowed")),
        };
        let exports = Rc::default();
        let (task, handle) = accept(app.core().clone(), listener, Rc::clone(&exports)).remote_handle();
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

/// Takes the place of a socket that a dead process has left, and of nothing else.
pub fn listen_at_path(path: &str) -> io::Result<UnixListener> {
    let is_socket = std::fs::symlink_metadata(path).is_ok_and(|meta| meta.file_type().is_socket());
    if is_socket && UnixStream::connect(path).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused) {
        std::fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

async fn accept(core: Core, mut listener: Box<dyn Listener>, exports: Rc<Exports>) {
    let watched = Watched::new(&core, listener.raw());
    let handshakes = Rc::new(());
    for number in 0.. {
        match watched.read(|| listener.accept()).await {
            Ok(_) if Rc::strong_count(&handshakes) > HANDSHAKES_MAX => {}
            Ok(stream) => {
                // A name that is given to another device meanwhile must not lead there.
                let known = exports.borrow().values().map(|export| (export.offer(), Rc::downgrade(export))).unzip();
                let served = connection(core.clone(), stream, known, Rc::clone(&handshakes), number);
                core.spawn(served.map(|outcome| tracing::debug!(?outcome, "an NBD connection has ended")));
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept an NBD connection");
                core.sleep(RETRY_NS).await;
            }
        }
        core.sleep(REST_NS).await;
    }
}

async fn connection(
    core: Core,
    stream: Box<dyn Stream>,
    (offers, exports): (Vec<Offer>, Vec<Weak<Export>>),
    in_handshake: Rc<()>,
    number: usize,
) -> io::Result<()> {
    let socket = Socket::new(&core, stream);
    let agreed = core.timeout(HANDSHAKE_NS, handshake::run(&socket, &offers, async || core.sleep(REST_NS).await)).await;
    drop(in_handshake);
    let Some(agreed) = agreed.ok_or(ErrorKind::TimedOut)?? else { return Ok(()) };
    let export = exports.iter().filter_map(Weak::upgrade).find(|export| export.config.name == agreed.offer.name);
    let export =
        export.filter(|export| export.connections.get() < CONNECTIONS_MAX).ok_or(ErrorKind::ConnectionRefused)?;
    let (entry, end, stream) = (Arc::clone(export.desc.entry()), export.end.clone(), socket.into_stream());
    let cores = core.data_cores();
    let to = entry.bdev.home().unwrap_or(cores[number % cores.len()]);
    let serve = async move |core: Core| {
        let settle = |on| {
            let bdev = Arc::clone(&entry.bdev);
            core.call_async(on, move |core| transmission::settle(core.clone(), bdev))
        };
        core.timeout(HANDSHAKE_NS, join_all(cores.into_iter().map(settle))).await.ok_or(ErrorKind::TimedOut)?;
        let chan = entry.open(&core).map_err(io::Error::other)?;
        transmission::serve(core.clone(), Socket::new(&core, stream), chan, agreed, end).await
    };
    export.connections.update(|count| count + 1);
    let outcome = core.call_async(to, move |core| serve(core.clone())).await;
    export.connections.update(|count| count - 1);
    export.left.wake();
    outcome.unwrap_or(Ok(()))
}
