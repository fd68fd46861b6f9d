//! Random access to the content of a complete backup.
//!
//! An [`Image`] holds the validated block map and no lock. If its backup is deleted, reads fail; they never return
//! other data, because every block is verified. Unlisted blocks read as zeroes.

use std::collections::{HashSet, VecDeque};
use std::fmt;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use addax_nbd::ranges;
use tokio::sync::{OnceCell, Semaphore};

use crate::block::Checksum;
use crate::format::BackupCfg;
use crate::layout::VolumeDir;
use crate::transfer::{Pool, locked};
use crate::{BackupInfo, Error, Result, Store};

/// The bytes of recently read blocks that an image keeps.
const CACHE_SIZE: u64 = 32 << 20;
/// The number of bad blocks that the reads of an image record. Each one rewrites the whole record.
const RECORDED_MAX: usize = 1024;

/// A complete backup that is open for reading. Clones share the block map and the cache.
#[derive(Clone)]
pub struct Image(pub(crate) Arc<Content>);

pub(crate) struct Content {
    store: Store,
    pub dir: VolumeDir,
    info: BackupInfo,
    pub cfg: BackupCfg,
    /// Blocks from the least to the most recently used. Concurrent readers of a block share one download.
    cache: Mutex<VecDeque<(Checksum, Arc<OnceCell<Vec<u8>>>)>>,
    readers: Semaphore,
    /// The bad blocks that were recorded, and need not be recorded again when a read is retried.
    recorded: Mutex<HashSet<Checksum>>,
}

impl Store {
    /// Opens a backup and validates its block map. No block is read.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::InProgress`], [`Error::Ambiguous`], [`Error::BadBackupCfg`] or
    /// [`Error::BadVolumeCfg`], or the target fails.
    pub async fn image(&self, volume: &str, backup: &str) -> Result<Image> {
        self.open_image(volume, backup, None).await
    }

    pub(crate) async fn open_image(&self, volume: &str, backup: &str, id: Option<&str>) -> Result<Image> {
        let dir = self.volume_dir(volume)?;
        let (info, cfg) = self.describe(&dir, backup, id).await?;
        if !cfg.is_complete() {
            return Err(Error::InProgress { backup: backup.to_owned() });
        }
        let BackupInfo { size, block_size, .. } = info;
        if !info.exact_size && !size.is_multiple_of(block_size) {
            let reason = format!("Size {size} is not a multiple of the block size {block_size}");
            return Err(Error::BadVolumeCfg { key: dir.cfg(), reason });
        }
        if let Some(last) = cfg.blocks.last().filter(|last| last.offset >= size) {
            let reason = format!("Offset {} is beyond the size {size} in volume.cfg", last.offset);
            return Err(Error::BadBackupCfg { key: dir.backup(backup), reason });
        }
        let readers = Semaphore::new(self.width(block_size));
        Ok(Image(Arc::new(Content {
            store: self.clone(),
            dir,
            info,
            cfg,
            cache: Mutex::default(),
            readers,
            recorded: Mutex::default(),
        })))
    }
}

impl Image {
    /// Describes the backup.
    pub fn info(&self) -> &BackupInfo {
        &self.0.info
    }

    /// Returns the size in bytes.
    pub fn size(&self) -> u64 {
        self.0.info.size
    }

    /// Returns the ascending byte ranges that the backup lists. Everything else reads as zeroes.
    pub fn extents(&self) -> Vec<Range<u64>> {
        ranges::normalize(self.0.cfg.blocks.iter().map(|entry| self.block_range(entry.offset)).collect())
    }

    /// Returns the part of a block that is within the image.
    pub(crate) fn block_range(&self, offset: u64) -> Range<u64> {
        offset..self.size().min(offset + self.info().block_size)
    }

    /// Fills `buffer` with the data at the byte `offset`. Neither needs to be aligned.
    ///
    /// # Errors
    /// [`Error::MissingBlock`], [`Error::CorruptBlock`], [`Error::Invalid`] for a range beyond the size, or the target
    /// fails.
    pub async fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<()> {
        self.read(offset, buffer, true).await.map(drop)
    }

    /// Returns the number of compressed bytes that the call has downloaded.
    pub(crate) async fn read(&self, mut offset: u64, mut buffer: &mut [u8], caches_whole_blocks: bool) -> Result<u64> {
        let downloaded = AtomicU64::new(0);
        let Content { store, dir, info, cfg, readers, .. } = &*self.0;
        if offset.checked_add(buffer.len() as u64).is_none_or(|end| end > info.size) {
            let length = buffer.len();
            return Err(Error::Invalid(format!("{length} bytes at offset {offset} exceed the size {}", info.size)));
        }
        while !buffer.is_empty() {
            let within = offset % info.block_size;
            let (piece, rest) = buffer.split_at_mut(buffer.len().min((info.block_size - within) as usize));
            if let Some(checksum) = cfg.block_at(offset - within) {
                let _permit = readers.acquire().await.map_err(|_| Error::Cancelled)?;
                let is_cached = caches_whole_blocks || (piece.len() as u64) < info.block_size;
                let slot = if is_cached { self.cache_slot(checksum) } else { Arc::default() };
                let download = || async {
                    let block = store.block(dir, offset - within, checksum, info.block_size, &Pool::default()).await;
                    if block.as_ref().is_err_and(|error| error.bad_offset().is_some()) {
                        Box::pin(self.record_bad_block(checksum)).await;
                    }
                    let block = block?;
                    downloaded.fetch_add(block.1, Ordering::Relaxed);
                    Ok::<_, Error>(block.0)
                };
                piece.copy_from_slice(&slot.get_or_try_init(download).await?[within as usize..][..piece.len()]);
            } else {
                piece.fill(0);
            }
            offset += piece.len() as u64;
            buffer = rest;
        }
        Ok(downloaded.into_inner())
    }

    async fn record_bad_block(&self, checksum: Checksum) {
        let Content { store, dir, info, recorded, .. } = &*self.0;
        let is_new = {
            let recorded = locked(recorded);
            recorded.len() < RECORDED_MAX && !recorded.contains(&checksum)
        };
        if is_new && store.record_bad_blocks(dir, &dir.backup(&info.name), vec![checksum]).await {
            locked(recorded).insert(checksum);
        }
    }

    fn cache_slot(&self, checksum: Checksum) -> Arc<OnceCell<Vec<u8>>> {
        let mut cache = locked(&self.0.cache);
        let position = cache.iter().position(|(cached, _)| *cached == checksum);
        let slot = position.and_then(|position| cache.remove(position)).map(|(_, slot)| slot).unwrap_or_default();
        if cache.len() as u64 >= (CACHE_SIZE / self.info().block_size).clamp(2, 64) {
            cache.pop_front();
        }
        cache.push_back((checksum, slot.clone()));
        slot
    }
}

impl fmt::Debug for Image {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("Image").field(self.info()).finish()
    }
}
