//! Backups of backing images, and the image that a restore needs below a backup.
//!
//! *Invariants.* A volume's own image stands in for the image of a backup only if their checksums prove that they are
//! equal. Otherwise the restore also downloads the image's data.

use addax_backup_store::{BackingImageInfo, BackupInfo, Error};
use addax_proto::backup_v1 as pb;
use jiff::Timestamp;
use tonic::Status;

use super::catalog::or_known;
use super::limits::{Limits, check_size, shorten};
use super::source::ReplicaSource;
use super::{Job, local_error, store_error};
use crate::steps;

impl Job<'_> {
    pub(super) async fn backup_image(&self, task: pb::BackupImageTask) -> Result<pb::JobUpdate, Status> {
        let pb::BackupImageTask { image, replica } = task;
        let volume = self.services.hub.replica(&replica).map(|found| found.volume).unwrap_or_default();
        let info = self.store_image(&volume, &replica, &image.unwrap_or_default()).await?;
        Ok(pb::JobUpdate { image_backups: vec![describe(info)], ..Default::default() })
    }

    /// Backs up the image that a replica holds or is based on, unless the store has it.
    pub(super) async fn store_image(
        &self,
        volume: &str,
        replica: &str,
        image: &pb::LocalImage,
    ) -> Result<BackingImageInfo, Status> {
        let source = ReplicaSource::open_image(self.services, volume, replica, image).await.map_err(local_error)?;
        let upload =
            self.store.backup_backing_image(&image.name, &image.identity, image.sector_size, &source, &self.transfer);
        let info = Box::pin(upload).await.map_err(store_error)?;
        steps::before("image_backup_committed");
        Ok(info)
    }

    pub(super) async fn list_image_backups(&self, limits: &Limits) -> Result<Vec<pb::ImageBackupInfo>, Status> {
        let mut images = Vec::new();
        let names = or_known(self.store.list_backing_images().await, &limits.scope.image_backups, limits)?;
        for name in limits.admit_images(names) {
            match self.store.backing_image(&name).await {
                Ok(file) => {
                    let info = describe(file.info().clone());
                    images.push(match check_size(&info) {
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

    /// Returns whether the backup holds the changes to an image with the contents of `local`.
    pub(super) async fn is_based_on(&self, backup: &BackupInfo, local: &pb::LocalImage) -> Result<bool, Status> {
        let (Some(name), expected) = (&backup.backing_image, &backup.backing_image_checksum) else { return Ok(false) };
        if local.identity == *expected {
            return Ok(true);
        }
        match self.store.backing_image(name).await {
            // Old Longhorn releases record no checksum.
            Ok(file) => {
                Ok((expected.is_empty() || file.info().checksum == *expected) && file.info().matches(&local.identity))
            }
            Err(error @ Error::Target(_)) => Err(store_error(error)),
            Err(_) => Ok(false),
        }
    }
}

fn describe(
    BackingImageInfo { name, size, checksum, origin, completed_at, .. }: BackingImageInfo,
) -> pb::ImageBackupInfo {
    let completed_unix_ms = completed_at.map_or(0, Timestamp::as_millisecond);
    pb::ImageBackupInfo { name, error: String::new(), size_bytes: size, checksum, origin, completed_unix_ms }
}
