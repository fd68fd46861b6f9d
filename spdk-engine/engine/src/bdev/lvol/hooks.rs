//! Quiescing and barriers for an lvstore across all cores, implemented with messages.
//!
//! *Invariants.* Messages to a core arrive in order. By the time a core acknowledges a stop, the lvstore's owner core
//! knows of all I/O that the core queued or started before. A core that has exited counts as having acknowledged.
//!
//! *Failures.* An unresponsive disk blocks quiescing indefinitely. A warning is logged every [`WARN_INTERVAL_NS`].

use std::cell::RefCell;
use std::collections::HashMap;
use std::future::Future;
use std::rc::Rc;

use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_S, Nanos};
use futures::channel::oneshot;
use futures::future::join_all;
use lvol_core::{BlobId, Hooks, LocalFuture};

use super::percore;
use super::shared::{LvolKey, StoreId};

/// Interval between warnings during a long wait.
const WARN_INTERVAL_NS: Nanos = 10 * NANOS_PER_S;

/// Number of channel requests that the owner core is serving, by volume.
#[derive(Default)]
pub struct Serving {
    counts: RefCell<HashMap<BlobId, u64>>,
    waiting: RefCell<Vec<oneshot::Sender<()>>>,
}

impl Serving {
    /// Records the start of a request for the volume.
    pub fn begin(&self, blob: BlobId) {
        *self.counts.borrow_mut().entry(blob).or_default() += 1;
    }

    /// Records the completion of a request for the volume.
    pub fn end(&self, blob: BlobId) {
        let mut counts = self.counts.borrow_mut();
        if let Some(count) = counts.get_mut(&blob) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&blob);
                for sender in self.waiting.take() {
                    let _ = sender.send(());
                }
            }
        }
    }

    /// Waits until no request is being served for the volume, or for any volume if `blob` is `None`.
    pub async fn drained(&self, blob: Option<BlobId>) {
        loop {
            let is_busy = match blob {
                Some(blob) => self.counts.borrow().contains_key(&blob),
                None => !self.counts.borrow().is_empty(),
            };
            if !is_busy {
                return;
            }
            let (sender, receiver) = oneshot::channel();
            self.waiting.borrow_mut().push(sender);
            let _ = receiver.await;
        }
    }
}

/// The hooks of one store, on its owner core.
pub struct EngineHooks {
    pub core: Core,
    pub store: StoreId,
    pub serving: Rc<Serving>,
}

impl EngineHooks {
    /// Stops all volumes permanently and waits for their I/O and requests to drain.
    pub async fn end(&self) {
        let store = self.store;
        let calls = self
            .core
            .peers()
            .iter()
            .map(|peer| self.core.call_async(peer.id, move |core| percore::stop_store(core.clone(), store)))
            .collect::<Vec<_>>();
        self.wait("the end of all I/O", join_all(calls)).await;
        self.wait("the requests of volumes", self.serving.drained(None)).await;
    }

    async fn wait<T>(&self, what: &str, future: impl Future<Output = T>) -> T {
        let mut future = std::pin::pin!(future);
        let mut waited_s = 0;
        loop {
            if let Some(done) = self.core.timeout(WARN_INTERVAL_NS, future.as_mut()).await {
                return done;
            }
            waited_s += WARN_INTERVAL_NS / NANOS_PER_S;
            tracing::warn!(store = self.store.0, waited_s, what, "lvstore is still waiting");
        }
    }
}

impl Hooks for EngineHooks {
    fn quiesce(&self, lvol: BlobId) -> LocalFuture<'_, ()> {
        let key = LvolKey { store: self.store, blob: lvol };
        let calls: Vec<_> = self
            .core
            .peers()
            .iter()
            .map(|peer| self.core.call_async(peer.id, move |core| percore::stop(core.clone(), key)))
            .collect();
        Box::pin(async move {
            self.wait("the I/O of a volume", join_all(calls)).await;
            self.wait("the requests of a volume", self.serving.drained(Some(lvol))).await;
        })
    }

    fn resume(&self, lvol: BlobId) {
        let key = LvolKey { store: self.store, blob: lvol };
        for peer in self.core.peers().iter() {
            self.core.post(peer.id, move |core| percore::resume_io(core, key));
        }
    }

    fn grace(&self) -> LocalFuture<'_, ()> {
        let store = self.store;
        let barrier = move |core: &Core| {
            let wait = percore::barrier(core, store);
            async move {
                if let Some(wait) = wait {
                    let _ = wait.await;
                }
            }
        };
        let calls: Vec<_> = self.core.peers().iter().map(|peer| self.core.call_async(peer.id, barrier)).collect();
        Box::pin(async move {
            self.wait("I/O that may use a cluster", join_all(calls)).await;
        })
    }
}
