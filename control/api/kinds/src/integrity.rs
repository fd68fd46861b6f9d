//! Data integrity of a volume: verification requests in the Volume's `spec.verify`, and results in `status.integrity`.
//!
//! *Invariants.* Each request `id` is executed once, and a running verification finishes before the next one starts.
//! Verification checks the data on all replicas against its checksums, and repairs corrupted blocks from an intact
//! replica.
//!
//! *Failures.* If the volume is detached during a verification, the verification resumes at `position` once the volume has
//! been attached for maintenance.

use std::ops::Range;

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Time;
use crate::types::is_default;

/// Maximum number of corrupted ranges kept in the status.
pub const DAMAGED_RANGES_MAX: usize = 32;

/// A one-time request to verify a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct VerifyRequest {
    /// Unique ID of the request. Use a new ID for each request.
    #[schemars(length(min = 1, max = 64))]
    pub id: String,

    /// Rate limit, in bytes of the volume per second. With 0, the rate adapts to keep the impact on host I/O low.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub bytes_per_second: i64,
}

/// Phase of a verification.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum VerifyPhase {
    /// The verification is running, or is waiting for the volume to be attached.
    #[default]
    Verifying,
    /// The whole volume was verified. `lost` and `undecided` count the bytes that could not be repaired.
    Verified,
}

impl VerifyPhase {
    /// Returns the value as spelled in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Verifying => "verifying",
            Self::Verified => "verified",
        }
    }
}

/// Status of the current or most recent verification.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct VerifyStatus {
    /// ID of the request, or a generated ID for a scheduled verification.
    #[schemars(length(min = 1, max = 64))]
    pub id: String,

    /// Phase of the verification.
    pub phase: VerifyPhase,

    /// Reason why the verification is waiting or was rejected.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 2048))]
    pub message: String,

    /// Rate limit, in bytes per second. With 0, the rate adapts to keep the impact on host I/O low.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub bytes_per_second: i64,

    /// Number of bytes verified so far, from the start of the volume.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub position: i64,

    /// Number of bytes that were repaired on a replica.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub repaired: i64,

    /// Number of bytes that are corrupted on all replicas. Reads of them fail until they are overwritten.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub lost: i64,

    /// Number of bytes that differ between replicas and were not repaired, because the correct data cannot be
    /// determined or a replica has no space for it.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub undecided: i64,

    /// Results for the snapshots, which are verified before the current data.
    #[serde(default, skip_serializing_if = "is_default")]
    pub snapshots: SnapshotTotals,

    /// Time at which the verification started or was rejected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<Time>,

    /// Time at which the verification ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<Time>,
}

impl VerifyStatus {
    /// Whether the verification is in progress.
    pub fn is_under_way(&self) -> bool {
        self.phase == VerifyPhase::Verifying
    }

    /// Whether the verification completed and left all replicas intact.
    pub fn is_good(&self) -> bool {
        self.phase == VerifyPhase::Verified && self.lost == 0 && self.undecided == 0 && self.snapshots.lost == 0
    }
}

/// Outcome of the attempt to repair a corrupted range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum CorruptionOutcome {
    /// The range was rewritten from another replica.
    Repaired,
    /// The range is corrupted on all replicas.
    #[default]
    Lost,
    /// The replicas differ, and the correct data cannot be determined.
    Undecided,
    /// A power loss left no replica with a matching checksum, so the data was accepted without verification.
    Accepted,
}

/// A range in which a replica's data was corrupted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Corruption {
    /// Name of the replica.
    #[schemars(length(min = 1, max = 63))]
    pub replica: String,

    /// Offset of the range in the volume, in bytes.
    #[schemars(range(min = 0))]
    pub offset: i64,

    /// Length of the range, in bytes.
    #[schemars(range(min = 0))]
    pub length: i64,

    /// Outcome of the repair.
    pub outcome: CorruptionOutcome,
}

impl Corruption {
    /// Returns the range in bytes.
    pub fn range(&self) -> Range<u64> {
        self.offset.unsigned_abs()..self.offset.saturating_add(self.length).unsigned_abs()
    }
}

/// Lists byte ranges for a message. Only the first 16 are named.
pub fn describe_ranges(ranges: &[Range<u64>]) -> String {
    let describe = |range: &Range<u64>| format!("{} bytes at offset {}", range.end - range.start, range.start);
    let named: Vec<String> = ranges.iter().take(16).map(describe).collect();
    match ranges.len() - named.len() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}

/// Data integrity status of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct IntegrityStatus {
    /// Whether all in-sync replicas have checksums, and verify them on every read.
    #[serde(default)]
    pub checksums: bool,

    /// In-sync replicas that lack the requested checksums. The condition `ChecksumsMissing` gives the reasons.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 20), inner(length(min = 1, max = 63)))]
    pub without_checksums: Vec<String>,

    /// Status of the current or most recent verification.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify: Option<VerifyStatus>,

    /// Corrupted ranges that reads or verifications have detected, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    pub corruptions: Vec<Corruption>,

    /// Ranges that replicas cannot read, and for which a verification has already been started.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    pub repair_attempts: Vec<Corruption>,
}

/// State of a replica's checksums.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum ChecksumState {
    /// The replica's disk or engine does not support checksums.
    #[default]
    Unavailable,
    /// The volume's spec disables checksums.
    Disabled,
    /// New data has checksums, and those of existing data are being computed.
    Computing,
    /// The replica stores checksums, and verifies every read.
    Active,
}

/// Data integrity status of a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaIntegrity {
    /// State of the checksums.
    pub checksums: ChecksumState,

    /// Reason why checksums are unavailable, and what to do.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,

    /// The current or most recent verification of the replica's snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verification: Option<SnapshotVerification>,
}

/// Status of the verification of one replica's snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotVerification {
    /// ID of the volume's verification.
    #[schemars(length(max = 64))]
    pub id: String,

    /// Whether all snapshots have been read.
    #[serde(default)]
    pub finished: bool,

    /// Results so far.
    #[serde(default, skip_serializing_if = "is_default")]
    pub totals: SnapshotTotals,

    /// Reason why the verification is stalled.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
}

/// Results of the verification of snapshots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotTotals {
    /// Number of bytes that were read.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub read: i64,

    /// Number of bytes that were repaired from another replica.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub repaired: i64,

    /// Number of bytes that are corrupted, and that no other replica could provide.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub lost: i64,
}
