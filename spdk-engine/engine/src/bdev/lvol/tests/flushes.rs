//! Tests of failed flushes and of the error counts of the base bdev.

use engine_bdev::registry::Access;
use engine_reactor::driver::NANOS_PER_MS;
use engine_rpc::lvol::CacheId;
use nvme_wire::Status;

use super::*;
use crate::bdev::lvol::stores::Lvols;

/// Creates the volumes `a` and `b`, each with one durable cluster, on the error bdev `EE_F`.
async fn populate(e: &Engine) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(16 << 20).unwrap();
    e.ok("bdev_uring_create", json!({ "name": "F", "filename": file.path(), "block_size": BLOCK })).await;
    attach(e).await;
    e.format("EE_F").await;
    for name in ["a", "b"] {
        e.create(name, 1, false).await;
        assert_eq!(e.write(DATA[0], name, 0, pattern(1, CLUSTER)).await, Status::SUCCESS);
    }
    assert_eq!(flush(e, "a").await, Status::SUCCESS);
    file
}

async fn attach(e: &Engine) {
    e.ok("bdev_error_create", json!({ "base_name": "F" })).await;
    examine::settled(&e.app).await;
}

async fn fail_next(e: &Engine, io_type: &str, sct: u8, sc: u8) {
    let fault =
        json!({ "name": "EE_F", "io_type": io_type, "error_type": "nvme_failure", "nvme_sct": sct, "nvme_sc": sc });
    e.ok("bdev_error_inject_error", fault).await;
}

async fn flush(e: &Engine, lvol: &str) -> IoStatus {
    e.plain(DATA[1], lvol, IoOp::Flush, 0, 1).await
}

async fn read_error(e: &Engine) -> Option<IoStatus> {
    e.on(DATA[0], "b", |core, chan| async move { get(&core, &chan, 0, 4096).await.err() }).await
}

#[test]
fn rule_35_any_failed_flush_fails_the_lvstore_until_it_is_loaded_again() {
    engine(|e| async move {
        let file = populate(&e).await;
        let cache = tempfile::NamedTempFile::new().unwrap();
        e.ok("addax_lvol_watch_disk", json!({ "bdev_name": "EE_F", "cache_file": cache.path() })).await;
        for (earlier, issuer) in ["volume", "metadata", "agent", "unload"].into_iter().enumerate() {
            let before = CacheId::read(cache.path()).unwrap();
            // The lvstore must be dirty, or its unload has nothing to flush.
            e.create(issuer, 1, true).await;
            fail_next(&e, "flush", 2, 0x80).await;
            let create = json!({ "lvs_name": "lvs", "lvol_name": "c", "size_in_mib": 1 });
            match issuer {
                "volume" => assert_eq!(flush(&e, "a").await, Status::INTERNAL_PATH_ERROR),
                "metadata" => assert!(e.rpc("bdev_lvol_create", create).await.is_err()),
                "agent" => {
                    assert_eq!(e.ok("addax_lvol_flush_disk", json!({ "lvs_name": "lvs" })).await["cache_lost"], true)
                }
                _ => crate::bdev::lvol::stop_all(&e.app).await,
            }
            assert_ne!(CacheId::read(cache.path()).unwrap(), before, "{issuer}");
            let image = std::fs::read(file.path()).unwrap();
            assert_eq!(flush(&e, "b").await, Status::INTERNAL_PATH_ERROR);
            assert_eq!(e.write(DATA[0], "b", 0, pattern(2, 4096)).await, Status::INTERNAL_PATH_ERROR);
            assert_eq!(read_error(&e).await, Some(Status::INTERNAL_PATH_ERROR));
            e.ok("bdev_error_delete", json!({ "name": "EE_F" })).await;
            assert!(std::fs::read(file.path()).unwrap() == image, "{issuer}: the failed lvstore has written");
            attach(&e).await;
            assert_eq!(e.read(DATA[0], "b", 0, CLUSTER).await, pattern(1, CLUSTER));
            assert_eq!(e.lvstore().await["addax_disk"]["flush_errors"], earlier + 1);
        }
    });
}

#[test]
fn rule_35_io_that_overlaps_a_failed_flush_fails() {
    engine(|e| async move {
        let _file = populate(&e).await;
        fail_next(&e, "flush", 2, 0x80).await;
        let statuses = e.on(DATA[0], "b", |core, chan| {
            let ops = [IoOp::Read, IoOp::Write { fua: true }, IoOp::Flush, IoOp::Flush];
            futures::future::join_all(ops.map(|op| start(&core, &chan, op, 0, 8, bufs(&[0; 4096]))))
        });
        assert_eq!(statuses.await, [Ok(Status::INTERNAL_ERROR); 4]);
        let lvol = e.app.registry().find("lvs/b").unwrap();
        assert!(nvme_target::hash::supports_hash_blocks(lvol.bdev.as_ref()), "a host that attaches now needs hashes");
    });
}

#[test]
fn rule_35_bad_sectors_and_a_lack_of_space_are_not_a_cache_loss() {
    engine(|e| async move {
        let _file = populate(&e).await;
        fail_next(&e, "flush", 0, 0x81).await;
        assert_eq!(flush(&e, "a").await, Status::CAPACITY_EXCEEDED);
        fail_next(&e, "write", 2, 0x80).await;
        let fua = IoOp::Write { fua: true };
        let written = e.on(DATA[0], "a", move |core, chan| async move { put(&core, &chan, fua, 0, &[1; 4096]).await });
        assert_eq!(written.await, Status::WRITE_FAULT);
        // End-to-end Guard Check Error, and Unrecovered Read Error. After the first error, a failed read is repeated.
        for (code, expected) in [(0x82, Some(Status::UNRECOVERED_READ_ERROR)), (0x81, None)] {
            fail_next(&e, "read", 2, code).await;
            assert_eq!(read_error(&e).await, expected);
        }
        assert_eq!(flush(&e, "b").await, Status::SUCCESS);
        let faults = e.lvstore().await["addax_disk"].take();
        assert_eq!(["read_errors", "write_errors", "flush_errors"].map(|name| faults[name].clone()), [2, 1, 0]);
        assert_eq!(faults["failed_ranges"].as_array().unwrap().len(), 2);
    });
}

/// Asserts that the removal of `EE_F` has left no lvol bdev, which would keep the file and its write lock open.
async fn assert_only_the_file_is_left(e: &Engine) {
    let bdevs = e.ok("bdev_get_bdevs", Value::Null).await;
    assert_eq!(Vec::from_iter(bdevs.as_array().unwrap().iter().map(|bdev| &bdev["name"])), ["F"]);
}

#[test]
fn a_deletion_that_fails_while_the_lvstore_closes_leaves_no_bdev() {
    engine(|e| async move {
        let _file = populate(&e).await;
        fail_next(&e, "flush", 2, 0x80).await;
        assert!(!flush(&e, "a").await.is_success());
        let (store, volume) = Lvols::of(&e.app).volume_named("lvs/a").unwrap();
        let until = async |condition: &dyn Fn() -> bool| {
            while !condition() {
                e.app.core().sleep(NANOS_PER_MS).await;
            }
        };
        // The deletion waits for this user after it has begun to unregister the bdev.
        let user = e.app.registry().open("lvs/a", Access::ReadOnly, |_| {}).unwrap();
        let deletion = e.refused("bdev_lvol_delete", json!({ "name": "lvs/a" }), -32603, "");
        let removal = async {
            until(&|| volume.bdev().is_none()).await;
            e.ok("bdev_error_delete", json!({ "name": "EE_F" })).await;
        };
        let release = async {
            until(&|| store.is_closing()).await;
            drop(user);
        };
        futures::future::join3(deletion, removal, release).await;
        assert_only_the_file_is_left(&e).await;
    });
}

#[test]
fn a_creation_that_ends_while_the_lvstore_closes_leaves_no_bdev() {
    engine(|e| async move {
        let _file = populate(&e).await;
        // The lvstore cannot finish closing while it has this user.
        let user = e.app.registry().open("lvs/a", Access::ReadOnly, |_| {}).unwrap();
        let creation = async {
            e.create("c", 1, true).await;
            drop(user);
        };
        futures::future::join(creation, e.ok("bdev_error_delete", json!({ "name": "EE_F" }))).await;
        assert_only_the_file_is_left(&e).await;
        attach(&e).await;
        assert_eq!(e.read(DATA[0], "c", 0, CLUSTER).await, vec![0; CLUSTER]);
    });
}
