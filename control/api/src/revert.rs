//! Reverting a volume to a snapshot: the request in `spec.revert` of the Volume, and what became of it in `status.revert`.
//!
//! *Invariants.* A request is carried out at most once, under its `id`, and not begun after `notAfter`. It is refused or begun
//! when it is first seen: a revert never waits for a volume to come free, as by then it may not be meant any more. One that
//! was begun has an outcome before another one begins. The volume's record alone says whether it is reverted.
//!
//! *When things fail.* `Refused` and `Failed` are for good, with the reason, and the volume is as it was; ask again under another
//! `id`. Should the record say after a failure that the volume was reverted all the same, so does the status.

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Time;
use crate::types::is_default;

/// What is asked for, once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RevertRequest {
    /// Names the request; another one for every request.
    #[schemars(length(min = 1, max = 64))]
    pub id: String,

    /// The snapshot, by name.
    #[schemars(length(min = 1, max = 63))]
    pub snapshot: String,

    /// When the request is no longer meant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_after: Option<Time>,
}

/// How far a revert is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum RevertPhase {
    /// It is under way: no host is allowed.
    #[default]
    Reverting,
    /// The volume holds what the snapshot held, and was opened so.
    Reverted,
    /// It was not begun, and will not be.
    Rejected,
    /// It was begun and did not succeed; the volume is as it was.
    Failed,
}

impl RevertPhase {
    /// The word that the API uses.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Reverting => "reverting",
            Self::Reverted => "reverted",
            Self::Rejected => "rejected",
            Self::Failed => "failed",
        }
    }
}

/// The latest revert.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[x_kube(
    validation = Rule::new("oldSelf.phase != 'reverting' || self.id == oldSelf.id").message("a revert that is under way is not replaced")
)]
#[serde(rename_all = "camelCase")]
pub struct RevertStatus {
    /// The request's name.
    #[schemars(length(min = 1, max = 64))]
    pub id: String,

    /// How far it is.
    pub phase: RevertPhase,

    /// The snapshot, by name.
    #[schemars(length(min = 1, max = 63))]
    pub snapshot: String,

    /// One sentence: what it waits for, why it was refused or has failed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 2048))]
    pub message: String,

    /// UUID of the snapshot.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 36))]
    pub snapshot_uuid: String,

    /// Name of the latest attempt, never used again: when the record names it as the head, the volume is reverted.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 36))]
    pub head: String,

    /// How many attempts were begun.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 1000000))]
    pub attempts: u32,

    /// Epoch of the engine that the latest attempt was asked of: the volume is open as reverted only at a higher one.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub epoch: u64,

    /// When the next attempt may begin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_at: Option<Time>,

    /// When it was begun or refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<Time>,

    /// When it was over.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<Time>,
}

impl RevertStatus {
    /// Whether it is under way.
    pub fn is_under_way(&self) -> bool {
        self.phase == RevertPhase::Reverting
    }
}
