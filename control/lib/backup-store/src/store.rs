//! The [`Store`] handle, and the requests that all operations are built from.
//!
//! Every request has a deadline, and is retried while the target is unavailable. A file that cannot be decoded counts
//! as damaged only if the target confirms its length; otherwise the download was truncated and is retried.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jiff::Timestamp;
use tokio::sync::Semaphore;

use crate::block::{self, Checksum};
use crate::candidates::{Claim, Format};
use crate::encryption::{self, Keys};
use crate::format::{BackupCfg, Entry, VolumeCfg, to_json};
use crate::layout::{BACKING_IMAGE_VOLUME, BAD_BLOCKS_FILE, VolumeDir};
use crate::lock::{Kind, Lock};
use crate::target::{self, Credentials, Listing, Object, ObjectLock, Scope, Target, TargetError, Version};
use crate::transfer::compute;
use crate::{EncryptionKey, Error, KeyError, Result};

/// The limit in bytes on a backup's configuration file, which is enough for 10 million blocks.
const BACKUP_CFG_LIMIT: u64 = 1 << 30;
/// The limit in bytes on `volume.cfg`, whose unknown fields take many times their size in memory.
const VOLUME_CFG_LIMIT: u64 = 2 << 20;
/// The limit in bytes on other metadata files.
pub(crate) const METADATA_LIMIT: u64 = 64 << 20;
/// The limit in bytes on a record of bad blocks, and on the number of its blocks that are downloaded for each block map,
/// in a store that is read as of a time. They bound the delay that a forged record causes.
const SUSPECTS_LIMIT: u64 = 4 << 20;
const SUSPECTS_CHECKED_MAX: usize = 4;
/// A recursive listing consists of many requests, so its deadline is this multiple of the request deadline.
const LISTING_DEADLINE_FACTOR: u32 = 30;
/// The age at which the lock on a record of bad blocks is abandoned. It is short, because failing reads wait for that lock.
const RECORD_LOCK_EXPIRY: Duration = Duration::from_secs(20);

/// The timeouts and limits of a [`Store`].
#[derive(Clone, Debug)]
pub struct Options {
    /// The deadline of one attempt of a request. The default is 60 seconds.
    pub request_timeout: Duration,
    /// The number of attempts of a request. The default is 5.
    pub attempts: u32,
    /// The delay before the first retry, which doubles with each retry. The default is 250 milliseconds.
    pub retry_delay: Duration,
    /// The time for a new lock file to become visible to other clients. The default is Longhorn's 2 seconds.
    pub lock_settle: Duration,
    /// The interval at which a lock file is rewritten. The default is 30 seconds.
    pub lock_refresh: Duration,
    /// The age at which a lock file is abandoned. The default is Longhorn's 150 seconds; all clients must agree on it.
    pub lock_expiry: Duration,
    /// The longest wait for a lock. The default is 30 minutes.
    pub lock_wait: Duration,
    /// The number of requests or blocks that one operation has in flight. The default is 8.
    pub concurrency: usize,
    /// The memory in bytes for the block buffers of one operation, which can reduce the concurrency. The default is
    /// 96 MiB.
    pub memory: u64,
    /// The approximate number of block files whose existence an incremental backup checks. A larger volume is
    /// sampled, and is checked completely only if the sample lacks a file. The default is 16,384.
    pub audit_blocks: u64,
    /// Whether every write and deletion is refused, including those of lock files. The default is false.
    pub read_only: bool,
    /// Whether the records of bad blocks and their locks are exempt from `read_only`. The default is false.
    pub records_bad_blocks: bool,
    /// The clock for the times that are recorded in the store. The default is the system clock.
    pub clock: fn() -> Timestamp,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            request_timeout: Duration::from_secs(60),
            attempts: 5,
            retry_delay: Duration::from_millis(250),
            lock_settle: Duration::from_secs(2),
            lock_refresh: Duration::from_secs(30),
            lock_expiry: Duration::from_secs(150),
            lock_wait: Duration::from_secs(30 * 60),
            concurrency: 8,
            memory: 96 << 20,
            audit_blocks: 16_384,
            read_only: false,
            records_bad_blocks: false,
            clock: Timestamp::now,
        }
    }
}

/// A backup store on a target. Clones share the target's connections.
#[derive(Clone)]
pub struct Store {
    pub(crate) target: Arc<dyn Target>,
    pub(crate) options: Arc<Options>,
    /// The keys, if the store is encrypted.
    pub(crate) keys: Option<Arc<Keys>>,
    /// The lock that everything written, and everything that a new backup needs, receives.
    pub(crate) object_lock: Option<ObjectLock>,
    /// The time as of which `target` shows the bucket.
    pub(crate) as_of: Option<Timestamp>,
    /// Admits one report of bad blocks at a time, so that they do not poll for the lock on the record.
    pub(crate) reporters: Arc<Semaphore>,
}

impl Store {
    /// Opens the store at a target URL with the default options, without contacting the target.
    ///
    /// # Errors
    /// The URL or the credentials are malformed.
    pub fn open(url: &str, credentials: &Credentials) -> Result<Self> {
        Ok(Self::new(target::open(url, credentials)?, Options::default()))
    }

    /// Creates a store on a target.
    pub fn new(target: Arc<dyn Target>, options: Options) -> Self {
        let reporters = Arc::new(Semaphore::new(1));
        Self { target, options: Arc::new(options), keys: None, object_lock: None, as_of: None, reporters }
    }

    /// Returns a store on the same target with other options.
    pub fn with_options(&self, options: Options) -> Self {
        Self { options: Arc::new(options), ..self.clone() }
    }

    /// Returns the target.
    pub fn target(&self) -> &Arc<dyn Target> {
        &self.target
    }

    pub(crate) fn now(&self) -> Timestamp {
        (self.options.clock)()
    }

    /// Returns how many blocks may be in flight. Each needs a buffer for its data and one for its file.
    pub(crate) fn width(&self, block_size: u64) -> usize {
        self.options.concurrency.min((self.options.memory / (2 * block_size)) as usize).max(1)
    }

    /// Repeats `attempt` while it fails with [`TargetError::Unavailable`] or [`TargetError::Rejected`].
    pub(crate) async fn retry<T, F: Future<Output = Result<T>>>(&self, mut attempt: impl FnMut() -> F) -> Result<T> {
        let mut delay = self.options.retry_delay;
        for _ in 1..self.options.attempts {
            match attempt().await {
                Err(Error::Target(TargetError::Unavailable(error) | TargetError::Rejected(error))) => {
                    tracing::debug!(%error, "retrying a request")
                }
                result => return result,
            }
            tokio::time::sleep(delay).await;
            delay = (delay * 2).min(self.options.request_timeout);
        }
        attempt().await
    }

    pub(crate) async fn head(&self, key: &str) -> Result<Option<Object>> {
        self.retry(|| deadline(self.options.request_timeout, key, self.target.head(key)))
            .await
            .map(Some)
            .or_else(absent)
    }

    pub(crate) fn check_writable(&self, key: &str) -> Result<()> {
        let is_exempt = self.options.records_bad_blocks && key.ends_with(BAD_BLOCKS_FILE);
        match self.options.read_only && !is_exempt {
            true => Err(TargetError::Denied(format!("cannot change {key}: the store was opened read-only")).into()),
            false => Ok(()),
        }
    }

    /// Writes an object, which is sealed first if the store is encrypted.
    pub(crate) async fn put(&self, key: &str, data: Bytes) -> Result<()> {
        self.put_encoded(key, self.seal(key, data).await?).await
    }

    /// Returns the bytes that the target stores for an object.
    pub(crate) async fn seal(&self, key: &str, data: Bytes) -> Result<Bytes> {
        let Some(cipher) = self.cipher(key).await? else { return Ok(data) };
        let key = key.to_owned();
        compute(move || cipher.seal(&key, data.into()).map(Bytes::from)).await?
    }

    /// Writes an unsealed object, and leaves an existing one in place if the target has conditional writes.
    pub(crate) async fn create(&self, key: &str, data: Bytes) -> Result<()> {
        self.check_writable(key)?;
        self.retry(|| deadline(self.options.request_timeout, key, self.target.create(key, data.clone()))).await
    }

    /// Writes an object that has already passed through [`seal`](Self::seal).
    pub(crate) async fn put_encoded(&self, key: &str, data: Bytes) -> Result<()> {
        self.check_writable(key)?;
        // No restore needs these files. A long load also writes them after its lock's date, which S3 would reject.
        let is_temporary = key.ends_with(".lck") || key.ends_with(BAD_BLOCKS_FILE);
        let put = || match self.object_lock.filter(|_| !is_temporary) {
            Some(lock) => self.target.put_locked(key, data.clone(), lock),
            None => self.target.put(key, data.clone()),
        };
        self.retry(|| deadline(self.options.request_timeout, key, put())).await
    }

    pub(crate) async fn delete(&self, key: &str) -> Result<()> {
        self.check_writable(key)?;
        self.retry(|| deadline(self.options.request_timeout, key, self.target.delete(key))).await
    }

    pub(crate) async fn list(&self, directory: &str) -> Result<Listing> {
        self.retry(|| deadline(self.options.request_timeout, directory, self.target.list(directory))).await
    }

    pub(crate) async fn list_all(&self, directory: &str) -> Result<Vec<Object>> {
        let timeout = self.options.request_timeout.saturating_mul(LISTING_DEADLINE_FACTOR);
        self.retry(|| deadline(timeout, directory, self.target.list_all(directory))).await
    }

    /// Lists all versions and delete markers, whatever time the store is read as of.
    pub(crate) async fn versions(&self, key: &str, scope: Scope) -> Result<Vec<Version>> {
        let timeout = self.options.request_timeout.saturating_mul(LISTING_DEADLINE_FACTOR);
        Ok(self.retry(|| deadline(timeout, key, self.target.versions(key, scope, Timestamp::MAX))).await?.versions)
    }

    /// Downloads a file, opens it if the store is encrypted, and decodes it.
    pub(crate) async fn fetch<T, F: Future<Output = Result<Result<T, String>>>>(
        &self,
        key: &str,
        limit: u64,
        decode: impl Fn(Bytes) -> F,
    ) -> Result<Fetched<T>> {
        let cipher = self.cipher(key).await;
        // A store has no key file until its first backup.
        if matches!(cipher, Err(Error::Key(KeyError::MissingKeyFile))) && self.head(key).await?.is_none() {
            return Ok(Fetched::Missing);
        }
        self.fetch_with(cipher?, key, limit, decode).await
    }

    /// Downloads a file, opens it with `cipher` if there is one, and decodes it.
    pub(crate) async fn fetch_with<T, F: Future<Output = Result<Result<T, String>>>>(
        &self,
        cipher: Option<EncryptionKey>,
        key: &str,
        limit: u64,
        decode: impl Fn(Bytes) -> F,
    ) -> Result<Fetched<T>> {
        let limit = limit + if cipher.is_some() { encryption::OVERHEAD as u64 } else { 0 };
        let timeout = self.options.request_timeout;
        let attempt = || async {
            let file = match deadline(timeout, key, self.target.get(key, limit)).await {
                Err(error @ Error::Target(TargetError::Invalid(_))) => {
                    return match deadline(timeout, key, self.target.head(key)).await?.size {
                        size if size > limit => Ok(Fetched::Damaged(format!("it has {size} bytes, more than {limit}"))),
                        _ => Err(error),
                    };
                }
                result => result?,
            };
            let length = file.len() as u64;
            let opened = match cipher.clone() {
                Some(cipher) => {
                    let key = key.to_owned();
                    compute(move || cipher.open(&key, file.into()).map(Bytes::from)).await?
                }
                None => Ok(file),
            };
            let decoded = match opened {
                Ok(content) => decode(content).await?,
                Err(defect) => Err(defect.to_string()),
            };
            match decoded {
                Ok(value) => Ok(Fetched::Intact(value)),
                Err(defect) => match deadline(timeout, key, self.target.head(key)).await?.size {
                    size if size == length => Ok(Fetched::Damaged(defect)),
                    size => Err(TargetError::Unavailable(format!("read {key}: got {length} of {size} bytes")).into()),
                },
            }
        };
        match self.retry(attempt).await {
            Err(Error::Target(TargetError::NotFound(_))) => Ok(Fetched::Missing),
            result => result,
        }
    }

    /// Downloads a file and parses it on a blocking thread.
    pub(crate) async fn fetch_parsed<T: Send + 'static>(
        &self,
        key: &str,
        limit: u64,
        parse: fn(&[u8]) -> Result<T, String>,
    ) -> Result<Fetched<T>> {
        let fetch = |store: Self| async move { store.fetch(key, limit, |file| compute(move || parse(&file))).await };
        self.with_any_data_key(fetch).await
    }

    pub(crate) async fn volume_cfg(&self, dir: &VolumeDir) -> Result<Option<VolumeCfg>> {
        let key = dir.cfg();
        let fetched = match self.as_of {
            Some(_) => Box::pin(self.fetch_newest(&key, VOLUME_CFG_LIMIT, VolumeCfg::parse)).await?,
            None => self.fetch_parsed(&key, VOLUME_CFG_LIMIT, VolumeCfg::parse).await?,
        };
        fetched.or_error(|reason| Error::BadVolumeCfg { key, reason })
    }

    pub(crate) async fn backup_cfg(&self, dir: &VolumeDir, name: &str) -> Result<Option<BackupCfg>> {
        Ok(self.named_backup_cfg(dir, name, None).await?.0)
    }

    /// Reads a block map with [`fetch_named`](Self::fetch_named).
    pub(crate) async fn named_backup_cfg<'a>(
        &self,
        dir: &VolumeDir,
        name: &'a str,
        id: Option<&str>,
    ) -> Result<(Option<BackupCfg>, &'a str)> {
        fn claim(cfg: &BackupCfg, name: &str) -> Option<Claim> {
            // The ID covers the checksum of the backing image, but not the name under which the image is read.
            let details = cfg.addax.as_ref().map(|extras| {
                format!("{} {}", extras.sector_size, extras.backing_image.as_ref().map_or("", |image| &image.name))
            });
            cfg.is_complete().then(|| Claim { id: cfg.id(name), details: details.unwrap_or_default() })
        }
        let format = Format { limit: BACKUP_CFG_LIMIT, parse: BackupCfg::parse, claim };
        let (fetched, name) = self.fetch_named(format, |name| dir.backup(name), name, id).await?;
        Ok((fetched.or_error(|reason| Error::BadBackupCfg { key: dir.backup(name), reason })?, name))
    }

    /// Downloads and verifies the block at `offset`, and returns it with the length of its file. A store with object
    /// lock, or one that is read as of a time, takes any intact version: the name of a block determines its content.
    pub(crate) async fn block(
        &self,
        dir: &VolumeDir,
        offset: u64,
        checksum: Checksum,
        block_size: u64,
        pool: &crate::transfer::Pool,
    ) -> Result<(Vec<u8>, u64)> {
        match self.visible_block(dir, offset, checksum, block_size, pool).await {
            Err(error) if self.as_of.is_some() || (error.bad_offset().is_some() && self.object_lock.is_some()) => {
                let versions = self.versions(&dir.block(checksum), Scope::Object).await?;
                let search = self.intact_version(dir, Entry { offset, checksum }, block_size, &versions, pool);
                Box::pin(search).await?.map(|(_, block)| block).ok_or(error)
            }
            result => result,
        }
    }

    /// Like [`block`](Self::block), but reads only the version that the target shows.
    pub(crate) async fn visible_block(
        &self,
        dir: &VolumeDir,
        offset: u64,
        checksum: Checksum,
        block_size: u64,
        pool: &crate::transfer::Pool,
    ) -> Result<(Vec<u8>, u64)> {
        let key = dir.block(checksum);
        let fetch = |store: Self| async move {
            let hasher = store.hasher(dir).await?;
            let decode = |file: Bytes| {
                let mut data = pool.take(block_size as usize);
                let hasher = hasher.clone();
                compute(move || block::decode(&file, &hasher, checksum, &mut data).map(|()| (data, file.len() as u64)))
            };
            store.fetch(&dir.block(checksum), block::file_limit(block_size), decode).await
        };
        match self.with_any_data_key(fetch).await? {
            Fetched::Intact(block) => Ok(block),
            Fetched::Missing => Err(Error::MissingBlock { offset, key }),
            Fetched::Damaged(reason) => Err(Error::CorruptBlock { offset, key, reason }),
        }
    }

    /// Reads the record of the blocks that are known to be missing or corrupt.
    pub(crate) async fn bad_blocks(&self, dir: &VolumeDir) -> Result<Fetched<BTreeSet<Checksum>>> {
        // The record does not describe a view, which can take a block from a later repair.
        if self.as_of.is_some() {
            return Ok(Fetched::Missing);
        }
        self.fetch_parsed(&dir.bad_blocks(), METADATA_LIMIT, parse_checksums).await
    }

    /// Returns the blocks in the present record, even if the store is read as of a time. An attacker may have written
    /// the record since that time, so no error of it fails such a store.
    pub(crate) async fn suspect_blocks(&self, dir: &VolumeDir) -> Result<BTreeSet<Checksum>> {
        if self.as_of.is_none() {
            return Ok(self.bad_blocks(dir).await?.or_default());
        }
        let key = dir.bad_blocks();
        let versions = self.versions(&key, Scope::Object).await.unwrap_or_default();
        let Some(newest) = versions.first().filter(|version| !version.is_marker) else { return Ok(BTreeSet::new()) };
        let view = self.showing(newest);
        let record = Box::pin(view.fetch_parsed(&key, SUSPECTS_LIMIT, parse_checksums)).await;
        Ok(record.map(Fetched::or_default).unwrap_or_default())
    }

    /// Counts the entries whose blocks are recorded as bad. A block is cut off at the offset `end`. A store that is read
    /// as of a time counts only what it confirms, because another version of a block may be intact.
    pub(crate) async fn count_bad_blocks(
        &self,
        dir: &VolumeDir,
        blocks: &[Entry],
        block_size: u64,
        end: u64,
    ) -> Result<u64> {
        let record = self.suspect_blocks(dir).await?;
        let mut suspects: Vec<Entry> =
            blocks.iter().filter(|entry| record.contains(&entry.checksum)).copied().collect();
        if self.as_of.is_none() {
            return Ok(suspects.len() as u64);
        }
        suspects.truncate(SUSPECTS_CHECKED_MAX);
        let pool = crate::transfer::Pool::default();
        let mut count = 0;
        for Entry { offset, checksum } in suspects {
            let found = Box::pin(self.block(dir, offset, checksum, block_size.min(end - offset), &pool)).await;
            count += u64::from(found.is_err_and(|error| error.bad_offset().is_some()));
        }
        Ok(count)
    }

    /// Adds blocks to the record if the target allows it (verified copies, rule 31). `map` is the key of a block map
    /// that lists them. If that is gone too, the backup was deleted or the directory is not mounted, and no block is
    /// bad. Returns false if another attempt could succeed where this one failed.
    pub(crate) async fn record_bad_blocks(&self, dir: &VolumeDir, map: &str, blocks: Vec<Checksum>) -> bool {
        let _permit = self.reporters.acquire().await;
        let result = match self.head(map).await {
            // A view can show a block map under another name.
            Ok(None) if self.as_of.is_none() => return false,
            Ok(_) => Box::pin(self.update_bad_blocks(dir, |record| record.extend(&blocks))).await,
            Err(error) => Err(error),
        };
        let Err(error) = result else { return true };
        warn_of_unrecorded(dir, &error);
        matches!(error, Error::Target(TargetError::Denied(_)))
    }

    /// Changes the record of bad blocks under a lock of its own, because jobs that share the volume's lock all write it.
    pub(crate) async fn update_bad_blocks(
        &self,
        dir: &VolumeDir,
        change: impl Fn(&mut BTreeSet<Checksum>),
    ) -> Result<()> {
        let Some(new) = changed(self.bad_blocks(dir).await?, &change) else { return Ok(()) };
        // A store that is read as of a time would never list its lock file.
        if self.as_of.is_some() {
            return self.write_bad_blocks(dir, new).await;
        }
        self.check_writable(&dir.bad_blocks())?;
        let locker = self.with_options(Options {
            read_only: false,
            // Only Longhorn's clients depend on the settle time, and they never take this lock.
            lock_settle: Duration::ZERO,
            lock_refresh: RECORD_LOCK_EXPIRY / 4,
            lock_expiry: RECORD_LOCK_EXPIRY,
            ..Options::clone(&self.options)
        });
        let lock = Lock::request(&locker, &dir.bad_blocks_lock(), Kind::Deletion);
        // A full target or a forged lock file must not prevent the change.
        if !matches!(tokio::time::timeout(2 * RECORD_LOCK_EXPIRY, lock.acquired()).await, Ok(Ok(()))) {
            tracing::debug!(key = lock.key, "changing the record of bad blocks without its lock");
        }
        let current = self.bad_blocks(dir).await;
        let result = match current.map(|record| changed(record, &change)) {
            Ok(Some(new)) => self.write_bad_blocks(dir, new).await,
            Ok(None) => Ok(()),
            Err(error) => Err(error),
        };
        lock.release().await;
        result
    }

    /// Replaces the record of bad blocks. An empty record is removed.
    async fn write_bad_blocks(&self, dir: &VolumeDir, new: BTreeSet<Checksum>) -> Result<()> {
        if new.is_empty() {
            match self.delete(&dir.bad_blocks()).await {
                Err(Error::Target(TargetError::Denied(_))) => self.put(&dir.bad_blocks(), to_json(&new)?).await,
                result => result,
            }
        } else {
            self.put(&dir.bad_blocks(), to_json(&new)?).await
        }
    }
}

/// Applies a change to a record of bad blocks. Returns `None` if nothing must be written. A damaged record is replaced.
fn changed(
    record: Fetched<BTreeSet<Checksum>>,
    change: &impl Fn(&mut BTreeSet<Checksum>),
) -> Option<BTreeSet<Checksum>> {
    let is_damaged = matches!(record, Fetched::Damaged(_));
    let old = record.or_default();
    let mut new = old.clone();
    change(&mut new);
    (is_damaged || new != old).then_some(new)
}

fn parse_checksums(file: &[u8]) -> Result<BTreeSet<Checksum>, String> {
    serde_json::from_slice(file).map_err(|error| error.to_string())
}

/// Tells the operator how to record the bad blocks that this reader cannot. Commands print the warning too.
pub(crate) fn warn_of_unrecorded(dir: &VolumeDir, error: &Error) {
    let option = if dir.name == BACKING_IMAGE_VOLUME { String::new() } else { format!(" --volume {}", dir.name) };
    tracing::warn!(
        %error,
        "cannot record a bad block in the store, so the next backup may reuse it; run `addax backup verify{option}` in \
         the cluster that creates the backups"
    );
}

/// The state of a file that the target has answered for.
pub(crate) enum Fetched<T> {
    Intact(T),
    Missing,
    Damaged(String),
}

impl<T> Fetched<T> {
    pub fn or_error(self, error: impl FnOnce(String) -> Error) -> Result<Option<T>> {
        match self {
            Self::Intact(value) => Ok(Some(value)),
            Self::Missing => Ok(None),
            Self::Damaged(reason) => Err(error(reason)),
        }
    }

    pub fn or_default(self) -> T
    where
        T: Default,
    {
        if let Self::Intact(value) = self { value } else { T::default() }
    }
}

fn absent<T>(error: Error) -> Result<Option<T>> {
    if matches!(error, Error::Target(TargetError::NotFound(_))) { Ok(None) } else { Err(error) }
}

pub(crate) async fn deadline<T>(
    timeout: Duration,
    key: &str,
    request: impl Future<Output = Result<T, TargetError>>,
) -> Result<T> {
    let late = |_| TargetError::Unavailable(format!("the backup target did not answer within {timeout:?} for {key}"));
    Ok(tokio::time::timeout(timeout, request).await.map_err(late)??)
}
