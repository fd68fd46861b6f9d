//! Immutable backups: locking the versions that a backup needs, and reading a store as of an earlier time.
//!
//! An attacker is assumed to have the credentials and the data key, and so can write any content under any key, hide
//! objects, lock versions, and remove every version that is not locked. Nothing in the store is therefore evidence that
//! an object is intact or locked. The only evidence is a [`KnownBackup`], which the caller keeps outside the store.
//!
//! *Invariants.*
//! - A written version is locked by the request that creates it.
//! - A reused block needs no request if a known backup lists it and has a sufficient lock.
//! - While that lock is shorter but has not expired, an intact version of the block exists. If the block has only one
//!   version, that version is locked without being read. In every other case, a version is verified before it is locked.
//! - `volume.cfg` and the key file are locked in the version that was current when the block map was written. A view of
//!   any later time therefore finds that version or a later one.
//! - Readers take any intact version of a block, so it does not matter which one is locked or hidden.

use std::collections::HashMap;
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};

use crate::block::Checksum;
use crate::format::{BackupCfg, DEFAULT_BLOCK_SIZE, Entry};
use crate::layout::{KEY_FILE, VolumeDir, check_name};
use crate::store::deadline;
use crate::target::{ObjectLock, Scope, Version, View};
use crate::transfer::{Meter, Pool, concurrently};
use crate::{BackingImageFile, BackingImageReference, Error, Result, Store, TargetError, Transfer};

/// The largest difference between the clocks of a client and a server at which S3 accepts requests.
const CLOCK_SKEW: SignedDuration = SignedDuration::from_mins(15);
/// The number of known backups whose block maps one operation reads as evidence.
const EVIDENCE_MAX: usize = 3;
/// The number of blocks up to which a listing for each is preferred to one of all blocks.
const SEPARATE_LISTINGS_MAX: usize = 32;
/// The limit in bytes on a version that is copied.
const COPY_LIMIT: u64 = 1 << 30;

/// A backup that the caller knows to be authentic, because it made the backup and recorded the result elsewhere.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownBackup {
    /// The name.
    pub name: String,
    /// The [ID](crate::BackupInfo::id).
    pub id: String,
    /// The lock with which the backup was last made or [locked](Store::lock_backup).
    pub lock: Option<ObjectLock>,
}

/// The locks that known backups prove.
#[derive(Default)]
pub(crate) struct Evidence {
    blocks: HashMap<Checksum, ObjectLock>,
    images: Vec<(BackingImageReference, ObjectLock)>,
}

impl Store {
    /// Returns a store that locks whatever it writes and whatever its new backups need, without contacting the target.
    pub fn with_object_lock(&self, lock: ObjectLock) -> Self {
        Self { object_lock: Some(lock), ..self.clone() }
    }

    /// Returns the lock that this store applies.
    pub fn object_lock(&self) -> Option<ObjectLock> {
        self.object_lock
    }

    /// Returns a read-only store that shows the target as it was at a time of the server's clock, without contacting the
    /// target. Versions that have been removed since are missing from it, and deleted objects are shown while a version
    /// remains. Reading a backup whose versions disagree fails with [`Error::Ambiguous`].
    pub fn as_of(&self, time: Timestamp) -> Self {
        Self { target: Arc::new(View::AsOf(self.target.clone(), time)), as_of: Some(time), ..self.without_data_key() }
    }

    /// Returns a read-only store that shows one object in the given version.
    pub(crate) fn showing(&self, version: &Version) -> Self {
        Self { target: Arc::new(View::Of(self.target.clone(), version.clone())), ..self.clone() }
    }

    /// Checks that the target can lock objects. Some servers silently ignore the lock of an upload otherwise.
    ///
    /// # Errors
    /// [`TargetError::Invalid`] if it cannot, or the target fails.
    pub async fn check_object_lock(&self) -> Result<()> {
        self.retry(|| deadline(self.options.request_timeout, "the bucket", self.target.check_object_lock())).await
    }

    /// Returns whether the target is known to support object lock although this store applies none. The request is not
    /// retried, because many servers and credentials reject it.
    pub async fn is_object_lock_unused(&self) -> bool {
        self.object_lock.is_none()
            && deadline(self.options.request_timeout, "the bucket", self.target.check_object_lock()).await.is_ok()
    }

    /// Gives this store's lock to everything that a complete backup needs, even if it is hidden or overwritten.
    /// `others` are known backups of the volume, of which the first few save requests for the blocks that they share.
    ///
    /// # Errors
    /// [`Error::NotFound`] or [`Error::MissingBlock`] if no intact version of something remains, [`Error::Invalid`] if
    /// the store has no lock, or the target fails. All blocks that remain are locked despite a missing one.
    pub async fn lock_backup(
        &self,
        volume: &str,
        backup: &KnownBackup,
        others: &[KnownBackup],
        transfer: &Transfer,
    ) -> Result<()> {
        let dir = self.volume_dir(volume)?;
        let work = async {
            let absent = || Error::NotFound(format!("backup {} of volume {volume} with ID {}", backup.name, backup.id));
            let (cfg, maps) = self.known_map(&dir, backup).await?.ok_or_else(absent)?;
            let mut known = vec![backup.clone()];
            known.extend_from_slice(others);
            let evidence = self.evidence(&dir, &known).await?;
            let mut times = Vec::new();
            for map in &maps {
                self.secure(map, false).await?;
                times.push(map.object.modified);
            }
            self.lock_shared_files(Some(&dir), &times).await?;
            let lost = self.lock_blocks(&dir, &cfg.blocks, |_| cfg.block_size(), &evidence, transfer).await?;
            let outcome = self.require_none(&dir, &dir.backup(&backup.name), &lost).await;
            let image = match &cfg.addax {
                Some(extras) => extras.backing_image.clone(),
                None => self.volume_cfg(&dir).await?.and_then(|volume| volume.backing_image()),
            };
            self.lock_image_below(image.as_ref(), &evidence, transfer).await?;
            outcome
        };
        transfer.run(Box::pin(work)).await
    }

    /// Gives this store's lock to a backing image. `known` is the lock with which the caller last locked it.
    ///
    /// # Errors
    /// As for [`lock_backup`](Self::lock_backup).
    pub async fn lock_backing_image(
        &self,
        image: &BackingImageReference,
        known: Option<ObjectLock>,
        transfer: &Transfer,
    ) -> Result<()> {
        check_name("backing image", &image.name)?;
        let versions = self.versions(&self.image_cfg_key(&image.name), Scope::Object).await?;
        let (file, known) = self.authentic_image(image, &versions, known, transfer).await?;
        let mut own = Vec::new();
        let mut is_overwritten = false;
        for (index, version) in versions.iter().enumerate() {
            match self.image_in(version, image).await? {
                Some(found) if found.has_map_of(&file) => own.push(version),
                found => is_overwritten |= index == 0 && found.is_some(),
            }
        }
        for version in &own {
            // A version that keeps a weaker mode serves only the backups that were made in that mode.
            let is_newest = versions.first() == Some(*version);
            self.secure_or_extend(version, is_newest).await?;
        }
        // A view of the present would show the forged map to the restores of new backups.
        if let Some(version) = own.first().filter(|_| is_overwritten) {
            self.copy(version).await?;
        }
        self.lock_shared_files(None, &Vec::from_iter(own.iter().map(|version| version.object.modified))).await?;
        let blocks = known.iter().flat_map(|lock| file.blocks.iter().map(|entry| (entry.checksum, *lock))).collect();
        let evidence = Evidence { blocks, images: Vec::new() };
        let length = |entry: &Entry| DEFAULT_BLOCK_SIZE.min(file.info().size - entry.offset);
        let dir = self.block_pool();
        let lost = self.lock_blocks(&dir, &file.blocks, length, &evidence, transfer).await?;
        self.require_none(&dir, &self.image_cfg_key(&image.name), &lost).await
    }

    /// Fails if blocks of the block map with the key `map` are lost, and records them.
    async fn require_none(&self, dir: &VolumeDir, map: &str, lost: &[Entry]) -> Result<()> {
        let Some(first) = lost.iter().min_by_key(|entry| entry.offset) else { return Ok(()) };
        let blocks = lost.iter().map(|entry| entry.checksum).collect();
        self.record_bad_blocks(dir, map, blocks).await;
        Err(Error::MissingBlock { offset: first.offset, key: dir.block(first.checksum) })
    }

    /// Gives this store's lock to every version of a system backup, but not to the backups that it refers to.
    ///
    /// # Errors
    /// As for [`lock_backup`](Self::lock_backup).
    pub async fn lock_system_backup(&self, name: &str) -> Result<()> {
        let mut times = Vec::new();
        for version in self.versions(&self.system_backup_key(name)?, Scope::Object).await? {
            if !version.is_marker {
                self.secure_or_extend(&version, false).await?;
                times.push(version.object.modified);
            }
        }
        if times.is_empty() {
            return Err(Error::NotFound(format!("system backup {name}")));
        }
        self.lock_shared_files(None, &times).await
    }

    fn required_lock(&self) -> Result<ObjectLock> {
        self.object_lock.ok_or_else(|| Error::Invalid("the backup target has no objectLock setting".to_owned()))
    }

    /// Returns whether a lock still protected its version when the preceding request was answered.
    fn is_in_force(&self, lock: ObjectLock) -> bool {
        lock.until.duration_since(self.now()) > CLOCK_SKEW
    }

    async fn lock_of(&self, version: &Version) -> Result<Option<ObjectLock>> {
        let key = &version.object.key;
        self.retry(|| deadline(self.options.request_timeout, key, self.target.version_lock(key, &version.id))).await
    }

    async fn set_lock(&self, version: &Version, lock: ObjectLock) -> Result<()> {
        let key = &version.object.key;
        self.check_writable(key)?;
        let request = || deadline(self.options.request_timeout, key, self.target.lock_version(key, &version.id, lock));
        self.retry(request).await
    }

    /// Makes the lock of a version at least as long as this store's. Returns false if its mode remains weaker.
    async fn extend(&self, version: &Version) -> Result<bool> {
        let wanted = self.required_lock()?;
        let refusal = match self.set_lock(version, wanted).await {
            Err(refusal @ Error::Target(TargetError::Denied(_))) => refusal,
            result => return result.map(|()| true),
        };
        // The server neither shortens a lock nor changes its mode.
        match self.lock_of(version).await? {
            Some(old) if old.until >= wanted.until => Ok(old.covers(wanted)),
            Some(old) if old.mode != wanted.mode => {
                self.set_lock(version, ObjectLock { until: wanted.until, ..old }).await.map(|()| old.mode > wanted.mode)
            }
            _ => Err(refusal),
        }
    }

    /// Locks a version. If its mode remains weaker, and `may_copy` is set, a copy becomes the newest version.
    async fn secure_or_extend(&self, version: &Version, may_copy: bool) -> Result<bool> {
        match self.extend(version).await? {
            false if may_copy => self.copy(version).await.map(|()| true),
            is_secure => Ok(is_secure),
        }
    }

    /// Like [`secure_or_extend`](Self::secure_or_extend), but a weaker mode is an error.
    async fn secure(&self, version: &Version, may_copy: bool) -> Result<()> {
        if self.secure_or_extend(version, may_copy).await? {
            return Ok(());
        }
        let key = &version.object.key;
        Err(Error::Conflict(format!("cannot lock {key} in compliance mode, because it is locked in governance mode")))
    }

    async fn copy(&self, version: &Version) -> Result<()> {
        let key = &version.object.key;
        let read =
            || deadline(self.options.request_timeout, key, self.target.get_version(key, &version.id, COPY_LIMIT));
        self.put_encoded(key, self.retry(read).await?).await
    }

    /// Locks the key file and the `volume.cfg` of `dir` in their newest versions, and in those that were current at
    /// the given times.
    pub(crate) async fn lock_shared_files(&self, dir: Option<&VolumeDir>, times: &[Timestamp]) -> Result<()> {
        let mut keys = self.essential_keys();
        keys.extend(dir.map(VolumeDir::cfg));
        for key in keys {
            let versions = self.versions(&key, Scope::Object).await?;
            let current = |time: &Timestamp| versions.iter().position(|version| version.object.modified <= *time);
            let mut needed: std::collections::BTreeSet<usize> = times.iter().filter_map(current).chain([0]).collect();
            // Backdated versions can take all of these positions.
            if key == KEY_FILE && versions.len() > 1 {
                needed.extend(Box::pin(self.own_key_file(&versions)).await?);
            }
            for (index, version) in versions.iter().enumerate() {
                if needed.contains(&index) && !version.is_marker {
                    self.secure_or_extend(version, index == 0).await?;
                }
            }
        }
        Ok(())
    }

    /// Returns the block map of a known backup, and the versions that hold it.
    async fn known_map(&self, dir: &VolumeDir, backup: &KnownBackup) -> Result<Option<(BackupCfg, Vec<Version>)>> {
        check_name("backup", &backup.name)?;
        let mut found: Option<(BackupCfg, Vec<Version>)> = None;
        let versions = self.versions(&dir.backup(&backup.name), Scope::Object).await?;
        // The oldest one comes first, because the ID does not cover every field of a later forgery.
        for version in versions.into_iter().rev().filter(|version| !version.is_marker) {
            match self.showing(&version).backup_cfg(dir, &backup.name).await {
                Ok(Some(cfg)) if cfg.is_complete() && cfg.id(&backup.name) == backup.id => {
                    found.get_or_insert((cfg, Vec::new())).1.push(version);
                }
                Ok(_) | Err(Error::BadBackupCfg { .. }) => {}
                // A later version can be unreadable on purpose, for example through server-side encryption.
                Err(_) if found.is_some() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    /// Returns whether one of the versions has at least this lock. A copy of the bucket has the data without the locks.
    async fn has_lock(&self, versions: &[Version], lock: ObjectLock) -> Result<bool> {
        for version in versions {
            if self.lock_of(version).await?.is_some_and(|found| found.covers(lock)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Reads what the first few of the known backups prove.
    pub(crate) async fn evidence(&self, dir: &VolumeDir, known: &[KnownBackup]) -> Result<Evidence> {
        let wanted = self.required_lock()?;
        let mut evidence = Evidence::default();
        let locked: Vec<&KnownBackup> =
            known.iter().filter(|backup| backup.lock.is_some_and(|lock| self.is_in_force(lock))).collect();
        for backup in locked.into_iter().take(EVIDENCE_MAX) {
            let (Some(lock), Some((cfg, maps))) = (backup.lock, self.known_map(dir, backup).await?) else { continue };
            if !self.has_lock(&maps, lock).await? {
                continue;
            }
            for entry in &cfg.blocks {
                let best = evidence.blocks.entry(entry.checksum).or_insert(lock);
                *best = std::cmp::max_by_key(*best, lock, |lock| (lock.covers(wanted), lock.until));
            }
            evidence.images.extend(cfg.addax.and_then(|extras| extras.backing_image).map(|image| (image, lock)));
        }
        Ok(evidence)
    }

    /// Locks an intact version of each block. Returns the blocks that have none.
    pub(crate) async fn lock_blocks(
        &self,
        dir: &VolumeDir,
        blocks: &[Entry],
        length: impl Fn(&Entry) -> u64,
        evidence: &Evidence,
        transfer: &Transfer,
    ) -> Result<Vec<Entry>> {
        let wanted = self.required_lock()?;
        let is_locked = |entry: &Entry| evidence.blocks.get(&entry.checksum).is_some_and(|lock| lock.covers(wanted));
        let mut needed: Vec<Entry> = blocks.iter().copied().filter(|entry| !is_locked(entry)).collect();
        needed.sort_by_key(|entry| entry.checksum);
        needed.dedup_by_key(|entry| entry.checksum);
        let Some(longest) = needed.iter().map(&length).max() else { return Ok(Vec::new()) };
        let listed = if needed.len() > SEPARATE_LISTINGS_MAX {
            self.versions(&dir.blocks(), Scope::Descendants).await?
        } else {
            let list = |entry: Entry| async move { self.versions(&dir.block(entry.checksum), Scope::Object).await };
            concurrently(needed.clone(), self.options.concurrency, list).await?.concat()
        };
        let mut versions = HashMap::<Checksum, Vec<Version>>::new();
        for version in listed.into_iter().filter(|version| !version.is_marker) {
            if let Some(checksum) = dir.block_at(&version.object.key) {
                versions.entry(checksum).or_default().push(version);
            }
        }
        let versions = &versions;
        let length = &length;
        let meter = &Meter::new(transfer);
        let pool = &Pool::default();
        transfer.progress.start(needed.iter().map(length).sum());
        let lock = |entry: Entry| async move {
            let versions = versions.get(&entry.checksum).map_or(&[][..], Vec::as_slice);
            let is_protected = evidence.blocks.get(&entry.checksum).is_some_and(|lock| self.is_in_force(*lock));
            let intact = if is_protected && versions.len() == 1 {
                versions.first()
            } else if let Some((version, block)) =
                self.intact_version(dir, entry, length(&entry), versions, pool).await?
            {
                pool.give(block.0);
                meter.charge(block.1).await;
                Some(version)
            } else {
                None
            };
            transfer.progress.advance(length(&entry));
            let Some(version) = intact else { return Ok(Some(entry)) };
            match self.secure(version, true).await {
                Err(Error::Target(TargetError::NotFound(_))) => Ok(Some(entry)),
                result => result.map(|()| None),
            }
        };
        Ok(concurrently(needed, self.width(longest), lock).await?.into_iter().flatten().collect())
    }

    /// Returns the first of the versions of a block that is intact, with its data and the length of its file.
    pub(crate) async fn intact_version<'a>(
        &self,
        dir: &VolumeDir,
        Entry { offset, checksum }: Entry,
        length: u64,
        versions: &'a [Version],
        pool: &Pool,
    ) -> Result<Option<(&'a Version, (Vec<u8>, u64))>> {
        let mut failure = None;
        for version in versions {
            if version.is_marker {
                continue;
            }
            match self.showing(version).visible_block(dir, offset, checksum, length, pool).await {
                Ok(block) => return Ok(Some((version, block))),
                Err(error) if error.bad_offset().is_some() => {}
                // A version that is unreadable on purpose must not hide the earlier ones.
                Err(error) => failure = Some(error),
            }
        }
        failure.map_or(Ok(None), Err)
    }

    /// Locks the backing image of a backup, if it has one.
    pub(crate) async fn lock_image_below(
        &self,
        image: Option<&BackingImageReference>,
        evidence: &Evidence,
        transfer: &Transfer,
    ) -> Result<()> {
        let Some(image) = image else { return Ok(()) };
        let wanted = self.required_lock()?;
        let locks = evidence.images.iter().filter(|(other, _)| other == image).map(|(_, lock)| *lock);
        let known = locks.max_by_key(|lock| (lock.covers(wanted), lock.until));
        Box::pin(self.lock_backing_image(image, known, transfer)).await
    }

    /// Opens a version of an image's configuration file, if it claims to be that of the image.
    async fn image_in(&self, version: &Version, image: &BackingImageReference) -> Result<Option<BackingImageFile>> {
        if version.is_marker {
            return Ok(None);
        }
        match self.showing(version).backing_image(&image.name).await {
            // Old Longhorn releases record no checksum.
            Ok(file) => Ok((image.checksum.is_empty() || file.info().checksum == image.checksum).then_some(file)),
            Err(error) if error.is_transient() && !matches!(error, Error::InProgress { .. }) => Err(error),
            Err(_) => Ok(None),
        }
    }

    /// Finds the block map that yields the image's checksum. Also returns `known` if it is evidence for that map.
    async fn authentic_image(
        &self,
        image: &BackingImageReference,
        versions: &[Version],
        known: Option<ObjectLock>,
        transfer: &Transfer,
    ) -> Result<(BackingImageFile, Option<ObjectLock>)> {
        let mut first: Option<BackingImageFile> = None;
        let mut claimants = Vec::new();
        let mut is_unanimous = true;
        for version in versions {
            let Some(file) = self.image_in(version, image).await? else { continue };
            claimants.push(version.clone());
            match &first {
                Some(first) => is_unanimous &= file.has_map_of(first),
                None => first = Some(file),
            }
        }
        let known = match known.filter(|lock| self.is_in_force(*lock)) {
            Some(lock) if self.has_lock(&claimants, lock).await? => Some(lock),
            _ => None,
        };
        if let Some(file) = first.filter(|_| is_unanimous && known.is_some()) {
            return Ok((file, known));
        }
        for version in claimants.iter().rev() {
            if let Some(file) = self.image_in(version, image).await?
                && file.is_intact(transfer).await?
            {
                return Ok((file, None));
            }
        }
        Err(Error::NotFound(format!("an intact version of backing image {}", image.name)))
    }
}
