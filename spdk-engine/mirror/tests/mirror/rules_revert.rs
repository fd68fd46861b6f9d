//! Tests of reverts and the open that follows (rules 9, 19 and 21).

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::common::opening::Bench as Opening;
use crate::common::{self, Bench, MS, config, opened, params, regions, replica, set, superblock, warm, with_bits};
use mirror_core::format::{
    META_BLOCK_BYTES, RegionBits, STAMPS_PER_BLOCK, Stamp, Superblock, decode_stamps, encode_bits,
};
use mirror_core::{
    Config, DropReason, Epoch, Head, HeadId, HostError, Input, LegId, MetaOp, Op, OpenAction, PromoteError,
    RevertError, SnapshotError, SnapshotId, StopReason, Tree, TreeVersion, UpdateOutcome, UpdateReason,
};

const WITHIN: u64 = 5_000 * MS;

fn head(name: &str) -> Head {
    Head { id: HeadId::new(name).unwrap(), of: SnapshotId::new("s").unwrap() }
}

fn begin(b: &mut Bench, name: &str) {
    b.input(Input::RevertBegin { head: head(name), within_ns: WITHIN });
}

fn prepared(b: &mut Bench, name: &str, by: &[&str]) {
    b.input(Input::RevertPrepared { id: head(name).id, replicas: set(by) });
    b.settle_meta(); // The checkpoint of rule 24.
}

fn ended(b: &Bench) -> Option<Result<TreeVersion, RevertError>> {
    b.reverts.last().map(|(_, result)| result.clone())
}

fn reverted(record: Config) -> Config {
    Config { tree: Tree { version: TreeVersion(2), last: None, head: Some(head("h")) }, ..record }
}

#[test]
fn rule_19_members_prepare_then_the_record_names_the_head_and_the_core_stops() {
    let mut b = opened(&["a", "b"], &[]);
    begin(&mut b, "h");
    assert_eq!(b.ready, [(head("h").id, vec![replica("a"), replica("b")])]);
    assert!(b.updates.is_empty(), "no replica has prepared anything");
    let w = b.write(0, 1);
    assert_eq!(b.result_of(w), Some(Err(HostError::PathGone)), "no host is attached");
    prepared(&mut b, "h", &["a", "b"]);
    let asked = b.asked().clone();
    assert_eq!((asked.reason, asked.next.tree.version), (UpdateReason::Revert, TreeVersion(1)));
    assert_eq!(asked.next.tree.head, Some(head("h")));
    assert_eq!(asked.next.config_number, asked.expect.config_number.next());
    let r = b.read(0, 1);
    assert_eq!(b.result_of(r), Some(Err(HostError::PathGone)), "it may be reverted already");
    b.commit();
    assert_eq!(ended(&b), Some(Ok(TreeVersion(1))));
    assert_eq!(b.stopped, Some(StopReason::Reverted));
    let late = b.read(0, 1);
    assert_eq!(b.result_of(late), Some(Err(HostError::PathGone)));
}

#[test]
fn rule_19_a_member_that_cannot_hold_it_leaves_before_the_record_names_it() {
    let mut b = opened(&["a", "b", "c"], &[]);
    begin(&mut b, "h");
    prepared(&mut b, "h", &["a", "c"]);
    let asked = b.asked().clone();
    assert_eq!((asked.reason, asked.next.in_sync), (UpdateReason::Leave, set(&["a", "c"])));
    assert_eq!(asked.next.tree, Tree::default());
    b.commit();
    assert!(b.drops.contains(&(LegId(1), DropReason::RevertMissed)));
    b.settle_meta();
    assert_eq!((b.asked().reason, b.asked().next.in_sync.clone()), (UpdateReason::Revert, set(&["a", "c"])));
}

#[test]
fn rule_19_no_replica_joins_between_request_and_record() {
    let mut b = Bench::automatic(params(&["a"], &[], 1));
    b.input(Input::AddLeg { leg: LegId(1), replica: replica("b"), local: false });
    b.commit();
    while b.updates.is_empty() {
        b.settle_io();
    }
    assert_eq!(b.asked().reason, UpdateReason::Join);
    begin(&mut b, "h");
    assert!(b.ready.is_empty(), "who is a member is open");
    b.commit();
    assert_eq!(b.ready.last().unwrap().1.len(), 2);

    let mut b = Bench::automatic(params(&["a"], &[], 1));
    begin(&mut b, "h");
    b.input(Input::AddLeg { leg: LegId(1), replica: replica("b"), local: false });
    b.commit();
    b.settle_io();
    assert!(b.updates.is_empty(), "it has all blocks and waits");
    b.input(Input::RevertAbort { id: head("h").id });
    assert_eq!((ended(&b), b.asked().reason), (Some(Err(RevertError::Aborted)), UpdateReason::Join));
}

#[test]
fn revert_is_rejected_or_aborted() {
    let mut b = opened(&["a", "b"], &[]);
    let w = b.write(0, 1);
    begin(&mut b, "h1");
    assert_eq!(ended(&b), Some(Err(RevertError::HostsActive { commands: 1 })));
    b.settle_meta();
    b.reply_all(w);
    begin(&mut b, "h2");
    begin(&mut b, "h3");
    assert_eq!(ended(&b), Some(Err(RevertError::Busy { other: "h2".to_owned() })));
    b.input(Input::SnapshotBegin { id: SnapshotId::new("t").unwrap(), hold_ns: WITHIN });
    assert_eq!(b.snapshots.last().unwrap().1, Err(SnapshotError::Reverting { head: head("h2").id }));
    prepared(&mut b, "h3", &["a", "b"]);
    assert_eq!(ended(&b), Some(Err(RevertError::NotReady)));
    prepared(&mut b, "h2", &[]);
    assert_eq!(ended(&b), Some(Err(RevertError::NoReplicaHasSnapshot)));
    begin(&mut b, "h4");
    b.advance(WITHIN);
    assert_eq!(ended(&b), Some(Err(RevertError::TooSlow)));
    let r = b.read(0, 1);
    b.settle_io();
    assert_eq!(b.result_of(r), Some(Ok(())), "hosts are served again");
    b.input(Input::SnapshotBegin { id: SnapshotId::new("t").unwrap(), hold_ns: WITHIN });
    begin(&mut b, "h5");
    assert_eq!(ended(&b), Some(Err(RevertError::Busy { other: "t".to_owned() })));
}

#[test]
fn strict_mode_does_not_shrink_for_it() {
    let mut b = Bench::automatic(params(&["a", "b"], &[], 2));
    begin(&mut b, "h");
    prepared(&mut b, "h", &["b"]);
    assert_eq!(ended(&b), Some(Err(RevertError::MayNotShrink { missed: vec![replica("a")] })));
    assert!(b.updates.is_empty());
}

#[test]
fn rule_07_no_command_succeeds_while_the_revert_outcome_is_unknown() {
    let mut b = opened(&["a", "b"], &[]);
    begin(&mut b, "h");
    prepared(&mut b, "h", &["a", "b"]);
    b.answer(UpdateOutcome::Unknown);
    b.advance(WITHIN * 2);
    assert_eq!((b.reverts.len(), b.updates.len()), (0, 1), "it is asked again, and nothing ends by time");
    b.input(Input::RevertAbort { id: head("h").id });
    b.input(Input::Close);
    let r = b.read(0, 1);
    assert!(b.reverts.is_empty() && b.result_of(r).unwrap().is_err());
    b.commit();
    assert_eq!((ended(&b), b.closed), (Some(Ok(TreeVersion(1))), false));
    assert_eq!(b.stopped, Some(StopReason::Reverted));
}

#[test]
fn a_core_that_stops_or_closes_says_what_became_of_it() {
    let mut b = opened(&["a", "b"], &[]);
    begin(&mut b, "h");
    b.input(Input::LegFenced { leg: LegId(0) });
    assert_eq!(ended(&b), Some(Err(RevertError::Stopped)));
    let mut b = opened(&["a", "b"], &[]);
    begin(&mut b, "h");
    b.input(Input::Close);
    assert_eq!(ended(&b), Some(Err(RevertError::Closing)));
}

#[test]
fn rule_09_after_a_revert_changed_regions_have_a_new_generation_before_the_superblock_names_the_head() {
    let run = |reverted_before: bool, changed: Option<RegionBits>| {
        let mut p = with_bits(&["a", "b"], &[], 1, &[]);
        p.meta.reverted_regions = changed;
        p.config = reverted(p.config);
        p.meta.reverted = reverted_before;
        let blocks = common::geometry().blocks() as usize;
        let mut disks = BTreeMap::new();
        for (leg, name) in [(0, "a"), (1, "b")] {
            let mut disk = vec![0; blocks.max(64) * META_BLOCK_BYTES];
            disk[..META_BLOCK_BYTES].copy_from_slice(&superblock(name, 4, "").encode().unwrap());
            let mut stamps = Vec::new();
            let old = std::iter::repeat_n(Stamp::new(Epoch(3), 1), STAMPS_PER_BLOCK as usize);
            mirror_core::format::encode_stamps(old, 0, &mut stamps);
            let at = common::geometry().stamps_start() as usize * META_BLOCK_BYTES;
            disk[at..at + META_BLOCK_BYTES].copy_from_slice(&stamps);
            disks.insert(LegId(leg), disk);
        }
        let mut b = Bench::with_disks(p, disks);
        let early = b.read(0, 1);
        let refused = b.result_of(early);
        let start = common::geometry().stamps_start();
        let mut stamped = [false; 2];
        for _ in 0..1000 {
            let Some(meta) = b.metas.first().cloned() else { break };
            if matches!(&meta.op, MetaOp::Write { block, .. } if *block >= start) {
                stamped[meta.leg.0 as usize] = true;
            }
            if let Some(found) = meta.superblock() {
                assert_eq!(found.record.tree.head, Some(head("h")));
                assert!(stamped[meta.leg.0 as usize] == reverted_before, "stamps come first, if any");
            }
            b.finish_meta(&meta, Ok(()));
        }
        let at = start as usize * META_BLOCK_BYTES;
        let stamps = decode_stamps(0, &b.disks[&LegId(1)][at..at + META_BLOCK_BYTES]);
        let r = b.read(0, 1);
        b.settle_io();
        assert_eq!(b.result_of(r), Some(Ok(())));
        (refused, stamps[..common::geometry().regions() as usize].to_vec())
    };
    let (refused, stamps) = run(true, None);
    assert_eq!(refused, Some(Err(HostError::PathGone)), "rule 21: an old record could take back what it read");
    assert!(stamps.iter().all(|s| *s == stamps[0] && *s > Some(Stamp::new(Epoch(4), u32::MAX))), "{stamps:?}");
    let (refused, stamps) = run(false, None);
    assert_eq!(refused, None, "it is served");
    assert!(stamps.iter().all(|s| *s == Some(Stamp::new(Epoch(3), 1))), "the members carried it already: {stamps:?}");

    let (refused, stamps) = run(true, Some(regions(&[2, 9])));
    assert_eq!(refused, Some(Err(HostError::PathGone)));
    let renewed: Vec<usize> = (0..stamps.len()).filter(|at| stamps[*at] != Some(Stamp::new(Epoch(3), 1))).collect();
    assert_eq!(renewed, [2, 9], "the other regions keep their generations");
    assert!(stamps[2] > Some(Stamp::new(Epoch(4), u32::MAX)), "{stamps:?}");
}

#[test]
fn rule_09_only_trusted_in_sync_replicas_report_what_a_revert_changed() {
    let mut p = with_bits(&["a", "b", "c", "d"], &[], 1, &[]);
    assert_eq!(p.revert_witnesses().count(), 0, "there was no revert");
    p.meta.reverted = true;
    p.legs[0].rolled_back = true;
    p.legs[1].changed = true;
    p.config.in_sync.remove(&replica("c"));
    assert_eq!(p.revert_witnesses().collect::<Vec<_>>(), [&replica("d")]);
    p.meta.inherited = RegionBits::full(common::geometry().regions());
    assert_eq!(p.revert_witnesses().count(), 0, "every region gets a new generation anyway");
}

#[test]
fn hosts_are_kept_out_only_until_the_head_is_carried_once() {
    let mut p = with_bits(&["a", "b", "c"], &[], 1, &[]);
    p.config = reverted(p.config);
    p.meta.reverted = true;
    let mut b = Bench::new(p);
    b.settle_meta();
    warm(&mut b, 0);
    b.input(Input::RemoveLeg { leg: LegId(2) });
    b.commit();
    assert!(!b.metas.is_empty(), "the new record is not carried yet");
    let r = b.host(Op::Read, 0, 1);
    b.settle_io();
    assert_eq!(b.result_of(r), Some(Ok(())));
}

#[test]
fn rule_34_a_host_that_is_rejected_after_a_revert_counts_as_waiting() {
    let mut p = with_bits(&["a", "b"], &[], 1, &[]);
    p.config = reverted(p.config);
    p.meta.reverted = true;
    let mut b = Bench::new(p);
    b.lose(1);
    b.settle_meta();
    b.advance(60_000 * MS);
    b.settle();
    assert!(b.updates.is_empty(), "no host waits yet");
    let rejected = b.read(0, 1);
    assert_eq!(b.result_of(rejected), Some(Err(HostError::PathGone)));
    assert_eq!(b.asked().next.in_sync, set(&["a"]));
    b.commit();
    b.settle();
    let retried = b.read(0, 1);
    b.settle();
    assert_eq!(b.result_of(retried), Some(Ok(())));
}

fn area(name: &str, held: Option<Head>) -> Arc<[u8]> {
    let plain = superblock(name, 5, "");
    let tree = Tree { head: held, ..plain.record.tree.clone() };
    let found = Superblock { record: Config { tree, ..plain.record.clone() }, ..plain };
    let mut bytes = found.encode().unwrap();
    bytes.extend([0; META_BLOCK_BYTES]);
    encode_bits(&regions(&[]), 0, &mut bytes);
    bytes.into()
}

#[test]
fn rule_19_replicas_are_promoted_to_the_head_of_the_record() {
    let b = Opening::raised(&reverted(config(&["a"], &["b"], 1)));
    let told: Vec<_> = b
        .out
        .iter()
        .filter_map(|action| match action {
            OpenAction::Promote { replica, head, member, .. } => Some((replica.to_string(), head.clone(), *member)),
            _ => None,
        })
        .collect();
    let wanted = Some(head("h"));
    assert_eq!(told, [("a".to_owned(), wanted.clone(), true), ("b".to_owned(), wanted, false)]);
}

#[test]
fn rule_15_a_member_that_does_not_have_the_head_leaves() {
    let mut b = Opening::raised(&reverted(config(&["a", "b"], &[], 1)));
    b.promoted("a", Ok(()));
    b.promoted("b", Err(PromoteError::Unusable));
    b.advance(11_000 * MS);
    assert!(b.connect_and_read().is_none());
    assert_eq!(b.asked().unwrap().1.in_sync, set(&["a"]));
}

#[test]
fn rule_09_regions_get_new_generations_unless_every_replica_stores_the_head() {
    let old = None;
    let new = Some(head("h"));
    let other = Some(head("g"));
    for (a, b_holds, afresh) in [
        (old.clone(), old.clone(), true),
        (new.clone(), old, true),
        (new.clone(), other, true),
        (new.clone(), new, false),
    ] {
        let mut b = Opening::raised(&reverted(config(&["a", "b"], &[], 1)));
        ["a", "b"].iter().for_each(|name| b.promoted(name, Ok(())));
        assert!(b.connect_all().is_none());
        b.bits(0, Ok(area("a", a)));
        b.bits(1, Ok(area("b", b_holds)));
        assert_eq!(b.ready().unwrap().meta.reverted, afresh);
    }
    let mut b = Opening::raised(&config(&["a"], &[], 1));
    b.promoted("a", Ok(()));
    assert!(b.connect_all().is_none());
    b.bits(0, Ok(Arc::from(vec![0; 3 * META_BLOCK_BYTES])));
    assert!(!b.ready().unwrap().meta.reverted, "it never was");
}

#[test]
fn a_head_changes_only_with_the_trees_version() {
    let before = config(&["a"], &[], 1);
    let mut next = reverted(before.clone());
    next.config_number = next.config_number.next();
    before.check_successor(&next).unwrap();
    next.tree.version = before.tree.version;
    let error = before.check_successor(&next).unwrap_err().to_string();
    assert!(error.contains("tree.head"), "{error}");
}
