//! Rules about reading and writing, by number.

use crate::common::{self, BLOCKS, Bench, MS, params, replica, set};
use mirror_core::{
    CoreError, DropReason, Event, HostError, HostId, Input, LegError, LegId, Mirror, Op, Payload, Settings, StopReason,
    UpdateReason,
};

#[test]
fn rule_01_a_write_is_acknowledged_when_every_member_has_it() {
    let mut b = Bench::of(&["a", "b", "c"]);
    let w = b.write(0, 4);
    assert_eq!(b.legs_of(w), [0, 1, 2]);
    b.reply(w, 2, Ok(()));
    b.reply(w, 0, Ok(()));
    assert_eq!(b.result_of(w), None);
    b.reply(w, 1, Ok(()));
    assert_eq!(b.result_of(w), Some(Ok(())));
}

#[test]
fn rule_01_a_flush_is_acknowledged_when_every_member_flushed() {
    let mut b = Bench::of(&["a", "b"]);
    let f = b.host(Op::Flush, 0, 0);
    b.reply(f, 0, Ok(()));
    assert_eq!(b.result_of(f), None);
    b.reply(f, 1, Ok(()));
    assert_eq!(b.result_of(f), Some(Ok(())));
}

#[test]
fn rule_01_fua_unmap_and_zeroes_go_to_every_member_as_they_are() {
    let mut b = Bench::of(&["a", "b"]);
    for op in [Op::Write { fua: true }, Op::Unmap, Op::WriteZeroes] {
        let id = b.host(op, 8, 8);
        assert!(b.ios_of(id).iter().all(|io| (io.op, io.lba, io.blocks) == (op, 8, 8)));
        assert_eq!(b.legs_of(id), [0, 1]);
        b.reply_all(id);
    }
}

#[test]
fn rule_01_a_member_whose_cache_lost_unflushed_writes_leaves() {
    let mut b = Bench::of(&["a", "b"]);
    let w = b.write(0, 1);
    b.reply_all(w);
    b.lose(1);
    b.input(Input::LegBack { leg: LegId(1), cache_lost: true });
    assert_eq!(b.asked().next.in_sync, set(&["a"]));
    let r = b.read(40, 1);
    assert_eq!(b.legs_of(r), [0]);
}

#[test]
fn rule_01_a_lost_cache_is_harmless_after_a_flush() {
    let mut b = Bench::of(&["a", "b"]);
    let w = b.write(0, 1);
    b.reply_all(w);
    let f = b.host(Op::Flush, 0, 0);
    b.reply_all(f);
    b.lose(1);
    b.input(Input::LegBack { leg: LegId(1), cache_lost: true });
    assert!(b.updates.is_empty());
}

#[test]
fn rule_01_a_flush_does_not_cover_writes_in_flight() {
    let mut b = Bench::of(&["a", "b"]);
    let w = b.write(0, 1);
    let f = b.host(Op::Flush, 0, 0);
    b.reply_all(f);
    b.reply_all(w);
    b.lose(1);
    b.input(Input::LegBack { leg: LegId(1), cache_lost: true });
    assert_eq!(b.asked().reason, UpdateReason::Leave);
}

#[test]
fn rule_01_the_last_member_with_a_lost_cache_stops_the_engine() {
    let mut b = Bench::of(&["a"]);
    let w = b.write(0, 1);
    b.reply_all(w);
    b.lose(0);
    b.input(Input::LegBack { leg: LegId(0), cache_lost: true });
    assert_eq!(b.stopped, Some(StopReason::CacheLost { leg: LegId(0) }));
}

#[test]
fn rule_02_overlapping_changes_run_one_at_a_time_in_order() {
    let mut b = Bench::of(&["a", "b"]);
    let first = b.write(0, 8);
    let second = b.host(Op::Unmap, 7, 2);
    let third = b.host(Op::WriteZeroes, 8, 1);
    let apart = b.write(20, 4);
    assert_eq!(b.legs_of(apart), [0, 1]);
    assert!(b.ios_of(second).is_empty() && b.ios_of(third).is_empty());
    b.reply(first, 0, Ok(()));
    assert!(b.ios_of(second).is_empty(), "one member alone does not let the next one start");
    b.reply(first, 1, Ok(()));
    assert_eq!(b.legs_of(second), [0, 1]);
    assert!(b.ios_of(third).is_empty());
    b.reply_all(second);
    assert_eq!(b.legs_of(third), [0, 1]);
}

#[test]
fn rule_03_a_read_waits_for_an_overlapping_unacknowledged_write() {
    let mut b = Bench::of(&["a", "b"]);
    let w = b.write(0, 4);
    let r = b.read(3, 4);
    b.reply(w, 0, Ok(()));
    assert!(b.ios_of(r).is_empty());
    b.reply(w, 1, Ok(()));
    assert_eq!(b.ios_of(r).len(), 1);
}

#[test]
fn rule_03_a_write_waits_for_an_overlapping_read() {
    // Otherwise the read could return data of an unacknowledged write that the next source lacks.
    let mut b = Bench::of(&["a", "b"]);
    let r = b.read(0, 4);
    let w = b.write(0, 1);
    assert!(b.ios_of(w).is_empty());
    b.reply_all(r);
    assert_eq!(b.legs_of(w), [0, 1]);
}

#[test]
fn rule_03_a_read_waits_while_the_write_waits_for_its_update() {
    let mut b = Bench::of(&["a", "b"]);
    let w = b.write(0, 4);
    b.reply(w, 0, Ok(()));
    b.reply(w, 1, Err(LegError::Media));
    let r = b.read(0, 4);
    let elsewhere = b.read(8, 4);
    assert!(b.ios_of(r).is_empty());
    assert_eq!(b.legs_of(elsewhere), [0], "reads from the remaining member go on");
    b.commit();
    assert_eq!(b.result_of(w), Some(Ok(())));
    assert_eq!(b.legs_of(r), [0]);
}

#[test]
fn reads_are_spread_over_members_and_a_local_one_is_preferred() {
    let mut b = Bench::of(&["a", "b", "c"]);
    let ids: Vec<_> = (0..6).map(|i| b.read(i, 1)).collect();
    let mut legs: Vec<u32> = ids.iter().flat_map(|id| b.legs_of(*id)).collect();
    legs.sort_unstable();
    assert_eq!(legs, [0, 0, 1, 1, 2, 2]);
    let mut local = params(&["a", "b", "c"], &[], 1);
    local.legs[1].local = true;
    let mut b = Bench::new(local);
    let ids: Vec<_> = (0..4).map(|i| b.read(i, 1)).collect();
    assert!(ids.iter().all(|id| b.legs_of(*id) == [1]));
}

#[test]
fn a_read_that_fails_is_tried_on_every_other_member() {
    let mut b = Bench::of(&["a", "b"]);
    let r = b.read(0, 1);
    let first = b.ios_of(r)[0].leg.0;
    b.reply(r, first, Err(LegError::Media));
    assert_eq!(b.legs_of(r), [1 - first]);
    b.reply(r, 1 - first, Err(LegError::Media));
    assert_eq!(b.result_of(r), Some(Err(HostError::Media)));
    assert!(b.updates.is_empty(), "a read error ejects no replica");
}

#[test]
fn a_read_on_a_lost_connection_goes_to_another_member_or_waits() {
    let mut b = Bench::of(&["a", "b"]);
    let w = b.write(40, 1);
    b.reply_all(w); // Both have confirmed (rule 16).
    let r = b.read(0, 1);
    let first = b.ios_of(r)[0].leg.0;
    b.lose(first);
    assert_eq!(b.legs_of(r), [1 - first]);
    b.lose(1 - first);
    assert!(b.ios_of(r).is_empty());
    b.back(first);
    assert_eq!(b.legs_of(r), [first]);
    b.reply_all(r);
    assert_eq!(b.result_of(r), Some(Ok(())));
}

#[test]
fn no_space_on_a_member_that_may_not_leave_reaches_the_host_after_the_range_is_equal_again() {
    let mut b = Bench::automatic(params(&["a", "b", "c"], &[], 3));
    let w = b.write(0, 20);
    b.reply(w, 0, Ok(()));
    b.reply(w, 1, Err(LegError::NoSpace));
    b.reply(w, 2, Ok(()));
    assert_eq!(b.result_of(w), None);
    let r = b.read(0, 1);
    // Copied from the replica that failed, in two windows of at most 16 blocks.
    for (lba, blocks) in [(0, 16), (16, 4)] {
        let read = b.copies();
        assert_eq!(
            read.iter().map(|c| (c.leg.0, c.op, c.lba, c.blocks)).collect::<Vec<_>>(),
            [(1, Op::Read, lba, blocks)]
        );
        b.finish(read[0], Ok(()));
        let writes = b.copies();
        assert_eq!(
            writes.iter().map(|c| (c.leg.0, c.lba, c.blocks)).collect::<Vec<_>>(),
            [(0, lba, blocks), (2, lba, blocks)]
        );
        assert!(b.ios_of(r).is_empty(), "readers wait until the range is equal");
        writes.into_iter().for_each(|io| b.finish(io, Ok(())));
    }
    assert_eq!(b.result_of(w), Some(Err(HostError::NoSpace)));
    assert!(b.updates.is_empty(), "lack of space ejects no replica");
    assert_eq!(b.ios_of(r).len(), 1);
}

#[test]
fn full_replicas_are_resynced_from_the_one_with_least_space() {
    let mut b = Bench::of(&["a", "b", "c"]);
    let w = b.write(0, 4);
    b.reply(w, 0, Ok(()));
    b.reply(w, 1, Err(LegError::NoSpace));
    b.reply(w, 2, Err(LegError::NoSpace));
    let read = b.copies();
    let first = read[0].leg;
    assert!(read.len() == 1 && read[0].op == Op::Read && first != LegId(0));
    b.finish(read[0], Ok(()));
    // The other full replica has no space for this one's data, so it becomes the source.
    let other = LegId(3 - first.0);
    for io in b.copies() {
        let result = if io.leg == other { Err(LegError::NoSpace) } else { Ok(()) };
        b.finish(io, result);
    }
    let read = b.copies();
    assert_eq!(read.iter().map(|c| (c.leg, c.op)).collect::<Vec<_>>(), [(other, Op::Read)]);
    b.finish(read[0], Ok(()));
    let writes = b.copies();
    assert_eq!(writes.iter().map(|c| c.leg).collect::<Vec<_>>(), [LegId(0), first]);
    writes.into_iter().for_each(|io| b.finish(io, Ok(())));
    assert_eq!(b.result_of(w), Some(Err(HostError::NoSpace)));
    assert!(b.updates.is_empty(), "lack of space ejects no replica");
}

/// Repairs a range of 20 blocks without a lost replica, whose removal is delayed by a pending membership update.
fn repaired_without_b() -> (Bench, HostId) {
    let mut b = Bench::of(&["a", "b"]);
    b.input(Input::AddLeg { leg: LegId(2), replica: common::replica("c"), local: false });
    assert_eq!(b.asked().reason, UpdateReason::StartRebuild);
    let w = b.write(0, 20);
    b.reply(w, 0, Err(LegError::NoSpace));
    b.lose(1);
    b.advance(2_000 * MS);
    b.agree();
    assert!(b.copies().is_empty(), "there is nobody to be made equal");
    assert_eq!(b.result_of(w), None);
    (b, w)
}

#[test]
fn rule_18_a_member_that_missed_a_repair_leaves_although_it_has_returned() {
    let (mut b, w) = repaired_without_b();
    b.back(1);
    b.commit();
    assert_eq!((b.result_of(w), b.asked().reason), (None, UpdateReason::Leave), "b does not have the range");
    b.commit();
    b.settle_io();
    assert_eq!(b.drops, [(LegId(1), DropReason::Lost)]);
    assert_eq!(b.result_of(w), Some(Err(HostError::NoSpace)));
}

#[test]
fn rule_18_a_member_that_leaves_does_not_get_what_was_repaired_without_it() {
    let (mut b, w) = repaired_without_b();
    b.commit();
    assert_eq!(b.asked().next.in_sync, set(&["a"]));
    b.commit();
    assert_eq!(b.result_of(w), Some(Err(HostError::NoSpace)));
}

#[test]
fn no_space_on_a_rebuild_target_ends_its_rebuild_and_the_host_hears_nothing_of_it() {
    let mut b = Bench::automatic(params(&["a"], &["b"], 1));
    let w = b.write(60, 1);
    b.reply(w, 1, Err(LegError::NoSpace));
    b.reply(w, 0, Ok(()));
    assert_eq!(b.result_of(w), Some(Ok(())));
    assert_eq!(b.drops, [(LegId(1), DropReason::WriteFailed(LegError::NoSpace))]);
}

#[test]
fn replica_that_fails_a_repair_leaves_before_the_write_completes() {
    let mut b = Bench::of(&["a", "b"]);
    b.input(Input::Configure(Settings { replica_count: 3, ..Settings::default() }));
    let w = b.write(0, 4);
    b.reply(w, 0, Ok(()));
    b.reply(w, 1, Err(LegError::NoSpace));
    let read = b.copies()[0];
    b.finish(read, Ok(()));
    let write = b.copies()[0];
    assert_eq!(write.leg.0, 0);
    b.finish(write, Err(LegError::Media));
    assert_eq!(b.asked().next.in_sync, set(&["b"]));
    assert_eq!(b.result_of(w), None);
    b.commit();
    assert_eq!(b.result_of(w), Some(Err(HostError::NoSpace)));
}

#[test]
fn a_write_that_fails_everywhere_is_an_error_and_keeps_all_members() {
    let mut b = Bench::of(&["a", "b"]);
    let w = b.write(0, 4);
    b.reply(w, 0, Err(LegError::Media));
    b.reply(w, 1, Err(LegError::Media));
    b.settle_io();
    assert_eq!(b.result_of(w), Some(Err(HostError::Media)));
    assert!(b.updates.is_empty());
    assert!(b.has_event(|e| matches!(e, Event::RangeRepaired { lba: 0, blocks: 4 })));
}

#[test]
fn unreadable_range_leaves_one_replica() {
    let mut b = Bench::of(&["a", "b"]);
    let w = b.write(0, 4);
    b.reply(w, 0, Err(LegError::Media));
    b.reply(w, 1, Err(LegError::Media));
    for _ in 0..2 {
        let read = b.copies()[0];
        assert_eq!(read.op, Op::Read);
        b.finish(read, Err(LegError::Media));
    }
    assert_eq!(b.asked().next.in_sync.len(), 1);
    b.commit();
    assert_eq!(b.result_of(w), Some(Err(HostError::Media)));
}

#[test]
fn a_single_member_answers_errors_at_once() {
    let mut b = Bench::of(&["a"]);
    let w = b.write(0, 4);
    b.reply(w, 0, Err(LegError::NoSpace));
    assert_eq!(b.result_of(w), Some(Err(HostError::NoSpace)));
    let f = b.host(Op::Flush, 0, 0);
    b.reply(f, 0, Err(LegError::Other));
    assert_eq!(b.result_of(f), Some(Err(HostError::Media)));
}

#[test]
fn commands_out_of_range_and_beyond_the_bound_are_refused() {
    let mut b = Bench::of(&["a"]);
    for (lba, blocks) in [(BLOCKS, 1), (BLOCKS - 1, 2), (0, 0), (u64::MAX, 2)] {
        let id = b.write(lba, blocks);
        assert_eq!(b.result_of(id), Some(Err(HostError::OutOfRange)));
    }
    for _ in 0..32 {
        b.write(0, 1);
    }
    assert!(!b.core.has_room());
    let id = b.write(1, 1);
    assert_eq!(b.result_of(id), Some(Err(HostError::Busy)));
    b.settle_io();
    assert!(b.core.has_room());
    assert_eq!(b.done.len(), 4 + 32 + 1);
}

#[test]
fn stale_completion_is_ignored() {
    let mut b = Bench::of(&["a", "b"]);
    let w = b.write(0, 1);
    let old = b.ios_of(w)[1];
    b.lose(1);
    b.back(1);
    let again = b.ios_of(w).into_iter().find(|io| io.leg.0 == 1).unwrap();
    assert_ne!(old.io, again.io);
    b.reply(w, 0, Ok(()));
    b.input(Input::LegDone { leg: old.leg, io: old.io, result: Ok(()) });
    assert_eq!(b.result_of(w), None);
    b.finish(again, Ok(()));
    assert_eq!(b.result_of(w), Some(Ok(())));
}

#[test]
fn a_leg_number_used_again_inherits_nothing() {
    let mut b = Bench::of(&["a", "b"]);
    let stuck = b.write(0, 1);
    b.reply(stuck, 1, Err(LegError::Media));
    b.lose(0); // Keeps the write from being settled.
    b.back(0);
    b.reply_all(stuck);
    b.commit();
    assert_eq!(b.drops, [(LegId(1), DropReason::WriteFailed(LegError::Media))]);
    let open = b.write(4, 1);
    b.input(Input::AddLeg { leg: LegId(1), replica: common::replica("b"), local: false });
    b.commit();
    b.reply_all(open);
    b.settle_io();
    assert_eq!(b.asked().reason, UpdateReason::Join);
}

#[test]
fn close_drains_flushes_every_member_and_records_it() {
    let mut b = Bench::of(&["a", "b"]);
    let w = b.write(0, 1);
    b.input(Input::Close);
    let late = b.write(1, 1);
    assert_eq!(b.result_of(late), Some(Err(HostError::Closing)));
    b.start(); // A checkpoint does not wait for the write.
    assert!(b.ios.iter().all(|io| io.op != Op::Flush));
    b.reply_all(w);
    let flushes: Vec<_> = b.ios.clone();
    assert_eq!(
        flushes.iter().map(|io| (io.leg.0, io.op, io.payload)).collect::<Vec<_>>(),
        [(0, Op::Flush, Payload::None), (1, Op::Flush, Payload::None)]
    );
    b.settle_io();
    assert!(b.asked().next.clean && b.asked().reason == UpdateReason::Close);
    assert!(!b.closed);
    b.commit();
    assert!(b.closed && b.core.is_finished());
}

#[test]
fn close_waits_for_a_lost_member_and_goes_on_without_it() {
    let mut b = Bench::of(&["a", "b"]);
    b.lose(1);
    b.input(Input::Close);
    b.settle_io();
    assert!(b.updates.is_empty());
    b.advance(1000 * MS);
    b.agree();
    assert_eq!(b.asked().reason, UpdateReason::Leave);
    b.commit();
    assert_eq!(b.asked().reason, UpdateReason::Close);
}

#[test]
fn close_with_a_last_member_that_cannot_flush_is_not_clean() {
    let mut b = common::opened(&["a"], &[]);
    b.input(Input::Close);
    b.start(); // The checkpoint.
    let flush = b.ios[0];
    b.finish(flush, Err(LegError::Media));
    assert_eq!(b.stopped, Some(StopReason::CloseFailed { leg: LegId(0) }));
    assert!(!b.closed);
}

#[test]
fn parameters_that_contradict_each_other_are_refused() {
    let good = || params(&["a", "b"], &["c"], 1);
    let refused = |change: &dyn Fn(&mut mirror_core::OpenParams)| {
        let mut bad = good();
        change(&mut bad);
        Mirror::open(bad).err()
    };
    assert_eq!(Mirror::open(good()).err(), None);
    assert!(matches!(refused(&|p| p.block_size = 500), Some(CoreError::BlockSize(500))));
    assert!(matches!(refused(&|p| p.num_blocks = 3), Some(CoreError::Size { .. })));
    assert!(matches!(
        refused(&|p| {
            p.legs.remove(0);
        }),
        Some(CoreError::MemberWithoutLeg(_))
    ));
    assert!(matches!(refused(&|p| p.legs[1].leg = LegId(0)), Some(CoreError::Leg { leg: 0, .. })));
    assert!(matches!(refused(&|p| p.legs[1].leg = LegId(16)), Some(CoreError::Leg { leg: 16, .. })));
    assert!(matches!(refused(&|p| p.config.in_sync.clear()), Some(CoreError::Config(_))));
    assert!(matches!(refused(&|p| p.options.max_inflight = 0), Some(CoreError::Bound { .. })));
    assert!(matches!(refused(&|p| p.options.copy_queue_depth = 65), Some(CoreError::Bound { .. })));
}

#[test]
fn only_small_copies_exceed_the_queue_depth() {
    for (block_size, copies) in [(4096, 3), (8192, 2)] {
        let mut p = params(&["a"], &[], 1);
        p.block_size = block_size;
        p.options.small_copies_max = 1;
        let mut b = Bench::automatic(p);
        b.input(Input::AddLeg { leg: LegId(1), replica: replica("b"), local: false });
        b.commit();
        assert_eq!(b.ios.iter().filter(|io| matches!(io.payload, Payload::Copy(_))).count(), copies);
    }
}
