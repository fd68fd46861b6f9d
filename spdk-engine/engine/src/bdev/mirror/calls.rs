//! Helpers shared by the snapshot, revert and expansion RPC methods: parameter validation and asynchronous results from
//! the mirror.

use std::collections::BTreeSet;
use std::fmt::Display;

use engine_app::rpc::RpcError;
use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use engine_rpc::InSyncReplicas;
use futures::channel::oneshot;
use mirror_core::ReplicaId;

use super::refuse;

/// Maximum time to hold host I/O or to wait for a membership update. Hosts time out their commands somewhat later.
pub(super) const WAIT_MS_MAX: u64 = 20_000;

/// Converts a duration from 1 to [`WAIT_MS_MAX`] milliseconds to nanoseconds.
///
/// # Errors
/// Returns an error that names `field` if the value is out of range.
pub(super) fn wait_ns(field: &str, ms: u64) -> Result<Nanos, RpcError> {
    match ms {
        1..=WAIT_MS_MAX => Ok(ms * NANOS_PER_MS),
        _ => Err(refuse(format!("{field}: {ms} is not allowed: 1 to {WAIT_MS_MAX}"))),
    }
}

/// Parses a list of replica names.
///
/// # Errors
/// Fails if a name is invalid.
pub(super) fn replica_set(names: &[String]) -> Result<BTreeSet<ReplicaId>, RpcError> {
    let set = names.iter().map(|name| ReplicaId::new(name)).collect::<Result<BTreeSet<_>, _>>();
    set.map_err(|error| refuse(error.to_string()))
}

/// Waits for a mirror's result. Returns `None` if the mirror does not exist or is deleted in the meantime.
pub(super) async fn answer<T>(waiting: Option<oneshot::Receiver<T>>) -> Option<T> {
    waiting?.await.ok()
}

/// Converts a mirror's result to an RPC result.
///
/// # Errors
/// Returns `ENODEV` if there is no result, or `EBUSY` with the reason if the mirror rejected the operation.
pub(super) fn to_rpc_result<T, E: Display>(answer: Option<Result<T, E>>) -> Result<T, RpcError> {
    let answer = answer.ok_or_else(|| RpcError::errno(libc::ENODEV))?;
    answer.map_err(|error| RpcError::new(-i64::from(libc::EBUSY), error.to_string()))
}

/// Formats the replicas that must take part in the operation.
pub(super) fn members(members: &[ReplicaId]) -> InSyncReplicas {
    InSyncReplicas { in_sync: members.iter().map(ToString::to_string).collect() }
}
