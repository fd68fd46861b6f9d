//! Per-channel routing of I/O over the paths of a namespace.
//!
//! The control core maintains the [`Routes`] of a bdev and notifies every core of changes. A [`Router`] submits each
//! I/O to the [`PathQueue`] of the path that the [`Policy`] selects, and takes it back if that path is lost or returns
//! a path error.
//!
//! *Invariants.* An I/O is on one path at a time, and moves to another only after it has completed or its socket has
//! been closed. A bdev that has never had a second path leaves all errors except ANA states to its queue.
//!
//! *Failures.* A path that returned a path error is avoided for [`PATH_BACKOFF_NS`], and its ANA states are reread. I/O without
//! a usable path waits: for a reconnecting controller as long as the reconnect may take, and for an ANA transition
//! until the routes' timeout.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::future::join_all;
use nvme_wire::Status;
use nvme_wire::ana::AnaState;
use smallvec::SmallVec;

use super::ctrl;
use super::policy::{Candidate, Mode, Policy, Rank, Turn};
use super::queue::{self, NO_PATH, PathQueue};
use super::shared::Shared;
use crate::bdev::{Channel, Io, IoOp, PathWatcher};
use crate::nvme::NamespaceInfo;
use crate::reactor::driver::{NANOS_PER_MS, Nanos};
use crate::reactor::{CONTROL, Core};

/// Time for which a path is avoided after a path error.
pub const PATH_BACKOFF_NS: Nanos = 100 * NANOS_PER_MS;
/// Interval at which waiting I/O checks for a usable path.
const PATH_POLL_NS: Nanos = 5 * NANOS_PER_MS;

/// A controller and the namespace information that it reported.
#[derive(Debug, Clone)]
pub struct Route {
    pub shared: Arc<Shared>,
    pub namespace: NamespaceInfo,
}

impl Route {
    /// Returns the rank that corresponds to the ANA state.
    #[must_use]
    pub fn rank(&self) -> Rank {
        match self.namespace.ana_state {
            None | Some(AnaState::Optimized) => Rank::Optimized,
            Some(AnaState::NonOptimized) => Rank::NonOptimized,
            Some(_) => Rank::Unusable,
        }
    }
}

/// The paths of a bdev and their policy. The list is never empty, and the preferred path comes first.
#[derive(Debug, Clone)]
pub struct Routes {
    pub list: Vec<Route>,
    pub policy: Policy,
    pub fails_back: bool,
    /// Maximum time that an I/O searches for a usable path.
    pub path_timeout_ns: Nanos,
    /// Whether the bdev has ever had more than one path.
    pub is_multi: bool,
}

/// Routes that the control core modifies and other cores copy when notified. The I/O path never accesses them.
#[derive(Debug, Clone)]
pub struct SharedRoutes(Arc<Mutex<Routes>>);

impl SharedRoutes {
    #[must_use]
    pub fn new(routes: Routes) -> Self {
        Self(Arc::new(Mutex::new(routes)))
    }

    /// Locks the routes. Hold the guard only briefly.
    pub fn get(&self) -> MutexGuard<'_, Routes> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Modifies the routes and notifies every core, ahead of any later message from this core.
    pub fn change(&self, core: &Core, change: impl FnOnce(&mut Routes)) {
        let mut routes = self.get();
        change(&mut routes);
        routes.is_multi |= routes.list.len() > 1;
        for peer in core.peers().iter().filter(|_| !routes.list[0].shared.no_replay) {
            let shared = self.clone();
            core.post(peer.id, move |core| shared.routers(core).iter().for_each(Router::refresh));
        }
    }

    fn routers(&self, core: &Core) -> Vec<Rc<Router>> {
        let all = core.local(Routers::default);
        let all = all.0.borrow();
        all.iter().filter_map(Weak::upgrade).filter(|router| Arc::ptr_eq(&router.source.0, &self.0)).collect()
    }

    /// The paths that this core has a queue for.
    #[must_use]
    pub fn describe(&self, core: &Core) -> Vec<PathReport> {
        let routes = self.get().clone();
        let report = |route: &Route| {
            let connected = queue::is_connected(core, route.shared.id)?;
            let rank = if connected { route.rank() } else { Rank::Unusable };
            Some((route.clone(), connected, Candidate { rank, load: 0 }))
        };
        let found: Vec<_> = routes.list.iter().filter_map(report).collect();
        let candidates: Vec<_> = found.iter().map(|(.., candidate)| *candidate).collect();
        let last = self.routers(core).first().map(|router| router.turn.get()).unwrap_or_default();
        let next = routes.policy.choose(&candidates, last, routes.fails_back).map(|turn| turn.path);
        let is_current = |index: usize| match routes.policy.policy {
            Mode::ActivePassive => next == Some(index),
            Mode::ActiveActive => next.is_some_and(|next| candidates[next].rank == candidates[index].rank),
        };
        let reports = found.into_iter().enumerate();
        reports
            .map(|(index, (route, connected, _))| PathReport { route, connected, current: is_current(index) })
            .collect()
    }
}

/// A path on one core, for `bdev_nvme_get_io_paths`.
#[derive(Debug)]
pub struct PathReport {
    pub route: Route,
    pub connected: bool,
    /// Whether I/O currently uses this path.
    pub current: bool,
}

#[derive(Default)]
struct Routers(RefCell<Vec<Weak<Router>>>);

/// Context that accompanies an I/O so that it can be retried on another path.
pub struct RetryContext {
    router: Rc<Router>,
    /// Time at which the search for another path began.
    since: Option<Nanos>,
}

impl std::fmt::Debug for RetryContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RetryContext").field("since", &self.since).finish_non_exhaustive()
    }
}

impl RetryContext {
    /// Whether the router takes back I/O that a path cannot serve.
    #[must_use]
    pub fn can_reroute(&self) -> bool {
        self.router.routes.borrow().is_multi
    }

    /// Whether the router takes back an I/O that completed with `status`. With only one path, it does so to wait for
    /// the end of a temporary ANA state.
    #[must_use]
    pub fn takes_back(&self, status: Status) -> bool {
        status.is_path_error()
            && !status.dnr()
            && (self.can_reroute() || status.is(Status::ANA_INACCESSIBLE) || status.is(Status::ANA_TRANSITION))
    }

    /// Reroutes an I/O whose connection was closed.
    pub fn lost(self, io: Io) {
        Rc::clone(&self.router).route(io, self);
    }

    /// Handles a path error that the controller `id` returned for the I/O.
    pub fn refused(mut self, io: Io, id: u64, status: Status) {
        let router = Rc::clone(&self.router);
        router.back_off(id);
        if self.has_timed_out() { router.core.complete(io, status) } else { router.route(io, self) }
    }

    fn has_timed_out(&mut self) -> bool {
        let now = self.router.core.now();
        now >= *self.since.get_or_insert(now) + self.router.routes.borrow().path_timeout_ns
    }
}

/// A reference to one controller's queue on this core.
struct Path {
    id: u64,
    queue: Rc<PathQueue>,
    user: u64,
    backoff_until: Cell<Nanos>,
    core: Core,
}

impl Drop for Path {
    fn drop(&mut self) {
        let queue = Rc::clone(&self.queue);
        let user = self.user;
        self.core.defer(move |core| queue.release(core, user));
    }
}

/// Path selector of one channel. See the module documentation.
pub struct Router {
    core: Core,
    source: SharedRoutes,
    routes: RefCell<Routes>,
    /// One entry per route, in the same order.
    paths: RefCell<Vec<Path>>,
    turn: Cell<Turn>,
    /// I/O that waits for a usable path, bounded by the queue depths of the upper layers.
    waiting: RefCell<VecDeque<(Io, RetryContext)>>,
}

impl Router {
    /// Opens a channel over these routes.
    pub fn open(core: &Core, source: &SharedRoutes) -> Rc<dyn Channel> {
        let router = Rc::new(Self {
            core: core.clone(),
            source: source.clone(),
            routes: RefCell::new(source.get().clone()),
            paths: RefCell::default(),
            turn: Cell::default(),
            waiting: RefCell::default(),
        });
        router.refresh();
        let all = core.local(Routers::default);
        all.0.borrow_mut().retain(|other| other.strong_count() > 0);
        all.0.borrow_mut().push(Rc::downgrade(&router));
        Rc::new(RouterChannel(router))
    }

    fn refresh(self: &Rc<Self>) {
        let routes = self.source.get().clone();
        let mut old = self.paths.take();
        let [first, last] = [0, self.turn.get().path].map(|index| old.get(index).map(|path| path.id));
        let mut path = |route: &Route| {
            let id = route.shared.id;
            let kept = old.extract_if(.., |path| path.id == id).next();
            kept.unwrap_or_else(|| {
                let (queue, user) = PathQueue::acquire(&self.core, &route.shared);
                Path { id, queue, user, backoff_until: Cell::new(0), core: self.core.clone() }
            })
        };
        let paths: Vec<Path> = routes.list.iter().map(&mut path).collect();
        // A newly preferred path takes over regardless of which path was used last.
        let last = paths.iter().position(|path| Some(path.id) == last).filter(|_| Some(paths[0].id) == first);
        self.turn.set(Turn::at(last.unwrap_or(0)));
        let down: Vec<_> = paths.iter().filter(|path| !path.queue.is_up()).map(|path| Rc::clone(&path.queue)).collect();
        self.paths.replace(paths);
        self.routes.replace(routes);
        // I/O that was waiting for the only path may now have an alternative.
        down.iter().for_each(|queue| queue.hand_back(&self.core));
    }

    fn route(self: &Rc<Self>, io: Io, mut retry_context: RetryContext) {
        let routes = self.routes.borrow();
        let paths = self.paths.borrow();
        let must_choose = routes.is_multi || retry_context.since.is_some();
        let Some(index) = (if must_choose { self.choose(&routes, &paths) } else { Some(0) }) else {
            let comes_back = paths.iter().any(|path| path.queue.is_expected());
            if !comes_back && (retry_context.has_timed_out() || !paths.iter().any(|path| path.queue.is_up())) {
                return self.core.complete(io, NO_PATH);
            }
            return self.wait(io, retry_context);
        };
        let NamespaceInfo { nsid, limits, .. } = routes.list[index].namespace;
        paths[index].queue.submit(&self.core, nsid, limits, io, Some(retry_context));
    }

    fn choose(&self, routes: &Routes, paths: &[Path]) -> Option<usize> {
        let candidate = |(route, path): (&Route, &Path)| {
            let is_usable = path.queue.is_up() && path.backoff_until.get() <= self.core.now();
            Candidate { rank: if is_usable { route.rank() } else { Rank::Unusable }, load: path.queue.load() }
        };
        let candidates: SmallVec<[Candidate; 8]> = routes.list.iter().zip(paths).map(candidate).collect();
        self.turn.set(routes.policy.choose(&candidates, self.turn.get(), routes.fails_back)?);
        Some(self.turn.get().path)
    }

    fn wait(self: &Rc<Self>, io: Io, retry_context: RetryContext) {
        let mut waiting = self.waiting.borrow_mut();
        if waiting.is_empty() {
            let router = Rc::clone(self);
            let look = move |_: &Core| {
                router.waiting.take().into_iter().for_each(|(io, retry_context)| router.route(io, retry_context))
            };
            self.core.after(PATH_POLL_NS, Rc::new(look));
        }
        waiting.push_back((io, retry_context));
    }

    fn back_off(&self, id: u64) {
        let paths = self.paths.borrow();
        let now = self.core.now();
        if let Some(path) = paths.iter().find(|path| path.id == id && path.backoff_until.get() <= now) {
            path.backoff_until.set(now + PATH_BACKOFF_NS);
            self.core.post(CONTROL, move |core| ctrl::rescan_after_path_error(core, id));
        }
    }

    /// Resets the session of every path. Succeeds if at least one reconnects.
    fn reset(&self, io: Io) {
        let reset = |id| self.core.call_async(CONTROL, move |core| ctrl::reset(core.clone(), id));
        let resets = join_all(self.paths.borrow().iter().map(|path| reset(path.id)));
        let core = self.core.clone();
        self.core.spawn(async move {
            let done = resets.await.contains(&Some(true));
            core.complete(io, if done { Status::SUCCESS } else { NO_PATH });
        });
    }
}

struct RouterChannel(Rc<Router>);

impl Channel for RouterChannel {
    fn submit(&self, _core: &Core, io: Io) {
        if io.op == IoOp::Reset && self.0.routes.borrow().is_multi {
            return self.0.reset(io);
        }
        self.0.route(io, RetryContext { router: Rc::clone(&self.0), since: None });
    }

    fn watch_path(&self, _core: &Core, watcher: PathWatcher) {
        // The loss of one of several paths is not reported.
        if let [only] = &self.0.paths.borrow()[..] {
            only.queue.watch(only.user, watcher);
        }
    }
}
