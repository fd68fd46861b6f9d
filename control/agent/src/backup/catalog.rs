//! Listings of a store, and system backups.
//!
//! *Invariants.* A listing omits only what the store reports as absent. Anything that cannot be read is listed with its
//! error, or fails the job. The configuration file of a complete backup is downloaded again only if its modification
//! time or size has changed.

use std::collections::HashMap;

use addax_backup_store::{BackupEntry, BackupInfo, BackupState, Error, SystemBackupInfo};
use addax_proto::backup_v1 as pb;
use futures::{StreamExt, TryStreamExt, stream};
use jiff::Timestamp;
use tokio::sync::Semaphore;
use tonic::Status;

use super::{Job, locked, store_error};

const BACKUPS_PER_UPDATE: usize = 256;
/// Maximum number of cached backups per target.
const CACHED_MAX: usize = 16 << 10;
/// Number of volumes that a listing reads concurrently.
const CONCURRENCY: usize = 8;
/// Total size in KiB of the configuration files that a listing reads concurrently. A larger file is read alone.
const READING_KIB_MAX: u32 = 8 << 10;

/// Complete backups by volume and name, each with the modification time and size of its configuration file.
pub(super) type Cache = HashMap<String, CachedBackups>;
type CachedBackups = HashMap<String, ((Timestamp, u64), pb::BackupInfo)>;

impl Job<'_> {
    /// Lists one volume, or the whole store if `only` is empty.
    pub(super) async fn list(&self, only: &str) -> Result<pb::JobUpdate, Status> {
        let memory = &Semaphore::new(READING_KIB_MAX as usize);
        if !only.is_empty() {
            return self.report_volume(only.to_owned(), memory).await.map(|()| pb::JobUpdate::default());
        }
        let mut volumes = self.store.list_volumes().await.map_err(store_error)?;
        volumes.sort_unstable();
        locked(&self.client.cache).retain(|volume, _| volumes.binary_search(volume).is_ok());
        let reports = stream::iter(volumes).map(|volume| self.report_volume(volume, memory));
        reports.buffer_unordered(CONCURRENCY).try_collect::<()>().await?;
        let mut system_backups = Vec::new();
        for name in self.store.list_system_backups().await.map_err(store_error)? {
            match self.store.system_backup_info(&name).await {
                Ok(info) => system_backups.push(describe_system_backup(info)),
                Err(Error::NotFound(_)) => {}
                Err(error) if error.is_transient() => return Err(store_error(error)),
                Err(error) => {
                    system_backups.push(pb::SystemBackupInfo { name, error: error.to_string(), ..Default::default() });
                }
            }
        }
        let image_backups = self.list_image_backups().await?;
        Ok(pb::JobUpdate { system_backups, image_backups, ..Default::default() })
    }

    /// Sends the updates for one volume, unless the volume does not exist.
    async fn report_volume(&self, name: String, memory: &Semaphore) -> Result<(), Status> {
        let mut volume = pb::VolumeInfo { name, ..Default::default() };
        let found = self.store.volume(&volume.name).await;
        let mut backups = Vec::new();
        let listed = self.read_backups(&volume.name, &mut backups, memory).await;
        match found {
            Ok(info) => (volume.size_bytes, volume.last_backup) = (info.size, info.last_backup.unwrap_or_default()),
            Err(Error::NotFound(_)) if listed.is_ok() && backups.is_empty() => return Ok(()),
            Err(error) => volume.error = error.to_string(),
        }
        if let Err(error) = listed {
            volume.error = error.to_string();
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

    async fn read_backups(&self, volume: &str, all: &mut Vec<pb::BackupInfo>, memory: &Semaphore) -> Result<(), Error> {
        let entries = self.store.list_backups(volume).await?;
        let mut earlier = locked(&self.client.cache).get(volume).cloned().unwrap_or_default();
        let mut current = CachedBackups::new();
        for BackupEntry { name, modified, size } in entries {
            let info = match earlier.remove(&name).filter(|(version, _)| *version == (modified, size)) {
                Some((_, info)) => info,
                None => {
                    let _permit = memory.acquire_many((size >> 10).min(READING_KIB_MAX.into()) as u32).await;
                    match self.store.backup_info(volume, &name).await {
                        Ok(info) => describe(info),
                        Err(Error::NotFound(_)) => continue,
                        Err(error) if error.is_transient() => return Err(error),
                        Err(error) => {
                            pb::BackupInfo { name: name.clone(), error: error.to_string(), ..Default::default() }
                        }
                    }
                }
            };
            if info.complete {
                current.insert(name, ((modified, size), info.clone()));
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
        incremental: info.incremental,
        backing_image: info.backing_image.unwrap_or_default(),
        backing_image_checksum: info.backing_image_checksum,
        labels: info.labels.into_iter().collect(),
    }
}

fn describe_system_backup(
    SystemBackupInfo { name, created_at, version, labels }: SystemBackupInfo,
) -> pb::SystemBackupInfo {
    let (created_unix_ms, labels) = (created_at.as_millisecond(), labels.into_iter().collect());
    pb::SystemBackupInfo { name, created_unix_ms, version, labels, ..Default::default() }
}
