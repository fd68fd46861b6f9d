//! Connections before they belong to a controller, and the Connect command that decides where they belong.
//!
//! *Flow.* accepted → TLS handshake, if the host begins one → ICReq → Connect → DH-HMAC-CHAP, if the host has a key →
//! admin queue: a new [`Controller`] here; I/O queue: moved to a data core.
//!
//! *Invariants.* Until its authentication has succeeded, a connection holds nothing but an entry in one of the target's
//! pools, which has a deadline. In particular, its Connect reserves no controller ID, queue ID or connection permit,
//! and does not touch a controller: these are taken, and the Connect is checked again, after the authentication. A
//! host's admin queue is established only after all commands received on its older connections to the subsystem have
//! completed, so that an original write cannot take effect after its retry.
//!
//! *Failures.* A rejected Connect leaves the connection as it was; the host may try again until the deadline. If the
//! queue cannot be established after the authentication, the last authentication command fails and the connection is
//! closed.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::Arc;

use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use engine_reactor::listener::{HANDSHAKE_NS, Pool, Ticket};
use engine_reactor::net::{Source, Stream};
use engine_reactor::socket::Socket;
use futures::FutureExt;
use futures::future::{AbortHandle, abortable, join_all};
use nvme_transport::keys::HostKeys;
use nvme_wire::command::opcode;
use nvme_wire::fabrics::{CNTLID_DYNAMIC, Connect, ConnectData, ConnectError, ConnectResponse, FabricsCommand};
use nvme_wire::{Nqn, Sqe, Status};

use super::address::Address;
use super::auth::{AUTH_TIMEOUT_NS, ChannelMode, Gate};
use super::conn::{Conn, Owner};
use super::controller::{Association, Controller};
use super::direct::Placement;
use super::options::TransportOptions;
use super::outdated;
use super::poll_group::{self, Adoption};
use super::queues::{self, QueueRef};
use super::secure::{self, Channel, Opened};
use super::session::{Completion, Session};
use super::subsystem::Subsystem;
use super::target::Target;

/// Time limit for a Connect to wait for in-flight commands on the host's older connections.
const SETTLE_NS: Nanos = 8_000 * NANOS_PER_MS;
/// The prefix of the host NQNs of engines.
const ENGINE_HOST_PREFIX: &str = "nqn.2026-11.io.addax:engine:";
/// The prefix of the subsystem NQNs of volumes.
const VOLUME_PREFIX: &str = "nqn.2026-11.io.addax:volume:";
/// Delay before checking again whether a queue ID is still in use.
const DUPLICATE_RETRY_NS: Nanos = NANOS_PER_MS;

/// Owner of a connection that does not belong to a controller yet.
pub struct PendingConn {
    target: Weak<Target>,
    listen: Address,
    source: Source,
    ticket: RefCell<Option<Ticket>>,
    /// Aborts the running task, which either waits for the first PDU (including any TLS handshake) or executes a
    /// command.
    task: Cell<Option<AbortHandle>>,
    conn: RefCell<Weak<Conn>>,
    channel: RefCell<Channel>,
    /// Set by a Connect whose host has to authenticate.
    authentication: RefCell<Option<Rc<Authentication>>>,
    /// A Connect is being executed, or the queue is being established.
    busy: Cell<bool>,
}

/// A Connect whose response has been queued, but which takes effect only after its host has authenticated.
struct Authentication {
    gate: Rc<Gate>,
    request: Request,
    admitted: Admitted,
    /// The controller ID in the response. If another controller takes it first, the host has to connect again.
    cntlid: u16,
    /// The controller of an I/O queue.
    controller: Weak<Controller>,
}

/// The command whose completion tells the host that its queue is established.
#[derive(Clone, Copy)]
struct Trigger<'a> {
    conn: &'a Rc<Conn>,
    slot: u16,
    request: &'a Request,
    /// Present if the command is the last of an authentication, and absent if it is the Connect.
    authentication: Option<&'a Authentication>,
}

impl Trigger<'_> {
    /// Queues the successful completion in the session.
    fn complete(self, response: ConnectResponse) {
        let mut session = self.conn.session();
        let command = &self.request.command;
        if self.authentication.is_some() {
            session.set_unauthenticated(false);
            return session.complete(self.slot, Status::SUCCESS.into());
        }
        let flow_control = !command.disables_flow_control();
        session.complete_connect(self.slot, command.qid == 0, command.sqsize, flow_control, response.dw0());
    }
}

impl PendingConn {
    /// Takes an accepted connection.
    pub fn start(core: &Core, target: &Rc<Target>, listen: Address, stream: Box<dyn Stream>) {
        let Some(options) = target.transport() else { return };
        let ticket = Default::default();
        let task = Default::default();
        let conn = Default::default();
        let channel = Default::default();
        let authentication = Default::default();
        let busy = Default::default();
        let weak = Rc::downgrade(target);
        let source = stream.source();
        let greeter = Rc::new(Self { target: weak, listen, source, ticket, task, conn, channel, authentication, busy });
        greeter.enter(core, &target.pools.connecting, HANDSHAKE_NS);
        greeter.spawn(core, Rc::clone(&greeter).open(core.clone(), stream, options));
    }

    /// Moves the connection to a pool.
    fn enter(self: &Rc<Self>, core: &Core, pool: &Rc<Pool>, deadline: Nanos) {
        let greeter = Rc::downgrade(self);
        let close = Rc::new(move |core: &Core| greeter.upgrade().into_iter().for_each(|greeter| greeter.close(core)));
        self.ticket.replace(Some(pool.admit(core, self.source, Some(deadline), close)));
    }

    /// Runs a task that does not continue after the connection is closed.
    fn spawn(&self, core: &Core, task: impl Future<Output = ()> + 'static) {
        let (task, handle) = abortable(task);
        self.task.set(Some(handle));
        core.spawn(task.map(drop));
    }

    fn close(&self, core: &Core) {
        self.ticket.take();
        if let Some(task) = self.task.take() {
            task.abort();
        }
        if let Some(conn) = self.conn.take().upgrade() {
            conn.close(core);
        }
    }

    fn may_log(&self, core: &Core) -> Option<u64> {
        self.target.upgrade()?.refusals.allow(core.now())
    }

    /// Waits for the first PDU. The session and its buffers are allocated only then, so that an idle connection costs
    /// little.
    async fn open(self: Rc<Self>, core: Core, stream: Box<dyn Stream>, options: TransportOptions) {
        let on_probe = || {
            // The old entry leaves first, so that renewing the deadline evicts nothing.
            self.ticket.take();
            if let Some(target) = self.target.upgrade() {
                self.enter(&core, &target.pools.probes, HANDSHAKE_NS);
            }
        };
        match secure::open(Socket::new(&core, stream), &self.target, on_probe).await {
            Ok(Some(Opened { stream, channel, first_byte })) => {
                let conn = Conn::new(stream, Session::new(options.limits(), core.pool().clone()));
                conn.session().set_unauthenticated(true);
                first_byte.into_iter().for_each(|byte| conn.put_first_byte(byte));
                self.channel.replace(channel);
                self.conn.replace(Rc::downgrade(&conn));
                conn.start(&core, self);
            }
            Ok(None) => {}
            Err(error) => {
                if let Some(left_out) = self.may_log(&core) {
                    tracing::warn!(source = ?self.source, %error, left_out, "TLS handshake failed");
                }
            }
        }
    }

    async fn connect(self: Rc<Self>, core: Core, conn: Rc<Conn>, slot: u16, request: Request) {
        let trigger = Trigger { conn: &conn, slot, request: &request, authentication: None };
        let outcome = self.decide(&core, trigger).await;
        self.busy.set(false);
        if let Err(refusal) = outcome {
            if let Some(left_out) = self.may_log(&core) {
                let host = &*request.host;
                let subsystem = request.subnqn.as_str();
                let qid = request.command.qid;
                let status = refusal.status;
                tracing::warn!(host, subsystem, qid, %status, left_out, "Connect refused");
            }
            conn.complete(&core, slot, refusal);
        }
    }

    /// Executes a Connect: establishes the queue, or requires authentication.
    async fn decide(self: &Rc<Self>, core: &Core, trigger: Trigger<'_>) -> Result<(), Completion> {
        let target = self.target.upgrade().ok_or(Status::INTERNAL_ERROR)?;
        let request = trigger.request;
        let admitted = self.admit(&target, request)?;
        if !admitted.needs_auth {
            return self.establish(core, trigger, &admitted).await;
        }
        // Any peer can claim a host NQN, so an admin queue must not end or delay the host's older sessions before it
        // has authenticated. `establish` handles those sessions afterwards.
        let controller = match request.command.qid {
            0 => None,
            _ => {
                admitted.wait_for_queue_id(core, request).await;
                Some(admitted.controller_for_queue(self.listen, request)?)
            }
        };
        let cntlid = controller.as_ref().map(|controller| controller.cntlid());
        let cntlid = cntlid.or_else(|| admitted.subsystem.next_cntlid()).ok_or(Status::INTERNAL_ERROR)?;
        let is_known = controller.is_some() || admitted.keys.host_id() == Some(request.data.hostid);
        let gate = Gate::shut(trigger.conn, admitted.keys.clone(), admitted.channel_mode, self.source, is_known);
        let secure_channel_required = admitted.channel_mode.must_generate();
        trigger.complete(ConnectResponse { cntlid, auth_required: true, secure_channel_required });
        trigger.conn.queue_flush(core);
        let controller = controller.as_ref().map(Rc::downgrade).unwrap_or_default();
        let authentication = Authentication { gate, request: request.clone(), admitted, cntlid, controller };
        self.authentication.replace(Some(Rc::new(authentication)));
        self.enter(core, if is_known { &target.pools.known } else { &target.pools.authenticating }, AUTH_TIMEOUT_NS);
        Ok(())
    }

    /// Executes a command of a connection that has yet to authenticate.
    fn authenticate(self: Rc<Self>, core: &Core, conn: &Rc<Conn>, slot: u16, pending: Rc<Authentication>) {
        let Some(step) = pending.gate.step(core, slot) else { return };
        let greeter = Rc::clone(&self);
        let task_core = core.clone();
        let conn = Rc::clone(conn);
        self.spawn(core, async move {
            if !step.await {
                return;
            }
            greeter.ticket.take();
            greeter.busy.set(true);
            let Authentication { gate, request, admitted, .. } = &*pending;
            admitted.keys.set_host_id(request.data.hostid);
            let trigger = Trigger { conn: &conn, slot, request, authentication: Some(&pending) };
            if let Err(Completion { status, .. }) = greeter.establish(&task_core, trigger, admitted).await {
                gate.fail(&task_core, &format_args!("the key is correct, but the queue cannot be connected: {status}"));
                conn.complete(&task_core, slot, status);
            }
        });
    }

    /// Makes an authorized connection a queue of a controller. `before` is the outcome of the check at the Connect.
    async fn establish(&self, core: &Core, trigger: Trigger<'_>, before: &Admitted) -> Result<(), Completion> {
        let target = self.target.upgrade().ok_or(Status::INTERNAL_ERROR)?;
        let request = trigger.request;
        // The configuration can change during the authentication and during the wait.
        let admitted = || {
            let now = self.admit(&target, request)?;
            let is_authorized = match trigger.authentication {
                Some(_) => now.keys.is_same_entry(&before.keys) && now.channel_mode == before.channel_mode,
                None => !now.needs_auth,
            };
            if is_authorized { Ok(now) } else { Err(Completion::from(Status::CONNECT_CONTROLLER_BUSY)) }
        };
        if request.command.qid == 1 {
            outdated::wait_until_recorded(core, &before.subsystem, &request.host).await;
        }
        if request.command.qid != 0 {
            admitted()?.wait_for_queue_id(core, request).await;
            return self.connect_io(core, &target, &admitted()?, trigger);
        }
        let subsystem = admitted()?.subsystem;
        if !subsystem.is_discovery() {
            settle_older(core, &subsystem, &request.host, request.data.hostid).await?;
        }
        self.connect_admin(core, &target, &admitted()?, trigger)
    }

    fn connect_admin(
        &self,
        core: &Core,
        target: &Rc<Target>,
        Admitted { subsystem, keys, channel_mode, .. }: &Admitted,
        trigger: Trigger<'_>,
    ) -> Result<(), Completion> {
        let Trigger { conn, request, authentication, .. } = trigger;
        let options = target.transport().ok_or(Status::INTERNAL_ERROR)?;
        let cntlid = authentication.map(|authentication| authentication.cntlid);
        let cntlid = cntlid.or_else(|| subsystem.next_cntlid()).ok_or(Status::INTERNAL_ERROR)?;
        if subsystem.controller(cntlid).is_some() {
            return Err(Status::CONNECT_CONTROLLER_BUSY.into());
        }
        let is_anonymous = subsystem.is_discovery() && !keys.has_any();
        let permit = || target.permit(subsystem, &request.host, self.listen).ok_or(Status::CONNECT_CONTROLLER_BUSY);
        let permit = (!is_anonymous).then(permit).transpose()?;
        let listener = subsystem.listener(self.listen);
        let ana =
            listener.map(|l| l.ana).unwrap_or_else(|| Arc::new(super::ana::AnaStates::new(0, Default::default())));
        let association = Association {
            host: Rc::clone(&request.host),
            hostid: request.data.hostid,
            cntlid,
            listen: self.listen,
            ana,
            kato_ms: request.command.kato_ms,
            channel_mode: *channel_mode,
            is_authenticated: keys.has_any(),
        };
        let of = Rc::clone(target);
        let with = Rc::clone(subsystem);
        let controller = Controller::new(core, of, with, options, association, Rc::clone(conn));
        controller.permit.replace(permit);
        subsystem.insert_controller(Rc::clone(&controller));
        controller.report_connection();
        self.ticket.take();
        if is_anonymous {
            let weak = Rc::downgrade(&controller);
            let evict = Rc::new(move |core: &Core| weak.upgrade().into_iter().for_each(|c| c.end(core, "evicted")));
            // The pool entry needs no deadline, because the keep alive timer ends an idle controller.
            controller.ticket.replace(Some(target.pools.discovery.admit(core, self.source, None, evict)));
        }
        target.count_admin_queue();
        conn.set_owner(controller);
        trigger.complete(ConnectResponse { cntlid, ..Default::default() });
        conn.queue_flush(core);
        if !is_anonymous || self.may_log(core).is_some() {
            let host = &*request.host;
            let subsystem = request.subnqn.as_str();
            tracing::info!(host, subsystem, cntlid, peer = ?conn.peer, "controller connected");
        }
        Ok(())
    }

    fn connect_io(
        &self,
        core: &Core,
        target: &Rc<Target>,
        admitted @ Admitted { subsystem, keys, channel_mode, .. }: &Admitted,
        trigger: Trigger<'_>,
    ) -> Result<(), Completion> {
        let Trigger { conn, request, authentication, .. } = trigger;
        let qid = request.command.qid;
        let controller = admitted.controller_for_queue(self.listen, request)?;
        if authentication.is_some_and(|earlier| !earlier.controller.ptr_eq(&Rc::downgrade(&controller))) {
            return Err(invalid(ConnectError::CNTLID));
        }
        outdated::check_recorded(&controller)?;
        let permit = target.permit(subsystem, &request.host, self.listen).ok_or(Status::CONNECT_CONTROLLER_BUSY)?;
        trigger.complete(ConnectResponse { cntlid: controller.cntlid(), ..Default::default() });
        let peer = conn.peer;
        let Some((stream, mut session)) = conn.detach(core) else { return Ok(()) };
        session.set_quota(controller.quota.clone(), controller.held_buffers.clone());
        self.ticket.take();
        let data_core = Placement::find(core, peer).unwrap_or_else(|| target.place_queue(subsystem, qid));
        let queue = QueueRef { key: target.next_queue_key(), core: data_core, listen: self.listen.0, peer };
        let adoption = Adoption {
            key: queue.key,
            subsystem: subsystem.id,
            keys: keys.clone(),
            channel_mode: *channel_mode,
            namespaces: subsystem.namespace_uses(),
            ana: subsystem.config.ana_reporting.then(|| Arc::clone(controller.ana())),
            stream,
            session,
            qid,
            errors: controller.errors.clone(),
        };
        controller.queue_sent(qid, queue);
        queues::sent(core, queue.key, &controller, qid, permit);
        core.post(queue.core, move |core| poll_group::adopt(core, adoption));
        Ok(())
    }

    /// Checks that the host may connect to the requested subsystem.
    fn admit(&self, target: &Target, request: &Request) -> Result<Admitted, Completion> {
        let subnqn = request.subnqn.as_str();
        let is_admin = request.command.qid == 0;
        let missing =
            if hides_existence(subnqn) { Status::CONNECT_INVALID_HOST.into() } else { invalid(ConnectError::SUBNQN) };
        let subsystem = target.subsystem(subnqn).filter(|s| !s.is_deleting()).ok_or(missing)?;
        // The discovery subsystem is reachable on every listener of the target.
        let listens = subsystem.is_discovery() || subsystem.listener(self.listen).is_some();
        let channel_mode = self.channel.borrow().channel_mode(&request.host, &subsystem, self.listen, is_admin);
        let channel_mode =
            channel_mode.filter(|_| subsystem.allows(&request.host) && listens).ok_or(Status::CONNECT_INVALID_HOST)?;
        if subsystem.has_moved_away() {
            return Err(Status::CONNECT_CONTROLLER_BUSY.into());
        }
        if is_admin {
            check_sqsize(request, target.transport().ok_or(Status::INTERNAL_ERROR)?.max_aq_depth)?;
            if request.data.cntlid != CNTLID_DYNAMIC {
                return Err(invalid(ConnectError::CNTLID));
            }
        }
        let keys = subsystem.keys_of(&request.host).unwrap_or_default();
        Ok(Admitted { needs_auth: channel_mode.needs_auth(&keys), subsystem, keys, channel_mode })
    }
}

impl Owner for PendingConn {
    fn execute(self: Rc<Self>, core: &Core, conn: &Rc<Conn>, slot: u16) {
        if self.busy.get() {
            return conn.complete(core, slot, Status::COMMAND_SEQUENCE_ERROR);
        }
        let authentication = self.authentication.borrow().clone();
        if let Some(authentication) = authentication {
            return self.authenticate(core, conn, slot, authentication);
        }
        let parsed = {
            let session = conn.session();
            let data = session.data(slot).map(|d| d.to_vec()).unwrap_or_default();
            Request::parse(session.sqe(slot), &data)
        };
        match parsed {
            Ok(request) => {
                self.busy.set(true);
                self.spawn(core, Rc::clone(&self).connect(core.clone(), Rc::clone(conn), slot, request));
            }
            Err(refusal) => {
                if let Some(left_out) = self.may_log(core) {
                    let peer = conn.peer;
                    let status = refusal.status;
                    let dw0 = refusal.dw0;
                    tracing::warn!(?peer, %status, dw0, left_out, "command refused before a Connect");
                }
                conn.complete(core, slot, refusal);
            }
        }
    }

    fn lost(self: Rc<Self>, core: &Core, _conn: &Rc<Conn>) {
        self.close(core);
    }
}

/// A parsed Connect command.
#[derive(Debug, Clone)]
struct Request {
    command: Connect,
    data: ConnectData,
    subnqn: Nqn,
    host: Rc<str>,
}

fn invalid(error: ConnectError) -> Completion {
    Completion { status: Status::CONNECT_INVALID_PARAMETERS, dw0: error.dw0(), dw1: 0 }
}

impl Request {
    fn parse(sqe: &Sqe, data: &[u8]) -> Result<Self, Completion> {
        if sqe.opcode != opcode::FABRICS {
            return Err(Status::COMMAND_SEQUENCE_ERROR.into());
        }
        let Ok(FabricsCommand::Connect(command)) = FabricsCommand::parse(sqe) else {
            return Err(Status::COMMAND_SEQUENCE_ERROR.into());
        };
        let data = ConnectData::parse(data).map_err(|_| Status::INVALID_FIELD)?;
        if command.recfmt != 0 {
            return Err(Status::CONNECT_INCOMPATIBLE_FORMAT.into());
        }
        let subnqn = Nqn::from_field(data.subnqn.as_bytes()).map_err(|_| invalid(ConnectError::SUBNQN))?;
        let host = host_name(data.hostnqn.as_bytes()).ok_or(invalid(ConnectError::HOSTNQN))?;
        Ok(Self { command, data, subnqn, host })
    }
}

/// Parses the host NQN field. Like SPDK, accepts any text, even an empty one. Only an allow list restricts it further.
fn host_name(field: &[u8]) -> Option<Rc<str>> {
    let end = field.iter().position(|b| *b == 0).filter(|end| *end <= nvme_wire::nqn::MAX_LEN)?;
    std::str::from_utf8(&field[..end]).ok().map(Into::into)
}

/// Whether a missing subsystem of this name is reported like one that denies the host, so that a peer cannot probe for
/// volume names.
///
/// For other subsystems the two errors must differ, because an engine treats a denial by a replica as being fenced.
pub(super) fn hides_existence(subnqn: &str) -> bool {
    subnqn.starts_with(VOLUME_PREFIX)
}

/// A Connect that has passed the access checks.
struct Admitted {
    subsystem: Rc<Subsystem>,
    keys: HostKeys,
    channel_mode: ChannelMode,
    needs_auth: bool,
}

impl Admitted {
    /// The controller that the Connect of an I/O queue names, if it belongs to the same host.
    fn own_controller(&self, request: &Request) -> Result<Rc<Controller>, Completion> {
        let controller = self.subsystem.controller(request.data.cntlid).ok_or(invalid(ConnectError::CNTLID))?;
        let is_same_host = controller.host() == &*request.host;
        // One error for all cases: a peer that lacks the key and the host ID does not learn which controllers exist.
        if self.needs_auth && !(is_same_host && controller.hostid() == request.data.hostid) {
            return Err(invalid(ConnectError::CNTLID));
        }
        if is_same_host { Ok(controller) } else { Err(invalid(ConnectError::HOSTNQN)) }
    }

    /// Gives a queue that the host has just closed a moment to release its ID.
    async fn wait_for_queue_id(&self, core: &Core, request: &Request) {
        if self.own_controller(request).is_ok_and(|controller| controller.has_qid(request.command.qid)) {
            core.sleep(DUPLICATE_RETRY_NS).await;
        }
    }

    /// The controller that the Connect of an I/O queue names, if it can take that queue now.
    fn controller_for_queue(&self, listen: Address, request: &Request) -> Result<Rc<Controller>, Completion> {
        let qid = request.command.qid;
        let controller = self.own_controller(request)?;
        check_sqsize(request, controller.options.max_queue_depth)?;
        let other_listener = self.subsystem.config.ana_reporting && controller.listen() != listen;
        if !controller.accepts_queues() || other_listener {
            return Err(invalid(ConnectError::QID));
        }
        if qid > controller.options.io_queues() || controller.has_qid(qid) {
            return Err(Status::INVALID_QUEUE_ID.into());
        }
        outdated::check(&controller)?;
        Ok(controller)
    }
}

fn check_sqsize(request: &Request, depth: u16) -> Result<(), Completion> {
    let sqsize = request.command.sqsize;
    if sqsize == 0 || sqsize >= depth { Err(invalid(ConnectError::SQSIZE)) } else { Ok(()) }
}

/// Waits for the completion of all commands received on the same host's older connections to the subsystem.
async fn settle_older(core: &Core, subsystem: &Subsystem, host: &str, hostid: [u8; 16]) -> Result<(), Completion> {
    if host.starts_with(ENGINE_HOST_PREFIX) {
        // An engine has one session per replica (single session, rule 13). Writes from its older sessions, including
        // those still in the network, must not arrive after a write from the new session.
        let ended = subsystem.end_controllers(core, SETTLE_NS, |c| c.host() == host).await;
        return ended.map_err(|_| Status::CONNECT_CONTROLLER_BUSY.into());
    }
    let same_host = |c: &Rc<Controller>| c.host() == host && c.hostid() == hostid;
    let older: Vec<Rc<Controller>> = subsystem.controllers().into_iter().filter(same_host).collect();
    let settle = |queue: QueueRef| core.call_async(queue.core, move |core| poll_group::settle(core, queue.key));
    let waits: Vec<_> = older.iter().flat_map(|c| c.queues()).map(|(_, queue)| settle(queue)).collect();
    if waits.is_empty() {
        return Ok(());
    }
    match core.timeout(SETTLE_NS, join_all(waits)).await {
        Some(_) => Ok(()),
        None => Err(Status::CONNECT_CONTROLLER_BUSY.into()),
    }
}
