//! NVMe controllers. A controller is created by a host's Connect to the admin queue, after authentication if the host
//! has a key. Control core only.
//!
//! *States.* connected → enabled (CC.EN) ⇄ disabled → ended. A controller ends when its admin connection closes, when
//! its keep alive timer expires, or when the target ends it.
//!
//! *Invariants.* A controller is gone (see [`Controller::is_gone`]) only after all its I/O queues are closed and their
//! I/O has completed. Until then it keeps its controller ID. An ending controller accepts no new queues.
//!
//! *Failures.* If the I/O queues do not drain within [`RESET_NS`] after a reset or shutdown, CSTS.CFS is set.
//!
//! # Example: a host stops sending keep-alives
//!
//! 1. The host connects the admin queue, sets CC.EN and connects two I/O queues.
//! 2. The network fails, and the keep alive timer expires. The controller ends and closes its three connections.
//! 3. One queue drains immediately. The other has a write in flight, so the controller keeps its ID.
//! 4. The write completes, and `queue_gone` removes the last queue. The controller is gone and leaves its subsystem.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use engine_reactor::listener::Ticket;
use engine_reactor::timer::TimerId;
use engine_reactor::wait::Waiters;
use nvme_wire::Status;
use nvme_wire::features::AsyncEvent;
use nvme_wire::property::{Capabilities, Configuration, ControllerStatus, Shutdown, VERSION_2_0, offset};

use super::address::Address;
use super::ana::AnaStates;
use super::auth::{ChannelMode, Gate};
use super::conn::{Conn, Owner};
use super::errors::ErrorLog;
use super::events::Events;
use super::features::Features;
use super::limits::Permit;
use super::options::TransportOptions;
use super::outdated::Origin;
use super::queues::{QueueKey, QueueRef};
use super::session::{BufferQuota, HeldBuffers};
use super::subsystem::Subsystem;
use super::target::Target;
use super::{admin, poll_group};

/// How long I/O may take to drain after a reset or shutdown before the controller reports itself failed.
pub const RESET_NS: Nanos = 12_500 * NANOS_PER_MS;
/// Value of the Controller Ready Timeouts property, in units of 500 ms.
const READY_TIMEOUT: u64 = 30;
/// Keep alive timeout of a discovery controller whose host requests none.
const DISCOVERY_KEEP_ALIVE_MS: u32 = 120_000;

/// Parameters of the Connect to an admin queue.
#[derive(Debug, Clone)]
pub struct Association {
    /// The host NQN, as reported by the host.
    pub host: Rc<str>,
    pub hostid: [u8; 16],
    pub cntlid: u16,
    pub listen: Address,
    pub ana: Arc<AnaStates>,
    pub kato_ms: u32,
    pub channel_mode: ChannelMode,
    /// The host has authenticated with DH-HMAC-CHAP or TLS, rather than only named itself.
    pub is_authenticated: bool,
}

/// A controller; see the module.
pub struct Controller {
    pub target: Rc<Target>,
    pub subsystem: Rc<Subsystem>,
    pub options: TransportOptions,
    association: Association,
    conn: Rc<Conn>,
    pub gate: Rc<Gate>,
    pub features: Features,
    pub events: Events,
    pub errors: ErrorLog,
    /// Shared by the controllers of its host.
    pub quota: BufferQuota,
    /// Shared by its I/O queues.
    pub held_buffers: HeldBuffers,
    /// The connection permit of its admin queue, unless it is an unauthenticated discovery controller.
    pub permit: RefCell<Option<Permit>>,
    /// The entry of an unauthenticated discovery controller in its pool.
    pub ticket: RefCell<Option<Ticket>>,
    pub origin: Cell<Origin>,
    cc: Cell<Configuration>,
    csts: Cell<ControllerStatus>,
    aqa: Cell<u32>,
    asq: Cell<u64>,
    acq: Cell<u64>,
    keep_alive_ms: Cell<u32>,
    last_keep_alive: Cell<Nanos>,
    keep_alive_timer: Cell<Option<TimerId>>,
    association_timer: Cell<Option<TimerId>>,
    queues: RefCell<BTreeMap<u16, QueueRef>>,
    queues_changed: Waiters,
    ending: Cell<bool>,
    gone: Cell<bool>,
}

impl std::fmt::Debug for Controller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Controller").field("cntlid", &self.cntlid()).field("host", &self.host()).finish()
    }
}

impl Controller {
    /// A controller of `subsystem` whose admin queue is `conn`.
    pub fn new(
        core: &Core,
        target: Rc<Target>,
        subsystem: Rc<Subsystem>,
        options: TransportOptions,
        association: Association,
        conn: Rc<Conn>,
    ) -> Rc<Self> {
        let discovery = subsystem.is_discovery();
        let kato_ms = options.keep_alive_ms(association.kato_ms);
        let keep_alive_ms = if discovery && kato_ms == 0 { DISCOVERY_KEEP_ALIVE_MS } else { kato_ms };
        let events = if discovery {
            Events::for_discovery(kato_ms != 0)
        } else {
            Events::for_io(subsystem.config.ana_reporting)
        };
        let sibling = subsystem.controllers().into_iter().find(|other| other.host() == &*association.host);
        let controller = Rc::new(Self {
            quota: sibling.map(|sibling| sibling.quota.clone()).unwrap_or_default(),
            held_buffers: HeldBuffers::default(),
            errors: ErrorLog::default(),
            permit: RefCell::default(),
            ticket: RefCell::default(),
            gate: Gate::open(&conn, subsystem.keys_of(&association.host).unwrap_or_default(), association.channel_mode),
            features: Features::new(association.hostid),
            events,
            target,
            subsystem,
            options,
            association,
            conn,
            origin: Cell::default(),
            cc: Cell::default(),
            csts: Cell::default(),
            aqa: Cell::new(0),
            asq: Cell::new(0),
            acq: Cell::new(0),
            keep_alive_ms: Cell::new(keep_alive_ms),
            last_keep_alive: Cell::new(core.now()),
            keep_alive_timer: Cell::new(None),
            association_timer: Cell::new(None),
            queues: RefCell::default(),
            queues_changed: Waiters::default(),
            ending: Cell::new(false),
            gone: Cell::new(false),
        });
        controller.arm_keep_alive(core);
        controller
    }

    pub fn cntlid(&self) -> u16 {
        self.association.cntlid
    }

    pub fn host(&self) -> &str {
        &self.association.host
    }

    pub fn hostid(&self) -> [u8; 16] {
        self.association.hostid
    }

    /// Whether the host has authenticated with a key.
    pub fn is_authenticated(&self) -> bool {
        self.association.is_authenticated
    }

    /// The listener that accepted the admin queue.
    pub fn listen(&self) -> Address {
        self.association.listen
    }

    /// ANA states of that listener.
    pub fn ana(&self) -> &Arc<AnaStates> {
        &self.association.ana
    }

    /// The admin connection.
    pub fn conn(&self) -> &Rc<Conn> {
        &self.conn
    }

    pub fn is_discovery(&self) -> bool {
        self.subsystem.is_discovery()
    }

    /// Whether CC.EN is set.
    pub fn is_enabled(&self) -> bool {
        self.cc.get().enable
    }

    /// Whether the controller has ended or is ending.
    pub fn is_ending(&self) -> bool {
        self.ending.get()
    }

    /// Whether the controller has ended and all its I/O has completed.
    pub fn is_gone(&self) -> bool {
        self.gone.get()
    }

    /// Number of the controller's connections that count against the connection limits.
    pub fn permits(&self) -> usize {
        usize::from(self.permit.borrow().is_some()) + self.queues.borrow().len()
    }

    // I/O queues.

    /// Whether an I/O queue may be connected now.
    pub fn accepts_queues(&self) -> bool {
        let cc = self.cc.get();
        !self.is_ending() && !self.is_discovery() && cc.enable && cc.shutdown == 0 && cc.iosqes == 6 && cc.iocqes == 4
    }

    pub fn has_qid(&self, qid: u16) -> bool {
        self.queues.borrow().contains_key(&qid)
    }

    /// Whether any of these queues still belongs to the controller.
    pub fn has_any(&self, keys: &[QueueKey]) -> bool {
        self.queues.borrow().values().any(|q| keys.contains(&q.key))
    }

    /// All I/O queues, by queue ID.
    pub fn queues(&self) -> Vec<(u16, QueueRef)> {
        self.queues.borrow().iter().map(|(qid, q)| (*qid, *q)).collect()
    }

    /// Records that an I/O queue was sent to its data core.
    pub fn queue_sent(&self, qid: u16, queue: QueueRef) {
        self.queues.borrow_mut().insert(qid, queue);
    }

    /// Records that an I/O queue has ended and drained.
    pub fn queue_gone(&self, qid: u16, key: QueueKey) {
        let mut queues = self.queues.borrow_mut();
        if queues.get(&qid).is_some_and(|q| q.key == key) {
            queues.remove(&qid);
        }
        let none = queues.is_empty();
        drop(queues);
        self.queues_changed.wake();
        self.subsystem.changed.wake();
        if none && self.is_ending() {
            self.finish();
        }
    }

    /// Starts closing the I/O queues that match `which`, and returns their keys.
    pub fn close_queues(&self, core: &Core, which: impl Fn(&QueueRef) -> bool) -> Vec<QueueKey> {
        let picked: Vec<QueueRef> = self.queues.borrow().values().filter(|q| which(q)).copied().collect();
        for queue in &picked {
            let key = queue.key;
            core.post(queue.core, move |core| poll_group::close(core, key));
        }
        picked.into_iter().map(|q| q.key).collect()
    }

    // Teardown.

    /// Ends the controller: closes its connections and waits, in the background, for its I/O.
    pub fn end(self: &Rc<Self>, core: &Core, why: &str) {
        if self.ending.replace(true) {
            return;
        }
        self.ticket.take();
        // Any peer can create a controller without a permit, so those are not logged.
        if self.permit.take().is_some() {
            tracing::info!(nqn = %self.subsystem.nqn(), cntlid = self.cntlid(), host = self.host(), why, "controller ends");
        }
        for timer in [self.keep_alive_timer.take(), self.association_timer.take()].into_iter().flatten() {
            core.cancel(timer);
        }
        self.conn.close(core);
        self.close_queues(core, |_| true);
        if self.queues.borrow().is_empty() {
            self.finish();
        }
    }

    fn finish(&self) {
        if !self.gone.replace(true) {
            self.subsystem.remove_controller(self);
            self.report_connection();
        }
    }

    /// Publishes the start or the end of this controller. Any peer can create a discovery controller, so those are not
    /// published.
    pub fn report_connection(&self) {
        if !self.is_discovery() {
            engine_app::events::connections_changed(self.target.core(), self.subsystem.nqn().as_str());
        }
    }

    // Keep alive.

    /// The keep alive timeout in ms; 0 for none.
    pub fn keep_alive_ms(&self) -> u32 {
        self.keep_alive_ms.get()
    }

    /// Sets the keep alive timeout, which restarts the timer.
    pub fn set_keep_alive(self: &Rc<Self>, core: &Core, desired_ms: u32) {
        self.keep_alive_ms.set(self.options.keep_alive_ms(desired_ms));
        self.kept_alive(core);
        self.arm_keep_alive(core);
    }

    /// Records a Keep Alive from the host.
    pub fn kept_alive(&self, core: &Core) {
        self.last_keep_alive.set(core.now());
    }

    fn arm_keep_alive(self: &Rc<Self>, core: &Core) {
        if let Some(timer) = self.keep_alive_timer.take() {
            core.cancel(timer);
        }
        let period = Nanos::from(self.keep_alive_ms.get()) * NANOS_PER_MS;
        if period == 0 || self.is_ending() {
            return;
        }
        let weak = Rc::downgrade(self);
        let tick = move |core: &Core| {
            let Some(controller) = weak.upgrade() else { return };
            if core.now().saturating_sub(controller.last_keep_alive.get()) > period {
                controller.csts.set(ControllerStatus { fatal: true, ..controller.csts.get() });
                controller.end(core, "keep alive timer expired");
            } else {
                controller.arm_keep_alive(core);
            }
        };
        self.keep_alive_timer.set(Some(core.after(period, Rc::new(tick))));
    }

    // Events.

    /// Reports an event to the host, immediately or with its next Asynchronous Event Request.
    pub fn raise(&self, core: &Core, event: AsyncEvent) {
        if let Some((slot, completion)) = self.events.raise(event) {
            self.conn.complete(core, slot, completion);
        }
    }

    /// Reports that a namespace was added, removed or changed.
    pub fn namespace_changed(&self, core: &Core, nsid: u32) {
        self.events.note_changed(nsid);
        self.raise(core, AsyncEvent::NamespaceAttribute);
    }

    // Properties.

    /// Property Get.
    pub fn property(&self, at: u32, eight: bool) -> Result<u64, Status> {
        let wide = |base: u32, value: u64| match (at - base, eight) {
            (0, true) => Ok(value),
            (0, false) => Ok(value & 0xFFFF_FFFF),
            (4, false) => Ok(value >> 32),
            _ => Err(Status::CONNECT_INVALID_PARAMETERS),
        };
        match at {
            offset::CAP | offset::CAP_HIGH => wide(offset::CAP, self.capabilities()),
            offset::ASQ | offset::ASQ_HIGH => wide(offset::ASQ, self.asq.get()),
            offset::ACQ | offset::ACQ_HIGH => wide(offset::ACQ, self.acq.get()),
            _ if eight => Err(Status::CONNECT_INVALID_PARAMETERS),
            offset::VS => Ok(VERSION_2_0.into()),
            offset::CC => Ok(self.cc.get().raw().into()),
            offset::CSTS => Ok(self.csts.get().raw().into()),
            offset::NSSR => Ok(0),
            offset::AQA => Ok(self.aqa.get().into()),
            offset::CRTO => Ok(READY_TIMEOUT),
            _ => Err(Status::CONNECT_INVALID_PARAMETERS),
        }
    }

    fn capabilities(&self) -> u64 {
        Capabilities { max_queue_entries: u32::from(self.options.max_queue_depth), ..Capabilities::default() }.raw()
    }

    /// Property Set.
    pub fn set_property(self: &Rc<Self>, core: &Core, at: u32, eight: bool, value: u64) -> Result<(), Status> {
        let wide = |base: u32, cell: &Cell<u64>| {
            let old = cell.get();
            let new = match (at - base, eight) {
                (0, true) => value,
                (0, false) => old & !0xFFFF_FFFF | value & 0xFFFF_FFFF,
                (4, false) => old & 0xFFFF_FFFF | value << 32,
                _ => return Err(Status::CONNECT_INVALID_PARAMETERS),
            };
            cell.set(new);
            Ok(())
        };
        match at {
            offset::ASQ | offset::ASQ_HIGH => wide(offset::ASQ, &self.asq),
            offset::ACQ | offset::ACQ_HIGH => wide(offset::ACQ, &self.acq),
            _ if eight => Err(Status::CONNECT_INVALID_PARAMETERS),
            offset::CC => self.configure(core, value as u32),
            offset::CSTS => {
                if ControllerStatus::from_raw(value as u32).subsystem_reset {
                    self.csts.set(ControllerStatus { subsystem_reset: false, ..self.csts.get() });
                }
                Ok(())
            }
            offset::AQA => {
                self.aqa.set(value as u32);
                Ok(())
            }
            _ => Err(Status::CONNECT_INVALID_PARAMETERS),
        }
    }

    fn configure(self: &Rc<Self>, core: &Core, raw: u32) -> Result<(), Status> {
        let old = self.cc.get();
        let new = Configuration::from_raw(raw);
        if new.arbitration != old.arbitration || new.page_size != old.page_size {
            return Err(Status::CONNECT_INVALID_PARAMETERS);
        }
        self.cc.set(new);
        if new.shutdown != 0 && old.shutdown == 0 {
            self.begin_shutdown(core);
        } else if new.enable && !old.enable {
            if let Some(timer) = self.association_timer.take() {
                core.cancel(timer);
            }
            self.csts.set(ControllerStatus { ready: true, shutdown: Shutdown::Normal, ..self.csts.get() });
            self.kept_alive(core);
        } else if !new.enable && old.enable {
            self.begin_reset(core);
        }
        Ok(())
    }

    fn begin_shutdown(self: &Rc<Self>, core: &Core) {
        if let Some(timer) = self.keep_alive_timer.take() {
            core.cancel(timer);
        }
        self.csts.set(ControllerStatus { shutdown: Shutdown::InProgress, ..self.csts.get() });
        self.after_queues(core, |csts| ControllerStatus { shutdown: Shutdown::Complete, ..csts });
    }

    fn begin_reset(self: &Rc<Self>, core: &Core) {
        self.after_queues(core, |csts| ControllerStatus { ready: false, shutdown: Shutdown::Normal, ..csts });
    }

    /// Closes all I/O queues and changes CSTS by `then` once they have drained.
    fn after_queues(self: &Rc<Self>, core: &Core, then: impl FnOnce(ControllerStatus) -> ControllerStatus + 'static) {
        self.close_queues(core, |_| true);
        self.arm_association(core);
        if self.queues.borrow().is_empty() {
            self.csts.set(then(self.csts.get()));
            return;
        }
        let controller = Rc::clone(self);
        let core = core.clone();
        core.clone().spawn(async move {
            let none = || controller.queues.borrow().is_empty();
            if core.timeout(RESET_NS, controller.queues_changed.until(none)).await.is_none() {
                tracing::error!(cntlid = controller.cntlid(), "I/O did not drain after a reset: controller failed");
                controller.csts.set(ControllerStatus { fatal: true, ..controller.csts.get() });
                controller.queues_changed.until(none).await;
            }
            controller.csts.set(then(controller.csts.get()));
        });
    }

    fn arm_association(self: &Rc<Self>, core: &Core) {
        let weak = Rc::downgrade(self);
        let end = move |core: &Core| {
            if let Some(controller) = weak.upgrade() {
                controller.end(core, "not enabled again in time after a reset or shutdown");
            }
        };
        let timer = core.after(self.options.association_timeout(), Rc::new(end));
        if let Some(old) = self.association_timer.replace(Some(timer)) {
            core.cancel(old);
        }
    }
}

impl Owner for Controller {
    fn execute(self: Rc<Self>, core: &Core, _conn: &Rc<Conn>, slot: u16) {
        admin::execute(&self, core, slot);
    }

    fn lost(self: Rc<Self>, core: &Core, _conn: &Rc<Conn>) {
        self.end(core, "admin connection closed");
    }
}
