//! Snapshot: what a volume held at one moment, on every copy that was in sync then.
//!
//! *How one comes to be.* The object is the wish; its owner asks the agent of the volume's engine, by *attempts* that each
//! have a name of their own (`status.attempt`). Only the volume's record says whether an attempt has become the snapshot:
//! it then gets its identity (`status.uuid`), which never changes. An attempt that is over without that is *abandoned*:
//! whatever replicas have under its name is deleted.

use std::collections::BTreeMap;

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Time;
use crate::condition::Condition;
use crate::types::is_default;

/// Condition: whether the snapshot can be used.
pub const CONDITION_READY: &str = "Ready";
/// Condition: whether every copy of the volume that is in sync has it.
pub const CONDITION_COMPLETE: &str = "Complete";
/// Condition: why a deletion waits.
pub const CONDITION_DELETION_BLOCKED: &str = "DeletionBlocked";

/// What the snapshot should be.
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
    doc = "What a volume held at one moment, on every copy that was in sync then.",
    validation = Rule::new("self.metadata.name.size() <= 63 && self.metadata.name.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$')").message("metadata.name must be at most 63 lower-case letters, digits and '-', beginning and ending with a letter or digit"),
    printcolumn(name = "Volume", type_ = "string", json_path = ".spec.volume"),
    printcolumn(name = "Ready", type_ = "boolean", json_path = ".status.ready"),
    printcolumn(name = "Parent", type_ = "string", json_path = ".status.parent"),
    printcolumn(name = "Allocated", type_ = "integer", json_path = ".status.allocatedBytes", description = "what it alone holds, in bytes"),
    printcolumn(name = "Created", type_ = "date", json_path = ".status.createdAt"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotSpec {
    /// The volume.
    #[schemars(length(min = 1, max = 52))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("volume cannot change"))]
    pub volume: String,

    /// What it is for, in the words of whoever asked for it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 256))]
    pub description: String,

    /// Set by adoption: the UUID of a snapshot that the replicas already hold. No new snapshot is taken for this object.
    #[serde(default, rename = "adoptedUUID", skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 36))]
    pub adopted_uuid: String,
}

/// What the snapshot is.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[x_kube(
    validation = Rule::new("!has(oldSelf.uuid) || (has(self.uuid) && self.uuid == oldSelf.uuid)").message("uuid, once there, stays as it is"),
    validation = Rule::new("!has(self.ready) || !self.ready || has(self.uuid)").message("only a snapshot with a uuid is ready"),
    validation = Rule::new("!has(self.uuid) || !has(self.attempt)").message("there are no attempts once the snapshot was taken"),
    validation = Rule::new("!has(oldSelf.attempts) || (has(self.attempts) && self.attempts >= oldSelf.attempts)").message("attempts never falls")
)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotStatus {
    /// The node whose manager acts on this object.
    #[serde(default, rename = "ownerID", skip_serializing_if = "String::is_empty")]
    pub owner_id: String,

    /// Whether it was taken, and a replica has it.
    #[serde(default)]
    pub ready: bool,

    /// Its identity, the same on every replica; absent until the volume's record has named it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 36))]
    pub uuid: String,

    /// When it was seen in the record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_at: Option<Time>,

    /// Version of the volume's snapshot tree that names it first.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub tree_version: u64,

    /// Epoch of the volume when the last attempt to take the snapshot began.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub epoch: u64,

    /// The snapshot before it, by name; empty for the oldest one that there is.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 63))]
    pub parent: String,

    /// UUID of the head that the volume had then; empty when it was never reverted before.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 63))]
    pub head: String,

    /// UUID of the snapshot that this head began as.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 63))]
    pub head_parent: String,

    /// Size of the volume when it was taken, in bytes.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub size: i64,

    /// Bytes that it alone holds, on the replica where these are most.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub allocated_bytes: i64,

    /// The replicas that have it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 40))]
    pub replicas: BTreeMap<String, Holder>,

    /// The attempt that is under way, or whose outcome is not known yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attempt: Option<Attempt>,

    /// How many attempts were begun.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 1000000000))]
    pub attempts: u32,

    /// When the next attempt may begin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_at: Option<Time>,

    /// UUIDs of the last attempts that came to nothing. Whatever replicas have under these names is deleted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), inner(length(min = 1, max = 36)))]
    pub abandoned: Vec<String>,

    /// Why the last attempt came to nothing.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub error: String,

    /// Facts about the snapshot.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".to_string()]))]
    pub conditions: Vec<Condition>,
}

impl SnapshotStatus {
    /// Whether the volume's record has named it: whatever becomes of it, this stays so.
    pub fn is_taken(&self) -> bool {
        !self.uuid.is_empty()
    }
}

/// An attempt to take the snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Attempt {
    /// Its name, never used again: that of the snapshot, if it becomes one.
    #[schemars(length(min = 36, max = 36))]
    pub uuid: String,
    /// Version of the volume's snapshot tree when it began.
    #[serde(default)]
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub after_version: u64,
}

/// A replica that has a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Holder {
    /// Bytes that the snapshot alone holds there.
    #[serde(default)]
    #[schemars(range(min = 0))]
    pub allocated_bytes: i64,
    /// Whether the replica's agent has told of it. The record names replicas before their agents do.
    #[serde(default)]
    pub reported: bool,
}
