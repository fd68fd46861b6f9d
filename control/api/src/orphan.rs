//! Orphan: a replica that a node holds and no Replica object speaks of. It has the replica's name.
//!
//! *Invariant.* Deleting the object deletes no data, so neither does the end of a namespace or an uninstallation: only
//! `spec.deleteData` and the setting `orphan-auto-deletion` do. The object is there as long as the data is, and
//! until the adoption of its volume is complete.

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::condition::Condition;

/// Condition: why the data stays.
pub const CONDITION_RETAINED: &str = "Retained";

/// Where the data is, and what is to become of it.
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
    doc = "Data of a replica that no Replica object speaks of.",
    printcolumn(name = "Volume", type_ = "string", json_path = ".spec.volumeName"),
    printcolumn(name = "Node", type_ = "string", json_path = ".spec.nodeID"),
    printcolumn(name = "Disk", type_ = "string", json_path = ".spec.diskID"),
    printcolumn(name = "Retained", type_ = "string", json_path = ".status.conditions[?(@.type=='Retained')].reason"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
pub struct OrphanSpec {
    /// The volume that it was a copy of.
    #[schemars(length(max = 63))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("volumeName cannot change"))]
    pub volume_name: String,
    /// The node that holds it.
    #[serde(rename = "nodeID")]
    #[schemars(length(max = 253))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("nodeID cannot change"))]
    pub node_id: String,
    /// The disk that holds it.
    #[serde(rename = "diskID")]
    #[schemars(length(max = 253))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("diskID cannot change"))]
    pub disk_id: String,
    /// Whether the data is to be removed. That cannot be undone. The wish is taken back when a volume's record names the
    /// replica, or its node is down.
    #[serde(default)]
    pub delete_data: bool,
    /// Set this to recreate the replica's volume from all of its orphans. It is reset when the Volume object has been created,
    /// or when that is not possible.
    #[serde(default, skip_serializing_if = "crate::types::is_default")]
    pub adopt: bool,
}

/// What is known of the data.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct OrphanStatus {
    /// The node whose manager acts on this object.
    #[serde(default, rename = "ownerID", skip_serializing_if = "String::is_empty")]
    pub owner_id: String,
    /// The largest volume that it has room for, in bytes.
    #[serde(default)]
    pub size: i64,
    /// The state that the replica stores on its disk; absent until its node could read the replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label: Option<ReplicaLabel>,
    /// Facts about it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".to_string()]))]
    pub conditions: Vec<Condition>,
}

/// The state that a replica stores on its disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ReplicaLabel {
    /// UUID of its volume as hosts see it; empty if the disk does not record it.
    #[serde(rename = "volumeUUID")]
    pub volume_uuid: String,
    /// Epoch of the last engine that it admitted; 0 if no engine has used it.
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub epoch: u64,
    /// UUID of its head; empty if the volume was never reverted.
    pub head: String,
    /// UUID of the snapshot at which that head began.
    pub head_parent: String,
    /// Description of the volume and of the replica's snapshots, as JSON.
    pub description: String,
}
