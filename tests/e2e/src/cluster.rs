//! A local cluster as a user runs it: `addax up` in a temporary directory, CLI commands, `addax-perf` as the host, and
//! signals to all processes or to one node.
//!
//! With [`LocalCluster::apart`], each node has its own network namespace ([`crate::netns`]) and reaches the API server
//! through a proxy ([`crate::door`]). Tests can then partition the network and delay membership updates.
//!
//! *Invariants.* A lock in the temporary directory allows one cluster at a time per machine: all clusters use the same
//! loopback addresses, and another cluster must not take the ports of one that is down. Dropping the cluster removes
//! all its processes and files, even if the test failed.
//!
//! *Failures.* Errors include the output of the command. [`LocalCluster::logs`] returns the end of every log.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::disk_image;
use crate::door::ApiProxy;
use crate::engine::rpc_at;
use crate::netns::{self, HOST_PLACE, HUB, Net, command_in};
use crate::procfs;
use crate::programs::{built, program};
use crate::steps::Steps;
pub use crate::verify::{Done, Load, Target};

/// Host NQN of the tests.
pub const HOST: &str = "nqn.2026-11.io.addax:host:e2e";

/// Timeout for anything that a test waits for.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

/// API server port of a cluster with an isolated network.
const API_PORT: u16 = 7443;

/// Disk size in bytes of a cluster with an isolated network.
pub const DISK_BYTES: u64 = 1 << 30;

/// A local cluster in a temporary directory.
#[derive(Debug)]
pub struct LocalCluster {
    directory: TempDir,
    nodes: u32,
    port: u16,
    /// Additional arguments of `addax up`.
    up: Vec<String>,
    /// Additional environment variables of all processes.
    variables: Vec<(String, String)>,
    /// The `addax` binary of another build, which starts the other programs from its own directory.
    addax: Option<PathBuf>,
    /// The API server proxy of each node. Empty without an isolated network.
    proxies: BTreeMap<String, ApiProxy>,
    net: Option<Net>,
    steps: Option<Steps>,
    /// The cluster lock, released when the file is closed.
    _turn: File,
}

/// The data plane of a cluster whose test chooses none. The SPDK tier repeats tests with another one.
fn default_data_plane() -> String {
    std::env::var("ADDAX_DATA_PLANE").unwrap_or_else(|_| "builtin".to_owned())
}

/// Acquires the machine-wide lock for starting nodes. It is held until the file is dropped.
///
/// # Errors
/// The lock file cannot be created or locked.
pub fn turn() -> Result<File> {
    let path = std::env::temp_dir().join("addax-e2e.lock");
    // Another user may own the file, and read access is enough to lock it.
    let turn = File::open(&path).or_else(|_| File::create(&path))?;
    turn.lock()?;
    Ok(turn)
}

impl LocalCluster {
    /// Starts a cluster of `nodes` nodes and waits until they are ready.
    ///
    /// # Errors
    /// A binary is not built or `addax up` fails.
    pub fn up(nodes: u32) -> Result<Self> {
        Self::up_with(nodes, &[])
    }

    /// As [`Self::up`], with more arguments of `addax up`.
    ///
    /// # Errors
    /// As [`Self::up`].
    pub fn up_with(nodes: u32, more: &[&str]) -> Result<Self> {
        let cluster = Self::plan(nodes, more)?;
        cluster.up_again()?;
        Ok(cluster)
    }

    /// As [`Self::up`], with agents that report their steps.
    ///
    /// # Errors
    /// As [`Self::up`].
    pub fn stepped(nodes: u32) -> Result<(Self, Steps)> {
        let mut cluster = Self::plan(nodes, &[])?;
        let steps = Steps::listen(cluster.directory.path().join("steps"))?;
        cluster.steps = Some(steps.clone());
        cluster.up_again()?;
        Ok((cluster, steps))
    }

    /// Plans a cluster that [`Self::up_again`] or the test starts.
    ///
    /// # Errors
    /// When its lock or its directory cannot be created.
    pub fn plan(nodes: u32, more: &[&str]) -> Result<Self> {
        Self::plan_in_turn(nodes, more, turn()?)
    }

    /// Places a cluster that has not been started in another temporary directory.
    #[must_use]
    pub fn within(mut self, directory: TempDir) -> Self {
        self.directory = directory;
        self
    }

    /// Makes a cluster that has not been started run the binaries in `directory` instead of those in `$ADDAX_BIN_DIR`.
    #[must_use]
    pub fn of_build(mut self, directory: &Path) -> Self {
        self.addax = Some(directory.join("addax"));
        self
    }

    /// Plans another cluster with the same nodes and ports. It can run only while this one is stopped.
    ///
    /// # Errors
    /// Its directory cannot be created.
    pub fn sibling(&self) -> Result<Self> {
        Self::plan_in_turn(self.nodes, &[], self._turn.try_clone()?)
    }

    fn plan_in_turn(nodes: u32, more: &[&str], turn: File) -> Result<Self> {
        // Below the ephemeral port range, and different for each test binary.
        let port = 12_000 + u16::try_from(std::process::id() % 10_000)?;
        let directory = tempfile::Builder::new().prefix("addax-e2e-").tempdir()?;
        let up = more.iter().map(|arg| (*arg).to_owned()).collect();
        let proxies = BTreeMap::new();
        Ok(Self {
            directory,
            nodes,
            port,
            up,
            variables: Vec::new(),
            addax: None,
            proxies,
            net: None,
            steps: None,
            _turn: turn,
        })
    }

    /// Sets an environment variable for the commands and processes that start from now on.
    pub fn set_variable(&mut self, name: &str, value: &str) {
        self.variables.push((name.to_owned(), value.to_owned()));
    }

    /// As [`Self::up`], with an isolated network. Needs root.
    ///
    /// # Errors
    /// As [`Self::up`], or the network cannot be created.
    pub fn apart(nodes: u32) -> Result<Self> {
        Self::apart_with(nodes, &[])
    }

    /// As [`Self::apart`], with more arguments of `addax up`.
    ///
    /// # Errors
    /// As [`Self::apart`].
    pub fn apart_with(nodes: u32, more: &[&str]) -> Result<Self> {
        let net = Net::new(nodes)?;
        let mut cluster = Self::plan(nodes, more)?;
        cluster.lay_out()?;
        let hub = net.namespace(HUB);
        // First start everything in one namespace to create certificates and objects. Then start each node in its own.
        let places: Vec<String> = (1..=nodes).map(|number| format!("node-{number}")).collect();
        let with_all = |verb: &str| -> Result<()> {
            places.iter().try_for_each(|place| {
                let address = format!("{}/32", netns::address(place)?);
                netns::ip(&["-n", &hub, "address", verb, &address, "dev", "lo"])
            })
        };
        with_all("add")?;
        cluster.net = Some(net);
        cluster.up_again()?;
        // Stop gracefully: after a kill, the node's next manager would have to wait for the previous one.
        cluster.cli(&["down"])?;
        with_all("delete")?;
        cluster.start("apiserver", None)?;
        cluster.wait_api()?;
        for node in &places {
            let net = cluster.net()?;
            let api = SocketAddr::from(([127, 0, 0, 1], API_PORT));
            let door = ApiProxy::open(api, &net.file(node), &net.file(HUB))?;
            cluster.proxies.insert(node.clone(), door);
        }
        places.iter().try_for_each(|node| cluster.start_node(node))?;
        cluster.up_again()?;
        Ok(cluster)
    }

    /// Writes a cluster plan with the addresses of the isolated network.
    fn lay_out(&self) -> Result<()> {
        let node = |number: u32| -> Result<Value> {
            let name = format!("node-{number}");
            Ok(json!({"address": netns::address(&name)?, "name": name, "dataPlane": default_data_plane()}))
        };
        let nodes = (1..=self.nodes).map(node).collect::<Result<Vec<_>>>()?;
        let plan =
            json!({"apiPort": API_PORT, "agentPort": 7450, "dataPort": 4420, "diskSize": DISK_BYTES, "nodes": nodes});
        fs::create_dir_all(self.dir())?;
        Ok(fs::write(self.dir().join("cluster.json"), plan.to_string())?)
    }

    /// The cluster's isolated network.
    ///
    /// # Errors
    /// The cluster has none.
    pub fn net(&self) -> Result<&Net> {
        self.net.as_ref().context("the cluster has no network of its own")
    }

    /// A node's proxy to the API server.
    ///
    /// # Errors
    /// The cluster has no isolated network.
    pub fn door(&self, node: &str) -> Result<&ApiProxy> {
        self.proxies.get(node).with_context(|| format!("no door for {node}"))
    }

    /// Runs `addax up` again, which starts any missing processes.
    ///
    /// # Errors
    /// The command fails. The error includes its output.
    pub fn up_again(&self) -> Result<()> {
        // Start missing processes in their nodes' namespaces.
        for number in (1..=self.nodes).filter(|_| !self.proxies.is_empty()) {
            self.start_node(&format!("node-{number}"))?;
        }
        let nodes = self.nodes.to_string();
        let port = self.port.to_string();
        let mut args = vec!["-q", "up", "--nodes", &nodes, "--port", &port];
        args.extend(self.up.iter().map(String::as_str));
        self.cli(&args).map(drop)
    }

    /// The cluster's directory.
    pub fn dir(&self) -> PathBuf {
        self.directory.path().join("c")
    }

    /// An `addax` command for this cluster.
    ///
    /// # Errors
    /// The binary is not built.
    pub fn command(&self, args: &[&str]) -> Result<Command> {
        self.command_at(HUB, args)
    }

    fn command_at(&self, place: &str, args: &[&str]) -> Result<Command> {
        let file = self.net.as_ref().map(|net| net.file(place));
        let addax = match (&self.addax, &self.steps) {
            (Some(addax), _) => addax.clone(),
            (None, Some(_)) => built("debug", "addax"),
            (None, None) => program("addax")?,
        };
        let boot_id = self.boot_id_file(place);
        let is_rebooted = boot_id.exists();
        let mut command = command_in(file.as_deref(), if is_rebooted { Path::new("unshare") } else { &addax });
        if is_rebooted {
            let script = r#"mount --bind "$0" /proc/sys/kernel/random/boot_id; exec "$@""#;
            command.args(["--mount", "--propagation", "slave", "sh", "-ec", script]).arg(boot_id).arg(&addax);
        }
        command.arg("--dir").arg(self.dir()).args(args).stdin(Stdio::null());
        command.envs(self.variables.iter().cloned());
        command.envs(self.steps.iter().map(|steps| ("ADDAX_STEPS", steps.socket())));
        Ok(command)
    }

    fn boot_id_file(&self, place: &str) -> PathBuf {
        self.directory.path().join(format!("{place}.boot-id"))
    }

    /// Gives a node whose processes have been killed a new boot ID, which [`Self::start`] shows to them. Needs root.
    ///
    /// # Errors
    /// The ID cannot be written.
    pub fn change_boot_id(&self, node: &str) -> Result<()> {
        Ok(fs::write(self.boot_id_file(node), fs::read("/proc/sys/kernel/random/uuid")?)?)
    }

    /// Runs a subcommand and returns its output.
    ///
    /// # Errors
    /// It exits with a non-zero code. The error includes its output.
    pub fn cli(&self, args: &[&str]) -> Result<String> {
        let Output { status, stdout, stderr } = self.command(args)?.output()?;
        let out = String::from_utf8_lossy(&stdout);
        let err = String::from_utf8_lossy(&stderr);
        ensure!(status.success(), "addax {}: {status}\n{out}{err}", args.join(" "));
        Ok(out.into_owned())
    }

    /// Runs a subcommand with `-o json`.
    ///
    /// # Errors
    /// As [`Self::cli`], or the output is not JSON.
    pub fn json(&self, args: &[&str]) -> Result<Value> {
        let text = self.cli(&[args, &["-o", "json"]].concat())?;
        serde_json::from_str(&text).with_context(|| format!("addax {}: not JSON:\n{text}", args.join(" ")))
    }

    /// Creates a volume of `mib` MiB with three replicas.
    ///
    /// # Errors
    /// As [`Self::cli`].
    pub fn create(&self, volume: &str, mib: u32) -> Result<()> {
        self.cli(&["volume", "create", volume, "--size", &format!("{mib}MiB")]).map(drop)
    }

    /// Attaches a volume for [`HOST`], with authentication, and returns where it is served.
    ///
    /// # Errors
    /// As [`Self::cli`].
    pub fn attach(&self, volume: &str, node: &str, seconds: u64) -> Result<Target> {
        let timeout = seconds.to_string();
        let args = ["volume", "attach", volume, "--node", node, "--host-nqn", HOST, "--timeout", &timeout];
        let found = self.json(&args)?;
        let endpoint = &found[0];
        let text = |name: &str| endpoint[name].as_str().with_context(|| format!("no {name} in {endpoint}"));
        let port = endpoint["trsvcid"].as_u64().context("no trsvcid")?;
        Ok(Target {
            address: format!("{}:{port}", text("traddr")?),
            nqn: text("nqn")?.to_owned(),
            volume: volume.to_owned(),
            namespace: self.net.as_ref().map(|net| net.file(HOST_PLACE)),
            cluster_dir: Some(self.dir()),
        })
    }

    /// The volume's object.
    ///
    /// # Errors
    /// As [`Self::json`].
    pub fn volume(&self, name: &str) -> Result<Value> {
        Ok(self.json(&["volume", "show", name])?[0].take())
    }

    /// The epoch of the volume's membership record.
    ///
    /// # Errors
    /// As [`Self::json`].
    pub fn epoch(&self, volume: &str) -> Result<u64> {
        self.volume(volume)?["status"]["config"]["epoch"].as_u64().context("the volume has no record")
    }

    /// Waits until the volume satisfies a condition, and returns it.
    ///
    /// # Errors
    /// The wait times out. The error includes the volume.
    pub fn wait(&self, volume: &str, what: &str, holds: impl Fn(&Value) -> bool) -> Result<Value> {
        let until = Instant::now() + WAIT_TIMEOUT;
        loop {
            let found = self.volume(volume)?;
            if holds(&found) {
                return Ok(found);
            }
            ensure!(Instant::now() < until, "{volume} is never {what}:\n{found:#}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Waits until the volume is attached and healthy, with the given number of in-sync replicas.
    ///
    /// # Errors
    /// As [`Self::wait`].
    pub fn wait_healthy(&self, volume: &str, copies: usize) -> Result<Value> {
        self.wait(volume, "healthy", |found| {
            let status = &found["status"];
            let in_sync = status["config"]["inSync"].as_array().map_or(0, Vec::len);
            status["state"] == "attached" && status["robustness"] == "healthy" && in_sync == copies
        })
    }

    /// All processes whose arguments or working directory refer to the cluster's directory.
    pub fn processes(&self) -> Vec<Pid> {
        processes_of(&self.dir())
    }

    /// The processes of a node: manager, agent and data plane.
    pub fn node_processes(&self, node: &str) -> Vec<Pid> {
        let socket = format!("{node}.sock");
        let of_node = |pid: &Pid| {
            let args = arguments(*pid);
            let named = args.windows(2).any(|pair| pair[0] == "--node" && pair[1] == node);
            named || args.iter().any(|arg| arg.ends_with(&socket))
        };
        self.processes().into_iter().filter(of_node).collect()
    }

    /// A node's data plane.
    ///
    /// # Errors
    /// When there is not exactly one.
    pub fn engine(&self, node: &str) -> Result<Pid> {
        let binary = if default_data_plane() == "spdk" { "addax-spdk" } else { "addax-engine" };
        let was_chosen =
            |program: &String| program.ends_with("addax-spdk") && self.up.iter().any(|arg| arg == "--data-plane");
        let is_engine =
            |pid: &Pid| arguments(*pid).first().is_some_and(|program| program.ends_with(binary) || was_chosen(program));
        let found: Vec<Pid> = self.node_processes(node).into_iter().filter(is_engine).collect();
        match found[..] {
            [pid] => Ok(pid),
            _ => bail!("{} data planes run on {node}, not one", found.len()),
        }
    }

    /// Sends SIGKILL to every process of the cluster, in the order given by `shuffle`, and waits until none is left.
    ///
    /// # Errors
    /// Some processes do not exit.
    pub fn kill_all(&self, mut shuffle: impl FnMut(&mut Vec<Pid>)) -> Result<()> {
        kill_until_gone(|| {
            let mut found = self.processes();
            shuffle(&mut found);
            found
        })
    }

    /// Sends SIGKILL to every process of a node and waits until none is left.
    ///
    /// # Errors
    /// Some processes do not exit.
    pub fn kill_node(&self, node: &str) -> Result<()> {
        kill_until_gone(|| self.node_processes(node))
    }

    /// Sends a signal to processes, in the given order.
    ///
    /// # Errors
    /// A process has already exited.
    pub fn signal(pids: &[Pid], signal: Signal) -> Result<()> {
        pids.iter().try_for_each(|pid| kill(*pid, signal).with_context(|| format!("{signal} to {pid}")))
    }

    /// Waits until the API server responds.
    ///
    /// # Errors
    /// The wait times out. The error includes the output of the last attempt.
    pub fn wait_api(&self) -> Result<()> {
        let until = Instant::now() + WAIT_TIMEOUT;
        loop {
            match self.cli(&["volume", "ls"]) {
                Err(error) if Instant::now() > until => return Err(error),
                Err(_) => std::thread::sleep(Duration::from_millis(50)),
                Ok(_) => return Ok(()),
            }
        }
    }

    /// Calls a method of a node's data plane.
    ///
    /// # Errors
    /// As [`rpc_at`].
    pub fn rpc(&self, node: &str, method: &str, params: Value) -> Result<Value> {
        rpc_at(&self.dir().join("run").join(format!("{node}.sock")), method, params)
    }

    /// Whether all replicas have the same data. The volume must be detached and the only one in the cluster.
    ///
    /// # Errors
    /// The replicas cannot be read, or their number is not the expected one.
    pub fn equal_images(&self, copies: usize) -> Result<bool> {
        let all = self.images("", &[])?;
        ensure!(all.len() == copies, "{} copies instead of {copies}", all.len());
        Ok(all.windows(2).all(|pair| pair[0].1 == pair[1].1))
    }

    /// The names and data of a volume's replicas on the first disk of each node and in the files `more`. An empty name
    /// matches any volume.
    ///
    /// # Errors
    /// A disk cannot be read.
    pub fn images(&self, volume: &str, more: &[PathBuf]) -> Result<Vec<(String, Vec<u8>)>> {
        let disks = (1..=self.nodes).map(|node| self.disk_file(&format!("node-{node}")));
        let prefix = if volume.is_empty() { String::new() } else { format!("{volume}-r-") };
        let mut all = Vec::new();
        for disk in disks.chain(more.iter().cloned()) {
            // Skip each replica's metadata area, which differs between replicas, and its snapshots.
            let other = ["-snap-", "-part-", "-meta-"];
            let is_else = |name: &String| name.ends_with("-meta") || other.iter().any(|infix| name.contains(infix));
            let is_copy = |name: &String| name.starts_with(&prefix) && !is_else(name);
            all.extend(disk_image::lvols(&disk)?.into_iter().filter(|(name, _)| is_copy(name)));
        }
        Ok(all)
    }

    /// Replaces the store of the stopped API server with a backup, as an operator does on purpose.
    ///
    /// # Errors
    /// When a file cannot be written.
    pub fn restore_store(&self, backup: &Path) -> Result<()> {
        fs::copy(backup, self.dir().join("api/objects.log"))?;
        // The API server would prefer its newer second copy.
        Ok(fs::remove_file(self.dir().join("api/objects.log.copy"))?)
    }

    /// The file that is the first disk of a node.
    pub fn disk_file(&self, node: &str) -> PathBuf {
        self.dir().join("nodes").join(node).join("disks/disk-1")
    }

    /// Starts one process of the cluster: `apiserver`, or the `agent` or `manager` of a node.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn start(&self, role: &str, node: Option<&str>) -> Result<()> {
        let name = node.map_or_else(|| role.to_owned(), |node| format!("{node}-{role}"));
        let pid_file = self.dir().join("run").join(format!("{name}.pid"));
        wait_if_exiting(&pid_file)?;
        let log = self.dir().join("log").join(format!("{name}.log"));
        let log = fs::OpenOptions::new().create(true).append(true).open(log)?;
        let mut args = vec![role];
        args.extend(node.iter().flat_map(|node| ["--node", node]));
        let child = self.command_at(node.unwrap_or(HUB), &args)?.stdout(log.try_clone()?).stderr(log).spawn()?;
        // Write the PID file as `addax up` does, so that the next `up` finds the process and `down` stops it.
        let start = start_time(child.id()).with_context(|| format!("{name} has ended at once"))?;
        fs::write(pid_file, format!("{} {start}\n", child.id()))?;
        std::thread::spawn(move || child.wait_with_output());
        Ok(())
    }

    /// Starts the agent and the manager of a node, unless they are running.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub fn start_node(&self, node: &str) -> Result<()> {
        let mut missing = ["agent", "manager"].into_iter().filter(|role| self.processes_of_role(node, role).is_empty());
        missing.try_for_each(|role| self.start(role, Some(node)))
    }

    /// The `agent` or `manager` processes of a node.
    pub fn processes_of_role(&self, node: &str, role: &str) -> Vec<Pid> {
        let has_role = |pid: &Pid| arguments(*pid).iter().any(|arg| arg == role);
        self.node_processes(node).into_iter().filter(has_role).collect()
    }

    /// The end of every log.
    pub fn logs(&self) -> String {
        let Ok(entries) = fs::read_dir(self.dir().join("log")) else { return String::new() };
        let mut text = String::new();
        for entry in entries.flatten() {
            let log = fs::read_to_string(entry.path()).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            text += &format!("--- {}\n", entry.file_name().to_string_lossy());
            text += &lines[lines.len().saturating_sub(15)..].join("\n");
            text += "\n";
        }
        text
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.logs());
        }
        // Stopped processes must be resumed before they can shut down.
        for pid in self.processes() {
            let _ = kill(pid, Signal::SIGCONT);
        }
        if let Ok(mut down) = self.command(&["down", "--delete", "--yes"]) {
            let _ = down.output();
        }
        let _ = self.kill_all(|_| {});
    }
}

/// A small random number generator. The same seed reproduces the same test.
#[derive(Debug, Clone)]
pub struct Random(u64);

impl Random {
    /// Seeds from `$ADDAX_TEST_SEED`, or else from the time, and prints the seed.
    pub fn seeded() -> Self {
        let given = std::env::var("ADDAX_TEST_SEED").ok().and_then(|text| text.parse().ok());
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
        let seed = given.unwrap_or_else(|| u64::from(now.subsec_nanos()) ^ now.as_secs());
        println!("ADDAX_TEST_SEED={seed}");
        Self::new(seed)
    }

    /// Creates a generator from a seed.
    pub const fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// The seed that reproduces the rest of the sequence.
    pub const fn seed(&self) -> u64 {
        self.0
    }

    /// A number below `end`.
    pub fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % end.max(1)
    }

    /// Shuffles the items.
    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            items.swap(last, usize::try_from(self.below(last as u64 + 1)).unwrap_or(0));
        }
    }
}

/// CPU time of a process, in clock ticks.
pub fn cpu_ticks(pid: Pid) -> u64 {
    u32::try_from(pid.as_raw()).ok().and_then(procfs::cpu_ticks).unwrap_or(0)
}

/// A short description of a cluster process: binary, role and node.
pub fn program_name(pid: Pid) -> String {
    let args = arguments(pid);
    let short = |arg: &String| arg.rsplit('/').next().unwrap_or_default().to_owned();
    let paths =
        args.iter().skip(1).filter(|arg| arg.ends_with(".sock") || (!arg.contains('/') && !arg.starts_with('-')));
    args.first().into_iter().chain(paths).map(short).collect::<Vec<_>>().join(" ")
}

/// Kills the processes that `find` returns, until it returns none and all of them have exited.
fn kill_until_gone(mut find: impl FnMut() -> Vec<Pid>) -> Result<()> {
    let until = Instant::now() + WAIT_TIMEOUT;
    let mut exiting = std::collections::BTreeSet::new();
    loop {
        // A process loses its command line, by which it is found, before it closes its sockets.
        exiting.retain(|pid| !has_exited(*pid));
        for pid in find() {
            let _ = kill(pid, Signal::SIGKILL);
            exiting.insert(pid);
        }
        if exiting.is_empty() {
            return Ok(());
        }
        ensure!(Instant::now() < until, "processes do not exit: {exiting:?}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Waits for the process in `pid_file` if it is exiting. A killed process loses its command line, and therefore seems
/// to be gone, before it releases its ports and locks.
fn wait_if_exiting(pid_file: &Path) -> Result<()> {
    let text = fs::read_to_string(pid_file).unwrap_or_default();
    let Some((number, started)) = text.trim().split_once(' ') else { return Ok(()) };
    let pid = Pid::from_raw(number.parse()?);
    let until = Instant::now() + WAIT_TIMEOUT;
    while start_time(number.parse()?).as_deref() == Some(started) && arguments(pid).is_empty() && !has_exited(pid) {
        ensure!(Instant::now() < until, "process {pid} of {} does not exit", pid_file.display());
        std::thread::sleep(Duration::from_millis(2));
    }
    Ok(())
}

/// Whether all threads of a process have exited.
fn has_exited(pid: Pid) -> bool {
    let Ok(status) = fs::read_to_string(format!("/proc/{pid}/status")) else { return true };
    status.contains("State:\tZ") && status.contains("Threads:\t1\n")
}

fn processes_of(dir: &Path) -> Vec<Pid> {
    let Ok(entries) = fs::read_dir("/proc") else { return Vec::new() };
    let text = dir.to_string_lossy().into_owned();
    let pids = entries.flatten().filter_map(|e| e.file_name().to_str()?.parse::<i32>().ok()).map(Pid::from_raw);
    pids.filter(|pid| {
        let at = fs::read_link(format!("/proc/{pid}/cwd")).unwrap_or_default();
        at.starts_with(dir) || arguments(*pid).iter().any(|arg| arg.contains(&text))
    })
    .collect()
}

/// A process's arguments. Empty for a zombie.
pub fn arguments(pid: Pid) -> Vec<String> {
    let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    line.split(|b| *b == 0).filter(|arg| !arg.is_empty()).map(|arg| String::from_utf8_lossy(arg).into_owned()).collect()
}

fn start_time(pid: u32) -> Option<String> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    procfs::parse_stat(&stat)?.get(19).map(|time| (*time).to_owned())
}
