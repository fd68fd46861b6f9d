//! Volume locks, compatible with Longhorn's protocol.
//!
//! Backups and restores share a volume; a deletion excludes them and, unlike in Longhorn, other deletions. A background
//! task owns the lock file and takes these steps:
//!
//! 1. It writes the file as not acquired and waits for the settle time.
//! 2. It waits until no live conflicting lock ranks first. Acquired locks rank first, then older ones, then by name.
//! 3. It writes the file as acquired and lists the locks again. If a conflicting lock is also acquired, it returns to
//!    step 1. Of two contenders, at least one therefore sees the other.
//! 4. It refreshes the file until the [`Lock`] is released or dropped, and then deletes the file.
//!
//! Ages are measured by the server's clock, from the modification time of the task's own file. A listing without that
//! file proves nothing, and an unreadable lock counts as an acquired deletion. A lock that was not refreshed in time
//! is lost permanently, and [`Lock::guard`] stops the work that depends on it.
//!
//! A file that the credentials cannot delete is marked as released. In a store with object lock, a deletion only hides
//! versions, which readers still find. A shared lock there waits no longer than the expiry time, so that forged lock
//! files cannot stop backups.
//!
//! A [`LoadLock`] takes none of these steps, because hosts wait for its reader.

use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::format::to_json;
use crate::layout::{VolumeDir, file_name};
use crate::store::Fetched;
use crate::{Error, Result, Store, TargetError};

/// The shortest interval between two checks of a contended lock.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The longest delay that the removal of a lock file adds to an operation. A file that remains expires.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of consecutive listings that may omit the task's own file before the task gives up.
const BLIND_LISTINGS: u32 = 10;
/// The start of the file name of a lock that an instant restore holds.
const LASTING_PREFIX: &str = "lock-load-";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Shared = 1,
    Deletion = 2,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct LockFile {
    name: String,
    r#type: i64,
    acquired: bool,
    /// Longhorn ignores this field, and takes the file for a shared lock that was not acquired.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    released: bool,
}

/// A lock file as a listing shows it.
struct Contender {
    key: String,
    modified: Timestamp,
    shared: bool,
    acquired: bool,
}

impl Contender {
    fn blocks(&self, own: &Self) -> bool {
        !(self.shared && own.shared)
            && (self.acquired || !own.acquired && (self.modified, &self.key) < (own.modified, &own.key))
    }
}

#[derive(Clone)]
enum LockState {
    Starting,
    /// The file is written, and no conflicting lock is visible.
    Settling,
    Queued,
    HeldUntil(Instant),
    Failed(TargetError),
    TimedOut(String),
    Lost,
}

/// The shared lock of a volume that loads a backup, which can last for hours. A deletion that meets it fails instead of
/// waiting, because backups would queue behind that deletion.
///
/// The file remains until it is released or expires, so it outlives a restart or a move of its reader.
pub struct LoadLock {
    store: Store,
    key: String,
}

impl Store {
    /// Names a lock on the backups of `volume`, without accessing the target. `holder` identifies the loading volume among
    /// all clusters, so that its successive readers share one file.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the name of the volume is invalid.
    pub fn load_lock(&self, volume: &str, holder: &str) -> Result<LoadLock> {
        let holder: String = holder.chars().filter(char::is_ascii_alphanumeric).take(128).collect();
        let key = format!("{}/{LASTING_PREFIX}{holder}.lck", self.volume_dir(volume)?.locks());
        Ok(LoadLock { store: self.clone(), key })
    }
}

impl LoadLock {
    /// Writes the file, if the credentials allow that, and refreshes it until `stop` completes. `stop` interrupts no
    /// write, which could otherwise create the file after its release. `report` receives the first error of consecutive
    /// failed writes, and `None` after a successful one.
    pub async fn hold(&self, stop: impl Future<Output = ()>, mut report: impl FnMut(Option<Error>)) {
        let mut stop = std::pin::pin!(stop);
        let options = &self.store.options;
        // A deletion hides nothing from a store that is read as of a time.
        if self.store.as_of.is_some() {
            return stop.await;
        }
        let mut is_reported = false;
        loop {
            let result = timeout(options.request_timeout, self.write()).await;
            // After a request that hung, the file is close to its expiry.
            let pause = if result.is_ok() { options.lock_refresh } else { POLL_INTERVAL };
            let late = |_| Err(TargetError::Unavailable(format!("the write of {} timed out", self.key)).into());
            match result.unwrap_or_else(late) {
                Ok(()) => {
                    is_reported = false;
                    report(None);
                }
                Err(_) if is_reported => {}
                Err(error) => {
                    is_reported = true;
                    tracing::warn!(key = self.key, %error, "cannot lock a loading backup, so another cluster can delete it");
                    report(Some(error));
                }
            }
            if timeout(pause, stop.as_mut()).await.is_ok() {
                return;
            }
        }
    }

    /// Removes the file, as far as the target allows.
    pub async fn release(&self) {
        if !matches!(timeout(RELEASE_TIMEOUT, self.store.delete(&self.key)).await, Ok(Ok(()))) {
            tracing::debug!(key = self.key, "the lock file was not removed");
        }
    }

    async fn write(&self) -> Result<()> {
        let name = file_name(&self.key).trim_end_matches(".lck").to_owned();
        let file = to_json(&LockFile { name, r#type: Kind::Shared as i64, acquired: true, released: false })?;
        self.store.put(&self.key, file).await
    }
}

/// A requested or acquired lock.
pub(crate) struct Lock {
    pub key: String,
    volume: String,
    state: watch::Receiver<LockState>,
    stop: DropGuard,
    task: JoinHandle<()>,
}

impl Lock {
    /// Starts to acquire a lock in the background.
    pub fn request(store: &Store, dir: &VolumeDir, kind: Kind) -> Self {
        let key = format!("{}/lock-{:016x}.lck", dir.locks(), fastrand::u64(..));
        let (sender, state) = watch::channel(LockState::Starting);
        let stop = CancellationToken::new();
        let owner = Owner {
            store: store.clone(),
            directory: dir.locks(),
            key: key.clone(),
            kind,
            state: sender,
            is_writing: watch::Sender::new(false),
        };
        let task = tokio::spawn(owner.run(stop.clone()));
        Self { key, volume: dir.name.clone(), state, stop: stop.drop_guard(), task }
    }

    /// Waits until the lock is acquired or no conflicting lock is visible.
    pub async fn uncontended(&self) -> Result<()> {
        self.wait(|state| !matches!(state, LockState::Starting | LockState::Queued)).await
    }

    pub async fn acquired(&self) -> Result<()> {
        self.wait(|state| !matches!(state, LockState::Starting | LockState::Queued | LockState::Settling)).await
    }

    pub fn is_held(&self) -> bool {
        self.held_until().is_some()
    }

    fn held_until(&self) -> Option<Instant> {
        match *self.state.borrow() {
            LockState::HeldUntil(until) if Instant::now() < until => Some(until),
            _ => None,
        }
    }

    /// Runs `work` only while the lock is held. Once the lock may have expired, `work` is never polled again.
    pub async fn guard<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let mut work = std::pin::pin!(work);
        while let Some(until) = self.held_until() {
            let step = std::future::poll_fn(|context| {
                // The timer alone is not enough: after a pause of the process, other events can arrive before it.
                if self.is_held() { work.as_mut().poll(context).map(Some) } else { None.into() }
            });
            if let Ok(Some(result)) = tokio::time::timeout_at(until, step).await {
                return result;
            }
        }
        Err(Error::LockLost { volume: self.volume.clone() })
    }

    /// Removes the lock file, as far as the target allows.
    pub async fn release(self) {
        drop(self.stop);
        let _ = self.task.await;
    }

    async fn wait(&self, ready: fn(&LockState) -> bool) -> Result<()> {
        let state = self.state.clone().wait_for(ready).await.map_or(LockState::Lost, |state| state.clone());
        match state {
            LockState::Failed(error) => Err(error.into()),
            LockState::TimedOut(reason) => Err(Error::Locked { volume: self.volume.clone(), reason }),
            LockState::Lost => Err(Error::LockLost { volume: self.volume.clone() }),
            _ => Ok(()),
        }
    }
}

struct Owner {
    store: Store,
    directory: String,
    key: String,
    kind: Kind,
    state: watch::Sender<LockState>,
    is_writing: watch::Sender<bool>,
}

/// The interval in which the server dated a write of the lock file.
#[derive(Clone, Copy)]
struct Written {
    started: Instant,
    finished: Instant,
}

enum Survey {
    Free,
    BlockedBy(String),
    /// The listing does not show the task's own file.
    Blind,
}

impl Owner {
    async fn run(self, stop: CancellationToken) {
        let stopped = async {
            stop.cancelled().await;
            // An abandoned write could create the file after its removal, or leave a temporary file behind.
            let _ = timeout(RELEASE_TIMEOUT, self.is_writing.subscribe().wait_for(|is_writing| !is_writing)).await;
        };
        let end = tokio::select! {
            biased;
            () = stopped => Ok(LockState::Lost),
            end = self.acquire_and_hold() => end,
        };
        self.state.send_replace(end.unwrap_or_else(|error| match error {
            Error::Target(error) => LockState::Failed(error),
            error => LockState::TimedOut(error.to_string()),
        }));
        if !matches!(timeout(RELEASE_TIMEOUT, self.remove()).await, Ok(Ok(()))) {
            tracing::debug!(key = self.key, "the lock file was not removed");
        }
    }

    async fn remove(&self) -> Result<()> {
        match self.store.delete(&self.key).await {
            // A shared lock that remains delays only deletions, which these credentials cannot make.
            Err(Error::Target(TargetError::Denied(_))) if self.kind == Kind::Deletion => {
                let file = LockFile { name: self.name(), r#type: Kind::Shared as i64, acquired: false, released: true };
                self.store.put(&self.key, to_json(&file)?).await
            }
            result => result,
        }
    }

    fn name(&self) -> String {
        file_name(&self.key).trim_end_matches(".lck").to_owned()
    }

    /// Returns the state in which the lock ends.
    async fn acquire_and_hold(&self) -> Result<LockState> {
        let acquired = if self.kind == Kind::Shared && self.store.object_lock.is_some() {
            match timeout(self.store.options.lock_expiry, self.acquire()).await {
                Ok(Ok(Err(_)) | Err(Error::Target(TargetError::TooManyEntries(_)))) | Err(_) => {
                    tracing::warn!(key = self.key, "continuing although the lock was not granted");
                    Ok(self.write(true).await?)
                }
                Ok(result) => result?,
            }
        } else {
            self.acquire().await?
        };
        Ok(match acquired {
            Ok(written) => self.hold(written).await,
            Err(reason) => LockState::TimedOut(reason),
        })
    }

    /// Takes steps 1 to 3. The inner error says what prevented the lock.
    async fn acquire(&self) -> Result<Result<Written, String>> {
        let mut written = self.write(false).await?;
        let options = &self.store.options;
        let give_up = Instant::now() + options.lock_wait;
        let mut blind = 0;
        loop {
            let settled = written.finished + options.lock_settle;
            let is_settled = Instant::now() >= settled;
            let mut survey = self.survey(written, false).await?;
            if matches!(survey, Survey::Free) {
                if !is_settled {
                    self.state.send_replace(LockState::Settling);
                    sleep_until(settled).await;
                    continue;
                }
                written = self.write(true).await?;
                survey = self.survey(written, true).await?;
                if matches!(survey, Survey::Free) {
                    return Ok(Ok(written));
                }
                written = self.write(false).await?;
            }
            if let Survey::BlockedBy(key) = &survey
                && self.kind == Kind::Deletion
                && file_name(key).starts_with(LASTING_PREFIX)
            {
                return Ok(Err(format!("a volume is still loading one of its backups, and holds {key}")));
            }
            self.state.send_replace(LockState::Queued);
            blind = if matches!(survey, Survey::Blind) { blind + 1 } else { 0 };
            if blind >= BLIND_LISTINGS || Instant::now() >= give_up {
                return Ok(Err(match survey {
                    Survey::BlockedBy(key) => format!("another operation still holds {key}"),
                    _ => format!("listings of the backup target omit the new lock file {}", self.key),
                }));
            }
            sleep(options.lock_settle.max(POLL_INTERVAL).mul_f64(0.5 + fastrand::f64())).await;
            // A rewrite loses the place in the queue, so it happens only to keep the file alive or to recreate it.
            if blind > 0 || written.started.elapsed() >= options.lock_expiry / 2 {
                written = self.write(false).await?;
            }
        }
    }

    async fn hold(&self, written: Written) -> LockState {
        let options = &self.store.options;
        // The margin covers requests in flight and the clock skew of Longhorn's clients.
        let validity = options.lock_expiry.mul_f64(0.8);
        let mut until = written.started + validity;
        while Instant::now() < until {
            self.state.send_replace(LockState::HeldUntil(until));
            sleep(options.lock_refresh).await;
            if Instant::now() >= until {
                break;
            }
            match tokio::time::timeout_at(until, self.write(true)).await {
                Ok(Ok(written)) if written.finished < until => until = written.started + validity,
                Ok(Err(error)) => tracing::warn!(key = self.key, %error, "cannot refresh the lock"),
                _ => break,
            }
        }
        LockState::Lost
    }

    async fn write(&self, acquired: bool) -> Result<Written> {
        let started = Instant::now();
        let file = to_json(&LockFile { name: self.name(), r#type: self.kind as i64, acquired, released: false })?;
        self.is_writing.send_replace(true);
        let result = self.store.put(&self.key, file).await;
        self.is_writing.send_replace(false);
        result?;
        Ok(Written { started, finished: Instant::now() })
    }

    async fn survey(&self, written: Written, acquired: bool) -> Result<Survey> {
        let elapsed = written.finished.elapsed().as_secs_f64();
        let objects = self.store.list(&self.directory).await?.objects;
        let Some(own) = objects.iter().find(|object| object.key == self.key) else { return Ok(Survey::Blind) };
        let own =
            Contender { key: own.key.clone(), modified: own.modified, shared: self.kind == Kind::Shared, acquired };
        let expiry = self.store.options.lock_expiry.as_secs_f64();
        for object in objects {
            let age = own.modified.duration_since(object.modified).as_secs_f64() + elapsed;
            if object.key == self.key || !object.key.ends_with(".lck") || age > expiry {
                continue;
            }
            let parse = |file: &[u8]| serde_json::from_slice::<LockFile>(file).map_err(|error| error.to_string());
            let (shared, acquired) = match self.store.fetch_parsed(&object.key, 4096, parse).await? {
                Fetched::Intact(file) if file.released => continue,
                Fetched::Intact(file) => (file.r#type == Kind::Shared as i64, file.acquired),
                Fetched::Damaged(_) => (false, true),
                Fetched::Missing => continue,
            };
            let other = Contender { key: object.key, modified: object.modified, shared, acquired };
            if other.blocks(&own) {
                return Ok(Survey::BlockedBy(other.key));
            }
        }
        Ok(Survey::Free)
    }
}
