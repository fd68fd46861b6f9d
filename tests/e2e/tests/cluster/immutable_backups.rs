//! Backups in a MinIO bucket with object lock survive an attacker who has a node's credentials and the key.

use std::collections::BTreeSet;
use std::process::Command;

use addax_backup_store::target::{self, Credentials, Scope, Version};
use addax_backup_store::testing::MemoryVolume;
use addax_backup_store::{BackupRequest, Store, Transfer};
use e2e::backups::{KnownVolume, digest, volume_digest};
use e2e::cluster::{LocalCluster, Random};
use e2e::objects::{Objects, wait};
use jiff::Timestamp;
use serde_json::{Value, json};
use test_servers::Minio;

const BUCKET: &str = "immutable";

fn cli(cluster: &LocalCluster, line: &str) -> String {
    cluster.cli(&line.split(' ').collect::<Vec<_>>()).unwrap()
}

fn command(cluster: &LocalCluster, line: &str) -> Command {
    cluster.command(&line.split(' ').collect::<Vec<_>>()).unwrap()
}

#[track_caller]
fn succeed(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// The policy that the guide recommends.
fn policy() -> Value {
    let guide = include_str!("../../../../docs/tasks/lock-backups.md");
    let text = guide.split_once("```json\n").unwrap().1.split_once("```").unwrap().0;
    serde_json::from_str(&text.replace("BUCKET", BUCKET)).unwrap()
}

/// Prepares a request that Addax never sends.
fn curl(credentials: &Credentials, method: &str, path: &str) -> Command {
    let url = format!("{}/{BUCKET}/prod/{path}", credentials["AWS_ENDPOINTS"]);
    let mut curl = Command::new("curl");
    curl.args(["-sS", "--fail", "--noproxy", "*", "--max-time", "60", "-X", method, &url]);
    curl.args(["--aws-sigv4", "aws:amz:us-east-1:s3", "--user"]);
    curl.arg(format!("{}:{}", credentials["AWS_ACCESS_KEY_ID"], credentials["AWS_SECRET_ACCESS_KEY"]));
    curl.args(["-H", &format!("x-amz-security-token: {}", credentials["AWS_SESSION_TOKEN"])]);
    curl.args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
    curl
}

/// Removes a version. Returns whether the server agreed.
fn remove_version(credentials: &Credentials, version: &Version) -> bool {
    let mut curl = curl(credentials, "DELETE", &format!("{}?versionId={}", version.object.key, version.id));
    curl.args(["-H", "x-amz-bypass-governance-retention: true"]).output().unwrap().status.success()
}

/// Adds a version with a time in the past, or a delete marker if there is no data.
fn backdate(credentials: &Credentials, key: &str, data: Option<&[u8]>, time: Timestamp) {
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut curl = curl(credentials, if data.is_some() { "PUT" } else { "DELETE" }, key);
    if let Some(data) = data {
        std::fs::write(file.path(), data).unwrap();
        curl.args(["--data-binary", &format!("@{}", file.path().display())]);
    }
    succeed(curl.args(["-H", &format!("x-minio-source-mtime: {time}")]));
}

/// Removes every version that the server gives up, overwrites and hides every key, and forges the backup `first`. It does
/// so in the present, and again with the time `safe`.
async fn attack(url: &str, credentials: &Credentials, key: &str, safe: Timestamp) {
    let bucket = target::open(url, credentials).unwrap();
    let versions = bucket.versions("", Scope::Descendants, Timestamp::MAX).await.unwrap().versions;
    let (removed, kept): (Vec<_>, Vec<_>) = versions.iter().partition(|version| remove_version(credentials, version));
    assert!(!removed.is_empty() && !kept.is_empty(), "{removed:?} {kept:?}");
    let keys: BTreeSet<&str> = versions.iter().map(|version| version.object.key.as_str()).collect();
    let key_file = "addax-encrypted/key.bin";
    for key in keys.iter().filter(|key| **key != key_file) {
        bucket.put(key, "ransom".into()).await.unwrap();
        bucket.delete(key).await.unwrap();
    }
    let store = Store::new(bucket.clone(), Default::default()).with_key(key.parse().unwrap());
    let forged = MemoryVolume::new(vec![0xee; 16 << 20]);
    store.backup(&BackupRequest::new("data", "first", "forged"), &forged, &Transfer::default()).await.unwrap();
    let map = keys.iter().find(|key| key.ends_with("/backup_first.cfg")).unwrap();
    backdate(credentials, map, Some(&bucket.get(map, 1 << 20).await.unwrap()), safe);
    for key in &keys {
        backdate(credentials, key, Some(b"ransom"), safe);
        backdate(credentials, key, None, safe);
    }
    // The genuine version is then on the second page of a listing.
    for _ in 0..1010 {
        bucket.put(key_file, "ransom".into()).await.unwrap();
    }
    // On MinIO, an object hides all objects whose keys continue its key.
    for directory in ["addax-encrypted", "addax-encrypted/volumes"] {
        assert!(bucket.put(directory, "ransom".into()).await.is_err(), "the policy allows writing {directory}");
    }
}

fn lock_of(objects: &Objects, path: &str) -> Timestamp {
    let status = objects.status(path, json!({"state": "completed"}));
    assert_eq!(status["objectLock"]["mode"], "compliance", "{path}: {status}");
    status["objectLock"]["retainUntil"].as_str().unwrap().parse().unwrap()
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_new_cluster_restores_every_retained_backup_after_an_attack() {
    let minio = Minio::start();
    let url = format!("{}prod", minio.create_locked_bucket(BUCKET));
    let mut policy = policy();
    let node = minio.credentials_with(&policy.to_string());
    let directory = tempfile::tempdir().unwrap();
    let key_file = directory.path().join("backup.key");
    let options = format!("--credentials-from-env --key-file {}", key_file.display());
    let mut random = Random::seeded();

    let cluster = LocalCluster::up(1).unwrap();
    let objects = Objects::of(&cluster.dir().join("kubeconfig")).unwrap();
    cli(&cluster, &format!("backup generate-key {}", key_file.display()));
    let lock = "--object-lock compliance --lock-period 1d";
    for (line, words) in [
        (format!("backup-target create plain {} --credentials-from-env {lock}", minio.url()), "not have object lock"),
        (format!("backup-target create directory vfs:///backups {lock}"), "needs an s3:// URL"),
    ] {
        let refused = command(&cluster, &line).envs(minio.credentials()).output().unwrap();
        assert!(!refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains(words), "{refused:?}");
    }
    cli(&cluster, "backup-target rm plain");
    succeed(command(&cluster, &format!("backup-target create default {url} {options} {lock}")).envs(&node));

    // Each later backup shares blocks that only `deleted` has uploaded.
    let mut volume = KnownVolume::create(&cluster, "data", 16, &["--replicas", "1"]).unwrap();
    let mut retained = Vec::new();
    for (name, written) in [("deleted", &[0, 2, 4, 6, 9][..]), ("first", &[2]), ("second", &[4, 12]), ("third", &[2])] {
        volume.change(&cluster, &mut random, written, &[]).unwrap();
        cli(&cluster, &format!("backup create data --name {name}"));
        let incremental = objects.get(&format!("backups/{name}"))["status"]["incremental"] == true;
        assert_eq!(incremental, name != "deleted");
        retained.extend((name != "deleted").then(|| (name, volume.digest())));
    }
    cli(&cluster, "backup rm deleted --yes");
    volume.change(&cluster, &mut random, &[14], &[6, 7]).unwrap();
    cli(&cluster, "system-backup create system");

    // A longer period makes every lock due for its extension.
    let paths = ["backups/first", "backups/second", "backups/third", "systembackups/system"];
    let before = paths.map(|path| lock_of(&objects, path));
    cli(&cluster, "backup-target set default --object-lock compliance --lock-period 10d");
    for (path, before) in paths.into_iter().zip(before) {
        wait(|| lock_of(&objects, path), |until| *until > before);
    }
    let id = objects.get("backups/first")["status"]["identity"]["id"].as_str().unwrap().to_owned();
    drop((objects, cluster));

    let safe = Timestamp::from_second(Timestamp::now().as_second() + 1).unwrap();
    wait(Timestamp::now, |now| *now > safe);
    let actions = json!(["s3:DeleteObjectVersion", "s3:BypassGovernanceRetention"]);
    let more = json!({"Effect": "Allow", "Action": actions, "Resource": [format!("arn:aws:s3:::{BUCKET}/*")]});
    policy["Statement"].as_array_mut().unwrap().push(more);
    let key = std::fs::read_to_string(&key_file).unwrap();
    let attacker = minio.credentials_with(&policy.to_string());
    tokio::runtime::Runtime::new().unwrap().block_on(attack(&url, &attacker, &key, safe));

    let cluster = LocalCluster::up(1).unwrap();
    let objects = Objects::of(&cluster.dir().join("kubeconfig")).unwrap();
    let image = directory.path().join("image");
    let export = |more: &str| {
        let line = format!("backup export --target {url} --volume data --backup first --to {}{more}", image.display());
        command(&cluster, &line).envs(&node).env("ADDAX_ENCRYPTION_KEY", &key).output().unwrap()
    };
    assert!(!export("").status.success(), "the attack had no effect");
    let refused = export(&format!(" --as-of {safe}"));
    assert!(!refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains(&id), "{refused:?}");
    let exported = export(&format!(" --as-of {safe} --id {id}"));
    assert!(exported.status.success(), "{exported:?}");
    assert_eq!(digest(&std::fs::read(&image).unwrap()), retained[0].1);

    succeed(command(&cluster, &format!("backup-target create default {url} {options} --as-of {safe}")).envs(&node));
    for (name, expected) in retained {
        // The two versions of `first` are listed under names of their own.
        let wanted = match name {
            "first" => json!({"status": {"state": "completed", "identity": {"id": id}}}),
            _ => json!({"metadata": {"name": name}, "status": {"state": "completed"}}),
        };
        wait(|| objects.list("backups", &wanted), |found| found.len() == 1);
        let backup = objects.list("backups", &wanted)[0]["metadata"]["name"].as_str().unwrap().to_owned();
        cli(&cluster, &format!("volume create {name} --from-backup {backup} --replicas 1 --frontend nbd"));
        assert_eq!(volume_digest(&cluster, name).unwrap(), expected, "{name}");
    }
    let from = json!({"volume": "data", "backup": "first", "id": id});
    objects.create("volumes/chosen", json!({"spec": {"size": 16 << 20, "numberOfReplicas": 1, "fromBackup": from}}));
    objects.status("volumes/chosen", json!({"restore": {"phase": "restored", "restored": {"id": id}}}));
    objects.status("systembackups/system", json!({"state": "completed"}));
    cli(&cluster, "system-backup restore system");
    assert_eq!(volume_digest(&cluster, "data").unwrap(), volume.digest());
}
