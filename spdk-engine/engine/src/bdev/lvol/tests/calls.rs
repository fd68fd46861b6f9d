//! Tests of the RPC methods' parameters, responses and errors.

use nvme_wire::Status;
use serde_json::json;

use super::*;

#[test]
fn lvstores_are_created_and_listed() {
    engine(|e| async move {
        e.malloc("M0", 16).await;
        e.malloc("M1", 16).await;
        let create = |bdev: &str, name: &str, more: Value| {
            let mut params = json!({ "bdev_name": bdev, "lvs_name": name, "cluster_sz": CLUSTER });
            for (key, value) in more.as_object().unwrap() {
                params[key.as_str()] = value.clone();
            }
            params
        };
        let method = "bdev_lvol_create_lvstore";
        e.refused(method, create("nothing", "a", json!({})), -19, "No such device").await;
        e.refused(method, create("M0", "", json!({})), -22, "Invalid argument").await;
        e.refused(method, create("M0", &"n".repeat(64), json!({})), -22, "Invalid argument").await;
        e.refused(method, create("M0", "a", json!({ "cluster_sz": 100 })), -22, "Invalid argument").await;
        e.refused(method, create("M0", "a", json!({ "addax_redundant": false })), -22, "only the redundant format")
            .await;
        e.refused(method, create("M0", "a", json!({ "md_page_size": 5000 })), -22, "Invalid argument").await;
        e.refused(method, create("M0", "a", json!({ "colour": 1 })), -32603, "spdk_json_decode_object failed").await;
        e.refused(method, create("M0", "a", json!({ "clear_method": "burn" })), -32603, "spdk_json_decode").await;
        let uuid = e.ok(method, create("M0", "a", json!({ "clear_method": "none" }))).await;
        e.refused(method, create("M0", "b", json!({})), -1, "Operation not permitted").await;
        e.refused(method, create("M1", "a", json!({})), -17, "File exists").await;
        e.ok(method, create("M1", "b", json!({ "md_page_size": 8192 }))).await;

        let list = "bdev_lvol_get_lvstores";
        e.refused(list, json!({}), -22, "Invalid argument").await;
        e.refused(list, json!({ "uuid": uuid, "lvs_name": "c" }), -22, "Invalid argument").await;
        e.refused(list, json!({ "lvs_name": "c" }), -19, "No such device").await;
        let stores = e.ok(list, json!({ "uuid": uuid })).await;
        let members: Vec<_> = stores[0].as_object().unwrap().keys().map(String::as_str).collect();
        assert_eq!(
            members,
            [
                "uuid",
                "name",
                "base_bdev",
                "total_data_clusters",
                "free_clusters",
                "block_size",
                "cluster_size",
                "max_growable_size",
                "addax_redundant"
            ]
        );
        assert_eq!((&stores[0]["name"], &stores[0]["base_bdev"]), (&json!("a"), &json!("M0")));
        assert_eq!(e.ok(list, Value::Null).await.as_array().unwrap().len(), 2);
    });
}

#[test]
fn volumes_are_created_described_and_validated() {
    engine(|e| async move {
        e.store(16).await;
        let create = |more: Value| {
            let mut params = json!({ "lvol_name": "v", "size_in_mib": 1, "lvs_name": "lvs" });
            for (key, value) in more.as_object().unwrap() {
                params[key.as_str()] = value.clone();
            }
            params
        };
        let method = "bdev_lvol_create";
        e.refused(method, create(json!({ "lvs_name": "x" })), -19, "No such device").await;
        e.refused(method, json!({ "lvol_name": "v", "size_in_mib": 1 }), -22, "Invalid argument").await;
        e.refused(method, create(json!({ "lvol_name": "" })), -22, "Invalid argument").await;
        e.refused(method, create(json!({ "size_in_mib": 100 })), -32602, "No space left on device").await;
        e.refused(method, create(json!({ "size_in_mib": "1" })), -32603, "spdk_json_decode_object failed").await;
        let uuid = e.ok(method, create(json!({ "thin_provision": true, "clear_method": "unmap" }))).await;
        e.refused(method, create(json!({})), -17, "File exists").await;

        let device = e.ok("bdev_get_bdevs", json!({ "name": "lvs/v" })).await[0].clone();
        assert_eq!(device["name"], uuid);
        assert_eq!(device["uuid"], uuid);
        assert_eq!(device["aliases"], json!(["lvs/v"]));
        assert_eq!(device["product_name"], "Logical Volume");
        assert_eq!(device["num_blocks"], MIB / BLOCK);
        let lvol = &device["driver_specific"]["lvol"];
        assert_eq!(lvol["lvol_store_uuid"], e.lvstore().await["uuid"]);
        assert_eq!((&lvol["base_bdev"], &lvol["thin_provision"]), (&json!("M0"), &json!(true)));
        assert_eq!(e.write(DATA[0], "v", 0, pattern(1, 4096)).await, Status::SUCCESS);

        let snapshot = "bdev_lvol_snapshot";
        e.refused(snapshot, json!({ "lvol_name": "M0", "snapshot_name": "s" }), -19, "No such device").await;
        e.refused(snapshot, json!({ "lvol_name": "lvs/v", "snapshot_name": "v" }), -32602, "File exists").await;
        e.snapshot("v", "s").await;
        e.refused(snapshot, json!({ "lvol_name": "lvs/s", "snapshot_name": "t" }), -32602, "Invalid argument").await;
        let clone = "bdev_lvol_clone";
        e.refused(clone, json!({ "snapshot_name": "lvs/v", "clone_name": "c" }), -32602, "Invalid argument").await;
        e.refused(clone, json!({ "snapshot_name": "lvs/x", "clone_name": "c" }), -19, "No such device").await;
        e.clone("s", "c").await;
        let s = e.ok("bdev_get_bdevs", json!({ "name": "lvs/s" })).await[0].clone();
        assert_eq!(s["driver_specific"]["lvol"]["clones"], json!(["v", "c"]));
        assert_eq!(s["supported_io_types"]["write"], false);
        let c = e.ok("bdev_get_bdevs", json!({ "name": "lvs/c" })).await[0].clone();
        assert_eq!(c["driver_specific"]["lvol"]["base_snapshot"], "s");

        e.refused("bdev_lvol_delete", json!({ "name": "lvs/s" }), -32603, "Operation not permitted").await;
        assert!(e.app.registry().find("lvs/s").is_some());
        e.refused("bdev_lvol_delete", json!({ "name": "lvs/x" }), -19, "No such device").await;
        e.refused("bdev_lvol_rename", json!({ "old_name": "lvs/c", "new_name": "v" }), -32602, "File exists").await;
        e.refused("bdev_lvol_rename", json!({ "old_name": "lvs/x", "new_name": "v" }), -19, "No such device").await;
        e.refused("bdev_lvol_resize", json!({ "name": "lvs/s", "size_in_mib": 2 }), -32602, "not permitted").await;
        e.ok("bdev_lvol_resize", json!({ "name": "lvs/v", "size_in_mib": 3 })).await;
        assert_eq!(e.entry("lvs/v").bdev.num_blocks(), 3 * MIB as u64 / 512);
        e.ok("bdev_lvol_resize", json!({ "name": "lvs/v", "size_in_mib": 1 })).await;
        assert_eq!(e.entry("lvs/v").bdev.num_blocks(), MIB as u64 / 512);
    });
}

#[test]
fn snapshot_is_copied_in_batches_and_a_volume_is_rebased_onto_it() {
    engine(|e| async move {
        e.store(32).await;
        e.malloc("T", 4).await;
        e.create("v", 4, true).await;
        assert_eq!(e.write(DATA[0], "v", 0, pattern(1, 3 * CLUSTER)).await, Status::SUCCESS);
        e.snapshot("v", "s1").await;
        let bytes = pattern(3, 2 * CLUSTER);
        assert_eq!(e.write(DATA[0], "v", 5 * CLUSTER_BLOCKS, bytes.clone()).await, Status::SUCCESS);
        e.snapshot("v", "s2").await;
        for (base, first, differing) in [(None, 1, json!([1, 2, 5, 6])), (Some("lvs/s1"), 0, json!([5, 6]))] {
            let look = json!({ "lvol_name": "lvs/s2", "base_name": base, "first_cluster": first, "max_clusters": 9 });
            let told = json!({ "next_cluster": 64, "clusters": 64, "differing_clusters": differing });
            assert_eq!(e.ok("addax_lvol_get_difference", look).await, told);
        }
        let method = "addax_lvol_copy_difference";
        let part = |lvol: &str, base: Option<&str>, first: u64| json!({ "lvol_name": lvol, "base_name": base, "bdev_name": "T", "first_cluster": first, "max_clusters": 1 });
        e.refused(method, part("lvs/x", None, 0), -19, "No such device").await;
        e.refused(method, part("lvs/v", None, 0), -1, "Operation not permitted").await;
        let first = e.ok(method, part("lvs/s2", Some("lvs/s1"), 0)).await;
        assert_eq!(first, json!({ "next_cluster": 6, "clusters": 64, "copied_clusters": 1 }));
        let second = e.ok(method, part("lvs/s2", Some("lvs/s1"), 6)).await;
        assert_eq!((&second["next_cluster"], &second["copied_clusters"]), (&json!(7), &json!(1)));
        let last = e.ok(method, part("lvs/s2", Some("lvs/s1"), 7)).await;
        assert_eq!((&last["next_cluster"], &last["copied_clusters"]), (&json!(64), &json!(0)));
        let entry = e.entry("T");
        let read = e.app.core().call_async(DATA[0], move |core| {
            let (core, chan) = (core.clone(), entry.open(core).unwrap());
            async move { get(&core, &chan, 0, 7 * CLUSTER).await }
        });
        let held = read.await.unwrap().unwrap();
        assert!(held[..5 * CLUSTER].iter().all(|byte| *byte == 0) && held[5 * CLUSTER..] == bytes);

        // Rebase a volume that has no parent onto the snapshot.
        e.create("w", 4, true).await;
        assert_eq!(e.write(DATA[1], "w", CLUSTER_BLOCKS, pattern(9, 512)).await, Status::SUCCESS);
        let over = json!({ "lvol_name": "lvs/w", "parent_name": "lvs/s2", "max_clusters": 3 });
        assert_eq!(e.ok("addax_lvol_rebase", over.clone()).await, json!({ "clusters_left": 1 }));
        assert_eq!(e.ok("addax_lvol_rebase", over.clone()).await, json!({ "clusters_left": 0 }));
        e.refused("addax_lvol_rebase", over, -17, "File exists").await;
        let found = e.ok("bdev_get_bdevs", json!({ "name": "lvs/w" })).await[0].clone();
        assert_eq!(found["driver_specific"]["lvol"]["base_snapshot"], "s2");
        assert_eq!(e.read(DATA[0], "w", CLUSTER_BLOCKS, 512).await, pattern(9, 512));
        assert_eq!(e.read(DATA[0], "w", 5 * CLUSTER_BLOCKS, CLUSTER).await, vec![0; CLUSTER]);
    });
}

#[test]
fn a_label_of_any_length_replaces_the_previous_one() {
    engine(|e| async move {
        e.store(16).await;
        e.create("v", 1, true).await;
        let get = json!({ "lvol_name": "lvs/v" });
        assert_eq!(e.ok("addax_lvol_get_label", get.clone()).await, "");
        for label in ["ä".repeat(5000), "short".to_owned(), String::new()] {
            e.ok("addax_lvol_set_label", json!({ "lvol_name": "lvs/v", "label": label })).await;
            assert_eq!(e.ok("addax_lvol_get_label", get.clone()).await, label);
        }
    });
}

#[test]
fn only_the_addax_method_renames_a_snapshot() {
    engine(|e| async move {
        e.store(16).await;
        e.create("v", 1, true).await;
        e.snapshot("v", "s").await;
        let rename = json!({ "old_name": "lvs/s", "new_name": "t" });
        assert!(e.rpc("bdev_lvol_rename", rename.clone()).await.is_err());
        e.ok("addax_lvol_rename_snapshot", rename).await;
        let found = e.ok("bdev_get_bdevs", json!({ "name": "lvs/v" })).await;
        assert_eq!(found[0]["driver_specific"]["lvol"]["base_snapshot"], "t");
    });
}
