//! Keeping the volume description on each replica's disk current (rule 25).
//!
//! *Invariants.* Only a replica that the membership record names is described, so the description on a stale replica keeps the
//! configuration number of the time when it left. A description never loses the entry of a snapshot that the replica still holds,
//! even if the Snapshot object is missing.

use std::collections::BTreeMap;

use addax_api::description::{DESCRIPTION_BYTES_MAX, SnapshotDescription, VolumeDescription};
use addax_api::recovery::RecordSummary;
use addax_api::{InstanceState, Replica, ResourceExt, Snapshot, VolumeSpec};
use jiff::Timestamp;

use crate::action::{Action, AgentCall};
use crate::observed::{AgentView, Observed, Tabled};
use crate::volume::held;

/// The CSI driver deletes objects by labels with this prefix, which must not happen to adopted ones.
const CSI_LABEL_PREFIX: &str = "addax.io/csi-";

/// The call that updates the description on a replica, if it is out of date.
pub(crate) fn update(observed: &Observed, replica: &Replica, agent: &AgentView, now: Timestamp) -> Option<Action> {
    let name = replica.name_any();
    let seen = agent.replicas.get(&name).filter(|seen| seen.state == InstanceState::Running)?;
    let (stored, lvols) = (&seen.label.as_ref()?.description, seen.snapshots.as_ref()?);
    let volume = observed.volumes.get(&replica.spec.volume_name).filter(|v| !v.is_deleting() && held(v).is_none())?;
    let status = volume.status.as_ref()?;
    let config = status.config.as_ref().filter(|config| config.names(&name))?;

    let mut description = VolumeDescription::parse(stored);
    let ended = status.recoveries.iter().filter_map(|account| account.from.as_ref()).chain(&description.record);
    description.former_lineages.extend(ended.map(|record| record.lineage.clone()));
    description.former_lineages.remove(&config.lineage);
    description.uuid = volume.uuid().to_owned();
    description.spec = Some(lasting(&volume.spec, config.size));
    description.labels = labels(volume);
    // Without the epoch, an attachment does not change the description.
    description.record = Some(RecordSummary { epoch: 0, ..config.into() });
    description.sources.clone_from(&replica.spec.sources);
    let held_here = |snapshot| describe(snapshot, &name);
    description.snapshots.extend(observed.snapshots.of_volume(&replica.spec.volume_name).filter_map(held_here));
    description.snapshots.retain(|uuid, _| lvols.contains_key(uuid));

    let mut text = description.to_json();
    if text.len() > DESCRIPTION_BYTES_MAX {
        description.labels.clear();
        for snapshot in description.snapshots.values_mut() {
            (snapshot.labels, snapshot.description) = Default::default();
        }
        text = description.to_json();
    }
    let call = (text != *stored).then_some(AgentCall::SetReplicaDescription { name, description: text })?;
    Some(agent.ask(&replica.spec.node_id, call, now))
}

/// The part of a spec that still applies in another cluster. Hosts must be allowed again, because their Secrets are not stored.
fn lasting(spec: &VolumeSpec, size: i64) -> VolumeSpec {
    VolumeSpec {
        size,
        adoption: None,
        node_id: String::new(),
        allowed_hosts: Vec::new(),
        host_secrets: BTreeMap::new(),
        engine_image: String::new(),
        recovery: None,
        revert: None,
        verify: None,
        trim: String::new(),
        ..spec.clone()
    }
}

fn labels(object: &impl ResourceExt) -> BTreeMap<String, String> {
    let mut labels = object.labels().clone();
    labels.retain(|key, _| !key.starts_with(CSI_LABEL_PREFIX) && key != addax_api::LABEL_VOLUME);
    labels
}

/// The entry of a snapshot that the replica holds, with its UUID.
fn describe(snapshot: &Snapshot, replica: &str) -> Option<(String, SnapshotDescription)> {
    let status = snapshot.status.as_ref().filter(|status| status.replicas.contains_key(replica))?;
    let entry = SnapshotDescription {
        name: snapshot.name_any(),
        description: snapshot.spec.description.clone(),
        labels: labels(snapshot),
        created_at: status.created_at.clone(),
        tree_version: status.tree_version,
        parent: status.parent.clone(),
        head: status.head.clone(),
        head_of: status.head_of.clone(),
        size: status.size,
    };
    Some((status.uuid.clone(), entry))
}
