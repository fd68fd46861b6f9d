//! CSI snapshots that are backups.
//!
//! *Flow.* The driver takes a snapshot as usual, and creates a Backup of it. The CSI snapshot is ready when the backup
//! is complete. The driver then hands the snapshot over to the backup controller, which keeps it as the base of the
//! next backup.
//!
//! *Invariant.* The ID, `backup://TARGET/VOLUME/BACKUP`, names a location in a store rather than an object. It is
//! therefore valid in every cluster that has a BackupTarget of that name. Longhorn's `bak://VOLUME/BACKUP` refers to
//! the default target.

use addax_api::backup::{BackupState, CONDITION_READY, LABEL_SNAPSHOT_FOR, patch_to_delete_data};
use addax_api::backup_target::{self, LABEL_TARGET};
use addax_api::name::{MAX_LABEL, validate_label};
use addax_api::restore::BackupReference;
use addax_api::{Backup, BackupSpec, BackupTarget, LABEL_VOLUME, MIB, ResourceExt, Snapshot, condition};
use addax_host::LUKS_HEADER;
use serde_json::json;
use tonic::Status;

use super::snapshots::{self, Purpose, SnapshotRequest};
use super::{Controller, volumes};
use crate::objects::{absent, is_deleting};
use crate::parameters::SnapshotClass;
use crate::{Result, names, pb};

/// The stored label, and its value, with which Longhorn marks a backup that begins with a LUKS header.
const ENCRYPTED: (&str, &str) = ("volume-encrypted", "enabled");

/// Returns the location that a snapshot ID names, or `None` if it is not the ID of a backup.
pub fn location(id: &str) -> Option<BackupReference> {
    let (target, path) = match id.split_once("://")? {
        ("backup", rest) => rest.split_once('/')?,
        ("bak" | "bs", rest) => (backup_target::DEFAULT, rest),
        _ => return None,
    };
    let (volume, backup) = path.split_once('/')?;
    Some(BackupReference {
        backup_target: target.to_owned(),
        volume: volume.to_owned(),
        backup: backup.to_owned(),
        ..BackupReference::default()
    })
}

/// Returns the bytes of the backup that a workload cannot use, if the backup records that it is encrypted.
pub fn overhead(backup: &Backup) -> i64 {
    let stored = backup.status.iter().flat_map(|status| &status.labels);
    let is_encrypted =
        stored.chain(&backup.spec.labels).any(|(key, value)| (key.as_str(), value.as_str()) == ENCRYPTED);
    if is_encrypted { LUKS_HEADER } else { 0 }
}

/// Returns the smallest volume size that holds the backup, in bytes.
pub fn size(backup: &Backup) -> i64 {
    backup.status.as_ref().map_or(0, |status| status.volume_size.saturating_add(MIB - 1) / MIB * MIB)
}

pub fn describe(backup: &Backup) -> pb::Snapshot {
    let BackupReference { backup_target, volume, backup: name, .. } = backup.location();
    let taken = backup.status.as_ref().and_then(|status| status.snapshot_created_at.clone());
    pb::Snapshot {
        size_bytes: (size(backup) - overhead(backup)).max(0),
        snapshot_id: format!("backup://{backup_target}/{volume}/{name}"),
        source_volume_id: volume,
        creation_time: taken.or(backup.creation_timestamp()).map(snapshots::timestamp),
        ready_to_use: backup.state() == BackupState::Completed && !backup.is_corrupt(),
        ..pb::Snapshot::default()
    }
}

fn problem(backup: &Backup) -> &str {
    let ready = backup.status.as_ref().and_then(|status| condition::get(&status.conditions, CONDITION_READY));
    ready.map_or("it has not started yet", |ready| &ready.message)
}

impl Controller {
    pub(super) async fn find_backup(&self, wanted: &BackupReference) -> Result<Option<Backup>> {
        let matches = |backup: &Backup| backup.location() == *wanted && !is_deleting(backup);
        if let Some(found) = self.objects.find(&wanted.backup).await?.filter(matches) {
            return Ok(Some(found));
        }
        if validate_label("target", &wanted.backup_target, MAX_LABEL).is_err() {
            return Ok(None);
        }
        // A backup that was found in the store has another object name if its own was invalid or in use.
        let listed = self.objects.list(&format!("{LABEL_TARGET}={}", wanted.backup_target)).await?;
        Ok(listed.into_iter().find(matches))
    }

    /// Returns a backup from which a volume can be created.
    pub(super) async fn restorable(&self, wanted: &BackupReference) -> Result<Backup> {
        let BackupReference { backup_target, volume, backup: name, .. } = wanted;
        let backup = self.find_backup(wanted).await?.ok_or_else(|| {
            Status::not_found(format!(
                "there is no backup {name} of volume {volume} in target {backup_target}; check the target with \
                 `addax backup-target sync {}`",
                addax_api::shell::quote(backup_target)
            ))
        })?;
        if backup.state() != BackupState::Completed {
            return Err(Status::unavailable(format!("backup {name} cannot be restored: {}", problem(&backup))));
        }
        if let Some(why) = backup.ambiguity() {
            return Err(Status::failed_precondition(format!(
                "backup {name} in target {backup_target} cannot be restored: {why}; name a target with the key in the \
                 snapshot handle, or restore it with `addax volume create NAME --from-backup {}`",
                backup.name_any()
            )));
        }
        Ok(backup)
    }

    /// Starts a backup, or reports its progress. The caller must hold the lock of the volume.
    pub(super) async fn back_up(&self, request: SnapshotRequest, class: SnapshotClass) -> Result<pb::Snapshot> {
        let name = request.name.clone();
        let volume = request.volume.clone();
        let target = &class.backup_target;
        let backup = match self.objects.find::<Backup>(&name).await? {
            Some(found) if is_deleting(&found) => {
                return Err(Status::aborted(format!("an earlier backup {name} is still being deleted")));
            }
            Some(found) if (&found.spec.volume, &found.spec.backup_target) != (&volume, target) => {
                let BackupSpec { volume, backup_target, .. } = found.spec;
                return Err(Status::already_exists(format!(
                    "a different backup {name} already exists, of volume {volume} in target {backup_target}"
                )));
            }
            Some(found) => found,
            None => {
                if self.objects.find::<BackupTarget>(target).await?.is_none() {
                    return Err(Status::failed_precondition(format!(
                        "{}; create it with `addax backup-target create`",
                        absent::<BackupTarget>(target).message()
                    )));
                }
                let mut spec =
                    BackupSpec { snapshot: name.clone(), full: class.full, ..BackupSpec::new(&volume, target) };
                if volumes::overhead_of(&self.volume(&volume).await?) > 0 {
                    spec.labels.insert(ENCRYPTED.0.to_owned(), ENCRYPTED.1.to_owned());
                }
                self.take(&[request], Purpose::Backup, class.freeze).await?;
                let mut backup = Backup::new(&name, spec);
                backup
                    .labels_mut()
                    .extend([(LABEL_VOLUME.into(), volume.clone()), (LABEL_TARGET.into(), target.clone())]);
                self.objects.create(&backup).await?
            }
        };
        match backup.state() {
            BackupState::Completed => self.hand_over(&backup).await?,
            // The next call starts over with a new snapshot.
            BackupState::Failed => {
                self.objects.delete::<Backup>(&name).await?;
                self.forget(&name).await?;
                return Err(Status::failed_precondition(format!("backup {name} failed: {}", problem(&backup))));
            }
            _ => {}
        }
        Ok(describe(&backup))
    }

    /// Makes the backup controller responsible for the snapshot of a completed backup, so that the snapshot no longer
    /// keeps a deleted volume.
    async fn hand_over(&self, backup: &Backup) -> Result<()> {
        if self.objects.find::<Snapshot>(&backup.spec.snapshot).await?.as_ref().is_some_and(snapshots::is_for_backup) {
            let labels = json!({names::PURPOSE: null, LABEL_SNAPSHOT_FOR: backup.spec.backup_target});
            self.objects.patch::<Snapshot>(&backup.spec.snapshot, json!({"metadata": {"labels": labels}})).await?;
        }
        self.reap(&backup.spec.volume).await
    }

    /// Deletes a backup together with its stored data.
    pub(super) async fn delete_backup(&self, location: &BackupReference) -> Result<()> {
        let Some(backup) = self.find_backup(location).await? else { return Ok(()) };
        self.objects.patch::<Backup>(&backup.name_any(), patch_to_delete_data(&backup)).await?;
        self.objects.delete::<Backup>(&backup.name_any()).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_of_a_backup_names_its_location() {
        let backup = Backup::new("nightly", BackupSpec::new("data", "default"));
        assert_eq!(location(&describe(&backup).snapshot_id), Some(backup.location()));
        assert_eq!(location("bak://data/nightly"), Some(backup.location()));
        for other in ["nightly", "snap://data/nightly", "backup://data/nightly", "bak://data"] {
            assert_eq!(location(other), None, "{other}");
        }
    }
}
