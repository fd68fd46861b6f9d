//! Jobs that read a replica: backups, and verifications that repair blocks.
//!
//! *Invariants.*
//! - A job reads through one connection, which the data plane closes before it deletes the lvol or closes the disk.
//! - A backup is incremental only if the API lists the replica as a holder of the base snapshot. The changed extents
//!   come from the cluster maps of the two snapshots, so they are correct however the snapshots are related.
//! - A dropped snapshot has undefined contents (one account for each disk, rule 41). A backup therefore checks that its
//!   base still exists after the comparison, and that its snapshot still exists after the last read.
//! - A backup stores no data that fails its checksum, and skips no lost allocation (verified copies, rule 31).
//! - The store checks the checksum of every block that it repairs, so any lvol of the replica is a safe source.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use addax_agent::error::AgentError;
use addax_agent::extents::collect_extents;
use addax_agent::server::Services;
use addax_agent::steps;
use addax_agent::supervise::Plane;
use addax_backup_store::{Ancestor, BackingImageReference, BackupInfo, BackupRequest, BackupState, Error, Source};
use addax_proto::backup_v1 as pb;
use tonic::Status;
use uuid::Uuid;

use super::catalog::{describe, parse_time};
use super::object_lock::{describe_lock, parse_known};
use super::throttle::Throttle;
use super::{Job, local_error, store_error};

/// Maximum number of snapshots from which one verification tries to repair blocks.
const REPAIR_SNAPSHOTS_MAX: usize = 8;

/// Fails unless the data plane can still open the snapshot. The data plane prevents that before it drops a snapshot, so
/// success proves that all earlier reads and comparisons saw the snapshot's contents.
pub(super) async fn require_snapshot(services: &Services, replica: &str, snapshot: Uuid) -> Result<(), AgentError> {
    services.replicas.export_for_job(replica, Some(snapshot)).await?.connect().await.map(drop)
}

/// A snapshot or the head of a replica on this node.
pub(super) struct ReplicaSource<'a> {
    services: &'a Services,
    volume: &'a str,
    replica: &'a str,
    snapshot: Option<Uuid>,
    /// UUID of the volume's backing image, with which every snapshot can be compared.
    image: Option<Uuid>,
    /// Size in bytes. The lvol may be larger.
    size: u64,
    plane: Arc<Plane>,
    connection: addax_nbd::Client,
    /// Set for backups. Restores and repairs are not throttled.
    throttle: Option<Throttle>,
    /// Whether blocks that no replica can read are returned as zeroes.
    zero_lost_blocks: bool,
}

impl<'a> ReplicaSource<'a> {
    async fn open(
        services: &'a Services,
        volume: &'a str,
        replica: &'a str,
        snapshot: Option<Uuid>,
    ) -> Result<Self, AgentError> {
        if let Some(other) = services.hub.replica(replica).map(|found| found.volume).filter(|other| other != volume) {
            return Err(AgentError::Forbidden(format!("replica '{replica}' belongs to '{other}', not to '{volume}'")));
        }
        let export = services.replicas.export_for_job(replica, snapshot).await?;
        let plane = export.plane();
        let connection = export.connect().await?;
        Ok(Self {
            services,
            volume,
            replica,
            snapshot,
            image: None,
            size: connection.size(),
            plane,
            connection,
            throttle: None,
            zero_lost_blocks: false,
        })
    }

    /// Opens the backing image that a replica holds or is based on.
    pub(super) async fn open_image(
        services: &'a Services,
        volume: &'a str,
        replica: &'a str,
        pb::LocalImage { name, uuid, size_bytes, .. }: &pb::LocalImage,
    ) -> Result<Self, AgentError> {
        let invalid = |_| AgentError::Internal(format!("backing image '{name}' has the invalid UUID '{uuid}'"));
        let source = Self::open(services, volume, replica, Some(uuid.parse().map_err(invalid)?)).await?;
        Ok(Self { size: *size_bytes, ..source })
    }

    /// Makes reads slow down while they delay hosts.
    pub(super) fn throttled(self) -> Self {
        Self { throttle: Some(Throttle::start(self.services, self.plane.clone())), ..self }
    }

    async fn can_compare_with(&self, base: Uuid) -> Result<bool, AgentError> {
        let present = self.services.replicas.snapshots(self.replica).await?;
        let base = base.to_string();
        match &self.services.declarations {
            _ if present.iter().all(|found| found.snapshot != base) => Ok(false),
            Some(declarations) => declarations.holds_snapshot(self.volume, self.replica, &base).await,
            None => Ok(true),
        }
    }

    async fn difference(&self, base: Option<&str>) -> Result<Option<Vec<Range<u64>>>, AgentError> {
        // The base is not a UUID if Longhorn made its backup.
        let (Some(snapshot), Ok(base)) = (self.snapshot, base.map(str::parse).transpose()) else { return Ok(None) };
        let base_snapshot = base.filter(|base| Some(*base) != self.image);
        if let Some(base) = base_snapshot
            && !self.can_compare_with(base).await?
        {
            return Ok(None);
        }
        let compare = |first| self.services.replicas.compare_snapshots(self.replica, (snapshot, base), first);
        let extents = collect_extents(Some(self.size), compare).await;
        if let Some(base) = base_snapshot
            && let Err(error) = require_snapshot(self.services, self.replica, base).await
        {
            tracing::info!(replica = self.replica, %base, %error, "the base of a backup has become unavailable");
            return Ok(None);
        }
        let extents = extents?;
        self.services.replicas.check_allocations(self.replica, (snapshot, base), &extents, self.size).await?;
        Ok(Some(extents))
    }

    async fn io_error(&self, error: AgentError) -> io::Error {
        match error {
            // A snapshot that was dropped during the read is not corrupt.
            AgentError::Damaged(text) => match self.confirm().await {
                Ok(()) => io::Error::new(io::ErrorKind::InvalidData, text),
                Err(gone) => gone,
            },
            error => self.failed(&error),
        }
    }

    fn failed(&self, error: &dyn std::fmt::Display) -> io::Error {
        let lvol = self.snapshot.map_or("the head".to_owned(), |snapshot| format!("snapshot {snapshot}"));
        io::Error::other(format!("{lvol} of replica '{}': {error}", self.replica))
    }
}

#[tonic::async_trait]
impl Source for ReplicaSource<'_> {
    fn size(&self) -> u64 {
        self.size
    }

    async fn read(&self, offset: u64, buffer: Vec<u8>) -> io::Result<Vec<u8>> {
        if let Some(throttle) = &self.throttle {
            throttle.admit(buffer.len() as u64).await;
        }
        let Some(snapshot) = self.snapshot else {
            return self.connection.read(offset, buffer).await.map_err(|error| self.failed(&error));
        };
        let repairer = self.services.replicas.repairer(self.replica, snapshot);
        let error = match repairer.read(&self.connection, offset, buffer).await {
            Ok((data, lost)) if lost.is_empty() || self.zero_lost_blocks => return Ok(data),
            Ok((_, lost)) => repairer.loss_error(lost, self.size).await,
            Err(error) => error,
        };
        Err(self.io_error(error).await)
    }

    async fn extents(&self, base: Option<&str>) -> io::Result<Option<Vec<Range<u64>>>> {
        match self.difference(base).await {
            Ok(extents) => Ok(extents),
            Err(error) => Err(self.io_error(error).await),
        }
    }

    async fn confirm(&self) -> io::Result<()> {
        let Some(snapshot) = self.snapshot else { return Ok(()) };
        require_snapshot(self.services, self.replica, snapshot).await.map_err(|error| self.failed(&error))
    }
}

impl Job<'_> {
    pub(super) async fn backup(&self, task: pb::BackupTask) -> Result<pb::JobUpdate, Status> {
        let invalid = |field: &str, value: &str, allowed: &str| {
            Status::invalid_argument(format!("{field} is '{value}': {allowed}"))
        };
        let snapshot = task.snapshot.parse().map_err(|_| invalid("snapshot", &task.snapshot, "must be a UUID"))?;
        let mut request = BackupRequest::new(&task.volume, &task.backup, &task.snapshot);
        let unknown = |_| invalid("compression", &task.compression, "lz4, gzip and none are allowed");
        request.compression = task.compression.parse().map_err(unknown)?;
        request.snapshot_created_at = parse_time("snapshot_created_unix_ms", task.snapshot_created_unix_ms)?;
        request.labels = task.labels.clone().into_iter().collect();
        if task.zero_lost_blocks {
            request.labels.insert(addax_backup_store::LABEL_ZERO_LOST_BLOCKS.to_owned(), true.to_string());
        }
        request.full = task.full;
        request.dropped_snapshots.clone_from(&task.dropped_snapshots);
        request.volume_uid.clone_from(&task.volume_uid);
        request.sequence = task.sequence;
        request.is_newest = task.is_newest;
        let ancestor =
            |point: &pb::Ancestor| Ancestor { volume_uid: point.volume_uid.clone(), sequence: point.sequence };
        request.ancestors = task.ancestors.iter().map(ancestor).collect();
        request.known = task.known.iter().cloned().map(parse_known).collect::<Result<_, _>>()?;
        steps::before("backup_started");
        let info = match self.open_snapshot(&task, snapshot, &mut request).await {
            Ok(mut source) => {
                source.zero_lost_blocks = task.zero_lost_blocks;
                // Without an intact image in the store, the backup is self-contained.
                if let Some(image) = &task.backing_image
                    && !task.zero_lost_blocks
                    && let (stored, 0) = self.store_image(&task.volume, &task.replica, image, !task.full).await?
                {
                    let reference = BackingImageReference { name: stored.name, checksum: stored.checksum };
                    request.backing_image = Some((reference, image.uuid.clone()));
                    source.image = image.uuid.parse().ok();
                }
                self.store.backup(&request, &source, &self.transfer).await.map_err(|error| match error {
                    Error::Source(cause) if cause.kind() == io::ErrorKind::InvalidData => {
                        Status::data_loss(cause.to_string())
                    }
                    error => store_error(error),
                })?
            }
            // The stored backup could be a forgery.
            Err(error) if self.store.object_lock().is_some() => return Err(local_error(error)),
            Err(error) => {
                // An earlier attempt may have finished without its caller learning of it.
                let is_done = |info: &BackupInfo| info.state == BackupState::Complete && info.snapshot == task.snapshot;
                let stored = self.store.backup_info(&task.volume, &task.backup).await;
                stored.ok().filter(is_done).ok_or_else(|| local_error(error))?
            }
        };
        steps::before("backup_committed");
        tracing::info!(volume = task.volume, backup = task.backup, info.incremental, info.uploaded_size, "backed up");
        let name = task.volume;
        let size_bytes = info.size;
        let volume = pb::VolumeInfo { name, size_bytes, backups: vec![describe(info)], ..Default::default() };
        Ok(pb::JobUpdate { volume: Some(volume), object_lock: describe_lock(&self.store), ..Default::default() })
    }

    /// Opens the snapshot of a backup, and adds the volume's sector size to the request.
    async fn open_snapshot<'a>(
        &'a self,
        pb::BackupTask { volume, replica, size_bytes: size, sector_size, .. }: &'a pb::BackupTask,
        snapshot: Uuid,
        request: &mut BackupRequest,
    ) -> Result<ReplicaSource<'a>, AgentError> {
        if *sector_size != 0 {
            request.sector_size = u64::from(*sector_size);
        }
        if let Some(declarations) = &self.services.declarations {
            declarations.require_volume_uuid(volume, &request.volume_uid).await?;
        }
        let source = ReplicaSource::open(self.services, volume, replica, Some(snapshot)).await?;
        if source.size < *size {
            let text = format!("snapshot {snapshot} of replica '{replica}' has {} bytes, not {size}", source.size);
            return Err(AgentError::Forbidden(text));
        }
        Ok(ReplicaSource { size: *size, ..source }.throttled())
    }

    pub(super) async fn verify(&self, task: &pb::VerifyTask) -> Result<pb::JobUpdate, Status> {
        let pb::VerifyTask { volume, backup, replica, read_only, backing_image, stored_image } = task;
        if !stored_image.is_empty() {
            return self.verify_image(task).await;
        }
        let only = Some(std::slice::from_ref(backup)).filter(|_| !backup.is_empty());
        let mut report = self.store.verify(volume, only, None, &self.transfer).await.map_err(store_error)?;
        let checked_blocks = report.checked_blocks;
        let mut checked = std::mem::take(&mut report.checked);
        let mut repaired_blocks = 0;
        let mut corrupt_backups: Vec<String> = std::mem::take(&mut report.unreadable).into_keys().collect();
        let can_repair = !replica.is_empty() && !read_only && !report.damaged.is_empty();
        let mut sources = Vec::new();
        if can_repair {
            sources.extend(backing_image.as_ref().and_then(|image| image.uuid.parse::<Uuid>().ok()).map(Some));
            sources.extend(self.repair_sources(task, report.damaged.keys().cloned().collect()).await);
        }
        for snapshot in sources {
            let damaged: Vec<String> = report.damaged.keys().cloned().collect();
            if damaged.is_empty() {
                break;
            }
            match ReplicaSource::open(self.services, volume, replica, snapshot).await {
                Ok(source) => {
                    let repair = self.store.verify(volume, Some(&damaged), Some(&source), &self.transfer);
                    report = repair.await.map_err(store_error)?;
                    repaired_blocks += report.repaired_blocks;
                    checked.retain(|name| report.checked.contains(name) || damaged.binary_search(name).is_err());
                }
                Err(error) => tracing::warn!(volume, replica, %error, "cannot read the replica to repair backups"),
            }
        }
        corrupt_backups.extend(report.damaged.into_keys().chain(report.unreadable.into_keys()));
        let verification = pb::Verification {
            checked_blocks,
            repaired_blocks,
            bad_blocks: report.bad_blocks,
            corrupt_backups,
            checked_backups: checked.into_iter().collect(),
        };
        Ok(pb::JobUpdate { verification: Some(verification), ..Default::default() })
    }

    /// Returns the snapshots to repair from, starting with those of the damaged backups. The last entry is the head.
    async fn repair_sources(&self, task: &pb::VerifyTask, damaged: Vec<String>) -> Vec<Option<Uuid>> {
        let mut own = Vec::new();
        for backup in damaged {
            own.extend(self.store.backup_info(&task.volume, &backup).await.map(|info| info.snapshot));
        }
        let mut present = self.services.replicas.snapshots(&task.replica).await.unwrap_or_default();
        present.sort_by_key(|found| !own.contains(&found.snapshot));
        let snapshots = present.iter().filter_map(|found| found.snapshot.parse().ok()).take(REPAIR_SNAPSHOTS_MAX);
        snapshots.map(Some).chain([None]).collect()
    }
}
