//! The volume description: the part of a volume's API objects that each replica stores on its disk.
//!
//! The manager of a replica's node keeps the description current, and adoption recreates the Volume, Replica and Snapshot objects
//! from it. Where no manager wrote one, the agent derives the snapshots and the clone source from the lvols.
//!
//! *Invariants.* The JSON form is an on-disk format, which the module `format` defines independently of the API. A
//! description is a hint. The superblocks decide which replicas are in sync (missing record, rule 21).

mod format;

use std::collections::{BTreeMap, BTreeSet};

use crate::backing_image::{BackingImageSpec, ImageCopy, ImportStatus};
use crate::recovery::RecordSummary;
use crate::replica::ReplicaSource;
use crate::snapshot::DeletedSnapshot;
use crate::{Time, VolumeSpec};

/// Maximum size of a description as JSON, in bytes. Escaped twice, it still fits into one request to the data plane.
pub const DESCRIPTION_BYTES_MAX: usize = 224 << 10;

/// The description of a volume, as one of its replicas stores it.
#[derive(Clone, Debug, Default, PartialEq)]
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
    pub nodes: BTreeMap<String, String>,
    /// Lineages that a recovery or a forced open has ended.
    pub former_lineages: BTreeSet<String>,
    /// The latest reverts and restores in place that were rejected or have failed, oldest first. No engine may have
    /// seen them, so the agent adds them to the past requests in the facts that it reports (irreversible facts,
    /// rule 30).
    pub failed_requests: Vec<String>,
    /// `spec.sources` of the replica.
    pub sources: Vec<ReplicaSource>,
    /// The snapshots that the replica holds, by UUID.
    pub snapshots: BTreeMap<String, SnapshotDescription>,
    /// `status.deletedSnapshots` of the volume.
    pub deleted_snapshots: BTreeMap<String, DeletedSnapshot>,
    /// Set if the replica is a complete copy of a backing image.
    pub image: Option<ImageDescription>,
    /// Whether the replica is in the trash, and therefore reserves no space for writes. This never permits an erasure.
    pub trashed: bool,
}

/// The description of a backing image, as each of its copies stores it.
#[derive(Clone, Debug, PartialEq)]
pub struct ImageDescription {
    /// `spec.imageCopy` of the replica.
    pub contents: ImageCopy,
    /// The image's spec, without its source.
    pub spec: BackingImageSpec,
    /// `status.import` of the image.
    pub import: Option<ImportStatus>,
}

/// The description of a snapshot. The fields mean the same as in the Snapshot object.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SnapshotDescription {
    /// Name of the object; empty if it is not known.
    pub name: String,
    /// `spec.name`.
    pub given_name: String,
    /// `spec.description`.
    pub description: String,
    /// `spec.droppable`.
    pub droppable: bool,
    /// Labels of the object.
    pub labels: BTreeMap<String, String>,
    /// `status.createdAt`; absent if the entry was derived from an lvol.
    pub created_at: Option<Time>,
    /// `status.treeVersion`.
    pub tree_version: u64,
    /// `status.epoch`.
    pub epoch: u64,
    /// `status.parent`.
    pub parent: String,
    /// `status.head`.
    pub head: String,
    /// `status.headParent`.
    pub head_parent: String,
    /// `status.size`, in bytes.
    pub size: i64,
}

impl VolumeDescription {
    /// Parses the JSON form. Text that is not a description gives the empty description.
    pub fn parse(text: &str) -> Self {
        format::decode(text).unwrap_or_default()
    }

    /// The JSON form. Equal descriptions give equal text.
    pub fn to_json(&self) -> String {
        // Structs and maps with string keys always serialize.
        format::encode(self).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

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

    /// The file has every field that release 0.1.0 writes. It must never change.
    #[test]
    fn a_description_is_rewritten_byte_for_byte() {
        let stored = include_str!("complete.json").trim_end();
        for locality in ["disabled", "best-effort", "strict-local"] {
            for balance in ["disabled", "least-effort", "best-effort"] {
                let stored = stored.replace("strict-local", locality).replace("least-effort", balance);
                assert_eq!(format::decode(&stored).unwrap().to_json(), stored);
            }
        }
    }

    #[test]
    fn missing_fields_have_fixed_defaults_and_unknown_fields_are_ignored() {
        let stored = r#"{"later":1,"spec":{"size":1,"later":1,"fromBackup":{"volume":"v"},"isolation":"node"}}"#;
        let written = concat!(
            r#"{"uuid":"","spec":{"size":1,"fromBackup":{"backupTarget":"default","volume":"v"},"#,
            r#""numberOfReplicas":3,"frontend":"nvmf","minInSync":1,"checksums":true,"writeThrough":false,"#,
            r#""replicaSoftAntiAffinity":false,"dataLocality":"disabled","isolation":"node"},"#,
            r#""labels":{},"record":null,"formerLineages":[],"sources":[],"snapshots":{}}"#,
        );
        assert_eq!(VolumeDescription::parse(stored).to_json(), written);
    }
}
