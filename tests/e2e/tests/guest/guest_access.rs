//! Linux connects to a volume with the commands that `addax volume attach` prints and the keys of a Secret. Its device
//! keeps working when the engine crashes or moves. A device with an outdated cache cannot reconnect.

use std::time::Duration;

use e2e::cluster::LocalCluster;
use e2e::guest::forward::Forwarder;
use e2e::guest::{Guest, GuestConfig, nvme};
use e2e::nvme_tcp::{HOST_NQN, Namespace};
use e2e::objects::{Objects, wait};
use nix::sys::signal::Signal;
use serde_json::json;

const NQN: &str = "nqn.2026-11.io.addax:volume:v";
const GUEST: &str = "nqn.2026-11.io.addax:host:guest";

/// Writes as another host, which has no keys.
fn write_as_other_host(cluster: &LocalCluster) {
    let endpoint = cluster.wait_healthy("v", 3).unwrap()["status"]["endpoint"].take();
    let way =
        Forwarder::start(format!("{}:{}", endpoint["traddr"].as_str().unwrap(), endpoint["trsvcid"]).parse().unwrap())
            .unwrap();
    let mut namespace = wait(|| Namespace::connect(way.port(), NQN, 1), Result::is_ok).unwrap();
    namespace.write(0, &[1; 4096]).unwrap();
}

#[test]
#[ignore = "needs minutes in QEMU"]
fn the_printed_commands_connect_and_the_device_survives_a_crash_and_a_move() {
    let cluster = LocalCluster::up(3).unwrap();
    let guest = Guest::boot(GuestConfig::default()).unwrap();
    let run = |script: &str| guest.check(&format!("set -ex\n{script}"), Duration::from_secs(300)).unwrap();
    cluster.cli(&["volume", "create", "v", "--size", "16MiB"]).unwrap();
    Objects::of(&cluster.dir().join("kubeconfig")).unwrap().edit("volumes/v", json!({"allowedHosts": [HOST_NQN]}));
    cluster.cli(&["host-secret", "create", "s"]).unwrap();
    let printed =
        cluster.cli(&["volume", "attach", "v", "--node", "node-1", "--host-nqn", GUEST, "--host-secret", "s"]).unwrap();
    let connect = nvme::printed_command(&guest, &printed, GUEST).unwrap();
    let (without_keys, _) = connect.split_once(" --dhchap-secret").unwrap();
    let device =
        format!("until dev=/dev/$(nvme-device {NQN} | grep ^device | cut -d' ' -f2); [ -b $dev ]; do sleep 0.1; done");
    run(&format!(
        "modprobe nvme-tcp; if {without_keys}; then exit 1; fi\n{connect} --reconnect-delay 1 --keep-alive-tmo 60"
    ));
    write_as_other_host(&cluster);
    run(&device);

    let epoch = cluster.epoch("v").unwrap();
    LocalCluster::signal(&[cluster.engine("node-1").unwrap()], Signal::SIGKILL).unwrap();
    cluster.wait("v", "open again", |found| found["status"]["config"]["epoch"].as_u64() > Some(epoch)).unwrap();
    write_as_other_host(&cluster);
    run(&format!("{device}; dd if=/dev/zero of=$dev bs=4k count=1 oflag=direct"));
    cluster.cli(&["volume", "move", "v", "--node", "node-2"]).unwrap();
    write_as_other_host(&cluster);
    cluster.cli(&["volume", "move", "v", "--node", "node-1"]).unwrap();
    run(&format!("{device}; dd if=/dev/zero of=$dev bs=4k count=1 oflag=direct"));
    write_as_other_host(&cluster);
}

#[test]
#[ignore = "needs minutes in QEMU"]
fn rule_30_a_device_from_before_a_revert_is_refused_and_a_new_one_reconnects() {
    let cluster = LocalCluster::up(1).unwrap();
    let guest = Guest::boot(GuestConfig::default()).unwrap();
    let run = |script: &str| guest.check(&format!("set -ex\n{script}"), Duration::from_secs(120)).unwrap();
    let cli = |line: &str| cluster.cli(&line.split(' ').collect::<Vec<_>>()).unwrap();
    let attach = format!("volume attach v --node node-1 --host-nqn {GUEST}");
    cli("volume create v --size 16MiB --replicas 1");
    let connect = nvme::printed_command(&guest, &cli(&attach), GUEST).unwrap();
    let connect = format!("modprobe nvme-tcp; {connect} --reconnect-delay 1 --keep-alive-tmo 60");
    let device =
        format!("until dev=/dev/$(nvme-device {NQN} | grep ^device | cut -d' ' -f2); [ -b $dev ]; do sleep 0.1; done");
    let is_zero = format!(
        "{device}; dd if=$dev of=/tmp/read bs=4k count=1 iflag=direct; head -c 4096 /dev/zero | cmp - /tmp/read"
    );
    run(&format!("{connect}; {is_zero}"));
    cli("snapshot create v --name s");
    cli("volume detach v --yes");
    cli("snapshot revert v s --yes");
    run(&format!("{device}; setsid dd if=/dev/urandom of=$dev bs=4k count=1 oflag=direct >/dev/null 2>&1 &"));
    cli(&attach);
    let objects = Objects::of(&cluster.dir().join("kubeconfig")).unwrap();
    objects.says("volumes/v", "Accessible", "StaleDevice", "nvme disconnect");
    run(&format!("pidof dd; nvme disconnect -n {NQN}; {connect}; {is_zero}"));

    LocalCluster::signal(&[cluster.engine("node-1").unwrap()], Signal::SIGKILL).unwrap();
    run(&is_zero);
    cluster
        .wait("v", "accessible", |found| !found["status"]["conditions"].to_string().contains("StaleDevice"))
        .unwrap();
}
