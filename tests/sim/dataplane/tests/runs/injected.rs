//! The simulator finds an injected bug for each clause of rule 35 that the data plane implements, the
//! injected bugs of both owners, the effect of a late write on a disk without a lock (rule 40), and a write that does
//! not wait for a drop (rule 41).
//!
//! A release build has no injected bugs, so these tests run the short parts of a seed in their own process.

use addax_owner::injected::Bug as OwnerBug;
use dataplane_sim::{Broken, Part, Setup};
use engine_bdev::injected::Bug as LaneBug;
use lvol_core::injected::{self, Bug};
use mirror_core::InjectedBug;

/// Number of seeds within which a bug has to be found.
const FOUND_WITHIN: u64 = 40;

fn is_found(name: &str, part: Part, plant: fn()) {
    let run = move |seed| dataplane_sim::run(&Setup::new(seed), Some(part));
    let violation = |seed| {
        // A bug applies to the thread that plants it. An engine reports a violated invariant with a panic.
        let thread = std::thread::spawn(move || {
            plant();
            run(seed).err()
        });
        thread.join().unwrap_or_else(|panic| Some(*panic.downcast().unwrap()))
    };
    let found = (0..FOUND_WITHIN).find_map(|seed| Some((seed, violation(seed)?)));
    let (seed, violation) = found.unwrap_or_else(|| panic!("{name} is not found by any seed below {FOUND_WITHIN}"));
    println!("{name}: seed {seed}: {violation}");
    assert_eq!(run(seed).err(), None, "seed {seed} also fails without the bug");
}

#[test]
#[ignore = "slow simulation"]
fn a_late_write_damages_a_disk_that_has_no_lock() {
    let run = |seed, broken| dataplane_sim::run(&Setup { broken, ..Setup::new(seed) }, Some(Part::LoneDisk));
    let found = (0..FOUND_WITHIN).find_map(|seed| Some((seed, run(seed, Some(Broken::Lock)).err()?)));
    let (seed, violation) = found.unwrap_or_else(|| panic!("no seed below {FOUND_WITHIN} finds a late write"));
    println!("seed {seed}: {violation}");
    let drives = run(seed, None).unwrap().drives;
    assert!(drives.late_writes > 0 && drives.refused_locks > 0, "{drives:?}");
}

macro_rules! found {
    ($($test:ident: $part:ident, $plant:expr;)*) => {$(
        #[test]
        #[ignore = "slow simulation"]
        fn $test() {
            is_found(stringify!($test), Part::$part, || $plant);
        }
    )*};
}

found! {
    both_copies_are_overwritten_at_once: LoneDisk, injected::plant(Some(Bug::BothCopiesAtOnce));
    second_copies_are_never_read: LoneDisk, injected::plant(Some(Bug::NoSecondCopy));
    a_torn_journal_page_is_dropped: LoneDisk, injected::plant(Some(Bug::AtomicJournalPage));
    earlier_metadata_is_accepted: LoneDisk, injected::plant(Some(Bug::StaleMetadata));
    metadata_pages_run_out: LoneDisk, injected::plant(Some(Bug::NoMetadataGrowth));
    only_the_caller_sees_a_failed_flush: LoneDisk, injected::plant(Some(Bug::FlushFailureOnlyForCaller));
    a_failed_flush_is_forgotten: LoneDisk, injected::plant(Some(Bug::FlushFailureNotRecorded));
    a_flush_ignores_an_overlapping_one: LoneDisk, injected::plant(Some(Bug::OverlappingFlushIgnored));
    a_lack_of_space_counts_as_a_cache_loss: LoneDisk, injected::plant(Some(Bug::NoSpaceIsCacheLoss));
    a_write_to_a_full_lvstore_does_not_wait: FullDisk, injected::plant(Some(Bug::NoWaitForDrop));
    an_lvstore_copies_a_lost_block_as_zeroes: BadSectors, injected::plant(Some(Bug::LostBlockAsZeroes));
    an_unreadable_block_is_not_reported: BadSectors, InjectedBug::Rule35NotReported.plant();
    an_unreadable_block_is_not_repaired: BadSectors, InjectedBug::Rule35NoRepair.plant();
    a_stale_replica_is_the_source_of_a_repair: BadSectors, InjectedBug::Rule35RepairFromAnyReplica.plant();
    a_rebuild_copies_a_lost_block_as_zeroes: BadSectors, InjectedBug::Rule35LostBecomesZeroes.plant();
    a_lost_block_stops_a_rebuild: BadSectors, InjectedBug::Rule35LostStopsRebuild.plant();
    a_stalled_lane_counts_as_a_hung_replica: StalledLanes, InjectedBug::Rule12StalledLaneIgnored.plant();
    a_write_completes_before_its_lane_has_performed_it: Volume, LaneBug::WriteCompletesAtHome.plant();
    a_lane_drops_the_data_of_a_local_read: StalledLanes, LaneBug::ExchangeDropped.plant();
    the_owner_takes_over_without_a_request: Owner, OwnerBug::UnrequestedTakeover.plant();
    the_owner_sends_an_unlogged_update: Owner, OwnerBug::UpdateNotSaved.plant();
    the_owner_loses_the_count_of_reopens: Owner, OwnerBug::ReopensLostWithLog.plant();
    the_owner_admits_hosts_after_a_power_loss: Owner, OwnerBug::HostsNotDenied.plant();
    the_owner_records_facts_on_one_replica: Owner, OwnerBug::FactsOnOneReplica.plant();
    a_snapshot_of_a_pending_expansion_is_never_copied: Replicas, OwnerBug::CopyNotExpanded.plant();
    a_replica_admits_an_engine_without_draining_the_previous_one: Replicas, OwnerBug::FenceWithoutDrain.plant();
    a_derived_record_admits_a_superseded_engine: Replicas, OwnerBug::StaleRecordTrusted.plant();
}
