//! The checksums of data blocks, under corruption, crashes of the process and power cuts (ADR 80).

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use blobstore_format::checksums::{BLOCK, CLUSTER};
use blobstore_format::directory::Directory;
use blobstore_format::{Geometry, SuperBlock};
use futures::future::{join, join_all};
use lvol_core::checksums::{Pass, RETAINED_WORDS, Recording, Retained, Sum};
use lvol_core::injected::{Bug, plant};
use lvol_core::store::Scrubbed;
use lvol_core::testing::{DiskOp, Exec, Fill, PowerDisk, PowerOptions, Tear, Unmapped};
use lvol_core::{CopyPart, CreateOptions, Device, FormatOptions, LoadOptions, Lvol, NoHooks, Store};
use sim_rng::Rng;
use uuid::Uuid;

use crate::space::options;
use crate::support::{check_image, load, on, seeds};

/// Number of blocks of the volume.
const BLOCKS: u64 = 128;

fn drive(seed: u64) -> PowerDisk {
    PowerDisk::new(PowerOptions {
        size: 100 * CLUSTER,
        block_size: 512,
        write_cache: seed % 4 != 3,
        unmapped: if seed.is_multiple_of(2) { Unmapped::Zeroes } else { Unmapped::Unsupported },
        fill: Fill::Junk(3),
        tear: Tear { coarse: 4096, coarse_until: 0, fine: 512 },
        seed,
    })
}

fn memory() -> Arc<Vec<AtomicU64>> {
    Arc::new(std::iter::repeat_with(AtomicU64::default).take(RETAINED_WORDS).collect())
}

/// Creates a store with checksums and the volume `v`.
async fn create(disk: &PowerDisk, memory: &Arc<Vec<AtomicU64>>) -> Lvol {
    let format = FormatOptions::new("store", Uuid::from_u128(7));
    let format = FormatOptions { cluster_size: CLUSTER as u32, journal_pages: 16, ..format };
    let store = Store::format(Rc::new(disk.clone()), Rc::new(NoHooks), format).await.unwrap();
    store.retain(Retained::new(memory.clone()).unwrap());
    store.enable_checksums(Uuid::from_u128(8 << 64)).await.unwrap();
    assert!(store.lvols().is_empty() && store.info().free_clusters == store.info().total_data_clusters);
    store.create(CreateOptions { size_bytes: BLOCKS * BLOCK, ..options("v", 0, true) }).await.unwrap()
}

/// Loads the store with a copy of the retained memory.
async fn restart(disk: &PowerDisk, memory: &[AtomicU64]) -> Store {
    let copy: Vec<_> = memory.iter().map(|word| AtomicU64::new(word.load(Relaxed))).collect();
    let options = LoadOptions { retained: Retained::new(Arc::new(copy)), ..LoadOptions::default() };
    Store::load(Rc::new(disk.clone()), Rc::new(NoHooks), options, &|_| {}).await.unwrap().0
}

async fn fill(lvol: &Lvol, byte: u8) {
    lvol.write(0, &vec![byte; (BLOCKS * BLOCK) as usize]).await.unwrap();
}

async fn snapshot(lvol: &Lvol) -> Lvol {
    lvol.snapshot("s", options("s", 0, true).uuid).await.unwrap()
}

fn offset_of(lvol: &Lvol, block: u64) -> u64 {
    let at = lvol.map().view().locate(block / 32, block as u32 % 32).0.cluster().unwrap();
    u64::from(at) * CLUSTER + block % 32 * BLOCK
}

async fn failing(lvol: &Lvol) -> BTreeSet<u64> {
    let mut found = BTreeSet::new();
    for block in 0..BLOCKS {
        found.extend(lvol.read(block * BLOCK, BLOCK as usize).await.is_err().then_some(block));
    }
    found
}

/// Returns the numbers of failed and of unknown blocks.
async fn verify(lvol: &Lvol) -> (u64, u64) {
    let report = lvol.verify(0, u64::MAX, Pass::Verify).await.unwrap();
    (report.failed_blocks, report.unknown_blocks)
}

#[test]
#[ignore = "slow simulation"]
fn corruption_stays_detectable_in_snapshots_clones_and_merges() {
    let disk = drive(0);
    on(&disk, async {
        let v = create(&disk, &memory()).await;
        fill(&v, 1).await;
        let s = snapshot(&v).await;
        disk.flip_bit(offset_of(&v, 5));
        disk.flip_bit(offset_of(&v, 40));
        let clone = s.clone_to("c", options("c", 0, true).uuid).await.unwrap();
        assert_eq!(failing(&clone).await, [5, 40].into());
        clone.delete().await.unwrap();
        s.repair(40 * BLOCK, &[1; BLOCK as usize]).await.unwrap();
        v.write(0, &[2; BLOCK as usize]).await.unwrap();
        s.delete().await.unwrap();
        v.resize(2 * BLOCKS * BLOCK).await.unwrap();
        disk.set_size(1100 * CLUSTER);
        v.store().grow().await.unwrap();
        v.store().enable_checksums(Uuid::max()).await.unwrap();
        v.store().unload().await.unwrap();
        check_image(&disk.current()).unwrap();

        let v = load(&disk).await.lvol_by_name("v").unwrap();
        v.compute_checksums(0..BLOCKS * BLOCK, true).await.unwrap();
        assert_eq!(failing(&v).await, [5].into(), "nothing is accepted without a power loss");
        v.write(5 * BLOCK, &[1; BLOCK as usize]).await.unwrap();
        assert_eq!(verify(&v).await, (0, 0));
        v.store().unload().await.unwrap();
        assert_eq!(load(&disk).await.lvols().len(), 1);
    });
}

#[test]
#[ignore = "slow simulation"]
fn the_merge_of_an_abandoned_snapshot_moves_only_overwritten_blocks_and_keeps_all_checksums() {
    let disk = drive(0);
    on(&disk, async {
        let v = create(&disk, &memory()).await;
        fill(&v, 1).await;
        let offsets = || (0..BLOCKS).map(|block| offset_of(&v, block)).collect::<Vec<_>>();
        let before = offsets();
        let s = snapshot(&v).await;
        for block in [3, 40, 70] {
            v.write(block * BLOCK, &[2; BLOCK as usize]).await.unwrap();
        }
        disk.flip_bit(offset_of(&v, 5));
        disk.flip_bit(offset_of(&v, 40));
        s.abandon().await.unwrap();
        assert!(s.clone_to("c", options("c", 0, true).uuid).await.is_err());
        assert!(s.repair(5 * BLOCK, &[1; BLOCK as usize]).await.is_err());
        assert_eq!(s.prepare_delete(CopyPart { first: 0, most: 64 }).await.unwrap(), None);
        s.delete().await.unwrap();
        assert_eq!(offsets(), before);
        assert_eq!(v.read(70 * BLOCK, BLOCK as usize).await.unwrap(), [2; BLOCK as usize]);
        assert_eq!(failing(&v).await, [5, 40].into());
        assert_eq!(verify(&v).await, (2, 0));
    });
}

#[test]
#[ignore = "slow simulation"]
fn corruption_of_an_unsettled_first_write_is_not_taken_for_a_lost_write() {
    let disk = drive(0);
    let memory = memory();
    on(&disk, async {
        let v = create(&disk, &memory).await;
        v.write(3 * BLOCK, &[1; BLOCK as usize]).await.unwrap();
        v.flush().await.unwrap();
        disk.flip_bit(offset_of(&v, 3));
        assert_eq!(failing(&restart(&disk, &memory).await.lvols()[0]).await, [3].into());
    });
}

#[test]
#[ignore = "slow simulation"]
fn a_flushed_first_write_that_recovery_discards_after_a_power_loss_is_unverified() {
    let disk = drive(0);
    on(&disk, async {
        let v = create(&disk, &memory()).await;
        v.write(3 * BLOCK, &[1; BLOCK as usize]).await.unwrap();
        v.flush().await.unwrap();
        disk.flip_bit(offset_of(&v, 3));
        let v = load(&disk).await.lvols().remove(0);
        assert_eq!(v.map().first_discarded(0..CLUSTER), Some(3 * BLOCK));
        for (block, is_known) in [(2, true), (3, false), (4, true)] {
            assert_eq!(v.knows_checksums(block * BLOCK..(block + 1) * BLOCK).await.unwrap(), is_known);
        }
    });
}

#[test]
#[ignore = "slow simulation"]
fn a_discarded_first_write_stays_unverified_across_loads_until_it_is_cleared() {
    let disk = drive(0);
    on(&disk, async {
        let v = create(&disk, &memory()).await;
        v.write(3 * BLOCK, &[1; BLOCK as usize]).await.unwrap();
        v.flush().await.unwrap();
        disk.flip_bit(offset_of(&v, 3));
    });
    let first_discarded = |disk: &PowerDisk| on(disk, load(disk)).lvols()[0].map().first_discarded(0..CLUSTER);
    let mut rng = Rng::new(1);
    let recovered = Exec::new(1, &[&disk]).run_with(load(&disk), |_, op| {
        if !matches!(op, DiskOp::Read { .. }) {
            let cut = PowerDisk::with_image(disk.options(), disk.cut(rng.below(1 << 30)));
            assert_eq!(first_discarded(&cut), Some(3 * BLOCK), "after a power cut during the recovery");
        }
        ControlFlow::Continue(())
    });
    recovered.unwrap();
    on(&disk, async {
        load(&disk).await.unload().await.unwrap();
        let v = load(&disk).await.lvols().remove(0);
        assert!(!v.knows_checksums(3 * BLOCK..4 * BLOCK).await.unwrap());
        v.map().set_discarded([]);
        v.store().save_discarded().await.unwrap();
    });
    assert_eq!(first_discarded(&disk), None);
}

/// Returns the byte offsets of the copies of the super block, and of a volume's root page.
fn metadata_offsets(disk: &PowerDisk, lvol: &Lvol) -> [[u64; 2]; 2] {
    let super_block = SuperBlock::parse(&disk.current().read_vec(0, BLOCK as usize)).unwrap();
    let geometry = Geometry::of(&super_block, disk.options().size).unwrap();
    let directory = Directory::new(super_block.directory, &geometry).unwrap();
    [directory.own_offsets(0, &geometry), directory.offsets(lvol.id().page().unwrap(), &geometry).unwrap()]
}

#[test]
#[ignore = "slow simulation"]
fn rule_35_a_scrub_repairs_one_copy_of_the_metadata_before_the_other_fails() {
    let disk = drive(0);
    on(&disk, async {
        let v = create(&disk, &memory()).await;
        let store = v.store();
        let [super_block, root] = metadata_offsets(&disk, &v);
        for damage in [PowerDisk::flip_bit, PowerDisk::add_bad_sector] {
            for offset in super_block.into_iter().chain(root) {
                damage(&disk, offset);
                assert_eq!(store.scrub_metadata().await.unwrap(), Scrubbed { repaired_pages: 1, damaged_pages: 0 });
            }
        }
        for byte in 0..8_u8 {
            disk.flip_bit(root[usize::from(byte % 2)]);
            let (scrubbed, changed) = join(store.scrub_metadata(), v.set_xattr("a", &[byte])).await;
            changed.unwrap();
            assert_eq!(scrubbed.unwrap().damaged_pages, 0);
            assert_eq!(store.scrub_metadata().await.unwrap(), Scrubbed::default());
        }
        let store = load(&disk).await;
        assert_eq!(store.lvols()[0].xattr("a"), Some(vec![7]));
        disk.flip_bit(root[0]);
        disk.flip_bit(root[1]);
        assert_eq!(store.scrub_metadata().await.unwrap(), Scrubbed { repaired_pages: 0, damaged_pages: 1 });
    });
}

#[test]
#[ignore = "slow simulation"]
fn corruption_after_a_recorded_flush_costs_only_its_own_block() {
    let disk = drive(0);
    on(&disk, async {
        let v = create(&disk, &memory()).await;
        fill(&v, 1).await;
        v.flush().await.unwrap();
        v.store().record_flush().await.unwrap();
        disk.flip_bit(offset_of(&v, 3));
        let v = load(&disk).await.lvols().remove(0);
        assert_eq!(failing(&v).await, [3].into());
        assert_eq!(v.read(0, BLOCK as usize).await.unwrap(), [1; BLOCK as usize]);
    });
}

#[test]
#[ignore = "slow simulation"]
fn turning_checksums_on_forgets_the_outdated_ones_of_the_whole_chain() {
    let disk = drive(1);
    on(&disk, async {
        let v = create(&disk, &memory()).await;
        fill(&v, 1).await;
        v.set_checksums(false).await.unwrap();
        fill(&v, 2).await;
        let s = snapshot(&v).await;
        v.set_checksums(true).await.unwrap();
        s.set_checksums(false).await.unwrap();
        assert_eq!(verify(&s).await, (0, BLOCKS));
        v.compute_checksums(0..BLOCKS * BLOCK, false).await.unwrap();
        assert_eq!(verify(&s).await, (0, 0));
    });
}

#[test]
#[ignore = "slow simulation"]
fn checksums_cannot_be_turned_off_while_they_are_being_turned_on() {
    let disk = drive(1);
    on(&disk, async {
        let v = create(&disk, &memory()).await;
        fill(&v, 1).await;
        v.set_checksums(false).await.unwrap();
        let results = join(v.set_checksums(true), v.set_checksums(false)).await;
        assert!(matches!(results, (Ok(()), Err(lvol_core::Error::Busy(_)))), "{results:?}");
    });
}

#[test]
#[ignore = "slow simulation"]
fn a_computation_reads_only_the_clusters_with_unknown_checksums() {
    let disk = drive(1);
    on(&disk, async {
        let v = create(&disk, &memory()).await;
        fill(&v, 1).await;
        v.write(CLUSTER + 512, &[2; 512]).await.unwrap();
        assert!(v.knows_checksums(0..CLUSTER).await.unwrap());
        assert!(!v.knows_checksums(0..2 * CLUSTER).await.unwrap());
        for read_bytes in [CLUSTER, 0] {
            assert_eq!(v.verify(0, u64::MAX, Pass::Compute).await.unwrap().read_bytes, read_bytes);
        }
        assert!(v.knows_checksums(0..BLOCKS * BLOCK).await.unwrap());
    });
}

#[test]
#[ignore = "slow simulation"]
fn rule_24_the_log_reveals_an_image_from_before_writes_of_identical_data() {
    let disk = drive(0);
    let memory = memory();
    let image = on(&disk, async {
        let v = create(&disk, &memory).await;
        fill(&v, 1).await;
        v.flush().await.unwrap();
        let image = disk.current().clone();
        fill(&v, 1).await;
        v.flush().await.unwrap();
        assert!(!restart(&disk, &memory).await.has_rejected_retained());
        image
    });
    let restored = PowerDisk::with_image(disk.options(), image);
    assert!(on(&restored, async { restart(&restored, &memory).await.has_rejected_retained() }));
}

#[test]
#[ignore = "slow simulation"]
fn a_slow_repair_does_not_let_a_read_return_the_corrupt_block() {
    let disk = drive(0);
    on(&disk, async {
        let v = create(&disk, &memory()).await;
        fill(&v, 1).await;
        let offset = offset_of(&v, 5);
        disk.flip_bit(offset);
        assert!(
            v.store().checksums().try_begin(&[(offset / BLOCK, &[Sum::of(&[1; BLOCK as usize])])], Recording::Late)
        );
        assert_eq!(failing(&v).await, [5].into());
    });
}

#[test]
#[ignore = "slow simulation"]
fn overlapping_and_partial_writes_never_cause_a_mismatch() {
    let disk = drive(2);
    on(&disk, async {
        let v = create(&disk, &memory()).await;
        for round in 0..20 {
            let read = async { v.read(512, 8192).await.unwrap() };
            join(join(fill(&v, round), fill(&v, round + 100)), read).await;
            v.write(512, &[7; 8192]).await.unwrap();
            assert_eq!(verify(&v).await.0, 0);
        }
    });
}

#[test]
#[ignore = "slow simulation"]
fn rule_35_a_damaged_sector_of_the_checksum_blob_fails_no_data() {
    let disk = drive(0);
    let first_data = on(&disk, async {
        let v = create(&disk, &memory()).await;
        for byte in 0..40 {
            fill(&v, byte).await;
        }
        v.flush().await.unwrap();
        (0..BLOCKS).map(|block| offset_of(&v, block)).min().unwrap()
    });
    let mut abandoned = 0;
    for offset in (first_data - 2 * CLUSTER..first_data - CLUSTER + 2 * BLOCK).step_by(BLOCK as usize) {
        for damage in [PowerDisk::flip_bit, PowerDisk::add_bad_sector, PowerDisk::set_unwritable_sector] {
            let copy = PowerDisk::with_image(disk.options(), disk.current().clone());
            damage(&copy, offset);
            on(&copy, async {
                let v = load(&copy).await.lvol_by_name("v").unwrap();
                assert_eq!(verify(&v).await.0, 0);
                for byte in 0..if offset < first_data - CLUSTER { 2 } else { 45 } {
                    fill(&v, byte).await;
                }
                v.flush().await.unwrap();
                abandoned += u32::from(!v.store().checksums().is_active());
                assert_eq!(verify(&load(&copy).await.lvols()[0]).await.0, 0);
            });
        }
    }
    assert_eq!(abandoned, 1, "only an unwritable page of the table costs the checksums");
}

/// Changes the volume for more than one lap of the log, and keeps track of the clusters with unflushed changes.
async fn churn(v: &Lvol, seed: u64, unflushed: &RefCell<BTreeSet<u64>>) {
    let mut rng = Rng::new(seed);
    for round in 0..250 {
        let changes = (0..BLOCKS / 32).filter_map(|cluster| {
            let first = if rng.below(2) == 0 { 0 } else { rng.below(32) };
            let len = (32 - first - rng.below(2) * rng.below(32 - first)) * BLOCK;
            let offset = cluster * CLUSTER + first * BLOCK;
            let kind = rng.below(16);
            (kind < 8).then_some(async move {
                unflushed.borrow_mut().insert(cluster);
                match kind {
                    0 => v.unmap(offset, len).await.unwrap(),
                    _ => v.write(offset, &vec![round; len as usize]).await.unwrap(),
                }
            })
        });
        let changes = join_all(changes);
        let background = async {
            match (rng.below(20), v.store().lvol_by_name("s")) {
                (0, None) => drop(snapshot(v).await),
                (0, Some(s)) => s.delete().await.unwrap(),
                _ if !seed.is_multiple_of(3) && v.store().checksums().take_due() => {
                    v.store().maintain_checksums().await.unwrap()
                }
                _ => {}
            }
        };
        join(changes, background).await;
        if rng.below(2) == 0 {
            v.flush().await.unwrap();
            unflushed.borrow_mut().clear();
        }
    }
}

#[test]
#[ignore = "slow simulation"]
fn a_crash_loses_no_checksum_and_a_power_cut_only_those_of_unflushed_writes() {
    for seed in seeds(4, 40) {
        let disk = drive(seed);
        let memory = memory();
        let v = on(&disk, create(&disk, &memory));
        let unflushed = RefCell::default();
        let mut rng = Rng::new(seed);
        let ended = Exec::new(seed, &[&disk]).run_with(churn(&v, seed, &unflushed), |_, op| {
            if matches!(op, DiskOp::Read { .. }) || rng.below(20) != 0 {
                return ControlFlow::Continue(());
            }
            let crashed = disk.after_process_crash(rng.below(1 << 30));
            on(&crashed, async {
                for lvol in restart(&crashed, &memory).await.lvols() {
                    assert_eq!(verify(&lvol).await, (0, 0), "seed {seed}: {lvol:?} after a crash");
                }
            });
            // The second cut also loses what the recovery from the crash has not flushed.
            for image in [disk.cut(rng.below(1 << 30)), crashed.cut(rng.below(1 << 30))] {
                let cut = PowerDisk::with_image(disk.options(), image);
                on(&cut, async {
                    let store = load(&cut).await;
                    let head = store.lvol_by_name("v").unwrap();
                    for cluster in unflushed.clone().into_inner() {
                        head.compute_checksums(cluster * CLUSTER..(cluster + 1) * CLUSTER, true).await.unwrap();
                    }
                    for lvol in store.lvols() {
                        assert_eq!(verify(&lvol).await, (0, 0), "seed {seed}: {lvol:?} after a power cut");
                    }
                });
            }
            ControlFlow::Continue(())
        });
        ended.unwrap();
    }
}

/// Overwrites blocks of one cluster as a reactor does when it expects a flush.
async fn write_ahead(v: &Lvol, disk: &PowerDisk, blocks: Range<u64>, byte: u8, is_log_first: bool) {
    let checksums = v.store().checksums();
    let first = offset_of(v, blocks.start) / BLOCK;
    let count = blocks.end - blocks.start;
    let data = vec![byte; (count * BLOCK) as usize];
    let sums = vec![Sum::of(&data[..BLOCK as usize]); count as usize];
    if !checksums.try_begin(&[(first, &sums)], Recording::Early) {
        return v.write(blocks.start * BLOCK, &data).await.unwrap();
    }
    if is_log_first {
        v.store().maintain_checksums().await.unwrap();
    }
    // A failed write changes nothing here.
    let is_written = !byte.is_multiple_of(50);
    if is_written {
        disk.write(first * BLOCK, &data).await.unwrap();
    }
    checksums.finish(first..first + count, is_written);
    if !is_written {
        v.write(blocks.start * BLOCK, &data).await.unwrap();
    }
}

/// Commits through several laps of the log, with crashes and power cuts. Returns the first violation.
fn commit_with_early_records(seed: u64) -> Result<(), &'static str> {
    let disk = drive(seed);
    let memory = memory();
    let v = on(&disk, async {
        let v = create(&disk, &memory).await;
        // The second pass settles the records of the first writes.
        fill(&v, 0).await;
        fill(&v, 0).await;
        v.flush().await.unwrap();
        v
    });
    let unflushed = RefCell::new(BTreeSet::new());
    let commits = async {
        let mut rng = Rng::new(seed);
        for round in 0..=u8::MAX {
            let writes = (0..BLOCKS / 32).map(|cluster| {
                let first = cluster * 32 + rng.below(32);
                let blocks = first..first + 1 + rng.below(32 - first % 32);
                unflushed.borrow_mut().extend(blocks.clone());
                write_ahead(&v, &disk, blocks, round, rng.below(2) == 0)
            });
            join_all(writes).await;
            if rng.below(4) != 0 {
                v.flush().await.unwrap();
                unflushed.borrow_mut().clear();
            }
        }
    };
    let after_cut = |image| {
        let cut = PowerDisk::with_image(disk.options(), image);
        on(&cut, async { failing(&load(&cut).await.lvols()[0]).await })
    };
    let mut rng = Rng::new(seed);
    let mut check = || {
        if !after_cut(disk.cut(rng.below(1 << 30))).is_subset(&unflushed.borrow()) {
            return Err("a power cut has made a flushed block unreadable");
        }
        let crashed = disk.after_process_crash(rng.below(1 << 30));
        let (failed, _) = on(&crashed, async {
            let v = restart(&crashed, &memory).await.lvols().remove(0);
            v.flush().await.unwrap();
            verify(&v).await
        });
        if failed != 0 {
            return Err("a crash has made a block unreadable");
        }
        let is_durable = after_cut(crashed.cut(rng.below(1 << 30))).is_empty();
        is_durable.then_some(()).ok_or("a flush after a crash has not made the checksums durable")
    };
    let mut moments = Rng::new(!seed);
    let mut result = Ok(());
    let ended = Exec::new(seed, &[&disk]).run_with(commits, |_, op| {
        if result.is_ok() && !matches!(op, DiskOp::Read { .. }) && moments.below(10) == 0 {
            result = check();
        }
        ControlFlow::Continue(())
    });
    ended.unwrap();
    result
}

#[test]
#[ignore = "slow simulation"]
fn an_early_record_never_makes_data_unreadable_that_a_late_one_would_not() {
    for seed in seeds(4, 40) {
        assert_eq!(commit_with_early_records(seed), Ok(()), "seed {seed}");
    }
}

#[test]
#[ignore = "slow simulation"]
fn the_commits_find_each_bug_of_early_records() {
    for bug in [Bug::EarlyRecordApplied, Bug::EarlyRecordNotSuperseded, Bug::EarlyRecordSwept, Bug::FlushLeavesRecords]
    {
        plant(Some(bug));
        let is_found = (0..20).any(|seed| commit_with_early_records(seed).is_err());
        plant(None);
        assert!(is_found, "{bug:?}");
    }
}

#[test]
#[ignore = "slow simulation"]
fn a_crash_before_the_data_of_an_early_record_keeps_corruption_detectable() {
    let disk = drive(0);
    let memory = memory();
    on(&disk, async {
        let v = create(&disk, &memory).await;
        fill(&v, 1).await;
        fill(&v, 1).await;
        let sums = [Sum::of(&[2; BLOCK as usize]); 2];
        assert!(v.store().checksums().try_begin(&[(offset_of(&v, 4) / BLOCK, &sums)], Recording::Early));
        v.flush().await.unwrap();
        disk.flip_bit(offset_of(&v, 5));
        let v = restart(&disk, &memory).await.lvols().remove(0);
        assert_eq!((failing(&v).await, verify(&v).await.1), ([5].into(), 0));
    });
}
