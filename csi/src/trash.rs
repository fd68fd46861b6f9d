//! The driver's part of the trash: it records a deleted volume's PersistentVolume, and finds abandoned volumes.
//!
//! [`addax_plan::trash::csi`] defines the record.

use addax_api::{ResourceExt, Volume};
pub(crate) use addax_plan::trash::csi::{Binding, is_retired};
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim};
use kube::Api;
use serde_json::{Value, json};

use crate::objects::{Objects, find_optional, is_deleting};
use crate::parameters::KUBERNETES;
use crate::{Map, Result, names};

const RELEASED_FIELD: &str = "releasedSnapshots";

/// Reads the volume's PersistentVolume, which Kubernetes keeps until DeleteVolume has succeeded.
pub(crate) async fn read_binding(objects: &Objects, volume: &Volume) -> Result<Option<Binding>> {
    let handle = volume.name_any();
    // An inline volume has none, and the node plugin that deletes it is not permitted to ask.
    if handle.starts_with("inline-") && volume.spec.trash_retention_seconds == Some(0) {
        return Ok(None);
    }
    let workload = volume.status.as_ref().and_then(|status| status.kubernetes.as_ref());
    let name = workload.map(|workload| &workload.persistent_volume).filter(|name| !name.is_empty());
    let found = find_optional(Api::<PersistentVolume>::all(objects.0.clone()), name.unwrap_or(&handle)).await?;
    Ok(found.and_then(|found| Binding::from_persistent_volume(&found, &handle)))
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

pub(crate) async fn find_claim(
    objects: &Objects,
    namespace: &str,
    name: &str,
) -> Result<Option<PersistentVolumeClaim>> {
    find_optional(Api::namespaced(objects.0.clone(), namespace), name).await
}

/// Whether the volume is retired, or its claim or the claim's namespace has been deleted.
pub(crate) async fn is_abandoned(objects: &Objects, volume: &Volume) -> Result<bool> {
    if is_retired(volume) {
        return Ok(true);
    }
    let Some(Binding { claim_ref, .. }) = read_binding(objects, volume).await? else { return Ok(false) };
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
pub(crate) fn belongs_to_pod(claim: &PersistentVolumeClaim) -> bool {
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
