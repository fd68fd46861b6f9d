//! The Debian package on a machine whose first process is systemd. The steps are functions of `systemd.sh`.
//!
//! The package comes from the directory `ADDAX_RELEASE` if that variable is set, and otherwise from the binaries under test.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use e2e::guest::{Guest, GuestConfig, HIDE_NVME_TCP, debian, scenario};
use e2e::kube::RealApi;
use e2e::plain_hosts::{Hosts, IPV4};

use crate::guest_connect::{CONTROLLER, Client, start_kubernetes};

const PACKAGES: &[&str] = &[
    "apt",
    "bash",
    "coreutils",
    "curl",
    "diffutils",
    "dpkg",
    "findutils",
    "libc-bin",
    "mount",
    "systemd",
    "udev",
    "util-linux",
];
const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/guest/systemd.sh");
const TIMEOUT: Duration = Duration::from_secs(900);

/// Runs steps of the script, and checks that the kernel has logged no I/O error.
fn run(guest: &Guest, steps: &[&str]) {
    for step in steps {
        if let Err(error) = guest.check(&format!("/test/systemd.sh {step}"), TIMEOUT) {
            let logs = guest.check("journalctl --lines 200; tail -n 40 /var/lib/addax/log/*; true", TIMEOUT);
            panic!("{error:#}\n{}", logs.unwrap_or_default());
        }
        scenario::no_io_errors(guest).unwrap();
    }
}

/// Lets systemd shut the machine down, and checks that the kernel logs no I/O error meanwhile.
fn shut_down(guest: Guest) {
    guest.spawn("/test/systemd.sh reboot_machine").unwrap();
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let console = guest.console().unwrap();
        if console.contains("reboot: Restarting system") {
            assert!(!console.contains("I/O error") && !console.contains("Aborting journal"), "{console}");
            return;
        }
        assert!(Instant::now() < deadline, "the shutdown hangs: {console}");
        std::thread::sleep(Duration::from_millis(500));
    }
}

/// Creates a machine in `directory` that boots with systemd, and the Kubernetes cluster that it can join.
fn install(hosts: &Hosts, directory: &Path) -> (GuestConfig, RealApi) {
    let config = Client::config(&directory.join("root.tar"));
    let config = debian::install(config, PACKAGES, &directory.join("disk")).unwrap();
    let api = start_kubernetes(hosts, "store-1");
    let binaries = e2e::programs::program("addax").unwrap().with_file_name("");
    let mut pack = Command::new(SCRIPT);
    pack.arg("pack").arg(binaries).arg(format!("{IPV4}{CONTROLLER}")).env("KUBECONFIG", api.kubeconfig());
    let output = pack.current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let guest = Guest::boot(config.clone()).unwrap();
    guest.check("tar -C / -xf /dev/vda && /test/systemd.sh prepare", TIMEOUT).unwrap();
    (config, api)
}

#[test]
#[ignore = "needs minutes in QEMU"]
fn the_userspace_initiator_runs_in_a_service_that_stops_after_the_unmount() {
    let hosts = Hosts::with_machines(1).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let (config, _api) = install(&hosts, directory.path());
    let boot = || Guest::boot(config.clone()).unwrap();

    let guest = boot();
    guest.check(HIDE_NVME_TCP, TIMEOUT).unwrap();
    run(&guest, &["install_package", "check_initiator", "start_load"]);
    shut_down(guest);
    run(&boot(), &["after_reboot addax-initiator", "check_initiator"]);
}

#[test]
#[ignore = "needs minutes in QEMU"]
fn the_package_serves_a_volume_through_restarts_an_upgrade_and_a_reboot() {
    let hosts = Hosts::with_machines(1).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let (config, api) = install(&hosts, directory.path());
    let boot = || Guest::boot(config.clone()).unwrap();

    let guest = boot();
    run(&guest, &["install_package", "start_load", "trim", "restart_services", "upgrade"]);
    shut_down(guest);
    run(&boot(), &["after_reboot", "serve_kubernetes"]);
    assert_eq!(api.refusals().unwrap(), Vec::<String>::new());
}
