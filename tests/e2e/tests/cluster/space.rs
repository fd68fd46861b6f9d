//! The account of a disk's space: what is promised, what a shortage causes, and which snapshots a disk drops (rules 27 and 41).
//!
//! The limit of a default disk is about 90 % of its size, and that of an added disk about 97 %.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use addax_api::node::{CONDITION_LOW_SPACE, DiskSpace, DiskStatus};
use addax_api::snapshot::CONDITION_DROPPED;
use addax_api::{Backup, Node, Replica, ResourceExt, SnapshotStatus, condition};
use addax_backup_store::Store;
use e2e::backups::{backup_digest, digest};
use e2e::cluster::{LocalCluster, Target};
use e2e::disks::{MIB, allocated, connect, mebibyte};
use e2e::nvme_tcp::Namespace;
use e2e::objects::{Objects, wait};
use nix::sys::signal::Signal;
use serde::de::DeserializeOwned;
use serde_json::json;
use tempfile::TempDir;

/// A cluster with small disks. Its methods panic on errors.
pub struct Rig {
    pub cluster: LocalCluster,
    pub api: Objects,
    /// The directory of the added disks and of the backup store.
    files: TempDir,
}

impl Rig {
    /// Starts `nodes` nodes, each with a default disk of `disk_mib` MiB.
    pub fn start(nodes: u32, disk_mib: u64) -> Self {
        let cluster = LocalCluster::up_with(nodes, &["--disk-size", &format!("{disk_mib}MiB")]).unwrap();
        let api = Objects::of(&cluster.dir().join("kubeconfig")).unwrap();
        Self { cluster, api, files: tempfile::tempdir().unwrap() }
    }

    /// Starts one node whose only disk, `old`, has no reserve besides the margin.
    fn with_added_disk(mib: u64) -> Self {
        let rig = Self::start(1, 64);
        rig.add_disk("node-1", "old", mib);
        rig.run("disk remove node-1 disk-1");
        rig
    }

    /// Runs a subcommand that must succeed.
    #[track_caller]
    pub fn run(&self, line: &str) {
        self.cluster.cli(&line.split_whitespace().collect::<Vec<_>>()).unwrap();
    }

    /// Returns the error output of a subcommand that must fail.
    pub fn refused(&self, line: &str) -> String {
        crate::disks::refused(&self.cluster, &line.split_whitespace().collect::<Vec<_>>())
    }

    /// Adds a disk file of `mib` MiB to a node.
    pub fn add_disk(&self, node: &str, disk: &str, mib: u64) {
        let file = self.files.path().join(disk);
        self.run(&format!("disk create {node} {disk} --file {} --size {mib}MiB", file.display()));
    }

    /// Creates the default backup target with more options, and returns its URL.
    pub fn create_target(&self, options: &str) -> String {
        let store = self.files.path().join("store");
        std::fs::create_dir(&store).unwrap();
        let url = format!("vfs://{}", store.display());
        self.run(&format!("backup-target create default {url} {options}"));
        url
    }

    /// Lists the objects of a kind. The path can have a query.
    pub fn list<K: DeserializeOwned>(&self, path: &str) -> Vec<K> {
        serde_json::from_value(self.api.get(path)["items"].take()).unwrap()
    }

    /// Returns the status of every disk, by `NODE/DISK`.
    pub fn disks(&self) -> BTreeMap<String, DiskStatus> {
        let mut disks = BTreeMap::new();
        for node in self.list::<Node>("nodes") {
            let name = node.name_any();
            let own = node.status.unwrap_or_default().disk_status;
            disks.extend(own.into_iter().map(|(disk, status)| (format!("{name}/{disk}"), status)));
        }
        disks
    }

    /// Checks that `addax status` warns about a disk.
    pub fn check_status_warns(&self, disk: &str) {
        let output = self.cluster.command(&["status"]).unwrap().output().unwrap();
        assert!(
            output.status.code() == Some(3) && String::from_utf8_lossy(&output.stdout).contains(disk),
            "{output:?}"
        );
    }

    /// Waits until the account of `NODE/DISK` satisfies a condition, and returns it.
    #[track_caller]
    fn await_space(&self, disk: &str, holds: impl Fn(&DiskSpace) -> bool) -> DiskSpace {
        let space = || self.disks().remove(disk).and_then(|status| status.space);
        wait(space, |space| space.as_ref().is_some_and(&holds)).unwrap()
    }

    /// Waits until `NODE/DISK` has the condition `LowSpace`, or does not.
    #[track_caller]
    fn await_low_space(&self, disk: &str, is_low: bool) {
        wait(
            || self.disks().remove(disk).unwrap().conditions,
            |all| condition::is_true(all, CONDITION_LOW_SPACE) == is_low,
        );
    }

    /// Creates a volume, connects to it, and writes generation 1 to its first `written` MiB.
    fn volume(&self, name: &str, mib: u64, replicas: u32, written: u64) -> Namespace {
        self.run(&format!("volume create {name} --size {mib}MiB --replicas {replicas}"));
        let mut host = connect(&self.cluster, name);
        write(&mut host, 0..written, 1);
        host
    }

    /// Detaches a volume, reverts it, and connects to it again.
    fn revert(&self, volume: &str, snapshot: &str) -> Namespace {
        self.run(&format!("volume detach {volume} --yes"));
        self.run(&format!("snapshot revert {volume} {snapshot} --yes"));
        connect(&self.cluster, volume)
    }

    /// Allows or forbids new replicas on nodes.
    fn allow_scheduling(&self, nodes: &[&str], is_allowed: bool) {
        nodes.iter().for_each(|node| self.run(&format!("node set {node} --allow-scheduling {is_allowed}")));
    }
}

/// Returns the data of a generation. Its mebibytes differ, so that a backup has to upload each of them.
fn pattern(mebibytes: Range<u64>, generation: u8) -> Vec<u8> {
    let stamped = |mib: u64| {
        let mut data = mebibyte(generation);
        data[..8].copy_from_slice(&mib.to_le_bytes());
        data
    };
    mebibytes.map(stamped).collect::<Vec<_>>().concat()
}

#[track_caller]
fn write(host: &mut Namespace, mebibytes: Range<u64>, generation: u8) {
    host.write(mebibytes.start * MIB, &pattern(mebibytes, generation)).unwrap();
    host.flush().unwrap();
}

#[track_caller]
fn check(host: &mut Namespace, mebibytes: Range<u64>, generation: u8) {
    let found = host.read(mebibytes.start * MIB, (mebibytes.end - mebibytes.start) * MIB).unwrap();
    assert!(found == pattern(mebibytes, generation), "the volume does not have the data of generation {generation}");
}

fn write_all(cluster: &LocalCluster, target: &Target, log: &str) {
    let args = ["--phase", "write", "--rw", "write", "--bs", "128k", "--qd", "4", "--size", "32M"];
    let done = target.verify(&cluster.dir().join(log), &args).unwrap().finish().unwrap();
    assert_eq!(done.code, Some(0), "{done:#?}");
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rule_27_snapshots_are_rejected_before_they_take_the_space_of_a_neighbour() {
    let cluster = LocalCluster::up_with(1, &["--disk-size", "256MiB"]).unwrap();
    let tenants = ["one", "two"];
    let targets = ["one", "two", "neighbour"].map(|volume| {
        cluster.cli(&["volume", "create", volume, "--size", "32MiB", "--replicas", "1"]).unwrap();
        cluster.attach(volume, "node-1", 60).unwrap()
    });
    let rejected = (0..4).find_map(|_| {
        tenants.iter().zip(&targets).for_each(|(volume, target)| write_all(&cluster, target, volume));
        std::thread::scope(|scope| {
            let taken = tenants.map(|volume| scope.spawn(|| cluster.cli(&["snapshot", "create", volume])));
            taken.into_iter().find_map(|thread| thread.join().unwrap().err())
        })
    });
    let rejected = rejected.expect("the disk cannot hold eight snapshots").to_string();
    // The snapshot also reserves its metadata.
    assert!(
        rejected.contains("needs 33 MiB on disk node-1/disk-1") && rejected.contains("`addax snapshot list`"),
        "{rejected}"
    );
    ["one", "two", "neighbour"].iter().zip(&targets).for_each(|(volume, target)| write_all(&cluster, target, volume));
    cluster.wait("neighbour", "showing its used space", |found| found["status"]["usedBytes"] == 32 << 20).unwrap();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rule_41_a_promised_disk_takes_backups_warns_and_is_relieved_by_a_new_disk() {
    const VOLUMES: [&str; 4] = ["v1", "v2", "v3", "v4"];
    let rig = Rig::start(1, 128);
    rig.create_target("");
    let _hosts = VOLUMES.map(|volume| rig.volume(volume, 24, 1, 14));

    // The unreserved space would suffice for only one guaranteed snapshot.
    for volume in VOLUMES {
        rig.api.create(&format!("backups/{volume}"), json!({"spec": {"volume": volume}}));
    }
    rig.api.count("backups", json!({"status": {"state": "completed"}}), VOLUMES.len());
    rig.await_low_space("node-1/disk-1", false);

    // The disk warns although more than half of it is free.
    rig.run("snapshot create v1 --name first");
    rig.await_low_space("node-1/disk-1", true);
    rig.check_status_warns("disk-1");

    rig.api.create("snapshots/second", json!({"spec": {"volume": "v2"}}));
    rig.api.says("snapshots/second", "Ready", "NoSpace", "droppable");
    rig.add_disk("node-1", "new", 128);
    rig.api.status("snapshots/second", json!({"ready": true, "droppable": null}));
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rule_41_a_nearly_full_disk_warns_and_one_move_relieves_it() {
    let rig = Rig::with_added_disk(64);
    let mut hosts = ["v1", "v2", "v3"].map(|volume| rig.volume(volume, 20, 1, 20));
    // About 5 % of the disk is free. `addax up` sets the same threshold for local clusters and plain hosts.
    rig.await_low_space("node-1/old", true);

    let names = |replicas: &[Replica]| replicas.iter().map(ResourceExt::name_any).collect::<BTreeSet<_>>();
    let before = names(&rig.list::<Replica>("replicas"));
    rig.add_disk("node-1", "new", 64);
    rig.run("setting set replica-auto-balance best-effort");
    rig.await_low_space("node-1/old", false);
    rig.await_space("node-1/new", |space| space.replicas.values().any(|replica| replica.stored >= 20 << 20));
    hosts.iter_mut().for_each(|host| check(host, 0..20, 1));

    let after = wait(|| rig.list::<Replica>("replicas"), |replicas| replicas.len() == 3);
    assert!(after.iter().all(|replica| replica.spec.move_to.is_none()), "{after:#?}");
    assert_eq!(names(&after).difference(&before).count(), 1, "{after:#?}");
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rule_41_a_fully_promised_disk_can_be_replaced_and_takes_writes_after_a_revert() {
    let rig = Rig::with_added_disk(64);
    let mut host = rig.volume("data", 30, 1, 30);
    rig.run("snapshot create data --name base");
    rig.add_disk("node-1", "new", 64);
    rig.run("disk evict node-1 old --timeout 120");
    check(&mut host, 0..30, 1);

    // The snapshot and the previous head leave no room for the new head.
    write(&mut host, 0..30, 2);
    host = rig.revert("data", "base");
    write(&mut host, 0..30, 3);
    check(&mut host, 0..30, 3);

    // The snapshot stores 30 MiB, of which the head has replaced 4.
    host = rig.revert("data", "base");
    write(&mut host, 0..4, 4);
    let stored = || allocated(&rig.cluster, "node-1", |_| true).iter().sum::<u64>();
    wait(stored, |bytes| *bytes == 34 << 20);
    rig.api.status("snapshots/base", json!({"allocatedBytes": 30 << 20, "freesBytes": 4 << 20}));
    rig.run("snapshot delete base --yes");
    wait(stored, |bytes| *bytes == 30 << 20);
    check(&mut host, 4..30, 1);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rule_41_a_fully_promised_disk_reverts_to_a_droppable_snapshot() {
    let rig = Rig::with_added_disk(64);
    let mut host = rig.volume("data", 60, 1, 40);
    rig.run("snapshot create data --name daily --droppable");
    write(&mut host, 0..10, 2);
    host = rig.revert("data", "daily");
    check(&mut host, 0..40, 1);
    write(&mut host, 0..60, 3);
    check(&mut host, 0..60, 3);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rule_41_an_eviction_keeps_the_last_holder_of_a_droppable_snapshot() {
    let rig = Rig::with_added_disk(64);
    let mut host = rig.volume("data", 50, 1, 40);
    rig.run("snapshot create data --name daily --droppable");
    rig.add_disk("node-1", "new", 64);
    rig.run("disk evict node-1 old --no-wait");
    rig.api.says("volumes/data", "ReplicaRemovalPending", "LastSnapshotReplica", "needs more free space");
    rig.run("snapshot delete daily --yes");
    rig.run("disk evict node-1 old --timeout 120");
    check(&mut host, 0..40, 1);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rule_41_a_fully_promised_disk_restores_a_backup_in_place() {
    let rig = Rig::with_added_disk(64);
    rig.create_target("");
    let mut host = rig.volume("data", 60, 1, 40);
    rig.run("backup create data --name nightly");
    write(&mut host, 0..10, 2);
    rig.run("volume detach data --yes");
    let refusal = rig.refused("volume restore data --from-backup nightly --yes");
    assert!(refusal.contains("--droppable"), "{refusal}");
    rig.run("volume restore data --from-backup nightly --yes --droppable");
    check(&mut connect(&rig.cluster, "data"), 0..40, 1);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rule_41_the_metadata_of_snapshots_is_promised() {
    const SNAPSHOTS: u8 = 24;
    const CLUSTER_BYTES: i64 = 128 << 10;
    let rig = Rig::with_added_disk(64);
    let mut host = rig.volume("data", 8, 1, 0);
    for number in 1..=SNAPSHOTS {
        host.write(0, &[number; 4096]).unwrap();
        rig.run("snapshot create data");
    }
    write(&mut host, 0..8, 1);
    let space = rig.await_space("node-1/old", |space| space.replicas.values().any(|one| one.next_snapshot >= 8 << 20));
    let snapshots: i64 = space.replicas.values().map(|replica| replica.snapshots).sum();
    assert!(snapshots >= i64::from(SNAPSHOTS) * (CLUSTER_BYTES + 4096), "{space:#?}");

    let fits = |mib: &i64| addax_api::space::reserved_bytes(mib << 20, CLUSTER_BYTES) <= space.limit - space.promised;
    let rest = (1..64_i64).rev().find(fits).unwrap().unsigned_abs();
    check(&mut rig.volume("rest", rest, 1, rest), 0..rest, 1);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rule_41_volumes_that_are_requested_together_get_all_their_replicas_or_none() {
    // Each disk has room for three replicas. An uneven placement can leave no three disks for a fourth volume.
    let rig = Rig::start(4, 128);
    for number in 0..12 {
        rig.api.create(&format!("volumes/v{number}"), json!({"spec": {"size": 35 << 20, "numberOfReplicas": 3}}));
    }
    let counts = || {
        let created = rig.api.list("volumes", &json!({"status": {"config": {}}})).len();
        (created, rig.api.list("replicas", &json!({})).len())
    };
    wait(counts, |(created, replicas)| *created >= 3 && *replicas == 3 * created);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rule_41_a_replica_moves_to_make_room_for_a_new_volume() {
    let rig = Rig::start(2, 128);
    let mut hosts = ["a", "b"].map(|name| rig.volume(name, 44, 1, 8));
    let refusal = rig.refused("volume create c --size 80MiB --replicas 2");
    assert!(refusal.contains("add a disk"), "{refusal}");
    rig.run("volume create c --size 80MiB --replicas 1 --timeout 120");
    hosts.iter_mut().for_each(|host| check(host, 0..8, 1));
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rule_41_a_rebuilt_replica_takes_no_space_for_a_snapshot_that_does_not_fit() {
    let rig = Rig::start(3, 64);
    rig.allow_scheduling(&["node-3"], false);
    let _host = rig.volume("data", 20, 2, 20);
    rig.run("snapshot create data --name large");
    rig.allow_scheduling(&["node-3"], true);
    // Only the third disk has room for the neighbor. About 10 MiB remain there after the rebuild.
    let mut neighbor = rig.volume("neighbor", 26, 1, 4);

    rig.run("disk remove node-2 disk-1 --force --yes");
    rig.await_space("node-3/disk-1", |space| space.replicas.len() == 2 && space.demand > 0);
    rig.cluster.wait_healthy("data", 2).unwrap();
    rig.run("snapshot create neighbor --name small");
    write(&mut neighbor, 0..26, 2);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rule_41_with_over_provisioning_a_replica_is_placed_by_what_it_stores() {
    let rig = Rig::start(2, 64);
    rig.run("setting set storage-over-provisioning-percentage 200");
    rig.allow_scheduling(&["node-2"], false);
    let _thin = rig.volume("thin", 48, 1, 2);
    rig.allow_scheduling(&["node-2"], true);
    rig.allow_scheduling(&["node-1"], false);
    let _neighbor = rig.volume("neighbor", 32, 1, 32);
    rig.await_space("node-2/disk-1", |space| space.replicas.values().any(|replica| replica.stored >= 32 << 20));

    rig.run("volume set thin --replicas 2");
    rig.cluster.wait_healthy("thin", 2).unwrap();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rule_41_a_fallback_snapshot_uses_space_that_is_promised_but_free() {
    let rig = Rig::start(2, 128);
    rig.run("setting set rebuild-bandwidth-per-node-limit 1");
    let mut host = rig.volume("data", 24, 2, 24);
    rig.cluster.wait_healthy("data", 2).unwrap();
    rig.run("volume create empty --size 88MiB --replicas 2");
    let is_stale = |replica: &Replica| replica.spec.node_id == "node-2" && replica.name_any().starts_with("data-");
    let stale = rig.list::<Replica>("replicas").into_iter().find(is_stale).unwrap().name_any();

    rig.cluster.kill_node("node-2").unwrap();
    write(&mut host, 0..24, 2);
    rig.cluster.start_node("node-2").unwrap();
    // The rebuild overwrites more than the disk has left unreserved.
    let mirrors = || rig.cluster.rpc("node-1", "addax_mirror_get", json!({"name": "v.data"})).unwrap();
    wait(mirrors, |mirrors| mirrors[0]["copied_blocks"].as_u64() > Some(4 * MIB));
    rig.run("volume detach data --yes");
    rig.run("disk release node-1 disk-1");
    rig.api.status("volumes/data", json!({"robustness": "faulted"}));

    rig.run(&format!("volume force-open data --replica {stale} --yes-i-lose-writes data"));
    check(&mut connect(&rig.cluster, "data"), 0..24, 1);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rule_41_a_disk_drops_only_droppable_snapshots_without_its_agent_and_a_backup_is_repeated() {
    let rig = Rig::start(1, 128);
    let url = rig.create_target("--compression none --limit 1");
    let mut guarded = rig.volume("guarded", 16, 1, 16);
    let mut host = rig.volume("data", 64, 1, 64);
    rig.run("snapshot create guarded --name guaranteed");
    rig.api.create("snapshots/optional", json!({"spec": {"volume": "data", "droppable": true}}));
    rig.api.status("snapshots/optional", json!({"ready": true, "droppable": true}));

    rig.api.create("backups/nightly", json!({"spec": {"volume": "data"}}));
    let store = Store::open(&url, &BTreeMap::new()).unwrap();
    let files = || rig.api.runtime.block_on(store.target().list_all("backupstore")).unwrap();
    wait(|| files().iter().any(|file| file.key.ends_with(".blk")), |has_blocks| *has_blocks);
    rig.api.status("backups/nightly", json!({"state": "inProgress"}));

    // The agent uploads the backup, so stopping it also pauses the backup.
    let agent = rig.cluster.processes_of_role("node-1", "agent");
    LocalCluster::signal(&agent, Signal::SIGSTOP).unwrap();
    write(&mut guarded, 0..16, 2);
    write(&mut host, 0..64, 2);
    check(&mut host, 0..64, 2);
    rig.api.edit("backuptargets/default", json!({"mibPerSecond": 0}));
    LocalCluster::signal(&agent, Signal::SIGCONT).unwrap();

    rig.api.says("snapshots/optional", "Ready", "Dropped", "");
    let optional: SnapshotStatus = serde_json::from_value(rig.api.get("snapshots/optional")["status"].take()).unwrap();
    assert!(condition::is_true(&optional.conditions, CONDITION_DROPPED), "{optional:#?}");
    let event = json!({"type": "Warning", "reason": "Dropped", "involvedObject": {"name": "optional"}});
    wait(|| rig.api.list("events", &event), |events| !events.is_empty());

    rig.api.status("backups/nightly", json!({"state": "completed"}));
    assert_eq!(rig.list::<Backup>("backups")[0].dropped_snapshots().len(), 1);
    let exported = backup_digest(&rig.cluster, (&url, &BTreeMap::new()), "data", "nightly").unwrap();
    assert_eq!(exported, digest(&pattern(0..64, 2)));

    check(&mut rig.revert("guarded", "guaranteed"), 0..16, 1);
}
