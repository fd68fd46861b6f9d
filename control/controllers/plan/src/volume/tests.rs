use addax_api::engine::Mode;
use addax_api::volume::{CONDITION_DELETION_BLOCKED, Robustness};
use addax_api::volume_attachment::TicketType;
use addax_api::{InstanceState, Time};

use super::*;
use crate::testing::builders::{agent, at, attachment, engine, node, observed, replica, setting, snapshot, volume};

const GIB: i64 = 1 << 30;

/// Three nodes with a disk each.
fn nodes() -> Observed {
    ["n1", "n2", "n3"].iter().fold(observed(), |seen, name| seen.with(node(name).disk("d", 100 * GIB)))
}

/// A volume with replicas a, b, c in sync and running on n1, n2, n3.
fn detached() -> Observed {
    nodes()
        .with(attachment("v"))
        .with(volume("v").in_sync(&["a", "b", "c"]).state(VolumeState::Detached))
        .with(replica("a", "v").on("n1", "d").running().was_healthy(0))
        .with(replica("b", "v").on("n2", "d").running().was_healthy(0))
        .with(replica("c", "v").on("n3", "d").running().was_healthy(0))
}

/// The same, attached to n1.
fn attached() -> Observed {
    detached().with(volume("v").in_sync(&["a", "b", "c"]).attached_to("n1")).with(agent("n1")).with(
        engine("v").on("n1").replicas(&["a", "b", "c"]).modes(&[("a", Mode::RW), ("b", Mode::RW), ("c", Mode::RW)]),
    )
}

/// Attached; c has left the membership record, and the engine reports that.
fn degraded() -> Observed {
    attached().with(volume("v").in_sync(&["a", "b"]).attached_to("n1")).with(
        engine("v").on("n1").replicas(&["a", "b", "c"]).modes(&[("a", Mode::RW), ("b", Mode::RW), ("c", Mode::ERR)]),
    )
}

/// Attached; c has failed, and the engine has released it.
fn without_c() -> Observed {
    degraded().with(engine("v").on("n1").replicas(&["a", "b"]).modes(&[("a", Mode::RW), ("b", Mode::RW)]))
}

fn step(seen: Observed, now: i64) -> (Vec<Action>, Observed) {
    let actions = plan(&seen, "v", at(now));
    let after = seen.apply(&actions);
    (actions, after)
}

fn status(seen: &Observed) -> VolumeStatus {
    seen.volumes.get("v").unwrap().status.clone().unwrap_or_default()
}

fn created(actions: &[Action]) -> Vec<Replica> {
    let replicas = actions.iter().filter_map(|action| match action {
        Action::Create(object) => match object.as_ref() {
            Object::Replica(replica) => Some(replica.clone()),
            _ => None,
        },
        _ => None,
    });
    replicas.collect()
}

fn deleted(actions: &[Action]) -> Vec<String> {
    let names = actions.iter().filter_map(|action| match action {
        Action::Delete { object } => Some(object.name.clone()),
        _ => None,
    });
    names.collect()
}

fn message(seen: &Observed, type_: &str) -> String {
    condition::get(&status(seen).conditions, type_).map(|condition| condition.message.clone()).unwrap_or_default()
}

#[test]
fn a_new_volume_gets_its_attachment_and_all_its_replicas_at_once() {
    let (actions, after) = step(nodes().with(volume("v")), 0);
    let replicas = created(&actions);
    let mut places: Vec<&str> = replicas.iter().map(|replica| replica.spec.node_id.as_str()).collect();
    places.sort_unstable();
    assert_eq!(places, ["n1", "n2", "n3"]);
    assert!(replicas.iter().all(|replica| patch::is_held(&replica.metadata)));
    assert!(after.attachments.get("v").is_some());
    assert_eq!(status(&after).state, VolumeState::Creating);
    let (actions, after) = step(after, 1);
    assert_eq!(created(&actions), []);
    assert_eq!(step(after, 2).0, []);
}

#[test]
fn repeating_a_reconcile_on_the_same_cache_creates_no_duplicates() {
    let seen = nodes().with(volume("v"));
    let names = |seen: &Observed| -> Vec<String> {
        created(&plan(seen, "v", at(0))).iter().map(ResourceExt::name_any).collect()
    };
    assert_eq!(names(&seen), names(&seen));
    let later = seen.clone().with({
        let mut other = seen.volumes.get("v").unwrap().clone();
        other.metadata.resource_version = Some("2".to_owned());
        Raw(other)
    });
    assert!(names(&later).iter().all(|name| !names(&seen).contains(name)));
}

#[test]
fn after_an_interrupted_reconcile_only_missing_replicas_are_created() {
    let seen = nodes().with(volume("v"));
    let actions = plan(&seen, "v", at(0));
    let first_create = actions.iter().position(|a| matches!(a, Action::Create(o) if matches!(**o, Object::Replica(_))));
    let half = seen.apply(&actions[..=first_create.unwrap()]);
    let made: Vec<String> = half.replicas.names().map(str::to_owned).collect();
    assert_eq!(made.len(), 1);
    let rest: Vec<String> = created(&plan(&half, "v", at(0))).iter().map(ResourceExt::name_any).collect();
    assert_eq!(rest.len(), 2);
    assert!(rest.iter().all(|name| !made.contains(name)));
}

struct Raw(Volume);

impl crate::testing::builders::Part for Raw {
    fn put(self, observed: &mut Observed) {
        observed.volumes.put(std::sync::Arc::new(self.0));
    }
}

#[test]
fn without_space_for_all_replicas_none_is_created_and_the_reason_is_reported() {
    let (actions, after) = step(nodes().with(volume("v").replicas(4)), 0);
    assert_eq!(created(&actions), []);
    assert!(
        message(&after, CONDITION_SCHEDULED).contains("already holding a replica"),
        "{}",
        message(&after, CONDITION_SCHEDULED)
    );
    assert_eq!(step(after, 1).0, []);
}

#[test]
fn the_record_is_made_when_every_replica_runs_and_is_fresh() {
    let seen = nodes()
        .with(volume("v"))
        .with(attachment("v"))
        .with(replica("a", "v").on("n1", "d").running().fresh(true))
        .with(replica("b", "v").on("n2", "d").running().fresh(true));
    let waiting = seen.clone().with(replica("c", "v").on("n3", "d"));
    let (_, after) = step(waiting, 0);
    assert_eq!(status(&after).config, None);
    let (_, after) = step(seen.with(replica("c", "v").on("n3", "d").running().fresh(true)), 0);
    let config = status(&after).config.unwrap();
    assert_eq!(config.in_sync, ["a", "b", "c"]);
    assert_eq!((config.epoch, config.config_number, config.lineage.as_str()), (0, 1, "uid-v"));
    assert_eq!(status(&after).state, VolumeState::Detached);
}

#[test]
fn a_lost_record_is_never_reinitialized_while_a_replica_holds_data() {
    let seen = nodes()
        .with(volume("v"))
        .with(attachment("v"))
        .with(replica("a", "v").on("n1", "d").running().fresh(true))
        .with(replica("b", "v").on("n2", "d").running().fresh(false))
        .with(replica("c", "v").on("n3", "d").running().fresh(true));
    let (actions, after) = step(seen, 0);
    assert_eq!(status(&after).config, None);
    assert!(message(&after, CONDITION_INITIALIZED).contains("replica b was in use before"));
    assert!(deleted(&actions).is_empty() && created(&actions).is_empty());
}

#[test]
fn a_new_replica_on_a_dead_node_is_replaced_when_there_is_another_place() {
    let seen = nodes()
        .with(volume("v").replicas(2))
        .with(attachment("v"))
        .with(replica("a", "v").on("n1", "d").running().fresh(true))
        .with(replica("b", "v").on("n2", "d"))
        .with(node("n2").disk("d", 100 * GIB).dead());
    let (actions, _) = step(seen, 0);
    assert_eq!(created(&actions)[0].spec.node_id, "n3");
    assert_eq!(deleted(&actions), ["b"]);
}

#[test]
fn a_replica_of_unknown_content_on_a_dead_node_is_waited_for() {
    let seen = nodes()
        .with(volume("v").replicas(2))
        .with(attachment("v"))
        .with(replica("a", "v").on("n1", "d").running().fresh(true))
        .with(replica("b", "v").on("n2", "d").of_an_earlier_volume())
        .with(node("n2").disk("d", 100 * GIB).dead());
    let (actions, after) = step(seen, 0);
    assert_eq!(created(&actions), []);
    assert_eq!(deleted(&actions), [] as [&str; 0]);
    assert_eq!(status(&after).config, None);
}

#[test]
fn attaching_makes_an_engine_with_the_recorded_replicas_and_the_granted_hosts() {
    let tickets = attachment("v").ticket_for("cli", TicketType::Api, "n2", &["nqn.host"]).ticket_for(
        "other",
        TicketType::Api,
        "n3",
        &["nqn.other"],
    );
    let seen = detached()
        .with(tickets)
        .with(volume("v").in_sync(&["a", "b", "c"]).state(VolumeState::Detached).wanted_on("n2"));
    let (_, after) = step(seen, 0);
    let engine = after.engine_of("v").unwrap();
    assert_eq!(engine.spec.node_id, "n2");
    assert_eq!(engine.spec.replica_addresses.keys().collect::<Vec<_>>(), ["a", "b", "c"]);
    assert_eq!(engine.spec.allowed_hosts, ["nqn.host"]);
    assert_eq!(engine.spec.uuid, "uid-v");
    assert_eq!(status(&after).state, VolumeState::Attaching);
}

#[test]
fn a_host_comes_with_the_secret_of_the_volume_or_else_with_that_of_its_ticket() {
    let tickets = attachment("v").ticket_for("cli", TicketType::Api, "n1", &["nqn.a", "nqn.b"]);
    let mut seen = attached().with(engine("v").on("n1").replicas(&["a"])).with(tickets);
    let mut tickets = seen.attachments.get("v").unwrap().clone();
    tickets.spec.tickets.get_mut("cli").unwrap().parameters.host_secrets =
        ["nqn.a", "nqn.b", "nqn.unlisted"].map(|host| (host.to_owned(), "ticket".to_owned())).into();
    let mut volume = seen.volumes.get("v").unwrap().clone();
    volume.spec.host_secrets =
        [("nqn.a", "own"), ("nqn.unlisted", "own")].map(|(host, name)| (host.to_owned(), name.to_owned())).into();
    seen.attachments.put(tickets.into());
    seen.volumes.put(volume.into());
    let (_, after) = step(seen, 0);
    let secrets = &after.engine_of("v").unwrap().spec.access_policy.host_secrets;
    assert_eq!(serde_json::json!(secrets), serde_json::json!({"nqn.a": "own", "nqn.b": "ticket"}));
}

#[test]
fn hosts_follow_the_tickets_until_the_last_one_goes() {
    let hosts = |tickets| {
        let (_, after) = step(attached().with(engine("v").on("n1").replicas(&["a"]).host("nqn.old")).with(tickets), 0);
        after.engine_of("v").unwrap().spec.allowed_hosts.clone()
    };
    let ticket = |node, hosts: &[&str]| attachment("v").ticket_for("cli", TicketType::Api, node, hosts);
    assert_eq!(hosts(ticket("n1", &["nqn.new"])), ["nqn.new"]);
    assert_eq!(hosts(ticket("n1", &[])), [] as [&str; 0]);
    // The engine is about to be closed. Hosts must keep their commands queued, so they are not denied first.
    assert_eq!(hosts(ticket("n2", &["nqn.new"])), ["nqn.old"]);
    assert_eq!(hosts(attachment("v")), ["nqn.old"]);
}

#[test]
fn an_engine_waits_for_a_replica_that_may_still_come_but_not_for_a_dead_one() {
    let wanted = || detached().with(volume("v").in_sync(&["a", "b", "c"]).wanted_on("n1"));
    let slow = wanted().with(replica("c", "v").on("n3", "d"));
    let (actions, after) = step(slow, 0);
    assert!(after.engine_of("v").is_none());
    assert!(actions.contains(&Action::RequeueAt(at(10))));
    let (_, after) = step(after, 10);
    assert!(after.engine_of("v").is_some());
    let dead = wanted().with(replica("c", "v").on("n3", "d")).with(node("n3").disk("d", GIB).dead());
    assert!(step(dead, 0).1.engine_of("v").is_some());
}

#[test]
fn without_a_healthy_replica_the_volume_is_faulted_and_gets_no_engine() {
    let dead = ["n2", "n3"].iter().fold(detached(), |seen, name| seen.with(node(name).disk("d", GIB).dead()));
    let seen = dead
        .with(volume("v").in_sync(&["b", "c"]).wanted_on("n1"))
        .with(replica("b", "v").on("n2", "d").state(InstanceState::Unknown))
        .with(replica("c", "v").on("n3", "d").state(InstanceState::Unknown));
    let (_, after) = step(seen, 0);
    let (_, after) = step(after, 1000);
    assert!(after.engine_of("v").is_none());
    assert_eq!(status(&after).robustness, Robustness::Faulted);
}

#[test]
fn a_faulted_volume_suggests_only_a_running_replica_for_force_open() {
    for (in_sync, suggestion) in [(&["b", "c"][..], "--replica a`"), (&["c"], "bring back replica b")] {
        let seen = ["n2", "n3"]
            .iter()
            .fold(detached(), |seen, name| seen.with(node(name).disk("d", GIB).dead()))
            .with(volume("v").in_sync(in_sync).wanted_on("n1"))
            .with(replica("a", "v").on("n1", "d").running().was_healthy(0).failed(0))
            .with(replica("b", "v").on("n2", "d").was_healthy(0).state(InstanceState::Unknown))
            .with(replica("c", "v").on("n3", "d").state(InstanceState::Unknown));
        let conditions = status(&step(step(seen, 0).1, 20).1).conditions;
        assert!(conditions.iter().any(|found| found.message.contains(suggestion)), "{conditions:?}");
    }
}

#[test]
fn a_faulted_volume_suggests_the_replica_that_left_the_in_sync_set_last() {
    for (a_left, b_left, suggestion) in [(1, 2, "--replica b`"), (2, 1, "--replica a`"), (2, 2, "--replica REPLICA`")] {
        let seen = ["n2", "n3"]
            .iter()
            .fold(detached(), |seen, name| seen.with(node(name).disk("d", GIB).dead()))
            .with(volume("v").in_sync(&["c"]).wanted_on("n1"))
            // The later failure of `a` was a failed rebuild, which must not count.
            .with(replica("a", "v").on("n1", "d").running().was_healthy(0).out_of_sync_since(a_left).failed(9))
            .with(replica("b", "v").on("n1", "d").running().was_healthy(0).out_of_sync_since(b_left).failed(b_left))
            .with(replica("c", "v").on("n3", "d").state(InstanceState::Unknown));
        let conditions = status(&step(step(seen, 10).1, 30).1).conditions;
        assert!(conditions.iter().any(|found| found.message.contains(suggestion)), "{conditions:?}");
    }
}

#[test]
fn a_running_engine_makes_the_volume_attached_and_then_nothing_is_asked() {
    let (_, after) = step(attached(), 0);
    let now = status(&after);
    assert_eq!((now.state, now.robustness), (VolumeState::Attached, Robustness::Healthy));
    assert_eq!(now.endpoint.unwrap().nqn, "nqn.2026-11.io.addax:volume:v");
    assert_eq!(step(after, 5).0, []);
}

#[test]
fn a_data_plane_that_starts_again_leaves_the_volume_attached() {
    let (_, after) = step(attached(), 0);
    for state in [InstanceState::Starting, InstanceState::Unknown] {
        let seen = after.clone().with(engine("v").on("n1").replicas(&["a", "b", "c"]).state(state));
        let (_, after) = step(seen, 1);
        assert_eq!(status(&after).state, VolumeState::Attached);
        assert!(status(&after).endpoint.is_some());
    }
}

#[test]
fn detaching_stops_the_engine_then_removes_it_then_is_detached() {
    let (_, seen) = step(attached(), 0);
    let unwanted = {
        let mut other = seen.volumes.get("v").unwrap().clone();
        other.spec.node_id = String::new();
        Raw(other)
    };
    let (actions, after) = step(seen.with(unwanted), 1);
    assert_eq!(deleted(&actions), Vec::<String>::new());
    assert_eq!(after.engine_of("v").unwrap().spec.desire_state, addax_api::DesiredState::Stopped);
    assert_eq!(status(&after).state, VolumeState::Detaching);
    let stopped = after.with(engine("v").on("n1").stop_wanted().state(InstanceState::Stopped));
    let (actions, after) = step(stopped, 2);
    assert_eq!(deleted(&actions), ["v-e"]);
    assert_eq!(status(&after).state, VolumeState::Detaching);
    let mut gone = after;
    gone.engines.remove("v-e");
    let (_, after) = step(gone, 3);
    assert_eq!(status(&after).state, VolumeState::Detached);
    assert_eq!(step(after, 4).0, []);
}

#[test]
fn an_engine_on_a_dead_node_goes_only_when_the_volume_is_wanted_elsewhere() {
    let dead = attached()
        .with(node("n1").disk("d", GIB).dead())
        .with(engine("v").on("n1").replicas(&["a", "b"]).state(InstanceState::Unknown));
    let (actions, after) = step(dead.clone(), 0);
    assert_eq!(deleted(&actions), Vec::<String>::new());
    assert_eq!(status(&after).robustness, Robustness::Unknown);
    let moved = dead.with(volume("v").in_sync(&["a", "b", "c"]).attached_to("n1").wanted_on("n2"));
    let (actions, _) = step(moved, 0);
    assert_eq!(deleted(&actions), ["v-e"]);
}

#[test]
fn a_replica_that_is_out_fails_once_and_leaves_the_engine() {
    let (_, after) = step(degraded(), 5);
    let spec = after.replicas.get("c").unwrap().spec.clone();
    assert_eq!((spec.failed_at, spec.rebuild_retry_count), (Some(Time(at(5))), 0));
    assert!(!after.engine_of("v").unwrap().spec.replica_addresses.contains_key("c"));
    assert_eq!((status(&after).robustness, status(&after).healthy_replicas), (Robustness::Degraded, Some(2)));
    // The engine's status still lists it as out, so it is not reused before the engine has released it.
    let (_, again) = step(after, 6);
    assert_eq!(again.replicas.get("c").unwrap().spec.failed_at, Some(Time(at(5))));
    assert_eq!(again.replicas.get("c").unwrap().spec.rebuild_retry_count, 0);
}

#[test]
fn a_failed_replica_that_runs_again_is_used_before_a_new_one_is_made() {
    let seen = without_c()
        .with(node("n4").disk("d", 100 * GIB))
        .with(replica("c", "v").on("n3", "d").running().was_healthy(0).failed(5));
    let (actions, after) = step(seen, 6);
    assert_eq!(created(&actions), []);
    assert_eq!(after.replicas.get("c").unwrap().spec.failed_at, None);
    assert!(after.engine_of("v").unwrap().spec.replica_addresses.contains_key("c"));
    assert_eq!(step(after, 7).0, []);
}

#[test]
fn a_new_replica_is_made_only_after_the_wait_and_the_failed_one_stays_until_the_volume_is_complete() {
    let seen = without_c()
        .with(setting("replica-replenishment-wait-interval", "60"))
        .with(node("n4").disk("d", 100 * GIB))
        .with(node("n3").disk("d", 100 * GIB).dead())
        .with(replica("c", "v").on("n3", "d").state(InstanceState::Unknown).was_healthy(0).failed(5));
    let (actions, after) = step(seen, 6);
    assert_eq!(created(&actions), []);
    assert!(actions.contains(&Action::RequeueAt(at(66))));
    let (actions, _) = step(after.clone(), 65);
    assert_eq!(created(&actions), []);
    let (actions, after) = step(after, 66);
    assert_eq!(created(&actions)[0].spec.node_id, "n4");
    assert_eq!(deleted(&actions), Vec::<String>::new());
    assert_eq!(step(after, 67).0, []);
}

#[test]
fn a_complete_volume_removes_what_it_does_not_need() {
    let seen = attached().with(replica("old", "v").on("n2", "d").running().failed(1));
    assert_eq!(deleted(&step(seen, 2).0), ["old"]);
}

#[test]
fn surplus_replicas_are_removed_one_at_a_time_and_the_local_one_is_kept() {
    let seen = attached().with(volume("v").replicas(1).in_sync(&["a", "b", "c"]).attached_to("n1"));
    let (actions, after) = step(seen, 0);
    assert_eq!(deleted(&actions), ["c"]);
    let (actions, after) = step(after, 1);
    assert_eq!(deleted(&actions), Vec::<String>::new());
    assert!(!after.engine_of("v").unwrap().spec.replica_addresses.contains_key("c"));
}

#[test]
fn the_last_in_sync_replicas_never_leave_the_engine() {
    let leaving = |name: &str, node: &str| replica(name, "v").on(node, "d").running().was_healthy(0).deleting();
    let all = attached().with(leaving("a", "n1")).with(leaving("b", "n2")).with(leaving("c", "n3"));
    let (_, after) = step(all.clone(), 0);
    assert_eq!(after.engine_of("v").unwrap().spec.replica_addresses.len(), 3);
    let one_stays = all.with(replica("a", "v").on("n1", "d").running().was_healthy(0));
    let (_, early) = step(one_stays, 0);
    assert_eq!(
        early.engine_of("v").unwrap().spec.replica_addresses.len(),
        3,
        "the disk of a has not been checked since"
    );
    let (_, after) = step(early, 8);
    assert_eq!(after.engine_of("v").unwrap().spec.replica_addresses.keys().collect::<Vec<_>>(), ["a"]);
}

#[test]
fn a_rebuild_that_fails_counts_and_waits_longer_each_time() {
    // c was given back to the engine, and is out again.
    let mut again = replica("c", "v").on("n3", "d").running().was_healthy(0).failed(5).retries(1);
    again.in_use();
    let (_, after) = step(degraded().with(again), 100);
    let spec = after.replicas.get("c").unwrap().spec.clone();
    assert_eq!((spec.failed_at, spec.rebuild_retry_count), (Some(Time(at(100))), 2));
    let failed_again =
        without_c().with(replica("c", "v").on("n3", "d").running().was_healthy(0).failed(100).retries(2));
    let (actions, after) = step(failed_again, 101);
    assert!(actions.contains(&Action::RequeueAt(at(120))), "{actions:?}");
    let (_, after) = step(after, 120);
    assert_eq!(after.replicas.get("c").unwrap().spec.failed_at, None);
}

#[test]
fn missing_replicas_are_rebuilt_concurrently_within_the_node_limit() {
    let two_lost = || {
        without_c()
            .with(volume("v").in_sync(&["a"]).attached_to("n1"))
            .with(engine("v").on("n1").replicas(&["a"]).modes(&[("a", Mode::RW)]))
            .with(replica("b", "v").on("n2", "d").running().was_healthy(0).failed(5))
            .with(replica("c", "v").on("n3", "d").running().was_healthy(0).failed(5))
    };
    let (_, after) = step(two_lost(), 6);
    assert_eq!(after.engine_of("v").unwrap().spec.replica_addresses.keys().collect::<Vec<_>>(), ["a", "b", "c"]);
    let (_, after) = step(two_lost().with(setting("concurrent-replica-rebuild-per-node-limit", "0")), 6);
    assert_eq!(after.engine_of("v").unwrap().spec.replica_addresses.len(), 1);
}

#[test]
fn a_deletion_of_an_attached_volume_is_pending_and_reported_once() {
    let tickets = attachment("v").ticket("cli", TicketType::Api, "n1");
    let seen = attached().with(tickets).with(volume("v").in_sync(&["a", "b", "c"]).attached_to("n1").deleting());
    let (actions, after) = step(seen, 0);
    assert_eq!(deleted(&actions), Vec::<String>::new());
    assert!(actions.iter().any(|action| matches!(action, Action::Event { reason, .. } if reason == "DeletionPending")));
    assert!(message(&after, CONDITION_DELETION_BLOCKED).contains("`addax volume keep v`"));
    let (_, after) = step(after, 1);
    assert_eq!(status(&after).state, VolumeState::Attached);
    assert_eq!(step(after, 2).0, []);
}

#[test]
fn a_deletion_writes_its_point_of_no_return_before_anything_goes() {
    let seen = detached().with(volume("v").in_sync(&["a", "b", "c"]).state(VolumeState::Detached).deleting());
    let (actions, after) = step(seen, 0);
    assert_eq!(deleted(&actions), Vec::<String>::new());
    assert_eq!(status(&after).state, VolumeState::Deleting);
    let (actions, mut after) = step(after, 1);
    assert_eq!(deleted(&actions), ["a", "b", "c", "v"]);
    assert!(after.volumes.get("v").is_some());
    for name in ["a", "b", "c"] {
        after.replicas.remove(name);
    }
    let (_, after) = step(after, 2);
    assert!(after.volumes.get("v").is_none());
}

#[test]
fn connected_and_denied_hosts_are_reported() {
    let mut seen = attached();
    let mut object = seen.engines.get("v-e").unwrap().clone();
    let reported = object.status.get_or_insert_default();
    reported.connected_hosts = vec!["nqn.a".to_owned()];
    reported.denied_hosts = vec!["nqn.b".to_owned()];
    seen.engines.put(object.into());
    let (_, after) = step(seen, 0);
    assert_eq!(status(&after).connected_hosts, ["nqn.a"]);
    let message = message(&after, "Accessible");
    assert!(message.starts_with("host nqn.b is denied") && message.contains("addax volume detach v"), "{message}");
}

#[test]
fn rule_01_a_local_host_leaves_its_engine_and_returns_during_its_readmission() {
    use addax_api::access::Frontend;
    let host = addax_api::nqn::LOCAL_HOST;
    for frontend in [Frontend::Nbd, Frontend::Ublk] {
        let mut seen = attached().with(attachment("v").ticket("pod", TicketType::CsiAttacher, "n1"));
        let mut object = seen.volumes.get("v").unwrap().clone();
        object.spec.frontend = frontend;
        seen.volumes.put(object.into());
        let mut object = seen.engines.get("v-e").unwrap().clone();
        object.spec.frontend = frontend;
        seen.engines.put(object.into());
        for (is_denied, allowed) in [(false, vec![host]), (true, vec![]), (false, vec![host])] {
            let mut object = seen.attachments.get("v").unwrap().clone();
            addax_api::readmission::step(&mut object.spec.tickets.get_mut("pod").unwrap().parameters, host, is_denied);
            seen.attachments.put(object.into());
            seen = step(seen, 0).1;
            assert_eq!(seen.engines.get("v-e").unwrap().spec.allowed_hosts, allowed);
        }
    }
}

fn edit_volume(seen: &mut Observed, edit: impl FnOnce(&mut Volume)) {
    let mut object = seen.volumes.get("v").unwrap().clone();
    edit(&mut object);
    seen.volumes.put(object.into());
}

fn attached_for_one_host() -> Observed {
    let mut seen = attached().with(attachment("v").ticket("cli", TicketType::Api, "n1"));
    edit_volume(&mut seen, |object| object.spec.allowed_hosts = vec!["nqn.h".to_owned()]);
    seen
}

#[test]
fn a_volume_with_a_removed_frontend_option_is_not_attached_until_it_is_changed() {
    use addax_api::access::Frontend;
    for (frontend, owner, remedy) in
        [(Frontend::Vhost, "", "--frontend nvmf"), (Frontend::Nbd, "qemu", "--socket-owner ''")]
    {
        let mut seen = detached().with(attachment("v").ticket("cli", TicketType::Api, "n1"));
        edit_volume(&mut seen, |object| {
            object.spec.node_id = "n1".to_owned();
            object.spec.frontend = frontend;
            object.spec.socket_owner = owner.to_owned();
        });
        let mut seen = step(seen, 0).1;
        assert!(seen.engines.get("v-e").is_none());
        let message = message(&seen, "EngineReady");
        assert!(message.contains("version 0.3 has removed") && message.contains(remedy), "{message}");

        edit_volume(&mut seen, |object| object.spec.frontend = Frontend::Nvmf);
        assert_eq!(step(seen, 1).1.engines.get("v-e").unwrap().spec.frontend, Frontend::Nvmf);
    }
}

#[test]
fn a_new_replica_address_does_not_stop_an_engine_whose_disk_would_be_removed() {
    use addax_api::DesiredState::{Running, Stopped};
    use addax_api::access::Frontend;
    for (frontend, expected) in [(Frontend::Nvmf, Stopped), (Frontend::Ublk, Running)] {
        let mut seen = attached();
        seen.edit::<Engine>("v-e", |object| {
            object.spec.frontend = frontend;
            object.spec.replica_addresses.get_mut("b").unwrap().traddr = "192.0.2.1".to_owned();
        });
        assert_eq!(step(seen, 0).1.engines.get("v-e").unwrap().spec.desire_state, expected);
    }
}

#[test]
fn pending_settings_apply_only_after_the_served_tickets_are_removed() {
    use addax_api::access::Frontend;
    for pending in [Frontend::None, Frontend::Nbd] {
        let mut seen = attached_for_one_host();
        edit_volume(&mut seen, |object| object.spec.frontend = pending);
        let seen = step(seen, 0).1;
        assert_eq!(seen.engines.get("v-e").unwrap().spec.allowed_hosts, ["nqn.h"]);
        for (ticket, expected) in [("cli", Frontend::Nvmf), ("other", pending)] {
            let mut moved = detached().with(attachment("v").ticket(ticket, TicketType::Api, "n2"));
            moved.volumes.put(seen.volumes.get("v").unwrap().clone().into());
            edit_volume(&mut moved, |object| object.spec.node_id = "n2".to_owned());
            let moved = step(moved, 1).1;
            let spec = &moved.engines.get("v-e").unwrap().spec;
            assert_eq!(spec.frontend, expected);
        }
    }
}

#[test]
fn a_volume_with_the_reservations_of_version_0_2_admits_no_host_until_it_is_attached_without_them() {
    let mut seen = attached_for_one_host();
    edit_volume(&mut seen, |object| object.spec.reservations = true);
    seen.edit::<Engine>("v-e", |object| object.spec.reservations = true);
    for is_in_spec in [true, false] {
        edit_volume(&mut seen, |object| object.spec.reservations = is_in_spec);
        seen = step(seen, 0).1;
        assert!(seen.engines.get("v-e").unwrap().spec.allowed_hosts.is_empty());
        assert!(message(&seen, "Accessible").contains("--reservations=false"));
    }
    let mut next = detached().with(attachment("v").ticket("other", TicketType::Api, "n1"));
    next.volumes.put(seen.volumes.get("v").unwrap().clone().into());
    assert_eq!(step(next, 1).1.engines.get("v-e").unwrap().spec.allowed_hosts, ["nqn.h"]);
}

#[test]
fn a_host_is_not_allowed_while_its_device_belongs_to_replaced_contents() {
    for (generation, allowed) in [(2, vec![]), (3, vec!["nqn.h"])] {
        let mut seen = attached().with(attachment("v").ticket("cli", TicketType::Api, "n1"));
        let mut object = seen.volumes.get("v").unwrap().clone();
        object.status.get_or_insert_default().facts.get_or_insert_default().generation = 3;
        let mut device = addax_api::contents::ContentsVersion::of(&object);
        device.generation = generation;
        seen.volumes.put(object.into());
        let mut object = seen.attachments.get("v").unwrap().clone();
        object.spec.tickets.get_mut("cli").unwrap().parameters.allowed_hosts = vec!["nqn.h".to_owned()];
        object.spec.devices.insert("nqn.h".to_owned(), device);
        seen.attachments.put(object.into());
        let (_, after) = step(seen, 0);
        assert_eq!(after.engines.get("v-e").unwrap().spec.allowed_hosts, allowed);
        assert_eq!(message(&after, "Accessible").contains("addax connect v"), allowed.is_empty());
    }
}

#[test]
fn rule_30_the_engine_receives_the_declared_handovers_and_an_outdated_device_is_reported() {
    for handover in [4, 5] {
        let mut seen = attached().with(attachment("v").ticket("cli", TicketType::Api, "n1"));
        let mut object = seen.volumes.get("v").unwrap().clone();
        let caches = &mut object.status.get_or_insert_default().facts.get_or_insert_default().caches;
        caches.devices.insert("nqn.h".to_owned(), 5);
        let mut device = addax_api::contents::ContentsVersion::of(&object);
        device.handover = Some(handover);
        seen.volumes.put(object.into());
        let mut object = seen.attachments.get("v").unwrap().clone();
        object.spec.tickets.get_mut("cli").unwrap().parameters.allowed_hosts = vec!["nqn.h".to_owned()];
        object.spec.devices.insert("nqn.h".to_owned(), device);
        seen.attachments.put(object.into());
        let (_, after) = step(seen, 0);
        assert_eq!(after.engines.get("v-e").unwrap().spec.access_policy.handovers["nqn.h"], handover);
        assert_eq!(message(&after, "Accessible").contains("addax connect v"), handover < 5);
    }
}

#[test]
fn rule_29_a_volume_that_is_recreated_from_its_manifest_keeps_the_uuid_of_its_replicas() {
    let uuid_with = |stored: [&str; 3]| {
        let mut seen = detached();
        seen.edit("v", |volume: &mut Volume| volume.status = None);
        for (name, uuid) in ["a", "b", "c"].into_iter().zip(stored) {
            seen.edit(name, |replica: &mut Replica| {
                let status = replica.status.get_or_insert_default();
                status.fresh = Some(false);
                status.volume_uuid = uuid.to_owned();
            });
        }
        let after = seen.apply(&plan(&seen, "v", at(0)));
        after.volumes.get("v").unwrap().uuid().to_owned()
    };
    assert_eq!(uuid_with(["old", "", "old"]), "old");
    assert_eq!(uuid_with(["old", "other", "old"]), uuid_with(["", "", ""]), "the replicas of two volumes");
}

#[test]
fn the_deletion_of_a_volume_that_does_not_own_its_restored_replicas_needs_no_confirmation() {
    let mut seen = nodes().with(volume("v").deleting()).with(replica("a", "v").on("n1", "d").running().fresh(false));
    assert!(status(&step(seen.clone(), 0).1).in_use);
    seen.edit::<Volume>("v", |volume| volume.metadata.uid = Some("new".to_owned()));
    assert_eq!(status(&step(seen, 0).1).state, VolumeState::Deleting);
}

#[test]
fn rule_21_a_restored_volume_waits_for_the_replicas_and_nodes_that_have_not_reported() {
    let late = nodes().with(volume("v").replicas(1)).with(node("n2").disk("d", GIB).dead());
    let collected = late.clone().with(replica("a", "v").on("n2", "d").of_an_earlier_volume().deleting());
    let mut restored = late.with(setting("recovery-generation", "1"));
    assert_eq!(created(&step(restored.clone(), 0).0).len(), 1);
    restored.edit::<addax_api::Node>("n2", |node| node.status = None);
    for seen in [collected, restored] {
        let (actions, after) = step(seen, 0);
        assert!(created(&actions).is_empty());
        assert!(message(&after, CONDITION_INITIALIZED).contains("start node n2"));
    }
}

#[test]
fn an_adoption_removes_a_restored_engine() {
    let restored = volume("v").wanted_on("n1").change(|spec| spec.adoption = Some(Default::default()));
    let (_, seen) = step(nodes().with(restored).with(engine("v").on("n1")), 0);
    let (actions, mut seen) = step(seen, 1);
    assert_eq!(deleted(&actions), [addax_api::name::engine_name("v")]);
    seen.engines = Default::default();
    assert_eq!(status(&step(seen, 2).1).state, VolumeState::Creating);
}

#[test]
fn no_engine_is_created_on_a_node_whose_data_plane_cannot_start() {
    for start_error in [Some("cause".to_owned()), None] {
        let mut seen = detached().with(volume("v").in_sync(&["a", "b", "c"]).attached_to("n4"));
        seen = seen.with(node("n4")).with(agent("n4"));
        seen.agents.get_mut("n4").unwrap().software.start_error.clone_from(&start_error);
        let actions = crate::node::plan(&seen, "n4", at(0));
        let (_, after) = step(seen.apply(&actions), 0);
        assert_eq!(after.engine_of("v").is_some(), start_error.is_none());
    }
}

#[test]
fn replicas_on_one_node_do_not_displace_the_failed_replica_of_another_node() {
    let seen = without_c()
        .with(volume("v").replicas(2).in_sync(&["a", "b"]).attached_to("n1"))
        .with(replica("b", "v").on("n1", "d").running().was_healthy(0))
        .with(replica("c", "v").on("n3", "d").running().was_healthy(0).failed(5));
    let (actions, after) = step(seen.clone().with(node("n3").disk("d", 100 * GIB).dead()), 6);
    assert!(deleted(&actions).is_empty());
    assert_eq!(status(&after).robustness, Robustness::Degraded);
    let (actions, after) = step(seen, 6);
    assert!(deleted(&actions).is_empty() && created(&actions).is_empty());
    assert!(after.engine_of("v").unwrap().spec.replica_addresses.contains_key("c"));
}

#[test]
fn a_new_replica_that_loses_the_race_for_a_disk_gives_up_its_node() {
    use addax_api::replica::{CONDITION_INSTANCE_READY, REASON_NO_SPACE};
    let mut seen = observed()
        .with(node("n1").disk("d", 100 * GIB))
        .with(volume("v").replicas(1))
        .with(replica("a", "v").on("n1", "d").state(InstanceState::Error));
    seen.edit("a", |replica: &mut Replica| {
        let conditions = &mut replica.status.get_or_insert_default().conditions;
        condition::set(conditions, CONDITION_INSTANCE_READY, false, REASON_NO_SPACE, "full", at(0));
    });
    assert!(deleted(&step(seen.clone(), 1).0).is_empty(), "the scheduler would choose the same disk again");
    let seen = seen.with(replica("winner", "w").on("n1", "d").size(100 * GIB));
    assert_eq!(deleted(&step(seen.clone(), 1).0), ["a"]);
    let (actions, _) = step(seen.with(node("n1").disk("d", 100 * GIB).disk("e", 100 * GIB)), 1);
    assert_eq!(created(&actions)[0].spec.disk_id, "e");
}

#[test]
fn an_evicted_replica_stays_until_its_replacement_has_the_snapshots() {
    let mut seen = attached()
        .with(volume("v").replicas(2).in_sync(&["a", "b", "c"]).attached_to("n1"))
        .with(snapshot("s", "v").taken(1, &["a", "c"]));
    assert_eq!(deleted(&step(seen.clone(), 0).0), ["b"], "without an eviction, the incomplete replica is removed");
    seen.edit::<addax_api::Node>("n3", |node| node.spec.eviction_requested = true);
    let (actions, after) = step(seen, 0);
    assert!(deleted(&actions).is_empty());
    assert!(message(&after, addax_api::volume::CONDITION_REMOVAL_PENDING).contains("`addax snapshot delete s`"));
    assert_eq!(deleted(&step(after.with(snapshot("s", "v").taken(1, &["a", "b", "c"])), 1).0), ["c"]);
}

#[test]
fn a_new_replica_needs_space_for_the_data_that_its_snapshots_inherit() {
    const KIB: i64 = 1 << 10;
    let needed = |seen: &Observed| {
        let pass = Pass::new(seen, "v", seen.volumes.get("v").unwrap(), at(0));
        replenish::request(&pass, Vec::new()).snapshot_bytes
    };
    let holding = |bytes: i64| {
        move |replica: &mut Replica| {
            let copy = addax_api::replica::SnapshotCopy { allocated_bytes: bytes, ..Default::default() };
            replica.status.get_or_insert_default().snapshots = Some([("uuid".to_owned(), copy)].into());
        }
    };
    let mut seen = nodes()
        .with(volume("v").in_sync(&["a"]))
        .with(replica("base", "w").on("n1", "d").running())
        .with(replica("a", "v").on("n1", "d").running().sources(&[("base", "uuid")]));
    seen.edit::<Replica>("base", holding(100 * KIB));
    assert_eq!(needed(&seen), 0, "without snapshots, the data fits into the reservation");
    seen = seen.with(snapshot("s", "v").taken(1, &["a"]).status(|status| status.allocated_bytes = 2 * KIB));
    seen.edit::<Replica>("a", holding(2 * KIB));
    assert_eq!(needed(&seen), 102 * KIB);
    seen.edit::<Replica>("a", |replica| replica.spec.sources.clear());
    seen.edit::<Replica>("a", |replica| replica.status.get_or_insert_default().retained_bytes = 30 * KIB);
    assert_eq!(needed(&seen), 32 * KIB);
}

#[test]
fn rule_42_the_failed_mount_of_a_plain_host_counts_while_that_host_is_allowed() {
    for (allowed, is_reported) in [("nqn.h", true), ("nqn.other", false)] {
        let mut seen = attached();
        seen.edit("v", |object: &mut VolumeAttachment| {
            let ticket = serde_json::json!({"type": "api", "nodeID": "n1", "parameters": {"allowedHosts": [allowed]}});
            object.spec.tickets.insert("cli".to_owned(), serde_json::from_value(ticket).unwrap());
            object.spec.mount_failures.insert("nqn.h".to_owned(), "it has failed".to_owned());
        });
        let (_, after) = step(seen, 0);
        let conditions = status(&after).conditions;
        let found = condition::get(&conditions, addax_api::volume::CONDITION_USABLE);
        assert_eq!(found.map(|found| found.message.as_str()), is_reported.then_some("on host nqn.h, it has failed"));
    }
}

#[test]
fn a_deleted_claim_is_still_known_after_the_status_was_lost() {
    use crate::model::kubernetes::{PersistentVolume, annotate_claim};
    let mut seen = detached();
    let bound = PersistentVolume { claim: "shop/db".to_owned(), ..PersistentVolume::default() };
    seen.kubernetes.volumes = Some([("v".to_owned(), bound)].into());
    let (_, seen) = step(seen, 0);
    let (_, mut seen) = step(seen, 1);
    assert_eq!(annotate_claim(seen.volumes.get("v").unwrap()), None);
    seen.kubernetes.volumes = Some(Default::default());
    seen.edit("v", |volume: &mut Volume| volume.status = None);
    let (_, seen) = step(seen, 2);
    assert_eq!(status(&seen).last_claim.unwrap().name, "shop/db");
}

#[test]
fn rule_42_a_volume_that_does_not_open_is_not_healthy_even_if_only_a_surplus_replica_is_lost() {
    let mut seen = attached()
        .with(node("n3").disk("d", 100 * GIB).dead())
        .with(engine("v").on("n1").replicas(&["a", "b", "c"]).state(InstanceState::Starting));
    seen.edit("v", |volume: &mut Volume| volume.spec.number_of_replicas = 2);
    let (_, seen) = step(seen, 0);
    let (_, seen) = step(seen, 10);
    assert_eq!(status(&seen).robustness, Robustness::Unknown);
}
