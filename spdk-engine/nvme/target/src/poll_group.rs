//! The I/O queues of one data core, and the namespaces they use.
//!
//! [`PollGroup`] is core-local. A queue arrives from the control core through [`adopt`], and stays until its connection
//! is lost or [`close`] is called. Namespaces are opened once per subsystem and core, and stay open while the core has
//! a queue of that subsystem.
//!
//! *Invariants.* Control core state is never accessed directly; the cores communicate by messages. A queue is reported
//! gone ([`super::queues::gone`]) only after its socket is closed *and* all its I/O has completed. A namespace is
//! reported removed only after all its I/O on this core has completed.
//!
//! *Failures.* If a namespace cannot be opened on this core, the error is logged and its commands fail on this core.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use addax_hugepages::BufSlice;
use engine_bdev::registry::Entry;
use engine_bdev::{Chan, CommandId, IoSink, IoStatus, Withdrawal, withdrawing_gated};
use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use engine_reactor::net::Stream;
use engine_reactor::wait::Waiters;
use futures::channel::oneshot;
use futures::future::{FutureExt, LocalBoxFuture};
use nvme_transport::keys::HostKeys;
use nvme_wire::{Sqe, Status};

use super::activity::Activity;
use super::ana::AnaStates;
use super::auth::{ChannelMode, Gate};
use super::conn::{Conn, Owner};
use super::direct::DirectQueue;
use super::errors::ErrorLog;
use super::io;
use super::queues::{self, QueueKey};
use super::sequences::VerifyLimiter;
use super::session::{Abort, Completion, Session};

/// Grace period for in-flight commands to complete when the target closes a queue. The socket is closed afterwards in
/// any case.
const DRAIN_GRACE_NS: Nanos = 100 * NANOS_PER_MS;
/// Interval at which an Abort checks whether its command's data has arrived.
const ABORT_POLL_NS: Nanos = NANOS_PER_MS;

/// The description of a namespace that the control core sends to the data cores.
#[derive(Debug, Clone)]
pub struct NamespaceUse {
    pub nsid: u32,
    pub entry: Arc<Entry>,
    pub ana_group: u32,
}

/// An I/O queue in transit to its data core: an authorized connection whose session holds the unsent success response.
#[derive(Debug)]
pub struct Adoption {
    pub key: QueueKey,
    pub subsystem: u64,
    pub keys: HostKeys,
    pub channel_mode: ChannelMode,
    pub namespaces: Vec<NamespaceUse>,
    pub ana: Option<Arc<AnaStates>>,
    pub stream: Box<dyn Stream>,
    pub session: Session,
    pub qid: u16,
    pub errors: ErrorLog,
}

/// Statistics of one poll group, as reported by `nvmf_get_stats`.
#[derive(Debug, Clone, Copy, Default)]
pub struct GroupStats {
    pub io_qpairs: u64,
    pub current_io_qpairs: u64,
    pub completed_nvme_io: u64,
}

/// The I/O queues of a core.
#[derive(Default)]
pub struct PollGroup {
    queues: RefCell<HashMap<QueueKey, Rc<IoQueue>>>,
    tables: RefCell<HashMap<u64, Rc<NamespaceTable>>>,
    stats: Cell<GroupStats>,
}

/// The namespaces of one subsystem, opened on this core.
pub struct NamespaceTable {
    pub subsystem: u64,
    namespaces: RefCell<BTreeMap<u32, Rc<OpenNamespace>>>,
    queues: Cell<u32>,
}

/// A namespace opened on this core.
pub struct OpenNamespace {
    pub chan: Chan,
    pub block_shift: u32,
    pub ana_group: u32,
    pub(super) verifications: VerifyLimiter,
    running: Cell<u32>,
    idle: Waiters,
}

impl OpenNamespace {
    fn open(core: &Core, namespace: &NamespaceUse) -> Option<Rc<Self>> {
        let chan = match namespace.entry.open(core) {
            Ok(chan) => chan,
            Err(error) => {
                tracing::error!(nsid = namespace.nsid, %error, "cannot open a namespace on this core");
                return None;
            }
        };
        let block_shift = chan.bdev().info().block_size.trailing_zeros();
        Some(Rc::new(Self {
            chan,
            block_shift,
            ana_group: namespace.ana_group,
            verifications: VerifyLimiter::default(),
            running: Cell::new(0),
            idle: Waiters::default(),
        }))
    }
}

impl NamespaceTable {
    /// Looks up a namespace by NSID.
    pub fn get(&self, nsid: u32) -> Option<Rc<OpenNamespace>> {
        self.namespaces.borrow().get(&nsid).cloned()
    }

    fn add(&self, core: &Core, namespace: &NamespaceUse) {
        if let Some(open) = OpenNamespace::open(core, namespace) {
            let placeholder = self.namespaces.borrow_mut().insert(namespace.nsid, open);
            if let Some(placeholder) = placeholder {
                placeholder.chan.close(core);
            }
        }
    }
}

fn group(core: &Core) -> Rc<PollGroup> {
    core.local(PollGroup::default)
}

/// Takes over a queue and sends its pending response.
pub fn adopt(core: &Core, adoption: Adoption) {
    let group = group(core);
    let table = group.table(core, adoption.subsystem, &adoption.namespaces);
    table.queues.set(table.queues.get() + 1);
    let conn = Conn::new(adoption.stream, adoption.session.with_pool(core.pool().clone()));
    let queue = Rc::new(IoQueue {
        key: adoption.key,
        qid: adoption.qid,
        errors: adoption.errors,
        gate: Gate::open(&conn, adoption.keys, adoption.channel_mode),
        conn: Rc::clone(&conn),
        table,
        ana: adoption.ana,
        group: Rc::clone(&group),
        started: RefCell::new(Vec::new()),
        running: Cell::new(0),
        closing: Cell::new(false),
        settling: RefCell::default(),
        activity: Rc::default(),
        direct: OnceCell::new(),
    });
    group.queues.borrow_mut().insert(queue.key, Rc::clone(&queue));
    let mut stats = group.stats.get();
    stats.io_qpairs += 1;
    group.stats.set(stats);
    conn.queue_flush(core);
    conn.start(core, queue);
}

/// Closes a queue. The control core is notified when the queue has drained.
pub fn close(core: &Core, key: QueueKey) {
    let queue = group(core).queues.borrow().get(&key).cloned();
    if let Some(queue) = queue {
        queue.drain(core);
    }
}

/// Adds a namespace to the subsystem's queues of this core.
pub fn add_namespace(core: &Core, subsystem: u64, namespace: &NamespaceUse) {
    let table = group(core).tables.borrow().get(&subsystem).cloned();
    if let Some(table) = table {
        table.add(core, namespace);
    }
}

/// Returns the newest queue on this core whose socket has these addresses.
pub(super) fn find_connection(core: &Core, local: SocketAddr, peer: SocketAddr) -> Option<Rc<IoQueue>> {
    let matches = |queue: &&Rc<IoQueue>| queue.conn.local == Some(local) && queue.conn.peer == Some(peer);
    group(core).queues.borrow().values().filter(matches).max_by_key(|queue| queue.key).cloned()
}

/// Removes a namespace. Resolves when all its I/O on this core has completed.
pub fn remove_namespace(core: &Core, subsystem: u64, nsid: u32) -> impl Future<Output = ()> + use<> {
    let table = group(core).tables.borrow().get(&subsystem).cloned();
    let namespace = table.and_then(|t| t.namespaces.borrow_mut().remove(&nsid));
    let core = core.clone();
    async move {
        if let Some(namespace) = namespace {
            namespace.chan.drain(&core, namespace.idle.until(|| namespace.running.get() == 0)).await;
            namespace.chan.close(&core);
        }
    }
}

/// Aborts a command. Returns true if the command was stopped and completed within `limit`; it then has no further
/// effect. A command whose data does not arrive within `limit` is not aborted, and executes normally.
pub async fn abort(core: Core, key: QueueKey, cid: u16, limit: Nanos) -> bool {
    let Some(queue) = group(&core).queues.borrow().get(&key).cloned() else { return false };
    let found = queue.conn.session().abort(cid);
    let stopped = match found {
        Abort::Unknown => false,
        Abort::Cancelled => true,
        Abort::Executing(slot) => queue.withdraw(&core, Some(slot), Status::ABORTED_BY_REQUEST),
    };
    queue.conn.queue_flush(&core);
    let answered = async {
        if let Some(ended) = queue.when_ended(|sqe| sqe.cid.get() == cid) {
            let _ = ended.await;
        }
        while queue.conn.session().is_abort_pending(cid) {
            core.sleep(ABORT_POLL_NS).await;
        }
        // Yield, so that the command's response is sent at the end of this poll iteration, before the Abort's response.
        core.sleep(0).await;
    };
    let completed = stopped && core.timeout(limit, answered).await.is_some();
    // The data may have arrived between the last check and the timeout, in which case the command was aborted.
    completed || found == Abort::Cancelled && !queue.conn.session().revoke_abort(cid)
}

/// Executes all commands received on a queue. Resolves when they have completed.
pub fn settle(core: &Core, key: QueueKey) -> impl Future<Output = ()> + use<> {
    let queue = group(core).queues.borrow().get(&key).cloned();
    let drained = queue.map(|queue| queue.settle(core));
    async move {
        if let Some(drained) = drained {
            drained.await;
        }
    }
}

/// Counters of this core.
pub fn stats(core: &Core) -> GroupStats {
    let group = group(core);
    GroupStats { current_io_qpairs: group.queues.borrow().len() as u64, ..group.stats.get() }
}

impl PollGroup {
    fn table(&self, core: &Core, subsystem: u64, namespaces: &[NamespaceUse]) -> Rc<NamespaceTable> {
        if let Some(table) = self.tables.borrow().get(&subsystem) {
            return Rc::clone(table);
        }
        let table = Rc::new(NamespaceTable { subsystem, namespaces: RefCell::default(), queues: Cell::new(0) });
        for namespace in namespaces {
            table.add(core, namespace);
        }
        self.tables.borrow_mut().insert(subsystem, Rc::clone(&table));
        table
    }

    fn forget(&self, core: &Core, queue: &IoQueue) {
        self.queues.borrow_mut().remove(&queue.key);
        let table = &queue.table;
        table.queues.set(table.queues.get() - 1);
        if table.queues.get() == 0 {
            self.tables.borrow_mut().remove(&table.subsystem);
            for namespace in std::mem::take(&mut *table.namespaces.borrow_mut()).into_values() {
                namespace.chan.close(core);
            }
        }
    }
}

/// The slots of the commands that were executing when [`settle`] was called, and the waiter to notify when they have
/// completed.
struct Settling {
    slots: Vec<u32>,
    done: oneshot::Sender<()>,
}

/// An I/O queue.
pub struct IoQueue {
    pub key: QueueKey,
    qid: u16,
    errors: ErrorLog,
    pub conn: Rc<Conn>,
    pub gate: Rc<Gate>,
    pub table: Rc<NamespaceTable>,
    pub ana: Option<Arc<AnaStates>>,
    group: Rc<PollGroup>,
    /// The namespace of each command that executes, by slot.
    started: RefCell<Vec<Option<Rc<OpenNamespace>>>>,
    running: Cell<u32>,
    closing: Cell<bool>,
    settling: RefCell<Vec<Settling>>,
    activity: Rc<Activity>,
    /// Set if the initiator runs on this core.
    pub(super) direct: OnceCell<Weak<DirectQueue>>,
}

impl IoQueue {
    /// Records that a command is executing on `namespace`. The caller must call [`Self::finish`] later.
    pub fn begin(&self, slot: u16, namespace: &Rc<OpenNamespace>) {
        let mut started = self.started.borrow_mut();
        let index = usize::from(slot);
        if started.len() <= index {
            started.resize(index + 1, None);
        }
        started[index] = Some(Rc::clone(namespace));
        self.count_start(namespace);
    }

    /// Returns a namespace if the queue may use it now, and its commands need no individual checks.
    #[inline]
    pub(super) fn admit_direct(&self, nsid: u32) -> Option<Rc<OpenNamespace>> {
        self.table.get(nsid).filter(|namespace| {
            !self.closing.get()
                && self.gate.is_open()
                && self.ana.as_ref().is_none_or(|ana| ana.get(namespace.ana_group).refusal().is_none())
        })
    }

    /// Records that a command has started, so that the queue and the namespace wait for it.
    #[inline]
    pub(super) fn count_start(&self, namespace: &OpenNamespace) {
        namespace.running.set(namespace.running.get() + 1);
        self.running.set(self.running.get() + 1);
    }

    /// Executes a command as a task.
    pub fn spawn(
        self: &Rc<Self>,
        core: &Core,
        slot: u16,
        namespace: &Rc<OpenNamespace>,
        work: impl Future<Output = Result<(), Status>> + 'static,
    ) {
        self.begin(slot, namespace);
        let queue = Rc::clone(self);
        let there = core.clone();
        core.spawn(async move { queue.finish(&there, slot, work.await.err().unwrap_or(Status::SUCCESS)) });
    }

    /// Completes a command that was recorded by [`Self::begin`].
    pub fn finish(self: &Rc<Self>, core: &Core, slot: u16, completion: impl Into<Completion>) {
        let completion @ Completion { status, .. } = completion.into();
        let namespace = self.started.borrow_mut().get_mut(usize::from(slot)).and_then(Option::take);
        let Some(namespace) = namespace else { return };
        let completion = if status.is_success() { completion } else { self.failed(core, slot, status).into() };
        self.conn.complete(core, slot, completion);
        self.count_end(core, slot.into(), &namespace);
    }

    /// Records that a command has completed, and notifies everything that waits for it.
    #[inline]
    pub(super) fn count_end(&self, core: &Core, slot: u32, namespace: &OpenNamespace) {
        namespace.running.set(namespace.running.get() - 1);
        if namespace.running.get() == 0 {
            namespace.idle.wake();
        }
        self.running.set(self.running.get() - 1);
        self.count_completion(core);
        if !self.settling.borrow().is_empty() {
            self.settle_slot(slot);
        }
        if self.closing.get() && self.running.get() == 0 {
            self.gone(core);
        }
    }

    #[cold]
    fn failed(self: &Rc<Self>, core: &Core, slot: u16, status: IoStatus) -> IoStatus {
        if status.is(Status::INTERNAL_PATH_ERROR) {
            // This engine no longer owns the volume. Error responses would exhaust the host's retries. Closing the
            // connection makes the host keep the command and reconnect to the volume.
            let was_closing = self.closing.replace(true);
            self.conn.close(core);
            self.withdraw_delayed(core);
            if !was_closing {
                self.keep_withdrawing(core);
            }
        }
        self.errors.note(self.qid, self.conn.session().sqe(slot), status)
    }

    /// Completes a command that never started.
    #[cold]
    pub fn refuse(&self, core: &Core, slot: u16, mut status: IoStatus) {
        if !status.is_success() {
            status = self.errors.note(self.qid, self.conn.session().sqe(slot), status);
        }
        self.count_completion(core);
        self.conn.complete(core, slot, status);
    }

    fn count_completion(&self, core: &Core) {
        // Every completion can renew an engine's read lease (rule 16), so none may bypass this call.
        self.activity.record(core);
        let mut stats = self.group.stats.get();
        stats.completed_nvme_io += 1;
        self.group.stats.set(stats);
    }

    fn settle(self: &Rc<Self>, core: &Core) -> LocalBoxFuture<'static, ()> {
        self.conn.pump_all(core);
        self.withdraw_delayed(core);
        self.when_drained(core)
    }

    /// Whether a namespace of the queue is loading.
    fn is_loading(&self) -> bool {
        self.table.namespaces.borrow().values().any(|namespace| namespace.chan.bdev().is_loading())
    }

    /// Like [`Self::when_ended`], but the commands that a gate holds fail meanwhile, as in [`Self::withdraw_delayed`].
    fn when_drained(self: &Rc<Self>, core: &Core) -> LocalBoxFuture<'static, ()> {
        let Some(ended) = self.when_ended(|_| true) else { return async {}.boxed_local() };
        if !self.is_loading() {
            return ended.map(drop).boxed_local();
        }
        let queue = Rc::clone(self);
        let core = core.clone();
        let status = Status::CONTROLLER_PATHING_ERROR;
        let gated = Withdrawal { queue: Some(self.key.0), status, ..Withdrawal::ALL_GATED };
        let withdraw = move |core: &Core| {
            queue.withdraw_started(core, gated);
        };
        async move { withdrawing_gated(&core, || withdraw(&core), ended.map(drop)).await }.boxed_local()
    }

    /// Ensures that a closing queue does not wait for a gate.
    fn keep_withdrawing(self: &Rc<Self>, core: &Core) {
        if self.is_loading() {
            core.spawn(self.when_drained(core));
        }
    }

    /// Returns a receiver that resolves when the currently executing commands that match `which` have completed, or
    /// `None` if there are none. All direct I/O matches.
    fn when_ended(&self, which: impl Fn(&Sqe) -> bool) -> Option<oneshot::Receiver<()>> {
        let started = self.started.borrow();
        let session = self.conn.session();
        let executing = started.iter().enumerate().filter(|(_, n)| n.is_some()).map(|(index, _)| index as u16);
        let mut slots = self.direct.get().and_then(Weak::upgrade).map(|direct| direct.slots()).unwrap_or_default();
        slots.extend(executing.filter(|slot| which(session.sqe(*slot))).map(u32::from));
        if slots.is_empty() {
            return None;
        }
        let (done, wait) = oneshot::channel();
        let mut settling = self.settling.borrow_mut();
        settling.retain(|entry| !entry.done.is_canceled());
        settling.push(Settling { slots, done });
        Some(wait)
    }

    /// Fails the commands that a rate limit or a gate is delaying, because the caller's timeout does not allow
    /// for such delays. They fail with a path error, so the host resends them and they queue up again.
    fn withdraw_delayed(&self, core: &Core) {
        self.withdraw(core, None, Status::CONTROLLER_PATHING_ERROR);
    }

    /// Withdraws the command in `slot` if possible, or all commands that have not started. Returns whether any were
    /// withdrawn.
    fn withdraw(&self, core: &Core, slot: Option<u16>, status: Status) -> bool {
        let which = Withdrawal { queue: Some(self.key.0), slot, status, only_gated: false };
        self.withdraw_started(core, which)
    }

    fn withdraw_started(&self, core: &Core, which: Withdrawal) -> bool {
        let mut used: Vec<_> = self.started.borrow().iter().flatten().cloned().collect();
        used.dedup_by(|one, other| Rc::ptr_eq(one, other));
        used.iter().fold(false, |any, namespace| namespace.chan.withdraw(core, which) | any)
    }

    fn settle_slot(&self, slot: u32) {
        let mut settling = self.settling.borrow_mut();
        for entry in settling.iter_mut() {
            entry.slots.retain(|s| *s != slot);
        }
        let (ended, rest): (Vec<_>, Vec<_>) = settling.drain(..).partition(|s| s.slots.is_empty());
        *settling = rest;
        for entry in ended {
            let _ = entry.done.send(());
        }
    }

    /// Gives in-flight commands a short grace period to complete, then closes the socket. Otherwise every disconnect
    /// could cut a PDU in the middle, which hosts handle worse than a clean close.
    fn drain(self: &Rc<Self>, core: &Core) {
        self.withdraw_delayed(core);
        if self.closing.replace(true) {
            return;
        }
        self.conn.drain(core);
        if self.running.get() == 0 {
            return self.gone(core);
        }
        self.keep_withdrawing(core);
        let conn = Rc::downgrade(&self.conn);
        core.after(DRAIN_GRACE_NS, Rc::new(move |core| conn.upgrade().into_iter().for_each(|c| c.close(core))));
    }

    /// Closes the socket now and reports the queue gone when its I/O has completed.
    fn end(self: &Rc<Self>, core: &Core) {
        if self.closing.replace(true) {
            return;
        }
        self.conn.close(core);
        self.withdraw_delayed(core);
        if self.running.get() == 0 {
            return self.gone(core);
        }
        self.keep_withdrawing(core);
    }

    fn gone(&self, core: &Core) {
        self.conn.flush_and_close(core);
        self.group.forget(core, self);
        queues::gone(core, self.key, self.activity.idle_since(core));
    }
}

impl Owner for IoQueue {
    fn execute(self: Rc<Self>, core: &Core, _conn: &Rc<Conn>, slot: u16) {
        io::execute(&self, core, slot);
    }

    fn lost(self: Rc<Self>, core: &Core, _conn: &Rc<Conn>) {
        self.end(core);
    }

    fn may_hold_commands(&self) -> bool {
        self.is_loading()
    }
}

impl IoSink for IoQueue {
    fn io_done(self: Rc<Self>, core: &Core, tag: u64, status: IoStatus) {
        self.finish(core, tag as u16, status);
    }

    fn command(&self, tag: u64) -> Option<CommandId> {
        Some((self.key.0, tag as u16))
    }

    fn queued(&self, tag: u64, micros: u32) {
        self.conn.session().note_queued(tag as u16, micros);
    }

    fn lend(&self, tag: u64, data: &BufSlice) -> bool {
        self.conn.session().lend(tag as u16, data)
    }

    fn exchange(&self, tag: u64, data: &BufSlice) -> bool {
        self.lend(tag, data)
    }
}
