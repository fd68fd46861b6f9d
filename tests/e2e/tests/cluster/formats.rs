//! The disk format: the space that writes and trims take after a snapshot (ADR 66), damaged metadata (rule 35), and disks
//! in SPDK's format (ADR 100).

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use blobstore_format::ReadAt;
use e2e::backups::{digest, with_endpoint};
use e2e::cluster::LocalCluster;
use e2e::disk_image;
use e2e::disks::{MIB, allocated, connect, fill, show, until_status};
use e2e::nvme_tcp::Namespace;

use crate::disks::refused;

const BLOCK_BYTES: usize = 4096;
const VOLUME_MIB: u64 = 16;
const VOLUME_BYTES: u64 = VOLUME_MIB << 20;
const BLOCKS: u64 = VOLUME_MIB * MIB;

/// A host of the volume `data`, and the contents that the volume must have.
struct Host {
    namespace: Namespace,
    expected: Vec<u8>,
}

impl Host {
    /// Creates the volume, and fills its first `mib` MiB.
    fn create(cluster: &LocalCluster, mib: u64) -> Self {
        run(cluster, &format!("volume create data --size {VOLUME_MIB}MiB --replicas 1"));
        let mut namespace = connect(cluster, "data");
        assert_eq!(fill(&mut namespace, 0..mib, 1), None);
        namespace.flush().unwrap();
        let mut expected = vec![1; (mib << 20) as usize];
        expected.resize(VOLUME_BYTES as usize, 0);
        Self { namespace, expected }
    }

    /// Writes every `stride`th block, starting with `first`.
    fn scatter(&mut self, first: u64, stride: usize, byte: u8) {
        for block in (first..BLOCKS).step_by(stride) {
            self.namespace.write(block, &[byte; BLOCK_BYTES]).unwrap();
            self.expected[block as usize * BLOCK_BYTES..][..BLOCK_BYTES].fill(byte);
        }
        self.namespace.flush().unwrap();
    }

    fn trim(&mut self, first: u64, count: u64) {
        self.namespace.deallocate(first, count).unwrap();
        self.expected[first as usize * BLOCK_BYTES..][..count as usize * BLOCK_BYTES].fill(0);
    }

    #[track_caller]
    fn check(&mut self) {
        assert!(self.namespace.read(0, BLOCKS).unwrap() == self.expected, "the volume has other contents");
    }
}

fn run(cluster: &LocalCluster, line: &str) {
    cluster.cli(&line.split(' ').collect::<Vec<_>>()).unwrap();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn scattered_writes_after_a_snapshot_copy_nothing_until_it_is_deleted() {
    const WRITES: u64 = BLOCKS / 48 + 1;
    let cluster = LocalCluster::up_with(1, &["--disk-size", "256MiB"]).unwrap();
    let mut host = Host::create(&cluster, VOLUME_MIB);
    run(&cluster, "snapshot create data --name full");
    // Each write is in another cluster, and the deletion needs more than one batch for them.
    host.scatter(1, 48, 2);
    assert_eq!(allocated(&cluster, "node-1", |_| true), [WRITES * (128 << 10), VOLUME_BYTES]);
    let disk = fs::read(cluster.disk_file("node-1")).unwrap();
    let old_blocks = disk.chunks(BLOCK_BYTES).filter(|block| *block == [1; BLOCK_BYTES]).count();
    assert_eq!(old_blocks as u64, BLOCKS, "blocks of the snapshot were copied");
    host.check();

    run(&cluster, "snapshot delete full --yes");
    assert_eq!(allocated(&cluster, "node-1", |_| true), [VOLUME_BYTES]);
    host.check();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn trims_after_snapshots_take_no_space() {
    let cluster = LocalCluster::up_with(1, &["--disk-size", "256MiB"]).unwrap();
    let mut host = Host::create(&cluster, VOLUME_MIB);
    for name in ["full", "trimmed"] {
        run(&cluster, &format!("snapshot create data --name {name}"));
        // The range begins and ends within a cluster.
        host.trim(3, BLOCKS - 8);
        host.check();
    }
    assert_eq!(allocated(&cluster, "node-1", |_| true), [0, 0, VOLUME_BYTES]);
    for name in ["full", "trimmed"] {
        run(&cluster, &format!("snapshot delete {name} --yes"));
        host.check();
    }
    assert_eq!(allocated(&cluster, "node-1", |_| true), [2 * (128 << 10)]);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_replica_moves_with_its_snapshots_to_another_disk_and_back() {
    let cluster = LocalCluster::up_with(1, &["--disk-size", "256MiB"]).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let old = directory.path().join("old");
    run(&cluster, &format!("disk create node-1 old --file {} --size 256MiB", old.display()));
    run(&cluster, "disk disable node-1 disk-1");

    let mut host = Host::create(&cluster, 4);
    let mut snapshots = Vec::new();
    for (round, from, to) in [(1_u8, "old", "disk-1"), (2, "disk-1", "old")] {
        let offset = u64::from(round) * 70;
        host.scatter(offset, 300, 2 * round);
        host.trim(offset + MIB, 100);
        let taken = cluster.json(&["snapshot", "create", "data"]).unwrap();
        snapshots.push((taken[0]["status"]["uuid"].as_str().unwrap().replace('-', ""), host.expected.clone()));
        host.scatter(offset + 1, 500, 2 * round + 1);
        run(&cluster, &format!("disk enable node-1 {to}"));
        run(&cluster, &format!("disk evict node-1 {from}"));
        host.check();
    }

    let Host { namespace, expected } = host;
    drop(namespace);
    run(&cluster, "volume detach data --yes");
    run(&cluster, "down");
    let lvols = disk_image::lvols(&old).unwrap();
    for (uuid, contents) in snapshots {
        let (name, found) = lvols.iter().find(|(name, _)| name.ends_with(&uuid)).unwrap();
        assert!(*found == contents, "{name} has other contents");
    }
    let heads = cluster.images("data", &[old]).unwrap();
    assert!(heads.len() == 1 && heads[0].1 == expected, "the head has other contents");
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_disk_survives_a_zeroed_first_sector() {
    let cluster = LocalCluster::up_with(1, &["--disk-size", "256MiB"]).unwrap();
    assert_eq!(show(&cluster, "node-1", "disk-1")["status"]["format"], "redundant");
    let path = cluster.disk_file("node-1");
    let mut host = Host::create(&cluster, 4);
    run(&cluster, "snapshot create data");
    host.scatter(1, 48, 2);
    host.check();

    run(&cluster, "volume detach data --yes");
    run(&cluster, "down");
    File::options().write(true).open(&path).unwrap().write_all_at(&[0; 512], 0).unwrap();
    cluster.up_again().unwrap();
    host.namespace = connect(&cluster, "data");
    host.check();
    until_status(&cluster, "node-1", "disk-1", |status| status["errors"]["repairedPages"].as_u64() >= Some(1));
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_replica_with_a_damaged_lvol_is_replaced_on_the_same_disk() {
    let cluster = LocalCluster::up_with(3, &["--disk-size", "256MiB"]).unwrap();
    cluster.create("data", 16).unwrap();
    let mut host = connect(&cluster, "data");
    assert_eq!(fill(&mut host, 0..4, 1), None);
    drop(host);
    run(&cluster, "volume detach data --yes");
    let replicas = |status: &serde_json::Value| status["scheduledReplicas"].as_object().cloned().unwrap_or_default();
    let replica = replicas(&show(&cluster, "node-1", "disk-1")["status"]).keys().next().unwrap().clone();
    run(&cluster, "down");
    // Both copies of the head's root page contain its name as an attribute.
    let path = cluster.disk_file("node-1");
    let attribute = format!("name{replica}\0");
    let file = File::options().write(true).open(&path).unwrap();
    for (index, page) in (0..).zip(fs::read(&path).unwrap().chunks(BLOCK_BYTES)) {
        if page[..256].windows(attribute.len()).any(|bytes| bytes == attribute.as_bytes()) {
            file.write_all_at(&[0x55; 512], index * BLOCK_BYTES as u64).unwrap();
        }
    }
    cluster.up_again().unwrap();
    let is_damaged = |status: &serde_json::Value| status["conditions"].to_string().contains("MetadataDamaged");
    until_status(&cluster, "node-1", "disk-1", is_damaged);
    assert!(connect(&cluster, "data").read(0, 4 * MIB).unwrap() == vec![1; 4 << 20]);
    until_status(&cluster, "node-1", "disk-1", |status| !replicas(status).contains_key(&replica));
    cluster.wait_healthy("data", 3).unwrap();
    until_status(&cluster, "node-1", "disk-1", |status| {
        !is_damaged(status) && status["storageUsed"].as_u64() < Some(8 << 20)
    });
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_disk_of_spdk_is_rejected_and_its_lvol_is_copied_into_a_volume() {
    let cluster = LocalCluster::up_with(1, &["--disk-size", "256MiB"]).unwrap();
    let case = blobstore_golden::case("crafted-base");
    let mut original = vec![0; case.device_size as usize];
    case.image().read_at(0, &mut original).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("spdk");
    fs::write(&path, &original).unwrap();

    let why = refused(&cluster, &["disk", "import", "node-1", "spdk", "--file", path.to_str().unwrap()]);
    assert!(why.contains("SPDK's format") && why.contains("--import 'lvol:///"), "{why}");
    // The agent keeps a rejected disk locked until it is removed.
    run(&cluster, "disk remove node-1 spdk");

    let url = permit_import(&cluster, &path);
    let typo = format!("{url}?name=typo");
    let create = ["volume", "create", "typo", "--import", &typo, "--import-node", "node-1", "--replicas", "1"];
    let why = refused(&cluster, &create);
    assert!(why.contains(r#"its lvols are "alpha", "beta""#), "{why}");

    // This lvol inherits a part of its content from a snapshot.
    let lvol = case.expected().unwrap().1.iter().find(|lvol| lvol.name == "alpha").unwrap();
    run(
        &cluster,
        &format!("volume create data --import {url}?name=alpha --import-node node-1 --replicas 1 --frontend nbd"),
    );
    cluster.wait("data", "loaded", |found| found["status"]["restore"]["phase"] == "restored").unwrap();
    assert!(fs::read(&path).unwrap() == original, "the disk was changed");
    fs::remove_file(&path).unwrap();

    let endpoints = cluster.json(&["volume", "attach", "data", "--node", "node-1"]).unwrap();
    let content = with_endpoint(&endpoints, async |connection| {
        Ok(connection.read(0, vec![0; usize::try_from(connection.size())?]).await?)
    })
    .unwrap();
    assert_eq!(Some(content.len() as u64), lvol.size);
    let with_data = (0..).zip(content.chunks(1 << 20)).filter(|(_, chunk)| chunk.iter().any(|byte| *byte != 0));
    assert_eq!(BTreeMap::from_iter(with_data.map(|(mib, chunk)| (mib, digest(chunk)))), lvol.chunks);
}

/// Permits `node-1` to import lvols from a disk file, and returns the URL of the disk.
pub fn permit_import(cluster: &LocalCluster, disk: &Path) -> String {
    let permits = cluster.dir().join("nodes/node-1/agent/import-sources");
    fs::create_dir_all(&permits).unwrap();
    std::os::unix::fs::symlink(disk, permits.join("disk")).unwrap();
    format!("lvol://{}", disk.display())
}
