//! A cluster of three plain hosts on which tests and benchmarks break machines, links and disks.
//!
//! The machines are those of [`crate::plain_hosts`], with a second network for NVMe traffic that uses jumbo frames. Machine
//! 1 runs the API server. The volume `data` has three replicas and failover, and starts on machine 2.
//! [`Options::has_witness`] selects two storage nodes and a witness instead.
//!
//! *Invariants.* Dropping the testbed kills all its processes, and saves their logs in `target/test-logs/availability/`.
//!
//! *Failures.* A wait that times out reports the last state that it saw.

pub mod clients;
pub mod goals;
pub mod hang;
pub mod history;

use std::fmt::Debug;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::cluster::{LocalCluster, arguments};
use crate::engine::Engine;
use crate::netns::{self, HOST_PLACE, HUB, SHELF};
use crate::plain_hosts::{Hosts, IPV4};
use crate::programs::built;

/// The numbers of the machines.
pub const NODES: [u32; 3] = [1, 2, 3];
/// The machine with the API server.
pub const CONTROL_NODE: u32 = 1;
/// The machine on which the volume is attached at first.
pub const ENGINE_NODE: u32 = 2;
/// The machine without a disk, with [`Options::has_witness`].
pub const WITNESS: u32 = 3;
/// The NQN of the volume.
pub const VOLUME_NQN: &str = "nqn.2026-11.io.addax:volume:data";
/// The MTU of the storage network.
pub const JUMBO_MTU: u32 = 9000;
/// The latency of a healthy disk with [`Options::has_slow_disks`].
pub const DISK_LATENCY: Duration = Duration::from_millis(3);

/// Timeout of every wait. It covers the time for which a failed replica is held back.
const TIMEOUT: Duration = Duration::from_secs(360);
/// Interval between two reads of the volume, each of which starts a process.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const DATA_PORT: u16 = 4420;
/// The last byte of the hosts' address.
const HOST_NUMBER: u32 = 100;

/// The address of a machine's NVMe/TCP target.
pub fn storage_address(node: u32) -> SocketAddr {
    (Ipv4Addr::new(10, 92, 0, node as u8), DATA_PORT).into()
}

/// Calls `look` until its result satisfies `is_wanted`, and returns that result.
///
/// # Errors
/// The wait times out.
pub fn wait<T: Debug>(what: &str, mut look: impl FnMut() -> T, is_wanted: impl Fn(&T) -> bool) -> Result<T> {
    let start = Instant::now();
    loop {
        let found = look();
        if is_wanted(&found) {
            println!("waited {:.1?} for {what}", start.elapsed());
            return Ok(found);
        }
        ensure!(start.elapsed() < TIMEOUT, "timed out while waiting for {what}; the last state was {found:?}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The parts of a membership record that a failover or an ejection changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Membership {
    pub epoch: u64,
    /// The configuration number.
    pub number: u64,
    /// The number of in-sync replicas.
    pub in_sync: usize,
}

/// Variations of the testbed.
#[derive(Debug, Clone, Copy, Default)]
pub struct Options {
    /// Whether the disks are remote namespaces whose latency [`Testbed::set_disk_latency`] changes.
    pub has_slow_disks: bool,
    /// Whether the processes read a wall clock that [`Testbed::set_clock`] changes.
    pub has_fake_clocks: bool,
    /// Whether all machines are control nodes, and [`WITNESS`] is a witness. Volumes then have two replicas.
    pub has_witness: bool,
}

/// The cluster; see the module.
#[derive(Debug)]
pub struct Testbed {
    /// The machines.
    pub hosts: Hosts,
    /// The target that provides the disks with [`Options::has_slow_disks`].
    shelf: Option<Engine>,
    /// The number of replicas of a healthy volume.
    replicas: usize,
}

impl Testbed {
    /// Starts the cluster, and attaches the volume for [`clients::host_nqn`] without authentication.
    ///
    /// # Errors
    /// The namespaces cannot be created, or a command fails.
    pub fn start(options: Options) -> Result<Self> {
        let mut testbed =
            Self { hosts: Hosts::new()?, shelf: None, replicas: NODES.len() - usize::from(options.has_witness) };
        testbed.add_storage_network()?;
        for node in NODES {
            testbed.install(node, options)?;
        }
        if options.has_slow_disks {
            testbed.replace_disks()?;
        }
        testbed.add_volume("data", ENGINE_NODE)?;
        testbed.wait_healthy()?;
        Ok(testbed)
    }

    /// Creates a volume with the default number of replicas, and attaches it with failover.
    ///
    /// # Errors
    /// A command fails.
    pub fn add_volume(&self, name: &str, node: u32) -> Result<()> {
        self.run(&format!("volume create {name} --size 256MiB --timeout 180"))?;
        let hosts: String =
            (0..clients::HOSTS).map(|host| format!(" --host-nqn {}", clients::host_nqn(host))).collect();
        self.run(&format!("volume attach {name} --node node-{node} --failover --no-auth --timeout 180{hosts}"))
            .map(drop)
    }

    fn add_storage_network(&self) -> Result<()> {
        self.hosts.ip(HUB, "link add storage up type bridge")?;
        for number in NODES.into_iter().chain([HOST_NUMBER]) {
            let place = if number == HOST_NUMBER { HOST_PLACE.to_owned() } else { format!("node-{number}") };
            let peer = format!("peer name eth1 mtu {JUMBO_MTU} netns {}", self.hosts.net.namespace(&place));
            self.hosts
                .ip(HUB, &format!("link add storage{number} mtu {JUMBO_MTU} master storage up type veth {peer}"))?;
            self.hosts.ip(&place, &format!("address add {}/24 dev eth1", storage_address(number).ip()))?;
            // A virtual link does not apply its MTU to packets with segmentation offload.
            self.hosts.ip(&place, "link set eth1 gso_max_segs 1 up")?;
        }
        Ok(())
    }

    fn install(&self, node: u32, options: Options) -> Result<()> {
        let role = if options.has_witness { "--control-plane" } else { "" };
        let disk = if options.has_witness && node == WITNESS { "--witness" } else { "--disk-size 2GiB" };
        let verb = match node {
            CONTROL_NODE => "up".to_owned(),
            _ => format!("join {}", self.run(&format!("join-token node-{node} {role}"))?),
        };
        let addresses = format!("--address {IPV4}{node} --storage-address {}", storage_address(node).ip());
        let mut command = self.hosts.command(node, &format!("{verb} {addresses} {disk}"))?;
        if options.has_fake_clocks {
            self.set_clock(node, 0)?;
            command
                .env("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1")
                .env("FAKETIME_TIMESTAMP_FILE", self.clock_file(node))
                .envs(["FAKETIME_CACHE_DURATION", "FAKETIME_DONT_FAKE_MONOTONIC"].map(|name| (name, "1")))
                .envs(["FAKETIME_DISABLE_SHM", "NO_FAKE_STAT"].map(|name| (name, "1")));
        }
        let output = command.output()?;
        ensure!(output.status.success(), "cannot start node-{node}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    fn replace_disks(&mut self) -> Result<()> {
        let shelf = Engine::start_in(&self.hosts.net.file(SHELF), &["-s", "128"])?;
        for node in NODES {
            let name = format!("disk{node}");
            let file = shelf.directory().join(&name);
            fs::File::create(&file)?.set_len(1 << 30)?;
            shelf.rpc("bdev_aio_create", json!({"name": name, "filename": file, "block_size": 4096}))?;
            let delay = json!({"base_bdev_name": name, "name": format!("delay{node}"), "avg_read_latency": 0,
                "p99_read_latency": 0, "avg_write_latency": 0, "p99_write_latency": 0});
            shelf.rpc("bdev_delay_create", delay)?;
            let nqn = format!("nqn.2026-11.io.example:{name}");
            let at = shelf.export_at(&format!("delay{node}"), &nqn, (netns::address(SHELF)?, DATA_PORT).into())?;
            self.run(&format!("disk remove node-{node} disk-1"))?;
            // A node cannot verify that a remote namespace is empty, so it asks for the fingerprint.
            let create = format!("disk create node-{node} remote --nvme {at}/{nqn}");
            if let Err(error) = self.run(&create) {
                let fingerprint = crate::disks::fingerprint(&format!("{error:#}"));
                self.run(&format!("{create} --force --confirm {fingerprint}"))?;
            }
        }
        self.shelf = Some(shelf);
        NODES.into_iter().try_for_each(|node| self.set_disk_latency(node, DISK_LATENCY))
    }

    /// Runs an `addax` command on the control node, and returns its output.
    ///
    /// # Errors
    /// The command fails.
    pub fn run(&self, line: &str) -> Result<String> {
        self.hosts.run(CONTROL_NODE, line)
    }

    /// Reads the membership record.
    ///
    /// # Errors
    /// The API server does not return the record.
    pub fn membership(&self) -> Result<Membership> {
        let config = self.hosts.status()["config"].take();
        let read = || {
            let in_sync = config["inSync"].as_array()?.len();
            Some(Membership { epoch: config["epoch"].as_u64()?, number: config["configNumber"].as_u64()?, in_sync })
        };
        read().context("cannot read the membership record of the volume")
    }

    /// Waits until the volume is attached and healthy with all replicas in sync, and returns the number of its node.
    ///
    /// # Errors
    /// The wait times out.
    pub fn wait_healthy(&self) -> Result<u32> {
        let is_healthy = |status: &Value| {
            let in_sync = status["config"]["inSync"].as_array().map_or(0, Vec::len);
            status["state"] == "attached" && status["robustness"] == "healthy" && in_sync == self.replicas
        };
        let status = wait("a healthy volume", || self.hosts.status(), is_healthy)?;
        let node = status["currentNodeID"].as_str().context("the attached volume has no node")?;
        Ok(node.trim_start_matches("node-").parse()?)
    }

    /// Waits until the membership record has this number of in-sync replicas, and returns it.
    ///
    /// # Errors
    /// The wait times out.
    pub fn wait_in_sync(&self, replicas: usize) -> Result<Membership> {
        let has_them = |found: &Result<Membership>| found.as_ref().is_ok_and(|found| found.in_sync == replicas);
        wait(&format!("{replicas} in-sync replicas"), || self.membership(), has_them)?
    }

    /// Waits until the membership record differs from `old`.
    ///
    /// # Errors
    /// The wait times out.
    pub fn wait_changed(&self, old: Membership) -> Result<()> {
        let is_new = |found: &Result<Membership>| found.as_ref().is_ok_and(|found| *found != old);
        wait("a new membership record", || self.membership(), is_new).map(drop)
    }

    /// Connects or disconnects the cable of a machine's storage network.
    ///
    /// # Errors
    /// The link cannot be changed.
    pub fn set_storage_link(&self, node: u32, is_up: bool) -> Result<()> {
        self.hosts.ip(HUB, &format!("link set storage{node} {}", if is_up { "up" } else { "down" }))
    }

    /// Connects or disconnects both cables of a machine.
    ///
    /// # Errors
    /// A link cannot be changed.
    pub fn set_links(&self, node: u32, is_up: bool) -> Result<()> {
        self.set_storage_link(node, is_up)?;
        self.set_control_link(node, is_up)
    }

    /// Connects or disconnects the cable of a machine's control network.
    ///
    /// # Errors
    /// The link cannot be changed.
    pub fn set_control_link(&self, node: u32, is_up: bool) -> Result<()> {
        self.hosts.ip(HUB, &format!("link set port{} {}", node - 1, if is_up { "up" } else { "down" }))
    }

    /// Sets the MTU of the switch port of a machine's storage network. The port silently drops larger frames.
    ///
    /// # Errors
    /// The link cannot be changed.
    pub fn set_switch_mtu(&self, node: u32, mtu: u32) -> Result<()> {
        self.hosts.ip(HUB, &format!("link set storage{node} mtu {mtu}"))
    }

    /// Drops a random `percent` of the packets between a machine and the other two on the storage network.
    ///
    /// # Errors
    /// A rule cannot be changed.
    pub fn set_packet_loss(&self, node: u32, percent: u32) -> Result<()> {
        let chain = "add table ip loss; add chain ip loss input { type filter hook input priority 0; }";
        let address = storage_address(node).ip();
        // The receiver drops the packets, because the sender's TCP would learn of a local drop at once.
        for receiver in NODES {
            let mut script = format!("{chain}; flush table ip loss");
            if percent > 0 {
                let field = if receiver == node { "daddr" } else { "saddr" };
                let packets = format!("iifname eth1 ip {field} {address} numgen random mod 100 < {percent}");
                script = format!("{script}; add rule ip loss input {packets} drop");
            }
            netns::nft(&self.hosts.net.namespace(&format!("node-{receiver}")), &script)?;
        }
        Ok(())
    }

    /// Drops or admits the packets between a machine and the other two, on both networks. Hosts still reach all machines.
    ///
    /// # Errors
    /// A rule cannot be changed.
    pub fn set_partitioned(&self, node: u32, is_partitioned: bool) -> Result<()> {
        NODES.into_iter().filter(|other| *other != node).try_for_each(|other| self.set_cut(node, other, is_partitioned))
    }

    /// Drops or admits the packets between two machines, on both networks.
    ///
    /// # Errors
    /// A rule cannot be changed.
    pub fn set_cut(&self, node: u32, other: u32, is_cut: bool) -> Result<()> {
        let verb = if is_cut { "add" } else { "delete" };
        for (from, to) in [(node, other), (other, node)] {
            for source in [format!("eth0 from {IPV4}{from}"), format!("eth1 from {}", storage_address(from).ip())] {
                self.hosts.ip(&format!("node-{to}"), &format!("rule {verb} preference 100 iif {source} blackhole"))?;
            }
        }
        Ok(())
    }

    /// Stops a machine without a packet that would tell its peers.
    ///
    /// # Errors
    /// A link cannot be changed.
    pub fn power_off(&self, node: u32) -> Result<()> {
        self.set_links(node, false)?;
        self.hosts.kill(node);
        Ok(())
    }

    /// Boots a machine that is powered off.
    ///
    /// # Errors
    /// A link cannot be changed, or the machine's processes do not start.
    pub fn power_on(&self, node: u32) -> Result<()> {
        self.set_links(node, true)?;
        self.hosts.boot(node)
    }

    /// The processes of a machine.
    ///
    /// # Errors
    /// They cannot be listed.
    pub fn processes(&self, node: u32) -> Result<Vec<Pid>> {
        let namespace = self.hosts.net.namespace(&format!("node-{node}"));
        let output = Command::new("ip").args(["netns", "pids", &namespace]).output()?;
        String::from_utf8(output.stdout)?.lines().map(|pid| Ok(Pid::from_raw(pid.parse()?))).collect()
    }

    fn kill(&self, node: u32, has_argument: impl Fn(&String) -> bool) -> Result<()> {
        let mut pids = self.processes(node)?;
        pids.retain(|pid| arguments(*pid).iter().any(&has_argument));
        ensure!(!pids.is_empty(), "the process to kill does not run on node-{node}");
        LocalCluster::signal(&pids, Signal::SIGKILL)?;
        let is_gone = |left: &Vec<Pid>| pids.iter().all(|pid| !left.contains(pid));
        wait("the end of a killed process", || self.processes(node).unwrap_or_default(), is_gone).map(drop)
    }

    /// Kills the data plane of a machine. Its agent starts another one.
    ///
    /// # Errors
    /// The machine has no data plane.
    pub fn crash_data_plane(&self, node: u32) -> Result<()> {
        self.kill(node, |argument| argument.ends_with(".sock"))
    }

    /// Kills the agent and the data plane of a machine, and starts them again without waiting for the API server.
    ///
    /// # Errors
    /// One of the processes does not run.
    pub fn crash_agent_and_data_plane(&self, node: u32) -> Result<()> {
        self.kill(node, |argument| argument == "agent")?;
        self.crash_data_plane(node)?;
        let mut up = self.hosts.command(node, "up")?.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        std::thread::spawn(move || up.wait());
        Ok(())
    }

    /// Sets the latency of all reads and writes of a machine's disk.
    ///
    /// # Errors
    /// The testbed was started without [`Options::has_slow_disks`].
    pub fn set_disk_latency(&self, node: u32, latency: Duration) -> Result<()> {
        let shelf = self.shelf.as_ref().context("the disks of this testbed have no adjustable latency")?;
        for kind in ["avg_read", "p99_read", "avg_write", "p99_write"] {
            let name = format!("delay{node}");
            let update =
                json!({"delay_bdev_name": name, "latency_type": kind, "latency_us": latency.as_micros() as u64});
            shelf.rpc("bdev_delay_update_latency", update)?;
        }
        Ok(())
    }

    /// Sets the offset of a machine's wall clock, with [`Options::has_fake_clocks`].
    ///
    /// # Errors
    /// The file with the offset cannot be written.
    pub fn set_clock(&self, node: u32, minutes: i32) -> Result<()> {
        let next = self.clock_file(node).with_extension("next");
        fs::write(&next, format!("{minutes:+}m\n"))?;
        Ok(fs::rename(next, self.clock_file(node))?)
    }

    fn clock_file(&self, node: u32) -> PathBuf {
        self.hosts.dir(node).with_extension("clock")
    }

    /// The directory that receives the logs. It is named after the running test.
    pub fn log_directory(&self) -> PathBuf {
        let thread = std::thread::current();
        built("test-logs", "availability").join(thread.name().unwrap_or("main").replace("::", "."))
    }

    fn save_logs(&self) -> Result<()> {
        let directory = self.log_directory();
        fs::create_dir_all(&directory)?;
        for node in NODES {
            let root = self.hosts.dir(node);
            for log in fs::read_dir(root.join("log"))? {
                let log = log?;
                fs::copy(log.path(), directory.join(log.file_name()))?;
            }
            let data_plane = root.join(format!("nodes/node-{node}/agent/data-plane.log"));
            fs::copy(data_plane, directory.join(format!("node-{node}-data-plane.log")))?;
        }
        Ok(())
    }
}

impl Drop for Testbed {
    fn drop(&mut self) {
        let is_running = |node: &u32| !self.processes(*node).is_ok_and(|pids| pids.is_empty());
        NODES.into_iter().filter(is_running).for_each(|node| self.hosts.kill(node));
        match self.save_logs() {
            Ok(()) => println!("the logs are in {}", self.log_directory().display()),
            Err(error) => eprintln!("cannot save all logs: {error:#}"),
        }
    }
}
