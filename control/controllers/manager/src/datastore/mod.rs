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
//! 4. The times that this manager has measured follow each step of the wall clock, so their ages are monotonic (the
//!    faulty side leaves, rule 34).
//!
//! *Failures.* After a watch is lost, the kind is listed again and the cache is replaced by the list. Until then the
//! cache is stale, which only causes conflicts.

mod agents;
pub(crate) mod kubernetes;
mod leases;
mod objects;
mod reach;
pub(crate) mod secrets;
pub(crate) mod watch;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use addax_api::node::KernelFeatures;
use addax_plan::model::action::{CallTarget, Key, Kind};
use addax_plan::model::observed::{Observed, ThisNode};
use addax_plan::node::selectors::Scan;
use addax_plan::related;
use addax_reconcile::Metrics;
use addax_reconcile::queue::Queue;
use jiff::{SignedDuration, Timestamp};
use tokio::sync::Notify;

use crate::clock::Steps;

pub(crate) use agents::{AgentChange, AgentInstance, Refusal};
pub(crate) use leases::renew_interval;
pub(crate) use objects::{caches, resource};

/// Interval at which the kernel is probed, because its NVMe driver can be loaded at any time.
const KERNEL_PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// The cache, the work queues and the change notifications.
#[derive(Debug)]
pub struct Datastore {
    state: Mutex<CachedState>,
    queues: BTreeMap<Kind, Queue<Key>>,
    /// An InstanceManager or the set of live nodes has changed.
    pub(crate) agents_changed: Notify,
    /// A Node has changed.
    pub(crate) nodes_changed: Notify,
    /// A built-in Kubernetes object has changed.
    pub(crate) kubernetes_changed: Notify,
    /// An Engine or a VolumeAttachment has changed.
    attachments_changed: Notify,
    /// A lease has become valid or invalid.
    pub(crate) leases_changed: Notify,
    /// The watches have stalled and must be restarted.
    pub(crate) watches_stale: Arc<Notify>,
    /// The names of the live nodes.
    pub(crate) live_nodes: tokio::sync::watch::Sender<std::collections::BTreeSet<String>>,
    /// The metrics of reconciles and watches.
    pub(crate) metrics: Metrics,
}

#[derive(Debug, Default)]
struct CachedState {
    observed: Observed,
    /// The wall clock's time when the mutex was taken.
    now: Timestamp,
    steps: Steps,
    /// The holder identity of this manager's lease.
    identity: String,
    /// The latest renewal time of each lease.
    renewals: HashMap<String, Timestamp>,
    /// The stream position of each object on each agent.
    marks: HashMap<String, agents::Marks>,
    /// The peers that this node's agent has lost.
    lost_peers: BTreeSet<String>,
    /// The host keys, by Secret name.
    keys: HashMap<String, addax_proto::engine_v1::Keys>,
    /// The number of consecutive failures of each call.
    failures: HashMap<(String, CallTarget), u32>,
}

impl CachedState {
    /// Takes a reading of both clocks. Returns the size of the wall clock's step, if there was one.
    fn set_time(&mut self, wall: Timestamp, monotonic: Instant) -> Option<SignedDuration> {
        self.now = wall;
        let step = self.steps.observe(wall, monotonic)?;
        let shift = |time: &mut Timestamp| *time = time.checked_add(step).unwrap_or(wall);
        for (node, lease) in &mut self.observed.leases {
            // A forward step may also mean that this machine was suspended, so its own lease must be renewed first.
            if *node != self.observed.this_node.name || step.is_negative() {
                shift(&mut lease.renewed_at);
            }
        }
        self.observed.reach.times_mut().for_each(shift);
        self.observed.clock_advanced_at.iter_mut().for_each(shift);
        if step >= SignedDuration::from_mins(1) {
            self.observed.clock_advanced_at = Some(wall);
        }
        for agent in self.observed.agents.values_mut() {
            agent.failures.values_mut().for_each(|failure| shift(&mut failure.retry_at));
            agent.replicas.values_mut().for_each(|replica| shift(&mut replica.changed_at));
            for engine in agent.engines.values_mut() {
                shift(&mut engine.changed_at);
                engine.verdict_wait.iter_mut().for_each(|wait| shift(&mut wait.since));
                engine.replicas.values_mut().for_each(|member| shift(&mut member.changed_at));
            }
        }
        Some(step)
    }
}

impl Datastore {
    /// Creates an empty cache for the manager of a node.
    pub fn new(this_node: ThisNode) -> Self {
        let state = CachedState { observed: Observed { this_node, ..Observed::default() }, ..CachedState::default() };
        Self {
            state: Mutex::new(state),
            queues: Kind::ALL.into_iter().map(|kind| (kind, Queue::default())).collect(),
            agents_changed: Notify::new(),
            nodes_changed: Notify::new(),
            kubernetes_changed: Notify::new(),
            attachments_changed: Notify::new(),
            leases_changed: Notify::new(),
            watches_stale: Arc::default(),
            live_nodes: tokio::sync::watch::Sender::default(),
            metrics: Metrics::default(),
        }
    }

    /// Reads the cache. `look` runs under the mutex, so it must be short.
    pub fn read<R>(&self, look: impl FnOnce(&Observed) -> R) -> R {
        look(&self.lock().observed)
    }

    /// Like [`Self::read`], with the time against which the leases in the cache must be compared.
    pub fn read_now<R>(&self, look: impl FnOnce(&Observed, Timestamp) -> R) -> R {
        let state = self.lock();
        look(&state.observed, state.now)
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

    /// Keeps the features of this node's kernel up to date, until the future is dropped.
    pub(crate) async fn follow_kernel(self: Arc<Self>, probe: fn() -> KernelFeatures) {
        while let Ok(found) = tokio::task::spawn_blocking(probe).await {
            let known = std::mem::replace(&mut self.lock().observed.this_node.kernel, found);
            if known != found {
                self.wake([self.read(|observed| Key::new(Kind::Node, &observed.this_node.name))]);
            }
            tokio::time::sleep(KERNEL_PROBE_INTERVAL).await;
        }
    }

    /// Stores the devices that the disk selectors match on this node.
    pub(crate) fn set_devices(&self, scan: Option<Scan>) {
        let known = std::mem::replace(&mut self.lock().observed.devices, scan.clone());
        if known != scan {
            self.wake([self.read(|observed| Key::new(Kind::Node, &observed.this_node.name))]);
        }
    }

    fn lock(&self) -> MutexGuard<'_, CachedState> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(step) = state.set_time(Timestamp::now(), Instant::now()) {
            tracing::info!(seconds = step.as_secs_f64(), "the system clock has stepped");
            self.leases_changed.notify_one();
        }
        state
    }
}
