//! Volumes that are adopted from disks alone: after the loss of all other state, and from lvols without a label.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use e2e::cluster::{LocalCluster, Target};
use e2e::disks::show;
use e2e::engine::{Engine, rpc_at};
use e2e::objects::wait;
use engine_rpc::lvstore::LvstoreFormat;
use serde_json::{Value, json};

use crate::disks::refused;

/// The write logs of volumes and snapshots, by name. A log says what its volume or snapshot must hold.
pub struct Logs(tempfile::TempDir);

impl Logs {
    pub fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    pub fn of(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn copy(&self, from: &str, to: &str) {
        fs::copy(self.of(from), self.of(to)).unwrap();
    }

    /// Overwrites a part of the target's first 4 MiB.
    pub fn write(&self, target: &Target, name: &str) {
        let args = ["--phase", "write", "--rw", "randwrite", "--bs", "16k", "--range", "4M", "--size", "2M"];
        let done = target.verify(&self.of(name), &args).unwrap().finish().unwrap();
        assert_eq!(done.code, Some(0), "{done:#?}");
    }

    /// Writes, takes a snapshot, and writes again.
    pub fn snapshot(&self, cluster: &LocalCluster, target: &Target, volume: &str, name: &str) {
        self.write(target, volume);
        cluster.cli(&["snapshot", "create", volume, "--name", name]).unwrap();
        self.copy(volume, name);
        self.write(target, volume);
    }

    /// Checks a snapshot through a clone. Its blocks were written to the volume `origin`.
    pub fn check_snapshot(&self, cluster: &LocalCluster, name: &str, origin: &str) {
        let clone = format!("of-{name}");
        cluster.cli(&["volume", "create", &clone, "--from-snapshot", name, "--replicas", "1"]).unwrap();
        attach(cluster, &clone, origin).check(&self.of(name), &[]).unwrap();
    }
}

/// Attaches a volume whose blocks were written to the volume `origin`.
fn attach(cluster: &LocalCluster, volume: &str, origin: &str) -> Target {
    Target { volume: origin.to_owned(), ..cluster.attach(volume, "node-1", 60).unwrap() }
}

/// What must survive of an attached volume besides its data: settings, identity and snapshots.
fn identity(cluster: &LocalCluster, volume: &str, target: &Target) -> Value {
    let spec = cluster.volume(volume).unwrap()["spec"].take();
    let fields = ["size", "numberOfReplicas", "minInSync", "checksums", "writeThrough", "dataSource"];
    let subsystems = cluster.rpc("node-1", "nvmf_get_subsystems", Value::Null).unwrap();
    let subsystem = subsystems.as_array().unwrap().iter().find(|found| found["nqn"] == target.nqn.as_str()).unwrap();
    let snapshots = cluster.json(&["snapshot", "list", volume]).unwrap();
    let snapshots = snapshots.as_array().unwrap().iter().map(|snapshot| {
        let status = ["uuid", "createdAt", "parent", "size"].map(|field| &snapshot["status"][field]);
        (snapshot["metadata"]["name"].as_str().unwrap(), status)
    });
    json!({
        "spec": BTreeMap::from(fields.map(|field| (field, &spec[field]))),
        "host": [&subsystem["nqn"], &subsystem["serial_number"], &subsystem["namespaces"][0]["uuid"]],
        "snapshots": snapshots.collect::<BTreeMap<_, _>>(),
    })
}

/// The label of the volume's replica on a node, without the escapes of its nested JSON.
fn label(cluster: &LocalCluster, node: &str, volume: &str) -> String {
    let lvols = cluster.rpc(node, "bdev_lvol_get_lvols", Value::Null).unwrap();
    let is_meta = |name: &str| name.starts_with(volume) && name.ends_with("-meta");
    let meta = lvols.as_array().unwrap().iter().find(|lvol| is_meta(lvol["name"].as_str().unwrap())).unwrap();
    let label = cluster.rpc(node, "addax_lvol_get_label", json!({"lvol_name": meta["uuid"]})).unwrap();
    label.as_str().unwrap().replace('\\', "")
}

/// Deletes the cluster's directory except for the disk files, which get new nodes and names.
pub fn keep_only_disks(cluster: &LocalCluster, moves: &[(&str, PathBuf)]) {
    let aside = |node: &str| cluster.dir().with_file_name(node);
    for (node, _) in moves {
        fs::rename(cluster.disk_file(node), aside(node)).unwrap();
    }
    fs::remove_dir_all(cluster.dir()).unwrap();
    for (node, to) in moves {
        fs::create_dir_all(to.parent().unwrap()).unwrap();
        fs::rename(aside(node), to).unwrap();
    }
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rule_25_volumes_and_snapshots_are_adopted_from_shuffled_disks_alone() {
    let cluster = LocalCluster::up(3).unwrap();
    let logs = Logs::new();
    let mut before = BTreeMap::new();
    let mut detach = |volume: &'static str, target: &Target| {
        before.insert(volume, identity(&cluster, volume, target));
        cluster.cli(&["volume", "detach", volume]).unwrap();
    };

    let settings = ["--size", "16MiB", "--min-in-sync", "2", "--checksums=false", "--write-through"];
    cluster.cli(&[&["volume", "create", "source"], &settings[..]].concat()).unwrap();
    let target = attach(&cluster, "source", "source");
    logs.snapshot(&cluster, &target, "source", "base");
    detach("source", &target);
    cluster.cli(&["volume", "create", "linked", "--from-snapshot", "base"]).unwrap();
    logs.copy("base", "linked");
    let target = attach(&cluster, "linked", "source");
    logs.write(&target, "linked");
    detach("linked", &target);

    cluster.create("reverted", 16).unwrap();
    let target = attach(&cluster, "reverted", "reverted");
    logs.snapshot(&cluster, &target, "reverted", "first");
    logs.snapshot(&cluster, &target, "reverted", "abandoned");
    cluster.cli(&["volume", "detach", "reverted"]).unwrap();
    cluster.cli(&["snapshot", "revert", "reverted", "first", "--yes"]).unwrap();
    logs.copy("first", "reverted");
    let target = attach(&cluster, "reverted", "reverted");
    logs.write(&target, "reverted");
    detach("reverted", &target);

    // The replica on node-3 misses writes and a snapshot, and the volume is attached when everything stops.
    cluster.create("behind", 16).unwrap();
    let target = attach(&cluster, "behind", "behind");
    cluster.wait_healthy("behind", 3).unwrap();
    logs.snapshot(&cluster, &target, "behind", "early");
    cluster.kill_node("node-3").unwrap();
    logs.snapshot(&cluster, &target, "behind", "late");
    before.insert("behind", identity(&cluster, "behind", &target));
    // The name of a snapshot reaches the disks only after the snapshot has been taken.
    for node in ["node-1", "node-2"] {
        wait(|| label(&cluster, node, "behind"), |text| text.contains("\"late\""));
    }
    cluster.kill_all(|_| {}).unwrap();

    let renamed = cluster.disk_file("node-3").with_file_name("renamed");
    let one = cluster.disk_file("node-2");
    let two = renamed.clone();
    let three = cluster.disk_file("node-1");
    keep_only_disks(&cluster, &[("node-1", one), ("node-2", two), ("node-3", three)]);
    cluster.up_again().unwrap();

    let incomplete = refused(&cluster, &["volume", "adopt", "behind"]);
    assert!(incomplete.contains("may hold newer writes") && incomplete.contains("--lost behind-r-"), "{incomplete}");
    cluster.cli(&["disk", "import", "node-3", "renamed", "--file", renamed.to_str().unwrap()]).unwrap();
    let listed = cluster.json(&["volume", "adopt"]).unwrap();
    let found: Vec<_> = listed.as_array().unwrap().iter().map(|volume| volume["name"].as_str().unwrap()).collect();
    assert_eq!(found, ["behind", "linked", "reverted", "source"], "{listed:#}");
    assert!(cluster.cli(&["orphan", "ls"]).unwrap().contains("addax volume adopt"));

    // A new volume with an old name leaves the old data alone.
    cluster.cli(&["volume", "create", "reverted", "--size", "8MiB", "--no-wait"]).unwrap();
    cluster
        .wait("reverted", "on hold", |found| found["status"]["conditions"].to_string().contains("ExistingData"))
        .unwrap();
    assert!(refused(&cluster, &["volume", "adopt", "reverted"]).contains("another volume has that name"));
    cluster.cli(&["volume", "rm", "reverted", "--erase", "--yes"]).unwrap();

    cluster.cli(&["volume", "adopt", "--all"]).unwrap();
    for (volume, was) in &before {
        let target = attach(&cluster, volume, if *volume == "linked" { "source" } else { volume });
        target.check(&logs.of(volume), &[]).unwrap();
        cluster.wait_healthy(volume, 3).unwrap();
        assert_eq!(identity(&cluster, volume, &target), *was, "{volume}");
    }
    assert!(cluster.cli(&["snapshot", "tree", "source"]).unwrap().contains("(volume linked)"));
    let snapshots = [("base", "source"), ("first", "reverted"), ("abandoned", "reverted")];
    for (snapshot, origin) in snapshots.into_iter().chain([("early", "behind"), ("late", "behind")]) {
        logs.check_snapshot(&cluster, snapshot, origin);
    }
    assert_eq!(cluster.json(&["orphan", "ls"]).unwrap(), json!([]));
}

/// Writes a disk with an lvol and two snapshots, none of which has a label.
fn write_unlabeled_disk(path: &Path, lvol: &str, block_size: u32, logs: &Logs) {
    const NQN: &str = "nqn.2026-11.io.example:unlabeled";
    let mut engine = Engine::start(&["-s", "256"]).unwrap();
    fs::File::create(path).unwrap().set_len(1 << 30).unwrap();
    let call = |method: &str, params: Value| engine.rpc(method, params).unwrap();
    call("bdev_uring_create", json!({"name": "disk", "filename": path, "block_size": block_size}));
    call("bdev_lvol_create_lvstore", json!(LvstoreFormat::for_new_disk(1 << 30).create_params("disk", "s")));
    call("bdev_lvol_create", json!({"lvs_name": "s", "lvol_name": lvol, "size_in_mib": 16, "thin_provision": true}));
    let alias = format!("s/{lvol}");
    let address = engine.export(&alias, NQN, e2e::spdk::free_port().unwrap()).unwrap().to_string();
    let target = Target { address, nqn: NQN.to_owned(), volume: "data".to_owned(), namespace: None, cluster_dir: None };
    for name in ["monday", "tuesday"] {
        logs.write(&target, "data");
        call("bdev_lvol_snapshot", json!({"lvol_name": alias, "snapshot_name": format!("{lvol}-snap-{name}")}));
        logs.copy("data", name);
    }
    logs.write(&target, "data");
    assert!(engine.terminate().unwrap());
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn an_lvol_without_a_label_becomes_a_replicated_volume_with_its_snapshots() {
    const LVOL: &str = "pvc-1234-r-0a1b2c3d";
    let cluster = LocalCluster::up(2).unwrap();
    let logs = Logs::new();
    let path = logs.of("unlabeled-disk");
    write_unlabeled_disk(&path, LVOL, 4096, &logs);
    cluster.cli(&["disk", "import", "node-1", "old", "--file", path.to_str().unwrap()]).unwrap();

    for (lvol, why) in [
        (format!("node-1/old/{LVOL}-snap-monday"), "read-only snapshot"),
        ("node-1/old/absent".to_owned(), "no such lvol"),
    ] {
        let said = refused(&cluster, &["volume", "adopt", "data", "--lvol", &lvol]);
        assert!(said.contains(why), "{lvol}: {said}");
    }
    assert_eq!(show(&cluster, "node-1", "old")["status"]["unmanagedCount"], 3);

    cluster.cli(&["volume", "adopt", "data", "--lvol", &format!("node-1/old/{LVOL}"), "--replicas", "2"]).unwrap();
    let target = attach(&cluster, "data", "data");
    target.check(&logs.of("data"), &[]).unwrap();
    assert_eq!(cluster.wait_healthy("data", 2).unwrap()["spec"]["size"], 16 << 20);
    logs.write(&target, "data");

    // The rebuilt replica has the data and the snapshots too.
    cluster.cli(&["disk", "evict", "node-1", "old"]).unwrap();
    target.check(&logs.of("data"), &[]).unwrap();
    for snapshot in ["monday", "tuesday"] {
        logs.check_snapshot(&cluster, snapshot, "data");
    }

    // With one disk left, the operator has to confirm the loss of the other replica.
    replace_cluster(&cluster, "node-2");
    let listed = cluster.json(&["volume", "adopt"]).unwrap();
    let missing = listed[0]["replicas"].as_array().unwrap().iter().find(|replica| replica["role"] == "missing");
    let adopt = ["volume", "adopt", "data", "--lost", missing.unwrap()["name"].as_str().unwrap()];
    refused(&cluster, &adopt);
    cluster.cli(&[&adopt[..], &["--yes-i-lose-writes", "data"]].concat()).unwrap();
    attach(&cluster, "data", "data").check(&logs.of("data"), &[]).unwrap();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn an_lvol_with_512_byte_blocks_is_adopted_and_moved_to_a_disk_with_4096_byte_blocks() {
    let cluster = LocalCluster::up(2).unwrap();
    let logs = Logs::new();
    let path = logs.of("unlabeled-disk");
    write_unlabeled_disk(&path, "small", 512, &logs);
    cluster.cli(&["disk", "import", "node-2", "old", "--file", path.to_str().unwrap()]).unwrap();
    cluster.cli(&["volume", "adopt", "data", "--lvol", "node-2/old/small"]).unwrap();
    let target = attach(&cluster, "data", "data");
    assert_eq!(crate::sectors::sector_size(&cluster, "data"), 512);
    target.check(&logs.of("data"), &[]).unwrap();
    logs.write(&target, "data");
    cluster.cli(&["disk", "evict", "node-2", "old"]).unwrap();
    target.check(&logs.of("data"), &[]).unwrap();
    logs.check_snapshot(&cluster, "monday", "data");
}

/// Replaces the cluster by a new one that has only the disk of one node.
fn replace_cluster(cluster: &LocalCluster, node: &str) {
    cluster.cli(&["down"]).unwrap();
    keep_only_disks(cluster, &[(node, cluster.disk_file(node))]);
    cluster.up_again().unwrap();
}

/// The end of the name of the snapshot that `spdk_tgt` takes.
const SNAPSHOT_ID: &str = "6d1c0c5e6b6a4d578f0a2f6f2cbb7a10";

/// Lets `spdk_tgt` write a replica with one snapshot, as it did under an agent: without a label or a superblock.
fn write_spdk_tgt_disk(path: &Path, replica: &str, logs: &Logs) {
    const NQN: &str = "nqn.2026-11.io.example:spdk-tgt";
    let spdk = e2e::spdk::BareTarget::start(&e2e::spdk::tree()).unwrap();
    fs::File::create(path).unwrap().set_len(1 << 30).unwrap();
    let call = |method: &str, params: Value| rpc_at(&spdk.socket(), method, params).unwrap();
    call("bdev_aio_create", json!({"name": "disk", "filename": path, "block_size": 4096, "fallocate": true}));
    call("bdev_lvol_create_lvstore", json!({"bdev_name": "disk", "lvs_name": "s", "cluster_sz": 1 << 20}));
    for (name, mib) in [(replica.to_owned(), 16), (format!("{replica}-meta"), 4)] {
        let lvol = json!({"lvs_name": "s", "lvol_name": name, "size_in_mib": mib, "thin_provision": true});
        call("bdev_lvol_create", lvol);
    }
    let alias = format!("s/{replica}");
    let port = e2e::spdk::free_port().unwrap().to_string();
    let listener = json!({"trtype": "TCP", "adrfam": "IPv4", "traddr": "127.0.0.1", "trsvcid": port});
    call("nvmf_create_transport", json!({"trtype": "TCP"}));
    call("nvmf_create_subsystem", json!({"nqn": NQN, "serial_number": "ADDAX-TEST", "allow_any_host": true}));
    call("nvmf_subsystem_add_ns", json!({"nqn": NQN, "namespace": {"bdev_name": alias}}));
    call("nvmf_subsystem_add_listener", json!({"nqn": NQN, "listen_address": listener}));
    let address = format!("127.0.0.1:{port}");
    let target = Target { address, nqn: NQN.to_owned(), volume: "data".to_owned(), namespace: None, cluster_dir: None };
    logs.write(&target, "data");
    let snapshot = format!("{replica}-snap-{SNAPSHOT_ID}");
    call("bdev_lvol_snapshot", json!({"lvol_name": alias, "snapshot_name": snapshot}));
    logs.copy("data", "kept");
    logs.write(&target, "data");
    spdk.terminate().unwrap();
}

#[test]
#[ignore = "needs SPDK_DIR"]
fn spdk_tgt_is_rejected_and_its_replicas_are_imported_on_either_data_plane() {
    const REPLICA: &str = "data-r-0a1b2c3d";
    let spdk_tgt = e2e::spdk::tree().join("build/bin/spdk_tgt");
    for plane in ["builtin", "spdk"] {
        let cluster = LocalCluster::plan(1, &["--data-plane", plane]).unwrap();
        let logs = Logs::new();
        let path = logs.of("disk");
        write_spdk_tgt_disk(&path, REPLICA, &logs);
        let why = refused(&cluster, &["up", "--data-plane", spdk_tgt.to_str().unwrap()]);
        assert!(why.contains("spdk_tgt is not supported") && why.contains("--data-plane builtin"), "{why}");

        cluster.up_again().unwrap();
        let why = refused(&cluster, &["disk", "import", "node-1", "old", "--file", path.to_str().unwrap()]);
        assert!(why.contains("SPDK's format"), "{why}");
        cluster.cli(&["disk", "remove", "node-1", "old"]).unwrap();
        let disk = crate::formats::permit_import(&cluster, &path);
        for (volume, lvol) in [("data", REPLICA.to_owned()), ("kept", format!("{REPLICA}-snap-{SNAPSHOT_ID}"))] {
            let url = format!("{disk}?name={lvol}");
            let options = ["--import", &url, "--import-node", "node-1", "--replicas", "1"];
            cluster.cli(&[&["volume", "create", volume], &options[..]].concat()).unwrap();
            cluster.wait(volume, "loaded", |found| found["status"]["restore"]["phase"] == "restored").unwrap();
            attach(&cluster, volume, "data").check(&logs.of(volume), &[]).unwrap();
        }
    }
}
