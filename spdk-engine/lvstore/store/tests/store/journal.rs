//! The journal: what a first write, a trim and a snapshot cost, and what errors and exhaustion do.
//!
//! Costs are counted in device requests, clusters and bytes of memory, never in time.

use std::cell::Cell;
use std::ops::ControlFlow;
use std::rc::Rc;

use futures::future::{join, join_all};
use lvol_core::testing::{DiskFailure, DiskOp, Exec, Fill, PowerDisk, PowerOptions, Tear, Unmapped};
use lvol_core::{CopyPart, CreateOptions, Error, FormatOptions, Lvol, NoHooks, Store};
use uuid::Uuid;

use crate::support::{check_image, load, on};

/// The size of a block and of a subcluster.
const BLOCK: usize = 4096;
const CLUSTER: u64 = 128 << 10;

fn disk(clusters: u64, seed: u64) -> PowerDisk {
    PowerDisk::new(PowerOptions {
        size: clusters * CLUSTER,
        block_size: BLOCK as u32,
        write_cache: true,
        unmapped: Unmapped::Old,
        fill: Fill::Zeroes,
        tear: Tear { coarse: 4096, coarse_until: u64::MAX, fine: 4096 },
        seed,
    })
}

/// Length of the smallest journal, in pages.
const SMALLEST: u32 = 8;

async fn format(disk: &PowerDisk, journal_pages: u32) -> Store {
    let options =
        FormatOptions { cluster_size: CLUSTER as u32, journal_pages, ..FormatOptions::new("store", uuid("store")) };
    Store::format(Rc::new(disk.clone()), Rc::new(NoHooks), options).await.unwrap()
}

fn uuid(name: &str) -> Uuid {
    Uuid::new_v5(&Uuid::NAMESPACE_OID, name.as_bytes())
}

async fn create(store: &Store, name: &str, clusters: u64) -> Result<Lvol, Error> {
    store.create(CreateOptions { size_bytes: clusters * CLUSTER, ..crate::space::options(name, 0, true) }).await
}

async fn snapshot(lvol: &Lvol, name: &str) -> Result<Lvol, Error> {
    lvol.snapshot(name, uuid(name)).await
}

/// Creates the lvol `a`, fills it with ones, and takes the snapshot `s`.
async fn filled_with_snapshot(store: &Store, clusters: u64) -> (Lvol, Lvol) {
    let lvol = create(store, "a", clusters).await.unwrap();
    lvol.write(0, &vec![1; (clusters * CLUSTER) as usize]).await.unwrap();
    let snapshot = snapshot(&lvol, "s").await.unwrap();
    (lvol, snapshot)
}

fn used_clusters(store: &Store) -> u64 {
    store.info().total_data_clusters - store.info().free_clusters
}

/// Returns the first `len` bytes of the lvol `a` after a power loss at this moment.
fn after_power_loss(disk: &PowerDisk, seed: u64, len: usize) -> Vec<u8> {
    let disk = PowerDisk::with_image(disk.options(), disk.cut(seed));
    on(&disk, async { load(&disk).await.lvol_by_name("a").unwrap().read(0, len).await.unwrap() })
}

#[test]
#[ignore = "slow simulation"]
fn a_first_write_costs_two_device_writes() {
    let disk = disk(100, 1);
    on(&disk, async {
        let store = format(&disk, 16).await;
        let (origin, snapshot) = filled_with_snapshot(&store, 4).await;
        let clone = snapshot.clone_to("clone", uuid("clone")).await.unwrap();
        let thin = create(&store, "thin", 4).await.unwrap();
        for (lvol, behind) in [(origin, 1), (clone, 1), (thin, 0)] {
            let used = used_clusters(&store);
            // The first write allocates a cluster, and the second uses it.
            for block in [5, 7] {
                disk.keep_log();
                lvol.write((block * BLOCK) as u64, &[2; BLOCK]).await.unwrap();
                let log = disk.take_log();
                let mut lengths: Vec<_> = log.iter().map(|op| op.changes().map(|(_, len)| len as usize)).collect();
                lengths.sort_unstable();
                // One write holds both copies of the journal's page.
                assert_eq!(lengths, [Some(BLOCK), Some(2 * BLOCK)], "{lvol:?}");
            }
            assert_eq!(used_clusters(&store), used + 1);
            let found = lvol.read(4 * BLOCK as u64, 5 * BLOCK).await.unwrap();
            assert!(found == [behind, 2, behind, 2, behind].map(|byte| [byte; BLOCK]).concat(), "{lvol:?}");
        }
    });
}

#[test]
#[ignore = "slow simulation"]
fn concurrent_first_writes_share_writes_of_the_journal() {
    let disk = disk(100, 1);
    on(&disk, async {
        let store = format(&disk, 16).await;
        let lvol = create(&store, "a", 32 * 512).await.unwrap();
        // New extent pages would need more segments of metadata, which cost flushes.
        for n in 0..32 {
            lvol.write(n * 512 * CLUSTER, &[1; BLOCK]).await.unwrap();
        }
        let before = disk.counts();
        // Each write belongs to another extent page.
        let writes = (0..32).map(|n| lvol.write((n * 512 + 1) * CLUSTER, &[2; BLOCK]));
        join_all(writes).await.into_iter().for_each(Result::unwrap);
        let after = disk.counts();
        assert_eq!((after.reads, after.flushes), (before.reads, before.flushes));
        let journal_writes = after.changes - before.changes - 32;
        assert!(journal_writes <= 8, "{journal_writes} writes of the journal");
    });
}

/// The lvol has 256 GiB, and each round writes to every extent page. A checkpoint therefore has two batches.
#[test]
#[ignore = "slow simulation"]
fn scattered_first_writes_wait_for_no_metadata_and_share_checkpoints() {
    const PAGES: u64 = 4096;
    let disk = disk(1 << 16, 1);
    let offset = |n: u64, round: u64| n * 37 % PAGES * 512 * CLUSTER + round * BLOCK as u64;
    on(&disk, async {
        let store = format(&disk, 512).await;
        let lvol = create(&store, "a", PAGES * 512).await.unwrap();
        for round in 0..2 {
            let start = disk.counts();
            for first in (0..PAGES).step_by(32) {
                let flushes = disk.counts().flushes;
                let writes = (first..first + 32).map(|n| lvol.write(offset(n, round), &[2; BLOCK]));
                join_all(writes).await.into_iter().for_each(Result::unwrap);
                assert!(first < 256 || disk.counts().flushes == flushes, "write {first} has waited for a flush");
                store.maintain().await.unwrap();
            }
            store.settle().await.unwrap();
            let busy = disk.counts();
            assert!(busy.changes - start.changes < PAGES * 5 / 4, "{start:?}, {busy:?}");
            assert!(round == 0 || busy.flushes - start.flushes == 2, "{start:?}, {busy:?}");
            // No write has arrived since the previous call, so the checkpoint is no longer deferred.
            store.settle().await.unwrap();
            let checkpoint = disk.counts().changes - busy.changes;
            assert!((PAGES / 16..PAGES / 12).contains(&checkpoint), "{checkpoint} writes");
        }
    });
    let disk = PowerDisk::with_image(disk.options(), disk.cut(1));
    on(&disk, async {
        let lvol = load(&disk).await.lvol_by_name("a").unwrap();
        for n in 0..PAGES {
            assert!(lvol.read(offset(n, 0), 2 * BLOCK).await.unwrap() == [2; 2 * BLOCK], "page {n}");
        }
    });
}

/// Six first writes share two clusters while the journal is settled and emptied. Under some seeds, one device request fails.
#[test]
#[ignore = "slow simulation"]
fn a_record_never_exposes_a_subcluster_whose_data_is_pending_or_has_failed() {
    const BLOCKS: [usize; 6] = [0, 1, 2, 33, 34, 35];
    for seed in 0..100 {
        let disk = disk(20, seed);
        let store = on(&disk, format(&disk, if seed < 75 { SMALLEST } else { 32 }));
        let (lvol, _) = on(&disk, filled_with_snapshot(&store, 2));
        let flushed = Cell::new(0_u64);
        let write = async |block: usize| {
            for _ in 0..(seed as usize + block) % 5 {
                lvol_core::testing::pause().await;
            }
            retried(async || lvol.write((block * BLOCK) as u64, &[2; BLOCK]).await).await;
            retried(async || store.settle().await).await;
            retried(async || lvol.flush().await).await;
            flushed.set(flushed.get() | 1 << block);
        };
        let checkpoint = async {
            let other = retried(async || create(&store, "b", 1).await).await;
            retried(async || other.write(0, &[3; BLOCK]).await).await;
            retried(async || other.resize(2 * CLUSTER).await).await;
        };
        let mut requests = 0;
        let all = join(join_all(BLOCKS.map(write)), checkpoint);
        let ended = Exec::new(seed, &[&disk]).run_with(all, |_, _| {
            if requests == seed % 25 {
                disk.fail_next(DiskFailure::Io);
            }
            requests += 1;
            for (block, found) in after_power_loss(&disk, seed + requests, 36 * BLOCK).chunks(BLOCK).enumerate() {
                let may_be_old = flushed.get() & 1 << block == 0;
                let is_valid = (may_be_old && found == [1; BLOCK]) || (BLOCKS.contains(&block) && found == [2; BLOCK]);
                assert!(is_valid, "seed {seed}, request {requests}, block {block}: {}", found[0]);
            }
            ControlFlow::Continue(())
        });
        ended.unwrap();
    }
}

#[test]
#[ignore = "slow simulation"]
fn repeated_snapshots_and_trims_take_no_clusters() {
    let disk = disk(100, 1);
    on(&disk, async {
        let store = format(&disk, SMALLEST).await;
        let (lvol, first) = filled_with_snapshot(&store, 8).await;
        for round in 0..10 {
            // The range starts and ends within a cluster, and grows in every round.
            let len = 4 * CLUSTER + round * BLOCK as u64;
            lvol.unmap(3 * BLOCK as u64, len).await.unwrap();
            snapshot(&lvol, &format!("s{round}")).await.unwrap();
            assert_eq!(used_clusters(&store), 8);
            assert!(lvol.read(3 * BLOCK as u64, len as usize).await.unwrap() == vec![0; len as usize]);
        }
        assert!(first.read(0, 8 * CLUSTER as usize).await.unwrap() == vec![1; 8 * CLUSTER as usize]);
    });
}

#[test]
#[ignore = "slow simulation"]
fn the_memory_of_sparse_snapshots_is_bounded() {
    const SNAPSHOTS: u64 = 12;
    const WRITES: u64 = 100;
    const CLUSTERS: u64 = (1 << 40) / CLUSTER;
    let disk = disk(4096, 1);
    let live = on(&disk, async {
        let store = format(&disk, 32).await;
        let lvol = create(&store, "a", CLUSTERS).await.unwrap();
        for round in 0..SNAPSHOTS {
            for n in 0..WRITES {
                lvol.write((n * (CLUSTERS / WRITES) + round) * CLUSTER, &[1; BLOCK]).await.unwrap();
            }
            snapshot(&lvol, &format!("s{round}")).await.unwrap();
        }
        store
    });
    for (what, store) in [("live", live), ("loaded", on(&disk, load(&disk)))] {
        let bytes = allocation_counter::measure(|| drop(store)).bytes_current.unsigned_abs();
        let per_lvol = bytes / (SNAPSHOTS + 1);
        println!("{what}: {per_lvol} bytes for each map of 1 TiB with {WRITES} scattered clusters");
        assert!((1..640 << 10).contains(&per_lvol), "{what}: {per_lvol} bytes");
    }
}

/// The write makes the copy unnecessary. If its record were lost, the cluster would read as zeroes without the parent.
#[test]
#[ignore = "slow simulation"]
fn the_parent_is_removed_only_after_concurrent_writes_are_recorded() {
    for seed in 0..12 {
        let disk = disk(40, seed);
        let (lvol, _) = on(&disk, async { filled_with_snapshot(&format(&disk, SMALLEST).await, 1).await });
        let data = vec![2; CLUSTER as usize];
        let work = async { futures::join!(lvol.write(0, &data), lvol.flatten(CopyPart { first: 0, most: 1 })) };
        let mut cuts = seed * 1000;
        let ended = Exec::new(seed, &[&disk]).run_with(work, |_, _| {
            for _ in 0..3 {
                cuts += 1;
                assert_ne!(after_power_loss(&disk, cuts, BLOCK)[0], 0, "seed {seed}");
            }
            ControlFlow::Continue(())
        });
        assert_eq!(ended, Ok(Some((Ok(()), Ok(None)))));
    }
}

#[test]
#[ignore = "slow simulation"]
fn a_flattened_lvol_survives_a_power_loss() {
    let disk = disk(40, 1);
    on(&disk, async {
        let (lvol, _) = filled_with_snapshot(&format(&disk, SMALLEST).await, 2).await;
        lvol.flatten(lvol_core::CopyPart { first: 0, most: u64::MAX }).await.unwrap();
    });
    assert!(after_power_loss(&disk, 1, BLOCK) == [1; BLOCK]);
}

/// The journal holds 336 records, so it fills up and wraps, and writes wait for checkpoints.
#[test]
#[ignore = "slow simulation"]
fn flushed_writes_survive_while_an_unmaintained_journal_wraps() {
    const BLOCKS: usize = 640;
    let disk = disk(40, 1);
    let lvol = on(&disk, async { create(&format(&disk, SMALLEST).await, "a", BLOCKS as u64 / 32).await.unwrap() });
    let flushed = Cell::new(0);
    let work = async {
        for first in (0..BLOCKS).step_by(40) {
            let writes = (first..first + 40).map(|block| lvol.write((block * BLOCK) as u64, &[1; BLOCK]));
            join_all(writes).await.into_iter().for_each(Result::unwrap);
            lvol.flush().await.unwrap();
            flushed.set(first + 40);
        }
    };
    let mut requests = 0;
    let ended = Exec::new(1, &[&disk]).run_with(work, |_, op| {
        requests += 1;
        if *op == DiskOp::Flush || requests % 61 == 0 {
            let found = after_power_loss(&disk, requests, BLOCKS * BLOCK);
            assert!(found.chunks(BLOCK).take(flushed.get()).all(|block| block == [1; BLOCK]), "request {requests}");
        }
        ControlFlow::Continue(())
    });
    assert_eq!(ended, Ok(Some(())));
}

/// A recovery reads metadata from the disk's cache, and reuses the space that this metadata has released.
#[test]
#[ignore = "slow simulation"]
fn a_recovery_makes_what_it_has_read_durable() {
    for journal_pages in [SMALLEST, 32] {
        let disk = disk(40, 1);
        on(&disk, async {
            let lvol = create(&format(&disk, journal_pages).await, "a", 2).await.unwrap();
            lvol.write(0, &[1; BLOCK]).await.unwrap();
            load(&disk).await;
        });
        assert!((0..8).all(|seed| after_power_loss(&disk, seed, BLOCK)[0] == 1), "{journal_pages} pages");
    }
}

#[test]
#[ignore = "slow simulation"]
fn a_store_without_space_for_metadata_recovers_and_frees_space() {
    let disk = disk(40, 1);
    on(&disk, async {
        let store = format(&disk, SMALLEST).await;
        let lvol = create(&store, "a", 64 * 512).await.unwrap();
        for cluster in [0, 1, 512] {
            lvol.write(cluster * CLUSTER, &[1; BLOCK]).await.unwrap();
        }
        while create(&store, &format!("other{}", store.lvols().len()), 1).await.is_ok() {}
        lvol.write(CLUSTER + BLOCK as u64, &[2; BLOCK]).await.unwrap();
        let store = load(&disk).await;
        let lvol = store.lvol_by_name("a").unwrap();
        assert_eq!(lvol.info().allocated_clusters, 3);
        lvol.unmap(0, 512 * CLUSTER).await.unwrap();
        assert_eq!(lvol.info().allocated_clusters, 1);
        for lvol in store.lvols() {
            lvol.delete().await.unwrap();
        }
        assert!(store.info().free_clusters > store.info().total_data_clusters / 2, "{:?}", store.info());
    });
}

#[test]
#[ignore = "slow simulation"]
fn a_full_store_trims_and_deletes_snapshots() {
    let disk = disk(20, 1);
    on(&disk, async {
        let store = format(&disk, SMALLEST).await;
        let clusters = store.info().free_clusters - 2;
        let (lvol, snapshot) = filled_with_snapshot(&store, clusters).await;
        lvol.write(0, &[2; BLOCK]).await.unwrap();
        lvol.write(CLUSTER, &[2; BLOCK]).await.unwrap();
        assert!(matches!(lvol.write(2 * CLUSTER, &[2; BLOCK]).await, Err(Error::NoSpace(_))));
        lvol.unmap(2 * CLUSTER + BLOCK as u64, 2 * CLUSTER).await.unwrap();
        let before = lvol.read(0, (clusters * CLUSTER) as usize).await.unwrap();
        snapshot.delete().await.unwrap();
        assert_eq!(store.info().free_clusters, 3);
        assert!(lvol.read(0, before.len()).await.unwrap() == before);
    });
}

/// Repeats a call once if the disk has failed it.
async fn retried<T>(call: impl AsyncFn() -> Result<T, Error>) -> T {
    match call().await {
        Err(Error::Device(_)) => call().await.unwrap(),
        result => result.unwrap(),
    }
}

/// Runs every kind of change on the lvol `a`, and returns the content that it must have afterwards.
async fn change_everything(store: &Store) -> Vec<u8> {
    let lvol = retried(async || create(store, "a", 3).await).await;
    let mut expected = vec![0; 3 * CLUSTER as usize];
    let mut change = async |first: usize, blocks: usize, byte: u8| {
        let range = &mut expected[first * BLOCK..][..blocks * BLOCK];
        range.fill(byte);
        let offset = (first * BLOCK) as u64;
        retried(async || match byte {
            0 => lvol.unmap(offset, range.len() as u64).await,
            _ => lvol.write(offset, range).await,
        })
        .await;
    };
    change(0, 70, 1).await;
    let first = retried(async || snapshot(&lvol, "first").await).await;
    change(1, 1, 2).await;
    change(1, 2, 3).await;
    change(33, 2, 4).await;
    change(65, 2, 0).await;
    change(0, 32, 0).await;
    retried(async || snapshot(&lvol, "second").await).await;
    change(3, 1, 5).await;
    change(70, 1, 6).await;
    retried(async || first.delete().await).await;
    retried(async || lvol.resize(600 * CLUSTER).await).await;
    retried(async || lvol.flatten(CopyPart { first: 0, most: 3 }).await).await;
    retried(async || lvol.flush().await).await;
    expected
}

#[test]
#[ignore = "slow simulation"]
fn a_failed_device_request_loses_no_data_and_no_space() {
    fail_each_request(SMALLEST);
    fail_each_request(32);
}

fn fail_each_request(journal_pages: u32) {
    for failing in 0.. {
        let disk = disk(40, failing);
        let store = on(&disk, format(&disk, journal_pages));
        let mut requests = 0;
        let ended = Exec::new(failing, &[&disk]).run_with(change_everything(&store), |_, op| {
            // The next request of the same kind fails.
            if requests == failing && *op == DiskOp::Flush {
                disk.fail_next_flush(DiskFailure::NoSpace);
            } else if requests == failing {
                disk.fail_next(DiskFailure::Io);
            }
            requests += 1;
            ControlFlow::Continue(())
        });
        let expected = ended.unwrap().unwrap();
        if requests <= failing {
            break;
        }
        assert!(after_power_loss(&disk, failing, expected.len()) == expected, "request {failing}");
        // The error may still be pending, and a store that fails to unload is recovered.
        let _ = on(&disk, store.unload());
        let disk = disk.after_process_crash(failing);
        on(&disk, async {
            let store = load(&disk).await;
            assert!(store.lvol_by_name("a").unwrap().read(0, expected.len()).await.unwrap() == expected);
            let owned: u64 = store.lvols().iter().map(|lvol| lvol.info().allocated_clusters).sum();
            assert_eq!(used_clusters(&store), owned, "request {failing}");
            store.unload().await.unwrap();
        });
        assert_eq!(check_image(&disk.current()), Ok(()), "request {failing}");
    }
}
