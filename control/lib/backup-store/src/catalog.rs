//! The catalog of a store: its volumes and backups.
//!
//! The catalog takes no lock, writes nothing and never lists blocks. A failed request is an error, never an empty
//! result; but a target can answer with an empty or incomplete listing, so callers must not delete data because of one.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};

use jiff::Timestamp;

use crate::block::{Checksum, Compression};
use crate::format::{Ancestor, BackupCfg, Labels, VolumeCfg, parse_time};
use crate::layout::{self, VolumeDir, check_name, file_name, is_name};
use crate::target::check_count;
use crate::transfer::concurrently;
use crate::{Error, Result, Store};

/// A volume in a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeInfo {
    /// The name.
    pub name: String,
    /// The newest size in bytes, rounded up to the block size.
    pub size: u64,
    /// The labels of the newest backup.
    pub labels: Labels,
    /// The name of the newest backup, which standby volumes follow.
    pub last_backup: Option<String>,
    /// The time of the newest backup's snapshot.
    pub last_backup_at: Option<Timestamp>,
    /// The approximate number of block files.
    pub block_count: u64,
    /// The compression of new blocks.
    pub compression: Compression,
    /// The name of the backing image that the volume is based on.
    pub backing_image: Option<String>,
    /// Longhorn's data engine, `v1` or `v2`. It does not restrict restores.
    pub data_engine: String,
}

/// A backup as a listing shows it. Its [`BackupInfo`] can be cached while the entry is unchanged, except for the
/// number of bad blocks and the size of a Longhorn backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupEntry {
    /// The name.
    pub name: String,
    /// The modification time of the configuration file, by the server's clock.
    pub modified: Timestamp,
    /// The length of the configuration file in bytes.
    pub size: u64,
}

/// Whether a backup can be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupState {
    /// The backup is running or was interrupted.
    InProgress,
    /// All blocks and the block map were stored.
    Complete,
}

/// A backup in a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupInfo {
    /// The name of the volume.
    pub volume: String,
    /// The name of the backup.
    pub name: String,
    /// Whether the backup is complete.
    pub state: BackupState,
    /// The name of the snapshot; for Addax, its UUID.
    pub snapshot: String,
    /// The point in time that the backup holds.
    pub snapshot_created_at: Option<Timestamp>,
    /// The time at which the backup was completed.
    pub created_at: Option<Timestamp>,
    /// The labels.
    pub labels: Labels,
    /// The size of the restored image in bytes.
    pub size: u64,
    /// Whether `size` is the size at the time of the backup. Longhorn records only the volume's newest size.
    pub exact_size: bool,
    /// The logical sector size of the volume in bytes. Longhorn records none, so its backups have 512.
    pub sector_size: u64,
    /// The uncompressed bytes of the blocks that the backup lists.
    pub stored_size: u64,
    /// The compressed bytes that the backup uploaded.
    pub uploaded_size: u64,
    /// The block size in bytes.
    pub block_size: u64,
    /// The compression of the blocks.
    pub compression: Compression,
    /// Whether the backup read only the changes since another backup. It does not depend on that backup.
    pub incremental: bool,
    /// The backing image that holds the data of the unlisted blocks. Without it, the image is incomplete.
    pub backing_image: Option<String>,
    /// The SHA-512 checksum of that backing image, or an empty string.
    pub backing_image_checksum: String,
    /// The UID of the Addax volume that was backed up.
    pub volume_uid: Option<String>,
    /// A digest of the name, the volume's UID, the snapshot and the block map, which distinguishes the backup from others
    /// that have had its name. It is empty while the backup is in progress.
    pub id: String,
    /// The position of the snapshot in the history of the volume, or 0 if it is not recorded.
    pub sequence: i64,
    /// The backup from which the volume was restored, followed by the ancestors of that backup.
    pub ancestors: Vec<Ancestor>,
    /// The number of listed blocks that a verification or a restore found missing or corrupt. The result of
    /// [`Store::backup_info`] includes those of the backing image.
    pub bad_blocks: u64,
}

fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

impl BackupInfo {
    pub(crate) fn new(
        dir: &VolumeDir,
        name: &str,
        cfg: &BackupCfg,
        volume: &VolumeCfg,
        bad: &BTreeSet<Checksum>,
    ) -> Self {
        let image = cfg.addax.as_ref().map_or_else(|| volume.backing_image(), |extras| extras.backing_image.clone());
        Self {
            volume: dir.name.clone(),
            name: name.to_owned(),
            state: if cfg.is_complete() { BackupState::Complete } else { BackupState::InProgress },
            snapshot: cfg.snapshot_name.clone(),
            snapshot_created_at: parse_time(&cfg.snapshot_created_at),
            created_at: parse_time(&cfg.created_time),
            labels: cfg.labels.clone(),
            size: cfg.addax.as_ref().map_or(volume.size, |extras| extras.volume_size),
            exact_size: cfg.addax.is_some(),
            sector_size: cfg.addax.as_ref().map_or(512, |extras| extras.sector_size),
            stored_size: cfg.blocks.len() as u64 * cfg.block_size(),
            uploaded_size: cfg.newly_uploaded_data_size + cfg.re_uploaded_data_size,
            block_size: cfg.block_size(),
            compression: cfg.compression(),
            incremental: cfg.is_incremental,
            backing_image: image.as_ref().map(|image| image.name.clone()),
            backing_image_checksum: image.map(|image| image.checksum).unwrap_or_default(),
            volume_uid: cfg.addax.as_ref().and_then(|extras| non_empty(&extras.volume_uid)),
            id: cfg.id(name),
            sequence: cfg.addax.as_ref().map_or(0, |extras| extras.sequence),
            ancestors: cfg.addax.as_ref().map(|extras| extras.ancestors.clone()).unwrap_or_default(),
            bad_blocks: cfg.blocks.iter().filter(|entry| bad.contains(&entry.checksum)).count() as u64,
        }
    }
}

impl Store {
    /// Returns the sorted names of the volume directories. A directory can lack `volume.cfg`, for example while its
    /// first backup starts; [`volume`](Self::volume) then returns [`Error::NotFound`].
    pub async fn list_volumes(&self) -> Result<Vec<String>> {
        // A listing is where a wrong key or a missing key file is noticed first.
        if self.is_blank().await? {
            return Ok(Vec::new());
        }
        let directories = self.descend(&self.volumes_dir(), 3).await?;
        let is_volume = |key: &&String| self.volume_dir(file_name(key)).is_ok_and(|dir| dir.root == **key);
        let mut names: BTreeSet<_> = directories.iter().filter(is_volume).map(|key| file_name(key)).collect();
        names.remove(layout::BACKING_IMAGE_VOLUME);
        Ok(names.into_iter().map(str::to_owned).collect())
    }

    /// Returns the directories that are `depth` levels below `root`.
    pub(crate) async fn descend(&self, root: &str, depth: usize) -> Result<Vec<String>> {
        let mut level = vec![root.to_owned()];
        for _ in 0..depth {
            let total = &AtomicUsize::new(0);
            let list = |directory: String| async move {
                let found = self.list(&directory).await?.directories;
                check_count(root, total.fetch_add(found.len(), Ordering::Relaxed) + found.len(), false)?;
                Ok(found)
            };
            level = concurrently(level, self.options.concurrency, list).await?.concat();
        }
        Ok(level)
    }

    /// Describes a volume.
    ///
    /// # Errors
    /// [`Error::NotFound`] or [`Error::BadVolumeCfg`], or the target fails.
    pub async fn volume(&self, volume: &str) -> Result<VolumeInfo> {
        let cfg = self.volume_cfg(&self.volume_dir(volume)?).await?;
        let cfg = cfg.ok_or_else(|| Error::NotFound(format!("volume {volume}")))?;
        Ok(VolumeInfo {
            name: volume.to_owned(),
            size: cfg.size,
            last_backup: non_empty(&cfg.last_backup_name),
            last_backup_at: parse_time(&cfg.last_backup_at),
            block_count: cfg.block_count,
            compression: cfg.compression(),
            backing_image: non_empty(&cfg.backing_image_name),
            data_engine: non_empty(&cfg.data_engine).unwrap_or_else(|| "v1".to_owned()),
            labels: cfg.labels,
        })
    }

    /// Lists the backups of a volume in one request, sorted by name. An unknown volume has no backups.
    pub async fn list_backups(&self, volume: &str) -> Result<Vec<BackupEntry>> {
        let mut entries = Vec::new();
        for object in self.list(&self.volume_dir(volume)?.backups()).await?.objects {
            if let Some(name) = layout::backup_name(&object.key).filter(|name| is_name(name)) {
                entries.push(BackupEntry { name: name.to_owned(), modified: object.modified, size: object.size });
            }
        }
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(entries)
    }

    /// Returns the entry that [`list_backups`](Self::list_backups) would return for a backup, if the backup exists.
    pub async fn backup_entry(&self, volume: &str, backup: &str) -> Result<Option<BackupEntry>> {
        check_name("backup", backup)?;
        let found = self.head(&self.volume_dir(volume)?.backup(backup)).await?;
        Ok(found.map(|object| BackupEntry { name: backup.to_owned(), modified: object.modified, size: object.size }))
    }

    /// Describes a backup, which can be in progress.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::BadBackupCfg`] or [`Error::BadVolumeCfg`], or the target fails.
    pub async fn backup_info(&self, volume: &str, backup: &str) -> Result<BackupInfo> {
        let dir = self.volume_dir(volume)?;
        let (mut info, cfg) = self.describe(&dir, backup, None).await?;
        if self.as_of.is_some() {
            info.bad_blocks = Box::pin(self.count_bad_blocks(&dir, &cfg.blocks, cfg.block_size(), u64::MAX)).await?;
        }
        if let Some(name) = &info.backing_image
            && !self.suspect_blocks(&self.block_pool()).await?.is_empty()
        {
            match self.backing_image(name).await {
                Ok(file) => info.bad_blocks += file.known_bad_blocks().await?,
                Err(error @ Error::Target(_)) => return Err(error),
                Err(_) => {}
            }
        }
        Ok(info)
    }

    /// Returns whether any block of the volume, or of any backing image, is recorded as missing or corrupt.
    pub async fn has_bad_blocks(&self, volume: &str) -> Result<bool> {
        Ok(!self.suspect_blocks(&self.volume_dir(volume)?).await?.is_empty()
            || !self.suspect_blocks(&self.block_pool()).await?.is_empty())
    }

    /// Like [`image`](Self::image), but opens only the backup with this [ID](BackupInfo::id). A store that is read as
    /// of a time finds it among all versions up to that time.
    ///
    /// # Errors
    /// [`Error::NotFound`] if another backup has the name now, or as for [`image`](Self::image).
    pub async fn identified_image(&self, volume: &str, backup: &str, id: &str) -> Result<crate::Image> {
        let image = self.open_image(volume, backup, Some(id)).await?;
        if image.info().id != id {
            return Err(Error::NotFound(format!("backup {backup} of volume {volume} with ID {id}")));
        }
        Ok(image)
    }

    pub(crate) async fn describe(
        &self,
        dir: &VolumeDir,
        name: &str,
        id: Option<&str>,
    ) -> Result<(BackupInfo, BackupCfg)> {
        check_name("backup", name)?;
        let (cfg, stored_name) = self.named_backup_cfg(dir, name, id).await?;
        let with_id = id.map(|id| format!(" with ID {id}")).unwrap_or_default();
        let cfg = cfg.ok_or_else(|| Error::NotFound(format!("backup {name} of volume {}{with_id}", dir.name)))?;
        // A backup by Addax describes itself, and stays readable without `volume.cfg`. Longhorn enlarges that file
        // before it completes a backup, so the file is read second.
        let volume = match cfg.addax {
            Some(_) => VolumeCfg::default(),
            None => self.volume_cfg(dir).await?.ok_or_else(|| Error::BadVolumeCfg {
                key: dir.cfg(),
                reason: "it is missing, and only it records the size of the volume".to_owned(),
            })?,
        };
        let bad = self.bad_blocks(dir).await?.or_default();
        Ok((BackupInfo { name: name.to_owned(), ..BackupInfo::new(dir, stored_name, &cfg, &volume, &bad) }, cfg))
    }
}
