//! The block device interface that the store requires, and its errors.
//!
//! Offsets and lengths are in bytes and are multiples of [`Device::block_size`]. Several requests may be in flight, and
//! the device does not order them. If [`Device::write_cache`] is true, a completed write is durable only after a later
//! [`Device::flush`] completes, and a power loss may drop any subset of unflushed writes. Only the write of a
//! single block must be atomic (see [`crate::crash`]).

use std::{future::Future, pin::Pin};

/// A boxed future that is not `Send`.
pub type LocalFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// The future returned by a device call.
pub type DeviceFuture<'a, T> = LocalFuture<'a, Result<T, DeviceError>>;

/// Error of a device request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DeviceError {
    /// The device is thin-provisioned and has no space for this write.
    #[error("the device has no space left")]
    NoSpace,
    /// The device was removed.
    #[error("the device is gone")]
    Gone,
    /// The medium or the path failed.
    #[error("I/O error")]
    Io,
}

/// The block device that backs a store.
pub trait Device {
    /// Logical block size in bytes. Every request is aligned to it.
    fn block_size(&self) -> u32;

    /// Physical block size in bytes. Metadata pages are at least this large.
    fn physical_block_size(&self) -> u32 {
        self.block_size()
    }

    /// Current size in bytes. The device may be expanded.
    fn size_bytes(&self) -> u64;

    /// Whether the device has a volatile cache, so that a power loss may drop unflushed writes.
    fn write_cache(&self) -> bool;

    /// Whether [`Device::unmap`] works.
    fn can_unmap(&self) -> bool;

    /// Whether an unmapped range is known to read as zeroes, also after a crash that follows a flush.
    fn unmap_reads_zeroes(&self) -> bool;

    /// Reads `len` bytes.
    fn read(&self, offset: u64, len: usize) -> DeviceFuture<'_, Vec<u8>>;

    /// Writes `data`.
    fn write<'a>(&'a self, offset: u64, data: &'a [u8]) -> DeviceFuture<'a, ()>;

    /// Zeroes a range. Unlike an unmap, this guarantees that the range reads as zeroes.
    fn write_zeroes(&self, offset: u64, len: u64) -> DeviceFuture<'_, ()>;

    /// Deallocates a range. Called only if [`Device::can_unmap`].
    fn unmap(&self, offset: u64, len: u64) -> DeviceFuture<'_, ()>;

    /// Makes reads of a range fail until it is written again. A store calls this only on the target of a copy. The default
    /// implementation fails.
    fn write_uncorrectable(&self, _offset: u64, _len: u64) -> DeviceFuture<'_, ()> {
        Box::pin(async { Err(DeviceError::Io) })
    }

    /// Makes all previously completed writes durable.
    fn flush(&self) -> DeviceFuture<'_, ()>;

    /// Copies `len` bytes within the device; the ranges never overlap. The default implementation reads and writes at
    /// most 1 MiB at a time.
    fn copy(&self, from: u64, to: u64, len: u64) -> DeviceFuture<'_, ()> {
        Box::pin(async move {
            let mut done = 0;
            while done < len {
                let piece = (len - done).min(COPY_PIECE);
                let data = self.read(from + done, piece as usize).await?;
                self.write(to + done, &data).await?;
                done += piece;
            }
            Ok(())
        })
    }

    /// Returns the first offset at or after `offset` that may contain data; everything before it reads as zeroes. The
    /// result may be `offset` itself (the default) and must not exceed `end`. Lets recovery skip the holes of a sparse
    /// file.
    fn next_data(&self, offset: u64, end: u64) -> DeviceFuture<'_, u64> {
        debug_assert!(offset <= end);
        Box::pin(async move { Ok(offset) })
    }

    /// Whether the device is a sparse file, in which a write to a hole needs free space of the file system.
    fn is_sparse(&self) -> bool {
        false
    }

    /// Makes a range occupy space without changing its content. Called only if [`Device::is_sparse`].
    fn preallocate(&self, _offset: u64, _len: u64) -> DeviceFuture<'_, ()> {
        Box::pin(async { Ok(()) })
    }
}

/// Bytes per request in the default copy implementations.
const COPY_PIECE: u64 = 1 << 20;
