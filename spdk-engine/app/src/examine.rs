//! Examination of new bdevs: modules look for their on-disk metadata and bring up the devices that it describes.
//!
//! *Flow.* When a bdev is registered, the examiners inspect it in turn until one claims it. Tasks waiting in
//! [`settled`] then resume. Bdevs registered in the meantime, including those that an examiner found, are examined in
//! separate tasks.
//!
//! *Scope.* Automatic examination (the default) covers every bdev except those that hold guest data
//! ([`engine_bdev::Bdev::holds_guest_data`]), because guest data must never be mistaken for one of our lvstores.
//! Those bdevs, and all bdevs if automatic examination is off, are examined only if `bdev_examine` names them, either
//! immediately or when they appear.
//!
//! *Invariants.* A claimed bdev is not examined. Examiners inspect a bdev sequentially.
//!
//! *Failures.* An examiner that finds no metadata or corrupt metadata logs this and leaves the bdev unchanged. An
//! examiner that hangs blocks waiters until it has made no progress for [`WAIT_NS`], and keeps running afterwards.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use engine_bdev::activity::unless_stalled;
use engine_bdev::registry::Entry;
use engine_reactor::driver::{NANOS_PER_S, Nanos};
use engine_rpc::method;
use engine_rpc::request::Name;
use futures::channel::oneshot;
use futures::future::LocalBoxFuture;
use serde_json::{Value, json};

use crate::app::App;
use crate::rpc::{Methods, RpcError, RpcResult, When, params};

/// Maximum time to wait for examinations that make no progress.
pub const WAIT_NS: Nanos = 120 * NANOS_PER_S;

/// Examines one bdev. The future resolves when everything that it found is registered.
pub type Examiner = Rc<dyn Fn(App, Arc<Entry>) -> LocalBoxFuture<'static, ()>>;

/// The state of examination, on the control core.
struct Examination {
    automatic: Cell<bool>,
    /// Devices named by `bdev_examine`.
    named: RefCell<BTreeSet<String>>,
    examiners: RefCell<Vec<(&'static str, Examiner)>>,
    pending: Cell<usize>,
    /// The bdevs that are being examined.
    current: RefCell<Vec<Arc<Entry>>>,
    waiting: RefCell<Vec<oneshot::Sender<()>>>,
}

impl Default for Examination {
    fn default() -> Self {
        Self {
            automatic: Cell::new(true),
            named: RefCell::default(),
            examiners: RefCell::default(),
            pending: Cell::new(0),
            current: RefCell::default(),
            waiting: RefCell::default(),
        }
    }
}

/// Starts running `examiners`, in order, on every bdev that is registered from now on.
pub fn start(app: &App, examiners: Vec<(&'static str, Examiner)>) {
    let state = app.module(Examination::default);
    *state.examiners.borrow_mut() = examiners;
    let app_in_watch = app.clone();
    app.registry().watch(move |entry| {
        if should_examine(&state, entry) {
            examine(&app_in_watch, &state, entry);
        }
    });
}

fn should_examine(state: &Examination, entry: &Entry) -> bool {
    if state.automatic.get() && !entry.bdev.holds_guest_data() {
        return true;
    }
    state.named.borrow().iter().any(|name| entry.is_called(name))
}

fn examine(app: &App, state: &Rc<Examination>, entry: &Arc<Entry>) {
    if !entry.bdev.info().io_types.read {
        return;
    }
    let busy = busy(app);
    let app = app.clone();
    let state = Rc::clone(state);
    let entry = Arc::clone(entry);
    app.core().clone().spawn(async move {
        state.current.borrow_mut().push(Arc::clone(&entry));
        run_examiners(&app, &state, &entry).await;
        state.current.borrow_mut().retain(|other| !Arc::ptr_eq(other, &entry));
        drop(busy);
    });
}

/// Guard that makes [`settled`] wait.
struct Busy(Rc<Examination>);

/// Marks the start of an examination.
fn busy(app: &App) -> Busy {
    let state = app.module(Examination::default);
    state.pending.set(state.pending.get() + 1);
    Busy(state)
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.pending.set(self.0.pending.get() - 1);
        if self.0.pending.get() == 0 {
            for waiter in self.0.waiting.borrow_mut().drain(..) {
                let _ = waiter.send(());
            }
        }
    }
}

async fn run_examiners(app: &App, state: &Examination, entry: &Arc<Entry>) {
    let name = entry.bdev.info().name;
    let examiners = state.examiners.borrow().clone();
    for (module, examiner) in examiners {
        if let Some(by) = app.registry().claimed_by(&name) {
            tracing::debug!(bdev = name, by, "bdev is claimed; skipping the remaining examiners");
            return;
        }
        tracing::debug!(bdev = name, module, "examine");
        examiner(app.clone(), Arc::clone(entry)).await;
    }
}

/// Returns the number of requests that the bdevs under examination have completed.
#[must_use]
pub fn requests(app: &App) -> u64 {
    app.module(Examination::default).current.borrow().iter().map(|entry| entry.activity.requests()).sum()
}

/// Waits until no examination is running, or until none has made progress for [`WAIT_NS`].
pub async fn settled(app: &App) {
    let state = app.module(Examination::default);
    if state.pending.get() == 0 {
        return;
    }
    let (sender, receiver) = oneshot::channel();
    state.waiting.borrow_mut().push(sender);
    if unless_stalled(app.core(), WAIT_NS, || requests(app), receiver).await.is_none() {
        let pending = state.pending.get();
        tracing::warn!(pending, "timed out waiting for bdev examination; it continues in the background");
    }
}

/// Enables or disables automatic examination of new bdevs.
pub fn set_automatic(app: &App, automatic: bool) {
    app.module(Examination::default).automatic.set(automatic);
}

/// Registers this module's RPC methods.
pub fn register(m: &mut Methods) {
    m.add(method::bdev_examine.name, When::Runtime, |app, params| async move { examine_named(&app, params) });
    m.add(method::bdev_wait_for_examine.name, When::Runtime, |app, params| async move {
        params::none(params.as_ref(), "bdev_wait_for_examine")?;
        settled(&app).await;
        Ok(json!(true))
    });
    m.add_config("bdev", |app| {
        let state = app.module(Examination::default);
        let named = state.named.borrow();
        named.iter().map(|name| ("bdev_examine".to_owned(), json!({ "name": name }))).collect()
    });
}

fn examine_named(app: &App, params: Option<Value>) -> RpcResult {
    let request: Name = params::decode(params, params::decode_failed)?;
    let state = app.module(Examination::default);
    let entry = app.registry().find(&request.name);
    // SPDK always rejects this call when automatic examination is on. Here it is allowed for bdevs that are never
    // examined automatically.
    let is_guest = entry.as_ref().is_some_and(|e| e.bdev.holds_guest_data());
    if state.automatic.get() && !is_guest {
        return Err(RpcError::errno(libc::EINVAL));
    }
    if !state.named.borrow_mut().insert(request.name) {
        return Err(RpcError::errno(libc::EEXIST));
    }
    if let Some(entry) = entry {
        examine(app, &state, &entry);
    }
    Ok(json!(true))
}
