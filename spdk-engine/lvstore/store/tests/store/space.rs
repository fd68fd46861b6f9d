//! A full store: the allocating write fails, other I/O continues, and freed space is reusable.

use std::rc::Rc;

use futures::future::join_all;
use lvol_core::testing::{DiskFailure, Fill, PowerDisk, PowerOptions, Tear, Unmapped};
use lvol_core::{ClearMethod, CreateOptions, DeviceError, Error, FormatOptions, Lvol, NoHooks, Store};
use uuid::Uuid;

use crate::support::{load, on};

pub const CLUSTER: u64 = 32 << 10;

pub fn disk(clusters: u64, unmapped: Unmapped, fill: Fill) -> PowerDisk {
    PowerDisk::new(PowerOptions {
        size: clusters * CLUSTER,
        block_size: 512,
        write_cache: true,
        unmapped,
        fill,
        tear: Tear { coarse: 4096, coarse_until: u64::MAX, fine: 512 },
        seed: 11,
    })
}

pub async fn format(disk: &PowerDisk) -> Store {
    let mut options = FormatOptions::new("store", Uuid::from_u128(1));
    options.cluster_size = u32::try_from(CLUSTER).unwrap();
    Store::format(Rc::new(disk.clone()), Rc::new(NoHooks), options).await.unwrap()
}

pub fn options(name: &str, clusters: u64, thin: bool) -> CreateOptions {
    let uuid = Uuid::new_v5(&Uuid::NAMESPACE_OID, name.as_bytes());
    CreateOptions {
        name: name.to_owned(),
        uuid,
        size_bytes: clusters * CLUSTER,
        thin,
        clear_method: ClearMethod::Default,
    }
}

async fn write(lvol: &Lvol, cluster: u64, byte: u8) -> Result<(), Error> {
    lvol.write(cluster * CLUSTER + 512, &[byte; 512]).await
}

async fn read(lvol: &Lvol, cluster: u64) -> u8 {
    lvol.read(cluster * CLUSTER + 512, 512).await.unwrap()[0]
}

#[test]
#[ignore = "slow simulation"]
fn a_full_store_fails_only_allocating_writes_and_reuses_freed_space() {
    let disk = disk(40, Unmapped::Zeroes, Fill::Zeroes);
    on(&disk, async {
        let store = format(&disk).await;
        let a = store.create(options("a", 100, true)).await.unwrap();
        let b = store.create(options("b", 100, true)).await.unwrap();
        for cluster in 0..4 {
            write(&b, cluster, 2).await.unwrap();
        }
        let room = store.info().free_clusters;
        for cluster in 0..room {
            write(&a, cluster, 1).await.unwrap();
        }
        assert_eq!(store.info().free_clusters, 0);
        let full = write(&a, room, 1).await.unwrap_err();
        assert!(matches!(full, Error::NoSpace(_)), "{full}");
        assert_eq!(full.errno(), 28);
        assert_eq!(read(&a, room).await, 0, "what was not written is zero");
        assert!(matches!(write(&b, 50, 2).await, Err(Error::NoSpace(_))));

        // Writes to allocated clusters, and requests that need no cluster, still succeed.
        write(&a, 0, 3).await.unwrap();
        write(&b, 3, 4).await.unwrap();
        a.flush().await.unwrap();
        b.rename("renamed").await.unwrap();
        let Err(thick) = store.create(options("thick", 1, false)).await else { panic!("there is no cluster for it") };
        assert!(matches!(thick, Error::NoSpace(_)), "{thick}");
        assert!(store.lvol_by_name("thick").is_none(), "a refused creation leaves nothing");

        b.unmap(0, CLUSTER).await.unwrap();
        assert_eq!(store.info().free_clusters, 1);
        write(&a, room, 5).await.unwrap();
        assert_eq!((read(&a, room).await, read(&b, 0).await, read(&b, 3).await), (5, 0, 4));
        b.delete().await.unwrap();
        assert_eq!(store.info().free_clusters, 3);
        store.unload().await.unwrap();
    });
}

#[test]
#[ignore = "slow simulation"]
fn of_writers_at_the_same_time_as_many_succeed_as_there_are_clusters() {
    let disk = disk(30, Unmapped::Zeroes, Fill::Zeroes);
    on(&disk, async {
        let store = format(&disk).await;
        let lvol = store.create(options("a", 200, true)).await.unwrap();
        let room = store.info().free_clusters;
        let results = join_all((0..60).map(|cluster| write(&lvol, cluster, 9))).await;
        let succeeded = results.iter().filter(|result| result.is_ok()).count() as u64;
        assert!(results.iter().all(|result| matches!(result, Ok(()) | Err(Error::NoSpace(_)))), "{results:?}");
        assert_eq!((succeeded, store.info().free_clusters), (room, 0));
        for (cluster, result) in results.iter().enumerate() {
            assert_eq!(read(&lvol, cluster as u64).await, if result.is_ok() { 9 } else { 0 });
        }
        store.unload().await.unwrap();
    });
}

#[test]
#[ignore = "slow simulation"]
fn copies_that_find_no_space_leave_the_lvol_as_it_was() {
    let disk = disk(40, Unmapped::Zeroes, Fill::Zeroes);
    on(&disk, async {
        let store = format(&disk).await;
        let lvol = store.create(options("a", 20, true)).await.unwrap();
        for cluster in 0..20 {
            write(&lvol, cluster, 1).await.unwrap();
        }
        let snapshot = lvol.snapshot("s", Uuid::from_u128(2)).await.unwrap();
        let room = store.info().free_clusters;
        assert!(room < 20, "{room}");
        assert!(matches!(lvol.flatten(lvol_core::CopyPart { first: 0, most: u64::MAX }).await, Err(Error::NoSpace(_))));
        assert_eq!(lvol.info().parent, Some(snapshot.id()));
        for cluster in 0..store.info().free_clusters {
            write(&lvol, cluster, 2).await.unwrap();
        }
        assert!(matches!(write(&lvol, 19, 2).await, Err(Error::NoSpace(_))));
        assert_eq!((read(&lvol, 19).await, read(&snapshot, 19).await), (1, 1));
        assert_eq!((read(&lvol, 0).await, read(&snapshot, 0).await), (2, 1));
        lvol.delete().await.unwrap();
        assert_eq!(store.info().free_clusters, room);
        store.unload().await.unwrap();
    });
}

#[test]
#[ignore = "slow simulation"]
fn metadata_pages_run_out_and_come_back() {
    let disk = disk(40, Unmapped::Zeroes, Fill::Zeroes);
    on(&disk, async {
        let store = format(&disk).await;
        let mut lvols = Vec::new();
        let error = loop {
            match store.create(options(&format!("lvol-{}", lvols.len()), 1, true)).await {
                Ok(lvol) => lvols.push(lvol),
                Err(error) => break error,
            }
            assert!(lvols.len() as u64 <= 40 * CLUSTER / 4096, "more lvols than the disk has pages");
        };
        assert!(matches!(error, Error::NoSpace(_)), "{error}");
        // The metadata has taken all clusters.
        assert!(matches!(write(&lvols[1], 0, 1).await, Err(Error::NoSpace(_))));
        for lvol in lvols.drain(2..) {
            lvol.delete().await.unwrap();
        }
        write(&lvols[1], 0, 1).await.unwrap();
        assert_eq!(read(&lvols[1], 0).await, 1);
        store.unload().await.unwrap();
    });
}

/// If the disk is thin and full, or fails, only the affected request fails.
#[test]
#[ignore = "slow simulation"]
fn disk_errors_fail_only_the_affected_request() {
    for failure in [DiskFailure::NoSpace, DiskFailure::Io] {
        let expected = DeviceError::from(failure);
        let disk = disk(60, Unmapped::Zeroes, Fill::Zeroes);
        on(&disk, async {
            let store = format(&disk).await;
            let lvol = store.create(options("a", 20, true)).await.unwrap();
            write(&lvol, 0, 1).await.unwrap();
            disk.fail_next(failure);
            assert_eq!(write(&lvol, 0, 2).await, Err(Error::Device(expected)));
            write(&lvol, 0, 3).await.unwrap();
            for cluster in 1..6 {
                disk.fail_next(failure);
                // A write of the journal is retried, but a write of data is not.
                let result = write(&lvol, cluster, 2).await;
                assert!([Ok(()), Err(Error::Device(expected))].contains(&result), "cluster {cluster}: {result:?}");
                write(&lvol, cluster, 4).await.unwrap();
            }
            assert_eq!(lvol.info().allocated_clusters, 6);
            // Whatever a failed metadata write may have referenced stays reserved until the next load.
            drop(lvol);
            store.unload().await.unwrap();
            let store = load(&disk).await;
            let info = store.info();
            assert_eq!(info.total_data_clusters - info.free_clusters, 6, "a failed write keeps no cluster");
            assert_eq!(read(&store.lvol_by_name("a").unwrap(), 5).await, 4);
            store.unload().await.unwrap();
        });
    }
}

#[test]
#[ignore = "slow simulation"]
fn a_write_after_a_failed_unmap_is_kept() {
    let mut failed_unmaps = 0;
    // A write of the journal is retried, so only several failures in a row fail the request.
    for failures in 1..=12 {
        let disk = disk(40, Unmapped::Zeroes, Fill::Zeroes);
        on(&disk, async {
            let store = format(&disk).await;
            let lvol = store.create(options("a", 2, true)).await.unwrap();
            write(&lvol, 0, 1).await.unwrap();
            (0..failures).for_each(|_| disk.fail_next(DiskFailure::Io));
            failed_unmaps += u32::from(lvol.unmap(0, CLUSTER).await.is_err());
            // Each attempt uses up at least one of the remaining failures.
            for _ in 0..failures {
                let _ = write(&lvol, 0, 2).await;
            }
            write(&lvol, 0, 2).await.unwrap();
            store.unload().await.unwrap();
            let store = load(&disk).await;
            assert_eq!(read(&store.lvol_by_name("a").unwrap(), 0).await, 2);
            assert_eq!(store.info().total_data_clusters - store.info().free_clusters, 1);
        });
    }
    assert!(failed_unmaps > 0);
}
