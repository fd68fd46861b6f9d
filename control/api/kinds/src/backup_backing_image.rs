//! BackupBackingImage: the contents of a backing image, stored in a backup target.
//!
//! As with a Backup, an object either requests a backup or describes one that was found in the store. A backup of a
//! volume stores the volume's image without such a request.

use kube::{CustomResource, KubeSchema};
use serde::{Deserialize, Serialize};

use crate::Time;
use crate::backing_image::MAX_NAME;
use crate::backup::{BackupState, DeletionPolicy};
use crate::backup_target::default_name;
use crate::backup_volume::BackupVerifyStatus;
use crate::condition::Condition;
use crate::object_lock::ObjectLockStatus;
use crate::types::is_default;

/// Returns a valid BackingImage name for an image in a backup store, where more names are allowed. The result is empty
/// if `stored_name` is.
pub fn restored_name(stored_name: &str) -> String {
    let legal = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' };
    stored_name.chars().map(legal).take(MAX_NAME).collect::<String>().trim_matches('-').to_owned()
}

/// Source and destination of the backup.
#[derive(CustomResource, Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[kube(
    group = "addax.io",
    version = "v1alpha1",
    kind = "BackupBackingImage",
    plural = "backupbackingimages",
    shortname = "axbbi",
    category = "addax",
    namespaced,
    status = "BackupBackingImageStatus",
    derive = "PartialEq",
    doc = "The contents of a backing image, stored in a backup target.",
    printcolumn(name = "Image", type_ = "string", json_path = ".spec.backingImage"),
    printcolumn(name = "Target", type_ = "string", json_path = ".spec.backupTarget"),
    printcolumn(name = "State", type_ = "string", json_path = ".status.state"),
    printcolumn(name = "Progress", type_ = "integer", json_path = ".status.progress"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
pub struct BackupBackingImageSpec {
    /// Name of the BackingImage to back up or, if `imported` is set, of the image in the store. Immutable.
    #[schemars(length(min = 1, max = 253))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("backingImage cannot change"))]
    pub backing_image: String,

    /// Name of the BackupTarget. Defaults to `default`. Immutable.
    #[serde(default = "default_name")]
    #[schemars(length(min = 1, max = 63))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("backupTarget cannot change"))]
    pub backup_target: String,

    /// What happens to the stored image when this object is deleted. Defaults to `Retain`. With `Delete`, the deletion
    /// waits until no volume backup depends on the image.
    #[serde(default)]
    pub deletion_policy: DeletionPolicy,

    /// Set by the backup controller if it found the image in the store. No new backup is made for this object. Immutable.
    #[serde(default)]
    #[x_kube(validation = Rule::new("self == oldSelf").message("imported cannot change"))]
    pub imported: bool,

    /// ID of a request to verify the stored blocks, and to repair them if the cluster has the image. Each new value
    /// starts a verification.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 64))]
    pub verify: String,
}

impl BackupBackingImageSpec {
    /// Returns a request to back up an image.
    pub fn new(backing_image: &str, backup_target: &str) -> Self {
        Self { backing_image: backing_image.to_owned(), backup_target: backup_target.to_owned(), ..Self::default() }
    }
}

impl BackupBackingImage {
    /// Returns the state, which is `Pending` until the backup controller has written a status.
    pub fn state(&self) -> BackupState {
        self.status.as_ref().map_or(BackupState::Pending, |status| status.state)
    }

    /// Returns the name of the image in the store, or `None` if the requested backup has not been completed.
    pub fn stored_name(&self) -> Option<&str> {
        let name = if self.spec.imported { &self.spec.backing_image } else { &self.status.as_ref()?.stored_name };
        (!name.is_empty()).then_some(name.as_str())
    }
}

/// Observed state of the backup.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct BackupBackingImageStatus {
    /// Node whose agent uploads or uploaded the image.
    #[serde(default, rename = "ownerID", skip_serializing_if = "String::is_empty")]
    pub owner_id: String,

    /// Lifecycle state of the backup.
    #[serde(default)]
    pub state: BackupState,

    /// Progress in percent.
    #[serde(default)]
    #[schemars(range(min = 0, max = 100))]
    pub progress: u32,

    /// Name of the image in the store. It has a suffix if the store already had a different image with the same name.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub stored_name: String,

    /// Size of the stored file in bytes, before compression.
    #[serde(default, skip_serializing_if = "is_default")]
    pub size: i64,

    /// SHA-512 checksum of the stored file, in hexadecimal.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub checksum: String,

    /// Identifies the BackingImage that Addax backed up: the checksum of its source file, or else its UUID.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub origin: String,

    /// Time at which the backup was completed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub completed_at: Option<Time>,

    /// Status of the current or most recent verification.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify: Option<BackupVerifyStatus>,

    /// Lock that this cluster has given to every object that a restore needs, if the target has `objectLock`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object_lock: Option<ObjectLockStatus>,

    /// Conditions of the backup.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".to_string()]))]
    pub conditions: Vec<Condition>,
}
