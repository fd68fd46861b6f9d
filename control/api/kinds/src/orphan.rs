//! Orphan: replica data on a node that has no Replica object. The Orphan has the name of the replica.
//!
//! *Invariants.* Deleting the object never deletes data, so neither does deleting the namespace or uninstalling. Only
//! `spec.deleteData`, `spec.trash` and the setting `orphan-auto-deletion` do. The object exists as long as the data
//! does, or until the adoption of its volume is complete.

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::condition::Condition;

/// Condition: why the data is kept.
pub const CONDITION_RETAINED: &str = "Retained";

/// Location of the orphaned data, and the action to take on it.
#[derive(CustomResource, Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[kube(
    group = "addax.io",
    version = "v1alpha1",
    kind = "Orphan",
    plural = "orphans",
    shortname = "axo",
    category = "addax",
    namespaced,
    status = "OrphanStatus",
    derive = "PartialEq",
    doc = "Replica data on a disk that has no Replica object.",
    printcolumn(name = "Volume", type_ = "string", json_path = ".spec.volumeName"),
    printcolumn(name = "Node", type_ = "string", json_path = ".spec.nodeID"),
    printcolumn(name = "Disk", type_ = "string", json_path = ".spec.diskID"),
    printcolumn(name = "Retained", type_ = "string", json_path = ".status.conditions[?(@.type=='Retained')].reason"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
pub struct OrphanSpec {
    /// Name of the volume to which the replica belonged. Immutable.
    #[schemars(length(max = 63))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("volumeName cannot change"))]
    pub volume_name: String,
    /// Node that holds the data. Immutable.
    #[serde(rename = "nodeID")]
    #[schemars(length(max = 253))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("nodeID cannot change"))]
    pub node_id: String,
    /// Disk that holds the data. Immutable.
    #[serde(rename = "diskID")]
    #[schemars(length(max = 253))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("diskID cannot change"))]
    pub disk_id: String,
    /// Set this to permanently delete the data. It is reset, and nothing is deleted, if a volume's membership record
    /// lists the replica or the node is down. For a replica in the trash, it stays set.
    #[serde(default)]
    pub delete_data: bool,
    /// Set this to recreate the replica's volume from all of its orphans. It is reset when the Volume object has been created,
    /// or when that is not possible.
    #[serde(default, skip_serializing_if = "crate::types::is_default")]
    pub adopt: bool,
    /// Set if the replica belongs to a volume in the trash. Its data is erased when it expires or its space is needed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trash: Option<Box<crate::trash::Trash>>,
}

/// Observed state of the orphan.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct OrphanStatus {
    /// Node whose manager reconciles this object.
    #[serde(default, rename = "ownerID", skip_serializing_if = "String::is_empty")]
    pub owner_id: String,
    /// Capacity of the replica, in bytes.
    #[serde(default)]
    pub size: i64,
    /// Metadata that the replica stores on its disk. Unset until the node has read it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label: Option<ReplicaLabel>,
    /// Conditions of the orphan.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".to_string()]))]
    pub conditions: Vec<Condition>,
}

/// Metadata that a replica stores on its disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ReplicaLabel {
    /// UUID of the volume as hosts see it. Empty if the disk does not record it.
    #[serde(rename = "volumeUUID")]
    pub volume_uuid: String,
    /// Epoch of the last engine that the replica admitted, or 0 if no engine has used it.
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub epoch: u64,
    /// UUID of the replica's head. Empty if the volume was never reverted.
    pub head: String,
    /// UUID of the snapshot from which that head was created.
    pub head_parent: String,
    /// Description of the volume and of the replica's snapshots, as JSON.
    pub description: String,
}
