//! The object store: a crash-safe, ordered, watchable map from [`Key`] to JSON object, on disk, in etcd or in memory.
//!
//! There is one global revision counter. Every change takes the next revision and is conditional on the revision that
//! the writer expects. The store writes the revision into `metadata.resourceVersion`, so stored values must be objects
//! with a `metadata` object.
//!
//! *Flow.* [`Store::commit`] checks the expected revision, stages the change and waits. One flusher thread writes all
//! staged changes as one frame, syncs the file, and only then publishes them to readers, watchers and writers (group
//! commit). An in-memory store publishes immediately. A store on [`etcd`] is a cache, so a reader that must see the
//! commits of other servers calls [`Store::refresh`] first.
//!
//! *Invariants.*
//! - An acknowledged commit is on disk. Readers and watchers never see a change that a crash could undo.
//! - Revisions only increase, even across restarts.
//! - A watcher sees each change in its scope once and in order, or receives [`StoreError::Expired`]. A watcher has no
//!   buffer, only a position in one bounded history, so a slow one uses no memory and expires when it falls behind.
//!
//! *Failures.* A failed write is rolled back by truncation and reported to its writers, and the store continues. After
//! a failed sync or rollback the file's state is unknown, and all writes are rejected until the store is reopened. A
//! data file that is corrupt, missing or older than its second copy is salvaged when it is opened: see [`Salvage`].

#[cfg_attr(not(feature = "etcd"), path = "etcd_omitted.rs")]
pub mod etcd;
mod file;
mod key;
pub mod log;
mod salvage;
mod state;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    thread::JoinHandle,
    time::{Duration, Instant},
};

pub use file::{read_snapshot, write_snapshot};
pub use key::{Key, Scope};
pub use salvage::Damage;
use serde_json::Value;
use state::{Staged, StoreState};
use tokio::sync::{oneshot, watch};

/// Maximum number of staged changes. Further ones fail with [`StoreError::Busy`].
const STAGED_MAX: usize = 4096;
/// Maximum object size in bytes of JSON, as in etcd.
pub const OBJECT_BYTES_MAX: usize = 3 << 19;
/// Maximum number of events per call of [`Watcher::next`], so that no watcher holds the lock for long.
const WATCH_BATCH_MAX: usize = 256;
/// Time after which [`Store::check_writes`] reports a commit that has not ended.
const COMMIT_OVERDUE: Duration = Duration::from_secs(5);

/// A salvage, an import into etcd and a restore skip this many revisions, because running clients may have seen revisions
/// that were lost. Their watches expire and their conditional writes fail, so they read every object again.
const REVISION_GAP: u64 = 1_000_000_000;

/// Errors of the store.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The object is not at the revision the writer expected.
    #[error("the object is at revision {current}, not at the expected one")]
    Conflict {
        /// Its latest revision, 0 when it does not exist. It may not be published yet: see [`Store::published`].
        current: u64,
    },
    /// The requested revision is older than the history or was never assigned.
    #[error("revision {asked} is not in the history, which spans {oldest} to {newest}")]
    Expired {
        /// The revision asked for.
        asked: u64,
        /// The oldest revision that can be asked for.
        oldest: u64,
        /// The newest revision.
        newest: u64,
    },
    /// Too many changes wait for the disk.
    #[error("{STAGED_MAX} changes already wait for the disk")]
    Busy,
    /// The change could not be made durable; it was rolled back.
    #[error("writing the data file failed and was rolled back: {0}")]
    Write(String),
    /// The data file is in an unknown state; the store must be reopened.
    #[error("the store refuses writes until it is reopened: {0}")]
    Failed(String),
    /// The data file is damaged.
    #[error("data file is damaged at byte {offset_bytes}: {what}")]
    Corrupt {
        /// Where in the file.
        offset_bytes: u64,
        /// What is wrong there.
        what: String,
    },
    /// The data file has a format version that this release does not know.
    #[error("data file {0} has an unknown format version; start the release of Addax that wrote it")]
    OtherFormat(String),
    /// The data file is damaged, and the salvaged objects cannot be written.
    #[error(
        "data file {path} {damage}, and its replacement cannot be written: {cause}; no data was discarded; \
         free some space on its file system or correct that error, then start again"
    )]
    Salvage {
        /// The data file.
        path: String,
        /// What is wrong with it.
        damage: Damage,
        /// The system's error.
        cause: Arc<std::io::Error>,
    },
    /// The data file cannot be opened.
    #[error("cannot open data file {path}: {source}")]
    Open {
        /// The data file.
        path: String,
        /// The system's error.
        source: Arc<std::io::Error>,
    },
    /// Another process has the data file open.
    #[error("data file {0} is in use by another process")]
    InUse(String),
    /// The value is not an object with a `metadata` object.
    #[error("the value to store is not an object with metadata")]
    NotAnObject,
    /// The object is too large.
    #[error("the object has {bytes} bytes of JSON; allowed are {OBJECT_BYTES_MAX}")]
    TooLarge {
        /// Its size.
        bytes: usize,
    },
    /// etcd cannot be read. Nothing was changed.
    #[error("etcd is unavailable: {0}")]
    Unavailable(String),
    /// etcd has not confirmed a change, which may or may not take effect.
    #[error("etcd has not confirmed the change, which may still take effect: {0}")]
    Unconfirmed(String),
    /// A commit has neither succeeded nor failed.
    #[error("a write has been waiting for the disk for {} s", .0.as_secs())]
    Overdue(Duration),
    /// The store was closed.
    #[error("the store is closed")]
    Closed,
}

/// What the writer expects to find.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expect {
    /// No object at the key.
    Absent,
    /// The object at exactly this revision.
    Revision(u64),
}

/// An object in the store. Cloning is cheap.
#[derive(Debug, Clone)]
pub struct Entry {
    /// The revision of its last change.
    pub revision: u64,
    /// The object, with `metadata.resourceVersion` set to the revision.
    pub value: Arc<Value>,
    /// Length of its JSON text.
    bytes: usize,
}

/// One published change.
#[derive(Debug, Clone)]
pub struct Event {
    /// The revision of the change.
    pub revision: u64,
    /// The object's key.
    pub key: Key,
    /// The object after the change, `None` when it was deleted.
    pub value: Option<Arc<Value>>,
    /// The object before the change, `None` when it was created.
    pub previous: Option<Entry>,
    bytes: usize,
}

/// A list of objects as of one revision.
#[derive(Debug, Clone)]
pub struct Listing {
    /// The revision of the list.
    pub revision: u64,
    /// The objects, in key order.
    pub entries: Vec<(Key, Entry)>,
}

impl Listing {
    /// The listing of a store that replaces one whose last known revision is `after`, and whose later changes may be lost.
    pub fn restored(objects: BTreeMap<Key, Value>, after: u64) -> Self {
        let first = after + REVISION_GAP;
        let revision = first + objects.len() as u64;
        let entry = |((key, value), revision)| (key, Entry { revision, value: Arc::new(value), bytes: 0 });
        Self { revision, entries: objects.into_iter().zip(first..).map(entry).collect() }
    }
}

/// The report of a salvage, which replaces a damaged data file with the objects that could be recovered.
#[derive(Debug, Clone)]
pub struct Salvage {
    /// The data file.
    pub path: PathBuf,
    /// What was wrong with it.
    pub damage: Damage,
    /// Number of recovered objects.
    pub objects: usize,
    /// Whether the second copy was intact and up to date. Otherwise objects may be missing or out of date.
    pub is_from_intact_copy: bool,
    /// The new names of the old data file and the old second copy.
    pub kept: Vec<PathBuf>,
}

impl std::fmt::Display for Salvage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let source = match self.is_from_intact_copy {
            true => "from the intact second copy",
            false => "from the readable parts of both copies, so objects may be missing or out of date",
        };
        let kept: Vec<_> = self.kept.iter().map(|path| path.display().to_string()).collect();
        let path = self.path.display();
        let kept = kept.join(" and ");
        write!(
            f,
            "The API server's data file {path} {}. {} objects were recovered {source}. ",
            self.damage, self.objects
        )?;
        write!(f, "The previous contents are kept in {kept}.")
    }
}

/// Changes the recovered objects before they become durable, so that a crash cannot separate its changes from the salvage.
pub type SalvageHook = fn(&mut BTreeMap<Key, Value>, &Salvage);

/// Limits and thresholds, with defaults fit for a single machine.
#[derive(Debug, Clone)]
pub struct StoreOptions {
    /// Maximum number of events kept for watchers and paginated lists.
    pub history_events_max: usize,
    /// Maximum bytes of objects kept in the history.
    pub history_bytes_max: usize,
    /// Bytes that the history may always keep. Beyond them, it is no larger than the objects themselves, because a watcher
    /// that is further behind catches up faster with a new list.
    pub history_bytes_min: usize,
    /// The file is compacted when its log part is larger than this and than four times the live objects.
    pub compact_bytes_min: u64,
    /// Called during a salvage.
    pub on_salvage: SalvageHook,
}

impl Default for StoreOptions {
    /// An object in memory is several times the size of its JSON, so these limits bound the history to tens of MiB.
    fn default() -> Self {
        Self {
            history_events_max: 4096,
            history_bytes_max: 16 << 20,
            // This holds a change of the largest object, which counts twice.
            history_bytes_min: 4 << 20,
            compact_bytes_min: 8 << 20,
            on_salvage: |_, _| {},
        }
    }
}

/// What the flusher and the callers share.
#[derive(Debug)]
struct Shared {
    state: Mutex<StoreState>,
    work: Condvar,
    /// The newest published revision. Watchers of all resources wait on it.
    published: watch::Sender<u64>,
    attempt: Mutex<Option<Attempt>>,
}

/// The attempts to commit a change on top of one revision. A later revision proves that writes work, even if another server
/// has committed it.
#[derive(Debug)]
struct Attempt {
    revision: u64,
    began: Instant,
    error: Option<StoreError>,
}

impl Shared {
    /// The state, even after a panic elsewhere: every change to it is made in one step, after all checks.
    fn lock(&self) -> MutexGuard<'_, StoreState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The store. Dropping it flushes what is staged and ends the flusher.
#[derive(Debug)]
pub struct Store {
    shared: Arc<Shared>,
    flusher: Mutex<Option<JoinHandle<()>>>,
    salvage: Option<Salvage>,
    etcd: Option<etcd::Backend>,
}

impl Store {
    /// A store that lives in memory only.
    pub fn in_memory(options: StoreOptions) -> Self {
        Self { shared: shared(StoreState::new(options, false)), flusher: Mutex::new(None), salvage: None, etcd: None }
    }

    /// A store on an etcd cluster into which objects were [imported](etcd::import).
    ///
    /// # Errors
    /// [`StoreError::Unavailable`] if etcd has no quorum, or the import is incomplete.
    pub async fn on_etcd(client: etcd::Client, options: StoreOptions) -> Result<Self, StoreError> {
        let mut store = Self::in_memory(options);
        store.etcd = Some(etcd::Backend::connect(client, store.shared.clone()).await?);
        Ok(store)
    }

    /// Waits until reads return every change that any server committed before this call.
    ///
    /// # Errors
    /// [`StoreError::Unavailable`] if etcd has no quorum.
    pub async fn refresh(&self) -> Result<(), StoreError> {
        match &self.etcd {
            Some(etcd) => etcd.refresh().await,
            None => Ok(()),
        }
    }

    /// Opens the data file, creating it when neither it nor its second copy exists. A torn tail is cut, and damage is salvaged.
    ///
    /// # Errors
    /// [`StoreError::Salvage`], [`StoreError::OtherFormat`], [`StoreError::Corrupt`], [`StoreError::InUse`] or [`StoreError::Open`].
    pub fn open(path: &Path, options: StoreOptions) -> Result<Self, StoreError> {
        let hook = options.on_salvage;
        let mut state = StoreState::new(options, true);
        let (file, salvage) = file::DataFile::open(path, &mut state, hook)?;
        let shared = shared(state);
        let flusher = std::thread::Builder::new()
            .name("apiserver-store".to_owned())
            .spawn({
                let shared = shared.clone();
                move || file.flush_loop(&shared)
            })
            .map_err(|source| open_error(path, source))?;
        Ok(Self { shared, flusher: Mutex::new(Some(flusher)), salvage, etcd: None })
    }

    /// The salvage that took place when the store was opened, if any.
    pub fn salvage(&self) -> Option<&Salvage> {
        self.salvage.as_ref()
    }

    /// The published object at the key.
    pub fn get(&self, key: &Key) -> Option<Entry> {
        self.shared.lock().objects.get(key).cloned()
    }

    /// The newest published revision.
    pub fn revision(&self) -> u64 {
        self.shared.lock().published
    }

    /// Lists the published objects of a scope, optionally after a key and as of a past revision.
    ///
    /// # Errors
    /// [`StoreError::Expired`] if `at` is not in the history.
    pub fn list(&self, scope: &Scope, after: Option<&Key>, at: Option<u64>) -> Result<Listing, StoreError> {
        self.shared.lock().list(scope, after, at)
    }

    /// Writes (`Some`) or deletes (`None`) one object and waits until the change is durable.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] when the expectation does not hold; [`StoreError::Busy`], [`StoreError::Write`],
    /// [`StoreError::Failed`] or [`StoreError::Closed`] when the change cannot be made durable;
    /// [`StoreError::Unconfirmed`] when its outcome is unknown.
    pub async fn commit(&self, key: Key, expect: Expect, value: Option<Value>) -> Result<Entry, StoreError> {
        let encoded = match &value {
            Some(value) => Some(encode(value)?),
            None => None,
        };
        if let Some(etcd) = &self.etcd {
            return self.track(self.revision(), etcd.commit(&key, expect, value.zip(encoded), self.get(&key))).await;
        }
        let revision = self.revision();
        let durable = {
            let mut state = self.shared.lock();
            let (staged, durable) = Staged::new(key, value, encoded);
            state.stage(staged, expect)?;
            if state.has_file {
                self.shared.work.notify_one();
            } else {
                let staged = state.take_staged();
                state.publish(staged);
                self.shared.published.send_replace(state.published);
            }
            durable
        };
        self.track(revision, async { durable.await.unwrap_or(Err(StoreError::Closed)) }).await
    }

    fn attempt(&self) -> MutexGuard<'_, Option<Attempt>> {
        self.shared.attempt.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Awaits a commit that began at the published `revision`, and records its outcome for [`Self::check_writes`].
    async fn track(
        &self,
        revision: u64,
        commit: impl Future<Output = Result<Entry, StoreError>>,
    ) -> Result<Entry, StoreError> {
        let began = Instant::now();
        self.attempt().take_if(|attempt| attempt.revision < revision);
        self.attempt().get_or_insert(Attempt { revision, began, error: None });
        let result = commit.await;
        let error = result.as_ref().err().filter(|error| !matches!(error, StoreError::Conflict { .. })).cloned();
        let mut attempt = self.attempt();
        if attempt.as_ref().is_none_or(|attempt| attempt.revision <= revision) {
            *attempt = error.is_some().then_some(Attempt { revision, began, error });
        }
        result
    }

    /// Checks that the store accepts writes, without making one. The renewals of the nodes' leases keep the result current.
    ///
    /// # Errors
    /// The error of a commit that has failed since the last change, or [`StoreError::Overdue`].
    pub fn check_writes(&self, now: Instant) -> Result<(), StoreError> {
        if let Some(why) = &self.shared.lock().failed {
            return Err(StoreError::Failed(why.clone()));
        }
        let revision = self.revision();
        let attempt = self.attempt();
        let Some(attempt) = attempt.as_ref().filter(|attempt| attempt.revision == revision) else { return Ok(()) };
        let waited = now.saturating_duration_since(attempt.began);
        match &attempt.error {
            Some(error) => Err(error.clone()),
            None if waited >= COMMIT_OVERDUE => Err(StoreError::Overdue(waited)),
            None => Ok(()),
        }
    }

    /// Waits while `revision` is staged, so that a writer that conflicted with it can read the new state.
    pub async fn published(&self, revision: u64) {
        let mut published = self.shared.published.subscribe();
        while self.shared.lock().is_staged(revision) {
            if published.changed().await.is_err() {
                return;
            }
        }
    }

    /// Watches a scope for changes after a revision.
    ///
    /// # Errors
    /// [`StoreError::Expired`] when the revision is not in the history.
    pub fn watch(&self, scope: Scope, since: u64) -> Result<Watcher, StoreError> {
        let mut state = self.shared.lock();
        state.check_history(since)?;
        let wake = match &scope.resource {
            Some(resource) => state.subscribe(resource),
            None => self.shared.published.subscribe(),
        };
        Ok(Watcher { shared: self.shared.clone(), wake, scope, position: since })
    }

    /// Discards the current history, like an etcd compaction. For tests and operators.
    pub fn compact_history(&self) {
        let mut state = self.shared.lock();
        let published = state.published;
        state.forget_until(published);
    }

    /// Flushes what is staged and ends the flusher; later commits are refused.
    pub fn close(&self) {
        self.shared.lock().close();
        self.shared.work.notify_all();
        self.shared.published.send_modify(|_| ());
        let flusher = self.flusher.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(flusher) = flusher {
            // A panic of the flusher was reported when it happened; there is nothing to add here.
            let _ = flusher.join();
        }
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.close();
    }
}

fn shared(state: StoreState) -> Arc<Shared> {
    let (published, _) = watch::channel(state.published);
    Arc::new(Shared { state: Mutex::new(state), work: Condvar::new(), published, attempt: Mutex::default() })
}

fn open_error(path: &Path, source: std::io::Error) -> StoreError {
    StoreError::Open { path: PathBuf::from(path).display().to_string(), source: Arc::new(source) }
}

/// The JSON text to store: without the resource version, which is the record's revision.
fn encode(value: &Value) -> Result<Vec<u8>, StoreError> {
    if !value.get("metadata").is_some_and(Value::is_object) {
        return Err(StoreError::NotAnObject);
    }
    let encoded = serde_json::to_vec(value).map_err(|_| StoreError::NotAnObject)?;
    if encoded.len() > OBJECT_BYTES_MAX {
        return Err(StoreError::TooLarge { bytes: encoded.len() });
    }
    Ok(encoded)
}

type Durable = oneshot::Receiver<Result<Entry, StoreError>>;

/// A position in the history of a scope.
#[derive(Debug)]
pub struct Watcher {
    shared: Arc<Shared>,
    wake: watch::Receiver<u64>,
    scope: Scope,
    position: u64,
}

impl Watcher {
    /// The revision up to which everything was returned. Changes of other resources advance it only at the next
    /// [`Watcher::take_ready`].
    pub fn position(&self) -> u64 {
        self.position
    }

    /// The next changes, oldest first, never empty. Cancel safe.
    ///
    /// # Errors
    /// [`StoreError::Expired`] when the history has left this watcher behind; [`StoreError::Closed`] at the end.
    pub async fn next(&mut self) -> Result<Vec<Arc<Event>>, StoreError> {
        loop {
            self.wake.borrow_and_update();
            let batch = self.take_ready()?;
            if !batch.is_empty() {
                return Ok(batch);
            }
            if self.shared.lock().closed {
                return Err(StoreError::Closed);
            }
            self.wake.changed().await.map_err(|_| StoreError::Closed)?;
        }
    }

    /// Returns the available changes without waiting; empty if there are none.
    ///
    /// # Errors
    /// [`StoreError::Expired`] as for [`Watcher::next`].
    pub fn take_ready(&mut self) -> Result<Vec<Arc<Event>>, StoreError> {
        let state = self.shared.lock();
        state.check_position(&self.scope, self.position)?;
        let (batch, position) = state.events_after(&self.scope, self.position, WATCH_BATCH_MAX);
        self.position = position;
        Ok(batch)
    }
}
