//! Per-core I/O queue of a controller, with the I/O that is in flight on it or waiting for it.
//!
//! All channels of one core to the namespaces of one controller share a [`PathQueue`]. It is created with the first
//! channel and dropped with the last. The control core ([`super::ctrl`]) gives it connections and takes them away,
//! using only messages.
//!
//! *Invariants.* An I/O belongs to at most one session. When a session ends, its socket is closed first. Only then is
//! its I/O replayed on the next session or, with `addax_no_replay`, completed with a path error. I/O is sent in arrival
//! order. Watchers are notified only if the loss of a session causes I/O to fail: [`PathState::Down`] after all I/O has
//! completed with a path error, then [`PathState::Up`] when a new session serves the channel. The first session and a
//! session that takes over queued I/O are not reported, because a caller that replays on `Up` would duplicate I/O that
//! is already in flight.
//!
//! *Failures.* A lost connection is reported to the control core, which ends the whole session. A caller that replays
//! I/O itself does not have to wait for the command timeout when the target hangs: if I/O makes no progress for
//! [`PROGRESS_NS`], the controller is probed with a Keep Alive ([`ctrl::probe_liveness`]). A controller that responds
//! is only slow, and keeps its session. With replay, I/O to a namespace that is inaccessible or in an ANA transition is
//! resent until the transition must have ended.
//!
//! # Example
//! The queue is `Up` with one write in flight when its session ends. It closes the socket and is `Down`. With replay,
//! it sends the write again on the next session, and its watchers notice nothing. With `addax_no_replay`, it fails the
//! write with a path error and reports the path as down, and the mirror resends the write once the path is up.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::rc::{Rc, Weak};
use std::sync::Arc;

use engine_bdev::{Bufs, Io, IoOp, IoSink, IoStatus, PathState, PathWatcher};
use engine_reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use engine_reactor::net::Stream;
use engine_reactor::{CONTROL, Core};
use nvme_initiator::{Conn, HostError, Loss, NsLimits, Owner, QueueSpec, open_queue};
use nvme_target::direct::DirectQueue;
use nvme_wire::{Cqe, Status};
use slab::Slab;

use super::ctrl;
use super::shared::Shared;
use super::task::Task;

/// Retry delay if the controller specifies none.
const RETRY_NS: Nanos = 10 * NANOS_PER_MS;
/// Retry delay while the namespace is inaccessible.
const ANA_RETRY_NS: Nanos = 100 * NANOS_PER_MS;
/// Minimum time for which I/O waits for an inaccessible namespace: the typical ANATT.
const ANA_TRANSITION_MIN_NS: Nanos = 10 * NANOS_PER_S;
/// Interval between progress checks while I/O is outstanding.
pub const PROGRESS_NS: Nanos = 300 * NANOS_PER_MS;
/// Unit of the controller's own retry delays.
const RETRY_UNIT_NS: Nanos = 100 * NANOS_PER_MS;
/// Status of I/O that cannot reach the controller.
pub const NO_PATH: Status = Status::HOST_PATHING_ERROR;

/// Connection state of a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum QueueState {
    /// The first connection is being established. I/O is queued.
    Connecting,
    Up,
    /// Between sessions. I/O is queued, or fails if replay is disabled.
    Down,
    /// No new session is expected soon. I/O fails.
    Failed,
}

/// The control core's notification that a session has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Down {
    /// The control core is reconnecting.
    Reconnecting,
    /// The target rejects the host. Sent after `Reconnecting`.
    Refused,
    /// Reconnecting has stopped for now or has timed out.
    Failed,
}

/// The queues of one core, by controller.
#[derive(Default)]
struct Queues {
    by_id: RefCell<HashMap<u64, Rc<PathQueue>>>,
    next_instance: Cell<u64>,
}

impl Queues {
    fn find(core: &Core, id: u64, instance: u64) -> Option<Rc<PathQueue>> {
        let queues = core.local(Self::default);
        let found = queues.by_id.borrow().get(&id).cloned();
        found.filter(|q| q.instance == instance)
    }
}

/// The I/O queue of one controller on one core. See the module documentation.
pub struct PathQueue {
    shared: Arc<Shared>,
    /// Distinguishes this queue from earlier ones of the same controller on this core.
    instance: u64,
    state: Cell<QueueState>,
    /// The session being connected or in use; 0 for none.
    session: Cell<u64>,
    conn: RefCell<Option<Rc<Conn>>>,
    /// The other end of the connection, if it is on this core.
    direct: RefCell<Option<Rc<DirectQueue>>>,
    io_ns: Cell<Nanos>,
    tasks: RefCell<Slab<Task>>,
    /// I/Os that still have commands to send, in order.
    waiting: RefCell<VecDeque<usize>>,
    sequence: Cell<u64>,
    /// Number of completed commands.
    ended: Cell<u64>,
    /// Whether a progress check is scheduled.
    check_scheduled: Cell<bool>,
    watchers: RefCell<Vec<(u64, PathWatcher)>>,
    reported_state: Cell<PathState>,
    users: Cell<usize>,
    next_user: Cell<u64>,
}

impl PathQueue {
    /// Returns this core's queue for a controller, creating it if necessary, and a new user ID.
    pub fn acquire(core: &Core, shared: &Arc<Shared>) -> (Rc<Self>, u64) {
        let queues = core.local(Queues::default);
        let found = queues.by_id.borrow().get(&shared.id).cloned();
        let queue = found.unwrap_or_else(|| {
            let instance = queues.next_instance.get() + 1;
            queues.next_instance.set(instance);
            let queue = Rc::new(Self::new(Arc::clone(shared), instance));
            queues.by_id.borrow_mut().insert(shared.id, Rc::clone(&queue));
            let id = shared.id;
            let from = core.id();
            core.post(CONTROL, move |core| ctrl::request_queue(core, id, from, instance));
            queue
        });
        queue.users.set(queue.users.get() + 1);
        let user = queue.next_user.get() + 1;
        queue.next_user.set(user);
        (queue, user)
    }

    fn new(shared: Arc<Shared>, instance: u64) -> Self {
        Self {
            shared,
            instance,
            state: Cell::new(QueueState::Connecting),
            session: Cell::new(0),
            conn: RefCell::new(None),
            direct: RefCell::new(None),
            io_ns: Cell::new(0),
            tasks: RefCell::default(),
            waiting: RefCell::default(),
            sequence: Cell::new(0),
            ended: Cell::new(0),
            check_scheduled: Cell::new(false),
            watchers: RefCell::default(),
            reported_state: Cell::new(PathState::Up),
            users: Cell::new(0),
            next_user: Cell::new(0),
        }
    }

    /// Removes a user. The queue is dropped once it has no users and no I/O.
    pub fn release(self: &Rc<Self>, core: &Core, user: u64) {
        self.watchers.borrow_mut().retain(|(id, _)| *id != user);
        self.users.set(self.users.get().saturating_sub(1));
        self.leave_if_unused(core);
    }

    fn leave_if_unused(self: &Rc<Self>, core: &Core) {
        if self.users.get() > 0 || !self.tasks.borrow().is_empty() || self.oldest_direct().is_some() {
            return;
        }
        let queues = core.local(Queues::default);
        let id = self.shared.id;
        let instance = self.instance;
        let from = core.id();
        let ours = queues.by_id.borrow().get(&id).is_some_and(|q| Rc::ptr_eq(q, self));
        if !ours {
            return;
        }
        queues.by_id.borrow_mut().remove(&id);
        self.close_conn(core);
        core.post(CONTROL, move |core| ctrl::release_queue(core, id, from, instance));
    }

    fn close_conn(&self, core: &Core) {
        self.session.set(0);
        let conn = self.conn.borrow_mut().take();
        if let Some(conn) = conn {
            conn.close(core);
        }
        if let Some(direct) = self.direct.take() {
            direct.abandon(core, NO_PATH);
        }
    }

    fn oldest_direct(&self) -> Option<Nanos> {
        self.direct.borrow().as_ref()?.oldest()
    }

    /// Notifies `watcher` of path changes until `user` is released.
    pub fn watch(&self, user: u64, watcher: PathWatcher) {
        self.watchers.borrow_mut().push((user, watcher));
    }

    /// Whether the I/O of a lost session is sent again on the next one.
    #[must_use]
    pub fn replays(&self) -> bool {
        !self.shared.no_replay
    }

    /// Returns the session in which the queue is connected.
    #[must_use]
    pub fn session(&self) -> Option<u64> {
        (self.state.get() == QueueState::Up).then(|| self.session.get())
    }

    /// Submits an I/O that is never replayed, without using the socket if possible.
    #[inline]
    pub fn submit_direct(self: &Rc<Self>, core: &Core, nsid: u32, limits: NsLimits, io: Io) {
        let returned = match &*self.direct.borrow() {
            Some(direct) => direct.submit(core, nsid, io),
            None => Some(io),
        };
        match returned {
            Some(io) => self.submit(core, nsid, limits, io),
            None => self.schedule_progress_check(core),
        }
    }

    /// Submits an I/O.
    pub fn submit(self: &Rc<Self>, core: &Core, nsid: u32, limits: NsLimits, io: Io) {
        if matches!(io.op, IoOp::Hash | IoOp::MapHoles | IoOp::WriteTable(_)) && limits.hash == 0 {
            return core.complete(io, Status::INVALID_OPCODE.with_dnr());
        }
        // The vendor-specific opcode may mean something else to a target other than Addax.
        if matches!(io.op, IoOp::ComputeChecksums { .. }) && limits.hash == 0 {
            return core.complete(io, Status::INVALID_OPCODE.with_dnr());
        }
        match self.state.get() {
            QueueState::Failed => return core.complete(io, NO_PATH),
            QueueState::Down if self.shared.no_replay => return core.complete(io, NO_PATH),
            _ => {}
        }
        if io.op == IoOp::Reset {
            return self.reset(core, io);
        }
        if io.blocks == 0 && io.op != IoOp::Flush {
            return core.complete(io, Status::SUCCESS);
        }
        let sequence = self.sequence.get() + 1;
        self.sequence.set(sequence);
        let task = Task::new(io, nsid, limits, self.shared.retries, sequence);
        let key = self.tasks.borrow_mut().insert(task);
        self.waiting.borrow_mut().push_back(key);
        self.drain(core);
        self.schedule_progress_check(core);
    }

    /// Schedules a progress check. Checks repeat as long as I/O is outstanding.
    fn schedule_progress_check(self: &Rc<Self>, core: &Core) {
        if !self.shared.no_replay || self.check_scheduled.replace(true) {
            return;
        }
        let queue = Rc::downgrade(self);
        let ended = self.ended.get();
        let check_progress = move |core: &Core| {
            if let Some(queue) = queue.upgrade() {
                queue.check_progress(core, ended);
            }
        };
        core.after(PROGRESS_NS, Rc::new(check_progress));
    }

    fn check_progress(self: &Rc<Self>, core: &Core, ended: u64) {
        self.check_scheduled.set(false);
        let has_tasks = !self.tasks.borrow().is_empty();
        let oldest_direct = self.oldest_direct();
        if self.state.get() != QueueState::Up || !has_tasks && oldest_direct.is_none() {
            return self.leave_if_unused(core);
        }
        if oldest_direct.is_some_and(|started| core.now().saturating_sub(started) >= self.io_ns.get()) {
            return self.report_loss(core, self.session.get(), &Loss::Deadline);
        }
        if has_tasks && self.ended.get() == ended {
            let id = self.shared.id;
            let session = self.session.get();
            core.post(CONTROL, move |core| ctrl::probe_liveness(core, id, session));
        }
        self.schedule_progress_check(core);
    }

    /// Requests that the control core end the session and start a new one.
    fn reset(&self, core: &Core, io: Io) {
        let id = self.shared.id;
        let outcome = core.call_async(CONTROL, move |core| ctrl::reset(core.clone(), id));
        let on_core = core.clone();
        core.spawn(async move {
            let done = outcome.await.unwrap_or(false);
            on_core.complete(io, if done { Status::SUCCESS } else { NO_PATH });
        });
    }
}

/// I/O submission and completion within a session.
impl PathQueue {
    /// Sends commands while the connection has free slots.
    fn drain(&self, core: &Core) {
        let conn = self.conn.borrow().clone();
        let Some(conn) = conn.filter(|_| self.state.get() == QueueState::Up) else { return };
        let mut waiting = self.waiting.borrow_mut();
        let mut tasks = self.tasks.borrow_mut();
        let mut room = conn.room();
        while room > 0
            && let Some(key) = waiting.front().copied()
        {
            let Some(task) = tasks.get_mut(key) else {
                waiting.pop_front();
                continue;
            };
            if let Some(command) = task.next_command() {
                // A slot is free, so this fails only if the connection is closing. That reports a loss, which rewinds
                // the task.
                let _ = conn.submit(core, command, key as u64, self.io_ns.get());
                room -= 1;
            }
            if !task.has_command() {
                waiting.pop_front();
            }
        }
    }

    /// Completes an I/O whose commands have all completed, or schedules its retry.
    fn end(self: &Rc<Self>, core: &Core, key: usize, status: Status) {
        let mut tasks = self.tasks.borrow_mut();
        let Some(task) = tasks.get_mut(key) else { return };
        if let Some(delay) = self.retry_delay(core, task, status) {
            task.delay();
            let sequence = task.sequence;
            let queue = Rc::downgrade(self);
            core.after(delay, Rc::new(move |core| retry(core, &queue, key, sequence)));
            return;
        }
        let task = tasks.remove(key);
        drop(tasks);
        core.complete(task.io, status);
        self.leave_if_unused(core);
    }

    /// Returns the delay after which an I/O is retried, or `None` if it completes with this status.
    fn retry_delay(&self, core: &Core, task: &mut Task, status: Status) -> Option<Nanos> {
        if !is_transient(status) {
            return None;
        }
        if self.replays() && (status.is(Status::ANA_INACCESSIBLE) || status.is(Status::ANA_TRANSITION)) {
            let since = *task.inaccessible_since.get_or_insert(core.now());
            let timeout = self.shared.ana_transition_ns().max(ANA_TRANSITION_MIN_NS).max(self.io_ns.get());
            return (core.now() < since.saturating_add(timeout)).then_some(ANA_RETRY_NS);
        }
        task.retries = task.retries.minus_one()?;
        Some(match status.crd() {
            0 => RETRY_NS,
            which => Nanos::from(self.shared.retry_delay(which)) * RETRY_UNIT_NS,
        })
    }

    /// Rewinds all I/O so that it is resent in arrival order.
    fn rewind_all(&self) {
        let mut tasks = self.tasks.borrow_mut();
        let mut order: Vec<(u64, usize)> = tasks.iter().map(|(key, task)| (task.sequence, key)).collect();
        order.sort_unstable();
        tasks.iter_mut().for_each(|(_, task)| task.rewind());
        *self.waiting.borrow_mut() = order.into_iter().map(|(_, key)| key).collect();
    }

    /// Fails all I/O with a path error, in arrival order.
    fn fail_all(self: &Rc<Self>, core: &Core) {
        self.waiting.borrow_mut().clear();
        let mut tasks: Vec<Task> = self.tasks.borrow_mut().drain().collect();
        tasks.sort_unstable_by_key(|task| task.sequence);
        for task in tasks {
            core.complete(task.io, NO_PATH);
        }
        self.leave_if_unused(core);
    }

    /// Notifies the watchers of a change, after all earlier completions have been delivered.
    fn notify_watchers(self: &Rc<Self>, core: &Core, state: PathState) {
        if self.reported_state.replace(state) == state || self.watchers.borrow().is_empty() {
            return;
        }
        let marker = Rc::new(Marker { queue: Rc::downgrade(self), state });
        core.complete(Io::new(IoOp::Reset, 0, 0, Bufs::new(), marker, 0), Status::SUCCESS);
    }

    fn report_loss(self: &Rc<Self>, core: &Core, session: u64, loss: &Loss) {
        let id = self.shared.id;
        let text = loss.to_string();
        self.lose(core, Down::Reconnecting);
        core.post(CONTROL, move |core| ctrl::lost(core, id, session, &text));
    }

    fn lose(self: &Rc<Self>, core: &Core, why: Down) {
        if why == Down::Refused {
            if self.reported_state.get() == PathState::Down {
                self.notify_watchers(core, PathState::Refused);
            }
            return;
        }
        // Close the socket first, so that no command of the old session is sent after its I/O has been retried or
        // failed (host reconnection, rule 17).
        self.close_conn(core);
        self.state.set(if why == Down::Failed { QueueState::Failed } else { QueueState::Down });
        if why != Down::Failed && !self.shared.no_replay {
            return self.rewind_all();
        }
        self.fail_all(core);
        if self.reported_state.get() == PathState::Up {
            self.notify_watchers(core, PathState::Down);
        }
    }
}

/// Whether a failure is transient, so that SPDK's initiator would retry it.
fn is_transient(status: Status) -> bool {
    let passing = [Status::TRANSIENT_TRANSPORT_ERROR, Status::COMMAND_INTERRUPTED, Status::NAMESPACE_NOT_READY];
    !status.is_success()
        && !status.dnr()
        && (status.crd() > 0 || status.is_path_error() || passing.iter().any(|p| status.is(*p)))
}

/// Resends an I/O after its retry delay, unless the loss of a session has already rewound or failed it.
fn retry(core: &Core, queue: &Weak<PathQueue>, key: usize, sequence: u64) {
    let Some(queue) = queue.upgrade() else { return };
    {
        let mut tasks = queue.tasks.borrow_mut();
        let Some(task) = tasks.get_mut(key).filter(|t| t.sequence == sequence && t.is_delayed()) else { return };
        task.rewind();
    }
    queue.waiting.borrow_mut().push_back(key);
    queue.drain(core);
}

/// Passes through the completion queue so that a path change is reported after earlier completions.
struct Marker {
    queue: Weak<PathQueue>,
    state: PathState,
}

impl IoSink for Marker {
    fn io_done(self: Rc<Self>, core: &Core, _tag: u64, _status: IoStatus) {
        let Some(queue) = self.queue.upgrade() else { return };
        let watchers: Vec<PathWatcher> = queue.watchers.borrow().iter().map(|(_, w)| Rc::clone(w)).collect();
        for watcher in watchers {
            watcher(core, self.state);
        }
    }
}

/// Owner of one session's connection. It forwards the connection's events to the queue.
struct SessionOwner {
    queue: Weak<PathQueue>,
    session: u64,
}

impl Owner for SessionOwner {
    fn completed(self: Rc<Self>, core: &Core, tag: u64, cqe: &Cqe) {
        let Some(queue) = self.queue.upgrade() else { return };
        queue.ended.set(queue.ended.get().wrapping_add(1));
        let key = tag as usize;
        let status = cqe.status();
        let ended = {
            let mut tasks = queue.tasks.borrow_mut();
            let Some(task) = tasks.get_mut(key) else { return };
            let had_command = task.has_command();
            let ended = task.ended(status, cqe.dw0.get());
            if !had_command && task.has_command() {
                queue.waiting.borrow_mut().push_back(key);
            }
            if !status.is_success() && queue.waiting.borrow().front() == Some(&key) {
                queue.waiting.borrow_mut().pop_front();
            }
            ended
        };
        if let Some(status) = ended {
            queue.end(core, key, status);
        }
        queue.drain(core);
    }

    fn lost(self: Rc<Self>, core: &Core, loss: &Loss) {
        let Some(queue) = self.queue.upgrade() else { return };
        queue.report_loss(core, self.session, loss);
    }
}

/// Connects this core's queue over a new socket. Invoked by the control core.
///
/// # Errors
/// Fails if the queue cannot be connected or the session has ended in the meantime.
pub async fn connect(
    core: Core,
    id: u64,
    instance: u64,
    session: u64,
    stream: Box<dyn Stream>,
    spec: QueueSpec,
) -> Result<(), HostError> {
    let gone = HostError::Lost { what: "I/O queue", loss: Loss::Closed };
    let Some(queue) = Queues::find(&core, id, instance) else { return Ok(()) };
    queue.session.set(session);
    let conn = open_queue(&core, stream, &spec).await?;
    if queue.session.get() != session {
        conn.close(&core);
        // If the last channel was closed in the meantime, this core no longer needs a queue. That must not end the
        // session for the other cores.
        return Queues::find(&core, id, instance).map_or(Ok(()), |_| Err(gone));
    }
    conn.set_owner(Rc::new(SessionOwner { queue: Rc::downgrade(&queue), session }));
    if !conn.is_open() {
        return Err(gone);
    }
    queue.direct.replace(conn.addresses().and_then(|(local, peer)| DirectQueue::open(&core, local, peer)));
    *queue.conn.borrow_mut() = Some(conn);
    queue.io_ns.set(spec.params.io_ns);
    queue.state.set(QueueState::Up);
    queue.notify_watchers(&core, PathState::Up);
    queue.drain(&core);
    Ok(())
}

/// Notifies this core's queue that the session has ended. Invoked by the control core.
pub fn down(core: &Core, id: u64, instance: u64, why: Down) {
    if let Some(queue) = Queues::find(core, id, instance) {
        queue.lose(core, why);
    }
}
