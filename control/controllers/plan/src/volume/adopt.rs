//! Adoption: recreating a volume's Replica and Snapshot objects and its membership record from its disks (missing
//! record, rule 21; self-describing disks, rule 25).
//!
//! *Flow.* While a volume with `spec.adoption` has no membership record, it is on recovery hold, and each reconcile
//! 1. creates a Replica for each of the volume's orphans, or a single Replica that takes over an unmanaged lvol;
//! 2. creates a Snapshot for each snapshot that they hold, and fills in its status;
//! 3. has the agent recover the record from the superblocks, or force the volume open. The record is written here only
//!    if no engine has ever used the replicas, because descriptions lag behind what engines do.
//!
//! A volume in the trash gets its last record back instead of step 3, so it does not need all its replicas. Such a
//! restore quarantines the replicas that have lost their space to other volumes, if the remaining replicas suffice.
//!
//! *Invariants.* Adoption deletes nothing. It ignores a missing replica only if an operator names that replica as lost.
//! Deleting the volume before it has a record leaves all data on the disks.
//!
//! *Failures.* The condition `RecoveryHold` reports what the adoption waits for, and which command resolves it.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use addax_api::description::SnapshotDescription;
use addax_api::recovery::{QuarantinedReplica, RecordSummary, RecoveryAction, RecoveryOutcome, RecoveryRequest};
use addax_api::replica::CONDITION_INSTANCE_READY;
use addax_api::volume::{
    CONDITION_INITIALIZED, CONDITION_RECOVERY_HOLD, LvolReference, SnapshotTree, VolumeConfig, VolumeState,
};
use addax_api::{
    DesiredState, InstanceState, LABEL_NODE, Orphan, Replica, ReplicaSpec, ResourceExt, Snapshot, Time, VolumeStatus,
    condition, name,
};
use addax_proto::engine_v1 as pb;

use super::reserve::{self, Space};
use super::{Pass, recovery};
use crate::adoption::{FoundReplica, FoundVolume, Role};
use crate::description;
use crate::model::action::{Action, Object};
use crate::model::message::endpoint;
use crate::model::observed::Tabled;
use crate::model::predicates::record_names;
use crate::model::predicates::state_of;
use crate::model::predicates::{is_purging, owns};
use crate::model::{hash, patch};

/// The margin by which a new record's epoch exceeds the highest epoch on the replicas that were found. An engine
/// that used the lost record may have raised the epoch without writing it to these replicas.
const EPOCH_MARGIN: u64 = 1 << 16;
/// Interval in seconds at which an adoption checks again for unreserved space.
const SPACE_POLL_SECONDS: i64 = 2;

/// Recreates the Replica objects that the status of a volume names, and adjusts the spec of an adopted or recovered
/// volume to match its membership record.
pub(super) fn reclaim(pass: &mut Pass<'_>) {
    let observed = pass.observed;
    let volume = pass.old;
    let status = volume.status.as_ref();
    let is_kept = |name: &str| status.is_some_and(|s| s.is_discarded(name) && !is_purging(s, name));
    let named = observed.orphans.of_volume(pass.name).filter(|orphan| {
        let name = orphan.name_any();
        (record_names(volume, &name) || is_kept(&name)) && observed.nodes.get(&orphan.spec.node_id).is_some()
    });
    FoundVolume::of(named, pass.name, "").replicas.iter().for_each(|replica| create_replica(pass, replica));
    // A record that was restored from a backup does not name the replicas that were created after the backup. Recreate
    // their objects too, because the recovery has to read those replicas.
    if let Some(config) = pass.config().cloned().filter(|_| crate::model::predicates::held(volume).is_some()) {
        let is_newer = |replica: &&FoundReplica<'_>| {
            let described = &replica.description;
            let is_ahead = |record: &RecordSummary| {
                record.lineage == config.lineage && record.config_number > config.config_number
            };
            let is_newer = described.former_lineages.contains(&config.lineage) || described.record.iter().any(is_ahead);
            is_newer && !record_names(volume, replica.name) && !is_kept(replica.name)
        };
        let found = FoundVolume::of(observed.orphans.of_volume(pass.name), pass.name, volume.uuid());
        found.replicas.iter().filter(is_newer).for_each(|replica| create_replica(pass, replica));
    }
    let Some((config, status)) = pass.config().zip(status) else { return };
    let spec = &mut pass.new.spec;
    // A spec that was restored or recreated lacks later expansions.
    if spec.adoption.is_some() || !status.recoveries.is_empty() {
        spec.size = spec.size.max(config.size);
    }
    // Once the adoption is complete, a difference is a request to change the record.
    if spec.adoption.is_some() && !condition::is_true(&status.conditions, CONDITION_INITIALIZED) {
        spec.min_in_sync = config.min_in_sync;
        spec.number_of_replicas = spec.number_of_replicas.max(config.min_in_sync);
    }
}

/// Takes back the orphan that a pending forced open names, and returns whether the request has to wait for that. The
/// orphan is quarantined, so [`reclaim`] recreates its Replica object, and nothing uses it if the request is rejected.
pub(super) fn awaits_orphan(pass: &mut Pass<'_>) -> bool {
    let is_valid = |request: &RecoveryRequest| {
        request.action == RecoveryAction::ForceOpen && recovery::check_confirmed(pass, request).is_ok()
    };
    let Some(request) = recovery::unanswered(pass).filter(is_valid) else { return false };
    let RecoveryRequest { id, replica, not_after, .. } = request;
    let survivors = crate::orphan::survivors(pass.observed, pass.old, pass.now);
    if survivors.iter().any(|orphan| orphan.name_any() == replica) && !pass.is_discarded(&replica) {
        let entry = QuarantinedReplica { replica: replica.clone(), at: Time(pass.now), by: id.clone(), purging: false };
        pass.status().quarantined.push(entry);
    }
    let state = pass.replicas.get(&replica).map(state_of);
    let is_awaited = !matches!(state, Some(InstanceState::Running | InstanceState::Error))
        && pass.status().quarantined.iter().any(|entry| entry.replica == replica && entry.by == id);
    pass.actions.extend(is_awaited.then(|| Action::RequeueAt(patch::after(not_after.0, 1))));
    is_awaited
}

/// One step of the adoption of a volume that has no membership record yet.
pub(super) fn step(pass: &mut Pass<'_>) {
    recovery::emit_events(pass);
    // An Engine exists if the objects of an adopted volume were restored without their status.
    recovery::keep_closed(pass);
    let request = recovery::unanswered(pass);
    let outcome = match request.as_ref().map(|request| check(pass, request)) {
        Some(Err(why)) => Err(Stop::Rejected(why)),
        _ if pass.engine.is_some() => Err(Stop::Waiting("stopping the volume's engine".to_owned())),
        _ => advance(pass, request.as_ref()),
    };
    let (reason, message) = match (outcome, &request) {
        (Ok(()), _) => {
            condition::remove(&mut pass.status().conditions, CONDITION_RECOVERY_HOLD);
            return;
        }
        (Err(Stop::Rejected(why)), Some(request)) => return recovery::refuse(pass, request, why),
        (Err(Stop::Rejected(why)), None) => ("AdoptionBlocked", why),
        (Err(Stop::Waiting(why)), _) => ("Adopting", why),
    };
    if let Some(request) = request {
        pass.actions.push(Action::RequeueAt(patch::after(request.not_after.0, 1)));
    }
    pass.set_condition(CONDITION_RECOVERY_HOLD, true, reason, &message);
    pass.set_condition(CONDITION_INITIALIZED, false, reason, &message);
}

/// Why the volume has no record after this reconcile.
enum Stop {
    /// The adoption continues by itself.
    Waiting(String),
    /// The adoption needs an operator.
    Rejected(String),
}

fn check(pass: &Pass<'_>, request: &RecoveryRequest) -> Result<(), String> {
    recovery::check_confirmed(pass, request)?;
    match recovery::failure(pass, &request.id) {
        _ if request.action == RecoveryAction::Purge => {
            Err("no replica is removed before the adoption is complete".to_owned())
        }
        Some(failure) => Err(failure.message.clone()),
        None => Ok(()),
    }
}

fn advance(pass: &mut Pass<'_>, request: Option<&RecoveryRequest>) -> Result<(), Stop> {
    let taken = take_from_trash(pass)?;
    if let Some(saved) = saved_status(pass, &taken).filter(|_| request.is_none()) {
        return restore(pass, &taken, saved);
    }
    let forced = request.filter(|request| request.action == RecoveryAction::ForceOpen).map(|request| &request.replica);
    let lost = request.map_or(&[][..], |request| &request.lost);
    let found = find(pass)?;
    let is_needed = |replica: &&FoundReplica<'_>| match forced {
        Some(forced) => replica.name == forced,
        None => !lost.iter().any(|name| name == replica.name) && found.role(replica) != Role::Superseded,
    };
    let needed: Vec<&FoundReplica<'_>> = found.replicas.iter().filter(is_needed).collect();
    found.replicas.iter().for_each(|replica| create_replica(pass, replica));
    if found.replicas.iter().any(|replica| !pass.replicas.contains_key(replica.name)) {
        return Err(Stop::Waiting("creating the Replica objects".to_owned()));
    }
    // The agent needs the addresses of the other replicas to find out whether one of them is a better choice.
    if forced.is_some() && pass.replicas.values().any(|replica| is_unreported(pass, replica)) {
        return Err(Stop::Waiting("waiting for the replicas to report their state".to_owned()));
    }
    let mut failed = None;
    for replica in &needed {
        match require_running(pass, replica.name) {
            Err(Stop::Rejected(why)) => failed = Some(format!("{why}; {}", failed_hint(pass, replica))),
            other => other?,
        }
    }
    pass.status().deleted_snapshots = found.deleted_snapshots();
    // The snapshots of a failed replica get their objects too, so that they can be exported (a way out, rule 37).
    restore_snapshots(pass, &found)?;
    if let Some(why) = failed {
        return Err(Stop::Rejected(why));
    }
    let is_used = |name: &&String| match forced {
        Some(forced) => *name == forced,
        None => !lost.contains(*name) && found.replica(name).is_none_or(|one| found.role(one) != Role::Superseded),
    };
    let used: Vec<String> = pass.replicas.keys().filter(is_used).cloned().collect();
    let lacking = lacking_space(pass, &used)?;
    if !lacking.is_empty() {
        let mut why = await_space(pass, &lacking[0]);
        if needed.iter().any(|one| found.role(one) == Role::InSync && !lacking.iter().any(|name| name == one.name)) {
            why = format!("{why}; {}", without_hint(pass, &[lost, lacking.as_slice()].concat()));
        }
        return Err(if request.is_some() { Stop::Rejected(why) } else { Stop::Waiting(why) });
    }
    super::sectors::adopt(pass, &found);
    if let Some(request) = request.filter(|_| forced.is_some()) {
        if needed.iter().all(|replica| replica.label.epoch == 0) {
            return Err(Stop::Rejected(format!(
                "replica {:?} was not found, or no engine has used it; run `addax volume adopt {}` instead",
                request.replica, pass.name
            )));
        }
        let mut call = pb::RecoverVolumeRequest { lost: Vec::new(), ..recovery::recovery(pass, request) };
        call.lost.extend(lost.iter().filter(|name| pass.replicas.contains_key(*name)).cloned());
        let unknown = found.missing().into_iter().filter(|name| !pass.replicas.contains_key(*name));
        call.replicas.extend(unknown.map(|name| endpoint(name, None)));
        return Err(ask(pass, call));
    }
    let missing: Vec<&str> = found.missing().into_iter().filter(|name| !lost.iter().any(|lost| lost == name)).collect();
    if !missing.is_empty() {
        return Err(Stop::Rejected(format!(
            "replica {} was not found and may hold newer writes; import its disk, or, {}",
            missing.join(", "),
            lost_hint(pass, &missing.join(" --lost "))
        )));
    }
    let superseded = found.replicas.iter().filter(|replica| found.role(replica) == Role::Superseded);
    let excluded: BTreeSet<&str> =
        superseded.map(|replica| replica.name).chain(lost.iter().map(String::as_str)).collect();
    if needed.iter().any(|replica| replica.label.epoch > 0) {
        return Err(recover(pass, request, &excluded));
    }
    // No engine has used the replicas, so they have no superblocks, and the in-sync set has not changed since the
    // volume was created.
    let in_sync = needed.iter().copied().filter(|replica| found.role(replica) == Role::InSync);
    let mut members: Vec<&FoundReplica<'_>> = in_sync.collect();
    if found.record().is_none() {
        members.extend(needed.iter().copied().max_by_key(|replica| !replica.description.sources.is_empty()));
    }
    if members.is_empty() {
        return Err(Stop::Rejected(format!(
            "none of the remaining replicas holds the volume's data; if an excluded replica is running, run \
             `addax volume force-open {} --replica REPLICA`",
            pass.name
        )));
    }
    write_record(pass, &found, &members, &excluded, request);
    Ok(())
}

/// Takes the volume's replicas out of the trash, and returns them once none of them can expire any more.
fn take_from_trash<'a>(pass: &mut Pass<'a>) -> Result<Vec<&'a Orphan>, Stop> {
    let observed = pass.observed;
    let uid = pass.old.uid().unwrap_or_default();
    let before = pass.actions.len();
    let mut taken = Vec::new();
    for orphan in observed.orphans.of_volume(pass.name).filter(|orphan| !orphan.spec.delete_data) {
        let Some(trash) = orphan.spec.trash.as_ref().filter(|trash| trash.uuid == pass.old.uuid()) else { continue };
        if trash.restored_by.is_empty() {
            let patch = serde_json::json!({"spec": {"trash": {"restoredBy": uid}}});
            pass.actions.push(Action::PatchSpec { object: orphan.reference(), patch });
        } else if trash.restored_by == uid {
            taken.push(orphan);
        }
    }
    if pass.actions.len() > before {
        return Err(Stop::Waiting("taking the replicas out of the trash".to_owned()));
    }
    Ok(taken)
}

/// Returns the status with which the volume entered the trash, unless a replica shows that it was opened since.
fn saved_status(pass: &Pass<'_>, taken: &[&Orphan]) -> Option<VolumeStatus> {
    let status = crate::trash::newest(taken)?.1.status?;
    let epoch = status.config.as_ref()?.epoch;
    let found = FoundVolume::of(pass.observed.orphans.of_volume(pass.name), pass.name, pass.old.uuid());
    found.replicas.iter().all(|one| one.label.epoch <= epoch || one.label.volume_uuid.is_empty()).then_some(status)
}

/// Restores a volume from the trash, as if it had been detached since its deletion. Its next open checks the replicas
/// against the record as usual (open sequence, rule 15; rollback detection, rule 24).
fn restore(pass: &mut Pass<'_>, taken: &[&Orphan], mut saved: VolumeStatus) -> Result<(), Stop> {
    let names: Vec<String> = taken.iter().map(|orphan| orphan.name_any()).collect();
    let config = saved.config.get_or_insert_default();
    let (kept, erased): (Vec<String>, Vec<String>) =
        config.in_sync.iter().cloned().partition(|one| names.contains(one));
    // After an unclean close, the erased replicas may have ejected the others without recording it (a majority keeps
    // serving, rule 33).
    let may_be_stale = kept.is_empty() || (!erased.is_empty() && !config.clean);
    if config.in_sync.iter().chain(&config.rebuilding).any(|name| !names.contains(name)) {
        config.config_number += 1;
        config.in_sync.clone_from(&kept);
        config.rebuilding.retain(|name| names.contains(name));
        config.checkpoints.retain(|name, _| names.contains(name));
    }
    saved.quarantined.retain(|entry| names.contains(&entry.replica));
    let mut is_read = true;
    for (name, orphan) in names.iter().zip(taken) {
        let has_label = orphan.status.as_ref().is_some_and(|status| status.label.is_some());
        if let Some(replica) = pass.replicas.get(name) {
            let awaits_label = !has_label && state_of(replica) == InstanceState::Running;
            is_read &= owns(pass.old, replica) && !awaits_label && !is_unreported(pass, replica);
            continue;
        }
        let text = orphan.spec.trash.as_ref().map_or("", |trash| trash.replica.as_str());
        let invalid = |error: serde_json::Error| {
            Stop::Rejected(format!("orphan {name} is invalid ({error}); run `addax volume adopt {}`", pass.name))
        };
        let spec: ReplicaSpec = serde_json::from_str(text).map_err(invalid)?;
        create(pass, name, spec);
        is_read = false;
    }
    if !is_read {
        return Err(Stop::Waiting("reading the replicas".to_owned()));
    }
    if !kept.is_empty() && kept.iter().all(|name| require_running(pass, name).is_err()) {
        return kept.iter().try_for_each(|name| require_running(pass, name));
    }
    let found = FoundVolume::of(taken.iter().copied(), pass.name, "");
    restore_snapshots(pass, &found)?;
    if may_be_stale {
        return Err(Stop::Rejected(format!(
            "replica {} is no longer in the trash, and may have held newer writes than the others; to continue without \
             those writes, run `{}`",
            erased.join(", "),
            stale_command(pass, &found, &erased)
        )));
    }
    let lacking = lacking_space(pass, &names)?;
    if !lacking.is_empty() {
        let epoch = found.replicas.iter().map(|one| one.label.epoch).max();
        let is_usable = |name: &&String| {
            !lacking.contains(*name)
                && found.replica(name).map(|one| one.label.epoch) == epoch
                && require_running(pass, name).is_ok()
                && pass.replicas.get(*name).is_some_and(|replica| pass.fault(replica).is_none())
        };
        let usable = kept.iter().filter(is_usable).count();
        let loses_member = kept.iter().any(|name| lacking.contains(name));
        if usable == 0 || (loses_member && (!config.clean || usable < config.min_in_sync as usize)) {
            let why = await_space(pass, lacking.iter().find(|name| kept.contains(*name)).unwrap_or(&lacking[0]));
            return Err(Stop::Waiting(if usable == 0 {
                why
            } else {
                format!("{why}; {}", without_hint(pass, &lacking))
            }));
        }
        config.config_number += 1;
        config.in_sync.retain(|name| !lacking.contains(name));
        config.rebuilding.retain(|name| !lacking.contains(name));
        config.checkpoints.retain(|name, _| !lacking.contains(name));
        for replica in lacking {
            // The replica may hold the only intact copy of a snapshot or a block, so only an operator purges it.
            if !saved.is_discarded(&replica) {
                saved.quarantined.push(QuarantinedReplica {
                    replica,
                    at: Time(pass.now),
                    by: "restore".to_owned(),
                    purging: false,
                });
            }
        }
    }
    super::sectors::adopt(pass, &found);
    let status = pass.status();
    *status = VolumeStatus { owner_id: status.owner_id.clone(), in_use: status.in_use, ..saved };
    pass.set_condition(CONDITION_INITIALIZED, true, "Recorded", "");
    Ok(())
}

/// Returns those of the replicas whose space other volumes have reserved while they were in the trash (out of space,
/// rule 27).
fn lacking_space(pass: &mut Pass<'_>, names: &[String]) -> Result<Vec<String>, Stop> {
    let mut lacking = Vec::new();
    for name in names {
        let replica = pass.replicas.get(name).filter(|_| reserve::was_trashed(pass, name));
        match replica.map_or(Space::Enough, |replica| reserve::space(pass, replica)) {
            Space::Enough => {}
            Space::Unknown => return Err(Stop::Waiting(await_space(pass, name))),
            Space::Lacking => lacking.push(name.clone()),
        }
    }
    Ok(lacking)
}

/// Schedules the next check of a replica's disk, and describes the wait.
fn await_space(pass: &mut Pass<'_>, name: &str) -> String {
    pass.actions.push(Action::RequeueAt(patch::after(pass.now, SPACE_POLL_SECONDS)));
    pass.replicas.get(name).map(reserve::shortage).unwrap_or_default()
}

fn without_hint(pass: &Pass<'_>, lost: &[String]) -> String {
    format!("to use only the other replicas, run `addax volume recover {} --lost {}`", pass.name, lost.join(" --lost "))
}

/// Returns the command that continues without the `erased` replicas. A stale replica does not know of its ejection, and
/// the agent rejects a forced open if the replicas' own record permits a recovery.
fn stale_command(pass: &Pass<'_>, found: &FoundVolume<'_>, erased: &[String]) -> String {
    let mut lost = found.missing();
    let members: Vec<&str> =
        found.replicas.iter().filter(|one| found.role(one) == Role::InSync).map(|one| one.name).collect();
    let recorded = found.record().map_or(0, |record| record.in_sync.len());
    if members.is_empty()
        || members.len() + 1 < recorded
        || members.len() < recorded.min(pass.old.spec.min_in_sync as usize)
    {
        let replica = members.first().copied().or(pass.replicas.keys().next().map(String::as_str));
        return format!("addax volume force-open {} --replica {}", pass.name, replica.unwrap_or("REPLICA"));
    }
    lost.extend(erased.iter().map(String::as_str));
    lost.sort_unstable();
    lost.dedup();
    format!("addax volume recover {} --lost {}", pass.name, lost.join(" --lost "))
}

fn is_unreported(pass: &Pass<'_>, replica: &Replica) -> bool {
    pass.is_node_up(&replica.spec.node_id) && replica.status.as_ref().is_none_or(|status| status.conditions.is_empty())
}

fn failed_hint(pass: &Pass<'_>, replica: &FoundReplica<'_>) -> String {
    format!(
        "save its intact snapshots with `addax volume export {volume} --snapshot NAME --to FILE`; if its head is \
         intact, run `addax disk delete-damaged {node} {disk}`; to continue with other replicas, run \
         `addax volume recover {volume} --lost {name}`",
        volume = pass.name,
        node = replica.orphan.spec.node_id,
        disk = replica.orphan.spec.disk_id,
        name = replica.name,
    )
}

fn lost_hint(pass: &Pass<'_>, replica: &str) -> String {
    format!("if a replica is lost, run `addax volume recover {} --lost {replica}`", pass.name)
}

/// The replicas that the volume adopts. For an lvol without a label, that is the replica which has taken it over.
fn find<'a>(pass: &mut Pass<'a>) -> Result<FoundVolume<'a>, Stop> {
    let adoption = pass.old.spec.adoption.as_ref();
    let orphans = || pass.observed.orphans.of_volume(pass.name).filter(|orphan| orphan.trash().is_none());
    let found = match adoption.and_then(|adoption| adoption.lvol.as_ref()) {
        None if orphans().any(|orphan| orphan.status.as_ref().is_none_or(|status| status.conditions.is_empty())) => {
            return Err(Stop::Waiting("reading the replica labels".to_owned()));
        }
        None => FoundVolume::of(orphans(), pass.name, adoption.map_or("", |adoption| &adoption.uuid)),
        Some(lvol) => {
            let uid = pass.old.uid().unwrap_or_default();
            let replica = name::replica_name(pass.name, &hash::suffix(&[&uid], name::REPLICA_SUFFIX_LEN));
            let found = FoundVolume::of(orphans().filter(|orphan| orphan.name_any() == replica), pass.name, "");
            take_over(pass, &replica, lvol)?;
            found
        }
    };
    if found.replicas.is_empty() {
        let why = "no readable replica of the volume has been found; import its disks, and see `addax orphan ls`";
        return Err(Stop::Waiting(why.to_owned()));
    }
    Ok(found)
}

/// Creates the replica that takes over an lvol without a label, and waits for it.
fn take_over(pass: &mut Pass<'_>, replica: &str, lvol: &LvolReference) -> Result<(), Stop> {
    if !pass.replicas.contains_key(replica) {
        let LvolReference { node, disk, name } = lvol.clone();
        if pass.observed.nodes.get(&node).is_none_or(|found| !found.spec.disks.contains_key(&disk)) {
            return Err(Stop::Rejected(format!("there is no disk {node}/{disk}; add it with `addax disk import`")));
        }
        let size = pass.old.spec.size;
        create(
            pass,
            replica,
            ReplicaSpec { node_id: node, disk_id: disk, size, adopt_lvol: name, ..ReplicaSpec::default() },
        );
    }
    require_running(pass, replica)
}

fn create_replica(pass: &mut Pass<'_>, found: &FoundReplica<'_>) {
    if pass.observed.replicas.get(found.name).is_none() {
        let node_id = found.orphan.spec.node_id.clone();
        let disk_id = found.orphan.spec.disk_id.clone();
        let sources = found.description.sources.clone();
        create(pass, found.name, ReplicaSpec { node_id, disk_id, size: found.size, sources, ..ReplicaSpec::default() });
    }
}

fn create(pass: &mut Pass<'_>, name: &str, spec: ReplicaSpec) {
    let spec = ReplicaSpec { volume_name: pass.name.to_owned(), desire_state: DesiredState::Running, ..spec };
    let mut replica = Replica::new(name, spec);
    replica.metadata = pass.meta(name, true);
    let node = replica.spec.node_id.clone();
    replica.labels_mut().insert(LABEL_NODE.to_owned(), node);
    pass.actions.push(Action::Create(Box::new(Object::Replica(replica))));
}

fn require_running(pass: &Pass<'_>, name: &str) -> Result<(), Stop> {
    let replica = pass.replicas.get(name);
    let ready =
        replica.and_then(|replica| condition::get(&replica.status.as_ref()?.conditions, CONDITION_INSTANCE_READY));
    let why = ready.filter(|ready| !ready.message.is_empty()).map(|ready| format!(": {}", ready.message));
    let why = why.unwrap_or_default();
    match replica.map(state_of) {
        Some(InstanceState::Running) => Ok(()),
        Some(InstanceState::Error) => Err(Stop::Rejected(format!("replica {name} cannot be started{why}"))),
        _ => Err(Stop::Waiting(format!("waiting for replica {name}{why}"))),
    }
}

/// Creates the Snapshot objects and fills in their status. Then waits until the manager that owns each Snapshot has
/// marked the replicas that hold it as `reported`.
fn restore_snapshots(pass: &mut Pass<'_>, found: &FoundVolume<'_>) -> Result<(), Stop> {
    let mut snapshots: Vec<_> = found.snapshots().into_iter().collect();
    // Of two snapshots that had the same name at different times, the newer one keeps it.
    snapshots.sort_by_key(|(_, (entry, _))| Reverse(entry.tree_version));
    let mut names = BTreeSet::new();
    let mut pending = 0;
    for (uuid, (entry, holders)) in snapshots {
        let is_restored = match description::find_snapshot(pass.observed, pass.name, uuid) {
            Some(object) => object.is_deleting() || restore_status(pass, object, (uuid, entry), &holders),
            None => {
                pass.actions.push(description::create_snapshot(pass.observed, pass.name, (uuid, entry), &mut names));
                false
            }
        };
        pending += usize::from(!is_restored);
    }
    if pending == 0 { Ok(()) } else { Err(Stop::Waiting("restoring the Snapshot objects".to_owned())) }
}

/// Returns whether the status is complete.
fn restore_status(
    pass: &mut Pass<'_>,
    old: &Snapshot,
    (uuid, entry): (&str, &SnapshotDescription),
    holders: &[&str],
) -> bool {
    let mut new = old.clone();
    let status = new.status.get_or_insert_default();
    description::restore_status(status, (uuid, entry), pass.now);
    let mut is_confirmed = true;
    for holder in holders {
        let listed = pass.replicas.get(*holder).and_then(|replica| replica.status.as_ref()?.snapshots.as_ref());
        if listed.is_none_or(|listed| listed.contains_key(uuid)) {
            is_confirmed &= status.replicas.entry((*holder).to_owned()).or_default().reported || listed.is_none();
        }
    }
    pass.actions.extend(patch::patches(old, &new));
    is_confirmed && new == *old
}

/// Asks the agent to recover the record from the superblocks, without the `excluded` replicas.
fn recover(pass: &mut Pass<'_>, request: Option<&RecoveryRequest>, excluded: &BTreeSet<&str>) -> Stop {
    // Each attempt fences the replicas, so a rejected attempt must not be repeated needlessly. The request ID is
    // therefore derived from the replicas' names, and changes only when the set of replicas does.
    let names: Vec<&str> = pass.replicas.keys().map(String::as_str).chain([pass.old.uuid()]).collect();
    let mut call = recovery::unrequested(pass, format!("adopt-{}", hash::suffix(&names, 10)), "the adoption");
    match (request, recovery::failure(pass, &call.id)) {
        (Some(request), _) => call = recovery::recovery(pass, request),
        (None, Some(failure)) if failure.over => {
            let force = format!("to choose one, run `addax volume force-open {} --replica REPLICA`", pass.name);
            return Stop::Rejected(format!("{}; {}; {force}", failure.message, lost_hint(pass, "REPLICA")));
        }
        (None, Some(failure)) if pass.now < failure.retry_at => {
            pass.actions.push(Action::RequeueAt(failure.retry_at));
            return Stop::Waiting(format!("recovering the membership record (retrying): {}", failure.message));
        }
        (None, _) => {}
    }
    call.lost = excluded.iter().map(|name| (*name).to_owned()).collect();
    ask(pass, call)
}

fn ask(pass: &mut Pass<'_>, call: pb::RecoverVolumeRequest) -> Stop {
    match pass.observed.agent(&pass.observed.this_node.name) {
        Some(_) => recovery::ask(pass, call),
        None => recovery::poll_agent_later(pass),
    }
    Stop::Waiting("recovering the membership record from the replicas".to_owned())
}

/// Writes the first record of unused replicas, quarantines the `excluded` replicas, and completes the request.
fn write_record(
    pass: &mut Pass<'_>,
    found: &FoundVolume<'_>,
    members: &[&FoundReplica<'_>],
    excluded: &BTreeSet<&str>,
    request: Option<&RecoveryRequest>,
) {
    let Some(first) = members.first() else { return };
    let last_epoch = found.replicas.iter().map(|replica| replica.label.epoch).max().filter(|epoch| *epoch > 0);
    let described_size = first.description.spec.as_ref().map(|spec| spec.size);
    let config = VolumeConfig {
        lineage: pass.old.uid().unwrap_or_default(),
        epoch: last_epoch.map_or(0, |epoch| epoch.saturating_add(EPOCH_MARGIN)),
        config_number: found.record().map_or(0, |record| record.config_number) + 1,
        in_sync: members.iter().map(|member| member.name.to_owned()).collect(),
        min_in_sync: pass.old.spec.min_in_sync,
        size: described_size.unwrap_or(first.size),
        clean: last_epoch.is_none(),
        snapshots: SnapshotTree {
            version: found.snapshots().values().map(|(entry, _)| entry.tree_version).max().unwrap_or(0),
            head: first.label.head.clone(),
            head_parent: first.label.head_parent.clone(),
            ..SnapshotTree::default()
        },
        ..VolumeConfig::default()
    };
    let message = format!("the volume was adopted with in-sync replica {}", config.in_sync.join(", "));
    let at = Time(pass.now);
    let by = request.map_or("adoption", |request| &request.id);
    let quarantine = |name: &&str| QuarantinedReplica {
        replica: (*name).to_owned(),
        at: at.clone(),
        by: by.to_owned(),
        purging: false,
    };
    let generation = pass.settings.recovery_generation;
    let status = pass.status();
    status.config = Some(config);
    status.recovery_generation = generation;
    status.state = VolumeState::Detached;
    status.quarantined = excluded.iter().map(quarantine).collect();
    pass.set_condition(CONDITION_INITIALIZED, true, "Recorded", "");
    if let Some(request) = request {
        let quarantined = excluded.iter().map(|name| (*name).to_owned()).collect();
        recovery::answer(pass, request, RecoveryOutcome::Done, message, quarantined);
    }
}
