//! Built-in Kubernetes objects: the state that plans need, and the writes that they request.
//!
//! A manager watches Nodes, pods and PodDisruptionBudgets only for the nodes that it owns: its own, and those that it
//! has taken over. The owner copies what all managers need (cordon and zone) into the Node's status. Without
//! Kubernetes, all of this state is empty.

use std::collections::{BTreeMap, BTreeSet};

use addax_api::claim::{ANNOTATION_LAST_CLAIM, ClaimSpec, LastClaim};
use addax_api::disk_selector::DiskSelector;
use addax_api::kubernetes::{DrainPolicy, Workload};
use addax_api::recurring_job::is_job_label;
use addax_api::{Node, Replica, ResourceExt, Volume};
use serde_json::json;

use super::action::Action;
use super::observed::{Observed, Tabled};
use crate::recurring::JOBS_MAX;

/// Maximum number of pods in a Volume's status.
const PODS_MAX: usize = 32;

/// The observed Kubernetes state. `None` means not listed yet.
#[derive(Clone, Debug, Default)]
pub struct Kubernetes {
    /// The state of each node, by node name.
    pub nodes: BTreeMap<String, NodeView>,
    /// The PersistentVolumes of the driver, by the names of their Volumes.
    pub volumes: Option<BTreeMap<String, PersistentVolume>>,
    /// The [`job_labels`] of PersistentVolumeClaims, by the name of the PersistentVolume and the claim's `namespace/name`. Any claim
    /// can name a PersistentVolume, so its labels count only if that PersistentVolume names the claim too.
    pub job_labels: Option<BTreeMap<(String, String), BTreeMap<String, String>>>,
    /// The PersistentVolumes of other drivers that can be block devices of a node.
    pub foreign_volumes: Option<Vec<ForeignVolume>>,
    /// The PersistentVolumes that other drivers attach to this manager's own node.
    pub foreign_attachments: Option<BTreeSet<String>>,
    /// The valid disk selectors, by name.
    pub disk_selectors: Option<BTreeMap<String, DiskSelector>>,
    /// The entries of the settings' ConfigMap.
    pub settings: Option<BTreeMap<String, String>>,
    /// The version of each Secret that a host of this node's engines needs. A Secret has an entry once it has been
    /// listed, and its version is empty if the Secret does not exist. Plans never see key material.
    pub secrets: BTreeMap<String, String>,
}

/// The observed Kubernetes state of one node.
#[derive(Clone, Debug, Default)]
pub struct NodeView {
    /// The node's Kubernetes Node object: `None` if it has not been listed yet, and `Some(None)` if it does not exist.
    pub node: Option<Option<KubeNode>>,
    /// Whether the PodDisruptionBudget of its agent exists.
    pub has_budget: Option<bool>,
    /// Its pods that use PersistentVolumeClaims and have not terminated, by uid.
    pub pods: Option<BTreeMap<String, Pod>>,
}

/// A Kubernetes Node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KubeNode {
    /// Whether its kubelet reports it ready.
    pub ready: bool,
    /// Whether it is unschedulable.
    pub cordoned: bool,
    /// Its zone.
    pub zone: String,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// `Some` if it has the out-of-service taint. The value is whether a manager added the taint.
    pub out_of_service: Option<bool>,
    /// Whether it has the taint of fast pod failover.
    pub tainted_unreachable: bool,
}

/// A pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pod {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// The kind of its controller; empty if no controller would recreate it.
    pub controller: String,
    /// Its PersistentVolumeClaims, as `namespace/name`.
    pub claims: Vec<String>,
    /// Whether it has started.
    pub running: bool,
}

/// A PersistentVolume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PersistentVolume {
    /// Its name.
    pub name: String,
    /// Its PersistentVolumeClaim, as `namespace/name`; empty if it has none.
    pub claim: String,
    /// The properties that a claim needs to use a copy of its data.
    pub spec: ClaimSpec,
}

/// Returns the labels of a PersistentVolumeClaim that select recurring jobs. Any user may own a claim, so no other label reaches a
/// Volume, and their number is limited.
pub fn job_labels(labels: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let chosen = labels.iter().filter(|(key, _)| is_job_label(key)).take(JOBS_MAX);
    chosen.map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// A PersistentVolume of another driver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ForeignVolume {
    /// Its name.
    pub name: String,
    /// The ID that its driver has given it; empty for a local volume.
    pub handle: String,
    /// The path of a local volume; empty for another one.
    pub path: String,
    /// The terms of a local volume's node affinity, each reduced to its `In` expressions as label and values.
    pub affinity: Vec<Vec<(String, Vec<String>)>>,
}

impl ForeignVolume {
    /// Whether a node with these labels may have the volume. Unknown labels rule nothing out.
    pub(crate) fn may_be_on(&self, labels: Option<&BTreeMap<String, String>>) -> bool {
        let Some(labels) = labels.filter(|_| !self.affinity.is_empty()) else { return true };
        let holds = |(key, values): &(String, Vec<String>)| labels.get(key).is_some_and(|value| values.contains(value));
        self.affinity.iter().any(|term| term.iter().all(holds))
    }
}

/// A write to a built-in Kubernetes object. All writes are idempotent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    /// Create or delete the PodDisruptionBudget that prevents the eviction of a node's agent.
    Budget {
        /// The node.
        node: String,
        /// UID of the Node object that owns the PodDisruptionBudget.
        uid: String,
        /// Whether the PodDisruptionBudget should exist.
        holds: bool,
        /// If present, a deletion takes place only if a consistent read shows exactly these Nodes as cordoned.
        if_cordoned: Option<BTreeSet<String>>,
    },
    /// Add the out-of-service taint to a node, or remove the one that a manager added.
    Taint {
        /// The node.
        node: String,
        /// Whether the taint should be present.
        holds: bool,
    },
    /// Add or remove the taint that keeps new pods off a node.
    TaintUnreachable {
        /// The node.
        node: String,
        /// Whether the taint should be present.
        holds: bool,
    },
    /// Remove volumes from `status.volumesInUse` of a Kubernetes Node. Kubernetes does not detach a volume that is listed
    /// there, and a lost kubelet cannot remove it.
    ReleaseVolumes {
        /// The node.
        node: String,
        /// The volumes.
        volumes: Vec<String>,
    },
    /// Delete the Kubernetes VolumeAttachments of volumes on a node whose pods are gone.
    Detach {
        /// The node.
        node: String,
        /// The volumes.
        volumes: Vec<String>,
    },
    /// Force-delete a pod without waiting for its kubelet, and delete the Kubernetes VolumeAttachments of its volumes.
    DeletePod {
        /// The node.
        node: String,
        /// UID of the pod, because its replacement may have the same name.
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

    /// Returns the workload that uses the volume. Parts that have not been listed yet keep their value from the status.
    pub(crate) fn workload(&self, volume: &Volume) -> Option<Workload> {
        let known = || volume.status.as_ref()?.kubernetes.clone();
        let Some(volumes) = &self.volumes else { return known() };
        let PersistentVolume { name, claim, .. } = volumes.get(&volume.name_any())?.clone();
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

    /// Returns `status.lastClaim` of a volume. Whatever is deleted or not listed yet keeps its last value.
    pub(crate) fn last_claim(&self, volume: &Volume) -> Option<Box<LastClaim>> {
        let known = volume.status.as_ref().and_then(|status| status.last_claim.clone());
        let known = known.or_else(|| annotated_claim(volume));
        let bound = self.volumes.as_ref().and_then(|volumes| volumes.get(&volume.name_any()));
        let Some(PersistentVolume { name, claim, spec }) = bound.filter(|bound| !bound.claim.is_empty()).cloned()
        else {
            return known;
        };
        let current = self.job_labels.as_ref().and_then(|claims| claims.get(&(name, claim.clone()))).cloned();
        let last = known.filter(|known| known.name == claim).map(|known| known.job_labels);
        Some(Box::new(LastClaim { name: claim, spec, job_labels: current.or(last).unwrap_or_default() }))
    }
}

fn annotated_claim(volume: &Volume) -> Option<Box<LastClaim>> {
    serde_json::from_str(volume.annotations().get(ANNOTATION_LAST_CLAIM)?).ok()
}

/// Returns the patch that copies `status.lastClaim` to its annotation. Nothing else names the claim once it has been deleted.
pub(crate) fn annotate_claim(volume: &Volume) -> Option<Action> {
    let last = volume.status.as_ref()?.last_claim.as_ref()?;
    (!volume.is_being_erased() && annotated_claim(volume).as_ref() != Some(last)).then(|| {
        let patch = json!({"metadata": {"annotations": {ANNOTATION_LAST_CLAIM: json!(last).to_string()}}});
        Action::PatchSpec { object: volume.reference(), patch }
    })
}

/// Whether fast pod failover may delete this pod of a failed node (ADR 65).
///
/// A pod that has not started is deleted only together with the addition of the taint. One that appears later has ignored
/// the taint, and its replacement would do so too.
pub(crate) fn is_pod_movable(observed: &Observed, node: &str, seen: &KubeNode, pod: &Pod) -> bool {
    let has_replica_elsewhere = |volume: &String| {
        let in_sync = observed.config_of(volume).into_iter().flat_map(|config| &config.in_sync);
        in_sync.filter_map(|name| observed.replicas.get(name)).any(|replica| replica.spec.node_id != node)
    };
    matches!(pod.controller.as_str(), "StatefulSet" | "ReplicaSet")
        && (pod.running || (seen.ready && !seen.tainted_unreachable))
        && observed.kubernetes.volumes_of(pod).all(has_replica_elsewhere)
}

/// Whether fast pod failover moves all pods that use the volume if its node fails (the faulty side leaves, rule 34).
/// This stays true after they have been deleted, so that the engine ejects no replica for their last writes.
pub(crate) fn moves_pods(observed: &Observed, volume: &Volume) -> bool {
    let kubernetes = &observed.kubernetes;
    let node = &volume.spec.node_id;
    let claim = kubernetes.volumes.as_ref().and_then(|all| all.get(&volume.name_any())).map(|found| &found.claim);
    let (Some(claim), Some(NodeView { node: Some(Some(seen)), pods: Some(pods), .. })) =
        (claim, kubernetes.nodes.get(node))
    else {
        return false;
    };
    observed.settings_in_force().fast_pod_failover
        && pods.values().filter(|pod| pod.claims.contains(claim)).all(|pod| is_pod_movable(observed, node, seen, pod))
}

/// Whether the replica must be evicted because its node is cordoned.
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
