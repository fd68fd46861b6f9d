//! The sources and sinks of backups, restores, imports and loads, and implementations for raw image files.
//!
//! The store issues several calls at a time, on ranges that do not overlap. Offsets and lengths are in bytes, and are
//! multiples of 4096 if the sizes of the volume and of its extents are. An implementation that can hang must apply its
//! own deadline.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use addax_nbd::Source;
use async_trait::async_trait;
use bytes::Bytes;
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, PosixFadviseAdvice, fallocate, posix_fadvise};
use nix::unistd::{Whence, lseek};

/// The destination of a restore. It must be at least as large as the image.
#[async_trait]
pub trait Sink: Send + Sync {
    /// Writes `data` at `offset`.
    async fn write(&self, offset: u64, data: Bytes) -> io::Result<()>;

    /// Makes a range read as zeroes, preferably by deallocating it. The range can be as large as the sink.
    async fn zero(&self, range: Range<u64>) -> io::Result<()>;

    /// Fills all of `buffer` with the data at `offset` and returns it.
    async fn read(&self, offset: u64, buffer: Vec<u8>) -> io::Result<Vec<u8>>;

    /// Returns the ranges that may differ from zeroes, in any order. Only a restore that compares calls it.
    async fn extents(&self) -> io::Result<Vec<Range<u64>>>;

    /// Makes all completed writes durable.
    async fn flush(&self) -> io::Result<()>;
}

/// A raw image file as a [`Source`]. It has no base snapshots, and skips the holes of a sparse file.
pub struct FileSource(RawFile);

impl FileSource {
    /// Opens a file for reading.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        Ok(Self(RawFile { size: file.metadata()?.len(), file: Arc::new(file) }))
    }
}

#[async_trait]
impl Source for FileSource {
    fn size(&self) -> u64 {
        self.0.size
    }

    async fn read(&self, offset: u64, buffer: Vec<u8>) -> io::Result<Vec<u8>> {
        self.0.read(offset, buffer).await
    }

    async fn extents(&self, base: Option<&str>) -> io::Result<Option<Vec<Range<u64>>>> {
        if base.is_some() { Ok(None) } else { self.0.extents().await.map(Some) }
    }
}

/// A sparse raw image file as a [`Sink`].
pub struct FileSink(RawFile);

impl FileSink {
    /// Opens or creates a regular file and sets its length to `size` bytes. Existing content is kept.
    pub fn open(path: &Path, size: u64) -> io::Result<Self> {
        Self::new(File::options().read(true).write(true).create(true).truncate(false).open(path)?, size)
    }

    /// Uses a regular file that is open for reading and writing, and sets its length to `size` bytes.
    pub fn new(file: File, size: u64) -> io::Result<Self> {
        file.set_len(size)?;
        Ok(Self(RawFile { file: Arc::new(file), size }))
    }
}

#[async_trait]
impl Sink for FileSink {
    async fn write(&self, offset: u64, data: Bytes) -> io::Result<()> {
        let write = move |file: &File| {
            file.write_all_at(&data, offset)?;
            // The advice starts the writeback, which would otherwise delay the final flush. Its failure is harmless.
            let _ =
                posix_fadvise(file, offset.cast_signed(), data.len() as i64, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
            Ok(())
        };
        self.0.run(write).await
    }

    async fn zero(&self, range: Range<u64>) -> io::Result<()> {
        self.0.run(move |file| punch_hole(file, range)).await
    }

    async fn read(&self, offset: u64, buffer: Vec<u8>) -> io::Result<Vec<u8>> {
        self.0.read(offset, buffer).await
    }

    async fn extents(&self) -> io::Result<Vec<Range<u64>>> {
        self.0.extents().await
    }

    async fn flush(&self) -> io::Result<()> {
        self.0.run(File::sync_all).await
    }
}

struct RawFile {
    file: Arc<File>,
    size: u64,
}

impl RawFile {
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&File) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let file = self.file.clone();
        tokio::task::spawn_blocking(move || work(&file)).await?
    }

    async fn read(&self, offset: u64, mut buffer: Vec<u8>) -> io::Result<Vec<u8>> {
        self.run(move |file| file.read_exact_at(&mut buffer, offset).map(|()| buffer)).await
    }

    async fn extents(&self) -> io::Result<Vec<Range<u64>>> {
        self.run(|file| {
            let mut extents = Vec::new();
            let mut end = 0;
            loop {
                let start = match lseek(file, end, Whence::SeekData) {
                    Err(Errno::ENXIO) => return Ok(extents),
                    result => result?,
                };
                end = lseek(file, start, Whence::SeekHole)?;
                extents.push(start as u64..end as u64);
            }
        })
        .await
    }
}

fn punch_hole(file: &File, range: Range<u64>) -> io::Result<()> {
    let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    match fallocate(file, flags, range.start as i64, (range.end - range.start) as i64) {
        Err(Errno::EOPNOTSUPP) => {
            let zeroes = vec![0; 1 << 20];
            range.clone().step_by(zeroes.len()).try_for_each(|offset| {
                file.write_all_at(&zeroes[..(range.end - offset).min(zeroes.len() as u64) as usize], offset)
            })
        }
        result => Ok(result?),
    }
}
