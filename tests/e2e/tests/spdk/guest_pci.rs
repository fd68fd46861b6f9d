//! A whole `addax-spdk` node in a guest that has an IOMMU, hugepages, two NVMe drives and soft-RoCE. The guest's kernel
//! is also the host of the node's volume. Only `addax` commands configure the node and bind the drives.
//!
//! Starting a node under emulation is expensive, so one test runs all stages, each on the result of the previous one.

use std::net::TcpListener;
use std::process::Command;
use std::time::{Duration, Instant};

use addax_proto::csi_v1 as pb;
use e2e::fio_rigs;
use e2e::guest::fio::Fio;
use e2e::guest::{Guest, GuestConfig};
use e2e::programs::program;
use pb::volume_capability::{AccessMode, AccessType, MountVolume, access_mode};
use serde_json::{Value, json};
use tonic::transport::Endpoint;

const TIMEOUT: Duration = Duration::from_secs(300);
/// Definitions for every script: the PCI addresses of the two slots, and commands that operate on a slot.
const PRELUDE: &str = r#"set -ex; export ADDAX_DIR=/c; A=0000:01:00.0 B=0000:02:00.0 PCI=/sys/bus/pci
    driver() { basename $(readlink $PCI/devices/$1/driver); }
    bind() { echo $2 >$PCI/devices/$1/driver_override; echo $1 >$PCI/devices/$1/driver/unbind; echo $1 >$PCI/drivers_probe; }
    block() { until ls $PCI/devices/$1/nvme/*/ | grep -q '^nvme.*n1$'; do sleep 0.2; done; echo /dev/$(ls $PCI/devices/$1/nvme)n1; }
"#;

#[test]
#[ignore = "needs SPDK_DIR"]
fn a_volume_on_pcie_drives_serves_linux_over_tcp_and_rdma() {
    let node = Node::boot();
    // Under emulation, the start can take longer than `addax up` waits. A second call continues to wait.
    node.run(
        "addax -q up --nodes 1 --data-plane spdk --address 192.0.2.1 --disk-size 64MiB || true
        addax setting set node-lease-duration-seconds 120; addax -q up",
    );
    unsuitable_devices_are_rejected(&node);
    node.run(
        "addax disk create node-1 a --pci $A --tag pci; addax disk create node-1 b --pci $B --tag pci
        addax volume create v --size 32MiB --replicas 2 --share-nodes true --share-disks false --disk-selector pci",
    );
    assert_eq!(node.run("driver $A; driver $B"), "vfio-pci\nvfio-pci");

    let device = node.attach("tcp");
    node.run(&format!("mkfs.ext4 -q {device}; mount -t ext4 {device} /mnt; cp /sbin/nvme /mnt/kept; sync"));
    flushes_reach_both_drives(&node);
    let fio = Fio::start(&node.guest, "/mnt/load").unwrap();
    node.kill_data_plane(&fio);
    a_drive_is_removed_and_reinserted(&node, &fio);
    fio.finish().unwrap();
    node.wait_healthy();
    node.detach();

    drives_are_bound_again_after_a_reboot(&node);
    node.run("addax volume set v --frontend rdma");
    node.run(&format!("mount -t ext4 {} /mnt; cmp /sbin/nvme /mnt/kept", node.attach("rdma")));
    flushes_reach_both_drives(&node);
    let fio = Fio::start(&node.guest, "/mnt/load").unwrap();
    node.kill_data_plane(&fio);
    fio.finish().unwrap();
    node.detach();
    the_csi_plugin_stages_over_rdma(&node);
    the_rdma_rig_measures_a_volume(&node);

    smart_health_is_reported(&node);
    assert_eq!(node.run("addax disk release node-1 b >&2; driver $B"), "nvme");
    assert_eq!(node.run("addax disk import node-1 b --pci $B >&2; driver $B"), "vfio-pci");
    node.run("addax volume rm v --erase --yes");
    node.wait("disk show node-1 b", |disk| disk["scheduledReplicas"].is_null());
    assert_eq!(node.run("addax disk remove node-1 b >&2; driver $B"), "nvme");
}

fn unsuitable_devices_are_rejected(node: &Node) {
    let reject = |setup: &str, address: &str, reason: &str, driver: &str| {
        let output = node.run(&format!(
            "{setup}; addax disk create node-1 x --pci {address} 2>&1 && exit 1
            driver {address}"
        ));
        assert!(output.contains(reason) && output.ends_with(driver), "{output}");
    };
    reject("true", "0000:00:01.0", "not an NVMe drive", "virtio-pci");
    reject("mkfs.ext4 -q $(block $A) 8M; mount -t ext4 $(block $A) /mnt", "$A", "is mounted", "nvme");
    let open = "exec 5</dev/vfio/$(basename $(readlink $PCI/devices/$A/iommu_group))";
    reject(&format!("umount /mnt; modprobe vfio-pci; bind $A vfio-pci; {open}"), "$A", "DeviceInUse", "vfio-pci");
    reject("true", "$A", "holds an ext file system", "nvme");
    let why = node.run("e2fsck -fn $(block $A); ! addax disk create node-1 a --pci $A 2>&1");
    let fingerprint = e2e::disks::fingerprint(&why);
    node.run(&format!("addax disk create node-1 a --pci $A --force --confirm {fingerprint}"));
}

fn flushes_reach_both_drives(node: &Node) {
    const FLUSHES: usize = 50;
    // QEMU's block statistics omit NVMe flushes. Its trace has them, and the namespace ID identifies the drive.
    let counts = || {
        let trace = std::fs::read_to_string(node.directory.path().join("trace")).unwrap();
        ["nsid 0x2", "nsid 0x1"].map(|namespace| trace.matches(namespace).count())
    };
    let before = counts();
    node.run(&format!("for i in $(seq {FLUSHES}); do echo $i | dd of=/mnt/flushed conv=notrunc,fsync; done"));
    let after = counts();
    println!("flushes at the drives: {before:?} before and {after:?} after {FLUSHES} calls of fsync");
    assert!(after[0] >= before[0] + FLUSHES && after[1] >= before[1] + FLUSHES);
}

fn a_drive_is_removed_and_reinserted(node: &Node, fio: &Fio<'_>) {
    let process = node.run(DATA_PLANE);
    let unplug = |name: &str| {
        node.guest.qmp("device_del", json!({"id": name})).unwrap();
        node.wait_for_disk("b", "DeviceMissing");
        node.run("while [ -e $PCI/devices/$B ]; do sleep 0.2; done");
    };
    let plug = |name: &str| node.guest.qmp("device_add", drive(name)).unwrap();
    unplug("b");
    fio.wait_for_round().unwrap();
    node.wait("volume show v", |volume| volume["robustness"] == "degraded");

    plug("other");
    node.wait_for_disk("b", "DeviceChanged");
    assert_eq!(node.run("driver $B"), "nvme");
    unplug("other");
    assert!(std::fs::read(node.directory.path().join("other")).unwrap() == vec![0; 128 << 20]);

    plug("b");
    node.wait_for_disk("b", "Ready");
    assert_eq!(node.run(DATA_PLANE), process, "the data plane has restarted");
}

/// Restores the state after a boot: the kernel has the drives, and `vfio-pci` is not loaded.
fn drives_are_bound_again_after_a_reboot(node: &Node) {
    assert_eq!(node.run("addax -q down; bind $A; bind $B; rmmod vfio-pci; driver $A"), "nvme");
    node.run("addax -q up || addax -q up");
    node.run("until [ \"$(driver $A) $(driver $B)\" = 'vfio-pci vfio-pci' ]; do sleep 1; done");
    node.wait_for_disk("a", "Ready");
    node.wait_for_disk("b", "Ready");
}

fn the_csi_plugin_stages_over_rdma(node: &Node) {
    node.run(
        "mkdir /csi; cd /csi
        addax csi controller --endpoint unix:///csi/0 >/c/log/csi-controller.log 2>&1 &
        addax csi node --endpoint unix:///csi/1 --node-id node-1 --state-dir /csi/state >/c/log/csi-node.log 2>&1 &
        for n in 0 1; do
            socat TCP-LISTEN:900$n,fork,nodelay UNIX:$n &
            until [ -S $n ] && netstat -ltn | grep -q :900$n; do sleep 0.5; done
        done",
    );
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let endpoint = |port| Endpoint::from_shared(format!("http://127.0.0.1:{port}")).unwrap();
        let [controller, plugin] = node.csi_ports.map(|port| endpoint(port).timeout(TIMEOUT).connect_lazy());
        let mut controller = pb::controller_client::ControllerClient::new(controller);
        let mut plugin = pb::node_client::NodeClient::new(plugin);
        let node_id = plugin.node_get_info(pb::NodeGetInfoRequest::default()).await.unwrap().into_inner().node_id;
        let capability = pb::VolumeCapability {
            access_type: Some(AccessType::Mount(MountVolume::default())),
            access_mode: Some(AccessMode { mode: access_mode::Mode::SingleNodeWriter.into() }),
        };
        let publish = pb::ControllerPublishVolumeRequest {
            volume_id: "v".into(),
            node_id: node_id.clone(),
            volume_capability: Some(capability.clone()),
            ..Default::default()
        };
        controller.controller_publish_volume(publish).await.unwrap();
        let stage = pb::NodeStageVolumeRequest {
            volume_id: "v".into(),
            staging_target_path: "/csi/staged".into(),
            volume_capability: Some(capability),
            ..Default::default()
        };
        plugin.node_stage_volume(stage).await.unwrap();
        assert_eq!(node.transports(), "rdma");
        node.run("cmp /sbin/nvme /csi/staged/kept; dd if=/sbin/nvme of=/csi/staged/new bs=1M conv=fsync");
        let unstage = pb::NodeUnstageVolumeRequest { volume_id: "v".into(), staging_target_path: "/csi/staged".into() };
        plugin.node_unstage_volume(unstage).await.unwrap();
        assert_eq!(node.transports(), "");
        let unpublish = pb::ControllerUnpublishVolumeRequest { volume_id: "v".into(), node_id, ..Default::default() };
        controller.controller_unpublish_volume(unpublish).await.unwrap();
    });
}

fn the_rdma_rig_measures_a_volume(node: &Node) {
    let script = "NODE=node-1 REPLICAS=1 CREATE='--disk-selector pci' CONNECT='-k 60' /rigs/nvme-rdma.sh";
    println!("{}", node.run(&fio_rigs::command(script)));
    assert_eq!(node.transports(), "");
}

fn smart_health_is_reported(node: &Node) {
    let shown = node.run("addax disk show node-1 a");
    assert!(["QEMU NVMe Ctrl", "warnings: none", "50 °C"].iter().all(|text| shown.contains(text)), "{shown}");
    node.guest
        .qmp("qom-set", json!({"path": "/machine/peripheral/a", "property": "smart_critical_warning", "value": 4}))
        .unwrap();
    node.wait_for_disk("a", "DeviceFailed");
    assert_eq!(node.status("disk show node-1 a")["smart"]["criticalWarnings"], json!(["ReliabilityDegraded"]));
}

/// Prints the PID of the data plane.
const DATA_PLANE: &str = "pidof addax-spdk";

/// QEMU's description of an NVMe drive in the second slot.
fn drive(name: &str) -> Value {
    json!({
        "driver": "nvme", "id": name, "drive": name, "serial": format!("serial-{name}"), "bus": "slot-b",
        "logical_block_size": 4096, "physical_block_size": 4096,
    })
}

struct Node {
    guest: Guest,
    /// The ports of this machine that lead to the CSI controller plugin and node plugin.
    csi_ports: [u16; 2],
    directory: tempfile::TempDir,
}

impl Drop for Node {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let logs = self.guest.run("tail -n 40 /c/log/* /c/nodes/*/agent/*.log; dmesg | tail -n 40", TIMEOUT);
            eprintln!("{}", logs.map_or_else(|error| format!("{error:#}"), |logs| logs.stdout));
        }
    }
}

impl Node {
    fn boot() -> Self {
        let directory = tempfile::tempdir().unwrap();
        // SPDK needs OpenSSL's configuration file, and libibverbs loads its soft-RoCE provider at run time.
        let pack = "mkdir -p root/sbin root/var/tmp root/var/run; for binary; do strip -o root/sbin/${binary##*/} $binary; done
            rxe=$(ls /usr/lib/*/libibverbs/librxe-*.so); libraries=$(ldd $@ $rxe | grep -o '/[^ :]*\\.so[^ :]*' | sort -u)
            cp --parents $libraries /etc/libibverbs.d/rxe.driver /usr/lib/ssl/openssl.cnf root
            cp -r $0 root/rigs; tar -C root -cf root.tar .; truncate -s 128M a b other";
        let binaries = ["addax", "addax-spdk"].map(|name| program(name).unwrap());
        let packed =
            Command::new("sh").args(["-ec", pack, fio_rigs::DIRECTORY]).args(binaries).current_dir(&directory).status();
        assert!(packed.unwrap().success(), "cannot pack the guest's binaries; run tests/support/scripts/setup.sh");

        let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let csi_ports = listeners.map(|listener| listener.local_addr().unwrap().port());
        let forwards = [0, 1].map(|n| format!(",hostfwd=tcp:127.0.0.1:{}-10.0.3.15:900{n}", csi_ports[n])).concat();
        let mut qemu_options = Vec::new();
        let mut add = |option: &str, value: &str| qemu_options.extend([option.to_owned(), value.to_owned()]);
        add("-machine", "kernel-irqchip=split");
        add("-device", "intel-iommu,intremap=on,aw-bits=48");
        add("-netdev", &format!("user,id=csi,net=10.0.3.0/24{forwards}"));
        add("-device", "virtio-net-pci,netdev=csi");
        for name in ["a", "b", "other"] {
            let file = directory.path().join(name);
            add("-blockdev", &json!({"driver": "file", "node-name": name, "filename": file}).to_string());
        }
        add("-device", "pcie-root-port,id=slot-a,chassis=1");
        add("-device", "pcie-root-port,id=slot-b,chassis=2");
        add("-device", "nvme,id=a,serial=serial-a,bus=slot-a");
        add("-device", "nvme-ns,drive=a,nsid=2,shared=off,logical_block_size=512");
        add("-device", &drive("b").to_string());
        add("-trace", "pci_nvme_flush_ns");
        add("-D", &directory.path().join("trace").display().to_string());
        let extra_tools =
            "fio rdma socat mount umount blockdev dumpe2fs resize2fs".split(' ').map(str::to_owned).collect();
        let config = GuestConfig {
            memory_mib: 3072,
            cpus: 1,
            use_tsc: true,
            extra_tools,
            qemu_options,
            ..GuestConfig::default()
        };
        let guest = Guest::boot(config.drive(directory.path().join("root.tar"))).unwrap();
        let node = Self { guest, csi_ports, directory };
        // Under emulation, the kernel's self-test before its first key exchange exceeds the connection timeout.
        let checks = node.run(
            "tar -C / -xf /dev/vda; ip addr add 10.0.3.15/24 dev eth1; ip link set eth1 up
            echo 1 >/sys/module/cryptomgr/parameters/notests
            echo 400 >/proc/sys/vm/nr_hugepages; mkdir /dev/hugepages; mount -t hugetlbfs none /dev/hugepages
            modprobe -a crc32c_generic crc32_generic ext4 nvme nvme-tcp nvme-rdma rdma_rxe rdma_ucm dummy
            ip addr add 192.0.2.1/24 dev dummy0; ip link set dummy0 mtu 9000 up; rdma link add rxe0 type rxe netdev dummy0
            addax doctor",
        );
        let expected = ["400 of 400 are free (800 MiB)", "enabled, with", "active: rxe0"];
        assert!(expected.iter().all(|text| checks.contains(text)), "{checks}");
        node
    }

    #[track_caller]
    fn run(&self, script: &str) -> String {
        self.guest.check(&format!("{PRELUDE}{script}"), TIMEOUT).unwrap().trim().to_owned()
    }

    /// Returns the status of the object that an `addax` command shows.
    fn status(&self, command: &str) -> Value {
        serde_json::from_str::<Value>(&self.run(&format!("addax -o json {command}"))).unwrap()[0]["status"].take()
    }

    #[track_caller]
    fn wait(&self, command: &str, is_done: impl Fn(&Value) -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let status = self.status(command);
            if is_done(&status) {
                return;
            }
            assert!(Instant::now() < deadline, "`addax {command}` still shows {status:#}");
            std::thread::sleep(Duration::from_secs(4));
        }
    }

    #[track_caller]
    fn wait_for_disk(&self, disk: &str, reason: &str) {
        let has_reason = |condition: &Value| condition["type"] == "Ready" && condition["reason"] == reason;
        self.wait(&format!("disk show node-1 {disk}"), |disk| {
            disk["conditions"].as_array().unwrap().iter().any(has_reason)
        });
    }

    #[track_caller]
    fn wait_healthy(&self) {
        self.wait("volume show v", |volume| volume["robustness"] == "healthy");
    }

    /// The transports of the kernel's NVMe-oF controllers.
    fn transports(&self) -> String {
        self.run("cat /sys/class/nvme-fabrics/ctl/nvme*/transport || true")
    }

    /// Attaches the volume, connects with the printed command, and returns the block device.
    fn attach(&self, transport: &str) -> String {
        let device = self.run(
            "addax volume attach v --node node-1 --host-nqn $(cat /etc/nvme/hostnqn) >attached
            grep 'nvme connect' attached | sh >&2
            until nvme-device $(cat /sys/class/nvme-fabrics/ctl/nvme*/subsysnqn) | grep ^device; do sleep 0.2; done",
        );
        assert_eq!(self.transports(), transport);
        self.wait_healthy();
        device.replace("device ", "/dev/")
    }

    fn detach(&self) {
        self.run(
            "umount /mnt; nvme disconnect -n $(cat /sys/class/nvme-fabrics/ctl/nvme*/subsysnqn); addax volume detach v",
        );
    }

    /// Kills the process that runs the engine and both drives. The host may continue, because no drive lost power.
    fn kill_data_plane(&self, fio: &Fio<'_>) {
        let epoch = self.status("volume show v")["config"]["epoch"].as_u64().unwrap();
        self.run(&format!("kill -9 $({DATA_PLANE})"));
        self.wait("volume show v", |volume| volume["config"]["epoch"].as_u64() > Some(epoch));
        fio.wait_for_round().unwrap();
        self.wait_healthy();
    }
}
