//! Replica: one instance of a volume's data on one disk of one node.

use std::collections::BTreeMap;

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Time;
use crate::condition::Condition;
use crate::types::{Address, DesiredState, InstanceState, is_default};

/// Condition: whether the replica could be started.
pub const CONDITION_INSTANCE_READY: &str = "InstanceReady";
/// Reason of [`CONDITION_INSTANCE_READY`]: the disk has too little unreserved space to create the replica.
pub const REASON_NO_SPACE: &str = "NoSpace";
/// Reason of [`CONDITION_INSTANCE_READY`]: an lvol of the replica is damaged or missing.
pub const REASON_DAMAGED: &str = "Damaged";
/// Reason of [`CONDITION_INSTANCE_READY`]: the snapshot of a linked clone is corrupt on the replica's disk.
pub const REASON_CORRUPT_SOURCE: &str = "CorruptSource";
/// Condition: why the deletion is blocked.
pub const CONDITION_DELETION_BLOCKED: &str = "DeletionBlocked";

/// Desired state of the replica.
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
    doc = "One instance of a volume's data, on one disk of one node.",
    printcolumn(name = "Volume", type_ = "string", json_path = ".spec.volumeName"),
    printcolumn(name = "State", type_ = "string", json_path = ".status.currentState"),
    printcolumn(name = "Node", type_ = "string", json_path = ".spec.nodeID"),
    printcolumn(name = "Disk", type_ = "string", json_path = ".spec.diskID"),
    printcolumn(name = "Failed", type_ = "date", json_path = ".spec.failedAt"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaSpec {
    /// Name of the volume to which the replica belongs. Immutable.
    #[schemars(length(min = 1, max = 52))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("volumeName cannot change"))]
    pub volume_name: String,

    /// Node that holds the replica. Empty until the replica is scheduled. It changes only when the disk moves to
    /// another node.
    #[serde(default, rename = "nodeID", skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 253))]
    pub node_id: String,

    /// Name of the disk that holds the replica. Empty until the replica is scheduled. It changes only when the disk is
    /// imported under another name.
    #[serde(default, rename = "diskID", skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 253))]
    pub disk_id: String,

    /// Requested capacity of the replica, in bytes. The volume's actual size is in its membership record.
    #[schemars(range(min = 1048576))]
    #[x_kube(validation = Rule::new("self >= oldSelf").message("size cannot shrink"))]
    pub size: i64,

    /// Whether the replica belongs to a standby volume. It then reserves twice its size on its disk, which includes the
    /// space of its restore point.
    #[serde(default, skip_serializing_if = "is_default")]
    pub standby: bool,

    /// Space that the replica reserves for the guaranteed snapshots that it has to copy from other replicas, in bytes. It is
    /// granted together with the replica's size, and is cleared when the replica has those snapshots.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub snapshot_bytes: i64,

    /// If set, the volume rebuilds a replacement on another disk, and then removes this replica. `addax volume move-replica` sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub move_to: Option<Box<ReplicaMove>>,

    /// Snapshots that back a linked clone, nearest first: the source snapshot, held by another replica on the same
    /// disk, followed by the snapshots that back that replica. Empty if the replica is not a linked clone. Immutable.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("sources cannot change"))]
    pub sources: Vec<ReplicaSource>,

    /// UUID of the source snapshot of a full clone, whose data is copied from other replicas. Empty if the replica is
    /// not a full clone. Immutable.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 36))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("fullCloneOf cannot change"))]
    pub full_clone_of: String,

    /// If set, this object is the copy of a backing image on its disk, and belongs to no volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_copy: Option<crate::backing_image::ImageCopy>,

    /// Unmanaged lvol on the disk that was adopted as the replica's data. See `spec.adoption.lvol` of the Volume.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 63))]
    pub adopt_lvol: String,

    /// Whether the replica should be running or stopped.
    #[serde(default)]
    pub desire_state: DesiredState,

    /// Time at which the engine marked the replica as failed. Unset while the replica is in use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_at: Option<Time>,

    /// Time at which the replica last became in sync.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_healthy_at: Option<Time>,

    /// Time of the last failure. Unlike `failedAt`, it is kept when the replica is reused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_failed_at: Option<Time>,

    /// Time at which the replica was found to have left the in-sync set. A failed rebuild does not change it. Of several
    /// stale replicas, the one with the latest time has missed the fewest writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub out_of_sync_since: Option<Time>,

    /// Number of failed rebuilds since the replica was last in sync.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rebuild_retry_count: u32,

    /// Number of recent times that the replica left the in-sync set. From the third, its rebuild is held back for a growing time.
    #[serde(default, skip_serializing_if = "is_default")]
    pub flap_count: u32,

    /// Cause of the last failure; absent once the replica is in sync again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_failure: Option<ReplicaFailure>,

    /// Confirms that deleting this replica may lose snapshots that no other replica holds, and blocks that no other
    /// replica can read. `addax node rm` and `addax disk remove --force` set it after the user confirms.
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
    /// Whether the replica was persistently slower than its peers.
    #[serde(default, skip_serializing_if = "is_default")]
    pub slow: bool,
}

impl Replica {
    /// Whether the replica was ejected or its rebuild ended because it was slow, and it has not been in sync since.
    pub fn left_as_slow(&self) -> bool {
        self.spec.last_failure.as_ref().is_some_and(|failure| failure.slow)
    }

    /// Whether a read of the replica is known to detect corruption. Verified copies prefer such a source (rule 31).
    pub fn has_checksums(&self) -> bool {
        let integrity = self.status.as_ref().and_then(|status| status.integrity.as_ref());
        integrity.is_some_and(|integrity| integrity.checksums == crate::integrity::ChecksumState::Active)
    }

    /// Whether the replica is persistently slower than its peers. `mode` is its entry in the status of a running engine.
    pub fn is_slow(&self, mode: Option<&crate::engine::ReplicaMode>) -> bool {
        self.left_as_slow() || mode.is_some_and(|mode| mode.cause == Some(crate::engine::FailureCause::Slow))
    }
}

/// A request to move a replica to another disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaMove {
    /// Node to which the replica moves. If empty, the scheduler chooses one.
    #[serde(default, rename = "nodeID", skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 253))]
    pub node_id: String,
    /// Disk of that node to which the replica moves. If empty, the scheduler chooses one.
    #[serde(default, rename = "diskID", skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 253))]
    pub disk_id: String,
    /// Time at which Addax requested the move, because the replica's disk was short of space. Addax withdraws such a request if
    /// it cannot be met. Unset if a user has requested the move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub automatic_since: Option<Time>,
}

/// Maximum depth of a chain of linked clones.
pub const SOURCES_MAX: usize = 32;

/// A snapshot of a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaSource {
    /// Name of the replica that holds the snapshot.
    #[schemars(length(min = 1, max = 63))]
    pub replica: String,
    /// UUID of the snapshot.
    #[schemars(length(min = 36, max = 36))]
    pub snapshot: String,
}

/// Observed state of the replica.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaStatus {
    /// Node whose manager reconciles this object.
    #[serde(default, rename = "ownerID", skip_serializing_if = "String::is_empty")]
    pub owner_id: String,

    /// Name of the InstanceManager that runs the replica.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub instance_manager_name: String,

    /// Current state of the replica.
    #[serde(default)]
    pub current_state: InstanceState,

    /// UUID of the lvstore in which the replica last ran. The replica follows this lvstore when the disk moves.
    #[serde(default, rename = "diskUUID", skip_serializing_if = "String::is_empty")]
    pub disk_uuid: String,

    /// NVMe/TCP address to which the engine connects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<Address>,

    /// Capacity of the replica, in bytes, as last reported by its agent. 0 until the first report.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub size: i64,

    /// Bytes that the replica's head occupies on its disk, excluding snapshots.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub allocated_bytes: i64,

    /// Bytes that deleted snapshots occupy on the replica, because several children still share their data. Includes the
    /// snapshot that preserves the replica's earlier contents during a rebuild.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub retained_bytes: i64,

    /// Whether no engine has ever used the replica, so that it holds no volume data. Unset until its agent reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fresh: Option<bool>,

    /// Whether the replica may have no consistent contents until its rebuild completes, so that a forced open needs
    /// `allowInconsistent`. The replica is new, or its disk had no space to preserve its earlier contents.
    #[serde(default, skip_serializing_if = "is_default")]
    pub inconsistent: bool,

    /// UUID of the snapshot from which the replica was cloned, as reported by its agent. Empty if the replica is not a
    /// clone or has not been created yet.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 36))]
    pub source: String,

    /// Snapshots found on the replica, by UUID, as last reported by its agent. The Snapshot objects determine which of
    /// them are valid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("maxProperties" = 1024))]
    pub snapshots: Option<BTreeMap<String, SnapshotCopy>>,

    /// Progress of the snapshot that is currently being copied from other replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copying: Option<SnapshotProgress>,

    /// Progress of flattening. Once it is complete, no entry of `spec.sources` backs the replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flatten: Option<FlattenProgress>,

    /// Nearest replica in `spec.sources` that has been flattened. The entries after it no longer back this replica.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 63))]
    pub flattened_source: String,

    /// UUID of the volume whose data the replica holds, according to the replica's label. It is reported while the volume
    /// has no membership record.
    #[serde(default, rename = "volumeUUID", skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 64))]
    pub volume_uuid: String,

    /// The volume's `minInSync` according to the replica's label. It is reported while the volume is in recovery hold.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 20))]
    pub min_in_sync: Option<u32>,

    /// Facts about the volume that the replica stores.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub facts: Option<Box<crate::facts::VolumeFacts>>,

    /// The latest rollback that was detected. It no longer matters once the replica has been rebuilt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback: Option<crate::volume::Rollback>,

    /// Ranges that the replica has failed to read. Ranges of snapshots are `repaired` or `lost`, and are listed until the
    /// agent restarts. Ranges of the current data are `undecided` until they are repaired or overwritten.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    pub unreadable: Vec<crate::integrity::Corruption>,

    /// State of the replica's checksums, and of the verification of its snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub integrity: Option<Box<crate::integrity::ReplicaIntegrity>>,

    /// Conditions of the replica.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".to_string()]))]
    pub conditions: Vec<Condition>,
}

impl Replica {
    /// Whether a rollback of the replica is still unresolved. This is the case while `found < recorded <= confirmed`. Here
    /// `found` is the checkpoint that was found on the replica's disk, `recorded` is the replica's checkpoint in the
    /// membership record, and `confirmed` is the checkpoint that was confirmed before the rollback. A rebuild or a forced
    /// open replaces the recorded checkpoint with a later one.
    pub fn is_rolled_back(&self, config: &crate::volume::VolumeConfig) -> bool {
        let Some(rollback) = self.status.as_ref().and_then(|status| status.rollback) else { return false };
        let recorded = self.metadata.name.as_ref().and_then(|name| config.checkpoints.get(name));
        recorded.is_some_and(|recorded| rollback.found < *recorded && *recorded <= rollback.confirmed)
    }
}

impl ReplicaStatus {
    /// Bytes that the replica occupies on its disk, including snapshots.
    pub fn used_bytes(&self) -> i64 {
        let snapshots = self.snapshots.iter().flatten().map(|(_, snapshot)| snapshot.allocated_bytes);
        snapshots.fold(self.allocated_bytes.saturating_add(self.retained_bytes), i64::saturating_add)
    }
}

/// State of a snapshot on one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotCopy {
    /// Data that the snapshot stores, in bytes. Its descendants can share it.
    #[serde(default)]
    #[schemars(range(min = 0))]
    pub allocated_bytes: i64,
    /// Whether the replica's disk can drop the snapshot.
    #[serde(default, skip_serializing_if = "is_default")]
    pub droppable: bool,
    /// Space that deleting the snapshot would free, in bytes.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub frees_bytes: i64,
    /// Promised space that deleting the snapshot would release at least, in bytes.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub releases_bytes: i64,
    /// Whether the replica missed the snapshot and later received it in full from other replicas. If so, the snapshot
    /// is valid on this replica even if the membership record does not list it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub copied: bool,
    /// Error of the last attempt to delete the snapshot from this replica.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub deletion_error: String,
    /// First ranges of the snapshot that this replica cannot read, and that another replica may still provide.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    pub unrepaired: Vec<crate::integrity::Corruption>,
}

/// Progress of copying the data that a linked clone shares with its source.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct FlattenProgress {
    /// Whether the replica is independent of its source.
    #[serde(default)]
    pub complete: bool,
    /// Upper bound of the data that remains to be copied, in bytes.
    #[serde(default)]
    #[schemars(range(min = 0))]
    pub remaining_bytes: i64,
    /// Reason why copying is stalled.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
}

/// Progress of copying a snapshot from other replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotProgress {
    /// UUID of the snapshot.
    #[schemars(length(max = 36))]
    pub snapshot: String,
    /// Percentage of the volume that has been processed.
    #[serde(default)]
    #[schemars(range(min = 0, max = 100))]
    pub percent: u32,
    /// Reason why copying is stalled.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
}
