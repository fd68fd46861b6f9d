//! The actions that a plan requests, as plain data. The manager executes them.
//!
//! *Contract with the executor.*
//! - The actions of a plan are executed in order, and the first failure ends the reconcile. Plans rely on this: data is
//!   deleted before the finalizer is removed, and a status is patched before the event that reports it.
//! - A reconcile that ended early is retried: immediately after a conflict (409), which only means that the cache was
//!   stale, and with exponential backoff after any other error. No work is lost: plans are level-triggered and request
//!   whatever is still missing.
//! - Several actions of one reconcile may write the same object. Each later write uses the version that the previous
//!   write returned, not the version in its own reference.
//! - The next plan for an object must see the writes of the previous reconcile (read-your-writes). The manager
//!   therefore puts the objects that the API server and the agents return directly into its cache.
//! - In steady state a plan is empty, or contains only an [`Action::RequeueAt`].

use addax_api::ResourceExt;
use addax_api::access::AccessPolicy;
pub use addax_api::event::Severity;
use addax_api::{Engine, InstanceManager, Node, Orphan, Replica, Setting, Snapshot, Volume, VolumeAttachment};
use addax_proto::engine_v1 as pb;
pub use addax_proto::engine_v1::Verdict;
use jiff::Timestamp;
use serde::Serialize;
use serde_json::Value;

use crate::model::kubernetes::Write;
use crate::model::message::signed;

/// The kinds of objects that are reconciled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// See [`Volume`].
    Volume,
    /// See [`VolumeAttachment`].
    VolumeAttachment,
    /// See [`Engine`].
    Engine,
    /// See [`Replica`].
    Replica,
    /// See [`Node`].
    Node,
    /// See [`InstanceManager`].
    InstanceManager,
    /// See [`Setting`].
    Setting,
    /// See [`Snapshot`].
    Snapshot,
    /// See [`addax_api::RecurringJob`].
    RecurringJob,
    /// See [`addax_api::Orphan`].
    Orphan,
    /// See [`addax_api::EngineImage`].
    EngineImage,
    /// See [`addax_api::SupportBundle`].
    SupportBundle,
    /// See [`addax_api::BackingImage`].
    BackingImage,
}

impl Kind {
    /// Every kind.
    pub const ALL: [Kind; 13] = [
        Kind::Volume,
        Kind::VolumeAttachment,
        Kind::Engine,
        Kind::Replica,
        Kind::Node,
        Kind::InstanceManager,
        Kind::Setting,
        Kind::Snapshot,
        Kind::RecurringJob,
        Kind::Orphan,
        Kind::EngineImage,
        Kind::SupportBundle,
        Kind::BackingImage,
    ];

    /// The kind's name, as in manifests.
    pub fn as_str(self) -> &'static str {
        match self {
            Kind::Volume => "Volume",
            Kind::VolumeAttachment => "VolumeAttachment",
            Kind::Engine => "Engine",
            Kind::Replica => "Replica",
            Kind::Node => "Node",
            Kind::InstanceManager => "InstanceManager",
            Kind::Setting => "Setting",
            Kind::Snapshot => "Snapshot",
            Kind::RecurringJob => "RecurringJob",
            Kind::Orphan => "Orphan",
            Kind::EngineImage => "EngineImage",
            Kind::SupportBundle => "SupportBundle",
            Kind::BackingImage => "BackingImage",
        }
    }
}

/// Evaluates an expression with the type name `K` standing for the type of a [`Kind`].
#[macro_export]
macro_rules! with_kind {
    ($kind:expr, $K:ident => $body:expr) => {
        $crate::with_kind!($kind, $K => $body; Volume VolumeAttachment Engine Replica Node InstanceManager Setting Snapshot
            RecurringJob Orphan BackingImage EngineImage SupportBundle)
    };
    ($kind:expr, $K:ident => $body:expr; $($name:ident)*) => {
        match $kind {
            $($crate::model::action::Kind::$name => {
                type $K = ::addax_api::$name;
                $body
            })*
        }
    };
}

/// Identifies an object to reconcile. The object does not have to exist.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    /// The kind.
    pub kind: Kind,
    /// The name; the namespace is always `addax-system`.
    pub name: String,
}

impl Key {
    /// Creates the key of an object.
    pub fn new(kind: Kind, name: &str) -> Self {
        Self { kind, name: name.to_owned() }
    }
}

/// Reference to the version of an object that the plan observed. A write succeeds only against that version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectRef {
    /// The kind.
    pub kind: Kind,
    /// The name.
    pub name: String,
    /// `metadata.uid`: a precondition of a deletion.
    pub uid: String,
    /// `metadata.resourceVersion`: a precondition of every patch and deletion.
    pub resource_version: String,
}

/// An object to create. `metadata` holds name, namespace, labels, finalizers and owner references.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(untagged)]
pub enum Object {
    /// An adopted volume.
    Volume(Box<Volume>),
    /// A Volume's attachment.
    VolumeAttachment(VolumeAttachment),
    /// An engine.
    Engine(Engine),
    /// A replica.
    Replica(Replica),
    /// A node.
    Node(Node),
    /// A node's agent.
    InstanceManager(InstanceManager),
    /// A setting.
    Setting(Setting),
    /// A snapshot request.
    Snapshot(Snapshot),
    /// Replica data that no Replica object refers to.
    Orphan(Orphan),
}

impl Object {
    /// Returns the key of the object.
    pub fn key(&self) -> Key {
        match self {
            Object::Volume(o) => Key::new(Kind::Volume, &o.name_any()),
            Object::VolumeAttachment(o) => Key::new(Kind::VolumeAttachment, &o.name_any()),
            Object::Engine(o) => Key::new(Kind::Engine, &o.name_any()),
            Object::Replica(o) => Key::new(Kind::Replica, &o.name_any()),
            Object::Node(o) => Key::new(Kind::Node, &o.name_any()),
            Object::InstanceManager(o) => Key::new(Kind::InstanceManager, &o.name_any()),
            Object::Setting(o) => Key::new(Kind::Setting, &o.name_any()),
            Object::Orphan(o) => Key::new(Kind::Orphan, &o.name_any()),
            Object::Snapshot(o) => Key::new(Kind::Snapshot, &o.name_any()),
        }
    }
}

/// One step of a plan.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Create an object. If it already exists, the cache was stale and the reconcile is retried.
    Create(Box<Object>),
    /// Send a JSON merge patch for `metadata` and `spec`. The executor adds `metadata.resourceVersion` from the
    /// reference, so a concurrent change causes a conflict.
    PatchSpec {
        /// The object to patch.
        object: ObjectRef,
        /// `{"metadata": {...}, "spec": {...}}`, either may be missing.
        patch: Value,
    },
    /// Send a JSON merge patch to the status subresource, under the same precondition.
    PatchStatus {
        /// The object to patch.
        object: ObjectRef,
        /// `{"status": {...}}`.
        patch: Value,
    },
    /// Delete an object, with its uid and resourceVersion as preconditions. Succeeds if the object no longer exists.
    Delete {
        /// The object to delete.
        object: ObjectRef,
    },
    /// Read the object from the API server, bypassing the cache, and end the reconcile with a conflict if its version
    /// differs from the reference. This action precedes irreversible steps.
    Confirm {
        /// The object that must be unchanged.
        object: ObjectRef,
    },
    /// Call a node's agent.
    Agent {
        /// The node.
        node: String,
        /// The request.
        call: AgentCall,
    },
    /// Change a built-in Kubernetes object.
    Kubernetes(Write),
    /// Fetch the state of a node's data planes from its agent and store it as that node's part of a support bundle.
    Collect {
        /// The SupportBundle.
        bundle: ObjectRef,
        /// The node.
        node: String,
    },
    /// Emit a Kubernetes event. A failure to emit it is ignored.
    Event {
        /// The object that the event refers to.
        object: ObjectRef,
        /// Type of the event.
        severity: Severity,
        /// One CamelCase word for the cause.
        reason: String,
        /// One sentence.
        message: String,
    },
    /// Reconcile again at this time at the latest. If a plan has several, the earliest applies.
    RequeueAt(Timestamp),
}

/// A call to a node's agent. All calls are idempotent.
///
/// A variant holds its protobuf request, unless the executor has to complete the request, for example with keys.
///
/// The executor records a failed call in [`AgentView::failures`](crate::model::observed::AgentView::failures) under
/// [`AgentCall::target`], and clears the entry when a later call for the same target succeeds. The plan does not repeat
/// the call before the entry's `retry_at`.
#[derive(Clone, Debug, PartialEq)]
pub enum AgentCall {
    /// Register a disk, or update its desired configuration.
    PutDisk(pb::PutDiskRequest),
    /// Unregister a disk and keep its contents. Without `release`, the agent rejects the call while the disk has replicas.
    RemoveDisk(pb::RemoveDiskRequest),
    /// Start a replica, or expand a running one. `create` is false once the replica may hold data, so that a lost replica
    /// is not recreated empty.
    StartReplica(pb::StartReplicaRequest),
    /// Store the description of a replica's volume on the replica's disk.
    SetReplicaDescription(pb::SetReplicaDescriptionRequest),
    /// Copy the data that a linked clone shares with its source.
    FlattenReplica(pb::FlattenReplicaRequest),
    /// Verify the snapshots of a replica. The replica reports the progress.
    VerifyReplica(pb::VerifyReplicaRequest),
    /// Stop a replica and keep its data.
    StopReplica(pb::StopReplicaRequest),
    /// Delete a replica's data. The plan has verified that no membership record names the replica (safe deletion,
    /// rule 22).
    DeleteReplica(pb::DeleteReplicaRequest),
    /// Open a volume: increment the epoch, fence the replicas, then start the mirror and the frontend.
    StartEngine {
        /// The request, without its access policy.
        request: Box<pb::StartEngineRequest>,
        /// Access policy. The executor adds the hosts' keys.
        access_policy: AccessPolicy,
    },
    /// Close a volume cleanly.
    StopEngine(pb::StopEngineRequest),
    /// Rebuild a replica into the volume.
    AddReplica(pb::AddReplicaRequest),
    /// Remove a replica from the membership record and disconnect it. The engine no longer lists it afterwards.
    RemoveReplica(pb::RemoveReplicaRequest),
    /// Replace the hosts that may connect.
    SetAllowedHosts {
        /// The volume.
        volume: String,
        /// The only hosts that may connect.
        allowed_hosts: Vec<String>,
        /// Access policy. The executor adds the hosts' keys.
        access_policy: AccessPolicy,
    },
    /// Replace the settings of an engine.
    ConfigureEngine {
        /// The volume.
        volume: String,
        /// The settings.
        settings: pb::EngineSettings,
    },
    /// Answer an engine's [`VerdictWait`](crate::model::observed::VerdictWait). A round that is over ignores it.
    SetVerdict(pb::SetVerdictRequest),
    /// Offer a volume's standby path, or update it.
    SetPath {
        /// The volume.
        volume: String,
        /// Desired state of the path.
        desired: Box<crate::paths::DesiredPath>,
    },
    /// Remove a volume's standby path and discovery entries.
    RemovePath(pb::RemovePathRequest),
    /// Store a copy of a binary as an engine image.
    PutImage(pb::PutImageRequest),
    /// Delete the node's copy of the named image.
    RemoveImage(String),
    /// Switch the node's data-plane process to this image. An empty name selects the installed binary.
    UseImage(String),
    /// Trim the mounted file systems of an open volume. The result appears in the engine's status.
    TrimVolume(pb::TrimVolumeRequest),
    /// Limit the combined rebuild bandwidth of the node's engines.
    SetRebuildLimit(pb::SetRebuildLimitRequest),
    /// Replace the nodes that the agent probes on the storage network.
    SetProbes(super::reach::Probes),
    /// Replace a membership record that is missing, is stale, or names only lost replicas.
    RecoverVolume(pb::RecoverVolumeRequest),
    /// Take a snapshot of an open volume on all in-sync replicas. The result appears in the membership record.
    CreateSnapshot {
        /// The volume.
        volume: String,
        /// Name of the Snapshot object.
        snapshot: String,
        /// UUID of the attempt.
        uuid: String,
        /// The number of the snapshot's drop rank, or 0 if it is guaranteed.
        drop_rank: u32,
    },
    /// Expand an open volume whose in-sync replicas have already been expanded. The result appears in the membership
    /// record.
    ExpandVolume(pb::ExpandVolumeRequest),
    /// Verify all replicas of an open volume against their checksums. The engine reports the progress.
    VerifyVolume(pb::VerifyVolumeRequest),
    /// Revert an open volume to a snapshot while host access is denied. The result appears in the membership record.
    RevertVolume(pb::RevertSnapshotRequest),
    /// Copy a snapshot to a replica from other replicas. The receiving replica reports the progress.
    CopySnapshot(pb::CopySnapshotRequest),
    /// Delete a snapshot from a replica. Data that its children need is merged into them.
    DeleteReplicaSnapshot(pb::DeleteReplicaSnapshotRequest),
    /// Make a snapshot of a replica droppable or guaranteed.
    SetSnapshotRank(pb::SetSnapshotRankRequest),
}

/// The subject of an agent call. Failures are recorded per target.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CallTarget {
    /// The node's limit on rebuilds.
    RebuildLimit,
    /// The node's probes.
    Probes,
    /// An image, by its name.
    Image(String),
    /// The image of the node's data-plane process.
    Program,
    /// A standby path, by the volume's name.
    Path(String),
    /// A trim, by the volume's name.
    Trim(String),
    /// The settings of an engine, by the volume's name.
    Settings(String),
    /// A verdict, by the volume's name.
    Verdict(String),
    /// A disk, by its name on the node.
    Disk(String),
    /// A replica, by its name.
    Replica(String),
    /// The volume description on a replica, by the replica's name.
    Description(String),
    /// The flattening of a replica, by the replica's name.
    Flatten(String),
    /// The verification of a replica's snapshots, by the replica's name.
    VerifyReplica(String),
    /// The engine of a volume, by the volume's name.
    Engine(String),
    /// A replica of a volume's engine: the volume's and the replica's name.
    Member(String, String),
    /// A recovery request, by volume name and request ID.
    Recovery(String, String),
    /// A snapshot attempt, by Snapshot name and attempt UUID.
    Snapshot(String, String),
    /// A revert attempt, by volume name and attempt UUID.
    Revert(String, String),
    /// An expansion, by volume name and new size in bytes.
    Expansion(String, i64),
    /// A verification run, by volume name and run ID.
    Verify(String, String),
    /// A snapshot on a replica, by replica name and attempt UUID.
    ReplicaSnapshot(String, String),
    /// A snapshot copy, by the name of the receiving replica and the snapshot's UUID.
    SnapshotCopy(String, String),
    /// The drop rank of a snapshot, by the name of its replica and its UUID.
    SnapshotRank(String, String),
}

impl AgentCall {
    /// Returns the subject of the call.
    pub fn target(&self) -> CallTarget {
        match self {
            AgentCall::PutDisk(request) => CallTarget::Disk(request.name.clone()),
            AgentCall::RemoveDisk(request) => CallTarget::Disk(request.name.clone()),
            AgentCall::SetReplicaDescription(request) => CallTarget::Description(request.name.clone()),
            AgentCall::VerifyReplica(request) => CallTarget::VerifyReplica(request.name.clone()),
            AgentCall::FlattenReplica(request) => CallTarget::Flatten(request.name.clone()),
            AgentCall::StartReplica(request) => CallTarget::Replica(request.name.clone()),
            AgentCall::StopReplica(request) => CallTarget::Replica(request.name.clone()),
            AgentCall::DeleteReplica(request) => CallTarget::Replica(request.name.clone()),
            AgentCall::StartEngine { request, .. } => CallTarget::Engine(request.volume.clone()),
            AgentCall::StopEngine(request) => CallTarget::Engine(request.volume.clone()),
            AgentCall::SetAllowedHosts { volume, .. } => CallTarget::Engine(volume.clone()),
            AgentCall::AddReplica(request) => {
                let replica = request.replica.as_ref().map(|endpoint| endpoint.replica.clone());
                CallTarget::Member(request.volume.clone(), replica.unwrap_or_default())
            }
            AgentCall::RemoveReplica(request) => CallTarget::Member(request.volume.clone(), request.replica.clone()),
            AgentCall::PutImage(request) => CallTarget::Image(request.name.clone()),
            AgentCall::RemoveImage(name) => CallTarget::Image(name.clone()),
            AgentCall::SetPath { volume, .. } => CallTarget::Path(volume.clone()),
            AgentCall::RemovePath(request) => CallTarget::Path(request.volume.clone()),
            AgentCall::UseImage(_) => CallTarget::Program,
            AgentCall::ConfigureEngine { volume, .. } => CallTarget::Settings(volume.clone()),
            AgentCall::SetVerdict(request) => CallTarget::Verdict(request.volume.clone()),
            AgentCall::TrimVolume(request) => CallTarget::Trim(request.volume.clone()),
            AgentCall::SetProbes(_) => CallTarget::Probes,
            AgentCall::SetRebuildLimit(_) => CallTarget::RebuildLimit,
            AgentCall::RecoverVolume(request) => CallTarget::Recovery(request.volume.clone(), request.id.clone()),
            AgentCall::CreateSnapshot { snapshot, uuid, .. } => CallTarget::Snapshot(snapshot.clone(), uuid.clone()),
            AgentCall::ExpandVolume(request) => {
                CallTarget::Expansion(request.volume.clone(), signed(request.size_bytes))
            }
            AgentCall::VerifyVolume(request) => CallTarget::Verify(request.volume.clone(), request.id.clone()),
            AgentCall::RevertVolume(request) => CallTarget::Revert(request.volume.clone(), request.head.clone()),
            AgentCall::CopySnapshot(request) => {
                CallTarget::SnapshotCopy(request.name.clone(), request.snapshot.clone())
            }
            AgentCall::SetSnapshotRank(request) => {
                CallTarget::SnapshotRank(request.name.clone(), request.snapshot.clone())
            }
            AgentCall::DeleteReplicaSnapshot(request) => {
                CallTarget::ReplicaSnapshot(request.name.clone(), request.snapshot.clone())
            }
        }
    }
}
