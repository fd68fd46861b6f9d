//! Orphan: reports replica data that has no Replica object, and adopts or deletes it on request.
//!
//! *Invariants* (safe deletion, rule 22). Data is never deleted while a membership record names it, it is quarantined,
//! it backs a clone, or it holds the last copy of a snapshot (truthful health, rule 26). Data is deleted automatically
//! only if its volume has all its replicas and the volume's membership record authorizes the deletion. That record is
//! read again just before the deletion, and the agent compares it with the replica's superblock. The record of a volume
//! never authorizes deleting the data of an earlier volume with the same name. Orphans in the trash follow the rules of
//! [`crate::trash`] instead.

use addax_api::backing_image::image_of_copy;
use addax_api::description::VolumeDescription;
use addax_api::orphan::{CONDITION_RETAINED, ReplicaLabel};
use addax_api::{InstanceState, NAMESPACE, Orphan, OrphanSpec, Replica, ResourceExt, Volume, condition};
use addax_proto::engine_v1 as pb;
use jiff::Timestamp;

use crate::adoption::FoundVolume;
use crate::model::action::{Action, AgentCall, CallTarget, Object};
use crate::model::observed::{AgentReplica, AgentView, Observed, Tabled};
use crate::model::patch;
use crate::model::predicates::{held, record_names};
use crate::replica::{authorizing_record, is_discarded};
use crate::volume::remedy::Remedy;
use crate::{health, loss, source};

/// Reason of the condition `Retained` of an orphan from which its volume can be forced open.
const REASON_VOLUME_FAULTED: &str = "VolumeFaulted";

/// Returns the orphans that an engine of this volume has used, if the volume has no healthy in-sync replica or is on
/// hold. They may then hold its best remaining data (a way out, rule 37).
pub(crate) fn survivors<'a>(observed: &'a Observed, volume: &Volume, now: Timestamp) -> Vec<&'a Orphan> {
    let name = volume.name_any();
    let orphans = observed.orphans.of_volume(&name);
    orphans.filter(|orphan| is_survivor(observed, volume, orphan, now)).collect()
}

fn is_survivor(observed: &Observed, volume: &Volume, orphan: &Orphan, now: Timestamp) -> bool {
    let label = orphan.status.as_ref().and_then(|status| status.label.as_ref());
    let config = volume.status.as_ref().and_then(|status| status.config.as_ref());
    let in_sync = config.into_iter().flat_map(|config| &config.in_sync);
    let mut replicas = in_sync.filter_map(|name| observed.replicas.get(name));
    label.is_some_and(|label| label.epoch > 0 && label.volume_uuid == volume.uuid())
        && !orphan.spec.delete_data
        && !is_claimed(observed, &orphan.name_any())
        && (held(volume).is_some() || replicas.all(|replica| health::fault(observed, replica, now).is_some()))
}

/// Whether the node of one of the [`survivors`] reports that the volume can be forced open from it.
pub(crate) fn is_usable(orphan: &Orphan) -> bool {
    orphan.status.iter().flat_map(|status| &status.conditions).any(|retained| retained.reason == REASON_VOLUME_FAULTED)
}

/// Says how an operator reaches the data of one of the [`survivors`].
fn keep_survivor(orphan: &Orphan, seen: &AgentReplica) -> Retention {
    let OrphanSpec { volume_name: volume, node_id: node, disk_id: disk, .. } = &orphan.spec;
    let name = orphan.name_any();
    let what = format!("the orphan may be all that is left of volume {volume}");
    let export = format!(
        "to export its snapshots, run `addax volume export {volume} --snapshot NAME --to FILE`; for one that this does \
         not find, first run `kubectl -n {NAMESPACE} delete volumes.addax.io {volume} --cascade=orphan`, and then \
         `addax volume adopt {volume}`"
    );
    let obstacle = match seen.state {
        InstanceState::Running | InstanceState::Stopped if seen.inconsistent => format!(
            "its rebuild was interrupted; to reach its data and its snapshots, detach the volume, {}",
            Remedy::ForceOpenInconsistent(name).describe(volume)
        ),
        InstanceState::Running | InstanceState::Stopped => {
            let command = format!("addax volume force-open {volume} --replica {name}");
            let message = format!("{what}; if no in-sync replica will return, detach the volume and run `{command}`");
            return Retention::Keep(REASON_VOLUME_FAULTED, message);
        }
        InstanceState::Error => format!(
            "it has failed ({}); if its head is intact, run `addax disk delete-damaged {node} {disk}`; {export}",
            seen.message
        ),
        _ => format!("it is not running; {}", health::fix_on_node(node)),
    };
    Retention::Keep("Unusable", format!("{what}, but {obstacle}"))
}

/// Describes the data that may be lost with the orphan's node, and how to keep or discard it. Only the replicas that
/// `counts` accepts are relied on for snapshots and backing images. Other orphans are not, because they may be stale.
pub(crate) fn last_copy(
    observed: &Observed,
    orphan: &Orphan,
    counts: impl Fn(&Replica) -> bool,
    now: Timestamp,
) -> Option<String> {
    let name = orphan.name_any();
    if orphan.trash().is_some() || is_claimed(observed, &name) {
        return None;
    }
    let of = orphan.spec.volume_name.as_str();
    let label = orphan.status.as_ref().and_then(|status| status.label.as_ref());
    let listed = observed.agent(&orphan.spec.node_id).and_then(|agent| agent.replicas.get(&name)?.snapshots.as_ref());
    // The label stands in for an agent that is restarting.
    let description = VolumeDescription::parse(label.map_or("", |label| label.description.as_str()));
    let has =
        |uuid: &str| listed.map_or_else(|| description.snapshots.contains_key(uuid), |all| all.contains_key(uuid));
    let describe = |data: String, remedy: String| {
        format!(
            "orphan {name} may be the last copy of {data}; {remedy}, or run `addax orphan delete {name}` to discard it"
        )
    };
    if let Some(image) = image_of_copy(&name) {
        let is_same = |other: &Replica| other.spec.image_copy.as_ref().is_some_and(|copy| has(&copy.snapshot));
        let is_kept =
            observed.replicas.of_volume(of).any(|other| other.holds_image() && is_same(other) && counts(other));
        let remedy = "run `addax volume adopt --all` to recreate the image".to_owned();
        return (!is_kept).then(|| describe(format!("backing image {image}"), remedy));
    }
    let is_own =
        |volume: &&Volume| label.is_none_or(|label| label.volume_uuid.is_empty() || label.volume_uuid == volume.uuid());
    let Some(volume) = observed.volumes.get(of).filter(is_own) else {
        let remedy = format!("run `addax volume adopt {of}` to recreate the volume once its name is free");
        return Some(describe(format!("a former volume {of}"), remedy));
    };
    let in_sync = observed.config_of(of).into_iter().flat_map(|config| &config.in_sync);
    let mut members = in_sync.filter_map(|member| observed.replicas.get(member));
    let is_served = members.any(|member| health::fault(observed, member, now).is_none());
    if !is_served || volume.is_adopting() || held(volume).is_some() {
        return Some(describe(format!("data of volume {of}"), format!("follow the steps in `addax volume show {of}`")));
    }
    loss::of_quarantined(observed, of, &name)
        .or_else(|| loss::copies_among(observed, (of, &name), has, counts, now).obstacle(observed, &name, now))
}

/// Whether a Replica object accounts for the data. Returns false while the volume is being adopted, so that the Orphan
/// object is kept: the adoption reads the replica's label from that object.
fn is_claimed(observed: &Observed, name: &str) -> bool {
    let volume = |replica: &Replica| observed.volumes.get(&replica.spec.volume_name);
    observed.replicas.get(name).is_some_and(|replica| !volume(replica).is_some_and(Volume::is_adopting))
}

/// Creates an Orphan for each replica on the node's agent that has no Replica object.
pub(crate) fn find(observed: &Observed, node: &str, agent: &AgentView) -> Vec<Action> {
    let is_unknown = |name: &str| !is_claimed(observed, name) && observed.orphans.get(name).is_none();
    let create = |(name, seen): (&String, &AgentReplica)| {
        let spec = OrphanSpec {
            volume_name: seen.volume.clone(),
            node_id: node.to_owned(),
            disk_id: seen.disk.clone(),
            ..OrphanSpec::default()
        };
        let mut orphan = Orphan::new(name, spec);
        orphan.metadata.namespace = Some(NAMESPACE.to_owned());
        Action::Create(Box::new(Object::Orphan(orphan)))
    };
    agent.replicas.iter().filter(|(name, _)| is_unknown(name)).map(create).collect()
}

/// Plans the actions for an Orphan.
pub(crate) fn plan(observed: &Observed, name: &str, now: Timestamp) -> Vec<Action> {
    let Some(old) = observed.orphans.get(name).filter(|orphan| !orphan.is_deleting()) else { return Vec::new() };
    if let Some(trash) = old.trash() {
        return crate::trash::plan(observed, old, trash, now);
    }
    let node = old.spec.node_id.as_str();
    let agent = observed.agent(node);
    let seen = agent.and_then(|agent| agent.replicas.get(name));
    let is_gone = match agent {
        Some(_) => seen.is_none_or(|seen| seen.disk != old.spec.disk_id),
        None => observed
            .nodes
            .get(node)
            .is_none_or(|node| node.spec.disks.get(&old.spec.disk_id).is_none_or(|disk| disk.released)),
    };
    if is_gone || is_claimed(observed, name) {
        let delete = Action::Delete { object: old.reference() };
        // A restore from the trash reads the saved status from the Orphan, and the cache may not show its Volume yet.
        return match observed.volumes.get(&old.spec.volume_name) {
            _ if is_gone || old.spec.trash.is_none() => vec![delete],
            Some(volume) => vec![Action::Confirm { object: volume.reference() }, delete],
            None => Vec::new(),
        };
    }
    let mut new = old.clone();
    let status = new.status.get_or_insert_default();
    if let Some(label) = seen.and_then(read_label) {
        status.label = Some(label);
    }
    status.size = seen.map_or(status.size, |seen| seen.size_bytes);
    let mut more = Vec::new();
    if std::mem::take(&mut new.spec.adopt)
        && image_of_copy(name).is_none()
        && observed.volumes.get(&old.spec.volume_name).is_none()
    {
        let uuid = old.status.as_ref().and_then(|status| status.label.as_ref()).map(|label| label.volume_uuid.as_str());
        let found = uuid.map(|uuid| {
            FoundVolume::of(observed.orphans.of_volume(&old.spec.volume_name), &old.spec.volume_name, uuid)
        });
        // Return without clearing `spec.adopt`. The next reconcile sees the new Volume and clears the field.
        if let Some(found) = found {
            return vec![Action::Create(Box::new(Object::Volume(Box::new(found.volume()))))];
        }
    }
    let decision = agent.zip(seen).map(|(agent, seen)| (agent, seen, decide(observed, &new, seen, now)));
    let (reason, message) = match decision {
        None => ("NodeDown", format!("node {node} does not respond; {}", health::revive_node(node))),
        Some((_, _, Retention::Keep(reason, message))) => (reason, message),
        Some((_, _, Retention::DeleteAt(due))) => {
            more.push(Action::RequeueAt(due));
            ("GracePeriod", format!("the orphan will be deleted at {due:.0}"))
        }
        Some((agent, seen, Retention::DeleteNow(record))) => {
            let call = AgentCall::DeleteReplica(pb::DeleteReplicaRequest {
                name: name.to_owned(),
                disk: seen.disk.clone(),
                record,
            });
            let asked = agent.ask(node, call, now);
            if matches!(asked, Action::Agent { .. }) {
                let volume = observed.volumes.get(&seen.volume).map(Tabled::reference);
                let confirmed = volume.into_iter().chain([old.reference()]).map(|object| Action::Confirm { object });
                let copies = snapshot_copies(observed, name, seen, now);
                return copies.confirmations().chain(confirmed).chain([asked]).collect();
            }
            more.push(asked);
            let failure = agent.failures.get(&CallTarget::Replica(name.to_owned()));
            let error = failure.map_or("", |failure| &failure.message);
            ("AgentRejected", format!("{error}; {}", health::fix_on_node(node)))
        }
    };
    // Clear a request that cannot be executed now, or it could delete data unexpectedly much later.
    new.spec.delete_data &= reason == "AgentRejected";
    let status = new.status.get_or_insert_default();
    condition::set(&mut status.conditions, CONDITION_RETAINED, true, reason, &message, now);
    [patch::patches(old, &new), more].concat()
}

/// The label of a replica, without the snapshots that the replica is known to lack. An agent lists only the snapshots
/// of running replicas, but those of a failed one may still be readable (a way out, rule 37).
pub(crate) fn read_label(seen: &AgentReplica) -> Option<ReplicaLabel> {
    let label = seen.label.as_ref()?;
    let mut description = VolumeDescription::parse(&label.description);
    match (seen.state, &seen.snapshots) {
        (InstanceState::Running, Some(lvols)) => description.snapshots.retain(|uuid, _| lvols.contains_key(uuid)),
        (InstanceState::Error | InstanceState::Stopped, _) => {}
        _ => return None,
    }
    Some(ReplicaLabel { description: description.to_json(), volume_uuid: description.uuid, ..label.clone() })
}

enum Retention {
    Keep(&'static str, String),
    DeleteAt(Timestamp),
    /// Deletion is authorized by this membership record, or by an operator if `None`.
    DeleteNow(Option<pb::MembershipRecord>),
}

fn snapshot_copies<'a>(observed: &'a Observed, name: &str, seen: &AgentReplica, now: Timestamp) -> loss::Copies<'a> {
    let has = |uuid: &str| seen.snapshots.as_ref().is_some_and(|listed| listed.contains_key(uuid));
    loss::snapshot_copies(observed, (&seen.volume, name), has, now)
}

fn decide(observed: &Observed, orphan: &Orphan, seen: &AgentReplica, now: Timestamp) -> Retention {
    let of = seen.volume.as_str();
    let name = orphan.name_any();
    let volume = observed.volumes.get(of);
    if volume.is_some_and(|volume| record_names(volume, &name) || is_discarded(volume, &name)) {
        return Retention::Keep("InUse", format!("the status of volume {of} refers to this replica"));
    }
    let uuid = orphan.status.as_ref().and_then(|status| status.label.as_ref()).map(|label| label.volume_uuid.as_str());
    let is_of_other = uuid.is_some_and(|uuid| !uuid.is_empty() && volume.is_some_and(|volume| volume.uuid() != uuid));
    if !is_of_other && volume.is_some_and(Volume::is_adopting) {
        return Retention::Keep("Adopting", format!("volume {of} is being adopted; see `addax volume show {of}`"));
    }
    if let Some(image) = image_of_copy(&name) {
        let what =
            format!("the orphan is a copy of backing image {image}; `addax volume adopt --all` recreates the image");
        return match patch::some(crate::image::copy::dependents(observed).remove(&name).into_iter().flatten()) {
            Some(users) => Retention::Keep("Cloned", format!("{what}; the copy stays while it backs {users}")),
            None if orphan.spec.delete_data => Retention::DeleteNow(None),
            None => {
                Retention::Keep("NotRequested", format!("{what}, and `addax orphan delete {name}` deletes the copy"))
            }
        };
    }
    if volume.is_some_and(|volume| is_survivor(observed, volume, orphan, now)) {
        return keep_survivor(orphan, seen);
    }
    if let Some(message) = source::keeps(observed, &name) {
        return Retention::Keep("Cloned", message);
    }
    if let Some(message) = snapshot_copies(observed, &name, seen, now).obstacle(observed, &name, now) {
        return Retention::Keep("LastSnapshotReplica", message);
    }
    if orphan.spec.delete_data {
        return Retention::DeleteNow(None);
    }
    let by_hand = format!("run `addax orphan delete {name}` to delete the orphan");
    if volume.is_none() && crate::trash::volume_test(observed.orphans.of_volume(of))(orphan) {
        return Retention::Keep(
            "NoMembershipRecord",
            format!("volume {of} is in the trash; if you will not restore it, {by_hand}"),
        );
    }
    if volume.is_none() {
        let adopt = format!(
            "the orphan may be all that is left of volume {of}; run `addax volume adopt {of}` to recreate \
             the volume"
        );
        return Retention::Keep("NoMembershipRecord", adopt);
    }
    if is_of_other || uuid == Some("") {
        let is = if is_of_other { "belongs" } else { "may belong" };
        let adopt = format!("run `addax volume adopt {of}` to recreate that volume once the name is free");
        return Retention::Keep("OtherVolume", format!("the orphan {is} to an earlier volume named {of}; {adopt}"));
    }
    let trusted = volume.filter(|volume| held(volume).is_none());
    let Some((volume, by)) = trusted.and_then(|volume| Some((volume, authorizing_record(volume, &name)?))) else {
        return Retention::Keep(
            "NoMembershipRecord",
            format!("the orphan may be all that is left of volume {of}; see `addax volume show {of}`"),
        );
    };
    let settings = observed.settings_in_force();
    if !settings.orphan_auto_deletion {
        return Retention::Keep("NotRequested", by_hand);
    }
    // The membership record of a detached volume also names lost replicas.
    let lives = |copy: &&Replica| health::fault(observed, copy, now).is_none();
    if by.in_sync.iter().filter_map(|name| observed.replicas.get(name)).filter(lives).count()
        < volume.spec.number_of_replicas as usize
    {
        return Retention::Keep("VolumeDegraded", format!("volume {of} has too few healthy replicas; {by_hand}"));
    }
    let found_at = orphan.creation_timestamp().map_or(now, |time| time.0);
    let due = patch::after(found_at, settings.orphan_auto_deletion_grace_seconds);
    if now < due { Retention::DeleteAt(due) } else { Retention::DeleteNow(Some(by)) }
}
