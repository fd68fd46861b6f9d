//! The volume description: the part of a volume's API objects that each replica stores on its disk.
//!
//! The manager of a replica's node keeps the description current, and adoption recreates the Volume, Replica and Snapshot objects
//! from it. Where no manager wrote one, the agent derives the snapshots and the clone source from the lvols.
//!
//! *Invariants.* The JSON form is an on-disk format: fields may be added, but never renamed or given another meaning. A
//! description is a hint. The superblocks decide which replicas are in sync (rule 21).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::backing_image::{BackingImageSpec, ImageCopy, ImportStatus};
use crate::recovery::RecordSummary;
use crate::replica::ReplicaSource;
use crate::snapshot::DeletedSnapshot;
use crate::types::is_default;
use crate::{Time, VolumeSpec};

/// Maximum size of a description as JSON, in bytes. Escaped twice, it still fits into one request to the data plane.
pub const DESCRIPTION_BYTES_MAX: usize = 224 << 10;

/// The description of a volume, as one of its replicas stores it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct VolumeDescription {
    /// UUID of the volume's namespace, as hosts see it; empty if no manager has described the volume.
    pub uuid: String,
    /// The volume's spec, without attachment, host access and pending requests.
    pub spec: Option<VolumeSpec>,
    /// Labels of the Volume object.
    pub labels: BTreeMap<String, String>,
    /// The last membership record that listed this replica. Its epoch is always 0.
    pub record: Option<RecordSummary>,
    /// The node of each replica that `record` names. An adoption uses it to tell where a missing replica is.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub nodes: BTreeMap<String, String>,
    /// Lineages that a recovery or a forced open has ended.
    pub former_lineages: BTreeSet<String>,
    /// The latest reverts and restores in place that were rejected or have failed, oldest first. No engine may have
    /// seen them, so the agent adds them to the past requests in the facts that it reports (rule 30).
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failed_requests: Vec<String>,
    /// `spec.sources` of the replica.
    pub sources: Vec<ReplicaSource>,
    /// The snapshots that the replica holds, by UUID.
    pub snapshots: BTreeMap<String, SnapshotDescription>,
    /// `status.deletedSnapshots` of the volume.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub deleted_snapshots: BTreeMap<String, DeletedSnapshot>,
    /// Set if the replica is a complete copy of a backing image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageDescription>,
}

/// The description of a backing image, as each of its copies stores it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ImageDescription {
    /// `spec.imageCopy` of the replica.
    pub contents: ImageCopy,
    /// The image's spec, without its source.
    pub spec: BackingImageSpec,
    /// `status.import` of the image.
    pub import: Option<ImportStatus>,
}

/// The description of a snapshot. The fields mean the same as in the Snapshot object.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SnapshotDescription {
    /// Name of the object; empty if it is not known.
    pub name: String,
    /// `spec.name`.
    #[serde(skip_serializing_if = "is_default")]
    pub given_name: String,
    /// `spec.description`.
    #[serde(skip_serializing_if = "is_default")]
    pub description: String,
    /// Labels of the object.
    #[serde(skip_serializing_if = "is_default")]
    pub labels: BTreeMap<String, String>,
    /// `status.createdAt`; absent if the entry was derived from an lvol.
    pub created_at: Option<Time>,
    /// `status.treeVersion`.
    pub tree_version: u64,
    /// `status.epoch`.
    #[serde(skip_serializing_if = "is_default")]
    pub epoch: u64,
    /// `status.parent`.
    #[serde(skip_serializing_if = "is_default")]
    pub parent: String,
    /// `status.head`.
    #[serde(skip_serializing_if = "is_default")]
    pub head: String,
    /// `status.headParent`.
    #[serde(rename = "headOf", skip_serializing_if = "is_default")]
    pub head_parent: String,
    /// `status.size`, in bytes.
    pub size: i64,
}

impl VolumeDescription {
    /// Parses the JSON form. Text that is not a description gives the empty description.
    pub fn parse(text: &str) -> Self {
        serde_json::from_str(text).unwrap_or_default()
    }

    /// The JSON form. Equal descriptions give equal text.
    pub fn to_json(&self) -> String {
        // Structs and maps with string keys always serialize.
        serde_json::to_string(self).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Replica labels embed the API's `VolumeSpec`. If a change to the API fails this test, keep reading this form.
    #[test]
    fn the_spec_in_existing_labels_stays_readable() {
        let stored = json!({
            "size": 1 << 30, "backingImage": "image", "numberOfReplicas": 5, "frontend": "nbd", "socketOwner": "qemu",
            "reservations": true, "minInSync": 2, "writeThrough": true, "sectorSize": 512, "engineImage": "engine",
            "nodeSelector": ["rack"], "diskSelector": ["ssd"], "snapshotMaxCount": 7, "snapshotMaxSize": 1 << 29,
            "replicaZoneSoftAntiAffinity": false, "replicaDiskSoftAntiAffinity": false, "offlineReplicaRebuilding": true,
        });
        let description = VolumeDescription::parse(&json!({ "spec": stored }).to_string());
        let written: Value = serde_json::from_str(&description.to_json()).unwrap();
        for (field, value) in stored.as_object().unwrap() {
            assert_eq!(written["spec"][field], *value, "{field}");
        }
    }
}
