//! Drives that fail in parts (rule 35), and the growth of metadata.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::rc::Rc;

use blobstore_format::image::{Blob, Scan};
use lvol_core::injected::{Bug, plant};
use lvol_core::testing::{DiskFailure, DiskOp, Exec, Fill, Image, PowerDisk, PowerOptions, Tear, Unmapped};
use lvol_core::{CreateOptions, Error, FormatOptions, LoadOptions, LoadReport, Lvol, NoHooks, Salvage, Store};
use uuid::Uuid;

use crate::space::options;
use crate::support::{check_image, load, on};

const SECTOR: u64 = 512;
const CLUSTER: u64 = 16 << 10;
/// The bytes of a volume that one extent page describes.
const CHUNK: u64 = 512 * CLUSTER;
const STORE: Uuid = Uuid::from_u128(7);

/// The clusters of each lvol that are not all zeroes, by name and index.
type Contents = BTreeMap<String, BTreeMap<u64, Vec<u8>>>;

/// A used drive without discards that tears writes between any two sectors.
fn drive(clusters: u64) -> PowerDisk {
    PowerDisk::new(PowerOptions {
        size: clusters * CLUSTER,
        block_size: SECTOR as u32,
        write_cache: true,
        unmapped: Unmapped::Unsupported,
        fill: Fill::Junk(3),
        tear: Tear { coarse: 4096, coarse_until: 0, fine: SECTOR },
        seed: 1,
    })
}

fn copy_of(disk: &PowerDisk, image: Image) -> PowerDisk {
    PowerDisk::with_image(disk.options(), image)
}

/// Creates a store whose metadata region has `ratio` pages for every hundred clusters.
async fn format(disk: &PowerDisk, ratio: u32) -> Store {
    let options = FormatOptions {
        cluster_size: CLUSTER as u32,
        md_pages_per_cluster_ratio: ratio,
        journal_pages: 8,
        ..FormatOptions::new("store", STORE)
    };
    Store::format(Rc::new(disk.clone()), Rc::new(NoHooks), options).await.unwrap()
}

async fn try_load(disk: &PowerDisk, salvage: Option<Salvage>) -> Result<(Store, LoadReport), Error> {
    let options = LoadOptions { salvage, ..LoadOptions::default() };
    Store::load(Rc::new(disk.clone()), Rc::new(NoHooks), options, &|_| {}).await
}

async fn create(store: &Store, name: &str, chunks: u64) -> Result<Lvol, Error> {
    store.create(CreateOptions { size_bytes: chunks * CHUNK, ..options(name, 0, true) }).await
}

async fn snapshot(lvol: &Lvol, name: &str) -> Result<Lvol, Error> {
    lvol.snapshot(name, options(name, 0, true).uuid).await
}

/// Writes one sector into each chunk, in a cluster that depends on the byte.
async fn scatter(lvol: &Lvol, byte: u8) -> Result<(), Error> {
    for start in (0..lvol.size_bytes()).step_by(CHUNK as usize) {
        lvol.write(start + u64::from(byte) * CLUSTER, &[byte; SECTOR as usize]).await?;
    }
    Ok(())
}

async fn content(lvol: &Lvol) -> BTreeMap<u64, Vec<u8>> {
    let mut view = lvol.map().view();
    let mut found = BTreeMap::new();
    let mut next = 0;
    while let Some(cluster) = view.first_data(next..u64::MAX) {
        found.insert(cluster, lvol.read(cluster * CLUSTER, CLUSTER as usize).await.unwrap());
        next = cluster + 1;
    }
    found.retain(|_, bytes| bytes[..] != [0; CLUSTER as usize]);
    found
}

async fn contents(store: &Store) -> Contents {
    let mut all = Contents::new();
    for lvol in store.lvols() {
        all.insert(lvol.name(), content(&lvol).await);
    }
    all
}

/// Creates `a` with its snapshot `s`, and `b` with a chain of two pages. The journal keeps more than a page of flushed records.
async fn populate(store: &Store) -> Contents {
    let a = create(store, "a", 2).await.unwrap();
    let b = create(store, "b", 1).await.unwrap();
    b.set_label(&[9; 5000]).await.unwrap();
    scatter(&a, 1).await.unwrap();
    scatter(&b, 2).await.unwrap();
    snapshot(&a, "s").await.unwrap();
    // Another lvol reuses the cluster, which an extent page of `b` still lists.
    b.unmap(2 * CLUSTER, CLUSTER).await.unwrap();
    scatter(&a, 3).await.unwrap();
    for sector in 0..125 {
        b.write(10 * CLUSTER + sector * SECTOR, &[4; SECTOR as usize]).await.unwrap();
    }
    b.flush().await.unwrap();
    contents(store).await
}

fn populated(ratio: u32, is_clean: bool) -> (PowerDisk, Contents) {
    let disk = drive(100);
    let expected = on(&disk, async {
        let store = format(&disk, ratio).await;
        let expected = populate(&store).await;
        if is_clean {
            store.unload().await.unwrap();
        }
        expected
    });
    (disk, expected)
}

fn scan(disk: &PowerDisk) -> Scan {
    Scan::read(&*disk.current(), None).unwrap()
}

fn blob(scan: &Scan, name: &str) -> Blob {
    let has_name = |blob: &Blob| {
        blob.metadata.as_ref().unwrap().xattr("name").map(blobstore_format::lvs::name_text).unwrap() == name
    };
    scan.roots().map(|id| Blob::examine(scan, id)).find(has_name).unwrap()
}

/// Runs `work`, and passes what a power loss could leave after each of its writes and flushes to `check`.
fn with_cuts<T>(disk: &PowerDisk, work: impl Future<Output = T>, check: impl AsyncFn(&PowerDisk)) -> T {
    let mut seed = 0;
    let ended = Exec::new(1, &[disk]).run_with(work, |_, op| {
        for _ in (0..4).filter(|_| !matches!(op, DiskOp::Read { .. })) {
            seed += 1;
            let cut = copy_of(disk, disk.cut(seed));
            on(&cut, check(&cut));
        }
        ControlFlow::Continue(())
    });
    ended.unwrap().unwrap()
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// The page holds garbage from the sector on.
    Torn,
    Zeroed,
    Flipped,
    Unreadable,
}

fn with_fault(disk: &PowerDisk, fault: Fault, sector: u64) -> PowerDisk {
    let mut image = disk.current().clone();
    match fault {
        Fault::Torn => image.junk(sector, 4096 - sector % 4096, sector),
        Fault::Zeroed => image.zero(sector, SECTOR),
        Fault::Flipped | Fault::Unreadable => {}
    }
    let disk = copy_of(disk, image);
    match fault {
        Fault::Flipped => disk.flip_bit(sector + (sector / SECTOR * 37 + 9) % SECTOR),
        Fault::Unreadable => disk.add_bad_sector(sector),
        Fault::Torn | Fault::Zeroed => {}
    }
    disk
}

fn sectors(range: Range<u64>) -> impl Iterator<Item = u64> {
    range.step_by(SECTOR as usize)
}

#[test]
#[ignore = "slow simulation"]
fn damage_to_any_metadata_sector_loses_nothing_and_is_repaired() {
    for is_clean in [true, false] {
        // Some pages are in the metadata region, and others beyond it.
        let (intact, expected) = populated(6, is_clean);
        let found = scan(&intact);
        let clusters = (0..found.geometry.md_clusters()).chain(found.directory.clusters()).map(u64::from);
        let in_use: Vec<u64> = found.metadata_ranges().into_iter().flatten().flat_map(sectors).collect();
        for sector in clusters.flat_map(|n| sectors(n * CLUSTER..(n + 1) * CLUSTER)) {
            for fault in [Fault::Torn, Fault::Zeroed, Fault::Flipped, Fault::Unreadable] {
                let case = format!("{fault:?} at byte {sector}, clean: {is_clean}");
                let disk = with_fault(&intact, fault, sector);
                on(&disk, async {
                    let (store, report) = try_load(&disk, None).await.expect(&case);
                    assert!(report.damaged.is_empty() && contents(&store).await == expected, "{case}: {report:?}");
                    if matches!(fault, Fault::Unreadable) && in_use.contains(&sector) {
                        assert_eq!((disk.bad_sectors(), report.repaired_pages), (0, 1), "{case}");
                    }
                    // The next recovery must not be misled by what this one has left.
                    create(&store, "c", 1).await.unwrap().delete().await.unwrap();
                    assert!(contents(&load(&disk).await).await == expected, "{case}");
                });
                assert_eq!(check_image(&disk.current()), Ok(()), "{case}");
            }
        }
    }
}

#[test]
#[ignore = "slow simulation"]
fn a_metadata_write_that_is_torn_at_any_sector_loses_nothing_that_was_flushed() {
    let disk = drive(100);
    let store = on(&disk, format(&disk, 6));
    let expected = on(&disk, populate(&store));
    let work = async {
        let other = create(&store, "other", 3).await.unwrap();
        scatter(&other, 5).await.unwrap();
        store.lvol_by_name("s").unwrap().delete().await.unwrap();
        store.unload().await.unwrap();
    };
    let mut before = disk.current().clone();
    let ended = Exec::new(1, &[&disk]).run_with(work, |_, op| {
        let DiskOp::Write { offset, bytes } = op else { return ControlFlow::Continue(()) };
        for part in (SECTOR as usize..bytes.len()).step_by(SECTOR as usize).flat_map(|at| [0..at, at..bytes.len()]) {
            let mut image = before.clone();
            image.write(offset + part.start as u64, &bytes[part.clone()]);
            let torn = copy_of(&disk, image);
            let found = on(&torn, async { contents(&load(&torn).await).await });
            assert!(["a", "b"].iter().all(|name| found[*name] == expected[*name]), "{part:?} at byte {offset}");
        }
        before = disk.current().clone();
        ControlFlow::Continue(())
    });
    ended.unwrap();
}

/// The sectors become readable again after the load, and another lvol takes all free space meanwhile.
#[test]
#[ignore = "slow simulation"]
fn a_lost_page_costs_only_the_lvols_that_depend_on_it() {
    type Pick = fn(&Scan) -> u32;
    let cases: [(Pick, &[&str], &[&str]); 4] = [
        (|scan| blob(scan, "s").extent_pages[0], &["a", "s"], &["b"]),
        (|scan| blob(scan, "s").chain[0], &["a"], &["b"]),
        (|scan| blob(scan, "b").chain[1], &["b"], &["a", "s"]),
        (|scan| blob(scan, "b").extent_pages[0], &["b"], &["a", "s"]),
    ];
    for is_clean in [true, false] {
        for (pick, damaged, intact) in cases {
            let (disk, mut expected) = populated(60, is_clean);
            expected.retain(|name, _| intact.contains(&name.as_str()));
            let found = scan(&disk);
            let offsets = found.directory.offsets(pick(&found), &found.geometry).unwrap();
            offsets.into_iter().for_each(|at| disk.add_bad_sector(at));
            on(&disk, async {
                let store = load(&disk).await;
                assert!(matches!(create(&store, damaged[0], 1).await, Err(Error::Exists(_))));
                let other = create(&store, "other", 1).await.unwrap();
                other.write(0, &vec![7; 100 * CLUSTER as usize]).await.unwrap_err();
                expected.insert(other.name(), content(&other).await);
            });
            let disk = copy_of(&disk, disk.current().clone());
            on(&disk, async {
                let store = load(&disk).await;
                assert_eq!(store.damaged().into_iter().filter_map(|blob| blob.name).collect::<Vec<_>>(), damaged);
                for blob in store.damaged() {
                    store.delete_damaged(blob.id).await.unwrap();
                }
                assert!(contents(&store).await == expected, "{damaged:?}");
                let free = store.info().free_clusters;
                store.unload().await.unwrap();
                assert_eq!(check_image(&disk.current()), Ok(()));
                assert_eq!(load(&disk).await.info().free_clusters, free);
            });
        }
    }
}

#[test]
#[ignore = "slow simulation"]
fn a_salvage_opens_a_store_that_has_lost_more() {
    type Pick = fn(&Scan) -> [u64; 2];
    let cases: [(Pick, Salvage, &[&str]); 2] = [
        (
            |scan| scan.directory.offsets(0, &scan.geometry).unwrap(),
            Salvage { uuid: Some(STORE), ..Salvage::default() },
            &["a", "b", "s"],
        ),
        (
            |scan| scan.metadata_ranges()[2].clone().map(|range| range.start),
            Salvage { truncate_journal: true, uuid: None },
            &["a", "s"],
        ),
    ];
    for (pick, salvage, intact) in cases {
        let (disk, expected) = populated(60, false);
        pick(&scan(&disk)).into_iter().for_each(|at| disk.add_bad_sector(at));
        on(&disk, async {
            let before = disk.counts().changes;
            assert!(matches!(try_load(&disk, None).await, Err(Error::Damaged(_))), "{salvage:?}");
            assert_eq!(disk.counts().changes, before);
            try_load(&disk, Some(salvage)).await.unwrap().0.unload().await.unwrap();
            let store = load(&disk).await;
            let found = contents(&store).await;
            assert!(intact.iter().all(|name| found[*name] == expected[*name]));
            assert_eq!((store.damaged(), store.info().uuid, disk.bad_sectors()), (Vec::new(), STORE, 0));
        });
    }
}

#[test]
#[ignore = "slow simulation"]
fn a_directory_of_several_pages_survives_damage_and_shrinks() {
    let disk = drive(3600);
    let (small, large) = on(&disk, async {
        let store = format(&disk, 1).await;
        let small = populate(&store).await;
        let lvol = create(&store, "large", 2000).await.unwrap();
        scatter(&lvol, 1).await.unwrap();
        let large = lvol.info().allocated_clusters;
        store.unload().await.unwrap();
        (small, large)
    });
    let found = scan(&disk);
    let offsets = found.directory.own_offsets(1, &found.geometry);
    assert_eq!(found.directory.pages().len(), 2);
    for (at, fault) in
        offsets.into_iter().flat_map(|at| [Fault::Torn, Fault::Flipped, Fault::Unreadable].map(|fault| (at, fault)))
    {
        let disk = with_fault(&disk, fault, at);
        let lvol = on(&disk, load(&disk)).lvol_by_name("large").unwrap();
        assert_eq!(lvol.info().allocated_clusters, large);
        on(&disk, lvol.delete()).unwrap();
        assert!(scan(&disk).directory.segments().count() < 40);
    }
    offsets.into_iter().for_each(|at| disk.add_bad_sector(at));
    on(&disk, async {
        assert!(matches!(try_load(&disk, None).await, Err(Error::Damaged(_))));
        try_load(&disk, Some(Salvage::default())).await.unwrap();
        assert!(contents(&load(&disk).await).await == small);
    });
}

#[test]
#[ignore = "slow simulation"]
fn a_failed_flush_stops_the_store_until_it_is_loaded_again() {
    let (disk, expected) = populated(6, true);
    on(&disk, async {
        let store = load(&disk).await;
        let other = create(&store, "other", 4).await.unwrap();
        scatter(&other, 1).await.unwrap();
        disk.fail_next_flush(DiskFailure::Io);
        store.lvol_by_name("a").unwrap().flush().await.unwrap_err();
        let before = disk.counts();
        assert!(store.has_failed() && other.flush().await.is_err() && other.read(0, 512).await.is_err());
        store.unload().await.unwrap_err();
        assert_eq!(disk.counts(), before);
        let store = load(&disk).await;
        store.lvol_by_name("other").unwrap().delete().await.unwrap();
        assert!(contents(&store).await == expected);
    });
}

#[test]
#[ignore = "slow simulation"]
fn a_store_runs_out_of_clusters_first_and_can_then_trim_and_delete() {
    let disk = drive(60);
    on(&disk, async {
        let store = format(&disk, 10).await;
        disk.set_size(400 * CLUSTER);
        store.grow().await.unwrap();
        let lvol = create(&store, "a", 16).await.unwrap();
        let mut snapshots = Vec::new();
        while scatter(&lvol, 1 + snapshots.len() as u8).await.is_ok()
            && let Ok(new) = snapshot(&lvol, &format!("s{}", snapshots.len())).await
        {
            snapshots.push(new);
        }
        assert!(store.info().free_clusters == 0 && snapshots.len() > 12, "{:?}", store.info());
        lvol.unmap(15 * CHUNK, CHUNK).await.unwrap();
        let expected = content(&lvol).await;
        for snapshot in snapshots {
            snapshot.delete().await.unwrap();
        }
        assert!(content(&lvol).await == expected && store.info().free_clusters > 80, "{:?}", store.info());
        lvol.unmap(CHUNK, 15 * CHUNK).await.unwrap();
    });
}

#[test]
#[ignore = "slow simulation"]
fn a_snapshot_is_deleted_without_free_metadata_pages_despite_power_losses() {
    let disk = drive(100);
    let (first, expected) = on(&disk, async {
        let store = format(&disk, 50).await;
        let lvol = create(&store, "a", 10).await.unwrap();
        scatter(&lvol, 1).await.unwrap();
        lvol.write(5 * CLUSTER, &[5; 2 * CLUSTER as usize]).await.unwrap();
        let first = snapshot(&lvol, "s").await.unwrap();
        scatter(&lvol, 2).await.unwrap();
        lvol.unmap(5 * CLUSTER + SECTOR, 2 * CLUSTER).await.unwrap();
        while create(&store, &format!("filler{}", store.lvols().len()), 0).await.is_ok() {}
        store.unload().await.unwrap();
        let store = load(&disk).await;
        while create(&store, &format!("filler{}", store.lvols().len()), 0).await.is_ok() {}
        (store.lvol(first.id()).unwrap(), contents(&store).await)
    });
    let check = async |cut: &PowerDisk| {
        let image = cut.current().clone();
        assert!(blobstore_format::image::Image::open(&image, Default::default()).unwrap().lost.is_empty());
        let found = contents(&load(cut).await).await;
        assert!(found["a"] == expected["a"] && found.get("s").is_none_or(|s| *s == expected["s"]));
    };
    with_cuts(&disk, first.delete(), check).unwrap();
}

#[test]
#[ignore = "slow simulation"]
fn the_metadata_of_an_earlier_store_is_never_accepted() {
    for bug in [None, Some(Bug::StaleMetadata)] {
        let (disk, _) = populated(60, false);
        plant(bug);
        let found = on(&disk, async {
            create(&format(&disk, 60).await, "new", 1).await.unwrap();
            let store = load(&disk).await;
            store.lvols().len() + store.damaged().len()
        });
        plant(None);
        assert_eq!(found == 1, bug.is_none());
    }
}

#[test]
#[ignore = "slow simulation"]
fn formatting_and_recovering_eight_tebibytes_cost_little() {
    let disk = drive((8 << 40) / CLUSTER);
    disk.keep_log();
    on(&disk, async {
        let base = FormatOptions { journal_pages: 4096, ..FormatOptions::new("store", STORE) };
        let options = FormatOptions { cluster_size: 128 << 10, md_pages_per_cluster_ratio: 2, ..base };
        let store = Store::format(Rc::new(disk.clone()), Rc::new(NoHooks), options).await.unwrap();
        scatter(&create(&store, "a", 64).await.unwrap(), 8).await.unwrap();
        let written: u64 = disk.take_log().iter().filter_map(DiskOp::changes).map(|(_, len)| len).sum();
        load(&disk).await;
        assert!(written < 32 << 20 && disk.counts().read_bytes < 20 << 20, "{written}, {:?}", disk.counts());
    });
}

#[test]
#[ignore = "slow simulation"]
fn small_trims_add_up() {
    let disk = drive(100);
    on(&disk, async {
        let lvol = create(&format(&disk, 50).await, "a", 1).await.unwrap();
        lvol.write(0, &[1; 2 * CLUSTER as usize]).await.unwrap();
        snapshot(&lvol, "s").await.unwrap();
        // The first and the last cluster are stored in part, with and without data below them.
        lvol.write(CLUSTER / 2, &[2; 3 * CLUSTER as usize]).await.unwrap();
        let mut expected = lvol.read(0, 4 * CLUSTER as usize).await.unwrap();
        for sector in (0..128).map(|n| n * 37 % 128) {
            lvol.unmap(sector * SECTOR, SECTOR).await.unwrap();
            expected[(sector * SECTOR) as usize..][..SECTOR as usize].fill(0);
            assert!(lvol.read(0, expected.len()).await.unwrap() == expected);
        }
        assert_eq!(lvol.info().allocated_clusters, 0);
    });
}

#[test]
#[ignore = "slow simulation"]
fn a_recent_write_that_recovery_cannot_read_stays_an_error() {
    let disk = drive(100);
    on(&disk, async {
        let lvol = create(&format(&disk, 50).await, "a", 1).await.unwrap();
        lvol.write(3 * CLUSTER, &[1; 1024]).await.unwrap();
        lvol.flush().await.unwrap();
        disk.add_bad_sector(u64::from(lvol.map().view().entry(3).cluster()) * CLUSTER);
        load(&disk).await;
        let lvol = load(&disk).await.lvol_by_name("a").unwrap();
        assert!(matches!(lvol.read(3 * CLUSTER + SECTOR, 512).await, Err(Error::Unreadable(_))));
        lvol.write(3 * CLUSTER, &[2; 1024]).await.unwrap();
        assert_eq!(lvol.read(3 * CLUSTER, 1024).await.unwrap(), [2; 1024]);
    });
}

#[test]
#[ignore = "slow simulation"]
fn intermittent_read_errors_destroy_nothing() {
    let (disk, _) = populated(60, false);
    let expected = on(&disk, async {
        let store = load(&disk).await;
        // The deletion must copy the rest of this cluster.
        store.lvol_by_name("a").unwrap().write(CLUSTER + SECTOR, &[6; SECTOR as usize]).await.unwrap();
        contents(&store).await
    });
    for percent in (5..60).rev().flat_map(|percent| [percent; 4]) {
        disk.fail_reads(percent);
        let loaded = on(&disk, try_load(&disk, None));
        if let Some(snapshot) = loaded.ok().and_then(|(store, _)| store.lvol_by_name("s")) {
            let _ = on(&disk, snapshot.delete());
        }
    }
    disk.fail_reads(0);
    let found = on(&disk, async { contents(&load(&disk).await).await });
    assert!(["a", "b"].iter().all(|name| found[*name] == expected[*name]));
}

/// In the end, the sector works again and still has its old content.
#[test]
#[ignore = "slow simulation"]
fn a_metadata_sector_that_cannot_be_written_costs_nothing() {
    for (is_clean, is_readable) in [(true, true), (true, false), (false, true), (false, false)] {
        let (intact, before) = populated(30, is_clean);
        let found = scan(&intact);
        let unused = found.geometry.page_offset(29);
        for sector in found.metadata_ranges().into_iter().flatten().map(|range| range.start).chain([unused]) {
            let disk = copy_of(&intact, intact.current().clone());
            disk.set_unwritable_sector(sector);
            if !is_readable {
                disk.add_bad_sector(sector);
            }
            let expected = on(&disk, async {
                let store = load(&disk).await;
                assert!(contents(&store).await == before, "byte {sector}");
                scatter(&store.lvol_by_name("b").unwrap(), 5).await.unwrap();
                store.lvol_by_name("s").unwrap().delete().await.unwrap();
                scatter(&create(&store, "c", 20).await.unwrap(), 6).await.unwrap();
                let expected = contents(&store).await;
                assert!(contents(&load(&disk).await).await == expected, "byte {sector}");
                expected
            });
            let disk = copy_of(&disk, disk.current().clone());
            assert!(on(&disk, async { contents(&load(&disk).await).await }) == expected, "byte {sector}");
            assert_eq!(check_image(&disk.current()), Ok(()), "byte {sector}");
        }
    }
}

#[test]
#[ignore = "slow simulation"]
fn a_rollback_after_a_flush_without_space_keeps_one_copy_durable() {
    let (intact, expected) = populated(60, true);
    for failing in 0..10 {
        let disk = copy_of(&intact, intact.current().clone());
        let lvol = on(&disk, load(&disk)).lvol_by_name("a").unwrap();
        let mut flushes = 0;
        let ended = Exec::new(1, &[&disk]).run_with(lvol.set_label(&[1; 3000]), |_, op| {
            flushes += u32::from(*op == DiskOp::Flush);
            if *op == DiskOp::Flush && flushes == failing {
                disk.fail_next_flush(DiskFailure::NoSpace);
            }
            for cut in (0..8).map(|seed| copy_of(&disk, disk.cut(seed))) {
                assert!(on(&cut, async { contents(&load(&cut).await).await }) == expected, "flush {failing}");
            }
            ControlFlow::Continue(())
        });
        assert!(ended.is_ok());
    }
}
