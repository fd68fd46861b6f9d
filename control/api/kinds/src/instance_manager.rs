//! InstanceManager: the agent of one node and the instances that it runs.

use std::collections::BTreeMap;

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::condition::Condition;
use crate::types::{InstanceState, is_default};

/// Condition: whether the data plane runs the image of the setting `default-engine-image`, and if not, what the upgrade
/// is waiting for.
pub const CONDITION_CURRENT: &str = "Current";

/// Desired state of the instance manager.
#[derive(CustomResource, Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[kube(
    group = "addax.io",
    version = "v1alpha1",
    kind = "InstanceManager",
    plural = "instancemanagers",
    shortname = "axim",
    category = "addax",
    namespaced,
    status = "InstanceManagerStatus",
    derive = "PartialEq",
    doc = "The agent of one node. It manages the node's data plane and reports the engines and replicas that run \
     on it.",
    printcolumn(name = "Node", type_ = "string", json_path = ".spec.nodeID"),
    printcolumn(name = "State", type_ = "string", json_path = ".status.currentState"),
    printcolumn(name = "Address", type_ = "string", json_path = ".status.address"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
pub struct InstanceManagerSpec {
    /// Node on which the agent runs. Immutable.
    #[serde(rename = "nodeID")]
    #[schemars(length(min = 1, max = 253))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("nodeID cannot change"))]
    pub node_id: String,
}

/// Observed state of the instance manager.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct InstanceManagerStatus {
    /// Node whose manager reconciles this object.
    #[serde(default, rename = "ownerID", skip_serializing_if = "String::is_empty")]
    pub owner_id: String,

    /// Current state of the agent.
    #[serde(default)]
    pub current_state: InstanceState,

    /// `ip:port` of the agent's gRPC service.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub address: String,

    /// The engines and replicas that the agent runs, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub instances: BTreeMap<String, Instance>,

    /// Addresses at which hosts reach the node's data-plane process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_listener: Option<crate::paths::HostListener>,

    /// The paths that the agent offers for volumes with failover, by volume.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub paths: BTreeMap<String, crate::paths::PathReport>,

    /// Incarnation ID of the data-plane process. It changes when the process restarts.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub engine_incarnation: String,

    /// Name and version of the data plane.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub data_plane: String,

    /// Last EngineImage that ran successfully as the data plane. Empty for the executable that was installed with the
    /// agent.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub image: String,
    /// The EngineImage that the agent was last asked to run; empty for the installed binary.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub desired_image: String,
    /// Deployment status of each EngineImage on the node, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub images: BTreeMap<String, ImageStatus>,
    /// Version of the agent.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub version: String,
    /// Version of the agent's gRPC API.
    #[serde(default, skip_serializing_if = "is_default")]
    pub api_version: u32,

    /// Conditions of the instance manager.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".to_string()]))]
    pub conditions: Vec<Condition>,
}

/// An engine or a replica that an agent runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Instance {
    /// Whether the instance is an engine or a replica.
    pub kind: InstanceKind,
    /// Current state of the instance.
    pub state: InstanceState,
    /// Human-readable explanation of the state.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// Incarnation ID, which changes each time the instance starts.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub id: String,
}

/// Kind of an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum InstanceKind {
    /// A replica of a volume.
    Replica,
    /// The engine of a volume.
    Engine,
}

/// Deployment status of an EngineImage on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ImageStatus {
    /// Version that the executable reports. Empty if the image is not deployed on the node.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub version: String,
    /// Reason why the image is not deployed on the node.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
}
