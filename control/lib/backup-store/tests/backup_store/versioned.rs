//! An in-memory bucket with versions and object lock, on Tokio's clock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use addax_backup_store::target::{Listing, Object, ObjectLock, Scope, Target, TargetError, Version, Versions};
use async_trait::async_trait;
use bytes::Bytes;
use jiff::Timestamp;
use tokio::time::Instant;

thread_local! {
    static START: std::cell::Cell<Option<Instant>> = const { std::cell::Cell::new(None) };
}

/// The time of the bucket and its clients, in whole seconds since the thread last created a bucket.
pub fn now() -> Timestamp {
    let elapsed = START.get().expect("a bucket exists").elapsed().as_secs();
    Timestamp::from_second(1_800_000_000 + elapsed as i64).expect("a valid time")
}

struct Stored {
    version: Version,
    data: Bytes,
    lock: Option<ObjectLock>,
}

impl Stored {
    fn is_locked(&self) -> bool {
        self.lock.is_some_and(|lock| lock.until > now())
    }
}

#[derive(Default)]
pub struct Bucket {
    /// The versions of each key, from the newest to the oldest.
    objects: Mutex<BTreeMap<String, Vec<Stored>>>,
    last_id: AtomicUsize,
    /// Whether deletions are denied.
    pub is_append_only: AtomicBool,
    /// The number of requests that named a block file.
    pub block_requests: AtomicUsize,
}

fn absent(key: &str) -> TargetError {
    TargetError::NotFound(format!("{key} does not exist"))
}

impl Bucket {
    pub fn new() -> Arc<Self> {
        START.set(Some(Instant::now()));
        Arc::default()
    }

    fn access(&self, key: &str) -> MutexGuard<'_, BTreeMap<String, Vec<Stored>>> {
        self.block_requests.fetch_add(usize::from(key.ends_with(".blk")), Ordering::Relaxed);
        self.objects.lock().expect("not poisoned")
    }

    /// Adds a version, or a delete marker if there is no data. As on MinIO, its time determines its position.
    pub fn add(&self, key: &str, data: Option<&[u8]>, lock: Option<ObjectLock>, modified: Timestamp) {
        let id = self.last_id.fetch_add(1, Ordering::Relaxed).to_string();
        let object = Object { key: key.to_owned(), size: data.map_or(0, <[u8]>::len) as u64, modified };
        let version = Version { object, id, is_marker: data.is_none() };
        let data = Bytes::copy_from_slice(data.unwrap_or_default());
        let mut objects = self.access(key);
        let versions = objects.entry(key.to_owned()).or_default();
        let position = versions.partition_point(|other| other.version.object.modified > modified);
        versions.insert(position, Stored { version, data, lock });
    }

    /// Returns the keys that end with `suffix` and have any version.
    pub fn keys(&self, suffix: &str) -> Vec<String> {
        self.access("").keys().filter(|key| key.ends_with(suffix)).cloned().collect()
    }

    /// Removes every unlocked version and every delete marker, as an attacker can.
    pub fn purge(&self) {
        self.access("").retain(|_, versions| {
            versions.retain(Stored::is_locked);
            !versions.is_empty()
        });
    }

    /// Removes the unlocked versions that are not current, and the markers that hide nothing, as a lifecycle rule does.
    pub fn expire(&self) {
        self.access("").retain(|_, versions| {
            let older = versions.split_off(1);
            versions.extend(older.into_iter().filter(Stored::is_locked));
            versions.iter().any(|stored| !stored.version.is_marker)
        });
    }

    /// Applies `use_it` to a version, or to the current one.
    fn with<T>(&self, key: &str, id: Option<&str>, use_it: impl FnOnce(&mut Stored) -> T) -> Result<T, TargetError> {
        let mut objects = self.access(key);
        let found = objects.get_mut(key).into_iter().flatten().find(|found| id.is_none_or(|id| found.version.id == id));
        found.filter(|found| !found.version.is_marker).map(use_it).ok_or_else(|| absent(key))
    }

    fn read(&self, key: &str, id: Option<&str>, limit: u64) -> Result<Bytes, TargetError> {
        match self.with(key, id, |found| found.data.clone())? {
            data if data.len() as u64 > limit => Err(TargetError::Invalid(format!("{key} exceeds {limit} bytes"))),
            data => Ok(data),
        }
    }
}

/// Returns the subdirectory of `directory` that contains `key`, unless `key` is a direct child.
fn subdirectory(directory: &str, key: &str) -> Option<String> {
    key[directory.len() + 1..].split_once('/').map(|(child, _)| format!("{directory}/{child}"))
}

#[async_trait]
impl Target for Bucket {
    async fn get(&self, key: &str, limit: u64) -> Result<Bytes, TargetError> {
        self.read(key, None, limit)
    }

    async fn head(&self, key: &str) -> Result<Object, TargetError> {
        self.with(key, None, |found| found.version.object.clone())
    }

    async fn put(&self, key: &str, data: Bytes) -> Result<(), TargetError> {
        self.add(key, Some(&data), None, now());
        Ok(())
    }

    async fn delete(&self, key: &str) -> Result<(), TargetError> {
        if self.is_append_only.load(Ordering::Relaxed) {
            return Err(TargetError::Denied(format!("cannot delete {key}")));
        }
        self.add(key, None, None, now());
        Ok(())
    }

    async fn list(&self, directory: &str) -> Result<Listing, TargetError> {
        let mut objects = self.list_all(directory).await?;
        let directories: BTreeSet<_> = objects.iter().filter_map(|found| subdirectory(directory, &found.key)).collect();
        objects.retain(|found| subdirectory(directory, &found.key).is_none());
        Ok(Listing { objects, directories: directories.into_iter().collect() })
    }

    async fn list_all(&self, directory: &str) -> Result<Vec<Object>, TargetError> {
        let prefix = format!("{directory}/");
        let objects = self.access(directory);
        let current = objects.values().map(|versions| &versions[0].version);
        let visible = current.filter(|version| !version.is_marker && version.object.key.starts_with(&prefix));
        Ok(visible.map(|version| version.object.clone()).collect())
    }

    async fn check_object_lock(&self) -> Result<(), TargetError> {
        Ok(())
    }

    async fn versions(&self, key: &str, scope: Scope, until: Timestamp) -> Result<Versions, TargetError> {
        let prefix = format!("{key}/");
        let mut found = Versions::default();
        for (other, versions) in self.access(key).iter() {
            if !(if scope == Scope::Object { other == key } else { other.starts_with(&prefix) }) {
                continue;
            }
            if let Some(directory) = (scope == Scope::Children).then(|| subdirectory(key, other)).flatten() {
                found.directories.push(directory);
            } else {
                let versions = versions.iter().map(|stored| stored.version.clone());
                found.versions.extend(versions.filter(|version| version.object.modified <= until));
            }
        }
        found.directories.dedup();
        Ok(found)
    }

    async fn get_version(&self, key: &str, version: &str, limit: u64) -> Result<Bytes, TargetError> {
        self.read(key, Some(version), limit)
    }

    async fn put_locked(&self, key: &str, data: Bytes, lock: ObjectLock) -> Result<(), TargetError> {
        self.add(key, Some(&data), Some(lock), now());
        Ok(())
    }

    async fn version_lock(&self, key: &str, version: &str) -> Result<Option<ObjectLock>, TargetError> {
        self.with(key, Some(version), |found| found.lock)
    }

    async fn lock_version(&self, key: &str, version: &str, lock: ObjectLock) -> Result<(), TargetError> {
        self.with(key, Some(version), |found| {
            if found.is_locked() && found.lock.is_some_and(|old| old.mode != lock.mode || old.until > lock.until) {
                return Err(TargetError::Denied(format!("cannot weaken or change the lock of {key}")));
            }
            found.lock = Some(lock);
            Ok(())
        })?
    }
}
