//! Rule 27: replicas that run out of space.

use crate::common::{Bench, MS, REGION, opened, params, set, warm};
use mirror_core::{DropReason, HostError, Input, LegError, LegId, MetaOp, Op, Settings};

const FULL: Result<(), LegError> = Err(LegError::NoSpace);

#[test]
fn rule_27_a_full_replica_leaves_if_min_in_sync_and_half_of_the_requested_count_took_the_write() {
    let names = ["a", "b", "c", "d"];
    // In-sync replicas, minInSync, requested count, replicas that take the write, whether the others leave.
    for (members, min, count, holders, leave) in [
        (3, 1, 3, 2, true),
        (3, 1, 3, 1, false),
        (2, 1, 2, 1, true),
        (2, 1, 3, 1, false),
        (2, 2, 2, 1, false),
        (3, 2, 3, 2, true),
        (4, 1, 4, 2, true),
        (3, 1, 5, 2, false),
        (2, 1, 1, 0, false),
    ] {
        let case = format!("{holders} of {members} take it, minInSync {min}, {count} requested");
        let mut b = Bench::automatic(params(&names[..members], &[], min));
        b.input(Input::Configure(Settings { replica_count: count, ..Settings::default() }));
        let w = b.write(0, 4);
        (0..members).for_each(|leg| b.reply(w, leg as u32, if leg < holders { Ok(()) } else { FULL }));
        assert_eq!(b.result_of(w), None, "{case}");
        if leave {
            assert_eq!(b.asked().next.in_sync, set(&names[..holders]), "{case}");
            b.commit();
            assert_eq!(b.result_of(w), Some(Ok(())), "{case}");
            assert!(b.drops.iter().all(|(_, reason)| *reason == DropReason::WriteFailed(LegError::NoSpace)), "{case}");
        } else {
            b.settle_io();
            assert_eq!(b.result_of(w), Some(Err(HostError::NoSpace)), "{case}");
            assert!(b.updates.is_empty(), "{case}");
        }
    }
}

#[test]
fn rule_27_two_writes_that_fail_on_different_replicas_do_not_eject_both() {
    let mut b = Bench::of(&["a", "b", "c"]);
    let first = b.write(0, 1);
    let second = b.write(8, 1);
    for leg in 0..3 {
        b.reply(first, leg, if leg == 0 { FULL } else { Ok(()) });
        b.reply(second, leg, if leg == 1 { FULL } else { Ok(()) });
    }
    b.commit();
    b.settle_io();
    assert_eq!((b.result_of(first), b.result_of(second)), (Some(Ok(())), Some(Err(HostError::NoSpace))));
    assert_eq!(b.core.config().in_sync, set(&["b", "c"]));
}

#[test]
fn rule_27_each_window_of_a_resync_can_have_another_source() {
    let mut b = Bench::of(&["a", "b"]);
    let w = b.write(0, 20);
    (0..2).for_each(|leg| b.reply(w, leg, FULL));
    for lba in [0, 16] {
        for result in [Ok(()), FULL, Ok(()), Ok(())] {
            let io = b.copies()[0];
            assert_eq!(io.lba, lba);
            b.finish(io, result);
        }
    }
    assert_eq!(b.result_of(w), Some(Err(HostError::NoSpace)));
    assert!(b.updates.is_empty());
}

/// Completes the metadata I/O in flight. Writes fail on the legs in `full`, and first.
fn settle_with_full(b: &mut Bench, full: &[u32]) {
    while let Some(meta) = b.metas.iter().min_by_key(|meta| !full.contains(&meta.leg.0)).cloned() {
        let fails = full.contains(&meta.leg.0) && matches!(meta.op, MetaOp::Write { .. });
        b.finish_meta(&meta, if fails { FULL } else { Ok(()) });
    }
}

#[test]
fn rule_27_a_replica_with_a_full_metadata_area_leaves_once_the_others_have_the_metadata() {
    let mut b = opened(&["a", "b", "c"], &[]);
    let w = b.write(0, 1);
    settle_with_full(&mut b, &[0]);
    b.commit();
    assert_eq!(b.drops, [(LegId(0), DropReason::MetaFailed(LegError::NoSpace))]);
    b.settle_meta();
    b.reply_all(w);
    assert_eq!(b.result_of(w), Some(Ok(())));
}

#[test]
fn rule_27_full_metadata_areas_fail_writes_to_other_regions_until_there_is_space() {
    for (members, full) in [(&["a", "b", "c"][..], &[0, 1][..]), (&["a"], &[0])] {
        let mut b = opened(members, &[]);
        warm(&mut b, 1);
        let cold = b.write(0, 1);
        settle_with_full(&mut b, full);
        assert_eq!(b.result_of(cold), Some(Err(HostError::NoSpace)));
        assert!(b.ios.is_empty() && b.updates.is_empty(), "no data is sent, and no replica leaves");

        let read = b.read(0, 1);
        let unmap = b.host(Op::Unmap, REGION, 1);
        b.settle_io();
        assert_eq!((b.result_of(read), b.result_of(unmap)), (Some(Ok(())), Some(Ok(()))));

        b.advance(1_000 * MS);
        b.settle_meta();
        warm(&mut b, 0);
        assert!(b.updates.is_empty());
    }
}

#[test]
fn rule_27_a_volume_closes_although_its_metadata_areas_are_full() {
    let mut b = opened(&["a", "b"], &[]);
    b.input(Input::Close);
    // A checkpoint and the close each flush and then write metadata.
    for _ in 0..2 {
        while let Some(io) = b.ios.first().copied() {
            b.finish(io, Ok(()));
        }
        settle_with_full(&mut b, &[0, 1]);
    }
    assert!(b.closed && b.updates.is_empty(), "the close is not recorded as clean, and no replica leaves");
}

#[test]
fn rule_27_a_close_retries_a_metadata_write_whose_rejection_was_in_flight() {
    let mut b = opened(&["a", "b"], &[]);
    b.write(0, 1);
    let in_flight = b.metas.clone();
    assert!(!in_flight.is_empty());
    b.advance(MS);
    b.input(Input::Close);
    for meta in &in_flight {
        b.finish_meta(meta, FULL);
    }
    b.settle();
    assert!(!b.closed && b.asked().next.clean);
}

#[test]
fn rule_24_a_close_writes_the_checkpoint_that_it_skipped_while_the_metadata_areas_were_full() {
    let mut b = opened(&["a", "b"], &[]);
    warm(&mut b, 1);
    let before = b.core.record().checkpoints;
    b.write(0, 1);
    settle_with_full(&mut b, &[0, 1]);
    b.input(Input::Close);
    settle_with_full(&mut b, &[0, 1]);
    for io in b.ios.clone() {
        b.finish(io, Ok(()));
    }
    // The checkpoint is abandoned, and space is freed during the final flush.
    b.advance(1_000 * MS);
    b.settle_meta();
    b.settle();
    let record = &b.asked().next;
    assert!(record.clean && before.len() == 2);
    assert!(before.iter().all(|(replica, old)| record.checkpoints[replica] > *old), "{record:?}");
}
