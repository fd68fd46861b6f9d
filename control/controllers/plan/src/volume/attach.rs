//! Manages a volume's Engine: creates it to attach the volume, keeps its replicas and hosts up to date, and stops and
//! deletes it to detach the volume.
//!
//! *Rules.* An engine is started when the in-sync replicas are running. The start does not wait for replicas on dead
//! nodes. It waits a grace period for replicas that are still starting, because a short delay is cheaper than a
//! rebuild. After that period, one running replica is enough. An engine never moves: it is stopped, deleted and
//! recreated on the other node. An engine on a dead or [faulty](crate::failover) node is deleted without a clean close, and
//! only when its volume is to be detached or attached elsewhere.
//!
//! *Invariants.* A replica that the membership record names stays in the engine's list unless its object is being
//! deleted and healthy in-sync replicas remain. An engine that was started for maintenance never admits hosts: it is
//! replaced when a host's ticket arrives. `status.idleAfterEpoch` is cleared, and `status.inUse` is set, before an
//! engine for hosts is created.

use std::collections::BTreeMap;

use addax_api::access::{AttachedWith, Frontend};
use addax_api::engine::Mode;
use addax_api::volume::{
    CONDITION_ENGINE_READY, CONDITION_REPLICAS_READY, REASON_UNSUPPORTED, VolumeConfig, VolumeState,
};
use addax_api::volume_attachment::TicketType;
use addax_api::{
    DesiredState, Engine, EngineSpec, InstanceState, Replica, ReplicaAddress, ReplicaStatus, ResourceExt, condition,
    name,
};
use jiff::Timestamp;

use super::replenish;
use super::{Pass, hosts, members, process, remedy, report, revert};
use crate::model::action::{Action, Object};
use crate::model::observed::Tabled;
use crate::model::patch;
use crate::model::predicates::state_of;
use crate::model::predicates::wants_own_process;
use crate::{failover, health};

/// Time in seconds that an engine's start waits for replicas that are still starting.
const REPLICAS_GRACE_SECONDS: i64 = 10;
/// Time in seconds that an agent needs to check a disk and report a failure.
const DISK_CHECK_SECONDS: i64 = 8;
/// How long an engine may take to open the volume before that is reported as a failure, in seconds.
const OPEN_WITHIN_SECONDS: i64 = 10;
/// Reason of the condition `EngineReady`: the engine cannot open the volume although its in-sync replicas are healthy.
const OPEN_FAILED: &str = "OpenFailed";
/// Reason of the condition `EngineReady`: the engine cannot open the volume, and an in-sync replica is unhealthy.
const NOT_RUNNING: &str = "NotRunning";

pub(super) fn step(pass: &mut Pass<'_>, config: &VolumeConfig) {
    let wanted = pass.new.spec.node_id.clone();
    match pass.engine {
        None if wanted.is_empty() || pass.old.is_being_erased() => detached(pass),
        None => start(pass, config, &wanted),
        Some(engine) if engine.is_deleting() || engine.spec.node_id != wanted => detach(pass, engine),
        Some(engine) if has_moved_replica(pass, config, engine) || must_be_replaced(pass, engine) => {
            detach(pass, engine)
        }
        Some(engine) => keep(pass, config, engine),
    }
}

/// Maintains `status.attachedWith`, so that a replacement engine offers its hosts the same interface as its predecessor.
pub(super) fn record_settings(pass: &mut Pass<'_>) {
    let recorded = pass.status().attached_with.take();
    let Some(attachment) = pass.observed.attachments.get(pass.name) else { return };
    let running = pass.engine.filter(|engine| {
        let is_running = engine.status.as_ref().is_some_and(|status| status.current_state == InstanceState::Running);
        is_running && !engine.spec.maintenance && engine.spec.desire_state == DesiredState::Running
    });
    let served = attachment.spec.tickets.iter().filter(|&(name, ticket)| {
        let is_served = running.is_some_and(|engine| engine.spec.node_id == ticket.node_id);
        let was_served = recorded.as_ref().is_some_and(|recorded| recorded.tickets.contains(name));
        ticket.type_.is_for_hosts() && (is_served || was_served)
    });
    let tickets: Vec<String> = served.map(|(name, _)| name.clone()).collect();
    pass.status().attached_with = match running {
        _ if tickets.is_empty() => None,
        Some(engine) => Some(Box::new(AttachedWith {
            frontend: engine.spec.frontend,
            reservations: engine.spec.reservations,
            tickets,
        })),
        None => recorded.map(|recorded| Box::new(AttachedWith { tickets, ..*recorded })),
    };
}

/// Whether an in-sync replica has a different address from the one that the engine was given, because its disk has
/// moved. The engine keeps waiting for it at the old address, so the engine is replaced.
///
/// A replacement would remove a ublk disk, so the agent of such an engine reopens the mirror instead.
fn has_moved_replica(pass: &Pass<'_>, config: &VolumeConfig, engine: &Engine) -> bool {
    if engine.spec.frontend == Frontend::Ublk {
        return false;
    }
    config.in_sync.iter().any(|name| {
        let given = engine.spec.replica_addresses.get(name);
        let current = pass.replicas.get(name).and_then(|replica| replica.status.as_ref()?.address.as_ref());
        given.zip(current).is_some_and(|(given, current)| given.data() != *current)
    })
}

/// Whether a maintenance engine must be replaced by an engine that serves hosts, or the reverse because a restore needs
/// the volume. A revert is completed first.
fn must_be_replaced(pass: &Pass<'_>, engine: &Engine) -> bool {
    let types = || hosts::tickets(pass, &engine.spec.node_id).map(|ticket| ticket.type_);
    let has_hosts = types().any(TicketType::is_for_hosts);
    if !engine.spec.maintenance {
        let denies_hosts = pass.old.is_restoring() || (pass.old.is_loading() && !has_hosts);
        return denies_hosts && types().any(|type_| type_ == TicketType::Restore);
    }
    has_hosts && !revert::is_under_way(pass)
}

/// Whether the last engine could not open the volume for a reason that the replicas' health does not show.
pub(super) fn has_failed_to_open(pass: &Pass<'_>) -> bool {
    pass.condition(CONDITION_ENGINE_READY).is_some_and(|found| found.reason == OPEN_FAILED)
}

/// Whether the engine has not opened the volume in time, for any reason.
pub(super) fn cannot_open(pass: &Pass<'_>) -> bool {
    has_failed_to_open(pass) || pass.condition(CONDITION_ENGINE_READY).is_some_and(|found| found.reason == NOT_RUNNING)
}

/// Why the engine does not start or stop, and what to do.
fn engine_error(engine: &Engine) -> String {
    let name = engine.name_any();
    let node = &engine.spec.node_id;
    let status = engine.status.clone().unwrap_or_default();
    let remedy = match status.current_state {
        InstanceState::Unknown => health::revive_node(node),
        _ => health::fix_on_node(node),
    };
    let why = if status.message.is_empty() { status.current_state.as_str() } else { &status.message };
    format!("engine {name} on node {node}: {why}; {remedy}")
}

/// Sets the condition `EngineReady` of an engine that should be running.
fn report_engine(pass: &mut Pass<'_>, config: &VolumeConfig, engine: &Engine, state: InstanceState) {
    let due = patch::after(pass.since(CONDITION_ENGINE_READY), OPEN_WITHIN_SECONDS);
    let (reason, message) = match state {
        InstanceState::Running => {
            condition::remove(&mut pass.status().conditions, CONDITION_ENGINE_READY);
            return;
        }
        InstanceState::Unknown => ("NodeDown", engine_error(engine)),
        _ if let Some(status) = engine.status.as_ref().filter(|status| status.unsupported) => {
            let node = &engine.spec.node_id;
            let remedy = "detach the volume, then change it or use another node";
            (REASON_UNSUPPORTED, format!("node {node}: {}; {remedy}", status.message))
        }
        _ if !pass.in_sync(config).any(|replica| pass.is_readable(replica)) => {
            (super::NO_SOURCE, report::no_source(pass, config))
        }
        _ if pass.now < due => {
            pass.actions.push(Action::RequeueAt(due));
            ("Starting", format!("the engine is starting on node {}", engine.spec.node_id))
        }
        _ if !remedy::steps(pass, config).is_empty() => {
            let faults = pass.in_sync(config).filter_map(|replica| pass.fault(replica));
            let faults: Vec<String> = faults.map(|fault| fault.with_remedy()).collect();
            let unclean = if config.clean { "" } else { ", which was not closed cleanly" };
            let message = format!(
                "too few in-sync replicas can be read to open the volume{unclean}: {}; if they will not return, {}",
                faults.join("; "),
                remedy::describe(pass, config)
            );
            (NOT_RUNNING, message)
        }
        _ if pass.healthy(config) < config.in_sync.len() => (NOT_RUNNING, engine_error(engine)),
        _ => (OPEN_FAILED, engine_error(engine)),
    };
    pass.set_condition(CONDITION_ENGINE_READY, false, reason, &message);
}

fn detached(pass: &mut Pass<'_>) {
    forget_engine(pass);
    let status = pass.status();
    status.maintenance = false;
    status.state = VolumeState::Detached;
    status.current_node_id = String::new();
    status.endpoint = None;
    condition::remove(&mut status.conditions, CONDITION_REPLICAS_READY);
}

/// Removes the `EngineReady` condition after the engine is gone, unless the condition reports that the engine failed to
/// open the volume.
fn forget_engine(pass: &mut Pass<'_>) {
    if !has_failed_to_open(pass) {
        condition::remove(&mut pass.status().conditions, CONDITION_ENGINE_READY);
    }
}

/// Stops the engine cleanly, then deletes its object. The volume is detached only once the object is gone.
pub(super) fn detach(pass: &mut Pass<'_>, engine: &Engine) {
    let status = pass.status();
    status.state = VolumeState::Detaching;
    status.current_node_id = engine.spec.node_id.clone();
    status.endpoint = None;
    let stop_requested = engine.spec.desire_state == DesiredState::Stopped;
    if engine.status.as_ref().is_some_and(|status| !status.message.is_empty()) && !has_failed_to_open(pass) {
        pass.set_condition(CONDITION_ENGINE_READY, false, "Stopping", &engine_error(engine));
    }
    let node = engine.spec.node_id.as_str();
    if node != pass.new.spec.node_id && failover::is_faulty_node(pass.observed, pass.old, node, pass.now) {
        return abandon(pass, engine);
    }
    if engine.is_deleting() {
        return;
    }
    if let Some(draft) = &mut pass.engine_new {
        draft.spec.desire_state = DesiredState::Stopped;
    }
    let state = engine.status.as_ref().map_or(InstanceState::Stopped, |status| status.current_state);
    // An engine that has not started yet also reports `stopped`, so trust that state only if the stored spec already
    // requests the stop.
    let has_stopped = stop_requested && state == InstanceState::Stopped;
    if has_stopped || !pass.is_node_up(&engine.spec.node_id) {
        pass.engine_new = None;
        pass.actions.push(Action::Delete { object: engine.reference() });
    }
}

/// Deletes the Engine of a faulty node, which cannot close cleanly. The finalizer is removed here, because the Engine's
/// owner may be dead while its lease is still valid. If that manager runs, it stops the engine that has no object.
fn abandon(pass: &mut Pass<'_>, engine: &Engine) {
    if let Some(draft) = &mut pass.engine_new {
        draft.spec.desire_state = DesiredState::Stopped;
        patch::release(&mut draft.metadata);
    }
    if !engine.is_deleting() {
        pass.actions.push(Action::Delete { object: engine.reference() });
    }
}

/// Creates the Engine once its replicas are ready.
fn start(pass: &mut Pass<'_>, config: &VolumeConfig, node: &str) {
    let types: Vec<_> = hosts::tickets(pass, node).map(|ticket| ticket.type_).collect();
    let is_for_hosts = types.is_empty() || types.iter().any(|type_| type_.is_for_hosts());
    let is_restoring = pass.old.is_restoring();
    let maintenance = !is_for_hosts || is_restoring;
    let is_idle = maintenance && !is_restoring && !pass.old.is_loading();
    // A maintenance engine gets no frontend, because it may run on a node that does not support the volume's frontend.
    let frontend = if maintenance { Frontend::None } else { pass.new.frontend() };
    let removed = pass.new.removed_frontend().filter(|_| !maintenance);
    let unsupported = pass.observed.nodes.get(node).and_then(|node| node.frontend_obstacle(frontend)).or(removed);
    match &unsupported {
        Some(why) if pass.observed.nodes.get(node).is_some_and(addax_api::Node::has_data_plane_fault) => {
            pass.set_condition(CONDITION_ENGINE_READY, false, addax_api::node::CONDITION_DATA_PLANE_FAULT, why)
        }
        Some(why) => pass.set_condition(CONDITION_ENGINE_READY, false, REASON_UNSUPPORTED, why),
        None => forget_engine(pass),
    }
    let status = pass.status();
    status.maintenance = maintenance;
    status.in_use |= !maintenance;
    // A restore changes the data, as hosts do.
    status.idle_after_epoch = is_idle.then(|| status.idle_after_epoch.unwrap_or(config.epoch));
    status.state = VolumeState::Attaching;
    status.current_node_id = String::new();
    status.endpoint = None;
    if !pass.is_node_up(node) {
        let message = format!(
            "node {node}, where the volume is to be attached, does not respond; start it, or run `addax volume detach {}`",
            pass.name
        );
        pass.set_condition(CONDITION_REPLICAS_READY, false, "NodeDown", &message);
        return;
    }
    if !replicas_ready(pass, config) || process::lacks_image(pass).is_some() {
        return;
    }
    // Until an engine has served the hosts, a change of the volume's frontend takes effect without a detach.
    if unsupported.is_some() {
        pass.actions.push(Action::RequeueAt(patch::after(pass.now, 2)));
        return;
    }
    let (allowed_hosts, access_policy) = hosts::wanted(pass, node, frontend);
    let spec = EngineSpec {
        volume_name: pass.name.to_owned(),
        node_id: node.to_owned(),
        size: config.size,
        desire_state: DesiredState::Running,
        replica_addresses: recorded_addresses(pass, config),
        allowed_hosts,
        maintenance,
        access_policy,
        frontend,
        reservations: pass.new.has_reservations(),
        uuid: pass.old.uuid().to_owned(),
        checksums: pass.new.spec.checksums,
        write_through: pass.new.spec.write_through,
        sector_size: pass.new.spec.sector_size,
        reactors: pass.new.spec.reactors,
        encrypt_replica_traffic: pass.settings.replica_traffic_encryption,
        isolated: wants_own_process(pass.old, &pass.settings),
        image: pass.new.spec.engine_image.clone(),
    };
    let engine_name = name::engine_name(pass.name);
    let mut engine = Engine::new(&engine_name, spec);
    engine.metadata = pass.meta(&engine_name, true);
    pass.actions.push(Action::Create(Box::new(Object::Engine(engine))));
}

/// Whether the engine can start: all in-sync replicas are running, or the others are not worth waiting for.
fn replicas_ready(pass: &mut Pass<'_>, config: &VolumeConfig) -> bool {
    let mut running = 0;
    let mut awaited = Vec::new();
    for replica in &config.in_sync {
        let object = pass.replicas.get(replica);
        match object.map(|object| (state_of(object), pass.is_node_up(&object.spec.node_id))) {
            Some((InstanceState::Running, true)) => running += 1,
            Some((InstanceState::Error, _) | (_, false)) | None => {}
            Some(_) if object.is_some_and(|object| health::disk_failure(pass.observed, object).is_some()) => {}
            Some(_) if object.is_some_and(|object| pass.is_cut_off(object)) => {}
            Some(_) => awaited.push(replica.clone()),
        }
    }
    if running > 0 && awaited.is_empty() {
        pass.set_condition(CONDITION_REPLICAS_READY, true, "Ready", "");
        return true;
    }
    let message = match running {
        0 => report::no_source(pass, config),
        _ => format!("waiting for replica {} to start", awaited.join(", ")),
    };
    pass.set_condition(CONDITION_REPLICAS_READY, false, "Waiting", &message);
    let due = patch::after(pass.since(CONDITION_REPLICAS_READY), REPLICAS_GRACE_SECONDS);
    if running > 0 && due > pass.now {
        pass.actions.push(Action::RequeueAt(due));
    }
    running > 0 && due <= pass.now
}

/// Updates the engine's spec, and copies its state into the Volume status.
fn keep(pass: &mut Pass<'_>, config: &VolumeConfig, engine: &Engine) {
    let mut addresses = kept_addresses(pass, config, engine);
    if members::serving(pass) && !pass.old.is_being_erased() {
        replenish::choose_rebuild(pass, config, &mut addresses);
    }
    let hosts = hosts::kept(pass, engine);
    if let Some(draft) = &mut pass.engine_new {
        draft.spec.desire_state = DesiredState::Running;
        draft.spec.replica_addresses = addresses;
        (draft.spec.allowed_hosts, draft.spec.access_policy) = hosts;
        draft.spec.size = draft.spec.size.max(config.size);
    }
    let state = engine.status.as_ref().map_or(InstanceState::Stopped, |status| status.current_state);
    report_engine(pass, config, engine, state);
    let endpoint = hosts::endpoint(engine).filter(|_| !engine.spec.maintenance);
    let was_attached = pass.state() == VolumeState::Attached;
    let hosts_wait = !was_attached && !engine.spec.maintenance && hosts::wait(pass, engine);
    let is_idle = engine.spec.maintenance && !pass.old.is_restoring() && !pass.old.is_loading();
    let ready = condition::is_true(&pass.status().conditions, CONDITION_REPLICAS_READY);
    let status = pass.status();
    status.current_node_id = engine.spec.node_id.clone();
    status.maintenance = engine.spec.maintenance;
    status.idle_after_epoch = status.idle_after_epoch.filter(|_| is_idle);
    match state {
        InstanceState::Running if !hosts_wait => {
            status.state = VolumeState::Attached;
            status.endpoint = endpoint;
        }
        // The data plane is restarting or its node does not respond. Hosts wait and reconnect to the same endpoint.
        InstanceState::Starting | InstanceState::Unknown if was_attached => {}
        _ => {
            status.state = VolumeState::Attaching;
            status.endpoint = None;
        }
    }
    if !pass.in_sync(config).any(|replica| pass.is_readable(replica)) {
        // The conditions `EngineReady` and `Rebuilding` give the reason.
        condition::remove(&mut pass.status().conditions, CONDITION_REPLICAS_READY);
    } else if !ready && state == InstanceState::Running {
        pass.set_condition(CONDITION_REPLICAS_READY, true, "Ready", "");
    }
}

/// The replicas that the engine keeps: those that the membership record names, and those that the engine was given to
/// rebuild and that have not failed. A replica that is being deleted is dropped as soon as it may leave.
fn kept_addresses(pass: &Pass<'_>, config: &VolumeConfig, engine: &Engine) -> BTreeMap<String, ReplicaAddress> {
    let mut addresses = recorded_addresses(pass, config);
    for (name, known) in &engine.spec.replica_addresses {
        let usable = pass.replicas.get(name).is_some_and(|replica| replica.spec.failed_at.is_none());
        if usable || config.names(name) {
            let address = address_of(pass, name).unwrap_or_else(|| known.clone());
            addresses.insert(name.clone(), address);
        }
    }
    addresses.retain(|name, _| match pass.replicas.get(name) {
        Some(replica) if !replica.is_deleting() => true,
        // Drop an in-sync replica that is being deleted only while the engine runs, because only a running engine knows
        // whether it can reach the other replicas.
        Some(replica) => config.is_in_sync(name) && !(members::serving(pass) && can_leave(pass, config, replica)),
        None => config.names(name),
    });
    addresses
}

/// Whether an in-sync replica may be removed from the membership record. At least `minInSync` other in-sync replicas
/// must remain. They must be readable and must not be in the process of being deleted. An unhealthy replica, such as
/// one on a failed disk, counts only if the replica to remove is unreadable. The replica also stays while the others
/// need it for a repair, and while the volume is being reverted to a snapshot that it holds.
pub(crate) fn can_leave(pass: &Pass<'_>, config: &VolumeConfig, replica: &Replica) -> bool {
    let is_connected =
        |other: &Replica| !members::serving(pass) || pass.mode(other).is_some_and(|mode| mode.mode == Mode::RW);
    let can_take_over = |other: &&Replica| {
        let is_as_good = pass.is_healthy(other) || (pass.is_readable(other) && !pass.is_readable(replica));
        other.metadata.name != replica.metadata.name && !other.is_deleting() && is_connected(other) && is_as_good
    };
    let remaining = pass.in_sync(config).filter(can_take_over).count();
    let is_too_early = remaining == 1 && last_disk_checked_at(pass, replica).is_some_and(|due| due > pass.now);
    remaining >= config.min_in_sync.max(1) as usize
        && !is_too_early
        && !revert::needs(pass, replica)
        && super::integrity::awaited_repair(pass, config, replica).is_none()
}

/// For a healthy replica that is being deleted but not evicted, returns the time by which the agents will have checked
/// every disk at least once since the deletion request. Until then, the replica is not removed if only one other
/// replica would remain, because that replica's disk may have an undetected failure.
pub(super) fn last_disk_checked_at(pass: &Pass<'_>, replica: &Replica) -> Option<Timestamp> {
    let is_sound = pass.is_healthy(replica) && !crate::volume::evict::is_evicting(pass.observed, replica);
    let requested = replica.metadata.deletion_timestamp.as_ref().filter(|_| is_sound)?;
    Some(patch::after(requested.0, DISK_CHECK_SECONDS))
}

fn recorded_addresses(pass: &Pass<'_>, config: &VolumeConfig) -> BTreeMap<String, ReplicaAddress> {
    let named = config.in_sync.iter().chain(&config.rebuilding);
    named.filter_map(|name| Some((name.clone(), address_of(pass, name)?))).collect()
}

/// The address of a replica, if both its data address and its agent's address are known.
pub(crate) fn address_of(pass: &Pass<'_>, replica: &str) -> Option<ReplicaAddress> {
    let object = pass.replicas.get(replica)?;
    // After the replica's disk has moved, the status describes the old node until the new node has reported.
    let is_current =
        |status: &&ReplicaStatus| ["", &object.spec.node_id].contains(&status.instance_manager_name.as_str());
    let data = object.status.as_ref().filter(is_current)?.address.as_ref()?;
    let agent = pass.observed.agent_address(&object.spec.node_id)?;
    Some(ReplicaAddress::new(agent, data))
}
