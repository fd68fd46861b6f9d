//! A snapshot class of type `backup`, and a restore in another cluster.

use std::path::Path;

use addax_proto::csi_v1 as pb;
use e2e::nvme_tcp::{HOST_NQN, Namespace};
use e2e::objects::wait;
use serde_json::json;
use tonic::{Code, Status};

use crate::calls::{MIB, Orchestrator, Pairs, map, of_snapshot, writer};

fn start(store: &Path) -> Orchestrator {
    let of = Orchestrator::start();
    of.cluster.cli(&["backup-target", "create", "vault", &format!("vfs://{}", store.display())]).unwrap();
    of
}

fn back_up(of: &Orchestrator, parameters: Pairs<'_>) -> Result<pb::Snapshot, Status> {
    let name = "nightly".to_owned();
    let source_volume_id = "data".to_owned();
    let request =
        pb::CreateSnapshotRequest { name, source_volume_id, parameters: map(parameters), ..Default::default() };
    Ok(of.answer(of.controller().create_snapshot(request))?.snapshot.unwrap())
}

pub fn with_disk<T>(of: &Orchestrator, volume: &str, access: impl FnOnce(&mut Namespace) -> T) -> T {
    let attach = ["volume", "attach", volume, "--node", "node-1", "--host-nqn", HOST_NQN, "--no-auth"];
    let found = &of.cluster.json(&attach).unwrap()[0];
    let address = format!("{}:{}", found["traddr"].as_str().unwrap(), found["trsvcid"]);
    let result =
        access(&mut Namespace::connect_at(address.parse().unwrap(), found["nqn"].as_str().unwrap(), 1).unwrap());
    of.cluster.cli(&["volume", "detach", volume, "--yes"]).unwrap();
    result
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_backup_outlives_its_volume_and_is_restored_in_another_cluster() {
    let store = tempfile::tempdir().unwrap();
    let data = vec![7; 4096];
    let of = start(store.path());
    of.create("data", 8, "block", &[]);
    with_disk(&of, "data", |disk| disk.write(1000, &data).unwrap());
    assert_eq!(back_up(&of, &[("type", "backup")]).unwrap_err().code(), Code::FailedPrecondition);

    let class = [("type", "backup"), ("backupTarget", "vault")];
    back_up(&of, &class).unwrap();
    of.delete("data").unwrap();
    let backup = wait(|| back_up(&of, &class).unwrap(), |backup| backup.ready_to_use);
    assert_eq!((backup.snapshot_id.as_str(), backup.size_bytes), ("backup://vault/data/nightly", 8 * MIB));
    of.objects.count("volumes", json!({}), 0);
    drop(of);

    let of = start(store.path());
    let request = pb::ListSnapshotsRequest { snapshot_id: backup.snapshot_id.clone(), ..Default::default() };
    let list = || of.answer(of.controller().list_snapshots(request.clone())).unwrap().entries;
    wait(list, |entries| entries.iter().any(|entry| entry.snapshot.as_ref().unwrap().ready_to_use));
    let restore = |id: &str| of.create_from("restored", 16, &writer("block"), &[], of_snapshot(id)).map(drop);
    assert_eq!(restore("backup://vault/data/other").unwrap_err().code(), Code::NotFound);
    restore(&backup.snapshot_id).unwrap();
    assert_eq!(with_disk(&of, "restored", |disk| disk.read(1000, 1).unwrap()), data);

    of.delete_snapshot(&backup.snapshot_id).unwrap();
    of.objects.count("backups", json!({}), 0);
    of.cluster.cli(&["backup-target", "sync", "vault"]).unwrap();
    assert_eq!(of.objects.list("backups", &json!({})), [] as [serde_json::Value; 0]);
}
