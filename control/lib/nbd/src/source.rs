//! The read-only device that an NBD server exports, and that backups, imports and loads copy.
//!
//! A caller may issue several calls at a time. Offsets and lengths are in bytes. An implementation that can hang must
//! apply its own deadline.

use std::io;
use std::ops::Range;

use async_trait::async_trait;

/// A snapshot, a backup or a foreign disk to copy. Its content must not change.
#[async_trait]
pub trait Source: Send + Sync {
    /// Returns the size in bytes.
    fn size(&self) -> u64;

    /// Fills all of `buffer` with the data at `offset` and returns it. The range is within the size, and the previous
    /// content of the buffer is arbitrary.
    async fn read(&self, offset: u64, buffer: Vec<u8>) -> io::Result<Vec<u8>>;

    /// Returns the ranges that may differ from a base snapshot, including discarded ranges, in any order. Without
    /// a base, it returns the ranges that may differ from zeroes. `None` means that the source cannot compare with that
    /// base; for a call without a base, the caller then reads everything.
    async fn extents(&self, _base: Option<&str>) -> io::Result<Option<Vec<Range<u64>>>> {
        Ok(None)
    }

    /// Fails unless all earlier reads and extents are valid. A backup calls it after its last read, because a snapshot
    /// can be dropped while it is read.
    async fn confirm(&self) -> io::Result<()> {
        Ok(())
    }

    /// Reads a range that is needed only once. Returns its data, padded with zeroes beyond the size, and the number of
    /// bytes that were transferred for it.
    async fn fetch(&self, range: Range<u64>) -> io::Result<(Vec<u8>, u64)> {
        let length = range.end.min(self.size()).saturating_sub(range.start);
        let mut data = if length == 0 { Vec::new() } else { self.read(range.start, vec![0; length as usize]).await? };
        data.resize((range.end - range.start) as usize, 0);
        Ok((data, length))
    }
}
