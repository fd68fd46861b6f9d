//! The other store at a URL: the encrypted one for a reader without a key, and the unencrypted one for a reader with one.
//!
//! *Invariant.* Nothing that this module reads is authenticated, so it may stop a restore, but never selects a backup.
//!
//! *Failures.* A reader without a key fails if the target does, except that its credentials may be limited to its own
//! root, which it reports. A reader with a key never fails, so that no unencrypted file can make its store unreadable.

use std::collections::BTreeSet;

use crate::layout::{ENCRYPTED_ROOT, PLAIN_ROOT, backup_name, file_name};
use crate::marker::MARKER_FILE;
use crate::target::Object;
use crate::{Error, Result, Store, TargetError};

/// What a reader can tell about the other store at its URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OtherStore {
    /// The store does not exist.
    Absent,
    /// The store exists, although the reader may have no access to it.
    Present,
    /// The credentials do not reveal whether the store exists.
    Unknown,
}

/// Converts a key of the unencrypted store to that of the encrypted one.
fn encrypted(key: &str) -> String {
    key.replacen(PLAIN_ROOT, ENCRYPTED_ROOT, 1)
}

impl Store {
    /// Returns whether the target also holds an encrypted store, or an unencrypted one if this store has a key.
    ///
    /// # Errors
    /// The target fails.
    pub async fn other_store(&self) -> Result<OtherStore> {
        // An unencrypted store that was only initialized hides nothing.
        let is_marker = |object: &Object| file_name(&object.key) == MARKER_FILE;
        match self.list(if self.keys.is_some() { PLAIN_ROOT } else { ENCRYPTED_ROOT }).await {
            Ok(listing) if listing.directories.is_empty() && listing.objects.iter().all(is_marker) => {
                Ok(OtherStore::Absent)
            }
            Ok(_) | Err(Error::Target(TargetError::TooManyEntries(_))) => Ok(OtherStore::Present),
            Err(Error::Target(TargetError::Denied(_))) => {
                let is_present = self.keys.is_none() && Box::pin(self.has_signs_of_encryption()).await;
                Ok(if is_present { OtherStore::Present } else { OtherStore::Unknown })
            }
            Err(error @ Error::Target(TargetError::Unavailable(_) | TargetError::Rejected(_)))
                if self.keys.is_none() =>
            {
                Err(error)
            }
            Err(_) => Ok(OtherStore::Absent),
        }
    }

    /// Returns whether the key file or the parent directory reveals an encrypted store that cannot be listed.
    async fn has_signs_of_encryption(&self) -> bool {
        if self.lacks_key().await.unwrap_or(false) {
            return true;
        }
        let root = self.list("").await.unwrap_or_default();
        root.directories.iter().any(|directory| directory == ENCRYPTED_ROOT)
    }

    /// Returns the names of the volume's encrypted backups, or no names if this store has a key or may not list them.
    ///
    /// # Errors
    /// The name is invalid, or the target fails.
    pub async fn backups_needing_key(&self, volume: &str) -> Result<BTreeSet<String>> {
        if self.keys.is_some() {
            return Ok(BTreeSet::new());
        }
        Ok(self.encrypted_backups(volume).await?.unwrap_or_default())
    }

    /// Returns `None` if access is denied.
    async fn encrypted_backups(&self, volume: &str) -> Result<Option<BTreeSet<String>>> {
        let directory = encrypted(&self.volume_dir(volume)?.backups());
        let objects = match self.list(&directory).await {
            Err(Error::Target(TargetError::Denied(_))) => return Ok(None),
            listing => listing?.objects,
        };
        Ok(Some(objects.iter().filter_map(|object| backup_name(&object.key)).map(str::to_owned).collect()))
    }

    /// Returns whether this store has no key, and an encrypted system backup has this name.
    ///
    /// # Errors
    /// The name is invalid, or the target fails.
    pub async fn has_system_backup_needing_key(&self, name: &str) -> Result<bool> {
        if self.keys.is_some() {
            return Ok(false);
        }
        let key = encrypted(&self.system_backup_key(name)?);
        match self.head(&key).await {
            Err(Error::Target(TargetError::Denied(_) | TargetError::Invalid(_))) => Ok(false),
            found => Ok(found?.is_some()),
        }
    }

    /// Returns whether the other store may have a newer backup of the volume than this one.
    ///
    /// # Errors
    /// The name is invalid, or the target fails.
    pub async fn has_hidden_backups(&self, volume: &str) -> Result<bool> {
        // Addax begins no unencrypted backup after an encrypted one, whose time is unreadable anyway.
        if self.keys.is_none() {
            return Ok(self.encrypted_backups(volume).await?.is_none_or(|names| !names.is_empty()));
        }
        // Recorded times, unlike modification times, survive a copy of the store.
        let plain = Self { keys: None, ..self.clone() };
        let Ok(other) = Box::pin(plain.volume(volume)).await else { return Ok(false) };
        let own = Box::pin(self.volume(volume)).await;
        Ok(other.last_backup_at > own.ok().and_then(|own| own.last_backup_at))
    }
}
