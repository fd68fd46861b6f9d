//! The messages between the supervisor and a server, which are always the same program. Each one carries the sender's
//! whole state, so a new server needs no history.

use std::collections::BTreeMap;

use engine_rpc::initiator::{Identity, Path};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The namespace of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Namespace {
    pub uuid: Uuid,
    /// Logical block size in bytes.
    pub block_size: u32,
    /// Size in bytes.
    pub size: u64,
}

/// What a server must do.
#[derive(Clone, Serialize, Deserialize)]
pub struct Desired {
    pub identity: Identity,
    /// Oldest first. The newest path is preferred.
    pub paths: Vec<Path>,
    /// The namespace that an earlier server has found.
    pub namespace: Option<Namespace>,
    /// Rises when the size of the namespace and the health log must be read again.
    pub refresh: u64,
}

/// What a server has done.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Name of the path that carries I/O.
    pub serving: Option<String>,
    /// The error of the latest attempt on each path, if that has failed.
    pub failures: BTreeMap<String, String>,
    pub namespace: Option<Namespace>,
    /// The latest [`Desired::refresh`] that was performed.
    pub refreshed: u64,
    /// The health log at that time, which is empty if the target has none.
    pub health_log: Vec<u8>,
}
