//! The simulator over a modest range of seeds; `make sim SEEDS=…` runs more.

use mirror_sim::{Coverage, Fault, FaultKind, Focus, LinkFault, Scenario, run};

#[test]
fn seeds_pass_and_really_fail_over_rebuild_and_lose_answers() {
    let mut opens = 0;
    let mut joins = 0;
    let mut unknown = 0;
    let mut acked = 0;
    let mut hashed = 0;
    let mut copied = 0;
    let mut restores = 0;
    let mut reported = 0;
    let mut escapes = 0;
    let mut extents = 0;
    let mut narrowed = 0;
    let mut coverage = Coverage::default();
    for seed in 0..150 {
        let outcome = run(&Scenario::new(seed));
        assert_eq!(outcome.violation, None, "seed {seed}");
        opens += outcome.opens;
        joins += outcome.joins;
        unknown += outcome.unknown_updates;
        acked += outcome.acked;
        hashed += outcome.hashed;
        copied += outcome.copied;
        restores += outcome.restores;
        reported += outcome.rollbacks_reported;
        escapes += outcome.escapes;
        extents += outcome.extents;
        narrowed += outcome.narrowed;
        coverage.add(&outcome.coverage);
    }
    println!("{hashed} blocks hashed, {copied} copied, {extents} extents activated");
    assert!(narrowed > 10, "write tables saved the resync of only {narrowed} regions");
    assert!(extents > 100, "only {extents} extents were activated");
    assert!(hashed > 1000, "only {hashed} blocks hashed");
    assert!(reported > 10 && escapes > 0, "{restores} images restored: {reported} reported, {escapes} escaped");
    assert!(opens > 300, "only {opens} opens: the runs do not fail over");
    assert!(joins > 150, "only {joins} joins: the runs do not rebuild");
    assert!(unknown > 10, "only {unknown} updates of unknown outcome");
    assert!(acked > 50_000, "only {acked} commands acknowledged");
    assert!(coverage.commits_on_replicas > 10 && coverage.writes_without_store > 500, "{coverage}");
    assert!(
        coverage.reopens > 10 && coverage.reboots_without_store > 5 && coverage.ejections_followed > 3,
        "{coverage}"
    );
    assert!(coverage.moves > 5 && coverage.verdicts_to_eject > 3 && coverage.outdated_reports > 0, "{coverage}");
}

/// Runs the first seeds with the faults of one class, and returns their statistics.
fn focus_on(focus: Focus, adjust: impl Fn(Scenario) -> Scenario) -> Coverage {
    let mut coverage = Coverage::default();
    for seed in 0..16 {
        let outcome = run(&adjust(Scenario { focus: Some(focus), ..Scenario::new(seed) }));
        assert_eq!(outcome.violation, None, "seed {seed}");
        coverage.add(&outcome.coverage);
    }
    coverage
}

#[test]
fn rule_33_a_majority_serves_and_restarts_while_the_api_server_is_down() {
    let coverage = focus_on(Focus::Outage, |scenario| scenario);
    assert!(coverage.commits_on_replicas >= 6 && coverage.catch_ups >= 3, "{coverage}");
    assert!(coverage.writes_without_store > 500 && coverage.reopens >= 3, "{coverage}");
}

#[test]
fn rule_34_a_volume_moves_away_from_a_failed_link_if_it_can() {
    let link = |fault, is_movable| {
        let faults = Some(vec![Fault { at: 300_000_000, for_ns: 2_000_000_000, kind: FaultKind::EngineLink(fault) }]);
        focus_on(Focus::EngineLink, |scenario| Scenario { faults: faults.clone(), is_movable, ..scenario })
    };
    let movable = link(LinkFault::CannotReceive, true);
    assert!(movable.moves >= 16 && movable.verdicts_to_eject == 0, "{movable}");
    let unmovable = link(LinkFault::CannotSend, false);
    assert!(unmovable.moves == 0 && unmovable.verdicts_for_hosts >= 12, "{unmovable}");
}

#[test]
fn rule_34_a_slow_replica_leaves_and_a_slow_cluster_ejects_nothing() {
    let some = focus_on(Focus::SomeSlow, |scenario| scenario);
    assert!(some.slow_ejections >= 3, "{some}");
    let all = focus_on(Focus::AllSlow, |scenario| scenario);
    assert!(all.slow_ejections == 0 && all.verdict_waits == 0, "{all}");
}

/// Hosts wrote so rarely that the mirror could not complete its comparisons in the time that suffices for busy hosts.
#[test]
fn rule_34_the_ejection_of_a_slow_replica_waits_for_enough_writes() {
    assert_eq!(run(&Scenario::new(20_083)).violation, None);
}

/// Regression found in a million seeds: hosts read an unacknowledged write from the last in-sync replica before its
/// superblock recorded that it was the last (rule 6). The engine, that replica and the record were then lost, and a
/// replica without the write was considered in sync.
#[test]
fn rule_06_what_the_last_member_showed_is_not_undone_by_its_superblock() {
    for seed in [886_210, 923_967, 925_159, 959_623] {
        assert_eq!(run(&Scenario::new(seed)).violation, None, "seed {seed}");
    }
}

/// Regression found in a million seeds: regions were resynchronized after the last flush, yet the membership record, or
/// one reconstructed from superblocks, indicated a clean close.
#[test]
fn rule_18_a_clean_record_means_that_everything_was_flushed() {
    for seed in [572_940, 953_513] {
        assert_eq!(run(&Scenario::new(seed)).violation, None, "seed {seed}");
    }
}

/// The planner permits an ejection whose update times out. The remaining replica is lost before the update is repeated.
#[test]
fn rule_07_a_permitted_ejection_is_repeated_after_another_loss() {
    assert_eq!(run(&Scenario::new(7_844_583)).violation, None);
}

/// An expansion started in a reopened mirror whose log held the unsettled join of a replica without a leg.
#[test]
fn rule_20_no_expansion_starts_while_a_logged_join_is_unsettled() {
    assert_eq!(run(&Scenario::new(24_444)).violation, None);
}

/// A replica rejected a superblock for lack of space, and the response arrived during a close. The close did not retry
/// the write although space had been freed, and left the record unclean.
#[test]
fn rule_27_a_late_rejection_does_not_prevent_a_clean_close() {
    assert_eq!(run(&Scenario::new(33_343)).violation, None);
}

/// An open found that a replica was restored to an image from before an ejection, but could not record that. The next
/// open on the same node reached only that replica and the ejected one, and served their outdated data.
#[test]
fn rule_33_the_next_open_knows_the_rollback_that_a_failed_one_found() {
    let outcome = run(&Scenario::new(36_578));
    assert_eq!((outcome.violation, outcome.escapes), (None, 0));
}

/// A sole replica had no space for its bitmap, yet its resynchronized regions became writable. After a peer had joined,
/// data was sent although the first replica lacked the write-intent bits.
#[test]
fn rule_18_a_full_replica_without_the_bitmap_delays_writes_after_a_join() {
    assert_eq!(run(&Scenario::new(19_846)).violation, None);
}

/// The data of a failed write became readable before any superblock recorded the removal of the replica that lacked
/// it. A record that was recovered from those superblocks then brought the old data back.
#[test]
fn rule_06_a_failed_write_waits_until_the_survivors_have_stored_a_removal() {
    assert_eq!(run(&Scenario::new(32_014)).violation, None);
}

/// A replica was expanded and then restored to an image of its old size, which no checkpoint revealed. The expansion
/// continued after the replica had reconnected.
#[test]
fn rule_20_a_restore_during_an_expansion_leaves_no_replica_too_small() {
    assert_eq!(run(&Scenario::new(32_754)).violation, None);
}

/// Rule 18: an engine that crashes with writes in flight leaves the in-sync replicas different. The next engine
/// resynchronizes only the dirty regions, which every run checks, and copies no replica in full.
#[test]
fn rule_18_after_a_crash_only_regions_with_bits_are_made_equal() {
    let crash = Fault { at: 700_000_000, for_ns: 0, kind: FaultKind::EngineCrash };
    let mut inherited = 0;
    let mut regions = 0;
    let mut cleared = 0;
    let mut without_copies = 0;
    for seed in 0..40 {
        // A focused run has no latency spikes, which would eject replicas for reasons other than the crash.
        let outcome = run(&Scenario { faults: Some(vec![crash]), focus: Some(Focus::Outage), ..Scenario::new(seed) });
        assert_eq!(outcome.violation, None, "seed {seed}");
        inherited += outcome.inherited;
        regions += outcome.inherited_of;
        cleared += outcome.cleared;
        without_copies += u32::from(outcome.joins == 0 && outcome.opens >= 3);
    }
    assert!(inherited > 40 && inherited * 2 < regions, "{inherited} of {regions} regions inherited");
    assert!(cleared > 1000, "only {cleared} bits cleared");
    assert!(without_copies >= 32, "only {without_copies} of 40 went on without a full copy");
}

/// Without other faults, the simulator accepts no resync as a reason to eject a full replica, also after a crash of the engine.
#[test]
fn rule_27_full_replicas_leave_or_writes_fail() {
    const MS: u64 = 1_000_000;
    let mut left = 0;
    let mut failed = 0;
    for seed in 0..112 {
        let kind = FaultKind::OutOfSpace { replicas: 1 + seed as usize % 7, copy_on_write: false };
        let crash = Fault { at: 700 * MS, for_ns: 0, kind: FaultKind::EngineCrash };
        let faults = vec![Fault { at: 400 * MS, for_ns: 1000 * MS, kind }, crash];
        let outcome = run(&Scenario { faults: Some(faults), ..Scenario::new(seed) });
        assert_eq!(outcome.violation, None, "seed {seed}");
        left += outcome.left_for_space;
        failed += outcome.capacity_exceeded;
    }
    assert!(left > 20 && failed > 200, "{left} replicas left, {failed} changes failed");
}

/// The engine's link failed before the replicas had stored a revert. The mirror rejected every command, and therefore
/// saw no host for which it could eject them.
#[test]
fn rule_34_a_rejected_host_lets_the_engine_eject() {
    assert_eq!(run(&Scenario::new(46_878)).violation, None);
}

/// A replica restarted between its activation and the read of its superblock. The opener then waited only for the third
/// replica, which was down.
#[test]
fn rule_33_an_open_uses_a_replica_that_has_restarted() {
    assert_eq!(run(&Scenario::new(39_164)).violation, None);
}

/// A replica is restored to an image that was taken between a power loss and the next open.
#[test]
fn rule_01_an_image_keeps_the_power_loss_that_preceded_it() {
    assert_eq!(run(&Scenario::new(35_727)).violation, None);
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let a = run(&Scenario::new(77));
    let b = run(&Scenario::new(77));
    assert_eq!((a.events, a.acked, a.opens, a.joins), (b.events, b.acked, b.opens, b.joins));
}

#[test]
fn faults_given_by_hand_replace_those_of_the_seed() {
    let drawn = run(&Scenario::new(31));
    let given = run(&Scenario { faults: Some(drawn.faults.clone()), ..Scenario::new(31) });
    assert_eq!((drawn.events, drawn.acked), (given.events, given.acked));
    let undisturbed = |seed: u64| run(&Scenario { faults: Some(Vec::new()), ..Scenario::new(seed) });
    let none = (31..).map(undisturbed).find(|outcome| outcome.reverts == 0).unwrap();
    // The volume is opened, closed cleanly, and opened again.
    assert_eq!((none.violation, none.opens), (None, 2));
}

/// In these seeds a replica was restored between preparing a snapshot or a revert and its membership update, or a flush was
/// acknowledged while a strict-mode replica still lacked earlier writes.
#[test]
fn rule_24_a_restore_does_not_undo_a_flush_a_snapshot_or_a_revert() {
    for seed in [16_509, 19_612, 23_446] {
        assert_eq!(run(&Scenario::new(seed)).violation, None, "seed {seed}");
    }
}

/// The record of an open that has not chosen its replicas yet is still clean. In these seeds, another node opens the
/// volume from such a record, or a restore brings it back.
#[test]
fn rule_37_the_clean_record_of_an_unfinished_open_is_safe() {
    for seed in [19_600, 24_920, 45_427] {
        assert_eq!(run(&Scenario::new(seed)).violation, None, "seed {seed}");
    }
}

/// The opener could not read the only replica that had kept its cache. It took that for a cache loss, and denied the hosts.
#[test]
fn rule_01_read_errors_are_no_cache_loss() {
    for seed in [16_307_002_657, 16_307_011_589] {
        assert_eq!(run(&Scenario::new(seed)).violation, None, "seed {seed}");
    }
}

/// Two replicas lose power while the third one fails its reads. The open must wait for the third one.
#[test]
fn rule_01_an_open_waits_for_the_unreadable_replica_that_kept_its_cache() {
    const MS: u64 = 1_000_000;
    let fault = |kind, for_ns| Fault { at: 700 * MS, for_ns, kind };
    let faults = vec![
        fault(FaultKind::EngineReboot, 0),
        fault(FaultKind::ReadErrors(0), 800 * MS),
        fault(FaultKind::PowerLoss(1), 10 * MS),
        fault(FaultKind::PowerLoss(2), 10 * MS),
    ];
    for seed in 0..16 {
        let outcome =
            run(&Scenario { faults: Some(faults.clone()), focus: Some(Focus::Outage), ..Scenario::new(seed) });
        assert_eq!((outcome.violation, outcome.refusals), (None, 0), "seed {seed}");
    }
}

/// A mirror that was reopened before the record had an ejection forgot the checkpoint of the ejected replica. It then
/// distrusted that replica's region generations, and compared every region.
#[test]
fn rule_09_a_reopen_during_an_ejection_keeps_the_rebuild_a_delta() {
    assert_eq!(run(&Scenario::new(16_307_004_194)).violation, None);
}

/// The simulator took a late response to an abandoned hash request for current, and rejected a necessary copy.
#[test]
fn a_late_hash_does_not_make_a_copy_redundant() {
    assert_eq!(run(&Scenario::new(237_574_323_095_124)).violation, None);
}

/// An open failed on one node, and several more on the other. The simulator expected the renewal of the region generations
/// only directly after the first of them.
#[test]
fn rule_09_generations_are_renewed_after_failed_opens_on_both_nodes() {
    assert_eq!(run(&Scenario::new(13_398_210_054_772)).violation, None);
}

/// The superblock of the only good replica arrived after its read had timed out. The opener discarded it, and used an
/// ejected replica together with one that had been restored to an image from before that ejection.
#[test]
fn rule_24_a_late_superblock_is_evidence() {
    let outcome = run(&Scenario::new(13_398_210_059_697));
    assert_eq!((outcome.violation, outcome.escapes), (None, 0));
}

/// The membership store was restored while only some superblocks had the new size, which the recovery took for a contradiction.
#[test]
fn rule_21_a_recovery_during_an_expansion_needs_no_operator() {
    assert_eq!(run(&Scenario::new(881_428_091_603_007)).violation, None);
}

/// A replica was restored to an image from before an ejection that only the replicas had committed. The opener reached
/// only that replica and the ejected one, so nothing showed that the old engine had renewed its read lease (ADR 60).
#[test]
fn an_undetectable_rollback_also_hides_the_lease_of_the_old_engine() {
    let outcome = run(&Scenario::new(995_501_562_135_794));
    assert_eq!((outcome.violation, outcome.escapes), (None, 2));
}

/// A deferred expansion was recorded after a replica had failed that `minInSync` kept in the in-sync set. The expansion waited
/// for its ejection, and refused the join that the ejection needed.
#[test]
fn rule_20_a_deferred_expansion_does_not_block_the_join_that_it_needs() {
    assert_eq!(run(&Scenario::new(995_501_562_150_235)).violation, None);
}

/// An engine died before an update was in its log. The simulator confused the next update of the same number with it.
#[test]
fn an_update_that_never_left_its_engine_is_forgotten() {
    assert_eq!(run(&Scenario::new(995_501_562_151_283)).violation, None);
}

/// The hosts sent no write in one window of each of three trials. The slow replica passed them, and the pauses grew.
#[test]
fn rule_34_an_idle_window_does_not_end_the_trial_of_a_slow_replica() {
    assert_eq!(run(&Scenario::new(995_501_562_183_432)).violation, None);
}

/// A slow peer answered too few probes for a mean, so a returning replica was compared only with the fast peer.
#[test]
fn rule_34_a_returning_replica_is_also_compared_with_a_slow_peer() {
    assert_eq!(run(&Scenario::new(611_488_482_772_545)).violation, None);
}

/// The source could not hash a window, which was therefore copied whole. The simulator compared the target's late response
/// with the hashes that the source gave for another target's window.
#[test]
fn a_window_whose_source_fails_to_hash_may_be_copied_whole() {
    for seed in [611_488_482_765_198, 611_488_482_785_688] {
        assert_eq!(run(&Scenario::new(seed)).violation, None, "seed {seed}");
    }
}

/// A reopened mirror read the region generations of a replica before its join was committed, and never used them. With the
/// other in-sync replica away, it renewed every generation, and that replica's rebuild compared every region.
#[test]
fn rule_09_a_reopened_mirror_uses_the_generations_of_a_pending_join() {
    assert_eq!(run(&Scenario::new(460_080_592_091_319)).violation, None);
}

/// Full disks rejected the bit of a write that had waited for long. The simulator saw the bit on no disk, and did not expect
/// the rebuild to compare its region.
#[test]
fn a_bit_that_full_disks_reject_makes_its_region_part_of_a_rebuild() {
    assert_eq!(run(&Scenario::new(460_080_592_099_614)).violation, None);
}

/// The opener found a replica rolled back, and denied the hosts because the others had lost power. That replica was restored
/// again before the decision was committed, and the simulator forgot that the opener had detected its rollback.
#[test]
fn a_second_restore_does_not_make_a_rolled_back_replica_a_source() {
    assert_eq!(run(&Scenario::new(820_833_767_445_731)).violation, None);
}

/// Both in-sync replicas were restored to images that no checkpoint could expose. The log of the reopened mirror still had the
/// join of one of them, and the simulator expected only the outdated data of the other one to return.
#[test]
fn an_undetectable_rollback_of_a_joining_replica_escapes_too() {
    assert_eq!(run(&Scenario::new(820_833_767_540_872)).violation, None);
}
