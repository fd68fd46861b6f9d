//! Shared fixtures: the cluster, and a volume under a verifying load.
//!
//! *Invariants.* At the start of a scene, all processes run and nothing is partitioned, delayed or stopped. The cluster
//! is removed when this process exits for any reason.

use std::ops::Deref;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use e2e::cluster::{Load, LocalCluster, Target};
use e2e::door::{ApiProxy, Catch};
use e2e::netns::Reaper;
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use serde_json::{Value, json};

/// Timeout for anything that a test waits for.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

/// Reads and writes across the whole volume.
pub const MIXED: [&str; 8] = ["--rw", "randrw", "--mix", "30", "--bs", "16k", "--qd", "16"];
/// Reads and writes of the same few blocks: they overlap all the time.
pub const HOT: [&str; 10] = ["--rw", "randrw", "--mix", "50", "--bs", "8k", "--qd", "32", "--range", "256k"];

const NODES: u32 = 3;
/// Kills all processes with the cluster's directory in their arguments, and removes the directory. The path is in a
/// variable, so that the shell, whose arguments contain this script, does not match itself.
const CLEAN_UP: &str = r#"
for turn in 1 2 3 4 5 6 7 8 9 10; do
  for process in /proc/[0-9]*; do
    grep -qsF "$ADDAX_TEST_DIR" "$process/cmdline" && kill -9 "${process#/proc/}"
  done
  sleep 0.1
done
rm -rf "$ADDAX_TEST_DIR"
"#;

struct Shared {
    cluster: LocalCluster,
    _reaper: Reaper,
}

static SHARED: Mutex<Option<Shared>> = Mutex::new(None);

/// Exclusive access to the shared cluster.
pub struct ClusterGuard {
    guard: MutexGuard<'static, Option<Shared>>,
}

impl Deref for ClusterGuard {
    type Target = LocalCluster;

    fn deref(&self) -> &LocalCluster {
        &self.guard.as_ref().unwrap().cluster
    }
}

impl Drop for ClusterGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // The cluster's state is unknown. Dropping it prints its logs.
            self.guard.take();
        }
    }
}

/// Acquires the shared cluster, with all processes running.
pub fn turn() -> ClusterGuard {
    let mut guard = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(shared) = &*guard {
        let cluster = &shared.cluster;
        cluster.net().unwrap().heal().unwrap();
        (1..=NODES).for_each(|number| cluster.door(&node(number)).unwrap().unlock());
        cluster.up_again().unwrap();
    } else {
        let cluster = LocalCluster::apart(NODES).unwrap();
        // The scenes kill the same nodes one after another, which would count as flapping.
        cluster.cli(&["setting", "set", "hold-back-max-seconds", "0"]).unwrap();
        let directory = cluster.dir().parent().unwrap().to_str().unwrap().to_owned();
        let reaper = Reaper::start(CLEAN_UP, &[("ADDAX_TEST_DIR", &directory)]).unwrap();
        *guard = Some(Shared { cluster, _reaper: reaper });
    }
    ClusterGuard { guard }
}

pub fn node(number: u32) -> String {
    format!("node-{number}")
}

pub fn in_sync(volume: &Value) -> usize {
    volume["status"]["config"]["inSync"].as_array().map_or(0, Vec::len)
}

pub fn rebuilding(volume: &Value) -> usize {
    volume["status"]["config"]["rebuilding"].as_array().map_or(0, Vec::len)
}

pub fn number(volume: &Value, name: &str) -> u64 {
    volume["status"]["config"][name].as_u64().unwrap()
}

/// An attached volume with three replicas, or with replicas on only some nodes.
pub struct Scene {
    pub cluster: ClusterGuard,
    pub volume: String,
    pub target: Target,
    pub log: PathBuf,
    copies: usize,
    disabled: Vec<(String, String)>,
    /// Additional disk files that hold replicas.
    pub more_disks: Vec<PathBuf>,
    began: Instant,
    _logs: tempfile::TempDir,
}

impl Scene {
    /// Creates a volume with a replica on every node, served by `node-1`.
    pub fn new(cluster: ClusterGuard, volume: &str) -> Self {
        Self::on(cluster, volume, &[], 3, &[])
    }

    /// Creates a volume with the additional arguments `more` and no replica on the disks `not`, served by `node-1`.
    pub fn on(cluster: ClusterGuard, volume: &str, not: &[(&str, &str)], copies: usize, more: &[&str]) -> Self {
        let began = Instant::now();
        not.iter().for_each(|(node, disk)| drop(cluster.cli(&["disk", "disable", node, disk]).unwrap()));
        let count = copies.to_string();
        let create = ["volume", "create", volume, "--size", "64MiB", "--replicas", &count];
        // Newly started nodes take a moment to report that they and their disks are ready.
        while let Err(error) = cluster.cli(&[&create[..], more].concat()) {
            assert!(error.to_string().contains("cannot be scheduled") && began.elapsed() < WAIT_TIMEOUT, "{error:#}");
            std::thread::sleep(Duration::from_millis(100));
        }
        let target = cluster.attach(volume, "node-1", 60).unwrap();
        cluster.wait_healthy(volume, copies).unwrap();
        let logs = tempfile::tempdir().unwrap();
        let disabled = not.iter().map(|(node, disk)| ((*node).to_owned(), (*disk).to_owned())).collect();
        let volume = volume.to_owned();
        let log = logs.path().join("writes.wlog");
        let scene = Self { cluster, volume, target, log, copies, disabled, more_disks: Vec::new(), began, _logs: logs };
        scene.log_step("healthy");
        scene
    }

    /// Prints a milestone with its time.
    pub fn log_step(&self, what: &str) {
        println!("{:6.2} s  {what}", self.began.elapsed().as_secs_f64());
    }

    /// Starts a load that runs until it is stopped, and waits until it writes.
    pub fn load(&self, kind: &[&str]) -> Load {
        let load = self.target.verify(&self.log, &[&["--phase", "write", "--time", "10m"], kind].concat()).unwrap();
        self.wait_writes(200);
        load
    }

    /// Bytes of the write log, which grows with every acknowledgement.
    pub fn acknowledged(&self) -> u64 {
        std::fs::metadata(&self.log).map_or(0, |data| data.len())
    }

    /// Waits for `count` more acknowledgements.
    pub fn wait_writes(&self, count: u64) {
        // The log is compacted beyond 64 MiB only, which no test here reaches.
        let wanted = self.acknowledged() + count * addax_perf::verify::record::RECORD_BYTES as u64;
        let until = Instant::now() + WAIT_TIMEOUT;
        while self.acknowledged() < wanted {
            assert!(Instant::now() < until, "nothing is acknowledged");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Waits until no write has been acknowledged for `length`.
    pub fn wait_silence(&self, length: Duration) {
        let until = Instant::now() + WAIT_TIMEOUT;
        let mut seen = self.acknowledged();
        let mut since = Instant::now();
        while since.elapsed() < length {
            std::thread::sleep(Duration::from_millis(10));
            let now = self.acknowledged();
            if now != seen {
                seen = now;
                since = Instant::now();
            }
            assert!(Instant::now() < until, "acknowledgements go on");
        }
    }

    /// Asserts that no write is acknowledged during the next `length`.
    pub fn assert_silence(&self, length: Duration) {
        let before = self.acknowledged();
        std::thread::sleep(length);
        assert_eq!(self.acknowledged(), before, "something was acknowledged");
    }

    /// Stops a load, which must have seen no error or mismatch.
    pub fn end_load(&self, mut load: Load) {
        assert!(load.is_running(), "the host has given up: {:#?}", load.finish());
        load.signal(Signal::SIGTERM).unwrap();
        let done = load.finish().unwrap();
        let write = &done.report["write"];
        assert_eq!(done.code, Some(0), "{done:#?}");
        assert_eq!((&write["errors"], &done.report["mismatches_total"]), (&json!(0), &json!(0)), "{done:#?}");
        self.log_step(&format!("the load has ended: {} reconnects", write["reconnects"]));
    }

    /// Waits until the volume satisfies a condition, and returns it.
    pub fn wait(&self, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
        let found = self.cluster.wait(&self.volume, what, holds).unwrap();
        self.log_step(what);
        found
    }

    /// The volume with its membership record, but without the checkpoints, which advance while the host writes.
    pub fn record(&self) -> Value {
        let mut volume = self.cluster.volume(&self.volume).unwrap();
        volume["status"]["config"].as_object_mut().and_then(|config| config.remove("checkpoints"));
        volume
    }

    /// The mirror's state in the engine on `node-1`, or null if there is none.
    pub fn mirror(&self) -> Value {
        let name = json!({"name": format!("v.{}", self.volume)});
        self.cluster.rpc("node-1", "addax_mirror_get", name).map_or(Value::Null, |mut found| found[0].take())
    }

    /// Waits until the mirror satisfies a condition.
    pub fn wait_mirror(&self, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
        let until = Instant::now() + WAIT_TIMEOUT;
        loop {
            let found = self.mirror();
            if holds(&found) {
                self.log_step(what);
                return found;
            }
            assert!(Instant::now() < until, "the mirror is never {what}: {found:#}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Restarts a node under a running load, and calls `step` while the rebuild of its replica is throttled.
    pub fn during_rebuild(&self, node: &str, step: impl FnOnce()) {
        let limit = |bytes: u64| {
            self.cluster.rpc("node-1", "addax_set_rebuild_limit", json!({"bytes_per_second": bytes})).unwrap();
        };
        // The rebuild copies only what the replica has missed.
        self.wait_writes(500);
        limit(256 << 10);
        self.cluster.start_node(node).unwrap();
        self.wait_mirror("rebuilding", |mirror| mirror["config"]["rebuilding"][0].is_string());
        step();
        limit(0);
    }

    /// Waits until a process has logged `words` about this volume.
    pub fn wait_log(&self, program: &str, words: &str) {
        let log = self.cluster.dir().join("log").join(format!("{program}.log"));
        let until = Instant::now() + WAIT_TIMEOUT;
        let has = |line: &str| line.contains(&self.volume) && line.contains(words);
        while !std::fs::read_to_string(&log).unwrap().lines().any(has) {
            assert!(Instant::now() < until, "{program} never says {words:?}");
            std::thread::sleep(Duration::from_millis(50));
        }
        self.log_step(words);
    }

    /// Kills the data plane of a node, which its agent starts again.
    pub fn kill_engine(&self, node: &str) {
        LocalCluster::signal(&[self.engine(node)], Signal::SIGKILL).unwrap();
        self.log_step(&format!("killed the data plane of {node}"));
    }

    /// Kills a node's data plane and the agent that would restart it. The manager keeps running, because a new one
    /// would have to wait for its lease to expire.
    pub fn kill_node(&self, node: &str) {
        let managers = self.cluster.processes_of_role(node, "manager");
        let until = Instant::now() + WAIT_TIMEOUT;
        loop {
            let found: Vec<Pid> =
                self.cluster.node_processes(node).into_iter().filter(|pid| !managers.contains(pid)).collect();
            if found.is_empty() {
                return self.log_step(&format!("killed {node}"));
            }
            // Some may have ended meanwhile.
            found.iter().for_each(|pid| drop(LocalCluster::signal(&[*pid], Signal::SIGKILL)));
            assert!(Instant::now() < until, "{node} does not end");
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    pub fn engine(&self, node: &str) -> Pid {
        self.cluster.engine(node).unwrap()
    }

    /// Kills the manager of a node.
    pub fn kill_manager(&self, node: &str) {
        LocalCluster::signal(&self.manager(node), Signal::SIGKILL).unwrap();
        self.log_step(&format!("killed the manager of {node}"));
    }

    /// Kills node-2, and waits until the response to node-1's resulting membership update has been intercepted.
    pub fn lose_replica_and_hold_response(&self) -> &ApiProxy {
        self.stop_manager("node-1");
        let door = self.cluster.door("node-1").unwrap();
        door.catch(Catch::Answer);
        self.kill_node("node-2");
        door.wait_caught(WAIT_TIMEOUT).unwrap();
        door
    }

    /// Stops a node's manager, so that only its agent writes through the node's proxy. It is resumed at the end of the
    /// scene.
    pub fn stop_manager(&self, node: &str) {
        LocalCluster::signal(&self.manager(node), Signal::SIGSTOP).unwrap();
    }

    fn manager(&self, node: &str) -> Vec<Pid> {
        let found = self.cluster.processes_of_role(node, "manager");
        assert_eq!(found.len(), 1, "managers of {node}");
        found
    }

    /// Starts missing processes and waits until all replicas are in sync.
    pub fn wait_whole(&self) {
        for number in 1..=NODES {
            LocalCluster::signal(&self.cluster.processes_of_role(&node(number), "manager"), Signal::SIGCONT).unwrap();
        }
        self.cluster.up_again().unwrap();
        self.cluster.wait_healthy(&self.volume, self.copies).unwrap();
        self.log_step("healthy again");
    }

    /// Reads and verifies all written data.
    pub fn check(&self) {
        self.target.check(&self.log, &[]).unwrap();
        self.log_step("read back");
    }

    /// Ends a scene: verifies all data, waits until the replicas are in sync, verifies again, compares the replicas on
    /// disk, and deletes the volume. Returns the cluster, still locked for this test.
    pub fn finish(self, load: Load) -> ClusterGuard {
        self.end_load(load);
        self.check();
        self.finish_idle()
    }

    /// As [`Self::finish`], for a load that has ended.
    pub fn finish_idle(self) -> ClusterGuard {
        self.wait_whole();
        self.wait_mirror("equal", |mirror| mirror["inherited_regions"] == 0 || mirror.is_null());
        self.check();
        self.cluster.cli(&["volume", "detach", &self.volume, "--yes"]).unwrap();
        let images = self.cluster.images(&self.volume, &self.more_disks).unwrap();
        let names: Vec<&String> = images.iter().map(|(name, _)| name).collect();
        assert_eq!(images.len(), self.copies, "{names:?}");
        assert!(images[0].1.iter().any(|byte| *byte != 0), "nothing was written");
        assert!(images.windows(2).all(|pair| pair[0].1 == pair[1].1), "the copies differ");
        self.log_step("the copies are equal");
        self.cluster.cli(&["volume", "rm", &self.volume, "--erase", "--yes"]).unwrap();
        for (node, disk) in &self.disabled {
            self.cluster.cli(&["disk", "enable", node, disk]).unwrap();
        }
        self.cluster
    }
}
