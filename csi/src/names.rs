//! What the driver calls its objects, and the labels and annotations in which it keeps all that it knows of them.
//!
//! *Invariant.* The id of a volume or a snapshot is the name of its object, and follows from the name that was asked for.

use addax_api::name::{MAX_VOLUME_NAME, validate_label};
use uuid::Uuid;

/// The key of a node's topology.
pub const TOPOLOGY_NODE: &str = "topology.addax.io/node";
/// Annotation of a Volume: what it was asked for with, as JSON.
pub const ORIGIN: &str = "addax.io/csi-origin";
/// Label of a Volume that was deleted, and stays for its snapshots.
pub const RETIRED: &str = "addax.io/csi-retired";
/// Annotation of a Volume: the UUID of what is being made on it. Nobody was given the volume since.
pub const FORMATTING: &str = "addax.io/csi-formatting";
/// Annotation of a VolumeAttachment: on what terms each node has the volume, as JSON.
pub const TERMS: &str = "addax.io/csi-publish-options";
/// Label of a Snapshot of the driver: what it is for.
pub const PURPOSE: &str = "addax.io/csi-purpose";
/// Label of a Snapshot: the group that it is of, or the clone that it is for.
pub const PART_OF: &str = "addax.io/csi-part-of";
/// Annotation of a Snapshot: it was taken as it was asked for.
pub const CONFIRMED: &str = "addax.io/csi-confirmed";

/// The name of the object for a name that may be anything: the same, where that is allowed.
pub fn object(name: &str) -> String {
    if validate_label("name", name, MAX_VOLUME_NAME).is_ok() { name.to_owned() } else { derived("csi", name) }
}

/// A name that only this text gives.
pub fn derived(kind: &str, text: &str) -> String {
    format!("{kind}-{}", uuid(text).simple())
}

/// A UUID that only this text gives.
pub fn uuid(text: &str) -> Uuid {
    Uuid::new_v5(&Uuid::NAMESPACE_OID, text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_gives_one_of_a_volume_and_those_of_kubernetes_stay() {
        let claim = "pvc-0c1d6a52-7b0e-4c59-8d0f-2f6f3f1f7a11";
        assert_eq!(object(claim), claim);
        for odd in ["A", "a b", "../a", &"a".repeat(53)] {
            addax_api::name::validate_volume_name(&object(odd)).unwrap();
            assert_ne!(object(odd), object(&format!("{odd}x")));
        }
    }
}
