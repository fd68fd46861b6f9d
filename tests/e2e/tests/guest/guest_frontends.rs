//! A real Linux kernel on the frontends other than NVMe: booted from a volume over NBD, and with an
//! in-guest engine behind ublk. Engines are killed and devices are removed and recreated during verified writes.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use e2e::engine::Engine;
use e2e::guest::{Guest, GuestConfig, image};
use e2e::programs::program;
use serde_json::{Value, json};

const STEP: Duration = Duration::from_secs(300);
const MIB: u64 = 1 << 20;

fn config() -> GuestConfig {
    GuestConfig { extra_tools: ["fallocate", "fio", "socat"].map(String::from).into(), ..GuestConfig::default() }
}

fn shell(directory: &Path, script: &str) {
    let done = Command::new("timeout").args(["300", "sh", "-exc", script]).current_dir(directory).output().unwrap();
    assert!(done.status.success(), "{done:?}");
}

fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let end = Instant::now() + STEP;
    while !holds() {
        assert!(Instant::now() < end, "not in time: {what}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn assert_refused(answer: Result<Value>, says: &str) {
    let error = answer.unwrap_err().to_string();
    assert!(error.contains(says), "{error}");
}

/// A write limit keeps fio from finishing early and makes reads overtake writes, so that the outstanding requests are
/// not just the tail of a queue.
fn verify_through_outages(guest: &Guest, disk: &str, served: &Ublk<'_>) {
    const RATE: u64 = 50;
    served.limit(RATE);
    let job = guest.spawn(&format!(
        "fio --name=verify --filename={disk} --ioengine=libaio --direct=1 --rw=randwrite --bssplit=4k/90:64k/8:512k/2 --iodepth=32 \
            --numjobs=2 --cpus_allowed=0,1 --cpus_allowed_policy=split --thread --size=32m --offset_increment=32m --verify=crc32c \
            --verify_backlog=16 --verify_fatal=1 --fsync=200 --group_reporting --output-format=json --output=/tmp/report"
    ));
    let job = job.unwrap();
    let mut began = Instant::now();
    for outage in ["kill", "removal", "kill", "end in order", "kill at full speed"] {
        let mut writes = 0;
        until("writes go on", || {
            writes = served.writes();
            writes >= RATE || job.has_ended().unwrap()
        });
        assert!(!job.has_ended().unwrap(), "before the {outage}: {:?}", job.wait(STEP));
        assert!(
            writes as f64 <= (began.elapsed().as_secs_f64() + 1.0) * RATE as f64,
            "{writes} writes are beyond the limit"
        );
        if outage == "kill at full speed" {
            served.limit(0);
        }
        if outage == "removal" {
            served.remove_devices();
        } else {
            served.restart(outage == "end in order");
        }
        served.make_devices();
        began = Instant::now();
        served.limit(RATE);
        served.attach();
    }
    served.limit(0);
    job.wait(STEP).unwrap().success().unwrap();
    let report: Value = serde_json::from_str(&guest.check("sed -n '/^{/,$p' /tmp/report", STEP).unwrap()).unwrap();
    let written = &report["jobs"][0]["write"];
    let read = &report["jobs"][0]["read"];
    assert!(written["io_bytes"] == 64 * MIB && read["io_bytes"].as_u64() >= Some(64 * MIB), "{report}");
    let pause = written["clat_ns"]["max"].as_f64().unwrap() / 1e9;
    println!("{disk}: {} writes verified through 5 outages; the longest took {pause:.1} s", written["total_ios"]);
    assert_eq!(guest.check("dmesg | grep -i -E 'I/O error|not a head|WARNING:' || true", STEP).unwrap(), "");
}

/// Checks that write-zeroes and discards reach the engine, and that an engine with idle disks is never woken.
fn clear_and_rest(guest: &Guest, disk: &str, served: &Ublk<'_>) {
    let clusters = || {
        let told = served.rpc("bdev_get_bdevs", json!({"name": "s/data"})).unwrap();
        told[0]["driver_specific"]["lvol"]["num_allocated_clusters"].as_u64().unwrap()
    };
    let before = clusters();
    let script = format!(
        "set -e; blkdiscard -o $((8 << 20)) -l $((40 << 20)) {disk}; /sbin/fallocate -z -o 8192 -l 8192 {disk}
        [ $(cat /sys/block/$(basename {disk})/queue/write_zeroes_max_bytes) -gt 0 ]
        for block in 1 2 3 4 2048; do dd if={disk} iflag=direct bs=4k skip=$block count=1 | tr -d '\\0' | head -c 1 | wc -c; done; sync"
    );
    assert_eq!(guest.check(&script, STEP).unwrap(), "1\n0\n0\n1\n0\n");
    until("the space is back", || clusters() == before - 40);
    // Threads are compared one by one, because the kernel ends idle io_uring workers at any time.
    let time =
        "sample() { grep -H . /proc/$engine/task/*/schedstat; }; { sample; echo; sleep 2; sample; } | awk -F '[: ]' '
        !NF {later = 1; next} later {ns += $2 - before[$1]; next} {before[$1] = $2} END {print int(ns / 1000)}'";
    let micros: u64 = served.beside(time).trim().parse().unwrap();
    println!("{disk}: the idle engine used {micros} µs in 2 s");
    assert!(micros < 100_000);
}

fn make_store(served: &Ublk<'_>, volumes: &[(&str, u64)]) {
    served.rpc("bdev_lvol_create_lvstore", json!({"bdev_name": "disk", "lvs_name": "s", "cluster_sz": MIB})).unwrap();
    for (name, mib) in volumes {
        let volume = json!({"lvs_name": "s", "lvol_name": name, "size_in_mib": mib, "thin_provision": true});
        served.rpc("bdev_lvol_create", volume).unwrap();
    }
}

fn open_disk(served: &Ublk<'_>, file: &Path) {
    served.rpc("bdev_uring_create", json!({"name": "disk", "filename": file, "block_size": 4096})).unwrap();
    served.rpc("bdev_wait_for_examine", Value::Null).unwrap();
}

#[test]
#[ignore = "needs minutes in QEMU"]
fn linux_boots_from_an_nbd_export_and_finds_its_writes_at_the_next_boot() {
    let engine = Engine::start(&["-m", "0x1"]).unwrap();
    let directory = engine.directory();
    shell(directory, "truncate -s 1G disk");
    let rpc = |method: &str, params: Value| engine.rpc(method, params).unwrap();
    let socket = directory.join("nbd");
    rpc("bdev_uring_create", json!({"name": "disk", "filename": directory.join("disk"), "block_size": 4096}));
    rpc("bdev_wait_for_examine", Value::Null);
    rpc("bdev_lvol_create_lvstore", json!({"bdev_name": "disk", "lvs_name": "s", "cluster_sz": MIB}));
    rpc("bdev_lvol_create", json!({"lvs_name": "s", "lvol_name": "root", "size_in_mib": 256, "thin_provision": true}));
    rpc("addax_nbd_add_export", json!({"address": socket, "bdev_name": "s/root"}));
    let files = image::build(&config().extra_tools).unwrap().initrd;
    let uri = format!("nbd+unix:///?socket={}", socket.display());
    let install = format!(
        "mkdir tree; (cd tree; busybox cpio -id <{}); PATH=$PATH:/sbin mke2fs -q -t ext4 -b 4096 -d tree image 256M
        qemu-img convert -n --target-is-zero -f raw -O raw image '{uri}'; rm -r tree image",
        files.display()
    );
    shell(directory, &install);
    let options = format!(
        "-drive file={uri},format=raw,if=none,id=root -device virtio-blk-pci,drive=root,logical_block_size=4096,physical_block_size=4096"
    );
    for script in [
        "head -c 3000000 /dev/urandom >/root/kept && md5sum /root/kept /sbin/* >/root/sums && sync",
        "md5sum -c /root/sums",
    ] {
        let qemu_options = options.split_whitespace().map(String::from).collect();
        let guest = Guest::boot(GuestConfig { qemu_options, root: Some("/dev/vda".into()), ..config() }).unwrap();
        guest.check("grep '^/dev/vda / ext4 rw' /proc/mounts", STEP).unwrap();
        guest.check(script, STEP).unwrap();
    }
}

/// An engine in the guest. Its disks are `files` and `data`, whose queues are so short that fio fills them.
struct Ublk<'a>(&'a Guest);

/// Shows where the kernel waits, which the error of a command that timed out does not.
impl Drop for Ublk<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let script = "ps; grep . /sys/block/ublkb*/inflight; echo w >/proc/sysrq-trigger; dmesg | tail -n 150";
            let output = self.0.run(script, STEP);
            eprintln!("{}", output.map_or_else(|error| format!("{error:#}"), |output| output.stdout));
        }
    }
}

impl Ublk<'_> {
    fn start(&self, name: &str) {
        let script = format!(
            "setsid /tmp/engine --no-huge -s 16 -r /tmp/{name}.sock >>/dev/console 2>&1 & echo $! >/tmp/{name}.pid
            until socat -u /dev/null UNIX:/tmp/{name}.sock; do usleep 50000; done"
        );
        self.0.check(&script, STEP).unwrap();
    }

    fn rpc_of(&self, name: &str, method: &str, params: Value) -> Result<Value> {
        let call = json!({"jsonrpc": "2.0", "id": 1, "method": method, "params": params});
        let answer = self.0.check(&format!("echo '{call}' | socat -t 300 - UNIX:/tmp/{name}.sock"), STEP)?;
        let mut answer: Value = serde_json::from_str(&answer)?;
        if let Some(error) = answer.get("error") {
            bail!("{} {}", error["code"], error["message"]);
        }
        Ok(answer["result"].take())
    }

    fn rpc(&self, method: &str, params: Value) -> Result<Value> {
        self.rpc_of("first", method, params)
    }

    /// Stops the engine and starts a new one without any configuration.
    fn restart(&self, in_order: bool) {
        let signal = if in_order { "TERM" } else { "KILL" };
        self.beside(&format!(
            "kill -{signal} $engine; while socat -u /dev/null UNIX:/tmp/first.sock; do usleep 50000; done"
        ));
        self.start("first");
    }

    fn remove_devices(&self) {
        self.rpc("bdev_uring_delete", json!({"name": "disk"})).unwrap();
        assert!(self.rpc("ublk_get_disks", json!({})).unwrap()[0]["bdev_name"].is_null());
    }

    fn make_devices(&self) {
        open_disk(self, "/tmp/disk".as_ref());
    }

    /// Attaches the disks out of numerical order.
    fn attach(&self) {
        for (name, device) in [("s/data", "/dev/ublkb1"), ("s/files", "/dev/ublkb0")] {
            let params = json!({"bdev_name": name, "num_queues": 2, "queue_depth": 16});
            assert_eq!(self.rpc("addax_ublk_attach_disk", params).unwrap()["ublk_device"], device);
        }
    }

    fn limit(&self, writes_per_second: u64) {
        self.rpc("addax_set_qos", json!({"name": "s/data", "limits": {"w_ios_per_sec": writes_per_second}})).unwrap();
    }

    fn writes(&self) -> u64 {
        let statistics = self.rpc("bdev_get_iostat", json!({"names": ["s/data"]})).unwrap();
        statistics["bdevs"][0]["num_write_ops"].as_u64().unwrap()
    }

    /// Runs a script in the guest, with the engine's PID in `$engine`.
    fn beside(&self, script: &str) -> String {
        self.0.check(&format!("engine=$(cat /tmp/first.pid); {script}"), STEP).unwrap()
    }
}

#[test]
#[ignore = "needs minutes in QEMU"]
fn ublk_disks_outlive_their_engine_and_are_never_taken_for_others() {
    let directory = tempfile::tempdir().unwrap();
    shell(
        directory.path(),
        &format!("strip -o engine {}; truncate -s %512 engine", program("addax-engine").unwrap().display()),
    );
    let guest = Guest::boot(config().drive(directory.path().join("engine"))).unwrap();
    guest.check("cat /dev/vda >/tmp/engine && chmod +x /tmp/engine && truncate -s 256M /tmp/disk", STEP).unwrap();
    let served = Ublk(&guest);
    served.start("first");
    served.make_devices();
    make_store(&served, &[("files", 32), ("data", 64), ("other", 32)]);
    assert_refused(
        served.rpc("addax_ublk_attach_disk", json!({"bdev_name": "s/data"})),
        "-95 \"ublk cannot be used here",
    );
    guest.check("modprobe ublk_drv", STEP).unwrap();

    let numbered = |name: &str, id: u32| json!({"bdev_name": name, "ublk_id": id});
    assert_eq!(served.rpc("addax_ublk_attach_disk", numbered("s/files", 0)).unwrap()["id"], 0);
    assert_refused(served.rpc("addax_ublk_attach_disk", numbered("s/other", 0)), "-17");
    assert_refused(served.rpc("addax_ublk_attach_disk", numbered("s/files", 5)), "-17");
    served.attach();
    let disks = served.rpc("ublk_get_disks", json!({})).unwrap();
    assert_eq!(served.rpc("framework_get_config", json!({"name": "ublk"})).unwrap().as_array().unwrap().len(), 2);
    let files =
        "mkfs.ext4 -q /dev/ublkb0 && mount -t ext4 /dev/ublkb0 /mnt && cp /sbin/fio /mnt && ls /sys/block/ublkb1/mq";
    assert_eq!(guest.check(files, STEP).unwrap(), "0\n1\n");

    verify_through_outages(&guest, "/dev/ublkb1", &served);
    guest
        .check(
            "umount /mnt && e2fsck -fn /dev/ublkb0 && mount -t ext4 /dev/ublkb0 /mnt && cmp /sbin/fio /mnt/fio && umount /mnt",
            STEP,
        )
        .unwrap();
    clear_and_rest(&guest, "/dev/ublkb1", &served);

    // One engine cannot remove the disks of another running engine.
    served.start("second");
    assert_refused(
        served.rpc_of("second", "addax_ublk_detach_disk", json!({"uuid": disks[0]["uuid"]})),
        "is served by process",
    );

    // A disk left by a crashed engine can only be recovered by its own device, or be removed with its pending I/O.
    served.restart(false);
    served.make_devices();
    assert_refused(served.rpc("addax_ublk_attach_disk", numbered("s/other", 0)), "-17");
    assert_refused(
        served.rpc("addax_ublk_attach_disk", json!({"bdev_name": "s/files", "read_only": true})),
        "read_only",
    );
    assert_eq!(
        served.rpc("addax_ublk_attach_disk", json!({"bdev_name": "s/other", "read_only": true})).unwrap()["id"],
        2
    );
    assert_eq!(served.rpc("addax_ublk_attach_disk", numbered("s/files", 0)).unwrap()["id"], 0);
    guest.check("e2fsck -fn /dev/ublkb0 && [ $(cat /sys/block/ublkb2/ro) = 1 ]", STEP).unwrap();
    let waiting = |id: u32| {
        let job = guest.spawn(&format!("dd if=/dev/ublkb{id} iflag=direct of=/dev/null bs=4k count=1")).unwrap();
        guest.check(&format!("until ls -l /proc/[0-9]*/fd | grep ublkb{id}; do usleep 50000; done"), STEP).unwrap();
        job
    };
    let job = waiting(1);
    for was_there in [true, false] {
        assert_eq!(served.rpc("addax_ublk_detach_disk", json!({"uuid": disks[1]["uuid"]})).unwrap(), was_there);
    }
    assert_ne!(job.wait(STEP).unwrap().code, 0);
    served.remove_devices();
    let job = waiting(0);
    served.rpc("addax_ublk_detach_disk", json!({"uuid": disks[0]["uuid"]})).unwrap();
    assert_ne!(job.wait(STEP).unwrap().code, 0);
    let other = served.rpc("ublk_get_disks", json!({"ublk_id": 2})).unwrap();
    served.rpc("addax_ublk_detach_disk", json!({"uuid": other[0]["uuid"]})).unwrap();
    assert_eq!(guest.check("ls /dev/ublk*; dmesg | grep WARNING: || true", STEP).unwrap(), "/dev/ublk-control\n");
}

#[test]
#[ignore = "needs the latest kernel"]
fn a_volume_is_a_ublk_disk_that_grows_and_outlives_its_engine() {
    let directory = tempfile::tempdir().unwrap();
    let strip = ["addax", "addax-engine"].map(|name| format!("strip -o {name} {}", program(name).unwrap().display()));
    shell(directory.path(), &format!("{}; tar -cf programs addax addax-engine", strip.join("; ")));
    let guest =
        Guest::boot(GuestConfig { memory_mib: 2048, ..config() }.drive(directory.path().join("programs"))).unwrap();
    let script = "set -ex; tar -xf /dev/vda -C /sbin; modprobe ublk_drv; export HOME=/root
        addax up --nodes 1 --disk-size 512MiB >&2
        addax volume create v --size 32MiB --replicas 1 >&2; addax volume set v --frontend ublk >&2
        addax volume attach v --node node-1 | grep -q /dev/ublkb0
        mkfs.ext4 -q /dev/ublkb0; mount -t ext4 /dev/ublkb0 /mnt; cp /sbin/fio /mnt; sync
        kill -9 $(pidof addax-engine); cp /sbin/nvme /mnt; sync
        addax volume expand v 64MiB >&2; blockdev --getsize64 /dev/ublkb0
        dd if=/dev/zero of=/dev/ublkb0 oflag=direct bs=1M seek=63 count=1
        echo 3 >/proc/sys/vm/drop_caches; cmp /sbin/fio /mnt/fio; cmp /sbin/nvme /mnt/nvme; umount /mnt
        addax volume detach v >&2; [ ! -e /dev/ublkb0 ]";
    assert_eq!(guest.check(script, STEP).unwrap(), format!("{}\n", 64 * MIB));

    // The Node follows a driver that is loaded after the node has started, without a CSI plugin.
    for (switch, multipath, verdict) in [("N", false, "warning"), ("Y", true, "ok")] {
        let script = format!(
            "set -ex; export HOME=/root; rmmod nvme-core || true; modprobe nvme-core multipath={switch}
            until addax node show node-1 -o yaml >node && grep 'multipath: {multipath}' node; do sleep 1; done
            grep 'authentication: true' node; addax doctor >report || true; cat report >&2
            grep -i '^nvme authentication  *ok' report; grep -i '^multipath  *{verdict}' report"
        );
        guest.check(&script, STEP).unwrap();
    }
}
