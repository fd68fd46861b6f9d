//! Discovery services (`bdev_nvme_start_discovery`), which attach the subsystems that a discovery controller lists.
//!
//! *Flow.* One task per service connects to the discovery controller and reads its log page after every change event.
//! The task attaches a controller for each new entry, and then detaches the controllers whose entries are gone, so a
//! subsystem that moves to another address keeps its bdevs.
//!
//! *Invariants.* A service detaches only controllers that it has attached. All paths of a host to one subsystem have
//! the same controller name, even if different services found them.
//!
//! *Failures.* A lost discovery controller leaves the attached controllers unchanged. The service retries a failed
//! connection or attachment after [`RETRY_NS`].

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;

use engine_rpc::request::Name;
use futures::future::join_all;
use nvme_wire::DISCOVERY_NQN;
use nvme_wire::discovery::{DiscoveryEntry, subtype, treq};
use nvme_wire::features::AsyncEvent;
use serde::Deserialize;
use serde_json::{Value, json};

use super::ctrl::{Controllers, Ctrl, State};
use super::options::{Attach, Options};
use super::rpc::{attach_path, plan};
use crate::app::App;
use crate::nvme::{Controller, ControllerEvents, ControllerParams, HostError, Loss};
use crate::nvmf::address::socket_json;
use crate::reactor::Core;
use crate::reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use crate::reactor::wait::Waiters;
use crate::rpc::params::{decode, decode_failed};
use crate::rpc::{Methods, RpcError, RpcResult, When};

const START: &str = "bdev_nvme_start_discovery";
const RETRY_NS: Nanos = NANOS_PER_S;
/// Timeout of `wait_for_attach` without `attach_timeout_ms`.
const DEFAULT_ATTACH_MS: u32 = 60_000;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Start {
    name: String,
    trtype: String,
    traddr: String,
    adrfam: Option<String>,
    trsvcid: Option<String>,
    hostnqn: Option<String>,
    #[serde(default)]
    wait_for_attach: bool,
    #[serde(default)]
    attach_timeout_ms: u32,
    ctrlr_loss_timeout_sec: Option<i32>,
    reconnect_delay_sec: Option<u32>,
    fast_io_fail_timeout_sec: Option<u32>,
}

/// A subsystem NQN and an address of that subsystem.
type Path = (String, SocketAddr);

#[derive(Default)]
struct Services(RefCell<Vec<Rc<Service>>>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Starting,
    /// The service has processed the log page at least once.
    Running,
    Stopping,
    Stopped,
}

struct Service {
    app: App,
    /// The parameters of the call that started the service.
    config: Value,
    /// The attach request from which those of the subsystems are derived. Its name is that of the service.
    template: Attach,
    params: ControllerParams,
    controllers: RefCell<Vec<Rc<Ctrl>>>,
    referrals: RefCell<BTreeSet<Path>>,
    next_index: Cell<u64>,
    phase: Cell<Phase>,
    /// Whether the log page must be read again.
    is_stale: Cell<bool>,
    changed: Waiters,
}

/// Registers this module's RPC methods.
pub fn register(m: &mut Methods) {
    m.add(START, When::Runtime, |app, p| async move { start(&app, p).await });
    m.add("bdev_nvme_stop_discovery", When::Runtime, |app, p| async move {
        let Name { name } = decode(p, decode_failed)?;
        let found = services(&app).into_iter().find(|service| service.template.name == name);
        found.ok_or_else(|| RpcError::errno(libc::ENOENT))?.stop().await;
        Ok(json!(true))
    });
    m.add("bdev_nvme_get_discovery_info", When::Runtime, |app, _| async move {
        Ok(services(&app).iter().map(|service| service.describe()).collect())
    });
}

fn services(app: &App) -> Vec<Rc<Service>> {
    app.module(Services::default).0.borrow().clone()
}

/// Returns the RPC calls that start the current services.
pub fn saved(app: &App) -> Vec<(String, Value)> {
    let running = services(app).into_iter().filter(|service| !service.is_stopping());
    running.map(|service| (START.to_owned(), service.config.clone())).collect()
}

async fn start(app: &App, params: Option<Value>) -> RpcResult {
    let request: Start = decode(params.clone(), decode_failed)?;
    let attach = json!({ "name": request.name, "trtype": request.trtype, "traddr": request.traddr,
        "adrfam": request.adrfam, "trsvcid": request.trsvcid.as_deref().unwrap_or("8009"), "subnqn": DISCOVERY_NQN,
        "hostnqn": request.hostnqn, "ctrlr_loss_timeout_sec": request.ctrlr_loss_timeout_sec,
        "reconnect_delay_sec": request.reconnect_delay_sec,
        "fast_io_fail_timeout_sec": request.fast_io_fail_timeout_sec });
    let plan = plan(app, decode(Some(attach), decode_failed)?)?;
    if services(app).iter().any(|s| s.template.name == request.name || s.params.address == plan.params.address) {
        return Err(RpcError::errno(libc::EEXIST));
    }
    let service = Rc::new(Service {
        app: app.clone(),
        config: params.unwrap_or_default(),
        template: Attach { adrfam: None, is_discovered: true, ..plan.attach },
        // A discovery controller keeps a connection only if it has a keep-alive timeout.
        params: ControllerParams { keep_alive_ms: Options::default().keep_alive_timeout_ms, ..plan.params },
        controllers: RefCell::default(),
        referrals: RefCell::default(),
        next_index: Cell::new(0),
        phase: Cell::new(Phase::Starting),
        is_stale: Cell::new(false),
        changed: Waiters::default(),
    });
    app.module(Services::default).0.borrow_mut().push(Rc::clone(&service));
    app.core().spawn(Rc::clone(&service).run());
    let limit_ms = match request.attach_timeout_ms {
        0 if request.wait_for_attach => DEFAULT_ATTACH_MS,
        0 => return Ok(json!(true)),
        ms => ms,
    };
    if app.core().timeout(Nanos::from(limit_ms) * NANOS_PER_MS, service.reached(Phase::Running)).await.is_none() {
        service.stop().await;
        return Err(RpcError::errno(libc::ETIMEDOUT));
    }
    if service.is_stopping() { Err(RpcError::errno(libc::ECANCELED)) } else { Ok(json!(true)) }
}

/// Splits the TCP entries of a log page into subsystems and referrals. Subsystems that require TLS are omitted, because
/// a service has no keys.
fn classify(entries: &[DiscoveryEntry]) -> (BTreeSet<Path>, BTreeSet<Path>) {
    let path = |entry: &DiscoveryEntry| Some((entry.subnqn.as_str().to_string(), entry.address()?));
    let (subsystems, referrals): (Vec<_>, Vec<_>) = entries.iter().partition(|entry| entry.subtype == subtype::NVM);
    let usable = subsystems.into_iter().filter(|entry| entry.treq & 0b11 != treq::SECURE_CHANNEL_REQUIRED);
    (usable.filter_map(path).collect(), referrals.into_iter().filter_map(path).collect())
}

fn path_of(ctrl: &Ctrl) -> Path {
    (ctrl.params.subnqn.clone(), ctrl.params.address)
}

impl Service {
    fn advance(&self, phase: Phase) {
        self.phase.set(self.phase.get().max(phase));
        self.changed.wake();
    }

    async fn reached(&self, phase: Phase) {
        self.changed.until(|| self.phase.get() >= phase).await;
    }

    fn is_stopping(&self) -> bool {
        self.phase.get() >= Phase::Stopping
    }

    fn invalidate(&self) {
        self.is_stale.set(true);
        self.changed.wake();
    }

    /// Detaches the service's controllers. The wait is bounded, because each step of the task has a deadline.
    async fn stop(&self) {
        self.advance(Phase::Stopping);
        self.reached(Phase::Stopped).await;
    }

    async fn run(self: Rc<Self>) {
        let core = self.app.core();
        let mut last_error = None;
        while !self.is_stopping() {
            let outcome = match Controller::connect(core, &**self.app.net(), self.params.clone()).await {
                Ok(controller) => {
                    last_error = None;
                    controller.watch(core, Rc::clone(&self) as Rc<dyn ControllerEvents>);
                    let outcome = self.follow(&controller).await;
                    controller.close(core);
                    outcome
                }
                Err(error) => Err(error),
            };
            if let Some(error) = outcome.err().filter(|error| last_error.as_ref() != Some(error)) {
                tracing::warn!(service = self.template.name, %error, "cannot read the discovery log page; retrying");
                last_error = Some(error);
            }
            core.timeout(RETRY_NS, self.reached(Phase::Stopping)).await;
        }
        self.detach_all_except(&BTreeSet::new()).await;
        self.app.module(Services::default).0.borrow_mut().retain(|other| !Rc::ptr_eq(other, &self));
        self.advance(Phase::Stopped);
    }

    /// Applies every change of the log page until the service stops or a command fails.
    async fn follow(&self, controller: &Controller) -> Result<(), HostError> {
        let core = self.app.core();
        while !self.is_stopping() {
            self.is_stale.set(false);
            let (paths, referrals) = classify(&controller.discovery_log(core).await?.entries);
            self.referrals.replace(referrals);
            let mut is_complete = true;
            for path in paths.iter().take_while(|_| !self.is_stopping()) {
                is_complete &= self.connect(path).await;
            }
            self.detach_all_except(&paths).await;
            self.advance(Phase::Running);
            let change = self.changed.until(|| self.is_stale.get() || self.is_stopping());
            if is_complete {
                change.await;
            } else {
                core.timeout(RETRY_NS, change).await;
            }
        }
        Ok(())
    }

    /// Ensures that a path has a controller. Returns false if another attempt is needed.
    async fn connect(&self, path @ (subnqn, address): &Path) -> bool {
        let table = Controllers::of(self.app.core());
        let mut known = table.all();
        known.retain(|ctrl| {
            ctrl.attach.is_discovered && ctrl.params.subnqn == *subnqn && ctrl.params.hostnqn == self.params.hostnqn
        });
        if let Some(ctrl) = known.iter().find(|ctrl| path_of(ctrl) == *path) {
            return if ctrl.state() == State::Failed { ctrl.reset().await } else { ctrl.is_attached() };
        }
        let numbered = |index| format!("{}{index}", self.template.name);
        let mut index = self.next_index.get();
        while !table.paths(&numbered(index)).is_empty() {
            index += 1;
        }
        let request = Attach {
            name: known.first().map_or_else(|| numbered(index), |ctrl| ctrl.shared.name.clone()),
            traddr: address.ip().to_string(),
            trsvcid: Some(address.port().to_string()),
            subnqn: Some(subnqn.clone()),
            ..self.template.clone()
        };
        let Ok(ctrl) = attach_path(&self.app, request).await else { return false };
        if known.is_empty() {
            self.next_index.set(index + 1);
        }
        self.controllers.borrow_mut().push(ctrl);
        true
    }

    async fn detach_all_except(&self, paths: &BTreeSet<Path>) {
        let attached = self.controllers.take().into_iter().filter(|ctrl| ctrl.is_attached());
        let (kept, gone): (Vec<_>, Vec<_>) = attached.partition(|ctrl| paths.contains(&path_of(ctrl)));
        self.controllers.replace(kept);
        if !gone.is_empty() {
            join_all(gone.iter().map(Ctrl::detach)).await;
            // Another service may list the same paths, and must now attach them itself.
            services(&self.app).iter().for_each(|service| service.invalidate());
        }
    }

    fn describe(&self) -> Value {
        let trid = |subnqn: &str, address| {
            let mut trid = socket_json(address);
            trid["subnqn"] = json!(subnqn);
            trid
        };
        let referral = |(subnqn, address): &Path| json!({ "trid": trid(subnqn, *address) });
        let referrals: Vec<_> = self.referrals.borrow().iter().map(referral).collect();
        json!({ "name": self.template.name, "trid": trid(DISCOVERY_NQN, self.params.address), "referrals": referrals })
    }
}

impl ControllerEvents for Service {
    fn event(self: Rc<Self>, _core: &Core, _event: AsyncEvent) {
        self.invalidate();
    }

    /// The next read of the log page fails, which makes the task reconnect.
    fn lost(self: Rc<Self>, _core: &Core, _loss: &Loss) {
        self.invalidate();
    }
}
