//! Listings of a store, and system backups.
//!
//! *Invariants.* A listing omits only what the store reports as absent, and what exceeds its [limits](super::limits).
//! Anything that cannot be read is listed with its error, or fails the job. The configuration file of a complete backup
//! is downloaded again only if its modification time or size has changed, or while the store records bad blocks.

use std::collections::{HashMap, HashSet, VecDeque};

use addax_api::system_backup::STORED_UID;
use addax_backup_store::{
    BackupEntry, BackupInfo, BackupState, Error, OtherStore, SystemBackupInfo, TargetError, check_name,
};
use addax_proto::backup_v1 as pb;
use futures::{StreamExt, TryStreamExt, stream};
use jiff::Timestamp;
use tokio::sync::Semaphore;
use tonic::Status;

use super::limits::{Limit, Limits, bound_backup, check_size, labels_omission, shorten, smallest_labels};
use super::{Job, locked, store_error};

const BACKUPS_PER_UPDATE: usize = 256;
/// Maximum number of conflicting versions of one backup that are listed.
const ALIASES_MAX: usize = 8;
/// Maximum number of cached backups per target.
const CACHED_MAX: usize = 16 << 10;
/// Number of volumes that a listing reads concurrently.
const CONCURRENCY: usize = 8;
/// Total size in KiB of the configuration files that a listing reads concurrently. A larger file is read alone.
const READING_KIB_MAX: u32 = 8 << 10;

/// Complete backups by volume and name, each with the modification time and size of its configuration file, and
/// with whether labels were omitted.
pub(super) type Cache = HashMap<String, CachedBackups>;
type CachedBackups = HashMap<String, ((Timestamp, u64), (pb::BackupInfo, bool))>;

impl Job<'_> {
    /// Lists one volume, or the whole store if `only` is empty.
    pub(super) async fn list(&self, only: &str, limits: &Limits) -> Result<pb::JobUpdate, Status> {
        let memory = &Semaphore::new(READING_KIB_MAX as usize);
        let other_store = self.store.other_store().await.map_err(store_error)?;
        let has_other_store = other_store == OtherStore::Present;
        if !only.is_empty() {
            return self
                .report_volume(only.to_owned(), other_store, limits, memory)
                .await
                .map(|()| pb::JobUpdate::default());
        }
        // The marker is read first, so that a directory which is mounted during the listing does not vouch for it.
        let is_initialized = self.store.is_initialized().await.map_err(store_error)?;
        let mut volumes = or_known(self.store.list_volumes().await, limits.scope.volumes.keys(), limits)?;
        volumes.sort_unstable();
        locked(&self.client.cache).retain(|volume, _| volumes.binary_search(volume).is_ok());
        // Known volumes have the first claim on the allowance.
        volumes.sort_by_key(|volume| !limits.scope.volumes.contains_key(volume));
        let reports = stream::iter(volumes).map(|volume| self.report_volume(volume, other_store, limits, memory));
        reports.buffer_unordered(CONCURRENCY).try_collect::<()>().await?;
        let names = or_known(self.store.list_system_backups().await, &limits.scope.system_backups, limits)?;
        let mut system_backups = Vec::new();
        let mut pending = VecDeque::from_iter(limits.admit_system_backups(names));
        let mut seen: HashSet<String> = pending.iter().cloned().collect();
        while let Some(name) = pending.pop_front() {
            match self.store.system_backup_info(&name).await {
                Ok(info) => {
                    let has_encrypted_namesake = has_other_store
                        && self.store.has_system_backup_needing_key(&name).await.map_err(store_error)?;
                    system_backups
                        .push(pb::SystemBackupInfo { has_encrypted_namesake, ..describe_system_backup(info) });
                }
                Err(Error::NotFound(_)) => {}
                Err(error) if error.is_transient() => return Err(store_error(error)),
                Err(error) => {
                    pending.extend(new_aliases(&error, &mut seen));
                    system_backups.push(pb::SystemBackupInfo { name, error: shorten(&error), ..Default::default() });
                }
            }
        }
        let image_backups = self.list_image_backups(limits).await?;
        let is_object_lock_unused = self.store.is_object_lock_unused().await;
        Ok(pb::JobUpdate {
            is_initialized,
            is_object_lock_unused,
            system_backups,
            image_backups,
            omissions: limits.omissions(),
            has_other_store,
            is_other_store_unknown: other_store == OtherStore::Unknown,
            ..Default::default()
        })
    }

    /// Sends the updates for one volume, unless the volume does not exist or exceeds the limits.
    async fn report_volume(
        &self,
        name: String,
        other_store: OtherStore,
        limits: &Limits,
        memory: &Semaphore,
    ) -> Result<(), Status> {
        if !limits.may_admit_volume(&name) {
            return Ok(());
        }
        let is_other_store_unknown = other_store == OtherStore::Unknown;
        let mut volume = pb::VolumeInfo { name, is_other_store_unknown, ..Default::default() };
        let found = self.store.volume(&volume.name).await;
        let entries = self.list_entries(&volume.name, limits).await;
        let has_no_cfg = matches!(found, Err(Error::NotFound(_)));
        let is_empty = entries.as_ref().is_ok_and(|(entries, is_partial)| entries.is_empty() && !is_partial);
        if (has_no_cfg && is_empty) || !limits.admit_volume(&volume.name) {
            return Ok(());
        }
        let mut backups = Vec::new();
        let listed = match entries {
            Ok((mut entries, is_partial)) => {
                let is_limited = limits.admit_backups(&volume.name, &mut entries) || is_partial;
                self.read_backups(&volume.name, entries, &mut backups, limits, memory).await.map(|()| is_limited)
            }
            Err(error) => Err(error),
        };
        match found {
            Ok(info) => {
                volume.size_bytes = info.size;
                volume.last_backup = shorten(&info.last_backup.unwrap_or_default());
            }
            // The first backup of a volume writes `volume.cfg` only when it completes.
            Err(_) if has_no_cfg && backups.iter().all(|backup| !backup.complete && backup.error.is_empty()) => {}
            Err(error) => volume.error = shorten(&error),
        }
        match listed {
            Err(error) => volume.error = shorten(&error),
            // The error keeps a restore from taking the newest of the listed backups for the newest in the store.
            Ok(true) if volume.error.is_empty() => {
                volume.is_limited = true;
                volume.error =
                    "the store has more backups than a listing may import; remove those that are not needed, \
                                or raise the limit with `addax backup-target set NAME --import-limit COUNT`"
                        .to_owned();
            }
            Ok(_) => {}
        }
        if other_store == OtherStore::Present
            && let Err(error) = self.compare_stores(&mut volume, &mut backups).await
        {
            // No backup is listed, because any of them could be ambiguous.
            backups.clear();
            volume.is_limited = false;
            volume.error = shorten(&error);
        }
        let mut backups = backups.into_iter();
        loop {
            let part =
                pb::VolumeInfo { backups: backups.by_ref().take(BACKUPS_PER_UPDATE).collect(), ..volume.clone() };
            let update = pb::JobUpdate { volume: Some(part), ..Default::default() };
            self.updates.send(Ok(update)).await.map_err(|_| Status::cancelled("the caller has disconnected"))?;
            if backups.len() == 0 {
                return Ok(());
            }
        }
    }

    /// Adds what the other store at the URL reveals about a volume and its backups.
    async fn compare_stores(&self, volume: &mut pb::VolumeInfo, backups: &mut [pb::BackupInfo]) -> Result<(), Error> {
        volume.has_hidden_backups = self.store.has_hidden_backups(&volume.name).await?;
        if volume.has_hidden_backups {
            let encrypted = self.store.backups_needing_key(&volume.name).await?;
            for backup in backups {
                backup.has_encrypted_namesake = encrypted.contains(&backup.name);
            }
        }
        Ok(())
    }

    /// Lists the backups of a volume. If there are too many, returns only the known ones, and true.
    async fn list_entries(&self, volume: &str, limits: &Limits) -> Result<(Vec<BackupEntry>, bool), Error> {
        match self.store.list_backups(volume).await {
            Err(Error::Target(TargetError::TooManyEntries(message))) => limits.omit(Limit::Directory, &message),
            listed => return listed.map(|entries| (entries, false)),
        }
        let mut entries = Vec::new();
        for name in limits.scope.volumes.get(volume).map_or(&[][..], |scope| &scope.backups) {
            if check_name("backup", name).is_ok() {
                entries.extend(self.store.backup_entry(volume, name).await?);
            }
        }
        Ok((entries, true))
    }

    async fn read_backups(
        &self,
        volume: &str,
        entries: Vec<BackupEntry>,
        all: &mut Vec<pb::BackupInfo>,
        limits: &Limits,
        memory: &Semaphore,
    ) -> Result<(), Error> {
        let mut earlier = locked(&self.client.cache).get(volume).cloned().unwrap_or_default();
        let has_bad_blocks = self.store.has_bad_blocks(volume).await?;
        earlier.retain(|_, (_, (info, _))| !has_bad_blocks && info.bad_blocks == 0);
        let mut current = CachedBackups::new();
        let mut seen: HashSet<String> = entries.iter().map(|entry| entry.name.clone()).collect();
        let mut pending = VecDeque::from(entries);
        while let Some(BackupEntry { name, modified, size }) = pending.pop_front() {
            let (info, lacks_labels) = match earlier.remove(&name).filter(|(version, _)| *version == (modified, size)) {
                Some((_, cached)) => cached,
                None => {
                    let _permit = memory.acquire_many((size >> 10).min(READING_KIB_MAX.into()) as u32).await;
                    match self.store.backup_info(volume, &name).await {
                        Ok(info) => bound_backup(describe(info)),
                        Err(Error::NotFound(_)) => continue,
                        Err(error) if error.is_transient() => return Err(error),
                        Err(error) => {
                            let aliases = new_aliases(&error, &mut seen).into_iter();
                            pending.extend(aliases.map(|name| BackupEntry { name, modified, size }));
                            (pb::BackupInfo { name: name.clone(), error: shorten(&error), ..Default::default() }, false)
                        }
                    }
                }
            };
            if lacks_labels {
                limits.omit(Limit::Labels, &labels_omission());
            }
            if info.complete {
                current.insert(name, ((modified, size), (info.clone(), lacks_labels)));
            }
            all.push(info);
        }
        let mut cache = locked(&self.client.cache);
        cache.remove(volume);
        if !current.is_empty() && cache.values().map(HashMap::len).sum::<usize>() + current.len() <= CACHED_MAX {
            cache.insert(volume.to_owned(), current);
        }
        Ok(())
    }

    pub(super) async fn put_system_backup(&self, backup: pb::SystemBackupInfo) -> Result<pb::JobUpdate, Status> {
        let pb::SystemBackupInfo { name, created_unix_ms, version, labels, document, .. } = backup;
        let created_at = parse_time("created_unix_ms", created_unix_ms)?;
        let info = SystemBackupInfo { name, created_at, version, labels: labels.into_iter().collect() };
        let stored = match self.store.system_backup_info(&info.name).await {
            Err(Error::NotFound(_)) => self.store.put_system_backup(&info, &document).await.map(|()| info),
            // The document of an earlier attempt cannot be told from a forgery.
            Ok(found)
                if self.store.object_lock().is_some()
                    && found.labels.get(STORED_UID) == info.labels.get(STORED_UID) =>
            {
                self.store.replace_system_backup(&info, &document).await.map(|()| info)
            }
            found => found,
        };
        let system_backups = vec![describe_system_backup(stored.map_err(store_error)?)];
        Ok(pb::JobUpdate { system_backups, ..Default::default() })
    }

    pub(super) async fn get_system_backup(&self, name: &str) -> Result<pb::JobUpdate, Status> {
        let (info, document) = self.store.get_system_backup(name).await.map_err(store_error)?;
        let system_backups = vec![pb::SystemBackupInfo { document, ..describe_system_backup(info) }];
        Ok(pb::JobUpdate { system_backups, ..Default::default() })
    }
}

/// Returns the names of the conflicting versions that `error` reports, except those in `seen`. If there are too many,
/// it returns none, because a selection could show a forgery without its original.
fn new_aliases(error: &Error, seen: &mut HashSet<String>) -> Vec<String> {
    match error {
        Error::Ambiguous { choices, .. } if choices.len() <= ALIASES_MAX => {
            choices.keys().filter(|alias| seen.insert((*alias).clone())).cloned().collect()
        }
        _ => Vec::new(),
    }
}

/// Returns the listed names. If the directory has too many entries, returns the known names, which may not exist.
pub(super) fn or_known<'a>(
    listed: Result<Vec<String>, Error>,
    known: impl IntoIterator<Item = &'a String>,
    limits: &Limits,
) -> Result<Vec<String>, Status> {
    let Err(Error::Target(TargetError::TooManyEntries(message))) = &listed else { return listed.map_err(store_error) };
    limits.omit(Limit::Directory, message);
    Ok(known.into_iter().filter(|name| check_name("entry", name).is_ok()).cloned().collect())
}

pub(super) fn parse_time(field: &str, unix_ms: i64) -> Result<Timestamp, Status> {
    Timestamp::from_millisecond(unix_ms).map_err(|error| Status::invalid_argument(format!("{field}: {error}")))
}

pub(super) fn describe(info: BackupInfo) -> pb::BackupInfo {
    pb::BackupInfo {
        name: info.name,
        complete: info.state == BackupState::Complete,
        error: String::new(),
        snapshot_created_unix_ms: info.snapshot_created_at.map_or(0, Timestamp::as_millisecond),
        completed_unix_ms: info.created_at.map_or(0, Timestamp::as_millisecond),
        snapshot: info.snapshot,
        volume_size_bytes: info.size,
        sector_size: u32::try_from(info.sector_size).unwrap_or(u32::MAX),
        size_bytes: info.stored_size,
        uploaded_bytes: info.uploaded_size,
        bad_blocks: info.bad_blocks,
        has_encrypted_namesake: false,
        incremental: info.incremental,
        id: info.id,
        volume_uid: info.volume_uid.unwrap_or_default(),
        sequence: info.sequence,
        ancestors: info
            .ancestors
            .into_iter()
            .take(addax_api::history::ANCESTORS_MAX)
            .map(|point| pb::Ancestor { volume_uid: point.volume_uid, sequence: point.sequence })
            .collect(),
        backing_image: info.backing_image.unwrap_or_default(),
        backing_image_checksum: info.backing_image_checksum,
        labels: info.labels.into_iter().collect(),
    }
}

fn describe_system_backup(
    SystemBackupInfo { name, created_at, version, labels }: SystemBackupInfo,
) -> pb::SystemBackupInfo {
    let info =
        pb::SystemBackupInfo { name, created_unix_ms: created_at.as_millisecond(), version, ..Default::default() };
    match check_size(&info) {
        Ok(()) => pb::SystemBackupInfo { labels: smallest_labels(labels), ..info },
        Err(error) => pb::SystemBackupInfo { name: info.name, error, ..Default::default() },
    }
}
