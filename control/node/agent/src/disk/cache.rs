//! Remembers the failed flushes of a disk, each of which is a loss of its cache (acknowledgement, rule 1; drives fail
//! in parts, rule 35; ADR 76).
//!
//! The file `cache-<lvstore UUID>` in the agent's state directory holds a [`CacheId`], which is part of the boot ID that
//! the disk's replicas report. The process that sees a flush fail writes a new ID, so no restart hides the loss.
//!
//! *Invariants.* The data plane knows the file before it loads the lvstore. The agent flushes an open disk only through
//! the data plane, which would otherwise acknowledge flushes until it hears of the failure.
//!
//! *Failures.* A missing or damaged file means that no flush has failed. An unreadable file counts as a loss.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use addax_api::reason::DiskReason;
use engine_rpc::lvol::{CacheId, WatchDisk};
use engine_rpc::method;
use uuid::Uuid;

use super::{NotReady, ReadyDisk};
use crate::error::blocking;
use crate::rpc::RpcError;
use crate::state::reserve;
use crate::supervise::Plane;

/// The file with the [`CacheId`] of one disk.
#[derive(Clone, Debug)]
pub(super) struct CacheFile(PathBuf);

impl CacheFile {
    pub(super) fn new(state_directory: &Path, lvstore: Uuid) -> Self {
        let path = state_directory.join(format!("cache-{lvstore}"));
        // The data plane may have another working directory.
        Self(std::path::absolute(&path).unwrap_or(path))
    }

    fn write(&self, id: CacheId) -> io::Result<()> {
        reserve::with_space(self.0.parent().unwrap_or(&self.0), || id.write(&self.0))
    }

    /// Records a loss of the cache.
    pub(super) fn renew(&self) -> io::Result<()> {
        self.write(CacheId::random())
    }

    /// Makes the ID durable, which matters only if the boot ID is kept across a reboot.
    pub(super) fn sync(&self) -> io::Result<()> {
        if self.0.try_exists()? { File::open(&self.0)?.sync_all() } else { Ok(()) }
    }

    pub(super) async fn read(self) -> CacheId {
        match blocking(move || CacheId::read(&self.0)).await {
            Ok(Ok(id)) => id,
            Ok(Err(error)) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                CacheId::default()
            }
            _ => CacheId::random(),
        }
    }

    pub(super) async fn remove(self) {
        let _ = blocking(move || fs::remove_file(self.0)).await;
    }

    /// Has the data plane record the failed flushes of a base bdev in this file.
    pub(super) async fn watch(self, plane: &Plane, bdev: &str) -> Result<(), RpcError> {
        let path = self.0.clone();
        // The file gets its space now, because the file system may be full when a flush fails.
        let create = move || if self.0.try_exists()? { Ok(()) } else { self.write(CacheId::default()) };
        if let Ok(Err(error)) = blocking(create).await {
            tracing::warn!(path = %path.display(), %error, "cannot create the file that records failed flushes");
        }
        let watch = WatchDisk { bdev_name: bdev.to_owned(), cache_file: Some(path) };
        plane.client.request(method::addax_lvol_watch_disk, &watch).await
    }
}

/// The outcome of [`flush`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flushed {
    /// No flush is known to have failed.
    CacheKept,
    CacheLost,
    TimedOut,
}

/// Flushes an open local disk.
pub(super) async fn flush(disk: ReadyDisk) -> Flushed {
    let file = CacheFile::new(&disk.plane.runtime_dir, disk.store);
    let is_lost = match disk.plane.client.addax_lvol_flush_disk(&disk.store).await {
        Ok(faults) => faults.cache_lost,
        Err(RpcError::Timeout { .. }) => return Flushed::TimedOut,
        Err(_) => file.read().await != disk.cache,
    };
    if is_lost { Flushed::CacheLost } else { Flushed::CacheKept }
}

/// The state of a disk that has failed a flush while it was being opened.
pub(super) fn unflushable() -> NotReady {
    let message = "the device fails to flush its cache. Check the kernel log, and repair or replace the device";
    NotReady::lasting(DiskReason::DeviceFailed, message)
}
