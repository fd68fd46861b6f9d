//! Recovery from a stale or missing membership record: requests in `spec.recovery`, the recovery hold, and quarantined
//! replicas.
//!
//! *Flow of one reconcile.* History entries that have not been reported yet become events, and purged replicas are
//! deleted. A pending request is then either rejected here or passed to this node's agent, which executes it and writes
//! the record and the history entry in one update. While the record is missing or may be stale, the hold prevents the
//! volume from being opened or initialized.
//!
//! | Hold | Cause | Ends when |
//! |---|---|---|
//! | `RecordMissing` | there is no record, but a replica has been used | an operator recovers the missing record (rule 21) |
//! | `ExistingData` | the volume is unused, but the disks may hold its data | that data is adopted or ruled out |
//! | `ClusterRestored` | the `recovery-generation` setting was raised | all replicas are checked or declared lost |
//! | `StaleRecord` | an engine found a replica with newer metadata than the record | as above |
//!
//! *Invariants.* A request is passed to the agent only while there is no Engine object, and no engine is created in the
//! same reconcile. Nothing serves the volume meanwhile, and the agent fences any engine on a dead node. A request is
//! handled once: if the agent rejects it, it is recorded as rejected. A quarantined replica is never used, and is
//! deleted only if an operator purges it or the volume is deleted.
//!
//! *Failures.* An operator's request that fails is rejected with the reason. An automatic check is retried, and the
//! hold's condition reports why it failed.

use addax_api::recovery::{self as api, RecoveryAction, RecoveryHistoryEntry, RecoveryOutcome, RecoveryRequest};
use addax_api::volume::{
    CONDITION_ENGINE_READY, CONDITION_INITIALIZED, CONDITION_REBUILDING, CONDITION_RECOVERY_HOLD, CONDITION_USABLE,
    Robustness, VolumeState,
};
use addax_api::{NAMESPACE, Node, Orphan, Replica, Time, condition};
use addax_proto::engine_v1 as pb;

use super::create::is_fresh;
use super::reserve::{self, Space};
use super::{Pass, attach};
use crate::health;
use crate::model::action::{Action, AgentCall, CallTarget, Severity};
use crate::model::message::endpoint;
use crate::model::observed::{CallFailure, Tabled};
use crate::model::patch;
use crate::model::predicates::owns;

/// Interval in seconds at which to check again for this node's agent.
const AGENT_POLL_SECONDS: i64 = 1;
/// Interval in seconds at which to check again whether the disks may hold the data of an unused volume.
const EXISTING_DATA_POLL_SECONDS: i64 = 5;

/// Whether the reconcile continues after the recovery step.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Flow {
    /// Continue normally.
    Go,
    /// Stop, because the membership record is missing, may be stale, or is being replaced.
    Held,
}

/// The reason for a recovery hold.
#[derive(Debug, PartialEq, Eq)]
enum Hold {
    Missing(Vec<String>),
    ExistingData(String),
    Restored,
    Stale,
}

/// The decision about a pending request.
#[derive(Debug, PartialEq)]
enum RecoveryDecision {
    Refuse(String),
    Wait,
    Ask(pb::RecoverVolumeRequest),
}

/// Runs the recovery step that the module documentation describes.
pub(super) fn step(pass: &mut Pass<'_>) -> Flow {
    emit_events(pass);
    purge(pass);
    let hold = hold(pass);
    report_hold(pass, hold.as_ref());
    let mut flow = if hold.is_some() { Flow::Held } else { Flow::Go };
    match unanswered(pass) {
        Some(request) if request.action == RecoveryAction::Purge => begin_purge(pass, &request),
        Some(request) => match decide(pass, &request) {
            RecoveryDecision::Refuse(why) => refuse(pass, &request, why),
            RecoveryDecision::Wait => {
                poll_agent_later(pass);
                flow = Flow::Held;
            }
            RecoveryDecision::Ask(recovery) => {
                ask(pass, recovery);
                flow = Flow::Held;
            }
        },
        None if matches!(hold, Some(Hold::Restored | Hold::Stale)) => check_record(pass),
        None => {}
    }
    if flow == Flow::Held {
        keep_closed(pass);
    }
    flow
}

// --- requests ---

/// The operator's recovery request, if it has not been handled yet.
pub(super) fn unanswered(pass: &Pass<'_>) -> Option<RecoveryRequest> {
    let request = pass.old.spec.recovery.as_ref().filter(|request| !is_answered(pass, &request.id))?;
    Some(request.clone())
}

fn is_answered(pass: &Pass<'_>, id: &str) -> bool {
    let status = pass.new.status.as_ref();
    status.is_some_and(|status| api::find(&status.recoveries, id).is_some())
}

fn decide(pass: &Pass<'_>, request: &RecoveryRequest) -> RecoveryDecision {
    if let Err(why) = check_confirmed(pass, request).and_then(|()| check(pass, request)) {
        return RecoveryDecision::Refuse(why);
    }
    if pass.engine.is_some() {
        // Only a maintenance engine can exist here. Wait until `keep_closed` has stopped it.
        return RecoveryDecision::Wait;
    }
    if let Some(failure) = failure(pass, &request.id) {
        return RecoveryDecision::Refuse(failure.message.clone());
    }
    // A replica that an adoption left out may have lost its reservation in the trash.
    let was_left_out = pass.old.spec.adoption.is_some() && pass.is_discarded(&request.replica);
    if let Some(replica) = pass.replicas.get(&request.replica).filter(|_| was_left_out) {
        match reserve::space(pass, replica) {
            Space::Enough => {}
            Space::Unknown => return RecoveryDecision::Wait,
            Space::Lacking => return RecoveryDecision::Refuse(reserve::shortage(replica)),
        }
    }
    match pass.observed.agent(&pass.observed.this_node.name) {
        Some(_) => RecoveryDecision::Ask(recovery(pass, request)),
        None => RecoveryDecision::Wait,
    }
}

/// Checks that the request is confirmed and has not expired.
pub(super) fn check_confirmed(pass: &Pass<'_>, request: &RecoveryRequest) -> Result<(), String> {
    if request.not_after.0 < pass.now {
        return Err(format!("the request expired at {} (notAfter); submit it again", request.not_after.0));
    }
    if request.confirm != pass.name {
        return Err(format!("confirm must be the volume name {:?}, but is {:?}", pass.name, request.confirm));
    }
    if pass.old.is_being_erased() {
        return Err("the volume is being removed".to_owned());
    }
    Ok(())
}

/// The checks that need no agent call.
fn check(pass: &Pass<'_>, request: &RecoveryRequest) -> Result<(), String> {
    let known: Vec<&str> = pass.replicas.keys().map(String::as_str).collect();
    let is_known = |name: &str| known.contains(&name);
    let allowed = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
    if request.action == RecoveryAction::ForceOpen && !is_known(&request.replica) {
        return Err(format!("the volume has no replica {:?} (its replicas: {allowed})", request.replica));
    }
    // A replica that was created after the objects were saved is named only by the superblocks.
    let is_own = |name: &str| is_known(name) || addax_api::name::volume_of_replica(name) == Some(pass.name);
    if let Some(name) = request.lost.iter().find(|name| !is_own(name)) {
        return Err(format!("the volume has no replica {name:?} to declare lost (its replicas: {allowed})"));
    }
    if known.is_empty() {
        return Err("the volume has no known replica to recover from".to_owned());
    }
    match pass.engine.filter(|engine| !engine.spec.maintenance) {
        Some(engine) => {
            let node = &engine.spec.node_id;
            Err(format!("the volume is attached to node {node}, or is still attaching or detaching: detach it first"))
        }
        None => Ok(()),
    }
}

pub(super) fn recovery(pass: &Pass<'_>, request: &RecoveryRequest) -> pb::RecoverVolumeRequest {
    let rolled_back = pass.replicas.iter().filter(|(_, replica)| health::is_rolled_back(pass.observed, replica));
    let action = match request.action {
        RecoveryAction::ForceOpen => pb::RecoverAction::ForceOpen,
        RecoveryAction::Recover => pb::RecoverAction::Recover,
        // The plan handles a purge itself and never sends it to the agent.
        RecoveryAction::Purge => pb::RecoverAction::Unspecified,
    };
    pb::RecoverVolumeRequest {
        volume: pass.name.to_owned(),
        id: request.id.clone(),
        action: action.into(),
        replica: request.replica.clone(),
        replicas: replica_addresses(pass),
        lost: request.lost.clone(),
        allow_inconsistent: request.allow_inconsistent,
        rolled_back: rolled_back.map(|(name, _)| name.clone()).collect(),
        requested_by: request.requested_by.clone(),
        generation: pass.settings.recovery_generation,
        not_after_unix_ms: request.not_after.0.as_millisecond(),
    }
}

/// All replicas with their last known addresses. Replicas on nodes with an expired lease are included, because an
/// expired lease shows only that the node's manager is down. Its agent may still respond.
fn replica_addresses(pass: &Pass<'_>) -> Vec<pb::ReplicaEndpoint> {
    pass.replicas.keys().map(|name| endpoint(name, attach::address_of(pass, name).as_ref())).collect()
}

pub(super) fn ask(pass: &mut Pass<'_>, mut recovery: pb::RecoverVolumeRequest) {
    let unknown = recovery.lost.iter().filter(|name| !pass.replicas.contains_key(*name));
    recovery.replicas.extend(unknown.map(|name| endpoint(name, None)));
    let node = pass.observed.this_node.name.clone();
    pass.actions.push(Action::Agent { node, call: AgentCall::RecoverVolume(recovery) });
}

pub(super) fn poll_agent_later(pass: &mut Pass<'_>) {
    let due = patch::after(pass.now, AGENT_POLL_SECONDS);
    pass.actions.push(Action::RequeueAt(due));
}

pub(super) fn failure<'a>(pass: &Pass<'a>, id: &str) -> Option<&'a CallFailure> {
    let agent = pass.observed.agents.get(&pass.observed.this_node.name)?;
    agent.failures.get(&CallTarget::Recovery(pass.name.to_owned(), id.to_owned()))
}

pub(super) fn refuse(pass: &mut Pass<'_>, request: &RecoveryRequest, message: String) {
    answer(pass, request, RecoveryOutcome::Rejected, message, Vec::new());
}

pub(super) fn answer(
    pass: &mut Pass<'_>,
    request: &RecoveryRequest,
    outcome: RecoveryOutcome,
    mut message: String,
    quarantined: Vec<String>,
) {
    message.truncate(message.floor_char_boundary(2048));
    let entry = RecoveryHistoryEntry {
        id: request.id.clone(),
        action: request.action,
        outcome,
        message,
        requested_by: request.requested_by.clone(),
        at: Time(pass.now),
        from: None,
        to: None,
        quarantined,
        point: None,
        event_emitted: false,
    };
    api::append(&mut pass.status().recoveries, entry);
    emit_events(pass);
}

/// Emits events for the history entries that have not been reported yet.
pub(super) fn emit_events(pass: &mut Pass<'_>) {
    let volume = pass.old;
    let mut events = Vec::new();
    for entry in pass.status().recoveries.iter_mut().filter(|entry| !entry.event_emitted) {
        entry.event_emitted = true;
        let (severity, reason) = match (entry.outcome, entry.action) {
            (RecoveryOutcome::Rejected, _) => (Severity::Warning, "RecoveryRejected"),
            (_, RecoveryAction::ForceOpen) => (Severity::Warning, "ForcedOpen"),
            (_, RecoveryAction::Recover) => (Severity::Normal, "RecordRecovered"),
            (_, RecoveryAction::Purge) => (Severity::Normal, "ReplicaPurged"),
        };
        let message = format!("{} ({}, requested by {})", entry.message, entry.action.as_str(), entry.requested_by);
        events.push(patch::event(volume, severity, reason, message));
    }
    pass.actions.append(&mut events);
}

// --- quarantined replicas ---

/// Marks a quarantined replica for deletion. [`purge`] deletes it in later reconciles.
fn begin_purge(pass: &mut Pass<'_>, request: &RecoveryRequest) {
    if let Err(why) = check_confirmed(pass, request) {
        return refuse(pass, request, why);
    }
    let name = request.replica.clone();
    let names: Vec<String> = pass.status().quarantined.iter().map(|quarantined| quarantined.replica.clone()).collect();
    let Some(quarantined) = pass.status().quarantined.iter_mut().find(|quarantined| quarantined.replica == name) else {
        let allowed = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        let why = format!("cannot purge replica {name:?} because it is not quarantined (quarantined: {allowed})");
        return refuse(pass, request, why);
    };
    quarantined.purging = true;
    let message = format!("deleting quarantined replica {name} and its data");
    answer(pass, request, RecoveryOutcome::Done, message, vec![name]);
}

/// Deletes the replicas that are marked for purging, and drops the entries of those that no longer exist.
fn purge(pass: &mut Pass<'_>) {
    let lost: Vec<String> =
        pass.replicas.iter().filter(|(_, replica)| replica.spec.confirm_loss).map(|(name, _)| name.clone()).collect();
    pass.status().quarantined.iter_mut().for_each(|entry| entry.purging |= lost.contains(&entry.replica));
    let going: Vec<String> =
        pass.status().quarantined.iter().filter(|entry| entry.purging).map(|entry| entry.replica.clone()).collect();
    for name in going {
        match pass.replicas.get(&name).map(Tabled::is_deleting) {
            None => pass.status().quarantined.retain(|entry| entry.replica != name),
            Some(false) => pass.delete_replica(&name),
            Some(true) => {}
        }
    }
}

// --- the hold ---

fn hold(pass: &mut Pass<'_>) -> Option<Hold> {
    if pass.config().is_none() {
        let used = pass.replicas.iter().filter(|(_, replica)| is_fresh(replica) == Some(false));
        let used: Vec<String> = used.map(|(name, _)| name.clone()).collect();
        if !used.is_empty() {
            return Some(Hold::Missing(used));
        }
    }
    if let Some(why) = orphaned_data(pass).or_else(|| unread_data(pass)) {
        pass.actions.push(Action::RequeueAt(patch::after(pass.now, EXISTING_DATA_POLL_SECONDS)));
        return Some(Hold::ExistingData(why));
    }
    pass.config()?;
    let found_stale = pass.engine.and_then(|engine| engine.status.as_ref()).is_some_and(|status| status.stale_record);
    let generation = pass.settings.recovery_generation;
    let status = pass.status();
    status.stale_record |= found_stale;
    match status.recovery_generation < generation {
        true => Some(Hold::Restored),
        false => status.stale_record.then_some(Hold::Stale),
    }
}

/// Describes an orphan that may hold the data of a volume which no engine has opened. A Volume that was restored without
/// its status cannot be told from a new one, so the orphans of any volume of this name count. Outside the trash, a
/// deleted volume leaves orphans only on the nodes and disks that were removed from the cluster.
fn orphaned_data(pass: &Pass<'_>) -> Option<String> {
    let is_recorded = pass.config().is_some();
    let is_unused = pass.config().is_none_or(|config| config.epoch == 0)
        && pass.replicas.values().all(|replica| is_fresh(replica) != Some(false));
    if !is_unused || pass.old.spec.adoption.is_some() {
        return None;
    }
    let is_restored = pass.settings.recovery_generation > 0;
    let may_hold_data = |orphan: &Orphan| {
        let status = orphan.status.as_ref();
        match status.and_then(|status| status.label.as_ref()) {
            Some(label) if label.epoch == 0 => false,
            // A record is checked against the volume's own replicas by the other holds.
            Some(label) if label.volume_uuid == pass.old.uuid() => !is_recorded,
            Some(_) => true,
            None => is_restored && !is_recorded && status.is_none_or(|status| status.conditions.is_empty()),
        }
    };
    let name = pass.name;
    let orphans =
        pass.observed.orphans.of_volume(name).filter(|orphan| orphan.trash().is_none() && may_hold_data(orphan));
    let orphan = orphans.map(|orphan| orphan.reference().name).find(|orphan| !pass.replicas.contains_key(orphan))?;
    Some(format!(
        "orphan {orphan} may hold its data; run `kubectl -n {NAMESPACE} delete volumes.addax.io {name} \
         --cascade=orphan`, and then `addax volume adopt {name}`; for a new volume, choose another name, or run \
         `addax orphan delete {orphan}`"
    ))
}

/// Describes a restored replica or node that has not reported whether it holds data of a volume without a record.
fn unread_data(pass: &Pass<'_>) -> Option<String> {
    if pass.config().is_some() {
        return None;
    }
    // The garbage collector deletes a Replica that was restored with its old owner reference.
    let is_unread =
        |replica: &&Replica| replica.is_deleting() && is_fresh(replica).is_none() && !owns(pass.old, replica);
    if let Some(replica) = pass.replicas.values().find(is_unread) {
        let node = replica.spec.node_id.as_str();
        let remedy = if pass.is_node_up(node) { health::fix_on_node(node) } else { health::revive_node(node) };
        return Some(format!("{} has not started and may hold its data; {remedy}", health::named(replica)));
    }
    if pass.settings.recovery_generation == 0 {
        return None;
    }
    let is_unreported = |node: &&Node| {
        !node.spec.disks.is_empty() && node.status.as_ref().is_none_or(|status| status.agent_address.is_empty())
    };
    let node = pass.observed.nodes.iter().find(is_unreported)?.reference().name;
    Some(format!(
        "node {node} has not reported since the restore and may hold its data; {}",
        health::revive_node(&node)
    ))
}

/// The ID of the automatic recovery that ends this hold.
fn id_of_hold(pass: &Pass<'_>) -> String {
    let since = pass.since(CONDITION_RECOVERY_HOLD).as_second();
    format!("hold-{}-{since}", pass.settings.recovery_generation)
}

/// Automatically checks the membership record against all replicas, which ends the hold.
fn check_record(pass: &mut Pass<'_>) {
    if pass.engine.is_some() {
        return;
    }
    let id = id_of_hold(pass);
    if let Some(failure) = failure(pass, &id).filter(|failure| pass.now < failure.retry_at) {
        pass.actions.push(Action::RequeueAt(failure.retry_at));
        return;
    }
    if pass.observed.agent(&pass.observed.this_node.name).is_none() {
        return poll_agent_later(pass);
    }
    ask(pass, unrequested(pass, id, "the recovery hold"));
}

/// A recovery that no operator has requested.
pub(super) fn unrequested(pass: &Pass<'_>, id: String, requested_by: &str) -> pb::RecoverVolumeRequest {
    pb::RecoverVolumeRequest {
        volume: pass.name.to_owned(),
        id,
        action: pb::RecoverAction::Recover.into(),
        replicas: replica_addresses(pass),
        requested_by: requested_by.to_owned(),
        generation: pass.settings.recovery_generation,
        ..Default::default()
    }
}

fn report_hold(pass: &mut Pass<'_>, hold: Option<&Hold>) {
    let Some(hold) = hold else {
        condition::remove(&mut pass.status().conditions, CONDITION_RECOVERY_HOLD);
        return;
    };
    let command = format!("addax volume recover {}", pass.name);
    let id = id_of_hold(pass);
    let tried = failure(pass, &id).map(|failure| format!(" ({})", failure.message)).unwrap_or_default();
    let compared = format!(
        "the volume is on hold until its membership record has been checked against all replicas, which is \
         retried{tried}; to exclude a permanently lost replica, run `{command} --lost REPLICA`, or \
         `addax volume recover --all --lost-node NODE` for all volumes"
    );
    let (reason, message) = match hold {
        Hold::Missing(used) => (
            "RecordMissing",
            format!(
                "the volume has no membership record, but {} in use before, so it is not reinitialized; run \
                 `{command}` to rebuild the record from the replicas",
                were(used)
            ),
        ),
        Hold::ExistingData(why) => ("ExistingData", format!("the volume is not started as a new one, because {why}")),
        Hold::Restored => ("ClusterRestored", format!("the cluster was restored from a backup: {compared}")),
        Hold::Stale => ("StaleRecord", format!("a replica has newer metadata than the membership record: {compared}")),
    };
    pass.set_condition(CONDITION_RECOVERY_HOLD, true, reason, &message);
    pass.status().robustness = Robustness::Unknown;
    pass.status().healthy_replicas = None;
    // The messages of these conditions were derived from a membership record that may be stale.
    condition::remove(&mut pass.status().conditions, CONDITION_REBUILDING);
    condition::remove(&mut pass.status().conditions, CONDITION_USABLE);
    if pass.config().is_none() {
        pass.set_condition(CONDITION_INITIALIZED, false, reason, &message);
    }
}

fn were(used: &[String]) -> String {
    match used {
        [one] => format!("replica {one} was"),
        several => format!("replicas {} were", several.join(", ")),
    }
}

/// Keeps the volume closed during a hold: an existing engine is stopped, and none is created.
pub(super) fn keep_closed(pass: &mut Pass<'_>) {
    if let Some(engine) = pass.engine {
        return attach::detach(pass, engine);
    }
    let recorded = pass.config().is_some();
    let wanted = !pass.new.spec.node_id.is_empty();
    let status = pass.status();
    status.endpoint = None;
    // A recovery may change the volume's data, and may fix what kept its engine from opening it.
    status.idle_after_epoch = None;
    condition::remove(&mut status.conditions, CONDITION_ENGINE_READY);
    status.current_node_id = String::new();
    status.state = match (recorded, wanted) {
        (false, _) => VolumeState::Creating,
        (true, false) => VolumeState::Detached,
        (true, true) => VolumeState::Attaching,
    };
}
