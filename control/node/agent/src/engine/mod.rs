//! Engines: the volumes that this node serves.
//!
//! [`Engines`] runs one owner task (see `owner`) per volume that a manager has requested. It persists the desired state
//! and wakes the owners on data-plane events.
//!
//! ```text
//! StartEngine ─▶ owner ─▶ open (record, epoch+1, fence, CAS, attach, mirror) ─▶ export ─▶ membership, hosts, replicas
//!                  ▲                                                                │
//!                  └── data plane restarted, and the record is still this agent's ──┘
//! ```
//! *Invariants.* Each volume has one owner. A manager's request is durable before work on it starts. The agent reopens
//! a volume on its own only if the membership record names one of its engines. Otherwise, another node has taken over.
//! If the record cannot be read, the agent continues the epoch from its `log`.
//!
//! *Failures.* Calls return [`AgentError`]. An engine's status message gives the reason for its state.

mod build;
mod checkpoints;
mod device;
mod events;
mod evidence;
mod facts;
mod frontend;
mod loads;
mod log;
mod membership;
mod open;
mod owner;
pub(crate) mod paths;
mod recover;
mod reverted;
mod stats;
mod trim;

pub use build::volume_of;
pub use evidence::Evidence;
pub use loads::{Fill, Gate, LoadChange};
pub use paths::Paths;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use addax_api::access::Frontend;
use addax_api::facts::{Binding, PartialRestore, VolumeFacts};
use addax_api::name;
use addax_proto::engine_v1 as pb;
use engine_rpc::request::Verdict;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::error::{AgentError, blocking};
use crate::hub::Hub;
use crate::job_export::JobExport;
use crate::keys::Keys;
use crate::machine::Machine;
use crate::membership_store::MembershipStore;
use crate::replica::{Peers, check_size};
use crate::rpc::MirrorOptions;
use crate::state::slots::SlotsError;
use crate::state::{AccessPolicy, BootFiles, DesiredEngine, DesiredMember, EngineStore};
use crate::supervise::PlaneStatus;
use crate::supervise::isolated::Isolator;
use owner::{Command, EngineOwner};

/// Maximum number of queued calls per engine.
const QUEUE_MAX: usize = 16;
/// Deadline of a call. Closing drains and flushes first; see `owner::CLOSE_DEADLINE`.
const CALL_DEADLINE: Duration = Duration::from_secs(90);
/// Maximum number of replicas per volume.
const MEMBERS_MAX: usize = mirror_core::LEGS_MAX;
/// Maximum length of the ID of a verification or trim, in bytes.
const ID_MAX: usize = 64;
/// Maximum number of hosts on an allow-list.
const HOSTS_MAX: usize = 128;

/// Minimum interval between rebuild progress reports. Reporting every step would flood the API server.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// A request to revert a volume to a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RevertRequest {
    /// The snapshot.
    pub snapshot: Uuid,
    /// ID of the new head. It must not have been used before.
    pub head: Uuid,
    /// Replicas that have the snapshot.
    pub holders: BTreeSet<String>,
    /// Where in the volume's history the request was accepted. `None` makes the revert unconditional.
    pub accepted: Option<Binding>,
}

/// A restore that may write to a volume.
#[derive(Debug)]
pub struct BegunRestore {
    /// The facts before the restore, which tell what the volume holds.
    pub before: VolumeFacts,
    /// Whether the restore replaces the contents of an existing volume.
    pub is_in_place: bool,
    /// The generation of the contents that the restore writes.
    pub generation: u64,
}

/// The replicas whose data equals the volume's, while no resynchronization is pending.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettledReplicas {
    /// The epoch and the configuration number, one of which changes whenever a replica leaves or returns.
    pub version: (u64, u64),
    pub replicas: Vec<String>,
}

/// Replicas that may still have a snapshot, each with the deletion error.
pub type FailedDeletions = Vec<(String, AgentError)>;

/// State shared by the owner tasks of all engines.
#[derive(Clone, Debug)]
pub struct EngineContext {
    /// The data plane.
    pub plane: watch::Receiver<PlaneStatus>,
    /// The hub to which changes are published.
    pub hub: Hub,
    /// NVMe/TCP listen address of the data plane.
    pub data_address: SocketAddr,
    /// Starts dedicated processes for isolated volumes. `None` if the data plane is managed externally.
    pub isolator: Option<Isolator>,
    /// The membership store.
    pub membership_store: Arc<dyn MembershipStore>,
    /// Holds the engines' update logs.
    pub boot_files: BootFiles,
    /// The evidence of rollbacks that the membership store may lack.
    pub evidence: Evidence,
    /// The agents of replicas.
    pub peers: Peers,
    /// The standby paths, which engines take over.
    pub paths: Paths,
    /// This machine.
    pub machine: Machine,
    /// Stops the owner tasks.
    pub shutdown: CancellationToken,
}

/// Notifications for the tasks of one engine.
#[derive(Debug, Default)]
struct Signals {
    /// The mirror may have a pending membership update.
    updates: Notify,
    /// The mirror may have checkpoints that the membership record lacks.
    checkpoints: Notify,
    /// A host may have connected or disconnected.
    connections: Notify,
    /// The owner should refresh the engine's state.
    changes: Notify,
    state: Mutex<SignalState>,
}

#[derive(Debug, Default)]
struct SignalState {
    stale: bool,
    progress: BTreeMap<String, (u64, u64)>,
    progress_reported: Option<Instant>,
    trim: Option<pb::Trim>,
    /// The hosts that are connected to the open volume.
    connected: BTreeSet<String>,
}

impl Signals {
    fn lock(&self) -> std::sync::MutexGuard<'_, SignalState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn stale(&self) {
        self.lock().stale = true;
        self.changes.notify_one();
    }

    fn set_connected(&self, hosts: BTreeSet<String>) {
        self.lock().connected = hosts;
        // Even if the hosts are the same, one of them may have replaced an outdated device.
        self.changes.notify_one();
    }

    fn set_progress(&self, replica: &str, copied: u64, total: u64) {
        let mut state = self.lock();
        state.progress.insert(replica.to_owned(), (copied, total));
        let now = Instant::now();
        // A separate event reports the end of a rebuild, so the last progress update can be delayed.
        if state.progress_reported.is_none_or(|last| now.duration_since(last) >= PROGRESS_INTERVAL) {
            state.progress_reported = Some(now);
            self.changes.notify_one();
        }
    }

    /// Returns and clears the pending changes: whether the mirror must be read, and the rebuild progress.
    fn take(&self) -> (bool, BTreeMap<String, (u64, u64)>) {
        let mut state = self.lock();
        (std::mem::take(&mut state.stale), std::mem::take(&mut state.progress))
    }
}

#[derive(Clone, Debug)]
struct Handle {
    commands: mpsc::Sender<Command>,
    /// UUID of the volume's namespace.
    uuid: Uuid,
    /// Status of the engine's dedicated process, if it has one.
    own: Option<watch::Receiver<PlaneStatus>>,
    signals: Arc<Signals>,
}

/// The durable desired state of the engines. Writes block, so they run outside the async worker threads.
#[derive(Clone, Debug)]
struct DesiredStore(Arc<Mutex<EngineStore>>);

impl DesiredStore {
    async fn change<F>(&self, work: F) -> Result<(), AgentError>
    where
        F: FnOnce(&mut EngineStore) -> Result<(), SlotsError> + Send + 'static,
    {
        let store = self.0.clone();
        blocking(move || work(&mut store.lock().unwrap_or_else(PoisonError::into_inner))).await??;
        Ok(())
    }

    async fn put(&self, desired: &DesiredEngine) -> Result<(), AgentError> {
        let desired = desired.clone();
        self.change(move |store| store.put(&desired)).await
    }

    async fn remove(&self, volume: &str) -> Result<(), AgentError> {
        let volume = volume.to_owned();
        self.change(move |store| store.remove(&volume)).await
    }
}

/// The engines of this node; cheap to clone.
#[derive(Clone, Debug)]
pub struct Engines {
    context: EngineContext,
    requests: DesiredStore,
    owners: Arc<Mutex<BTreeMap<String, Handle>>>,
}

impl Engines {
    /// Restores the engines recorded in the store.
    pub fn open(store: EngineStore, context: EngineContext) -> Self {
        let requests: Vec<DesiredEngine> = store.all().cloned().collect();
        if let Some(isolator) = &context.isolator {
            isolator.sweep(&requests.iter().filter_map(|desired| desired.own_port).collect());
        }
        let engines = Self { context, requests: DesiredStore(Arc::new(Mutex::new(store))), owners: Arc::default() };
        for desired in requests {
            engines.spawn(desired, false);
        }
        let status = engines.context.plane.clone();
        let shutdown = engines.context.shutdown.clone();
        let record = engines.context.evidence.clone().keep_recorded(engines.context.membership_store.clone());
        tokio::spawn(shutdown.clone().run_until_cancelled_owned(record));
        tokio::spawn(events::run(engines.clone(), status, shutdown));
        engines
    }

    /// The agents of all replicas.
    pub fn peers(&self) -> Peers {
        self.context.peers.clone()
    }

    /// All engines.
    pub fn list(&self) -> Vec<pb::Engine> {
        let volumes: Vec<String> = self.lock().keys().cloned().collect();
        volumes.iter().filter_map(|volume| self.context.hub.engine(volume)).collect()
    }

    /// One engine.
    ///
    /// # Errors
    /// [`AgentError::NotFound`].
    pub fn get(&self, volume: &str) -> Result<pb::Engine, AgentError> {
        self.context.hub.engine(volume).ok_or_else(|| not_found(volume))
    }

    /// Opens a volume, or updates the replicas and hosts of an existing engine.
    ///
    /// # Errors
    /// See [`AgentError`].
    pub async fn start(&self, request: pb::StartEngineRequest) -> Result<pb::Engine, AgentError> {
        let isolator = request
            .isolated
            .then(|| {
                self.context.isolator.as_ref().ok_or_else(|| {
                    AgentError::Forbidden(
                        "the data plane of this node is managed externally, so a volume cannot have a \
                         dedicated process"
                            .to_owned(),
                    )
                })
            })
            .transpose()?;
        let mut desired = parse_desired(request)?;
        isolator.map_or(Ok(()), |isolator| isolator.images.require(&desired.image))?;
        let volume = desired.volume.clone();
        let known = self.handle(&volume);
        let handle = match known {
            Some(handle) => handle,
            None => {
                if let Some(isolator) = isolator {
                    desired.own_port = Some(isolator.reserve().await?);
                }
                // Persist the request before the owner starts, so that a restarted agent knows about everything the
                // owner creates.
                self.requests.put(&desired).await?;
                self.spawn(desired.clone(), true)
            }
        };
        self.ask(&handle, |reply| Command::Start { desired: Box::new(desired), reply }).await
    }

    /// Writes the changes to the system disk that were made while it was unwritable.
    pub(crate) async fn write_back(&self) -> Result<(), AgentError> {
        self.requests.change(EngineStore::write_back).await
    }

    /// Closes a volume. Succeeds if it has no engine.
    ///
    /// # Errors
    /// See [`AgentError`].
    pub async fn stop(&self, volume: &str) -> Result<pb::Engine, AgentError> {
        let stopped = |epoch| pb::Engine {
            volume: volume.to_owned(),
            state: pb::State::Stopped.into(),
            epoch,
            ..pb::Engine::default()
        };
        let Some(handle) = self.handle(volume) else { return Ok(stopped(0)) };
        self.ask(&handle, |reply| Command::Stop { reply }).await.map(stopped)
    }

    /// Starts a rebuild of a replica.
    ///
    /// # Errors
    /// See [`AgentError`].
    pub async fn add_replica(
        &self,
        volume: &str,
        member: Option<pb::ReplicaEndpoint>,
    ) -> Result<pb::Engine, AgentError> {
        let member = parse_member(member.unwrap_or_default())?;
        let handle = self.handle(volume).ok_or_else(|| not_found(volume))?;
        self.ask(&handle, |reply| Command::AddReplica { member, reply }).await
    }

    /// Removes a replica from a volume.
    ///
    /// # Errors
    /// See [`AgentError`].
    pub async fn remove_replica(&self, volume: &str, replica: &str) -> Result<pb::Engine, AgentError> {
        let handle = self.handle(volume).ok_or_else(|| not_found(volume))?;
        let replica = replica.to_owned();
        self.ask(&handle, |reply| Command::RemoveReplica { replica, reply }).await
    }

    /// Replaces the allow-list and the access policy.
    async fn set_hosts(&self, volume: &str, allowed: pb::AllowedHosts) -> Result<pb::Engine, AgentError> {
        let pb::AllowedHosts { nqns: hosts, access_policy } = allowed;
        check_hosts(&hosts)?;
        let handle = self.handle(volume).ok_or_else(|| not_found(volume))?;
        let access_policy = parse_policy(access_policy)?;
        self.ask(&handle, |reply| Command::SetHosts { hosts, access_policy, reply }).await
    }

    /// Replaces the allowed hosts of an engine, its settings, or both.
    ///
    /// # Errors
    /// See [`AgentError`].
    pub async fn configure(&self, request: pb::ConfigureEngineRequest) -> Result<pb::Engine, AgentError> {
        let pb::ConfigureEngineRequest { volume, settings, hosts } = request;
        let mut engine = None;
        // The hosts come first, because only they can be invalid.
        if let Some(hosts) = hosts {
            engine = Some(self.set_hosts(&volume, hosts).await?);
        }
        match settings {
            Some(settings) => self.change_settings(&volume, settings).await,
            None => engine.map_or_else(|| self.get(&volume), Ok),
        }
    }

    /// Stores the settings of an engine, and passes them to its mirror.
    async fn change_settings(&self, volume: &str, settings: pb::EngineSettings) -> Result<pb::Engine, AgentError> {
        let handle = self.handle(volume).ok_or_else(|| not_found(volume))?;
        self.ask(&handle, |reply| Command::Configure { settings, reply }).await
    }

    /// Tells an engine when it may eject the replicas that it has lost (the faulty side leaves, rule 34).
    ///
    /// # Errors
    /// See [`AgentError`].
    pub async fn set_verdict(&self, request: pb::SetVerdictRequest) -> Result<pb::Engine, AgentError> {
        let verdict = match request.verdict() {
            pb::Verdict::Eject => Verdict::Eject,
            pb::Verdict::EjectWhenAwaited => Verdict::EjectWhenAwaited,
            pb::Verdict::Unspecified => return Err(invalid("verdict", request.verdict, "1 and 2 are allowed")),
        };
        let handle = self.handle(&request.volume).ok_or_else(|| not_found(&request.volume))?;
        self.ask(&handle, |reply| Command::SetVerdict { round: request.round, verdict, reply }).await
    }

    /// Takes a snapshot of a volume on all of its in-sync replicas.
    ///
    /// # Errors
    /// See [`AgentError`].
    pub async fn snapshot(
        &self,
        volume: &str,
        snapshot: Uuid,
        rank: Option<addax_space::DropRank>,
    ) -> Result<pb::Snapshot, AgentError> {
        let handle = self.handle(volume).ok_or_else(|| not_found(volume))?;
        self.ask(&handle, |reply| Command::Snapshot { snapshot, rank, reply }).await
    }

    /// Reverts a volume to a snapshot; see the proto file.
    ///
    /// # Errors
    /// See [`AgentError`].
    pub async fn revert(&self, volume: &str, request: RevertRequest) -> Result<pb::RevertedVolume, AgentError> {
        let handle = self.handle(volume).ok_or_else(|| not_found(volume))?;
        self.ask(&handle, |reply| Command::Revert { request, reply }).await
    }

    /// Deletes a snapshot from all replicas of a volume. Returns the replicas that may still have it.
    ///
    /// # Errors
    /// See [`AgentError`].
    pub async fn delete_snapshot(&self, volume: &str, snapshot: Uuid) -> Result<FailedDeletions, AgentError> {
        let handle = self.handle(volume).ok_or_else(|| not_found(volume))?;
        self.ask(&handle, |reply| Command::DeleteSnapshot { snapshot, reply }).await
    }

    /// Expands a volume and returns its new size.
    ///
    /// # Errors
    /// See [`AgentError`].
    pub async fn expand(&self, volume: &str, size: u64) -> Result<u64, AgentError> {
        check_size(size)?;
        let handle = self.handle(volume).ok_or_else(|| not_found(volume))?;
        self.ask(&handle, |reply| Command::Expand { size, reply }).await
    }

    /// Starts a comparison of all replicas of a volume; see the proto file.
    ///
    /// # Errors
    /// See [`AgentError`].
    pub async fn verify(&self, request: pb::VerifyVolumeRequest) -> Result<pb::Engine, AgentError> {
        check_id(&request.id)?;
        let handle = self.handle(&request.volume).ok_or_else(|| not_found(&request.volume))?;
        self.ask(&handle, |reply| Command::Verify { request, reply }).await
    }

    /// Records on the replicas that a restore begins, and exports the volume for it as [`Self::export_for_restore`] does.
    pub async fn begin_restore(
        &self,
        volume: &str,
        binding: Binding,
        partial: PartialRestore,
    ) -> Result<(JobExport, BegunRestore), AgentError> {
        let handle = self.handle(volume).ok_or_else(|| not_found(volume))?;
        self.ask(&handle, |reply| Command::BeginRestore { binding, partial, reply }).await
    }

    /// Records on the replicas that the restore of this generation is durable.
    pub async fn finish_restore(&self, volume: &str, generation: u64) -> Result<(), AgentError> {
        let handle = self.handle(volume).ok_or_else(|| not_found(volume))?;
        self.ask(&handle, |reply| Command::FinishRestore { generation, reply }).await
    }

    /// Exports a volume that no host has ever used for writing, and ends any earlier restore. The connection is closed
    /// before a host is admitted, and when the mirror stops.
    pub async fn export_for_restore(&self, volume: &str) -> Result<JobExport, AgentError> {
        let handle = self.handle(volume).ok_or_else(|| not_found(volume))?;
        self.ask(&handle, |reply| Command::ExportForRestore { reply }).await
    }

    /// Reads from the mirror which replicas have exactly the volume's data.
    pub async fn settled_replicas(&self, volume: &str) -> Result<SettledReplicas, AgentError> {
        let handle = self.handle(volume).ok_or_else(|| not_found(volume))?;
        self.ask(&handle, |reply| Command::SettledReplicas { reply }).await
    }

    fn spawn(&self, desired: DesiredEngine, asked: bool) -> Handle {
        let mut owners = self.lock();
        if let Some(handle) = owners.get(&desired.volume).filter(|handle| !handle.commands.is_closed()) {
            return handle.clone();
        }
        let (commands, queue) = mpsc::channel(QUEUE_MAX);
        let mut context = self.context.clone();
        let image = watch::Sender::new(desired.image.clone());
        let own = desired.own_port.zip(context.isolator.clone());
        let stop = context.shutdown.child_token();
        if let Some((port, isolator)) = &own {
            context.plane = isolator.supervise(*port, desired.options.reactors, image.subscribe(), &stop);
            context.data_address.set_port(*port);
            tokio::spawn(events::run(self.clone(), context.plane.clone(), stop.clone()));
        }
        let mut plane = context.plane.clone();
        let handle =
            Handle { commands, uuid: desired.uuid, own: own.is_some().then(|| plane.clone()), signals: Arc::default() };
        owners.insert(desired.volume.clone(), handle.clone());
        let claim = desired.own_port.is_none().then(|| context.paths.claim(&desired.volume));
        let owner = EngineOwner::new(desired, asked, context, self.requests.clone(), handle.signals.clone(), image);
        let engines = self.clone();
        tokio::spawn(async move {
            if let Some(claim) = &claim {
                claim.granted().await;
            }
            let is_closed = owner.run(queue).await;
            drop(claim);
            engines.lock().retain(|_, handle| !handle.commands.is_closed());
            stop.cancel();
            if let Some((port, isolator)) = own.filter(|_| is_closed) {
                // Wait for the supervisor to exit first, or it would restart the process.
                while plane.changed().await.is_ok() {}
                isolator.release(port).await;
            }
        });
        handle
    }

    fn signals(&self, volume: &str) -> Option<Arc<Signals>> {
        self.lock().get(volume).map(|handle| handle.signals.clone())
    }

    fn wake_all(&self) {
        for handle in self.lock().values() {
            handle.signals.updates.notify_one();
            handle.signals.checkpoints.notify_one();
            handle.signals.connections.notify_one();
            handle.signals.stale();
        }
    }

    fn handle(&self, volume: &str) -> Option<Handle> {
        self.lock().get(volume).filter(|handle| !handle.commands.is_closed()).cloned()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, Handle>> {
        self.owners.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn ask<T>(
        &self,
        handle: &Handle,
        command: impl FnOnce(oneshot::Sender<Result<T, AgentError>>) -> Command,
    ) -> Result<T, AgentError> {
        let (reply, answer) = oneshot::channel();
        let exchange = async {
            let ended = || {
                AgentError::Unavailable("the engine has just been stopped, or the agent is shutting down".to_owned())
            };
            handle.commands.send(command(reply)).await.map_err(|_| ended())?;
            answer.await.map_err(|_| ended())?
        };
        let late = || {
            AgentError::Unavailable(format!(
                "timed out after {CALL_DEADLINE:?}; the operation may still be in progress"
            ))
        };
        tokio::time::timeout(CALL_DEADLINE, exchange).await.map_err(|_| late())?
    }
}

fn not_found(volume: &str) -> AgentError {
    AgentError::NotFound { kind: "engine of volume", name: volume.to_owned() }
}

fn invalid(field: &'static str, value: impl ToString, allowed: impl ToString) -> AgentError {
    AgentError::Invalid { field, value: value.to_string(), allowed: allowed.to_string() }
}

fn parse_desired(request: pb::StartEngineRequest) -> Result<DesiredEngine, AgentError> {
    name::validate_volume_name(&request.volume).map_err(|error| invalid("volume", &request.volume, error))?;
    let uuid = request.uuid.parse().map_err(|_| invalid("uuid", &request.uuid, "must be a UUID"))?;
    if request.replicas.is_empty() || request.replicas.len() > MEMBERS_MAX {
        return Err(invalid("replicas", request.replicas.len(), format!("1 to {MEMBERS_MAX} replicas are allowed")));
    }
    check_hosts(&request.allowed_hosts)?;
    let frontend = match pb::Frontend::try_from(request.frontend) {
        Ok(pb::Frontend::Nvmf) => Frontend::Nvmf,
        Ok(pb::Frontend::Rdma) => Frontend::Rdma,
        Ok(pb::Frontend::Nbd) => Frontend::Nbd,
        Ok(pb::Frontend::Ublk) => Frontend::Ublk,
        Ok(pb::Frontend::Vhost) => return Err(frontend::removed_vhost(&request.volume)),
        Err(_) => return Err(invalid("frontend", request.frontend, "nvmf, rdma, nbd and ublk are allowed")),
    };
    let sector_size = match request.sector_size {
        0 | 4096 => None,
        512 => Some(512),
        other => return Err(invalid("sector_size", other, "512 and 4096 are allowed")),
    };
    let mut members = BTreeMap::new();
    for member in request.replicas {
        let member = parse_member(member)?;
        if let Some(twice) = members.insert(member.replica.clone(), member) {
            return Err(invalid("replicas", twice.replica, "each replica may be named once"));
        }
    }
    Ok(DesiredEngine {
        volume: request.volume,
        size: request.size_bytes,
        uuid,
        members,
        allowed_hosts: request.allowed_hosts,
        access_policy: parse_policy(request.access_policy)?,
        frontend,
        reservations: request.reservations,
        settings: request.settings.unwrap_or_default(),
        unreachable: request.unreachable,
        options: MirrorOptions {
            checksums: request.checksums,
            write_through: request.write_through,
            sector_size,
            reactors: request.reactors,
        },
        leg_keys: Keys::generate_seed(request.encrypt_replica_traffic)?,
        image: request.image,
        ..DesiredEngine::default()
    })
}

fn parse_policy(access_policy: Option<pb::AccessPolicy>) -> Result<AccessPolicy, AgentError> {
    match access_policy.unwrap_or_default() {
        access_policy if access_policy.secrets.len() <= HOSTS_MAX => Ok(AccessPolicy::parse(access_policy)),
        access_policy => Err(invalid(
            "access_policy.secrets",
            access_policy.secrets.len(),
            format!("at most {HOSTS_MAX} are allowed"),
        )),
    }
}

fn parse_member(member: pb::ReplicaEndpoint) -> Result<DesiredMember, AgentError> {
    name::validate_label("replica", &member.replica, name::MAX_LABEL)
        .map_err(|error| invalid("replica", &member.replica, error))?;
    let address = member.address.unwrap_or_default();
    let traddr: std::net::IpAddr =
        address.traddr.parse().map_err(|_| invalid("address.traddr", &address.traddr, "must be an IP address"))?;
    let port = u16::try_from(address.trsvcid).ok().filter(|port| *port > 0);
    let trsvcid = port.ok_or_else(|| invalid("address.trsvcid", address.trsvcid, "1 to 65535 is allowed"))?;
    if address.nqn.is_empty() {
        return Err(invalid("address.nqn", "", "the NQN of the replica's subsystem is required"));
    }
    if member.agent.is_empty() {
        return Err(invalid("agent", "", "host:port of the replica's agent is required"));
    }
    Ok(DesiredMember {
        replica: member.replica,
        agent: member.agent,
        traddr: traddr.to_string(),
        trsvcid,
        nqn: address.nqn,
    })
}

fn check_id(id: &str) -> Result<(), AgentError> {
    if id.is_empty() || id.len() > ID_MAX {
        return Err(invalid("id", id, format!("1 to {ID_MAX} bytes are allowed")));
    }
    Ok(())
}

fn check_hosts(hosts: &[String]) -> Result<(), AgentError> {
    if hosts.len() > HOSTS_MAX {
        return Err(invalid("allowed_hosts", hosts.len(), format!("at most {HOSTS_MAX} hosts are allowed")));
    }
    // The data plane would also reject an invalid NQN, but only after the volume was opened.
    match hosts.iter().find(|host| !host.starts_with("nqn.") || host.len() < 11 || host.len() > 223) {
        Some(bad) => Err(invalid("allowed_hosts", bad, "NQNs of 11 to 223 bytes beginning with 'nqn.' are allowed")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests;
