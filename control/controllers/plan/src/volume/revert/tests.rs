use super::*;
use crate::model::observed::Observed;
use crate::testing::builders::{
    agent, at, attachment, calls, engine, failure, node, observed, replica, snapshot, volume,
};
use crate::volume::plan;
use addax_api::engine::Mode;
use addax_api::volume::VolumeState;
use std::sync::Arc;

const MODES: [(&str, Mode); 2] = [("a", Mode::RW), ("b", Mode::RW)];

/// A detached volume with two replicas, a snapshot on both, and a revert request.
fn asked() -> Observed {
    let seen = observed()
        .with(node("n1"))
        .with(node("n2"))
        .with(agent("n1"))
        .with(volume("v").in_sync(&["a", "b"]).state(VolumeState::Detached))
        .with(attachment("v"))
        .with(snapshot("s", "v").taken(1, &["a", "b"]))
        .with(replica("a", "v").on("n1", "d").running())
        .with(replica("b", "v").on("n2", "d").running());
    request(seen, "r1", "s")
}

fn request(seen: Observed, id: &str, snapshot: &str) -> Observed {
    change(seen, |volume| {
        let id = id.to_owned();
        let snapshot = snapshot.to_owned();
        volume.spec.number_of_replicas = 2;
        volume.spec.revert = Some(RevertRequest { id, snapshot, not_after: Some(Time(at(50))) });
    })
}

fn change(mut seen: Observed, change: impl FnOnce(&mut Volume)) -> Observed {
    let mut object = seen.volumes.get("v").unwrap().clone();
    change(&mut object);
    seen.volumes.put(Arc::new(object));
    seen
}

/// The engine runs on n1 at the epoch of the record, for these hosts.
fn open(seen: Observed, epoch: u64, hosts: &[&str]) -> Observed {
    let mut seen = seen.with(engine("v").on("n1").replicas(&["a", "b"]).modes(&MODES));
    let mut object = seen.engines.get("v-e").unwrap().clone();
    let status = object.status.get_or_insert_default();
    status.epoch = epoch;
    status.allowed_hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
    object.spec.allowed_hosts.clone_from(&status.allowed_hosts);
    seen.engines.put(Arc::new(object));
    change(seen, |volume| {
        volume.spec.node_id = "n1".to_owned();
        let status = volume.status.as_mut().unwrap();
        status.state = VolumeState::Attached;
        status.config.as_mut().unwrap().epoch = epoch;
    })
}

fn step(seen: &Observed, second: i64) -> (Observed, Vec<AgentCall>) {
    let actions = plan(seen, "v", at(second));
    (seen.apply(&actions), calls(&actions))
}

fn revert(seen: &Observed) -> RevertStatus {
    seen.volumes.get("v").unwrap().status.as_ref().unwrap().revert.clone().unwrap()
}

fn tickets(seen: &Observed) -> Vec<String> {
    seen.attachments.get("v").unwrap().spec.tickets.keys().cloned().collect()
}

fn head(calls: &[AgentCall]) -> String {
    match calls {
        [AgentCall::RevertVolume(revert)] => {
            assert_eq!(
                (revert.snapshot.as_str(), &revert.holders[..]),
                ("uuid-1", &["a".to_owned(), "b".to_owned()][..])
            );
            revert.head.clone()
        }
        other => panic!("one attempt is expected: {other:?}"),
    }
}

fn record(seen: Observed, head: &str, epoch: u64) -> Observed {
    change(seen, |volume| {
        let config = volume.status.as_mut().unwrap().config.as_mut().unwrap();
        config.epoch = epoch;
        config.snapshots.head = head.to_owned();
    })
}

#[test]
fn rule_19_a_detached_volume_is_attached_without_hosts_reverted_and_detached_again() {
    let (seen, none) = step(&asked(), 0);
    assert_eq!((revert(&seen).phase, none), (RevertPhase::Reverting, vec![]));
    assert_eq!(tickets(&seen), [TICKET]);
    assert!(seen.attachments.get("v").unwrap().spec.tickets[TICKET].parameters.allowed_hosts.is_empty());
    let (seen, first) = step(&open(seen, 4, &[]), 1);
    let name = head(&first);
    assert_eq!((revert(&seen).head, revert(&seen).epoch), (name.clone(), 4), "it is written down before");
    assert_eq!(head(&step(&seen, 2).1), name, "nobody knows yet: the same is asked again");
    // The revert is recorded, but is not reported as done until the volume is reopened.
    let (seen, none) = step(&record(seen, &name, 4), 3);
    assert_eq!((revert(&seen).phase, none, tickets(&seen).len()), (RevertPhase::Reverting, vec![], 1));
    let (seen, _) = step(&open(seen, 5, &[]), 4);
    assert_eq!(revert(&seen).phase, RevertPhase::Reverted);
    assert_eq!(tickets(&seen), [] as [String; 0]);
    // The same request is not carried out twice.
    assert_eq!(step(&seen, 5).1, []);
    let (seen, _) = step(&request(seen, "r2", "s"), 6);
    assert_eq!((revert(&seen).id.as_str(), revert(&seen).phase), ("r2", RevertPhase::Reverting));
}

#[test]
fn a_deleted_replica_stays_in_sync_until_the_revert_to_its_snapshot_has_ended() {
    let keeps_a = |seen: &Observed| seen.engines.get("v-e").unwrap().spec.replica_addresses.contains_key("a");
    let seen = open(step(&asked(), 0).0, 4, &[]).with(snapshot("s", "v").taken(1, &["a"]));
    let (seen, _) = step(&seen.with(replica("a", "v").on("n1", "d").running().was_healthy(0).deleting()), 60);
    assert!(revert(&seen).is_under_way() && keeps_a(&seen));
    let without_revert = change(seen, |volume| {
        volume.spec.revert = None;
        volume.status.as_mut().unwrap().revert = None;
    });
    assert!(!keeps_a(&step(&without_revert, 61).0));
}

#[test]
fn rule_19_no_host_is_allowed_meanwhile_and_those_of_tickets_that_come_are_afterwards() {
    let (seen, _) = step(&asked(), 0);
    let seen = open(seen, 4, &["nqn.h"]);
    let mut held = seen.attachments.get("v").unwrap().clone();
    let cli = attachment("v").ticket_for("cli", TicketType::Api, "n1", &["nqn.h"]);
    let with_cli = observed().with(cli).attachments.get("v").unwrap().spec.tickets.clone();
    held.spec.tickets.extend(with_cli);
    let mut seen = seen;
    seen.attachments.put(Arc::new(held));
    let (seen, none) = step(&seen, 1);
    assert_eq!(none, [], "the agent has not told that they are gone");
    assert!(seen.engines.get("v-e").unwrap().spec.allowed_hosts.is_empty());
    let name = head(&step(&open(seen.clone(), 4, &[]), 2).1);
    let (seen, _) = step(&open(seen, 4, &[]), 2);
    let (seen, _) = step(&open(record(seen, &name, 4), 5, &[]), 3);
    assert_eq!((revert(&seen).phase, tickets(&seen)), (RevertPhase::Reverted, vec!["cli".to_owned()]));
    let (seen, _) = step(&seen, 4);
    assert_eq!(seen.engines.get("v-e").unwrap().spec.allowed_hosts, ["nqn.h"]);
}

#[test]
fn an_invalid_request_is_rejected_permanently_with_the_reason() {
    let cli = || attachment("v").ticket_for("cli", TicketType::Api, "n1", &["nqn.h"]);
    let cases = [
        (asked().with(cli()), "attached for host nqn.h (ticket cli)"),
        (open(asked(), 4, &["nqn.h"]), "still being detached from the hosts nqn.h"),
        (request(asked(), "r1", "x"), "has no snapshot \"x\""),
        (asked().with(snapshot("s", "w").taken(1, &["a"])), "volume v has no snapshot \"s\""),
        (asked().with(snapshot("s", "v")), "is not ready"),
        (asked().with(snapshot("s", "v").taken(1, &["a", "b"]).deleting()), "is being deleted"),
        (asked().with(snapshot("s", "v").taken(1, &["c"])), "spec.minInSync requires 1"),
        (asked().with(snapshot("s", "v").taken(1, &["a"]).status(|s| s.size = 1 << 30)), "volume (1048576 bytes)"),
    ];
    for (seen, why) in cases {
        let (seen, none) = step(&seen, 0);
        let answer = revert(&seen);
        assert!(answer.phase == RevertPhase::Rejected && answer.message.contains(why), "{why}: {answer:?}");
        assert!(none.is_empty() && !tickets(&seen).contains(&TICKET.to_owned()));
        assert_eq!(revert(&step(&seen.with(attachment("v")), 1).0), answer, "it does not happen later by itself");
    }
    let (late, _) = step(&asked(), 51);
    assert!(revert(&late).message.contains("notAfter"), "{:?}", revert(&late));
}

#[test]
fn a_request_from_an_old_manifest_is_not_carried_out_again() {
    let (first, _) = step(&request(asked(), "first", "missing"), 0);
    let (second, _) = step(&request(first, "second", "missing"), 1);
    let (again, _) = step(&request(second, "first", "s"), 2);
    let answer = revert(&again);
    assert!(answer.phase == RevertPhase::Rejected && answer.message.contains("an earlier request"), "{answer:?}");
}

#[test]
fn an_attempt_that_is_over_is_followed_by_another_one_until_the_time_is_up_and_the_record_has_the_last_word() {
    let (seen, _) = step(&asked(), 0);
    let (mut seen, first) = step(&open(seen, 4, &[]), 1);
    let name = head(&first);
    let target = CallTarget::Revert("v".to_owned(), name.clone());
    seen = seen.with(failure("n1", target.clone(), "replica 'b' has not taken it", 2));
    seen.agents.get_mut("n1").unwrap().failures.get_mut(&target).unwrap().over = true;
    let (seen, none) = step(&seen, 3);
    assert_eq!((none, revert(&seen).message.as_str()), (vec![], "replica 'b' has not taken it"));
    let (seen, second) = step(&seen, 6);
    let other = head(&second);
    assert!(other != name && revert(&seen).attempts == 2);
    let (seen, none) = step(&seen, WITHIN_SECONDS);
    assert_eq!((revert(&seen).phase, none), (RevertPhase::Failed, vec![]));
    let (seen, _) = step(&seen, WITHIN_SECONDS + 1);
    assert_eq!(tickets(&seen), [] as [String; 0]);
    let (seen, _) = step(&record(seen, &other, 5), WITHIN_SECONDS + 2);
    assert_eq!(revert(&seen).phase, RevertPhase::Reverted);
}

#[test]
fn a_revert_fails_immediately_if_the_agent_reports_corruption() {
    let (seen, _) = step(&asked(), 0);
    let (seen, first) = step(&open(seen, 4, &[]), 1);
    let target = CallTarget::Revert("v".to_owned(), head(&first));
    let mut seen = seen.with(failure("n1", target.clone(), "the snapshot is corrupt", 9));
    seen.agents.get_mut("n1").unwrap().failures.get_mut(&target).unwrap().corrupt = true;
    let failed = revert(&step(&seen, 3).0);
    assert_eq!((failed.phase, failed.message.as_str()), (RevertPhase::Failed, "the snapshot is corrupt"));
}

#[test]
fn a_revert_whose_node_dies_goes_on_elsewhere() {
    let (seen, _) = step(&asked(), 0);
    assert_eq!(seen.attachments.get("v").unwrap().spec.tickets[TICKET].node_id, "n1");
    let (seen, _) = step(&seen.with(node("n1").dead()).me("n2"), 1);
    assert_eq!(seen.attachments.get("v").unwrap().spec.tickets[TICKET].node_id, "n2");
}

#[test]
fn a_volume_that_is_being_restored_can_be_reverted_only_to_its_restore_point() {
    for (point, phase) in [("other", RevertPhase::Rejected), ("s", RevertPhase::Reverting)] {
        let status = addax_api::restore::RestoreStatus { snapshot: point.to_owned(), ..Default::default() };
        let waiting_host = attachment("v").ticket_for("cli", TicketType::Api, "n1", &["nqn.host"]);
        let seen = change(asked().with(waiting_host), |volume| {
            volume.status.as_mut().unwrap().restore = Some(status.into());
        });
        assert_eq!(revert(&step(&seen, 0).0).phase, phase);
    }
}

fn with_facts(seen: Observed, facts: addax_api::facts::VolumeFacts) -> Observed {
    let mut seen = seen;
    let mut object = seen.replicas.get("b").unwrap().clone();
    object.status.get_or_insert_default().facts = Some(Box::new(facts));
    seen.replicas.put(Arc::new(object));
    seen
}

#[test]
fn rule_30_a_revert_that_the_replicas_remember_is_rejected_without_its_status() {
    let facts = addax_api::facts::VolumeFacts { past_requests: vec!["revert/r1".to_owned()], ..Default::default() };
    let (seen, calls) = step(&with_facts(asked(), facts), 0);
    assert_eq!((revert(&seen).phase, calls), (RevertPhase::Rejected, vec![]));
}

#[test]
fn rule_30_a_revert_in_a_rolled_back_status_fails_if_a_host_was_admitted_later() {
    let (seen, _) = step(&asked(), 0);
    let facts = addax_api::facts::VolumeFacts { epoch: 9, host_epoch: 9, ..Default::default() };
    let (seen, calls) = step(&open(with_facts(seen, facts), 10, &[]), 1);
    assert_eq!(revert(&seen).phase, RevertPhase::Failed);
    assert!(!calls.iter().any(|call| matches!(call, AgentCall::RevertVolume(_))));
}

#[test]
fn rule_37_a_revert_ends_if_all_in_sync_replicas_are_damaged() {
    use addax_api::replica::{CONDITION_INSTANCE_READY, REASON_DAMAGED};
    let damage = |mut seen: Observed, name: &str| {
        seen.edit::<addax_api::Replica>(name, |replica| {
            let status = replica.status.as_mut().unwrap();
            status.current_state = InstanceState::Error;
            addax_api::condition::set(
                &mut status.conditions,
                CONDITION_INSTANCE_READY,
                false,
                REASON_DAMAGED,
                "",
                at(0),
            );
        });
        seen
    };
    let (accepted, _) = step(&damage(asked(), "a"), 0);
    assert_eq!(revert(&accepted).phase, RevertPhase::Reverting);
    for (seen, phase) in [(damage(asked(), "a"), RevertPhase::Rejected), (accepted, RevertPhase::Failed)] {
        let (seen, _) = step(&damage(seen, "b"), 1);
        assert_eq!((revert(&seen).phase, tickets(&seen).len()), (phase, 0));
        assert!(revert(&seen).message.contains("`addax volume export v --snapshot s --to FILE`"));
    }
}
