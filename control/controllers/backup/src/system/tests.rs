//! The plans of system backups and restores, and the sanitizing of documents.

use addax_api::backup_target::DEFAULT;
use addax_api::restore::{RestorePhase, RestoreStatus};
use addax_api::system_restore::{SystemRestoreState, SystemRestoreStatus};
use addax_api::{SystemRestore, SystemRestoreSpec, Time};
use serde_json::{Value, json};

use super::*;
use crate::observed::Listing;
use crate::recurring::tests::{at, backup, cluster, namesake, system_backup, writes};

fn parse(document: &Value) -> Value {
    json!(Document::parse(document.to_string().as_bytes()).unwrap().for_cluster("new", "s"))
}

#[test]
fn the_policy_selects_the_volumes_to_back_up() {
    let mut observed = cluster(&["a", "b", "c", "d", "e", "f", "g"]);
    observed.backups.insert(backup("old", 6, BackupState::Completed));
    for (policy, expected) in
        [(VolumeBackups::Always, "abcde"), (VolumeBackups::IfNotPresent, "bcdef"), (VolumeBackups::Disabled, "")]
    {
        let mut system = system_backup("s", 10, BackupState::Pending);
        system.spec.volume_backups = policy;
        observed.system_backups.insert(system);
        let created = writes(&observed, &Key::SystemBackup("s".to_owned()), 10).0;
        assert_eq!(
            created.iter().map(|backup| backup["spec"]["volume"].as_str().unwrap()).collect::<String>(),
            expected
        );
    }
}

#[test]
fn the_backup_of_a_namesake_does_not_cover_a_volume() {
    let mut observed = cluster(&["a"]);
    let mut system = system_backup("s", 10, BackupState::Pending);
    system.spec.volume_backups = VolumeBackups::IfNotPresent;
    observed.backups.insert(namesake("other", 6));
    assert!(gaps(&observed, &system).ends_with("cannot be restored: a"));
    observed.system_backups.insert(system);
    assert_eq!(writes(&observed, &Key::SystemBackup("s".to_owned()), 10).0[0]["spec"]["volume"], "a");
}

#[test]
fn a_system_restore_never_falls_back_to_a_namesake() {
    let stored = |name: &str, id: &str, volume: &str, sequence| pb::BackupInfo {
        name: name.to_owned(),
        id: id.to_owned(),
        volume_uid: volume.to_owned(),
        sequence,
        complete: true,
        ..Default::default()
    };
    let mut listed = pb::VolumeInfo { backups: vec![stored("b1", "new", "namesake", 9)], ..Default::default() };
    let mut volume = cluster(&["a"]).volumes.remove("a").unwrap();
    let wanted = BackupReference { id: "old".to_owned(), ..backup("b1", 0, BackupState::Completed).reference() };
    volume.spec.from_backup = Some(wanted.clone());
    assert_eq!(transfer::choose_backup(&mut volume, &listed), None);
    assert_eq!(volume.spec.from_backup, Some(wanted));
    listed.backups.push(stored("b0", "own", "a", 1));
    assert!(transfer::choose_backup(&mut volume, &listed).is_some());
    assert_eq!(volume.spec.from_backup.unwrap().id, "own");
}

#[test]
fn a_replaced_system_backup_becomes_unavailable_and_its_namesake_is_imported() {
    let mut observed = cluster(&[]);
    let mut own = system_backup("s1", 0, BackupState::Completed);
    own.status.as_mut().unwrap().stored_uid = "s1".to_owned();
    observed.system_backups.insert(own);
    let labels = [(STORED_UID.to_owned(), "other".to_owned())].into();
    let system_backups = vec![pb::SystemBackupInfo { name: "s1".to_owned(), labels, ..Default::default() }];
    observed.listings.insert(DEFAULT.to_owned(), Listing { system_backups, ..Listing::default() });
    let (created, patches, _) = writes(&observed, &Key::SystemCatalog(DEFAULT.to_owned()), 0);
    assert_eq!(created[0]["spec"]["storedName"], "s1");
    assert_eq!(patches[0]["status"]["state"], "unavailable");
}

#[test]
fn a_failed_volume_backup_is_replaced_by_an_earlier_one_and_reported() {
    let mut observed = cluster(&["a", "b"]);
    let system = system_backup("s", 10, BackupState::InProgress);
    observed.backups.insert(backup("old", 6, BackupState::Completed));
    observed.backups.insert(backup(&volume_backup_name(&system, "a"), 10, BackupState::Failed));
    let sources: Vec<_> =
        Document::of(&observed, &system).volumes.into_iter().map(|volume| volume.spec.from_backup).collect();
    assert_eq!(sources, [Some(observed.backups.get("old").unwrap().reference()), None]);
    let gaps = gaps(&observed, &system);
    assert!(gaps.contains("cannot be restored: b;") && gaps.ends_with("are used: a"), "{gaps}");
}

#[test]
fn a_document_keeps_sector_sizes_but_not_the_credentials_in_urls() {
    let parameters = json!({"backingImageDataSourceParameters": r#"{"url": "https://me:secret@host/a?secret"}"#});
    let metadata =
        json!({"name": "a", "annotations": {"addax.io/csi-origin": json!({"parameters": parameters}).to_string()}});
    let document = json!({
        "format": 1,
        "backupTargets": [{"metadata": {"name": "a"}, "spec": {"url": "s3://key:secret@bucket/"}}],
        "backingImages": [{"metadata": {"name": "a"}, "spec": {"source": {"backup": {"name": "a"}}, "sectorSize": 4096}}],
        "volumes": [{"metadata": metadata, "spec": {"size": 1048576, "sectorSize": 512}}],
        "storageClasses": [{"metadata": {"name": "a"}, "provisioner": "csi.addax.io", "parameters": parameters}],
    });
    let stored = String::from_utf8(Document::parse(document.to_string().as_bytes()).unwrap().to_bytes()).unwrap();
    assert!(stored.matches("host/a").count() == 2 && !stored.contains("secret"), "{stored}");
    let restored = Document::parse(stored.as_bytes()).unwrap();
    assert_eq!(restored.backing_images[0].spec.sector_size, 4096);
    assert_eq!(restored.volumes[0].spec.sector_size, 512);
}

#[test]
fn rule_31_a_corrupt_backup_does_not_count_as_present() {
    let mut observed = cluster(&["a"]);
    let mut old = backup("old", 6, BackupState::Completed);
    let conditions = &mut old.status.get_or_insert_default().conditions;
    condition::set(conditions, CONDITION_READY, false, addax_api::backup::REASON_CORRUPT, "", at(7));
    observed.backups.insert(old);
    let mut system = system_backup("s", 10, BackupState::Pending);
    system.spec.volume_backups = VolumeBackups::IfNotPresent;
    assert!(gaps(&observed, &system).ends_with("cannot be restored: a"));
    observed.system_backups.insert(system);
    assert_eq!(writes(&observed, &Key::SystemBackup("s".to_owned()), 10).0[0]["spec"]["volume"], "a");
}

#[test]
fn a_document_is_sanitized_when_it_is_read() {
    let from = json!({"backupTarget": "old", "volume": "v", "backup": "b"});
    let spec = json!({"size": 1048576, "nodeID": "n", "trim": "t", "source": {"snapshot": "s"}, "adoption": {}, "fromBackup": from});
    let annotations =
        json!({"addax.io/csi-formatting": "u", "pv.kubernetes.io/bind-completed": "yes", "example.com/a": "b"});
    let metadata = |name: &str| json!({"name": name, "namespace": "app", "uid": "u", "finalizers": ["f"], "annotations": annotations});
    let volume = |name: &str, driver: &str, handle: &str| {
        let claim = json!({"namespace": "app", "name": "c", "uid": "u"});
        let spec =
            json!({"csi": {"driver": driver, "volumeHandle": handle}, "hostPath": {"path": "/"}, "claimRef": claim});
        json!({"metadata": metadata(name), "spec": spec})
    };
    let claim = |name: &str, volume: &str| json!({"metadata": metadata(name), "spec": {"volumeName": volume, "dataSource": {"kind": "k", "name": "n"}}});
    let target = |name: &str| json!({"metadata": {"name": name}, "spec": {"url": "vfs:///a"}});
    let document = parse(&json!({
        "format": 1,
        "backupTarget": "old",
        "settings": {"recovery-generation": "3", "default-replica-count": "2", "engine-isolation": ""},
        "backupTargets": [target("old"), target("other")],
        "recurringJobs": [{"metadata": {"name": "j"}, "spec": {"task": "backup", "schedule": "@daily", "backupTarget": "old", "runNow": "1"}}],
        "volumes": [{"metadata": metadata("v"), "spec": spec}],
        "storageClasses": [{"metadata": {"name": "foreign"}, "provisioner": "other"}],
        "persistentVolumes": [volume("p", "csi.addax.io", "v"), volume("foreign", "other", "v"), volume("stolen", "csi.addax.io", "w")],
        "persistentVolumeClaims": [claim("c", "p"), claim("d", "p"), claim("c", "stolen")],
    }));
    let counts = ["backupTargets", "storageClasses", "persistentVolumes", "persistentVolumeClaims"];
    assert_eq!(counts.map(|kind| document[kind].as_array().unwrap().len()), [1, 0, 1, 1]);
    assert_eq!(document["settings"], json!({"default-replica-count": "2"}));
    assert_eq!(document["backupTargets"][0]["spec"]["readOnly"], true);
    assert_eq!(document["backupTargets"][0]["spec"]["suspend"], true);
    assert_eq!(document["recurringJobs"][0]["spec"]["suspend"], true);
    assert_eq!(document["recurringJobs"][0]["spec"]["backupTarget"], "new");
    assert_eq!(document["volumes"][0]["spec"]["fromBackup"]["backupTarget"], "new");
    assert_eq!(document["persistentVolumes"][0]["spec"]["claimRef"], json!({"namespace": "app", "name": "c"}));
    assert_eq!(
        document["persistentVolumeClaims"][0]["metadata"],
        json!({"name": "c", "namespace": "app", "annotations": {"example.com/a": "b"}})
    );
    for field in ["nodeID", "trim", "source", "adoption", "runNow", "hostPath", "dataSource", "uid", "finalizers"] {
        assert!(!document.to_string().contains(&format!("\"{field}\"")), "{field}");
    }
    assert!(Document::parse(br#"{"format": 2, "volumes": 1}"#).unwrap_err().contains("upgrade Addax"));
    assert!(Document::parse(b"{").unwrap_err().contains("corrupt"));
}

#[test]
fn a_deleted_backup_is_replaced_by_the_newest_complete_one() {
    let stored =
        [("b1", 1, true), ("b2", 2, true), ("b3", 3, false)].map(|(name, snapshot_created_unix_ms, complete)| {
            pb::BackupInfo {
                name: name.to_owned(),
                snapshot_created_unix_ms: snapshot_created_unix_ms * 1000,
                complete,
                volume_size_bytes: 1 << 30,
                ..Default::default()
            }
        });
    let stored = pb::VolumeInfo { backups: stored.into(), ..Default::default() };
    for (named, chosen, size) in [("b1", "b1", 1 << 20), ("b0", "b2", 1 << 30)] {
        let mut volume = cluster(&["a"]).volumes.remove("a").unwrap();
        volume.spec.from_backup = Some(backup(named, 0, BackupState::Completed).location());
        assert_eq!(transfer::choose_backup(&mut volume, &stored).is_some(), named != chosen);
        assert_eq!((volume.spec.from_backup.unwrap().backup.as_str(), volume.spec.size), (chosen, size));
    }
}

#[test]
fn a_listing_imports_system_backups_and_an_empty_one_deletes_nothing() {
    let mut observed = cluster(&[]);
    let key = Key::SystemCatalog(DEFAULT.to_owned());
    let system_backups = vec![pb::SystemBackupInfo { name: "s1".to_owned(), ..Default::default() }];
    observed.listings.insert(DEFAULT.to_owned(), Listing { system_backups, ..Listing::default() });
    assert_eq!(writes(&observed, &key, 0).0[0]["spec"]["storedName"], "s1");
    let mut imported = system_backup("s1", 0, BackupState::Unavailable);
    imported.spec.stored_name = "s1".to_owned();
    set_state(imported.status.as_mut().unwrap(), BackupState::Unavailable, "NotInStore", "", at(0));
    observed.system_backups.insert(imported);
    observed.listings.insert(DEFAULT.to_owned(), Listing::default());
    assert_eq!(writes(&observed, &key, 9).2, [""; 0]);
    observed
        .listings
        .insert(DEFAULT.to_owned(), Listing { non_empty: vec![at(1), at(2), at(3)], ..Listing::default() });
    assert_eq!(writes(&observed, &key, 9).2, ["s1"]);
}

#[test]
fn only_the_policy_delete_holds_a_system_backup_for_the_store() {
    let mut observed = cluster(&[]);
    let key = Key::SystemBackup("s".to_owned());
    for (policy, state, is_released) in [
        (DeletionPolicy::Retain, BackupState::Completed, true),
        (DeletionPolicy::Delete, BackupState::Failed, true),
        (DeletionPolicy::Delete, BackupState::Completed, false),
    ] {
        let mut system = system_backup("s", 0, state);
        system.spec.deletion_policy = policy;
        system.metadata.deletion_timestamp = Some(Time(at(1)));
        observed.system_backups.insert(system);
        assert_eq!(writes(&observed, &key, 1).1.contains(&json!({"metadata": {"finalizers": []}})), is_released);
    }
}

#[test]
fn a_system_restore_ends_with_its_volumes() {
    let mut observed = cluster(&["a", "unrelated"]);
    let key = Key::SystemRestore("r".to_owned());
    let mut request =
        SystemRestore::new("r", SystemRestoreSpec { system_backup: "s".to_owned(), instant_restore: false });
    request.status =
        Some(SystemRestoreStatus { state: SystemRestoreState::Restoring, volumes: 1, ..Default::default() });
    observed.system_restores.insert(request);
    for (phase, state) in [
        (RestorePhase::Restoring, json!(null)),
        (RestorePhase::Failed, json!("failed")),
        (RestorePhase::Restored, json!("completed")),
    ] {
        let mut volume = observed.volumes.get("a").unwrap().clone();
        volume.labels_mut().insert(LABEL_SYSTEM_BACKUP.to_owned(), "s".to_owned());
        let restore = RestoreStatus { phase, initialized: phase == RestorePhase::Restored, ..Default::default() };
        volume.status.get_or_insert_default().restore = Some(restore.into());
        observed.volumes.insert(volume);
        assert_eq!(writes(&observed, &key, 0).1[0]["status"]["state"], state);
    }
}

#[test]
fn a_document_with_too_many_objects_or_values_is_rejected() {
    let classes = json!({"format": 1, "storageClasses": vec![json!({}); 1001]}).to_string();
    assert!(Document::parse(classes.as_bytes()).unwrap_err().contains("1001 StorageClasses"));
    assert!(document::check_limits(&b"{},".repeat(1 << 21)).unwrap_err().contains("values"));
}

#[test]
fn a_suspended_target_is_not_listed_and_a_restore_reports_that_it_waits_for_it() {
    let mut observed = cluster(&["a"]);
    let mut target = observed.target(DEFAULT).unwrap().clone();
    target.spec.suspend = true;
    observed.targets.insert(target);
    let actions = crate::plan::plan(&observed, &Key::Target(DEFAULT.to_owned()), at(0)).actions;
    let [crate::plan::Action::Patch { patch, .. }] = &actions[..] else { panic!("{actions:?}") };
    assert_eq!(patch["status"]["conditions"][0]["reason"], "Suspended");

    let mut volume = observed.volumes.get("a").unwrap().clone();
    volume.labels_mut().insert(LABEL_SYSTEM_BACKUP.to_owned(), "s".to_owned());
    volume.spec.from_backup = Some(backup("b", 0, BackupState::Completed).location());
    observed.volumes.insert(volume);
    let mut request =
        SystemRestore::new("r", SystemRestoreSpec { system_backup: "s".to_owned(), instant_restore: false });
    request.status =
        Some(SystemRestoreStatus { state: SystemRestoreState::Restoring, volumes: 1, ..Default::default() });
    observed.system_restores.insert(request);
    let patches = writes(&observed, &Key::SystemRestore("r".to_owned()), 0).1;
    assert_eq!(patches[0]["status"]["conditions"][0]["reason"], "TargetSuspended");
}

#[test]
fn a_volume_that_is_being_restored_in_place_is_reported() {
    let mut observed = cluster(&["a"]);
    let mut volume = observed.volumes.remove("a").unwrap();
    volume.status.get_or_insert_default().restore.get_or_insert_default().incomplete = true;
    observed.volumes.insert(volume);
    observed.backups.insert(backup("old", 6, BackupState::Completed));
    let mut system = system_backup("s", 10, BackupState::Pending);
    system.spec.volume_backups = VolumeBackups::Always;
    observed.system_backups.insert(system);
    let patches = writes(&observed, &Key::SystemBackup("s".to_owned()), 10).1;
    assert!(json!(patches).to_string().contains("have no new backup: a"), "{patches:?}");
}

#[test]
fn a_target_whose_name_now_denotes_the_store_of_the_document_is_renamed() {
    let from = json!({"backupTarget": "new", "volume": "v", "backup": "b"});
    let job = json!({"task": "backup", "schedule": "@daily", "backupTarget": "new"});
    let document = parse(&json!({
        "format": 1,
        "backupTarget": "old",
        "backupTargets": [{"metadata": {"name": "new"}, "spec": {"url": "vfs:///a"}}],
        "recurringJobs": [{"metadata": {"name": "j"}, "spec": job}],
        "volumes": [{"metadata": {"name": "v"}, "spec": {"size": 1048576, "fromBackup": from}}],
    }));
    let renamed = document["backupTargets"][0]["metadata"]["name"].as_str().unwrap();
    assert!(renamed.starts_with("new-"));
    assert_eq!(document["recurringJobs"][0]["spec"]["backupTarget"], renamed);
    assert_eq!(document["volumes"][0]["spec"]["fromBackup"]["backupTarget"], renamed);
}
