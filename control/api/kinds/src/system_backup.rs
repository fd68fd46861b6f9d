//! SystemBackup: the settings, recurring jobs, volumes, PersistentVolumes and PersistentVolumeClaims of a cluster,
//! stored in a backup target with the name of a backup of each volume. It contains no Secrets.

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Time;
use crate::backup::{BackupState, DeletionPolicy};
use crate::backup_target::default_name;
use crate::condition::Condition;
use crate::object_lock::ObjectLockStatus;
use crate::types::is_default;

/// Label of a stored document: the UID of the SystemBackup that wrote it.
pub const STORED_UID: &str = "addax.io/uid";
/// Condition: whether the system backup can be restored. If it cannot, the message explains why.
pub const CONDITION_READY: &str = "Ready";
/// Reason of [`CONDITION_READY`]: the system backup is complete, but some volumes have no backup.
pub const REASON_VOLUMES_NOT_BACKED_UP: &str = "VolumesNotBackedUp";

/// Destination and scope of the system backup.
#[derive(CustomResource, Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[kube(
    group = "addax.io",
    version = "v1alpha1",
    kind = "SystemBackup",
    plural = "systembackups",
    shortname = "axsysb",
    category = "addax",
    namespaced,
    status = "SystemBackupStatus",
    derive = "PartialEq",
    doc = "The objects of a cluster, stored in a backup target together with a backup of each volume.",
    validation = Rule::new("self.metadata.name.size() <= 63 && self.metadata.name.matches('^[a-z0-9][-a-z0-9]*[a-z0-9]$')").message("metadata.name must be 2 to 63 lower-case letters, digits and '-', beginning and ending with a letter or digit"),
    printcolumn(name = "Target", type_ = "string", json_path = ".spec.backupTarget"),
    printcolumn(name = "State", type_ = "string", json_path = ".status.state"),
    printcolumn(name = "Volumes", type_ = "integer", json_path = ".status.volumes"),
    printcolumn(name = "Created", type_ = "date", json_path = ".status.createdAt")
)]
#[serde(rename_all = "camelCase")]
pub struct SystemBackupSpec {
    /// Name of the BackupTarget. Defaults to `default`. Immutable.
    #[serde(default = "default_name")]
    #[schemars(length(min = 1, max = 63))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("backupTarget cannot change"))]
    pub backup_target: String,

    /// Which volumes are backed up first. Defaults to `always`.
    #[serde(default)]
    pub volume_backups: VolumeBackups,

    /// What happens to the stored system backup when this object is deleted. Defaults to `Retain`.
    #[serde(default)]
    pub deletion_policy: DeletionPolicy,

    /// Set by the backup controller: the name of a system backup that it found in the store. No new system backup is
    /// made for this object.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 253))]
    pub stored_name: String,
}

spelled! {
    /// The volumes that a system backup backs up first.
    enum VolumeBackups {
        /// Every volume.
        #[default]
        Always = "always",
        /// The volumes that have no complete backup in the target.
        IfNotPresent = "if-not-present",
        /// None. A volume without a backup in the target cannot be restored.
        Disabled = "disabled",
    }
}

/// Observed state of the system backup.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct SystemBackupStatus {
    /// Node whose agent uploaded the system backup.
    #[serde(default, rename = "ownerID", skip_serializing_if = "String::is_empty")]
    pub owner_id: String,

    /// Lifecycle state of the system backup.
    #[serde(default)]
    pub state: BackupState,

    /// UID of the SystemBackup that wrote the stored document. The object never stands for another document of the same
    /// name.
    #[serde(default, rename = "storedUID", skip_serializing_if = "String::is_empty")]
    pub stored_uid: String,

    /// Time at which the objects were read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_at: Option<Time>,

    /// Version of Addax that made the system backup.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub version: String,

    /// Number of volumes in the system backup.
    #[serde(default, skip_serializing_if = "is_default")]
    pub volumes: u32,

    /// Lock that this cluster has given to every object that a restore needs, if the target has `objectLock`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object_lock: Option<ObjectLockStatus>,

    /// Conditions of the system backup.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".to_string()]))]
    pub conditions: Vec<Condition>,
}
