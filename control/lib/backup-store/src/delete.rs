//! Deleting backups, and collecting unreferenced blocks.
//!
//! A deletion holds the exclusive lock and first takes an inventory. It changes nothing unless the inventory is
//! consistent:
//!
//! - A listing of the backups agrees with a recursive listing of the volume, which also shows `volume.cfg` and the
//!   deletion's own lock.
//! - No backup that is known by name exists without being listed. The names come from the request, from `volume.cfg`
//!   and from the lists of earlier backups that Addax records in each backup.
//!
//! The deletion then updates `volume.cfg`, removes the backups, and removes the listed blocks that no remaining backup
//! refers to. It removes no block if a remaining backup is unreadable or in progress. Each step leaves a valid store,
//! and repeating the deletion finishes the work.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, HashSet};

use jiff::Timestamp;

use crate::block::Checksum;
use crate::format::{Extras, Labels, parse_time, to_json};
use crate::layout::{self, VolumeDir, check_name};
use crate::lock::{Kind, Lock};
use crate::transfer::concurrently;
use crate::{Error, Result, Store, TargetError};

/// The outcome of deleting backups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteReport {
    /// The number of block files that were removed.
    pub deleted_blocks: u64,
    /// The reason why no blocks were collected. A later deletion collects them once the cause is removed.
    pub skipped: Option<String>,
}

/// What the backups that remain after a deletion need.
#[derive(Default)]
struct Remaining {
    referenced: HashSet<Checksum>,
    newest: Option<Newest>,
    /// The names of other backups that existed at some time.
    mentioned: BTreeSet<String>,
    obstacle: Option<String>,
}

struct Newest {
    /// The times of the snapshot and of the completion, and the number of earlier backups.
    rank: (Option<Timestamp>, Option<Timestamp>, usize),
    /// The recorded ancestry, which takes precedence over the rank.
    extras: Option<Extras>,
    name: String,
    time: String,
    labels: Labels,
}

impl Store {
    /// Deletes backups of a volume, including incomplete ones, and collects unreferenced blocks once. Backups that do
    /// not exist are ignored, and an empty list only collects.
    ///
    /// # Errors
    /// [`Error::Inconsistent`], [`Error::Locked`] or [`Error::LockLost`], or the target fails.
    pub async fn delete_backups(&self, volume: &str, names: &[String]) -> Result<DeleteReport> {
        let dir = self.volume_dir(volume)?;
        names.iter().try_for_each(|name| check_name("backup", name))?;
        let lock = self.lock_for_deletion(&dir, names).await?;
        let result = lock.guard(self.collect(&dir, &lock, names)).await;
        lock.release().await;
        result
    }

    /// Like [`delete_backups`](Self::delete_backups), but keeps a backup whose [ID](crate::BackupInfo::id) is not the one
    /// in `ids`. A backup in progress has the empty ID, and so has a name that `ids` lacks. An unreadable backup is deleted.
    ///
    /// # Errors
    /// As for [`delete_backups`](Self::delete_backups).
    pub async fn delete_identified(
        &self,
        volume: &str,
        names: &[String],
        ids: &BTreeMap<String, String>,
    ) -> Result<DeleteReport> {
        let dir = self.volume_dir(volume)?;
        names.iter().try_for_each(|name| check_name("backup", name))?;
        let lock = self.lock_for_deletion(&dir, &self.without_namesakes(&dir, names, ids).await?).await?;
        // A backup may have been replaced while the deletion waited for the lock.
        let collect = async { self.collect(&dir, &lock, &self.without_namesakes(&dir, names, ids).await?).await };
        let result = lock.guard(collect).await;
        lock.release().await;
        result
    }

    async fn without_namesakes(
        &self,
        dir: &VolumeDir,
        names: &[String],
        ids: &BTreeMap<String, String>,
    ) -> Result<Vec<String>> {
        let mut own = Vec::new();
        for name in names {
            match self.backup_cfg(dir, name).await {
                Ok(Some(cfg)) if cfg.id(name) != ids.get(name).map_or("", String::as_str) => {}
                Ok(_) | Err(Error::BadBackupCfg { .. }) => own.push(name.clone()),
                Err(error) => return Err(error),
            }
        }
        Ok(own)
    }

    /// Takes the exclusive lock. A full target has no room for the lock file, so the backups' own files are then
    /// removed first. That is safe without the lock, because running operations need only the blocks.
    async fn lock_for_deletion(&self, dir: &VolumeDir, names: &[String]) -> Result<Lock> {
        self.require_deletable(dir).await?;
        match self.lock_exclusively(dir).await {
            Err(Error::Target(TargetError::Full(_))) => {
                self.delete_all(names.iter().map(|name| dir.backup(name)).collect()).await?;
                self.lock_exclusively(dir).await
            }
            result => result,
        }
    }

    /// Fails if a store with object lock has credentials that cannot delete. A deletion is repeated until it succeeds,
    /// and must not exclude backups each time. The probe names an object that never exists.
    pub(crate) async fn require_deletable(&self, dir: &VolumeDir) -> Result<()> {
        if self.object_lock.is_none() {
            return Ok(());
        }
        match self.delete(&format!("{}/addax-probe.json", dir.root)).await {
            Err(Error::Target(TargetError::Denied(cause))) => Err(TargetError::Denied(format!(
                "the deletion waits for credentials that have the permission s3:DeleteObject: {cause}"
            ))
            .into()),
            result => result,
        }
    }

    pub(crate) async fn lock_exclusively(&self, dir: &VolumeDir) -> Result<Lock> {
        let lock = Lock::request(self, dir, Kind::Deletion);
        match lock.acquired().await {
            Ok(()) => Ok(lock),
            Err(error) => {
                lock.release().await;
                Err(error)
            }
        }
    }

    pub(crate) async fn delete_all(&self, keys: Vec<String>) -> Result<()> {
        concurrently(keys, self.options.concurrency, |key| async move { self.delete(&key).await }).await.map(drop)
    }

    /// Lists all backups. Unlike the catalog, it includes illegal names, because such backups also refer to blocks.
    async fn backup_names(&self, dir: &VolumeDir) -> Result<BTreeSet<String>> {
        let objects = self.list(&dir.backups()).await?.objects;
        Ok(objects.iter().filter_map(|object| layout::backup_name(&object.key)).map(str::to_owned).collect())
    }

    async fn collect(&self, dir: &VolumeDir, lock: &Lock, doomed: &[String]) -> Result<DeleteReport> {
        let (mut volume, volume_problem) = match self.volume_cfg(dir).await {
            Ok(Some(volume)) => (Some(volume), None),
            Ok(None) => (None, Some(format!("{} is missing", dir.cfg()))),
            Err(error @ Error::BadVolumeCfg { .. }) => (None, Some(error.to_string())),
            Err(error) => return Err(error),
        };
        let listed = self.backup_names(dir).await?;
        let mut remaining = self.read_remaining(dir, &listed, doomed).await?;
        remaining.mentioned.extend(doomed.iter().cloned());
        remaining.mentioned.extend(volume.iter().map(|volume| volume.last_backup_name.clone()));
        let unlisted = remaining.mentioned.difference(&listed).filter(|name| layout::is_name(name));
        let absent = |key: String| async move {
            match self.head(&key).await? {
                Some(_) => Err(Error::Inconsistent(format!("the listing of {} omits {key}", dir.backups()))),
                None => Ok(()),
            }
        };
        let unlisted: Vec<String> = unlisted.map(|name| dir.backup(name)).collect();
        concurrently(unlisted, self.options.concurrency, absent).await?;
        let expected: Vec<String> = volume.iter().map(|_| dir.cfg()).chain([lock.key.clone()]).collect();
        let stored = self.inventory(dir, &listed, &expected).await?;

        if let Some(volume) = &mut volume {
            let last = &volume.last_backup_name;
            let stays = listed.contains(last) && !doomed.contains(last);
            if !stays && (!last.is_empty() || remaining.newest.is_some()) {
                volume.last_backup_name = Default::default();
                volume.last_backup_at = Default::default();
                if let Some(newest) = remaining.newest.take() {
                    volume.last_backup_name = newest.name;
                    volume.last_backup_at = newest.time;
                    volume.labels = newest.labels;
                }
                match self.put(&dir.cfg(), to_json(volume)?).await {
                    // The write below repeats the update after space has been freed.
                    Err(Error::Target(TargetError::Full(_))) => {}
                    result => result?,
                }
            }
        }
        self.delete_all(doomed.iter().map(|name| dir.backup(name)).collect()).await?;

        let skipped = remaining.obstacle.or(volume_problem.filter(|_| !stored.is_empty()));
        let is_garbage = |checksum: &Checksum| skipped.is_none() && !remaining.referenced.contains(checksum);
        let garbage: Vec<Checksum> = stored.iter().copied().filter(is_garbage).collect();
        let deleted_blocks = garbage.len() as u64;
        let remove = |checksum| async move { self.delete(&dir.block(checksum)).await };
        concurrently(garbage, self.options.concurrency, remove).await?;
        if skipped.is_none() {
            let forget = |bad: &mut BTreeSet<Checksum>| bad.retain(|checksum| remaining.referenced.contains(checksum));
            if matches!(self.bad_blocks(dir).await?, crate::store::Fetched::Intact(_)) {
                self.update_bad_blocks(dir, forget).await?;
            }
        }
        if let Some(mut volume) = volume {
            volume.block_count = stored.len() as u64 - deleted_blocks;
            self.put(&dir.cfg(), to_json(&volume)?).await?;
        }
        Ok(DeleteReport { deleted_blocks, skipped })
    }

    /// Reads the listed backups one at a time, so that only one block map is in memory.
    async fn read_remaining(&self, dir: &VolumeDir, listed: &BTreeSet<String>, doomed: &[String]) -> Result<Remaining> {
        let mut remaining = Remaining::default();
        for name in listed {
            let is_doomed = doomed.contains(name);
            let cfg = match self.backup_cfg(dir, name).await {
                Ok(Some(cfg)) => cfg,
                Ok(None) | Err(Error::BadBackupCfg { .. }) if is_doomed => continue,
                Ok(None) => return Err(Error::Inconsistent(format!("{} is listed but missing", dir.backup(name)))),
                Err(Error::BadBackupCfg { reason, .. }) => {
                    remaining.obstacle = Some(format!("backup {name} is unreadable ({reason}); repair or delete it"));
                    continue;
                }
                Err(error) => return Err(error),
            };
            remaining.mentioned.extend(cfg.earlier_backups().iter().cloned());
            if is_doomed {
                continue;
            }
            if !cfg.is_complete() {
                remaining.obstacle = Some(format!("backup {name} is in progress; complete or delete it"));
                continue;
            }
            remaining.referenced.extend(cfg.blocks.iter().map(|entry| entry.checksum));
            let rank =
                (parse_time(&cfg.snapshot_created_at), parse_time(&cfg.created_time), cfg.earlier_backups().len());
            let supersedes = |newest: &Newest| {
                let order = cfg.addax.as_ref().zip(newest.extras.as_ref()).and_then(|(own, other)| own.order(other));
                order.map_or(newest.rank <= rank, Ordering::is_gt)
            };
            if layout::is_name(name) && remaining.newest.as_ref().is_none_or(supersedes) {
                let name = name.clone();
                let time = cfg.snapshot_created_at;
                let labels = cfg.labels;
                remaining.newest = Some(Newest { rank, extras: cfg.addax, name, time, labels });
            }
        }
        Ok(remaining)
    }

    /// Lists the whole volume and returns its blocks. The listing must show exactly the backups `listed`, and all of
    /// the keys `expected`.
    async fn inventory(
        &self,
        dir: &VolumeDir,
        listed: &BTreeSet<String>,
        expected: &[String],
    ) -> Result<Vec<Checksum>> {
        let objects = self.list_all(&dir.root).await?;
        if let Some(key) = expected.iter().find(|key| !objects.iter().any(|object| object.key == **key)) {
            return Err(Error::Inconsistent(format!("the listing of {} omits {key}", dir.root)));
        }
        let backups = objects.iter().filter(|object| is_backup(dir, &object.key));
        let backups: BTreeSet<_> =
            backups.filter_map(|object| layout::backup_name(&object.key)).map(str::to_owned).collect();
        if let Some(name) = backups.symmetric_difference(listed).next() {
            return Err(Error::Inconsistent(format!("only one of two listings shows {}", dir.backup(name))));
        }
        Ok(objects.iter().filter_map(|object| dir.block_at(&object.key)).collect())
    }
}

fn is_backup(dir: &VolumeDir, key: &str) -> bool {
    layout::backup_name(key).is_some_and(|name| dir.backup(name) == key)
}
