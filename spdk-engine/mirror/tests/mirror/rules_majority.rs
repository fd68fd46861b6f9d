//! Rule 33: a majority keeps serving without the membership store.

use crate::common::{BLOCKS, Bench, MS, config, opened, replica, set, warm, with_bits};
use mirror_core::format::{Superblock, decode_stamps, newest_superblock};
use mirror_core::{
    Config, ConfigNumber, CoreError, DropReason, Epoch, Event, ExpandError, Input, LegError, LegId, Mirror, OpenParams,
    Settings, SnapshotId, StopReason, UpdateLog, UpdateOutcome, UpdateReason, instance_ignoring_flushes,
};

const THREE: [&str; 3] = ["a", "b", "c"];
const FIVE: [&str; 5] = ["a", "b", "c", "d", "e"];

/// Returns an open mirror with region 0 active.
fn serving(members: &[&str]) -> Bench {
    let mut b = opened(members, &[]);
    warm(&mut b, 0);
    b
}

/// Reports that the latest update is logged. The store never responds unless a test lets it.
fn log(b: &mut Bench) {
    let update = b.updates.last().unwrap().update;
    b.input(Input::UpdateLogged { update });
}

/// Loses a leg and lets its grace window end.
fn kill(b: &mut Bench, leg: u32) {
    b.lose(leg);
    b.advance(1000 * MS);
}

/// Loses a leg, and does everything for its ejection that needs no store.
fn eject(b: &mut Bench, leg: u32) {
    kill(b, leg);
    log(b);
    b.settle();
}

fn is_writable(b: &mut Bench) -> bool {
    let write = b.write(0, 1);
    b.settle();
    b.result_of(write) == Some(Ok(()))
}

/// Lets the store respond to the latest request.
fn respond(b: &mut Bench, outcome: UpdateOutcome) {
    b.updates.drain(..b.updates.len() - 1);
    b.answer(outcome);
}

fn stored(b: &Bench, leg: u32) -> Superblock {
    newest_superblock(&b.disks[&LegId(leg)]).unwrap()
}

fn add(b: &mut Bench, leg: u32, name: &str) {
    b.input(Input::AddLeg { leg: LegId(leg), replica: replica(name), local: false });
}

/// Rebuilds a replica until its join is sent.
fn send_join(b: &mut Bench, leg: u32, name: &str) {
    add(b, leg, name);
    b.commit();
    b.settle();
    assert_eq!(b.asked().reason, UpdateReason::Join);
}

/// Returns the parameters with which the owner reopens the volume on the first legs of `b`.
fn reopening(b: &Bench, members: &[&str]) -> OpenParams {
    let log = UpdateLog { reopens: b.log.reopens + 1, ..b.log.clone() };
    let mut params = with_bits(members, &[], 1, &[]);
    params.meta.served = Some(Epoch(5));
    OpenParams { config: log.latest().clone(), log: Some(log), flushed: false, ..params }
}

fn reopen(b: &Bench, members: &[&str]) -> Bench {
    Bench::with_disks(reopening(b, members), b.disks.clone())
}

#[test]
fn rule_33_an_ejection_commits_when_it_is_logged_and_in_every_remaining_superblock() {
    let mut b = serving(&THREE);
    let write = b.write(0, 1);
    kill(&mut b, 2);
    b.settle();
    assert_eq!(stored(&b, 0).record.in_sync, set(&THREE), "nothing is written before it is logged");
    log(&mut b);
    b.finish_meta(&b.metas[0].clone(), Ok(()));
    assert_eq!((b.core.config().in_sync.len(), b.result_of(write)), (3, None), "b does not have it");
    b.settle();
    assert_eq!(b.result_of(write), Some(Ok(())));
    assert_eq!(b.drops, [(LegId(2), DropReason::Lost)]);
    let superblock = stored(&b, 1);
    assert_eq!((superblock.recorded(), superblock.record.in_sync), (ConfigNumber(10), set(&["a", "b"])));
    assert!(b.core.status().updating && b.has_event(|event| *event == Event::RecordBehind));
}

#[test]
fn rule_33_the_record_catches_up_without_pausing_hosts() {
    let mut b = serving(&THREE);
    eject(&mut b, 2);
    b.answer(UpdateOutcome::Unknown);
    let passes = b.core.status().full_passes;
    assert!(is_writable(&mut b) && b.core.status().full_passes == passes, "the fast path is open");
    b.advance(1000 * MS);
    b.commit();
    let write = b.write(0, 1);
    b.reply_all(write);
    assert_eq!(b.result_of(write), Some(Ok(())));
    b.settle();
    assert_eq!(stored(&b, 0).recorded(), ConfigNumber(11));
    assert!(!b.core.status().updating && b.has_event(|event| *event == Event::RecordCaughtUp));
}

#[test]
fn rule_33_a_set_of_two_waits_for_the_store() {
    let mut b = serving(&["a", "b"]);
    kill(&mut b, 1);
    b.agree();
    log(&mut b);
    assert!(!is_writable(&mut b));
    assert_eq!(stored(&b, 0).record.in_sync, set(&["a", "b"]));
}

#[test]
fn rule_33_ejections_follow_each_other_and_the_record_may_be_any_of_them() {
    let mut b = serving(&FIVE);
    for leg in [4, 3, 2] {
        b.advance(10_000 * MS);
        b.settle();
        eject(&mut b, leg);
        assert!(is_writable(&mut b));
    }
    let current = b.log.sent[0].clone();
    respond(&mut b, UpdateOutcome::Refused { current: current.clone() });
    assert_eq!((&b.asked().expect, &b.asked().next.in_sync), (&current.version(), &set(&["a", "b"])));
    assert_eq!((&b.log.recorded, b.log.sent.len(), b.log.unsettled().count()), (&current, 2, 1));
    respond(&mut b, UpdateOutcome::Refused { current: config(&FIVE, &[], 1) });
    assert!(matches!(b.stopped, Some(StopReason::Superseded { .. })), "the record went back");
}

#[test]
fn rule_33_the_remaining_replicas_must_be_a_majority_of_every_unsettled_set() {
    let mut b = serving(&["a", "b", "c", "d"]);
    let write = b.write(0, 1);
    b.reply(write, 3, Err(LegError::Media));
    b.reply_all(write);
    b.input(Input::RemoveLeg { leg: LegId(2) });
    log(&mut b);
    b.settle();
    assert_eq!((b.log.latest().in_sync.len(), b.result_of(write)), (2, None), "two of four are no majority");
    let current = b.log.sent[0].clone();
    respond(&mut b, UpdateOutcome::Refused { current });
    b.settle();
    assert_eq!(b.result_of(write), Some(Ok(())), "two of three are");
}

#[test]
fn rule_33_min_in_sync_holds() {
    let mut b = Bench::new(with_bits(&THREE, &[], 3, &[]));
    b.start();
    kill(&mut b, 2);
    assert!(b.updates.is_empty() && !is_writable(&mut b));
}

fn request_minimum(b: &mut Bench, min_in_sync: u32) {
    b.input(Input::Configure(Settings { min_in_sync, ..Settings::default() }));
}

#[test]
fn rule_06_a_lower_minimum_thaws_the_volume_once_the_store_has_it() {
    let mut b = Bench::new(with_bits(&THREE, &[], 3, &[]));
    b.start();
    kill(&mut b, 2);
    let write = b.write(0, 1);
    request_minimum(&mut b, 2);
    log(&mut b);
    b.answer(UpdateOutcome::Unknown);
    b.advance(1000 * MS);
    b.settle();
    assert_eq!((b.asked().reason, b.result_of(write)), (UpdateReason::MinInSync, None));
    b.commit();
    assert_eq!(b.asked().reason, UpdateReason::Leave);
    b.commit();
    b.settle();
    assert_eq!(b.result_of(write), Some(Ok(())));
    assert_eq!(stored(&b, 0).record.min_in_sync, 2);
}

#[test]
fn rule_06_a_higher_minimum_waits_for_enough_connected_replicas() {
    let mut b = serving(&THREE);
    request_minimum(&mut b, 4);
    b.lose(2);
    request_minimum(&mut b, 3);
    assert!(b.updates.is_empty());
    b.back(2);
    b.settle();
    assert!(is_writable(&mut b), "hosts do not wait for the store");
    b.commit();
    b.settle();
    assert!(b.updates.is_empty() && (0..3).all(|leg| stored(&b, leg).record.min_in_sync == 3));
}

#[test]
fn rule_33_an_ejection_respects_both_minimums_while_the_outcome_is_unknown() {
    for (old, new) in [(1, 2), (1, 3), (2, 1), (3, 1)] {
        for is_reopened in [false, true] {
            let mut b = Bench::new(with_bits(&THREE, &[], old, &[]));
            b.start();
            request_minimum(&mut b, new);
            log(&mut b);
            if is_reopened {
                b = reopen(&b, &THREE);
                b.advance(MS);
                b.settle();
            }
            assert_eq!(b.asked().reason, UpdateReason::MinInSync);
            eject(&mut b, 2);
            assert_eq!(is_writable(&mut b), old < 3 && new < 3, "{old} to {new}, reopened: {is_reopened}");
            assert_eq!(stored(&b, 0).record.min_in_sync, old);
            respond(&mut b, UpdateOutcome::Committed);
            assert_eq!(b.core.config().min_in_sync, new);
        }
    }
}

#[test]
fn rule_33_a_replica_that_ignores_flushes_cannot_commit() {
    let mut b = serving(&THREE);
    b.input(Input::LegInstance { leg: LegId(0), instance: instance_ignoring_flushes("boot") });
    eject(&mut b, 2);
    assert!(!is_writable(&mut b));
}

#[test]
fn rule_33_an_unsettled_join_counts_as_a_set() {
    for (members, lost, continues) in [(&THREE[..], 2, true), (&THREE[..2], 3, true), (&THREE[..2], 1, false)] {
        let mut b = serving(members);
        send_join(&mut b, 3, "d");
        eject(&mut b, lost);
        assert_eq!(is_writable(&mut b), continues, "{members:?} lose leg {lost}");
    }
}

#[test]
fn rule_33_a_rebuild_and_a_close_wait_for_the_record() {
    let mut b = serving(&THREE);
    add(&mut b, 3, "d");
    eject(&mut b, 2);
    assert!(is_writable(&mut b) && b.core.status().rebuilds.is_empty() && stored(&b, 0).record.rebuilding.is_empty());
    b.input(Input::Close);
    b.settle();
    assert!(!b.closed && !b.log.latest().clean);
    respond(&mut b, UpdateOutcome::Committed);
    assert_eq!(b.asked().reason, UpdateReason::Close);
}

#[test]
fn rule_33_a_snapshot_that_is_being_recorded_pauses_neither_writes_nor_an_ejection() {
    let mut b = serving(&THREE);
    let id = SnapshotId::new("s").unwrap();
    b.input(Input::SnapshotBegin { id: id.clone(), hold_ns: 5000 * MS });
    b.settle();
    b.input(Input::SnapshotTaken { id, replicas: set(&THREE) });
    b.settle();
    assert_eq!((b.asked().reason, b.wake), (UpdateReason::Snapshot, Some(b.now + 500 * MS)));
    eject(&mut b, 2);
    assert!(is_writable(&mut b) && b.snapshots.is_empty() && b.core.config().tree.last.is_none());
    respond(&mut b, UpdateOutcome::Committed);
    assert!(matches!(b.snapshots[..], [(_, Ok(_))]) && b.core.config().tree.last.is_some());
}

#[test]
fn rule_33_a_snapshot_pauses_writes_only_once_the_record_has_caught_up() {
    let mut b = serving(&THREE);
    eject(&mut b, 2);
    b.advance(500 * MS);
    b.input(Input::SnapshotBegin { id: SnapshotId::new("s").unwrap(), hold_ns: 5000 * MS });
    assert!(is_writable(&mut b) && b.held.is_empty());
    b.commit();
    assert!(!is_writable(&mut b) && b.held.len() == 1);
}

#[test]
fn rule_33_hosts_continue_in_the_old_layout_while_an_expansion_waits_for_the_store() {
    let mut b = serving(&THREE);
    b.input(Input::Expand { num_blocks: 2 * BLOCKS, grown: set(&THREE), hold_ns: 5000 * MS });
    b.settle();
    assert_eq!(b.asked().reason, UpdateReason::Expand);
    eject(&mut b, 2);
    b.advance(60_000 * MS);
    assert!(is_writable(&mut b) && b.expansions.is_empty());
    let write = b.write(0, 1);
    respond(&mut b, UpdateOutcome::Committed);
    b.settle_meta();
    assert_eq!(stored(&b, 0).record.size_blocks, BLOCKS, "the layout changes only after writes are flushed");
    b.settle();
    assert_eq!((b.result_of(write), stored(&b, 0).record.size_blocks), (Some(Ok(())), 2 * BLOCKS));
    assert_eq!(b.expansions, [(2 * BLOCKS, Ok(()))]);
    assert!(b.updates.is_empty() && is_writable(&mut b));
}

#[test]
fn rule_33_a_dead_replica_delays_a_single_reader_by_the_hung_timeout_only() {
    let mut b = serving(&THREE);
    let start = b.now;
    let read = b.read(0, 1);
    assert_eq!(b.ios_of(read).len(), 1);
    while b.resets.is_empty() {
        b.advance(b.wake.unwrap() - b.now);
    }
    assert_eq!(b.now - start, 2000 * MS);
}

#[test]
fn rule_33_a_reopened_mirror_commits_its_logged_ejection_again_and_never_unwrites_it() {
    let mut first = serving(&THREE);
    eject(&mut first, 2);
    let mut b = reopen(&first, &["a", "b"]);
    let read = b.read(BLOCKS - 1, 1);
    b.reply_all(read);
    while let Some(meta) = b.metas.first().cloned().filter(|_| b.core.config().in_sync.len() == 3) {
        assert_eq!(b.result_of(read), None);
        assert!(meta.superblock().is_none_or(|superblock| superblock.record.in_sync == set(&["a", "b"])));
        b.finish_meta(&meta, Ok(()));
    }
    assert!(is_writable(&mut b) && b.result_of(read) == Some(Ok(())));
    assert_eq!((b.asked().expect.config_number, b.asked().next.config_number), (ConfigNumber(10), ConfigNumber(11)));
}

#[test]
fn rule_33_a_reopened_mirror_ejects_a_replica_without_a_leg_before_it_completes_anything() {
    let mut b = reopen(&serving(&THREE), &["a", "b"]);
    let read = b.read(BLOCKS - 1, 1);
    assert!(!is_writable(&mut b) && b.result_of(read).is_none());
    log(&mut b);
    assert!(is_writable(&mut b) && b.result_of(read) == Some(Ok(())));
    assert_eq!(b.core.config().in_sync, set(&["a", "b"]));
}

/// Without that checkpoint, the replica's region generations are not trusted, and its rebuild compares every region.
#[test]
fn rule_09_a_reopened_mirror_keeps_the_checkpoint_of_a_replica_without_a_leg() {
    for is_ejection_logged in [true, false] {
        let mut first = serving(&THREE);
        if is_ejection_logged {
            eject(&mut first, 2);
        }
        let listed = |b: &Bench| [0, 1].map(|leg| stored(b, leg).record.checkpoints.get(&replica("c")).copied());
        let mut b = reopen(&first, &["a", "b"]);
        log(&mut b);
        assert!(is_writable(&mut b) && listed(&first).iter().all(Option::is_some));
        assert_eq!(listed(&b), listed(&first), "logged: {is_ejection_logged}");
    }
}

#[test]
fn rule_33_a_reopened_mirror_writes_to_a_replica_whose_join_is_unsettled_but_does_not_read_it() {
    let mut first = serving(&["a"]);
    send_join(&mut first, 1, "b");
    let mut b = reopen(&first, &["a", "b"]);
    assert!(is_writable(&mut b));
    for _ in 0..2 {
        let read = b.read(BLOCKS - 1, 1);
        assert_eq!(b.legs_of(read), [0]);
    }
    let write = b.write(0, 1);
    assert_eq!((b.legs_of(write), b.asked().reason), (vec![0, 1], UpdateReason::Join));
}

#[test]
fn rule_20_a_reopened_mirror_does_not_expand_while_the_join_of_a_replica_without_a_leg_is_unsettled() {
    let expand = || Input::Expand { num_blocks: 2 * BLOCKS, grown: set(&["a", "b"]), hold_ns: 5000 * MS };
    let mut first = serving(&["a", "b"]);
    send_join(&mut first, 2, "c");
    let mut b = reopen(&first, &["a", "b"]);
    b.input(Input::Tick);
    b.settle();
    b.input(expand());
    assert_eq!(b.expansions, [(2 * BLOCKS, Err(ExpandError::Rebuilding))]);
    respond(&mut b, UpdateOutcome::Committed);
    b.settle();
    b.input(expand());
    b.settle();
    assert_eq!((b.asked().reason, &b.asked().next.in_sync), (UpdateReason::Expand, &set(&["a", "b"])));
}

#[test]
fn rule_33_checkpoints_and_generations_keep_rising_across_a_reopen() {
    let state = |b: &Bench| (stored(b, 0).checkpoint, decode_stamps(0, &b.disks[&LegId(0)][3 * 4096..4 * 4096])[0]);
    let first = serving(&THREE);
    let mut b = reopen(&first, &THREE);
    assert!(is_writable(&mut b) && b.updates.is_empty());
    assert!(state(&b).0 > state(&first).0 && state(&b).1 > state(&first).1);
}

#[test]
fn rule_33_the_owner_does_not_reopen_after_a_close_or_during_an_expansion() {
    let base = config(&THREE, &[], 1);
    let closed = Config { clean: true, ..base.clone() };
    let expanded = Config { size_blocks: 2 * BLOCKS, config_number: ConfigNumber(11), ..base.clone() };
    for next in [closed, expanded] {
        let mut b = serving(&THREE);
        assert!(b.log.append(&base.version(), base.config_number, &next));
        assert!(!b.log.append(&base.version(), base.config_number, &next), "a retry changes nothing");
        let mut params = OpenParams { num_blocks: next.size_blocks, ..reopening(&b, &THREE) };
        params.options.region_blocks *= next.size_blocks / BLOCKS;
        assert!(matches!(Mirror::open(params), Err(CoreError::Log(_))));
    }
}

#[test]
fn rule_33_a_logged_snapshot_does_not_complete_another_one() {
    let mut first = serving(&THREE);
    let id = SnapshotId::new("earlier").unwrap();
    first.input(Input::SnapshotBegin { id: id.clone(), hold_ns: 5000 * MS });
    first.settle();
    first.input(Input::SnapshotTaken { id, replicas: set(&THREE) });
    first.settle();
    let mut b = reopen(&first, &THREE);
    b.input(Input::SnapshotBegin { id: SnapshotId::new("later").unwrap(), hold_ns: 5000 * MS });
    b.settle();
    respond(&mut b, UpdateOutcome::Committed);
    b.settle();
    assert!(b.snapshots.is_empty() && b.held.len() == 1);
}

#[test]
fn rule_18_a_reopened_mirror_sends_no_data_while_an_in_sync_replica_lacks_the_bit() {
    let mut b = reopen(&serving(&THREE), &["a", "b"]);
    let write = b.write(0, 1);
    b.settle_meta();
    assert!(b.ios_of(write).is_empty());
    log(&mut b);
    b.settle();
    assert_eq!(b.result_of(write), Some(Ok(())));
}

#[test]
fn rule_33_an_ejection_survives_a_reopen_if_the_driver_skipped_the_join_before_it() {
    let mut first = serving(&THREE);
    send_join(&mut first, 3, "d");
    eject(&mut first, 2);
    first.log.sent.remove(0);
    let mut params = reopening(&first, &["a", "b", "d"]);
    params.legs[2].leg = LegId(3);
    let mut b = Bench::with_disks(params, first.disks.clone());
    assert!(is_writable(&mut b));
    assert_eq!(stored(&b, 0).record.in_sync, set(&["a", "b", "d"]));
}
