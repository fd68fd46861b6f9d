//! The etcd backend: the store's state is a cache of an etcd cluster that several API servers share (ADR 67).
//!
//! ```text
//! /addax/objects/KEY   the JSON of one object
//! /addax/base          a number that is added to etcd's revisions; written last by an import
//! ```
//!
//! *Flow.* A commit is one etcd transaction that compares the key's revision. One watch of all keys applies every
//! change, including this server's own, to the cache. `Backend::refresh` asks a quorum for the current revision and
//! waits until the cache has it.
//!
//! *Invariants.* The cache always equals etcd's contents at some revision. The cluster belongs to Addax alone, so each of
//! its revisions is one event. If an event is missing, the cache is loaded again and all watchers expire. A transaction
//! is sent at most once.
//!
//! *Failures.* Without a quorum, a refresh fails with [`StoreError::Unavailable`]. A commit without a response fails with
//! [`StoreError::Unconfirmed`], and may still take effect.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

pub use etcd_client::Client;
use etcd_client::{
    Compare, CompareOp, EventType, GetOptions, KeyValue, KvClient, ResponseHeader, Txn, TxnOp, WatchOptions,
};
use serde_json::Value;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::state::stamp;
use super::{Entry, Expect, Key, Listing, REVISION_GAP, Shared, StoreError, encode};

const OBJECTS: &str = "/addax/objects/";
/// The first key after all objects.
const OBJECTS_END: &str = "/addax/objects0";
const BASE: &str = "/addax/base";

/// Time in which a refresh must succeed. It covers the election of a leader, which takes up to 2 s.
const REFRESH_DEADLINE: Duration = Duration::from_secs(4);
/// Deadline of one transaction or one page.
const CALL_DEADLINE: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Number of objects in one page of a load.
const PAGE_OBJECTS: i64 = 256;
/// Bounds of one transaction of an import, which are below etcd's default limits.
const IMPORT_OBJECTS_MAX: usize = 100;
const IMPORT_BYTES_MAX: usize = 1 << 20;

/// The connection of a store to etcd. Dropping it ends the watch.
pub(super) struct Backend {
    link: Arc<Link>,
    _follower: AbortOnDropHandle<Infallible>,
}

impl std::fmt::Debug for Backend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Backend").finish_non_exhaustive()
    }
}

struct Link {
    client: Client,
    shared: Arc<Shared>,
    /// The difference between the store's revisions and etcd's.
    base: AtomicU64,
}

/// Why the watch of etcd ended.
enum Interruption {
    /// The watch can resume where it ended.
    Disconnected(StoreError),
    /// The cache cannot be updated from events any more.
    Gap,
}

fn unavailable(error: impl ToString) -> StoreError {
    StoreError::Unavailable(error.to_string())
}

/// Awaits a call to etcd, and converts its failure with `failed`.
async fn call<T>(
    request: impl Future<Output = Result<T, etcd_client::Error>>,
    failed: fn(String) -> StoreError,
) -> Result<T, StoreError> {
    match timeout(CALL_DEADLINE, request).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(etcd_client::Error::GRpcStatus(status))) => Err(failed(status.message().to_owned())),
        Ok(Err(error)) => Err(failed(error.to_string())),
        Err(_) => Err(failed(format!("no response within {} s", CALL_DEADLINE.as_secs()))),
    }
}

fn kv(client: &Client) -> KvClient {
    // The number of objects in a page and their size are bounded already.
    client.kv_client().max_decoding_message_size(usize::MAX)
}

fn etcd_revision(header: Option<&ResponseHeader>) -> i64 {
    header.map_or(0, ResponseHeader::revision)
}

fn etcd_key(key: &Key) -> String {
    format!("{OBJECTS}{}", key.encode())
}

fn object_key(pair: &KeyValue) -> Option<Key> {
    Key::decode(pair.key_str().ok()?.strip_prefix(OBJECTS)?)
}

/// Parses a stored object. One that cannot be parsed must not be skipped, because the garbage collector would then delete
/// its dependents.
fn parse(pair: &KeyValue, base: u64) -> Result<Entry, StoreError> {
    let revision = base + pair.mod_revision().cast_unsigned();
    let mut value: Value = serde_json::from_slice(pair.value()).map_err(|error| {
        unavailable(format!("the value of key {} is not JSON: {error}", String::from_utf8_lossy(pair.key())))
    })?;
    stamp(&mut value, revision);
    Ok(Entry { revision, value: Arc::new(value), bytes: pair.value().len() })
}

/// Copies `objects` into an etcd cluster that no store uses yet. Does nothing if an import was completed before, and
/// can be repeated after an interruption. Returns false if the completed import was that of another listing.
///
/// All objects get revisions above that of the listing, so earlier watches expire and earlier conditional writes fail.
///
/// # Errors
/// [`StoreError::Unavailable`] if etcd does not respond.
pub async fn import(client: &Client, objects: &Listing) -> Result<bool, StoreError> {
    let mut kv = kv(client);
    let base = (objects.revision + REVISION_GAP).to_string();
    if let Some(marker) = call(kv.get(BASE, None), StoreError::Unavailable).await?.kvs().first() {
        return Ok(marker.value() == base.as_bytes());
    }
    let mut batches = vec![vec![TxnOp::delete(OBJECTS, Some(etcd_client::DeleteOptions::new().with_prefix()))]];
    let mut bytes = IMPORT_BYTES_MAX;
    for (key, entry) in &objects.entries {
        let json = encode(&entry.value)?;
        bytes += json.len();
        let length = json.len();
        let put = TxnOp::put(etcd_key(key), json, None);
        match batches.last_mut().filter(|batch| batch.len() < IMPORT_OBJECTS_MAX && bytes <= IMPORT_BYTES_MAX) {
            Some(batch) => batch.push(put),
            None => {
                bytes = length;
                batches.push(vec![put]);
            }
        }
    }
    batches.push(vec![TxnOp::put(BASE, base, None)]);
    for batch in batches {
        // The condition keeps a delayed transaction of an earlier attempt from changing a store that is in use.
        let transaction = Txn::new().when([Compare::version(BASE, CompareOp::Equal, 0)]).and_then(batch);
        call(kv.txn(transaction), StoreError::Unavailable).await?;
    }
    Ok(true)
}

impl Backend {
    /// Loads all objects into `shared`, and keeps them current.
    pub(super) async fn connect(client: Client, shared: Arc<Shared>) -> Result<Self, StoreError> {
        let link = Arc::new(Link { client, shared, base: AtomicU64::new(0) });
        link.load().await?;
        let follower = tokio::spawn(link.clone().follow());
        Ok(Self { link, _follower: AbortOnDropHandle::new(follower) })
    }

    /// Waits until the cache has every change that was committed before this call.
    pub(super) async fn refresh(&self) -> Result<(), StoreError> {
        let link = &self.link;
        let mut error = unavailable("fewer than a majority of its members respond");
        let attempts = async {
            loop {
                let cached = link.shared.lock().published;
                // Reads in etcd are linearizable unless the request says otherwise.
                match call(kv(&link.client).get(BASE, None), StoreError::Unavailable).await {
                    Ok(response) if link.revision(response.header()) >= cached => {
                        return link.reach(link.revision(response.header())).await;
                    }
                    Ok(_) => error = unavailable("its data is older than this API server's; restart the API server"),
                    Err(failure) => error = failure,
                }
                sleep(RETRY_DELAY).await;
            }
        };
        let result = timeout(REFRESH_DEADLINE, attempts).await;
        result.map_err(|_| error)
    }

    /// Writes or deletes one object. `change` is the object with its JSON, and `previous` is the cached object.
    pub(super) async fn commit(
        &self,
        key: &Key,
        expect: Expect,
        change: Option<(Value, Vec<u8>)>,
        previous: Option<Entry>,
    ) -> Result<Entry, StoreError> {
        let link = &self.link;
        let name = etcd_key(key);
        let condition = match expect {
            Expect::Absent => Compare::version(name.clone(), CompareOp::Equal, 0),
            Expect::Revision(revision) => {
                // No key has a negative revision, and 0 would match one that does not exist.
                let own = revision.checked_sub(link.base.load(Ordering::Relaxed)).filter(|own| *own > 0);
                Compare::mod_revision(name.clone(), CompareOp::Equal, own.map_or(-1, u64::cast_signed))
            }
        };
        let (value, json) = change.unzip();
        let bytes = json.as_ref().map_or(0, Vec::len);
        let operation = match json {
            Some(json) => TxnOp::put(name, json, None),
            None => TxnOp::delete(name, None),
        };
        let transaction = Txn::new().when([condition]).and_then([operation]);
        let response = call(kv(&link.client).txn(transaction), StoreError::Unconfirmed).await?;
        let revision = link.revision(response.header());
        // The outcome is known, so a late cache only delays what the caller reads next.
        let _ = timeout(REFRESH_DEADLINE, link.reach(revision)).await;
        if !response.succeeded() {
            let current = link.shared.lock().objects.get(key).map_or(0, |entry| entry.revision);
            return Err(StoreError::Conflict { current });
        }
        let stamped = value.map(|mut value| {
            stamp(&mut value, revision);
            Arc::new(value)
        });
        Ok(Entry { revision, value: stamped.or(previous.map(|entry| entry.value)).unwrap_or_default(), bytes })
    }
}

impl Link {
    fn revision(&self, header: Option<&ResponseHeader>) -> u64 {
        self.base.load(Ordering::Relaxed) + etcd_revision(header).cast_unsigned()
    }

    /// Waits until the cache has `revision`.
    async fn reach(&self, revision: u64) {
        // The sender lives as long as `self`.
        let _ = self.shared.published.subscribe().wait_for(|published| *published >= revision).await;
    }

    /// Replaces the cache with etcd's current contents.
    async fn load(&self) -> Result<(), StoreError> {
        let mut kv = kv(&self.client);
        let marker = call(kv.get(BASE, None), StoreError::Unavailable).await?;
        let base = marker.kvs().first().and_then(|pair| pair.value_str().ok()?.parse::<u64>().ok());
        let base = base.ok_or_else(|| unavailable("the API objects have not been imported into it"))?;
        let at = etcd_revision(marker.header());
        let mut objects = BTreeMap::new();
        let mut from = OBJECTS.as_bytes().to_vec();
        loop {
            let options = GetOptions::new().with_range(OBJECTS_END).with_revision(at).with_limit(PAGE_OBJECTS);
            let page = call(kv.get(from, Some(options)), StoreError::Unavailable).await?;
            for pair in page.kvs() {
                if let Some(key) = object_key(pair) {
                    objects.insert(key, parse(pair, base)?);
                }
            }
            let Some(last) = page.kvs().last().filter(|_| page.more()) else { break };
            from = [last.key(), &[0]].concat();
        }
        let revision = base + at.cast_unsigned();
        self.base.store(base, Ordering::Relaxed);
        self.shared.lock().replace(objects, revision);
        self.shared.published.send_replace(revision);
        Ok(())
    }

    async fn follow(self: Arc<Self>) -> Infallible {
        loop {
            let Err(interruption) = self.apply_events().await;
            let result = match interruption {
                Interruption::Disconnected(error) => Err(error),
                Interruption::Gap => {
                    tracing::info!("the watch of etcd has missed changes; loading all objects again");
                    self.load().await
                }
            };
            if let Err(error) = result {
                tracing::warn!("the watch of etcd is interrupted: {error}");
                sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn apply_events(&self) -> Result<Infallible, Interruption> {
        let base = self.base.load(Ordering::Relaxed);
        // etcd silently omits a deletion at the revision of its last compaction. A watch that starts one revision early
        // is cancelled in that case.
        let known = (self.shared.lock().published - base).cast_signed();
        let options = WatchOptions::new().with_all_keys().with_start_revision(known);
        let mut watches = self.client.watch_client().max_decoding_message_size(usize::MAX);
        let opened = call(watches.watch("", Some(options)), StoreError::Unavailable).await;
        let mut stream = opened.map_err(Interruption::Disconnected)?;
        loop {
            let response = stream.message().await.map_err(unavailable);
            let response = response.and_then(|found| found.ok_or_else(|| unavailable("it has closed the stream")));
            let response = response.map_err(Interruption::Disconnected)?;
            if response.canceled() || response.compact_revision() > 0 {
                return Err(Interruption::Gap);
            }
            for event in response.events() {
                let pair = event.kv().ok_or(Interruption::Gap)?;
                if pair.mod_revision() == known {
                    continue;
                }
                let revision = base + pair.mod_revision().cast_unsigned();
                let key = object_key(pair);
                let is_object = key.is_some() && event.event_type() == EventType::Put;
                let entry = is_object.then(|| parse(pair, base)).transpose().map_err(|_| Interruption::Gap)?;
                let mut state = self.shared.lock();
                if revision != state.published + 1 {
                    return Err(Interruption::Gap);
                }
                let bytes = entry.as_ref().map_or(0, |entry| entry.bytes);
                match key {
                    Some(key) => drop(state.apply(revision, key, entry.map(|entry| entry.value), bytes, true)),
                    None => state.published = revision,
                }
                self.shared.published.send_replace(revision);
            }
        }
    }
}
