//! Kubernetes' own objects: the little that plans need of them, and what is done to them.
//!
//! Of nodes, pods and budgets a manager sees only those of the nodes that it owns: its own, and those that it has taken over.
//! What all managers need (cordon, zone) the owner writes into the Node's status. Without Kubernetes all of this is empty.

use std::collections::BTreeMap;

use addax_api::kubernetes::{DrainPolicy, Workload};
use addax_api::{Node, Replica, ResourceExt, Volume};

use super::observed::{Observed, Tabled};

/// Pods that a volume's status names at most.
const PODS_MAX: usize = 32;

/// What is seen. `None` stands for what was not listed yet.
#[derive(Clone, Debug, Default)]
pub struct Kubernetes {
    /// By the nodes' names.
    pub nodes: BTreeMap<String, NodeView>,
    /// The PersistentVolumes of the driver, by the names of their Volumes.
    pub volumes: Option<BTreeMap<String, PersistentVolume>>,
    /// The entries of the settings' ConfigMap.
    pub settings: Option<BTreeMap<String, String>>,
    /// The versions of the Secrets that hosts of this node's engines need, as far as they were listed; empty for one that is not
    /// there. No plan sees a key.
    pub secrets: BTreeMap<String, String>,
}

/// What is seen of one node.
#[derive(Clone, Debug, Default)]
pub struct NodeView {
    /// Kubernetes' node of that name, if it has one.
    pub node: Option<Option<KubeNode>>,
    /// Whether the PodDisruptionBudget of its agent is there.
    pub has_budget: Option<bool>,
    /// Its pods that have claims and have not ended, by uid.
    pub pods: Option<BTreeMap<String, Pod>>,
}

/// A node of Kubernetes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KubeNode {
    /// Whether its kubelet answers and is well.
    pub ready: bool,
    /// Whether it is unschedulable.
    pub cordoned: bool,
    /// Its zone.
    pub zone: String,
    /// `Some` when it has the out-of-service taint: whether a manager has put that there.
    pub out_of_service: Option<bool>,
}

/// A pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pod {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// The kind of its controller; empty when nobody would make it again.
    pub controller: String,
    /// Its claims, as `namespace/name`.
    pub claims: Vec<String>,
}

/// A PersistentVolume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PersistentVolume {
    /// Its name.
    pub name: String,
    /// Its claim, as `namespace/name`; empty when it has none.
    pub claim: String,
}

/// A change of Kubernetes' own objects. All can be repeated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    /// Make or delete the budget that keeps a node's agent from being evicted.
    Budget {
        /// The node.
        node: String,
        /// Of its Node object, with which the budget goes.
        uid: String,
        /// Whether it is to be there.
        holds: bool,
    },
    /// Put the out-of-service taint on a node, or take ours away.
    Taint {
        /// The node.
        node: String,
        /// Whether it is to be there.
        holds: bool,
    },
    /// Delete a pod without waiting for its kubelet, and Kubernetes' attachments of its volumes.
    DeletePod {
        /// The node.
        node: String,
        /// Of the pod: its successor may have the same name.
        uid: String,
        /// The pod.
        pod: Pod,
        /// Its volumes.
        volumes: Vec<String>,
    },
}

impl Kubernetes {
    /// The volumes that a pod uses.
    pub(crate) fn volumes_of(&self, pod: &Pod) -> impl Iterator<Item = &String> {
        self.volumes.iter().flatten().filter(|(_, volume)| pod.claims.contains(&volume.claim)).map(|(name, _)| name)
    }

    /// Who uses the volume. What is not seen yet stays as the status has it.
    pub(crate) fn workload(&self, volume: &Volume) -> Option<Workload> {
        let known = || volume.status.as_ref()?.kubernetes.clone();
        let Some(volumes) = &self.volumes else { return known() };
        let PersistentVolume { name, claim } = volumes.get(&volume.name_any())?.clone();
        let mut pods: Vec<String> = match volume.node().map(|node| self.nodes.get(node)?.pods.as_ref()) {
            None => Vec::new(),
            Some(None) => known().unwrap_or_default().pods,
            Some(Some(pods)) => {
                pods.values().filter(|pod| pod.claims.contains(&claim)).map(|pod| pod.name.clone()).collect()
            }
        };
        pods.sort();
        pods.truncate(PODS_MAX);
        Some(Workload { persistent_volume: name, persistent_volume_claim: claim, pods })
    }
}

/// Whether the copy is to leave its node because that is cordoned.
pub(crate) fn evicts(observed: &Observed, node: &Node, copy: &Replica) -> bool {
    let is_only =
        || observed.volumes.get(&copy.spec.volume_name).is_some_and(|volume| volume.spec.number_of_replicas == 1);
    node.is_cordoned()
        && match observed.settings_in_force().node_drain_policy {
            DrainPolicy::EvictAll => true,
            DrainPolicy::EvictLastReplica => is_only(),
            DrainPolicy::BlockIfLastReplica | DrainPolicy::AlwaysAllow => false,
        }
}
