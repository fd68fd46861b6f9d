//! The crate's data path: splits byte ranges of a blob into per-cluster I/O.
//!
//! Each disk access based on a map lookup is counted in a store epoch ([`LoadedStore::grace`]), and each request in the
//! blob's gate. This prevents a release or a map change from freeing a cluster that is in use.

use super::{Blob, Fill, LoadedStore};
use crate::{
    error::Error,
    lost::Span,
    map::{CHUNK, Place},
    store::IN_FLIGHT,
    sync::all,
};
use blobstore_format::entry::{ALL, mask_of, runs_of};
use futures::StreamExt;
use std::{borrow::Cow, ops::Range};

/// Part of a request within one cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Piece {
    pub(super) cluster: u64,
    /// Bytes from the start of the cluster.
    pub(super) at: u64,
    len: u64,
    /// Bytes from the start of the request.
    from: u64,
}

impl Piece {
    /// The subclusters of `size` bytes that the piece overlaps.
    fn touched(self, size: u64) -> u32 {
        mask_of((self.at / size) as u32..(self.at + self.len).div_ceil(size) as u32)
    }

    /// The subclusters of `size` bytes that the piece covers completely.
    fn covered(self, size: u64) -> u32 {
        mask_of(self.at.div_ceil(size) as u32..((self.at + self.len) / size) as u32)
    }
}

/// The new content of a piece.
#[derive(Clone, Copy)]
enum Payload<'a> {
    Data(&'a [u8]),
    /// With `unmap`, the device may deallocate the range.
    Zeroes {
        unmap: bool,
    },
}

/// Number of clusters that a trim releases with one flush.
const TRIM_CLUSTERS: u64 = 8 * CHUNK;

#[cfg(test)]
thread_local! {
    /// Number of pieces that requests have been split into.
    pub(crate) static PIECES: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// Splits a byte range at cluster boundaries.
fn pieces(offset: u64, len: u64, cluster_size: u64) -> impl Iterator<Item = Piece> {
    let mut from = 0;
    std::iter::from_fn(move || {
        if from >= len {
            return None;
        }
        #[cfg(test)]
        PIECES.set(PIECES.get() + 1);
        let cluster = (offset + from) / cluster_size;
        let at = (offset + from) % cluster_size;
        let piece = Piece { cluster, at, len: (cluster_size - at).min(len - from), from };
        from += piece.len;
        Some(piece)
    })
}

impl LoadedStore {
    /// Checks that a request lies within the blob and is aligned to the I/O unit.
    pub(crate) fn check_range(&self, blob: &Blob, offset: u64, len: u64) -> Result<(), Error> {
        let unit = u64::from(self.geometry().io_unit_size);
        let size = blob.num_clusters() * self.cluster_size();
        let fits = offset.checked_add(len).is_some_and(|end| end <= size);
        if !fits || !offset.is_multiple_of(unit) || !len.is_multiple_of(unit) {
            return Err(Error::Invalid(format!(
                "a request of {len} bytes at {offset} is not within {size} bytes in units of {unit}"
            )));
        }
        Ok(())
    }

    /// The clusters that a byte range touches.
    fn clusters_of(&self, offset: u64, len: u64) -> Range<u64> {
        let size = self.cluster_size();
        offset / size..(offset + len).div_ceil(size)
    }

    pub(crate) async fn read(&self, blob: &Blob, offset: u64, len: usize) -> Result<Vec<u8>, Error> {
        self.check_range(blob, offset, len as u64)?;
        let jobs = pieces(offset, len as u64, self.cluster_size()).map(|piece| self.read_piece(blob, piece));
        let mut reads = futures::stream::iter(jobs).buffered(IN_FLIGHT);
        let mut out = Vec::with_capacity(len);
        let mut result = Ok(());
        while let Some(read) = reads.next().await {
            match read {
                Ok(bytes) => out.extend(bytes),
                Err(error) => result = result.and(Err(error)),
            }
        }
        result.map(|()| out)
    }

    async fn read_piece(&self, blob: &Blob, piece: Piece) -> Result<Vec<u8>, Error> {
        let _access = self.accesses.enter();
        let size = self.subcluster_size();
        let mut view = blob.map.view();
        let mut bytes = Vec::with_capacity(piece.len as usize);
        while (bytes.len() as u64) < piece.len {
            let at = piece.at + bytes.len() as u64;
            let (place, count) = view.locate(piece.cluster, (at / size) as u32);
            let end = (piece.at + piece.len).min((at / size + u64::from(count)) * size);
            match place {
                Place::Own(from) | Place::Ancestor(from) => {
                    let span = Span::new(from, piece.cluster * self.cluster_size() + at, end - at);
                    bytes.extend(self.read_span(blob, span).await?);
                }
                Place::Zeroes => {}
                Place::External => return Err(Error::ExternalSnapshot),
            }
            bytes.resize((end - piece.at) as usize, 0);
        }
        Ok(bytes)
    }

    pub(crate) async fn write(&self, blob: &Blob, offset: u64, data: &[u8]) -> Result<(), Error> {
        self.check_range(blob, offset, data.len() as u64)?;
        let clusters = self.clusters_of(offset, data.len() as u64);
        let is_single = clusters.end - clusters.start == 1;
        let mut jobs = pieces(offset, data.len() as u64, self.cluster_size()).map(|piece| {
            let data = &data[piece.from as usize..(piece.from + piece.len) as usize];
            self.write_piece(blob, piece, Payload::Data(data))
        });
        if is_single && let Some(job) = jobs.next() {
            return job.await;
        }
        all(IN_FLIGHT, jobs).await
    }

    /// Returns the blocks in which the disk cluster `at` stores a piece.
    pub(super) fn span_of(&self, at: u32, piece: Piece) -> Span {
        Span::new(at, piece.cluster * self.cluster_size() + piece.at, piece.len)
    }

    /// Marks a range as lost, in clusters of the blob's own.
    pub(crate) async fn write_uncorrectable(&self, blob: &Blob, offset: u64, len: u64) -> Result<(), Error> {
        self.check_range(blob, offset, len)?;
        for piece in pieces(offset, len, self.cluster_size()) {
            while blob.is_busy(piece.cluster) || !blob.map.table().entry(piece.cluster).is_plain() {
                self.allocate(blob, [piece.cluster], Fill::Urgent(ALL)).await?;
            }
            let _busy = blob.make_busy(vec![piece.cluster]);
            self.mark_lost(&[self.span_of(blob.map.table().get(piece.cluster), piece)]).await?;
        }
        Ok(())
    }

    async fn write_piece(&self, blob: &Blob, piece: Piece, payload: Payload<'_>) -> Result<(), Error> {
        let cluster = piece.cluster;
        let size = self.subcluster_size();
        let touched = piece.touched(size);
        let is_zeroing = matches!(payload, Payload::Zeroes { .. });
        let must_wait = || {
            blob.busy.borrow().contains(&cluster)
                || blob.writing.borrow().get(&cluster).is_some_and(|others| others.subclusters & touched != 0)
        };
        // The slow steps are boxed, because every first write would otherwise allocate room for them.
        loop {
            blob.busy_ended.until(|| (!must_wait()).then_some(())).await;
            let entry = blob.map.table().entry(cluster);
            let missing = touched & !entry.valid();
            let guard = self.journal.guard(blob, cluster);
            if let Some(guard) = guard.filter(|guard| guard.tentative & touched != 0) {
                // A log that is appended to in small steps would otherwise wait for two flushes in every subcluster.
                match Box::pin(self.allocate(blob, [cluster], Fill::Shown)).await {
                    // The write itself does not need the rest of the cluster.
                    Ok(()) | Err(Error::Unreadable(_)) => {}
                    Err(error) => return Err(error),
                }
                Box::pin(self.settle(guard.settled_at)).await?;
            } else if missing == 0 {
                Box::pin(self.overwrite(blob, entry.cluster(), piece, payload)).await?;
                if guard.is_none() {
                    return Ok(());
                }
                self.journal.note_detour();
                self.sync_journal().await?;
                self.release_guard(blob, cluster);
                return Ok(());
            } else if is_zeroing && blob.map.view().data(cluster) & touched == 0 {
                // A concurrent unmap has released the cluster. Its record must be written too.
                return self.sync_journal().await;
            } else if blob.takes_first_write(entry, missing, piece.covered(size))
                // A first write removes marks before it writes, which is safe only for subclusters that are not valid.
                && !self.lost.is_marked(self.span_of(entry.cluster(), piece))
            {
                if self.must_preallocate(blob, cluster, entry, missing) {
                    Box::pin(self.preallocate()).await?;
                    continue;
                }
                let data = match payload {
                    Payload::Data(data) => Cow::Borrowed(data),
                    Payload::Zeroes { .. } => Cow::Owned(vec![0; piece.len as usize]),
                };
                return self.first_write(blob, piece, missing, &data).await;
            } else {
                let fill = if is_zeroing && piece.len == self.cluster_size() { Fill::Zeroes } else { Fill::Shown };
                match Box::pin(self.allocate(blob, [cluster], fill)).await {
                    // The rest of the cluster stays shared, so that a repair of the snapshot still reaches this volume.
                    Err(Error::Unreadable(_)) => {
                        Box::pin(self.allocate(blob, [cluster], Fill::Urgent(touched))).await?;
                    }
                    allocated => allocated?,
                }
            }
        }
    }

    /// Writes to a disk cluster that the caller has just looked up.
    async fn overwrite(&self, blob: &Blob, at: u32, piece: Piece, payload: Payload<'_>) -> Result<(), Error> {
        let _access = self.accesses.enter();
        let offset = self.geometry().cluster_offset(at) + piece.at;
        match payload {
            Payload::Data(data) => self.write_data(blob, offset, data).await?,
            Payload::Zeroes { unmap } => self.zero_data(blob, offset, piece.len, unmap).await?,
        }
        self.unmark(self.span_of(at, piece)).await
    }

    /// Zeroes a range, and also deallocates it if `unmap` is set. Processes a few extent pages at a time and skips pages
    /// without data.
    pub(crate) async fn zero(&self, blob: &Blob, offset: u64, len: u64, unmap: bool) -> Result<(), Error> {
        self.check_range(blob, offset, len)?;
        let size = self.cluster_size();
        let subcluster = self.subcluster_size();
        let mut left = self.clusters_of(offset, len);
        let mut view = blob.map.view();
        loop {
            // A cluster that is being released is a hole in the map before it is one on the disk, so it has to be waited for.
            let busy = blob.busy.borrow().range(left.clone()).next().copied();
            let Some(first) = view.first_data(left.start..busy.unwrap_or(left.end)).or(busy) else { break };
            left.start = (first + 1).next_multiple_of(TRIM_CLUSTERS).min(left.end);
            let from = offset.max(first * size);
            let to = (offset + len).min(left.start * size);
            let pieces = || pieces(from, to - from, size);
            self.trim(blob, pieces().map(|p| (p.cluster, p.covered(subcluster)))).await?;
            let with_data = pieces().flat_map(|piece| {
                runs_of(view.data(piece.cluster) & piece.touched(subcluster)).map(move |run| {
                    let at = piece.at.max(u64::from(run.start) * subcluster);
                    let end = (piece.at + piece.len).min(u64::from(run.end) * subcluster);
                    Piece { at, len: end - at, ..piece }
                })
            });
            all(IN_FLIGHT, with_data.map(|piece| self.write_piece(blob, piece, Payload::Zeroes { unmap }))).await?;
        }
        // A concurrent trim may have published the zeroes that this one has found.
        self.sync_journal().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_split_at_cluster_borders() {
        let all: Vec<Piece> = pieces(3000, 6000, 4096).collect();
        let piece = |cluster, at, len, from| Piece { cluster, at, len, from };
        assert_eq!(all, [piece(0, 3000, 1096, 0), piece(1, 0, 4096, 1096), piece(2, 0, 808, 5192)]);
        assert_eq!(pieces(4096, 0, 4096).count(), 0);
    }
}
