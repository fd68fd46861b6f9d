//! Client-side encryption of a store (ADR 71).
//!
//! An encrypted store has the layout of an unencrypted one under another root. A random *data key* seals every object
//! except lock files, and names the blocks. The *key file* holds the data key, wrapped by each accepted user key.
//!
//! *Invariants.*
//! - A store with a user key restores and writes nothing outside its root, and accepts no unsealed object.
//! - The key file is written only under the exclusive lock of the root. It is created only while the store has no
//!   sealed object, and a rewrite keeps the data key.
//! - A store without a key begins no backup on a target that has a key file.
//! - A failure to obtain the data key is [`Error::Key`], and never counts as damage to an object.

mod cipher;
mod neighbor;

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::OnceCell;

pub(crate) use self::cipher::OVERHEAD;
pub use self::cipher::{EncryptionKey, KeyId};
use self::cipher::{SLOT_BYTES, sealed_with};
pub use self::neighbor::OtherStore;
use crate::block::Hasher;
use crate::layout::{ENCRYPTED_ROOT, KEY_FILE, VolumeDir};
use crate::store::{Fetched, METADATA_LIMIT};
use crate::target::{Scope, Version};
use crate::transfer::concurrently;
use crate::{Error, Result, Store, TargetError};

/// The number of user keys that a key file can hold.
const SLOTS_MAX: usize = 16;

/// Why the data key of an encrypted store is not available.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The text is not a key.
    #[error("an encryption key must be 64 hexadecimal digits; create one with `addax backup generate-key`")]
    Malformed,
    /// The key file has no slot for the user's key.
    #[error(
        "the encryption key {given} is wrong: the backup target accepts only key {}; use the key that the target was \
         created with or last rotated to",
        Vec::from_iter(.accepted.iter().map(KeyId::to_string)).join(" or ")
    )]
    WrongKey {
        /// The user's key.
        given: KeyId,
        /// The keys that have a slot.
        accepted: Vec<KeyId>,
    },
    /// The key file does not exist.
    #[error(
        "the backup target has no key file {}; if the target holds encrypted backups, restore the file from a copy \
         or from an earlier version in the bucket",
        KEY_FILE
    )]
    MissingKeyFile,
    /// The key file is truncated or was modified.
    #[error("the key file {} is damaged; restore it from a copy or from an earlier version in the bucket", KEY_FILE)]
    DamagedKeyFile,
    /// The key file holds another data key than the one that a stored object was sealed with.
    #[error(
        "the key file {} does not hold the data key of {object}; restore the original key file, or remove that \
         object if it does not belong to this backup target",
        KEY_FILE
    )]
    ReplacedKeyFile {
        /// The key of the object.
        object: String,
    },
    /// The target holds an encrypted store, and a backup would be written without a key.
    #[error(
        "the backup target holds encrypted backups ({} exists), so unencrypted ones are refused; use a target with the \
         encryption key, or another URL",
        KEY_FILE
    )]
    KeyRequired,
    /// The operating system provides no random numbers.
    #[error("cannot encrypt, because the operating system provides no random numbers")]
    NoRandomness,
}

/// The keys of an encrypted store.
pub(crate) struct Keys {
    user: EncryptionKey,
    data: OnceCell<EncryptionKey>,
    history: OnceCell<KeyHistory>,
}

/// What the versions of the key file hold for the user's key.
#[derive(Default)]
struct KeyHistory {
    /// The distinct data keys. All but one are forged, unless the store was emptied and used again.
    data_keys: Vec<EncryptionKey>,
    /// Why a version could not be downloaded.
    failure: Option<String>,
}

impl Store {
    /// Returns the encrypted store on the same target, without contacting the target. It shares no object with the
    /// unencrypted one. Its first backup creates the data key.
    pub fn with_key(&self, key: EncryptionKey) -> Self {
        self.with_keys(key, None)
    }

    fn with_keys(&self, user: EncryptionKey, data: Option<EncryptionKey>) -> Self {
        let keys = Keys { user, data: OnceCell::new_with(data), history: OnceCell::new() };
        Self { keys: Some(Arc::new(keys)), ..self.clone() }
    }

    /// Returns whether this store is unencrypted although its target also holds an encrypted one.
    ///
    /// # Errors
    /// The target fails.
    pub async fn lacks_key(&self) -> Result<bool> {
        Ok(self.keys.is_none() && self.head(KEY_FILE).await?.is_some())
    }

    /// Makes `new` open the store too. No other object changes, and repeating the call succeeds.
    ///
    /// # Errors
    /// [`Error::Key`], [`Error::Conflict`] if the key file is full, [`Error::Invalid`] if the store is not encrypted,
    /// [`Error::Locked`] or [`Error::LockLost`], or the target fails.
    pub async fn add_key(&self, new: &EncryptionKey) -> Result<()> {
        self.rewrite_key_file(|file, _, data_key| {
            if new.unwrap_from(file).is_ok_and(|found| found.id() == data_key.id()) {
                return Ok(None);
            }
            if file.len() >= SLOTS_MAX * SLOT_BYTES {
                let problem = format!("the backup target already accepts {SLOTS_MAX} keys; finish a rotation first");
                return Err(Error::Conflict(problem));
            }
            Ok(Some([new.wrap(data_key)?.as_slice(), file].concat()))
        })
        .await
    }

    /// Makes this store's key the only one that opens the store. The data key stays the same.
    ///
    /// # Errors
    /// As for [`add_key`](Self::add_key).
    pub async fn remove_other_keys(&self) -> Result<()> {
        self.rewrite_key_file(|file, user, data_key| (file.len() > SLOT_BYTES).then(|| user.wrap(data_key)).transpose())
            .await
    }

    /// Replaces the key file if `change` returns a new one for the old file, the user's key and the data key.
    async fn rewrite_key_file(
        &self,
        change: impl FnOnce(&[u8], &EncryptionKey, &EncryptionKey) -> Result<Option<Vec<u8>>>,
    ) -> Result<()> {
        let keys = self.keys.as_ref().ok_or_else(|| Error::Invalid("the backup target is not encrypted".to_owned()))?;
        // A wrong key or URL must not leave even a lock file behind.
        self.data_key().await?;
        self.with_key_lock(async {
            let file = self.key_file().await?;
            match change(&file, &keys.user, &keys.user.unwrap_from(&file)?)? {
                Some(file) => self.put(KEY_FILE, file.into()).await,
                None => Ok(()),
            }
        })
        .await
    }

    async fn with_key_lock(&self, work: impl Future<Output = Result<()>>) -> Result<()> {
        let root = VolumeDir { name: "(key file)".to_owned(), root: ENCRYPTED_ROOT.to_owned() };
        let lock = self.lock_exclusively(&root).await?;
        let result = lock.guard(Box::pin(work)).await;
        lock.release().await;
        result
    }

    /// Returns the keys of the objects that every backup needs, apart from those of its volume and its backing image.
    pub(crate) fn essential_keys(&self) -> Vec<String> {
        self.keys.iter().map(|_| KEY_FILE.to_owned()).collect()
    }

    async fn key_file(&self) -> Result<Bytes> {
        let whole = |file: Bytes| {
            let is_whole = !file.is_empty() && file.len().is_multiple_of(SLOT_BYTES);
            std::future::ready(Ok(is_whole.then_some(file).ok_or_else(String::new)))
        };
        match self.fetch_with(None, KEY_FILE, (SLOTS_MAX * SLOT_BYTES) as u64, whole).await? {
            Fetched::Intact(file) => Ok(file),
            Fetched::Missing => Err(KeyError::MissingKeyFile.into()),
            Fetched::Damaged(_) => Err(KeyError::DamagedKeyFile.into()),
        }
    }

    /// Returns the data key if the store is encrypted. The store and its clones keep the first key that they obtain.
    async fn data_key(&self) -> Result<Option<&EncryptionKey>> {
        let Some(keys) = &self.keys else { return Ok(None) };
        // The box keeps this rare step out of the future of every request.
        let load = || Box::pin(self.load_data_key(keys));
        keys.data.get_or_try_init(load).await.map(Some)
    }

    /// Unwraps the data key. A store that is read as of a time falls back to the other versions of the key file.
    async fn load_data_key(&self, keys: &Keys) -> Result<EncryptionKey> {
        match self.key_file().await.and_then(|file| Ok(keys.user.unwrap_from(&file)?)) {
            Err(error) if self.as_of.is_some() => self.key_history(keys).await?.data_keys.first().cloned().ok_or(error),
            result => result,
        }
    }

    /// Returns the data key that a version of the key file holds for the user's key.
    async fn data_key_in(&self, version: &Version, keys: &Keys) -> Result<Option<EncryptionKey>> {
        if version.is_marker || !version.object.size.is_multiple_of(SLOT_BYTES as u64) {
            return Ok(None);
        }
        match self.showing(version).key_file().await {
            Err(Error::Key(_)) => Ok(None),
            file => Ok(keys.user.unwrap_from(&file?).ok()),
        }
    }

    /// Reads all versions of the key file once. Later ones count too, because they hold the keys of later rotations.
    async fn key_history<'a>(&self, keys: &'a Keys) -> Result<&'a KeyHistory> {
        let load = async {
            let versions = self.versions(KEY_FILE, Scope::Object).await?;
            let read = |version: Version| async move { Ok(self.data_key_in(&version, keys).await) };
            let mut history = KeyHistory::default();
            for found in concurrently(versions, self.options.concurrency, read).await?.into_iter().rev() {
                match found {
                    Ok(key) => history.data_keys.extend(key),
                    Err(error) => history.failure = Some(error.to_string()),
                }
            }
            let mut seen = HashSet::new();
            history.data_keys.retain(|key| seen.insert(key.id().to_string()));
            Ok(history)
        };
        keys.history.get_or_try_init(|| load).await
    }

    /// Calls `fetch` with this store. If the file appears damaged in a store that is read as of a time, tries the data
    /// keys of the other versions of the key file, so that a forged key file hides nothing.
    pub(crate) async fn with_any_data_key<T, F: Future<Output = Result<Fetched<T>>>>(
        &self,
        fetch: impl Fn(Self) -> F,
    ) -> Result<Fetched<T>> {
        let first = fetch(self.clone()).await?;
        let (Fetched::Damaged(_), Some(keys), Some(_)) = (&first, &self.keys, self.as_of) else { return Ok(first) };
        let history = Box::pin(self.key_history(keys)).await?;
        for key in &history.data_keys {
            if keys.data.get().is_none_or(|own| own.id() != key.id())
                && let found @ Fetched::Intact(_) =
                    Box::pin(fetch(self.with_keys(keys.user.clone(), Some(key.clone())))).await?
            {
                return Ok(found);
            }
        }
        history.failure.clone().map_or(Ok(first), |failure| Err(TargetError::Unavailable(failure).into()))
    }

    /// Returns the position of the first of the versions of the key file that holds this store's data key.
    pub(crate) async fn own_key_file(&self, versions: &[Version]) -> Result<Option<usize>> {
        let (Some(keys), Some(own)) = (&self.keys, self.data_key().await?) else { return Ok(None) };
        for (index, version) in versions.iter().enumerate() {
            if self.data_key_in(version, keys).await?.is_some_and(|key| key.id() == own.id()) {
                return Ok(Some(index));
            }
        }
        Ok(None)
    }

    /// Returns the same store, which reads the key file again.
    pub(crate) fn without_data_key(&self) -> Self {
        self.keys.as_ref().map_or_else(|| self.clone(), |keys| self.with_key(keys.user.clone()))
    }

    /// Returns the data key if the object with this key is sealed. Lock files are not, because they hold nothing secret
    /// and protect the creation of the data key.
    pub(crate) async fn cipher(&self, key: &str) -> Result<Option<EncryptionKey>> {
        if key == KEY_FILE || key.ends_with(".lck") {
            return Ok(None);
        }
        Ok(self.data_key().await?.cloned())
    }

    /// Returns the hasher that names the blocks of a directory.
    pub(crate) async fn hasher(&self, dir: &VolumeDir) -> Result<Hasher> {
        Ok(self.data_key().await?.map_or(Hasher::Plain, |key| key.hasher(&dir.root)))
    }

    /// Returns whether the store is encrypted and has neither a key file nor a sealed object. Fails if it has either
    /// and the data key is not available.
    pub(crate) async fn is_blank(&self) -> Result<bool> {
        match self.data_key().await {
            Err(Error::Key(KeyError::MissingKeyFile)) => match self.any_sealed_object().await? {
                None => Ok(true),
                // Another client may have created the key file and the object in the meantime.
                Some(_) => self.data_key().await.map(|_| false),
            },
            result => result.map(|_| false),
        }
    }

    /// Prepares an encrypted store for a new backup: creates the data key of a blank store, and checks that the key is
    /// that of the existing objects. An unencrypted store fails if the target has a key file.
    pub(crate) async fn prepare_key(&self) -> Result<()> {
        let Some(keys) = &self.keys else {
            return match self.lacks_key().await {
                Ok(true) => Err(KeyError::KeyRequired.into()),
                // Credentials that are limited to the unencrypted root have not created a key file.
                Ok(false) | Err(Error::Target(TargetError::Denied(_))) => Ok(()),
                Err(error) => Err(error),
            };
        };
        if self.is_blank().await? {
            // NFS and some S3 servers have no conditional write, so the lock is the primary protection.
            self.with_key_lock(async {
                if self.is_blank().await? {
                    self.create(KEY_FILE, keys.user.wrap(&EncryptionKey::generate()?)?.into()).await?;
                }
                Ok(())
            })
            .await?;
        }
        let own = self.data_key().await?.map(EncryptionKey::id);
        let Some(object) = self.any_sealed_object().await? else { return Ok(()) };
        let identify = |file: Bytes| std::future::ready(Ok(Ok(sealed_with(&file))));
        match self.fetch_with(None, &object, METADATA_LIMIT, identify).await? {
            Fetched::Intact(Some(id)) if Some(id) != own => Err(KeyError::ReplacedKeyFile { object }.into()),
            _ => Ok(()),
        }
    }

    /// Checks that the key file still holds the data key with which this store seals `object` (verified copies,
    /// rule 31).
    pub(crate) async fn confirm_key(&self, object: &str) -> Result<()> {
        let (Some(keys), Some(used)) = (&self.keys, self.data_key().await?) else { return Ok(()) };
        match keys.user.unwrap_from(&self.key_file().await?)?.id() == used.id() {
            true => Ok(()),
            false => Err(KeyError::ReplacedKeyFile { object: object.to_owned() }.into()),
        }
    }

    /// Finds a sealed object. The search starts with the volumes, where five listings usually lead to a `volume.cfg`.
    async fn any_sealed_object(&self) -> Result<Option<String>> {
        let mut pending = vec![ENCRYPTED_ROOT.to_owned()];
        while let Some(directory) = pending.pop() {
            let mut listing = self.list(&directory).await?;
            let mut keys = listing.objects.into_iter().map(|object| object.key);
            if let Some(key) = keys.find(|key| matches!(key.rsplit_once('.'), Some((_, "cfg" | "blk" | "gz")))) {
                return Ok(Some(key));
            }
            listing.directories.sort_unstable();
            pending.extend(listing.directories);
            crate::target::check_count(ENCRYPTED_ROOT, pending.len(), false)?;
        }
        Ok(None)
    }
}
