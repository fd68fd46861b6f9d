//! A cluster of one real node: API server, controllers, scheduler and snapshot controller here; kubelet, containerd and every pod of
//! the chart in the guest. It runs the script `$ADDAX_KUBELET_RUN` against that cluster, then removes Addax.
//!
//! All of it has a network of its own, with a tap device to the guest, so nothing in there asks who calls. The script finds
//! `$KUBECONFIG`, `$SIDECARS` (what was built of `tests/sidecars`), the programs in its `$PATH`, and a shell of the node at port 23.
//!
//! `$CSI_PROGRAMS` must name a directory with what cannot be had as a Go module: the programs `csi-attacher`,
//! `csi-snapshot-metadata` and `snapshot-metadata-lister`, and `cbt.storage.k8s.io_snapshotmetadataservices.yaml`.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use e2e::guest::{Guest, GuestConfig, image};
use e2e::helm::ROOT;
use e2e::kube::{self, RealApi};
use nix::sched::{CloneFlags, unshare};

/// Where pods look for the API server: the first address of its range of services.
const API: &str = "10.0.0.1:443";
const NETWORK: &str = "ip link set lo up; ip address add 10.0.0.1 dev lo
    ip tuntap add tap0 mode tap; ip address add 192.0.2.1/24 dev tap0; ip link set tap0 up; ip route add 10.88.0.0/24 via 192.0.2.2";
const PATIENCE: Duration = Duration::from_secs(300);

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
    let (cache, folder) = (image::cache_dir().unwrap(), tempfile::tempdir().unwrap());
    let (initrd, sidecars) = (image::build(&[]).unwrap().initrd, cache.join("sidecars"));
    let places = [("CACHE", cache.as_path()), ("SIDECARS", &sidecars), ("INITRD", &initrd), ("WORK", folder.path())];
    assert!(shell("tests/kubelet/disk.sh", &places));
    kube::programs().unwrap();

    // Of this thread, and so of all that it starts.
    unshare(CloneFlags::CLONE_NEWNET).unwrap();
    assert!(shell(NETWORK, &[]));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut api = runtime.block_on(RealApi::start_strict(Some(API.parse().unwrap()))).unwrap();
    let kubeconfig = api.kubeconfig();
    let variables = [("KUBECONFIG", kubeconfig.as_path()), ("SIDECARS", &sidecars), ("WORK", folder.path())];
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
        folder.path().display()
    );
    // These come after the usual ones, and hold. Programs in Go ask for the time all the time, which is cheap only with the TSC, and
    // that is sound only on one processor. Wide vectors are slow to emulate, and a program at a new address is translated anew.
    // QEMU 7.2 can leave a pointer's bits in the flags after CMPXCHG16B, of which the kernel then dies.
    let faster = [
        "-cpu",
        "Westmere,-cx16",
        "-append",
        "console=ttyS0 quiet panic=-1 mitigations=off tsc=reliable norandmaps volume=/dev/vda",
    ];
    let qemu_options = options.split(' ').chain(faster).map(str::to_owned).collect();
    let config = GuestConfig { memory_mib: 4096, qemu_options, cpus: 1, ..GuestConfig::default() };
    let guest = Guest::boot(config).unwrap();
    let text = std::fs::read_to_string(folder.path().join("kubeconfig")).unwrap();
    guest.check(&format!("echo '{text}' >/etc/kubeconfig && /sbin/node"), PATIENCE).unwrap();

    let passes = |script: &str| {
        let passed = shell(script, &variables);
        assert!(passed, "{}", guest.check("tail -n 40 /var/log/*.log; dmesg | tail -n 40", PATIENCE).unwrap());
    };
    passes("kubectl wait --for=create --timeout=10m node/node-1 && ${ADDAX_KUBELET_RUN:-tests/kubelet/flow.sh}");
    // Before the removal, in which pods outlast their rights.
    let refused = api.refusals().unwrap();
    assert_eq!(Vec::from_iter(refused.iter().filter(|what| what.contains("addax-system:"))), Vec::<&String>::new());
    passes("tests/kubelet/flow.sh removal");
}
