//! Simulated agents that serve the real gRPC protocol. Disks, replicas and engines are plain in-memory state.
//!
//! The model implements only the rules of the membership record. An engine raises the epoch, keeps the in-sync replicas
//! that it can reach, ejects those that it loses, and adds its rebuild targets, always by compare-and-swap at the API
//! server. Tests may change a [`Machine`] freely: watchers receive the differences, and engines react to them.
//!
//! *Checks.* A replica that is listed in a membership record must not be deleted (deletion, rule 22). Such deletions
//! are recorded in [`Machine::violations`].

mod engines;
mod services;
mod storage;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use addax_api::{NAMESPACE, Volume};
use addax_manager::AgentTls;
use addax_proto::engine_v1 as pb;
use kube::{Api, Client};
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::lock;

/// State of a simulated node. Everything except engines survives a restart of the node.
#[derive(Clone, Debug, Default)]
pub struct Machine {
    /// The agent does not respond.
    pub silent: bool,
    /// The node's replicas are unreachable, and its engines make no progress.
    pub cut_off: bool,
    /// Rebuilds on this node's engines never complete.
    pub slow_rebuilds: bool,
    /// The latest request for probes; `None` if the agent does not probe. A link is lost while either node is cut off.
    pub probes: Option<pb::Probes>,
    /// Information that the agent reports about itself.
    pub info: pb::Info,
    /// Disks by name.
    pub disks: BTreeMap<String, pb::Disk>,
    /// Replicas by name.
    pub replicas: BTreeMap<String, pb::Replica>,
    /// Engines by volume name.
    pub engines: BTreeMap<String, pb::Engine>,
    /// Standby paths by volume name.
    pub paths: BTreeMap<String, pb::Path>,
    /// Result that a trim reports.
    pub trim: pb::Trim,
    /// Result that a scrub reports.
    pub integrity: pb::Integrity,
    /// Images that fail to start.
    pub broken_images: BTreeSet<String>,
    /// RPC methods that fail, with their status codes.
    pub refused: BTreeMap<&'static str, tonic::Code>,
    /// Log of the RPC methods that were called.
    pub calls: Vec<&'static str>,
    /// Forbidden requests that a manager has made.
    pub violations: Vec<String>,
}

/// All simulated nodes of a cluster. Clones share their state. Replicas on agents outside the fleet are always
/// reachable.
#[derive(Clone)]
pub struct Fleet {
    machines: Arc<Mutex<BTreeMap<String, Machine>>>,
    changed: watch::Sender<()>,
    volumes: Api<Volume>,
}

#[derive(Clone)]
struct Agent {
    fleet: Fleet,
    node: String,
    /// Serializes the operations of the node's engines.
    turn: Arc<tokio::sync::Semaphore>,
}

impl Fleet {
    /// Creates an empty fleet that keeps membership records in the API server behind `client`.
    pub fn new(client: Client) -> Self {
        Self { machines: Arc::default(), changed: watch::Sender::new(()), volumes: Api::namespaced(client, NAMESPACE) }
    }

    /// Starts a node's agent and returns its listen address. The agent runs until the runtime shuts down.
    pub async fn add(&self, node: &str, tls: &AgentTls) -> anyhow::Result<SocketAddr> {
        self.change(node, |machine| {
            machine.info = pb::Info {
                node: node.to_owned(),
                version: env!("CARGO_PKG_VERSION").to_owned(),
                data_plane: "model".to_owned(),
                host_listener: Some(pb::HostListener {
                    traddr: "127.0.0.1".to_owned(),
                    trsvcid: 4420,
                    discovery_port: 4420,
                }),
                data_plane_incarnation: "1".to_owned(),
                image_state: Some(pb::ImageState::default()),
                ..pb::Info::default()
            };
        });
        let agent =
            Agent { fleet: self.clone(), node: node.to_owned(), turn: Arc::new(tokio::sync::Semaphore::new(1)) };
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        tokio::spawn(agent.clone().run_engines());
        services::serve(agent, listener, tls)?;
        Ok(address)
    }

    /// Reads the state of a node.
    pub fn look<T>(&self, node: &str, look: impl FnOnce(&Machine) -> T) -> T {
        look(lock(&self.machines).entry(node.to_owned()).or_default())
    }

    /// Changes the state of a node and notifies watchers.
    pub fn change<T>(&self, node: &str, change: impl FnOnce(&mut Machine) -> T) -> T {
        let result = change(lock(&self.machines).entry(node.to_owned()).or_default());
        self.changed.send_replace(());
        result
    }

    fn reaches(&self, replica: &str) -> bool {
        let is_lost = |machine: &Machine| {
            machine.replicas.get(replica).is_some_and(|found| machine.cut_off || found.state() != pb::State::Running)
        };
        !lock(&self.machines).values().any(is_lost)
    }

    /// The results of a node's probes, which are always current.
    fn probe(&self, node: &str) -> Option<pb::Reach> {
        let machines = lock(&self.machines);
        let probes = machines.get(node)?.probes.clone()?;
        let is_cut_off = |node: &str| machines.get(node).is_some_and(|machine| machine.cut_off);
        let links = probes.peers.iter().map(|peer| {
            let is_lost = is_cut_off(node) || is_cut_off(&peer.node);
            let state = if is_lost { pb::LinkState::Unreachable } else { pb::LinkState::Reached };
            pb::PeerLink { node: peer.node.clone(), state: state.into() }
        });
        let links = links.collect();
        Some(pb::Reach { address: format!("{node}:4420"), links, completed_round: probes.round, probes: Some(probes) })
    }

    fn change_replica(&self, name: &str, change: impl FnOnce(&mut pb::Replica)) {
        lock(&self.machines).values_mut().find_map(|machine| machine.replicas.get_mut(name)).map(change);
        self.changed.send_replace(());
    }
}

impl Agent {
    fn change<T>(&self, change: impl FnOnce(&mut Machine) -> T) -> T {
        self.fleet.change(&self.node, change)
    }

    async fn set_probes(self, request: pb::Probes) -> RpcResult<pb::SetProbesResponse> {
        self.change(|machine| machine.probes = machine.probes.take().and(Some(request)));
        Ok(pb::SetProbesResponse {})
    }
}

impl Machine {
    /// Switches a process to another image, unless that image fails to start.
    fn replace(&self, program: Option<pb::ImageState>, wanted: String) -> pb::ImageState {
        match self.broken_images.contains(&wanted) {
            true => pb::ImageState {
                error: format!("'{wanted}' was given up"),
                desired: wanted,
                ..program.unwrap_or_default()
            },
            false => pb::ImageState {
                running: wanted.clone(),
                last_known_good: wanted.clone(),
                desired: wanted,
                error: String::new(),
            },
        }
    }
}

/// Returns the address that is reported for a simulated subsystem.
pub fn address(nqn: String) -> Option<pb::Address> {
    Some(pb::Address { traddr: "127.0.0.1".to_owned(), trsvcid: 4420, nqn })
}

type RpcResult<T> = Result<T, tonic::Status>;
