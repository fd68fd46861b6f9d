//! Backing images in Longhorn's format.
//!
//! A stored image is a file of any length, in blocks of 2 MiB of which the last can be short. Longhorn stores raw or
//! qcow2 files, and Addax always stores the raw contents. All images share one pool of blocks and one lock.
//!
//! *Invariants.*
//! - `backing-image.cfg` is written once, after all blocks. There is no in-progress marker, because Longhorn would
//!   mistake an abandoned one for a backup. The shared lock protects the blocks until then.
//! - An image is not deleted while a volume that is based on it has a backup, even an unfinished one.
//! - The pool has one record of bad blocks, like a volume (see `verify`).

use std::collections::{BTreeSet, HashSet};
use std::io;
use std::ops::Range;
use std::sync::Mutex;

use addax_nbd::ranges;
use async_trait::async_trait;
use bytes::Bytes;
use jiff::Timestamp;
use ring::digest::{Context, SHA512};
use serde::{Deserialize, Serialize};

use crate::backup::read_block;
use crate::block::{Checksum, Compression};
use crate::candidates::{Claim, Format};
use crate::format::{DEFAULT_BLOCK_SIZE, Entry, Labels, decimal, format_time, nullable, parse_time, to_json};
use crate::layout::{BACKING_IMAGE_VOLUME, check_name, file_name, is_name};
use crate::lock::{Kind, Lock};
use crate::restore::write_block;
use crate::store::METADATA_LIMIT;
use crate::transfer::{Meter, Pool, compute, concurrently, locked};
use crate::{Error, Image, Result, Sink, Source, Store, Transfer};

/// The largest image in bytes. Its block map stays below [`METADATA_LIMIT`].
const SIZE_MAX: u64 = 1 << 40;
const QCOW2_MAGIC: &[u8] = b"QFI\xfb";

/// The stored backing image that a backup of a volume depends on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct BackingImageReference {
    /// The name in the store.
    pub name: String,
    /// The SHA-512 checksum of the stored file, in hexadecimal.
    pub checksum: String,
}

/// A complete backing image in a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackingImageInfo {
    /// The name.
    pub name: String,
    /// The length of the file in bytes.
    pub size: u64,
    /// The SHA-512 checksum of the file, in hexadecimal.
    pub checksum: String,
    /// Whether the file is known to be raw. Its format must then not be probed, because a guest may have written it.
    pub raw: bool,
    /// The identity with which Addax stored the image, or an empty string.
    pub origin: String,
    /// The logical sector size that the contents require, in bytes, or 0 if none was recorded.
    pub sector_size: u32,
    /// The time at which the backup was completed.
    pub completed_at: Option<Timestamp>,
}

impl BackingImageInfo {
    /// Returns whether an image with this identity was backed up as this file, or was imported from an equal file.
    pub fn matches(&self, identity: &str) -> bool {
        !identity.is_empty() && (identity == self.checksum || identity == self.origin)
    }
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ImageCfg {
    name: String,
    #[serde(with = "decimal")]
    size: u64,
    #[serde(with = "decimal")]
    block_count: u64,
    checksum: String,
    #[serde(deserialize_with = "nullable")]
    labels: Labels,
    compression_method: String,
    created_time: String,
    /// Empty while Longhorn's backup is in progress.
    complete_time: String,
    addax_origin: String,
    addax_sector_size: u32,
    #[serde(deserialize_with = "nullable")]
    blocks: Vec<Entry>,
}

impl ImageCfg {
    fn claim(&self, _: &str) -> Option<Claim> {
        let map = crate::format::map_checksum(self.size, DEFAULT_BLOCK_SIZE, &self.blocks);
        let details = format!("{map} {} {}", self.addax_sector_size, self.addax_origin);
        (!self.complete_time.is_empty()).then(|| Claim { id: self.checksum.clone(), details })
    }

    fn parse(file: &[u8]) -> Result<Self, String> {
        crate::format::check_density(file)?;
        let mut cfg: Self = serde_json::from_slice(file).map_err(|error| error.to_string())?;
        if cfg.complete_time.is_empty() {
            return Ok(cfg);
        }
        if !(1..=SIZE_MAX).contains(&cfg.size) {
            return Err(format!("Size {} is not between 1 and {SIZE_MAX}", cfg.size));
        }
        if cfg.block_count != cfg.blocks.len() as u64 {
            return Err(format!("BlockCount is {}, but Blocks has {} entries", cfg.block_count, cfg.blocks.len()));
        }
        cfg.blocks.sort_unstable_by_key(|entry| entry.offset);
        let mut next = 0;
        for Entry { offset, .. } in &cfg.blocks {
            if *offset < next || *offset >= cfg.size || !offset.is_multiple_of(DEFAULT_BLOCK_SIZE) {
                return Err(format!("Offset {offset} is not a distinct multiple of the block size within the image"));
            }
            next = offset + DEFAULT_BLOCK_SIZE;
        }
        Ok(cfg)
    }
}

/// A complete backing image that is open for reading. As a [`Source`], it provides the verified blocks of the file.
pub struct BackingImageFile {
    store: Store,
    info: BackingImageInfo,
    pub(crate) blocks: Vec<Entry>,
    /// The offset and data of the block that was read last, which serves small sequential reads.
    recent: Mutex<Option<(u64, Bytes)>>,
}

impl BackingImageFile {
    /// Describes the image.
    pub fn info(&self) -> &BackingImageInfo {
        &self.info
    }

    /// Returns the number of blocks that a verification or a restore found missing or corrupt.
    ///
    /// # Errors
    /// The target fails.
    pub async fn known_bad_blocks(&self) -> Result<u64> {
        let dir = self.store.block_pool();
        Box::pin(self.store.count_bad_blocks(&dir, &self.blocks, DEFAULT_BLOCK_SIZE, self.info.size)).await
    }

    /// Returns whether two configuration files describe the same contents in the same way.
    pub(crate) fn has_map_of(&self, other: &Self) -> bool {
        (self.info.size, self.info.raw, &self.blocks) == (other.info.size, other.info.raw, &other.blocks)
    }

    /// Downloads the image, and returns whether it has its checksum.
    pub(crate) async fn is_intact(&self, transfer: &Transfer) -> Result<bool> {
        let meter = &Meter::new(transfer);
        let read = |offset: u64| async move {
            let (data, transferred) = self.block(offset).await?;
            meter.charge(transferred).await;
            Ok((offset, data))
        };
        match self.store.hash_blocks(self.info.size, transfer, read).await {
            Err(error) if error.bad_offset().is_some() => Ok(false),
            result => Ok(result? == self.info.checksum),
        }
    }

    /// Returns the block at an aligned offset, and the number of bytes that were downloaded.
    async fn block(&self, offset: u64) -> Result<(Bytes, u64)> {
        let length = DEFAULT_BLOCK_SIZE.min(self.info.size - offset);
        let recent = locked(&self.recent).clone();
        if let Some((_, data)) = recent.filter(|(cached, _)| *cached == offset) {
            return Ok((data, 0));
        }
        let Ok(index) = self.blocks.binary_search_by_key(&offset, |entry| entry.offset) else {
            return Ok((vec![0; length as usize].into(), 0));
        };
        let checksum = self.blocks[index].checksum;
        let dir = self.store.block_pool();
        let found = self.store.block(&dir, offset, checksum, length, &Pool::default()).await;
        if found.as_ref().is_err_and(|error| error.bad_offset().is_some()) {
            self.store.record_bad_blocks(&dir, &self.store.image_cfg_key(&self.info.name), vec![checksum]).await;
        }
        let (data, transferred) = found?;
        let data = Bytes::from(data);
        *locked(&self.recent) = Some((offset, data.clone()));
        Ok((data, transferred))
    }
}

#[async_trait]
impl Source for BackingImageFile {
    fn size(&self) -> u64 {
        self.info.size
    }

    /// Data beyond the end of the file reads as zeroes.
    async fn read(&self, mut offset: u64, mut buffer: Vec<u8>) -> io::Result<Vec<u8>> {
        let length = buffer.len();
        buffer.clear();
        while buffer.len() < length && offset < self.info.size {
            let within = offset % DEFAULT_BLOCK_SIZE;
            let (block, _) = self.block(offset - within).await.map_err(io::Error::other)?;
            let count = (block.len() - within as usize).min(length - buffer.len());
            buffer.extend_from_slice(&block[within as usize..][..count]);
            offset += count as u64;
        }
        buffer.resize(length, 0);
        Ok(buffer)
    }

    async fn extents(&self, base: Option<&str>) -> io::Result<Option<Vec<Range<u64>>>> {
        let range = |entry: &Entry| entry.offset..self.info.size.min(entry.offset + DEFAULT_BLOCK_SIZE);
        Ok(base.is_none().then(|| ranges::normalize(self.blocks.iter().map(range).collect())))
    }
}

impl Store {
    /// Returns the sorted names of the backing images, including unfinished ones.
    pub async fn list_backing_images(&self) -> Result<Vec<String>> {
        let directories = self.list(&self.images_dir()).await?.directories;
        let names: BTreeSet<_> = directories.iter().map(|key| file_name(key)).filter(|name| is_name(name)).collect();
        Ok(names.into_iter().map(str::to_owned).collect())
    }

    /// Opens a backing image and validates its block map. No block is read.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::InProgress`], [`Error::BadBackupCfg`] or [`Error::Invalid`], or the target fails.
    pub async fn backing_image(&self, name: &str) -> Result<BackingImageFile> {
        check_name("backing image", name)?;
        let key = self.image_cfg_key(name);
        let format = Format { limit: METADATA_LIMIT, parse: ImageCfg::parse, claim: ImageCfg::claim };
        let (fetched, _) = self.fetch_named(format, |name| self.image_cfg_key(name), name, None).await?;
        let cfg = fetched.or_error(|reason| Error::BadBackupCfg { key, reason })?;
        let cfg = cfg.ok_or_else(|| Error::NotFound(format!("backing image {name}")))?;
        if cfg.complete_time.is_empty() {
            return Err(Error::InProgress { backup: format!("of backing image {name}") });
        }
        let info = BackingImageInfo {
            name: name.to_owned(),
            size: cfg.size,
            checksum: cfg.checksum,
            raw: !cfg.addax_origin.is_empty(),
            origin: cfg.addax_origin,
            sector_size: cfg.addax_sector_size,
            completed_at: parse_time(&cfg.complete_time),
        };
        Ok(BackingImageFile { store: self.clone(), info, blocks: cfg.blocks, recent: Mutex::default() })
    }

    /// Like [`backing_image`](Self::backing_image), but resolves [`Error::Ambiguous`] by downloading the versions that
    /// claim `checksum`, and taking one that has it. The caller must still compare the checksum of the result.
    ///
    /// # Errors
    /// As for [`backing_image`](Self::backing_image).
    pub async fn identified_backing_image(&self, name: &str, checksum: &str) -> Result<BackingImageFile> {
        let choices = match self.backing_image(name).await {
            Err(Error::Ambiguous { choices, .. }) => choices,
            result => return result,
        };
        let mut intact: Option<BackingImageFile> = None;
        for (alias, claimed) in &choices {
            if claimed != checksum {
                continue;
            }
            let file = self.backing_image(alias).await?;
            if !Box::pin(file.is_intact(&Transfer::default())).await? {
                continue;
            }
            // The checksum does not tell whether such a file is a qcow2 image, or a disk that begins like one.
            if intact.as_ref().is_some_and(|other| other.info.raw != file.info.raw)
                && file.block(0).await?.0.starts_with(QCOW2_MAGIC)
            {
                intact = None;
                break;
            }
            intact = intact.filter(|other| other.info.raw).or(Some(file));
        }
        intact.ok_or_else(|| Error::Ambiguous { name: name.to_owned(), choices })
    }

    /// Opens the raw backing image that a backup depends on. Returns `None` if the backup is self-contained.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the image is missing, is a different one or is a qcow2 file, and otherwise as for
    /// [`backing_image`](Self::backing_image).
    pub async fn raw_backing_image_of(&self, image: &Image) -> Result<Option<BackingImageFile>> {
        let backup = image.info();
        let Some(name) = &backup.backing_image else { return Ok(None) };
        let expected = &backup.backing_image_checksum;
        let problem = match self.identified_backing_image(name, expected).await {
            Err(Error::NotFound(_)) => "is not in the backup target",
            Err(error) => return Err(error),
            Ok(file) if !expected.is_empty() && file.info.checksum != *expected => {
                "has different contents in the backup target"
            }
            Ok(file) => {
                if file.info.raw || !file.block(0).await?.0.starts_with(QCOW2_MAGIC) {
                    return Ok(Some(file));
                }
                "is stored as a qcow2 file"
            }
        };
        Err(Error::Invalid(format!(
            "backup {} holds only the changes to backing image {name:?}, which {problem}; restore the backup to a \
             volume that uses this image",
            backup.name
        )))
    }

    /// Writes the file of a backing image to a sink that reads as zeroes, and verifies the file's checksum.
    ///
    /// # Errors
    /// [`Error::MissingBlock`], [`Error::CorruptBlock`], [`Error::BadBackupCfg`], [`Error::Sink`] or
    /// [`Error::Cancelled`], or the target fails.
    pub async fn restore_backing_image(
        &self,
        file: &BackingImageFile,
        sink: &dyn Sink,
        transfer: &Transfer,
    ) -> Result<()> {
        let meter = &Meter::new(transfer);
        let copy = |offset: u64| async move {
            let (data, transferred) = file.block(offset).await?;
            meter.charge(transferred).await;
            write_block(sink, offset, data.clone(), true).await.map_err(Error::Sink)?;
            Ok((offset, data))
        };
        let checksum = transfer.run(self.hash_blocks(file.info.size, transfer, copy)).await?;
        if checksum != file.info.checksum {
            let reason = format!("the restored file has the SHA-512 checksum {checksum}, which differs from Checksum");
            return Err(Error::BadBackupCfg { key: self.image_cfg_key(&file.info.name), reason });
        }
        sink.flush().await.map_err(Error::Sink)
    }

    /// Checks that a stored image claims the contents of `source`, and not only its identity.
    ///
    /// # Errors
    /// [`Error::Conflict`] if it does not, or [`Error::Source`].
    pub async fn confirm_image_contents(
        &self,
        stored: &BackingImageInfo,
        source: &dyn Source,
        transfer: &Transfer,
    ) -> Result<()> {
        let size = source.size();
        let read = |offset: u64| async move {
            let buffer = vec![0; DEFAULT_BLOCK_SIZE.min(size - offset) as usize];
            Ok((offset, Bytes::from(source.read(offset, buffer).await.map_err(Error::Source)?)))
        };
        if self.hash_blocks(size, transfer, read).await? == stored.checksum {
            return Ok(());
        }
        Err(Error::Conflict(format!(
            "the stored backing image {0} has the identity of the image in this cluster, but other contents; check \
             who writes to the backup target, and delete the image with `addax backup image rm {0}`",
            stored.name
        )))
    }

    /// Calls `block` for each block offset of a file, and returns the SHA-512 checksum of the data that it returns.
    async fn hash_blocks<F: Future<Output = Result<(u64, Bytes)>>>(
        &self,
        size: u64,
        transfer: &Transfer,
        block: impl Fn(u64) -> F,
    ) -> Result<String> {
        let width = self.width(2 * DEFAULT_BLOCK_SIZE);
        let mut hash = Context::new(&SHA512);
        let step = width as u64 * DEFAULT_BLOCK_SIZE;
        transfer.progress.start(size);
        for start in (0..size).step_by(step as usize) {
            let end = size.min(start + step);
            let offsets: Vec<u64> = (start..end).step_by(DEFAULT_BLOCK_SIZE as usize).collect();
            let mut blocks = concurrently(offsets, width, &block).await?;
            blocks.sort_unstable_by_key(|(offset, _)| *offset);
            hash = compute(move || {
                blocks.iter().flat_map(|(_, data)| crate::cpu::pieces(data)).for_each(|piece| hash.update(piece));
                hash
            })
            .await?;
            transfer.progress.advance(end - start);
        }
        Ok(hash.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect())
    }

    /// Stores the raw contents of an image, unless the store has an image that [matches](BackingImageInfo::matches)
    /// `identity`. If a different image has the name, a suffix is added. Repeating the call resumes the upload.
    /// The blocks of a matching image are not checked; [`verify_backing_image`](Self::verify_backing_image) does that.
    /// `sector_size` is recorded with a new image, and is 0 if it is unknown.
    ///
    /// # Errors
    /// As for [`backup`](Self::backup).
    pub async fn backup_backing_image(
        &self,
        name: &str,
        identity: &str,
        sector_size: u32,
        source: &dyn Source,
        transfer: &Transfer,
    ) -> Result<BackingImageInfo> {
        if identity.is_empty() || !(1..=SIZE_MAX).contains(&source.size()) {
            let rule = format!("it must have an identity and between 1 and {SIZE_MAX} bytes");
            return Err(Error::Invalid(format!("cannot back up backing image {name}: {rule}")));
        }
        transfer.run(Box::pin(self.prepare_key())).await?;
        if let Slot::Stored(info) = self.find_slot(name, identity).await? {
            return Ok(info);
        }
        let lock = self.lock_backing_images()?;
        let upload = async {
            let mut cfg = self.upload_image(source, transfer).await?;
            // Another client may have stored this image, or taken its name, during the upload.
            cfg.name = match self.find_slot(name, identity).await? {
                Slot::Stored(info) => return Ok(info),
                Slot::Free(name) => name,
            };
            cfg.addax_origin = identity.to_owned();
            cfg.addax_sector_size = sector_size;
            self.confirm_key(&self.image_cfg_key(&cfg.name)).await?;
            self.put(&self.image_cfg_key(&cfg.name), to_json(&cfg)?).await?;
            match self.backing_image(&cfg.name).await?.info {
                info if info.matches(identity) => Ok(info),
                _ => Err(Error::Inconsistent(format!("another client replaced {}", self.image_cfg_key(&cfg.name)))),
            }
        };
        let guarded = async {
            lock.acquired().await?;
            lock.guard(upload).await
        };
        let result = transfer.run(Box::pin(guarded)).await;
        lock.release().await;
        result
    }

    /// Returns whether [`backup_backing_image`](Self::backup_backing_image) would find the image in the store.
    ///
    /// # Errors
    /// As for that function.
    pub async fn has_backing_image(&self, name: &str, identity: &str) -> Result<bool> {
        Ok(!self.is_blank().await? && matches!(self.find_slot(name, identity).await?, Slot::Stored(_)))
    }

    /// Requests the lock that keeps backing images and their blocks from being deleted.
    pub(crate) fn lock_backing_images(&self) -> Result<Lock> {
        Ok(Lock::request(self, &self.volume_dir(BACKING_IMAGE_VOLUME)?, Kind::Shared))
    }

    async fn find_slot(&self, name: &str, identity: &str) -> Result<Slot> {
        // The identity can be a checksum of the contents, which the names in an encrypted store must not reveal.
        let hash = self.hasher(&self.block_pool()).await?.checksum(identity.as_bytes()).to_string();
        let alternative = format!("{name:.31}-{hash:.8}");
        let mut free = None;
        for candidate in [name, alternative.as_str()] {
            match self.backing_image(candidate).await {
                Ok(file) if file.info.matches(identity) => return Ok(Slot::Stored(file.info)),
                Err(Error::NotFound(_)) => free = free.or(Some(candidate)),
                Ok(_) | Err(Error::InProgress { .. } | Error::BadBackupCfg { .. } | Error::Invalid(_)) => {}
                Err(error) => return Err(error),
            }
        }
        free.map(|name| Slot::Free(name.to_owned())).ok_or_else(|| {
            Error::Conflict(format!(
                "cannot back up backing image {name}: the stored images {name} and {alternative} are different or \
                 unreadable; delete one of them"
            ))
        })
    }

    /// Uploads the blocks, and returns the configuration without its name and origin.
    async fn upload_image(&self, source: &dyn Source, transfer: &Transfer) -> Result<ImageCfg> {
        let dir = &self.block_pool();
        let size = source.size();
        let created_time = format_time(self.now());
        let existing = &self.list_blocks(dir, &dir.blocks()).await?;
        let hasher = &self.hasher(dir).await?;
        let meter = &Meter::new(transfer);
        let entries = &Mutex::new(Vec::new());
        let seen = &Mutex::new(HashSet::new());
        let copy = |offset: u64| async move {
            let length = DEFAULT_BLOCK_SIZE.min(size - offset);
            let pool = Pool::default();
            let (data, checksum) = read_block(source, offset, length, hasher.clone(), &pool).await?;
            let Some(checksum) = checksum else { return Ok((offset, Bytes::from(data))) };
            locked(entries).push(Entry { offset, checksum });
            let is_duplicate = !locked(seen).insert(checksum);
            // An existing file may be the truncated remains of a crash.
            let is_stored = is_duplicate
                || existing.contains_key(&checksum) && self.block(dir, offset, checksum, length, &pool).await.is_ok();
            if !is_stored {
                // Longhorn cannot read a mixture of raw and compressed blocks, so the pool uses its default method.
                let key = dir.block(checksum);
                let file = self.encode_block(&key, Compression::Lz4, data.clone(), &pool).await?;
                meter.charge(file.len() as u64).await;
                self.put_encoded(&key, file).await?;
            }
            Ok((offset, Bytes::from(data)))
        };
        let checksum = self.hash_blocks(size, transfer, copy).await?;
        let mut blocks: Vec<Entry> = std::mem::take(&mut *locked(entries));
        blocks.sort_unstable_by_key(|entry| entry.offset);
        let intact = std::mem::take(&mut *locked(seen));
        self.update_bad_blocks(dir, |bad| bad.retain(|checksum| !intact.contains(checksum))).await?;
        Ok(ImageCfg {
            size,
            block_count: blocks.len() as u64,
            checksum,
            compression_method: Compression::Lz4.to_string(),
            created_time,
            complete_time: format_time(self.now()),
            blocks,
            ..ImageCfg::default()
        })
    }

    /// Deletes a backing image, and the blocks that no other image refers to. No block is deleted while another image
    /// is unfinished or unreadable. Deleting an image that does not exist succeeds.
    ///
    /// # Errors
    /// [`Error::Conflict`] if a backup depends on the image, and otherwise as for
    /// [`delete_backups`](Self::delete_backups).
    pub async fn delete_backing_image(&self, name: &str) -> Result<()> {
        check_name("backing image", name)?;
        let dir = self.volume_dir(BACKING_IMAGE_VOLUME)?;
        self.require_deletable(&dir).await?;
        let lock = self.lock_exclusively(&dir).await?;
        let result = lock.guard(Box::pin(self.collect_image(name))).await;
        lock.release().await;
        result
    }

    async fn require_unused(&self, name: &str) -> Result<()> {
        let directories = self.descend(&self.volumes_dir(), 3).await?;
        // The deletion's own lock is in this directory.
        let own = self.volume_dir(BACKING_IMAGE_VOLUME)?.root;
        if !directories.contains(&own) {
            return Err(Error::Inconsistent(format!("the listing of the volumes omits {own}")));
        }
        for directory in directories {
            let Ok(dir) = self.volume_dir(file_name(&directory)) else { continue };
            let volume = self.volume_cfg(&dir).await?;
            if volume.as_ref().is_some_and(|volume| volume.backing_image_name != name) {
                continue;
            }
            let has_backup = volume.is_some_and(|volume| !volume.last_backup_name.is_empty());
            if has_backup || !self.list_backups(&dir.name).await?.is_empty() {
                return Err(Error::Conflict(format!(
                    "cannot delete backing image {name}: the backups of volume {} depend on it; delete them first",
                    dir.name
                )));
            }
        }
        Ok(())
    }

    async fn collect_image(&self, name: &str) -> Result<()> {
        self.require_unused(name).await?;
        self.delete(&self.image_cfg_key(name)).await?;
        let dir = self.block_pool();
        let objects = self.list_all(&dir.root).await?;
        // An image that either of two listings shows keeps its blocks.
        let mut others = BTreeSet::from_iter(self.list_backing_images().await?);
        let directories = objects.iter().filter_map(|object| object.key.strip_suffix("/backing-image.cfg"));
        others.extend(directories.map(|directory| file_name(directory).to_owned()));
        let mut garbage: HashSet<Checksum> = objects.iter().filter_map(|object| dir.block_at(&object.key)).collect();
        for other in others {
            match self.backing_image(&other).await {
                Ok(file) => {
                    for entry in file.blocks {
                        garbage.remove(&entry.checksum);
                    }
                }
                // A file system can keep the empty directory of a deleted image.
                Err(Error::NotFound(_)) if objects.iter().all(|object| object.key != self.image_cfg_key(&other)) => {}
                Err(error @ Error::Target(_)) => return Err(error),
                Err(error) => {
                    tracing::warn!(%error, "the blocks of backing images are not collected");
                    return Ok(());
                }
            }
        }
        self.update_bad_blocks(&dir, |bad| bad.retain(|checksum| !garbage.contains(checksum))).await?;
        let keys = garbage.into_iter().map(|checksum| dir.block(checksum)).collect();
        self.delete_all(keys).await
    }
}

/// Where an image is stored, or can be stored.
enum Slot {
    Stored(BackingImageInfo),
    Free(String),
}
