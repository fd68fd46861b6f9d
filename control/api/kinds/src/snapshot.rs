//! Snapshot: the contents of a volume at one point in time, stored on every replica that was in sync at that time.
//!
//! *Lifecycle.* The object is a request. Its owner calls the agent of the volume's engine in *attempts*, each with a
//! unique UUID (`status.attempt`). Only the volume's membership record determines whether an attempt succeeded. If so,
//! its UUID becomes the snapshot's permanent identity (`status.uuid`). Otherwise the attempt is *abandoned*, and any
//! data that replicas hold under its UUID is deleted.

use std::collections::BTreeMap;

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Time;
use crate::condition::{self, Condition};
use crate::reason::SnapshotReason;
use crate::types::is_default;

/// Condition: whether the snapshot can be used.
pub const CONDITION_READY: &str = "Ready";
/// Condition: whether every in-sync replica has the snapshot.
pub const CONDITION_COMPLETE: &str = "Complete";
/// Condition: whether a replica lacks this droppable snapshot because its disk is short of space.
pub const CONDITION_DROPPED: &str = "Dropped";
/// Condition: whether the volume's file system was flushed or frozen as `spec.quiesce` requests. Absent if no host uses the volume
/// as a file system.
pub const CONDITION_QUIESCED: &str = "Quiesced";
/// Condition: why the deletion is blocked.
pub const CONDITION_DELETION_BLOCKED: &str = "DeletionBlocked";

/// Desired state of the snapshot.
#[derive(CustomResource, Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[kube(
    group = "addax.io",
    version = "v1alpha1",
    kind = "Snapshot",
    plural = "snapshots",
    shortname = "axsnap",
    category = "addax",
    namespaced,
    status = "SnapshotStatus",
    derive = "PartialEq",
    doc = "The contents of a volume at one point in time, stored on every replica that was in sync at that time.",
    validation = Rule::new("self.metadata.name.size() <= 63 && self.metadata.name.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$')").message("metadata.name must be at most 63 lower-case letters, digits and '-', beginning and ending with a letter or digit"),
    printcolumn(name = "Volume", type_ = "string", json_path = ".spec.volume"),
    printcolumn(name = "Ready", type_ = "boolean", json_path = ".status.ready"),
    printcolumn(name = "Parent", type_ = "string", json_path = ".status.parent"),
    printcolumn(name = "Allocated", type_ = "integer", json_path = ".status.allocatedBytes", description = "bytes that the snapshot stores"),
    printcolumn(name = "Created", type_ = "date", json_path = ".status.createdAt"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[x_kube(validation = Rule::new("has(self.name) == has(oldSelf.name) && (!has(self.name) || self.name == oldSelf.name)").message("name cannot change"))]
#[serde(rename_all = "camelCase")]
pub struct SnapshotSpec {
    /// Name of the volume. Immutable.
    #[schemars(length(min = 1, max = 52))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("volume cannot change"))]
    pub volume: String,

    /// Name of the snapshot within its volume, which the command line and the web UI show. Defaults to the name of the
    /// object. Immutable.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 63), regex(pattern = r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$"))]
    pub name: String,

    /// Free-form description of the snapshot.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 256))]
    pub description: String,

    /// Whether the snapshot is droppable. It then reserves no space, and a disk deletes it if a write would otherwise fail. Clearing
    /// this field guarantees the snapshot on each disk that can reserve its space.
    #[serde(default, skip_serializing_if = "is_default")]
    pub droppable: bool,

    /// Preparation of a file system that the CSI driver or a plain host has mounted. If it fails or takes more than 30 seconds, the
    /// snapshot is taken anyway. The `Quiesced` condition reports the result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quiesce: Option<Quiesce>,

    /// Set by adoption: the UUID of a snapshot that the replicas already hold. No new snapshot is taken for this object.
    #[serde(default, rename = "adoptedUUID", skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 36))]
    pub adopted_uuid: String,
}

/// Preparation of a mounted file system for a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Quiesce {
    /// Flush the file system. Writers continue.
    Sync,
    /// Flush the file system, and block its writers until the snapshot is taken.
    Freeze,
}

/// Observed state of the snapshot.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[x_kube(
    validation = Rule::new("!has(oldSelf.uuid) || (has(self.uuid) && self.uuid == oldSelf.uuid)").message("uuid cannot change once it is set"),
    validation = Rule::new("!has(self.ready) || !self.ready || has(self.uuid)").message("ready requires uuid to be set"),
    validation = Rule::new("!has(self.uuid) || !has(self.attempt)").message("attempt must be unset once the snapshot was taken"),
    validation = Rule::new("!has(oldSelf.attempts) || (has(self.attempts) && self.attempts >= oldSelf.attempts)").message("attempts must not decrease")
)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotStatus {
    /// Node whose manager reconciles this object.
    #[serde(default, rename = "ownerID", skip_serializing_if = "String::is_empty")]
    pub owner_id: String,

    /// Whether the snapshot was taken and at least one replica holds it.
    #[serde(default)]
    pub ready: bool,

    /// UUID of the snapshot, which is the same on every replica. Unset until the volume's membership record lists it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 36))]
    pub uuid: String,

    /// Time at which the snapshot was first observed in the membership record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_at: Option<Time>,

    /// First version of the volume's snapshot tree that contains the snapshot.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub tree_version: u64,

    /// Epoch of the volume when the last attempt to take the snapshot began.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub epoch: u64,

    /// Name of the parent snapshot. Empty for the oldest snapshot.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 63))]
    pub parent: String,

    /// UUID of the volume's head when the snapshot was taken. Empty if the volume had never been reverted.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 63))]
    pub head: String,

    /// UUID of the snapshot from which that head was created.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 63))]
    pub head_parent: String,

    /// Size of the volume when the snapshot was taken, in bytes.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub size: i64,

    /// Data that the snapshot stores, in bytes: the maximum over all replicas. Its descendants can share it.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub allocated_bytes: i64,

    /// Whether the disk of any replica can drop the snapshot.
    #[serde(default, skip_serializing_if = "is_default")]
    pub droppable: bool,

    /// Space that deleting the snapshot would free on each disk, in bytes.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub frees_bytes: i64,

    /// Promised space that deleting the snapshot would release at least on each disk, in bytes.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub releases_bytes: i64,

    /// Replicas that lack the snapshot because their disk has dropped it, or has no free space for a copy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 40), inner(length(max = 63)))]
    pub dropped_by: Vec<String>,

    /// Replicas that hold the snapshot, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 40))]
    pub replicas: BTreeMap<String, Holder>,

    /// Attempt that is in progress, or whose outcome is not known yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attempt: Option<Attempt>,

    /// Number of attempts that have been started.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 1000000000))]
    pub attempts: u32,

    /// Earliest time of the next attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_at: Option<Time>,

    /// UUIDs of the most recent failed attempts. Any data that replicas hold under these UUIDs is deleted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), inner(length(min = 1, max = 36)))]
    pub abandoned: Vec<String>,

    /// Error of the last failed attempt.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub error: String,

    /// Conditions of the snapshot.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".to_string()]))]
    pub conditions: Vec<Condition>,
}

impl Snapshot {
    /// Returns the time at which the last replica that held the snapshot was seen to have dropped it.
    pub fn dropped_at(&self) -> Option<&Time> {
        let ready = condition::get(&self.status.as_ref()?.conditions, CONDITION_READY)?;
        (ready.reason == SnapshotReason::Dropped).then_some(&ready.last_transition_time)
    }

    /// Returns whether no replica holds the snapshot because the disks have dropped it.
    pub fn is_dropped(&self) -> bool {
        self.dropped_at().is_some()
    }

    /// Whether `addax status` and the metrics report that a disk has dropped the snapshot. They ignore the base of an incremental
    /// backup, because the next backup works without it.
    pub fn has_reported_drop(&self) -> bool {
        let is_base =
            self.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(crate::backup::LABEL_SNAPSHOT_FOR));
        let is_dropped =
            self.status.as_ref().is_some_and(|status| crate::condition::is_true(&status.conditions, CONDITION_DROPPED));
        is_dropped && !is_base && self.metadata.deletion_timestamp.is_none()
    }
}

impl SnapshotStatus {
    /// Whether the membership record has listed the snapshot. Once true, this stays true even if the snapshot is lost.
    pub fn is_taken(&self) -> bool {
        !self.uuid.is_empty()
    }
}

/// An attempt to take the snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Attempt {
    /// Unique UUID of the attempt. It becomes the snapshot's UUID if the attempt succeeds.
    #[schemars(length(min = 36, max = 36))]
    pub uuid: String,
    /// Version of the volume's snapshot tree when the attempt started.
    #[serde(default)]
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub after_version: u64,
}

/// A replica that holds a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Holder {
    /// Data that the snapshot stores on the replica, in bytes.
    #[serde(default)]
    #[schemars(range(min = 0))]
    pub allocated_bytes: i64,
    /// Whether the replica's agent has reported the snapshot. The membership record lists a replica before its agent
    /// does.
    #[serde(default)]
    pub reported: bool,
}

/// Maximum number of entries in a Volume's `status.deletedSnapshots`.
pub const DELETED_SNAPSHOTS_MAX: usize = 512;

/// What a volume remembers of a deleted snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DeletedSnapshot {
    /// UUID of the nearest ancestor that has not been deleted. Empty if there is none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 36))]
    pub parent: String,
    /// UUID of the volume's head when the snapshot was taken. Empty if the volume had never been reverted.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 63))]
    pub head: String,
    /// First version of the volume's snapshot tree that contained the snapshot.
    #[serde(default)]
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub tree_version: u64,
    /// Whether a replica that was unavailable has yet to delete the snapshot.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pending: bool,
}
