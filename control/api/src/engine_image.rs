//! EngineImage: one version of `addax-engine`, which every node keeps beside its others.
//!
//! *Invariant.* A name stands for one program for ever: agents take a copy of their own, and only of what has the digest.

use kube::{CustomResource, KubeSchema};
use serde::{Deserialize, Serialize};

use crate::condition::Condition;

/// Condition: whether every node that is ready has it.
pub const CONDITION_DEPLOYED: &str = "Deployed";
/// Condition: whether a setting, a node or a volume uses it, so that it cannot go.
pub const CONDITION_IN_USE: &str = "InUse";

/// Which program it is.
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
    doc = "One version of the data plane, kept on every node beside the others.",
    validation = Rule::new("self.metadata.name.size() <= 63").message("metadata.name must be at most 63 characters"),
    printcolumn(name = "Version", type_ = "string", json_path = ".status.version"),
    printcolumn(name = "Deployed", type_ = "string", json_path = ".status.conditions[?(@.type=='Deployed')].status"),
    printcolumn(name = "In Use", type_ = "string", json_path = ".status.conditions[?(@.type=='InUse')].status"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
pub struct EngineImageSpec {
    /// Where nodes find the program, until they have their copy. It runs with the agents' rights.
    #[schemars(length(max = 4096))]
    #[x_kube(validation = Rule::new("self.matches('^/(.*/)?addax-engine[^/]*$')").message("program must be the absolute path of a file whose name begins with addax-engine"))]
    pub binary: String,
    /// SHA-256 of the program, in lower-case hexadecimal.
    #[schemars(length(max = 64), regex(pattern = r"^[0-9a-f]{64}$"))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("sha256 cannot change: another program is another image"))]
    pub sha256: String,
}

/// What is known of the image.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct EngineImageStatus {
    /// The node whose manager acts on this object.
    #[serde(default, rename = "ownerID", skip_serializing_if = "String::is_empty")]
    pub owner_id: String,
    /// What the program says that it is.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub version: String,
    /// Facts about it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".to_string()]))]
    pub conditions: Vec<Condition>,
}
