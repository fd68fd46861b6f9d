//! Rule 12: a replica whose disk is unresponsive compared with its peers is ejected.

use crate::common::{Bench, MS, params, set};
use mirror_core::{Event, HostId, LegId, Op};

/// Advances time in steps well below the check interval, as on a running engine.
fn pass(b: &mut Bench, ms: u64) {
    for _ in 0..ms / 100 {
        b.advance(100 * MS);
    }
}

fn hung(b: &Bench) -> usize {
    b.events.iter().filter(|e| matches!(e, Event::LegHung { .. })).count()
}

/// Submits a write that only this leg leaves outstanding.
fn write_outstanding_on(b: &mut Bench, leg: u32) -> HostId {
    let write = b.write(0, 1);
    for other in b.legs_of(write).into_iter().filter(|other| *other != leg) {
        b.reply(write, other, Ok(()));
    }
    write
}

#[test]
fn rule_12_a_member_that_alone_does_not_answer_is_ended_and_leaves() {
    let mut b = Bench::of(&["a", "b", "c"]);
    let write = write_outstanding_on(&mut b, 1);
    pass(&mut b, 1900);
    assert!(b.resets.is_empty() && b.updates.is_empty(), "disks have their time");
    // The peers last responded when they completed the write.
    pass(&mut b, 800);
    assert_eq!((b.resets.clone(), hung(&b)), (vec![LegId(1)], 1));
    assert_eq!(b.asked().next.in_sync, set(&["a", "c"]));
    assert!(b.done.is_empty(), "rule 6: not before the record says so");
    b.commit();
    assert_eq!(b.result_of(write), Some(Ok(())));
    pass(&mut b, 5000);
    assert_eq!(hung(&b), 1);
}

/// Lets leg 1 complete a write that has waited for its share of the disk.
fn report_queue(b: &mut Bench, queued_ms: u64) {
    let write = b.write(9, 1);
    [0, 2].into_iter().for_each(|peer| b.reply(write, peer, Ok(())));
    pass(b, queued_ms);
    let io = b.ios_of(write)[0];
    b.core.note_queued(io.leg, io.io, queued_ms * MS);
    b.reply(write, 1, Ok(()));
}

#[test]
fn rule_12_a_replica_has_longer_in_proportion_to_the_queue_that_it_reports() {
    for (queued_ms, limit_ms) in [(0, 2000), (500, 4000), (1900, 9600)] {
        let mut b = Bench::of(&["a", "b", "c"]);
        report_queue(&mut b, queued_ms);
        write_outstanding_on(&mut b, 1);
        pass(&mut b, limit_ms - 100);
        assert_eq!(hung(&b), 0, "after a wait of {queued_ms} ms");
        pass(&mut b, 800);
        assert_eq!(hung(&b), 1, "after a wait of {queued_ms} ms");
    }
}

#[test]
fn rule_12_reports_do_not_hide_an_io_that_never_completes() {
    let mut b = Bench::of(&["a", "b", "c"]);
    let write = write_outstanding_on(&mut b, 1);
    (0..25).for_each(|_| report_queue(&mut b, 1000));
    assert_eq!((hung(&b), b.result_of(write)), (0, None));
    pass(&mut b, 1500);
    assert_eq!(hung(&b), 1);
}

#[test]
fn rule_12_it_leaves_also_when_only_two_are_left() {
    let mut b = Bench::of(&["a", "b"]);
    let write = write_outstanding_on(&mut b, 0);
    pass(&mut b, 3000);
    assert_eq!(b.asked().next.in_sync, set(&["b"]));
    b.commit();
    assert_eq!(b.result_of(write), Some(Ok(())));
    // The last replica is never ejected, however long it takes.
    b.write(5, 1);
    pass(&mut b, 60_000);
    assert!(b.updates.is_empty() && hung(&b) == 1);
}

#[test]
fn rule_12_no_replica_is_ejected_for_being_as_slow_as_most() {
    let mut b = Bench::of(&["a", "b", "c"]);
    let write = b.write(0, 1);
    b.reply(write, 2, Ok(()));
    pass(&mut b, 11_000);
    assert!(b.resets.is_empty() && b.updates.is_empty());
    // One of the two responds, so the other is now the only straggler.
    b.reply(write, 1, Ok(()));
    pass(&mut b, 3000);
    assert_eq!(b.resets, [LegId(0)]);
    assert_eq!(b.asked().next.in_sync, set(&["b", "c"]));
}

#[test]
fn rule_12_most_are_waited_for_longer_and_all_for_ever() {
    let mut b = Bench::of(&["a", "b", "c"]);
    let write = b.write(0, 1);
    b.reply(write, 2, Ok(()));
    pass(&mut b, 13_000);
    assert_eq!(b.resets, [LegId(0), LegId(1)]);
    assert_eq!(b.asked().next.in_sync, set(&["c"]));
    let mut b = Bench::of(&["a", "b", "c"]);
    b.write(0, 1);
    pass(&mut b, 60_000);
    assert!(b.resets.is_empty() && b.updates.is_empty());
}

#[test]
fn rule_12_peers_that_were_asked_nothing_are_asked_first() {
    let mut b = Bench::of(&["a", "b", "c"]);
    b.hold_probes = true;
    let read = b.host(Op::Read, 0, 1);
    let from = b.legs_of(read)[0];
    pass(&mut b, 10_000);
    assert!(b.resets.is_empty(), "nobody knows whether the others are better");
    assert!(!b.probes.is_empty());
    b.hold_probes = false;
    pass(&mut b, 3000);
    assert_eq!(b.resets, [LegId(from)]);
    b.commit();
    let again = b.legs_of(read);
    assert!(!again.is_empty() && !again.contains(&from), "the read goes to another member");
    b.reply_all(read);
    assert_eq!(b.result_of(read), Some(Ok(())));
}

#[test]
fn rule_12_strict_mode_waits_for_a_slow_member() {
    let mut b = Bench::automatic(params(&["a", "b"], &[], 2));
    let write = write_outstanding_on(&mut b, 1);
    pass(&mut b, 60_000);
    assert!(b.resets.is_empty() && b.updates.is_empty());
    b.reply(write, 1, Ok(()));
    assert_eq!(b.result_of(write), Some(Ok(())));
}

#[test]
fn rule_12_suspended_engine_ejects_no_replica() {
    let mut b = Bench::of(&["a", "b", "c"]);
    let write = write_outstanding_on(&mut b, 1);
    b.advance(60_000 * MS);
    pass(&mut b, 1500);
    assert!(b.resets.is_empty() && b.updates.is_empty());
    b.reply(write, 1, Ok(()));
    assert_eq!(b.result_of(write), Some(Ok(())));
}

#[test]
fn rule_12_a_flush_has_longer() {
    let mut b = Bench::of(&["a", "b", "c"]);
    let flush = b.host(Op::Flush, 0, 0);
    b.reply(flush, 0, Ok(()));
    b.reply(flush, 2, Ok(()));
    pass(&mut b, 9000);
    assert!(b.resets.is_empty());
    pass(&mut b, 2000);
    assert_eq!(b.resets, [LegId(1)]);
}

#[test]
fn idle_volume_schedules_no_straggler_check() {
    let mut b = Bench::of(&["a", "b", "c"]);
    let write = b.write(0, 1);
    b.reply_all(write);
    pass(&mut b, 1000);
    b.wake = None;
    pass(&mut b, 10_000);
    assert!(b.wake.is_none_or(|at| at >= u64::MAX / 4), "only the disabled checkpoint timer remains");
}
