//! The decisions that the Replica plan makes for the copy of a backing image, and for the replicas that are cloned from it.
//!
//! *Invariants.* Only a complete copy is cloned or used as the source of a transfer. The data of a copy is deleted only if
//! it backs nothing, and if another complete copy was read again from the API server, the image is being deleted, or the
//! user has confirmed the loss (truthful health, rule 26).

use std::collections::{BTreeMap, BTreeSet};

use addax_api::backing_image::{ImageSource, image_of_copy};
use addax_api::description::{ImageDescription, VolumeDescription};
use addax_api::replica::ReplicaSource;
use addax_api::{BackingImage, BackingImageSpec, InstanceState, Replica, ResourceExt};
use addax_proto::engine_v1 as pb;
use jiff::Timestamp;

use super::{copies, description_of, source_snapshot, users, uuid_of};
use crate::model::action::{Action, AgentCall};
use crate::model::message::unsigned;
use crate::model::observed::{AgentView, Observed, Tabled};
use crate::model::patch;
use crate::model::predicates::state_of;
use crate::{chain, health, source};

/// Returns the image copy from which the replica is cloned directly.
pub(crate) fn source_of(replica: &Replica) -> Option<&ReplicaSource> {
    replica.spec.sources.first().filter(|source| is_copy(source))
}

/// Whether the source is the copy of an image, rather than a snapshot of a volume.
pub(crate) fn is_copy(source: &ReplicaSource) -> bool {
    image_of_copy(&source.replica).is_some()
}

/// Returns the image to which a copy belongs.
pub(crate) fn image_of<'a>(observed: &'a Observed, copy: &Replica) -> Option<&'a BackingImage> {
    observed.backing_images.get(image_of_copy(&copy.name_any())?)
}

/// Maps the name of each copy that is in use, or is requested, to the volumes and orphans that it backs.
pub(crate) fn dependents(observed: &Observed) -> BTreeMap<String, BTreeSet<String>> {
    let mut all: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for replica in observed.replicas.notable() {
        if let Some(base) = source_of(replica).or_else(|| source::base(observed, replica).filter(|base| is_copy(base)))
        {
            all.entry(base.replica.clone()).or_default().insert(format!("volume {}", replica.spec.volume_name));
        }
    }
    for (name, orphan) in observed.orphans.entries() {
        if let Some(trash) = orphan.trash() {
            let user = format!("deleted volume {0} (`addax trash rm {0}`)", orphan.spec.volume_name);
            for copy in trash.sources.iter().filter(|source| image_of_copy(source).is_some()) {
                all.entry(copy.clone()).or_default().insert(user.clone());
            }
            continue;
        }
        for base in description_of(orphan).into_iter().flat_map(|description| description.sources).filter(is_copy) {
            all.entry(base.replica).or_default().insert(format!("orphan {name}"));
        }
    }
    all
}

/// Whether the copy is healthy and holds all of the contents with this UUID.
pub(super) fn is_available(observed: &Observed, copy: &Replica, uuid: &str, now: Timestamp) -> bool {
    uuid_of(copy) == uuid && copy.holds_image() && health::fault(observed, copy, now).is_none()
}

/// Whether the copy is complete, and `counts` accepts no complete copy of the same contents.
pub(crate) fn is_last(observed: &Observed, copy: &Replica, counts: impl Fn(&Replica) -> bool) -> bool {
    let mut all = observed.replicas.of_volume(&copy.spec.volume_name);
    copy.holds_image() && !all.any(|other| other.holds_image() && uuid_of(other) == uuid_of(copy) && counts(other))
}

/// Returns why the copy cannot be cloned now.
pub(super) fn obstacle(observed: &Observed, copy: &Replica, now: Timestamp) -> Option<String> {
    if let Some(fault) = health::fault(observed, copy, now) {
        return Some(fault.to_string());
    }
    let progress = copy.status.as_ref().and_then(|status| status.copying.clone()).unwrap_or_default();
    let detail = if progress.message.is_empty() { format!("{} %", progress.percent) } else { progress.message };
    let node = &copy.spec.node_id;
    let disk = &copy.spec.disk_id;
    (!copy.holds_image()).then(|| format!("the image is being copied to disk {node}/{disk}: {detail}"))
}

/// Returns why a new replica cannot be cloned from its image yet, and whether the copy on its disk has failed.
pub(crate) fn awaited_by(observed: &Observed, replica: &Replica, now: Timestamp) -> Option<(String, bool)> {
    let source = source_of(replica).filter(|_| !source::is_initialized(replica))?;
    let waiting = format!("waiting for backing image {}", image_of_copy(&source.replica)?);
    let Some(copy) = observed.replicas.get(&source.replica) else { return Some((waiting, false)) };
    Some((format!("{waiting}: {}", obstacle(observed, copy, now)?), state_of(copy) == InstanceState::Error))
}

/// Transfers the image to an incomplete copy, or updates the description on a complete one (self-describing disks,
/// rule 25).
pub(crate) fn next(observed: &Observed, copy: &Replica, agent: &AgentView, now: Timestamp) -> Option<Action> {
    let contents = copy.spec.image_copy.as_ref()?;
    let name = copy.name_any();
    let seen = agent.replicas.get(&name).filter(|seen| seen.state == InstanceState::Running)?;
    let image = image_of(observed, copy).filter(|_| seen.snapshots.is_some() && seen.copying.is_none())?;
    let call = if seen.copied.contains(&contents.snapshot) {
        let stored = &seen.label.as_ref()?.description;
        // A URL may contain credentials, and an adopted image does not need its source.
        let spec = BackingImageSpec { source: ImageSource::default(), ..image.spec.clone() };
        let image = Some(ImageDescription { contents: contents.clone(), spec, import: image.stored()?.import.clone() });
        let description = VolumeDescription { image, ..VolumeDescription::parse(stored) }.to_json();
        (description != *stored)
            .then_some(AgentCall::SetReplicaDescription(pb::SetReplicaDescriptionRequest { name, description }))?
    } else {
        AgentCall::CopySnapshot(pb::CopySnapshotRequest {
            name,
            snapshot: contents.snapshot.clone(),
            base: String::new(),
            size_bytes: unsigned(contents.size),
            holders: Some(holders(observed, image, copy)).filter(|holders| !holders.is_empty())?,
            encrypted: observed.settings_in_force().replica_traffic_encryption,
            drop_rank: 0,
        })
    };
    Some(agent.ask(&copy.spec.node_id, call, now))
}

/// Returns the replicas that can send the image to `target`, each with the address of its agent.
fn holders(observed: &Observed, image: &BackingImage, target: &Replica) -> Vec<pb::SnapshotHolder> {
    let uuid = uuid_of(target);
    let snapshot = observed.snapshots.get(&source_snapshot(image)).filter(|snapshot| !snapshot.is_deleting());
    let status = snapshot.and_then(|snapshot| snapshot.status.as_ref()).filter(|status| status.uuid == uuid);
    let original = status.into_iter().flat_map(|status| status.replicas.keys().filter(|name| chain::has(status, name)));
    copies(observed, &image.name_any())
        .filter(|copy| copy.holds_image() && uuid_of(copy) == uuid && copy.metadata.name != target.metadata.name)
        .chain(original.filter_map(|name| observed.replicas.get(name)))
        .filter(|holder| state_of(holder) == InstanceState::Running)
        .filter_map(|holder| {
            let agent = observed.agent_address(&holder.spec.node_id)?.to_owned();
            Some(pb::SnapshotHolder { replica: holder.name_any(), agent })
        })
        .collect()
}

/// Returns the objects to confirm before the data of the copy is deleted.
///
/// # Errors
/// Returns the reason and the message that explain why the data must stay.
pub(crate) fn removal(
    observed: &Observed,
    image: &BackingImage,
    copy: &Replica,
    agent: &AgentView,
    now: Timestamp,
) -> Result<Vec<Action>, (&'static str, String)> {
    let name = image.name_any();
    let uuid = uuid_of(copy);
    // The agent reports the clones on an imported disk before they have objects.
    let clones = agent.replicas.iter().filter(|(_, seen)| seen.disk == copy.spec.disk_id && seen.source == uuid);
    let unknown = clones.filter(|(name, _)| observed.replicas.get(name).is_none());
    let mut backed = dependents(observed).remove(&copy.name_any()).unwrap_or_default();
    backed.extend(unknown.map(|(name, _)| format!("orphan {name}")));
    if let Some(backed) = patch::some(backed.into_iter()) {
        return Err(("Cloned", format!("this copy of backing image {name} stays while it backs {backed}")));
    }
    let mut confirmations = vec![Action::Confirm { object: image.reference() }];
    let is_discarded = copy.spec.confirm_loss || (image.is_deleting() && users(observed, &name).is_none());
    if copy.holds_image() && image.stored().is_some_and(|status| status.uuid == uuid) && !is_discarded {
        let other =
            copies(observed, &name).find(|other| !other.is_deleting() && is_available(observed, other, uuid, now));
        let why =
            || format!("this is the last copy of backing image {name}; add a disk for another, or delete the image");
        confirmations.push(Action::Confirm { object: other.ok_or_else(|| ("LastImageCopy", why()))?.reference() });
    }
    Ok(confirmations)
}
