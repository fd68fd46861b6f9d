//! Volumes on real processes: three agents, each with its own data plane, one membership store in memory, and `addax-perf`
//! as the host. Data planes are killed; the volume must open again, rebuild, and end with identical replicas.

mod outage;
mod reverts;
mod snapshots;

use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use addax_agent::membership_store::{MembershipStore, record_to_config};
use addax_agent::testing::membership_store::MemoryStore;
use addax_agent::{Agent, AgentConfig, DataPlaneConfig, Machine, stop_data_plane};
use addax_api::VolumeConfig;
use addax_api::nqn::{replica_nqn, volume_nqn};
use addax_proto::engine_v1 as pb;
use blobstore_format::image::{Image, Mode};
use blobstore_format::read::ReadFn;
use mirror_core::format::{Geometry, META_BLOCK_BYTES, RegionBits, Superblock, decode_bits, newest_superblock};
use pb::event::Object;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::programs::{built, can_write, engine};

const SIZE: u64 = 64 << 20;
const HOST: &str = "nqn.2014-08.org.nvmexpress:uuid:0c4bb6a4-0000-4000-8000-000000000001";
const UUID: &str = "6d1c0c5e-6b6a-4d57-8f0a-2f6f2cbb7a10";
const NODES: usize = 3;

fn replica(node: usize) -> String {
    format!("v-r-{node}")
}

struct Node {
    dir: tempfile::TempDir,
    data: SocketAddr,
    number: usize,
    program: PathBuf,
    agent: String,
    shutdown: CancellationToken,
    channel: Channel,
}

impl Drop for Node {
    /// Leaves no process behind, even if the test fails.
    fn drop(&mut self) {
        // Stop the agent first, or it would restart the data plane.
        self.shutdown.cancel();
        std::thread::sleep(Duration::from_millis(100));
        if let Some(pid) = self.pid() {
            let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL);
        }
    }
}

impl Node {
    async fn start(number: usize, engine: PathBuf, membership_store: Arc<dyn MembershipStore>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ip = format!("127.0.21.{}", number + 1);
        let port = std::net::TcpListener::bind((ip.as_str(), 0)).unwrap().local_addr().unwrap().port();
        let data: SocketAddr = format!("{ip}:{port}").parse().unwrap();
        let channel = Channel::from_static("http://127.0.0.1:1").connect_lazy();
        let agent = "127.0.0.1:0".to_owned();
        let mut node = Self { dir, data, number, program: engine, agent, shutdown: CancellationToken::new(), channel };
        node.run_agent("boot-1", membership_store).await;
        node
    }

    /// Runs an agent with the given boot ID, at the previous agent's address.
    async fn run_agent(&mut self, boot: &str, membership_store: Arc<dyn MembershipStore>) {
        let config = AgentConfig {
            node: format!("n{}", self.number),
            listen: self.agent.parse().unwrap(),
            data_plane: DataPlaneConfig {
                memory_mib: 256,
                extra_args: Vec::new(),
                program: Some(self.program.clone()),
                address: self.data,
                rpc_socket: self.dir.path().join("rpc.sock"),
                cores: if self.number == 0 { "0x1" } else { "0x2" }.to_owned(),
                hugepages: false,
            },
            runtime_dir: self.dir.path().join("run"),
            tls: None,
        };
        self.shutdown = CancellationToken::new();
        let machine = Machine::named(&format!("machine-{}", self.number), boot);
        let agent = Agent::start_on(machine, config, membership_store, &self.shutdown).await.unwrap();
        self.agent = agent.address().unwrap().to_string();
        self.channel = Channel::from_shared(format!("http://{}", self.agent)).unwrap().connect_lazy();
        tokio::spawn(agent.serve(self.shutdown.clone()));
    }

    /// Simulates a power failure, which stops the agent and the data plane.
    async fn lose_power(&self) {
        self.shutdown.cancel();
        self.kill_data_plane();
        let pid = self.pid().unwrap();
        let end = tokio::time::Instant::now() + Duration::from_secs(30);
        // Its parent is this process, which has to reap it.
        while nix::sys::signal::kill(pid, None).is_ok() && !is_zombie(pid) {
            assert!(tokio::time::Instant::now() < end, "it does not die");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        // Wait for the agent's listener to close too.
        let address: SocketAddr = self.agent.parse().unwrap();
        while std::net::TcpListener::bind(address).is_err() {
            assert!(tokio::time::Instant::now() < end, "the agent does not end");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    fn pid(&self) -> Option<nix::unistd::Pid> {
        let text = std::fs::read(self.dir.path().join("run/data-plane.pid")).ok()?;
        let file: Value = serde_json::from_slice(&text).ok()?;
        Some(nix::unistd::Pid::from_raw(i32::try_from(file["pid"].as_i64()?).ok()?))
    }

    fn kill_data_plane(&self) {
        nix::sys::signal::kill(self.pid().unwrap(), nix::sys::signal::Signal::SIGKILL).unwrap();
    }

    /// A replica's contents, read from its disk without any engine.
    fn image(&self, number: usize) -> Vec<u8> {
        self.lvol(&replica(number))
    }

    fn lvol(&self, name: &str) -> Vec<u8> {
        let file = std::fs::File::open(self.dir.path().join("disk")).unwrap();
        let size = file.metadata().unwrap().len();
        let image =
            Image::open(ReadFn { size, read: |at, buf: &mut [u8]| file.read_exact_at(buf, at) }, Mode::AsMarked);
        let image = image.unwrap();
        let lvol = image.find(name).unwrap();
        let mut bytes = vec![0; usize::try_from(image.size(lvol)).unwrap()];
        image.read(lvol.id, 0, &mut bytes, &()).unwrap();
        bytes
    }

    /// Returns a replica's superblock and dirty regions from its metadata area.
    fn meta(&self, number: usize) -> (Superblock, RegionBits) {
        let bytes = self.lvol(&format!("{}-meta", replica(number)));
        let geometry = Geometry::for_volume(SIZE / 4096, 4096).unwrap();
        let bits = &bytes[usize::try_from(geometry.bits_start()).unwrap() * META_BLOCK_BYTES..];
        let (set, bad) = decode_bits(&geometry, bits);
        assert_eq!(bad, 0, "sectors of bits are damaged");
        (newest_superblock(&bytes).unwrap(), set)
    }

    async fn rpc(&self, method: &str, params: Value) -> Value {
        let client = addax_agent::rpc::Client::connect(&self.dir.path().join("rpc.sock")).await.unwrap();
        client.call(method, params, Duration::from_secs(10)).await.unwrap()
    }

    /// Returns the number of writes to an lvol of this node.
    async fn writes_to(&self, lvol: &str) -> u64 {
        let lvols = self.rpc("bdev_lvol_get_lvols", Value::Null).await;
        let found = lvols.as_array().unwrap().iter().find(|entry| entry["name"] == lvol).unwrap();
        let stats = self.rpc("bdev_get_iostat", json!({"names": [found["uuid"]]})).await;
        stats["bdevs"][0]["num_write_ops"].as_u64().unwrap()
    }

    /// Waits until the state of this node's mirror satisfies a condition, and returns it.
    async fn wait_mirror(&self, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
        let end = tokio::time::Instant::now() + Duration::from_secs(90);
        loop {
            let mirror = self.rpc("addax_mirror_get", json!({"name": "v.v"})).await[0].take();
            if holds(&mirror) {
                return mirror;
            }
            assert!(tokio::time::Instant::now() < end, "never: {what}; {mirror:#}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    async fn put_disk(&self) {
        let desired = pb::PutDiskRequest {
            name: "d".to_owned(),
            kind: pb::DiskKind::File.into(),
            path: self.dir.path().join("disk").display().to_string(),
            // Leave space for the snapshots of a volume that is written continuously.
            size_bytes: 16 * SIZE,
            create: true,
            ..pb::PutDiskRequest::default()
        };
        pb::disks_client::DisksClient::new(self.channel.clone()).put_disk(desired).await.unwrap();
        self.watch("disk", |object| match object {
            Object::Disk(disk) => disk.reason.is_empty().then_some(()),
            _ => None,
        })
        .await;
    }

    fn replicas(&self) -> pb::replicas_client::ReplicasClient<Channel> {
        pb::replicas_client::ReplicasClient::new(self.channel.clone())
    }

    fn engines(&self) -> pb::engines_client::EnginesClient<Channel> {
        pb::engines_client::EnginesClient::new(self.channel.clone())
    }

    async fn watch<T>(&self, what: &str, mut pick: impl FnMut(Object) -> Option<T>) -> T {
        let mut events = pb::events_client::EventsClient::new(self.channel.clone());
        let mut last = String::new();
        let wait = async {
            let mut stream = events.watch(pb::WatchRequest {}).await.unwrap().into_inner();
            while let Some(event) = stream.message().await.unwrap() {
                let object = event.object.unwrap();
                last = format!("{object:#?}");
                if let Some(found) = pick(object) {
                    return found;
                }
            }
            panic!("the stream ended before: {what}");
        };
        let found = tokio::time::timeout(Duration::from_secs(90), wait).await;
        found.unwrap_or_else(|_| panic!("never: {what}; last {last}"))
    }

    async fn wait_up(&self) {
        self.watch("data plane", |object| match object {
            Object::Info(info) => (!info.data_plane_incarnation.is_empty()).then_some(()),
            _ => None,
        })
        .await;
    }

    async fn wait_engine(&self, what: &str, holds: impl Fn(&pb::Engine) -> bool) -> pb::Engine {
        self.watch(what, |object| match object {
            Object::Engine(engine) => holds(&engine).then_some(engine),
            _ => None,
        })
        .await
    }

    async fn wait_replica(&self, what: &str, holds: impl Fn(&pb::Replica) -> bool) -> pb::Replica {
        self.watch(what, |object| match object {
            Object::Replica(replica) => holds(&replica).then_some(replica),
            _ => None,
        })
        .await
    }
}

fn is_zombie(pid: nix::unistd::Pid) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit(')').next().is_none_or(|rest| rest.trim_start().starts_with('Z'))
}

fn mode(engine: &pb::Engine, number: usize) -> pb::Mode {
    let found = engine.replicas.iter().find(|found| found.replica == replica(number));
    found.map_or(pb::Mode::Unspecified, pb::ReplicaMode::mode)
}

fn is_healthy(engine: &pb::Engine) -> bool {
    engine.state() == pb::State::Running && (0..NODES).all(|number| mode(engine, number) == pb::Mode::InSync)
}

struct Cluster {
    nodes: Vec<Node>,
    membership_store: MemoryStore,
}

impl Cluster {
    async fn start(engine: PathBuf) -> Self {
        let membership_store = MemoryStore::default();
        let mut nodes = Vec::new();
        for number in 0..NODES {
            let node = Node::start(number, engine.clone(), Arc::new(membership_store.clone())).await;
            node.wait_up().await;
            node.put_disk().await;
            let request = pb::StartReplicaRequest {
                name: replica(number),
                volume: "v".to_owned(),
                disk: "d".to_owned(),
                size_bytes: SIZE,
                create: true,
                ..Default::default()
            };
            let made = node.replicas().start_replica(request).await.unwrap().into_inner();
            assert_eq!(made.state(), pb::State::Running, "{made:?}");
            nodes.push(node);
        }
        let record = VolumeConfig {
            lineage: "l".to_owned(),
            epoch: 0,
            engine_incarnation: String::new(),
            config_number: 1,
            in_sync: (0..NODES).map(replica).collect(),
            rebuilding: Vec::new(),
            min_in_sync: 1,
            size: i64::try_from(SIZE).unwrap(),
            clean: true,
            snapshots: Default::default(),
            checkpoints: Default::default(),
        };
        membership_store.put("v", record_to_config(&record).unwrap());
        Self { nodes, membership_store }
    }

    fn member(&self, number: usize) -> pb::ReplicaEndpoint {
        let node = &self.nodes[number];
        let address = pb::Address {
            traddr: node.data.ip().to_string(),
            trsvcid: u32::from(node.data.port()),
            nqn: replica_nqn(&replica(number)),
        };
        pb::ReplicaEndpoint { replica: replica(number), agent: node.agent.clone(), address: Some(address) }
    }

    async fn open(&self, node: usize) -> pb::Engine {
        let request = pb::StartEngineRequest {
            volume: "v".to_owned(),
            size_bytes: SIZE,
            replicas: (0..NODES).map(|number| self.member(number)).collect(),
            allowed_hosts: vec![HOST.to_owned()],
            uuid: UUID.to_owned(),
            checksums: true,
            ..pb::StartEngineRequest::default()
        };
        self.nodes[node].engines().start_engine(request).await.unwrap();
        self.nodes[node].wait_engine("open", |engine| engine.state() == pb::State::Running).await
    }

    /// Whether the host can write through this node.
    async fn write(&self, node: usize) -> bool {
        can_write(self.nodes[node].data, &volume_nqn("v"), HOST, "8").await
    }

    /// Builds a load generator command that runs through node 0. `log` names its write log.
    fn load(&self, program: &std::path::Path, log: &str, words: &[&str]) -> tokio::process::Command {
        let mut command = tokio::process::Command::new(program);
        command.args(["verify", "--target", &self.nodes[0].data.to_string(), "--nqn", &volume_nqn("v")]);
        command.args(["--host-nqn", HOST, "--cores", "0x2", "--no-pin", "--qd", "8", "--bs", "16k"]);
        command.arg("--log").arg(self.nodes[0].dir.path().join(log)).args(words).kill_on_drop(true);
        command.stdout(std::process::Stdio::piped()).stderr(std::process::Stdio::piped());
        command
    }

    async fn run_load(&self, program: &std::path::Path, log: &str, words: &[&str]) {
        let mut command = self.load(program, log, words);
        let output = tokio::time::timeout(Duration::from_secs(120), command.output()).await.unwrap().unwrap();
        let text = [output.stdout, output.stderr].concat();
        assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&text));
    }

    async fn close(&self, node: usize) {
        let request = pb::StopEngineRequest { volume: "v".to_owned() };
        let closed = self.nodes[node].engines().stop_engine(request).await.unwrap().into_inner();
        assert_eq!(closed.state(), pb::State::Stopped);
    }

    fn assert_equal_images(&self) {
        let first = self.nodes[0].image(0);
        assert_eq!(first.len(), usize::try_from(SIZE).unwrap());
        assert!(first.iter().any(|byte| *byte != 0), "nothing was written");
        for number in 1..NODES {
            let other = self.nodes[number].image(number);
            let pairs = first.chunks(4096).zip(other.chunks(4096)).enumerate();
            let differ: Vec<_> =
                pairs.filter(|(_, (a, b))| a != b).map(|(block, (a, b))| (block, a[0], b[0])).collect();
            assert!(differ.is_empty(), "replica {number} differs in {} blocks: {differ:?}", differ.len());
        }
    }

    async fn finish(self) {
        for node in &self.nodes {
            node.shutdown.cancel();
            assert!(stop_data_plane(&node.dir.path().join("run"), Duration::from_secs(20)).await);
            std::fs::remove_file(node.dir.path().join("run/data-plane.pid")).unwrap();
        }
    }
}

/// Runs one cluster at a time, because data planes that poll on the same CPU cores starve each other.
static TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

fn start_log() {
    let filter = tracing_subscriber::EnvFilter::from_default_env();
    let _ = tracing_subscriber::fmt().with_env_filter(filter).with_test_writer().try_init();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs ADDAX_BIN_DIR"]
async fn volume_survives_crashes_of_a_replica_and_of_its_engine() {
    let _turn = TURN.lock().await;
    let cluster = Cluster::start(engine()).await;
    start_log();
    let opened = cluster.open(0).await;
    assert_eq!(opened.epoch, 1);
    assert!(is_healthy(&opened), "{opened:#?}");
    assert!(cluster.write(0).await, "the host cannot write");

    // A replica's data plane crashes. The replica is ejected, returns, and is rebuilt on a manager's request.
    let before = cluster.nodes[1].wait_replica("replica", |r| r.state() == pb::State::Running).await;
    cluster.nodes[1].kill_data_plane();
    cluster.nodes[1]
        .wait_replica("exported again", |r| {
            r.state() == pb::State::Running && r.data_plane_incarnation != before.data_plane_incarnation
        })
        .await;
    assert!(cluster.write(0).await, "the host cannot write with a replica away");
    let away = cluster.nodes[0]
        .wait_engine("left or back", |engine| mode(engine, 1) != pb::Mode::Lost && engine.state() == pb::State::Running)
        .await;
    if mode(&away, 1) == pb::Mode::Out {
        let request = pb::AddReplicaRequest { volume: "v".to_owned(), replica: Some(cluster.member(1)) };
        cluster.nodes[0].engines().add_replica(request).await.unwrap();
    }
    cluster.nodes[0].wait_engine("rebuilt", is_healthy).await;

    // The engine's data plane crashes. The volume reopens at the next epoch and resynchronizes its replicas.
    cluster.nodes[0].kill_data_plane();
    let again = cluster.nodes[0].wait_engine("open again", |e| e.epoch == 2 && e.state() == pb::State::Running).await;
    assert_ne!(again.engine_incarnation, opened.engine_incarnation);
    cluster.nodes[0].wait_engine("rebuilt", is_healthy).await;
    assert!(cluster.write(0).await, "the host cannot write after the engine's death");
    // Wait for the resync. An earlier close would leave the record unclean, and the next engine would resume the
    // resync.
    cluster.nodes[0].wait_mirror("equal", |mirror| mirror["inherited_regions"] == 0).await;

    // Another node takes over after a clean close.
    cluster.close(0).await;
    assert!(cluster.membership_store.get("v").unwrap().clean);
    cluster.assert_equal_images();
    let moved = cluster.open(2).await;
    assert_eq!(moved.epoch, 3);
    assert!(is_healthy(&moved), "{moved:#?}");
    assert!(!cluster.write(0).await, "the old node still serves the volume");
    assert!(cluster.write(2).await);
    cluster.close(2).await;
    cluster.assert_equal_images();
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs ADDAX_BIN_DIR"]
async fn a_volume_taken_over_while_its_old_engine_sleeps_is_not_served_by_that_any_more() {
    let _turn = TURN.lock().await;
    let cluster = Cluster::start(engine()).await;
    start_log();
    cluster.open(0).await;
    assert!(cluster.write(0).await);
    let asleep = cluster.nodes[0].pid().unwrap();
    nix::sys::signal::kill(asleep, nix::sys::signal::Signal::SIGSTOP).unwrap();
    // The old node's replica is suspended too, and is ejected.
    let taken = cluster.open(1).await;
    assert_eq!(taken.epoch, 2);
    assert!(cluster.write(1).await);
    nix::sys::signal::kill(asleep, nix::sys::signal::Signal::SIGCONT).unwrap();
    let lost = cluster.nodes[0].wait_engine("lost", |engine| engine.state() == pb::State::Error).await;
    assert!(lost.message.contains("another engine"), "{}", lost.message);
    assert!(!cluster.write(0).await, "the old engine still acknowledges");
    assert!(cluster.write(1).await);
    assert_eq!(cluster.membership_store.get("v").unwrap().epoch.0, 2);
    cluster.finish().await;
}

/// Rule 1: file-backed disks have a volatile cache. If all machines lose power, every replica may lack acknowledged
/// writes, so hosts that may have cached them are denied. If only some do, the other replicas have the writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs ADDAX_BIN_DIR"]
async fn rule_01_power_lost_at_all_replicas_keeps_hosts_out_and_at_some_makes_those_no_source() {
    let _turn = TURN.lock().await;
    start_log();
    let mut cluster = Cluster::start(engine()).await;
    assert!(is_healthy(&cluster.open(0).await));
    assert!(cluster.write(0).await);
    let told = |number: usize, cluster: &Cluster| cluster.nodes[number].meta(number).0.instance;
    assert!((0..NODES).all(|number| told(number, &cluster) == "boot-1"));

    // Two of three machines lose power, and the engine's process crashes. The unaffected replica is the source.
    cluster.nodes[0].kill_data_plane();
    for number in 1..NODES {
        cluster.nodes[number].lose_power().await;
        let membership_store = Arc::new(cluster.membership_store.clone());
        cluster.nodes[number].run_agent("boot-2", membership_store).await;
        cluster.nodes[number].wait_replica("exported", |r| r.state() == pb::State::Running).await;
    }
    cluster.nodes[0].wait_engine("open again", |e| e.epoch == 2 && e.state() == pb::State::Running).await;
    for number in 1..NODES {
        let request = pb::AddReplicaRequest { volume: "v".to_owned(), replica: Some(cluster.member(number)) };
        cluster.nodes[0].engines().add_replica(request).await.unwrap();
    }
    cluster.nodes[0].wait_engine("rebuilt", is_healthy).await;
    assert!(cluster.write(0).await, "nobody was refused");

    // All machines lose power. The engine's node boots last, so that it finds all the others.
    for number in 0..NODES {
        cluster.nodes[number].lose_power().await;
    }
    for number in (0..NODES).rev() {
        let membership_store = Arc::new(cluster.membership_store.clone());
        cluster.nodes[number].run_agent("boot-3", membership_store).await;
        cluster.nodes[number].wait_replica("exported", |r| r.state() == pb::State::Running).await;
    }
    let refusing = |e: &pb::Engine| e.epoch >= 3 && e.state() == pb::State::Running && e.denied_hosts == [HOST];
    cluster.nodes[0].wait_engine("refusing", refusing).await;
    assert!(!cluster.write(0).await, "a host is served that may remember what no copy has");
    for node in &cluster.nodes {
        let is_recorded = |replica: &pb::Replica| {
            addax_api::facts::VolumeFacts::parse(&replica.facts).is_some_and(|facts| facts.denied_hosts == [HOST])
        };
        node.wait_replica("the denial for the next engine", is_recorded).await;
    }
    for hosts in [Vec::new(), vec![HOST.to_owned()]] {
        let hosts = Some(pb::AllowedHosts { nqns: hosts, access_policy: None });
        let request = pb::ConfigureEngineRequest { volume: "v".to_owned(), settings: None, hosts };
        cluster.nodes[0].engines().configure_engine(request).await.unwrap();
    }
    cluster.nodes[0].wait_engine("serving", |e| e.state() == pb::State::Running && e.denied_hosts.is_empty()).await;
    assert!(cluster.write(0).await, "it has detached, and comes anew");
    cluster.nodes[0].wait_engine("healthy", is_healthy).await;
    cluster.nodes[0].wait_mirror("equal", |mirror| mirror["inherited_regions"] == 0).await;
    assert!((0..NODES).all(|number| told(number, &cluster) == "boot-3"));
    cluster.close(0).await;
    cluster.assert_equal_images();
    cluster.finish().await;
}

/// Rule 1: a power loss cannot lose writes of a volume that has none, so no host is denied.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs ADDAX_BIN_DIR"]
async fn rule_01_a_volume_without_unflushed_writes_denies_no_host() {
    let _turn = TURN.lock().await;
    start_log();
    let mut cluster = Cluster::start(engine()).await;
    assert!(is_healthy(&cluster.open(0).await));
    cluster.nodes[0].wait_mirror("equal", |mirror| mirror["inherited_regions"] == 0).await;
    for number in 0..NODES {
        cluster.nodes[number].lose_power().await;
    }
    for number in (0..NODES).rev() {
        let membership_store = Arc::new(cluster.membership_store.clone());
        cluster.nodes[number].run_agent("boot-2", membership_store).await;
        cluster.nodes[number].wait_replica("exported", |r| r.state() == pb::State::Running).await;
    }
    let engine = cluster.nodes[0].wait_engine("open again", |e| e.epoch >= 2 && e.state() == pb::State::Running).await;
    assert!(engine.denied_hosts.is_empty() && cluster.write(0).await, "{engine:?}");
    cluster.close(0).await;
    cluster.finish().await;
}

const REGION: u64 = 1 << 20;
const COLD: [&str; 4] = ["--offset", "0", "--range", "16M"];
const HOT: [&str; 4] = ["--offset", "32M", "--range", "8M"];
const HOT_REGIONS: u64 = 8;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs ADDAX_BIN_DIR"]
async fn a_killed_engine_costs_a_copy_of_the_dirty_regions_and_hot_ones_cost_no_meta_writes() {
    let load = built("addax-perf");
    let _turn = TURN.lock().await;
    let cluster = Cluster::start(engine()).await;
    start_log();
    let opened = cluster.open(0).await;
    assert!(is_healthy(&opened), "{opened:#?}");
    let write = |area: [&'static str; 4], amount: [&'static str; 2]| {
        [&["--rw", "randwrite", "--phase", "write"][..], &area, &amount].concat()
    };
    // Idle regions become clean again.
    cluster.run_load(&load, "cold", &write(COLD, ["--size", "16M"])).await;
    cluster.nodes[0].wait_mirror("clean", |mirror| mirror["live_regions"] == 0).await;
    for number in 0..NODES {
        // The mirror clears the bits in memory before it writes them to the replicas.
        let end = tokio::time::Instant::now() + Duration::from_secs(60);
        let (superblock, bits) = loop {
            let (superblock, bits) = cluster.nodes[number].meta(number);
            if bits.is_empty() || tokio::time::Instant::now() >= end {
                break (superblock, bits);
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        };
        assert_eq!((superblock.volume.as_str(), superblock.replica.as_str()), ("v", replica(number).as_str()));
        assert!(superblock.record.epoch.0 == 1 && superblock.record.in_sync.len() == NODES, "{superblock:?}");
        assert!(bits.is_empty(), "replica {number}: {} regions are set", bits.count());
    }

    let mut running = cluster.load(&load, "hot", &write(HOT, ["--time", "1h"])).spawn().unwrap();
    cluster.nodes[0].wait_mirror("hot", |mirror| mirror["live_regions"] == HOT_REGIONS).await;
    cost_no_meta_writes_while_hot(&cluster).await;

    // The engine crashes under load, together with the process of one replica.
    cluster.nodes[0].kill_data_plane();
    let mut dirty = RegionBits::empty(u32::try_from(SIZE / REGION).unwrap());
    (0..NODES).for_each(|number| dirty.union_with(&cluster.nodes[number].meta(number).1));
    assert!((1..=HOT_REGIONS).contains(&u64::from(dirty.count())), "{} regions are set", dirty.count());
    let again = cluster.nodes[0].wait_engine("open again", |e| e.epoch == 2 && e.state() == pb::State::Running).await;
    assert!(is_healthy(&again), "nobody may leave: {again:#?}");
    assert_eq!(again.config_number, opened.config_number);
    let equal = cluster.nodes[0].wait_mirror("equal", |mirror| mirror["inherited_regions"] == 0).await;
    let copied = equal["copied_blocks"].as_u64().unwrap() * 4096;
    let most = u64::from(dirty.count()) * REGION * (NODES as u64 - 1);
    let resynced = copied + equal["healed"]["equal_blocks"].as_u64().unwrap() * 4096;
    assert!((1..=most).contains(&resynced), "{resynced} bytes were resynchronized for {} regions", dirty.count());
    // The host resumes on its own.
    wait_for_writes(&cluster, 100).await;
    running.kill().await.unwrap();

    // The next host uses the name of the killed one, whose writes may still be in flight.
    let check = |area: [&'static str; 4]| [&["--phase", "check", "--written-only"][..], &area].concat();
    cluster.run_load(&load, "cold", &check(COLD)).await;
    cluster.run_load(&load, "hot", &check(HOT)).await;
    cluster.close(0).await;
    cluster.assert_equal_images();
    cluster.finish().await;
}

/// Checks that writes to regions that are already active cause no bitmap writes.
async fn cost_no_meta_writes_while_hot(cluster: &Cluster) {
    // A measurement is repeated because it can overlap a periodic checkpoint, which writes superblocks, or the bitmap
    // write that activates the last region.
    let end = tokio::time::Instant::now() + Duration::from_secs(60);
    let (before, after) = loop {
        let before = meta_writes(cluster).await;
        wait_for_writes(cluster, 500).await;
        let after = meta_writes(cluster).await;
        if after == before || tokio::time::Instant::now() >= end {
            break (before, after);
        }
    };
    assert_eq!(after, before);
    assert!(before.iter().all(|count| *count > 0), "{before:?}");
}

/// Waits until a replica has received `count` more writes.
async fn wait_for_writes(cluster: &Cluster, count: u64) {
    let node = &cluster.nodes[1];
    let lvol = replica(1);
    let begin = node.writes_to(&lvol).await;
    let end = tokio::time::Instant::now() + Duration::from_secs(60);
    while node.writes_to(&lvol).await < begin + count {
        assert!(tokio::time::Instant::now() < end, "the load does not write");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Returns the metadata writes so far, as counted by the mirror and by each replica's meta lvol.
async fn meta_writes(cluster: &Cluster) -> Vec<u64> {
    let mirror = cluster.nodes[0].wait_mirror("open", |mirror| mirror["state"] == "open").await;
    let mut counts = vec![mirror["meta_writes"].as_u64().unwrap()];
    for number in 0..NODES {
        counts.push(cluster.nodes[number].writes_to(&format!("{}-meta", replica(number))).await);
    }
    counts
}
