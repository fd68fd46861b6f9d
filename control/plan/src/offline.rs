//! Rebuilds of a volume that nobody has attached: only an engine can copy, so it is attached for them, without hosts.
//!
//! *Rules.* That is done when a copy is to be evicted, and, if the volume wants it, when it lacks a copy and there is a replica
//! to rebuild or a place for one. The record of a detached volume knows of no losses: a copy counts as lacking when its node
//! was waited for long enough. The ticket has the lowest priority, and goes as soon as somebody else has one.

use std::collections::BTreeMap;

use addax_api::volume::{VolumeConfig, VolumeState};
use addax_api::volume_attachment::{Ticket, TicketParameters, TicketType};
use addax_api::{Replica, ResourceExt};

use crate::action::Action;
use crate::evict::is_evicting;
use crate::observed::Tabled;
use crate::scheduler::{Place, Scheduler};
use crate::volume::Pass;
use crate::{replenish, write};

/// The name of this module's ticket.
pub(crate) const TICKET: &str = "offline-rebuild";

/// Puts this module's ticket in or takes it away.
pub(crate) fn step(pass: &mut Pass<'_>, config: &VolumeConfig) {
    let Some(old) = pass.observed.attachments.get(pass.name).filter(|attachment| !attachment.is_deleting()) else {
        return;
    };
    let is_own = |ticket: &Ticket| ticket.type_ == TicketType::OfflineRebuild;
    let others = !old.spec.tickets.values().all(is_own);
    let wanted = !others && !pass.old.is_deleting() && pass.state() != VolumeState::Deleting;
    let present = old.spec.tickets.values().find(|ticket| is_own(ticket));
    let node = match wanted && (has_something_to_move(pass) || can_be_mended(pass, config)) {
        true => {
            present.map(|ticket| ticket.node_id.clone()).filter(|node| can_serve(pass, node)).or(place(pass, config))
        }
        false => None,
    };
    let ticket = node.map(|node_id| Ticket {
        type_: TicketType::OfflineRebuild,
        node_id,
        parameters: TicketParameters::default(),
    });
    if ticket.as_ref() == present {
        return;
    }
    let mut new = old.clone();
    let tickets: BTreeMap<String, Ticket> = ticket.map(|ticket| (TICKET.to_owned(), ticket)).into_iter().collect();
    new.spec.tickets.retain(|_, ticket| !is_own(ticket));
    new.spec.tickets.extend(tickets);
    pass.actions.extend(write::patches(old, &new));
}

fn has_something_to_move(pass: &Pass<'_>) -> bool {
    pass.replicas.values().any(|copy| !copy.is_deleting() && is_evicting(pass.observed, copy))
}

/// Whether the volume lacks a copy that it can get, and wants it now.
fn can_be_mended(pass: &mut Pass<'_>, config: &VolumeConfig) -> bool {
    if !pass.old.spec.offline_replica_rebuilding.unwrap_or(pass.settings.offline_replica_rebuilding) {
        return false;
    }
    let (members, others): (Vec<&Replica>, Vec<&Replica>) =
        pass.replicas.values().partition(|copy| config.is_in_sync(&copy.name_any()));
    let given_up_at = |copy: &Replica| replenish::given_up_at(pass, &copy.spec.node_id);
    let counts = |copy: &&Replica| !copy.is_deleting() && given_up_at(copy).is_none_or(|due| due > pass.now);
    let next = members.iter().filter_map(|copy| given_up_at(copy)).filter(|due| *due > pass.now).min();
    let places: Vec<Place> = members.into_iter().filter(counts).map(Place::of).collect();
    let lacks = places.len() < pass.old.spec.number_of_replicas as usize;
    let has_place =
        || Scheduler::new(pass.observed, &pass.settings, pass.now).place(&replenish::request(pass, places)).is_ok();
    let can = lacks && (others.iter().any(|copy| replenish::may_join(pass, copy)) || has_place());
    pass.actions.extend(next.map(Action::RequeueAt));
    can
}

/// Where to attach: beside a copy that stays, else beside any copy.
fn place(pass: &Pass<'_>, config: &VolumeConfig) -> Option<String> {
    let copies = pass.replicas.values().filter(|copy| config.is_in_sync(&copy.name_any()));
    let up = copies.filter(|copy| can_serve(pass, &copy.spec.node_id));
    let is_cordoned =
        |copy: &Replica| pass.observed.nodes.get(&copy.spec.node_id).is_some_and(addax_api::Node::is_cordoned);
    let best = up.min_by_key(|copy| (is_evicting(pass.observed, copy), is_cordoned(copy), copy.name_any()));
    best.map(|copy| copy.spec.node_id.clone())
}

/// Whether the node's manager lives, and its agent answers.
fn can_serve(pass: &Pass<'_>, node: &str) -> bool {
    pass.is_node_up(node) && replenish::given_up_at(pass, node).is_none()
}
