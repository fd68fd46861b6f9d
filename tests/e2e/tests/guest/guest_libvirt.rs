//! Debian's libvirt runs domains from the output of `addax volume libvirt-xml`, as `docs/tasks/run-a-virtual-machine.md` describes.
//! Each domain boots `verify_writes.s` from its volume, and QEMU runs as an unprivileged user.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use e2e::guest::{HOST_ADDRESS, debian};
use e2e::plain_hosts::{Hosts, IPV4};
use serde_json::{Value, json};

use crate::guest_connect::{Client, FOLLOW, pack};

const PACKAGES: &[&str] =
    &["libvirt-daemon", "libvirt-daemon-driver-qemu", "libvirt-clients", "qemu-system-x86", "udev"];
const TIMEOUT: Duration = Duration::from_secs(300);
/// The user and group of QEMU.
const QEMU_ID: &str = "64055";

fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Assembles the boot sector as the file `boot.img` in `directory`.
fn assemble(directory: &Path) {
    fs::write(directory.join("boot.s"), include_str!("verify_writes.s")).unwrap();
    let script = "as -o boot.o boot.s; ld -Ttext=0x7c00 --oformat=binary -o boot.img boot.o";
    run(Command::new("sh").args(["-ec", script]).current_dir(directory));
}

/// Returns a domain that boots from `disk`, and whose serial port writes to `/tmp/NAME.serial`.
fn domain(name: &str, disk: &str) -> String {
    format!(
        "<domain type='qemu'><name>{name}</name><memory unit='MiB'>16</memory>
          <os><type arch='x86_64' machine='pc'>hvm</type></os>
          <devices>{disk}<serial type='file'><source path='/tmp/{name}.serial'/></serial>
            <controller type='usb' model='none'/><memballoon model='none'/></devices>
        </domain>"
    )
}

/// Waits until a domain has verified several more rounds of writes. `serial` reads what the domain has printed.
#[track_caller]
fn wait_for_rounds(serial: impl Fn() -> String) {
    let deadline = Instant::now() + TIMEOUT;
    let before = serial().len();
    loop {
        let printed = serial();
        assert!(!printed.contains('!'), "the domain got an I/O error or wrong data: {printed}");
        if printed.len() >= before + 5 {
            return;
        }
        assert!(Instant::now() < deadline, "the domain makes no progress: {printed}");
        std::thread::sleep(Duration::from_millis(500));
    }
}

/// Does what the packages' installation scripts and systemd would do, and lets libvirt accept migrations without SSH.
const START_HYPERVISOR: &str = r#"
    echo 'libvirt-qemu:x:64055:64055::/:/bin/false' >>/etc/passwd; printf 'libvirt-qemu:x:64055:\nkvm:x:993:\n' >>/etc/group
    mkdir -p /dev/pts /dev/shm; mount -t devpts devpts /dev/pts; rm -r /var/run; ln -s /run /var/run
    printf 'stdio_handler = "file"\ncgroup_controllers = []\nnamespaces = []\n' >/etc/libvirt/qemu.conf
    printf 'listen_tls = 0\nlisten_tcp = 1\nauth_tcp = "none"\nauth_unix_rw = "none"\nkeepalive_interval = -1\n' \
        >/etc/libvirt/libvirtd.conf
    /usr/lib/systemd/systemd-udevd --daemon >/udev.log 2>&1
    libvirtd --daemon --listen"#;

/// The ports at which the other guest reaches libvirt and an incoming migration of hypervisor `index`.
fn ports(index: usize) -> (usize, usize) {
    (16510 + index, 49152 + index)
}

/// Runs a script that starts or stops QEMU on hypervisor `index`. libvirt waits until a killed QEMU is reaped, which the first
/// process of a guest does only when it receives a command.
fn run_while_reaping(hypervisors: &[Client], index: usize, script: &str) {
    let deadline = Instant::now() + 3 * TIMEOUT;
    let job = hypervisors[index].0.spawn(&format!("set -e; {script}")).unwrap();
    while !job.has_ended().unwrap() && Instant::now() < deadline {
        for hypervisor in hypervisors {
            hypervisor.run("true");
        }
        std::thread::sleep(Duration::from_secs(2));
    }
    job.wait(Duration::from_secs(1)).unwrap().success().unwrap();
}

#[test]
#[ignore = "needs minutes in QEMU"]
fn a_domain_migrates_live_between_two_hosts_under_verified_writes() {
    let hosts = Hosts::new().unwrap();
    let directory = tempfile::tempdir().unwrap();
    hosts.run(1, &format!("up --address {IPV4}1 --disk-size 1GiB")).unwrap();
    hosts.run(1, "volume create data --size 16MiB --replicas 1 --sector-size 512").unwrap();
    let archive = pack(directory.path(), None);
    assemble(directory.path());
    let xml = domain("data", &hosts.run(1, "volume libvirt-xml data").unwrap());
    fs::write(directory.path().join("domain.xml"), &xml).unwrap();
    run(Command::new("tar").arg("-rf").arg(&archive).args(["boot.img", "domain.xml"]).current_dir(directory.path()));

    let hypervisors = [0, 1].map(|index| {
        let root = directory.path().join(format!("hv-{index}.qcow2"));
        let client = Client::start(&hosts, debian::install(Client::config(&archive), PACKAGES, &root).unwrap());
        let (libvirt, migration) = ports(index);
        for (outside, inside) in [(libvirt, 16509), (migration, migration)] {
            let forward = json!({"command-line": format!("hostfwd_add tcp:127.0.0.1:{outside}-:{inside}")});
            assert_eq!(client.0.qmp("human-monitor-command", forward).unwrap(), "");
        }
        let token = hosts.run(1, &format!("client add hv-{index} --volume data")).unwrap();
        client.run(&format!("hostname hv-{index}; addax enroll {token}; {START_HYPERVISOR}"));
        client
    });
    let device = xml.split('\'').find(|value| value.starts_with("/dev/")).unwrap();
    let connect = format!("addax connect data --node node-1; {FOLLOW} until [ -b {device} ]; do sleep 1; done");
    let wait_on = |index: usize| wait_for_rounds(|| hypervisors[index].run("cat /tmp/data.serial"));
    hypervisors[0].run(&connect);
    run_while_reaping(
        &hypervisors,
        0,
        &format!("dd if=/boot.img of={device} conv=fsync; virsh define --validate /domain.xml; virsh start data"),
    );
    wait_on(0);

    // Only an administrator can let a second host in, and that does not interrupt the first.
    assert!(hypervisors[1].run("! addax connect data 2>&1").contains("is attached for host"));
    let clients: Vec<Value> = serde_json::from_str(&hosts.run(1, "client ls -o json").unwrap()).unwrap();
    let nqns: Vec<_> =
        clients.iter().map(|client| format!("--host-nqn {}", client["hostNqn"].as_str().unwrap())).collect();
    hosts.run(1, &format!("volume attach data --node node-1 --failover {}", nqns.join(" "))).unwrap();
    hypervisors[1].run(&connect);

    for (from, to) in [(0, 1), (1, 0)] {
        wait_on(from);
        let (libvirt, migration) = ports(to);
        run_while_reaping(
            &hypervisors,
            from,
            &format!(
                "virsh migrate --live --persistent --undefinesource data qemu+tcp://{HOST_ADDRESS}:{libvirt}/system \
                --migrateuri tcp://{HOST_ADDRESS}:{migration}"
            ),
        );
        assert_eq!(hypervisors[from].run("virsh list --all --name"), "");
        assert_eq!(hypervisors[to].run("stat -c %u /proc/$(cat /run/libvirt/qemu/data.pid)"), QEMU_ID);
        wait_on(to);
    }
    // The volume stays attached for the host that runs the domain.
    hypervisors[1].run("addax disconnect data");
    wait_on(0);
}
