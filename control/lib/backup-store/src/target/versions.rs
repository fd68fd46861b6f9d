//! Versions of objects, their locks, and views of a target that show earlier versions.
//!
//! A bucket with object lock never replaces data. A write adds a version, and a deletion adds a delete marker, which
//! hides the versions before it. Anyone who has the permission can remove a marker or an unlocked version.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use jiff::Timestamp;

use super::{Listing, Object, Target, TargetError};

/// Who can remove a lock before it expires. The stronger mode is the greater one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LockMode {
    /// Users with the permission `s3:BypassGovernanceRetention`.
    Governance,
    /// No user.
    Compliance,
}

/// The protection of a version against deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ObjectLock {
    /// The mode.
    pub mode: LockMode,
    /// The time at which the lock expires, in whole seconds.
    pub until: Timestamp,
}

impl ObjectLock {
    /// Returns whether this lock is at least as strong and as long as `other`.
    pub fn covers(self, other: Self) -> bool {
        self.mode >= other.mode && self.until >= other.until
    }
}

/// The objects whose versions are listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The object with the key.
    Object,
    /// The direct children of the directory.
    Children,
    /// All objects below the directory.
    Descendants,
}

/// A version of an object, or a delete marker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    /// The key, the length and the time at which the version was written.
    pub object: Object,
    /// The server's identifier of the version.
    pub id: String,
    /// Whether this is a delete marker.
    pub is_marker: bool,
}

/// A listing of versions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Versions {
    /// The versions. Those of one object are adjacent, and are ordered from the newest to the oldest.
    pub versions: Vec<Version>,
    /// With [`Scope::Children`], the full keys of the subdirectories that contain any version.
    pub directories: Vec<String>,
}

pub(super) fn no_versions() -> TargetError {
    TargetError::Invalid(
        "the backup target has no object versions; object lock and reading as of a time need an s3:// bucket that was \
         created with object lock"
            .to_owned(),
    )
}

/// A target in which earlier versions appear to be the current ones.
pub(crate) enum View {
    /// Each object in its newest remaining version up to a time. Delete markers hide nothing, because they can be
    /// backdated. Nothing can be changed.
    AsOf(Arc<dyn Target>, Timestamp),
    /// One object in the given version, and all others as they are. Nothing can be changed.
    Of(Arc<dyn Target>, Version),
}

impl View {
    fn inner(&self) -> &dyn Target {
        let (Self::AsOf(target, _) | Self::Of(target, _)) = self;
        target.as_ref()
    }

    /// Returns the version that the view shows, or `None` if the view does not affect the object.
    async fn resolve(&self, key: &str) -> Result<Option<Version>, TargetError> {
        match self {
            Self::Of(_, version) => Ok((version.object.key == key).then(|| version.clone())),
            Self::AsOf(target, time) => {
                let versions = target.versions(key, Scope::Object, *time).await?.versions;
                let absent = || TargetError::NotFound(format!("cannot read {key}: it did not exist at {time}"));
                versions.into_iter().find(|version| !version.is_marker).map(Some).ok_or_else(absent)
            }
        }
    }
}

/// Returns the newest listed version of each object, ignoring delete markers.
fn visible(mut versions: Vec<Version>) -> Vec<Object> {
    versions.retain(|version| !version.is_marker);
    versions.dedup_by(|older, newer| older.object.key == newer.object.key);
    versions.into_iter().map(|version| version.object).collect()
}

fn unchangeable(key: &str) -> TargetError {
    TargetError::Denied(format!("cannot change {key}: the backup target is read as of an earlier time"))
}

#[async_trait]
impl Target for View {
    async fn get(&self, key: &str, limit: u64) -> Result<Bytes, TargetError> {
        match self.resolve(key).await? {
            Some(version) => self.inner().get_version(key, &version.id, limit).await,
            None => self.inner().get(key, limit).await,
        }
    }

    async fn head(&self, key: &str) -> Result<Object, TargetError> {
        match self.resolve(key).await? {
            Some(version) => Ok(version.object),
            None => self.inner().head(key).await,
        }
    }

    async fn put(&self, key: &str, _: Bytes) -> Result<(), TargetError> {
        Err(unchangeable(key))
    }

    async fn delete(&self, key: &str) -> Result<(), TargetError> {
        Err(unchangeable(key))
    }

    async fn list(&self, directory: &str) -> Result<Listing, TargetError> {
        let Self::AsOf(target, time) = self else { return self.inner().list(directory).await };
        let Versions { versions, directories } = target.versions(directory, Scope::Children, *time).await?;
        Ok(Listing { objects: visible(versions), directories })
    }

    async fn list_all(&self, directory: &str) -> Result<Vec<Object>, TargetError> {
        let Self::AsOf(target, time) = self else { return self.inner().list_all(directory).await };
        Ok(visible(target.versions(directory, Scope::Descendants, *time).await?.versions))
    }

    async fn check_object_lock(&self) -> Result<(), TargetError> {
        self.inner().check_object_lock().await
    }

    async fn versions(&self, key: &str, scope: Scope, until: Timestamp) -> Result<Versions, TargetError> {
        self.inner().versions(key, scope, until).await
    }

    async fn get_version(&self, key: &str, version: &str, limit: u64) -> Result<Bytes, TargetError> {
        self.inner().get_version(key, version, limit).await
    }

    async fn put_locked(&self, key: &str, _: Bytes, _: ObjectLock) -> Result<(), TargetError> {
        Err(unchangeable(key))
    }

    async fn version_lock(&self, key: &str, version: &str) -> Result<Option<ObjectLock>, TargetError> {
        self.inner().version_lock(key, version).await
    }

    async fn lock_version(&self, key: &str, _: &str, _: ObjectLock) -> Result<(), TargetError> {
        Err(unchangeable(key))
    }
}
