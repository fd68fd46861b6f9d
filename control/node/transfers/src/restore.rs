//! Restores a backup to a volume whose engine runs on this node.
//!
//! *Invariants.* The job writes only while the Volume announces the restore and the engine admits no hosts. All writes
//! and the final flush use one connection to one mirror. When the job succeeds, the volume durably equals the backup,
//! followed by zeroes. The job relies on what the task says that the volume holds only if the replicas confirm it.
//!
//! *Failures.* After a failure, the contents of the volume are unknown, and the next attempt must compare them.

use std::io;
use std::ops::Range;

use addax_agent::engine::BegunRestore;
use addax_agent::error::AgentError;
use addax_agent::steps;
use addax_api::facts::PartialRestore;
use addax_api::restore::RestoreStatus;
use addax_backup_store::{Error, Image, Mode, Sink, Source, Store};
use addax_proto::backup_v1 as pb;
use bytes::Bytes;
use pb::restore_task::Contents;
use tonic::Status;

use super::image_backup::is_based_on;
use super::source::ReplicaSource;
use super::{Job, local_error, store_error};

/// The mirror of a volume.
pub(crate) struct VolumeSink<'a> {
    connection: &'a addax_nbd::Client,
    /// The kind of job, which prefixes the names of its steps.
    job: &'static str,
    /// The ranges that may differ from zeroes before the restore. They are needed only to compare the contents.
    allocated: Vec<Range<u64>>,
}

impl<'a> VolumeSink<'a> {
    pub fn new(connection: &'a addax_nbd::Client, job: &'static str) -> Self {
        Self { connection, job, allocated: Vec::new() }
    }
}

#[tonic::async_trait]
impl Sink for VolumeSink<'_> {
    async fn write(&self, offset: u64, data: Bytes) -> io::Result<()> {
        steps::before(&format!("{}_write", self.job));
        self.connection.write(offset, data).await
    }

    /// Write-zeroes deallocates clusters unless a snapshot would show through.
    async fn zero(&self, range: Range<u64>) -> io::Result<()> {
        steps::before(&format!("{}_zero", self.job));
        self.connection.write_zeroes(range.start, range.end - range.start).await
    }

    async fn read(&self, offset: u64, buffer: Vec<u8>) -> io::Result<Vec<u8>> {
        self.connection.read(offset, buffer).await
    }

    async fn extents(&self) -> io::Result<Vec<Range<u64>>> {
        Ok(self.allocated.clone())
    }

    async fn flush(&self) -> io::Result<()> {
        steps::before(&format!("{}_flush", self.job));
        self.connection.flush().await
    }
}

/// Opens the backup of a task, and returns whether the volume is based on the same backing image.
pub(crate) async fn open_image(store: &Store, task: &pb::RestoreTask) -> Result<(Image, bool), Status> {
    let pb::RestoreTask { stored_volume, backup, backup_id, .. } = task;
    let image = store.identified_image(stored_volume, backup, backup_id).await.map_err(store_error)?;
    let Some(local) = &task.backing_image else { return Ok((image, false)) };
    let is_shared = is_based_on(store, image.info(), local).await?;
    Ok((image, is_shared))
}

impl Job<'_> {
    pub(super) async fn restore(&self, task: &pb::RestoreTask) -> Result<pb::JobUpdate, Status> {
        let pb::RestoreTask { volume, backup, contents, backing_image, .. } = task;
        let (image, is_shared) = open_image(&self.store, task).await?;
        let shared_image = backing_image.as_ref().filter(|_| is_shared);
        let (replica, stored);
        let local = match shared_image {
            Some(local) => {
                replica = self.local_replica(volume).await.map_err(local_error)?;
                // A replica that was rebuilt without the image cannot provide it.
                Some(ReplicaSource::open_image(self.services, volume, &replica, local).await)
            }
            None => None,
        };
        let below: Option<&dyn Source> = match &local {
            Some(Ok(source)) => Some(source),
            _ => {
                stored = self.store.raw_backing_image_of(&image).await.map_err(|error| match &local {
                    Some(Err(cause)) => Status::unavailable(format!("cannot read the backing image: {cause}")),
                    _ => store_error(error),
                })?;
                stored.as_ref().map(|file| file as &dyn Source)
            }
        };
        // Whether an unwritten block of the volume equals a block that the backup does not list.
        let unwritten_matches = is_shared || (backing_image.is_none() && below.is_none());
        let image_of =
            |image: &Image| (image.info().backing_image.clone(), image.info().backing_image_checksum.clone());
        let base = self.base_image(task).await?.filter(|base| image_of(base) == image_of(&image));
        let (connection, begun) = self.connect(task).await.map_err(local_error)?;
        // The task was derived from the Volume's status, which may have been lost or rolled back.
        let base =
            base.filter(|_| matches!(contents, Some(Contents::Base(name)) if begun.before.holds(name, &task.base_id)));
        let size = image.size();
        let volume_size = connection.size();
        if size > volume_size {
            return Err(Status::invalid_argument(format!(
                "backup {backup} has {size} bytes, but volume '{volume}' has only {volume_size}; use a larger volume"
            )));
        }
        steps::before("restore_started");
        let (mode, allocated) = match (&base, contents) {
            (Some(base), _) => (Mode::Increment(base), Vec::new()),
            (None, Some(Contents::Empty(true))) if unwritten_matches && begun.before.is_unwritten() => {
                (Mode::Empty, Vec::new())
            }
            (None, _) => {
                // The flush completes only after the writes of earlier connections.
                connection.flush().await.map_err(|error| store_error(Error::Sink(error)))?;
                let allocated = self.allocated_extents(volume).await.map_err(local_error)?;
                let mut allocated = allocated.unwrap_or_else(|| std::iter::once(0..volume_size).collect());
                // A volume that is based on the backup's own image keeps sharing the image's blocks.
                let other_image = backing_image.as_ref().filter(|_| !is_shared);
                allocated.extend(other_image.map(|local| 0..local.size_bytes.min(volume_size)));
                // Corruption is a common reason for a restore in place, and may affect only some of the replicas.
                (if begun.is_in_place { Mode::Overwrite } else { Mode::Compare }, allocated)
            }
        };
        let sink = VolumeSink { connection: &connection, job: "restore", allocated };
        self.store.restore(&image, below, &sink, mode, false, &self.transfer).await.map_err(store_error)?;
        steps::before("restore_flushed");
        self.services.engines.finish_restore(volume, begun.generation).await.map_err(local_error)?;
        tracing::info!(volume, backup, downloaded = self.transfer.progress.transferred(), "restored");
        Ok(pb::JobUpdate::default())
    }

    async fn local_replica(&self, volume: &str) -> Result<String, AgentError> {
        let settled = self.services.engines.settled_replicas(volume).await?;
        let local = settled.replicas.into_iter().find(|replica| self.services.replicas.has(replica));
        local.ok_or_else(|| AgentError::Unavailable(format!("volume '{volume}' has no in-sync replica on this node")))
    }

    /// Returns the backup that the volume equals, if the task names one and the store still has it.
    async fn base_image(&self, task: &pb::RestoreTask) -> Result<Option<Image>, Status> {
        let Some(Contents::Base(base)) = &task.contents else { return Ok(None) };
        match self.store.identified_image(&task.stored_volume, base, &task.base_id).await {
            Err(error @ Error::Target(_)) => Err(store_error(error)),
            found => Ok(found.ok()),
        }
    }

    async fn connect(&self, task: &pb::RestoreTask) -> Result<(addax_nbd::Client, BegunRestore), AgentError> {
        let check = async || match &self.services.declarations {
            Some(declarations) => declarations.require_restore(&task.volume, &task.backup).await,
            None => Ok(RestoreStatus::default()),
        };
        let status = check().await?;
        let binding = status.binding();
        let partial = PartialRestore {
            backup: task.backup.clone(),
            backup_id: task.backup_id.clone(),
            snapshot: status.snapshot,
            ..Default::default()
        };
        let (export, begun) = self.services.engines.begin_restore(&task.volume, binding, partial).await?;
        let connection = export.connect().await?;
        // The restore may have been cancelled, and the volume reverted and reopened, since the first check.
        check().await?;
        Ok((connection, begun))
    }

    /// Returns the ranges of a volume that may differ from zeroes, or `None` if no replica on this node can tell.
    async fn allocated_extents(&self, volume: &str) -> Result<Option<Vec<Range<u64>>>, AgentError> {
        let engines = &self.services.engines;
        let replicas = &self.services.replicas;
        let before = engines.settled_replicas(volume).await?;
        let Some(replica) = before.replicas.iter().find(|replica| replicas.has(replica)) else { return Ok(None) };
        let extents = match replicas.export_for_job(replica, None).await {
            Err(AgentError::Forbidden(_)) => return Ok(None),
            export => export?.allocated_extents().await?,
        };
        if engines.settled_replicas(volume).await? != before {
            return Err(AgentError::Unavailable(format!("the replicas of volume '{volume}' are changing")));
        }
        Ok(Some(extents))
    }
}
