//! Instant restores and live imports with a failing source, with other operations during the load, and from other kinds of
//! sources. `faults::load_deaths` kills processes at each step of a load.

use std::net::{TcpListener, TcpStream};
use std::ops::Range;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use e2e::cluster::{LocalCluster, arguments};
use e2e::disks::{Tmpfs, shell};
use e2e::loading::{BLOCK, BLOCK_BYTES, Host, Rig, blocks, is_media_error, source_data, write_source_file};
use e2e::objects::wait;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

/// The size of the backup `source`, in pages.
const SIZE: u64 = 24 * BLOCK;
/// Its pages that have data.
const DATA: [Range<u64>; 2] = [0..6 * BLOCK, 8 * BLOCK..SIZE];
/// Its pages that only a host's I/O loads while the throttle is closed.
const RESERVED: Range<u64> = 8 * BLOCK..SIZE;
/// The time for which a test watches that something does not happen.
const OBSERVATION: Duration = Duration::from_secs(3);

/// Begins an instant restore of the backup `source` that cannot finish until the throttle opens.
fn restore(rig: &Rig<'_>, volume: &str, replicas: u32) {
    rig.throttle.close(RESERVED);
    rig.cli(&format!("volume create {volume} --from-backup source --instant --replicas {replicas} --timeout 90"));
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_load_outlasts_failures_and_delays_what_depends_on_it() {
    let cluster = LocalCluster::up(2).unwrap();
    let mut rig = Rig::new(&cluster);
    rig.create_backup("source", SIZE, &DATA);
    a_failing_source_never_reads_as_zeroes_until_it_is_abandoned(&mut rig);
    the_load_continues_without_the_control_plane(&rig);
    snapshots_backups_and_the_deletion_of_the_source_wait(&rig);
}

fn a_failing_source_never_reads_as_zeroes_until_it_is_abandoned(rig: &mut Rig<'_>) {
    const CORRUPT: u64 = 16;
    const MISSING: u64 = 18;
    let files = rig.block_files("source");
    let target = rig.store.target().clone();
    let put = |rig: &Rig<'_>, block: u64, data: Vec<u8>| {
        wait(|| rig.objects.runtime.block_on(target.put(&files[&(block * BLOCK)], data.clone().into())), Result::is_ok)
            .unwrap();
    };
    let repair = |rig: &Rig<'_>, block: u64| put(rig, block, source_data(blocks(block..block + 1)));
    restore(rig, "damaged", 2);
    let mut host = rig.host("damaged", &DATA);
    host.round(22).unwrap();

    rig.log("the store is unreachable");
    rig.minio.server.kill();
    host.read(blocks(22..24)).unwrap();
    std::thread::scope(|scope| {
        let read = scope.spawn(|| host.read(blocks(20..21)));
        rig.wait_restore("damaged", "reporting the outage", |status| status["error"].is_string());
        std::thread::sleep(OBSERVATION);
        let was_delayed = !read.is_finished();
        rig.minio.server.restart();
        read.join().unwrap().unwrap();
        assert!(was_delayed, "the block was read without the store");
    });

    rig.log("one block is corrupt, and one is missing");
    put(rig, CORRUPT, source_data(blocks(0..1)));
    rig.objects.runtime.block_on(target.delete(&files[&(MISSING * BLOCK)])).unwrap();
    for block in [CORRUPT, MISSING] {
        let page = block * BLOCK + 5;
        for result in [host.read(page..page + 1), host.write(page..page + 1)] {
            assert!(result.as_ref().is_err_and(is_media_error), "block {block}: {result:?}");
        }
    }
    let range = |block: u64| json!({"offset": block * BLOCK_BYTES, "length": BLOCK_BYTES});
    let failed = json!([range(CORRUPT), range(MISSING)]);
    rig.wait_restore("damaged", "reporting both blocks", |status| status["failedRanges"] == failed);
    host.read(blocks(CORRUPT + 1..MISSING)).unwrap();

    rig.log("the corrupt block is repaired");
    rig.throttle.open();
    repair(rig, CORRUPT);
    rig.wait_restore("damaged", "reporting one block", |status| status["failedRanges"] == json!([range(MISSING)]));
    host.read(blocks(0..MISSING)).unwrap();
    host.read(blocks(MISSING + 1..24)).unwrap();
    rig.assert_loading("damaged");

    rig.log("the source is abandoned while the store is unreachable");
    rig.minio.server.kill();
    rig.cli("volume abandon-source damaged --yes --timeout 90");
    let status = rig.wait_phase("damaged", "restored");
    assert_eq!(status["abandonedBytes"], BLOCK_BYTES, "{status:#}");
    host.expect_zeroes(blocks(MISSING..MISSING + 1));
    host.read_all().unwrap();
    host.round(MISSING).unwrap();
    rig.minio.server.restart();
    repair(rig, MISSING);
    rig.remove("damaged");
    rig.cli("backup-target sync default");
    rig.objects.says("backups/source", "Ready", "Corrupt", "missing or corrupt");
    rig.cli("backup verify source");
}

fn the_load_continues_without_the_control_plane(rig: &Rig<'_>) {
    restore(rig, "alone", 2);
    let mut host = rig.host("alone", &DATA);
    host.round(22).unwrap();
    let control_plane = || {
        let mut pids = rig.cluster.processes();
        pids.retain(|pid| arguments(*pid).iter().any(|argument| argument == "manager" || argument == "apiserver"));
        pids
    };
    rig.log("the managers and the API server are killed");
    LocalCluster::signal(&control_plane(), Signal::SIGKILL).unwrap();
    wait(control_plane, Vec::is_empty);
    std::thread::sleep(OBSERVATION);
    host.round(20).unwrap();
    host.round(18).unwrap();
    rig.throttle.open();
    wait(|| rig.throttle.served(), |served| (0..6).chain(8..18).all(|block| served.contains(&block)));
    host.read_all().unwrap();
    rig.cluster.up_again().unwrap();
    rig.finish_load("alone");
    host.read_all().unwrap();
    rig.remove("alone");
}

fn snapshots_backups_and_the_deletion_of_the_source_wait(rig: &Rig<'_>) {
    // The loader may have failed to remove a lock file while the store was down. It would expire only after 150 seconds.
    let target = rig.store.target();
    let keys =
        || rig.objects.runtime.block_on(target.list_all("backupstore")).unwrap().into_iter().map(|file| file.key);
    for lock in keys().filter(|key| key.ends_with(".lck")) {
        rig.objects.runtime.block_on(target.delete(&lock)).unwrap();
    }
    let is_stored = |backup: &str| keys().any(|key| key.ends_with(&format!("/backup_{backup}.cfg")));
    restore(rig, "busy", 2);
    let mut host = rig.host("busy", &DATA);
    host.round(22).unwrap();
    rig.cli("snapshot create busy --name early --no-wait");
    rig.cli("backup create busy --name during --no-wait");
    rig.cli("backup rm source --yes --no-wait");
    std::thread::sleep(OBSERVATION);
    host.round(20).unwrap();
    host.flush().unwrap();
    rig.assert_loading("busy");
    let ready = json!({"spec": {"volume": "busy"}, "status": {"ready": true}});
    assert_eq!(rig.objects.list("snapshots", &ready), [] as [Value; 0]);
    assert_ne!(rig.objects.get("backups/during")["status"]["state"], "completed");
    assert!(is_stored("source") && !rig.objects.get("backups/source").is_null(), "the source was deleted");

    rig.finish_load("busy");
    rig.objects.status("backups/during", json!({"state": "completed"}));
    rig.objects.status("snapshots/early", json!({"ready": true}));
    rig.objects.until("backups/source", Value::Null);
    assert!(!is_stored("source"));
    host.read_all().unwrap();
    let directory = tempfile::tempdir().unwrap();
    let image = directory.path().join("image");
    let exports = [
        "volume export busy --snapshot early".to_owned(),
        format!("backup export --target {} --volume busy --backup during", rig.minio.url()),
    ];
    for export in exports {
        rig.cli(&format!("{export} --to {} --force", image.display()));
        host.verify_file(&image);
    }
}

#[test]
#[ignore = "needs minutes of faults"]
fn a_load_obeys_a_suspension_keeps_its_lock_through_a_restart_and_abandons_only_unreadable_data() {
    let cluster = LocalCluster::up(1).unwrap();
    let rig = Rig::new(&cluster);
    let target = rig.store.target();
    let locks = || {
        let files = rig.objects.runtime.block_on(target.list_all("backupstore")).unwrap();
        files.iter().filter(|file| file.key.ends_with(".lck")).count()
    };
    rig.create_backup("source", SIZE, &DATA);
    restore(&rig, "data", 1);
    let mut host = rig.host("data", &DATA);
    host.round(22).unwrap();

    rig.cli("backup-target suspend default");
    rig.wait_restore("data", "paused", |status| status["error"].to_string().contains("suspended"));
    std::thread::sleep(OBSERVATION);
    std::thread::scope(|scope| {
        let read = scope.spawn(|| host.read(blocks(20..21)));
        std::thread::sleep(OBSERVATION);
        let was_delayed = !read.is_finished();
        rig.cli("backup-target resume default");
        read.join().unwrap().unwrap();
        assert!(was_delayed, "the block was read from a suspended target");
    });

    host.flush().unwrap();
    rig.cli("volume detach data --yes");
    rig.cli("down");
    assert_eq!(locks(), 1);
    cluster.up_again().unwrap();

    let files = rig.block_files("source");
    rig.objects.runtime.block_on(target.delete(&files[&(18 * BLOCK)])).unwrap();
    rig.cli("volume abandon-source data --yes --no-wait");
    rig.wait_restore("data", "abandoning its source", |status| status["abandonment"].is_object());
    rig.throttle.open();
    assert_eq!(rig.wait_phase("data", "restored")["abandonedBytes"], BLOCK_BYTES);
    wait(locks, |count| *count == 0);
    host.reconnect(rig.connect("data", "--node node-1"));
    host.expect_zeroes(blocks(18..19));
    host.read_all().unwrap();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rule_30_a_load_whose_facts_are_lost_is_not_served_until_its_source_is_abandoned() {
    let cluster = LocalCluster::up(1).unwrap();
    let rig = Rig::new(&cluster);
    rig.create_backup("source", SIZE, &DATA);
    restore(&rig, "lost", 1);
    let mut host = rig.host("lost", &DATA);
    host.round(22).unwrap();
    host.flush().unwrap();
    rig.cli("volume detach lost --yes");
    rig.assert_loading("lost");

    rig.log("the label loses its facts");
    let agent = || cluster.processes_of_role("node-1", "agent");
    LocalCluster::signal(&agent(), Signal::SIGKILL).unwrap();
    wait(agent, Vec::is_empty);
    let lvols = cluster.rpc("node-1", "bdev_lvol_get_lvols", Value::Null).unwrap();
    let is_meta = |name: &str| name.starts_with("lost-") && name.ends_with("-meta");
    let meta = &lvols.as_array().unwrap().iter().find(|lvol| is_meta(lvol["name"].as_str().unwrap())).unwrap()["uuid"];
    let label = cluster.rpc("node-1", "addax_lvol_get_label", json!({"lvol_name": meta})).unwrap();
    let mut label: Value = serde_json::from_str(label.as_str().unwrap()).unwrap();
    label.as_object_mut().unwrap().remove("facts").unwrap();
    cluster.rpc("node-1", "addax_lvol_set_label", json!({"lvol_name": meta, "label": label.to_string()})).unwrap();
    cluster.kill_node("node-1").unwrap();
    cluster.start_node("node-1").unwrap();
    let is_refused = |volume: &Value| volume["status"].to_string().contains("lost the record of which data was loaded");
    cluster.wait("lost", "refused", is_refused).unwrap();

    rig.cli("volume abandon-source lost --yes --timeout 90");
    assert_eq!(rig.wait_phase("lost", "restored")["abandonedBytes"], 24 * BLOCK_BYTES);
    host.reconnect(rig.connect("lost", "--node node-1"));
    host.expect_zeroes(blocks(8..10));
    host.read(blocks(8..10)).unwrap();
    host.read(blocks(22..23)).unwrap();
}

/// The only replica from before the rebuild is lost with its node, so the rebuilt ones must know what is loaded.
#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rule_30_writes_and_trims_survive_a_rebuild_and_a_failover_during_the_load() {
    let cluster = LocalCluster::up(3).unwrap();
    let rig = Rig::new(&cluster);
    let set_other_disks = |verb: &str| [2, 3].map(|node| rig.cli(&format!("disk {verb} node-{node} disk-1")));
    set_other_disks("disable");
    rig.create_backup("source", SIZE, &DATA);
    restore(&rig, "data", 1);
    let mut host = Host::new(rig.connect("data", "--node node-1 --failover"), &DATA, &rig.throttle);
    host.round(22).unwrap();
    host.trim(blocks(8..10)).unwrap();

    set_other_disks("enable");
    rig.cli("volume set data --replicas 3");
    rig.throttle.grant(2);
    host.round(20).unwrap();
    cluster.wait_healthy("data", 3).unwrap();
    host.trim(10 * BLOCK + 5..12 * BLOCK + 5).unwrap();
    host.round(18).unwrap();
    rig.assert_loading("data");

    rig.log("node-1 is killed");
    cluster.kill_node("node-1").unwrap();
    let has_moved = |found: &Value| {
        found["status"]["state"] == "attached" && found["status"]["currentNodeID"].as_str() > Some("node-1")
    };
    let moved = cluster.wait("data", "failed over", has_moved).unwrap();
    let node = moved["status"]["currentNodeID"].as_str().unwrap();
    host.reconnect(rig.connect("data", &format!("--node {node} --failover")));
    host.read(blocks(8..13)).unwrap();
    host.read(blocks(18..24)).unwrap();
    host.round(16).unwrap();
    rig.assert_loading("data");
    rig.finish_load("data");
    host.read_all().unwrap();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn nbd_exports_encrypted_volumes_and_system_backups_are_loaded() {
    let cluster = LocalCluster::up(1).unwrap();
    let rig = Rig::new(&cluster);
    a_system_restore_completes_while_its_volume_loads(&rig);
    a_volume_is_imported_from_qemu_nbd(&rig);
    a_luks_volume_is_restored_from_an_encrypted_target(&rig);
}

fn a_system_restore_completes_while_its_volume_loads(rig: &Rig<'_>) {
    let data = [blocks(0..1), blocks(2..6)];
    rig.create_backup("source", 6 * BLOCK, &data);
    rig.cli("system-backup create drill");
    rig.remove("source");
    rig.throttle.close(blocks(2..6));
    rig.cli("system-backup restore drill --instant --timeout 90");
    let mut host = rig.host("source", &data);
    host.round(4).unwrap();
    rig.assert_loading("source");
    rig.finish_load("source");
    host.read_all().unwrap();
}

/// A process that is killed when it is dropped.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn a_volume_is_imported_from_qemu_nbd(rig: &Rig<'_>) {
    let directory = tempfile::tempdir().unwrap();
    let data = [blocks(0..6), blocks(16..22)];
    write_source_file(&directory.path().join("disk.raw"), &data);
    let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let options = format!(
        "--read-only --persistent --shared 8 --bind 127.0.0.1 --port {} --export-name disk \
         --object throttle-group,id=slow,x-bps-read=2097152 \
         --image-opts driver=throttle,throttle-group=slow,file.driver=file,file.filename=disk.raw",
        address.port()
    );
    let mut command = Command::new("qemu-nbd");
    let server = Server(command.args(options.split(' ')).current_dir(&directory).spawn().unwrap());
    wait(|| TcpStream::connect(address), Result::is_ok).unwrap();
    std::fs::write(rig.import_sources().join("allow-local-addresses"), "").unwrap();
    rig.cli(&format!("volume create imported --import nbd://{address}/disk --replicas 1"));
    let mut host = rig.host("imported", &data);
    host.round(20).unwrap();
    rig.log(&format!("after the first round: {}", rig.objects.get("volumes/imported")["status"]["restore"]));
    host.round(18).unwrap();
    rig.finish_load("imported");
    drop(server);
    host.read_all().unwrap();
}

#[test]
#[ignore = "needs minutes of faults"]
fn an_abandoned_import_loses_only_its_bad_sector() {
    let cluster = LocalCluster::up(1).unwrap();
    let rig = Rig::new(&cluster);
    let directory = tempfile::tempdir().unwrap();
    write_source_file(&directory.path().join("disk.raw"), &[blocks(0..2), blocks(3..4)]);
    let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let options = format!(
        "--read-only --persistent --bind 127.0.0.1 --port {} --image-opts driver=raw,file.driver=blkdebug,\
         file.image.filename=disk.raw,file.inject-error.0.event=read_aio,file.inject-error.0.sector=5001",
        address.port()
    );
    let mut command = Command::new("qemu-nbd");
    let server = Server(command.args(options.split(' ')).current_dir(&directory).spawn().unwrap());
    wait(|| TcpStream::connect(address), Result::is_ok).unwrap();
    std::fs::write(rig.import_sources().join("allow-local-addresses"), "").unwrap();
    rig.cli(&format!("volume create worn --import nbd://{address} --replicas 1 --frontend nbd"));
    rig.cli("volume abandon-source worn --yes --timeout 90");
    assert_eq!(rig.wait_phase("worn", "restored")["abandonedBytes"], 512);
    drop(server);
    shell(directory.path(), "dd if=/dev/zero of=disk.raw seek=5001 count=1 conv=notrunc");
    shell(directory.path(), &format!("qemu-img compare -f raw -F raw disk.raw nbd:unix:{}", rig.nbd_socket("worn")));
}

/// QEMU decrypts the volume, as `cryptsetup` does on the node of a pod.
fn a_luks_volume_is_restored_from_an_encrypted_target(rig: &Rig<'_>) {
    const LUKS: &str = "--object secret,id=key,file=passphrase --image-opts driver=luks,key-secret=key";
    const CHANGE: &str = "-c 'write -P 7 5M 12k' -c 'write -z 1M 4k' -c flush";
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    write_source_file(&path.join("plain"), &[blocks(0..2), blocks(2..4)]);
    let format = "printf secret >passphrase; truncate -s 10M luks
        cryptsetup luksFormat -q --type luks1 --pbkdf-force-iterations 1000 --offset 4096 --key-file passphrase luks
        qemu-img convert -n -f raw plain --object secret,id=key,file=passphrase \
            --target-image-opts driver=luks,key-secret=key,file.filename=luks";
    shell(path, format);
    rig.import_file("luks", &path.join("luks"));
    rig.finish_load("luks");
    let key = path.join("key").display().to_string();
    rig.cli(&format!("backup generate-key {key}"));
    let options = format!("--credentials-from-env --compression none --key-file {key}");
    rig.cli(&format!("backup-target create sealed {}sealed {options}", rig.minio.url()));
    rig.cli("backup create luks --name luks --target sealed");

    rig.throttle.close(0..0);
    rig.cli("volume create secret --from-backup luks --instant --replicas 1 --timeout 90 --frontend nbd");
    let volume = format!("{LUKS},file.driver=nbd,file.server.type=unix,file.server.path={}", rig.nbd_socket("secret"));
    rig.assert_loading("secret");
    // The throttle cannot tell where an encrypted block belongs, so it serves all of them slowly.
    rig.throttle.announce(0..0, || shell(path, &format!("timeout 90 qemu-io {volume} {CHANGE}")));
    rig.finish_load("secret");
    shell(path, &format!("qemu-io -f raw {CHANGE} plain; qemu-img compare {volume} driver=raw,file.filename=plain"));
}

/// Prints the time from the command to the first read. It is meaningful only with release binaries.
#[test]
#[ignore = "needs root"]
fn the_first_read_of_a_sparse_volume_needs_only_its_own_block() {
    // A replica is placed only on a file system that reports enough free space for all of it.
    let tmpfs = Tmpfs::mount(4 << 20);
    let cluster = LocalCluster::up(1).unwrap();
    let rig = Rig::new(&cluster);
    rig.cli("disk disable node-1 disk-1");
    rig.cli(&format!("disk create node-1 large --file {}/disk --size 2TiB", tmpfs.path().display()));
    for gib in [1, 1024] {
        let count = gib << 9;
        let data = [0, count / 4, count / 2, count - 2].map(|block| blocks(block..block + 2));
        let backup = format!("sparse-{gib}");
        let volume = format!("restored-{gib}");
        rig.throttle.open();
        rig.create_backup(&backup, count * BLOCK, &data);
        rig.cli(&format!("volume rm {backup} --erase --yes"));
        rig.throttle.close(0..count * BLOCK);
        let began = Instant::now();
        rig.cli(&format!("volume create {volume} --from-backup {backup} --instant --replicas 1 --timeout 90"));
        let created = began.elapsed();
        let mut host = rig.host(&volume, &data);
        let connected = began.elapsed();
        host.read(data[2].start..data[2].start + 1).unwrap();
        println!(
            "{gib} GiB: first read after {:.2?} (created after {created:.2?}, connected after {connected:.2?})",
            began.elapsed()
        );
        assert_eq!(rig.throttle.served(), [count / 2]);

        // A write needs all blocks of its unit, which has four of them in the larger volume.
        rig.throttle.close(data[0].clone());
        host.round(count - 2).unwrap();
        host.round(count / 8).unwrap();
        rig.assert_loading(&volume);
        rig.finish_load(&volume);
        for pages in data.into_iter().chain([blocks(count / 8..count / 8 + 4)]) {
            host.read(pages).unwrap();
        }
        let used = rig.objects.get(&format!("volumes/{volume}"))["status"]["usedBytes"].as_u64();
        assert!(used <= Some(64 * BLOCK_BYTES), "holes of the backup were allocated: {used:?} bytes are used");
        rig.remove(&volume);
    }
}
