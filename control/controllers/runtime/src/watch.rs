//! Watches, which are the only requests of a controller in steady state.
//!
//! *Failures.* A watch lists and watches again indefinitely with backoff. Until then its cache is stale.

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use kube::Client;
use kube::runtime::WatchStreamExt;
use kube::runtime::watcher::{Config, Error, Event, watcher};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::api::{RawObject, Untyped};
use crate::cache::{Cache, List};
use crate::metrics::Metrics;
use crate::queue::delay;

/// The endless sequence of the events of the objects that `config` selects. The caller passes errors to
/// [`Metrics::interrupted`] and continues.
///
/// Notifying the waiters of `restart` replaces a connection that has stalled silently, beginning with a new list.
pub fn watch(
    api: &Untyped,
    config: Config,
    restart: Arc<Notify>,
) -> BoxStream<'static, Result<Event<RawObject>, Error>> {
    let api = api.raw.clone();
    let connect =
        move || watcher(api.clone(), config.clone()).default_backoff().take_until(restart.clone().notified_owned());
    stream::repeat_with(connect).flatten().boxed()
}

/// Starts a [`watch`] for each cache, and returns once all have listed their kinds, so that no plan sees a partial cache.
/// The caches stay current until the result is dropped.
pub async fn fill_caches(
    caches: &[Arc<Cache>],
    client: &Client,
    namespace: &str,
    metrics: &Metrics,
    restart: &Arc<Notify>,
) -> JoinSet<()> {
    let mut watches = JoinSet::new();
    let mut lists = Vec::new();
    for cache in caches {
        let api = Untyped::new(client, Some(namespace), &cache.resource);
        let listed = CancellationToken::new();
        watches.spawn(follow(cache.clone(), api, metrics.clone(), restart.clone(), listed.clone()));
        lists.push(listed);
    }
    for listed in lists {
        listed.cancelled().await;
    }
    watches
}

async fn follow(cache: Arc<Cache>, api: Untyped, metrics: Metrics, restart: Arc<Notify>, listed: CancellationToken) {
    let mut list = List::default();
    let mut events = watch(&api, Config::default(), restart);
    while let Some(event) = events.next().await {
        match event {
            Ok(Event::Init) => list = List::default(),
            Ok(Event::InitApply(object)) => cache.listed(&mut list, &object),
            Ok(Event::InitDone) => {
                let unconfirmed = cache.finish_list(&std::mem::take(&mut list));
                for name in unconfirmed {
                    for failures in 0.. {
                        match cache.refresh(&api, &name).await {
                            Ok(_) => break,
                            Err(error) => tracing::warn!(%error, "cannot get the object; retrying"),
                        }
                        tokio::time::sleep(delay(failures)).await;
                    }
                }
                listed.cancel();
            }
            Ok(Event::Apply(object)) => cache.watched(&object),
            Ok(Event::Delete(object)) => cache.watched_deletion(&object),
            Err(error) => metrics.interrupted(&api.kind, &error),
        }
    }
}
