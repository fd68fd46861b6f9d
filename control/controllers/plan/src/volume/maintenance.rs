//! Attaches a detached volume for maintenance. Only an engine takes snapshots, changes the membership record and
//! rebuilds replicas, so the volume is attached for that work, without hosts, and detached again afterwards (ADR 36).
//!
//! *Rules.* The volume gets this module's ticket while there is work that can make progress: a snapshot, an expansion,
//! a change of `minInSync`, the removal of a replica, a verification, the repair of unreadable blocks, or a rebuild.
//! A rebuild counts as work if offline rebuilding is enabled, if earlier
//! maintenance left the volume with too few in-sync replicas, or if a replica is being evicted or deleted, was rolled
//! back, or is on a failed disk that is still readable.
//!
//! *Invariants.* The ticket is removed as soon as another ticket can be served, so a user waits only for the engine to
//! close. A volume without a readable in-sync replica is not attached.

use addax_api::volume::{VolumeConfig, VolumeState};
use addax_api::volume_attachment::{Ticket, TicketParameters, TicketType};
use addax_api::{Node, Replica, ResourceExt};

use super::{replenish, spread};
use crate::model::action::Action;
use crate::model::observed::Tabled;
use crate::model::patch;
use crate::model::predicates::is_eligible;
use crate::scheduler::Place;
use crate::volume::evict::{self, is_evicting};
use crate::volume::{Pass, can_leave, expansion_needs_engine};
use crate::{failover, health, snapshot};

/// The name of this module's ticket.
pub(crate) const TICKET: &str = "maintenance";

/// Adds or removes this module's ticket.
pub(crate) fn step(pass: &mut Pass<'_>, config: &VolumeConfig) {
    let Some(old) = pass.observed.attachments.get(pass.name).filter(|attachment| !attachment.is_deleting()) else {
        return;
    };
    let is_own = |ticket: &Ticket| ticket.type_ == TicketType::Maintenance;
    let present = old.spec.tickets.values().find(|ticket| is_own(ticket));
    // Ignore tickets for nodes that are down, so that they cannot block the move of data off a failing disk.
    let is_viable = |ticket: &&Ticket| {
        is_eligible(pass.old, ticket) && (ticket.node_id == pass.old.spec.node_id || pass.is_node_up(&ticket.node_id))
    };
    let others = || old.spec.tickets.values().filter(|ticket| !is_own(ticket)).filter(is_viable);
    let is_idle = others().next().is_none() && !pass.old.is_being_erased();
    let has_hosts = others().any(|ticket| ticket.type_.is_for_hosts());
    // Maintenance begins only on a detached volume, so an engine that served hosts must close first.
    let may_begin = present.is_some() || pass.state() == VolumeState::Detached;
    let node = if is_idle && may_begin && has_work(pass, config) {
        let current = present.map(|ticket| ticket.node_id.clone());
        current.filter(|node| can_serve(pass, node)).or_else(|| place(pass, config))
    } else {
        None
    };
    let is_complete = spread::of_names(pass, &config.in_sync) >= pass.old.spec.number_of_replicas as usize;
    if is_complete || has_hosts {
        // Keep `restore_redundancy` set until the maintenance engine has closed, because a closing engine can still
        // remove a replica from the in-sync set.
        let is_closing = pass.status().maintenance && !has_hosts;
        pass.status().restore_redundancy = node.is_some() || is_closing;
    }
    let ticket =
        node.map(|node_id| Ticket { type_: TicketType::Maintenance, node_id, parameters: TicketParameters::default() });
    if ticket.as_ref() != present {
        let mut new = old.clone();
        new.spec.tickets.retain(|_, ticket| !is_own(ticket));
        new.spec.tickets.extend(ticket.map(|ticket| (TICKET.to_owned(), ticket)));
        pass.actions.extend(patch::patches(old, &new));
    }
}

fn has_work(pass: &mut Pass<'_>, config: &VolumeConfig) -> bool {
    if !pass.in_sync(config).any(|replica| pass.is_readable(replica)) {
        return false;
    }
    let leaves_record = |replica: &Replica| match config.is_in_sync(&replica.name_any()) {
        true => replica.is_deleting() && can_leave(pass, config, replica),
        false => config.names(&replica.name_any()) && evict::is_leaving(pass.observed, replica),
    };
    let is_urgent = |replica: &Replica| config.names(&replica.name_any()) || is_evicting(pass.observed, replica);
    pass.observed.snapshots.of_volume(pass.name).any(snapshot::needs_engine)
        || expansion_needs_engine(pass)
        || super::min_in_sync::needs_engine(pass, config)
        || super::integrity::needs_engine(pass, config)
        || pass.in_sync(config).any(|replica| health::is_rolled_back(pass.observed, replica))
        || pass.replicas.values().any(leaves_record)
        || replenish::removable(pass, config).into_iter().any(is_urgent)
        || can_rebuild(pass, config)
}

/// Whether missing replicas are rebuilt while the volume is detached.
pub(crate) fn rebuilds_offline(pass: &Pass<'_>, config: &VolumeConfig) -> bool {
    let must_move = |replica: &Replica| match config.is_in_sync(&replica.name_any()) {
        true => replica.is_deleting() || is_evicting(pass.observed, replica) || pass.is_at_risk(replica),
        false => !replica.is_deleting() && is_evicting(pass.observed, replica),
    };
    pass.old.spec.offline_replica_rebuilding.unwrap_or(pass.settings.offline_replica_rebuilding)
        || pass.old.status.as_ref().is_some_and(|status| status.restore_redundancy)
        || pass.replicas.values().any(must_move)
}

/// Whether the volume lacks a replica that can be rebuilt now. Sets the condition `Scheduled` if there is no disk for
/// it.
fn can_rebuild(pass: &mut Pass<'_>, config: &VolumeConfig) -> bool {
    if !rebuilds_offline(pass, config) {
        return false;
    }
    // A detached volume has no engine that would remove unavailable replicas from the in-sync set. These replicas count
    // as present until the replenishment interval has elapsed.
    let counts = |replica: &&Replica| match pass.is_readable(replica) {
        true => !evict::is_leaving(pass.observed, replica),
        false => replenish::awaited_until(pass, config, replica).is_some(),
    };
    let places: Vec<Place> = pass.in_sync(config).filter(counts).map(Place::of).collect();
    let members: Vec<String> = pass.in_sync(config).filter(counts).map(ResourceExt::name_any).collect();
    let mut outside = pass.replicas.values().filter(|replica| !config.is_in_sync(&replica.name_any()));
    let can_join = outside.any(|replica| {
        replenish::may_join(pass, config, replica) && spread::needs(pass, &members, &replica.name_any())
    });
    let awaited = replenish::awaited(pass, config).map(|(_, due)| due);
    pass.actions.extend(awaited.map(Action::RequeueAt));
    if spread::of_names(pass, &members) >= pass.old.spec.number_of_replicas as usize {
        pass.scheduled(Ok(()));
        return false;
    }
    can_join || (awaited.is_none() && replenish::find_place(pass, config, places).is_some())
}

/// Chooses the node for the engine. The criteria, in order of priority, are that other nodes reach the node, and
/// that it is not cordoned and has an in-sync replica that is not leaving.
fn place(pass: &Pass<'_>, config: &VolumeConfig) -> Option<String> {
    let rank = |(name, node): &(&str, &Node)| {
        let local = pass.in_sync(config).find(|replica| replica.spec.node_id == *name);
        let is_leaving = local.is_some_and(|replica| evict::is_leaving(pass.observed, replica));
        (failover::is_isolated(node), node.is_cordoned(), local.is_none(), is_leaving, local.map(ResourceExt::name_any))
    };
    let able = pass.observed.nodes.entries().filter(|(name, node)| !node.is_witness() && can_serve(pass, name));
    able.min_by_key(rank).map(|(name, _)| name.to_owned())
}

/// Whether the node's manager is alive, its agent responds, its data plane can start, and it is not cut off from the
/// replicas.
fn can_serve(pass: &Pass<'_>, name: &str) -> bool {
    pass.is_node_up(name)
        && !failover::is_faulty_node(pass.observed, pass.old, name, pass.now)
        && pass.observed.nodes.get(name).is_some_and(Node::is_operational)
}
