//! A cluster with real nodes. The API server, controllers, scheduler and snapshot controller run on this machine; the
//! kubelet, kube-proxy, containerd and all pods of the chart run in one guest per node. A test runs a script against
//! that cluster and then uninstalls Addax. `$ADDAX_KUBELET_RUN` replaces the script with another command.
//! These tests cover what needs a kernel of its own. All others belong in the test binary `native`, which is much faster.
//!
//! Everything runs in an isolated network with a tap device to each guest, so its services need no authentication. The
//! script gets `$KUBECONFIG`, `$SIDECARS` (the build of `tests/interop/sidecars`), the binaries in its `$PATH`, and a shell on
//! each node at port 23. A node has no power while the file `$WORK/NODE.off` exists.
//!
//! The script finds the number of nodes in `$NODES`. `$ADDAX_KUBELET_FAMILY` is the family of the cluster's addresses,
//! `ipv4` (default) or `ipv6`. Every node has an address in both 192.0.2.0/24 and fd00:1::/64.
//!
//! `$ADDAX_RELEASE` can name the output directory of `make release`. The images, the chart and the `addax` command then
//! come from there, instead of being built from the binaries under test.
//!
//! `$ADDAX_KUBELET_PREVIOUS` can name a directory with `addax` and `addax-engine` of an older build, from which the
//! script upgrades. It defaults to the binaries under test.

use std::net::IpAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use e2e::guest::{Guest, GuestConfig, image};
use e2e::helm::ROOT;
use e2e::kube::{self, RealApi};
use nix::sched::{CloneFlags, unshare};
use serde_json::json;

/// The bridge to the nodes. This machine routes between their pods.
const NETWORK: &str = "ip link set lo up
    sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 net.ipv6.conf.default.accept_dad=0
    ip link add br0 up address 02:00:00:00:00:01 type bridge; ip address add 192.0.2.1/24 dev br0; ip address add fd00:1::1/64 dev br0 nodad
    for node in $(seq $NODES); do
        ip tuntap add tap$node mode tap; ip link set tap$node up master br0
        ip route add 10.88.$node.0/24 via 192.0.2.1$node; ip route add fd00:88:$node::/64 via fd00:1::1$node
        qemu-img create -q -f qcow2 -F raw -b disk $WORK/node-$node.qcow2
    done";
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);

fn shell(script: &str, variables: &[(&str, &Path)]) -> Command {
    let mut command = Command::new("bash");
    command.args(["-ec", &format!("PATH=$PROGRAMS:$PATH:/usr/sbin:/sbin; {script}")]).current_dir(ROOT);
    command.env("PROGRAMS", e2e::programs::program("addax").unwrap().with_file_name(""));
    command.envs(variables.iter().copied());
    command
}

#[track_caller]
fn run(script: &str, variables: &[(&str, &Path)]) {
    assert!(shell(script, variables).status().unwrap().success(), "{script}");
}

/// Boots a node from its disk in `directory`, and starts its kubelet.
fn boot(directory: &Path, number: usize, family: &str) -> Guest {
    let options = format!(
        "-drive file={}/node-{number}.qcow2,if=virtio,cache=unsafe -netdev tap,id=tap,ifname=tap{number},script=no,downscript=no \
         -device virtio-net-pci,netdev=tap,mac=02:00:00:00:00:1{number}",
        directory.display()
    );
    // These options follow the default ones and override them. Go binaries read the clock constantly, which is cheap
    // only with the TSC, and the TSC is reliable only with one CPU. Wide vector instructions are slow to emulate, and a
    // binary at a new address must be translated again. QEMU 7.2 can leave pointer bits in the flags after CMPXCHG16B,
    // which crashes the kernel.
    let faster = [
        "-cpu",
        "Westmere,-cx16",
        "-append",
        "console=ttyS0 quiet panic=-1 mitigations=off tsc=reliable norandmaps volume=/dev/vda",
    ];
    let qemu_options = options.split(' ').chain(faster).map(str::to_owned).collect();
    let config = GuestConfig { memory_mib: 4096, qemu_options, cpus: 1, ..GuestConfig::default() };
    let guest = Guest::boot(config).unwrap();
    let text = std::fs::read_to_string(directory.join("kubeconfig")).unwrap();
    guest
        .check(&format!("echo '{text}' >/etc/kubeconfig && /sbin/guest-node {number} {family}"), WAIT_TIMEOUT)
        .unwrap();
    guest
}

#[test]
#[ignore = "needs minutes in QEMU"]
fn the_chart_serves_pods_on_a_real_kubelet() {
    run_on_cluster(1, "tests/interop/kubelet/flow.sh");
}

/// Starts a cluster of `count` nodes, runs the script, and uninstalls Addax.
pub(crate) fn run_on_cluster(count: usize, script: &str) {
    let cache = image::cache_dir().unwrap();
    let directory = tempfile::tempdir().unwrap();
    let initrd = image::build(&[]).unwrap().initrd;
    let sidecars = cache.join("sidecars");
    let places = [("CACHE", cache.as_path()), ("SIDECARS", &sidecars), ("INITRD", &initrd), ("WORK", directory.path())];
    run("tests/interop/kubelet/disk.sh", &places);
    kube::programs().unwrap();

    // This applies to the current thread and everything that it starts.
    unshare(CloneFlags::CLONE_NEWNET).unwrap();
    run(&format!("NODES={count}; {NETWORK}"), &places);
    let family = std::env::var("ADDAX_KUBELET_FAMILY").unwrap_or_else(|_| "ipv4".to_owned());
    let address: IpAddr = if family == "ipv6" { "fd00:1::1" } else { "192.0.2.1" }.parse().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut api = runtime.block_on(RealApi::start_strict(Some((address, 443).into()))).unwrap();
    let kubeconfig = api.kubeconfig();
    let variables = [("KUBECONFIG", kubeconfig.as_path()), ("SIDECARS", &sidecars), ("WORK", directory.path())];
    run("kubectl apply --server-side -k $SIDECARS/crd; kubectl config view --flatten >$WORK/kubeconfig", &variables);
    // kube-proxy rejects connections to a Service without endpoints, and this API server does not publish its own.
    let endpoints = json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {"name": "kubernetes", "labels": {"kubernetes.io/service-name": "kubernetes"}},
        "addressType": family.replace("ip", "IP"), "endpoints": [{"addresses": [address]}], "ports": [{"name": "https", "port": 443}],
    });
    run(&format!("echo '{endpoints}' | kubectl create -f -"), &variables);
    // A node under emulation is slow, not lost.
    api.start_these_controllers("*,-taint-eviction-controller").unwrap();
    api.start_helper("kube-scheduler", &cache.join("kubernetes/bin"), &["--leader-elect=false", "--secure-port=0"])
        .unwrap();
    api.start_helper("snapshot-controller", &sidecars, &[]).unwrap();

    let mut guests: Vec<_> = (1..=count).map(|number| Some(boot(directory.path(), number, &family))).collect();
    let mut passes = |script: &str| {
        let mut script = shell(script, &variables).env("NODES", count.to_string()).spawn().unwrap();
        while script.try_wait().unwrap().is_none() {
            for (guest, number) in guests.iter_mut().zip(1..) {
                if directory.path().join(format!("node-{number}.off")).exists() {
                    // Stop the machine first, so that it cannot shut down.
                    guest.take().inspect(|guest| drop(guest.qmp("stop", json!({}))));
                } else {
                    guest.get_or_insert_with(|| boot(directory.path(), number, &family));
                }
            }
            std::thread::sleep(Duration::from_millis(200));
        }
        let logs = |(guest, number): (&Option<Guest>, usize)| {
            let text = guest.as_ref()?.check("tail -n 40 /var/log/*.log; dmesg | tail -n 40", WAIT_TIMEOUT);
            Some(format!("--- node-{number}\n{}", text.unwrap_or_else(|error| format!("{error:#}\n"))))
        };
        assert!(
            script.wait().unwrap().success(),
            "the script failed; search its output for FAILED\n{}",
            guests.iter().zip(1..).filter_map(logs).collect::<String>()
        );
    };
    passes(&format!("${{ADDAX_KUBELET_RUN:-{script}}}"));
    // Check before the uninstall, during which pods outlive their permissions.
    let refused = api.refusals().unwrap();
    assert_eq!(Vec::from_iter(refused.iter().filter(|what| what.contains("addax-system:"))), Vec::<&String>::new());
    passes("tests/interop/kubelet/flow.sh removal");
}
