//! Backups of backing images, and the image that a restore needs below a backup.
//!
//! *Invariants.* A volume's own image stands in for the image of a backup only if their checksums prove that they are
//! equal. Otherwise the restore also downloads the image's data.

use addax_agent::steps;
use addax_backup_store::{BackingImageInfo, BackupInfo, Error, Source, Store, VerifyReport};
use addax_proto::backup_v1 as pb;
use jiff::Timestamp;
use tonic::Status;

use super::catalog::or_known;
use super::limits::{Limits, check_size, shorten};
use super::source::ReplicaSource;
use super::{Job, local_error, locked, store_error};

impl Job<'_> {
    pub(super) async fn backup_image(&self, task: pb::BackupImageTask) -> Result<pb::JobUpdate, Status> {
        let pb::BackupImageTask { image, replica, quick } = task;
        let volume = self.services.hub.replica(&replica).map(|found| found.volume).unwrap_or_default();
        let (info, bad) = self.store_image(&volume, &replica, &image.unwrap_or_default(), quick).await?;
        if bad > 0 {
            return Err(Status::invalid_argument(format!(
                "the stored backing image {0} has {bad} missing or corrupt blocks, which the image in this cluster cannot \
                 repair; delete it with `addax backup image rm {0}`, and back up the image again",
                info.name
            )));
        }
        Ok(pb::JobUpdate { image_backups: vec![describe(info)], ..Default::default() })
    }

    /// Backs up the image that a replica holds or is based on, or repairs it if the store has it. Returns the
    /// number of blocks that remain missing or corrupt. See `BackupImageTask` for `quick`.
    pub(super) async fn store_image(
        &self,
        volume: &str,
        replica: &str,
        image: &pb::LocalImage,
        quick: bool,
    ) -> Result<(BackingImageInfo, u64), Status> {
        let source = ReplicaSource::open_image(self.services, volume, replica, image).await.map_err(local_error)?;
        let source = source.throttled();
        // An image that is uploaded now need not be downloaded again.
        let was_stored = self.store.has_backing_image(&image.name, &image.identity).await.map_err(store_error)?;
        let upload =
            self.store.backup_backing_image(&image.name, &image.identity, image.sector_size, &source, &self.transfer);
        let info = Box::pin(upload).await.map_err(store_error)?;
        steps::before("image_backup_committed");
        // Anyone who has the credentials can store other contents under the image's identity.
        let claim = (image.uuid.clone(), info.checksum.clone());
        let is_confirmed = info.checksum == image.identity || locked(&self.client.confirmed_images).contains(&claim);
        if self.store.object_lock().is_some() && !is_confirmed {
            Box::pin(self.store.confirm_image_contents(&info, &source, &self.transfer)).await.map_err(store_error)?;
            locked(&self.client.confirmed_images).insert(claim);
        }
        let repair = self.store.verify_backing_image(&info.name, Some(&source), quick || !was_stored, &self.transfer);
        let mut report = Box::pin(repair).await.map_err(store_error)?;
        // A restore stops at the first bad block, so it has not recorded the others.
        if quick && report.repaired_blocks > 0 {
            let repair = self.store.verify_backing_image(&info.name, Some(&source), false, &self.transfer);
            report = Box::pin(repair).await.map_err(store_error)?;
        }
        Ok((info, report.bad_blocks))
    }

    /// Verifies a stored image, and repairs it from the task's replica if there is one.
    pub(super) async fn verify_image(&self, task: &pb::VerifyTask) -> Result<pb::JobUpdate, Status> {
        let volume = self.services.hub.replica(&task.replica).map(|found| found.volume).unwrap_or_default();
        let source = match task.backing_image.as_ref().filter(|_| !task.read_only) {
            Some(image) => Some(
                ReplicaSource::open_image(self.services, &volume, &task.replica, image).await.map_err(local_error)?,
            ),
            None => None,
        };
        let source = source.as_ref().map(|source| source as &dyn Source);
        let verification = self.store.verify_backing_image(&task.stored_image, source, false, &self.transfer);
        let VerifyReport { checked_blocks, repaired_blocks, bad_blocks, .. } =
            Box::pin(verification).await.map_err(store_error)?;
        let verification = pb::Verification { checked_blocks, repaired_blocks, bad_blocks, ..Default::default() };
        Ok(pb::JobUpdate { verification: Some(verification), ..Default::default() })
    }

    pub(super) async fn list_image_backups(&self, limits: &Limits) -> Result<Vec<pb::ImageBackupInfo>, Status> {
        let mut images = Vec::new();
        let names = or_known(self.store.list_backing_images().await, &limits.scope.image_backups, limits)?;
        for name in limits.admit_images(names) {
            match self.store.backing_image(&name).await {
                Ok(file) => {
                    let info = describe(file.info().clone());
                    let bad = file.known_bad_blocks().await.map_err(store_error)?;
                    images.push(match check_size(&info) {
                        Ok(()) if bad > 0 => {
                            let error = format!(
                                "{bad} blocks are missing or corrupt; `addax backup image create` repairs them"
                            );
                            pb::ImageBackupInfo { name, error, ..Default::default() }
                        }
                        Ok(()) => info,
                        Err(error) => pb::ImageBackupInfo { name, error, ..Default::default() },
                    });
                }
                Err(Error::NotFound(_)) => {}
                Err(error @ Error::Target(_)) if error.is_transient() => return Err(store_error(error)),
                Err(error) => images.push(pb::ImageBackupInfo { name, error: shorten(&error), ..Default::default() }),
            }
        }
        Ok(images)
    }
}

/// Returns whether the backup holds the changes to an image with the contents of `local`.
pub(super) async fn is_based_on(store: &Store, backup: &BackupInfo, local: &pb::LocalImage) -> Result<bool, Status> {
    let (Some(name), expected) = (&backup.backing_image, &backup.backing_image_checksum) else { return Ok(false) };
    if local.identity == *expected {
        return Ok(true);
    }
    match store.backing_image(name).await {
        // Old Longhorn releases record no checksum.
        Ok(file) => {
            Ok((expected.is_empty() || file.info().checksum == *expected) && file.info().matches(&local.identity))
        }
        Err(error @ Error::Target(_)) => Err(store_error(error)),
        Err(_) => Ok(false),
    }
}

fn describe(
    BackingImageInfo { name, size, checksum, origin, completed_at, .. }: BackingImageInfo,
) -> pb::ImageBackupInfo {
    let completed_unix_ms = completed_at.map_or(0, Timestamp::as_millisecond);
    pb::ImageBackupInfo { name, error: String::new(), size_bytes: size, checksum, origin, completed_unix_ms }
}
