//! A cluster with one real node. The API server, controllers, scheduler and snapshot controller run on this machine;
//! the kubelet, containerd and all pods of the chart run in the guest. The test runs the script `$ADDAX_KUBELET_RUN`
//! against that cluster and then uninstalls Addax.
//!
//! Everything runs in an isolated network with a tap device to the guest, so its services need no authentication. The
//! script gets `$KUBECONFIG`, `$SIDECARS` (the build of `tests/sidecars`), the binaries in its `$PATH`, and a shell on
//! the node at port 23.
//!
//! `$CSI_PROGRAMS` must name a directory with the files that are not available as Go modules: the binaries
//! `csi-attacher`, `csi-snapshot-metadata` and `snapshot-metadata-lister`, and
//! `cbt.storage.k8s.io_snapshotmetadataservices.yaml`.
//!
//! `$ADDAX_KUBELET_PREVIOUS` can name a directory with `addax` and `addax-engine` of an older build, from which the
//! script upgrades. It defaults to the binaries under test.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use e2e::guest::{Guest, GuestConfig, image};
use e2e::helm::ROOT;
use e2e::kube::{self, RealApi};
use nix::sched::{CloneFlags, unshare};

/// The API server's address for pods: the first address of the service range.
const API: &str = "10.0.0.1:443";
const NETWORK: &str = "ip link set lo up; ip address add 10.0.0.1 dev lo
    ip tuntap add tap0 mode tap; ip address add 192.0.2.1/24 dev tap0; ip link set tap0 up; ip route add 10.88.0.0/24 via 192.0.2.2";
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);

fn shell(script: &str, variables: &[(&str, &Path)]) -> bool {
    let mut command = Command::new("bash");
    command.args(["-ec", &format!("PATH=$PROGRAMS:$PATH:/usr/sbin:/sbin; {script}")]).current_dir(ROOT);
    command.env("PROGRAMS", e2e::programs::program("addax").unwrap().with_file_name(""));
    command.envs(variables.iter().copied()).status().unwrap().success()
}

#[test]
#[ignore = "needs CSI_PROGRAMS"]
fn the_chart_serves_pods_on_a_real_kubelet() {
    assert!(
        std::env::var_os("CSI_PROGRAMS").is_some(),
        "this test needs CSI_PROGRAMS to name a directory with external-attacher and external-snapshot-metadata"
    );
    let (cache, directory) = (image::cache_dir().unwrap(), tempfile::tempdir().unwrap());
    let (initrd, sidecars) = (image::build(&[]).unwrap().initrd, cache.join("sidecars"));
    let places = [("CACHE", cache.as_path()), ("SIDECARS", &sidecars), ("INITRD", &initrd), ("WORK", directory.path())];
    assert!(shell("tests/kubelet/disk.sh", &places));
    kube::programs().unwrap();

    // This applies to the current thread and everything that it starts.
    unshare(CloneFlags::CLONE_NEWNET).unwrap();
    assert!(shell(NETWORK, &[]));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut api = runtime.block_on(RealApi::start_strict(Some(API.parse().unwrap()))).unwrap();
    let kubeconfig = api.kubeconfig();
    let variables = [("KUBECONFIG", kubeconfig.as_path()), ("SIDECARS", &sidecars), ("WORK", directory.path())];
    assert!(shell(
        "kubectl apply --server-side -k $SIDECARS/crd; kubectl config view --flatten >$WORK/kubeconfig",
        &variables
    ));
    // A node under emulation is slow, not lost.
    api.start_these_controllers("*,-taint-eviction-controller").unwrap();
    api.start_helper("kube-scheduler", &cache.join("kubernetes/bin"), &["--leader-elect=false", "--secure-port=0"])
        .unwrap();
    api.start_helper("snapshot-controller", &sidecars, &[]).unwrap();

    let options = format!(
        "-drive file={}/disk,format=raw,if=virtio,cache=unsafe -netdev tap,id=tap,ifname=tap0,script=no,downscript=no \
         -device virtio-net-pci,netdev=tap",
        directory.path().display()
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
    let text = std::fs::read_to_string(directory.path().join("kubeconfig")).unwrap();
    guest.check(&format!("echo '{text}' >/etc/kubeconfig && /sbin/node"), WAIT_TIMEOUT).unwrap();

    let passes = |script: &str| {
        let passed = shell(script, &variables);
        assert!(passed, "{}", guest.check("tail -n 40 /var/log/*.log; dmesg | tail -n 40", WAIT_TIMEOUT).unwrap());
    };
    passes("kubectl wait --for=create --timeout=10m node/node-1 && ${ADDAX_KUBELET_RUN:-tests/kubelet/flow.sh}");
    // Check before the uninstall, during which pods outlive their permissions.
    let refused = api.refusals().unwrap();
    assert_eq!(Vec::from_iter(refused.iter().filter(|what| what.contains("addax-system:"))), Vec::<&String>::new());
    passes("tests/kubelet/flow.sh removal");
}
