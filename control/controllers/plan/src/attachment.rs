//! VolumeAttachment: selects the ticket that determines where a volume is attached.
//!
//! *Rules.* A volume stays on its node as long as any ticket requests that node. A new node is chosen only when the
//! volume is detached: the ticket with the highest priority wins, and the smallest name breaks ties. A volume therefore
//! never moves under a workload: the old ticket is removed, the volume is fully detached, and then the next ticket
//! wins. The tickets of hosts are ignored until a restore from a backup is complete, or the volume is loading.
//!
//! *Failover.* If all host tickets for a [faulty](crate::failover) node allow it, they are changed to a node with an in-sync
//! replica. The volume then moves there directly, and its new epoch fences an engine that is only partitioned.
//!
//! *Invariant.* The choice is written to `Volume.spec.nodeID` with the volume's resourceVersion as a precondition.
//!
//! *Failures.* The status of every unsatisfied ticket gives the reason.

use std::collections::BTreeMap;

use addax_api::volume::VolumeState;
use addax_api::volume_attachment::{TICKET_CLI, Ticket, TicketStatus, TicketType};
use addax_api::{NAMESPACE, ResourceExt, Volume, VolumeAttachment, VolumeAttachmentStatus};
use jiff::Timestamp;

use crate::failover::{self, Destination};
use crate::model::action::{Action, Severity};
use crate::model::observed::{Observed, Tabled};
use crate::model::patch;
use crate::model::predicates::{attachment_obstacle, held, is_eligible, restore_obstacle, source_obstacle};

/// Plans the actions for a VolumeAttachment.
pub fn plan(observed: &Observed, name: &str, now: Timestamp) -> Vec<Action> {
    let (Some(old), Some(volume)) = (observed.attachments.get(name), observed.volumes.get(name)) else {
        return Vec::new();
    };
    let failover = fail_over(observed, volume, old, now);
    if let Some((from, to)) = failover.filter(|(_, to)| to.not_before <= now) {
        return move_tickets(volume, old, from, to.node);
    }
    let node = desired_node(observed, volume, old, now);
    let mut attached = volume.clone();
    attached.spec.node_id = node.to_owned();
    let mut new = old.clone();
    let tickets: BTreeMap<String, TicketStatus> = old
        .spec
        .tickets
        .iter()
        .map(|(id, ticket)| (id.clone(), ticket_status(observed, volume, old, node, (id, ticket), now)))
        .collect();
    new.status.get_or_insert_default().tickets = tickets;
    let mut actions = patch::patches(volume, &attached);
    actions.extend(patch::patches(old, &new));
    actions.extend(failover.map(|(_, to)| Action::RequeueAt(to.not_before)));
    actions
}

/// Returns a faulty node whose tickets may move, and their destination.
fn fail_over<'a>(
    observed: &'a Observed,
    volume: &Volume,
    attachment: &'a VolumeAttachment,
    now: Timestamp,
) -> Option<(&'a str, Destination<'a>)> {
    let tickets = attachment.spec.tickets.values();
    let tickets = tickets.filter(|ticket| ticket.type_.is_for_hosts() && ticket.parameters.failover);
    let nodes = tickets.map(|ticket| ticket.node_id.as_str());
    let mut movable = nodes.filter(|node| failover::may_move_tickets(observed, volume, node));
    movable.find_map(|node| Some((node, failover::destination(observed, volume, node, now)?)))
}

/// Moves the tickets that allow it from one node to another.
fn move_tickets(volume: &Volume, old: &VolumeAttachment, from: &str, to: &str) -> Vec<Action> {
    let mut moved = old.clone();
    for ticket in moved.spec.tickets.values_mut().filter(|ticket| ticket.node_id == from && ticket.parameters.failover)
    {
        to.clone_into(&mut ticket.node_id);
    }
    let message = format!(
        "the volume moves from node {from} to node {to}, because node {from} is down or cut off from the replicas; \
         check that node and its storage link with `addax node show {from}`"
    );
    let mut actions = patch::patches(old, &moved);
    actions.push(patch::event(volume, Severity::Warning, "Failover", message));
    actions
}

/// Returns the node to attach the volume to, or an empty string if it should be detached.
fn desired_node<'a>(
    observed: &Observed,
    volume: &'a Volume,
    attachment: &'a VolumeAttachment,
    now: Timestamp,
) -> &'a str {
    let current = volume.spec.node_id.as_str();
    let tickets = || attachment.spec.tickets.iter().filter(|(_, ticket)| is_eligible(volume, ticket));
    if tickets().any(|(_, ticket)| ticket.node_id == current) {
        return current;
    }
    // A failover skips the detached state, which the faulty node's manager would have to record.
    let may_choose = match current {
        "" => can_attach(observed, volume),
        _ => held(volume).is_none() && failover::successor(observed, volume, now).is_some(),
    };
    if !may_choose {
        return "";
    }
    let able = |node: &str| observed.nodes.get(node).is_some() && observed.is_alive(node, now);
    let known = tickets().filter(|(_, ticket)| able(&ticket.node_id));
    // The smallest name wins among equal priorities. Because this takes the maximum, names are compared in reverse.
    let winner = known.max_by(|(a_id, a), (b_id, b)| {
        let by_priority = a.type_.priority().cmp(&b.type_.priority());
        by_priority.then_with(|| b_id.cmp(a_id))
    });
    winner.map_or("", |(_, ticket)| ticket.node_id.as_str())
}

/// Only a fully detached volume can be attached.
fn can_attach(observed: &Observed, volume: &Volume) -> bool {
    let detached = state(volume) == VolumeState::Detached && held(volume).is_none();
    detached && !volume.is_being_erased() && observed.engine_of(&volume.reference().name).is_none()
}

fn state(volume: &Volume) -> VolumeState {
    volume.status.as_ref().map_or(VolumeState::Creating, |status| status.state)
}

/// Returns instructions for withdrawing a ticket.
pub fn release(volume: &str, id: &str, ticket: &Ticket) -> String {
    match ticket.type_ {
        TicketType::Api if id == TICKET_CLI => format!("run `addax volume detach {volume}`"),
        TicketType::Api => format!("remove the ticket with `kubectl -n {NAMESPACE} edit axva {volume}`"),
        TicketType::CsiAttacher => format!(
            "stop the pods that use the volume (`kubectl -n {NAMESPACE} describe axv {volume}` lists them), or run \
             `addax volume detach {volume} --force` if they cannot stop"
        ),
        TicketType::Restore => "wait for the restore to end".to_owned(),
        TicketType::Maintenance | TicketType::SnapshotRevert => "wait for the maintenance to end".to_owned(),
    }
}

/// Why the tickets of a volume are not satisfied; `None` if any ticket is satisfied or the volume has no tickets.
pub(crate) fn obstacle(status: Option<&VolumeAttachmentStatus>) -> Option<&str> {
    let tickets = &status?.tickets;
    tickets
        .values()
        .next()
        .filter(|_| !tickets.values().any(|ticket| ticket.satisfied))
        .map(|first| first.message.as_str())
}

fn ticket_status(
    observed: &Observed,
    volume: &Volume,
    attachment: &VolumeAttachment,
    node: &str,
    (id, ticket): (&str, &Ticket),
    now: Timestamp,
) -> TicketStatus {
    let refused = |message: String| TicketStatus { satisfied: false, message };
    let wanted = ticket.node_id.as_str();
    let name = volume.name_any();
    let awaited = restore_obstacle(volume).or_else(|| source_obstacle(volume, wanted));
    if let Some(why) = awaited.filter(|_| ticket.type_.is_for_hosts()) {
        return refused(why);
    }
    if observed.nodes.get(wanted).is_none() {
        return refused(format!("there is no node {wanted}; to withdraw the request, {}", release(&name, id, ticket)));
    }
    if node != wanted && !observed.is_alive(wanted, now) {
        return refused(format!("node {wanted} does not respond; start it, or {}", release(&name, id, ticket)));
    }
    let holder = attachment.spec.tickets.iter().find(|(_, other)| other.node_id == node);
    if let Some((id, holder)) = holder.filter(|_| node != wanted) {
        let remedy = release(&name, id, holder);
        return refused(format!("the volume is attached to node {node} for ticket {id}; to detach it first, {remedy}"));
    }
    if let Some(why) = held(volume) {
        return refused(format!("the volume is on hold: {why}"));
    }
    let current = volume.status.as_ref().map_or("", |status| status.current_node_id.as_str());
    let denies_hosts = ticket.type_.is_for_hosts() && volume.status.as_ref().is_some_and(|status| status.maintenance);
    let waiting = |what: &str| match attachment_obstacle(volume) {
        Some(why) => refused(format!("{what}: {why}")),
        None => refused(what.to_owned()),
    };
    match state(volume) {
        VolumeState::Attached if node == wanted && current == wanted && !denies_hosts => {
            TicketStatus { satisfied: true, message: String::new() }
        }
        VolumeState::Creating => waiting("the volume is still being created"),
        VolumeState::Deleting => refused("the volume is being deleted".to_owned()),
        _ if volume.is_being_erased() && node.is_empty() => refused("the volume is being deleted".to_owned()),
        VolumeState::Detaching => waiting("the volume is still being detached"),
        _ => waiting("the volume is being attached"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::builders::{at, attachment, engine, node, observed, replica, volume};
    use addax_api::restore::{RestorePhase, RestoreStatus};
    use addax_api::volume_attachment::TicketType;
    use proptest::prelude::*;

    fn seen() -> Observed {
        observed().with(node("n1")).with(node("n2"))
    }

    fn chosen(observed: &Observed) -> String {
        let after = observed.clone().apply(&plan(observed, "v", at(0)));
        after.volumes.get("v").unwrap().spec.node_id.clone()
    }

    fn message(observed: &Observed, ticket: &str) -> String {
        let after = observed.clone().apply(&plan(observed, "v", at(0)));
        after.attachments.get("v").unwrap().status.as_ref().unwrap().tickets[ticket].message.clone()
    }

    fn detached() -> crate::testing::builders::VolumeBuilder {
        volume("v").in_sync(&["a"]).state(VolumeState::Detached)
    }

    #[test]
    fn the_highest_priority_wins_then_the_smallest_name() {
        let tickets = attachment("v")
            .ticket("b", TicketType::CsiAttacher, "n1")
            .ticket("c", TicketType::Api, "n2")
            .ticket("d", TicketType::Api, "n1");
        let seen = seen().with(detached()).with(tickets);
        assert_eq!(chosen(&seen), "n2");
        assert_eq!(
            chosen(&observed().with(node("n2")).with(detached()).with(attachment("v").ticket(
                "x",
                TicketType::Api,
                "n9"
            ))),
            ""
        );
    }

    #[test]
    fn hosts_wait_until_a_restore_is_complete() {
        let restored = || detached().change(|spec| spec.from_backup = Some(Default::default()));
        let host = || attachment("v").ticket("a", TicketType::Api, "n1");
        let mut seen = seen().with(restored()).with(host());
        assert_eq!(chosen(&seen), "");
        assert!(message(&seen, "a").starts_with("the volume is being restored from a backup"));
        assert_eq!(chosen(&seen.clone().with(restored().attached_to("n1"))), "");
        assert_eq!(chosen(&seen.clone().with(host().ticket("restore", TicketType::Restore, "n2"))), "n2");
        for (incomplete, node) in [(true, ""), (false, "n1")] {
            let phase = RestorePhase::Restored;
            let status = RestoreStatus { phase, initialized: true, incomplete, ..RestoreStatus::default() };
            seen.edit::<Volume>("v", |volume| volume.status.get_or_insert_default().restore = Some(status.into()));
            assert_eq!(chosen(&seen), node);
        }
    }

    #[test]
    fn only_the_node_of_an_imported_file_serves_hosts_until_the_source_is_loaded_or_abandoned() {
        let source = addax_api::restore::ImportSource {
            url: "file:///disk".to_owned(),
            node_id: "n2".to_owned(),
            ..Default::default()
        };
        let host = |node| attachment("v").ticket("a", TicketType::Api, node);
        let mut seen = seen().with(detached()).with(host("n1"));
        seen.edit::<Volume>("v", |volume| {
            let status = RestoreStatus { phase: RestorePhase::Loading, ..RestoreStatus::default() };
            volume.spec.import_from = Some(source.into());
            volume.status.get_or_insert_default().restore = Some(status.into());
            volume.status.get_or_insert_default().uuid = "uuid".to_owned();
        });
        assert_eq!(chosen(&seen), "");
        assert!(message(&seen, "a").contains("node n2"));
        assert_eq!(chosen(&seen.clone().with(host("n2"))), "n2");
        for (given, confirmed, node) in [("another", true, ""), ("uuid", false, ""), ("uuid", true, "n1")] {
            seen.edit::<Volume>("v", |volume| {
                let requested_at = addax_api::Time(jiff::Timestamp::UNIX_EPOCH);
                volume.spec.abandon_source = given.to_owned();
                volume.status.get_or_insert_default().restore.get_or_insert_default().abandonment =
                    Some(addax_api::restore::Abandonment {
                        requested_at,
                        copied_at: None,
                        stalled_since: None,
                        confirmed,
                    });
            });
            assert_eq!(chosen(&seen), node);
        }
    }

    #[test]
    fn a_restore_does_not_delay_the_deletion_of_its_volume() {
        let seen = seen().with(attachment("v").ticket("restore", TicketType::Restore, "n1"));
        assert_eq!(chosen(&seen.with(detached().attached_to("n1").deleting())), "");
    }

    #[test]
    fn tickets_fail_over_only_if_all_allow_it_and_only_to_an_in_sync_replica() {
        let after = |lost: &[&str], allowed: &[&str]| {
            let tickets = attachment("v").ticket("a", TicketType::Api, "n1").ticket("b", TicketType::Api, "n1");
            let mut seen =
                seen().with(node("n3")).with(volume("v").in_sync(&["r1", "r3"]).attached_to("n1")).with(tickets);
            for number in 1..=3 {
                seen = seen.with(replica(&format!("r{number}"), "v").on(&format!("n{number}"), "d"));
            }
            seen = lost.iter().fold(seen, |seen, name| seen.with(node(name).dead()));
            seen.edit::<VolumeAttachment>("v", |attachment| {
                let tickets = attachment.spec.tickets.iter_mut();
                tickets.for_each(|(id, ticket)| ticket.parameters.failover = allowed.contains(&id.as_str()));
            });
            let after = seen.apply(&plan(&seen, "v", at(0)));
            Vec::from_iter(
                after.attachments.get("v").unwrap().spec.tickets.values().map(|ticket| ticket.node_id.clone()),
            )
        };
        assert_eq!(after(&["n1"], &["a", "b"]), ["n3", "n3"]);
        assert_eq!(after(&[], &["a", "b"]), ["n1", "n1"]);
        assert_eq!(after(&["n1"], &["a"]), ["n1", "n1"]);
        assert_eq!(after(&["n1", "n3"], &["a", "b"]), ["n1", "n1"]);
    }

    #[test]
    fn a_host_without_multipath_prevents_a_handover_and_a_failover() {
        for (single_path_host, destination) in [("host", None), ("former-host", Some("n2"))] {
            let mut seen = seen()
                .with(volume("v").in_sync(&["r1", "r2"]).attached_to("n1"))
                .with(attachment("v").ticket("a", TicketType::Api, "n1"))
                .with(replica("r1", "v").on("n1", "d"))
                .with(replica("r2", "v").on("n2", "d"))
                .with(node("n1").dead());
            seen.edit::<VolumeAttachment>("v", |attachment| {
                let parameters = &mut attachment.spec.tickets.get_mut("a").unwrap().parameters;
                parameters.failover = true;
                parameters.allowed_hosts = vec!["host".to_owned()];
                attachment.spec.devices.entry(single_path_host.to_owned()).or_default().single_path = true;
            });
            assert_eq!(failover::handover_destination(&seen, seen.volumes.get("v").unwrap(), at(0)), destination);
            let after = seen.apply(&plan(&seen, "v", at(0)));
            assert_eq!(after.attachments.get("v").unwrap().spec.tickets["a"].node_id, destination.unwrap_or("n1"));
        }
    }

    #[test]
    fn a_dead_node_wins_nothing() {
        let seen =
            seen().with(detached()).with(node("n2").dead()).with(attachment("v").ticket("a", TicketType::Api, "n2"));
        assert_eq!(chosen(&seen), "");
        assert_eq!(
            message(&seen, "a"),
            "node n2 does not respond; start it, or remove the ticket with `kubectl -n addax-system edit axva v`"
        );
        let other =
            seen.with(attachment("v").ticket("a", TicketType::Api, "n2").ticket("b", TicketType::CsiAttacher, "n1"));
        assert_eq!(chosen(&other), "n1");
    }

    #[test]
    fn an_attached_volume_stays_while_a_ticket_wants_it_there() {
        let both = attachment("v").ticket("a", TicketType::Api, "n2").ticket("z", TicketType::CsiAttacher, "n1");
        let seen = seen().with(volume("v").in_sync(&["a"]).attached_to("n1")).with(both);
        assert_eq!(chosen(&seen), "n1");
        assert!(message(&seen, "a").contains("attached to node n1 for ticket z"), "{}", message(&seen, "a"));
        assert_eq!(message(&seen, "z"), "");
        let moved = seen.with(attachment("v").ticket("a", TicketType::Api, "n2"));
        assert_eq!(chosen(&moved), "");
    }

    #[test]
    fn nothing_is_attached_before_the_volume_is_detached_in_full() {
        let desired = || attachment("v").ticket("a", TicketType::Api, "n2");
        let creating = seen().with(volume("v")).with(desired());
        assert_eq!(chosen(&creating), "");
        assert!(message(&creating, "a").contains("being created"));
        let engine_left = seen().with(detached()).with(desired()).with(engine("v").on("n1"));
        assert_eq!(chosen(&engine_left), "");
        let deleting = seen().with(detached().deleting()).with(desired());
        assert_eq!(chosen(&deleting), "");
        assert!(message(&deleting, "a").contains("being deleted"));
    }

    #[test]
    fn steady_state_needs_no_actions() {
        let seen = seen().with(detached()).with(attachment("v").ticket("a", TicketType::Api, "n2"));
        let seen = seen.clone().apply(&plan(&seen, "v", at(0)));
        assert_eq!(plan(&seen, "v", at(1)), []);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// The winner is always one of the tickets, and no ticket outranks it.
        #[test]
        fn no_ticket_outranks_the_winner(tickets in proptest::collection::btree_map("[a-d]{1,2}", (0..3_usize, 1..3_usize), 1..6)) {
            let types = [TicketType::Api, TicketType::CsiAttacher, TicketType::Maintenance];
            let mut requests = attachment("v");
            for (id, (type_, node)) in &tickets {
                requests = requests.ticket(id, types[*type_], &format!("n{node}"));
            }
            let best = tickets.iter().map(|(id, (type_, node))| (std::cmp::Reverse(types[*type_].priority()), id, node)).min().unwrap();
            prop_assert_eq!(chosen(&seen().with(detached()).with(requests)), format!("n{}", best.2));
        }
    }
}
