//! The paths of one namespace as one channel uses them.
//!
//! *What it is.* The control core keeps the [`Routes`] of a device and tells every core when they change. A [`Router`] gives each I/O
//! to the [`PathQueue`] of the path that the [`Policy`] names, and gets it back when that path is lost or answers with a path error.
//!
//! *Invariants.* An I/O is on one path at a time, and goes to another only after it was answered or its socket closed. A device that has
//! never had a second path leaves everything to its queue.
//!
//! *When things fail.* A path that has answered with a path error is left alone for [`SHUN_NS`], and its ANA states are read anew. I/O that
//! finds no path waits: for a controller that reconnects as long as that may take, for an ANA state as long as the routes' patience.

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

/// For how long a path is not taken after a path error.
pub const SHUN_NS: Nanos = 100 * NANOS_PER_MS;
/// How often I/O that waits looks for a path.
const LOOK_NS: Nanos = 5 * NANOS_PER_MS;

/// A controller, and the namespace as it has told of it.
#[derive(Debug, Clone)]
pub struct Route {
    pub shared: Arc<Shared>,
    pub namespace: NamespaceInfo,
}

impl Route {
    /// What its ANA state makes of it.
    #[must_use]
    pub fn rank(&self) -> Rank {
        match self.namespace.ana_state {
            None | Some(AnaState::Optimized) => Rank::Optimized,
            Some(AnaState::NonOptimized) => Rank::NonOptimized,
            Some(_) => Rank::Unusable,
        }
    }
}

/// The paths of a device, never none, the preferred one first; and how they are used.
#[derive(Debug, Clone)]
pub struct Routes {
    pub list: Vec<Route>,
    pub policy: Policy,
    pub fails_back: bool,
    /// How long an I/O may look for a path that serves it.
    pub patience_ns: Nanos,
    /// There are, or were, several.
    pub is_multi: bool,
}

/// Changed by the control core, copied by the others when they are told. I/O never looks at it.
#[derive(Debug, Clone)]
pub struct SharedRoutes(Arc<Mutex<Routes>>);

impl SharedRoutes {
    #[must_use]
    pub fn new(routes: Routes) -> Self {
        Self(Arc::new(Mutex::new(routes)))
    }

    /// The routes, for a moment.
    pub fn get(&self) -> MutexGuard<'_, Routes> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes them, and tells every core before anything else that this core tells it.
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
    /// I/O takes it now.
    pub current: bool,
}

#[derive(Default)]
struct Routers(RefCell<Vec<Weak<Router>>>);

/// Travels with an I/O, so that it can come back.
pub struct Trip {
    router: Rc<Router>,
    /// Since when it looks for another path.
    since: Option<Nanos>,
}

impl std::fmt::Debug for Trip {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Trip").field("since", &self.since).finish_non_exhaustive()
    }
}

impl Trip {
    /// Whether the router wants I/O back that a path does not serve.
    #[must_use]
    pub fn has_detours(&self) -> bool {
        self.router.routes.borrow().is_multi
    }

    /// The connection of the I/O is closed.
    pub fn lost(self, io: Io) {
        Rc::clone(&self.router).route(io, self);
    }

    /// The controller `id` has answered the I/O with a path error.
    pub fn refused(mut self, io: Io, id: u64, status: Status) {
        let router = Rc::clone(&self.router);
        router.shun(id);
        if self.has_run_out() { router.core.complete(io, status) } else { router.route(io, self) }
    }

    fn has_run_out(&mut self) -> bool {
        let now = self.router.core.now();
        now >= *self.since.get_or_insert(now) + self.router.routes.borrow().patience_ns
    }
}

/// The use of one controller's queue on this core.
struct Path {
    id: u64,
    queue: Rc<PathQueue>,
    user: u64,
    shunned_until: Cell<Nanos>,
    core: Core,
}

impl Drop for Path {
    fn drop(&mut self) {
        let (queue, user) = (Rc::clone(&self.queue), self.user);
        self.core.defer(move |core| queue.release(core, user));
    }
}

/// See the module.
pub struct Router {
    core: Core,
    source: SharedRoutes,
    routes: RefCell<Routes>,
    /// One for each route, in their order.
    paths: RefCell<Vec<Path>>,
    turn: Cell<Turn>,
    /// Bounded by the depths of the queues above.
    waiting: RefCell<VecDeque<(Io, Trip)>>,
}

impl Router {
    /// A channel to the device of these routes.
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
                Path { id, queue, user, shunned_until: Cell::new(0), core: self.core.clone() }
            })
        };
        let paths: Vec<Path> = routes.list.iter().map(&mut path).collect();
        // A path that has become the preferred one is taken whatever was before.
        let last = paths.iter().position(|path| Some(path.id) == last).filter(|_| Some(paths[0].id) == first);
        self.turn.set(Turn::at(last.unwrap_or(0)));
        let down: Vec<_> = paths.iter().filter(|path| !path.queue.is_up()).map(|path| Rc::clone(&path.queue)).collect();
        self.paths.replace(paths);
        self.routes.replace(routes);
        // What waits there for the only path may have another now.
        down.iter().for_each(|queue| queue.hand_back(&self.core));
    }

    fn route(self: &Rc<Self>, io: Io, mut trip: Trip) {
        let (routes, paths) = (self.routes.borrow(), self.paths.borrow());
        let Some(index) = (if routes.is_multi { self.choose(&routes, &paths) } else { Some(0) }) else {
            let comes_back = paths.iter().any(|path| path.queue.is_expected());
            if !comes_back && (trip.has_run_out() || !paths.iter().any(|path| path.queue.is_up())) {
                return self.core.complete(io, NO_PATH);
            }
            return self.wait(io, trip);
        };
        let NamespaceInfo { nsid, limits, .. } = routes.list[index].namespace;
        paths[index].queue.submit(&self.core, nsid, limits, io, Some(trip));
    }

    fn choose(&self, routes: &Routes, paths: &[Path]) -> Option<usize> {
        let candidate = |(route, path): (&Route, &Path)| {
            let is_usable = path.queue.is_up() && path.shunned_until.get() <= self.core.now();
            Candidate { rank: if is_usable { route.rank() } else { Rank::Unusable }, load: path.queue.load() }
        };
        let candidates: SmallVec<[Candidate; 8]> = routes.list.iter().zip(paths).map(candidate).collect();
        self.turn.set(routes.policy.choose(&candidates, self.turn.get(), routes.fails_back)?);
        Some(self.turn.get().path)
    }

    fn wait(self: &Rc<Self>, io: Io, trip: Trip) {
        let mut waiting = self.waiting.borrow_mut();
        if waiting.is_empty() {
            let router = Rc::clone(self);
            let look = move |_: &Core| router.waiting.take().into_iter().for_each(|(io, trip)| router.route(io, trip));
            self.core.after(LOOK_NS, Rc::new(look));
        }
        waiting.push_back((io, trip));
    }

    fn shun(&self, id: u64) {
        let (paths, now) = (self.paths.borrow(), self.core.now());
        if let Some(path) = paths.iter().find(|path| path.id == id && path.shunned_until.get() <= now) {
            path.shunned_until.set(now + SHUN_NS);
            self.core.post(CONTROL, move |core| ctrl::look_again(core, id));
        }
    }

    /// Makes every path's session anew; it is enough that one comes about.
    fn reset(&self, io: Io) {
        let reset = |id| self.core.call_async(CONTROL, move |core| ctrl::reset(core.clone(), id));
        let (resets, core) = (join_all(self.paths.borrow().iter().map(|path| reset(path.id))), self.core.clone());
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
        self.0.route(io, Trip { router: Rc::clone(&self.0), since: None });
    }

    fn watch_path(&self, _core: &Core, watcher: PathWatcher) {
        // The loss of one among several is no news.
        if let [only] = &self.0.paths.borrow()[..] {
            only.queue.watch(only.user, watcher);
        }
    }
}
