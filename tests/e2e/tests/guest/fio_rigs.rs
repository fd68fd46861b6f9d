//! The scripts in `perf/fio`, each with its own cluster. The SPDK and kubelet tests run the remaining scripts.

use std::process::Command;
use std::time::Duration;

use e2e::fio_rigs;
use e2e::guest::{Guest, GuestConfig};
use e2e::programs::program;

const TIMEOUT: Duration = Duration::from_secs(600);

#[test]
#[ignore = "needs minutes in QEMU"]
fn the_nbd_rig_measures_a_volume() {
    fio_rigs::run("nbd.sh", &[]).unwrap();
}

/// The clusters run in the guest, so this test has a reason that selects release binaries.
#[test]
#[ignore = "needs the latest kernel"]
fn the_nvme_tcp_and_ublk_rigs_measure_a_volume() {
    let directory = tempfile::tempdir().unwrap();
    let pack = r#"mkdir sbin; for binary; do strip -o "sbin/${binary##*/}" "$binary"; done
        cp -r "$0" rigs; tar -cf root.tar sbin rigs"#;
    let binaries = ["addax", "addax-engine"].map(|name| program(name).unwrap());
    let packed =
        Command::new("sh").args(["-ec", pack, fio_rigs::DIRECTORY]).args(binaries).current_dir(&directory).status();
    assert!(packed.unwrap().success());
    let extra_tools = vec!["fio".into()];
    let config = GuestConfig { memory_mib: 2048, cpus: 1, use_tsc: true, extra_tools, ..GuestConfig::default() };
    let guest = Guest::boot(config.drive(directory.path().join("root.tar"))).unwrap();
    // Under emulation, the kernel's self-test before its first key exchange exceeds the connection timeout.
    guest.check("echo 1 >/sys/module/cryptomgr/parameters/notests; tar -C / -xf /dev/vda", TIMEOUT).unwrap();
    for rig in ["nvme-tcp", "ublk"] {
        let script = format!("REPLICAS=1 DATA_DIR=/tmp UP='--disk-size 256MiB' CONNECT='-k 60' /rigs/{rig}.sh");
        println!("{}", guest.check(&fio_rigs::command(&script), TIMEOUT).unwrap());
    }
    let remaining = "ls /sys/class/nvme; ls -d /dev/ublkb* /tmp/addax-fio.*; pidof addax addax-engine";
    assert_eq!(guest.run(remaining, TIMEOUT).unwrap().stdout, "");
}
