//! The CSI driver's part of the trash: the record of a deleted volume's PersistentVolume, and the manifests that recreate it.
//!
//! *Invariants.* Nodes can change a Volume's annotations, and an administrator applies the manifests. The manifests therefore
//! always describe this driver and this volume, and contain only the fields of [`Binding`].

use std::collections::{BTreeMap, BTreeSet};

use addax_api::kubernetes::CSI_DRIVER;
use addax_api::{ResourceExt, Volume};
use k8s_openapi::api::core::v1::{CSIPersistentVolumeSource, PersistentVolume};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::recurring::LABEL_CSI_PURPOSE;

/// Label of a Volume that was deleted through CSI, but is kept for its snapshots. A Snapshot with this label was
/// deleted through CSI too, and waits to enter the trash with its volume.
pub const RETIRED: &str = "addax.io/csi-retired";
/// Annotation of a Volume that was deleted through CSI: its [`Binding`] and released snapshots, as JSON.
pub const BINDING: &str = "addax.io/csi-persistent-volume";
/// Label of a Snapshot that was restored from the trash, and has no VolumeSnapshot.
pub const RELEASED: &str = "addax.io/csi-released";
/// Label of a Snapshot: the group to which it belongs, or the clone for which it was taken.
pub const PART_OF: &str = "addax.io/csi-part-of";

/// The fields of a PersistentVolume's spec that a restored volume needs.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Binding {
    /// The PersistentVolumeClaim.
    pub claim_ref: Claim,
    access_modes: Vec<String>,
    capacity: BTreeMap<String, String>,
    csi: CSIPersistentVolumeSource,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    mount_options: Vec<String>,
    /// An empty name is written too, because a claim without the field gets the default StorageClass.
    #[serde(default)]
    storage_class_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    volume_attributes_class_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    volume_mode: Option<String>,
}

/// A reference to a PersistentVolumeClaim. It has no UID, so that a new claim of this name can bind.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Claim {
    /// Namespace of the claim.
    pub namespace: String,
    /// Name of the claim.
    pub name: String,
}

impl Binding {
    /// Returns the binding that the volume had when the driver last deleted it.
    pub fn of(volume: &Volume) -> Option<Self> {
        let mut binding: Self = serde_json::from_str(volume.annotations().get(BINDING)?).ok()?;
        CSI_DRIVER.clone_into(&mut binding.csi.driver);
        binding.csi.volume_handle = volume.name_any();
        Some(binding)
    }

    /// Returns the binding in a PersistentVolume, unless it belongs to another driver or volume.
    pub fn from_persistent_volume(found: &PersistentVolume, handle: &str) -> Option<Self> {
        let binding: Self = serde_json::from_value(json!(found.spec)).ok()?;
        (binding.csi.driver == CSI_DRIVER && binding.csi.volume_handle == handle).then_some(binding)
    }

    /// Returns the Secrets that the PersistentVolume refers to, as `namespace/name`.
    pub fn secrets(&self) -> BTreeSet<String> {
        let csi = json!(self.csi);
        let references = csi.as_object().into_iter().flatten().filter(|(field, _)| field.ends_with("SecretRef"));
        references
            .filter_map(|(_, to)| Some(format!("{}/{}", to["namespace"].as_str()?, to["name"].as_str()?)))
            .collect()
    }

    /// Returns a List of a PersistentVolume and a PersistentVolumeClaim that can bind only to each other.
    pub fn manifests(&self) -> Value {
        let name = &self.csi.volume_handle;
        let mut volume = json!(self);
        // The volume was deleted under this policy, and the provisioner applies it only with the annotation.
        volume["persistentVolumeReclaimPolicy"] = "Delete".into();
        let metadata = json!({"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": CSI_DRIVER}});
        let mut claim = json!({"volumeName": name, "resources": {"requests": self.capacity}});
        for field in ["accessModes", "storageClassName", "volumeAttributesClassName", "volumeMode"] {
            if let Some(value) = volume.get(field) {
                claim[field] = value.clone();
            }
        }
        json!({"apiVersion": "v1", "kind": "List", "items": [
            {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": volume},
            {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": self.claim_ref, "spec": claim},
        ]})
    }
}

/// Whether a Volume or a Snapshot was deleted through CSI, although its object still exists.
pub fn is_retired(object: &impl ResourceExt) -> bool {
    object.labels().contains_key(RETIRED)
}

/// Whether the driver has ever deleted the volume.
pub fn was_deleted(volume: &Volume) -> bool {
    volume.annotations().contains_key(BINDING)
}

/// Returns the merge patch that turns a retired snapshot into an ordinary one.
pub fn release_patch() -> Value {
    json!({"metadata": {"labels": {RETIRED: null, LABEL_CSI_PURPOSE: null, PART_OF: null, RELEASED: "true"}}})
}

#[cfg(test)]
mod tests {
    use addax_api::VolumeSpec;

    use super::*;

    #[test]
    fn manifests_keep_the_original_fields_and_reach_only_this_volume() {
        let secret = json!({"namespace": "shop", "name": "key"});
        let recorded = json!({
            "claimRef": {"namespace": "shop", "name": "data", "uid": "old"}, "accessModes": ["ReadWriteOncePod"],
            "capacity": {"storage": "1Gi"}, "volumeMode": "Block", "hostPath": {"path": "/"},
            "csi": {"driver": "other", "volumeHandle": "other", "fsType": "xfs", "nodeStageSecretRef": secret},
        });
        let mut volume = Volume::new("v", VolumeSpec::with_size(1));
        volume.annotations_mut().insert(BINDING.to_owned(), recorded.to_string());
        let binding = Binding::of(&volume).unwrap();
        assert_eq!(Vec::from_iter(binding.secrets()), ["shop/key"]);
        let list = binding.manifests();
        let spec = &list["items"][0]["spec"];
        let csi = json!({"driver": CSI_DRIVER, "volumeHandle": "v", "fsType": "xfs", "nodeStageSecretRef": secret});
        assert_eq!(spec["csi"], csi);
        assert_eq!(spec.get("hostPath"), None);
        assert_eq!(spec["claimRef"], json!({"namespace": "shop", "name": "data"}));
        assert_eq!(spec["claimRef"], list["items"][1]["metadata"]);
        let claim = json!({
            "volumeName": "v", "resources": {"requests": {"storage": "1Gi"}}, "accessModes": ["ReadWriteOncePod"],
            "storageClassName": "", "volumeMode": "Block",
        });
        assert_eq!(list["items"][1]["spec"], claim);
    }
}
