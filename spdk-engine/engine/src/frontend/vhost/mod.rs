//! The vhost-user-blk frontend, which exposes a device as a virtio disk of a virtual machine. The engine reads the
//! queues directly in guest memory. This module has the controllers and their RPC methods.
//!
//! *Flow.* A controller listens → `session` handles the peer's `message`s on the control core → each `ring` runs on the
//! core of the disk's port, parses requests with `blk`, and logs them in `inflight` for the next process.
//!
//! *Invariants.* A controller serves one peer at a time, and refuses the others, also across a restart (`holder`).
//! A connection becomes the peer only when it has sent a complete message, so an idle connection cannot block others. A
//! controller outlives its device ([`crate::frontend`]). The guest is not trusted. Any process that can reach the socket is
//! trusted: it may use the disk, and could crash the engine by truncating memory that it has shared.

mod blk;
mod holder;
mod inflight;
mod message;
mod ring;
mod session;
pub(crate) mod sys;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::os::fd::AsRawFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::pin::pin;
use std::rc::Rc;

use engine_rpc::frontend::{VhostAttach, VhostDetach, VhostSocket};
use futures::future::{Either, select};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::app::App;
use crate::frontend::{self, DeviceHandle, peer_start, refusal};
use crate::listener::{self, Pool, listen_at_path};
use crate::nvmf::log_limit::LogLimit;
use crate::reactor::Core;
use crate::reactor::driver::{NANOS_PER_MS, Nanos};
use crate::reactor::net::Stream;
use crate::reactor::socket::Watched;
use crate::reactor::wait::Waiters;
use crate::rpc::params::decode;
use crate::rpc::{Methods, RpcError, RpcResult, When};
use blk::SERIAL_BYTES;
use holder::Holder;
use session::Session;

const TRANSPORT: &str = "vhost_user_blk";
/// Name of these listeners in the log.
const KIND: &str = "vhost-user";
/// Connections of all controllers that have not sent a complete message yet.
const PENDING_MAX: usize = 256;
/// The pause after each session.
const PAUSE_NS: Nanos = 10 * NANOS_PER_MS;

/// The directory for the sockets of controllers whose names are not absolute paths. Defaults to the working directory.
#[derive(Debug, Default)]
pub struct SocketDir(pub RefCell<PathBuf>);

#[derive(Default)]
struct Controllers(RefCell<BTreeMap<String, Rc<Controller>>>);

struct Pending(Rc<Pool>);

struct Controller {
    config: VhostAttach,
    socket: PathBuf,
    device_handle: Rc<DeviceHandle>,
    session: RefCell<Option<Rc<Session>>>,
    /// Set once the reservation has been read.
    holder: RefCell<Option<Rc<Holder>>>,
    is_ending: Cell<bool>,
    has_ended: Cell<bool>,
    changed: Waiters,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Get {
    name: Option<String>,
}

fn invalid() -> RpcError {
    RpcError::invalid_params("Invalid argument")
}

/// Adds this module's methods.
pub fn register(m: &mut Methods) {
    // SPDK's methods use one error code for all failures.
    let as_spdk = |error: RpcError| RpcError::invalid_params(error.message);
    m.add("vhost_create_blk_controller", When::Runtime, move |app, p| async move {
        create(&app, decode(p, invalid)?).await.map(|_| json!(true)).map_err(as_spdk)
    });
    m.add("vhost_delete_controller", When::Runtime, move |app, p| async move {
        let VhostDetach { ctrlr } = decode(p, invalid)?;
        match find(&app, &ctrlr) {
            None => Err(RpcError::errno(libc::ENODEV)),
            Some(controller) if controller.session.borrow().is_some() => Err(RpcError::errno(libc::EBUSY)),
            Some(controller) => delete(&app, &controller).await,
        }
        .map_err(as_spdk)
    });
    m.add("vhost_get_controllers", When::Runtime, |app, p| async move { get(&app, decode(p, invalid)?).await });
    m.add(
        "addax_vhost_attach_controller",
        When::Runtime,
        |app, p| async move { attach(&app, decode(p, invalid)?).await },
    );
    m.add("addax_vhost_detach_controller", When::Runtime, |app, p| async move {
        match find(&app, &decode::<VhostDetach>(p, invalid)?.ctrlr) {
            Some(controller) => delete(&app, &controller).await,
            None => Ok(json!(false)),
        }
    });
    m.add_config("vhost_blk", |app| {
        let saved = |controller: Rc<Controller>| {
            let config = VhostAttach { dev_name: controller.device_handle.bdev_name()?, ..controller.config.clone() };
            Some(("vhost_create_blk_controller".to_owned(), json!(config)))
        };
        all(app).into_iter().filter_map(saved).collect()
    });
}

fn all(app: &App) -> Vec<Rc<Controller>> {
    app.module(Controllers::default).0.borrow().values().cloned().collect()
}

fn find(app: &App, name: &str) -> Option<Rc<Controller>> {
    app.module(Controllers::default).0.borrow().get(name).cloned()
}

async fn attach(app: &App, config: VhostAttach) -> RpcResult {
    let Some(controller) = find(app, &config.ctrlr) else {
        return Ok(json!(VhostSocket { socket: create(app, config).await?.socket.clone() }));
    };
    let uuid =
        app.registry().find(&config.dev_name).ok_or_else(|| frontend::missing(&config.dev_name))?.bdev.info().uuid;
    let has = &controller.config;
    let ctrlr = &config.ctrlr;
    if controller.is_ending.get() {
        return Err(refusal(libc::EBUSY, format!("ctrlr {ctrlr:?} is being deleted")));
    }
    if (uuid, config.readonly, &config.serial) != (controller.device_handle.shape.uuid, has.readonly, &has.serial) {
        return Err(refusal(libc::EEXIST, format!("ctrlr {ctrlr:?} serves another device, or with other options")));
    }
    if config.min_peer_start_ms != has.min_peer_start_ms {
        // The current peer was accepted under the old limit.
        delete(app, &controller).await?;
        return Ok(json!(VhostSocket { socket: create(app, config).await?.socket.clone() }));
    }
    controller.device_handle.resume(&config.dev_name).await?;
    Ok(json!(VhostSocket { socket: controller.socket.clone() }))
}

async fn create(app: &App, config: VhostAttach) -> Result<Rc<Controller>, RpcError> {
    let VhostAttach { ctrlr, serial, .. } = &config;
    if let Some(other) = config.transport.as_ref().filter(|transport| *transport != TRANSPORT) {
        return Err(refusal(libc::EINVAL, format!("transport {other:?}: {TRANSPORT} is allowed")));
    }
    if let Some(text) = serial.as_ref().filter(|text| text.len() > SERIAL_BYTES || !text.is_ascii()) {
        return Err(refusal(
            libc::EINVAL,
            format!("serial {text:?}: at most {SERIAL_BYTES} ASCII characters are allowed"),
        ));
    }
    let taken = || find(app, ctrlr).map_or(Ok(()), |_| Err(RpcError::errno(libc::EEXIST)));
    taken()?;
    let cores = frontend::cores(app, config.cpumask.as_deref())?;
    let device_handle = DeviceHandle::new(app, "vhost", &config.dev_name, config.readonly, &cores).await?;
    let socket = app.module(SocketDir::default).0.borrow().join(ctrlr);
    let listen = || {
        listen_at_path(&socket).map_err(|error| {
            refusal(error.raw_os_error().unwrap_or(libc::EINVAL), format!("socket {}: {error}", socket.display()))
        })
    };
    let listener = match taken().and_then(|()| listen()) {
        Ok(listener) => listener,
        Err(error) => return device_handle.close().await.and(Err(error)),
    };
    let session = Default::default();
    let holder = Default::default();
    let is_ending = Default::default();
    let has_ended = Default::default();
    let changed = Default::default();
    let controller =
        Rc::new(Controller { config, socket, device_handle, session, holder, is_ending, has_ended, changed });
    let told = Rc::downgrade(&controller);
    controller.device_handle.on_resize(move || {
        told.upgrade().and_then(|told| told.session.borrow().clone()).inspect(|session| session.announce_size());
    });
    app.module(Controllers::default).0.borrow_mut().insert(controller.config.ctrlr.clone(), Rc::clone(&controller));
    app.core().spawn(Rc::clone(&controller).listen(app.core().clone(), listener));
    Ok(controller)
}

/// Accepts connections until one has sent a complete message, and closes the others. `early` was already accepted.
async fn next_peer(
    core: &Core,
    watched: &Watched,
    listener: &UnixListener,
    config: &VhostAttach,
    holder: &Holder,
    early: Option<UnixStream>,
) -> UnixStream {
    let pending = core.local(|| Pending(Pool::new(KIND, PENDING_MAX)));
    let mut handshakes = FuturesUnordered::new();
    let later = futures::stream::repeat(()).then(|()| listener::accept(core, KIND, watched, || listener.accept()));
    let mut accepted = pin!(futures::stream::iter(early).chain(later.map(|(socket, _)| socket)));
    loop {
        futures::select_biased! {
            peer = handshakes.select_next_some() => if let Some(Ok(peer)) = peer {
                return peer;
            },
            next = accepted.next().fuse() => if let Some(socket) = next {
                let source = socket.source();
                if peer_start::is_refused(core, &config.ctrlr, source, config.min_peer_start_ms) || holder.refuses(source) {
                    drop(socket);
                } else {
                    handshakes.push(pending.0.guard(core, source, session::first_message(core, socket)));
                }
            },
        }
    }
}

/// Closes new connections while `peer` is connected, and returns the first one after that. A virtual machine that was left
/// waiting could take the disk from the running one at the next restart of the engine.
async fn refuse_others(
    core: &Core,
    watched: &Watched,
    listener: &UnixListener,
    ctrlr: &str,
    peer: &UnixStream,
) -> UnixStream {
    loop {
        let (socket, _) = listener::accept(core, KIND, watched, || listener.accept()).await;
        let is_connected = match sys::peek(peer, &mut [0]) {
            Ok(count) => count > 0,
            Err(error) => error.kind() == ErrorKind::WouldBlock,
        };
        if !is_connected {
            return socket;
        }
        if let Some(left_out) = core.local(LogLimit::default).allow(core.now()) {
            tracing::warn!(ctrlr, peer = ?socket.source(), left_out, "refused a client: another client is using the disk");
        }
    }
}

impl Controller {
    async fn listen(self: Rc<Self>, core: Core, listener: UnixListener) {
        let watched = Watched::new(&core, listener.as_raw_fd());
        let end = || self.changed.until(|| self.is_ending.get());
        let text = self.config.serial.clone().unwrap_or_else(|| self.device_handle.shape.uuid.simple().to_string());
        let serial = std::array::from_fn(|at| text.as_bytes().get(at).copied().unwrap_or(0));
        let holder = Rc::new(Holder::load(&core, &self.socket).await);
        self.holder.replace(Some(Rc::clone(&holder)));
        if holder.awaited_pid().is_some() {
            crate::events::connections_changed(&core, &self.config.dev_name);
        }
        let mut early = None;
        loop {
            let peer = match select(
                pin!(end()),
                pin!(next_peer(&core, &watched, &listener, &self.config, &holder, early.take())),
            )
            .await
            {
                Either::Left(_) => break,
                Either::Right((peer, _)) => peer,
            };
            holder.hold(peer.source()).await;
            let session = Rc::new(Session::new(core.clone(), Rc::clone(&self.device_handle), serial));
            self.session.replace(Some(Rc::clone(&session)));
            crate::events::connections_changed(&core, &self.config.dev_name);
            let outcome = {
                let serving = pin!(session.serve(&peer, end()));
                let refusing = pin!(refuse_others(&core, &watched, &listener, &self.config.ctrlr, &peer));
                match select(serving, refusing).await {
                    Either::Left((outcome, _)) => outcome,
                    Either::Right((next, serving)) => {
                        early = Some(next);
                        serving.await
                    }
                }
            };
            drop(peer);
            if let Err(error) = outcome {
                tracing::warn!(ctrlr = self.config.ctrlr, %error, "a vhost-user connection has failed");
            }
            self.session.take();
            crate::events::connections_changed(&core, &self.config.dev_name);
            drop(session);
            holder.release().await;
            core.sleep(PAUSE_NS).await;
        }
        holder.release().await;
        let _ = std::fs::remove_file(&self.socket);
        self.has_ended.set(true);
        self.changed.wake();
    }
}

async fn delete(app: &App, controller: &Rc<Controller>) -> RpcResult {
    controller.is_ending.set(true);
    controller.changed.wake();
    // This wait is bounded because stopping a ring has a timeout.
    controller.changed.until(|| controller.has_ended.get()).await;
    let closed = controller.device_handle.close().await;
    app.module(Controllers::default).0.borrow_mut().retain(|_, other| !Rc::ptr_eq(other, controller));
    closed.map(|()| json!(true))
}

async fn get(app: &App, Get { name }: Get) -> RpcResult {
    let chosen = match name {
        Some(name) => vec![find(app, &name).ok_or_else(|| RpcError::internal("No such device"))?],
        None => all(app),
    };
    let mut told = Vec::new();
    for controller in chosen {
        let Controller { config, device_handle, .. } = &*controller;
        let port = controller.device_handle.port;
        let requests = app.core().call(device_handle.core, move |core| port.on(core).requests()).await;
        let session = controller.session.borrow().as_ref().map(|session| {
            json!({ "vid": 0, "id": 0, "name": format!("{}s0", config.ctrlr), "started": session.queues() > 0,
                "max_queues": session.queues(), "inflight_task_cnt": requests })
        });
        let block = json!({ "readonly": device_handle.shape.read_only, "bdev": device_handle.bdev_name(), "transport": TRANSPORT });
        let mut entry = json!({ "ctrlr": config.ctrlr, "cpumask": frontend::cpumask(app, &[device_handle.core]),
            "delay_base_us": 0, "iops_threshold": 60_000, "socket": controller.socket, "sessions": session.as_slice(),
            "backend_specific": { "block": block } });
        if let Some(pid) = controller.holder.borrow().as_ref().and_then(|holder| holder.awaited_pid()) {
            entry["addax_awaited_pid"] = json!(pid);
        }
        told.push(entry);
    }
    Ok(Value::Array(told))
}
