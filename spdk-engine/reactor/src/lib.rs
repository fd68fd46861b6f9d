//! Reactors: one thread per core, each the only owner of its connections, channels and requests.
//!
//! A [`Reactor`] is a loop over one [`Driver`]. It handles disk and socket events, messages from other cores, timers,
//! local tasks and I/O completions. Code that runs on a core accesses all of these through a [`Core`] handle. Core 0 is
//! the *control core*. It owns the device registry, the target configuration, admin queues and the RPC socket. It never
//! serves I/O queues, so RPCs do not wait behind I/O. The other cores are data cores.
//!
//! *Flow.* [`Reactor::turn`] = poll driver → deliver events → hot sockets → messages → timers → tasks → completions →
//! flushes. It repeats until there is no work. The reactor then spins for as long as [`idle`] decides, unless other tasks
//! want its CPU, and parks in the driver. Every wake-up of a parked core, whether from a socket, a disk, a timer or a message, comes through the
//! driver.
//!
//! *Hot sockets.* A socket with traffic is polled directly in each iteration ([`OnReady::poll`]), because an empty
//! receive costs less than the readiness event that it replaces. A socket returns to the driver if it stays silent
//! while the reactor is busy, and before the reactor parks.
//!
//! *Invariants.* With io_uring, the I/O path takes no locks. Only [`Driver::park`] blocks. Completions are delivered from the
//! loop, never from inside a submit, so a device may complete immediately without re-entering its submitter.
//!
//! *Failures.* A panic on any core ends the process, because a partly working data plane is worse than a restart.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod completion;
mod contention;
mod cpu_yield;
pub mod descriptors;
pub mod disk;
mod disk_threads;
pub mod driver;
mod epoll;
mod exec;
pub mod fair;
pub mod hosted;
mod hot;
pub mod idle;
pub mod listener;
pub mod log_limit;
pub mod message;
pub mod net;
pub mod socket;
pub mod stepped;
pub mod system;
pub mod timer;
pub mod tls;
mod uring;
pub mod wait;
pub mod worker;

use std::any::{Any, TypeId};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::os::fd::RawFd;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use addax_hugepages::BufPool;
use slab::Slab;

use completion::{Completable, IoSink, IoStatus};
use contention::{Contention, WaitTime};
use cpu_yield::YieldTimer;
use disk::DiskOp;
use driver::{Driver, Event, Nanos};
use exec::LocalTasks;
use hot::HotList;
use idle::{Idle, Policy};
use message::{Mailbox, MessageReceiver};
use timer::{TimerFn, TimerId, Timers};

/// Index of a reactor; 0 is the control core.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct CoreId(pub u32);

/// The control core.
pub const CONTROL: CoreId = CoreId(0);

/// The result of [`OnReady::poll`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Polled {
    Worked,
    Nothing,
    /// Do not poll the socket until [`Core::poll_again`] is called.
    Paused,
}

/// Handler for the readiness events of a watched socket.
pub trait OnReady {
    /// There is something to read, or the peer has ended the stream.
    fn readable(self: Rc<Self>, core: &Core);
    /// The socket has become writable after a [`Core::want_write`].
    fn writable(self: Rc<Self>, core: &Core);
    /// Receives once, if the socket was watched by [`Core::watch_hot`].
    fn poll(self: Rc<Self>, core: &Core) -> Polled {
        self.readable(core);
        Polled::Worked
    }
    /// Called at the end of the poll iteration, as requested with [`Core::queue_flush`].
    fn end_of_iteration(self: Rc<Self>, _core: &Core) {}
}

/// Handler for the completion of a disk operation.
pub trait OnDisk {
    /// `result` is 0 or a negative errno. Transfers are never partial.
    fn disk_done(self: Rc<Self>, core: &Core, tag: u64, result: i32);
}

/// Identifies a watched socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct WatchId(u64);

/// How a core has spent its time, in nanoseconds since its start; readable from any thread.
#[derive(Debug, Default)]
pub struct CoreStats {
    /// Time in iterations that did work.
    pub busy_ns: AtomicU64,
    /// Time in iterations that found no work.
    pub spin_ns: AtomicU64,
    /// Time asleep.
    pub parked_ns: AtomicU64,
    /// Thread id of the core's thread.
    pub tid: AtomicU64,
    /// The start of the current period of [`LOAD_PERIOD_NS`], and `busy_ns` at that time.
    period: [AtomicU64; 2],
    /// The share of the previous period in which the core did work, in percent.
    busy_percent: AtomicU64,
}

/// Minimum time over which the load of a core is averaged.
const LOAD_PERIOD_NS: Nanos = driver::NANOS_PER_S;
/// The load in percent that is expected of each volume or disk, so that those that arrive together are spread over the cores.
const ASSUMED_LOAD_PERCENT: u64 = 5;

impl CoreStats {
    /// Counts the time up to `now`, during which the core has been polling.
    #[inline]
    fn count(&self, was_working: bool, elapsed: Nanos, now: Nanos) {
        add(if was_working { &self.busy_ns } else { &self.spin_ns }, elapsed);
        let length = now.saturating_sub(self.period[0].load(Ordering::Relaxed));
        if length >= LOAD_PERIOD_NS {
            let busy = self.busy_ns.load(Ordering::Relaxed);
            self.busy_percent
                .store((busy - self.period[1].swap(busy, Ordering::Relaxed)) * 100 / length, Ordering::Relaxed);
            self.period[0].store(now, Ordering::Relaxed);
        }
    }

    /// Returns the recent load in percent. A core that sleeps does not end its period.
    fn load_percent(&self, now: Nanos) -> u64 {
        let is_current = now.saturating_sub(self.period[0].load(Ordering::Relaxed)) < 2 * LOAD_PERIOD_NS;
        if is_current { self.busy_percent.load(Ordering::Relaxed) } else { 0 }
    }
}

/// A handle to a core for use by other threads.
#[derive(Debug, Clone)]
pub struct Peer {
    pub id: CoreId,
    pub mail: Mailbox,
    pub stats: Arc<CoreStats>,
    /// The CPU that the thread is pinned to, if any.
    pub cpu: Option<u32>,
}

struct Watch {
    fd: RawFd,
    generation: u32,
    handler: Rc<dyn OnReady>,
    /// Whether the socket is polled in each iteration while it has traffic; see [`OnReady::poll`].
    polled: bool,
}

struct PendingDisk {
    op: DiskOp,
    sink: Rc<dyn OnDisk>,
    tag: u64,
}

/// Whether completions are being delivered, and the clock reading cached for this batch.
#[derive(Debug, Clone, Copy)]
enum Delivery {
    None,
    Began,
    Timed(Nanos),
}

struct CoreInner {
    id: CoreId,
    driver: RefCell<Box<dyn Driver>>,
    now: Cell<Nanos>,
    peers: RefCell<Arc<Vec<Peer>>>,
    pool: BufPool,
    watches: RefCell<Slab<Watch>>,
    generation: Cell<u32>,
    disks: RefCell<Slab<PendingDisk>>,
    /// Time of the last disk operation that was not a read.
    written_at: Cell<Nanos>,
    timers: RefCell<Timers>,
    tasks: LocalTasks,
    hot: HotList,
    done: RefCell<VecDeque<Done>>,
    flushes: RefCell<Vec<Rc<dyn OnReady>>>,
    deferred: RefCell<VecDeque<Box<dyn FnOnce(&Core)>>>,
    locals: RefCell<BTreeMap<TypeId, Rc<dyn Any>>>,
    /// See [`Core::completion_clock`].
    delivery: Cell<Delivery>,
    stop: Cell<bool>,
}

/// A completed I/O whose submitter has not been notified yet.
struct Done {
    sink: Rc<dyn IoSink>,
    tag: u64,
    status: IoStatus,
}

/// Handle to the reactor of the current thread.
#[derive(Clone)]
pub struct Core(Rc<CoreInner>);

impl std::fmt::Debug for Core {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Core").field(&self.0.id).finish()
    }
}

impl Core {
    /// Which core this is.
    #[must_use]
    pub fn id(&self) -> CoreId {
        self.0.id
    }

    /// The time at the start of this poll iteration.
    #[must_use]
    pub fn now(&self) -> Nanos {
        self.0.now.get()
    }

    /// Reads the current time from the driver. Use it where a cached time from before a process pause would be unsafe.
    #[must_use]
    pub fn clock(&self) -> Nanos {
        self.0.driver.borrow().now()
    }

    /// The time of the current batch of completions, read from the driver on the first call in that batch. For
    /// responses that are sent after the whole batch is delivered, this is as good as [`Self::clock`] and much cheaper.
    #[must_use]
    pub fn completion_clock(&self) -> Nanos {
        match self.0.delivery.get() {
            Delivery::None => self.clock(),
            Delivery::Began => {
                let read = self.clock();
                self.0.delivery.set(Delivery::Timed(read));
                read
            }
            Delivery::Timed(read) => read,
        }
    }

    /// The pool of I/O buffers.
    #[must_use]
    pub fn pool(&self) -> &BufPool {
        &self.0.pool
    }

    /// All cores, this one included, by [`CoreId`].
    #[must_use]
    pub fn peers(&self) -> Arc<Vec<Peer>> {
        Arc::clone(&self.0.peers.borrow())
    }

    pub fn set_peers(&self, peers: Arc<Vec<Peer>>) {
        *self.0.peers.borrow_mut() = peers;
    }

    /// The data cores (every core but the control core; the control core itself when there is no other).
    #[must_use]
    pub fn data_cores(&self) -> Vec<CoreId> {
        let peers = self.0.peers.borrow();
        let data: Vec<_> = peers.iter().map(|p| p.id).filter(|id| *id != CONTROL).collect();
        if data.is_empty() { vec![CONTROL] } else { data }
    }

    /// Returns the data core for a new volume or disk, given the number of those that each core already has.
    #[must_use]
    pub fn least_loaded(&self, count: impl Fn(CoreId) -> usize) -> CoreId {
        let load = |peer: &&Peer| peer.stats.load_percent(self.now()) + ASSUMED_LOAD_PERCENT * count(peer.id) as u64;
        self.peers().iter().filter(|peer| peer.id != CONTROL).min_by_key(load).map_or(CONTROL, |peer| peer.id)
    }

    /// Runs `message` on another core (or on this one, from its loop).
    pub fn post(&self, to: CoreId, message: impl FnOnce(&Core) + Send + 'static) {
        let peers = self.peers();
        if let Some(peer) = peers.get(to.0 as usize) {
            peer.mail.post(message);
        }
    }

    /// Runs `work` on another core and returns its result, or `None` if that core has stopped.
    pub fn call<T: Send + 'static>(
        &self,
        to: CoreId,
        work: impl FnOnce(&Core) -> T + Send + 'static,
    ) -> impl Future<Output = Option<T>> + 'static {
        let (sender, receiver) = futures::channel::oneshot::channel();
        self.post(to, move |core| {
            let _ = sender.send(work(core));
        });
        async move { receiver.await.ok() }
    }

    /// Runs the future created by `work` on another core and returns its output.
    pub fn call_async<T, F>(
        &self,
        to: CoreId,
        work: impl FnOnce(&Core) -> F + Send + 'static,
    ) -> impl Future<Output = Option<T>> + 'static
    where
        T: Send + 'static,
        F: Future<Output = T> + 'static,
    {
        let (sender, receiver) = futures::channel::oneshot::channel();
        self.post(to, move |core| {
            let future = work(core);
            core.spawn(async move {
                let _ = sender.send(future.await);
            });
        });
        async move { receiver.await.ok() }
    }

    /// Runs a control task on this core.
    pub fn spawn(&self, future: impl Future<Output = ()> + 'static) {
        self.0.tasks.spawn(future);
    }

    /// Runs `work` from the loop, later in this poll iteration.
    pub fn defer(&self, work: impl FnOnce(&Core) + 'static) {
        self.0.deferred.borrow_mut().push_back(Box::new(work));
    }

    /// Resolves after `delay_ns`. Dropping the future cancels its timer.
    pub fn sleep(&self, delay_ns: Nanos) -> Sleep {
        let (sender, done) = futures::channel::oneshot::channel::<()>();
        let sender = RefCell::new(Some(sender));
        let timer = self.after(delay_ns, Rc::new(move |_| drop(sender.borrow_mut().take())));
        Sleep { core: self.clone(), timer, done }
    }

    /// The future's output, or `None` when `limit_ns` passes first (the future is then dropped).
    pub async fn timeout<T>(&self, limit_ns: Nanos, future: impl Future<Output = T>) -> Option<T> {
        let sleep = std::pin::pin!(self.sleep(limit_ns));
        let future = std::pin::pin!(future);
        match futures::future::select(future, sleep).await {
            futures::future::Either::Left((value, _)) => Some(value),
            futures::future::Either::Right(_) => None,
        }
    }

    /// Calls `call` once, `delay_ns` from now.
    pub fn after(&self, delay_ns: Nanos, call: TimerFn) -> TimerId {
        self.0.timers.borrow_mut().add(self.0.now.get() + delay_ns, call)
    }

    /// Cancels a timer. Does nothing if it has already fired.
    pub fn cancel(&self, timer: TimerId) {
        self.0.timers.borrow_mut().cancel(timer);
    }

    /// Starts a disk operation. `sink` is notified of its completion once, from the loop.
    pub fn submit_disk(&self, op: DiskOp, sink: Rc<dyn OnDisk>, tag: u64) {
        if op.verb != disk::DiskOpKind::Read {
            self.0.written_at.set(self.now());
        }
        let mut disks = self.0.disks.borrow_mut();
        let entry = disks.vacant_entry();
        let key = entry.key();
        let pending = entry.insert(PendingDisk { op, sink, tag });
        self.0.driver.borrow_mut().submit_disk(&mut pending.op, key as u64);
    }

    /// Watches a socket for reading.
    pub fn watch(&self, fd: RawFd, handler: Rc<dyn OnReady>) -> WatchId {
        let token = self.add_watch(fd, handler, false);
        self.0.driver.borrow_mut().watch(fd, token);
        WatchId(token)
    }

    /// Watches a socket that carries I/O. While it has traffic, [`OnReady::poll`] is called in each iteration instead
    /// of [`OnReady::readable`] for each event.
    pub fn watch_hot(&self, fd: RawFd, handler: Rc<dyn OnReady>) -> WatchId {
        let token = self.add_watch(fd, Rc::clone(&handler), true);
        self.0.hot.add(token, fd, handler);
        WatchId(token)
    }

    /// Resumes polling a socket that returned [`Polled::Paused`].
    pub fn poll_again(&self, watch: WatchId) {
        let found = self.with_watch(watch.0, |w| (w.fd, Rc::clone(&w.handler)));
        if let Some((fd, handler)) = found {
            self.0.hot.add(watch.0, fd, handler);
        }
    }

    fn add_watch(&self, fd: RawFd, handler: Rc<dyn OnReady>, polled: bool) -> u64 {
        let generation = self.0.generation.get().wrapping_add(1) & 0x00ff_ffff;
        self.0.generation.set(generation);
        let key = self.0.watches.borrow_mut().insert(Watch { fd, generation, handler, polled });
        u64::from(generation) << 32 | key as u64
    }

    /// Requests one `writable` call.
    pub fn want_write(&self, watch: WatchId) {
        if let Some(fd) = self.with_watch(watch.0, |w| w.fd) {
            self.0.driver.borrow_mut().want_write(fd, watch.0);
        }
    }

    /// Ends a watch; its handler is not called again.
    pub fn unwatch(&self, watch: WatchId) {
        if let Some(fd) = self.with_watch(watch.0, |w| w.fd) {
            let watch_slot = self.0.watches.borrow_mut().remove((watch.0 & 0xffff_ffff) as usize);
            self.0.hot.remove(watch.0);
            self.0.driver.borrow_mut().unwatch(fd, watch.0);
            drop(watch_slot);
        }
    }

    fn with_watch<T>(&self, token: u64, f: impl FnOnce(&Watch) -> T) -> Option<T> {
        let watches = self.0.watches.borrow();
        let watch = watches.get((token & 0xffff_ffff) as usize)?;
        (u64::from(watch.generation) == token >> 32).then(|| f(watch))
    }

    /// Completes an I/O. Its submitter is notified from the loop.
    pub fn complete(&self, io: impl Completable, status: IoStatus) {
        let (sink, tag) = io.finish(self.now(), status);
        self.0.done.borrow_mut().push_back(Done { sink, tag, status });
    }

    /// Queues a successful completion for a sink without any I/O. Unlike [`Self::defer`], it allocates nothing.
    pub fn notify(&self, sink: Rc<dyn IoSink>, tag: u64) {
        self.0.done.borrow_mut().push_back(Done { sink, tag, status: IoStatus::SUCCESS });
    }

    /// Calls [`OnReady::end_of_iteration`] at the end of this poll iteration. The caller must avoid duplicate requests.
    pub fn queue_flush(&self, socket: Rc<dyn OnReady>) {
        self.0.flushes.borrow_mut().push(socket);
    }

    /// This core's instance of `T`, created by `make` on the first call.
    pub fn local<T: 'static>(&self, make: impl FnOnce() -> T) -> Rc<T> {
        let key = TypeId::of::<T>();
        if let Some(found) = self.0.locals.borrow().get(&key).cloned().and_then(|any| any.downcast::<T>().ok()) {
            return found;
        }
        let made: Rc<T> = Rc::new(make());
        self.0.locals.borrow_mut().insert(key, Rc::clone(&made) as Rc<dyn Any>);
        made
    }

    /// Ends this core's loop after the current iteration.
    pub fn stop(&self) {
        self.0.stop.set(true);
    }
}

/// See [`Core::sleep`].
#[derive(Debug)]
pub struct Sleep {
    core: Core,
    timer: TimerId,
    done: futures::channel::oneshot::Receiver<()>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: std::pin::Pin<&mut Self>, context: &mut std::task::Context<'_>) -> std::task::Poll<()> {
        std::pin::Pin::new(&mut self.done).poll(context).map(|_| ())
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        self.core.cancel(self.timer);
    }
}

/// The loop of one core.
pub struct Reactor {
    core: Core,
    mail: MessageReceiver,
    idle: Idle,
    stats: Arc<CoreStats>,
    events: Vec<Event>,
    /// Reused across iterations to keep its allocation.
    flushing: Vec<Rc<dyn OnReady>>,
    /// Number of idle iterations since the clock was read.
    stale_iterations: u32,
}

impl std::fmt::Debug for Reactor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reactor").field("core", &self.core).finish()
    }
}

/// Maximum number of messages or tasks of one kind that are handled before the loop moves on.
const BATCH: usize = 256;
/// The same limit for completions. A replicated write causes about ten.
const COMPLETION_BATCH: usize = 1024;
/// Number of idle iterations that share one clock reading. Reading the clock costs as much as the rest of an idle
/// iteration.
const STALE_ITERATIONS: u32 = 8;

impl Reactor {
    /// Creates a reactor on the current thread.
    #[must_use]
    pub fn new(id: CoreId, driver: Box<dyn Driver>, pool: BufPool, policy: Policy) -> (Self, Peer) {
        let (mail, slot) = message::mailbox(driver.waker());
        let stats = Arc::new(CoreStats::default());
        let now = driver.now();
        let inner = Rc::new(CoreInner {
            id,
            now: Cell::new(now),
            driver: RefCell::new(driver),
            peers: RefCell::new(Arc::new(Vec::new())),
            pool,
            watches: RefCell::new(Slab::new()),
            generation: Cell::new(0),
            disks: RefCell::new(Slab::new()),
            written_at: Cell::new(0),
            timers: RefCell::new(Timers::default()),
            tasks: LocalTasks::new(mail.clone()),
            hot: HotList::default(),
            done: RefCell::new(VecDeque::new()),
            flushes: RefCell::new(Vec::new()),
            deferred: RefCell::new(VecDeque::new()),
            locals: RefCell::new(BTreeMap::new()),
            delivery: Cell::new(Delivery::None),
            stop: Cell::new(false),
        });
        let peer = Peer { id, mail, stats: Arc::clone(&stats), cpu: None };
        let reactor = Self {
            core: Core(inner),
            mail: slot,
            idle: Idle::new(policy, now),
            stats,
            events: Vec::new(),
            flushing: Vec::new(),
            stale_iterations: 0,
        };
        (reactor, peer)
    }

    /// Sets the list of all cores. Call it before the first iteration.
    pub fn set_peers(&self, peers: Arc<Vec<Peer>>) {
        self.core.set_peers(peers);
    }

    /// The handle for code on this core.
    #[must_use]
    pub fn core(&self) -> &Core {
        &self.core
    }

    /// Runs until [`Core::stop`].
    pub fn run(&mut self) {
        let mut mark = self.core.now();
        let mut courtesy = YieldTimer::new(mark);
        let mut was_working = true;
        let wait_time = WaitTime::open();
        let mut contention = Contention::default();
        while !self.core.0.stop.get() {
            let worked = self.turn();
            let now = self.core.now();
            if now != mark {
                self.stats.count(was_working, now.saturating_sub(mark), now);
                mark = now;
            }
            was_working = worked;
            if worked {
                self.idle.worked(now);
                if courtesy.is_due(now) {
                    self.yield_cpu(&mut courtesy);
                }
            } else if self.has_spun_enough(now) || contention.check(now, || wait_time.read()) {
                self.park();
                let after = self.core.now();
                courtesy.record_sleep(now, after);
                add(&self.stats.parked_ns, after.saturating_sub(mark));
                mark = after;
            }
        }
    }

    fn has_spun_enough(&mut self, now: Nanos) -> bool {
        if self.idle.should_sleep_after_write(now, self.core.0.written_at.get()) {
            true
        } else if self.core.0.disks.borrow().is_empty() {
            self.idle.should_sleep(now)
        } else {
            self.idle.should_sleep_for_disk(now)
        }
    }

    /// Yields the CPU to another runnable thread, if there is one.
    fn yield_cpu(&mut self, courtesy: &mut YieldTimer) {
        self.refresh_clock();
        let before = self.core.now();
        std::thread::yield_now();
        self.refresh_clock();
        courtesy.record_yield(before, self.core.now());
    }

    /// Sleeps until there is something to do.
    fn park(&mut self) {
        self.mail.announce_park(true);
        if let Some(message) = self.mail.take() {
            self.mail.announce_park(false);
            self.refresh_clock();
            message(&self.core);
            self.idle.worked(self.core.now());
            return;
        }
        let until = self.core.0.timers.borrow_mut().next_due();
        let mut events = std::mem::take(&mut self.events);
        {
            let mut driver = self.core.0.driver.borrow_mut();
            self.core.0.hot.cool_all(|fd, token| driver.watch_once(fd, token));
            driver.park(until, &mut events);
        }
        self.mail.announce_park(false);
        self.refresh_clock();
        self.idle.worked(self.core.now());
        self.deliver(&mut events);
        self.events = events;
    }

    fn refresh_clock(&mut self) {
        self.stale_iterations = 0;
        let now = self.core.0.driver.borrow().now();
        self.core.0.now.set(now);
    }

    /// Runs one poll iteration. Returns true if it did any work.
    pub fn turn(&mut self) -> bool {
        if self.stale_iterations == 0 || self.stale_iterations >= STALE_ITERATIONS {
            self.refresh_clock();
        }
        let mut worked = self.poll_driver();
        let disk_ops = self.core.0.disks.borrow().len();
        worked |= self.core.0.hot.poll(&self.core);
        worked |= self.run_messages();
        worked |= self.run_timers();
        worked |= self.core.0.tasks.run(BATCH);
        worked |= self.run_deferred();
        worked |= self.run_completions();
        // New disk operations start before the sends, and those that complete at once are answered by these sends.
        if self.core.0.disks.borrow().len() > disk_ops && self.poll_driver() {
            self.run_completions();
        }
        worked |= self.run_flushes();
        if worked {
            self.stale_iterations = 0;
            self.cool_silent();
        } else {
            self.stale_iterations += 1;
        }
        worked
    }

    #[inline]
    fn poll_driver(&mut self) -> bool {
        let mut events = std::mem::take(&mut self.events);
        self.core.0.driver.borrow_mut().poll(&mut events);
        let worked = self.deliver(&mut events);
        self.events = events;
        worked
    }

    fn deliver(&mut self, events: &mut Vec<Event>) -> bool {
        let worked = !events.is_empty();
        for event in events.drain(..) {
            match event {
                Event::Disk { token, result } => self.disk_event(token, result),
                Event::Readable { token } => self.readable(token),
                Event::Writable { token } => {
                    if let Some(handler) = self.core.with_watch(token, |w| Rc::clone(&w.handler)) {
                        handler.writable(&self.core);
                    }
                }
            }
        }
        worked
    }

    fn readable(&self, token: u64) {
        let found = self.core.with_watch(token, |w| (w.polled, w.fd, Rc::clone(&w.handler)));
        match found {
            Some((true, fd, handler)) => self.core.0.hot.add(token, fd, handler),
            Some((false, _, handler)) => handler.readable(&self.core),
            None => {}
        }
    }

    /// Returns sockets that have been inactive on a busy reactor to the driver.
    fn cool_silent(&self) {
        let mut driver = self.core.0.driver.borrow_mut();
        self.core.0.hot.cool_silent(|fd, token| driver.watch_once(fd, token));
    }

    fn disk_event(&self, token: u64, result: i32) {
        let key = token as usize;
        let mut disks = self.core.0.disks.borrow_mut();
        let Some(pending) = disks.get_mut(key) else { return };
        let again = result == -libc::EAGAIN || result == -libc::EINTR;
        if again || (result > 0 && !pending.op.advance(result as usize)) {
            self.core.0.driver.borrow_mut().submit_disk(&mut pending.op, token);
            return;
        }
        let short = result == 0 && pending.op.remaining() > 0;
        let pending = disks.remove(key);
        drop(disks);
        // The file ended before the transfer did, so it was truncated while open. Report an error.
        let result = if short { -libc::EIO } else { result.min(0) };
        pending.sink.disk_done(&self.core, pending.tag, result);
    }

    fn run_messages(&self) -> bool {
        for count in 0..BATCH {
            let Some(message) = self.mail.take() else { return count > 0 };
            message(&self.core);
        }
        true
    }

    fn run_timers(&self) -> bool {
        let mut worked = false;
        let now = self.core.now();
        loop {
            let due = self.core.0.timers.borrow_mut().pop_due(now);
            let Some(call) = due else { return worked };
            call(&self.core);
            worked = true;
        }
    }

    fn run_deferred(&self) -> bool {
        // Work that requeues itself runs in the next iteration, so it cannot starve other work.
        let count = self.core.0.deferred.borrow().len().min(BATCH);
        for _ in 0..count {
            let next = self.core.0.deferred.borrow_mut().pop_front();
            let Some(work) = next else { break };
            work(&self.core);
        }
        count > 0
    }

    fn run_completions(&self) -> bool {
        self.core.0.delivery.set(Delivery::Began);
        let any = self.deliver_completions();
        self.core.0.delivery.set(Delivery::None);
        any
    }

    fn deliver_completions(&self) -> bool {
        for count in 0..COMPLETION_BATCH {
            let next = self.core.0.done.borrow_mut().pop_front();
            let Some(Done { sink, tag, status }) = next else { return count > 0 };
            sink.io_done(&self.core, tag, status);
        }
        true
    }

    fn run_flushes(&mut self) -> bool {
        std::mem::swap(&mut *self.core.0.flushes.borrow_mut(), &mut self.flushing);
        let any = !self.flushing.is_empty();
        for socket in self.flushing.drain(..) {
            socket.end_of_iteration(&self.core);
        }
        any
    }
}

/// Adds to a counter that only this thread writes.
fn add(counter: &AtomicU64, value: u64) {
    counter.store(counter.load(Ordering::Relaxed).wrapping_add(value), Ordering::Relaxed);
}
