//! The watch of the nodes' leases, which also shows whether the other watches are alive.
//!
//! *Failures.* A watch that stalls silently is detected through the lease (see `lease`), and all watches are restarted.

use std::sync::Arc;

use addax_api::LABEL_NODE;
use addax_reconcile::{RawObject, Untyped, Watch};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use kube::runtime::watcher::{Config, Event};
use tokio_util::sync::CancellationToken;

use super::Datastore;

impl Datastore {
    /// Creates a watch that is counted in the metrics and restarted with the others.
    pub(super) fn watch(&self, api: Untyped, config: Config) -> Watch {
        Watch::new(api, config, &self.metrics, &self.watches_stale)
    }
}

/// Runs until the future is dropped. Cancels `listed` when the first list is complete.
pub(crate) async fn follow_leases(store: Arc<Datastore>, leases: Untyped, listed: CancellationToken) {
    let mut watch = store.watch(leases, Config::default().labels(LABEL_NODE));
    let mut list = Vec::new();
    loop {
        match watch.next().await {
            Event::Init => list.clear(),
            Event::InitApply(object) => list.extend(decode(&object)),
            Event::InitDone => {
                store.leases_listed(&std::mem::take(&mut list), Timestamp::now());
                listed.cancel();
            }
            Event::Apply(object) => {
                decode(&object).iter().for_each(|lease| store.lease_watched(lease, Timestamp::now()))
            }
            Event::Delete(object) => store.lease_ended(object.name()),
        }
    }
}

fn decode(object: &RawObject) -> Option<Lease> {
    object.decode().inspect_err(|error| tracing::error!(name = object.name(), %error, "the Lease cannot be read")).ok()
}
