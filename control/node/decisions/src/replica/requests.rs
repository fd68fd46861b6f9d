//! The requests to a replica's owner. The driver validates their syntax.

use addax_space::DropRank;
use futures::channel::oneshot;
use uuid::Uuid;

use super::record::ReplicaSource;
use crate::error::AgentError;

/// The channel on which a caller waits for a result.
pub type Reply<T> = oneshot::Sender<Result<T, AgentError>>;

/// Desired state of a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredReplica {
    /// The volume.
    pub volume: String,
    /// Size in bytes.
    pub size: u64,
    /// The snapshot from which the data is initialized. `None` for an empty replica.
    pub source: Option<ReplicaSource>,
    /// Name of the unmanaged lvol to adopt as the replica's data, or an empty string if there is none.
    pub adopt_lvol: String,
    /// Whether a new replica also reserves space for the restore point of a standby volume.
    pub standby: bool,
    /// Space that a new replica reserves for the snapshots that it is going to copy, in bytes. For an existing replica, 0 releases it.
    pub snapshot_bytes: u64,
}

/// A request to fence a replica and admit a new engine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Activation {
    /// The volume.
    pub volume: String,
    /// The epoch.
    pub epoch: u64,
    /// The engine instance.
    pub instance: String,
    /// The lineage.
    pub lineage: String,
    /// The boot ID that the replica must have, if set (acknowledgement, rule 1).
    pub expected: Option<String>,
    /// The head to serve from now on. `None` keeps the current head.
    pub head: Option<DesiredHead>,
    /// Public key of the node that runs the engine. `None` for this node, and where keys are not pinned.
    pub caller: Option<String>,
}

/// The head that a fenced replica must serve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredHead {
    /// The head in the membership record. Empty if the volume was never reverted.
    pub head: String,
    /// The head's parent snapshot. Empty if the volume was never reverted.
    pub of: String,
    /// Whether the membership record lists the replica as in sync.
    pub member: bool,
}

/// An engine's request to prepare a head.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeadRequest {
    /// ID of the head.
    pub head: Uuid,
    /// The head's parent snapshot.
    pub snapshot: Uuid,
    /// The engine's epoch.
    pub epoch: u64,
    /// The engine's instance.
    pub instance: String,
}

/// An engine's request to take a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotRequest {
    /// ID of the snapshot.
    pub snapshot: Uuid,
    /// `None` for a guaranteed snapshot.
    pub drop_rank: Option<DropRank>,
    /// The engine's epoch.
    pub epoch: u64,
    /// The engine's instance.
    pub instance: String,
}

/// A snapshot that a replica has missed, or from which it is initialized.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissedSnapshot {
    /// The snapshot.
    pub snapshot: Uuid,
    /// A base snapshot that the replica and all sources have. Only the difference from it is copied.
    pub base: Option<Uuid>,
    /// Size of the volume when the snapshot was taken, in bytes.
    pub size: u64,
    /// `None` for a guaranteed snapshot.
    pub drop_rank: Option<DropRank>,
}
