//! A Linux client that uses `addax connect` with a cluster of three plain hosts, as `docs/tasks/mount-a-volume.md` describes.
//! The guest has no systemd, so the test starts the command of the service itself.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use e2e::guest::fio::Fio;
use e2e::guest::{Guest, GuestConfig, image, newer};
use e2e::helm::{ROOT, helm};
use e2e::kube::RealApi;
use e2e::netns::{HOST_PLACE, HUB, command_in};
use e2e::objects::wait;
use e2e::plain_hosts::{Hosts, IPV4, IPV6};
use nix::sched::{CloneFlags, setns};

const TIMEOUT: Duration = Duration::from_secs(300);
pub(crate) const FOLLOW: &str = "setsid addax connect --follow >/follow.log 2>&1 &";
const AS_CLIENT: &str = "--kubeconfig /var/lib/addax-connect/kubeconfig";

pub(crate) struct Client(pub(crate) Guest);

impl Drop for Client {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{:?}", self.0.run("tail -n 100 /*.log /run/addax-initiator/*.log; dmesg | tail -n 30", TIMEOUT));
        }
    }
}

impl Client {
    /// Boots a guest whose user-mode network leads to the hosts' namespace.
    pub(crate) fn boot(hosts: &Hosts, archive: &Path) -> Self {
        Self::boot_with(hosts, archive, &["fio"])
    }

    fn boot_with(hosts: &Hosts, archive: &Path, tools: &[&str]) -> Self {
        let extra_tools: Vec<_> = tools.iter().map(ToString::to_string).collect();
        image::build(&extra_tools).unwrap();
        Self::start(hosts, GuestConfig { extra_tools, ..Self::config(archive) })
    }

    /// The configuration of a guest whose first disk is the result of [`pack`].
    pub(crate) fn config(archive: &Path) -> GuestConfig {
        GuestConfig { memory_mib: 2048, cpus: 1, use_tsc: true, ..GuestConfig::default() }.drive(archive)
    }

    /// As [`Self::boot`], for a configuration that is derived from [`Self::config`] and whose image is cached.
    pub(crate) fn start(hosts: &Hosts, config: GuestConfig) -> Self {
        let boot = || {
            setns(File::open(hosts.net.file(HOST_PLACE)).unwrap(), CloneFlags::CLONE_NEWNET).unwrap();
            Guest::boot(config).unwrap()
        };
        let client = Self(std::thread::scope(|scope| scope.spawn(boot).join()).unwrap());
        // Under emulation, the kernel's self-test before its first key exchange exceeds the connection timeout.
        // During duplicate address detection, a connection would use the link-local address, which the hosts cannot reach.
        client.run(
            "tar -C / -xf /dev/vda; echo 1 >/sys/module/cryptomgr/parameters/notests; modprobe -a crc32c_generic ext4
            echo 0 >/proc/sys/net/ipv6/conf/eth0/accept_dad
            ip -6 address add fec0::15/64 dev eth0; ip -6 route replace default via fec0::2",
        );
        client
    }

    #[track_caller]
    pub(crate) fn run(&self, script: &str) -> String {
        self.0.check(&format!("set -e; {script}"), TIMEOUT).unwrap().trim().to_owned()
    }

    /// Removes a node, which rotates the keys of all clients, and waits until the kernel has the new ones.
    fn rotate_keys(&self, hosts: &Hosts) {
        self.run("cat /sys/class/nvme/*/dhchap_secret >/old-key");
        hosts.run(1, "join-token spare").unwrap();
        hosts.run(1, "node rm spare --yes").unwrap();
        self.run("while grep -qsFf /old-key /sys/class/nvme/*/dhchap_secret; do sleep 1; done");
        self.run("! dmesg | grep 'authentication failed'");
    }
}

/// Creates an archive with the client's files in `directory`. An enrolled client needs no `kubeconfig`.
pub(crate) fn pack(directory: &Path, kubeconfig: Option<&Path>) -> PathBuf {
    let script = r#"mkdir sbin; strip -o sbin/addax $0; tar -cf root.tar sbin/addax
        [ -z "$1" ] || { kubectl --kubeconfig $1 config view --flatten >kubeconfig; tar -rf root.tar kubeconfig; }"#;
    let mut command = Command::new("sh");
    command.args(["-ec", script]).arg(e2e::programs::program("addax").unwrap()).args(kubeconfig);
    assert!(command.current_dir(directory).status().unwrap().success());
    directory.join("root.tar")
}

fn a_client_survives_the_loss_of_each_node_and_its_own_reboot(prefix: &str) {
    let hosts = Hosts::new().unwrap();
    let directory = tempfile::tempdir().unwrap();
    hosts.run(1, &format!("up --address {prefix}1 --disk-size 1GiB")).unwrap();
    for node in [2, 3] {
        let token = hosts.run(1, &format!("join-token node-{node}")).unwrap();
        hosts.run(node, &format!("join {token} --address {prefix}{node} --disk-size 1GiB")).unwrap();
    }
    hosts.run(1, "volume create data --size 32MiB --replicas 3").unwrap();
    hosts.run(1, "volume create hidden --size 32MiB --replicas 1").unwrap();
    let archive = pack(directory.path(), None);

    let client = Client::boot(&hosts, &archive);
    let [own, other] = ["own", "other"].map(|name| hosts.run(1, &format!("client add {name} --volume data")).unwrap());
    client.run(&format!("addax enroll {own}"));
    assert!(client.run(&format!("! addax enroll {other} 2>&1")).contains("already exists"));
    client.run(&format!("addax enroll {other} --state-dir /other"));
    let listed = client.run(&format!("addax volume ls {AS_CLIENT}"));
    assert!(listed.contains("data") && !listed.contains("hidden"), "{listed}");
    assert!(client.run("! addax connect hidden 2>&1").contains("was not granted"));
    let device = client.run("addax connect data --node node-2");
    client.run(&format!("{FOLLOW} mkfs.ext4 -q {device}; mount -t ext4 {device} /mnt; cp /sbin/nvme /mnt/kept; sync"));
    assert_eq!(client.run("stat -c %a /sys/class/nvme/*/dhchap_secret"), "600");
    for options in ["--state-dir /other", &format!("--state-dir /copy {AS_CLIENT}")] {
        let other = client.run(&format!("! addax connect data {options} 2>&1"));
        assert!(other.contains("is attached for host"), "{other}");
    }
    let fio = Fio::start(&client.0, "/mnt/load").unwrap();
    client.rotate_keys(&hosts);
    fio.wait_for_round().unwrap();

    // The second port of the bridge belongs to node-2, which runs the engine.
    let partitioned = Instant::now();
    hosts.ip(HUB, "link set port1 nomaster").unwrap();
    wait(|| hosts.status(), |status| status["state"] == "attached" && status["currentNodeID"] != "node-2");
    let moved = partitioned.elapsed();
    fio.wait_for_round().unwrap();
    println!("the volume failed over after {moved:.0?}, and fio completed a round after {:.0?}", partitioned.elapsed());
    hosts.ip(HUB, "link set port1 master br0").unwrap();
    for node in [3, 1] {
        hosts.wait_healthy(3);
        hosts.kill(node);
        hosts.boot(node).unwrap();
        fio.wait_for_round().unwrap();
    }
    hosts.wait_healthy(3);
    fio.finish().unwrap();

    // The guest's root is in memory, so the test carries the state over the reboot. The volume moves in between.
    let state = client.run("tar -c /var/lib/addax-connect | base64");
    // All nodes also lose power just after a write, so every engine denies the client until it has detached (rule 1).
    client.run("dd if=/dev/zero of=/mnt/unflushed bs=4k count=1 oflag=direct");
    [1, 2, 3].into_iter().for_each(|node| hosts.kill(node));
    drop(client);
    [1, 2, 3].into_iter().for_each(|node| hosts.boot(node).unwrap());
    hosts.run(1, "volume move data --node node-2 --timeout 180").unwrap();
    let client = Client::boot(&hosts, &archive);
    client.run(&format!("echo '{state}' | base64 -d | tar -C / -x; {FOLLOW}"));
    client
        .run("until [ -b /dev/nvme0n1 ]; do sleep 1; done; mount -t ext4 /dev/nvme0n1 /mnt; cmp /sbin/nvme /mnt/kept");
    assert!(client.run("cat /follow.log").contains("all replicas lost power"));
    assert_eq!(client.run("addax connect data 2>/dev/null"), "/dev/nvme0n1");
    assert!(client.run("! addax disconnect data 2>&1").contains("is in use"));

    // The kernel must not reconnect the mounted device to the reverted volume, whichever command attaches it.
    let attach =
        format!("volume attach data --node node-2 --host-nqn {}", client.run("cat /var/lib/addax-connect/hostnqn"));
    hosts.wait_healthy(3);
    client.run("sync; kill -STOP $(pidof addax)");
    for command in
        ["snapshot create data --name s", "volume detach data --yes", "snapshot revert data s --yes", &attach]
    {
        hosts.run(1, command).unwrap();
    }
    wait(|| hosts.status()["conditions"].to_string(), |conditions| conditions.contains("StaleDevice"));
    client.run("kill -CONT $(pidof addax); until grep -q 'was reverted' /follow.log; do sleep 1; done");
    wait(|| hosts.status(), |status| status["connectedHosts"][0].is_string());
    client.run("! dd if=/mnt/kept of=/dev/null bs=4k count=1 iflag=direct");
    assert_eq!(client.run("umount /mnt; addax disconnect data; ls /sys/class/nvme"), "");
    assert_eq!(hosts.status()["state"], "detached");

    // The removal of a client closes its connection, even if the client does not cooperate.
    let device = client.run("addax connect data 2>/dev/null");
    client.run(&format!("kill -STOP $(pidof addax); dd if={device} of=/dev/null bs=4k count=1 iflag=direct"));
    wait(|| hosts.status(), |status| status["connectedHosts"][0].is_string());
    hosts.fails(1, "client rm own", "is in use");
    hosts.run(1, "client rm own --yes").unwrap();
    client.run("while grep -qsx live /sys/class/nvme/*/state; do sleep 1; done");
    assert!(client.run(&format!("! addax volume ls {AS_CLIENT} 2>&1")).contains("was revoked"));
    let secrets = || hosts.run(1, "host-secret ls").unwrap().matches("data-host-").count();
    wait(secrets, |count| *count == 1);
    client.run("kill -CONT $(pidof addax); addax disconnect data; while ls /sys/class/nvme | grep .; do sleep 1; done");
    wait(|| hosts.status(), |status| status["state"] == "detached");
}

#[test]
#[ignore = "needs minutes in QEMU"]
fn with_tls() {
    let hosts = Hosts::new().unwrap();
    let directory = tempfile::tempdir().unwrap();
    hosts.run(1, &format!("up --address {IPV4}1 --disk-size 1GiB")).unwrap();
    hosts.run(1, "volume create data --size 32MiB --replicas 1").unwrap();
    let archive = pack(directory.path(), Some(&hosts.dir(1).join("kubeconfig")));
    assert!(Command::new("tar").arg("-Af").arg(&archive).arg(newer::archive().unwrap()).status().unwrap().success());
    // fio brings the shared libraries that `addax` needs.
    let client = Client::boot_with(&hosts, &archive, &["fio", "keyctl"]);
    client.run(&format!("addax enroll {}", hosts.run(1, "client add own --volume data --tls").unwrap()));

    let output = client.run("modprobe -a tls aesni-intel; ! addax connect data 2>&1");
    assert!(output.contains("tlshd is not running") && client.run("ls /sys/class/nvme").is_empty(), "{output}");
    client.run(
        "printf '[debug]\\nloglevel=0\\n[authenticate]\\n' >/etc/tlshd.conf; head -c 1048576 /dev/urandom >/data
        setsid /newer/bin/tlshd -s >/tlshd.log 2>&1 &",
    );
    let connect = |options: &str| {
        let device =
            client.run(&format!("for try in 1 2 3 4 5; do addax connect data {options} && break; sleep 2; done"));
        assert!(device.starts_with("/dev/") && !client.run("cat /sys/class/nvme/*/tls_key").is_empty(), "{device}");
        device
    };
    let verify = |device: &str| client.run(&format!("dd if={device} bs=1M count=1 iflag=direct | cmp - /data"));
    let device = connect("");
    client.run(&format!("{FOLLOW} dd if=/data of={device} bs=1M oflag=direct"));
    client.rotate_keys(&hosts);
    verify(&device);
    client.run("for file in /sys/class/nvme/*/reset_controller; do until echo 1 >$file; do sleep 1; done; done");
    verify(&device);

    client.run("addax disconnect data");
    verify(&connect("--kubeconfig /kubeconfig --tls"));
}

#[test]
#[ignore = "needs minutes in QEMU"]
fn over_ipv4() {
    a_client_survives_the_loss_of_each_node_and_its_own_reboot(IPV4);
}

#[test]
#[ignore = "needs minutes in QEMU"]
fn over_ipv6() {
    a_client_survives_the_loss_of_each_node_and_its_own_reboot(IPV6);
}

/// Creates a machine's credentials as `docs/limits/plain-hosts.md` describes, and starts the commands of its systemd units. The
/// arguments are the machine's directory and name, the binary, the API server's kubeconfig, and `NODE_ARGS`.
const START_UNITS: &str = r#"
    mkdir -p $0/log && cd $0
    export KUBECONFIG=$3 NODE_ARGS=$4 MANAGER_ARGS='--disk-size 1GiB'
    kubectl -n addax-system create token addax-host-$1 >api-token
    kubectl -n addax-system create token addax-host-$1 --audience addax.io >token
    kubectl config view --flatten | sed "s|token: .*|tokenFile: $0/api-token|" >kubeconfig
    for role in agent manager; do
        line=$(sed -n "s|/usr/bin/addax|$2|; s|/var/lib|$0|g; s|/etc/addax|$0|g; s/^ExecStart=//p" $UNITS/addax-$role.service)
        setsid sh -c "exec $line" >>log/$role.log 2>&1 &
    done"#;

/// The address of the cluster controller of [`start_kubernetes`], without the prefix [`IPV4`].
pub(crate) const CONTROLLER: &str = "100:7452";

/// Starts a Kubernetes API server and the cluster controller, and installs the chart with the comma-separated `names` as its
/// hosts. The current thread and everything that it starts move into the guests' namespace, so images must be cached first.
pub(crate) fn start_kubernetes(hosts: &Hosts, names: &str) -> RealApi {
    e2e::kube::programs().unwrap();
    setns(File::open(hosts.net.file(HOST_PLACE)).unwrap(), CloneFlags::CLONE_NEWNET).unwrap();
    let api = RealApi::start_strict(Some(format!("{IPV4}100:6443").parse().unwrap()));
    let mut api = tokio::runtime::Runtime::new().unwrap().block_on(api).unwrap();
    let values = format!("hosts={{{names}}},settings.storage-minimal-available-percentage=0");
    let install = format!("install addax ./deploy --create-namespace --no-hooks --set {values}");
    helm(Some(&api.kubeconfig()), &install).unwrap();
    let listen = format!("--listen={IPV4}{CONTROLLER}");
    let webhook = format!("--webhook={IPV4}100:9443");
    let directory = e2e::programs::program("addax").unwrap().with_file_name("");
    api.start_helper("addax", &directory, &["cluster-controller", &listen, &webhook]).unwrap();
    api
}

/// With a Kubernetes API server, no node is a single point of failure.
#[test]
#[ignore = "needs minutes in QEMU"]
fn on_a_kubernetes_api_server() {
    let mut hosts = Hosts::new().unwrap();
    let directory = tempfile::tempdir().unwrap();
    let addax = e2e::programs::program("addax").unwrap();
    image::build(&["fio".to_owned()]).unwrap();
    let api = start_kubernetes(&hosts, "node-1,node-2,node-3");
    let kubeconfig = hosts.kubeconfig.insert(api.kubeconfig()).clone();
    let start = |node: u32| {
        let name = format!("node-{node}");
        let arguments = format!("--node {name} --address {IPV4}{node}:7450 --controller-address {IPV4}{CONTROLLER}");
        let mut command = command_in(Some(&hosts.net.file(&name)), "sh".as_ref());
        command.args(["-ec", START_UNITS]).arg(hosts.dir(node)).arg(name).args([&addax, &kubeconfig]).arg(arguments);
        assert!(command.env("UNITS", format!("{ROOT}/deploy/systemd")).status().unwrap().success());
    };
    (1..=3).for_each(start);
    wait(|| hosts.run(1, "volume create data --size 32MiB --replicas 3"), Result::is_ok).unwrap();

    let client = Client::boot(&hosts, &pack(directory.path(), Some(&kubeconfig)));
    let device = client.run("addax connect data --kubeconfig /kubeconfig --node node-1");
    client.run(&format!("{FOLLOW} mkfs.ext4 -q {device}; mount -t ext4 {device} /mnt"));
    let fio = Fio::start(&client.0, "/mnt/load").unwrap();
    for _ in 0..2 {
        hosts.wait_healthy(3);
        let lost = hosts.status()["currentNodeID"].take();
        let node = lost.as_str().unwrap().trim_start_matches("node-").parse().unwrap();
        hosts.kill(node);
        wait(|| hosts.status(), |status| status["state"] == "attached" && status["currentNodeID"] != lost);
        fio.wait_for_round().unwrap();
        start(node);
    }
    hosts.wait_healthy(3);
    fio.finish().unwrap();
    assert_eq!(api.refusals().unwrap(), Vec::<String>::new());

    let output = client.run("umount /mnt; echo >/var/lib/addax-connect/data.json; ! addax disconnect data 2>&1");
    assert!(output.contains("the device is removed") && client.run("ls /sys/class/nvme").is_empty(), "{output}");
}
