//! The data of backups and restores, for volumes with a history: discards, deleted snapshots, reverts and expansion.

use std::collections::BTreeMap;
use std::fs;

use addax_backup_store::Store;
use e2e::backups::{KnownVolume, backup_digest, digest, volume_digest};
use e2e::cluster::{LocalCluster, Random};
use e2e::objects::{Objects, wait};
use serde_json::{Value, json};

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn increments_restores_and_repairs_follow_the_history_of_a_volume() {
    let cluster = LocalCluster::up(1).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let objects = Objects::of(&cluster.dir().join("kubeconfig")).unwrap();
    let url = format!("vfs://{}", directory.path().display());
    let mut random = Random::seeded();
    let cli = |line: &str| cluster.cli(&line.split(' ').collect::<Vec<_>>()).unwrap();
    let exported = |backup: &str| backup_digest(&cluster, (&url, &BTreeMap::new()), "data", backup).unwrap();
    let back_up = |volume: &KnownVolume, name: &str, incremental: Value| {
        cli(&format!("backup create data --name {name}"));
        objects.status(&format!("backups/{name}"), json!({"incremental": incremental}));
        assert_eq!(exported(name), volume.digest(), "{name}");
    };
    cli(&format!("backup-target create default {url}"));
    let mut volume = KnownVolume::create(&cluster, "data", 15, &["--replicas", "1", "--isolation", "volume"]).unwrap();
    volume.change(&cluster, &mut random, &[0, 2, 3, 8, 14], &[]).unwrap();
    cli("snapshot create data --name early");
    let early = volume.clone();
    volume.change(&cluster, &mut random, &[0, 5], &[]).unwrap();
    back_up(&volume, "first", Value::Null);
    let mut first = volume.clone();

    // The next snapshot is on another branch, and one of its ancestors is deleted.
    cli("snapshot revert data early --yes");
    volume = early;
    volume.change(&cluster, &mut random, &[11], &[2, 3]).unwrap();
    cli("snapshot create data --name between");
    cli("volume expand data 21MiB");
    volume.data.resize(21 << 20, 0);
    volume.change(&cluster, &mut random, &[15, 20], &[]).unwrap();
    cli("snapshot rm between --yes");
    back_up(&volume, "second", json!(true));

    // The restore must hide the data of the snapshots, also beyond the end of the backup.
    cli("volume restore data --from-backup first --yes");
    first.data.resize(volume.data.len(), 0);
    assert_eq!(volume_digest(&cluster, "data").unwrap(), digest(&first.data));

    let store = Store::open(&url, &BTreeMap::new()).unwrap();
    let files = objects.runtime.block_on(store.target().list_all("backupstore")).unwrap();
    for block in files.iter().filter(|file| file.key.ends_with(".blk")) {
        fs::write(directory.path().join(&block.key), "damaged").unwrap();
    }
    // Whatever finds a bad block records it for all readers of the store.
    let create = ["volume", "create", "--from-backup", "second", "--replicas", "1", "--isolation", "volume"];
    cluster.cli(&[&create[..], &["failed"][..]].concat()).unwrap_err();
    assert!(objects.runtime.block_on(store.has_bad_blocks("data")).unwrap());
    let rejection = cluster.cli(&[&create[..], &["instant", "--instant"][..]].concat()).unwrap_err().to_string();
    assert!(rejection.contains("could never finish"), "{rejection}");
    cli("backup verify --volume data");
    assert_eq!(exported("second"), volume.digest());
    wait(|| cluster.rpc("node-1", "addax_nbd_get_exports", Value::Null).unwrap(), |exports| *exports == json!([]));
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn an_encrypted_target_needs_only_its_current_key() {
    let cluster = LocalCluster::up(1).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).display().to_string();
    let url = format!("vfs://{}", path("store"));
    let attempt = |line: &str| cluster.cli(&line.split(' ').collect::<Vec<_>>()).map_err(|error| error.to_string());
    let cli = |line: &str| attempt(line).unwrap();
    let exported = |key: Option<&str>| {
        let entry = key.map(|name| ("ADDAX_ENCRYPTION_KEY".to_owned(), fs::read_to_string(path(name)).unwrap()));
        let environment = BTreeMap::from_iter(entry);
        backup_digest(&cluster, (&url, &environment), "data", "first").map_err(|error| error.to_string())
    };
    fs::create_dir(path("store")).unwrap();
    for name in ["old", "new"] {
        cli(&format!("backup generate-key {}", path(name)));
    }
    attempt(&format!("backup generate-key {}", path("old"))).unwrap_err();
    cli(&format!("backup-target create default {url} --key-file {}", path("old")));
    let mut volume = KnownVolume::create(&cluster, "data", 4, &["--replicas", "1", "--isolation", "volume"]).unwrap();
    volume.change(&cluster, &mut Random::seeded(), &[0, 3], &[]).unwrap();
    cli("backup create data --name first");
    let roots = Vec::from_iter(fs::read_dir(path("store")).unwrap().map(|entry| entry.unwrap().file_name()));
    assert_eq!(roots, ["addax-encrypted"]);
    assert_eq!(exported(Some("old")), Ok(volume.digest()));
    assert!(exported(None).unwrap_err().contains("ADDAX_ENCRYPTION_KEY"));
    let refusal = attempt(&format!("backup-target set default --key-file {}", path("new"))).unwrap_err();
    assert!(refusal.contains("is wrong"), "{refusal}");
    cli(&format!("backup-target set default --key-file {}", path("old")));

    cli(&format!("backup-target rotate-key default --key-file {}", path("new")));
    assert!(exported(Some("old")).unwrap_err().contains("is wrong"));
    assert_eq!(exported(Some("new")), Ok(volume.digest()));
    cli("volume create copy --from-backup first --replicas 1 --isolation volume --frontend nbd");
    assert_eq!(volume_digest(&cluster, "copy").unwrap(), volume.digest());

    cli(&format!("backup-target create plain {url}"));
    let objects = Objects::of(&cluster.dir().join("kubeconfig")).unwrap();
    objects.says("backuptargets/plain", "HiddenBackups", "Encrypted", "with their key");
    cli(&format!("volume create other --from-backup {url}?backup=first&volume=data --replicas 1 --no-wait"));
    assert_eq!(cluster.volume("other").unwrap()["spec"]["fromBackup"]["backupTarget"], "default");
}
