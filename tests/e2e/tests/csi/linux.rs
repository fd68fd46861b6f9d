//! The node plugin in a guest with a real Linux kernel: NVMe/TCP with keys, mkfs, mounts and dm-crypt. The cluster runs
//! outside the guest, which reaches it at the same loopback addresses through relays.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use addax_proto::csi_v1 as pb;
use e2e::cluster::LocalCluster;
use e2e::guest::forward::Forwarder;
use e2e::guest::{Guest, GuestConfig, HOST_ADDRESS};
use e2e::objects::wait;
use nix::sys::signal::Signal;
use pb::volume_capability::AccessType;
use pb::volume_capability::access_mode::Mode;
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::calls::{Claim, Kubelet, MIB, Orchestrator, capability, inline, map, of_snapshot, of_volume, writer};
use crate::sanity;

const TOOLS: &str =
    "mount umount blockdev fsfreeze resize2fs dumpe2fs mkfs.xfs xfs_growfs mkfs.btrfs btrfs cryptsetup keyctl socat";
const TIMEOUT: Duration = Duration::from_secs(1800);
const ENCRYPTED: &[(&str, &str)] = &[("encrypted", "true")];
/// Guest port of the first node plugin. Each further plugin uses the next port.
const FIRST_PORT: usize = 9000;

pub(crate) struct Linux<'a> {
    of: &'a Orchestrator,
    pub(crate) guest: Guest,
    /// The corresponding ports on this machine, by node.
    ports: [u16; 2],
    _ways: Vec<Forwarder>,
}

impl Drop for Linux<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let said = self
                .guest
                .run("tail -n 30 /csi/*.log /run/addax-initiator/*.log; dmesg | tail -n 30", Duration::from_secs(60));
            eprintln!("{}", said.map_or_else(|error| format!("{error:#}"), |said| said.stdout));
        }
    }
}

impl<'a> Linux<'a> {
    fn boot(of: &'a Orchestrator) -> Self {
        Self::boot_with(of, GuestConfig::default())
    }

    /// Boots a guest with the kernel, the CPUs and the additional tools of `base`. Its drives begin at `/dev/vdb`.
    pub(crate) fn boot_with(of: &'a Orchestrator, base: GuestConfig) -> Self {
        let directory = of.directory.path();
        let addax = e2e::programs::program("addax").unwrap();
        // The libraries of this test include libgcc_s, which cryptsetup loads at run time and static binaries do not list.
        let pack = format!(
            "mkdir -p root/sbin root/csi && strip -o root/sbin/addax {0} && strip -o root/sbin/addax-engine {0}-engine &&
            cp {1} root/sbin/csi-sanity && cp {2}/kubeconfig root/csi &&
            ldd {0} {0}-engine /proc/$PPID/exe | grep -o '/[^ ]*\\.so[^ ]*' | sort -u | xargs cp --parents -t root && tar -C root -cf root.tar .",
            addax.display(),
            sanity::program().display(),
            of.cluster.dir().display()
        );
        assert!(Command::new("sh").args(["-c", &pack]).current_dir(directory).status().unwrap().success());
        let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let ports = listeners.map(|listener| listener.local_addr().unwrap().port());
        let inward = ports
            .iter()
            .zip(FIRST_PORT..)
            .map(|(outer, inner)| format!(",hostfwd=tcp:127.0.0.1:{outer}-10.0.3.15:{inner}"));
        let network = format!("user,id=csi,net=10.0.3.0/24{}", inward.collect::<String>());
        let config = GuestConfig {
            memory_mib: 3072,
            extra_tools: TOOLS.split(' ').map(str::to_owned).chain(base.extra_tools).collect(),
            drives: [directory.join("root.tar")].into_iter().chain(base.drives).collect(),
            qemu_options: ["-netdev", &network, "-device", "virtio-net-pci,netdev=csi"].map(str::to_owned).into(),
            ..base
        };
        let guest = Guest::boot(config).unwrap();
        let layout: Value =
            serde_json::from_slice(&std::fs::read(of.cluster.dir().join("cluster.json")).unwrap()).unwrap();
        let places = (1..=3).map(|node| format!("127.0.0.{node}:{}", layout["dataPort"]));
        let places: Vec<SocketAddr> =
            places.chain([format!("127.0.0.1:{}", layout["apiPort"])]).map(|at| at.parse().unwrap()).collect();
        let ways: Vec<Forwarder> = places.iter().map(|at| Forwarder::start(*at).unwrap()).collect();
        // Under emulation, the kernel's self-test before its first key exchange exceeds the connection timeout.
        let mut script = "tar -C / -xf /dev/vda; ip addr add 10.0.3.15/24 dev eth1; ip link set eth1 up; mkdir /kubelet
            echo 1 >/sys/module/cryptomgr/parameters/notests
            for module in crc32c_generic ext4 xfs btrfs dm-crypt xts aesni-intel; do modprobe $module; done\n"
            .to_owned();
        for (at, way) in places.iter().zip(&ways) {
            let ip = at.ip();
            let port = at.port();
            let outer = way.port();
            script += &format!(
                "socat -b 65536 TCP-LISTEN:{port},bind={ip},fork,nodelay TCP:{HOST_ADDRESS}:{outer},nodelay 2>/dev/null &\n"
            );
        }
        for (socket, port) in ["node", "second"].into_iter().zip(FIRST_PORT..) {
            script += &format!("socat TCP-LISTEN:{port},fork,nodelay UNIX:/csi/{socket} 2>/dev/null &\n");
        }
        let linux = Self { of, guest, ports, _ways: ways };
        linux.run(&script);
        linux
    }

    #[track_caller]
    pub(crate) fn run(&self, script: &str) -> String {
        self.guest.check(&format!("set -e\n{script}"), TIMEOUT).unwrap().trim().to_owned()
    }

    /// Starts a plugin on the named socket, replacing any previous one.
    fn start(&self, socket: &str, environment: &str, arguments: &str) {
        self.run(&format!(
            "cd /csi; if [ -e {socket}.pid ]; then kill -9 $(cat {socket}.pid) 2>/dev/null || true; fi; rm -f {socket}
            {environment} addax --kubeconfig kubeconfig csi {arguments} --endpoint unix:///csi/{socket} >>{socket}.log 2>&1 &
            echo $! >{socket}.pid; until [ -S {socket} ]; do sleep 0.1; done"
        ));
    }

    /// The plugin of node 1 or 2. They share one kernel, so they cannot use the same volume concurrently.
    pub(crate) fn plugin(&self, node: usize, environment: &str, arguments: &str) -> Kubelet<'a> {
        let arguments = format!("node --node-id node-{node} --state-dir /csi/state-{node} {arguments}");
        self.start(["node", "second"][node - 1], environment, &arguments);
        self.of.kubelet(&format!("http://127.0.0.1:{}", self.ports[node - 1]), Path::new("/kubelet"))
    }

    /// The volume resources that remain in the kernel.
    pub(crate) fn left(&self) -> String {
        self.run("grep /kubelet /proc/mounts || true; ls /sys/class/nvme 2>/dev/null || true; ls /sys/block | grep dm- || true")
    }

    pub(crate) fn write(&self, path: &str) -> String {
        self.run(&format!("head -c 2000000 /dev/urandom >{path}; md5sum <{path}"))
    }

    pub(crate) fn sum(&self, path: &str) -> String {
        self.run(&format!("md5sum <{path}"))
    }
}

#[test]
#[ignore = "needs QEMU for the CSI node plugin"]
fn sanity_passes() {
    let of = Orchestrator::start();
    let linux = Linux::boot(&of);
    linux.start("controller", "", "controller");
    for (access, encrypted, multipath) in [("mount", false, "Y"), ("block", false, "Y"), ("mount", true, "N")] {
        linux.run(&format!(
            "rmmod nvme-tcp nvme-fabrics nvme-core 2>/dev/null || true; modprobe nvme-core multipath={multipath}"
        ));
        assert_eq!(linux.run("cat /sys/module/nvme_core/parameters/multipath"), multipath);
        linux.plugin(1, "", &format!("--max-volumes {}", sanity::MAX_VOLUMES));
        sanity::check_report(&linux.run(&sanity::script(
            Path::new("csi-sanity"),
            Path::new("/csi"),
            access,
            encrypted,
        )));
        assert_eq!(linux.left(), "");
        of.nothing_is_left();
    }
}

#[test]
#[ignore = "needs QEMU for the CSI node plugin"]
fn each_file_system_is_frozen_restored_cloned_and_grown() {
    let of = Orchestrator::start();
    let linux = Linux::boot(&of);
    let node = linux.plugin(1, "", "--ephemeral-max-size 64MiB");
    for (kind, mib, options) in [("ext4", 32, "-L chosen"), ("xfs", 300, "-L chosen"), ("btrfs", 256, "--label chosen")]
    {
        let mut source = of.create(kind, mib, kind, &[("mkfsOptions", options)]);
        let Some(AccessType::Mount(mount)) = &mut source.capability.access_type else { unreachable!() };
        mount.volume_mount_group = "2000".to_owned();
        mount.mount_flags = vec!["noexec".to_owned()];
        let at = node.start(&source);
        // Not synced: only the freeze brings it into the snapshot.
        let sum = linux.write(&format!("{at}/file"));
        of.snapshot(kind, kind);
        assert_eq!(
            linux.run(&format!("stat -c %g {at}/file; grep -c ' {at} {kind} rw,noexec' /proc/mounts")),
            "2000\n1"
        );
        linux.run(&format!("head -c 131072 $(grep ' {at} ' /proc/mounts | cut -d' ' -f1) | grep -qa chosen"));
        let later = linux.write(&format!("{at}/file"));
        let before = node.total(&source);
        node.expand(&source, 2 * mib);
        assert!(node.total(&source) > before * 3 / 2);
        for (name, from, sum) in [("restored", of_snapshot(kind), &sum), ("cloned", of_volume(kind), &later)] {
            let copy = of.create_from(&format!("{kind}-{name}"), 2 * mib, &writer(""), &[], from).unwrap();
            assert_eq!(linux.sum(&format!("{}/file", node.start(&copy))), *sum, "{kind} {name}");
            assert!(node.total(&copy) > before * 3 / 2);
            node.stop(&copy);
            of.delete(&copy.id).unwrap();
        }
        node.stop(&source);
        let reader = Claim { capability: capability(kind, Mode::MultiNodeReaderOnly), ..source.clone() };
        assert_eq!(linux.sum(&format!("{}/file", node.start(&reader))), later);
        linux.run(&format!("! touch {at}/more"));
        node.stop(&reader);
        let mut other = Claim { capability: writer(if kind == "xfs" { "ext4" } else { "xfs" }), ..source };
        // The plugin would reject the options of the first file system before it examines the device.
        other.context.remove("mkfsOptions").unwrap();
        of.attach(&other, "node-1").unwrap();
        assert_eq!(node.stage(&other).unwrap_err().code(), Code::FailedPrecondition);
        node.stop(&other);
        of.delete(kind).unwrap();
        of.delete_snapshot(kind).unwrap();
    }

    let mut raw = of.create("raw", 16, "block", &[]);
    let at = node.start(&raw);
    linux.run(&format!("echo data | dd of={at} bs=4096 seek=300 conv=sync,fsync"));
    node.expand(&raw, 32);
    assert_eq!(linux.run(&format!("blockdev --getsize64 {at}")), (32 * MIB).to_string());
    node.unpublish(&raw).unwrap();
    raw.read_only = true;
    node.publish(&raw).unwrap();
    linux.run(&format!("! dd if=/dev/zero of={at} bs=4096 count=1 oflag=direct"));
    node.stop(&raw);
    raw.capability = writer("");
    of.attach(&raw, "node-1").unwrap();
    assert!(node.stage(&raw).unwrap_err().message().contains("data in an unknown format"));
    node.stop(&raw);
    of.delete("raw").unwrap();

    node.publish(&inline(32)).unwrap();
    linux.write(&format!("{}/file", node.target(&inline(32))));
    node.unpublish(&inline(32)).unwrap();
    assert_eq!(linux.left(), "");
    of.nothing_is_left();
}

#[test]
#[ignore = "needs QEMU for the CSI node plugin"]
fn encryption_hides_data_from_all_disks_refuses_a_wrong_key_and_takes_a_new_one() {
    let of = Orchestrator::start();
    let linux = Linux::boot(&of);
    let node = linux.plugin(1, "ADDAX_LOG=info,addax_csi=debug,addax_host=debug", "");
    let plain = of.create("plain", 32, "", &[]);
    let mut secret = of.create("secret", 32, "", ENCRYPTED);
    let [first, second] = ["the-first-passphrase", "the-second-passphrase"];
    secret.secrets = map(&[("passphrase", first)]);
    for claim in [&plain, &secret] {
        linux.run(&format!("yes words-of-{} | head -c 1000000 >{}/file; sync", claim.id, node.start(claim)));
    }
    node.expand(&secret, 64);
    let sum = linux.sum("/kubelet/secret/file");
    node.stop(&plain);
    node.stop(&secret);
    for disk in ["node-1", "node-2", "node-3"].map(|node| of.cluster.disk_file(node)) {
        let has = |words| Command::new("grep").args(["-qzF", words]).arg(&disk).status().unwrap().code();
        assert_eq!((has("words-of-plain"), has("words-of-secret")), (Some(0), Some(1)), "{}", disk.display());
    }
    of.attach(&secret, "node-1").unwrap();
    let mut opened = |secrets: &[(&str, &str)]| {
        secret.secrets = map(secrets);
        let read = node.stage(&secret).map(|()| linux.sum("/kubelet/secret-staging/file"));
        node.unstage(&secret).unwrap();
        read.map_err(|status| status.code())
    };
    assert_eq!(opened(&[("passphrase", second)]), Err(Code::PermissionDenied));
    assert_eq!(opened(&[("passphrase", second), ("previousPassphrase", first)]), Ok(sum.clone()));
    assert_eq!(opened(&[("passphrase", first)]), Err(Code::PermissionDenied));
    assert_eq!(opened(&[("passphrase", second)]), Ok(sum));
    linux.run("grep -q AddKey /csi/node.log; ! grep -r -e -passphrase /csi/node.log /csi/state-1");
    // The node's host keys are stored in private files, so that it can reconnect while the cluster controller is down.
    assert_eq!(
        linux.run("stat -c '%a %n' $(grep -rl DHHC /csi/node.log /csi/state-1 | sort)").trim(),
        "600 /csi/state-1/host.keys\n600 /csi/state-1/tls.keys"
    );
    assert_eq!(linux.left(), "");
}

#[test]
#[ignore = "needs QEMU for the CSI node plugin"]
fn a_volume_with_tls_needs_tlshd_and_follows_a_rotation() {
    let of = Orchestrator::start();
    let linux = Linux::boot_with(&of, GuestConfig::default().drive(e2e::guest::newer::archive().unwrap()));
    // A container runtime also gives each container its own session keyring.
    let node = linux.plugin(1, "keyctl session -", "");
    let claim = of.create("secure", 32, "", &[("tls", "true")]);
    of.attach(&claim, "node-1").unwrap();
    let error = node.stage(&claim).unwrap_err();
    assert!(error.code() == Code::FailedPrecondition && error.message().contains("tlshd"), "{error}");
    assert_eq!(linux.left(), "");

    linux.run(
        "tar -C / -xf /dev/vdb; modprobe tls; printf '[debug]\\nloglevel=0\\n[authenticate]\\n' >/etc/tlshd.conf
        setsid /newer/bin/tlshd -s >/csi/tlshd.log 2>&1 &",
    );
    wait(|| node.stage(&claim), Result::is_ok).unwrap();
    let file = format!("{}/file", node.start(&claim));
    let sum = linux.write(&file);
    let keys = || linux.run("cat /sys/class/nvme/*/tls_key || true");
    let first = keys();
    assert_eq!(first.lines().count(), 1, "{first}");

    of.cluster.cli(&["host-secret", "rotate", "addax-psk-node-1"]).unwrap();
    wait(keys, |now| now.lines().count() == 1 && *now != first);
    wait(|| linux.run("ls /sys/class/nvme"), |controllers| controllers.lines().count() == 1);
    linux.run("echo 1 >$(ls /sys/class/nvme/*/reset_controller); sync; echo 3 >/proc/sys/vm/drop_caches");
    assert_eq!(linux.sum(&file), sum);
    linux.run("! grep NVMeTLSkey /csi/node.log");
    node.stop(&claim);
    assert_eq!(linux.left(), "");
}

#[test]
#[ignore = "needs QEMU for the CSI node plugin"]
fn a_plugin_that_is_killed_at_every_fault_point_converges() {
    type Call = fn(&Kubelet<'_>, &Claim) -> Result<(), Status>;
    let of = Orchestrator::start();
    let linux = Linux::boot(&of);
    let calls: [Call; 4] = [|n, c| n.stage(c), |n, c| n.publish(c), |n, c| n.unpublish(c), |n, c| n.unstage(c)];
    let plugin = || linux.plugin(1, "ADDAX_CSI_DEATHS=/csi/deaths", "--no-host-keys");
    let mut node = plugin();
    for (kind, parameters) in [("ext4", ENCRYPTED), ("block", &[]), ("btrfs", &[]), ("xfs", &[])] {
        let mut claim = of.create(kind, 16, kind, parameters);
        of.attach(&claim, "node-1").unwrap();
        let at = node.target(&claim);
        let staging = node.staging(&claim);
        let mut points = Vec::new();
        let file = if kind == "block" { at.clone() } else { format!("{at}/file") };
        // In the first pass the volume is formatted. In the second it has data, gets a new passphrase, and is only
        // read.
        for (index, call) in calls.iter().enumerate().chain(calls.iter().enumerate()) {
            let mut deaths = 0;
            let mounts = format!("grep -c ' {staging}' /proc/mounts || true; grep -c ' {at} ' /proc/mounts || true");
            linux.run(": >/csi/deaths");
            while let Err(status) = call(&node, &claim) {
                deaths += 1;
                assert_eq!(linux.run("wc -l </csi/deaths"), deaths.to_string(), "{status:?}");
                node = plugin();
            }
            points.push(linux.run("grep -o '^[A-Za-z(]*' /csi/deaths | xargs"));
            assert!(deaths > 1);
            assert_eq!(linux.run(&mounts), ["1\n0", "1\n1", "1\n0", "0\n0"][index]);
            match (index, claim.read_only) {
                (1, false) => drop(linux.run(&format!("echo kept | dd of={file} conv=fsync"))),
                (1, true) => {
                    assert_eq!(linux.run(&format!("head -c 4 {file}; ! echo lost | dd of={file} conv=fsync")), "kept")
                }
                (3, _) => {
                    assert_eq!(linux.left(), "");
                    claim.read_only = true;
                    claim.secrets = map(&[("passphrase", "second"), ("previousPassphrase", "first")]);
                }
                _ => {}
            }
        }
        println!("{kind}: {} deaths, after {}", points.join(" ").split(' ').count(), points.join("; "));
    }
    // Another program writes to the middle of the device that a killed first mount has left.
    let claim = of.create("written", 16, "ext4", &[]);
    of.attach(&claim, "node-1").unwrap();
    linux.run(": >/csi/deaths");
    while !linux.run("cat /csi/deaths").contains("Protect") {
        node.stage(&claim).unwrap_err();
        node = plugin();
    }
    linux.run("rm /csi/deaths; echo data | dd of=$(ls /dev/nvme*n1) bs=1M seek=12");
    assert!(node.stage(&claim).unwrap_err().message().contains("addax volume allow-format"));
}

#[test]
#[ignore = "needs QEMU for the CSI node plugin"]
fn a_mount_outlasts_its_plugin_new_keys_and_the_death_and_move_of_its_engine() {
    let of = Orchestrator::start();
    let linux = Linux::boot(&of);
    let node = linux.plugin(1, "", "");
    let claim = of.create("v", 32, "", &[]);
    let at = node.start(&claim);
    let writer = format!("while [ ! -e /stop ]; do date | dd of={at}/file conv=fsync || exit 1; sleep 0.2; done");
    let writing = linux.guest.spawn(&[e2e::guest::NO_SIGPIPE, &writer].concat()).unwrap();
    let writes = || linux.run(&format!("date | timeout 120 dd of={at}/other conv=fsync"));
    assert_eq!(linux.run("stat -c %a /sys/class/nvme/*/dhchap*secret | sort -u").trim(), "600");
    let keys = || linux.run("cat /sys/class/nvme/*/dhchap_secret || true");
    let old = keys();
    assert!(old.starts_with("DHHC-1:"));
    linux.run("! nvme connect -t tcp -a 127.0.0.1 $(sed -n 's/.*trsvcid=\\([0-9]*\\).*/-s \\1/p' /sys/class/nvme/nvme0/address) -D \
               -n $(cat /sys/class/nvme/nvme0/subsysnqn) -q $(cat /sys/class/nvme/nvme0/hostnqn) -I $(cat /sys/class/nvme/nvme0/hostid)");
    let node = linux.plugin(1, "", "");
    of.cluster.cli(&["host-secret", "rotate", "addax-csi-node-1"]).unwrap();
    wait(keys, |new| new.lines().count() == 1 && *new != old);
    writes();
    LocalCluster::signal(&[of.cluster.engine("node-1").unwrap()], Signal::SIGKILL).unwrap();
    writes();
    for place in [2, 3, 1] {
        of.cluster.wait_healthy("v", 3).unwrap();
        of.objects
            .edit("volumeattachments/v", json!({"tickets": {"csi-node-node-1": {"nodeID": format!("node-{place}")}}}));
        let paths = || linux.run("cat /sys/class/nvme/*/address 2>/dev/null | cut -d, -f1");
        wait(paths, |paths| *paths == format!("traddr=127.0.0.{place}"));
        writes();
    }
    linux.run("touch /stop");
    writing.wait(TIMEOUT).unwrap().success().unwrap();

    // Detach the volume without notifying the node, as if the node were presumed down.
    let sum = linux.write(&format!("{at}/last"));
    linux.run("sync");
    of.detach(&claim, "node-1");
    linux.run(&format!("! date | dd of={at}/file conv=fsync"));
    node.stop(&claim);
    assert_eq!(linux.left(), "");
    assert_eq!(linux.sum(&format!("{}/last", linux.plugin(2, "", "").start(&claim))), sum);
}

#[test]
#[ignore = "needs QEMU for the CSI node plugin"]
fn without_nvme_tcp_and_fuse_ublk_is_chosen() {
    let of = Orchestrator::start();
    let linux = Linux::boot(&of);
    // This frontend needs the engine on the plugin's node, so the whole cluster runs in the guest.
    linux.run(
        "killall socat # The relays have its ports.
        addax --dir /c -q up --nodes 1 --disk-size 1GiB; cp /c/kubeconfig /csi
        addax --dir /c setting set default-replica-count 1
        addax --dir /c setting set node-lease-duration-seconds 120",
    );
    linux.start("controller", "", "controller");
    linux.run(
        "rm -f /dev/fuse; for module in nvme-tcp fuse; do
        rmmod $module 2>/dev/null || true; find /lib/modules -name $module.ko\\* -exec mv {} {}.hidden ';'; done",
    );
    linux.start(
        "node",
        "ADDAX_LOG=info,addax_csi=debug,addax_host=debug",
        &format!("node --node-id node-1 --state-dir /c/csi --max-volumes {}", sanity::MAX_VOLUMES),
    );
    let script =
        sanity::script(Path::new("csi-sanity --ginkgo.focus 'Node Service'"), Path::new("/csi"), "mount", false);
    linux.run(&format!("{script} >/dev/null; grep -q 'Mount {{ device: \"/dev/ublkb' node.log"));
    assert_eq!(linux.run("ls /sys/block | grep ublk || true"), "");
}
