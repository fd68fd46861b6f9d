//! The input of plans: the cached API objects, the nodes' leases, and the state that agents report.
//!
//! *Ownership.* The manager holds one [`Observed`], updates it with every watch event and with the response to each of
//! its own writes, and lends it to plans. This module does no I/O and reads no clock: callers pass the time.
//!
//! *Invariants.* The indexes of a [`Table`] are consistent with its objects, because only [`Table::put`] and
//! [`Table::remove`] change them. A node's agent is present only while this manager holds a stream to it, which it does
//! for every InstanceManager object that it owns.
//!
//! *Reports of agents.* Plans read the agents' protobuf messages. Only a report that needs parsing, an index or the time
//! of its last change has a type of its own, such as [`AgentReplica`], so that this work is done once for each event.
//!
//! *Failures.* Unknown state is absent, never guessed: without a connected agent a replica is `unknown` rather than
//! `stopped`, and a node without a lease is dead.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use addax_api::ResourceExt;
use addax_api::access::AccessPolicy;
use addax_api::engine::FailureCause;
use addax_api::engine::Mode;
use addax_api::integrity::Corruption;
use addax_api::node::{DiskSpec, DiskStatus, KernelFeatures};
use addax_api::orphan::ReplicaLabel;
use addax_api::replica::SnapshotProgress;
use addax_api::setting::Settings;
use addax_api::volume::CONDITION_SCHEDULED;
use addax_api::{
    Address, BackingImage, Engine, EngineImage, InstanceManager, InstanceState, Node, Orphan, RecurringJob, Replica,
    Setting, Snapshot, SupportBundle, Volume, VolumeAttachment, VolumeConfig, condition, name,
};
use addax_proto::engine_v1 as pb;
use jiff::{SignedDuration, Timestamp};

use crate::model::action::{Action, AgentCall, CallTarget, Kind, ObjectRef, Verdict};
use crate::model::kubernetes::Kubernetes;
use crate::model::reach::{AgentReach, Reach};

/// The observed state from which plans are computed.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// This manager's own node.
    pub this_node: ThisNode,
    /// Volumes.
    pub volumes: Table<Volume>,
    /// Attachments, by the volumes' names.
    pub attachments: Table<VolumeAttachment>,
    /// Engines.
    pub engines: Table<Engine>,
    /// Replicas.
    pub replicas: Table<Replica>,
    /// Nodes.
    pub nodes: Table<Node>,
    /// Instance managers, by the nodes' names.
    pub instance_managers: Table<InstanceManager>,
    /// Settings.
    pub settings: Table<Setting>,
    /// Snapshots.
    pub snapshots: Table<Snapshot>,
    /// Recurring jobs.
    pub recurring_jobs: Table<RecurringJob>,
    /// Orphans.
    pub orphans: Table<Orphan>,
    /// Engine images.
    pub engine_images: Table<EngineImage>,
    /// Backing images.
    pub backing_images: Table<BackingImage>,
    /// Support bundles.
    pub support_bundles: Table<SupportBundle>,
    /// The relevant state of built-in Kubernetes objects.
    pub kubernetes: Kubernetes,
    /// The nodes' leases, by the nodes' names.
    pub leases: BTreeMap<String, NodeLease>,
    /// The nodes whose managers have stopped gracefully. Their leases stay valid until they expire.
    pub released_leases: BTreeSet<String>,
    /// The state that each agent reports, by node name.
    pub agents: BTreeMap<String, AgentView>,
    /// The block devices that the disk selectors match on this manager's own node.
    pub devices: Option<crate::node::selectors::Scan>,
    /// The nodes' reports of whom they reach on the storage network.
    pub reach: Reach,
    /// When this manager's clock last stepped forward by a minute or more.
    pub clock_advanced_at: Option<Timestamp>,
}

/// The local configuration of a manager's own node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ThisNode {
    /// The node's name.
    pub name: String,
    /// `ip:port` of the node's agent.
    pub agent_address: String,
    /// `ip:port` of this manager's metrics; empty when it serves none.
    pub metrics_address: String,
    /// The disk that a newly created Node object gets; `None` if the administrator adds disks.
    pub default_disk: Option<(String, DiskSpec)>,
    /// Whether the node is a witness while it has no disk.
    pub is_witness: bool,
    /// The latest result of probing the node's kernel.
    pub kernel: KernelFeatures,
}

/// A node's liveness lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeLease {
    /// When this manager saw the last renewal, by its own clock, so that clock skew cannot make a live node appear
    /// dead.
    pub renewed_at: Timestamp,
    /// How long a renewal is valid.
    pub duration: SignedDuration,
}

impl NodeLease {
    /// When the node counts as dead unless it renews.
    pub fn expires_at(&self) -> Timestamp {
        self.renewed_at.checked_add(self.duration).unwrap_or(Timestamp::MAX)
    }
}

/// The state that an agent reports through its event stream.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AgentView {
    /// Whether the stream is open and has delivered its initial state (`synced`). The other fields are not valid
    /// otherwise.
    pub connected: bool,
    /// `ip:port` of the agent.
    pub address: String,
    /// Name and version of the data plane.
    pub data_plane: String,
    /// Identity of the running data-plane process; empty while it is down.
    pub data_plane_incarnation: String,
    /// Version of the agent's interface.
    pub api_version: u32,
    /// Rebuild rate limit in bytes per second; 0 for no limit.
    pub rebuild_limit: u64,
    /// The agent's version and engine images.
    pub software: Software,
    /// Health of the disk that holds the agent's state.
    pub system_disk: SystemDisk,
    /// Disks, by name.
    pub disks: BTreeMap<String, pb::Disk>,
    /// Replicas, by name.
    pub replicas: BTreeMap<String, AgentReplica>,
    /// Engines, by the volumes' names.
    pub engines: BTreeMap<String, AgentEngine>,
    /// Its probes of other nodes; `None` if the agent is too old to probe.
    pub reach: Option<AgentReach>,
    /// Addresses at which hosts reach the data plane; `None` if the agent does not support standby paths.
    pub host_listener: Option<addax_api::paths::HostListener>,
    /// Standby paths, by the volumes' names.
    pub paths: BTreeMap<String, crate::paths::AgentPath>,
    /// Failed calls, by target.
    pub failures: BTreeMap<CallTarget, CallFailure>,
}

impl AgentView {
    /// Returns the call or, if it is in backoff after a failure, a requeue at the retry time.
    pub(crate) fn ask(&self, node: &str, call: AgentCall, now: Timestamp) -> Action {
        match self.failures.get(&call.target()) {
            Some(failure) if now < failure.retry_at => Action::RequeueAt(failure.retry_at),
            _ => Action::Agent { node: node.to_owned(), call },
        }
    }
}

/// Health of the disk that holds an agent's state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum SystemDisk {
    /// The agent reports no fault.
    #[default]
    Healthy,
    /// The agent writes its state to reserved space.
    Full,
    /// Writes fail with this error.
    Unwritable(String),
}

/// An agent's version and the data planes that it can run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Software {
    /// Version of the agent.
    pub version: String,
    /// Capabilities of the data plane; empty while it is down.
    pub capabilities: Vec<String>,
    /// Why the data plane cannot start; `None` while it runs, and during an ordinary restart.
    pub start_error: Option<String>,
    /// Image state of the node's data-plane process; `None` if the agent cannot replace that process.
    pub program: Option<Program>,
    /// Digest and version of each deployed image, by name.
    pub images: BTreeMap<String, (String, String)>,
}

/// The engine image state of a process. An empty name stands for the installed binary.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Program {
    /// The requested image.
    pub wanted: String,
    /// The image that is running, or ran last.
    pub running: String,
    /// The last image that ran stably.
    pub proven: String,
    /// Why the requested image was abandoned.
    pub error: String,
}

/// A call that failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallFailure {
    /// The agent's error message.
    pub message: String,
    /// When to retry. The backoff grows with every failure.
    pub retry_at: Timestamp,
    /// The failure is permanent: the same request can never succeed.
    pub over: bool,
    /// The agent rejected the call because a disk has too little space.
    pub no_space: bool,
    /// The agent rejected the call because the data that it needs is corrupt.
    pub corrupt: bool,
}

/// A replica as reported by its agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentReplica {
    /// The volume that it belongs to.
    pub volume: String,
    /// The disk that holds it.
    pub disk: String,
    /// Current state.
    pub state: InstanceState,
    /// Explanation of the state.
    pub message: String,
    /// The address to which an engine connects.
    pub address: Option<Address>,
    /// The largest volume size that it can hold, in bytes.
    pub size_bytes: i64,
    /// Bytes that its head occupies on its disk, excluding snapshots.
    pub allocated_bytes: i64,
    /// Bytes that deleted snapshots occupy, because several children still share their data.
    pub retained_bytes: i64,
    /// Whether no engine has ever activated it, so that it holds no volume data.
    pub fresh: bool,
    /// UUID of the snapshot that it was cloned from; empty if it was created empty.
    pub source: String,
    /// Its snapshots by UUID, each with the bytes that it stores; `None` while unknown.
    pub snapshots: Option<BTreeMap<String, i64>>,
    /// The drop rank of each snapshot, and what its deletion would free, by UUID.
    pub snapshot_space: BTreeMap<String, SnapshotSpace>,
    /// The snapshots that it missed and has copied completely from other replicas.
    pub copied: BTreeSet<String>,
    /// The snapshot copy in progress.
    pub copying: Option<SnapshotProgress>,
    /// Whether it is a linked clone that was not created, because its snapshot is corrupt.
    pub corrupt_source: bool,
    /// Whether it has no consistent contents until its rebuild completes.
    pub inconsistent: bool,
    /// The state of its checksums; `None` while unknown.
    pub integrity: Option<Box<addax_api::integrity::ReplicaIntegrity>>,
    /// The ranges that it has failed to read.
    pub unreadable: Vec<Corruption>,
    /// The ranges that await a repair, by the UUID of their snapshot.
    pub unrepaired: BTreeMap<String, Vec<Corruption>>,
    /// The progress of flattening; `None` unless it was requested since the replica's disk was opened.
    pub flatten: Option<addax_api::replica::FlattenProgress>,
    /// The label that the replica stores on its disk, with `volume_uuid` left empty; `None` if the agent is too old to
    /// report labels.
    pub label: Option<ReplicaLabel>,
    /// The result of the rollback check that ran when the replica's disk was last opened. The check compares the
    /// replica's checkpoint with the one in the membership record.
    pub checked: Option<addax_api::volume::Rollback>,
    /// The facts about its volume that it stores.
    pub facts: Option<Box<addax_api::facts::VolumeFacts>>,
    /// The data-plane process that exports it.
    pub data_plane_incarnation: String,
    /// When this manager saw it change last.
    pub changed_at: Timestamp,
}

/// The space of one snapshot on one replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotSpace {
    /// The number of its drop rank, or 0 if it is guaranteed.
    pub drop_rank: u32,
    /// Bytes that its deletion would free.
    pub frees: i64,
    /// Promised bytes that its deletion would release at least.
    pub releases: i64,
}

/// An engine as reported by its agent.
#[derive(Clone, Debug, PartialEq)]
pub struct AgentEngine {
    /// Current state.
    pub state: InstanceState,
    /// Explanation of the state.
    pub message: String,
    /// The address to which hosts connect.
    pub address: Option<Address>,
    /// Its epoch.
    pub epoch: u64,
    /// Incarnation ID, which changes at every start.
    pub engine_incarnation: String,
    /// The address at which it calls the agent of each replica.
    pub agents: BTreeMap<String, String>,
    /// The engine cannot open the volume because the membership record is stale.
    pub stale_record: bool,
    /// The facts about the volume, while it is open.
    pub facts: Option<Box<addax_api::facts::VolumeFacts>>,
    /// The engine cannot open the volume because the data plane lacks a capability.
    pub unsupported: bool,
    /// The replicas that it has found rolled back.
    pub rollbacks: BTreeMap<String, addax_api::volume::Rollback>,
    /// The settings that its agent has stored, if it reports any.
    pub settings: Option<pb::EngineSettings>,
    /// Set while it waits for a verdict on its lost replicas.
    pub verdict_wait: Option<VerdictWait>,
    /// The replicas that it uses or has ejected.
    pub replicas: BTreeMap<String, AgentMember>,
    /// The hosts that may connect.
    pub allowed_hosts: Vec<String>,
    /// Access policy and frontend state.
    pub access: AgentAccess,
    /// Data integrity state; `None` if the agent does not report it.
    pub integrity: Option<pb::Integrity>,
    /// Image state of its dedicated process; `None` if it runs in the node's shared process.
    pub program: Option<Program>,
    /// The latest trim.
    pub trim: Option<pb::Trim>,
    /// When this manager saw its state change last (progress of a rebuild does not count).
    pub changed_at: Timestamp,
}

/// An engine has lost half or more of its in-sync replicas, and has not ejected them (the faulty side leaves, rule 34).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerdictWait {
    /// Identifies this loss. It changes with the set of lost replicas, and has no order.
    pub round: u64,
    /// The lost replicas.
    pub lost: BTreeSet<String>,
    /// A time on this manager's clock at which the round had begun.
    pub since: Timestamp,
    /// The verdict that this round has received.
    pub verdict: Option<Verdict>,
}

/// How an engine serves its hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentAccess {
    /// The access policy that the engine was given.
    pub access_policy: AccessPolicy,
    /// The version of each host's Secret that was sent with the policy.
    pub versions: BTreeMap<String, String>,
    /// Why a host is denied, or why the policy is not applied.
    pub problem: String,
    /// Path of a node-local frontend.
    pub path: String,
    /// The hosts that are connected.
    pub connected: Vec<String>,
    /// The allowed hosts that are denied after a power loss until they have detached (acknowledgement, rule 1).
    pub denied: Vec<String>,
}

/// A replica as reported by an engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentMember {
    /// Its mode in the engine.
    pub mode: MemberMode,
    /// Bytes copied so far in a rebuild.
    pub copied_bytes: u64,
    /// Total bytes to copy.
    pub total_bytes: u64,
    /// Explanation of the mode.
    pub message: String,
    /// Why it left the in-sync set, or why its rebuild ended.
    pub cause: Option<FailureCause>,
    /// When this manager saw its mode change last, or first saw it.
    pub changed_at: Timestamp,
}

/// The mode of a replica in an engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberMode {
    /// In sync.
    InSync,
    /// Being rebuilt.
    Rebuilding,
    /// In sync according to the membership record, but disconnected.
    Lost,
    /// Neither in sync nor rebuilding.
    Out,
}

impl Observed {
    /// Builds enough observed state for a client other than a manager to query the scheduler about capacity.
    pub fn for_estimate(
        nodes: Vec<Node>,
        replicas: Vec<Replica>,
        snapshots: Vec<Snapshot>,
        settings: Vec<Setting>,
        now: Timestamp,
    ) -> Self {
        fn table<T: Tabled>(objects: Vec<T>) -> Table<T> {
            let mut table = Table::default();
            for object in objects {
                table.put(Arc::new(object));
            }
            table
        }
        let nodes = table(nodes);
        let replicas = table(replicas);
        let snapshots = table(snapshots);
        let settings = table(settings);
        // For an estimate, a node's Ready condition is a sufficient liveness signal.
        let lease = NodeLease { renewed_at: now, duration: SignedDuration::from_mins(1) };
        let leases = nodes.names().map(|name| (name.to_owned(), lease.clone())).collect();
        Self { nodes, replicas, snapshots, settings, leases, ..Self::default() }
    }

    /// Adds the Volumes to an [estimate](Self::for_estimate), so that it can tell whether their replicas can move.
    pub fn with_volumes(mut self, volumes: Vec<Volume>) -> Self {
        volumes.into_iter().for_each(|volume| self.volumes.put(Arc::new(volume)));
        self
    }

    /// Whether the node's lease is valid.
    pub fn is_alive(&self, node: &str, now: Timestamp) -> bool {
        self.leases.get(node).is_some_and(|lease| now < lease.expires_at())
    }

    /// The nodes with a valid lease, ordered by name.
    pub fn live_nodes(&self, now: Timestamp) -> impl Iterator<Item = &str> {
        self.leases.keys().map(String::as_str).filter(move |node| self.is_alive(node, now))
    }

    /// The node's agent, if this manager has a synced stream to it.
    pub fn agent(&self, node: &str) -> Option<&AgentView> {
        self.agents.get(node).filter(|agent| agent.connected)
    }

    /// `ip:port` of the node's agent, from the Node status.
    pub fn agent_address(&self, node: &str) -> Option<&str> {
        let status = self.nodes.get(node)?.status.as_ref()?;
        Some(status.agent_address.as_str()).filter(|address| !address.is_empty())
    }

    /// The address of this node's agent with its last published port, if another port is configured now. The agent
    /// listens there until it is restarted, which may happen long after the restart of the manager.
    pub fn former_agent_address(&self) -> Option<String> {
        let status = self.instance_managers.get(&self.this_node.name)?.status.as_ref()?;
        let port = status.address.parse::<SocketAddr>().ok()?.port();
        let configured = self.this_node.agent_address.parse::<SocketAddr>().ok()?;
        (port != configured.port()).then(|| SocketAddr::new(configured.ip(), port).to_string())
    }

    /// The address to publish for this node's agent. Its port changes only after the agent has responded on the new one.
    pub fn own_agent_address(&self) -> String {
        match self.agent(&self.this_node.name) {
            Some(agent) => agent.address.clone(),
            None => self.former_agent_address().unwrap_or_else(|| self.this_node.agent_address.clone()),
        }
    }

    /// The effective settings.
    pub fn settings_in_force(&self) -> Settings {
        Settings::from_values(self.settings.entries().map(|(name, setting)| (name, setting.spec.value.as_str())))
    }

    /// The status of the disk that holds the replica.
    pub fn disk_of(&self, replica: &Replica) -> Option<&DiskStatus> {
        self.nodes.get(&replica.spec.node_id)?.status.as_ref()?.disk_status.get(&replica.spec.disk_id)
    }

    /// The membership record of the volume.
    pub fn config_of(&self, volume: &str) -> Option<&VolumeConfig> {
        self.volumes.get(volume)?.status.as_ref()?.config.as_ref()
    }

    /// The volume's engine.
    pub fn engine_of(&self, volume: &str) -> Option<&Engine> {
        self.engines.get(&name::engine_name(volume))
    }
}

/// An object that a [`Table`] can hold.
pub trait Tabled: ResourceExt + Sized {
    /// The kind.
    const KIND: Kind;

    /// The objects of the kind.
    fn table(observed: &Observed) -> &Table<Self>;

    /// Mutable access to the objects of the kind.
    fn table_mut(observed: &mut Observed) -> &mut Table<Self>;

    /// The disk on which the object is scheduled, its size, and the bytes that it reserves for snapshots.
    fn promised(&self) -> Option<(&str, i64, i64)> {
        None
    }

    /// The volume that the object belongs to.
    fn volume(&self) -> Option<&str> {
        None
    }

    /// The node that the object is assigned to.
    fn node(&self) -> Option<&str> {
        None
    }

    /// Whether [`Table::notable`] lists the object. Plans use that index to find relevant objects of other volumes
    /// without scanning the whole table. That index holds the engines that have a replica which is not in sync, the
    /// replicas that are cloned from a snapshot or are moving, and the volumes that have yet to be created from a snapshot.
    fn is_notable(&self) -> bool {
        false
    }

    /// The owner that the object's status names; empty for none.
    fn owner(&self) -> &str;

    /// Returns a reference to this version of the object, for a conditional write.
    fn reference(&self) -> ObjectRef {
        ObjectRef {
            kind: Self::KIND,
            name: self.name_any(),
            uid: self.uid().unwrap_or_default(),
            resource_version: self.resource_version().unwrap_or_default(),
        }
    }

    /// Whether the object's deletion has been requested.
    fn is_deleting(&self) -> bool {
        self.meta().deletion_timestamp.is_some()
    }
}

macro_rules! tabled {
    ($kind:ident in $table:ident $(, volume = $volume:expr)? $(, node = $node:expr)? $(, notable = $notable:expr)?
        $(, promised = $promised:expr)?) => {
        impl Tabled for $kind {
            const KIND: Kind = Kind::$kind;

            fn table(observed: &Observed) -> &Table<Self> {
                &observed.$table
            }

            fn table_mut(observed: &mut Observed) -> &mut Table<Self> {
                &mut observed.$table
            }

            $(fn promised(&self) -> Option<(&str, i64, i64)> {
                let read: fn(&Self) -> (&str, i64, i64) = $promised;
                Some(read(self))
            })?

            fn owner(&self) -> &str {
                self.status.as_ref().map_or("", |status| status.owner_id.as_str())
            }
            $(fn volume(&self) -> Option<&str> {
                let read: fn(&Self) -> &str = $volume;
                Some(read(self))
            })?
            $(fn is_notable(&self) -> bool {
                $notable(self)
            })?
            $(fn node(&self) -> Option<&str> {
                let read: fn(&Self) -> &str = $node;
                Some(read(self)).filter(|node| !node.is_empty())
            })?
        }
    };
}

tabled!(Volume in volumes, node = |o| &o.spec.node_id, notable = is_pending);
tabled!(VolumeAttachment in attachments, volume = |o| &o.spec.volume);
tabled!(Engine in engines, volume = |o| &o.spec.volume_name, node = |o| &o.spec.node_id, notable = is_unsettled);
tabled!(Replica in replicas, volume = |o| &o.spec.volume_name, node = |o| &o.spec.node_id, notable = is_cloned_or_moving,
    promised = |o| (&o.spec.disk_id, addax_api::space::scheduled_size(o.spec.size, o.spec.standby), o.spec.snapshot_bytes));
tabled!(Node in nodes);
tabled!(InstanceManager in instance_managers, node = |o| &o.spec.node_id);
tabled!(Setting in settings);
tabled!(Snapshot in snapshots, volume = |o| &o.spec.volume);
tabled!(RecurringJob in recurring_jobs);
tabled!(Orphan in orphans, volume = |o| &o.spec.volume_name, node = |o| &o.spec.node_id);
tabled!(EngineImage in engine_images);
tabled!(BackingImage in backing_images);
tabled!(SupportBundle in support_bundles);

fn is_pending(volume: &Volume) -> bool {
    is_pending_clone(volume) || is_unplaced(volume)
}

/// Whether a new, empty volume waits because its replicas cannot be scheduled.
pub(crate) fn is_unplaced(volume: &Volume) -> bool {
    let status = volume.status.as_ref().filter(|status| status.config.is_none() && volume.spec.source.is_none());
    let scheduled = status.and_then(|status| condition::get(&status.conditions, CONDITION_SCHEDULED));
    scheduled.is_some_and(|scheduled| scheduled.reason == crate::volume::UNSCHEDULABLE) && !volume.is_being_erased()
}

/// Whether the volume has yet to be created from its source snapshot.
pub fn is_pending_clone(volume: &Volume) -> bool {
    let has_record = volume.status.as_ref().is_some_and(|status| status.config.is_some());
    volume.spec.source.is_some() && !has_record && !volume.is_being_erased()
}

fn is_unsettled(engine: &Engine) -> bool {
    let mode = |name: &String| Some(engine.status.as_ref()?.replica_modes.get(name)?.mode);
    engine.spec.replica_addresses.keys().any(|name| mode(name) != Some(Mode::RW))
}

fn is_cloned_or_moving(replica: &Replica) -> bool {
    !replica.spec.sources.is_empty() || !replica.spec.full_clone_of.is_empty() || replica.spec.move_to.is_some()
}

/// The objects of one kind, by name, with indexes by volume and by node.
#[derive(Clone, Debug)]
pub struct Table<T> {
    objects: BTreeMap<String, Arc<T>>,
    by_volume: Index<T>,
    by_node: Index<T>,
    notable: BTreeSet<String>,
    /// The number of scheduled objects, by node and then by [request](Tabled::promised).
    promised: BTreeMap<String, BTreeMap<(String, i64, i64), i64>>,
}

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self {
            objects: BTreeMap::new(),
            by_volume: BTreeMap::new(),
            by_node: BTreeMap::new(),
            notable: BTreeSet::new(),
            promised: BTreeMap::new(),
        }
    }
}

impl<T: Tabled> Table<T> {
    /// Inserts an object, replacing any object of the same name.
    pub fn put(&mut self, object: Arc<T>) {
        let name = object.name_any();
        self.remove(&name);
        if let Some(volume) = object.volume() {
            remember(&mut self.by_volume, volume, &name, &object);
        }
        if let Some(node) = object.node() {
            remember(&mut self.by_node, node, &name, &object);
        }
        if object.is_notable() {
            self.notable.insert(name.clone());
        }
        self.promise(&object, 1);
        self.objects.insert(name, object);
    }

    /// Removes an object.
    pub fn remove(&mut self, name: &str) -> Option<Arc<T>> {
        let object = self.objects.remove(name)?;
        self.notable.remove(name);
        self.promise(&object, -1);
        if let Some(volume) = object.volume() {
            forget(&mut self.by_volume, volume, name);
        }
        if let Some(node) = object.node() {
            forget(&mut self.by_node, node, name);
        }
        Some(object)
    }

    fn promise(&mut self, object: &T, more: i64) {
        let Some((node, (disk, size, snapshots))) = object.node().zip(object.promised()) else { return };
        let counts = self.promised.entry(node.to_owned()).or_default();
        let key = (disk.to_owned(), size, snapshots);
        let count = counts.remove(&key).unwrap_or(0) + more;
        counts.extend((count > 0).then_some((key, count)));
    }

    /// Returns the bytes that the objects request from a disk with clusters of `cluster` bytes.
    pub fn requested(&self, node: &str, disk: &str, cluster: i64) -> i64 {
        let counts = self.promised.get(node).into_iter().flatten().filter(|((of, ..), _)| of == disk);
        let each = |size, snapshots| addax_api::space::reserved_bytes(size, cluster).saturating_add(snapshots);
        counts
            .map(|((_, size, snapshots), count)| each(*size, *snapshots).saturating_mul(*count))
            .fold(0, i64::saturating_add)
    }

    /// The object of that name.
    pub fn get(&self, name: &str) -> Option<&T> {
        self.objects.get(name).map(Arc::as_ref)
    }

    /// The object of that name, together with the name borrowed from the table.
    pub fn get_key(&self, name: &str) -> Option<(&str, &T)> {
        self.objects.get_key_value(name).map(|(key, object)| (key.as_str(), object.as_ref()))
    }

    /// Every object, by name.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.objects.values().map(Arc::as_ref)
    }

    /// Every object with its name.
    pub fn entries(&self) -> impl Iterator<Item = (&str, &T)> {
        self.objects.iter().map(|(name, object)| (name.as_str(), object.as_ref()))
    }

    /// Every name.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.objects.keys().map(String::as_str)
    }

    /// How many objects there are.
    pub fn len(&self) -> usize {
        self.objects.len()
    }

    /// Whether there is no object.
    pub fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }

    /// The objects that belong to the volume, by name.
    pub fn of_volume<'a>(&'a self, volume: &str) -> impl Iterator<Item = &'a T> + use<'a, T> {
        self.by_volume.get(volume).into_iter().flatten().map(Arc::as_ref)
    }

    /// The objects that are assigned to the node, ordered by name.
    pub fn on_node<'a>(&'a self, node: &str) -> impl Iterator<Item = &'a T> + use<'a, T> {
        self.by_node.get(node).into_iter().flatten().map(Arc::as_ref)
    }

    /// The objects that are [notable](Tabled::is_notable), by name.
    pub fn notable(&self) -> impl Iterator<Item = &T> {
        self.notable.iter().filter_map(|name| self.get(name))
    }
}

/// Maps a volume or node name to its objects, sorted by name. The values are vectors because most hold one or three
/// objects, whereas a B-tree node would allocate space for eleven.
type Index<T> = BTreeMap<String, Vec<Arc<T>>>;

fn position<T: Tabled>(objects: &[Arc<T>], name: &str) -> usize {
    objects.partition_point(|object| object.meta().name.as_deref().unwrap_or_default() < name)
}

fn remember<T: Tabled>(index: &mut Index<T>, key: &str, name: &str, object: &Arc<T>) {
    let objects = index.entry(key.to_owned()).or_default();
    objects.insert(position(objects, name), object.clone());
}

/// Removes an object that is known to be in the index.
fn forget<T: Tabled>(index: &mut Index<T>, key: &str, name: &str) {
    if let Some(objects) = index.get_mut(key) {
        objects.remove(position(objects, name));
        if objects.is_empty() {
            index.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use addax_api::ReplicaSpec;

    fn replica(name: &str, volume: &str, node: &str) -> Arc<Replica> {
        let spec = ReplicaSpec { volume_name: volume.to_owned(), node_id: node.to_owned(), ..ReplicaSpec::default() };
        Arc::new(Replica::new(name, spec))
    }

    #[test]
    fn the_indexes_follow_the_objects() {
        let mut table = Table::default();
        table.put(replica("a", "v", ""));
        table.put(replica("b", "v", "n1"));
        table.put(replica("c", "w", "n1"));
        assert_eq!(table.of_volume("v").count(), 2);
        assert_eq!(table.on_node("n1").count(), 2);
        table.put(replica("a", "v", "n1"));
        assert_eq!(table.of_volume("v").count(), 2);
        assert_eq!(table.on_node("n1").count(), 3);
        table.remove("b");
        assert_eq!(table.of_volume("v").map(ResourceExt::name_any).collect::<Vec<_>>(), ["a"]);
        table.remove("a");
        table.remove("c");
        assert!(table.by_volume.is_empty() && table.by_node.is_empty() && table.is_empty());
    }

    #[test]
    fn a_lease_holds_until_its_duration_has_passed() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let mut observed = Observed::default();
        let lease = NodeLease { renewed_at: at(100), duration: SignedDuration::from_secs(12) };
        observed.leases.insert("n1".to_owned(), lease);
        assert!(observed.is_alive("n1", at(111)));
        assert!(!observed.is_alive("n1", at(112)));
        assert!(!observed.is_alive("n2", at(100)));
    }
}
