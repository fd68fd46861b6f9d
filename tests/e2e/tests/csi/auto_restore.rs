//! A claim comes back from its newest backup, in the same cluster and in a rebuilt one.

use addax_proto::csi_v1 as pb;
use e2e::objects::wait;
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::backups::with_disk;
use crate::calls::{MIB, Orchestrator, map, writer};

/// Provisions a volume for the claim `db` of a namespace. Like the provisioner, it repeats a call that has met a disk
/// which was still being read.
fn provision(of: &Orchestrator, volume: &str, namespace: &str) -> Result<Value, Status> {
    let request = pb::CreateVolumeRequest {
        name: volume.to_owned(),
        capacity_range: Some(pb::CapacityRange { required_bytes: 8 * MIB, limit_bytes: 0 }),
        volume_capabilities: vec![writer("block")],
        parameters: map(&[
            ("restoreFromBackupTarget", "default"),
            ("csi.storage.k8s.io/pvc/namespace", namespace),
            ("csi.storage.k8s.io/pvc/name", "db"),
        ]),
        ..Default::default()
    };
    let create = || of.answer(of.controller().create_volume(request.clone()));
    wait(create, |created| !created.as_ref().is_err_and(|status| status.message().contains("still being read")))?;
    Ok(of.objects.get(&format!("volumes/{volume}"))["spec"].clone())
}

/// The output of `addax status` as one line. Its exit code reports the warnings.
fn status(of: &Orchestrator) -> String {
    let output = of.cluster.command(&["status"]).unwrap().output().unwrap().stdout;
    String::from_utf8(output).unwrap().split_whitespace().collect::<Vec<_>>().join(" ")
}

#[track_caller]
fn assert_waits(of: &Orchestrator, volume: &str, reason: &str) {
    let error = provision(of, volume, "shop").unwrap_err();
    assert!(error.code() == Code::FailedPrecondition && error.message().contains(reason), "{error:?}");
    assert_eq!(of.objects.get(&format!("volumes/{volume}")), Value::Null);
    let status = status(of);
    assert!(status.contains("shop/db") && status.contains(reason), "{status}");
}

/// Writes a block, and backs the volume up as the job `nightly` would on Kubernetes. Returns the ID of the backup.
fn write_and_back_up(of: &Orchestrator, volume: &str, byte: u8) -> Value {
    with_disk(of, volume, |disk| disk.write(1000, &[byte; 4096]).unwrap());
    let labels = json!({"KubernetesStatus": json!({"namespace": "shop", "pvcName": "db"}).to_string()});
    let path = format!("backups/backup-{byte}");
    let metadata = json!({"labels": {"addax.io/recurring-job": "nightly"}});
    of.objects.create(&path, json!({"metadata": metadata, "spec": {"volume": volume, "labels": labels}}));
    wait(|| of.objects.get(&path), |backup| backup["status"]["state"] == "completed")["status"]["identity"]["id"]
        .clone()
}

fn first_byte(of: &Orchestrator, volume: &str) -> u8 {
    with_disk(of, volume, |disk| disk.read(1000, 1).unwrap()[0])
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_claim_comes_back_from_its_newest_backup_or_says_why_it_waits() {
    let directory = tempfile::tempdir().unwrap();
    let [store, typo, away] = ["store", "stoer", "away"].map(|name| directory.path().join(name));
    [&store, &typo].into_iter().for_each(|path| std::fs::create_dir(path).unwrap());
    let [url, mistyped] = [&store, &typo].map(|path| format!("vfs://{}", path.display()));
    let initialize = json!({"url": url, "notAfter": "2100-01-01T00:00:00Z"});
    let values = |url: &str| json!({"spec": {"url": url, "initialize": initialize}});

    let of = Orchestrator::start();
    assert_waits(&of, "first", "the target does not exist");
    of.objects.create("backuptargets/default", values(&url));
    assert_eq!(provision(&of, "first", "shop").unwrap()["fromBackup"], Value::Null);
    assert!(!status(&of).contains("cannot start from backup target"));
    let id = write_and_back_up(&of, "first", 1);

    of.delete("first").unwrap();
    of.objects.count("volumes", json!({}), 0);
    assert_waits(&of, "second", "volume first in the trash");
    of.cluster.cli(&["trash", "rm", "--all", "--yes"]).unwrap();
    let spec = provision(&of, "second", "shop").unwrap();
    assert_eq!((&spec["fromBackup"]["id"], &spec["instantRestore"]), (&id, &json!(true)));
    assert_eq!(first_byte(&of, "second"), 1);
    let newest = write_and_back_up(&of, "second", 2);
    assert_eq!(provision(&of, "second", "shop").unwrap()["fromBackup"]["id"], id);
    drop(of);

    let of = Orchestrator::start();
    of.objects.create("backuptargets/default", values(&mistyped));
    assert_waits(&of, "third", "is not initialized");
    assert_eq!(std::fs::read_dir(&typo).unwrap().count(), 0);
    of.cluster.cli(&["backup-target", "set", "default", "--url", &url]).unwrap();
    // The listing that has just succeeded does not count.
    std::fs::rename(&store, &away).unwrap();
    assert_waits(&of, "third", "the target is unavailable");
    std::fs::rename(&away, &store).unwrap();
    of.cluster.cli(&["backup-target", "sync", "default"]).unwrap();
    assert_eq!(provision(&of, "third", "shop").unwrap()["fromBackup"]["id"], newest);
    assert_eq!(first_byte(&of, "third"), 2);
    assert_eq!(provision(&of, "foreign", "other").unwrap()["fromBackup"], Value::Null);

    of.cluster.cli(&["backup-target", "take-over", "default", "--yes"]).unwrap();
    of.objects.count("backups", json!({"metadata": {"labels": {"addax.io/handed-over": "true"}}}), 2);
    of.cluster.cli(&["backup-target", "create", "other", &mistyped, "--initialize"]).unwrap();
    assert_eq!(of.objects.get("backuptargets/other")["status"]["initialized"], true);
}
