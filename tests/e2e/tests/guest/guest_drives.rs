//! A whole node on a faulty drive that Linux emulates (drives fail in parts, rule 35).
//!
//! The drive is a device-mapper device on a sparse virtio disk of 8 TiB without discard or Write Zeroes. Its table gets
//! `flakey` targets for the faults. The kernel's counters and its trace of failed requests are the evidence.
//!
//! Starting a node under emulation is expensive, so one test runs all stages, each on the result of the previous one.
//! A second test follows the guide for disks on LVM and dm-crypt, with parts of the virtio disk as its drives.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::{Duration, Instant};

use e2e::guest::fio::Fio;
use e2e::guest::{Guest, GuestConfig};
use e2e::programs::program;
use nix::unistd::{Whence, lseek};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(300);
const MIB: u64 = 1 << 20;
const SECTOR_BYTES: u64 = 512;
const SECTORS: u64 = (8 << 40) / SECTOR_BYTES;
/// Positions of the sector counts in a block device's `stat` file.
const SECTORS_READ: usize = 2;
const SECTORS_WRITTEN: usize = 6;
/// Size of the range that [`Node::fio`] uses.
const PATTERN_BYTES: u64 = MIB;

#[test]
#[ignore = "needs minutes in QEMU"]
fn a_volume_survives_bad_sectors_and_failed_flushes_of_a_large_drive() {
    let node = Node::boot();
    node.create_faulty_drive();
    node.start();
    node.run("addax disk create node-1 large --block /dev/dm-0");
    let written = node.transferred(SECTORS_WRITTEN);
    println!("formatting 8 TiB wrote {} KiB", written >> 10);
    assert!((1..=256 * MIB).contains(&written));

    node.run("addax volume create v --size 32MiB --replicas 2 --share-nodes true --share-disks false");
    node.connect();
    node.fio(0xa1, "--rw=write");
    a_load_after_a_crash_reads_little(&node);

    let load = Fio::start(&node.guest, "/dev/nvme0n1").unwrap();
    bad_sectors_are_repaired(&node, 0xa1);
    // Only flushes fail here, because the load would read dropped writes before any flush has reported their loss.
    node.fail_flushes(&linear(0, SECTORS - 1), || load.wait_for_round().unwrap());
    load.finish().unwrap();

    node.fail_flushes(&flakey(0, SECTORS - 1, "drop_writes"), || node.fio(0xb2, "--rw=write"));
    node.fio(0xb2, "--rw=read");
    // The rebuild has brought the dropped writes to the drive.
    node.sectors_with(0xb2);
    node.run("addax volume verify v");
}

#[test]
#[ignore = "needs minutes in QEMU"]
fn disks_on_lvm_and_dm_crypt_expand_and_reopen_and_only_one_holds_plaintext() {
    let node = Node::boot();
    // The guest has no udev.
    node.run(
        "echo 1 >/sys/module/cryptomgr/parameters/notests; modprobe -a dm-crypt xts aesni-intel loop
        mkdir -p /etc/lvm /run/lock /run/cryptsetup
        echo 'devices { obtain_device_list_from_udev = 0 filter = [ \"a|^/dev/loop|\", \"r|.*|\" ] }
            activation { udev_sync = 0 udev_rules = 0 monitoring = 0 }' >/etc/lvm/lvm.conf
        for n in 0 1 2 3; do
            /sbin/losetup --direct-io=on --offset $((n + 1))GiB --sizelimit 260MiB /dev/loop$n /dev/vdb
        done
        lvm vgcreate drives /dev/loop0 /dev/loop1
        for name in pool lower; do lvm lvcreate --yes --name $name --stripes 2 --stripesize 128k --size 256m drives; done
        head -c 64 /dev/urandom >/key
        cryptsetup luksFormat -q --type luks2 --sector-size 4096 --key-file /key --pbkdf pbkdf2 \
            --pbkdf-force-iterations 1000 /dev/mapper/drives-lower
        cryptsetup open --key-file /key /dev/mapper/drives-lower encrypted",
    );
    node.start();
    node.run(
        "addax disk disable node-1 disk-1
        addax disk create node-1 pool --block /dev/mapper/drives-pool
        if why=$(addax disk create node-1 encrypted --block /dev/mapper/encrypted 2>&1); then exit 1; fi
        fingerprint=$(echo $why | sed 's/.*--confirm //; s/[^0-9a-f].*//')
        addax disk create node-1 encrypted --block /dev/mapper/encrypted --force --confirm $fingerprint
        addax volume create v --size 32MiB --replicas 2 --share-nodes true --share-disks false",
    );
    node.connect();
    node.fio(0xa1, "--rw=write");

    let load = Fio::start(&node.guest, "/dev/nvme0n1").unwrap();
    node.run(
        "lvm vgextend drives /dev/loop2 /dev/loop3
        for name in pool lower; do lvm lvextend --size +256m drives/$name; done
        cryptsetup resize --key-file /key encrypted",
    );
    node.wait(|_| ["pool", "encrypted"].iter().all(|disk| node.capacity(disk) > 400 * MIB));
    load.finish().unwrap();
    node.wait_until_healthy();

    // The order of activation changes the device numbers, as a reboot can.
    node.run(
        "nvme disconnect-all; addax volume detach v; addax -q down
        cryptsetup close encrypted; lvm vgchange --activate n drives
        lvm lvchange --activate y drives/lower; cryptsetup open --key-file /key /dev/mapper/drives-lower encrypted
        lvm lvchange --activate y drives/pool",
    );
    node.start();
    node.connect();
    node.fio(0xa1, "--rw=read");
    node.run("addax volume verify v");

    // The plaintext is that of one replica, and both stripes hold a part of it.
    let sectors = node.find_sectors(0xa1, usize::MAX);
    assert_eq!(sectors.len() as u64, PATTERN_BYTES / SECTOR_BYTES);
    let drives: BTreeSet<u64> = sectors.iter().map(|sector| (sector * SECTOR_BYTES) >> 30).collect();
    assert_eq!(drives, [1, 2].into());
}

fn a_load_after_a_crash_reads_little(node: &Node) {
    let epoch = node.volume()["config"]["epoch"].as_u64().unwrap();
    let before = node.transferred(SECTORS_READ);
    node.run("kill -9 $(pidof addax-engine)");
    node.wait(|volume| volume["config"]["epoch"].as_u64() > Some(epoch));
    node.wait_until_healthy();
    let read = node.transferred(SECTORS_READ) - before;
    println!("loading 8 TiB after a crash read {} KiB, including the resync of the volume", read >> 10);
    assert!((1..=64 * MIB).contains(&read));
}

/// A `flakey` target stays unreadable after a write. The sectors therefore also lose their content, which only a repair
/// can bring back.
fn bad_sectors_are_repaired(node: &Node, pattern: u8) {
    let sectors = node.sectors_with(pattern);
    let bad = [sectors[3], sectors[1001], sectors[2046]];
    let mut table = String::new();
    let mut next = 0;
    for sector in bad {
        table += &linear(next, sector);
        table += &flakey(sector, sector + 1, "error_reads");
        next = sector + 1;
    }
    node.load_table(&(table + &linear(next, SECTORS)));
    for sector in bad {
        node.medium.write_all_at(&[0; SECTOR_BYTES as usize], sector * SECTOR_BYTES).unwrap();
    }
    node.fio(pattern, "--rw=read");
    // The other replica may have served the host's reads.
    println!("{}", node.run("addax volume verify v"));
    let failed = node.failed_requests('R');
    println!("the drive failed {failed} reads");
    assert!(failed >= bad.len());
    node.load_table(&linear(0, SECTORS));
    assert_eq!(node.sectors_with(pattern), sectors);
    node.wait_until_healthy();
}

/// Returns a line of a device-mapper table for intact sectors.
fn linear(start: u64, end: u64) -> String {
    format!("{start} {} linear /dev/vdb {start}\n", end - start)
}

/// Returns a line of a device-mapper table for sectors that always have the fault.
fn flakey(start: u64, end: u64, fault: &str) -> String {
    format!("{start} {} flakey /dev/vdb {start} 0 1 1 {fault}\n", end - start)
}

struct Node {
    guest: Guest,
    /// The content of the drive.
    medium: File,
    _directory: tempfile::TempDir,
}

impl Drop for Node {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let logs = self.guest.run("tail -n 40 /c/log/* /c/nodes/*/agent/*.log; dmesg | tail -n 40", TIMEOUT);
            eprintln!("{}", logs.map_or_else(|error| format!("{error:#}"), |logs| logs.stdout));
        }
    }
}

impl Node {
    fn boot() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let pack = "mkdir -p root/sbin; for binary; do strip -o root/sbin/${binary##*/} $binary; done
            ldd $@ | grep -o '/[^ :]*\\.so[^ :]*' | sort -u | xargs -r cp --parents -t root; tar -C root -cf root.tar .";
        let binaries = ["addax", "addax-engine"].map(|name| program(name).unwrap());
        let packed = Command::new("sh").args(["-ec", pack, "pack"]).args(binaries).current_dir(&directory).status();
        assert!(packed.unwrap().success(), "cannot pack the guest's binaries; run tests/support/scripts/setup.sh");
        let path = directory.path().join("medium");
        let medium = File::create_new(&path).unwrap();
        medium.set_len(SECTORS * SECTOR_BYTES).unwrap();
        // The other disk is in the guest's memory. Real flushes would make this one leave the volume as slow.
        let drive = format!("file={},format=raw,if=none,id=large,cache=unsafe", path.display());
        let device = "virtio-blk-pci,drive=large,write-zeroes=off,discard=off";
        let config = GuestConfig {
            memory_mib: 3072,
            cpus: 1,
            use_tsc: true,
            extra_tools: ["cryptsetup", "dmsetup", "fio", "losetup", "lvm"].map(String::from).into(),
            qemu_options: ["-drive", &drive, "-device", device].map(String::from).into(),
            ..GuestConfig::default()
        };
        let guest = Guest::boot(config.drive(directory.path().join("root.tar"))).unwrap();
        let node = Self { guest, medium, _directory: directory };
        node.run("tar -C / -xf /dev/vda; modprobe -a crc32c_generic nvme-tcp");
        node
    }

    fn create_faulty_drive(&self) {
        let limits = self.run(&format!(
            "modprobe dm-flakey
            printf '{}' | dmsetup create --noudevsync drive
            mount -t tracefs none /sys/kernel/tracing; cd /sys/kernel/tracing/events/block/block_bio_complete
            echo \"error == -5 && dev == $(($(cut -d: -f1 /sys/block/dm-0/dev) << 20))\" >filter; echo 1 >enable
            cd /sys/block/dm-0/queue; cat write_zeroes_max_bytes discard_max_bytes write_cache",
            linear(0, SECTORS)
        ));
        assert_eq!(limits, "0\n0\nwrite back");
    }

    fn start(&self) {
        // Under emulation, the start can take longer than `addax up` waits. A second call continues to wait.
        self.run(
            "addax -q up --nodes 1 --disk-size 256MiB || true
            addax setting set node-lease-duration-seconds 120; addax -q up",
        );
    }

    /// Attaches the volume, and connects the guest's kernel to it.
    fn connect(&self) {
        self.run(
            "addax volume attach v --node node-1 --host-nqn $(cat /etc/nvme/hostnqn) --no-auth >attached
            grep 'nvme connect' attached | sh
            until [ -b /dev/nvme0n1 ]; do sleep 0.2; done",
        );
        self.wait_until_healthy();
    }

    /// Returns the capacity of a disk in bytes.
    fn capacity(&self, disk: &str) -> u64 {
        let nodes: Value = serde_json::from_str(&self.run("addax -o json node ls")).unwrap();
        nodes[0]["status"]["diskStatus"][disk]["storageMaximum"].as_u64().unwrap()
    }

    #[track_caller]
    fn run(&self, script: &str) -> String {
        self.guest
            .check(&format!("set -ex; export ADDAX_DIR=/c DM_DISABLE_UDEV=1; {script}"), TIMEOUT)
            .unwrap()
            .trim()
            .to_owned()
    }

    /// Writes or verifies a pattern beyond the range of the background load.
    #[track_caller]
    fn fio(&self, pattern: u8, direction: &str) {
        self.run(&format!(
            "fio --name=pattern --thread --filename=/dev/nvme0n1 --direct=1 --offset=16M --size={PATTERN_BYTES} --bs=16k \
                {direction} --end_fsync=1 --verify=pattern --verify_pattern={pattern:#x} --verify_fatal=1"
        ));
    }

    /// Returns the sectors of the drive that hold a pattern of [`Self::fio`], which must be complete.
    #[track_caller]
    fn sectors_with(&self, pattern: u8) -> Vec<u64> {
        let expected = (PATTERN_BYTES / SECTOR_BYTES) as usize;
        let found = self.find_sectors(pattern, expected);
        assert!(
            found.len() >= expected,
            "the drive has {} of {expected} sectors with the pattern {pattern:#x}",
            found.len()
        );
        found
    }

    /// Searches the drive for sectors that hold a pattern, until it has found `enough` of them.
    fn find_sectors(&self, pattern: u8, enough: usize) -> Vec<u64> {
        let mut found = Vec::new();
        let mut chunk = vec![0; MIB as usize];
        let mut next = 0;
        while let Ok(data) = lseek(&self.medium, next, Whence::SeekData) {
            let offset = data.cast_unsigned() / MIB * MIB;
            next = (offset + MIB).cast_signed();
            self.medium.read_exact_at(&mut chunk, offset).unwrap();
            let sectors = (offset / SECTOR_BYTES..).zip(chunk.chunks(SECTOR_BYTES as usize));
            found.extend(
                sectors.filter(|(_, bytes)| *bytes == [pattern; SECTOR_BYTES as usize]).map(|(sector, _)| sector),
            );
            if found.len() >= enough {
                break;
            }
        }
        found
    }

    /// Returns a sector count of the drive in bytes.
    fn transferred(&self, field: usize) -> u64 {
        self.run("cat /sys/block/vdb/stat").split_whitespace().nth(field).unwrap().parse::<u64>().unwrap()
            * SECTOR_BYTES
    }

    /// Replaces the drive's table, and clears the trace of failed requests.
    fn load_table(&self, table: &str) {
        self.run(&format!(
            ": >/sys/kernel/tracing/trace; printf '{table}' | dmsetup load drive; dmsetup resume --noudevsync --nolockfs drive"
        ));
    }

    /// Counts the reads (`R`) or flushes (`F`) that have failed with the current table.
    fn failed_requests(&self, kind: char) -> usize {
        self.run("cat /sys/kernel/tracing/trace").matches(&format!(",0 {kind}")).count()
    }

    /// Fails all flushes during `work`, and waits for the replica to leave and to return. `table` omits the last sector.
    fn fail_flushes(&self, table: &str, work: impl FnOnce()) {
        // A flush goes to every target, so one unused sector that rejects writes fails it.
        self.load_table(&format!("{table}{}", flakey(SECTORS - 1, SECTORS, "error_writes")));
        work();
        self.wait(|volume| volume["robustness"] == "degraded");
        let failed = self.failed_requests('F');
        println!("the drive failed {failed} flushes");
        assert!(failed > 0);
        self.load_table(&linear(0, SECTORS));
        self.wait_until_healthy();
    }

    fn volume(&self) -> Value {
        serde_json::from_str::<Value>(&self.run("addax -o json volume show v")).unwrap()[0]["status"].take()
    }

    #[track_caller]
    fn wait(&self, is_done: impl Fn(&Value) -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let volume = self.volume();
            if is_done(&volume) {
                return;
            }
            assert!(Instant::now() < deadline, "the volume is still {volume:#}\n{}", self.run("addax disk ls"));
            std::thread::sleep(Duration::from_secs(3));
        }
    }

    #[track_caller]
    fn wait_until_healthy(&self) {
        self.wait(|volume| volume["state"] == "attached" && volume["robustness"] == "healthy");
    }
}
