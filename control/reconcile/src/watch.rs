//! Watches, which are the only requests of a controller in steady state.
//!
//! *Failures.* A watch lists and watches again indefinitely with backoff. Until then its cache is stale.

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::BoxStream;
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

type Events = BoxStream<'static, Result<Event<RawObject>, Error>>;

/// The endless sequence of the events of one kind.
pub struct Watch {
    api: Untyped,
    config: Config,
    events: Events,
    metrics: Metrics,
    restart: Arc<Notify>,
}

impl Watch {
    /// Watches the objects that `config` selects. Notifying the waiters of `restart` replaces a connection that has
    /// stalled silently, beginning with a new list.
    pub fn new(api: Untyped, config: Config, metrics: &Metrics, restart: &Arc<Notify>) -> Self {
        Self { events: events(&api, &config), api, config, metrics: metrics.clone(), restart: restart.clone() }
    }

    /// Returns the next event.
    pub async fn next(&mut self) -> Event<RawObject> {
        loop {
            match self.try_next().await {
                Ok(event) => return event,
                Err(error) => self.report(&error),
            }
        }
    }

    /// Returns the next event, or `None` if the API server does not have the kind.
    pub async fn next_if_served(&mut self) -> Option<Event<RawObject>> {
        loop {
            match self.try_next().await {
                Ok(event) => return Some(event),
                Err(Error::InitialListFailed(kube::Error::Api(status))) if status.code == 404 => return None,
                Err(error) => self.report(&error),
            }
        }
    }

    async fn try_next(&mut self) -> Result<Event<RawObject>, Error> {
        loop {
            tokio::select! {
                Some(event) = self.events.next() => return event,
                () = self.restart.notified() => {}
            }
            self.events = events(&self.api, &self.config);
        }
    }

    fn report(&self, error: &Error) {
        let kind = self.api.kind.as_str();
        self.metrics.interrupted(kind);
        match error {
            // The server routinely expires watches.
            Error::WatchError(status) if status.code == 410 => {
                tracing::debug!(kind, "the watch expired; restarting it");
            }
            _ => tracing::warn!(kind, %error, "the watch was interrupted"),
        }
    }
}

fn events(api: &Untyped, config: &Config) -> Events {
    watcher(api.raw.clone(), config.clone()).default_backoff().boxed()
}

/// Starts a [`Watch`] for each cache, and returns once all have listed their kinds, so that no plan sees a partial cache.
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
        watches.spawn(follow(cache.clone(), Watch::new(api, Config::default(), metrics, restart), listed.clone()));
        lists.push(listed);
    }
    for listed in lists {
        listed.cancelled().await;
    }
    watches
}

async fn follow(cache: Arc<Cache>, mut watch: Watch, listed: CancellationToken) {
    let mut list = List::default();
    loop {
        match watch.next().await {
            Event::Init => list = List::default(),
            Event::InitApply(object) => cache.listed(&mut list, &object),
            Event::InitDone => {
                let unconfirmed = cache.finish_list(&std::mem::take(&mut list));
                for name in unconfirmed {
                    for failures in 0.. {
                        match cache.refresh(&watch.api, &name).await {
                            Ok(_) => break,
                            Err(error) => tracing::warn!(%error, "cannot get the object; retrying"),
                        }
                        tokio::time::sleep(delay(failures)).await;
                    }
                }
                listed.cancel();
            }
            Event::Apply(object) => cache.watched(&object),
            Event::Delete(object) => cache.watched_deletion(&object),
        }
    }
}
