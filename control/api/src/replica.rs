//! Replica: one copy of a volume on one disk of one node.

use std::collections::BTreeMap;

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Time;
use crate::condition::Condition;
use crate::types::{Address, DesiredState, InstanceState, is_default};

/// Condition: whether the copy could be started.
pub const CONDITION_INSTANCE_READY: &str = "InstanceReady";
/// Reason of [`CONDITION_INSTANCE_READY`]: the disk has too little unreserved space to create the replica.
pub const REASON_NO_SPACE: &str = "NoSpace";
/// Condition: why a deletion waits.
pub const CONDITION_DELETION_BLOCKED: &str = "DeletionBlocked";

/// What the replica should be.
#[derive(CustomResource, Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[kube(
    group = "addax.io",
    version = "v1alpha1",
    kind = "Replica",
    plural = "replicas",
    shortname = "axr",
    category = "addax",
    namespaced,
    status = "ReplicaStatus",
    derive = "PartialEq",
    doc = "One copy of a volume, on one disk of one node.",
    printcolumn(name = "Volume", type_ = "string", json_path = ".spec.volumeName"),
    printcolumn(name = "State", type_ = "string", json_path = ".status.currentState"),
    printcolumn(name = "Node", type_ = "string", json_path = ".spec.nodeID"),
    printcolumn(name = "Disk", type_ = "string", json_path = ".spec.diskID"),
    printcolumn(name = "Failed", type_ = "date", json_path = ".spec.failedAt"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaSpec {
    /// The volume it is a copy of.
    #[schemars(length(min = 1, max = 52))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("volumeName cannot change"))]
    pub volume_name: String,

    /// The node that holds it; empty until it has been scheduled. It changes only when the disk moves to another node.
    #[serde(default, rename = "nodeID", skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 253))]
    pub node_id: String,

    /// The disk that holds it, by its name on the node; empty until it has been scheduled. It changes only when the disk is
    /// imported under another name.
    #[serde(default, rename = "diskID", skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 253))]
    pub disk_id: String,

    /// The largest volume that it is to have room for, in bytes. How large the volume is, its record says.
    #[schemars(range(min = 1048576))]
    #[x_kube(validation = Rule::new("self >= oldSelf").message("size cannot shrink"))]
    pub size: i64,

    /// The snapshot that its data begins as, which another replica has on the same disk; then, nearest first, the
    /// snapshots that the data of that replica itself rests on. Empty for a copy that begins empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("sources cannot change"))]
    pub sources: Vec<ReplicaSource>,

    /// UUID of the snapshot that its data begins as, copied from replicas that have it; then it rests on none. Empty for any other.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 36))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("copyOf cannot change"))]
    pub full_clone_of: String,

    /// The unmanaged lvol of its disk that became its data; see `spec.adoption.lvol` of the Volume.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 63))]
    pub adopt_lvol: String,

    /// Whether it should run.
    #[serde(default)]
    pub desire_state: DesiredState,

    /// When the engine put it out of use; empty while it is in use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_at: Option<Time>,

    /// When it last became in sync.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_healthy_at: Option<Time>,

    /// When it last failed; kept when it is used again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_failed_at: Option<Time>,

    /// How often a rebuild of it has failed since it was last in sync.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rebuild_retry_count: u32,

    /// Cause of the last failure; absent once the replica is in sync again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_failure: Option<ReplicaFailure>,

    /// Confirms that the deletion of this replica may lose snapshots that no other replica holds. `addax node rm` and
    /// `addax disk remove --force` set it after asking.
    #[serde(default, skip_serializing_if = "is_default")]
    pub confirm_loss: bool,
}

/// Why a replica left the in-sync set, or could not be rebuilt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaFailure {
    /// The error that the engine or the agent reported.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// Whether the replica's disk ran out of space.
    #[serde(default, skip_serializing_if = "is_default")]
    pub out_of_space: bool,
}

/// Bytes that a replica of `size` bytes reserves on a disk with clusters of `cluster` bytes: its data and an upper bound of its
/// metadata area, each in whole clusters. Returns `size` if the cluster size is not known (0).
pub fn reserved_bytes(size: i64, cluster: i64) -> i64 {
    if cluster <= 0 {
        return size;
    }
    // The metadata area has one 4 KiB page of checksums and a few bytes for each MiB, and a header.
    let metadata = size / 250 + 128 * 1024;
    whole_clusters(size, cluster).saturating_add(whole_clusters(metadata, cluster))
}

/// Rounds `size` up to a multiple of `cluster`; both are in bytes. Returns `size` if the cluster size is not known (0).
pub fn whole_clusters(size: i64, cluster: i64) -> i64 {
    let cluster = cluster.max(1);
    size.saturating_add(cluster - 1) / cluster * cluster
}

/// How many snapshots of others a replica's data can rest on: clones of clones of clones.
pub const SOURCES_MAX: usize = 32;

/// A snapshot of a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaSource {
    /// The replica that has it.
    #[schemars(length(min = 1, max = 63))]
    pub replica: String,
    /// UUID of the snapshot.
    #[schemars(length(min = 36, max = 36))]
    pub snapshot: String,
}

/// What the replica is.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaStatus {
    /// The node whose manager acts on this object.
    #[serde(default, rename = "ownerID", skip_serializing_if = "String::is_empty")]
    pub owner_id: String,

    /// The instance manager that runs it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub instance_manager_name: String,

    /// What is known of it.
    #[serde(default)]
    pub current_state: InstanceState,

    /// UUID of the lvstore in which it last ran. The replica follows this lvstore when the disk moves.
    #[serde(default, rename = "diskUUID", skip_serializing_if = "String::is_empty")]
    pub disk_uuid: String,

    /// Where an engine connects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<Address>,

    /// The largest volume that it has room for, in bytes, as its agent told last; 0 until then.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub size: i64,

    /// Bytes that the replica's head occupies on its disk, excluding snapshots.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub allocated_bytes: i64,

    /// Whether no engine has ever used it, so that it holds no data of any volume; absent until its agent has said so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fresh: Option<bool>,

    /// UUID of the snapshot that its data began as, as its agent has told; empty for one that began empty, or is not
    /// made yet.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 36))]
    pub source: String,

    /// What it has under names of snapshots, as its agent told last; whether it counts, the Snapshot objects say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("maxProperties" = 1024))]
    pub snapshots: Option<BTreeMap<String, SnapshotCopy>>,

    /// The snapshot that it is getting from other replicas now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copying: Option<SnapshotProgress>,

    /// The latest rollback that was detected. It no longer matters once the replica has been rebuilt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback: Option<crate::volume::Rollback>,

    /// Facts about the replica.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".to_string()]))]
    pub conditions: Vec<Condition>,
}

impl ReplicaStatus {
    /// Bytes that the replica occupies on its disk, including snapshots.
    pub fn used_bytes(&self) -> i64 {
        let snapshots = self.snapshots.iter().flatten().map(|(_, snapshot)| snapshot.allocated_bytes);
        snapshots.fold(self.allocated_bytes, i64::saturating_add)
    }
}

/// What a replica has under the name of a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotCopy {
    /// Bytes that it alone holds.
    #[serde(default)]
    #[schemars(range(min = 0))]
    pub allocated_bytes: i64,
    /// Whether it missed the snapshot and got it whole from others: then it has it, whatever the record lists.
    #[serde(default, skip_serializing_if = "is_default")]
    pub copied: bool,
    /// Why the last attempt to delete the snapshot from this replica failed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub deletion_error: String,
}

/// How far a replica is with a snapshot that it gets from others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotProgress {
    /// UUID of the snapshot.
    #[schemars(length(max = 36))]
    pub snapshot: String,
    /// How much of the volume was gone through, in percent.
    #[serde(default)]
    #[schemars(range(min = 0, max = 100))]
    pub percent: u32,
    /// Why it does not go on.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
}
