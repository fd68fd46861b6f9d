//! Agents that speak the real protocol over a model: disks, replicas and engines as plain state.
//!
//! The model knows the record's rules and no more. An engine raises the epoch and keeps the members that it reaches, puts those
//! out that it loses, and takes in what it was given to rebuild; all by compare-and-swap at the API. Tests change a [`Machine`]
//! as they like; whoever watches is told what differs then, and engines draw their conclusions.
//!
//! *What it checks.* Data that a record names must not be deleted (rule 22): that is kept among the [`Machine::violations`].

mod engines;
mod services;
mod storage;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use addax_api::{NAMESPACE, Volume};
use addax_manager::TlsFiles;
use addax_proto::engine_v1 as pb;
use kube::{Api, Client};
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::lock;

/// What a node has. Everything but engines is there again after it was down.
#[derive(Clone, Debug, Default)]
pub struct Machine {
    /// Its agent does not answer.
    pub silent: bool,
    /// Its replicas cannot be reached, and its engines do nothing.
    pub cut_off: bool,
    /// Its engines' rebuilds do not end.
    pub slow_rebuilds: bool,
    /// The agent.
    pub info: pb::Info,
    /// By name.
    pub disks: BTreeMap<String, pb::Disk>,
    /// By name.
    pub replicas: BTreeMap<String, pb::Replica>,
    /// By volume.
    pub engines: BTreeMap<String, pb::Engine>,
    /// What a trim comes to.
    pub trim: pb::Trim,
    /// What a comparison of all copies comes to.
    pub integrity: pb::Integrity,
    /// Images that do not come up.
    pub broken_images: BTreeSet<String>,
    /// Methods that are refused, and how.
    pub refused: BTreeMap<&'static str, tonic::Code>,
    /// The methods that were called.
    pub calls: Vec<&'static str>,
    /// What no manager may ask for, and one did.
    pub violations: Vec<String>,
}

/// All machines of a cluster; clones are the same ones. Replicas of other agents than these are always reached.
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
    /// Engines of a node do one thing at a time.
    turn: Arc<tokio::sync::Semaphore>,
}

impl Fleet {
    /// No machines yet, with that arbiter.
    pub fn new(client: Client) -> Self {
        Self { machines: Arc::default(), changed: watch::Sender::new(()), volumes: Api::namespaced(client, NAMESPACE) }
    }

    /// Starts the agent of a node, for as long as the runtime lives; where it listens.
    pub async fn add(&self, node: &str, tls: &TlsFiles) -> anyhow::Result<SocketAddr> {
        self.change(node, |machine| {
            machine.info = pb::Info {
                node: node.to_owned(),
                version: env!("CARGO_PKG_VERSION").to_owned(),
                data_plane: "model".to_owned(),
                data_plane_incarnation: "1".to_owned(),
                has_mirror: true,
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

    /// Looks at a machine.
    pub fn look<T>(&self, node: &str, look: impl FnOnce(&Machine) -> T) -> T {
        look(lock(&self.machines).entry(node.to_owned()).or_default())
    }

    /// Changes a machine.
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

    fn change_replica(&self, name: &str, change: impl FnOnce(&mut pb::Replica)) {
        lock(&self.machines).values_mut().find_map(|machine| machine.replicas.get_mut(name)).map(change);
        self.changed.send_replace(());
    }
}

impl Agent {
    fn change<T>(&self, change: impl FnOnce(&mut Machine) -> T) -> T {
        self.fleet.change(&self.node, change)
    }
}

impl Machine {
    /// A process becomes another image, if that comes up.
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

/// Where a modelled subsystem is said to be.
pub fn address(nqn: String) -> Option<pb::Address> {
    Some(pb::Address { traddr: "127.0.0.1".to_owned(), trsvcid: 4420, nqn })
}

type Answer<T> = Result<T, tonic::Status>;
