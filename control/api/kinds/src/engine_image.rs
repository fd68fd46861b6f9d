//! EngineImage: one version of `addax-engine`, which every node stores alongside its other versions.
//!
//! *Invariants.* A name always refers to the same executable. Each agent makes a private copy, and only if the digest
//! matches.

use kube::{CustomResource, KubeSchema};
use serde::{Deserialize, Serialize};

use crate::condition::Condition;

/// Condition: whether the image is deployed on every ready node.
pub const CONDITION_DEPLOYED: &str = "Deployed";
/// Condition: whether a setting, a node or a volume uses the image, which prevents its deletion.
pub const CONDITION_IN_USE: &str = "InUse";

/// Executable of the engine image.
#[derive(CustomResource, Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[kube(
    group = "addax.io",
    version = "v1alpha1",
    kind = "EngineImage",
    plural = "engineimages",
    shortname = "axei",
    category = "addax",
    namespaced,
    status = "EngineImageStatus",
    derive = "PartialEq",
    doc = "One version of the data plane. Every node stores it alongside the other versions.",
    validation = Rule::new("self.metadata.name.size() <= 63").message("metadata.name must be at most 63 characters"),
    printcolumn(name = "Version", type_ = "string", json_path = ".status.version"),
    printcolumn(name = "Deployed", type_ = "string", json_path = ".status.conditions[?(@.type=='Deployed')].status"),
    printcolumn(name = "In Use", type_ = "string", json_path = ".status.conditions[?(@.type=='InUse')].status"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
pub struct EngineImageSpec {
    /// Absolute path from which each node copies the executable. The executable runs with the privileges of the agent.
    #[schemars(length(max = 4096))]
    #[x_kube(validation = Rule::new("self.matches('^/(.*/)?addax-engine[^/]*$')").message("binary must be the absolute path of a file whose name begins with addax-engine"))]
    pub binary: String,
    /// SHA-256 digest of the executable, in lower-case hexadecimal. Immutable.
    #[schemars(length(max = 64), regex(pattern = r"^[0-9a-f]{64}$"))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("sha256 cannot change: create a new EngineImage for a different executable"))]
    pub sha256: String,
}

/// Observed state of the engine image.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct EngineImageStatus {
    /// Node whose manager reconciles this object.
    #[serde(default, rename = "ownerID", skip_serializing_if = "String::is_empty")]
    pub owner_id: String,
    /// Version that the executable reports.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub version: String,
    /// Conditions of the engine image.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".to_string()]))]
    pub conditions: Vec<Condition>,
}
