//! What Addax tells of Kubernetes' own objects, and the names by which it knows them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::types::is_default;

/// `spec.csi.driver` of PersistentVolumes whose `volumeHandle` is the name of a Volume.
pub const CSI_DRIVER: &str = "csi.addax.io";
/// The label of the pod that stands for a node's agent; its value is the node. A drain may evict that pod only when the node can go.
pub const LABEL_AGENT_OF: &str = "addax.io/agent-of";
/// The ConfigMap whose entries are chosen for the settings of the same names.
pub const SETTINGS_CONFIG_MAP: &str = "addax-settings";
/// The name of the webhooks' Service, of their Secret, and of both their configurations.
pub const WEBHOOK: &str = "addax-webhook";
/// The PodTemplate of the pods with [`LABEL_AGENT_OF`], and how their names begin.
pub const GUARD: &str = "addax-guard";
/// The Secret that holds the CA of managers and agents, and the ConfigMap that publishes it.
pub const CA: &str = "addax-ca";
/// The field manager of what managers write.
pub const FIELD_MANAGER: &str = "addax-manager";

/// The name of the PodDisruptionBudget that holds a node's drain back.
pub fn budget_name(node: &str) -> String {
    format!("addax-agent-{node}")
}

/// The name of the Secret with the host keys of a node's CSI plugin, and of the ConfigMap with its registration.
pub fn csi_object_name(node: &str) -> String {
    format!("addax-csi-{node}")
}

/// What Kubernetes says of the node of the same name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct KubernetesNode {
    /// Whether it is cordoned: it gets no new copies.
    #[serde(default, skip_serializing_if = "is_default")]
    pub cordoned: bool,
    /// Its label `topology.kubernetes.io/zone`, which holds unless `spec.zone` is given.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// Whether it was there and has been deleted.
    #[serde(default, skip_serializing_if = "is_default")]
    pub deleted: bool,
}

/// Who uses a volume in Kubernetes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Workload {
    /// The PersistentVolume.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub persistent_volume: String,
    /// The PersistentVolumeClaim, as `namespace/name`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub persistent_volume_claim: String,
    /// The pods that use the claim on the node where the volume is attached.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    pub pods: Vec<String>,
}

/// What a drain of a node waits for, beside that no volume is attached there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DrainPolicy {
    /// That every volume with a copy there can do without it.
    #[default]
    BlockIfLastReplica,
    /// The same, and the copies of volumes that want only one are moved away.
    EvictLastReplica,
    /// That all its copies were moved away.
    EvictAll,
    /// Nothing at all.
    AlwaysAllow,
}

impl DrainPolicy {
    /// The words that the API uses.
    pub const WORDS: &[&str] = &["block-if-last-replica", "evict-last-replica", "evict-all", "always-allow"];
}

/// Which pods with volumes are deleted by force when their node is lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PodDeletionPolicy {
    /// None.
    #[default]
    DoNothing,
    /// Those of StatefulSets.
    Statefulset,
    /// Those of ReplicaSets.
    Deployment,
    /// Those of both.
    Both,
}

impl PodDeletionPolicy {
    /// The words that the API uses.
    pub const WORDS: &[&str] = &["do-nothing", "statefulset", "deployment", "both"];
}
