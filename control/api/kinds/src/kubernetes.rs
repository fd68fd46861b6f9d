//! Names of the built-in Kubernetes objects that Addax uses, and the status that it derives from them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::types::is_default;

/// `spec.csi.driver` of PersistentVolumes whose `volumeHandle` is the name of a Volume.
pub const CSI_DRIVER: &str = "csi.addax.io";
/// Label of a Kubernetes Node that names its zone.
pub const LABEL_ZONE: &str = "topology.kubernetes.io/zone";
/// Label of the guard pod that represents a node's agent. Its value is the node name. A drain can evict this pod only
/// when the node is safe to stop.
pub const LABEL_AGENT_OF: &str = "addax.io/agent-of";
/// Key of the `NoSchedule` taint that keeps replacement pods off a node that is down or cut off from the storage network.
pub const TAINT_UNREACHABLE: &str = "addax.io/unreachable";
/// ConfigMap whose entries are applied to the settings of the same names.
pub const SETTINGS_CONFIG_MAP: &str = "addax-settings";
/// Name of the webhooks' Service, Secret, and validating and mutating configurations.
pub const WEBHOOK: &str = "addax-webhook";
/// Name of the PodTemplate of the pods with [`LABEL_AGENT_OF`], and the prefix of their names.
pub const GUARD: &str = "addax-guard";
/// The ConfigMap that publishes the CA of managers and agents, and the address of the cluster controller.
pub const CA: &str = "addax-ca";
/// Field manager name that the managers use for their writes.
pub const FIELD_MANAGER: &str = "addax-manager";

/// Returns the name of the PodDisruptionBudget that blocks a node's drain.
pub fn budget_name(node: &str) -> String {
    format!("addax-agent-{node}")
}

/// The name of the Secret with the host keys of a node's CSI plugin, and of the ConfigMap with its registration.
pub fn csi_object_name(node: &str) -> String {
    format!("addax-csi-{node}")
}

/// The name of the Secret with the host keys of a node's CSI plugin, for volumes with or without TLS. These are separate
/// Secrets, because a pre-shared key makes TLS mandatory. Their prefixes differ, so that no two nodes share a name.
pub fn csi_secret_name(node: &str, tls: bool) -> String {
    if tls { format!("addax-psk-{node}") } else { csi_object_name(node) }
}

/// State of the Kubernetes Node with the same name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct KubernetesNode {
    /// Whether the node is cordoned. No new replicas are scheduled on a cordoned node.
    #[serde(default, skip_serializing_if = "is_default")]
    pub cordoned: bool,
    /// Value of the label `topology.kubernetes.io/zone`. `spec.zone` overrides it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// Whether the Kubernetes Node has been deleted.
    #[serde(default, skip_serializing_if = "is_default")]
    pub deleted: bool,
}

/// Kubernetes objects that use a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Workload {
    /// Name of the PersistentVolume.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub persistent_volume: String,
    /// The PersistentVolumeClaim, as `namespace/name`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub persistent_volume_claim: String,
    /// Pods that use the PersistentVolumeClaim on the node to which the volume is attached.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    pub pods: Vec<String>,
}

/// Condition that a node drain waits for, in addition to the detachment of the node's volumes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DrainPolicy {
    /// Wait until no volume depends on its replica on this node.
    #[default]
    BlockIfLastReplica,
    /// Like `BlockIfLastReplica`, and also move the replicas of single-replica volumes off the node.
    EvictLastReplica,
    /// Move all replicas off the node, and wait until none is left.
    EvictAll,
    /// Never block the drain.
    AlwaysAllow,
}

impl DrainPolicy {
    /// All values, as spelled in the API.
    pub const WORDS: &[&str] = &["block-if-last-replica", "evict-last-replica", "evict-all", "always-allow"];
}

/// Selects the pods with volumes that are force-deleted when their node is down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PodDeletionPolicy {
    /// No pods.
    #[default]
    DoNothing,
    /// Pods of StatefulSets.
    Statefulset,
    /// Pods of ReplicaSets.
    Deployment,
    /// Pods of StatefulSets and ReplicaSets.
    Both,
}

impl PodDeletionPolicy {
    /// All values, as spelled in the API.
    pub const WORDS: &[&str] = &["do-nothing", "statefulset", "deployment", "both"];
}
