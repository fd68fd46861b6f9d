//! The sources of loads. This file reads backups, and `import` reads other disks.
//!
//! *Invariants.* A read returns the source's data or an error, and never zeroes in place of data.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use addax_backup_store::{Error, LoadLock, Overlay, Source, Store, TargetError};
use addax_proto::backup_v1 as pb;
use tonic::Status;

use super::import::Import;
use super::ranges::Ranges;
use super::{BLOCK_BYTES, SECTOR_BYTES};
use crate::import::contents::is_media_error;
use crate::object_lock;
use crate::restore::open_image;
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
        /// Identifies the loading volume in the name of its lock file.
        holder: String,
    },
    Import(Import),
}

/// An open source.
pub(super) struct Origin {
    /// The identity that the facts record.
    pub id: String,
    /// The digest of the identity of a file or a device, or an empty string.
    pub object: String,
    /// The number of bytes at the start of the volume that the source defines.
    pub size: u64,
    /// The ranges that must be copied, if they are known.
    pub extents: Option<Vec<Range<u64>>>,
    /// The offset from which the unwritten volume reads as zeroes, rather than as its backing image.
    pub blank_from: u64,
    pub reader: Box<dyn Source>,
}

/// The state of a source as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    Present,
    /// The store rejects the credentials or the key, or it has the backup only in hidden versions.
    Withheld,
    Absent,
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

impl ReadError {
    /// Classifies the failure of a read. A source that is late but still usable fails with `ResourceBusy`.
    pub fn new(offset: u64, error: io::Error) -> Self {
        let text = format!("cannot read the source at offset {offset}: {error}");
        match error.downcast::<Error>() {
            Ok(error) if error.bad_offset().is_some() => Self::Bad(limits::shorten(&error)),
            Ok(error) => Self::Unreachable(limits::shorten(&error)),
            Err(error) if is_media_error(&error) => Self::Bad(text),
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => Self::Unreachable(text),
            Err(_) => Self::Lost(text),
        }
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

    /// Checks the source as a whole. A stale handle or an unmounted store makes every block look bad.
    pub async fn presence(&self, origin: Option<&Origin>) -> Presence {
        let Self::Backup { client, lock, as_of_unix_ms, task, .. } = self else {
            let Some(origin) = origin else { return Presence::Absent };
            return if super::evidence::responds(&*origin.reader).await { Presence::Present } else { Presence::Absent };
        };
        let Ok(store) = object_lock::configure(client.store(false), *lock, *as_of_unix_ms) else {
            return Presence::Withheld;
        };
        match store.identified_image(&task.stored_volume, &task.backup, &task.backup_id).await {
            Ok(_) => return Presence::Present,
            Err(error) if is_withheld(&error) => return Presence::Withheld,
            Err(Error::Target(_)) => return Presence::Absent,
            Err(_) => {}
        }
        // An open image has the block map, so it does not need the backup's configuration file.
        if let Some(origin) = origin {
            return if has_blocks(origin).await { Presence::Present } else { Presence::Absent };
        }
        if lock.is_some() {
            let versions = store.as_of(jiff::Timestamp::now());
            if Box::pin(versions.identified_image(&task.stored_volume, &task.backup, &task.backup_id)).await.is_ok() {
                return Presence::Withheld;
            }
        }
        Presence::Absent
    }

    /// Returns the lock that keeps other clusters from deleting the source.
    pub fn lock(&self) -> Option<LoadLock> {
        let Self::Backup { client, lock, as_of_unix_ms, task, holder, .. } = self else { return None };
        let store = object_lock::configure(client.store(false), *lock, *as_of_unix_ms).ok()?;
        store.load_lock(&task.stored_volume, holder).ok()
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
                Self::Backup { client, lock, as_of_unix_ms: time, task, .. },
                Self::Backup {
                    client: other_client,
                    lock: other_lock,
                    as_of_unix_ms: other_time,
                    task: other_task,
                    ..
                },
            ) => {
                Arc::ptr_eq(client, other_client)
                    && time == other_time
                    && lock.is_some() == other_lock.is_some()
                    && task.backing_image == other_task.backing_image
            }
            (Self::Import(import), Self::Import(other)) => import == other,
            _ => false,
        }
    }
}

fn is_withheld(error: &Error) -> bool {
    matches!(error, Error::Key(_) | Error::Target(_))
        && !matches!(error, Error::Target(TargetError::NotFound(_) | TargetError::Unavailable(_)))
}

/// Whether the store still has any block from a sample of an open backup.
async fn has_blocks(origin: &Origin) -> bool {
    let mut offsets = super::evidence::plan(origin.extents.as_deref().unwrap_or_default()).offsets;
    offsets.dedup_by_key(|offset| *offset / BLOCK_BYTES);
    for offset in offsets {
        let start = offset - offset % BLOCK_BYTES;
        let fetched = origin.reader.fetch(start..origin.size.min(start + BLOCK_BYTES)).await;
        match fetched.map_err(|error| ReadError::new(start, error)) {
            Ok((_, 0)) | Err(ReadError::Bad(_)) => {}
            result => return result.is_ok(),
        }
    }
    false
}

/// Reads a block that has bad sectors in ever smaller parts. Returns its data, which is valid only in the returned ranges
/// and has zeroes elsewhere.
pub(super) async fn salvage(source: &dyn Source, block: Range<u64>) -> io::Result<(Vec<u8>, Ranges)> {
    let mut data = vec![0; (block.end - block.start) as usize];
    let mut readable = Ranges::default();
    for step in [64 << 10, 4096, SECTOR_BYTES] {
        // A failed read can take seconds, so a block without one readable page is not read by sector.
        if step == SECTOR_BYTES && readable.is_empty() {
            break;
        }
        for gap in readable.gaps(&block) {
            for start in gap.clone().step_by(step) {
                let part = start..gap.end.min(start + step as u64);
                match source.fetch(part.clone()).await {
                    Ok((found, _)) => {
                        data[(start - block.start) as usize..][..found.len()].copy_from_slice(&found);
                        readable.insert(part);
                    }
                    Err(error) if is_media_error(&error) => {}
                    Err(error) => return Err(error),
                }
            }
        }
    }
    Ok((data, readable))
}

async fn open_backup(store: Store, task: &pb::RestoreTask) -> Result<Origin, Status> {
    let (image, is_shared) = open_image(&store, task).await?;
    let local_size = task.backing_image.as_ref().map_or(0, |local| local.size_bytes);
    // A load replaces whole blocks, so it needs the stored image also to complete smaller blocks of the backup.
    let is_needed = !is_shared || image.info().block_size < BLOCK_BYTES;
    let below = if is_needed { store.raw_backing_image_of(&image).await.map_err(store_error)? } else { None };
    let reader = Box::new(Overlay::new(image, below, is_shared));
    let mut extents = reader.extents(None).await.map_err(|error| store_error(Error::Source(error)))?;
    if !is_shared && let Some(extents) = &mut extents {
        extents.push(0..local_size);
    }
    let size = reader.size().max(local_size);
    Ok(Origin { id: task.backup_id.clone(), object: String::new(), size, extents, blank_from: local_size, reader })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: u64 = 1000 * BLOCK_BYTES;

    /// A backup that has lost its blocks below an offset.
    struct Expired(u64);

    #[tonic::async_trait]
    impl Source for Expired {
        fn size(&self) -> u64 {
            SIZE
        }

        async fn read(&self, offset: u64, buffer: Vec<u8>) -> io::Result<Vec<u8>> {
            if offset < self.0 {
                Err(io::Error::other(Error::MissingBlock { offset, key: String::new() }))
            } else {
                Ok(buffer)
            }
        }
    }

    #[tokio::test]
    async fn an_open_backup_is_present_while_it_has_blocks() {
        for lost in [BLOCK_BYTES, SIZE / 2, SIZE] {
            let extents = Some(std::iter::once(0..SIZE).collect());
            let reader = Box::new(Expired(lost));
            let origin =
                Origin { id: String::new(), object: String::new(), size: SIZE, extents, blank_from: 0, reader };
            assert_eq!(has_blocks(&origin).await, lost < SIZE);
        }
    }

    #[test]
    fn a_store_that_rejects_requests_is_not_lost() {
        assert!(is_withheld(&Error::Target(TargetError::Rejected(String::new()))));
        assert!(is_withheld(&Error::Target(TargetError::Full(String::new()))));
        assert!(!is_withheld(&Error::Target(TargetError::Unavailable(String::new()))));
    }
}
