//! Decides whether volumes and the cluster can be used, and which operations are stuck (healthy means usable, rule 42).
//!
//! *Invariant.* `addax status`, the web UI and the metrics all use these functions, so they report the same problems.
//! The functions read only what the managers have stored, and the caller must know that this is current.

use std::collections::BTreeMap;

use addax_api::node::CONDITION_READY;
use addax_api::volume::{
    CONDITION_ACCESSIBLE, CONDITION_DELETION_BLOCKED, CONDITION_FLATTENED, CONDITION_INITIALIZED, CONDITION_REBUILDING,
    CONDITION_REMOVAL_PENDING, CONDITION_SNAPSHOTS_MISSING, CONDITION_USABLE,
};
use addax_api::{Condition, Node, ResourceExt, Snapshot, Volume, condition, snapshot};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use crate::model::patch::after;

/// Reason of the condition of a copy or a deletion that has failed, or needs a replica that cannot be read.
pub(crate) const REASON_BLOCKED: &str = "Blocked";
/// The same for the condition `Flattened`.
pub(crate) const REASON_WAITING: &str = "Waiting";
/// Reason of a deletion that waits for linked clones, which may exist indefinitely.
pub(crate) const REASON_CLONED: &str = "Cloned";
/// Reason of the condition `Rebuilding` while the next rebuild is queued.
pub(crate) const REASON_PENDING: &str = "Pending";
/// Reason of the condition `ReplicaRemovalPending` while the other replicas copy its snapshots.
pub(crate) const REASON_COPYING_SNAPSHOTS: &str = "CopyingSnapshots";
/// Reason of the condition `Usable` if the replicas work, but a node's mount fails I/O.
pub const REASON_MOUNT_FAILED: &str = "MountFailed";
/// Age after which an operation that cannot progress is reported. It covers the restart of a node's processes.
const STUCK_SECONDS: i64 = 120;

fn get<'a>(volume: &'a Volume, type_: &str) -> Option<&'a Condition> {
    condition::get(&volume.status.as_ref()?.conditions, type_)
}

fn is_old(found: &Condition, now: Timestamp) -> bool {
    after(found.last_transition_time.0, STUCK_SECONDS) <= now
}

/// Why hosts cannot use the volume, and how to continue.
pub fn unusable(volume: &Volume) -> Option<&str> {
    get(volume, CONDITION_USABLE).filter(|_| !volume.is_being_erased()).map(|found| found.message.as_str())
}

/// Whether the volume does not admit a host that has requested it.
pub fn denies_host(volume: &Volume) -> bool {
    get(volume, CONDITION_ACCESSIBLE).is_some()
}

/// Why the deletion of the volume, of one of its `snapshots` or of a replica that must leave does not finish.
pub fn stuck_deletion<'a>(
    volume: &Volume,
    snapshots: impl IntoIterator<Item = &'a Snapshot>,
    now: Timestamp,
) -> Option<String> {
    let old = |type_| get(volume, type_).filter(|found| is_old(found, now));
    if volume.is_being_erased() {
        let blocked = old(CONDITION_DELETION_BLOCKED).filter(|found| found.reason != REASON_CLONED);
        return blocked.map(|found| found.message.clone());
    }
    let is_rebuilding = get(volume, CONDITION_REBUILDING)
        .is_some_and(|found| found.reason == REASON_PENDING || found.status == addax_api::ConditionStatus::True);
    let removal =
        old(CONDITION_REMOVAL_PENDING).filter(|found| !is_rebuilding && found.reason != REASON_COPYING_SNAPSHOTS);
    removal.map(|found| found.message.clone()).or_else(|| {
        snapshots.into_iter().find_map(|one| {
            let blocked = condition::get(&one.status.as_ref()?.conditions, snapshot::CONDITION_DELETION_BLOCKED)?;
            let is_stuck = blocked.reason == REASON_BLOCKED && is_old(blocked, now);
            is_stuck.then(|| format!("snapshot {} is {}", one.name_any(), blocked.message))
        })
    })
}

/// Why a full clone, a flattening or the copy of snapshots to a replica does not finish.
pub fn stuck_copy(volume: &Volume, now: Timestamp) -> Option<&str> {
    let kinds = [
        (CONDITION_INITIALIZED, REASON_BLOCKED),
        (CONDITION_SNAPSHOTS_MISSING, REASON_BLOCKED),
        (CONDITION_FLATTENED, REASON_WAITING),
    ];
    let is_stuck = |(type_, reason)| get(volume, type_).filter(|found| found.reason == reason && is_old(found, now));
    kinds.into_iter().find_map(is_stuck).filter(|_| !volume.is_being_erased()).map(|found| found.message.as_str())
}

/// Returns the bound PersistentVolumeClaims whose Volume does not exist, each with the name of that Volume.
pub fn claims_without_volume<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> BTreeMap<&'a String, &'a String> {
    nodes.into_iter().filter_map(|node| node.status.as_ref()).flat_map(|status| &status.claims_without_volume).collect()
}

/// Returns the names of the node's disks that can serve replicas now.
pub fn usable_disks(node: &Node) -> impl Iterator<Item = &String> {
    let disks = node.status.iter().filter(|_| node.is_operational()).flat_map(|status| &status.disk_status);
    disks.filter(|(_, disk)| condition::is_true(&disk.conditions, CONDITION_READY)).map(|(name, _)| name)
}

/// A part of the chart whose failure no Addax object shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Component {
    /// The Deployment that creates and attaches the volumes of PersistentVolumeClaims.
    CsiController,
    /// The Deployment that runs backups, and issues certificates and host keys.
    ClusterController,
    /// The DaemonSet that mounts volumes.
    CsiNode,
    /// The DaemonSet that connects volumes if the kernel cannot.
    Initiator,
}

/// The label that names the component of a pod.
const LABEL_NAME: &str = "app.kubernetes.io/name";

impl Component {
    /// Returns the name of its workload, which also labels its pods.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::CsiController => "addax-csi-controller",
            Self::ClusterController => "addax-cluster-controller",
            Self::CsiNode => "addax-csi-node",
            Self::Initiator => "addax-initiator",
        }
    }

    /// Returns the label selector of the pods of all components, or `None` if no node belongs to Kubernetes.
    pub fn selector<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> Option<String> {
        let names =
            [Self::CsiController, Self::ClusterController, Self::CsiNode, Self::Initiator].map(Self::as_str).join(",");
        nodes.into_iter().any(|node| node.kubernetes().is_some()).then(|| format!("{LABEL_NAME} in ({names})"))
    }
}

/// Whether a component has a ready pod.
#[derive(Debug, PartialEq, Eq)]
pub struct Readiness {
    /// The component.
    pub component: Component,
    /// The node that needs the pod. Empty for a Deployment.
    pub node: String,
    /// Whether such a pod is ready.
    pub is_ready: bool,
}

/// Returns the readiness of both Deployments, and of both DaemonSets on each ready node of Kubernetes.
pub fn components<'a>(nodes: impl IntoIterator<Item = &'a Node>, pods: &[Pod]) -> Vec<Readiness> {
    let mut ready = std::collections::HashSet::new();
    for pod in pods.iter().filter(|pod| pod.metadata.deletion_timestamp.is_none()) {
        let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let is_ready = conditions.any(|found| found.type_ == "Ready" && found.status == "True");
        if let Some(name) = pod.labels().get(LABEL_NAME).filter(|_| is_ready) {
            let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()).unwrap_or_default();
            ready.extend([(name.as_str(), ""), (name.as_str(), node)]);
        }
    }
    let nodes = nodes.into_iter().filter(|node| node.is_ready() && node.kubernetes().is_some_and(|seen| !seen.deleted));
    let deployments = [Component::CsiController, Component::ClusterController].map(|one| (one, String::new()));
    let nodes: Vec<String> = nodes.map(ResourceExt::name_any).collect();
    let daemons = [Component::CsiNode, Component::Initiator].into_iter();
    let wanted =
        deployments.into_iter().chain(daemons.flat_map(|one| nodes.iter().map(move |node| (one, node.clone()))));
    let check = |(component, node): (Component, String)| {
        let is_ready = ready.contains(&(component.as_str(), node.as_str()));
        Readiness { component, node, is_ready }
    };
    wanted.map(check).collect()
}
