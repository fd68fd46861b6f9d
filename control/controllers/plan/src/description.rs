//! Keeping the volume description on each replica's disk current, and restoring Snapshot objects from it
//! (self-describing disks, rule 25).
//!
//! *Invariants.* A description is updated only on replicas that the membership record names, so a stale replica's
//! description keeps the configuration number from when the replica left the record. A description never loses the
//! entry of a snapshot that the replica still holds, even if the Snapshot object is missing.

use std::collections::{BTreeMap, BTreeSet};

use addax_api::auto_restore::LABEL_CLAIM_HASH;
use addax_api::claim::ClaimName;
use addax_api::description::{DESCRIPTION_BYTES_MAX, SnapshotDescription, VolumeDescription};
use addax_api::recovery::RecordSummary;
use addax_api::restore::{BackupReference, RestorePhase, Standby};
use addax_api::revert::RevertPhase;
use addax_api::scoped_name::spec_name;
use addax_api::volume::LABEL_ENCRYPTED;
use addax_api::{
    InstanceState, LABEL_VOLUME, NAMESPACE, Replica, ResourceExt, Snapshot, SnapshotSpec, SnapshotStatus, Time, Volume,
    VolumeSpec, name,
};
use addax_proto::engine_v1 as pb;
use jiff::Timestamp;

use crate::health;
use crate::model::action::{Action, AgentCall, Object};
use crate::model::observed::{AgentView, Observed, Tabled};
use crate::model::predicates::held;
use crate::model::{hash, patch};

/// Labels with this prefix are left out of descriptions. The CSI driver uses them to select objects for deletion, and
/// it must not delete adopted objects.
const CSI_LABEL_PREFIX: &str = "addax.io/csi-";
/// Maximum length of `failedRequests`. It is small, so that these do not displace the requests that were carried out.
const FAILED_REQUESTS_MAX: usize = 20;

/// The call that updates the description on a replica, if it is out of date.
pub(crate) fn update(observed: &Observed, replica: &Replica, agent: &AgentView, now: Timestamp) -> Option<Action> {
    let name = replica.name_any();
    let seen = agent.replicas.get(&name).filter(|seen| seen.state == InstanceState::Running)?;
    let stored = &seen.label.as_ref()?.description;
    let lvols = seen.snapshots.as_ref()?;
    let is_kept = |volume: &Volume| !volume.is_being_erased() || crate::trash::period_of(volume).is_some();
    let volume = observed.volumes.get(&replica.spec.volume_name).filter(|v| is_kept(v) && held(v).is_none())?;
    let status = volume.status.as_ref()?;
    let config = status.config.as_ref().filter(|config| config.names(&name))?;

    let mut description = VolumeDescription::parse(stored);
    let ended = status.recoveries.iter().filter_map(|entry| entry.from.as_ref()).chain(&description.record);
    description.former_lineages.extend(ended.map(|record| record.lineage.clone()));
    description.former_lineages.remove(&config.lineage);
    let revert =
        status.revert.as_ref().filter(|last| matches!(last.phase, RevertPhase::Rejected | RevertPhase::Failed));
    let restore = status.restore.as_ref().filter(|last| last.phase == RestorePhase::Failed && !last.incomplete);
    let restore = restore.filter(|last| !last.id.is_empty()).map(|last| config.bind_restore(&last.id));
    let failed = &mut description.failed_requests;
    for binding in revert.map(|last| config.bind_revert(&last.id)).into_iter().chain(restore) {
        if !failed.contains(&binding.request) {
            failed.push(binding.request);
        }
    }
    failed.drain(..failed.len().saturating_sub(FAILED_REQUESTS_MAX));
    description.trashed = crate::trash::period_of(volume).is_some();
    description.uuid = volume.uuid().to_owned();
    description.spec = Some(spec_for_adoption(volume, config.size));
    description.labels = labels(volume);
    description.labels.extend(volume.claim().map(|claim| (LABEL_CLAIM_HASH.to_owned(), claim_hash(&claim))));
    description.labels.extend(volume.is_encrypted().map(|value| (LABEL_ENCRYPTED.to_owned(), value.to_string())));
    // Omit the epoch, so that attaching the volume does not change the description.
    description.record = Some(RecordSummary { epoch: 0, ..config.into() });
    let peers = observed.replicas.of_volume(&replica.spec.volume_name);
    description.nodes.extend(peers.map(|peer| (peer.name_any(), peer.spec.node_id.clone())));
    description.nodes.retain(|peer, _| config.names(peer));
    description.sources.clone_from(&replica.spec.sources);
    description.deleted_snapshots.clone_from(&status.deleted_snapshots);
    let held_here = |snapshot| describe(snapshot, &name);
    description.snapshots.extend(observed.snapshots.of_volume(&replica.spec.volume_name).filter_map(held_here));
    description.snapshots.retain(|uuid, _| lvols.contains_key(uuid));

    let mut text = description.to_json();
    if text.len() > DESCRIPTION_BYTES_MAX {
        description.labels.retain(|key, _| key == LABEL_ENCRYPTED || key == LABEL_CLAIM_HASH);
        for snapshot in description.snapshots.values_mut() {
            snapshot.labels = Default::default();
            snapshot.description = Default::default();
        }
        text = description.to_json();
    }
    let call = (text != *stored)
        .then_some(AgentCall::SetReplicaDescription(pb::SetReplicaDescriptionRequest { name, description: text }))?;
    Some(agent.ask(&replica.spec.node_id, call, now))
}

/// The value of the label [`LABEL_CLAIM_HASH`], by which a new claim recognizes its data on an imported disk.
pub fn claim_hash(claim: &ClaimName) -> String {
    hash::suffix(&[&claim.namespace, &claim.name], 12)
}

/// The spec that a description stores for a volume of `size` bytes, and that the volume has after an adoption.
pub fn spec_for_adoption(volume: &Volume, size: i64) -> VolumeSpec {
    let restore = volume.status.as_ref().and_then(|status| status.restore.as_ref());
    let needs_source = !restore.is_some_and(|restore| restore.initialized);
    let config = volume.status.as_ref().and_then(|status| status.config.as_ref());
    VolumeSpec {
        // A recovery without some replicas relies on this value, so it is the lower one during a change.
        min_in_sync: volume.spec.min_in_sync.min(config.map_or(u32::MAX, |config| config.min_in_sync)),
        from_backup: unfinished_restore(volume),
        instant_restore: volume.spec.instant_restore && needs_source,
        import_from: volume.spec.import_from.clone().filter(|_| needs_source),
        // A request to activate the volume is not stored, because it could be carried out much later.
        standby: volume.is_standby().then_some(Standby::Follow),
        ..portable_spec(&volume.spec, size)
    }
}

/// The backup that the volume is being restored from. A volume that is adopted with this backup in its description
/// completes the restore before it admits hosts, or continues to load the backup or to be a standby volume.
fn unfinished_restore(volume: &Volume) -> Option<BackupReference> {
    if volume.is_standby() {
        return volume.spec.from_backup.clone();
    }
    let status = volume.status.as_ref().and_then(|status| status.restore.as_ref());
    let in_place = volume.spec.restore.as_ref().filter(|request| status.is_some_and(|status| status.id == request.id));
    let mut from = in_place.map(|request| &request.from).or(volume.spec.from_backup.as_ref())?.clone();
    if let Some(status) = status.filter(|status| !status.backup.is_empty()) {
        from.backup.clone_from(&status.backup);
        from.id.clone_from(&status.backup_id);
    }
    (volume.is_restoring() || volume.is_loading()).then_some(from)
}

/// Recreates missing Snapshot objects from the description of an in-sync replica that holds the snapshots. Objects can
/// be missing after the API server was restored from a backup, for example. Without its object a snapshot is invisible,
/// and nothing protects its last copy (truthful health, rule 26).
pub(crate) fn restore_snapshots(
    observed: &Observed,
    replica: &Replica,
    agent: &AgentView,
    now: Timestamp,
) -> Vec<Action> {
    let name = replica.name_any();
    let volume = replica.spec.volume_name.as_str();
    let is_settled =
        observed.volumes.get(volume).is_some_and(|volume| !volume.is_being_erased() && held(volume).is_none());
    let is_member = observed.config_of(volume).is_some_and(|config| config.is_in_sync(&name));
    let seen =
        agent.replicas.get(&name).filter(|_| is_settled && is_member && !health::is_rolled_back(observed, replica));
    let Some((label, lvols)) = seen.and_then(|seen| seen.label.as_ref().zip(seen.snapshots.as_ref())) else {
        return Vec::new();
    };
    let description = VolumeDescription::parse(&label.description);
    let deleted = crate::snapshot::deleted::pending(observed, volume);
    // The Snapshot objects do not list a replica that was an orphan until the volume was forced open from it.
    let status = observed.volumes.get(volume).and_then(|volume| volume.status.as_ref());
    let forced = status.and_then(|status| status.recoveries.iter().rev().find_map(|entry| entry.to.as_ref()));
    let is_forced = forced
        .zip(observed.config_of(volume))
        .is_some_and(|(to, config)| to.in_sync == [name.as_str()] && config.in_sync == to.in_sync);
    let mut names = BTreeSet::new();
    // Skip entries without a creation time. They were derived from lvols, which may be left over from failed snapshot
    // attempts.
    let entries =
        description.snapshots.iter().filter(|(uuid, entry)| entry.created_at.is_some() && lvols.contains_key(*uuid));
    let restore = |(uuid, entry): (&String, &SnapshotDescription)| match find_snapshot(observed, volume, uuid) {
        None if deleted.contains(uuid) => Vec::new(),
        None => {
            // The cached volume may not show yet that the snapshot was deleted while this replica was unavailable.
            let volume_object = observed.volumes.get(volume).map(Tabled::reference);
            // A cached Snapshot of this name may not show yet that it has been taken.
            let namesake = observed.snapshots.get(&entry.name).map(Tabled::reference);
            let confirmations = volume_object.into_iter().chain(namesake).map(|object| Action::Confirm { object });
            confirmations.chain([create_snapshot(observed, volume, (uuid, entry), &mut names)]).collect()
        }
        Some(old) if (old.spec.adopted_uuid.is_empty() && !is_forced) || old.is_deleting() => Vec::new(),
        Some(old) => {
            let mut new = old.clone();
            let status = new.status.get_or_insert_default();
            restore_status(status, (uuid, entry), now);
            status.replicas.entry(name.clone()).or_default();
            patch::patches(old, &new)
        }
    };
    entries.flat_map(restore).collect()
}

/// The object of the volume's snapshot that has this UUID, or is being restored with it.
pub(crate) fn find_snapshot<'a>(observed: &'a Observed, volume: &str, uuid: &str) -> Option<&'a Snapshot> {
    observed.snapshots.of_volume(volume).find(|object| {
        object.spec.adopted_uuid == uuid || object.status.as_ref().is_some_and(|status| status.uuid == uuid)
    })
}

/// Creates a Snapshot object from an entry of a description. The object gets a generated name if the entry's name is
/// invalid, belongs to another Snapshot, or is in `names`, the names that this reconcile has already used. Its spec
/// then records the entry's name, if that is valid.
/// An object that has only lost its status adopts the snapshot instead.
pub(crate) fn create_snapshot(
    observed: &Observed,
    volume: &str,
    (uuid, entry): (&str, &SnapshotDescription),
    names: &mut BTreeSet<String>,
) -> Action {
    let recreated = observed.snapshots.get(&entry.name).filter(|object| has_lost_status(observed, object, volume));
    if let Some(object) = recreated.filter(|_| names.insert(entry.name.clone())) {
        return Action::PatchSpec {
            object: object.reference(),
            patch: serde_json::json!({"spec": {"adoptedUUID": uuid}}),
        };
    }
    let is_free = name::validate_label("", &entry.name, name::MAX_LABEL).is_ok()
        && observed.snapshots.get(&entry.name).is_none()
        && names.insert(entry.name.clone());
    let name = if is_free { entry.name.clone() } else { format!("{volume}-{}", hash::suffix(&[uuid], 10)) };
    let is_label = |given: &&String| name::validate_label("", given, name::MAX_LABEL).is_ok();
    let given = [&entry.given_name, &entry.name].into_iter().find(is_label);
    let spec = SnapshotSpec {
        volume: volume.to_owned(),
        name: given.map(|given| spec_name(&name, given)).unwrap_or_default(),
        description: entry.description.clone(),
        droppable: entry.droppable,
        adopted_uuid: uuid.to_owned(),
        quiesce: None,
    };
    let mut snapshot = Snapshot::new(&name, spec);
    snapshot.metadata.namespace = Some(NAMESPACE.to_owned());
    snapshot.labels_mut().insert(LABEL_VOLUME.to_owned(), volume.to_owned());
    snapshot.labels_mut().extend(entry.labels.clone());
    patch::hold(&mut snapshot.metadata);
    Action::Create(Box::new(Object::Snapshot(snapshot)))
}

/// Whether the object was recreated without its status before the volume was recovered. Taking it again would give its
/// name to the volume's current data (irreversible facts, rule 30).
fn has_lost_status(observed: &Observed, snapshot: &Snapshot, volume: &str) -> bool {
    let created = snapshot.metadata.creation_timestamp.as_ref().map(|time| time.0);
    let status = observed.volumes.get(volume).and_then(|volume| volume.status.as_ref());
    let precedes_recovery = status.is_none_or(|status| {
        status.config.is_none() || status.recoveries.iter().any(|entry| Some(entry.at.0) >= created)
    });
    let is_untouched = snapshot.status.as_ref().is_none_or(|status| !status.is_taken() && status.attempts == 0);
    snapshot.spec.volume == volume
        && snapshot.spec.adopted_uuid.is_empty()
        && !snapshot.is_deleting()
        && is_untouched
        && precedes_recovery
}

/// Fills in the status of a restored snapshot, unless the status already marks the snapshot as taken.
pub(crate) fn restore_status(status: &mut SnapshotStatus, (uuid, entry): (&str, &SnapshotDescription), now: Timestamp) {
    if !status.is_taken() {
        status.uuid = uuid.to_owned();
        status.epoch = entry.epoch;
        status.created_at = entry.created_at.clone().or(Some(Time(now)));
        status.tree_version = entry.tree_version;
        status.size = entry.size;
        status.parent = entry.parent.clone();
        status.head = entry.head.clone();
        status.head_parent = entry.head_parent.clone();
    }
}

/// The part of a spec that still applies in another cluster. Hosts must be allowed again, because their Secrets are not stored.
fn portable_spec(spec: &VolumeSpec, size: i64) -> VolumeSpec {
    VolumeSpec {
        size,
        adoption: None,
        from_backup: None,
        instant_restore: false,
        import_from: None,
        abandon_source: String::new(),
        force_abandon: false,
        standby: None,
        restore: None,
        node_id: String::new(),
        allowed_hosts: Vec::new(),
        host_secrets: BTreeMap::new(),
        engine_image: String::new(),
        recovery: None,
        revert: None,
        verify: None,
        trim: String::new(),
        initial_node: String::new(),
        ..spec.clone()
    }
}

/// The labels that an adopted object has again.
pub(crate) fn labels(object: &impl ResourceExt) -> BTreeMap<String, String> {
    let mut labels = object.labels().clone();
    labels.retain(|key, _| !key.starts_with(CSI_LABEL_PREFIX) && key != LABEL_VOLUME);
    labels
}

/// The entry of a snapshot that the replica holds, with its UUID.
fn describe(snapshot: &Snapshot, replica: &str) -> Option<(String, SnapshotDescription)> {
    let status = snapshot.status.as_ref().filter(|status| status.replicas.contains_key(replica))?;
    let entry = SnapshotDescription {
        name: snapshot.name_any(),
        given_name: snapshot.spec.name.clone(),
        description: snapshot.spec.description.clone(),
        droppable: snapshot.spec.droppable,
        labels: labels(snapshot),
        created_at: status.created_at.clone(),
        tree_version: status.tree_version,
        epoch: status.epoch,
        parent: status.parent.clone(),
        head: status.head.clone(),
        head_parent: status.head_parent.clone(),
        size: status.size,
    };
    Some((status.uuid.clone(), entry))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use addax_api::scoped_name::Scoped;

    use super::*;

    #[test]
    fn an_adopted_snapshot_keeps_its_name_within_its_volume() {
        let mut observed = crate::testing::builders::observed();
        let other = Snapshot::new("taken", SnapshotSpec { volume: "other".to_owned(), ..SnapshotSpec::default() });
        observed.snapshots.put(Arc::new(other));
        for (name, given_name, expected) in [("free", "", "free"), ("taken", "", "taken"), ("own-1", "own", "own")] {
            let entry = SnapshotDescription { name: name.into(), given_name: given_name.into(), ..Default::default() };
            let action = create_snapshot(&observed, "v", ("uuid", &entry), &mut BTreeSet::new());
            let Action::Create(created) = action else { panic!("{action:?}") };
            let Object::Snapshot(snapshot) = *created else { panic!("{name}") };
            assert_eq!((snapshot.given_name(), snapshot.object_name() == name), (expected, name != "taken"));
        }
    }
}
