//! The shared watches: one per kind and one for leases. They feed the datastore, and are the only API reads in steady
//! state.
//!
//! *Failures.* A watch that stalls silently is detected through the lease (see `lease`) and restarted. The watcher
//! lists and watches again indefinitely with backoff. An object that cannot be parsed, for example because a newer
//! version wrote it, is logged and keeps its cached state, and the watch continues.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;

use addax_api::{LABEL_NODE, Resource, ResourceExt};
use addax_plan::model::action::Kind;
use addax_reconcile::queue::delay;
use futures::{Stream, StreamExt};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use kube::core::DeserializeGuard;
use kube::runtime::watcher::{self, Event, watcher};
use kube::runtime::{WatchStreamExt, watcher::Error};
use kube::{Api, Client};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::{Datastore, Stored, with_kind};

/// Starts every watch. Each sends one message on the channel when its first list is complete.
pub(crate) fn start(
    store: &Arc<Datastore>,
    client: &Client,
    namespace: &str,
    tasks: &TaskTracker,
    shutdown: &CancellationToken,
) -> mpsc::Receiver<()> {
    let (synced, all) = mpsc::channel(WATCHES);
    for kind in Kind::ALL {
        with_kind!(kind, K => {
            let watch = Watch::<K> {
                store: store.clone(),
                api: Api::namespaced(client.clone(), namespace),
                guarded: Api::namespaced(client.clone(), namespace),
                synced: Some(synced.clone()),
                listing: Listing::default(),
            };
            tasks.spawn(shutdown.clone().run_until_cancelled_owned(watch.run()));
        });
    }
    let leases = watch_leases(store.clone(), Api::namespaced(client.clone(), namespace), synced);
    tasks.spawn(shutdown.clone().run_until_cancelled_owned(leases));
    all
}

/// How many watches there are.
pub(crate) const WATCHES: usize = Kind::ALL.len() + 1;

struct Watch<K: Stored> {
    store: Arc<Datastore>,
    api: Api<K>,
    guarded: Api<DeserializeGuard<K>>,
    synced: Option<mpsc::Sender<()>>,
    listing: Listing<K>,
}

/// A list in progress.
struct Listing<K> {
    objects: Vec<Arc<K>>,
    unreadable: BTreeSet<String>,
}

impl<K> Default for Listing<K> {
    fn default() -> Self {
        Self { objects: Vec::new(), unreadable: BTreeSet::new() }
    }
}

impl<K: Stored> Watch<K> {
    async fn run(mut self) {
        loop {
            let (store, guarded) = (self.store.clone(), self.guarded.clone());
            let mut events = pin!(watcher(guarded, watcher::Config::default()).default_backoff());
            while let Some(event) = next(&store, &mut events).await {
                match event {
                    Ok(event) => self.take(event).await,
                    Err(error) => report(&store, K::KIND.as_str(), &error),
                }
            }
        }
    }

    async fn take(&mut self, event: Event<DeserializeGuard<K>>) {
        match event {
            Event::Init => self.listing = Listing::default(),
            Event::InitApply(DeserializeGuard(Ok(object))) => self.listing.objects.push(self.store.for_list(object)),
            Event::InitApply(DeserializeGuard(Err(invalid))) => {
                self.unreadable(&invalid);
                self.listing.unreadable.extend(invalid.metadata.name);
            }
            Event::InitDone => {
                let Listing { objects, unreadable } = std::mem::take(&mut self.listing);
                for name in self.store.listed(objects, &unreadable) {
                    self.read_back(&name).await;
                }
                if let Some(synced) = self.synced.take() {
                    // The receiver is dropped once all watches have reported.
                    let _ = synced.try_send(());
                }
            }
            Event::Apply(DeserializeGuard(Ok(object))) => self.store.watched(object),
            Event::Apply(DeserializeGuard(Err(invalid))) => self.unreadable(&invalid),
            Event::Delete(guard) => self.store.watched_deletion(K::KIND, guard.meta()),
        }
    }

    fn unreadable(&self, invalid: &kube::core::error_boundary::InvalidObject) {
        let name = invalid.metadata.name.as_deref().unwrap_or_default();
        tracing::error!(kind = K::KIND.as_str(), name, error = invalid.error, "the object cannot be read");
    }

    /// Fetches an object, retrying until the server returns it or reports that it does not exist.
    async fn read_back(&self, name: &str) {
        for failures in 0.. {
            let uid = self.store.uid::<K>(name).unwrap_or_default();
            match self.api.get_opt(name).await {
                Ok(Some(object)) => return self.store.apply_response(object),
                Ok(None) => return self.store.apply_deleted_response::<K>(name, &uid),
                Err(error) => tracing::warn!(kind = K::KIND.as_str(), name, %error, "cannot get the object; retrying"),
            }
            tokio::time::sleep(delay(failures)).await;
        }
    }
}

async fn watch_leases(store: Arc<Datastore>, api: Api<Lease>, synced: mpsc::Sender<()>) {
    let mut synced = Some(synced);
    let mut listing = Vec::new();
    loop {
        let config = watcher::Config::default().labels(LABEL_NODE);
        let mut events = pin!(watcher(api.clone(), config).default_backoff());
        while let Some(event) = next(&store, &mut events).await {
            match event {
                Ok(Event::Init) => listing.clear(),
                Ok(Event::InitApply(lease)) => listing.push(lease),
                Ok(Event::InitDone) => {
                    store.leases_listed(&std::mem::take(&mut listing), Timestamp::now());
                    if let Some(synced) = synced.take() {
                        let _ = synced.try_send(());
                    }
                }
                Ok(Event::Apply(lease)) => store.lease_watched(&lease, Timestamp::now()),
                Ok(Event::Delete(lease)) => store.lease_ended(&lease.name_any()),
                Err(error) => report(&store, "Lease", &error),
            }
        }
    }
}

/// The next event; `None` if the watch must be restarted.
pub(super) async fn next<E>(store: &Datastore, events: &mut (impl Stream<Item = E> + Unpin)) -> Option<E> {
    tokio::select! {
        event = events.next() => event,
        () = store.watches_stale.notified() => None,
    }
}

pub(super) fn report(store: &Datastore, kind: &str, error: &Error) {
    store.counters.interrupted(kind);
    match error {
        // The server routinely expires watches.
        Error::WatchError(status) if status.code == 410 => tracing::debug!(kind, "the watch expired; restarting it"),
        _ => tracing::warn!(kind, %error, "the watch was interrupted"),
    }
}
