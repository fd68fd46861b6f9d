//! The share server, which exports the file systems of ShareManagers over NFS (ADR 48).
//!
//! [`plan`] elects one node for each share. On that node, a [`server`] thread stages the volume and runs [`ganesha`]. This
//! module connects the two to the API. It never accesses a volume, so blocked I/O cannot delay a heartbeat.
//!
//! *Failures.* A server continues while the API server is unavailable, and that time does not count against its heartbeat.

mod acl;
mod connections;
mod filter;
mod ganesha;
mod passphrase;
mod plan;
mod preload;
mod recovery;
mod server;

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use addax_api::access::Frontend;
use addax_api::{Node, ResourceExt, ShareManager};
use addax_host::record;
use addax_host::steps::{Passphrases, Steps};
use futures::StreamExt;
use kube::runtime::{WatchStreamExt, reflector, watcher};
use serde_json::json;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};
use zeroize::Zeroizing;

use self::connections::LastServer;
use self::passphrase::PassphraseFile;
use self::plan::{Local, Phase, Step};
use self::server::Server;
use crate::error::to_status;
use crate::locks::Locks;
use crate::objects::Objects;
use crate::{Map, Result};

const TICK: Duration = Duration::from_secs(1);
const STEP_TIMEOUT: Duration = Duration::from_secs(8);
/// Time that an exiting plugin spends on handing its shares over.
const EXIT_TIMEOUT: Duration = Duration::from_secs(25);
/// Time for which a failure makes this node a less suitable server.
const FAILURE_MEMORY: Duration = Duration::from_secs(300);

/// The share server of a node plugin, which may be disabled.
#[derive(Clone)]
pub struct Shares(Option<Arc<Context>>);

struct Context {
    node: String,
    objects: Objects,
    locks: Locks,
    /// These steps have their own state directory, because a node can be the server and a client of one volume.
    steps: Arc<Steps>,
}

/// What this node remembers about a share.
struct Tracked {
    server: Option<Server>,
    last_server: LastServer,
    uid: Option<String>,
    heartbeat: i64,
    heartbeat_at: Instant,
    wanted_at: Instant,
    failed_at: Option<Instant>,
}

impl Tracked {
    fn new(server: Option<Server>) -> Self {
        let now = Instant::now();
        let last_server = LastServer::default();
        Self { server, last_server, uid: None, heartbeat: 0, heartbeat_at: now, wanted_at: now, failed_at: None }
    }

    fn observe(&mut self, share: Option<&ShareManager>) {
        let Some(share) = share else { return };
        let heartbeat = share.status.as_ref().map_or(0, |status| status.heartbeat);
        if heartbeat != self.heartbeat || share.uid() != self.uid {
            self.uid = share.uid();
            self.heartbeat = heartbeat;
            self.heartbeat_at = Instant::now();
        }
        if !plan::is_wanted(share) {
            self.wanted_at = Instant::now();
        }
    }

    fn view<'a>(&self, node: &Local<'a>) -> Local<'a> {
        Local {
            phase: self.server.as_ref().map_or(Phase::Absent, Server::phase),
            silence: self.heartbeat_at.elapsed(),
            demand: self.wanted_at.elapsed(),
            has_failed: self.failed_at.is_some_and(|at| at.elapsed() < FAILURE_MEMORY),
            ..node.clone()
        }
    }
}

impl Shares {
    /// Creates the share server. It is disabled without a `directory`, or if the node cannot attach volumes.
    pub fn new(
        directory: Option<PathBuf>,
        node: &str,
        steps: &Steps,
        objects: &Objects,
        locks: &Locks,
    ) -> io::Result<Self> {
        let Some(directory) = directory.filter(|_| steps.can.frontend != Frontend::None) else { return Ok(Self(None)) };
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
        let state = directory.canonicalize()?;
        let steps = Arc::new(Steps { host: steps.host.clone(), cluster: steps.cluster.clone(), can: steps.can, state });
        Ok(Self(Some(Arc::new(Context {
            node: node.to_owned(),
            objects: objects.clone(),
            locks: locks.clone(),
            steps,
        }))))
    }

    /// Keeps the passphrases of a NodeStageVolume request, so that this node can serve the encrypted volume.
    pub fn store_passphrases(&self, volume: &str, secrets: &Map) -> Result<()> {
        Passphrases::of(secrets).map_err(to_status)?;
        let Some(context) = &self.0 else { return Ok(()) };
        let text = Zeroizing::new(serde_json::to_string(secrets).map_err(io::Error::from)?);
        addax_credentials::client::replace(&context.steps.state, &context.passphrase_file(volume).path, &text)
            .map_err(|error| Status::internal(format!("cannot store the passphrase of volume {volume}: {error}")))
    }

    /// Returns the steps with which the share server has staged the volume, if it has.
    pub fn steps_of(&self, volume: &str) -> Option<Arc<Steps>> {
        self.0.as_ref().map(|context| context.steps.clone()).filter(|steps| record::file(&steps.state, volume).exists())
    }

    /// Serves shares until `shutdown`, and then hands them over to other nodes.
    pub async fn run(&self, shutdown: &CancellationToken) {
        let Some(context) = &self.0 else { return shutdown.cancelled().await };
        let (cache, writer) = reflector::store();
        let events = watcher(context.objects.api::<ShareManager>(), watcher::Config::default());
        let watch = events.default_backoff().reflect(writer).for_each(|event| {
            if let Err(error) = event {
                tracing::warn!(%error, "cannot watch ShareManagers");
            }
            std::future::ready(())
        });
        let deadline = async {
            shutdown.cancelled().await;
            tokio::time::sleep(EXIT_TIMEOUT).await;
        };
        tokio::select! {
            () = watch => {}
            () = deadline => {}
            () = context.reconcile_all(&cache, shutdown) => {}
        }
    }
}

impl Context {
    fn passphrase_file(&self, volume: &str) -> PassphraseFile {
        PassphraseFile::new(&self.steps.state, volume)
    }

    async fn reconcile_all(self: &Arc<Self>, cache: &reflector::Store<ShareManager>, shutdown: &CancellationToken) {
        let mut all = BTreeMap::new();
        // An earlier process may have left volumes mounted.
        for name in record::volumes(&self.steps.state).unwrap_or_default() {
            all.insert(name.clone(), Tracked::new(Server::start(self.clone(), &name, None).ok()));
        }
        shutdown.run_until_cancelled(cache.wait_until_ready()).await;
        loop {
            let mut shares: BTreeMap<_, _> = cache.state().into_iter().map(|one| (one.name_any(), one)).collect();
            // The name becomes part of paths and of the NFS server's configuration.
            shares.retain(|name, _| addax_api::name::validate_volume_name(name).is_ok());
            for name in shares.keys() {
                all.entry(name.clone()).or_insert_with(|| Tracked::new(None));
            }
            let load = all.values().filter(|one| one.server.is_some()).count() as u64;
            let node = Local { node: &self.node, load, is_exiting: shutdown.is_cancelled(), ..Local::default() };
            if node.is_exiting && load == 0 {
                return;
            }
            let mut steps = Vec::new();
            for (name, tracked) in &mut all {
                steps.push(self.reconcile(name, shares.get(name).map(Arc::as_ref), tracked, node.clone()));
            }
            futures::future::join_all(steps).await;
            all.retain(|name, one| {
                shares.contains_key(name) || one.server.is_some() || self.passphrase_file(name).path.exists()
            });
            tokio::time::sleep(TICK).await;
        }
    }

    async fn reconcile(
        self: &Arc<Self>,
        name: &str,
        cached: Option<&ShareManager>,
        tracked: &mut Tracked,
        mut node: Local<'_>,
    ) {
        let status = cached.and_then(|share| share.status.clone()).unwrap_or_default();
        // The cache can lag behind what this node has read or written.
        let current = cached.filter(|share| share.uid() != tracked.uid || status.heartbeat >= tracked.heartbeat);
        tracked.observe(current);
        if let Some((server, share)) = tracked.server.as_ref().zip(current) {
            server.set_clients(&share.spec.clients);
        }
        if let Some(service) = cached.and_then(|share| tracked.last_server.observe(share, &self.node)) {
            tokio::spawn(connections::reconnect(service));
        }
        let is_entitled = cached.is_some_and(|share| share.spec.clients.contains_key(&self.node));
        // An optimistic decision from the cache keeps idle nodes from sending requests.
        node.has_passphrase = self.passphrase_file(name).check(is_entitled);
        node.is_ready = true;
        node.is_cordoned = status.draining && status.node_id == self.node;
        if plan::decide(cached, &tracked.view(&node)) == Step::Wait {
            return;
        }
        let stepped = tokio::time::timeout(STEP_TIMEOUT, self.step(name, tracked, node)).await;
        if let Err(error) = stepped.unwrap_or_else(|_| Err(Status::unavailable("the API server did not respond")))
            && error.code() != Code::Aborted
        {
            tracing::warn!(volume = name, "cannot reconcile the share: {}", error.message());
            if tracked.server.is_none() {
                tracked.heartbeat_at = Instant::now();
            }
        }
    }

    async fn step(self: &Arc<Self>, name: &str, tracked: &mut Tracked, mut node: Local<'_>) -> Result<()> {
        let own = self.objects.find::<Node>(&self.node).await?;
        let share = self.objects.find::<ShareManager>(name).await?;
        node.is_ready = own.as_ref().is_some_and(Node::is_operational);
        node.is_cordoned = own.as_ref().is_some_and(Node::is_cordoned);
        tracked.observe(share.as_ref());
        if let Some((server, share)) = tracked.server.as_ref().zip(share.as_ref()) {
            server.set_clients(&share.spec.clients);
        }
        let local = tracked.view(&node);
        match plan::decide(share.as_ref(), &local) {
            Step::Wait => {}
            Step::Start => tracked.server = Some(Server::start(self.clone(), name, share)?),
            Step::Stop => tracked.server.iter().for_each(Server::stop),
            Step::Forget => {
                tracked.failed_at = (local.phase != Phase::Stopped).then(Instant::now);
                tracked.server.take_if(|server| server.has_exited());
            }
            Step::Write(status) => {
                let version = share.and_then(|share| share.resource_version());
                let patch = json!({"metadata": {"resourceVersion": version}, "status": status});
                let written = self.objects.patch_status::<ShareManager>(name, patch).await?;
                tracked.observe(Some(&written));
            }
        }
        Ok(())
    }
}
