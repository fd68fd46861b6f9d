//! Backup targets: the servers and directories that hold a backup store.
//!
//! A [`Target`] stores whole objects under keys such as `backupstore/volumes/aa/bb/data/volume.cfg`. Keys are relative
//! to the path of the target's URL, use `/` as the separator, and neither start nor end with it.
//!
//! A target never reports a failure as absence: [`TargetError::NotFound`] and an empty listing mean that the server
//! answered. Every call can be cancelled by dropping its future. Calls make one attempt; the store adds deadlines and
//! retries.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use jiff::Timestamp;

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
    /// The URL, the credentials or the request are malformed, or the object exceeds the caller's limit.
    #[error("{0}")]
    Invalid(String),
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

    /// Deletes an object. Deleting a missing object succeeds.
    async fn delete(&self, key: &str) -> Result<(), TargetError>;

    /// Lists the direct children of a directory. A missing directory is empty.
    async fn list(&self, directory: &str) -> Result<Listing, TargetError>;

    /// Lists all objects below a directory, in no particular order. A missing directory is empty.
    async fn list_all(&self, directory: &str) -> Result<Vec<Object>, TargetError>;
}

/// Checks the syntax of a target URL without contacting the target.
pub fn check_url(url: &str) -> Result<(), TargetError> {
    Err(TargetError::Invalid(url.to_owned()))
}

/// Creates the client for a target URL. The client connects on first use.
pub fn open(url: &str, _credentials: &Credentials) -> Result<Arc<dyn Target>, TargetError> {
    Err(TargetError::Invalid(url.to_owned()))
}
