//! Reads and writes of data with their checksums, on the store's thread.
//!
//! Each range is given in bytes of the device, and lies within one cluster. A write to a part of a block makes its checksum
//! unknown.

use super::table::{Recording, Table};
use crate::{
    blob::Blob,
    device::DeviceError,
    error::Error,
    store::{LoadedStore, read_tolerantly},
};
use blobstore_format::{
    PAGE_SIZE,
    checksums::{BLOCK, Record, Sum},
};
use std::{ops::Range, sync::atomic::Ordering};

/// Number of times that a read is repeated because of concurrent writes to its blocks. It then fails, because a slow write may
/// be the repair of the corrupt data that the read keeps finding.
const RACES_MAX: usize = 32;

pub(super) fn blocks_of(offset: u64, len: u64) -> Range<u64> {
    offset / BLOCK..(offset + len).div_ceil(BLOCK)
}

/// Returns the checksums after a write. `whole` computes that of the block at an offset within the write.
fn sums_after(offset: u64, len: u64, whole: impl Fn(usize) -> Sum) -> Vec<Sum> {
    let within = |block: u64| (block * BLOCK).checked_sub(offset).filter(|at| at + BLOCK <= len);
    blocks_of(offset, len).map(|block| within(block).map_or(Sum::UNKNOWN, |at| whole(at as usize))).collect()
}

/// A write in flight.
#[must_use = "a write holds its intents until it ends"]
pub(crate) struct Announced<'a> {
    inner: &'a LoadedStore,
    blocks: Range<u64>,
}

impl Announced<'_> {
    /// Records the result of the write, and returns it.
    pub(crate) fn end(self, result: Result<(), impl Into<Error>>) -> Result<(), Error> {
        if !self.blocks.is_empty() {
            self.inner.checksums.shared.finish(self.blocks, result.is_ok());
            self.inner.checksums.room.wake_all();
        }
        result.map_err(Into::into)
    }
}

impl LoadedStore {
    /// Whether the writes to a blob record checksums.
    pub(crate) fn records(&self, blob: &Blob) -> bool {
        self.checksums.shared.is_active() && blob.map.records_checksums()
    }

    /// Whether the reads of a blob are verified.
    pub(crate) fn verifies(&self, blob: &Blob) -> bool {
        self.checksums.shared.is_active() && blob.map.verifies_checksums()
    }

    /// Flushes if the blob has checksums. A blob needs that before it becomes read-only, because its data cannot be accepted later.
    pub(crate) async fn flush_checksums(&self, blob: &Blob) -> Result<(), Error> {
        if self.records(blob) { self.flush().await } else { Ok(()) }
    }

    /// Returns the stored checksums of some blocks.
    pub(super) async fn sums(&self, blocks: Range<u64>) -> Result<Vec<Sum>, Error> {
        loop {
            match self.table(|table| blocks.clone().map(|block| table.lookup(block)).collect()) {
                None => return Ok(blocks.map(|_| Sum::UNKNOWN).collect()),
                Some(Ok(sums)) => return Ok(sums),
                Some(Err(fetch @ super::Fetch { offset, .. })) => {
                    self.checksums.shared.install(fetch, &read_tolerantly(&*self.device, offset, BLOCK).await?);
                }
            }
        }
    }

    async fn announce_sums(&self, offset: u64, sums: &[Sum]) -> Result<Announced<'_>, Error> {
        let first = offset / BLOCK;
        self.with_room(sums.len() as u64, |table| table.begin(first, sums, Recording::Late)).await?;
        Ok(Announced { inner: self, blocks: first..first + sums.len() as u64 })
    }

    /// Notes the intent to write data of a blob.
    pub(crate) async fn announce(&self, blob: &Blob, offset: u64, data: &[u8]) -> Result<Announced<'_>, Error> {
        if !self.records(blob) {
            return Ok(Announced { inner: self, blocks: 0..0 });
        }
        let sums = sums_after(offset, data.len() as u64, |at| Sum::of(&data[at..at + PAGE_SIZE]));
        self.announce_sums(offset, &sums).await
    }

    /// Writes data of a blob.
    pub(crate) async fn write_data(&self, blob: &Blob, offset: u64, data: &[u8]) -> Result<(), Error> {
        self.announce(blob, offset, data).await?.end(self.device.write(offset, data).await)
    }

    /// Zeroes data of a blob. With `unmap`, the device may deallocate the range.
    pub(crate) async fn zero_data(&self, blob: &Blob, offset: u64, len: u64, unmap: bool) -> Result<(), Error> {
        let device = &self.device;
        let unmap = unmap && device.can_unmap() && device.unmap_reads_zeroes();
        let write = || if unmap { device.unmap(offset, len) } else { device.write_zeroes(offset, len) };
        if !self.records(blob) {
            return Ok(write().await?);
        }
        let zeroes = Sum::of(&[0; PAGE_SIZE]);
        self.announce_sums(offset, &sums_after(offset, len, |_| zeroes)).await?.end(write().await)
    }

    /// Copies whole blocks into a blob together with their checksums, so that corruption stays detectable.
    pub(crate) async fn copy_data(&self, blob: &Blob, from: u64, to: u64, len: u64) -> Result<(), Error> {
        let copy = || self.device.copy(from, to, len);
        if !self.records(blob) {
            return Ok(copy().await?);
        }
        self.announce_sums(to, &self.sums(blocks_of(from, len)).await?).await?.end(copy().await)
    }

    /// Sets the checksum of whole blocks that no entry references yet.
    pub(crate) async fn assign(&self, offset: u64, len: u64, sum: Sum) -> Result<(), Error> {
        let push = |table: &mut Table| blocks_of(offset, len).for_each(|block| table.push(Record { block, sum }));
        self.with_room(len / BLOCK, push).await.map(drop)
    }

    /// Makes the checksums of a disk cluster unknown.
    pub(crate) async fn forget_cluster(&self, at: u32) -> Result<(), Error> {
        let offset = self.geometry().cluster_offset(at);
        let sums = self.sums(blocks_of(offset, self.cluster_size())).await?;
        if sums.iter().all(|sum| *sum == Sum::UNKNOWN) {
            return Ok(());
        }
        self.assign(offset, self.cluster_size(), Sum::UNKNOWN).await
    }

    /// Reads blocks, and returns their data, their stored checksums, and the mask of those that were written meanwhile.
    async fn read_watched(&self, blocks: Range<u64>) -> Result<(Vec<u8>, Vec<Sum>, u32), Error> {
        let key = self.table(|table| table.watch(blocks.start)).unwrap_or_default();
        let read = self.read_with_sums(blocks).await;
        let written = self.table(|table| table.unwatch(key)).unwrap_or(u32::MAX);
        read.map(|(data, sums)| (data, sums, written))
    }

    async fn read_with_sums(&self, blocks: Range<u64>) -> Result<(Vec<u8>, Vec<Sum>), Error> {
        let data = self.device.read(blocks.start * BLOCK, ((blocks.end - blocks.start) * BLOCK) as usize).await?;
        Ok((data, self.sums(blocks).await?))
    }

    /// Reads data of a blob. A mismatch is an I/O error.
    pub(crate) async fn read_data(&self, blob: &Blob, offset: u64, len: usize) -> Result<Vec<u8>, Error> {
        if !self.verifies(blob) {
            return Ok(self.device.read(offset, len).await?);
        }
        let mut races = 0;
        loop {
            let (mut data, sums, written) = self.read_watched(blocks_of(offset, len as u64)).await?;
            let is_wrong = |n: usize, found: Sum| {
                let intended = || self.table(|table| table.intended(offset / BLOCK + n as u64)).flatten();
                !sums[n].admits(found) && !intended().is_some_and(|sum| sum.admits(found))
            };
            let blocks = data.chunks(PAGE_SIZE).enumerate();
            let wrong = blocks.fold(0, |mask, (n, block)| mask | u32::from(is_wrong(n, Sum::of(block))) << n);
            if wrong & !written != 0 || (wrong != 0 && races == RACES_MAX) {
                self.checksums.shared.mismatches.fetch_add(1, Ordering::Relaxed);
                tracing::debug!(lvol = blob.name(), offset, len, "data does not match its checksum");
                return Err(DeviceError::Io.into());
            }
            if wrong == 0 {
                data.drain(..(offset % BLOCK) as usize);
                data.truncate(len);
                return Ok(data);
            }
            races += 1;
        }
    }

    /// Computes the unknown checksums of some blocks, or all of them. Blocks that are written meanwhile are left alone.
    pub(super) async fn adopt(&self, blocks: Range<u64>, replace: bool) -> Result<(), Error> {
        if !replace && !self.sums(blocks.clone()).await?.contains(&Sum::UNKNOWN) {
            return Ok(());
        }
        let mut watch = self.table(|table| table.watch(blocks.start));
        let adopted = async {
            let (data, stored) = self.read_with_sums(blocks.clone()).await?;
            let found: Vec<Sum> = data.chunks(PAGE_SIZE).map(Sum::of).collect();
            let push = |table: &mut Table| {
                let written = watch.take().map_or(u32::MAX, |key| table.unwatch(key));
                for (n, (found, stored)) in found.iter().zip(&stored).enumerate() {
                    if written & 1 << n == 0 && found != stored && (replace || *stored == Sum::UNKNOWN) {
                        table.push(Record { block: blocks.start + n as u64, sum: *found });
                    }
                }
            };
            self.with_room(found.len() as u64, push).await.map(drop)
        };
        let result = adopted.await;
        watch.and_then(|key| self.table(|table| table.unwatch(key)));
        result
    }
}
