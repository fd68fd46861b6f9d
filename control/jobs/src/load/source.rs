//! The sources of loads. This file reads backups, and `import` reads other disks.
//!
//! *Invariants.* A read returns the source's data or an error, and never zeroes in place of data.

use std::ops::Range;
use std::sync::Arc;

use addax_backup_store::{BackingImageFile, Error, Image, Source, Store};
use addax_proto::backup_v1 as pb;
use tonic::Status;

use super::import::Import;
use super::ranges::Ranges;
use crate::image_backup::is_based_on;
use crate::object_lock;
use crate::targets::Client;
use crate::{limits, store_error};

/// What is needed to open a source.
pub(super) enum Location {
    Backup {
        client: Arc<Client>,
        lock: Option<pb::ObjectLock>,
        as_of_unix_ms: i64,
        task: Box<pb::RestoreTask>,
        bytes_per_second: u64,
    },
    Import(Import),
}

/// An open source.
pub(super) struct Origin {
    /// The identity that the facts record.
    pub id: String,
    /// The number of bytes at the start of the volume that the source defines.
    pub size: u64,
    /// The ranges that must be copied, if they are known.
    pub extents: Option<Vec<Range<u64>>>,
    /// The offset from which the unwritten volume reads as zeroes, rather than as its backing image.
    pub blank_from: u64,
    pub reader: Box<dyn Reader>,
}

/// Why a block cannot be read.
#[derive(Debug)]
pub(super) enum ReadError {
    /// The source did not respond.
    Unreachable(String),
    /// The source must be opened again.
    Lost(String),
    /// The block is missing or corrupt.
    Bad(String),
}

/// Reads the blocks of a source.
#[tonic::async_trait]
pub(super) trait Reader: Send + Sync {
    /// Returns the data of a range, padded with zeroes, and the number of bytes that were transferred for it.
    async fn read(&self, range: Range<u64>) -> Result<(Vec<u8>, u64), ReadError>;

    /// Keeps others from deleting the source while it runs. It never returns.
    async fn protect(&self) {
        std::future::pending().await
    }
}

impl Location {
    pub async fn open(&self) -> Result<Origin, Status> {
        match self {
            Self::Backup { client, lock, as_of_unix_ms, task, .. } => {
                open_backup(object_lock::configure(client.store(false), *lock, *as_of_unix_ms)?, task).await
            }
            Self::Import(import) => import.open().await,
        }
    }

    /// Returns the limit on the background copy in bytes per second, or 0.
    pub fn bytes_per_second(&self) -> u64 {
        match self {
            Self::Backup { bytes_per_second, .. } => *bytes_per_second,
            Self::Import(_) => 0,
        }
    }

    /// Whether a source that is open at this location also serves for `other`.
    pub fn equals(&self, other: &Self) -> bool {
        match (self, other) {
            (
                Self::Backup { client, as_of_unix_ms: time, task, .. },
                Self::Backup { client: other_client, as_of_unix_ms: other_time, task: other_task, .. },
            ) => {
                Arc::ptr_eq(client, other_client)
                    && time == other_time
                    && task.backing_image == other_task.backing_image
            }
            (Self::Import(import), Self::Import(other)) => import == other,
            _ => false,
        }
    }
}

/// A backup, and its backing image unless the volume has the same one.
struct BackupReader {
    image: Image,
    listed: Ranges,
    below: Option<BackingImageFile>,
    /// Whether the unwritten volume has the contents of the blocks that the backup does not list.
    has_same_image: bool,
}

async fn open_backup(store: Store, task: &pb::RestoreTask) -> Result<Origin, Status> {
    let image =
        store.identified_image(&task.stored_volume, &task.backup, &task.backup_id).await.map_err(store_error)?;
    let local_size = task.backing_image.as_ref().map_or(0, |local| local.size_bytes);
    let has_same_image = match &task.backing_image {
        Some(local) => is_based_on(&store, image.info(), local).await?,
        None => false,
    };
    // A load replaces whole blocks, so it needs the stored image also to complete smaller blocks of the backup.
    let is_needed = !has_same_image || image.info().block_size < super::BLOCK_BYTES;
    let below = if is_needed { store.raw_backing_image_of(&image).await.map_err(store_error)? } else { None };
    let mut extents = image.extents();
    let listed = extents.iter().cloned().collect();
    if !has_same_image {
        extents.push(0..local_size);
        if let Some(file) = &below {
            let stored = file.extents(None).await.map_err(|error| store_error(Error::Source(error)))?;
            extents.extend(stored.unwrap_or_else(|| std::iter::once(0..file.size()).collect()));
        }
    }
    Ok(Origin {
        id: task.backup_id.clone(),
        size: image.size().max(local_size),
        extents: Some(extents),
        blank_from: local_size,
        reader: Box::new(BackupReader { image, listed, below, has_same_image }),
    })
}

#[tonic::async_trait]
impl Reader for BackupReader {
    async fn read(&self, range: Range<u64>) -> Result<(Vec<u8>, u64), ReadError> {
        let mut data = vec![0; (range.end - range.start) as usize];
        let stored = range.start..range.end.min(self.image.size());
        let part_of = |part: &Range<u64>| (part.start - range.start) as usize..(part.end - range.start) as usize;
        let mut transferred = 0;
        for part in self.listed.within(&stored) {
            transferred += self.image.read_once(part.start, &mut data[part_of(&part)]).await.map_err(classify)?;
        }
        for part in self.listed.gaps(&stored) {
            match &self.below {
                Some(file) => {
                    let failed =
                        |error: std::io::Error| classify(error.downcast::<Error>().unwrap_or_else(Error::Source));
                    let found = file.read(part.start, vec![0; part_of(&part).len()]).await.map_err(failed)?;
                    data[part_of(&part)].copy_from_slice(&found);
                    transferred += found.len() as u64;
                }
                // The volume has this block already, which the extents of this origin are about to show.
                None if self.has_same_image => return Err(ReadError::Lost("the backing image has changed".to_owned())),
                None => {}
            }
        }
        Ok((data, transferred))
    }

    async fn protect(&self) {
        match self.image.protect().await {}
    }
}

fn classify(error: Error) -> ReadError {
    let text = limits::shorten(&error);
    if error.bad_offset().is_some() { ReadError::Bad(text) } else { ReadError::Unreachable(text) }
}
