//! Expands the volume to `spec.size` (atomic expansion, rule 20; ADR 15). The `Expanded` condition reports what it is
//! waiting for.
//!
//! *States.*
//! ```text
//!           the disks of the readable         the engine runs, and          the record
//!           in-sync replicas have space       its replicas are expanded     has the size
//! request ───────────────────────────▶ Expanding ────────────────▶ Expanding ────────▶ done: no condition
//!   InsufficientSpace: a disk is too small       (replicas)                  (volume)
//!   Waiting: for the engine, for a rebuild, or for an unavailable replica to leave the in-sync set
//! ```
//!
//! *Flow.* The replicas are expanded first, through their own `spec.size`. The agent of the engine's node then has the
//! mirror expand the volume online. Only an engine changes the membership record, so `maintenance` attaches a detached
//! volume for this. Replicas that are not in sync, such as those of a dead node, do not delay the expansion. A volume
//! with failover first withdraws its standby paths, and waits for every node that may still offer a path (ADR 64).
//!
//! *Invariants.*
//! - Either all readable in-sync replicas are expanded or none. Replicas that an earlier attempt left larger are
//!   harmless, and the next attempt uses their space.
//! - A replica that missed an expansion is expanded before it is used again (safe join, rule 10).
//! - A snapshot has the size that the volume had when it was taken, although its lvols may be larger.
//! - Nothing shrinks. A pending expansion can be canceled.
//!
//! *Failures.* Every reconcile starts from the current state. An error from the engine is shown in the condition, and
//! the call is retried after its backoff.
//!
//! # Example: a detached volume is expanded from 1 GiB to 2 GiB
//!
//! 1. The disks have space, so the plan sets `spec.size` of the readable in-sync replicas. The reason is `Waiting`
//!    until `maintenance` has attached the volume.
//! 2. The reason is `Expanding` until every in-sync replica reports 2 GiB. The plan then calls the engine's agent.
//! 3. The engine writes the size to the membership record. The next reconcile sees it there, and removes the condition.

use addax_api::paths::PathWithdrawal;
use addax_api::volume::{CONDITION_EXPANDED, REASON_INSUFFICIENT_SPACE, VolumeConfig};
use addax_api::{Replica, ResourceExt, Snapshot, condition};
use addax_proto::engine_v1 as pb;

use super::{Pass, members, revert};
use crate::health::{self, named};
use crate::model::action::{Action, AgentCall, CallTarget};
use crate::model::message::unsigned;
use crate::model::observed::Tabled;
use crate::model::patch;
use crate::model::predicates::attachment_obstacle;
use crate::scheduler::{InsufficientSpace, Scheduler, bytes};

const CANNOT_SHRINK: &str = "CannotShrink";
/// Interval of the checks of nodes that have not withdrawn their paths. Those that are no longer in `status.paths` do not
/// trigger a reconcile.
const WITHDRAWAL_POLL_SECONDS: i64 = 2;

/// Whether an expansion is pending that an engine can carry out.
pub(crate) fn needs_engine(pass: &Pass<'_>) -> bool {
    pass.condition(CONDITION_EXPANDED)
        .is_some_and(|pending| ![REASON_INSUFFICIENT_SPACE, CANNOT_SHRINK].contains(&pending.reason.as_str()))
}

/// Why the volume does not have the requested size: a condition reason and message.
struct Pending(&'static str, String);

pub(super) fn step(pass: &mut Pass<'_>, config: &VolumeConfig) {
    if pass.old.is_being_erased() {
        return;
    }
    let is_kept = |replica: &&Replica| !replica.is_deleting() && !pass.is_discarded(&replica.name_any());
    let kept: Vec<String> = pass.replicas.values().filter(is_kept).map(ResourceExt::name_any).collect();
    request_size(pass, config.size, &kept);
    let wanted = pass.new.spec.size;
    if wanted <= config.size {
        // A withdrawal outlasts a temporary obstacle, because a call to the engine may be in progress.
        pass.status().path_withdrawal = None;
    }
    if wanted == config.size {
        condition::remove(&mut pass.status().conditions, CONDITION_EXPANDED);
        return;
    }
    let Pending(reason, message) = if wanted < config.size {
        let has = bytes(config.size);
        Pending(
            CANNOT_SHRINK,
            format!("the volume has {has} and cannot shrink; spec.size must be at least {}", config.size),
        )
    } else {
        grow(pass, config, wanted)
    };
    // A request that does not fit cancels the smaller one that it has replaced, and can be pending indefinitely.
    if reason == REASON_INSUFFICIENT_SPACE {
        pass.status().path_withdrawal = None;
    }
    pass.set_condition(CONDITION_EXPANDED, false, reason, &message);
}

/// Requests that these replicas have at least `size` bytes.
fn request_size(pass: &mut Pass<'_>, size: i64, names: &[String]) {
    for (_, replica) in pass.replicas.iter_mut().filter(|(name, _)| names.contains(name)) {
        replica.spec.size = replica.spec.size.max(size);
    }
}

/// Performs the next step of the expansion, and returns what it is waiting for.
fn grow(pass: &mut Pass<'_>, config: &VolumeConfig, wanted: i64) -> Pending {
    let volume = pass.name;
    let readable: Vec<&Replica> = pass.in_sync(config).filter(|replica| pass.is_readable(replica)).collect();
    let mut scheduler = Scheduler::new(pass.observed, &pass.settings, pass.now);
    let space_check: Result<(), InsufficientSpace> =
        readable.iter().try_for_each(|replica| scheduler.grow(replica, wanted));
    if let Err(why) = space_check {
        let cancel = format!("addax volume expand {volume} {}", config.size);
        let message = format!("{why}; free space on that disk, or cancel the expansion with `{cancel}`");
        return Pending(if why.is_lasting() { REASON_INSUFFICIENT_SPACE } else { "Waiting" }, message);
    }
    if readable.is_empty() {
        return Pending("Waiting", super::report::no_source(pass, config));
    }
    let readable: Vec<String> = readable.into_iter().map(ResourceExt::name_any).collect();
    request_size(pass, wanted, &readable);
    if !members::serving(pass) {
        let tickets = pass.observed.attachments.get(volume).and_then(|found| found.status.as_ref());
        let why = crate::attachment::obstacle(tickets).or(attachment_obstacle(&pass.new));
        return Pending(
            "Waiting",
            format!("waiting for the volume's engine: {}", why.unwrap_or("it is being started")),
        );
    }
    if !config.rebuilding.is_empty() {
        let targets = config.rebuilding.join(", ");
        return Pending(
            "Waiting",
            format!("waiting for the rebuild of {targets}; `addax volume show {volume}` shows it"),
        );
    }
    let is_small = |replica: &&Replica| replica.status.as_ref().is_none_or(|status| status.size < wanted);
    let blocking = |replica: &&Replica| is_small(replica) || !pass.is_readable(replica);
    let waits = pass.in_sync(config).filter(blocking).map(|replica| {
        match (pass.fault(replica), health::agent_message(replica)) {
            (Some(fault), _) if !fault.is_readable() => Pending("Waiting", fault.with_remedy()),
            (_, "") => Pending("Expanding", format!("{} is being expanded", named(replica))),
            (_, error) => {
                let remedy = health::fix_on_node(&replica.spec.node_id);
                Pending("Waiting", format!("{} cannot be expanded ({error}); {remedy}", named(replica)))
            }
        }
    });
    let waits = waits.min_by_key(|Pending(reason, _)| *reason == "Expanding");
    waits.unwrap_or_else(|| ask(pass, config, wanted))
}

/// Requests the withdrawal of the standby paths. Returns what it is waiting for, if a path may still have the old size.
fn withdraw_paths(pass: &mut Pass<'_>, config: &VolumeConfig) -> Option<Pending> {
    let observed = pass.observed;
    let volume = pass.name;
    let withdrawal = PathWithdrawal { generation: pass.old.metadata.generation.unwrap_or(0), epoch: config.epoch };
    let unconfirmed = crate::paths::unconfirmed(observed, &pass.new, withdrawal);
    let is_done = unconfirmed.as_ref().is_none_or(|nodes| nodes.is_empty() && pass.old.path_withdrawal().is_some());
    let nodes = unconfirmed.unwrap_or_default();
    let down = nodes.iter().find(|node| !observed.is_alive(node, pass.now));
    // The other nodes keep their paths while the expansion is known to be blocked.
    if down.is_none() {
        pass.status().path_withdrawal = Some(withdrawal);
    }
    if is_done {
        return None;
    }
    pass.actions.push(Action::RequeueAt(patch::after(pass.now, WITHDRAWAL_POLL_SECONDS)));
    Some(match down {
        Some(node) => Pending(
            "Waiting",
            format!(
                "node {node} does not respond, and may still offer the volume to hosts with its old size; {}; \
                 alternatively, disconnect the hosts and run `addax volume detach {volume}`",
                health::revive_node(node)
            ),
        ),
        None if nodes.is_empty() => Pending("Expanding", "the standby paths are being withdrawn".to_owned()),
        None => Pending("Expanding", format!("the standby paths are being withdrawn on {}", nodes.join(", "))),
    })
}

/// Requests the expansion from the engine.
fn ask(pass: &mut Pass<'_>, config: &VolumeConfig, wanted: i64) -> Pending {
    let to = bytes(wanted);
    if revert::is_under_way(pass) {
        return Pending("Waiting", "the volume is being reverted to a snapshot".to_owned());
    }
    // A Snapshot takes its size from the membership record, and the replicas may have taken it before they were expanded.
    let is_unrecorded = |snapshot: &&Snapshot| {
        let attempt = snapshot.status.as_ref().and_then(|status| status.attempt.as_ref());
        !snapshot.is_deleting() && attempt.is_some_and(|attempt| attempt.uuid == config.snapshots.last)
    };
    if let Some(snapshot) = pass.observed.snapshots.of_volume(pass.name).find(is_unrecorded) {
        return Pending("Expanding", format!("snapshot {} is being recorded", snapshot.name_any()));
    }
    if let Some(pending) = withdraw_paths(pass, config) {
        return pending;
    }
    let Some((node, agent)) = revert::engine_agent(pass) else {
        let node = &pass.new.spec.node_id;
        return Pending("Waiting", format!("the agent of node {node} does not respond; {}", health::revive_node(node)));
    };
    let target = CallTarget::Expansion(pass.name.to_owned(), wanted);
    let failure = agent.failures.get(&target);
    match failure.filter(|failure| pass.now < failure.retry_at) {
        Some(failure) => pass.actions.push(Action::RequeueAt(failure.retry_at)),
        None => {
            let call = AgentCall::ExpandVolume(pb::ExpandVolumeRequest {
                volume: pass.name.to_owned(),
                size_bytes: unsigned(wanted),
            });
            pass.actions.push(Action::Agent { node: node.clone(), call });
        }
    }
    let from = bytes(config.size);
    match failure {
        Some(failure) => {
            let remedy = health::fix_on_node(&node);
            Pending("Expanding", format!("the expansion from {from} to {to} failed ({}); {remedy}", failure.message))
        }
        None => Pending("Expanding", format!("expanding online from {from} to {to}")),
    }
}

#[cfg(test)]
mod tests;
