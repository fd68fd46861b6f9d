//! Rule 20: a new size is published only when the record and every in-sync replica have it.

use crate::common::{BLOCKS, Bench, MS, opened, params, replica, set, warm};
use mirror_core::{ExpandError, HostError, Input, LegError, LegId, UpdateReason};

const MORE: u64 = 2 * BLOCKS;

fn expand(b: &mut Bench, num_blocks: u64, grown: &[&str]) {
    b.input(Input::Expand { num_blocks, grown: set(grown), hold_ns: 5000 * MS });
}

fn refused(b: &mut Bench, num_blocks: u64, grown: &[&str]) -> ExpandError {
    expand(b, num_blocks, grown);
    b.expansions.pop().unwrap().1.unwrap_err()
}

#[test]
fn rule_20_the_size_is_shown_after_the_update_and_after_every_member_carries_it() {
    let mut b = opened(&["a", "b"], &[]);
    warm(&mut b, 0);
    let write = b.write(0, 1);
    expand(&mut b, MORE, &["a", "b"]);
    b.start();
    assert!(b.updates.is_empty(), "what is in flight is finished first");
    let held = b.write(1, 1);
    assert!(b.legs_of(held).is_empty());
    b.reply_all(write);
    b.settle_io();
    assert!(b.updates.is_empty(), "the write is neither flushed nor covered by a checkpoint");
    b.settle();
    assert_eq!((b.asked().reason, b.asked().next.size_blocks), (UpdateReason::Expand, MORE));
    assert!(b.metas.is_empty() && b.expansions.is_empty());
    b.commit();
    assert!(b.expansions.is_empty(), "no member carries it");
    let beyond = b.read(BLOCKS, 1);
    b.reply_all(beyond);
    while let Some(meta) = b.metas.first().cloned() {
        assert!(b.expansions.is_empty(), "a member does not carry it");
        b.finish_meta(&meta, Ok(()));
    }
    assert_eq!(b.expansions, [(MORE, Ok(()))]);
    b.settle_meta();
    b.reply_all(held);
    assert_eq!((b.result_of(held), b.result_of(beyond)), (Some(Ok(())), Some(Ok(()))));
    assert_eq!(b.core.config().size_blocks, MORE);
    let last = b.write(MORE - 1, 1);
    b.settle_meta();
    b.reply_all(last);
    assert_eq!(b.result_of(last), Some(Ok(())));
}

#[test]
fn rule_20_all_or_nothing() {
    let mut b = opened(&["a", "b", "c"], &[]);
    assert_eq!(refused(&mut b, MORE, &["a", "c"]), ExpandError::NotExpanded { missing: set(&["b"]) });
    assert_eq!(refused(&mut b, BLOCKS, &["a", "b", "c"]), ExpandError::NotLarger { size_blocks: BLOCKS });
    let beyond = b.read(BLOCKS, 1);
    assert_eq!(b.result_of(beyond), Some(Err(HostError::OutOfRange)));
    assert!(b.updates.is_empty());
}

#[test]
fn rule_20_expansion_excludes_resyncs_and_joins() {
    let mut b = opened(&["a", "b"], &[3]);
    b.lose(1); // Prevents the resync of the region.
    assert_eq!(refused(&mut b, MORE, &["a", "b"]), ExpandError::Unequal { regions: 1 });
    let mut b = Bench::automatic(params(&["a", "b"], &["c"], 1));
    b.input(Input::AddLeg { leg: LegId(2), replica: replica("c"), local: false });
    assert_eq!(refused(&mut b, MORE, &["a", "b"]), ExpandError::Rebuilding);
    // A replica added in the meantime was prepared for the old size (rule 10).
    let mut b = Bench::of(&["a", "b"]);
    b.write(0, 1);
    expand(&mut b, MORE, &["a", "b"]);
    b.input(Input::AddLeg { leg: LegId(2), replica: replica("c"), local: false });
    assert_eq!(b.drops.len(), 1);
    assert_eq!(refused(&mut b, MORE, &["a", "b"]), ExpandError::Busy);
}

#[test]
fn rule_20_expansion_times_out_and_writes_resume() {
    let mut b = Bench::of(&["a", "b"]);
    let write = b.write(0, 1);
    b.reply(write, 0, Ok(()));
    expand(&mut b, MORE, &["a", "b"]);
    let held = b.write(1, 1);
    b.input(Input::LegLost { leg: LegId(1), announced: true });
    b.advance(5000 * MS);
    assert_eq!(b.expansions, [(MORE, Err(ExpandError::TooSlow))]);
    assert!(!b.legs_of(held).is_empty());
}

#[test]
fn rule_20_a_replica_that_reconnects_with_an_earlier_checkpoint_ends_the_expansion() {
    let mut b = opened(&["a", "b"], &[]);
    b.start();
    b.lose(1);
    expand(&mut b, MORE, &["a", "b"]);
    let held = b.write(0, 1);
    b.back(1);
    b.settle();
    assert_eq!(b.expansions, [(MORE, Err(ExpandError::Reconnected))]);
    assert!(b.updates.is_empty());
    assert_eq!(b.result_of(held), Some(Ok(())));

    // The next attempt has confirmed a checkpoint when it sends its update, so a reconnection is harmless.
    expand(&mut b, MORE, &["a", "b"]);
    b.settle();
    b.lose(1);
    b.back(1);
    b.settle();
    b.commit();
    b.settle();
    assert_eq!(b.expansions[1..], [(MORE, Ok(()))]);
}

#[test]
fn rule_20_a_member_that_cannot_flush_ends_it() {
    let mut b = crate::common::opened(&["a", "b"], &[]);
    expand(&mut b, MORE, &["a", "b"]);
    b.start(); // The checkpoint.
    let flush = b.ios.iter().find(|io| io.leg == LegId(1)).cloned().unwrap();
    b.finish(flush, Err(LegError::Media));
    assert_eq!(b.expansions, [(MORE, Err(ExpandError::Flush(LegError::Media)))]);
    assert!(b.updates.iter().all(|update| update.next.size_blocks == BLOCKS));
}
