//! The watch of the nodes' leases, which also shows whether the other watches are alive.
//!
//! *Failures.* A watch that stalls silently is detected through the lease (see `lease`), and all watches are restarted.

use std::sync::Arc;

use addax_api::LABEL_NODE;
use addax_reconcile::{RawObject, Untyped, watch};
use futures::StreamExt;
use k8s_openapi::api::coordination::v1::Lease;
use kube::runtime::watcher::{Config, Event};
use tokio_util::sync::CancellationToken;

use super::Datastore;

/// Runs until the future is dropped. Cancels `listed` when the first list is complete.
pub(crate) async fn follow_leases(store: Arc<Datastore>, leases: Untyped, listed: CancellationToken) {
    let mut events = watch(&leases, Config::default().labels(LABEL_NODE), store.watches_stale.clone());
    let mut list = Vec::new();
    while let Some(event) = events.next().await {
        match event {
            Ok(Event::Init) => list.clear(),
            Ok(Event::InitApply(object)) => list.extend(decode(&object)),
            Ok(Event::InitDone) => {
                store.leases_listed(&std::mem::take(&mut list));
                listed.cancel();
            }
            Ok(Event::Apply(object)) => decode(&object).iter().for_each(|lease| store.lease_watched(lease)),
            Ok(Event::Delete(object)) => store.lease_ended(object.name()),
            Err(error) => store.metrics.interrupted(&leases.kind, &error),
        }
    }
}

fn decode(object: &RawObject) -> Option<Lease> {
    object.decode().inspect_err(|error| tracing::error!(name = object.name(), %error, "the Lease cannot be read")).ok()
}
