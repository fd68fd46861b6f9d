//! Reverts a volume to a snapshot: requests in `spec.revert`, and their results in `status.revert` (consistent
//! snapshots, rule 19; ADR 17).
//!
//! *States.*
//! ```text
//!             all checks pass                             the record shows the new head, and the volume reopens
//! request ─┬─▶ reverting: attempt, pause, attempt … ─┬──▶ reverted ◀─┐ the record shows a late success
//!          └─▶ rejected                              └──▶ failed ────┘ no success within [`WITHIN_SECONDS`]
//! ```
//!
//! *Flow.* [`answer`] rejects or starts a request when it is first seen. During a revert no host is allowed, and this
//! module's ticket keeps the volume attached. [`resume`] requests the revert from the agent of the engine's node and
//! checks the membership record, which alone determines the outcome.
//!
//! *Invariants.*
//! - A revert does not start while hosts are allowed or a ticket with hosts exists, because the hosts would continue
//!   with stale caches.
//! - An attempt is persisted before the agent is called, and its UUID is never reused.
//! - A request is bound to the lineage and epoch at which it is accepted. It fails if the replicas show that it was
//!   carried out before, or that a host was admitted later (irreversible facts, rule 30).
//! - The snapshot is not deleted while a revert to it is in progress ([`crate::model::predicates::is_reverting_to`]).
//!   Nor is a replica that holds it removed from the in-sync set.
//!
//! *Failures.* If an attempt fails permanently, a new attempt starts, until the revert times out. After the timeout,
//! hosts are allowed again regardless of the last attempt's outcome. This is safe because an agent never reverts while
//! hosts are allowed, and an engine completes no command until its pending membership update is resolved. A corrupt
//! snapshot, or damage to all in-sync replicas, fails the revert immediately.
//!
//! # Example: the response to an attempt is lost
//!
//! 1. [`answer`] accepts a request in epoch 4. [`resume`] persists an attempt with the new head `h`, and calls the
//!    agent.
//! 2. The engine records `h` in the membership record, but the manager restarts before it receives the response.
//! 3. The next manager finds `h` in the record, so it starts no other attempt. The phase becomes `reverted` when the
//!    engine runs in a later epoch.

use addax_api::access::Frontend;
use addax_api::facts::Binding;
use addax_api::nqn::LOCAL_HOST;
use addax_api::revert::{RevertPhase, RevertRequest, RevertStatus};
use addax_api::snapshot::SnapshotStatus;
use addax_api::volume::VolumeConfig;
use addax_api::volume_attachment::{Ticket, TicketParameters, TicketType};
use addax_api::{InstanceState, Replica, ResourceExt, Snapshot, Time, Volume};
use addax_proto::engine_v1 as pb;

use super::Pass;
use crate::model::action::{Action, AgentCall, CallTarget, Severity};
use crate::model::hash::uuid;
use crate::model::observed::{AgentView, Tabled};
use crate::model::patch;
use crate::model::predicates::{held, is_eligible, restore_obstacle};

/// The name of this module's ticket.
pub const TICKET: &str = "snapshot-revert";
/// Timeout of a revert, in seconds.
const WITHIN_SECONDS: i64 = 180;
/// The pause between two attempts, in seconds.
const PAUSE_SECONDS: i64 = 2;
/// Maximum length of `status.previousReverts`.
const EARLIER_REVERTS_MAX: usize = 100;

/// Whether a revert is in progress according to the draft.
pub(super) fn is_under_way(pass: &Pass<'_>) -> bool {
    pass.new.status.as_ref().is_some_and(|status| status.reverting().is_some())
}

/// Whether a revert in progress needs a replica. No snapshot is copied meanwhile, so nothing could replace a holder.
pub(super) fn needs(pass: &Pass<'_>, replica: &Replica) -> bool {
    let revert = pass.new.status.as_ref().and_then(|status| status.reverting());
    let snapshot = revert.and_then(|revert| pass.observed.snapshots.get(&revert.snapshot)?.status.as_ref());
    pass.is_readable(replica) && snapshot.is_some_and(|status| status.replicas.contains_key(&replica.name_any()))
}

/// Rejects or starts a request that has not been handled yet.
pub(super) fn answer(pass: &mut Pass<'_>) {
    let latest = pass.new.status.as_ref().and_then(|status| status.revert.as_ref());
    let Some(request) = pass.old.spec.revert.clone() else { return };
    if latest.is_some_and(|latest| latest.id == request.id || latest.is_under_way()) {
        return;
    }
    let mut revert = RevertStatus {
        id: request.id.clone(),
        snapshot: request.snapshot.clone(),
        started_at: Some(Time(pass.now)),
        ..RevertStatus::default()
    };
    let replaced = latest.map(|latest| latest.id.clone());
    match check(pass, &request) {
        Ok((uuid, binding)) => {
            revert.snapshot_uuid = uuid;
            revert.accepted = Some(Box::new(binding));
        }
        Err(why) => {
            revert.phase = RevertPhase::Rejected;
            revert.ended_at = Some(Time(pass.now));
            revert.message = why;
        }
    }
    let status = pass.status();
    status.revert = Some(revert);
    status.previous_reverts.retain(|id| Some(id) != replaced.as_ref());
    status.previous_reverts.extend(replaced);
    status.previous_reverts.drain(..status.previous_reverts.len().saturating_sub(EARLIER_REVERTS_MAX));
}

/// Returns the UUID of the snapshot and the binding of the request, or why the request is rejected.
fn check(pass: &Pass<'_>, request: &RevertRequest) -> Result<(String, Binding), String> {
    if let Some(until) = request.not_after.as_ref().filter(|until| until.0 < pass.now) {
        return Err(format!("the request expired at {} (notAfter); submit it again", until.0));
    }
    if pass.old.status.as_ref().is_some_and(|status| status.previous_reverts.contains(&request.id)) {
        return Err(format!("id {:?} was used by an earlier request; choose a new id to revert again", request.id));
    }
    if pass.old.is_being_erased() {
        return Err("the volume is being removed".to_owned());
    }
    let Some(config) = pass.config() else {
        return Err("the volume is still being created".to_owned());
    };
    if let Some(why) = held(pass.old) {
        return Err(format!("the volume is on hold: {why}"));
    }
    let name = &request.snapshot;
    let volume = pass.name;
    let Some(snapshot) = pass.observed.snapshots.get(name).filter(|found| found.spec.volume == volume) else {
        return Err(format!("volume {volume} has no snapshot {name:?}; see `addax snapshot list {volume}`"));
    };
    let restore = pass.old.status.as_ref().and_then(|status| status.restore.as_ref());
    if let Some(why) = restore_obstacle(pass.old).filter(|_| restore.is_none_or(|restore| restore.snapshot != *name)) {
        return Err(why);
    }
    let status = usable(snapshot)?;
    if let Some(why) = damage_obstacle(pass, name) {
        return Err(why);
    }
    if status.size > config.size {
        let has = status.size;
        let size = config.size;
        return Err(format!("snapshot {name} ({has} bytes) is larger than the volume ({size} bytes)"));
    }
    let holders = config.in_sync.iter().filter(|replica| status.replicas.contains_key(*replica)).count();
    let least = config.min_in_sync.max(1) as usize;
    if holders < least {
        let has: Vec<&str> = status.replicas.keys().map(String::as_str).collect();
        let has = has.join(", ");
        let in_sync = config.in_sync.join(", ");
        return Err(format!(
            "too few in-sync replicas have snapshot {name}: found {holders}, but spec.minInSync requires {least} \
             (replicas with the snapshot: {has}; in-sync replicas: {in_sync})"
        ));
    }
    no_host(pass)?;
    // A revert that undoes a restore is valid only as long as that restore is.
    let undone = restore.filter(|_| pass.old.is_restoring());
    let binding = undone.map_or_else(|| config.bind_revert(&request.id), |restore| restore.binding());
    pass.new.check_binding(&binding).map_err(|refusal| refusal.to_string())?;
    Ok((status.uuid.clone(), binding))
}

/// A revert needs an open volume, whereas an export reads only the snapshot.
fn damage_obstacle(pass: &Pass<'_>, snapshot: &str) -> Option<String> {
    let why = crate::health::damage_obstacle(pass.old, |name| pass.observed.replicas.get(name))?;
    Some(format!("{why}; save the snapshot with `addax volume export {} --snapshot {snapshot} --to FILE`", pass.name))
}

fn usable(snapshot: &Snapshot) -> Result<&SnapshotStatus, String> {
    let name = snapshot.name_any();
    if snapshot.is_deleting() {
        return Err(format!("snapshot {name} is being deleted"));
    }
    if snapshot.is_dropped() {
        return Err(format!(
            "snapshot {name} was dropped because its disks needed the space; revert to another snapshot, or restore a backup"
        ));
    }
    let status = snapshot.status.as_ref().filter(|status| status.is_taken() && status.ready);
    status.ok_or_else(|| format!("snapshot {name} is not ready: it has not been taken yet, or no replica has it"))
}

/// Checks that the engine allows no host now, and that no existing ticket would give a host access later.
fn no_host(pass: &Pass<'_>) -> Result<(), String> {
    let attachment = pass.observed.attachments.get(pass.name);
    let tickets = attachment.map(|attachment| attachment.spec.tickets.clone()).unwrap_or_default();
    let mut hosts: Vec<&str> = Vec::new();
    let mut names: Vec<&str> = Vec::new();
    for (name, ticket) in
        tickets.iter().filter(|(_, ticket)| ticket.type_.is_for_hosts() && is_eligible(pass.old, ticket))
    {
        names.push(name);
        hosts.extend(pass.new.frontend().is_local().then_some(LOCAL_HOST));
        hosts.extend(ticket.parameters.allowed_hosts.iter().map(String::as_str));
        hosts.extend(pass.old.spec.allowed_hosts.iter().map(String::as_str));
    }
    if pass.new.frontend() != Frontend::None && !hosts.is_empty() {
        hosts.sort_unstable();
        hosts.dedup();
        let names = names.join(", ");
        let hosts = hosts.join(", ");
        return Err(format!(
            "the volume is attached for host {hosts} (ticket {names}); first run `addax volume detach {}`, or stop \
             the pods that use it",
            pass.name
        ));
    }
    let engine_hosts =
        pass.engine.and_then(|engine| engine.status.as_ref()).map(|status| status.allowed_hosts.join(", "));
    match engine_hosts.filter(|hosts| !hosts.is_empty()) {
        Some(hosts) => {
            Err(format!("the volume is still being detached from the hosts {hosts}; retry when it is detached"))
        }
        None => Ok(()),
    }
}

/// Advances the revert in progress, and updates the ticket that it needs.
pub(super) fn resume(pass: &mut Pass<'_>, config: &VolumeConfig) {
    let revert = pass.new.status.as_ref().and_then(|status| status.revert.clone());
    if let Some(old) = revert {
        let mut revert = old.clone();
        let ask = match revert.phase {
            RevertPhase::Reverting => advance(pass, config, &mut revert),
            RevertPhase::Failed if is_recorded(config, &revert) => {
                end(
                    pass,
                    &mut revert,
                    RevertPhase::Reverted,
                    "the membership record shows that the revert succeeded after the timeout",
                );
                None
            }
            _ => None,
        };
        pass.status().revert = Some(revert);
        pass.actions.extend(ask);
    }
    ticket(pass);
}

/// Whether the membership record shows that the revert succeeded.
fn is_recorded(config: &VolumeConfig, revert: &RevertStatus) -> bool {
    !revert.head.is_empty() && config.snapshots.head == revert.head
}

fn end(pass: &Pass<'_>, revert: &mut RevertStatus, phase: RevertPhase, message: &str) {
    revert.phase = phase;
    message.clone_into(&mut revert.message);
    revert.retry_at = None;
    revert.ended_at = Some(Time(pass.now));
}

fn advance(pass: &mut Pass<'_>, config: &VolumeConfig, revert: &mut RevertStatus) -> Option<Action> {
    let status = pass.engine.and_then(|engine| engine.status.as_ref());
    let open =
        status.is_some_and(|status| status.current_state == InstanceState::Running && status.epoch == config.epoch);
    if is_recorded(config, revert) {
        match open && config.epoch > revert.epoch {
            true => end(pass, revert, RevertPhase::Reverted, ""),
            false => "the revert is recorded; the volume is being opened".clone_into(&mut revert.message),
        }
        return None;
    }
    if let Some(refusal) = revert.accepted.as_deref().and_then(|binding| pass.new.check_binding(binding).err()) {
        end(pass, revert, RevertPhase::Failed, &refusal.to_string());
        return None;
    }
    if let Some(why) = damage_obstacle(pass, &revert.snapshot) {
        end(pass, revert, RevertPhase::Failed, &why);
        return None;
    }
    let began = revert.started_at.clone().map_or(pass.now, |time| time.0);
    let due = patch::after(began, WITHIN_SECONDS);
    if due <= pass.now {
        let why = format!("the revert did not complete within {WITHIN_SECONDS} s; {}", revert.message);
        end(pass, revert, RevertPhase::Failed, &why);
        return None;
    }
    pass.actions.push(Action::RequeueAt(due));
    let hosts = status.map(|status| status.allowed_hosts.join(", ")).unwrap_or_default();
    if !open || !hosts.is_empty() {
        revert.message = match hosts.as_str() {
            "" => crate::model::predicates::attachment_obstacle(&pass.new)
                .unwrap_or("the volume is being opened for the revert")
                .to_owned(),
            hosts => format!("the hosts {hosts} are being detached"),
        };
        return None;
    }
    let agent = engine_agent(pass)?;
    if !revert.head.is_empty() {
        let target = CallTarget::Revert(pass.name.to_owned(), revert.head.clone());
        match agent.1.failures.get(&target) {
            Some(failure) if failure.corrupt => {
                end(pass, revert, RevertPhase::Failed, &failure.message);
                return None;
            }
            Some(failure) if failure.over => {
                revert.message.clone_from(&failure.message);
                revert.head = String::new();
                revert.retry_at = Some(Time(patch::after(pass.now, PAUSE_SECONDS)));
            }
            Some(failure) if pass.now < failure.retry_at => {
                revert.message.clone_from(&failure.message);
                pass.actions.push(Action::RequeueAt(failure.retry_at));
                return None;
            }
            _ => {}
        }
    }
    if let Some(retry_at) = revert.retry_at.clone().filter(|time| time.0 > pass.now) {
        pass.actions.push(Action::RequeueAt(retry_at.0));
        return None;
    }
    revert.retry_at = None;
    if revert.head.is_empty() {
        revert.attempts += 1;
        let number = revert.attempts.to_string();
        revert.head = uuid(&["revert", &pass.old.uid().unwrap_or_default(), &revert.id, &number]);
    }
    revert.epoch = config.epoch;
    let snapshot = pass.observed.snapshots.get(&revert.snapshot).and_then(|found| found.status.as_ref());
    let holders = snapshot.map(|status| status.replicas.keys().cloned().collect()).unwrap_or_default();
    let volume = pass.name.to_owned();
    let snapshot = revert.snapshot_uuid.clone();
    let head = revert.head.clone();
    let accepted =
        revert.accepted.clone().map(|at| pb::Binding { request: at.request, lineage: at.lineage, epoch: at.epoch });
    let call = AgentCall::RevertVolume(pb::RevertSnapshotRequest { volume, snapshot, head, holders, accepted });
    Some(Action::Agent { node: agent.0, call })
}

/// The engine's node and its agent.
pub(super) fn engine_agent<'a>(pass: &Pass<'a>) -> Option<(String, &'a AgentView)> {
    let node = pass.engine?.spec.node_id.clone();
    let agent = pass.observed.agent(&node).filter(|_| pass.observed.is_alive(&node, pass.now))?;
    Some((node, agent))
}

/// Adds or removes this module's ticket.
fn ticket(pass: &mut Pass<'_>) {
    let Some(old) = pass.observed.attachments.get(pass.name).filter(|attachment| !attachment.is_deleting()) else {
        return;
    };
    let present = old.spec.tickets.get(TICKET);
    let wanted = is_under_way(pass) && !pass.old.is_being_erased();
    let ticket = wanted.then(|| {
        let own = &pass.observed.this_node.name;
        let places = [present.map(|ticket| &ticket.node_id), Some(&pass.old.spec.node_id), Some(own)];
        let node = places.into_iter().flatten().find(|node| pass.is_node_up(node)).unwrap_or(own);
        let parameters = TicketParameters::default();
        Ticket { type_: TicketType::SnapshotRevert, node_id: node.clone(), parameters }
    });
    if ticket.as_ref() == present {
        return;
    }
    let mut new = old.clone();
    new.spec.tickets.remove(TICKET);
    new.spec.tickets.extend(ticket.map(|ticket| (TICKET.to_owned(), ticket)));
    pass.actions.extend(patch::patches(old, &new));
}

/// The event for a change of a revert's phase.
pub(super) fn event(old: &Volume, new: &Volume) -> Option<Action> {
    let phase = |volume: &Volume| {
        let revert = volume.status.as_ref()?.revert.clone()?;
        Some((revert.id.clone(), revert.phase, revert))
    };
    let before = phase(old);
    let (id, now, revert) = phase(new)?;
    if before.is_some_and(|(old_id, then, _)| old_id == id && then == now) {
        return None;
    }
    let (severity, reason) = match now {
        RevertPhase::Reverting => (Severity::Normal, "Reverting"),
        RevertPhase::Reverted => (Severity::Normal, "Reverted"),
        RevertPhase::Rejected => (Severity::Warning, "RevertRejected"),
        RevertPhase::Failed => (Severity::Warning, "RevertFailed"),
    };
    let why = if revert.message.is_empty() { String::new() } else { format!(": {}", revert.message) };
    let message = format!("revert to snapshot {}{why}", revert.snapshot);
    Some(patch::event(old, severity, reason, message))
}

#[cfg(test)]
mod tests;
