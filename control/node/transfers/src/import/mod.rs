//! Imports the source file of a backing image: fetches it, checks it, and writes it to the image's staging volume.
//!
//! *Invariants.*
//! - The source and the staging volume come from the BackingImage object, never from the caller.
//! - Nothing is written to a volume until the whole file has passed all checks.
//! - Every attempt writes the file whose checksum is in `status.import`, so attempts can be repeated and can overlap.
//! - The temporary files outlive a job, so that the next one can continue. They are deleted when the import ends.

pub(crate) mod contents;
mod download;
mod format;
mod scratch;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use addax_agent::error::AgentError;
use addax_agent::steps;
use addax_api::BackingImage;
use addax_api::volume::valid_sector_size;
use addax_backup_store::{Error, FileSink, FileSource, Source, Store, Transfer, copy};
use addax_proto::backup_v1 as pb;
use ring::digest::{Context, SHA256, SHA512};
use tokio::fs;
use tokio::io::AsyncReadExt;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{sleep, timeout};
use tonic::{Status, Streaming};

use self::contents::Ends;
pub(super) use self::download::is_local;
use self::scratch::{SOURCE, Scratch, io_error};
use super::restore::VolumeSink;
use super::{Shared, local_error, store_error};

/// Maximum number of concurrent imports. They have their own limit, so that a slow server cannot delay backups.
const IMPORTS_MAX: usize = 2;
/// Interval at which existing temporary files are checked against the API.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);
const UPLOAD_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Longest wait for the next part of an upload.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// The state that all imports on a node share.
pub(super) struct Imports {
    running: Semaphore,
    /// Signals that a directory was created.
    created: Notify,
}

impl Default for Imports {
    fn default() -> Self {
        Self { running: Semaphore::new(IMPORTS_MAX), created: Notify::new() }
    }
}

impl Shared {
    fn imports_directory(&self) -> PathBuf {
        self.services.data_plane_location.runtime_dir.join("imports")
    }

    /// Returns the BackingImage and its directory, if the API assigns its import to this node.
    async fn declared_import(&self, name: &str, uid: &str) -> Result<(BackingImage, PathBuf), AgentError> {
        let no_api = || AgentError::Forbidden("an agent without an API server cannot import images".to_owned());
        let image = self.services.declarations.as_ref().ok_or_else(no_api)?.require_import(name, uid).await?;
        Ok((image, self.imports_directory().join(format!("{name}.{uid}"))))
    }

    async fn scratch(&self, directory: PathBuf) -> Result<Scratch, Status> {
        let scratch = Scratch::create(directory).await;
        self.imports.created.notify_one();
        scratch
    }

    /// Deletes the temporary files of imports that have ended, including those of an earlier agent. Never returns.
    pub(super) async fn sweep_imports(&self) {
        loop {
            let entries: Vec<_> = std::fs::read_dir(self.imports_directory()).into_iter().flatten().flatten().collect();
            if entries.is_empty() {
                self.imports.created.notified().await;
            }
            for entry in entries {
                let directory = entry.file_name().to_string_lossy().into_owned();
                if let Some((name, uid)) = directory.split_once('.')
                    && let Err(AgentError::Forbidden(_)) = self.declared_import(name, uid).await
                    && let Err(error) = fs::remove_dir_all(entry.path()).await
                {
                    tracing::warn!(%error, directory, "cannot delete the temporary files of an image; retrying");
                }
            }
            sleep(SWEEP_INTERVAL).await;
        }
    }

    /// Receives a source file. An interrupted upload has no effect, and can be repeated.
    pub(super) async fn upload(&self, mut chunks: Streaming<pb::ImageChunk>) -> Result<(), Status> {
        let stalled = |_| Status::deadline_exceeded("the upload has stalled");
        let first = timeout(UPLOAD_TIMEOUT, chunks.message()).await.map_err(stalled)??;
        let first = first.ok_or_else(|| Status::invalid_argument("the upload is empty"))?;
        let (image, directory) = self.declared_import(&first.image, &first.uid).await.map_err(local_error)?;
        let scratch = self.scratch(directory).await?;
        if !image.spec.source.upload || scratch.source().exists() {
            return Err(Status::failed_precondition(format!("backing image {} already has a source", first.image)));
        }
        let mut file = scratch.receive(0, Some(first.size_bytes)).await?;
        file.append(&first.data).await?;
        while let Some(chunk) = timeout(UPLOAD_TIMEOUT, chunks.message()).await.map_err(stalled)?? {
            file.append(&chunk.data).await?;
        }
        file.finish().await
    }

    /// Runs an import job. `store` is the job's target, if it has one.
    pub(super) async fn import(
        &self,
        task: &pb::ImportImageTask,
        store: Option<&Store>,
        transfer: &Transfer,
    ) -> Result<pb::JobUpdate, Status> {
        let (image, directory) = self.declared_import(&task.image, &task.uid).await.map_err(local_error)?;
        while image.spec.source.upload && !directory.join(SOURCE).exists() {
            sleep(UPLOAD_POLL_INTERVAL).await;
        }
        let _permit = self.imports.running.acquire().await.map_err(|closed| Status::internal(closed.to_string()))?;
        let scratch = self.scratch(directory).await?;
        let recorded = fs::read_to_string(scratch.checked()).await.unwrap_or_default();
        // The line break shows that the record is complete.
        let checksum = match recorded.strip_suffix('\n') {
            Some(checksum) => checksum.to_owned(),
            None => prepare(&image, store, &scratch, transfer).await?,
        };
        let raw =
            if scratch.converted().try_exists().map_err(io_error)? { scratch.converted() } else { scratch.source() };
        let ends = Ends::read(&raw).map_err(io_error)?;
        let raw = FileSource::open(&raw).map_err(io_error)?;
        if task.write {
            if image.import_status().is_none_or(|import| import.checksum != checksum) {
                return Err(Status::invalid_argument("the source file changed during the import"));
            }
            self.write_image(&raw, &image.staging_volume(), transfer).await?;
        }
        let recorded = match image.spec.source.backup.as_ref().zip(store).filter(|_| !task.write) {
            Some((backup, store)) => {
                store
                    .identified_backing_image(&backup.name, &image.spec.checksum)
                    .await
                    .map_err(store_error)?
                    .info()
                    .sector_size
            }
            None => 0,
        };
        let sector_size = valid_sector_size(recorded).or(ends.sector_size()).unwrap_or(0);
        let imported = Some(pb::ImportedImage { size_bytes: raw.size(), checksum, sector_size });
        Ok(pb::JobUpdate { imported, ..pb::JobUpdate::default() })
    }

    async fn write_image(&self, raw: &FileSource, volume: &str, transfer: &Transfer) -> Result<(), Status> {
        let export = self.services.engines.export_for_restore(volume).await.map_err(local_error)?;
        let connection = export.connect().await.map_err(local_error)?;
        copy(raw, &VolumeSink::new(&connection, "import"), transfer).await.map_err(|error| match error {
            Error::Source(error) => io_error(error),
            Error::Sink(error) => Status::unavailable(format!("cannot write to volume {volume}: {error}")),
            error => store_error(error),
        })?;
        steps::before("import_flushed");
        Ok(())
    }
}

/// Fetches, checks and converts the source file. Returns its SHA-512 checksum.
async fn prepare(
    image: &BackingImage,
    store: Option<&Store>,
    scratch: &Scratch,
    transfer: &Transfer,
) -> Result<String, Status> {
    let spec = &image.spec;
    let mut is_raw = false;
    if let Some((backup, store)) = spec.source.backup.as_ref().zip(store) {
        let file = store.identified_backing_image(&backup.name, &spec.checksum).await.map_err(store_error)?;
        let _ = fs::remove_file(scratch.partial()).await;
        let sink = FileSink::open(&scratch.partial(), file.info().size).map_err(io_error)?;
        tokio::select! {
            restored = store.restore_backing_image(&file, &sink, transfer) => restored.map_err(store_error)?,
            error = scratch.until_full() => return Err(error),
        }
        fs::rename(scratch.partial(), scratch.source()).await.map_err(io_error)?;
        // The contents of a disk may themselves begin like a qcow2 file.
        is_raw = file.info().raw;
    } else if !scratch.source().exists() {
        let is_denied: fn(IpAddr) -> bool = if spec.allow_local_addresses { |_| false } else { is_local };
        download::fetch(&spec.source.url, is_denied, scratch, &transfer.progress).await?;
    }
    let checksum = verify(scratch, &spec.checksum).await?;
    // A stored image was a disk when it was backed up, and the backups of its volumes need exactly these contents.
    let is_new = spec.source.backup.is_none();
    if is_new {
        require_disk(&scratch.source(), "the file")?;
    }
    if !is_raw {
        format::convert(scratch).await?;
    }
    if is_new && scratch.converted().try_exists().map_err(io_error)? {
        require_disk(&scratch.converted(), "the data inside the qcow2 image")?;
    }
    steps::before("import_converted");
    fs::write(scratch.checked(), format!("{checksum}\n")).await.map_err(io_error)?;
    Ok(checksum)
}

/// Fails if the file is an archive or has a foreign disk format. `subject` names the file in the error.
fn require_disk(path: &Path, subject: &str) -> Result<(), Status> {
    match Ends::read(path).map_err(io_error)?.foreign_format() {
        Some(name) => Err(Status::invalid_argument(format!(
            "{subject} has the {name} format; unpack it, or convert it to a raw or qcow2 image with `qemu-img convert`"
        ))),
        None => Ok(()),
    }
}

/// Compares the source file with a SHA-256 or SHA-512 checksum, if one is expected. Returns its SHA-512 checksum.
async fn verify(scratch: &Scratch, expected: &str) -> Result<String, Status> {
    let mut file = fs::File::open(scratch.source()).await.map_err(io_error)?;
    let mut buffer = vec![0; 1 << 20];
    let mut sha512 = Context::new(&SHA512);
    let mut sha256 = (expected.len() == 64).then(|| Context::new(&SHA256));
    while let length @ 1.. = file.read(&mut buffer).await.map_err(io_error)? {
        sha256.iter_mut().chain([&mut sha512]).for_each(|hash| hash.update(&buffer[..length]));
    }
    let hex = |hash: Context| hash.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let checksum = hex(sha512);
    let found = sha256.map_or_else(|| checksum.clone(), hex);
    if !expected.is_empty() && found != expected {
        return Err(Status::data_loss(format!(
            "the file has the checksum {found}, but {expected} was expected; check the source and the checksum"
        )));
    }
    Ok(checksum)
}
