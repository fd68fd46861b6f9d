//! The backup commands as operators use them: without a cluster, on stores that Longhorn wrote, and for standby volumes.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Output, Stdio};

use e2e::backups::{KnownVolume, backup_digest, digest, volume_digest};
use e2e::cluster::{LocalCluster, Random};
use e2e::objects::Objects;
use serde_json::{Value, json};
use tempfile::TempDir;
use test_servers::Minio;

/// Unpacks a store that Longhorn wrote. Returns its directory, its URL and its backups according to the manifest.
fn longhorn_store(name: &str) -> (TempDir, String, Vec<Value>) {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fixtures/backup-stores");
    let file = format!("{name}.tar.zst");
    let directory = tempfile::tempdir().unwrap();
    let mut tar = Command::new("tar");
    assert!(
        tar.args(["--zstd", "--no-same-owner", "-xf"])
            .arg(fixtures.join(&file))
            .current_dir(&directory)
            .status()
            .unwrap()
            .success()
    );
    let manifest: Value = serde_json::from_slice(&fs::read(fixtures.join("manifest.json")).unwrap()).unwrap();
    let store = manifest["stores"].as_array().unwrap().iter().find(|store| store["file"] == file).unwrap();
    let url = format!("vfs://{}", directory.path().display());
    (directory, url, store["backups"].as_array().unwrap().clone())
}

fn command(cluster: &LocalCluster, line: &str) -> Command {
    cluster.command(&line.split(' ').collect::<Vec<_>>()).unwrap()
}

fn cli(cluster: &LocalCluster, line: &str) -> String {
    cluster.cli(&line.split(' ').collect::<Vec<_>>()).unwrap()
}

#[track_caller]
fn assert_refused(output: &Output, words: &str) {
    assert!(output.status.code() == Some(1) && String::from_utf8_lossy(&output.stderr).contains(words), "{output:?}");
}

fn options(url: &str, backup: &Value) -> String {
    format!(
        "--target {url} --volume {} --backup {}",
        backup["volume"].as_str().unwrap(),
        backup["name"].as_str().unwrap()
    )
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_damaged_store_is_listed_verified_and_salvaged_without_a_cluster() {
    let unstarted = LocalCluster::plan(1, &[]).unwrap();
    let output = tempfile::tempdir().unwrap();
    let (store, url, backups) = longhorn_store("damaged");
    let run = |line: &str| command(&unstarted, line).current_dir(&output).output().unwrap();
    let all_but_records = ["-type", "f", "!", "-name", "addax-bad-blocks.json", "-printf", "%p %T@\n"];
    let files = || Command::new("find").arg(store.path()).args(all_but_records).output().unwrap().stdout;
    let before = files();
    let image = output.path().join("image");
    let listed: Vec<Value> = serde_json::from_slice(&run(&format!("backup ls --target {url} -o json")).stdout).unwrap();
    assert_eq!(listed.len(), backups.len());
    for backup in &backups {
        let export = format!("backup export {} --to image", options(&url, backup));
        let exported = run(&export);
        if backup["expect"] == "ok" {
            assert_eq!(digest(&fs::read(&image).unwrap()), backup["sha256"], "{exported:?}");
            assert_refused(&run(&export), "--force");
            fs::remove_file(&image).unwrap();
            continue;
        }
        assert_refused(&exported, &backup["bad_offset"].as_u64().map_or(String::new(), |at| format!("offset {at} ")));
        assert_eq!(fs::read_dir(&output).unwrap().count(), 0, "{backup}");
        if backup["bad_offset"].is_u64() {
            let salvaged = run(&format!("{export} --keep-going -o json"));
            assert_refused(&salvaged, "zeroes");
            assert_eq!(
                serde_json::from_slice::<Value>(&salvaged.stdout).unwrap()[0]["badOffsets"][0],
                backup["bad_offset"]
            );
            assert_eq!(fs::metadata(&image).unwrap().len(), backup["size"]);
            fs::remove_file(&image).unwrap();
        }
    }
    assert_eq!(files(), before, "a command changed more than the records of bad blocks");
    let after: Vec<Value> = serde_json::from_slice(&run(&format!("backup ls --target {url} -o json")).stdout).unwrap();
    assert_eq!([listed, after].map(|all| all.iter().any(|backup| backup["state"] == "corrupt")), [false, true]);
    assert_refused(&run(&format!("backup verify --target {url}")), "corrupt");
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn backups_of_longhorn_are_imported_and_restored_with_their_backing_image() {
    let cluster = LocalCluster::up(1).unwrap();
    let (_chain, url, backups) = longhorn_store("chain");
    let (_based, based_url, based) = longhorn_store("backing-image");
    let url_of = |url: &str, backup: &Value| {
        format!("{url}?backup={}&volume={}", backup["name"].as_str().unwrap(), backup["volume"].as_str().unwrap())
    };
    cli(&cluster, &format!("backup-target create old {url} --read-only"));
    cli(&cluster, &format!("backup-target create based {based_url}"));
    let last = backups.last().unwrap();
    cli(&cluster, &format!("volume create moved --from-backup {} --replicas 1 --frontend nbd", url_of(&url, last)));
    assert_eq!(volume_digest(&cluster, "moved").unwrap(), last["sha256"]);
    assert_eq!(crate::sectors::sector_size(&cluster, "moved"), 512);

    // The second backup zeroes a block of the image.
    let first = &based[0];
    let second = &based[1];
    let hash = "sha256_over_backing_image";
    cli(
        &cluster,
        &format!("volume create vm --from-backup {} --replicas 1 --frontend nbd", url_of(&based_url, second)),
    );
    assert_eq!(volume_digest(&cluster, "vm").unwrap(), second[hash]);
    let objects = Objects::of(&cluster.dir().join("kubeconfig")).unwrap();
    objects.status("backingimages/base-os", json!({"state": "ready"}));
    objects.status("backupbackingimages/base-os", json!({"state": "completed"}));
    assert_refused(&command(&cluster, "backup image rm base-os --target based --yes").output().unwrap(), "depends on");

    // A backup to an empty target stores the image, and only the three blocks that differ from it.
    let empty = tempfile::tempdir().unwrap();
    let empty_url = format!("vfs://{}", empty.path().display());
    cli(&cluster, &format!("backup-target create default {empty_url}"));
    cli(&cluster, "backup create vm --name own");
    objects.status("backups/own", json!({"backingImage": "base-os", "size": 6 << 20}));
    assert_eq!(backup_digest(&cluster, (&empty_url, &BTreeMap::new()), "vm", "own").unwrap(), second[hash]);
    assert!(cli(&cluster, "backup image create base-os").contains("completed"));

    cli(&cluster, &format!("volume restore vm --from-backup {} --yes", url_of(&based_url, first)));
    assert_eq!(volume_digest(&cluster, "vm").unwrap(), first[hash]);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_standby_volume_on_another_cluster_follows_with_read_only_credentials() {
    let minio = Minio::start();
    let mut random = Random::seeded();
    let url = minio.url();
    let reader = minio.read_only_credentials();
    let register = |cluster: &LocalCluster, credentials: &BTreeMap<String, String>, more: &str| {
        let line = format!("backup-target create default {url} --credentials-from-env{more}");
        let created = command(cluster, &line).envs(credentials).output().unwrap();
        assert!(created.status.success(), "{created:?}");
    };
    let primary = LocalCluster::up(1).unwrap();
    register(&primary, &minio.credentials(), "");
    let mut volume = KnownVolume::create(&primary, "data", 16, &["--replicas", "1"]).unwrap();
    volume.change(&primary, &mut random, &[0, 4, 5, 9], &[]).unwrap();
    cli(&primary, "backup create data --name first");
    volume.change(&primary, &mut random, &[9], &[4, 5]).unwrap();
    cli(&primary, "backup create data --name second");
    let size = |backup: &str| primary.json(&["backup", "show", backup]).unwrap()[0]["status"]["size"].take();
    assert_eq!([size("first"), size("second")], [6 << 20, 4 << 20]);
    drop(primary);

    let secondary = LocalCluster::up(1).unwrap();
    register(&secondary, &reader, " --read-only");
    cli(&secondary, "volume create data --from-backup first --standby --replicas 1 --frontend nbd");
    assert_refused(&command(&secondary, "volume attach data --node node-1").output().unwrap(), "standby");
    assert!(cli(&secondary, "volume activate data").contains("second"));
    assert_eq!(volume_digest(&secondary, "data").unwrap(), volume.digest());

    let serve = format!("backup serve --target {url} --volume data --backup second --listen 127.0.0.1:0");
    let mut server = command(&secondary, &serve).envs(&reader).stdout(Stdio::piped()).spawn().unwrap();
    let mut words =
        BufReader::new(server.stdout.take().unwrap()).split(b' ').map(|word| String::from_utf8(word.unwrap()).unwrap());
    let uri = words.find_map(|word| word.find("nbd://").map(|start| word[start..].to_owned()));
    let copied = Command::new("nbdcopy").args([&uri.unwrap_or_default(), "-"]).output();
    server.kill().unwrap();
    server.wait().unwrap();
    assert_eq!(digest(&copied.unwrap().stdout), volume.digest());
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_slow_backup_survives_a_move_and_a_cancelled_restore_is_undone() {
    let cluster = LocalCluster::up(2).unwrap();
    let store = tempfile::tempdir().unwrap();
    let objects = Objects::of(&cluster.dir().join("kubeconfig")).unwrap();
    let root = store.path().join("store");
    let mut random = Random::seeded();
    fs::create_dir(&root).unwrap();
    cli(&cluster, &format!("backup-target create default vfs://{} --compression none --limit 1", root.display()));
    let mut volume = KnownVolume::create(&cluster, "data", 32, &["--replicas", "2"]).unwrap();
    let all: Vec<usize> = (0..32).collect();
    volume.change(&cluster, &mut random, &all, &[]).unwrap();
    let backed_up = volume.digest();
    cli(&cluster, "volume attach data --node node-2");
    cli(&cluster, "backup create data --name slow --no-wait");
    objects.status("backups/slow", json!({"state": "inProgress"}));
    cli(&cluster, "volume detach data");
    volume.change(&cluster, &mut random, &all, &[]).unwrap();
    objects.status("backups/slow", json!({"state": "completed"}));

    cli(&cluster, "volume restore data --from-backup slow --yes --no-wait");
    e2e::objects::wait(
        || cluster.volume("data").unwrap()["status"]["restore"]["progress"].as_u64(),
        |done| *done > Some(0),
    );
    cli(&cluster, "volume restore data --cancel");
    assert_eq!(volume_digest(&cluster, "data").unwrap(), volume.digest());

    // An unmounted target looks empty. Its backups stay listed, and are usable again when it returns.
    fs::rename(root.join("backupstore"), store.path().join("away")).unwrap();
    cli(&cluster, "backup-target set default --limit 0");
    objects.status("backups/slow", json!({"state": "unavailable"}));
    fs::rename(store.path().join("away"), root.join("backupstore")).unwrap();
    cli(&cluster, "backup-target sync default");
    objects.status("backups/slow", json!({"state": "completed"}));
    cli(&cluster, "volume restore data --from-backup slow --yes");
    assert_eq!(volume_digest(&cluster, "data").unwrap(), backed_up);
}
