//! The processes that serve one volume: a local Addax cluster, or upstream SPDK with the stack of Longhorn v2.
//!
//! *States.* A data plane that polls is frozen between runs, which are too short for an agent to restart it. The other
//! processes sleep while they are idle.
//!
//! *Invariants.* Dropping a stack stops its processes and then deletes its files, also after a failed start.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use super::matrix::{Layout, Plane, name};
use crate::bench::ab_test::RunDirectory;
use crate::bench::setup::{self, HOST_NQN};
use crate::bench::target::{self, Memory, Side};
use crate::plane::process::{DataPlane, TIMEOUT, spawn_on};
use crate::plane::procfs;

pub const VOLUME_BYTES: u64 = 256 << 20;
pub const BLOCK_BYTES: u32 = 4096;
/// Size of each sparse disk file.
const DISK_BYTES: u64 = 2 << 30;
/// The volume whose NQN is [`setup::NQN`].
const VOLUME: &str = "bench";

/// A local cluster, which is controlled through the `addax` command.
struct Cluster {
    addax: PathBuf,
    directory: PathBuf,
    /// The CPU that the cluster's processes inherit.
    cpu: Option<u32>,
}

impl Cluster {
    /// Runs a subcommand, optionally with a path as its last argument. Subcommands enforce their own timeouts.
    fn run(&self, words: &str, path: Option<&Path>) -> Result<String, String> {
        let mut command = Command::new(&self.addax);
        command.arg("--quiet").arg("--dir").arg(&self.directory).args(words.split_whitespace()).args(path);
        command.env_remove("ADDAX_KUBECONFIG").stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        match spawn_on(self.cpu, command).and_then(Child::wait_with_output) {
            Ok(output) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            Ok(output) => Err(format!("`addax {words}` failed: {}", String::from_utf8_lossy(&output.stderr).trim())),
            Err(error) => Err(format!("cannot run {}: {error}", self.addax.display())),
        }
    }

    /// The status of the volume, or an error unless the volume is healthy.
    fn healthy_status(&self) -> Result<Value, String> {
        let text = self.run(&format!("volume show {VOLUME} --output json"), None)?;
        let volumes: Value = serde_json::from_str(&text).map_err(|e| format!("cannot parse volume {VOLUME}: {e}"))?;
        match &volumes[0]["status"] {
            status if status["robustness"] == "healthy" => Ok(status.clone()),
            status => Err(format!("volume {VOLUME} is {} instead of healthy", status["robustness"])),
        }
    }

    /// The process IDs of the data planes, followed by those of the control plane.
    fn pids(&self, nodes: usize) -> Option<Vec<u32>> {
        let read = |file: String| fs::read_to_string(self.directory.join(file)).ok();
        let data_planes = (1..=nodes).map(|node| {
            let record: Value = serde_json::from_str(&read(format!("nodes/node-{node}/agent/data-plane.pid"))?).ok()?;
            u32::try_from(record["pid"].as_u64()?).ok()
        });
        let daemons = (1..=nodes).flat_map(|node| ["agent", "manager"].map(|role| format!("node-{node}-{role}")));
        let pid = |daemon| read(format!("run/{daemon}.pid"))?.split_whitespace().next()?.parse().ok();
        data_planes.chain(daemons.chain(["apiserver".to_owned()]).map(pid)).collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if let Err(error) = self.run("down", None) {
            eprintln!(
                "warning: processes of the cluster in {} may still be running: {error}",
                self.directory.display()
            );
        }
    }
}

enum Server {
    /// A cluster, and the number of the membership record with which its volume became healthy.
    Addax(Cluster, Value),
    /// The process, and its number of replicas.
    Upstream(DataPlane, usize),
}

/// An exported volume; see the module documentation.
pub struct Stack {
    pub plane: Plane,
    pub version: String,
    pub address: SocketAddr,
    /// All processes, starting with the one to which the host connects.
    pub pids: Vec<u32>,
    /// Whether the first process polls.
    is_polled: bool,
    server: Server,
    /// This field is last, so that it is dropped after the processes have stopped.
    _directory: RunDirectory,
}

impl Drop for Stack {
    fn drop(&mut self) {
        // A frozen process cannot shut down. It may have exited already.
        let _ = self.signal_if_polled(Signal::SIGCONT);
    }
}

impl Stack {
    /// Starts a cluster with an attached volume. Without a CPU, the cluster chooses its own. A cluster that `is_polled`
    /// must have one node with `addax-spdk`.
    pub(crate) fn addax(
        addax: &Path,
        plane: Plane,
        layout: Layout,
        directory: RunDirectory,
        cpu: Option<u32>,
        is_polled: bool,
    ) -> Result<Self, String> {
        let cluster = Cluster { addax: addax.to_owned(), directory: directory.0.clone(), cpu };
        let nodes = layout.nodes();
        let replicas = layout.replicas();
        let cores = cpu.map(|cpu| format!("--cores [{cpu}]")).unwrap_or_default();
        let mode = if is_polled { "--reactor-mode polled" } else { "" };
        let data_plane = format!("--data-plane {} {cores} {mode}", name(plane));
        cluster.run(&format!("up --nodes {nodes} --disk-size {DISK_BYTES} {data_plane}"), None)?;
        for disk in 2..=layout.local_replicas() {
            let file = directory.0.join(format!("nodes/node-1/disks/disk-{disk}"));
            cluster.run(&format!("disk create node-1 disk-{disk} --size {DISK_BYTES} --file"), Some(&file))?;
        }
        let placement = if replicas > nodes { "--share-nodes true --share-disks false" } else { "" };
        cluster
            .run(&format!("volume create {VOLUME} --size {VOLUME_BYTES} --replicas {replicas} {placement}"), None)?;
        // Authentication affects only the time to connect.
        cluster.run(&format!("volume attach {VOLUME} --node node-1 --host-nqn {HOST_NQN} --no-auth"), None)?;
        let deadline = Instant::now() + TIMEOUT;
        let status = loop {
            match cluster.healthy_status() {
                Err(_) if Instant::now() < deadline => thread::sleep(Duration::from_millis(100)),
                status => break status?,
            }
        };
        let endpoint = &status["endpoint"];
        let address = format!("{}:{}", endpoint["traddr"].as_str().unwrap_or_default(), endpoint["trsvcid"]);
        Ok(Self {
            plane,
            version: cluster.run("--version", None)?.trim().to_owned(),
            address: address.parse().map_err(|e| format!("volume {VOLUME} has the endpoint {endpoint}: {e}"))?,
            pids: cluster.pids(nodes).ok_or("cannot read the PID files of the cluster")?,
            is_polled,
            server: Server::Addax(cluster, status["config"]["configNumber"].clone()),
            _directory: directory,
        })
    }

    /// Starts upstream SPDK from a built tree, and freezes it.
    pub(crate) fn upstream(tree: &Path, layout: Layout, directory: RunDirectory, cpu: u32) -> Result<Self, String> {
        let files: Vec<_> = (1..=layout.replicas()).map(|disk| directory.0.join(format!("disk-{disk}"))).collect();
        for path in &files {
            let created = File::create(path).and_then(|file| file.set_len(DISK_BYTES));
            created.map_err(|e| format!("cannot create {}: {e}", path.display()))?;
        }
        // The additional memory is for the lvstores and the initiator.
        let process = Side::Spdk(tree.to_owned()).start(&directory.0, cpu, Memory::Ample { device_mib: 256 })?;
        let port = target::free_port()?;
        target::apply(
            &process,
            &setup::longhorn_stack(&files, layout.local_replicas(), VOLUME_BYTES, BLOCK_BYTES, port),
        )?;
        let version = target::version(&process)?;
        process.freeze().map_err(|e| e.to_string())?;
        Ok(Self {
            plane: Plane::Upstream,
            version,
            address: SocketAddr::from(([127, 0, 0, 1], port)),
            pids: vec![process.pid()],
            is_polled: true,
            server: Server::Upstream(process, layout.replicas()),
            _directory: directory,
        })
    }

    fn signal_if_polled(&self, signal: Signal) -> Result<(), String> {
        let Some(pid) = self.pids.first().filter(|_| self.is_polled) else { return Ok(()) };
        kill(Pid::from_raw(pid.cast_signed()), signal)
            .map_err(|e| format!("cannot send {signal} to process {pid}: {e}"))
    }

    /// Runs `job` while the stack is not frozen.
    pub(crate) fn while_running<T>(&self, job: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
        self.signal_if_polled(Signal::SIGCONT)?;
        let result = job();
        self.signal_if_polled(Signal::SIGSTOP)?;
        result
    }

    /// Fails if the volume has lost a replica since it started, because its writes would then be too fast.
    pub(crate) fn check_replicas(&self) -> Result<(), String> {
        let is_complete = self.while_running(|| match &self.server {
            Server::Addax(cluster, number) => Ok(cluster.healthy_status()?["config"]["configNumber"] == *number),
            Server::Upstream(process, replicas) => {
                let raids = process.call("bdev_raid_get_bdevs", &json!({"category": "online"}));
                Ok(raids.map_err(|e| e.to_string())?[0]["num_base_bdevs_discovered"] == *replicas)
            }
        })?;
        if is_complete { Ok(()) } else { Err("the volume lost a replica during the benchmark".to_owned()) }
    }

    /// CPU time of all processes so far.
    pub(crate) fn cpu_time(&self) -> Result<Duration, String> {
        self.pids.iter().map(|pid| procfs::cpu_time(*pid).ok_or_else(|| format!("process {pid} has exited"))).sum()
    }

    /// Page faults of all processes so far.
    pub fn page_faults(&self) -> u64 {
        self.pids.iter().filter_map(|pid| procfs::page_faults(*pid)).sum()
    }
}
