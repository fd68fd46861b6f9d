//! Verifying and repairing stored blocks.
//!
//! A verification downloads each distinct block once. It rewrites a bad block only with data that has the block's
//! checksum, so any source is safe to use. Blocks that stay bad are recorded in `addax-bad-blocks.json` in the volume's
//! directory, which Longhorn ignores; new backups upload those blocks again instead of inheriting them. Like a restore,
//! a verification requests a shared lock but does not need it.
//!
//! A backup also needs its backing image, all of which a restore in another cluster downloads. A bad block of the image
//! therefore damages every backup that depends on the image. Such blocks are recorded in the images' block pool.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::backup::read_block;
use crate::block::{Checksum, Compression};
use crate::format::{DEFAULT_BLOCK_SIZE, Entry};
use crate::layout::VolumeDir;
use crate::lock::{Kind, Lock};
use crate::store::{Fetched, warn_of_unrecorded};
use crate::transfer::{Meter, Pool, concurrently};
use crate::{BackingImageFile, BackupInfo, Error, Result, Source, Store, TargetError, Transfer};

/// The number of a bad block's offsets at which the source is searched for the block's data.
const REPAIR_OFFSETS: usize = 16;

/// The outcome of a verification.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifyReport {
    /// The number of distinct blocks that were checked.
    pub checked_blocks: u64,
    /// The number of distinct blocks that were missing or corrupt and were rewritten from the source.
    pub repaired_blocks: u64,
    /// The number of distinct blocks that are still missing or corrupt.
    pub bad_blocks: u64,
    /// The backups whose blocks were checked. A listing can omit others.
    pub checked: BTreeSet<String>,
    /// The checked backups that list bad blocks, with the ascending byte offsets of those blocks.
    pub damaged: BTreeMap<String, Vec<u64>>,
    /// The backups whose configuration or backing image is missing or unreadable, with the reason.
    pub unreadable: BTreeMap<String, String>,
    /// Whether the store's record of bad blocks is up to date. It is not if the target is read-only or full.
    pub recorded: bool,
}

/// How the checked backups use a block.
struct Usage {
    block_size: u64,
    compression: Compression,
    offsets: Vec<u64>,
}

fn add_usage(usages: &mut HashMap<Checksum, Usage>, entry: &Entry, block_size: u64, compression: Compression) {
    let usage = usages.entry(entry.checksum).or_insert(Usage { block_size, compression, offsets: vec![] });
    if usage.offsets.len() < REPAIR_OFFSETS && !usage.offsets.contains(&entry.offset) {
        usage.offsets.push(entry.offset);
    }
}

#[derive(PartialEq)]
enum BlockHealth {
    Intact,
    Repaired,
    Bad,
}

impl Store {
    /// Verifies the blocks of the named backups, or of all complete backups of the volume, and of their backing
    /// images. Repairs bad blocks from `source` where it still holds their data. Damage is reported in the result, not as an error.
    ///
    /// # Errors
    /// [`Error::NotFound`] or [`Error::InProgress`] for the volume or a named backup, [`Error::BadVolumeCfg`],
    /// [`Error::Source`] or [`Error::Cancelled`], or the target fails.
    pub async fn verify(
        &self,
        volume: &str,
        backups: Option<&[String]>,
        source: Option<&dyn Source>,
        transfer: &Transfer,
    ) -> Result<VerifyReport> {
        let dir = self.volume_dir(volume)?;
        let names: BTreeSet<String> = match backups {
            Some(names) => names.iter().cloned().collect(),
            None => {
                let last = transfer.run(self.volume(volume)).await?.last_backup;
                transfer.run(self.list_backups(volume)).await?.into_iter().map(|entry| entry.name).chain(last).collect()
            }
        };
        let lock = Lock::request(self, &dir, Kind::Shared);
        let meter = Meter::new(transfer);
        let pool = Pool::default();
        let verification = Verification { store: self, dir, source, transfer, meter, pool };
        let result = transfer.run(verification.run(names, backups.is_none())).await;
        lock.release().await;
        result
    }

    /// Verifies the blocks of a backing image, and repairs bad blocks from `source` where it holds their data. A `quick`
    /// verification downloads only the blocks that a listing lacks or that are recorded as bad. The report has the bad
    /// offsets under the image's name.
    ///
    /// # Errors
    /// As for [`backing_image`](Self::backing_image), or [`Error::Source`] or [`Error::Cancelled`].
    pub async fn verify_backing_image(
        &self,
        name: &str,
        source: Option<&dyn Source>,
        quick: bool,
        transfer: &Transfer,
    ) -> Result<VerifyReport> {
        let verify = async { self.verify_file(&self.backing_image(name).await?, source, quick, transfer).await };
        transfer.run(verify).await
    }

    async fn verify_file(
        &self,
        file: &BackingImageFile,
        source: Option<&dyn Source>,
        quick: bool,
        transfer: &Transfer,
    ) -> Result<VerifyReport> {
        let dir = self.block_pool();
        let record = self.bad_blocks(&dir).await?;
        let mut trusted = HashMap::new();
        // A damaged record could name any block.
        if quick && !matches!(record, Fetched::Damaged(_)) {
            let bad = record.or_default();
            trusted = self.list_blocks(&dir, &dir.blocks()).await?;
            trusted.retain(|checksum, _| !bad.contains(checksum));
        }
        let mut usages = HashMap::new();
        for entry in file.blocks.iter().filter(|entry| !trusted.contains_key(&entry.checksum)) {
            add_usage(&mut usages, entry, DEFAULT_BLOCK_SIZE.min(file.info().size - entry.offset), Compression::Lz4);
        }
        let meter = Meter::new(transfer);
        let verification = Verification { store: self, dir, source, transfer, meter, pool: Pool::default() };
        let mut report = VerifyReport::default();
        let results = verification.check_all(usages, &mut report).await?;
        let mut bad = BTreeSet::new();
        for entry in file.blocks.iter().filter(|entry| results.get(&entry.checksum) == Some(&BlockHealth::Bad)) {
            bad.insert(entry.checksum);
            report.damaged.entry(file.info().name.clone()).or_default().push(entry.offset);
        }
        verification.record(&results, bad, &mut report).await?;
        Ok(report)
    }
}

fn is_unwritable(error: &Error) -> bool {
    matches!(error, Error::Target(TargetError::Denied(_) | TargetError::Full(_)))
}

struct Verification<'a> {
    store: &'a Store,
    dir: VolumeDir,
    source: Option<&'a dyn Source>,
    transfer: &'a Transfer,
    meter: Meter<'a>,
    pool: Pool,
}

impl Verification<'_> {
    async fn run(&self, names: BTreeSet<String>, all: bool) -> Result<VerifyReport> {
        let mut report = VerifyReport::default();
        let mut usages: HashMap<Checksum, Usage> = HashMap::new();
        let mut dependents: BTreeMap<String, Vec<BackupInfo>> = BTreeMap::new();
        for name in names {
            let image = match self.store.image(&self.dir.name, &name).await {
                Ok(image) => image,
                Err(Error::NotFound(_) | Error::InProgress { .. }) if all => continue,
                Err(Error::BadBackupCfg { reason, .. }) => {
                    report.unreadable.insert(name, reason);
                    continue;
                }
                Err(error @ Error::Ambiguous { .. }) => {
                    report.unreadable.insert(name, error.to_string());
                    continue;
                }
                Err(error) => return Err(error),
            };
            let info = image.info();
            for entry in &image.0.cfg.blocks {
                add_usage(&mut usages, entry, info.block_size, info.compression);
            }
            if let Some(backing_image) = &info.backing_image {
                dependents.entry(backing_image.clone()).or_default().push(info.clone());
            }
            report.checked.insert(name);
        }
        let results = self.check_all(usages, &mut report).await?;

        // The maps are read again, which also leaves out the blocks of backups that were deleted meanwhile.
        let mut bad = BTreeSet::new();
        if results.values().any(|health| *health == BlockHealth::Bad) {
            for name in std::mem::take(&mut report.checked) {
                let Some(cfg) = self.store.backup_cfg(&self.dir, &name).await? else { continue };
                report.checked.insert(name.clone());
                for entry in cfg.blocks {
                    if results.get(&entry.checksum) == Some(&BlockHealth::Bad) {
                        bad.insert(entry.checksum);
                        report.damaged.entry(name.clone()).or_default().push(entry.offset);
                    }
                }
            }
        }
        self.record(&results, bad, &mut report).await?;
        for (name, backups) in dependents {
            self.check_backing_image(&name, backups, &mut report).await?;
        }
        Ok(report)
    }

    /// Verifies a backing image, and adds the result to that of the backups that depend on it.
    async fn check_backing_image(&self, name: &str, backups: Vec<BackupInfo>, report: &mut VerifyReport) -> Result<()> {
        let file = match self.store.backing_image(name).await {
            Ok(file) => file,
            Err(error @ Error::Target(_)) => return Err(error),
            Err(error) => {
                // Longhorn does not always store the image. Only its backups lack an exact size.
                let needed = backups.into_iter().filter(|info| info.exact_size || !matches!(error, Error::NotFound(_)));
                report.unreadable.extend(needed.map(|info| (info.name, error.to_string())));
                return Ok(());
            }
        };
        let found = self.store.verify_file(&file, self.source, false, self.transfer).await?;
        report.checked_blocks += found.checked_blocks;
        report.repaired_blocks += found.repaired_blocks;
        report.bad_blocks += found.bad_blocks;
        report.recorded &= found.recorded;
        for BackupInfo { name: backup, backing_image_checksum: expected, .. } in backups {
            if !expected.is_empty() && expected != file.info().checksum {
                report.unreadable.insert(backup, format!("backing image {name} has different contents in the store"));
            } else if let Some(offsets) = found.damaged.get(name) {
                let all = report.damaged.entry(backup).or_default();
                all.extend(offsets);
                all.sort_unstable();
                all.dedup();
            }
        }
        Ok(())
    }

    /// Checks and repairs the blocks, and counts them in the report.
    async fn check_all(
        &self,
        usages: HashMap<Checksum, Usage>,
        report: &mut VerifyReport,
    ) -> Result<HashMap<Checksum, BlockHealth>> {
        self.transfer.progress.start(usages.values().map(|usage| usage.block_size).sum());
        let width = self.store.width(usages.values().map(|usage| usage.block_size).max().unwrap_or(1));
        let check = |(checksum, usage): (Checksum, Usage)| async move {
            let health = self.check(checksum, &usage).await?;
            self.transfer.progress.advance(usage.block_size);
            Ok((checksum, health))
        };
        let results: HashMap<_, _> = concurrently(Vec::from_iter(usages), width, check).await?.into_iter().collect();
        report.checked_blocks = results.len() as u64;
        report.repaired_blocks = results.values().filter(|health| **health == BlockHealth::Repaired).count() as u64;
        Ok(results)
    }

    /// Replaces the checked blocks in the store's record with the bad ones, and counts those in the report.
    async fn record(
        &self,
        results: &HashMap<Checksum, BlockHealth>,
        bad: BTreeSet<Checksum>,
        report: &mut VerifyReport,
    ) -> Result<()> {
        report.bad_blocks = bad.len() as u64;
        let update = self.store.update_bad_blocks(&self.dir, |record| {
            record.retain(|checksum| !results.contains_key(checksum));
            record.extend(&bad);
        });
        match update.await {
            Ok(()) => report.recorded = true,
            Err(error) if !is_unwritable(&error) => return Err(error),
            Err(error) if report.bad_blocks > 0 => warn_of_unrecorded(&self.dir, &error),
            Err(_) => {}
        }
        Ok(())
    }

    async fn check(&self, checksum: Checksum, usage: &Usage) -> Result<BlockHealth> {
        match self.store.block(&self.dir, usage.offsets[0], checksum, usage.block_size, &self.pool).await {
            Ok((data, transferred)) => {
                self.pool.give(data);
                self.meter.charge(transferred).await;
                return Ok(BlockHealth::Intact);
            }
            Err(error) if error.bad_offset().is_some() => tracing::warn!(volume = self.dir.name, %error, "bad block"),
            Err(error) => return Err(error),
        }
        let Some(source) = self.source else { return Ok(BlockHealth::Bad) };
        let hasher = self.store.hasher(&self.dir).await?;
        for &offset in &usage.offsets {
            if offset >= source.size() {
                continue;
            }
            let (data, found) = read_block(source, offset, usage.block_size, hasher.clone(), &self.pool).await?;
            if found.unwrap_or_else(|| hasher.checksum(&data)) != checksum {
                self.pool.give(data);
                continue;
            }
            let key = self.dir.block(checksum);
            let file = self.store.encode_block(&key, usage.compression, data, &self.pool).await?;
            self.meter.charge(file.len() as u64).await;
            return match self.store.put_encoded(&key, file).await {
                Ok(()) => Ok(BlockHealth::Repaired),
                Err(error) if is_unwritable(&error) => Ok(BlockHealth::Bad),
                Err(error) => Err(error),
            };
        }
        Ok(BlockHealth::Bad)
    }
}
