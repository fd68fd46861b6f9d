//! Rule 34: an engine that has lost half of its replicas learns first whether other nodes can use them.

use crate::common::{Bench, MS, params, set};
use mirror_core::{
    Event, HostError, Input, LegError, Settings, StopReason, UpdateOutcome, UpdateReason, Verdict, VerdictWait,
};

const THREE: [&str; 3] = ["a", "b", "c"];

/// Returns a mirror whose first replica is local.
fn mirror(members: &[&str], movable: bool) -> Bench {
    let mut p = params(members, &[], 1);
    p.legs[0].local = true;
    let mut b = Bench::automatic(p);
    b.input(Input::Configure(Settings { movable, ..Settings::default() }));
    b
}

/// Returns an idle mirror that has lost its remote replicas one grace window ago.
fn cut_off(members: &[&str], movable: bool) -> Bench {
    let mut b = mirror(members, movable);
    (1u32..).take(members.len() - 1).for_each(|leg| b.lose(leg));
    assert!(wait(&b).is_none() && b.wake.is_some_and(|at| at <= b.now + 500 * MS));
    pass(&mut b, 1000);
    b
}

fn wait(b: &Bench) -> Option<VerdictWait> {
    b.core.status().verdict_wait
}

/// Advances time, and sends a tick only when the mirror has asked for one.
fn pass(b: &mut Bench, ms: u64) {
    let end = b.now + ms * MS;
    while let Some(at) = b.wake.take_if(|at| *at <= end) {
        b.advance(at.saturating_sub(b.now));
    }
    b.now = end;
}

#[test]
fn rule_34_an_idle_engine_reports_the_loss_and_ejects_only_after_a_verdict() {
    for movable in [false, true] {
        let mut b = cut_off(&THREE, movable);
        assert!(b.has_event(|event| *event == Event::VerdictNeeded { round: 1, lost: set(&["b", "c"]) }));
        pass(&mut b, 60_000);
        assert!(b.updates.is_empty());
        b.agree();
        assert_eq!((&b.asked().next.in_sync, wait(&b)), (&set(&["a"]), None));
    }
}

#[test]
fn rule_34_a_verdict_to_eject_ends_the_long_grace_window() {
    let mut b = cut_off(&THREE, true);
    b.agree();
    assert_eq!(b.asked().next.in_sync, set(&["a"]));
}

#[test]
fn rule_34_an_engine_that_can_move_does_not_eject_for_a_host() {
    let mut b = cut_off(&["a", "b"], true);
    b.write(0, 1);
    b.settle_io();
    pass(&mut b, 60_000);
    assert!(b.updates.is_empty());
    b.input(Input::Configure(Settings { movable: false, ..Settings::default() }));
    assert_eq!(b.asked().next.in_sync, set(&["a"]));
}

#[test]
fn rule_34_an_engine_that_cannot_move_ejects_only_for_a_host() {
    for verdict in [None, Some(Verdict::EjectWhenAwaited)] {
        let mut b = cut_off(&["a", "b"], false);
        verdict.into_iter().for_each(|verdict| b.decide(verdict));
        pass(&mut b, 60_000);
        let read = b.read(0, 1);
        assert!(b.updates.is_empty(), "the read does not wait yet");
        b.reply_all(read);
        b.commit();
        assert_eq!(b.result_of(read), Some(Ok(())));
    }
}

#[test]
fn rule_34_without_the_store_a_replica_that_returns_ends_the_pause() {
    let mut b = cut_off(&["a", "b"], false);
    b.hold_confirmations = true;
    let write = b.write(0, 1);
    b.settle_io();
    let update = b.confirmations.remove(0);
    b.input(Input::UpdateAnswer { update, outcome: UpdateOutcome::Unknown });
    pass(&mut b, 60_000);
    assert!(b.updates.is_empty() && b.confirmations.len() == 1);
    b.back(1);
    b.reply_all(write);
    assert_eq!(b.result_of(write), Some(Ok(())));
}

#[test]
fn rule_34_a_verdict_applies_only_to_its_round() {
    let mut b = cut_off(&["a", "b", "c", "d"], true);
    let round = wait(&b).unwrap().round;
    b.back(1);
    b.input(Input::Verdict { round, verdict: Verdict::Eject });
    assert!(b.updates.is_empty());
    assert_eq!(wait(&b), Some(VerdictWait { round: round + 1, lost: set(&["c", "d"]), verdict: None }));
    b.back(2);
    assert!(wait(&b).is_none() && b.has_event(|event| *event == Event::VerdictWaitEnded));
}

#[test]
fn rule_34_losses_one_after_another_do_not_leave_only_the_local_replica() {
    let mut b = mirror(&THREE, true);
    b.write(0, 1);
    b.lose(2);
    b.settle_io();
    pass(&mut b, 1000);
    assert_eq!((b.asked().next.in_sync.len(), wait(&b)), (2, None), "a minority needs no verdict");
    b.commit();
    pass(&mut b, 60_000);
    b.lose(1);
    b.write(0, 1);
    b.settle_io();
    pass(&mut b, 60_000);
    assert!(b.updates.is_empty() && wait(&b).is_some());
}

#[test]
fn rule_34_hung_and_silent_replicas_count_as_lost() {
    let mut b = mirror(&THREE, true);
    let write = b.write(0, 1);
    b.reply(write, 0, Ok(()));
    pass(&mut b, 2000);
    let first = wait(&b).unwrap();
    assert_eq!(first.lost, set(&["b", "c"]));
    b.lose(1);
    pass(&mut b, 60_000);
    assert_eq!((wait(&b), b.updates.len()), (Some(first), 0), "the round continues when a connection times out");
    b.agree();
    assert_eq!(b.updates.last().unwrap().next.in_sync, set(&["a"]));

    let mut b = mirror(&THREE, true);
    b.hold_probes = true;
    b.lose(1);
    let probe = b.probes.remove(0);
    b.finish(probe, Ok(()));
    pass(&mut b, 1000);
    assert_eq!(wait(&b).unwrap().lost, set(&["b", "c"]));
}

#[test]
fn rule_34_a_cluster_that_is_slow_everywhere_needs_no_verdict() {
    let mut b = mirror(&THREE, true);
    b.write(0, 1);
    pass(&mut b, 60_000);
    assert!(b.updates.is_empty() && wait(&b).is_none());
}

#[test]
fn rule_34_a_replica_that_reports_an_error_needs_no_verdict() {
    let mut b = mirror(&["a", "b"], true);
    let write = b.write(0, 1);
    b.reply(write, 1, Err(LegError::Media));
    b.reply_all(write);
    assert_eq!((b.asked().reason, wait(&b)), (UpdateReason::Leave, None));
}

#[test]
fn rule_34_a_close_ejects_nothing_and_leaves_the_record_unclean() {
    let mut b = cut_off(&THREE, true);
    let write = b.write(0, 1);
    b.input(Input::Close);
    assert!(b.updates.is_empty() && matches!(b.stopped, Some(StopReason::CloseFailed { .. })));
    assert_eq!(b.result_of(write), Some(Err(HostError::PathGone)));

    let mut b = cut_off(&THREE, false);
    b.input(Input::Close);
    b.settle_io();
    pass(&mut b, 9_999);
    assert_eq!(b.stopped, None, "a verdict may still allow a clean close");
    pass(&mut b, 1);
    assert!(b.updates.is_empty() && matches!(b.stopped, Some(StopReason::CloseFailed { .. })));
}

#[test]
fn rule_34_the_wait_ends_when_hung_replicas_respond_although_the_volume_is_then_idle() {
    let mut b = mirror(&THREE, true);
    let write = b.write(0, 1);
    b.reply(write, 0, Ok(()));
    pass(&mut b, 2000);
    assert!(wait(&b).is_some());
    b.reply_all(write);
    pass(&mut b, 500);
    assert_eq!(wait(&b), None);
}

#[test]
fn rule_34_a_replica_whose_join_is_unsettled_is_not_ejected_without_the_store() {
    let mut b = Bench::automatic(params(&["a"], &["b"], 1));
    b.settle_io();
    b.lose(1);
    let write = b.write(0, 1);
    b.settle_io();
    pass(&mut b, 60_000);
    assert_eq!(b.asked().reason, UpdateReason::Join);
    b.back(1);
    b.settle_io();
    assert_eq!(b.result_of(write), Some(Ok(())));
}

#[test]
fn rule_34_the_first_replica_that_returns_does_not_get_the_second_ejected() {
    let mut b = cut_off(&THREE, true);
    b.back(1);
    b.settle_io();
    pass(&mut b, 999);
    assert!(wait(&b).is_none() && b.updates.is_empty());
    pass(&mut b, 1);
    assert_eq!(b.asked().next.in_sync, set(&["a", "b"]));
}

#[test]
fn rule_34_a_replica_that_returns_after_its_ejection_was_sent_does_not_end_the_wait() {
    let mut b = mirror(&THREE, true);
    b.lose(2);
    b.settle_io();
    pass(&mut b, 1000);
    b.lose(1);
    b.settle_io();
    pass(&mut b, 1000);
    b.back(2);
    b.settle_io();
    pass(&mut b, 60_000);
    assert!(wait(&b).is_some());
    assert_eq!(b.log.latest().in_sync, set(&["a", "b"]));
}

#[test]
fn rule_37_a_close_that_cannot_drain_ends_unclean_and_acknowledges_nothing() {
    for (members, minimum, lost) in [(1, 1, 1), (2, 1, 2), (2, 2, 1), (3, 3, 1)] {
        let mut b = Bench::automatic(params(&THREE[..members], &[], minimum));
        let write = b.write(0, 1);
        (0..lost).for_each(|leg| b.lose(leg));
        b.settle_io();
        pass(&mut b, 1000);
        if wait(&b).is_some() {
            b.decide(Verdict::Eject);
        }
        b.input(Input::Close);
        b.settle_io();
        pass(&mut b, 9_999);
        assert_eq!(b.stopped, None, "the replicas may still return");
        pass(&mut b, 1);
        assert!(matches!(b.stopped, Some(StopReason::CloseFailed { .. })), "{lost} of {members} are lost");
        assert_eq!(b.result_of(write), Some(Err(HostError::PathGone)));
        assert!(!b.core.config().clean);
    }
}
