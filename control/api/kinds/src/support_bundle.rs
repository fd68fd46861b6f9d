//! SupportBundle: a request to every node for the state and logs of its data planes.
//!
//! Each node stores its part in a ConfigMap ([`part_name`]) that is owned by the bundle and deleted with it. A user
//! therefore reads the parts through the API server, subject to RBAC, and needs no network access to the nodes.

use std::collections::BTreeMap;

use kube::{CustomResource, KubeSchema};
use serde::{Deserialize, Serialize};

use crate::condition::Condition;

/// Condition: whether collection has finished.
pub const CONDITION_READY: &str = "Ready";
/// Reason of [`CONDITION_READY`]: some nodes have not added their parts.
pub const REASON_PARTIAL: &str = "Partial";
/// Key in the ConfigMap's `binaryData` that holds a node's files as a gzip-compressed tar archive.
pub const PART_KEY: &str = "part.tar.gz";

/// The name of the ConfigMap with a node's part.
pub fn part_name(bundle: &str, node: &str) -> String {
    format!("support.{bundle}.{node}")
}

/// Parameters of the support bundle.
#[derive(CustomResource, Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[kube(
    group = "addax.io",
    version = "v1alpha1",
    kind = "SupportBundle",
    plural = "supportbundles",
    shortname = "axsb",
    category = "addax",
    namespaced,
    status = "SupportBundleStatus",
    derive = "PartialEq",
    doc = "A request to collect the state and logs of all data planes.",
    validation = Rule::new("self.metadata.name.size() <= 63").message("metadata.name must be at most 63 characters"),
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.conditions[?(@.type=='Ready')].status"),
    printcolumn(name = "Description", type_ = "string", json_path = ".spec.description"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
pub struct SupportBundleSpec {
    /// Description of the problem.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 1024))]
    pub description: String,
    /// Time, in seconds, after which a completed bundle is deleted. Defaults to 86400 (one day).
    #[serde(default = "default_ttl_seconds")]
    #[schemars(range(min = 1, max = 2592000))]
    pub ttl_seconds: i64,
}

fn default_ttl_seconds() -> i64 {
    86400
}

/// Observed state of the support bundle.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct SupportBundleStatus {
    /// Node whose manager reconciles this object.
    #[serde(default, rename = "ownerID", skip_serializing_if = "String::is_empty")]
    pub owner_id: String,
    /// Name of the ConfigMap with each node's data, by node name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parts: BTreeMap<String, String>,
    /// Conditions of the support bundle.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".to_string()]))]
    pub conditions: Vec<Condition>,
}
