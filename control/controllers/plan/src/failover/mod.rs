//! Ensures that the faulty side leaves, and decides where a volume moves (rule 34; ADR 61 and ADR 62).
//!
//! *Rules.* A node is *faulty* for a volume if it is cut off from half of the in-sync replicas, or is down, and
//! another node can open the volume instead. `destination` determines both from the API objects alone, so every
//! manager reaches the same result, and the destination's manager needs nothing from the faulty node:
//! 1. It takes over the VolumeAttachment (`successor`), and moves the tickets and `spec.nodeID` to its own node.
//! 2. It thereby owns the Volume, deletes the old Engine without a clean close, and creates a new one.
//!
//! If the faulty node's manager runs, it withholds its engine's `verdict` meanwhile. `hold_back` delays the return
//! of nodes and replicas that fail repeatedly.
//!
//! *Invariants.* A move needs a report from the destination's side, so the complaints of the engine's node alone never
//! cause one. A volume that has not opened yet moves only to a strictly better node, so it cannot move in a circle.
//!
//! *Failures.* A report can be wrong or outdated. That costs a pause or a rebuild, but no data, because the next
//! engine's epoch fences the old one.

pub(crate) mod hold_back;
pub(crate) mod verdict;

use addax_api::reach::{CONDITION_STORAGE_REACHABLE, Link};
use addax_api::volume_attachment::{Ticket, TicketType};
use addax_api::{ConditionStatus, InstanceState, Node, Replica, ResourceExt, Volume, condition};
use jiff::{SignedDuration, Timestamp};

use crate::health::{self, Cause};
use crate::injected::Bug;
use crate::model::hash::hash;
use crate::model::kubernetes::moves_pods;
use crate::model::observed::Observed;
use crate::model::predicates::{held, source_obstacle};
use crate::node::system_disk;

/// Time within which a running node confirms a loss that another node has reported: one round of probes, and the
/// requests to the API server before and after it.
const CONFIRMS_WITHIN: SignedDuration = SignedDuration::from_millis(2500);

/// The node that can take a volume over from a faulty node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Destination<'a> {
    /// The node's name.
    pub(crate) node: &'a str,
    /// The volume must not move before this time, because the old node may still report that it is running.
    pub(crate) not_before: Timestamp,
}

/// Whether the node to which the volume is attached is down or cut off, and another node can open the volume.
pub fn is_faulty(observed: &Observed, volume: &Volume, now: Timestamp) -> bool {
    is_faulty_node(observed, volume, &volume.spec.node_id, now)
}

/// Like [`is_faulty`], for a node that has or requests the volume's engine.
pub(crate) fn is_faulty_node(observed: &Observed, volume: &Volume, node: &str, now: Timestamp) -> bool {
    destination(observed, volume, node, now).is_some_and(|found| found.not_before <= now)
}

/// Returns the best node to which the volume can move, if the node `from` is faulty.
pub(crate) fn destination<'a>(
    observed: &'a Observed,
    volume: &Volume,
    from: &str,
    now: Timestamp,
) -> Option<Destination<'a>> {
    let name = volume.metadata.name.as_deref().filter(|_| !from.is_empty())?;
    let config = volume.status.as_ref()?.config.as_ref()?;
    let members = || config.in_sync.iter().filter_map(|replica| observed.replicas.get(replica));
    let view = |replica: &Replica| observed.link(&replica.spec.node_id, from, now).map(|seen| seen.link);
    let is_witness = |replica: &Replica| view(replica).is_some_and(Link::is_lost);
    // A data plane that answers keeps serving without its manager (a majority keeps serving, rule 33).
    let is_down = !observed.is_alive(from, now) && !members().any(|replica| view(replica) == Some(Link::Reached));
    let is_down = is_down || observed.nodes.get(from).is_some_and(system_disk::prevents_restart);
    if !is_down && !members().any(is_witness) {
        return None;
    }
    let kept = members().filter(|replica| !is_cut(observed, from, &replica.spec.node_id, now)).count();
    if !is_down && 2 * kept > config.in_sync.len() {
        return None;
    }
    let reached = |node: &'a str| {
        members().filter(move |replica| {
            is_usable(observed, replica, now) && !is_cut(observed, node, &replica.spec.node_id, now)
        })
    };
    let needed = if is_down && config.clean { 1 } else { config.in_sync.len().div_ceil(2) };
    let engine = observed.engine_of(name).filter(|engine| engine.spec.node_id == from);
    let is_open = engine
        .and_then(|engine| engine.status.as_ref())
        .is_some_and(|status| status.current_state == InstanceState::Running && status.epoch == config.epoch);
    let old_score = (kept, peers(observed, from, now));
    let held_back = hold_back::nodes(observed, now);
    let evaluate = |node: &'a str| {
        let score = (reached(node).count(), peers(observed, node, now));
        let is_held_back = held_back.contains(node);
        let is_better = score > old_score || (score == old_score && is_open && !is_held_back);
        let not_before = if score.0 < needed {
            None
        } else if is_down {
            Some(Timestamp::MIN)
        } else if !reached(node).any(is_witness) {
            None
        } else if score.1 > 0 || kept == 0 || Bug::OwnNodeCounts.is_enabled() {
            (is_better || Bug::OwnNodeCounts.is_enabled()).then_some(Timestamp::MIN)
        } else {
            presumed_dead_at(observed, from, node, now)
        };
        // The hash spreads the volumes of a lost node, and does not change while they move.
        Some(((score.0, !is_held_back, score.1, hash(&[name, node])), Destination { node, not_before: not_before? }))
    };
    let can_serve = |node: &&str| {
        observed
            .nodes
            .get(node)
            .is_some_and(|node| node.is_ready() && node.frontend_obstacle(volume.frontend()).is_none())
    };
    let usable = members().filter(|replica| replica.spec.node_id != from && is_usable(observed, replica, now));
    let nodes = usable.map(|replica| replica.spec.node_id.as_str()).filter(can_serve);
    nodes.filter_map(evaluate).max_by_key(|(rank, _)| *rank).map(|(_, destination)| destination)
}

/// When a `witness` that reaches no other node may conclude that `node` has failed rather than its own link. Returns
/// `None` if another node reaches `node`, or if `node` has reported the same loss and is therefore running.
fn presumed_dead_at(observed: &Observed, node: &str, witness: &str, now: Timestamp) -> Option<Timestamp> {
    let seen = observed.link(witness, node, now)?;
    if observed.links_to(node, now).any(|(_, other)| other.link == Link::Reached) {
        return None;
    }
    match seen.link {
        Link::Refused => Some(Timestamp::MIN),
        _ if has_lost(observed, node, witness, now) => None,
        _ => seen.since.checked_add(CONFIRMS_WITHIN).ok(),
    }
}

/// Whether node `from` reports that it does not reach node `to`.
pub(crate) fn has_lost(observed: &Observed, from: &str, to: &str, now: Timestamp) -> bool {
    observed.link(from, to, now).is_some_and(|seen| seen.link.is_lost())
}

/// Whether either node reports that it does not reach the other. The last report of a dead node is too optimistic.
pub(crate) fn is_cut(observed: &Observed, one: &str, other: &str, now: Timestamp) -> bool {
    has_lost(observed, one, other, now) || has_lost(observed, other, one, now)
}

/// The number of other nodes that the node is known to reach.
fn peers(observed: &Observed, node: &str, now: Timestamp) -> usize {
    let peers = observed.reach_report(node, now).into_iter().flat_map(|report| &report.peers);
    peers.filter(|(peer, seen)| seen.link == Link::Reached && !has_lost(observed, peer, node, now)).count()
}

/// Whether an engine that reaches the replica's node can use the replica, at the latest once it has started.
fn is_usable(observed: &Observed, replica: &Replica, now: Timestamp) -> bool {
    health::fault(observed, replica, now).is_none_or(|fault| fault.is_readable() || fault.cause == Cause::Starting)
}

/// Whether most other nodes do not reach the node on the storage network.
pub fn is_isolated(node: &Node) -> bool {
    let conditions = node.status.as_ref().map_or(&[][..], |status| &status.conditions);
    condition::get(conditions, CONDITION_STORAGE_REACHABLE).is_some_and(|found| found.status == ConditionStatus::False)
}

fn host_tickets<'a>(observed: &'a Observed, volume: &Volume) -> impl Iterator<Item = &'a Ticket> + use<'a> {
    let attachment = observed.attachments.get(&volume.name_any());
    attachment.into_iter().flat_map(|found| found.spec.tickets.values()).filter(|ticket| ticket.type_.is_for_hosts())
}

/// Whether the managers may move all tickets of hosts away from the node. This also holds if none is left there.
///
/// A host without multipath also prevents a failover, which would otherwise follow every planned stop of the node.
pub(crate) fn may_move_tickets(observed: &Observed, volume: &Volume, node: &str) -> bool {
    let tickets = || host_tickets(observed, volume);
    let Some(attachment) = observed.attachments.get(&volume.name_any()) else { return false };
    tickets().any(|ticket| ticket.parameters.failover)
        && tickets().all(|ticket| attachment.spec.allows_failover(ticket) || ticket.node_id != node)
        && !volume.frontend().is_local()
        && !volume.is_being_erased()
}

/// Whether the volume's hosts leave the node if it is faulty, by a failover of their tickets or of their pods.
pub(crate) fn is_movable(observed: &Observed, volume: &Volume, node: &str) -> bool {
    let local = || host_tickets(observed, volume).filter(|ticket| ticket.node_id == node);
    let has_only_pods = local().next().is_some() && local().all(|ticket| ticket.type_ == TicketType::CsiAttacher);
    may_move_tickets(observed, volume, node) || (has_only_pods && moves_pods(observed, volume))
}

/// Returns the node to which the volume moves before a planned stop, if it may move. That is the destination of its failover,
/// so the nodes that stop must have no lease in `observed`.
pub fn handover_destination<'a>(observed: &'a Observed, volume: &Volume, now: Timestamp) -> Option<&'a str> {
    successor(observed, volume, now).filter(|node| held(volume).is_none() && source_obstacle(volume, node).is_none())
}

/// The node whose manager moves the volume's tickets, because the node of their usual owner is faulty.
pub(crate) fn successor<'a>(observed: &'a Observed, volume: &Volume, now: Timestamp) -> Option<&'a str> {
    let node = &volume.spec.node_id;
    let destination = destination(observed, volume, node, now)?;
    may_move_tickets(observed, volume, node).then_some(destination.node)
}
