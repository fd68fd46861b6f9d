//! Tests of stale-record recovery and replica deletion (rules 11, 21 and 22).

use std::collections::BTreeMap;

use crate::common::{self, config, replica, set};
use mirror_core::opener::recover::{
    Evidence, KeepReason, ManualRecoveryReason, Recovery, ReplicaView, Report, may_delete, recover,
};
use mirror_core::{Checkpoint, Config, ConfigNumber, EngineIncarnation, Epoch, Lineage};

/// Returns a replica at epoch 5 whose record has configuration number `k` and this in-sync set.
fn knows(k: u64, in_sync: &[&str]) -> Report {
    let record = Config { config_number: ConfigNumber(k), ..config(in_sync, &[], 1) };
    Report::Knows(Box::new(ReplicaView { record, promoted: Epoch(5), checkpoint: Default::default() }))
}

fn change(report: &Report, change: impl FnOnce(&mut ReplicaView)) -> Report {
    let Report::Knows(mut knows) = report.clone() else { panic!("{report:?} knows nothing") };
    change(&mut knows);
    Report::Knows(knows)
}

fn evidence(record: Option<Config>, replicas: &[(&str, Report)]) -> Evidence {
    let replicas: BTreeMap<_, _> = replicas.iter().map(|(name, report)| (replica(name), report.clone())).collect();
    let new_lineage = Lineage::new("l2").unwrap();
    let author = EngineIncarnation::new("operator").unwrap();
    Evidence { record, replicas, new_lineage, author }
}

fn rebuilt(evidence: &Evidence) -> Config {
    match recover(evidence) {
        Recovery::Rebuild(config) => *config,
        other => panic!("{other:?}"),
    }
}

#[test]
fn rule_21_a_record_that_is_gone_is_rebuilt_from_the_replica_that_knows_most() {
    let e = evidence(None, &[("a", knows(12, &["a"])), ("b", knows(11, &["a", "b"])), ("c", Report::Empty)]);
    let record = rebuilt(&e);
    assert_eq!((record.in_sync.clone(), record.config_number), (set(&["a"]), ConfigNumber(13)));
    assert_eq!((record.epoch, record.clean, record.size_blocks), (Epoch(5), false, common::BLOCKS));
    record.check().unwrap();
}

#[test]
fn rule_11_a_rebuilt_record_begins_a_new_lineage() {
    let e = evidence(None, &[("a", knows(12, &["a"]))]);
    assert_eq!(rebuilt(&e).lineage.as_str(), "l2");
}

#[test]
fn rule_21_one_known_replica_that_was_not_read_holds_everything() {
    // b alone looks valid, but a was the last in-sync replica, which the restored record does not show.
    let restored = config(&["a", "b"], &[], 1);
    let e = evidence(Some(restored.clone()), &[("a", Report::Unread), ("b", knows(10, &["a", "b"]))]);
    assert_eq!(recover(&e), Recovery::Wait(set(&["a"])));
    let e = evidence(Some(restored), &[("a", knows(11, &["a"])), ("b", knows(10, &["a", "b"]))]);
    assert_eq!(rebuilt(&e).in_sync, set(&["a"]));
    let e = evidence(None, &[("a", Report::Unread), ("b", knows(10, &["a", "b"]))]);
    assert_eq!(recover(&e), Recovery::Wait(set(&["a"])));
}

#[test]
fn rule_21_a_record_as_new_as_all_replicas_is_kept() {
    let replicas = [("a", knows(10, &["a", "b"])), ("b", knows(9, &["a", "b", "c"])), ("c", knows(8, &["a", "c"]))];
    let record = config(&["a", "b"], &[], 1);
    assert_eq!(recover(&evidence(Some(record.clone()), &replicas)), Recovery::Keep);
    // A record whose last update has not reached the replicas is newer than all of them.
    let next = Config { config_number: ConfigNumber(11), in_sync: set(&["a"]), ..record };
    assert_eq!(recover(&evidence(Some(next), &replicas)), Recovery::Keep);
}

#[test]
fn rule_21_a_record_that_is_kept_is_raised_above_the_fence_of_the_recovery() {
    let fenced = |k| change(&knows(k, &["a", "b"]), |k| k.promoted = Epoch(6));
    let record = config(&["a", "b"], &[], 1);
    let e = evidence(Some(record.clone()), &[("a", fenced(10)), ("b", fenced(9))]);
    let Recovery::Raise(raised) = recover(&e) else { panic!("{:?}", recover(&e)) };
    assert_eq!((raised.epoch, raised.engine_incarnation.as_str()), (Epoch(6), "operator"));
    let same = Config { epoch: record.epoch, engine_incarnation: record.engine_incarnation.clone(), ..*raised.clone() };
    assert_eq!(same, record, "lineage, sets and number stay");
    record.check_successor(&raised).unwrap();
}

#[test]
fn rule_21_a_replica_of_a_newer_epoch_shows_that_the_record_is_old() {
    let newer = change(&knows(10, &["a", "b"]), |k| {
        k.promoted = Epoch(8);
        k.record.epoch = Epoch(7);
    });
    let e = evidence(Some(config(&["a", "b"], &[], 1)), &[("a", newer), ("b", knows(10, &["a", "b"]))]);
    let record = rebuilt(&e);
    assert_eq!((record.epoch, record.config_number), (Epoch(8), ConfigNumber(11)));
}

#[test]
fn rule_21_a_volume_is_never_initialised() {
    let none = evidence(None, &[("a", Report::Empty), ("b", Report::Empty)]);
    assert_eq!(recover(&none), Recovery::Ask(ManualRecoveryReason::NoData));
    assert_eq!(recover(&evidence(None, &[])), Recovery::Ask(ManualRecoveryReason::NoData));
    let lost = evidence(None, &[("a", Report::Empty), ("b", knows(10, &["a"]))]);
    assert_eq!(recover(&lost), Recovery::Ask(ManualRecoveryReason::MembersGone(set(&["a"]))));
}

#[test]
fn rule_21_a_member_whose_disk_was_emptied_is_no_member() {
    let e = evidence(None, &[("a", Report::Empty), ("b", knows(10, &["a", "b"]))]);
    assert_eq!(rebuilt(&e).in_sync, set(&["b"]));
}

#[test]
fn rule_21_an_expansion_that_only_some_superblocks_have_is_recovered() {
    let old = knows(12, &["a", "b"]);
    let expanded = change(&old, |k| k.record.size_blocks *= 2);
    let size = rebuilt(&evidence(None, &[("a", old.clone()), ("b", old.clone())])).size_blocks;
    for [a, b] in [[&old, &expanded], [&expanded, &old]] {
        assert_eq!(rebuilt(&evidence(None, &[("a", a.clone()), ("b", b.clone())])).size_blocks, 2 * size);
    }
}

#[test]
fn rule_21_what_contradicts_itself_is_left_to_an_operator() {
    let other = change(&knows(12, &["b"]), |k| k.record.lineage = Lineage::new("x").unwrap());
    let e = evidence(None, &[("a", knows(12, &["a"])), ("b", other)]);
    assert!(matches!(recover(&e), Recovery::Ask(ManualRecoveryReason::Lineages(l)) if l.len() == 2));
    let e = evidence(None, &[("a", knows(12, &["a"])), ("b", knows(12, &["b"]))]);
    assert!(matches!(recover(&e), Recovery::Ask(ManualRecoveryReason::Contradiction(..))));
    let e = evidence(None, &[("a", knows(12, &["a", "z"]))]);
    assert_eq!(recover(&e), Recovery::Ask(ManualRecoveryReason::Unknown(replica("z"))));
}

#[test]
fn rule_21_a_rebuilt_record_is_never_clean() {
    // An engine that opened the volume since may have written data before superblocks.
    let closed = change(&knows(10, &["a", "b"]), |k| k.record.clean = true);
    let e = evidence(None, &[("a", closed.clone()), ("b", closed)]);
    assert!(!rebuilt(&e).clean);
}

#[test]
fn rule_22_data_goes_only_after_an_update_took_the_replica_out() {
    let record = config(&["a"], &["b"], 1);
    let old = knows(9, &["a", "b", "c"]);
    assert_eq!(may_delete(Some(&record), &replica("a"), &old), Err(KeepReason::Recorded("in_sync")));
    assert_eq!(may_delete(Some(&record), &replica("b"), &old), Err(KeepReason::Recorded("rebuilding")));
    assert_eq!(may_delete(Some(&record), &replica("c"), &old), Ok(()));
    assert_eq!(may_delete(Some(&record), &replica("c"), &Report::Empty), Ok(()));
}

#[test]
fn rule_22_an_orphan_as_new_as_the_record_or_without_a_record_stays() {
    let record = config(&["a"], &[], 1);
    let c = replica("c");
    assert_eq!(may_delete(None, &c, &knows(1, &["c"])), Err(KeepReason::NoMembershipRecord));
    assert_eq!(may_delete(None, &c, &Report::Empty), Err(KeepReason::NoMembershipRecord));
    assert_eq!(may_delete(Some(&record), &c, &Report::Unread), Err(KeepReason::Unread));
    let as_new = may_delete(Some(&record), &c, &knows(10, &["c"]));
    assert!(matches!(as_new, Err(KeepReason::AsNewAsRecord { .. })));
    let promoted = change(&knows(9, &["c"]), |k| k.promoted = Epoch(6));
    assert!(matches!(may_delete(Some(&record), &c, &promoted), Err(KeepReason::AsNewAsRecord { .. })));
    let other = change(&knows(9, &["c"]), |k| k.record.lineage = Lineage::new("x").unwrap());
    assert!(matches!(may_delete(Some(&record), &c, &other), Err(KeepReason::Lineage { .. })));
}

#[test]
fn rule_24_a_rebuilt_record_keeps_the_evidence_against_a_rolled_back_replica() {
    let confirmed = Checkpoint { epoch: Epoch(5), sequence: 9 };
    let witness = |lineage: &str| {
        change(&knows(12, &["a", "b"]), |knows| {
            knows.record.lineage = Lineage::new(lineage).unwrap();
            knows.record.checkpoints.insert(replica("a"), confirmed);
        })
    };
    let record = rebuilt(&evidence(None, &[("a", knows(12, &["a", "b"])), ("b", witness("l"))]));
    assert_eq!(record.checkpoints.get(&replica("a")), Some(&confirmed));
    let record = rebuilt(&evidence(None, &[("a", knows(12, &["a", "b"])), ("b", witness("later"))]));
    assert_eq!(record.in_sync, set(&["b"]), "an image from before an earlier recovery is no second history");
}
