//! Connections to the agents whose InstanceManager this manager owns, with one event stream each.
//!
//! *Invariant.* A stream is held for an InstanceManager exactly while this manager owns it and its own lease is valid.
//! When ownership is lost, the stream is closed and the agent's view is removed from the cache.
//!
//! After a change of the agent's port, the manager tries the configured and the former address of its own agent. Calls go
//! to the address that last delivered a stream.
//!
//! *Failures.* Calls have deadlines. A failed call is recorded in the view, where plans can see it.

mod call;
mod devices;
mod stream;
mod view;

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use addax_credentials::control_plane::{Channel, identified};
use addax_credentials::tls::AgentTls;
use addax_plan::model::action::{AgentCall, Key, Kind};
use addax_plan::model::observed::{Observed, Tabled};
use addax_plan::ownership::{self, Verdict};
use addax_proto::engine_v1 as pb;
use jiff::Timestamp;
use pb::data_planes_client::DataPlanesClient;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::transport::Endpoint;
use tonic::{Code, Status};

use crate::datastore::{AgentInstance, Datastore, Refusal};

/// Deadline for establishing a connection.
const CONNECT_DEADLINE: Duration = Duration::from_secs(5);
/// Deadline for collecting the state of the data planes.
const DIAGNOSE_DEADLINE: Duration = Duration::from_secs(30);
/// Keep-alive interval of an idle connection. `PROBE_DEADLINE` is the keep-alive timeout.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
const PROBE_DEADLINE: Duration = Duration::from_secs(5);

/// The connections.
#[derive(Debug)]
pub(crate) struct Agents {
    store: Arc<Datastore>,
    tls: Option<AgentTls>,
    open: Mutex<HashMap<String, Open>>,
}

#[derive(Debug)]
struct Open {
    address: String,
    /// The channel to `address`, followed by the one to the agent's former address if it has one.
    routes: Vec<Route>,
    stream: JoinHandle<()>,
}

/// An address at which an agent may listen.
#[derive(Clone, Debug)]
struct Route {
    address: String,
    channel: Channel,
}

impl Drop for Open {
    fn drop(&mut self) {
        self.stream.abort();
    }
}

/// Why a call to an agent failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    /// There is no connection.
    #[error("node {node}: this manager is not connected to the node's agent")]
    NotConnected {
        /// The node.
        node: String,
    },
    /// The agent returned an error or did not respond.
    #[error("node {node}: the agent returned {:?}: {}", .status.code(), .status.message())]
    Refused {
        /// The node.
        node: String,
        /// The gRPC status.
        status: Box<Status>,
    },
}

impl Agents {
    /// Validates the certificates without connecting to any agent.
    pub(crate) fn new(store: Arc<Datastore>, tls: Option<AgentTls>) -> Result<Self, tonic::transport::Error> {
        let agents = Self { store, tls, open: Mutex::default() };
        agents.endpoint("node", "127.0.0.1:1")?;
        Ok(agents)
    }

    /// Opens and closes streams as ownership changes, until `shutdown`.
    pub(crate) async fn run(self: Arc<Self>, shutdown: CancellationToken) {
        loop {
            let wanted = self.store.read_now(wanted);
            self.sync_streams(&wanted).await;
            tokio::select! {
                () = shutdown.cancelled() => break,
                () = self.store.agents_changed.notified() => {}
            }
        }
        self.sync_streams(&BTreeMap::new()).await;
    }

    async fn sync_streams(&self, wanted: &BTreeMap<String, String>) {
        let gone: Vec<(String, Open)> =
            self.lock().extract_if(|node, open| wanted.get(node) != Some(&open.address)).collect();
        for (node, mut open) in gone {
            tracing::info!(node, "closing the agent's event stream");
            open.stream.abort();
            // The task must finish before the view is removed, or it could insert the view again.
            let _ = (&mut open.stream).await;
            self.store.agent_left(&node);
        }
        let this_node = self.store.read(|observed| observed.this_node.name.clone());
        let former = self.store.read(Observed::former_agent_address);
        let mut open = self.lock();
        for (node, address) in wanted {
            if open.contains_key(node) {
                continue;
            }
            let mut routes = Vec::new();
            for address in std::iter::once(address).chain(former.as_ref().filter(|_| *node == this_node)) {
                match self.endpoint(node, address) {
                    Ok(endpoint) => {
                        routes.push(Route { address: address.clone(), channel: identified(endpoint.connect_lazy()) });
                    }
                    Err(error) => tracing::error!(node, address, %error, "the agent's address is invalid"),
                }
            }
            let stream = tokio::spawn(stream::follow(self.store.clone(), node.clone(), routes.clone()));
            open.insert(node.clone(), Open { address: address.clone(), routes, stream });
        }
    }

    /// Calls an agent, and records the response or the failure in the cache.
    pub(crate) async fn call(&self, node: &str, call: &AgentCall) -> Result<(), CallError> {
        let channel = self.channel(node)?;
        let target = call.target();
        // Take the mark before the call, so that a response that the stream has already superseded is discarded.
        let mark = self.store.agent_mark(node, &AgentInstance::of(&target));
        match call::call(&self.store, node, channel, call).await {
            Ok(change) => {
                self.store.agent_call_succeeded(node, &target, mark, change);
                Ok(())
            }
            Err(status) => {
                let refusal = Refusal {
                    message: status.message(),
                    over: status.code() == Code::FailedPrecondition,
                    no_space: status.code() == Code::ResourceExhausted,
                    corrupt: status.code() == Code::DataLoss,
                };
                self.store.agent_call_failed(node, &target, refusal, Timestamp::now());
                Err(CallError::Refused { node: node.to_owned(), status: Box::new(status) })
            }
        }
    }

    /// The I/O statistics of the node's engines.
    pub(crate) async fn io_stats(&self, node: &str) -> Result<pb::GetIoStatsResponse, CallError> {
        within(node, PROBE_DEADLINE, DataPlanesClient::new(self.channel(node)?).get_io_stats(pb::GetIoStatsRequest {}))
            .await
    }

    /// State and logs of the node's data planes.
    pub(crate) async fn diagnose(&self, node: &str) -> Result<pb::DiagnoseResponse, CallError> {
        within(node, DIAGNOSE_DEADLINE, DataPlanesClient::new(self.channel(node)?).diagnose(pb::DiagnoseRequest {}))
            .await
    }

    fn channel(&self, node: &str) -> Result<Channel, CallError> {
        let used = self.store.read(|observed| observed.agents.get(node).map(|agent| agent.address.clone()));
        self.lock()
            .get(node)
            .and_then(|open| open.routes.iter().find(|route| used.as_ref().is_none_or(|used| *used == route.address)))
            .map(|route| route.channel.clone())
            .ok_or_else(|| CallError::NotConnected { node: node.to_owned() })
    }

    fn endpoint(&self, node: &str, address: &str) -> Result<Endpoint, tonic::transport::Error> {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let endpoint = Endpoint::from_shared(format!("{scheme}://{address}"))?
            .connect_timeout(CONNECT_DEADLINE)
            .http2_keep_alive_interval(PROBE_INTERVAL)
            .keep_alive_timeout(PROBE_DEADLINE)
            .tcp_nodelay(true);
        match &self.tls {
            Some(tls) => endpoint.tls_config(tls.client(node)),
            None => Ok(endpoint),
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, Open>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn within<T>(
    node: &str,
    deadline: Duration,
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, CallError> {
    let answer = tokio::time::timeout(deadline, call)
        .await
        .unwrap_or_else(|_| Err(Status::deadline_exceeded("no response before the deadline")));
    answer
        .map(tonic::Response::into_inner)
        .map_err(|status| CallError::Refused { node: node.to_owned(), status: Box::new(status) })
}

/// The nodes whose agents this manager should be connected to, with their addresses.
fn wanted(observed: &Observed, now: Timestamp) -> BTreeMap<String, String> {
    let this = &observed.this_node;
    let mine = |node: &str| ownership::verdict(observed, &Key::new(Kind::InstanceManager, node), now) == Verdict::Mine;
    let mut wanted = BTreeMap::new();
    for object in observed.instance_managers.iter() {
        let name = object.reference().name;
        let address = if name == this.name {
            this.agent_address.clone()
        } else {
            object.status.as_ref().map(|status| status.address.clone()).unwrap_or_default()
        };
        if observed.is_alive(&this.name, now) && !address.is_empty() && mine(&name) {
            wanted.insert(name, address);
        }
    }
    wanted
}
