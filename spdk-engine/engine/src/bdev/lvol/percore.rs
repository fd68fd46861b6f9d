//! Per-core lvstore state: the base bdev's channel, in-flight I/O and temporarily stopped volumes.
//!
//! Each core has one [`CoreLvolState`], found through [`Core::local`]. A [`StoreCore`] exists on a core while that core has a
//! channel to one of the lvstore's volumes.
//!
//! *Flow.* The owner core requests stops and barriers with messages (see [`super::hooks`]): [`stop`], [`resume_io`] and
//! [`barrier`].
//!
//! *Invariants.* A stopped volume submits nothing to the disk. New I/O is queued in order and looked up after the
//! volume resumes. The queue depths of the upper layers bound the amount of queued I/O.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::rc::Rc;
use std::sync::Arc;

use engine_bdev::{BdevError, Chan};
use engine_reactor::Core;
use futures::channel::oneshot;

use super::channel::ChannelState;
use super::inflight::InFlightCounter;
use super::shared::{LvolKey, StoreId, StoreShared};

/// All stores on this core.
#[derive(Default)]
pub struct CoreLvolState {
    stores: RefCell<HashMap<StoreId, Rc<StoreCore>>>,
    channels: RefCell<HashMap<u64, Rc<ChannelState>>>,
    next_channel: Cell<u64>,
    /// Stopped volumes, including those that have no open channel yet.
    stopped: RefCell<HashSet<LvolKey>>,
    /// Permanently stopped lvstores.
    ended: RefCell<HashSet<StoreId>>,
}

/// One store on this core.
pub struct StoreCore {
    pub shared: Arc<StoreShared>,
    /// The base device.
    pub base: Chan,
    /// In-flight disk I/O whose address came from a cluster map of this lvstore.
    pub flights: InFlightCounter,
    /// Ids of the open channels of its volumes.
    channels: RefCell<Vec<(LvolKey, u64)>>,
}

impl CoreLvolState {
    /// Returns the instance for `core`.
    #[must_use]
    pub fn of(core: &Core) -> Rc<Self> {
        core.local(Self::default)
    }

    /// Returns this core's state for the lvstore, creating it if necessary.
    ///
    /// # Errors
    /// Fails if the base device cannot be opened.
    pub fn store(&self, core: &Core, shared: &Arc<StoreShared>) -> Result<Rc<StoreCore>, BdevError> {
        if let Some(store) = self.stores.borrow().get(&shared.id) {
            return Ok(Rc::clone(store));
        }
        let store = Rc::new(StoreCore {
            shared: Arc::clone(shared),
            base: shared.base.open(core)?,
            flights: InFlightCounter::default(),
            channels: RefCell::default(),
        });
        self.stores.borrow_mut().insert(shared.id, Rc::clone(&store));
        Ok(store)
    }

    /// Allocates a channel ID.
    #[must_use]
    pub fn next_channel(&self) -> u64 {
        self.next_channel.set(self.next_channel.get() + 1);
        self.next_channel.get()
    }

    /// Whether the volume is stopped.
    #[must_use]
    pub fn is_stopped(&self, key: LvolKey) -> bool {
        self.stopped.borrow().contains(&key) || self.ended.borrow().contains(&key.store)
    }

    /// Looks up a channel that is open or still has outstanding work.
    #[must_use]
    pub fn channel(&self, id: u64) -> Option<Rc<ChannelState>> {
        self.channels.borrow().get(&id).cloned()
    }

    /// Registers a newly opened channel.
    pub fn add(&self, channel: Rc<ChannelState>) {
        channel.store.channels.borrow_mut().push((channel.volume.key(), channel.id));
        self.channels.borrow_mut().insert(channel.id, channel);
    }

    /// Unregisters a closed, idle channel. The lvstore's state on this core is dropped with its last channel.
    pub fn remove(&self, core: &Core, channel: &ChannelState) {
        let Some(channel) = self.channels.borrow_mut().remove(&channel.id) else { return };
        let store = &channel.store;
        store.channels.borrow_mut().retain(|(_, id)| *id != channel.id);
        if store.channels.borrow().is_empty() {
            self.stores.borrow_mut().remove(&store.shared.id);
            store.base.close(core);
        }
    }

    fn channels_where(&self, store: StoreId, wanted: impl Fn(LvolKey) -> bool) -> Vec<Rc<ChannelState>> {
        let stores = self.stores.borrow();
        let Some(store) = stores.get(&store) else { return Vec::new() };
        let open = store.channels.borrow();
        let channels = self.channels.borrow();
        let wanted = open.iter().filter(|(key, _)| wanted(*key));
        wanted.filter_map(|(_, id)| channels.get(id).cloned()).collect()
    }
}

/// Stops a volume on this core and waits for its disk I/O to drain.
pub async fn stop(core: Core, key: LvolKey) {
    let cores = CoreLvolState::of(&core);
    cores.stopped.borrow_mut().insert(key);
    let channels = cores.channels_where(key.store, |k| k == key);
    // Stop every channel before waiting for any of them.
    let waits: Vec<_> = channels.iter().filter_map(|c| c.stop(&core)).collect();
    futures::future::join_all(waits).await;
}

/// Permanently stops all volumes of an lvstore on this core and waits for their disk I/O to drain.
pub async fn stop_store(core: Core, store: StoreId) {
    let cores = CoreLvolState::of(&core);
    cores.ended.borrow_mut().insert(store);
    let channels = cores.channels_where(store, |_| true);
    let waits: Vec<_> = channels.iter().filter_map(|c| c.stop(&core)).collect();
    futures::future::join_all(waits).await;
}

/// Resumes a volume on this core.
pub fn resume_io(core: &Core, key: LvolKey) {
    let cores = CoreLvolState::of(core);
    cores.stopped.borrow_mut().remove(&key);
    if cores.is_stopped(key) {
        return;
    }
    for channel in cores.channels_where(key.store, |k| k == key) {
        channel.resume_io(core);
    }
}

/// Returns a receiver that resolves when the lvstore's current disk I/O has completed, or `None` if there is none.
pub fn barrier(core: &Core, store: StoreId) -> Option<oneshot::Receiver<()>> {
    let cores = CoreLvolState::of(core);
    let stores = cores.stores.borrow();
    stores.get(&store).and_then(|s| s.flights.barrier())
}

/// Whether this core has released the lvstore.
#[must_use]
pub fn is_gone(core: &Core, store: StoreId) -> bool {
    !CoreLvolState::of(core).stores.borrow().contains_key(&store)
}
