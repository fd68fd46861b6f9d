use super::*;
use crate::model::observed::Observed;
use crate::testing::builders::{agent, at, attachment, calls, engine, failure, node, observed, replica, volume};
use crate::volume::plan;
use addax_api::engine::Mode;
use std::sync::Arc;

const MIB: i64 = 1 << 20;
const MODES: [(&str, Mode); 2] = [("a", Mode::RW), ("b", Mode::RW)];

/// An attached volume with two replicas of 1 MiB and a requested size of `mib` MiB.
fn wanted(mib: i64) -> Observed {
    let seen = observed()
        .with(node("n1").disk("d", 100 * MIB))
        .with(node("n2").disk("d", 100 * MIB))
        .with(agent("n1"))
        .with(volume("v").replicas(2).in_sync(&["a", "b"]).attached_to("n1"))
        .with(attachment("v"))
        .with(engine("v").on("n1").replicas(&["a", "b"]).modes(&MODES))
        .with(replica("a", "v").on("n1", "d").running().was_healthy(0))
        .with(replica("b", "v").on("n2", "d").running().was_healthy(0));
    want(seen, mib)
}

fn want(mut seen: Observed, mib: i64) -> Observed {
    let mut object = seen.volumes.get("v").unwrap().clone();
    object.spec.size = mib * MIB;
    seen.volumes.put(Arc::new(object));
    seen
}

/// The agent has expanded the replica to the size in its spec.
fn grown(mut seen: Observed, name: &str) -> Observed {
    let mut object = seen.replicas.get(name).unwrap().clone();
    object.status.as_mut().unwrap().size = object.spec.size;
    seen.replicas.put(Arc::new(object));
    seen
}

fn step(seen: &Observed, second: i64) -> (Observed, Vec<AgentCall>) {
    let actions = plan(seen, "v", at(second));
    (seen.apply(&actions), calls(&actions))
}

/// The condition's reason and message; empty when there is none.
fn held(seen: &Observed) -> (String, String) {
    let conditions = &seen.volumes.get("v").unwrap().status.as_ref().unwrap().conditions;
    let found = condition::get(conditions, CONDITION_EXPANDED);
    found.map(|found| (found.reason.clone(), found.message.clone())).unwrap_or_default()
}

fn sizes(seen: &Observed) -> Vec<i64> {
    seen.replicas.iter().map(|copy| copy.spec.size / MIB).collect()
}

fn call(mib: i64) -> AgentCall {
    AgentCall::ExpandVolume(pb::ExpandVolumeRequest { volume: "v".to_owned(), size_bytes: unsigned(mib * MIB) })
}

#[test]
fn rule_20_replicas_are_expanded_before_the_volume() {
    let (seen, none) = step(&wanted(4), 0);
    assert_eq!((sizes(&seen), none, held(&seen).0.as_str()), (vec![4, 4], vec![], "Expanding"));
    let (seen, none) = step(&grown(seen, "a"), 1);
    assert_eq!(none, []);
    assert!(held(&seen).1.contains("replica b "), "{:?}", held(&seen));
    let seen = grown(seen, "b");
    let (seen, asked) = step(&seen, 2);
    assert_eq!(asked, [call(4)]);
    // The engine's error stays in the condition until the call is retried.
    let target = CallTarget::Expansion("v".to_owned(), 4 * MIB);
    let refused = seen.clone().with(failure("n1", target, "3 regions are still made equal", 9));
    let (after, none) = step(&refused, 3);
    assert_eq!(none, []);
    assert!(held(&after).1.contains("3 regions are still made equal"), "{:?}", held(&after));
    assert_eq!(step(&after, 9).1, [call(4)]);
    let mut object = seen.volumes.get("v").unwrap().clone();
    object.status.as_mut().unwrap().config.as_mut().unwrap().size = 4 * MIB;
    let mut done = seen;
    done.volumes.put(Arc::new(object));
    let (done, none) = step(&done, 10);
    assert_eq!((none, held(&done)), (vec![], Default::default()));
    assert_eq!(plan(&done, "v", at(11)), []);
}

#[test]
fn rule_20_without_space_for_all_no_replica_is_expanded() {
    let seen = wanted(60).with(node("n2").disk("d", 50 * MIB));
    let (seen, none) = step(&seen, 0);
    assert_eq!((sizes(&seen), none), (vec![1, 1], vec![]));
    let (reason, message) = held(&seen);
    assert_eq!(reason, "InsufficientSpace");
    assert!(
        message.contains("replica b") && message.contains("59 MiB more on n2/d") && message.contains("limit of 49 MiB")
    );
    // Two replicas on one disk share its free space.
    let shared = wanted(60).with(replica("b", "v").on("n1", "d").running().was_healthy(0));
    assert_eq!(held(&step(&shared, 0).0).0, "InsufficientSpace");
    // A canceled expansion has no condition.
    let (back, none) = step(&want(seen, 1), 1);
    assert_eq!((none, held(&back)), (vec![], Default::default()));
}

#[test]
fn rule_20_the_volume_waits_for_a_rebuild_and_for_an_in_sync_replica_but_not_for_a_failed_one() {
    let a = replica("a", "v").on("n1", "d").size(4 * MIB).running();
    let b = || replica("b", "v").on("n2", "d");
    let seen = wanted(4).with(a);
    let attached = |in_sync| volume("v").replicas(2).in_sync(in_sync).attached_to("n1");
    for (volume, other, says) in [
        (attached(&["a"]).rebuilding(&["b"]), b().running(), "waiting for the rebuild of b"),
        (attached(&["a", "b"]), b().state(addax_api::InstanceState::Unknown), "`addax node rm n2`"),
        (attached(&["a"]), b().state(addax_api::InstanceState::Unknown).failed(0), "expanding online"),
    ] {
        let (after, asked) = step(&want(seen.clone().with(volume).with(other), 4), 1);
        assert_eq!(asked == [call(4)], held(&after).0 == "Expanding");
        assert!(held(&after).1.contains(says), "{:?}", held(&after));
    }
}

#[test]
fn rule_20_nothing_shrinks() {
    let mut seen = wanted(1);
    let mut object = seen.volumes.get("v").unwrap().clone();
    object.status.as_mut().unwrap().config.as_mut().unwrap().size = 8 * MIB;
    seen.volumes.put(Arc::new(object));
    let (seen, none) = step(&seen, 0);
    assert_eq!((none, held(&seen).0.as_str()), (vec![], "CannotShrink"));
    // A replica that is smaller than the recorded size is expanded regardless of the request.
    assert_eq!(sizes(&seen), [8, 8]);
}

#[test]
fn rule_10_a_small_replica_is_expanded_before_it_is_rebuilt() {
    let object = volume("v").replicas(3).in_sync(&["a", "b"]).attached_to("n1");
    let seen = wanted(1).with(object).with(node("n3").disk("d", 100 * MIB));
    let mut seen = seen.with(replica("c", "v").on("n3", "d").running().failed(0));
    let mut object = seen.volumes.get("v").unwrap().clone();
    object.spec.size = 8 * MIB;
    object.status.as_mut().unwrap().config.as_mut().unwrap().size = 8 * MIB;
    seen.volumes.put(Arc::new(object));
    let given = |seen: &Observed| seen.engines.get("v-e").unwrap().spec.replica_addresses.contains_key("c");
    let (seen, _) = step(&seen, 100);
    assert_eq!((given(&seen), seen.replicas.get("c").unwrap().spec.size), (false, 8 * MIB));
    let (seen, _) = step(&grown(seen, "c"), 101);
    assert!(given(&seen));
}

#[test]
fn a_size_change_during_creation_is_applied_afterwards() {
    let seen = observed().with(node("n1").disk("d", 100 * MIB)).with(volume("v").replicas(1)).with(attachment("v"));
    let seen = want(seen.with(replica("a", "v").on("n1", "d").running().fresh(true)), 4);
    let (seen, _) = step(&seen, 0);
    let record = |seen: &Observed| seen.volumes.get("v").unwrap().status.clone().unwrap().config.unwrap();
    assert_eq!(record(&seen).size, MIB, "no copy has more");
    assert_eq!(sizes(&step(&seen, 1).0), [4]);
}

#[test]
fn a_snapshot_records_the_old_size_before_the_volume_is_expanded() {
    let attempt = addax_api::snapshot::Attempt { uuid: "uuid".to_owned(), after_version: 0 };
    let snapshot = crate::testing::builders::snapshot("s", "v").status(|status| status.attempt = Some(attempt));
    let mut seen = grown(grown(step(&wanted(4), 0).0, "a"), "b").with(snapshot);
    seen.edit::<addax_api::Volume>("v", |volume| {
        let tree = &mut volume.status.as_mut().unwrap().config.as_mut().unwrap().snapshots;
        tree.version = 1;
        tree.last = "uuid".to_owned();
        tree.replicas = vec!["a".to_owned(), "b".to_owned()];
    });
    let (seen, none) = step(&seen, 1);
    assert_eq!(none, []);
    let seen = seen.apply(&crate::snapshot::plan(&seen, "s", at(2)));
    assert_eq!(seen.snapshots.get("s").unwrap().status.as_ref().unwrap().size, MIB);
    assert_eq!(step(&seen, 3).1, [call(4)]);
}
