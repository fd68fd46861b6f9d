//! One association between this host and a subsystem, on one core. Like a real host, it reconnects after a connection
//! loss and resends the I/O that was in flight.
//!
//! *States.* Up: the controller and its I/O queues are connected. Down: reconnecting, with a backoff that starts at
//! [`BACKOFF_FIRST_NS`], for at most [`SessionParams::ctrl_loss_ns`]. Dead: reconnecting timed out, and all I/O fails.
//!
//! *Invariants.* A submitted I/O completes exactly once, through [`IoSink::io_done`], and never from inside
//! [`Session::submit`]. It is resent only after its socket is closed or after it failed.
//!
//! *Retries.* All in-flight I/O is retried after a connection loss. Path errors and aborts due to queue deletion are
//! retried until the controller loss timeout. Other errors without Do Not Retry are retried at most [`RETRIES_MAX`]
//! times. The remaining errors are returned to the caller.
//!
//! *Paths.* With [`SessionParams::standby`], each attempt to reconnect uses the next path, and a path error ends the
//! association.
//!
//! *Failures.* As in Linux, the loss of any queue ends the whole association.
//!
//! # Example
//! A target restarts while a write is in flight. The session goes from `Up` to `Down`, closes its sockets and keeps the
//! write. Once an attempt to reconnect succeeds, the session is `Up` and resends the write, so the caller sees one slow
//! completion. If the target stays away beyond the controller loss timeout, the session is `Dead` and the write fails.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::rc::Rc;

use addax_hugepages::BufSlice;
use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use engine_reactor::net::Net;
use nvme_initiator::controller::connect_socket;
use nvme_initiator::{
    Command, Conn, Controller, ControllerEvents, ControllerParams, Data, HostError, Loss, NamespaceInfo, Owner,
    open_queue,
};
use nvme_wire::command::{BlockRange, IoCommand};
use nvme_wire::features::AsyncEvent;
use nvme_wire::{Cqe, Sgl, Status};
use serde::Serialize;
use slab::Slab;

/// Delay before the first reconnect attempt, and before a failed I/O is retried.
pub const BACKOFF_FIRST_NS: Nanos = 100 * NANOS_PER_MS;
/// Maximum delay between reconnect attempts.
pub const BACKOFF_MAX_NS: Nanos = 500 * NANOS_PER_MS;
/// Maximum number of retries for an I/O that failed without Do Not Retry.
pub const RETRIES_MAX: u32 = 5;
/// Maximum number of connection errors kept for the report.
const MESSAGES_MAX: usize = 16;
/// Time in which a target must remove the controller of a probe.
const PROBE_GONE_NS: Nanos = 2000 * NANOS_PER_MS;

/// Connection parameters and timeouts.
#[derive(Debug, Clone)]
pub struct SessionParams {
    pub controller: ControllerParams,
    /// Further paths to the subsystem.
    pub standby: Vec<SocketAddr>,
    pub nsid: u32,
    /// Requested number of I/O queues.
    pub queues: u16,
    /// Time limit for reconnecting and for retrying an I/O.
    pub ctrl_loss_ns: Nanos,
}

/// The operation of an I/O request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Op {
    Read,
    Write,
    /// Flushes the namespace, whatever the range and the buffer of the request.
    Flush,
}

/// An I/O request.
#[derive(Debug, Clone)]
pub struct SessionIo {
    pub op: Op,
    pub lba: u64,
    pub blocks: u32,
    pub buf: BufSlice,
    /// Returned with the completion.
    pub tag: u64,
}

/// Receives I/O completions.
pub trait IoSink {
    /// Called when an I/O completes.
    fn io_done(self: Rc<Self>, core: &Core, tag: u64, result: Result<(), IoError>);
}

/// A permanent I/O failure.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IoError {
    #[error("{0}")]
    Status(Status),
    #[error("connection lost and not restored in time: {0}")]
    Unreachable(String),
}

/// An interval without a connection, in nanoseconds since the start of the session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Outage {
    pub start_ns: Nanos,
    /// Time until the connection was restored or reconnecting timed out.
    pub length_ns: Nanos,
}

/// Statistics of a session.
#[derive(Debug, Clone, Default)]
pub struct SessionStats {
    pub reconnects: u64,
    /// Number of I/O retries.
    pub retries: u64,
    pub outages: Vec<Outage>,
    /// The first few reasons for lost connections and failed connection attempts.
    pub messages: Vec<String>,
}

struct Pending {
    io: SessionIo,
    since: Nanos,
    attempts: u32,
    /// Whether the I/O is in flight on the current association.
    sent: bool,
}

struct Up {
    controller: Rc<Controller>,
    conns: Vec<Rc<Conn>>,
}

enum SessionState {
    Up(Up),
    Down { since: Nanos },
    Dead(String),
}

/// A session; see the module.
pub struct Session {
    core: Core,
    net: Rc<dyn Net>,
    params: SessionParams,
    sink: RefCell<Option<Rc<dyn IoSink>>>,
    state: RefCell<SessionState>,
    namespace: RefCell<NamespaceInfo>,
    pending: RefCell<Slab<Pending>>,
    waiting: RefCell<VecDeque<usize>>,
    next_conn: Cell<usize>,
    /// Index of the standby path to try next. The index after the last one selects the original path.
    next_path: Cell<usize>,
    /// Association counter, used to ignore late events from an earlier association.
    association: Cell<u64>,
    pump_queued: Cell<bool>,
    closed: Cell<bool>,
    began: Nanos,
    stats: RefCell<SessionStats>,
}

impl std::fmt::Debug for Session {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Session").field("subnqn", &self.params.controller.subnqn).finish_non_exhaustive()
    }
}

struct EventHandler {
    session: std::rc::Weak<Session>,
    association: u64,
}

impl EventHandler {
    fn session(&self) -> Option<Rc<Session>> {
        self.session.upgrade().filter(|s| s.association.get() == self.association)
    }
}

impl Owner for EventHandler {
    fn completed(self: Rc<Self>, core: &Core, tag: u64, cqe: &Cqe) {
        if let Some(session) = self.session() {
            session.completed(core, tag as usize, cqe.status());
        }
    }
    fn lost(self: Rc<Self>, _core: &Core, loss: &Loss) {
        if let Some(session) = self.session() {
            session.lost(loss);
        }
    }
}

impl ControllerEvents for EventHandler {
    fn event(self: Rc<Self>, _core: &Core, event: AsyncEvent) {
        tracing::info!(?event, "asynchronous event from the controller");
    }
    fn lost(self: Rc<Self>, _core: &Core, loss: &Loss) {
        if let Some(session) = self.session() {
            session.lost(loss);
        }
    }
}

async fn connect(core: &Core, net: &dyn Net, params: &SessionParams) -> Result<(Up, NamespaceInfo), HostError> {
    let controller = Controller::connect(core, net, params.controller.clone()).await?;
    let made = connect_queues(core, net, params, &controller).await;
    if made.is_err() {
        controller.close(core);
    }
    made
}

/// Identifies the namespace over a temporary association.
///
/// # Errors
/// Returns the error of the first step that failed.
pub async fn probe(core: &Core, net: &dyn Net, params: &SessionParams) -> Result<NamespaceInfo, HostError> {
    let controller = Controller::connect(core, net, params.controller.clone()).await?;
    let namespace = namespace(core, &controller, params.nsid).await;
    controller.shutdown(core).await;
    namespace
}

async fn namespace(core: &Core, controller: &Rc<Controller>, nsid: u32) -> Result<NamespaceInfo, HostError> {
    let namespaces = controller.namespaces(core).await?;
    namespaces.into_iter().find(|n| n.nsid == nsid).ok_or_else(|| HostError::Invalid {
        field: "nsid",
        value: nsid.to_string(),
        allowed: "must be an active namespace of the subsystem",
    })
}

async fn connect_queues(
    core: &Core,
    net: &dyn Net,
    params: &SessionParams,
    controller: &Rc<Controller>,
) -> Result<(Up, NamespaceInfo), HostError> {
    let namespace = namespace(core, controller, params.nsid).await?;
    let queues = u32::from(params.queues).min(controller.io_queues()) as u16;
    let mut conns: Vec<Rc<Conn>> = Vec::new();
    for qid in 1..=queues.max(1) {
        let spec = controller.queue(qid);
        let opened = match connect_socket(net, &spec.params) {
            Ok(stream) => open_queue(core, stream, &spec).await,
            Err(error) => Err(error),
        };
        match opened {
            Ok(conn) => conns.push(conn),
            Err(error) => {
                conns.iter().for_each(|conn| conn.close(core));
                return Err(error);
            }
        }
    }
    Ok((Up { controller: Rc::clone(controller), conns }, namespace))
}

impl Session {
    /// Connects. The attempt is repeated briefly if the target reports an internal error, as SPDK does while it still has
    /// the controller of a [`probe`].
    ///
    /// # Errors
    /// Returns the error of the first step that failed.
    pub async fn open(core: &Core, net: Rc<dyn Net>, params: SessionParams) -> Result<Rc<Self>, HostError> {
        let deadline = core.now() + PROBE_GONE_NS;
        let (up, namespace) = loop {
            match connect(core, &*net, &params).await {
                Err(HostError::Refused { status, .. })
                    if status.is(Status::INTERNAL_ERROR) && core.now() < deadline =>
                {
                    core.sleep(20 * NANOS_PER_MS).await;
                }
                connected => break connected?,
            }
        };
        let session = Rc::new(Self {
            core: core.clone(),
            net,
            params,
            sink: RefCell::new(None),
            state: RefCell::new(SessionState::Down { since: core.now() }),
            namespace: RefCell::new(namespace),
            pending: RefCell::default(),
            waiting: RefCell::default(),
            next_conn: Cell::new(0),
            next_path: Cell::new(0),
            association: Cell::new(0),
            pump_queued: Cell::new(false),
            closed: Cell::new(false),
            began: core.now(),
            stats: RefCell::default(),
        });
        session.on_connected(up);
        Ok(session)
    }

    /// Sets the receiver of I/O completions.
    pub fn set_sink(&self, sink: Rc<dyn IoSink>) {
        *self.sink.borrow_mut() = Some(sink);
    }

    /// The namespace as it was at the last connect.
    #[must_use]
    pub fn namespace(&self) -> NamespaceInfo {
        self.namespace.borrow().clone()
    }

    /// I/O queues connected now.
    #[must_use]
    pub fn queues(&self) -> usize {
        match &*self.state.borrow() {
            SessionState::Up(up) => up.conns.len(),
            _ => 0,
        }
    }

    /// Whether I/O can be sent now.
    #[must_use]
    pub fn is_up(&self) -> bool {
        matches!(*self.state.borrow(), SessionState::Up(_))
    }

    /// The statistics so far.
    #[must_use]
    pub fn stats(&self) -> SessionStats {
        self.stats.borrow().clone()
    }

    /// Queues an I/O.
    pub fn submit(self: &Rc<Self>, io: SessionIo) {
        let pending = Pending { io, since: self.core.now(), attempts: 0, sent: false };
        let key = self.pending.borrow_mut().insert(pending);
        self.waiting.borrow_mut().push_back(key);
        self.queue_pump();
    }

    /// Shuts down the association cleanly.
    pub async fn close(self: &Rc<Self>) {
        self.closed.set(true);
        self.association.set(self.association.get() + 1);
        let state = self.state.replace(SessionState::Dead("closed".to_owned()));
        if let SessionState::Up(up) = state {
            up.conns.iter().for_each(|conn| conn.close(&self.core));
            up.controller.shutdown(&self.core).await;
        }
        drop(self.sink.borrow_mut().take());
    }

    fn note(&self, message: String) {
        tracing::info!(message);
        let mut stats = self.stats.borrow_mut();
        if stats.messages.len() < MESSAGES_MAX && stats.messages.last() != Some(&message) {
            stats.messages.push(message);
        }
    }

    fn queue_pump(self: &Rc<Self>) {
        if !self.pump_queued.replace(true) {
            let session = Rc::clone(self);
            self.core.defer(move |core| {
                session.pump_queued.set(false);
                session.pump(core);
            });
        }
    }

    /// Sends queued I/O while the queues have capacity, or fails it if the session is dead.
    fn pump(self: &Rc<Self>, core: &Core) {
        loop {
            let Some(key) = self.waiting.borrow_mut().pop_front() else { return };
            let dead = match &*self.state.borrow() {
                SessionState::Dead(why) => Some(why.clone()),
                _ => None,
            };
            if let Some(why) = dead {
                self.end(core, key, Err(IoError::Unreachable(why)));
            } else if !self.send(core, key) {
                self.waiting.borrow_mut().push_front(key);
                return;
            }
        }
    }

    fn conn_with_capacity(&self) -> Option<Rc<Conn>> {
        let state = self.state.borrow();
        let SessionState::Up(up) = &*state else { return None };
        let start = self.next_conn.get();
        let count = up.conns.len();
        let found = (0..count).map(|i| (start + i) % count).find(|i| up.conns[*i].room() > 0)?;
        self.next_conn.set((found + 1) % count);
        Some(Rc::clone(&up.conns[found]))
    }

    /// Sends one I/O. Returns false if no queue can accept it.
    fn send(&self, core: &Core, key: usize) -> bool {
        let Some(conn) = self.conn_with_capacity() else { return false };
        let mut all = self.pending.borrow_mut();
        let Some(pending) = all.get_mut(key) else { return true };
        let io = &pending.io;
        let range = BlockRange::new(io.lba, io.blocks);
        let bufs = [io.buf.clone()].into_iter().collect();
        let (command, data) = match io.op {
            Op::Read => (IoCommand::Read(range), Data::Receive(bufs)),
            Op::Write => (IoCommand::Write(range), Data::Send(bufs)),
            Op::Flush => (IoCommand::Flush, Data::None),
        };
        let sqe = command.to_sqe(0, self.params.nsid, Sgl::NONE);
        if conn.submit(core, Command { sqe, data }, key as u64, self.params.controller.io_ns).is_err() {
            return false;
        }
        pending.sent = true;
        pending.attempts += 1;
        if pending.attempts > 1 {
            self.stats.borrow_mut().retries += 1;
        }
        true
    }

    fn completed(self: &Rc<Self>, core: &Core, key: usize, status: Status) {
        let again = {
            let mut all = self.pending.borrow_mut();
            let Some(pending) = all.get_mut(key).filter(|p| p.sent) else { return };
            pending.sent = false;
            let waited = core.now().saturating_sub(pending.since);
            is_retried(status, pending.attempts, waited < self.params.ctrl_loss_ns)
        };
        if again {
            tracing::debug!(%status, "retrying a failed I/O");
            let session = Rc::clone(self);
            let retry = move |_: &Core| {
                session.waiting.borrow_mut().push_back(key);
                session.queue_pump();
            };
            self.core.after(BACKOFF_FIRST_NS, Rc::new(retry));
            if status.is_path_error() && !self.params.standby.is_empty() {
                // The connection cannot be closed while it delivers a completion.
                let handler = EventHandler { session: Rc::downgrade(self), association: self.association.get() };
                core.defer(move |_| {
                    if let Some(session) = handler.session() {
                        session.lost(&status);
                    }
                });
            }
        } else {
            let result = if status.is_success() { Ok(()) } else { Err(IoError::Status(status)) };
            self.end(core, key, result);
        }
        self.queue_pump();
    }

    fn end(&self, core: &Core, key: usize, result: Result<(), IoError>) {
        let ended = self.pending.borrow_mut().try_remove(key);
        let sink = self.sink.borrow().clone();
        if let (Some(pending), Some(sink)) = (ended, sink) {
            let tag = pending.io.tag;
            drop(pending);
            sink.io_done(core, tag, result);
        }
    }

    fn on_connected(self: &Rc<Self>, up: Up) {
        let association = self.association.get() + 1;
        self.association.set(association);
        let ears = Rc::new(EventHandler { session: Rc::downgrade(self), association });
        for conn in &up.conns {
            conn.set_owner(Rc::clone(&ears) as Rc<dyn Owner>);
        }
        up.controller.watch(&self.core, ears);
        let broken = up.conns.iter().any(|conn| !conn.is_open());
        *self.state.borrow_mut() = SessionState::Up(up);
        if broken {
            // A connection closed before its owner was set, so no event reports the loss.
            self.lost(&Loss::PeerClosed);
        }
        self.queue_pump();
    }

    fn lost(self: &Rc<Self>, loss: &impl std::fmt::Display) {
        let now = self.core.now();
        let SessionState::Up(up) = self.state.replace(SessionState::Down { since: now }) else { return };
        self.association.set(self.association.get() + 1);
        self.note(format!("connection lost: {loss}"));
        up.conns.iter().for_each(|conn| conn.close(&self.core));
        up.controller.close(&self.core);
        drop(up);
        let sent: Vec<usize> = {
            let mut all = self.pending.borrow_mut();
            all.iter_mut().filter_map(|(key, p)| std::mem::take(&mut p.sent).then_some(key)).collect()
        };
        // Resend these ahead of the I/O that was never sent.
        let mut waiting = self.waiting.borrow_mut();
        sent.into_iter().rev().for_each(|key| waiting.push_front(key));
        drop(waiting);
        let session = Rc::clone(self);
        self.core.spawn(async move { session.reconnect().await });
    }

    async fn reconnect(self: Rc<Self>) {
        let SessionState::Down { since } = *self.state.borrow() else { return };
        let give_up = since.saturating_add(self.params.ctrl_loss_ns);
        let mut pause = BACKOFF_FIRST_NS;
        loop {
            self.core.sleep(pause).await;
            if self.closed.get() {
                return;
            }
            let left = give_up.saturating_sub(self.core.now()).max(BACKOFF_FIRST_NS);
            let mut params = self.params.clone();
            let path = self.next_path.replace((self.next_path.get() + 1) % (params.standby.len() + 1));
            if let Some(address) = params.standby.get(path) {
                params.controller.address = *address;
            }
            let attempt = connect(&self.core, &*self.net, &params);
            let error = match self.core.timeout(left, attempt).await {
                Some(Ok((up, namespace))) => return self.reconnected(since, up, namespace),
                Some(Err(error)) => error.to_string(),
                None => "connection attempt timed out".to_owned(),
            };
            self.note(format!("reconnect: {error}"));
            if self.core.now() >= give_up {
                return self.give_up(since, error);
            }
            pause = (pause * 3 / 2).min(BACKOFF_MAX_NS);
        }
    }

    fn outage(&self, since: Nanos) {
        let outage =
            Outage { start_ns: since.saturating_sub(self.began), length_ns: self.core.now().saturating_sub(since) };
        self.stats.borrow_mut().outages.push(outage);
    }

    fn reconnected(self: &Rc<Self>, since: Nanos, up: Up, namespace: NamespaceInfo) {
        if self.closed.get() {
            up.conns.iter().for_each(|conn| conn.close(&self.core));
            return up.controller.close(&self.core);
        }
        self.outage(since);
        self.stats.borrow_mut().reconnects += 1;
        if !namespace.is_same_medium(&self.namespace.borrow()) {
            self.note("the namespace identity changed after the reconnect".to_owned());
        }
        *self.namespace.borrow_mut() = namespace;
        self.on_connected(up);
    }

    fn give_up(self: &Rc<Self>, since: Nanos, error: String) {
        self.outage(since);
        *self.state.borrow_mut() = SessionState::Dead(error);
        self.queue_pump();
    }
}

/// Whether an I/O that completed with `status` is retried.
fn is_retried(status: Status, attempts: u32, in_time: bool) -> bool {
    if status.is_success() || !in_time {
        return false;
    }
    if status.is_path_error() || status.is(Status::ABORTED_SQ_DELETION) {
        return true;
    }
    !status.dnr() && attempts <= RETRIES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_errors_are_retried_until_time_is_up_and_others_a_few_times() {
        assert!(!is_retried(Status::SUCCESS, 1, true));
        assert!(is_retried(Status::ANA_INACCESSIBLE, 1000, true));
        assert!(is_retried(Status::ABORTED_SQ_DELETION.with_dnr(), 9, true));
        assert!(!is_retried(Status::ANA_INACCESSIBLE, 1, false));
        assert!(is_retried(Status::INTERNAL_ERROR, RETRIES_MAX, true));
        assert!(!is_retried(Status::INTERNAL_ERROR, RETRIES_MAX + 1, true));
        assert!(!is_retried(Status::LBA_OUT_OF_RANGE.with_dnr(), 1, true));
    }
}
