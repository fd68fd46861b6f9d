//! Making the volume as large as `spec.size` wants it (rule 20, ADR 15). The condition `Expanded` says what it waits for.
//!
//! *States.*
//! ```text
//!        every disk has room, and           every copy has          the record
//!        all copies are in sync             grown, and an           has the size
//! wish ───────────────────────────▶ Growing ──engine runs──▶ Growing ──▶ done: no condition
//!   NoRoom: a disk is too small       (copies)               (volume)
//!   Waiting: a copy is away or          └─▶ Detached: until the volume is attached
//!   being rebuilt
//! ```
//!
//! *Flow.* Copies grow first, by their own objects' `spec.size`, also those of a detached volume. Then the agent of the engine's
//! node has the mirror do it under hosts. Only an engine changes the record, so that a detached volume grows when it is
//! attached next.
//!
//! *Invariants.*
//! - Either all copies are asked to grow or none. What an attempt has left larger does no harm, and is used by the next.
//! - A copy that is smaller than the record, as it was away, is made larger before it is used again (rule 10).
//! - Nothing shrinks. A size that the volume does not have yet can be taken back.
//!
//! *When things fail.* Every pass looks at what is there. A refusal of the engine stands in the condition, and it is asked again
//! when the delay is over.

use addax_api::replica::CONDITION_INSTANCE_READY;
use addax_api::volume::{CONDITION_EXPANDED, VolumeConfig, VolumeStatus};
use addax_api::{InstanceState, Replica, ResourceExt, condition};

use super::{Pass, members, revert, state_of};
use crate::action::{Action, AgentCall, CallTarget};
use crate::observed::Tabled;
use crate::scheduler::{NoRoom, Scheduler, bytes};

/// Why the volume is not as large as wanted: a word and a sentence.
struct Held(&'static str, String);

pub(super) fn step(pass: &mut Pass<'_>, config: &VolumeConfig) {
    if pass.old.is_deleting() {
        return;
    }
    want(pass, config.size, |_| true);
    let wanted = pass.new.spec.size;
    if wanted == config.size {
        condition::remove(&mut pass.status().conditions, CONDITION_EXPANDED);
        return;
    }
    let Held(reason, message) = if wanted < config.size {
        let has = bytes(config.size);
        Held("CannotShrink", format!("the volume has {has} and keeps them: at least {} is allowed", config.size))
    } else {
        grow(pass, config, wanted)
    };
    pass.set_condition(CONDITION_EXPANDED, false, reason, &message);
}

/// Asks copies to have room for so many bytes.
fn want(pass: &mut Pass<'_>, size: i64, of: impl Fn(&str) -> bool) {
    let aside: Vec<String> = pass.replicas.keys().filter(|name| pass.is_discarded(name)).cloned().collect();
    for (name, copy) in pass.replicas.iter_mut().filter(|(name, copy)| !copy.is_deleting() && !aside.contains(name)) {
        if of(name) {
            copy.spec.size = copy.spec.size.max(size);
        }
    }
}

/// The next step towards a larger size, and what is waited for then.
fn grow(pass: &mut Pass<'_>, config: &VolumeConfig, wanted: i64) -> Held {
    let copies: Vec<&Replica> = config.in_sync.iter().filter_map(|name| pass.replicas.get(name)).collect();
    let mut scheduler = Scheduler::new(pass.observed, &pass.settings, pass.now);
    let refused: Result<(), NoRoom> = copies.iter().try_for_each(|copy| scheduler.grow(copy, wanted));
    match refused {
        Err(why) if why.is_lasting() => return Held("NoRoom", why.to_string()),
        Err(why) => return Held("Waiting", why.to_string()),
        Ok(()) => {}
    }
    if let Some(why) = incomplete(pass, config) {
        return Held("Waiting", why);
    }
    want(pass, wanted, |name| config.is_in_sync(name));
    let small = |name: &&String| {
        let has = pass.replicas.get(*name).and_then(|copy| copy.status.as_ref()).map_or(0, |status| status.size);
        has < wanted
    };
    let small: Vec<String> = config.in_sync.iter().filter(small).map(|name| told(pass, name)).collect();
    if !small.is_empty() {
        return Held("Growing", format!("the copies {} are made larger", small.join(", ")));
    }
    ask(pass, config, wanted)
}

/// A copy by its name, with what its agent says of it.
fn told(pass: &Pass<'_>, name: &str) -> String {
    let status = pass.replicas.get(name).and_then(|copy| copy.status.as_ref());
    let ready = status.and_then(|status| condition::get(&status.conditions, CONDITION_INSTANCE_READY));
    match ready.map(|ready| ready.message.as_str()).filter(|message| !message.is_empty()) {
        Some(message) => format!("{name} ({message})"),
        None => name.to_owned(),
    }
}

/// Which copy is missing. The volume grows with all of them or not at all, so that none is lost for it.
fn incomplete(pass: &Pass<'_>, config: &VolumeConfig) -> Option<String> {
    let wanted = pass.new.spec.number_of_replicas as usize;
    if !config.rebuilding.is_empty() {
        return Some(format!("the copies {} are being rebuilt", config.rebuilding.join(", ")));
    }
    let is_away = |name: &&String| {
        pass.replicas
            .get(*name)
            .is_none_or(|copy| state_of(copy) != InstanceState::Running || !pass.is_node_up(&copy.spec.node_id))
    };
    let away: Vec<&str> = config.in_sync.iter().filter(is_away).map(String::as_str).collect();
    if !away.is_empty() {
        return Some(format!("the copies {} are away", away.join(", ")));
    }
    let in_sync = config.in_sync.len();
    let others: Vec<String> =
        pass.replicas.values().map(ResourceExt::name_any).filter(|name| !config.is_in_sync(name)).collect();
    let which = if others.is_empty() { String::new() } else { format!("; not in sync: {}", others.join(", ")) };
    (in_sync < wanted).then(|| format!("{in_sync} of {wanted} copies are in sync{which}"))
}

/// Has the engine do it.
fn ask(pass: &mut Pass<'_>, config: &VolumeConfig, wanted: i64) -> Held {
    let to = bytes(wanted);
    if !members::serving(pass) {
        let next = format!("all copies have room for {to}; the volume grows when it is attached next");
        return match pass.new.spec.node_id.as_str() {
            "" => Held("Detached", next),
            _ => Held("Waiting", "the volume's engine does not run now".to_owned()),
        };
    }
    if pass.new.status.as_ref().is_some_and(VolumeStatus::is_served_by_raid1) {
        let text = "a stock data plane serves the volume as best effort: it grows when another node serves it";
        return Held("NotSupported", text.to_owned());
    }
    if revert::is_under_way(pass) {
        return Held("Waiting", "the volume is being reverted to a snapshot".to_owned());
    }
    let Some((node, agent)) = revert::engine_agent(pass) else {
        return Held("Waiting", "the engine's agent does not answer".to_owned());
    };
    let target = CallTarget::Expansion(pass.name.to_owned(), wanted);
    let failure = agent.failures.get(&target);
    match failure.filter(|failure| pass.now < failure.retry_at) {
        Some(failure) => pass.actions.push(Action::RequeueAt(failure.retry_at)),
        None => {
            let call = AgentCall::ExpandVolume { volume: pass.name.to_owned(), size_bytes: wanted };
            pass.actions.push(Action::Agent { node, call });
        }
    }
    let from = bytes(config.size);
    match failure {
        Some(failure) => Held("Growing", format!("not from {from} to {to} yet: {}", failure.message)),
        None => Held("Growing", format!("from {from} to {to}, while it serves")),
    }
}

#[cfg(test)]
mod tests;
