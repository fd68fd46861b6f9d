//! Reads an lvol of a disk that SPDK, Longhorn v2 or Mayastor wrote as the source of an import (ADR 100).
//!
//! *Invariants.* The disk is opened read-only, and is claimed like any other [`RawFile`].
//!
//! *Failures.* An error of the device keeps its kind, so the load treats a bad sector as it does on a raw disk.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use addax_backup_store::Source;
use blobstore_format::image::{LvolReader, OpenError, ReadError};
use tokio::task::spawn_blocking;

use super::BLOCK_BYTES;
use super::local::{RawFile, read_with_deadline};

/// An lvol, including the data that it inherits from its snapshots.
pub(super) struct LvolSource(Arc<LvolReader<RawFile>>);

impl LvolSource {
    /// Opens the lvol with this name or UUID. The call blocks while it reads the metadata of the disk.
    pub fn open(disk: RawFile, name: &str) -> Result<Self, OpenError> {
        Ok(Self(Arc::new(LvolReader::open(disk, name)?)))
    }

    /// Returns the sector size in bytes that the hosts of the lvol have used.
    pub fn sector_size(&self) -> u32 {
        self.0.block_size()
    }
}

#[tonic::async_trait]
impl Source for LvolSource {
    fn size(&self) -> u64 {
        self.0.size()
    }

    async fn read(&self, offset: u64, mut buffer: Vec<u8>) -> io::Result<Vec<u8>> {
        let reader = self.0.clone();
        let read = move || match reader.read(offset, &mut buffer) {
            Ok(()) => Ok(buffer),
            Err(ReadError::Io { error, .. }) => Err(error),
            Err(error) => Err(io::Error::other(error)),
        };
        read_with_deadline(read).await
    }

    async fn extents(&self, _base: Option<&str>) -> io::Result<Option<Vec<Range<u64>>>> {
        let reader = self.0.clone();
        spawn_blocking(move || Some(reader.extents(BLOCK_BYTES))).await.map_err(io::Error::other)
    }
}
