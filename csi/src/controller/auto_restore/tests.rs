//! Tables of the decisions. Every row changes a rebuilt cluster whose store has the backups `a1` and `a2` of `shop/db`.

use addax_api::claim::STORED_LABEL_STATUS;
use addax_api::description::VolumeDescription;
use addax_api::history::{Ancestor, BackupIdentity, sequence};
use addax_api::{Backup, BackupTarget};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::decide::{Step, View, Wait, decide, history_ends, next_step, sources};
use super::*;

const NOW: i64 = 1000;

type Change = fn(&mut View);

fn claim() -> ClaimName {
    ClaimName::parse("shop/db").unwrap()
}

fn time(second: i64) -> Time {
    Time(Timestamp::from_second(second).unwrap())
}

fn object<K: Resource<DynamicType = ()> + DeserializeOwned>(name: &str, mut fields: Value) -> K {
    fields["apiVersion"] = K::api_version(&()).into();
    fields["kind"] = K::kind(&()).into();
    fields["metadata"]["name"] = name.into();
    serde_json::from_value(fields).unwrap()
}

fn condition(type_: &str, status: &str, reason: &str) -> Value {
    json!({"type": type_, "status": status, "reason": reason, "message": "why", "lastTransitionTime": time(0)})
}

fn target(generation: i64, imported: i64) -> BackupTarget {
    let conditions = [condition("Available", "True", "Listed")];
    let status = json!({"importedGeneration": imported, "initialized": true, "conditions": conditions});
    let spec = json!({"url": "vfs:///store", "sync": generation.to_string()});
    object("default", json!({"metadata": {"generation": generation}, "spec": spec, "status": status}))
}

fn set(view: &mut View, type_: &str, status: &str) {
    let conditions = &mut view.target.as_mut().unwrap().status.as_mut().unwrap().conditions;
    conditions.retain(|found| found.type_ != type_);
    conditions.push(serde_json::from_value(condition(type_, status, "Reason")).unwrap());
}

fn uninitialize(view: &mut View) {
    view.target.as_mut().unwrap().status.as_mut().unwrap().initialized = false;
}

fn encrypt(view: &mut View) {
    view.target.as_mut().unwrap().spec.encryption_secret = "key".to_owned();
}

/// Splits a name such as `a2` into the UUID of a volume and the epoch in which the backup was taken.
fn point(name: &str) -> Ancestor {
    let (volume, epoch) = name.split_at(1);
    Ancestor { volume_uid: volume.to_owned(), sequence: sequence(epoch.parse().unwrap(), 1) }
}

/// Adds a complete backup of the volume `pvc-UUID` that was taken at second 100.
fn add<'a>(view: &'a mut View, name: &str, of: &str, ancestors: &[&str]) -> &'a mut Backup {
    let Ancestor { volume_uid, sequence } = point(name);
    let spec = json!({"volume": format!("pvc-{volume_uid}"), "storedName": format!("stored-{name}")});
    let ancestors = ancestors.iter().copied().map(point).collect();
    let identity = BackupIdentity { id: name.to_owned(), volume_uid, sequence, ancestors };
    let (namespace, pvc) = of.split_once('/').unwrap_or_default();
    let labels = json!({STORED_LABEL_STATUS: json!({"namespace": namespace, "pvcName": pvc}).to_string()});
    let status = json!({"state": "completed", "identity": identity, "labels": labels, "snapshotCreatedAt": time(100)});
    view.backups.push(object(name, json!({"spec": spec, "status": status})));
    view.backups.last_mut().unwrap()
}

fn add_unavailable(view: &mut View, volume: &str, reason: &str) {
    let status = json!({"state": "unavailable", "conditions": [condition("Ready", "False", reason)]});
    view.backups.push(object("unknown", json!({"spec": {"volume": volume}, "status": status})));
}

fn add_unreadable_volume(view: &mut View, volume: &str) {
    let status = json!({"conditions": [condition("Available", "False", "Unreadable")]});
    view.stored.push(object(volume, json!({"spec": {"backupTarget": "default", "volume": volume}, "status": status})));
}

fn labels(of: &str) -> Map {
    Map::from_iter(ClaimName::parse(of).map(|claim| (LABEL_CLAIM_HASH.to_owned(), claim_hash(&claim))))
}

/// A volume that was created for the claim `of`, and is bound to the claim `bound`.
fn volume(uuid: &str, of: &str, bound: &str, epoch: u64) -> Volume {
    let config = json!({"lineage": "l", "epoch": epoch, "configNumber": 1, "inSync": [], "minInSync": 1, "size": 1});
    let status = json!({"uuid": uuid, "config": config, "kubernetes": {"persistentVolumeClaim": bound}});
    object(&format!("pvc-{uuid}"), json!({"metadata": {"labels": labels(of)}, "spec": {"size": 1}, "status": status}))
}

fn add_trash(view: &mut View, saved: &Volume, deleted_at: i64) {
    let period = json!({"deletedAt": addax_api::trash::MicroTime(time(deleted_at).0), "expiresAt": time(NOW + 1)});
    let trash = json!({"uuid": saved.uuid(), "period": period, "volume": json!(saved).to_string()});
    let spec = json!({"volumeName": saved.name_any(), "nodeID": "n", "diskID": "d", "trash": trash});
    view.orphans.push(object("r", json!({ "spec": spec })));
}

fn add_orphan(view: &mut View, uuid: &str, of: &str, epoch: u64) {
    let description = VolumeDescription { labels: labels(of), ..VolumeDescription::default() }.to_json();
    let status = json!({"label": {"volumeUUID": uuid, "epoch": epoch, "description": description}});
    let spec = json!({"volumeName": format!("pvc-{uuid}"), "nodeID": "n", "diskID": "d"});
    view.orphans.push(object("r", json!({"spec": spec, "status": status})));
}

fn add_unread_orphan(view: &mut View, uuid: &str, created: i64) {
    add_orphan(view, uuid, "", 0);
    view.orphans[0].status = None;
    view.orphans[0].metadata.creation_timestamp = Some(time(created));
}

/// Adds a node whose disk holds the replica `r`.
fn add_disk(view: &mut View, node_is_ready: &str, reason: &str) {
    let disk = json!({"conditions": [condition("Ready", "True", reason)], "space": {"replicas": {"r": {}}}});
    let status = json!({"conditions": [condition("Ready", node_is_ready, "Ready")], "diskStatus": {"d": disk}});
    view.nodes.push(object("n", json!({"spec": {}, "status": status})));
}

fn rebuilt() -> View {
    let mut view = View { target: Some(target(1, 1)), now: time(NOW).0, ..View::default() };
    add(&mut view, "a1", "shop/db", &[]);
    add(&mut view, "a2", "shop/db", &[]);
    view
}

/// Checks rows whose outcome is the name of a backup, `empty`, or the reason to wait.
fn check(named: Option<&str>, rows: &[(&str, Change, std::result::Result<&str, Wait>)]) {
    for (what, change, expected) in rows {
        let mut view = rebuilt();
        change(&mut view);
        let chosen = decide(&view, &claim(), "pvc-z", named);
        let outcome = chosen.map(|chosen| chosen.map_or("empty", |backup| backup.metadata.name.as_deref().unwrap()));
        assert_eq!(outcome, *expected, "{what}");
    }
}

fn wait(reason: fn(String) -> Wait, text: &str) -> std::result::Result<&'static str, Wait> {
    Err(reason(text.to_owned()))
}

#[test]
#[rustfmt::skip]
fn rule_29_the_newest_backup_of_the_claim_follows_ancestry_across_volumes() {
    check(None, &[
        ("one volume", |_| {}, Ok("a2")),
        ("a second volume", |v| _ = add(v, "b1", "shop/db", &["a2"]), Ok("b1")),
        ("a third volume", |v| { add(v, "c1", "shop/db", &["b1", "a2"]); add(v, "b1", "shop/db", &["a2"]); }, Ok("c1")),
        ("the second volume's backups have expired", |v| _ = add(v, "c1", "shop/db", &["b1", "a2"]), Ok("c1")),
        ("a wrong clock", |v| add(v, "b1", "shop/db", &["a2"]).status.as_mut().unwrap().snapshot_created_at = Some(time(1)), Ok("b1")),
        ("a restore in another namespace", |v| _ = add(v, "b1", "other/db", &["a2"]), Ok("a2")),
        ("a later backup for another claim", |v| _ = add(v, "a3", "shop/db2", &[]), Ok("a2")),
        ("an unfinished backup", |v| add_unavailable(v, "pvc-a", "Unfinished"), Ok("a2")),
        ("an expired backup", |v| add_unavailable(v, "pvc-a", "Missing"), Ok("a2")),
        ("a backup that is being deleted", |v| v.backups[1].metadata.deletion_timestamp = Some(time(1)), Ok("a1")),
        ("a fork", |v| _ = add(v, "b1", "shop/db", &["a1"]), wait(Wait::Ambiguous, "a2 and b1")),
        ("an unrelated volume", |v| _ = add(v, "b1", "shop/db", &[]), wait(Wait::Ambiguous, "a2 and b1")),
        ("a corrupt newest backup", |v| _ = v.backups[1].labels_mut().insert("addax.io/corrupt".into(), "true".into()), wait(Wait::Corrupt, "a2")),
        ("a corrupt older backup", |v| _ = v.backups[0].labels_mut().insert("addax.io/corrupt".into(), "true".into()), Ok("a2")),
        ("a forged backup", |v| v.backups[1].status.as_mut().unwrap().conditions.push(serde_json::from_value(condition("Ambiguous", "True", "R")).unwrap()), wait(Wait::Forged, "a2")),
    ]);
}

#[test]
#[rustfmt::skip]
fn rule_42_no_claim_starts_empty_or_old_because_its_backup_could_not_be_looked_up() {
    check(None, &[
        ("an empty store", |v| v.backups.clear(), Ok("empty")),
        ("only another namespace's claim", |v| { v.backups.clear(); add(v, "b1", "other/db", &[]); }, Ok("empty")),
        ("only a volume without a claim", |v| { v.backups.clear(); add(v, "b1", "", &[]); }, Ok("empty")),
        ("a mistyped prefix", |v| { v.backups.clear(); uninitialize(v); }, Err(Wait::Uninitialized)),
        ("a mistyped prefix that a job has used", |v| { v.backups.clear(); uninitialize(v); add(v, "b1", "shop/web", &[]); }, Err(Wait::Uninitialized)),
        ("an uninitialized store with a backup", uninitialize, Ok("a2")),
        ("no target", |v| v.target = None, Err(Wait::NoTarget)),
        ("a deleted target", |v| v.target.as_mut().unwrap().metadata.deletion_timestamp = Some(time(1)), Err(Wait::NoTarget)),
        ("a suspended target", |v| v.target.as_mut().unwrap().spec.suspend = true, Err(Wait::Suspended)),
        ("a new target", |v| v.target.as_mut().unwrap().status = None, Err(Wait::Listing)),
        ("an unfinished import", |v| v.target = Some(target(1, 0)), Err(Wait::Listing)),
        ("an unreachable store, or a wrong key", |v| set(v, "Available", "False"), wait(Wait::Unavailable, "why")),
        ("a limited listing", |v| set(v, "Limited", "True"), wait(Wait::Limited, "why")),
        ("no key", |v| set(v, "HiddenBackups", "True"), wait(Wait::Hidden, "why")),
        ("older unencrypted backups", |v| { encrypt(v); set(v, "HiddenBackups", "True"); }, Ok("a2")),
        ("only unencrypted backups", |v| { v.backups.clear(); encrypt(v); set(v, "HiddenBackups", "True"); }, wait(Wait::Hidden, "why")),
        ("narrow credentials", |v| set(v, "HiddenBackups", "Unknown"), Ok("a2")),
        ("narrow credentials and no backup", |v| { v.backups.clear(); set(v, "HiddenBackups", "Unknown"); }, wait(Wait::Hidden, "why")),
        ("an unreadable backup of the claim", |v| add_unavailable(v, "pvc-a", "Unreadable"), wait(Wait::Unreadable, "pvc-a")),
        ("an unreadable backup of an unknown claim", |v| add_unavailable(v, "pvc-b", "Unreadable"), wait(Wait::Unreadable, "pvc-b")),
        ("an unreadable backup of another claim", |v| { add(v, "b1", "shop/web", &[]); add_unavailable(v, "pvc-b", "Unreadable"); }, Ok("a2")),
        ("an unreadable volume of the claim", |v| add_unreadable_volume(v, "pvc-a"), wait(Wait::Unreadable, "pvc-a")),
        ("an unreadable volume and no backup", |v| { v.backups.clear(); add_unreadable_volume(v, "pvc-b"); }, wait(Wait::Unreadable, "pvc-b")),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_claim_waits_while_the_cluster_may_hold_newer_data() {
    check(None, &[
        ("a retained or adopted volume", |v| v.volumes.push(volume("b", "shop/db", "", 1)), wait(Wait::Volume, "pvc-b")),
        ("a volume that is still bound", |v| v.volumes.push(volume("b", "", "shop/db", 1)), wait(Wait::Volume, "pvc-b")),
        ("a volume that only its backups identify", |v| v.volumes.push(volume("a", "", "", 2)), wait(Wait::Volume, "pvc-a")),
        ("a volume that has another claim now", |v| v.volumes.push(volume("a", "shop/db", "shop/old", 2)), Ok("a2")),
        ("another namespace's volume", |v| v.volumes.push(volume("b", "other/db", "", 1)), Ok("a2")),
        ("the trash", |v| add_trash(v, &volume("a", "shop/db", "", 2), 200), wait(Wait::Trash, "pvc-a")),
        ("the trash and a wrong clock", |v| add_trash(v, &volume("a", "shop/db", "", 2), 50), wait(Wait::Trash, "pvc-a")),
        ("the trash and no backup", |v| { v.backups.clear(); add_trash(v, &volume("b", "shop/db", "", 1), 200); }, wait(Wait::Trash, "pvc-b")),
        ("the trash and a rehearsal's backup", |v| { add(v, "b1", "shop/db", &["a2"]); add_trash(v, &volume("a", "shop/db", "", 2), 200); }, wait(Wait::Trash, "pvc-a")),
        ("a volume that was deleted before the backup", |v| add_trash(v, &volume("b", "shop/db", "", 1), 50), Ok("a2")),
        ("a deleted volume that was never opened", |v| add_trash(v, &volume("b", "shop/db", "", 0), 200), Ok("a2")),
        ("a failed attempt of this claim", |v| add_trash(v, &volume("z", "shop/db", "", 1), 200), Ok("a2")),
        ("another namespace's trash", |v| add_trash(v, &volume("b", "other/db", "", 1), 200), Ok("a2")),
        ("trash that is being erased", |v| { add_trash(v, &volume("a", "shop/db", "", 2), 200); v.orphans[0].spec.delete_data = true; }, Ok("a2")),
        ("an imported replica", |v| add_orphan(v, "a", "shop/db", 2), wait(Wait::Orphan, "pvc-a")),
        ("an imported replica without a label", |v| add_orphan(v, "a", "", 3), wait(Wait::Orphan, "pvc-a")),
        ("an imported replica and no backup", |v| { v.backups.clear(); add_orphan(v, "b", "shop/db", 1); }, wait(Wait::Orphan, "pvc-b")),
        ("an imported replica of an ancestor", |v| { add(v, "b1", "shop/db", &["a2"]); add_orphan(v, "a", "shop/db", 2); }, wait(Wait::Orphan, "pvc-a")),
        ("a replica that is older than the backup", |v| add_orphan(v, "a", "shop/db", 1), Ok("a2")),
        ("a replica that was never used", |v| add_orphan(v, "b", "shop/db", 0), Ok("a2")),
        ("another namespace's replica", |v| add_orphan(v, "b", "other/db", 1), Ok("a2")),
        ("an unreadable replica of the volume", |v| add_unread_orphan(v, "a", 0), wait(Wait::Orphan, "pvc-a")),
        ("a disk that is being imported", |v| add_disk(v, "True", "LvstoreFound"), wait(Wait::Disk, "n/d")),
        ("a replica without an object", |v| add_disk(v, "True", "Ready"), wait(Wait::Disk, "n/d")),
        ("a replica that is being read", |v| { add_disk(v, "True", "Ready"); add_unread_orphan(v, "b", NOW); }, wait(Wait::Disk, "n/d")),
        ("a replica that stays unreadable", |v| { add_disk(v, "True", "Ready"); add_unread_orphan(v, "b", 0); }, Ok("a2")),
        ("a known replica", |v| { add_disk(v, "True", "Ready"); v.replicas.insert("r".to_owned()); }, Ok("a2")),
        ("a failed disk", |v| add_disk(v, "True", "DeviceMissing"), Ok("a2")),
        ("a node that is down", |v| add_disk(v, "False", "Starting"), Ok("a2")),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_claim_can_name_any_of_its_own_backups_but_no_other() {
    check(Some("a1"), &[
        ("an older backup", |_| {}, Ok("a1")),
        ("a fork", |v| _ = add(v, "b1", "shop/db", &[]), Ok("a1")),
        ("the trash", |v| add_trash(v, &volume("a", "shop/db", "", 2), 200), Ok("a1")),
        ("a limited listing", |v| set(v, "Limited", "True"), Ok("a1")),
        ("an unreachable store", |v| set(v, "Available", "False"), wait(Wait::Unavailable, "why")),
        ("no such backup", |v| v.backups.clear(), wait(Wait::NoSuchBackup, "a1")),
        ("another namespace's backup", |v| { v.backups.clear(); add(v, "a1", "other/db", &[]); }, wait(Wait::NoSuchBackup, "a1")),
    ]);
    check(Some("stored-a1"), &[
        ("the name in the store", |_| {}, Ok("a1")),
        ("a name that two volumes have used", |v| add(v, "b1", "shop/db", &[]).spec.stored_name = "stored-a1".to_owned(), wait(Wait::NoSuchBackup, "stored-a1")),
    ]);
}

#[test]
fn a_choice_is_needed_only_once_unless_a_superseded_history_continues() {
    let mut view = rebuilt();
    add(&mut view, "b1", "shop/db", &[]);
    add(&mut view, "d1", "other/db", &[]);
    assert_eq!(history_ends(&view.backups, &claim()), [point("a2"), point("b1")]);
    add(&mut view, "c1", "shop/db", &["a2", "b1"]);
    assert_eq!(decide(&view, &claim(), "pvc-z", None).unwrap().unwrap().name_any(), "c1");
    add(&mut view, "a3", "shop/db", &[]);
    assert!(matches!(decide(&view, &claim(), "pvc-z", None), Err(Wait::Ambiguous(_))));
}

#[test]
fn a_lookup_needs_a_listing_that_began_after_it_and_cancels_none() {
    for (first, now, expected) in [
        ((1, 0), (1, 0), Step::Pause),
        ((1, 0), (1, 1), Step::Request),
        ((1, 1), (2, 1), Step::Pause),
        ((1, 1), (2, 2), Step::Decide),
        ((2, 1), (2, 2), Step::Request),
        ((1, 1), (3, 2), Step::Decide),
    ] {
        assert_eq!(next_step(&target(first.0, first.1), &target(now.0, now.1)), expected, "{first:?} {now:?}");
    }
    let mut moved = target(3, 2);
    moved.spec.url = "vfs:///other".to_owned();
    assert_eq!(next_step(&target(1, 1), &moved), Step::Restart);
    moved.spec.suspend = true;
    assert_eq!(next_step(&moved, &moved), Step::Decide);
}

#[test]
fn a_claim_asks_for_one_kind_of_start() {
    let empty = |value| (ANNOTATION_START_EMPTY, value);
    let named = (ANNOTATION_START_FROM, "a1");
    for (given, has_source, expected) in [
        (&[][..], false, Some(Request::Newest)),
        (&[], true, Some(Request::NoBackup)),
        (&[empty("true")], false, Some(Request::NoBackup)),
        (&[empty("false")], false, Some(Request::Newest)),
        (&[empty("yes")], false, None),
        (&[named], false, Some(Request::Named("a1"))),
        (&[named], true, None),
        (&[named, empty("true")], false, None),
    ] {
        let annotations: Map = given.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        assert_eq!(Request::parse(&annotations, has_source).ok(), expected, "{given:?}");
    }
}

#[test]
fn the_id_of_a_backup_is_accepted_only_in_a_namespace_that_may_restore_it() {
    let mut view = View::default();
    add(&mut view, "a1", "other/db", &[])
        .labels_mut()
        .insert(addax_api::claim::restore_label("shop"), "true".to_owned());
    add(&mut view, "a2", "other/db", &[]);
    for (claim, id, expected) in [("shop/db", "a1", true), ("shop/db", "a2", false), ("third/db", "a1", false)] {
        let found = decide::permitted(&view.backups, &ClaimName::parse(claim).unwrap(), id);
        assert_eq!(found.is_some(), expected, "{claim} {id}");
    }
}

/// Marks a backup as taken after the deletion of the claim `shop/db`.
fn release(backup: &mut Backup) {
    let label = json!({"namespace": "shop", "pvcName": "db", "lastPVCRefAt": time(1)});
    backup.status.as_mut().unwrap().labels = [(STORED_LABEL_STATUS.to_owned(), label.to_string())].into();
}

fn lose(backup: &mut Backup) {
    let status = backup.status.as_mut().unwrap();
    status.state = addax_api::backup::BackupState::Unavailable;
    status.conditions = vec![serde_json::from_value(condition("Ready", "False", "Missing")).unwrap()];
}

#[test]
fn rule_42_the_backups_of_a_retained_volume_count_until_the_claim_has_another_one() {
    check(
        None,
        &[
            ("the newest is of the retained volume", |view| release(add(view, "a3", "", &[])), Ok("a3")),
            ("retention has left no other", |view| view.backups.iter_mut().for_each(release), Ok("a2")),
            (
                "the retained volume was restored from an earlier one",
                |view| release(add(view, "b1", "", &["a2"])),
                Ok("b1"),
            ),
            (
                "the claim has a new volume",
                |view| {
                    add(view, "b1", "shop/db", &["a2"]);
                    release(add(view, "a3", "", &[]));
                },
                Ok("b1"),
            ),
        ],
    );
}

#[test]
fn rule_42_a_backup_that_has_disappeared_is_not_replaced_by_an_older_one() {
    check(
        None,
        &[
            ("the newest", |view| lose(&mut view.backups[1]), wait(Wait::Missing, "a2")),
            ("all", |view| view.backups.iter_mut().for_each(lose), wait(Wait::Missing, "a1")),
            ("an older one", |view| lose(&mut view.backups[0]), Ok("a2")),
            ("that of another claim", |view| lose(add(view, "b3", "other/db", &[])), Ok("a2")),
        ],
    );
}

#[test]
fn the_targets_of_the_claims_jobs_are_listed_too() {
    let named = |(name, read_only, suspend): (&str, bool, bool)| -> BackupTarget {
        object(name, json!({"spec": {"url": "vfs:///store", "readOnly": read_only, "suspend": suspend}}))
    };
    let targets = [
        ("default", false, false),
        ("foreign", true, false),
        ("lost", false, true),
        ("manual", false, false),
        ("offsite", true, false),
    ];
    let job =
        |name: &str| object(name, json!({"spec": {"task": "backup", "schedule": "0 1 * * *", "backupTarget": name}}));
    let jobs = ["default", "foreign", "lost", "offsite"].map(job);
    let mut planned = volume("z", "", "", 0);
    let labels = ["lost", "offsite"].map(|job| (format!("recurring-job.addax.io/{job}"), "enabled".to_owned()));
    planned.labels_mut().extend(labels);
    let expected = [("manual".to_owned(), false), ("offsite".to_owned(), true)];
    assert_eq!(sources("default", &targets.map(named), &jobs, &planned), expected.into());
}
