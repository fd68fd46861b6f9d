//! Tests of the lvstore lifecycle as bdevs are added and removed.

use nvme_wire::Status;
use serde_json::json;

use super::*;

/// Attaches a file as bdev `F`.
async fn attach(e: &Engine, path: &std::path::Path) {
    e.ok("bdev_uring_create", json!({ "name": "F", "filename": path, "block_size": BLOCK })).await;
}

fn disk(directory: &tempfile::TempDir, mib: u64) -> std::path::PathBuf {
    let path = directory.path().join("disk");
    std::fs::File::create(&path).unwrap().set_len(mib << 20).unwrap();
    path
}

#[test]
fn lvstore_is_reloaded_with_all_its_volumes() {
    engine(|e| async move {
        let directory = tempfile::tempdir().unwrap();
        let path = disk(&directory, 32);
        attach(&e, &path).await;
        let params = json!({ "bdev_name": "F", "lvs_name": "lvs", "cluster_sz": CLUSTER });
        let uuid = e.ok("bdev_lvol_create_lvstore", params).await;
        e.create("v", 4, true).await;
        e.create("thick", 2, false).await;
        let bytes = pattern(1, MIB);
        assert_eq!(e.write(DATA[0], "v", 0, bytes.clone()).await, Status::SUCCESS);
        e.snapshot("v", "s").await;
        assert_eq!(e.write(DATA[1], "v", 0, pattern(2, 4096)).await, Status::SUCCESS);
        let before = e.ok("bdev_lvol_get_lvols", Value::Null).await;
        let (claimed, claim_type) = {
            let device = e.ok("bdev_get_bdevs", json!({ "name": "F" })).await[0].clone();
            (device["claimed"].clone(), device["claim_type"].clone())
        };
        assert_eq!((claimed, claim_type), (json!(true), json!("read_many_write_one")));
        for _ in 0..2 {
            e.ok("bdev_uring_delete", json!({ "name": "F" })).await;
            assert_eq!(e.ok("bdev_lvol_get_lvstores", Value::Null).await, json!([]));
            assert_eq!(e.ok("bdev_get_bdevs", Value::Null).await, json!([]));
            attach(&e, &path).await;
            assert_eq!(e.lvstore().await["uuid"], uuid);
            let mut after = e.ok("bdev_lvol_get_lvols", Value::Null).await;
            let mut expected = before.clone();
            let key = |v: &Value| v["name"].as_str().unwrap().to_owned();
            after.as_array_mut().unwrap().sort_by_key(key);
            expected.as_array_mut().unwrap().sort_by_key(key);
            assert_eq!(after, expected);
            assert_eq!(e.read(DATA[1], "s", 0, MIB).await, bytes);
            assert_eq!(e.read(DATA[0], "v", 0, 4096).await, pattern(2, 4096));
            assert_eq!(e.read(DATA[0], "v", 8, MIB - 4096).await, bytes[4096..]);
        }
    });
}

#[test]
fn a_device_without_a_store_or_with_a_damaged_one_is_left_alone() {
    engine(|e| async move {
        let directory = tempfile::tempdir().unwrap();
        let path = disk(&directory, 16);
        let mut page = vec![0u8; 4096];
        page[..8].copy_from_slice(b"SPDKBLOB");
        for content in [vec![0x5a; 4096], page] {
            std::fs::write(&path, &content).unwrap();
            std::fs::File::options().write(true).open(&path).unwrap().set_len(16 << 20).unwrap();
            attach(&e, &path).await;
            assert_eq!(e.ok("bdev_lvol_get_lvstores", Value::Null).await, json!([]));
            assert_eq!(e.ok("bdev_get_bdevs", json!({ "name": "F" })).await[0]["claimed"], json!(false));
            let activity = e.ok("addax_lvol_get_activity", json!({ "name": "F" })).await;
            assert_eq!(activity["load_error"].is_string(), content.starts_with(b"SPDKBLOB"), "{activity}");
            e.ok("bdev_uring_delete", json!({ "name": "F" })).await;
            assert_eq!(std::fs::read(&path).unwrap()[..4096], content[..]);
        }
    });
}

#[test]
fn guests_devices_are_examined_only_when_named() {
    engine(|e| async move {
        e.store(32).await;
        e.create("v", 16, true).await;
        let params = json!({ "bdev_name": "lvs/v", "lvs_name": "inner", "cluster_sz": CLUSTER });
        e.ok("bdev_lvol_create_lvstore", params).await;
        e.ok("bdev_lvol_create", json!({ "lvs_name": "inner", "lvol_name": "w", "size_in_mib": 1 })).await;
        e.refused("bdev_examine", json!({ "name": "M0" }), -22, "Invalid argument").await;
        assert!(e.app.registry().find("inner/w").is_some());
    });
}

#[test]
fn shutdown_leaves_a_clean_lvstore() {
    engine(|e| async move {
        let directory = tempfile::tempdir().unwrap();
        let path = disk(&directory, 16);
        attach(&e, &path).await;
        let params = json!({ "bdev_name": "F", "lvs_name": "lvs", "cluster_sz": CLUSTER });
        e.ok("bdev_lvol_create_lvstore", params).await;
        e.create("v", 4, true).await;
        let clean = || std::fs::read(&path).unwrap()[16..20].to_vec();
        assert_eq!(clean(), [0, 0, 0, 0]);
        crate::bdev::lvol::stop_all(&e.app).await;
        assert_eq!(clean(), [1, 0, 0, 0]);
    });
}

#[test]
fn a_store_grows_with_its_device() {
    engine(|e| async move {
        let directory = tempfile::tempdir().unwrap();
        let path = disk(&directory, 16);
        attach(&e, &path).await;
        let params = json!({ "bdev_name": "F", "lvs_name": "lvs", "cluster_sz": CLUSTER });
        e.ok("bdev_lvol_create_lvstore", params).await;
        let before = e.lvstore().await["total_data_clusters"].as_u64().unwrap();
        std::fs::File::options().write(true).open(&path).unwrap().set_len(32 << 20).unwrap();
        e.ok("bdev_uring_rescan", json!({ "name": "F" })).await;
        e.ok("bdev_lvol_grow_lvstore", json!({ "lvs_name": "lvs" })).await;
        assert_eq!(e.lvstore().await["total_data_clusters"].as_u64().unwrap(), before + 256);
        e.create("v", 24, false).await;
        assert_eq!(e.write(DATA[0], "v", 23 * MIB as u64 / 512, pattern(1, 4096)).await, Status::SUCCESS);

        // Beyond what one page of the cluster mask describes, with a partial last block, and without a path.
        std::fs::File::options().write(true).open(&path).unwrap().set_len((4 << 30) + 1).unwrap();
        std::fs::remove_file(&path).unwrap();
        e.ok("bdev_uring_rescan", json!({ "name": "F" })).await;
        e.ok("addax_lvol_grow_lvstore_to_limit", json!({ "lvs_name": "lvs" })).await;
        // The clusters that are reserved for metadata grow from 4 to 31.
        assert_eq!(e.lvstore().await["total_data_clusters"].as_u64().unwrap(), before + 32_728 - 256 - 27);
    });
}

#[test]
fn the_activity_of_a_disk_is_found_by_each_name_and_excludes_other_disks() {
    engine(|e| async move {
        e.store(16).await;
        e.malloc("M1", 1).await;
        let requests = async |name: &str| {
            e.ok("addax_lvol_get_activity", json!({ "name": name })).await["requests"].as_u64().unwrap()
        };
        let before = requests("M0").await;
        let other = requests("M1").await;
        e.create("v", 1, true).await;
        let stores = e.ok("bdev_lvol_get_lvstores", Value::Null).await;
        for name in ["M0", "lvs/v", stores[0]["uuid"].as_str().unwrap()] {
            assert!(requests(name).await > before, "{name}");
        }
        assert_eq!(requests("M1").await, other);
    });
}

#[test]
fn an_lvstore_whose_device_is_removed_as_it_opens_is_not_listed() {
    engine(|e| async move {
        e.malloc("M0", 16).await;
        let params = json!({ "bdev_name": "M0", "lvs_name": "lvs", "cluster_sz": CLUSTER, "addax_journal_pages": 8 });
        let removal = async {
            // While the control core is blocked, the owner core can finish, but its reply must wait.
            std::thread::sleep(std::time::Duration::from_millis(300));
            e.ok("bdev_malloc_delete", json!({ "name": "M0" })).await;
        };
        let (formatted, ()) = futures::future::join(e.rpc("bdev_lvol_create_lvstore", params), removal).await;
        assert_eq!(e.ok("bdev_lvol_get_lvstores", Value::Null).await, json!([]));
        assert!(formatted.is_err());
    });
}
