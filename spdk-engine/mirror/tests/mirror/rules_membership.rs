//! Rules about membership and sessions, by number.

use crate::common::{Bench, MS, config, params, replica, set, warm};
use mirror_core::{
    ConfigNumber, DropReason, EngineIncarnation, Epoch, Event, HostError, Input, LegError, LegId, Op, StopReason,
    UpdateOutcome, UpdateReason,
};

fn add(b: &mut Bench, leg: u32, name: &str) {
    b.input(Input::AddLeg { leg: LegId(leg), replica: replica(name), local: false });
}

#[test]
fn rule_06_ack_waits_for_cas() {
    let mut b = Bench::of(&["a", "b"]);
    let w = b.write(0, 1);
    b.reply(w, 0, Ok(()));
    b.reply(w, 1, Err(LegError::Media));
    assert_eq!(b.asked().next.in_sync, set(&["a"]));
    let later = b.write(10, 1);
    assert_eq!(b.legs_of(later), [0], "nothing goes to the member that failed");
    b.reply_all(later);
    let flush = b.host(Op::Flush, 0, 0);
    b.reply_all(flush);
    assert!(b.done.is_empty(), "this acknowledgement and all later ones wait: {:?}", b.done);
    b.commit();
    assert_eq!(b.done.len(), 3);
    assert_eq!(b.drops, [(LegId(1), DropReason::WriteFailed(LegError::Media))]);
    assert_eq!(b.core.config().config_number, ConfigNumber(11));
}

#[test]
fn rule_06_the_set_never_becomes_empty() {
    let mut b = Bench::of(&["a", "b"]);
    b.lose(0);
    b.advance(1000 * MS);
    b.agree();
    b.commit();
    assert_eq!(b.core.config().in_sync, set(&["b"]));
    let w = b.write(0, 1);
    b.lose(1);
    b.advance(100_000 * MS);
    assert!(b.updates.is_empty() && b.done.is_empty());
    b.back(1);
    b.reply_all(w);
    assert_eq!(b.result_of(w), Some(Ok(())));
}

#[test]
fn rule_06_strict_mode_freezes_at_its_minimum_and_thaws() {
    let mut b = Bench::automatic(params(&["a", "b"], &[], 2));
    warm(&mut b, 0);
    b.lose(1);
    let w = b.write(0, 1);
    b.reply_all(w);
    b.advance(60_000 * MS);
    assert!(b.updates.is_empty() && b.result_of(w).is_none());
    assert!(b.has_event(|e| *e == Event::Frozen) && b.core.status().frozen);
    b.back(1);
    assert_eq!(b.legs_of(w), [1], "what it missed is sent again");
    b.reply_all(w);
    assert_eq!(b.result_of(w), Some(Ok(())));
    assert!(b.has_event(|e| *e == Event::Thawed));
}

#[test]
fn rule_06_a_frozen_volume_is_healed_by_a_new_replica_under_its_frozen_writes() {
    let mut b = Bench::automatic(params(&["a", "b"], &[], 2));
    let frozen = b.write(0, 20);
    b.reply(frozen, 0, Ok(()));
    b.reply(frozen, 1, Err(LegError::Media));
    let behind = b.write(4, 1);
    assert!(b.updates.is_empty() && b.core.status().frozen);
    add(&mut b, 2, "c");
    b.commit();
    b.settle_io();
    assert_eq!(b.asked().reason, UpdateReason::Join);
    assert_eq!(b.asked().next.in_sync, set(&["a", "b", "c"]));
    assert!(b.done.is_empty());
    b.commit();
    assert_eq!(b.asked().next.in_sync, set(&["a", "c"]));
    b.commit();
    b.settle_io();
    assert_eq!((b.result_of(frozen), b.result_of(behind)), (Some(Ok(())), Some(Ok(()))));
}

#[test]
fn rule_06_a_copy_under_a_frozen_write_comes_from_a_member_that_has_it() {
    let mut b = Bench::automatic(params(&["a", "b"], &[], 2));
    warm(&mut b, 0);
    b.lose(1);
    let w = b.write(0, 1);
    b.reply_all(w);
    b.advance(1000 * MS);
    assert!(b.core.status().frozen);
    add(&mut b, 2, "c");
    b.commit();
    let first = b.copies().into_iter().find(|io| io.lba == 0).unwrap();
    assert_eq!(first.leg, LegId(0));
    // a is lost before it responds. b has reconnected but does not have the write yet.
    b.lose(0);
    b.back(1);
    assert!(b.copies().iter().all(|io| io.lba != 0), "not from b: {:?}", b.copies());
    b.reply(w, 1, Ok(()));
    assert!(b.copies().iter().any(|io| io.lba == 0 && io.leg == LegId(1)), "now it has it");
}

#[test]
fn rule_06_a_lost_member_is_taken_back_until_its_update_is_sent() {
    // Two replicas fail together in strict mode. Only one may leave, and the other reconnects.
    let mut b = Bench::automatic(params(&["a", "b", "c"], &[], 2));
    let w = b.write(0, 1);
    b.lose(2);
    b.reply(w, 0, Ok(()));
    b.reply(w, 1, Err(LegError::Media));
    b.advance(1000 * MS);
    // c's grace window has expired. b and c are both marked, but only one leaves.
    assert_eq!(b.asked().next.in_sync.len(), 2);
    let left = b.asked().next.in_sync.clone();
    b.commit();
    if left.contains(&replica("c")) {
        b.back(2);
        b.settle_io();
        assert_eq!(b.result_of(w), Some(Ok(())));
        assert!(!b.core.status().frozen);
    }
}

#[test]
fn rule_07_unknown_outcome_is_settled_by_the_same_update_again() {
    let mut b = Bench::of(&["a", "b"]);
    let w = b.write(0, 1);
    b.reply(w, 0, Ok(()));
    b.reply(w, 1, Err(LegError::Media));
    let first = b.asked().clone();
    b.answer(UpdateOutcome::Unknown);
    assert!(b.updates.is_empty() && b.result_of(w).is_none());
    b.advance(100 * MS);
    let again = b.asked().clone();
    assert_ne!(first.update, again.update);
    assert_eq!((&first.expect, &first.next), (&again.expect, &again.next));
    // A late response to the first attempt is ignored.
    b.input(Input::UpdateAnswer { update: first.update, outcome: UpdateOutcome::Committed });
    assert_eq!(b.result_of(w), None);
    // The first attempt had been committed: the second finds its own proposal.
    b.answer(UpdateOutcome::Refused { current: again.next.clone() });
    assert_eq!(b.result_of(w), Some(Ok(())));
}

#[test]
fn rule_07_a_record_that_did_not_move_is_tried_again() {
    let mut b = Bench::of(&["a", "b"]);
    let w = b.write(0, 1);
    b.reply(w, 0, Ok(()));
    b.reply(w, 1, Err(LegError::Media));
    b.answer(UpdateOutcome::Refused { current: config(&["a", "b"], &[], 1) });
    assert!(b.result_of(w).is_none() && b.stopped.is_none());
    b.advance(100 * MS);
    b.commit();
    assert_eq!(b.result_of(w), Some(Ok(())));
}

#[test]
fn rule_07_a_rebuild_target_stays_required_while_the_outcome_is_unknown() {
    let mut b = Bench::automatic(params(&["a"], &["b"], 1));
    b.settle_io();
    assert_eq!(b.asked().reason, UpdateReason::Join);
    b.answer(UpdateOutcome::Unknown);
    // The rebuild target fails now. The queued request may still commit {a, b}.
    warm(&mut b, 0);
    b.lose(1);
    let w = b.write(0, 1);
    b.reply_all(w);
    b.advance(50 * MS);
    assert_eq!(b.result_of(w), None);
    b.advance(1000 * MS);
    b.agree();
    let current = b.log.sent[0].clone();
    b.updates.retain(|asked| asked.reason == UpdateReason::Leave);
    assert_eq!(b.result_of(w), None);
    // The queued request has been applied.
    b.answer(UpdateOutcome::Refused { current: current.clone() });
    assert_eq!(b.result_of(w), None);
    assert_eq!((&b.asked().expect, &b.asked().next.in_sync), (&current.version(), &set(&["a"])));
    b.commit();
    assert_eq!(b.result_of(w), Some(Ok(())));
}

#[test]
fn rule_08_k_rises_with_every_change_of_a_set() {
    let mut b = Bench::of(&["a"]);
    add(&mut b, 1, "b");
    let start = b.asked().next.clone();
    assert_eq!((start.config_number, &start.rebuilding), (ConfigNumber(11), &set(&["b"])));
    b.commit();
    b.settle_io();
    let join = b.asked().next.clone();
    assert_eq!(join.config_number, ConfigNumber(12));
    assert_eq!((&join.in_sync, join.rebuilding.len()), (&set(&["a", "b"]), 0));
}

#[test]
fn rule_08_an_abandoned_rebuild_leaves_the_record() {
    let mut b = Bench::automatic(params(&["a"], &["b"], 1));
    let copy_write = loop {
        let io = b.copies()[0];
        if io.leg == LegId(1) {
            break io;
        }
        b.finish(io, Ok(()));
    };
    b.finish(copy_write, Err(LegError::NoSpace));
    assert_eq!(b.drops, [(LegId(1), DropReason::CopyFailed(LegError::NoSpace))]);
    assert_eq!((b.asked().reason, b.asked().next.rebuilding.len()), (UpdateReason::AbandonRebuild, 0));
    assert_eq!(b.asked().next.config_number, ConfigNumber(11));
}

#[test]
fn rule_08_a_target_that_is_dropped_while_its_start_is_pending_leaves_the_record() {
    let mut b = Bench::of(&["a"]);
    add(&mut b, 1, "b");
    assert_eq!(b.asked().reason, UpdateReason::StartRebuild);
    b.input(Input::RemoveLeg { leg: LegId(1) });
    assert_eq!(b.drops, [(LegId(1), DropReason::Removed)]);
    b.commit();
    assert_eq!((b.asked().reason, b.asked().next.rebuilding.len()), (UpdateReason::AbandonRebuild, 0));
}

#[test]
fn rule_08_a_replica_that_is_being_rebuilt_and_never_came_can_leave_the_record() {
    let mut params = params(&["a"], &["b", "c"], 1);
    params.legs.retain(|leg| leg.replica != replica("b"));
    let mut b = Bench::new(params);
    for stays in ["a", "c", "x"] {
        b.input(Input::Abandon { replica: replica(stays) });
        assert!(b.updates.is_empty(), "{stays} is in sync, connected or unknown");
    }
    b.input(Input::Abandon { replica: replica("b") });
    assert_eq!((b.asked().reason, &b.asked().next.rebuilding), (UpdateReason::AbandonRebuild, &set(&["c"])));
    assert_eq!(b.asked().next.config_number, ConfigNumber(11));
    b.commit();
    add(&mut b, 7, "b");
    assert_eq!(b.asked().reason, UpdateReason::StartRebuild, "it is welcome again");
}

#[test]
fn rule_10_the_rebuild_target_gets_writes_and_is_waited_for_before_it_is_added() {
    let mut b = Bench::automatic(params(&["a"], &["b"], 1));
    let w = b.write(60, 1);
    assert_eq!(b.legs_of(w), [0, 1]);
    b.reply(w, 0, Ok(()));
    assert_eq!(b.result_of(w), None);
    b.reply(w, 1, Ok(()));
    assert_eq!(b.result_of(w), Some(Ok(())));
}

#[test]
fn rule_10_the_rebuild_target_is_never_a_source_until_added() {
    let mut b = Bench::automatic(params(&["a"], &["b"], 1));
    let all_from_a = |b: &mut Bench| {
        (0..4).all(|i| {
            let r = b.read(i, 1);
            let ok = b.legs_of(r) == [0];
            b.reply_all(r);
            ok
        })
    };
    assert!(all_from_a(&mut b));
    b.settle_io();
    assert!(all_from_a(&mut b), "not while the update is under way");
    b.answer(UpdateOutcome::Unknown);
    assert!(all_from_a(&mut b), "nor while its outcome is unknown");
    b.advance(100 * MS);
    b.commit();
    assert!(!all_from_a(&mut b));
}

#[test]
fn rule_10_a_window_is_copied_under_a_lock_and_flushed_before_joining() {
    let mut b = Bench::automatic(params(&["a"], &["b"], 1));
    let first = b.copies()[0];
    assert_eq!((first.leg.0, first.op, first.lba, first.blocks), (0, Op::Read, 0, 16));
    let inside = b.write(15, 1);
    let outside = b.write(40, 1);
    assert!(b.ios_of(inside).is_empty(), "the window is locked");
    assert_eq!(b.legs_of(outside), [0, 1]);
    b.finish(first, Ok(()));
    let second = b.copies().into_iter().find(|c| c.leg.0 == 1).unwrap();
    assert_eq!((second.op, second.lba, second.payload), (Op::Write { fua: false }, 0, first.payload));
    b.finish(second, Ok(()));
    assert_eq!(b.legs_of(inside), [0, 1]);
    b.reply_all(inside);
    b.reply_all(outside);
    while let Some(io) = b.copies().first().copied() {
        b.finish(io, Ok(()));
    }
    assert!(b.updates.is_empty());
    let flush: Vec<_> = b.ios.clone();
    assert_eq!(flush.iter().map(|io| (io.leg.0, io.op)).collect::<Vec<_>>(), [(1, Op::Flush)]);
    b.finish(flush[0], Ok(()));
    assert_eq!(b.asked().reason, UpdateReason::Join);
}

#[test]
fn rule_10_a_rebuild_target_lost_within_grace_goes_on_and_is_dropped_after_it() {
    let mut b = Bench::automatic(params(&["a"], &["b"], 1));
    let w = b.write(60, 1);
    b.reply(w, 0, Ok(()));
    b.lose(1);
    b.advance(500 * MS);
    b.back(1);
    b.settle_io();
    assert_eq!((b.result_of(w), b.asked().reason), (Some(Ok(())), UpdateReason::Join));

    let mut b = Bench::automatic(params(&["a"], &["b"], 1));
    let w = b.write(60, 1);
    b.reply(w, 0, Ok(()));
    b.lose(1);
    b.advance(1000 * MS);
    assert_eq!(b.drops, [(LegId(1), DropReason::Lost)]);
    assert_eq!(b.result_of(w), Some(Ok(())), "a joiner outside S holds nothing up once it is dropped");
}

#[test]
fn rule_12_a_stalled_rebuild_target_gets_the_long_window_until_a_write_waits_for_it() {
    let stalled = |lost: bool| {
        let mut b = Bench::automatic(params(&["a"], &["b"], 1));
        if lost {
            b.lose(1);
        }
        pass(&mut b, 5);
        assert_eq!(b.drops, [], "lost: {lost}");
        b
    };
    for lost in [true, false] {
        let mut b = stalled(lost);
        pass(&mut b, 10);
        assert_eq!(b.drops, [(LegId(1), DropReason::Lost)], "lost: {lost}");

        let mut b = stalled(lost);
        let w = b.write(60, 1);
        b.reply(w, 0, Ok(()));
        pass(&mut b, u64::from(!lost) * 2);
        assert_eq!(b.result_of(w), Some(Ok(())), "lost: {lost}");
    }
    let mut b = stalled(true);
    b.back(1);
    b.settle_io();
    assert_eq!(b.asked().reason, UpdateReason::Join);
}

/// Lets seconds pass in which only leg 0 responds.
fn pass(b: &mut Bench, seconds: u64) {
    for _ in 0..seconds * 10 {
        while let Some(io) = b.ios.iter().copied().find(|io| io.leg == LegId(0)) {
            b.finish(io, Ok(()));
        }
        b.advance(100 * MS);
    }
}

#[test]
fn rule_10_copying_asks_another_member_and_gives_up_when_none_can_read() {
    let mut b = Bench::automatic(params(&["a", "b"], &["c"], 1));
    let first = b.copies()[0];
    b.finish(first, Err(LegError::Media));
    let retry = b.copies().into_iter().find(|c| c.lba == first.lba).unwrap();
    assert_ne!(retry.leg, first.leg);
    b.finish(retry, Err(LegError::Media));
    assert_eq!(b.drops, [(LegId(2), DropReason::NoSource)]);
    assert_eq!(b.core.config().in_sync, set(&["a", "b"]), "the volume stays as it is");
}

#[test]
fn rule_12_a_lost_member_is_waited_for_and_its_writes_are_sent_again() {
    let mut b = Bench::of(&["a", "b", "c"]);
    let w = b.write(0, 1);
    b.reply(w, 0, Ok(()));
    b.reply(w, 2, Ok(()));
    b.lose(1);
    b.advance(999 * MS);
    assert!(b.updates.is_empty() && b.result_of(w).is_none());
    b.back(1);
    assert_eq!(b.legs_of(w), [1]);
    b.reply_all(w);
    assert_eq!(b.result_of(w), Some(Ok(())));
    b.advance(10_000 * MS);
    assert!(b.updates.is_empty());
}

#[test]
fn rule_12_after_the_grace_window_it_leaves() {
    let mut b = Bench::of(&["a", "b", "c"]);
    b.lose(1);
    b.advance(999 * MS);
    assert!(b.updates.is_empty());
    assert_eq!(b.wake, Some(b.now + MS));
    b.advance(MS);
    assert_eq!(b.asked().next.in_sync, set(&["a", "c"]));
}

#[test]
fn rule_12_an_announced_restart_is_waited_for_longer() {
    let mut b = Bench::of(&["a", "b", "c"]);
    b.input(Input::LegLost { leg: LegId(1), announced: true });
    b.advance(9_999 * MS);
    assert!(b.updates.is_empty());
    b.advance(MS);
    assert_eq!(b.asked().reason, UpdateReason::Leave);
}

#[test]
fn rule_12_when_all_members_are_lost_the_engine_is_the_suspect() {
    let mut b = Bench::of(&["a", "b", "c"]);
    (0..3).for_each(|leg| b.lose(leg));
    b.advance(100_000 * MS);
    assert!(b.updates.is_empty() && b.has_event(|e| *e == Event::Suspect));
    // When the first replica returns, the others get a new grace window.
    b.back(0);
    b.advance(500 * MS);
    assert!(b.updates.is_empty());
    b.back(1);
    b.back(2);
    b.advance(20_000 * MS);
    assert!(b.updates.is_empty());
}

#[test]
fn rule_12_when_most_are_lost_they_are_waited_for_longer() {
    let mut b = Bench::of(&["a", "b", "c"]);
    b.lose(0);
    b.lose(1);
    b.write(0, 1);
    b.advance(9_999 * MS);
    assert!(b.updates.is_empty());
    b.advance(MS);
    assert_eq!(b.asked().next.in_sync, set(&["c"]));
}

/// Completes the probe of one leg and leaves the others outstanding.
fn complete_probe(b: &mut Bench, leg: u32) {
    let at = b.probes.iter().position(|io| io.leg == LegId(leg));
    let io = b.probes.remove(at.unwrap_or_else(|| panic!("leg {leg} is not asked")));
    b.input(Input::LegDone { leg: io.leg, io: io.io, result: Ok(()) });
}

#[test]
fn rule_12_a_member_that_is_silent_while_another_is_lost_looks_bad_too() {
    let mut b = Bench::of(&["a", "b", "c"]);
    b.hold_probes = true;
    b.lose(1);
    let asked: Vec<u32> = b.probes.iter().map(|io| io.leg.0).collect();
    assert_eq!(asked, [0, 2], "all others are asked for a sign of life at once");
    complete_probe(&mut b, 0);
    b.advance(1000 * MS);
    assert!(b.updates.is_empty() && b.has_event(|e| *e == Event::Suspect), "two of three look bad");
    b.advance(500 * MS);
    assert!(b.updates.is_empty());
    complete_probe(&mut b, 2);
    b.advance(1000 * MS);
    assert_eq!(b.asked().next.in_sync, set(&["a", "c"]), "it was one alone after all, and its window is over");
}

#[test]
fn rule_12_partition_detected_leg_by_leg_ejects_no_replica() {
    let mut b = Bench::of(&["a", "b", "c"]);
    b.hold_probes = true;
    b.lose(1);
    complete_probe(&mut b, 0); // The local replica.
    b.advance(2000 * MS);
    b.lose(2);
    complete_probe(&mut b, 0);
    b.advance(7_999 * MS);
    assert!(b.updates.is_empty(), "{:?}", b.updates);
    b.back(1);
    b.back(2);
    b.advance(20_000 * MS);
    assert!(b.updates.is_empty());
}

/// Returns a mirror in which only `b` was lost and has been ejected.
fn one_left() -> Bench {
    let mut b = Bench::of(&["a", "b", "c"]);
    b.lose(1);
    b.advance(1000 * MS);
    b.commit();
    b.advance(1000 * MS);
    b
}

#[test]
fn rule_12_one_that_left_shortly_before_still_looks_bad() {
    let mut b = one_left();
    b.lose(2);
    b.write(0, 1);
    b.advance(9_999 * MS);
    assert!(b.updates.is_empty(), "two of three were lost within two seconds");
    b.back(2);
    b.settle_io();
    b.advance(20_000 * MS);
    assert!(b.updates.is_empty() && b.core.config().in_sync == set(&["a", "c"]));
}

#[test]
fn rule_12_a_double_failure_that_is_real_is_survived() {
    let mut b = one_left();
    b.lose(2);
    b.advance(10_000 * MS);
    b.agree();
    assert_eq!(b.asked().next.in_sync, set(&["a"]));
}

#[test]
fn rule_12_one_that_left_long_before_or_is_back_says_nothing() {
    let mut b = one_left();
    b.advance(9_000 * MS);
    b.lose(2);
    b.write(0, 1);
    b.advance(1000 * MS);
    assert_eq!(b.asked().next.in_sync, set(&["a"]), "ten seconds apart");
    let mut b = one_left();
    add(&mut b, 3, "b");
    b.lose(2);
    b.write(0, 1);
    b.advance(1000 * MS);
    assert_eq!(b.updates[0].next.in_sync, set(&["a", "c"]), "the rebuild of b starts first");
    b.commit();
    assert_eq!(b.asked().next.in_sync, set(&["a"]), "the engine reaches b");
}

#[test]
fn rule_12_a_lost_member_of_two_is_a_single_loss() {
    let mut b = Bench::of(&["a", "b"]);
    b.lose(1);
    b.advance(1000 * MS);
    b.agree();
    assert_eq!(b.asked().next.in_sync, set(&["a"]), "the other one answers");
    let mut b = Bench::of(&["a", "b"]);
    b.hold_probes = true;
    b.lose(1);
    b.advance(9_999 * MS);
    assert!(b.updates.is_empty(), "the other one does not");
}

#[test]
fn rule_12_a_latecomer_is_not_taken_back_once_its_update_is_sent() {
    let mut b = Bench::of(&["a", "b"]);
    warm(&mut b, 0);
    b.lose(1);
    b.advance(1000 * MS);
    b.agree();
    b.back(1);
    let w = b.write(0, 1);
    assert_eq!(b.legs_of(w), [0]);
    assert!(b.drops.is_empty());
    b.commit();
    assert_eq!(b.drops, [(LegId(1), DropReason::Lost)]);
}

#[test]
fn rule_13_fenced_stops_everything() {
    let mut b = Bench::of(&["a", "b"]);
    let w = b.write(0, 1);
    let r = b.read(0, 1);
    b.reply(w, 0, Ok(()));
    b.reply(w, 1, Err(LegError::Fenced));
    assert_eq!(b.stopped, Some(StopReason::Fenced { leg: LegId(1) }));
    for id in [w, r] {
        assert_eq!(b.result_of(id), Some(Err(HostError::PathGone)));
    }
    let late = b.write(5, 1);
    assert_eq!(b.result_of(late), Some(Err(HostError::PathGone)));
    assert_eq!(b.drops.len(), 2);
}

#[test]
fn rule_13_a_refused_reconnect_stops_everything() {
    let mut b = Bench::of(&["a", "b"]);
    b.lose(0);
    b.input(Input::LegFenced { leg: LegId(0) });
    assert_eq!(b.stopped, Some(StopReason::Fenced { leg: LegId(0) }));
}

#[test]
fn rule_15_another_owner_in_the_record_stops_everything() {
    let mut b = Bench::of(&["a", "b"]);
    let w = b.write(0, 1);
    b.reply(w, 0, Ok(()));
    b.reply(w, 1, Err(LegError::Media));
    let mut current = config(&["b"], &[], 1);
    current.epoch = Epoch(6);
    current.engine_incarnation = EngineIncarnation::new("e6").unwrap();
    b.answer(UpdateOutcome::Refused { current });
    assert!(matches!(b.stopped, Some(StopReason::Superseded { .. })));
    assert_eq!(b.result_of(w), Some(Err(HostError::PathGone)));
}

#[test]
fn an_orderly_removal_keeps_writing_until_it_is_recorded() {
    let mut b = Bench::of(&["a", "b"]);
    b.input(Input::RemoveLeg { leg: LegId(1) });
    let w = b.write(0, 1);
    assert_eq!(b.legs_of(w), [0, 1]);
    let r = b.read(8, 1);
    assert_eq!(b.legs_of(r), [0]);
    b.reply_all(w);
    assert_eq!(b.result_of(w), Some(Ok(())), "nothing waits for the update: both have the write");
    b.commit();
    assert_eq!(b.drops, [(LegId(1), DropReason::Removed)]);
    b.input(Input::RemoveLeg { leg: LegId(0) });
    assert!(b.updates.is_empty() && b.has_event(|e| matches!(e, Event::RemoveRefused { .. })));
}

#[test]
fn legs_that_may_not_be_added_are_dropped() {
    let mut b = Bench::of(&["a", "b"]);
    add(&mut b, 0, "c");
    add(&mut b, 2, "b");
    add(&mut b, 16, "c");
    assert_eq!(b.drops.len(), 3);
    assert!(b.drops.iter().all(|d| d.1 == DropReason::Refused) && b.updates.is_empty());
}

#[test]
fn a_frozen_volume_is_healed_under_several_writes_that_failed() {
    // b fails a write but may not leave. Then a runs out of space for two concurrent writes.
    let mut b = Bench::automatic(params(&["a", "b"], &[], 2));
    warm(&mut b, 5);
    warm(&mut b, 10);
    let first = b.write(0, 1);
    b.reply(first, 0, Ok(()));
    b.reply(first, 1, Err(LegError::Media));
    let second = b.write(20, 1);
    let third = b.write(40, 1);
    b.reply(second, 0, Err(LegError::NoSpace));
    b.reply(third, 0, Err(LegError::NoSpace));
    add(&mut b, 2, "c");
    b.commit();
    b.settle_io();
    assert_eq!(b.asked().next.in_sync, set(&["a", "b", "c"]));
    b.commit();
    b.commit();
    b.settle_io();
    assert_eq!(b.result_of(first), Some(Ok(())));
    for id in [second, third] {
        assert_eq!(b.result_of(id), Some(Err(HostError::NoSpace)));
    }
}

#[test]
fn rule_37_a_rebuild_waits_for_a_source() {
    let has_started = |b: &Bench| b.has_event(|event| matches!(event, Event::RebuildStarted { .. }));
    let mut b = Bench::of(&["a"]);
    b.lose(0);
    add(&mut b, 1, "b");
    assert!(b.updates.is_empty());
    b.back(0);
    assert_eq!(b.asked().reason, UpdateReason::StartRebuild);
    b.lose(0);
    b.commit();
    assert!(!has_started(&b));
    b.back(0);
    assert!(has_started(&b));
}
