//! Verifying volumes: requests in `spec.verify`, the schedule, and what is known of damage in `status.integrity` (ADR
//! 20).
//!
//! *States.*
//! ```text
//! request, or the interval is over ──▶ verifying: its engine compares all copies ──▶ verified, with what was found
//!          └─▶ refused: a stock data plane      └─ detached, or another engine: gone on with at `position`
//! ```
//! *Invariants.* One at a time; a request waits for the one under way. The status is written in steps of the volume,
//! not with every byte. What was found stays when the engine that found it is gone.
//!
//! *When things fail.* A refusal of the agent stands in the message, and it is asked again when the delay is over.

use addax_api::Time;
use addax_api::Volume;
use addax_api::integrity::{Corruption, IntegrityStatus, PLACES_MAX, VerifyPhase, VerifyStatus};
use addax_api::volume::{CONDITION_INTACT, VolumeConfig, VolumeStatus};
use jiff::{SignedDuration, Timestamp};

use super::{Pass, members, revert};
use crate::model::action::{Action, AgentCall, CallTarget, Severity};
use crate::model::observed::{AgentIntegrity, Tabled};
use crate::model::patch;

/// The status tells progress in so many steps.
const STEPS: i64 = 20;

pub(super) fn step(pass: &mut Pass<'_>, config: &VolumeConfig) {
    if pass.old.is_deleting() {
        return;
    }
    let before = pass.old.status.as_ref().and_then(|status| status.integrity.clone());
    let mut status = before.clone().unwrap_or_default();
    let seen = seen(pass);
    if let Some(seen) = &seen {
        status.checksums = seen.checksums;
        status.without_checksums.clone_from(&seen.without_checksums);
        remember(&mut status.corruptions, &seen.corruptions);
    }
    begin(pass, &mut status);
    if let Some(verify) = status.verify.as_mut().filter(|verify| verify.is_under_way()) {
        go_on(pass, config, verify, seen.as_ref());
    }
    judge(pass, &status, seen.as_ref());
    if before.is_some() || status != IntegrityStatus::default() {
        pass.status().integrity = Some(status);
    }
}

/// What the engine tells.
fn seen(pass: &Pass<'_>) -> Option<AgentIntegrity> {
    let (_, agent) = revert::engine_agent(pass).filter(|_| members::serving(pass))?;
    agent.engines.get(pass.name)?.integrity.clone()
}

/// Adds places that are not known yet; the oldest go.
fn remember(known: &mut Vec<Corruption>, found: &[Corruption]) {
    known.retain(|place| !found.contains(place));
    known.extend_from_slice(found);
    let surplus = known.len().saturating_sub(PLACES_MAX);
    known.drain(..surplus);
}

/// Takes up a request that has no answer yet, or what the schedule asks for.
fn begin(pass: &mut Pass<'_>, status: &mut IntegrityStatus) {
    let latest = status.verify.as_ref();
    if latest.is_some_and(VerifyStatus::is_under_way) {
        return;
    }
    let asked = pass.old.spec.verify.as_ref().filter(|request| latest.is_none_or(|latest| latest.id != request.id));
    let (id, bytes_per_second) = match asked {
        // One that was answered before a scheduled one is not asked again.
        Some(request) if !is_answered(pass.old, &request.id) => (request.id.clone(), request.bytes_per_second),
        _ => match scheduled(pass, latest) {
            Some(id) => (id, 0),
            None => return,
        },
    };
    let started_at = Some(Time(pass.now));
    status.verify = Some(VerifyStatus { id, bytes_per_second, started_at, ..VerifyStatus::default() });
}

/// The schedule's own runs name the request that was answered before them.
fn is_answered(volume: &Volume, id: &str) -> bool {
    let verify = volume.status.as_ref().and_then(|status| status.integrity.as_ref()?.verify.as_ref());
    verify.is_some_and(|latest| latest.id.split_once('/').is_some_and(|(_, request)| request == id))
}

/// The name of a run that the schedule asks for now.
fn scheduled(pass: &mut Pass<'_>, latest: Option<&VerifyStatus>) -> Option<String> {
    let days = pass.settings.verify_interval_days;
    let made = pass.old.metadata.creation_timestamp.as_ref().map(|time| time.0);
    let since = latest.and_then(|latest| latest.ended_at.as_ref()).map(|time| time.0).or(made)?;
    if days == 0 || !members::serving(pass) {
        return None;
    }
    let due = since.checked_add(SignedDuration::from_hours(24 * days)).unwrap_or(Timestamp::MAX);
    if pass.now < due {
        pass.actions.push(Action::RequeueAt(due));
        return None;
    }
    let request = pass.old.spec.verify.as_ref().map(|request| format!("/{}", request.id)).unwrap_or_default();
    // Requests have at most 64 bytes, and so has this.
    let name = format!("s{}{request}", pass.now.as_second());
    Some(if name.len() > 64 { format!("s{}", pass.now.as_second()) } else { name })
}

fn go_on(pass: &mut Pass<'_>, config: &VolumeConfig, verify: &mut VerifyStatus, seen: Option<&AgentIntegrity>) {
    if pass.new.status.as_ref().is_some_and(VolumeStatus::is_served_by_raid1) {
        verify.phase = VerifyPhase::Rejected;
        verify.ended_at = Some(Time(pass.now));
        "a stock data plane serves the volume: it keeps no checksums".clone_into(&mut verify.message);
        return;
    }
    let Some(seen) = seen else {
        "waits for the volume to be attached".clone_into(&mut verify.message);
        return;
    };
    if seen.pass != verify.id {
        return ask(pass, verify);
    }
    verify.message = String::new();
    let found = (seen.repaired, seen.lost, seen.undecided);
    let steps = verify.position.saturating_add(config.size / STEPS) <= seen.position;
    if seen.finished || steps || found != (verify.repaired, verify.lost, verify.undecided) {
        verify.position = seen.position;
        (verify.repaired, verify.lost, verify.undecided) = found;
    }
    if seen.finished {
        verify.phase = VerifyPhase::Verified;
        verify.ended_at = Some(Time(pass.now));
    }
}

/// Has the engine begin, or go on where another one was.
fn ask(pass: &mut Pass<'_>, verify: &mut VerifyStatus) {
    let Some((node, agent)) = revert::engine_agent(pass) else { return };
    let target = CallTarget::Verify(pass.name.to_owned(), verify.id.clone());
    if let Some(failure) = agent.failures.get(&target).filter(|failure| pass.now < failure.retry_at) {
        verify.message.clone_from(&failure.message);
        pass.actions.push(Action::RequeueAt(failure.retry_at));
        return;
    }
    let call = AgentCall::VerifyVolume {
        volume: pass.name.to_owned(),
        id: verify.id.clone(),
        position: verify.position,
        bytes_per_second: verify.bytes_per_second,
    };
    pass.actions.push(Action::Agent { node, call });
}

/// Whether copies hold what was written, as far as is known.
fn judge(pass: &mut Pass<'_>, status: &IntegrityStatus, seen: Option<&AgentIntegrity>) {
    let damaged = seen.is_some_and(|seen| seen.damaged);
    match &status.verify {
        Some(verify) if verify.lost + verify.undecided > 0 => {
            let (lost, undecided) = (verify.lost, verify.undecided);
            let text = format!("no copy has {lost} bytes as they were written, and copies differ in {undecided} bytes");
            pass.set_condition(CONDITION_INTACT, false, "Corrupted", &text);
        }
        _ if damaged => {
            let text = "a read found blocks that no copy has as they were written: see status.integrity.damage";
            pass.set_condition(CONDITION_INTACT, false, "Corrupted", text);
        }
        Some(verify) if verify.is_good() => pass.set_condition(CONDITION_INTACT, true, "Verified", ""),
        _ => {}
    }
}

/// What people want to hear of: damage, and how verifying ends.
pub(super) fn event(old: &Volume, new: &Volume) -> Option<Action> {
    let of = |volume: &Volume| volume.status.as_ref().and_then(|status| status.integrity.clone()).unwrap_or_default();
    let (before, now) = (of(old), of(new));
    let ended = |status: &IntegrityStatus| status.verify.clone().filter(|verify| !verify.is_under_way());
    if let Some(verify) = ended(&now).filter(|verify| ended(&before).is_none_or(|before| before.id != verify.id)) {
        let severity = if verify.is_good() { Severity::Normal } else { Severity::Warning };
        let message = match verify.phase {
            VerifyPhase::Rejected => verify.message,
            _ => format!(
                "{} bytes were repaired, {} are lost, in {} copies differ",
                verify.repaired, verify.lost, verify.undecided
            ),
        };
        return Some(patch::event(old, severity, "Verified", message));
    }
    let newest = now.corruptions.last().filter(|place| !before.corruptions.contains(place))?;
    let Corruption { replica, offset, length, .. } = newest;
    let message = format!("{length} bytes at {offset} of copy {replica} were not as written");
    Some(patch::event(old, Severity::Warning, "DataCorruption", message))
}

#[cfg(test)]
mod tests;
