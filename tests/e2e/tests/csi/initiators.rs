//! Each initiator under a file system of the node plugin, on a real Linux kernel. fio verifies its writes through every
//! routine disruption, and must see no error.

use std::time::Duration;

use e2e::cluster::{LocalCluster, arguments};
use e2e::guest::fio::Fio;
use e2e::guest::{GuestConfig, HIDE_NVME_TCP, KernelVersion, scenario};
use e2e::objects::wait_longer;
use nix::sys::signal::Signal;
use serde_json::json;

use crate::calls::{Orchestrator, Pairs};
use crate::linux::Linux;

/// The additional time that a step may take under emulation while fio runs.
const SLOWDOWN: Duration = Duration::from_secs(120);
/// Kills the server process of the only volume, and fails if there is none.
const KILL_SERVER: &str = r"kill -9 $(for pid in $(pidof addax-engine); do
    if tr '\0' ' ' </proc/$pid/cmdline | grep -q 'initiator --serve'; then echo $pid; fi; done)";

/// The initiator that the plugin must select.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Initiator {
    Kernel,
    Relay,
    Userspace,
    /// The userspace initiator, on a kernel that has `nvme-tcp` but neither authentication nor multipath.
    UserspaceWithoutMultipath,
}

impl Initiator {
    /// Prepares the guest's kernel modules.
    fn prepare(self, linux: &Linux<'_>) {
        match self {
            Self::Kernel | Self::Relay => {}
            Self::UserspaceWithoutMultipath => {
                linux.run("modprobe nvme-core multipath=N");
                assert_eq!(linux.run("cat /sys/module/nvme_core/parameters/multipath"), "N");
            }
            Self::Userspace => drop(linux.run(HIDE_NVME_TCP)),
        }
    }

    /// Checks the device that is mounted at `path`, and the initiator that the VolumeAttachment reports.
    fn assert_selected(self, of: &Orchestrator, linux: &Linux<'_>, path: &str, is_encrypted: bool) {
        let (prefix, name) = match self {
            Self::Kernel => ("/dev/nvme", None),
            Self::Relay => ("/dev/nvme", Some("relay")),
            Self::Userspace | Self::UserspaceWithoutMultipath => ("/dev/loop", Some("userspace")),
        };
        let device = if is_encrypted {
            linux.run("echo /dev/$(ls /sys/block/dm-0/slaves)")
        } else {
            linux.run(&format!("grep ' {path} ' /proc/mounts"))
        };
        assert!(device.starts_with(prefix), "{device}");
        wait_longer(
            SLOWDOWN,
            || of.objects.get("volumeattachments/v")["spec"]["devices"].take(),
            |devices| {
                let first = devices.as_object().and_then(|all| all.values().next());
                first.is_some_and(|device| device["initiator"].as_str() == name)
            },
        );
    }
}

fn rotate_keys(cluster: &LocalCluster, linux: &Linux<'_>) {
    let digest = || linux.sum("/csi/state-1/host.keys");
    let old = digest();
    cluster.cli(&["host-secret", "rotate", "addax-csi-node-1"]).unwrap();
    wait_longer(SLOWDOWN, digest, |new| *new != old);
}

fn kill_engine(cluster: &LocalCluster) {
    let epoch = cluster.epoch("v").unwrap();
    LocalCluster::signal(&[cluster.engine("node-1").unwrap()], Signal::SIGKILL).unwrap();
    cluster.wait("v", "reopened", |found| found["status"]["config"]["epoch"].as_u64() > Some(epoch)).unwrap();
}

/// Replaces the data plane of every node with a new engine image.
fn upgrade(cluster: &LocalCluster) {
    let binary = e2e::programs::program("addax-engine").unwrap();
    cluster.cli(&["engine-image", "add", "new", "--binary", binary.to_str().unwrap()]).unwrap();
    cluster.cli(&["engine-image", "use", "new", "--timeout", "300"]).unwrap();
    let count_upgraded = || {
        let programs = cluster.processes().into_iter().filter_map(|pid| arguments(pid).into_iter().next());
        programs.filter(|program| program.contains("images/new/")).count()
    };
    wait_longer(SLOWDOWN, count_upgraded, |count| *count == 3);
}

fn move_engine(of: &Orchestrator) {
    of.objects.edit("volumeattachments/v", json!({"tickets": {"csi-node-node-1": {"nodeID": "node-2"}}}));
    of.cluster.wait("v", "moved", |found| found["status"]["currentNodeID"] == "node-2").unwrap();
}

fn a_mount_survives_disruptions(initiator: Initiator, kernel: KernelVersion, is_encrypted: bool) {
    let of = Orchestrator::start();
    let config = GuestConfig { kernel, cpus: 1, use_tsc: true, extra_tools: vec!["fio".into()], ..Default::default() };
    let linux = Linux::boot_with(&of, config);
    initiator.prepare(&linux);
    let node = linux.plugin(1, "", "");
    let parameters: Pairs<'_> = if is_encrypted { &[("encrypted", "true")] } else { &[] };
    let claim = of.create("v", 64, "ext4", parameters);
    let path = node.start(&claim);
    initiator.assert_selected(&of, &linux, &path, is_encrypted);
    let kept = format!("{path}/kept");
    let digest = linux.write(&kept);
    linux.run("sync");

    let fio = Fio::start(&linux.guest, &format!("{path}/load")).unwrap();
    let check = |disruption: &str| {
        println!("verifying after {disruption}");
        fio.wait_for_round().unwrap();
        of.cluster.wait_healthy("v", 3).unwrap();
    };
    // The new plugin must handle all later steps for a connection that it has not made.
    let node = linux.plugin(1, "", "");
    check("a restart of the plugin");
    // The next step forces a reconnection, which needs the new keys.
    rotate_keys(&of.cluster, &linux);
    check("a key rotation");
    kill_engine(&of.cluster);
    check("a killed engine");
    upgrade(&of.cluster);
    check("an upgrade");
    // This declaration would prevent moves and failovers.
    let device = &of.objects.get("volumeattachments/v")["spec"]["devices"][addax_api::nqn::csi_host_nqn("node-1")];
    assert_ne!(device["singlePath"], true, "{device}");
    move_engine(&of);
    check("a move");
    let capacity = node.total(&claim);
    node.expand(&claim, 128);
    assert!(node.total(&claim) > capacity * 3 / 2);
    check("an expansion");

    let cannot_resend = initiator != Initiator::Relay && kernel == KernelVersion::Debian12;
    match initiator {
        Initiator::Kernel => {}
        // The guest runs no data plane, so this process is the supervisor.
        Initiator::Relay => drop(linux.run("kill -9 $(pidof addax-engine)")),
        Initiator::Userspace | Initiator::UserspaceWithoutMultipath => {
            assert_eq!(linux.run("addax-engine initiator --probe"), (!cannot_resend).to_string());
            // The exit code also reflects other checks.
            let report = linux.run("addax doctor || true");
            assert_eq!(report.contains("cannot resend FUSE requests"), cannot_resend, "{report}");
            scenario::no_io_errors(&linux.guest).unwrap();
            linux.run(KILL_SERVER);
        }
    }
    if cannot_resend {
        fio.wait_for_failure().unwrap();
    } else {
        fio.finish().unwrap();
        initiator.assert_selected(&of, &linux, &path, is_encrypted);
    }

    node.stop(&claim);
    node.start(&claim);
    assert_eq!(linux.sum(&kept), digest);
    node.stop(&claim);
    assert_eq!(linux.left(), "");
    wait_longer(SLOWDOWN, || linux.run("cat /sys/block/loop*/loop/backing_file || true"), String::is_empty);
}

#[test]
#[ignore = "needs minutes in QEMU"]
fn the_kernel_initiator() {
    a_mount_survives_disruptions(Initiator::Kernel, KernelVersion::Recent, false);
}

#[test]
#[ignore = "needs minutes in QEMU"]
fn the_relay() {
    a_mount_survives_disruptions(Initiator::Relay, KernelVersion::Debian12, false);
}

#[test]
#[ignore = "needs minutes in QEMU"]
fn the_userspace_initiator_on_a_recent_kernel() {
    a_mount_survives_disruptions(Initiator::Userspace, KernelVersion::Recent, false);
}

#[test]
#[ignore = "needs minutes in QEMU"]
fn the_userspace_initiator_on_debian_12() {
    a_mount_survives_disruptions(Initiator::UserspaceWithoutMultipath, KernelVersion::Debian12, false);
}

#[test]
#[ignore = "needs minutes in QEMU"]
fn the_userspace_initiator_under_dm_crypt() {
    a_mount_survives_disruptions(Initiator::Userspace, KernelVersion::Recent, true);
}
