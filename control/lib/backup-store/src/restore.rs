//! Restoring an [`Image`] or copying a [`Source`] into a [`Sink`].
//!
//! Each distinct block is downloaded once, verified, and written to all its offsets. After a failure the sink holds a
//! mixture of old and new blocks; repeating the restore in the same mode, or in [`Mode::Compare`], completes it.
//!
//! A restore requests a shared lock so that deletions wait for it, but neither waits for the lock nor needs it: a
//! deletion spares the blocks of existing backups, and verification detects the loss of any other block.

use std::collections::HashMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Mutex;

use addax_nbd::ranges;
use bytes::Bytes;

use crate::block::{Checksum, is_zero};
use crate::lock::{Kind, Lock};
use crate::transfer::{Meter, Pool, compute, concurrently, locked};
use crate::{Error, FileSink, Image, Result, SECTOR_SIZE, Sink, Source, Store, Transfer};

/// The unit in bytes in which zeroes within a block are skipped, so that an empty sink stays sparse.
const HOLE_SIZE: usize = 64 << 10;
/// The size in bytes and the number of the blocks that [`copy`] has in flight.
const COPY_SIZE: u64 = 1 << 20;
const COPY_WIDTH: usize = 8;

/// What a sink holds before a restore.
#[derive(Clone, Copy, Debug)]
pub enum Mode<'a> {
    /// The sink reads as zeroes, or as the backing image if one is given.
    Empty,
    /// The sink holds exactly this image. Only differing blocks are downloaded, and vanished blocks are zeroed.
    Increment(&'a Image),
    /// The sink holds anything. Its blocks are read and hashed, only differing blocks are downloaded, and everything
    /// that the backup does not list is zeroed, even beyond the size of the image.
    Compare,
    /// Like [`Compare`](Self::Compare), but blocks that match are written too. The sink is a mirror that may be corrupt,
    /// and a read shows only one of its replicas.
    Overwrite,
}

/// The outcome of a restore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestoreReport {
    /// The ascending byte offsets of the missing or corrupt blocks, which read as zeroes in the sink. The list is
    /// empty unless the restore was asked to keep going.
    pub bad_offsets: Vec<u64>,
}

impl Store {
    /// Makes the content of `sink` equal to `image`, and flushes the sink. With `keep_going`, bad blocks are reported
    /// instead of ending the restore. Bad blocks are also recorded in the store if the target is writable.
    ///
    /// With a `backing_image`, the blocks that the backup does not list get its contents instead of zeroes. They are
    /// written only if they differ, so a clone of the image stays thin.
    ///
    /// # Errors
    /// [`Error::MissingBlock`] or [`Error::CorruptBlock`] with the lowest bad offset, [`Error::NotFound`] if the backup
    /// was deleted meanwhile, [`Error::Source`], [`Error::Sink`] or [`Error::Cancelled`], or the target fails.
    pub async fn restore(
        &self,
        image: &Image,
        backing_image: Option<&dyn Source>,
        sink: &dyn Sink,
        mode: Mode<'_>,
        keep_going: bool,
        transfer: &Transfer,
    ) -> Result<RestoreReport> {
        let lock = Lock::request(self, &image.0.dir, Kind::Shared);
        let meter = Meter::new(transfer);
        let pool = Pool::default();
        let bad = Mutex::default();
        let restore = Restore { store: self, image, backing_image, sink, mode, keep_going, transfer, meter, pool, bad };
        let result = transfer.run(restore.run()).await;
        lock.release().await;
        result
    }

    /// Writes `image` to a sparse raw file, replacing the file's content. A failed export leaves a partial file.
    /// The blocks that the backup does not list come from `backing_image`.
    ///
    /// # Errors
    /// As for [`restore`](Self::restore).
    pub async fn export(
        &self,
        image: &Image,
        backing_image: Option<&dyn Source>,
        path: &Path,
        keep_going: bool,
        transfer: &Transfer,
    ) -> Result<RestoreReport> {
        let file = path.to_owned();
        let size = image.size();
        let sink = compute(move || FileSink::open(&file, 0).and_then(|_| FileSink::open(&file, size))).await?;
        let named = |error: std::io::Error| std::io::Error::new(error.kind(), format!("{}: {error}", path.display()));
        let sink = sink.map_err(|error| Error::Sink(named(error)))?;
        let mode = if backing_image.is_some() { Mode::Compare } else { Mode::Empty };
        self.restore(image, backing_image, &sink, mode, keep_going, transfer).await
    }
}

/// Returns the blocks that may have to be written with their offsets, in the order of their first offset.
fn plan(image: &Image, mode: Mode<'_>) -> Vec<(Checksum, Vec<u64>)> {
    let mut groups: HashMap<Checksum, Vec<u64>> = HashMap::new();
    for entry in &image.0.cfg.blocks {
        // Equal checksums imply equal block sizes.
        if !matches!(mode, Mode::Increment(old) if old.0.cfg.block_at(entry.offset) == Some(entry.checksum)) {
            groups.entry(entry.checksum).or_insert_with(|| Vec::with_capacity(1)).push(entry.offset);
        }
    }
    let mut groups: Vec<_> = groups.into_iter().collect();
    groups.sort_unstable_by_key(|(_, offsets)| offsets[0]);
    groups
}

/// Copies `source`, padded to a multiple of [`SECTOR_SIZE`], to a sink that reads as zeroes, and flushes the sink.
///
/// # Errors
/// [`Error::Source`], [`Error::Sink`] or [`Error::Cancelled`].
pub async fn copy(source: &dyn Source, sink: &dyn Sink, transfer: &Transfer) -> Result<()> {
    let size = source.size().next_multiple_of(SECTOR_SIZE);
    let extents = source.extents(None).await.map_err(Error::Source)?;
    let offsets = ranges::blocks(extents.unwrap_or_else(|| std::iter::once(0..size).collect()), COPY_SIZE, size);
    transfer.progress.start(offsets.len() as u64 * COPY_SIZE);
    let block = |offset: u64| async move {
        let (data, _) = source.fetch(offset..size.min(offset + COPY_SIZE)).await.map_err(Error::Source)?;
        write_block(sink, offset, data.into(), true).await.map_err(Error::Sink)?;
        transfer.progress.advance(COPY_SIZE);
        Ok(())
    };
    transfer.run(concurrently(offsets, COPY_WIDTH, block)).await?;
    sink.flush().await.map_err(Error::Sink)
}

/// Makes `sink` read as `data` at `offset`, and keeps it sparse. `is_blank` means that the range holds only zeroes or
/// parts of the same data, so that zeroes need no write.
///
/// # Errors
/// The sink fails.
pub async fn write_block(sink: &dyn Sink, offset: u64, data: Bytes, is_blank: bool) -> std::io::Result<()> {
    if is_blank {
        for run in data_runs(&data) {
            sink.write(offset + run.start, data.slice(run.start as usize..run.end as usize)).await?;
        }
        Ok(())
    } else if is_zero(&data) {
        sink.zero(offset..offset + data.len() as u64).await
    } else {
        sink.write(offset, data).await
    }
}

/// Returns the ranges of a block that are not all zeroes.
fn data_runs(data: &[u8]) -> Vec<Range<u64>> {
    let pieces = data.chunks(HOLE_SIZE).zip((0..).step_by(HOLE_SIZE)).filter(|(piece, _)| !is_zero(piece));
    ranges::normalize(pieces.map(|(piece, start)| start..start + piece.len() as u64).collect())
}

struct Restore<'a> {
    store: &'a Store,
    image: &'a Image,
    backing_image: Option<&'a dyn Source>,
    sink: &'a dyn Sink,
    mode: Mode<'a>,
    keep_going: bool,
    transfer: &'a Transfer,
    meter: Meter<'a>,
    pool: Pool,
    bad: Mutex<Vec<(Checksum, Vec<u64>)>>,
}

impl Restore<'_> {
    async fn run(&self) -> Result<RestoreReport> {
        let dir = &self.image.0.dir;
        let info = self.image.info();
        let covered_size = self.backing_image.map_or(0, |source| source.size().next_multiple_of(info.block_size));
        let covered = ranges::normalize(std::iter::once(0..covered_size.min(info.size)).collect());
        let written = match self.mode {
            Mode::Empty => Vec::new(),
            Mode::Increment(old) => old.extents(),
            Mode::Compare | Mode::Overwrite => ranges::normalize(self.sink.extents().await.map_err(Error::Sink)?),
        };
        let unknown = if self.compares() { covered.as_slice() } else { &[] };
        let occupied = ranges::normalize([written.as_slice(), unknown].concat());
        let groups = plan(self.image, self.mode);
        self.transfer.progress.start(groups.iter().map(|(_, offsets)| offsets.len() as u64 * info.block_size).sum());
        let width = self.store.width(info.block_size);
        let result = concurrently(groups, width, |(checksum, offsets)| self.block(checksum, offsets, &occupied)).await;

        let bad = std::mem::take(&mut *locked(&self.bad));
        if !bad.is_empty() {
            if self.store.head(&dir.backup(&info.name)).await?.is_none() {
                return Err(Error::NotFound(format!("backup {} of volume {}", info.name, info.volume)));
            }
            let blocks = bad.iter().map(|block| block.0).collect();
            self.store.record_bad_blocks(dir, &dir.backup(&info.name), blocks).await;
        }
        result?;

        let vanished = ranges::subtract(&occupied, &self.image.extents());
        let zeroed = ranges::subtract(&vanished, &covered);
        if let Some(source) = self.backing_image {
            let offsets = ranges::blocks(ranges::subtract(&vanished, &zeroed), info.block_size, info.size);
            concurrently(offsets, width, |offset| self.reset(source, offset, &written)).await?;
        }
        concurrently(zeroed, width, |range| async { self.sink.zero(range).await.map_err(Error::Sink) }).await?;
        self.sink.flush().await.map_err(Error::Sink)?;
        let mut bad_offsets: Vec<u64> = bad.into_iter().flat_map(|(_, offsets)| offsets).collect();
        bad_offsets.sort_unstable();
        Ok(RestoreReport { bad_offsets })
    }

    fn compares(&self) -> bool {
        matches!(self.mode, Mode::Compare | Mode::Overwrite)
    }

    async fn block(&self, checksum: Checksum, offsets: Vec<u64>, occupied: &[Range<u64>]) -> Result<()> {
        let block_size = self.image.info().block_size;
        let mut needed = Vec::new();
        for offset in offsets {
            let is_occupied = ranges::overlaps(occupied, &self.image.block_range(offset));
            if self.compares() && is_occupied && self.reuse(offset, checksum, occupied).await? {
                self.transfer.progress.advance(block_size);
            } else {
                needed.push(offset);
            }
        }
        let Some(&first) = needed.first() else { return Ok(()) };
        let data = match self.store.block(&self.image.0.dir, first, checksum, block_size, &self.pool).await {
            Ok((data, transferred)) => {
                self.meter.charge(transferred).await;
                Bytes::from(data)
            }
            Err(error) if error.bad_offset().is_some() => {
                locked(&self.bad).push((checksum, needed.clone()));
                if !self.keep_going {
                    return Err(error);
                }
                let mut zeroes = self.pool.take(block_size as usize);
                zeroes.fill(0);
                Bytes::from(zeroes)
            }
            Err(error) => return Err(error),
        };
        for offset in needed {
            let range = self.image.block_range(offset);
            let data = data.slice(..(range.end - offset) as usize);
            self.write(range, data, occupied).await.map_err(Error::Sink)?;
            self.transfer.progress.advance(block_size);
        }
        self.pool.reclaim(data);
        Ok(())
    }

    /// Gives a block the contents of the backing image.
    async fn reset(&self, source: &dyn Source, offset: u64, written: &[Range<u64>]) -> Result<()> {
        let range = self.image.block_range(offset);
        let length = (range.end - offset) as usize;
        let available = (range.end.min(source.size()) - offset) as usize;
        // A damaged image in the store is a permanent error.
        let failed = |error: std::io::Error| error.downcast::<Error>().unwrap_or_else(Error::Source);
        let mut wanted = source.read(offset, self.pool.take(available)).await.map_err(failed)?;
        wanted.resize(length, 0);
        let is_suspect = matches!(self.mode, Mode::Overwrite) && ranges::overlaps(written, &range);
        let found = if is_suspect { None } else { self.read_sink(&range).await };
        let wanted = Bytes::from(wanted);
        if found.as_ref().is_none_or(|found| wanted != *found) {
            self.write(range, wanted.clone(), &[]).await.map_err(Error::Sink)?;
        }
        found.into_iter().for_each(|found| self.pool.give(found));
        self.pool.reclaim(wanted);
        Ok(())
    }

    async fn write(&self, range: Range<u64>, data: Bytes, occupied: &[Range<u64>]) -> std::io::Result<()> {
        // Only an empty sink is known to be unwritten: an interrupted increment leaves data outside the old extents.
        let is_blank = !matches!(self.mode, Mode::Increment(_)) && !ranges::overlaps(occupied, &range);
        let is_beyond_image = self.backing_image.is_none_or(|source| range.start >= source.size());
        write_block(self.sink, range.start, data, is_blank && is_beyond_image).await
    }

    /// Returns whether the sink already had the block, which then needs no download.
    async fn reuse(&self, offset: u64, checksum: Checksum, occupied: &[Range<u64>]) -> Result<bool> {
        let range = self.image.block_range(offset);
        let Some(mut data) = self.read_sink(&range).await else { return Ok(false) };
        data.resize(self.image.info().block_size as usize, 0);
        let hasher = self.store.hasher(&self.image.0.dir).await?;
        let (found, data) = compute(move || (hasher.checksum(&data), Bytes::from(data))).await?;
        if found == checksum && matches!(self.mode, Mode::Overwrite) {
            let used = data.slice(..(range.end - offset) as usize);
            self.write(range, used, occupied).await.map_err(Error::Sink)?;
        }
        self.pool.reclaim(data);
        Ok(found == checksum)
    }

    /// Returns `None` if the range cannot be read. Writing it repairs a lost block, and reports any other failure.
    async fn read_sink(&self, range: &Range<u64>) -> Option<Vec<u8>> {
        self.sink.read(range.start, self.pool.take((range.end - range.start) as usize)).await.ok()
    }
}
