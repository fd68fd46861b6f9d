//! Data corruption on the disks of a real cluster. Corrupt data in one replica is never returned to the host: it is
//! detected by a read or by `addax volume verify`, repaired from another replica, and reported with its location.
//! Corruption in all replicas is a media error until the block is rewritten.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use e2e::cluster::LocalCluster;
use e2e::disk_image;
use e2e::nvme_tcp::{HOST_NQN, Namespace, Refused};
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
        let until = Instant::now() + WAIT_TIMEOUT;
        loop {
            match Namespace::connect(self.port, &self.nqn, 1) {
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
        assert!(host.read(number, 1).unwrap() == block(number), "block {number}");
    }
}

#[test]
fn rot_under_one_copy_is_repaired_and_told_and_under_all_copies_it_is_a_media_error() {
    let bench = Bench::new("--checksums");
    let mut host = bench.connect();
    let data: Vec<u8> = (0..BLOCKS).flat_map(block).collect();
    host.write(0, &data).unwrap();
    host.flush().unwrap();

    // While the region is active, reads detect the corruption. One replica is always local to the engine.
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
    copies[..2].iter().for_each(|copy| bench.corrupt_block(copy, 300));
    // The snapshot takes the block over from the head.
    let intact = bench.offset_on_disk(copies[2], 300);
    cli("snapshot create data --name taken").unwrap();
    assert_holds_data(VOLUME);
    cli("backup create data --name good").unwrap();
    cli("volume create restored --from-backup good --replicas 1").unwrap();
    cli("volume create linked --from-snapshot taken --replicas 1").unwrap();
    cli("volume create full --from-snapshot taken --full --replicas 1").unwrap();
    ["restored", "linked", "full"].into_iter().for_each(assert_holds_data);

    bench.flip_bit(copies[2], intact);
    let error = cli("backup create data --name bad --full").unwrap_err().to_string();
    assert!(error.contains("does not match its checksum"), "{error}");
}

#[test]
fn an_overwritten_block_that_is_corrupt_in_the_only_replica_fails_exports_and_reverts() {
    let bench = Bench::with_replicas(1, "--checksums");
    let cli = |line: &str| bench.cluster.cli(&line.split(' ').collect::<Vec<_>>());
    let replica = &bench.copies[0];
    let data: Vec<u8> = (0..BLOCKS).flat_map(block).collect();
    bench.connect().write(0, &data).unwrap();
    // A snapshot saves the checksums of active regions only if that is fast enough, whereas a detach always does.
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
    let mismatch = format!("the block at byte {} does not match its checksum", 300 * BLOCK);
    for line in [&format!("{export} --snapshot taken"), "snapshot revert data taken --yes"] {
        let error = cli(line).unwrap_err().to_string();
        assert!(error.contains(&mismatch), "{line}: {error}");
    }

    bench.flip_bit(replica, in_snapshot);
    cli("snapshot revert data taken --yes").unwrap();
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
    wait_for_lvols("-meta-", 0);
    cli("snapshot create data --name last").unwrap();
    cli("volume rm data --yes").unwrap();
    wait_for_lvols("", 0);
}

#[test]
fn without_checksums_copies_that_differ_are_told_and_nothing_is_voted() {
    let bench = Bench::new("--write-through");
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
