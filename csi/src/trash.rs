//! The driver's part of the trash: the record of a deleted volume's PersistentVolume, and the manifests that recreate it.
//!
//! *Invariants.* Nodes can change a Volume's annotations, and an administrator applies the manifests. The manifests therefore
//! always describe this driver and this volume, and contain only the fields of [`Binding`].

use addax_api::kubernetes::CSI_DRIVER;
use addax_api::{ResourceExt, Volume};
use k8s_openapi::api::core::v1::{CSIPersistentVolumeSource, Namespace, PersistentVolume, PersistentVolumeClaim};
use kube::Api;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use crate::names::RETIRED;
use crate::objects::{Objects, find_optional, is_deleting};
use crate::parameters::KUBERNETES;
use crate::{Map, Result, names};

const RELEASED_FIELD: &str = "releasedSnapshots";

/// The fields of a PersistentVolume's spec that a restored volume needs.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Binding {
    /// The PersistentVolumeClaim.
    pub claim_ref: Claim,
    access_modes: Vec<String>,
    capacity: Map,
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
        let mut binding: Self = serde_json::from_str(volume.annotations().get(names::BINDING)?).ok()?;
        CSI_DRIVER.clone_into(&mut binding.csi.driver);
        binding.csi.volume_handle = volume.name_any();
        Some(binding)
    }

    /// Reads the volume's PersistentVolume, which Kubernetes keeps until DeleteVolume has succeeded.
    pub(crate) async fn read(objects: &Objects, volume: &Volume) -> Result<Option<Self>> {
        let handle = volume.name_any();
        // An inline volume has none, and the node plugin that deletes it is not permitted to ask.
        if handle.starts_with("inline-") && volume.spec.trash_retention_seconds == Some(0) {
            return Ok(None);
        }
        // The node plugin deletes inline volumes, and may not read PersistentVolumes.
        if handle.starts_with("inline-") && volume.spec.trash_retention_seconds == Some(0) {
            return Ok(None);
        }
        let workload = volume.status.as_ref().and_then(|status| status.kubernetes.as_ref());
        let name = workload.map(|workload| &workload.persistent_volume).filter(|name| !name.is_empty());
        let found = find_optional(Api::<PersistentVolume>::all(objects.0.clone()), name.unwrap_or(&handle)).await?;
        let binding = found.and_then(|found| serde_json::from_value::<Self>(json!(found.spec)).ok());
        Ok(binding.filter(|binding| binding.csi.driver == CSI_DRIVER && binding.csi.volume_handle == handle))
    }

    /// Returns the Secrets that the PersistentVolume refers to, as `namespace/name`.
    pub fn secrets(&self) -> std::collections::BTreeSet<String> {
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
    volume.annotations().contains_key(names::BINDING)
}

/// Returns the annotations that record a deletion. `released` has the UUIDs of snapshots without a VolumeSnapshot.
pub(crate) fn record(binding: Option<Binding>, released: &[String]) -> Value {
    let mut record = json!(binding);
    record[RELEASED_FIELD] = json!(released);
    json!({names::BINDING: record.to_string()})
}

/// Returns the UUIDs of the snapshots with which the driver last moved the volume to the trash.
pub(crate) fn released(volume: &Volume) -> Vec<String> {
    let record = volume.annotations().get(names::BINDING).and_then(|text| serde_json::from_str::<Value>(text).ok());
    serde_json::from_value(record.unwrap_or_default()[RELEASED_FIELD].clone()).unwrap_or_default()
}

/// Returns the merge patch that turns a retired snapshot into an ordinary one.
pub fn release_patch() -> Value {
    json!({"metadata": {"labels": {RETIRED: null, names::PURPOSE: null, names::PART_OF: null, names::RELEASED: "true"}}})
}

async fn find_claim(objects: &Objects, namespace: &str, name: &str) -> Result<Option<PersistentVolumeClaim>> {
    find_optional(Api::namespaced(objects.0.clone(), namespace), name).await
}

/// Whether the volume is retired, or its claim or the claim's namespace has been deleted.
pub(crate) async fn is_abandoned(objects: &Objects, volume: &Volume) -> Result<bool> {
    if is_retired(volume) {
        return Ok(true);
    }
    let Some(Binding { claim_ref, .. }) = Binding::read(objects, volume).await? else { return Ok(false) };
    let namespace = find_optional(Api::<Namespace>::all(objects.0.clone()), &claim_ref.namespace).await?;
    Ok(namespace.is_some_and(|namespace| is_deleting(&namespace))
        || find_claim(objects, &claim_ref.namespace, &claim_ref.name).await?.is_none_or(|claim| is_deleting(&claim)))
}

/// Whether the parameters of CreateVolume name the claim of a generic ephemeral volume.
pub(crate) async fn is_ephemeral(objects: &Objects, parameters: &Map) -> Result<bool> {
    let get = |field: &str| parameters.get(&format!("{KUBERNETES}pvc/{field}"));
    let Some((namespace, name)) = get("namespace").zip(get("name")) else { return Ok(false) };
    Ok(find_claim(objects, namespace, name).await?.as_ref().is_some_and(belongs_to_pod))
}

/// A pod can also own the claim of a StatefulSet, but only the name of an ephemeral claim begins with that of the pod.
fn belongs_to_pod(claim: &PersistentVolumeClaim) -> bool {
    claim.owner_references().iter().any(|owner| {
        owner.kind == "Pod"
            && owner.controller == Some(true)
            && claim.name_any().starts_with(&format!("{}-", owner.name))
    })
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
        volume.annotations_mut().insert(names::BINDING.to_owned(), recorded.to_string());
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

    #[test]
    fn the_claim_of_a_stateful_set_is_not_ephemeral() {
        for (name, kind, expected) in [("db-0-tmp", "Pod", true), ("data-db-0", "Pod", false), ("db-0-a", "Job", false)]
        {
            let owner = json!({"apiVersion": "v1", "kind": kind, "name": "db-0", "uid": "u", "controller": true});
            let claim = json!({"metadata": {"name": name, "ownerReferences": [owner]}});
            assert_eq!(belongs_to_pod(&serde_json::from_value(claim).unwrap()), expected, "{name}");
        }
    }

    #[test]
    fn released_snapshots_are_recorded_also_without_a_binding() {
        let mut volume = Volume::new("v", VolumeSpec::with_size(1));
        assert!(released(&volume).is_empty());
        volume.metadata.annotations = serde_json::from_value(record(None, &["u".to_owned()])).unwrap();
        assert_eq!(released(&volume), ["u"]);
        assert!(Binding::of(&volume).is_none());
    }
}
