use addax_api::engine::Mode;
use addax_api::integrity::{IntegrityStatus, VerifyPhase, VerifyStatus};
use addax_api::replica::{CONDITION_DELETION_BLOCKED, SnapshotCopy};
use addax_api::volume::{CONDITION_INTACT, CONDITION_REMOVAL_PENDING};
use addax_api::{Node, Time, Volume, condition};
use proptest::prelude::*;

use super::*;
use crate::model::action::{Action, AgentCall};
use crate::model::observed::MemberMode;
use crate::testing::builders::{agent, at, attachment, calls, engine, node, observed, replica, snapshot, volume};

const ALL: [&str; 3] = ["a", "b", "c"];
const UUID: &str = "uuid-1";

/// An attached volume with a snapshot. Each of its replicas is on the node of the same name.
fn cluster(requested: u32, in_sync: &[&str]) -> Observed {
    let members: Vec<_> = in_sync.iter().map(|name| (*name, MemberMode::InSync)).collect();
    let modes: Vec<_> = in_sync.iter().map(|name| (*name, Mode::RW)).collect();
    let add = |seen: Observed, name: &&str| {
        seen.with(node(name).disk("d", 100 << 30)).with(replica(name, "v").on(name, "d").running().was_healthy(0))
    };
    let mut seen = ALL
        .iter()
        .fold(observed(), add)
        .with(agent("a").running_engine("v", 3, &members))
        .with(attachment("v"))
        .with(volume("v").replicas(requested).in_sync(in_sync).attached_to("a"))
        .with(engine("v").on("a").replicas(in_sync).modes(&modes))
        .with(snapshot("s", "v").taken(1, &ALL));
    seen.edit::<Volume>("v", |volume| volume.metadata.creation_timestamp = Some(Time(at(-60))));
    seen.agents.get_mut("a").unwrap().engines.get_mut("v").unwrap().integrity = Some(Default::default());
    seen
}

/// One range for each block in the mask.
fn blocks(replica: &str, mask: u8) -> Vec<Corruption> {
    let block = |index: i64| Corruption {
        replica: replica.to_owned(),
        offset: index * 4096,
        length: 4096,
        outcome: CorruptionOutcome::Undecided,
    };
    (0..8).filter(|index| mask >> index & 1 == 1).map(block).collect()
}

fn report(seen: &mut Observed, name: &str, head: u8, snapshot: u8) {
    seen.edit::<Replica>(name, |replica| {
        let status = replica.status.as_mut().unwrap();
        status.unreadable = blocks(name, head);
        let copy = SnapshotCopy { unrepaired: blocks(name, snapshot), ..SnapshotCopy::default() };
        status.snapshots = Some([(UUID.to_owned(), copy)].into());
    });
}

fn evict(seen: &mut Observed, node: &str) {
    seen.edit::<Node>(node, |node| node.spec.eviction_requested = true);
}

fn verified(seen: &mut Observed, undecided: i64, change: impl FnOnce(&mut IntegrityStatus)) {
    seen.edit::<Volume>("v", |volume| {
        let integrity = volume.status.as_mut().unwrap().integrity.get_or_insert_default();
        let phase = VerifyPhase::Verified;
        let ended_at = Some(Time(at(0)));
        integrity.verify =
            Some(VerifyStatus { id: "x".to_owned(), phase, undecided, ended_at, ..VerifyStatus::default() });
        change(integrity);
    });
}

/// The result of one reconcile of the volume.
struct Step {
    deleted: Vec<String>,
    verifies: bool,
    /// The message of the condition, if a replica is kept as a repair source.
    kept: Option<String>,
    after: Observed,
}

fn step(seen: &Observed, second: i64) -> Step {
    let actions = crate::volume::plan(seen, "v", at(second));
    let deleted = actions.iter().filter_map(|action| match action {
        Action::Delete { object } => Some(object.name.clone()),
        _ => None,
    });
    let verifies = calls(&actions).iter().any(|call| matches!(call, AgentCall::VerifyVolume(_)));
    let after = seen.apply(&actions);
    let conditions = &after.volumes.get("v").unwrap().status.as_ref().unwrap().conditions;
    let pending = condition::get(conditions, CONDITION_REMOVAL_PENDING).filter(|found| found.reason == REASON);
    Step { deleted: deleted.collect(), verifies, kept: pending.map(|found| found.message.clone()), after }
}

proptest! {
    /// A removal never loses the last readable copy of a block, and waits only if it would, with a reason.
    #[test]
    fn rule_35_a_removal_waits_exactly_if_it_would_lose_a_block(
        head in prop::array::uniform3(0..8_u8),
        snapshot in prop::array::uniform3(0..8_u8),
        is_evicted in any::<bool>(),
    ) {
        let mut seen = cluster(2, &ALL);
        (0..3).for_each(|index| report(&mut seen, ALL[index], head[index], snapshot[index]));
        if is_evicted {
            evict(&mut seen, "c");
        }
        let loses = |gone: usize| {
            [head, snapshot].iter().any(|masks| masks[(gone + 1) % 3] & masks[(gone + 2) % 3] & !masks[gone] != 0)
        };
        let safe: Vec<&str> = (0..3).filter(|index| (!is_evicted || *index == 2) && !loses(*index)).map(|index| ALL[index]).collect();
        let Step { deleted, kept, .. } = step(&seen, 0);
        prop_assert!(deleted.iter().all(|name| safe.contains(&name.as_str())), "{deleted:?}");
        prop_assert_eq!((deleted.is_empty(), kept.is_some()), (safe.is_empty(), safe.is_empty()));
    }

    #[test]
    fn the_first_exclusive_offset_matches_a_search(
        own in prop::collection::vec(0..16_u64, 4),
        others in prop::collection::vec(prop::collection::vec(0..16_u64, 4), 1..4),
    ) {
        let ranges = |ends: &Vec<u64>| Vec::from_iter(ends.chunks(2).map(|pair| pair[0]..pair[1]));
        let has = |ends: &Vec<u64>, offset: &u64| ranges(ends).iter().any(|range| range.contains(offset));
        let expected = (0..16).find(|offset| !has(&own, offset) && others.iter().all(|ends| has(ends, offset)));
        prop_assert_eq!(first_exclusive(&ranges(&own), &Vec::from_iter(others.iter().map(ranges))), expected);
    }
}

#[test]
fn a_lower_count_removes_the_replica_that_awaits_a_repair() {
    for (head, snapshot) in [(1, 0), (0, 1)] {
        let mut seen = cluster(2, &ALL);
        report(&mut seen, "a", head, snapshot);
        assert_eq!(step(&seen, 0).deleted, ["a"]);
    }
}

#[test]
fn a_removal_waits_for_the_repair_of_the_head_which_starts_and_is_retried_by_itself() {
    let mut seen = cluster(2, &ALL);
    evict(&mut seen, "c");
    report(&mut seen, "a", 2, 0);
    report(&mut seen, "b", 2, 0);
    let Step { deleted, verifies, kept, after: mut seen } = step(&seen, 0);
    assert!(deleted.is_empty() && verifies && kept.unwrap().contains("offset 4096"));

    verified(&mut seen, 4096, |_| ());
    let failed = step(&seen, 599);
    assert!(failed.deleted.is_empty() && !failed.verifies);
    assert!(step(&seen, 600).verifies);
    let mut confirmed = seen.clone();
    confirmed.edit::<Replica>("c", |replica| replica.spec.confirm_loss = true);
    assert_eq!(step(&confirmed, 1).deleted, ["c"]);

    // The block was repaired, or is lost on all replicas. The reports of the replicas follow later.
    verified(&mut seen, 0, |_| ());
    assert_eq!(step(&seen, 1).deleted, ["c"]);
}

#[test]
fn a_deleted_replica_stays_in_sync_for_the_repair_of_the_head() {
    let mut seen = cluster(2, &ALL).with(replica("c", "v").on("c", "d").running().was_healthy(0).deleting());
    let is_used = |step: &Step| step.after.engine_of("v").unwrap().spec.replica_addresses.contains_key("c");
    report(&mut seen, "a", 1, 0);
    assert!(!is_used(&step(&seen, 60)));
    report(&mut seen, "b", 1, 0);
    let blocked = step(&seen, 60);
    assert!(is_used(&blocked) && blocked.kept.is_some());
}

#[test]
fn a_stale_replica_stays_for_a_snapshot_but_not_for_the_head() {
    let mut seen = cluster(2, &["a", "b"]);
    report(&mut seen, "a", 1, 0);
    report(&mut seen, "b", 1, 0);
    assert_eq!(step(&seen, 0).deleted, ["c"]);
    report(&mut seen, "a", 1, 1);
    report(&mut seen, "b", 1, 1);
    let down = step(&seen.clone().with(node("c").disk("d", 100 << 30).dead()), 0);
    assert!(down.deleted.is_empty() && down.kept.unwrap().contains("`addax node rm c`"));
    assert_eq!(step(&seen.clone().with(snapshot("s", "v").taken(1, &["a", "b"])), 0).deleted, ["c"]);
    assert_eq!(step(&seen.clone().with(snapshot("s", "v").taken(1, &ALL).deleting()), 0).deleted, ["c"]);

    // The deletion of the object is no confirmation.
    seen = seen.with(replica("c", "v").on("c", "d").running().was_healthy(0).deleting()).with(agent("c"));
    let erases = |seen: &Observed| {
        let actions = crate::replica::plan(seen, "c", at(100));
        let after = seen.apply(&actions);
        let status = after.replicas.get("c").and_then(|replica| replica.status.as_ref());
        let blocked = status.and_then(|status| condition::get(&status.conditions, CONDITION_DELETION_BLOCKED));
        let erases = calls(&actions).iter().any(|call| matches!(call, AgentCall::DeleteReplica(_)));
        assert_eq!(blocked.is_some_and(|found| found.reason == REASON), !erases);
        erases
    };
    assert!(!erases(&seen));
    report(&mut seen, "b", 1, 0);
    assert!(erases(&seen));
}

#[test]
fn the_volume_does_not_choose_between_replicas_that_differ() {
    let mut seen = cluster(2, &ALL);
    seen.edit::<Volume>("v", |volume| {
        condition::set(
            &mut volume.status.as_mut().unwrap().conditions,
            CONDITION_INTACT,
            false,
            "Corrupted",
            "",
            at(0),
        );
    });
    verified(&mut seen, 4096, |integrity| integrity.corruptions = ALL.map(|name| blocks(name, 1)).concat());
    let Step { deleted, kept, .. } = step(&seen, 1);
    assert!(deleted.is_empty() && kept.unwrap().contains("differ at offset 0"));
    verified(&mut seen, 0, |_| ());
    assert_eq!(step(&seen, 1).deleted.len(), 1);
}
