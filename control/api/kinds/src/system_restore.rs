//! SystemRestore: a one-time request to create the objects of a system backup, and to restore its volumes.
//!
//! *Invariant.* A system restore never replaces or deletes an existing volume, PersistentVolume or
//! PersistentVolumeClaim.

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::condition::Condition;
use crate::types::is_default;

/// Condition: whether all objects and volumes are restored. If they are not, the message explains why.
pub const CONDITION_READY: &str = "Ready";
/// Reason of the `Ready` condition while all remaining volumes wait for a suspended backup target.
pub const REASON_TARGET_SUSPENDED: &str = "TargetSuspended";

/// The system backup to restore.
#[derive(CustomResource, Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[kube(
    group = "addax.io",
    version = "v1alpha1",
    kind = "SystemRestore",
    plural = "systemrestores",
    shortname = "axsysr",
    category = "addax",
    namespaced,
    status = "SystemRestoreStatus",
    derive = "PartialEq",
    doc = "A request to restore the objects and volumes of a system backup.",
    validation = Rule::new("self.metadata.name.size() <= 63").message("metadata.name must be at most 63 characters"),
    printcolumn(name = "System Backup", type_ = "string", json_path = ".spec.systemBackup"),
    printcolumn(name = "State", type_ = "string", json_path = ".status.state"),
    printcolumn(name = "Volumes", type_ = "integer", json_path = ".status.volumes"),
    printcolumn(name = "Restored", type_ = "integer", json_path = ".status.restoredVolumes"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
pub struct SystemRestoreSpec {
    /// Name of the SystemBackup. Immutable.
    #[schemars(length(min = 1, max = 63))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("systemBackup cannot change"))]
    pub system_backup: String,

    /// Whether hosts can use the volumes while their backups are copied in, as with `instantRestore` of a Volume. The
    /// system restore is then complete when all volumes admit hosts.
    #[serde(default, skip_serializing_if = "is_default")]
    pub instant_restore: bool,
}

spelled! {
    /// Lifecycle state of a system restore.
    enum SystemRestoreState {
        /// The objects are being created.
        #[default]
        Pending = "pending",
        /// The objects exist, and the volumes are being restored.
        Restoring = "restoring",
        /// The restore is complete.
        Completed = "completed",
        /// The system backup is unusable, or at least one object or volume could not be restored.
        Failed = "failed",
    }
}

/// Observed state of the system restore.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct SystemRestoreStatus {
    /// Node whose agent downloaded the system backup.
    #[serde(default, rename = "ownerID", skip_serializing_if = "String::is_empty")]
    pub owner_id: String,

    /// Lifecycle state of the system restore.
    #[serde(default)]
    pub state: SystemRestoreState,

    /// Number of volumes that this system restore created.
    #[serde(default, skip_serializing_if = "is_default")]
    pub volumes: u32,

    /// Number of those volumes whose data is restored or loading.
    #[serde(default, skip_serializing_if = "is_default")]
    pub restored_volumes: u32,

    /// Up to 100 objects that were not restored, each with the reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 100))]
    pub skipped: Vec<String>,

    /// Up to 100 items that an administrator should review, such as the backup targets and recurring jobs that were
    /// created suspended.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 100))]
    pub review: Vec<String>,

    /// Conditions of the system restore.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".to_string()]))]
    pub conditions: Vec<Condition>,
}
