//! `addax mount` and the volume plugin on Linux hosts that run from a disk with Debian's Podman, as `docs/limits/hosts.md`
//! describes. The guests do not run systemd, so the tests start the commands of the services themselves.

use std::path::Path;

use e2e::guest::{GuestConfig, NO_SIGPIPE, debian, scenario};
use e2e::objects::wait;
use e2e::plain_hosts::{Hosts, IPV4};
use serde_json::json;

use crate::guest_connect::{Client, FOLLOW, pack};

const PACKAGES: &[&str] = &["podman", "crun", "cryptsetup-bin", "mount", "util-linux"];
const LOAD_CIPHERS: &str = "modprobe -a dm-crypt xts aesni-intel";
/// The configuration that the Debian package of Addax installs for Podman.
const PLUGIN_CONF: &str = include_str!("../../../../deploy/debian/containers.conf");
/// Configures Podman for a machine without systemd, and imports an image that has only a shell. Podman never unmounts the
/// volumes of a container with `--rootfs`, so the image is necessary. A seccomp filter is slow to compile under emulation.
const SET_UP_PODMAN: &str = r#"mount -t cgroup2 none /sys/fs/cgroup
    printf '%s\n' '[containers]' 'cgroups = "disabled"' 'netns = "none"' 'seccomp_profile = "unconfined"' \
        '[engine]' 'cgroup_manager = "cgroupfs"' 'events_logger = "file"' >/etc/containers/containers.conf
    mkdir -p /image/bin; cp /bin/busybox /image/bin/sh; tar -C /image -c . | podman import --quiet - shell"#;
/// Appends and flushes random blocks until the host creates `/tmp/stop`, and then prints the digest of the same data outside
/// the volume.
const WRITER: &str = "count=0
    until [ -e /host/stop ]; do
        head -c 4096 /dev/urandom >/block; cat /block >>/copy
        dd if=/block of=/data/blocks bs=4k seek=$count conv=notrunc,fsync status=none
        count=$((count + 1)); echo written
    done
    sha256sum </copy";

/// Creates the root disk of a host, and returns the configuration that boots from it.
fn install(archive: &Path, name: &str) -> GuestConfig {
    debian::install(Client::config(archive), PACKAGES, &archive.with_file_name(name)).unwrap()
}

/// Cuts the power. The machine is stopped first, so that it cannot flush anything.
fn power_off(client: Client) {
    client.0.qmp("stop", json!({})).unwrap();
}

#[test]
#[ignore = "needs minutes in QEMU"]
fn a_mount_survives_an_expansion_and_a_reboot() {
    let hosts = Hosts::with_machines(1).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let run = |line: &str| hosts.run(1, line).unwrap();
    let config = install(&pack(directory.path(), None), "host");
    run(&format!("up --address {IPV4}1 --disk-size 1GiB"));
    run("volume create data --size 32MiB --replicas 1");
    run("volume create secret --size 48MiB --replicas 1");

    let client = Client::start(&hosts, config.clone());
    client.run(&format!("addax enroll {}", run("client add web --volume data --volume secret")));
    assert_eq!(client.run("addax mount data /srv/data"), "/srv/data");
    let write = |name: &str| client.run(&format!("dd if=/dev/urandom of=/srv/data/{name} bs=64k count=4 conv=fsync"));
    client.run("grep '^/dev/nvme.* /srv/data ext4 rw' /proc/mounts; addax mounts | grep '/srv/data  *mounted'");
    assert!(client.run("! addax mount data /srv/data --fs-type xfs 2>&1").contains("already mounted"));
    hosts.fails(1, "volume rm data --yes", "addax unmount data");
    write("before");
    client.run(&format!("{LOAD_CIPHERS}; umask 077; echo hunter2 >/passphrase"));
    client.run("addax mount secret /srv/secret --passphrase-file /passphrase; cp /srv/data/before /srv/secret; sync");
    client.run("addax mounts | grep '/srv/secret  *mounted  *yes'; ! grep -r hunter2 /var/lib/addax-connect");
    run("volume expand secret 112MiB");

    let is_expanded = "[ $(($(stat -f -c '%b * %S' /srv/data) >> 20)) -gt 64 ]";
    client.run(&format!("! {is_expanded}"));
    // The follower also works with a read-only state directory.
    client.run("state=/var/lib/addax-connect; mkdir /ro; /bin/mount -o bind,ro $state /ro; mount --bind /ro $state");
    run("volume expand data 96MiB");
    client.run(&format!("until {is_expanded}; do sleep 0.5; done"));
    client.run(&format!("until {}; do sleep 0.5; done", is_expanded.replace("data", "secret")));
    write("after");
    let digests = "sha256sum /srv/data/before /srv/data/after";
    let expected = client.run(digests);
    scenario::no_io_errors(&client.0).unwrap();

    power_off(client);
    let client = Client::start(&hosts, config);
    assert!(client.run("! touch /srv/data/early 2>&1").contains("not permitted"));
    client.run(LOAD_CIPHERS);
    assert_eq!(client.run(&format!("{FOLLOW} addax mount --wait data --timeout 280")), "/srv/data");
    assert_eq!(client.run(&format!("{is_expanded}; {digests}")), expected);

    client.run("addax mount --wait secret --timeout 280; cmp /srv/data/before /srv/secret/before");
    client.run("echo damaged >/var/lib/addax-connect/mounts/secret.json");
    client.run("addax unmount secret --force; [ ! -e /sys/block/dm-0 ]");
    assert!(client.run("! addax mount secret /srv/secret 2>&1").contains("--passphrase-file"));

    assert!(client.run("! addax mount secret /srv/data/inner 2>&1").contains("inside the mount of volume data"));
    client.run("mkdir /bound; mount --bind /srv/data /bound");
    for option in ["", "--force"] {
        assert!(client.run(&format!("! addax unmount data {option} 2>&1")).contains("has it at /bound"));
    }
    // A leaked copy of the mount does not prevent the unmount.
    client.run("umount /bound; ls /srv/data/before; unshare -m sh -c 'setsid sleep 600 >/dev/null 2>&1 &'");
    client.run("fsfreeze --freeze /srv/data; addax unmount /srv/data");
    assert_eq!(client.run("[ ! -e /srv/data ]; ls -A /srv/secret; ls /sys/class/nvme"), "");
    assert_eq!(hosts.status()["state"], "detached");
    let refusal = client.run("device=$(addax connect data); ! addax mount data /srv/data 2>&1 9<$device");
    assert!(refusal.contains("has its device open"), "{refusal}");
    // A container that has bound the root directory neither prevents the unmount nor writes to the system disk afterwards.
    client.run("unshare -m sh -ec 'mount --bind / /bound; setsid sleep 600 >/dev/null 2>&1 &'");
    client.run("addax mount data /srv/data; addax unmount data");
    assert!(client.run("! touch /srv/data/late 2>&1").contains("not permitted"));
    scenario::no_io_errors(&client.0).unwrap();
}

/// Boots a host, and starts Addax's services on it. `options` are those of the plugin.
fn start_container_host(hosts: &Hosts, config: GuestConfig, options: &str) -> Client {
    let client = Client::start(hosts, config);
    let drop_in = "/etc/containers/containers.conf.d";
    client.run(&format!("mkdir -p {drop_in}; cat >{drop_in}/50-addax.conf <<'END'\n{PLUGIN_CONF}END"));
    client.run(&format!("{FOLLOW} setsid addax volume-plugin {options} >/plugin.log 2>&1 &"));
    client.run(SET_UP_PODMAN);
    client.run("until [ -S /run/docker/plugins/addax.sock ]; do sleep 0.5; done");
    client
}

/// Returns the command that runs `script` in a container with the volume at `/data`.
fn container(script: &str) -> String {
    format!("podman run --rm --volume data:/data --volume /tmp:/host shell /bin/sh -ec '{script}'")
}

/// Starts a container in the background, and waits until it prints `written`.
fn start_container(client: &Client, script: &str) {
    let command = container(script);
    client.run(&format!("(set +e; {command}; echo $? >/container.exit) >/container.log 2>&1 &"));
    wait_for_writes(client, 0);
}

/// Waits until the container in the background has reported more than `count` writes. Fails if it exits.
fn wait_for_writes(client: &Client, count: u32) {
    let has_written = format!("[ $(grep -cx written /container.log) -gt {count} ]");
    client.run(&format!("touch /container.log; until {has_written}; do [ ! -e /container.exit ]; sleep 0.5; done"));
}

#[test]
#[ignore = "needs minutes in QEMU"]
fn a_podman_volume_survives_a_failover_and_moves_between_hosts() {
    let hosts = Hosts::new().unwrap();
    let directory = tempfile::tempdir().unwrap();
    let run = |node, line: &str| hosts.run(node, line).unwrap();
    run(1, &format!("up --address {IPV4}1 --disk-size 1GiB"));
    for node in [2, 3] {
        let token = run(1, &format!("join-token node-{node}"));
        run(node, &format!("join {token} --address {IPV4}{node} --disk-size 1GiB"));
    }
    let archive = pack(directory.path(), Some(&hosts.dir(1).join("kubeconfig")));
    let [first, second] = ["first", "second"].map(|name| install(&archive, name));

    // The first host is a client. The second has an administrator's credentials, so it can create the volume.
    let (first, second) = std::thread::scope(|scope| {
        let first = scope.spawn(|| start_container_host(&hosts, first, ""));
        let second = start_container_host(&hosts, second, "--kubeconfig /kubeconfig");
        second.run("podman volume create --driver addax --opt size=128MiB --opt replicas=3 --opt fs=ext4 data");
        (first.join().unwrap(), second)
    });
    first.run(&format!("addax enroll {}", run(1, "client add first --volume data")));
    first.run("podman volume create --driver addax data");
    start_container(&first, &format!("{}{WRITER}", NO_SIGPIPE.replace('\'', "\"")));

    // The only API server runs on node-1.
    hosts.wait_healthy(3);
    if hosts.status()["currentNodeID"] != "node-2" {
        run(1, "volume move data --node node-2 --timeout 180");
    }
    let wait_for_new_writes = || {
        let count: u32 = first.run("grep -cx written /container.log").parse().unwrap();
        wait_for_writes(&first, count + 2);
    };
    wait_for_new_writes();
    hosts.wait_healthy(3);
    assert_eq!(hosts.status()["currentNodeID"], "node-2");
    hosts.kill(2);
    wait(|| hosts.status(), |status| status["state"] == "attached" && status["currentNodeID"] != "node-2");
    wait_for_new_writes();

    let refusal = second.run(&format!("! {} 2>&1", container("true")));
    assert!(refusal.contains("volume data is in use"), "{refusal}");
    // A clone has the first host's identity and records.
    let image = first.run("tar -C /var/lib/addax-connect -cz . | base64");
    second.run(&format!("mkdir -m 700 /clone; echo '{image}' | base64 -d | tar -C /clone -xz"));
    second.run("sed -i s,/var/lib/addax-connect/kubeconfig,/clone/kubeconfig, /clone/*.json /clone/mounts/*.json");
    let refusal = second.run("! addax connect data --state-dir /clone --timeout 8 2>&1");
    assert!(refusal.contains("if this machine is a clone"), "{refusal}");
    assert!(second.run("addax unmount data --state-dir /clone --timeout 8 2>&1").contains("stays attached"));
    wait_for_new_writes();
    let code = first.run("touch /tmp/stop; until [ -s /container.exit ]; do sleep 0.5; done; cat /container.exit");
    assert_eq!(code, "0");
    let digest = first.run("grep ' -$' /container.log");
    wait(|| hosts.status(), |status| status["state"] == "detached");
    assert_eq!(first.run("ls /sys/class/nvme"), "");
    scenario::no_io_errors(&first.0).unwrap();

    first.run("addax connect data");
    assert!(first.run(&format!("! {} 2>&1", container("true"))).contains("in use as a block device"));
    first.run("addax disconnect data");

    start_container(&second, "sha256sum </data/blocks; mv /data/blocks /data/moved; sync; echo written; sleep 3600");
    assert_eq!(second.run("grep ' -$' /container.log"), digest);
    scenario::no_io_errors(&second.0).unwrap();

    // QEMU's exit closes the connection, so the engine does not have to wait for the keep-alive timeout.
    power_off(second);
    wait(|| hosts.status(), |status| status["state"] == "attached" && status["connectedHosts"][0].is_null());
    assert_eq!(first.run(&container("sha256sum </data/moved")), digest);
    wait(|| hosts.status(), |status| status["state"] == "detached");
    scenario::no_io_errors(&first.0).unwrap();

    run(1, "client revoke first data");
    first.run("podman volume inspect data; [ -e /var/lib/addax-connect/known/data ]");
}
