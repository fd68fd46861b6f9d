//! SupportBundle: asks every node for the state and the logs of its data planes.
//!
//! Each node's part is a ConfigMap ([`part_name`]) that belongs to the object and goes with it. So it is read through the API,
//! with the rights that somebody has there, and no node needs to be reached.

use std::collections::BTreeMap;

use kube::{CustomResource, KubeSchema};
use serde::{Deserialize, Serialize};

use crate::condition::Condition;

/// Condition: whether nobody is waited for any more.
pub const CONDITION_READY: &str = "Ready";
/// The key of `binaryData` under which a part holds its files, as a tar archive with gzip.
pub const PART_KEY: &str = "part.tar.gz";

/// The name of the ConfigMap with a node's part.
pub fn part_name(bundle: &str, node: &str) -> String {
    format!("support.{bundle}.{node}")
}

/// What is asked for.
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
    doc = "The state and the logs of all data planes at one time.",
    validation = Rule::new("self.metadata.name.size() <= 63").message("metadata.name must be at most 63 characters"),
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.conditions[?(@.type=='Ready')].status"),
    printcolumn(name = "Description", type_ = "string", json_path = ".spec.description"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
pub struct SupportBundleSpec {
    /// What has happened.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 1024))]
    pub description: String,
    /// Seconds after which a bundle that is ready is deleted.
    #[serde(default = "a_day")]
    #[schemars(range(min = 1, max = 2592000))]
    pub ttl_seconds: i64,
}

fn a_day() -> i64 {
    86400
}

/// How far it is.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct SupportBundleStatus {
    /// The node whose manager acts on this object.
    #[serde(default, rename = "ownerID", skip_serializing_if = "String::is_empty")]
    pub owner_id: String,
    /// The ConfigMaps with the nodes' parts, by the nodes' names.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parts: BTreeMap<String, String>,
    /// Facts about it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".to_string()]))]
    pub conditions: Vec<Condition>,
}
