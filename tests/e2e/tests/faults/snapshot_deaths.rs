//! Reverts, deletions, clones and flattening through the CLI on real processes, while an engine or an agent crashes at
//! any step. The volume ends up in either the old or the new state, and all replicas are identical (rule 19).
//!
//! Each subcommand first runs undisturbed, which records its [steps](e2e::steps). It then runs again for each step and
//! each of three crashes just before that step: of the volume's engine, of a replica's data plane, and of the agent
//! that takes the step. `ADDAX_DEATHS_FROM=1` runs all cases, starting with that one. Without it, [`SHARE`] of each
//! subcommand's cases run.
//!
//! The load generator logs the volume's content. Copies of the log describe the allowed states.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::{Duration, Instant};

use e2e::cluster::{Load, LocalCluster, Target};
use e2e::steps::{Step, Steps};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

const VOLUME: &str = "data";
const WRITE: [&str; 10] = ["--phase", "write", "--rw", "randrw", "--bs", "16k", "--qd", "8", "--range", "16M"];
const SHARE: usize = 4;
const FLATTEN: &str = "addax_lvol_flatten";

fn write(target: &Target, log: &Path) {
    let done = target.verify(log, &[&WRITE[..], &["--time", "300ms"]].concat()).unwrap().finish().unwrap();
    assert_eq!(done.code, Some(0), "{done:#?}");
}

/// Starts a load and waits until it writes, because a load does not retry its first connection.
fn begin(target: &Target, log: &Path) -> Load {
    target.verify(log, &[&WRITE[..], &["--time", "1h"]].concat()).unwrap().writing(log).unwrap()
}

fn copy_of(log: &Path, name: &str) -> PathBuf {
    let copy = log.with_file_name(name);
    fs::copy(log, &copy).unwrap();
    copy
}

#[derive(Clone, Copy, Debug)]
enum Victim {
    Engine,
    Replica,
    Agent,
}

/// A volume attached to node-1, with a snapshot `base` whose content the log `held` describes.
struct Scene {
    cluster: LocalCluster,
    steps: Steps,
    target: Target,
    log: PathBuf,
    held: PathBuf,
}

impl Scene {
    fn new() -> Self {
        let (cluster, steps) = LocalCluster::stepped(3).unwrap();
        cluster.create(VOLUME, 16).unwrap();
        let log = cluster.dir().join("writes.log");
        let target = cluster.attach(VOLUME, "node-1", 60).unwrap();
        cluster.wait_healthy(VOLUME, 3).unwrap();
        write(&target, &log);
        let held = copy_of(&log, "held.log");
        cluster.cli(&["snapshot", "create", VOLUME, "--name", "base"]).unwrap();
        Self { cluster, steps, target, log, held }
    }

    /// Runs a subcommand, during which a process is killed and restarted.
    fn run(&self, args: &[&str], death: Option<&(Step, Victim)>) -> (Output, Vec<Step>) {
        self.steps.begin(death.map(|(step, victim)| {
            let pid = match victim {
                Victim::Engine => self.cluster.engine("node-1").unwrap(),
                Victim::Replica => self.cluster.engine("node-2").unwrap(),
                Victim::Agent => self.cluster.processes_of_role(&step.node, "agent")[0],
            };
            (step.clone(), pid)
        }));
        let mut command = self.cluster.command(args).unwrap();
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        // Cleanup continues after the subcommand has returned.
        let mut taken = Vec::new();
        let mut busy_at = Instant::now();
        while death.is_none_or(|(step, _)| !taken.contains(step)) && busy_at.elapsed() < Duration::from_secs(2) {
            let before = std::mem::replace(&mut taken, self.steps.taken());
            if before != taken || child.try_wait().unwrap().is_none() {
                busy_at = Instant::now();
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        let taken = self.steps.end();
        self.cluster.up_again().unwrap();
        (child.wait_with_output().unwrap(), taken)
    }

    /// Runs `round` once for each case. `round` returns the steps that its subcommand reached.
    fn at_every_step(&self, round: impl Fn(usize, Option<&(Step, Victim)>) -> Vec<Step>) {
        // The first run has additional steps. Node-3 takes the same steps as node-2.
        let first = round(0, None);
        let mut steps = round(1, None);
        steps.retain(|step| step.node != "node-3" && first.contains(step));
        steps.sort();
        assert!(steps.iter().any(|step| step.name.starts_with("bdev_lvol") || step.name == FLATTEN), "{steps:?}");
        let victims = [Victim::Engine, Victim::Replica, Victim::Agent];
        let mut cases: Vec<_> =
            victims.iter().flat_map(|victim| steps.iter().map(|step| (step.clone(), *victim))).collect();
        // The next agent recreates exports and connections, wherever the previous one stopped.
        cases.retain(|(step, victim)| !matches!(victim, Victim::Agent) || !step.name.contains("nvm"));
        let from = std::env::var("ADDAX_DEATHS_FROM").map(|number| number.parse::<usize>().unwrap() - 1);
        let stride = if from.is_ok() { 1 } else { cases.len().div_ceil(SHARE) };
        let mut rounds = 2..;
        let mut shown = 0;
        let mut missed = Vec::new();
        for (number, case) in cases.iter().enumerate().skip(from.unwrap_or(stride / 2)).step_by(stride) {
            println!("{} of {}: {case:?}", number + 1, cases.len());
            let reached = rounds.by_ref().take(3).any(|number| round(number, Some(case)).contains(&case.0));
            if reached { shown += 1 } else { missed.push(case) }
        }
        // A manager occasionally repeats a call whose outcome it has not seen yet.
        println!("{shown} deaths at {} steps; steps that did not come again: {missed:?}", steps.len());
        assert!(shown > missed.len());
    }

    /// Runs `work` while a host reads and writes. The host must see no error or mismatch.
    fn under_load<T>(&self, work: impl FnOnce() -> T) -> T {
        let mut load = begin(&self.target, &self.log);
        let result = work();
        self.cluster.wait_healthy(VOLUME, 3).unwrap();
        assert!(load.is_running(), "{:#?}", load.finish());
        load.signal(Signal::SIGTERM).unwrap();
        let done = load.finish().unwrap();
        assert_eq!(done.code, Some(0), "{done:#?}");
        result
    }

    /// Detaches the volume and compares its replicas on disk.
    fn detach(&self) {
        // Earlier heads may still exist, and a replica that missed a revert is rebuilt into its previous head.
        let served = ["node-1", "node-2", "node-3"].map(|node| {
            let subsystems = self.cluster.rpc(node, "nvmf_get_subsystems", Value::Null).unwrap();
            let is_copy = |one: &&Value| one["nqn"].to_string().contains(&format!(":replica:{VOLUME}-"));
            let name = &subsystems.as_array().unwrap().iter().find(is_copy).unwrap()["namespaces"][0]["bdev_name"];
            self.cluster.rpc(node, "bdev_get_bdevs", json!({ "name": name })).unwrap()[0]["aliases"][0].take()
        });
        self.cluster.cli(&["volume", "detach", VOLUME, "--yes"]).unwrap();
        let mut images = self.cluster.images(VOLUME, &[]).unwrap();
        images.retain(|(name, _)| served.iter().any(|alias| alias.as_str().unwrap().ends_with(name)));
        let names: Vec<&String> = images.iter().map(|(name, _)| name).collect();
        assert_eq!(images.len(), 3, "{names:?}");
        assert!(images.windows(2).all(|pair| pair[0].1 == pair[1].1), "the copies of the volume differ");
    }
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn rule_19_a_clone_holds_its_snapshot_whoever_dies_at_any_step() {
    let scene = Scene::new();
    let cluster = &scene.cluster;
    scene.at_every_step(|round, death| {
        let clone = format!("c{round}");
        let create = ["volume", "create", &clone, "--from-snapshot", "base", "--timeout", "120"];
        let (made, taken) = scene.under_load(|| scene.run(&create, death));
        assert!(made.status.success(), "{made:?}");
        let copy = Target { volume: VOLUME.to_owned(), ..cluster.attach(&clone, "node-3", 60).unwrap() };
        copy.check(&scene.held, &[]).unwrap();
        cluster.cli(&["volume", "detach", &clone, "--yes"]).unwrap();
        cluster.cli(&["volume", "rm", &clone, "--erase", "--yes"]).unwrap();
        taken
    });
    scene.target.check(&scene.log, &[]).unwrap();
    scene.detach();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn rule_19_a_deletion_loses_nothing_whoever_dies_at_any_step() {
    let scene = Scene::new();
    scene.at_every_step(|round, death| {
        let name = format!("s{round}");
        let (gone, taken) = scene.under_load(|| {
            scene.cluster.cli(&["snapshot", "create", VOLUME, "--name", &name]).unwrap();
            scene.run(&["snapshot", "delete", &name, "--yes", "--timeout", "120"], death)
        });
        assert!(gone.status.success(), "{gone:?}");
        scene.target.check(&scene.log, &[]).unwrap();
        taken
    });
    scene.detach();
}

/// Hosts cannot stay attached through a revert, so they write until it starts.
#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn rule_19_a_revert_is_all_or_nothing_as_its_answer_says_whoever_dies_at_any_step() {
    let scene = Scene::new();
    scene.at_every_step(|_, death| {
        write(&scene.target, &scene.log);
        scene.detach();
        let (reverted, taken) = scene.run(&["snapshot", "revert", VOLUME, "base", "--yes"], death);
        if reverted.status.success() {
            fs::copy(&scene.held, &scene.log).unwrap();
        } else {
            assert!(death.is_some(), "{reverted:?}");
            println!("not reverted: {}", String::from_utf8_lossy(&reverted.stderr).trim());
        }
        scene.cluster.attach(VOLUME, "node-1", 60).unwrap();
        scene.cluster.wait_healthy(VOLUME, 3).unwrap();
        scene.target.check(&scene.log, &[]).unwrap();
        taken
    });
    scene.detach();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn flattening_preserves_the_clone_and_its_snapshot_after_a_crash_at_any_step() {
    let scene = Scene::new();
    let cluster = &scene.cluster;
    cluster.cli(&["volume", "detach", VOLUME, "--yes"]).unwrap();
    scene.at_every_step(|round, crash| {
        let clone = format!("c{round}");
        cluster.cli(&["volume", "create", &clone, "--from-snapshot", "base", "--timeout", "120"]).unwrap();
        let target = Target { volume: VOLUME.to_owned(), ..cluster.attach(&clone, "node-1", 60).unwrap() };
        cluster.wait_healthy(&clone, 3).unwrap();
        // This snapshot equals `base`, and has to copy every cluster, whatever the host writes.
        cluster.cli(&["snapshot", "create", &clone]).unwrap();
        let log = copy_of(&scene.held, &format!("{clone}.log"));
        let load = begin(&target, &log);
        let (flattened, mut taken) = scene.run(&["volume", "flatten", &clone, "--timeout", "120"], crash);
        assert!(flattened.status.success(), "{flattened:?}");
        cluster.wait_healthy(&clone, 3).unwrap();
        load.end().unwrap();
        target.check(&log, &[]).unwrap();
        cluster.cli(&["volume", "detach", &clone, "--yes"]).unwrap();
        for node in ["node-1", "node-2", "node-3"] {
            let lvols = cluster.rpc(node, "bdev_lvol_get_lvols", Value::Null).unwrap();
            let is_linked = |lvol: &Value| lvol["is_snapshot"] == true && lvol["is_clone"] != false;
            assert!(!lvols.as_array().unwrap().iter().any(is_linked), "{node}: {lvols:#}");
            let images = e2e::disk_image::lvols(&cluster.disk_file(node)).unwrap();
            let snapshots: Vec<_> = images.iter().filter(|(name, _)| name.contains("-snap-")).collect();
            assert!(snapshots.len() == 2 && snapshots[0].1 == snapshots[1].1, "the snapshots on {node} differ");
        }
        cluster.cli(&["volume", "rm", &clone, "--erase", "--yes"]).unwrap();
        taken.retain(|step| step.name == FLATTEN);
        taken
    });
}
