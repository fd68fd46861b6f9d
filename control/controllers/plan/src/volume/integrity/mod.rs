//! Volume verification: requests in `spec.verify`, scheduled runs, and known corruption in `status.integrity` (ADR 80).
//!
//! *States.*
//! ```text
//! request, or the interval elapsed ──▶ verifying: the engine checks all replicas ──▶ verified, with the findings
//!                                              └─ interrupted: the next engine resumes at `position`
//! ```
//! The replicas first verify their snapshots (see [`replicas`]). A detached volume is then attached for maintenance.
//!
//! *Invariants.* One verification runs at a time, and a request waits for the one in progress. Progress is written to
//! the status in coarse steps. Findings outlive the engine that found them.
//!
//! *Failures.* An error from the agent is shown in the message, and the call is retried after its backoff.
//!
//! # Example: a verification that outlives its engine
//!
//! 1. Request `r` starts a run. After the replicas have verified their snapshots, the engine compares the current data.
//! 2. The engine's node fails halfway. The status keeps the position and the findings, and the next engine resumes
//!    there.
//! 3. The run ends. A later scheduled run has an ID that ends in `/r`, so the request is not repeated.

pub(super) mod replicas;

use addax_api::integrity::{
    Corruption, CorruptionOutcome, DAMAGED_RANGES_MAX, IntegrityStatus, VerifyPhase, VerifyStatus,
};
use addax_api::volume::{CONDITION_INTACT, CONDITION_REMOVAL_PENDING, VolumeConfig};
use addax_api::{ConditionStatus, Replica, ResourceExt, Time, Volume};
use addax_proto::engine_v1 as pb;
use jiff::{SignedDuration, Timestamp};

use super::{Pass, members, revert};
use crate::model::action::{Action, AgentCall, CallTarget, Severity};
use crate::model::message::{corruption, signed, unsigned};
use crate::model::observed::Tabled;
use crate::model::{hash, patch};
use crate::repair_source;

/// Number of steps in which progress is written to the status.
const STEPS: i64 = 20;
/// Time for which the result of a verification stays visible before a repair starts the next one.
const REPAIR_PAUSE: SignedDuration = SignedDuration::from_secs(10);
/// Time in seconds after which a failed repair is repeated, if the removal of a replica waits for it.
const REPAIR_RETRY_SECONDS: i64 = 600;
/// Length in seconds of the daily window in which a detached volume begins a scheduled run. Each volume has its own
/// window, so that overdue volumes are not all attached at the same time.
const WINDOW_SECONDS: i64 = 300;
const DAY_SECONDS: i64 = 24 * 3600;

pub(super) fn step(pass: &mut Pass<'_>, config: &VolumeConfig) {
    if pass.old.is_being_erased() {
        return;
    }
    let before = pass.old.status.as_ref().and_then(|status| status.integrity.clone());
    let mut status = before.clone().unwrap_or_default();
    let seen = seen(pass);
    if let Some(seen) = &seen {
        // An open volume has no checksums unless its replicas report them.
        status.checksums = false;
        status.without_checksums.clear();
        let found: Vec<_> = seen.corruptions.iter().map(corruption).collect();
        remember(&mut status.corruptions, &found);
    }
    replicas::report_checksums(pass, config, &mut status);
    retry_repair(pass, &mut status);
    begin(pass, config, &mut status);
    if let Some(verify) = status.verify.as_mut().filter(|verify| verify.is_under_way()) {
        resume(pass, config, verify, seen.as_ref());
    }
    set_intact_condition(pass, &status, seen.as_ref());
    if before.is_some() || status != IntegrityStatus::default() {
        pass.status().integrity = Some(status);
    }
}

/// The integrity state that the engine reports.
fn seen(pass: &Pass<'_>) -> Option<pb::Integrity> {
    let (_, agent) = revert::engine_agent(pass).filter(|_| members::serving(pass))?;
    agent.engines.get(pass.name)?.integrity.clone()
}

/// Adds newly found ranges, and drops the oldest ones beyond the limit.
fn remember(known: &mut Vec<Corruption>, found: &[Corruption]) {
    // The engine extends a range when it finds that the adjacent blocks are lost too.
    let end = |place: &Corruption| place.offset.saturating_add(place.length);
    let covers = |new: &Corruption, old: &Corruption| {
        new.replica == old.replica && new.outcome == old.outcome && new.offset <= old.offset && end(old) <= end(new)
    };
    known.retain(|old| !found.iter().any(|new| covers(new, old)));
    known.extend_from_slice(found);
    let surplus = known.len().saturating_sub(DAMAGED_RANGES_MAX);
    known.drain(..surplus);
}

/// Returns the ranges of the current data that an in-sync replica cannot read, and that another one may provide.
/// The list includes the repairs of snapshots at the same offsets, each of which justifies another attempt.
fn repairable(pass: &Pass<'_>, config: &VolumeConfig) -> Vec<Corruption> {
    let reports: Vec<_> = pass.in_sync(config).filter_map(|one| Some(&one.status.as_ref()?.unreadable)).collect();
    let with = |outcome| reports.iter().copied().flatten().filter(move |range| range.outcome == outcome);
    let has_source = |range: &&Corruption| {
        let covers = |other: &&Corruption| other.offset <= range.offset && range.range().end <= other.range().end;
        with(CorruptionOutcome::Undecided).filter(covers).count() < config.in_sync.len()
    };
    let unreadable: Vec<_> = with(CorruptionOutcome::Undecided).filter(has_source).collect();
    let helps = |repair: &&Corruption| {
        unreadable.iter().any(|one| one.range().start < repair.range().end && repair.range().start < one.range().end)
    };
    let repairs = with(CorruptionOutcome::Repaired).filter(helps);
    unreadable.iter().copied().chain(repairs).take(DAMAGED_RANGES_MAX).cloned().collect()
}

/// Whether one of the ranges has not been the subject of a verification.
fn needs_repair(status: &IntegrityStatus, ranges: &[Corruption]) -> bool {
    ranges.iter().any(|range| !status.repair_attempts.contains(range))
}

/// Whether a verification has examined every unreadable range of the current data, and left none that is repairable.
fn is_settled(pass: &Pass<'_>, config: &VolumeConfig, status: &IntegrityStatus) -> bool {
    let has_succeeded = status.verify.as_ref().is_some_and(|verify| !verify.is_under_way() && verify.undecided == 0);
    has_succeeded && !needs_repair(status, &repairable(pass, config))
}

/// The other replicas from which the current data can be repaired. Returns `None` unless this replica is one of them.
fn other_sources<'p>(pass: &'p Pass<'_>, config: &VolumeConfig, replica: &Replica) -> Option<Vec<&'p Replica>> {
    let stays = |other: &&Replica| other.metadata.name != replica.metadata.name && !other.is_deleting();
    let others = pass.in_sync(config).filter(stays).filter(|other| pass.is_readable(other));
    (config.is_in_sync(&replica.name_any()) && pass.is_readable(replica)).then(|| others.collect())
}

/// Why the replica has to stay in sync until the current data of another one has been repaired (drives fail in parts,
/// rule 35).
pub(super) fn awaited_repair(pass: &Pass<'_>, config: &VolumeConfig, replica: &Replica) -> Option<String> {
    let status = pass.old.status.as_ref()?.integrity.as_ref();
    repair_source::of_head(replica, &other_sources(pass, config, replica)?)
        .filter(|_| !status.is_some_and(|status| is_settled(pass, config, status)))
}

/// Why the volume must not choose this replica for removal, given the corruption that is known (drives fail in parts,
/// rule 35).
pub(super) fn removal_obstacle(pass: &Pass<'_>, config: &VolumeConfig, replica: &Replica) -> Option<String> {
    let difference = || {
        let status = pass.old.status.as_ref()?.integrity.as_ref()?;
        // The findings are a history. Only a verification shows that the replicas no longer differ.
        status.verify.as_ref().filter(|verify| verify.is_under_way() || verify.undecided > 0)?;
        pass.condition(CONDITION_INTACT).filter(|intact| intact.status == ConditionStatus::False)?;
        repair_source::of_difference(replica, &other_sources(pass, config, replica)?, &status.corruptions)
    };
    awaited_repair(pass, config, replica)
        .or_else(|| repair_source::of_snapshots(pass.observed, replica, pass.now))
        .or_else(difference)
}

/// Forgets the attempts of a failed repair after some time, if the removal of a replica waits for that repair.
fn retry_repair(pass: &mut Pass<'_>, status: &mut IntegrityStatus) {
    let is_awaited =
        pass.condition(CONDITION_REMOVAL_PENDING).is_some_and(|found| found.reason == repair_source::REASON);
    let failed = status.verify.as_ref().filter(|verify| verify.undecided > 0 && is_awaited);
    match failed.and_then(|verify| verify.ended_at.as_ref()).map(|at| patch::after(at.0, REPAIR_RETRY_SECONDS)) {
        Some(due) if due > pass.now => pass.actions.push(Action::RequeueAt(due)),
        Some(_) => status.repair_attempts.clear(),
        None => {}
    }
}

/// Whether a verification is ready for the engine, or is due to repair what a replica cannot read.
pub(super) fn needs_engine(pass: &Pass<'_>, config: &VolumeConfig) -> bool {
    let status = pass.old.status.as_ref().and_then(|status| status.integrity.clone()).unwrap_or_default();
    let ranges = repairable(pass, config);
    let is_ready = |verify: &VerifyStatus| !ranges.is_empty() || replicas::awaited(pass, config, verify).is_none();
    needs_repair(&status, &ranges) || status.verify.is_some_and(|verify| verify.is_under_way() && is_ready(&verify))
}

/// Starts a pending request, a scheduled run, or a run that repairs what a replica cannot read (drives fail in parts,
/// rule 35).
fn begin(pass: &mut Pass<'_>, config: &VolumeConfig, status: &mut IntegrityStatus) {
    let repairable = repairable(pass, config);
    status.repair_attempts.retain(|range| repairable.contains(range));
    let needs_repair = needs_repair(status, &repairable);
    let latest = status.verify.as_ref();
    if latest.is_some_and(VerifyStatus::is_under_way) {
        return;
    }
    let asked = pass.old.spec.verify.as_ref().filter(|request| latest.is_none_or(|latest| latest.id != request.id));
    let (id, bytes_per_second) = match asked {
        // The latest run may be a scheduled one that started after this request was completed. Do not repeat the
        // request in that case.
        Some(request) if !is_answered(pass.old, &request.id) => (request.id.clone(), request.bytes_per_second),
        _ => match scheduled(pass, latest, needs_repair) {
            Some(id) => (id, 0),
            None => return,
        },
    };
    let started_at = Some(Time(pass.now));
    status.repair_attempts = repairable;
    status.verify = Some(VerifyStatus { id, bytes_per_second, started_at, ..VerifyStatus::default() });
}

/// Whether the request was already handled. A scheduled run overwrites the request's result in the status. To keep a
/// record that the request was handled, the request's ID is appended to the ID of the scheduled run.
fn is_answered(volume: &Volume, id: &str) -> bool {
    let verify = volume.status.as_ref().and_then(|status| status.integrity.as_ref()?.verify.as_ref());
    verify.is_some_and(|latest| latest.id.split_once('/').is_some_and(|(_, request)| request == short_id(id)))
}

/// Returns the form of a request ID that the ID of a scheduled run includes: the ID itself if it fits, or else its
/// hash.
fn short_id(id: &str) -> String {
    // An ID is limited to 64 bytes, of which the prefix `s<seconds>/` takes 12.
    if id.len() <= 52 { id.to_owned() } else { hash::uuid(&[id]) }
}

/// Returns the ID of a scheduled run, if one is due.
fn scheduled(pass: &mut Pass<'_>, latest: Option<&VerifyStatus>, needs_repair: bool) -> Option<String> {
    let days = pass.settings.verify_interval_days;
    let created_at = pass.old.metadata.creation_timestamp.as_ref().map(|time| time.0);
    let since = latest.and_then(|latest| latest.ended_at.as_ref()).map(|time| time.0).or(created_at)?;
    let is_serving = members::serving(pass);
    let has_data =
        pass.replicas.values().filter_map(|replica| replica.status.as_ref()).any(|status| status.used_bytes() > 0);
    if (days == 0 && !needs_repair) || (!is_serving && (needs_repair || !has_data)) {
        return None;
    }
    let interval = if needs_repair { REPAIR_PAUSE } else { SignedDuration::from_hours(24 * days) };
    let due = since.checked_add(interval).unwrap_or(Timestamp::MAX);
    if pass.now < due {
        pass.actions.push(Action::RequeueAt(due));
        return None;
    }
    let phase = (pass.now.as_second() - i64::from(hash::hash(&[pass.name]) as u32)).rem_euclid(DAY_SECONDS);
    if !is_serving && phase >= WINDOW_SECONDS {
        pass.actions.push(Action::RequeueAt(patch::after(pass.now, DAY_SECONDS - phase)));
        return None;
    }
    let request =
        pass.old.spec.verify.as_ref().map(|request| format!("/{}", short_id(&request.id))).unwrap_or_default();
    Some(format!("s{}{request}", pass.now.as_second()))
}

fn resume(pass: &mut Pass<'_>, config: &VolumeConfig, verify: &mut VerifyStatus, seen: Option<&pb::Integrity>) {
    verify.snapshots = replicas::totals(pass, verify);
    // Snapshots come first, because their repair also repairs the current data that they share. An automatic repair of the
    // current data does not wait for that, because a snapshot that is being deleted may have no other holder.
    let is_requested = pass.old.spec.verify.as_ref().is_some_and(|request| request.id == verify.id);
    let is_repair = !is_requested && !repairable(pass, config).is_empty();
    if let Some(message) = replicas::awaited(pass, config, verify)
        .filter(|_| !is_repair && seen.is_none_or(|seen| seen.scrub_id != verify.id))
    {
        verify.message = message;
        return;
    }
    let Some(seen) = seen else {
        "waiting for the volume to be attached".clone_into(&mut verify.message);
        return;
    };
    if seen.scrub_id != verify.id {
        return ask(pass, verify);
    }
    verify.message = String::new();
    let found = (signed(seen.repaired), signed(seen.lost), signed(seen.undecided));
    let has_advanced = verify.position.saturating_add(config.size / STEPS) <= signed(seen.position);
    if seen.finished || has_advanced || found != (verify.repaired, verify.lost, verify.undecided) {
        verify.position = signed(seen.position);
        (verify.repaired, verify.lost, verify.undecided) = found;
    }
    if seen.finished {
        verify.phase = VerifyPhase::Verified;
        verify.ended_at = Some(Time(pass.now));
    }
}

/// Asks the engine to start the verification, or to resume it where a previous engine stopped.
fn ask(pass: &mut Pass<'_>, verify: &mut VerifyStatus) {
    let Some((node, agent)) = revert::engine_agent(pass) else { return };
    let target = CallTarget::Verify(pass.name.to_owned(), verify.id.clone());
    if let Some(failure) = agent.failures.get(&target).filter(|failure| pass.now < failure.retry_at) {
        verify.message.clone_from(&failure.message);
        pass.actions.push(Action::RequeueAt(failure.retry_at));
        return;
    }
    let call = AgentCall::VerifyVolume(pb::VerifyVolumeRequest {
        volume: pass.name.to_owned(),
        id: verify.id.clone(),
        position: unsigned(verify.position),
        bytes_per_second: unsigned(verify.bytes_per_second),
    });
    pass.actions.push(Action::Agent { node, call });
}

/// Sets the `Intact` condition from the known findings.
fn set_intact_condition(pass: &mut Pass<'_>, status: &IntegrityStatus, seen: Option<&pb::Integrity>) {
    let damaged = seen.is_some_and(|seen| seen.corrupted);
    match &status.verify {
        Some(verify) if verify.lost + verify.undecided > 0 => {
            let lost = verify.lost;
            let undecided = verify.undecided;
            let text = format!(
                "{lost} bytes are unreadable or corrupted on all replicas, and the replicas differ in {undecided} bytes"
            );
            pass.set_condition(CONDITION_INTACT, false, "Corrupted", &text);
        }
        Some(verify) if verify.snapshots.lost > 0 => {
            let text = format!(
                "{} bytes of snapshots are corrupted, and cannot be repaired; see status.unreadable of the replicas",
                verify.snapshots.lost
            );
            pass.set_condition(CONDITION_INTACT, false, "Corrupted", &text);
        }
        _ if damaged => {
            let latest = status.corruptions.iter().rfind(|place| is_damage(place));
            let found = latest.map_or_else(|| "a read found blocks that cannot be repaired".to_owned(), describe);
            let text = format!("{found}; see status.integrity.corruptions");
            pass.set_condition(CONDITION_INTACT, false, "Corrupted", &text);
        }
        // An earlier verification says nothing about the blocks that a previous engine has found to be lost since.
        Some(verify) if verify.is_good() && verify.ended_at == Some(Time(pass.now)) => {
            pass.set_condition(CONDITION_INTACT, true, "Verified", "");
        }
        _ => {}
    }
}

fn is_damage(place: &Corruption) -> bool {
    matches!(place.outcome, CorruptionOutcome::Lost | CorruptionOutcome::Undecided)
}

fn describe(Corruption { replica, offset, length, outcome }: &Corruption) -> String {
    let finding = match outcome {
        CorruptionOutcome::Repaired => "were unreadable or corrupted, and have been repaired from another replica",
        CorruptionOutcome::Lost => "are lost: no in-sync replica has the data, so reads fail until it is overwritten",
        CorruptionOutcome::Undecided => "differ from another replica, and could not be repaired",
        CorruptionOutcome::Accepted => {
            "had no valid checksum after a power loss, and were accepted without verification"
        }
    };
    format!("{length} bytes at offset {offset} of replica {replica} {finding}")
}

/// The events for newly found corruption and for the end of a verification.
pub(super) fn events(old: &Volume, new: &Volume) -> Vec<Action> {
    let of = |volume: &Volume| volume.status.as_ref().and_then(|status| status.integrity.clone()).unwrap_or_default();
    let before = of(old);
    let now = of(new);
    let added = now.corruptions.iter().filter(|place| !before.corruptions.contains(place));
    let (accepted, corrupted): (Vec<_>, Vec<_>) = added.partition(|place| place.outcome == CorruptionOutcome::Accepted);
    let worst = corrupted.into_iter().max_by_key(|place| is_damage(place));
    let mut events =
        Vec::from_iter(worst.map(|place| patch::event(old, Severity::Warning, "DataCorruption", describe(place))));
    events.extend(
        accepted.last().map(|place| patch::event(old, Severity::Warning, "ChecksumsRecomputed", describe(place))),
    );
    let ended = |status: &IntegrityStatus| status.verify.clone().filter(|verify| !verify.is_under_way());
    if let Some(verify) = ended(&now).filter(|verify| ended(&before).is_none_or(|before| before.id != verify.id)) {
        let severity = if verify.is_good() { Severity::Normal } else { Severity::Warning };
        let message = format!(
            "{} bytes were repaired, {} are lost, and {} differ between replicas",
            verify.repaired.saturating_add(verify.snapshots.repaired),
            verify.lost.max(verify.snapshots.lost),
            verify.undecided
        );
        events.push(patch::event(old, severity, "Verified", message));
    }
    events
}

#[cfg(test)]
mod tests;
