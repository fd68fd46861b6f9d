//! Data corruption on the disks of a real cluster. Corrupt data in one replica is never returned to the host: it is
//! detected by a read or by `addax volume verify`, repaired from another replica, and reported with its location.
//! Corruption in all replicas is a media error until the block is rewritten.

use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use e2e::cluster::LocalCluster;
use e2e::disk_image;
use e2e::nvme_tcp::{HOST_NQN, Namespace, Refused};
use e2e::objects::wait;
use nix::sys::signal::Signal;
use serde_json::Value;

const VOLUME: &str = "data";
const BLOCK: u64 = 4096;
/// Blocks that are written: two regions.
const BLOCKS: u64 = 512;
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A replica: its name and its node.
struct Copy {
    name: String,
    node: String,
}

struct Bench {
    cluster: LocalCluster,
    copies: Vec<Copy>,
    port: u16,
    nqn: String,
}

/// The content of a block, which is unique to it.
fn block(number: u64) -> Vec<u8> {
    (0..BLOCK / 8).flat_map(|word| (number << 20 | word).wrapping_mul(0x9E37_79B9_7F4A_7C15).to_le_bytes()).collect()
}

impl Bench {
    fn new(choice: &str) -> Self {
        Self::with_replicas(3, choice)
    }

    fn with_replicas(count: u32, choice: &str) -> Self {
        let cluster = LocalCluster::up(count).unwrap();
        cluster
            .cli(&["volume", "create", VOLUME, "--size", "16MiB", "--replicas", &count.to_string(), choice])
            .unwrap();
        let args = ["volume", "attach", VOLUME, "--node", "node-1", "--host-nqn", HOST_NQN, "--no-auth"];
        let endpoint = cluster.json(&args).unwrap()[0].clone();
        let found = cluster.wait_healthy(VOLUME, count as usize).unwrap();
        let names = found["status"]["config"]["inSync"].as_array().unwrap().clone();
        let on = |name: &str| {
            let has = |node: &String| disk_image::lvols(&cluster.disk_file(node)).unwrap().contains_key(name);
            (1..=count).map(|number| format!("node-{number}")).find(has).unwrap()
        };
        let copies = names.iter().map(|name| name.as_str().unwrap().to_owned());
        let copies = copies.map(|name| Copy { node: on(&name), name }).collect();
        let port = u16::try_from(endpoint["trsvcid"].as_u64().unwrap()).unwrap();
        let nqn = endpoint["nqn"].as_str().unwrap().to_owned();
        Self { cluster, copies, port, nqn }
    }

    fn connect(&self) -> Namespace {
        self.connect_to(&self.nqn)
    }

    fn attach(&self, volume: &str) -> Namespace {
        let args = ["volume", "attach", volume, "--node", "node-1", "--host-nqn", HOST_NQN, "--no-auth"];
        self.connect_to(self.cluster.json(&args).unwrap()[0]["nqn"].as_str().unwrap())
    }

    fn connect_to(&self, nqn: &str) -> Namespace {
        let until = Instant::now() + WAIT_TIMEOUT;
        loop {
            match Namespace::connect(self.port, nqn, 1) {
                Ok(host) => return host,
                Err(error) => assert!(Instant::now() < until, "{error:#}"),
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Flips one bit of a replica's block on its disk.
    fn corrupt_block(&self, copy: &Copy, number: u64) {
        self.flip_bit(copy, self.offset_on_disk(copy, number));
    }

    /// The offset in the disk file of a byte in a block that the replica's head has allocated.
    fn offset_on_disk(&self, copy: &Copy, number: u64) -> u64 {
        disk_image::place(&self.cluster.disk_file(&copy.node), &copy.name, number * BLOCK + 77).unwrap().unwrap()
    }

    fn flip_bit(&self, copy: &Copy, at: u64) {
        let file = OpenOptions::new().read(true).write(true).open(self.cluster.disk_file(&copy.node)).unwrap();
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).unwrap();
        byte[0] ^= 0x10;
        file.write_all_at(&byte, at).unwrap();
        file.sync_all().unwrap();
    }

    /// Flips one bit of a block in every lvol on the replica's disk that stores it.
    fn corrupt_on_disk(&self, copy: &Copy, number: u64) {
        let disk = self.cluster.disk_file(&copy.node);
        let at = usize::try_from(number * BLOCK).unwrap();
        let mut lvols = disk_image::lvols(&disk).unwrap();
        lvols.retain(|_, data| data.get(at..).is_some_and(|rest| rest.starts_with(&block(number))));
        let place = |lvol: &String| disk_image::place(&disk, lvol, number * BLOCK + 77).unwrap();
        let places: BTreeSet<u64> = lvols.keys().filter_map(place).collect();
        assert!(!places.is_empty(), "block {number} is not on {}", copy.node);
        places.into_iter().for_each(|at| self.flip_bit(copy, at));
    }

    fn holds(&self, copy: &Copy, number: u64) -> bool {
        let lvols = disk_image::lvols(&self.cluster.disk_file(&copy.node)).unwrap();
        let at = usize::try_from(number * BLOCK).unwrap();
        lvols[&copy.name][at..at + BLOCK as usize] == block(number)
    }

    fn wait_held(&self, copy: &Copy, number: u64) {
        let until = Instant::now() + WAIT_TIMEOUT;
        while !self.holds(copy, number) {
            assert!(Instant::now() < until, "block {number} of {} is not repaired", copy.name);
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    fn wait_damage(&self, copy: &Copy, number: u64, outcome: &str) {
        let is_it = |place: &Value| {
            place["replica"] == copy.name.as_str()
                && place["offset"].as_u64() == Some(number * BLOCK)
                && place["outcome"] == outcome
        };
        let told = |found: &Value| {
            found["status"]["integrity"]["corruptions"].as_array().is_some_and(|all| all.iter().any(is_it))
        };
        self.cluster.wait(VOLUME, "told of the damage", told).unwrap();
    }
}

/// Until the file is synced, the file system may serve the data plane's direct reads with the old data, so every
/// replica is read.
fn read_each_way(host: &mut Namespace, number: u64) {
    for _ in 0..6 {
        let found = host.read(number, 1).unwrap();
        let wrong = found.iter().zip(block(number)).filter(|(found, written)| **found != *written).count();
        assert!(wrong == 0, "block {number} has {wrong} wrong bytes, and begins with {:?}", &found[..16]);
    }
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rot_under_one_copy_is_repaired_and_told_and_under_all_copies_it_is_a_media_error() {
    let bench = Bench::new("--checksums");
    let mut host = bench.connect();
    let data: Vec<u8> = (0..BLOCKS).flat_map(block).collect();
    host.write(0, &data).unwrap();
    host.flush().unwrap();

    // Reads detect the corruption. One replica is always local to the engine.
    let near = bench.copies.iter().find(|copy| copy.node == "node-1").unwrap_or(&bench.copies[0]);
    bench.corrupt_block(near, 5);
    read_each_way(&mut host, 5);
    bench.wait_held(near, 5);
    bench.wait_damage(near, 5, "repaired");

    // In blocks that no host reads, verification detects it on any replica.
    for (copy, number) in bench.copies.iter().zip([100, 200, 300]) {
        bench.corrupt_block(copy, number);
    }
    let outcome = bench.cluster.json(&["volume", "verify", VOLUME, "--timeout", "120"]).unwrap()[0].clone();
    assert_eq!((&outcome["phase"], &outcome["repaired"]), (&"verified".into(), &(3 * BLOCK).into()), "{outcome:#}");
    for (copy, number) in bench.copies.iter().zip([100, 200, 300]) {
        assert!(bench.holds(copy, number), "block {number} of {}", copy.name);
        bench.wait_damage(copy, number, "repaired");
    }

    // The next engine uses the checksums on disk.
    drop(host);
    bench.cluster.cli(&["volume", "detach", VOLUME, "--yes"]).unwrap();
    let args = ["volume", "attach", VOLUME, "--node", "node-1", "--host-nqn", HOST_NQN, "--no-auth"];
    bench.cluster.cli(&args).unwrap();
    let mut host = bench.connect();
    bench.corrupt_block(near, 6);
    read_each_way(&mut host, 6);
    bench.wait_held(near, 6);

    // If all replicas are corrupt, the read fails instead of returning wrong data.
    bench.copies.iter().for_each(|copy| bench.corrupt_block(copy, 400));
    for _ in 0..3 {
        let error = host.read(400, 1).unwrap_err();
        let Refused(status) = error.downcast_ref::<Refused>().copied().unwrap();
        assert_eq!(status.sct(), 2, "a media error: {error}");
    }
    assert!(host.read(401, 1).unwrap() == block(401));
    bench.wait_damage(&bench.copies[0], 400, "lost");
    let refused = bench.cluster.cli(&["volume", "verify", VOLUME, "--timeout", "120"]).unwrap_err().to_string();
    assert!(refused.contains("4 KiB of data is unreadable or corrupted on all replicas"), "{refused}");
    host.write(400, &block(400)).unwrap();
    assert!(host.read(400, 1).unwrap() == block(400));
    bench.cluster.cli(&["volume", "verify", VOLUME, "--timeout", "120"]).unwrap();
    let intact = |found: &Value| {
        let conditions = found["status"]["conditions"].as_array().unwrap();
        conditions.iter().any(|condition| condition["type"] == "Intact" && condition["status"] == "True")
    };
    bench.cluster.wait(VOLUME, "intact", intact).unwrap();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn backups_exports_and_clones_take_a_corrupt_block_from_another_replica_or_fail() {
    let bench = Bench::new("--checksums");
    let cli = |line: &str| bench.cluster.cli(&line.split(' ').collect::<Vec<_>>());
    let data: Vec<u8> = (0..BLOCKS).flat_map(block).collect();
    let mut host = bench.connect();
    host.write(0, &data).unwrap();
    host.flush().unwrap();
    drop(host);
    cli("volume detach data --yes").unwrap();
    let store = bench.cluster.dir().join("store");
    std::fs::create_dir(&store).unwrap();
    cli(&format!("backup-target create default vfs://{}", store.display())).unwrap();
    let file = bench.cluster.dir().join("export.raw");
    let assert_holds_data = |volume: &str| {
        cli(&format!("volume export {volume} --force --to {}", file.display())).unwrap();
        assert!(std::fs::read(&file).unwrap().starts_with(&data), "{volume}");
    };

    // Only the replica that is tried last is intact.
    let mut copies: Vec<&Copy> = bench.copies.iter().collect();
    copies.sort_by_key(|copy| &copy.name);
    // The snapshot takes the block over from the head.
    let places: Vec<u64> = copies.iter().map(|copy| bench.offset_on_disk(copy, 300)).collect();
    copies[..2].iter().for_each(|copy| bench.corrupt_block(copy, 300));
    cli("snapshot create data --name taken").unwrap();
    assert_holds_data(VOLUME);
    cli("backup create data --name good").unwrap();
    cli("volume create restored --from-backup good --replicas 1").unwrap();
    cli("volume create linked --from-snapshot taken --replicas 1").unwrap();
    cli("volume create full --from-snapshot taken --full --replicas 1").unwrap();
    ["restored", "linked", "full"].into_iter().for_each(assert_holds_data);

    // A verification of the detached volume repairs the replicas that no copy has read.
    cli("volume verify data --timeout 120").unwrap();
    copies.iter().zip(places).for_each(|(copy, at)| bench.flip_bit(copy, at));
    let error = cli("backup create data --name bad --full").unwrap_err().to_string();
    assert!(error.contains("no replica can read 4096 bytes"), "{error}");
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn an_overwritten_block_that_is_corrupt_in_the_only_replica_fails_exports_and_stays_an_error_after_a_revert() {
    let bench = Bench::with_replicas(1, "--checksums");
    let cli = |line: &str| bench.cluster.cli(&line.split(' ').collect::<Vec<_>>());
    let replica = &bench.copies[0];
    let data: Vec<u8> = (0..BLOCKS).flat_map(block).collect();
    bench.connect().write(0, &data).unwrap();
    cli("volume detach data --yes").unwrap();
    let in_snapshot = bench.offset_on_disk(replica, 300);
    cli(&format!("volume attach data --node node-1 --host-nqn {HOST_NQN} --no-auth")).unwrap();
    let mut host = bench.connect();
    host.write(BLOCKS, &[0; BLOCK as usize]).unwrap();
    cli("snapshot create data --name taken").unwrap();
    host.write(300, &block(0)).unwrap();
    drop(host);
    cli("volume detach data --yes").unwrap();

    bench.flip_bit(replica, in_snapshot);
    let file = bench.cluster.dir().join("export.raw");
    let export = format!("volume export data --force --to {}", file.display());
    let error = cli(&format!("{export} --snapshot taken")).unwrap_err().to_string();
    assert!(error.contains(&format!("4096 bytes at offset {}", 300 * BLOCK)), "{error}");
    let error = cli("volume verify data --timeout 120").unwrap_err().to_string();
    assert!(error.contains("4 KiB of its snapshots"), "{error}");

    cli("snapshot revert data taken --yes").unwrap();
    let mut host = bench.attach(VOLUME);
    assert!(host.read(300, 1).is_err());
    host.write(300, &block(300)).unwrap();
    drop(host);
    cli("volume detach data --yes").unwrap();
    cli(&export).unwrap();
    assert!(std::fs::read(&file).unwrap().starts_with(&data));

    let wait_for_lvols = |infix: &str, count: usize| {
        let list = || bench.cluster.rpc(&replica.node, "bdev_lvol_get_lvols", Value::Null).unwrap();
        let is_counted = |lvol: &&Value| lvol["name"].as_str().unwrap().contains(infix);
        let until = Instant::now() + WAIT_TIMEOUT;
        while list().as_array().unwrap().iter().filter(is_counted).count() != count {
            assert!(Instant::now() < until, "{infix}: {:#}", list());
            std::thread::sleep(Duration::from_millis(100));
        }
    };
    cli("snapshot delete taken --yes").unwrap();
    cli("snapshot create data --name last").unwrap();
    cli("volume rm data --erase --yes").unwrap();
    wait_for_lvols("", 0);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_snapshot_without_children_is_verified_and_counted_after_a_restart() {
    let bench = Bench::with_replicas(1, "--checksums");
    let cluster = &bench.cluster;
    let cli = |line: &str| cluster.cli(&line.split(' ').collect::<Vec<_>>());
    let replica = &bench.copies[0];
    cli("snapshot create data --name empty").unwrap();
    bench.connect().write(0, &(0..BLOCKS).flat_map(block).collect::<Vec<u8>>()).unwrap();
    cli("snapshot create data --name leaf").unwrap();
    cli("volume detach data --yes").unwrap();
    cli("snapshot revert data empty --yes").unwrap();
    let lvols = || cluster.rpc(&replica.node, "bdev_lvol_get_lvols", Value::Null).unwrap();
    wait(lvols, |all| all.as_array().unwrap().iter().all(|lvol| lvol["name"] != replica.name));

    cluster.kill_all(|_| ()).unwrap();
    bench.corrupt_on_disk(replica, 300);
    cluster.up_again().unwrap();
    let error = cli("volume verify data --timeout 120").unwrap_err().to_string();
    assert!(error.contains("4 KiB of its snapshots"), "{error}");
    // The snapshots also reserve a few pages of metadata.
    let reserved = BLOCKS * BLOCK..(BLOCKS + 32) * BLOCK;
    let is_counted = |disk: &Value| disk["storageSnapshots"].as_u64().is_some_and(|bytes| reserved.contains(&bytes));
    e2e::disks::until_status(cluster, &replica.node, "disk-1", is_counted);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn an_earlier_loss_of_checksums_does_not_make_a_later_crash_accept_corruption() {
    let bench = Bench::with_replicas(1, "--checksums");
    let cluster = &bench.cluster;
    let crash = |meanwhile: &dyn Fn()| {
        let engine = cluster.engine("node-1").unwrap();
        LocalCluster::signal(&[engine], Signal::SIGSTOP).unwrap();
        meanwhile();
        LocalCluster::signal(&[engine], Signal::SIGKILL).unwrap();
        wait(|| cluster.engine("node-1").ok(), |found| found.is_some_and(|pid| pid != engine));
        let mirrors = || cluster.rpc("node-1", "addax_mirror_get", serde_json::json!({})).unwrap_or_default();
        wait(mirrors, |all| all[0]["inherited_regions"] == 0);
    };
    bench.connect().write(0, &block(0)).unwrap();
    // A power loss also takes the retained memory.
    crash(&|| {
        let links = std::fs::read_dir(format!("/dev/shm/addax-{}", nix::unistd::geteuid())).unwrap().flatten();
        let mut own = links.filter(|link| link.path().read_link().is_ok_and(|to| to.starts_with(cluster.dir())));
        std::fs::remove_file(own.next().unwrap().path().with_extension("")).unwrap();
    });
    let mut host = bench.connect();
    host.write(1, &block(1)).unwrap();
    host.flush().unwrap();
    let place =
        wait(|| disk_image::place(&cluster.disk_file("node-1"), &bench.copies[0].name, BLOCK).ok()?, Option::is_some);
    host.write(2, &block(2)).unwrap();
    crash(&|| bench.flip_bit(&bench.copies[0], place.unwrap()));
    let mut host = bench.connect();
    assert!(host.read(1, 1).is_err());
    assert!(host.read(2, 1).unwrap() == block(2));
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn without_checksums_copies_that_differ_are_told_and_nothing_is_voted() {
    let bench = Bench::new("--checksums=false");
    bench.cluster.wait(VOLUME, "without checksums", |found| found["status"]["integrity"]["checksums"] != true).unwrap();
    let mut host = bench.connect();
    host.write(0, &(0..BLOCKS).flat_map(block).collect::<Vec<u8>>()).unwrap();
    bench.cluster.cli(&["volume", "verify", VOLUME, "--timeout", "120"]).unwrap();
    let copy = &bench.copies[1];
    bench.corrupt_block(copy, 100);
    let refused = bench.cluster.cli(&["volume", "verify", VOLUME, "--timeout", "120"]).unwrap_err().to_string();
    assert!(refused.contains("differ"), "{refused}");
    bench.wait_damage(copy, 100, "undecided");
    assert!(!bench.holds(copy, 100) && bench.holds(&bench.copies[0], 100));
    host.write(100, &block(100)).unwrap();
    bench.cluster.cli(&["volume", "verify", VOLUME, "--timeout", "120"]).unwrap();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_default_volume_keeps_its_checksums_through_every_event() {
    let bench = Bench::with_replicas(2, "--frontend=nvmf");
    let cluster = &bench.cluster;
    let cli = |line: &str| cluster.cli(&line.split(' ').collect::<Vec<_>>()).unwrap();
    let near = bench.copies.iter().find(|copy| copy.node == "node-1").unwrap();
    let data: Vec<u8> = (0..BLOCKS).flat_map(block).collect();
    let mut host = bench.connect();
    host.write(0, &data).unwrap();
    host.flush().unwrap();
    drop(host);
    // Each event gets a block in a cluster of its own, on the replica that the engine prefers for reads.
    let mut numbers = (1..BLOCKS).step_by(32);
    let mut check = |event: &str, volume: &str| {
        println!("after {event}");
        let number = numbers.next().unwrap();
        let mut host = bench.attach(volume);
        cluster.wait_healthy(volume, 2).unwrap();
        bench.corrupt_on_disk(near, number);
        read_each_way(&mut host, number);
    };

    let epoch = cluster.epoch(VOLUME).unwrap();
    LocalCluster::signal(&[cluster.engine("node-1").unwrap()], Signal::SIGKILL).unwrap();
    cluster.wait(VOLUME, "reopened", |found| found["status"]["config"]["epoch"].as_u64() > Some(epoch)).unwrap();
    check("a crash", VOLUME);

    // `addax-spdk` has no engine images, and is upgraded by a restart.
    let binary = std::fs::read_link(format!("/proc/{}/exe", cluster.engine("node-1").unwrap())).unwrap();
    if binary.ends_with("addax-engine") {
        cli(&format!("engine-image add new --binary {}", binary.display()));
        cli("engine-image use new --timeout 240");
        check("an upgrade", VOLUME);
    }

    cli("snapshot create data --name taken");
    check("a snapshot", VOLUME);
    cli("volume expand data 32MiB");
    check("an expansion", VOLUME);

    bench.connect().write(0, &vec![1; data.len()]).unwrap();
    cli("volume detach data --yes");
    cli("snapshot revert data taken --yes");
    check("a revert", VOLUME);

    cli("volume create linked --from-snapshot taken --replicas 2");
    check("a linked clone", "linked");
    cli("volume create full --from-snapshot taken --full --replicas 2");
    check("a full clone", "full");

    cli("node set node-1 --allow-scheduling false");
    cli("volume create rebuilt --from-snapshot taken --full --replicas 1");
    cli("node set node-1 --allow-scheduling true");
    cli("volume set rebuilt --replicas 2");
    check("a rebuild", "rebuilt");

    let has_checksums = |found: &Value| found["status"]["integrity"]["checksums"] == true;
    cli("volume create later --size 16MiB --replicas 2 --checksums=false");
    let mut host = bench.attach("later");
    host.write(0, &data).unwrap();
    host.flush().unwrap();
    drop(host);
    cli("volume set later --checksums");
    cluster.wait("later", "with checksums", has_checksums).unwrap();
    check("enabling checksums", "later");

    // The later events have also corrupted blocks that the first volume has not read.
    let file = cluster.dir().join("export.raw");
    cli(&format!("volume export data --snapshot taken --to {}", file.display()));
    assert!(std::fs::read(&file).unwrap().starts_with(&data));
    cli("volume verify data --timeout 120");
}
