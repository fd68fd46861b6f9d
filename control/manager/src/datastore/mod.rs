//! The cache from which every plan is computed, and the notifications of its changes.
//!
//! ```text
//! watches ──▶ objects ─┐                    ┌─▶ queues, one per kind
//! replies ──▶ objects ─┼─▶ Observed ─ wakes ┤
//! leases  ──▶ leases  ─┤   (one mutex)      ├─▶ agents (which streams to hold)
//! streams ──▶ agents  ─┘                    └─▶ the lease timer
//! ```
//!
//! *Invariants.*
//! 1. The mutex is never held across an await or during I/O.
//! 2. Only the caches of `addax_reconcile` change the API objects, and they provide read-your-writes.
//! 3. Every change queues the keys that `addax_plan::related` returns for the cache both before and after the change.
//!
//! *Failures.* After a watch is lost, the kind is listed again and the cache is replaced by the list. Until then the
//! cache is stale, which only causes conflicts.

mod agents;
pub(crate) mod kubernetes;
mod leases;
mod objects;
pub(crate) mod secrets;
pub(crate) mod watch;

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use addax_plan::model::action::{CallTarget, Key, Kind};
use addax_plan::model::observed::{Observed, ThisNode};
use addax_plan::related;
use addax_reconcile::Metrics;
use addax_reconcile::queue::Queue;
use jiff::Timestamp;
use tokio::sync::Notify;

pub(crate) use agents::{AgentChange, AgentInstance, Refusal};
pub(crate) use leases::renew_interval;
pub(crate) use objects::{caches, resource};

/// The cache, the work queues and the change notifications.
#[derive(Debug)]
pub struct Datastore {
    state: Mutex<State>,
    queues: BTreeMap<Kind, Queue<Key>>,
    /// An InstanceManager or the set of live nodes has changed.
    pub(crate) agents_changed: Notify,
    /// A Node has changed.
    pub(crate) nodes_changed: Notify,
    /// An Engine or a VolumeAttachment has changed.
    attachments_changed: Notify,
    /// A lease has become valid or invalid.
    pub(crate) leases_changed: Notify,
    /// The watches have stalled and must be restarted.
    pub(crate) watches_stale: Arc<Notify>,
    /// Whether this node is the first live node in the order of names.
    pub(crate) is_first: tokio::sync::watch::Sender<bool>,
    /// The metrics of reconciles and watches.
    pub(crate) metrics: Metrics,
}

#[derive(Debug, Default)]
struct State {
    observed: Observed,
    /// The holder identity of this manager's lease.
    identity: String,
    /// The latest renewal time of each lease.
    renewals: HashMap<String, Timestamp>,
    /// The stream position of each object on each agent.
    marks: HashMap<String, agents::Marks>,
    /// The host keys, by Secret name.
    keys: HashMap<String, addax_proto::engine_v1::Keys>,
    /// The number of consecutive failures of each call.
    failures: HashMap<(String, CallTarget), u32>,
}

impl Datastore {
    /// Creates an empty cache for the manager of a node.
    pub fn new(this_node: ThisNode) -> Self {
        let state = State { observed: Observed { this_node, ..Observed::default() }, ..State::default() };
        Self {
            state: Mutex::new(state),
            queues: Kind::ALL.into_iter().map(|kind| (kind, Queue::default())).collect(),
            agents_changed: Notify::new(),
            nodes_changed: Notify::new(),
            attachments_changed: Notify::new(),
            leases_changed: Notify::new(),
            watches_stale: Arc::default(),
            is_first: tokio::sync::watch::Sender::new(false),
            metrics: Metrics::default(),
        }
    }

    /// Reads the cache. `look` runs under the mutex, so it must be short.
    pub fn read<R>(&self, look: impl FnOnce(&Observed) -> R) -> R {
        look(&self.lock().observed)
    }

    /// The kind's queue.
    pub fn queue(&self, kind: Kind) -> &Queue<Key> {
        // `new` creates a queue for every kind.
        &self.queues[&kind]
    }

    /// Queues the keys for a reconcile.
    pub fn wake(&self, keys: impl IntoIterator<Item = Key>) {
        keys.into_iter().for_each(|key| self.queue(key.kind).add(key));
    }

    /// Queues all objects for a reconcile.
    pub fn wake_everything(&self) {
        let keys = self.read(related::everything);
        self.wake(keys);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
