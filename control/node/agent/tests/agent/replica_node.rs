//! A replica node on real processes: the agent drives `addax-engine`, and `addax-perf` checks which hosts are allowed.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use addax_agent::supervise::{self, Supervision};
use addax_agent::testing::membership_store::MemoryStore;
use addax_agent::{Agent, AgentConfig, DataPlaneConfig, stop_data_plane};
use addax_api::nqn::{engine_host_nqn, replica_nqn};
use addax_proto::engine_v1 as pb;
use tokio_util::sync::CancellationToken;
use tonic::Code;
use tonic::transport::Channel;

use crate::programs::{can_write, engine};

fn free_port() -> u16 {
    std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
}

struct Node {
    dir: tempfile::TempDir,
    program: PathBuf,
    address: SocketAddr,
    shutdown: CancellationToken,
    disks: pb::disks_client::DisksClient<Channel>,
    replicas: pb::replicas_client::ReplicasClient<Channel>,
    events: pb::events_client::EventsClient<Channel>,
}

impl Node {
    async fn start(program: PathBuf) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let address: SocketAddr = format!("127.0.0.1:{}", free_port()).parse().unwrap();
        let (shutdown, channel) = run_agent(dir.path(), &program, address).await;
        Self {
            dir,
            program,
            address,
            shutdown,
            disks: pb::disks_client::DisksClient::new(channel.clone()),
            replicas: pb::replicas_client::ReplicasClient::new(channel.clone()),
            events: pb::events_client::EventsClient::new(channel),
        }
    }

    fn disk(&self, create: bool) -> pb::PutDiskRequest {
        pb::PutDiskRequest {
            name: "d".to_owned(),
            kind: pb::DiskKind::File.into(),
            path: self.dir.path().join("disk").display().to_string(),
            size_bytes: 256 << 20,
            create,
            ..pb::PutDiskRequest::default()
        }
    }

    /// Declares the disk and waits until it is ready or reports the given reason.
    async fn put_disk(&mut self, create: bool, reason: &str) -> pb::Disk {
        let desired = self.disk(create);
        self.put(desired, reason).await
    }

    async fn put(&mut self, desired: pb::PutDiskRequest, reason: &str) -> pb::Disk {
        self.disks.put_disk(desired).await.unwrap();
        let wait = async {
            loop {
                let list = self.disks.list_disks(pb::ListDisksRequest {}).await.unwrap().into_inner();
                match list.disks.into_iter().find(|disk| disk.reason == reason) {
                    Some(disk) => return disk,
                    None => tokio::time::sleep(Duration::from_millis(50)).await,
                }
            }
        };
        tokio::time::timeout(Duration::from_secs(60), wait).await.unwrap_or_else(|_| panic!("never {reason:?}"))
    }

    async fn info(&mut self, what: &str, holds: impl Fn(&pb::Info) -> bool) -> pb::Info {
        let mut stream = self.events.watch(pb::WatchRequest {}).await.unwrap().into_inner();
        let wait = async {
            while let Some(event) = stream.message().await.unwrap() {
                match event.object {
                    Some(pb::event::Object::Info(info)) if holds(&info) => return info,
                    _ => {}
                }
            }
            panic!("the stream ended before: {what}");
        };
        tokio::time::timeout(Duration::from_secs(90), wait).await.unwrap_or_else(|_| panic!("never: {what}"))
    }

    async fn running(&mut self) -> pb::Replica {
        let wait = async {
            loop {
                let list = self.replicas.list_replicas(pb::ListReplicasRequest {}).await.unwrap().into_inner();
                match list.replicas.into_iter().find(|replica| replica.state() == pb::State::Running) {
                    Some(replica) => return replica,
                    None => tokio::time::sleep(Duration::from_millis(50)).await,
                }
            }
        };
        tokio::time::timeout(Duration::from_secs(60), wait).await.unwrap()
    }

    async fn promote(&mut self, epoch: u64, instance: &str) -> Result<pb::Replica, tonic::Status> {
        let request = pb::ActivateReplicaRequest {
            name: "v-r-1".to_owned(),
            volume: "v".to_owned(),
            epoch,
            engine_incarnation: instance.to_owned(),
            lineage: "l".to_owned(),
            restores_checksums: true,
            ..Default::default()
        };
        self.replicas.activate_replica(request).await.map(tonic::Response::into_inner)
    }

    /// Whether the replica accepts writes from the engine with this epoch and instance.
    async fn is_admitted(&self, epoch: u64, instance: &str) -> bool {
        can_write(self.address, &replica_nqn("v-r-1"), &engine_host_nqn("v", epoch, instance), "1").await
    }
}

impl Drop for Node {
    /// Leaves no process behind, even if the test fails.
    fn drop(&mut self) {
        // Stop the agent first, or it would restart the data plane.
        self.shutdown.cancel();
        std::thread::sleep(Duration::from_millis(100));
        if let Some(pid) = pid(self.dir.path()) {
            let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL);
        }
    }
}

fn pid(dir: &Path) -> Option<nix::unistd::Pid> {
    let text = std::fs::read(dir.join("run/data-plane.pid")).ok()?;
    let file: serde_json::Value = serde_json::from_slice(&text).ok()?;
    Some(nix::unistd::Pid::from_raw(i32::try_from(file["pid"].as_i64()?).ok()?))
}

async fn run_agent(dir: &Path, program: &Path, address: SocketAddr) -> (CancellationToken, Channel) {
    let config = AgentConfig {
        node: "n1".to_owned(),
        listen: "127.0.0.1:0".parse().unwrap(),
        data_plane: DataPlaneConfig {
            program: Some(program.to_owned()),
            address,
            rpc_socket: dir.join("rpc.sock"),
            cores: "0x1".to_owned(),
            memory_mib: 256,
            hugepages: false,
            extra_args: Vec::new(),
        },
        runtime_dir: dir.join("run"),
        tls: None,
    };
    let shutdown = CancellationToken::new();
    let agent = Agent::start(config, Arc::new(MemoryStore::default()), &shutdown).await.unwrap();
    let channel = Channel::from_shared(format!("http://{}", agent.address().unwrap())).unwrap().connect_lazy();
    tokio::spawn(agent.serve(shutdown.clone()));
    (shutdown, channel)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs ADDAX_BIN_DIR"]
async fn a_replica_admits_only_the_newest_engine_across_restarts() {
    let mut node = Node::start(engine()).await;
    let info = node.info("up", |info| !info.data_plane_incarnation.is_empty()).await;
    assert!(info.data_plane.starts_with("addax-engine"), "{info:?}");
    check_replica_rules(&mut node, &info).await;
    finish(node).await;
}

#[tokio::test]
#[ignore = "needs SPDK_DIR"]
async fn a_running_spdk_tgt_is_rejected() {
    let tree = PathBuf::from(std::env::var_os("SPDK_DIR").expect("SPDK_DIR must name a built SPDK tree"));
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("rpc.sock");
    let mut command = tokio::process::Command::new(tree.join("build/bin/spdk_tgt"));
    command.args(["--no-huge", "--disable-cpumask-locks", "--wait-for-rpc", "-m", "0x1", "-s", "512", "-r"]);
    let _target = command.arg(&socket).kill_on_drop(true).spawn().unwrap();
    let shutdown = CancellationToken::new();
    let config = Supervision::new(None, Vec::new(), socket, dir.path().to_owned());
    let mut status = supervise::start(config, shutdown.clone());
    let rejected = status.wait_for(|status| status.reason.contains("spdk_tgt is not supported"));
    assert!(tokio::time::timeout(Duration::from_secs(60), rejected).await.unwrap().unwrap().plane.is_none());
    shutdown.cancel();
}

async fn check_replica_rules(node: &mut Node, info: &pb::Info) {
    let disk = node.put_disk(true, "").await;
    assert!(disk.size_bytes > 200 << 20 && disk.cluster_bytes == 128 << 10, "{disk:?}");
    let request = pb::StartReplicaRequest {
        name: "v-r-1".to_owned(),
        volume: "v".to_owned(),
        disk: "d".to_owned(),
        size_bytes: 64 << 20,
        create: true,
        ..Default::default()
    };
    let replica = node.replicas.start_replica(request).await.unwrap().into_inner();
    assert!(replica.state() == pb::State::Running && replica.fresh, "{replica:?}");
    assert!(!node.is_admitted(1, "e1").await, "let in without a promote");

    node.promote(1, "e1").await.unwrap();
    assert!(node.is_admitted(1, "e1").await, "not let in after its promote");
    node.promote(2, "e2").await.unwrap();
    assert!(!node.is_admitted(1, "e1").await, "an older engine is let in");
    assert!(node.is_admitted(2, "e2").await);
    assert_eq!(node.promote(1, "e1").await.unwrap_err().code(), Code::Aborted);
    assert_eq!(node.promote(2, "other").await.unwrap_err().code(), Code::Aborted);

    // After kill -9, the data plane restarts with an empty allow-list.
    let pid = pid(node.dir.path()).unwrap();
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).unwrap();
    let first = info.data_plane_incarnation.clone();
    let second =
        node.info("restarted", |i| !i.data_plane_incarnation.is_empty() && i.data_plane_incarnation != first).await;
    assert_eq!(second.data_plane_restarts, 1);
    node.running().await;
    assert!(!node.is_admitted(2, "e2").await, "let in after a restart without a promote");
    node.promote(2, "e2").await.unwrap();
    assert!(node.is_admitted(2, "e2").await);

    // A new agent adopts the process and keeps the admitted engine.
    node.shutdown.cancel();
    let (shutdown, channel) = run_agent(node.dir.path(), &node.program, node.address).await;
    node.shutdown = shutdown;
    node.disks = pb::disks_client::DisksClient::new(channel.clone());
    node.replicas = pb::replicas_client::ReplicasClient::new(channel.clone());
    node.events = pb::events_client::EventsClient::new(channel);
    let adopted = node.info("adopted", |info| !info.data_plane_incarnation.is_empty()).await;
    assert_eq!(adopted.data_plane_incarnation, second.data_plane_incarnation);
    assert_eq!(node.running().await.activated_epoch, 2);
    assert!(node.is_admitted(2, "e2").await);
}

async fn finish(mut node: Node) {
    let remove = pb::RemoveDiskRequest { name: "d".to_owned(), release: false };
    let held = node.disks.remove_disk(remove.clone()).await.unwrap_err();
    assert!(held.code() == Code::FailedPrecondition && held.message().contains("v-r-1"), "{held}");
    let request = pb::DeleteReplicaRequest { name: "v-r-1".to_owned(), disk: "d".to_owned(), record: None };
    node.replicas.delete_replica(request).await.unwrap();
    assert_eq!(std::fs::read_dir(node.dir.path().join("run/replicas")).unwrap().count(), 0);
    let uuid = node.put_disk(true, "").await.uuid;
    node.disks.remove_disk(remove.clone()).await.unwrap();
    // The lvstore remains, and is imported instead of being formatted again.
    assert!(node.put_disk(true, "NotEmpty").await.message.contains(&uuid));
    assert_eq!(node.put_disk(false, "LvstoreFound").await.uuid, uuid);
    let named = pb::PutDiskRequest { uuid: uuid.clone(), ..node.disk(false) };
    assert_eq!(node.put(named, "").await.uuid, uuid);
    node.disks.remove_disk(remove).await.unwrap();
    node.shutdown.cancel();
    assert!(stop_data_plane(&node.dir.path().join("run"), Duration::from_secs(20)).await);
    std::fs::remove_file(node.dir.path().join("run/data-plane.pid")).unwrap();
}
