//! Kills the engine, the agent or the store, or cuts the power, at each step of an instant restore, while a host writes,
//! trims and flushes. No flushed write may be lost, no wrong block may be exposed, and the load must finish by itself.
//!
//! One volume goes through the crashes at all steps, so each recovery starts from the result of the previous one.

use std::fs;
use std::ops::Range;
use std::process::Command;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use e2e::cluster::LocalCluster;
use e2e::loading::{BLOCK, Host, Rig, blocks, is_media_error};
use e2e::objects::wait;
use e2e::steps::{Held, Steps};
use e2e::volatile_disk::VolatileDisk;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

const NODES: [&str; 2] = ["node-1", "node-2"];
const VOLUME: &str = "data";
const BLOCKS: u64 = 36;
const DATA: [Range<u64>; 2] = [0..14 * BLOCK, 16 * BLOCK..BLOCKS * BLOCK];
/// The pages that only the host's I/O loads. Each step therefore has work left, however long the earlier ones took.
const RESERVED: Range<u64> = 16 * BLOCK..BLOCKS * BLOCK;
const STEP_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Victim {
    /// The data plane that runs the engine.
    Engine,
    /// The agent that runs the loader.
    Agent,
    /// The S3 server.
    Store,
    /// All processes of the cluster. The disks lose unflushed writes, and the nodes get a new boot ID.
    Power,
}

struct World<'a> {
    rig: Rig<'a>,
    steps: Steps,
    disks: &'a [VolatileDisk],
    victim: Victim,
}

impl World<'_> {
    /// Waits for the step, kills the victim before the step is taken, and starts it again.
    fn crash(&mut self, step: &str, reached: &Receiver<Held>) {
        let missed = |_| panic!("step {step} is not reached after {:?}", self.steps.taken());
        let held = reached.recv_timeout(STEP_TIMEOUT).unwrap_or_else(missed);
        let cluster = self.rig.cluster;
        self.rig.log(&format!("crash: {:?} at {step} on {}", self.victim, held.node));
        match self.victim {
            Victim::Engine => LocalCluster::signal(&[cluster.engine(&held.node).unwrap()], Signal::SIGKILL).unwrap(),
            Victim::Agent => {
                let running = || cluster.processes_of_role(&held.node, "agent");
                LocalCluster::signal(&running(), Signal::SIGKILL).unwrap();
                wait(running, Vec::is_empty);
            }
            Victim::Store => self.rig.minio.server.kill(),
            Victim::Power => cluster.kill_all(|_| {}).unwrap(),
        }
        drop(held);
        match self.victim {
            // The agent restarts the data plane.
            Victim::Engine => {}
            Victim::Agent => cluster.up_again().unwrap(),
            Victim::Store => self.rig.minio.server.restart(),
            Victim::Power => self.reboot(),
        }
    }

    /// Starts the cluster after a power cut, in a mount namespace that has a new boot ID.
    fn reboot(&self) {
        self.disks.iter().for_each(VolatileDisk::cut_power);
        let boot_id = tempfile::NamedTempFile::new_in(self.rig.cluster.dir()).unwrap().keep().unwrap().1;
        fs::write(&boot_id, fs::read("/proc/sys/kernel/random/uuid").unwrap()).unwrap();
        let up = self.rig.cluster.command(&["-q", "up"]).unwrap();
        let script = r#"mount --bind "$0" /proc/sys/kernel/random/boot_id; exec "$@""#;
        let mut command = Command::new("unshare");
        command.args(["--mount", "--propagation", "slave", "sh", "-ec", script]).arg(boot_id);
        command.arg(up.get_program()).args(up.get_args()).env("ADDAX_STEPS", self.steps.socket());
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    /// Crashes at a step that the host's round in `block` causes, and reconnects the host if necessary.
    fn interrupt(&mut self, host: &mut Host, step: &str, block: u64, begin: impl FnOnce(&Rig<'_>)) {
        let epoch = self.rig.cluster.epoch(VOLUME).unwrap();
        let reached = self.steps.hold(step, 0);
        begin(&self.rig);
        let outcome = std::thread::scope(|scope| {
            let round = scope.spawn(|| host.round(block));
            self.crash(step, &reached);
            round.join().unwrap()
        });
        self.rig.log(&format!("the host's round has ended: {outcome:?}"));
        if matches!(self.victim, Victim::Store | Victim::Agent) {
            // The engine still runs, so the host sees only a delay.
            return outcome.unwrap();
        }
        assert!(!outcome.as_ref().is_err_and(is_media_error), "{outcome:?}");
        let is_reopened = |found: &Value| {
            let status = &found["status"];
            status["state"] == "attached" && status["facts"]["epoch"].as_u64() > Some(epoch)
        };
        self.rig.cluster.wait(VOLUME, "open again", is_reopened).unwrap();
        if self.victim == Victim::Power {
            // The host is denied until the engine has seen it detach (rule 1).
            self.rig.cli(&format!("volume detach {VOLUME} --yes"));
            self.rig.objects.status(&format!("volumes/{VOLUME}"), json!({"facts": {"deniedHosts": null}}));
        }
        host.reconnect(self.rig.connect(VOLUME, "--node node-1"));
    }
}

fn run(victim: Victim) {
    let count = if victim == Victim::Power { NODES.len() } else { 0 };
    let disks: Vec<_> = (0..count).map(|_| VolatileDisk::mount()).collect();
    let (cluster, steps) = LocalCluster::stepped(NODES.len() as u32).unwrap();
    let rig = Rig::new(&cluster);
    rig.create_backup("source", BLOCKS * BLOCK, &DATA);
    for (node, disk) in NODES.iter().zip(&disks) {
        rig.cli(&format!("disk disable {node} disk-1"));
        rig.cli(&format!("disk create {node} volatile --file {} --size 512MiB", disk.file().display()));
    }
    let mut world = World { rig, steps, disks: &disks, victim };

    world.rig.throttle.close(RESERVED);
    let reached = world.steps.hold("load_started", 0);
    world.rig.cli(&format!("volume create {VOLUME} --from-backup source --instant --replicas 2 --no-wait"));
    world.crash("load_started", &reached);
    if victim == Victim::Power {
        // The first open after a power loss denies every allowed host, so the host must attach later (rule 1).
        let is_reopened = |found: &Value| {
            let status = &found["status"];
            status["state"] == "attached" && status["facts"]["epoch"].as_u64() > Some(1)
        };
        cluster.wait(VOLUME, "open again", is_reopened).unwrap();
    }
    world.rig.wait_phase(VOLUME, "loading");
    let mut host = world.rig.host(VOLUME, &DATA);

    let mut block = BLOCKS;
    for step in ["load_write", "load_flush", "load_commit", "load_open"] {
        block -= 4;
        cluster.wait_healthy(VOLUME, 2).unwrap();
        host.round(block + 2).unwrap();
        world.interrupt(&mut host, step, block, |rig| rig.throttle.grant(2));
        // These are all blocks that may have reached the replicas, in full or in part.
        host.read(blocks(block..BLOCKS)).unwrap();
        for served in world.rig.throttle.served().into_iter().filter(|served| *served < block) {
            host.read(blocks(served..served + 1)).unwrap();
        }
        world.rig.assert_loading(VOLUME);
    }
    cluster.wait_healthy(VOLUME, 2).unwrap();
    host.round(block - 2).unwrap();
    world.interrupt(&mut host, "load_finish", block - 4, |rig| rig.throttle.open());
    world.rig.finish_load(VOLUME);
    host.read_all().unwrap();
    host.flush().unwrap();

    // An engine prefers its local replica, so this reads the other one.
    cluster.wait_healthy(VOLUME, 2).unwrap();
    world.rig.cli(&format!("volume detach {VOLUME} --yes"));
    host.reconnect(world.rig.connect(VOLUME, "--node node-2"));
    host.read_all().unwrap();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn the_engine_is_killed() {
    run(Victim::Engine);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn the_agent_is_killed() {
    run(Victim::Agent);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn the_store_is_killed() {
    run(Victim::Store);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn the_power_is_cut() {
    run(Victim::Power);
}
