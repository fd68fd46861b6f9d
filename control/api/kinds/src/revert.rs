//! Reverting a volume to a snapshot: the request in the Volume's `spec.revert`, and its result in `status.revert`.
//!
//! *Invariants.* Each request `id` is executed at most once, and never starts after `notAfter`. A request is started or
//! rejected as soon as it is seen. It never waits for a volume to become idle, because the user may no longer want the
//! revert by then. A revert that has started finishes before the next one starts. Only the membership record determines
//! whether the volume was reverted.
//!
//! *Failures.* `Refused` and `Failed` are final and leave the volume unchanged. To retry, submit a request with a new
//! `id`. If the membership record later shows that a failed revert took effect, the status is corrected.

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Time;
use crate::facts::Binding;
use crate::types::is_default;

/// A one-time request to revert a volume to a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RevertRequest {
    /// Unique ID of the request. Use a new ID for each request.
    #[schemars(length(min = 1, max = 64))]
    pub id: String,

    /// Name of the snapshot.
    #[schemars(length(min = 1, max = 63))]
    pub snapshot: String,

    /// Time after which the revert is no longer started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_after: Option<Time>,
}

/// Phase of a revert.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum RevertPhase {
    /// The revert is in progress. Hosts cannot connect.
    #[default]
    Reverting,
    /// The volume has the contents of the snapshot and has been reopened.
    Reverted,
    /// The request was rejected and will not be retried.
    Rejected,
    /// The revert started but failed. The volume is unchanged.
    Failed,
}

impl RevertPhase {
    /// Returns the value as spelled in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Reverting => "reverting",
            Self::Reverted => "reverted",
            Self::Rejected => "rejected",
            Self::Failed => "failed",
        }
    }
}

/// Status of the current or most recent revert.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[x_kube(
    validation = Rule::new("oldSelf.phase != 'reverting' || self.id == oldSelf.id").message("a revert that is in progress cannot be replaced")
)]
#[serde(rename_all = "camelCase")]
pub struct RevertStatus {
    /// ID of the request.
    #[schemars(length(min = 1, max = 64))]
    pub id: String,

    /// Phase of the revert.
    pub phase: RevertPhase,

    /// Name of the snapshot.
    #[schemars(length(min = 1, max = 63))]
    pub snapshot: String,

    /// Reason why the revert is waiting, was rejected or failed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 2048))]
    pub message: String,

    /// Point in the volume's history at which the request was accepted. The request is void once a host has been
    /// admitted later.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accepted: Option<Box<Binding>>,

    /// UUID of the snapshot.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 36))]
    pub snapshot_uuid: String,

    /// UUID of the head that the latest attempt creates, unique per attempt. The volume is reverted once the membership
    /// record names this head.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 36))]
    pub head: String,

    /// Number of attempts that have been started.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 1000000))]
    pub attempts: u32,

    /// Epoch of the engine that received the latest attempt. The reverted volume is open only once the epoch is higher.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub epoch: u64,

    /// Earliest time of the next attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_at: Option<Time>,

    /// Time at which the revert started or was rejected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<Time>,

    /// Time at which the revert ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<Time>,
}

impl RevertStatus {
    /// Whether the revert is in progress.
    pub fn is_under_way(&self) -> bool {
        self.phase == RevertPhase::Reverting
    }
}
