//! Pins the wire format: exact encodings, strict requests and lenient responses.

#![allow(clippy::unwrap_used)]

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, from_value, json};

use super::*;

/// Checks that decoding and encoding reproduces the text, including the order of the fields.
fn round_trip<T: Serialize + DeserializeOwned>(value: &Value) -> T {
    let decoded: T = from_value(value.clone()).unwrap();
    assert_eq!(json!(decoded).to_string(), value.to_string());
    decoded
}

fn config() -> Value {
    json!({"lineage": "l", "epoch": 3, "engine_incarnation": "e", "config_number": 7, "in_sync": ["a"],
        "rebuilding": ["b"], "min_in_sync": 1, "size": 8192, "clean": true,
        "snapshots": {"version": 2, "last": "s", "replicas": ["a"], "head": "h", "headParent": "t"},
        "checkpoints": {"a": {"epoch": 3, "sequence": 8}}})
}

fn create() -> Value {
    json!({"name": "m", "uuid": "6ba7b810-9dad-11d1-80b4-00c04fd430c8", "block_size": 4096, "size_bytes": 8192,
        "volume": "v", "config": config(),
        "legs": [{"replica": "a", "bdev_name": "d", "meta_bdev_name": "t", "local": false}],
        "reverted": false, "outdated": false, "flushed": true, "hosts_must_detach": false,
        "options": {"checksums": true, "write_through": false}})
}

#[test]
fn config_converts_to_the_state_machine_and_back() {
    let wire: MirrorConfig = round_trip(&config());
    let parsed = wire.parse(4096).unwrap();
    assert_eq!(parsed.size_blocks, 2);
    assert_eq!(MirrorConfig::of(&parsed, 4096), wire);
}

#[test]
fn only_requests_omit_an_empty_head() {
    let config = MirrorConfig::default();
    assert_eq!(
        json!(config)["snapshots"],
        json!({"version": 0, "last": "", "replicas": [], "head": "", "headParent": ""})
    );
    assert_eq!(json!(RequestConfig(config))["snapshots"], json!({"version": 0, "last": "", "replicas": []}));
}

#[test]
fn requests_reject_unknown_fields_at_every_level() {
    round_trip::<request::CreateMirror>(&create());
    for path in ["", "/config", "/config/snapshots", "/config/checkpoints/a", "/legs/0", "/options"] {
        let mut value = create();
        value.pointer_mut(path).unwrap()["extra"] = json!(1);
        assert!(from_value::<MirrorConfig>(value["config"].clone()).is_ok(), "{path}");
        assert!(from_value::<request::CreateMirror>(value).is_err(), "{path}");
    }
}

#[test]
fn requests_reject_missing_fields_and_invalid_values() {
    let mut value = config();
    value.as_object_mut().unwrap().remove("rebuilding");
    assert!(from_value::<MirrorConfig>(value.clone()).is_ok());
    assert!(from_value::<RequestConfig>(value).is_err());
    let complete = |outcome: &str| json!({"name": "m", "update": 1, "outcome": outcome});
    for outcome in ["committed", "refused", "unknown"] {
        round_trip::<request::CompleteUpdate>(&complete(outcome));
    }
    assert!(from_value::<request::CompleteUpdate>(complete("other")).is_err());
    for verdict in ["eject", "eject_when_awaited"] {
        round_trip::<request::SetVerdict>(&json!({"name": "m", "round": 1, "verdict": verdict}));
    }
    let changed = json!({"name": "m", "replica": "a", "bdev_name": "d", "meta_bdev_name": "t", "changed": true});
    assert!(from_value::<request::AddLeg>(changed).is_err());
}

#[test]
fn events_keep_their_encoding() {
    for event in [
        json!({"type": "membership_update", "name": "m", "update": 7, "next": config(), "expect_config_number": 6,
            "reason": "start_rebuild"}),
        json!({"type": "mirror_state", "name": "m", "state": "stopped", "reason": "fenced"}),
        json!({"type": "leg", "name": "m", "replica": "a", "state": "rolled_back"}),
        json!({"type": "leg", "name": "m", "replica": "a", "state": "out", "reason": "write_failed"}),
        json!({"type": "progress", "name": "m", "replica": "a", "copied_blocks": 1, "total_blocks": 2}),
        json!({"type": "checkpoint", "name": "m"}),
        json!({"type": "scrub", "name": "m", "state": "over"}),
        json!({"type": "corruption", "name": "m", "replica": "a", "offset": 0, "length": 512, "outcome": "lost"}),
    ] {
        assert_eq!(round_trip::<Event>(&event).mirror(), Some("m"));
    }
}

#[test]
fn unknown_events_states_and_reasons_are_accepted() {
    let batch: EventBatch = from_value(json!({"next": 2, "events": [
        {"seq": 1, "type": "mirror_state", "name": "m", "state": "new", "reason": "new", "extra": 1},
        {"seq": 2, "type": "new", "name": "m"}]}))
    .unwrap();
    let known = Event::MirrorState { name: "m".into(), state: MirrorState::Unknown, reason: StateReason::Unknown };
    assert_eq!(batch, EventBatch { events: vec![known, Event::Unknown], next: 2, lost: false });
}

#[test]
fn an_nbd_export_is_strict_in_requests_and_lenient_in_responses() {
    let mut export = json!({"address": "/s", "name": "", "bdev_name": "b", "read_only": false, "connections": 1});
    round_trip::<frontend::NbdExportStatus>(&export);
    assert!(from_value::<frontend::NbdExport>(export.clone()).is_err());
    export["extra"] = json!(1);
    assert_eq!(from_value::<frontend::NbdExportStatus>(export).unwrap().export.address, "/s");
}

#[test]
fn cluster_numbers_may_be_any_whole_json_number() {
    let rebase =
        |max: Value| from_value::<lvol::Rebase>(json!({"lvol_name": "v", "parent_name": "p", "max_clusters": max}));
    assert_eq!(rebase(json!(1.0e3)).unwrap().max_clusters, 1000);
    assert!(rebase(json!(1.5)).is_err());
}

#[test]
fn a_method_without_a_result_responds_with_true() {
    assert_eq!(method::addax_mirror_delete.name, "addax_mirror_delete");
    assert_eq!(method::addax_mirror_delete.encode_result(&()), json!(true));
    method::addax_mirror_delete.decode_result(json!(true)).unwrap();
    method::addax_mirror_create.without_result().decode_result(json!("m")).unwrap();
    assert!(method::addax_mirror_create.decode_result(json!(true)).is_err());
}

#[test]
fn absent_parameters_of_spdk_methods_are_omitted() {
    let transport = spdk::Transport { trtype: "rdma".to_owned(), max_srq_depth: Some(8), ..Default::default() };
    assert_eq!(json!(transport), json!({"trtype": "rdma", "max_srq_depth": 8}));
    assert_eq!(json!(spdk::AllDisks {}), json!({}));
    round_trip::<lvol::CreateLvol>(&json!({"lvol_name": "v", "size_in_mib": 1, "thin_provision": true, "uuid": "u"}));
    round_trip::<lvstore::CreateLvstore>(&json!({"bdev_name": "d", "lvs_name": "s", "cluster_sz": 131_072,
        "clear_method": "unmap", "num_md_pages_per_cluster_ratio": 13, "addax_max_size": 1, "addax_journal_pages": 32,
        "addax_redundant": true}));
}
