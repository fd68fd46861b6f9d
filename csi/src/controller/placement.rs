//! Places a new volume for its workload, and decides which nodes its pods may use (ADR 113).
//!
//! *Invariants.* The topology is chosen once, and recorded in an annotation, because that of a PersistentVolume is immutable. A
//! volume without the annotation is accessible from all nodes. The volumes of one StatefulSet are placed one at a time.
//!
//! *Failures.* `RESOURCE_EXHAUSTED` makes Kubernetes choose another node for the pod, so no volume may remain then.

use std::time::Duration;

use addax_api::kubernetes::LABEL_ZONE;
use addax_api::placement::DataLocality;
use addax_api::volume::CONDITION_SCHEDULED;
use addax_api::{ConditionStatus, LABEL_VOLUME, Node, Replica, ResourceExt, Volume, VolumeSpec, condition};
use addax_host::capability::VolumeAccess;
use addax_plan::scheduler::{MAKE_SPACE, Place, Request, Scheduler};
use jiff::{SignedDuration, Timestamp};
use serde_json::json;
use tonic::Status;

use super::Controller;
use super::capacity::CapacityView;
use crate::objects::{Backoff, Objects};
use crate::parameters::{self, KUBERNETES};
use crate::{Map, Result, names, pb, trash};

/// Annotation of a PersistentVolumeClaim: the node that Kubernetes has chosen for its first pod.
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// Time for which a volume delays the next one of its StatefulSet, unless its replica appears earlier.
const TURN: Duration = Duration::from_secs(3);
/// Time after which a volume that does not fit into its topology is given up.
const UNSCHEDULABLE_MAX: SignedDuration = SignedDuration::from_secs(60);

/// The properties of a request's workload that affect the placement of its volume.
#[derive(Debug, Default)]
pub(crate) struct Workload {
    spread_key: String,
    /// The topologies in which the first pod may run, in order of preference.
    topologies: Vec<Map>,
    /// Whether pods on several nodes use the volume.
    is_shared: bool,
    keeps_zone: bool,
}

impl Workload {
    pub(super) async fn of(
        objects: &Objects,
        request: &pb::CreateVolumeRequest,
        uses: &[VolumeAccess],
    ) -> Result<Self> {
        let get = |field: &str| request.parameters.get(&format!("{KUBERNETES}pvc/{field}"));
        let claim = get("namespace").zip(get("name"));
        let required =
            request.accessibility_requirements.iter().flat_map(|all| all.preferred.iter().chain(&all.requisite));
        let mut topologies: Vec<Map> = required.map(|one| one.segments.clone().into_iter().collect()).collect();
        // Only the claim shows whether the first topology is that of a pod, or a random one.
        if let Some((namespace, name)) = claim.filter(|_| topologies.len() > 1)
            && trash::find_claim(objects, namespace, name)
                .await?
                .is_some_and(|claim| claim.annotations().contains_key(SELECTED_NODE))
        {
            topologies.truncate(1);
        }
        Ok(Self {
            spread_key: claim.and_then(|(namespace, name)| spread_key(namespace, name)).unwrap_or_default(),
            topologies,
            is_shared: uses.iter().any(|how| how.shared || how.nfs),
            keeps_zone: parameters::keeps_zone(&request.parameters),
        })
    }

    /// Restricts the spec to the node or the zone of the workload, and returns the topology of its pods, if it has one.
    fn locate(&self, room: &CapacityView, name: &str, spec: &mut VolumeSpec) -> Result<Option<Map>> {
        let observed = &room.observed;
        let settings = observed.settings_in_force();
        let contains = |topology: &Map, node: &Node| {
            topology.get(names::TOPOLOGY_NODE).is_none_or(|name| *name == node.name_any())
                && topology.get(LABEL_ZONE).is_none_or(|zone| zone == node.zone())
        };
        let nodes = || self.topologies.iter().flat_map(|one| observed.nodes.iter().filter(|node| contains(one, node)));
        let exhausted =
            |why: String| Status::resource_exhausted(format!("cannot place volume {name} near its pod: {why}"));
        if spec.data_locality == DataLocality::StrictLocal && !self.is_shared && !self.topologies.is_empty() {
            let disks = |node: &Node| {
                Vec::from_iter(node.spec.disks.keys().map(|disk| Place { node: node.name_any(), disk: disk.clone() }))
            };
            let only: Vec<Place> = nodes().flat_map(disks).collect();
            if only.is_empty() {
                return Err(exhausted("dataLocality is strict-local, but the node has no disk".to_owned()));
            }
            let request = Request { only: Some(&only), ..Request::new(name, spec, &settings) };
            let place = Scheduler::new(observed, &settings, room.now).place(&request);
            let node = place.map_err(|why| exhausted(format!("{why}; {MAKE_SPACE}")))?.node;
            // A linked clone begins on the disk of its source, and moves when it is attached.
            if spec.source.as_ref().is_none_or(|source| source.full) {
                spec.initial_node.clone_from(&node);
            }
            return Ok(Some([(names::TOPOLOGY_NODE.to_owned(), node)].into()));
        }
        if self.keeps_zone && spec.zone.is_empty() {
            let mut zones: Vec<&str> = Vec::new();
            for zone in nodes().map(Node::zone) {
                if !zone.is_empty() && !zones.contains(&zone) {
                    zones.push(zone);
                }
            }
            let fits = |zone: &&&str| {
                let zoned = VolumeSpec { zone: (**zone).to_owned(), ..spec.clone() };
                let mut scheduler = Scheduler::new(observed, &settings, room.now);
                scheduler.place_all(Request::new(name, &zoned, &settings), spec.number_of_replicas as usize).is_ok()
            };
            // The capacity check explains why the volume does not fit into the first zone.
            let zone = zones.iter().find(fits).or(zones.first());
            let missing = || exhausted(format!("parameter keepInZone is true, but the node has no label {LABEL_ZONE}"));
            spec.zone = (*zone.ok_or_else(missing)?).to_owned();
        }
        Ok(room.confines_pods(&spec.zone).then(|| [(LABEL_ZONE.to_owned(), spec.zone.clone())].into()))
    }
}

impl CapacityView {
    /// Whether the pods of a volume in this zone stay there too. Kubernetes would find no node for a zone that only Addax knows.
    pub(super) fn confines_pods(&self, zone: &str) -> bool {
        let label = |node: &Node| node.status.as_ref()?.kubernetes.as_ref().map(|seen| seen.zone == zone);
        !zone.is_empty() && self.observed.nodes.iter().any(|node| label(node) == Some(true))
    }
}

/// Returns `spec.spreadKey` for a claim that is named like those of a StatefulSet: `TEMPLATE-STATEFULSET-ORDINAL`.
fn spread_key(namespace: &str, claim: &str) -> Option<String> {
    let (prefix, ordinal) = claim.rsplit_once('-').filter(|(_, ordinal)| ordinal.parse::<u32>().is_ok())?;
    let workload = prefix.split_once('-').map_or(prefix, |(_, workload)| workload);
    Some(format!("{namespace}/{workload}/{ordinal}"))
}

/// Returns the topology from which the volume is accessible. An empty list stands for all nodes.
pub(super) fn topology(volume: &Volume) -> Vec<pb::Topology> {
    let segments = volume.annotations().get(names::TOPOLOGY).and_then(|text| serde_json::from_str(text).ok());
    segments.map(|segments| pb::Topology { segments }).into_iter().collect()
}

impl Controller {
    /// Places and creates a volume, if it can be scheduled.
    pub(super) async fn create_for(
        &self,
        workload: &Workload,
        mut room: CapacityView,
        mut volume: Volume,
    ) -> Result<Volume> {
        let name = volume.name_any();
        if volume.spec.number_of_replicas == 1 {
            volume.spec.spread_key.clone_from(&workload.spread_key);
        }
        // Concurrent managers would not see each other's replicas, and would choose the same node.
        let group = volume.spec.spread().map(|(group, _)| format!("the volumes of {group}"));
        let _turn = self.locks.take(group.as_deref().as_slice()).await?;
        if group.is_some() && volume.spec.data_locality == DataLocality::StrictLocal {
            room = CapacityView::load(&self.objects).await?;
            room.observed = room.observed.with_volumes(self.objects.list("").await?);
        }
        let topology = workload.locate(&room, &name, &mut volume.spec)?;
        volume.annotations_mut().extend(topology.map(|one| (names::TOPOLOGY.to_owned(), json!(one).to_string())));
        room.require(&self.objects, &name, &volume.spec).await?;
        let volume = self.objects.create(&volume).await?;
        let turn = Backoff::of(TURN);
        let own = format!("{LABEL_VOLUME}={name}");
        while group.is_some() && self.objects.list::<Replica>(&own).await?.is_empty() && turn.pause("").await.is_ok() {}
        Ok(volume)
    }

    /// Fails if other volumes have taken the space in the topology of an unfinished volume. The volume is then deleted, so that
    /// the next request can choose another node.
    pub(super) async fn require_topology(&self, volume: &Volume) -> Result<()> {
        let status = volume.status.as_ref().filter(|_| volume.spec.adoption.is_none() && !topology(volume).is_empty());
        let scheduled = status.and_then(|status| condition::get(&status.conditions, CONDITION_SCHEDULED));
        let Some(refusal) = scheduled.filter(|found| {
            found.status == ConditionStatus::False
                && found.reason == addax_plan::volume::UNSCHEDULABLE
                && Timestamp::now().duration_since(found.last_transition_time.0) > UNSCHEDULABLE_MAX
        }) else {
            return Ok(());
        };
        self.objects.delete::<Volume>(&volume.name_any()).await?;
        Err(Status::resource_exhausted(format!(
            "volume {} could not be created: {}",
            volume.name_any(),
            refusal.message
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_claims_of_one_pod_of_a_stateful_set_share_their_key() {
        for (claim, key) in [
            ("data-my-db-0", Some("shop/my-db/0")),
            ("wal-my-db-0", Some("shop/my-db/0")),
            ("db-12", Some("shop/db/12")),
            ("data-db", None),
            ("7", None),
        ] {
            assert_eq!(spread_key("shop", claim).as_deref(), key);
        }
    }
}
