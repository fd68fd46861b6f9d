use super::*;
use crate::model::action::{Action, AgentCall, Object};
use crate::testing::builders::{agent, at, attachment, calls, node, observed, replica, snapshot, volume};
use addax_api::replica::{CONDITION_DELETION_BLOCKED, FlattenProgress};
use addax_api::snapshot::CONDITION_DELETION_BLOCKED as SNAPSHOT_BLOCKED;
use addax_api::volume::{CONDITION_FLATTENED, CONDITION_SCHEDULED, VolumeState};
use addax_api::{VolumeConfig, VolumeStatus};
use addax_proto::engine_v1 as pb;

const GIB: i64 = 1 << 30;
const UUID: &str = "uuid-1";

/// Volume `v` with replicas a and b on n1 and n2, which hold the snapshot `s`. n3 has free space.
fn seen() -> Observed {
    ["n1", "n2", "n3"]
        .iter()
        .fold(observed(), |seen, name| seen.with(node(name).disk("d", 100 * GIB)).with(agent(name)))
        .with(volume("v").in_sync(&["a", "b"]).state(VolumeState::Detached))
        .with(replica("a", "v").on("n1", "d").running())
        .with(replica("b", "v").on("n2", "d").running())
        .with(snapshot("s", "v").taken(1, &["a", "b"]).status(|status| status.size = 1 << 20))
        .with(attachment("c"))
        .with(volume("c").source("s"))
}

fn step(seen: &Observed) -> (Vec<Action>, Observed) {
    let actions = crate::volume::plan(seen, "c", at(0));
    let after = seen.apply(&actions);
    (actions, after)
}

fn status(seen: &Observed) -> VolumeStatus {
    seen.volumes.get("c").unwrap().status.clone().unwrap_or_default()
}

fn config(seen: &Observed) -> Option<VolumeConfig> {
    status(seen).config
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

/// Why the volume waits.
fn waits(seen: &Observed) -> (String, String) {
    let (actions, after) = step(seen);
    assert_eq!(created(&actions), []);
    assert_eq!(config(&after), None);
    let status = status(&after);
    let why = condition::get(&status.conditions, CONDITION_SCHEDULED).unwrap();
    (why.reason.clone(), why.message.clone())
}

#[test]
fn initial_replicas_use_the_disks_of_the_snapshot_and_the_record_names_the_initialized_ones() {
    let (actions, after) = step(&seen());
    let copies = created(&actions);
    let begun: Vec<(&str, &str, &str)> = copies
        .iter()
        .map(|copy| (copy.spec.node_id.as_str(), copy.spec.sources[0].replica.as_str(), first(copy).unwrap()))
        .collect();
    assert_eq!(begun.iter().copied().collect::<BTreeSet<_>>(), [("n1", "a", UUID), ("n2", "b", UUID)].into());
    let names: Vec<String> = copies.iter().map(ResourceExt::name_any).collect();
    let asked = calls(&crate::replica::plan(&after, &names[0], at(0)));
    let source = copies[0].spec.sources.first().cloned();
    let source = source.map(|one| pb::ReplicaSource { replica: one.replica, snapshot: one.snapshot });
    assert!(
        matches!(&asked[..], [AgentCall::StartReplica(pb::StartReplicaRequest { create: true, source: told, .. })] if *told == source)
    );

    // Both are running and fresh, but one agent does not support clones, so its replica is empty.
    let place = |copy: &Replica| (copy.spec.node_id.clone(), copy.spec.sources[0].replica.clone());
    let run = |seen: Observed, copy: &Replica, made: &str| {
        let (node, holder) = place(copy);
        let copy = replica(&copy.name_any(), "c").on(&node, "d").sources(&[(&holder, UUID)]);
        seen.with(copy.running().fresh(true).made_as(made))
    };
    let (_, waiting) = step(&run(run(after.clone(), &copies[0], UUID), &copies[1], ""));
    assert_eq!(config(&waiting), None);
    let (_, begun) = step(&run(waiting, &copies[1], UUID));
    let mut in_sync = config(&begun).unwrap().in_sync;
    in_sync.sort();
    let mut names = names;
    names.sort();
    assert_eq!(in_sync, names);
    assert_eq!(status(&begun).state, VolumeState::Detached);
}

#[test]
fn rule_31_a_clone_skips_the_disks_on_which_its_snapshot_is_corrupt() {
    let on = |node: &str, holder: &str| replica(&format!("c-{holder}"), "c").on(node, "d").sources(&[(holder, UUID)]);
    let one_corrupt = seen().with(on("n1", "a").corrupt_source(-100));
    let copies = created(&step(&one_corrupt).0);
    assert_eq!(copies.iter().map(|copy| copy.spec.sources[0].replica.as_str()).collect::<Vec<_>>(), ["b"]);
    let (_, after) = step(&one_corrupt.clone().with(on("n2", "b").running().fresh(true).made_as(UUID)));
    assert_eq!(config(&after).unwrap().in_sync, ["c-b"]);
    let all_corrupt = one_corrupt.with(on("n2", "b").corrupt_source(-100));
    assert_eq!(waits(&all_corrupt), (REASON_CORRUPT_SOURCE.to_owned(), "why".to_owned()));
}

#[test]
fn a_clone_that_cannot_be_created_reports_why() {
    let missing = seen().with(volume("c").source("other"));
    assert_eq!(waits(&missing).0, "NoSnapshot");
    let deleting = seen().with(snapshot("s", "v").taken(1, &["a", "b"]).deleting());
    assert_eq!(waits(&deleting).0, "SnapshotDeleting");
    let untaken = seen().with(snapshot("s", "v"));
    assert_eq!(waits(&untaken).0, "SnapshotNotReady");
    let large = seen().with(snapshot("s", "v").taken(1, &["a", "b"]).status(|status| status.size = 2 << 20));
    let (reason, message) = waits(&large);
    assert_eq!(reason, "TooSmall");
    assert!(message.contains("size is 1048576: at least the 2097152 bytes"), "{message}");
    let strict = seen().with(volume("c").source("s").change(|spec| spec.min_in_sync = 3));
    let (reason, message) = waits(&strict);
    assert!(
        reason == "Unschedulable" && message.contains("(replicas a, b); 2 of them can be used, and at least 3"),
        "{message}"
    );
    let full = seen().with(node("n1").disk("d", 100)).with(node("n2").dead());
    assert!(waits(&full).1.contains("n1/d"), "{}", waits(&full).1);
}

#[test]
fn clones_of_two_snapshots_never_form_one_volume() {
    let old = replica("c-1", "c").on("n1", "d").sources(&[("a", "uuid-0")]).running().fresh(true).made_as("uuid-0");
    let (actions, after) = step(&seen().with(old));
    assert_eq!(created(&actions), []);
    assert_eq!(config(&after).unwrap().in_sync, ["c-1"]);
    let empty = replica("c-2", "c").on("n1", "d").running().fresh(true);
    let (actions, after) = step(&seen().with(empty));
    assert!(actions.iter().any(|action| matches!(action, Action::Delete { object } if object.name == "c-2")));
    assert_eq!(config(&after), None);
}

#[test]
fn one_of_the_duplicate_replicas_on_each_node_is_kept() {
    let copy = |name: &str, node: &str, holder: &str| {
        replica(name, "c").on(node, "d").sources(&[(holder, UUID)]).running().fresh(true).made_as(UUID)
    };
    let seen = seen().with(volume("c").source("s").change(|spec| spec.number_of_replicas = 2));
    let seen = seen.with(copy("c-1", "n1", "a")).with(copy("c-2", "n1", "a")).with(copy("c-3", "n2", "b"));
    let (actions, after) = step(&seen);
    assert_eq!(config(&after).unwrap().in_sync, ["c-1", "c-3"]);
    assert!(actions.iter().any(|action| matches!(action, Action::Delete { object } if object.name == "c-2")));
}

/// A replica of another volume that is backed by the snapshot of a.
fn grown(name: &str, volume: &str) -> crate::testing::builders::ReplicaBuilder {
    replica(name, volume).on("n1", "d").sources(&[("a", UUID)]).running()
}

#[test]
fn a_snapshot_is_kept_while_it_backs_clones() {
    let told = |seen: &Observed| {
        let after = seen.apply(&crate::snapshot::plan(seen, "s", at(1)));
        let conditions = after.snapshots.get("s").unwrap().status.clone().unwrap().conditions;
        condition::get(&conditions, SNAPSHOT_BLOCKED).unwrap().message.clone()
    };
    let deleting = seen().with(snapshot("s", "v").taken(1, &["a", "b"]).deleting());
    assert_eq!(crate::snapshot::unwanted(&deleting, "v"), [UUID.to_owned()].into());
    let cloned = deleting.clone().with(grown("c-1", "c")).with(grown("e-1", "e"));
    assert!(crate::snapshot::unwanted(&cloned, "v").is_empty());
    assert!(told(&cloned).contains("volumes c, e"), "{}", told(&cloned));
    // A rebuilt replica is not backed by a snapshot.
    let rebuilt = deleting.with(replica("c-2", "c").on("n3", "d").running());
    assert!(!crate::snapshot::unwanted(&rebuilt, "v").is_empty());
}

#[test]
fn a_replica_is_deleted_when_it_backs_at_most_one_initialized_clone() {
    let leaving = seen().with(volume("v").in_sync(&["b"])).with(replica("a", "v").on("n1", "d").running().deleting());
    let outcome = |seen: &Observed| {
        let actions = crate::replica::plan(seen, "a", at(0));
        let removes = calls(&actions).iter().any(|call| matches!(call, AgentCall::DeleteReplica(_)));
        let after = seen.apply(&actions);
        let conditions = after.replicas.get("a").and_then(|copy| copy.status.clone()).unwrap_or_default().conditions;
        let why = condition::get(&conditions, CONDITION_DELETION_BLOCKED).map(|why| why.message.clone());
        (removes, why.unwrap_or_default())
    };
    assert!(outcome(&leaving).0);
    let unmade = leaving.clone().with(grown("c-1", "c"));
    let (removes, why) = outcome(&unmade);
    assert!(!removes && why.contains("c-1 of volume c is being created"), "{why}");
    let one = leaving.with(grown("c-1", "c").made_as(UUID));
    assert!(outcome(&one).0);
    let (removes, why) = outcome(&one.clone().with(grown("e-1", "e").made_as(UUID)));
    assert!(!removes && why.contains("c-1 of volume c and e-1 of volume e"), "{why}");
    // A clone of the clone is backed by the first clone, and by a once that is deleted.
    let second =
        replica("e-1", "e").on("n1", "d").sources(&[("c-1", "uuid-9"), ("a", UUID)]).running().made_as("uuid-9");
    let chain = one.with(second);
    assert!(outcome(&chain).0);
    let mut without = chain;
    without.replicas.remove("c-1");
    assert_eq!(clones(&without, UUID), ["e".to_owned()].into());
}

/// The clone `c` with the replica c-1, which is backed by the snapshot of a.
fn linked(flatten: bool) -> Observed {
    let clone = volume("c").source("s").in_sync(&["c-1"]).state(VolumeState::Detached);
    let clone = clone.change(|spec| {
        spec.flatten = flatten;
        spec.number_of_replicas = 1;
    });
    seen().with(clone).with(grown("c-1", "c").made_as(UUID)).with(agent("n1").running_replica("c-1", false))
}

/// Reconciles c-1 after its agent has reported the remaining MiB and a message. Returns `cancel` of the resulting call.
fn report_flatten(seen: &mut Observed, progress: Option<(i64, &str)>) -> Option<bool> {
    seen.agents.get_mut("n1").unwrap().replicas.get_mut("c-1").unwrap().flatten = progress.map(|(mib, message)| {
        FlattenProgress { complete: mib == 0, remaining_bytes: mib << 20, message: message.into() }
    });
    let actions = crate::replica::plan(seen, "c-1", at(0));
    *seen = seen.apply(&actions);
    calls(&actions).into_iter().find_map(|call| match call {
        AgentCall::FlattenReplica(pb::FlattenReplicaRequest { cancel, .. }) => Some(cancel),
        _ => None,
    })
}

#[track_caller]
fn assert_flattened(seen: &Observed, reason: &str, words: &str) {
    let status = status(&step(seen).1);
    let found = condition::get(&status.conditions, CONDITION_FLATTENED).unwrap();
    assert!(found.reason == reason && found.message.contains(words), "{found:?}");
    assert_eq!(condition::is_true(&status.conditions, CONDITION_FLATTENED), reason == "Independent");
    assert_eq!(clones(seen, UUID).is_empty(), reason == "Independent");
}

#[test]
fn flattening_releases_the_snapshot_only_when_the_agent_reports_completion() {
    let mut seen = linked(true);
    for (progress, call, reason, words) in [
        (None, Some(false), "Copying", "has not started"),
        (Some((7, "")), None, "Copying", "7 MiB left"),
        (Some((7, "the disk is full")), None, "Waiting", "the disk is full"),
        (Some((0, "")), None, "Independent", ""),
        // The agent restarts, and then finds that the disk was rolled back.
        (None, Some(false), "Independent", ""),
        (Some((3, "")), None, "Copying", "3 MiB left"),
    ] {
        assert_eq!(report_flatten(&mut seen, progress), call, "{progress:?}");
        assert_flattened(&seen, reason, words);
    }
}

#[test]
fn flattening_waits_for_an_unavailable_replica_that_is_out_of_sync() {
    let stale = replica("c-2", "c").on("n2", "d").sources(&[("b", UUID)]).running().made_as(UUID);
    let mut seen = linked(true).with(stale).with(node("n2").dead());
    report_flatten(&mut seen, Some((0, "")));
    assert_flattened(&seen, "Waiting", "n2");
    seen.replicas.remove("c-2");
    assert_flattened(&seen.with(replica("c-3", "c").on("n3", "d").running()), "Independent", "");
}

#[test]
fn clearing_flatten_cancels_copying_but_keeps_a_completed_result() {
    let mut seen = linked(false);
    assert_eq!(report_flatten(&mut seen, None), None);
    assert_eq!(report_flatten(&mut seen, Some((7, ""))), Some(true));
    assert_eq!(report_flatten(&mut seen, Some((0, ""))), None);
    assert_eq!(report_flatten(&mut seen, None), None);
    assert!(clones(&seen, UUID).is_empty());
    assert_eq!(condition::get(&status(&step(&seen).1).conditions, CONDITION_FLATTENED), None);
}

#[test]
fn clones_of_a_flattened_clone_never_depend_on_its_source() {
    let second = replica("e-1", "e").on("n1", "d").sources(&[("c-1", "uuid-9"), ("a", UUID)]).running();
    let mut seen = linked(true).with(second.made_as("uuid-9"));
    report_flatten(&mut seen, Some((0, "")));
    let flattened = seen.replicas.get("c-1").unwrap();
    assert_eq!(sources(&seen, flattened, "uuid-9").len(), 1);
    assert_eq!(flatten::descendants(&seen, flattened)[0].name, "e-1");
    let mut seen = seen.apply(&crate::replica::plan(&seen, "e-1", at(0)));
    assert_eq!(clones(&seen, "uuid-9"), ["e".to_owned()].into());
    seen.replicas.remove("c-1");
    assert!(clones(&seen, UUID).is_empty());
}

#[test]
fn a_clone_needs_the_sector_size_of_its_source() {
    let seen = seen();
    let spec = VolumeSpec { sector_size: 512, ..seen.volumes.get("c").unwrap().spec.clone() };
    assert_eq!(super::snapshot(&seen, &spec).unwrap_err().reason, "SectorSizeMismatch");
}
