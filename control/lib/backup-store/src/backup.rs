//! Writing a backup.
//!
//! 1. The backup requests a shared lock, creates `volume.cfg` if needed, and writes its in-progress marker.
//! 2. It chooses a base, checks that the base's block files exist, and uploads the blocks that changed, are missing or
//!    are known to be bad.
//! 3. Under the lock, it confirms that its source is still valid, enlarges `volume.cfg`, replaces the marker with the
//!    block map, and updates `volume.cfg`.
//!
//! If no deletion is visible, step 2 starts while the lock settles. Nothing that the step learns before the lock is
//! held is trusted: once it is held, the backup confirms that the base and those block files still exist, and repeats
//! the step otherwise. From then on no collection can run, so every block of a committed map exists.
//!
//! A stored block is reused only if the newest backup or the base lists it, or if this backup uploaded it before an
//! interruption. Other files may be the truncated remains of a crash, and are overwritten. No request per block is
//! needed to decide that.
//!
//! In a store with object lock, only a known backup serves as the base, a complete file of the backup's own name is
//! replaced, and every reused object is locked before step 3 (see `object_lock`). A block that has no intact version is
//! uploaded by another pass.
//!
//! A backup that is based on a backing image lists the blocks that differ from the image, including blocks of zeroes.
//! Longhorn applies the image in `volume.cfg` to all backups of a volume, so that image is never changed. If a later
//! volume of the same name has another image, its backups are self-contained.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::io;
use std::sync::Mutex;

use addax_nbd::ranges;
use bytes::Bytes;
use jiff::Timestamp;

use crate::block::{self, Checksum, Compression, Hasher};
use crate::format::{
    self, Ancestor, BackupCfg, Entry, Extras, Labels, SECTOR_SIZE, VolumeCfg, format_time, parse_time, to_json,
};
use crate::layout::{self, VolumeDir, check_name};
use crate::lock::{Kind, Lock};
use crate::store::Fetched;
use crate::transfer::{Meter, Pool, compute, concurrently, locked};
use crate::{BackingImageReference, BackupInfo, Error, KnownBackup, Result, Source, Store, Transfer};

/// The number of recent backups that are considered as the base.
const BASE_CANDIDATES: usize = 32;
/// The label of a backup that may have zeroes where its snapshot was unreadable. It is never the base of another backup.
pub const LABEL_ZERO_LOST_BLOCKS: &str = "ZeroLostBlocks";
/// The number of earlier backups whose names a backup records.
const EARLIER_BACKUPS: usize = 1000;

/// The description of a backup to write.
#[derive(Clone, Debug)]
pub struct BackupRequest {
    /// The name of the volume in the store.
    pub volume: String,
    /// The name of the backup.
    pub name: String,
    /// A globally unique name for the content of the source, such as the snapshot's UUID. Later backups pass it to
    /// [`Source::extents`].
    pub snapshot: String,
    /// The snapshots of earlier attempts of this backup, which no longer exist. The request resumes such an attempt, and
    /// reuses the blocks that it uploaded. If the attempt has completed the backup, that backup is the result.
    pub dropped_snapshots: Vec<String>,
    /// The point in time that the snapshot holds. It orders backups whose ancestry does not.
    pub snapshot_created_at: Timestamp,
    /// The UID of the volume, or an empty string.
    pub volume_uid: String,
    /// The position of the snapshot in the history of the volume, or 0 if it is not known.
    pub sequence: i64,
    /// Whether the snapshot is newer than every stored backup of the volume. The sequence number is then raised above
    /// that of the previous backup, which can be higher if the volume's cluster was rolled back.
    pub is_newest: bool,
    /// The backup from which the volume was restored, followed by the ancestors of that backup. If the list is empty,
    /// that of the volume's previous backup is recorded.
    pub ancestors: Vec<Ancestor>,
    /// The logical sector size of the volume in bytes.
    pub sector_size: u64,
    /// The labels of the backup, which also replace those of the volume.
    pub labels: Labels,
    /// The name of the volume's StorageClass, or an empty string.
    pub storage_class: String,
    /// The compression, if the store does not have the volume yet.
    pub compression: Compression,
    /// The block size in bytes, if the volume has no backup yet. Longhorn supports only 2 MiB and 16 MiB.
    pub block_size: u64,
    /// Whether to read and upload all blocks, which replaces stored copies that were damaged unnoticed.
    pub full: bool,
    /// The stored backing image of the volume, and the base by which [`Source::extents`] knows its contents.
    pub backing_image: Option<(BackingImageReference, String)>,
    /// In a store with object lock, the backups of the volume that can be trusted, with the newest one first.
    pub known: Vec<KnownBackup>,
}

impl BackupRequest {
    /// Describes an incremental backup of a snapshot that was taken now, with LZ4 and 2 MiB blocks.
    pub fn new(volume: impl Into<String>, name: impl Into<String>, snapshot: impl Into<String>) -> Self {
        Self {
            volume: volume.into(),
            name: name.into(),
            snapshot: snapshot.into(),
            dropped_snapshots: Vec::new(),
            snapshot_created_at: Timestamp::now(),
            volume_uid: String::new(),
            sequence: 0,
            is_newest: false,
            ancestors: Vec::new(),
            sector_size: SECTOR_SIZE,
            labels: Labels::new(),
            storage_class: String::new(),
            compression: Compression::default(),
            block_size: format::DEFAULT_BLOCK_SIZE,
            full: false,
            backing_image: None,
            known: Vec::new(),
        }
    }

    fn check(&self, size: u64) -> Result<()> {
        check_name("backup", &self.name)?;
        format::check_block_size(self.block_size).map_err(Error::Invalid)?;
        let problem = if self.volume == layout::BACKING_IMAGE_VOLUME {
            format!("the volume name {} is reserved for Longhorn's backing images", self.volume)
        } else if self.snapshot.is_empty() {
            "the snapshot name is empty".to_owned()
        } else if !(1..=format::MAX_SIZE).contains(&size) || !size.is_multiple_of(SECTOR_SIZE) {
            format!("the size {size} is not a positive multiple of {SECTOR_SIZE} bytes")
        } else {
            return Ok(());
        };
        Err(Error::Invalid(format!("cannot create backup {}: {problem}", self.name)))
    }
}

impl Store {
    /// Backs up `source`. Repeating the request resumes an interrupted backup, and succeeds for a complete one.
    ///
    /// A failed backup leaves its in-progress marker, which suspends garbage collection for the volume until the backup
    /// is completed or deleted.
    ///
    /// # Errors
    /// [`Error::Conflict`] if the name belongs to another snapshot, [`Error::Invalid`], [`Error::BadVolumeCfg`],
    /// [`Error::Source`], [`Error::Locked`], [`Error::LockLost`] or [`Error::Cancelled`], or the target fails.
    pub async fn backup(
        &self,
        request: &BackupRequest,
        source: &dyn Source,
        transfer: &Transfer,
    ) -> Result<BackupInfo> {
        request.check(source.size())?;
        let dir = self.volume_dir(&request.volume)?;
        transfer.run(Box::pin(self.prepare_key())).await?;
        let image_lock = request.backing_image.as_ref().map(|_| self.lock_backing_images()).transpose()?;
        let lock = Lock::request(self, &dir, Kind::Shared);
        let meter = Meter::new(transfer);
        let pool = Pool::default();
        let backup = Backup { store: self, dir, lock, image_lock, request, source, transfer, meter, pool };
        let result = transfer.run(backup.run()).await;
        backup.lock.release().await;
        if let Some(lock) = backup.image_lock {
            lock.release().await;
        }
        result
    }

    /// Compresses and seals a block for [`put_encoded`](Self::put_encoded), and returns its buffer to the pool.
    pub(crate) async fn encode_block(
        &self,
        key: &str,
        method: Compression,
        data: Vec<u8>,
        pool: &Pool,
    ) -> Result<Bytes> {
        if method == Compression::None {
            return self.seal(key, data.into()).await;
        }
        let file = pool.take(data.len());
        let cipher = self.cipher(key).await?;
        let key = key.to_owned();
        // One step does both, while the file is still in the CPU cache.
        let encode = move || {
            let file = match (block::encode(method, &data, file), cipher) {
                (Ok(file), Some(cipher)) => cipher.seal(&key, file),
                (Ok(file), None) => Ok(file),
                (Err(error), _) => Err(Error::Invalid(format!("cannot compress a block: {error}"))),
            };
            (file, data)
        };
        let (file, data) = compute(encode).await?;
        pool.give(data);
        file.map(Bytes::from)
    }

    /// Lists the block files below a directory with their modification times. An empty file counts as missing.
    pub(crate) async fn list_blocks(&self, dir: &VolumeDir, directory: &str) -> Result<HashMap<Checksum, Timestamp>> {
        let objects = self.list_all(directory).await?.into_iter().filter(|object| object.size > 0);
        Ok(objects.filter_map(|object| Some((dir.block_at(&object.key)?, object.modified))).collect())
    }
}

/// Reads one block, padded with zeroes beyond the end of the source, and hashes it unless it is all zeroes.
pub(crate) async fn read_block(
    source: &dyn Source,
    offset: u64,
    block_size: u64,
    hasher: Hasher,
    pool: &Pool,
) -> Result<(Vec<u8>, Option<Checksum>)> {
    let length = block_size.min(source.size() - offset) as usize;
    let mut data = source.read(offset, pool.take(length)).await.map_err(Error::Source)?;
    if data.len() != length {
        let problem = format!("a read of {length} bytes at offset {offset} returned {} bytes", data.len());
        return Err(Error::Source(io::Error::other(problem)));
    }
    data.resize(block_size as usize, 0);
    compute(move || {
        let checksum = (!block::is_zero(&data)).then(|| hasher.checksum(&data));
        (data, checksum)
    })
    .await
}

struct Backup<'a> {
    store: &'a Store,
    dir: VolumeDir,
    lock: Lock,
    image_lock: Option<Lock>,
    request: &'a BackupRequest,
    source: &'a dyn Source,
    transfer: &'a Transfer,
    meter: Meter<'a>,
    pool: Pool,
}

/// What a backup knows about the volume's other backups.
#[derive(Default)]
struct History {
    /// The names, from the newest to the oldest.
    names: Vec<String>,
    /// The base if there is one, and otherwise the newest complete backup.
    reference: Option<(String, BackupCfg)>,
    /// The offsets of the blocks that may differ from the base, if the reference is one.
    changed: Option<Vec<u64>>,
    /// Of the backups that were read, the newest one of the same volume.
    previous: Option<Extras>,
}

/// The state of the block files during one pass.
#[derive(Default)]
struct Blocks {
    /// The blocks that are stored or being uploaded.
    stored: HashSet<Checksum>,
    /// The blocks that are in the store, as far as the pass knows, whether or not they are intact.
    files: HashSet<Checksum>,
    /// The blocks whose existence was established without the lock and does not follow from the reference.
    unconfirmed: HashSet<Checksum>,
    uploaded: HashSet<Checksum>,
    new_files: u64,
    new_bytes: u64,
    replaced_bytes: u64,
}

/// The result of uploading the blocks.
struct Pass {
    cfg: BackupCfg,
    blocks: Blocks,
    /// The reference, if it was read without the lock.
    unconfirmed_reference: Option<(String, Timestamp)>,
    /// Whether `blocks.files` comes from a complete listing.
    listed_all: bool,
}

impl Backup<'_> {
    async fn run(&self) -> Result<BackupInfo> {
        self.lock.uncontended().await?;
        let mut pass = self.pass(&[]).await?;
        self.lock.acquired().await?;
        let commit = async {
            if let Some(early) = &pass
                && !self.confirm(early).await?
            {
                pass = self.pass(&[]).await?;
            }
            self.confirm_backing_image().await?;
            if self.store.object_lock.is_some()
                && let Some(pass) = &mut pass
            {
                Box::pin(self.lock_objects(pass)).await?;
            }
            if pass.is_some() {
                self.source.confirm().await.map_err(Error::Source)?;
            }
            self.store.confirm_key(&self.dir.backup(&self.request.name)).await?;
            self.commit(pass).await
        };
        self.lock.guard(commit).await
    }

    /// Locks what the backup needs and did not upload, and uploads the blocks that have no intact version.
    async fn lock_objects(&self, pass: &mut Pass) -> Result<()> {
        let store = self.store;
        let evidence = store.evidence(&self.dir, &self.request.known).await?;
        let block_size = pass.cfg.block_size();
        let mut reused = pass.cfg.blocks.clone();
        reused.retain(|entry| !pass.blocks.uploaded.contains(&entry.checksum));
        let lost = store.lock_blocks(&self.dir, &reused, |_| block_size, &evidence, self.transfer).await?;
        if !lost.is_empty() {
            // The first map stays, because all its other blocks are locked. Another pass could choose another base.
            let repair = self.pass(&lost).await?.filter(|repair| repair.cfg.blocks == pass.cfg.blocks);
            let repair =
                repair.filter(|repair| lost.iter().all(|entry| repair.blocks.uploaded.contains(&entry.checksum)));
            let changed = || Error::Inconsistent(format!("{} changed during the backup", self.dir.root));
            let repair = repair.ok_or_else(changed)?.blocks;
            pass.blocks.uploaded.extend(repair.uploaded);
            pass.blocks.replaced_bytes += repair.new_bytes + repair.replaced_bytes;
        }
        let image = pass.cfg.addax.as_ref().and_then(|extras| extras.backing_image.as_ref());
        store.lock_image_below(image, &evidence, self.transfer).await?;
        store.lock_shared_files(Some(&self.dir), &[]).await
    }

    /// Returns whether a stored block map may be believed.
    fn trusts(&self, name: &str, cfg: &BackupCfg) -> bool {
        self.store.object_lock.is_none() || self.request.known.iter().any(|known| known.id == cfg.id(name))
    }

    /// Checks that the image still exists once no deletion is running, and has no known bad blocks (verified copies,
    /// rule 31). Later deletions see the backup's marker.
    async fn confirm_backing_image(&self) -> Result<()> {
        let (Some((image, _)), Some(lock)) = (&self.request.backing_image, &self.image_lock) else { return Ok(()) };
        lock.acquired().await?;
        match self.store.backing_image(&image.name).await {
            Ok(file) if file.info().checksum == image.checksum => match file.known_bad_blocks().await? {
                0 => Ok(()),
                bad => Err(Error::Inconsistent(format!(
                    "backing image {} has {bad} missing or corrupt blocks",
                    image.name
                ))),
            },
            Err(error @ Error::Target(_)) => Err(error),
            _ => Err(Error::Inconsistent(format!("backing image {} vanished during the backup", image.name))),
        }
    }

    /// Reads the backup's own file, and refuses that of an unrelated snapshot.
    async fn existing(&self) -> Result<Option<BackupCfg>> {
        let BackupRequest { name, volume, snapshot, dropped_snapshots, .. } = self.request;
        let is_own = |stored: &String| stored == snapshot || dropped_snapshots.contains(stored);
        match self.store.backup_cfg(&self.dir, name).await? {
            Some(cfg) if !is_own(&cfg.snapshot_name) => Err(Error::Conflict(format!(
                "backup {name} of volume {volume} already exists for snapshot {:?}, not {snapshot:?}; choose another \
                 name or delete that backup",
                cfg.snapshot_name
            ))),
            cfg => Ok(cfg),
        }
    }

    /// Uploads the blocks and builds the map, unless the backup is already complete. `lost` are blocks whose
    /// files must not be reused.
    async fn pass(&self, lost: &[Entry]) -> Result<Option<Pass>> {
        let store = self.store;
        let dir = &self.dir;
        let request = self.request;
        let size = self.source.size();
        let started_with_lock = self.lock.is_held();
        let volume = store.volume_cfg(dir).await?;
        let is_usable = |image: &BackingImageReference| {
            volume.as_ref().is_none_or(|volume| volume.backing_image().as_ref() == Some(image))
        };
        let (image, image_base) = request.backing_image.clone().filter(|(image, _)| is_usable(image)).unzip();
        let history = self.history(volume.as_ref(), image.as_ref()).await?;
        let reference = history.reference.as_ref().map(|(_, cfg)| cfg);
        let block_size = reference.map_or(request.block_size, BackupCfg::block_size);
        let resumed_at = match self.existing().await? {
            Some(cfg) if cfg.is_complete() && store.object_lock.is_none() => return Ok(None),
            Some(_) => store.head(&dir.backup(&request.name)).await?.map(|marker| marker.modified),
            None => None,
        };
        let volume = match volume {
            Some(volume) => volume,
            None => {
                self.prepare_volume(block_size, reference.map_or(request.compression, BackupCfg::compression)).await?
            }
        };
        let mut cfg = self.marker(block_size, volume.compression(), &history, image.clone());
        if resumed_at.is_none() {
            store.put(&dir.backup(&request.name), to_json(&cfg)?).await?;
        }

        let mut unconfirmed_reference = None;
        if let Some((name, _)) = history.reference.as_ref().filter(|_| !started_with_lock) {
            let modified = store.head(&dir.backup(name)).await?.map_or(Timestamp::MIN, |object| object.modified);
            unconfirmed_reference = Some((name.clone(), modified));
        }
        let referenced = reference.map_or(&[][..], |cfg| &cfg.blocks);
        let sampled = history.changed.is_some() && resumed_at.is_none() && self.sample_is_intact(referenced).await?;
        let listing = if sampled { HashMap::new() } else { store.list_blocks(dir, &dir.blocks()).await? };
        let record = store.bad_blocks(dir).await?;
        // A damaged record could name any block.
        let distrust = request.full || matches!(record, Fetched::Damaged(_));
        let mut bad = record.or_default();
        bad.extend(lost.iter().map(|entry| entry.checksum));

        let mut blocks = Blocks::default();
        let checksums = referenced.iter().map(|entry| entry.checksum);
        blocks.files = if sampled { checksums.clone().collect() } else { listing.keys().copied().collect() };
        if !distrust {
            blocks.stored.extend(checksums.filter(|checksum| blocks.files.contains(checksum)));
        }
        for (checksum, modified) in listing {
            if resumed_at.is_some_and(|start| modified >= start) && blocks.stored.insert(checksum) && !started_with_lock
            {
                blocks.unconfirmed.insert(checksum);
            }
        }
        blocks.stored.retain(|checksum| !bad.contains(checksum));

        cfg.is_incremental = history.changed.is_some();
        let offsets = match history.changed {
            Some(changed) => {
                let (inherited, offsets) = inherit(referenced, changed, &blocks.stored);
                cfg.blocks = inherited;
                offsets
            }
            None => {
                let extents = self.source.extents(image_base.as_deref()).await.map_err(Error::Source)?;
                ranges::blocks(extents.unwrap_or_else(|| std::iter::once(0..size).collect()), block_size, size)
            }
        };
        self.transfer.progress.start(offsets.len() as u64 * block_size);
        let blocks = Mutex::new(blocks);
        let compression = volume.compression();
        let copy = |offset| self.copy(offset, block_size, compression, &blocks);
        cfg.blocks.extend(concurrently(offsets.clone(), store.width(block_size), copy).await?.into_iter().flatten());
        cfg.blocks.sort_unstable_by_key(|entry| entry.offset);

        // Unlisted blocks of a volume with a backing image read as the image, so zeroes must be listed.
        let mut zeroed = match image {
            Some(_) => offsets,
            None if volume.backing_image_name.is_empty() => Vec::new(),
            None => (0..size).step_by(block_size as usize).collect(),
        };
        zeroed.retain(|offset| cfg.block_at(*offset).is_none());
        if !zeroed.is_empty() {
            let zeroes = vec![0; block_size as usize];
            let zero = store.hasher(dir).await?.checksum(&zeroes);
            self.upload(zero, zeroes, compression, &blocks).await?;
            cfg.blocks.extend(zeroed.into_iter().map(|offset| Entry { offset, checksum: zero }));
            cfg.blocks.sort_unstable_by_key(|entry| entry.offset);
        }
        let blocks = std::mem::take(&mut *locked(&blocks));
        Ok(Some(Pass { cfg, blocks, unconfirmed_reference, listed_all: !sampled }))
    }

    async fn history(&self, volume: Option<&VolumeCfg>, image: Option<&BackingImageReference>) -> Result<History> {
        let mut entries = self.store.list_backups(&self.dir.name).await?;
        entries.sort_by_key(|entry| std::cmp::Reverse(entry.modified));
        // The last backup is read directly, so that an incomplete listing does not cause a full backup.
        let last = volume.map(|volume| volume.last_backup_name.clone()).filter(|name| layout::is_name(name));
        let others = entries.into_iter().map(|entry| entry.name).filter(|name| Some(name) != last.as_ref());
        let names = last.iter().cloned().chain(others).filter(|name| *name != self.request.name).collect();
        let mut history = History { names, ..History::default() };

        let size = self.source.size();
        for name in history.names.iter().take(BASE_CANDIDATES) {
            let cfg = match self.store.backup_cfg(&self.dir, name).await {
                Ok(Some(cfg)) if cfg.is_complete() => cfg,
                Ok(_) | Err(Error::BadBackupCfg { .. }) => continue,
                Err(error) => return Err(error),
            };
            let own = cfg.addax.iter().filter(|extras| extras.volume_uid == self.request.volume_uid).cloned();
            history.previous = own.chain(history.previous.take()).max_by_key(|extras| extras.sequence);
            let block_size = history.reference.as_ref().map_or(&cfg, |(_, newest)| newest).block_size();
            let fits = match &cfg.addax {
                Some(extras) => extras.volume_size <= size && extras.backing_image.as_ref() == image,
                None => {
                    volume.is_some_and(|volume| volume.backing_image_name.is_empty())
                        && cfg.blocks.last().is_none_or(|last| last.offset + block_size <= size)
                }
            };
            if fits
                && self.trusts(name, &cfg)
                && cfg.block_size() == block_size
                && !cfg.snapshot_name.is_empty()
                && !cfg.labels.contains_key(LABEL_ZERO_LOST_BLOCKS)
                && !self.request.full
            {
                let extents = self.source.extents(Some(&cfg.snapshot_name)).await.map_err(Error::Source)?;
                history.changed = extents.map(|extents| ranges::blocks(extents, block_size, size));
            }
            if history.changed.is_some() || history.reference.is_none() {
                history.reference = Some((name.clone(), cfg));
            }
            if history.changed.is_some() || self.request.full {
                break;
            }
        }
        Ok(history)
    }

    /// Checks a random part of a large base's block files. A small base is not sampled, because it is listed anyway.
    async fn sample_is_intact(&self, base: &[Entry]) -> Result<bool> {
        let budget = self.store.options.audit_blocks;
        if base.len() as u64 <= budget {
            return Ok(false);
        }
        // The sample consists of whole first-level directories, of which there are 256.
        let first = fastrand::u8(..);
        let count = (budget * 256 / base.len() as u64).max(1) as u8;
        let list = |index: u8| async move {
            let directory = format!("{}/{:02x}", self.dir.blocks(), first.wrapping_add(index));
            self.store.list_blocks(&self.dir, &directory).await
        };
        let listings = concurrently((0..count).collect(), self.store.options.concurrency, list).await?;
        let found: HashMap<_, _> = listings.into_iter().flatten().collect();
        let mut sample = base.iter().filter(|entry| entry.checksum.0[0].wrapping_sub(first) < count).peekable();
        Ok(sample.peek().is_some() && sample.all(|entry| found.contains_key(&entry.checksum)))
    }

    fn marker(
        &self,
        block_size: u64,
        compression: Compression,
        history: &History,
        backing_image: Option<BackingImageReference>,
    ) -> BackupCfg {
        let request = self.request;
        let volume_size = self.source.size();
        let mode = if request.full { "full" } else { "incremental" };
        let previous = history.previous.as_ref();
        let least = previous.filter(|_| request.is_newest).map_or(0, |previous| previous.sequence.saturating_add(1));
        let sequence = request.sequence.max(least);
        let inherited = previous.filter(|previous| request.ancestors.is_empty() && previous.sequence <= sequence);
        BackupCfg {
            name: request.name.clone(),
            volume_name: request.volume.clone(),
            snapshot_name: request.snapshot.clone(),
            snapshot_created_at: format_time(request.snapshot_created_at),
            labels: request.labels.clone(),
            parameters: Labels::from([
                (format::BLOCK_SIZE_PARAMETER.to_owned(), block_size.to_string()),
                (format::MODE_PARAMETER.to_owned(), mode.to_owned()),
            ]),
            compression_method: compression.to_string(),
            addax: Some(Extras {
                volume_size,
                block_size,
                sector_size: request.sector_size,
                map_checksum: format::map_checksum(volume_size, block_size, &[]),
                volume_uid: request.volume_uid.clone(),
                snapshot_uuid: request.snapshot.clone(),
                sequence,
                ancestors: inherited.map_or(&request.ancestors, |previous| &previous.ancestors).clone(),
                earlier_backups: history.names.iter().take(EARLIER_BACKUPS).cloned().collect(),
                backing_image,
            }),
            ..BackupCfg::default()
        }
    }

    async fn copy(
        &self,
        offset: u64,
        block_size: u64,
        compression: Compression,
        blocks: &Mutex<Blocks>,
    ) -> Result<Option<Entry>> {
        let hasher = self.store.hasher(&self.dir).await?;
        let (data, checksum) = read_block(self.source, offset, block_size, hasher, &self.pool).await?;
        match checksum {
            Some(checksum) => self.upload(checksum, data, compression, blocks).await?,
            None => self.pool.give(data),
        }
        self.transfer.progress.advance(block_size);
        Ok(checksum.map(|checksum| Entry { offset, checksum }))
    }

    /// Uploads a block unless it is stored or in flight. A failed upload fails the pass, and with it the duplicates.
    async fn upload(
        &self,
        checksum: Checksum,
        data: Vec<u8>,
        method: Compression,
        blocks: &Mutex<Blocks>,
    ) -> Result<()> {
        if !locked(blocks).stored.insert(checksum) {
            self.pool.give(data);
            return Ok(());
        }
        let key = self.dir.block(checksum);
        let file = self.store.encode_block(&key, method, data, &self.pool).await?;
        let length = file.len() as u64;
        self.meter.charge(length).await;
        let had_lock = self.lock.is_held();
        self.store.put_encoded(&key, file.clone()).await?;
        self.pool.reclaim(file);

        let mut blocks = locked(blocks);
        blocks.uploaded.insert(checksum);
        if !had_lock {
            blocks.unconfirmed.insert(checksum);
        }
        if blocks.files.insert(checksum) {
            blocks.new_files += 1;
            blocks.new_bytes += length;
        } else {
            blocks.replaced_bytes += length;
        }
        Ok(())
    }

    /// Returns whether everything that a pass relied on before the lock was held still exists.
    async fn confirm(&self, pass: &Pass) -> Result<bool> {
        let store = self.store;
        let dir = &self.dir;
        if let Some((name, modified)) = &pass.unconfirmed_reference
            && store.head(&dir.backup(name)).await?.is_none_or(|object| object.modified != *modified)
        {
            return Ok(false);
        }
        let mut doubtful: Vec<Checksum> = pass.blocks.unconfirmed.iter().copied().collect();
        // One listing is cheaper than a request per block, unless the volume has many other blocks.
        if doubtful.len() > store.options.concurrency && pass.blocks.files.len() <= 4 * doubtful.len() {
            let listing = store.list_blocks(dir, &dir.blocks()).await?;
            doubtful.retain(|checksum| !listing.contains_key(checksum));
        }
        let exists = |checksum| async move { Ok(store.head(&dir.block(checksum)).await?.is_some()) };
        Ok(concurrently(doubtful, store.options.concurrency, exists).await?.into_iter().all(|exists| exists))
    }

    /// Creates `volume.cfg` or enlarges its size. The size never shrinks, because older backups restore at that size.
    async fn prepare_volume(&self, block_size: u64, compression: Compression) -> Result<VolumeCfg> {
        let image = self.request.backing_image.as_ref().map(|(image, _)| image);
        let mut volume = self.store.volume_cfg(&self.dir).await?.unwrap_or_else(|| VolumeCfg {
            name: self.request.volume.clone(),
            labels: self.request.labels.clone(),
            created_time: format_time(self.store.now()),
            compression_method: compression.to_string(),
            storage_class_name: self.request.storage_class.clone(),
            backing_image_name: image.map(|image| image.name.clone()).unwrap_or_default(),
            backing_image_checksum: image.map(|image| image.checksum.clone()).unwrap_or_default(),
            data_engine: "v1".to_owned(),
            ..VolumeCfg::default()
        });
        let size = volume.size.max(self.source.size()).next_multiple_of(block_size);
        if size != volume.size {
            volume.size = size;
            self.store.put(&self.dir.cfg(), to_json(&volume)?).await?;
        }
        Ok(volume)
    }

    /// Orders a backup and the volume's last backup by their recorded ancestry.
    async fn order(&self, backup: &BackupCfg, volume: &VolumeCfg) -> Result<Option<std::cmp::Ordering>> {
        let last = &volume.last_backup_name;
        let Some(own) = backup.addax.as_ref().filter(|own| own.sequence > 0 && layout::is_name(last)) else {
            return Ok(None);
        };
        match self.store.backup_cfg(&self.dir, last).await {
            Ok(last) => Ok(last.and_then(|last| own.order(&last.addax?))),
            Err(Error::BadBackupCfg { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn commit(&self, pass: Option<Pass>) -> Result<BackupInfo> {
        let store = self.store;
        let dir = &self.dir;
        let request = self.request;
        let (cfg, counted) = match (self.existing().await?, pass) {
            (Some(cfg), _) if cfg.is_complete() && store.object_lock.is_none() => (cfg, None),
            (Some(_), Some(Pass { mut cfg, blocks, listed_all, .. })) => {
                let block_size = cfg.block_size();
                self.prepare_volume(block_size, cfg.compression()).await?;
                store.update_bad_blocks(dir, |bad| bad.retain(|checksum| !blocks.uploaded.contains(checksum))).await?;
                cfg.created_time = format_time(self.store.now());
                cfg.size = cfg.blocks.len() as u64 * block_size;
                cfg.newly_uploaded_data_size = blocks.new_bytes;
                cfg.re_uploaded_data_size = blocks.replaced_bytes;
                if let Some(extras) = &mut cfg.addax {
                    extras.map_checksum = extras.checksum_of(&cfg.blocks);
                }
                store.put(&dir.backup(&request.name), to_json(&cfg)?).await?;
                (cfg, Some((listed_all.then_some(blocks.files.len() as u64), blocks.new_files)))
            }
            // The target was emptied, unmounted or replaced, or the backup was deleted before the lock was held.
            _ => return Err(Error::Inconsistent(format!("{} vanished during the backup", dir.backup(&request.name)))),
        };

        let total = match counted {
            Some((total, _)) => total,
            None => Some(store.list_blocks(dir, &dir.blocks()).await?.len() as u64),
        };
        let old = self.prepare_volume(cfg.block_size(), cfg.compression()).await?;
        let mut volume = old.clone();
        volume.block_count = total.unwrap_or(old.block_count + counted.map_or(0, |(_, added)| added));
        let order = self.order(&cfg, &old).await?;
        if order.map_or_else(|| supersedes(&cfg, &old, counted.is_some(), self.store.now()), std::cmp::Ordering::is_gt)
        {
            volume.last_backup_name = request.name.clone();
            volume.last_backup_at = cfg.snapshot_created_at.clone();
            volume.labels = cfg.labels.clone();
            volume.storage_class_name = request.storage_class.clone();
        }
        if volume != old {
            store.put(&dir.cfg(), to_json(&volume)?).await?;
        }
        Ok(BackupInfo::new(dir, &request.name, &cfg, &volume, &BTreeSet::new()))
    }
}

/// Splits a base into the entries that a backup inherits and the ascending offsets that the backup must read.
fn inherit(base: &[Entry], mut changed: Vec<u64>, stored: &HashSet<Checksum>) -> (Vec<Entry>, Vec<u64>) {
    let unchanged = base.iter().filter(|entry| changed.binary_search(&entry.offset).is_err());
    let (inherited, lost): (Vec<Entry>, Vec<Entry>) = unchanged.partition(|entry| stored.contains(&entry.checksum));
    changed.extend(lost.iter().map(|entry| entry.offset));
    changed.sort_unstable();
    (inherited, changed)
}

/// Decides by time whether a backup becomes the volume's last backup. Longhorn's standby volumes follow that name, so
/// neither a backup of an older snapshot nor a repeated request may move it backward. A time in the future comes from a
/// wrong clock.
fn supersedes(backup: &BackupCfg, volume: &VolumeCfg, just_completed: bool, now: Timestamp) -> bool {
    let Some(last) = parse_time(&volume.last_backup_at).filter(|_| !volume.last_backup_name.is_empty()) else {
        return true;
    };
    let own = parse_time(&backup.snapshot_created_at).unwrap_or(Timestamp::MIN);
    let is_later = just_completed || backup.earlier_backups().contains(&volume.last_backup_name);
    own > last || is_later && (own == last || last > now)
}
