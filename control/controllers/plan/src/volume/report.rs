//! Reports a volume's robustness, used space, and what each pending operation waits for.
//!
//! *Invariants.* Whether attached or detached, a volume is `healthy` only if it has the requested number of healthy
//! in-sync replicas and its engine did not fail to open it (truthful health, rule 26). If a wait needs an operator's
//! action, its message names the object, the root cause and the command to run. Messages contain points in time but no
//! durations, so that nothing is written in steady state.

use addax_api::engine::Mode;
use addax_api::reason::DiskReason;
use addax_api::setting::{CONCURRENT_REPLICA_REBUILD_PER_NODE_LIMIT, REPLICA_REPLENISHMENT_WAIT_INTERVAL};
use addax_api::volume::{
    CONDITION_DELETION_BLOCKED, CONDITION_REBUILDING, CONDITION_REDUNDANT, CONDITION_REMOVAL_PENDING,
    CONDITION_SCHEDULED, CONDITION_SNAPSHOTS_MISSING, CONDITION_USABLE, DisplaySizes, Robustness, VolumeConfig,
};
use addax_api::volume_attachment::{MOUNT_FAILURE_MAX, TICKET_CSI_PREFIX};
use addax_api::{ConditionStatus, InstanceState, Replica, ResourceExt, condition};

use super::{Pass, attach, serving};
use super::{evict, integrity, maintenance, remedy, replenish, spread};
use crate::failover::hold_back;
use crate::health::{self, Cause, named};
use crate::loss;
use crate::model::observed::Tabled;
use crate::model::patch;
use crate::model::predicates::attachment_obstacle;
use crate::scheduler::bytes;
use crate::usability::{REASON_BLOCKED, REASON_MOUNT_FAILED, REASON_PENDING};

/// Sets robustness, the conditions `Redundant` and `Usable`, and the used space.
pub(super) fn health(pass: &mut Pass<'_>, config: &VolumeConfig) {
    let wanted = pass.new.spec.number_of_replicas as usize;
    let healthy = pass.healthy(config);
    let redundancy = pass.redundancy(config);
    let engine = pass.engine.and_then(|engine| engine.status.as_ref()).map(|status| status.current_state);
    let is_starting =
        pass.in_sync(config).filter_map(|one| pass.fault(one)).any(|fault| fault.cause == Cause::Starting);
    let robustness = if engine == Some(InstanceState::Unknown) {
        Robustness::Unknown
    } else if reachable(pass, config).next().is_none() {
        if is_starting { Robustness::Unknown } else { Robustness::Faulted }
    } else if redundancy < wanted {
        Robustness::Degraded
    } else if attach::cannot_open(pass) {
        Robustness::Unknown
    } else {
        Robustness::Healthy
    };
    let mut message = format!("{healthy} of {wanted} replicas are in sync and healthy");
    if redundancy < healthy.min(wanted) {
        message += ", but some share a node, zone or disk, which the volume's anti-affinity forbids";
    }
    if redundancy < wanted {
        let unhealthy = pass.replicas.values().filter_map(|replica| problem(pass, config, replica));
        message.extend(unhealthy.take(3).map(|problem| format!("; {problem}")));
    }
    let used = pass.in_sync(config).filter_map(|replica| replica.status.as_ref()).map(|own| own.used_bytes()).max();
    let retained = pass.in_sync(config).filter_map(|replica| Some(replica.status.as_ref()?.retained_bytes)).max();
    let reason = if redundancy < wanted { "Degraded" } else { "Complete" };
    pass.set_condition(CONDITION_REDUNDANT, redundancy >= wanted, reason, &message);
    let may_be_unusable = matches!(robustness, Robustness::Faulted | Robustness::Degraded) && !is_starting;
    match may_be_unusable.then(|| obstacle_to_use(pass, config)).flatten().or_else(|| mount_failure(pass)) {
        Some((reason, message)) => pass.set_condition(CONDITION_USABLE, false, reason, &message),
        None => _ = condition::remove(&mut pass.status().conditions, CONDITION_USABLE),
    }
    let status = pass.status();
    status.robustness = robustness;
    status.healthy_replicas = u32::try_from(redundancy).ok();
    status.used_bytes = used.unwrap_or(status.used_bytes);
    status.retained_bytes = retained.unwrap_or(status.retained_bytes);
    status.display = Some(Box::new(DisplaySizes { size: quantity(config.size), used: quantity(status.used_bytes) }));
}

/// Why a node to which the volume is published, or an allowed plain host, cannot use its mount: a reason and a message.
fn mount_failure(pass: &Pass<'_>) -> Option<(&'static str, String)> {
    let spec = &pass.observed.attachments.get(pass.name)?.spec;
    let is_published = |node: &str| spec.tickets.contains_key(&format!("{TICKET_CSI_PREFIX}{node}"));
    let is_allowed = |host: &String| spec.tickets.values().any(|ticket| ticket.parameters.allowed_hosts.contains(host));
    let (name, why) = spec.mount_failures.iter().find(|(name, _)| is_published(name) || is_allowed(name))?;
    let kind = if is_published(name) { "node" } else { "host" };
    let why: String = why.chars().filter(|one| !one.is_control()).take(MOUNT_FAILURE_MAX).collect();
    Some((REASON_MOUNT_FAILED, format!("on {kind} {name}, {why}")))
}

/// The readable in-sync replicas, without those that the engine has lost because of their disk or the network. A
/// disconnection without such a cause usually ends within seconds.
fn reachable<'p>(pass: &'p Pass<'_>, config: &VolumeConfig) -> impl Iterator<Item = &'p Replica> {
    pass.in_sync(config).filter(|replica| {
        let is_disconnected = pass.mode(replica).is_some_and(|mode| mode.mode == Mode::LOST);
        pass.is_readable(replica) && !(is_disconnected && (pass.is_cut_off(replica) || pass.is_at_risk(replica)))
    })
}

/// Why the in-sync replicas cannot serve hosts (healthy means usable, rule 42): a reason and a message.
fn obstacle_to_use(pass: &Pass<'_>, config: &VolumeConfig) -> Option<(&'static str, String)> {
    let reachable: Vec<&Replica> = reachable(pass, config).collect();
    let count = reachable.len();
    let total = config.in_sync.len();
    let has_way_out = !remedy::steps(pass, config).is_empty();
    // A running engine ejects the other replicas, down to `minInSync`.
    let is_short = count < total.min(config.min_in_sync.max(1) as usize) || (has_way_out && !serving(pass));
    if is_short {
        let reason = if count == 0 { super::NO_SOURCE } else { "TooFewReplicas" };
        let way_out = match has_way_out {
            true => format!("if no other returns, {}", remedy::describe(pass, config)),
            false => {
                format!("check the replicas' nodes and disks, and that node {} reaches them", pass.new.spec.node_id)
            }
        };
        return Some((reason, format!("{count} of {total} in-sync replicas can be reached; {way_out}")));
    }
    let rejects_io = |replica: &&Replica| {
        let reason = health::disk_failure(pass.observed, replica).and_then(|ready| DiskReason::parse(&ready.reason));
        matches!(reason, Some(DiskReason::DeviceFailed | DiskReason::DeviceReadOnly))
    };
    let last = reachable.first().filter(|_| reachable.iter().all(rejects_io))?;
    let message = format!(
        "every in-sync replica is on a disk that fails or does not complete I/O; restore the disk of {}, or add a disk so \
         that the readable data is copied",
        named(last)
    );
    Some(("DisksFailed", message))
}

/// Sets the condition `SnapshotsMissing`.
pub(super) fn snapshots(pass: &mut Pass<'_>, config: &VolumeConfig) {
    if let Some((is_blocked, message)) = crate::chain::shortfall(pass.observed, pass.name, config) {
        let reason = if is_blocked { REASON_BLOCKED } else { "Copying" };
        pass.set_condition(CONDITION_SNAPSHOTS_MISSING, true, reason, &message);
    } else {
        condition::remove(&mut pass.status().conditions, CONDITION_SNAPSHOTS_MISSING);
    }
}

/// A size in the notation of `kubectl`, such as `1.5Gi`.
fn quantity(size: i64) -> String {
    bytes(size).replace([' ', 'B'], "")
}

/// Why the replica is not a healthy in-sync replica. Returns `None` for a healthy in-sync replica, and for a replica
/// outside the in-sync set that is new or is being deleted.
fn problem(pass: &Pass<'_>, config: &VolumeConfig, replica: &Replica) -> Option<String> {
    let is_in_sync = config.is_in_sync(&replica.name_any());
    match (pass.fault(replica), replica.spec.last_failure.as_ref()) {
        _ if is_in_sync && pass.is_healthy(replica) => None,
        _ if !is_in_sync && (replica.is_deleting() || replenish::is_new(replica)) => None,
        _ if pass.is_discarded(&replica.name_any()) => Some(format!("{} is quarantined", named(replica))),
        (Some(fault), _) => Some(fault.to_string()),
        _ if is_in_sync => Some(format!("{} is disconnected from the engine", named(replica))),
        (None, Some(cause)) if !cause.message.is_empty() => {
            Some(format!("{} is out of sync ({})", named(replica), cause.message))
        }
        (None, _) => Some(format!("{} is out of sync", named(replica))),
    }
}

/// Sets the conditions `Rebuilding` and `ReplicaRemovalPending`.
pub(super) fn progress(pass: &mut Pass<'_>, config: &VolumeConfig) {
    let stays = |replica: &&Replica| pass.is_healthy(replica) && !evict::is_leaving(pass.observed, replica);
    let is_complete = spread::of(pass, pass.in_sync(config).filter(stays)) >= pass.new.spec.number_of_replicas as usize;
    if is_complete {
        pass.scheduled(Ok(()));
        condition::remove(&mut pass.status().conditions, CONDITION_REBUILDING);
    } else {
        let (reason, mut message) = next_rebuild(pass, config);
        if let Some(last) = pass.status().rebuild_failures.last() {
            let replica = &last.replica;
            let node = &last.node_id;
            let disk = &last.disk_id;
            let at = last.at.0;
            let cause = match &last.cause {
                cause if cause.out_of_space => "ran out of space",
                cause if cause.slow => "was too slow",
                _ => "failed to rebuild",
            };
            let detail = Some(&last.cause.message).filter(|text| !text.is_empty());
            message += &format!("; last failure: replica {replica} on {node}/{disk} {cause} at {at:.0}");
            message.extend(detail.map(|text| format!(" ({text})")));
        }
        pass.set_condition(CONDITION_REBUILDING, reason == REBUILDING, reason, &message);
    }
    match removal(pass, config) {
        Some((reason, message)) => pass.set_condition(CONDITION_REMOVAL_PENDING, true, reason, &message),
        None => _ = condition::remove(&mut pass.status().conditions, CONDITION_REMOVAL_PENDING),
    }
}

const REBUILDING: &str = "Rebuilding";
const PREPARING: &str = "a new replica is being prepared";

/// When the next rebuild begins, or why none can: a reason and a message.
fn next_rebuild(pass: &Pass<'_>, config: &VolumeConfig) -> (&'static str, String) {
    let volume = pass.name;
    if !pass.in_sync(config).any(|replica| pass.is_readable(replica)) {
        return (super::NO_SOURCE, no_source(pass, config));
    }
    if let Some(blocked) = pass.condition(CONDITION_DELETION_BLOCKED) {
        return ("Deleting", format!("volume {volume} is being deleted, so nothing is rebuilt: {}", blocked.message));
    }
    if serving(pass) && !config.rebuilding.is_empty() {
        let targets = config.rebuilding.join(", ");
        return (REBUILDING, format!("rebuilding {targets}; `addax volume show {volume}` shows the progress"));
    }
    if let Some(why) = attachment_obstacle(&pass.new).filter(|_| !pass.new.spec.node_id.is_empty() && !serving(pass)) {
        return ("EngineNotRunning", why.to_owned());
    }
    if pass.new.spec.node_id.is_empty() && !maintenance::rebuilds_offline(pass, config) {
        let command = format!("addax volume set {volume} --offline-rebuild true");
        return ("Detached", format!("the rebuild begins when the volume is attached, or after `{command}`"));
    }
    if pass.settings.concurrent_replica_rebuild_per_node_limit == 0 {
        let command = format!("addax setting set {CONCURRENT_REPLICA_REBUILD_PER_NODE_LIMIT} 1");
        return ("Disabled", format!("rebuilds are disabled; `{command}` enables them"));
    }
    let outside = || pass.replicas.values().filter(|replica| !config.is_in_sync(&replica.name_any()));
    let is_next = |replica: &&Replica| {
        replenish::may_join(pass, config, replica) && (replenish::is_new(replica) || pass.fault(replica).is_none())
    };
    let is_held_back = |replica: &&Replica| replenish::is_held_back(pass, config, replica);
    if let Some(next) = outside().filter(is_next).min_by_key(is_held_back) {
        if is_held_back(&next) {
            let until = hold_back::replica_until(next, &pass.settings, pass.now);
            let until = until.map_or_else(|| "its node is stable".to_owned(), |until| format!("{until:.0}"));
            let remedy = format!("check the storage link and the disk of node {}", next.spec.node_id);
            return ("HeldBack", format!("{} keeps failing and is held back until {until}; {remedy}", named(next)));
        }
        let backoff = replenish::not_before(pass, &next.name_any(), next).filter(|due| *due > pass.now);
        let remedy = health::fix_on_node(&next.spec.node_id);
        return match (backoff, pass.fault(next), health::agent_message(next)) {
            (Some(due), ..) => ("Backoff", format!("the next rebuild of {} begins at {due:.0}", named(next))),
            (None, Some(fault), "") if fault.cause == Cause::Starting => (REASON_PENDING, PREPARING.to_owned()),
            (None, Some(fault), _) => (REASON_PENDING, fault.with_remedy()),
            (None, None, "") => {
                (REASON_PENDING, format!("the rebuild of {} begins when its node has a free slot", named(next)))
            }
            (None, None, error) => (REASON_PENDING, format!("{} cannot be prepared ({error}); {remedy}", named(next))),
        };
    }
    if let Some((replica, due)) = replenish::awaited(pass, config) {
        let state = if pass.is_cut_off(replica) { "is unreachable" } else { "has failed" };
        let why =
            pass.fault(replica).map_or_else(|| format!("{} {state}", named(replica)), |fault| fault.with_remedy());
        let setting = REPLICA_REPLENISHMENT_WAIT_INTERVAL;
        return ("Waiting", format!("{why}; unless it returns, it is replaced at {due:.0} (setting {setting})"));
    }
    if let Some(no_place) = pass.condition(CONDITION_SCHEDULED).filter(|found| found.status == ConditionStatus::False) {
        let full = outside().map(|replica| (replica, replenish::missing_space(pass, config, replica)));
        let full = full.filter(|(_, missing)| *missing > 0).map(|(replica, missing)| {
            format!("{} is rebuilt when {} more are free on its disk; ", named(replica), bytes(missing))
        });
        return ("Unschedulable", full.take(1).chain([no_place.message.clone()]).collect());
    }
    match pass.in_sync(config).find_map(|replica| pass.fault(replica)) {
        Some(fault) => ("Waiting", fault.with_remedy()),
        None => (REASON_PENDING, PREPARING.to_owned()),
    }
}

/// Why no in-sync replica can be read, and what to do.
pub(super) fn no_source(pass: &Pass<'_>, config: &VolumeConfig) -> String {
    let fault = pass.in_sync(config).find_map(|replica| pass.fault(replica));
    let why = match fault {
        None => format!("replica {} was removed", config.in_sync.join(", ")),
        // The usual remedy does not apply, because `addax disk remove` never deletes the last in-sync replica.
        Some(fault) if matches!(fault.cause, Cause::Disk(_)) => format!("{fault}; restore the disk"),
        Some(fault) => fault.with_remedy(),
    };
    let way_out = remedy::describe(pass, config);
    format!("no in-sync replica can be reached: {why}; if no in-sync replica will return, {way_out}")
}

/// Why a replica that is evicted, deleted, surplus or on a failed disk is still there: a reason and a message.
fn removal(pass: &Pass<'_>, config: &VolumeConfig) -> Option<(&'static str, String)> {
    let unneeded = replenish::unneeded(pass, config);
    let last_copy = |replica: &&Replica| {
        loss::of_replica(pass.observed, replica, pass.now).obstacle(pass.observed, &replica.name_any(), pass.now)
    };
    if let Some(why) = unneeded.iter().find_map(last_copy) {
        return Some(("LastSnapshotReplica", why));
    }
    let deleting = pass.in_sync(config).filter(|replica| replica.is_deleting());
    let repairs = deleting.filter_map(|replica| integrity::awaited_repair(pass, config, replica));
    if let Some(why) =
        unneeded.iter().filter_map(|replica| integrity::removal_obstacle(pass, config, replica)).chain(repairs).next()
    {
        return Some((crate::repair_source::REASON, why));
    }
    for replica in unneeded {
        if let Some(snapshot) = loss::awaited_snapshot(pass.observed, replica, pass.now) {
            let name = snapshot.name_any();
            let progress = pass.condition(CONDITION_SNAPSHOTS_MISSING).map(|found| format!(": {}", found.message));
            let message = format!(
                "{} stays until the other replicas have copied snapshot {name}{}; to discard the snapshot instead, run \
                 `addax snapshot delete {name}`",
                named(replica),
                progress.unwrap_or_default()
            );
            return Some((crate::usability::REASON_COPYING_SNAPSHOTS, message));
        }
    }
    // Skip a replica that is being deleted and has left the membership record, because its own conditions report what
    // blocks the deletion.
    let is_pending = |(name, replica): &(&String, &Replica)| {
        evict::is_leaving(pass.observed, replica) && (config.names(name) || !replica.is_deleting())
    };
    let pending = || pass.replicas.iter().filter(is_pending).map(|(name, _)| name.clone());
    let names = patch::some(pending())?;
    if let Some(name) = pending().find(|name| pass.is_discarded(name)) {
        let command = format!("addax volume purge-quarantined {} --replica {name}", pass.name);
        return Some(("Quarantined", format!("replica {name} is quarantined; `{command}` removes it")));
    }
    let rebuild = pass.condition(CONDITION_REBUILDING).map(|found| found.message.clone());
    let fault = || pass.in_sync(config).find_map(|replica| pass.fault(replica)).map(|fault| fault.with_remedy());
    let rejected = pass.replicas.iter().filter(is_pending).find_map(|(name, replica)| {
        let engine = pass.engine.filter(|engine| !engine.spec.replica_addresses.contains_key(name))?;
        let error = Some(&pass.mode(replica)?.message).filter(|error| !error.is_empty())?;
        Some(format!(
            "the engine cannot remove replica {name} ({error}); {}",
            health::fix_on_node(&engine.spec.node_id)
        ))
    });
    if let Some(message) = rejected {
        return Some(("EngineFailed", message));
    }
    Some(match rebuild.or_else(fault) {
        Some(why) => (
            "NotRedundant",
            format!("replica {names} will be removed when enough other healthy replicas are in sync: {why}"),
        ),
        None => ("Removing", format!("replica {names} is being removed")),
    })
}
