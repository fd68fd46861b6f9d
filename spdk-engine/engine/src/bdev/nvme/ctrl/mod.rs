//! An attached controller on the control core: its sessions, its namespaces and its recovery after a loss.
//!
//! A [`Ctrl`] owns the admin queue and tracks which cores have an I/O queue ([`super::queue`]). A *session* is an admin
//! queue with all I/O queues created for it. As in SPDK, losing any of them ends the whole session.
//!
//! *Recovery.* Every core closes its connection and confirms this, and the admin queue is closed. Only then is a new
//! session attempted, first immediately and then according to [`Timeouts`] (`recovery`). It serves I/O once every
//! core's queue is connected.
//!
//! *Invariants.* At most one session exists, identified by an increasing number. No connection of a new session is
//! opened until all connections of the old one are closed. A controller that rejects the host is not retried before the
//! reconnect delay has passed.
//!
//! *Failures.* Without timeouts there is one reconnect attempt, or none with `addax_no_replay`. If it fails, I/O fails
//! with a path error until a reset is requested. After `fast_io_fail_timeout_sec`, I/O fails while the attempts
//! continue. After `ctrlr_loss_timeout_sec`, the controller and its bdevs are removed.

mod recovery;
mod session;
mod table;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use engine_app::App;
use engine_reactor::driver::{NANOS_PER_S, Nanos};
use engine_reactor::{Core, CoreId};
use futures::channel::oneshot;
use futures::future::join_all;
use nvme_initiator::{Controller, ControllerParams, HostError};
use nvme_target::address::socket_json;
use serde_json::{Value, json};

pub use self::table::{Controllers, CtrlState};
use super::device::NvmeBdev;
use super::options::{Attach, Timeouts};
use super::queue::{self, Down};
use super::shared::Shared;
use super::task::Retries;

/// Timeout of the liveness probe that is sent when I/O makes no progress.
const LIVENESS_PROBE_NS: Nanos = NANOS_PER_S;

/// A core that uses the controller.
#[derive(Debug)]
struct CoreQueue {
    core: CoreId,
    instance: u64,
    qid: Option<u16>,
}

/// An attached controller. See the module documentation.
pub struct Ctrl {
    app: App,
    pub shared: Arc<Shared>,
    pub attach: Attach,
    pub params: ControllerParams,
    pub timeouts: Timeouts,
    pub(super) state: Cell<CtrlState>,
    session: Cell<u64>,
    /// Number of a session that was lost before it was put into use.
    broken: Cell<u64>,
    controller: RefCell<Option<Rc<Controller>>>,
    core_queues: RefCell<Vec<CoreQueue>>,
    /// The most recently assigned queue ID.
    last_qid: Cell<u16>,
    pub(super) bdevs: RefCell<BTreeMap<u32, Arc<NvmeBdev>>>,
    wake: RefCell<Option<oneshot::Sender<()>>>,
    waiters: RefCell<Vec<oneshot::Sender<bool>>>,
    /// Whether I/O fails instead of waiting for a session. This also applies to cores that request a queue later.
    failing: Cell<bool>,
    /// The last session that was put to use.
    restored: Cell<u64>,
    /// The session whose namespaces are being scanned, or 0 for none.
    scanning: Cell<u64>,
    scan_again: Cell<bool>,
}

impl std::fmt::Debug for Ctrl {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ctrl").field("name", &self.shared.name).field("state", &self.state.get()).finish()
    }
}

/// Validated settings of an attach request.
#[derive(Debug)]
pub struct Plan {
    pub attach: Attach,
    pub params: ControllerParams,
    pub timeouts: Timeouts,
    pub retries: Retries,
}

impl Ctrl {
    /// Attaches a controller: connects to it and registers its namespaces. It is added to the table first, so that a
    /// second call with the same name is rejected.
    ///
    /// # Errors
    /// Fails if the first session cannot be established. No state is left behind.
    pub async fn attach(app: &App, plan: Plan) -> Result<Rc<Self>, HostError> {
        let table = Controllers::of(app.core());
        let name = plan.attach.name.clone();
        let id = table.fresh_id();
        let ctrl = Rc::new(Self {
            app: app.clone(),
            shared: Arc::new(Shared::new(id, &plan.attach, plan.retries)),
            attach: plan.attach,
            params: plan.params,
            timeouts: plan.timeouts,
            state: Cell::new(CtrlState::Resetting),
            session: Cell::new(0),
            broken: Cell::new(0),
            controller: RefCell::new(None),
            core_queues: RefCell::default(),
            last_qid: Cell::new(0),
            bdevs: RefCell::default(),
            wake: RefCell::new(None),
            waiters: RefCell::default(),
            failing: Cell::new(false),
            restored: Cell::new(0),
            scanning: Cell::new(0),
            scan_again: Cell::new(false),
        });
        table.by_name.borrow_mut().insert(name.clone(), Rc::clone(&ctrl));
        match ctrl.bring_up().await {
            Ok(()) => {
                tracing::info!(controller = name, address = %ctrl.params.address, "attached");
                Ok(ctrl)
            }
            Err(error) => {
                ctrl.state.set(CtrlState::Deleting);
                ctrl.remove().await;
                Err(error)
            }
        }
    }

    pub(super) fn core(&self) -> &Core {
        self.app.core()
    }

    pub(super) fn app(&self) -> &App {
        &self.app
    }

    pub(super) fn controller(&self) -> Option<Rc<Controller>> {
        self.controller.borrow().clone()
    }

    /// Starts a scan and returns the current session's number. If a scan is already running, marks it for repetition
    /// and returns `None`.
    pub(super) fn begin_scan(&self) -> Option<u64> {
        let session = self.session.get();
        let free = self.scanning.replace(session) != session;
        self.scan_again.set(!free);
        free.then_some(session)
    }

    /// Finishes a scan. Returns whether it must be repeated, or `None` if its session has ended.
    pub(super) fn end_scan(&self, session: u64) -> Option<bool> {
        if self.scanning.get() != session {
            return None;
        }
        self.scanning.set(0);
        Some(self.scan_again.replace(false))
    }

    /// Returns the controller's state.
    #[must_use]
    pub fn state(&self) -> CtrlState {
        self.state.get()
    }

    /// Whether it was attached successfully and is not being removed.
    #[must_use]
    pub fn is_attached(&self) -> bool {
        self.restored.get() > 0 && !self.is_deleting()
    }

    /// Returns the names of the controller's bdevs, ordered by namespace ID.
    #[must_use]
    pub fn device_names(&self) -> Vec<String> {
        self.bdevs.borrow().values().map(|device| device.name().to_owned()).collect()
    }

    /// Returns the controller's address as an SPDK transport ID.
    #[must_use]
    pub fn trid(&self) -> Value {
        let mut trid = socket_json(self.params.address);
        trid["subnqn"] = json!(self.params.subnqn);
        trid
    }

    /// Returns the controller ID of the current session.
    #[must_use]
    pub fn cntlid(&self) -> Option<u16> {
        self.controller.borrow().as_ref().map(|c| c.cntlid())
    }

    fn is_deleting(&self) -> bool {
        self.state.get() == CtrlState::Deleting
    }

    /// Ends the session and reconnects immediately. Returns whether that succeeded.
    pub async fn reset(self: &Rc<Self>) -> bool {
        let (sender, outcome) = oneshot::channel();
        self.waiters.borrow_mut().push(sender);
        match self.state.get() {
            CtrlState::Enabled | CtrlState::Failed => self.start_recovery(),
            CtrlState::ReconnectDelayed => self.wake_up(),
            CtrlState::Resetting => {}
            CtrlState::Deleting => self.notify_waiters(false),
        }
        outcome.await.unwrap_or(false)
    }

    /// Removes the controller and its devices.
    pub async fn detach(self: &Rc<Self>) {
        let was = self.state.replace(CtrlState::Deleting);
        self.wake_up();
        if was != CtrlState::Enabled {
            self.post_all(Down::Failed);
        }
        self.remove().await;
    }

    async fn remove(self: &Rc<Self>) {
        self.notify_waiters(false);
        if self.controller.borrow().is_none() {
            self.post_all(Down::Failed);
        }
        let devices: Vec<_> = std::mem::take(&mut *self.bdevs.borrow_mut()).into_values().collect();
        let core = self.core().clone();
        let removing = devices.iter().map(|device| self.app.registry().unregister(&core, device.name()));
        for outcome in join_all(removing).await {
            if let Err(error) = outcome {
                tracing::debug!(controller = self.shared.name, %error, "bdev is already unregistered");
            }
        }
        let controller = self.controller.borrow_mut().take();
        self.end_session(Down::Failed).await;
        if let Some(controller) = controller {
            controller.shutdown(&core).await;
        }
        let table = Controllers::of(&core);
        let mut by_name = table.by_name.borrow_mut();
        if by_name.get(&self.shared.name).is_some_and(|listed| Rc::ptr_eq(listed, self)) {
            by_name.remove(&self.shared.name);
        }
    }
}

/// Handles a data core's request for a queue.
pub fn request_queue(core: &Core, id: u64, from: CoreId, instance: u64) {
    let Some(ctrl) = Controllers::by_id(core, id) else {
        return core.post(from, move |core| queue::down(core, id, instance, Down::Failed));
    };
    let seat = CoreQueue { core: from, instance, qid: None };
    if ctrl.failing.get() || ctrl.is_deleting() {
        ctrl.post_down(&seat, Down::Failed);
    }
    ctrl.core_queues.borrow_mut().push(seat);
    let controller = ctrl.controller.borrow().clone();
    if let Some(controller) = controller.filter(|_| ctrl.state.get() == CtrlState::Enabled) {
        let session = ctrl.session.get();
        core.spawn(async move {
            if let Err(error) = ctrl.connect_queues(session, &controller).await {
                ctrl.session_lost(session, &error.to_string());
            }
        });
    }
}

/// Handles a data core's notification that it has closed its queue.
pub fn release_queue(core: &Core, id: u64, from: CoreId, instance: u64) {
    if let Some(ctrl) = Controllers::by_id(core, id) {
        ctrl.core_queues.borrow_mut().retain(|s| s.core != from || s.instance != instance);
    }
}

/// Handles a data core's notification that its connection in `session` was lost.
pub fn lost(core: &Core, id: u64, session: u64, loss: &str) {
    if let Some(ctrl) = Controllers::by_id(core, id) {
        ctrl.session_lost(session, loss);
    }
}

/// Handles a data core's notification that I/O in `session` makes no progress. The session is lost if the controller
/// does not respond to a Keep Alive either.
pub fn probe_liveness(core: &Core, id: u64, session: u64) {
    let Some(ctrl) = Controllers::by_id(core, id) else { return };
    let controller =
        ctrl.controller().filter(|_| ctrl.state.get() == CtrlState::Enabled && ctrl.session.get() == session);
    if let Some(controller) = controller {
        controller.probe_liveness(core, LIVENESS_PROBE_NS);
    }
}

/// Handles a reset I/O from a data core.
pub async fn reset(core: Core, id: u64) -> bool {
    match Controllers::by_id(&core, id) {
        Some(ctrl) => ctrl.reset().await,
        None => false,
    }
}
