//! Manual operations on a volume's membership record: requests in `spec.recovery`, their history in
//! `status.recoveries`, and quarantined replicas in `status.quarantined`.
//!
//! *Invariants.* Each request `id` is executed at most once, and never after `notAfter`, so an old confirmation cannot
//! take effect later. A CEL rule of the Volume requires the volume name as confirmation. A change of the membership
//! record and its history entry are written in one update.
//!
//! *Failures.* A request that cannot be executed gets the final outcome `Refused` with a reason. It is never retried.

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Time;
use crate::types::is_default;
use crate::volume::VolumeConfig;

/// Maximum number of history entries per volume. The oldest are dropped first.
pub const RECOVERIES_MAX: usize = 32;

/// A recovery operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum RecoveryAction {
    /// Recover the volume from an out-of-sync replica when no in-sync replica is reachable. Writes that this replica
    /// missed are lost.
    ForceOpen,
    /// Rebuild the membership record from the metadata on the replicas.
    Recover,
    /// Delete a quarantined replica and its data.
    Purge,
}

impl RecoveryAction {
    /// Returns the value as spelled in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::ForceOpen => "forceOpen",
            Self::Recover => "recover",
            Self::Purge => "purge",
        }
    }
}

/// A one-time request for a recovery operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[x_kube(validation = Rule::new("self.action == 'recover' || (has(self.replica) && self.replica != '')").message("replica must name the target of forceOpen or purge"))]
#[serde(rename_all = "camelCase")]
pub struct RecoveryRequest {
    /// Unique ID of the request. Use a new ID for each request.
    #[schemars(length(min = 1, max = 64))]
    pub id: String,

    /// Operation to perform.
    pub action: RecoveryAction,

    /// Name of the target replica. Required for `forceOpen` and `purge`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 63))]
    pub replica: String,

    /// Permanently lost or unusable replicas to exclude. Applies to `recover` and `forceOpen`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 40), inner(length(min = 1, max = 63)))]
    pub lost: Vec<String>,

    /// Whether `forceOpen` accepts a replica that an unfinished rebuild may have left with a mixture of old and new data.
    #[serde(default, skip_serializing_if = "is_default")]
    pub allow_inconsistent: bool,

    /// Name of the volume, as confirmation that the requester accepts any data loss.
    #[schemars(length(min = 1, max = 63))]
    pub confirm: String,

    /// Identity of the requester, which is recorded in the history.
    #[schemars(length(min = 1, max = 256))]
    pub requested_by: String,

    /// Time after which the request is no longer executed.
    pub not_after: Time,
}

/// Outcome of a recovery request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum RecoveryOutcome {
    /// The operation was performed.
    Done,
    /// The request was rejected and will not be retried.
    Rejected,
}

/// History entry of one recovery request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RecoveryHistoryEntry {
    /// ID of the request.
    #[schemars(length(min = 1, max = 64))]
    pub id: String,

    /// Requested operation.
    pub action: RecoveryAction,

    /// Outcome of the request.
    pub outcome: RecoveryOutcome,

    /// Description of what was done, or the reason for the rejection.
    #[schemars(length(max = 2048))]
    pub message: String,

    /// Identity of the requester.
    #[schemars(length(min = 1, max = 256))]
    pub requested_by: String,

    /// Time at which the request was executed or rejected.
    pub at: Time,

    /// Membership record before the operation. Unset if there was none or nothing was changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<RecordSummary>,

    /// Membership record after the operation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<RecordSummary>,

    /// Replicas that were quarantined or purged.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 40), inner(length(min = 1, max = 63)))]
    pub quarantined: Vec<String>,

    /// Point in the volume's history to which a forced open has returned. Unset if no write was lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub point: Option<RecoveryPoint>,

    /// Whether an event has been emitted for this entry.
    #[serde(default, skip_serializing_if = "is_default")]
    pub event_emitted: bool,
}

/// The contents of the replica from which a volume was forced open.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RecoveryPoint {
    /// Last epoch in which the replica was in sync.
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub epoch: u64,
    /// Last version of the snapshot tree that the replica had.
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub tree_version: u64,
    /// Version of the snapshot tree that the volume had reached.
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub latest_tree_version: u64,
    /// ID of the backup or import that the replica had just restored or loaded, in whole or in part.
    #[serde(default, rename = "sourceID", skip_serializing_if = "String::is_empty")]
    pub source_id: String,
}

/// Summary of a membership record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RecordSummary {
    /// Lineage of the record.
    #[schemars(length(max = 64))]
    pub lineage: String,
    /// Epoch of the record.
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub epoch: u64,
    /// Configuration number of the record.
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub config_number: u64,
    /// Names of the in-sync replicas.
    #[schemars(length(max = 20), inner(length(min = 1, max = 63)))]
    pub in_sync: Vec<String>,
    /// Names of the replicas that were being rebuilt.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 20), inner(length(min = 1, max = 63)))]
    pub rebuilding: Vec<String>,
}

impl From<&VolumeConfig> for RecordSummary {
    fn from(config: &VolumeConfig) -> Self {
        Self {
            lineage: config.lineage.clone(),
            epoch: config.epoch,
            config_number: config.config_number,
            in_sync: config.in_sync.clone(),
            rebuilding: config.rebuilding.clone(),
        }
    }
}

/// A quarantined replica. It is neither used nor deleted until an operator purges it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct QuarantinedReplica {
    /// Name of the replica.
    #[schemars(length(min = 1, max = 63))]
    pub replica: String,
    /// Time at which the replica was quarantined.
    pub at: Time,
    /// ID of the request that quarantined the replica.
    #[schemars(length(min = 1, max = 64))]
    pub by: String,
    /// Whether an operator has requested its deletion.
    #[serde(default, skip_serializing_if = "is_default")]
    pub purging: bool,
}

/// Appends a history entry, and drops the oldest ones beyond [`RECOVERIES_MAX`].
pub fn append(accounts: &mut Vec<RecoveryHistoryEntry>, account: RecoveryHistoryEntry) {
    accounts.push(account);
    let surplus = accounts.len().saturating_sub(RECOVERIES_MAX);
    accounts.drain(..surplus);
}

/// Whether a forced open has discarded the writes of the snapshot with tree version `older` from the history that leads to
/// tree version `newer`.
pub fn is_discarded_snapshot(entries: &[RecoveryHistoryEntry], older: u64, newer: u64) -> bool {
    let mut epoch = u64::MAX;
    for (point, to) in entries.iter().rev().filter_map(|entry| entry.point.as_ref().zip(entry.to.as_ref())) {
        // A later forced open from a quarantined replica undoes this one.
        if point.latest_tree_version >= newer || to.epoch >= epoch {
            continue;
        }
        if older > point.tree_version {
            return older <= point.latest_tree_version;
        }
        epoch = point.epoch;
    }
    false
}

/// Finds the history entry of a request.
pub fn find<'a>(accounts: &'a [RecoveryHistoryEntry], id: &str) -> Option<&'a RecoveryHistoryEntry> {
    accounts.iter().find(|account| account.id == id)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn account(id: usize) -> RecoveryHistoryEntry {
        RecoveryHistoryEntry {
            id: id.to_string(),
            action: RecoveryAction::Recover,
            outcome: RecoveryOutcome::Done,
            message: String::new(),
            requested_by: "me".to_owned(),
            at: Time(jiff::Timestamp::UNIX_EPOCH),
            from: None,
            to: None,
            quarantined: Vec::new(),
            point: None,
            event_emitted: false,
        }
    }

    #[test]
    fn the_newest_history_entries_are_kept() {
        let mut accounts = Vec::new();
        (0..RECOVERIES_MAX + 3).for_each(|id| append(&mut accounts, account(id)));
        assert_eq!(accounts.len(), RECOVERIES_MAX);
        assert!(find(&accounts, "2").is_none() && find(&accounts, "3").is_some());
        assert_eq!(accounts.last().unwrap().id, (RECOVERIES_MAX + 2).to_string());
    }
}
