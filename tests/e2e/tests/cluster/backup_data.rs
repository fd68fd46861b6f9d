//! The data of backups and restores, for volumes with a history: discards, deleted snapshots, reverts and expansion.

use std::collections::BTreeMap;
use std::fs;

use addax_backup_store::Store;
use e2e::backups::{KnownVolume, backup_digest, digest, volume_digest};
use e2e::cluster::{LocalCluster, Random};
use e2e::objects::{Objects, wait};
use serde_json::{Value, json};

#[test]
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
    cli("backup verify --volume data");
    assert_eq!(exported("second"), volume.digest());
    wait(|| cluster.rpc("node-1", "addax_nbd_get_exports", Value::Null).unwrap(), |exports| *exports == json!([]));
}
