//! Backup targets: the servers and directories that hold a backup store.
//!
//! A [`Target`] stores whole objects under keys such as `backupstore/volumes/aa/bb/data/volume.cfg`. Keys are relative
//! to the path of the target's URL, use `/` as the separator, and neither start nor end with it.
//!
//! A target never reports a failure as absence: [`TargetError::NotFound`] and an empty listing mean that the server
//! answered. Every call can be cancelled by dropping its future. Calls make one attempt; the store adds deadlines and
//! retries.

mod bucket;
mod directory;
mod http;
mod location;
mod nfs;
mod s3;
mod versions;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use jiff::Timestamp;

use self::location::Location;
pub use self::location::{BackupUrl, join_backup_url, split_backup_url};
pub(crate) use self::versions::View;
use self::versions::no_versions;
pub use self::versions::{LockMode, ObjectLock, Scope, Version, Versions};

/// The keys and values of a target's credential Secret, such as `AWS_ACCESS_KEY_ID`.
pub type Credentials = BTreeMap<String, String>;

/// An object in a target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    /// The full key.
    pub key: String,
    /// The length in bytes.
    pub size: u64,
    /// The modification time by the server's clock.
    pub modified: Timestamp,
}

/// The direct children of a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listing {
    /// The objects.
    pub objects: Vec<Object>,
    /// The full keys of the subdirectories.
    pub directories: Vec<String>,
}

/// Why a request to a target failed. The text names the request, the key and the cause.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TargetError {
    /// The server reported that the object does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The credentials were rejected, or the target is read-only.
    #[error("{0}")]
    Denied(String),
    /// The target has no free space, or a quota is exhausted.
    #[error("{0}")]
    Full(String),
    /// The URL, the credentials or the request are malformed, the object exceeds the caller's limit, or the key leads to
    /// a link or a special file.
    #[error("{0}")]
    Invalid(String),
    /// A listing has more entries than the client holds in memory.
    #[error("{0}")]
    TooManyEntries(String),
    /// The client and the server do not accept each other, for example because of an expired token, a role without
    /// credentials, a wrong region or an untrusted certificate. It is retried like `Unavailable`, but does not suggest
    /// that the store is lost.
    #[error("{0}")]
    Rejected(String),
    /// Any other failure. A retry may succeed, and a failed write or deletion may have taken effect.
    #[error("{0}")]
    Unavailable(String),
}

/// Object storage for a backup store.
#[async_trait]
pub trait Target: Send + Sync + 'static {
    /// Reads a whole object. An object of more than `limit` bytes is [`TargetError::Invalid`].
    async fn get(&self, key: &str, limit: u64) -> Result<Bytes, TargetError>;

    /// Returns the size and modification time of an object.
    async fn head(&self, key: &str) -> Result<Object, TargetError>;

    /// Creates or replaces an object atomically. The object is durable when the call returns.
    async fn put(&self, key: &str, data: Bytes) -> Result<(), TargetError>;

    /// Like [`put`](Self::put), but succeeds without a change if the object exists and the target has conditional
    /// writes. A wrapper must forward it.
    async fn create(&self, key: &str, data: Bytes) -> Result<(), TargetError> {
        self.put(key, data).await
    }

    /// Deletes an object. Deleting a missing object succeeds.
    async fn delete(&self, key: &str) -> Result<(), TargetError>;

    /// Lists the direct children of a directory. A missing directory is empty.
    async fn list(&self, directory: &str) -> Result<Listing, TargetError>;

    /// Lists all objects below a directory, in no particular order. A missing directory is empty.
    async fn list_all(&self, directory: &str) -> Result<Vec<Object>, TargetError>;

    /// Checks that the target keeps versions and can lock them. This method and the following ones fail with
    /// [`TargetError::Invalid`] on a target without versions. A wrapper must forward all of them.
    async fn check_object_lock(&self) -> Result<(), TargetError> {
        Err(no_versions())
    }

    /// Lists the versions and delete markers of an object, or of the objects in a directory, that were written
    /// until a time. Later ones do not count toward the limit of a listing.
    async fn versions(&self, _key: &str, _scope: Scope, _until: Timestamp) -> Result<Versions, TargetError> {
        Err(no_versions())
    }

    /// Like [`get`](Self::get), but reads one version.
    async fn get_version(&self, _key: &str, _version: &str, _limit: u64) -> Result<Bytes, TargetError> {
        Err(no_versions())
    }

    /// Like [`put`](Self::put), but the new version is locked from the start.
    async fn put_locked(&self, _key: &str, _data: Bytes, _lock: ObjectLock) -> Result<(), TargetError> {
        Err(no_versions())
    }

    /// Returns the lock of a version, which may have expired.
    async fn version_lock(&self, _key: &str, _version: &str) -> Result<Option<ObjectLock>, TargetError> {
        Err(no_versions())
    }

    /// Locks a version. The server refuses to shorten a lock, and may refuse to change its mode.
    async fn lock_version(&self, _key: &str, _version: &str, _lock: ObjectLock) -> Result<(), TargetError> {
        Err(no_versions())
    }
}

/// Checks the syntax of a target URL without contacting the target.
///
/// # Errors
/// [`TargetError::Invalid`], with the accepted forms.
pub fn check_url(url: &str) -> Result<(), TargetError> {
    location::parse(url).map(drop)
}

/// Creates the client for a target URL. The client connects on first use.
///
/// # Errors
/// [`TargetError::Invalid`] if the URL is malformed, or if a credential is missing or malformed.
pub fn open(url: &str, credentials: &Credentials) -> Result<Arc<dyn Target>, TargetError> {
    let invalid = |why| TargetError::Invalid(format!("invalid credentials for backup target {url}: {why}"));
    Ok(match location::parse(url)? {
        Location::S3(bucket) => Arc::new(bucket::s3(bucket, credentials).map_err(invalid)?),
        Location::Azure(container) => Arc::new(bucket::azure(container, credentials).map_err(invalid)?),
        Location::Nfs(export) => Arc::new(nfs::Nfs::new(export)),
        Location::Directory(root) => Arc::new(directory::Directory::new(root)),
    })
}

/// Returns a credential unless it is empty. Values in Secrets often end with an accidental newline, which is removed.
fn credential<'a>(credentials: &'a Credentials, key: &str) -> Option<&'a str> {
    credentials.get(key).map(|value| value.trim()).filter(|value| !value.is_empty())
}

/// How often a write creates its directories. A concurrent deletion can remove them while they are still empty.
const CREATE_ATTEMPTS: usize = 16;

/// Returns the name under which a file is written before it is renamed to `name`. It is unique within the process.
fn temporary_name(name: &str) -> String {
    static LAST: AtomicU64 = AtomicU64::new(0);
    let now = Timestamp::now().as_nanosecond() as u64;
    LAST.fetch_max(now, Ordering::Relaxed);
    format!("{name}.tmp.{}", LAST.fetch_add(1, Ordering::Relaxed))
}

fn too_large(key: &str, limit: u64) -> TargetError {
    TargetError::Invalid(format!("cannot read {key}: the object is larger than the limit of {limit} bytes"))
}

/// The maximum number of entries in the listing of one directory.
const LIST_MAX: usize = 100_000;
/// The maximum number of entries in a recursive listing, which must hold all blocks of the largest volume.
const LIST_ALL_MAX: usize = 1 << 24;

/// Fails if a listing of `directory` has grown beyond its limit.
pub(crate) fn check_count(directory: &str, count: usize, is_recursive: bool) -> Result<(), TargetError> {
    let limit = if is_recursive { LIST_ALL_MAX } else { LIST_MAX };
    if count <= limit {
        return Ok(());
    }
    Err(TargetError::TooManyEntries(format!(
        "cannot list {directory}: it has more than {limit} entries; remove those that do not belong there"
    )))
}
