//! The temporary files of one import.
//!
//! *Invariants.* The source file exists only when it is complete and durable. An import fails before it fills the file
//! system, which also holds the agent's state.

use std::io::{self, SeekFrom};
use std::path::PathBuf;
use std::time::Duration;

use addax_agent::steps;
use addax_api::quantity::format_rounded;
use tokio::fs::{self, File};
use tokio::io::{AsyncSeekExt, AsyncWriteExt};
use tonic::Status;

/// Name of the complete source file.
pub(super) const SOURCE: &str = "source";
/// Imports leave a tenth of the file system free, or this many bytes if that is less.
const RESERVE_MAX: u64 = 2 << 30;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Exclusive access to the directory of one import.
pub(super) struct Scratch {
    directory: PathBuf,
    _lock: std::fs::File,
}

/// A source file that is being downloaded or uploaded.
pub(super) struct Receiver<'a> {
    scratch: &'a Scratch,
    file: File,
    length: u64,
    size: Option<u64>,
}

pub(super) fn io_error(error: io::Error) -> Status {
    Status::unavailable(format!("cannot access the temporary files of the image: {error}"))
}

impl Scratch {
    /// Creates the directory unless it exists, and locks it. A job or upload that is just ending is waited for.
    pub(super) async fn create(directory: PathBuf) -> Result<Self, Status> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory).await.map_err(io_error)?;
        let lock = std::fs::File::open(&directory).map_err(io_error)?;
        for _ in 0..50 {
            if lock.try_lock().is_ok() {
                return Ok(Self { directory, _lock: lock });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(Status::unavailable("another transfer of the image is in progress; try again when it has ended"))
    }

    /// The complete file, as it was downloaded or uploaded.
    pub(super) fn source(&self) -> PathBuf {
        self.directory.join(SOURCE)
    }

    /// The raw image that a qcow2 source is converted to.
    pub(super) fn converted(&self) -> PathBuf {
        self.directory.join("converted")
    }

    /// The file that identifies the version of a partial download.
    pub(super) fn validator(&self) -> PathBuf {
        self.directory.join("validator")
    }

    /// The file that records the checksum of the source once the checks and the conversion have succeeded.
    pub(super) fn checked(&self) -> PathBuf {
        self.directory.join("checked")
    }

    /// The source file while it is incomplete.
    pub(super) fn partial(&self) -> PathBuf {
        self.directory.join("partial")
    }

    /// Returns the length of the incomplete source file.
    pub(super) async fn received(&self) -> u64 {
        fs::metadata(self.partial()).await.map_or(0, |found| found.len())
    }

    /// Fails unless `bytes` more can be written.
    fn require_space(&self, bytes: u64) -> Result<(), Status> {
        let stats = nix::sys::statvfs::statvfs(&self.directory).map_err(|error| io_error(error.into()))?;
        let needed = bytes.saturating_add(RESERVE_MAX.min(stats.blocks() * stats.fragment_size() / 10));
        if stats.blocks_available() * stats.fragment_size() >= needed {
            return Ok(());
        }
        Err(Status::invalid_argument(format!(
            "the image is too large for {}, which needs at least {} of free space to continue",
            self.directory.parent().unwrap_or(&self.directory).display(),
            format_rounded(i64::try_from(needed).unwrap_or(i64::MAX))
        )))
    }

    /// Returns an error when the free space has run out. It guards writes whose total size is not known in advance.
    pub(super) async fn until_full(&self) -> Status {
        loop {
            if let Err(error) = self.require_space(0) {
                return error;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Continues the source file at `offset`. `size` is its final size, if that is known.
    pub(super) async fn receive(&self, offset: u64, size: Option<u64>) -> Result<Receiver<'_>, Status> {
        if offset == 0 {
            // A new inode keeps out a write of a cancelled attempt that is still in flight.
            let _ = fs::remove_file(self.partial()).await;
        }
        let file = File::options().write(true).create(true).truncate(offset == 0).open(self.partial()).await;
        let mut file = file.map_err(io_error)?;
        file.seek(SeekFrom::Start(offset)).await.map_err(io_error)?;
        self.require_space(size.unwrap_or(0).saturating_sub(offset))?;
        Ok(Receiver { scratch: self, file, length: offset, size })
    }
}

impl Receiver<'_> {
    /// Appends data, and returns the new length.
    pub(super) async fn append(&mut self, data: &[u8]) -> Result<u64, Status> {
        self.scratch.require_space(data.len() as u64)?;
        self.file.write_all(data).await.map_err(io_error)?;
        self.file.flush().await.map_err(io_error)?;
        self.length += data.len() as u64;
        Ok(self.length)
    }

    /// Publishes the source file, or fails if it is incomplete.
    pub(super) async fn finish(self) -> Result<(), Status> {
        if let Some(size) = self.size.filter(|size| *size != self.length) {
            return Err(Status::unavailable(format!("the transfer ended after {} of {size} bytes", self.length)));
        }
        self.file.sync_all().await.map_err(io_error)?;
        steps::before("import_received");
        fs::rename(self.scratch.partial(), self.scratch.source()).await.map_err(io_error)
    }
}
