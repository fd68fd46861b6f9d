//! Parameters of the methods. Every type rejects unknown fields; the engine checks ranges and names after decoding.

pub use mirror_core::{Settings, Verdict};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{RequestConfig, UpdateLog};

/// Parameters of `addax_mirror_create`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CreateMirror {
    /// The name of the mirror.
    pub name: String,
    /// The UUID of the bdev.
    pub uuid: Uuid,
    /// The block size in bytes.
    pub block_size: u32,
    /// The size of the volume, which must equal the size in `config`.
    pub size_bytes: u64,
    /// The name of the volume.
    pub volume: String,
    /// The membership record at this engine's epoch.
    pub config: RequestConfig,
    /// The legs of the mirror.
    pub legs: Vec<LegParams>,
    /// The regions in which replicas may differ. Absent if there is none. The value is a base64 bitmap that starts
    /// at the lowest bit of the first byte.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dirty_regions: Option<String>,
    /// The epoch of the last engine that may have served I/O. Region generations are trusted on replicas whose superblock
    /// has this epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub served_epoch: Option<u64>,
    /// Whether the volume was reverted after some replica's region generations were written, which invalidates them.
    #[serde(default)]
    pub reverted: bool,
    /// The regions that the revert may have changed, in the format of `dirty_regions`. Absent for all regions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reverted_regions: Option<String>,
    /// Whether some superblock still lists a replica that has left. Reads then wait until all superblocks are updated.
    #[serde(default)]
    pub outdated: bool,
    /// Whether the volume was closed cleanly, so that no replica has unflushed data.
    #[serde(default)]
    pub flushed: bool,
    /// Whether every replica may lack acknowledged writes. The caller then rejects hosts until they have detached.
    #[serde(default)]
    pub hosts_must_detach: bool,
    /// The updates of this epoch, if its owner reopens the volume without the membership store (a majority keeps
    /// serving, rule 33).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log: Option<UpdateLog>,
    /// Settings of the mirror.
    #[serde(default)]
    pub options: CreateOptions,
}

/// Settings in [`CreateMirror`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CreateOptions {
    /// How long the mirror waits for a lost connection to return. Absent for the engine's default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grace_ms: Option<u64>,
    /// How long a leg may leave I/O incomplete before it counts as hung. Absent for the engine's default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hung_ms: Option<u64>,
    /// Ignored, because the replicas store the checksums. Agents of version 0.2 send it.
    pub checksums: bool,
    /// Whether every write is durable on all in-sync replicas before it is acknowledged.
    pub write_through: bool,
    /// The logical sector size that hosts see, in bytes. Absent for the block size. 512 requires 4096-byte blocks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sector_size: Option<u32>,
    /// The number of reactors that the volume may use. Absent for one. Requires [`crate::Capability::Lanes`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reactors: Option<u32>,
    /// The size of the source, if the volume is loading. The mirror then starts with a closed [gate](crate::gate).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gated_bytes: Option<u64>,
}

/// A leg in [`CreateMirror`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LegParams {
    /// The name of the replica.
    pub replica: String,
    /// The bdev that holds the replica's data.
    pub bdev_name: String,
    /// The bdev that holds the replica's metadata area.
    pub meta_bdev_name: String,
    /// Whether the replica is on this node.
    #[serde(default)]
    pub local: bool,
    /// The boot ID of the replica's node, if its disk has a volatile cache (acknowledgement, rule 1).
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub boot_id: String,
    /// Whether the replica may lack acknowledged writes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub changed: bool,
    /// Whether the replica was found to be rolled back (rollback detection, rule 24).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rolled_back: bool,
}

/// Parameters of `addax_mirror_get`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Get {
    /// The name of the mirror. Absent for all mirrors.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

/// Parameters of the methods that take only a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Name {
    /// The name of the mirror, bdev or other object.
    pub name: String,
}

impl Name {
    /// Returns the parameters that select the object `name`.
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into() }
    }
}

/// Parameters of `addax_mirror_add_leg`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddLeg {
    /// The name of the replica.
    pub replica: String,
    /// The bdev that holds the replica's data.
    pub bdev_name: String,
    /// The bdev that holds the replica's metadata area.
    pub meta_bdev_name: String,
    /// Whether the replica is on this node.
    #[serde(default)]
    pub local: bool,
    /// The boot ID of the replica's node, if its disk has a volatile cache (acknowledgement, rule 1).
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub boot_id: String,
    /// Whether the replica is a clone that already has much of the volume's data. Only blocks that differ are then copied.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cloned: bool,
    /// The name of the mirror.
    pub name: String,
}

/// Parameters of `addax_mirror_remove_leg`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveLeg {
    /// The name of the mirror.
    pub name: String,
    /// The name of the replica.
    pub replica: String,
}

/// Parameters of `addax_mirror_set_boot_id`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetBootId {
    /// The name of the mirror.
    pub name: String,
    /// The name of the replica.
    pub replica: String,
    /// The boot ID that applies from the leg's next connection.
    pub boot_id: String,
}

/// Parameters of `addax_mirror_configure`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Configure {
    /// The name of the mirror.
    pub name: String,
    /// The settings, which replace all earlier ones.
    pub settings: Settings,
}

/// Parameters of `addax_mirror_set_verdict`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetVerdict {
    /// The name of the mirror.
    pub name: String,
    /// The round that is answered. A round that is over ignores the verdict.
    pub round: u64,
    /// The answer.
    pub verdict: Verdict,
}

/// Parameters of `addax_mirror_update_logged`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UpdateLogged {
    /// The name of the mirror.
    pub name: String,
    /// The ID of the pending membership update, which the mirror may now commit on its replicas (consistency rule 33).
    pub update: u64,
}

/// Parameters of `addax_mirror_complete_update`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CompleteUpdate {
    /// The name of the mirror.
    pub name: String,
    /// The ID of the pending membership update.
    pub update: u64,
    /// The result of the update.
    pub outcome: UpdateOutcome,
    /// The current membership record. Required if the update was rejected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config: Option<RequestConfig>,
}

/// Parameters of `addax_mirror_read_metadata`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReadMetadata {
    /// The bdev that holds the metadata area.
    pub bdev_name: String,
    /// The first metadata block to read.
    pub block: u64,
    /// The number of metadata blocks to read.
    pub blocks: u32,
}

/// Parameters of `addax_mirror_snapshot_begin`, which pauses host I/O and returns the replicas that must take the
/// snapshot. An error response means that the snapshot has failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnapshotBegin {
    /// The name of the mirror.
    pub name: String,
    /// The name of the snapshot.
    pub snapshot: String,
    /// The maximum time for which host I/O is paused.
    pub hold_ms: u64,
}

/// Parameters of `addax_mirror_snapshot_commit`. An error response other than `ENODEV` means that the snapshot has
/// failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnapshotCommit {
    /// The name of the mirror.
    pub name: String,
    /// The name of the snapshot.
    pub snapshot: String,
    /// The replicas that have taken the snapshot.
    pub replicas: Vec<String>,
}

/// Parameters of `addax_mirror_snapshot_abort`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnapshotAbort {
    /// The name of the mirror.
    pub name: String,
    /// The name of the snapshot.
    pub snapshot: String,
}

/// Parameters of `addax_mirror_revert_begin`, which returns the replicas that must prepare the head. Until the revert
/// ends, the mirror serves no host commands and lets no rebuild target join the in-sync set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RevertBegin {
    /// The name of the mirror.
    pub name: String,
    /// The name of the new head, which must not have been used before.
    pub head: String,
    /// The snapshot to revert to.
    pub snapshot: String,
    /// The maximum time until the revert is committed.
    pub within_ms: u64,
}

/// Parameters of `addax_mirror_revert_commit`. An error response other than `ENODEV` means that the volume is not
/// reverted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RevertCommit {
    /// The name of the mirror.
    pub name: String,
    /// The name of the new head.
    pub head: String,
    /// The replicas that have prepared the head.
    pub replicas: Vec<String>,
}

/// Parameters of `addax_mirror_revert_abort`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RevertAbort {
    /// The name of the mirror.
    pub name: String,
    /// The name of the new head.
    pub head: String,
}

/// Parameters of `addax_mirror_expand`. An error response other than `ENODEV` means that the volume has its old size.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Expand {
    /// The name of the mirror.
    pub name: String,
    /// The new size of the volume.
    pub size_bytes: u64,
    /// The replicas whose data and metadata area have been durably expanded.
    pub replicas: Vec<String>,
    /// The maximum time for which host I/O is paused before the membership update is requested.
    pub hold_ms: u64,
}

/// Parameters of `addax_mirror_scrub_begin`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScrubBegin {
    /// The name of the mirror.
    pub name: String,
    /// An ID by which the caller recognizes this scrub in the status.
    #[serde(default)]
    pub scrub: String,
    /// The byte offset at which the scrub starts.
    #[serde(default)]
    pub position: u64,
    /// The maximum rate, or 0 to adapt the rate to host I/O.
    #[serde(default)]
    pub bytes_per_s: u64,
}

/// Parameters of `addax_set_rebuild_limit`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetRebuildLimit {
    /// The combined rate of all rebuilds and scrubs of the process, or 0 for no limit.
    pub bytes_per_second: u64,
}

/// Parameters of `addax_wait_events`. The call blocks other responses, so it needs a connection of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WaitEvents {
    /// The sequence number of the last event that the caller has seen.
    pub after: u64,
    /// The maximum time to wait for the first event.
    pub timeout_ms: u64,
}

/// The result of a membership update. Unlike the enums in responses, it rejects every other string.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum UpdateOutcome {
    /// The record was updated.
    Committed,
    /// The record was not updated, because it is not at the expected version.
    Refused,
    /// The record may or may not have been updated.
    Unknown,
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Decodes an integer as SPDK does: any JSON number that is whole and in range, including `1.0e3`.
pub fn whole<'de, D: serde::Deserializer<'de>, T: TryFrom<u64>>(deserializer: D) -> Result<T, D::Error> {
    use serde::de::Error;
    let number = serde_json::Number::deserialize(deserializer)?;
    let value = number.as_u64().or_else(|| {
        let float = number.as_f64()?;
        // Every whole number below 2^53 is exact as a float.
        (float.fract() == 0.0 && (0.0..9_007_199_254_740_992.0).contains(&float)).then_some(float as u64)
    });
    value.and_then(|v| T::try_from(v).ok()).ok_or_else(|| D::Error::custom(format!("{number} is not in range")))
}
