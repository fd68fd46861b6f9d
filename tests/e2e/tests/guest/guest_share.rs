//! A shared volume with Linux NFS clients. The cluster runs on this machine. Two share servers and their clients run in
//! network namespaces of one guest, as set up by `tests/interop/share/guest.sh`. The test takes the place of the CSI controller
//! plugin and of the Service, which the tests with real kubelets cover.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use addax_api::ShareManager;
use e2e::cluster::LocalCluster;
use e2e::guest::forward::Forwarder;
use e2e::guest::{Guest, GuestConfig, image};
use e2e::helm::ROOT;
use e2e::objects::{Objects, wait_longer};
use serde_json::{Value, json};

const IPV4: &str = "10.0.2.";
const SHARE: &str = "sharemanagers/data";
/// Time that an emulated node may need to start or stop a server.
const SERVER_DELAY: Duration = Duration::from_secs(240);
const TIMEOUT: Duration = Duration::from_secs(1800);

struct Scene {
    guest: Guest,
    objects: Objects,
    cluster: LocalCluster,
    _relays: Vec<Forwarder>,
}

impl Drop for Scene {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let logs = self.guest.run("sh /share/guest.sh logs", Duration::from_secs(60));
            eprintln!("{}", logs.map_or_else(|error| format!("{error:#}"), |logs| logs.stdout));
        }
    }
}

fn host(arguments: &[&Path]) -> anyhow::Result<()> {
    let status = Command::new("sh").arg("tests/interop/share/host.sh").args(arguments).current_dir(ROOT).status()?;
    anyhow::ensure!(status.success(), "tests/interop/share/host.sh {arguments:?} failed");
    Ok(())
}

impl Scene {
    /// The address of each machine is `prefix` followed by its number.
    fn start(prefix: &str) -> Self {
        let tools = image::cached("fs-tests", |path| host(&["install_tools".as_ref(), path])).unwrap();
        let cluster = LocalCluster::up(3).unwrap();
        let directory = tempfile::tempdir().unwrap();
        cluster.create("data", 128).unwrap();
        let addax = e2e::programs::program("addax").unwrap();
        host(&["pack".as_ref(), directory.path(), &addax, &tools, &cluster.dir()]).unwrap();
        let config = GuestConfig { memory_mib: 2560, ..GuestConfig::default() };
        let guest = Guest::boot(config.drive(directory.path().join("root.tar"))).unwrap();
        guest.check("tar -C / -xf /dev/vda", TIMEOUT).unwrap();

        let layout: Value =
            serde_json::from_slice(&std::fs::read(cluster.dir().join("cluster.json")).unwrap()).unwrap();
        let mut relays = Vec::new();
        let mut step = "start_nodes".to_owned();
        for (node, port) in [(1, "apiPort"), (1, "dataPort"), (2, "dataPort")] {
            let address = format!("127.0.0.{node}:{}", layout[port]);
            let relay = Forwarder::start(address.parse().unwrap()).unwrap();
            step += &format!(" {address}:{}", relay.port());
            relays.push(relay);
        }
        let objects = Objects::of(&cluster.dir().join("kubeconfig")).unwrap();
        let scene = Self { guest, objects, cluster, _relays: relays };
        scene.step(&step);
        let client = |number: u8| json!({"addresses": [format!("{prefix}{number}")]});
        let clients = json!({"a": client(31), "c": client(33)});
        scene
            .objects
            .create(SHARE, json!({"spec": {"address": format!("{prefix}50"), "port": 2049, "clients": clients}}));
        scene.wait_for_share(|share| share.admits("c"));
        // This changes the clients of a running server.
        scene.objects.edit(SHARE, json!({"clients": {"b": client(32), "c": null}}));
        let share = scene.wait_for_share(|share| share.admits("b") && !share.admits("c"));
        scene.step(&format!("direct_service {}", scene.serving_node()));
        scene.step(&format!("mount_clients {prefix}50 {}", share.mount_options()));
        scene
    }

    #[track_caller]
    fn wait_for_share(&self, is_wanted: impl Fn(&ShareManager) -> bool) -> ShareManager {
        wait_longer(SERVER_DELAY, || serde_json::from_value(self.objects.get(SHARE)).unwrap(), is_wanted)
    }

    fn serving_node(&self) -> String {
        self.wait_for_share(|share| share.admits("a")).status.unwrap().node_id
    }

    #[track_caller]
    fn step(&self, step: &str) {
        eprintln!("{step}\n{}", self.guest.check(&format!("sh /share/guest.sh {step}"), TIMEOUT).unwrap());
    }
}

#[test]
#[ignore = "needs minutes in QEMU"]
fn clients_keep_their_locks_and_writes_when_the_server_and_its_node_are_killed() {
    kill_the_server_and_its_node(IPV4);
}

#[test]
#[ignore = "needs minutes in QEMU"]
fn clients_keep_their_locks_and_writes_over_ipv6() {
    kill_the_server_and_its_node("fd00::");
}

fn kill_the_server_and_its_node(prefix: &str) {
    let scene = Scene::start(prefix);
    scene.cluster.cli(&["volume", "expand", "data", "192MiB"]).unwrap();
    scene.step("check_expansion");
    scene.step("start_workload");
    scene.step("kill_server");
    scene.step("check_recovery");

    let node = scene.serving_node();
    let epoch = scene.cluster.epoch("data").unwrap();
    scene.step(&format!("kill_node {node}"));
    scene.cluster.kill_node(&node).unwrap();
    let survivor = if node == "node-1" { "node-2" } else { "node-1" };
    scene.step(&format!("direct_service {survivor}"));
    scene.step("check_recovery");
    assert_eq!(scene.serving_node(), survivor);
    assert!(scene.cluster.epoch("data").unwrap() > epoch);
    scene.step("check_writes");

    scene.objects.edit(SHARE, json!({"clients": null}));
    scene.wait_for_share(|share| share.status.as_ref().is_some_and(|status| status.node_id.is_empty()));
    scene.step("check_cleanup");
}

#[test]
#[ignore = "needs minutes in QEMU"]
fn fsx_passes_and_pjdfstest_fails_only_where_a_plain_export_does() {
    let scene = Scene::start(IPV4);
    scene.step("run_fsx");
    scene.step("run_pjdfstest");
}
