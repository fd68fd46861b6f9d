//! A single-threaded engine that is stepped manually: feed bytes, poll the reactors, collect bytes.
//!
//! [`Step`] is a whole target (reactors, devices, NVMe/TCP sessions), and one more for each remote replica, in a simulated
//! environment: the [`wire`] and the disks are in memory, the clock stands still, and nothing sleeps. It is therefore
//! deterministic, so the instructions, system calls, disk operations and allocations of one I/O can be counted. All
//! counts are sums over the nodes. They exclude periodic work, such as keep-alives and clearing write-intent bits.
//!
//! Like a real process, each node has a control reactor and at least one data reactor. All of them are polled in turn, so
//! the counts include the polls that find no work.
//!
//! *Use.* The `io-cost` binary runs a number of I/Os under an instruction counter. `tests/` holds the recorded counts.

pub mod host;
pub mod wire;

use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::rc::Rc;
use std::sync::Arc;

use addax_engine::bdev::{lvol, mirror, nvme};
use addax_hugepages::{BufPool, ClassConfig, MapPolicy, PoolConfig};
use engine_app::rpc::Methods;
use engine_app::{App, Options, Phase};
use engine_bdev::uring::{FileBdev, FileParams, Flavour};
use engine_reactor::disk::DiskFile;
use engine_reactor::driver;
use engine_reactor::stepped::SteppedReactor;
use engine_rpc::lvstore::LvstoreFormat;
use host::{Host, Op};
use serde_json::{Value, json};
use wire::{Driver, World};

/// The subsystem that the host attaches to.
pub const SUBSYSTEM: &str = "nqn.2026-11.io.addax:step";

/// The names of the members of a multi-member device.
const MEMBERS: [&str; 3] = ["m0", "m1", "m2"];
/// The block size of volumes, which all devices use.
const BLOCK_BYTES: u32 = 4096;
const DEVICE_MIB: u32 = 32;
const DEVICE_BLOCKS: u32 = (DEVICE_MIB << 20) / BLOCK_BYTES;

/// The device that receives the I/O.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Device {
    /// Null device that reads zeroes and discards writes.
    Null,
    /// In-memory device.
    Malloc,
    /// Mirrored volume with write-intent bitmaps.
    MirrorBits,
    /// Volume as the agent builds it, with one local replica: a mirror over an exported lvol in a file.
    Volume1,
    /// Volume as the agent builds it, with one local replica and two replicas on other nodes.
    Volume3,
}

/// The configuration of the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::Args)]
pub struct Setup {
    /// Device that receives the I/O.
    #[arg(long, value_enum, default_value = "malloc")]
    pub device: Device,
    /// Whether a volume has checksums, and data digests on the connections to its remote replicas.
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set)]
    pub checksums: bool,
    /// Number of data reactors per node. With several, a replica's lvstore runs on another reactor than its I/O queue.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=8))]
    pub reactors: u32,
    /// Number of reactors that the volume may use. The host opens a queue for each lane, and spreads its batches over them.
    #[arg(long, default_value_t = 1)]
    pub volume_reactors: u32,
    /// Whether the disks have a volatile cache.
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set)]
    pub has_cache: bool,
}

impl Setup {
    /// Returns the defaults of the command line, with `reactors` data reactors.
    #[must_use]
    pub fn new(device: Device, reactors: u32) -> Self {
        Self { device, checksums: true, reactors, volume_reactors: 1, has_cache: true }
    }
}

/// The address of a node's NVMe/TCP listener. Node 0 serves the host.
fn address_of(node: usize) -> SocketAddr {
    ([127, 0, 0, 1 + node as u8], 4420).into()
}

/// Why the engine could not be set up.
#[derive(Debug)]
pub struct Failed(pub String);

impl std::fmt::Display for Failed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Failed {}

/// One data-plane process.
struct Node {
    reactors: Vec<SteppedReactor>,
    app: App,
}

/// The nodes that serve one device to one host.
pub struct Step {
    setup: Setup,
    nodes: Vec<Node>,
    world: World,
    methods: Methods,
    counted: Option<usize>,
}

impl std::fmt::Debug for Step {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Step").finish_non_exhaustive()
    }
}

// Not inlined, so that an instruction counter can measure only this function.
#[inline(never)]
fn counted_step(reactor: &mut SteppedReactor) {
    std::hint::black_box(reactor.step());
}

/// Number of poll iterations without a response after which the engine is considered stuck.
const ITERATIONS_MAX: u32 = 100_000;
/// Number of poll iterations after which an I/O waits only for disks.
const ROUND_ITERATIONS: u32 = 100;

impl Step {
    /// Creates an engine with the device as namespace 1 of [`SUBSYSTEM`].
    ///
    /// # Errors
    /// If an RPC call of the setup fails.
    pub fn new(setup: Setup) -> Result<Self, Failed> {
        let mut methods = Methods::default();
        for register in [
            engine_app::rpc::devices::register,
            lvol::register,
            mirror::register,
            nvme::register,
            nvme_target::register,
        ] {
            register(&mut methods);
        }
        let mut step = Self { setup, nodes: Vec::new(), world: World::default(), methods, counted: None };
        for _ in 0..if setup.device == Device::Volume3 { 3 } else { 1 } {
            step.add_node()?;
        }
        step.create(setup.device)?;
        step.export(0, SUBSYSTEM, &["d"])?;
        Ok(step)
    }

    fn add_node(&mut self) -> Result<Value, Failed> {
        let config = PoolConfig {
            small: ClassConfig { bytes: 8 << 10, count: 512 },
            large: ClassConfig { bytes: 132 << 10, count: 128 },
            policy: MapPolicy::plain(),
        };
        let partitions = NonZeroUsize::new(self.setup.reactors as usize).unwrap_or(NonZeroUsize::MIN);
        let pool = BufPool::partitioned(config, partitions).map_err(|e| Failed(e.to_string()))?;
        let node = self.nodes.len();
        let drivers = Driver::for_node(&self.world, self.setup.reactors);
        let reactors = SteppedReactor::for_process(drivers.map(|one| Box::new(one) as Box<dyn driver::Driver>), &pool);
        let options = Options {
            rpc_socket: "/nonexistent".into(),
            cpus: (0..self.setup.reactors).collect(),
            interrupt_mode: false,
            rebuild_limit: std::sync::Arc::default(),
            check_invariants: false,
        };
        let app = App::new(reactors[0].core().clone(), Rc::new(self.world.net(address_of(node).ip())), options);
        app.set_phase(Phase::Runtime);
        self.nodes.push(Node { reactors, app });
        self.rpc(node, "nvmf_create_transport", json!({ "trtype": "TCP" }))
    }

    /// Creates the bdev `d` on node 0.
    fn create(&mut self, device: Device) -> Result<Value, Failed> {
        match device {
            Device::Null => self.rpc(
                0,
                "bdev_null_create",
                json!({ "name": "d", "num_blocks": DEVICE_BLOCKS, "block_size": BLOCK_BYTES }),
            ),
            Device::Malloc => self.malloc("d"),
            Device::MirrorBits => {
                let legs = MEMBERS.iter().map(|name| self.malloc_leg(name));
                let legs = legs.collect::<Result<Vec<_>, _>>()?;
                self.mirror(&legs)
            }
            Device::Volume1 | Device::Volume3 => {
                let legs = (0..self.nodes.len()).map(|node| self.replica_leg(node)).collect::<Result<Vec<_>, _>>()?;
                self.mirror(&legs)
            }
        }
    }

    /// Exports bdevs as the namespaces of a new subsystem, and returns the address of its listener.
    fn export(&mut self, node: usize, nqn: &str, bdevs: &[&str]) -> Result<Value, Failed> {
        let subsystem = json!({ "nqn": nqn, "serial_number": "STEP", "allow_any_host": true });
        self.rpc(node, "nvmf_create_subsystem", subsystem)?;
        for (index, name) in bdevs.iter().enumerate() {
            // A node attaches its own replica, so a namespace must not have the UUID of its bdev.
            let uuid = format!("{node:08x}-{index:04x}-4000-8000-{:012x}", u8::from(nqn == SUBSYSTEM));
            let namespace = json!({ "nsid": index + 1, "bdev_name": name, "uuid": uuid });
            self.rpc(node, "nvmf_subsystem_add_ns", json!({ "nqn": nqn, "namespace": namespace }))?;
        }
        let ip = address_of(node).ip();
        let port = address_of(node).port().to_string();
        let address = json!({ "trtype": "TCP", "adrfam": "IPv4", "traddr": ip, "trsvcid": port });
        self.rpc(node, "nvmf_subsystem_add_listener", json!({ "nqn": nqn, "listen_address": address }))?;
        Ok(address)
    }

    /// Creates a replica on a node's disk and attaches it to node 0. Unlike the agent, it omits authentication, which
    /// affects only the start of a connection.
    fn replica_leg(&mut self, node: usize) -> Result<Value, Failed> {
        if self.setup.reactors > 1 {
            // The first lvstore of a node gets the reactor that also gets the first mirror and the first I/O queue.
            let idle = json!({ "name": "idle", "num_blocks": DEVICE_BLOCKS, "block_size": BLOCK_BYTES });
            self.rpc(node, "bdev_null_create", idle)?;
            let store =
                json!({ "bdev_name": "idle", "lvs_name": "idle", "cluster_sz": 128 << 10, "clear_method": "none" });
            self.rpc(node, "bdev_lvol_create_lvstore", store)?;
        }
        let params = FileParams { name: "disk".into(), path: "disk".into(), block_size: Some(BLOCK_BYTES), uuid: None };
        FileBdev::over(params, Flavour::Uring, DiskFile::simulated(0, wire::DISK_BYTES as u64, self.setup.has_cache))
            .and_then(|disk| self.nodes[node].app.registry().register(Arc::new(disk), Vec::new(), "uring"))
            .map_err(|error| Failed(format!("cannot create the disk of node {node}: {error}")))?;
        let store = json!(LvstoreFormat::for_new_disk(wire::DISK_BYTES as u64).create_params("disk", "store"));
        self.rpc(node, "bdev_lvol_create_lvstore", store)?;
        for (name, mib) in [("data", DEVICE_MIB), ("meta", 4)] {
            let lvol = json!({ "lvs_name": "store", "lvol_name": name, "size_in_mib": mib, "thin_provision": true });
            self.rpc(node, "bdev_lvol_create", lvol)?;
        }
        if self.setup.checksums {
            self.rpc(node, "addax_lvol_set_checksums", json!({ "name": "store/meta", "enabled": false }))?;
            self.rpc(node, "addax_lvol_enable_checksums", json!({ "lvs_name": "store" }))?;
        }
        let name = MEMBERS[node];
        let nqn = format!("nqn.2026-11.io.addax:replica:{name}");
        let address = self.export(node, &nqn, &["store/data", "store/meta"])?;
        let controller = json!({ "name": name, "trtype": "tcp", "adrfam": "ipv4", "traddr": address["traddr"],
            "trsvcid": address["trsvcid"], "subnqn": nqn, "hostnqn": "nqn.2026-11.io.addax:engine:step:1:step",
            "ctrlr_loss_timeout_sec": -1, "reconnect_delay_sec": 1, "addax_no_replay": true,
            "ddgst": self.setup.checksums && node != 0 });
        self.rpc(0, "bdev_nvme_attach_controller", controller)?;
        let data = format!("{name}n1");
        let meta = format!("{name}n2");
        Ok(json!({ "replica": name, "bdev_name": data, "meta_bdev_name": meta, "local": node == 0 }))
    }

    fn malloc_leg(&mut self, name: &str) -> Result<Value, Failed> {
        self.malloc(name)?;
        let meta = format!("{name}-meta");
        self.malloc(&meta)?;
        Ok(json!({ "replica": name, "bdev_name": name, "meta_bdev_name": meta, "local": true }))
    }

    fn mirror(&mut self, legs: &[Value]) -> Result<Value, Failed> {
        let size = DEVICE_MIB << 20;
        let config = json!({ "lineage": "step", "epoch": 1, "engine_incarnation": "step", "config_number": 1,
            "in_sync": MEMBERS[..legs.len()], "rebuilding": [], "min_in_sync": 1, "size": size, "clean": true });
        let params = json!({ "name": "d", "uuid": "0b4f5c3e-5a0e-4a43-9c5d-2f6a3f0e7d11", "volume": "step",
            "block_size": BLOCK_BYTES, "size_bytes": size, "config": config, "legs": legs,
            "options": { "reactors": self.setup.volume_reactors } });
        self.rpc(0, "addax_mirror_create", params)
    }

    fn malloc(&mut self, name: &str) -> Result<Value, Failed> {
        let params = json!({ "name": name, "num_blocks": DEVICE_BLOCKS, "block_size": BLOCK_BYTES });
        self.rpc(0, "bdev_malloc_create", params)
    }

    /// Calls a method of a node and polls all reactors until it returns.
    fn rpc(&mut self, node: usize, method: &'static str, params: Value) -> Result<Value, Failed> {
        let found = self.methods.table.get(method).ok_or_else(|| Failed(format!("no method {method}")))?;
        let call = (found.handler)(self.nodes[node].app.clone(), Some(params));
        let (send, mut answer) = futures::channel::oneshot::channel();
        self.nodes[node].app.core().spawn(async move {
            let _ = send.send(call.await);
        });
        for _ in 0..ITERATIONS_MAX {
            self.turn_engine();
            if let Ok(Some(result)) = answer.try_recv() {
                return result.map_err(|e| Failed(format!("{method}: {}", e.message)));
            }
        }
        Err(Failed(format!("{method} does not answer")))
    }

    /// Attaches a host with an admin queue and an I/O queue of 128 entries for each lane.
    ///
    /// # Errors
    /// If the target rejects the host.
    pub fn attach(&mut self) -> Result<Host, Failed> {
        let lanes = self.nodes[0].app.registry().find("d").map_or(1, |device| device.bdev.lanes().len().max(1));
        Host::attach(&self.world.clone(), lanes as u16, &mut || self.turn_engine())
    }

    /// Runs one poll iteration of each reactor.
    pub fn turn_engine(&mut self) {
        for (node, Node { reactors, .. }) in self.nodes.iter_mut().enumerate() {
            for (number, reactor) in reactors.iter_mut().enumerate() {
                if self.counted.is_none_or(|counted| (0, counted) == (node, number)) {
                    counted_step(reactor);
                } else {
                    reactor.step();
                }
            }
        }
    }

    /// Makes the instruction counter see only one reactor of the engine's node. Reactor 0 is the control reactor.
    pub fn count_only(&mut self, reactor: Option<usize>) {
        self.counted = reactor;
    }

    /// Writes the blocks of `io`, so that reads of a thin device reach the disk, and then runs `batches` batches. The second
    /// write of each block settles the journal record of the first, as in the steady state.
    ///
    /// # Errors
    /// As [`Self::run`].
    pub fn warm_up(&mut self, host: &mut Host, io: &host::Workload, batches: u32) -> Result<(), Failed> {
        self.run(host, &host::Workload { op: Op::Write, ..*io }, 2)?;
        self.run(host, io, batches).map(drop)
    }

    /// Runs one batch, and returns the length of the longest chain of disk operations that it waits for. Operations that are in
    /// flight together count once.
    ///
    /// # Errors
    /// As [`Self::run`].
    pub fn serial_disk_ops(&mut self, host: &mut Host, io: &host::Workload) -> Result<u32, Failed> {
        host.send(io);
        for round in 0..ITERATIONS_MAX / ROUND_ITERATIONS {
            self.world.set_round(Some(round));
            for _ in 0..ROUND_ITERATIONS {
                self.turn_engine();
                host.receive()?;
            }
            if host.outstanding() == 0 {
                self.world.set_round(None);
                return Ok(round);
            }
        }
        Err(Failed(format!("{} commands are not answered", host.outstanding())))
    }

    /// Runs `batches` batches of `depth` identical I/Os. Each batch is sent whole and polled until all its I/Os
    /// complete. Returns the calls that the batches caused.
    ///
    /// # Errors
    /// If an I/O fails or does not complete.
    pub fn run(&mut self, host: &mut Host, io: &host::Workload, batches: u32) -> Result<wire::Calls, Failed> {
        for node in &mut self.nodes {
            // A real control reactor sleeps when it is idle, and so stops polling the sockets of its admin queues.
            node.reactors[0].prepare_sleep();
            node.reactors[0].end_sleep();
        }
        self.world.take_calls();
        for _ in 0..batches {
            host.send(io);
            let mut turns = 0;
            while host.outstanding() > 0 {
                self.turn_engine();
                host.receive()?;
                turns += 1;
                if turns > ITERATIONS_MAX {
                    return Err(Failed(format!("{} commands are not answered", host.outstanding())));
                }
            }
        }
        Ok(self.world.take_calls())
    }
}
