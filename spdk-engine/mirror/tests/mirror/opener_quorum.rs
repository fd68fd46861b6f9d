//! Tests of opens that must account for ejections that the record lacks (rule 33).

use mirror_core::format::{META_BLOCK_BYTES, Superblock, UNREADABLE_BLOCK, encode_bits};
use mirror_core::{
    Checkpoint, Config, ConfigNumber, Epoch, LegId, Mirror, OpenAction, OpenError, OpenEvent, OpenInput, OpenWaits,
    OpenerParams, PromoteError, ReplicaFacts, Shortfall, UnservedEpoch, UpdateLog, UpdateOutcome,
};

use crate::common::opening::{Bench, clean};
use crate::common::{MS, config, regions, replica, set, superblock};

const ALL: &[&str] = &["a", "b", "c"];

/// Returns the configuration with the number 10 + `updates`. The records of these tests have the number 10.
fn after(updates: u32, in_sync: &[&str]) -> Config {
    Config { config_number: ConfigNumber(10 + u64::from(updates)), ..config(in_sync, &[], 1) }
}

/// Returns a superblock that is `updates` ahead of the record.
fn stored(name: &str, updates: u32, in_sync: &[&str]) -> Superblock {
    Superblock { record: after(updates, in_sync), unrecorded: updates, ..superblock(name, 5, "") }
}

/// Activates a replica that has been idle for longer than any lease.
fn activate(b: &mut Bench, name: &str) {
    let facts = ReplicaFacts { idle_ns: u64::MAX, ..ReplicaFacts::default() };
    b.input(OpenInput::Promoted { replica: replica(name), result: Ok(facts) });
}

fn read(b: &mut Bench, leg: u32, superblock: &Superblock) {
    let mut bytes = superblock.encode().unwrap();
    bytes.extend([0; META_BLOCK_BYTES]);
    encode_bits(&regions(&[]), 0, &mut bytes);
    b.bits(leg, Ok(bytes.into()));
}

/// Activates and reads the replicas of these superblocks, in the order of their names. The others do not respond.
fn reach(b: &mut Bench, superblocks: &[Superblock]) {
    superblocks.iter().for_each(|superblock| activate(b, superblock.replica.as_str()));
    if !b.goes_on() {
        b.advance(2_000 * MS);
    }
    b.connect_all();
    superblocks.iter().zip(0..).for_each(|(superblock, leg)| read(b, leg, superblock));
}

fn open(record: &Config, superblocks: &[Superblock]) -> Bench {
    let mut b = Bench::raised(record);
    reach(&mut b, superblocks);
    b
}

fn waits_for_quorum(b: &Bench) -> bool {
    b.out.iter().any(|action| matches!(action, OpenAction::Event(OpenEvent::QuorumWait(_))))
}

#[test]
fn rule_33_one_of_three_replicas_does_not_open_after_an_unclean_shutdown() {
    let mut b = open(&after(0, ALL), &[stored("c", 0, ALL)]);
    assert!(waits_for_quorum(&b) && b.asked().is_none());
    b.advance(60_000 * MS);
    assert_eq!(b.failed(), Some(OpenError::NoQuorum(Shortfall { in_sync: set(ALL), usable: set(&["c"]), needed: 2 })));
}

#[test]
fn rule_33_a_replica_that_returns_reveals_the_ejection() {
    let mut b = open(&after(0, ALL), &[stored("c", 0, ALL)]);
    activate(&mut b, "a");
    b.connect_all();
    read(&mut b, 1, &stored("a", 1, &["a", "b"]));
    let (_, next) = b.asked().unwrap();
    assert_eq!((next.in_sync, next.rebuilding, next.config_number), (set(&["a"]), set(&[]), ConfigNumber(12)));
    b.cas(UpdateOutcome::Committed);
    let params = b.ready().unwrap();
    assert_eq!(params.legs.len(), 1);
    Mirror::open(params).unwrap();
}

#[test]
fn rule_33_a_replica_that_restarts_after_its_activation_completes_the_quorum() {
    let mut b = Bench::raised(&after(0, ALL));
    activate(&mut b, "a");
    activate(&mut b, "b");
    b.advance(2_000 * MS);
    b.input(OpenInput::Connected { leg: LegId(0), up: false });
    b.input(OpenInput::Connected { leg: LegId(1), up: true });
    read(&mut b, 1, &stored("b", 0, ALL));
    assert!(waits_for_quorum(&b));
    for _ in 0..10 {
        b.advance(250 * MS);
        assert_eq!(b.promotes(), ["a"]);
        b.promoted("a", Err(PromoteError::Unreachable));
    }
    b.advance(250 * MS);
    activate(&mut b, "a");
    b.connect_all();
    assert_eq!(b.bits_asked(), 1);
    read(&mut b, 0, &stored("a", 0, ALL));
    assert_eq!(b.asked().unwrap().1.in_sync, set(&["a", "b"]));
}

/// `a` and `c` have ejected `b`, and `c` was then restored to an earlier image. Only the superblock of `a` shows that.
#[test]
fn rule_24_a_superblock_that_arrives_after_its_timeout_exposes_a_rollback() {
    for arrives in [false, true] {
        let mut b = Bench::raised(&after(0, ALL));
        activate(&mut b, "a");
        activate(&mut b, "b");
        b.advance(2_000 * MS);
        b.connect_all();
        read(&mut b, 1, &stored("b", 0, ALL));
        b.advance(OpenWaits::default().bits_wait_ns);
        assert!(waits_for_quorum(&b));
        if arrives {
            let mut late = stored("a", 1, &["a", "c"]);
            late.record.checkpoints.insert(replica("c"), Checkpoint { epoch: Epoch(5), sequence: 5 });
            read(&mut b, 0, &late);
        }
        activate(&mut b, "c");
        b.connect_all();
        read(&mut b, 2, &stored("c", 0, ALL));
        assert_eq!((b.asked().is_none(), b.opener.rollback_evidence().is_some()), (arrives, arrives));
    }
}

#[test]
fn rule_35_an_unreadable_superblock_slot_does_not_hide_an_ejection() {
    let mut b = open(&after(0, ALL), &[stored("c", 0, ALL)]);
    activate(&mut b, "a");
    b.connect_all();
    let mut bytes = stored("a", 0, ALL).encode().unwrap();
    bytes.extend(UNREADABLE_BLOCK);
    encode_bits(&regions(&[]), 0, &mut bytes);
    b.bits(1, Ok(bytes.into()));
    assert!(b.asked().is_none());
    activate(&mut b, "b");
    b.connect_all();
    read(&mut b, 2, &stored("b", 1, &["a", "b"]));
    assert_eq!(b.asked().unwrap().1.in_sync, set(&["a", "b"]));
}

#[test]
fn rule_33_half_of_the_newest_set_suffices() {
    let b = open(&after(0, ALL), &[stored("a", 1, &["a", "b"])]);
    assert_eq!(b.asked().unwrap().1.in_sync, set(&["a"]));
}

#[test]
fn rule_33_half_of_the_recorded_set_does_not_suffice() {
    let five = &["a", "b", "c", "d", "e"];
    let b = open(&after(0, five), &[stored("a", 1, ALL), stored("d", 0, five), stored("e", 0, five)]);
    assert!(waits_for_quorum(&b));
}

#[test]
fn rule_33_a_rolled_back_replica_does_not_count() {
    let mut record = after(0, ALL);
    record.checkpoints.insert(replica("a"), Checkpoint { epoch: Epoch(5), sequence: 1_000 });
    assert!(waits_for_quorum(&open(&record, &[stored("a", 0, ALL), stored("c", 0, ALL)])));
}

#[test]
fn rule_33_a_rollback_that_a_failed_attempt_has_found_is_not_forgotten() {
    let restored = stored("a", 0, ALL);
    let mut witness = stored("b", 1, &["a", "b"]);
    witness.record.checkpoints.insert(replica("a"), Checkpoint { epoch: Epoch(5), sequence: 15 });
    assert_eq!(open(&after(0, ALL), std::slice::from_ref(&witness)).opener.rollback_evidence(), None);
    let first = open(&after(0, ALL), &[restored.clone(), witness]);

    // The decision of the first attempt never reaches the record. The second one finds the ejected replica instead of
    // the witness.
    let unserved = first.opener.unserved_epoch();
    let previous = first.opener.rollback_evidence();
    let mut second = Bench::started(OpenerParams { unserved, previous, ..Bench::params() });
    second.record(Config { epoch: Epoch(6), ..after(0, ALL) });
    second.cas(UpdateOutcome::Committed);
    reach(&mut second, &[restored, stored("c", 0, ALL)]);
    assert!(waits_for_quorum(&second) && second.asked().is_none());
}

#[test]
fn rule_33_one_replica_suffices_after_a_clean_close_even_if_an_attempt_has_failed() {
    let first = open(&clean(ALL, &[], 1), &[stored("c", 0, ALL)]);
    assert_eq!(first.asked().unwrap().1.in_sync, set(&["c"]));
    let unserved = first.opener.unserved_epoch();
    assert_eq!(unserved, Some(UnservedEpoch { served: Epoch(5), raised: Epoch(6), clean: true }));

    let mut second = Bench::told(&[], unserved);
    second.record(Config { epoch: Epoch(6), ..after(0, ALL) });
    second.cas(UpdateOutcome::Committed);
    reach(&mut second, &[stored("c", 0, ALL)]);
    assert_eq!(second.asked().unwrap().1.in_sync, set(&["c"]));
}

#[test]
fn rule_33_a_replica_whose_join_the_record_lacks_is_read_and_stays() {
    let newest = &["b", "c", "d"];
    let mut b = Bench::raised(&config(ALL, &["d"], 1));
    activate(&mut b, "c");
    activate(&mut b, "d");
    b.advance(2_000 * MS);
    b.connect_all();
    read(&mut b, 0, &stored("c", 2, newest));
    read(&mut b, 1, &stored("d", 2, newest));
    let (_, next) = b.asked().unwrap();
    assert_eq!((next.in_sync, next.rebuilding), (set(&["c", "d"]), set(&[])));
}

#[test]
fn rule_21_an_update_that_the_store_once_had_shows_that_the_record_is_stale() {
    let recorded = Superblock { unrecorded: 0, ..stored("a", 1, &["a", "b"]) };
    assert!(matches!(open(&after(0, ALL), &[recorded]).failed(), Some(OpenError::StaleRecord { .. })));
}

#[test]
fn rule_16_the_fence_of_an_ejected_replica_does_not_start_the_wait() {
    let mut b = open(&after(0, ALL), &[stored("c", 0, ALL)]);
    b.advance(10_000 * MS);
    b.promoted("a", Ok(()));
    b.connect_all();
    read(&mut b, 1, &stored("a", 1, &["a", "b"]));
    b.advance(10_999 * MS);
    assert!(b.asked().is_none(), "the old engine may have renewed its lease on a and b");
    b.advance(MS);
    assert_eq!(b.asked().unwrap().1.in_sync, set(&["a"]));
}

#[test]
fn a_replica_that_is_believed_unreachable_is_not_waited_for() {
    let mut b = Bench::started(OpenerParams { unreachable: set(&["b"]), ..Bench::params() });
    b.record(after(0, ALL));
    b.cas(UpdateOutcome::Committed);
    assert_eq!(b.promotes(), ALL);
    activate(&mut b, "a");
    assert!(!b.goes_on());
    activate(&mut b, "c");
    assert!(b.goes_on());
}

#[test]
fn rule_33_an_opener_only_lowers_the_minimum_and_keeps_the_configuration_number() {
    for (min_in_sync, recorded) in [(0, 2), (1, 1), (3, 2)] {
        let mut b = Bench::started(OpenerParams { min_in_sync, ..Bench::params() });
        b.record(config(ALL, &[], 2));
        let (_, next) = b.asked().unwrap();
        assert_eq!((next.min_in_sync, next.config_number), (recorded, ConfigNumber(10)));
    }
}

#[test]
fn rule_33_the_owner_does_not_reopen_with_a_lower_minimum_that_the_store_may_lack() {
    let recorded = Config { min_in_sync: 3, ..after(0, ALL) };
    let engine_incarnation = recorded.engine_incarnation.clone();
    let log = UpdateLog { sent: vec![after(1, ALL)], reopens: 1, ..UpdateLog::new(recorded) };
    let mut b = Bench::started(OpenerParams { engine_incarnation, log: Some(log), ..Bench::params() });
    reach(&mut b, &[stored("a", 0, ALL), stored("b", 0, ALL)]);
    assert!(waits_for_quorum(&b) && b.ready().is_none());
}

fn reopening(sent: Vec<Config>) -> Bench {
    let log = UpdateLog { sent, reopens: 1, ..UpdateLog::new(after(0, ALL)) };
    let engine_incarnation = log.recorded.engine_incarnation.clone();
    Bench::started(OpenerParams { engine_incarnation, log: Some(log), ..Bench::params() })
}

#[test]
fn rule_33_the_owner_reopens_in_its_epoch_and_leaves_the_ejection_to_the_mirror() {
    let mut b = reopening(Vec::new());
    assert_eq!(b.promotes(), ALL);
    reach(&mut b, &[stored("a", 0, ALL), stored("b", 0, ALL)]);
    let params = b.ready().unwrap();
    assert_eq!((params.config.epoch, &params.config.in_sync, params.legs.len()), (Epoch(5), &set(ALL), 2));
    Mirror::open(params).unwrap();
}

#[test]
fn rule_33_the_owner_waits_for_a_majority_and_stops_at_a_higher_epoch() {
    let mut b = reopening(vec![after(1, &["a", "b"])]);
    reach(&mut b, &[stored("a", 1, &["a", "b"])]);
    assert!(waits_for_quorum(&b) && b.ready().is_none());
    b.promoted("b", Err(PromoteError::Newer));
    assert_eq!(b.failed(), Some(OpenError::Superseded));
}

#[test]
fn rule_33_the_owner_does_not_reopen_after_its_close_or_from_an_outdated_log() {
    assert_eq!(reopening(vec![clean(ALL, &[], 1)]).failed(), Some(OpenError::LogNeedsStore));
    let mut b = reopening(Vec::new());
    reach(&mut b, &[stored("a", 1, &["a", "b"])]);
    assert!(matches!(b.failed(), Some(OpenError::StaleRecord { .. })));
}

#[test]
fn rule_37_an_interrupted_open_leaves_the_volume_clean_unless_a_replica_was_written_since() {
    let mut first = Bench::new();
    first.record(clean(ALL, &[], 1));
    let (_, raised) = first.asked().unwrap();
    assert_eq!(open(&raised, &[stored("c", 0, ALL)]).asked().unwrap().1.in_sync, set(&["c"]));

    let written = Superblock { checkpoint: Checkpoint { epoch: raised.epoch, sequence: 1 }, ..stored("c", 0, ALL) };
    assert!(waits_for_quorum(&open(&raised, &[written])));
}
