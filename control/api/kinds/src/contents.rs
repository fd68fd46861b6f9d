//! Detects that a volume's data was replaced while a host kept its block device (ADR 55).
//!
//! The caches of such a device describe the earlier data, so its reads and writes would corrupt the volume.
//!
//! *Invariant.* Only a later version replaces an earlier one. A status that was lost or rolled back therefore never
//! invalidates a device.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::Volume;
use crate::access::Initiator;
use crate::recovery::{RecoveryAction, RecoveryHistoryEntry, RecoveryOutcome};
use crate::types::is_default;

/// Version of a volume's contents. Host writes do not change it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ContentsVersion {
    /// UUID of the volume.
    #[schemars(length(max = 64))]
    pub uuid: String,
    /// Contents generation, which rises with each revert and restore.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub generation: u64,
    /// Epoch of the last forced open, or of the last recovery that quarantined replicas.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub recovery_epoch: u64,
    /// The volume's latest handover between hosts when the device was connected. The CSI driver of version 0.1 omits it.
    /// After another host has had the volume, this host is not admitted until it has removed the device and raised this number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub handover: Option<u64>,
    /// Whether the host's kernel lacks NVMe multipath, so that a move of the volume removes the device.
    #[serde(default, skip_serializing_if = "is_default")]
    pub single_path: bool,
    /// The initiator with which the host connects. Unset means `kernel`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub initiator: Initiator,
}

impl ContentsVersion {
    /// Returns the version that the volume's status reports.
    pub fn of(volume: &Volume) -> Self {
        let may_lose_writes = |entry: &&RecoveryHistoryEntry| match entry.action {
            _ if entry.outcome != RecoveryOutcome::Done => false,
            RecoveryAction::ForceOpen => true,
            RecoveryAction::Recover => !entry.quarantined.is_empty(),
            RecoveryAction::Purge => false,
        };
        let losses = volume.status.iter().flat_map(|status| &status.recoveries).filter(may_lose_writes);
        Self {
            uuid: volume.uuid().to_owned(),
            generation: volume.facts().map_or(0, |facts| facts.generation),
            recovery_epoch: losses.filter_map(|entry| Some(entry.to.as_ref()?.epoch)).max().unwrap_or(0),
            handover: None,
            single_path: false,
            initiator: Initiator::Kernel,
        }
    }

    /// Returns the version that the volume's status reports, for a host that also removes its device after a handover.
    pub fn with_handover(volume: &Volume) -> Self {
        Self { handover: Some(volume.facts().map_or(0, |facts| facts.caches.handover)), ..Self::of(volume) }
    }

    /// Returns the merge patch that replaces another version with this one. It includes fields that are 0, because a merge
    /// keeps omitted ones.
    pub fn to_patch(&self) -> Value {
        let mut patch = json!({"uuid": self.uuid, "generation": self.generation, "recoveryEpoch": self.recovery_epoch});
        if let Some(handover) = self.handover {
            patch["handover"] = json!(handover);
            patch["singlePath"] = json!(self.single_path.then_some(true));
            patch["initiator"] = json!((self.initiator != Initiator::Kernel).then_some(self.initiator));
        }
        patch
    }

    /// Whether a device that was connected to the version `device` must not be used with this one.
    pub fn replaces(&self, device: &Self) -> bool {
        self.uuid != device.uuid || self.generation > device.generation || self.recovery_epoch > device.recovery_epoch
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::VolumeSpec;

    fn version(uid: &str, generation: u64, recovery: Option<(&str, &str)>) -> ContentsVersion {
        let mut volume = Volume::new("v", VolumeSpec::with_size(1));
        volume.metadata.uid = Some(uid.to_owned());
        let status = volume.status.get_or_insert_default();
        status.facts.get_or_insert_default().generation = generation;
        status.recoveries.extend(recovery.map(|(action, outcome)| {
            let to = json!({"lineage": "l", "epoch": 7, "configNumber": 9, "inSync": ["r"]});
            let entry = json!({"id": "1", "action": action, "outcome": outcome, "message": "", "requestedBy": "me",
                "at": "2026-01-01T00:00:00Z", "to": to});
            serde_json::from_value::<RecoveryHistoryEntry>(entry).unwrap()
        }));
        ContentsVersion::of(&volume)
    }

    #[test]
    fn only_a_change_of_the_data_invalidates_a_device() {
        let device = version("a", 1, None);
        assert!(version("b", 1, None).replaces(&device), "recreated");
        assert!(version("a", 2, None).replaces(&device), "reverted or restored");
        assert!(version("a", 0, Some(("forceOpen", "done"))).replaces(&device), "forced open");
        assert!(!version("a", 1, Some(("forceOpen", "rejected"))).replaces(&device));
        assert!(!version("a", 1, Some(("recover", "done"))).replaces(&device));
        assert!(!version("a", 0, None).replaces(&device), "status lost");
    }
}
