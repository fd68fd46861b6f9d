//! `addax mount` through the relay and the userspace initiator: attacks by local users, and writeback under memory pressure.
//!
//! The guests run from disks, so that the kernel can evict the pages of a program that has not locked them.

use std::process::Command;
use std::time::Duration;

use e2e::guest::{GuestConfig, HIDE_NVME_TCP, KernelVersion, NO_SIGPIPE, debian, scenario};
use e2e::objects::wait_longer;
use e2e::plain_hosts::{Hosts, IPV4};
use tempfile::TempDir;

use crate::guest_connect::{Client, pack};

const PACKAGES: &[&str] = &["diffutils", "mount", "socat", "util-linux"];
const UNPRIVILEGED: &str = "/bin/setpriv --reuid 65534 --regid 65534 --clear-groups";
/// Prints the address and the port to which the kernel has connected.
const KERNEL_TARGET: &str = r"sed 's/traddr=\([^,]*\),trsvcid=\([0-9]*\).*/\1:\2/' /sys/class/nvme/*/address";
/// The protocol numbers of TCP and MPTCP.
const PROTOCOLS: [u32; 2] = [6, 262];
const MEMORY_MIB: u32 = 256;
const WRITEBACK_TIMEOUT: Duration = Duration::from_secs(900);

/// A cluster of one node, and a client that has mounted its volume at `/srv/data`.
struct Mounted {
    client: Client,
    hosts: Hosts,
    _directory: TempDir,
}

impl Mounted {
    /// Runs the script `prepare` before the mount, and checks that the path of the device starts with `device`.
    fn new(kernel: KernelVersion, prepare: &str, device: &str) -> Self {
        let hosts = Hosts::with_machines(1).unwrap();
        let directory = tempfile::tempdir().unwrap();
        let archive = pack(directory.path(), None);
        let mut append = Command::new("sh");
        append.args(["-ec", "strip -o sbin/addax-engine $0; tar -rf root.tar sbin/addax-engine"]);
        append.arg(e2e::programs::program("addax-engine").unwrap()).current_dir(directory.path());
        assert!(append.status().unwrap().success());
        let config = GuestConfig { kernel, memory_mib: MEMORY_MIB, ..Client::config(&archive) };
        let config = debian::install(config, PACKAGES, &directory.path().join("disk")).unwrap();
        hosts.run(1, &format!("up --address {IPV4}1 --disk-size 2GiB")).unwrap();
        hosts.run(1, "volume create data --size 1GiB --replicas 1").unwrap();

        let client = Client::start(&hosts, config);
        client.run(prepare);
        client.run(&format!("addax enroll {}", hosts.run(1, "client add own --volume data").unwrap()));
        let mount = client.run("addax mount data /srv/data >/dev/null; grep ' /srv/data ' /proc/mounts");
        assert!(mount.starts_with(device), "{mount}");
        Self { client, hosts, _directory: directory }
    }

    /// Sends a valid ICReq as an unprivileged user, and returns the length of the response.
    fn response_length(&self, address: &str, protocol: u32) -> usize {
        // The connection stays fully open, because the relay refuses a half-closed one regardless of its owner.
        let script = format!(
            r"{{ printf '\000\000\200\000\200\000\000\000'; head -c 120 /dev/zero; }} |
            {UNPRIVILEGED} socat -t 5 - TCP:{address},protocol={protocol},shut-none | wc -c"
        );
        self.client.run(&script).parse().unwrap()
    }

    /// Checks that the relay sends nothing to an unprivileged user while the kernel's controller is in `state`.
    fn assert_refused(&self, state: &str) {
        let has_state = format!("grep -qx {state} /sys/class/nvme/*/state");
        let relay = self.client.run(&format!("until {has_state}; do sleep 0.5; done; {KERNEL_TARGET}"));
        assert!(relay.starts_with("127."), "{relay}");
        for protocol in PROTOCOLS {
            assert_eq!(self.response_length(&relay, protocol), 0, "protocol {protocol}, controller {state}");
        }
        self.client.run(&has_state);
    }
}

#[test]
#[ignore = "needs minutes in QEMU"]
fn the_relay_needs_no_further_module_and_refuses_unprivileged_users() {
    let prepare = "modprobe nvme-tcp; echo 1 >/proc/sys/kernel/modules_disabled";
    let mounted = Mounted::new(KernelVersion::Debian12, prepare, "/dev/nvme");
    let Mounted { client, hosts, .. } = &mounted;
    let write = format!("{NO_SIGPIPE}dd if=/dev/urandom of=/srv/data/file bs=64k count=4 conv=fsync");
    client.run(&write);

    // The engine responds to the same request, so the request is valid and both protocols work.
    let engine = format!("{IPV4}1:{}", hosts.status()["endpoint"]["trsvcid"]);
    let mptcp_counters = || client.run("grep MPTcpExt /proc/net/netstat");
    let before = mptcp_counters();
    assert_eq!(PROTOCOLS.map(|protocol| mounted.response_length(&engine, protocol)), [128; 2]);
    assert_ne!(mptcp_counters(), before, "socat has not used MPTCP");
    mounted.assert_refused("live");
    assert_eq!(client.run("stat -c %a /sys/class/nvme/*/hostid"), "600");

    // The follower would restart the initiator, so it is stopped meanwhile.
    let relay = client.run(KERNEL_TARGET);
    let (address, port) = relay.split_once(':').unwrap();
    client.run("kill -STOP $(pidof addax); kill -9 $(pidof addax-engine)");
    client.run("while grep -qx live /sys/class/nvme/*/state; do sleep 0.5; done");
    let listen = format!("socat TCP-LISTEN:{port},bind={address},reuseaddr /dev/null");
    let refusal = client.run(&format!("! timeout 30 {UNPRIVILEGED} {listen} 2>&1"));
    assert!(refusal.contains("bind(") && refusal.contains("Permission denied"), "{refusal}");
    client.run("kill -CONT $(pidof addax)");
    client.run(&write);
    scenario::no_io_errors(&client.0).unwrap();

    // The delay keeps the controller connecting after the engine has returned, when an admitted user would reach it.
    client.run("sync; kill -STOP $(pidof addax); echo 3600 >$(ls /sys/class/nvme/*/reconnect_delay)");
    let epoch = hosts.epoch();
    hosts.kill(1);
    mounted.assert_refused("connecting");
    hosts.run(1, "up").unwrap();
    wait_longer(Duration::from_secs(60), || hosts.epoch(), |current| *current > epoch);
    hosts.wait_healthy(1);
    assert_eq!(mounted.response_length(&engine, PROTOCOLS[0]), 128);
    mounted.assert_refused("connecting");
}

/// Writes three times the guest's memory through the page cache, and reads it back.
fn writeback_completes(kernel: KernelVersion, prepare: &str, device: &str) {
    let mounted = Mounted::new(kernel, prepare, device);
    let initiator = mounted.client.run("pidof addax-engine");
    // With these limits, dirty pages fill the memory, so that every allocation depends on writeback. The size of the chunk is
    // odd, so that a misplaced block differs.
    let script = format!(
        "set -e; echo 90 >/proc/sys/vm/dirty_ratio; echo 80 >/proc/sys/vm/dirty_background_ratio
        head -c 1048577 /dev/urandom >/tmp/chunk
        data() {{ cat $(yes /tmp/chunk | head -n {MEMORY_MIB}); }}
        for file in 1 2 3; do data >/srv/data/$file & done; wait
        sync; echo 1 >/proc/sys/vm/drop_caches
        for file in 1 2 3; do data | /bin/cmp - /srv/data/$file; done"
    );
    mounted.client.0.check(&script, WRITEBACK_TIMEOUT).unwrap();
    scenario::no_io_errors(&mounted.client.0).unwrap();
    assert_eq!(mounted.client.run("dmesg | grep -E 'Out of memory|blocked for more than' || true"), "");
    assert_eq!(mounted.client.run("pidof addax-engine"), initiator);
    mounted.client.run("addax unmount data");
}

#[test]
#[ignore = "needs minutes in QEMU"]
fn writeback_through_the_userspace_initiator_on_a_recent_kernel() {
    writeback_completes(KernelVersion::Recent, HIDE_NVME_TCP, "/dev/loop");
}

#[test]
#[ignore = "needs minutes in QEMU"]
fn writeback_through_the_userspace_initiator_on_debian_12() {
    writeback_completes(KernelVersion::Debian12, HIDE_NVME_TCP, "/dev/loop");
}

#[test]
#[ignore = "needs minutes in QEMU"]
fn writeback_through_the_relay() {
    writeback_completes(KernelVersion::Debian12, "modprobe nvme-tcp", "/dev/nvme");
}
