//! The requests to the replicas of this node, and the validation of their fields.

use std::net::SocketAddr;

use addax_api::name;
use addax_owner::replica::DesiredHead;
use uuid::Uuid;

use crate::declarations::Holder;
use crate::disk::MIB;
use crate::error::AgentError;
use crate::keys::Keys;

/// A request to fence a replica and admit a new engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Promotion {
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
    /// Keys with which the engine must authenticate.
    pub keys: Keys,
}

/// A request to copy a snapshot to a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopyRequest {
    /// The snapshot.
    pub snapshot: Uuid,
    /// A base snapshot that the replica and all sources have. Only the difference from it is copied.
    pub base: Option<Uuid>,
    /// Size of the volume when the snapshot was taken.
    pub size: u64,
    /// Replicas that have the snapshot.
    pub holders: Vec<Holder>,
    /// Whether the transfer uses TLS.
    pub encrypted: bool,
    /// `None` for a guaranteed snapshot.
    pub drop_rank: Option<addax_space::DropRank>,
}

/// Another agent's request for one part of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartRequest {
    /// The snapshot.
    pub snapshot: Uuid,
    /// The base snapshot that the target already has.
    pub base: Option<Uuid>,
    /// Listen address of the target.
    pub target: SocketAddr,
    /// NQN of the target's subsystem.
    pub nqn: String,
    /// Host NQN with which to connect.
    pub host: String,
    /// Keys with which to connect.
    pub keys: Keys,
    /// Byte offset of the part.
    pub first: u64,
    /// Maximum number of bytes to copy.
    pub most: u64,
}

pub(super) fn not_found(name: &str) -> AgentError {
    AgentError::NotFound { kind: "replica", name: name.to_owned() }
}

pub(super) fn invalid(field: &'static str, value: &str, allowed: impl ToString) -> AgentError {
    AgentError::Invalid { field, value: value.to_owned(), allowed: allowed.to_string() }
}

pub(super) fn check_name(field: &'static str, value: &str) -> Result<(), AgentError> {
    name::validate_label(field, value, name::MAX_LABEL).map_err(|error| invalid(field, value, error))
}

/// Checks that a size is valid for a replica, and therefore for a volume.
pub(crate) fn check_size(size: u64) -> Result<(), AgentError> {
    let max = u64::try_from(addax_api::volume::MAX_SIZE_BYTES).unwrap_or(u64::MAX);
    if size == 0 || !size.is_multiple_of(MIB) || size > max {
        let allowed = format!("a multiple of {MIB} from {MIB} to {max} bytes is allowed");
        return Err(invalid("size_bytes", &size.to_string(), allowed));
    }
    Ok(())
}
