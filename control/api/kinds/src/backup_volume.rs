//! BackupVolume: the backups of one volume in one target. The backup controller creates the object, and it outlives the
//! volume. Deleting the object does not delete stored data.

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Time;
use crate::condition::Condition;
use crate::types::is_default;

/// Condition: whether the volume's files in the store could be read at the latest listing.
pub const CONDITION_AVAILABLE: &str = "Available";
/// Condition: whether the backups form one history whose times agree with its order.
pub const CONDITION_ORDERED: &str = "Ordered";

/// The volume and its target.
#[derive(CustomResource, Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[kube(
    group = "addax.io",
    version = "v1alpha1",
    kind = "BackupVolume",
    plural = "backupvolumes",
    shortname = "axbv",
    category = "addax",
    namespaced,
    status = "BackupVolumeStatus",
    derive = "PartialEq",
    doc = "The backups of one volume in one backup target.",
    printcolumn(name = "Target", type_ = "string", json_path = ".spec.backupTarget"),
    printcolumn(name = "Volume", type_ = "string", json_path = ".spec.volume"),
    printcolumn(name = "Backups", type_ = "integer", json_path = ".status.backups"),
    printcolumn(name = "Last Backup", type_ = "string", json_path = ".status.lastBackup"),
    printcolumn(name = "Last Backup At", type_ = "date", json_path = ".status.lastBackupAt")
)]
#[serde(rename_all = "camelCase")]
pub struct BackupVolumeSpec {
    /// Name of the BackupTarget. Immutable.
    #[schemars(length(min = 1, max = 63))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("backupTarget cannot change"))]
    pub backup_target: String,

    /// Name of the volume in the store. Immutable.
    #[schemars(length(min = 1, max = 253))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("volume cannot change"))]
    pub volume: String,

    /// One-time request to verify stored blocks, and to repair bad ones from the volume. The result appears in
    /// `status.verify` with the same ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify: Option<BackupVerifyRequest>,
}

/// A request to verify stored blocks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BackupVerifyRequest {
    /// Unique ID of the request.
    #[schemars(length(min = 1, max = 64))]
    pub id: String,

    /// Name in the store of the backup to verify. If empty, all backups of the volume are verified.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 253))]
    pub backup: String,
}

/// Observed state of the volume's backups.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct BackupVolumeStatus {
    /// Node whose agent last read the volume's files in the store.
    #[serde(default, rename = "ownerID", skip_serializing_if = "String::is_empty")]
    pub owner_id: String,

    /// Size of the volume according to the store, in bytes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub size: i64,

    /// Number of complete backups.
    #[serde(default)]
    pub backups: u32,

    /// Name in the store of the newest complete backup. If the backups form several histories, it is the newest of the
    /// history that was written last.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub last_backup: String,

    /// Time of the data in the newest complete backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_backup_at: Option<Time>,

    /// Status of the current or most recent verification.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify: Option<BackupVerifyStatus>,

    /// Conditions of the volume's backups.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".to_string()]))]
    pub conditions: Vec<Condition>,
}

/// Progress and result of a verification.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct BackupVerifyStatus {
    /// ID of the request.
    pub id: String,
    /// Whether the verification has ended.
    pub finished: bool,
    /// Progress in percent.
    pub progress: u32,
    /// Number of distinct blocks that were checked.
    pub checked_blocks: i64,
    /// Number of missing or corrupt blocks that were repaired from the volume.
    pub repaired_blocks: i64,
    /// Number of missing or corrupt blocks that could not be repaired.
    pub bad_blocks: i64,
    /// Names in the store of up to 100 backups that cannot be restored completely.
    pub corrupt_backups: Vec<String>,
    /// Reason why the verification is delayed or, once it has ended, why it failed.
    pub error: String,
}
