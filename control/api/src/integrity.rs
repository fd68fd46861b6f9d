//! What is known of a volume's integrity: requests to verify it in `spec.verify` of the Volume, outcomes in
//! `status.integrity`.
//!
//! *Invariants.* A request is carried out once, under its `id`; one that is under way is finished first. What is
//! verified is compared on all copies with its checksums, and repaired from a copy that is right.
//!
//! *When things fail.* A volume that is detached meanwhile is gone on with at `position` when it is attached again.

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Time;
use crate::types::is_default;

/// Most places of damage that are remembered.
pub const PLACES_MAX: usize = 32;

/// What is asked for, once.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct VerifyRequest {
    /// Names the request; another one for every request.
    #[schemars(length(min = 1, max = 64))]
    pub id: String,

    /// Most bytes of the volume in a second; 0 for as fast as hosts hardly notice.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub bytes_per_second: i64,
}

/// How far it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum VerifyPhase {
    /// It is under way, or waits for the volume to be attached.
    #[default]
    Verifying,
    /// All of the volume was compared. What could not be repaired is counted.
    Verified,
    /// It cannot be done.
    Rejected,
}

impl VerifyPhase {
    /// The word that the API uses.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Verifying => "verifying",
            Self::Verified => "verified",
            Self::Rejected => "rejected",
        }
    }
}

/// The latest time that all of the volume was, or is, compared.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct VerifyStatus {
    /// The request's name, or one that the schedule gave.
    #[schemars(length(min = 1, max = 64))]
    pub id: String,

    /// How far it is.
    pub phase: VerifyPhase,

    /// One sentence: what it waits for, or why it was refused.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 2048))]
    pub message: String,

    /// Most bytes in a second; 0 for as fast as hosts hardly notice.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub bytes_per_second: i64,

    /// Bytes of the volume that were compared, from its beginning on.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub position: i64,

    /// Bytes that were written anew on a copy.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub repaired: i64,

    /// Bytes that no copy holds as they were written: reads of them fail until they are written again.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub lost: i64,

    /// Bytes in which copies differ while nothing tells which one is right, or a copy has no room for what is right.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub undecided: i64,

    /// When it was begun or refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<Time>,

    /// When it was over.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<Time>,
}

impl VerifyStatus {
    /// Whether it is under way.
    pub fn is_under_way(&self) -> bool {
        self.phase == VerifyPhase::Verifying
    }

    /// Whether all copies were right in the end.
    pub fn is_good(&self) -> bool {
        self.phase == VerifyPhase::Verified && self.lost == 0 && self.undecided == 0
    }
}

/// What came of a damaged place.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum CorruptionOutcome {
    /// It was written anew with what another copy holds.
    Repaired,
    /// No copy holds what was written there.
    #[default]
    Lost,
    /// Copies differ, and nothing tells which one is right.
    Undecided,
}

/// A place where a copy held something else than was written.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Corruption {
    /// The copy.
    #[schemars(length(min = 1, max = 63))]
    pub replica: String,

    /// First byte of the volume.
    #[schemars(range(min = 0))]
    pub offset: i64,

    /// Bytes.
    #[schemars(range(min = 0))]
    pub length: i64,

    /// What came of it.
    pub outcome: CorruptionOutcome,
}

/// What is known of a volume's integrity.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct IntegrityStatus {
    /// Whether checksums are kept and every read is compared with them.
    #[serde(default)]
    pub checksums: bool,

    /// Copies that have no room for checksums beside their data, as they are older than these.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 20), inner(length(min = 1, max = 63)))]
    pub without_checksums: Vec<String>,

    /// The latest time that all of the volume was compared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify: Option<VerifyStatus>,

    /// Places that were damaged, found by reads or by verifying, the newest last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    pub corruptions: Vec<Corruption>,
}
