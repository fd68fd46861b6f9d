//! The association of a server with its volume's engine, across reconnections and moves.
//!
//! *Flow.* The session prefers the newest path. Without an association, it tries all paths in turn. A new association
//! replaces the current one only after it has been established, so a rejected path or key does not interrupt I/O.
//!
//! *Invariants.* At most one association carries I/O. A command that an association did not complete is repeated only on
//! one that began to connect after the first was closed. The target then finishes the original first (host reconnection,
//! rule 17).
//!
//! *Failures.* A timeout, a path error or the loss of a queue ends the association. The session never gives up.
//!
//! # Example: the keys are rotated during a write
//!
//! 1. The supervisor adds a path with the new keys. The session connects it while the old path carries I/O.
//! 2. The session closes the old association, which has a write in flight.
//! 3. The target has admitted the new association before it received that write, so the session closes that one too.
//! 4. The next association is established after the write has completed or was dropped, and carries its repetition.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::{Rc, Weak};

use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use engine_reactor::net::KernelNet;
use engine_reactor::wait::Waiters;
use engine_rpc::initiator::{Identity, Keys, Path};
use futures::future::{Either, select};
use nvme_auth::psk::Psk;
use nvme_auth::{Algorithms, Concatenation, Secret, Terms};
use nvme_initiator::controller::connect_socket;
use nvme_initiator::{
    Command, Conn, Controller, ControllerEvents, ControllerParams, HostError, Loss, NamespaceInfo, Owner, open_queue,
};
use nvme_transport::keys::{HostKeys, KeyNames};
use nvme_wire::features::AsyncEvent;
use nvme_wire::{Cqe, Status};

use crate::message::{self, Desired, Namespace};

/// Time after which an unresponsive engine counts as lost, in milliseconds.
const KEEP_ALIVE_MS: u32 = 15_000;
const SOCKET_TIMEOUT_NS: Nanos = 3 * NANOS_PER_S;
const COMMAND_TIMEOUT_NS: Nanos = 30 * NANOS_PER_S;
/// The first pause between attempts. It doubles with each failure.
const PAUSE_MIN_NS: Nanos = 50 * NANOS_PER_MS;
const PAUSE_MAX_NS: Nanos = 500 * NANOS_PER_MS;
const QUEUE_ENTRIES: u16 = 128;

/// The receiver of a session's events. A session never calls it from within [`Session::submit`].
pub trait Client {
    /// The command with this tag has completed.
    fn completed(self: Rc<Self>, tag: u64, status: Status);
    /// The association has ended, and none of its commands will complete.
    fn interrupted(self: Rc<Self>);
    /// Commands can be submitted.
    fn connected(self: Rc<Self>);
}

/// A controller and its I/O queue, which are closed when this is dropped.
struct Association {
    core: Core,
    path: String,
    controller: Rc<Controller>,
    queue: Option<(Rc<Conn>, NamespaceInfo)>,
}

impl Drop for Association {
    fn drop(&mut self) {
        self.queue.iter().for_each(|(queue, _)| queue.close(&self.core));
        self.controller.close(&self.core);
    }
}

/// Forwards the events of one association while it is the current one.
struct Listener {
    session: Weak<Session>,
    controller: Weak<Controller>,
}

impl Listener {
    fn session(&self) -> Option<Rc<Session>> {
        let is_own = |current: Rc<Controller>| self.controller.ptr_eq(&Rc::downgrade(&current));
        self.session.upgrade().filter(|session| session.controller().is_some_and(is_own))
    }
}

impl Owner for Listener {
    fn completed(self: Rc<Self>, _: &Core, tag: u64, cqe: &Cqe) {
        let Some(session) = self.session() else { return };
        session.in_flight.set(session.in_flight.get() - 1);
        session.client.upgrade().into_iter().for_each(|client| client.completed(tag, cqe.status()));
    }

    fn lost(self: Rc<Self>, _: &Core, loss: &Loss) {
        self.session().into_iter().for_each(|session| session.end_association(loss));
    }
}

impl ControllerEvents for Listener {
    fn event(self: Rc<Self>, _: &Core, _: AsyncEvent) {
        if let Some(session) = self.session() {
            session.has_event.set(true);
            session.changed.wake();
        }
    }

    fn lost(self: Rc<Self>, core: &Core, loss: &Loss) {
        Owner::lost(self, core, loss);
    }
}

pub struct Session {
    core: Core,
    client: Weak<dyn Client>,
    desired: RefCell<Desired>,
    /// Rises with each change of the paths.
    version: Cell<u64>,
    pub status: RefCell<message::Status>,
    /// Woken after every change of the session.
    pub changed: Waiters,
    current: RefCell<Option<Association>>,
    /// Number of commands that the current association has not completed.
    in_flight: Cell<usize>,
    /// Number of associations that have ended with such commands.
    interruptions: Cell<u64>,
    /// Whether the controller has reported a change that has not been read.
    has_event: Cell<bool>,
}

/// Parses the keys of a path.
///
/// # Errors
/// A key is malformed. The error does not contain it.
pub fn host_keys(identity: &Identity, keys: &Keys) -> Result<HostKeys, HostError> {
    let invalid = |field| HostError::Invalid { field, value: "(hidden)".to_owned(), allowed: "the key is malformed" };
    let secret = |text: &str| Secret::parse(text.as_bytes()).map_err(|_| invalid("DH-HMAC-CHAP key"));
    let parsed = HostKeys::default();
    if let Some(own) = &keys.host {
        let terms = Terms {
            hostnqn: identity.host.clone(),
            subnqn: identity.nqn.clone(),
            host_secret: secret(own)?,
            controller_secret: keys.controller.as_ref().map(|text| secret(text)).transpose()?,
            algorithms: Algorithms::default(),
            concatenation: Concatenation::None,
        };
        parsed.set(KeyNames::default(), Some(terms));
    }
    if let Some(psk) = &keys.psk {
        parsed.set_psk(Some((String::new(), Psk::parse(psk.as_bytes()).map_err(|_| invalid("TLS key"))?)));
    }
    Ok(parsed)
}

impl Session {
    pub fn new(core: &Core, client: Weak<dyn Client>, desired: Desired) -> Self {
        Self {
            core: core.clone(),
            client,
            status: message::Status { namespace: desired.namespace, ..Default::default() }.into(),
            desired: desired.into(),
            version: Cell::new(0),
            changed: Waiters::default(),
            current: RefCell::new(None),
            in_flight: Cell::new(0),
            interruptions: Cell::new(0),
            has_event: Cell::new(false),
        }
    }

    /// Applies a message of the supervisor.
    pub fn update(&self, desired: Desired) {
        let has = |name: &String| desired.paths.iter().any(|path| path.name == *name);
        self.status.borrow_mut().failures.retain(|name, _| has(name));
        let is_removed = self.current.borrow().as_ref().is_some_and(|current| !has(&current.path));
        if self.desired.borrow().paths != desired.paths {
            self.version.set(self.version.get() + 1);
        }
        self.desired.replace(desired);
        if is_removed {
            self.end_association(&"the path was removed");
        }
        self.changed.wake();
    }

    /// Sends the command that `command` builds. Returns false if there is no association, or its queue is full.
    pub fn submit(&self, tag: u64, command: impl FnOnce(&NamespaceInfo) -> Command) -> bool {
        let current = self.current.borrow();
        let Some((queue, namespace)) = current.as_ref().and_then(|current| current.queue.as_ref()) else {
            return false;
        };
        let is_sent = queue.room() > 0 && queue.submit(&self.core, command(namespace), tag, COMMAND_TIMEOUT_NS).is_ok();
        self.in_flight.set(self.in_flight.get() + usize::from(is_sent));
        is_sent
    }

    /// Closes the current association, if there is one.
    pub fn end_association(&self, why: &dyn std::fmt::Display) {
        let Some(association) = self.current.take() else { return };
        tracing::info!(nqn = self.desired.borrow().identity.nqn, path = association.path, "disconnected: {why}");
        drop(association);
        self.interruptions.set(self.interruptions.get() + u64::from(self.in_flight.take() > 0));
        self.status.borrow_mut().serving = None;
        self.client.upgrade().into_iter().for_each(Client::interrupted);
        self.changed.wake();
    }

    fn controller(&self) -> Option<Rc<Controller>> {
        self.current.borrow().as_ref().map(|current| Rc::clone(&current.controller))
    }

    /// Returns the path to try after this many failed attempts, or `None` if the newest one carries the I/O.
    fn next_path(&self, failures: usize) -> Option<Path> {
        let paths = &self.desired.borrow().paths;
        match &*self.current.borrow() {
            Some(current) => paths.last().filter(|newest| newest.name != current.path).cloned(),
            None => paths.iter().rev().nth(failures % paths.len().max(1)).cloned(),
        }
    }

    /// Keeps an association on the best path.
    pub async fn maintain(self: Rc<Self>) {
        let mut failures = 0;
        let mut version = self.version.get();
        loop {
            self.changed.until(|| self.next_path(0).is_some()).await;
            if version != self.version.get() {
                version = self.version.get();
                failures = 0;
            }
            let Some(path) = self.next_path(failures) else { continue };
            let interruptions = self.interruptions.get();
            let is_outdated = || self.version.get() != version;
            let result = match select(pin!(self.connect(&path)), pin!(self.changed.until(is_outdated))).await {
                Either::Left((result, _)) if !is_outdated() => result,
                _ => continue,
            };
            match result {
                Ok(association) => {
                    self.end_association(&"a newer path has taken over");
                    if self.interruptions.get() == interruptions {
                        self.install(association);
                    }
                    failures = 0;
                }
                Err(error) => {
                    let error = format!("cannot connect to {}: {error}", path.address);
                    if self.status.borrow_mut().failures.insert(path.name, error.clone()).is_none() {
                        tracing::warn!(nqn = self.desired.borrow().identity.nqn, "{error}");
                    }
                    self.changed.wake();
                    failures += 1;
                }
            }
            // The pause also limits the rate of associations that end at once.
            let pause = (PAUSE_MIN_NS << failures.min(8)).min(PAUSE_MAX_NS);
            self.core.timeout(pause, self.changed.until(is_outdated)).await;
        }
    }

    async fn connect(self: &Rc<Self>, path: &Path) -> Result<Association, HostError> {
        let core = &self.core;
        let identity = self.desired.borrow().identity.clone();
        let params = ControllerParams {
            address: path.address,
            from: None,
            keys: host_keys(&identity, &path.keys)?,
            subnqn: identity.nqn,
            hostnqn: identity.host,
            hostid: identity.host_id.into_bytes(),
            header_digest: false,
            data_digest: false,
            keep_alive_ms: KEEP_ALIVE_MS,
            disable_sq_flow_control: false,
            io_queues: 1,
            queue_entries: QUEUE_ENTRIES,
            socket_ns: SOCKET_TIMEOUT_NS,
            connect_ns: COMMAND_TIMEOUT_NS,
            admin_ns: COMMAND_TIMEOUT_NS,
            io_ns: COMMAND_TIMEOUT_NS,
        };
        let controller = Controller::connect(core, &KernelNet, params).await?;
        let mut association = Association {
            core: core.clone(),
            path: path.name.clone(),
            controller: Rc::clone(&controller),
            queue: None,
        };
        let listener = Rc::new(Listener { session: Rc::downgrade(self), controller: Rc::downgrade(&controller) });
        controller.watch(core, listener.clone());
        let namespace = self.inspect(&controller).await?;
        let spec = controller.queue(1);
        let queue = open_queue(core, connect_socket(&KernelNet, &spec.params)?, &spec).await?;
        queue.set_owner(listener);
        association.queue = Some((queue, namespace));
        Ok(association)
    }

    /// Checks that a controller can serve the device's namespace, and records the size of that namespace.
    async fn inspect(&self, controller: &Controller) -> Result<NamespaceInfo, HostError> {
        let invalid = |field, value: String, allowed| HostError::Invalid { field, value, allowed };
        if !controller.is_accessible(&self.core).await? {
            return Err(invalid("path", "inaccessible".to_owned(), "no engine serves the volume here"));
        }
        let info = controller.namespaces(&self.core).await?.into_iter().next();
        let info = info.ok_or_else(|| invalid("namespace", "missing".to_owned(), "a volume has one namespace"))?;
        let block_size = info.limits.block_size;
        let size = info.blocks.saturating_mul(block_size.into());
        let found = Namespace { uuid: info.uuid.unwrap_or_default(), block_size, size };
        let mut status = self.status.borrow_mut();
        let known = status.namespace.get_or_insert(found);
        if (known.uuid, known.block_size) != (found.uuid, found.block_size) {
            return Err(invalid("namespace", found.uuid.to_string(), "the device belongs to another volume"));
        }
        known.size = known.size.max(size);
        Ok(info)
    }

    fn install(&self, association: Association) {
        let path = association.path.clone();
        tracing::info!(nqn = self.desired.borrow().identity.nqn, path, "connected");
        self.current.replace(Some(association));
        self.status.borrow_mut().failures.remove(&path);
        self.status.borrow_mut().serving = Some(path);
        // Events and losses were ignored while the association was not the current one.
        self.has_event.set(true);
        self.changed.wake();
        self.client.upgrade().into_iter().for_each(Client::connected);
    }

    /// Reads the state of the namespace after each event of the controller, and when the supervisor asks for it.
    pub async fn refresh(self: Rc<Self>) {
        loop {
            let is_requested = || self.desired.borrow().refresh > self.status.borrow().refreshed;
            self.changed.until(|| self.controller().is_some() && (self.has_event.get() || is_requested())).await;
            let Some(controller) = self.controller() else { continue };
            self.has_event.set(false);
            let request = self.desired.borrow().refresh;
            let read = async {
                self.inspect(&controller).await?;
                match controller.health_log(&self.core).await {
                    Err(HostError::Command { status, .. })
                        if status.is(Status::INVALID_FIELD) || status.is(Status::INVALID_LOG_PAGE) =>
                    {
                        Ok(Vec::new())
                    }
                    result => result,
                }
            };
            match read.await {
                Ok(log) => {
                    let mut status = self.status.borrow_mut();
                    status.refreshed = request;
                    status.health_log = log;
                }
                Err(error) if self.controller().is_some_and(|current| Rc::ptr_eq(&current, &controller)) => {
                    self.end_association(&error);
                }
                Err(_) => {}
            }
            self.changed.wake();
        }
    }
}
