//! Two storage nodes and a witness, set up as `docs/tasks/use-a-witness.md` describes, survive the loss of any machine or link.
//!
//! Concurrent hosts run throughout each test. They must be served during every fault and see no I/O error, and Porcupine must
//! accept their history. Every machine is lost in turn, so one of the faults hits the leader of etcd.

use std::os::unix::net::UnixDatagram;
use std::thread::sleep;
use std::time::Duration;

use e2e::availability::clients::{Clients, LIGHT_LOAD};
use e2e::availability::{NODES, Options, Testbed, WITNESS, history, wait};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::availability::finish;

/// The machine that fails, the one with the engine, and the one that must serve the volume afterwards.
const LOSSES: [(u32, u32, u32); 5] = [(1, 2, 2), (2, 2, 1), (WITNESS, 1, 1), (2, 1, 1), (1, 1, 2)];
/// A time in which the lease of a node expires.
const LEASE_EXPIRY: Duration = Duration::from_secs(15);

struct Scene {
    testbed: Testbed,
    clients: Clients,
}

impl Scene {
    fn start() -> Self {
        let testbed = Testbed::start(Options { has_witness: true, ..Options::default() }).unwrap();
        let clients = Clients::start(&testbed, LIGHT_LOAD).unwrap();
        Self { testbed, clients }
    }

    /// Waits until `addax status` on a machine prints all of `texts`.
    fn wait_status(&self, node: u32, texts: &[&str]) {
        let status = || self.testbed.hosts.command(node, "status").unwrap().output().unwrap().stdout;
        let has_all = |printed: &String| texts.iter().all(|text| printed.contains(text));
        wait(&format!("the status {texts:?}"), || String::from_utf8(status()).unwrap().replace("\n    ", " "), has_all)
            .unwrap();
    }

    /// Waits until the cluster claims to survive another loss, and runs `fault` with the engine on the machine `engine`.
    fn during(&self, what: &str, engine: u32, fault: impl FnOnce()) {
        self.wait_status(WITNESS, &["is healthy", "would survive the loss of any one machine"]);
        self.testbed.run(&format!("volume move data --node node-{engine} --timeout 180")).unwrap();
        self.testbed.wait_healthy().unwrap();
        let first = self.clients.history().len();
        self.clients.wait_served(&[engine]).unwrap();
        println!("{what}, with the engine on node-{engine}");
        fault();
        self.testbed.wait_healthy().unwrap();
        self.clients.wait_served(&NODES).unwrap();
        println!("the hosts paused for {:.1?}", history::longest_pause(&self.clients.history()[first..]));
    }

    /// Checks that one of `nodes` serves the volume after the cluster has had time to react to a fault.
    fn check_served(&self, nodes: &[u32]) {
        sleep(LEASE_EXPIRY);
        self.clients.wait_served(nodes).unwrap();
    }

    /// Starts the supervisor on a running machine, and stops it as systemd does.
    fn stop_service(&self, node: u32) {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("notify");
        let notifications = UnixDatagram::bind(&socket).unwrap();
        notifications.set_read_timeout(Some(Duration::from_secs(120))).unwrap();
        let mut command = self.testbed.hosts.command(node, "up --supervise").unwrap();
        let mut supervisor = command.env("NOTIFY_SOCKET", &socket).spawn().unwrap();
        notifications.recv(&mut [0; 16]).unwrap();
        kill(Pid::from_raw(supervisor.id().cast_signed()), Signal::SIGTERM).unwrap();
        assert!(supervisor.wait().unwrap().success());
    }
}

#[test]
#[ignore = "needs minutes of faults"]
fn each_machine_hands_over_and_stops() {
    let scene = Scene::start();
    let hosts = &scene.testbed.hosts;
    hosts.fails(1, "volume move data --node node-3", "is a witness");
    hosts.fails(1, "volume create three --size 16MiB --replicas 3", "only 2 nodes");
    assert!(!hosts.run(1, "disk ls").unwrap().contains("node-3"));
    for (node, engine, survivor) in LOSSES {
        scene.during(&format!("node-{node} stops"), engine, || {
            match node {
                1 => scene.stop_service(node),
                _ => drop(hosts.run(node, "down").unwrap()),
            }
            scene.clients.wait_served(&[survivor]).unwrap();
            scene.wait_status(survivor, &["would not survive", &format!("node-{survivor} (no control plane")]);
            hosts.boot(node).unwrap();
        });
    }
    let events = hosts.run(1, "volume events data").unwrap();
    assert!(!events.contains("Failover"), "{events}");
    finish(&scene.testbed, scene.clients);

    // The last machine has no API, and still stops.
    for node in [WITNESS, 1, 2] {
        hosts.run(node, "down").unwrap();
    }
}

#[test]
#[ignore = "needs minutes of faults"]
fn each_machine_loses_power() {
    let scene = Scene::start();
    for (node, engine, survivor) in LOSSES {
        scene.during(&format!("node-{node} loses power"), engine, || {
            scene.testbed.power_off(node).unwrap();
            scene.check_served(&[survivor]);
            scene.testbed.power_on(node).unwrap();
        });
    }
    finish(&scene.testbed, scene.clients);
}

#[test]
#[ignore = "needs minutes of faults"]
fn each_storage_link_is_cut() {
    let scene = Scene::start();
    for (node, engine, survivor) in LOSSES {
        scene.during(&format!("node-{node} loses its storage link"), engine, || {
            scene.testbed.set_storage_link(node, false).unwrap();
            scene.check_served(&[survivor]);
            scene.testbed.set_storage_link(node, true).unwrap();
        });
    }
    finish(&scene.testbed, scene.clients);
}

#[test]
#[ignore = "needs minutes of faults"]
fn each_control_link_and_each_path_between_two_machines_is_cut() {
    let scene = Scene::start();
    for (node, other) in [(1, 2), (2, WITNESS), (WITNESS, 1)] {
        scene.during(&format!("node-{node} loses its control link"), 2, || {
            scene.testbed.set_control_link(node, false).unwrap();
            scene.check_served(&[1, 2]);
            scene.testbed.set_control_link(node, true).unwrap();
        });
        scene.during(&format!("node-{node} and node-{other} lose each other"), 2, || {
            scene.testbed.set_cut(node, other, true).unwrap();
            scene.check_served(&[1, 2]);
            scene.testbed.set_cut(node, other, false).unwrap();
        });
    }
    finish(&scene.testbed, scene.clients);
}
