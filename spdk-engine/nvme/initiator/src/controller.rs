//! An association with a controller: admin queue, bring-up, keep-alive, events and I/O queues.
//!
//! *Flow.* [`Controller::connect`]: socket → TLS, if there is a PSK → initialization → Connect → properties (read
//! capabilities, enable, wait for ready) → Identify → features (queues, events, keep-alive). [`Controller::watch`] then
//! starts keep-alives and event requests, [`Controller::namespaces`] reads the namespaces, and [`Controller::queue`]
//! describes an I/O queue, which [`open_queue`] connects on any core. A host that generates its TLS PSK does so first,
//! on a temporary unencrypted admin queue.
//!
//! *Invariants.* Every step has a deadline. Keep-alives are sent at half the negotiated timeout, because the controller
//! may process them late.
//!
//! *Failures.* A failed bring-up reports the step that failed and leaves no socket open. After bring-up, the loss of
//! the admin queue is reported once to [`ControllerEvents::lost`].

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;

use addax_hugepages::Buf;
use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use engine_reactor::net::{Net, Stream};
use nvme_auth::psk::Psk;
use nvme_auth::{Concatenation, Terms};
use nvme_transport::keys::HostKeys;
use nvme_wire::admin::{AdminCommand, cns, csi};
use nvme_wire::ana::AnaState;
use nvme_wire::fabrics::{CNTLID_DYNAMIC, Connect, ConnectData, ConnectResponse, FabricsCommand, PropertySize, cattr};
use nvme_wire::features::AsyncEvent;
use nvme_wire::identify::{ControllerData, IDENTIFY_SIZE, NvmControllerData};
use nvme_wire::log::lid;
use nvme_wire::namespace::{NamespaceData, NamespaceIds, parse_namespace_list};
use nvme_wire::property::{Capabilities, Configuration, offset};
use nvme_wire::{Cqe, NulPadded, Sgl, Status};

use super::admin::{Admin, parse};
use super::auth::secure;
use super::connection::{Conn, Owner};
use super::data::Data;
use super::identify::NamespaceInfo;
use super::qpair::{ADMIN_IN_CAPSULE_BYTES, Command, Params};
use super::slots::MAX_SLOTS;
use super::{HostError, Loss};

/// Admin queue size, the same as the SPDK and Linux hosts request.
const ADMIN_ENTRIES: u16 = 32;
/// Maximum number of outstanding Asynchronous Event Requests, subject to the controller's limit.
const EVENT_REQUESTS: u8 = 4;
/// Maximum number of namespace list pages to read, since a controller could return pages indefinitely.
const LIST_PAGES_MAX: usize = 64;
const HEALTH_LOG_BYTES: usize = 512;

/// Target address, host identity and connection options.
#[derive(Debug, Clone)]
pub struct ControllerParams {
    pub address: SocketAddr,
    /// Local address, or `None` to let the system choose.
    pub from: Option<SocketAddr>,
    pub subnqn: String,
    pub hostnqn: String,
    pub hostid: [u8; 16],
    /// Keys for TLS and DH-HMAC-CHAP. Authentication takes place if the controller requests it, or if a controller key
    /// is configured.
    pub keys: HostKeys,
    pub header_digest: bool,
    pub data_digest: bool,
    /// Keep-alive timeout in milliseconds; 0 for none.
    pub keep_alive_ms: u32,
    /// Requests that submission queue flow control be disabled, which lets the controller omit the responses to reads.
    pub disable_sq_flow_control: bool,
    /// Number of I/O queues to request, from 1 to 65535.
    pub io_queues: u32,
    /// Number of entries per I/O queue. The queue depth is one less.
    pub queue_entries: u16,
    /// Timeout for connecting the socket, including the TLS handshake, and for the initialization.
    pub socket_ns: Nanos,
    /// Deadline of a Fabrics Connect.
    pub connect_ns: Nanos,
    /// Deadline of other admin commands.
    pub admin_ns: Nanos,
    /// Deadline of I/O commands.
    pub io_ns: Nanos,
}

/// An I/O queue to be connected, on any core.
#[derive(Debug, Clone)]
pub struct QueueSpec {
    pub params: ControllerParams,
    pub cntlid: u16,
    pub qid: u16,
    /// Number of entries. The queue depth is one less.
    pub entries: u16,
    /// In-capsule data in bytes.
    pub in_capsule: u32,
}

/// Receiver of a controller's events after bring-up.
pub trait ControllerEvents {
    /// Called for an asynchronous event. Its log page has been read, which re-enables events of that type.
    fn event(self: Rc<Self>, core: &Core, event: AsyncEvent);
    /// The admin queue is lost.
    fn lost(self: Rc<Self>, core: &Core, loss: &Loss);
}

/// An association with a controller. See the module documentation.
pub struct Controller {
    conn: Rc<Conn>,
    params: ControllerParams,
    cntlid: u16,
    version: u32,
    capabilities: Capabilities,
    data: ControllerData,
    nvm: NvmControllerData,
    io_queues: u32,
    /// Negotiated keep-alive timeout in milliseconds.
    keep_alive_ms: u32,
    /// Whether a liveness probe is outstanding.
    probe_pending: Cell<bool>,
    events: RefCell<Option<Rc<dyn ControllerEvents>>>,
}

impl std::fmt::Debug for Controller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Controller").field("cntlid", &self.cntlid).field("subnqn", &self.params.subnqn).finish()
    }
}

/// The admin queue during bring-up; closes it unless bring-up succeeds.
struct Bringup<'a> {
    core: &'a Core,
    conn: Option<Rc<Conn>>,
}

impl Drop for Bringup<'_> {
    fn drop(&mut self) {
        if let Some(conn) = self.conn.take() {
            conn.close(self.core);
        }
    }
}

impl Controller {
    /// Connects to a controller and enables it.
    ///
    /// # Errors
    /// The first step that failed; see [`HostError`].
    pub async fn connect(core: &Core, net: &dyn Net, mut params: ControllerParams) -> Result<Rc<Self>, HostError> {
        if params.keys.needs_generated_psk() {
            let (plain, Connected { generated, .. }) = open_admin_queue(core, net, &params).await?;
            plain.close(core);
            let refused = HostError::Refused { status: Status::AUTHENTICATION_REQUIRED, dw0: 0 };
            params.keys = params.keys.with_generated(generated.ok_or(refused)?);
        }
        let (conn, Connected { cntlid, .. }) = open_admin_queue(core, net, &params).await?;
        let mut guard = Bringup { core, conn: Some(Rc::clone(&conn)) };
        let admin = Admin { core, conn: &conn, limit_ns: params.admin_ns };
        let capabilities = Capabilities::from_raw(admin.property(offset::CAP, PropertySize::Eight).await?);
        admin.enable(&capabilities).await?;
        let version = admin.property(offset::VS, PropertySize::Four).await? as u32;
        let data = parse(&admin.identify(0, cns::CONTROLLER).await?, ControllerData::parse)?;
        let nvm = admin.nvm_limits(version).await?;
        let io_queues = admin.io_queues(params.io_queues).await?;
        admin.request_events(&data).await?;
        let keep_alive_ms = admin.keep_alive_timeout(params.keep_alive_ms).await?;
        guard.conn = None;
        Ok(Rc::new(Self {
            conn,
            cntlid,
            version,
            capabilities,
            data,
            nvm,
            io_queues,
            keep_alive_ms,
            probe_pending: Cell::new(false),
            params,
            events: RefCell::new(None),
        }))
    }

    /// Controller identifier.
    #[must_use]
    pub fn cntlid(&self) -> u16 {
        self.cntlid
    }

    /// Version, as property VS.
    #[must_use]
    pub fn version(&self) -> u32 {
        self.version
    }

    /// Identify Controller.
    #[must_use]
    pub fn data(&self) -> &ControllerData {
        &self.data
    }

    /// Returns the number of I/O queues that may be connected. Their IDs start at 1.
    #[must_use]
    pub fn io_queues(&self) -> u32 {
        self.io_queues
    }

    /// Returns the connection parameters.
    #[must_use]
    pub fn params(&self) -> &ControllerParams {
        &self.params
    }

    fn admin<'a>(&'a self, core: &'a Core) -> Admin<'a> {
        Admin { core, conn: &self.conn, limit_ns: self.params.admin_ns }
    }

    /// Reauthenticates the admin queue with the current keys, if there are any. I/O continues in the meantime.
    ///
    /// # Errors
    /// Same as for authentication during Connect. A controller ends the association after a failed authentication.
    pub async fn reauthenticate(&self, core: &Core) -> Result<(), HostError> {
        let Some(terms) = self.params.keys.terms() else { return Ok(()) };
        self.admin(core).authenticate(terms, 0).await.map(drop)
    }

    /// Starts keep-alives and event requests.
    pub fn watch(self: &Rc<Self>, core: &Core, events: Rc<dyn ControllerEvents>) {
        *self.events.borrow_mut() = Some(events);
        self.conn.set_owner(Rc::new(AdminOwner(Rc::downgrade(self))));
        if self.keep_alive_ms > 0 {
            core.spawn(keep_alive(core.clone(), Rc::downgrade(self), self.keep_alive_ms));
        }
        for _ in 0..EVENT_REQUESTS.min(self.data.aerl.saturating_add(1)) {
            core.spawn(event_requests(core.clone(), Rc::downgrade(self)));
        }
    }

    /// Reads all namespaces that can be used as block devices. A namespace that is removed in the meantime is skipped.
    ///
    /// # Errors
    /// Fails if a command fails.
    pub async fn namespaces(&self, core: &Core) -> Result<Vec<NamespaceInfo>, HostError> {
        let admin = self.admin(core);
        if self.data.has_ana() {
            // The controller reports the next ANA change only after this page has been read.
            admin.ana(&self.data).await?;
        }
        let mut found = Vec::new();
        let mut after = 0;
        for _ in 0..LIST_PAGES_MAX {
            let list: Vec<u32> = parse_namespace_list(&admin.identify(after, cns::ACTIVE_NAMESPACES).await?).collect();
            for nsid in &list {
                if let Some(info) = self.namespace(&admin, *nsid).await? {
                    found.push(info);
                }
            }
            match list.last() {
                Some(last) if list.len() == IDENTIFY_SIZE / 4 && *last > after => after = *last,
                _ => break,
            }
        }
        Ok(found)
    }

    /// Whether the path to this controller can serve I/O, according to its Asymmetric Namespace Access states.
    ///
    /// # Errors
    /// Fails if the log page cannot be read.
    pub async fn is_accessible(&self, core: &Core) -> Result<bool, HostError> {
        if !self.data.has_ana() {
            return Ok(true);
        }
        let log = self.admin(core).ana(&self.data).await?;
        let mut used = log.groups.iter().filter(|group| !group.nsids.is_empty());
        Ok(used.all(|group| matches!(group.state, AnaState::Optimized | AnaState::NonOptimized)))
    }

    /// Reads the 512 bytes of the SMART / Health Information log page.
    ///
    /// # Errors
    /// Fails if the command fails.
    pub async fn health_log(&self, core: &Core) -> Result<Vec<u8>, HostError> {
        self.admin(core).log_page(lid::HEALTH, HEALTH_LOG_BYTES).await
    }

    async fn namespace(&self, admin: &Admin<'_>, nsid: u32) -> Result<Option<NamespaceInfo>, HostError> {
        let gone = |error: &HostError| matches!(error, HostError::Command { .. });
        let data = match admin.identify(nsid, cns::NAMESPACE).await {
            Ok(bytes) => parse(&bytes, NamespaceData::parse)?,
            Err(error) if gone(&error) => return Ok(None),
            Err(error) => return Err(error),
        };
        let ids = match admin.identify(nsid, cns::NAMESPACE_DESCRIPTORS).await {
            Ok(bytes) => NamespaceIds::parse(&bytes),
            Err(error) if gone(&error) => NamespaceIds::default(),
            Err(error) => return Err(error),
        };
        if ids.csi.is_some_and(|set| set != csi::NVM) {
            tracing::warn!(nsid, csi = ids.csi, "skipping a namespace with an unsupported command set");
            return Ok(None);
        }
        let info = NamespaceInfo::new(nsid, &data, &ids, &self.data, &self.nvm);
        if info.is_none() && data.nsze > 0 {
            tracing::warn!(nsid, "skipping a namespace with metadata or an unsupported block size");
        }
        Ok(info)
    }

    /// Describes the I/O queue `qid`, 1 to [`Self::io_queues`].
    #[must_use]
    pub fn queue(&self, qid: u16) -> QueueSpec {
        let most = self.capabilities.max_queue_entries.min(u32::from(MAX_SLOTS)) as u16;
        // MAXCMD counts commands, not entries, and 0 means that it is not reported.
        let most = if self.data.maxcmd == 0 { most } else { most.min(self.data.maxcmd) };
        QueueSpec {
            params: self.params.clone(),
            cntlid: self.cntlid,
            qid,
            entries: self.params.queue_entries.min(most).max(2),
            // In-capsule data offsets are not supported, so such controllers get their data in data PDUs.
            in_capsule: if self.data.icdoff == 0 { self.data.in_capsule_data() } else { 0 },
        }
    }

    /// Shuts down the controller and closes the admin queue. The I/O queues must be closed first.
    pub async fn shutdown(&self, core: &Core) {
        drop(self.events.borrow_mut().take());
        let shutdown = Configuration { shutdown: 1, ..Configuration::enabled() };
        if let Err(error) = self.admin(core).set_property(offset::CC, shutdown.raw()).await {
            tracing::debug!(%error, subnqn = self.params.subnqn, "shutdown notification failed");
        }
        self.close(core);
    }

    /// Sends a Keep Alive as a liveness probe, unless one is outstanding. The admin queue is lost if the probe times
    /// out.
    pub fn probe_liveness(self: &Rc<Self>, core: &Core, limit_ns: Nanos) {
        if self.probe_pending.replace(true) {
            return;
        }
        let controller = Rc::clone(self);
        let core = core.clone();
        core.clone().spawn(async move {
            let command = Command::plain(AdminCommand::KeepAlive.to_sqe(0, 0, Sgl::NONE));
            if let Err(error) = controller.conn.call(&core, "liveness probe", command, Some(limit_ns)).await {
                tracing::warn!(%error, subnqn = controller.params.subnqn, "I/O makes no progress");
            }
            controller.probe_pending.set(false);
        });
    }

    /// Closes the admin queue without a shutdown notification.
    pub fn close(&self, core: &Core) {
        drop(self.events.borrow_mut().take());
        self.conn.close(core);
    }

    fn lost(&self, core: &Core, loss: &Loss) {
        let events = self.events.borrow_mut().take();
        if let Some(events) = events {
            events.lost(core, loss);
        }
    }
}

struct AdminOwner(std::rc::Weak<Controller>);

impl Owner for AdminOwner {
    fn completed(self: Rc<Self>, _core: &Core, _tag: u64, _cqe: &Cqe) {}
    fn lost(self: Rc<Self>, core: &Core, loss: &Loss) {
        if let Some(controller) = self.0.upgrade() {
            controller.lost(core, loss);
        }
    }
}

async fn keep_alive(core: Core, controller: std::rc::Weak<Controller>, timeout_ms: u32) {
    let timeout_ns = Nanos::from(timeout_ms) * NANOS_PER_MS;
    loop {
        core.sleep(timeout_ns / 2).await;
        let Some(conn) = controller.upgrade().filter(|c| c.conn.is_open()).map(|c| Rc::clone(&c.conn)) else { return };
        let command = Command::plain(AdminCommand::KeepAlive.to_sqe(0, 0, Sgl::NONE));
        // The response must arrive within the other half of the timeout, or the controller counts as lost.
        match conn.call(&core, "keep alive", command, Some(timeout_ns / 2)).await {
            Ok(cqe) if cqe.status().is_success() => {}
            Ok(cqe) => tracing::warn!(status = %cqe.status(), "keep-alive command failed"),
            Err(_) => return,
        }
    }
}

async fn event_requests(core: Core, controller: std::rc::Weak<Controller>) {
    loop {
        let Some(conn) = controller.upgrade().map(|c| Rc::clone(&c.conn)) else { return };
        let command = Command::plain(AdminCommand::AsyncEventRequest.to_sqe(0, 0, Sgl::NONE));
        let Ok(cqe) = conn.call(&core, "event request", command, None).await else { return };
        if !cqe.status().is_success() {
            tracing::debug!(status = %cqe.status(), "asynchronous event request failed");
            return;
        }
        let event = AsyncEvent::from_dw0(cqe.dw0.get());
        let Some(controller) = controller.upgrade() else { return };
        let read = controller.admin(&core).log_page(event.log_page(), IDENTIFY_SIZE).await;
        if let Err(error) = read {
            tracing::warn!(%error, ?event, "cannot read the log page of an event");
        }
        let events = controller.events.borrow().clone();
        if let Some(events) = events {
            events.event(&core, event);
        }
    }
}

/// Starts connecting a socket to the controller.
///
/// # Errors
/// Returns [`HostError::Socket`] on failure.
pub fn connect_socket(net: &dyn Net, params: &ControllerParams) -> Result<Box<dyn Stream>, HostError> {
    net.connect(params.address, params.from)
        .map_err(|error| HostError::Socket { address: params.address.to_string(), source_text: error.to_string() })
}

/// Connects an I/O queue over a fresh socket (see [`connect_socket`]), on this core.
///
/// # Errors
/// As [`Controller::connect`].
pub async fn open_queue(core: &Core, stream: Box<dyn Stream>, spec: &QueueSpec) -> Result<Rc<Conn>, HostError> {
    let queue = Params {
        depth: spec.entries - 1,
        in_capsule: spec.in_capsule,
        header_digest: spec.params.header_digest,
        data_digest: spec.params.data_digest,
    };
    let stream = secure(core, stream, &spec.params).await?;
    let conn = Conn::open(core, stream, queue, spec.params.socket_ns).await?;
    let mut guard = Bringup { core, conn: Some(Rc::clone(&conn)) };
    let connect =
        Connect { qid: spec.qid, sqsize: spec.entries - 1, cattr: flow_control(&spec.params), ..Connect::default() };
    fabrics_connect(core, &conn, &spec.params, connect, spec.cntlid).await?;
    guard.conn = None;
    Ok(conn)
}

async fn open_admin_queue(
    core: &Core,
    net: &dyn Net,
    params: &ControllerParams,
) -> Result<(Rc<Conn>, Connected), HostError> {
    let stream = secure(core, connect_socket(net, params)?, params).await?;
    let queue = Params {
        depth: ADMIN_ENTRIES - 1,
        in_capsule: ADMIN_IN_CAPSULE_BYTES,
        header_digest: params.header_digest,
        data_digest: params.data_digest,
    };
    let conn = Conn::open(core, stream, queue, params.socket_ns).await?;
    let mut guard = Bringup { core, conn: Some(Rc::clone(&conn)) };
    let connect = Connect {
        sqsize: ADMIN_ENTRIES - 1,
        cattr: flow_control(params),
        kato_ms: params.keep_alive_ms,
        ..Connect::default()
    };
    let connected = fabrics_connect(core, &conn, params, connect, CNTLID_DYNAMIC).await?;
    guard.conn = None;
    Ok((conn, connected))
}

/// Result of a Connect command and the authentication that follows it.
struct Connected {
    cntlid: u16,
    generated: Option<Psk>,
}

fn flow_control(params: &ControllerParams) -> u8 {
    if params.disable_sq_flow_control { cattr::DISABLE_FLOW_CONTROL } else { 0 }
}

fn name_field(field: &'static str, name: &str) -> Result<NulPadded<256>, HostError> {
    let allowed = "at most 223 bytes are allowed";
    let invalid = || HostError::Invalid { field, value: name.to_owned(), allowed };
    if name.len() > 223 {
        return Err(invalid());
    }
    NulPadded::new(name).map_err(|_| invalid())
}

async fn fabrics_connect(
    core: &Core,
    conn: &Rc<Conn>,
    params: &ControllerParams,
    connect: Connect,
    cntlid: u16,
) -> Result<Connected, HostError> {
    let data = ConnectData {
        hostid: params.hostid,
        cntlid,
        subnqn: name_field("subnqn", &params.subnqn)?,
        hostnqn: name_field("hostnqn", &params.hostnqn)?,
    };
    let sqe = FabricsCommand::Connect(connect).to_sqe(0, Sgl::NONE);
    let data = Data::Send([Buf::copy_of(&data.encode()).into_slice()].into_iter().collect());
    let cqe = conn.call(core, "Connect", Command { sqe, data }, Some(params.connect_ns)).await?;
    if !cqe.status().is_success() {
        return Err(HostError::Refused { status: cqe.status(), dw0: cqe.dw0.get() });
    }
    let response = ConnectResponse::from_dw0(cqe.dw0.get());
    let dhchap = params.keys.terms();
    let generates = params.keys.needs_generated_psk();
    if (response.auth_required && dhchap.is_none()) || (response.secure_channel_required && !generates) {
        return Err(HostError::Refused { status: Status::AUTHENTICATION_REQUIRED, dw0: 0 });
    }
    // An impostor would simply not request authentication, so insist on it if the controller has a secret. Some
    // controllers authenticate only the admin queue. A generated PSK already implies bidirectional authentication.
    let insists = |terms: &Terms| terms.controller_secret.is_some() && connect.qid == 0 && !params.keys.has_generated();
    let mut generated = None;
    if let Some(terms) = dhchap.filter(|terms| response.auth_required || generates || insists(terms)) {
        let terms = Terms { concatenation: if generates { Concatenation::New } else { Concatenation::None }, ..terms };
        generated = Admin { core, conn, limit_ns: params.admin_ns }.authenticate(terms, connect.qid).await?;
    }
    Ok(Connected { cntlid: response.cntlid, generated })
}
