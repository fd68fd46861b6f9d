//! Names of the driver's objects, and the labels and annotations in which the driver stores all its state.
//!
//! *Invariants.* The ID of a volume or a snapshot is the name of its object, and is derived deterministically from the
//! requested name.

use addax_api::name::{MAX_VOLUME_NAME, validate_label};
pub use addax_plan::trash::csi::{BINDING, PART_OF, RELEASED, RETIRED};
use uuid::Uuid;

/// Topology key of a node.
pub const TOPOLOGY_NODE: &str = "topology.addax.io/node";
/// Annotation of a Volume: the topology segments to which its pods are confined, as JSON.
pub const TOPOLOGY: &str = "addax.io/csi-topology";
/// Annotation of a Volume: the parameters and source of its CreateVolume request, as JSON.
pub const ORIGIN: &str = addax_api::volume::ANNOTATION_CSI_ORIGIN;
/// Annotation of a VolumeAttachment: the access mode of each node to which the volume is published, as JSON.
pub const TERMS: &str = addax_api::volume_attachment::ANNOTATION_CSI_MODES;
/// Label of a Snapshot that the driver created: its purpose.
pub const PURPOSE: &str = addax_plan::recurring::LABEL_CSI_PURPOSE;
/// Annotation of a Snapshot: it was taken with the requested consistency.
pub const CONFIRMED: &str = "addax.io/csi-confirmed";

/// Returns the object name for an arbitrary CSI name. A valid name is used unchanged.
pub fn object(name: &str) -> String {
    if validate_label("name", name, MAX_VOLUME_NAME).is_ok() { name.to_owned() } else { derived("csi", name) }
}

/// Derives a unique object name from `text`.
pub fn derived(kind: &str, text: &str) -> String {
    format!("{kind}-{}", uuid(text).simple())
}

/// Derives a unique UUID from `text`.
pub fn uuid(text: &str) -> Uuid {
    Uuid::new_v5(&Uuid::NAMESPACE_OID, text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_maps_to_a_valid_volume_name_and_kubernetes_names_are_unchanged() {
        let claim = "pvc-0c1d6a52-7b0e-4c59-8d0f-2f6f3f1f7a11";
        assert_eq!(object(claim), claim);
        for odd in ["A", "a b", "../a", &"a".repeat(53)] {
            addax_api::name::validate_volume_name(&object(odd)).unwrap();
            assert_ne!(object(odd), object(&format!("{odd}x")));
        }
    }
}
